//! What an [`AclState`] says about the credentials with which hosts sign in gossip.

use std::{cell::LazyCell, collections::BTreeSet};

use quorate_core::{
    NodeId,
    signed::{PublicKey, ServiceRules, Verifier},
};

use super::{AclState, Who};
use crate::{
    access::{
        bindings::{BoundHost, Holder, service_rules},
        rules::{Access, Kind, Rules},
    },
    state::own::{HOSTS, LAPSED_TOKENS},
};

impl AclState {
    /// What a gossip node needs to check the credentials of `authority`.
    #[doc(hidden)]
    pub fn verifier(&self, authority: PublicKey) -> Verifier {
        let mut verifier = Verifier::new(authority, self.checks_gossip());
        verifier.floor = self.serial_floor();
        verifier.revoked.extend(self.revoked.removed_tags());
        for BoundHost { binding, .. } in self.bindings.values() {
            // A host that has expired and enrolled again has several bindings.
            let known = verifier.amendments.get(&binding.host);
            if binding.is_amended && known.is_none_or(|known| known.serial < binding.serial) {
                verifier.amendments.insert(binding.host, binding.amendment());
            }
        }
        verifier
    }

    /// A number that changes whenever the result of [`Self::verifier`] does.
    #[doc(hidden)]
    pub const fn trust_version(&self) -> u64 {
        self.trust_version
    }

    /// See [`Verifier::floor`].
    pub(crate) fn serial_floor(&self) -> u64 {
        self.serial_floor.unwrap_or(0)
    }

    /// The tags of the enrolled or expired hosts that have a binding.
    pub(crate) fn bound_tags(&self) -> BTreeSet<u64> {
        self.bindings.values().map(|host| host.binding.host).collect()
    }

    /// The enrolled hosts that have a credential, with their names. Only servers know all of them.
    pub(crate) fn bound_hosts(&self) -> impl Iterator<Item = (&str, &BoundHost)> {
        self.bindings.iter().filter_map(|(key, host)| Some((key.strip_prefix(HOSTS)?, host)))
    }

    /// The services, in lower case, as which the token of a `host` may act in the mesh because of
    /// its grants. A grant outlasts its token, so it counts here only while that token is valid and
    /// allows it. A host that has once run a job could otherwise pose as that service forever.
    #[doc(hidden)]
    pub fn granted_identities(&self, host: &Who, now_ms: u64) -> BTreeSet<String> {
        if !host.is_host() {
            return BTreeSet::new();
        }
        let own = self.bound_hosts().filter(|(_, bound)| bound.accessor == host.accessor());
        let grants = own.flat_map(|(_, BoundHost { binding, .. })| {
            let has_grant = |(name, _): &(&String, &String)| binding.grants.contains_key(*name);
            binding.grants.iter().chain(binding.earlier.iter().filter(has_grant))
        });
        let is_backed = |(service, accessor): &(&String, &String)| {
            let grantor = self.owner(accessor, now_ms).map(Who::unobserved);
            grantor.is_some_and(|who| who.check_identity(service).is_ok())
        };
        grants.filter(is_backed).map(|(service, _)| service.clone()).collect()
    }

    /// The enrolled or expired hosts that may have a valid credential for a wanted node ID.
    pub(crate) fn holders(
        &self,
        is_wanted: impl Fn(NodeId) -> bool,
    ) -> impl Iterator<Item = Holder<'_>> {
        let removed = LazyCell::new(|| BTreeSet::from_iter(self.revoked.removed_tags()));
        let bound = self.bindings.iter().filter(move |(_, host)| is_wanted(host.binding.member));
        bound.filter_map(move |(key, BoundHost { binding, .. })| {
            let node = match key.strip_prefix(LAPSED_TOKENS) {
                Some(_) if removed.contains(&binding.host) => None,
                Some(note) => note.split('/').next(),
                None => key.strip_prefix(HOSTS),
            };
            Some(Holder { key, node: node?, member: binding.member, serial: binding.serial })
        })
    }

    /// The rules for the credential of a host. If its token was deleted, its own policy counts.
    pub(crate) fn credential_rules(&self, id: &str) -> ServiceRules {
        let rights = self.tokens.get(id).map(|token| self.rights(token));
        let rules = rights.as_ref().map(|rights| &rights.rules).or_else(|| self.rules_of(id));
        rules.map(|rules| service_rules(rules, self.allows_by_default())).unwrap_or_default()
    }

    /// What a host token has beside the host's own policy: other policies, roles and identities.
    pub(crate) fn attached_rules(&self, id: &str) -> Rules {
        let Some(stored) = self.tokens.get(id) else { return Rules::default() };
        let mut token = stored.peek().into_owned();
        token.grants.policies.retain(|policy| policy != id);
        self.rights(&token).rules.clone()
    }

    /// Whether the token with this accessor exists, and may not write `service`.
    pub(crate) fn forbids(&self, accessor: &str, service: &str) -> bool {
        let access = self.service_rule(accessor, service);
        let allows = access.map_or(self.allows_by_default(), |access| access == Access::Write);
        self.has_token(accessor) && !allows
    }

    /// What the rules of the token with this accessor say about `service`.
    pub(crate) fn service_rule(&self, accessor: &str, service: &str) -> Option<Access> {
        self.rights(self.tokens.get(accessor)?).rules.of(Kind::Service, service)
    }

    /// Whether a token has one of these IDs, or links to a policy or role that has.
    pub(crate) fn links_to_any(&self, accessor: &str, ids: &BTreeSet<&str>) -> bool {
        let has_any = |links: &[String]| links.iter().any(|id| ids.contains(id.as_str()));
        if ids.contains(accessor) {
            return true;
        }
        let Some(token) = self.tokens.get(accessor) else { return false };
        let mut roles = token.roles.iter().filter_map(|id| self.roles.get(id));
        has_any(&token.grants.policies)
            || has_any(&token.roles)
            || roles.any(|role| has_any(&role.grants.policies))
    }
}
