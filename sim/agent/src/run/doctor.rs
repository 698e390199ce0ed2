//! Compares the findings of `quorate doctor` with the faults that were injected.

use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use super::{CONVERGENCE, World};
use crate::{
    lock,
    scenario::{Kind, Step},
};

/// Time for gossip and Raft to react to a fault. Only the time of an answer is checked before.
const SETTLING: Duration = Duration::from_secs(20);
/// Time in which each asked agent must have named the cause.
const DIAGNOSIS: Duration = Duration::from_secs(60);
/// A new sidecar is critical until its next health check.
const SIDECAR_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const ANSWER_TIME: Duration = Duration::from_secs(5);
const SETTLE_TIME: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);
/// The advice for snapshots that stay on their servers.
pub(super) const LOCAL_SNAPSHOTS: &str = "snapshots-not-copied";

/// The IDs that may describe a step. None: it is no fault.
fn expected(step: &Step, servers: usize, asker: usize) -> &'static [&'static str] {
    match (step.kind, step.number) {
        (Kind::Crash, _) => &["agent-down"],
        (Kind::Isolate | Kind::Unplug, _) if asker == step.host => &["isolated"],
        (Kind::Poweroff | Kind::Isolate | Kind::Unplug, _) => &["host-unreachable"],
        // A client has no other port that would show that its address works. Between two
        // refutations, it looks like a host that is off. Both findings name the port.
        (Kind::Block, 8301) if step.host >= servers && asker != step.host => {
            &["address-unreachable", "host-unreachable"]
        }
        (Kind::Block, _) => &["port-blocked"],
        (Kind::Narrow, _) => &["mtu"],
        // At times, too little arrives to measure the loss.
        (Kind::Lose, 6..) => &["packet-loss", "no-answer", "port-blocked", "address-unreachable"],
        (Kind::Fill, _) => &["disk-full"],
        (Kind::Clock, ..-3 | 4..) => &["clock-skew"],
        (Kind::Toggle, _) => &["check-failing"],
        (Kind::Reuse, _) => &["address-reused"],
        (Kind::Clone, _) => &["duplicate-id"],
        _ => &[],
    }
}

/// Those of them of which one must appear.
fn required(step: &Step, ids: &'static [&'static str]) -> &'static [&'static str] {
    if step.kind == Kind::Lose { &ids[..1] } else { ids }
}

fn describes(finding: &Value, step: &Step, ids: &[&str]) -> bool {
    let node = Value::from(vec![format!("n{}", step.host + 1)]);
    finding["Nodes"] == node && ids.iter().any(|id| finding["ID"] == *id)
}

impl World {
    /// Whether a server may take its first day to be over. From then on, [`LOCAL_SNAPSHOTS`] is
    /// right: a simulated host starts no program that could copy them.
    pub(super) fn may_be_a_day_old(&self) -> bool {
        let is_far =
            |s: &Step| s.kind == Kind::Clock && s.number.unsigned_abs() >= DAY.as_secs() / 2;
        let skipped = Duration::from_millis(self.skipped_ms.unsigned_abs());
        skipped + self.now() >= DAY || self.scenario.steps.iter().any(is_far)
    }

    /// The findings at a host. Advice counts if the cluster is well configured.
    fn findings(&mut self, host: usize) -> Option<Vec<Value>> {
        let client = self.users[host].client.clone();
        let (answer, time) = self.wait_for(async move {
            let began = Instant::now();
            (client.ask("GET /v1/quorate/doctor", "").await, began.elapsed())
        })?;
        let all = answer.as_ref().ok().and_then(|a| a.json()["Findings"].as_array().cloned());
        lock(&self.checks).check("doctor-answer", all.is_some() && time <= ANSWER_TIME, || {
            format!("at n{}, after {time:?}: {answer:?}", host + 1)
        });
        let is_safe = ["acl", "tls", "snapshots"].iter().all(|word| self.scenario.has(word));
        let counts = |f: &Value| f["Severity"] == "fault" || is_safe && self.scenario.servers >= 3;
        let is_due = |f: &Value| f["ID"] == LOCAL_SNAPSHOTS && self.may_be_a_day_old();
        let all: Vec<_> = all?.into_iter().filter(|f| counts(f) && !is_due(f)).collect();
        let ids: Vec<_> = all.iter().map(|f| format!("{} {}", f["ID"], f["Nodes"])).collect();
        lock(&self.checks).see(&format!("n{}", host + 1), format!("doctor: {}", ids.join(", ")));
        self.wait(SETTLE_TIME).map(|()| all)
    }

    /// Each agent that can be asked names each fault, and nothing else. Then the faults end, and so
    /// do the findings. A scenario with `heal` has only that second part.
    pub(super) fn diagnose(&mut self) -> Option<()> {
        // Proxies report once a second, so failures of the startup may still count.
        self.wait(3 * SETTLE_TIME)?;
        if self.scenario.has_step(Kind::Heal) {
            return self.findings_end();
        }
        let servers = self.scenario.servers;
        let began = self.now() - 3 * SETTLE_TIME;
        let mut faults = self.scenario.steps.clone();
        faults.retain(|step| !expected(step, servers, step.host).is_empty());
        if faults.is_empty() {
            self.wait(SIDECAR_CHECK_INTERVAL)?;
        }
        let silences = [Kind::Crash, Kind::Poweroff, Kind::Reuse, Kind::Lose];
        let can_ask =
            |n: &usize| !faults.iter().any(|s| s.host == *n && silences.contains(&s.kind));
        let mut askers: Vec<_> = (0..self.scenario.primary()).filter(can_ask).collect();
        if !faults.is_empty()
            && let Some(first) = askers.first()
        {
            self.findings(*first)?;
            self.wait((began + SETTLING).saturating_sub(self.now()))?;
        }
        while let Some(&host) = askers.last() {
            let all = self.findings(host)?;
            let ids = |step| expected(step, servers, host);
            let unrelated = all.iter().find(|f| !faults.iter().any(|s| describes(f, s, ids(s))));
            let missed =
                faults.iter().find(|s| !all.iter().any(|f| describes(f, s, required(s, ids(s)))));
            let has_time = self.now() < began + DIAGNOSIS;
            let why = || format!("n{} finds {}", host + 1, Value::from(all.clone()));
            lock(&self.checks).check("false-alarm", unrelated.is_none(), why);
            lock(&self.checks).check("missed-cause", missed.is_none() || has_time, why);
            if missed.is_none() {
                askers.pop();
            }
        }
        if faults.is_empty() {
            return Some(());
        }
        faults.iter().filter(|s| s.kind == Kind::Toggle).for_each(|s| self.toggle(s.host));
        self.findings_end()
    }

    fn findings_end(&mut self) -> Option<()> {
        self.recover()?;
        let end = self.now() + CONVERGENCE;
        while let [finding, ..] = &self.findings(0)?[..] {
            let has_time = self.now() < end;
            lock(&self.checks).check("false-alarm", has_time, || format!("it stays: {finding}"));
            self.wait(ANSWER_TIME)?;
        }
        Some(())
    }
}
