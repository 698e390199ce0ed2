//! The services that local programs connect to. The proxy subscribes to the instances of each while
//! it is in use.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use quorate_host::sync::Lock as _;
use tokio::{task::AbortHandle, time::Instant};

use super::{
    callers::{Caller, CallerError},
    plan::Destination,
    state::Proxy,
    targets::Targets,
};

/// How long the proxy stays subscribed to a destination's instances after the last connection to
/// it. This is long because, while the agent is down, only subscribed destinations can be reached.
const IDLE_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum number of subscribed destinations whose instances the agent has sent. Beyond this
/// number, the least recently used subscriptions are dropped.
const MAX_DESTINATIONS: usize = 2000;
/// Maximum number of virtual addresses without a known service that one local program may try
/// within [`UNKNOWN_TTL`]. The limit is per program, so that one program's scan of the address
/// range does not block others.
const MAX_UNKNOWN_PER_CALLER: usize = 64;
/// Like `MAX_UNKNOWN_PER_CALLER`, but for all programs that connect as the same service together.
/// Programs are told apart by Unix user ID and unit, and one person can control many user IDs.
const MAX_UNKNOWN_PER_SERVICE: usize = 1024;
/// How long an unused subscription is kept if the agent has not resolved its destination.
const UNKNOWN_TTL: Duration = Duration::from_secs(10);

/// Starts a task that keeps the instances of a destination up to date.
pub type Subscribe = Box<dyn Fn(&Destination, Weak<Targets>) -> AbortHandle + Send + Sync>;

struct Subscription {
    targets: Arc<Targets>,
    task: AbortHandle,
    used: Instant,
    /// The program that first connected to this virtual address. Until the address resolves to a
    /// service, it counts towards that program's `MAX_UNKNOWN_PER_CALLER`.
    caller: Option<Caller>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The subscriptions to the instances of all destinations that local programs use.
pub struct Destinations {
    subscribe: Subscribe,
    proxy: Arc<Proxy>,
    all: Mutex<BTreeMap<Destination, Subscription>>,
}

impl Destinations {
    /// Creates an empty set of subscriptions. `subscribe` is called for each destination on first
    /// use.
    pub fn new(subscribe: Subscribe, proxy: Arc<Proxy>) -> Self {
        Self { subscribe, proxy, all: Mutex::default() }
    }

    /// The instances of a destination. Subscribes to them on first use.
    pub fn get(&self, to: &Destination) -> Arc<Targets> {
        self.follow(to, None)
    }

    /// Like [`Self::get`], for a virtual address, which may belong to no service.
    ///
    /// # Errors
    /// Fails if the caller has recently tried too many virtual addresses without a service.
    pub(super) fn get_for(
        &self,
        to: &Destination,
        who: &Caller,
    ) -> Result<Arc<Targets>, CallerError> {
        let all = self.all.locked();
        if !all.contains_key(to) {
            let unknown = all.values().filter(|one| !one.targets.is_known());
            let callers = unknown.filter_map(|one| one.caller.as_ref());
            let same: Vec<_> = callers.filter(|other| other.name == who.name).collect();
            let own = same.iter().filter(|other| other.about == who.about).count();
            if own >= MAX_UNKNOWN_PER_CALLER || same.len() >= MAX_UNKNOWN_PER_SERVICE {
                return Err(CallerError::Scanning(who.about.clone(), UNKNOWN_TTL.as_secs()));
            }
        }
        drop(all);
        Ok(self.follow(to, Some(who)))
    }

    fn follow(&self, to: &Destination, caller: Option<&Caller>) -> Arc<Targets> {
        let mut all = self.all.locked();
        if let Some(known) = all.get_mut(to) {
            known.used = Instant::now();
            return Arc::clone(&known.targets);
        }
        let targets = Arc::new(Targets::new(to.name.clone()));
        let task = (self.subscribe)(to, Arc::downgrade(&targets));
        let used = Instant::now();
        let caller = caller.cloned();
        all.insert(to.clone(), Subscription { targets: Arc::clone(&targets), task, used, caller });
        targets
    }

    /// The destinations whose instances the agent has sent.
    pub fn known(&self) -> Vec<Destination> {
        let all = self.all.locked();
        all.iter().filter(|(_, one)| one.targets.is_known()).map(|(to, _)| to.clone()).collect()
    }

    /// Drops the subscriptions that have been unused for too long, and the least recently used ones
    /// beyond `MAX_DESTINATIONS`.
    pub fn tidy(&self) {
        let mut all = self.all.locked();
        let is_used = |one: &Subscription| Arc::strong_count(&one.targets) > 1;
        all.retain(|_, one| {
            if is_used(one) {
                one.used = Instant::now();
            }
            one.used.elapsed() < if one.targets.is_known() { IDLE_TTL } else { UNKNOWN_TTL }
        });
        let known = all.iter().filter(|(_, one)| one.targets.is_known());
        let Some(excess @ 1..) = known.clone().count().checked_sub(MAX_DESTINATIONS) else {
            return;
        };
        let idle = known.filter(|(_, one)| !is_used(one));
        let mut idle: Vec<_> = idle.map(|(to, one)| (one.used, to.clone())).collect();
        idle.sort();
        idle.iter().take(excess).for_each(|(_, to)| drop(all.remove(to)));
        self.proxy.warn(format!(
            "more than {MAX_DESTINATIONS} destinations: the longest unused ones cannot be reached \
             while the agent is down"
        ));
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::plan::Endpoints;

    fn destinations() -> Destinations {
        let idle: Subscribe = Box::new(|_, _| tokio::spawn(async {}).abort_handle());
        Destinations::new(idle, Arc::new(Proxy::new(false)))
    }

    fn to(n: usize) -> Destination {
        Destination { name: n.to_string(), ..Destination::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn above_2000_destinations_the_longest_unused_one_goes_with_a_warning() {
        let log = quorate_fixtures::Log::capture();
        let is_told = || log.count("more than 2000 destinations") > 0;
        let all = destinations();
        let add = |n| all.proxy.set_reach(&all.get(&to(n)), Endpoints::default());
        (0..2000).for_each(add);
        let _in_use = all.get(&to(7));
        for (n, seconds) in [(7, 3), (8, 2), (9, 1)] {
            all.all.locked().get_mut(&to(n)).unwrap().used -= Duration::from_secs(seconds);
        }
        all.tidy();
        assert_eq!((all.known().len(), is_told()), (2000, false));
        add(2000);
        all.tidy();
        assert_eq!((all.known().len(), is_told()), (2000, true));
        assert!(!all.known().contains(&to(8)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_caller_may_try_64_unknown_addresses_and_a_service_1024() {
        let all = destinations();
        let ask = |n: usize, name: &str, user: usize| {
            let who =
                Caller { name: name.into(), about: format!("user {user}"), candidates: Vec::new() };
            all.get_for(&to(n), &who).map(drop)
        };
        assert!((0..64).all(|n| ask(n, "web", 0).is_ok()));
        assert!(ask(64, "web", 0).unwrap_err().to_string().contains("too many virtual addresses"));
        assert!((64..1024).all(|n| ask(n, "web", n / 64).is_ok()));
        assert!(ask(1024, "web", 99).is_err());
        assert!(ask(0, "web", 99).is_ok(), "it is no new address");
        assert!(ask(2000, "db", 0).is_ok(), "it is another service");
        all.all.locked().values_mut().for_each(|one| one.used -= UNKNOWN_TTL);
        all.tidy();
        assert!(ask(1024, "web", 0).is_ok());
    }
}
