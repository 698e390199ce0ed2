//! The copy of the member list, with which a restarted agent fetches only the members that have
//! changed. Only an agent of a large cluster with signed gossip saves one, because other lists are
//! short. If the file is missing or unreadable, the agent fetches the whole list.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::{Instant, MemberListCopy, Node};
use tokio::{task::JoinHandle, time::timeout};

use super::{DataDir, format, on_thread, read_sealed, replace_file_with};
use crate::task;

/// The name of the member list's file in the data directory.
pub(super) const MEMBERS: &str = "members";
/// The format version. Numbering starts at 3, because lower versions imply a shorter file header.
const VERSION: u32 = 3;
/// A shorter member list is not worth a file. This is the size of about 180 signed members.
const MIN_LIST_BYTES: usize = 64 << 10;
/// Time from reaching that size to the first save, in which a join delivers the rest of the list.
const FIRST_DELAY: Duration = Duration::from_secs(60);
/// Time between two saves. They matter only after a crash, because an agent saves when it stops.
const INTERVAL: Duration = Duration::from_secs(600);

/// The copy of the member list that an earlier run left in this data directory, if it can be used.
pub fn load_member_list(dir: &Path) -> Option<MemberListCopy> {
    let path = dir.join(MEMBERS);
    read_sealed(&path, VERSION).unwrap_or_else(|e| {
        let path = path.display();
        tracing::info!(%path, error = %e, "fetching the whole member list: {path}: {e}");
        None
    })
}

/// Saves copies of the member list in the background.
#[derive(Debug)]
pub(super) struct MemberListFile {
    path: PathBuf,
    /// Keeps the directory locked while a copy is written.
    dir: Arc<Mutex<DataDir>>,
    /// The node's digest when the last write began.
    saved: Option<u64>,
    /// When the next copy is due. `None` until the list is worth saving.
    next: Option<Instant>,
    writing: Option<JoinHandle<()>>,
}

impl MemberListFile {
    pub(super) const fn new(path: PathBuf, dir: Arc<Mutex<DataDir>>) -> Self {
        Self { path, dir, saved: None, next: None, writing: None }
    }

    pub(super) fn save_if_due(&mut self, now: Instant, node: &Node) {
        if !is_worth_saving(node) {
            return;
        }
        let next = *self.next.get_or_insert(now + FIRST_DELAY);
        if now >= next && self.writing.as_ref().is_none_or(JoinHandle::is_finished) {
            self.next = Some(now + INTERVAL);
            self.save(node);
        }
    }

    /// Starts a write if the list has changed. It begins after a write that is still in progress.
    pub(super) fn save(&mut self, node: &Node) {
        if !is_worth_saving(node) || self.saved == Some(node.digest()) {
            return;
        }
        self.saved = Some(node.digest());
        let copy = node.member_list_copy();
        let path = self.path.clone();
        let dir = Arc::clone(&self.dir);
        let write = move || {
            let seal = |file: &mut dyn std::io::Write| format::seal_into(VERSION, &copy, file);
            let written = replace_file_with(&path, MEMBERS, true, seal);
            drop(dir);
            written
        };
        let earlier = self.writing.take();
        self.writing = Some(task::spawn(async move {
            if let Some(earlier) = earlier {
                // An error is a panic, which is already logged.
                let _ = earlier.await;
            }
            // A failure is not retried, because an older copy only makes a restart fetch more.
            if let Err(e) = on_thread(write).await {
                tracing::warn!(error = %e, "the copy of the member list is not saved: {e}");
            }
        }));
    }

    /// Waits at most `limit` for the writes in progress.
    pub(super) async fn finish(self, limit: Duration) {
        if let Some(writing) = self.writing
            && timeout(limit, writing).await.is_err()
        {
            tracing::warn!("the copy of the member list could not be saved in time");
        }
    }
}

fn is_worth_saving(node: &Node) -> bool {
    node.is_enforcing() && node.member_list_bytes() >= MIN_LIST_BYTES
}
