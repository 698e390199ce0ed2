//! `join -reset`: moves the files of a former host away, so that the machine enrolls as a new one.
//!
//! Nothing is lost, because the data directory may have the last snapshots of a cluster. That
//! directory moves last: while it is there, `join` takes the machine for a used one, so a repeated
//! command finishes an interrupted reset.

use std::path::{Path, PathBuf};

use quorate_host::{clock::now_ms, fs};

use super::{
    error::{Result, SetupError},
    service::is_agent_active,
    site::{Site, file_error},
};
use crate::{
    config::layout::{self, CREDENTIALS, FOUNDER, HOST_TOKEN, SERVERS, SETTINGS},
    output::print,
};

/// Fails if the host's files cannot move. `obstacle` is the reason why it cannot join with them.
pub(super) async fn check(site: &Site, obstacle: &str) -> Result {
    let refuse = |step: &str| {
        Err(SetupError::Invalid(format!("{obstacle}; nothing was changed. To reset it, {step}")))
    };
    let data = site.data_dir();
    if site.dir.starts_with(data) {
        return refuse("give its agent an empty data directory");
    }
    if is_locked(data) || is_agent_active(&site.config_dir).await {
        return refuse("stop its agent, and repeat this command");
    }
    Ok(())
}

/// Moves the host's files away, after [`check`] has passed.
pub(super) fn set_aside(site: &Site) -> Result {
    let data = site.data_dir();
    let suffix = format!(".former-{}", now_ms());
    let credentials = site.dir.join(CREDENTIALS);
    if site.is_enrolled() {
        fs::create_dir_all(&credentials).map_err(file_error(&credentials))?;
        // The settings have the token, too. Without them, `join` would apply with this file.
        let _ = fs::remove_guarded(&site.dir.join(HOST_TOKEN));
        for name in [SERVERS, SETTINGS] {
            let path = site.dir.join(name);
            if fs::exists(&path) {
                let text = layout::read_own(&path).map_err(file_error(&path))?;
                layout::write_own(&credentials, name, &format!("{text}\n"), true)?;
                fs::remove_guarded(&path).map_err(file_error(&path))?;
            }
        }
    }
    if fs::exists(&credentials) {
        rename(&credentials, &suffix)?;
    }
    // The agent's user may have chosen `data_dir`, so root moves only what an agent has used.
    if ["node-id", "store.redb", FOUNDER].iter().any(|name| fs::exists(data.join(name))) {
        rename(data, &suffix)?;
    }
    print(
        "These files have secrets. If their host is gone for good and this one does not take its \
         name, remove it from its cluster with 'quorate force-leave -evict'.\n",
    );
    Ok(())
}

/// Whether an agent runs in a data directory.
fn is_locked(data: &Path) -> bool {
    fs::open_guarded(&data.join("lock")).is_ok_and(|file| matches!(file.try_lock(), Ok(false)))
}

/// Adds `suffix` to the name of a directory.
fn rename(dir: &Path, suffix: &str) -> Result {
    let mut new = PathBuf::from_iter(dir.components()).into_os_string();
    new.push(suffix);
    let parent = dir.parent().unwrap_or(dir);
    fs::guarded(parent).and_then(|_| fs::rename(dir, &new)).map_err(|e| {
        SetupError::Invalid(format!(
            "cannot rename {}: {e}; move its files away, and repeat this command",
            dir.display()
        ))
    })?;
    print(&format!("Moved {} to {}.\n", dir.display(), new.display()));
    Ok(())
}
