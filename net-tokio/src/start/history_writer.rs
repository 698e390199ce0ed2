//! Loads and saves the history of changes in the cluster.

use std::{path::PathBuf, sync::Arc, time::Duration};

use quorate_agent::{catalog::history::History, handle::AgentHandle};
use quorate_base::task::Task;
use quorate_host::thread::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};

/// Time between two writes of the history file while changes keep arriving.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of writes that may follow each other without a pause, after a quiet period.
const MAX_WRITE_BURST: u32 = 5;
/// Delay before a failed write of the history file is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

/// Loads the history and the service certificates of an earlier run. Returns the tasks that keep
/// both up to date and save them.
pub(super) async fn load_history(handle: &AgentHandle, dir: Option<PathBuf>) -> Vec<Task> {
    let store = Arc::clone(handle.store());
    let mut tasks = vec![
        Task::start(Arc::clone(&store).follow_history()),
        Task::start(Arc::clone(&store).keep_leaves()),
    ];
    let Some(dir) = dir else { return tasks };
    let history = Arc::clone(handle.history());
    let same = Arc::clone(&history);
    let open = move || {
        same.open(dir.clone());
        store.leaves.open(dir);
    };
    // The task fails only by a panic, which is already logged.
    let _ = spawn_blocking(open).await;
    tasks.push(Task::start(save_all(history)));
    tasks
}

/// Saves the history to disk soon after each new entry, with a rate limit. Never returns.
async fn save_all(history: Arc<History>) {
    let news = history.news();
    // The rate limit: each write moves `until` forward by one interval, and the task sleeps until
    // then. After a quiet period, `until` lies a few intervals in the past, which allows a burst.
    let mut until = None;
    loop {
        news.notified().await;
        if save(&history).await {
            let quiet = Instant::now().checked_sub(WRITE_INTERVAL * MAX_WRITE_BURST);
            let next = until.max(quiet).unwrap_or_else(Instant::now) + WRITE_INTERVAL;
            until = Some(next);
            sleep_until(next).await;
        } else {
            sleep(RETRY_BACKOFF).await;
            news.notify_one();
        }
    }
}

/// Writes the unsaved entries of the history to disk. Returns whether everything is saved.
pub(super) async fn save(history: &Arc<History>) -> bool {
    let history = Arc::clone(history);
    // A panic is already logged, and counts as a failed save.
    spawn_blocking(move || history.save()).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        NodeId,
        catalog::{Body, RecordChange, RecordKey},
    };

    use super::*;
    use quorate_agent::servers::access::AccessConfig;
    use quorate_base::persist::write_sealed;
    use quorate_catalog::{
        testing::{info, view},
        view::Services,
    };
    use quorate_certificates::tls::Authority;

    /// Records the n-th change of a service of this agent.
    fn change(history: &History, n: u8) {
        let owner = NodeId::from_bytes([1; 16]);
        let key = RecordKey::service("web").unwrap();
        let body = Body::new(vec![n]).ok();
        let mut changes = history.at(Duration::from_secs(1000 + u64::from(n)), true).unwrap();
        changes.records(&Services::default(), &[RecordChange { owner, key, body }]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_on_disk_at_once_and_many_share_a_write() {
        let place = tempfile::tempdir().unwrap();
        let history = Arc::new(History::new(NodeId::from_bytes([1; 16])));
        history.know_own();
        history.open(place.path().to_owned());
        let _task = Task::start(save_all(Arc::clone(&history)));
        let size = || std::fs::metadata(place.path().join("history")).map_or(0, |m| m.len());
        let mut sizes = std::collections::BTreeSet::new();
        for n in 0..250 {
            change(&history, n);
            // This sleep also waits for a write in progress, because tokio's paused time does not
            // advance while a blocking task runs.
            sleep(Duration::from_millis(10)).await;
            sizes.insert(size());
            assert!(size() > 0, "the first change waits for nothing");
        }
        // Expect the initial burst of writes, and then one per second.
        assert!((6..=8).contains(&sizes.len()), "{sizes:?}");
        sleep(WRITE_INTERVAL).await;
        let read = History::new(NodeId::from_bytes([1; 16]));
        read.open(place.path().to_owned());
        assert_eq!(read.log().within((0, u64::MAX)).count(), 250);
    }

    #[tokio::test(start_paused = true)]
    async fn only_news_is_written_and_a_failure_is_repeated_after_a_pause() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path();
        let history = Arc::new(History::new(NodeId::from_bytes([1; 16])));
        history.know_own();
        history.open(dir.to_owned());
        let _task = Task::start(save_all(Arc::clone(&history)));
        sleep(RETRY_BACKOFF).await;
        std::fs::remove_dir(dir).expect("it is empty");
        change(&history, 1);
        sleep(WRITE_INTERVAL).await;
        std::fs::create_dir(dir).unwrap();
        for (time, is_saved) in [(RETRY_BACKOFF / 2, false), (RETRY_BACKOFF, true)] {
            sleep(time).await;
            assert_eq!(dir.join("history").exists(), is_saved);
        }
    }

    #[tokio::test]
    async fn the_certificates_of_services_are_remembered_too() {
        let place = tempfile::tempdir().unwrap();
        let life = Duration::from_secs(86_400);
        let certificate = Authority::create("web", life).unwrap();
        let saved = vec![("web", "key", certificate.certificate(), "root", 1_u64)];
        write_sealed(place.path(), "service-certificates", 3, &saved).unwrap();
        let (handle, _parts) = AgentHandle::new(info(), view(20), AccessConfig::default());
        let _tasks = load_history(&handle, Some(place.path().to_owned())).await;
        assert!(handle.store().leaves.has("web"));
    }
}
