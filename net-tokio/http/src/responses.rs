//! The responses that the CLI reads, too. It also asks older agents, so a new field needs a
//! default.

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
