//! Clients that look services up over DNS and HTTP, and compare them with what was acknowledged.
//!
//! # Invariants
//!
//! The module `conditions` says when a time bound applies, and which hosts are spared by a fault.
//!
//! - `instance`: DNS and HTTP answers reflect each change of a service instance, also after a power
//!   failure: its registration, check status, maintenance mode (also of its node), alias check,
//!   overridden tags and deregistration. Time bound: at once at the instance's agent; 3 s at other
//!   agents, or 0.7 s without faults.
//! - `dead-instance`: DNS omits the instances of a dead agent. An answer may have them as a last
//!   resort (docs/concepts/outages.md), but never together with a live instance. Time bound: 1 s
//!   for a killed agent at a spared host, with no last resort.
//! - `lookup-fails`: An agent that reaches at least one other agent answers service lookups, even
//!   if no server is up.
//! - `foreign-instance`: No agent lists an instance of another cluster or datacenter.
//! - `blocking-query`: A blocking query on a service or KV key returns when its result has changed.
//!   A query on a KV key also does not return before a change. Time bound: 0.5 s.
//! - `query-index`: The index of a service grows with each change, and never goes back while its
//!   agent runs.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::Value;
use tokio::time::sleep;

use super::{User, drains::BATCH};
use crate::{
    client::Response,
    instances::{Durability, Health, Instance, Listing, PROPAGATION},
    random::Random,
};

/// Time in which a blocking query returns after its result has changed.
pub(super) const WAKE_TIME: Duration = Duration::from_millis(500);
/// Time in which gossip spreads a change while nothing is wrong. Anti-entropy takes longer.
const CALM_PROPAGATION: Duration = Duration::from_millis(700);
const WAIT: Duration = Duration::from_secs(20);

/// The instances in a response of `/v1/health/service`, by port.
pub(super) fn listings(response: &Response) -> BTreeMap<u16, Vec<Listing>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for entry in response.json().as_array().into_iter().flatten() {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let health = |check: &Value| match check["Status"].as_str() {
            Some("passing") => Health::Passing,
            Some("warning") => Health::Warning,
            _ => Health::Critical,
        };
        let health = entry["Checks"].as_array().into_iter().flatten().map(health).max();
        let node = text(&entry["Node"]["Node"]);
        let tag = text(&entry["Service"]["Tags"][0]);
        let port = entry["Service"]["Port"].as_u64().unwrap_or_default() as u16;
        let health = health.unwrap_or(Health::Passing);
        all.entry(port).or_default().push(Listing { node, tag, health });
    }
    all
}

/// What an agent must say about an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Due {
    Listed(Instance),
    /// The instance must not be in DNS, because its agent is dead. The value is that agent's host.
    NotInDns(usize),
    /// The instance's agent is known to have exited, so DNS must not even have it as a last resort.
    Exited(usize),
}

impl User {
    /// What this host's agent must say now about the instances of a service, by port.
    fn due(&self, service: &str) -> BTreeMap<u16, Due> {
        let checks = self.checks();
        let here = self.host();
        let conditions = &checks.conditions;
        let now = checks.now();
        let due = |instance: &Instance| {
            let is_owned = instance.durability != Durability::External;
            if is_owned && conditions.has_seen_exit(here, instance.host) {
                return Some(Due::Exited(instance.host));
            }
            if is_owned && conditions.missed_since(here, instance.host).is_some() {
                return Some(Due::NotInDns(instance.host));
            }
            if instance.needs_leader {
                conditions.served_since(instance.host)?;
            }
            let is_own = instance.is_immediate && instance.host == here && !checks.has_clone;
            let has_arrived = || {
                let source = instance.source.unwrap_or(instance.host);
                conditions.linked_since(source, instance.host)?;
                conditions.linked_since(here, instance.host)?;
                let hops = 1 + u32::from(instance.source.is_some());
                let is_calm = conditions.calm_since().is_some_and(|since| since <= instance.since);
                let time = if is_calm { CALM_PROPAGATION } else { PROPAGATION };
                Some(instance.since + hops * time <= now)
            };
            (is_own || has_arrived()?).then(|| Due::Listed(instance.clone()))
        };
        let all = checks.instances.0.iter().filter(|(_, instance)| instance.service == service);
        all.filter_map(|(port, instance)| {
            Some((*port, due(&instance.under(&checks.maintenance)?)?))
        })
        .collect()
    }

    /// Runs a lookup of `service`. Returns its result, and what it must say about each instance, by
    /// port. Instances whose expected state changed during the lookup are left out.
    async fn look_up<T>(
        &self,
        service: &str,
        lookup: impl Future<Output = Result<T, String>>,
    ) -> Option<(T, BTreeMap<u16, Due>)> {
        let began = self.now();
        let mut due = self.due(service);
        let result = lookup.await;
        let after = self.due(service);
        due.retain(|port, due| after.get(port) == Some(due));
        let here = self.host();
        let mut checks = self.checks();
        let has_company = (0..self.scenario.primary()).any(|other| {
            other != here && checks.conditions.linked_since(here, other).is_some_and(|t| t <= began)
        });
        if has_company {
            let error = result.as_ref().err();
            checks
                .check("lookup-fails", error.is_none(), || format!("at n{}: {error:?}", here + 1));
        }
        Some((result.ok()?, due))
    }

    fn compare(&self, port: u16, instance: &Instance, holds: bool, got: String) {
        let invariant = match instance.durability {
            Durability::External => "external-node",
            _ => "instance",
        };
        let mut checks = self.checks();
        let Instance { service, listing, remark, .. } = instance;
        checks.check(invariant, holds, || {
            let here = self.host() + 1;
            format!("n{here} has {got} for {service}:{port} instead of {listing:?}{remark}")
        });
        if !holds {
            checks.instances.0.remove(&port);
        }
    }

