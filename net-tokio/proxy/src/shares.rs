//! Keeps one client from taking all open files of a proxy.
//!
//! Nothing is limited until seven eighths of them are in use. Then whoever has an eighth of all
//! connections gets no further one.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use quorate_base::limit::{ConnectionCount, CountedConnection};
use quorate_host::sync::Lock as _;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(super) struct Shares {
    /// The limit of open files. 0: there is none.
    pub(super) files: AtomicUsize,
    /// The outgoing connections, by what is known of their program.
    callers: Mutex<BTreeMap<String, ConnectionCount>>,
    /// Outgoing connections that are not open yet. One to this host will come in again.
    pub(super) opening: ConnectionCount,
    /// Incoming connections that have not shown a certificate yet. Anybody can open those.
    handshakes: ConnectionCount,
    /// Wakes the oldest of them.
    displace: Notify,
}

impl Shares {
    /// The most connections of one client, while the proxy has so many. Each takes two files.
    fn share(&self, open: usize) -> usize {
        let files = self.files.load(Relaxed);
        let is_crowded = files > 0 && 2 * (open + self.opening.get()) >= files / 8 * 7;
        if is_crowded { open / 8 } else { usize::MAX }
    }

    /// Counts a connection of a program. `None`: it has its share.
    pub(super) fn admit(&self, caller: &str, open: usize) -> Option<CountedConnection> {
        let mut callers = self.callers.locked();
        if !callers.contains_key(caller) {
            callers.retain(|_, count| count.get() > 0);
        }
        callers.entry(caller.to_owned()).or_default().add_up_to(self.share(open))
    }

    /// Counts a handshake. Returns if it has to make room for a newer one.
    pub(super) async fn displaced(&self, open: usize) {
        if self.handshakes.get() > self.share(open) {
            self.displace.notify_one();
        }
        let _counted = self.handshakes.add();
        self.displace.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_crowded_proxy_refuses_its_largest_caller() {
        let shares = Shares { files: 1600.into(), ..Shares::default() };
        let held: Vec<_> = (0..2000).map_while(|open| shares.admit("uid=7", open)).collect();
        assert_eq!(held.len(), 700);
        assert!(shares.admit("uid=8", 700).is_some());
        assert!(shares.admit("uid=7", 699).is_some());
        assert!(Shares::default().admit("uid=7", 1 << 20).is_some());
    }
}
