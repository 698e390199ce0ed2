//! Who may do what on this server. It trusts no agent's word.

use std::{cell::Cell, sync::Arc};

use siphasher::sip::SipHasher13;

use super::{
    Call, Event, LEADERLESS_TICKS, Part, Quotas, Request, Response, Server, UNKNOWN_VOTER_TICKS,
    acl_changes::AclChangeLog, answer_size::excess,
};
use crate::{
    access::{
        Access, Caller, Denied, Kind, Seen, Switch, Who, Whole, initial,
        records::{ALL_RULES, ANONYMOUS, Grants, MANAGEMENT, OLD_MANAGEMENT, Policy, Token},
    },
    debug::shows,
    encoding::to_json,
    manage::{
        self, Plan, UNKNOWN_TOKEN,
        ops::{Operation as _, WriteConfigEntry},
        query::{has_session, removal},
    },
    prepared::Prepared,
    replica::{Autopilot, Presence, Replica, Ticket},
    state::{
        Answer, Command, Found, Op, Outcome, Query, Refused, SessionId, State, Verb, delete,
        external::is_change,
        migration::IN_CONSUL,
        own::{FIRST, SWITCH, key},
        put,
    },
};

/// Ticks between two looks at what access control needs.
const ACL_REVIEW_TICKS: u64 = 10;
/// Number of expired tokens, and of ended queries, that are removed at once.
const MAX_REMOVED_RECORDS: usize = 1000;
/// Number of tokens of hosts that one entry of the log remembers.
const MAX_REMEMBERED_TOKENS: usize = 1000;

/// What the configuration of a server says about access control, and about other things that the
/// leader decides.
#[derive(Clone, Default)]
pub struct Control {
    /// The datacenter. Policies can be limited to some.
    pub datacenter: String,
    /// The datacenter that keeps the tokens. `None`: this one.
    pub primary: Option<String>,
    /// `None`: this server follows the others.
    pub switch: Option<Switch>,
    /// The secret of a token that may do everything. It is created once.
    pub management: Option<String>,
    /// Remembers what clients do without a rule.
    pub seen: Arc<Seen>,
    /// How servers replace each other, until an operator says something else.
    pub autopilot: Autopilot,
    /// The shortest time to live of a session, in milliseconds.
    pub shortest_ttl_ms: u64,
    /// Config entries in JSON. The missing ones are written when this server first leads.
    pub entries: Vec<Vec<u8>>,
    /// How large the KV store and the sessions may grow while this server leads.
    pub quotas: Quotas,
    /// The UUID in the trust domain, if this server creates the first CA of services.
    pub cluster_id: Option<String>,
}

// Without the secret.
shows!(Control { switch });

fn refuse(denied: Denied) -> Response {
    Response::Denied(denied.to_string())
}

impl<C> Server<C> {
    /// Adds what the configuration says about access control.
    pub fn with_control(mut self, control: Control) -> Self {
        self.control = control;
        self.read_ledger();
        self
    }

    /// The same as [`Server::set_clocks`] for a host whose clock never steps.
    pub const fn set_time(&mut self, now: u64) {
        (self.clock, self.monotonic) = (now, now);
    }

    /// An operator has written this index to a file, so that the first token can be created again.
    pub const fn set_reset(&mut self, index: Option<u64>) {
        self.reset = index;
    }

    pub(super) fn read_ledger(&mut self) {
        let datacenter = &self.control.datacenter;
        let read = |r: &Replica| AclChangeLog::read(datacenter, &r.identity().log_id, r.state());
        self.ledger = self.replica().map(read).unwrap_or_default();
        self.ledger.acls.set_seen(Arc::clone(&self.control.seen));
    }

    /// Takes over what has changed in the state.
    pub(super) fn learn(&mut self) {
        let Part::Running(replica) = &mut self.part else { return };
        let changes = replica.take_changes();
        match self.ledger.is_replaced(replica.state(), &changes) {
            true => self.read_ledger(),
            false => self.ledger.learn(replica.state(), &changes),
        }
        self.changes.extend(changes);
    }

    pub(super) fn who(&self, caller: &Caller) -> Result<Who, Response> {
        let who = self.ledger.acls.who(caller.secret(), self.clock);
        who.ok_or_else(|| Response::Denied(UNKNOWN_TOKEN.into()))
    }

    /// Whether access control is on, here or as another server says, or is about to begin.
    pub(super) fn is_controlled(&self) -> bool {
        let says_another = || self.members.leads.values().any(|lead| lead.is_controlled);
        self.ledger.acls.is_on() || self.is_turning_on() || says_another()
    }

