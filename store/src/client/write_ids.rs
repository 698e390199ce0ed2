//! The IDs of an agent's writes. Servers use them to apply a retried write only once.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::{
    server::{Attempt, Request, Response},
    state::{Answer, Command, Name},
};

/// Assigns IDs to an agent's writes, and tracks which of them still wait for an answer.
#[derive(Debug)]
pub struct WriteIds {
    /// A random number that identifies this run of the agent.
    writer: u64,
    open: Mutex<OpenNumbers>,
    /// The latest index from a response of the leader. Every later write gets a higher index.
    known: AtomicU64,
}

/// The sequence numbers of an agent's writes.
#[derive(Debug, Default)]
struct OpenNumbers {
    last: u64,
    unanswered: BTreeSet<u64>,
}

/// A write that waits for an answer.
#[derive(Debug)]
pub(super) struct OpenWrite {
    all: Arc<WriteIds>,
    name: Name,
    known: u64,
}

impl WriteIds {
    /// Starts numbering writes. `writer` must be a new random number at each start of the agent.
    pub fn new(writer: u64) -> Self {
        Self { writer, open: Mutex::default(), known: AtomicU64::new(0) }
    }

    /// Gives a write the next ID. A KV command carries the ID as its last operation.
    pub(super) fn begin(self: &Arc<Self>, request: &mut Request) -> OpenWrite {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.last += 1;
        let number = open.last;
        open.unanswered.insert(number);
        let oldest = *open.unanswered.first().unwrap_or(&number);
        let name = Name { writer: self.writer, number, open: oldest };
        drop(open);
        if let Request::Write(Command::Keys(ops)) = request {
            ops.push(name.to_op(""));
        }
        OpenWrite { all: Arc::clone(self), name, known: self.known.load(Ordering::Relaxed) }
    }

    /// Remembers the Raft index in a response of the leader, as a lower bound for the indexes of
    /// later writes.
    pub(super) fn learn(&self, response: &Response) {
        match response {
            // Index 0 marks a response from another datacenter, which says nothing about the local
            // log.
            Response::Managed(0, _) => {}
            Response::Written(index, _) | Response::Managed(index, _) => {
                self.known.store(*index, Ordering::Relaxed);
            }
            Response::Filtered(answer) => self.learn(answer),
            // Ignore an update of the ACL replica, which carries an ACL version instead of a log
            // index.
            Response::Answer(_, Answer::Access { .. }) => {}
            // A read returns the index of its data's last change, which may be old, so keep the
            // maximum.
            Response::Answer(index, _) => {
                self.known.fetch_max(*index, Ordering::Relaxed);
            }
            _ => {}
        }
    }
}

impl OpenWrite {
    /// The next attempt. `doubts` is the number of earlier attempts that may have had an effect.
    pub(super) const fn attempt(&self, term: u64, doubts: u32) -> Attempt {
        Attempt { name: self.name, term, doubts, known: self.known }
    }
}

impl Drop for OpenWrite {
    fn drop(&mut self) {
        let mut open = self.all.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.unanswered.remove(&self.name.number);
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        manage::Managed,
        state::{Servers, State, WriteStatus, tests::set},
    };

    use super::*;

    #[test]
    fn an_answer_of_another_datacenter_says_nothing_about_the_log() {
        let writes = Arc::new(WriteIds::new(1));
        let learn = |index| {
            writes.learn(&Response::Managed(index, Managed { status: 200, body: String::new() }));
            writes.begin(&mut Request::Leave).known
        };
        assert_eq!([7, 0].map(learn), [7, 7]);
    }

    #[test]
    fn servers_find_a_write_by_the_name_of_its_attempts() {
        let mut request = Request::Write(set("a", "1"));
        let write = Arc::new(WriteIds::new(1)).begin(&mut request);
        let Request::Write(command) = request else { unreachable!() };
        let mut state = State::new(Servers::default());
        state.apply(2, command);
        let status = state.named().find(write.attempt(1, 1).name, 0);
        assert!(matches!(status, WriteStatus::Done(_)), "{status:?}");
    }
}
