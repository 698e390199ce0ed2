//! Takes the servers through the phases of an adoption. docs/internals/hosts.md describes them.
//!
//! The task is level-triggered: each round compares the record with this server and, on the leader,
//! with the members. So a restarted server or a new leader needs nothing from earlier rounds.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use quorate_base::{persist::write_until_saved, task::Task};
use quorate_catalog::{
    doctor::report::{
        Notice,
        subject::{ADOPTION_UNFINISHED, REKEYING_UNFINISHED},
    },
    view::{Member, Status, View},
};
use quorate_core::NodeId;
use store::{
    access::{AclState, Caller},
    manage::{
        HostRequest,
        ops::{
            AdmitClients, Adoption, AdoptionSecrets, Announcer, CloseAdoption, EndAdoption,
            EnrollAdopted, EnsureCa, ListExposedHosts, Operation, Phase, PoolMember,
            ReportAdoption, ReviewAdoption, Rotation, proof_of,
        },
    },
    state::Entry,
};
use tokio::time::{Instant, sleep};

use super::{
    POLL_INTERVAL, datacenter,
    flaws::{announcer, find_flaws},
    former_files::save_reach,
    is_known, rekeying,
};
use crate::{
    eviction::records::{self, leads},
    handle::AgentHandle,
    rpc::{keys::FormerReach, link::Purpose, remote::Route},
    store_error::StoreError,
};

/// Maximum number of missing hosts in the record. Gossip still lists further ones.
const MAX_MISSING: usize = 16_384;
/// Maximum number of names in a finding of `doctor`.
const MAX_NAMED: usize = 10;
/// Longest time that a request waits until the cluster knows this server's management token.
const ENROLLMENT_TIMEOUT: Duration = Duration::from_secs(5);
const ENROLLMENT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const ABORTED: &str = "it was aborted; run 'quorate adopt -abort' on this server, too";
const BEGUN_ANEW: &str = "another server has begun anew; run 'quorate join' with its invitation";

/// For how long a phase must have been ready to end, or why it is not.
type Readiness = Result<Duration, Wait>;

/// Why the leader cannot end a phase yet.
enum Wait {
    /// The record says who is missing, or the next round will do.
    Silently,
    Obstacle(String),
}

impl From<StoreError> for Wait {
    fn from(_: StoreError) -> Self {
        Self::Silently
    }
}

/// Starts the task of an enrolled server, whose data directory is `dir` and has the reach `saved`.
pub fn follow_adoption(handle: &AgentHandle, dir: PathBuf, saved: FormerReach) -> Task {
    let handle = handle.clone();
    Task::start(async move {
        tokio::join!(biased; follow(&handle), save(&handle, dir, saved));
    })
}

/// Whether this server is in the phase [`Phase::Clients`] of an adoption.
pub fn awaits_clients(handle: &AgentHandle) -> bool {
    handle.keys().former_reach() == FormerReach::Clients
}

/// Whether requests with this host's tokens still count as those of another caller.
pub fn has_pending_tokens(handle: &AgentHandle) -> bool {
    let is_unknown = || handle.own_host().token.get().is_some_and(|own| !is_known(handle, own));
    handle.access().uses_former_tokens()
        || handle.keys().former_reach() != FormerReach::Nobody && is_unknown()
}

/// Whether `secret` is a token that an adoption has written to this server's files, and that the
/// cluster does not know yet. Commands and the proxy send it, where they used to send none.
///
/// The server enrolls itself a moment after the phase `Clients` has begun. A request with the
/// management token waits for that, because the operator's next command, `invite`, needs it.
pub async fn is_pending_token(handle: &AgentHandle, secret: &str) -> bool {
    if handle.keys().former_reach() == FormerReach::Nobody {
        return false;
    }
    let token = handle.own_host().token.get().filter(|token| !is_known(handle, token));
    let (Some(token), Some(ca)) = (token, handle.agent_cas().enrollment_ca()) else { return false };
    let management = AdoptionSecrets::new(&ca.to_pem()).management_token(token);
    // Compare hashes, so that the time of the answer says nothing about the tokens.
    let given = proof_of(secret);
    // In a rekeying, the former tokens stand in.
    let has_stand_ins = handle.access().former_host_token().is_some();
    if given != proof_of(&management) {
        return given == proof_of(token) && !has_stand_ins;
    }
    let end = Instant::now() + ENROLLMENT_TIMEOUT;
    while awaits_clients(handle) && !is_known(handle, token) && Instant::now() < end {
        sleep(ENROLLMENT_POLL_INTERVAL).await;
    }
    if is_known(handle, token) {
        handle.access().use_new_tokens();
        return false;
    }
    !has_stand_ins
}

