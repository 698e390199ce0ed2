//! The reference model: what the manual says that a cluster from `init` contains, and what is wrong
//! with it. The rules are those of docs/reference/hosts.md, and the model never looks at an agent.
//!
//! The model predicts one outcome for every step. Where a fault in the middle of a change allows
//! two, the operator first does what the manual says, which leaves one.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::SystemTime,
};

/// Gossip forgets a member that has been failed for this many hours.
pub(super) const REAP_HOURS: i64 = 72;
/// Autopilot removes a dead server only if this many voters are left.
const MIN_QUORUM: usize = 3;
/// The reason in `Revoked::history` for a token that has expired because gossip has reaped its
/// host.
const REAPED: &str = "its host has been failed for three days";
/// The only services that a host may register if its invitation or policy restricts them.
pub(super) const ALLOWED_SERVICES: [&str; 2] = ["web", "db"];

/// What an invitation allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Terms {
    pub(super) is_server: bool,
    /// Whether the invited hosts may register only [`ALLOWED_SERVICES`].
    pub(super) is_limited: bool,
    /// Whether the invitation has unlimited uses, so that the cluster forgets its hosts after they
    /// fail.
    pub(super) is_ephemeral: bool,
}

/// An ACL token of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) node: String,
    pub(super) kind: &'static str,
    pub(super) terms: Terms,
}

/// What a snapshot contains.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    /// The valid tokens of hosts, by secret.
    pub(super) grants: BTreeMap<String, Grant>,
    /// The cluster's records of its enrolled hosts: the secret of each host's token, by host name.
    pub(super) records: BTreeMap<String, String>,
    /// The names of removed or replaced hosts, by the secret of their token. A restore does not
    /// bring their records back.
    pub(super) ended: BTreeMap<String, String>,
    pub(super) keys: BTreeMap<String, String>,
    /// Whether `web` may connect to `db`.
    pub(super) is_allowed: bool,
    /// The secrets that the snapshot records as revoked. Empty in the live state, where
    /// `Model::revoked` has them.
    pub(super) revoked: BTreeSet<String>,
}

/// A secret that must never work again.
#[derive(Clone, Debug)]
pub(super) struct Revoked {
    pub(super) secret: String,
    pub(super) grant: Grant,
    /// Why the secret was revoked, for failure messages.
    pub(super) history: String,
    /// Whether the cluster has recorded the revocation, so that a restore does not undo it.
    pub(super) is_recorded: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Invitation {
    pub(super) id: String,
    pub(super) token: String,
    /// All that `invite` has printed.
    pub(super) printed: String,
    pub(super) terms: Terms,
    /// How many more hosts can use the invitation. `None` means unlimited.
    pub(super) uses_left: Option<u64>,
    pub(super) expires: SystemTime,
    pub(super) is_revoked: bool,
}

impl Invitation {
    /// The status of the invitation, as `invite -list` prints it.
    pub(super) fn status(&self, now: SystemTime) -> &'static str {
        match self.uses_left {
            _ if self.is_revoked => "revoked",
            Some(0) => "used",
            _ if self.expires <= now => "expired",
            _ => "open",
        }
    }
}

/// How the installation on a machine relates to the cluster. One that is not `Enrolled` is called a
/// stray.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    #[default]
    Enrolled,
    /// The machine has a copy of another host's disk, including the node ID.
    Clone,
    /// The machine has the token of another host, but a node ID of its own.
    Copy,
    /// The host was removed or replaced, and still has the gossip key.
    Removed,
    /// The host was removed or replaced, and the gossip key has been rotated since.
    LockedOut,
    /// The host was a server before all servers were lost and the cluster was rebuilt.
    Lost,
    /// The host has joined another cluster.
    Elsewhere,
}

