//! This host's part in a live migration from Consul. Until quorate takes over for good, the agent
//! mirrors the registrations of the local Consul agent. It reads them from Consul's data directory,
//! so it needs no ACL token.

use std::{
    collections::BTreeSet,
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_agent::{
    handle::AgentHandle,
    services::{Local, Outcome, Source},
};
use quorate_base::{
    persist::{replace_file, write_until_saved},
    sockets::reserve,
    task::Task,
};
use quorate_catalog::{
    record::CheckStatus,
    url::{self, Origin},
};
use quorate_host::{clock, fs, thread::spawn_blocking};
use quorate_http::{Bridge, Redirect};
use serde_json::Value;
use store::state::migration::Phase;
use tokio::time::sleep;

use super::{
    adopt::{self, FINISHED, Registrations},
    config::AgentConfig,
    error::StartError,
    tls::Tls,
};

/// The address on which the agent answers DNS for the system's resolver, as `packaging/names` sets
/// it up. Consul never listens there, so a migration need not redirect its traffic.
const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 86);
/// The directory of the Unix socket that an agent without an HTTP port opens for the host's
/// commands. Consul has no socket there.
const RUN_DIR: &str = "/run/quorate";
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// While the data directory has this file, the agent does not bind Consul's ports, even after the
/// migration has finished. Otherwise, Consul would fail at its next start, and so would the systemd
/// units that require it.
const KEEPS_PORTS: &str = "consul-keeps-ports";
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Creates the `Bridge`, through which this agent talks to the local Consul agent during a live
/// migration. Returns `None` unless `-consul-addr` is set.
pub(super) fn bridge(
    config: &mut AgentConfig,
    tls: &Tls,
) -> Result<Option<Arc<Bridge>>, StartError> {
    let Some(address) = config.consul_addr.clone() else { return Ok(None) };
    let refused =
        |why| StartError::Adopt { path: (&address).into(), source: io::Error::other(why) };
    let url = url::parse(&address).ok().filter(|url| url.path() == "/" && url.query().is_none());
    let origin = url.and_then(|url| Origin::of(&url).ok());
    let Some((port, origin)) = origin.and_then(|at| Some((at.port.parse().ok()?, at))) else {
        return Err(refused("-consul-addr must be a URL such as http://127.0.0.1:8500"));
    };
    let (Some(dir), Some(consul_dir)) = (&config.data_dir, &config.consul_data_dir) else {
        return Err(refused(super::adopt::NEEDS_DIRECTORIES));
    };
    let consul_user = fs::owner(consul_dir).ok().map(|(user, _)| user);
    let phase = if fs::exists(dir.join(FINISHED)) { Phase::Finished } else { Phase::NotStarted };
    let keeps_ports = phase != Phase::Finished || fs::exists(dir.join(KEEPS_PORTS));
    let mut own = config.http.addrs.iter().chain(&config.http.https_addrs);
    let shares_ports = own.any(|own| own.port() == port);
    let redirect = if shares_ports { Some(add_ports(config, port)) } else { None };
    if keeps_ports && let Some(redirect) = &redirect {
        let mut sockets = config.http.sockets.iter().chain(&config.grpc.sockets);
        let has_sockets = sockets.any(|socket| !socket.path.starts_with(RUN_DIR));
        if has_sockets && phase != Phase::Finished {
            return Err(refused(
                "Unix sockets cannot be redirected; give Consul only TCP addresses",
            ));
        }
        reserve([&redirect.api[..], &redirect.dns].concat());
    }
    let bridge = Bridge::new(&origin, redirect, tls.for_consul(), phase);
    Ok(Some(Arc::new(bridge.with_consul_user(consul_user))))
}

/// For each address that Consul still occupies, adds a second port to which traffic is redirected.
fn add_ports(config: &mut AgentConfig, consul_port: u16) -> Redirect {
    let add = |addrs: &mut Vec<SocketAddr>| {
        let shared = Vec::from_iter(addrs.iter().copied().filter(|addr| addr.ip() != RESOLVER));
        addrs.extend(shared.iter().copied().map(Redirect::target));
        shared
    };
    let http = &mut config.http;
    let grpc = &mut config.grpc;
    let api = [&mut http.addrs, &mut http.https_addrs, &mut grpc.addrs, &mut grpc.tls_addrs];
    Redirect { api: api.map(add).concat(), dns: add(&mut config.dns.addrs), consul_port }
}

fn start(handle: &AgentHandle, config: &AgentConfig) -> Option<Task> {
    let bridge = config.http.bridge.clone()?;
    let (consul, own) = config.consul_data_dir.clone().zip(config.data_dir.clone())?;
    let handle = handle.clone();
    Some(Task::start(async move {
        let release = release_ports(own.join(KEEPS_PORTS));
        let is_new = bridge.phase() != Phase::Finished;
        if is_new {
            tokio::join!(bridge.run(&handle), follow(&bridge, &handle, &consul));
            tracing::info!("migration: finished; Consul can be stopped on this host");
        }
        let report = |e| tracing::warn!(error = %e, "migration: end not saved: {e} (trying again)");
        let end = async move {
            if is_new {
                write_until_saved(move || replace_file(&own, FINISHED, b"", false), report).await;
            }
            bridge.watch_redirect().await;
        };
        tokio::join!(biased; release, end);
    }))
}

