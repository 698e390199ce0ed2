//! Tokens, policies and roles as the log has them, in JSON. Newer versions may add fields.

use quorate_core::signed::{PublicKey, SecretKey};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{
    rules::Rules,
    templates::{self, TemplatedPolicy, Variables},
};
use crate::{
    authority::Root,
    debug::shows,
    encoding::{hex, to_json},
    intentions::Intention,
    prepared::Prepared,
    state::{
        Entry, content,
        own::{ACL_PREFIX, READ_ONLY},
    },
    text::SyntaxError,
};

/// The ID of the built-in policy `global-management`, which allows everything.
pub(crate) const MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";
/// What Consul before version 1.4 called a token that may do everything.
pub(crate) const OLD_MANAGEMENT: &str = "management";
/// The accessor of the anonymous token, which applies to requests without a token. It always
/// exists.
pub(crate) const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";

/// The rules of the policy that allows everything.
pub(crate) const ALL_RULES: &str = r#"acl = "write"
keyring = "write"
operator = "write"
agent_prefix "" { policy = "write" }
event_prefix "" { policy = "write" }
key_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
query_prefix "" { policy = "write" }
service_prefix "" { policy = "write" intentions = "write" }
session_prefix "" { policy = "write" }"#;

/// Whether access control is on, and what it allows by default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Switch {
    /// Whether ACLs are enabled.
    pub is_on: bool,
    /// Whether an access that no rule matches is denied (`default_policy = "deny"`).
    pub denies: bool,
    /// Whether listing keys needs a rule (`enable_key_list_policy`).
    pub lists_need_rule: bool,
}

/// A service identity, which grants the standard ACL permissions for running the named service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ServiceIdentity {
    pub(crate) service_name: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) datacenters: Vec<String>,
}

/// A node identity, which grants the standard ACL permissions for the agent of the named node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NodeIdentity {
    pub(crate) node_name: String,
    pub(crate) datacenter: String,
}

/// What a token or a role may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Grants {
    /// IDs of policies.
    pub(crate) policies: Vec<String>,
    pub(crate) services: Vec<ServiceIdentity>,
    pub(crate) nodes: Vec<NodeIdentity>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) templates: Vec<TemplatedPolicy>,
}

impl Grants {
    pub(crate) fn only(policy: &str) -> Self {
        Self { policies: vec![policy.into()], ..Self::default() }
    }

    pub(crate) fn reads_metrics(&self) -> bool {
        self.templates.iter().any(|policy| policy.template_name == templates::METRICS)
    }

    fn exceeds_metrics(&self) -> bool {
        !self.policies.is_empty()
            || self.as_templates().any(|policy| policy.template_name != templates::METRICS)
    }

    /// The templated policies, and the identities as templated policies that grant the same.
    pub(crate) fn as_templates(&self) -> impl Iterator<Item = TemplatedPolicy> {
        let policy = |template: &str, name: &str, datacenters| TemplatedPolicy {
            template_name: template.into(),
            template_variables: Some(Variables { name: name.into() }),
            datacenters,
        };
        let services = self.services.iter().map(move |service| {
            policy(templates::SERVICE, &service.service_name, service.datacenters.clone())
        });
        let nodes = self.nodes.iter().map(move |node| {
            policy(templates::NODE, &node.node_name, vec![node.datacenter.clone()])
        });
        services.chain(nodes).chain(self.templates.iter().cloned())
    }
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Token {
    pub(crate) accessor: String,
    /// The secret ID. It is empty in the replicas of agents.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) secret: String,
    /// SHA-256 of the secret, in hexadecimal digits. Only agents have it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) hash: String,
    /// The public [`scrape_key`] of a token with `builtin/metrics`. Only agents have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scrape_key: Option<PublicKey>,
    /// A label for people. Several tokens can have the same name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    pub(crate) description: String,
    #[serde(flatten)]
    pub(crate) grants: Grants,
    /// IDs of roles.
    pub(crate) roles: Vec<String>,
    pub(crate) is_local: bool,
    /// The auth method that has created the token in a login, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) method: String,
    /// The type of a legacy token (Consul before 1.4): `client` or `management`. Otherwise empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) kind: String,
    /// The embedded rules of a legacy token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) rules: String,
    /// When the token was created, in milliseconds since 1970.
    pub(crate) created: u64,
    /// When the token expires, in milliseconds since 1970. `None`: never.
    pub(crate) expires: Option<u64>,
    /// The time zone in which `expires` was written, in minutes east of UTC. Reads use it, because
    /// Terraform replaces a token whose expiration time comes back as another text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires_zone: Option<i16>,
}

// `Debug` omits the secret.
shows!(Token { accessor });

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Policy {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) description: String,
    /// The rules that are enforced, written so that agents of all versions parse them identically.
    pub(crate) rules: String,
    /// The rules as the client wrote them, if they differ from `rules`. Reads return this text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) written: Option<String>,
    /// The datacenters in which the policy applies. Empty: all of them.
    pub(crate) datacenters: Vec<String>,
}

