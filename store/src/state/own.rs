//! The type of keys, and the keys of the cluster's internal records.

use std::sync::Arc;

use serde_json::Value;

use crate::versions::{FORWARDING, IMPORTS, NAMES, OWN, RELEASED};

/// The key of a KV entry or an internal record. Keys are flat strings: slashes form no directories.
pub type Key = Arc<str>;

/// The key prefix of ACL records, prepared queries and the records of the service mesh.
pub(crate) const ACL_PREFIX: &str = "acl/";
/// The key prefix of the marks by which a secondary datacenter remembers what it has replicated
/// from the primary.
pub(crate) const REPLICATED_PREFIX: &str = "acl-copied/";
/// The key prefix of the pairs of services that were seen to connect.
pub(crate) const PAIRS: &str = "acl/pair/";
/// The key prefix of the CAs for agents. The rest of a key is the time at which the CA was stored,
/// in seconds since 1970.
pub const AGENT_CAS: &str = "authority/";
/// The keys of the records of enrolled hosts begin with this.
pub const HOSTS: &str = "acl/host/";
/// The key prefix of the revocations of hosts' tokens. The accessor of the token follows.
pub(crate) const REVOKED: &str = "revoked/";
/// The key prefix of the copies of revocations that saved snapshots contain.
pub(crate) const REVOKED_COPIES: &str = "acl/revoked/";
/// The key prefix of the notes on tokens whose hosts have lost their records without a removal.
/// `NODE/ACCESSOR` follows.
pub(crate) const LAPSED_TOKENS: &str = "enrolled/";
/// The key of the record that says whether ACLs are enabled. Its flags hold a random number that
/// identifies the Raft log.
pub(crate) const SWITCH: &str = "acl/switch/";
/// This key exists while host policies are enforced, so that snapshots tell `init -restore`.
pub(crate) const ENFORCED: &str = "acl/enforced/";
/// This key exists in a secure secondary datacenter.
pub(crate) const FEDERATION_LINK: &str = "acl-federation/link";
/// This key exists once the ACL bootstrap is done.
pub(crate) const FIRST: &str = "acl-first";
/// The key prefix of the anchors that tie sessions to hosts. The session ID follows.
pub(super) const ANCHORS: &str = "session/";
/// The key whose flags hold a number that all new lock indexes exceed. It is raised after a loss of
/// data, so that no fencing token repeats.
pub(super) const LOCK_FLOOR: &str = "lock-floor";
/// The ID prefix of the guard records that detect concurrent assignments of virtual IPs. The other
/// IDs below `acl/address/` are service names in lower case, so the capital letter avoids a clash.
pub(crate) const ADDRESS_GUARD: &str = "Guard-";

/// The key prefixes of the records of the service mesh.
const CONNECTIONS: [&str; 6] =
    ["acl/intention/", "acl/authority/", "acl/ca/", "acl/config/", "acl/acme/", "acl/address/"];

/// The protocol version that all servers need before the internal record `key` may be written.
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

/// The protocol version that the existing records require. Every running server has it, because an
/// older one would have stopped at them. `has` says whether any key begins with a prefix.
pub(crate) fn needed_version(has: impl Fn(&str) -> bool) -> u8 {
    let starts = CONNECTIONS.into_iter().chain(["", PAIRS, LOCK_FLOOR]);
    starts.filter(|start| has(start)).map(since).max().unwrap_or(RELEASED)
}

/// The ID of the policy `builtin/global-read-only`.
pub(crate) const READ_ONLY: &str = "00000000-0000-0000-0000-000000000002";

/// Whether a record grants [`READ_ONLY`] or a templated policy. Version 0.4 would drop such grants.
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

/// Whether a record is an auth method of type `oidc`.
pub(super) fn is_oidc_method(key: &str, value: &[u8]) -> bool {
    key.starts_with("acl/method/")
        && serde_json::from_slice::<Value>(value).is_ok_and(|record| record["kind"] == "oidc")
}

/// The key of the internal record with this kind and ID, such as `acl/policy/ID`.
pub(crate) fn key(kind: &str, id: &str) -> Key {
    format!("{ACL_PREFIX}{kind}/{id}").into()
}

/// Whether the snapshots that clients save contain this internal record. They have the ACL records,
/// except for:
///
/// - whether ACLs are enabled, which comes from the configuration of the servers;
/// - the pairs of services that proxies have seen, which stay true after a restore;
/// - invitations, because a used or revoked one must not come back.
pub(super) fn is_saved(key: &str) -> bool {
    if key.starts_with(PAIRS) {
        return false;
    }
    let kind = key.strip_prefix(ACL_PREFIX);
    key == FIRST
        || key.starts_with(REPLICATED_PREFIX)
        || kind.is_some_and(|kind| !kind.starts_with("switch/") && !kind.starts_with("invitation/"))
}
