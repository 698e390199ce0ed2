//! What the servers have signed for each host, and what agents must know once that is outdated.
//!
//! A credential never expires, and a compromised host would not give it back. So when a host's node
//! ID or permissions change, agents get its new binding with their ACL replica, and apply it to all
//! earlier credentials and grants of that host.

use std::collections::BTreeMap;

use quorate_core::{
    NodeId,
    signed::{Amendment, Credential, ServiceRule, ServiceRules},
};
use serde::{Deserialize, Serialize};

use super::rules::{Access, Kind, Rules};
use crate::{
    encoding::{from_json, to_json},
    state::own::{HOSTS, LAPSED_TOKENS},
};

/// Maximum size of the names in a host's grants.
const MAX_GRANTED_BYTES: usize = 12 << 10;
// An amendment has the rules of the credential, and one for each grant.
const _: () = assert!(Credential::MAX_RULE_BYTES + MAX_GRANTED_BYTES <= ServiceRules::MAX_BYTES);
/// What a rule or a grant counts beside its name, in bytes.
const RULE_BYTES: usize = 4;

/// The room that is left for rules, or for grants.
#[derive(Debug)]
pub struct Room(usize);

impl Room {
    const FOR_RULES: Self = Self(Credential::MAX_RULE_BYTES);
    /// The size of [`Self::FOR_GRANTS`].
    pub const GRANTED_BYTES: usize = MAX_GRANTED_BYTES;
    /// The room for the grants of one host.
    pub const FOR_GRANTS: Self = Self(MAX_GRANTED_BYTES);

    /// Takes the room for `name`. Returns false if there is not enough.
    pub fn take(&mut self, name: &str) -> bool {
        let Some(rest) = self.0.checked_sub(name.len() + RULE_BYTES) else { return false };
        self.0 = rest;
        true
    }
}

/// The terms of a host's current credential and grants. It is a part of the host's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Binding {
    /// The [tag](super::revocations::host_tag) of the host token.
    pub(crate) host: u64,
    /// The only node ID that the host may use.
    pub(crate) member: NodeId,
    pub(crate) serial: u64,
    /// Whether agents need this binding: the host may have credentials with a lower serial number,
    /// or with one below the [floor](super::enforcement::FLOOR).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_amended: bool,
    /// What the host token may announce.
    pub(crate) services: ServiceRules,
    /// Further services in lower case, each with the accessor of the token that has allowed it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) grants: BTreeMap<String, String>,
    /// For some grants, the accessor of an earlier token, which other instances may still rely on.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) earlier: BTreeMap<String, String>,
    /// Former grants whose tokens no longer allow them. They return if that was a mistake.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) withdrawn: BTreeMap<String, String>,
    /// Rises, with the clock, whenever the host or `hosts -limit` changes `grants`. A receipt with
    /// a higher number therefore comes from a lost Raft log.
    #[serde(default)]
    pub(crate) revision: u64,
}

impl Binding {
    /// Whether the host may announce a service, whose name is in lower case.
    pub(crate) fn allows(&self, service: &str) -> bool {
        self.grants.contains_key(service) || self.services.allows(service)
    }

    /// The granted services as operators see them: a service also stands for its sidecar.
    pub(crate) fn shown_grants(&self) -> impl Iterator<Item = &String> {
        self.grants.keys().filter(|name| {
            let service = name.strip_suffix("-sidecar-proxy");
            service.is_none_or(|service| !self.grants.contains_key(service))
        })
    }

    /// The binding of a host that has expired. It allows no service, because the host has no policy
    /// any more that an operator could narrow. Its grants can return with it, because its agent
    /// no longer has their tokens.
    pub(crate) fn expired(self) -> Self {
        Self {
            serial: self.serial.saturating_add(1),
            is_amended: true,
            services: ServiceRules::default(),
            grants: BTreeMap::new(),
            withdrawn: self.grants,
            ..self
        }
    }

    pub(super) fn amendment(&self) -> Amendment {
        Amendment { serial: self.serial, member: self.member, services: self.with_grants() }
    }

