//! What gossip knows of the servers: who leads, who votes, and why there may be no quorum.

use std::collections::BTreeMap;

use quorate_core::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::{
    access::Switch,
    encoding::{decode_start, encode},
    replica::{Presence, Verdict},
};

/// The Raft status that a server announces to all agents through gossip.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lead {
    /// The server's Raft term. If two servers claim to lead, agents believe the one with the higher
    /// term. 0: the server has no Raft data.
    pub term: u64,
    /// Whether the server is the leader and answers requests.
    pub is_serving: bool,
    /// The servers that vote.
    pub voters: Vec<NodeId>,
    /// The cluster to which the server's data belongs. `None` from version 0.2.0, which lacks the
    /// field.
    #[serde(skip)]
    pub cluster: Option<ClusterId>,
    /// Whether the server cannot write to its disk.
    #[serde(skip)]
    pub disk_failed: bool,
    /// Whether access control is on.
    #[serde(skip)]
    pub is_controlled: bool,
    /// The ACL settings in the server's configuration. The leader applies the strictest of all
    /// servers.
    #[serde(skip)]
    pub wanted: Option<Switch>,
    /// The shortest session TTL that the server accepts, in milliseconds. `None` from older
    /// versions, which lack the field.
    #[serde(skip)]
    pub shortest_ttl_ms: Option<u64>,
}

/// The Raft status that each server has announced through gossip, by node ID.
pub type Leads = BTreeMap<NodeId, Lead>;

/// The gossiped Raft statuses of the servers of the cluster `own`. A server with the data of
/// another cluster may join by mistake, and must not be taken for the leader.
fn of_cluster(
    leads: &Leads,
    own: Option<ClusterId>,
) -> impl Iterator<Item = (NodeId, &Lead)> + Clone {
    let is_own = move |lead: &Lead| lead.cluster.is_none() || lead.cluster == own;
    let has_own = own.is_some() && leads.values().any(|lead| lead.term > 0 && lead.cluster == own);
    leads.iter().filter(move |(_, lead)| !has_own || is_own(lead)).map(|(id, lead)| (*id, lead))
}

/// The live leader with the highest term, and the Raft status that it has gossiped. `own` is this
/// agent's cluster.
pub fn leader(
    leads: &Leads,
    own: Option<ClusterId>,
    is_alive: impl Fn(NodeId) -> bool,
) -> Option<(NodeId, &Lead)> {
    let living = of_cluster(leads, own).filter(|(id, lead)| lead.is_serving && is_alive(*id));
    living.max_by_key(|(_, lead)| lead.term)
}

/// The Raft voters according to gossip. Like [`current_voters`], but treats all servers as alive.
pub fn voters(
    leads: &Leads,
    own: Option<ClusterId>,
    first: impl Iterator<Item = NodeId>,
) -> Vec<NodeId> {
    current_voters(leads, own, first, |_| true)
}

/// The voters in the gossiped Raft status with the highest term, or the initial voters `first` if
/// no server has gossiped one. Among followers of one term, a live one is preferred, because a
/// failed one may have missed the last configuration change.
pub fn current_voters(
    leads: &Leads,
    own: Option<ClusterId>,
    first: impl Iterator<Item = NodeId>,
    is_alive: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let newest =
        of_cluster(leads, own).max_by_key(|(id, lead)| (lead.term, lead.is_serving, is_alive(*id)));
    newest.map_or_else(|| first.collect(), |(_, lead)| lead.voters.clone())
}

/// Whether the other servers still list the leaving server `node` as a voter. It may learn of its
/// removal before they do, and if it stopped then, they could wait for its vote forever. If none of
/// them is alive, the voter lists of the failed ones are used, because those may come back.
pub fn is_counted(
    leads: &Leads,
    own: Option<ClusterId>,
    node: NodeId,
    presence: impl Fn(NodeId) -> Presence,
) -> bool {
    let is_other = |id| id != node && presence(id) != Presence::Left;
    let others = of_cluster(leads, own).filter(|(id, _)| is_other(*id));
    let is_alive = |id| presence(id) == Presence::Alive;
    let newest = others.max_by_key(|(id, lead)| (is_alive(*id), lead.term, lead.is_serving));
    newest.is_some_and(|(_, lead)| lead.voters.contains(&node))
}

/// A server as gossip sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// Whether the server is alive, has failed or has left.
    pub presence: Presence,
    /// Whether the server is alive, but about to leave.
    pub is_leaving: bool,
    /// Whether the member still runs as a server. A voter may have restarted as a client agent.
    pub is_server: bool,
    /// The newest protocol version that the server supports.
    pub protocol: u8,
}

