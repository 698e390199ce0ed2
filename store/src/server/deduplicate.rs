//! Repeated writes: whatever happens to leaders, each one is carried out once.
//!
//! An agent that does not know the outcome of a write sends it again, to the next leader or the
//! same one. The leader holds the retry until its whole log is applied, and then looks up whether
//! the write was carried out. A delayed earlier attempt cannot take effect afterwards, because it
//! is accepted only in the term for which it was sent, and only until a later attempt arrives.

use std::collections::{BTreeMap, VecDeque};

use super::{Attempt, Call, Client, Pending, Request, Response, Server, access::hide};
use crate::{
    access::Sender,
    manage::{self, Then},
    replica::Replica,
    state::{Answered, Command, Outcome, WriteStatus},
};

/// Maximum number of retried writes whose latest attempt is tracked in one Raft term.
const MAX_REPEATED_WRITES: usize = 1 << 16;

/// The latest attempt of each write that was retried in the current Raft term, by which delayed
/// earlier attempts are refused.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    term: u64,
    /// The highest retry count ([`Attempt::doubts`]) seen for each write, by the ID of the sending
    /// agent and its sequence number for the write.
    latest: BTreeMap<(u64, u64), u32>,
    /// The keys of `latest`, oldest first, by [the agent](Server::agent_of) that has sent them.
    arrivals: BTreeMap<u64, VecDeque<(u64, u64)>>,
}

impl Attempts {
    /// Records an attempt. Returns `false` if it was sent for another term, or a later attempt has
    /// overtaken it. `agent` matters only for a retry.
    fn accept(&mut self, agent: u64, term: u64, attempt: &Attempt) -> bool {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
        let name = (attempt.name.writer, attempt.name.number);
        let latest = self.latest.get(&name).copied().unwrap_or(0);
        let counts = attempt.term == term && attempt.doubts >= latest;
        if counts && attempt.doubts > latest {
            if self.latest.insert(name, attempt.doubts).is_none() {
                self.arrivals.entry(agent).or_default().push_back(name);
            }
            if self.latest.len() > MAX_REPEATED_WRITES {
                self.forget_one();
            }
        }
        counts
    }

    /// Forgets the oldest retry of the agent with the most. If one agent could displace the retries
    /// of others, their delayed attempts would be applied a second time.
    fn forget_one(&mut self) {
        let most = self.arrivals.iter_mut().max_by_key(|(_, names)| names.len());
        let Some((&agent, names)) = most else { return };
        if let Some(oldest) = names.pop_front() {
            self.latest.remove(&oldest);
        }
        if names.is_empty() {
            self.arrivals.remove(&agent);
        }
    }

    /// Whether an accepted attempt is still valid: the term is unchanged, and no later attempt has
    /// arrived.
    fn is_latest(&self, term: u64, attempt: &Attempt) -> bool {
        let latest = self.latest.get(&(attempt.name.writer, attempt.name.number));
        attempt.term == term && latest.is_none_or(|latest| *latest <= attempt.doubts)
    }
}

impl<C> Server<C> {
    /// Handles an admitted request. A retried write first waits until the log is applied.
    pub(super) fn accept(&mut self, call: Call, client: Client<C>) {
        let Some(attempt) = call.attempt else { return self.handle(call, client) };
        let term = self.replica().map_or(0, Replica::term);
        let agent = if attempt.doubts > 0 { self.agent_of(&client.sender) } else { 0 };
        if !self.attempts.accept(agent, term, &attempt) || self.replica().is_none() {
            return self.reply(client, Response::NotLeader);
        }
        if attempt.doubts == 0 {
            return self.handle(call, client);
        }
        self.await_replica(Pending::Repeat(client, Box::new(call)), Replica::finish_earlier);
    }

    /// Whether this attempt at a write may still enter the log: the term is unchanged, and the
    /// agent has sent no retry in the meantime.
    pub(super) fn counts(&self, attempt: &Attempt) -> bool {
        let term = self.replica().map_or(0, Replica::term);
        self.attempts.is_latest(term, attempt)
    }

    /// Answers a retried write with its first result, or carries it out if no attempt was applied.
    /// All entries from earlier attempts must be applied by now.
    pub(super) fn repeat(&mut self, call: Call, client: Client<C>) {
        self.learn();
        let is_client = !client.sender.is_server();
        let response = match self.known(&call) {
            WriteStatus::Done(_) if is_client && !self.is_author(&call, &client.sender) => None,
            WriteStatus::Done(answered) => self.answer_again(&call, &client.sender, answered),
            WriteStatus::Forgotten => None,
            WriteStatus::Not if is_client && self.exceeds_rate(&call, &client.sender) => {
                Some(Response::Busy)
            }
            WriteStatus::Not => return self.handle(call, client),
        };
        self.reply(client, response.unwrap_or(Response::Unknown));
    }

