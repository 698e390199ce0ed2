//! The server's side of enrollment: it answers hosts that have an invitation or a host token. The
//! host's side is the module `enrollment`.
//!
//! - `datacenters` answers secondary datacenters, which enroll like hosts.
//! - `evidence` collects what gossip says about a host, for the leader's decision.
//! - `issue` signs a host's credential and grants.
//! - `records` reads the records of hosts.

mod datacenters;
mod evidence;
mod issue;
mod records;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_base::transport::Duplex;
use quorate_catalog::{
    doctor::report::{Notice, subject::HOST_REFUSED},
    lead,
    view::{Status, View},
};
use quorate_certificates::{issuer::Application, succession::Endorsement, tls::Authority};
use quorate_core::{NodeId, PROTOCOL_VERSIONS};
use store::{
    access::{AclState, Caller, Kind},
    client::REQUEST_TIMEOUT,
    manage::{
        EnrolledHost, HostRequest,
        ops::{
            AdoptionSecrets, Binary, ConfirmServer, FindHost, Refusal, ServerReport,
            authority_from, proof_of,
        },
    },
    server::{Request, Response},
    state::{Command, Entry},
    versions::FORWARDING,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    acl::AclResolver,
    ca::agents::AgentCas,
    catalog::history::History,
    federation::Federation,
    leader::LeaderClient,
    local_server::LocalServer,
    own_host::OwnHost,
    rpc::{
        enroll::{
            Admission, Anchor, Candidate, ClusterInfo, EnrollRequest, EnrollResponse, FormerName,
            Grant, Installation, Introduction, MAX_ENDORSEMENTS, REPLACED, receive, send,
        },
        keys::{FormerReach, Keys},
    },
};
use evidence::Evidence;

/// Time for a host to send its request, or to take the response.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the service names that `join` prints.
const MAX_LIST_BYTES: usize = 4096;
/// Interval of the scans for expired hosts. An ephemeral host expires once it was no member in two
/// scans in a row.
const REAP_INTERVAL: Duration = Duration::from_secs(600);
/// How long an ephemeral host is kept that this server has never seen as a member: as long as
/// gossip keeps a failed member. After `init -restore`, the gossip pool lacks the hosts that are
/// down.
const UNSEEN_TIME: Duration = Duration::from_secs(72 * 3600);
/// Admits hosts to the cluster. It answers them on the server port, and asks the leader to decide.
pub(crate) struct HostAdmission {
    view: Arc<ArcSwap<View>>,
    keys: Keys,
    /// Gets the notices about hosts that were refused or copied.
    history: Arc<History>,
    local: Arc<LocalServer>,
    leader: Arc<LeaderClient>,
    access: Arc<AclResolver>,
    host: Arc<OwnHost>,
    cas: Arc<AgentCas>,
    federation: Federation,
    /// The DNS domain, which a new host adopts.
    domain: String,
}

impl HostAdmission {
    pub(crate) fn new(
        leader: Arc<LeaderClient>,
        host: Arc<OwnHost>,
        cas: Arc<AgentCas>,
        domain: String,
    ) -> Self {
        let servers = &leader.servers;
        Self {
            view: Arc::clone(&servers.view),
            keys: servers.keys().clone(),
            history: Arc::clone(&servers.history),
            local: Arc::clone(&servers.local),
            leader,
            access: Arc::clone(&host.access),
            federation: host.access.replication.federation.clone(),
            host,
            cas,
            domain,
        }
    }

    /// Notes the address of a certified server that connects while this one knows no member. The
    /// settings of the first server name no other one, so after a loss of its data directory, only
    /// the leader's attempts to reach it lead back to the cluster.
    pub(crate) fn note_calling_server(&self, ip: IpAddr) {
        let view = self.view.load();
        let Some(own) = view.local().and_then(View::server_addr) else { return };
        if view.member_count() == 1 && lead::cluster(&view).is_none() {
            self.host.add_servers([SocketAddr::new(ip.to_canonical(), own.port())]);
        }
    }

    /// The CAs, the datacenter and the domain, for a new host. `None` if this agent enrolls no
    /// hosts.
    pub(crate) async fn cluster_info(&self) -> Option<ClusterInfo> {
        self.cas.enrollment_ca()?;
        let cas = self.cas.certify(&Application::for_authorities()).await.ok()?;
        let datacenter = self.view.load().label.to_string();
        Some(ClusterInfo { cas, datacenter, domain: self.domain.clone() })
    }

    /// Whether all live servers keep revoked secrets revoked.
    pub(crate) fn revokes(&self) -> bool {
        self.view.load().live_servers().all(|m| m.record.protocol.1 >= FORWARDING)
    }

