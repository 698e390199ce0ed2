//! Enrollment: a host redeems an invitation for the gossip key and an ACL token of its own.
//!
//! - `adoption` takes the servers of a running cluster through the phases of its adoption.
//! - `rekeying` has what a rekeying adds to them.
//! - `datacenter` keeps the servers of a secure datacenter in their federation.
//! - `former_files` has what the data directory says about an adoption.
//! - `credential` has the keys with which a host signs and checks gossip.
//! - `renewal` asks the servers for them, and `grants` says for which services.
//! - `refusals` reports the gossip that this agent refuses.
//! - `services` decides which services a host announces.
//! - `saved_servers` keeps the addresses of the servers on disk.
//! - `exposed_keys` drops the gossip keys that an eviction has left behind.
//! - `flaws` finds the members whose gossip enforcement would refuse.
//! - `founding` turns enforcement on in a new cluster.
//! - `members` prunes the members of removed and expired hosts.
//! - `client` talks to the servers.
//! - `token` is the invitation as people copy it.
//!
//! This file keeps a running agent enrolled.

mod adoption;
mod client;
mod credential;
mod datacenter;
mod exposed_keys;
mod flaws;
#[doc(hidden)]
pub mod former_files;
mod founding;
mod grants;
mod members;
mod refusals;
mod rekeying;
mod renewal;
mod saved_servers;
mod services;
#[cfg(test)]
mod tests;
mod token;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quorate_base::{task::Task, text::key_bytes};
use quorate_catalog::{
    doctor::{
        HOST_TOKEN,
        report::{Notice, NoticeKind},
    },
    lead,
    view::View,
};
use quorate_certificates::tls::{Certificates, UNKNOWN_CA};
use quorate_core::{Counter, Durable, Node, Role, wire::Key};
use quorate_host::{clock::now_ms, random};
use store::{
    access::{Caller, revocations::Reason},
    manage::HostRequest,
};
use tokio::{sync::watch, time::sleep};

#[doc(hidden)]
pub use crate::keyring::gossip_key_ids;
use crate::{
    acl::AccessConfig,
    eviction, external,
    handle::AgentHandle,
    keyring,
    own_host::MAX_SERVERS,
    rpc::{enroll::Candidate, keys::FormerReach},
};
pub use crate::{
    own_host::{ServiceTokens, Standing},
    rpc::enroll::{Admission, Anchor, ClusterInfo, FormerName, Grant, Installation},
};
#[doc(hidden)]
pub use adoption::{awaits_clients, follow_adoption, has_pending_tokens, is_pending_token};
pub use client::{Contact, EnrollError, Rejection};
#[doc(hidden)]
pub use credential::{HostKeys, saved_name};
#[doc(hidden)]
pub use datacenter::{NEW_LINK, follow_federation, until_linked};
#[doc(hidden)]
pub use flaws::{Flaw, announcer, find_flaws};
#[doc(hidden)]
pub use founding::{ENFORCE_HOSTS, FIRST_CA, enforce_from_start};
#[doc(hidden)]
pub use grants::{GrantRoom, request_grants, reserve_grants};
#[doc(hidden)]
pub use rekeying::precedes_end_of_rekeying;
#[doc(hidden)]
pub use saved_servers::remember_servers;
#[doc(hidden)]
pub use services::{ServiceGuard, replace_service_tokens, set_service_tokens};
#[doc(hidden)]
pub use token::Adopts;
pub use token::{Invitation, MistypedInvitation};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of polls without a leader or a token before the first request. Most gaps are elections.
const FIRST_REQUEST_POLLS: u32 = 3;
/// Number of polls between two requests, plus up to as many at random.
const RETRY_POLLS: u32 = 10;
/// Number of polls between two reports of a server.
const REPORT_POLLS: u32 = 60;

/// The settings in `enrollment`.
#[derive(Clone, Default)]
pub struct EnrollmentConfig {
    /// The secret of this host's ACL token. `None`: the host is not enrolled.
    pub host_token: Option<String>,
    /// The server addresses at which the host can get the current gossip key.
    pub servers: Vec<String>,
    /// The invitation with which a client enrolls again if the cluster has forgotten it.
    pub invitation: Option<Invitation>,
}

impl EnrollmentConfig {
    /// Whether the host is enrolled.
    pub const fn is_on(&self) -> bool {
        self.host_token.is_some()
    }

    /// The configured server addresses, and those in the invitation.
    fn all_servers(&self) -> Vec<String> {
        let invited = self.invitation.iter().flat_map(|invitation| &invitation.servers);
        self.servers.iter().chain(invited).cloned().collect()
    }

