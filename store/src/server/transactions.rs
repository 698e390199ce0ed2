//! Write transactions that also read keys. Measuring their answers and filtering their results
//! visits every key that they read, so a job may have to do that.

use super::{
    Call, Client, Request, Response, Server,
    access::hide,
    answer_size::reads,
    queries::{Reader, Reading},
};
use crate::{
    access::Who,
    replica::Replica,
    state::{Command, Found, Op, Outcome},
};

/// A permitted transaction that waits until the size of its answer is known.
pub(super) struct Unmeasured<C> {
    pub(super) client: Client<C>,
    pub(super) call: Box<Call>,
    /// The term in which the transaction was permitted.
    term: u64,
}

fn ops_of(call: &Call) -> &[Op] {
    match &call.request {
        Request::Write(Command::Keys(ops)) => ops,
        _ => &[],
    }
}

/// The number of keys that a transaction has read.
pub(super) fn keys_in(found: &[Found]) -> usize {
    found.iter().map(|result| if let Found::Read(keys) = result { keys.len() } else { 0 }).sum()
}

impl<C> Server<C> {
    /// Carries out a permitted request, unless it is a transaction that would read too much.
    pub(super) fn measure(&mut self, call: Call, who: Who, client: Client<C>) {
        if reads(ops_of(&call)).next().is_none() {
            return self.carry_out_permitted(call, who, client);
        }
        let term = self.replica().map_or(0, Replica::term);
        self.read_or_defer(Reader::Transaction(Unmeasured { client, call: Box::new(call), term }));
    }

    /// Checks the token again, because it may have changed while the transaction waited for a job.
    /// `NotLeader` makes the agent retry, so that a confirmed leader decides about the refusal.
    pub(super) fn check_unmeasured(&self, unmeasured: &Unmeasured<C>) -> Reading {
        let Unmeasured { client, call, term } = unmeasured;
        match self.permit(call, &client.sender) {
            Ok(who) if self.leads_in(*term) => Reading::Measure(who, ops_of(call).to_vec()),
            _ => Reading::Done(Response::NotLeader),
        }
    }

    pub(super) fn carry_out_measured(&mut self, unmeasured: Unmeasured<C>, who: Who) {
        let Unmeasured { client, call, term } = unmeasured;
        if !self.leads_in(term) {
            return self.reply(client, Response::NotLeader);
        }
        self.carry_out_permitted(*call, who, client);
    }

    /// Answers an applied write, without the keys that `who` may not read.
    pub(super) fn answer_write(
        &mut self,
        client: Client<C>,
        who: Who,
        index: u64,
        mut outcome: Outcome,
    ) {
        if let Outcome::Found(found) = &mut outcome {
            if self.step_records.is_some_and(|limit| keys_in(found) > limit) {
                let reading = Reading::Hide { who, index, found: std::mem::take(found) };
                return self.defer(Reader::Applied(client, Some(Box::new(reading))));
            }
            hide(&who, found);
        }
        self.reply(client, Response::Written(index, outcome));
    }
}
