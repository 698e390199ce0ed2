//! A stored policy together with its parsed rules.

use std::sync::OnceLock;

use crate::access::{
    records::{MANAGEMENT, Policy},
    rules::{Access, Rules},
};

/// A policy whose rules are parsed when they are first needed.
#[derive(Clone, Debug, Default)]
pub(super) struct StoredPolicy {
    pub(super) record: Policy,
    rules: OnceLock<Rules>,
}

impl StoredPolicy {
    pub(super) const fn new(record: Policy) -> Self {
        Self { record, rules: OnceLock::new() }
    }

    /// A policy that has `rules`, whatever the text in its record says.
    pub(super) fn with_rules(record: Policy, rules: Rules) -> Self {
        Self { record, rules: rules.into() }
    }

    /// Syntax errors are not reported here, because the text was validated when it was written.
    pub(super) fn rules(&self) -> &Rules {
        self.rules.get_or_init(|| {
            let mut rules = Rules::stored(&self.record.rules, Rules::parse);
            // The stored text of `global-management` has no `mesh` rule. Add one, or
            // `mesh = "read"` in another policy of the token would restrict it.
            if self.record.id == MANAGEMENT {
                rules.mesh = Some(Access::Write);
            }
            rules
        })
    }
}
