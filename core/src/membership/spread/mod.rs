//! Gossip: updates about members, and events, spread from member to member (SWIM §4.1).
//!
//! A new update is sent immediately to a few members, within a rate limit. Periodic gossip repeats
//! it, and it is piggybacked on pings and acks where it fits.
//!
//! The catalog has a [`Spread`] of its own, with its own rounds and datagrams. So it never delays
//! updates about members.

mod queue;

use alloc::{sync::Arc, vec::Vec};
use core::time::Duration;

use self::queue::Queue;
use super::{
    context::{Context, Outgoing},
    members::{Member, Members},
    timers::Timer,
    window::EventKey,
};
use crate::{
    identity::NodeId, record::State, stats::Counter, time::Instant, user::EVENT_QUEUE, wire::Brief,
};

/// The first repeats of a new update follow after the gossip interval divided by this number,
/// because one round leaves some members without the update.
const FIRST_REPEAT: u32 = 8;
/// If more updates than this are queued, as in a mass join, each is gossiped for only two rounds.
/// That misses about one member in 400 (`exp(-6)`), which catches up by comparing digests.
const MANY_UPDATES: usize = 128;

/// What a [`Spread`] carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    /// Updates about members, and events.
    #[default]
    Membership,
    /// Services and checks. At most one update is queued for each agent that owns some.
    Catalog,
}

#[derive(Debug, Default)]
pub(crate) struct Spread {
    topic: Topic,
    /// Updates, at most one about each member.
    members: Queue<NodeId>,
    events: Queue<EventKey>,
    /// Number of extra gossip rounds that new updates have triggered since the last regular round.
    immediate_rounds: u32,
    last_round: Instant,
}

/// How often an update is sent in a cluster of `n` members: `mult * ceil(log10(n + 1))`.
pub(crate) fn retransmit_limit(mult: u32, n: usize) -> u32 {
    mult * (n.checked_ilog10().unwrap_or(0) + 1)
}

impl Spread {
    pub(crate) fn new(topic: Topic) -> Self {
        Self { topic, ..Self::default() }
    }

