//! Why a command fails. It prints the error, and exits with 1.

use std::{error::Error, process::ExitCode};

use super::http::HttpError;

/// The result of a command, or of one of its steps.
pub(crate) type CommandResult<T = ExitCode> = Result<T, CommandError>;
type Cause = Box<dyn Error + Send + Sync>;

/// Why a command fails.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// The command itself refuses its flags, its input or what it has found.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{step}: {cause}")]
    Step { step: String, cause: Cause },
}

impl From<String> for CommandError {
    fn from(why: String) -> Self {
        Self::Refused(why)
    }
}

impl From<&str> for CommandError {
    fn from(why: &str) -> Self {
        Self::Refused(why.into())
    }
}

/// Names the step that has failed, in front of its cause.
pub(super) trait Context<T> {
    fn context(self, step: impl Into<String>) -> CommandResult<T>;
}

impl<T, E: Into<Cause>> Context<T> for Result<T, E> {
    fn context(self, step: impl Into<String>) -> CommandResult<T> {
        self.map_err(|cause| CommandError::Step { step: step.into(), cause: cause.into() })
    }
}
