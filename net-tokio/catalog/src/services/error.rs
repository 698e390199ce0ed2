//! Why services and checks were not changed.

use std::path::PathBuf;

use quorate_core::{CommandError, TooLong, catalog::TooManyRecords};

use super::CheckDefinition;

/// Why a service or check was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocalError {
    /// An ID or definition is too long.
    #[error("'{0}' is too long: {1}")]
    TooLong(String, TooLong),
    /// Too many services and checks.
    #[error(transparent)]
    TooMany(#[from] TooManyRecords),
    /// The services and checks of all agents take too much memory.
    #[error("{}", CommandError::CatalogFull)]
    CatalogFull,
    /// The checks of this agent take too much memory. The number is the limit in MiB.
    #[error(
        "the checks of this agent are too large; the limit is {0} MiB for all of them, so reduce \
         their Body, Header or OutputMaxSize"
    )]
    ChecksTooLarge(usize),
    /// All ports in the range for sidecar proxies are taken.
    #[error(
        "no port is free for '{0}': all from {1} to {2} are taken; set its port, or more with \
         ports.sidecar_max_port"
    )]
    NoPort(String, u16, u16),
    /// Script checks are disabled on this agent.
    #[error(
        "Scripts are disabled on this agent; to run that of the check '{0}', set \
         enable_local_script_checks for scripts in configuration files, or enable_script_checks \
         for all"
    )]
    Scripts(String),
    /// Script checks may not be registered through the HTTP API.
    #[error(
        "Scripts are disabled on this agent from remote calls; to run them, set \
         enable_script_checks, or define the check in a configuration file"
    )]
    ApiScripts,
    /// The operating system cannot run a check.
    #[error("Invalid check: {1} (in the check '{0}')")]
    Unsupported(String, &'static str),
    /// A check belongs to a service that does not exist.
    #[error("ServiceID \"{0}\" does not exist; it is in the check '{1}'")]
    CheckOfNothing(String, String),
    /// There is no such service.
    #[error("No service registered with ID \"{0}\"")]
    UnknownService(String),
    /// There is no such service or check to remove.
    #[error("Unknown {0}")]
    Nothing(String),
    /// There is no check with this ID, or it is not a TTL check.
    #[error("CheckID \"{0}\" does not have associated TTL")]
    NoTtl(String),
    /// A new service cannot be written to disk.
    #[error("the service is not registered, because it cannot be saved for the next start: {0}")]
    NotRegistered(String),
    /// The change is in effect, but not on disk.
    #[error("the change is in effect, but cannot be saved for the next start: {0}")]
    NotSaved(String),
    /// A newer version of quorate has written a file that this one cannot read.
    #[error(
        "{} was written by a newer quorate: it has format version {version}; start the newer \
         quorate, or choose another directory with -data-dir", path.display()
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format version.
        version: u32,
    },
    /// The gossip layer cannot spread the change, for the given reason.
    #[error("{0}")]
    Node(String),
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    Stopped,
}

impl LocalError {
    /// The service of this check does not exist.
    pub(crate) fn of_nothing(check: &CheckDefinition) -> Self {
        Self::CheckOfNothing(check.service_id.clone(), check.id.clone())
    }
}