/// What the reference model knows about the installation of quorate on one machine.
#[derive(Clone, Debug, Default)]
pub(super) struct HostModel {
    pub(super) name: String,
    pub(super) terms: Terms,
    pub(super) status: Status,
    pub(super) token: String,
    pub(super) management: Option<String>,
    /// Whether `init` has set the host up, so that its settings have the initial management token.
    pub(super) is_founder: bool,
    /// Whether the host has another name than its record, until its next `join`.
    pub(super) is_renamed: bool,
    /// The port of the host's `web` and `api` services. It is unique, so a DNS answer identifies
    /// the host.
    pub(super) port: u16,
    pub(super) services: BTreeSet<&'static str>,
    /// Whether the host's agent was started.
    pub(super) is_running: bool,
    /// Whether the host's network works.
    pub(super) is_connected: bool,
    pub(super) hours_down: i64,
    /// The machines that were servers when this host was last seen to work. The host can find the
    /// cluster through their addresses.
    pub(super) known_servers: BTreeSet<usize>,
    /// Whether the host cannot find the cluster without `join`, as when none of `known_servers` is
    /// left.
    pub(super) is_adrift: bool,
    /// Whether the host was down when the cluster was rebuilt, so that the new gossip pool has
    /// never seen it.
    pub(super) is_unseen: bool,
    /// Whether the host is a clone that has run while its original was down.
    pub(super) has_run_alone: bool,
    /// Whether the server has lost its Raft log, and has not been seen to vote again.
    pub(super) awaits_vote: bool,
    /// Whether the host was seen to work since it last needed the servers, as it does after a
    /// restart. If so, it must keep working without a quorum.
    pub(super) is_confirmed: bool,
    /// How many times the agent CA had been rotated when the host was set up.
    pub(super) agent_ca: u32,
    /// The repair that the host has just had, for failure messages.
    pub(super) repair: Option<String>,
}

impl HostModel {
    pub(super) const fn is_up(&self) -> bool {
        self.is_running && self.is_connected
    }

    pub(super) fn is_enrolled(&self) -> bool {
        self.status == Status::Enrolled
    }

    /// Whether the host may be a live gossip member. Gossip checks no ACL token, so only a new
    /// gossip key keeps a removed host out.
    pub(super) const fn may_be_member(&self) -> bool {
        self.is_up() && !matches!(self.status, Status::LockedOut | Status::Elsewhere)
    }

    /// Whether gossip may list the host as failed while it does not answer, because nobody has
    /// removed it.
    pub(super) const fn may_be_failed(&self) -> bool {
        matches!(self.status, Status::Enrolled | Status::Lost | Status::Elsewhere)
    }

    pub(super) const fn is_copy(&self) -> bool {
        matches!(self.status, Status::Clone | Status::Copy)
    }

    /// Whether this installation is a copy of `host` that competes with it for the same member
    /// name.
    fn is_rival_of(&self, host: &Self) -> bool {
        self.is_copy() && self.token == host.token && self.name == host.name
    }

    pub(super) fn secrets(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.token).chain(&self.management)
    }

    /// The service whose sidecar proxy this host runs.
    pub(super) fn sidecar(&self) -> &'static str {
        if self.services.contains("db") { "db" } else { "web" }
    }
}

