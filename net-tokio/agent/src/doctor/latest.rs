//! Caches the result of expensive work, such as collecting a report from every agent, so that
//! concurrent callers share one run.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwapOption;
use quorate_base::task::{self, BoxFuture};
use quorate_catalog::view::{Status, View};
use quorate_core::NodeId;
use tokio::{
    sync::{Mutex, oneshot},
    time::{Instant, sleep},
};

/// Longest time for which a result stays cached.
pub(super) const MAX_AGE: Duration = Duration::from_secs(60);

/// How old a cached result may be to be reused.
#[derive(Clone, Copy, Default)]
pub(super) struct Reuse {
    /// Up to this age, a cached result is reused unless the leader has changed.
    pub(super) always: Duration,
    /// Up to this age, a cached result is reused if members, leader and voters are all unchanged.
    pub(super) if_unchanged: Duration,
}

#[derive(Debug)]
struct Finished<T> {
    at: Instant,
    leader: Option<NodeId>,
    membership: u64,
    result: Arc<T>,
}

/// Caches the latest result of an expensive computation.
#[derive(Debug)]
pub(super) struct Latest<T> {
    running: Arc<Mutex<()>>,
    finished: Arc<ArcSwapOption<Finished<T>>>,
}

impl<T: Send + Sync + 'static> Latest<T> {
    pub(super) fn new() -> Self {
        Self { running: Arc::default(), finished: Arc::default() }
    }

    /// The cached result, if `reuse` allows its age and the leader has not changed.
    pub(super) fn get(&self, view: &View, reuse: Reuse) -> Option<Arc<T>> {
        let last = self.finished.load_full().filter(|last| last.leader == leader(view))?;
        let age = last.at.elapsed();
        let is_reusable =
            age < reuse.always || (age < reuse.if_unchanged && last.membership == membership(view));
        if is_reusable { Some(Arc::clone(&last.result)) } else { None }
    }

    /// Returns a recent result, waits for a run in progress, or runs `work`. The work continues if
    /// its caller gives up, and two runs never overlap. Returns `None` if the agent stops.
    pub(super) async fn get_or_run(
        &self,
        view: &View,
        reuse: Reuse,
        work: BoxFuture<'static, T>,
    ) -> Option<Arc<T>> {
        let asked = Instant::now();
        if let Some(result) = self.get(view, reuse) {
            return Some(result);
        }
        let turn = Arc::clone(&self.running).lock_owned().await;
        if let Some(last) = self.finished.load_full().filter(|last| last.at >= asked) {
            return Some(Arc::clone(&last.result));
        }
        let finished = Arc::clone(&self.finished);
        let membership = membership(view);
        let (sender, result) = oneshot::channel();
        let leader = leader(view);
        task::spawn(async move {
            let result = Arc::new(work.await);
            let at = Instant::now();
            let done = Finished { at, leader, membership, result: Arc::clone(&result) };
            finished.store(Some(Arc::new(done)));
            drop((turn, sender.send(result)));
            sleep(MAX_AGE).await;
            finished.rcu(|last| last.clone().filter(|last| last.at != at));
        });
        result.await.ok()
    }
}

fn leader(view: &View) -> Option<NodeId> {
    view.lead().map(|(id, _)| id)
}

fn membership(view: &View) -> u64 {
    let mut hasher = DefaultHasher::new();
    (view.leader().is_some(), view.voters()).hash(&mut hasher);
    for m in view.members() {
        let state = [m.status == Status::Alive, m.status == Status::Failed, m.is_degraded];
        (m.record.id, m.record.version, state).hash(&mut hasher);
    }
    hasher.finish()
}
