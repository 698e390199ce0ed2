//! Reduces a failing scenario.

use crate::{run::run, scenario::Scenario};

/// Removes the steps, features and clients without which the invariant is still broken, in at most
/// `budget` runs.
pub fn shrink(mut scenario: Scenario, invariant: &str, mut budget: usize) -> Scenario {
    let mut fails = |candidate: &Scenario| {
        let has_budget = budget > 0;
        budget = budget.saturating_sub(1);
        has_budget && run(candidate, false).failure.is_some_and(|f| f.invariant == invariant)
    };
    loop {
        let before = scenario.clone();
        for index in (0..=scenario.steps.len() + scenario.features.len()).rev() {
            if let Some(smaller) = without(&scenario, index).filter(&mut fails) {
                scenario = smaller;
            }
        }
        if scenario == before {
            return scenario;
        }
    }
}

/// The scenario without one of its parts: a client, then its features, then its steps.
fn without(scenario: &Scenario, index: usize) -> Option<Scenario> {
    let mut smaller = scenario.clone();
    match index.checked_sub(1) {
        None => smaller.clients = smaller.clients.checked_sub(1)?,
        Some(n) if n < smaller.features.len() => _ = smaller.features.remove(n),
        Some(n) => _ = smaller.steps.remove(n - smaller.features.len()),
    }
    smaller.steps.iter().all(|step| step.host < smaller.members()).then_some(smaller)
}
