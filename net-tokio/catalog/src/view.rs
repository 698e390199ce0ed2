//! An immutable copy of the member list and of the catalog, for the DNS and HTTP servers.
//!
//! The gossip task publishes a new [`View`] after each change, so readers never wait for that task.
//! A view shares with the previous one whatever has not changed, so clones are cheap. Invariant:
//! `index` increases with every visible change and is never 0.

mod digest;
mod doubt;
pub mod external;
mod hosts;
mod member;
mod members;
mod server;
mod services;
pub mod shared;
mod sorted;
pub mod steps;
mod tree;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_core::{BootstrapStatus, ClusterId, Knowledge, Label, Name, NodeId, QuorumVoter, Role};
use store::{
    names::{canonical, key},
    replica::{Fault, Presence, Verdict},
    server::{Lead, Leads, current_voters, is_counted, leader},
};

use crate::{record::CheckStatus, topics::Touched};
use hosts::Hosts;
use members::{Members, Sorted};
use shared::{Located, Removals, Tags, Temporary};

pub use services::{
    Address, BulkLoad, Check, CheckOutline, Instance, InstanceOutline, Instances, NodeRecords,
    NodeTotals, OfNode, Outline, Service, ServiceListing, Services,
};

pub use doubt::{Candidates, UNKNOWN_AGE};
pub use member::{Member, OUTSIDE_TAG, Status, version_tag};
pub use members::Place;
pub(crate) use server::server_service;
pub use server::{CONSUL_VERSION, RAFT_PROTOCOL, Replaced, SERF_PROTOCOL, SERVER_SERVICE};

/// The label of the WAN gossip pool, which has the servers of all datacenters. No datacenter has
/// this name.
pub const ALL_DATACENTERS: &str = "*";

/// The members and the catalog at one moment.
#[derive(Clone, Debug)]
pub struct View {
    /// Increases with every visible change, see [`crate::topics`].
    pub index: u64,
    /// This agent's node ID.
    pub local_id: NodeId,
    /// The datacenter.
    pub label: Label,
    members: Arc<Members>,
    /// The order from [`View::sorted_by`], such as by distance. `None` means the default order.
    sorted: Option<Arc<Sorted>>,
    /// The nodes without an agent.
    pub hosts: Hosts,
    /// The services and checks of all members.
    pub services: Services,
    /// Whether this agent has synced its catalog with another agent since its start.
    pub is_synced: bool,
    /// Whether this agent checks what hosts announce against their policies.
    pub is_enforced: bool,
    /// Approximate number of bytes that the catalog has left for new services and checks.
    pub room: usize,
    /// How many tags this agent's instances may have together. `None` without enforcement.
    pub tag_quota: Option<usize>,
    /// The services and checks that their agents were asked to remove.
    pub removals: Removals,
    /// The tag overrides that agents were asked to apply to their services.
    pub tags: Tags,
    /// The services and checks that were registered through the catalog API on nodes with an agent.
    pub temporary: Temporary,
    /// The network coordinates of external nodes.
    pub coordinates: Located,
    knowledge: Knowledge,
    doubt: Option<Duration>,
    /// Whether this view treats failed members as alive if they may still be running beyond a
    /// network partition. Set by [`View::with_silent_members`].
    counts_silent: bool,
    catalog_digest: u64,
}

/// Identifies one version of the member list. Two values are equal only if they refer to the same
/// allocation.
#[derive(Clone, Debug)]
pub struct MembersVersion(Weak<Members>);

impl PartialEq for MembersVersion {
    fn eq(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}

impl View {
    /// Creates a view whose only service is the servers' built-in `consul`. If two members share a
    /// name or address, lookups find the live one. If both are alive, they find the first one in
    /// `Record::name_order`.
    pub fn new(index: u64, local_id: NodeId, label: Label, members: Vec<Member>) -> Self {
        let mut services = Services::default();
        let offered = members.iter().filter_map(|m| server_service(m.record.id, Some(m)));
        services.apply(offered.collect(), index, |_| None, &mut Touched::default());
        let mut view = Self {
            index,
            local_id,
            label,
            members: Arc::default(),
            sorted: None,
            hosts: Hosts::default(),
            services,
            is_synced: false,
            is_enforced: false,
            room: usize::MAX,
            tag_quota: None,
            removals: Removals::default(),
            tags: Tags::default(),
            temporary: Temporary::default(),
            coordinates: Located::default(),
            knowledge: Knowledge::Complete,
            doubt: None,
            counts_silent: false,
            catalog_digest: 0,
        };
        members.into_iter().for_each(|m| view.set_member(m.record.id, Some(m)));
        view
    }