/// Keeps the reach of the former settings on disk, which has `reach` so far. The Raft state may
/// have narrowed the reach before this task has started.
async fn save(handle: &AgentHandle, dir: PathBuf, mut reach: FormerReach) {
    while reach != FormerReach::Nobody {
        handle.keys().former_narrowed(reach).await;
        reach = handle.keys().former_reach();
        let dir = dir.clone();
        let report =
            |e| tracing::warn!(error = %e, "phase of the adoption not saved: {e} (trying again)");
        write_until_saved(move || save_reach(&dir, reach), report).await;
    }
}

async fn follow(handle: &AgentHandle) {
    let Some(ca) = handle.agent_cas().enrollment_ca().map(|ca| ca.to_pem()) else { return };
    let mut _notice: Option<Arc<Notice>> = None;
    let mut ready_rounds = 0;
    loop {
        sleep(POLL_INTERVAL).await;
        let was_ready = std::mem::take(&mut ready_rounds);
        let reach = handle.keys().former_reach();
        if reach == FormerReach::Nobody && !leads(handle) {
            _notice = None;
            continue;
        }
        let Ok(entry) = records::read(handle, Adoption::KEY).await else { continue };
        let found = entry.map(|entry| (Adoption::of(&entry), entry));
        let is_rekeying = found.as_ref().is_some_and(|(adoption, _)| adoption.is_rekeying);
        let (subject, abandoned) = match is_rekeying {
            true => (REKEYING_UNFINISHED, BEGUN_ANEW),
            false => (ADOPTION_UNFINISHED, ABORTED),
        };
        let state = match found {
            Some((adoption, entry)) if handle.keys().takes_part_in(&adoption) => {
                take_part(handle, &ca, &adoption).await;
                if leads(handle) {
                    ready_rounds = Box::pin(lead(handle, &adoption, &entry, was_ready)).await;
                }
                describe(&handle.view(), &adoption)
            }
            _ => (reach == FormerReach::Servers).then(|| abandoned.to_owned()),
        };
        _notice = state.map(|state| handle.history().notices.hold(Notice::about(subject, &state)));
    }
}

/// Does what the phase asks of this server. If a request fails, the next round repeats it.
async fn take_part(handle: &AgentHandle, ca: &str, adoption: &Adoption) {
    let server = handle.info.id;
    let Some(token) = handle.own_host().token.get() else { return };
    if adoption.phase == Phase::Servers && !adoption.joined.contains(&server.to_string()) {
        let _ = ask(handle, ReportAdoption { ca: adoption.ca.clone(), server }).await;
    } else if awaits_clients(handle) && !is_known(handle, token) {
        let host = HostRequest {
            node: handle.info.name.to_string(),
            token: token.clone(),
            management: Some(AdoptionSecrets::new(ca).management_token(token)),
            invitation: None,
            is_returning: true,
        };
        let former = handle.access().former_host_token().map(proof_of);
        let _ = ask(handle, EnrollAdopted { host: (host, proof_of(ca), former) }).await;
    }
}

async fn ask<O: Operation>(handle: &AgentHandle, operation: O) -> Result<O::Output, Wait> {
    let answer = handle.leader().run(&Caller::Anybody, operation).await?;
    answer.map_err(|refusal| Wait::Obstacle(refusal.to_string()))
}

/// Tries to end the current phase, and records what stands in the way. Returns for how many rounds
/// only time has been missing for that. `was_ready` is the result of the previous round.
async fn lead(handle: &AgentHandle, adoption: &Adoption, entry: &Entry, was_ready: u32) -> u32 {
    let mut next = Adoption { obstacle: None, ..adoption.clone() };
    let ready = match adoption.phase {
        Phase::Servers => await_servers(handle, &mut next).await,
        Phase::Clients => await_hosts(handle, &mut next).await,
        Phase::Closing => await_new_keys(handle, &next, entry).await,
        Phase::Done => return 0,
    };
    let ready_rounds = if ready.is_ok() { was_ready.saturating_add(1) } else { 0 };
    let ended = match ready {
        Ok(delay) if POLL_INTERVAL * was_ready >= delay => end_phase(handle, adoption).await,
        Ok(_) => Err(Wait::Silently),
        Err(wait) => Err(wait),
    };
    match ended {
        Ok(()) => return 0,
        Err(Wait::Silently) => {}
        Err(Wait::Obstacle(why)) => next.obstacle = Some(why),
    }
    if next != *adoption {
        let _ = records::write(handle, next.save(Some(entry))).await;
    }
    ready_rounds
}