    /// The signatures with which the agent CAs vouch for their successors, up to the `skipped`
    /// latest ones.
    async fn endorsements(&self, skipped: usize) -> Vec<Endorsement> {
        let Some(tls) = self.keys.tls() else { return Vec::new() };
        let name = tls.server_name(self.view.load().label.as_str());
        let all = self.cas.known_cas().await.unwrap_or_default();
        let end = all.len().saturating_sub(skipped);
        let pairs = all[end.saturating_sub(MAX_ENDORSEMENTS + 1)..end].windows(2);
        pairs.filter_map(|pair| Endorsement::new(&pair[0].1, &pair[1].1, &name)).collect()
    }

    /// Lets the leader enroll a host, or confirm it. Returns whether it has replaced another one.
    pub(crate) async fn enroll(
        &self,
        caller: &Caller,
        host: &HostRequest,
        installation: Option<(&Installation, IpAddr)>,
    ) -> Result<bool, Refusal> {
        Ok(self.enroll_from(caller, host, installation, None, None).await?.0)
    }

    /// The name under which a host that asks for new secrets is enrolled, if it asks under another
    /// one.
    async fn former_name(
        &self,
        host: &HostRequest,
        installation: Option<&Installation>,
    ) -> Result<Option<FormerName>, Refusal> {
        if host.invitation.is_none() || !self.revokes() {
            return Ok(None);
        }
        let Some(&Installation { tag: Some(tag), node_id, .. }) = installation else {
            return Ok(None);
        };
        let found = self.leader.run(&Caller::Anybody, FindHost { tag }).await;
        let found = found.map_err(|e| Refusal::Failed(e.to_string()))??;
        Ok(found.filter(|(node, _)| !node.eq_ignore_ascii_case(&host.node)).map(|(node, voter)| {
            let member = self.view.load().member_by_name(&node).map(|m| m.record.id);
            let owner = member.or_else(|| voter?.parse().ok());
            FormerName { node, is_copy: owner.is_some() && owner != node_id }
        }))
    }

    /// Like [`Self::enroll`], and also returns the host's former name. `agent` is the node ID of
    /// the running agent that asks, and `from` the source of a request over the network.
    async fn enroll_from(
        &self,
        caller: &Caller,
        host: &HostRequest,
        installation: Option<(&Installation, IpAddr)>,
        agent: Option<NodeId>,
        from: Option<IpAddr>,
    ) -> Result<(bool, Option<FormerName>), Refusal> {
        let name = self.former_name(host, installation.map(|(known, _)| known)).await?;
        let Evidence { request, is_conflict } =
            evidence::collect(&self.view.load(), host, installation, agent, from, name.as_ref());
        match self.leader.run(caller, request).await.map_err(|e| Refusal::Failed(e.to_string()))? {
            Err(Refusal::Unfit(why)) if is_conflict => Err(Refusal::Conflict(why)),
            answer => answer.map(|is_alone| (!is_alone, name)),
        }
    }

