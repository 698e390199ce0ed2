//! Tests of [`Disk`], partly by comparison with [`Image`], its in-memory model in the simulator.

mod space;

use proptest::prelude::*;
use quorate_core::ClusterId;

use super::*;
use crate::{
    replica::{LogId, Snapshot},
    state::tests::set,
};

/// Creates an empty `Disk` in a temporary directory, which lasts as long as the returned `TempDir`.
fn new_disk() -> (tempfile::TempDir, std::path::PathBuf, Disk) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store.redb");
    let disk = Disk::open(&path).unwrap();
    (dir, path, disk)
}

fn image() -> Image {
    let node = NodeId::from_random([1; 16]);
    let log_id = LogId { cluster: ClusterId::from_random([2; 16]), recovery: (0, 0) };
    Image::of_first_voter(node, log_id, 7, &[node]).unwrap()
}

fn entries(first: u64, count: u64, term: u64, bytes: usize) -> Vec<LogEntry> {
    let entry = |index| LogEntry {
        at: Position { term, index },
        data: vec![index as u8; bytes].into(),
        servers: Default::default(),
    };
    (first..first + count).map(entry).collect()
}

#[test]
fn a_file_has_what_was_written_to_it() {
    let (_dir, path, mut disk) = new_disk();
    assert_eq!(disk.load().unwrap(), None);
    let mut image = image();
    let start = image.start(3);
    disk.write(&[image.to_write(), start]).unwrap();
    drop(disk);
    let mut disk = Disk::open(&path).unwrap();
    assert_eq!(disk.load().unwrap().as_ref(), Some(&image));
}

#[test]
fn a_damaged_file_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), [7; 9000]).unwrap();
    assert!(Disk::open(file.path()).is_err());
}

#[test]
fn a_changed_entry_in_the_database_is_noticed() {
    let (_dir, path, mut disk) = new_disk();
    disk.write(&[Write { entries: entries(2, 1, 1, 500), ..image().to_write() }]).unwrap();
    drop(disk);
    let mut bytes = std::fs::read(&path).unwrap();
    let database = &mut bytes[wal::BYTES as usize..];
    let at = database.windows(500).position(|data| data == [2; 500]).unwrap();
    database[at + 250] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let loaded = Disk::open(&path).and_then(|mut disk| disk.load());
    assert!(matches!(loaded, Err(DiskError::Damaged(_))), "{loaded:?}");
}

#[test]
fn damage_in_the_middle_of_the_wal_is_noticed() {
    let (_dir, path, mut disk) = new_disk();
    disk.write(&[image().to_write()]).unwrap();
    let write = |n: u64| Write { entries: entries(n + 2, 1, 1, 40), ..Write::default() };
    (0..9).for_each(|n| disk.write(&[write(n)]).unwrap());
    drop(disk);
    let load = || Disk::open(&path).unwrap().load().map(|image| image.unwrap().entries.len());
    assert_eq!(load().unwrap(), 9);
    let bytes = std::fs::read(&path).unwrap();
    let end = bytes[..wal::BYTES as usize].iter().rposition(|b| *b != 0).unwrap();
    let damaged = |at: usize| {
        let mut bytes = bytes.clone();
        bytes[at] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        load()
    };
    for at in [0, 4, 100, end / 2] {
        assert!(matches!(damaged(at), Err(DiskError::Damaged(_))), "byte {at}");
    }
    assert_eq!(damaged(end).unwrap(), 8, "the last record was not complete");
}

fn parts(snapshot: &Snapshot) -> SnapshotParts {
    let mut parts = Vec::new();
    snapshot.encode(|part| {
        parts.push(part);
        true
    });
    Box::new(parts.into_iter())
}

/// A snapshot at log index 90 that is large enough to be written in several chunks.
fn large_snapshot() -> Snapshot {
    let mut state = State::default();
    for n in 1..=90 {
        state.apply(n, set(&n.to_string(), vec![n as u8; 30_000]));
    }
    let at = |index| Position { term: 1, index };
    Snapshot { at: at(90), state, base: at(80) }
}

#[test]
fn parts_of_a_state_are_its_encoding() {
    let snapshot = large_snapshot();
    let parts: Vec<_> = parts(&snapshot).collect();
    assert!(parts.len() > 2 && parts.iter().all(|(part, _)| part.len() <= PART_BYTES));
    assert_eq!(parts.iter().filter(|(_, is_last)| *is_last).count(), 1);
    let all: Vec<u8> = parts.into_iter().flat_map(|(part, _)| part).collect();
    assert!(all == snapshot.state.to_bytes());
}

/// The file must be readable after each step of a snapshot, because the process may end there.
#[test]
fn other_writes_come_between_the_steps_of_a_snapshot() {
    let snapshot = large_snapshot();
    let dir = tempfile::tempdir().unwrap();
    for steps in 0.. {
        let path = dir.path().join(format!("{steps}.redb"));
        let mut disk = Disk::open(&path).unwrap();
        let first = image();
        disk.write(&[first.to_write()]).unwrap();
        disk.write(&[Write { entries: entries(2, 99, 1, 60_000), ..Write::default() }]).unwrap();
        disk.begin(snapshot.at, snapshot.base, parts(&snapshot));
        let mut last = 100;
        let mut is_left = true;
        while is_left && last < 100 + steps {
            last += 1;
            let write = Write { entries: entries(last, 1, 1, 40), ..Write::default() };
            disk.write(&[write]).unwrap();
            is_left = disk.step().unwrap();
        }
        drop(disk);
        let found = Disk::open(&path).unwrap().load().unwrap().unwrap();
        let indexes: Vec<u64> = found.entries.keys().copied().collect();
        assert_eq!(indexes, Vec::from_iter(found.base.index + 1..=last), "after {steps} steps");
        let (at, state) = found.snapshot.unwrap();
        let is_new = at == snapshot.at;
        assert!(if is_new { state == snapshot.state } else { Some((at, state)) == first.snapshot });
        assert!(found.base.index <= at.index, "after {steps} steps");
        if !is_left {
            assert!(is_new && found.base == snapshot.base && steps > 5);
            return;
        }
    }
}

