//! Clients that check every lookup and stale read, also while their agent is cut off or starting.
//! An agent may then give an error or an old answer, but it must not hide a healthy service, or an
//! answer's age.
//!
//! # Invariants
//!
//! - `healthy-service`: A lookup never omits a service whose own agent has been running and
//!   connected to the servers since the cluster was last free of faults. This holds even if the
//!   answering agent is cut off or has restarted, although that agent may return an error. Clusters
//!   of two members are exempt.
//! - `stale-age`: The header `X-Consul-LastContact` of a stale read is honest: the response
//!   reflects every write that is older than that time. Time bound: 2 s.
//! - `shared-watch`: A client that sends each blocking query to a random agent, as through a load
//!   balancer, misses no change. While nothing changes, at most one of its queries returns early.
//!   Time bound: 1 s.

use std::{pin::pin, time::Duration};

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{
    User,
    lookups::{WAKE_TIME, listings},
    ports,
};
use crate::{cluster::service_of, random::Random, scenario::Kind};

/// An answer may be this much older than its `X-Consul-LastContact` says. A leader that is cut off
/// needs two election timeouts to notice that.
const UNNOTICED_LAG: Duration = Duration::from_secs(2);
const WAIT: Duration = Duration::from_secs(4);

/// An HTTP request, and a function that says whether its response shows a healthy instance.
type HttpLookup<'a> = (&'a str, &'a dyn Fn(&Value) -> bool);

impl User {
    /// Checks that `lookup` has found a service's only instance (`has_instance`), if the local
    /// agent must regard that instance's host, `owner`, as healthy.
    fn judge_answer(&self, owner: usize, has_instance: bool, lookup: &str) {
        let here = self.host();
        let may_leave = |host: usize| {
            self.scenario.steps.iter().any(|step| step.kind == Kind::Leave && step.host == host)
        };
        // In a cluster of two, an agent always takes the other member's silence for a failure, so
        // this check needs a third member.
        let has_third_member = (0..self.scenario.primary())
            .any(|host| host != here && host != owner && !may_leave(host));
        let mut checks = self.checks();
        let may_be_drained = checks.maintenance.contains_key(&owner);
        if has_third_member && !may_be_drained && checks.conditions.is_known_healthy(here, owner) {
            checks.check("healthy-service", has_instance, || {
                format!("n{} finds no instance on the healthy n{}: {lookup}", here + 1, owner + 1)
            });
        }
    }

    /// Checks that the healthy instance of `service` on host `owner` never vanishes. Uses blocking
    /// queries, because polling would miss an instance that vanishes only for a moment.
    pub(super) async fn follow_healthy_service(&self, service: &str, owner: usize) {
        let mut index = 0;
        loop {
            let request =
                format!("GET /v1/health/service/{service}?passing&index={index}&wait=30s");
            match self.client.ask(&request, "").await {
                Ok(response) => {
                    self.judge_answer(owner, !ports(&response.json()).is_empty(), &request);
                    index = response.index;
                }
                Err(_) => sleep(Duration::from_millis(500)).await,
            }
        }
    }

    /// Asks for the services of random hosts, in each way that load balancers use.
    pub(super) async fn ask_for_healthy_services(&self, mut random: Random) {
        loop {
            sleep(Duration::from_millis(random.between(50, 600))).await;
            let owner = random.bits() as usize % self.scenario.primary();
            let service = service_of(owner);
            let name = format!("{service}.service.consul.");
            if let Ok(found) = self.client.lookup(&name).await {
                self.judge_answer(owner, !found.is_empty(), &name);
            }
            let is_alive = |check: &Value| {
                check["Node"] == format!("n{}", owner + 1) && check["CheckID"] == "serfHealth"
            };
            let lookups: [HttpLookup<'_>; 3] = [
                ("GET /v1/catalog/services", &|all| all.get(&service).is_some()),
                ("POST /v1/query/execute", &|found| !ports(&found["Nodes"]).is_empty()),
                ("GET /v1/health/state/passing?consistent", &|all| {
                    all.as_array().is_some_and(|all| all.iter().any(is_alive))
                }),
            ];
            let (request, has_instance) = random.pick(&lookups);
            let query = json!({"Service": {"Service": service}}).to_string();
            if let Ok(response) = self.client.ask(request, query).await {
                self.judge_answer(owner, has_instance(&response.json()), request);
            }
        }
    }

    /// Keeps writing the keys `count/N` with rising `N` at random agents, and notes when each write
    /// was acknowledged.
    pub(super) async fn count_up(&self, mut random: Random) {
        let mut count = 0;
        loop {
            sleep(Duration::from_millis(500)).await;
            count += 1;
            let agent = self.some_agent(&mut random);
            // Each value has a key of its own, because an abandoned write can take effect later.
            let request = format!("PUT /v1/kv/count/{count}");
            if let Ok(Ok(_)) = timeout(WAKE_TIME, agent.ask(&request, "")).await {
                let now = self.now();
                self.checks().counted.push((count, now));
            }
        }
    }

    /// Checks that if a stale read misses an acknowledged write, its `X-Consul-LastContact` admits
    /// that the data is that old.
    pub(super) async fn read_stale_count(&self, mut random: Random) {
        loop {
            sleep(Duration::from_millis(random.between(200, 2000))).await;
            let began = self.now();
            let Ok(response) = self.client.ask("GET /v1/kv/count/?keys&stale", "").await else {
                continue;
            };
            let keys = response.text();
            let age = response.last_contact;
            let mut checks = self.checks();
            let mut counted = checks.counted.iter();
            let due = counted.rfind(|(_, at)| *at + age + UNNOTICED_LAG < began).copied();
            if let Some((count, at)) = due {
                checks.check("stale-age", keys.contains(&format!("\"count/{count}\"")), || {
                    format!(
                        "n{} claims an age of {age:?}, and lacks a write from {at:?}",
                        self.host() + 1
                    )
                });
            }
        }
    }

    /// Sends each blocking query to a random agent, as a load balancer in front of them would.
    pub(super) async fn watch_at_any_agent(&self, service: &str, mut random: Random) {
        let path = format!("GET /v1/health/service/{service}");
        let mut index = 0;
        let mut known = None;
        let mut needless_answers = 0;
        loop {
            let agent = self.some_agent(&mut random);
            let began = self.now();
            let request = format!("{path}?index={index}&wait={WAIT:?}");
            let mut query = pin!(agent.ask(&request, ""));
            let mut result = timeout(WAKE_TIME, &mut query).await;
            if result.is_err()
                && let Ok(current) = agent.ask(&path, "").await
                && known != Some(listings(&current))
            {
                result = timeout(WAKE_TIME, &mut query).await;
                let why = || format!("n{} misses a change: {request}", agent.stack.host + 1);
                self.checks().check("shared-watch", result.is_ok(), why);
            }
            let result = match result {
                Ok(result) => result,
                Err(_) => query.await,
            };
            let Ok(response) = result else {
                sleep(WAKE_TIME).await;
                continue;
            };
            let is_calm = self.checks().conditions.calm_since().is_some_and(|at| at <= began);
            // `web` does not change in a healthy cluster, unlike `app`, so its query must block.
            // Only the first switch to another agent may return early.
            if is_calm && service == "web" && known.is_some() && self.now() < began + WAIT {
                needless_answers += 1;
                let why = || format!("n{} does not wait: {request}", agent.stack.host + 1);
                self.checks().check("shared-watch", needless_answers <= 1, why);
            }
            index = response.index;
            known = Some(listings(&response));
        }
    }
}
