//! Agents with copies of the tokens and policies, as the agents of a real cluster have them.
//!
//! Each agent has three callers: tasks that send one request at a time to the servers. One updates
//! the agent's copy, one uses tokens, and one creates, changes and deletes them. Only some runs
//! have agents.
//!
//! Those are the seeds that end in 0, 3, 6 or 7. They have three agents, each of which keeps an ACL
//! replica: a local copy of the tokens, policies and intentions. The agents sometimes restart with
//! an outdated replica, and can be partitioned from the leader.
//!
//! # Invariants
//!
//! - `deleted-token`: Nothing is allowed with a token once its deletion was acknowledged, or once
//!   the server that answers knows of it. An agent's replica does not contain it either.
//! - `wrong-rights`: Once a token or a policy was acknowledged, the leader allows what it says, and
//!   nothing else.
//! - `wrong-copy`: Each time the leader has answered an agent, the agent's replica equals the
//!   leader's state.
//! - `older-copy`: A replica never goes back to an earlier state.
//! - `old-copy`: After the faults, all replicas have caught up.
//! - `refused-change`: The leader refuses no valid change.

use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use quorate_core::PROTOCOL_VERSIONS;
use store::{
    access::{Access, AclReplica, Caller, Switch},
    client::{ACL_POLL_INTERVAL, WriteIds, next_acl_query},
    manage::Manage,
    server::{Call, Control, Request, Response},
    state::{Answer, Command, Op, Outcome, Query, Refused, SessionId, State, Verb},
};

use super::{
    Event, Profile, RECOVERED, STOP, World,
    driver::{ATTEMPT_TIMEOUT, BLOCKING_TIMEOUT, Completion, PendingRequest, RETRY_INTERVAL},
    host::{AttemptId, StoreHost},
    intentions::{DOCUMENTS, Document},
    tokens::{AccessEdit, Broken, Entries, ExpectedAcls, Policy, Token, Tokens, entries},
};
use crate::keyed::{Draws, Purpose};

const DATACENTER: &str = "dc1";
/// The secret of a token that may do everything.
const MANAGEMENT: &str = "99999999-9999-4999-8999-999999999999";
/// Every sender of requests has an ID. Those in agents start here, and lower IDs belong to the KV
/// clients in `client.rs`.
const FIRST_CALLER: usize = 100;
const AGENTS: usize = 3;
/// Number of tokens that each simulated operator manages.
const TOKENS_PER_OPERATOR: usize = 4;

/// The job of one of an agent's three callers, each of which sends its own series of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Copy,
    User,
    Operator,
}

/// The request of a simulated agent that is in flight, with what is needed to check its answer.
#[derive(Debug)]
enum Operation {
    /// An update of the agent's ACL replica. Once a server has answered, this holds the ACLs in
    /// that server's state, which the updated replica must match.
    Update(Option<ExpectedAcls>),
    /// The answer to a request that uses a token. `needed` is the permission that it requires.
    Use {
        accessor: String,
        secret: String,
        needed: Option<Access>,
        is_stale: bool,
    },
    Change(Box<AccessEdit>),
}

#[derive(Debug, Default)]
struct CallerState {
    /// The number of the current attempt, by which late answers to earlier ones are ignored.
    request: u64,
    doing: Option<Operation>,
    sent: u64,
    pending: Option<PendingRequest>,
    /// Whether the last blocking query for ACL changes has timed out.
    has_waited: bool,
}

#[derive(Debug)]
struct Agent {
    write_ids: Arc<WriteIds>,
    copy: AclReplica,
    /// Whether the leader has confirmed the agent's ACL replica since the agent last restarted.
    is_confirmed: bool,
    /// The index and the entries of the ACL replica that the agent has saved to disk.
    saved: (u64, Entries),
    /// The agent's side of a network partition. It reaches only hosts in the same group.
    group: u64,
}

/// All agents, or none if access control is off.
#[derive(Debug)]
pub(super) struct Agents {
    draws: Draws,
    all: Vec<Agent>,
    callers: Vec<CallerState>,
    tokens: Tokens,
    profile: Profile,
    /// The Raft index of the latest read result. Blocking queries wait for changes after it.
    seen: u64,
}

