//! Probes (SWIM §4.1): first a direct ping, then indirect pings through other members, the helpers,
//! and a TCP stream. This module also runs the probes for which this node is a helper.
//!
//! A failed probe records how it failed: see [`Evidence`]. One refused connection does not prove
//! that the target is dead. If a helper's connection is refused too, or the target's host has just
//! closed its liveness connection, the probe fails immediately.
//!
//! A probe is urgent if its target has missed a heartbeat without earlier packet loss or delays. It
//! fails early if no helper reaches the target either, and otherwise runs to the normal deadline.

use alloc::{collections::BTreeMap, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use super::health;
use crate::{
    identity::NodeId,
    membership::{
        connection::Owner,
        context::{Action, Context, Origin, Outgoing, Reason},
        members::{Member, Members},
        timers::Timer,
    },
    record::{Evidence, State, Statement},
    stats::{Counter, Measurement},
    stream::{StreamError, StreamId},
    time::Instant,
    wire::{Ack, Cookie, Message, Nack, NackReason, NotMe, ProbeRequest},
};

/// This bit of a cookie marks a repeated ping. It tells an ack to the first ping from one to a
/// repeat, whose round trip would be ambiguous (Karn and Partridge 1987).
pub(crate) const REPEATED: Cookie = 1;
/// Maximum number of probes that run at the same time.
const MAX_PROBES: usize = 1024;
/// The timeout in another member's request for an indirect probe is clamped to this range, in
/// milliseconds.
const BUDGET_MS: (u32, u32) = (50, 10_000);
/// A probe after a missed heartbeat (an urgent probe) repeats its ping this many times per probe
/// interval.
const URGENT_PINGS: u32 = 20;
/// Two times of an urgent probe, in intervals between its pings: when it asks helpers, and how long
/// they then have to answer.
const URGENT_STEPS: (u32, u32) = (3, 6);

/// The member that wants the result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requester {
    /// This node.
    Own(Reason),
    /// Another member has asked for an indirect probe: its address, its cookie, and whether it was
    /// sent a nack already.
    Member { to: SocketAddr, cookie: Cookie, reported: bool },
}

#[derive(Debug)]
struct Probe {
    target: NodeId,
    addr: SocketAddr,
    requester: Requester,
    started: Instant,
    /// Whether the probe has reached its second stage, with indirect pings and a TCP connection.
    late: bool,
    helpers: Vec<NodeId>,
    nacks: Vec<(NodeId, NackReason)>,
    stream: Option<StreamId>,
    /// What the probe's own TCP connection has shown about the target.
    found: Option<NackReason>,
    /// Whether the stream was reset and opened again.
    reopened: bool,
    /// Whether a broken liveness connection has triggered the probe. That is a first sign that the
    /// target's process has exited.
    after_break: bool,
    /// Whether the target's host closed the liveness connection in an orderly way. No firewall does
    /// that, so it suggests that the process has exited.
    after_close: bool,
    /// Whether the target has missed a heartbeat without earlier packet loss or delays, as after a
    /// loss of power. The probe then pings faster and may fail early.
    urgent: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Answered {
    pub(crate) target: NodeId,
    pub(crate) reason: Reason,
    /// The round-trip time. `None` if the ack answers a repeated ping, whose send time is unknown.
    pub(crate) round_trip: Option<Duration>,
}

impl Answered {
    pub(crate) fn is_regular(&self) -> bool {
        self.reason == Reason::Regular
    }
}

/// What an unanswered probe suggests beyond its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Silence {
    /// Nothing.
    OnlyTarget,
    /// Helpers were silent too, so more members may be lost.
    MayBeLoss,
    /// This node may be slow itself, so its health score gets worse (Lifeguard).
    MayBeSlowness,
    /// Either of the two.
    MayBeLossOrSlowness,
}

#[derive(Debug, Default)]
pub(crate) struct Probes(BTreeMap<Cookie, Probe>);

/// Time between two pings of an urgent probe, the faster kind that follows a missed heartbeat.
fn urgent_step(cx: &Context) -> Duration {
    cx.config.tuning.probe_interval / URGENT_PINGS
}