/// Why a host that belongs to the cluster does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    Down,
    Adrift,
    Cloned,
    ForeignToken,
    NoToken,
    NoManagementToken,
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "a host that is down",
            Self::Adrift => "a host that knows none of today's servers",
            Self::Cloned => "a clone",
            Self::ForeignToken => "a copy with the token of its original",
            Self::NoToken => "a host without its token",
            Self::NoManagementToken => "a server without its management token",
        })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    /// The installations, by machine. An empty machine has no entry.
    pub(super) hosts: BTreeMap<usize, HostModel>,
    pub(super) state: State,
    /// The names of the hosts that have expired and that nobody has removed or replaced since, by
    /// the secret of their token.
    pub(super) expired: BTreeMap<String, String>,
    /// The host tokens that the cluster has forgotten by losing its Raft log. It cannot revoke the
    /// certificates that were issued for them.
    pub(super) lost: BTreeSet<String>,
    /// The revoked secrets, oldest first.
    pub(super) revoked: Vec<Revoked>,
    pub(super) invitations: Vec<Invitation>,
    /// The names of the voters.
    pub(super) voters: BTreeSet<String>,
    /// The names of removed hosts that were started again, and so have become members.
    pub(super) returned: BTreeSet<String>,
    /// The gossip key that the leader must replace, without a further command, once all voters are
    /// up.
    pub(super) doomed_key: Option<String>,
    /// Whether an evicted host knows the `doomed_key`.
    pub(super) has_exposed_key: bool,
    /// Counts the rotations of the agent CA.
    pub(super) agent_ca: u32,
    /// The last `LockIndex` that the operator has got for its KV lock. `was_rebuilt` says whether
    /// the Raft log was lost since.
    pub(super) lock_index: u64,
    pub(super) was_rebuilt: bool,
}

impl Model {
    /// The indexes of the machines whose hosts satisfy `has`.
    pub(super) fn machines(&self, has: impl Fn(&HostModel) -> bool) -> Vec<usize> {
        self.hosts.iter().filter(|(_, host)| has(host)).map(|(machine, _)| *machine).collect()
    }

    /// The machine of the enrolled host with a name.
    pub(super) fn holder(&self, name: &str) -> Option<usize> {
        self.machines(|host| host.is_enrolled() && host.name == name).pop()
    }

    /// Whether the cluster knows the tokens of a host.
    pub(super) fn knows(&self, host: &HostModel) -> bool {
        host.secrets().all(|secret| self.state.grants.contains_key(secret))
    }

    /// Whether the cluster has another host under the name of `host`. The record of a host keeps
    /// its name even if an operator has deleted its tokens.
    pub(super) fn has_namesake(&self, host: &HostModel) -> bool {
        let grants = self.state.grants.iter().filter(|(_, grant)| grant.node == host.name);
        let mut secrets =
            grants.map(|(secret, _)| secret).chain(self.state.records.get(&host.name));
        secrets.any(|secret| host.secrets().all(|own| own != secret))
    }

    /// What is wrong with a host. `None` if it works, or does not belong to the cluster.
    pub(super) fn defect(&self, host: &HostModel) -> Option<Defect> {
        let is_clone = |other: &HostModel| other.is_running && other.is_rival_of(host);
        let grant = self.state.grants.get(&host.token);
        match host.status {
            Status::Enrolled if !host.is_up() => Some(Defect::Down),
            Status::Enrolled if host.is_adrift => Some(Defect::Adrift),
            Status::Enrolled if self.hosts.values().any(is_clone) => Some(Defect::Cloned),
            Status::Enrolled if grant.is_none() => Some(Defect::NoToken),
            Status::Enrolled if !self.knows(host) => Some(Defect::NoManagementToken),
            Status::Clone if host.is_up() => Some(Defect::Cloned),
            Status::Copy if host.is_up() => Some(Defect::ForeignToken),
            _ => None,
        }
    }

    pub(super) fn works(&self, host: &HostModel) -> bool {
        host.is_enrolled() && self.defect(host).is_none()
    }

    /// Whether, after a loss of the Raft log, the servers may know `host` neither as an enrolled
    /// host nor as a gossip member. One cause is that the leader prunes a failed member that has
    /// the name of a removed host.
    pub(super) fn may_be_forgotten(&self, host: &HostModel) -> bool {
        let may_be_pruned = self.state.ended.values().any(|name| *name == host.name);
        !self.state.records.contains_key(&host.name)
            && !host.is_confirmed
            && (may_be_pruned || host.hours_down >= REAP_HOURS || host.is_unseen)
    }

    /// Whether the cluster has dropped `host` after three days of downtime, as it does with hosts
    /// from an invitation for unlimited uses, and nobody has removed or replaced the host since.
    pub(super) fn has_expired(&self, host: &HostModel) -> bool {
        self.expired.contains_key(&host.token)
    }

