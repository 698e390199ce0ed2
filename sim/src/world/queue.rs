//! The simulator's queue of future events, sorted by time and then by the order of insertion.

use std::{cmp::Ordering, collections::BinaryHeap};

/// A step in the life of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// The first packet of a connection arrives.
    SynArrives,
    /// The SYN or its answer was lost, so the opener sends the SYN again.
    SynRetry,
    /// The SYN-ACK arrives at the side that connects.
    Opened,
    /// The refusal arrives at the opener.
    Refused,
    /// The segment that this side has sent arrives at the other side.
    Arrives(Side),
    /// This side retransmits a lost segment.
    Retry(Side),
    /// This side receives a reset, because the other kernel does not know the stream.
    ResetArrives(Side),
}

/// One end of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// The side that connected.
    Opener,
    /// The side that accepted.
    Acceptor,
}

/// Something that is scheduled to happen at a later virtual time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plan {
    /// A datagram arrives. The field is its index in `World::packets`.
    Datagram(u32),
    /// The timer of the node on this host expires.
    Timer(u32),
    /// A process gets the CPU again.
    Wake(u32),
    /// A shared core is free.
    Core,
    /// A background process that competes for the shared CPU cores has used up its time slice.
    Busy,
    /// Something happens on a stream. The numbers are its slot in `World::conns` and that slot's
    /// reuse count.
    Stream(u32, u32, Part),
    /// A write to disk ends. The fields are the host and which of its processes requested the write
    /// (`GossipHost::life`).
    Disk(u32, u32),
    /// The scenario step with this line index takes effect.
    Line(u32),
    /// A pause, a suspension or a shortage of CPU time may be over.
    Resume(u32, u32),
    /// This flapping host switches between isolated and connected.
    Flap(u32),
    /// A join is tried again. The fields are the host and which of its processes joins.
    Join(u32, u32),
    /// A process exits after its leave or its lies. The fields are the host and which of its
    /// processes exits.
    Exit(u32, u32),
    /// The dishonest program on a host has its turn. The fields are as in `Exit`.
    Lie(u32, u32),
    /// The next host changes how it uses signatures. The field counts these changes.
    Switch(u32),
    /// The scenario's active `within` lines are checked.
    Poll,
    /// The `within` or `for` expectation with this index in `World::watches` runs out of time.
    Deadline(u32),
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    time: u64,
    sequence: u64,
    plan: Plan,
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Entry {}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The order is reversed, so that the max-heap returns the earliest entry first.
impl Ord for Entry {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.time, other.sequence).cmp(&(self.time, self.sequence))
    }
}

/// The simulator's event queue. Entries with equal times keep their order of insertion, which makes
/// runs deterministic.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    heap: BinaryHeap<Entry>,
    /// Number of entries added so far, which orders entries with equal times.
    sequence: u64,
}

impl Queue {
    /// Schedules `plan` for the virtual time `time`.
    pub(super) fn plan(&mut self, time: u64, plan: Plan) {
        self.sequence += 1;
        self.heap.push(Entry { time, sequence: self.sequence, plan });
    }

    /// Removes and returns the earliest entry, unless its time is after `end`.
    pub(super) fn next(&mut self, end: u64) -> Option<(u64, Plan)> {
        if self.heap.peek()?.time > end {
            return None;
        }
        self.heap.pop().map(|e| (e.time, e.plan))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_first_then_the_order_of_planning() {
        let mut q = Queue::default();
        for (t, n) in [(5, 1), (3, 2), (5, 3), (3, 4), (9, 5)] {
            q.plan(t, Plan::Line(n));
        }
        let order: Vec<_> = std::iter::from_fn(|| q.next(8)).collect();
        let expected = [(3, 2), (3, 4), (5, 1), (5, 3)].map(|(t, n)| (t, Plan::Line(n)));
        assert_eq!(order, expected);
    }
}
