//! Measures how the protocol behaves when its constants differ from the defaults:
//!
//! ```console
//! $ cargo run --release -p sim --example tables [CONSTANT...]
//! ```
//!
//! It prints the tables of `sim compare`. `docs/internals/constants.md` says what follows from
//! them.

use std::process::ExitCode;

use sim::{
    compare::{self, Comparison},
    constants,
};

/// Number of nodes, number of seeds, and cases of [`compare::CASES`].
type Runs = (u32, u64, &'static [&'static str]);

/// Runs that measure how fast updates reach all members.
const SPREAD: &[Runs] =
    &[(128, 5, &["start-loss-10", "crash"]), (50, 10, &["partition", "leave-loss-30"])];

/// Each protocol constant with the values to try, and the runs in which its value matters.
const MEASURED: &[(&str, &[Runs])] = &[
    ("probe_interval=600,1000,2000", &[(32, 20, &["poweroff", "rest", "loss-30"])]),
    ("probe_timeout=200,500,800", &[(32, 20, &["poweroff", "far", "loss-30"])]),
    (
        "ping_repeats=0,1,2,4",
        &[(32, 20, &["far", "lossy-host"]), (50, 3, &["loss-30-10m"]), (128, 3, &["loss-30"])],
    ),
    ("final_probes=0,8,32,128", &[(32, 20, &["lossy-host"])]),
    ("indirect_checks=0,1,3,6", &[(32, 20, &["poweroff-loss-10", "loss-30", "cut"])]),
    ("nack_percent=40,60,80,100", &[(32, 20, &["poweroff", "poweroff-loss-10"])]),
    (
        "unreachable.min=500,1000,1500,2000,3000",
        &[(32, 20, &["poweroff-loss-10", "blip-3s"]), (50, 3, &["loss-30-10m"])],
    ),
    ("unreachable.max=1500,2000,4000,8000", &[(32, 20, &["poweroff-loss-10", "blip-3s"])]),
    ("silent=0,350,1000", &[(32, 20, &["poweroff", "blip-3s", "lossy-host"])]),
    (
        "unresponsive.min=3000,4500,6000,10000,12000,15000",
        &[(32, 20, &["pause-5s", "pause-10s"]), (32, 10, &["blocked-8", "starve-8"])],
    ),
    ("timeout_by_size=0,1", &[(50, 20, &["poweroff-loss-10"]), (128, 5, &["poweroff-loss-10"])]),
    (
        "suspicion_confirmations=0,1,2,4",
        &[(32, 20, &["poweroff", "poweroff-loss-10", "lossy-host"])],
    ),
    ("refused_grace=0,100,300,1000", &[(32, 20, &["crash", "restart"])]),
    ("graded_evidence=0,1", &[(32, 20, &["crash", "pause-5s"]), (32, 10, &["blocked-8"])]),
    ("isolated_after=0,1000,2000,3000,5000,10000", &[(32, 20, &["isolate", "blip-3s"])]),
    ("observers=0,1,2,3,5", &[(32, 20, &["crash", "poweroff", "rest"])]),
    ("gossip_interval=100,200,500", SPREAD),
    ("gossip_fanout=1,2,3,5", SPREAD),
    ("ring_targets=0,1,2,3", SPREAD),
    ("retransmit_mult=1,2,4,8", SPREAD),
    ("count_received=0,1", SPREAD),
    ("immediate_gossip=0,1", SPREAD),
    ("immediate_rounds=1,8,32", SPREAD),
    ("gossip_to_failed=0,5000,30000", &[(32, 20, &["isolate", "partition"])]),
    (
        "awareness_max=0,2,4,8,16",
        &[(32, 20, &["lossy-host"]), (32, 10, &["blocked-8", "starve-8"])],
    ),
    (
        "full_sync_interval=0,10000",
        &[(128, 5, &["start-loss-10"]), (128, 1, &["rest"]), (50, 10, &["partition"])],
    ),
    ("digest_quiet=0,50,150,500,2000", SPREAD),
    ("reconnect_interval=1000,5000,15000,30000", &[(32, 20, &["partition", "isolate"])]),
    ("stream_timeout=1000,3000,10000,30000", SPREAD),
    ("connect_hedge=0,200,500,1000", SPREAD),
    ("coordinates=0,1", &[(128, 1, &["rest"])]),
    ("lateness=20,100,300,1500", &[(256, 1, &["starve-all", "saturated"])]),
    ("pause_threshold=500,1500,5000", &[(32, 10, &["blocked-8", "starve-8"])]),
];

/// The name in `NAME=V1,V2`.
fn name(values: &str) -> &str {
    values.split('=').next().unwrap_or_default()
}

fn measure(values: &str, runs: &[Runs]) -> Result<(), String> {
    for &(size, seeds, cases) in runs {
        let what = Comparison {
            sizes: vec![size],
            cases: cases.iter().map(|&case| case.to_owned()).collect(),
            profiles: constants::parse(values)?,
            seeds,
            jobs: std::thread::available_parallelism().map_or(1, usize::from),
        };
        println!("{}", compare::table(&compare::compare(&what, || {})));
    }
    Ok(())
}

fn main() -> ExitCode {
    let only: Vec<String> = std::env::args().skip(1).collect();
    if let Some(o) = only.iter().find(|o| !MEASURED.iter().any(|m| name(m.0) == **o)) {
        let known: Vec<&str> = MEASURED.iter().map(|m| name(m.0)).collect();
        eprintln!("tables: `{o}` is not measured; use {}", known.join(", "));
        return ExitCode::from(2);
    }
    for (values, runs) in MEASURED {
        if !only.is_empty() && !only.iter().any(|o| o == name(values)) {
            continue;
        }
        if let Err(e) = measure(values, runs) {
            eprintln!("tables: {e}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::Tuning;

    #[test]
    fn constants_and_cases_exist_and_our_value_is_measured() {
        for (values, runs) in MEASURED {
            let profiles = constants::parse(values).unwrap();
            let ours = profiles.iter().any(|p| p.program.tuning == Tuning::default());
            assert!(ours, "{values}");
            for case in runs.iter().flat_map(|r| r.2) {
                assert!(compare::CASES.iter().any(|c| c.0 == *case), "{values}: {case}");
            }
        }
    }
}
