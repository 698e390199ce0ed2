//! Keeps one client from taking all open files of a proxy.
//!
//! Nothing is limited until seven eighths of the file limit are in use. A client that then has an
//! eighth of all connections gets no more.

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
    /// The process's limit of open files, or 0 if there is none.
    pub(super) files: AtomicUsize,
    /// The number of outgoing connections of each local program, keyed by a text such as its user
    /// and unit.
    callers: Mutex<BTreeMap<String, ConnectionCount>>,
    /// Outgoing connections that are still being opened. They count twice against the file limit,
    /// because one to a local service also arrives here as an incoming connection.
    pub(super) opening: ConnectionCount,
    /// Incoming connections whose TLS handshake is unfinished. They are limited together, because
    /// anybody can open them without a certificate.
    handshakes: ConnectionCount,
    /// Aborts the oldest unfinished TLS handshake, to free its file descriptor for a newer one.
    displace: Notify,
}

impl Shares {
    /// How many connections one client may have while the proxy has `open` connections. There is no
    /// limit until they use 7/8 of the file descriptors, at two for each connection.
    fn share(&self, open: usize) -> usize {
        let files = self.files.load(Relaxed);
        let is_crowded = files > 0 && 2 * (open + self.opening.get()) >= files / 8 * 7;
        if is_crowded { open / 8 } else { usize::MAX }
    }

    /// Counts a local program's new connection. `None` if file descriptors are scarce and the
    /// program already has an eighth of the `open` connections.
    pub(super) fn admit(&self, caller: &str, open: usize) -> Option<CountedConnection> {
        let mut callers = self.callers.locked();
        if !callers.contains_key(caller) {
            callers.retain(|_, count| count.get() > 0);
        }
        callers.entry(caller.to_owned()).or_default().add_up_to(self.share(open))
    }

    /// Await this alongside an incoming TLS handshake. It completes when that handshake must be
    /// aborted in favor of a newer one, because file descriptors are scarce.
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
