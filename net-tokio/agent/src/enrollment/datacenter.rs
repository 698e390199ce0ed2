//! Keeps the servers of a secure datacenter in their federation.
//!
//! The leader of a secondary datacenter asks the primary on its enrollment port, which needs no key
//! of the WAN pool. So a datacenter that was cut off for any time catches up by itself, and the
//! primary never waits for it. Each server then follows its own Raft log.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_base::{limit::LogLimit, persist::read_file, task::Task};
use quorate_catalog::{
    doctor::report::{Notice, subject::PRIMARY_REFUSES},
    view::{Member, Status},
};
use quorate_certificates::tls::{Certificates, TlsSettings};
use quorate_host::{fs, thread::spawn_blocking};
use store::{
    access::{AclState, Caller},
    client::REQUEST_TIMEOUT,
    manage::ops::{Adoption, Federation, FollowPrimary, Link, Phase, SiteRequest},
    state::{Entry, Key},
};
use tokio::time::{Instant, sleep};

use super::{EnrollError, POLL_INTERVAL, client};
use crate::{
    eviction::records::leads, federation::Datacenters, handle::AgentHandle, keyring,
    rpc::keys::FormerReach,
};

/// The file in the data directory in which `join` leaves the answer of the primary datacenter.
pub const NEW_LINK: &str = "primary.json";
const MAX_LINK_BYTES: usize = 1 << 20;
/// Time between two requests to the primary. Each step of a key rotation there waits about as long.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// A failure to ask the primary is reported once it has lasted this long.
const GRACE: Duration = Duration::from_secs(10);
/// Longest time for which clients of a server with a new link wait for it.
const FIRST_LINK_TIMEOUT: Duration = Duration::from_secs(10);
const LOST_LINK: &str = "this datacenter was restored, and has no link yet. Until then, write no \
    global token or intention here (to keep it alone, delete its 'Token of datacenter')";
const VOID_LINK: &str = "the rekeying has ended the link; once the primary is in phase 2, too, run \
    'quorate invite -datacenter=NAME' there, and 'quorate join' on a server here";

/// Starts the task of an enrolled server, whose data directory is `dir`.
pub fn follow_federation(handle: &AgentHandle, dir: PathBuf) -> Task {
    let handle = handle.clone();
    Task::start(async move {
        let path = dir.join(NEW_LINK);
        tokio::join!(
            biased;
            follow_log(&handle),
            take_new_links(&handle, &path),
            ask_primary(&handle),
            tend_pool(&handle)
        );
    })
}

/// Waits for a limited time until a server that starts with a new link reaches its primary. Before
/// the link is stored, it would take global tokens that replication then deletes.
pub async fn until_linked(handle: &AgentHandle, dir: &Path) {
    let path = dir.join(NEW_LINK);
    if !spawn_blocking(move || fs::exists(path)).await.unwrap_or(false) {
        return;
    }
    let reaches_primary = || {
        let link = handle.federation().link.borrow();
        let both = link.as_ref().zip(handle.datacenters());
        both.is_some_and(|(link, wan)| !wan.addresses(&link.primary).is_empty())
    };
    let end = Instant::now() + FIRST_LINK_TIMEOUT;
    while !reaches_primary() && Instant::now() < end {
        sleep(POLL_INTERVAL / 10).await;
    }
}

/// The records in this server's Raft log. `None` while it has no data.
pub(super) async fn read(handle: &AgentHandle) -> Option<Federation> {
    let entries = handle.local_server().own_entries(Federation::PREFIX, true, REQUEST_TIMEOUT);
    Some(Federation::of(entries.await?.iter().map(|(key, entry)| (&**key, entry))))
}

/// Gives this server the CAs, the WAN keys and the replication token in its Raft log.
async fn follow_log(handle: &AgentHandle) {
    let mut applied = None;
    let mut _notice: Option<Arc<Notice>> = None;
    loop {
        // The phase is read first, so records that count for the new CA are never older than it.
        let is_exposed = has_exposed_records(handle).await;
        if let Some(records) = read(handle).await
            && applied.as_ref().is_none_or(|(old, was)| (old, *was) != (&records, is_exposed))
        {
            apply(handle, records.clone(), is_exposed).await;
            applied = Some((records, is_exposed));
        }
        let hold = || handle.history().notices.hold(Notice::about(PRIMARY_REFUSES, LOST_LINK));
        let is_restored =
            !handle.access().is_secondary() && handle.access().with_book(Link::has_replicated);
        _notice = (applied.is_some() && leads(handle) && is_restored).then(hold);
        sleep(if applied.is_some() { POLL_INTERVAL } else { POLL_INTERVAL / 10 }).await;
    }
}