fn is_unresponsive(m: &Member) -> bool {
    matches!(m.claim.statement, Statement::Suspect { evidence: Evidence::Unresponsive, .. })
}

impl Probes {
    #[cfg(test)]
    pub(crate) fn is_probed(&self, id: NodeId) -> bool {
        self.0.values().any(|p| p.target == id)
    }

    pub(crate) fn target(&self, cookie: Cookie) -> Option<NodeId> {
        self.0.get(&cookie).map(|p| p.target)
    }

    /// Whether the ping with this cookie belongs to a census, and so probably reaches nobody.
    pub(crate) fn is_for_census(&self, cookie: Cookie) -> bool {
        let reason = self.0.get(&(cookie & !REPEATED)).and_then(Probe::reason);
        matches!(reason, Some(Reason::Search | Reason::Census))
    }

    /// The running probe that a sign of this member's failure has triggered.
    fn doubting(&self, target: NodeId) -> Option<Cookie> {
        let is_it = |p: &Probe| p.target == target && p.reason() == Some(Reason::Doubt);
        self.0.iter().find(|(_, p)| is_it(p)).map(|(cookie, _)| *cookie)
    }

    pub(crate) fn start(
        &mut self,
        cx: &mut Context,
        members: &Members,
        target: NodeId,
        reason: Reason,
    ) -> Option<Cookie> {
        let m = members.get(target)?;
        if reason == Reason::Doubt && self.doubting(target).is_some() {
            return None;
        }
        // If many clients fail at once, their checks must leave room for all other probes.
        let is_client_check = reason == Reason::DirectCheck && !m.claim.record.role.is_server();
        if is_client_check && self.0.len() >= MAX_PROBES / 4 {
            return None;
        }
        let (cookie, _) = self.add(cx, target, m.addr(), Requester::Own(reason))?;
        if reason == Reason::DirectCheck {
            cx.timers.set(Timer::ProbeLate(cookie), cx.now + urgent_step(cx));
        } else if !matches!(reason, Reason::Contact | Reason::Search) {
            cx.count(Counter::Probes);
            let late = health::scaled(cx, cx.config.tuning.probe_timeout);
            cx.timers.set(Timer::ProbeLate(cookie), cx.now + late);
        }
        let end = health::scaled(cx, cx.config.tuning.probe_interval);
        cx.timers.set(Timer::ProbeEnd(cookie), cx.now + end);
        cx.send(m.addr(), Outgoing::Ping { target, cookie });
        // Do not repeat pings to an unresponsive member: each packet makes a slow process slower.
        if !is_unresponsive(m) && reason != Reason::Search {
            self.arm_repeat(cx, cookie);
        }
        Some(cookie)
    }

    fn add(
        &mut self,
        cx: &mut Context,
        target: NodeId,
        addr: SocketAddr,
        requester: Requester,
    ) -> Option<(Cookie, &mut Probe)> {
        if self.0.len() >= MAX_PROBES {
            cx.count(Counter::ProbesDropped);
            return None;
        }
        let cookie = cx.rng.u64() & !REPEATED;
        let probe = Probe {
            target,
            addr,
            requester,
            started: cx.now,
            late: false,
            helpers: Vec::new(),
            nacks: Vec::new(),
            stream: None,
            found: None,
            reopened: false,
            after_break: false,
            after_close: false,
            urgent: false,
        };
        Some((cookie, self.0.entry(cookie).insert_entry(probe).into_mut()))
    }

    /// Probes a member whose liveness connection broke. Indirect pings and the TCP fallback start
    /// immediately, without waiting for the direct ping to time out.
    pub(crate) fn start_after_break(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: NodeId,
        was_closed: bool,
    ) {
        if let Some(cookie) = self.doubting(id) {
            match self.0.get_mut(&cookie) {
                // The other liveness connection with this member broke a moment earlier.
                Some(p) if p.after_break => {
                    p.after_close |= was_closed;
                    return self.end_if_certain(cx, members, cookie);
                }
                // What this probe has found is from before the break.
                _ => drop(self.end(cx, cookie)),
            }
        }
        let Some(cookie) = self.start(cx, members, id, Reason::Doubt) else { return };
        cx.timers.stop(Timer::ProbeLate(cookie));
        if let Some(p) = self.0.get_mut(&cookie) {
            p.after_break = true;
            p.after_close = was_closed;
        }
        self.on_late(cx, members, cookie);
    }

