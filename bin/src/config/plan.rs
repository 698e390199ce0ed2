//! Turns settings into a checked configuration: fills in defaults, parses all values and reports
//! the first error. Each part of the agent has a module for its settings.
//!
//! A module uses only those below it in this list:
//!
//! - `adopted`, `enrollment`, `grpc`, `local_api`
//! - `dns`, `exposure`, `http`, `log`, `rendezvous`, `pool`, `registration`, `server`, `tls`
//! - `values` checks ports, addresses and networks for the other modules.

mod adopted;
mod dns;
mod enrollment;
mod exposure;
mod grpc;
mod http;
mod local_api;
pub(crate) mod log;
mod pool;
mod registration;
mod rendezvous;
mod server;
mod tls;
mod values;

use std::{net::SocketAddr, path::PathBuf};

use net_tokio::catalog::locality::Locality;
use net_tokio::{
    base::{encryption::Recipients, text::key_bytes},
    dns::check_recursors,
    services::{CheckSettings, OUTPUT_LIMIT, Scripts},
    start::{AgentConfig, TlsConfig},
};
use quorate_core::{
    Label, Name, NodeId, Pairs, Role,
    wire::{Key, Keyring},
};
use quorate_host::system::{Feature, lacks};
use store::server::RequestLimits;

use super::{
    addr::Host,
    error::ConfigError,
    keys,
    layout::listening::LocalApi,
    settings::{ConfigPath, Settings, Watch},
    value::{Secret, is_plain_name},
};
use log::LogPlan;
pub(crate) use values::Mode;
use values::{Context, Result, covers, invalid, listen};

/// Signals on which the agent leaves the cluster. On other signals it exits without leaving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaveOn {
    /// Ctrl-C.
    pub(crate) interrupt: bool,
    /// SIGTERM.
    pub(crate) terminate: bool,
}

/// The checked configuration of an agent.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The configuration of the agent. Runtime objects, such as its log, are added at startup.
    pub(crate) agent: AgentConfig,
    /// On an adopted host: the TLS settings of the operator, which hosts use until they have
    /// joined.
    pub(crate) former_tls: Option<TlsConfig>,
    /// The keys to which a server's snapshots are encrypted.
    pub(crate) snapshot_recipients: Recipients,
    pub(crate) leave_on: LeaveOn,
    pub(crate) log: LogPlan,
    pub(crate) pid_file: Option<PathBuf>,
    /// The address for commands and the proxy. `None` unless this is the host's own agent.
    pub(crate) local_api: Option<LocalApi>,
    pub(crate) watches: Vec<Watch>,
    pub(crate) request_limits: RequestLimits,
    /// The ACL tokens in service definitions. They are used only on a host that was enrolled with
    /// `quorate init` or an invitation.
    pub(crate) service_tokens: Vec<(Secret, String)>,
    /// The enrollment invitation, given directly or as the path of a file. It is read only at
    /// startup.
    invitation: (Option<Secret>, Option<PathBuf>),
    /// The files and directories that were read.
    pub(crate) paths: Vec<ConfigPath>,
    /// Files and directories whose changes trigger a reload. `None` without `auto_reload_config`.
    pub(crate) followed: Option<Vec<ConfigPath>>,
    /// The values of settings that need a restart, with their keys.
    pub(crate) restart_only: Vec<(&'static str, String)>,
    /// Warnings for the operator, one line each.
    pub(crate) warnings: Vec<String>,
}

impl Plan {
    /// Checks the settings and fills in defaults. Some defaults depend on the host.
    ///
    /// # Errors
    /// The first [`ConfigError`]. It names skipped files, which may contain what is missing.
    pub(crate) fn new(mode: Mode, s: Settings, host: &Host) -> Result<Self> {
        let files = s.skipped.clone();
        let places = s.defined.settings.clone();
        let placed = |cause: ConfigError| match cause.key().and_then(|key| places.get(key)) {
            Some(place) => ConfigError::Placed { cause: Box::new(cause), place: place.clone() },
            None => cause,
        };
        Self::of(mode, s, host).map_err(|cause| match placed(cause) {
            cause @ ConfigError::Protection(_) => cause,
            cause if files.is_empty() => cause,
            cause => ConfigError::Skipped { cause: Box::new(cause), files },
        })
    }

