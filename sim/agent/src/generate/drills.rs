//! Generates scenarios that consist of drills: scripted tests of one situation each.

use crate::{
    random::Random,
    scenario::{DRILL_COUNT, Kind, Scenario, Step},
};

/// The drill (scripted test) that does nothing in a cluster with several servers. Drills are named
/// by their index in `run::drills::DRILLS`.
const NEEDS_ONE_SERVER: usize = 30;
/// The drills that do nothing in a cluster that was set up with `quorate init`.
const NEED_OWN_SETTINGS: [usize; 7] = [10, 18, 19, 20, 31, 38, 39];
/// The drills that take long. To keep runs short, they occur only as a scenario's first drill.
const ONLY_FIRST: [usize; 3] = [37, 38, 39];
/// A scenario's later drills have an index below this, so that a new drill does not change them.
const LATER_DRILLS: u64 = 40;

/// The minimum number of servers and the scenario features that the scripted test with the index
/// `drill` needs. Without them, the test does nothing.
const fn needs(drill: usize) -> (usize, &'static [&'static str]) {
    match drill {
        15 | 16 | 28 | 37 | 38 => (3, &[]),
        17 | 18 | 33 => (1, &["acl"]),
        19 => (1, &["wan"]),
        20 => (1, &["wan", "acl"]),
        21 => (1, &["tls"]),
        22 | 29 | 30 | 41..=45 => (1, &["invite"]),
        31 => (1, &["mesh", "acl"]),
        36 => (1, &["mesh", "invite"]),
        39 => (3, &["wan", "tls"]),
        49 => (3, &["acl"]),
        40 | 46 => (3, &["invite"]),
        _ => (1, &[]),
    }
}

/// The number of clients that a drill needs.
const fn clients(drill: usize) -> usize {
    match drill {
        41 | 43..=45 | 47 => 2,
        42 | 46 | 49 => 3,
        _ => 1,
    }
}

/// Generates a scenario with three drills (scripted tests) in a small cluster. Consecutive seeds
/// begin with each drill in turn. If the drills need conflicting features, the first drill wins.
pub fn generate_drills(seed: u64) -> Scenario {
    let mut random = Random::new(seed, "drills");
    let mut later = || random.bits() % LATER_DRILLS;
    let mut drills = [seed % DRILL_COUNT as u64, later(), later()].map(|n| n as usize);
    for later in &mut drills[1..] {
        if ONLY_FIRST.contains(later) {
            *later %= ONLY_FIRST[0];
        }
    }
    let [first, second, _] = drills.map(needs);
    let servers = match drills[0] {
        NEEDS_ONE_SERVER => 1,
        _ => random.pick(&[1, 1, 3]).max(first.0).max(second.0),
    };
    let is_needed = |word: &&str| first.1.contains(word) || second.1.contains(word);
    let optional =
        [("acl", 40), ("tls", 30), ("wan", 15), ("replication", 50), ("invite", 15), ("mesh", 0)];
    let fits = |word: &str| word != "invite" || !NEED_OWN_SETTINGS.contains(&drills[0]);
    let chosen =
        optional.into_iter().filter(|(w, p)| (random.percent(*p) || is_needed(w)) && fits(w));
    let features = chosen.map(|(word, _)| word).chain(["drills"]).collect();
    let step = |(at_ms, drill): (u64, usize)| {
        Step::new(at_ms, Kind::Drill, random.between(0, servers as u64) as usize, drill as i64)
    };
    let steps = [3000, 6000, 9000].into_iter().zip(drills).map(step).collect();
    let clients = clients(drills[0]);
    Scenario { servers, clients, seed, features, steps }
}

/// Number of scenarios of [`generate_link_fault`].
pub const LINK_FAULTS: u64 = 210;

/// Generates a scenario with three servers and two clients, in which one port or the path between
/// two hosts is blocked. [`LINK_FAULTS`] consecutive seeds cover every such fault, with each server
/// as the leader.
pub fn generate_link_fault(seed: u64) -> Scenario {
    let servers = 3;
    let hosts = 5;
    let mut faults = Vec::new();
    for (host, peer) in (0..hosts).flat_map(|host| (0..hosts).map(move |peer| (host, peer))) {
        let fault = |kind, port| Step { peer, ..Step::new(4000, kind, host, port) };
        let ports = [8301].into_iter().chain((peer < servers).then_some(8300));
        if host == peer {
            faults.extend(ports.map(|port| fault(Kind::Block, port)));
        } else {
            faults.extend(ports.chain([0]).map(|port| fault(Kind::Cut, port)));
            if host < peer {
                faults.push(fault(Kind::Sever, 0));
            }
        }
    }
    assert_eq!((faults.len() * servers) as u64, LINK_FAULTS);
    let number = (seed % LINK_FAULTS) as usize;
    let steps = vec![
        Step::new(3000, Kind::Lead, number % servers, 0),
        faults[number / servers],
        Step::new(4000, Kind::Endure, 0, 0),
    ];
    Scenario {
        servers,
        clients: hosts - servers,
        seed,
        features: vec!["acl", "tls", "drills"],
        steps,
    }
}
