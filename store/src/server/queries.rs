//! Reads the state for clients, in two stages. The first checks the ACLs, and needs the whole
//! server. The second, a [`Reading`], needs only the state, so that a job can take it over if it is
//! large.

use std::{cell::Cell, sync::Arc};

use super::{
    Client, Response, Server,
    access::hide,
    acl_changes::AclUpdate,
    answer_size::excess,
    plans::{Planner, Unplanned},
    transactions::{Unmeasured, keys_in},
    waiting::Waiting,
};
use crate::{
    access::{Access, Kind, Sender, Who},
    manage::{self, Manage, Plan},
    state::{Answer, Found, Op, Outcome, Query, Servers, State, Topic},
};

/// A client that reads the state.
pub(super) enum Reader<C> {
    Query(Waiting<Client<C>>),
    /// See [`Server::request_backup`].
    Backup(Client<C>),
    Manage(Unplanned<C>),
    Transaction(Unmeasured<C>),
    /// An applied transaction, with its [`Reading::Hide`] until a job takes that.
    Applied(Client<C>, Option<Box<Reading>>),
}

impl<C> Reader<C> {
    pub(super) const fn client(&self) -> &Client<C> {
        match self {
            Self::Query(Waiting { client, .. })
            | Self::Backup(client)
            | Self::Manage(Unplanned { client, .. })
            | Self::Transaction(Unmeasured { client, .. })
            | Self::Applied(client, _) => client,
        }
    }

    fn into_client(self) -> Client<C> {
        match self {
            Self::Query(Waiting { client, .. })
            | Self::Backup(client)
            | Self::Manage(Unplanned { client, .. })
            | Self::Transaction(Unmeasured { client, .. })
            | Self::Applied(client, _) => client,
        }
    }

    /// The room that a write takes in the window of the server's backlog. `None` for a read.
    pub(super) fn weight(&self) -> Option<usize> {
        match self {
            Self::Query(_) | Self::Backup(_) => None,
            Self::Manage(unplanned) => unplanned.request.weight(),
            Self::Transaction(unmeasured) => unmeasured.call.weight(),
            Self::Applied(..) => Some(0),
        }
    }
}

/// What remains to be done for a permitted reader.
pub(super) enum Reading {
    /// The response does not depend on the size of the data, and is ready.
    Done(Response),
    /// The query goes on waiting for a change.
    Unchanged,
    /// Answers `query` if its result has changed after the index `after`.
    Query { query: Query, who: Who, after: u64 },
    /// Copies the state for a backup that lists these servers.
    Backup(Servers),
    /// Collects the records for an agent's ACL replica, which then has this version.
    Acls(u64, AclUpdate),
    /// Runs the handler of a management request.
    Plan(Box<Planner>, Arc<Manage>),
    /// Finds out whether a write transaction would read too much.
    Measure(Who, Vec<Op>),
    /// Filters the results of the transaction that was applied at `index`.
    Hide { who: Who, index: u64, found: Vec<Found> },
}

/// The result of a [`Reading`].
pub(super) enum ReadingResult {
    Response(Response),
    /// The query has to wait for a change.
    Unchanged,
    Plan(Who, Plan),
    /// The transaction may enter the log.
    Fits(Who),
}

impl Reading {
    /// About how many records [`Reading::run`] visits. Counting stops above `limit`.
    pub(super) fn cost(&self, state: &State, limit: usize) -> usize {
        match self {
            Self::Done(_) | Self::Unchanged => 0,
            Self::Query { query, .. } => state.cost_of_query(query, limit),
            Self::Backup(_) => state.records(),
            Self::Acls(_, update) => update.cost(state, limit),
            Self::Plan(_, request) => manage::cost(state, request, limit),
            Self::Measure(_, ops) => state.cost_of_transaction(ops, limit),
            Self::Hide { found, .. } => keys_in(found),
        }
    }

    /// Whether [`Reading::cost`] counts records one by one, and so is work itself.
    pub(super) fn estimate_visits_records(&self) -> bool {
        match self {
            Self::Done(_) | Self::Unchanged | Self::Backup(_) => false,
            Self::Plan(_, request) => manage::estimate_visits_records(request),
            Self::Query { .. } | Self::Acls(..) | Self::Measure(..) | Self::Hide { .. } => true,
        }
    }

    pub(super) fn run(self, state: &State) -> ReadingResult {
        let response = match self {
            Self::Done(response) => response,
            Self::Unchanged => return ReadingResult::Unchanged,
            Self::Query { query, who, after } => {
                match index_of_news(state, &query.topic(), after) {
                    Some(index) => visible(&who, state, &query, index),
                    None => return ReadingResult::Unchanged,
                }
            }
            Self::Backup(servers) => {
                let copy = Box::new(state.public().with_servers(servers));
                Response::Answer(state.index_of(&Topic::All), Answer::Copy(copy))
            }
            Self::Acls(version, update) => Response::Answer(version, update.answer(state)),
            Self::Plan(planner, request) => {
                let plan = manage::plan(&planner.context(state), &request);
                return ReadingResult::Plan(planner.who, plan);
            }
            Self::Measure(who, ops) => match excess(&who, state, &ops) {
                Some(excess) => Response::Written(state.index(), Outcome::Refused(vec![excess])),
                None => return ReadingResult::Fits(who),
            },
            Self::Hide { who, index, mut found } => {
                hide(&who, &mut found);
                Response::Written(index, Outcome::Found(found))
            }
        };
        ReadingResult::Response(response)
    }
}