impl Policy {
    /// The policy `builtin/global-read-only`. It always exists, without being stored in the Raft
    /// log.
    pub(crate) fn read_only() -> Self {
        Self {
            id: READ_ONLY.into(),
            name: "builtin/global-read-only".into(),
            description: "Builtin Policy that grants read access to everything".into(),
            rules: ALL_RULES.replace("write", "read") + "\nmesh = \"read\"",
            ..Self::default()
        }
    }

    /// The rules as clients see them.
    pub(crate) fn text(&self) -> &str {
        self.written.as_ref().unwrap_or(&self.rules)
    }

    /// Sets the rules to a text that a client has written. If the parser for stored policies would
    /// read the text differently, `rules` gets a normalized form and `written` keeps the original.
    pub(crate) fn set_text(&mut self, text: &str) -> Result<(), SyntaxError> {
        let meant = Rules::parse_written(text)?;
        if Rules::parse(text).is_ok_and(|stored| stored == meant) {
            self.rules = text.into();
            self.written = None;
        } else {
            self.rules = meant.text();
            self.written = Some(text.into());
        }
        Ok(())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Role {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) description: String,
    #[serde(flatten)]
    pub(crate) grants: Grants,
}

/// The SHA-256 hash of a secret, in hexadecimal. Tokens are looked up by it.
pub(crate) fn hash(secret: &str) -> String {
    hex(&Sha256::digest(secret))
}

/// Whether two secrets are equal. It compares their hashes, so that its duration does not reveal
/// how much of a guess is right.
#[doc(hidden)]
pub fn same_secret(one: &str, other: &str) -> bool {
    Sha256::digest(one) == Sha256::digest(other)
}

/// The key with which an agent proves to another one that it has a token's secret. It does not
/// follow from the hash of that secret, which every agent has.
#[doc(hidden)]
pub fn scrape_key(secret: &str) -> SecretKey {
    let seed = Sha256::new_with_prefix("quorate scrape key").chain_update(secret).finalize();
    SecretKey::from_seed(seed.into())
}

/// Whether a text has the form of a UUID.
pub fn is_uuid(text: &str) -> bool {
    let is_dash = |at| matches!(at, 8 | 13 | 18 | 23);
    let mut bytes = text.bytes().enumerate();
    text.len() == 36
        && bytes.all(|(at, b)| if is_dash(at) { b == b'-' } else { b.is_ascii_hexdigit() })
}

impl Token {
    pub(crate) fn is_expired(&self, now: u64) -> bool {
        self.expires.is_some_and(|end| end <= now)
    }

    /// Whether the token is neither that of a host, nor the anonymous one.
    pub(crate) fn is_for_programs(&self) -> bool {
        self.accessor != ANONYMOUS && !self.grants.policies.contains(&self.accessor)
    }

    /// The token as agents get it, with a hash instead of the secret. A secret that is not a UUID
    /// could be guessed from its hash, so agents get neither, and have to ask a server.
    fn for_agents(self, role: impl Fn(&str) -> Option<Role>) -> Self {
        let scrape_key = self.has_scrape_key(role).then(|| scrape_key(&self.secret).public());
        let hash = if is_uuid(&self.secret) { hash(&self.secret) } else { String::new() };
        Self { secret: String::new(), hash, scrape_key, ..self }
    }

    /// Whether agents get the public [`scrape_key`], which is too slow to derive for all tokens.
    /// A secret that is not a UUID could be guessed from that key, so it must open nothing else.
    fn has_scrape_key(&self, role: impl Fn(&str) -> Option<Role>) -> bool {
        let roles = Vec::from_iter(self.roles.iter().filter_map(|id| role(id)));
        let all = || roles.iter().map(|role| &role.grants).chain([&self.grants]);
        if !all().any(Grants::reads_metrics) {
            return false;
        }
        is_uuid(&self.secret) || self.rules.is_empty() && !all().any(Grants::exceeds_metrics)
    }
}

/// A record as agents get it, without secrets and private keys. Empty if agents do not need the
/// record. `role` finds a role by its ID, and `accessor` returns the accessor ID for a token's
/// secret.
pub(crate) fn for_agents(
    key: &str,
    entry: &Entry,
    role: impl Fn(&str) -> Option<Role>,
    accessor: impl Fn(&str) -> Option<String>,
) -> Vec<u8> {
    let kind = key.strip_prefix(ACL_PREFIX).and_then(|rest| rest.split('/').next());
    match kind {
        Some("token") => to_json(&content::<Token>(entry).for_agents(role)),
        Some("query") => {
            let mut query: Prepared = content(entry);
            if !query.token.is_empty() {
                // If the token no longer exists, use an accessor that resolves to no permissions.
                query.token = accessor(&query.token).unwrap_or_else(|| "unknown".into());
            }
            to_json(&query)
        }
        Some("intention") => {
            let Entry { create_index, modify_index, .. } = *entry;
            to_json(&Intention { create_index, modify_index, ..content(entry) })
        }
        Some("authority") => {
            let root = content::<Root>(entry);
            let certificate = crate::authority::without_private_keys(&root.certificate);
            let index = Some(entry.create_index);
            to_json(&Root { certificate, key: String::new(), index, ..root })
        }
        Some("switch" | "policy" | "role" | "acme" | "address" | "config" | "pair" | "rekeyed") => {
            entry.value.to_vec()
        }
        _ => Vec::new(),
    }
}
