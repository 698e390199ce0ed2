//! `quorate validate`: finds what would keep an agent from starting, without starting one.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use net_tokio::{
    certificates::tls::{TlsError, names_in},
    services::LocalError,
    start::{AgentConfig, adoption_obstacle, adoption_warnings, is_settled},
};
use quorate_host::{
    fs,
    net::check_local,
    user::{self, User},
};
use store::consul::caveats::Caveat;

use super::{
    addr::{AddrError, Host},
    datacenter,
    error::ConfigError,
    files::Format,
    identity,
    layout::{AGENT_USER, CONFIG_DIR, HOST_TOKEN, SETTINGS, read_text},
    plan::{Mode, Plan},
    settings::{Settings, Watch},
    upgrade::{self, Step},
};

/// A problem of a valid configuration.
pub(crate) enum Warning {
    /// A problem that keeps the agent from starting on this host.
    Obstacle(String),
    Other(String),
}

/// Checks configuration files and directories together, and returns warnings. Problems with this
/// host or this user are only warnings, because the files may be meant for another one.
///
/// # Errors
/// The first [`ConfigError`]. A missing data directory comes last, because it may be set by a flag.
pub(crate) fn validate(
    paths: &[&str],
    format: Option<&str>,
    host: &Host,
) -> Result<Vec<Warning>, ConfigError> {
    let settings = Settings::from_paths(paths, Format::of_flag(format)?)?;
    if settings.data_dir.is_none() {
        let rest = Settings { data_dir: Some(".".into()), ..settings.clone() };
        let (plan, _) = plan_anywhere(rest, host)?;
        // The configuration is incomplete, so report only errors that no further file or flag
        // can remove.
        let is_sure =
            |e: &LocalError| matches!(e, LocalError::TooLong(..) | LocalError::TooMany(_));
        if let Some(e) = plan.agent.services.mistakes().into_iter().find(is_sure) {
            return Err(ConfigError::Local(e));
        }
    }
    let (mut plan, addresses) = plan_anywhere(settings.clone(), host)?;
    let changes = changes_from_consul(&settings, &plan.agent).into_iter();
    plan.warnings.extend(changes.map(|change| format!("after a move from Consul: {change}")));
    for e in plan.agent.services.mistakes() {
        match e {
            LocalError::CheckOfNothing(..) => plan.warnings.push(format!(
                "{e} (the agent starts only if an application has registered this service)"
            )),
            // Only warn, because a flag of the agent may allow script checks.
            LocalError::Scripts(_) => plan.warnings.push(format!(
                "{e} (nothing to do if the agent is started with a flag that allows them)"
            )),
            e => return Err(ConfigError::Local(e)),
        }
    }
    let warnings = std::mem::take(&mut plan.warnings);
    let told = check_certificates(&plan, |e| match e {
        // Only warn, because the files may be on another host, or belong to another user.
        TlsError::Read { .. } => Ok(e.to_string()),
        e => Err(ConfigError::Tls(e)),
    })?;
    let mut warnings = Vec::from_iter(warnings.into_iter().chain(told).map(Warning::Other));
    warnings.extend(unreadable(&plan, format.is_some_and(|format| !format.is_empty())));
    warnings.extend(identity::warning(&plan).map(Warning::Other));
    for Step { cause, fix } in upgrade::of_host() {
        warnings.push(Warning::Other(format!("{cause}; {fix}")));
    }
    let of_data = [datacenter::check(&plan.agent), identity::check(&plan)];
    let of_data = of_data.into_iter().filter_map(Result::err).map(|e| e.to_string());
    for e in of_data.chain(adoption_obstacle(&plan.agent)) {
        warnings.push(Warning::Obstacle(format!("an agent cannot start on this host: {e}")));
    }
    match addresses {
        Some(e) => {
            warnings.push(Warning::Obstacle(format!("an agent cannot start on this host: {e}")))
        }
        None => warnings.extend(obstacles(&plan)),
    }
    Ok(warnings)
}

/// Warnings about what changes for clients if quorate replaces a Consul agent with these settings.
fn changes_from_consul(settings: &Settings, agent: &AgentConfig) -> Vec<String> {
    // Nothing is migrated if `quorate init` or `join` has set up this host, or if quorate has
    // already run here and no migration is pending.
    if agent.enrollment.is_on() || is_settled(agent) {
        return Vec::new();
    }
    let mut changes = adoption_warnings(agent);
    let has_grpc_tls = !agent.grpc.tls_addrs.is_empty();
    if settings.wants_certificate && (has_grpc_tls || !agent.http.https_addrs.is_empty()) {
        changes.push(Caveat::AutoEncrypt.to_string());
    }
    if has_grpc_tls && settings.grpc_tls_port.is_none() {
        changes.push(Caveat::GrpcTls.to_string());
    }
    changes
}