    /// Fails while Consul owns the KV store and the sessions.
    fn check_owner(&self) -> Result<(), Response> {
        match self.replica().filter(|replica| replica.state().is_migrating()) {
            Some(replica) if replica.is_serving() => Err(Response::Denied(IN_CONSUL.into())),
            Some(_) => Err(Response::NotLeader),
            None => Ok(()),
        }
    }

    /// Who sends a request, if they may do that. Queries have [`Server::permit_query`].
    pub(super) fn permit(&self, call: &Call) -> Result<Who, Response> {
        let who = self.who(&call.caller)?;
        if matches!(call.request, Request::Write(Command::Keys(_) | Command::CreateSession(_))) {
            self.check_owner()?;
        }
        let Some(state) = self.state() else { return Ok(who) };
        let allowed = match &call.request {
            Request::Write(Command::Keys(ops)) => {
                let excess = excess(&who, state, ops);
                let refused = excess.map_or_else(|| refused(&who, ops), |excess| vec![excess]);
                if !refused.is_empty() {
                    return Err(Response::Written(state.index(), Outcome::Refused(refused)));
                }
                Ok(())
            }
            Request::Write(Command::CreateSession(session)) => {
                who.check(Kind::Session, &session.node, Access::Write)
            }
            Request::Write(Command::End { sessions, .. }) => {
                sessions.iter().try_for_each(|id| may_change_session(&who, state, *id))
            }
            Request::Renew(id) => may_change_session(&who, state, *id),
            Request::Write(Command::Restore { .. }) => who.check_whole(Whole::Acl, Access::Write),
            // Agents do these for themselves, and each of them is trusted with that.
            _ => Ok(()),
        };
        allowed.map(|()| who).map_err(refuse)
    }

    /// Who sends a query, if they may do that. The answers to some are filtered afterwards.
    pub(super) fn permit_query(&self, caller: &Caller, query: &Query) -> Result<Who, Response> {
        let who = self.who(caller)?;
        if !matches!(query, Query::Own(_) | Query::Access(_) | Query::Servers) {
            self.check_owner()?;
        }
        let allowed = match query {
            Query::Key(key) | Query::Expiry(key) => who.check(Kind::Key, key, Access::Read),
            Query::Tree(start) | Query::Names(start, _) if !who.may_list(start) => {
                who.check(Kind::Key, start, Access::List)
            }
            Query::Snapshot => who.check_whole(Whole::Acl, Access::Write),
            Query::Ops(ops) => {
                let refused = refused(&who, ops);
                if !refused.is_empty() {
                    let index = self.state().map_or(0, State::index);
                    return Err(Response::Answer(index, Answer::Refused(refused)));
                }
                Ok(())
            }
            _ => Ok(()),
        };
        allowed.map(|()| who).map_err(refuse)
    }

    /// The answer to a query, without what somebody may not see. `index`: that of the last change.
    pub(super) fn visible(&self, who: &Who, state: &State, query: &Query, index: u64) -> Response {
        let has_hidden = Cell::new(false);
        let sees = |kind, name: &str| {
            let sees = who.may(kind, name, Access::Read);
            has_hidden.set(has_hidden.get() || !sees);
            sees
        };
        let mut answer = match query {
            Query::Access(after) => self.ledger.after(state, *after),
            Query::Snapshot if let Some(replica) = self.replica() => {
                Answer::Copy(Box::new(replica.copy()))
            }
            Query::Names(start, separator) => {
                Answer::Names(state.names(start, separator, |key| sees(Kind::Key, key)))
            }
            Query::Ops(ops) => match excess(who, state, ops) {
                Some(excess) => Answer::Refused(vec![excess]),
                None => state.answer(query),
            },
            _ => state.answer(query),
        };
        match (&mut answer, query) {
            (Answer::Entries(all), Query::Tree(_)) => all.retain(|(key, _)| sees(Kind::Key, key)),
            (Answer::Found(found), _) => hide(who, found),
            (Answer::Sessions(all), _) => all.retain(|s| sees(Kind::Session, &s.node)),
            _ => {}
        }
        let answer = Response::Answer(index, answer);
        if has_hidden.get() { Response::Filtered(Box::new(answer)) } else { answer }
    }

    /// Writes what access control needs: the switch, what always exists, and the end of tokens.
    pub(super) fn review_access(&mut self) {
        let is_serving = self.replica().is_some_and(Replica::is_serving);
        if !is_serving || !self.ticks.is_multiple_of(ACL_REVIEW_TICKS) {
            return;
        }
        self.learn();
        self.remove_revoked_servers();
        let mut ops = self.missing();
        ops.extend(self.first_entries());
        ops.extend(self.keep_revoked());
        if ops.is_empty() {
            return;
        }
        let command = Command::Own(ops);
        let ticks = self.ticks;
        let Some(replica) = self.running() else { return };
        let outdated = replica.outdated_for(&command);
        if outdated.is_empty() {
            // If this is lost, the next look repeats it.
            replica.propose(Ticket::NONE, &command);
        } else if ticks % UNKNOWN_VOTER_TICKS == LEADERLESS_TICKS
            && self.wanted().is_some_and(|s| s.is_on)
        {
            self.report(Event::Outdated(outdated));
        }
    }

