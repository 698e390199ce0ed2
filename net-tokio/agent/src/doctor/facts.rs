//! Reads the state of this agent for the report that `quorate doctor` collects.

use std::{collections::BTreeSet, net::Ipv4Addr, path::PathBuf, sync::Arc, time::Duration};

use quorate_base::persist::is_emptied;
use quorate_catalog::{
    doctor::observation::{OBSERVED, PROBED},
    doctor::report::{
        Notice, NoticeKind, Report, Snapshots, abridged, shortened,
        subject::{
            CERTIFICATE_EARLY, CERTIFICATE_NOT_LOADED, CONFIG_INVALID, CONFIG_NOT_LOADED,
            DATA_REMOVED, IN_DOUBT, KEY_EXPOSED, NOT_ENFORCED, PROXY_DETACHED, RESTART_REQUIRED,
            RESTART_UNSAFE, STARTING, TOKEN_UNREADABLE, USER_UNKNOWN,
        },
    },
    record::{CheckStatus, HOST_PROXY},
    view::{SERVER_SERVICE, ServiceListing},
};
use quorate_certificates::tls::Certificates;
use quorate_host::{
    fs,
    net::lookup_host,
    process::user_id,
    simulated::require_os,
    sync::Lock as _,
    system::{Feature, lacks},
    thread::spawn_blocking,
};
use store::access::{Access, AclState, Kind, Who};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{datacenters::why_silent, mesh, repeated, wire::OPEN_TIMEOUT};
use crate::{
    catalog::history::now,
    enrollment::gossip_key_ids,
    handle::AgentHandle,
    pool::{discover::without_output, gossip::TestSockets},
    rpc::keys::ServerTls,
};

/// For this long after its start, an agent that was enrolled by invitation tells `quorate doctor`
/// that it is still starting, because it may not have its certificate yet.
const STARTUP_TIME: Duration = Duration::from_secs(10);

/// For this long, the host's proxy may listen without following its configuration. The time covers
/// two runs of the health check that notices a stopped proxy.
const PROXY_PATIENCE: Duration = Duration::from_secs(20);

/// The subjects of the notices that [`measure`] creates.
const MEASURED: &[&str] = &[
    CERTIFICATE_NOT_LOADED,
    CONFIG_INVALID,
    CONFIG_NOT_LOADED,
    DATA_REMOVED,
    RESTART_REQUIRED,
    RESTART_UNSAFE,
    TOKEN_UNREADABLE,
    USER_UNKNOWN,
];

/// The parts of an agent's configuration that its report for `quorate doctor` needs.
#[derive(Clone, Debug, Default)]
pub struct DoctorConfig {
    /// The data directory.
    pub data_dir: Option<PathBuf>,
    /// The agent's own certificates.
    pub certificates: Vec<Arc<Certificates>>,
    /// The time between scheduled snapshots.
    pub snapshot_interval: Duration,
    /// The sockets of the WAN pool.
    pub wan: Option<TestSockets>,
    /// The parts of the report that follow from the configuration alone.
    pub settings: Report,
}

/// Builds the slow parts of this agent's report, such as disk space and Raft lag, on top of the
/// configured settings. Ports are tested separately.
pub(super) async fn measure(handle: &AgentHandle, config: &DoctorConfig) -> Report {
    let disk = disk(config.data_dir.clone());
    let (disk, lag, unresolved_domain, invalid, mut notices) = tokio::join!(
        biased;
        disk,
        lag(handle),
        unresolved_domain(handle),
        invalid_configuration(handle),
        unknown_users(handle)
    );
    notices.extend(invalid);
    let (disk, is_removed) = disk.unwrap_or_default();
    if is_removed {
        notices.push(Notice::new(NoticeKind::Unknown, DATA_REMOVED, ""));
    }
    Report { disk, lag: lag.unwrap_or(0), unresolved_domain, notices, ..config.settings.clone() }
}

