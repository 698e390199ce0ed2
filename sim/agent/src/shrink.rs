//! Reduces a failing scenario.

use std::collections::BTreeSet;

use crate::{
    checks::Outcome,
    run::run,
    scenario::{Scenario, Step},
};

/// Removes the steps, features and clients without which the invariant is still broken, in at most
/// `budget` runs.
pub fn shrink(mut scenario: Scenario, invariant: &str, budget: usize) -> Scenario {
    let mut tried = BTreeSet::from([scenario.to_string()]);
    // Find out which failure to preserve, so that shrinking does not drift from a new failure to a
    // known one of the same invariant.
    let first = run(&scenario, false);
    let is_new = first.failure.is_some_and(|failure| failure.invariant == invariant);
    let known = first.known.into_keys().find(|known| known.invariant == invariant && !is_new);
    let is_same = |outcome: Outcome| match known {
        Some(known) => outcome.known.contains_key(&known),
        None => outcome.failure.is_some_and(|failure| failure.invariant == invariant),
    };
    let mut fails = |candidate: &Scenario| {
        tried.len() <= budget
            && tried.insert(candidate.to_string())
            && is_same(run(candidate, false))
    };
    // A run that fails to converge takes as long as many passing runs, so try the smallest
    // candidates first.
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

/// Candidates that keep only one step: first with one feature and at most one client, then with the
/// whole cluster.
fn guesses(scenario: &Scenario) -> Vec<Scenario> {
    let alone =
        scenario.steps.iter().map(|step| Scenario { steps: vec![*step], ..scenario.clone() });
    let small = alone.clone().flat_map(|one| {
        let clients = one.clients.min(1);
        let with = move |feature: &_| Scenario { features: vec![*feature], clients, ..one.clone() };
        scenario.features.iter().map(with)
    });
    small.filter(is_valid).chain(alone).collect()
}

/// The scenario without the part at `index`: 0 is a client, followed by each feature and then each
/// step.
fn without(scenario: &Scenario, index: usize) -> Option<Scenario> {
    let mut smaller = scenario.clone();
    match index.checked_sub(1) {
        None => smaller.clients = smaller.clients.checked_sub(1)?,
        Some(n) if n < smaller.features.len() => _ = smaller.features.remove(n),
        Some(n) => _ = smaller.steps.remove(n - smaller.features.len()),
    }
    Some(smaller).filter(is_valid)
}

fn is_valid(scenario: &Scenario) -> bool {
    let has_hosts = |step: &Step| step.host.max(step.peer) < scenario.members();
    let has_feature = |step: &Step| !step.kind.is_procedure() || scenario.has("operator");
    scenario.steps.iter().all(|step| has_hosts(step) && has_feature(step))
}
