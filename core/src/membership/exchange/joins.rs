//! The joins that this node's operator has asked for.
//!
//! An agent that has too many streams closes new ones without an answer. Then the join is tried
//! again after a random time, which doubles with each attempt. A join is also retried if it was
//! redirected to another member for the member list, and that member fails to send it.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use super::Exchange;
use crate::{
    backoff::Backoff,
    cluster::Intent,
    command::JoinId,
    error::{CommandError, JoinError},
    event::Event,
    membership::{
        connection::Stream,
        context::{Context, LocalState},
        members::Members,
        timers::Timer,
    },
    stream::{StreamError, StreamId},
};

/// Upper bound of the random wait before a retry of a join. [`MAX_RETRIES`] ends its growth.
const RETRY_WAIT: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::MAX);
/// Maximum number of retries of a join. The waits before them add up to 1.5 s on average.
const MAX_RETRIES: u32 = 5;

#[derive(Debug)]
struct Join {
    addr: SocketAddr,
    intent: Intent,
    repeats: u32,
    backoff: Backoff,
}

/// The joins that have not ended.
#[derive(Debug, Default)]
pub(super) struct Joins {
    running: BTreeMap<JoinId, Join>,
    count: u64,
}

impl Joins {
    pub(super) fn finish(
        &mut self,
        cx: &mut Context,
        id: JoinId,
        result: Result<usize, JoinError>,
    ) {
        if let Some(Join { addr, .. }) = self.running.remove(&id) {
            cx.event(Event::JoinFinished { id, addr, result });
        }
    }

    /// Retries or finishes a join after an attempt has ended. `is_referred` says that a busy agent
    /// had redirected the attempt to another member.
    pub(super) fn on_end(
        &mut self,
        cx: &mut Context,
        id: JoinId,
        stream: &Stream,
        is_referred: bool,
        result: Result<usize, JoinError>,
    ) {
        let may_work = match &result {
            Ok(_) | Err(JoinError::NameTaken { .. } | JoinError::IdTaken { .. }) => false,
            Err(JoinError::Closed | JoinError::Stream(StreamError::Reset)) => {
                is_referred || !stream.head_received
            }
            Err(_) => is_referred,
        };
        match self.running.get_mut(&id) {
            Some(join) if may_work && join.repeats < MAX_RETRIES && cx.is_running() => {
                let wait = cx.rng.part_of(join.backoff.next_pause());
                join.repeats += 1;
                cx.timers.set(Timer::Join(id), cx.now + wait);
            }
            _ => self.finish(cx, id, result),
        }
    }

    fn ids(&self) -> Vec<JoinId> {
        self.running.keys().copied().collect()
    }
}

impl Exchange {
    /// Joins the cluster of the agent at `addr`, as soon as this node has started.
    pub(crate) fn join(
        &mut self,
        cx: &mut Context,
        members: &Members,
        addr: SocketAddr,
        intent: Intent,
    ) -> Result<JoinId, CommandError> {
        let joins = &mut self.joins;
        if joins.running.len() >= cx.config.limits.joins {
            return Err(CommandError::Busy(joins.running.len()));
        }
        joins.count += 1;
        let id = JoinId(joins.count);
        joins.running.insert(id, Join { addr, intent, repeats: 0, backoff: RETRY_WAIT });
        if addr == members.me().addr {
            joins.finish(cx, id, Err(JoinError::Myself));
        } else if cx.state != LocalState::Starting {
            self.contact(cx, members, addr, Some(id));
        }
        Ok(id)
    }

    /// Why this node has opened the stream of an exchange.
    pub(crate) fn intent(&self, id: StreamId) -> Intent {
        let join = self.sessions.get(&id).and_then(|s| self.joins.running.get(&s.join?));
        join.map_or(Intent::Member, |join| join.intent)
    }

    /// Begins the joins that were asked for while this node started.
    pub(super) fn start_joins(&mut self, cx: &mut Context, members: &Members) {
        self.joins.ids().into_iter().for_each(|id| self.on_join_timer(cx, members, id));
    }

    pub(crate) fn on_join_timer(&mut self, cx: &mut Context, members: &Members, id: JoinId) {
        if cx.is_running()
            && let Some(join) = self.joins.running.get(&id)
        {
            self.contact(cx, members, join.addr, Some(id));
        }
    }

    /// Fails all running joins, because this node has left.
    pub(crate) fn give_up(&mut self, cx: &mut Context) {
        for id in self.joins.ids() {
            self.joins.finish(cx, id, Err(JoinError::Leaving));
        }
    }
}
