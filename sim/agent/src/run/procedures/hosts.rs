//! Removing, replacing, reinstalling and copying hosts.

use std::{collections::BTreeSet, time::Duration};

use tokio::{sync::oneshot, time::sleep};

use super::{
    Operator, PATIENCE,
    machines::{COMMAND_TICKS, Output, RETRY_INTERVAL, SERVERS},
    model::{Defect, HostModel, Status, Terms},
};
use crate::{cluster::MANAGEMENT, disk::Disk, process::VPN_FILE};

const KEYRING: &str = "/var/lib/quorate/serf/local.keyring";
/// Time in which an agent that starts has found its cluster, if it can.
pub(super) const BOOT_TIME: Duration = Duration::from_secs(8);

impl Operator {
    /// The enrolled host on a machine, if the cluster keeps its quorum without it.
    pub(super) fn spare_host(&self, machine: usize) -> Option<HostModel> {
        let host = self.model.hosts.get(&machine).filter(|host| host.is_enrolled());
        host.filter(|_| self.model.can_spare(machine)).cloned()
    }

    /// The host on a machine, if it works.
    pub(super) fn working_host(&self, machine: usize) -> Option<HostModel> {
        self.model.hosts.get(&machine).filter(|host| self.model.works(host)).cloned()
    }

    /// Switches off a machine whose agent is not enrolled, and removes the gossip member that it
    /// may have become.
    pub(super) fn put_away(&mut self, machine: usize) -> Option<()> {
        let HostModel { name, terms, status, .. } = self.host(machine).clone();
        let may_vote = terms.is_server && status == Status::Removed;
        if may_vote && self.model.has_quorum() {
            self.run(machine, &format!("leave -token={MANAGEMENT}"))?;
        }
        self.power_off(machine);
        if !self.model.has_quorum() {
            // Nothing can be pruned without a quorum. End the run if the agent could remain a
            // member or voter that the model does not know. A removed client is harmless, because
            // it is pruned before the next `doctor`.
            let is_out = matches!(status, Status::LockedOut | Status::Elsewhere | Status::Lost);
            return (is_out || !may_vote && self.model.returned.contains(&name)).then_some(());
        }
        if self.model.holder(&name).is_none() { self.prune(&name) } else { Some(()) }
    }

    /// Removes a host that a known bug has broken, so that the run can continue. Ends the run if
    /// the quorum needs that host.
    pub(super) fn discard(&mut self, machine: usize) -> Option<()> {
        let Some(host) = self.model.hosts.get(&machine).cloned() else { return Some(()) };
        if !host.is_enrolled() {
            return self.put_away(machine);
        }
        self.model.can_spare(machine).then_some(())?;
        let namesakes = self.model.machines(|other| other.name == host.name);
        namesakes.into_iter().for_each(|namesake| self.wipe(namesake));
        self.prune(&host.name)
    }

    /// Repeats `quorate join` with a new invitation, on a host that is already set up.
    pub(super) fn rejoin(&mut self, machine: usize) -> Option<()> {
        if self.model.hosts.get(&machine).is_none_or(|host| !host.is_connected) {
            return Some(());
        }
        self.model.promote_clone(machine);
        self.stop_rival(machine)?;
        let host = &self.model.hosts[&machine];
        let is_replaced = self.model.holder(&host.name).is_some_and(|holder| holder != machine);
        // Skip a replaced host: `join` would take its name back, which the step `take-over` covers.
        if is_replaced && !host.is_copy() {
            return Some(());
        }
        if self.repeat_join(machine)? {
            return Some(());
        }
        match self.model.hosts.get(&machine).filter(|host| host.is_enrolled()) {
            Some(host) if self.model.works(host) => Some(()),
            Some(_) => self.discard(machine),
            None => self.discard(machine).map(|()| self.wipe(machine)),
        }
    }

