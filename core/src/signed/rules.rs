//! The services that a host may announce, in the terms of an ACL policy.

use alloc::{string::String, sync::Arc, vec::Vec};
use serde::{Deserialize, Deserializer, Serialize, de};
use sha2::{Digest, Sha256};

use crate::{
    bounded::{BoundedVec, TooLong},
    wire::strict,
};

/// What the encoding of a rule takes at most beside its name, in bytes.
const RULE_BYTES: usize = 4;

/// A `service` or `service_prefix` rule.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServiceRule {
    /// The name of a service, or the beginning of names.
    pub name: String,
    /// Whether the rule covers all names that begin with `name`.
    pub is_prefix: bool,
    /// Whether the host may announce the services that the rule covers.
    pub is_allowed: bool,
}

/// A set of rules. As in an ACL policy, an exact rule beats a prefix, a longer prefix beats a
/// shorter one, and letter case does not matter. A service that no rule covers is not allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServiceRules(Arc<[ServiceRule]>);

impl ServiceRules {
    /// Maximum size of all rules in bytes.
    pub const MAX_BYTES: usize = 1 << 20;

    /// Sorts the rules. Of two rules for the same names, the denial stays.
    ///
    /// # Errors
    /// Fails if the rules take more than [`Self::MAX_BYTES`].
    pub fn new(rules: impl IntoIterator<Item = ServiceRule>) -> Result<Self, TooLong> {
        let mut rules = Vec::from_iter(rules);
        rules.iter_mut().for_each(|rule| rule.name.make_ascii_lowercase());
        rules.sort();
        rules.dedup_by(|a, b| a.name == b.name && a.is_prefix == b.is_prefix);
        let rules = Self(rules.into());
        TooLong::check(rules.bytes(), Self::MAX_BYTES)?;
        Ok(rules)
    }

    /// The size of the rules, as their limits count it.
    pub fn bytes(&self) -> usize {
        self.iter().map(|rule| rule.name.len() + RULE_BYTES).sum()
    }

    /// The rules that allow every service.
    pub fn all() -> Self {
        Self([ServiceRule { name: String::new(), is_prefix: true, is_allowed: true }].into())
    }

    /// Whether the rules allow a service.
    pub fn allows(&self, service: &str) -> bool {
        let covers = |rule: &&ServiceRule| {
            let part = if rule.is_prefix { service.get(..rule.name.len()) } else { Some(service) };
            part.is_some_and(|part| part.eq_ignore_ascii_case(&rule.name))
        };
        let best = self.iter().filter(covers).max_by_key(|rule| (!rule.is_prefix, rule.name.len()));
        best.is_some_and(|rule| rule.is_allowed)
    }

    /// The rules, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &ServiceRule> {
        self.0.iter()
    }

    /// The hash that stands for the rules in a signature. 128 bits are enough: the servers choose
    /// the rules, so a host would need a second preimage, and not just a collision.
    pub(super) fn hash(&self) -> [u8; 16] {
        let hash = Sha256::digest(strict::to_vec(self));
        core::array::from_fn(|i| hash[i])
    }
}

impl<'de> Deserialize<'de> for ServiceRules {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let rules = BoundedVec::<ServiceRule, { Self::MAX_BYTES / RULE_BYTES }>::deserialize(d)?;
        Self::new(rules.into_inner()).map_err(de::Error::custom)
    }
}
