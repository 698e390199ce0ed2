//! Tests of the clock by which keys expire, when wall clocks step or differ between servers.

use super::{probes::entry, *};

const START: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;

/// A command that sets the key `ttl`, and gives it a TTL of two days once for each time in `times`.
fn with_ttl(times: &[u64]) -> Command {
    let ttls = times.iter().map(|now_ms| Verb::Expire { after_ms: 48 * HOUR, now_ms: *now_ms });
    let verbs = [Verb::Set(Bytes::new(), 0)].into_iter().chain(ttls);
    Command::Keys(verbs.map(|verb| Op { key: "ttl".into(), verb }).collect())
}

/// Three servers whose clocks show [`START`].
fn at_start() -> Cluster {
    let mut cluster = Cluster::led_by_first(3);
    for replica in cluster.nodes.values_mut() {
        replica.set_clocks(START, 0);
    }
    cluster.run(1);
    cluster
}

/// Steps the wall clock of server `n`. Returns whether its expiry clock has followed a tick later.
fn follows_a_step(cluster: &mut Cluster, n: u8, wall: u64) -> bool {
    cluster.server(n).set_clocks(wall, 0);
    cluster.run(1);
    cluster.server(n).set_clocks(wall, 0) == wall
}

#[test]
fn a_leader_without_deadlines_follows_its_wall_clock_unless_a_write_may_add_one() {
    let mut cluster = at_start();
    assert!(follows_a_step(&mut cluster, 1, START + HOUR));
    cluster.cut_off(&[1]);
    cluster.write(&with_ttl(&[START + HOUR]));
    assert!(!follows_a_step(&mut cluster, 1, START));
}

#[test]
fn a_follower_without_deadlines_follows_its_wall_clock_unless_it_may_lack_one() {
    let mut cluster = at_start();
    cluster.stalled_disks.insert(node(3));
    cluster.write(&set("a", "1"));
    cluster.run(30);
    assert!(follows_a_step(&mut cluster, 2, START + HOUR));
    assert!(!follows_a_step(&mut cluster, 3, START + HOUR), "it has old entries to apply");
    cluster.cut_off(&[2]);
    cluster.run_until(|c| c.server(2).leader().is_none());
    assert!(!follows_a_step(&mut cluster, 2, START), "it has no leader");
}

#[test]
fn a_clock_that_keeps_stepping_costs_one_entry_for_each_review() {
    let mut cluster = at_start();
    cluster.write(&with_ttl(&[START]));
    let before = cluster.leader().last().index;
    for tick in 1..=3 * REVIEW_TICKS {
        cluster.leader().set_clocks(START + tick * HOUR, 0);
        cluster.run(1);
    }
    assert_eq!(cluster.leader().last().index - before, 3);
}

#[test]
fn a_rebase_from_before_the_start_does_not_move_the_clock_again() {
    let mut cluster = Cluster::default();
    let mut image = voter_of(1, 1, FIRST);
    let rebase = with_ttl(&[START - 23 * HOUR, START - 24 * HOUR]);
    image.entries.insert(2, entry(2, rebase.to_bytes()));
    cluster.start(image, 1);
    cluster.server(1).set_clocks(START, 0);
    cluster.run_until(|c| c.server(1).state().keys().get("ttl").is_some());
    assert_eq!(cluster.server(1).set_clocks(START, 0), START);
}

#[test]
fn a_snapshot_brings_the_time_of_the_leader() {
    let mut cluster = at_start();
    cluster.server(3).set_clocks(START + HOUR, 0);
    cluster.run(30);
    cluster.cut_off(&[3]);
    cluster.write(&with_ttl(&[START]));
    transfers::outrun_third(&mut cluster);
    cluster.run_until(|c| c.server(3).state().keys().get("ttl").is_some());
    assert_eq!(cluster.server(3).set_clocks(START + HOUR, 0), START);
}