const fn role(caller: usize) -> (usize, Role) {
    let role = match caller % 3 {
        0 => Role::Copy,
        1 => Role::User,
        _ => Role::Operator,
    };
    (caller / 3, role)
}

impl Agents {
    /// Creates the agents of a run. Only seeds that end in 0, 3, 6 or 7 have agents and ACLs.
    pub(super) fn new(seed: u64, profile: Profile) -> Self {
        let number = if matches!(seed % 10, 0 | 3 | 6 | 7) { AGENTS } else { 0 };
        Self {
            draws: Draws::new(seed, Purpose::Access, 0),
            all: (0..number).map(Agent::new).collect(),
            callers: (0..3 * number).map(|_| CallerState::default()).collect(),
            tokens: Tokens::default(),
            profile,
            seen: 0,
        }
    }

    pub(super) fn callers(&self) -> std::ops::Range<usize> {
        FIRST_CALLER..FIRST_CALLER + self.callers.len()
    }

    const fn is_on(&self) -> bool {
        !self.all.is_empty()
    }

    /// The protocol version that servers announce. Runs without ACLs use an older version.
    pub(super) const fn version(&self) -> u8 {
        if self.is_on() { PROTOCOL_VERSIONS.1 } else { store::versions::RELEASED }
    }

    /// Whether clients write keys with a TTL in this run.
    pub(super) const fn has_expiry(&self) -> bool {
        self.profile.has_ttls() && self.is_on()
    }

    /// The ACL configuration that all servers have.
    pub(super) fn control(&self) -> Control {
        if !self.is_on() {
            return Control::default();
        }
        let switch = Switch { is_on: true, denies: true, lists_need_rule: false };
        let management = Some(MANAGEMENT.to_owned());
        Control {
            datacenter: DATACENTER.into(),
            switch: Some(switch),
            management,
            ..Control::default()
        }
    }

    /// The credentials of the KV clients: the management token, if ACLs are enabled.
    pub(super) fn client(&self) -> Caller {
        Caller::new(if self.is_on() { MANAGEMENT } else { "" })
    }

    /// Whether a caller still waits for this attempt. `None` if the ID belongs to a KV client.
    pub(super) fn waits(&self, (caller, request): AttemptId) -> Option<bool> {
        let asking = self.callers.get(caller.checked_sub(FIRST_CALLER)?)?;
        Some(asking.request == request && asking.doing.is_some())
    }

    /// Assigns each agent to one side of a network partition, by one bit of `bits`.
    pub(super) fn separate(&mut self, bits: u64) {
        self.all.iter_mut().zip(32..).for_each(|(agent, n)| agent.group = bits >> n & 1);
    }

    /// Resets the expected ACLs after a recovery from quorum loss, which may lose acknowledged
    /// changes.
    pub(super) fn forget(&mut self) {
        self.tokens.forget();
        for asking in &mut self.callers {
            if !matches!(asking.doing, Some(Operation::Update(_))) {
                asking.doing = None;
                asking.pending = None;
            }
        }
        self.all.iter_mut().for_each(|agent| agent.copy.confirmed = None);
    }

    /// The caller's side of a network partition. `None` for a KV client, which reaches all hosts.
    fn group(&self, caller: usize) -> Option<u64> {
        self.all.get(caller.checked_sub(FIRST_CALLER)? / 3).map(|agent| agent.group)
    }

    /// Whether the caller can receive an answer from a server on side `group` of a network
    /// partition.
    pub(super) fn is_reached(&self, (caller, _): AttemptId, group: u64) -> bool {
        self.group(caller).is_none_or(|own| own == group)
    }

    /// Checks a reply at the moment when a server sends it. Returns the broken invariant, if any.
    pub(super) fn on_reply(
        &mut self,
        (caller, request): AttemptId,
        response: &Response,
        state: &State,
    ) -> Option<(&'static str, String)> {
        let asking = self.callers.get_mut(caller.checked_sub(FIRST_CALLER)?)?;
        if let (Some(doing), Response::Answer(..)) = (&mut asking.doing, response)
            && asking.request == request
        {
            let truth = ExpectedAcls::of(state);
            match doing {
                Operation::Update(expected) => *expected = Some(truth),
                // Skip consistent reads while ACLs are still off, because everybody may make those.
                // Stale reads are checked even then, since the server may merely lag.
                Operation::Use { accessor, secret, needed: Some(_), is_stale }
                    if *is_stale || truth.is_on() =>
                {
                    let index = state.index();
                    self.seen = index;
                    if truth.owner(secret).is_none() {
                        return Some(("deleted-token", format!("{accessor} at index {index}")));
                    }
                    if !truth.may_read(secret) {
                        return Some(("wrong-rights", format!("{accessor} at index {index}")));
                    }
                }
                _ => {}
            }
        }
        None
    }

