//! Which failures a long-running command waits out, and how.
//!
//! The agent may restart, lose its leader or be overloaded, and a reverse proxy in front of it
//! reports that in its own ways. All commands judge these failures here.

use std::{error::Error as _, io, time::Duration};

use tokio::time::{Instant, sleep};

use super::http::{HttpError, TransportError};
use crate::output;

/// Time between a failure and the next attempt.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// How long [`briefly`] tries, which is enough for the restart of an agent.
pub(super) const BRIEF_PATIENCE: Duration = Duration::from_secs(15);

impl HttpError {
    /// Whether a request that has worked before may work again. Status 500 counts, because the
    /// agent reports a missing leader with it, as Consul does.
    pub(crate) fn is_temporary(&self) -> bool {
        self.is_interruption()
            || matches!(self, Self::Transport { .. } | Self::Status { code: 500, .. })
    }

    /// Whether the failure is temporary even for a command's first request. An unreachable address
    /// and status 500 are not, because a mistyped address or datacenter causes them, too.
    pub(crate) fn is_interruption(&self) -> bool {
        match self {
            Self::Status { code, .. } => matches!(code, 429 | 502 | 503 | 504),
            Self::Transport { cause: TransportError::Connection(e), .. } => {
                let cause = e.source().and_then(|cause| cause.downcast_ref::<io::Error>());
                let is_reset = cause.is_some_and(|e| e.kind() == io::ErrorKind::ConnectionReset);
                is_reset || e.is_incomplete_message()
            }
            Self::Transport { .. } | Self::Body(_) => false,
        }
    }
}

/// Repeats a request while `may_pass` holds for its error. The first failure is reported on
/// standard error, behind `failure`.
pub(crate) async fn while_failing<T, F: Future<Output = Result<T, HttpError>>>(
    may_pass: impl Fn(&HttpError) -> bool,
    failure: &str,
    request: impl Fn() -> F,
) -> Result<T, HttpError> {
    let mut is_reported = false;
    loop {
        match request().await {
            Err(e) if may_pass(&e) && is_reported => {}
            Err(e) if may_pass(&e) => output::note(&format!("{failure}, retrying: {e}\n")),
            done => return done,
        }
        is_reported = true;
        sleep(PAUSE).await;
    }
}

/// Repeats a request after interruptions, but only for some seconds. This is for the single steps
/// with which a command begins or ends.
pub(crate) async fn briefly<T, F: Future<Output = Result<T, HttpError>>>(
    failure: &str,
    request: impl Fn() -> F,
) -> Result<T, HttpError> {
    let end = Instant::now() + BRIEF_PATIENCE;
    while_failing(|e| e.is_interruption() && Instant::now() < end, failure, request).await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn status(code: u16) -> HttpError {
        HttpError::Status { code, body: String::new() }
    }

    #[test]
    fn only_an_outage_is_temporary() {
        let codes = |rule: fn(&HttpError) -> bool| {
            Vec::from_iter((200..600).filter(|code| rule(&status(*code))))
        };
        assert_eq!(codes(HttpError::is_temporary), [429, 500, 502, 503, 504]);
        assert_eq!(codes(HttpError::is_interruption), [429, 502, 503, 504]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_step_is_given_up_after_a_while() {
        for (failures, succeeds) in [(10, true), (20, false)] {
            let attempts = Cell::new(0);
            let request = || async {
                attempts.set(attempts.get() + 1);
                if attempts.get() > failures { Ok(()) } else { Err(status(503)) }
            };
            assert_eq!(briefly("Error", request).await.is_ok(), succeeds);
        }
    }
}
