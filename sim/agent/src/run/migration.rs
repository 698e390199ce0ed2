//! Runs a live migration from a simulated Consul cluster to quorate.
//!
//! The simulated Consul has no services. With the feature `acl`, the token for Consul is deleted
//! and replaced on the way. The migration is finished at the latest when the faults have ended.
//! Some generated scenarios add detours:
//!
//! - In every second seed, while hosts crash, the operator repeats the start of the migration, has
//!   commands refused, moves hosts back to Consul and forward again, and interrupts the handover
//!   from Consul to quorate.
//! - In every fourth seed, the operator aborts the migration, which is refused until all hosts have
//!   gone back to Consul. In the next migration, a forced abort races with the handover.
//!
//! A migration has the clients of KV keys, the lock and the service `web`. It lacks those that
//! change the catalog, ACLs or the mesh all the time, or check certificate renewals, because the
//! simulated Consul cannot serve them. It also skips `history` and `cold-start`, which need their
//! data. `conditions::migration` says how the other invariants differ.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quorate_host::net::TcpListener;
use tokio::time::sleep;

use super::{CONVERGENCE, LAST_STEP, World};
use crate::{cluster::CONSUL_PORT, consul::serve, lock, scenario::Kind, workload::User};

/// Maximum number of attempts to finish the migration from Consul, once all faults have ended.
const MAX_HANDOVERS: usize = 20;
const START: &str = "PUT /v1/quorate/migration/start";
const FINISH: &str = "PUT /v1/quorate/migration/finish";
const ABORT: &str = "PUT /v1/quorate/migration/abort";
const STATUS: &str = "GET /v1/quorate/migration";
/// The maximum number of times that the operator polls the migration's status, once a second, after
/// asking to finish it.
const MAX_LOOKS: usize = 10;

impl World {
    pub(super) fn start_migration(&mut self) -> Option<()> {
        lock(&self.checks).migration.forwards_until = Duration::MAX;
        for (host, machine) in self.machines.iter().enumerate() {
            let listener = machine.stack.listen(SocketAddr::from(([0; 4], CONSUL_PORT)));
            let listener = TcpListener::Simulated(listener.expect("the port is free"));
            self.spawn(serve(Arc::clone(&self.consul), host, listener));
        }
        let user = self.users[0].clone();
        self.wait_for(async move { user.insist(START, "").await.map(drop) })??;
        if self.scenario.has("acl") { self.rotate_token() } else { Some(()) }
    }

    /// Checks that the migration can continue with a new token after its token was deleted in
    /// Consul, before quorate has copied the new one. Repeats that after an abort, if the scenario
    /// has one.
    fn rotate_token(&mut self) -> Option<()> {
        let user = self.users.last()?.clone();
        let consul = Arc::clone(&self.consul);
        let aborts = self.scenario.has_step(Kind::Abort);
        self.wait_for(async move {
            lock(&consul).replace_token("", "old");
            user.expect_status(START, "old", 200).await;
            lock(&consul).replace_token("old", "new");
            user.expect_status("GET /v1/agent/self", "old", 403).await;
            user.expect_status(START, "new", 200).await;
            if aborts {
                user.expect_status(ABORT, "new", 200).await;
                lock(&consul).replace_token("new", "last");
                user.expect_status("GET /v1/agent/self", "new", 403).await;
                user.expect_status(START, "last", 200).await;
            }
        })
    }

    /// Completes the migration from wherever the steps have left it. Then takes Consul down, and
    /// checks that quorate has all data.
    pub(super) fn finish_migration(&mut self) -> Option<()> {
        let users = self.users.clone();
        self.wait_for(async move {
            for attempt in 0.. {
                let status = users[0].insist(STATUS, "").await?;
                if status.json()["Phase"] == "finished" {
                    break;
                } else if status.json()["Phase"] == "not started" {
                    // The migration was aborted, so start it again. That is refused, and fails the
                    // run, if quorate has stored a key or a session since the abort.
                    users[0].insist(START, "").await?;
                }
                users[0].checks().check("operator", attempt < MAX_HANDOVERS, || status.text());
                for user in &users {
                    user.migrate(true).await;
                }
                users[0].ask_for_handover("").await;
                sleep(Duration::from_secs(3)).await;
            }
            Some(())
        })??;
        let now = self.now();
        lock(&self.checks).migration.forwards_until = now;
        lock(&self.consul).has_leader = false;
        self.wait(LAST_STEP)?;
        self.converge(CONVERGENCE)
    }