/// Completes the report from [`measure`] with the state that the agent has in memory.
pub(super) fn read(
    handle: &AgentHandle,
    config: &DoctorConfig,
    started: Instant,
    measured: Report,
) -> Report {
    let resolver = handle.access();
    let keys = handle.keys();
    let history = handle.history();
    let mut notices = history.notices.all();
    // `measured` may be a complete earlier report. Keep only the problems that `measure` detects,
    // because all others are determined afresh here.
    let is_measured =
        |n: &&Notice| n.kind == NoticeKind::Unknown && MEASURED.contains(&&*n.subject);
    notices.extend(measured.notices.iter().filter(is_measured).cloned());
    notices.extend(measured.notices.iter().filter(|n| n.subject == PROBED).cloned());
    let observed = mesh::observations(handle).into_iter().chain(resolver.token_observations());
    notices.extend(observed.map(|seen| seen.notice(OBSERVED)));
    notices.extend(repeated::notices(handle));
    if handle.own_host().is_enrolled() && started.elapsed() < STARTUP_TIME {
        notices.insert(Notice::about(STARTING, ""));
    }
    let is_enrolled_server = handle.own_host().is_enrolled() && handle.info.role.is_server();
    if is_enrolled_server
        && resolver.is_confirmed()
        && !resolver.with_book(AclState::enforces_hosts)
    {
        notices.insert(Notice::about(NOT_ENFORCED, ""));
    }
    notices.extend(handle.view().explain_doubt().map(|text| Notice::about(IN_DOUBT, text)));
    if is_proxy_detached(handle, started) {
        notices.insert(Notice::about(PROXY_DETACHED, ""));
    }
    let own_keys = gossip_key_ids(handle);
    if resolver.with_book(|acls| !acls.revoked().key_holders(&own_keys).is_empty()) {
        notices.insert(Notice::about(KEY_EXPOSED, ""));
    }
    let early = config.certificates.iter().filter_map(|tls| tls.not_valid_yet());
    notices.extend(early.map(|file| Notice::about(CERTIFICATE_EARLY, &file.to_string_lossy())));
    for (service, found) in history.expiring() {
        notices.insert(Notice::new(NoticeKind::CertificateUnrenewed, &service, &found.why));
    }
    let silent =
        |name: String| Notice::new(NoticeKind::SilentDatacenter, &name, &why_silent(handle, &name));
    notices.extend(history.silent().into_keys().map(silent));
    let requires_tls = |tls: &ServerTls| {
        let settings = tls.certificates.current();
        settings.verify_outgoing && (settings.verify_incoming || !handle.info.role.is_server())
    };
    let expiry = |tls: &Arc<Certificates>| Some((tls.time_left()?, abridged(&tls.warning()?)));
    let snapshots = handle.local_server().stats.snapshots().map(|stats| Snapshots {
        interval: config.snapshot_interval.as_secs(),
        age: now().saturating_sub(stats.last_success).min(started.elapsed().as_secs()),
    });
    let anonymous = resolver.somebody(&store::access::Caller::Anybody);
    Report {
        notices: notices.into_iter().collect(),
        join_error: history.cut_off().map(|(_, why)| abridged(without_output(&why))),
        snapshots,
        is_enrolled: handle.own_host().is_enrolled(),
        lacks_gossip_key: keys.get().is_none(),
        has_old_key: keys.is_configured_key_gone(),
        lacks_tls: !keys.tls().is_some_and(requires_tls),
        allows_by_default: anonymous.as_ref().is_some_and(Who::by_default),
        certificate: config.certificates.iter().filter_map(expiry).min(),
        acl_age: resolver.age().map_or(0, |age| age.min(started.elapsed()).as_secs()),
        // Without a copy of the ACLs no token works, so do not blame the DNS token for hidden
        // services.
        hidden_from_dns: anonymous.map(|_| hidden_from_dns(handle)).unwrap_or_default(),
        ..measured
    }
}

/// Whether the host's proxy passes its health check, but has not followed its configuration lately.
fn is_proxy_detached(handle: &AgentHandle, started: Instant) -> bool {
    let streams = *handle.proxies().host_streams.locked();
    if streams.open > 0 || streams.last_closed.unwrap_or(started).elapsed() < PROXY_PATIENCE {
        return false;
    }
    let view = handle.view();
    let Some(node) = view.services.of_node(view.local_id) else { return false };
    node.instance(HOST_PROXY).is_some_and(|proxy| proxy.status != CheckStatus::Critical)
}