    /// Writes what has to outlast the records of hosts, if this server leads.
    pub(super) fn remember_hosts(&mut self) {
        self.learn();
        let leader = self.replica().filter(|replica| replica.is_serving());
        let ops = leader.map(|r| manage::remember_hosts(r.state(), &self.ledger.acls));
        let (Some(ops), Some(replica)) = (ops, self.running()) else { return };
        ops.chunks(MAX_REMEMBERED_TOKENS).for_each(|some| replica.write_own(some.to_vec()));
    }

    /// The vote of a pruned server goes with its record, also if the command was interrupted.
    fn remove_revoked_servers(&mut self) {
        let Some(state) = self.state() else { return };
        let is_pruned = |node| {
            !self.members.all.contains_key(&node)
                && manage::is_removed_server(state, &self.ledger.acls, node)
        };
        let pruned = state.servers().iter().find(|(_, server)| is_pruned(server.node));
        if let Some((id, replica)) = pruned.map(|(id, _)| id).zip(self.running()) {
            replica.remove_server(id);
        }
    }

    /// What the revocations need, unless nothing has changed since they have needed nothing.
    fn keep_revoked(&mut self) -> Vec<Op> {
        let ledger = &self.ledger;
        let replica = self.replica().filter(|_| ledger.revocations_checked != ledger.index);
        let repairs = [manage::keep_revoked, manage::forget_excess];
        let each = |state| repairs.into_iter().flat_map(move |repair| repair(state, &ledger.acls));
        let ops = Vec::from_iter(replica.map(Replica::state).into_iter().flat_map(each));
        if ops.is_empty() {
            self.ledger.revocations_checked = self.ledger.index;
        }
        ops
    }

    /// The accessor of the management token in the configuration. It stays the same while this
    /// server runs, so that the token is created once.
    fn own_accessor(&self) -> String {
        let hasher = SipHasher13::new_with_keys(self.settings.seed, 1);
        let part = |n: u64| u128::from(hasher.hash(&n.to_le_bytes()));
        SessionId::from_random((part(0) << 64 | part(1)).to_le_bytes()).to_string()
    }

    /// What the configurations of the servers say. The strictest one counts, whoever leads. So
    /// access control is on as soon as the first server has it, and off when none has it any more.
    fn wanted(&self) -> Option<Switch> {
        let has_left = |id| self.members.all.get(id).is_none_or(|m| m.presence == Presence::Left);
        let others = self.members.leads.iter().filter(|(id, _)| !has_left(*id));
        let all = others.filter_map(|(_, lead)| lead.wanted).chain(self.control.switch);
        all.max_by_key(|switch| (switch.is_on, switch.denies, switch.lists_need_rule))
    }

    /// Whether access control is about to begin. Nobody may be told that there is none.
    pub(super) fn is_turning_on(&self) -> bool {
        !self.ledger.acls.is_on() && self.control.switch.is_some_and(|switch| switch.is_on)
    }

    /// What writes the config entries of the configuration. Once all are there, operators decide
    /// until this server restarts.
    fn first_entries(&mut self) -> Vec<Op> {
        let Some(state) = self.state() else { return Vec::new() };
        let (who, caller) = (Who::unrestricted(), Caller::Anybody);
        let cx = self.plan_context(state, &who, &caller);
        let random = |n: u64| {
            let hasher = SipHasher13::new_with_keys(self.settings.seed, n);
            let parts = [0, 1, 2, 3_u64].map(|part| hasher.hash(&part.to_le_bytes()).to_le_bytes());
            parts.concat().try_into().unwrap_or_default()
        };
        let entries = (2..).zip(&self.control.entries);
        let ops = entries.flat_map(|(n, body)| {
            let write = WriteConfigEntry { entry: body.clone(), cas: Some("0".into()) };
            match manage::plan(&cx, &write.encode(random(n))) {
                Plan::Write(ops, _) => ops,
                _ => Vec::new(),
            }
        });
        let ops: Vec<Op> = ops.collect();
        if ops.is_empty() {
            self.control.entries.clear();
        }
        ops
    }

