//! The values of all metrics at one moment.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use quorate_base::counters::{DnsCounters, HttpCounters, IoCounters};
use quorate_catalog::{
    record::{CheckStatus, HOST_PROXY},
    view::{Status, View},
};
use quorate_certificates::tls::Certificates;
use quorate_core::Stats;
use quorate_host::sync::Lock as _;
use quorate_proxy::plan::Count;

use super::consul;
use crate::{
    handle::AgentHandle,
    samples::{Interval, Metric, Value},
};

/// The first part of every metric's name.
pub(super) const PREFIX: &str = "quorate";

/// The counters and certificates from which the agent's metrics are read.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The counters of the HTTP server.
    pub http: Arc<HttpCounters>,
    /// The network IO counters of the gossip task.
    pub io: Arc<IoCounters>,
    /// The counters of the DNS server, if there is one.
    pub dns: Option<Arc<DnsCounters>>,
    /// The agent's certificates.
    pub certificates: Vec<Arc<Certificates>>,
}

/// The values of all metrics at one moment.
#[derive(Debug)]
pub struct Snapshot {
    pub(super) gauges: Vec<(&'static str, u64)>,
    pub(super) members: Vec<(Status, usize)>,
    pub(super) counters: Vec<(&'static str, u64)>,
    /// Metrics that already have their full names, so that `PREFIX` is not added: those with
    /// Consul's names, and those of the Raft store.
    pub(super) named: Vec<Metric>,
    /// The mesh traffic that local proxies have counted, per source and destination service.
    pub pairs: Vec<Count>,
    /// The gauges about the whole datacenter, which only the text formats have.
    pub(crate) families: Vec<GaugeFamily>,
    /// The name of this agent.
    pub(super) node: String,
    /// The last finished interval. `None` during the first one.
    pub(super) interval: Option<Arc<Interval>>,
}

/// A counter with its complete name.
pub(super) struct Total<'a> {
    pub(super) name: String,
    pub(super) labels: Vec<(&'static str, &'a str)>,
    pub(super) total: u64,
}

impl Total<'_> {
    /// The key of this counter in an [`Interval`]. It is a hash, because the names and labels of
    /// all mesh traffic counters would take megabytes.
    pub(super) fn key(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one((&self.name, &self.labels))
    }
}