    /// Removes a host with `force-leave -prune`. `how` says whether the host has left (0), is no
    /// longer trusted (1), or is dead (2). With 3, it still runs, and the command must say so.
    pub(super) fn remove(&mut self, machine: usize, how: i64) -> Option<()> {
        let working = self.working_host(machine);
        let can_leave = self.model.live_voters().len() == self.model.voters.len()
            && self.model.live_voters() != [machine];
        match (how, working, self.spare_host(machine)) {
            (0, Some(host), spare) if can_leave || spare.is_some() => {
                self.insist(machine, "leave")?;
                self.power_off(machine);
                self.model.voters.remove(&host.name);
                self.prune(&host.name)
            }
            (3, Some(host), _) => {
                let (server, line) = self.console(&format!("force-leave -prune {}", host.name))?;
                self.interruption = None;
                let said = self.run(server, &line)?.text;
                let is_told = said.contains("is alive") || server == machine && !said.is_empty();
                let why = || format!("force-leave of a live host does not say so: {said}");
                self.check("refusal", is_told, why).map(drop)
            }
            (1, _, Some(host)) => {
                self.connect(machine, false);
                self.prune(&host.name)?;
                self.lock_out()
            }
            (_, _, Some(host)) => {
                self.power_off(machine);
                self.prune(&host.name)
            }
            _ => Some(()),
        }
    }

    /// Revokes the open invitations, and rotates the gossip key.
    fn lock_out(&mut self) -> Option<()> {
        let now = self.world.machines[0].now();
        for invitation in self.model.invitations.clone() {
            if invitation.status(now) == "open" {
                self.revoke_invitation(&invitation.id)?;
            }
        }
        self.rotate_key()
    }

    /// Replaces the gossip key.
    pub(super) fn rotate_key(&mut self) -> Option<()> {
        let (server, line) = self.console("keyring -rotate")?;
        self.run_rotation((server, &line), false)
    }

    /// Rotates the gossip key once, in case an earlier step has left a rotation unfinished. Returns
    /// whether the cluster is so healthy that the next rotation must succeed.
    fn prepare_rotation(&mut self) -> Option<bool> {
        let is_calm = self.model.hosts.values().all(|host| !host.is_up() || self.model.works(host));
        self.rotate_key().map(|()| is_calm && !self.has_dead_voter())
    }

    /// Returns a future that waits for `delay_ms`, and then asks a random server to rotate the
    /// gossip key.
    fn rotation(&mut self, delay_ms: i64) -> impl Future<Output = Result<(), String>> + use<> {
        let server = self.world.random.pick(&self.model.live_voters());
        let client = self.client(server);
        async move {
            sleep(Duration::from_millis(delay_ms.unsigned_abs())).await;
            client.ask("PUT /v1/operator/keyring/rotate", "").await.map(drop)
        }
    }

    /// Evicts a client `delay_ms` after a rotation of the gossip key has begun, and checks that
    /// both operations succeed.
    pub(super) fn evict_in_rotation(&mut self, machine: usize, delay_ms: i64) -> Option<()> {
        let is_client = self.working_host(machine).is_some_and(|host| !host.terms.is_server);
        if !is_client || !self.prepare_rotation()? {
            return Some(());
        }
        let ((sender, result), rotation) = (oneshot::channel(), self.rotation(0));
        self.world.spawn(async move { drop(sender.send(rotation.await)) });
        // The leader takes the request up with a delay, so wait until it installs the new key.
        let before = self.read(machine, KEYRING);
        let end = self.world.now() + PATIENCE;
        while self.read(machine, KEYRING) == before && self.world.now() < end {
            self.world.tick()?;
        }
        self.world.wait(Duration::from_millis(delay_ms.unsigned_abs()))?;
        self.evict(machine, "force-leave -evict NODE")?;
        let result = self.world.wait_for(result)?;
        let why = || format!("a rotation fails during an eviction: {result:?}");
        self.check("procedure", result == Ok(Ok(())), why).map(drop)
    }

