//! What an [`AclState`] says about the tokens that were on a leaked disk.

use super::{AclState, own_rules};
use crate::{
    access::{
        records::{Grants, Token},
        rules::{Access, Rules, Whole},
        sender::Sender,
    },
    state::Rekeyed,
};

/// The permissions that obtain the secrets of the cluster, or replace them by chosen ones.
const PRIVILEGES: [(Whole, Access); 3] =
    [(Whole::Acl, Access::Write), (Whole::Operator, Access::Write), (Whole::Keyring, Access::Read)];

impl AclState {
    pub(crate) const fn rekeyed(&self) -> Option<&Rekeyed> {
        self.rekeyed.as_ref()
    }

    /// Whether a rekeying has given this cluster a new agent CA.
    #[doc(hidden)]
    pub const fn was_rekeyed(&self) -> bool {
        self.rekeyed.is_some()
    }

    /// When the latest rekeying gave up on the former secrets, in milliseconds since 1970.
    #[doc(hidden)]
    pub fn rekeyed_at(&self) -> Option<u64> {
        self.rekeyed.as_ref().map(|mark| mark.until)
    }

    /// Whether a rekeying has begun, and still waits for hosts.
    #[doc(hidden)]
    pub fn is_rekeying(&self) -> bool {
        self.enforcement.is_some_and(|settings| settings.is_paused)
    }

    /// Whether a rekeying is in its last phase.
    #[doc(hidden)]
    pub fn replaces_keys(&self) -> bool {
        self.checks_gossip() && self.rekeyed.as_ref().is_some_and(|mark| !mark.is_done)
    }

    /// Whether an unfinished rekeying has yet to replace the host token with this accessor. A
    /// deleted one counts, because its host is still enrolled.
    pub(crate) fn is_exposed_host(&self, accessor: &str) -> bool {
        let Some(mark) = self.rekeyed.as_ref().filter(|mark| !mark.is_done) else { return false };
        self.tokens.get(accessor).is_none_or(|token| token.created <= mark.until)
    }

    /// Whether `sender` has shown a valid host token that no leaked disk has.
    #[doc(hidden)]
    pub fn has_secret_host_token(&self, sender: &Sender) -> bool {
        let is_revoked = sender.proof().is_some_and(|proof| self.revoked.has_hash(&proof.hash));
        !is_revoked && self.host(sender).is_some_and(|host| !self.is_exposed_host(host.accessor()))
    }

    /// The accessors of the valid tokens of people and programs that a rekeying has found, and left
    /// in place. In a secondary datacenter (`is_secondary`), global tokens are not its business.
    #[doc(hidden)]
    pub fn exposed_tokens(&self, is_secondary: bool, now: u64) -> Vec<&str> {
        let Some(mark) = &self.rekeyed else { return Vec::new() };
        let is_exposed = |token: &Token| {
            token.created <= mark.until
                && (token.is_local || !is_secondary)
                && token.is_for_programs()
                && !token.is_expired(now)
        };
        let exposed = self.tokens.iter().filter(|(_, token)| is_exposed(&token.peek()));
        exposed.map(|(accessor, _)| accessor.as_str()).collect()
    }

    pub(crate) fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values().map(|token| &**token)
    }

    /// Whether a token could get new secrets. A policy for another datacenter counts, too, because
    /// replication takes the token there.
    pub(crate) fn is_privileged(&self, token: &Token) -> bool {
        let has_privilege = |rules: &Rules| {
            let gives = |(what, access)| rules.of_whole(what).is_some_and(|r| r.allows(access));
            PRIVILEGES.into_iter().any(gives)
        };
        let roles = token.roles.iter().filter_map(|id| self.roles.get(id));
        let has_it_elsewhere = |grants: &Grants| {
            let policies = grants.policies.iter().filter_map(|id| self.policies.get(id));
            let mut limited = policies.filter(|policy| !policy.record.datacenters.is_empty());
            let templates = grants.templates.iter().filter(|one| !one.datacenters.is_empty());
            let mut texts = templates.filter_map(|one| one.rules().ok());
            limited.any(|policy| has_privilege(policy.rules()))
                || texts.any(|text| has_privilege(&own_rules("text", &text)))
        };
        has_privilege(&self.rights(token).rules)
            || roles.map(|role| &role.grants).chain([&token.grants]).any(has_it_elsewhere)
    }
}