    fn of(mode: Mode, mut s: Settings, host: &Host) -> Result<Self> {
        check_protections(&s)?;
        check_platform(&s, mode)?;
        let restart_only = keys::values_until_restart(&mut s);
        let warnings = [&s.warnings[..], &s.defined.warnings].concat();
        let mut cx = Context { mode, host, warnings };
        let mut agent = s.agent.clone();
        let log = LogPlan::new(&s)?;
        agent.role = server::role(&s, &mut cx)?;
        let adopted_key = s.adopted.encrypt.as_ref().map(|Secret(key)| key.as_str());
        agent.keys = encrypt(adopted_key.or(s.encrypt.as_deref()))?;
        agent.data_dir = data_dir(&s, &mut cx)?;
        agent.name = node_name(&s, &mut cx)?;
        agent.node_id = s.node_id.as_deref().map(node_id).transpose()?;
        check_settings(&s, &mut agent.services.settings)?;
        registration::check(&agent)?;
        server::check_limits(&agent)?;
        server::plan(&mut agent.server)?;
        server::check_snapshots(&agent, &mut cx)?;
        let snapshot_recipients = server::snapshot_recipients(&s)?;
        agent.label = label(&s)?;
        let locality = Locality::new(s.region.as_deref(), s.zone.as_deref());
        let locality = locality.into_iter().flat_map(Locality::into_meta);
        agent.meta = Pairs::new(s.node_meta.iter().cloned().chain(locality))?;
        dns::plan(&s, &mut cx, &mut agent)?;
        pool::join(&s, &mut cx, &mut agent.pool)?;
        agent.access.switch = server::access(&s, &mut cx)?;
        agent.access.connections = server::connections(&s)?;
        // `access.primary` stays `None` if this datacenter is itself the primary one.
        let primary = s.primary_datacenter.take().or(s.acl_datacenter.clone());
        let is_other = |name: &String| !name.eq_ignore_ascii_case(agent.label.as_str());
        agent.access.primary = primary.filter(is_other);
        http::plan(&mut s, mode, &mut agent.http)?;
        // The addresses are checked late, so that an address which this host lacks does not hide
        // mistakes in the settings above.
        pool::plan(&mut s, &mut cx, &mut agent)?;
        client_addrs(&s, host, &mut agent)?;
        let former_tls = match &s.adopted.ca_file {
            Some(ca_file) => Some(adopted::plan(&s, ca_file, &mut cx, &mut agent)?),
            None => tls::plan(&s, &mut cx, &mut agent).map(|()| None)?,
        };
        enrollment::plan(&s, &mut cx, &mut agent)?;
        // The watches of an adopted host go on seeing what its DNS sees.
        if former_tls.is_none() || agent.access.tokens.dns == agent.enrollment.host_token {
            enrollment::lend_token(&agent, &mut s.watches);
        }
        let used = check_ports(&agent)?;
        grpc::plan(&s, &mut cx, &mut agent, used);
        cx.warnings.extend(exposure::warnings(&agent));
        for (would, names) in &s.idle {
            cx.warn(format!(
                "settings without effect: {} (Consul would {would})",
                names.join(", ")
            ));
        }
        rendezvous::plan(&s, &mut cx, &mut agent)?;
        let local_api = local_api::plan(&s, &mut cx, &agent);
        let is_server = agent.role.is_server();
        let leave_on = LeaveOn {
            interrupt: !s.skip_leave_on_interrupt.unwrap_or(is_server),
            terminate: s.leave_on_terminate.unwrap_or(!is_server),
        };
        agent.services.services = s.services;
        agent.services.checks = s.checks;
        if s.disable_watches && s.watches.iter().any(|watch| watch.files().is_some()) {
            cx.warn("certificate has no effect: disable_watches is set");
        }
        Ok(Self {
            agent,
            former_tls,
            snapshot_recipients,
            leave_on,
            log,
            pid_file: s.pid_file,
            local_api,
            watches: if s.disable_watches { Vec::new() } else { s.watches },
            request_limits: s.request_limits,
            service_tokens: s.service_tokens,
            invitation: (s.invitation, s.invitation_file),
            paths: s.paths.clone(),
            followed: s.reloads_itself.then_some(s.paths),
            restart_only,
            warnings: cx.warnings,
        })
    }

