//! Checks that `doctor` reports exactly the defects that the model knows of. The simulated operator
//! then runs the repair that `doctor` prints, which must work.

use std::{collections::BTreeSet, time::Duration};

use quorate_catalog::doctor::FindingId;
use serde_json::Value;

use super::{
    Operator, PATIENCE, SHORT_PATIENCE,
    hosts::BOOT_TIME,
    is_known,
    machines::SERVERS,
    model::{Defect, HostModel, REAP_HOURS, Status},
};
use crate::cluster::MANAGEMENT;

const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// How long `doctor` keeps reporting a refused join or a failed mesh connection.
const NOTICE_TIME: Duration = Duration::from_secs(100);
/// The maximum number of repairs of one host in a row. A host with a copied disk needs the most:
/// one each for its node ID, its name and its token.
const MAX_REPAIRS_OF_A_HOST: usize = 4;

#[derive(Clone, Debug)]
struct Finding {
    id: String,
    is_fault: bool,
    nodes: Vec<String>,
    cause: String,
    fix: String,
}

impl Finding {
    fn of(found: &Value) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Self {
            id: text(&found["ID"]),
            is_fault: found["Severity"] == "fault",
            nodes: found["Nodes"].as_array().into_iter().flatten().map(text).collect(),
            cause: text(&found["Cause"]),
            fix: text(&found["Fix"]),
        }
    }

    fn is(&self, id: FindingId) -> bool {
        self.id == id.as_str()
    }

    /// Whether this entry of `doctor`'s report accounts for `defect` on the host `name`. It must
    /// have the severity `fault`, unless gossip has forgotten the host.
    fn explains(&self, name: &str, defect: Defect) -> bool {
        let is_named = self.nodes.iter().any(|node| node == name);
        let is_about_others = self.is(FindingId::Isolated) && defect == Defect::Down;
        let symptoms = [
            FindingId::CheckFailing,
            FindingId::MeshFailing,
            FindingId::AgentToken,
            FindingId::IntentionDenies,
            FindingId::GossipKeyExposed,
            FindingId::RotationWaiting,
        ];
        let is_symptom = symptoms.into_iter().any(|id| self.is(id));
        // `doctor` reports a duplicate node ID for a while after the conflict has ended, so accept
        // that report only for a host that is cloned now.
        let is_past = self.is(FindingId::DuplicateId) && defect != Defect::Cloned;
        // These are about an old VM with the same name, not about the host itself.
        let is_about_old_vm = self.is(FindingId::AddressReused) && defect == Defect::NoToken
            || self.is(FindingId::DuplicateName) && defect == Defect::Down;
        let is_cause = is_named && !is_symptom && !is_past && !is_about_old_vm;
        let is_forgotten = self.is(FindingId::HostMissing) && defect == Defect::Down;
        (self.is_fault || is_forgotten) && (is_cause || is_about_others)
    }

    /// The first `quorate` command that begins with `word` in the repair that `doctor` advises.
    fn command(&self, word: &str) -> Option<&str> {
        let mut quoted =
            self.fix.split("'quorate ").skip(1).filter_map(|rest| rest.split('\'').next());
        quoted.find(|command| command.starts_with(word))
    }
}

fn summary(findings: &[Finding]) -> String {
    let each = findings.iter().map(|f| format!("{} on {:?}: {}", f.id, f.nodes, f.cause));
    format!("[{}]", each.collect::<Vec<_>>().join("; "))
}

impl Operator {
    fn findings(&mut self, machine: usize, flags: &str) -> Option<Vec<Finding>> {
        let output = self.run(machine, &format!("doctor -format=json {flags}"))?;
        let found: Value = serde_json::from_str(&output.text).unwrap_or_default();
        let mut all: Vec<_> =
            found["Findings"].as_array().into_iter().flatten().map(Finding::of).collect();
        let why = || format!("its exit code does not fit its output: {}", output.text);
        self.check("doctor-answer", output.is_success == all.is_empty(), why)?;
        // `doctor` rightly reports a host that keeps `api` out of the catalog because its ACL
        // policy was restricted after the registration. Ignore that report.
        let withholds = |name: &String| {
            let mut named = self.model.hosts.values().filter(|host| host.name == *name);
            named.any(|host| host.services.contains("api") && !self.model.allows(host, "api"))
        };
        let is_api =
            |f: &Finding| f.is(FindingId::ServiceNotAnnounced) && f.cause.starts_with("api ");
        all.retain(|f| !is_api(f) || !f.nodes.iter().all(withholds));
        // The audit connects even while the intention denies it, which `doctor` rightly reports.
        all.retain(|f| !f.is(FindingId::IntentionDenies) || self.model.state.is_allowed);
        Some(all)
    }

