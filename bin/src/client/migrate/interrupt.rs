//! Tells the operator in which state the migration is if a signal interrupts a `migrate` command.

use std::{future::pending, time::Duration};

use quorate_host::process::{Signal, Signals, ignores_hangup};
use tokio::time::timeout;

use super::{MigrationStatus, PATH, get, record};
use crate::{
    cli::{parse::Parsed, table::migrate::Step},
    client::http::Client,
};

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns at the first signal that would end the process.
pub(super) async fn signal() {
    let next = async |signal, is_wanted: bool| {
        if is_wanted && let Ok(mut signals) = Signals::catch(signal) {
            signals.recv().await
        } else {
            pending().await
        }
    };
    tokio::select! {
        biased;
        () = next(Signal::Interrupt, true) => {}
        () = next(Signal::Terminate, true) => {}
        () = next(Signal::Hangup, !ignores_hangup()) => {}
    }
}

pub(super) async fn state(step: Step, p: &Parsed, client: Option<&Client>) -> String {
    let text = match step {
        _ if step == Step::Status || p.is_on("dry-run") => "nothing was changed",
        Step::Prepare => {
            "clients still use Consul; repeat this command, or run 'quorate migrate abort'"
        }
        Step::Cleanup => {
            "the steps above have begun, and Consul may still run; repeat this command"
        }
        Step::Host | Step::Abort if record::has_moved() => {
            "clients may reach either agent; repeat this command"
        }
        Step::Host => "no redirect is saved for the next boot; repeat this command",
        Step::Abort => "quorate may be removed only in part; repeat this command",
        Step::Start | Step::Finish | Step::Status => return of_cluster(client).await,
    };
    text.into()
}

/// Describes the phase of the migration, which the leader continues after the command has ended.
async fn of_cluster(client: Option<&Client>) -> String {
    let asking = async { get::<MigrationStatus>(client?, PATH).await.ok() };
    let phase = timeout(STATUS_TIMEOUT, asking).await.ok().flatten().map(|status| status.phase);
    let state = match phase.as_deref() {
        Some("not started") => "the migration has not started",
        Some("starting") => "the migration has started, and the leader goes on with the first copy",
        Some("forwarding") => "the migration runs, and Consul has the data",
        Some("finishing") => "the handover goes on, and may still succeed",
        Some("finished") => "the handover has succeeded, and quorate has the data",
        _ => "the leader goes on if it has got the request",
    };
    format!("{state}; see 'quorate migrate status', or repeat this command")
}
