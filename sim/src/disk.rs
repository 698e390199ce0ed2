//! A simulated disk: two copies of the node's state, written in turn.
//!
//! Guarantee: after a crash the disk has all acknowledged writes, unless a fault of the scenario
//! destroyed them. If the newest copy is unreadable, the older one is used. Its generation (the
//! node's restart counter) is raised by two, because the lost copy may have been one ahead.

use quorate_core::{Durable, PersistToken};

use crate::scenario::DiskFault;

/// One of the two copies of the node's state on disk.
#[derive(Clone, Debug)]
struct Slot {
    sequence: u64,
    state: Durable,
    readable: bool,
}

/// A write that the node has requested.
#[derive(Clone, Debug)]
struct Pending<T> {
    token: T,
    state: Durable,
}

/// What a starting process finds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// Nothing was ever written.
    Empty,
    /// The newest readable copy of the node's state. If a newer copy is unreadable, the generation
    /// (the node's restart counter) is raised, so that no value is used twice.
    State(Durable),
    /// All copies are unreadable, so the agent refuses to start.
    Unreadable,
}

/// Effect of a crash on the write that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtCrash {
    /// The write is complete, but was not acknowledged.
    Kept,
    /// The write is lost.
    Lost,
    /// The write leaves the copy that it was overwriting unreadable.
    Torn,
}

/// The disk of one host. `T` identifies a write to the caller.
#[derive(Clone, Debug)]
pub struct Disk<T = PersistToken> {
    slots: [Option<Slot>; 2],
    sequence: u64,
    writing: Option<Pending<T>>,
    waiting: Option<Pending<T>>,
    /// The state that a `backup` step has saved, for a later `restore`.
    backup: Option<Durable>,
    full: bool,
    lose_unsynced: bool,
    tear_next: bool,
}

impl<T> Default for Disk<T> {
    fn default() -> Self {
        Self {
            slots: [None, None],
            sequence: 0,
            writing: None,
            waiting: None,
            backup: None,
            full: false,
            lose_unsynced: false,
            tear_next: false,
        }
    }
}

impl<T> Disk<T> {
    /// Requests a write. Returns true if the caller must begin it now.
    pub fn submit(&mut self, token: T, state: Durable) -> bool {
        let pending = Pending { token, state };
        if self.writing.is_none() && !self.full {
            self.writing = Some(pending);
            return true;
        }
        // Each write has the node's whole state, so a new one can replace the one that waits.
        self.waiting = Some(pending);
        false
    }

    /// Completes the write. Returns its token, and whether the caller must begin the next one now.
    pub fn complete(&mut self) -> (Option<T>, bool) {
        let done = self.writing.take().map(|p| {
            self.store(p.state, true);
            p.token
        });
        (done, self.begin_waiting())
    }

    fn begin_waiting(&mut self) -> bool {
        if self.full || self.writing.is_some() {
            return false;
        }
        self.writing = self.waiting.take();
        self.writing.is_some()
    }

    /// Overwrites the older of the two copies of the state. If the node's ID, generation (restart
    /// counter) or bootstrap state has changed, overwrites both, so that these fields survive
    /// damage to one copy.
    fn store(&mut self, state: Durable, readable: bool) {
        let vital = |s: &Durable| (s.id, s.generation, s.bootstrap.clone());
        let other = self.slots[self.newest()].as_ref();
        let both = readable && other.is_none_or(|s| vital(&s.state) != vital(&state));
        if both {
            self.put(state.clone(), readable);
        }
        self.put(state, readable);
    }

    fn put(&mut self, state: Durable, readable: bool) {
        self.sequence += 1;
        let at = (self.sequence % 2) as usize;
        self.slots[at] = Some(Slot { sequence: self.sequence, state, readable });
    }

    /// Handles a crash or power loss. `chance` decides what becomes of the write in progress,
    /// unless a disk fault of the scenario overrides it.
    pub fn crash(&mut self, chance: AtCrash) {
        let at_crash = match (self.lose_unsynced, self.tear_next) {
            (true, _) => AtCrash::Lost,
            (false, true) => AtCrash::Torn,
            (false, false) => chance,
        };
        if let Some(p) = self.writing.take() {
            match at_crash {
                AtCrash::Kept => self.store(p.state, true),
                AtCrash::Lost => {}
                // The first write cannot tear, because a new file is created by an atomic rename.
                AtCrash::Torn if self.sequence == 0 => {}
                AtCrash::Torn => self.store(p.state, false),
            }
        }
        self.waiting = None;
        self.lose_unsynced = false;
        self.tear_next = false;
    }

