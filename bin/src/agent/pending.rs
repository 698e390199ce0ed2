//! Compares the agent's files with the configuration in effect. A reload applies the difference,
//! and `doctor` reports it.

use std::{io::ErrorKind::PermissionDenied, path::PathBuf, sync::Arc};

use net_tokio::{
    catalog::doctor::report::{
        Notice,
        subject::{
            CERTIFICATE_NOT_LOADED, CONFIG_INVALID, CONFIG_NOT_LOADED, RESTART_REQUIRED,
            RESTART_UNSAFE, TOKEN_UNREADABLE,
        },
    },
    services::LocalError,
    start::{Reconfiguration, Reconfigurer},
};
use quorate_host::fs;

use crate::config::{
    error::ConfigError,
    plan::Plan,
    validate::{check_certificates, host_token_files, restart_hazards},
};

/// Prefixes of the settings that matter only while an agent finds or creates its cluster, or that
/// `join` and `migrate` put into effect. `doctor` does not ask for a restart for them.
const NO_REASON_TO_RESTART: [&str; 7] = [
    "acl.tokens.initial_management",
    "bootstrap",
    "consul_",
    "enrollment.",
    "rejoin_after_leave",
    "retry_",
    "start_join",
];

/// Reads files and flags again.
pub(super) type Replan = Arc<dyn Fn() -> Result<Plan, ConfigError> + Send + Sync>;

/// A running agent with its configuration. Its methods block on disk IO.
pub(super) struct Running {
    pub(super) replan: Replan,
    pub(super) plan: Plan,
    pub(super) reconfigurer: Reconfigurer,
}

/// What a reload would do.
pub(super) struct Pending {
    /// The configuration in the files, with the warnings about it.
    pub(super) wanted: Plan,
    /// The configuration that is in effect after the reload.
    pub(super) next: Plan,
    pub(super) reconfiguration: Reconfiguration,
    /// The changed settings that need a restart.
    pub(super) restart: Vec<&'static str>,
    /// What would fail after that restart.
    pub(super) hazards: Vec<String>,
}

impl Running {
    /// Reads the configuration and the certificates that it names.
    pub(super) fn pending(&self) -> Result<Pending, ConfigError> {
        let mut wanted = (self.replan)()?;
        let warnings = check_certificates(&wanted, |e| Err(ConfigError::Tls(e)))?;
        wanted.warnings.extend(warnings);
        let mut next = self.plan.clone();
        next.adopt(&wanted);
        // Removing `consul_addr` from the configuration ends a live migration from Consul.
        if wanted.agent.consul_addr.is_none() {
            next.agent.consul_addr = None;
        }
        let reconfiguration =
            self.reconfigurer.prepare(&next.agent).map_err(ConfigError::Reload)?;
        let mut restart = next.needs_restart(&wanted);
        // A new `encrypt` needs no restart if 'keyring -use' has already made it the primary key.
        let handle = self.reconfigurer.handle();
        if wanted.agent.keys.as_ref().is_some_and(|keys| handle.encrypts_with(keys)) {
            restart.retain(|key| *key != "encrypt");
        }
        let hazards = if restart.is_empty() { Vec::new() } else { restart_hazards(&wanted) };
        Ok(Pending { wanted, next, reconfiguration, restart, hazards })
    }

    /// The most urgent problem with the present files, for `doctor`.
    pub(super) fn inspect(&self) -> Option<Notice> {
        let invalid = |e: ConfigError| Some(Notice::about(CONFIG_INVALID, &e.without_values()));
        let Pending { wanted, next, mut restart, hazards, .. } = match self.pending() {
            Ok(pending) => pending,
            Err(e) => return invalid(e),
        };
        // A check of an unknown service may be valid: a program can register the service over HTTP.
        let is_sure = |e: &LocalError| !matches!(e, LocalError::CheckOfNothing(..));
        if let Some(e) = wanted.agent.services.mistakes().into_iter().find(is_sure) {
            return invalid(ConfigError::Local(e));
        }
        if let Some(notice) = unreadable(&host_token_files(&self.plan)) {
            return Some(notice);
        }
        if let Some(why) = self.reconfigurer.refused_certificate() {
            return Some(Notice::about(CERTIFICATE_NOT_LOADED, &why));
        }
        if let Some(why) = hazards.first() {
            return Some(Notice::about(RESTART_UNSAFE, why));
        }
        restart.retain(|key| !NO_REASON_TO_RESTART.iter().any(|start| key.starts_with(start)));
        if !restart.is_empty() {
            return Some(Notice::about(RESTART_REQUIRED, &restart.join(", ")));
        }
        let files = self.plan.changed_files(&wanted);
        let reloads_itself = self.plan.followed.is_some();
        let has_same_tokens = next.service_tokens() == self.plan.service_tokens();
        if files.is_empty() || reloads_itself || has_same_tokens && next.is_same(&self.plan) {
            return super::skipped::services(&wanted);
        }
        let files = Vec::from_iter(files.iter().map(|file| file.to_string_lossy()));
        Some(Notice::about(CONFIG_NOT_LOADED, &files.join(", ")))
    }
}

/// A warning for `quorate doctor` if the agent lacks permission to read one of these ACL token
/// files. The mesh proxy runs as the same user, so it would start without a token.
fn unreadable(tokens: &[PathBuf]) -> Option<Notice> {
    let is_closed =
        |path: &&PathBuf| fs::File::open(path).is_err_and(|e| e.kind() == PermissionDenied);
    Some(Notice::about(TOKEN_UNREADABLE, &tokens.iter().find(is_closed)?.to_string_lossy()))
}
