//! The procedures of docs/guides/recovery.md.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::Value;

use super::{
    Operator, PATIENCE,
    access::REACTION_TIME,
    enrollment::RETAINED,
    machines::RETRY_INTERVAL,
    model::{Defect, HostModel, Revoked, State, Status},
};
use crate::cluster::{DATA_DIR, MANAGEMENT, SNAPSHOT_DIR, SNAPSHOT_FILE};

/// The operator keeps this many snapshots.
const MAX_BACKUPS: usize = 3;
/// The default interval of scheduled snapshots.
const INTERVAL: Duration = Duration::from_secs(3600);
/// The request body for a session without a lock delay, so that the next step can take the lock
/// without waiting.
const SESSION: &str = r#"{"LockDelay": "0s", "TTL": "10s", "NodeChecks": []}"#;

/// The part `DATACENTER-NODE-CLUSTER` of the name of a scheduled snapshot.
fn series(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.split('-').take(3).collect::<Vec<_>>().join("-")
}

impl Operator {
    fn save_at(&mut self, machine: usize, line: &str) -> Option<Vec<u8>> {
        self.insist(machine, line)?;
        let saved = self.disk(machine).content(Path::new(SNAPSHOT_FILE));
        self.check("procedure", saved.is_some(), || "snapshot save leaves no file".into())?;
        self.disk(machine).uninstall(Path::new(SNAPSHOT_FILE));
        saved
    }

    pub(super) fn save(&mut self) -> Option<()> {
        let (server, line) = self.console(&format!("snapshot save {SNAPSHOT_FILE}"))?;
        let saved = self.save_at(server, &line)?;
        self.backups.drain(..self.backups.len().saturating_sub(MAX_BACKUPS - 1));
        self.backups.push((saved, self.model.save()));
        Some(())
    }

    /// Copies a snapshot to a server. Returns that server, and the command that restores the
    /// snapshot.
    fn stage(&mut self, snapshot: &[u8], token: &str) -> Option<(usize, String)> {
        let (server, _) = self.console("")?;
        self.write(server, SNAPSHOT_FILE, snapshot);
        Some((server, format!("snapshot restore -token={token} {SNAPSHOT_FILE}")))
    }

    /// Restores the newest snapshot (0), the oldest one (1), a truncated one (2), or one of a
    /// cluster without ACLs that has only keys (3) or also an intention (4).
    pub(super) fn load(&mut self, which: i64) -> Option<()> {
        let backup = if which == 1 { self.backups.first() } else { self.backups.last() };
        let (snapshot, state) = backup?.clone();
        match which {
            0 | 1 => self.restore(&snapshot, state),
            2 => {
                let (server, line) = self.stage(&snapshot[..snapshot.len() * 2 / 3], MANAGEMENT)?;
                self.expect_refusal(server, &line, "Error restoring snapshot: Unexpected response")
            }
            _ => self.restore_foreign(which == 4),
        }
    }

    /// Restores a snapshot into the running cluster. No host may need a repair afterwards.
    fn restore(&mut self, snapshot: &[u8], state: State) -> Option<()> {
        let (server, line) = self.stage(snapshot, MANAGEMENT)?;
        self.insist(server, &line)?;
        let returned = self.model.restore(state);
        self.repeat_removals(returned)
    }

    /// Restores the latest snapshot at the only server, which has begun a new Raft log.
    fn restore_lost_log(&mut self, founder: usize) -> Option<()> {
        let (snapshot, state) = self.backups.last()?.clone();
        let token = self.host(founder).management.clone()?;
        let (server, line) = self.stage(&snapshot, &token)?;
        self.interruption = None;
        self.insist(server, &line)?;
        let returned = self.model.restore(state);
        self.model.refound(founder);
        self.world.wait(REACTION_TIME)?;
        for secret in self.host(founder).clone().secrets() {
            let is_valid = self.is_valid(secret)?;
            let why = || "the restore of a lost Raft log leaves its own host without tokens".into();
            self.check("procedure", is_valid, why)?.then_some(())?;
        }
        self.repeat_removals(returned)
    }