#[test]
fn a_snapshot_of_a_later_version_is_not_called_damaged() {
    let (_dir, _, mut disk) = new_disk();
    disk.write(&[image().to_write()]).unwrap();
    let at = Position { term: 1, index: 1 };
    let mut state = State::default().to_bytes();
    state.push(1);
    disk.begin(at, at, Box::new([(state, true)].into_iter()));
    while disk.step().unwrap() {}
    assert!(matches!(disk.load(), Err(DiskError::Unknown("the snapshot"))));
}

#[test]
fn a_snapshot_without_its_last_part_is_given_up() {
    let (_dir, _, mut disk) = new_disk();
    disk.write(&[image().to_write()]).unwrap();
    let snapshot = large_snapshot();
    disk.begin(snapshot.at, snapshot.base, Box::new(parts(&snapshot).take(2)));
    while disk.step().unwrap() {}
    assert_eq!(disk.load().unwrap(), Some(image()));
    // A write that replaces the state cancels the unfinished snapshot, which is older.
    disk.begin(snapshot.at, snapshot.base, parts(&snapshot));
    assert!(disk.step().unwrap());
    disk.write(&[image().to_write()]).unwrap();
    assert!(!disk.step().unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Random writes have the same effect on a `Disk` as on the in-memory `Image`.
    #[test]
    fn the_file_agrees_with_the_model(
        steps in prop::collection::vec((0_u64..8, 1_u64..12, 0_u64..5), 1..16),
    ) {
        let (_dir, path, mut disk) = new_disk();
        let mut model = image();
        disk.write(&[model.to_write()]).unwrap();
        for (n, (kind, a, b)) in steps.into_iter().enumerate() {
            let last = model.entries.last_key_value().map_or(model.base.index, |(i, _)| *i);
            let first = last.saturating_sub(b).max(model.base.index) + 1;
            let term = n as u64 + 2;
            let hard = Some(HardState { term, vote: 1, commit: model.base.index });
            let write = match kind {
                0..4 => Write { entries: entries(first, a, term, 40), hard, ..Write::default() },
                // Large entries, which overflow the WAL.
                4 => Write { entries: entries(first, a, term, 99_000), ..Write::default() },
                5 => {
                    drop(disk);
                    disk = Disk::open(&path).unwrap();
                    continue;
                }
                6 => {
                    let index = last.min(model.base.index + a);
                    let base = Position { term: 1, index };
                    let snapshot = Some((base, State::default()));
                    let clears_log = b == 0;
                    Write { base: Some(base), snapshot, clears_log, ..Write::default() }
                }
                _ => Write { wipes: true, ..image().to_write() },
            };
            model.apply(&write);
            disk.write(&[write]).unwrap();
        }
        prop_assert_eq!(disk.load().unwrap(), Some(model));
    }
}

/// Log compaction must proceed in small steps, because all other writes wait while a step runs.
#[test]
fn the_log_is_shortened_in_small_steps_and_faster_than_it_grows() {
    let (_dir, _, mut disk) = new_disk();
    disk.write(&[image().to_write()]).unwrap();
    disk.write(&[Write { entries: entries(2, 2000, 1, 40), ..Write::default() }]).unwrap();
    let at = Position { term: 1, index: 2000 };
    let snapshot = Snapshot { at, state: State::default(), base: at };
    disk.begin(at, at, parts(&snapshot));
    let mut base_after_step = |new: Vec<LogEntry>| {
        disk.write(&[Write { entries: new, ..Write::default() }]).unwrap();
        assert!(disk.step().unwrap());
        disk.load().unwrap().unwrap().base.index
    };
    assert_eq!([(); 4].map(|()| base_after_step(Vec::new())), [1, 1, 129, 257]);
    assert_eq!(base_after_step(entries(2002, 500, 1, 40)), 257 + 128 + 1000);
}

#[test]
fn servers_with_the_same_writes_seldom_empty_their_wals_together() {
    let [first, second] = [1, 2].map(|n| {
        let (_dir, _, mut disk) = new_disk();
        let mut image = image();
        image.identity.node = NodeId::from_random([n; 16]);
        disk.write(&[image.to_write()]).unwrap();
        let empties = |index: &u64| {
            let write = Write { entries: entries(*index, 1, 1, 3200), ..Write::default() };
            disk.write(&[write]).unwrap();
            disk.parts.as_ref().unwrap().wal.as_ref().unwrap().end == 0
        };
        Vec::from_iter((2..400).filter(empties))
    });
    let together = first.iter().filter(|index| second.contains(index)).count();
    assert!(first.len() >= 10 && together <= 2, "{first:?} and {second:?}");
}

#[test]
fn later_votes_and_entries_replace_earlier_ones_when_the_wal_is_emptied() {
    let (_dir, _, mut disk) = new_disk();
    let mut model = image();
    disk.write(&[model.to_write()]).unwrap();
    for (first, count, term) in [(2, 5, 2), (4, 1, 3), (5, 1, 4)] {
        let hard = Some(HardState { term, vote: term, commit: 1 });
        let entries = entries(first, count, term, 40);
        let write = Write { entries, hard, ..Write::default() };
        model.apply(&write);
        disk.write(&[write]).unwrap();
    }
    disk.transact(|_, _| Ok(())).unwrap();
    assert_eq!(disk.load().unwrap(), Some(model));
}