impl Lead {
    /// Encodes this Raft status as the body of a gossiped catalog record.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = encode(self);
        if let Some(cluster) = self.cluster {
            bytes.extend(encode(&(cluster, self.disk_failed, self.is_controlled, self.wanted)));
            bytes.extend(self.shortest_ttl_ms.iter().flat_map(encode));
        }
        bytes
    }

    /// Like [`Lead::encode`], followed by a leader's verdict on the servers' health.
    pub fn encode_with(&self, verdict: Option<&Verdict>) -> Vec<u8> {
        let mut bytes = self.encode();
        // Fields are known only by their position, so none before the verdict may be missing.
        if self.cluster.is_some() && self.shortest_ttl_ms.is_some() {
            bytes.extend(verdict.into_iter().flat_map(Verdict::encode));
        }
        bytes
    }

    /// Decodes a gossiped Raft status, as written by [`Lead::encode`]. `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<Self> {
        Self::decode_with_verdict(body).map(|(lead, _)| lead)
    }

    /// Decodes what [`Lead::encode_with`] has written. `None` if it is malformed. There is no
    /// verdict from a follower, or from a leader of version 0.7 or older.
    pub fn decode_with_verdict(body: &[u8]) -> Option<(Self, Option<Verdict>)> {
        let (lead, rest) = decode_start::<Self>(body)?;
        type More = (ClusterId, bool, bool, Option<Switch>);
        let Some((more, rest)) = decode_start::<More>(rest) else { return Some((lead, None)) };
        let (cluster, disk_failed, is_controlled, wanted) = more;
        let (shortest_ttl_ms, rest) = decode_start::<u64>(rest).unzip();
        let cluster = Some(cluster);
        let lead = Self { cluster, disk_failed, is_controlled, wanted, shortest_ttl_ms, ..lead };
        Some((lead, rest.and_then(Verdict::decode)))
    }
}

/// What gossip knows about the servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// This server.
    pub local: NodeId,
    /// The cluster and its initial voters, once they are known.
    pub first: Option<(ClusterId, Vec<NodeId>)>,
    /// Whether this server is one of the initial voters.
    pub is_first: bool,
    /// Number of servers that are missing before the initial voters can be chosen.
    pub missing: usize,
    /// All servers and voters, including this server.
    pub all: BTreeMap<NodeId, Member>,
    /// The Raft status that each server has announced.
    pub leads: Leads,
}

/// Why no leader can be elected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// No server is alive.
    NoServer,
    /// This number of servers is missing before the initial voters can be chosen.
    Incomplete(usize),
    /// There is no quorum, because at least half of the voters are down or have lost their data.
    Majority {
        /// Number of voters.
        voters: usize,
        /// The voters that are alive and have data.
        whole: Vec<NodeId>,
        /// Servers that are alive, and have lost their data.
        empty: Vec<NodeId>,
        /// The voters that are not alive.
        down: Vec<NodeId>,
    },
}

impl Members {
    /// The view of the server `local` before gossip has found any member.
    pub const fn new(local: NodeId) -> Self {
        Self {
            local,
            first: None,
            is_first: false,
            missing: 0,
            all: BTreeMap::new(),
            leads: BTreeMap::new(),
        }
    }

    /// Whether a server leads.
    pub fn has_leader(&self) -> bool {
        self.leader().is_some()
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        leader(&self.leads, self.cluster(), |id| self.is_alive(id)).map(|(id, _)| id)
    }

    /// The other servers that may have Raft data of this cluster: their gossiped status says so, or
    /// they failed before gossiping one. If `is_early`, live servers without a status count too,
    /// because they may still be reading their files.
    pub(super) fn others_with_data(&self, is_early: bool) -> Vec<NodeId> {
        let has_data = |id, m: &Member| match self.leads.get(id) {
            Some(lead) => {
                lead.term > 0 && (lead.cluster.is_none() || lead.cluster == self.cluster())
            }
            None => is_early || m.presence == Presence::Failed,
        };
        let servers = self.all.iter().filter(|(_, m)| m.is_server && m.presence != Presence::Left);
        servers.filter(|(id, m)| **id != self.local && has_data(id, m)).map(|(id, _)| *id).collect()
    }

    fn is_alive(&self, id: NodeId) -> bool {
        self.all.get(&id).is_some_and(|m| m.presence == Presence::Alive && !m.is_leaving)
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.first.as_ref().map(|(cluster, _)| *cluster)
    }

    fn voters(&self) -> Vec<NodeId> {
        let first = self.first.iter().flat_map(|(_, voters)| voters.iter().copied());
        current_voters(&self.leads, self.cluster(), first, |id| self.is_alive(id))
    }

    fn living(&self) -> impl Iterator<Item = NodeId> {
        self.all.iter().filter(|(id, m)| m.is_server && self.is_alive(**id)).map(|(id, _)| *id)
    }

