//! How this host signs its gossip, and whom it believes. The module `enrollment` keeps it current.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, Weak, atomic::AtomicBool},
};

use quorate_core::{
    Node,
    catalog::Grant,
    signed::{SecretKey, Verifier},
};
use quorate_host::clock;
use serde::{Deserialize, Deserializer, Serialize};
use store::{access::revocations::host_tag, manage::ops::Issued};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

/// What an agent needs to take part in signed gossip without any server.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GossipCredentials {
    /// The credential and the grants of this host.
    pub(crate) issued: Option<Issued>,
    /// The seed of the key that the credential names.
    pub(crate) seed: [u8; 32],
    /// `None` until the host's files or a server have named the authority.
    pub(crate) verifier: Option<Verifier>,
    /// The tokens of the services that still need a grant, while no server issues one.
    pub(crate) pending: BTreeMap<String, String>,
    /// The services that were registered over HTTP with the agent's default token. Their grants
    /// follow that setting. Version 0.7 has not saved this field.
    #[serde(deserialize_with = "or_empty")]
    pub(crate) by_default_token: BTreeSet<String>,
    /// Whether the authority is only that in the files of `init` or `join`, which may be outdated.
    #[serde(skip)]
    pub(crate) is_presumed: bool,
}

/// Reads a last field, which is missing in the file of an earlier version.
#[expect(clippy::unnecessary_wraps, reason = "serde needs this signature")]
fn or_empty<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeSet<String>, D::Error> {
    Ok(BTreeSet::deserialize(from).unwrap_or_default())
}

impl GossipCredentials {
    /// Whether the Raft log has named the authority, in this run or an earlier one.
    pub(crate) const fn knows_authority(&self) -> bool {
        self.verifier.is_some() && !self.is_presumed
    }

    /// The services that have a grant, or a token with which to get one.
    pub(crate) fn claimed(&self) -> impl Iterator<Item = &String> {
        self.grants().map(|grant| &grant.service).chain(self.pending.keys())
    }

    /// Whether the credential alone lets this host announce a service.
    pub(crate) fn covers(&self, service: &str) -> bool {
        let Some(issued) = &self.issued else { return false };
        let terms = &issued.credential.terms;
        terms.services.allows(service)
            && self.verifier.as_ref().is_none_or(|verifier| verifier.allows(terms, service))
    }

    pub(crate) fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.issued.iter().flat_map(|issued| &issued.grants)
    }

    pub(crate) fn has_grant(&self, service: &str) -> bool {
        self.grants().any(|grant| grant.service == service)
    }

    /// Like [`Self::has_grant`], but false once an amendment has ended the grant.
    pub(crate) fn has_valid_grant(&self, service: &str) -> bool {
        let Some(grant) = self.grants().find(|grant| grant.service == service) else {
            return false;
        };
        let amendment = self.verifier.as_ref().and_then(|v| v.amendment(grant.host, grant.serial));
        amendment.is_none_or(|amendment| amendment.services.allows(service))
    }

    /// Whether other agents accept a service from this host.
    pub(crate) fn allows(&self, service: &str) -> bool {
        self.covers(service) || self.has_grant(service)
    }

    /// Hands everything to the gossip node, which ignores what it has already.
    pub(crate) fn apply(&self, node: &mut Node, now: quorate_core::Instant) {
        node.set_wall_clock(now, clock::since_epoch());
        node.set_verifier(now, self.verifier.clone());
        // Only the grants that the credential lacks are published. While it is replaced, those that
        // either credential lacks are, so that no service vanishes in between.
        let needed = self.grants().filter(|grant| !self.covers(&grant.service));
        let needed = Vec::from_iter(needed.cloned());
        let was_covered = |grant: &&Grant| {
            node.signer().is_none_or(|old| old.credential.terms.services.allows(&grant.service))
        };
        let both = self.grants().filter(|grant| !was_covered(grant) || needed.contains(grant));
        let both = both.cloned().collect();
        node.set_grants(now, both);
        let signer = self.issued.as_ref().map(|own| own.signer(SecretKey::from_seed(self.seed)));
        if let Err(e) = node.set_signer(now, signer) {
            tracing::warn!(error = %e, "gossip credential not used: {e}");
        }
        node.set_grants(now, needed);
    }
}

/// A service for which this host wants a grant.
#[derive(Clone)]
pub(crate) struct Claim {
    /// The token of the service's registration, until the leader has seen it.
    pub(crate) token: Option<String>,
    /// Recognizes that token afterwards.
    pub(crate) tag: Option<u64>,
    /// Whether the token of the registration was the agent's default token.
    pub(crate) is_by_default_token: bool,
    /// When this host last had such a service.
    pub(crate) used: Instant,
}

impl Claim {
    pub(crate) fn new(token: Option<String>) -> Self {
        let tag = token.as_deref().map(host_tag);
        Self { token, tag, is_by_default_token: false, used: Instant::now() }
    }
}

/// What this agent refuses of other hosts' gossip.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refused {
    /// The number of statements since the start.
    pub(crate) total: u64,
    /// The number of recent statements by node name, subject and reason.
    pub(crate) recent: BTreeMap<(String, &'static str, &'static str), u64>,
}

/// The state that the tasks for signed gossip share with the rest of the agent.
#[derive(Default)]
pub(crate) struct Signing {
    /// Each answer of a server is sent here, even if it changes nothing.
    pub(crate) credentials: watch::Sender<GossipCredentials>,
    /// The [`GossipCredentials::claimed`] services in the data directory. `None` if nothing is
    /// saved.
    pub(crate) saved: watch::Sender<Option<BTreeSet<String>>>,
    pub(crate) claims: Mutex<BTreeMap<String, Claim>>,
    /// The service names of the registrations that are under way.
    pub(crate) registering: Mutex<Vec<Weak<Vec<String>>>>,
    /// Whether to ask for the credential even if gossip shows no leader.
    pub(crate) is_urgent: AtomicBool,
    /// Wakes the task that asks.
    pub(crate) wake: Notify,
    pub(crate) refused: Mutex<Refused>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_without_the_last_field_are_read() {
        let old = GossipCredentials { seed: [7; 32], ..GossipCredentials::default() };
        let new = GossipCredentials { by_default_token: ["job".into()].into(), ..old.clone() };
        let [mut short, long] = [&old, &new].map(|one| postcard::to_allocvec(one).unwrap());
        assert_eq!(short.pop(), Some(0));
        assert!(postcard::from_bytes::<GossipCredentials>(&short).unwrap() == old);
        assert!(postcard::from_bytes::<GossipCredentials>(&long).unwrap() == new);
    }
}