    /// Adds, replaces or removes the member with this ID.
    pub fn set_member(&mut self, id: NodeId, member: Option<Member>) {
        Arc::make_mut(&mut self.members).set(id, member);
        self.sorted = None;
    }

    /// A cache key that changes with the member list and with the servers' published Raft status,
    /// but not with services or external nodes.
    pub fn members_version(&self) -> MembersVersion {
        MembersVersion(Arc::downgrade(&self.members))
    }

    /// A copy with the nodes in another order. The sort is stable. External nodes without a
    /// coordinate stay last.
    #[must_use]
    pub fn sorted_by(&self, mut order: impl FnMut(&Member, &Member) -> std::cmp::Ordering) -> Self {
        let placed = self.coordinates.keys().filter_map(|id| self.hosts.get(*id));
        let placed = placed.map(|node| Arc::new(node.clone()));
        let mut list: Vec<_> = self.members.iter().cloned().chain(placed).collect();
        list.sort_by(|a, b| order(a, b));
        Self { sorted: Some(Arc::new(Sorted::new(list))), ..self.clone() }
    }

    /// Sets how far the servers have got in agreeing on the initial Raft voters.
    pub fn set_bootstrap(&mut self, bootstrap: BootstrapStatus) {
        Arc::make_mut(&mut self.members).bootstrap = bootstrap;
    }

    /// The member that has declared `m` failed, if it is known.
    pub fn failed_by(&self, m: &Member) -> Option<&Member> {
        self.by_id(m.failed_by?)
    }

    /// How far the servers have got in agreeing on the initial Raft voters, and who those are.
    pub fn bootstrap(&self) -> &BootstrapStatus {
        &self.members.bootstrap
    }

    /// All members, and then all nodes without an agent.
    pub fn nodes(&self) -> impl Iterator<Item = &Member> {
        self.members().chain(self.hosts.iter())
    }

    /// All members: servers first, then by name.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let sorted = self.sorted.iter().flat_map(|sorted| sorted.list.iter());
        let usual = if self.sorted.is_none() { Some(self.members.iter()) } else { None };
        sorted.chain(usual.into_iter().flatten()).map(|m| &**m)
    }

    /// All members by ID, and then all nodes without an agent. Looking up each node's services is
    /// several times faster in this order, because the indexes are sorted by ID too.
    pub fn nodes_by_id(&self) -> impl Iterator<Item = &Member> {
        self.members.iter_by_id().chain(self.hosts.iter())
    }

    /// Number of members.
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Number of members and of nodes without an agent.
    pub fn node_count(&self) -> usize {
        self.members.len() + self.hosts.len()
    }

    /// Number of members with a status.
    pub fn count(&self, status: Status) -> usize {
        self.members.count(status)
    }

    /// The nodes whose names end with a dot and these labels, ignoring case. Suffixes are looked up
    /// by hash, so the caller must filter out other nodes whose hash collides.
    pub fn nodes_below(&self, labels: &str) -> impl Iterator<Item = &Member> {
        self.members.below(labels).chain(self.hosts.below(labels))
    }

    /// All servers among the members.
    pub fn servers(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().map(|m| &**m).take_while(|m| m.record.role.is_server())
    }

