//! Runs whole agents and proxies on simulated hosts, from configuration files, and checks what
//! their users see over DNS and HTTP. Only the dishonest client knows an agent's inside.
//!
//! turmoil gives each process an event loop in virtual time. Hosts have a network and a disk of our
//! own: turmoil's cannot block a port, move an address, or keep a connection through a partition.
//!
//! A module uses only those below it in this list:
//!
//! - `shrink` reduces a failing scenario, and `render` draws a run.
//! - `run` starts the cluster and applies the steps.
//! - `generate` makes the scenario of a seed.
//! - `operator` sends an operator's requests, and `converge` checks the cluster after the faults.
//! - `workload` has the clients, and `snapshots` reads scheduled snapshots.
//! - `consul` is a model of the Consul cluster in a live migration.
//! - `checks` has the invariants that hold at all times.
//! - `conditions` says when a time bound is in force, and `known` lists the known failures.
//! - `instances` has the service instances that clients expect.
//! - `client` speaks HTTP and DNS, and `consul_snapshot` writes Consul's format.
//! - `cluster` has the configuration files.
//! - `scenario` is the language of scenario files.
//! - `process` is a host as one program sees it, and `log` takes its log.
//! - `socket` has the sockets of a process, and `event_loops` runs the processes.
//! - `network` and `disk` are the hardware.
//! - `random` makes all random decisions, and the function `lock` locks a mutex.
#![forbid(unsafe_code)]

mod checks;
mod client;
mod cluster;
mod conditions;
mod consul;
mod consul_snapshot;
mod converge;
mod disk;
mod event_loops;
mod generate;
mod instances;
mod known;
mod log;
mod network;
mod operator;
mod process;
mod random;
mod render;
mod run;
mod scenario;
mod shrink;
mod snapshots;
mod socket;
mod workload;

use std::{
    panic::Location,
    sync::{Mutex, MutexGuard, TryLockError},
};

pub use checks::{Event, Failure, INVARIANTS, Outcome};
pub use generate::{
    ADOPTION_GOALS, CONSUL_GOALS, DATACENTER_GOALS, FIRST_CONSUL_SEED, LINK_FAULTS, OUTAGE_GOALS,
    Profile, REKEYING_GOALS, STRESS_GOALS, generate, generate_diagnosis, generate_drills,
    generate_life, generate_link_fault, generate_outage, generate_recovery,
    generate_recovery_with_profile, generate_with_profile,
};
pub use known::{KnownFailure, known_failures};
pub use render::html;
pub use run::{OPERATOR_INVARIANTS, run};
pub use scenario::{DRILL_COUNT, ParseError, STEPS, Scenario, is_procedure};
pub use shrink::shrink;

/// The directory with the scenario files of the agent simulator.
pub const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");

/// Locks a mutex, and panics instead of deadlocking if it is already locked. A run has only one
/// thread: the mutexes exist because the agent's tasks must be `Send`.
#[track_caller]
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    match mutex.try_lock() {
        Ok(guard) => guard,
        Err(TryLockError::Poisoned(error)) => error.into_inner(),
        Err(TryLockError::WouldBlock) => panic!("locked twice at {}", Location::caller()),
    }
}