    /// Repeats `doctor` until it reports a problem that satisfies `matches`. `what` describes the
    /// fault for the failure message. Returns `Some(None)` if a known bug keeps `doctor` from
    /// reporting it.
    fn await_finding(
        &mut self,
        (server, flags): (usize, &str),
        what: &str,
        matches: impl Fn(&Finding) -> bool,
    ) -> Option<Option<Finding>> {
        let began = self.world.now();
        loop {
            let all = self.findings(server, flags)?;
            // If `doctor` reports several matching problems, prefer one whose advice has a command.
            let named = all.iter().filter(|finding| matches(finding));
            if let Some(found) = named.min_by_key(|finding| finding.command("").is_none()) {
                return self.check("missed-cause", true, String::new).map(|_| Some(found.clone()));
            }
            let message = format!("doctor does not name {what}: {}", summary(&all));
            let patience =
                if is_known("missed-cause", &message) { SHORT_PATIENCE } else { PATIENCE };
            if self.world.now() >= began + patience {
                return self.check("missed-cause", false, || message).map(|_| None);
            }
            self.world.wait(POLL_INTERVAL)?;
        }
    }

    /// Runs `doctor` and follows its advice until nothing is broken. With `are_gone`, hosts that
    /// are down are removed instead of started again.
    pub(super) fn consult_doctor(&mut self, machine: usize, are_gone: bool) -> Option<()> {
        self.interruption = None;
        if !self.model.has_quorum() {
            self.repair_quorum(are_gone)?;
            self.await_votes()?;
            self.settle()?;
        }
        if self.model.doomed_key.is_some() && self.has_dead_voter() {
            let (server, flags) = self.console("")?;
            let is_it = |finding: &Finding| finding.is(FindingId::RotationWaiting);
            self.await_finding((server, &flags), "a rotation that waits for a voter", is_it)?;
            if self.model.has_exposed_key {
                let is_it = |finding: &Finding| finding.is(FindingId::GossipKeyExposed);
                self.await_finding((server, &flags), "the gossip key of an evicted host", is_it)?;
            }
        }
        for clone in self.model.machines(HostModel::is_up) {
            self.model.promote_clone(clone);
        }
        let mut all = self.model.machines(|_| true);
        // Repair `machine` first, because the operator is logged in there.
        all.sort_by_key(|other| *other != machine);
        for patient in all {
            for _ in 0..MAX_REPAIRS_OF_A_HOST {
                let host = self.model.hosts.get(&patient).cloned();
                let defect = host.as_ref().and_then(|host| self.model.defect(host));
                let Some((host, defect)) = host.zip(defect) else { break };
                self.treat(patient, &host, defect, are_gone)?;
                self.await_votes()?;
                self.settle()?;
            }
        }
        self.expect_silence()
    }

    fn repair_quorum(&mut self, are_gone: bool) -> Option<()> {
        if let Some(server) = self.model.able_voters().pop() {
            let is_cause = |finding: &Finding| {
                finding.is(FindingId::QuorumLost) || finding.is(FindingId::Isolated)
            };
            let flags = format!("-token={MANAGEMENT}");
            let is_reaped =
                |host: &HostModel| host.terms.is_server && host.hours_down >= REAP_HOURS;
            let what = match self.model.hosts.values().any(is_reaped) {
                true => "a loss of the quorum that has lasted three days",
                false => "the loss of the quorum",
            };
            self.await_finding((server, &flags), what, is_cause)?;
            if are_gone {
                return self.recover(server);
            }
        }
        let servers = self.model.machines(|host| host.is_enrolled() && host.terms.is_server);
        servers.into_iter().for_each(|server| self.bring_back(server));
        self.model.has_quorum().then_some(())
    }

