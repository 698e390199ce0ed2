//! The registry of [`quorate_catalog`] with this host's clocks and tasks, and its log lines.

use quorate_base::task::Task;
use quorate_catalog::{
    record::CheckStatus,
    services::registry::{self, Runtime, StatusChange, SyncReport},
};
use quorate_host::{
    clock,
    system::{Feature, lacks},
};
use tokio::time::Instant;

pub use quorate_catalog::services::registry::{
    CheckSettings, Found, Outcome, Scripts, Service, Source,
};

/// The services and checks of this agent in memory.
pub type Registry = registry::Registry<HostRuntime>;
/// A check of this agent.
pub type Check = registry::Check<HostRuntime>;

/// Gives the registry access to the system's clocks and to tokio's tasks.
#[derive(Debug, Default)]
pub struct HostRuntime;

impl Runtime for HostRuntime {
    type Instant = Instant;
    type Task = Task;

    const LACKS_OS_SERVICES: Option<&'static str> = lacks(Feature::OsServiceChecks);

    fn now() -> Instant {
        Instant::now()
    }

    fn unix_seconds() -> u64 {
        clock::since_epoch().as_secs()
    }
}

pub(super) fn log_status(check: &str, change: &StatusChange) {
    let StatusChange { old, new: Outcome { status, output } } = change;
    let old = old.as_str();
    let new = status.as_str();
    let escaped = output.escape_debug();
    let line = format!("check {new}: {check} was={old} output=\"{escaped}\"");
    if *status == CheckStatus::Critical {
        tracing::warn!(check_id = check, status = new, old_status = old, output, "{line}");
    } else {
        tracing::info!(check_id = check, status = new, old_status = old, output, "{line}");
    }
}

pub(super) fn log_sync(source: Source, report: &SyncReport) {
    let by = if let Source::Found(name) = source { name } else { "" };
    for (service, id) in &report.registered {
        tracing::info!(
            %service, service_id = %id, %by,
            "service registered: {service} id={id} (by {by})"
        );
    }
    for id in &report.deregistered {
        tracing::info!(service_id = %id, %by, "service deregistered: id={id} (by {by})");
    }
    report.changes.iter().for_each(|(id, change)| log_status(id, change));
}
