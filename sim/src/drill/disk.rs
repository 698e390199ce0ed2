//! Randomized tests of a server's Raft storage file and of saved snapshots, which compare them with
//! a model in memory.
//!
//! # Invariants
//!
//! - `disk-content`: A server's Raft file has the same content as a reference model in memory.
//! - `disk-cost`: Most small batches of changes take a single disk write.
//! - `disk-atomic`: A power failure leaves all of a batch or nothing. A failed write can be
//!   repeated.
//! - `disk-damage`: A damaged write on disk is reported as corruption if later writes were
//!   acknowledged, because it then cannot be a write that a crash has interrupted.
//! - `archive`: A saved snapshot reads back, unless it is truncated or changed. Its keys, counts
//!   and ACLs can be read without a restore.

mod contents;

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use quorate_core::{ClusterId, NodeId};
use store::{
    archive::{self, ArchiveError, Extras},
    disk::{Blocks, Disk, DiskError},
    replica::{HardState, Image, LogEntry, LogId, Position, Snapshot, Write},
    state::{Command, Op, State, Verb},
};

use super::{Checked, Drill, choose, perform};
use crate::{
    keyed::Draws,
    store::{Report, Violation, disk::File},
};

const DRILLS_PER_RUN: usize = 6;
const DRILLS: [Drill<Server>; 9] = [
    ("disk-content", write_many),
    ("disk-content", compact),
    ("disk-content", move_wal),
    ("disk-content", supersede),
    ("disk-cost", append),
    ("disk-atomic", tear),
    ("disk-atomic", retry),
    ("disk-damage", damage),
    ("archive", save),
];

/// A file that notes the offset and the length of each write.
#[derive(Clone, Debug, Default)]
struct Watched(File, Arc<Mutex<Vec<(u64, usize)>>>);

impl Watched {
    fn writes(&self) -> MutexGuard<'_, Vec<(u64, usize)>> {
        self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self) -> Result<Disk, DiskError> {
        let file = self.clone();
        Disk::with(move || Box::new(file.clone()))
    }
}

impl Blocks for Watched {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.writes().push((offset, bytes.len()));
        self.0.write(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}

struct Server {
    draws: Draws,
    file: Watched,
    disk: Option<Disk>,
    /// The expected contents of the file. The tests update this model without `Image::apply`,
    /// because that function is under test.
    model: Image,
    writes: u64,
}

pub(super) fn run(mut draws: Draws) -> Result<Report, Violation> {
    let drills: Vec<_> = (0..DRILLS_PER_RUN).map(|_| choose(&mut draws, &DRILLS)).collect();
    let log_id = LogId { cluster: ClusterId::from_random([9; 16]), recovery: (0, 0) };
    let model = Image::empty(NodeId::from_random([1; 16]), log_id, 1);
    let file = Watched::default();
    let first = model.to_write();
    let mut server = Server { draws, disk: file.open().ok(), file, model, writes: 0 };
    server.write(&[first]).map_err(|what| Violation { rule: "startup", what })?;
    perform(&mut server, drills, |s| {
        ensure!(s.reboot()? == s.model, "the file differs from what was acknowledged");
        Ok(())
    })?;
    contents::inspect(&mut server.draws).map_err(|what| Violation { rule: "archive", what })?;
    let events = server.file.writes().len() as u64;
    Ok(Report { answers: server.writes, events, index: server.last() })
}

impl Server {
    fn disk(&mut self) -> Checked<&mut Disk> {
        self.disk.as_mut().ok_or_else(|| "the file cannot be opened".into())
    }

    fn write(&mut self, writes: &[Write]) -> Checked {
        self.writes += 1;
        self.disk()?.write(writes).map_err(|e| e.to_string())
    }

    fn power_off(&mut self) {
        self.file.0.fail_after(Some(0));
        self.disk = None;
        self.file.0.lose_power(&mut self.draws);
    }

    fn reboot(&mut self) -> Checked<Image> {
        self.power_off();
        let loaded = self.file.open().and_then(|disk| self.disk.insert(disk).load());
        loaded.map_err(|e| e.to_string())?.ok_or_else(|| "the file is empty".into())
    }

