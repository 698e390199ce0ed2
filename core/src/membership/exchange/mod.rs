//! Exchanges of member lists over streams: joins, and repairs of what gossip missed.
//!
//! A node with an empty list gets the complete one. Otherwise both sides exchange only the
//! differences. `joins` tracks this node's own joins. `held` delays incoming joins whose name or ID
//! is taken. `join_storm` handles thousands of simultaneous incoming joins. `resume` spares a
//! restarted node the members that it has saved.

mod difference;
mod held;
mod join_storm;
mod joins;
mod resume;
mod vouch;

use alloc::{boxed::Box, collections::BTreeMap, sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

pub use resume::MemberListCopy;
pub(crate) use vouch::seal;

use self::{
    difference::Difference, held::holder_of, join_storm::JoinStorm, joins::Joins,
    resume::Resumption,
};
use super::{
    budget::ComparisonBudget,
    connection::{Owner, Stream},
    context::{Action, Context, Origin, Reason},
    head_start,
    members::{Members, common_version},
    sharing::STALL,
    timers::Timer,
};
use crate::{
    backoff::Backoff,
    command::JoinId,
    config::Tuning,
    error::JoinError,
    event::Event,
    identity::NodeId,
    record::{Claim, Record, Statement},
    stats::{Counter, Measurement},
    stream::StreamId,
    time::Instant,
    wire::{ClaimList, Hello, Message, Packed, Purpose, Reject, Welcome},
};

/// Upper limit for the backoff between comparisons of member lists, which doubles while they change
/// nothing.
const LONGEST_WAIT: Duration = Duration::from_secs(10);
/// The backoff between comparisons also grows to no more than this many times `digest_quiet`.
const LONGEST_WAIT_FACTOR: u32 = 256;
/// Minimum time since the last exchange of member lists before an unexpected datagram may trigger
/// another one: see [`Exchange::on_invitation`].
const MIN_INVITATION_INTERVAL: Duration = Duration::from_secs(1);

/// The state of one exchange of member lists, which has a stream of its own.
#[derive(Debug)]
struct Session {
    kind: Kind,
    /// The join that waits for the result.
    join: Option<JoinId>,
    /// Whether to gossip what the exchange brings, because other members may lack it.
    spread: bool,
    /// Number of live members that the other side has sent, for the result of the join.
    learned: usize,
    /// When this node has opened the stream. `None` if the other side has.
    opened_at: Option<Instant>,
}

impl Session {
    /// Creates the state of an exchange that does not belong to a join command of this node.
    const fn of(kind: Kind) -> Self {
        Self { kind, join: None, spread: true, learned: 0, opened_at: None }
    }

    /// Extends the deadlines after a part of a long member list, so that the next part gets a full
    /// stream timeout.
    fn on_long_list(&self, cx: &mut Context, id: StreamId, has_list: bool) {
        let deadline = cx.now + cx.config.tuning.stream_timeout;
        if self.learned < cx.config.limits.members {
            cx.timers.set(Timer::Stream(id), deadline);
        }
        if !self.spread && !has_list {
            cx.list_expected_until = deadline;
        }
    }
}

#[derive(Debug)]
enum Kind {
    /// Both sides send their complete lists.
    Full,
    /// The other side has answered a join with the address of the member that will send the list.
    ReferredTo(SocketAddr),
    /// This node was referred to another member, and has opened the stream to get the list from
    /// there.
    Referred,
    /// This node opened the stream to exchange differences.
    Differences(Box<Difference>),
    /// This node has restarted, and compares the list that it has saved.
    Resumed(Box<Resumption>),
    /// That comparison has shown that most members have changed. A full exchange follows.
    Outdated,
    /// The other side opened the stream to exchange differences.
    Serve,
    /// A join under the name or the ID of `holder`, which is being probed.
    Held { hello: Box<Hello>, holder: NodeId },
    /// An incoming join that waits for the member list: until this node has collected a burst of
    /// simultaneous joins, or until it has received the list itself.
    Waiting(Box<Hello>),
}

impl Kind {
    /// Whether the side that has opened the stream gets the whole member list.
    const fn yields_list(&self) -> bool {
        matches!(self, Self::Full | Self::Referred | Self::Resumed(_))
    }
}

#[derive(Debug)]
pub(crate) struct Exchange {
    sessions: BTreeMap<StreamId, Session>,
    joins: Joins,
    storm: JoinStorm,
    /// This node's digest as of the previous input, to notice when it changes.
    root: u64,
    /// When the digest changed last.
    last_change: Instant,
    /// When the last comparison began, and the stream it uses.
    last_sync: Instant,
    sync: Option<StreamId>,
    /// End of the backoff: no comparison of member lists begins before this time.
    not_before: Instant,
    /// The pause after a comparison. It grows while comparisons change nothing.
    backoff: Backoff,
    budget: ComparisonBudget,
}

impl Exchange {
    pub(crate) fn new(tuning: &Tuning) -> Self {
        let quiet = tuning.digest_quiet;
        let longest_wait = quiet.saturating_mul(LONGEST_WAIT_FACTOR).min(LONGEST_WAIT);
        Self {
            sessions: BTreeMap::new(),
            joins: Joins::default(),
            storm: JoinStorm::default(),
            root: 0,
            last_change: Instant::ZERO,
            last_sync: Instant::ZERO,
            sync: None,
            not_before: Instant::ZERO,
            backoff: Backoff::doubling(quiet, longest_wait),
            budget: ComparisonBudget::default(),
        }
    }

    // ---- beginning ----

    /// Starts the timer for full exchanges, and the joins that were requested during startup.
    pub(crate) fn start(&mut self, cx: &mut Context, members: &Members) {
        self.arm_full_sync(cx, members);
        self.start_joins(cx, members);
    }

    /// Starts an exchange of member lists with the agent at `to`. `join` is the join command that
    /// waits for the result, if any.
    pub(crate) fn contact(
        &mut self,
        cx: &mut Context,
        members: &Members,
        to: SocketAddr,
        join: Option<JoinId>,
    ) {
        if let Some(join) = join
            && cx.head_start.is_some()
        {
            return cx.timers.set(Timer::Join(join), cx.now + head_start::POLL_INTERVAL);
        }
        let alone = members.live_ids().is_empty();
        self.storm.has_list &= !alone;
        let full = alone || cx.config.tuning.digest_quiet.is_zero();
        let kind = match cx.saved_list.take_if(|_| join.is_none()) {
            Some(saved) => Kind::Resumed(Box::new(Resumption::new(saved))),
            None if full => Kind::Full,
            None => Kind::Differences(Box::default()),
        };
        self.open(cx, to, Session { join, spread: !alone, ..Session::of(kind) });
    }

    /// Begins an exchange with an agent that has sent an unexpected datagram.
    ///
    /// A node that knows nobody receives gossip if it has the address of a failed member. It joins
    /// instead of believing the gossip, because only a join checks whether a live member has its
    /// ID. An agent with another cluster ID is contacted in the same way, and decides whether to
    /// admit this node.
    pub(crate) fn on_invitation(&mut self, cx: &mut Context, members: &Members, by: SocketAddr) {
        if self.sessions.is_empty()
            && cx.is_running()
            && cx.now >= self.last_sync + MIN_INVITATION_INTERVAL
        {
            self.last_sync = cx.now;
            self.contact(cx, members, by, None);
        }
    }

    fn open(&mut self, cx: &mut Context, to: SocketAddr, s: Session) -> Option<StreamId> {
        // An anti-entropy exchange can soon be retried with another member, so it gets a shorter
        // timeout than a join.
        let is_repair = s.join.is_none() && s.spread;
        let limit = if is_repair { STALL } else { cx.config.tuning.stream_timeout };
        let Some(id) = cx.open(to, Owner::Exchange, limit) else {
            self.joins.finish(cx, s.join?, Err(JoinError::Unavailable));
            return None;
        };
        cx.stats.activity.exchanges_opened += 1;
        self.sessions.insert(id, Session { opened_at: Some(cx.now), ..s });
        Some(id)
    }

    /// Moves a session from the stream `first` to a parallel attempt `id` that has connected
    /// sooner.
    pub(crate) fn replace_stream(&mut self, first: StreamId, id: StreamId) {
        if let Some(s) = self.sessions.remove(&first) {
            self.sessions.insert(id, s);
        }
        if self.sync == Some(first) {
            self.sync = Some(id);
        }
    }

    /// For a stream that this node opened: the purpose to put in its `Hello`, and the messages with
    /// the member list or its hashes. The caller sends those after the ones about user events.
    pub(crate) fn greeting(&self, members: &Members, id: StreamId) -> (Purpose, Vec<Message>) {
        match self.sessions.get(&id) {
            Some(Session { kind: Kind::Full, .. }) => (Purpose::Join, all_claims(members)),
            Some(Session { kind: Kind::Referred, .. }) => (Purpose::Referred, all_claims(members)),
            Some(Session { kind: Kind::Resumed(resumption), .. }) => {
                (Purpose::Merge, alloc::vec![resumption.buckets(members)])
            }
            Some(Session { join: None, .. }) => {
                (Purpose::Sync, alloc::vec![difference::buckets(members)])
            }
            _ => (Purpose::Merge, alloc::vec![difference::buckets(members)]),
        }
    }

    /// Handles an agent's request to exchange member lists. Returns the messages to append to the
    /// welcome: the full list, or none if only differences are exchanged. Returns `None` if the
    /// request was refused, was redirected to another member, or has to wait.
    pub(crate) fn on_hello(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        h: Hello,
    ) -> Option<Vec<Message>> {
        let enters = h.purpose != Purpose::Sync;
        if enters && let Some((holder, addr)) = holder_of(members, &h.record) {
            self.hold(cx, members, id, h, holder, addr);
            return None;
        }
        if h.purpose == Purpose::Referred && self.expects_list() {
            self.pause(cx, id, Kind::Waiting(Box::new(h)));
            return None;
        }
        if h.purpose == Purpose::Referred && members.live_ids().is_empty() {
            cx.say_last(id, Message::Reject(Reject::Unavailable));
            return None;
        }
        let s = cx.streams.get_mut(&id)?;
        s.owner = Owner::Exchange;
        let remote = s.remote;
        introduce(cx, members, h.record.clone(), remote, true);
        if !is_full(h.purpose) {
            self.sessions.insert(id, Session::of(Kind::Serve));
            return Some(Vec::new());
        }
        self.sessions.insert(id, Session::of(Kind::Full));
        if h.purpose != Purpose::Referred && !self.gets_list_now(cx, members, id, h) {
            return None;
        }
        Some(all_claims(members))
    }

    /// Makes an incoming join wait. Further messages on its stream stay unread until it is resumed.
    fn pause(&mut self, cx: &mut Context, id: StreamId, kind: Kind) {
        if let Some(s) = cx.streams.get_mut(&id) {
            s.paused = true;
            s.owner = Owner::Exchange;
        }
        self.sessions.insert(id, Session::of(kind));
    }

    /// Takes the waiting joins that match, to continue them.
    fn take_paused(
        &mut self,
        cx: &mut Context,
        is_ready: impl Fn(&Kind) -> bool,
    ) -> Vec<(StreamId, Hello)> {
        let mut ready = Vec::new();
        for (id, s) in self.sessions.extract_if(.., |_, s| is_ready(&s.kind)) {
            if let Kind::Held { hello, .. } | Kind::Waiting(hello) = s.kind
                && let Some(stream) = cx.streams.get_mut(&id)
            {
                stream.paused = false;
                cx.timers.set(Timer::Stream(id), cx.now + cx.config.tuning.stream_timeout);
                ready.push((id, *hello));
            }
        }
        ready
    }

    // ---- messages ----

    /// A message arrived. Returns whether the exchange is complete.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        id: StreamId,
        m: Message,
    ) -> Result<bool, JoinError> {
        let Some(s) = self.sessions.get_mut(&id) else { return Err(JoinError::NotQuorate) };
        let is_sealed = cx.valid_seal(&m).is_some();
        let is_entering = !id.is_accepted() && (s.join.is_some() || s.kind.yields_list());
        match (&mut s.kind, m) {
            (_, Message::Welcome(Welcome { record })) if !id.is_accepted() => {
                if record.id == members.my_id() {
                    return Err(JoinError::Myself);
                }
                // Refuse an agent that has the ID of a live member at another address. A clone of
                // that member may have taken the address of a failed one.
                if holder_of(members, &record).is_some_and(|(holder, _)| holder == record.id) {
                    return Err(JoinError::Unavailable);
                }
                let Some(remote) = cx.streams.get(&id).map(|s| s.remote) else { return Ok(false) };
                introduce(cx, members, record, remote, s.spread);
            }
            // An honest member checks names only in a join, so this would be a false alarm.
            (_, Message::Reject(Reject::NameTaken { .. }))
                if cx.enforced().is_some() && !is_entering =>
            {
                return Err(cx.malformed());
            }
            (_, Message::Reject(r)) => return Err(rejected(members, r)),
            (_, Message::Claims(all)) => {
                s.learned += learn_all(cx, members, &all, s.spread, is_sealed)?;
                if all.is_long() {
                    s.on_long_list(cx, id, self.storm.has_list);
                }
            }
            (_, Message::Forgotten(f)) => {
                let actions = difference::on_forgotten(cx, members, &f, is_sealed);
                actions.into_iter().for_each(|action| cx.act(action));
            }
            (Kind::Serve, Message::Buckets(theirs)) => {
                vouch::say(cx, members, id, &difference::answer_buckets(members, &theirs));
            }
            (Kind::Serve, Message::Want(w)) => {
                vouch::say(cx, members, id, &difference::answer_want(members, &w))
            }
            (Kind::Serve, Message::Done(())) => {
                cx.say(id, &[Message::Done(())]);
                return Ok(true);
            }
            (Kind::Differences(d), Message::Mismatch(m)) => d.on_mismatch(&m),
            (Kind::Differences(d), Message::Summaries(theirs)) if !d.is_too_long(cx) => {
                let say = d.on_summaries(members, &theirs);
                vouch::say(cx, members, id, &say);
            }
            (Kind::Resumed(r), Message::Mismatch(m)) if !r.is_compared => r.on_mismatch(&m),
            (Kind::Resumed(r), Message::Summaries(theirs)) if !r.is_compared => {
                r.on_summaries(cx, id, &theirs);
                if r.is_outdated() {
                    s.kind = Kind::Outdated;
                    return Ok(true);
                }
            }
            (Kind::Full, Message::Refer(to)) if !id.is_accepted() => {
                s.kind = Kind::ReferredTo(to);
                return Ok(true);
            }
            (
                Kind::Full | Kind::Referred | Kind::Resumed(_) | Kind::Differences(_),
                Message::Done(()),
            ) => {
                // A join that has brought no valid member must fail, or nobody would repeat it.
                if s.join.is_some() && cx.enforced().is_some() && members.live_ids().is_empty() {
                    return Err(JoinError::Unavailable);
                }
                return Ok(true);
            }
            _ => return Err(cx.malformed()),
        }
        Ok(false)
    }

    /// The stream of an exchange ended. Returns whether the exchange is complete.
    pub(crate) fn on_end(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        stream: &Stream,
        result: Result<(), JoinError>,
    ) -> bool {
        let addr = stream.remote;
        let complete = result.is_ok();
        let Some(s) = self.sessions.remove(&id) else { return complete };
        if let Some(opened_at) = s.opened_at {
            cx.stats.measure(Measurement::Exchange(cx.now.since(opened_at)));
        }
        if matches!(s.kind, Kind::Outdated) {
            self.open(cx, addr, Session { kind: Kind::Full, ..s });
            return false;
        }
        cx.head_start.take_if(|start| start.server == addr);
        if let Kind::ReferredTo(to) = s.kind {
            self.open(cx, to, Session { kind: Kind::Referred, ..s });
            return false;
        }
        if complete {
            cx.count(Counter::Syncs);
        }
        if complete && !id.is_accepted() {
            self.storm.has_list |= s.kind.yields_list();
            cx.list_expected_until = Instant::ZERO;
        }
        // After a machine was cloned, two agents have one node ID and each refuses the other. Only
        // a refusal by a third member shows that this node is the one that must stay out.
        if let Err(JoinError::IdTaken { addr: holder, .. }) = result
            && holder != addr
        {
            cx.id_holder = Some(holder);
        }
        self.sync.take_if(|sync| *sync == id);
        if let Some(join) = s.join {
            let is_referred = matches!(s.kind, Kind::Referred);
            self.joins.on_end(cx, join, stream, is_referred, result.map(|()| s.learned));
        } else if let Err(
            JoinError::NameTaken { holder, addr, .. } | JoinError::IdTaken { id: holder, addr },
        ) = result
        {
            // This exchange was a rejoin of saved peers, for which no command waits, so report the
            // refusal as an event.
            cx.event(Event::Refused { record: Arc::clone(members.me()), holder, addr });
        } else if result == Err(JoinError::Key) {
            cx.report_keys(addr);
        }
        if matches!(s.kind, Kind::Differences(_)) {
            self.arm_settle(cx, members);
        }
        complete
    }

    // ---- when to compare lists ----

    /// Runs after each input with this node's current digest `root`. If the digest has changed,
    /// schedules a comparison with a random member.
    pub(crate) fn on_input(&mut self, cx: &mut Context, members: &Members, root: u64) {
        if core::mem::replace(&mut self.root, root) != root {
            self.last_change = cx.now;
            self.backoff.reset();
            self.not_before = self.not_before.min(cx.now);
            self.arm_settle(cx, members);
        }
    }

    fn arm_settle(&self, cx: &mut Context, members: &Members) {
        let quiet = cx.config.tuning.digest_quiet;
        if !quiet.is_zero() && cx.is_running() && !members.live_ids().is_empty() {
            // Add jitter, so that members that saw the same change do not all compare digests at
            // the same time.
            let at = cx.now + quiet + cx.rng.part_of(quiet);
            cx.timers.set_if_idle(Timer::Settle, at);
        }
    }

    /// Once the member list has been quiet for a while, pings a random member, whose ack brings a
    /// digest to compare.
    pub(crate) fn on_settle_timer(&mut self, cx: &mut Context, members: &Members) {
        let due = (self.last_change + cx.config.tuning.digest_quiet).max(self.not_before);
        let due = due.max(self.budget.next);
        if cx.now < due {
            cx.timers.set(Timer::Settle, due);
            return;
        }
        for id in members.random_live(&mut cx.rng, 1, |_| true) {
            cx.act(Action::Probe(id, Reason::Contact));
        }
    }

    /// Starts a comparison of member lists with the member `with` if its digest `root` differs from
    /// this node's digest `own`, and the backoff and the rate limit allow it.
    pub(crate) fn compare(
        &mut self,
        cx: &mut Context,
        members: &Members,
        with: NodeId,
        root: u64,
        own: u64,
    ) {
        let quiet = cx.config.tuning.digest_quiet;
        if quiet.is_zero() || root == own || !cx.is_running() || self.sync.is_some() {
            return;
        }
        if cx.has_partial_list() || cx.now < self.budget.next {
            return;
        }
        // While the list is changing, gossip will probably close the difference, so wait. But
        // compare after `pause` anyway: under packet loss, changes never stop and differences stay
        // longest. The pause grows with the list, as does the cost of a comparison.
        let changing = cx.now < self.last_change + quiet;
        let n = u64::try_from(members.live_count()).unwrap_or(u64::MAX);
        let pause = (quiet * 8).max(Duration::from_millis(n));
        let waits_for_quiet = changing && cx.now < self.last_sync + pause;
        if waits_for_quiet || cx.now < self.not_before {
            self.arm_settle(cx, members);
            return;
        }
        let Some(to) = members.addr(with) else { return };
        self.sync = self.open(cx, to, Session::of(Kind::Differences(Box::default())));
        self.budget.spend(cx.now, members.live_count());
        self.last_sync = cx.now;
        self.not_before = cx.now + self.backoff.next_pause();
    }

    pub(crate) fn on_full_sync_timer(&mut self, cx: &mut Context, members: &Members) {
        self.arm_full_sync(cx, members);
        for id in members.random_live(&mut cx.rng, 1, |_| true) {
            if let Some(to) = members.addr(id) {
                self.contact(cx, members, to, None);
            }
        }
    }

    fn arm_full_sync(&self, cx: &mut Context, members: &Members) {
        let every = cx.config.tuning.full_sync_interval;
        if !every.is_zero() {
            let scale = members.live_count().div_ceil(32).next_power_of_two().ilog2() + 1;
            cx.timers.set(Timer::FullSync, cx.now + every * scale);
        }
    }
}