    /// Probes a member that has not answered the search of a census. Indirect pings and the TCP
    /// fallback start immediately. The helpers are chosen among the `witnesses`, which have
    /// answered.
    pub(super) fn start_for_census(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: NodeId,
        witnesses: &[NodeId],
    ) {
        let Some(cookie) = self.start(cx, members, id, Reason::Census) else { return };
        cx.timers.stop(Timer::ProbeLate(cookie));
        let count = cx.config.tuning.indirect_checks as usize;
        let helpers = cx.rng.pick(witnesses, count, |_| true);
        self.ask_helpers(cx, members, cookie, helpers);
    }

    /// Probes a member that has missed a heartbeat without earlier packet loss or delays. It may
    /// have lost power, so the probe uses shorter timeouts.
    pub(crate) fn start_urgent(&mut self, cx: &mut Context, members: &Members, id: NodeId) {
        let is_alive = members.get(id).is_some_and(|m| !is_unresponsive(m));
        let Some(cookie) = self.start(cx, members, id, Reason::Doubt) else { return };
        if !is_alive {
            return;
        }
        let Some(p) = self.0.get_mut(&cookie) else { return };
        p.urgent = true;
        let step = urgent_step(cx);
        let (late, budget) = URGENT_STEPS;
        cx.timers.set(Timer::ProbeLate(cookie), cx.now + step * late);
        cx.timers.set(Timer::ProbeSilent(cookie), cx.now + step * (late + budget));
        self.arm_repeat(cx, cookie);
    }

    /// Notes that a packet from a member has arrived. Probes that began because it had missed a
    /// heartbeat stop being urgent, so they run to the normal deadline.
    pub(crate) fn heard(&mut self, id: NodeId) {
        self.0.values_mut().filter(|p| p.target == id).for_each(|p| p.urgent = false);
    }

    /// Fails a probe after a missed heartbeat early, if neither the TCP connection nor any indirect
    /// ping has reached the target. Otherwise the probe runs to the normal deadline.
    pub(super) fn on_silent_timer(
        &mut self,
        cx: &mut Context,
        members: &Members,
        cookie: Cookie,
    ) -> Silence {
        let Some(p) = self.0.get_mut(&cookie) else { return Silence::OnlyTarget };
        let silence = if p.suggests_loss() { Silence::MayBeLoss } else { Silence::OnlyTarget };
        p.urgent &= p.stream.is_some()
            && p.nacks.len() == p.helpers.len()
            && p.findings().all(|r| r == NackReason::Unreachable);
        if p.urgent
            && let Some(p) = self.end(cx, cookie)
        {
            p.fail(cx, members, Evidence::Unreachable);
        }
        silence
    }

    fn arm_repeat(&self, cx: &mut Context, cookie: Cookie) {
        let t = &cx.config.tuning;
        let after = match self.0.get(&cookie) {
            Some(p) if p.urgent => {
                // If the cluster is too small to supply all helpers for indirect pings, send more
                // direct pings instead.
                let asked = u32::try_from(p.helpers.len()).unwrap_or(u32::MAX);
                let lacking = if p.late { t.indirect_checks - asked } else { 0 };
                urgent_step(cx) / (1 + 3 * lacking)
            }
            _ if t.ping_repeats > 0 => t.probe_timeout / (t.ping_repeats + 1),
            _ => return,
        };
        let after = health::scaled(cx, after);
        cx.timers.set(Timer::ProbeRepeat(cookie), cx.now + after);
    }

    /// Repeats an unanswered ping, because a lost packet is the likeliest reason for silence. A
    /// member that has left is not pinged again: the ping would draw its restarted process back
    /// into the cluster.
    pub(crate) fn on_repeat(&mut self, cx: &mut Context, members: &Members, cookie: Cookie) {
        let has_left = |id| members.get(id).is_some_and(|m| m.state() == State::Left);
        let Some(p) = self.0.get(&cookie).filter(|p| !has_left(p.target)) else { return };
        cx.send(p.addr, Outgoing::Ping { target: p.target, cookie: cookie | REPEATED });
        self.arm_repeat(cx, cookie);
    }

