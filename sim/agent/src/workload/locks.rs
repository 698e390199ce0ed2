//! Leader election: all hosts compete for one lock, and its holder writes with a fencing token.
//!
//! # Invariants
//!
//! - `fencing-token`: `LockIndex` grows with each acquisition. A write that is conditional on the
//!   `LockIndex` succeeds exactly while the lock is held.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::{SESSION_TTL, User};
use crate::{random::Random, scenario::Kind};

impl User {
    /// Whether this host's sessions are safe from the scenario: no step makes the host leave,
    /// replaces it or clones it.
    pub(crate) fn keeps_sessions(&self) -> bool {
        let ends = [Kind::Leave, Kind::Replace, Kind::Clone];
        !self.scenario.steps.iter().any(|s| s.host == self.host() && ends.contains(&s.kind))
    }

    /// Competes for the lock. The session has no health checks, so only its TTL ends it.
    pub(super) async fn lock(&self, mut random: Random) {
        let session = json!({"TTL": "10s", "LockDelay": "0s", "Checks": [], "NodeChecks": []});
        while self.keeps_sessions() && self.host() < self.scenario.primary() {
            sleep(Duration::from_millis(random.between(1000, 6000))).await;
            let epoch = self.checks().begin();
            let until = self.checks().monotonic() + SESSION_TTL;
            let created = self.ask_store("PUT /v1/session/create", session.to_string()).await;
            let Some(id) = created.ok().and_then(|r| r.json()["ID"].as_str().map(String::from))
            else {
                continue;
            };
            let highest = self.checks().fencing_token;
            let mut token = None;
            let acquired = self.ask_store(&format!("PUT /v1/kv/lock?acquire={id}"), "").await;
            if acquired.is_ok_and(|r| r.json() == true)
                && epoch.is_some()
                && self.checks().begin() == epoch
            {
                self.see("has the lock".into());
                self.checks().acquire(self.host(), until);
                token = self.fencing_token(&id, highest).await;
                self.expect_fenced_write(token, Some(until), epoch).await;
                sleep(Duration::from_millis(random.between(500, 4000))).await;
                let until = self.checks().monotonic() + SESSION_TTL;
                let renewed = self.ask_store(&format!("PUT /v1/session/renew/{id}"), "").await;
                if renewed.is_ok() && self.checks().begin() == epoch {
                    self.checks().acquire(self.host(), until);
                    let longest = random.pick(&[1000, 1000, 12_000]);
                    sleep(Duration::from_millis(random.between(0, longest))).await;
                }
                self.checks().release(self.host());
            }
            // If this fails, the TTL ends the session.
            if self.ask_store(&format!("PUT /v1/session/destroy/{id}"), "").await.is_ok() {
                self.expect_fenced_write(token, None, epoch).await;
            }
        }
    }

    /// Reads the `LockIndex` of the lock that `session` holds, and checks that it has risen.
    /// `highest` is the previous `LockIndex`, with the epoch (the period between two snapshot
    /// restores) in which it was seen.
    async fn fencing_token(&self, session: &str, highest: (u64, u32)) -> Option<u64> {
        let epoch = self.checks().begin()?;
        let entry = self.ask_store("GET /v1/kv/lock", "").await.ok()?.json()[0].take();
        if entry["Session"] != session {
            return None;
        }
        let token = entry["LockIndex"].as_u64()?;
        let mut checks = self.checks();
        if checks.begin() != Some(epoch) {
            return None;
        }
        let is_rebuilt = highest.1 != epoch && self.scenario.has_step(Kind::Restore);
        let remark = if is_rebuilt { ", after the loss of all servers" } else { "" };
        checks.check("fencing-token", token > highest.0, || {
            format!("n{} has got {token} after {}{remark}", self.host() + 1, highest.0)
        });
        checks.fencing_token = (token, epoch);
        Some(token)
    }

    /// Checks a write with the fencing token `token`. It must succeed before `until`, while the
    /// session certainly exists. It must fail if `until` is `None`, which means that the session
    /// was destroyed.
    async fn expect_fenced_write(
        &self,
        token: Option<u64>,
        until: Option<Duration>,
        epoch: Option<u32>,
    ) -> Option<()> {
        let line = format!("PUT /v1/kv/state?lock=lock&lock-index={}", token?);
        let is_written = self.client.ask(&line, "").await.ok()?.json() == true;
        let mut checks = self.checks();
        let may_have_expired = until.is_some_and(|until| checks.monotonic() >= until);
        if checks.begin() != epoch || may_have_expired {
            return None;
        }
        checks.check("fencing-token", is_written == until.is_some(), || {
            format!("{line} returns {is_written} at n{}", self.host() + 1)
        });
        Some(())
    }
}