    pub(crate) fn service_tokens(&self) -> net_tokio::enrollment::ServiceTokens {
        let mut all = net_tokio::enrollment::ServiceTokens::new();
        for (Secret(secret), service) in &self.service_tokens {
            all.entry(secret.clone()).or_default().insert(service.clone());
        }
        all
    }

    /// Whether both configurations make an agent behave in the same way.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        let shown = |p: &Self| format!("{:?}", (&p.agent, p.leave_on, &p.log, &p.pid_file));
        // The `Debug` text hides secrets, so the parts with secrets are compared directly.
        self.agent.keys == other.agent.keys
            && self.agent.access == other.agent.access
            && self.agent.registration == other.agent.registration
            && self.agent.enrollment.host_token == other.agent.enrollment.host_token
            && self.invitation == other.invitation
            && self.snapshot_recipients == other.snapshot_recipients
            && self.watches == other.watches
            && self.request_limits == other.request_limits
            && self.followed.is_some() == other.followed.is_some()
            && shown(self) == shown(other)
    }
}

fn check_settings(s: &Settings, checks: &mut CheckSettings) -> Result {
    if let Some(value) = s.check_output_max_size {
        let key = "check_output_max_size";
        let error = ConfigError::Range { key, value, allowed: "1 to 1048576 bytes" };
        if !(1..=OUTPUT_LIMIT).contains(&value) {
            return Err(error);
        }
        checks.output_max_size = usize::try_from(value).map_err(|_| error)?;
    }
    checks.sidecar_ports = sidecar_ports(s, checks.sidecar_ports)?;
    checks.scripts = match (s.enable_script_checks, s.enable_local_script_checks) {
        (true, _) => Scripts::Always,
        (_, true) => Scripts::Files,
        _ => Scripts::Never,
    };
    Ok(())
}

/// The range from which sidecar proxies get their ports automatically. 0 turns that off.
fn sidecar_ports(s: &Settings, (first, last): (u16, u16)) -> Result<(u16, u16)> {
    let port = |key, given: Option<i64>, default| {
        let value = given.unwrap_or(i64::from(default)).max(0);
        u16::try_from(value).map_err(|_| ConfigError::Range { key, value, allowed: "0 to 65535" })
    };
    let key = "ports.sidecar_max_port";
    let first = port("ports.sidecar_min_port", s.sidecar_min_port, first)?;
    let last = port(key, s.sidecar_max_port, last)?;
    if first > last {
        let allowed = "at least ports.sidecar_min_port";
        return Err(ConfigError::Range { key, value: last.into(), allowed });
    }
    Ok((first, last))
}

/// Refuses security settings of Consul that quorate lacks, rather than run without their
/// protection.
fn check_protections(s: &Settings) -> Result {
    let shown: Vec<String> = s.protections.values().flatten().cloned().collect();
    if shown.is_empty() { Ok(()) } else { Err(ConfigError::Protection(shown)) }
}

fn encrypt(key: Option<&str>) -> Result<Option<Keyring>> {
    let Some(key) = key else { return Ok(None) };
    if key.contains("${") || key.contains("{{") {
        return Err(ConfigError::EncryptKey(format!("{key} was not replaced by its value")));
    }
    let bytes = key_bytes(key).map_err(|e| ConfigError::EncryptKey(e.to_string()))?;
    let key = Key::new(&bytes).map_err(|e| ConfigError::EncryptKey(e.to_string()))?;
    Ok(Some(Keyring::new(key)))
}

