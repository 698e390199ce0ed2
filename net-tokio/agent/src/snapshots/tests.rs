//! The schedule, with a fake server in paused time.

use std::sync::{Arc, Mutex};

use quorate_catalog::{
    testing::{info, member},
    view::{Status, View},
};
use quorate_core::{NodeId, Role};
use store::{server::Response, state::Answer};

use super::*;
use crate::{catalog::published::Published, handle::HandleConfig, pool::node::NodeHandle};

const MINUTE: Duration = Duration::from_secs(60);

/// A server whose log ends at the index 1.
struct Server {
    handle: AgentHandle,
    /// The byte that is repeated to form the server's cluster ID.
    cluster: Arc<Mutex<u8>>,
    dir: tempfile::TempDir,
}

impl Server {
    fn start() -> Self {
        let own = member("agent-one", 10, Role::Client, Status::Alive);
        let published = Published::from(View::new(1, info().id, info().label, vec![own]));
        let (node, _) = NodeHandle::new(info(), published.clone());
        let config = HandleConfig { runs_store: true, ..HandleConfig::default() };
        let (handle, _, mut requests) = AgentHandle::with(node, published, config);
        let local = Arc::clone(handle.local_server());
        let cluster = Arc::new(Mutex::new(0x10));
        let byte = Arc::clone(&cluster);
        local.set_loading(false);
        tokio::spawn(async move {
            loop {
                if let Ok(Some((_, reply))) = timeout(MINUTE / 60, requests.recv()).await {
                    reply.send(Response::Answer(1, Answer::Entries(Vec::new()))).unwrap();
                }
                if let Some(request) = local.take_copy_request() {
                    let cluster = ClusterId::from_random([*byte.lock().unwrap(); 16]);
                    let state = Box::new(State::new(Servers::new(&[NodeId::from_bytes([10; 16])])));
                    assert!(request.send(ReplicaCopy { cluster, last_index: 1, state }).is_ok());
                }
            }
        });
        Self { handle, cluster, dir: tempfile::tempdir().unwrap() }
    }

    fn schedule(&self, command: &[&str]) -> Schedule<'_> {
        let command = command.iter().map(|word| (*word).to_owned()).collect();
        Schedule {
            handle: &self.handle,
            config: SnapshotConfig { command, ..SnapshotConfig::default() },
            dir: self.dir.path().join("snapshots"),
            cluster: None,
            due: None,
            index: 0,
            pending: None,
        }
    }

    fn files(&self) -> Vec<PathBuf> {
        fs::read_dir(self.dir.path().join("snapshots")).unwrap()
    }

    /// Deletes all snapshot files, and returns the `CLUSTER` part of each name
    /// (`DATACENTER-NODE-CLUSTER-TIME-INDEX.snap`).
    fn take_files(&self) -> Vec<String> {
        let take = |file: &PathBuf| {
            fs::remove_file(file).unwrap();
            SnapshotName::parse(file).unwrap().cluster().to_owned()
        };
        self.files().iter().map(take).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_moved_away_does_not_change_the_schedule() {
    let server = Server::start();
    let mut schedule = server.schedule(&[]);
    let due = schedule.advance().await.unwrap();
    assert_eq!(server.take_files().len(), 1);
    assert_eq!(schedule.advance().await.unwrap(), due);
    assert!(server.files().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_restore_that_is_saved_already_brings_no_snapshot_forward() {
    let server = Server::start();
    server.handle.local_server().stats.restored.send_replace(1);
    server.schedule(&[]).advance().await.unwrap();
    let mut restarted = server.schedule(&[]);
    restarted.advance().await.unwrap();
    let due = Instant::now() + MINUTE;
    restarted.wait(due).await;
    assert!(Instant::now() >= due);
}

#[tokio::test(start_paused = true)]
async fn a_series_keeps_its_name_until_the_cluster_changes() {
    let server = Server::start();
    let mut schedule = server.schedule(&[]);
    // A snapshot with a higher index (900) than the server's shows a data loss, so new files get
    // the next cluster number in their names. They keep it even after that snapshot is deleted,
    // because copies of it may exist elsewhere.
    let lost = schedule.dir.join("dc1-agent-one-10101010-19700101T000000Z-900.snap");
    fs::create_dir_all(&schedule.dir).and_then(|()| fs::write(&lost, "")).unwrap();
    schedule.save().await.unwrap();
    fs::remove_file(lost).unwrap();
    assert_eq!(server.take_files(), ["10101011"]);
    for (cluster, name) in [(0x10, "10101011"), (0x20, "20202020")] {
        *server.cluster.lock().unwrap() = cluster;
        schedule.save().await.unwrap();
        assert_eq!(server.take_files(), [name]);
    }
}

#[tokio::test]
async fn the_command_gets_a_file_until_it_succeeds_and_doctor_does_not_show_its_output() {
    let server = Server::start();
    let file = server.dir.path().join("file");
    let copies = server.dir.path().join("copies");
    let script = format!("echo password; cat {{}} >>{}", copies.display());
    let mut schedule = server.schedule(&["/bin/sh", "-c", &script]);
    schedule.due = Some(Instant::now() + 60 * MINUTE);
    schedule.pending = Some((file.clone(), MINUTE));
    let last_success = || server.handle.local_server().stats.snapshots().map(|s| s.last_success);
    let error = schedule.advance().await.unwrap_err();
    assert!(error.to_string().contains("password"), "{error}");
    assert_eq!(error.notice().unwrap().detail, "snapshots.command has failed");
    assert_eq!(last_success(), None);
    fs::write(&file, "content").unwrap();
    for _ in 0..2 {
        schedule.advance().await.unwrap();
    }
    assert_eq!(fs::read_to_string(&copies).unwrap(), "content");
    assert_eq!(last_success(), Some(60));
}

#[test]
fn a_name_tells_its_datacenter_and_its_server() {
    let name = SnapshotName::parse(Path::new("dc1-S-1-0a-19700101T000000Z-9.snap")).unwrap();
    for (datacenter, node, want) in [
        ("DC1", None, true),
        ("dc1", Some("s-1"), true),
        ("dc1", Some("s"), false),
        ("dc", None, false),
    ] {
        assert_eq!(name.is_from(datacenter, node), want, "{datacenter} {node:?}");
    }
}
