//! Scenarios for the WAN gossip pool of three datacenters, 80 to 250 ms apart: links are cut, and
//! servers are replaced. Run them with `--profile wan`.

use crate::{
    keyed::{Draws, Purpose},
    scenario::Scenario,
};

/// Coverage goals: each must occur in at least one run when many seeds are run (`sim sweep`).
pub(super) const REQUIRED: &[&str] = &["suspected", "failed", "merge"];

/// The servers of a datacenter, as `n4..n6`.
fn group(sizes: &[u64; 3], which: usize) -> String {
    let first = 1 + sizes[..which].iter().sum::<u64>();
    format!("n{first}..n{}", first + sizes[which] - 1)
}

/// Generates a scenario of three datacenters from `seed`.
pub(super) fn datacenters(seed: u64) -> Scenario {
    let mut draws = Draws::new(seed, Purpose::Draw, 3);
    let sizes = [(); 3].map(|()| draws.between(1, 5));
    let all = [0, 1, 2].map(|which| group(&sizes, which));
    let nodes: u64 = sizes.iter().sum();
    // These latencies are one-way, so a round trip takes 80 to 250 ms.
    let lines = [(0, 1), (0, 2), (1, 2)].map(|(a, b)| {
        let least = draws.between(40, 80);
        let most = draws.between(80, 125);
        let loss = draws.between(0, 2);
        format!("link {} <-> {} latency {least}ms..{most}ms loss {loss}%", all[a], all[b])
    });
    let mut text = format!("cluster {nodes} seed {seed}\n");
    let mut add = |line: String| text += &format!("{line}\n");
    let connect = |t: u64| lines.iter().map(move |line| format!("at {t}s {line}"));
    connect(0).for_each(&mut add);
    add("at 1s join all via n1".into());
    add("within 60s converged".into());
    let mut t = 90;
    for _ in 0..draws.between(1, 3) {
        let which = draws.below(3) as usize;
        if draws.percent(60) {
            let others = [(which + 1) % 3, (which + 2) % 3].map(|other| all[other].clone());
            add(format!("at {t}s partition {} | {}", all[which], others.join(" ")));
            t += draws.between(5, 200);
            add(format!("at {t}s heal"));
            connect(t).for_each(&mut add);
        } else {
            let lost = draws.between(1, nodes);
            let via = if lost == 1 { 2 } else { 1 };
            add(format!("at {t}s crash n{lost}"));
            t += draws.between(5, 60);
            add(format!("at {t}s restart n{lost} fresh join n{via}"));
        }
        add("within 90s converged".into());
        t += 120;
    }
    add("never false-failed".into());
    Scenario::parse(&text).unwrap_or_else(|e| unreachable!("seed {seed}: {e}\n{text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_drawn_is_valid_and_the_same_each_time() {
        for seed in 0..300 {
            let s = datacenters(seed);
            assert_eq!(s, datacenters(seed));
            assert_eq!(Scenario::parse(&s.to_string()), Ok(s), "seed {seed}");
        }
    }
}
