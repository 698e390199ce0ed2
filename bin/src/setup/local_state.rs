//! How far `init` and `join` have come on this host, according to its marker files.
//!
//! Both commands can be interrupted after any write, and continue from this state when repeated.

use quorate_host::fs;

use super::site::Site;
use crate::config::layout::{
    self, FOUNDER, HOST_TOKEN, NEW_HOST_TOKEN, RESTART_PENDING, RESTORE_PENDING, SERVERS,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LocalState {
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
    },
}

/// How an enrolled host has come to its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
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
    pub(super) fn read(site: &Site) -> Self {
        let has = |name: &str| fs::exists(site.dir.join(name));
        let is_founder = fs::exists(site.data_dir().join(FOUNDER));
        let Some(token) = &site.settings.agent.enrollment.host_token else {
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
            && !layout::read_own(&site.dir.join(NEW_HOST_TOKEN)).is_ok_and(|new| new == *token);
        Self::Enrolled { origin, is_renewing, awaits_restart: has(RESTART_PENDING) }
    }

    pub(super) const fn is_renewing(self) -> bool {
        matches!(self, Self::Enrolled { is_renewing: true, .. })
    }

    pub(super) const fn awaits_restart(self) -> bool {
        matches!(self, Self::Enrolled { awaits_restart: true, .. })
    }
}