    /// Whether a retry has the token of the applied write and, if clients are confined, comes from
    /// the same host. The result can contain a secret, such as the token from a login.
    ///
    /// The write ID itself cannot depend on the sender: a leader of version 0.6 would not find it,
    /// and apply the write again. Such a leader does not log authors, so its writes have none.
    fn is_author(&mut self, call: &Call, sender: &Sender) -> bool {
        let author = call.attempt.and_then(|attempt| self.state()?.author_of(attempt.name));
        let Some(author) = author else { return true };
        let who = self.who(&call.caller).unwrap_or_default();
        // The accessor is empty if the write was applied before ACLs were enabled.
        if !author.accessor.is_empty() && who.is_controlled() && author.accessor != who.accessor() {
            return false;
        }
        !self.ledger.acls.confines(sender) || self.enrolled_name(sender) == Some(author.host)
    }

    fn known(&self, call: &Call) -> WriteStatus {
        let Some(attempt) = &call.attempt else { return WriteStatus::Not };
        let Some(state) = self.state() else { return WriteStatus::Not };
        let known = attempt.known.saturating_sub(state.index_offset());
        match &call.request {
            Request::Write(Command::Keys(_) | Command::Own(_)) => {
                state.named().find(attempt.name, known)
            }
            Request::Manage(_) => match state.named().find(attempt.name, known) {
                // The request's write had no effect, because a concurrent write made its
                // check-and-set fail. Treat it as not applied, so that the request is evaluated
                // again.
                WriteStatus::Done(Answered { outcome: Some(Outcome::Refused(_)), .. }) => {
                    WriteStatus::Not
                }
                known => known,
            },
            Request::Write(Command::Restore { offset, part, is_last }) => {
                state.find_part((*offset, part.len() as u64, *is_last), known)
            }
            // The other writes, such as creating or ending a session, are idempotent.
            _ => WriteStatus::Not,
        }
    }

    /// Rebuilds the response to a write that was already applied. `None` if its result was not
    /// kept, the caller's token is gone, or the write was another kind of request.
    fn answer_again(&self, call: &Call, sender: &Sender, answered: Answered) -> Option<Response> {
        let who = self.who(&call.caller).ok()?;
        let mut outcome = answered.outcome?;
        let was_managed = !answered.note.is_empty();
        if was_managed != matches!(call.request, Request::Manage(_)) {
            return None;
        }
        if was_managed {
            let then: Then = serde_json::from_str(&answered.note).ok()?;
            let state = self.state()?;
            let planner = self.planner(who, &call.caller, sender);
            let managed = manage::finish(&planner.context(state), &then);
            return Some(Response::Managed(state.index(), managed));
        }
        if let Outcome::Found(found) = &mut outcome {
            hide(&who, found);
        }
        Some(Response::Written(answered.index, outcome))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Name;

    #[test]
    fn an_attempt_counts_only_in_its_term_and_before_the_next_one() {
        let mut attempts = Attempts::default();
        let name = Name { writer: 1, number: 2, open: 2 };
        let mut accept =
            |now, term, doubts| attempts.accept(0, now, &Attempt { name, term, doubts, known: 0 });
        assert!(accept(5, 5, 0));
        assert!(!accept(5, 4, 0), "it was sent to an earlier leader");
        assert!(accept(5, 5, 1));
        assert!(!accept(5, 5, 0), "it has come late");
        assert!(accept(5, 5, 1), "a server may refuse an attempt, and get it again");
        assert!(accept(6, 6, 0));
    }

    #[test]
    fn an_attempt_that_waits_no_longer_counts_when_the_next_one_has_come() {
        let mut attempts = Attempts::default();
        let name = Name { writer: 1, number: 2, open: 2 };
        let [first, second] = [0, 1].map(|doubts| Attempt { name, term: 5, doubts, known: 0 });
        assert!(attempts.accept(0, 5, &first) && attempts.is_latest(5, &first));
        assert!(attempts.accept(0, 5, &second) && attempts.is_latest(5, &second));
        assert!(!attempts.is_latest(5, &first));
        assert!(!attempts.is_latest(6, &second));
    }

    #[test]
    fn an_attempt_for_another_term_displaces_none() {
        let mut attempts = Attempts::default();
        let attempt = |term, doubts| Attempt { name: Name::default(), term, doubts, known: 0 };
        assert!(!attempts.accept(0, 5, &attempt(6, 2)));
        assert!(attempts.accept(0, 5, &attempt(5, 1)));
    }

    #[test]
    fn the_oldest_attempts_of_the_busiest_agent_make_room_for_new_ones() {
        let mut attempts = Attempts::default();
        let name = Name { writer: 1, ..Name::default() };
        let [delayed, retry] = [0, 1].map(|doubts| Attempt { name, term: 5, doubts, known: 0 });
        assert!(attempts.accept(1, 5, &retry));
        for number in (0..=MAX_REPEATED_WRITES as u64).rev() {
            let name = Name { number, ..Name::default() };
            assert!(attempts.accept(0, 5, &Attempt { name, term: 5, doubts: 1, known: 0 }));
        }
        assert_eq!(attempts.latest.len(), MAX_REPEATED_WRITES);
        assert!(!attempts.accept(1, 5, &delayed));
        assert!(!attempts.accept(
            0,
            5,
            &Attempt { name: Name::default(), term: 5, doubts: 0, known: 0 }
        ));
    }
}