    /// Whether the list is limited that `host` keeps if it joins with an invitation without
    /// `-service`. `None` if the cluster knows neither the host nor one of its role and name.
    pub(super) fn kept_limit(&self, host: &HostModel) -> Option<bool> {
        let is_recorded = self.state.records.values().any(|secret| *secret == host.token);
        let secret = match is_recorded || host.is_renamed || self.has_expired(host) {
            true => &host.token,
            false => self.state.records.get(&host.name)?,
        };
        let revoked = self.revoked.iter().find(|revoked| revoked.secret == *secret);
        let terms = self.state.grants.get(secret).or(revoked.map(|revoked| &revoked.grant))?.terms;
        (terms.is_server == host.terms.is_server).then_some(terms.is_limited)
    }

    /// Whether the policy of a host lets it register a service.
    pub(super) fn allows(&self, host: &HostModel, service: &str) -> bool {
        let grant = self.state.grants.get(&host.token);
        grant.is_some_and(|grant| !grant.terms.is_limited || ALLOWED_SERVICES.contains(&service))
    }

    pub(super) fn votes(&self, host: &HostModel) -> bool {
        host.is_enrolled() && host.terms.is_server && self.voters.contains(&host.name)
    }

    /// Whether a server runs, but the manual promises it a vote only after `join`.
    pub(super) fn needs_join_to_vote(&self, host: &HostModel) -> bool {
        let needs_join = host.is_adrift || !self.knows(host) && !self.votes(host);
        host.is_enrolled() && host.terms.is_server && host.is_up() && needs_join
    }

    /// The voters once autopilot has done its work, which needs a quorum. Each running server
    /// votes, and a dead one loses its vote if three voters remain.
    pub(super) fn due_voters(&self) -> BTreeSet<String> {
        let mut due = BTreeSet::new();
        let mut dead = Vec::new();
        for host in self.hosts.values().filter(|h| h.is_enrolled() && h.terms.is_server) {
            if host.is_up() || self.votes(host) {
                due.insert(host.name.clone());
            }
            if !host.is_up() {
                dead.push(&host.name);
            }
        }
        for name in dead {
            if due.len() > MIN_QUORUM {
                due.remove(name);
            }
        }
        due
    }

    /// The hosts from invitations for unlimited uses that will have been down for three days after
    /// another `hours`. They expire if the servers have a quorum.
    pub(super) fn expiring(&self, hours: i64) -> Vec<usize> {
        self.machines(|host| {
            let grant = self.state.grants.get(&host.token);
            let is_ephemeral = grant.is_some_and(|grant| grant.terms.is_ephemeral);
            let is_reaped = !host.is_up() && host.hours_down + hours >= REAP_HOURS;
            self.has_quorum() && host.is_enrolled() && is_ephemeral && is_reaped
        })
    }

    /// The voters that are up.
    pub(super) fn live_voters(&self) -> Vec<usize> {
        self.machines(|host| self.votes(host) && host.is_up() && !host.is_adrift)
    }

    /// The live voters that count toward a quorum. A server that has lost its Raft log is still
    /// listed as a voter, but does not vote.
    pub(super) fn able_voters(&self) -> Vec<usize> {
        self.live_voters().into_iter().filter(|m| !self.hosts[m].awaits_vote).collect()
    }

    pub(super) fn has_quorum(&self) -> bool {
        2 * self.able_voters().len() > self.voters.len()
    }

    /// Whether the cluster keeps its quorum without the host on `machine`.
    pub(super) fn can_spare(&self, machine: usize) -> bool {
        2 * self.able_voters().iter().filter(|m| **m != machine).count() > self.voters.len()
    }