/// Whether this server has the new CA of a rekeying, and its Raft log the links from before.
async fn has_exposed_records(handle: &AgentHandle) -> bool {
    if handle.keys().exposed().is_none() {
        return false;
    }
    let entries = handle.local_server().own_entries(Adoption::KEY, true, REQUEST_TIMEOUT).await;
    let has_ended_links = |(_, entry): &(Key, Entry)| {
        let adoption = Adoption::of(entry);
        adoption.phase > Phase::Servers && handle.keys().takes_part_in(&adoption)
    };
    !entries.iter().flatten().any(has_ended_links)
}

async fn apply(handle: &AgentHandle, Federation { sites, link }: Federation, is_exposed: bool) {
    let keys = handle.keys();
    let trust = if is_exposed { keys.exposed() } else { keys.tls().map(|tls| &tls.certificates) };
    if let Some(certificates) = trust
        && !sites.is_empty()
    {
        let cas = sites.iter().map(|(name, site)| (name.as_str(), site.trusted_cas()));
        let primary = link.as_ref().map_or("", |link| &link.primary);
        certificates.trust_federation(cas.collect(), primary).await;
    }
    let is_linked = link.is_some();
    handle.federation().link.send_replace(link);
    let Some(wan) = handle.datacenters() else { return };
    wan.set_sites(sites);
    if is_linked || handle.own_host().enforces_hosts() {
        keyring::copy_to_wan(handle).await;
    }
}

/// Moves the link that `join` has left at `path` into the Raft log.
async fn take_new_links(handle: &AgentHandle, path: &Path) {
    let mut log = LogLimit::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let file = path.to_owned();
        let bytes = match spawn_blocking(move || read_file(&file, MAX_LINK_BYTES)).await {
            Ok(Ok(Some(bytes))) => bytes,
            Ok(Err(e)) if log.admits() => {
                tracing::warn!(error = %e, "the link to the primary datacenter is not read: {e}");
                continue;
            }
            _ => continue,
        };
        // An interrupted `join` may have left the link of another datacenter.
        let own = handle.info.label.as_str().to_ascii_lowercase();
        let is_own = |told: &Federation| {
            told.sites.contains_key(&own)
                && told.link.as_ref().is_some_and(|link| !link.primary.eq_ignore_ascii_case(&own))
        };
        if let Some(told) = serde_json::from_slice(&bytes).ok().filter(is_own) {
            let stored =
                handle.leader().run(&Caller::Anybody, FollowPrimary { told: (told, true) });
            if !matches!(stored.await, Ok(Ok(_))) {
                continue;
            }
            tracing::info!("this datacenter is linked to its primary");
        }
        let file = path.to_owned();
        // If this fails, the next round stores the same link again.
        let _ = spawn_blocking(move || fs::remove_file(file)).await;
    }
}

/// While this server leads a secondary datacenter, reports its CAs and stores the answer.
async fn ask_primary(handle: &AgentHandle) {
    let mut links = handle.federation().link.subscribe();
    let mut confirmed = Instant::now();
    let mut failure: Option<(String, Arc<Notice>)> = None;
    loop {
        let link = links.wait_for(Option::is_some).await.ok().and_then(|link| link.clone());
        let Some(link) = link else { return };
        let primary = link.primary.clone();
        let answer = if leads(handle) { Box::pin(confirm(handle, link)).await } else { Ok(()) };
        match answer.map_err(|e| e.to_string()) {
            Ok(()) => (confirmed, failure) = (Instant::now(), None),
            Err(_) if confirmed.elapsed() < GRACE => {}
            Err(why) if failure.as_ref().is_some_and(|(known, _)| *known == why) => {}
            Err(why) => {
                tracing::warn!(
                    datacenter = %primary, error = %why,
                    "{primary} does not confirm this datacenter: {why}"
                );
                let notice = handle.history().notices.hold(Notice::about(PRIMARY_REFUSES, &why));
                failure = Some((why, notice));
            }
        }
        sleep(ASK_INTERVAL).await;
    }
}

