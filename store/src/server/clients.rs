//! Handles the requests of clients: checks them, passes them to the replica, and answers them.

use super::{
    Call, Client, Output, Pending, Request, Response, Server, backlog::weight_of, waiting::Waiting,
};
use crate::{
    access::Who,
    manage,
    replica::{Ack, Position, Presence, Refusal, Replica, Reply, Ticket},
    state::{Command, Outcome, State},
};

/// Maximum number of times that one management request is planned. It is high because only one of
/// the writers of a record succeeds in each round, as when many hosts redeem one invitation.
const MAX_PLANS: u32 = 1024;

impl<C> Server<C> {
    pub(super) fn reply(&mut self, client: Client<C>, mut response: Response) {
        // Convert the Raft index to the index that clients see, which is higher after an import
        // from Consul. Agents compare it with the indexes of keys, and send it back with a retry.
        if let Response::Written(index, _) | Response::Managed(index, _) = &mut response {
            *index += self.state().map_or(0, State::index_offset);
        }
        self.outputs.push_back(Output::Reply(client.handle, response));
    }

    /// Whether gossip shows no quorum, even if the servers that Raft hears count as alive.
    fn lacks_quorum(&self) -> bool {
        if self.obstacle.is_none() {
            return false;
        }
        let mut members = self.members.clone();
        for node in self.replica().map(Replica::falsely_failed).unwrap_or_default() {
            members.all.entry(node).and_modify(|member| member.presence = Presence::Alive);
        }
        members.obstacle().is_some()
    }

    /// Handles a request that is new, retried or was postponed.
    pub(super) fn handle(&mut self, mut call: Call, client: Client<C>) {
        // Without a quorum, refuse immediately: a leader would step down soon anyway.
        let is_alone = call.request.needs_others() && self.lacks_quorum();
        if is_alone || self.replica().is_none() {
            return self.reply(client, Response::NotLeader);
        }
        if let Request::Write(Command::Keys(ops)) = &call.request
            && self.replica().is_some_and(|replica| replica.is_free_soon(ops))
        {
            return self.postponed.push((call, client));
        }
        self.learn();
        if let Request::Manage(request) = &mut call.request {
            request.attempt = call.attempt;
        }
        // The ACLs of queries and management requests are checked later, once the state is up to
        // date.
        if matches!(call.request, Request::Query { .. } | Request::Manage(_)) {
            return self.carry_out_request(call, Who::default(), client);
        }
        let permitted = self.permit(&call, &client.sender);
        // A new leader, or a deposed one that does not know it yet, may lack the latest tokens. So
        // a linearizable read precedes any refusal, and any decision of a leader that has not
        // caught up.
        let needs_leader =
            matches!(call.request, Request::Write(_) | Request::Renew(_) | Request::Remove(_));
        // An outdated state could also refuse a write because it still shows a live migration from
        // Consul that has ended.
        let is_migrating = self.state().is_some_and(State::is_migrating);
        let may_refuse = self.is_controlled() || is_migrating;
        if needs_leader && may_refuse && (permitted.is_err() || !self.is_current()) {
            return self.await_read(Pending::Authorize(client, Box::new(call)), None);
        }
        self.carry_out_if(permitted, call, client);
    }

    fn carry_out_if(&mut self, permitted: Result<Who, Response>, call: Call, client: Client<C>) {
        match permitted {
            Ok(who) => self.measure(call, who, client),
            Err(refusal) => self.reply(client, refusal),
        }
    }

    pub(super) fn carry_out_permitted(&mut self, call: Call, who: Who, client: Client<C>) {
        match &call.request {
            Request::Write(Command::End { sessions, .. }) => {
                // Delete the sessions' prepared queries first, so that no client finds them after
                // it has seen a session end.
                let ops = self.ended_queries(sessions);
                if let Some(replica) = self.running() {
                    replica.write_own(ops);
                }
            }
            Request::Write(Command::Restore { is_last: true, .. }) => self.remember_hosts(),
            _ => {}
        }
        match self.check_quotas(&call.request) {
            Ok(()) => self.carry_out_request(call, who, client),
            Err(refusal) => self.reply(client, refusal),
        }
    }

    fn check_quotas(&self, request: &Request) -> Result<(), Response> {
        let leader = self.replica().filter(|replica| replica.is_leader());
        let Some(leader) = leader else { return Ok(()) };
        let Request::Write(command) = request else { return Ok(()) };
        let checked = self.control.quotas.check(leader.state(), command);
        checked.map_err(|e| Response::Denied(e.to_string()))
    }

    pub(super) fn leads_in(&self, term: u64) -> bool {
        self.replica().is_some_and(|replica| replica.is_leader() && replica.term() == term)
    }

