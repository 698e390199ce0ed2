//! CPU time: processes that are short of it, and cores that all processes share.
//!
//! By default every process has a CPU of its own, and its work takes no time. `starve` lets a
//! process run in turns with long stalls between them, like a quota or a busy host. With `cores`,
//! processes wait in a queue for one of the shared cores. In both cases each input costs time.
//! Guarantees: turns depend on time alone, inputs are handled in order, and at most [`BATCH`]
//! inputs come before an expired timer.

use std::collections::VecDeque;

use super::{
    World,
    host::{GossipHost, Input},
    queue::Plan,
};
use crate::{
    keyed::{Keyed, Purpose},
    program::DueFirst,
};

/// Inputs that a process handles before it checks its timers.
const BATCH: u32 = 64;
/// Mean time for which a CPU-starved process runs between two stalls. It matches the time slice of
/// Linux's round-robin scheduler and the period of its CPU quotas.
const TURN_NS: u64 = 100_000_000;
/// The longest time that a CPU-starved process stalls or runs, as a multiple of the mean.
const LONGEST: u64 = 6;
/// Time after which a process leaves a shared core if others wait.
const QUANTUM_NS: u64 = 4_000_000;
/// CPU time for a datagram and its answer.
const DATAGRAM_NS: u64 = 30_000;
/// CPU time for an event on a stream.
const STREAM_NS: u64 = 60_000;
/// CPU time for a timer, a command, or a completed write.
const OTHER_NS: u64 = 30_000;

/// The value of `Share::wakes_at` while no turn on the CPU is planned.
const NEVER: u64 = u64::MAX;
/// In the queue for a core, this host number stands for an unrelated busy process.
const BUSY: u32 = 0;

/// The current or next time slice of a CPU-starved process, and the number of slices so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turn {
    starts: u64,
    ends: u64,
    drawn: u64,
}

/// The scheduling state of a simulated process, which decides when it gets the CPU.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Share {
    /// The time until which the process is starved of CPU, and the factor by which it is slowed.
    starved: (u64, u32),
    /// Time at which its current work is done.
    busy_until: u64,
    /// When the process next gets the CPU, if it is waiting. A `Plan::Wake` for any other time is
    /// stale, and is ignored.
    wakes_at: u64,
    turn: Turn,
    /// Number of inputs that the process has handled since it last ran its timers.
    handled: u32,
    /// When the process got the shared core that it holds. `None` if it holds none.
    core: Option<u64>,
    /// Whether the process waits in the queue for a core.
    in_line: bool,
}

/// Cores that all processes share.
#[derive(Debug, Default)]
pub(super) struct Cores {
    /// Number of cores; 0 means that each process has its own.
    pub(super) count: u32,
    taken: u32,
    /// The queue for a core: host numbers, and [`BUSY`] for each unrelated process.
    line: VecDeque<u32>,
    /// Time until which other busy processes compete for the cores.
    busy_until: u64,
}

impl Share {
    /// Is the process short of CPU time?
    pub(super) fn is_starved(&self, now: u64) -> bool {
        self.starved.0 > now
    }

    /// Resets the state when the process ends. A core that it holds or waits for is released later.
    pub(super) fn forget(&mut self) {
        *self = Self { core: self.core, in_line: self.in_line, turn: self.turn, ..Self::default() };
    }

    /// The earliest time from `now` on at which the process gets the CPU.
    fn runs_at(&mut self, now: u64, keyed: &Keyed, subject: u64) -> u64 {
        if !self.is_starved(now) {
            return now;
        }
        let factor = u64::from(self.starved.1);
        while self.turn.ends <= now {
            let t = &mut self.turn;
            t.drawn += 1;
            let stands = TURN_NS * (factor - 1);
            // Exponentially distributed, so the length of a stall so far says nothing about its
            // end.
            let stands = exponential(keyed.bits(Purpose::Starve, subject, t.drawn), stands);
            let runs = exponential(keyed.bits(Purpose::Starve, !subject, t.drawn), TURN_NS);
            t.starts = t.ends + stands;
            t.ends = t.starts + runs.max(1);
        }
        self.turn.starts.max(now).min(self.starved.0)
    }
}

/// An exponentially distributed number with this mean: `-ln(u)`, interpolated between powers of
/// two.
fn exponential(bits: u64, mean: u64) -> u64 {
    let zeros = bits.leading_zeros().min(62);
    let rest = (bits << (zeros + 1)) >> 48;
    let log2 = (u64::from(zeros + 1) << 16) - rest;
    let drawn = (u128::from(mean) * u128::from(log2) * 45_426) >> 32;
    u64::try_from(drawn).unwrap_or(u64::MAX).min(mean * LONGEST)
}

impl GossipHost {
    /// Does the process have a CPU of its own?
    fn is_free(&self, now: u64, cores: &Cores) -> bool {
        cores.count == 0 && !self.share.is_starved(now) && self.share.busy_until <= now
    }
}

