//! Operators who take a node, or all instances of a service, out of service.
//!
//! An agent in doubt would rather give an old answer than an empty one. These clients check the
//! other side of that rule: an answer that is rightly empty is given, and stays empty.
//!
//! The step `maintain n4 10` puts the node n4 in maintenance mode for 10 s. A scenario with this
//! step lacks the clients that keep changing ACLs and the mesh. At the step `empty n4 0`, the
//! service `batch` gets one instance, loses it 2 s later, and stays empty. A second such step does
//! nothing.
//!
//! # Invariants
//!
//! - `stays-empty`: An agent that has learned that a service has no healthy instance does not offer
//!   the service again, whatever faults follow.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::{FOREVER, User, ports};
use crate::{
    instances::{Durability, Health, Instance, Listing, Maintenance, PROPAGATION},
    random::Random,
};

/// The service that the step `empty` starts and empties.
pub(super) const BATCH: &str = "batch";
const BATCH_PORT: u16 = 9000;
/// Time for which that service has a healthy instance.
const BATCH_LIFETIME: Duration = Duration::from_secs(2);
/// The requests by which the step `empty` ends the instance, and whether the catalog keeps it.
const ENDINGS: [(&str, bool); 3] = [
    ("PUT /v1/agent/service/deregister/batch", false),
    ("PUT /v1/agent/check/fail/service:batch", true),
    ("PUT /v1/agent/service/maintenance/batch?enable=true", true),
];

impl User {
    /// Keeps this host's node in maintenance mode for `time`.
    pub(crate) async fn maintain_node(&self, time: Duration) -> Option<()> {
        let note = |state| _ = self.checks().maintenance.insert(self.host(), state);
        note(Maintenance::Unknown);
        if self.client.ask("PUT /v1/agent/maintenance?enable=true", "").await.is_ok() {
            self.see("maintenance begins".into());
            note(Maintenance::Began(self.now()));
            sleep(time).await;
        }
        note(Maintenance::Unknown);
        self.insist("PUT /v1/agent/maintenance?enable=false", "").await?;
        self.see("maintenance ends".into());
        note(Maintenance::Ended(self.now()));
        Some(())
    }

    /// Registers the only instance of `batch` on this host, and soon ends it for good. Only the
    /// first call in a run does so.
    pub(crate) async fn empty_service(&self, ending: usize) -> Option<()> {
        if std::mem::replace(&mut self.checks().has_run_batch, true) {
            return None;
        }
        let check = json!({"TTL": FOREVER, "Status": "passing"});
        let service = json!({"Name": BATCH, "Port": BATCH_PORT, "Check": check}).to_string();
        self.change_batch("PUT /v1/agent/service/register", service, Some(Health::Passing)).await?;
        sleep(BATCH_LIFETIME).await;
        let (line, is_kept) = ENDINGS[ending];
        self.change_batch(line, String::new(), is_kept.then_some(Health::Critical)).await
    }

    /// Sends a request that gives the instance of `batch` this `health`, or removes it.
    async fn change_batch(&self, line: &str, body: String, health: Option<Health>) -> Option<()> {
        self.checks().instances.0.remove(&BATCH_PORT);
        let life = self.agent_started_at()?;
        self.client.ask(line, body).await.ok()?;
        if self.agent_started_at() != Some(life) {
            return None;
        }
        self.see(format!("{line} succeeds for {BATCH}"));
        let node = self.machine.name.clone();
        let listing = health.map(|health| Listing { node, tag: String::new(), health });
        let mut instance = Instance::new(BATCH, listing, self.host(), self.now());
        instance.durability = Durability::SavedAt(self.status_saved_at(instance.since));
        self.checks().instances.0.insert(BATCH_PORT, instance);
        Some(())
    }

    /// Since when `batch` has had no healthy instance, and whether its instance is deregistered.
    fn emptied(&self) -> Option<(Duration, bool)> {
        let checks = self.checks();
        let instance = checks.instances.0.get(&BATCH_PORT)?;
        (!instance.is_in_dns()).then_some((instance.since, instance.listing.is_none()))
    }

    /// Checks that an agent which has learned that `batch` is empty never offers the service again
    /// while it runs, whatever happens to the instance's host or to the network.
    pub(super) async fn expect_empty_service(&self, mut random: Random) {
        // When the agent that must have learned it was started.
        let mut informed = None;
        loop {
            sleep(Duration::from_millis(random.between(100, 1500))).await;
            let Some((since, is_deregistered)) = self.emptied() else { continue };
            let is_calm = self.checks().conditions.calm_since().is_some();
            if is_calm && since + PROPAGATION <= self.now() {
                informed = self.agent_started_at();
            }
            let is_offered = match random.between(0, 2) {
                0 if is_deregistered => {
                    let response = self.client.ask("GET /v1/catalog/services", "").await;
                    response.map(|response| response.json().get(BATCH).is_some())
                }
                1 => {
                    let response =
                        self.client.ask("GET /v1/health/service/batch?passing", "").await;
                    response.map(|response| !ports(&response.json()).is_empty())
                }
                _ => self.client.lookup("batch.service.consul.").await.map(|all| !all.is_empty()),
            };
            let is_informed = informed.is_some() && informed == self.agent_started_at();
            if is_informed && self.emptied().is_some() {
                self.checks().check("stays-empty", is_offered != Ok(true), || {
                    format!("n{} offers {BATCH}, which was emptied at {since:?}", self.host() + 1)
                });
            }
        }
    }
}
