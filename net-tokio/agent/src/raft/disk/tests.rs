//! Tests what the disk thread writes to the Raft database, and when.

use std::sync::Arc;

use quorate_core::ClusterId;
use quorate_host::fs;
use store::{
    replica::{Image, LogEntry, LogId, Position, Snapshot, Write},
    state::{Command, Key, Op, State, Verb},
};
use tokio::time::sleep;

use super::Writer;
use crate::tests::rig::{DISK_TIME, id, secs, simulate, timed};

const FILE: &str = "data/store.redb";
const REPLACED: &str = "data/store.redb.replaced";

async fn open(path: Option<&str>) -> (Writer, Option<Image>) {
    let (writer, found) = Writer::start(path.map(Into::into), Arc::default()).unwrap();
    (writer, found.await.unwrap().unwrap())
}

async fn load(path: &str) -> Image {
    let (writer, image) = open(Some(path)).await;
    writer.finish().await;
    image.unwrap()
}

/// Waits for each write before sending the next, so that they are not batched.
async fn write(writer: &mut Writer, writes: impl IntoIterator<Item = Write>) {
    for write in writes {
        writer.write(write);
        writer.done.recv().await.unwrap();
    }
}

/// A write that wipes the database, and starts an empty Raft log.
fn wipe() -> Write {
    let log_id = LogId { cluster: ClusterId::from_random([5; 16]), recovery: (0, 0) };
    Image::empty(id(1), log_id, 1).to_write()
}

fn entry(index: u64) -> Write {
    let entry = LogEntry { at: Position { term: 1, index }, data: "".into(), servers: "".into() };
    Write { token: index, entries: vec![entry], ..Write::default() }
}

/// A snapshot of the state after one log entry, which has set `key`.
fn snapshot(key: &Key) -> Box<Snapshot> {
    let mut state = State::default();
    let at = Position { term: 1, index: 1 };
    state.apply(1, Command::Keys(vec![Op { key: key.clone(), verb: Verb::Set("".into(), 0) }]));
    Box::new(Snapshot { at, state, base: at })
}

#[test]
fn writes_that_come_while_the_disk_is_busy_are_written_together() {
    simulate(async |_| {
        let ((mut writer, _), time) = timed(open(None)).await;
        assert!(time >= DISK_TIME, "reading takes the time of the disk");
        writer.write(entry(1));
        sleep(DISK_TIME / 2).await;
        writer.write(entry(2));
        assert_eq!(writer.done.recv().await, Some(2));
    });
}

#[test]
fn what_waits_at_the_end_is_written_before_the_file_is_closed() {
    simulate(async |rig| {
        let (writer, _) = open(Some(FILE)).await;
        [wipe(), entry(1)].into_iter().for_each(|write| writer.write(write));
        writer.finish().await;
        assert!(!rig.host.has_open_files());
        assert_eq!(load(FILE).await.entries.len(), 1);
    });
}

#[test]
fn a_full_disk_is_a_problem_until_the_write_has_succeeded() {
    simulate(async |rig| {
        let (mut writer, _) = open(Some(FILE)).await;
        rig.host.state().refuses_writes = true;
        writer.write(wipe());
        sleep(secs(3)).await;
        assert!(writer.problem().is_some() && writer.done.is_empty());
        rig.host.state().refuses_writes = false;
        writer.done.recv().await.unwrap();
        assert_eq!(writer.problem(), None);
    });
}

#[test]
fn a_snapshot_is_finished_without_further_writes_unless_its_state_is_replaced() {
    for is_replaced in [false, true] {
        simulate(async |_| {
            let (mut writer, _) = open(Some(FILE)).await;
            write(&mut writer, [wipe(), entry(1)]).await;
            writer.keep(snapshot(&"a".into()));
            write(&mut writer, is_replaced.then(wipe)).await;
            sleep(secs(1)).await;
            writer.finish().await;
            let image = load(FILE).await;
            assert_eq!((image.snapshot.is_none(), image.entries.len()), (is_replaced, 0));
        });
    }
}

#[test]
fn without_a_file_a_snapshot_does_not_stay_in_memory() {
    simulate(async |_| {
        let (writer, _) = open(None).await;
        let key = Key::from("a");
        writer.keep(snapshot(&key));
        sleep(secs(1)).await;
        assert_eq!(Arc::strong_count(&key), 1);
    });
}

/// The Raft database is backed up before it is wiped. A server that joins others wipes it twice:
/// when it finds its data outdated, and when they accept it. The second wipe must not overwrite the
/// backup from the first.
#[test]
fn the_copy_of_replaced_data_is_never_an_empty_log() {
    simulate(async |_| {
        let (mut writer, _) = open(Some(FILE)).await;
        write(&mut writer, [wipe(), wipe()]).await;
        assert!(!fs::exists(REPLACED));
        write(&mut writer, [entry(1), wipe(), wipe()]).await;
        assert_eq!(load(REPLACED).await.entries.len(), 1);
    });
}
