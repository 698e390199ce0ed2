//! Reduces a failing scenario.

use std::collections::BTreeSet;

use crate::{run::run, scenario::Scenario};

/// Removes the steps, features and clients without which the invariant is still broken, in at most
/// `budget` runs.
pub fn shrink(mut scenario: Scenario, invariant: &str, budget: usize) -> Scenario {
    let mut tried = BTreeSet::from([scenario.to_string()]);
    let mut fails = |candidate: &Scenario| {
        tried.len() <= budget
            && tried.insert(candidate.to_string())
            && run(candidate, false).all_failures().any(|f| f.invariant == invariant)
    };
    // A run that does not converge costs many that pass, so the smallest guesses come first.
    if let Some(smallest) = guesses(&scenario).into_iter().find(&mut fails) {
        scenario = smallest;
    }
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

/// Each step alone: with one feature and few clients, and then in the whole cluster.
fn guesses(scenario: &Scenario) -> Vec<Scenario> {
    let alone =
        scenario.steps.iter().map(|step| Scenario { steps: vec![*step], ..scenario.clone() });
    let small = alone.clone().flat_map(|one| {
        let clients = one.clients.min(1);
        let with = move |feature: &_| Scenario { features: vec![*feature], clients, ..one.clone() };
        scenario.features.iter().map(with)
    });
    small.filter(has_its_hosts).chain(alone).collect()
}

/// The scenario without one of its parts: a client, then its features, then its steps.
fn without(scenario: &Scenario, index: usize) -> Option<Scenario> {
    let mut smaller = scenario.clone();
    match index.checked_sub(1) {
        None => smaller.clients = smaller.clients.checked_sub(1)?,
        Some(n) if n < smaller.features.len() => _ = smaller.features.remove(n),
        Some(n) => _ = smaller.steps.remove(n - smaller.features.len()),
    }
    Some(smaller).filter(has_its_hosts)
}

fn has_its_hosts(scenario: &Scenario) -> bool {
    scenario.steps.iter().all(|step| step.host.max(step.peer) < scenario.members())
}
