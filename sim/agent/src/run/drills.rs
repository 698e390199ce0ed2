//! Drills: scripted tests that put a healthy cluster through one situation of the manual at a time.
//! No other workload runs, so a drill can check outcome, timing, cost and log lines closely.

/// Ends the drill unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($why:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)+));
        }
    };
}

/// Returns an error from the enclosing function unless two values are equal.
macro_rules! ensure_eq {
    ($got:expr, $due:expr, $($what:tt)+) => {{
        let got = &$got;
        let due = &$due;
        ensure!(got == due, "{}: {got:?} instead of {due:?}", format_args!($($what)+));
    }};
}

mod access;
mod backups;
mod changes;
mod credentials;
mod data_dir;
mod datacenters;
mod dishonest;
mod docker;
mod enrolled;
mod external;
mod files;
mod guests;
mod handshakes;
mod health;
mod joins;
mod journal;
mod links;
mod members;
mod mesh;
mod oldest;
mod rates;
mod secrets;
mod serverless;
mod servers;
mod state;
mod tools;

pub(super) use dishonest::{finish, pose_as_datacenter, start};

use super::{STARTUP, World};
use crate::{
    lock,
    scenario::{DRILL_COUNT, Kind, Step},
};

/// The result of a drill (a scripted test) or of a part of it. The error describes the wrong
/// behavior.
pub(super) type Checked<T = ()> = Result<T, String>;
/// The name of an invariant, and the drill that checks it at a host.
type Drill = (&'static str, fn(&mut World, usize) -> Checked);

/// All drills. The step `drill` selects one by its index, and `generate::drills` lists the features
/// that each index needs.
const DRILLS: [Drill; DRILL_COUNT] = [
    ("check-pace", health::probe),
    ("check-expiry", health::lapse),
    ("containers", docker::follow),
    ("corrupt-file", files::corrupt_copies),
    ("corrupt-file", files::corrupt_state),
    ("saved-services", files::save_services),
    ("saved-services", files::downgrade),
    ("write-retry", files::fill_disk),
    ("idle", members::idle),
    ("grace", members::stop_briefly),
    ("join-pace", members::join),
    ("history", members::miss_history),
    ("snapshot-schedule", servers::schedule),
    ("large-store", servers::grow),
    ("error-names-cause", servers::explain),
    ("leader-restart", servers::restart_leader),
    ("grace", members::cut_off),
    ("registration-acl", access::register),
    ("agent-tokens", access::set_tokens),
    ("wan-failover", datacenters::fail_over),
    ("wan-copy", datacenters::replicate),
    ("agent-certificate", files::renew),
    ("missed-key", members::miss_rotation),
    ("renewal-time", servers::renew_session),
    ("saved-catalog", files::save_catalog),
    ("leaf-kept", files::keep_leaf),
    ("intention", access::match_intentions),
    ("external-copy", external::follow),
    ("snapshot-failover", servers::save_without_leader),
    ("limited-host", enrolled::withhold),
    ("missed-ca", enrolled::miss_cas),
    ("proxy-follows", mesh::follow),
    ("private-files", secrets::guard),
    ("deleted-token", secrets::delete_token),
    ("saved-identity", state::keep_identity),
    ("snapshot-files", backups::keep),
    ("evicted-host", mesh::evict),
    ("new-cluster", joins::begin_clusters),
    ("server-change", changes::change_servers),
    ("wan-change", datacenters::change),
    ("dishonest-client", dishonest::overreach),
    ("month-without-servers", serverless::last_a_month),
    ("dishonest-gossip", dishonest::forge),
    ("replayed-removal", external::replay),
    ("lost-credential", credentials::lose),
    ("contested-host", dishonest::contend),
    ("false-failures", dishonest::accuse),
    ("oldest-instance", oldest::agree),
    ("rate-limit", rates::limit_writes),
];

impl World {
    /// Runs the drill (scripted test) that a step selects, and waits until the cluster is healthy
    /// again.
    pub(super) fn drill(&mut self, Step { kind, host, number, .. }: Step) -> Option<()> {
        let (invariant, drill): Drill = match kind {
            Kind::Lead => ("full-service", links::prepare),
            Kind::Endure => ("full-service", links::serve),
            _ => DRILLS[number as usize],
        };
        lock(&self.checks).logs = Some(Vec::new());
        let result = drill(self, host % self.scenario.primary());
        let has_passed = result.is_ok();
        lock(&self.checks).check(invariant, has_passed, || result.err().unwrap_or_default());
        // End the run even if `tests/known-failures.txt` lists the failure, because the test has
        // stopped halfway and left the cluster in an unknown state.
        if !has_passed {
            return None;
        }
        self.heal();
        (0..self.machines.len()).for_each(|host| self.start(host));
        self.converge(STARTUP)
    }
}
