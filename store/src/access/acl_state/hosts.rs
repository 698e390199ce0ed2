//! What an [`AclState`] says about enrolled hosts.

use std::collections::BTreeSet;

use super::{AclState, Who};
use crate::access::{
    enforcement::Defaults,
    records::{ANONYMOUS, hash},
    revocations::{Reason, Revocations},
    rules::{Access, Kind, NamedRule, Rules},
    sender::Sender,
};

impl AclState {
    /// The permissions of the enrolled host that has sent a request. Their accessor is the host's
    /// ID. `None` unless the agent has shown a host token that exists and is not revoked.
    pub fn host(&self, sender: &Sender) -> Option<Who> {
        let accessor = self.accessor_for(&sender.proof()?.hash)?;
        // The time does not matter, because host tokens do not expire.
        self.owner(accessor, 0).filter(Who::is_host).map(Who::unobserved)
    }

    /// Whether `sender` is an enrolled host. A host stays enrolled, and a member of the gossip
    /// pool, if an operator has only deleted its token.
    pub(crate) fn is_enrolled(&self, sender: &Sender) -> bool {
        let Some(proof) = sender.proof() else { return false };
        let mut revoked = self.revoked.by_accessor.iter();
        // Unlike a deleted management token, a deleted host token leaves a policy with its ID.
        self.host(sender).is_some()
            || revoked.any(|(id, one)| {
                one.hash == proof.hash
                    && one.reason == Reason::Deleted
                    && !one.is_exposed
                    && self.policies.contains_key(id)
            })
    }

    /// The node names in the policies of all enrolled hosts, in lower case.
    pub fn host_names(&self) -> BTreeSet<String> {
        // A host's policy has the ID of its token, and stays if only that token is deleted.
        let ids = self.tokens.keys().chain(self.revoked.by_accessor.keys());
        let policies = ids.filter_map(|id| self.rules_of(id));
        let names = policies.flat_map(|rules| rules.writable(Kind::Node));
        names.map(|name| name.to_ascii_lowercase()).collect()
    }

    /// Whether servers and agents hold each host to its policy.
    pub fn enforces_hosts(&self) -> bool {
        self.enforcement() == Some(true)
    }

    /// Like [`Self::enforces_hosts`], but `None` until `init` or an operator has set the switch.
    #[doc(hidden)]
    pub fn enforcement(&self) -> Option<bool> {
        self.enforcement.map(|settings| settings.is_enforced || settings.is_paused)
    }

    /// Whether agents refuse gossip that its host may not send.
    pub(crate) fn checks_gossip(&self) -> bool {
        self.enforcement.is_some_and(|settings| settings.is_enforced)
    }

    /// Whether `sender` is limited to what its host may do: it is a client, and the cluster
    /// enforces the policies of hosts.
    pub fn confines(&self, sender: &Sender) -> bool {
        !sender.is_server() && self.is_on() && self.enforces_hosts()
    }

    /// The default policy, if the cluster is an adopted one.
    pub(crate) const fn defaults(&self) -> Option<Defaults> {
        self.defaults
    }

    /// Whether the cluster has had no ACLs before its adoption. `None` if it was not adopted.
    #[doc(hidden)]
    pub fn was_open(&self) -> Option<bool> {
        self.defaults.map(|defaults| defaults.was_open)
    }

    /// Whether the cluster was adopted without ACLs, and still serves its applications as before.
    pub(crate) fn is_lenient(&self) -> bool {
        self.defaults.is_some_and(Defaults::is_lenient)
    }

    /// The permissions for a secret that [`Self::who`] does not know: those of the anonymous token,
    /// as long as applications may send the made-up tokens that nobody has checked without ACLs.
    #[doc(hidden)]
    pub fn stranger(&self, secret: &str) -> Option<Who> {
        let is_tolerated = self.is_lenient() && !self.revoked.has_hash(&hash(secret));
        if is_tolerated { self.owner(ANONYMOUS, 0) } else { None }
    }

    /// The revoked tokens of hosts.
    #[doc(hidden)]
    pub const fn revoked(&self) -> &Revocations {
        &self.revoked
    }

    /// The accessor IDs of tokens that exist although their secret was revoked, as happens after a
    /// snapshot restore.
    pub(crate) fn revived_tokens(&self) -> impl Iterator<Item = &String> {
        self.revoked.by_accessor.values().filter_map(|one| self.secrets.get(&one.hash))
    }

    /// Whether the secret of a token has this hash.
    pub(crate) fn has_hash(&self, hash: &str) -> bool {
        self.secrets.contains_key(hash)
    }

    /// The accessor of the valid or revoked token whose hash begins with `start`.
    pub(crate) fn accessor_by_hash(&self, start: &str) -> Option<&String> {
        let valid = self.secrets.range(start.to_owned()..).take(1);
        let revoked = self.revoked.by_accessor.iter().map(|(id, one)| (&one.hash, id));
        valid.chain(revoked).find(|(hash, _)| hash.starts_with(start)).map(|(_, id)| id)
    }

    /// The services that a host's token may write through its policies, roles and identities. If
    /// the token was deleted, the services that the host's own policy may write.
    pub(crate) fn services_of_host(&self, id: &str) -> Vec<String> {
        let rights = self.tokens.get(id).map(|token| self.rights(token));
        let rules = rights.as_ref().map(|rights| &rights.rules).or_else(|| self.rules_of(id));
        rules.map(|rules| rules.writable(Kind::Service)).unwrap_or_default()
    }

    pub(crate) fn rules_of(&self, policy: &str) -> Option<&Rules> {
        self.policies.get(policy).map(|policy| policy.rules())
    }
}

impl Who {
    /// The names that the caller's rules allow it to write. A prefix ends with `*`, and an
    /// exception from a prefix begins with `!`.
    #[doc(hidden)]
    pub fn writable(&self, kind: Kind) -> Vec<String> {
        self.rights.rules.writable(kind)
    }

    /// The text of the rules with which the caller reads nodes and services. They allow no write.
    #[doc(hidden)]
    pub fn catalog_rules(&self) -> String {
        let all = self.rights.rules.named();
        let of_catalog = all.filter(|rule| [Kind::Node, Kind::Service].contains(&rule.kind));
        let reading = |rule: NamedRule| {
            let access = if rule.access == Access::Deny { Access::Deny } else { Access::Read };
            NamedRule { access, intentions: None, ..rule }.line()
        };
        of_catalog.map(reading).collect()
    }

    pub(crate) fn description(&self) -> &str {
        &self.description
    }

    /// Whether the caller has the token of an enrolled host. Such a token is recognized by a policy
    /// whose ID equals its accessor.
    #[doc(hidden)]
    pub const fn is_host(&self) -> bool {
        self.is_host
    }
}
