//! The public methods of [`Store`]. Each one calls the part of the agent that does the job.

use std::{sync::Arc, time::Duration};

use quorate_certificates::issuer::Application;
use quorate_core::{
    NodeId,
    signed::{PublicKey, SecretKey},
};
use store::{
    access::{Caller, Who},
    manage::{
        Manage, Managed,
        ops::{Operation, Refusal},
    },
    prepared::Failover,
    replica::Position,
    server::{Call, RequestLimits, Response},
    state::{Answer, Command, Key, Outcome, Query, SessionId},
};
use tokio::io::DuplexStream;

use super::{CertifyError, Datacenters, Read, ReadOptions, Store, StoreError};
use crate::rpc::{
    enroll::ClusterInfo,
    keys::Keys,
    message::{Asked, Replied},
};

impl Store {
    /// Commits a command through the Raft leader. Returns the command's Raft index and result.
    pub async fn write(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<(u64, Outcome), StoreError> {
        self.leader.write(caller, command).await
    }

    /// Renews a session. Returns `false` if it is about to end.
    pub async fn renew(&self, caller: &Caller, session: SessionId) -> Result<bool, StoreError> {
        self.leader.renew(caller, session).await
    }

    /// Sends a management request (ACLs, intentions, CAs and so on) to the leader. Returns the Raft
    /// index of the leader's state, and the HTTP status and body.
    pub async fn manage(
        &self,
        caller: &Caller,
        request: Manage,
    ) -> Result<(u64, Managed), StoreError> {
        self.leader.manage(caller, request).await
    }

    /// Runs a typed management operation at the leader. The inner result is the operation's output,
    /// or the leader's reason to refuse it.
    #[doc(hidden)]
    pub async fn run<O: Operation>(
        &self,
        caller: &Caller,
        operation: O,
    ) -> Result<Result<O::Output, Refusal>, StoreError> {
        self.leader.run(caller, operation).await
    }

    /// [`Store::read`] without the age: the index, the answer, and whether it is filtered.
    pub async fn query(
        &self,
        caller: &Caller,
        query: Query,
        reading: ReadOptions,
    ) -> Result<(u64, Answer, bool), StoreError> {
        self.leader.query(caller, query, reading).await
    }

    /// Answers a query. If a blocking query times out, this returns the current answer.
    pub async fn read(
        &self,
        caller: &Caller,
        query: Query,
        reading: ReadOptions,
    ) -> Result<Read, StoreError> {
        self.leader.read(caller, query, reading).await
    }

    /// Removes a server from the Raft configuration.
    pub async fn remove_server(&self, caller: &Caller, server: NodeId) -> Result<(), StoreError> {
        self.leader.remove_server(caller, server).await
    }

    /// Removes this server from the Raft configuration, so that it no longer counts for the quorum.
    /// Gives up after a few seconds if the change does not commit.
    pub async fn leave(&self) {
        self.leader.leave().await;
    }

    /// Finds the live server with the most recent Raft log. Returns `None` if no server that
    /// answers is ahead of the local server.
    pub async fn newer_server(&self) -> Option<NodeId> {
        self.leader.newer_server().await
    }

    /// The last entry in the log of a server, and how long it took to answer. `None`: no answer.
    pub async fn log_end(&self, server: NodeId) -> Option<(Position, Duration)> {
        self.leader.log_end(server).await
    }

    /// Tells the local server that a reload has changed `config_entries.bootstrap`.
    pub fn reload_initial_entries(&self, old: &[Vec<u8>], new: &[Vec<u8>]) {
        self.local_server.reload_initial_entries(old, new);
    }

    /// Sets the rate limits of the server in this process. They have no effect on a client agent.
    pub fn set_request_limits(&self, limits: RequestLimits) {
        self.local_server.set_request_limits(limits);
    }

    /// Prepares the local server for stopping. If it leads, it transfers leadership and answers its
    /// pending requests.
    pub async fn retire(&self) {
        self.local_server.retire().await;
    }

    /// Sends a request to the server in this process.
    pub async fn ask_self(&self, call: impl Into<Call>) -> Option<Response> {
        self.management.ask_self(call).await
    }

    /// Why this agent cannot reach other agents or the leader, if the cause is known.
    pub fn trouble(&self) -> Option<String> {
        self.server_links.trouble()
    }

    /// Opens a stream to the leader, or to any server if `is_stale`. Returns `None` if that server
    /// is this agent, is too old for streams, or cannot be reached.
    pub async fn stream_to_server(&self, is_stale: bool) -> Option<DuplexStream> {
        self.server_links.stream_to_server(is_stale).await
    }

    /// The WAN pool. `None` if this agent is not a server in it.
    pub const fn datacenters(&self) -> Option<&Arc<Datacenters>> {
        self.federation.datacenters()
    }

    /// Forwards a request to a server of `datacenter`, which may be the local datacenter if
    /// [`Answers::is_for_clients`](super::Answers::is_for_clients) allows the request.
    pub async fn pass(
        &self,
        caller: &Caller,
        datacenter: &str,
        asked: Asked,
    ) -> Result<Replied, StoreError> {
        self.federation.pass(caller, datacenter, asked).await
    }

    /// Lets a server of this datacenter answer a request that a client may not carry out itself.
    /// The server with the name `last` is asked only if no other one answers.
    #[doc(hidden)]
    pub async fn pass_to_own_server(
        &self,
        caller: &Caller,
        asked: Asked,
        last: Option<&str>,
    ) -> Result<Replied, StoreError> {
        self.federation.pass_to_own_server(caller, asked, last).await
    }

    /// The other datacenters that a prepared query fails over to, in the order in which to try
    /// them.
    pub async fn datacenters_for(&self, failover: &Failover) -> Vec<String> {
        self.federation.datacenters_for(failover).await
    }

    /// Sorts datacenter names by round-trip time from the local datacenter. Those with an unknown
    /// distance come last.
    pub async fn nearest_first(&self, names: &[String]) -> Vec<String> {
        self.federation.nearest_first(names).await
    }

    /// Opens a snapshot stream toward another datacenter: to one of its servers if this agent is in
    /// the WAN pool, and otherwise to a local server, which forwards the request.
    /// Returns `None` if that server is too old for streams.
    pub async fn stream_to(&self, datacenter: &str) -> Result<Option<DuplexStream>, StoreError> {
        self.federation.stream_to(datacenter).await
    }

    /// Whether this agent belongs to a cluster that admits hosts by invitation.
    pub fn is_enrolled(&self) -> bool {
        self.own_host.is_enrolled()
    }

    /// Whether the cluster checks what hosts say against their policies.
    #[doc(hidden)]
    pub fn enforces_hosts(&self) -> bool {
        self.own_host.enforces_hosts()
    }

    /// The key that verifies what the servers sign. `None` while this agent has none.
    #[doc(hidden)]
    pub fn authority(&self) -> Option<PublicKey> {
        self.own_host.authority()
    }

    /// The key with which the servers sign. `None` on a client.
    #[doc(hidden)]
    pub fn authority_secret(&self) -> Option<SecretKey> {
        self.own_host.authority_secret()
    }

    /// Whether the caller uses a host token (issued when a host joins by invitation) that is not
    /// this host's own.
    pub fn is_other_host(&self, who: &Who, caller: &Caller) -> bool {
        self.own_host.is_other_host(who, caller)
    }

    /// Refuses certificates to the token of another enrolled host, because certificates from this
    /// agent would stay valid after that host is removed.
    ///
    /// # Errors
    /// Returns the denial message if the token belongs to another host.
    pub fn permit_leaves(&self, who: &Who, caller: &Caller) -> Result<(), String> {
        self.own_host.permit_leaves(who, caller)
    }

    /// Issues a certificate to this agent, or asks the other servers for one. Returns it in PEM
    /// together with all CA certificates. If `application` has no public key, returns only the CA
    /// certificates that the local server has.
    pub async fn certify(&self, application: &Application) -> Result<String, CertifyError> {
        self.agent_cas.certify(application).await
    }

    /// Like [`Self::certify`], with the CAs from before an adoption.
    #[doc(hidden)]
    pub async fn certify_as_before(
        &self,
        application: &Application,
    ) -> Result<String, CertifyError> {
        self.agent_cas.certify_as_before(application).await
    }

    /// The valid agent CAs with their private keys, for a snapshot. In a cluster from `init`, the
    /// list begins with the CA behind the gossip authority, even if that CA has expired.
    pub async fn export_agent_cas(&self) -> Option<Vec<(Key, String)>> {
        self.agent_cas.export_agent_cas().await
    }

    /// Adds the CAs of a snapshot to those of the cluster. Returns false if the leader has left
    /// them out, because the snapshot is from an unrelated cluster.
    pub async fn adopt_agent_cas(
        &self,
        caller: &Caller,
        cas: &[(Key, String)],
    ) -> Result<bool, StoreError> {
        self.agent_cas.adopt_agent_cas(caller, cas).await
    }

    /// Adds the CAs of a snapshot to those of the cluster.
    #[deprecated(note = "use adopt_agent_cas, which says whether the CAs were left out")]
    pub async fn restore_agent_cas(
        &self,
        caller: &Caller,
        cas: &[(Key, String)],
    ) -> Result<(), StoreError> {
        self.adopt_agent_cas(caller, cas).await.map(drop)
    }

    /// Whether a server has lately shown a certificate from a CA that this agent does not know.
    pub fn meets_unknown_ca(&self) -> bool {
        self.agent_cas.meets_unknown_ca()
    }

    /// Whether the leader seems not to know the CA of this agent's certificate, as after the
    /// restore of a snapshot from before a rotation.
    #[doc(hidden)]
    pub fn is_distrusted(&self) -> bool {
        self.agent_cas.is_distrusted()
    }

    /// The CAs, the datacenter and the domain, for a new host. `None` if this agent enrolls no
    /// hosts.
    pub async fn cluster_info(&self) -> Option<ClusterInfo> {
        self.admission.cluster_info().await
    }

    /// The current keys for traffic between agents.
    pub const fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Keeps this agent's history in sync with the leader's. Never returns.
    pub async fn follow_history(self: Arc<Self>) {
        Arc::clone(&self.history_sync).follow().await;
    }

    /// Periodically saves new leaf certificates to disk, and reports those whose renewal is
    /// failing. Never returns.
    pub async fn keep_leaves(self: Arc<Self>) {
        self.leaves.keep_saved(&self.server_links.history).await;
    }

    /// Saves new certificates, if there are any. Returns the time until the next write.
    pub async fn save_leaves(self: &Arc<Self>) -> Duration {
        self.leaves.save_news().await
    }
}