/// Checks the configured TLS files, and returns warnings. `or_else` turns each TLS error into
/// either a warning or a failure.
pub(crate) fn check_certificates(
    plan: &Plan,
    or_else: impl Fn(TlsError) -> Result<String, ConfigError>,
) -> Result<Vec<String>, ConfigError> {
    let agent = &plan.agent;
    let mut in_use = Vec::new();
    if !agent.http.https_addrs.is_empty() {
        in_use.push(&agent.tls.https);
    }
    if !agent.grpc.tls_addrs.is_empty() {
        in_use.push(&agent.tls.grpc);
    }
    in_use.push(&agent.tls.servers);
    let name = format!("server.{}.{}", agent.label, agent.domain);
    let needs_name = agent.role.is_server() && agent.tls.servers.verify_server_hostname;
    let mut told = Vec::new();
    for tls in in_use {
        // A certificate from the cluster is renewed if it lacks the name.
        let name = if needs_name && tls.cert_file.is_some() { Some(&*name) } else { None };
        match tls.check(name) {
            Ok(warning) => told.extend(warning),
            Err(e) => told.push(or_else(e)?),
        }
    }
    told.dedup();
    told.extend(other_domain(agent));
    Ok(told)
}

/// A warning if a client's `cert_file` was made for another DNS domain. Its servers' certificates
/// then probably lack the name that this client demands.
fn other_domain(agent: &AgentConfig) -> Option<String> {
    let tls = &agent.tls.servers;
    if agent.role.is_server() || !tls.verify_server_hostname {
        return None;
    }
    let file = tls.cert_file.as_ref()?;
    let names = names_in(&read_text(file).ok()?);
    let prefix = format!("client.{}.", agent.label);
    let domains = Vec::from_iter(names.iter().filter_map(|name| name.strip_prefix(&prefix)));
    if domains.contains(&agent.domain.as_str()) {
        return None;
    }
    Some(format!(
        "the certificate in {} is for the domain {}, but this agent accepts only servers with a \
         certificate for server.{}.{}; give them that name first, or set alt_domain instead",
        file.display(),
        domains.first()?,
        agent.label,
        agent.domain
    ))
}

/// Checks the settings even if this host lacks the configured addresses, by using loopback instead.
/// In that case, the error about the address is returned beside the configuration.
fn plan_anywhere(
    settings: Settings,
    host: &Host,
) -> Result<(Plan, Option<ConfigError>), ConfigError> {
    match Plan::new(Mode::Normal, settings.clone(), host) {
        Err(e) if depends_on_host(&e) => {
            let here = Some("127.0.0.1".to_owned());
            let bind_addr = here.clone();
            let client_addr = here;
            let gossip = Settings { bind_addr, serf_lan: None, advertise_addr: None, ..settings };
            // Replace the HTTP and DNS addresses only if necessary, because security warnings
            // depend on them.
            let plan = Plan::new(Mode::Normal, gossip.clone(), host).or_else(|_| {
                let rest = Settings { client_addr, http_addr: None, dns_addr: None, ..gossip };
                Plan::new(Mode::Normal, rest, host)
            });
            plan.map(|plan| (plan, Some(e)))
        }
        other => other.map(|plan| (plan, None)),
    }
}

fn depends_on_host(e: &ConfigError) -> bool {
    match e {
        ConfigError::Skipped { cause, .. } | ConfigError::Placed { cause, .. } => {
            depends_on_host(cause)
        }
        ConfigError::Addr { cause, .. } => matches!(
            cause,
            AddrError::NoMatch { .. } | AddrError::Missing { .. } | AddrError::Several { .. }
        ),
        _ => false,
    }
}

/// What would fail if a running agent restarted with `plan`. The texts contain no secrets.
pub(crate) fn restart_hazards(plan: &Plan) -> Vec<String> {
    let text = |(Warning::Obstacle(why) | Warning::Other(why)): Warning| why;
    let of_host = obstacles(plan).into_iter().map(text);
    of_host.chain(adoption_obstacle(&plan.agent)).chain(identity::warning(plan)).collect()
}

