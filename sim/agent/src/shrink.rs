//! Reduces a failing scenario.
//!
//! Removing any part changes the timing of a whole run, so a failure that needs a race usually
//! disappears even if the part has nothing to do with it. When no candidate fails with the seed of
//! the scenario, each candidate therefore gets more chances with other seeds.
//!
//! Steps, features, hosts and pauses are removed for as long as the same invariant fails with a
//! similar message. A candidate is tried with up to seven other seeds, so the result may have
//! another seed than the original.

use std::collections::BTreeSet;

use crate::{checks::Failure, run::run, scenario::Scenario};

/// The number of seeds with which a candidate is tried at most.
const SEEDS: u64 = 8;
/// The number of words by which the messages of two failures are compared.
const SYMPTOM_WORDS: usize = 6;
/// A pause between two steps is not shortened below this many milliseconds.
const SHORTEST_PAUSE_MS: u64 = 1000;

/// Removes the steps, features, hosts and pauses without which the invariant is still broken in the
/// same way, in at most `budget` runs. The result may have another seed.
pub fn shrink(scenario: Scenario, invariant: &str, budget: usize) -> Scenario {
    let symptom_of = |scenario: &Scenario| {
        run(scenario, false).all_failures().find(|f| f.invariant == invariant).map(symptom)
    };
    let Some(wanted) = symptom_of(&scenario) else { return scenario };
    reduce(scenario, budget, |candidate| symptom_of(candidate).as_ref() == Some(&wanted))
}

/// The first words of a failure's message, without names and numbers. They keep shrinking from
/// drifting to another failure of the same invariant.
fn symptom(failure: &Failure) -> Vec<String> {
    let words = failure.message.split_whitespace();
    let plain = words.filter(|word| word.chars().all(char::is_alphabetic));
    plain.take(SYMPTOM_WORDS).map(Into::into).collect()
}

fn reduce(mut scenario: Scenario, budget: usize, fails: impl Fn(&Scenario) -> bool) -> Scenario {
    let mut tried = BTreeSet::new();
    // Each candidate is read back from its text, so that what has failed is exactly what is saved.
    let mut attempt = |candidate: Scenario| {
        let text = candidate.to_string();
        let parsed = Scenario::parse(&text).ok()?;
        (tried.len() < budget && tried.insert(text) && fails(&parsed)).then_some(parsed)
    };
    // After a success, the search continues at the same position, because the candidates before it
    // have just passed.
    let mut position = 0;
    'smaller: loop {
        let all = candidates(&scenario);
        for offset in 0..SEEDS {
            let seed = scenario.seed.wrapping_add(offset);
            for index in (0..all.len()).map(|n| (position + n) % all.len()) {
                if let Some(smaller) = attempt(Scenario { seed, ..all[index].clone() }) {
                    scenario = smaller;
                    position = index;
                    continue 'smaller;
                }
            }
        }
        return scenario;
    }
}

/// The scenarios that lack one part, with the largest reductions first. Some may be invalid.
fn candidates(scenario: &Scenario) -> Vec<Scenario> {
    let mut all = Vec::new();
    let mut add = |change: &dyn Fn(&mut Scenario)| {
        let mut smaller = scenario.clone();
        change(&mut smaller);
        all.push(smaller);
    };
    let steps = scenario.steps.len();
    let mut count = steps;
    while count > 0 {
        for first in (0..steps).step_by(count).rev() {
            add(&|s| drop(s.steps.drain(first..steps.min(first + count))));
        }
        count /= 2;
    }
    for feature in 0..scenario.features.len() {
        add(&|s| _ = s.features.remove(feature));
    }
    for client in (scenario.servers..scenario.primary()).rev() {
        add(&|s| remove_host(s, client));
    }
    // Servers go in pairs, because an even number of them has other quorums.
    if scenario.servers >= 3 {
        for server in (0..scenario.servers - 1).rev() {
            add(&|s| (0..2).for_each(|_| remove_host(s, server)));
        }
    }
    let mut last_ms = 0;
    for (index, step) in scenario.steps.iter().enumerate() {
        let half_ms = (step.at_ms - last_ms) / 20 * 10;
        if half_ms >= SHORTEST_PAUSE_MS {
            add(&|s| s.steps[index..].iter_mut().for_each(|later| later.at_ms -= half_ms));
        }
        last_ms = step.at_ms;
    }
    all
}

/// Removes a host and the steps that name it, and renumbers the hosts after it.
fn remove_host(scenario: &mut Scenario, host: usize) {
    if host < scenario.servers {
        scenario.servers -= 1;
    } else {
        scenario.clients -= 1;
    }
    scenario.steps.retain(|step| {
        let (_, hosts, _) = step.kind.form();
        ![step.host, step.peer][..hosts].contains(&host)
    });
    for step in &mut scenario.steps {
        step.host -= usize::from(step.host > host);
        step.peer -= usize::from(step.peer > host);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::scenario::Kind;

    const LARGE: &str = "servers 3 clients 3 seed 1 acl tls drills\n\
        at 1s heal\nat 2s cut n1 n4 0\nat 8s crash n6\nat 9s drill n1 3\n";

    fn reduced(budget: usize, fails: impl Fn(&Scenario) -> bool) -> String {
        reduce(Scenario::parse(LARGE).unwrap(), budget, fails).to_string()
    }

    #[test]
    fn a_race_that_needs_another_seed_is_reduced_too() {
        let small = reduced(1000, |s| s.seed == 5 && s.has("tls") && s.has_step(Kind::Crash));
        assert_eq!(small, "servers 1 clients 1 seed 5 tls\nat 1s crash n2\n");
    }

    #[test]
    fn the_result_keeps_what_its_steps_need_to_be_read() {
        let small = reduced(1000, |s| s.has_step(Kind::Drill));
        assert_eq!(small, "servers 1 clients 1 seed 1 drills\nat 1.13s drill n1 3\n");
    }

    #[test]
    fn the_budget_limits_the_runs() {
        let runs = Cell::new(0);
        let never = |_: &Scenario| {
            runs.set(runs.get() + 1);
            false
        };
        assert_eq!(reduced(7, never), LARGE);
        assert_eq!(runs.get(), 7);
    }
}