/// The index of `topic`, unless a client that knows the index `after` has to wait.
fn index_of_news(state: &State, topic: &Topic, after: u64) -> Option<u64> {
    let index = state.index_of(topic);
    // If the client's index is ahead of the leader's, it comes from another cluster, so do not
    // block.
    (index > after || after > state.client_index()).then_some(index)
}

/// Answers a query, without the items that `who` may not read. `index` becomes the response's
/// index.
fn visible(who: &Who, state: &State, query: &Query, index: u64) -> Response {
    let has_hidden = Cell::new(false);
    let sees = |kind, name: &str| {
        let sees = who.may(kind, name, Access::Read);
        has_hidden.set(has_hidden.get() || !sees);
        sees
    };
    let mut answer = match query {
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

impl<C> Server<C> {
    /// Answers a query, or lets it wait until the answer has changed.
    pub(super) fn answer(&mut self, waiting: Waiting<Client<C>>) {
        self.read_or_defer(Reader::Query(waiting));
    }

    /// Replies with an [`Answer::Copy`] of this server's state. This bypasses ACLs, so it is
    /// deliberately not a request that an agent could send.
    pub fn request_backup(&mut self, client: C) {
        let client =
            Client { handle: client, sender: Sender::SERVER, plans: 0, claims: Vec::new() };
        self.read_or_defer(Reader::Backup(client));
    }

    /// Decides what a reader gets. The result holds only until the state changes.
    pub(super) fn reading_for(&mut self, reader: &mut Reader<C>) -> Reading {
        match (reader, self.replica()) {
            (Reader::Query(waiting), _) => self.check_query(waiting).unwrap_or_else(Reading::Done),
            (Reader::Backup(_), Some(replica)) => Reading::Backup(replica.servers_with_disks()),
            (Reader::Backup(_), None) => Reading::Done(Response::NotLeader),
            (Reader::Manage(unplanned), _) => {
                self.check_unplanned(unplanned).unwrap_or_else(Reading::Done)
            }
            (Reader::Transaction(unmeasured), _) => self.check_unmeasured(unmeasured),
            (Reader::Applied(_, reading), _) => {
                reading.take().map_or(Reading::Done(Response::Unknown), |reading| *reading)
            }
        }
    }

    fn check_query(&mut self, waiting: &Waiting<Client<C>>) -> Result<Reading, Response> {
        let Waiting { ref query, is_stale, after, .. } = *waiting;
        // Refuse a stale read if the cluster has ACLs enabled but this server has not applied that
        // yet, because it would answer without checking the token.
        if is_stale && self.is_controlled() && !self.ledger.acls.is_on() {
            return Err(Response::NotLeader);
        }
        // A token may have been deleted or changed while its query waited.
        let who = self.permit_query(&waiting.caller, &waiting.client.sender, query)?;
        let knows_all = !is_stale || self.is_current();
        let replica = self.replica().ok_or(Response::NotLeader)?;
        let state = replica.state();
        let version = self.ledger.version();
        Ok(match query {
            // If an agent's ACL version differs from the leader's, it needs an update. That
            // includes a higher version, which must be from a lost Raft log.
            Query::Access(_) if !is_stale && version == after => Reading::Unchanged,
            Query::Access(_) if is_stale && !self.ledger.is_newer_than(after) => Reading::Unchanged,
            Query::Access(known) => Reading::Acls(version, self.ledger.after(*known)),
            // The client's index is ahead of this server, which may just lag. Send the client to
            // the leader. Without a leader nothing changes, so the query waits.
            _ if after > state.client_index() && !knows_all => match replica.leader() {
                Some(_) => return Err(Response::NotLeader),
                None => Reading::Unchanged,
            },
            Query::Snapshot => match index_of_news(state, &Topic::All, after) {
                Some(_) => Reading::Backup(replica.servers_with_disks()),
                None => Reading::Unchanged,
            },
            _ => Reading::Query { query: query.clone(), who, after },
        })
    }

    /// Passes on the result of [`Reading::run`]. The state must still be the one that was read, or
    /// a query that begins to wait would have missed a change.
    pub(super) fn finish_reading(&mut self, reader: Reader<C>, result: ReadingResult) {
        match (reader, result) {
            (reader, ReadingResult::Response(response)) => {
                self.reply(reader.into_client(), response)
            }
            (Reader::Query(waiting), ReadingResult::Unchanged) => {
                let Some(state) = self.state() else { return };
                let topic = state.waking_topic(&waiting.query);
                self.waiting.add(topic, waiting);
            }
            (Reader::Manage(unplanned), ReadingResult::Plan(who, plan)) => {
                self.carry_out_plan(unplanned, &who, plan);
            }
            (Reader::Transaction(unmeasured), ReadingResult::Fits(who)) => {
                self.carry_out_measured(unmeasured, who);
            }
            _ => debug_assert!(false, "a reader has got the result of another kind of reader"),
        }
    }
}