    /// Whether this server leads, and its state has all writes that earlier leaders have answered.
    pub(super) fn is_current(&mut self) -> bool {
        let Some(replica) = self.replica().filter(|replica| replica.is_serving()) else {
            return false;
        };
        let term = replica.term();
        let applied = replica.state().index();
        if self.led_from.term != term {
            self.led_from = Position { term, index: replica.committed() };
        }
        applied >= self.led_from.index
    }

    fn carry_out_request(
        &mut self,
        Call { request, caller, attempt }: Call,
        who: Who,
        client: Client<C>,
    ) {
        let is_late = attempt.is_some_and(|attempt| !self.counts(&attempt));
        self.finish_recovery();
        let has_problem = self.disk_problem();
        let newest_term = self.members.leads.values().map(|lead| lead.term).max().unwrap_or(0);
        let recovery = if request == Request::Recover { self.random() } else { 0 };
        let wall = self.clock;
        let monotonic = self.monotonic;
        let Some(replica) = self.running() else { return };
        let response = match request {
            Request::Query { query, is_stale, after, ack, .. } => {
                let after = after.unwrap_or(0);
                let waiting = Waiting { query, is_stale, after, caller, client };
                if is_stale && replica.state().index() > 0 {
                    return self.answer(waiting);
                }
                return self.await_read(Pending::Read(waiting), ack);
            }
            Request::Write(_) if is_late => Response::NotLeader,
            Request::Write(_) if let Some(problem) = has_problem => {
                let others_can = !replica.is_serving() || replica.disk_failed();
                if others_can { Response::NotLeader } else { Response::Disk(problem) }
            }
            Request::Write(mut command) => {
                command.set_time(replica.set_clocks(wall, monotonic));
                replica.prepare(&mut command, wall);
                let author = self.author(&who, &client.sender);
                let pending = Pending::Write(client, who, weight_of(&command));
                return self.await_change(pending, &command, &author);
            }
            Request::Renew(session) => {
                let renew = |replica: &mut Replica, ticket| replica.renew(ticket, session);
                return self.await_replica(Pending::Renew(client), renew);
            }
            Request::Remove(_) if !replica.is_serving() => Response::NotLeader,
            Request::Remove(node) if node == replica.identity().node => {
                // A leader does not remove itself. It steps down, and the client retries at the
                // next leader.
                replica.hand_over(None);
                Response::NotLeader
            }
            Request::Remove(node) => {
                let servers = replica.state().servers().iter().filter(|(_, s)| s.node == node);
                let servers: Vec<u64> = servers.map(|(id, _)| id).collect();
                let author = self.author(&who, &client.sender);
                if let Some(replica) = self.running() {
                    servers.into_iter().for_each(|id| replica.remove_server_as(id, author.clone()));
                }
                Response::Done
            }
            Request::Leave => return self.leave(client),
            Request::Retire => return self.retire(client),
            Request::LogEnd => Response::LogEnd(replica.on_disk()),
            Request::Manage(request) => {
                return self.await_read(Pending::Plan(client, caller, request.into()), None);
            }
            Request::Recover if replica.term() == 0 => Response::NotLeader,
            Request::Recover if replica.is_restoring() => {
                return self.postponed.push((Call { request, caller, attempt }, client));
            }
            Request::Recover => {
                replica.recover(recovery, newest_term);
                Response::Done
            }
        };
        self.reply(client, response);
    }

    /// Whether this departing server was just elected, and should keep leading for a moment.
    /// Otherwise two departing servers would pass leadership back and forth, and neither would
    /// remove the other.
    fn keeps_lead(&mut self) -> bool {
        let Some(replica) = self.replica() else { return false };
        let term = replica.term();
        let is_new = replica.is_new_leader();
        *self.stops_since.get_or_insert(term) < term && is_new
    }

    fn leave(&mut self, client: Client<C>) {
        if !self.keeps_lead()
            && let Some(replica) = self.running()
        {
            replica.hand_over_to_leave();
        }
        self.is_leaving = true;
        self.reply(client, Response::Done);
    }

    /// Transfers leadership before a shutdown. Answers `Busy` until the transfer is over and only
    /// reads are pending, and then `Done`.
    fn retire(&mut self, client: Client<C>) {
        let keeps_lead = self.keeps_lead();
        let replica = self.running().filter(|replica| replica.is_serving());
        let leads = keeps_lead || replica.is_some_and(|replica| replica.hand_over(None));
        let is_read = |waiting: &Pending<Client<C>>| matches!(waiting, Pending::Read(_));
        let is_needed = leads || self.jobs.has_writes() || !self.requests.values().all(is_read);
        self.reply(client, if is_needed { Response::Busy } else { Response::Done });
    }