    /// Whether the agent on `machine` may suspect that it is cut off from the cluster, because the
    /// servers have no quorum or no other member is up.
    pub(super) fn may_be_in_doubt(&self, machine: usize) -> bool {
        let mut others = self.hosts.iter().filter(|(other, _)| **other != machine).map(|(_, h)| h);
        !self.has_quorum() || !others.any(HostModel::may_be_member)
    }

    /// Makes the clone on `machine` (a host with a copied disk) the enrolled host if its original
    /// is down, because the cluster then sees only a change of address.
    pub(super) fn promote_clone(&mut self, machine: usize) {
        let clone = self.hosts[&machine].clone();
        let is_original = |h: &HostModel| h.is_enrolled() && !h.is_up() && clone.is_rival_of(h);
        if let Some(original) = self.machines(is_original).pop() {
            self.hosts.entry(original).and_modify(|host| host.status = clone.status);
            self.hosts.entry(machine).and_modify(|host| host.status = Status::Enrolled);
        }
    }

    /// Updates the state of hosts with copied disks, after a step that may have removed or stopped
    /// their originals.
    pub(super) fn note_strays(&mut self) {
        let all: Vec<HostModel> = self.hosts.values().cloned().collect();
        for host in self.hosts.values_mut() {
            // A copy shares its original's token, so it counts as removed once no enrolled host has
            // that token.
            if host.is_copy() && !all.iter().any(|h| h.is_enrolled() && h.token == host.token) {
                host.status = Status::Removed;
            }
            let is_absent = |h: &HostModel| h.is_enrolled() && !h.is_up() && host.is_rival_of(h);
            let is_alone = host.is_up() && all.iter().any(is_absent);
            host.has_run_alone = host.is_copy() && (host.has_run_alone || is_alone);
        }
    }

    /// Records `host` as enrolled under its name. An earlier host with that name and another token
    /// is marked as replaced.
    fn record(&mut self, host: &HostModel) {
        self.lost.remove(&host.token);
        let old = self.state.records.insert(host.name.clone(), host.token.clone());
        self.state.ended.extend(old.filter(|old| *old != host.token).zip(Some(host.name.clone())));
    }

    /// Adds the tokens of a host, and revokes all other tokens for its name.
    pub(super) fn enroll(&mut self, host: &HostModel) {
        let is_own = |secret: &String| host.secrets().any(|own| own == secret);
        self.revoke(|s, g| g.node == host.name && !is_own(s), "another host has taken its name");
        self.revoke_expired(&host.name);
        self.record(host);
        let known = self.state.grants.get(&host.token).filter(|_| self.knows(host));
        let terms = known.map_or(host.terms, |grant| grant.terms);
        for secret in host.secrets() {
            let kind = if *secret == host.token { "host" } else { "management" };
            let grant = Grant { node: host.name.clone(), kind, terms };
            self.state.grants.insert(secret.clone(), grant);
        }
        for revoked in self.revoked.iter_mut().filter(|revoked| is_own(&revoked.secret)) {
            revoked.history = format!("its host has repeated join, and before {}", revoked.history);
        }
        let namesakes = self.hosts.values_mut().filter(|h| h.name == host.name && h.is_enrolled());
        namesakes.for_each(|namesake| namesake.status = Status::Removed);
    }

    /// Revokes the tokens that match.
    pub(super) fn revoke(&mut self, matches: impl Fn(&String, &Grant) -> bool, history: &str) {
        for (secret, grant) in self.state.grants.extract_if(.., |s, grant| matches(s, grant)) {
            self.revoked.retain(|revoked| revoked.secret != secret);
            self.revoked.push(Revoked {
                secret,
                grant,
                history: history.into(),
                is_recorded: history != REAPED,
            });
        }
    }

    /// Revokes an expired host for good, because it is removed or another host takes its name.
    fn revoke_expired(&mut self, name: &str) {
        for (secret, name) in self.expired.extract_if(.., |_, expired| expired == name) {
            for revoked in self.revoked.iter_mut().filter(|revoked| revoked.secret == secret) {
                revoked.is_recorded = true;
            }
            self.state.ended.insert(secret, name);
        }
    }

