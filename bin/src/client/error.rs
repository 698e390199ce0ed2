//! The errors of commands. A command that fails prints its error, and exits with 1.

use std::{error::Error, io, process::ExitCode};

use super::http::HttpError;
use crate::{cli::parse::Parsed, text::printable};

/// The result of a command, or of one of its steps.
pub(crate) type CommandResult<T = ExitCode> = Result<T, CommandError>;
type Cause = Box<dyn Error + Send + Sync>;

/// Why a command fails.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// An error that the command detects itself, such as a wrong flag or invalid input.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A step has failed. Its description often has a name that a user has chosen.
    #[error("{}: {cause}", printable(step, &[]))]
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

impl CommandError {
    /// Whether a request has failed [for now](HttpError::is_temporary).
    pub(super) fn is_temporary(&self) -> bool {
        match self {
            Self::Http(e) => e.is_temporary(),
            Self::Step { cause, .. } => cause.downcast_ref().is_some_and(HttpError::is_temporary),
            Self::Refused(_) | Self::Json(_) | Self::Io(_) => false,
        }
    }
}

/// Fails with this message.
pub(super) fn refuse<T>(why: impl Into<String>) -> CommandResult<T> {
    Err(CommandError::Refused(why.into()))
}

/// Fails with a message that has users' text, such as a name, so that it stays on one line.
pub(super) fn refuse_line<T>(why: &str) -> CommandResult<T> {
    refuse(printable(why, &[]))
}

impl Parsed {
    /// Fails with this message and the usage of the command.
    pub(super) fn wrong_usage<T>(&self, what: &str) -> CommandResult<T> {
        refuse(self.spec.wrong_usage(what))
    }

    /// Whether `-format` is `json` rather than `pretty`.
    pub(super) fn wants_json(&self) -> CommandResult<bool> {
        match self.given("format") {
            None | Some("pretty") => Ok(false),
            Some("json") => Ok(true),
            Some(other) => refuse(format!("Unknown format: {other}; use pretty or json")),
        }
    }

    /// The only operand, if there is one.
    pub(super) fn operand(&self) -> CommandResult<Option<&str>> {
        let all = self.operands();
        match all.len() {
            0 | 1 => Ok(all.first().copied()),
            count => refuse(format!("Too many arguments (expected 1, got {count})")),
        }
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