    /// Injects a disk fault. `coin` selects the copy to corrupt. Returns true if the disk is no
    /// longer full, and the caller must now begin the write that was waiting.
    pub fn fault(&mut self, fault: DiskFault, coin: u64) -> bool {
        let newest = self.newest();
        match fault {
            DiskFault::LoseUnsynced => self.lose_unsynced = true,
            DiskFault::Torn => {
                self.tear_next = true;
                self.damage(newest);
            }
            DiskFault::Corrupt => self.damage((coin % 2) as usize),
            DiskFault::Backup => {
                self.backup = self.slots[newest].as_ref().map(|s| s.state.clone());
            }
            DiskFault::Restore => {
                if let Some(state) = self.backup.clone() {
                    self.slots = [None, None];
                    self.store(state, true);
                }
            }
            DiskFault::Full => self.full = true,
            DiskFault::Ok => {
                self.full = false;
                return self.begin_waiting();
            }
        }
        false
    }

    fn newest(&self) -> usize {
        let sequence = |i: usize| self.slots[i].as_ref().map_or(0, |s| s.sequence);
        usize::from(sequence(1) > sequence(0))
    }

    fn damage(&mut self, at: usize) {
        if let Some(slot) = &mut self.slots[at] {
            slot.readable = false;
        }
    }

    /// Do writes wait because the disk is full?
    pub const fn is_full(&self) -> bool {
        self.full
    }

    /// Deletes everything.
    pub fn wipe(&mut self) {
        *self = Self { full: self.full, ..Self::default() };
    }

    /// Reads the disk for a starting process.
    pub fn load(&self) -> Found {
        let newest = self.newest();
        match (&self.slots[newest], &self.slots[1 - newest]) {
            (Some(s), _) if s.readable => Found::State(s.state.clone()),
            (Some(_), Some(older)) if older.readable => {
                let mut state = older.state.clone();
                state.generation = state.generation.saturating_add(2);
                Found::State(state)
            }
            (None, None) => Found::Empty,
            _ => Found::Unreadable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::NodeId;

    fn state(generation: u64) -> Durable {
        Durable { generation, ..Durable::new(NodeId::from_bytes([1; 16])) }
    }

    /// A disk after `n` acknowledged writes, of `state(1)` to `state(n)`.
    fn written(n: u64) -> Disk<u64> {
        let mut d = Disk::default();
        for g in 1..=n {
            assert!(d.submit(g, state(g)));
            assert_eq!(d.complete(), (Some(g), false));
        }
        d
    }

    #[test]
    fn what_was_acknowledged_is_found() {
        assert_eq!(Disk::<u64>::default().load(), Found::Empty);
        assert_eq!(written(1).load(), Found::State(state(1)));
        assert_eq!(written(5).load(), Found::State(state(5)));
    }

    #[test]
    fn a_later_write_replaces_one_that_waits() {
        let mut d = written(1);
        assert!(d.submit(2, state(2)));
        assert!(!d.submit(3, state(3)));
        assert!(!d.submit(4, state(4)));
        assert_eq!(d.complete(), (Some(2), true));
        assert_eq!(d.complete(), (Some(4), false));
        assert_eq!(d.load(), Found::State(state(4)));
    }

    #[test]
    fn a_crash_keeps_loses_or_tears_what_is_under_way() {
        for (at, generation) in [(AtCrash::Kept, 3), (AtCrash::Lost, 2), (AtCrash::Torn, 4)] {
            let mut d = written(2);
            d.submit(3, state(3));
            d.crash(at);
            assert_eq!(d.load(), Found::State(state(generation)), "{at:?}");
            assert_eq!(d.complete(), (None, false));
        }
        let mut d = written(2);
        d.fault(DiskFault::LoseUnsynced, 0);
        d.submit(3, state(3));
        d.crash(AtCrash::Kept);
        assert_eq!(d.load(), Found::State(state(2)));
    }

    #[test]
    fn a_torn_first_write_leaves_the_disk_empty() {
        let mut d = Disk::default();
        d.submit(1, state(1));
        d.crash(AtCrash::Torn);
        assert_eq!(d.load(), Found::Empty);
    }

    #[test]
    fn torn_corrupt_and_full_do_what_they_say() {
        let mut d = written(2);
        d.fault(DiskFault::Torn, 0);
        assert_eq!(d.load(), Found::State(state(4)), "the other copy, raised by two");
        let mut d = written(2);
        d.fault(DiskFault::Corrupt, 0);
        d.fault(DiskFault::Corrupt, 1);
        assert_eq!(d.load(), Found::Unreadable);
        d.wipe();
        assert_eq!(d.load(), Found::Empty);
        d.fault(DiskFault::Full, 0);
        assert!(!d.submit(7, state(7)));
        assert!(d.fault(DiskFault::Ok, 0));
        assert_eq!(d.complete(), (Some(7), false));
    }
}