/// Whether both sides send their complete member lists on a stream with this purpose.
pub(crate) const fn is_full(purpose: Purpose) -> bool {
    matches!(purpose, Purpose::Join | Purpose::Referred)
}

/// Converts another member's `Reject` message into the error to report.
pub(crate) fn rejected(members: &Members, r: Reject) -> JoinError {
    match r {
        Reject::Label { name, label } => JoinError::WrongLabel { name, label },
        Reject::NameTaken { holder, addr } if holder == members.my_id() => {
            JoinError::IdTaken { id: holder, addr }
        }
        Reject::NameTaken { holder, addr } => {
            JoinError::NameTaken { name: members.me().name.clone(), holder, addr }
        }
        Reject::Incompatible { min, max } => JoinError::Incompatible { min, max },
        Reject::Key => JoinError::Key,
        Reject::Cluster => JoinError::OtherCluster,
        Reject::Unavailable | Reject::Other(_) => JoinError::Unavailable,
    }
}

/// The reason to reject an incoming stream regardless of its purpose, such as an incompatible
/// protocol version. `None` if there is none.
pub(crate) fn refusal(cx: &Context, h: &Hello) -> Option<Reject> {
    let (min, max) = cx.config.tuning.protocol;
    let needs_list = matches!(h.purpose, Purpose::Sync | Purpose::Catalog);
    if !cx.is_running() || needs_list && cx.has_partial_list() {
        return Some(Reject::Unavailable);
    }
    let common = common_version((min, max), h.record.protocol);
    if common.is_none() {
        return Some(Reject::Incompatible { min, max });
    }
    None
}

