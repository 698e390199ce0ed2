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

/// The file for agent tokens that were set over HTTP.
const TOKENS_FILE: &str = "acl-tokens.json";

/// What the configuration says about access control.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct AccessConfig {
    /// Whether ACLs are enabled. With `None`, the agent follows its cluster. A server with a value
    /// imposes it on the cluster when it leads.
    pub switch: Option<Switch>,
    /// Whether services may connect if no intention matches (`default_intention_policy`). With
    /// `None`, the default ACL policy decides.
    pub connections: Option<bool>,
    /// The datacenter that owns the global tokens (`primary_datacenter`). `None`: this datacenter.
    pub primary: Option<String>,
    /// The secret of the initial management token, which the servers create.
    pub management: Option<String>,
    /// The tokens of this agent.
    pub tokens: AgentTokens,
    /// Whether tokens that were set over HTTP are saved to disk. Saved tokens override `tokens`.
    pub keeps_tokens: bool,
}

impl AccessConfig {
    /// Loads the tokens that were saved in the data directory `dir`, if they count.
    pub(super) fn kept_tokens(&self, dir: Option<&Path>) -> AgentTokens {
        match dir {
            Some(dir) if self.keeps_tokens => AgentTokens::kept(dir),
            _ => AgentTokens::default(),
        }
    }
}

/// The secrets that an agent uses itself.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentTokens {
    /// The token for requests that carry none, and for DNS if `dns` is not set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default: Option<String>,
    /// The token for DNS queries.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<String>,
    /// The recovery token, which gives access to this agent even while no server can be reached.
    #[serde(rename = "agent_recovery", skip_serializing_if = "Option::is_none")]
    pub recovery: Option<String>,
    /// The token with which a secondary datacenter replicates ACLs from the primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication: Option<String>,
}

impl AgentTokens {
    /// Loads the agent tokens that were set over HTTP in an earlier run.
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

    /// Saves the agent tokens that were set over HTTP.
    pub(super) fn save(&self, dir: &Path) -> Result<(), PersistError> {
        replace_file_with(dir, TOKENS_FILE, true, |file| write_json(file, self))
    }

    /// Takes those tokens from `after` that differ from `before`.
    pub(super) fn apply_changes(&mut self, before: Self, after: Self) {
        for (token, before, after) in [
            (&mut self.default, before.default, after.default),
            (&mut self.dns, before.dns, after.dns),
            (&mut self.recovery, before.recovery, after.recovery),
            (&mut self.replication, before.replication, after.replication),
        ] {
            if before != after {
                *token = after;
            }
        }
    }

    /// Fills each unset token from `other`.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            default: self.default.or(other.default),
            dns: self.dns.or(other.dns),
            recovery: self.recovery.or(other.recovery),
            replication: self.replication.or(other.replication),
        }
    }
}

// `Debug` shows only `switch`, so that no secret reaches a log.
store::shows!(AccessConfig { switch });
