//! A server's ACL checks, and the leader's upkeep of ACL records. The server checks the token of a
//! request itself, even if the forwarding agent has done so.

use std::{collections::BTreeSet, sync::Arc};

use siphasher::sip::SipHasher13;

use super::{
    Call, Event, LEADERLESS_TICKS, Lifecycle, Quotas, Request, Response, Server,
    UNKNOWN_VOTER_TICKS, acl_changes::AclChangeLog,
};
use crate::{
    access::{
        Access, AclState, Caller, Denied, Kind, Seen, Sender, Switch, Who, Whole,
        enforcement::Defaults,
        initial,
        records::{ALL_RULES, ANONYMOUS, Grants, MANAGEMENT, OLD_MANAGEMENT, Policy, Token},
    },
    debug::shows,
    encoding::to_json,
    manage::{
        self, Plan, SERVERS_ONLY, UNKNOWN_TOKEN,
        ops::{Operation as _, WriteConfigEntry},
        query::{has_session, removal},
    },
    prepared::Prepared,
    replica::{Autopilot, Presence, Replica, Ticket},
    state::{
        Answer, Command, Found, Op, Outcome, Query, Refused, SessionId, State, Verb, delete,
        migration::IN_CONSUL,
        own::{FIRST, SWITCH, key},
        put,
    },
};

/// Ticks between two runs of the leader's upkeep of ACL records, such as deleting expired tokens.
const ACL_REVIEW_TICKS: u64 = 10;
/// Maximum number of expired tokens that one log entry deletes. The same limit applies to prepared
/// queries whose session has ended.
const MAX_REMOVED_RECORDS: usize = 1000;
/// Maximum number of operations per log entry when the leader saves data about enrolled hosts
/// before a snapshot restore.
const MAX_REMEMBERED_TOKENS: usize = 1000;

/// What the configuration of a server says about access control, and about other things that the
/// leader decides.
#[derive(Clone, Default)]
pub struct Control {
    /// The name of the local datacenter, which decides whether a policy that is limited to some
    /// datacenters applies.
    pub datacenter: String,
    /// The primary datacenter. `None` if this datacenter is the primary one.
    pub primary: Option<String>,
    /// The ACL settings in this server's configuration. `None`: it has none, and follows the other
    /// servers.
    pub switch: Option<Switch>,
    /// The secret from `acl.tokens.initial_management`. The leader creates a token for it only
    /// once.
    pub management: Option<String>,
    /// Collects the accesses that only the default policy allows, for `acl suggest`.
    pub seen: Arc<Seen>,
    /// The initial Autopilot configuration. It applies until an operator stores another one.
    pub autopilot: Autopilot,
    /// The shortest time to live of a session, in milliseconds.
    pub shortest_ttl_ms: u64,
    /// The config entries from this server's configuration, in JSON. Those that the store lacks are
    /// written when this server first leads.
    pub entries: Vec<Vec<u8>>,
    /// How large the KV store and the sessions may grow while this server leads.
    pub quotas: Quotas,
    /// The UUID for the SPIFFE trust domain, used if this server creates the first service mesh CA.
    pub cluster_id: Option<String>,
}

// `Debug` omits the secret of the management token.
shows!(Control { switch });

fn refuse(denied: Denied) -> Response {
    Response::Denied(denied.to_string())
}

