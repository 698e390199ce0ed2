//! The metrics about the whole datacenter: the health of services, and the findings of `doctor`.
//!
//! Only servers report the health of services, and only the leader reports findings, so the number
//! of series does not grow with the number of agents.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_catalog::{
    doctor::{Finding, Reader, Severity},
    record::HOST_PROXY,
    view::{Member, SERVER_SERVICE, View},
};
use quorate_host::sync::Lock as _;
use store::{
    access::{Access, Kind, Who, Whole},
    names::key,
};
use tokio::{sync::Notify, time::Instant};

use crate::{handle::AgentHandle, metrics::snapshot::GaugeFamily};

/// Maximum number of services whose health is a metric. The least healthy ones are reported.
const MAX_MEASURED_SERVICES: usize = 1000;
/// While its metrics are scraped, the leader examines the cluster at this interval, or less often
/// in a large cluster.
const MIN_INTERVAL: Duration = Duration::from_secs(60);
const INTERVAL_PER_MEMBER: Duration = Duration::from_millis(120);
/// Time for which findings are still reported after they were due to be renewed.
const GRACE: Duration = Duration::from_secs(300);

/// The time between two examinations for the metrics.
pub(super) fn interval(view: &View) -> Duration {
    MIN_INTERVAL.max(INTERVAL_PER_MEMBER * u32::try_from(view.member_count()).unwrap_or(u32::MAX))
}

/// The findings for the metrics. A scrape never waits for an examination: it reports the last one,
/// and asks for the next.
#[derive(Debug, Default)]
pub(super) struct Gauges {
    pub(super) wanted: Notify,
    latest: Mutex<Option<(Instant, Arc<[Finding]>)>>,
}

impl Gauges {
    pub(super) fn set(&self, findings: Vec<Finding>) {
        *self.latest.locked() = Some((Instant::now(), findings.into()));
    }

    /// The metrics of this agent that `who` may read.
    pub(super) fn read(&self, view: &View, who: &Who) -> Vec<GaugeFamily> {
        let mut all = Vec::new();
        if view.local().is_some_and(|m| m.record.role.is_server()) {
            all.extend(services(view, who));
        }
        let is_leader = view.lead().is_some_and(|(id, _)| id == view.local_id);
        if is_leader && who.may_whole(Whole::Operator, Access::Read) {
            self.wanted.notify_one();
            let latest = self.latest.locked().clone();
            let fresh = latest.filter(|(at, _)| at.elapsed() < interval(view) + GRACE);
            all.extend(fresh.map(|(_, found)| findings(&found, who)));
        }
        all
    }
}

/// The gossip that a server has refused lately. All agents refuse the same, so clients omit it.
pub(super) fn refusals(handle: &AgentHandle, who: &Who) -> Option<GaugeFamily> {
    if !handle.info.role.is_server() || !handle.own_host().enforces_hosts() {
        return None;
    }
    let recent = handle.own_host().signing.refused.locked().recent.clone();
    let mut series = Vec::new();
    for ((host, subject, reason), count) in recent {
        if who.may(Kind::Node, &host, Access::Read) {
            let labels =
                vec![("host", host), ("subject", subject.into()), ("reason", reason.into())];
            series.push((labels, usize::try_from(count).unwrap_or(usize::MAX)));
        }
    }
    Some(GaugeFamily { name: "gossip_refusals", help: "refused statements of a host", series })
}

fn services(view: &View, who: &Who) -> [GaugeFamily; 2] {
    let sees = |m: &Member| who.may(Kind::Node, m.record.name.as_str(), Access::Read);
    let counts = view.health_counts(&|m| m.is_some_and(sees));
    // Proxies and servers have metrics of their own.
    let is_shown = |name: &&str| {
        ![HOST_PROXY, SERVER_SERVICE].contains(name) && who.may(Kind::Service, name, Access::Read)
    };
    let names = view.services.listings().map(|service| service.name()).filter(is_shown);
    let all = names.filter_map(|name| Some((name, *counts.get(&key(name))?)));
    service_gauges(all.filter(|(_, counts)| *counts != [0; 3]).collect())
}

/// `all` has the numbers of passing, warning and critical instances of each service.
fn service_gauges(mut all: Vec<(&str, [usize; 3])>) -> [GaugeFamily; 2] {
    all.sort_by_key(|(_, [passing, warning, critical])| {
        (passing + warning > 0, Reverse(*critical))
    });
    let omitted = all.len().saturating_sub(MAX_MEASURED_SERVICES);
    let mut series = Vec::new();
    for (name, counts) in all.into_iter().take(MAX_MEASURED_SERVICES) {
        for (status, count) in ["passing", "warning", "critical"].into_iter().zip(counts) {
            series.push((vec![("service", name.to_owned()), ("status", status.into())], count));
        }
    }
    [
        GaugeFamily { name: "service_instances", help: "instances of a service by health", series },
        GaugeFamily {
            name: "services_omitted",
            help: "services beyond the limit of quorate_service_instances",
            series: vec![(Vec::new(), omitted)],
        },
    ]
}

fn findings(found: &[Finding], who: &Who) -> GaugeFamily {
    let reader = Reader { who, own_node: None };
    let mut counts = BTreeMap::<_, usize>::new();
    for f in found.iter().filter(|f| reader.may_read(f)) {
        let severity = if f.severity == Severity::Fault { "fault" } else { "advice" };
        *counts.entry(vec![("id", f.id.clone()), ("severity", severity.into())]).or_default() += 1;
    }
    let series = counts.into_iter().collect();
    GaugeFamily { name: "doctor_findings", help: "findings of quorate doctor", series }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_service_is_reported_however_many_others_there_are() {
        let mut all = vec![("degraded", [1, 0, 9]); 2 * MAX_MEASURED_SERVICES];
        all.push(("dead", [0, 0, 1]));
        let [instances, omitted] = service_gauges(all);
        assert_eq!(instances.series.len(), 3 * MAX_MEASURED_SERVICES);
        assert_eq!(instances.series[0].0[0].1, "dead");
        assert_eq!(omitted.series[0].1, MAX_MEASURED_SERVICES + 1);
    }
}
