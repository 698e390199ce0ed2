//! The instances of a service, and which one is next.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::plan::{Address, Reach, Way, split};

/// Time for which an instance comes last after a connection to it has failed.
const PAUSE: Duration = Duration::from_secs(5);

/// A [`Reach`] whose targets can be taken in turns.
#[derive(Debug)]
pub(super) struct Known {
    /// Without its targets.
    pub(super) reach: Reach,
    secure: Vec<(Address, Way)>,
    pub(super) plain: Vec<(Address, Way)>,
}

/// The healthy instances of a service, as far as the agent has told them.
#[derive(Debug)]
pub struct Targets {
    /// What programs want to reach, for the log.
    pub(super) name: String,
    known: watch::Sender<Result<Arc<Known>, String>>,
    next: AtomicUsize,
    /// Those that have failed, and when.
    failed: Mutex<BTreeMap<Address, Instant>>,
}

impl Targets {
    /// None is known yet. `name`: what programs want to reach.
    pub fn new(name: String) -> Self {
        let known = watch::Sender::new(Err("the agent has not answered yet".into()));
        // So that proxies do not all begin with the same instance.
        let next = AtomicUsize::new(getrandom::u32().unwrap_or(0) as usize);
        Self { name, known, next, failed: Mutex::default() }
    }

    pub(super) fn set(&self, mut reach: Reach) {
        let all = std::mem::take(&mut reach.targets).into_iter();
        let all = all.filter_map(|(target, way)| Some((split(&target)?, way)));
        let (plain, mut secure): (_, Vec<_>) = all.partition(|(_, way)| *way == Way::Plain);
        if let Ok(old) = self.latest()
            && reach.is_unseen
            && reach.service == old.reach.service
        {
            secure.clone_from(&old.secure);
        }
        let _ = self.known.send_replace(Ok(Arc::new(Known { reach, secure, plain })));
    }

    /// Notes why the agent does not tell them. Those that are known stay.
    pub fn set_problem(&self, why: &str) {
        self.known.send_if_modified(|known| {
            known.as_mut().err().into_iter().for_each(|old| why.clone_into(old));
            false
        });
    }

    /// Whether the agent has told them.
    pub fn is_known(&self) -> bool {
        self.known.borrow().is_ok()
    }

    /// The latest ones, or why there are none.
    pub(super) fn latest(&self) -> Result<Arc<Known>, String> {
        self.known.borrow().clone()
    }

    /// Waits until the agent has told them, but no longer than `limit`.
    pub async fn wait(&self, limit: Duration) {
        if !self.is_known() {
            let _ = timeout(limit, self.known.subscribe().wait_for(Result::is_ok)).await;
        }
    }

    /// The instances in the order in which to try them. They take turns, and those that have just
    /// failed come last. `with_plain`: also those on hosts without a proxy.
    pub(super) fn in_turn<'a>(
        &self,
        known: &'a Known,
        with_plain: bool,
    ) -> impl Iterator<Item = &'a (Address, Way)> + Send + use<'a> {
        let count = known.secure.len() + if with_plain { known.plain.len() } else { 0 };
        let first = self.next.fetch_add(1, Ordering::Relaxed) % count.max(1);
        let all = known.secure.iter().chain(&known.plain).take(count);
        let order = all.clone().skip(first).chain(all.take(first));
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        failed.retain(|_, at| at.elapsed() < PAUSE);
        let (late, same) = (failed.clone(), failed.clone());
        let good = order.clone().filter(move |(address, _)| !late.contains_key(address));
        good.chain(order.filter(move |(address, _)| same.contains_key(address)))
    }

    /// Notes whether an instance has answered.
    pub(super) fn note(&self, target: &Address, is_there: bool) {
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        if is_there {
            failed.remove(target);
        } else {
            failed.insert(target.clone(), Instant::now());
        }
    }
}
