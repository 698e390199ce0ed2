//! JSON responses whose types the CLI shares. The CLI also talks to older agents, so a new field
//! needs a default.

use std::collections::{BTreeMap, BTreeSet};

pub use quorate_agent::impact::{Change, IntentionEdit};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Server {
    #[serde(rename = "ID")]
    pub id: String,
    pub node: String,
    pub address: String,
    pub leader: bool,
    pub protocol_version: String,
    pub voter: bool,
    /// The last index in the server's Raft log, or 0 if the server did not answer.
    #[serde(default)]
    pub last_index: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Configuration {
    pub servers: Vec<Server>,
    #[serde(default)]
    pub index: u64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Voter {
    #[serde(rename = "ID")]
    pub id: String,
    /// Empty if the voter is not in the member list.
    pub node: String,
    pub address: String,
    pub status: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Bootstrap {
    pub state: String,
    pub expect: u8,
    pub in_contact: Vec<String>,
    pub missing: usize,
    pub awaited: Vec<String>,
    #[serde(rename = "ClusterID")]
    pub cluster_id: String,
    pub voter: bool,
    pub voters: Vec<Voter>,
}

/// The observed mesh connections to and from one service.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Connections {
    /// A short description of the sources that intentions deny for this service.
    pub rules: String,
    pub sources: Vec<Peer>,
    pub destinations: Vec<Peer>,
    /// The services that depend on this one, with direct clients first.
    pub dependents: Vec<Dependent>,
}

/// A source or destination of a service's observed connections.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Peer {
    pub name: String,
    /// When a connection with this peer was last allowed, in seconds since 1970, or 0 for never.
    #[serde(default)]
    pub allowed: u64,
    pub refused: u64,
    /// Whether the current intentions allow the connection.
    pub is_allowed: bool,
    /// Why the connection is denied. Empty if it is allowed, or the caller may not read the
    /// intention.
    pub reason: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Dependent {
    pub name: String,
    /// The next service in the chain of dependencies. Empty if the dependent connects directly.
    pub through: String,
}

/// The response for `intention suggest`: intentions that allow the observed mesh connections and
/// deny the rest.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Suggestion {
    /// Number of observed source and destination pairs on which the suggestion is based.
    pub pairs: usize,
    /// Number of days for which an observed connection is remembered.
    pub days: u64,
    /// The intentions to write, in this order.
    pub rules: Vec<SuggestedIntention>,
    /// The observed pairs that cannot connect once the suggestion is applied.
    pub left_out: Vec<LeftOut>,
    /// Existing intentions that allow more than the observed connections.
    pub wider: Vec<String>,
    /// Why some mesh connections may not have been observed, or empty if all were. If some may be
    /// missing, `rules` omits the final deny-all intention, which could block them.
    pub incomplete: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SuggestedIntention {
    pub source_name: String,
    pub destination_name: String,
    pub action: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LeftOut {
    pub source_name: String,
    pub destination_name: String,
    /// Whether the source had connected to the destination before an intention denied that.
    pub was_allowed: bool,
}

/// A Vivaldi coordinate in seconds.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CoordinateJson {
    pub vec: Vec<f64>,
    pub error: f64,
    pub adjustment: f64,
    pub height: f64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NodeCoordinate {
    pub node: String,
    #[serde(default)]
    pub segment: String,
    pub coord: CoordinateJson,
}

/// An entry of `/v1/quorate/history`: one change in the cluster, such as a failed node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ChangeJson {
    pub time: String,
    /// `node`, `service`, `check`, `event` or `leader`.
    pub kind: String,
    pub node: String,
    pub service: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// The status after the change, such as `failed` or `critical`.
    pub status: String,
    /// The output of the check, or the payload of the event.
    pub output: String,
    /// A human-readable description of the change.
    pub text: String,
}

/// Maps each gossip key, in base64, to the number of members that have it.
pub type Counts = BTreeMap<String, usize>;

/// The gossip keys of one pool.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Pool {
    #[serde(rename = "WAN")]
    pub wan: bool,
    pub datacenter: String,
    pub segment: String,
    /// The error of each member on which the keyring operation has failed.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub messages: BTreeMap<String, String>,
    pub keys: Counts,
    pub primary_keys: Counts,
    pub num_nodes: usize,
}

/// What a problem is about. Problems are listed in the order of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// This agent has no contact with other agents, so its list of problems may be incomplete.
    Agent,
    /// No instance of a service is healthy.
    Service,
    /// A service has disappeared, because the host of its last instance has recently left the
    /// cluster.
    Gone,
    /// The KV store cannot be written.
    Store,
    /// Another datacenter does not answer. Only servers report this problem.
    Datacenter,
    /// A node has failed, or a node-level health check fails.
    Node,
    /// An instance is unhealthy, but its service has others.
    Instance,
    /// This agent cannot renew the certificate of a service.
    Certificate,
    /// A node or instance is in maintenance mode.
    Maintenance,
    /// No problem is visible to the caller, but ACLs hide part of the cluster from its token.
    Hidden,
    /// A kind that a newer agent has sent, and this version does not know.
    #[serde(other)]
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Reason {
    pub text: String,
    /// The number of instances that fail for this reason.
    pub count: usize,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    pub kind: Kind,
    pub status: String,
    /// The service's name. Empty if the problem is about a node.
    pub service: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The node's name. Empty if the problem is about a whole service.
    pub node: String,
    /// The DNS name of the affected service or node.
    pub name: String,
    /// When the problem began, in seconds since 1970, or 0 if unknown.
    pub since: u64,
    /// When a certificate expires, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// Whether the affected instances are on unreachable hosts, but service lookups still return
    /// them when no reachable instance matches.
    #[serde(default, rename = "LastResort", skip_serializing_if = "std::ops::Not::not")]
    pub is_last_resort: bool,
    /// The number of affected instances.
    pub instances: usize,
    /// The services on the node, if the problem is about a node.
    pub services: BTreeSet<String>,
    /// The reasons for the problem, the most frequent first.
    pub reasons: Vec<Reason>,
    /// An event that may have caused the problem.
    pub event: Option<Event>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Event {
    /// When the event happened, in seconds since 1970.
    pub time: u64,
    pub text: String,
}

/// Why an operation of a transaction has failed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ErrorJson {
    pub op_index: u32,
    pub what: String,
}
