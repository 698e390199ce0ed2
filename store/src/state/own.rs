//! Keys, and those of what the cluster keeps for itself.

use std::sync::Arc;

use serde_json::Value;

use crate::versions::{FORWARDING, IMPORTS, NAMES, OWN, RELEASED};

/// The name of a value. Slashes have no meaning here.
pub type Key = Arc<str>;

/// Those of tokens and all else about access begin with this, and those of prepared queries.
pub(crate) const ACL_PREFIX: &str = "acl/";
/// The marks of what another datacenter has said about single tokens begin with this.
pub(crate) const REPLICATED_PREFIX: &str = "acl-copied/";
/// The pairs of services that were seen begin with this.
pub(crate) const PAIRS: &str = "acl/pair/";
/// The CAs of agents begin with this. The rest of a name is the time at which the CA came into the
/// log, in seconds since 1970.
pub const AGENT_CAS: &str = "authority/";
/// The keys of the records of enrolled hosts begin with this.
pub const HOSTS: &str = "acl/host/";
/// Says whether access is controlled. Its flags are a random number that names the log.
pub(crate) const SWITCH: &str = "acl/switch/";
/// Says that the first token was created.
pub(crate) const FIRST: &str = "acl-first";
/// The anchors of sessions begin with this.
pub(super) const ANCHORS: &str = "session/";
/// Has the number above which lock indexes go on after a loss of data.
pub(super) const LOCK_FLOOR: &str = "lock-floor";

/// Rules and CAs for connections between services begin with one of these.
const CONNECTIONS: [&str; 6] =
    ["acl/intention/", "acl/authority/", "acl/ca/", "acl/config/", "acl/acme/", "acl/address/"];

/// The first protocol version whose servers tell agents about an entry.
pub(super) fn since(key: &str) -> u8 {
    if key.starts_with(super::migration::PREFIX) {
        return IMPORTS;
    }
    if key == LOCK_FLOOR {
        return FORWARDING;
    }
    let is_new = CONNECTIONS.iter().any(|start| key.starts_with(start)) || key.starts_with(PAIRS);
    if is_new { NAMES } else { OWN }
}

/// A protocol version that every server needs for the entries. An older one has stopped at them.
/// `has`: whether the key of an entry begins like this.
pub(crate) fn needed_version(has: impl Fn(&str) -> bool) -> u8 {
    let starts = CONNECTIONS.into_iter().chain(["", PAIRS, LOCK_FLOOR]);
    starts.filter(|start| has(start)).map(since).max().unwrap_or(RELEASED)
}

/// The ID of the policy `builtin/global-read-only`.
pub(crate) const READ_ONLY: &str = "00000000-0000-0000-0000-000000000002";

/// Whether a record grants that policy or a templated one. Version 0.4 would drop them.
pub(super) fn has_builtin_grants(key: &str, value: &[u8]) -> bool {
    let is_candidate = |text: &str| text.contains("template") || text.contains(READ_ONLY);
    if !["acl/token/", "acl/role/", "acl/binding/"].iter().any(|kind| key.starts_with(kind))
        || !std::str::from_utf8(value).is_ok_and(is_candidate)
    {
        return false;
    }
    let record: Value = serde_json::from_slice(value).unwrap_or_default();
    record["templates"].is_array()
        || record["kind"] == "templated-policy"
        || record["policies"].as_array().is_some_and(|ids| ids.iter().any(|id| id == READ_ONLY))
}

/// The name of an entry, such as `acl/policy/ID`.
pub(crate) fn key(kind: &str, id: &str) -> Key {
    format!("{ACL_PREFIX}{kind}/{id}").into()
}

/// Whether snapshots for clients contain this: everything about access, except whether it is
/// controlled. Servers have that in their configuration. What proxies have seen stays true after a
/// restore, so it is left out, too. So are invitations: a used or revoked one must not come back.
pub(super) fn is_saved(key: &str) -> bool {
    let kind = key.strip_prefix(ACL_PREFIX).filter(|_| !key.starts_with(PAIRS));
    key == FIRST
        || key.starts_with(REPLICATED_PREFIX)
        || kind.is_some_and(|kind| !kind.starts_with("switch/") && !kind.starts_with("invitation/"))
}