    /// Checks at the end of a run that every agent's ACL replica matches `state`.
    pub(super) fn on_end(&self, state: &State) -> Option<(&'static str, String)> {
        let truth = ExpectedAcls::of(state);
        let wrong = |agent: &Agent| -> Option<Broken> {
            let rules = || self.tokens.rules.check(&agent.copy, STOP);
            self.tokens.compare(&agent.copy, &entries(&agent.copy.book), &truth).or_else(rules)
        };
        self.all.iter().find_map(wrong).map(|(_, what)| ("old-copy", what))
    }

    /// Draws 16 random bytes, and returns them with the UUID that a server derives from them.
    fn id(&mut self) -> ([u8; 16], String) {
        let a = self.draws.bits();
        let b = self.draws.bits();
        let bytes = (u128::from(a) << 64 | u128::from(b)).to_le_bytes();
        (bytes, SessionId::from_random(bytes).to_string())
    }

    /// Draws a request that uses a random token, which may already be deleted.
    fn use_token(&mut self) -> Option<(Operation, Call)> {
        let token = self.draws.pick(&self.tokens.tokens).cloned()?;
        let key = format!("t/{}", self.draws.below(3)).into();
        let is_stale = self.draws.percent(20);
        // Make some queries blocking, so that the token's permissions can change while they wait.
        let after = if self.draws.percent(30) { Some(self.seen) } else { None };
        let query =
            |query| Request::Query { query, is_stale, after, time: Duration::ZERO, ack: None };
        let (needed, request) = match self.draws.below(100) {
            0..50 => {
                let verb = Verb::Set(token.accessor.clone().into(), self.draws.bits());
                (Some(Access::Write), Request::Write(Command::Keys(vec![Op { key, verb }])))
            }
            50..85 => (Some(Access::Read), query(Query::Key(key))),
            _ => (None, manage("GET", "acl/token/self", "", "", [[0; 16]; 2])),
        };
        let is_stale = is_stale && needed == Some(Access::Read);
        let accessor = token.accessor;
        let secret = token.secret;
        let caller = Caller::new(&secret);
        Some((
            Operation::Use { accessor, secret, needed, is_stale },
            Call { caller, ..request.into() },
        ))
    }

    /// Draws the next ACL change of operator `owner`, which changes only items that it has created.
    fn change(&mut self, owner: usize) -> (Operation, Call) {
        if self.profile.has_intentions() && self.draws.percent(40) {
            return self.change_rules(owner);
        }
        let settled = |p: &&Policy| p.owner == owner && p.since.is_some() && !p.is_deleted;
        let policies: Vec<Policy> = self.tokens.policies.iter().filter(settled).cloned().collect();
        let is_own = |t: &&Token| t.owner == owner && t.since.is_some() && !t.is_deleted;
        let tokens: Vec<Token> = self.tokens.tokens.iter().filter(is_own).cloned().collect();
        let access = [Access::Read, Access::Write, Access::Write, Access::Deny];
        let access = self.draws.pick(&access).copied().unwrap_or(Access::Write);
        let policy = self.draws.pick(&policies).cloned();
        let token = self.draws.pick(&tokens).cloned();
        let (first, id) = self.id();
        let (second, secret) = self.id();
        let draw = self.draws.below(100);
        let change = match (policy, token) {
            (Some(p), _) if draw < 20 => AccessEdit::SetPolicy(Policy { access, ..p }),
            (Some(p), _) if draw < 24 => AccessEdit::DeletePolicy(p),
            (Some(p), Some(t)) if draw < 34 => AccessEdit::SetToken(Token { policy: p.id, ..t }),
            (_, Some(t)) if draw < 64 || tokens.len() >= TOKENS_PER_OPERATOR => {
                AccessEdit::DeleteToken(t)
            }
            (Some(p), _) if draw < 95 => AccessEdit::AddToken(Token {
                accessor: id,
                secret,
                owner,
                policy: p.id,
                is_deleted: false,
                since: None,
            }),
            _ => {
                AccessEdit::AddPolicy(Policy { id, owner, access, is_deleted: false, since: None })
            }
        };
        self.send(change, [first, second])
    }

