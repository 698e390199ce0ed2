//! The IDs of an agent's writes. By them, servers know which ones they have applied.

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

/// All writes of an agent since its start.
#[derive(Debug)]
pub struct WriteIds {
    /// A random number.
    writer: u64,
    /// Number of writes, and those that still wait for an answer.
    open: Mutex<(u64, BTreeSet<u64>)>,
    /// The index of the log that an answer has named last.
    known: AtomicU64,
}

/// A write that waits for an answer.
#[derive(Debug)]
pub(super) struct OpenWrite {
    all: Arc<WriteIds>,
    name: Name,
    known: u64,
}

impl WriteIds {
    /// `writer`: a random number, which differs after each start.
    pub fn new(writer: u64) -> Self {
        Self { writer, open: Mutex::default(), known: AtomicU64::new(0) }
    }

    /// Names a write.
    pub(super) fn begin(self: &Arc<Self>, request: &mut Request) -> OpenWrite {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.0 += 1;
        let number = open.0;
        open.1.insert(number);
        let name = Name { writer: self.writer, number, open: *open.1.first().unwrap_or(&number) };
        drop(open);
        if let Request::Write(Command::Keys(ops)) = request {
            ops.push(name.to_op(""));
        }
        OpenWrite { all: Arc::clone(self), name, known: self.known.load(Ordering::Relaxed) }
    }

    /// The leader has answered.
    pub(super) fn learn(&self, response: &Response) {
        match response {
            // Another datacenter has answered, which has another log.
            Response::Managed(0, _) => {}
            Response::Written(index, _) | Response::Managed(index, _) => {
                self.known.store(*index, Ordering::Relaxed);
            }
            Response::Filtered(answer) => self.learn(answer),
            // Its index means something else.
            Response::Answer(_, Answer::Access { .. }) => {}
            // That of the last change of what was read.
            Response::Answer(index, _) => {
                self.known.fetch_max(*index, Ordering::Relaxed);
            }
            _ => {}
        }
    }
}

impl OpenWrite {
    /// The next attempt. `doubts`: number of those that may have had an effect.
    pub(super) const fn attempt(&self, term: u64, doubts: u32) -> Attempt {
        Attempt { name: self.name, term, doubts, known: self.known }
    }
}

impl Drop for OpenWrite {
    fn drop(&mut self) {
        let mut open = self.all.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.1.remove(&self.name.number);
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
