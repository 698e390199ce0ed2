//! Failure detection.
//!
//! `probe` pings a member, directly and through others. `suspicion` gives a member that did not
//! answer time to refute, and `timeout` computes that time. `liveness` notices a dead process by
//! its closed TCP connections. `isolation` and `pause` notice that this node itself was cut off or
//! stopped. `census` finds the members that were lost together with their observers. `direct` keeps
//! false reports from separating servers and members.

mod census;
mod degraded;
mod direct;
mod health;
mod history;
mod isolation;
mod liveness;
mod pause;
mod probe;
mod suspicion;
mod timeout;

use core::{net::SocketAddr, time::Duration};

use self::{
    census::Census,
    degraded::Degraded,
    direct::DirectChecks,
    isolation::Isolation,
    liveness::Liveness,
    pause::Delays,
    probe::{Probes, Silence},
    suspicion::Suspicions,
};
use super::{
    context::{Action, Context, Outgoing, Reason},
    members::{MemberChange, Members},
    timers::Timer,
};
use crate::{
    coordinate::Place,
    error::JoinError,
    event::Event,
    identity::NodeId,
    record::State,
    stats::Counter,
    stream::{StreamError, StreamId},
    time::Instant,
    wire::{Ack, Cookie, Heartbeat, Mark, Message, NotMe, Ping, PlacedAck, Sender},
};
pub(crate) use probe::{Answered, REPEATED};

/// After a pause this long, a node is probably suspected and has little time to refute that. It
/// says that it is alive before it reads what has arrived in the meantime.
const LONG_PAUSE: Duration = Duration::from_secs(3);
/// A pause this long, as of a suspended host, resets the local health score, because the score is
/// outdated by then.
const SUSPENSION: Duration = Duration::from_secs(600);
/// A node calls itself steady in its heartbeats after this long without packet loss or delay.
/// Observers declare a steady node failed sooner, because its sudden silence suggests a loss of
/// power.
const STEADY_AFTER: Duration = Duration::from_secs(30);
/// A round trip is slow if it takes longer than the probe interval divided by this.
const SLOW_RTT_DIVISOR: u32 = 16;

#[derive(Debug, Default)]
pub(crate) struct Detector {
    pub(super) probes: Probes,
    pub(super) suspicions: Suspicions,
    pub(super) direct: DirectChecks,
    pub(super) liveness: Liveness,
    pub(super) degraded: Degraded,
    pub(super) isolation: Isolation,
    census: Census,
    delays: Delays,
    /// The target of the last regular probe. Probes follow the ring of IDs from a random start.
    probed: Option<NodeId>,
    /// Whether the next regular probe is left out, because the last one went well.
    may_rest: bool,
    /// When this node last saw a lost or slow packet, or ran late itself.
    troubled: Option<Instant>,
}

impl Detector {
    /// Starts the timers for probes and for isolation.
    pub(crate) fn start(&mut self, cx: &mut Context) {
        // Nodes that start together should not all probe at the same time.
        let first = cx.rng.part_of(cx.config.tuning.probe_interval);
        cx.timers.set(Timer::Probe, cx.now + first);
        self.isolation.start(cx);
    }

    pub(crate) fn stop(&mut self, cx: &mut Context) {
        self.probes.cancel_all(cx);
        self.census.stop(cx);
        cx.timers.stop(Timer::Probe);
        self.liveness.stop(cx);
    }

    // ---- probing ----

    /// Notes that a packet from a member has arrived, which shows that this node is not isolated.
    fn heard(&mut self, cx: &mut Context, members: &Members) {
        if self.isolation.heard(cx, members) {
            // The isolation has just ended. Cancel the probes that began during it, because they
            // would suspect healthy members.
            self.probes.cancel_all(cx);
            self.census.restart(cx);
        }
    }

    /// Whether this node has seen no lost or slow packet, and has not run late, for `STEADY_AFTER`.
    fn is_calm(&self, cx: &Context) -> bool {
        self.troubled.is_none_or(|at| cx.now.since(at) >= STEADY_AFTER)
    }

    /// Runs once per probe interval: sends a heartbeat and starts a regular probe. To save packets,
    /// the probe is skipped if the one in the previous interval got a direct ack to its first ping,
    /// this node is healthy, and another member watches its heartbeats.
    pub(crate) fn on_probe_timer(&mut self, cx: &mut Context, members: &Members) {
        let interval = health::scaled(cx, cx.config.tuning.probe_interval);
        cx.timers.set(Timer::Probe, cx.now + interval);
        self.liveness.refill();
        let is_steady = self.is_calm(cx) && cx.stats.awareness == 0;
        let is_observed = self.liveness.beat(cx, members, is_steady);
        if core::mem::take(&mut self.may_rest) && is_observed {
            return;
        }
        if let Some(id) = self.next_target(cx, members) {
            self.probes.start(cx, members, id, Reason::Regular);
        }
    }

