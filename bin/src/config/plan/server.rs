//! The settings of servers and of ACLs.

use std::time::Duration;

use net_tokio::{
    base::encryption::Recipients,
    http::LONGEST_TTL,
    start::{AgentConfig, FILE_PLACEHOLDER, ServerConfig, SnapshotConfig},
};
use quorate_core::{MAX_VOTERS, Role};
use store::{
    access::{Switch, is_uuid},
    text::duration::go_duration,
};

use super::values::{Context, Mode, Result, invalid, port};
use crate::config::{error::ConfigError, settings::Settings};

/// Refuses `limits` that are too low for any cluster. That includes 0, which does not mean
/// unlimited.
pub(super) fn check_limits(agent: &AgentConfig) -> Result {
    for (key, value, least, allowed) in [
        ("limits.max_members", agent.limits.members, 2, "at least 2"),
        ("limits.catalog_max_size", agent.limits.catalog_bytes, 65_536, "at least 65536 bytes"),
        ("limits.rpc_max_conns", agent.server.max_connections, 64, "at least 64"),
    ] {
        if value < least {
            return invalid(key, value, allowed);
        }
    }
    Ok(())
}

pub(super) fn role(s: &Settings, cx: &mut Context<'_>) -> Result<Role> {
    let expect = s.bootstrap_expect;
    if expect < 0 {
        return Err(ConfigError::ExpectNegative(expect));
    }
    if expect > 1 && cx.mode == Mode::Dev {
        return Err(ConfigError::ExpectInDev);
    }
    let server = s.server || cx.mode == Mode::Dev;
    let bootstrap = s.bootstrap || cx.mode == Mode::Dev;
    let port = port("ports.server", s.server_port.unwrap_or(8300))?;
    if expect > 0 && !server {
        return Err(ConfigError::ExpectNeedsServer);
    }
    if expect > 1 && bootstrap {
        return Err(ConfigError::ExpectAndBootstrap);
    }
    // `bootstrap` beside `bootstrap_expect = 1` is redundant, so it is dropped.
    let bootstrap = bootstrap && expect == 0;
    if !server {
        return if bootstrap { Err(ConfigError::BootstrapNeedsServer) } else { Ok(Role::Client) };
    }
    let expect = u8::try_from(expect)
        .ok()
        .filter(|n| usize::from(*n) <= MAX_VOTERS)
        .ok_or(ConfigError::ExpectTooLarge(expect))?;
    if expect == 2 {
        cx.warn("bootstrap_expect is 2: two servers cannot tolerate the failure of one (use 3)");
    } else if expect > 2 && expect.is_multiple_of(2) {
        cx.warn(format!(
            "bootstrap_expect is {expect}: an even number of servers tolerates no more failures \
             than {} (use an odd number)",
            expect - 1
        ));
    }
    Ok(Role::Server { port, expect, bootstrap })
}

/// Checks the cluster ID and the settings of sessions and Autopilot. As in Consul, 0 stands for the
/// default.
pub(super) fn plan(server: &mut ServerConfig) -> Result {
    server.cluster_id =
        server.cluster_id.take().filter(|id| !id.is_empty()).map(|id| id.to_lowercase());
    if let Some(value) = server.cluster_id.clone().filter(|id| !is_uuid(id)) {
        return invalid("connect.ca_config.cluster_id", value, "a UUID");
    }
    let usual = AgentConfig::default().server;
    let set = |value: &mut Duration, usual| *value = if value.is_zero() { usual } else { *value };
    set(&mut server.session_ttl_min, usual.session_ttl_min);
    let given = &mut server.autopilot;
    set(&mut given.last_contact_threshold, usual.autopilot.last_contact_threshold);
    if given.max_trailing_logs == 0 {
        given.max_trailing_logs = usual.autopilot.max_trailing_logs;
    }
    if server.session_ttl_min > LONGEST_TTL {
        return invalid("session_ttl_min", go_duration(server.session_ttl_min), "at most 24h");
    }
    Ok(())
}

pub(super) fn check_snapshots(agent: &AgentConfig, cx: &mut Context<'_>) -> Result {
    let config = &agent.server.snapshots;
    let SnapshotConfig { enabled: Some(true), interval, retain, command, .. } = config else {
        return Ok(());
    };
    if !(Duration::from_secs(1)..=Duration::from_hours(8760)).contains(interval) {
        return invalid("snapshots.interval", go_duration(*interval), "1s to 8760h");
    }
    if retain.get() > 10_000 {
        return invalid("snapshots.retain", retain, "1 to 10000");
    }
    if let [program, args @ ..] = &command[..]
        && (program.is_empty() || !args.iter().any(|arg| arg.contains(FILE_PLACEHOLDER)))
    {
        let allowed = r#"a list with {} for the file, such as ["rsync", "{}", "backup:quorate/"]"#;
        // Show only the first word, because a whole command line can contain a password.
        let shown = program.split_once(' ').map(|(name, _)| format!("{name} ..."));
        return invalid("snapshots.command", shown.unwrap_or_else(|| program.clone()), allowed);
    }
    if config.directory(agent.data_dir.as_deref()).is_none() {
        return invalid("snapshots.dir", "", "a path, because -dev has no data directory");
    }
    if !agent.role.is_server() {
        cx.warn("snapshots has no effect: only servers save snapshots");
    }
    Ok(())
}

pub(super) fn snapshot_recipients(s: &Settings) -> Result<Recipients> {
    Recipients::parse(&s.snapshot_recipients)
        .or_else(|e| invalid("snapshots.recipients", format!("key {}", e.number), e.expected))
}

/// Parses a default policy: `true` for `allow`, and `false` for `deny`.
fn allows(key: &'static str, policy: Option<&str>) -> Result<Option<bool>> {
    match policy.filter(|policy| !policy.is_empty()) {
        None => Ok(None),
        Some("allow") => Ok(Some(true)),
        Some("deny") => Ok(Some(false)),
        Some(other) => Err(ConfigError::DefaultPolicy(key, other.to_owned())),
    }
}

/// Whether services may connect if no intention matches. `None` follows the default ACL policy.
pub(super) fn connections(s: &Settings) -> Result<Option<bool>> {
    allows("default_intention_policy", s.default_intention_policy.as_deref())
}

/// Whether ACLs are enabled, and their default policy. `None` if no setting says so, in which case
/// the agent adopts its servers' choice. As in Consul 1.8, `acl_datacenter` enables ACLs unless
/// `acl.enabled` is false.
pub(super) fn access(s: &Settings, cx: &mut Context<'_>) -> Result<Option<Switch>> {
    let denies = !allows("acl.default_policy", s.acl_default_policy.as_deref())?.unwrap_or(true);
    if s.acl_enabled == Some(false) && s.acl_datacenter.is_some() {
        cx.warn(
            "ACLs are off because of acl.enabled, although acl_datacenter turns them on in newer \
             versions of Consul (set acl.enabled = true, or use primary_datacenter instead)",
        );
    }
    let is_on = s.acl_enabled.or(s.acl_datacenter.as_ref().map(|_| true));
    Ok(is_on.map(|is_on| Switch { is_on, denies, lists_need_rule: s.lists_need_rule }))
}