    async fn compare_dns(&self, service: &str) -> Option<BTreeSet<u16>> {
        let name = format!("{service}.service.consul.");
        let (ports, due) = self.look_up(service, self.client.lookup(&name)).await?;
        let is_alive = |port| matches!(due.get(port), Some(Due::Listed(_)));
        let has_live_instance = ports.iter().any(is_alive);
        let is_last_resort = |gone| {
            !has_live_instance && self.checks().conditions.may_presume_alive(self.host(), gone)
        };
        for (port, due) in due {
            let is_found = ports.contains(&port);
            match due {
                Due::Listed(instance) => {
                    let got = format!("{} DNS record", if is_found { "a" } else { "no" });
                    self.compare(port, &instance, is_found == instance.is_in_dns(), got);
                }
                Due::NotInDns(host) if is_last_resort(host) => {}
                Due::NotInDns(host) | Due::Exited(host) => {
                    self.checks().check("dead-instance", !is_found, || {
                        format!(
                            "DNS of n{} has {service} of the dead n{}",
                            self.host() + 1,
                            host + 1
                        )
                    })
                }
            }
        }
        Some(ports)
    }

    pub(super) async fn compare_http(&self, service: &str) -> Option<Response> {
        let request = format!("GET /v1/health/service/{service}");
        let (response, due) = self.look_up(service, self.client.ask(&request, "")).await?;
        let mut all = listings(&response);
        for (port, due) in due {
            let got = all.remove(&port).unwrap_or_default();
            let Due::Listed(instance) = due else { continue };
            let holds = got.iter().eq(&instance.listing);
            self.compare(port, &instance, holds, format!("{got:?}"));
        }
        Some(response)
    }

    /// Checks that no instance of `web` is from another cluster or datacenter.
    pub(super) fn check_origins(&self, ports: &BTreeSet<u16>) {
        let primary = self.scenario.primary();
        let is_own = |port: &u16| match usize::from(port - crate::cluster::WEB_PORT) {
            host if self.host() < primary => host < primary,
            host => host == primary,
        };
        self.checks().check("foreign-instance", ports.iter().all(is_own), || {
            format!("n{} lists the instances on the ports {ports:?}", self.host() + 1)
        });
    }

    /// Looks up the services that come and go, and follows one of them with blocking queries.
    pub(super) async fn discover(&self, mut random: Random) {
        let followed = random.pick(&["app", "app", "far"]);
        self.compare_lookups(&["app", "app", "far", "web"], followed, random).await;
    }

    /// Looks up and follows the service that loses its last instance.
    pub(super) async fn discover_batch(&self, random: Random) {
        self.compare_lookups(&[BATCH], BATCH, random).await;
    }

    async fn compare_lookups(&self, services: &[&str], followed: &str, mut random: Random) {
        let watched = RefCell::new(None);
        let look = async {
            loop {
                sleep(Duration::from_millis(random.between(50, 1000))).await;
                let service = random.pick(services);
                if random.percent(50) {
                    self.compare_dns(service).await;
                } else if let Some(response) = self.compare_http(service).await
                    && service == followed
                {
                    self.expect_wake_up(&response, &watched).await;
                }
            }
        };
        tokio::join!(biased; look, self.follow(followed, &watched));
    }

    /// `read` is a fresh listing of the service, and `watched` is a pending blocking query for it.
    /// If the instances have changed since that query's index, checks that the query returns soon.
    async fn expect_wake_up(&self, read: &Response, watched: &RefCell<Option<Waiting>>) {
        let Some(waiting) = watched.borrow().clone() else { return };
        if waiting.since + WAKE_TIME < self.now() && waiting.result != listings(read) {
            sleep(WAKE_TIME).await;
            let is_same_agent = self.agent_started_at() == Some(waiting.agent);
            let is_stuck = is_same_agent && watched.borrow().as_ref() == Some(&waiting);
            self.checks().check("blocking-query", !is_stuck, || {
                format!("at n{}, it waits with {waiting:?}: {}", self.host() + 1, read.text())
            });
        }
    }

    /// Follows `service` with blocking queries, and checks that the index rises unless a query
    /// times out unchanged. Keeps the pending query in `watched`.
    async fn follow(&self, service: &str, watched: &RefCell<Option<Waiting>>) {
        let mut index = 0;
        loop {
            let request = format!("GET /v1/health/service/{service}?index={index}&wait={WAIT:?}");
            let began = self.checks().monotonic();
            let response = self.client.ask(&request, "").await;
            let before = watched.take();
            let (Ok(response), Some(agent)) = (response, self.agent_started_at()) else {
                sleep(Duration::from_millis(500)).await;
                continue;
            };
            let result = listings(&response);
            let mut checks = self.checks();
            if let Some(before) = before.filter(|before| before.agent == agent) {
                let is_timeout = checks.monotonic() >= began + WAIT && before.result == result;
                let holds = response.index > index || response.index == index && is_timeout;
                checks.check("query-index", holds, || {
                    let (here, new, old) = (self.host() + 1, response.index, &before.result);
                    format!("at n{here}, {request} has the index {new}: {result:?} after {old:?}")
                });
            }
            index = response.index;
            watched.replace(Some(Waiting { since: checks.now(), agent, result }));
        }
    }
}

/// A blocking query that is still waiting for its response.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Waiting {
    since: Duration,
    /// When the queried agent was started, which reveals a restart.
    agent: Duration,
    /// The previous result, whose index the query has sent.
    result: BTreeMap<u16, Vec<Listing>>,
}
