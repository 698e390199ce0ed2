//! Changes to the keyring, of this node or of all live members.
//!
//! An agent that is asked to change the cluster's keyring asks all live members over encrypted
//! streams. Before a key is used, all of them must have it. Before a key is removed, none of them
//! may encrypt with it. If a member does not confirm that, no keyring is changed. A member answers
//! once its new keyring is on disk. Every operation can be repeated.

use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet, VecDeque},
    vec::Vec,
};
use core::time::Duration;

use super::{
    connection::Owner,
    context::{Action, Context, Reason},
    exchange,
    members::Members,
    timers::Timer,
};
use crate::{
    bounded::BoundedVec,
    durable::PersistToken,
    error::{CommandError, JoinError},
    event::Event,
    identity::NodeId,
    keyring::{KeyFailure, KeySharing, KeyringId, KeyringReport},
    record::State,
    stats::Counter,
    stream::StreamId,
    time::Instant,
    wire::{Encryptor, Key, KeyError, KeyId, KeyOp, KeyReply, Message, Reject},
};

/// A key counts as in use for this long after a member encrypted its last datagram with it. Every
/// member pings another one each second, or every nine seconds at the worst health score.
const IN_USE: Duration = Duration::from_secs(10);
/// Maximum number of members that this node pings right after changing its primary key. The ping
/// shows them that it no longer uses the old key, which they would otherwise refuse to remove.
const MAX_CONTACTS: usize = 128;
/// Maximum number of members with an outstanding request during a cluster-wide keyring operation.
const MAX_IN_FLIGHT: usize = 16;
/// How long a member has to answer a keyring request. One that does not answer is asked once more.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval and total duration of the retries for members that refuse to remove a key because they
/// still receive packets with it. The total exceeds [`IN_USE`], for which the last packets of a
/// dead process count.
const RETRY: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(12));

type Answer = Result<Vec<Key>, KeyFailure>;

/// An operation on the keyrings of all live members.
#[derive(Debug)]
struct Operation {
    id: KeyringId,
    op: KeyOp,
    /// Whether the members are only asked for their keys, to check that the operation is safe.
    checking: bool,
    waiting: VecDeque<NodeId>,
    asked: BTreeSet<NodeId>,
    answers: BTreeMap<NodeId, Answer>,
    /// Members that did not answer the first request, and have had their one retry.
    retried: BTreeSet<NodeId>,
    /// The deadline for retrying members that refuse to remove a key because it is still in use.
    retry_until: Instant,
}

impl Operation {
    /// The request to send to members: `List` during the safety check, and then the operation
    /// itself.
    fn request(&self) -> KeyOp {
        if self.checking { KeyOp::List } else { self.op.clone() }
    }
}

/// Who waits until a changed keyring is on disk.
#[derive(Debug)]
enum Waiter {
    /// Another member, on this stream.
    Stream(StreamId),
    /// The cluster-wide operation that this node runs itself.
    Own,
}

#[derive(Debug, Default)]
pub(crate) struct Keyrings {
    count: u64,
    running: Option<Operation>,
    unsaved: Vec<(PersistToken, Waiter)>,
    /// The member at the other end of each stream that this node opened.
    targets: BTreeMap<StreamId, NodeId>,
    /// Keys that were removed. Streams that depend on them are closed.
    pub(super) removed: Vec<KeyId>,
    pub(super) sharing: KeySharing,
}

fn own_keys(cx: &Context) -> Vec<Key> {
    cx.keyring().map(|r| r.keys().cloned().collect()).unwrap_or_default()
}

fn reply(cx: &Context, sharing: KeySharing) -> Message {
    let shown = own_keys(cx).iter().map(|key| sharing.show(key)).collect();
    Message::KeyReply(KeyReply::Keys(BoundedVec::truncated(shown)))
}

/// The key among `known` for which `shown` is a stand-in, or else `shown` itself.
fn recognize(shown: &Key, known: &[Key]) -> Key {
    let meant = known.iter().find(|key| shown.is_stand_in() && key.stand_in() == *shown);
    meant.unwrap_or(shown).clone()
}

/// Why `op` would cut off a member whose keyring has these `keys`. `None` if it is safe.
fn objection(op: &KeyOp, keys: &[Key]) -> Option<KeyFailure> {
    match op {
        KeyOp::Use(key) if !keys.contains(key) => Some(KeyFailure::Missing),
        KeyOp::Remove(key) if keys.first() == Some(key) => Some(KeyFailure::Primary),
        _ => None,
    }
}

