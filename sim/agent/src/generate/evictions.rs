//! Scenarios in which the simulated operator evicts a host while a voter is down, so that the
//! rotation of the gossip key has to wait.
//!
//! After restarts, outages or further evictions, the voter returns, is evicted or is replaced.

use crate::{
    random::Random,
    scenario::{Kind, Scenario, Step},
};

/// The steps and invariants that a sweep of these scenarios must reach.
pub(super) const GOALS: &[&str] =
    &["eviction-waits", "removed-host", "revoked-secret", "interrupt", "outage", "doctor"];

/// With more servers, autopilot would take the vote of the dead one, and nothing would wait.
const SERVERS: usize = 3;

/// A server fails, a client is evicted, and up to two things happen before the server returns or
/// is evicted, too. With `is_dense`, up to six things happen.
pub(super) fn generate(seed: u64, is_dense: bool) -> Scenario {
    let mut random = Random::new(seed, "evictions");
    let clients = random.pick(&[1, 2]);
    let mut features = random.subset(&["mesh", "trusting"], 30);
    features.push("operator");
    let dead = random.bits() as usize % SERVERS;
    let survivor = (dead + random.pick(&[1, 2])) % SERVERS;
    let evicted = SERVERS;
    let last_client = SERVERS + clients - 1;
    let spare = SERVERS + clients;

    let fault = random.pick(&[Kind::Crash, Kind::Poweroff, Kind::Isolate]);
    let mut plan = vec![(fault, dead, 0)];
    if random.percent(30) {
        plan.push((Kind::Poweroff, evicted, 0));
    }
    if random.percent(25) {
        plan.push((Kind::Interrupt, 0, random.between(1, 100) as i64));
    }
    plan.push((Kind::Evict, evicted, 0));

    let meanwhile = [
        (Kind::Restart, survivor, 0),
        (Kind::Restart, evicted, 0),
        (Kind::Evict, last_client, 0),
        (Kind::Add, spare, 0),
        (Kind::RotateKey, 0, 0),
        (Kind::Age, 0, 30),
        (Kind::Outage, 0, 1),
    ];
    for _ in 0..random.between(0, if is_dense { 6 } else { 2 }) {
        plan.push(random.pick(&meanwhile));
    }

    let repair = if fault == Kind::Isolate { (Kind::Heal, 0, 0) } else { (Kind::Restart, dead, 0) };
    let endings = [
        repair,
        (Kind::Evict, dead, 0),
        (Kind::Doctor, survivor, random.pick(&[0, 1])),
        // A new server replaces the dead one as a voter.
        (Kind::Add, spare + 1, 1),
    ];
    plan.push(endings[(seed % endings.len() as u64) as usize]);
    plan.push((Kind::Restart, evicted, 0));

    let mut steps = Vec::new();
    let mut at_ms = 0;
    for (kind, host, number) in plan {
        at_ms += 100 * random.between(1, 30);
        steps.push(Step::new(at_ms, kind, host, number));
    }
    Scenario { servers: SERVERS, clients, seed, features, steps }
}