/// Learns the record that a member has sent about itself at the start of a stream.
pub(crate) fn introduce(
    cx: &mut Context,
    members: &Members,
    record: Record,
    remote: SocketAddr,
    spread: bool,
) {
    // A stream from the IP address in the record shows that the member itself has sent it.
    let proven = record.addr.ip() == remote.ip();
    let origin = if proven { Origin::Introduction { spread } } else { Origin::Stream { spread } };
    let id = record.id;
    let claim = Packed::new(Claim { record: Arc::new(record), statement: Statement::Alive });
    let is_believed = members.objection(cx, &claim).is_none();
    cx.act(Action::Learn(claim, origin));
    if proven && is_believed {
        cx.act(Action::Verified(id));
    }
}

fn all_claims(members: &Members) -> Vec<Message> {
    difference::claims(members.claims()).chain([Message::Done(())]).collect()
}

/// Queues received claims for merging into the member list. Returns how many of them are about live
/// members. `is_sealed` says that a server vouches for their signatures.
fn learn_all(
    cx: &mut Context,
    members: &mut Members,
    all: &ClaimList,
    spread: bool,
    is_sealed: bool,
) -> Result<usize, JoinError> {
    let mut live = 0;
    for body in all.bodies() {
        let claim = body.and_then(|b| members.decode(b)).map_err(|_| cx.malformed())?;
        if is_sealed && let Some(verifier) = &cx.verifier {
            claim.set_authentic(&verifier.authority);
        }
        live += usize::from(claim.is_live());
        cx.act(Action::Learn(claim, Origin::Stream { spread }));
    }
    Ok(live)
}

#[cfg(test)]
mod tests;