impl World {
    /// Whether the process on `h` can handle an input immediately, without queueing it.
    pub(super) fn is_ready(&self, h: usize) -> bool {
        let host = &self.hosts[h];
        host.inbox.is_empty() && !host.is_stopped(self.now) && host.is_free(self.now, &self.cores)
    }

    /// Limits the CPU time of the process on `h` from now on.
    pub(super) fn starve(&mut self, h: usize, factor: u32, lasts: u64) {
        let now = self.now;
        let host = &mut self.hosts[h];
        // End the current time slice, whose length an earlier `starve` step may have chosen.
        host.share.turn.ends = now;
        host.share.starved = (now + lasts, factor.max(1));
        self.queue.plan(now + lasts, Plan::Resume(h as u32, host.life));
        if host.waking {
            self.wake_anew(h);
        }
    }

    /// Is the process on `h` short of CPU time?
    pub(super) fn is_starved(&self, h: usize) -> bool {
        self.hosts[h].share.is_starved(self.now) || self.cores.busy_until > self.now
    }

    /// Queues an input until the process has the CPU.
    pub(super) fn waits(&mut self, h: usize, input: Input) {
        self.hosts[h].inbox.push_back(input);
        self.wake_later(h);
    }

    /// Schedules when the process on `h` next gets the CPU, unless it is stopped or already
    /// scheduled.
    pub(super) fn wake_later(&mut self, h: usize) {
        let now = self.now;
        let host = &mut self.hosts[h];
        if host.waking || host.is_stopped(now) {
            return;
        }
        host.waking = true;
        let at = host.share.runs_at(now.max(host.share.busy_until), &self.keyed, h as u64);
        host.share.wakes_at = at;
        self.queue.plan(at, Plan::Wake(h as u32));
    }

    /// Reschedules when the process on `h` next gets the CPU, after a pause or starvation has
    /// changed.
    pub(super) fn wake_anew(&mut self, h: usize) {
        let host = &mut self.hosts[h];
        if !host.share.in_line {
            host.waking = false;
        }
        self.wake_later(h);
    }

    /// Gives the process on `h` its turn on the CPU, unless the turn has been rescheduled.
    pub(super) fn wakes(&mut self, h: usize) {
        let host = &mut self.hosts[h];
        if host.share.wakes_at != self.now {
            return self.gives_way(h);
        }
        host.share.wakes_at = NEVER;
        host.waking = false;
        let is_free = self.hosts[h].is_free(self.now, &self.cores);
        if is_free {
            return self.handles_at_once(h);
        }
        if !self.has_core(h) {
            return;
        }
        let now = self.now;
        let host = &mut self.hosts[h];
        if host.is_up() && !host.is_stopped(now) {
            if host.share.runs_at(now.max(host.share.busy_until), &self.keyed, h as u64) > now {
                self.wake_later(h);
            } else {
                self.handles_one(h);
            }
        }
        self.gives_way(h);
    }

    /// Handles a batch of inputs and then expired timers, all in zero virtual time.
    fn handles_at_once(&mut self, h: usize) {
        for _ in 0..BATCH {
            if !self.hosts[h].is_up() || self.hosts[h].is_stopped(self.now) {
                return;
            }
            let Some(input) = self.hosts[h].inbox.pop_front() else { break };
            self.takes(h, input);
        }
        if !self.hosts[h].is_up() || self.hosts[h].is_stopped(self.now) {
            return;
        }
        if self.is_due(h) {
            self.cause = 0;
            self.deadlines(h);
        }
        if !self.hosts[h].inbox.is_empty() {
            self.wake_later(h);
        }
        self.arm(h);
    }

    /// Handles one input or the expired timers, and counts the CPU time.
    fn handles_one(&mut self, h: usize) {
        let due = self.is_due(h);
        let host = &mut self.hosts[h];
        let first = self.program.due_first == DueFirst::Deadlines;
        let looks = first || host.inbox.is_empty() || host.share.handled >= BATCH;
        let cost = if due && looks {
            host.share.handled = 0;
            self.cause = 0;
            self.deadlines(h);
            OTHER_NS
        } else if let Some(input) = host.inbox.pop_front() {
            host.share.handled += 1;
            let cost = match &input {
                Input::Datagram { .. } => DATAGRAM_NS,
                Input::Stream { .. } => STREAM_NS,
                _ => OTHER_NS,
            };
            self.takes(h, input);
            cost
        } else {
            // There is nothing to do, because the timer was postponed while the process waited.
            self.arm(h);
            0
        };
        self.hosts[h].share.busy_until = self.now + cost;
        if self.hosts[h].is_up() && (!self.hosts[h].inbox.is_empty() || self.is_due(h)) {
            self.wake_later(h);
        }
    }