    /// Checks an enrollment without carrying it out. The leader looks at the obstacle
    /// in a request last, so it answers with this one only if it would have admitted the host.
    async fn dry_run(&self, host: &HostRequest, from: IpAddr) -> Result<(), Refusal> {
        const OBSTACLE: &str = "this is a dry run";
        if !self.revokes() {
            // Such a leader would ignore the obstacle.
            return Err(Refusal::Failed("a server has version 0.5.0".into()));
        }
        let mut request =
            evidence::collect(&self.view.load(), host, None, None, Some(from), None).request;
        request.obstacle.get_or_insert_with(|| OBSTACLE.into());
        let answer = self.leader.run(&Caller::Anybody, request).await;
        match answer.map_err(|e| Refusal::Failed(e.to_string()))? {
            Err(Refusal::Unfit(why)) if why == OBSTACLE => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Brings the record of this server up to date. Returns whether the leader has done that.
    pub(crate) async fn confirm_server(&self, caller: &Caller, initial: Option<String>) -> bool {
        let Some(ca) = self.cas.enrollment_ca().map(|ca| proof_of(&ca.to_pem())) else {
            return false;
        };
        let cluster = lead::cluster(&self.view.load()).map(|cluster| cluster.to_string());
        let report = ServerReport {
            node_id: self.view.load().local_id.to_string(),
            cluster,
            ca,
            initial,
            protocol: Some(PROTOCOL_VERSIONS.1),
            federates: true,
        };
        matches!(self.leader.run(caller, ConfirmServer { report }).await, Ok(Ok(_)))
    }

    async fn admit(
        &self,
        Candidate { host, installation, cluster, agent, signs, federates }: Candidate,
        from: SocketAddr,
    ) -> EnrollResponse {
        // The servers from before and after `init -restore` share the CA and the tokens. Only
        // their gossip keys keep them apart.
        let own = lead::cluster(&self.view.load());
        if cluster.zip(own).is_some_and(|(theirs, own)| theirs != own) {
            return EnrollResponse::Failed(503, "it belongs to another Raft cluster".into());
        }
        if !signs && self.access.with_book(|acls| acls.enforces_hosts()) {
            let why = "this cluster enforces host policies, which needs a newer version; upgrade \
                       this host, or run 'quorate hosts -enforce=false' on a server";
            return EnrollResponse::Failed(403, why.into());
        }
        if !federates && host.management.is_some() && self.is_federated() {
            let why = "the servers of a secure federation need a newer version; upgrade this host";
            return EnrollResponse::Failed(403, why.into());
        }
        let installation = installation.as_ref().map(|known| (known, from.ip()));
        if self.keys.former_reach() == FormerReach::Servers {
            evidence::until_synced(&self.view).await;
            return match self.admit_to_adoption(&host, installation) {
                Ok(admission) => EnrollResponse::Granted(admission),
                Err(e) => EnrollResponse::Failed(e.status(), e.to_string()),
            };
        }
        let answer =
            self.enroll_from(&Caller::Anybody, &host, installation, agent, Some(from.ip())).await;
        let (replaces, former) = match answer {
            Ok(done) => done,
            Err(e) => {
                let has_left = self
                    .view
                    .load()
                    .member_by_name(&host.node)
                    .is_some_and(|m| m.status == Status::Left);
                if matches!(e, Refusal::Denied(_)) && agent.is_some() && has_left {
                    let node = host.node.to_ascii_lowercase();
                    self.history.notices.add(Notice::about(HOST_REFUSED, &node));
                }
                let is_removed =
                    matches!(e, Refusal::Removed(_)) && host.is_returning && installation.is_none();
                let is_replaced = is_removed
                    && self.host_record(&host.node).await.is_some_and(|h| h.is_ephemeral);
                let status = if is_replaced { REPLACED } else { e.status() };
                return EnrollResponse::Failed(status, e.to_string());
            }
        };
        let node = &host.node;
        let server = host.management.is_some();
        if !host.is_returning || installation.is_some() && host.invitation.is_some() {
            tracing::info!(
                %node, %from, server,
                "host enrolled: {node} from={from} server={server}"
            );
        }
        // In these cases, the invitation alone does not tell what the host may announce.
        let may_inherit = replaces || installation.is_some() && host.invitation.is_some();
        let services = if may_inherit { self.services_of(&host).await } else { None };
        let is_enforced = self.host.enforces_hosts();
        EnrollResponse::Granted(Admission {
            services,
            grant: self.grant(server),
            replaces,
            former,
            issues: true,
            anchor: self.host.authority().map(|authority| Anchor { authority, is_enforced }),
            was_open: self.access.with_book(AclState::was_open) == Some(true),
        })
    }

    /// Gives the CA of an adoption to one of the cluster's servers. The leader is not asked,
    /// because no secret may enter the Raft log before all servers have that CA.
    fn admit_to_adoption(
        &self,
        host: &HostRequest,
        installation: Option<(&Installation, IpAddr)>,
    ) -> Result<Admission, Refusal> {
        let ca = self.cas.enrollment_ca().map(Authority::to_pem).unwrap_or_default();
        let secret = URL_SAFE_NO_PAD.encode(AdoptionSecrets::new(&ca).invitation());
        if ca.is_empty() || host.invitation.as_deref().map(proof_of) != Some(proof_of(&secret)) {
            // A server that is a phase ahead may know the invitation.
            return Err(Refusal::Failed("the adoption still waits for servers".into()));
        }
        if let Some(why) = evidence::obstacle_to_adoption(&self.view.load(), host, installation) {
            return Err(Refusal::Denied(why));
        }
        Ok(Admission {
            grant: self.grant(true),
            replaces: false,
            former: None,
            issues: true,
            anchor: Some(Anchor { authority: authority_from(&ca).public(), is_enforced: false }),
            services: None,
            was_open: !self.access.is_controlled(),
        })
    }

    /// The services that a host which has just enrolled may announce.
    async fn services_of(&self, host: &HostRequest) -> Option<Vec<String>> {
        self.access.catch_up().await;
        let mut services = self.access.somebody(&Caller::new(&host.token))?.writable(Kind::Service);
        services.retain(|name| !name.ends_with("-sidecar-proxy"));
        // The answer must fit into one message.
        let bytes: usize = services.iter().map(String::len).sum();
        (bytes <= MAX_LIST_BYTES).then_some(services)
    }

    fn grant(&self, is_server: bool) -> Grant {
        let view = self.view.load();
        let servers =
            view.live_servers().filter_map(|m| Some((m.record.addr, View::server_addr(m)?)));
        let ca = if is_server { self.cas.enrollment_ca().map(Authority::to_pem) } else { None };
        Grant { keys: self.keys.in_base64(), servers: servers.take(16).collect(), ca }
    }

    /// Confirms a client that has not joined a rekeying, and may have missed its beginning or a
    /// rotation of the gossip key. It gets nothing from the new CA.
    async fn confirm_exposed(&self, request: EnrollRequest, from: SocketAddr) -> EnrollResponse {
        let refusal = || {
            let why = "the cluster replaces its secrets; run 'quorate join' with a new invitation";
            EnrollResponse::Failed(503, why.into())
        };
        let EnrollRequest::Enroll(mut candidate) = request else { return refusal() };
        if candidate.host.management.is_some() || candidate.installation.is_some() {
            return refusal();
        }
        candidate.host.invitation = None;
        match self.admit(*candidate, from).await {
            EnrollResponse::Granted(given) => {
                EnrollResponse::Granted(Admission { issues: false, anchor: None, ..given })
            }
            refused => refused,
        }
    }

    /// Answers one request. `is_former`: it has come under the CA that a rekeying replaces.
    pub(crate) async fn serve_enrollment(
        &self,
        stream: &mut dyn Duplex,
        from: SocketAddr,
        is_former: bool,
    ) -> io::Result<()> {
        let response = match timeout(MESSAGE_TIMEOUT, receive(stream)).await?? {
            request if is_former => Box::pin(self.confirm_exposed(request, from)).await,
            EnrollRequest::Info => match self.cluster_info().await {
                Some(info) => EnrollResponse::Info(Introduction { info, revokes: self.revokes() }),
                None => EnrollResponse::Failed(500, "its CA is not valid; see its log".into()),
            },
            EnrollRequest::Enroll(candidate) => self.admit(*candidate, from).await,
            EnrollRequest::Credential(request) => match self.issue(*request, from.ip()).await {
                Ok(issued) => EnrollResponse::Issued(Box::new(Binary(issued))),
                Err(e) => EnrollResponse::Failed(e.status(), e.to_string()),
            },
            EnrollRequest::DryRun(host) => match self.dry_run(&host, from.ip()).await {
                Ok(()) => EnrollResponse::Admissible,
                Err(e) => EnrollResponse::Failed(e.status(), e.to_string()),
            },
            EnrollRequest::Datacenter(request) => match self.admit_datacenter(*request).await {
                Ok(grant) => EnrollResponse::Federated(grant),
                Err(e) => EnrollResponse::Failed(e.status(), e.to_string()),
            },
            EnrollRequest::Successors => EnrollResponse::Successors(self.endorsements(0).await),
            EnrollRequest::EarlierSuccessors(skipped) => {
                EnrollResponse::Successors(self.endorsements(skipped).await)
            }
        };
        timeout(MESSAGE_TIMEOUT, send(stream, &response)).await?
    }

    /// Deletes the record of an ephemeral host. If that fails, the next scan repeats it.
    async fn expire(&self, record: &Entry) -> Option<Response> {
        let [token, policy] = EnrolledHost::of(record).credential_keys();
        let token = self.local.own_entries(&token, false, REQUEST_TIMEOUT).await?;
        let policy = self.local.own_entries(&policy, false, REQUEST_TIMEOUT).await?;
        let found = [&token, &policy].map(|all| all.first().map(|(_, entry)| entry));
        self.local.submit(Request::Write(Command::Own(EnrolledHost::expiry(record, found)))).await
    }

    /// While this server leads, deletes the tokens of ephemeral hosts that are no members any more.
    pub(crate) async fn reap_hosts(self: Arc<Self>) {
        // For each record: whether a scan has seen its member, and since when the member is gone.
        let mut hosts = BTreeMap::<(u64, String), (bool, Option<Instant>)>::new();
        loop {
            sleep(REAP_INTERVAL).await;
            // Followers scan, too, because they may lead later.
            let Some(all) = self.host_entries("", true).await else { continue };
            let before = std::mem::take(&mut hosts);
            let own = self.view.load().local_id;
            let leads = self.view.load().lead().is_some_and(|(id, _)| id == own);
            for entry in all {
                let host = EnrolledHost::of(&entry);
                let key = (entry.modify_index, host.node.clone());
                if !host.is_ephemeral {
                    continue;
                } else if self.view.load().member_by_name(&host.node).is_some() {
                    hosts.insert(key, (true, None));
                    continue;
                }
                let (was_seen, since) = before.get(&key).copied().unwrap_or_default();
                hosts.insert(key, (was_seen, since.or_else(|| Some(Instant::now()))));
                if leads && since.is_some_and(|since| was_seen || since.elapsed() >= UNSEEN_TIME) {
                    self.expire(&entry).await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
