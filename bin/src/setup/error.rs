//! Why `init`, `adopt` or `join` fails.

use std::{io, path::PathBuf};

use net_tokio::{
    base::persist::PersistError,
    enrollment::{EnrollError, MistypedInvitation},
};

use crate::{client::http::HttpError, config::error::ConfigError};

pub(super) type Result<T = ()> = std::result::Result<T, SetupError>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum SetupError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Mistyped(#[from] MistypedInvitation),
    #[error(transparent)]
    Enroll(#[from] EnrollError),
    #[error(transparent)]
    Write(#[from] PersistError),
    #[error(transparent)]
    Agent(#[from] HttpError),
    #[error("cannot use {}: {}{}", .0.display(), .1, sudo(.1))]
    File(PathBuf, io::Error),
    #[error("cannot create the keys: {0}")]
    Keys(String),
    /// Flags, settings or a snapshot that cannot be used.
    #[error("{0}")]
    Invalid(String),
    #[error(
        "{what}; nothing was changed. To begin anew without its data and snapshots, stop the \
         agent, and move {remove} away, as 'quorate join -reset' does"
    )]
    InUse { what: String, remove: String },
    #[error(
        "a server has version 0.5.0, which cannot replace the secrets of a running host; nothing \
         was changed. Upgrade all servers, and repeat this command"
    )]
    OldServers,
    #[error(
        "an earlier run was interrupted after it got new secrets; to finish it, run 'quorate join' \
         with this invitation, but without -rotate (a new rotation is refused: {0})"
    )]
    Interrupted(String),
    #[error("'systemctl {0}' has failed; see 'journalctl -u {1}', and repeat this command")]
    Service(String, &'static str),
    #[error(
        "the agent runs, but {0}. Allow port 8301 (TCP and UDP) between all hosts, and 8300 (TCP) \
         to the servers. See 'journalctl -u quorate', and repeat this command. If you change its \
         settings, run 'systemctl restart quorate' first"
    )]
    NotReady(String),
}

fn sudo(e: &io::Error) -> &'static str {
    if e.kind() == io::ErrorKind::PermissionDenied {
        quorate_host::user::ELEVATION_ADVICE
    } else {
        ""
    }
}