async fn confirm(handle: &AgentHandle, link: Link) -> Result<(), EnrollError> {
    if handle.keys().former_reach() == FormerReach::Servers {
        // The former link must not vouch for the new CA of a rekeying.
        return Ok(());
    } else if link.is_void() {
        return Err(EnrollError::Refused(VOID_LINK.into()));
    }
    let (Some(tls), Some(own)) = (handle.keys().tls(), handle.admission().cluster_info().await)
    else {
        return Ok(());
    };
    let name = tls.server_name(&link.primary);
    let servers = servers_to_ask(handle, &link);
    let access = handle.access();
    let awaits_hosts = !access.is_confirmed() || access.with_book(AclState::is_rekeying);
    let request =
        SiteRequest { name: own.datacenter, cas: own.cas, awaits_hosts, ..SiteRequest::default() };
    let trusted = (&*tls.certificates, &*name);
    let mut told = client::request_link(trusted, &servers, link.clone(), request.clone()).await;
    if matches!(told, Err(EnrollError::Handshake(..)))
        && let Some(newer) = newer_cas(handle, &link.primary, &name, &servers).await
    {
        told = client::request_link((&newer, &name), &servers, link, request).await;
    }
    let told = told?;
    // This writes only what differs. If it fails, the next round repeats it.
    let _ = handle.leader().run(&Caller::Anybody, FollowPrimary { told: (told, false) }).await;
    Ok(())
}

/// Trusts the CAs that the primary's known ones endorse. This datacenter may have missed a rotation
/// there, after which no server has a certificate from a known CA.
async fn newer_cas(
    handle: &AgentHandle,
    primary: &str,
    name: &str,
    servers: &[String],
) -> Option<Arc<Certificates>> {
    let known = read(handle).await?.sites.remove(&primary.to_ascii_lowercase())?.cas;
    let newer = client::find_successors(&known, name, servers).await?;
    let settings = TlsSettings {
        ca_text: Some(newer),
        verify_outgoing: true,
        verify_server_hostname: true,
        ..TlsSettings::default()
    };
    Certificates::new(settings).ok()
}

/// The server ports of the primary, beginning with those that the WAN pool knows to be alive.
fn servers_to_ask(handle: &AgentHandle, link: &Link) -> Vec<String> {
    let live = handle.datacenters().map(|wan| wan.addresses(&link.primary)).unwrap_or_default();
    let known = live.iter().chain(&link.servers).map(|(_, server)| server.to_string());
    let mut servers = Vec::new();
    for server in known.chain(link.invited.iter().cloned()) {
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    servers
}

/// Joins the servers of the primary in the WAN pool, and prunes the servers that are gone for good.
async fn tend_pool(handle: &AgentHandle) {
    let Some(wan) = handle.datacenters() else { return };
    loop {
        sleep(POLL_INTERVAL).await;
        let link = handle.federation().link.borrow().clone();
        if let Some(Link { primary, servers, .. }) = link {
            let live = wan.addresses(&primary);
            for (gossip, _) in servers.iter().filter(|server| !live.contains(server)) {
                // The next round repeats a failed join.
                let _ = wan.node().auto_join(*gossip, false).await;
            }
        }
        prune(handle, wan).await;
    }
}

/// Prunes the dead servers of removed datacenters, and those of this one that its LAN pool lacks. A
/// datacenter that was cut off during an eviction brings such a server back.
async fn prune(handle: &AgentHandle, wan: &Datacenters) {
    let removed = wan.removed();
    let wan_view = wan.node().view();
    let lan_view = handle.view();
    let is_gone = |m: &&Member| {
        let datacenter = wan_view.datacenter(m);
        if datacenter == lan_view.label.as_str() {
            handle.is_complete(&lan_view) && lan_view.by_id(m.record.id).is_none()
        } else {
            removed.contains(&datacenter.to_ascii_lowercase())
        }
    };
    let gone = wan_view.members().filter(|m| m.status == Status::Failed).filter(is_gone);
    let names = Vec::from_iter(gone.map(|m| m.record.name.clone()));
    drop(wan_view);
    drop(lan_view);
    for name in names {
        // Another server may have been first.
        let _ = wan.node().force_leave(name, true).await;
    }
}