    /// Starts the second stage of a probe that has no ack yet: indirect pings through helpers, and
    /// a TCP connection to the target.
    pub(crate) fn on_late(&mut self, cx: &mut Context, members: &Members, cookie: Cookie) {
        let Some(p) = self.0.get_mut(&cookie) else { return };
        let target = p.target;
        let addr = p.addr;
        if members.get(target).is_none_or(|m| m.state() == State::Left) {
            self.end(cx, cookie);
            return;
        }
        if p.requester == Requester::Own(Reason::DirectCheck) {
            // If many clients fail at once, their checks must leave streams for the servers'.
            if !cx.is_busy() || members.claim(target).is_some_and(|c| c.record.role.is_server()) {
                p.stream = cx.open(addr, Owner::Probe(cookie), cx.config.tuning.probe_interval);
            }
            return;
        }
        let count = cx.config.tuning.indirect_checks as usize;
        let usable = |m: &Member| m.state() == State::Alive && m.claim.id() != target;
        let helpers = members.random_live(&mut cx.rng, count, usable);
        self.ask_helpers(cx, members, cookie, helpers);
    }

    /// Asks `helpers` to ping the target of a probe, and opens a TCP connection to the target.
    fn ask_helpers(
        &mut self,
        cx: &mut Context,
        members: &Members,
        cookie: Cookie,
        helpers: Vec<NodeId>,
    ) {
        let Some(p) = self.0.get_mut(&cookie) else { return };
        let target = p.target;
        let addr = p.addr;
        cx.count(Counter::ProbesLate);
        let t = &cx.config.tuning;
        let rest = health::scaled(cx, t.probe_interval - t.probe_timeout);
        let budget = if p.urgent { urgent_step(cx) * URGENT_STEPS.1 } else { rest };
        let budget_ms = u32::try_from(budget.as_millis()).unwrap_or(u32::MAX);
        let from = members.sender();
        for id in &helpers {
            let Some(to) = members.addr(*id) else { continue };
            let request = ProbeRequest { cookie, from, target, addr, budget_ms };
            let message = Message::ProbeRequest(request);
            cx.send(to, Outgoing::Message { message, piggyback: Some(*id) });
        }
        let stream = cx.open(addr, Owner::Probe(cookie), rest);
        p.late = true;
        p.helpers = helpers;
        p.stream = stream;
    }

    /// Fails a probe that has got no ack by its deadline.
    pub(super) fn on_end(
        &mut self,
        cx: &mut Context,
        members: &Members,
        cookie: Cookie,
    ) -> Silence {
        let Some(p) = self.end(cx, cookie) else { return Silence::OnlyTarget };
        p.fail(cx, members, p.evidence());
        match p.reason() {
            // With a third member, there are no helpers only if all others are suspected.
            Some(Reason::Regular | Reason::Doubt) if p.helpers.is_empty() => {
                let may_be_loss =
                    members.live_count() > 2 && p.evidence() != Evidence::Unresponsive;
                if may_be_loss { Silence::MayBeLossOrSlowness } else { Silence::MayBeSlowness }
            }
            Some(Reason::Regular) if p.suggests_loss() => Silence::MayBeLossOrSlowness,
            Some(Reason::Regular) if p.lacks_nacks() => Silence::MayBeSlowness,
            Some(Reason::Doubt | Reason::RollCall) if p.suggests_loss() => Silence::MayBeLoss,
            _ => Silence::OnlyTarget,
        }
    }

    fn end(&mut self, cx: &mut Context, cookie: Cookie) -> Option<Probe> {
        let p = self.0.remove(&cookie)?;
        use Timer::{ProbeEnd, ProbeLate, ProbeNack, ProbeRepeat, ProbeSilent};
        for timer in [ProbeRepeat, ProbeLate, ProbeNack, ProbeSilent, ProbeEnd] {
            cx.timers.stop(timer(cookie));
        }
        if let Some(id) = p.stream {
            cx.abort(id);
        }
        if matches!(p.reason(), Some(Reason::Regular | Reason::Doubt)) {
            cx.stats.measure(Measurement::Probe(cx.now.since(p.started)));
        }
        Some(p)
    }

