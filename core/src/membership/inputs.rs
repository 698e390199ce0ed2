//! Dispatches datagrams, streams and timers to the parts of a node.

use alloc::vec::Vec;
use core::net::SocketAddr;

use super::{
    Node,
    admission::{self, Screened},
    connection::{Owner, Stream},
    context::{LocalState, Origin},
    exchange,
    spread::Topic,
    streams::Received,
    timers::Timer,
};
use crate::{
    coordinate::Place,
    error::{CommandError, JoinError},
    signed::{Reason, Subject},
    stats::Counter,
    stream::{StreamError, StreamEvent, StreamId},
    time::Instant,
    wire::{self, Ack, Brief, HeadError, Hello, Message, Purpose, Reject, Seal, Welcome},
};

/// Maximum size of the answers to one piece of stream data, on top of the member list and the
/// catalog.
const MAX_ANSWER_BYTES: usize = 16 << 20;

impl Node {
    // ---- datagrams ----

    /// A datagram arrived from `from`.
    pub fn handle_datagram(&mut self, now: Instant, from: SocketAddr, bytes: &[u8]) {
        let cx = &mut self.cx;
        cx.now = now;
        cx.count(Counter::DatagramsIn);
        cx.stats.add(Counter::DatagramBytesIn, bytes.len() as u64);
        if matches!(cx.state, LocalState::Starting | LocalState::Left) {
            return;
        }
        if let Some(encryptor) = cx.envelope.encryptor_mut() {
            encryptor.set_arrival(now, from);
        }
        let body = match cx.envelope.open(bytes) {
            Ok(body) => body,
            Err(e) => {
                if e == HeadError::Key {
                    cx.report_keys(from);
                }
                cx.count(match e {
                    HeadError::NotOurs => Counter::DropNotOurs,
                    HeadError::Label => Counter::DropLabel,
                    HeadError::Checksum => Counter::DropChecksum,
                    HeadError::Key => Counter::DropKey,
                    HeadError::Replay => Counter::DropReplay,
                });
                return;
            }
        };
        self.detect.check_delay(cx, &self.members, true);
        self.run_actions();
        let cx = &mut self.cx;
        let members = &self.members;
        let screened = self.admission.screen(cx, members, from, &body);
        if screened != Screened::Admitted {
            if let Screened::ForeignNotMe(n) = &screened {
                self.detect.probes.on_not_me(cx, members, n);
            }
            if screened != Screened::Foreign {
                self.exchange.on_invitation(cx, members, from);
            }
            return self.finish();
        }
        let mut seal = None;
        for message in wire::bodies(&body) {
            self.cx.sender = Some(from.ip());
            self.cx.seal = seal.take();
            let is_valid = match message {
                Ok((Seal::TAG, body)) => {
                    seal = Seal::decode(body).ok();
                    seal.is_some()
                }
                _ => self.on_message(from, message),
            };
            if !is_valid {
                self.cx.count(Counter::DropMalformed);
                break;
            }
            self.run_actions();
        }
        self.finish();
    }

