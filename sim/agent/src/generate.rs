//! Generates a random scenario (a cluster and its faults) from a seed.
//!
//! Consecutive seeds cycle through all kinds of steps. One in five ordinary scenarios with several
//! servers ends with 25 s in which the only fault is `aim`, which hits the current Raft leader,
//! because the time bounds seldom apply while faults overlap.

mod adoption;
mod datacenters;
mod drills;
mod evictions;
mod outages;
mod procedures;
mod profile;
mod stress;

use crate::{
    random::Random,
    scenario::{FEATURES, Kind, Scenario, Step},
};
pub use adoption::{ADOPTION_GOALS, REKEYING_GOALS};
pub use datacenters::DATACENTER_GOALS;
pub use drills::{LINK_FAULTS, generate_drills, generate_link_fault};
pub use outages::{OUTAGE_GOALS, generate_outage};
pub use procedures::generate_life;
pub use profile::{FIRST_CONSUL_SEED, Profile};
pub use stress::STRESS_GOALS;

/// The steps during which a service must stay in DNS.
pub(crate) const GENTLE: [Kind; 3] = [Kind::Upgrade, Kind::Reload, Kind::RotateKey];

/// The steps that change who is a member, where, or with which data.
const CHURN: [Kind; 9] = [
    Kind::Restart,
    Kind::Tear,
    Kind::Outage,
    Kind::Move,
    Kind::Reuse,
    Kind::Clone,
    Kind::Fill,
    Kind::Leave,
    Kind::Replace,
];

/// Time after which all agents count their cluster as bootstrapped, in milliseconds.
const BOOTSTRAPPED_MS: u64 = 6000;

/// The steps that involve Consul. Only [`Profile::Operations`] generates them.
pub const CONSUL_GOALS: &[&str] = &[
    "import",
    "migrate",
    "finish",
    "try-finish",
    "start-again",
    "abort",
    "kill-leader",
    "consul-down",
    "consul-slow",
];

/// Generates the scenario of a seed with [`generate_with_profile`]. The profile (the set of
/// possible features) is the one that earlier releases gave to this seed.
pub fn generate(seed: u64, is_dense: bool) -> Scenario {
    generate_with_profile(seed, Profile::of_released_seed(seed), is_dense)
}

