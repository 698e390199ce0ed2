//! Drills: a healthy cluster meets one fault or procedure at a time.
//!
//! Under the random, overlapping faults of `sim sweep`, almost any delay or refusal is allowed. In
//! a drill, the outcome, its time and its cost are known, so they are checked closely. The seed
//! chooses the cluster, the order of the drills, and their parameters.
//!
//! After each drill, the cluster must be healthy again. The exact bounds are in the code of each
//! drill. The bounds on traffic are measured values plus a margin. A drill that hits a failure in
//! `tests/known-failures.txt` ends the run of its seed, which counts as failed only with
//! `--strict`.
//!
//! # Invariants
//!
//! The modules `raft`, `disk` and `gossip` describe the invariants of their drills.
//!
//! - `startup`: The cluster is healthy before its first drill.

/// Ends the drill unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($why:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)+));
        }
    };
}

/// Like `assert_eq!`, but returns an error from the calling test instead of panicking.
macro_rules! ensure_eq {
    ($got:expr, $due:expr, $($what:tt)+) => {{
        let got = &$got;
        let due = &$due;
        ensure!(got == due, "{}: {got:?} instead of {due:?}", format_args!($($what)+));
    }};
}

mod disk;
mod gossip;
mod raft;

use crate::{
    keyed::{Draws, Purpose},
    store::{Report, Violation},
};

/// The result of a test or of one of its steps. The error describes the unexpected behavior.
type Checked<T = ()> = Result<T, String>;
/// A drill: the name of an invariant, and the test function that checks it on a fixture `C`.
type Drill<C> = (&'static str, fn(&mut C) -> Checked);

/// The component that a set of drills tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Subject {
    /// Raft servers with the KV store, sessions and autopilot.
    Raft,
    /// The file of a server, and saved snapshots.
    Disk,
    /// Joins, leaves, and the replication of the catalog.
    Gossip,
}

impl Subject {
    /// Runs the drills (tests with one fault at a time) that `seed` selects for this component.
    ///
    /// # Errors
    /// Returns the first invariant that a drill finds broken.
    pub fn run(self, seed: u64) -> Result<Report, Violation> {
        let draws = Draws::new(seed, Purpose::Drill, self as u64);
        match self {
            Self::Raft => raft::run(seed, draws),
            Self::Disk => disk::run(draws),
            Self::Gossip => gossip::run(draws),
        }
    }
}

/// Looks `violation` up in `tests/known-failures.txt`, and returns the description of the known
/// bug.
pub fn known_fault(violation: &Violation) -> Option<&'static str> {
    include_str!("../../../tests/known-failures.txt").lines().find_map(|line| {
        let ["sim", rule, text, fault] = line.splitn(4, " | ").collect::<Vec<_>>()[..] else {
            return None;
        };
        (rule == violation.rule && violation.what.contains(text)).then_some(fault)
    })
}

fn choose<T: Clone>(draws: &mut Draws, from: &[T]) -> T {
    from[draws.below(from.len() as u64) as usize].clone()
}

/// Runs the tests in `drills` on `subject`. After each, `settle` checks that it is healthy again.
fn perform<C>(
    subject: &mut C,
    drills: impl IntoIterator<Item = Drill<C>>,
    settle: fn(&mut C) -> Checked,
) -> Result<(), Violation> {
    settle(subject).map_err(|what| Violation { rule: "startup", what })?;
    for (rule, drill) in drills {
        drill(subject).and_then(|()| settle(subject)).map_err(|what| Violation { rule, what })?;
    }
    Ok(())
}