    /// Adds the servers among the peers of an earlier run.
    pub fn add_peers(&mut self, durable: &Durable) {
        for peer in durable.peers.iter() {
            let Role::Server { port, .. } = peer.role else { continue };
            let addr = SocketAddr::new(peer.addr.ip(), port).to_string();
            self.servers.extend(Some(addr).filter(|addr| !self.servers.contains(addr)));
        }
    }
}

// `Debug` omits the secrets.
store::shows!(EnrollmentConfig { servers });

/// Starts the tasks of an enrolled agent. The first server enrolls itself, with the initial
/// management token.
pub fn start(handle: &AgentHandle, config: &EnrollmentConfig, access: &AccessConfig) -> Vec<Task> {
    let Some(token) = config.host_token.clone() else { return Vec::new() };
    let invitation = config.invitation.as_ref().filter(|i| !i.is_server).map(Invitation::secret);
    let node = handle.info.name.to_string();
    let host = HostRequest { node, token, management: None, invitation, is_returning: true };
    handle.own_host().token.get_or_init(|| host.token.clone());
    let mut tasks = vec![Task::start(report_alias(handle.clone(), host.token.clone()))];
    tasks.push(Task::start(keyring::follow_enforcement(handle.clone())));
    if handle.access().former_host_token().is_some() {
        tasks.push(Task::start(rekeying::await_new_tokens(handle.clone(), host.token.clone())));
    }
    if handle.info.role.is_server() {
        tasks.push(Task::start(Arc::clone(handle.admission()).reap_hosts()));
        tasks.push(Task::start(members::prune_removed(handle.clone())));
        tasks.push(Task::start(eviction::finish_pending(handle.clone())));
        tasks.push(Task::start(keyring::follow_lan_keys(handle.clone())));
        tasks.push(Task::start(rekeying::report_exposed_tokens(handle.clone())));
        let own = |secret| Task::start(enroll_self(handle.clone(), host.clone(), secret));
        tasks.extend(access.management.clone().map(own));
        let report = report_server(handle.clone(), host.token.clone(), access.management.clone());
        tasks.push(Task::start(report));
    }
    tasks.push(Task::start(external::withdraw_requests(handle.clone(), Caller::new(&host.token))));
    let cleanup = exposed_keys::drop_exposed(handle.clone(), host.clone(), config.all_servers());
    tasks.push(Task::start(cleanup));
    tasks.push(Task::start(stay_enrolled(handle.clone(), host, config.all_servers())));
    tasks
}

/// Follows what the leader says about this host.
#[doc(hidden)]
pub fn standing(handle: &AgentHandle) -> watch::Receiver<Standing> {
    handle.own_host().standing.subscribe()
}

/// Gives the gossip node the current credential, grants and verifier, and waits until it has them.
async fn install(handle: &AgentHandle) {
    let host = Arc::clone(handle.own_host());
    let apply = move |node: &mut Node, now| {
        let credentials = host.signing.credentials.borrow().clone();
        credentials.apply(node, now);
    };
    handle.changes().jobs().run(apply).await;
}

fn revocation(handle: &AgentHandle, secret: &str) -> Option<Reason> {
    handle.access().with_book(|acls| acls.revoked().reason(secret))
}

/// Returns at once, except on the first servers of an adoption. Their tokens enter the Raft log
/// only after all of them have joined, and until then no request with the token could succeed.
async fn until_enrolled(handle: &AgentHandle, token: &str) {
    handle.keys().former_narrowed(FormerReach::Servers).await;
    while handle.keys().former_reach() == FormerReach::Clients && !is_known(handle, token) {
        sleep(POLL_INTERVAL / 4).await;
    }
}

/// Whether the cluster has, or has had, a token.
fn is_known(handle: &AgentHandle, secret: &str) -> bool {
    is_token(handle, secret) || revocation(handle, secret).is_some()
}

async fn report_alias(handle: AgentHandle, token: String) {
    until_enrolled(&handle, &token).await;
    while !handle.report_alias().await {
        sleep(POLL_INTERVAL).await;
    }
}

/// Keeps the record of this server up to date.
async fn report_server(handle: AgentHandle, token: String, initial: Option<String>) {
    let mut polls_left = 0_u32;
    let mut reported = None;
    loop {
        sleep(POLL_INTERVAL).await;
        polls_left = polls_left.saturating_sub(1);
        // Report at once if the initial management token or the record has changed, because the
        // record may not own that token yet.
        let current = match initial.as_ref().and_then(|secret| accessor(&handle, secret)) {
            Some(id) => Some((id, handle.admission().host_record(handle.info.name.as_str()).await)),
            None => None,
        };
        let is_due = polls_left == 0 || current != reported;
        if is_due && handle.view().lead().is_some() && is_token(&handle, &token) {
            let is_done =
                handle.admission().confirm_server(&Caller::new(&token), initial.clone()).await;
            polls_left = if is_done { REPORT_POLLS } else { FIRST_REQUEST_POLLS };
            reported = current;
        }
    }
}