    /// Removes the hosts and tokens again whose removal was lost with the Raft log.
    fn repeat_removals(&mut self, returned: Vec<Revoked>) -> Option<()> {
        let is_awaited = |name: &str| {
            let lost = self.model.machines(|host| host.status == Status::Lost && host.name == name);
            self.model.holder(name).is_some() || !lost.is_empty()
        };
        let names = self.model.state.grants.values().map(|grant| grant.node.clone());
        for name in names.filter(|name| !is_awaited(name)).collect::<BTreeSet<_>>() {
            self.prune(&name)?;
        }
        for revoked in returned {
            if self.model.state.grants.contains_key(&revoked.secret) {
                self.delete_token(&revoked.secret, &revoked.history)?;
            }
        }
        self.world.wait(REACTION_TIME)
    }

    /// The operator moves the data of a cluster without ACLs into this one.
    fn restore_foreign(&mut self, has_intention: bool) -> Option<()> {
        self.interruption = None;
        self.save()?;
        let foreign = self.start_plain_cluster("")?;
        if has_intention {
            self.insist(foreign, "intention create web db")?;
        }
        let snapshot = self.save_at(foreign, &format!("snapshot save {SNAPSHOT_FILE}"))?;
        self.wipe(foreign);
        let (server, line) = self.stage(&snapshot, MANAGEMENT)?;
        self.insist(server, &line)?;
        self.world.wait(REACTION_TIME)?;
        self.model.state.keys = [("data/foreign".into(), "1".into())].into();
        self.model.state.is_allowed |= has_intention;
        self.check_bootstrap("the restore of a snapshot without tokens")
    }

    /// Checks that `acl bootstrap` is refused.
    fn check_bootstrap(&mut self, after: &str) -> Option<()> {
        let (server, _) = self.console("")?;
        let response = self.request((server, ""), "PUT /v1/acl/bootstrap", "")?;
        let secret = response.ok().and_then(|r| r.json()["SecretID"].as_str().map(String::from));
        let why = || format!("any user gets a management token after {after}");
        self.check("acl-bootstrap", secret.is_none(), why).map(drop)
    }

    /// Resets `acl bootstrap` to get a management token, as if all others were lost. Checks that
    /// the reset works only once.
    pub(super) fn reset_bootstrap(&mut self) -> Option<()> {
        const BEFORE_INDEX: &str = "reset index: ";
        self.interruption = None;
        let (server, line) = self.console("acl bootstrap -format=json")?;
        let error = self.insist_or(server, &line, &[BEFORE_INDEX])?;
        let why = || "any user gets a management token without a reset".into();
        self.check("acl-bootstrap", error.contains(BEFORE_INDEX), why)?.then_some(())?;
        let digits = error.split_once(BEFORE_INDEX)?.1.chars().take_while(char::is_ascii_digit);
        let (index, file) = (digits.collect::<String>(), format!("{DATA_DIR}/acl-bootstrap-reset"));
        // Only the leader reads the reset file, so write it on all servers.
        let servers = self.model.live_voters();
        servers.iter().for_each(|server| self.write(*server, &file, index.clone()));
        let token: Value = serde_json::from_str(&self.insist(server, &line)?).unwrap_or_default();
        let secret = token["SecretID"].as_str().unwrap_or_default();
        self.insist(server, &format!("acl token list -token={secret}"))?;
        self.check_bootstrap("a reset that was used")?;
        servers.iter().for_each(|server| self.disk(*server).uninstall(Path::new(&file)));
        Some(())
    }