    fn last(&self) -> u64 {
        self.model.entries.keys().next_back().copied().unwrap_or(self.model.base.index)
    }

    /// Builds a KV store with random values. Some are so large that their snapshot has several
    /// parts.
    fn state(&mut self) -> State {
        let mut state = State::default();
        let size = choose(&mut self.draws, &[9, 9, 999, 150_000]);
        for index in 1..self.draws.between(2, 5) {
            let set = Verb::Set(vec![self.draws.bits() as u8; size].into(), 0);
            let expire = if self.draws.percent(20) {
                Some(Verb::Expire { after_ms: 1, now_ms: 1 })
            } else {
                None
            };
            let ops = [set].into_iter().chain(expire);
            let ops = ops.map(|verb| Op { key: index.to_string().into(), verb });
            state.apply(index, Command::Keys(ops.collect()));
        }
        state
    }

    /// A write of `count` log entries, which replace the log from index `first` on.
    fn entries(&mut self, first: u64, count: u64, size: usize) -> Write {
        let term = self.model.hard.term;
        let byte = self.draws.bits() as u8;
        let entry = |index| LogEntry {
            at: Position { term, index },
            data: vec![byte; size].into(),
            servers: Default::default(),
        };
        let entries: Vec<_> = (first..first + count).map(entry).collect();
        self.model.entries.retain(|index, _| *index < first);
        self.model.entries.extend((first..).zip(entries.clone()));
        Write { entries, ..Write::default() }
    }

    /// Applies a random change that Raft could make to the model, and returns the matching write.
    fn change(&mut self) -> Write {
        let last = self.last();
        let count = self.draws.between(1, 4);
        let random = self.draws.bits();
        let model = &mut self.model;
        match self.draws.below(40) {
            0 => {
                *model = Image::empty(model.identity.node, model.identity.log_id, random);
                model.to_write()
            }
            1 | 2 => {
                let index = self.draws.between(model.base.index, last + 2);
                let at = Position { term: model.hard.term, index };
                let snapshot = Some((at, self.state()));
                self.model.entries.clear();
                self.model.snapshot = snapshot.clone();
                self.model.base = at;
                Write { snapshot, base: Some(at), clears_log: true, ..Write::default() }
            }
            3..6 => model.start(random),
            6..9 => {
                model.seen.insert(count, model.identity.start);
                Write { seen: Some(model.seen.clone()), ..Write::default() }
            }
            9..14 => {
                model.hard = HardState { term: model.hard.term + 1, vote: count, commit: last };
                Write { hard: Some(model.hard), ..Write::default() }
            }
            14..20 => {
                let first = last.saturating_sub(random % 6).max(model.base.index + 1);
                self.entries(first, count, 50)
            }
            20..23 => self.entries(last + 1, count, 72_000),
            _ => self.entries(last + 1, count, 200),
        }
    }