    /// Runs two concurrent rotations of the gossip key, and checks that both succeed and one key is
    /// left in each pool.
    pub(super) fn rotate_twice(&mut self, delay_ms: i64) -> Option<()> {
        if !self.prepare_rotation()? {
            return Some(());
        }
        let [first, second] = [0, delay_ms].map(|delay_ms| self.rotation(delay_ms));
        let both = self.world.wait_for(async { tokio::join!(biased; first, second) })?;
        let why = || format!("of two rotations at once, one fails: {both:?}");
        self.check("procedure", both == (Ok(()), Ok(())), why)?;
        let listed = self.administer("keyring -list")?;
        let keys = |pool: &str| pool.split_whitespace().filter(|w| w.ends_with('=')).count();
        let counts = BTreeSet::from_iter(listed.split(":\n").skip(1).map(keys));
        let why = || format!("two rotations at once leave {counts:?} gossip keys in a pool");
        self.check("procedure", counts == BTreeSet::from([1]), why)?;
        // Under enforcement, the WAN pool has the twin of the LAN pool's key.
        let due = if self.world.scenario.enforces() { 2 } else { 1 };
        let keys = BTreeSet::from_iter(listed.split_whitespace().filter(|w| w.ends_with('=')));
        let why = || format!("two rotations at once leave {} gossip keys, not {due}", keys.len());
        self.check("procedure", keys.len() == due, why)?;
        self.expect_twins()
    }

    /// Checks that the WAN pool of each live voter has followed a rotation of the LAN pool's key.
    fn expect_twins(&mut self) -> Option<()> {
        let end = self.world.now() + PATIENCE;
        for server in self.model.live_voters() {
            while let Err(why) = self.world.compare_keyrings(server) {
                self.check("procedure", self.world.now() < end, || why)?.then_some(())?;
                self.world.wait(RETRY_INTERVAL)?;
            }
        }
        Some(())
    }

    pub(super) fn has_dead_voter(&self) -> bool {
        self.model.live_voters().len() < self.model.voters.len()
    }

    /// Runs a command that rotates the gossip key, and checks that it must wait exactly if a voter
    /// is down.
    fn run_rotation(&mut self, (server, line): (usize, &str), may_be_unknown: bool) -> Option<()> {
        self.model.doomed_key = self.gossip_key(server);
        let may_refuse = self.has_dead_voter();
        let is_over = |o: &Output| o.is_success || may_refuse && o.text.contains("would lock out");
        let is_unknown =
            |o: &Output| may_be_unknown && o.text.contains("already, run 'keyring -rotate'");
        let output = match self.boot {
            Some(_) => self.run(server, line)?,
            None => self.repeat((server, line), |o| is_over(o) || is_unknown(o))?,
        };
        self.boot = None;
        if is_unknown(&output) {
            return self.rotate_key();
        }
        let why = || format!("at n{}, '{line:.60}' fails: {}", server + 1, output.text);
        self.check("procedure", is_over(&output), why)?.then_some(())?;
        if !output.is_success {
            return Some(());
        }
        let why = || format!("'{line:.60}' locks out a voter that is down");
        self.check("refusal", !self.has_dead_voter(), why)?;
        self.model.doomed_key = None;
        self.model.has_exposed_key = false;
        let removed = self.model.hosts.values_mut().filter(|h| h.status == Status::Removed);
        removed.for_each(|host| host.status = Status::LockedOut);
        self.expect_twins()
    }

    /// The primary gossip key on the disk of a machine.
    fn gossip_key(&self, machine: usize) -> Option<String> {
        self.read(machine, KEYRING)?.split('"').nth(1).map(String::from)
    }

    /// Checks that the leader finishes an eviction or a rotation by itself if all voters are up.
    pub(super) fn await_rotation(&mut self) -> Option<()> {
        let Some(old) = self.model.doomed_key.clone() else { return Some(()) };
        if self.has_dead_voter() {
            return Some(());
        }
        let end = self.world.now() + PATIENCE;
        loop {
            let listed = self.administer("hosts")?;
            if !listed.contains("the gossip key") {
                break;
            }
            let why = || format!("the leader does not finish a rotation: {listed}");
            self.check("procedure", self.world.now() < end, why)?.then_some(())?;
            self.world.wait(RETRY_INTERVAL)?;
        }
        self.model.doomed_key = None;
        self.model.has_exposed_key = false;
        for server in self.model.live_voters() {
            let is_gone = self.read(server, KEYRING).is_some_and(|keys| !keys.contains(&old));
            let why = || format!("n{} keeps the old gossip key after a rotation", server + 1);
            self.check("removed-host", is_gone, why)?;
        }
        // A host that was only pruned may have been a member during this rotation, if it runs.
        let is_out = |host: &HostModel| host.status == Status::Removed && !host.is_up();
        for machine in self.model.machines(is_out) {
            self.host(machine).status = Status::LockedOut;
        }
        self.expect_twins()
    }