    fn with_grants(&self) -> ServiceRules {
        if self.grants.is_empty() {
            return self.services.clone();
        }
        let stays = |rule: &&ServiceRule| rule.is_prefix || !self.grants.contains_key(&rule.name);
        let granted =
            |name: &String| ServiceRule { name: name.clone(), is_prefix: false, is_allowed: true };
        let all =
            self.services.iter().filter(stays).cloned().chain(self.grants.keys().map(granted));
        ServiceRules::new(all).unwrap_or_default()
    }
}

/// The fields that matter here in the record of a host, or in the note on an expired one.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BoundHost {
    /// The accessor of the host token. It is empty for an expired host.
    #[serde(default)]
    pub(crate) accessor: String,
    pub(crate) binding: Binding,
}

/// A host that may sign for the node ID `member`.
#[derive(Debug)]
pub(crate) struct Holder<'a> {
    /// The key of the record with the binding.
    pub(crate) key: &'a str,
    pub(crate) node: &'a str,
    pub(crate) member: NodeId,
    pub(crate) serial: u64,
}

/// Whether the record with this key can have a binding.
pub(crate) fn is_holder(key: &str) -> bool {
    key.starts_with(HOSTS) || key.starts_with(LAPSED_TOKENS)
}

/// What agents get of such a record: its binding if that is amended or has grants, and otherwise
/// nothing. The host's own agent needs the tokens behind its grants for its proxy.
pub(crate) fn for_agents(record: &[u8]) -> Vec<u8> {
    // Most hosts have only their first credential, and their records need not be parsed.
    let json = str::from_utf8(record).unwrap_or_default();
    if !json.contains(r#""is_amended":true"#) && !json.contains(r#""grants":{"#) {
        return Vec::new();
    }
    from_json::<BoundHost>(record).map(|host| to_json(&host)).unwrap_or_default()
}

/// Turns ACL rules into those of a credential. If they are too many, the result allows less, and
/// the host gets grants for the rest.
pub(super) fn service_rules(rules: &Rules, allows_by_default: bool) -> ServiceRules {
    let mut all = Vec::new();
    for rule in rules.named().filter(|rule| rule.kind == Kind::Service) {
        let is_allowed = rule.access == Access::Write;
        all.push(ServiceRule { name: rule.name, is_prefix: rule.is_prefix, is_allowed });
    }
    if allows_by_default && !all.iter().any(|rule| rule.is_prefix && rule.name.is_empty()) {
        all.push(ServiceRule { name: String::new(), is_prefix: true, is_allowed: true });
    }
    let (allowed, mut denied): (Vec<_>, Vec<_>) = all.into_iter().partition(|r| r.is_allowed);
    let (mut kept, names): (Vec<_>, Vec<_>) = allowed.into_iter().partition(|r| r.is_prefix);
    denied.retain(|rule| kept.iter().any(|prefix| rule.name.starts_with(&prefix.name)));
    kept.append(&mut denied);
    let mut room = Room::FOR_RULES;
    // A prefix is safe only together with all its exceptions.
    if !kept.iter().all(|rule| room.take(&rule.name)) {
        kept.clear();
        room = Room::FOR_RULES;
    }
    kept.extend(names.into_iter().filter(|rule| room.take(&rule.name)));
    ServiceRules::new(kept).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    proptest! {
        #[test]
        fn a_credential_allows_what_the_policy_allows(
            lines in vec((any::<bool>(), "[abA]{0,2}", select(&["read", "write", "deny"])), 0..8),
            by_default: bool,
            name in "[ab]{1,3}",
        ) {
            let text = String::from_iter(lines.iter().map(|(is_prefix, name, access)| {
                let block = if *is_prefix { "service_prefix" } else { "service" };
                format!("{block} {name:?} {{ policy = {access:?} }}\n")
            }));
            let rules = Rules::parse(&text).unwrap();
            let may = rules.of(Kind::Service, &name).map_or(by_default, |a| a == Access::Write);
            prop_assert_eq!(service_rules(&rules, by_default).allows(&name), may);
        }
    }

    #[test]
    fn a_prefix_with_too_many_exceptions_allows_nothing() {
        let denials = (0..2000).map(|n| format!("service \"db-{n}\" {{ policy = \"deny\" }}\n"));
        let text = String::from_iter(denials) + r#"service "web" { policy = "write" }"#;
        let rules = service_rules(&Rules::parse(&text).unwrap(), true);
        assert_eq!(["web", "db-999", "other"].map(|name| rules.allows(name)), [true, false, false]);
    }
}