impl Keyrings {
    // ---- the keyring of this node ----

    /// Applies `op` to this node's keyring. If that changes it, returns the token of the disk write
    /// that saves it.
    pub(crate) fn change(
        &mut self,
        cx: &mut Context,
        members: &Members,
        op: &KeyOp,
    ) -> Result<Option<PersistToken>, CommandError> {
        let now = cx.now;
        let encryptor = cx.envelope.encryptor_mut().ok_or(CommandError::NotEncrypted)?;
        let mut ring = encryptor.ring().clone();
        match op {
            KeyOp::List => {}
            KeyOp::Install(key) if key.is_stand_in() => return Err(KeyError::Unknown.into()),
            KeyOp::Install(key) => ring.install(key.clone())?,
            KeyOp::Use(key) => ring.use_key(key)?,
            KeyOp::Remove(key) => {
                ring.remove(key)?;
                // Keys are concealed from evicted hosts, which could otherwise keep the old key
                // alive just by sending packets with it.
                if self.sharing == KeySharing::Open
                    && let Some(by) = encryptor.user_of(key.id(), now, IN_USE)
                {
                    return Err(KeyError::InUse(by).into());
                }
                self.note_removal(encryptor, key);
            }
        }
        if ring == *encryptor.ring() {
            return Ok(None);
        }
        let switched = ring.primary() != encryptor.ring().primary();
        encryptor.set_ring(ring);
        cx.durable.keys_proven = true;
        if switched {
            // Ping members with the new key, because they refuse to remove the old one while this
            // node's last packet has used it.
            for id in members.random_live(&mut cx.rng, MAX_CONTACTS, |_| true) {
                cx.act(Action::Probe(id, Reason::Contact));
            }
        }
        Ok(Some(cx.persist()))
    }

    /// Ends what the holders of a removed key have begun: their streams and, under enforcement,
    /// their influence on the replay windows.
    fn note_removal(&mut self, encryptor: &mut Encryptor, key: &Key) {
        self.removed.push(key.id());
        if self.sharing != KeySharing::Open {
            encryptor.forget_senders();
        }
    }

    /// Removes a key, even if members still encrypt with it.
    pub(super) fn discard(&mut self, cx: &mut Context, key: &Key) -> Result<(), CommandError> {
        let encryptor = cx.envelope.encryptor_mut().ok_or(CommandError::NotEncrypted)?;
        let mut ring = encryptor.ring().clone();
        ring.remove(key)?;
        encryptor.set_ring(ring);
        self.note_removal(encryptor, key);
        cx.durable.keys_proven = true;
        cx.persist();
        Ok(())
    }

    /// Changes this node's keyring as part of a cluster-wide operation. Removing an absent key
    /// succeeds, so that the operation can be repeated.
    fn carry_out(
        &mut self,
        cx: &mut Context,
        members: &Members,
        op: &KeyOp,
    ) -> Result<Option<PersistToken>, KeyError> {
        let op = op.map(|key| recognize(key, &own_keys(cx)));
        match self.change(cx, members, &op) {
            Ok(token) => Ok(token),
            Err(CommandError::Key(KeyError::Unknown)) if matches!(op, KeyOp::Remove(_)) => Ok(None),
            Err(CommandError::Key(e)) => Err(e),
            // The only other error is `NotEncrypted`, which cannot occur: a node without encryption
            // takes no part in keyring operations.
            Err(_) => Err(KeyError::Unknown),
        }
    }

    /// Whether this node can take part in a cluster-wide operation without showing a key to the
    /// network. With [`Key::none`], that takes concealed keys.
    fn keeps_keys_secret(&self, cx: &Context) -> bool {
        let is_concealed = self.sharing != KeySharing::Open;
        cx.keyring().is_some_and(|ring| is_concealed || !ring.accepts_plaintext())
    }

    // ---- the node that runs an operation ----