/// A gauge with one value for each set of labels.
#[derive(Debug)]
pub(crate) struct GaugeFamily {
    pub(crate) name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) series: Vec<(Vec<(&'static str, String)>, usize)>,
}

/// A mesh traffic counter per pair of services: its name, its help text, and how to read its value.
type OfPair = (&'static str, &'static str, fn(&Count) -> u64);

/// The counters that are reported for each pair of services.
pub(super) const OF_PAIRS: [OfPair; 5] = [
    ("proxy_connections", "connections between two services", |pair| pair.connections),
    ("proxy_refused", "connections that a rule has refused or ended", |pair| pair.refused),
    ("proxy_failed", "connections that no instance has taken", |pair| pair.failed),
    ("proxy_sent_bytes", "bytes from the source to the destination", |pair| pair.sent),
    ("proxy_received_bytes", "bytes from the destination to the source", |pair| pair.received),
];

/// The labels of the mesh traffic counters for one source and destination service. The proxies at
/// both ends count a connection, so `side` tells their counts apart.
pub(super) fn labels(pair: &Count) -> [(&'static str, &str); 3] {
    let side = if pair.is_incoming { "destination" } else { "source" };
    [("source", &pair.source), ("destination", &pair.destination), ("side", side)]
}

/// Whether no check of this host's proxy is critical. `None`: the host has no proxy.
fn is_proxy_up(view: &View) -> Option<bool> {
    let proxy = view.services.of_node(view.local_id)?.instance(HOST_PROXY)?;
    Some(proxy.checks().iter().all(|check| check.status != CheckStatus::Critical))
}

impl Snapshot {
    /// Reads all metrics. `stats` are the counters of the gossip node.
    pub fn new(handle: &AgentHandle, stats: &Stats, sources: &Sources) -> Self {
        let view = handle.view();
        let mut gauges = vec![
            ("awareness", u64::from(stats.awareness)),
            ("degraded", stats.degraded as u64),
            ("in_doubt", (view.doubt().is_some() || !handle.is_complete(&view)).into()),
            ("queued_claims", stats.queued_claims as u64),
            ("store_has_leader", view.lead().is_some().into()),
            ("view_index", view.index),
        ];
        let age = handle.access().age();
        gauges.extend(age.map(|age| ("acl_copy_age_seconds", age.as_secs())));
        gauges.extend(is_proxy_up(&view).map(|is_up| ("proxy_up", is_up.into())));
        let mut named = consul::gauges(stats);
        if handle.info.role.is_server() {
            named.extend(handle.local_server().stats.gauges());
        }
        let left = sources.certificates.iter().filter_map(|tls| tls.time_left()).min();
        let help = "seconds until the certificate of this agent expires";
        let gauge = |left| ("consul.agent.tls.cert.expiry", help, Value::Gauge(left));
        named.extend(left.map(gauge));
        let statuses = [Status::Alive, Status::Leaving, Status::Left, Status::Failed];
        let members = statuses.map(|s| (s, view.count(s))).into();
        let mut rest = Self::without_gauges(handle, stats, sources);
        named.append(&mut rest.named);
        Self { gauges, members, named, ..rest }
    }

    /// Reads the counters and summaries, which needs no file.
    pub(super) fn without_gauges(handle: &AgentHandle, stats: &Stats, sources: &Sources) -> Self {
        let mut counters: Vec<_> =
            stats.iter().chain(sources.http.iter()).chain(sources.io.iter()).collect();
        counters.extend(sources.dns.iter().flat_map(|dns| dns.iter()));
        let (pairs, dropped) = handle.access().counts();
        if dropped > 0 {
            counters.push(("proxy_counts_dropped", dropped));
        }
        if handle.own_host().is_enrolled() {
            counters.push(("gossip_refused", handle.own_host().signing.refused.locked().total));
        }
        let mut named = Vec::new();
        if handle.info.role.is_server() {
            named.extend(handle.local_server().stats.counters_and_summaries());
        }
        named.extend(consul::counters(handle, stats));
        named.extend(consul::summaries(handle));
        Self {
            gauges: Vec::new(),
            members: Vec::new(),
            counters,
            named,
            pairs,
            families: Vec::new(),
            node: handle.info.name.to_string(),
            interval: handle.metrics_interval.locked().clone(),
        }
    }

    /// The label of a metric in `named`, and its value.
    pub(super) fn label_of(&self, name: &str) -> Option<(&'static str, &str)> {
        consul::label_of(name, &self.node)
    }

    /// All counters, including those of the mesh traffic.
    pub(super) fn totals(&self) -> impl Iterator<Item = Total<'_>> {
        let own = self.counters.iter().map(|(name, total)| Total {
            name: format!("{PREFIX}.{name}"),
            labels: Vec::new(),
            total: *total,
        });
        let named = self.named.iter().filter_map(|(name, _, value)| {
            let Value::Counter(total) = *value else { return None };
            let labels = Vec::from_iter(self.label_of(name));
            Some(Total { name: (*name).to_owned(), labels, total })
        });
        let of_pairs = OF_PAIRS.into_iter().flat_map(|(name, _, value)| {
            self.pairs.iter().map(move |pair| Total {
                name: format!("{PREFIX}.{name}"),
                labels: labels(pair).into(),
                total: value(pair),
            })
        });
        own.chain(named).chain(of_pairs)
    }

    /// All metrics except the mesh traffic counters, with their complete names. The name of a
    /// member gauge ends with the status that it counts.
    pub(super) fn all(&self) -> Vec<(String, Value)> {
        let name = |name: &str| format!("{PREFIX}.{name}");
        let gauges = self.gauges.iter().map(|(n, value)| (name(n), Value::Gauge(*value)));
        let members = self.members.iter().map(|(status, n)| {
            (name(&format!("members.{}", status.as_str())), Value::Gauge(*n as u64))
        });
        let counters = self.counters.iter().map(|(n, count)| (name(n), Value::Counter(*count)));
        let named = self.named.iter().map(|(name, _, value)| ((*name).to_owned(), value.clone()));
        gauges.chain(members).chain(counters).chain(named).collect()
    }
}