    /// Describes the fault that `doctor` must report for a defect. `None` if the manual does not
    /// promise that `doctor` detects it.
    fn visible_fault(&self, host: &HostModel, defect: Defect) -> Option<String> {
        let is_reaped = host.hours_down >= REAP_HOURS;
        let is_replaced = host.terms.is_server && !self.model.voters.contains(&host.name);
        Some(match defect {
            Defect::Down if self.model.may_be_forgotten(host) => return None,
            Defect::Down if host.terms.is_server && is_reaped => {
                "a server that has been down for three days".into()
            }
            Defect::Down if is_replaced => {
                "a dead server that autopilot has replaced, and whose tokens work".into()
            }
            Defect::Down if is_reaped || host.is_adrift || host.is_unseen => return None,
            Defect::Adrift => return None,
            Defect::Cloned | Defect::ForeignToken if host.is_adrift => return None,
            Defect::NoToken if !host.is_confirmed => {
                "a host that has started without a token".into()
            }
            Defect::Cloned if host.is_enrolled() => return None,
            _ => defect.to_string(),
        })
    }

    /// Checks that `doctor` reports `defect` of a host, where it can, and then repairs the host.
    fn treat(
        &mut self,
        machine: usize,
        host: &HostModel,
        defect: Defect,
        is_gone: bool,
    ) -> Option<()> {
        // These defects show only when root runs `doctor` on the affected host.
        let is_only_local = defect == Defect::NoManagementToken
            || defect == Defect::NoToken && self.model.may_be_forgotten(host);
        let finding = match self.visible_fault(host, defect) {
            None => None,
            Some(what) if is_only_local => self.await_finding((machine, ""), &what, |f| {
                f.is(FindingId::PermissionDenied) || f.explains(&host.name, defect)
            })?,
            Some(what) => {
                let (server, flags) = self.console("")?;
                self.await_finding((server, &flags), &what, |f| f.explains(&host.name, defect))?
            }
        };
        if let Some(mut finding) = finding {
            if finding.command("doctor").is_some() && defect != Defect::Down {
                let helps =
                    |f: &Finding| f.command("join").is_some() || f.explains(&host.name, defect);
                let what = format!("{defect} on that host");
                finding = self.await_finding((machine, ""), &what, helps)?.unwrap_or(finding);
            }
            let is_followed = self.follow(machine, &finding, is_gone)?;
            let why =
                || format!("for {defect}, doctor prints no repair that helps: {}", finding.fix);
            if self.check("repair", is_followed, why)? {
                return Some(());
            }
        }
        match defect {
            Defect::Down if is_gone => self.remove(machine, 2),
            Defect::Down => {
                self.bring_back(machine);
                Some(())
            }
            Defect::Cloned if host.is_enrolled() => Some(()),
            _ => self.rejoin(machine),
        }
    }

    /// Carries out the repair that `doctor` advises in `finding`. Returns false if none of the
    /// advice applies to this host.
    fn follow(&mut self, machine: usize, finding: &Finding, is_gone: bool) -> Option<bool> {
        let (host, fix) = (self.host(machine).clone(), &finding.fix);
        let is_down = self.model.defect(&host) == Some(Defect::Down);
        let says_start = ["start", "check the network"].iter().any(|text| fix.contains(text));
        // Half of the time, the operator only renames the clone's data directory, and skips the
        // rest of the advice.
        let is_hasty = fix.contains("rename its data_dir")
            && host.status == Status::Clone
            && self.writes.is_multiple_of(2);
        // Without enforcement, a copy also works under another name, so the operator tries that.
        let only_renames = fix.contains("On a copy")
            && host.status == Status::Copy
            && !self.world.scenario.enforces();
        let says_join = finding.command("join").is_some() && fix.contains("invitation");
        if let Some(command) = finding.command("force-leave").filter(|_| is_down && is_gone) {
            self.evict(machine, command)?;
            self.power_off(machine);
        } else if is_down {
            // Advice to run `doctor` on the host counts as helpful, because that would find a
            // network fault there.
            self.bring_back(machine);
            return Some(says_start || finding.command("doctor").is_some());
        } else if says_join && !is_hasty && !only_renames {
            self.rejoin(machine)?;
        } else if is_hasty {
            self.stop_rival(machine)?;
            self.stop(machine)?;
            self.erase_data(machine);
            self.host(machine).services.clear();
            self.host(machine).is_adrift = !self.lists_a_member(machine);
            self.rename_copy(machine, host.name)?;
        } else if only_renames {
            self.stop(machine)?;
            let name = format!("copy{}", self.writes);
            self.edit_settings(machine, |text| {
                text.replace(&format!("{:?}", host.name), &format!("{name:?}"))
            });
            self.rename_copy(machine, name)?;
        } else {
            return Some(false);
        }
        Some(true)
    }