async fn end_phase(handle: &AgentHandle, adoption: &Adoption) -> Result<(), Wait> {
    match adoption.phase {
        Phase::Servers => admit_clients(handle).await,
        Phase::Clients => ask(handle, CloseAdoption {}).await.map(drop),
        Phase::Closing | Phase::Done => {
            ask(handle, EndAdoption {}).await?;
            let what = adoption.noun();
            tracing::info!("{what}: done");
            Ok(())
        }
    }
}

fn pool_members(view: &View) -> Vec<PoolMember> {
    let convert = |m: &Member| PoolMember {
        name: name(m),
        id: m.record.id.to_string(),
        is_present_server: m.record.role.is_server() && m.status != Status::Left,
    };
    view.members().map(convert).collect()
}

/// Updates who is needed in the record. Succeeds if all servers have joined.
async fn await_servers(handle: &AgentHandle, next: &mut Adoption) -> Readiness {
    if next.is_rekeying {
        // An eviction has taken the record of a server that is gone.
        let enrolled = handle.admission().host_names("").await.ok_or(Wait::Silently)?;
        next.servers.retain(|name| enrolled.contains(name));
    }
    let view = handle.view();
    let members = pool_members(&view);
    add_missing(&view, &mut next.missing, |m| m.record.role.is_server());
    next.servers = next.needed_servers(&members);
    if next.missing_servers(&members).is_empty() { Ok(Duration::ZERO) } else { Err(Wait::Silently) }
}

/// Ends the phase `Servers`. There is no way back afterwards, so the leader first tries the new
/// certificates with each server.
async fn admit_clients(handle: &AgentHandle) -> Result<(), Wait> {
    let view = handle.view();
    let others =
        view.servers().filter(|m| m.status != Status::Left && m.record.id != handle.info.id);
    let with_route = |m: &Member| Some((Arc::clone(&m.record), Route::of(&view, m.record.id)?));
    let others = Vec::from_iter(others.filter_map(with_route));
    drop(view);
    let mut reached = vec![handle.info.id];
    for (server, route) in others {
        let name = &server.name;
        let links = &handle.server_links().links;
        if let Err(e) = links.connect_with(handle.keys(), route, Purpose::Raft).await {
            return Err(Wait::Obstacle(format!("no connection to {name} with the new CA: {e}")));
        }
        reached.push(server.id);
    }
    ask(handle, AdmitClients { reached }).await.map(drop)
}

fn name(member: &Member) -> String {
    member.record.name.as_str().to_ascii_lowercase()
}

/// Adds the members that are not settled to the `missing` hosts.
fn add_missing(view: &View, missing: &mut BTreeSet<String>, is_settled: impl Fn(&Member) -> bool) {
    let room = MAX_MISSING.saturating_sub(missing.len());
    let new = view.members().filter(|m| !is_settled(m)).map(name).filter(|n| !missing.contains(n));
    let new = Vec::from_iter(new.take(room));
    missing.extend(new);
}

/// Updates the missing hosts. Succeeds if there are none, and enforcement would refuse nothing.
async fn await_hosts(handle: &AgentHandle, next: &mut Adoption) -> Readiness {
    let Adoption { missing, is_rekeying, .. } = next;
    let mut settled = handle.admission().host_names("").await.ok_or(Wait::Silently)?;
    let add_removed = |acls: &AclState| {
        settled.extend(acls.revoked().removed_nodes().map(str::to_owned));
    };
    handle.access().with_book(add_removed);
    if *is_rekeying {
        let exposed = ask(handle, ListExposedHosts {}).await?;
        settled.extend(handle.admission().expired_names().await);
        settled.retain(|node| !exposed.contains(node));
        missing.extend(exposed.into_iter().take(MAX_MISSING));
    }
    let view = handle.view();
    missing.retain(|node| !settled.contains(node));
    // A client also leaves when its host shuts down, but a server only when it is removed.
    let is_removed = |m: &Member| m.record.role.is_server() && m.status == Status::Left;
    add_missing(&view, missing, |m| is_removed(m) || settled.contains(&name(m)));
    // The record names these beside the missing hosts, because `adopt -finish` cuts off both.
    await_datacenters(handle, *is_rekeying).await?;
    if !missing.is_empty() || !handle.is_complete(&view) {
        return Err(Wait::Silently);
    }
    let present = view.members().filter(|m| m.status != Status::Left);
    let hosts = Vec::from_iter(present.map(|m| announcer(&view, &name(m))));
    drop(view);
    for some in hosts.chunks(Announcer::MAX_BATCH) {
        check_ready(handle, some).await?;
    }
    Ok(Adoption::SETTLE_TIME)
}

