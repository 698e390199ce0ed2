//! Packets of a recorded run arrive again: damaged, late, repeated, or under another key. With
//! encryption they change nothing. Without it, damaged and late packets do no lasting harm.

use quorate_core::{
    Label,
    wire::{self, Key, Keyring},
};
use sim::{
    Program, Scenario,
    aim::Aim,
    runner,
    sweep::{Sweep, sweep},
    world::{Injected, Options, Outcome},
};

/// The scenario whose packets the tests record and replay: joins, crashes, a leave and restarts.
const STORY: &str = "cluster 7 seed 4711
net latency 1ms..5ms
at 0s join n2..n5 via n1
at 4s join n6 n7 via n2
at 10s crash n6
at 14s leave n5
at 20s crash n7
at 21s restart n7
at 22s restart n5 join n1
at 60s heal
within 30s converged
";
/// Minimum delay of a replayed packet. It exceeds the network latency, so that the original packet
/// arrives first.
const LATE_NS: u64 = 20_000_000;
const RESTARTED: [u32; 3] = [5, 6, 7];

fn run(program: &Program, inject: Vec<Injected>) -> Outcome {
    let scenario = Scenario::parse(STORY).unwrap();
    let options = Options { program: program.clone(), inject, record: true, ..Options::default() };
    runner::run(scenario, options).unwrap()
}

fn program(encrypted: bool) -> Program {
    Program { encrypted, ..Program::default() }
}

/// A simple random generator.
struct Draws(u64);

impl Draws {
    fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % n.max(1)
    }
}

/// Damaged, shortened and repeated copies of the packets.
fn copies(recorded: &[Injected]) -> Vec<Injected> {
    let mut draws = Draws(7);
    let mut out = Vec::new();
    let last = recorded.last().map_or(0, |p| p.at);
    for p in recorded {
        let at = p.at + LATE_NS + draws.below(10_000_000_000);
        let like = |bytes: Vec<u8>| Injected { at, bytes, ..p.clone() };
        let mut flipped = p.bytes.clone();
        let bit = draws.below(flipped.len() as u64 * 8) as usize;
        flipped[bit / 8] ^= 1 << (bit % 8);
        let cut = draws.below(p.bytes.len() as u64) as usize;
        out.push(like(flipped));
        out.push(like(p.bytes[..cut].to_vec()));
        // Replay each packet twice unchanged. The second replays arrive in reverse order.
        out.push(like(p.bytes.clone()));
        out.push(Injected { at: last + LATE_NS + (last - p.at) / 8, ..p.clone() });
    }
    out
}

/// Two copies of each recorded packet: one encrypted with a gossip key that the cluster does not
/// have, and one unencrypted.
fn with_other_keys(recorded: &[Injected]) -> Vec<Injected> {
    let ring = Keyring::new(Key::new(&[1; 32]).unwrap());
    let label = || Label::new("dc1").unwrap();
    let other = Keyring::new(Key::new(&[99; 32]).unwrap());
    let mut envelopes = [
        wire::Envelope::new(label(), Some(wire::Encryptor::new(other, [9; 16], 1))),
        wire::Envelope::new(label(), None),
    ];
    let mut out = Vec::new();
    for p in recorded {
        let Some(body) = wire::peek_datagram(Some(&ring), &p.bytes) else { continue };
        for envelope in &mut envelopes {
            let mut bytes = Vec::new();
            envelope.begin(&mut bytes);
            bytes.extend_from_slice(&body);
            envelope.finish(&mut bytes);
            out.push(Injected { at: p.at + LATE_NS, bytes, ..p.clone() });
        }
    }
    out
}

/// Leaves out replayed packets to nodes that restart, because the new process has not seen the
/// original packet and cannot recognize the copy. Scenarios with a `replay` step test that case.
fn without_restarts(all: Vec<Injected>) -> Vec<Injected> {
    all.into_iter().filter(|p| !RESTARTED.contains(&p.to)).collect()
}

#[test]
fn an_encrypted_run_does_not_change() {
    let plain = run(&program(true), Vec::new());
    assert_eq!(plain.failures, []);
    assert!(plain.recorded.len() > 1_000, "{}", plain.recorded.len());
    let mut inject = without_restarts(copies(&plain.recorded));
    inject.extend(with_other_keys(&plain.recorded));
    let elsewhere = |p: &Injected| Injected { from: 1 + p.from % 4, ..p.clone() };
    inject.extend(without_restarts(copies(&plain.recorded)).iter().step_by(5).map(elsewhere));
    let count = inject.len();
    assert!(count > plain.recorded.len() * 4, "{count}");
    let disturbed = run(&program(true), inject);
    assert_eq!(disturbed.failures, []);
    assert!(disturbed.recorded == plain.recorded, "{count} packets changed the run");
}

#[test]
fn an_unencrypted_run_recovers() {
    let plain = run(&program(false), Vec::new());
    assert_eq!(plain.failures, []);
    let disturbed = run(&program(false), copies(&plain.recorded));
    assert_eq!(disturbed.failures, []);
    assert!(disturbed.recorded != plain.recorded, "the packets had no effect at all");
}

#[test]
#[ignore = "needs much CPU time"]
fn long_simulation_of_key_rotations() {
    let what = Sweep { aim: Aim::Keys, seeds: 100, jobs: 2, ..Sweep::default() };
    let report = sweep(&what, || {});
    let failed: Vec<String> = report
        .failed
        .iter()
        .map(|f| format!("seed {}: {}: {}", f.seed, f.failure.check, f.failure.message))
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert_eq!(report.missed(Aim::Keys), Vec::<&str>::new());
}
