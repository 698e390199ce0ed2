//! Thousands of agents that join through the same member at the same time.
//!
//! That member cannot send its list to all of them, and each list would lack those who come later.
//! So it only checks their names and takes their records, until no more come. Then it sends the
//! list to the first eight. It has referred the next eight to the first one, the eight after them
//! to the second one, and so on. Each of them waits there until that agent has the list. So every
//! agent gets the list once, and sends it at most eight times.

use alloc::{boxed::Box, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use super::{Exchange, Kind};
use crate::{
    membership::{
        context::Context,
        members::{Members, common_version},
        timers::Timer,
    },
    stats::Counter,
    stream::StreamId,
    time::Instant,
    wire::{Hello, Message, Purpose},
};

/// From this protocol version on, a joining agent can be referred to another agent for the member
/// list.
const REFERRAL_VERSION: u8 = 4;
/// In a join storm, each agent passes the member list on to at most this many others.
const FANOUT: usize = 8;
/// Rate limit for sending the member list to joining agents, in list entries per second. Joins
/// beyond it are handled as a join storm.
const CLAIMS_PER_SECOND: u32 = 16_384;
/// In a join storm, this node collects joins before it sends the member list. It sends the list
/// once no agent has joined for the first duration, and at the latest after the second.
const GATHER: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct JoinStorm {
    /// The agents whose joins are being gathered, in the order of arrival.
    gathered: Vec<SocketAddr>,
    began: Instant,
    /// State of the rate limit: the time at which all member lists sent so far would be out, had
    /// they been sent at [`CLAIMS_PER_SECOND`].
    spent: Instant,
    /// Whether this node has received a full member list since it last knew no live member.
    pub(super) has_list: bool,
}

impl Exchange {
    /// Whether to send a joining agent the member list now. If not, this call has paused its stream
    /// or referred it to another agent.
    pub(super) fn gets_list_now(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        h: Hello,
    ) -> bool {
        let storm = &mut self.storm;
        let place = storm.gathered.len();
        let is_crowded = place > 0 || storm.spent > cx.now + SECOND || cx.is_busy();
        let version = common_version(cx.config.tuning.protocol, h.record.protocol);
        let source = (place / FANOUT).checked_sub(1).map(|at| storm.gathered[at]);
        let has_room = place < cx.config.limits.members && source != Some(h.record.addr);
        if !is_crowded || version < Some(REFERRAL_VERSION) || !has_room {
            let claims = u32::try_from(members.live_count()).unwrap_or(u32::MAX);
            storm.spent = storm.spent.max(cx.now) + SECOND / CLAIMS_PER_SECOND * claims;
            return true;
        }
        if place == 0 {
            storm.began = cx.now;
        }
        storm.gathered.push(h.record.addr);
        cx.timers.set(Timer::JoinStorm, (cx.now + GATHER.0).min(storm.began + GATHER.1));
        match source {
            Some(source) => {
                cx.count(Counter::JoinsReferred);
                cx.say(id, &[Message::Refer(source)]);
            }
            None => self.pause(cx, id, Kind::Waiting(Box::new(h))),
        }
        false
    }

    /// Whether this node is still waiting for the member list from a join of its own.
    pub(super) fn expects_list(&self) -> bool {
        let mut opened = self.sessions.iter().filter(|(id, _)| !id.is_accepted());
        !self.storm.has_list && opened.any(|(_, s)| s.kind.yields_list())
    }

    /// Ends the gathering of joins. Returns those that get the member list directly from this node.
    pub(crate) fn on_join_storm_timer(&mut self, cx: &mut Context) -> Vec<(StreamId, Hello)> {
        // Keep the rate limit exhausted for a moment, so that further joins are gathered, too.
        self.storm.spent = self.storm.spent.max(cx.now + SECOND + GATHER.0);
        self.storm.gathered = Vec::new();
        let is_first = |k: &Kind| matches!(k, Kind::Waiting(h) if h.purpose == Purpose::Join);
        let mut first = self.take_paused(cx, is_first);
        first.iter_mut().for_each(|(_, hello)| hello.purpose = Purpose::Referred);
        first
    }

    /// Removes and returns the waiting joins of agents that were sent here to fetch the member
    /// list. Returns none while this node still waits for that list itself.
    pub(crate) fn take_referred(&mut self, cx: &mut Context) -> Vec<(StreamId, Hello)> {
        if self.expects_list() {
            return Vec::new();
        }
        self.take_paused(cx, |k| matches!(k, Kind::Waiting(h) if h.purpose == Purpose::Referred))
    }
}