    /// Finds a member by ID.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members.get(id).map(|m| &**m)
    }

    /// Finds a node by ID.
    pub fn by_id(&self, id: NodeId) -> Option<&Member> {
        self.member(id).or_else(|| self.hosts.get(id))
    }

    /// A key that sorts nodes in this view's order: servers first and then by name, or as
    /// `sorted_by` has arranged them. External nodes that it has not arranged come last.
    pub fn place(&self, id: NodeId) -> Place {
        Place::new(&self.members, self.sorted.as_deref(), id)
    }

    /// Finds a node by name, ignoring case.
    pub fn by_name(&self, name: &str) -> Option<&Member> {
        let member = self.member_by_name(name);
        let listed = member.filter(|m| m.status != Status::Left);
        listed.or_else(|| self.hosts.by_name(name)).or(member)
    }

    /// Finds a member by name, ignoring case.
    pub fn member_by_name(&self, name: &str) -> Option<&Member> {
        self.members.by_name(name)
    }

    /// Finds a node by IP address. A live member is preferred to a node without an agent.
    pub fn by_ip(&self, ip: IpAddr) -> Option<&Member> {
        let member = self.members.by_ip(ip);
        let alive = member.filter(|m| m.status == Status::Alive);
        alive.or_else(|| self.hosts.by_ip(ip)).or(member)
    }

    /// Whether any node has an IPv6 address, or a host name.
    pub fn has_ipv6(&self) -> bool {
        self.members.has_ipv6() || self.hosts.has_ipv6()
    }

    /// This agent.
    pub fn local(&self) -> Option<&Member> {
        self.by_id(self.local_id)
    }

    /// The worst status of all checks that count for an instance: its own, those of its node, and
    /// whether the node is alive.
    pub fn health(&self, instance: &Instance) -> CheckStatus {
        instance.status.max(self.node_health(instance.node))
    }

    /// The worst status of a node's own checks. It is critical if the node is not alive.
    pub fn node_health(&self, id: NodeId) -> CheckStatus {
        if !self.by_id(id).is_some_and(|node| self.is_up(node)) {
            return CheckStatus::Critical;
        }
        self.services.node_status(id)
    }

    /// How many instances of each service pass, warn and fail, by the service's name in lower case.
    /// Only instances on nodes that the caller `sees` count. For speed, all instances first count
    /// as passing, and only those on hidden or unhealthy nodes, or beside a failing check, are
    /// read.
    pub fn health_counts(
        &self,
        sees: &dyn Fn(Option<&Member>) -> bool,
    ) -> BTreeMap<String, [usize; 3]> {
        let all = self.services.listings().map(|s| (key(s.name()), [s.instance_count(), 0, 0]));
        let mut all: BTreeMap<_, _> = all.collect();
        for (id, totals) in self.services.all_totals().filter(|(_, totals)| totals.instances > 0) {
            let node = self.by_id(id);
            let is_seen = sees(node);
            let is_up = node.is_some_and(Member::is_passing);
            if is_seen && is_up && !totals.has_failing {
                continue;
            }
            for (instance, health) in self.services.records_on(id).outline().health(is_up) {
                if (!is_seen || health != CheckStatus::Passing)
                    && let Some(counts) = all.get_mut(&*canonical(instance.service()))
                {
                    counts[CheckStatus::Passing as usize] -= 1;
                    counts[health as usize] += usize::from(is_seen);
                }
            }
        }
        all
    }

    /// Servers that are alive.
    pub fn live_servers(&self) -> impl Iterator<Item = &Member> {
        self.servers().filter(|m| m.status == Status::Alive)
    }

    /// The datacenter of a member. In the WAN gossip pool, it is taken from the member's name
    /// (`NODE.DATACENTER`).
    pub fn datacenter<'a>(&'a self, m: &'a Member) -> &'a str {
        match self.label.as_str() {
            ALL_DATACENTERS => m.record.name.as_str().rsplit_once('.').map_or("", |(_, dc)| dc),
            own => own,
        }
    }

    /// A server's RPC address. `None` for a client.
    pub fn server_addr(m: &Member) -> Option<SocketAddr> {
        match m.record.role {
            Role::Server { port, .. } => Some(SocketAddr::new(m.record.addr.ip(), port)),
            Role::Client => None,
        }
    }

    /// Sets or removes the Raft status that a server has published.
    pub fn set_lead(&mut self, server: NodeId, lead: Option<Lead>) {
        let members = Arc::make_mut(&mut self.members);
        members.verdicts.remove(&server);
        match lead {
            Some(lead) => drop(members.leads.insert(server, lead)),
            None => drop(members.leads.remove(&server)),
        }
    }

    /// Like [`View::set_lead`], from the body of the server's catalog record. A leader's record
    /// also has its verdict on the servers' health.
    pub fn set_lead_record(&mut self, server: NodeId, body: Option<&[u8]>) {
        let (lead, verdict) = body.and_then(Lead::decode_with_verdict).unzip();
        self.set_lead(server, lead);
        if let Some(verdict) = verdict.flatten() {
            Arc::make_mut(&mut self.members).verdicts.insert(server, verdict);
        }
    }

    /// The leader's verdict on the servers' health. `None` if there is no leader, or if it runs
    /// version 0.7 or older.
    pub fn verdict(&self) -> Option<&Verdict> {
        self.members.verdicts.get(&self.lead()?.0)
    }

    /// What is wrong with a server, by the leader's verdict. That the server is down or cannot
    /// write is in gossip anyway, so this agent knows these two faults without a leader, too.
    pub fn server_fault(&self, id: NodeId) -> Option<Fault> {
        if !self.member(id).is_some_and(|m| matches!(m.status, Status::Alive | Status::Leaving)) {
            return Some(Fault::Down);
        }
        if self.leads().get(&id).is_some_and(|lead| lead.disk_failed) {
            return Some(Fault::DiskFailed);
        }
        self.verdict()?.fault(id)
    }

    /// The Raft status that each server has published.
    pub fn leads(&self) -> &Leads {
        &self.members.leads
    }

    /// The cluster to which this agent belongs, once it is known.
    fn cluster(&self) -> Option<ClusterId> {
        self.members.bootstrap.quorum.as_ref().map(|quorum| quorum.cluster)
    }

    /// The Raft leader, with the status that it has published.
    pub fn lead(&self) -> Option<(NodeId, &Lead)> {
        leader(&self.members.leads, self.cluster(), |id| self.is_alive(id))
    }

    pub(crate) fn is_alive(&self, id: NodeId) -> bool {
        self.by_id(id).is_some_and(|m| m.status == Status::Alive)
    }

    /// The RPC address of the Raft leader. A sole voter counts as the leader even before its
    /// election, which it is certain to win.
    pub fn leader(&self) -> Option<SocketAddr> {
        let id = match self.lead() {
            Some((id, _)) => id,
            None if let [only] = self.voters()[..] => only,
            None => return None,
        };
        self.live_servers().find(|m| m.record.id == id).and_then(Self::server_addr)
    }

    /// Whether ACLs are enabled, according to the leader's published status or, without a leader,
    /// that of any server.
    pub fn is_controlled(&self) -> bool {
        match self.lead() {
            Some((_, lead)) => lead.is_controlled,
            None => self.leads().values().any(|lead| lead.is_controlled),
        }
    }

    /// The Raft voters as the servers report them, or else the voters of the bootstrap quorum.
    pub fn voters(&self) -> Vec<NodeId> {
        let quorum = self.members.bootstrap.quorum.iter();
        let first = quorum.flat_map(|q| &q.voters).map(|v| v.id);
        current_voters(&self.members.leads, self.cluster(), first, |id| self.is_alive(id))
    }

    /// Whether this server must keep running, because other servers count it as a voter.
    pub fn is_needed(&self) -> bool {
        let own = self.local_id;
        let voters = self.voters();
        let presence = |id| match self.by_id(id).map(|m| m.status) {
            Some(Status::Alive) => Presence::Alive,
            Some(Status::Failed) => Presence::Failed,
            Some(Status::Leaving | Status::Left) | None => Presence::Left,
        };
        voters.len() > 1 && voters.contains(&own)
            || is_counted(&self.members.leads, self.cluster(), own, presence)
    }

    /// Whether this member votes, and the other voters would have no quorum without it. A voter
    /// that is slow or lags counts towards that quorum, because it still stores writes.
    pub fn quorum_needs(&self, id: NodeId) -> bool {
        let (own, others): (Vec<_>, Vec<_>) = self.voters().into_iter().partition(|v| *v == id);
        let stores = |id: &&NodeId| {
            matches!(self.server_fault(**id), None | Some(Fault::DiskSlow | Fault::Lagging))
        };
        !own.is_empty() && 2 * others.iter().filter(stores).count() <= others.len()
    }

    /// The addresses of the voters that have not left. Empty until they are known.
    pub fn peers(&self) -> Vec<SocketAddr> {
        let quorum = self.members.bootstrap.quorum.as_ref();
        let first = |id| quorum?.voters.iter().find(|v| v.id == id).map(|v| v.addr);
        let address = |id: NodeId| match self.by_id(id) {
            Some(m) if m.status == Status::Left => None,
            Some(m) => Self::server_addr(m).or_else(|| first(id)),
            None => first(id),
        };
        self.voters().into_iter().filter_map(address).collect()
    }

    /// The current RPC address of an initial voter, which may have changed since the bootstrap.
    pub fn voter_addr(&self, voter: &QuorumVoter) -> SocketAddr {
        self.by_id(voter.id).and_then(Self::server_addr).unwrap_or(voter.addr)
    }
}