    /// Destroys the other servers, and runs `operator raft recover` so that the server on `machine`
    /// continues with its data.
    pub(super) fn recover(&mut self, machine: usize) -> Option<()> {
        if !self.model.able_voters().contains(&machine) {
            return Some(());
        }
        let line = format!("operator raft recover -yes -token={MANAGEMENT}");
        let interruption = self.interruption.take();
        if self.model.has_quorum() {
            self.expect_refusal(machine, &line, "nothing to recover")?;
        }
        let mut lost = self.model.machines(|host| host.is_enrolled() && host.terms.is_server);
        // If the quorum is already lost, keep all voters that still run. Otherwise keep only
        // `machine`, so that the quorum is lost.
        let survivors =
            if self.model.has_quorum() { vec![machine] } else { self.model.able_voters() };
        lost.retain(|server| !survivors.contains(server));
        if self.model.voters.len() == 1 {
            return Some(());
        }
        let names: Vec<_> = lost.iter().map(|server| self.host(*server).name.clone()).collect();
        lost.into_iter().for_each(|server| self.wipe(server));
        self.world.wait(REACTION_TIME)?;
        self.interruption = interruption;
        let end = self.world.now() + PATIENCE;
        for survivor in survivors.iter().cycle() {
            let output = self.run(*survivor, &line)?;
            let has_leader = self.run(*survivor, &format!("kv put -token={MANAGEMENT} ready 1"))?;
            if has_leader.is_success {
                break;
            }
            let why = || format!("raft recover brings no leader: {}", output.text);
            self.check("procedure", self.world.now() < end, why)?.then_some(())?;
            self.world.wait(RETRY_INTERVAL)?;
        }
        self.model.voters.retain(|name| !names.contains(name));
        names.iter().try_for_each(|name| self.prune(name))
    }

    /// Loses all servers, and rebuilds the cluster from a snapshot with `init -restore` on
    /// `machine`. With `removes_others`, also removes the other former servers from the cluster.
    pub(super) fn rebuild(&mut self, machine: usize, removes_others: bool) -> Option<()> {
        let servers = self.model.machines(|host| host.is_enrolled() && host.terms.is_server);
        if !servers.contains(&machine) {
            return Some(());
        }
        for server in &servers {
            self.power_off(*server);
            self.host(*server).status = Status::Lost;
        }
        // Switch off removed hosts: the rotated gossip key keeps them out, but the snapshot may
        // bring their tokens back.
        let removed = self.model.machines(|host| host.status == Status::Removed && host.is_running);
        removed.into_iter().for_each(|stray| self.power_off(stray));
        self.wipe(machine);
        let snapshot = self.backups.last()?.0.clone();
        self.write(machine, SNAPSHOT_FILE, snapshot);
        self.model.lose_log();
        self.init(machine, &format!("-restore={SNAPSHOT_FILE}"))?;
        self.restore_lost_log(machine)?;
        self.check_bootstrap("init -restore")?;
        self.register_services(machine)?;
        for server in servers.into_iter().filter(|server| *server != machine && removes_others) {
            let name = self.host(server).name.clone();
            self.wipe(server);
            self.prune(&name)?;
        }
        self.reach_clients(machine)
    }

    /// Repeats `join` on the clients that cannot find the rebuilt cluster: those that joined after
    /// the snapshot, or do not know the address of `server`.
    fn reach_clients(&mut self, server: usize) -> Option<()> {
        for machine in self.model.machines(|host| host.is_enrolled() && !host.terms.is_server) {
            let host = self.host(machine).clone();
            let is_adrift = !host.known_servers.contains(&server) || !self.model.knows(&host);
            self.host(machine).is_adrift |= is_adrift;
            self.host(machine).is_unseen = !host.is_up();
            if self.model.defect(&self.model.hosts[&machine]) == Some(Defect::Adrift) {
                self.rejoin(machine)?;
            }
        }
        Some(())
    }