    /// The Raft leader according to the last host of the first datacenter. Returns `Some(None)` if
    /// it names none, and `None` if the run has failed.
    pub(super) fn leader(&mut self) -> Option<Option<usize>> {
        let client = self.users[self.scenario.primary() - 1].client.clone();
        let named = self.wait_for(async move { client.ask("GET /v1/status/leader", "").await })?;
        let named = named.map(|response| response.json()).unwrap_or_default();
        Some(self.leases.iter().position(|ip| named == format!("{ip}:8300")))
    }
}

impl User {
    async fn expect_status(&self, line: &str, token: &str, status: u16) {
        for left in (0..20).rev() {
            let answer = self.client.send(line, token, "".into()).await;
            if answer.as_ref().is_ok_and(|answer| answer.status == status) {
                return;
            }
            self.checks()
                .check("operator", left > 0, || format!("{line} with {token}: {answer:?}"));
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Moves this host from Consul to quorate if `moves`, and back otherwise. Its applications
    /// switch to quorate before the agent is told of the move, and return to Consul only after the
    /// agent has acknowledged the return.
    pub(super) async fn migrate(&self, moves: bool) {
        if moves {
            self.checks().moved.insert(self.host());
        }
        let request = format!("{} /v1/agent/migration", if moves { "PUT" } else { "DELETE" });
        if self.client.ask(&request, "").await.is_ok() {
            if !moves {
                self.checks().moved.remove(&self.host());
            }
            self.see(format!("{request} succeeds"));
        }
    }

    /// Asks to finish the migration even if the catalogs of Consul and quorate differ
    /// (`accept=catalog`). They always do, because the simulated Consul has no services.
    pub(super) async fn ask_for_handover(&self, parameters: &str) {
        self.checks().accepts_catalog = true;
        self.checks().migration.may_hand_over = true;
        let asked = self.client.ask(&format!("{FINISH}?accept=catalog{parameters}"), "").await;
        self.see(asked.map_or_else(|why| why, |_| "the handover begins".into()));
    }

    /// Asks to finish the migration. With `number` 0, the request must be refused because the
    /// catalogs differ. With 1, it has a timeout of only one second.
    pub(super) async fn try_handover(&self, number: i64) {
        if number == 1 {
            return self.ask_for_handover("&timeout=1s").await;
        }
        self.checks().migration.may_hand_over = true;
        // `accept=ca` only permits finishing without Consul's CA, so the differing catalogs must
        // still prevent the migration from finishing.
        let asked = self.client.ask(&format!("{FINISH}?accept=ca"), "").await;
        self.see(asked.map_or_else(|why| why, |_| "the handover is tried".into()));
        for _ in 0..MAX_LOOKS {
            sleep(Duration::from_secs(1)).await;
            let Ok(status) = self.client.ask(STATUS, "").await else {
                continue;
            };
            let status = status.json();
            let may_finish = self.checks().accepts_catalog;
            let why = || "the handover has ignored that the catalogs differ".into();
            self.checks().check("operator", may_finish || status["Phase"] != "finished", why);
            if status["Phase"] != "finishing" {
                return self.see(format!("the handover ends: {}", status["HandoverError"]));
            }
        }
    }

    /// Aborts the migration. Checks that this is refused only if the migration has finished, or if
    /// a host has moved to quorate and the abort is not forced.
    pub(super) async fn abort(&self, is_forced: bool) {
        let status = async || self.client.ask(STATUS, "").await.ok().map(|status| status.json());
        let Some(before) = status().await else { return };
        let asked = self.client.ask(&format!("{ABORT}?force={is_forced}"), "").await.map(drop);
        self.see(asked.clone().err().unwrap_or_else(|| "the migration is aborted".into()));
        let Some(after) = status().await else { return };
        let is_blocked = !is_forced && !before["Moved"][0].is_null();
        let holds = match &asked {
            Ok(()) => !is_blocked && after["Phase"] == "not started",
            Err(why) if why.contains(": 400 ") => is_blocked || after["Phase"] == "finished",
            Err(_) => true,
        };
        let why = || format!("the abort ends with {asked:?}, between {before} and {after}");
        self.checks().check("operator", holds, why);
    }

    pub(super) async fn start_again(&self) {
        let asked = self.client.ask(START, "").await;
        self.see(asked.map_or_else(|why| why, |_| "the migration starts again".into()));
    }
}