/// Data about the agent that does not change while it runs.
#[derive(Clone, Debug)]
pub struct AgentInfo {
    /// The version of the build, as in `build=` tags.
    pub version: String,
    /// The revision of the build, or empty.
    pub revision: String,
    /// This agent's name.
    pub name: Name,
    /// This agent's node ID.
    pub id: NodeId,
    /// The datacenter.
    pub label: Label,
    /// Whether traffic between agents is encrypted.
    pub encrypted: bool,
    /// Client or server.
    pub role: Role,
    /// The gossip address that other members use.
    pub advertise: SocketAddr,
    /// The DNS domain, in lower case and without dots at the ends.
    pub domain: String,
    /// A second DNS domain.
    pub alt_domain: Option<String>,
    /// Whether answers from other datacenters have WAN addresses (`translate_wan_addrs`).
    pub translates: bool,
    /// The DNS addresses in use.
    pub dns_addrs: Vec<SocketAddr>,
    /// The HTTP addresses in use.
    pub http_addrs: Vec<SocketAddr>,
    /// The HTTPS addresses in use.
    pub https_addrs: Vec<SocketAddr>,
    /// The Unix sockets on which HTTP listens.
    pub http_sockets: Vec<PathBuf>,
    /// The addresses of the agent's gRPC port, to which proxies connect.
    pub grpc: GrpcInfo,
}

