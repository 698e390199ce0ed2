//! Saves the agent's state in the background, so that gossip never waits for the disk. A newer
//! state replaces one that is still queued. A failed save is retried with backoff until it works.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::{
    Backoff, ClusterIdentity, Instant, Node, Persist, PersistToken, catalog::Catalog,
};
use quorate_host::sync::Lock as _;
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::{
    DataDir, PersistError, catalog::CatalogFile, members::MemberListFile, retry::on_thread,
};
use crate::{limit::LogLimit, task};

/// The pause after a failed save.
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(10));

/// The handle through which the gossip driver has its state saved in the background.
#[derive(Debug)]
pub struct Writer {
    queue: watch::Sender<Option<Persist>>,
    cluster: watch::Sender<ClusterIdentity>,
    done: mpsc::Receiver<PersistToken>,
    task: JoinHandle<()>,
    catalog: CatalogFile,
    members: MemberListFile,
}

impl Writer {
    /// Starts writing to `dir`. Must be called within a tokio runtime.
    pub fn start(dir: DataDir) -> Self {
        let (queue, queued) = watch::channel(None);
        let (done_tx, done) = mpsc::channel(16);
        let path = dir.path().to_owned();
        let dir = Arc::new(Mutex::new(dir));
        let members = MemberListFile::new(path.clone(), Arc::clone(&dir));
        let catalog = CatalogFile::new(path, Arc::clone(&dir));
        let (cluster, clusters) = watch::channel(ClusterIdentity::default());
        let task = task::spawn(run(dir, queued, clusters, done_tx));
        Self { queue, cluster, done, task, catalog, members }
    }

    /// Saves the identity of the cluster with the next state, if it has changed.
    pub fn set_cluster(&self, identity: &ClusterIdentity) {
        self.cluster.send_replace(identity.clone());
    }

    /// Queues `p` for saving. It replaces any state that is still queued.
    pub fn submit(&self, p: Persist) {
        self.queue.send_replace(Some(p));
    }

    /// Saves a copy of the catalog in the background, if it has changed and a save is due.
    /// `has_shared` says that records which belong to no agent, such as external nodes, have
    /// changed. They are in no other file, so the save then happens sooner.
    pub fn save_catalog(&mut self, now: Instant, catalog: &Catalog, has_shared: bool) {
        self.catalog.note_size(now, catalog);
        self.catalog.note_returns(now, catalog);
        if has_shared {
            self.catalog.hurry(now, catalog);
        }
        self.catalog.save(now, catalog);
    }

    /// Saves a copy of a large member list in the background, if it has changed and a save is due.
    pub fn save_member_list(&mut self, now: Instant, node: &Node) {
        self.members.save_if_due(now, node);
    }

    /// Like [`Self::save_member_list`], but without delay. [`Self::finish`] waits for the write.
    pub fn save_last_member_list(&mut self, node: &Node) {
        self.members.save(node);
    }

    /// Whether [`Self::save_catalog`] has begun to copy a large catalog, and should be called again
    /// without delay.
    pub const fn is_copying_catalog(&self) -> bool {
        self.catalog.is_copying()
    }

    /// Waits until a submitted state is on disk, and returns its token. States that were replaced
    /// in the queue are never reported. Cancel safe.
    pub async fn saved(&mut self) -> PersistToken {
        match self.done.recv().await {
            Some(token) => token,
            // While the queue is open, the task can only end by a panic, which is already logged.
            None => std::future::pending().await,
        }
    }

    /// Saves the queued state and the catalog, waiting at most `limit`, and unlocks the directory.
    pub async fn finish(self, limit: Duration, catalog: Option<&Catalog>) {
        let Self { queue, mut done, mut task, catalog: file, members, .. } = self;
        drop(queue);
        let drained = async {
            while done.recv().await.is_some() {}
            (&mut task).await
        };
        let (state, (), ()) = tokio::join!(
            timeout(limit, drained),
            file.finish(limit, catalog),
            members.finish(limit)
        );
        if state.is_err() {
            tracing::error!("the last state could not be saved in time");
            task.abort();
        }
    }
}

async fn run(
    dir: Arc<Mutex<DataDir>>,
    mut queue: watch::Receiver<Option<Persist>>,
    cluster: watch::Receiver<ClusterIdentity>,
    done: mpsc::Sender<PersistToken>,
) {
    let mut backoff = RETRY;
    let mut saved_cluster = None;
    let mut log = LogLimit::default();
    let mut cluster_log = LogLimit::default();
    // `changed` fails only once the `Writer` is gone and its last state was taken from the queue.
    while queue.changed().await.is_ok() {
        loop {
            let next = queue.borrow_and_update().clone();
            let Some(Persist { token, state, keys }) = next else { break };
            let identity = cluster.borrow().clone();
            if saved_cluster.as_ref() != Some(&identity) {
                let saved = save_cluster(&dir, identity).await;
                if let Err(e) = &saved
                    && cluster_log.admits()
                {
                    tracing::warn!(error = %e, "the cluster ID is not saved: {e}");
                }
                saved_cluster = saved.ok();
            }
            let dir = Arc::clone(&dir);
            let save = move || {
                // A poisoned lock is safe to use: a panic leaves `DataDir` as a failed save does.
                let mut dir = dir.locked();
                keys.iter().try_for_each(|k| dir.save_keys(k))?;
                dir.save(&state)
            };
            match on_thread(save).await {
                Ok(()) => {
                    backoff.reset();
                    log = LogLimit::default();
                    if done.send(token).await.is_err() {
                        return;
                    }
                    break;
                }
                Err(e) => {
                    if log.admits() {
                        tracing::error!(error = %e, "the state is not saved, trying again: {e}");
                    }
                    sleep(backoff.next_pause()).await;
                }
            }
        }
    }
}

/// Saves the cluster identity and returns it. After a failure the caller still saves the state,
/// which works even on a full disk, and retries the identity with the next state.
async fn save_cluster(
    dir: &Arc<Mutex<DataDir>>,
    identity: ClusterIdentity,
) -> Result<ClusterIdentity, PersistError> {
    let dir = Arc::clone(dir);
    on_thread(move || dir.locked().save_cluster(&identity).map(|()| identity)).await
}
