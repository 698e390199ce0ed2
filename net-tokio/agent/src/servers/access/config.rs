//! What the configuration says about access control, and the tokens of this agent.

use std::path::Path;

use quorate_base::persist::{
    PersistError,
    checksum::{from_json, write_json},
    replace_file_with,
};
use quorate_host::fs;
use serde::{Deserialize, Serialize};
use store::access::Switch;

/// The tokens that were set over HTTP.
const TOKENS_FILE: &str = "acl-tokens.json";

/// What the configuration says about access control.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AccessConfig {
    /// Whether it is on. `None`: the agent follows its cluster. A server with a value decides for
    /// the cluster when it leads.
    pub switch: Option<Switch>,
    /// Whether services may connect without a rule (`default_intention_policy`). `None`: what
    /// access control allows by default.
    pub connections: Option<bool>,
    /// The datacenter that keeps the tokens of all (`primary_datacenter`). `None`: this one.
    pub primary: Option<String>,
    /// The secret of a token that may do everything. Servers create it.
    pub management: Option<String>,
    /// The tokens of this agent.
    pub tokens: AgentTokens,
    /// Whether tokens that were set over HTTP are kept on disk. They count before those above.
    pub keeps_tokens: bool,
}

/// The secrets that an agent uses itself.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentTokens {
    /// For requests without a token, and for DNS if that has none of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
    /// For DNS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<String>,
    /// Controls this agent while no server can be reached.
    #[serde(rename = "agent_recovery", skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
    /// Copies tokens from the datacenter that keeps them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<String>,
}

impl AgentTokens {
    /// Those that were set over HTTP.
    pub(super) fn kept(dir: &Path) -> Self {
        let path = dir.join(TOKENS_FILE);
        fs::read(&path).and_then(|bytes| from_json(&bytes)).unwrap_or_else(|e| {
            if e.kind() != std::io::ErrorKind::NotFound {
                let path = path.display();
                tracing::warn!(%path, error = %e, "tokens not read: {path}: {e}; set them again");
            }
            Self::default()
        })
    }

    /// Writes those that were set over HTTP.
    pub(super) fn save(&self, dir: &Path) -> Result<(), PersistError> {
        replace_file_with(dir, TOKENS_FILE, true, |file| write_json(file, self))
    }

    /// These tokens, and the other ones where there are none.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            default: self.default.or(other.default),
            dns: self.dns.or(other.dns),
            recovery: self.recovery.or(other.recovery),
            replication: self.replication.or(other.replication),
        }
    }
}

// Without the secrets.
store::shows!(AccessConfig { switch });