    /// The target of the next regular probe. A member that has just answered only indirectly comes
    /// first. Next is this node's successor in the ring of IDs if it has never answered, because a
    /// new member's heartbeats are not watched yet. Otherwise the members take turns.
    fn next_target(&mut self, cx: &mut Context, members: &Members) -> Option<NodeId> {
        if let Some(id) = self.degraded.next_doubtful() {
            return Some(id);
        }
        let follower = members.followers(members.my_id()).next();
        if follower.is_some_and(|id| is_unmet(members, id)) {
            return follower;
        }
        let last = self.probed.unwrap_or_else(|| NodeId::from_bytes(cx.rng.salt()));
        self.probed = members.followers(last).next();
        self.probed
    }

    // ---- messages ----

    /// Answers a ping. The ack carries this node's digest `root` and coordinate `place` only if the
    /// sender is a live member.
    pub(crate) fn on_ping(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        p: &Ping,
        root: u64,
        place: Option<Place>,
    ) {
        let id = p.from.id;
        let cookie = p.cookie;
        if members.addr(id) == Some(from) {
            self.heard(cx, members);
        }
        if p.target != Mark::new(cookie, members.my_id()) {
            cx.count(Counter::WrongTarget);
            cx.reply(from, Message::NotMe(NotMe { cookie, from: members.sender() }));
            return;
        }
        let known = members.is_at(id, from);
        let ack = Ack { cookie, version: members.me().version, root: if known { root } else { 0 } };
        let message = match place {
            Some(place) if known && members.takes_placed_acks(cx, p.from) => {
                Message::PlacedAck(PlacedAck { ack, place })
            }
            _ => Message::Ack(ack),
        };
        let piggyback = if known { Some(id) } else { None };
        cx.send(from, Outgoing::Message { message, piggyback });
        correct_sender(cx, members, from, p.from);
        if known {
            self.liveness.on_ping(cx, members, id);
            cx.act(Action::Compare { with: id, root: p.root });
        }
    }

    pub(crate) fn on_heartbeat(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        h: &Heartbeat,
    ) {
        let id = h.from.id;
        correct_sender(cx, members, from, h.from);
        if members.is_at(id, from) {
            self.heard(cx, members);
            self.probes.heard(id);
            self.liveness.on_heartbeat(cx, h);
            cx.act(Action::Compare { with: id, root: h.root });
        }
    }

    /// Handles an ack, which came over the probe's TCP stream if `by_stream` is set. Returns the
    /// probe's result if the ack came from its target's address.
    pub(crate) fn on_ack(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        a: &Ack,
        by_stream: bool,
    ) -> Option<Answered> {
        let answered = self.probes.on_ack(cx, a, by_stream)?;
        let id = answered.target;
        self.heard(cx, members);
        cx.act(Action::Verified(id));
        let score = cx.stats.awareness;
        self.census.on_answer(cx, &mut self.probes, &answered);
        self.follow_health(cx, members, score);
        if answered.reason == Reason::DirectCheck {
            self.direct.on_answer(cx, members, id, a.version);
        }
        let known = members.is_at(id, from);
        let directly = known && !by_stream;
        if answered.is_regular() {
            health::better(cx);
            let round_trip = if directly { answered.round_trip } else { None };
            self.may_rest = round_trip.is_some() && cx.stats.awareness == 0;
            let slow = cx.config.tuning.probe_interval / SLOW_RTT_DIVISOR;
            if round_trip.is_none_or(|took| took > slow) {
                self.troubled = Some(cx.now);
            }
        }
        if directly || answered.is_regular() {
            self.degraded.answered(cx, members, id, directly);
        }
        correct_sender(cx, members, from, Sender { id, version: a.version });
        if known {
            cx.act(Action::Compare { with: id, root: a.root });
        }
        if known { Some(answered) } else { None }
    }

    // ---- changes ----

    pub(crate) fn on_change(&mut self, cx: &mut Context, members: &Members, c: &MemberChange) {
        self.direct.forget(cx, c.id());
        self.suspicions.on_change(cx, members, c);
        if c.after.state() == State::Suspect {
            self.degraded.silent(c.id());
        }
        if c.was_live() && !c.is_live() {
            self.degraded.forget(cx, c.id());
        }
        self.liveness.on_change(cx, members, c);
        self.census.on_change(cx, members, c);
    }

    // ---- streams ----

    /// Handles the end of a liveness connection that this node did not close. If it broke, the
    /// other process may have died, so it is probed immediately, also over TCP and by indirect
    /// pings. A member that refuses the connection and has never answered is probed too, because it
    /// may have died before any member began to watch it.
    pub(crate) fn on_liveness_end(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        other: NodeId,
        result: &Result<(), JoinError>,
    ) {
        let broken = self.liveness.on_end(cx, id, other, result.is_ok());
        if let Some(id) = broken.filter(|id| members.is_live(*id)) {
            self.probes.start_after_break(cx, members, id, *result == Err(JoinError::Closed));
        } else if *result == Err(JoinError::Stream(StreamError::Refused))
            && is_unmet(members, other)
        {
            self.probes.start(cx, members, other, Reason::Doubt);
        }
    }

    // ---- time ----

