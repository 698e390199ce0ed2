//! The metrics of every agent that have Consul's names, types and units, so that dashboards for
//! Consul find them. `local_server/stats.rs` has those of servers.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_core::{Counter, Stats};
use quorate_host::process;

use crate::{
    handle::AgentHandle,
    samples::{Metric, Value},
};

/// The label that Consul gives to the metric `name` at the agent `node`, and its value.
pub(super) fn label_of<'a>(name: &str, node: &'a str) -> Option<(&'static str, &'a str)> {
    match name.strip_prefix("consul.")?.split_once('.')?.0 {
        "dns" => Some(("node", node)),
        "memberlist" | "serf" => Some(("network", "lan")),
        _ => None,
    }
}

pub(super) fn gauges(stats: &Stats) -> Vec<Metric> {
    let mut all = Vec::new();
    let mut add = |name, help, value| all.push((name, help, Value::Gauge(value)));
    if let Some(bytes) = process::resident_bytes() {
        add("consul.runtime.alloc_bytes", "memory that the agent uses, in bytes", bytes);
        add("consul.runtime.sys_bytes", "memory that the system has given it, in bytes", bytes);
    }
    let help = "how slow this agent finds itself, where 0 is healthy";
    add("consul.memberlist.health.score", help, stats.awareness.into());
    all
}

pub(super) fn counters(handle: &AgentHandle, stats: &Stats) -> Vec<Metric> {
    let mut all = Vec::new();
    let mut add = |name, help, value| all.push((name, help, Value::Counter(value)));

    let rpcs = &handle.leader().stats;
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    add("consul.client.rpc", "requests to servers", load(&rpcs.requests));
    add("consul.client.rpc.exceeded", "requests that a limit has refused", load(&rpcs.exceeded));
    add("consul.client.rpc.failed", "requests to servers that have failed", load(&rpcs.failed));

    let seen = &stats.activity;
    add("consul.serf.member.join", "members that were new or came back", seen.joins);
    add("consul.serf.member.flap", "members that came back within a minute", seen.flaps);
    add("consul.serf.member.update", "changes of a member's address or tags", seen.updates);
    add("consul.serf.member.failed", "members that failed", seen.failures);
    add("consul.serf.member.left", "members that left", seen.leaves);
    add("consul.serf.events", "user events", stats.get(Counter::UserEvents));
    add("consul.memberlist.msg.alive", "news that a member is alive", seen.alive_claims);
    add("consul.memberlist.msg.suspect", "news that a member is suspected", seen.suspect_claims);
    add("consul.memberlist.msg.dead", "news that a member is gone", seen.failures + seen.leaves);
    add("consul.memberlist.tcp.accept", "accepted gossip connections", seen.streams_accepted);
    add("consul.memberlist.tcp.connect", "exchanges of member lists begun", seen.exchanges_opened);
    let bytes = stats.get(Counter::StreamBytesOut);
    add("consul.memberlist.tcp.sent", "bytes sent on gossip connections", bytes);
    let bytes = stats.get(Counter::DatagramBytesOut);
    add("consul.memberlist.udp.sent", "bytes sent in gossip datagrams", bytes);
    let bytes = stats.get(Counter::DatagramBytesIn);
    add("consul.memberlist.udp.received", "bytes received in gossip datagrams", bytes);
    all
}

pub(super) fn summaries(handle: &AgentHandle) -> [Metric; 10] {
    let requests = &handle.request_samples;
    let gossip = &handle.gossip_samples;
    [
        requests.domain_queries.metric("consul.dns.domain_query", "ms for a DNS lookup"),
        requests.reverse_queries.metric("consul.dns.ptr_query", "ms for a reverse DNS lookup"),
        requests.registrations.metric("consul.catalog.register", "ms for a registration"),
        requests.deregistrations.metric("consul.catalog.deregister", "ms for a deregistration"),
        handle.access().resolutions.metric("consul.acl.ResolveToken", "ms to resolve a token"),
        gossip.probes.metric("consul.memberlist.probeNode", "ms for a probe"),
        gossip.exchanges.metric("consul.memberlist.pushPullNode", "ms to exchange member lists"),
        gossip.rounds.metric("consul.memberlist.gossip", "ms to send a round of gossip"),
        gossip.coordinate_steps.metric("consul.serf.coordinate.adjustment-ms", "ms per move"),
        gossip.queued_events.metric("consul.serf.queue.Event", "user events that wait for gossip"),
    ]
}
