//! Scenarios of a cluster that enforces signatures, in which one client lies while the others
//! change their services, restart, join and leave. The first node is a server and always runs,
//! unless all servers are down. The last node of the cluster is the dishonest one.

use crate::{
    keyed::{Draws, Purpose},
    scenario::Scenario,
};

/// Coverage goals: each must occur in at least one run when many seeds are run (`sim sweep`).
pub(super) const REQUIRED: &[&str] =
    &["refusal", "refutation", "quorum", "user-events", "left", "rejoin", "keyring-done"];

/// The lies end at this time, in milliseconds.
const END_MS: u64 = 25_000;

/// Generates a scenario with a dishonest client from `seed`.
pub(super) fn dishonest(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Lie, u64::MAX);
    let servers = if draws.percent(50) { 1 } else { 3 };
    let liar = servers + draws.between(3, 4);
    let newcomer = liar + 1;
    let begins = if draws.percent(30) { 10 } else { 5000 };
    let mut steps = vec![
        (0, "enforce all".to_owned()),
        (0, "join all via n1".into()),
        (0, "register web on all".into()),
        (0, "register db on all".into()),
        (0, "register guarded on n1 n2".into()),
        (1000, "register shared on n1".into()),
        (begins, format!("lie n{liar} for {}ms", END_MS - begins)),
    ];
    let is_encrypted = draws.percent(50);
    if is_encrypted {
        steps.push((2000, "key install k2 on n1".into()));
        steps.push((draws.between(14_000, END_MS), "key use k2 on n1".into()));
    }
    let mut are_servers_down = false;
    for _ in 0..draws.between(4, 14) {
        let at = draws.between(6000, END_MS - 1000);
        let back = draws.between(at + 1, END_MS);
        let node = draws.between(2, liar - 1);
        let service = draws.pick(&["web", "db", "guarded", "large"]).unwrap_or(&"web");
        let (step, undo) = match draws.below(14) {
            0 | 1 => (format!("register {service} on n{node}"), None),
            2 => (format!("deregister {service} on n{node}"), None),
            3 => ("event deploy on n1".into(), None),
            4 => (format!("limit n{liar}"), None),
            5 if draws.percent(50) => (format!("evict n{liar}"), None),
            6 => (format!("crash n{node}"), Some(format!("restart n{node} join n1"))),
            7 => (format!("leave n{node}"), Some(format!("restart n{node} join n1"))),
            8 => (format!("isolate n{node}"), Some(format!("mend n{node}"))),
            9 => (format!("start n{newcomer} join n{liar} n1 keys k1 k2"), None),
            10 => (format!("restart n{node} at new-address join n1"), None),
            11 if !std::mem::replace(&mut are_servers_down, true) => {
                (format!("pause n1..n{servers} for {}ms", back - at), None)
            }
            12 => ("deregister shared on n1".into(), None),
            _ => ("register shared on n1".into(), None),
        };
        steps.push((at, if is_encrypted { step } else { step.replace(" keys k1 k2", "") }));
        steps.extend(undo.map(|undo| (back, undo)));
    }
    steps.sort_by_key(|(at, _)| *at);
    let steps = String::from_iter(steps.iter().map(|(at, step)| format!("at {at}ms {step}\n")));
    // A false report that a dead process still accepts connections keeps it suspected for up to
    // 45 s. Until then, its node ID is not free for a run at another address.
    let limit = if steps.contains("new-address") { 45 } else { 30 };
    let end = 30 + limit;
    // Whatever the client has said, the others must still be able to change everything.
    let text = format!(
        "cluster {liar} servers {servers} expect {servers} seed {seed}\n\
         net latency 1ms..5ms loss {}%\n{steps}\
         at 30s register web on all\nat 30s register shared on n1\n\
         within {limit}s converged\nwithin {limit}s quorum\n\
         at {end}s event done on n1\nwithin 10s event done everywhere\n",
        draws.below(3)
    );
    Scenario::parse(&text).unwrap_or_else(|e| unreachable!("{e}\n{text}"))
}