/// Fails while another datacenter reaches this one only with the former settings.
async fn await_datacenters(handle: &AgentHandle, is_rekeying: bool) -> Result<(), Wait> {
    let sites = datacenter::read(handle).await.ok_or(Wait::Silently)?.sites;
    // A datacenter that is down may have left the WAN pool, but no timer may lock it out.
    let mut names = Rotation::of(records::read(handle, Rotation::KEY).await?.as_ref()).datacenters;
    names.extend(handle.federation().datacenter_names().await);
    names.extend(sites.keys().cloned());
    let own = handle.info.label.as_str().to_ascii_lowercase();
    let names = BTreeSet::from_iter(names.iter().map(|name| name.to_ascii_lowercase()));
    let is_settled =
        |name: &String| sites.get(name).is_some_and(|site| site.removed || !site.exposed);
    let missing = names.into_iter().filter(|name| *name != own && !is_settled(name));
    let missing = Vec::from_iter(missing.take(MAX_NAMED));
    if missing.is_empty() {
        return Ok(());
    }
    let verb = if is_rekeying { "Rekey" } else { "Adopt" };
    Err(Wait::Obstacle(format!(
        "not linked with these datacenters yet: {}. {verb} each up to phase 2; then run 'quorate \
         invite -datacenter=NAME' in the primary, and 'quorate join' on a server of each other one",
        missing.join(", ")
    )))
}

/// Fails if enforcement would refuse one of the `hosts`, or one of their services.
async fn check_ready(handle: &AgentHandle, hosts: &[Announcer]) -> Result<(), Wait> {
    let members: Vec<NodeId> = hosts.iter().filter_map(|host| host.member).collect();
    let flaws = find_flaws(handle, &members).await;
    let verdicts = ask(handle, ReviewAdoption { hosts: hosts.to_vec() }).await?;
    for (Announcer { node, member, .. }, refused) in hosts.iter().zip(verdicts) {
        let has_flaw = flaws.iter().any(|(id, _)| Some(*id) == *member);
        let why = match refused.as_ref().map(BTreeSet::first) {
            Some(Some(service)) => format!(
                "{node} runs {service}, which its list lacks; run 'quorate hosts -node={node} \
                 -allow={service}'"
            ),
            Some(None) if !has_flaw => continue,
            _ => {
                format!("enforcement would refuse {node}; start its agent, or see 'quorate doctor'")
            }
        };
        return Err(Wait::Obstacle(why));
    }
    Ok(())
}

/// Has the gossip key replaced, and in a rekeying the service CA. The rotation is requested only
/// under enforcement, where the new key does not travel under the old one.
async fn await_new_keys(handle: &AgentHandle, next: &Adoption, entry: &Entry) -> Readiness {
    let stored = records::read(handle, Rotation::KEY).await?;
    let mut rotation = Rotation::of(stored.as_ref());
    let Some(request) = next.rotation else {
        if !handle.own_host().enforces_hosts() {
            let why = "host policies are not enforced; run 'quorate hosts -enforce'";
            return Err(if next.is_rekeying { Wait::Silently } else { Wait::Obstacle(why.into()) });
        }
        rotation.request("");
        let requested = Adoption { rotation: Some(rotation.requested), ..next.clone() };
        let ops = vec![rotation.save(stored.as_ref()), requested.save(Some(entry))];
        records::write_all(handle, ops).await?;
        return Err(Wait::Silently);
    };
    if rotation.completed < request {
        return Err(rotation.obstacle.map_or(Wait::Silently, Wait::Obstacle));
    } else if !next.is_rekeying || handle.access().with_book(|acls| acls.roots().is_empty()) {
        return Ok(Duration::ZERO);
    }
    ask(handle, EnsureCa {}).await?;
    Ok(rekeying::renewal_time(handle))
}

/// What an unfinished adoption waits for, for `doctor`.
fn describe(view: &View, adoption: &Adoption) -> Option<String> {
    let (role, names) = match adoption.phase {
        Phase::Done => return None,
        Phase::Servers => ("servers", &adoption.missing_servers(&pool_members(view))),
        Phase::Clients | Phase::Closing => ("hosts", &adoption.missing),
    };
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let (named, more) = names.split_at(names.len().min(MAX_NAMED));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    Some(match &adoption.obstacle {
        _ if !named.is_empty() => {
            format!("these {role} have not joined: {}{more}", named.join(", "))
        }
        Some(obstacle) => obstacle.clone(),
        None => "the leader is ending a phase".into(),
    })
}
