//! How old the local server's data are, which matters for stale reads.

use std::{sync::Mutex, time::Duration};

use quorate_catalog::view::UNKNOWN_AGE;
use quorate_host::sync::Lock as _;
use store::{
    replica::{Replica, TICK},
    server::{Call, Request},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// A server lags if it has not been caught up with a leader for this long: one election timeout.
pub(crate) const MAX_LAG: Duration = Duration::from_secs(1);

/// Tracks when the local server was last caught up with a leader.
///
/// A heartbeat alone does not prove freshness, because the server may still be applying a backlog.
/// The time of a heartbeat therefore counts only once the server has applied the commit index that
/// the leader had then. Later heartbeats do not raise that target index, or a server under steady
/// writes might never reach it.
#[derive(Debug, Default)]
struct LastCaughtUp {
    level_at: Option<Instant>,
    /// The time of a contact with the leader, and its commit index, which is not yet applied here.
    contact: Option<(Instant, u64)>,
}

impl LastCaughtUp {
    fn follow(&mut self, replica: &Replica) {
        let applied = replica.state().index();
        if self.contact.is_none() || replica.leader_commit() <= applied {
            let silence = replica.ticks_since_quorum().and_then(|n| u32::try_from(n).ok());
            let at = silence.and_then(|ticks| Instant::now().checked_sub(TICK * ticks));
            self.contact = at.map(|at| (at, replica.leader_commit()));
        }
        if let Some((at, _)) = self.contact.take_if(|(_, commit)| *commit <= applied) {
            self.level_at = Some(at);
        }
    }

    fn age(&self) -> Duration {
        self.level_at.map_or(UNKNOWN_AGE, |at| at.elapsed())
    }
}

/// The age of the local server's data, for the stale reads that it answers.
#[derive(Default)]
pub(crate) struct Freshness {
    caught_up: Mutex<LastCaughtUp>,
    /// Whether the local server lags although the cluster has a leader.
    is_left_behind: watch::Sender<bool>,
}

impl Freshness {
    /// The time since the local server was last caught up with a leader.
    pub(crate) fn age(&self) -> Duration {
        self.caught_up.locked().age()
    }

    /// Updates the age of the local server's data. Called on each tick.
    pub(crate) fn follow(&self, replica: &Replica, has_leader: impl FnOnce() -> bool) {
        self.caught_up.locked().follow(replica);
        let is_behind = self.age() > MAX_LAG && has_leader();
        self.is_left_behind.send_if_modified(|old| std::mem::replace(old, is_behind) != is_behind);
    }

    /// Lets the local server answer a stale read. If the cluster goes on without this server, a
    /// blocking query would miss all changes. In that case the query returns the old answer early,
    /// whose age makes the requesting agent turn to the leader.
    pub(crate) async fn unless_left_behind<F: Future>(
        &self,
        mut call: Call,
        ask: impl Fn(Call) -> F,
    ) -> F::Output {
        if matches!(call.request, Request::Query { after: Some(_), .. }) {
            let left_behind = async {
                // Block for at least `MAX_LAG` even if this server already lags. Otherwise an agent
                // that cannot reach the leader would repeat its query here in a busy loop.
                sleep(MAX_LAG).await;
                drop(self.is_left_behind.subscribe().wait_for(|is_behind| *is_behind).await);
            };
            tokio::select! {
                biased;
                answer = ask(call.clone()) => return answer,
                () = left_behind => {}
            }
        }
        if let Request::Query { after, .. } = &mut call.request {
            *after = None;
        }
        ask(call).await
    }
}