    pub(crate) fn queued_claims(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn queued_events(&self) -> usize {
        self.events.len()
    }

    /// Queues an update about a member.
    pub(crate) fn push(&mut self, cx: &mut Context, about: NodeId, message: Arc<[u8]>) {
        // An update that fits no datagram would stay queued forever. Anti-entropy spreads it.
        if cx.envelope.header() + message.len() > cx.datagram_room() {
            return self.withdraw(about);
        }
        let limit = cx.config.limits.queued_claims;
        if !self.members.push(about, message, limit) {
            cx.count(Counter::GossipDisplaced);
        }
        self.arm(cx);
    }

    pub(crate) fn push_event(&mut self, cx: &mut Context, key: EventKey, message: Arc<[u8]>) {
        if !self.events.push(key, message, EVENT_QUEUE) {
            cx.count(Counter::QueueOverflow);
        }
        self.arm(cx);
    }

    /// Stops spreading the update about a member.
    pub(crate) fn withdraw(&mut self, id: NodeId) {
        self.members.remove(id);
    }

    fn arm(&self, cx: &mut Context) {
        cx.timers.set_earlier(Timer::Gossip(self.topic), cx.now + self.next_round(cx));
    }

    /// Time until this node next sends gossip. It is shortened while any queued update has been
    /// sent fewer than `2 * gossip_fanout` times, so that news spreads fast.
    fn next_round(&self, cx: &Context) -> Duration {
        let t = &cx.config.tuning;
        let is_new = |sent: Option<u32>| sent.is_some_and(|n| n < two_rounds(cx));
        let soon = is_new(self.members.least_sent()) || is_new(self.events.least_sent());
        if t.immediate_gossip && soon {
            t.gossip_interval / FIRST_REPEAT
        } else {
            t.gossip_interval
        }
    }

    /// The retransmit limit: how often this node sends an update before dropping it from the queue.
    fn limit(&self, cx: &Context, members: &Members) -> u32 {
        let t = &cx.config.tuning;
        let limit = retransmit_limit(t.retransmit_mult, members.live_count());
        let few = self.topic == Topic::Catalog || self.members.len() > MANY_UPDATES;
        if t.count_received && few { limit.min(two_rounds(cx)) } else { limit }
    }

    /// Counts a known update that another member has sent towards its retransmit limit, since that
    /// member spreads it, too.
    pub(crate) fn received(&mut self, cx: &Context, members: &Members, about: NodeId) {
        if cx.config.tuning.count_received && self.members.len() > 0 {
            self.members.received(about, two_rounds(cx), self.limit(cx, members));
        }
    }

    /// Counts a known event that another member has sent towards its retransmit limit.
    pub(crate) fn received_event(&mut self, cx: &Context, members: &Members, key: EventKey) {
        if cx.config.tuning.count_received {
            self.events.received(key, two_rounds(cx), self.limit(cx, members));
        }
    }

    /// Fills the rest of a datagram with updates.
    pub(crate) fn fill(
        &mut self,
        cx: &Context,
        members: &Members,
        to: NodeId,
        datagram: &mut Vec<u8>,
    ) {
        let limit = self.limit(cx, members);
        let room = cx.datagram_room().saturating_sub(datagram.len());
        // A signed record is left out if nearly every member has it already.
        let may_shorten = self.topic == Topic::Membership && cx.enforced().is_some();
        self.members.fill_with(Some(to), room, limit, datagram, |id, sent, message, out| {
            if may_shorten
                && let Some(claim) = members.claim(id)
                && (sent >= one_round(cx)
                    || matches!(claim.state(), State::Suspect | State::Failed))
                && **claim.message() == *message
            {
                Brief::of(claim).append(out);
            } else {
                out.extend_from_slice(message);
            }
        });
        let room = cx.datagram_room().saturating_sub(datagram.len());
        self.events.fill(None, room, limit, datagram);
    }

    /// Runs a regular gossip round. It also goes to one recently failed member, which may still be
    /// able to refute its failure.
    pub(crate) fn on_timer(&mut self, cx: &mut Context, members: &Members) {
        self.immediate_rounds = 0;
        let now = cx.now;
        let keep = cx.config.tuning.gossip_to_failed;
        let failed = match self.topic {
            Topic::Membership => members.random_missing(&mut cx.rng, |m| now.since(m.since) < keep),
            Topic::Catalog => None,
        };
        // Drop the updates that no remaining member needs. Members that come later catch up by
        // comparing digests.
        match members.live_ids() {
            [] => {
                self.events.clear();
                if failed.is_none() {
                    self.members.clear();
                }
            }
            [other] => {
                self.members.remove(*other);
            }
            _ => {}
        }
        if self.members.len() + self.events.len() == 0 {
            return;
        }
        let due = self.last_round + cx.config.tuning.gossip_interval;
        if now < due && self.waits_for_news(cx, members) {
            return cx.timers.set(Timer::Gossip(self.topic), due);
        }
        self.round(cx, members);
        if let Some(id) = failed {
            self.gossip_to(cx, members, id);
        }
        cx.timers.set(Timer::Gossip(self.topic), cx.now + self.next_round(cx));
    }

    /// Whether only repeats are queued, which can share the datagrams of the next update. A large
    /// catalog changes many times a second, so that halves the number of datagrams. Unless packets
    /// are lost, the first round has reached every member along the ring.
    fn waits_for_news(&self, cx: &Context, members: &Members) -> bool {
        self.topic == Topic::Catalog
            && members.is_large()
            && self.members.least_sent() >= Some(one_round(cx))
    }

    /// Runs an extra gossip round now if there are new updates, unless `Tuning::immediate_rounds`
    /// is used up.
    pub(crate) fn flush(&mut self, cx: &mut Context, members: &Members) {
        let t = &cx.config.tuning;
        let has_news = self.members.has_news || self.events.has_news;
        if has_news && t.immediate_gossip && self.immediate_rounds < t.immediate_rounds {
            self.immediate_rounds += 1;
            self.round(cx, members);
        }
    }

    fn round(&mut self, cx: &mut Context, members: &Members) {
        let sent = self.members.least_sent().into_iter().chain(self.events.least_sent()).min();
        self.last_round = cx.now;
        self.members.has_news = false;
        self.events.has_news = false;
        for id in targets(cx, members, sent.unwrap_or(0)) {
            self.gossip_to(cx, members, id);
        }
    }

    fn gossip_to(&self, cx: &mut Context, members: &Members, id: NodeId) {
        if let Some(to) = members.addr(id) {
            cx.send(to, Outgoing::Gossip { id, topic: self.topic });
        }
    }
}

fn one_round(cx: &Context) -> u32 {
    u32::try_from(cx.config.tuning.gossip_fanout).unwrap_or(u32::MAX)
}

fn two_rounds(cx: &Context) -> u32 {
    one_round(cx).saturating_mul(2)
}

/// Chooses the targets of a gossip round. `sent` is how often the least-sent update has been sent.
///
/// Some targets are this node's successors in the ring of IDs, and in every other round the members
/// after those. The rest are random. Random targets spread an update in few hops but miss some
/// members, while the ring reaches all (`RingCast`: Voulgaris and van Steen 2007, "Hybrid
/// Dissemination").
///
/// Suspected members are left out while there are others. After a loss of most hosts, nearly all
/// gossip would go to them, and the ring would have gaps.
fn targets(cx: &mut Context, members: &Members, sent: u32) -> Vec<NodeId> {
    let t = &cx.config.tuning;
    let k = t.gossip_fanout;
    let ring = t.ring_targets.min(t.gossip_fanout);
    let round = sent as usize / k.max(1);
    let followers = members.followers(members.my_id());
    let alive: Vec<NodeId> = followers.filter(|id| members.is_alive(*id)).take(2 * k).collect();
    if alive.is_empty() {
        return members.random_live(&mut cx.rng, k, |_| true);
    }
    // Random choices would miss a few members that are alive among many suspected ones.
    if alive.len() <= k {
        return alive;
    }
    let mut to: Vec<NodeId> = alive.into_iter().skip(round % 2 * ring).take(ring).collect();
    let is_usable = |m: &Member| m.state() == State::Alive && !to.contains(&m.claim.id());
    let more = members.random_live(&mut cx.rng, k - to.len(), is_usable);
    to.extend(more);
    to
}

#[cfg(test)]
mod tests;