/// Returns the agent's DNS domain if the system resolver fails to resolve a test name in it. The
/// name needs no ACL permission. The test is skipped unless the agent listens on port 53, because
/// the query would only leak to other DNS servers.
async fn unresolved_domain(handle: &AgentHandle) -> Option<String> {
    let info = &handle.info;
    let ip = Ipv4Addr::new(192, 0, 2, 1);
    info.dns_addrs.iter().find(|addr| addr.port() == 53)?;
    let domain = info.domain.trim_matches('.');
    let name = format!("{:08x}.addr.{}.{domain}.", ip.to_bits(), info.label);
    let found = timeout(OPEN_TIMEOUT, lookup_host(&name, 0)).await;
    let works = matches!(found, Ok(Ok(all)) if all.iter().any(|addr| addr.ip() == ip));
    if works { None } else { Some(domain.to_owned()) }
}

async fn invalid_configuration(handle: &AgentHandle) -> Option<Notice> {
    let inspection = handle.history().notices.inspection()?;
    timeout(OPEN_TIMEOUT, spawn_blocking(move || inspection.run())).await.ok()?.ok()?
}

/// Returns a problem report for each local service whose `connect.user` is no user on this host.
async fn unknown_users(handle: &AgentHandle) -> Vec<Notice> {
    // There are no users to look up in a simulation, or on a platform without the proxy.
    if require_os().is_err() || lacks(Feature::Proxy).is_some() {
        return Vec::new();
    }
    let mut named = BTreeSet::new();
    for service in handle.local().registry().services().values() {
        let connect = service.record.extra("Connect").unwrap_or_default();
        let user = connect["User"].as_str().filter(|u| !u.is_empty() && u.parse::<u32>().is_err());
        named.extend(user.map(|user| (user.to_owned(), service.record.name.clone())));
    }
    if named.is_empty() {
        return Vec::new();
    }
    let look_up = spawn_blocking(move || {
        let unknown = named.iter().filter(|(user, _)| user_id(user).is_none());
        let notice = |(user, service): &(String, String)| {
            Notice::about(USER_UNKNOWN, &format!("{user:.64}\n{service}"))
        };
        unknown.map(notice).collect()
    });
    timeout(OPEN_TIMEOUT, look_up).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// The available and total bytes of a data directory, and whether its files are gone.
async fn disk(dir: Option<PathBuf>) -> Option<(Option<(u64, u64)>, bool)> {
    let dir = dir?;
    let look = move || (fs::space(&dir).ok().filter(|(_, total)| *total > 0), is_emptied(&dir));
    timeout(OPEN_TIMEOUT, spawn_blocking(look)).await.ok()?.ok()
}

/// Measures this server's Raft lag: asks the leader for its last index, waits briefly, and returns
/// how many entries up to that index are still not applied here.
async fn lag(handle: &AgentHandle) -> Option<u64> {
    let leader = handle.view().lead()?.0;
    if !handle.info.role.is_server() || leader == handle.info.id {
        return None;
    }
    let began = Instant::now();
    let (end, _) =
        timeout_at(began + OPEN_TIMEOUT / 2, handle.leader().log_end(leader)).await.ok()??;
    let stats = &handle.local_server().stats;
    let lag = || end.index.saturating_sub(stats.progress().map_or(0, |own| own.applied));
    while lag() > 0 && began.elapsed() < OPEN_TIMEOUT {
        sleep(OPEN_TIMEOUT / 100).await;
    }
    Some(lag())
}

fn hidden_from_dns(handle: &AgentHandle) -> Vec<String> {
    let resolver = handle.access();
    let view = handle.view();
    if !resolver.is_controlled() || handle.info.dns_addrs.is_empty() {
        return Vec::new();
    }
    let who = resolver.somebody(&resolver.dns_caller()).map(Who::unobserved);
    let may = |kind, name: &str| who.as_ref().is_some_and(|who| who.may(kind, name, Access::Read));
    let is_hidden = |service: &ServiceListing<'_>| {
        // Ignore nodes that are no longer members, whose services a catalog from disk may still
        // list.
        let mut nodes = service.nodes().filter_map(|id| view.by_id(id)).peekable();
        !may(Kind::Service, service.name())
            || nodes.peek().is_some() && !nodes.any(|m| may(Kind::Node, m.record.name.as_str()))
    };
    // Do not report proxies or the servers' own service, which clients need not find in DNS.
    let is_wanted = |name: &&str| {
        ![SERVER_SERVICE, HOST_PROXY].contains(name) && !name.ends_with("-sidecar-proxy")
    };
    let hidden = view.services.listings().filter(is_hidden).map(ServiceListing::name);
    hidden.filter(is_wanted).map(shortened).collect()
}