    /// Why no leader can be elected, or `None` if gossip shows nothing that prevents an election.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let voters = self.voters();
        if voters.is_empty() {
            return match self.living().count() {
                0 => Some(Obstacle::NoServer),
                _ if self.missing > 0 => Some(Obstacle::Incomplete(self.missing)),
                _ => None,
            };
        }
        let is_empty = |id: &NodeId| self.leads.get(id).is_some_and(|lead| lead.term == 0);
        let known: Vec<NodeId> =
            voters.iter().copied().filter(|id| self.all.contains_key(id)).collect();
        let (alive, down): (Vec<_>, Vec<_>) = known.iter().partition(|id| self.is_alive(**id));
        let (mut empty, whole): (Vec<_>, Vec<_>) = alive.into_iter().partition(is_empty);
        // A voter that gossip does not know may just not have started yet. But it counts as lost if
        // there is a live non-voter without Raft data, which may be the same host: an agent that
        // loses its data directory returns with a new node ID.
        let others = self.living().filter(|id| !voters.contains(id) && is_empty(id));
        empty.extend(others.take(voters.len() - known.len()));
        let lost = down.len() + empty.len();
        let is_enough = 2 * (voters.len() - lost) > voters.len();
        if is_enough {
            return None;
        }
        Some(Obstacle::Majority { voters: voters.len(), whole, empty, down })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lead(term: u64, cluster: Option<u8>) -> Lead {
        let cluster = cluster.map(|n| ClusterId::from_random([n; 16]));
        Lead { term, is_serving: true, cluster, ..Lead::default() }
    }

    #[test]
    fn a_server_of_another_cluster_does_not_lead() {
        let [one, stray, old] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 16]));
        let own = lead(0, Some(1)).cluster;
        let mut leads = Leads::from([(one, lead(5, Some(1))), (stray, lead(9, Some(2)))]);
        let leads_it = |leads: &Leads, own, down| leader(leads, own, |id| id != down).map(|l| l.0);
        assert_eq!(leads_it(&leads, own, old), Some(one));
        // The server of the other cluster is not taken for the leader, even while the real leader
        // is down.
        assert_eq!(leads_it(&leads, own, one), None);
        // The cluster is not compared if the agent knows none yet, or a server (0.2.0) names none.
        assert_eq!(leads_it(&leads, None, old), Some(stray));
        leads.insert(old, lead(7, None));
        assert_eq!(leads_it(&leads, own, stray), Some(old));
    }

    #[test]
    fn a_server_that_leaves_waits_for_a_failed_one_only_if_no_other_is_alive() {
        let [own, failed, other] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 16]));
        let says = |term, voters: &[NodeId]| Lead { voters: voters.to_vec(), ..lead(term, None) };
        let leads = Leads::from([(failed, says(3, &[own, failed])), (other, says(2, &[other]))]);
        let counts = |of_failed, of_other| {
            is_counted(&leads, None, own, |id| if id == failed { of_failed } else { of_other })
        };
        assert!(counts(Presence::Failed, Presence::Left));
        assert!(!counts(Presence::Failed, Presence::Alive));
        assert!(!counts(Presence::Left, Presence::Left));
    }

    #[test]
    fn quorum_is_lost_if_the_second_voter_fails_before_it_announces_its_promotion() {
        for ids in [[1, 2], [2, 1]] {
            let [own, failed] = ids.map(|n| NodeId::from_bytes([n; 16]));
            let says = |voters| Lead { term: 1, voters, ..Lead::default() };
            let is =
                |presence| Member { presence, is_leaving: false, is_server: true, protocol: 0 };
            let members = Members {
                all: [(own, is(Presence::Alive)), (failed, is(Presence::Failed))].into(),
                leads: [(own, says(vec![own, failed])), (failed, says(vec![own]))].into(),
                ..Members::new(own)
            };
            let expected = Obstacle::Majority {
                voters: 2,
                whole: vec![own],
                empty: Vec::new(),
                down: vec![failed],
            };
            assert_eq!(members.obstacle(), Some(expected));
        }
    }

    #[test]
    fn a_verdict_follows_what_version_0_7_0_reads() {
        let lead = Lead { shortest_ttl_ms: Some(1000), ..lead(5, Some(1)) };
        let slow = (NodeId::from_bytes([2; 16]), crate::replica::Fault::DiskSlow);
        for verdict in [None, Some(Verdict::default()), Some(Verdict::from_iter([slow]))] {
            let body = lead.encode_with(verdict.as_ref());
            assert!(body.starts_with(&lead.encode()));
            assert_eq!(Lead::decode_with_verdict(&body), Some((lead.clone(), verdict)));
        }
    }

    #[test]
    fn version_0_2_0_reads_a_lead_and_is_read() {
        let wanted = Some(Switch { is_on: true, denies: true, lists_need_rule: false });
        let old = Lead { wanted, disk_failed: true, is_controlled: true, ..lead(5, Some(1)) };
        assert_eq!(Lead::decode(&old.encode()), Some(old.clone()));
        let new = Lead { shortest_ttl_ms: Some(1000), ..old };
        assert_eq!(Lead::decode(&new.encode()), Some(new.clone()));
        let (old, _) = decode_start::<Lead>(&new.encode()).unwrap();
        assert_eq!(old, lead(5, None));
        assert_eq!(Lead::decode(&old.encode()), Some(old));
    }
}