    /// Checks that `quorate hosts` shows the eviction of `name` as waiting for the voters that are
    /// down, and that no server has switched to a gossip key which those voters lack.
    fn expect_waiting_eviction(&mut self, name: &str) -> Option<()> {
        let dead = self.model.machines(|host| self.model.votes(host) && !host.is_up());
        let dead = Vec::from_iter(dead.iter().map(|voter| self.model.hosts[voter].name.clone()));
        let end = self.world.now() + PATIENCE;
        loop {
            let listed = self.administer("hosts")?;
            let is_evicting = |row: &str| row.starts_with(name) && row.contains(" evicting");
            let obstacle = listed.split_once("gossip key waits: ").map(|(_, obstacle)| obstacle);
            // An obstacle names a voter that gossip has forgotten only by its ID.
            let is_explained = obstacle.is_some_and(|obstacle| {
                obstacle.contains("is no member") || dead.iter().all(|n| obstacle.contains(n))
            });
            if listed.lines().any(is_evicting) && is_explained {
                break;
            }
            let why = || format!("the eviction of {name} does not wait for {dead:?}: {listed}");
            self.check("eviction-waits", self.world.now() < end, why)?.then_some(())?;
            self.world.wait(RETRY_INTERVAL)?;
        }
        for server in self.model.live_voters() {
            let is_kept = self.gossip_key(server) == self.model.doomed_key;
            let why = || format!("n{} has a new gossip key while {dead:?} are down", server + 1);
            self.check("eviction-waits", is_kept, why)?;
        }
        Some(())
    }

    /// Evicts a host. A host that runs with a defect is switched off first, because it might not
    /// learn of its eviction.
    pub(super) fn evict_any(&mut self, machine: usize) -> Option<()> {
        if self.model.hosts.get(&machine).is_some_and(|host| self.model.has_expired(host)) {
            return self.evict(machine, "force-leave -evict NODE");
        }
        let Some(host) = self.spare_host(machine) else { return Some(()) };
        if host.is_up() && !self.model.works(&host) {
            self.power_off(machine);
        }
        self.evict(machine, "force-leave -evict NODE")
    }

    /// Switches a host off and evicts it. The host boots again `root_ms * root_ms` milliseconds
    /// after `force-leave -evict` has begun, and that command must succeed without a retry.
    pub(super) fn evict_at_boot(&mut self, machine: usize, root_ms: i64) -> Option<()> {
        if self.spare_host(machine).and(self.working_host(machine)).is_none() {
            return Some(());
        }
        self.interruption = None;
        self.power_off(machine);
        self.settle()?;
        let delay = Duration::from_millis(root_ms.unsigned_abs().pow(2));
        self.boot = Some((machine, self.world.now() + delay));
        self.evict(machine, "force-leave -evict NODE")
    }

    /// Runs a command from the manual or from `doctor` that removes a host and rotates the gossip
    /// key.
    pub(super) fn evict(&mut self, machine: usize, command: &str) -> Option<()> {
        let host = self.host(machine).clone();
        let name = host.name.clone();
        let has_token = self.model.state.grants.contains_key(&host.token);
        let has_record =
            self.model.state.records.contains_key(&name) || self.model.has_expired(&host);
        self.model.remove(&name, &format!("its host was removed with '{command}'"));
        let (server, line) = self.console(&command.replace("NODE", &name))?;
        self.model.has_exposed_key |= has_record;
        // Half of the power failures strike after the revocation. The others strike at any time, so
        // the operator repeats the command.
        if let Some(number) = self.interruption.take_if(|number| has_token && *number % 2 == 1) {
            self.abandon_eviction(server, &host, number / 2 % COMMAND_TICKS)?;
            self.await_rotation()?;
        } else {
            // After a loss of the Raft log, the cluster may have no record of the host. Then only
            // the gossip key remains to be rotated.
            self.run_rotation((server, &line), !has_record)?;
        }
        if self.model.doomed_key.is_none() {
            let [own, current] =
                [machine, server].map(|m| self.read(m, KEYRING).unwrap_or_default());
            let has_key = current.split('"').nth(1).is_none_or(|key| own.contains(key));
            self.check("removed-host", !has_key, || format!("{name} has the new gossip key"))?;
        } else if has_record && self.has_dead_voter() {
            self.expect_waiting_eviction(&name)?;
        }
        self.expect_no_vote(&name)
    }

