//! Limits open connections, in total and per remote address, so that one client that hangs or opens
//! many connections does not keep others out.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use quorate_host::sync::Lock as _;

/// Maximum number of connections from one remote address, as in Consul. Loopback addresses have no
/// limit of their own, because all programs on this host share them.
pub const MAX_PER_ADDRESS: usize = 200;

/// Counts open connections. Clones share the count.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    /// Maximum number of open connections in total.
    total: usize,
    /// Maximum number of open connections from one remote address.
    per_address: usize,
    open: Arc<Mutex<Open>>,
}

#[derive(Debug, Default)]
struct Open {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
}

/// Permission for one connection. Dropping it makes space for another one.
#[derive(Debug)]
pub struct Permit {
    from: IpAddr,
    open: Arc<Mutex<Open>>,
}

impl ConnectionLimit {
    /// Allows `total` connections, and [`MAX_PER_ADDRESS`] of them per remote address.
    pub fn new(total: usize) -> Self {
        Self { total, per_address: MAX_PER_ADDRESS, open: Arc::default() }
    }

    /// Sets the number of connections per remote address.
    #[must_use]
    pub fn per_address(self, per_address: usize) -> Self {
        Self { per_address, ..self }
    }

    /// Admits a connection from this address. `None` if a limit is reached: the connection should
    /// be closed at once.
    pub fn admit(&self, from: IpAddr) -> Option<Permit> {
        let from = from.to_canonical();
        let mut open = self.open.locked();
        let here = open.by_address.get(&from).copied().unwrap_or(0);
        if open.total >= self.total || (here >= self.per_address && !from.is_loopback()) {
            return None;
        }
        open.total += 1;
        open.by_address.insert(from, here + 1);
        drop(open);
        Some(Permit { from, open: Arc::clone(&self.open) })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = self.open.locked();
        open.total -= 1;
        if let Some(here) = open.by_address.get_mut(&self.from) {
            *here -= 1;
            if *here == 0 {
                open.by_address.remove(&self.from);
            }
        }
    }
}

/// The number of open connections, wherever they come from. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ConnectionCount(Arc<AtomicUsize>);

/// One connection of a [`ConnectionCount`]. It counts until it is dropped.
#[derive(Debug)]
pub struct CountedConnection(Arc<AtomicUsize>);

impl ConnectionCount {
    /// The number.
    pub fn get(&self) -> usize {
        self.0.load(SeqCst)
    }

    /// Counts a connection.
    pub fn add(&self) -> CountedConnection {
        self.0.fetch_add(1, SeqCst);
        CountedConnection(Arc::clone(&self.0))
    }

    /// Counts a connection, unless there are `max` already.
    pub fn add_up_to(&self, max: usize) -> Option<CountedConnection> {
        self.0.fetch_update(SeqCst, SeqCst, |open| (open < max).then_some(open + 1)).ok()?;
        Some(CountedConnection(Arc::clone(&self.0)))
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_does_not_use_up_the_total() {
        let limit = ConnectionLimit::new(MAX_PER_ADDRESS + 2);
        let (greedy, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut held: Vec<Permit> = (0..500).map_while(|_| limit.admit(greedy)).collect();
        assert_eq!(held.len(), MAX_PER_ADDRESS);
        assert!(limit.admit("::ffff:10.0.0.1".parse().unwrap()).is_none(), "the same address");
        let others = [limit.admit(other), limit.admit(other)];
        assert!(others.iter().all(Option::is_some));
        assert!(limit.admit(other).is_none(), "the total is reached");
        held.pop();
        assert!(limit.admit(greedy).is_some());
        drop((held, others));
        assert!(limit.open.locked().by_address.is_empty());
        assert_eq!(limit.open.locked().total, 0);
    }

    #[test]
    fn programs_on_this_host_share_the_total_only() {
        let limit = ConnectionLimit::new(1000);
        for local in ["127.0.0.1", "::1"] {
            let local = local.parse().unwrap();
            let held: Vec<Permit> = (0..2000).map_while(|_| limit.admit(local)).collect();
            assert_eq!(held.len(), 1000);
        }
    }
}
