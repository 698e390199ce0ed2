//! What must hold at every agent once the faults have ended.

use std::collections::BTreeSet;

use crate::{
    cluster::{UPSTREAM_PORT, WEB_PORT},
    workload::{User, ports},
};

/// An invariant that does not hold yet, and why.
pub(crate) type Pending = (&'static str, String);

impl User {
    fn expect<T: PartialEq + std::fmt::Debug>(
        &self,
        invariant: &'static str,
        (got, want): (Result<T, String>, T),
    ) -> Result<(), Pending> {
        self.checks().outcome.reached.insert(invariant);
        let why = match got {
            Ok(got) if got == want => return Ok(()),
            Ok(got) => format!("{got:?} instead of {want:?}"),
            Err(why) => why,
        };
        Err((invariant, format!("at n{}: {why}", self.host() + 1)))
    }

    /// Checks this host's agent. `listening`: the hosts on which `web` runs.
    pub(crate) async fn converged(&self, listening: &BTreeSet<usize>) -> Result<(), Pending> {
        let (client, primary) = (&self.client, self.scenario.primary());
        let healthy = |is_primary: bool| -> BTreeSet<u16> {
            let members = listening.range(..self.scenario.members());
            members
                .filter(|n| (**n < primary) == is_primary)
                .map(|n| WEB_PORT + *n as u16)
                .collect()
        };
        let own = healthy(self.host() < primary);
        self.expect("no-leader", (client.ask("PUT /v1/kv/ready", "").await.map(drop), ()))?;
        self.expect("catalog", (client.lookup("web.service.consul.").await, own.clone()))?;
        let listed = client.ask("GET /v1/health/service/web?passing", "").await;
        self.expect("catalog", (listed.map(|response| ports(&response.json())), own.clone()))?;
        let watched = self.checks().watched.get(&self.host()).cloned();
        self.expect("blocking-query", (Ok(watched.unwrap_or_default()), own))?;
        if self.scenario.has("wan") {
            self.expect(
                "catalog",
                (client.lookup("web.service.dc1.consul.").await, healthy(true)),
            )?;
            self.expect(
                "catalog",
                (client.lookup("web.service.dc2.consul.").await, healthy(false)),
            )?;
        }
        let (revoked, is_allowed) = {
            let checks = self.checks();
            (checks.revoked, checks.is_allowed)
        };
        if self.scenario.has("acl") && revoked != Some(false) {
            self.expect("acl", (self.token_works().await, revoked.is_none()))?;
        }
        let leaf = client.ask("GET /v1/agent/connect/ca/leaf/web", "").await;
        self.expect("certificate", (leaf.map(drop), ()))?;
        let Some(is_allowed) = is_allowed else { return Ok(()) };
        let check =
            client.ask("GET /v1/connect/intentions/check?source=web&destination=db", "").await;
        self.expect("intention", (check.map(|r| r.json()["Allowed"] == true), is_allowed))?;
        if self.scenario.has("mesh") && self.host() + 1 == primary {
            self.expect("intention", (Ok(client.echoes(UPSTREAM_PORT).await), is_allowed))?;
        }
        Ok(())
    }
}