    /// Begins an eviction at `server`, checks that it revokes the host, and cuts that server's
    /// power `ticks` later. Nobody repeats the request, because the leader must do the rest.
    fn abandon_eviction(&mut self, server: usize, host: &HostModel, ticks: u32) -> Option<()> {
        self.model.doomed_key = self.gossip_key(server);
        let end = self.world.now() + PATIENCE;
        let mut next_request = self.world.now();
        loop {
            if self.world.now() >= next_request {
                next_request = self.world.now() + RETRY_INTERVAL;
                let client = self.client(server);
                let line = format!("PUT /v1/agent/force-leave/{}?evict", host.name);
                self.world.spawn(async move { drop(client.ask(&line, "").await) });
            }
            self.world.tick()?;
            if !self.is_valid(&host.token)? {
                break;
            }
            let why = || format!("the eviction of {} does not revoke its token", host.name);
            self.check("procedure", self.world.now() < end, why)?.then_some(())?;
        }
        for _ in 0..ticks {
            self.world.tick()?;
        }
        self.power_off(server);
        self.start(server);
        self.world.wait(RETRY_INTERVAL)
    }

    /// Replaces the tokens of a host with `join -rotate`, as after a leak, and checks that all are
    /// new.
    pub(super) fn renew(&mut self, machine: usize) -> Option<()> {
        let Some(host) = self.working_host(machine) else { return Some(()) };
        self.rotates = true;
        let has_joined = self.join(machine, host.clone());
        self.rotates = false;
        has_joined?.then_some(())?;
        let is_new = self.host(machine).secrets().all(|new| host.secrets().all(|old| old != new));
        self.check("join", is_new, || format!("{}: -rotate keeps a secret", host.name)).map(drop)
    }

    /// A host gets another `node_name`, and keeps its files. It restarts before `join` (0), or
    /// before `join -rotate` (1), or only afterwards (2). In half of the last case, the operator
    /// edits no file, and leaves that to `join -rotate -node`.
    pub(super) fn rename(&mut self, machine: usize, how: i64) -> Option<()> {
        let Some(HostModel { name: old, .. }) = self.working_host(machine) else { return Some(()) };
        let new = format!("renamed{}", self.writes);
        let uses_flag = how == 2 && self.writes.is_multiple_of(2);
        if !uses_flag {
            self.edit_settings(machine, |text| {
                text.replace(&format!("{old:?}"), &format!("{new:?}"))
            });
        }
        if how < 2 {
            self.restart(machine)?;
        }
        self.model.rename(&old, &new);
        self.rotates = how == 1 || uses_flag;
        let has_joined = self.repeat_join(machine);
        self.rotates = false;
        has_joined?.then_some(())
    }

    /// A client gets another address, which its agent must follow by itself. Half of the time, the
    /// operator runs `join` anyway.
    pub(super) fn renumber(&mut self, machine: usize) -> Option<()> {
        if self.working_host(machine).is_none_or(|host| host.terms.is_server) {
            return Some(());
        }
        self.world.lease(machine, None);
        for host in self.model.hosts.values_mut() {
            // The address that other hosts remember for this machine now leads nowhere, even if it
            // becomes a server again.
            if host.known_servers.remove(&machine) {
                host.known_servers.insert(usize::MAX);
            }
        }
        // With a VPN, the agent has two addresses to choose from.
        if self.read(machine, VPN_FILE).is_none() && self.writes.is_multiple_of(2) {
            return Some(());
        }
        self.repeat_join(machine)?.then_some(())
    }

    /// A host loses its power, and a new one on another machine takes its name and role.
    pub(super) fn take_over(&mut self, old: usize, new: usize) -> Option<()> {
        let Some(host) = self.spare_host(old).filter(|_| self.vacate(new)) else { return Some(()) };
        self.power_off(old);
        self.add(new, Some(host.name), host.terms)
    }