/// The scenario of a seed. Each scenario uses only a few kinds of steps, so that they interact
/// often. A dense scenario has more steps, more churn and shorter pauses: it finds more races, but
/// fewer timeouts.
pub fn generate_with_profile(seed: u64, profile: Profile, is_dense: bool) -> Scenario {
    if profile == Profile::Stress {
        return stress::generate(seed, is_dense);
    }
    if profile == Profile::Adoption {
        return adoption::generate(seed, is_dense);
    }
    if profile == Profile::Rekeying {
        return adoption::generate_rekeying(seed, is_dense);
    }
    if profile == Profile::Datacenters {
        return datacenters::generate(seed, is_dense);
    }
    if profile == Profile::Evictions {
        return evictions::generate(seed, is_dense);
    }
    if profile.has_operations() && seed % 4 == 1 {
        return generate_migration(seed);
    }
    if profile.has_operations() && seed % 4 == 2 {
        return procedures::generate(seed, if is_dense { 40 } else { 12 });
    }
    let mut random = Random::new(seed, "scenario");
    let servers = random.pick(&[1, 3, 3, 3]);
    let clients = random.pick(&[1, 2, 2, 3]);
    // Consecutive seeds cycle through the kinds of steps for their first step, so that even a small
    // range of seeds covers each kind.
    let general = Kind::ALL.iter().copied().filter(|kind| {
        *kind != Kind::Up
            && !kind.is_drill()
            && !kind.is_adoption()
            && !kind.is_for_sites()
            && !CONSUL_GOALS.contains(&kind.form().0)
            && !OUTAGE_GOALS.contains(&kind.form().0)
            && !STRESS_GOALS.contains(&kind.form().0)
            && !kind.is_procedure()
    });
    let turn = (seed / 2 % general.clone().count() as u64) as usize;
    let first = general.clone().nth(turn).expect("it is in the range");
    let features = FEATURES.into_iter().filter(|feature| match *feature {
        _ if needed_feature(first) == Some(feature) => true,
        "doctor" | "consul" | "operator" | "drills" | "outages" | "steady" => false,
        "adopt" | "keyless" | "own-ca" | "datacenters" | "third" | "handmade" => false,
        "rekeying" => false,
        "journal" => profile == Profile::Journal,
        "trusting" | "enforced" => Random::new(seed, feature).percent(50),
        "packed" => Random::new(seed, feature).percent(40),
        "invite" => Random::new(seed, feature).percent(25),
        _ => random.percent(50),
    });
    let features = features.collect();
    let mut scenario = Scenario { servers, clients, seed, features, steps: Vec::new() };
    let is_useful = |kind: &Kind| needed_feature(*kind).is_none_or(|need| scenario.has(need));
    let mut useful: Vec<_> = general.filter(is_useful).collect();
    // Make these steps more likely, because they exercise the most code.
    useful.extend([Kind::Outage, Kind::Restore, Kind::Tear, Kind::Blackout, Kind::Age]);
    useful.extend([Kind::Cut, Kind::Sever, Kind::Block, Kind::Crash]);
    useful.extend([Kind::Aim; 6]);
    if is_dense {
        useful.extend(CHURN.repeat(2).into_iter().filter(is_useful));
    }
    let mut kinds: Vec<_> = match GENTLE.contains(&first) {
        true => GENTLE.into(),
        false => (0..random.between(1, 4)).map(|_| random.pick(&useful)).collect(),
    };
    kinds.insert(0, first);
    // Outages and restores find few bugs unless agents need certificates from the servers, so most
    // such scenarios get TLS.
    let needs_tls = kinds.contains(&Kind::Outage) || kinds.contains(&Kind::Restore);
    if needs_tls && !scenario.has("tls") && random.percent(70) {
        scenario.features.push("tls");
    }
    if scenario.has("acl") && kinds.contains(&Kind::Fill) {
        scenario.steps = stale_copy(random.bits() as usize % scenario.members(), seed % 2 == 1);
    }
    add_steps(&mut scenario, &kinds, &mut random, is_dense);
    if profile.has_operations() && seed.is_multiple_of(4) {
        add_import(&mut scenario, &mut random);
    }
    scenario.steps.sort_by_key(|step| step.at_ms);
    if servers > 1 && !is_dense && !GENTLE.contains(&first) {
        aim_at_leader(&mut scenario);
    } else if is_dense && seed % 50 == 49 {
        lose_quorum(&mut scenario);
    }
    for index in 0..scenario.steps.len() {
        if invites_stranger(&scenario, index) {
            scenario.steps[index].kind = Kind::Poweroff;
        }
    }
    scenario
}

/// Ends one scenario in five with a blocked port or link at the leader, for long enough that
/// sessions could expire. All other faults are healed first, because no time bound would be checked
/// while they last.
fn aim_at_leader(scenario: &mut Scenario) {
    let mut random = Random::new(scenario.seed, "aim");
    if random.percent(20) {
        let at_ms = scenario.steps.last().map_or(0, |step| step.at_ms) + 5000;
        let host = random.bits() as usize % scenario.primary();
        let fault = random.pick(&[3, 4, 4, 4, 5, 6]);
        scenario.steps.extend([
            Step::new(at_ms, Kind::Heal, 0, 0),
            Step::new(at_ms, Kind::Up, 0, 0),
            Step::new(at_ms + 25_000, Kind::Aim, host, fault),
            Step::new(at_ms + 50_000, Kind::Heal, 0, 0),
        ]);
    }
}

/// Appends a loss of the quorum to a scenario. The random steps of a dense scenario follow each
/// other too quickly for agents to notice such a loss.
fn lose_quorum(scenario: &mut Scenario) {
    let at_ms = scenario.steps.last().map_or(0, |step| step.at_ms) + 1000;
    let crash = |host| Step::new(at_ms + 20_000, Kind::Crash, host, 0);
    scenario.steps.extend([Kind::Heal, Kind::Up].map(|kind| Step::new(at_ms, kind, 0, 0)));
    scenario.steps.extend((0..=scenario.servers / 2).map(crash));
    scenario.steps.push(Step::new(at_ms + 35_000, Kind::Up, 0, 0));
}

const fn needed_feature(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::Reuse | Kind::Clone => Some("foreign"),
        Kind::Revoke | Kind::Expire => Some("acl"),
        _ => None,
    }
}