/// Refuses settings that this operating system cannot honour.
fn check_platform(s: &Settings, mode: Mode) -> Result<()> {
    let has_files = s.watches.iter().any(|watch| watch.files().is_some());
    let addresses = [&s.http_addr, &s.https_addr, &s.grpc_addr, &s.grpc_tls_addr];
    let has_sockets = addresses.into_iter().flatten().any(|text| text.contains(http::UNIX));
    for (feature, is_needed) in [
        (Feature::Server, s.server && mode != Mode::Dev),
        (Feature::Syslog, s.enable_syslog),
        (Feature::CertificateFiles, has_files),
        (Feature::UnixSockets, has_sockets),
    ] {
        if is_needed && let Some(why) = lacks(feature) {
            return Err(ConfigError::Platform(why));
        }
    }
    Ok(())
}

fn data_dir(s: &Settings, cx: &mut Context<'_>) -> Result<Option<PathBuf>> {
    if cx.mode == Mode::Normal {
        return s.data_dir.clone().map(Some).ok_or(ConfigError::NoDataDir);
    } else if s.data_dir.is_some() {
        cx.warn("data_dir has no effect: -dev stores nothing on disk");
    }
    Ok(None)
}

fn node_name(s: &Settings, cx: &mut Context<'_>) -> Result<Name> {
    let name = s.node_name.as_deref().unwrap_or(&cx.host.name);
    let parsed =
        Name::new(name).map_err(|cause| ConfigError::NodeName { name: name.to_owned(), cause })?;
    let dns_able = name.len() <= 63 && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if !dns_able {
        cx.warn(format!(
            "node name is not a valid host name: {name} (some programs cannot look it up in DNS; \
             use up to 63 letters, digits and dashes)"
        ));
    }
    Ok(parsed)
}

fn label(s: &Settings) -> Result<Label> {
    let dc = s.datacenter.as_deref().unwrap_or("dc1").to_ascii_lowercase();
    match Label::new(dc.as_str()) {
        Ok(label) if is_plain_name(&dc) => Ok(label),
        _ => invalid("datacenter", dc, "1 to 64 letters, digits, dashes and underscores"),
    }
}

/// Sets the listen addresses for HTTP, HTTPS and DNS.
fn client_addrs(s: &Settings, host: &Host, agent: &mut AgentConfig) -> Result {
    let listen = |own, port| listen(s, host, own, port);
    let http = s.http_port.unwrap_or(8500);
    let https = s.https_port.unwrap_or(-1);
    agent.http.addrs = listen(("addresses.http", &s.http_addr), ("ports.http", http))?;
    agent.http.https_addrs = listen(("addresses.https", &s.https_addr), ("ports.https", https))?;
    let dns = s.dns_port.unwrap_or(8600);
    agent.dns.addrs = listen(("addresses.dns", &s.dns_addr), ("ports.dns", dns))?;
    for addr in &agent.dns.addrs {
        check_recursors(*addr, &agent.dns.recursors).map_err(ConfigError::DnsLoop)?;
    }
    Ok(())
}

/// Fails if two listeners of the agent have the same address and port. Returns all listen
/// addresses.
fn check_ports(agent: &AgentConfig) -> Result<Vec<(&'static str, SocketAddr)>> {
    let mut used = vec![("ports.serf_lan", agent.pool.bind)];
    if let Role::Server { port, .. } = agent.role {
        used.push(("ports.server", SocketAddr::new(agent.pool.bind.ip(), port)));
    }
    used.extend(agent.http.addrs.iter().map(|a| ("ports.http", *a)));
    used.extend(agent.http.https_addrs.iter().map(|a| ("ports.https", *a)));
    used.extend(agent.dns.addrs.iter().map(|a| ("ports.dns", *a)));
    for (first, a) in &used {
        if let Some((second, _)) =
            used.iter().find(|(key, b)| key != first && (covers(a, b) || covers(b, a)))
        {
            return Err(ConfigError::SamePort { first, second, port: a.port() });
        }
    }
    Ok(used)
}

fn node_id(text: &str) -> Result<NodeId> {
    text.to_ascii_lowercase().parse().map_err(|_| ConfigError::NodeId(text.to_owned()))
}

#[cfg(test)]
mod precedence_tests;
#[cfg(test)]
mod tests;
