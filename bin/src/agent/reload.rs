//! Reloads the configuration, for `quorate reload`, SIGHUP and `PUT /v1/agent/reload`.
//!
//! `config/table.rs` marks the settings that a reload applies. All others need a restart.

use std::sync::Arc;

use net_tokio::{
    catalog::doctor::report::{Notice, subject::RELOAD_FAILED},
    certificates::tls::reread,
    handle::AgentHandle,
    services::LocalError,
    start::Reconfigurer,
};
use quorate_host::{fs, thread::spawn_blocking};
use tokio::sync::watch;
use tracing::{Level, info, warn};

pub(super) use super::pending::Replan;
use super::{
    log::Sink,
    pending::{Pending, Running},
    watches::Watches,
};
use crate::config::{plan::Plan, settings::ConfigPath};

/// The length at which the objections to a restart are cut off in the answer to a reload.
const OBJECTION_CHARS: usize = 2000;

/// Why a reload has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReloadError {
    /// The previous configuration stays in effect. `why` is the full reason. `shown` omits values
    /// that may be secret, and appears in the report of `quorate doctor`.
    #[error("{why}")]
    Refused { why: String, shown: String },
    /// The new configuration is in effect on this agent, but its services could not be saved to
    /// disk or published to the other agents.
    #[error(transparent)]
    Incomplete(LocalError),
}

/// The current configuration, and what is needed to reload it.
pub(super) struct Reloader {
    pub(super) replan: Replan,
    /// The configuration in effect.
    pub(super) plan: Plan,
    pub(super) sink: Sink,
    /// Set once the agent has started. Until then a reload only reopens the log file.
    pub(super) running: Option<Arc<Running>>,
    pub(super) watches: Watches,
    /// Tells `doctor` that the last reload was refused.
    pub(super) refusal: Option<Arc<Notice>>,
    /// Tells `auto_reload_config` which files the last reload has read. Empty if it read none.
    pub(super) reloaded: watch::Sender<Vec<ConfigPath>>,
}

impl Reloader {
    /// Connects the reloader to the started agent. From now on, `doctor` also compares the present
    /// files with the configuration in effect, and its rate limits apply.
    pub(super) fn attach(&mut self, reconfigurer: &Reconfigurer) {
        reconfigurer.handle().store().set_request_limits(self.plan.request_limits);
        let running = Arc::new(Running {
            replan: Arc::clone(&self.replan),
            plan: self.plan.clone(),
            reconfigurer: reconfigurer.clone(),
        });
        // `doctor` cannot recheck a configuration from a pipe, which can be read only once.
        if self.plan.paths.iter().all(|given| fs::is_file(&given.path) || fs::is_dir(&given.path)) {
            // The agent owns the callback, so a strong reference would keep the agent alive.
            let weak = Arc::downgrade(&running);
            reconfigurer.handle().history().notices.inspect_with(move || weak.upgrade()?.inspect());
        }
        self.running = Some(running);
    }

    fn handle(&self) -> Option<&AgentHandle> {
        Some(self.running.as_ref()?.reconfigurer.handle())
    }

    /// Reopens the log file, reads the configuration, and applies the reloadable settings. Returns
    /// the names of other settings that have changed, and what speaks against a restart.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the agent refuses it, and keeps the old one. Also
    /// fails if the new services are in effect, but could not be saved or announced.
    pub(super) async fn reload(&mut self) -> Result<String, ReloadError> {
        let result = self.apply().await;
        self.refusal = match (&result, self.handle()) {
            (Err(ReloadError::Refused { shown, .. }), Some(handle)) => {
                Some(handle.history().notices.hold(Notice::about(RELOAD_FAILED, shown)))
            }
            _ => None,
        };
        result
    }

