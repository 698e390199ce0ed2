//! `auto_reload_config`: reloads the configuration when its files change.

use std::{path::PathBuf, time::Duration};

use net_tokio::http::ReloadSender;
use quorate_host::{
    fs::{self, Metadata},
    thread::spawn_blocking,
};
use tokio::{sync::oneshot, time::sleep};

use crate::config::{files::Format, settings::Given};

/// Time between two looks at the files. Those that are still being written change in the meantime.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Each file with its inode, size and time. `None`: it cannot be read.
type FileStamps = Vec<(PathBuf, Option<Metadata>)>;

fn look(given: &[Given]) -> FileStamps {
    let files = |given: &Given| {
        // Other files in a directory do not count, such as a log.
        let counts = |path: &PathBuf| given.has_any_name || Format::of_file(path).is_some();
        let Ok(mut files) = fs::read_dir(&given.path) else { return vec![given.path.clone()] };
        files.retain(counts);
        files.sort();
        files
    };
    // Also of the target of a link, which tools exchange to change several files at once.
    given.iter().flat_map(files).map(|path| (path.clone(), fs::metadata(&path).ok())).collect()
}

/// Asks for a reload after each change of these files and directories, as soon as they have stayed
/// the same for a second. Ends when the agent stops.
pub(super) async fn reload_on_change(paths: Vec<Given>, reloads: ReloadSender) {
    if paths.is_empty() {
        return;
    }
    let look = || {
        let paths = paths.clone();
        spawn_blocking(move || look(&paths))
    };
    let (mut read, mut last) = (None, None);
    while let Ok(seen) = look().await {
        let is_settled = last.as_ref().is_none_or(|last| *last == seen);
        last = Some(seen);
        if is_settled && read != last {
            let is_first = read.is_none();
            read.clone_from(&last);
            if !is_first {
                let (done, result) = oneshot::channel();
                if reloads.send(done).await.is_err() {
                    return;
                }
                // The log has the result.
                let _ = result.await;
            }
        }
        sleep(FILE_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc;

    #[tokio::test(start_paused = true)]
    async fn changes_lead_to_a_reload_when_they_are_complete() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.hcl");
        fs::write(&file, "server = true").unwrap();
        let (sender, mut reloads) = mpsc::channel(1);
        let given = Given { path: dir.path().to_owned(), has_any_name: false };
        let task = tokio::spawn(reload_on_change(vec![given], sender));
        sleep(3 * FILE_POLL_INTERVAL).await;
        fs::write(dir.path().join("agent.log"), "a line").unwrap();
        sleep(3 * FILE_POLL_INTERVAL).await;
        assert!(reloads.try_recv().is_err(), "no file with settings has changed");
        for change in ["a", "new", "remove"] {
            match change {
                "a" => fs::write(&file, "server = false").unwrap(),
                "new" => fs::write(dir.path().join("b.hcl"), "").unwrap(),
                _ => fs::remove_file(&file).unwrap(),
            }
            let done = reloads.recv().await.unwrap();
            done.send(Ok(String::new())).unwrap();
            sleep(3 * FILE_POLL_INTERVAL).await;
            assert!(reloads.try_recv().is_err(), "{change}: one reload is enough");
        }
        drop(reloads);
        fs::write(&file, "").unwrap();
        task.await.unwrap();
    }
}