    /// Submits a read or write to the replica, and keeps the request pending until
    /// [`Server::on_reply`] gets the reply.
    pub(super) fn await_replica(
        &mut self,
        pending: Pending<Client<C>>,
        ask: impl Fn(&mut Replica, Ticket),
    ) {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        if let Some(replica) = self.running() {
            ask(replica, ticket);
        }
        if let Some(weight) = pending.weight() {
            self.backlog.begin(weight);
        }
        self.requests.insert(ticket, pending);
    }

    fn await_read(&mut self, pending: Pending<Client<C>>, ack: Option<Ack>) {
        self.await_replica(pending, |replica, ticket| replica.confirm_read(ticket, ack));
    }

    pub(super) fn await_write(&mut self, pending: Pending<Client<C>>, command: &Command) {
        self.await_replica(pending, |replica, ticket| replica.propose(ticket, command));
    }

    /// Answers the blocking queries whose results have changed. If this server no longer leads, it
    /// refuses those that need a leader. Returns whether any output is now queued.
    pub(super) fn answer_waiting(&mut self) -> bool {
        let Some(is_serving) = self.replica().map(Replica::is_serving) else { return false };
        self.learn();
        let changes = std::mem::take(&mut self.changes);
        for waiting in self.waiting.wake(&changes) {
            self.answer(waiting);
        }
        self.answer_watchers(is_serving);
        if !is_serving {
            for waiting in self.waiting.take_consistent() {
                self.reply(waiting.client, Response::NotLeader);
            }
        }
        !self.outputs.is_empty()
    }

    /// Forgets the queries of clients that no longer wait.
    pub fn forget_clients(&mut self, has_gone: impl Fn(&C) -> bool) {
        self.waiting.take_all(|waiting| has_gone(&waiting.client.handle));
        self.forget_readers(&has_gone);
        self.watchers.forget(|client| has_gone(&client.handle));
    }

    pub(super) fn on_reply(&mut self, ticket: Ticket, reply: Reply) {
        let Some(pending) = self.requests.remove(&ticket) else {
            debug_assert!(false, "{ticket:?} was answered twice, or never asked");
            return;
        };
        if let Some(weight) = pending.weight() {
            self.backlog.finish(self.uptime(), weight);
        }
        let (client, response) = match (pending, reply) {
            (Pending::Read(waiting), Reply::Current) => {
                self.learn();
                return self.answer(waiting);
            }
            (Pending::Authorize(client, call), Reply::Current) => {
                self.learn();
                let permitted = self.permit(&call, &client.sender);
                return self.carry_out_if(permitted, *call, client);
            }
            (Pending::Repeat(client, call), Reply::Current) => return self.repeat(*call, client),
            // The state is now up to date, so evaluate the management request. If its write was
            // refused, evaluate it again: a concurrent write has changed a record that it had read.
            (Pending::Plan(mut client, caller, request), Reply::Current | Reply::Applied(..))
            | (
                Pending::Manage(mut client, caller, request, _),
                Reply::Applied(_, Outcome::Refused(_)),
            ) => {
                if client.plans < MAX_PLANS {
                    client.plans += 1;
                    return self.manage(client, caller, request);
                }
                (client, Response::Busy)
            }
            (
                Pending::Read(Waiting { client, .. })
                | Pending::Authorize(client, _)
                | Pending::Repeat(client, _)
                | Pending::Plan(client, ..),
                _,
            ) => (client, Response::NotLeader),
            (Pending::Manage(client, caller, _, then), Reply::Applied(..)) => {
                self.learn();
                let Some(state) = self.state() else { return };
                let who = self.who(&caller).unwrap_or_default();
                let planner = self.planner(who, &caller, &client.sender);
                let managed = manage::finish(&planner.context(state), &then);
                (client, Response::Managed(state.index(), managed))
            }
            (Pending::Write(client, who, _), Reply::Applied(index, outcome)) => {
                return self.answer_write(client, who, index, outcome);
            }
            (
                Pending::Renew(client) | Pending::Write(client, ..) | Pending::Manage(client, ..),
                reply,
            ) => (client, unfinished(reply)),
        };
        self.reply(client, response);
    }
}

/// The answer to a write that was not applied, or to the renewal of a session.
fn unfinished(reply: Reply) -> Response {
    match reply {
        Reply::Unknown => Response::Unknown,
        Reply::Outdated(servers) => Response::Upgrade(servers),
        Reply::Refused(Refusal::NotLeader) => Response::NotLeader,
        Reply::Refused(Refusal::Busy) => Response::Busy,
        Reply::Refused(Refusal::SessionEnds) => Response::SessionEnds,
        Reply::Applied(..) | Reply::Current => Response::Done,
    }
}
