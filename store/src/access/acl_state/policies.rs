//! A stored policy together with its parsed rules.

use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

use crate::access::{
    records::{MANAGEMENT, Policy},
    rules::{Access, Rules},
};

/// A policy whose rules are parsed when they are first needed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct StoredPolicy {
    pub(super) record: Policy,
    #[serde(skip)]
    rules: OnceLock<Rules>,
}

impl StoredPolicy {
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
