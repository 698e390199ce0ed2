//! Compares the findings of `quorate doctor` (the problems that it reports) with the faults that
//! were injected.
//!
//! In scenarios with the feature `doctor`, faults do not end by themselves. The simulator requests
//! `/v1/quorate/doctor` from every running agent whose own link loses at most 5% of its packets. If
//! the scenario has a `heal` step, the simulator sends these requests only after the cluster has
//! recovered.
//!
//! # Invariants
//!
//! - `doctor-answer`: Each response of `/v1/quorate/doctor` comes within 5 s.
//! - `missed-cause`: At each agent, `doctor` names the fault and the affected host within a minute.
//! - `false-alarm`: From 20 s after the fault, `doctor` reports nothing but that fault, and
//!   `in-doubt` at an isolated agent. Two minutes after the recovery, it reports nothing. In a
//!   well-configured cluster (three servers and the keywords `acl tls snapshots`), advice about the
//!   configuration is a false alarm, too, except for `snapshots-not-copied` after the first day.

use std::time::Duration;

use quorate_catalog::doctor::FindingId;
use serde_json::Value;
use tokio::time::Instant;

use super::{CONVERGENCE, World};
use crate::{
    lock,
    scenario::{Kind, Step},
};

/// Time for gossip and Raft to react to a fault. Until it has passed, only the response time of
/// `doctor` is checked, and not what it reports.
const SETTLING: Duration = Duration::from_secs(20);
/// Time within which `doctor` must report the injected fault on each agent that is asked.
const DIAGNOSIS: Duration = Duration::from_secs(60);
/// Time to wait before expecting `doctor` to report nothing, because a new sidecar is critical
/// until its next health check.
const SIDECAR_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const ANSWER_TIME: Duration = Duration::from_secs(5);
const SETTLE_TIME: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

/// The IDs of the problems that `doctor` on host `asker` may report for a step. Empty if the step
/// is not a fault.
fn expected(step: &Step, servers: usize, asker: usize) -> &'static [FindingId] {
    match (step.kind, step.number) {
        (Kind::Crash, _) => &[FindingId::AgentDown],
        (Kind::Isolate | Kind::Unplug, _) if asker == step.host => {
            &[FindingId::Isolated, FindingId::InDoubt]
        }
        (Kind::Poweroff | Kind::Isolate | Kind::Unplug, _) => &[FindingId::HostUnreachable],
        // Other agents reach a client agent only on its gossip port. With that port blocked, it
        // looks like a host that is off, until it refutes a SWIM suspicion. Accept both diagnoses,
        // because both name the port.
        (Kind::Block, 8301) if step.host >= servers && asker != step.host => {
            &[FindingId::AddressUnreachable, FindingId::HostUnreachable]
        }
        (Kind::Block, _) => &[FindingId::PortBlocked],
        (Kind::Narrow, _) => &[FindingId::Mtu],
        // Sometimes too few packets arrive for `doctor` to measure the loss, so it may report other
        // network problems, too.
        (Kind::Lose, 6..) => &[
            FindingId::PacketLoss,
            FindingId::NoAnswer,
            FindingId::PortBlocked,
            FindingId::AddressUnreachable,
        ],
        (Kind::Fill, _) => &[FindingId::DiskFull],
        (Kind::Clock, ..-3 | 4..) => &[FindingId::ClockSkew],
        (Kind::Toggle, _) => &[FindingId::CheckFailing],
        (Kind::Reuse, _) => &[FindingId::AddressReused],
        (Kind::Clone, _) => &[FindingId::DuplicateId],
        _ => &[],
    }
}

/// Of the problem `ids` that `doctor` may report for `step`, returns those of which it must report
/// at least one.
fn required(step: &Step, ids: &'static [FindingId]) -> &'static [FindingId] {
    match step.kind {
        Kind::Lose | Kind::Isolate | Kind::Unplug => &ids[..1],
        _ => ids,
    }
}

fn has_id(finding: &Value, id: FindingId) -> bool {
    finding["ID"] == id.as_str()
}

fn describes(finding: &Value, step: &Step, ids: &[FindingId]) -> bool {
    let node = Value::from(vec![format!("n{}", step.host + 1)]);
    finding["Nodes"] == node && ids.iter().any(|id| has_id(finding, *id))
}

impl World {
    /// Whether a server's clock may show that the cluster is over a day old. From then on, `doctor`
    /// is right to advise copying snapshots off the servers, because nothing in the simulation
    /// does that.
    pub(super) fn may_be_a_day_old(&self) -> bool {
        let is_far =
            |s: &Step| s.kind == Kind::Clock && s.number.unsigned_abs() >= DAY.as_secs() / 2;
        let skipped = Duration::from_millis(self.skipped_ms.unsigned_abs());
        skipped + self.now() >= DAY || self.scenario.steps.iter().any(is_far)
    }

    /// Runs `doctor` on `host`, and returns the problems that it reports. Mere advice is included
    /// only if the cluster is configured so well that there should be none.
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
        // The clients keep connecting after a scenario has denied them, which is a true finding.
        let may_deny = lock(&self.checks).is_allowed != Some(true);
        let is_due = |f: &Value| {
            has_id(f, FindingId::SnapshotsNotCopied) && self.may_be_a_day_old()
                || has_id(f, FindingId::IntentionDenies) && may_deny
        };
        let all: Vec<_> = all?.into_iter().filter(|f| counts(f) && !is_due(f)).collect();
        let ids: Vec<_> = all.iter().map(|f| format!("{} {}", f["ID"], f["Nodes"])).collect();
        lock(&self.checks).see(&format!("n{}", host + 1), format!("doctor: {}", ids.join(", ")));
        self.wait(SETTLE_TIME).map(|()| all)
    }

    /// Checks that `doctor` on each reachable agent reports each injected fault and nothing else,
    /// and that it reports nothing once the faults have ended. For a scenario with a `heal` step,
    /// checks only the latter.
    pub(super) fn diagnose(&mut self) -> Option<()> {
        // Proxies report their failed connections to their agents once a second. Wait until those
        // reports no longer include failures from the startup, which `doctor` would show.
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