    /// Draws the next change that operator `owner` makes to its intentions.
    fn change_rules(&mut self, owner: usize) -> (Operation, Call) {
        let is_settled = |d: &&Document| d.owner == owner && d.since.is_some();
        let known: Vec<Document> =
            self.tokens.rules.all.iter().filter(is_settled).cloned().collect();
        let (first, destination) = self.id();
        let (second, _) = self.id();
        let is_new = known.len() < 2;
        let picked = self.draws.pick(&known).cloned();
        let known = if is_new { None } else { picked };
        let old = known.unwrap_or(Document { destination, owner, number: 0, since: None });
        let is_deleted = old.number != 0 && self.draws.percent(20);
        let number = if is_deleted { 0 } else { self.draws.between(1, DOCUMENTS - 1) };
        self.send(AccessEdit::SetRules(Document { number, ..old }), [first, second])
    }

    fn send(&self, change: AccessEdit, random: [[u8; 16]; 2]) -> (Operation, Call) {
        let request = request(&change, random);
        (Operation::Change(Box::new(change)), Call { caller: self.client(), ..request.into() })
    }
}

fn manage(method: &str, path: &str, item: &str, body: &str, random: [[u8; 16]; 2]) -> Request {
    let mut bytes = [0; 32];
    bytes.as_chunks_mut().0.copy_from_slice(&random);
    Request::Manage(Box::new(Manage {
        method: method.into(),
        path: format!("/v1/{path}"),
        item: item.into(),
        query: Vec::new(),
        body: body.into(),
        random: bytes,
        ..Manage::default()
    }))
}

/// The request for a change. New items get their IDs from the random bytes.
fn request(change: &AccessEdit, random: [[u8; 16]; 2]) -> Request {
    let policy = |p: &Policy| {
        let access = format!("{:?}", p.access).to_lowercase();
        let rules = format!("key_prefix \"t/\" {{ policy = \"{access}\" }}");
        // Policy names must be unique, so the ID serves as the name.
        serde_json::json!({ "Name": p.id, "Rules": rules }).to_string()
    };
    let token = |t: &Token| serde_json::json!({ "Policies": [{ "ID": t.policy }] }).to_string();
    let entry;
    let (method, path, item, body) = match change {
        AccessEdit::SetRules(new) if new.number == 0 => {
            entry = format!("service-intentions/{}", new.destination);
            ("DELETE", "config/{}", &*entry, String::new())
        }
        AccessEdit::SetRules(new) => ("PUT", "config", "", new.text()),
        AccessEdit::AddPolicy(p) => ("PUT", "acl/policy", "", policy(p)),
        AccessEdit::SetPolicy(p) => ("PUT", "acl/policy/{}", &*p.id, policy(p)),
        AccessEdit::DeletePolicy(p) => ("DELETE", "acl/policy/{}", &*p.id, String::new()),
        AccessEdit::AddToken(t) => ("PUT", "acl/token", "", token(t)),
        AccessEdit::SetToken(t) => ("PUT", "acl/token/{}", &*t.accessor, token(t)),
        AccessEdit::DeleteToken(t) => ("DELETE", "acl/token/{}", &*t.accessor, String::new()),
    };
    manage(method, path, item, &body, random)
}

/// Whether a server has allowed a request. `None`: it has not decided.
fn verdict(response: &Response) -> Option<bool> {
    match response {
        Response::Written(_, Outcome::Refused(why)) => {
            Some(!why.iter().any(|(_, why)| matches!(why, Refused::Denied(_))))
        }
        Response::Written(..) | Response::Answer(..) => Some(true),
        Response::Managed(_, managed) => Some(managed.status == 200),
        Response::Denied(_) => Some(false),
        _ => None,
    }
}