    /// Ends all probes without suspecting anybody, because this node was paused or cut off and
    /// could not have received their acks. Direct checks go on, because only an ack saves their
    /// targets.
    pub(crate) fn cancel_all(&mut self, cx: &mut Context) {
        self.cancel(cx, |reason| reason != Some(Reason::DirectCheck));
    }

    /// Ends the probes whose reason matches, without suspecting anybody. The reason is `None` for
    /// the probes of other members.
    pub(super) fn cancel(&mut self, cx: &mut Context, matches: impl Fn(Option<Reason>) -> bool) {
        let ended = self.0.iter().filter(|(_, p)| matches(p.reason()));
        let all: Vec<Cookie> = ended.map(|(cookie, _)| *cookie).collect();
        all.into_iter().for_each(|cookie| drop(self.end(cx, cookie)));
    }

    /// Ends the probe that an ack answers, and relays the ack if another member has asked for the
    /// probe. `by_stream` says that it came over TCP.
    pub(crate) fn on_ack(
        &mut self,
        cx: &mut Context,
        a: &Ack,
        by_stream: bool,
    ) -> Option<Answered> {
        let Some(p) = self.end(cx, a.cookie & !REPEATED) else {
            cx.count(Counter::StrayReply);
            return None;
        };
        let reason = match p.requester {
            Requester::Own(reason) => reason,
            Requester::Member { to, cookie, .. } => {
                cx.reply(to, Message::Ack(Ack { cookie, version: a.version, root: 0 }));
                return None;
            }
        };
        if p.late && !p.after_break && reason != Reason::Census {
            cx.count(Counter::ProbesRescued);
            if by_stream {
                cx.count(Counter::ProbesByStream);
                cx.act(Action::MissDigest(p.target));
            }
        }
        let first = a.cookie & REPEATED == 0;
        let round_trip = if first { Some(cx.now.since(p.started)) } else { None };
        Some(Answered { target: p.target, reason, round_trip })
    }

    /// Handles a `NotMe`: another node answers at the target's address, so the target's process is
    /// gone.
    pub(crate) fn on_not_me(&mut self, cx: &mut Context, members: &Members, n: &NotMe) {
        let cookie = n.cookie & !REPEATED;
        let Some(p) = self.0.get(&cookie).filter(|p| p.target != n.from.id) else { return };
        if matches!(p.requester, Requester::Member { .. }) {
            self.report(cx, members, cookie, NackReason::NotMe);
        } else if let Some(p) = self.end(cx, cookie) {
            p.fail(cx, members, Evidence::Refused);
        }
    }

    /// Records a nack: a member that was asked for an indirect ping got no answer either.
    pub(crate) fn on_nack(&mut self, cx: &mut Context, members: &Members, n: &Nack) {
        let Some(p) = self.0.get_mut(&n.cookie).filter(|p| p.helpers.contains(&n.from)) else {
            cx.count(Counter::StrayReply);
            return;
        };
        p.nacks.retain(|(id, _)| *id != n.from);
        p.nacks.push((n.from, n.reason));
        self.end_if_certain(cx, members, n.cookie);
    }

    // ---- the stream of a probe ----

    /// Handles a probe's TCP connection being accepted. That shows that the target's kernel is
    /// reachable, but not that its process runs.
    pub(crate) fn on_connected(&mut self, cx: &mut Context, members: &Members, cookie: Cookie) {
        if cx.config.tuning.graded_evidence {
            // Packets do get through, so further pings would only queue up before a slow process.
            cx.timers.stop(Timer::ProbeRepeat(cookie));
        }
        self.found(cx, members, cookie, NackReason::Unresponsive);
    }