    /// Handles one message of a datagram. `false` if it is invalid.
    fn on_message(
        &mut self,
        from: SocketAddr,
        message: Result<(u8, &[u8]), wire::MessageError>,
    ) -> bool {
        let Ok((tag, body)) = message else { return false };
        if tag == wire::CLAIM {
            let Ok(claim) = self.members.decode(body) else { return false };
            if self.members.is_empty() && claim.id() != self.members.my_id() {
                self.exchange.on_invitation(&mut self.cx, &self.members, from);
            } else {
                self.learn(&claim, Origin::Datagram(from));
            }
            return true;
        }
        if tag == Brief::TAG && self.cx.verifier.is_some() {
            let Ok(brief) = Brief::decode(body) else { return false };
            self.on_brief(from, brief);
            return true;
        }
        let Ok(decoded) = Message::decode(tag, body) else { return false };
        let Some(m) = decoded else {
            self.cx.count(Counter::UnknownTag);
            return true;
        };
        if !self.admits_message(None, &m) {
            return true;
        }
        if let Message::BootstrapReport(report) = &m
            && self.bootstrap.is_fresh(report)
            && let Some(seal) = self.cx.valid_seal(&m)
        {
            self.events.on_fresh_seal(self.cx.now, seal);
        }
        let cx = &mut self.cx;
        let members = &mut self.members;
        match m {
            Message::Ping(p) => {
                let place = Place::from(&self.coordinates.own());
                let place = if cx.config.tuning.coordinates { Some(place) } else { None };
                let root = members.digest().root().wrapping_add(self.events.digest());
                self.detect.on_ping(cx, members, from, &p, root, place);
            }
            Message::Heartbeat(h) => self.detect.on_heartbeat(cx, members, from, &h),
            Message::Ack(a) => self.on_ack(from, &a, None, false),
            Message::PlacedAck(_) if cx.config.tuning.protocol.1 < 2 => {
                cx.count(Counter::UnknownTag);
            }
            Message::PlacedAck(a) => self.on_ack(from, &a.ack, Some(a.place), false),
            Message::NotMe(n) => self.detect.probes.on_not_me(cx, members, &n),
            Message::ProbeRequest(r) => self.detect.probes.on_request(cx, members, from, &r),
            Message::Nack(n) => self.detect.probes.on_nack(cx, members, &n),
            Message::Leave(l) => self.life.on_leave(cx, members, from, l),
            Message::LeaveAck(a) => {
                self.life.on_leave_ack(cx, a);
                self.end_confirmed_leave();
            }
            Message::BootstrapReport(r) => self.bootstrap.on_report(cx, members, r),
            Message::UserEvent(e) => self.events.receive(cx, e, true),
            Message::Records(r) => self.sharing.on_gossip(cx, members, from, r),
            Message::CatalogDigest(d) => self.sharing.on_digest(cx, members, d),
            Message::ClusterStamp(_) => {}
            // All other messages are valid only on streams, not in a datagram.
            _ => return false,
        }
        true
    }

    fn on_ack(&mut self, from: SocketAddr, a: &Ack, place: Option<Place>, by_stream: bool) {
        let cx = &mut self.cx;
        let answered = self.detect.on_ack(cx, &self.members, from, a, by_stream);
        if let (Some(answered), Some(place)) = (answered, place) {
            let round_trip = if answered.is_regular() { answered.round_trip } else { None };
            self.coordinates.on_ack(cx, answered.target, place, round_trip);
        }
    }

    // ---- timers ----

