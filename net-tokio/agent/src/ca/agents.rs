//! Signs TLS certificates for other agents, and requests this agent's own from the servers. The CAs
//! and their private keys are replicated through Raft, so that each server can sign.

use std::{cell::LazyCell, io, net::IpAddr, sync::Arc};

use arc_swap::ArcSwap;
use quorate_catalog::view::{Member, Status, View};
use quorate_certificates::{
    issuer::{Application, Issuer, StoredCa, now},
    names::{address_in, node_in},
    tls::{Authority, CaError, is_usable, words},
};
use store::{
    access::{Access, AclState, Caller, Kind, Sender},
    client::{LEADER_POLL_INTERVAL, LEADER_TIMEOUT, REQUEST_TIMEOUT},
    limits::LimitError,
    manage::ops::{Adoption, Phase, Refusal, RestoreAgentCas, first_ca},
    server::{self, Request},
    state::{AGENT_CAS, Command, Entry, Key, Op, Verb},
};
use tokio::time::{Instant, sleep};

use crate::{
    acl::AclResolver,
    leader::LeaderClient,
    local_server::LocalServer,
    own_host::OwnHost,
    rpc::{
        keys::FormerReach,
        message::{self, Response},
        remote::Links,
    },
    store_error::StoreError,
};

/// Why an agent gets no certificate from the cluster.
#[derive(Debug, thiserror::Error)]
pub enum CertifyError {
    /// The requested names exceed a limit.
    #[error(transparent)]
    Names(#[from] LimitError),
    /// The configured CA is unusable.
    #[error(transparent)]
    Ca(#[from] CaError),
    /// This server cannot create the CA or the certificate.
    #[error(transparent)]
    Sign(#[from] rcgen::Error),
    /// The named servers run a version that cannot store a CA.
    #[error("these servers are too old: {}; upgrade them", .0.join(", "))]
    ServersTooOld(Vec<String>),
    /// No other server is alive.
    #[error("no server is in reach")]
    NoServer,
    /// The named server is too old to understand certificate requests.
    #[error("{0} is too old to issue certificates; upgrade it")]
    IssuerTooOld(String),
    /// The certificate from the named server has expired, or is not valid yet.
    #[error("the one from {0} is not valid now; correct the clock of this host or of {0}")]
    ClockSkew(String),
    /// The cluster has no CA for agents.
    #[error("the leader has not made an authority yet; set auto_encrypt.allow_tls on all servers")]
    NoCa,
    /// The named server has refused the request.
    #[error("{0} issues none; set auto_encrypt.allow_tls there")]
    NotIssuer(String),
    /// The RPC to the named server has failed.
    #[error("cannot ask {}: {}", .0, words(.1))]
    Rpc(String, io::Error),
}

/// The CAs that sign the certificates of agents. A client agent only asks the servers to sign.
pub(crate) struct AgentCas {
    view: Arc<ArcSwap<View>>,
    links: Links,
    local: Arc<LocalServer>,
    leader: Arc<LeaderClient>,
    access: Arc<AclResolver>,
    host: Arc<OwnHost>,
}

impl AgentCas {
    pub(crate) fn new(leader: Arc<LeaderClient>, host: Arc<OwnHost>) -> Self {
        let servers = &leader.servers;
        Self {
            view: Arc::clone(&servers.view),
            links: servers.links.clone(),
            local: Arc::clone(&servers.local),
            leader,
            access: Arc::clone(&host.access),
            host,
        }
    }

    /// The agent CA, if this agent is a server that enrolls hosts.
    pub(crate) fn enrollment_ca(&self) -> Option<&Authority> {
        if !self.host.is_enrolled() {
            return None;
        }
        self.links.keys.issuer()?.settings.authority.as_ref()
    }

    /// The valid agent CAs, oldest first. On the leader, adds a new CA when one is due. Returns
    /// `None` if this server has no data yet.
    async fn current_cas(&self, issuer: &Issuer) -> Result<Option<Vec<StoredCa>>, CertifyError> {
        let Some(known) = self.known_cas().await else { return Ok(None) };
        if self.awaits_servers() || !issuer.needs_another(&known)? {
            return Ok(Some(known));
        }
        // A server that has lost its data directory does not know the phase of an adoption.
        let adoption = self.local.own_entries(Adoption::KEY, true, REQUEST_TIMEOUT).await;
        let is_first = |(_, entry): &(Key, Entry)| Adoption::of(entry).phase == Phase::Servers;
        if self.host.is_enrolled() && adoption.is_none_or(|all| all.iter().any(is_first)) {
            return Ok(Some(Vec::new()));
        }
        let new = match &issuer.settings.authority {
            Some(own) => own.clone(),
            None => Authority::create(&issuer.domain, issuer.settings.authority_lifetime)?,
        };
        let now = now();
        let mut ops = Vec::new();
        let key = |since: u64| Key::from(format!("{AGENT_CAS}{since:012}"));
        let add = |since, ca: &Authority| Op {
            key: key(since),
            verb: Verb::Cas(ca.to_pem().into(), 0, 0),
        };
        // CAs are ordered by the timestamp in their store key. If a wrong clock has given some a
        // future timestamp, move those into the past, so that the new CA comes last.
        let ahead = known.iter().rev().take_while(|(since, _)| *since > now);
        for ((since, ca), age) in ahead.zip(1..) {
            ops.extend([Op { key: key(*since), verb: Verb::Delete }, add(now - age, ca)]);
        }
        if let Some(first) = self.host.first_ca.get()
            && known.is_empty()
        {
            ops.push(Op { key: key(0), verb: Verb::Set(first.clone().into(), 0) });
        }
        ops.push(add(now, &new));
        match self.local.submit(Request::Write(Command::Own(ops))).await {
            Some(server::Response::Written(..)) => {
                tracing::info!("new authority for certificates");
                Ok(self.known_cas().await)
            }
            Some(server::Response::Upgrade(servers)) => {
                let view = self.view.load();
                let name =
                    |id| view.by_id(id).map_or(id.to_string(), |m| m.record.name.to_string());
                Err(CertifyError::ServersTooOld(servers.into_iter().map(name).collect()))
            }
            _ => Ok(Some(known)),
        }
    }

    /// Removes the names and addresses of other nodes from a client's request for a certificate.
    /// Names of no node or enrolled host stay, such as that of a load balancer in `dns_san`.
    pub(crate) fn drop_foreign_names(
        &self,
        issuer: &Issuer,
        sender: &Sender,
        from: IpAddr,
        application: &mut Application,
    ) {
        if !self.host.confines(sender) {
            return;
        }
        let host = self.access.with_book(|acls| acls.host(sender)).unwrap_or_default();
        let view = self.view.load();
        let from = from.to_canonical();
        let may_write = |node: &str| host.may(Kind::Node, node, Access::Write);
        // The address counts as well, because this server may not know a new host's token yet.
        let is_foreign = |m: &Member| {
            let is_sender = m.status == Status::Alive && m.record.addr.ip() == from;
            !is_sender && !may_write(m.record.name.as_str())
        };
        // Look at all members with an address, because the host may advertise that of another.
        let is_foreign_address = |ip: IpAddr| {
            view.hosts.by_ip(ip).is_some_and(is_foreign)
                || view.members().any(|m| m.record.addr.ip() == ip && is_foreign(m))
        };
        // A host keeps its name after gossip has reaped its member.
        let enrolled = LazyCell::new(|| self.access.with_book(AclState::host_names));
        let is_foreign_node = |node: &str| match view.by_name(node) {
            Some(member) => is_foreign(member),
            None => !may_write(node) && enrolled.contains(node),
        };
        application.names.retain(|name| match address_in(name) {
            Some(ip) => ip.is_loopback() || ip == from || !is_foreign_address(ip),
            None => name == "localhost" || !is_foreign_node(&node_in(name, &issuer.zones)),
        });
    }

    /// Answers another agent's request for a certificate, or for the list of CAs.
    pub(crate) async fn answer_application(
        &self,
        issuer: &Issuer,
        from: IpAddr,
        application: &Application,
    ) -> Response {
        self.answer_with(issuer, &self.known_cas().await.unwrap_or_default(), from, application)
    }

    /// Like [`Self::answer_application`], with the CAs from before an adoption.
    pub(crate) async fn answer_as_before(
        &self,
        from: IpAddr,
        application: &Application,
    ) -> Response {
        let former = self.links.keys.former();
        let Some(issuer) = former.issuer() else { return server::Response::NotLeader.into() };
        self.answer_with(issuer, &self.former_cas().await, from, application)
    }

    fn answer_with(
        &self,
        issuer: &Issuer,
        known: &[StoredCa],
        from: IpAddr,
        application: &Application,
    ) -> Response {
        let member = self.view.load().by_ip(from.to_canonical()).map(|m| m.record.role);
        let is_server = member.is_some_and(|role| role.is_server());
        if application.is_server && !(is_server && issuer.serves_servers) {
            return server::Response::NotLeader.into();
        }
        if known.is_empty() {
            return server::Response::Busy.into();
        }
        if application.is_for_authorities() {
            return Response::Signed(known.iter().map(|(_, a)| a.certificate()).collect());
        }
        match issuer.sign(known, application) {
            Ok(pem) => Response::Signed(pem),
            Err(e) => {
                tracing::warn!(%from, error = %e, "no certificate for {from}: {e}");
                server::Response::NotLeader.into()
            }
        }
    }

    /// Whether the servers still join an adoption. Until they have, the Raft log has the former
    /// CAs, and must not get the new one.
    fn awaits_servers(&self) -> bool {
        self.links.keys.former_reach() == FormerReach::Servers
    }

    /// The CAs of agents that are valid now. `None`: this agent is no server, or has no data yet.
    pub(crate) async fn known_cas(&self) -> Option<Vec<StoredCa>> {
        if self.awaits_servers() { Some(Vec::new()) } else { self.stored_cas(AGENT_CAS).await }
    }

    /// The valid CAs from before an adoption.
    async fn former_cas(&self) -> Vec<StoredCa> {
        let mut cas = self.stored_cas(AGENT_CAS).await.unwrap_or_default();
        cas.retain(|(_, ca)| self.awaits_servers() && Some(ca) != self.enrollment_ca());
        if cas.is_empty() {
            cas = self.stored_cas(Adoption::FORMER_CAS).await.unwrap_or_default();
        }
        cas
    }

    /// Like [`Self::certify`], for the certificate that this server shows to agents which have not
    /// joined an adoption.
    pub(crate) async fn certify_as_before(
        &self,
        application: &Application,
    ) -> Result<String, CertifyError> {
        let cas = self.former_cas().await;
        match self.links.keys.former().issuer().filter(|_| !cas.is_empty()) {
            None => Err(CertifyError::NoCa),
            Some(_) if application.is_for_authorities() => {
                Ok(cas.iter().map(|(_, ca)| ca.certificate()).collect())
            }
            Some(issuer) => Ok(issuer.sign(&cas, application)?),
        }
    }

    async fn stored_cas(&self, prefix: &str) -> Option<Vec<StoredCa>> {
        let all = self.local.own_entries(prefix, true, REQUEST_TIMEOUT).await?;
        let all = all.iter().filter_map(|(key, entry)| {
            let since = key.strip_prefix(prefix)?.parse().ok()?;
            let ca = Authority::from_pem(std::str::from_utf8(&entry.value).ok()?)?;
            if ca.is_valid(now()) { Some((since, ca)) } else { None }
        });
        Some(all.collect())
    }

    /// The valid agent CAs with their private keys, for a snapshot. In a cluster from `init`, the
    /// list begins with the CA behind the gossip authority, even if that CA has expired.
    pub(crate) async fn export_agent_cas(&self) -> Option<Vec<(Key, String)>> {
        let entry = |(since, ca): StoredCa| (format!("{AGENT_CAS}{since:012}").into(), ca.to_pem());
        if self.awaits_servers() {
            return Some(self.stored_cas(AGENT_CAS).await?.into_iter().map(entry).collect());
        }
        let end = Instant::now() + LEADER_TIMEOUT;
        let mut cas: Vec<(Key, String)> = loop {
            let cas = self.known_cas().await?;
            // In a cluster created by `quorate init`, the first CA enters the Raft log a moment
            // after the start. Wait for it, because `init -restore` needs it in the snapshot.
            if !cas.is_empty() || !self.host.is_enrolled() || Instant::now() >= end {
                break cas.into_iter().map(entry).collect();
            }
            sleep(LEADER_POLL_INTERVAL).await;
        };
        if self.host.is_enrolled() {
            let stored = self.local.own_entries(AGENT_CAS, true, REQUEST_TIMEOUT).await?;
            if let Some((first, pem)) = first_ca(&stored) {
                cas.retain(|(key, _)| key != first);
                cas.insert(0, (first.clone(), pem.to_owned()));
            }
        }
        Some(cas)
    }

    /// Adds the CAs of a snapshot to those of the cluster. Returns false if the leader has left
    /// them out, because the snapshot is from an unrelated cluster.
    pub(crate) async fn adopt_agent_cas(
        &self,
        caller: &Caller,
        cas: &[(Key, String)],
    ) -> Result<bool, StoreError> {
        if cas.is_empty() {
            return Ok(true);
        }
        let restored = self.leader.run(caller, RestoreAgentCas { cas: cas.to_vec() }).await?;
        if let Err(Refusal::Conflict(_)) = restored {
            return Ok(false);
        }
        // A leader too old for this operation only causes a warning: the cluster is probably in the
        // middle of an upgrade, and then already has these CAs.
        if let Err(Refusal::Unsupported(_)) = restored {
            tracing::warn!(
                "snapshot: the CAs of agents are not restored: the leader is too old; if the \
                 servers are new, upgrade them and restore again"
            );
            return Ok(true);
        }
        restored.map_err(|e| StoreError::Denied(e.to_string()))
    }

    /// Whether a server has lately shown a certificate from a CA that this agent does not know.
    pub(crate) fn meets_unknown_ca(&self) -> bool {
        let view = self.view.load();
        let mut servers = view.live_servers().filter_map(View::server_addr);
        servers.any(|at| self.links.keys.failures.has_unknown_ca(at.ip()))
    }

    /// Whether the leader seems not to know the CA of this agent's certificate, as after the
    /// restore of a snapshot from before a rotation.
    pub(crate) fn is_distrusted(&self) -> bool {
        let view = self.view.load();
        let leader = view.lead().and_then(|(id, _)| View::server_addr(view.member(id)?));
        leader.is_some_and(|at| self.links.keys.failures.keeps_closing(at.ip()))
    }

    /// Issues a certificate to this agent, or asks the other servers for one. Returns it in PEM
    /// together with all CA certificates. If `application` has no public key, returns only the CA
    /// certificates that the local server has.
    pub(crate) async fn certify(&self, application: &Application) -> Result<String, CertifyError> {
        store::limits::check_certificate_names(&application.names)?;
        let issuer = self.links.keys.issuer();
        let mut known = match issuer {
            Some(issuer) => self.current_cas(issuer).await?.unwrap_or_default(),
            None => Vec::new(),
        };
        // A server that has just joined by invitation needs a certificate before it can receive the
        // Raft log, which holds the CAs. It signs with the CA that it was given when it joined.
        if known.is_empty() {
            known.extend(self.enrollment_ca().map(|ca| (0, ca.clone())));
        }
        if application.is_for_authorities() {
            return Ok(known.iter().map(|(_, a)| a.certificate()).collect());
        }
        match issuer {
            Some(issuer) if !known.is_empty() => Ok(issuer.sign(&known, application)?),
            _ => self.apply(application).await,
        }
    }

    /// Asks the other servers in turn for a certificate. Returns it together with all CA
    /// certificates.
    async fn apply(&self, application: &Application) -> Result<String, CertifyError> {
        let view = self.view.load_full();
        let mut problem = CertifyError::NoServer;
        for server in view.live_servers().filter(|m| m.record.id != view.local_id) {
            let id = server.record.id;
            let name = server.record.name.to_string();
            problem = if !self.links.knows(id, message::SINCE) {
                CertifyError::IssuerTooOld(name)
            } else {
                match self.links.apply(id, application.clone()).await {
                    Ok(Response::Signed(pem)) if is_usable(&pem) => return Ok(pem),
                    Ok(Response::Signed(_)) => CertifyError::ClockSkew(name),
                    Ok(Response::Store(server::Response::Busy)) => CertifyError::NoCa,
                    Ok(_) => CertifyError::NotIssuer(name),
                    Err(e) => CertifyError::Rpc(name, e),
                }
            };
        }
        Err(problem)
    }
}

#[cfg(test)]
mod tests;
