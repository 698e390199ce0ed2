//! `auto_reload_config`: reloads the configuration when its files change.

use std::time::Duration;

use net_tokio::http::ReloadSender;
use quorate_host::thread::spawn_blocking;
use tokio::{
    sync::{oneshot, watch},
    time::sleep,
};

use crate::config::settings::ConfigPath;

/// Time between two polls of the files. A reload waits until two polls agree, so that it does not
/// read a file that is still being written.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Requests a reload whenever the configuration files in `paths` have changed, and then stayed the
/// same for a second. Ends when the agent stops.
///
/// `reloaded` has the files that the last reload has read. They need no second reload, which would
/// replace what programs have registered under the IDs in those files.
pub(super) async fn reload_on_change(
    paths: Vec<ConfigPath>,
    reloaded: watch::Receiver<Vec<ConfigPath>>,
    reloads: ReloadSender,
) {
    if paths.is_empty() {
        return;
    }
    let look = || {
        let paths = paths.clone();
        spawn_blocking(move || paths.iter().map(ConfigPath::look).collect::<Vec<_>>())
    };
    let stamps = |all: &[ConfigPath]| Vec::from_iter(all.iter().map(|given| given.stamps.clone()));
    let mut read = stamps(&paths);
    let mut last = read.clone();
    while let Ok(seen) = look().await {
        let is_settled = last == seen;
        last = seen;
        if stamps(&reloaded.borrow()) == last {
            read.clone_from(&last);
        } else if is_settled && read != last {
            read.clone_from(&last);
            let (done, result) = oneshot::channel();
            if reloads.send(done).await.is_err() {
                return;
            }
            // The reload logs its own result, so this only waits for its end.
            let _ = result.await;
        }
        sleep(FILE_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::Settings;
    use quorate_host::fs;
    use tokio::sync::mpsc;

    #[tokio::test(start_paused = true)]
    async fn a_change_while_the_agent_starts_leads_to_a_reload() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.hcl");
        fs::write(&file, "server = true").unwrap();
        let settings = Settings::from_paths(&[dir.path().to_str().unwrap()], None).unwrap();
        fs::write(&file, "server = false").unwrap();
        let (sender, mut reloads) = mpsc::channel(1);
        tokio::spawn(reload_on_change(settings.paths, watch::channel(Vec::new()).1, sender));
        sleep(3 * FILE_POLL_INTERVAL).await;
        assert!(reloads.try_recv().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn changes_lead_to_a_reload_when_they_are_complete() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.hcl");
        fs::write(&file, "server = true").unwrap();
        let (sender, mut reloads) = mpsc::channel(1);
        let given = ConfigPath::new(dir.path(), false);
        let reloaded = watch::Sender::new(Vec::new());
        let task = tokio::spawn(reload_on_change(vec![given], reloaded.subscribe(), sender));
        sleep(3 * FILE_POLL_INTERVAL).await;
        fs::write(dir.path().join("agent.log"), "a line").unwrap();
        sleep(3 * FILE_POLL_INTERVAL).await;
        assert!(reloads.try_recv().is_err(), "no file with settings has changed");
        fs::write(&file, "ui = true").unwrap();
        reloaded.send_replace(vec![ConfigPath::new(dir.path(), false)]);
        sleep(4 * FILE_POLL_INTERVAL).await;
        assert!(reloads.try_recv().is_err(), "the operator has reloaded the files");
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