    /// Handles a failure of a probe's TCP connection, and records it as evidence about the target.
    ///
    /// The kernel of a process that exits closes its sockets one by one. A stream that was accepted
    /// in between is reset, and only the next one is refused. So a stream that is reset is opened
    /// again.
    pub(crate) fn on_stream_failed(
        &mut self,
        cx: &mut Context,
        members: &Members,
        cookie: Cookie,
        e: StreamError,
    ) {
        let Some(p) = self.0.get_mut(&cookie) else { return };
        if e == StreamError::Reset && !p.reopened {
            p.reopened = true;
            p.found = None;
            let limit = health::scaled(cx, cx.config.tuning.probe_interval);
            let stream = cx.open(p.addr, Owner::Probe(cookie), limit);
            p.stream = stream;
            self.arm_repeat(cx, cookie);
            if stream.is_some() {
                return;
            }
        }
        let reason = match e {
            StreamError::Refused => NackReason::Refused,
            // The host is there, but the process takes no connection.
            StreamError::Reset => NackReason::Unresponsive,
            _ => NackReason::Unreachable,
        };
        self.found(cx, members, cookie, reason);
    }

    fn found(&mut self, cx: &mut Context, members: &Members, cookie: Cookie, r: NackReason) {
        let Some(p) = self.0.get_mut(&cookie) else { return };
        p.found = Some(r);
        match p.requester {
            Requester::Own(_) => self.end_if_certain(cx, members, cookie),
            Requester::Member { .. } if r == NackReason::Refused => {
                self.report(cx, members, cookie, r);
            }
            Requester::Member { .. } => {}
        }
    }

    /// Fails the probe early if two independent signs, such as refused connections, show that the
    /// target's process is gone.
    fn end_if_certain(&mut self, cx: &mut Context, members: &Members, cookie: Cookie) {
        let certain = |p: &&Probe| p.is_certain() && p.requester != Requester::Own(Reason::Contact);
        if cx.config.tuning.graded_evidence
            && self.0.get(&cookie).filter(certain).is_some()
            && let Some(p) = self.end(cx, cookie)
        {
            p.fail(cx, members, Evidence::Refused);
        }
    }

    // ---- probes for other members ----

    /// Starts an indirect probe that another member has asked for.
    pub(crate) fn on_request(
        &mut self,
        cx: &mut Context,
        members: &Members,
        from: SocketAddr,
        r: &ProbeRequest,
    ) {
        let relays = self.0.values().filter(|p| matches!(p.requester, Requester::Member { .. }));
        let full = relays.count() >= cx.config.limits.relays;
        if full || !members.is_at(r.from.id, from) || r.target == members.my_id() {
            cx.count(Counter::RelaysDropped);
            return;
        }
        let requester = Requester::Member { to: from, cookie: r.cookie, reported: false };
        let Some((cookie, p)) = self.add(cx, r.target, r.addr, requester) else { return };
        cx.count(Counter::Relays);
        let budget = Duration::from_millis(r.budget_ms.clamp(BUDGET_MS.0, BUDGET_MS.1).into());
        // The nack says whether the connection was refused, so a client could scan the ports that
        // this host reaches. A target that is new or has moved still gets the ping, which only a
        // member can answer.
        let may_connect = cx.enforced().is_none() || members.addr(r.target) == Some(r.addr);
        if may_connect && cx.config.tuning.graded_evidence && !cx.is_busy() {
            p.stream = cx.open(r.addr, Owner::Probe(cookie), budget);
        }
        cx.send(r.addr, Outgoing::Ping { target: r.target, cookie });
        self.arm_repeat(cx, cookie);
        let report = budget * cx.config.tuning.nack_percent / 100;
        cx.timers.set(Timer::ProbeNack(cookie), cx.now + report);
        cx.timers.set(Timer::ProbeEnd(cookie), cx.now + budget * 2);
    }

    /// Sends Lifeguard's nack for an indirect probe, shortly before the requester's timeout: the
    /// target has not answered this node either.
    pub(crate) fn on_nack_timer(&mut self, cx: &mut Context, members: &Members, cookie: Cookie) {
        let found = self.0.get(&cookie).and_then(|p| p.found);
        self.report(cx, members, cookie, found.unwrap_or(NackReason::Unreachable));
    }