    /// Fails a probe that has got no ack by its deadline, and asks what the silence says about this
    /// node. An isolated node knows that already.
    pub(crate) fn on_probe_end(&mut self, cx: &mut Context, members: &Members, cookie: Cookie) {
        let silence = self.probes.on_end(cx, members, cookie);
        if self.isolation.is_isolated() {
            return;
        }
        match silence {
            Silence::OnlyTarget => {}
            Silence::MayBeLoss => self.census.request(cx),
            Silence::MayBeLossOrSlowness => self.census.explain_silent_helpers(cx),
            Silence::MayBeSlowness => health::worse(cx),
        }
    }

    pub(crate) fn on_silent_timer(&mut self, cx: &mut Context, members: &Members, cookie: Cookie) {
        if self.probes.on_silent_timer(cx, members, cookie) == Silence::MayBeLoss {
            self.census.request(cx);
        }
    }

    pub(crate) fn on_census_timer(&mut self, cx: &mut Context, members: &Members) {
        let score = cx.stats.awareness;
        self.census.on_timer(cx, members, &mut self.probes, &self.suspicions, &self.isolation);
        self.follow_health(cx, members, score);
    }

    /// A census worsens the health score only after the probes that led to it have raised their
    /// suspicions. Those need the longer timeouts most, so they get them now.
    fn follow_health(&self, cx: &mut Context, members: &Members, earlier_score: u32) {
        if cx.stats.awareness > earlier_score {
            self.suspicions.reschedule(cx, members);
        }
    }

    pub(crate) fn on_isolation_timer(&mut self, cx: &mut Context, members: &Members) {
        self.isolation.on_timer(cx, members);
        if self.isolation.is_isolated() && !members.live_ids().is_empty() {
            self.census.request(cx);
        }
    }

    /// Probes an observed member whose heartbeat is overdue. The probe is urgent (faster) only if
    /// neither that member nor this node has had packet loss or delays lately.
    pub(crate) fn on_overdue(&mut self, cx: &mut Context, members: &Members, id: NodeId) {
        let Some(was_steady) = self.liveness.on_overdue(cx, id) else { return };
        if was_steady && self.is_calm(cx) && !cx.config.tuning.silent.is_zero() {
            self.probes.start_urgent(cx, members, id);
        } else {
            self.probes.start(cx, members, id, Reason::Doubt);
        }
    }

    /// Checks whether this process was stopped or short of CPU, and extends the deadlines if so.
    /// With `before_reading`, only a long pause counts, which must be handled before the packets
    /// that arrived during it.
    pub(crate) fn check_delay(
        &mut self,
        cx: &mut Context,
        members: &Members,
        before_reading: bool,
    ) {
        let delay = cx.timers.next().map_or(Duration::ZERO, |due| cx.now.since(due));
        let t = &cx.config.tuning;
        if delay <= t.lateness || before_reading && delay < LONG_PAUSE {
            return;
        }
        self.troubled = Some(cx.now);
        if delay <= t.pause_threshold {
            let extension = self.delays.extension(cx.now, delay);
            self.extend_deadlines(cx, extension);
        } else if self.delays.is_pause(cx.now) {
            self.resume(cx, members, delay);
        }
    }

    fn extend_deadlines(&mut self, cx: &mut Context, by: Duration) {
        cx.timers.shift(by);
        self.suspicions.shift(by);
        self.isolation.shift(by);
    }

    /// Recovers from a pause of this process. Running probes are cancelled, so that no member is
    /// suspected because of the pause, and a few members are pinged to catch up.
    fn resume(&mut self, cx: &mut Context, members: &Members, pause: Duration) {
        cx.count(Counter::Pauses);
        cx.renew_key();
        self.extend_deadlines(cx, pause);
        self.probes.cancel_all(cx);
        self.census.restart(cx);
        if pause >= SUSPENSION {
            cx.stats.awareness = 0;
        }
        health::worse(cx);
        let gap_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        cx.event(Event::Paused { gap_ms });
        if !cx.is_running() {
            return;
        }
        if pause >= LONG_PAUSE {
            cx.act(Action::Raise);
        }
        for id in members.random_live(&mut cx.rng, 3, |_| true) {
            cx.act(Action::Probe(id, Reason::Contact));
        }
        let interval = health::scaled(cx, cx.config.tuning.probe_interval);
        cx.timers.set(Timer::Probe, cx.now + interval);
    }
}

/// Whether a member counts as alive, but has never answered this node.
fn is_unmet(members: &Members, id: NodeId) -> bool {
    members.get(id).is_some_and(|m| m.state() == State::Alive && !m.verified)
}

/// If the sender of a packet is listed as suspected or gone, or with another address, sends it its
/// entry in the member list, so that it can refute that entry.
fn correct_sender(cx: &mut Context, members: &Members, to: SocketAddr, s: Sender) {
    if let Some(m) = members.get(s.id)
        && (m.state() != State::Alive || m.addr() != to)
        && m.claim.version() >= s.version
        && cx.may_correct()
    {
        cx.send(to, Outgoing::Claim { about: s.id });
    }
}

#[cfg(test)]
mod tests;