    fn batch(&mut self) -> Vec<Write> {
        (0..self.draws.between(1, 3)).map(|_| self.change()).collect()
    }
}

fn write_many(s: &mut Server) -> Checked {
    for _ in 0..s.draws.between(2, 20) {
        let mut copy = s.model.clone();
        let writes = s.batch();
        s.write(&writes)?;
        writes.iter().for_each(|write| copy.apply(write));
        ensure!(copy == s.model, "an image in memory differs after a write");
    }
    Ok(())
}

/// Small writes go to a write-ahead log, and a large write flushes that WAL into the
/// database. Checks that small writes of each kind survive this flush.
fn move_wal(s: &mut Server) -> Checked {
    for _ in 0..s.draws.between(2, 6) {
        let append = s.entries(s.last() + 1, 7, 9);
        let mut write = Write::default();
        match s.draws.below(6) {
            0 => write = s.entries(s.last() - 5, 1, 9),
            1 => {
                s.model.base = append.entries[1].at;
                write.base = Some(append.entries[1].at);
                s.model.entries.retain(|index, _| *index > append.entries[1].at.index);
            }
            2 => {
                write.clears_log = true;
                s.model.entries.clear();
            }
            3 => {
                s.model.hard.term += 1;
                write.hard = Some(s.model.hard);
            }
            4 => write = s.model.start(s.draws.bits()),
            _ => {
                s.model.seen.insert(s.draws.below(9), s.model.identity.start);
                write.seen = Some(s.model.seen.clone());
            }
        }
        s.write(&[append]).and_then(|()| s.write(&[write]))?;
    }
    let first = s.last() + 1;
    let is_cut = s.draws.percent(50);
    let mut writes = vec![s.entries(first, if is_cut { 3 } else { 1 }, 160_000)];
    if is_cut {
        writes.push(s.entries(first, 1, 9));
    }
    s.write(&writes)
}

/// Checks that an unfinished snapshot leaves nothing behind when a smaller one supersedes it, and
/// that compaction removes log entries faster than new ones arrive.
fn supersede(s: &mut Server) -> Checked {
    let write = s.entries(s.last() + 1, 800, 1);
    let at = write.entries[799].at;
    let state = State::default();
    s.write(&[write])?;
    s.disk()?.begin(at, at, Box::new(std::iter::repeat((vec![7], false))));
    (0..2).try_for_each(|_| s.disk()?.step().map(drop).map_err(|e| e.to_string()))?;
    s.disk()?.begin(at, at, Box::new([(state.to_bytes(), true)].into_iter()));
    let length = s.model.entries.len();
    let mut steps = 0;
    while s.disk()?.step().map_err(|e| e.to_string())? {
        steps += 1;
        ensure!(steps <= 2 + length / 300, "{steps} steps do not remove {length} entries");
        let write = s.entries(s.last() + 1, if steps > 1 { 150 } else { 1 }, 1);
        s.write(&[write])?;
    }
    s.model.entries.retain(|index, _| *index > at.index);
    s.model.snapshot = Some((at, state));
    s.model.base = at;
    Ok(())
}

/// Checks that most small log appends cost a single write to the file.
fn append(s: &mut Server) -> Checked {
    let mut costly = 0;
    for _ in 0..100 {
        let write = s.entries(s.last() + 1, 1, 200);
        let before = s.file.writes().len();
        s.write(&[write])?;
        costly += usize::from(s.file.writes().len() > before + 1);
    }
    ensure!(costly <= 5, "{costly} of 100 small writes need a transaction");
    Ok(())
}

/// Checks that a power failure leaves all of a batch or nothing.
fn tear(s: &mut Server) -> Checked {
    write_many(s)?;
    let before = s.model.clone();
    let writes = s.batch();
    s.file.0.fail_after(Some(choose(&mut s.draws, &[0, 1, 1, 3, 6, 12])));
    let has_failed = s.write(&writes).is_err();
    let found = s.reboot()?;
    ensure!(found == s.model || has_failed && found == before, "a batch is torn");
    s.model = found;
    Ok(())
}

/// Checks that a write which failed with a disk error succeeds when it is retried.
fn retry(s: &mut Server) -> Checked {
    let write = [s.entries(s.last() + 1, 3, 72_000)];
    s.file.0.fail_after(Some(s.draws.below(3) as u32));
    ensure!(s.write(&write).is_err(), "an error is not reported");
    s.file.0.fail_after(None);
    s.write(&write)
}

/// Checks that a snapshot, written in steps between other writes, replaces the log entries that it
/// covers, unless the snapshot is abandoned.
fn compact(s: &mut Server) -> Checked {
    for _ in 0..s.draws.between(1, 3) {
        let count = choose(&mut s.draws, &[5, 400]);
        let write = s.entries(s.last() + 1, count, 20);
        let [base, at] = [4, 2].map(|back| write.entries[count as usize - back].at);
        s.write(&[write])?;
        let snapshot = Snapshot { at, state: s.state(), base };
        let mut parts = Vec::new();
        snapshot.encode(|part| {
            parts.push(part);
            true
        });
        let steps = parts.len();
        let fate = s.draws.below(6);
        s.disk()?.begin(at, base, Box::new(parts.into_iter()));
        if fate == 0 {
            (0..steps).try_for_each(|_| s.disk()?.step().map(drop).map_err(|e| e.to_string()))?;
            continue;
        } else if fate == 1 {
            s.write(&[s.model.to_write()])?;
        } else if fate == 2 {
            s.file.0.fail_after(Some(0));
            ensure!(s.disk()?.step().is_err(), "an error is not reported");
            s.file.0.fail_after(None);
        } else {
            s.model.entries.retain(|index, _| *index > base.index);
            s.model.snapshot = Some((at, snapshot.state));
            s.model.base = base;
        }
        let mut taken = 0;
        while s.disk()?.step().map_err(|e| e.to_string())? {
            let write = s.entries(s.last() + 1, 1, 20);
            s.write(&[write])?;
            taken += 1;
        }
        // A compaction step blocks other writes, so it must remove only a part of a long log.
        let least = if fate > 2 { steps + count as usize / 200 } else { 0 };
        ensure!((least..80).contains(&taken), "{taken} steps for {count} entries");
    }
    Ok(())
}

/// Checks that a flipped bit in the middle of the log is reported as damage. Later writes were
/// acknowledged, so it must not pass for a write that a crash has torn.
fn damage(s: &mut Server) -> Checked {
    let mut places = Vec::new();
    for _ in 0..4 {
        let write = s.entries(s.last() + 1, 1, 50);
        s.write(&[write])?;
        places.extend(s.file.writes().last().copied());
    }
    s.power_off();
    let (offset, length) = choose(&mut s.draws, &places[1..3]);
    let at = offset + s.draws.below(length as u64);
    let file = s.file.clone();
    let flip = || {
        let mut byte = [0];
        file.read(at, &mut byte)?;
        file.write(at, &[byte[0] ^ 4]).and_then(|()| file.sync())
    };
    flip().map_err(|e| e.to_string())?;
    let found = file.open().and_then(|mut disk| disk.load());
    ensure!(matches!(found, Err(DiskError::Damaged(_))), "a flipped bit is not noticed");
    flip().map_err(|e| e.to_string())
}

/// Checks that a saved snapshot can be read back, and that a truncated or corrupted file never
/// yields the last part, which would complete a restore.
fn save(s: &mut Server) -> Checked {
    let state = s.state();
    let index = s.draws.below(1 << 40);
    let mut file = Vec::new();
    let body = vec![7; choose(&mut s.draws, &[9, 9, 600_000])];
    let extras = Extras { external: vec![(1, "far".into(), body.into())], ..Extras::default() };
    let extras = if s.draws.percent(70) { Some(extras) } else { None };
    archive::pack_with(index, &state, extras.as_ref(), &mut file).map_err(|e| e.to_string())?;
    let read = |file: &[u8]| {
        let mut parts = Vec::new();
        let mut is_whole = false;
        let mut extras = None;
        let take = |part, is_last| {
            parts.push(part);
            is_whole |= is_last;
            true
        };
        let index = archive::unpack_with(file, take, |found| extras = Some(found));
        (index, is_whole.then(|| State::from_parts(parts.into_iter())), extras)
    };
    let mut full = vec![0; s.draws.below(file.len() as u64) as usize];
    let result = archive::pack_with(index, &state, extras.as_ref(), &mut full[..]);
    ensure!(result.is_err(), "a full disk is not reported");
    let intact = (Ok(index), Some(Some(state)), extras);
    ensure!(read(&file) == intact, "it does not read back");
    for length in [full.len(), file.len() - 1] {
        ensure!(matches!(read(&file[..length]), (Err(_), None, None)), "a cut file is read");
    }
    let text = String::from_utf8_lossy(&file).into_owned();
    ensure_eq!(read(text.as_bytes()).0, Err(ArchiveError::Text), "a file that was saved as text");
    file[full.len()] ^= 16;
    let found = read(&file);
    ensure!(matches!(found, (Err(_), None, None)) || found == intact, "a changed file is read");
    Ok(())
}