/// Generates a live migration. Hosts move from Consul, one goes back, and the operator asks to
/// finish the migration, first too early and then in time. A fault follows each such request, and
/// some of the other steps. Half of the scenarios begin with refused and interrupted attempts
/// ([`hesitate`]), and a quarter with aborted migrations ([`give_up`]).
fn generate_migration(seed: u64) -> Scenario {
    let mut random = Random::new(seed, "migration");
    let servers = 3;
    let clients = random.pick(&[1, 2]);
    let mut features = random.subset(&["acl", "tls", "mesh"], 40);
    features.push("consul");
    let hosts = servers + clients;
    let back = random.bits() as usize % hosts;
    let finish = (Kind::Finish, 0, 0);
    let mut plan = Vec::from_iter((0..hosts).rev().map(|host| (Kind::Migrate, host, 1)));
    plan.extend([(Kind::Migrate, back, 0), finish, (Kind::Migrate, back, 1)]);
    plan.extend([(random.pick(&[Kind::Revoke, Kind::Intention]), 0, 0), finish, finish, finish]);
    let mut steps = Vec::new();
    let mut at_ms = 0;
    let slow = random.pick(&[1, 20, 60]);
    let mut add = |after_ms, (kind, host, number)| {
        at_ms += after_ms;
        steps.push(Step::new(at_ms, kind, host, number));
    };
    if seed % 8 == 5 {
        for (after_ms, step) in hesitate(Random::new(seed, "hesitation"), hosts, slow) {
            add(after_ms, step);
        }
    } else if seed % 16 == 9 {
        for (after_ms, step) in give_up(Random::new(seed, "abort"), hosts, slow) {
            add(after_ms, step);
        }
    }
    for step in plan {
        add(0, (Kind::ConsulSlow, 0, slow));
        add(10 * random.between(50, 200), step);
        if step == finish || random.percent(20) {
            let host = random.bits() as usize % hosts;
            let leader = [(Kind::KillLeader, 0, 0), (Kind::KillLeader, 0, 1)];
            let others =
                [(Kind::ConsulDown, 0, 0), (Kind::Isolate, host, 0), (Kind::Restart, host, 0)];
            add(10 * random.between(0, 150), random.pick(&[&leader[..], &others].concat()));
            add(10 * random.between(100, 400), (Kind::Heal, 0, 0));
        }
    }
    Scenario { servers, clients, seed, features, steps }
}

/// The milliseconds since the previous step, followed by a step's kind, host and number.
type Timed = (u64, (Kind, usize, i64));

/// The steps of a hesitant migration: all hosts move from Consul, a request to finish is refused,
/// some hosts go back and move again, and the operator interrupts a second attempt to finish. In
/// between, the request to start the migration is repeated, and agents crash.
fn hesitate(mut random: Random, hosts: usize, slow: i64) -> Vec<Timed> {
    let first = random.bits() as usize % hosts;
    let order = Vec::from_iter((0..hosts).map(|n| (first + n) % hosts));
    let back = &order[..random.between(1, hosts as u64) as usize];
    let each = |hosts: &[usize], number| {
        Vec::from_iter(hosts.iter().map(|host| (Kind::Migrate, *host, number)))
    };
    let mut plan = [each(&order, 1), vec![(Kind::TryFinish, 0, 0)], each(back, 0)].concat();
    plan.extend(each(back, 1));
    plan.insert(random.bits() as usize % plan.len(), (Kind::StartAgain, first, 0));
    let mut steps = vec![(0, (Kind::ConsulSlow, 0, slow))];
    for step in plan {
        steps.push((10 * random.between(20, 100), step));
        if step.0 == Kind::TryFinish {
            // Finishing the migration first compares the catalogs of Consul and quorate, which
            // takes three seconds. Leave time for that.
            steps.push((10 * random.between(200, 500), (Kind::Up, 0, 0)));
        }
        if random.percent(20) {
            let host = random.bits() as usize % hosts;
            let kind = random.pick(&[Kind::Crash, Kind::Poweroff]);
            steps.push((10 * random.between(0, 50), (kind, host, 0)));
            steps.push((10 * random.between(10, 200), (Kind::Up, 0, 0)));
        }
    }
    let finish = random.pick(&[(Kind::Finish, 0, 0), (Kind::TryFinish, 0, 1)]);
    steps.push((10 * random.between(100, 300), finish));
    steps.push((10 * random.between(1, 60), (Kind::StartAgain, first, 0)));
    steps
}