    /// A host gets an empty disk, and joins as before (0), with another name (1) or role (2).
    pub(super) fn reinstall(&mut self, machine: usize, how: i64) -> Option<()> {
        let Some(HostModel { name, mut terms, .. }) = self.spare_host(machine) else {
            return Some(());
        };
        self.stop(machine)?;
        self.wipe(machine);
        if how == 1 {
            self.add(machine, Some(format!("h{}", self.installations)), terms)?;
            return self.prune(&name);
        } else if how == 2 {
            terms = Terms { is_server: !terms.is_server, ..Terms::default() };
        }
        self.add(machine, Some(name), terms)
    }

    /// Whether a host without its data directory can choose its own address, and finds a server:
    /// one in its settings, or the leader, which looks for a voter.
    fn finds_a_server(&self, machine: usize) -> bool {
        let file = self.read(machine, SERVERS).unwrap_or_default();
        let is_listed = |other: &usize| file.contains(&format!("{}:", self.world.leases[*other]));
        let is_sought = self.model.due_voters().contains(&self.model.hosts[&machine].name);
        (is_sought || self.model.live_voters().iter().any(is_listed))
            && self.read(machine, VPN_FILE).is_none()
    }

    /// A host loses its data directory. It must come back by itself if it finds a
    /// server. Otherwise, and half of the time anyway, the operator runs `join`.
    pub(super) fn lose_data(&mut self, machine: usize) -> Option<()> {
        if self.spare_host(machine).and(self.working_host(machine)).is_none() {
            return Some(());
        }
        self.power_off(machine);
        self.erase_data(machine);
        // The host gets a new node ID, so machines with copies of its disk now share only its
        // token.
        let token = self.host(machine).token.clone();
        let copies = self.model.hosts.values_mut().filter(|h| h.is_copy() && h.token == token);
        copies.for_each(|copy| copy.status = Status::Copy);
        self.host(machine).services.clear();
        if self.finds_a_server(machine) && self.writes.is_multiple_of(2) {
            self.interruption = None;
            self.start(machine);
            return self.register_services(machine);
        }
        // Until `join`, the host may know neither a member nor the gossip key. Mark it, so that it
        // is not chosen to run `invite`.
        self.host(machine).is_adrift = true;
        self.start(machine);
        self.world.wait(RETRY_INTERVAL)?;
        if self.repeat_join(machine)? { Some(()) } else { self.discard(machine) }
    }

    /// Gives a machine the disk of another one. If that disk sets up a VPN, the agent finds two new
    /// addresses and cannot choose between them, so the operator sets `bind_addr`.
    fn attach_disk(&mut self, machine: usize, disk: Disk) {
        self.swap_disk(machine, disk);
        if self.read(machine, VPN_FILE).is_some() {
            self.set_address(machine, "bind_addr");
        }
    }

    /// A free machine boots from a copy of a client's disk.
    pub(super) fn copy(&mut self, original: usize, machine: usize) -> Option<()> {
        let host = self.working_host(original).filter(|host| !host.terms.is_server);
        let Some(host) = host.filter(|_| self.vacate(machine)) else { return Some(()) };
        let mut disk = self.disk(original).clone();
        disk.lose_power(&mut self.world.random);
        self.attach_disk(machine, disk);
        self.model.hosts.insert(machine, HostModel { status: Status::Clone, ..host });
        self.start(machine);
        self.world.wait(RETRY_INTERVAL)
    }

    /// Stops a clone that may have taken the member of its original, as `doctor` advises. Whichever
    /// of the two was the member, the original must work afterwards.
    pub(super) fn stop_rival(&mut self, machine: usize) -> Option<()> {
        let host = self.host(machine);
        if !host.is_copy() || !host.has_run_alone {
            return Some(());
        }
        host.has_run_alone = false;
        let interruption = self.interruption.take();
        self.kill(machine);
        self.settle()?;
        self.interruption = interruption;
        Some(())
    }