    /// Deletes the Raft log of a server, as an operator does with a damaged one. If it is the only
    /// server, it bootstraps again, and a snapshot is restored.
    pub(super) fn lose_raft_log(&mut self, machine: usize) -> Option<()> {
        let host = self.working_host(machine).filter(|host| host.terms.is_server);
        let servers = self.model.machines(|host| host.is_enrolled() && host.terms.is_server);
        let is_alone = |host: &HostModel| host.is_founder && servers == [machine];
        let Some(host) = host.filter(|host| is_alone(host) || self.model.can_spare(machine)) else {
            return Some(());
        };
        let old = self.scheduled(machine);
        self.kill(machine);
        self.disk(machine).uninstall(&Path::new(DATA_DIR).join("store.redb"));
        self.start(machine);
        if !is_alone(&host) {
            self.host(machine).awaits_vote = true;
            return self.insist(machine, "kv put ready 1").map(drop);
        }
        self.model.lose_log();
        self.restore_lost_log(machine)?;
        self.world.age(INTERVAL)?;
        let last = old.iter().map(|path| series(path)).collect::<BTreeSet<_>>();
        let new = self.scheduled(machine).into_iter().find(|path| !old.contains(path));
        let why = || "CLUSTER stays the same after the only server has bootstrapped again".into();
        if self.check(
            "snapshot-series",
            new.is_none_or(|new| !last.contains(&series(&new))),
            why,
        )? {
            self.kept_snapshots.insert(machine, old);
        }
        Some(())
    }

    fn scheduled(&self, machine: usize) -> Vec<PathBuf> {
        let mut all = self.disk(machine).read_dir(Path::new(SNAPSHOT_DIR)).unwrap_or_default();
        all.retain(|path| path.extension().is_some_and(|extension| extension == "snap"));
        all
    }

    /// Checks that each server with a leader has a recent scheduled snapshot, and no more than
    /// `retain` allows. Snapshots of a former cluster must not be deleted.
    pub(super) fn check_schedule(&mut self) -> Option<()> {
        let end = self.world.now() + PATIENCE;
        for machine in self.model.live_voters() {
            while let Some(why) = self.fault_of_schedule(machine) {
                let why = || format!("n{}: {why}", machine + 1);
                self.check("snapshot-series", self.world.now() < end, why)?.then_some(())?;
                self.world.wait(RETRY_INTERVAL)?;
            }
        }
        self.check("snapshot-series", true, String::new).map(drop)
    }

    fn fault_of_schedule(&self, machine: usize) -> Option<String> {
        let (all, now) = (self.scheduled(machine), self.world.machines[machine].now());
        let mut kept = self.kept_snapshots.get(&machine).into_iter().flatten();
        if let Some(gone) = kept.find(|path| !all.contains(path)) {
            return Some(format!("{} of the former cluster is gone", gone.display()));
        }
        let modified = |path: &PathBuf| {
            let mut disk = self.disk(machine);
            disk.open(path, None).ok().and_then(|inode| disk.stat(inode).modified)
        };
        let newest = all.iter().max_by_key(|path| modified(path));
        let is_recent = newest.and_then(modified).is_some_and(|at| at + INTERVAL + PATIENCE >= now);
        let count = all.iter().filter(|path| newest.is_some_and(|n| series(n) == series(path)));
        let is_right = is_recent && count.count() <= RETAINED;
        (!is_right && self.model.has_quorum()).then(|| format!("its snapshots are {all:?}"))
    }

    /// Takes a lock as an application would, and checks that its fencing token is a new one.
    pub(super) fn take_lock(&mut self) -> Option<()> {
        let (server, _) = self.console("")?;
        let client = self.client(server);
        let taken = self.world.wait_for(async move {
            let session = client.ask("PUT /v1/session/create", SESSION).await.ok()?.json();
            let id = session["ID"].as_str()?;
            let answer = client.ask(&format!("PUT /v1/kv/lock?acquire={id}"), "").await.ok()?;
            let entry = client.ask("GET /v1/kv/lock?consistent", "").await.ok()?.json();
            client.ask(&format!("PUT /v1/session/destroy/{id}"), "").await.ok()?;
            entry[0]["LockIndex"].as_u64().filter(|_| answer.json() == true)
        })?;
        let Some(index) = taken else { return Some(()) };
        let last = std::mem::replace(&mut self.model.lock_index, index);
        let was_rebuilt = std::mem::take(&mut self.model.was_rebuilt);
        let when = if was_rebuilt { " after the loss of all servers" } else { "" };
        let why = || format!("LockIndex repeats{when}: {index} follows {last}");
        self.check("fencing-token", index > last, why).map(drop)
    }
}