/// The steps of an operator who aborts migrations from Consul. The first abort is refused, and
/// succeeds after all hosts have returned to Consul. In a second migration, a forced abort races
/// with the request to finish, while the applications keep using quorate. Then a third migration
/// starts.
fn give_up(mut random: Random, hosts: usize, slow: i64) -> Vec<Timed> {
    let first = random.bits() as usize % hosts;
    let each = |number| (0..hosts).map(move |n| (Kind::Migrate, (first + n) % hosts, number));
    let abort = (Kind::Abort, 0, 0);
    let start = (Kind::StartAgain, first, 0);
    let mut plan = Vec::from_iter(each(1).chain(each(0)));
    plan.insert(random.between(1, 2 * hosts as u64 - 1) as usize, abort);
    plan.push(abort);
    let mut steps = vec![(0, (Kind::ConsulSlow, 0, slow))];
    steps.extend(plan.into_iter().map(|step| (10 * random.between(20, 100), step)));
    steps.push((10 * random.between(100, 400), start));
    steps.extend(each(1).map(|step| (10 * random.between(20, 100), step)));
    steps.push((10 * random.between(100, 300), (Kind::Finish, 0, 0)));
    steps.push((10 * random.between(0, 10), abort));
    steps.push((10 * random.between(0, 100), (Kind::Abort, 0, 1)));
    if random.percent(50) {
        steps.push((10 * random.between(0, 10), (Kind::KillLeader, 0, random.pick(&[0, 1]))));
        steps.push((10 * random.between(100, 400), (Kind::Heal, 0, 0)));
    }
    steps.push((10 * random.between(400, 800), start));
    steps
}

/// Adds the import of a Consul snapshot shortly before a random step. A server restarts during the
/// import, or soon after it.
fn add_import(scenario: &mut Scenario, random: &mut Random) {
    let at_ms = random.pick(&scenario.steps).at_ms.saturating_sub(10 * random.between(0, 30));
    scenario.steps.push(Step::new(at_ms, Kind::Import, 0, 0));
    let at_ms = at_ms + 10 * random.between(1, 50);
    let host = random.bits() as usize % scenario.servers;
    scenario.steps.push(Step::new(at_ms, Kind::Restart, host, 0));
}

/// The lasting faults that `doctor` must diagnose: the step, its numeric argument, and the feature
/// that the scenario needs for it.
const LASTING: [(Kind, i64, Option<&str>); 15] = [
    (Kind::Crash, 0, None),
    (Kind::Poweroff, 0, None),
    (Kind::Isolate, 0, None),
    (Kind::Unplug, 0, None),
    (Kind::Block, 8300, None),
    (Kind::Block, 8301, None),
    (Kind::Block, 8302, Some("wan")),
    (Kind::Narrow, 0, None),
    (Kind::Lose, 50, None),
    (Kind::Fill, 0, None),
    (Kind::Clock, 5, None),
    (Kind::Clock, -90, None),
    (Kind::Toggle, 0, None),
    (Kind::Reuse, 0, Some("foreign")),
    (Kind::Clone, 0, Some("foreign")),
];

/// Generates a well-configured cluster for `doctor` to diagnose. With `has_fault`, consecutive
/// seeds cycle through the faults in `LASTING`. Without it, odd seeds lose 5% of all packets.
pub fn generate_diagnosis(seed: u64, has_fault: bool) -> Scenario {
    let mut random = Random::new(seed, "diagnosis");
    let servers = 3;
    let clients = random.pick(&[1, 2, 3]);
    let (kind, number, need) = LASTING[(seed % LASTING.len() as u64) as usize];
    let host = match (kind, number) {
        (Kind::Block, 8300 | 8302) => random.between(0, 2),
        (Kind::Clone | Kind::Reuse, _) => random.between(3, 2 + clients as u64),
        _ => random.between(0, 2 + clients as u64),
    } as usize;
    // Some faults have no effect behind NAT, so omit `nat` if the fault hits the last host, which
    // would be behind it.
    let fits = |word| word != "nat" || !has_fault || host + 1 < servers + clients;
    let optional = ["mesh", "wan", "nat", "foreign", "invite"].into_iter();
    let optional = optional.filter(|word| *word != "invite" || need.is_none());
    let optional = optional.filter(|w| random.percent(30) && fits(*w) || need == Some(*w));
    let features = optional.chain(["acl", "tls", "snapshots", "doctor"]).collect();
    let loss = |host| Step::new(0, Kind::Lose, host, 5);
    let steps = if has_fault {
        vec![Step::new(BOOTSTRAPPED_MS, kind, host, number)]
    } else if seed % 2 == 1 {
        (0..servers + clients).map(loss).collect()
    } else {
        Vec::new()
    };
    Scenario { servers, clients, seed, features, steps }
}