/// Lets the listeners take Consul's ports as soon as the file `marker` is gone.
async fn release_ports(marker: PathBuf) {
    while fs::exists(&marker) {
        sleep(RELEASE_POLL_INTERVAL).await;
    }
    reserve(Vec::new());
}

pub(super) fn tasks(handle: &AgentHandle, config: &AgentConfig) -> [Option<Task>; 2] {
    [start(handle, config), watch(handle, config)]
}

/// Starts the task that reports Consul's health to `doctor` and the metrics during a migration.
fn watch(handle: &AgentHandle, config: &AgentConfig) -> Option<Task> {
    let bridge = config.http.bridge.clone()?;
    let handle = handle.clone();
    Some(Task::start(async move { bridge.watch_health(&handle).await }))
}

/// Mirrors Consul's services, checks and TTL reports into the local registry, until the migration
/// has finished.
async fn follow(bridge: &Bridge, handle: &AgentHandle, consul: &Path) {
    // First confirm that the migration is still running. If it finished while this agent was down,
    // Consul's files are stale and must not be copied.
    while !bridge.is_needed(handle).await && bridge.phase() != Phase::Finished {
        sleep(SYNC_INTERVAL).await;
    }
    let local = handle.local();
    let mut unexpired = BTreeSet::new();
    let mut last = Registrations::default();
    let mut last_count = None;
    let mut warned = BTreeSet::new();
    let count = || {
        let registry = local.registry();
        // These counts detect changes of the local registry. Count the definitions from config
        // files too, because a reload can replace mirrored ones by those without changing the
        // totals.
        let of_services = registry.services().values().map(|service| service.source);
        let sources = of_services.chain(registry.checks().values().map(|check| check.source));
        let of_files = sources.filter(|source| *source == Source::File).count();
        Some((registry.services().len(), registry.checks().len(), of_files))
    };
    loop {
        sleep(SYNC_INTERVAL).await;
        // Ask Consul for the status of the TTL checks that have no current state file. Do so before
        // taking the lock, so that registrations do not wait for Consul's answer.
        let statuses = bridge.check_results(&last.unreported).await;
        let _exclusive = bridge.registrations.write().await;
        let path = consul.to_owned();
        let Ok(read) = spawn_blocking(move || adopt::read(&path)).await else { continue };
        let mut errors = Vec::new();
        match (bridge.phase(), read) {
            (Phase::Finished, _) => return,
            (_, Err(e)) => errors.push(e.to_string()),
            (_, Ok(mut now)) => {
                errors.append(&mut now.refused);
                let has_registry_changed = count() != last_count;
                if now.services != last.services
                    || now.checks != last.checks
                    || has_registry_changed
                {
                    local.align_since(&last.services, &now.services, &now.checks);
                    last_count = count();
                    let results = now.reports.iter().filter_map(adopt::result).collect();
                    let added = local.adopt(now.services.clone(), now.checks.clone(), results);
                    errors.extend(added.await.unwrap_or_else(|e| vec![e.to_string()]));
                }
                repeat_reports(local, &now.reports, &mut unexpired).await;
                for (id, result) in statuses {
                    // Use the status from Consul's API only if the TTL check still exists and still
                    // has no current state file, which would be newer.
                    if now.unreported.contains_key(&id) && !unexpired.contains(&id) {
                        let _ = local.report_ttl(&id, result).await;
                    }
                }
                last = now;
            }
        }
        for error in errors.iter().filter(|error| !warned.contains(*error)) {
            tracing::warn!(error, "not adopted from Consul: {error}");
        }
        warned = BTreeSet::from_iter(errors);
    }
}

/// Applies the last update of each of Consul's TTL checks to the local check, again at each call,
/// until it expires in Consul. The local TTL would otherwise expire early: updates are mirrored
/// with a varying delay, and clients such as Vault send them just in time.
async fn repeat_reports(local: &Arc<Local>, files: &[Value], unexpired: &mut BTreeSet<String>) {
    let before = std::mem::take(unexpired);
    // Allow two extra seconds, because `Expires` is rounded down and the files are a moment old.
    let now = clock::since_epoch().as_secs().saturating_sub(2);
    for file in files {
        let (id, result) = match (adopt::result_at(file, now), file["CheckID"].as_str()) {
            (Some((id, result)), _) => {
                unexpired.insert(id.clone());
                (id, result)
            }
            (None, Some(id)) if before.contains(id) => {
                (id.into(), Outcome { status: CheckStatus::Critical, output: "TTL expired".into() })
            }
            _ => continue,
        };
        // Ignore an unknown check: Consul can keep the state file of one that was deregistered.
        let _ = local.report_ttl(&id, result).await;
    }
}