    async fn apply(&mut self) -> Result<String, ReloadError> {
        info!("Configuration reload triggered");
        let sink = self.sink.clone();
        match run_blocking(move || sink.reopen()).await {
            Ok(true) => info!("log file reopened"),
            Ok(false) => {}
            Err(error) => {
                warn!(%error, "cannot reopen the log file: {error} (the old one stays in use)")
            }
        }
        let Some(running) = self.running.clone() else { return Ok(String::new()) };
        let reconfigurer = running.reconfigurer.clone();
        let handle = reconfigurer.handle();
        let pending = spawn_blocking(move || running.pending()).await.map_err(refused)?;
        let paths = pending.as_ref().map(|pending| pending.wanted.paths.clone());
        self.reloaded.send_replace(paths.unwrap_or_default());
        let Pending { wanted: new, next, reconfiguration, restart, hazards } =
            pending.map_err(|e| refused_as(e.without_values(), &e))?;
        for w in &new.warnings {
            warn!("{w}");
        }
        reread();
        let mut incomplete = None;
        // Removing `consul_addr` from the configuration ends a live migration from Consul. That
        // reload skips the service definitions if they are unchanged, because applying them again
        // would overwrite what programs have since registered under the same IDs.
        let ends = new.agent.consul_addr.is_none() && self.plan.agent.consul_addr.is_some();
        let errors = match ends && new.agent.services == self.plan.agent.services {
            true => Vec::new(),
            false => handle.local().reload(new.agent.services.clone()).await,
        };
        for e in errors {
            match e {
                // Despite these errors, the new services and checks are in effect.
                LocalError::NotSaved(_) | LocalError::Node(_) | LocalError::Stopped => {
                    warn!(error = %e, "{e}");
                    incomplete = Some(ReloadError::Incomplete(e));
                }
                e => return Err(refused(e)),
            }
        }
        if new.agent.meta != self.plan.agent.meta {
            if let Err(e) = handle.set_meta(new.agent.meta.clone()).await {
                handle.local().reload(self.plan.agent.services.clone()).await;
                return Err(refused(e));
            }
            info!("node_meta updated");
        }
        net_tokio::enrollment::replace_service_tokens(handle, new.service_tokens()).await;
        reconfiguration.apply(&self.plan.agent, &next.agent);
        self.watches.set(handle, &new.watches);
        handle.store().keys().set_configured(new.agent.keys.as_ref());
        self.set_log_level(new.log.level);
        self.plan = next;
        self.attach(&reconfigurer);
        let mut restart = restart.join(", ");
        if !restart.is_empty() {
            warn!(settings = %restart, "restart required: {restart}");
            for hazard in hazards.iter().filter(|hazard| !new.warnings.contains(hazard)) {
                warn!("{hazard}");
            }
            // `self.plan` keeps the warnings of the start, which a restart makes no worse.
            let is_new = |w: &&String| !self.plan.warnings.contains(w) && !hazards.contains(w);
            let all = hazards.iter().chain(new.warnings.iter().filter(is_new));
            restart.push_str(&objections(&Vec::from_iter(all.map(String::as_str))));
        }
        incomplete.map_or(Ok(restart), Err)
    }

    pub(super) fn set_log_level(&mut self, level: Level) {
        let old = std::mem::replace(&mut self.plan.log.level, level);
        if level == old {
            return;
        }
        let (first, rest) = level.as_str().split_at(1);
        let name = first.to_owned() + &rest.to_ascii_lowercase();
        // Logged while the more verbose of the two levels is set, so that the line appears.
        if level < old {
            info!(log_level = %name, "log_level changed: {name}");
        }
        self.sink.set_level(level);
        if level > old {
            info!(log_level = %name, "log_level changed: {name}");
        }
    }

    /// Logs all counters that are not zero, on SIGUSR1.
    pub(super) async fn log_metrics(&self) {
        let Some(handle) = self.handle() else { return };
        let Some(stats) = handle.stats().await else { return };
        let counted = stats.iter().filter(|(_, n)| *n > 0);
        let all: Vec<String> = counted.map(|(name, n)| format!("{name}={n}")).collect();
        info!("metrics: {} (for all counters: GET /v1/agent/metrics)", all.join(" "));
    }
}

/// Formats the objections to a restart. They travel in an HTTP header, which takes only ASCII.
fn objections(all: &[&str]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let text = format!("; but check this first: {}", all.join("; "));
    let ascii = |c: char| if c == ' ' || c.is_ascii_graphic() { c } else { '?' };
    text.chars().map(ascii).take(OBJECTION_CHARS).collect()
}

/// Logs why the new configuration was rejected, and returns that reason as an error.
fn refused(why: impl ToString) -> ReloadError {
    refused_as(why.to_string(), &why)
}

/// Like [`refused`], for a reason that may contain secrets. `doctor` gets only `shown`.
fn refused_as(shown: String, why: &impl ToString) -> ReloadError {
    let why = why.to_string();
    warn!(error = %why, "reload failed: {why} (the previous configuration stays in effect)");
    ReloadError::Refused { why, shown }
}

/// Runs blocking disk access on another thread, so that the event loop can continue.
async fn run_blocking<T: Send + 'static, E: ToString>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, String> {
    let done = spawn_blocking(move || work().map_err(|e| e.to_string())).await;
    done.unwrap_or_else(|e| Err(e.to_string()))
}
