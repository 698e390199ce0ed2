//! The instances of a service, and which one is next.

use std::{
    collections::BTreeMap,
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

/// Time for which an instance comes last after a connection to it has failed.
const FAILURE_PENALTY: Duration = Duration::from_secs(5);

/// An instance, or the proxy of a host with several.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) address: Address,
    pub(super) way: Transport,
    weight: u32,
    /// See [`Endpoints::selectors`].
    pub(super) selectors: Vec<String>,
}

/// A [`Endpoints`] whose targets can be taken in turns.
#[derive(Debug)]
pub(super) struct PeerSet {
    /// Without its targets.
    pub(super) reach: Endpoints,
    secure: Vec<Peer>,
    pub(super) plain: Vec<Peer>,
}

/// Why the instances of a service are unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum TargetsError {
    #[error("the agent has not answered yet")]
    NoAnswer,
    /// See [`Targets::set_problem`].
    #[error("{0}")]
    Agent(String),
}

/// The healthy instances of a service, as far as the agent has told them.
#[derive(Debug)]
pub struct Targets {
    /// What programs want to reach, for the log.
    pub(super) name: String,
    known: watch::Sender<Result<Arc<PeerSet>, TargetsError>>,
    next: AtomicUsize,
    /// Those that have failed, and when.
    failed: Mutex<BTreeMap<Address, Instant>>,
}

impl Targets {
    /// None is known yet. `name`: what programs want to reach.
    pub fn new(name: String) -> Self {
        let known = watch::Sender::new(Err(TargetsError::NoAnswer));
        // So that proxies do not all begin with the same instance.
        let next = AtomicUsize::new(random::u32().unwrap_or(0) as usize);
        Self { name, known, next, failed: Mutex::default() }
    }

    pub(super) fn set(&self, mut reach: Endpoints) {
        let all = std::mem::take(&mut reach.targets).into_iter();
        let all = all.filter_map(|(target, way)| {
            let selectors = reach.selectors.remove(&target).unwrap_or_default();
            Some(Peer { address: split(&target)?, way, weight: reach.weight(&target), selectors })
        });
        let (plain, mut secure): (_, Vec<_>) =
            all.partition(|target| target.way == Transport::Plain);
        if let Ok(old) = self.latest()
            && reach.is_unseen
            && reach.service == old.reach.service
        {
            secure.clone_from(&old.secure);
        }
        let _ = self.known.send_replace(Ok(Arc::new(PeerSet { reach, secure, plain })));
    }

    /// Notes why the agent does not tell them. Those of a known service stay.
    pub fn set_problem(&self, why: &str) {
        self.known.send_if_modified(|known| {
            if known.as_ref().ok().is_none_or(|set| set.reach.service.is_empty()) {
                *known = Err(TargetsError::Agent(why.to_owned()));
            }
            false
        });
    }

    /// Whether the agent has told them.
    pub fn is_known(&self) -> bool {
        self.known.borrow().is_ok()
    }

    /// The latest ones, or why there are none.
    pub(super) fn latest(&self) -> Result<Arc<PeerSet>, TargetsError> {
        self.known.borrow().clone()
    }

    /// Waits until the agent has told them, but no longer than `limit`.
    pub async fn wait(&self, limit: Duration) {
        if !self.is_known() {
            let _ = timeout(limit, self.known.subscribe().wait_for(Result::is_ok)).await;
        }
    }

    /// The targets in the order in which to try them. They take turns by weight, and those that
    /// have just failed come last. `with_plain`: also those on hosts without a proxy.
    pub(super) fn in_turn<'a>(
        &self,
        known: &'a PeerSet,
        with_plain: bool,
    ) -> impl Iterator<Item = &'a Peer> + Send + use<'a> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed);
        let all = known.secure.iter().chain(known.plain.iter().filter(|_| with_plain));
        let all = all.map(|target| (target, target.weight));
        let mut failed = self.failed.locked();
        failed.retain(|_, at| at.elapsed() < FAILURE_PENALTY);
        let (late, good) = all.partition(|(target, _)| failed.contains_key(&target.address));
        by_weight(good, turn).chain(by_weight(late, turn))
    }

    /// Notes whether an instance has answered.
    pub(super) fn note(&self, target: &Address, is_there: bool) {
        let mut failed = self.failed.locked();
        if is_there {
            failed.remove(target);
        } else {
            failed.insert(target.clone(), Instant::now());
        }
    }
}