    /// Begins an operation on all live members.
    pub(crate) fn begin(
        &mut self,
        cx: &mut Context,
        members: &Members,
        op: KeyOp,
    ) -> Result<KeyringId, CommandError> {
        if !self.keeps_keys_secret(cx) {
            return Err(CommandError::NotEncrypted);
        }
        if self.running.is_some() || !cx.is_running() {
            return Err(CommandError::KeyringBusy);
        }
        self.count += 1;
        let id = KeyringId(self.count);
        self.running = Some(Operation {
            id,
            checking: matches!(op, KeyOp::Use(_) | KeyOp::Remove(_)),
            op,
            waiting: VecDeque::new(),
            asked: BTreeSet::new(),
            answers: BTreeMap::new(),
            retried: BTreeSet::new(),
            retry_until: cx.now + RETRY.1,
        });
        self.proceed(cx, members);
        Ok(id)
    }

    /// Sends the running operation's request to the members that have not had it yet, a few at a
    /// time. Once all have answered, `end_round` evaluates the answers and decides how to go on.
    pub(crate) fn proceed(&mut self, cx: &mut Context, members: &Members) {
        while let Some(r) = &mut self.running {
            if !cx.is_running() {
                return self.end(cx, members, false);
            }
            if r.waiting.is_empty() && r.asked.is_empty() {
                // Queue all live members without an answer, including any that have joined since
                // the keyring operation began.
                let all = members.live_ids().iter().copied().chain([members.my_id()]);
                r.waiting.extend(all.filter(|id| !r.answers.contains_key(id)));
                if r.waiting.is_empty() {
                    if self.end_round(cx, members) {
                        return;
                    }
                    continue;
                }
            }
            if r.asked.len() >= MAX_IN_FLIGHT {
                return;
            }
            let Some(id) = r.waiting.pop_front() else { return };
            r.asked.insert(id);
            let op = r.request();
            self.ask(cx, members, id, &op);
        }
    }

    fn ask(&mut self, cx: &mut Context, members: &Members, id: NodeId, op: &KeyOp) {
        if id == members.my_id() {
            match self.carry_out(cx, members, op) {
                Ok(Some(token)) => self.unsaved.push((token, Waiter::Own)),
                Ok(None) => self.answered(id, Ok(own_keys(cx))),
                Err(e) => self.answered(id, Err(e.into())),
            }
            return;
        }
        match members.addr(id).and_then(|to| cx.open(to, Owner::Keyring, ANSWER_TIMEOUT)) {
            Some(stream) => drop(self.targets.insert(stream, id)),
            None => self.answered(id, Err(KeyFailure::NoAnswer(JoinError::Unavailable))),
        }
    }

    fn answered(&mut self, id: NodeId, answer: Answer) {
        if let Some(r) = &mut self.running {
            r.asked.remove(&id);
            r.answers.insert(id, answer);
        }
    }

    /// Evaluates the answers once every member has answered or timed out. Returns `false` if they
    /// show that the keyring change is safe, so that the caller should now request it. Returns
    /// `true` if the operation has ended or waits for a retry.
    fn end_round(&mut self, cx: &mut Context, members: &Members) -> bool {
        let Some(r) = &mut self.running else { return true };
        // Ignore errors of members that have left. Those of failed members count, because they may
        // come back without the key.
        let left = |id: NodeId| members.get(id).is_none_or(|m| m.state() == State::Left);
        r.answers.retain(|id, a| a.is_ok() || *id == members.my_id() || !left(*id));
        if r.checking {
            for answer in r.answers.values_mut() {
                if let Some(why) = answer.as_ref().ok().and_then(|keys| objection(&r.op, keys)) {
                    *answer = Err(why);
                }
            }
            if r.answers.values().any(Result::is_err) {
                self.end(cx, members, true);
                return true;
            }
            r.checking = false;
            r.answers.clear();
            r.retried.clear();
            r.retry_until = cx.now + RETRY.1;
            return false;
        }
        let in_use = |a: &Answer| matches!(a, Err(KeyFailure::Refused(KeyError::InUse(_))));
        if cx.now < r.retry_until && r.answers.values().any(in_use) {
            r.answers.retain(|_, a| !in_use(a));
            cx.timers.set(Timer::Keyring, cx.now + RETRY.0);
            return true;
        }
        self.end(cx, members, false);
        true
    }