    /// Lets a host from an invitation for unlimited uses expire.
    pub(super) fn expire(&mut self, name: &str) {
        self.expired.extend(self.state.records.remove(name).zip(Some(name.into())));
        self.end_membership(name, REAPED);
    }

    /// Removes the host with a name, with its tokens and its vote.
    pub(super) fn remove(&mut self, name: &str, history: &str) {
        self.revoke_expired(name);
        self.state.ended.extend(self.state.records.remove(name).zip(Some(name.into())));
        self.end_membership(name, history);
    }

    fn end_membership(&mut self, name: &str, history: &str) {
        self.revoke(|_, grant| grant.node == name, history);
        self.voters.remove(name);
        self.returned.remove(name);
        let hosts = self.hosts.values_mut().filter(|host| host.name == name);
        hosts.filter(|h| h.is_enrolled()).for_each(|host| host.status = Status::Removed);
    }

    /// Renames a host, and revokes the tokens and the enrollment of its old name, as its next
    /// `join` does.
    pub(super) fn rename(&mut self, old: &str, new: &str) {
        self.revoke(|_, grant| grant.node == old, "its host has joined under another name");
        self.state.ended.extend(self.state.records.remove(old).zip(Some(old.into())));
        if self.voters.remove(old) {
            self.voters.insert(new.into());
        }
        let hosts = self.hosts.values_mut().filter(|host| host.name == old && host.is_enrolled());
        hosts.for_each(|host| (host.name, host.is_renamed) = (new.into(), true));
    }

    /// Makes a revoked secret valid again in the model, so that the run can continue after a known
    /// bug has made the cluster accept it.
    pub(super) fn reinstate(&mut self, secret: &str) {
        for revoked in self.revoked.extract_if(.., |revoked| revoked.secret == secret) {
            self.state.grants.entry(revoked.secret).or_insert(revoked.grant);
        }
    }

    /// Forgets everything that only the Raft log had, after that log was lost.
    pub(super) fn lose_log(&mut self) {
        self.invitations.clear();
        self.lost.extend(self.hosts.values().map(|host| host.token.clone()));
        self.expired.clear();
        self.state.grants.clear();
        self.state.records.clear();
        self.state.ended.clear();
        self.revoked.iter_mut().for_each(|revoked| revoked.is_recorded = false);
        self.was_rebuilt = true;
        self.doomed_key = None;
        self.has_exposed_key = false;
    }

    /// The content of a snapshot that is saved now.
    pub(super) fn save(&self) -> State {
        let recorded = self.revoked.iter().filter(|revoked| revoked.is_recorded);
        State { revoked: recorded.map(|r| r.secret.clone()).collect(), ..self.state.clone() }
    }

    /// Restores a snapshot. It changes no host that the cluster knows, and adds the others. Returns
    /// the tokens that work again because their revocation was lost with the Raft log.
    pub(super) fn restore(&mut self, mut saved: State) -> Vec<Revoked> {
        self.state.keys = saved.keys;
        self.state.is_allowed = saved.is_allowed;
        self.state.ended.append(&mut saved.ended);
        self.revoked.iter_mut().for_each(|r| r.is_recorded |= saved.revoked.contains(&r.secret));
        self.lost.retain(|secret| !saved.revoked.contains(secret));
        for (name, token) in saved.records {
            let holder = self.state.records.get(&name).cloned();
            let is_known = holder.as_ref() == Some(&token)
                || self.state.ended.contains_key(&token)
                || self.expired.contains_key(&token);
            if is_known {
                continue;
            }
            self.lost.remove(&token);
            let mut grants = saved.grants.clone();
            grants.retain(|_, grant| grant.node == name);
            self.state.grants.extend(grants.clone());
            if holder.is_some() {
                self.revoke(|secret, _| grants.contains_key(secret), "another host has its name");
                self.state.ended.insert(token, name);
            } else {
                self.state.records.insert(name, token);
            }
        }
        self.revoked.extract_if(.., |r| self.state.grants.contains_key(&r.secret)).collect()
    }