impl World {
    /// Lets `caller`, one of an agent's tasks, retry its pending request or send a new one.
    pub(super) fn caller_acts(&mut self, caller: usize) {
        let (n, role) = role(caller - FIRST_CALLER);
        if role != Role::Copy && self.now >= STOP {
            return;
        }
        let pending = self.agents.callers[caller - FIRST_CALLER].pending.take();
        let Some(mut pending) = pending.or_else(|| self.next_call(caller)) else {
            return self.after(100_000, Event::Caller(caller));
        };
        let leader = self.leader_for(n);
        let asking = &mut self.agents.callers[caller - FIRST_CALLER];
        if !pending.is_in_doubt() {
            asking.sent = self.now;
        }
        let from = (caller, asking.request);
        self.send_attempt(from, &mut pending, leader);
        self.agents.callers[caller - FIRST_CALLER].pending = Some(pending);
    }

    /// Begins the next request of a caller. `None`: there is no token to use yet.
    fn next_call(&mut self, caller: usize) -> Option<PendingRequest> {
        let (n, role) = role(caller - FIRST_CALLER);
        let agents = &mut self.agents;
        let (doing, call) = match role {
            Role::Copy => {
                let has_waited = agents.callers[caller - FIRST_CALLER].has_waited;
                if agents.draws.percent(2) && self.now < RECOVERED {
                    agents.all[n].restart();
                    // The agent authorizes with its saved replica until a server answers, so check
                    // that replica too.
                    let broken = agents.tokens.rules.check(&agents.all[n].copy, 0);
                    if let Some((rule, what)) = broken {
                        self.checks.fail(rule, format!("agent {n} after a restart: {what}"));
                    }
                }
                agents.all[n].ask(has_waited)
            }
            Role::User => agents.use_token()?,
            Role::Operator => agents.change(n),
        };
        if let Operation::Change(change) = &doing {
            agents.tokens.begin(change);
        }
        agents.callers[caller - FIRST_CALLER].doing = Some(doing);
        // Once fault injection has ended, use the longer timeout. Otherwise a quick retry would
        // hide that a server failed to wake a blocking query.
        let timeout = if self.now < RECOVERED { BLOCKING_TIMEOUT } else { ATTEMPT_TIMEOUT };
        let ids = &agents.all[n].write_ids;
        Some(PendingRequest::new(self.now, ids, call.caller, call.request, timeout))
    }

    /// Picks the server that `agent` takes for the leader: usually the reachable leader, sometimes
    /// a random reachable server, to simulate outdated knowledge.
    fn leader_for(&mut self, agent: usize) -> Option<usize> {
        let group = self.agents.all[agent].group;
        let is_reached = |n: &usize| self.groups[*n] == group && self.hosts[*n].server.is_some();
        let hosts: Vec<usize> = (0..self.hosts.len()).filter(is_reached).collect();
        let leading = hosts.iter().filter(|n| self.hosts[**n].leads());
        let term = |n: &&usize| self.hosts[**n].replica().map_or(0, |replica| replica.term());
        let leader = leading.max_by_key(term).copied();
        match self.agents.draws.percent(85) {
            true if leader.is_some() => leader,
            _ => self.agents.draws.pick(&hosts).copied(),
        }
    }

    /// Handles a server's answer to an agent's request, or its timeout (`None`), and schedules the
    /// next request.
    pub(super) fn caller_hears(&mut self, (caller, request): AttemptId, answer: Option<Response>) {
        let (n, role) = role(caller - FIRST_CALLER);
        let agents = &mut self.agents;
        let asking = &mut agents.callers[caller - FIRST_CALLER];
        if asking.request != request {
            return;
        }
        asking.request += 1;
        let sent = asking.sent;
        let now = self.now;
        // There is no pending request if a recovery from quorum loss has discarded it.
        let pending = asking.pending.as_mut();
        let Some(completion) = pending.and_then(|p| p.on_answer(now, answer, &mut agents.draws))
        else {
            return self.after(RETRY_INTERVAL, Event::Caller(caller));
        };
        asking.pending = None;
        asking.has_waited = matches!(completion, Completion::TimedOut);
        let broken = match (asking.doing.take(), completion) {
            (
                Some(Operation::Update(Some(truth))),
                Completion::Answered(Response::Answer(index, answer)),
            ) => {
                let wrong = agents.update(n, index, answer, &truth);
                wrong.or_else(|| agents.tokens.rules.check(&agents.all[n].copy, sent))
            }
            (
                Some(Operation::Use { accessor, needed, is_stale, .. }),
                Completion::Answered(answer),
            ) => {
                let verdict = if is_stale { None } else { verdict(&answer) };
                verdict.and_then(|v| agents.tokens.check(sent, &accessor, needed, v))
            }
            (Some(Operation::Change(change)), completion) => {
                agents.changed(now, *change, completion)
            }
            _ => None,
        };
        if let Some((rule, what)) = broken {
            self.checks.fail(rule, format!("agent {n}: {what}"));
        }
        let pause = match role {
            Role::Copy => ACL_POLL_INTERVAL.as_micros() as u64,
            _ => self.agents.draws.between(20_000, 200_000),
        };
        self.after(pause, Event::Caller(caller));
    }

