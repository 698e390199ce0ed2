//! A monitor of the servers, and an operator who moves the leadership.
//!
//! # Invariants
//!
//! - `server-health`: Autopilot reports the running servers as healthy, and all other servers as
//!   unhealthy.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::User;
use crate::{client::Client, cluster::MANAGEMENT, random::Random};

/// Time in which all agents learn of a new leader.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(1);

impl User {
    /// Keeps asking random agents for the Raft leader and for autopilot's view of server health.
    pub(super) async fn monitor_servers(&self, mut random: Random) {
        let mut last: Option<(Duration, Value)> = None;
        loop {
            sleep(Duration::from_millis(random.between(500, 3000))).await;
            let client = self.some_agent(&mut random);
            let began = self.now();
            self.expect_health(&client).await;
            let Ok(leader) = client.ask("GET /v1/status/leader", "").await else { continue };
            let leader = leader.json();
            let calm = self.checks().conditions.calm_since();
            let Some(calm) = calm.filter(|since| *since <= began) else { continue };
            let before = last.replace((began, leader.clone())).filter(|(at, _)| calm <= *at);
            let holds = leader != "" && before.as_ref().is_none_or(|(_, old)| *old == leader);
            self.checks().check("stable-leader", holds, || {
                format!("n{} names {leader} after {before:?}", client.stack.host + 1)
            });
            if self.scenario.servers > 1 && random.percent(10) {
                self.transfer_leadership(&client, calm, &leader).await;
                last = None;
            }
        }
    }

    /// Checks that autopilot reports running servers as healthy, and dead ones as unhealthy.
    async fn expect_health(&self, client: &Client) -> Option<()> {
        let began = self.now();
        let here = client.stack.host;
        let line = "GET /v1/operator/autopilot/health";
        let response = client.send(line, MANAGEMENT, "".into()).await.ok()?;
        let report = response.json();
        let mut checks = self.checks();
        checks.conditions.served_since(here).filter(|since| *since <= began)?;
        if !checks.conditions.remark_since(began).is_empty() {
            return None;
        }
        for server in 0..self.scenario.servers {
            let is_up = checks.conditions.linked_since(here, server).is_some();
            if is_up || checks.conditions.missed_since(here, server).is_some() {
                let name = format!("n{}", server + 1);
                let mut all = report["Servers"].as_array().into_iter().flatten();
                let is_healthy = all.any(|one| one["Name"] == name && one["Healthy"] == true);
                checks.check("server-health", is_healthy == is_up, || {
                    format!("{name} runs: {is_up}, but n{} says {}", here + 1, response.text())
                });
            }
        }
        Some(())
    }

    /// Transfers the leadership, and checks that another server leads unless a fault has
    /// intervened. `calm` is the time since which the cluster has had no fault.
    async fn transfer_leadership(&self, client: &Client, calm: Duration, old: &Value) {
        self.checks().leader = None;
        let line = "POST /v1/operator/raft/transfer-leader";
        let result = client.ask(line, "").await.map(drop);
        if client.may_be_outdated(line) && result.as_ref().is_err_and(|why| why.contains(": 403 "))
        {
            return;
        }
        let now = self.now();
        self.checks().transferred_at = now;
        sleep(ANNOUNCEMENT_TIME).await;
        let new = client.ask("GET /v1/status/leader", "").await.map(|response| response.json());
        let mut checks = self.checks();
        if checks.conditions.calm_since() == Some(calm) {
            let holds = result.is_ok() && new.as_ref().is_ok_and(|new| new != old && new != "");
            checks.check("stable-leader", holds, || {
                format!("after a transfer from {old} with {result:?}, the leader is {new:?}")
            });
        }
    }
}
