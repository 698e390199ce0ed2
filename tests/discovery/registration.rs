//! Tests that the agent registers the services of Docker containers and Nomad allocations, with
//! mocks of Docker and Nomad. `scripts/try-registration` tests with the real programs.

mod docker;
mod isolation;
mod mock;
mod nomad;

use std::time::Duration;

use hickory_proto::rr::RecordType;

use crate::support::{Agent, Lab, Spec, until};

/// Timeout for the waits in these tests. It is shorter than the interval at which the agent lists
/// all containers again, so that such a resync cannot hide a missed event.
const SOON: Duration = Duration::from_secs(25);

/// Prepares a server agent with `settings` as its configuration file. Unlike a client, a server
/// does not leave the cluster when it stops, so its services stay in the catalog.
fn agent(lab: &Lab, settings: &str) -> Spec {
    let file = lab.write("one.hcl", settings);
    lab.agent("one", "127.0.0.10").server().arg(format!("-config-file={}", file.display()))
}

/// The ports of a service in DNS, sorted.
fn ports(agent: &Agent, service: &str) -> Vec<u16> {
    let answers = agent.dig(&format!("{service}.service.consul."), RecordType::SRV).answers();
    let port = |line: &String| line.split(' ').rev().nth(1)?.parse().ok();
    let mut ports: Vec<_> = answers.iter().map(|line| port(line).expect(line)).collect();
    ports.sort_unstable();
    ports
}

/// Waits until DNS has exactly these ports for a service.
fn has(agent: &Agent, service: &str, want: &[u16]) {
    until(&format!("{service} has the ports {want:?}"), SOON, || {
        let ports = ports(agent, service);
        if ports == want { Ok(()) } else { Err(format!("{ports:?}\n{}", agent.tail())) }
    });
}

/// Waits until a file in the data directory contains a text.
fn saves(spec: &Spec, file: &str, part: &str) {
    until(&format!("{file} has {part}"), SOON, || {
        let text = std::fs::read_to_string(spec.data().join(file)).unwrap_or_default();
        if text.contains(part) { Ok(()) } else { Err(text) }
    });
}