    /// Fires the timers that are due at the time from [`Node::poll_timeout`]. Pass in all received
    /// packets first, or an ack that waits in a socket counts as missing.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.cx.now = now;
        self.detect.check_delay(&mut self.cx, &self.members, false);
        self.run_actions();
        while let Some(t) = self.cx.timers.pop(now) {
            self.on_timer(t);
            self.run_actions();
        }
        self.finish();
    }

    fn on_timer(&mut self, t: Timer) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        let detect = &mut self.detect;
        self.admission.note_quorum(cx, members, self.bootstrap.status().quorum.is_some());
        match t {
            Timer::Gossip(Topic::Membership) => self.spread.on_timer(cx, members),
            Timer::Gossip(Topic::Catalog) => self.catalog_spread.on_timer(cx, members),
            Timer::Publish => self.sharing.publish(cx, members),
            Timer::Compare => self.sharing.on_compare_timer(cx, members),
            Timer::CatchUp => self.sharing.catch_up(cx, members),
            Timer::ListTops(id) => self.sharing.on_list_timer(cx, id),
            Timer::Tombstones => self.sharing.forget_old_tombstones(cx),
            Timer::ReviewRecords => self.sharing.review(cx, members),
            Timer::AuditRecords => self.sharing.on_audit_timer(cx, members),
            Timer::Settle => self.exchange.on_settle_timer(cx, members),
            Timer::FullSync => self.exchange.on_full_sync_timer(cx, members),
            Timer::Reconnect => {
                self.life.on_reconnect_timer(cx, members);
                self.sharing.catch_up(cx, members);
                self.admission.on_tick(cx, members, self.bootstrap.status().quorum.is_some());
            }
            Timer::Reap => {
                self.life.on_reap_timer(cx, members);
                detect.suspicions.history.forget_old(cx.now);
                self.sharing.forget_old_tombstones(cx);
            }
            Timer::SavePeers => self.life.save_peers(cx, members),
            Timer::Comeback => self.life.on_comeback_timer(cx, members),
            Timer::Rejoin => self.life.on_rejoin_timer(cx, members),
            Timer::Join(id) => self.exchange.on_join_timer(cx, members, id),
            Timer::Resume(id) => self.exchange.on_resume_timer(cx, members, id),
            Timer::JoinStorm => {
                let waiting = self.exchange.on_join_storm_timer(cx);
                self.resume_joins(waiting);
            }
            Timer::Leave => self.life.on_leave_timer(cx, members),
            Timer::LeaveEnd => self.end_leave(),
            Timer::Bootstrap => self.bootstrap.on_timer(cx, members),
            Timer::Keyring => self.keyrings.proceed(cx, members),
            Timer::Hedge(id) => cx.on_hedge_timer(id),
            Timer::Stream(id) => {
                if !self.exchange.on_held_timeout(cx, members, id) {
                    self.fail_stream(id, JoinError::TimedOut);
                }
            }
            Timer::Probe => detect.on_probe_timer(cx, members),
            Timer::ProbeRepeat(c) => detect.probes.on_repeat(cx, members, c),
            Timer::ProbeLate(c) => detect.probes.on_late(cx, members, c),
            Timer::ProbeNack(c) => detect.probes.on_nack_timer(cx, members, c),
            Timer::ProbeSilent(c) => detect.on_silent_timer(cx, members, c),
            Timer::ProbeEnd(c) => detect.on_probe_end(cx, members, c),
            Timer::Census => detect.on_census_timer(cx, members),
            Timer::PassOn(id) => detect.suspicions.pass_on(cx, id),
            Timer::FinalProbe(id) => detect.suspicions.on_final_probe(cx, members, id),
            Timer::DirectCheck(id) => detect.direct.on_timer(cx, id),
            Timer::DirectCheckEnd(id) => detect.direct.on_timeout(cx, id),
            Timer::Suspicion(id) => detect.suspicions.on_timeout(cx, members, id),
            Timer::Isolation => detect.on_isolation_timer(cx, members),
            Timer::Observers => detect.liveness.on_timer(cx, members),
            Timer::Overdue(id) => detect.on_overdue(cx, members, id),
            Timer::Down(id) => self.sharing.catalog.set_down(id, true),
            Timer::Recheck => self.on_recheck_timer(),
            Timer::Restart => self.on_restart_timer(),
            Timer::RollCall => {
                if let Some(judge) = &mut self.judge {
                    judge.on_roll_call_timer(cx, members, &self.sharing.catalog);
                }
            }
            Timer::Returned(id) => {
                if let Some(judge) = &mut self.judge {
                    judge.on_returned_timer(members, id);
                }
            }
            Timer::KeepAlive => detect.liveness.on_keep_alive_timer(cx),
        }
    }

    // ---- streams ----

    /// Something happened on a stream. Events about closed streams are ignored.
    pub fn handle_stream(&mut self, now: Instant, id: StreamId, event: StreamEvent<'_>) {
        self.cx.now = now;
        match event {
            StreamEvent::Accepted { from } => self.cx.accept(id, from),
            StreamEvent::Connected => self.on_connected(id),
            StreamEvent::Data(bytes) => {
                if self.cx.receive(id, bytes) {
                    self.read_stream(id);
                } else {
                    self.fail_stream(id, JoinError::Unavailable);
                }
            }
            StreamEvent::Finished => self.fail_stream(id, JoinError::Closed),
            StreamEvent::Failed(e) => self.on_stream_failed(id, e),
        }
        self.finish();
    }

    fn on_connected(&mut self, id: StreamId) {
        if let Some(first) = self.cx.on_connected(id) {
            self.exchange.replace_stream(first, id);
        }
        if let Some(Owner::Probe(cookie)) = self.cx.streams.get(&id).map(|s| s.owner) {
            self.detect.probes.on_connected(&mut self.cx, &self.members, cookie);
        }
        // On an encrypted stream, the `Hello` is sent later, because the stream keys depend on the
        // other side's header.
        if !self.cx.send_encrypted_head(id) {
            self.greet(id);
        }
    }

    /// Sends the first messages on a stream that this node opened.
    fn greet(&mut self, id: StreamId) {
        let Some(owner) = self.cx.streams.get(&id).map(|s| s.owner) else { return };
        let mut events = Vec::new();
        let (purpose, rest) = match owner {
            Owner::Exchange => {
                let (purpose, rest) = self.exchange.greeting(&self.members, id);
                self.events.begin_exchange(exchange::is_full(purpose), &mut events);
                (purpose, rest)
            }
            Owner::Probe(cookie) => {
                let Some(target) = self.detect.probes.target(cookie) else { return };
                (Purpose::Probe { cookie, target }, Vec::new())
            }
            Owner::Liveness(target) => (Purpose::Liveness { target }, Vec::new()),
            Owner::Keyring => {
                let Some((target, request)) = self.keyrings.greeting(id) else { return };
                (Purpose::Keys { target }, alloc::vec![request])
            }
            Owner::Catalog => (Purpose::Catalog, Vec::from_iter(self.sharing.greeting(id))),
            Owner::Unknown | Owner::Hedge(_) => return,
        };
        let record = self.members.me_on_wire();
        let intent = if owner == Owner::Exchange { Some(self.exchange.intent(id)) } else { None };
        let cluster = self.admission.greeting(&mut self.cx, &self.members, id, intent);
        let mut say = Vec::from_iter(cluster);
        say.push(Message::Hello(Hello { purpose, record }));
        say.extend(events);
        say.extend(rest);
        self.say_first(id, purpose, &say);
    }

    /// Handles everything that has arrived on a stream.
    pub(super) fn read_stream(&mut self, id: StreamId) {
        loop {
            if self.has_answered_too_much(id) {
                self.fail_stream(id, JoinError::Unavailable);
                return self.run_actions();
            }
            match self.cx.next_received(id) {
                Ok(None) => return,
                Ok(Some(Received::Ready)) => self.greet(id),
                Ok(Some(Received::Message(m))) => match self.on_stream_message(id, m) {
                    Ok(true) => self.close_stream(id, Ok(())),
                    Ok(false) => {}
                    Err(why) => self.fail_stream(id, why),
                },
                Ok(Some(Received::Foreign(m))) => self.on_foreign_message(id, m),
                Err(why) => self.fail_stream(id, why),
            }
            self.run_actions();
        }
    }

    /// Whether the other side has asked for more than this node knows. A few kilobytes of repeated
    /// requests would otherwise queue gigabytes before the driver sees the first answer.
    fn has_answered_too_much(&self, id: StreamId) -> bool {
        let limit = MAX_ANSWER_BYTES + self.members.bytes() + self.sharing.catalog.bytes();
        self.cx.streams.get(&id).is_some_and(|s| s.answered_bytes > limit)
    }

    /// Handles a message on a stream. Returns whether the stream is finished and should be closed.
    fn on_stream_message(&mut self, id: StreamId, m: Message) -> Result<bool, JoinError> {
        if !self.admits_message(Some(id), &m) {
            self.cx.say(id, &[Message::Reject(Reject::Unavailable)]);
            self.close_stream(id, Err(JoinError::Unavailable));
            return Ok(false);
        }
        let cx = &mut self.cx;
        let members = &mut self.members;
        let is_enabled = admission::is_enabled(cx);
        let Some(s) = cx.streams.get_mut(&id) else { return Ok(false) };
        let owner = s.owner;
        let remote = s.remote;
        match (owner, m) {
            (_, Message::ClusterHello(_)) if !is_enabled => {}
            (Owner::Unknown, Message::ClusterHello(theirs)) => s.cluster = Some(theirs.into()),
            (Owner::Exchange, Message::ClusterHello(theirs)) if !id.is_accepted() => {
                self.admission.on_admitted(cx, members, id, &theirs)?;
            }
            (Owner::Unknown, Message::Hello(h)) => self.on_hello(id, h),
            (
                Owner::Exchange,
                m @ (Message::Events(_) | Message::EventDigest(_) | Message::EventKeys(_)),
            ) => self.events.on_stream_message(cx, id, m),
            (Owner::Exchange, Message::CatalogDigest(_)) => self.sharing.on_promise(cx),
            (Owner::Exchange, m) => return self.exchange.on_message(cx, members, id, m),
            (Owner::Liveness(_), m) => return self.detect.liveness.on_message(cx, id, &m),
            (Owner::Keyring, m) => return self.keyrings.on_message(cx, members, id, m),
            (Owner::Catalog, m) => return self.sharing.on_message(cx, members, id, m),
            (Owner::Probe(cookie), Message::StreamAck(a)) if a.cookie == cookie => {
                cx.close(id);
                self.on_ack(remote, &a, None, true);
            }
            (Owner::Probe(_), Message::Reject(_)) => return Err(JoinError::Unavailable),
            _ => return Err(cx.malformed()),
        }
        Ok(false)
    }

    /// Handles the `Hello` with which another agent begins a stream: refuses the stream, or passes
    /// it to the part that serves its purpose.
    fn on_hello(&mut self, id: StreamId, h: Hello) {
        let too_old = self.refuse_too_old(&h.record);
        let cx = &mut self.cx;
        let members = &mut self.members;
        if !self.admission.admits(cx, members, id, &h, self.bootstrap.status().quorum.is_some()) {
            return self.refuse_other_cluster(id, &h);
        }
        if let Purpose::Probe { cookie, target } = h.purpose {
            if target == members.my_id() {
                let root = members.digest().root().wrapping_add(self.events.digest());
                let ack = Ack { cookie, version: members.me().version, root };
                cx.say(id, &[Message::StreamAck(ack)]);
            }
            cx.close(id);
            return;
        }
        // This node's join was refused because a live member has its ID. A member that now contacts
        // this address, looking for an earlier agent, would add this node without checking the ID.
        // So refuse the stream, and try a regular join through that member.
        if cx.id_holder.is_some() && members.is_empty() && !exchange::is_full(h.purpose) {
            cx.say_last(id, Message::Reject(Reject::Unavailable));
            return self.exchange.on_invitation(cx, members, h.record.addr);
        }
        if too_old.is_some() {
            cx.refuse(Some(h.record.id), Some(&h.record.name), Subject::Member, Reason::Unsigned);
        }
        if let Some(r) = too_old.or_else(|| exchange::refusal(cx, &h)) {
            cx.say_last(id, Message::Reject(r));
            return;
        }
        match h.purpose {
            Purpose::Liveness { target } => {
                let from = wire::Sender { id: h.record.id, version: h.record.version };
                let Some(remote) = cx.streams.get(&id).map(|s| s.remote) else { return };
                self.admission.on_accepted(cx, members, id);
                exchange::introduce(cx, members, h.record, remote, true);
                self.run_actions();
                self.detect.liveness.on_hello(&mut self.cx, &self.members, id, from, target);
            }
            Purpose::Keys { target } => self.keyrings.on_hello(cx, members, id, target),
            Purpose::Catalog => self.sharing.on_hello(cx, members, id),
            purpose => {
                let promise = self.sharing.promise(cx, members, &h.record);
                let Some(rest) = self.exchange.on_hello(cx, members, id, h) else { return };
                let record = members.me_on_wire();
                let mut say = Vec::from_iter(self.admission.on_accepted(cx, members, id));
                say.push(Message::Welcome(Welcome { record }));
                self.events.begin_exchange(exchange::is_full(purpose), &mut say);
                if exchange::is_full(purpose) {
                    say.extend(promise);
                }
                say.extend(rest);
                self.say_first(id, purpose, &say);
            }
        }
    }

    /// Refuses a stream from an agent with another cluster ID. Only a refused exchange of member
    /// lists is reported to the operator, because other streams also fail briefly while two
    /// clusters merge. If the IDs keep differing, such an exchange follows anyway.
    fn refuse_other_cluster(&mut self, id: StreamId, h: &Hello) {
        match h.purpose {
            Purpose::Join | Purpose::Sync | Purpose::Merge | Purpose::Referred => {
                self.admission.report(&mut self.cx, h.record.addr);
            }
            _ => self.cx.count(Counter::DropCluster),
        }
        self.cx.say(id, &[Message::Reject(Reject::Cluster)]);
        // If this join was paused earlier, `exchange` has state for it, which `close_stream` frees.
        self.close_stream(id, Err(JoinError::Unavailable));
    }

    /// Continues joins of other members that had to wait.
    pub(super) fn resume_joins(&mut self, all: Vec<(StreamId, Hello)>) {
        for (id, hello) in all {
            self.on_hello(id, hello);
            self.read_stream(id);
        }
    }

    /// Handles a stream message from an agent of another datacenter. That agent is only told that
    /// the datacenters differ.
    fn on_foreign_message(&mut self, id: StreamId, m: Message) {
        if matches!(m, Message::ClusterHello(_)) {
            return;
        }
        self.cx.count(Counter::DropLabel);
        match m {
            Message::Hello(_) if id.is_accepted() => {
                let name = self.members.me().name.clone();
                let label = self.cx.config.label.clone();
                self.cx.say_last(id, Message::Reject(Reject::Label { name, label }));
            }
            Message::Reject(r) => self.fail_stream(id, exchange::rejected(&self.members, r)),
            _ => self.fail_stream(id, JoinError::NotQuorate),
        }
    }

    // ---- the end of a stream ----

    fn close_stream(&mut self, id: StreamId, result: Result<(), JoinError>) {
        if let Some(s) = self.cx.close(id) {
            self.on_stream_end(id, &s, result);
        }
    }

    pub(super) fn fail_stream(&mut self, id: StreamId, why: JoinError) {
        if let Some(s) = self.cx.abort(id) {
            if matches!(s.owner, Owner::Unknown | Owner::Exchange | Owner::Keyring) {
                self.cx.count(Counter::StreamsDropped);
            }
            self.on_stream_end(id, &s, Err(why));
        }
    }

    fn on_stream_failed(&mut self, id: StreamId, e: StreamError) {
        let Some(s) = self.cx.forget_stream(id) else { return };
        if let Owner::Probe(cookie) = s.owner {
            self.detect.probes.on_stream_failed(&mut self.cx, &self.members, cookie, e);
        } else {
            self.on_stream_end(id, &s, Err(JoinError::Stream(e)));
        }
    }

    fn on_stream_end(&mut self, id: StreamId, s: &Stream, result: Result<(), JoinError>) {
        let cx = &mut self.cx;
        let members = &mut self.members;
        let failed_to_connect = result.is_err() && !s.connected && !id.is_accepted();
        match s.owner {
            Owner::Exchange => {
                let is_foreign = result == Err(JoinError::OtherCluster);
                if is_foreign {
                    self.admission.report(cx, s.remote);
                }
                if failed_to_connect {
                    self.life.on_connect_failed(cx, members, s.remote);
                }
                if is_foreign || failed_to_connect {
                    self.life.on_unreachable(cx, members, s.remote);
                }
                if let Err(error) = &result
                    && !id.is_accepted()
                {
                    self.life.on_exchange_failed(error);
                }
                if self.exchange.on_end(cx, members, id, s, result) {
                    self.events.joined();
                    self.own.settle_name_epoch(cx, members);
                    if self.life.end_comeback(cx, members)
                        && let Some(judge) = &mut self.judge
                    {
                        judge.expect_peers(cx);
                        self.sharing.keep_records_of(self.life.unmet_peers());
                    }
                    if !id.is_accepted() {
                        self.sharing.on_reached(s.remote);
                    }
                    self.sharing.catch_up(cx, members);
                }
                let waiting = self.exchange.take_referred(cx);
                self.resume_joins(waiting);
            }
            Owner::Liveness(other) => self.detect.on_liveness_end(cx, members, id, other, &result),
            Owner::Keyring => self.keyrings.on_end(cx, members, id, result),
            Owner::Catalog => {
                self.sharing.on_end(cx, members, id, result.is_ok());
                if failed_to_connect {
                    self.sharing.on_connect_failed(cx, members);
                }
            }
            Owner::Unknown | Owner::Probe(_) | Owner::Hedge(_) => {}
        }
    }

    /// Removes a gossip key that the cluster no longer has. Unlike [`crate::Command::RemoveKey`],
    /// this cuts off those who still use it.
    ///
    /// # Errors
    /// Fails if the node is not encrypted, or if the key is the primary one or is not in the
    /// keyring.
    pub fn discard_key(&mut self, now: Instant, key: &wire::Key) -> Result<(), CommandError> {
        self.cx.now = now;
        self.keyrings.discard(&mut self.cx, key)?;
        self.finish();
        Ok(())
    }

    /// Sets what this node tells others about its gossip keys.
    pub const fn set_key_sharing(&mut self, sharing: crate::KeySharing) {
        self.keyrings.sharing = sharing;
    }

    /// Closes the streams whose keys were derived from a removed key.
    pub(super) fn close_streams_without_key(&mut self) {
        for key in core::mem::take(&mut self.keyrings.removed) {
            for id in self.cx.streams_where(|s| s.uses_key(key)) {
                if let Some(Owner::Liveness(_)) = self.cx.streams.get(&id).map(|s| s.owner) {
                    self.detect.liveness.renew(&mut self.cx, id);
                } else {
                    self.fail_stream(id, JoinError::Key);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