/// The addresses of an agent's gRPC port, to which proxies connect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GrpcInfo {
    /// The addresses without TLS.
    pub addrs: Vec<SocketAddr>,
    /// The addresses with TLS.
    pub tls_addrs: Vec<SocketAddr>,
    /// The Unix sockets.
    pub sockets: Vec<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{Pairs, Record, Version};

    fn member(id: u8, name_epoch: u32, status: Status) -> Member {
        let record = Record {
            id: NodeId::from_bytes([id; 16]),
            version: Version::default(),
            name: Name::new("twin").unwrap(),
            addr: ([127, 0, 0, id], 8301).into(),
            role: Role::Client,
            protocol: (1, 1),
            tags: Pairs::default(),
            meta: Pairs::default(),
            name_epoch,
        };
        Member::new(Arc::new(record), status)
    }

    #[test]
    fn a_tag_does_not_take_the_address_of_a_live_member() {
        let tags = Pairs::new([(version_tag(true), "127.0.0.5")]).unwrap();
        let claiming = Record { tags, ..Record::clone(&member(2, 0, Status::Alive).record) };
        let claiming = Member::new(Arc::new(claiming), Status::Alive);
        for (status, expected) in [(Status::Alive, 5), (Status::Left, 2)] {
            let members = vec![claiming.clone(), member(5, 0, status)];
            let view = View::new(1, claiming.record.id, Label::new("dc1").unwrap(), members);
            let found = view.by_ip([127, 0, 0, 5].into()).unwrap();
            assert_eq!(found.record.id, NodeId::from_bytes([expected; 16]));
        }
    }

    #[test]
    fn a_name_belongs_to_the_live_member_that_has_used_it_for_longest() {
        let found = |members: &[Member]| {
            let id = NodeId::from_bytes([9; 16]);
            let view = View::new(1, id, Label::new("dc1").unwrap(), members.to_vec());
            view.by_name("TWIN").map(|m| m.record.addr.ip().to_string())
        };
        let first = member(5, 0, Status::Alive);
        let later = member(2, 1, Status::Alive);
        assert_eq!(found(&[first.clone(), later.clone()]).as_deref(), Some("127.0.0.5"));
        assert_eq!(found(&[later.clone(), first]).as_deref(), Some("127.0.0.5"));
        let gone = member(5, 0, Status::Failed);
        assert_eq!(found(&[gone, later]).as_deref(), Some("127.0.0.2"));
        let equals = [member(5, 0, Status::Alive), member(4, 0, Status::Alive)];
        assert_eq!(found(&equals).as_deref(), Some("127.0.0.4"));
    }
}
