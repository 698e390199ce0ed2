//! Reloads the configuration, for `quorate reload`, SIGHUP and `PUT /v1/agent/reload`.
//!
//! `config/table.rs` marks the settings that a reload applies. All others need a restart.

use std::{io::ErrorKind::PermissionDenied, path::PathBuf, sync::Arc};

use net_tokio::{
    catalog::doctor::report::{
        Notice,
        subject::{CONFIG_INVALID, RELOAD_FAILED, TOKEN_UNREADABLE},
    },
    certificates::tls::reread,
    handle::AgentHandle,
    services::LocalError,
};
use quorate_host::{fs, thread::spawn_blocking};
use tokio::sync::watch;
use tracing::{Level, info, warn};

use super::{log::Sink, watches::Watches};
use crate::config::{
    error::ConfigError,
    plan::Plan,
    settings::ConfigPath,
    validate::{check_certificates, host_token_files},
};

/// Reads files and flags again.
pub(super) type Replan = Arc<dyn Fn() -> Result<Plan, ConfigError> + Send + Sync>;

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
    pub(super) handle: Option<AgentHandle>,
    pub(super) watches: Watches,
    /// Tells `doctor` that the last reload was refused.
    pub(super) refusal: Option<Arc<Notice>>,
    /// Tells `auto_reload_config` which files the last reload has read. Empty if it read none.
    pub(super) reloaded: watch::Sender<Vec<ConfigPath>>,
}

impl Reloader {
    /// Connects the reloader to the started agent. From now on, `doctor` also checks whether the
    /// agent would start again with the present files.
    pub(super) fn attach(&mut self, handle: &AgentHandle) {
        self.handle = Some(handle.clone());
        // `doctor` cannot recheck a configuration from a pipe, which can be read only once.
        if self.plan.paths.iter().all(|given| fs::is_file(&given.path) || fs::is_dir(&given.path)) {
            let replan = Arc::clone(&self.replan);
            let notice = |e: ConfigError| Notice::about(CONFIG_INVALID, &e.without_values());
            let tokens = host_token_files(&self.plan);
            let look = move || obstacle(&replan).map(notice).or_else(|| unreadable(&tokens));
            handle.history().notices.inspect_with(look);
        }
    }

