//! The responses that the CLI reads, too. It also asks older agents, so a new field needs a
//! default.

use std::collections::{BTreeMap, BTreeSet};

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
    /// The end of its log, or 0 if the server did not answer.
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

/// The connections of a service.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Connections {
    /// Which services may not connect to it, in a few words.
    pub rules: String,
    pub sources: Vec<Peer>,
    pub destinations: Vec<Peer>,
    /// What needs it, the nearest first.
    pub dependents: Vec<Dependent>,
}

/// The other end of a pair.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Peer {
    pub name: String,
    /// See [`store::pairs::Times`].
    #[serde(default)]
    pub allowed: u64,
    pub refused: u64,
    /// Whether the rules allow it now.
    pub is_allowed: bool,
    /// What forbids it. Empty: nothing does, or the caller may not read it.
    pub reason: String,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Dependent {
    pub name: String,
    /// The next service on the way. Empty: it connects directly.
    pub through: String,
}

/// What `intention suggest` shows.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Suggestion {
    /// Number of pairs that it follows from.
    pub pairs: usize,
    /// Number of days for which pairs are kept.
    pub days: u64,
    /// The rules to write, in this order.
    pub rules: Vec<SuggestedIntention>,
    /// The pairs that cannot connect afterwards.
    pub left_out: Vec<LeftOut>,
    /// Existing rules that allow more than was seen.
    pub wider: Vec<String>,
    /// Why the rule that forbids the rest is missing: it could end connections. Empty: all pairs
    /// are known.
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
    /// Whether it was allowed before a rule forbade it.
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

/// A change in the history.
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
    /// What has become of it, such as `failed` or `critical`.
    pub status: String,
    /// The output of the check, or the payload of the event.
    pub output: String,
    /// All of that for people.
    pub text: String,
}

/// Keys in base64, with the number of members that have each.
pub type Counts = BTreeMap<String, usize>;

/// The gossip keys of one pool.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Pool {
    #[serde(rename = "WAN")]
    pub wan: bool,
    pub datacenter: String,
    pub segment: String,
    /// The members that failed, and their errors.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub messages: BTreeMap<String, String>,
    pub keys: Counts,
    pub primary_keys: Counts,
    pub num_nodes: usize,
}

/// What a problem is about. They are shown in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// This agent has no contact with others. So it may miss everything below.
    Agent,
    /// No instance of a service is healthy.
    Service,
    /// The host of the last instance of a service has left lately.
    Gone,
    /// Keys cannot be changed.
    Store,
    /// Another datacenter does not answer. Only servers know.
    Datacenter,
    /// A node has failed, or one of its own checks.
    Node,
    /// One of several instances.
    Instance,
    /// This agent cannot renew the certificate of a service.
    Certificate,
    /// Somebody has taken something out of DNS on purpose.
    Maintenance,
    /// Nothing is wrong, but the caller may not see everything.
    Hidden,
    /// Only a newer agent knows it.
    #[serde(other)]
    Unknown,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Reason {
    pub text: String,
    /// Of so many instances.
    pub count: usize,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Problem {
    pub kind: Kind,
    pub status: String,
    /// Empty for a node.
    pub service: String,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Empty for a service.
    pub node: String,
    /// The name in DNS.
    pub name: String,
    /// In seconds since 1970. 0: unknown.
    pub since: u64,
    /// When a certificate expires, in seconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// Whether it is about silent hosts, whose instances lookups return if they find no others.
    #[serde(default, rename = "LastResort", skip_serializing_if = "std::ops::Not::not")]
    pub is_last_resort: bool,
    /// Number of instances that it concerns.
    pub instances: usize,
    /// What a node offers.
    pub services: BTreeSet<String>,
    /// The most frequent one first.
    pub reasons: Vec<Reason>,
    /// What may have caused it.
    pub event: Option<Event>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Event {
    /// In seconds since 1970.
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
