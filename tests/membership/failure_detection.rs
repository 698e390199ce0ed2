//! Tests a cluster of 30 agents: it forms, and all agents notice a crash. No other member may be
//! marked failed. How long this may take is tested in the simulator.

use std::time::{Duration, Instant};

use crate::support::{Agent, Lab, Process, lab, until};

const AGENTS: usize = 30;
/// Timeout for each step. It is generous for busy machines.
const TIMEOUT: Duration = Duration::from_secs(60);

fn name(i: usize) -> String {
    format!("node-{i:02}")
}

fn start_all(lab: &Lab) -> Vec<Agent> {
    let spec = |i: usize| {
        let spec = lab.agent(&name(i), &format!("127.0.1.{}", i + 1)).arg("-retry-interval=100ms");
        if i == 0 { spec.server() } else { spec.arg("-retry-join=127.0.1.1") }
    };
    let mut agents: Vec<Agent> = (0..AGENTS).map(|i| spec(i).spawn()).collect();
    agents.iter_mut().for_each(Agent::ready);
    agents
}

/// Waits until each agent has logged all its expected lines. Returns the time of the last one.
fn last_line<'a>(
    agents: impl Iterator<Item = &'a Agent>,
    lines: impl Fn(&Agent) -> Vec<String>,
) -> Instant {
    let find = |process: &Process, wanted: &str| {
        until(wanted, TIMEOUT, || {
            let found = process.lines().into_iter().find(|l| l.text.contains(wanted));
            found.map(|l| l.at).ok_or_else(|| process.tail())
        })
        .0
    };
    let all = agents.flat_map(|a| {
        lines(a).into_iter().map(|wanted| find(&a.process, &wanted)).collect::<Vec<_>>()
    });
    all.max().expect("there are agents and lines")
}

fn alive_lines(of: &Agent) -> Vec<String> {
    let others = (0..AGENTS).filter(|i| of.ip.octets()[3] as usize != i + 1);
    others.map(|i| format!("member alive: {} 127.0.1.{}:8301", name(i), i + 1)).collect()
}

fn assert_sees(agent: &Agent, wanted: &[(String, String)]) {
    let wanted: Vec<_> = wanted.iter().map(|(n, s)| (n.as_str(), s.as_str())).collect();
    agent.sees(&wanted, TIMEOUT);
}

#[test]
fn thirty_agents_form_a_cluster_and_notice_a_crash() {
    let Some(lab) = lab!() else { return };
    let mut agents = start_all(&lab);
    let ready = Instant::now();
    let formed = last_line(agents.iter(), alive_lines).saturating_duration_since(ready);
    let everybody: Vec<(String, String)> =
        (0..AGENTS).map(|i| (name(i), "alive".to_owned())).collect();
    for a in &agents {
        assert_sees(a, &everybody);
    }

    let victim = 7;
    let killed = Instant::now();
    agents[victim].kill();
    let survivors = || agents.iter().enumerate().filter(|(i, _)| *i != victim).map(|(_, a)| a);
    let failed = format!("member failed: {}", name(victim));
    let noticed = last_line(survivors(), |_| vec![failed.clone()]).duration_since(killed);
    let mut expected = everybody;
    expected[victim].1 = "failed".to_owned();
    for a in survivors() {
        assert_sees(a, &expected);
        let others: Vec<_> = a.process.lines_with("member failed: ");
        assert_eq!(others.len(), 1, "{} has marked other members as failed: {others:?}", a.name);
        assert_eq!(a.process.lines_with("member left: ").len(), 0, "{}", a.tail());
    }
    println!("formed {formed:?} after the last start, failed everywhere after {noticed:?}");
}