    /// Ends the operation and emits its result. Answers are missing only if this node is leaving
    /// the cluster.
    fn end(&mut self, cx: &mut Context, members: &Members, cancelled: bool) {
        let Some(mut r) = self.running.take() else { return };
        cx.timers.stop(Timer::Keyring);
        self.unsaved.retain(|(_, w)| matches!(w, Waiter::Stream(_)));
        let unanswered = r.asked.into_iter().chain(r.waiting);
        r.answers.extend(unanswered.map(|id| (id, Err(KeyFailure::Leaving))));
        let mut report =
            KeyringReport { members: r.answers.len(), cancelled, ..KeyringReport::default() };
        for (id, answer) in r.answers {
            let record = members.claim(id).map_or_else(|| members.me(), |c| &c.record);
            match answer {
                Ok(keys) => report.count(&keys),
                Err(why) => report.failures.push((record.name.clone(), id, why)),
            }
        }
        report.failures.sort_by(|a, b| (&a.0, a.1).cmp(&(&b.0, b.1)));
        cx.event(Event::KeyringFinished { id: r.id, report: Box::new(report) });
    }

    // ---- streams ----

    /// The target and the request of a stream that this node opened.
    pub(crate) fn greeting(&self, id: StreamId) -> Option<(NodeId, Message)> {
        let request = self.running.as_ref()?.request().map(|key| self.sharing.show(key));
        Some((*self.targets.get(&id)?, Message::KeyRequest(request)))
    }

    /// Accepts a stream on which a member wants to list or change this node's keys. Refuses it if
    /// gossip is not encrypted, or if `target` is another node.
    pub(crate) fn on_hello(
        &self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        target: NodeId,
    ) {
        if !self.keeps_keys_secret(cx) {
            cx.count(Counter::DropKey);
            cx.say_last(id, Message::Reject(Reject::Key));
        } else if target != members.my_id() {
            cx.say_last(id, Message::Reject(Reject::Unavailable));
        } else if let Some(s) = cx.streams.get_mut(&id) {
            s.owner = Owner::Keyring;
        }
    }

    /// Handles a keyring request or reply. Returns whether the stream should be closed.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        m: Message,
    ) -> Result<bool, JoinError> {
        match (self.targets.get(&id).copied(), m) {
            (None, Message::KeyRequest(op)) => {
                let op = if self.sharing == KeySharing::Fixed { KeyOp::List } else { op };
                let reply = match self.carry_out(cx, members, &op) {
                    Ok(Some(token)) => {
                        self.unsaved.push((token, Waiter::Stream(id)));
                        return Ok(false);
                    }
                    Ok(None) => reply(cx, self.sharing),
                    Err(e) => Message::KeyReply(KeyReply::Refused(e)),
                };
                cx.say(id, &[reply]);
                Ok(true)
            }
            (Some(member), Message::KeyReply(reply)) => {
                let mut known = own_keys(cx);
                known.extend(self.running.as_ref().and_then(|r| r.op.key()).cloned());
                let answer = match reply {
                    KeyReply::Keys(keys) => Ok(keys.iter().map(|k| recognize(k, &known)).collect()),
                    KeyReply::Refused(e) => Err(e.into()),
                };
                self.answered(member, answer);
                Ok(true)
            }
            (Some(_), Message::Reject(r)) => Err(exchange::rejected(members, r)),
            _ => Err(cx.malformed()),
        }
    }

    /// A stream ended. A member that has not answered is asked once more.
    pub(crate) fn on_end(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        result: Result<(), JoinError>,
    ) {
        let Some(member) = self.targets.remove(&id) else { return };
        if let Some(r) = &mut self.running
            && r.asked.remove(&member)
        {
            if r.retried.insert(member) {
                r.waiting.push_back(member);
            } else {
                let why = result.err().unwrap_or(JoinError::Closed);
                r.answers.insert(member, Err(KeyFailure::NoAnswer(why)));
            }
        }
        self.proceed(cx, members);
    }

    /// Confirms the keyring changes that the write with `token` has put on disk to those who
    /// requested them.
    pub(crate) fn persisted(&mut self, cx: &mut Context, members: &Members, token: PersistToken) {
        let saved: Vec<_> = self.unsaved.extract_if(.., |(t, _)| *t <= token).collect();
        for (_, waiter) in saved {
            match waiter {
                Waiter::Stream(id) => cx.say_last(id, reply(cx, self.sharing)),
                Waiter::Own => {
                    self.answered(members.my_id(), Ok(own_keys(cx)));
                    self.proceed(cx, members);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