    /// Has a timer of the node expired?
    pub(super) fn is_due(&self, h: usize) -> bool {
        let host = &self.hosts[h];
        let now = host.clock_shows(self.now);
        host.node.as_ref().and_then(|n| n.poll_timeout()).is_some_and(|t| t <= now)
    }

    /// Does the process have a shared core? Takes a free one, or joins the queue.
    fn has_core(&mut self, h: usize) -> bool {
        let share = &mut self.hosts[h].share;
        if self.cores.count == 0 || share.core.is_some() {
            return true;
        }
        if self.cores.taken < self.cores.count {
            self.cores.taken += 1;
            share.core = Some(self.now);
            return true;
        }
        if !share.in_line {
            share.in_line = true;
            self.cores.line.push_back(h as u32);
        }
        self.hosts[h].waking = true;
        false
    }

    /// Releases the core of a process that is idle, or whose quantum is over while others wait.
    fn gives_way(&mut self, h: usize) {
        let Some(since) = self.hosts[h].share.core else { return };
        let share = &self.hosts[h].share;
        let over = self.now.saturating_sub(since) >= QUANTUM_NS && !self.cores.line.is_empty();
        if self.hosts[h].waking && share.busy_until > self.now && !over {
            return;
        }
        // The core becomes free only once the CPU time for the last input has passed.
        let at = share.busy_until.max(self.now);
        self.hosts[h].share.core = None;
        self.queue.plan(at, Plan::Core);
    }

    /// Adds unrelated busy processes that compete for the shared cores for `lasts` nanoseconds.
    pub(super) fn saturate(&mut self, processes: u32, lasts: u64) {
        let cores = &mut self.cores;
        if cores.count == 0 {
            return;
        }
        cores.busy_until = cores.busy_until.max(self.now + lasts);
        cores.line.extend((0..processes).map(|_| BUSY));
        for _ in cores.taken..cores.count {
            cores.taken += 1;
            self.queue.plan(self.now, Plan::Core);
        }
    }

    /// Ends the time slice of one of the background processes that a `saturate` step has added. It
    /// queues for a core again while the step lasts.
    pub(super) fn busy_turn_ends(&mut self) {
        if self.now < self.cores.busy_until {
            self.cores.line.push_back(BUSY);
        }
        self.core_is_free();
    }

    /// A core is free. The first process in the queue gets it.
    pub(super) fn core_is_free(&mut self) {
        let first = self.cores.line.pop_front();
        match first {
            None => self.cores.taken -= 1,
            Some(BUSY) => self.queue.plan(self.now + QUANTUM_NS, Plan::Busy),
            Some(h) => {
                let share = &mut self.hosts[h as usize].share;
                share.in_line = false;
                share.core = Some(self.now);
                share.wakes_at = self.now;
                self.queue.plan(self.now, Plan::Wake(h));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_without_memory_have_their_mean_and_an_end() {
        let keyed = Keyed::new(3);
        let mean = 1_900_000_000;
        let draws: Vec<u64> =
            (0..20_000).map(|n| exponential(keyed.bits(Purpose::Starve, 1, n), mean)).collect();
        let sum: u64 = draws.iter().map(|d| d / 20_000).sum();
        assert!(sum > mean * 94 / 100 && sum < mean * 106 / 100, "{sum}");
        let beyond = |d| draws.iter().filter(|x| **x > d).count();
        let one = beyond(mean);
        let two = beyond(2 * mean);
        assert!((6_600..8_100).contains(&one) && (2_400..3_000).contains(&two), "{one}, {two}");
        assert_eq!(draws.iter().max(), Some(&(mean * LONGEST)));
    }

    #[test]
    fn who_is_starved_twentyfold_runs_a_twentieth_of_the_time() {
        let hour = 3_600_000_000_000;
        let mut share = Share { starved: (hour, 20), ..Share::default() };
        let mut at = 0;
        let mut ran = 0;
        let mut turns = 0_u64;
        while share.runs_at(at, &Keyed::new(1), 7) < hour {
            ran += share.turn.ends - share.turn.starts;
            turns += 1;
            at = share.turn.ends;
        }
        assert!((hour / 22..hour / 18).contains(&ran), "{ran} ns in {turns} turns");
        assert_eq!(share.runs_at(hour, &Keyed::new(1), 7), hour, "it is over");
    }

    #[test]
    fn turns_are_a_function_of_time() {
        let starved = Share { starved: (u64::MAX, 50), ..Share::default() };
        let mut often = starved;
        let mut once = starved;
        for s in 0..60 {
            often.runs_at(s * 1_000_000_000, &Keyed::new(1), 7);
        }
        let at = 60_000_000_000;
        assert_eq!(often.runs_at(at, &Keyed::new(1), 7), once.runs_at(at, &Keyed::new(1), 7));
    }
}
