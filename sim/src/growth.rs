//! How times and traffic grow with the size of a cluster: one run per size, with the same steps.

use std::fmt::Write as _;

use quorate_core::PROTOCOL_VERSIONS;

use crate::{
    Program, Scenario, runner,
    world::{Options, Span},
};

/// The smallest cluster that has enough hosts for all failures and upgrades that are measured.
pub const SMALLEST: u32 = 10;
/// What each expectation of the scenario measures, in their order.
const ROWS: [&str; 7] = [
    "all start at once",
    "rolling upgrade",
    "after its last restart",
    "at rest",
    "a process is killed",
    "a host loses power",
    "a rack loses power",
];

/// The text of the measured scenario for `size` hosts, which send up to 1 Gbit/s each. All times
/// are multiplied by `patience`.
///
/// The rack that loses power has 40 hosts. The rolling upgrade restarts 100 hosts of the previous
/// protocol version, ten per second. Neither affects more than a fifth of the hosts.
pub fn scenario(size: u32, patience: u64) -> String {
    let rack = (size / 5).min(40);
    let old = (size / 5).min(100);
    let killed = size;
    let lost = size - 1;
    let first_old = size / 2;
    let rack = format!("n4..n{}", 3 + rack);
    let [upgrade, rest, killing, losing, rack_loss] = [10, 25, 35, 38, 43].map(|s| s * patience);
    let short = 5 * patience;
    let long = 10 * patience;
    let (oldest, newest) = PROTOCOL_VERSIONS;
    let mut text = format!(
        "cluster {size} servers 3 expect 3 seed 1\nnet bandwidth 125000000\n\
         protocol n{first_old}..n{} {oldest}..{}\n\
         at 0s join all via n1\nwithin {long}s converged\n",
        first_old + old - 1,
        newest - 1,
    );
    for nth in 0..old {
        let at = upgrade * 1000 + u64::from(nth) * 100;
        let node = first_old + nth;
        // Writing to a string does not fail.
        let _ = writeln!(text, "at {at}ms restart n{node} protocol {oldest}..{newest}");
        if nth == 0 {
            let _ = writeln!(text, "for {}ms n2 not failed", old * 100);
        }
    }
    text + &format!(
        "within {short}s converged\nat {rest}s heal\nfor {long}s n1 not failed\n\
         at {killing}s crash n{killed}\nwithin {short}s n{killed} failed everywhere\n\
         at {losing}s poweroff n{lost}\nwithin {short}s n{lost} failed everywhere\n\
         at {rack_loss}s poweroff {rack}\nwithin {long}s {rack} failed everywhere\n\
         never false-failed\n"
    )
}

/// Runs the scenario for `size` hosts, and returns one table row per measurement.
///
/// # Errors
///
/// Fails if the size is invalid, an invariant is broken, or quorate's own constants miss a time
/// bound. The error has the rows measured so far, followed by the failures.
pub fn measure(size: u32, name: &str, program: &Program) -> Result<String, String> {
    let patience = if program.unbounded { 12 } else { 1 };
    let scenario = Scenario::parse(&scenario(size, patience)).map_err(|e| format!("{e}\n"))?;
    let options =
        Options { program: program.clone(), stop_at_failure: false, ..Options::default() };
    let mut outcome = runner::run(scenario, options).map_err(|e| format!("{e}\n"))?;
    outcome.measures.spans.sort_by_key(|span| span.line);
    let rows = ROWS.iter().zip(&outcome.measures.spans);
    let mut table: String = rows.map(|(what, span)| row(size, name, what, span)).collect();
    // The deadlines hold only for quorate's protocol constants. With others (`unbounded`), count
    // only failures of safety invariants, whose names begin with `S`.
    let counts = |check: &str| !program.unbounded || check.starts_with('S');
    let failures: Vec<_> = outcome.failures.iter().filter(|f| counts(&f.check)).collect();
    for f in &failures {
        let _ = writeln!(table, "{} at {} ms: {}", f.check, f.t / 1_000_000, f.message);
    }
    if failures.is_empty() { Ok(table) } else { Err(table) }
}

/// The first line of the table.
pub const HEAD: &str =
    " hosts  profile     what                    seconds  bytes per host  busiest host";

fn row(size: u32, name: &str, what: &str, span: &Span) -> String {
    let seconds = format!("{}{:.2}", if span.is_met { "" } else { ">" }, span.ns as f64 / 1e9);
    format!(
        "{size:>6}  {name:<10}  {what:<22} {seconds:>8} {:>15} {:>13}\n",
        span.average, span.most
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_has_a_line_and_meets_its_time() {
        for size in [SMALLEST, 40] {
            let table = measure(size, "quorate", &Program::default()).unwrap();
            let seconds = |what: &str| -> f64 {
                let line = table.lines().find_map(|line| line.split_once(what)).unwrap();
                line.1.split_whitespace().next().unwrap().parse().unwrap()
            };
            assert_eq!(table.lines().count(), ROWS.len(), "{table}");
            assert!(seconds("a process is killed") < 0.4, "{table}");
            assert!(seconds("a host loses power") <= 2.0, "{table}");
        }
    }
}
