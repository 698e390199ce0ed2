//! The instances of a destination, and the order in which to try them.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use quorate_host::{random, sync::Lock as _};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    balance::by_weight,
    plan::{Address, Endpoints, Transport, split},
};

/// For this long after a failed connection, an instance is tried only after all others.
const FAILURE_PENALTY: Duration = Duration::from_secs(5);

/// An address to connect to: one instance, or a host proxy that may serve several.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) address: Address,
    pub(super) transport: Transport,
    weight: u32,
    /// If the address is a host-wide proxy: the hashed IDs of the instances behind it that may get
    /// the connection. Empty if any may.
    pub(super) selectors: Vec<String>,
}

/// Parses a target, unless it would name a Unix socket, as any other text than an IP address does
/// with port 0. Other hosts choose the targets, and must not lead the proxy to a local socket.
fn network_address(target: &str) -> Option<Address> {
    split(target).filter(|(host, port)| *port != 0 || host.parse::<IpAddr>().is_ok())
}

/// An [`Endpoints`] value with its targets parsed, and split by whether they use TLS.
#[derive(Debug)]
pub(super) struct PeerSet {
    /// The endpoints without their targets, which have moved to `secure` and `plain`.
    pub(super) reach: Endpoints,
    secure: Vec<Peer>,
    pub(super) plain: Vec<Peer>,
}

/// Why the instances of a service are unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum TargetsError {
    #[error("the agent has not answered yet")]
    NoAnswer,
    /// The agent has sent this error instead of the instances.
    #[error("{0}")]
    Agent(String),
}

/// The healthy instances of a destination, as last reported by the agent.
#[derive(Debug)]
pub struct Targets {
    /// The destination's name, for the log.
    pub(super) name: String,
    known: watch::Sender<Result<Arc<PeerSet>, TargetsError>>,
    next: AtomicUsize,
    /// The targets to which a connection has recently failed, and when.
    failed: Mutex<BTreeMap<Address, Instant>>,
}

impl Targets {
    /// Creates the targets of the destination `name`, with no instances known yet.
    pub fn new(name: String) -> Self {
        let known = watch::Sender::new(Err(TargetsError::NoAnswer));
        // Start at a random position, so that proxies do not all begin with the same instance.
        let next = AtomicUsize::new(random::u32().unwrap_or(0) as usize);
        Self { name, known, next, failed: Mutex::default() }
    }

    pub(super) fn set(&self, mut reach: Endpoints) {
        let all = std::mem::take(&mut reach.targets).into_iter();
        let all = all.filter_map(|(target, transport)| {
            let selectors = reach.selectors.remove(&target).unwrap_or_default();
            Some(Peer {
                address: network_address(&target)?,
                transport,
                weight: reach.weight(&target),
                selectors,
            })
        });
        let (plain, mut secure): (_, Vec<_>) =
            all.partition(|target| target.transport == Transport::Plain);
        if let Ok(old) = self.latest()
            && reach.is_unseen
            && reach.service == old.reach.service
        {
            secure.clone_from(&old.secure);
        }
        let _ = self.known.send_replace(Ok(Arc::new(PeerSet { reach, secure, plain })));
    }

    /// Records the error that the agent has sent instead of the destination's instances. If the
    /// destination has already resolved to a service, ignores the error and keeps the known
    /// instances.
    pub fn set_problem(&self, why: &str) {
        self.known.send_if_modified(|known| {
            if known.as_ref().ok().is_none_or(|set| set.reach.service.is_empty()) {
                *known = Err(TargetsError::Agent(why.to_owned()));
            }
            false
        });
    }

    /// Whether the agent has sent the destination's instances.
    pub fn is_known(&self) -> bool {
        self.known.borrow().is_ok()
    }

    /// The latest instances, or why they are unknown.
    pub(super) fn latest(&self) -> Result<Arc<PeerSet>, TargetsError> {
        self.known.borrow().clone()
    }

    /// Waits until the agent has sent the instances, but no longer than `limit`.
    pub async fn wait(&self, limit: Duration) {
        if !self.is_known() {
            let _ = timeout(limit, self.known.subscribe().wait_for(Result::is_ok)).await;
        }
    }

    /// Orders the targets for one connection, by weighted round robin, with recently failed targets
    /// last. `with_plain` includes the instances on hosts without a proxy, which are reached in
    /// plaintext.
    pub(super) fn in_turn<'a>(
        &self,
        known: &'a PeerSet,
        with_plain: bool,
    ) -> impl Iterator<Item = &'a Peer> + Send + use<'a> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let plain = if with_plain { &known.plain[..] } else { &[] };
        let all = known.secure.iter().chain(plain);
        let all = all.map(|target| (target, target.weight));
        let mut failed = self.failed.locked();
        failed.retain(|_, at| at.elapsed() < FAILURE_PENALTY);
        let (late, good) = all.partition(|(target, _)| failed.contains_key(&target.address));
        by_weight(good, turn).chain(by_weight(late, turn))
    }

    /// Records whether connecting to `target` has succeeded. A failed target is tried last for a
    /// while.
    pub(super) fn note(&self, target: &Address, is_there: bool) {
        let mut failed = self.failed.locked();
        if is_there {
            failed.remove(target);
        } else {
            failed.insert(target.clone(), Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_cannot_name_a_unix_socket() {
        for transport in [Transport::Plain, Transport::Proxy] {
            let given = ["/run/app.sock:0", "app.sock:0", "127.0.0.2:80", "db.example:80"];
            let given = given.map(|target| (target.to_owned(), transport));
            let targets = Targets::new("db".into());
            targets.set(Endpoints { targets: given.into(), ..Endpoints::default() });
            let known = targets.latest().unwrap();
            let hosts = known.secure.iter().chain(&known.plain).map(|peer| &peer.address.0);
            assert_eq!(Vec::from_iter(hosts), ["127.0.0.2", "db.example"]);
        }
    }
}