    fn missing(&self) -> Vec<Op> {
        let (acls, control, wanted) = (&self.ledger.acls, &self.control, self.wanted());
        let mut ops = Vec::new();
        if let Some(switch) = wanted.filter(|wanted| *wanted != acls.switch()) {
            let random = SipHasher13::new_with_keys(self.settings.seed, 1).hash(SWITCH.as_bytes());
            let origin = if self.ledger.origin == 0 { random } else { self.ledger.origin };
            ops.push(Op { key: SWITCH.into(), verb: Verb::Set(to_json(&switch).into(), origin) });
        }
        ops.extend(self.ended_queries(&[]));
        ops.extend(self.state().and_then(|state| control.autopilot.first(state)));
        if !acls.is_on() && !wanted.is_some_and(|switch| switch.is_on) {
            return ops;
        }
        if acls.policies().all(|policy| policy.id != MANAGEMENT) {
            let policy = Policy {
                id: MANAGEMENT.into(),
                name: "global-management".into(),
                description: "Builtin Policy that grants unlimited access".into(),
                rules: ALL_RULES.into(),
                ..Policy::default()
            };
            ops.push(put(key("policy", MANAGEMENT), &policy, None));
        }
        let token = |accessor: &str, secret: &str, description: &str| Token {
            accessor: accessor.into(),
            secret: secret.into(),
            description: description.into(),
            created: self.clock,
            ..Token::default()
        };
        if !acls.has_token(ANONYMOUS) {
            let anonymous = token(ANONYMOUS, "anonymous", "Anonymous Token");
            ops.push(put(key("token", ANONYMOUS), &anonymous, None));
        }
        // In a copy, a new token would be one too many.
        let first_use = |secret| Some((secret, initial::record_use(self.state()?, secret)?));
        let unused = control.management.as_deref().and_then(first_use);
        if let Some((_, used)) = unused.as_ref().filter(|(s, _)| acls.accessor(s).is_some()) {
            ops.push(used.clone());
        } else if let Some((secret, used)) = unused.filter(|_| control.primary.is_none()) {
            ops.push(used);
            let accessor = self.own_accessor();
            let (kind, grants) = (OLD_MANAGEMENT.into(), Grants::only(MANAGEMENT));
            let management =
                Token { kind, grants, ..token(&accessor, secret, initial::DESCRIPTION) };
            ops.push(put(key("token", &accessor), &management, None));
            // Who has this token needs no `acl bootstrap`, and nobody else may get another one.
            if self.state().is_some_and(|state| state.own().get(FIRST).is_none()) {
                ops.push(put(FIRST.into(), &accessor, None));
            }
        }
        let count = if self.monotonic < self.keeps_tokens_until { 0 } else { MAX_REMOVED_RECORDS };
        let expired = acls.expired(self.clock).take(count);
        ops.extend(expired.map(|accessor| delete(key("token", accessor))));
        ops
    }

    /// What removes the queries whose session has ended, or is one of these.
    pub(super) fn ended_queries(&self, ending: &[SessionId]) -> Vec<Op> {
        let Some(state) = self.state() else { return Vec::new() };
        let has_ended = |query: &&Prepared| {
            !has_session(state, query) || query.session.parse().is_ok_and(|id| ending.contains(&id))
        };
        let ended = self.ledger.acls.queries().iter().filter(has_ended).take(MAX_REMOVED_RECORDS);
        ended.flat_map(removal).collect()
    }
}

/// The operations that somebody may not carry out. What may not be read is left out of the result.
fn refused(who: &Who, ops: &[Op]) -> Vec<(u32, Refused)> {
    let denied = |op: &Op| match op.verb {
        Verb::Get | Verb::GetTree => Ok(()),
        // The agent has checked it, as for any other write to the catalog.
        _ if is_change(op) => Ok(()),
        Verb::CheckIndex(_) | Verb::CheckSession(_) => who.check(Kind::Key, &op.key, Access::Read),
        Verb::DeleteTree => who.check_tree(&op.key),
        _ => who.check(Kind::Key, &op.key, Access::Write),
    };
    let all = (0..).zip(ops).filter_map(|(place, op)| Some((place, denied(op).err()?)));
    all.map(|(place, why)| (place, Refused::Denied(why.to_string()))).collect()
}

fn may_change_session(who: &Who, state: &State, id: SessionId) -> Result<(), Denied> {
    let session = state.sessions().get(id);
    session.map_or(Ok(()), |s| who.check(Kind::Session, &s.node, Access::Write))
}

/// Removes what somebody may not read from the results of operations.
pub(super) fn hide(who: &Who, found: &mut [Found]) {
    for result in found {
        if let Found::Read(entries) = result {
            entries.retain(|(key, _)| who.may(Kind::Key, key, Access::Read));
        }
    }
}
