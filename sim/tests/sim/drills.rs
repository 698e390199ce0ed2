//! Runs the drills: simulations of a single fault or procedure, with tight bounds on the outcome.

use sim::drill::{Subject, known_fault};

fn passes(subject: Subject, seeds: u64) {
    for seed in 0..seeds {
        assert_eq!(
            subject.run(seed).err().filter(|v| known_fault(v).is_none()),
            None,
            "seed {seed}"
        );
    }
    assert_eq!(subject.run(0), subject.run(0));
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_raft_servers_in_their_drills() {
    passes(Subject::Raft, 40);
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_the_file_of_a_server_in_its_drills() {
    passes(Subject::Disk, 12);
}

#[test]
fn gossip_passes_its_drills() {
    passes(Subject::Gossip, 16);
}

/// In these seeds, a host takes the name of a dead member, restarts, and is then renamed. It must
/// not remember that member among its saved peers.
#[test]
fn a_replaced_member_does_not_come_back_as_failed() {
    for seed in [900_496, 307_287_284_733] {
        assert_eq!(Subject::Gossip.run(seed).err(), None, "seed {seed}");
    }
}

/// Runs a sample of the scenarios that block the traffic between two agents. `.ci/run release`
/// runs all of them.
#[cfg(feature = "turmoil")]
#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_whole_agents_beside_a_blocked_link() {
    for seed in (0..sim_agent::LINK_FAULTS).step_by(71) {
        let scenario = sim_agent::generate_link_fault(seed);
        assert_eq!(sim_agent::run(&scenario, false).failure, None, "{scenario}");
    }
}

#[cfg(feature = "turmoil")]
#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_whole_agents_in_each_drill() {
    for seed in 0..sim_agent::DRILL_COUNT as u64 {
        let scenario = sim_agent::generate_drills(seed);
        assert_eq!(sim_agent::run(&scenario, false).failure, None, "{scenario}");
    }
}

#[cfg(feature = "turmoil")]
#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_a_dishonest_client_with_and_without_enforcement() {
    let failure = |features: &str| {
        let text = format!("servers 3 clients 1 seed 1 {features}\nat 3s drill n1 40\n");
        sim_agent::run(&sim_agent::Scenario::parse(&text).unwrap(), false).failure
    };
    assert_eq!(failure("invite drills"), None);
    let gains = failure("invite drills trusting").unwrap().message;
    for gain in [
        "an agent certificate for n1",
        "a certificate that outlasts its eviction",
        "a certificate for ledger",
        "a change of acl/acme/forged",
        "a change of acl/address/forged",
        "a change of acl/pair/",
        "a change of acl/suggestions",
        "a change of catalog/nodes",
    ] {
        assert!(gains.contains(gain), "{gain} is not in: {gains}");
    }
}

#[cfg(feature = "turmoil")]
#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_forged_gossip_without_enforcement() {
    let text = "servers 1 clients 3 seed 1 invite drills trusting\nat 3s drill n1 42\n";
    let outcome = sim_agent::run(&sim_agent::Scenario::parse(text).unwrap(), false);
    let changes = outcome.failure.unwrap().message;
    for change in
        ["DNS", "members", "nodes", "servers", "leader", "events", "LAN keyring", "WAN keyring"]
    {
        assert!(changes.contains(&format!("{change}\":")), "{change} is not in: {changes}");
    }
}

#[cfg(feature = "turmoil")]
#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_a_replayed_removal_without_a_horizon() {
    let text = "servers 1 clients 2 seed 1 invite drills trusting\nat 3s drill n1 43\n";
    let outcome = sim_agent::run(&sim_agent::Scenario::parse(text).unwrap(), false);
    let message = outcome.failure.unwrap().message;
    assert!(message.contains("far.service at n2: [10, 11] instead of [10]"), "{message}");
}