    /// The server that has run `init` enrolls itself after a loss of the Raft log. It keeps its
    /// policy if a restored snapshot has its host token.
    pub(super) fn refound(&mut self, machine: usize) {
        let Some(host) = self.hosts.remove(&machine) else { return };
        let terms = Terms { is_limited: false, ..host.terms };
        if !self.state.grants.contains_key(&host.token) {
            self.enroll(&HostModel { terms, ..host.clone() });
        } else if let Some(secret) = host.management.clone() {
            let grant = Grant { node: host.name.clone(), kind: "management", terms };
            self.state.grants.insert(secret, grant);
        }
        self.hosts.insert(machine, host);
    }

    /// The host's name and special circumstances, for a failure message. `tests/known-failures.txt`
    /// can match this text.
    pub(super) fn describe(&self, host: &HostModel) -> String {
        let is_namesake =
            |h: &HostModel| h.name == host.name && h.port != host.port && h.is_running;
        let remark = match &host.repair {
            Some(repair) => format!(", {repair}"),
            None if self.hosts.values().any(is_namesake) => ", whose old VM runs again".into(),
            None if host.agent_ca < self.agent_ca && host.hours_down > 0 => {
                ", which was down while the agent CA changed".into()
            }
            None if host.agent_ca < self.agent_ca => ", which is older than the agent CA".into(),
            None if self.machines(HostModel::is_up).len() == 1 => {
                ", the only host that is up".into()
            }
            None => String::new(),
        };
        format!("{}{remark}", host.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(model: &mut Model, machine: usize, name: &str) {
        let (name, token) = (name.to_owned(), format!("secret {machine}"));
        let host =
            HostModel { name, token, is_running: true, is_connected: true, ..HostModel::default() };
        model.enroll(&host);
        model.hosts.insert(machine, host);
    }

    #[test]
    fn a_name_has_one_holder_and_only_a_rebuild_brings_back_the_old_token() {
        let mut model = Model::default();
        add(&mut model, 0, "a");
        let saved = model.state.clone();
        add(&mut model, 1, "a");
        assert_eq!((model.holder("a"), model.hosts[&0].status), (Some(1), Status::Removed));
        assert_eq!(model.revoked[0].secret, "secret 0");
        assert!(model.restore(saved.clone()).is_empty());
        model.lose_log();
        assert_eq!(model.restore(saved).len(), 1);
        assert!(model.revoked.is_empty());
        assert_eq!(model.defect(&model.hosts[&1]), Some(Defect::NoToken));
    }

    #[test]
    fn a_restore_neither_revives_a_deleted_token_nor_drops_a_newer_host() {
        let mut model = Model::default();
        add(&mut model, 0, "a");
        let saved = model.save();
        model.revoke(|_, _| true, "it was deleted");
        model.restore(saved.clone());
        assert!(model.state.grants.is_empty() && model.state.records.contains_key("a"));
        add(&mut model, 1, "a");
        model.restore(saved);
        assert!(model.works(&model.hosts[&1]));
    }

    #[test]
    fn a_clone_takes_the_place_of_a_silent_original_and_is_removed_with_it() {
        let mut model = Model::default();
        add(&mut model, 0, "a");
        let original = model.hosts[&0].clone();
        model.hosts.insert(1, HostModel { status: Status::Clone, ..original.clone() });
        model.promote_clone(1);
        assert_eq!(model.holder("a"), Some(0));
        model.hosts.insert(0, HostModel { is_connected: false, ..original });
        model.promote_clone(1);
        model.note_strays();
        assert_eq!((model.holder("a"), model.hosts[&0].status), (Some(1), Status::Clone));
        model.remove("a", "it was pruned");
        model.note_strays();
        assert_eq!(model.hosts[&0].status, Status::Removed);
    }
}