/// Finds what would keep the agent from starting on this host as the current user: addresses that
/// it cannot bind, and paths that it cannot write.
fn obstacles(plan: &Plan) -> Vec<Warning> {
    let mut found = Vec::new();
    let listeners = [
        ("addresses.http", &plan.agent.http.addrs),
        ("addresses.dns", &plan.agent.dns.addrs),
        ("addresses.https", &plan.agent.http.https_addrs),
        ("addresses.grpc", &plan.agent.grpc.addrs),
        ("addresses.grpc_tls", &plan.agent.grpc.tls_addrs),
    ];
    let ips = listeners.into_iter().flat_map(|(key, all)| all.iter().map(move |a| (key, a.ip())));
    let mut seen: Vec<IpAddr> = Vec::new();
    for (key, ip) in [("bind_addr", plan.agent.pool.bind.ip())].into_iter().chain(ips) {
        // Test only the IP address, because the running agent may hold the planned ports.
        if !seen.contains(&ip)
            && let Err(e) = check_local(ip)
        {
            let why = format!("an agent cannot listen on {ip} on this host: {e} ({key})");
            found.push(Warning::Obstacle(why));
        }
        seen.push(ip);
    }
    let files = [("data_dir", &plan.agent.data_dir), ("log_file", &plan.log.file)];
    let files = files.into_iter().chain([("pid_file", &plan.pid_file)]);
    let files = files.filter_map(|(key, path)| Some((key, path.as_deref()?)));
    let certificates = plan.watches.iter().filter_map(Watch::files);
    let certificates = certificates.map(|files| ("certificate.out", &*files.dir));
    for (key, path) in files.chain(certificates) {
        if let Some((at, e)) = unwritable(path) {
            let why = format!("this user cannot write to {}: {e} ({key})", at.display());
            found.push(Warning::Other(why));
        }
    }
    found
}

/// The user that runs the agent: the owner of the data directory, or before the first start the
/// package's user. `None` unless this command runs as root and the agent does not.
fn agent_user(plan: &Plan) -> Option<User> {
    let is_packaged = plan.paths.iter().any(|given| given.path.starts_with(CONFIG_DIR));
    let owner = plan.agent.data_dir.as_ref().and_then(|dir| fs::owner(dir).ok());
    let packaged = || if is_packaged { user::find(AGENT_USER) } else { None };
    let found = owner.map(|(id, group)| User { id, group }).or_else(packaged);
    found.filter(|found| found.id != 0 && user::is_privileged())
}

/// The files from which this host's mesh proxy reads its ACL token. Empty unless the host was
/// enrolled with `quorate init` or an invitation.
pub(crate) fn host_token_files(plan: &Plan) -> Vec<PathBuf> {
    if !plan.agent.enrollment.is_on() {
        return Vec::new();
    }
    let dirs = plan.paths.iter().filter(|given| fs::is_file(given.path.join(SETTINGS)));
    dirs.map(|dir| dir.path.join(HOST_TOKEN)).collect()
}

/// Warnings about files that root has just read, but that the agent's user cannot read. With
/// `has_any_name`, files count regardless of their extension.
fn unreadable(plan: &Plan, has_any_name: bool) -> Vec<Warning> {
    let Some(agent) = agent_user(plan) else { return Vec::new() };
    let mut paths = BTreeSet::new();
    let tls = &plan.agent.tls;
    let mut add = |path: &PathBuf, has_any_name: bool| {
        let counts = |file: &PathBuf| has_any_name || Format::of_file(file).is_some();
        let inside = fs::read_dir(path).unwrap_or_default().into_iter();
        let files = inside.chain([path.clone()]).filter(|file| fs::is_file(file) && counts(file));
        paths.extend(files);
        if fs::is_dir(path) {
            paths.insert(path.clone());
        }
    };
    plan.paths.iter().for_each(|given| add(&given.path, has_any_name));
    for tls in [&tls.https, &tls.grpc, &tls.servers] {
        let cas = tls.ca_file.as_ref().or(tls.ca_path.as_ref());
        let all = cas.into_iter().chain(&tls.cert_file).chain(&tls.key_file);
        all.for_each(|path| add(path, true));
    }
    let closed: BTreeSet<_> = paths.iter().filter_map(|p| user::closed_to(agent, p)).collect();
    let name = user::name_of(agent.id).unwrap_or_else(|| agent.id.to_string());
    let group = user::find(&name).map_or(agent.group, |account| account.group);
    let warning = |path: &PathBuf, effect: &str| {
        format!(
            "the agent's user {name} cannot read {}, so {effect}; run 'chgrp {group} {path:?} && \
             chmod g+rX {path:?}'",
            path.display()
        )
    };
    let tokens = host_token_files(plan).into_iter().filter_map(|p| user::closed_to(agent, &p));
    let tokens = tokens.filter(|path| !closed.contains(path));
    let tokens = tokens.map(|p| Warning::Other(warning(&p, "the proxy starts without a token")));
    // Never advise opening `/root` to the agent's user. A file there is a draft that is not
    // installed yet.
    let files = closed.iter().filter(|path| *path != Path::new("/root"));
    let files = files.map(|path| Warning::Obstacle(warning(path, "a reload or a start will fail")));
    files.chain(tokens).collect()
}

/// The path, or the directory in which it would be created, if this user cannot write to it.
fn unwritable(path: &Path) -> Option<(PathBuf, io::Error)> {
    let existing = path.ancestors().find(|path| fs::exists(path));
    let at = existing.filter(|at| !at.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !(at == path && fs::is_file(at) || fs::is_dir(at)) {
        return Some((at.to_owned(), io::ErrorKind::NotADirectory.into()));
    }
    fs::check_writable(at).err().map(|e| (at.to_owned(), e))
}