    /// A free machine boots from the disk that a client had before it was wiped.
    pub(super) fn boot_old(&mut self, former: usize, machine: usize) -> Option<()> {
        let is_void = |host: &HostModel| !self.model.state.grants.contains_key(&host.token);
        let fits = |(_, host): &&(_, HostModel)| !host.terms.is_server && is_void(host);
        let old = self.old_disks.get(&former).filter(fits).cloned();
        let Some((disk, mut host)) = old.filter(|_| self.vacate(machine)) else { return Some(()) };
        self.old_disks.remove(&former);
        self.attach_disk(machine, disk);
        host.status = match host.status {
            status @ (Status::LockedOut | Status::Elsewhere) => status,
            _ => Status::Removed,
        };
        self.model.hosts.insert(machine, HostModel { is_connected: true, ..host });
        self.start(machine);
        self.world.wait(BOOT_TIME)
    }

    /// Moves a client to another cluster. Checks that `join` refuses that until the disk is wiped,
    /// and that the two clusters stay apart.
    pub(super) fn move_out(&mut self, machine: usize) -> Option<()> {
        let host = self.spare_host(machine).filter(|host| !host.terms.is_server);
        let is_reachable = |host: &HostModel| self.model.defect(host) != Some(Defect::Down);
        let Some(host) = host.filter(is_reachable) else { return Some(()) };
        let foreign = self.world.scenario.members();
        self.wipe(foreign);
        self.insist(foreign, "init")?;
        self.start(foreign);
        let line = format!("join {}", self.insist(foreign, "invite -format=token")?);
        self.expect_refusal(machine, &line, "belongs to another cluster")?;
        self.stop(machine)?;
        self.wipe(machine);
        self.insist(machine, &line)?;
        let (name, services) = (self.world.machines[machine].name.clone(), [].into());
        let moved = HostModel { name, services, status: Status::Elsewhere, ..host.clone() };
        self.model.hosts.insert(machine, moved);
        self.start(machine);
        self.insist(machine, "services register -name=web -port=1")?;
        // The old cluster still has the host as a failed member with its former services, so the
        // model must keep them for the comparison below.
        self.host(machine).services.clone_from(&host.services);
        self.world.wait(BOOT_TIME)?;
        let members = self.insist(foreign, "members")?;
        let why = || format!("the other cluster lists hosts of this one: {members}");
        self.check("removed-host", members.lines().count() == 3, why)?.then_some(())?;
        self.audit()?.is_none().then_some(())?;
        self.wipe(foreign);
        let old = self.old_disks.remove(&machine);
        self.wipe(machine);
        self.old_disks.extend(old.map(|old| (machine, old)));
        self.prune(&host.name)
    }

    /// A client gets the `retry_join` of a test cluster that has the same gossip key. Both clusters
    /// have bootstrapped servers, so they stay apart.
    pub(super) fn redirect(&mut self, machine: usize) -> Option<()> {
        let host = self.working_host(machine).filter(|host| !host.terms.is_server);
        let Some(host) = host else { return Some(()) };
        let keys = self.administer("keyring -list-primary")?;
        let key = keys.split_whitespace().rev().nth(1)?;
        let foreign = self.start_plain_cluster(&format!("encrypt = {key:?}\n"))?;
        let (name, address) =
            (self.world.machines[foreign].name.clone(), self.world.leases[foreign]);
        self.write(machine, SERVERS, format!("retry_join = [\"{address}\"]\n"));
        self.restart(machine)?;
        self.world.wait(BOOT_TIME)?;
        let is_apart = !self.administer("members")?.lines().any(|line| line.starts_with(&name));
        let why = || "a client with a new retry_join has merged two clusters".into();
        self.check("removed-host", is_apart, why)?.then_some(())?;
        self.wipe(foreign);
        self.wipe(machine);
        self.prune(&host.name)
    }

    /// Starts a separate cluster of one server without ACLs. Returns the index of its machine.
    pub(super) fn start_plain_cluster(&mut self, settings: &str) -> Option<usize> {
        let foreign = self.world.scenario.members();
        self.wipe(foreign);
        let settings = format!("server = true\nbootstrap_expect = 1\n{settings}");
        self.write(foreign, "/etc/quorate.d/server.hcl", settings);
        self.start(foreign);
        self.interruption = None;
        self.insist(foreign, "kv put data/foreign 1").map(|_| foreign)
    }
}