    fn report(&mut self, cx: &mut Context, members: &Members, cookie: Cookie, reason: NackReason) {
        let Some(p) = self.0.get_mut(&cookie) else { return };
        if let Requester::Member { to, cookie, reported } = &mut p.requester
            && !core::mem::replace(reported, true)
        {
            let to = *to;
            let nack = Nack { cookie: *cookie, from: members.my_id(), reason };
            cx.reply(to, Message::Nack(nack));
        }
    }
}

impl Probe {
    /// Why this node runs the probe. `None` if it does so for another member.
    const fn reason(&self) -> Option<Reason> {
        match self.requester {
            Requester::Own(reason) => Some(reason),
            Requester::Member { .. } => None,
        }
    }

    /// Whether a helper has not even sent a nack.
    const fn lacks_nacks(&self) -> bool {
        self.nacks.len() < self.helpers.len()
    }

    /// Whether both the target and a helper seem to be gone. A target whose host accepts
    /// connections is not gone, and more pings would only add to the load on slow hosts.
    fn suggests_loss(&self) -> bool {
        self.lacks_nacks() && self.evidence() != Evidence::Unresponsive
    }

    /// What this node's TCP connection and the helpers' nacks have shown about the target.
    fn findings(&self) -> impl Iterator<Item = NackReason> {
        self.found.into_iter().chain(self.nacks.iter().map(|n| n.1))
    }

    fn refused_twice(&self) -> bool {
        let refused =
            |n: &(NodeId, NackReason)| matches!(n.1, NackReason::Refused | NackReason::NotMe);
        self.found == Some(NackReason::Refused) && self.nacks.iter().any(refused)
    }

    /// Whether the target refused the TCP connection, and no other member could be asked to try.
    fn refused_without_helpers(&self) -> bool {
        self.late && self.helpers.is_empty() && self.found == Some(NackReason::Refused)
    }

    /// Whether the target's host has closed a connection and then refused one, which proves that
    /// the process has exited.
    fn has_exited(&self) -> bool {
        self.after_close && self.found == Some(NackReason::Refused)
    }

    /// Whether two independent signs show that the process is gone. If there are no helpers, a
    /// broken liveness connection takes the place of the second refusal.
    fn is_certain(&self) -> bool {
        self.has_exited()
            || self.refused_twice()
            || self.after_break && self.refused_without_helpers()
    }

    fn evidence(&self) -> Evidence {
        if self.is_certain() || self.refused_without_helpers() {
            Evidence::Refused
        } else if self.findings().any(|r| r == NackReason::Unresponsive) {
            Evidence::Unresponsive
        } else {
            Evidence::Unreachable
        }
    }

    /// Suspects the target of this unanswered probe, and tells the target so. Does nothing if the
    /// probe ran for another member, or was not meant to detect a failure.
    fn fail(&self, cx: &mut Context, members: &Members, evidence: Evidence) {
        let Some(reason @ (Reason::Regular | Reason::Doubt | Reason::Census)) = self.reason()
        else {
            return;
        };
        let Some(m) = members.get(self.target).filter(|m| m.state() != State::Left) else { return };
        cx.count(Counter::ProbesFailed);
        // If the member has moved during the probe, silence at its old address proves nothing.
        if !m.is_live() || m.addr() != self.addr {
            return;
        }
        cx.count(Counter::Suspicions);
        let nacks = u8::try_from(self.nacks.len()).unwrap_or(u8::MAX).min(Statement::EXITED - 1);
        let is_silent = self.urgent && evidence == Evidence::Unreachable;
        let confirmations = if self.has_exited() && cx.config.tuning.graded_evidence {
            Statement::EXITED
        } else if is_silent {
            Statement::SILENT
        } else if reason == Reason::Census {
            // The helpers are on this node's side of a partition, so their nacks confirm nothing.
            0
        } else {
            nacks
        };
        let statement = Statement::Suspect { by: members.my_id(), evidence, confirmations };
        cx.act(Action::Learn(m.claim.restate(statement), Origin::Own));
        // The ping carries the suspicion, so the member can refute it at once.
        cx.act(Action::Probe(self.target, Reason::Contact));
    }
}