/// Calls [`generate_recovery_with_profile`] with the profile (the set of possible features) that
/// earlier releases gave to this seed.
pub fn generate_recovery(seed: u64) -> Scenario {
    generate_recovery_with_profile(seed, Profile::of_released_seed(seed))
}

/// An ordinary scenario, after which `doctor` must find no fault.
pub fn generate_recovery_with_profile(seed: u64, profile: Profile) -> Scenario {
    let mut scenario = generate_with_profile(seed, profile, false);
    // A scenario with the simulated operator already ends with `doctor`, so it needs no change.
    // One with several sites has its own final checks.
    if scenario.has("operator") || scenario.has("datacenters") {
        return scenario;
    }
    // Remove the steps that leave health checks critical, which `doctor` would rightly report.
    scenario.steps.retain(|step| ![Kind::Toggle, Kind::Register, Kind::Empty].contains(&step.kind));
    let at_ms = scenario.steps.last().map_or(0, |step| step.at_ms) + 5000;
    scenario.steps.push(Step::new(at_ms, Kind::Heal, 0, 0));
    scenario.features.push("doctor");
    scenario
}

fn add_steps(scenario: &mut Scenario, kinds: &[Kind], random: &mut Random, is_dense: bool) {
    let (factor, pauses) = if is_dense { (2, [20, 30, 250]) } else { (1, [30, 300, 800]) };
    let mut at_ms = scenario.steps.last().map_or(0, |step| step.at_ms);
    // A lasting scenario has one fault at a time, each for long enough that the invariants with a
    // time bound are checked.
    let is_lasting = !is_dense && random.percent(40);
    for count in 0..factor * random.between(3, if is_lasting { 5 } else { 9 }) {
        let longest = random.pick(&pauses);
        at_ms += 10 * random.between(0, longest);
        let kind = if count == 0 { kinds[0] } else { random.pick(kinds) };
        let (_, hosts, range) = kind.form();
        let host = if hosts > 0 { random.bits() as usize % scenario.members() } else { 0 };
        let number = match kind {
            Kind::Outage => random.pick(&[1, 30, 50, 73, 100, 2000]),
            // The later faults of `aim` belong to the profile `stress`.
            Kind::Aim => random.between(0, 6) as i64,
            Kind::Age => random.pick(&[8, 40, 80]),
            Kind::Cut => random.pick(&[0, 0, 8300, 8301]),
            Kind::Block => random.pick(&[8300, 8300, 8301, 8302]),
            Kind::Lose => random.pick(&[5, 20, 50]),
            Kind::Clock => random.pick(&[-3600, -90, -5, 5, 90, 3600]),
            _ => range.map_or(0, |range| {
                range.start() + random.between(0, range.end().abs_diff(*range.start())) as i64
            }),
        };
        let mut step = Step::new(at_ms, kind, host, number);
        if hosts > 1 {
            let others = scenario.members() as u64 - 1;
            step.peer = (host + random.between(1, others) as usize) % scenario.members();
        }
        scenario.steps.push(step);
        let sequel = match kind {
            Kind::Crash | Kind::Poweroff | Kind::Tear | Kind::Damage | Kind::Fill => Kind::Restart,
            Kind::Isolate | Kind::Block | Kind::Lose | Kind::Unplug => Kind::Heal,
            Kind::Aim if number < 2 => Kind::Up,
            Kind::Cut | Kind::Sever | Kind::Aim => Kind::Heal,
            Kind::Down => Kind::Up,
            _ => continue,
        };
        if is_lasting {
            at_ms += 10 * random.between(800, 2500);
            scenario.steps.push(Step::new(at_ms, sequel, host * sequel.form().1, 0));
            at_ms += 10 * random.between(0, 1600);
        } else if random.percent(70) {
            let longest = if is_dense { random.pick(&[100, 600]) } else { 1200 };
            let at_ms = at_ms + 10 * random.between(1, longest);
            let host = host * sequel.form().1;
            scenario.steps.push(Step::new(at_ms, sequel, host, 0));
        }
    }
}