    /// Compares the agents' ACL replicas with the state of the most up-to-date server.
    pub(super) fn check_copies(&mut self) {
        let newest =
            self.hosts.iter().filter_map(StoreHost::replica).max_by_key(|r| r.state().index());
        let broken = newest.and_then(|replica| self.agents.on_end(replica.state()));
        if let Some((rule, what)) = broken {
            self.checks.fail(rule, what);
        }
    }
}

impl Agents {
    /// Applies an answer to the ACL replica of agent `n`, and checks the result against `truth`.
    fn update(
        &mut self,
        n: usize,
        index: u64,
        answer: Answer,
        truth: &ExpectedAcls,
    ) -> Option<Broken> {
        let Answer::Access { is_whole, records } = answer else {
            return Some(("wrong-answer", format!("{answer:?} to an agent")));
        };
        let Agent { copy, saved, is_confirmed, .. } = &mut self.all[n];
        if copy.confirmed.is_some() && index < copy.index {
            return Some(("older-copy", format!("{index} after {}", copy.index)));
        }
        copy.update(DATACENTER, index, is_whole, records, UNIX_EPOCH);
        *is_confirmed = true;
        let entries = entries(&copy.book);
        let wrong = self.tokens.compare(copy, &entries, truth);
        if self.draws.percent(50) {
            *saved = (index, entries);
        }
        wrong
    }

    /// Updates the expected ACLs with the result of an operator's change. Returns any broken
    /// invariant.
    fn changed(&mut self, now: u64, change: AccessEdit, completion: Completion) -> Option<Broken> {
        match completion {
            Completion::Answered(Response::Managed(_, managed)) if managed.status == 200 => {
                self.tokens.finish(now, change);
            }
            // Status 401 means that ACLs are not enabled yet, so the change had no effect.
            Completion::Answered(Response::Managed(_, managed)) if managed.status == 401 => {
                self.tokens.take_back(now, &change);
            }
            Completion::Refused | Completion::Answered(Response::Upgrade(_)) => {
                self.tokens.take_back(now, &change)
            }
            // The change may have been applied or not, so the model keeps the item marked as
            // uncertain.
            Completion::InDoubt | Completion::TimedOut => {}
            Completion::Answered(other) => {
                let what = match &other {
                    Response::Managed(_, managed) => managed.body.clone(),
                    other => format!("{other:?}"),
                };
                return Some(("refused-change", format!("{change:?}: {what}")));
            }
        }
        None
    }
}

impl Agent {
    fn new(number: usize) -> Self {
        let write_ids = Arc::new(WriteIds::new((FIRST_CALLER + number) as u64));
        Self {
            write_ids,
            copy: AclReplica::default(),
            is_confirmed: false,
            saved: (0, Vec::new()),
            group: 0,
        }
    }

    /// Builds the query for the next update of the agent's ACL replica.
    fn ask(&self, has_waited: bool) -> (Operation, Call) {
        let (query, options) = next_acl_query(&self.copy, self.is_confirmed);
        let (request, _) =
            if has_waited { options.after_timeout() } else { options }.request(query);
        (Operation::Update(None), request.into())
    }

    /// Simulates a restart of the agent: its ACL replica falls back to the copy saved on disk.
    fn restart(&mut self) {
        self.is_confirmed = false;
        self.copy = AclReplica { index: self.saved.0, ..AclReplica::default() };
        self.saved.1.iter().for_each(|(key, value)| self.copy.book.set(key, value));
    }
}