fn accessor(handle: &AgentHandle, secret: &str) -> Option<String> {
    handle.access().with_book(|acls| {
        let who = acls.who(secret, now_ms()).filter(|_| acls.is_on());
        who.map(|who| who.accessor().to_owned())
    })
}

fn is_token(handle: &AgentHandle, secret: &str) -> bool {
    accessor(handle, secret).is_some()
}

/// Creates the record of the first server whenever the cluster lacks it, as after a loss of the
/// Raft log. A deleted host token stays deleted.
async fn enroll_self(handle: AgentHandle, mut host: HostRequest, management: String) {
    until_enrolled(&handle, &host.token).await;
    let caller = Caller::new(&management);
    host.management = Some(management);
    loop {
        // A leader of version 0.5.0 would create a deleted token again.
        let may_ask = |reason: Reason| reason == Reason::Deleted && handle.admission().revokes();
        let is_missing =
            !is_token(&handle, &host.token) && revocation(&handle, &host.token).is_none_or(may_ask);
        if is_missing && is_token(&handle, caller.secret()) {
            // If it keeps failing, `stay_enrolled` reports the missing token.
            let _ = handle.admission().enroll(&caller, &host, None).await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a server is alive and not suspected. A lost server stays a suspect for long if its
/// successor accepts connections at its address.
fn hears_server(view: &View) -> bool {
    view.live_servers().any(|server| !server.suspect)
}

fn has_leader(view: &View) -> bool {
    view.lead().is_some() && hears_server(view)
}

/// Updates `known` with the addresses of the servers in gossip. Without a leader, it keeps those
/// that gossip has reaped, because `init -restore` may reuse one much later. Returns whether
/// `known` has changed.
fn note_servers(known: &mut Vec<SocketAddr>, view: &View) -> bool {
    let before = known.clone();
    let mut all: Vec<_> = view.servers().filter_map(View::server_addr).take(MAX_SERVERS).collect();
    known.retain(|addr| !all.contains(addr) && !has_leader(view));
    all.append(known);
    all.truncate(MAX_SERVERS);
    *known = all;
    *known != before
}

/// The `configured` server addresses, and then those that this agent has learned.
fn servers_to_ask(handle: &AgentHandle, configured: &[String]) -> Vec<String> {
    let known = handle.own_host().servers.borrow();
    let others = known.iter().map(ToString::to_string).filter(|addr| !configured.contains(addr));
    configured.iter().cloned().chain(others).collect()
}

/// Asks the servers whenever the agent lacks a leader or its token, or gets packets that it cannot
/// decrypt. It may have missed a rotation of the gossip key. Only a client without a leader
/// listens to the servers of another Raft cluster.
async fn stay_enrolled(handle: AgentHandle, host: HostRequest, configured: Vec<String>) {
    until_enrolled(&handle, &host.token).await;
    let Some(tls) = handle.keys().tls() else { return };
    let name = tls.server_name(handle.info.label.as_str());
    let agent = Some(handle.info.id);
    let mut polls_left = FIRST_REQUEST_POLLS;
    let mut reported = None;
    // How many undecryptable packets had arrived by the last request.
    let mut explained = 0;
    // The Raft cluster that the last request has named. Servers from `init -restore` refuse such a
    // request, so it is repeated without the name once no old server is heard.
    let mut cluster = None;
    let mut revoked = None;
    let mut held = Vec::new();
    let known_servers = &handle.own_host().servers;
    let known_standing = &handle.own_host().standing;
    let mut set_standing = |standing| {
        known_standing.send_if_modified(|old| std::mem::replace(old, standing) != standing);
        let hold =
            || handle.history().notices.hold(Notice::new(NoticeKind::ProxyToken, HOST_TOKEN, ""));
        held.resize_with(usize::from(standing != Standing::Enrolled), hold);
    };
    loop {
        sleep(POLL_INTERVAL).await;
        let dropped = handle.stats().await.map_or(0, |stats| stats.get(Counter::DropKey));
        let view = handle.view();
        known_servers.send_if_modified(|known| note_servers(known, &view));
        // An agent with a void credential still hears gossip, but is no member. So the servers
        // close its connections, and its replica of the ACLs never gets the revocation.
        let is_shut_out = handle.own_host().enforces_hosts() && handle.agent_cas().is_distrusted();
        let is_served = has_leader(&view) && !handle.agent_cas().meets_unknown_ca() && !is_shut_out;
        let has_token = is_token(&handle, &host.token);
        if is_served && has_token && dropped == explained {
            polls_left = FIRST_REQUEST_POLLS;
            reported = None;
            set_standing(Standing::Enrolled);
            continue;
        }
        polls_left -= 1;
        let known = std::mem::replace(&mut revoked, revocation(&handle, &host.token));
        if polls_left > 0 && known == revoked && (cluster.is_none() || hears_server(&view)) {
            continue;
        }
        polls_left = RETRY_POLLS + random::u32().unwrap_or(0) % RETRY_POLLS;
        explained = dropped;
        let servers = servers_to_ask(&handle, &configured);
        cluster = if hears_server(&view) { lead::cluster(&view) } else { None };
        drop(view);
        let candidate = Candidate { cluster, agent, ..Candidate::new(host.clone()) };
        let answer = client::request_grant((&tls.certificates, &name), &servers, candidate).await;
        let refusal = match answer {
            Err(Rejection::Removed(_)) => Standing::Removed,
            Err(Rejection::Replaced(_)) => Standing::Replaced,
            _ => Standing::Unknown,
        };
        match answer.map_err(EnrollError::from) {
            Ok(Admission { grant, issues, anchor, .. }) => {
                set_standing(Standing::Enrolled);
                // Only a confirmed replica can be newer than what this server knows.
                let is_off = anchor.is_some_and(|anchor| !anchor.is_enforced);
                if !issues || is_off && !handle.access().is_confirmed() {
                    renewal::stop_enforcing(&handle);
                }
                if issues {
                    renewal::renew_now(&handle).await;
                }
                if !adopt_keys(&handle, &grant).await && !has_leader(&handle.view()) {
                    rejoin(&handle, &grant).await;
                }
            }
            Err(EnrollError::Refused(why) | EnrollError::NameTaken(why)) => {
                set_standing(refusal);
                if reported.replace(why.clone()).as_ref() != Some(&why) {
                    tracing::warn!(error = %why, "this host is not enrolled: {why}");
                }
            }
            // The handshake fails if this agent has missed a rotation of the agent CA. If a server
            // has missed it too, its `Unfinished` is reported instead.
            Err(EnrollError::Handshake(..) | EnrollError::Unfinished(..))
                if adopt_cas(&tls.certificates, &name, &servers).await =>
            {
                polls_left = 1;
                explained = 0;
            }
            Err(EnrollError::Handshake(_, why)) if why.contains(UNKNOWN_CA) => {
                if reported.replace(why.clone()).as_ref() != Some(&why) {
                    tracing::warn!(
                        "the servers have a CA that this host does not know; after 'quorate \
                         rekey', run 'quorate join' here with a new invitation"
                    );
                }
            }
            Err(e) => tracing::debug!(error = %e, "enrollment not confirmed: {e}"),
        }
    }
}

/// Trusts the successors of the agent CAs, until this agent has a certificate that comes with them.
/// Returns whether there are new ones.
async fn adopt_cas(own: &Arc<Certificates>, name: &str, servers: &[String]) -> bool {
    let before = own.trusted();
    let Some(new) = client::find_successors(&before, name, servers).await else { return false };
    // Trusted CAs are kept by datacenter, so the empty name overwrites none.
    own.trust("", new).await;
    let is_new = own.trusted() != before;
    if is_new {
        tracing::info!("this agent has missed a rotation of the agent CA; a server has sent it");
    }
    is_new
}

/// Joins servers that have the CA and this host's token. After `init -restore`, they have another
/// cluster ID. A server that has had a cluster stays apart, because its data may be from before.
async fn rejoin(handle: &AgentHandle, grant: &Grant) {
    let is_server = handle.info.role.is_server();
    if is_server && lead::cluster(&handle.view()).is_some() {
        return;
    }
    for (gossip, _) in &grant.servers {
        let joined = if is_server {
            handle.auto_join(*gossip, false).await
        } else {
            handle.join(*gossip).await
        };
        if joined.is_ok() {
            return;
        }
    }
}

/// Replaces this agent's gossip keys by those in `grant` and rejoins, if the agent cannot talk to
/// the cluster with its own keys. Returns whether it has replaced them.
async fn adopt_keys(handle: &AgentHandle, grant: &Grant) -> bool {
    let parse = |text: &String| Key::new(&key_bytes(text).ok()?).ok();
    let keys: Vec<Key> = grant.keys.iter().filter_map(parse).collect();
    let (Some(own), Some(primary)) = (handle.keys().get(), keys.first()) else {
        return false;
    };
    let is_heard = own.keys().next().is_some_and(|key| keys.contains(key));
    if is_heard && own.keys().any(|key| key == primary) {
        return false;
    }
    tracing::info!("this agent has missed a rotation of the gossip key; a server has sent it");
    keyring::replace_keys(handle.node(), handle.keys(), &keys).await;
    keyring::copy_to_wan(handle).await;
    rejoin(handle, grant).await;
    true
}