    /// Whether the file that `join` has written has the address of another host that works.
    fn lists_a_member(&self, machine: usize) -> bool {
        let file = self.read(machine, SERVERS).unwrap_or_default();
        let is_listed = |other: &usize| file.contains(&format!("{}:", self.world.leases[*other]));
        self.model.machines(|host| host.is_enrolled() && host.is_up()).iter().any(is_listed)
    }

    /// Records in the model that a host with a copied disk now has its own node ID and is called
    /// `name`, and starts the host.
    fn rename_copy(&mut self, machine: usize, name: String) -> Option<()> {
        let host = self.host(machine);
        (host.name, host.status) = (name, Status::Copy);
        self.start(machine);
        self.world.wait(BOOT_TIME)
    }

    /// Checks that `doctor` finds no fault after all repairs. It must advise three servers exactly
    /// if there are fewer, and may advise copying snapshots only after the first day.
    fn expect_silence(&mut self) -> Option<()> {
        let is_stray = |h: &HostModel| !h.is_enrolled() && h.is_up() || h.is_copy() && h.is_running;
        for machine in self.model.machines(is_stray) {
            self.put_away(machine)?;
        }
        // If a host's removal was lost with the Raft log, an agent that was away can bring the host
        // back as a gossip member. Prune such members again.
        let unrecorded = self.model.revoked.iter().filter(|revoked| !revoked.is_recorded);
        let lost = unrecorded.filter(|revoked| !self.model.expired.contains_key(&revoked.secret));
        let mut names: BTreeSet<_> = lost.map(|revoked| revoked.grant.node.clone()).collect();
        for machine in self.model.machines(|host| host.status == Status::Lost) {
            names.insert(self.host(machine).name.clone());
            self.wipe(machine);
        }
        // Also consider the hosts that the cluster has on record, and the removed hosts that were
        // started again, because `model.hosts` lacks those whose machines were reused.
        names.extend(self.model.state.records.keys().chain(&self.model.returned).cloned());
        for name in names {
            if self.model.holder(&name).is_none() {
                self.prune(&name)?;
            }
        }
        if self.model.hosts.values().any(|host| self.model.defect(host).is_some()) {
            return Some(());
        }
        self.await_rotation()?;
        let is_alone = self.model.machines(HostModel::is_enrolled).len() == 1;
        let size = if is_alone { " in a cluster of one host" } else { "" };
        let (began, mut has_waited) = (self.world.now(), false);
        loop {
            let (server, flags) = self.console("")?;
            let all = self.findings(server, &flags)?;
            let mut ids: Vec<_> = all.iter().map(|finding| finding.id.as_str()).collect();
            let is_old = self.world.may_be_a_day_old() || self.wrong_hours() < 0;
            ids.retain(|id| !(is_old && *id == FindingId::SnapshotsNotCopied.as_str()));
            let wanted =
                (self.model.voters.len() < 3).then_some(FindingId::NoFailureTolerance.as_str());
            let message = format!("nothing is broken{size}, and doctor finds {}", summary(&all));
            let patience = if is_known("false-alarm", &message) {
                SHORT_PATIENCE
            } else {
                NOTICE_TIME + PATIENCE / 2
            };
            let is_right = ids == wanted.as_slice();
            if is_right || self.world.now() >= began + patience {
                return self.check("false-alarm", is_right, || message).map(drop);
            }
            if !std::mem::replace(&mut has_waited, true) {
                self.world.jump(NOTICE_TIME);
            }
            self.world.wait(POLL_INTERVAL)?;
        }
    }
}