    /// Reopens the log file, reads the configuration, and applies changes of `node_meta`,
    /// `log_level`, services and checks. Returns the names of other settings that have changed.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the agent refuses it, and keeps the old one. Also
    /// fails if the new services are in effect, but could not be saved or announced.
    pub(super) async fn reload(&mut self) -> Result<String, ReloadError> {
        let result = self.apply().await;
        self.refusal = match (&result, &self.handle) {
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
        let replan = Arc::clone(&self.replan);
        match run_blocking(move || sink.reopen()).await {
            Ok(true) => info!("log file reopened"),
            Ok(false) => {}
            Err(error) => {
                warn!(%error, "cannot reopen the log file: {error} (the old one stays in use)")
            }
        }
        let Some(handle) = &self.handle else { return Ok(String::new()) };
        let read = spawn_blocking(move || read(&replan)).await.map_err(refused)?;
        let paths = read.as_ref().map(|(new, _)| new.paths.clone());
        self.reloaded.send_replace(paths.unwrap_or_default());
        let (new, certificate_warnings) = read.map_err(|e| refused_as(e.without_values(), &e))?;
        for w in new.warnings.iter().chain(&certificate_warnings) {
            warn!("{w}");
        }
        reread();
        let mut incomplete = None;
        // Removing `consul_addr` from the configuration ends a live migration from Consul. That
        // reload skips the service definitions if they are unchanged, because applying them again
        // would overwrite what programs have since registered under the same IDs.
        let ends = new.agent.consul_addr.is_none() && self.plan.agent.consul_addr.take().is_some();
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
        net_tokio::enrollment::set_service_tokens(handle, new.service_tokens());
        self.plan.service_tokens = new.service_tokens.clone();
        self.plan.agent.services = new.agent.services.clone();
        self.plan.agent.meta = new.agent.meta.clone();
        self.plan.watches = new.watches.clone();
        self.watches.set(handle, &new.watches);
        handle.store().keys().set_configured(new.agent.keys.as_ref());
        // A new `encrypt` needs no restart if 'keyring -use' has already made it the primary key.
        let has_key = new.agent.keys.as_ref().is_some_and(|keys| handle.encrypts_with(keys));
        self.set_log_level(new.log.level);
        let mut restart = needs_restart(&self.plan, &new);
        restart.retain(|key| *key != "encrypt" || !has_key);
        let restart = restart.join(", ");
        if !restart.is_empty() {
            warn!(settings = %restart, "restart required: {restart}");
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
        let Some(handle) = &self.handle else { return };
        let Some(stats) = handle.stats().await else { return };
        let counted = stats.iter().filter(|(_, n)| *n > 0);
        let all: Vec<String> = counted.map(|(name, n)| format!("{name}={n}")).collect();
        info!("metrics: {} (for all counters: GET /v1/agent/metrics)", all.join(" "));
    }
}

/// Reads the configuration and the certificates that it names. Also returns warnings about those.
fn read(replan: &Replan) -> Result<(Plan, Vec<String>), ConfigError> {
    let new = replan()?;
    let certificate_warnings = check_certificates(&new, |e| Err(ConfigError::Tls(e)))?;
    Ok((new, certificate_warnings))
}

/// The error in the present files that would make a reload or a start fail.
fn obstacle(replan: &Replan) -> Option<ConfigError> {
    let mistakes = match read(replan) {
        Ok((plan, _)) => plan.agent.services.mistakes(),
        Err(e) => return Some(e),
    };
    // A check of an unknown service may be valid: a program can register the service over HTTP.
    let is_sure = |e: &LocalError| !matches!(e, LocalError::CheckOfNothing(..));
    mistakes.into_iter().find(is_sure).map(ConfigError::Local)
}

/// A warning for `quorate doctor` if the agent lacks permission to read one of these ACL token
/// files. The mesh proxy runs as the same user, so it would start without a token.
fn unreadable(tokens: &[PathBuf]) -> Option<Notice> {
    let is_closed =
        |path: &&PathBuf| fs::File::open(path).is_err_and(|e| e.kind() == PermissionDenied);
    Some(Notice::about(TOKEN_UNREADABLE, &tokens.iter().find(is_closed)?.to_string_lossy()))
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

/// The names of the changed settings that only take effect after a restart. `old` is the running
/// configuration.
fn needs_restart(old: &Plan, new: &Plan) -> Vec<&'static str> {
    if old.is_same(new) {
        // The effective configuration is unchanged, even if a file now spells out or omits a
        // default value.
        return Vec::new();
    }
    let changed = new.restart_only.iter().filter(|setting| !old.restart_only.contains(setting));
    changed.map(|(key, _)| *key).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::{addr::Host, files::Format, plan::Mode, settings::Settings};

    fn plan(json: &str) -> Plan {
        let mut settings = Settings::default();
        let text = format!(r#"{{"data_dir": "/x", "node_name": "a", "bind_addr": "::1", {json}}}"#);
        settings.add_text(Path::new("a.json"), Format::Json, &text).unwrap();
        Plan::new(Mode::Normal, settings, &Host::current()).unwrap()
    }

    #[test]
    fn only_changed_settings_are_named() {
        let old = plan(r#""server": true, "ports": {"http": 8500}, "log_rotate_bytes": 1"#);
        for (json, want) in [
            (r#""server": true, "ports": {"http": 8500}, "log_rotate_bytes": 1"#, ""),
            // Writing out a default needs no restart.
            (r#""server": true, "log_rotate_bytes": 1, "retry_interval": "30s""#, ""),
            (
                r#""server": true, "bootstrap_expect": 3, "log_rotate_bytes": 1,
                "ports": {"http": 8500}"#,
                "bootstrap_expect",
            ),
            (
                r#""server": true, "ports": {"http": 80}, "log_rotate_bytes": 2"#,
                "ports.http, log_rotate_bytes",
            ),
            (
                r#""server": true, "log_rotate_bytes": 1, "ui_config": {"enabled": true},
                "ports": {"http": 8500}, "dns_config": {"node_ttl": "5s"}, "recursor": "::2""#,
                "recursors, dns_config.node_ttl, ui",
            ),
        ] {
            assert_eq!(needs_restart(&old, &plan(json)).join(", "), want, "{json}");
        }
    }
}
