//! What is written when, and what happens if the disk is full or broken.

use std::time::Duration;

use quorate_core::{
    ClusterIdentity,
    wire::{Key, Keyring},
};
use quorate_fixtures::{Log, TestHost};
use tokio::time::{sleep, timeout};

use super::*;

const DIR: &str = "/data";
const SECOND: Duration = Duration::from_secs(1);

fn open() -> (DataDir, Durable) {
    DataDir::open(Path::new(DIR), None).unwrap()
}

/// Creates a `Writer` and a gossip node. Also returns the node's first request to save its state.
fn writer() -> (Writer, Node, Persist) {
    let (dir, state) = open();
    let mut node = node(state);
    let first = node.poll_persist().unwrap();
    (Writer::start(dir), node, first)
}

#[test]
fn a_full_disk_takes_the_state_and_is_logged_once_each_time() {
    let host = TestHost::install();
    let log = Log::capture();
    let (mut dir, _) = open();
    for time in 1..=2 {
        dir.save(&durable(1)).unwrap();
        host.state().is_full = true;
        // This state has no peers, so it fits in the space of the previous one.
        let state = Durable { generation: 2, ..Durable::new(id(1)) };
        dir.save(&state).unwrap();
        assert_eq!(peek_state(Path::new(DIR)), Some(state));
        assert_eq!(log.count("free some space"), time);
        host.state().is_full = false;
    }
}

#[test]
fn a_newer_version_that_runs_just_before_the_lock_is_noticed() {
    let host = TestHost::install();
    let newer = format::seal(format::VERSION + 1, 1, &(), 0).unwrap();
    host.state().before_lock = Some((Path::new(DIR).join(SLOTS[0]), newer));
    let opened = DataDir::open(Path::new(DIR), None);
    assert!(matches!(opened, Err(PersistError::Newer { .. })), "{opened:?}");
}

#[test]
fn keys_are_written_once_into_a_durable_folder() {
    let host = TestHost::install();
    let (mut dir, _) = open();
    let ring = Keyring::new(Key::new(&[1; 32]).unwrap());
    host.state().events.clear();
    for _ in 0..2 {
        dir.save_keys(&ring).unwrap();
    }
    assert_eq!(host.count("replace /data/serf/local.keyring"), 1);
    assert_eq!(host.count("sync /data"), 1);
}

#[test]
fn an_agent_that_starts_over_forgets_its_cluster_for_good() {
    let _host = TestHost::install();
    let (dir, _) = open();
    dir.save_cluster(&ClusterIdentity::default()).unwrap();
    for (generation, stays) in [(1, true), (0, false)] {
        dir.load_cluster(&durable(generation));
        assert_eq!(fs::exists("/data/cluster"), stays);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_cluster_is_saved_once() {
    let host = TestHost::install();
    let (mut writer, _, state) = writer();
    for _ in 0..3 {
        writer.submit(state.clone());
        writer.saved().await;
    }
    assert_eq!(host.count("replace /data/cluster"), 1);
}

#[tokio::test(start_paused = true)]
async fn after_a_success_the_pauses_are_short_again() {
    let host = TestHost::install();
    let (mut writer, _, state) = writer();
    for (outage, limit) in [(60 * SECOND, 11 * SECOND), (SECOND / 20, SECOND)] {
        host.state().is_read_only = true;
        writer.submit(state.clone());
        sleep(outage).await;
        host.state().is_read_only = false;
        timeout(limit, writer.saved()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_cannot_finish_says_so_and_unlocks_the_directory() {
    let host = TestHost::install();
    let log = Log::capture();
    for is_broken in [false, true] {
        let (writer, _, state) = writer();
        host.state().is_read_only = is_broken;
        writer.submit(state);
        writer.finish(30 * SECOND, None).await;
        assert_eq!(log.count("could not be saved in time"), usize::from(is_broken));
        host.state().is_read_only = false;
        sleep(SECOND / 10).await;
        open();
    }
}

#[tokio::test(start_paused = true)]
async fn a_changing_catalog_is_saved_ever_less_often_or_soon_if_that_is_urgent() {
    let host = TestHost::install();
    let (mut writer, mut node, _) = writer();
    let mut saves = Vec::new();
    for second in 0..250_u8 {
        let now = Instant::ZERO + SECOND * second.into();
        if (5..=140).contains(&second) {
            let key = RecordKey::new(RecordKind::NODE, "printer").unwrap();
            let entries = vec![(key, Body::new(vec![second]).ok())];
            node.command(now, Command::SetShared { entries }).unwrap();
        }
        writer.save_catalog(now, node.catalog(), second == 140);
        sleep(SECOND).await;
        if host.count("replace /data/catalog") > saves.len() {
            saves.push(second);
        }
    }
    assert_eq!(saves, [5, 6, 8, 12, 20, 36, 68, 128, 141]);
}

/// A writer that records the size of each write. The second field says which write fails, counted
/// from 1.
struct Sizes(Vec<usize>, usize);

impl Write for Sizes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.push(bytes.len());
        if self.0.len() == self.1 {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(bytes.len())
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_large_file_is_written_in_chunks_and_fails_if_one_does() {
    let content = vec!["x".repeat(1000); 300];
    let mut file = Sizes(Vec::new(), 0);
    format::seal_into(3, &content, &mut file).unwrap();
    assert!(file.0.len() < 10 && file.0.iter().all(|size| *size < 100_000), "{:?}", file.0);
    let failed = format::seal_into(3, &content, &mut Sizes(Vec::new(), 2));
    assert_eq!(failed.unwrap_err().kind(), io::ErrorKind::StorageFull);
}
