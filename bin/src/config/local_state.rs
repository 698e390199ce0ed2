//! Where this host stands with its cluster, according to its marker files.
//!
//! `init` and `join` can be interrupted after any write, and continue from this state when they are
//! repeated.

use std::path::Path;

use net_tokio::base::persist::PersistError;
use quorate_host::fs;
use store::access::revocations::host_tag;

use super::layout::{
    self, FOUNDER, HOST_TOKEN, NEW_HOST_TOKEN, REMOVED, RESTART_PENDING, RESTORE_PENDING, SERVERS,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LocalState {
    /// The host has no secret that a cluster may know.
    Blank,
    /// `join` has chosen secrets, and may have sent them.
    Applying,
    /// A cluster has admitted the host, but `join` has not written the settings.
    Admitted,
    /// The host has the settings of a cluster.
    Enrolled {
        origin: Origin,
        /// Whether `join` has chosen new secrets, which the settings do not have yet.
        is_renewing: bool,
        /// Whether the agent or the proxy may still run with former secrets.
        awaits_restart: bool,
        /// Whether the agent has learned that the cluster has removed this host.
        is_removed: bool,
    },
}

/// How an enrolled host has come to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// `join` has written the addresses of the servers.
    Joined,
    /// `init` has created the cluster here.
    Founded,
    /// `init -restore` has created the cluster here, and has not restored its snapshot yet.
    AwaitsSnapshot,
    /// `init` has created the cluster here, but the data directory is gone.
    LostData,
}

impl LocalState {
    /// Reads the markers beside the settings in `dir`, which have the host token `token`.
    pub(crate) fn read(dir: &Path, data_dir: &Path, token: Option<&str>) -> Self {
        let has = |name: &str| fs::exists(dir.join(name));
        let is_founder = fs::exists(data_dir.join(FOUNDER));
        let Some(token) = token else {
            return if has(SERVERS) {
                Self::Admitted
            } else if has(HOST_TOKEN) && !is_founder {
                Self::Applying
            } else {
                Self::Blank
            };
        };
        let origin = if has(SERVERS) {
            Origin::Joined
        } else if !is_founder {
            Origin::LostData
        } else if has(RESTORE_PENDING) {
            Origin::AwaitsSnapshot
        } else {
            Origin::Founded
        };
        let is_renewing = has(NEW_HOST_TOKEN)
            && !layout::read_own(&dir.join(NEW_HOST_TOKEN)).is_ok_and(|new| new == token);
        Self::Enrolled {
            origin,
            is_renewing,
            awaits_restart: has(RESTART_PENDING),
            is_removed: Self::has_removal(data_dir, token),
        }
    }

    /// Like [`Self::is_removed`], for an agent, whose settings may come from any directory. A
    /// marker for an earlier token does not count.
    pub(crate) fn has_removal(data_dir: &Path, token: &str) -> bool {
        layout::read_own(&data_dir.join(REMOVED))
            .is_ok_and(|tag| tag == host_tag(token).to_string())
    }

    /// Notes that the cluster has removed the host with this token.
    pub(crate) fn note_removal(data_dir: &Path, token: &str) -> Result<(), PersistError> {
        layout::write_own(data_dir, REMOVED, &format!("{}\n", host_tag(token)), false)
    }

    /// Notes that the cluster accepts this host after all.
    pub(crate) fn clear_removal(data_dir: &Path) {
        let _ = fs::remove_guarded(&data_dir.join(REMOVED));
    }

    pub(crate) const fn is_removed(self) -> bool {
        matches!(self, Self::Enrolled { is_removed: true, .. })
    }

    pub(crate) const fn is_renewing(self) -> bool {
        matches!(self, Self::Enrolled { is_renewing: true, .. })
    }

    pub(crate) const fn awaits_restart(self) -> bool {
        matches!(self, Self::Enrolled { awaits_restart: true, .. })
    }
}