/// Whether the step at `index` could legitimately merge the cluster under test with the unrelated
/// ("foreign") cluster on the same network.
///
/// A `reuse` step can give a `retry_join` address to the foreign host. An agent cannot tell that
/// from an intended join if it has never seen a member at that address, and its gossip pool has no
/// bootstrapped servers. docs/reference/joining.md says that the two clusters then merge.
fn invites_stranger(scenario: &Scenario, index: usize) -> bool {
    let step = scenario.steps[index];
    let before = &scenario.steps[..index];
    let has_moved = |s: &Step| s.host == step.host && matches!(s.kind, Kind::Move | Kind::Reuse);
    let adds_agent =
        |s: &Step| s.kind == Kind::Restore || s.kind == Kind::Replace && s.host != step.host;
    let is_open = scenario.has("wan") || scenario.steps[0].at_ms < BOOTSTRAPPED_MS;
    step.kind == Kind::Reuse
        && step.host < scenario.servers
        && before.iter().any(|s| adds_agent(s) || is_open && has_moved(s))
}

/// Steps in which a full disk keeps `host` from saving an ACL change, and the host later restarts
/// while it cannot reach the servers. Random steps seldom have this order.
fn stale_copy(host: usize, stays_full: bool) -> Vec<Step> {
    let steps = [
        (0, Kind::Fill, host),
        (1, Kind::Revoke, 0),
        (if stays_full { 18 } else { 6 }, Kind::Heal, 0),
        (13, Kind::Isolate, host),
        (14, Kind::Restart, host),
    ];
    steps.map(|(seconds, kind, host)| Step::new(seconds * 1000, kind, host, 0)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_seeds_keep_their_scenarios() {
        for seed in (0..4).chain(996..1004).chain([u64::MAX - 1]) {
            let profile = if seed < 1000 { Profile::Basic } else { Profile::Operations };
            assert_eq!(generate(seed, false), generate_with_profile(seed, profile, false));
            assert_eq!(generate_recovery(seed), generate_recovery_with_profile(seed, profile));
        }
    }

    #[test]
    fn the_profile_selects_the_features_whatever_the_size_of_the_seed() {
        for first in [0, 1000, u64::MAX - 3] {
            for (profile, is_expected) in [(Profile::Basic, false), (Profile::Operations, true)] {
                let scenario = |offset| generate_with_profile(first + offset, profile, false);
                let imports = scenario(0).steps.iter().any(|step| step.kind == Kind::Import);
                assert_eq!(imports, is_expected, "{first}");
                assert_eq!(scenario(1).has("consul"), is_expected, "{first}");
                assert_eq!(scenario(2).has("operator"), is_expected, "{first}");
            }
        }
    }

    #[test]
    fn generated_scenarios_read_back_and_have_every_step() {
        let all: Vec<_> = (0..200)
            .chain(1000..1100)
            .map(|seed| generate(seed, seed % 2 == 1))
            .chain([generate_drills(0), generate_link_fault(0)])
            .chain((0..20).map(generate_outage))
            .chain((0..30).map(|seed| stress::generate(seed, seed % 2 == 1)))
            .chain((0..8).map(|seed| evictions::generate(seed, seed % 2 == 1)))
            .chain((0..18).map(|seed| adoption::generate(seed, seed % 2 == 1)))
            .chain((0..30).map(|seed| adoption::generate_rekeying(seed, seed % 2 == 1)))
            .chain((0..30).map(|seed| datacenters::generate(seed, seed % 2 == 1)))
            .chain([generate_with_profile(0, Profile::Journal, false)])
            .collect();
        for scenario in &all {
            assert_eq!(Scenario::parse(&scenario.to_string()).as_ref(), Ok(scenario));
        }
        for kind in Kind::ALL {
            assert!(all.iter().flat_map(|s| &s.steps).any(|step| step.kind == *kind), "{kind:?}");
        }
    }
}