fn require_server(sender: &Sender) -> Result<(), Response> {
    if sender.is_server() { Ok(()) } else { Err(Response::Denied(SERVERS_ONLY.into())) }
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
        self.clock = now;
        self.monotonic = now;
    }

    /// Sets the reset index that an operator has written to a file, to allow another ACL bootstrap.
    pub const fn set_reset(&mut self, index: Option<u64>) {
        self.reset = index;
    }

    pub(super) fn read_ledger(&mut self) {
        let read =
            |r: &Replica| AclChangeLog::read(self.empty_acls(), &r.identity().log_id, r.state());
        self.ledger = self.replica().map(read).unwrap_or_default();
    }

    /// ACLs with this server's settings, and without records.
    pub(super) fn empty_acls(&self) -> AclState {
        let mut acls = AclState::new(&self.control.datacenter);
        acls.set_seen(Arc::clone(&self.control.seen));
        acls
    }

    /// Updates the ACLs from the replica's latest changes, and keeps the changes for waking
    /// blocking queries.
    pub(super) fn learn(&mut self) {
        let Lifecycle::Running(replica) = &mut self.lifecycle else { return };
        let changes = replica.take_changes();
        if replica.take_is_replaced() || !self.ledger.learn(replica.state(), &changes) {
            self.read_ledger();
        }
        self.changes.extend(changes);
    }

    pub(super) fn who(&self, caller: &Caller) -> Result<Who, Response> {
        let acls = &self.ledger.acls;
        let who = acls.who(caller.secret(), self.clock).or_else(|| acls.stranger(caller.secret()));
        who.ok_or_else(|| Response::Denied(UNKNOWN_TOKEN.into()))
    }

    /// Whether ACLs are enabled in this server's state or according to another server, or are about
    /// to be enabled.
    pub(super) fn is_controlled(&self) -> bool {
        let says_another = || self.members.leads.values().any(|lead| lead.is_controlled);
        self.ledger.acls.is_on() || self.is_turning_on() || says_another()
    }

    /// Fails during a live migration, in which Consul still owns the KV store and the sessions.
    fn check_owner(&self) -> Result<(), Response> {
        match self.replica().filter(|replica| replica.state().is_migrating()) {
            Some(replica) if replica.is_serving() => Err(Response::Denied(IN_CONSUL.into())),
            Some(_) => Err(Response::NotLeader),
            None => Ok(()),
        }
    }

    /// Checks the ACLs for a request, and returns the caller's permissions. For queries, see
    /// [`Server::permit_query`]. Neither has a wildcard arm, so that a new request must say who may
    /// send it.
    pub(super) fn permit(&self, call: &Call, sender: &Sender) -> Result<Who, Response> {
        let who = self.who(&call.caller)?;
        if matches!(call.request, Request::Write(Command::Keys(_) | Command::CreateSession(_))) {
            self.check_owner()?;
        }
        let Some(state) = self.state() else { return Ok(who) };
        let allowed = match &call.request {
            Request::Write(Command::Keys(ops)) => {
                let refused = refused(&who, ops);
                if !refused.is_empty() {
                    return Err(Response::Written(state.index(), Outcome::Refused(refused)));
                }
                Ok(())
            }
            Request::Write(Command::CreateSession(session)) => {
                // The agent chooses the ID, and a new session replaces one with the same ID.
                may_change_session(&who, state, session.id).map_err(refuse)?;
                who.check(Kind::Session, &session.node, Access::Write)
            }
            Request::Write(Command::End { sessions, delays }) => {
                if !delays.is_empty() {
                    require_server(sender)?;
                }
                sessions.iter().try_for_each(|id| may_change_session(&who, state, *id))
            }
            Request::Renew(id) => may_change_session(&who, state, *id),
            Request::Write(Command::Restore { .. }) => who.check_whole(Whole::Acl, Access::Write),
            // Without a token, a server removes itself, or makes the leader step down.
            Request::Remove(_) if sender.is_server() => Ok(()),
            Request::Remove(_) => who.check_whole(Whole::Operator, Access::Write),
            Request::Write(Command::Own(_) | Command::Expire(_))
            | Request::Leave
            | Request::Recover
            | Request::Retire => return require_server(sender).map(|()| who),
            // The answer has only a term and an index, from which agents compute a server's health.
            Request::LogEnd => Ok(()),
            // `permit_query` and the table of routes decide about these.
            Request::Query { .. } | Request::Manage(_) => Ok(()),
            Request::Sign(never) | Request::Pass(never) | Request::History(never) => {
                match *never {}
            }
        };
        allowed.map(|()| who).map_err(refuse)
    }

    /// Checks the ACLs for a query, and returns the caller's permissions. Listings are filtered
    /// later, by `queries::visible`.
    pub(super) fn permit_query(
        &self,
        caller: &Caller,
        sender: &Sender,
        query: &Query,
    ) -> Result<Who, Response> {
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
            Query::Own(_) => return require_server(sender).map(|()| who),
            // `visible` filters these.
            Query::Tree(_) | Query::Names(..) | Query::Session(_) | Query::Sessions(_) => Ok(()),
            // Every agent needs these: the ACL replica also tells a host that it was revoked.
            Query::Servers | Query::Access(_) => Ok(()),
        };
        allowed.map(|()| who).map_err(refuse)
    }

    /// The leader's periodic upkeep of internal records: writes the ACL settings, built-in records
    /// and initial config entries, deletes expired tokens, and repairs revocations.
    pub(super) fn review_access(&mut self) {
        let is_serving = self.replica().is_some_and(|r| r.is_serving() && !r.is_held_up());
        if !is_serving || !self.ticks.is_multiple_of(ACL_REVIEW_TICKS) {
            return;
        }
        self.learn();
        self.remove_revoked_servers();
        self.claims.begin_review();
        self.amend_bindings();
        let mut ops = self.upkeep();
        ops.extend(self.first_entries());
        ops.extend(self.keep_revoked());
        self.claims.add_for_leader(&ops);
        if ops.is_empty() {
            return;
        }
        let command = Command::Own(ops);
        let ticks = self.ticks;
        let Some(replica) = self.running() else { return };
        let outdated = replica.outdated_for(&command);
        if outdated.is_empty() {
            // No reply is needed: if the entry is lost, a later call proposes it again.
            replica.propose(Ticket::NONE, &command);
        } else if ticks % UNKNOWN_VOTER_TICKS == LEADERLESS_TICKS
            && self.wanted().is_some_and(|s| s.is_on)
        {
            self.report(Event::Outdated(outdated));
        }
    }

    /// Makes the credentials of hosts follow the ACLs. It has a log entry of its own, because a
    /// host's concurrent request makes the whole entry fail.
    fn amend_bindings(&mut self) {
        let Lifecycle::Running(replica) = &mut self.lifecycle else { return };
        let ops = self.ledger.bindings.run(replica.state(), &self.ledger.acls, self.clock);
        self.claims.add_for_leader(&ops);
        replica.write_own(ops);
        let ops = manage::end_handovers(replica.state(), &self.ledger.acls, self.clock);
        replica.write_own(ops);
    }

    /// Called before a snapshot restore. While a server has version 0.6 or older, a restore
    /// replaces the records of enrolled hosts. The leader then first saves a note on each host's
    /// tokens, so that a host which the snapshot lacks can still be revoked.
    pub(super) fn remember_hosts(&mut self) {
        self.learn();
        let Some(leader) = self.replica().filter(|replica| replica.is_serving()) else { return };
        if leader.keeps_hosts() {
            return;
        }
        let ops = manage::remember_hosts(leader.state(), &self.ledger.acls);
        let Some(replica) = self.running() else { return };
        ops.chunks(MAX_REMEMBERED_TOKENS).for_each(|some| replica.write_own(some.to_vec()));
    }

    /// Removes a server from Raft if its enrollment is revoked and gossip has pruned it. This
    /// finishes the job if the operator's command to remove the server was interrupted.
    fn remove_revoked_servers(&mut self) {
        let Some(state) = self.state() else { return };
        let is_pruned = |node| {
            !self.members.all.contains_key(&node)
                && manage::is_removed_server(state, &self.ledger.acls, node)
        };
        let pruned = state.servers().iter().find(|(_, server)| is_pruned(server.node));
        let Some((id, _)) = pruned else { return };
        if let Some(replica) = self.running() {
            replica.remove_server(id);
        }
    }

    /// The operations that keep revoked host tokens revoked after a restore, and delete the records
    /// about former host tokens that exceed their maximum number. The search is skipped if the ACLs
    /// have not changed since it last found nothing.
    fn keep_revoked(&mut self) -> Vec<Op> {
        let ledger = &self.ledger;
        let mut ops = Vec::new();
        if ledger.revocations_checked != ledger.index
            && let Some(state) = self.state()
        {
            ops.extend(manage::keep_revoked(state, &ledger.acls));
            if ops.is_empty() {
                ops = manage::forget_excess(state, &ledger.acls);
            }
        }
        if ops.is_empty() {
            self.ledger.revocations_checked = self.ledger.index;
        }
        ops
    }

    /// The accessor ID for the token of `acl.tokens.initial_management`. It stays the same while
    /// this server runs, so that a repeated proposal does not create a second token.
    fn own_accessor(&self) -> String {
        let hasher = SipHasher13::new_with_keys(self.settings.seed, 1);
        let part = |n: u64| u128::from(hasher.hash(&n.to_le_bytes()));
        SessionId::from_random((part(0) << 64 | part(1)).to_le_bytes()).to_string()
    }

    /// The strictest ACL settings in the configuration of any server, so that they do not depend on
    /// which server leads. ACLs are enabled as soon as one server enables them, and disabled when
    /// none does. An adopted cluster has ACLs whatever its servers say, and its own default policy.
    /// While the servers join, nothing changes, or one that has lost its data would impose `deny`.
    fn wanted(&self) -> Option<Switch> {
        if self.state().is_some_and(manage::ops::Adoption::awaits_servers) {
            return None;
        }
        let has_left = |id| self.members.all.get(id).is_none_or(|m| m.presence == Presence::Left);
        let others = self.members.leads.iter().filter(|(id, _)| !has_left(*id));
        let all = others.filter_map(|(_, lead)| lead.wanted).chain(self.control.switch);
        let strictest =
            all.max_by_key(|switch| (switch.is_on, switch.denies, switch.lists_need_rule));
        let Some(Defaults { denies, .. }) = self.ledger.acls.defaults() else { return strictest };
        let lists_need_rule = strictest.is_some_and(|switch| switch.lists_need_rule);
        Some(Switch { is_on: true, denies, lists_need_rule })
    }

    /// Whether this server's configuration enables ACLs, but the replicated state does not yet.
    /// Clients must not be told that ACLs are disabled during this time.
    pub(super) fn is_turning_on(&self) -> bool {
        !self.ledger.acls.is_on() && self.control.switch.is_some_and(|switch| switch.is_on)
    }

    /// Follows a change of the config entries in this server's configuration from `old` to `new`.
    /// An unchanged entry is not created a second time, because an operator may have deleted it.
    pub fn reload_initial_entries(&mut self, old: &[Vec<u8>], mut new: Vec<Vec<u8>>) {
        new.retain(|entry| !old.contains(entry) || self.control.entries.contains(entry));
        self.control.entries = new;
    }

    /// The operations that create the missing config entries from this server's configuration. Once
    /// all exist, the list is cleared, so an entry that an operator deletes stays deleted until
    /// this server restarts.
    fn first_entries(&mut self) -> Vec<Op> {
        let Some(state) = self.state() else { return Vec::new() };
        let planner = self.planner(Who::unrestricted(), &Caller::Anybody, &Sender::SERVER);
        let cx = planner.context(state);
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

    /// The operations that store the configured ACL and Autopilot settings, create the built-in
    /// policy and tokens, and delete expired tokens and the prepared queries of ended sessions.
    fn upkeep(&self) -> Vec<Op> {
        let acls = &self.ledger.acls;
        let control = &self.control;
        let wanted = self.wanted();
        let mut ops = Vec::new();
        if let Some(switch) = wanted.filter(|wanted| *wanted != acls.switch()) {
            let random = SipHasher13::new_with_keys(self.settings.seed, 1).hash(SWITCH.as_bytes());
            let origin = if self.ledger.origin == 0 { random } else { self.ledger.origin };
            ops.push(Op { key: SWITCH.into(), verb: Verb::Set(to_json(&switch).into(), origin) });
        }
        ops.extend(self.ended_queries(&[]));
        ops.extend(self.state().and_then(|state| manage::mark_enforcement(state, acls)));
        ops.extend(self.state().into_iter().flat_map(|state| manage::keep_removed(state, acls)));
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
        if let Some(secret) = control.management.as_deref()
            && let Some(state) = self.state()
            && let Some(used) = initial::record_use(state, secret)
        {
            if acls.accessor(secret).is_some() {
                ops.push(used);
            } else if control.primary.is_none() {
                // A datacenter with `primary_datacenter` replicates the token from there.
                ops.push(used);
                let accessor = self.own_accessor();
                let management = Token {
                    kind: OLD_MANAGEMENT.into(),
                    grants: Grants::only(MANAGEMENT),
                    is_local: manage::ops::Link::read(state).is_some(),
                    ..token(&accessor, secret, initial::DESCRIPTION)
                };
                ops.push(put(key("token", &accessor), &management, None));
                // Mark the ACL bootstrap as done, or anybody could get a second management token.
                if state.own().get(FIRST).is_none() {
                    ops.push(put(FIRST.into(), &accessor, None));
                }
            }
        }
        let count = if self.monotonic < self.keeps_tokens_until { 0 } else { MAX_REMOVED_RECORDS };
        let expired = acls.expired(self.clock).take(count);
        ops.extend(expired.map(|accessor| delete(key("token", accessor))));
        ops
    }

    /// The operations that delete the prepared queries whose session has ended or is in `ending`.
    pub(super) fn ended_queries(&self, ending: &[SessionId]) -> Vec<Op> {
        let Some(state) = self.state() else { return Vec::new() };
        let ending: BTreeSet<SessionId> = ending.iter().copied().collect();
        let has_ended = |query: &&Prepared| {
            !has_session(state, query) || query.session.parse().is_ok_and(|id| ending.contains(&id))
        };
        let ended = self.ledger.acls.queries().iter().filter(has_ended).take(MAX_REMOVED_RECORDS);
        ended.flat_map(removal).collect()
    }
}

/// The operations that the ACLs deny to `who`, by position. Reads are never denied here, because
/// [`hide`] filters their results.
fn refused(who: &Who, ops: &[Op]) -> Vec<(u32, Refused)> {
    let denied = |op: &Op| match op.verb {
        Verb::Get | Verb::GetTree => Ok(()),
        // The leader's agent has checked a change of external nodes, see `Request::needs_vetting`.
        _ if op.is_external_change() => Ok(()),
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

/// Removes the keys that the ACLs do not let `who` read from the results of a KV transaction.
pub(super) fn hide(who: &Who, found: &mut [Found]) {
    for result in found {
        if let Found::Read(entries) = result {
            entries.retain(|(key, _)| who.may(Kind::Key, key, Access::Read));
        }
    }
}
