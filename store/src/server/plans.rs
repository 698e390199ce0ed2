//! Management requests, such as those for ACLs or config entries.
//!
//! A handler reads only the state and a [`Planner`], so a job can run it. The server carries out
//! the plan before it applies another entry. A plan from a job is therefore as fresh as one that
//! the server has made itself, and its check-and-set conditions guard it in the same way.

use std::sync::Arc;

use super::{
    Attempt, Call, Client, Lifecycle, Pending, Request, Response, Server,
    queries::{Reader, Reading},
};
use crate::{
    access::{AclState, Caller, Sender, Who},
    journal::Author,
    manage::{
        self, Manage, Plan, PlanContext, ReplicationStatus,
        ops::{EnrollHost, Subject},
    },
    replica::Replica,
    state::{Command, State},
    versions::IMPORTS,
};

/// A management request that waits for its plan.
pub(super) struct Unplanned<C> {
    pub(super) client: Client<C>,
    caller: Caller,
    pub(super) request: Arc<Manage>,
    /// The term in which the state was known to be up to date.
    term: u64,
}

/// Owns what a [`PlanContext`] borrows, except for the state.
pub(super) struct Planner {
    acls: Arc<AclState>,
    pub(super) who: Who,
    caller: Caller,
    sender: Sender,
    now: u64,
    reset: Option<u64>,
    primary: Option<String>,
    replication: ReplicationStatus,
    cluster_id: Option<String>,
    has_old_server: bool,
}

impl Planner {
    pub(super) fn context<'a>(&'a self, state: &'a State) -> PlanContext<'a> {
        PlanContext {
            state,
            acls: &self.acls,
            who: &self.who,
            secret: self.caller.secret(),
            sender: &self.sender,
            now: self.now,
            reset: self.reset,
            primary: self.primary.as_deref(),
            replication: &self.replication,
            cluster_id: self.cluster_id.as_deref(),
            has_old_server: self.has_old_server,
        }
    }
}

impl<C> Server<C> {
    /// Collects what the handler of a management request may read. Drop the result before the state
    /// changes, because the ACLs cannot be updated while it shares them.
    pub(super) fn planner(&self, who: Who, caller: &Caller, sender: &Sender) -> Planner {
        let has_old = |r: &Replica| r.state().is_migrating() && !r.outdated(IMPORTS).is_empty();
        let linked = || Some(manage::ops::Link::read(self.state()?)?.primary);
        Planner {
            acls: Arc::clone(&self.ledger.acls),
            who,
            caller: caller.clone(),
            sender: sender.clone(),
            now: self.clock,
            reset: self.reset,
            primary: self.control.primary.clone().or_else(linked),
            replication: self.replication.clone(),
            cluster_id: self.control.cluster_id.clone(),
            has_old_server: self.replica().is_some_and(has_old),
        }
    }

    /// Handles a management request. All earlier writes must be applied by now.
    pub(super) fn manage(&mut self, client: Client<C>, caller: Caller, request: Arc<Manage>) {
        self.learn();
        if let Err(refusal) = self.who(&caller) {
            return self.reply(client, refusal);
        }
        if request.is_about(Subject::Acls) && self.is_turning_on() {
            let command = Command::Own(Vec::new());
            let outdated = self.running().map(|r| r.outdated_for(&command)).unwrap_or_default();
            // The configuration enables ACLs, but that is not in the Raft log yet. `NotLeader`
            // makes the agent retry, and by then it usually is.
            let response = match outdated.is_empty() {
                true => Response::NotLeader,
                false => Response::Upgrade(outdated),
            };
            return self.reply(client, response);
        }
        if let Some(news) = &request.news
            && request.is_about(Subject::Acls)
        {
            self.replication.note(news, self.clock);
        }
        // Delete the prepared queries of ended sessions first, so that this request can reuse their
        // names.
        let needs_names = request.is_about(Subject::Queries) && !request.is_read();
        let ended = if needs_names { self.ended_queries(&[]) } else { Vec::new() };
        if !ended.is_empty() && self.disk_problem().is_none() {
            return self.await_write(Pending::Plan(client, caller, request), &Command::Own(ended));
        }
        let term = self.replica().map_or(0, Replica::term);
        self.read_or_defer(Reader::Manage(Unplanned { client, caller, request, term }));
    }

    /// Checks the token again, because it may have changed while the request waited for a job.
    pub(super) fn check_unplanned(&self, unplanned: &Unplanned<C>) -> Result<Reading, Response> {
        let Unplanned { client, caller, request, .. } = unplanned;
        let planner = self.planner(self.who(caller)?, caller, &client.sender);
        Ok(Reading::Plan(Box::new(planner), Arc::clone(request)))
    }

    /// Answers a management request, or proposes its writes.
    pub(super) fn carry_out_plan(&mut self, unplanned: Unplanned<C>, who: &Who, plan: Plan) {
        let Unplanned { mut client, caller, request, term } = unplanned;
        let Some(index) = self.state().map(State::index) else { return };
        let is_deposed = !self.leads_in(term);
        let is_late = request.attempt.is_some_and(|attempt| !self.counts(&attempt));
        let response = match (plan, self.disk_problem()) {
            (Plan::Answer(managed), _) => Response::Managed(index, managed),
            (Plan::Ask(question), _) => Response::Ask(question),
            // Do not forward a retry: the primary datacenter cannot tell whether it has applied an
            // earlier attempt.
            (Plan::Pass(_), _) if request.attempt.is_some_and(|attempt| attempt.doubts > 0) => {
                Response::Unknown
            }
            (Plan::Pass(datacenter), _) => Response::AskPrimary(datacenter),
            (Plan::Watch(selection), _) => return self.watch(client, caller, selection),
            (Plan::HandOver(_), _) if is_deposed => Response::NotLeader,
            (Plan::HandOver(to), _) => {
                let is_begun = self.running().is_some_and(|replica| replica.hand_over(to));
                Response::Managed(index, manage::handed_over(is_begun))
            }
            (Plan::Write(..), Some(problem)) => Response::Disk(problem),
            (Plan::Write(..), None) if is_late || is_deposed => Response::NotLeader,
            (Plan::Write(mut ops, then), None) => {
                if request.is_privileged() {
                    client.claims = self.claims.add_for_request(&ops);
                } else if let Lifecycle::Running(replica) = &self.lifecycle
                    && self.claims.cover(replica.state(), &ops)
                {
                    let attempt = request.attempt;
                    let request = Request::Manage(Box::new(Arc::unwrap_or_clone(request)));
                    return self.postponed.push((Call { request, caller, attempt }, client));
                }
                if let Some(Attempt { name, .. }) = request.attempt {
                    ops.push(name.to_op(&serde_json::to_string(&then).unwrap_or_default()));
                }
                let mut author = self.author(who, &client.sender);
                if let Some(id) = EnrollHost::invitation(&request, &ops) {
                    author = Author::invitation(id, author.host);
                }
                let pending = Pending::Manage(client, caller, request, then);
                return self.await_change(pending, &Command::Own(ops), &author);
            }
        };
        self.reply(client, response);
    }
}
