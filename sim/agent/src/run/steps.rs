//! What each step does to the cluster.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    pin::pin,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use hyper::body::Bytes;
use quorate_host::{
    net::TcpListener,
    simulated::{Host as _, Signal},
};
use tokio::{sync::oneshot, time::timeout};

use super::World;
use crate::{
    cluster::{COPIES, DATA_DIR, SNAPSHOT_INTERVAL, WEB_PORT},
    instances::{Health, Instance, Listing},
    lock,
    network::{Bandwidth, Blackout, Firewall, TICK, ticks},
    scenario::{Kind, LEADER_FAULTS, Scenario, Step},
    snapshots,
    workload::echo,
};

/// The longest single jump of the clocks. It is short enough that agents can renew their
/// certificates between jumps.
const MAX_JUMP: Duration = Duration::from_secs(8 * 3600);
const TIME_BETWEEN_JUMPS: Duration = Duration::from_secs(3);

/// The HTTP path prefixes of the writes after which the step `blackout` can cut the power of all
/// hosts. The step's number selects one.
const WRITES: [&str; 7] = [
    "/v1/kv/new",
    "/v1/agent/service",
    "/v1/catalog",
    "/v1/session",
    "/v1/acl",
    "/v1/config",
    "/v1/agent/check/fail",
];
/// Time in which client agents must find a server that was rebuilt with `init -restore`.
const NEW_CLUSTER_TIME: Duration = Duration::from_secs(60);
/// The bandwidth of the servers' links in the step `compete`, in Mbit/s.
const COMPETITION_MBITS: i64 = 20;
/// Time in which the health check of `web` notices a change.
const WEB_CHECK_TIME: Duration = Duration::from_millis(2500);

impl World {
    /// Sends a signal to the agent of `host`, if it runs. After SIGTERM, the agent starts again
    /// `seconds` later.
    pub(super) fn signal(&mut self, host: usize, signal: Signal, seconds: u64) {
        let at = self.now() + Duration::from_secs(seconds);
        let program = &mut self.programs[host];
        if let Some(process) = &*program.process.borrow() {
            process.signal(signal).notify_one();
            // A second SIGTERM ends the agent before it can tell the other members that it is only
            // restarting, so its services may leave DNS.
            let is_second = signal == Signal::Terminate && program.returns_at.is_some();
            let runs_solo = host + 1 == self.scenario.primary();
            if is_second && runs_solo {
                lock(&self.checks).is_gentle = false;
            }
            if signal == Signal::Terminate && !is_second {
                program.returns_at = Some(at);
            }
        }
    }

    /// Asks the agent of `host` to leave the cluster, and starts it again after `pause`.
    fn leave(&mut self, host: usize, pause: Duration) {
        self.programs[host].returns_at = Some(self.now() + pause);
        let Some(process) = self.programs[host].process.borrow().clone() else { return };
        let client = self.users[host].client.clone();
        let pending = Rc::clone(&self.leaves);
        self.spawn(async move {
            let mut request = pin!(client.ask("PUT /v1/agent/leave", ""));
            let is_gone = || process.is_killed.load(Relaxed);
            while !is_gone() && timeout(TICK, &mut request).await.is_err() {}
            drop(pending);
        });
    }

    /// Starts or stops the listener of the service `web` on a host, and records the expected
    /// health.
    pub(super) fn toggle(&mut self, host: usize) {
        let address = SocketAddr::from(([0; 4], WEB_PORT + host as u16));
        if self.listening.remove(&host).is_none()
            && let Ok(listener) = self.machines[host].stack.listen(address)
        {
            let (stop, stopped) = oneshot::channel();
            self.listening.insert(host, stop);
            self.spawn(async move {
                tokio::select! {
                    biased;
                    _ = stopped => {}
                    () = echo(TcpListener::Simulated(listener)) => {}
                }
            });
        }
        let health =
            if self.listening.contains_key(&host) { Health::Passing } else { Health::Critical };
        let listing =
            Listing { node: self.machines[host].name.clone(), tag: String::new(), health };
        let instance = Instance::new("web", Some(listing), host, self.now() + WEB_CHECK_TIME);
        let instance = Instance { is_immediate: false, ..instance };
        lock(&self.checks).instances.0.insert(address.port(), instance);
    }

    pub(super) fn lease(&mut self, host: usize, address: Option<IpAddr>) {
        self.moves = self.moves.wrapping_add(1);
        self.leases[host] = address.unwrap_or([10, 0, 1, self.moves].into());
        lock(&self.network).links[host].address = Some(self.leases[host]);
    }

    pub(super) fn apply(&mut self, step: Step) -> Option<()> {
        let Step { kind, host, number, .. } = step;
        let user = self.users[host].clone();
        let has_acls = self.scenario.has("acl");
        let is_in_primary = host.max(step.peer) < self.scenario.primary();
        lock(&self.checks).conditions.set_crash(None);
        match kind {
            Kind::Drill | Kind::Lead | Kind::Endure => self.drill(step)?,
            Kind::Adopt => self.adopt(host, number)?,
            Kind::Enroll => self.enroll(host, number)?,
            Kind::Abandon => self.abandon(number)?,
            Kind::LockOut => self.lock_out()?,
            Kind::Reissue => self.reissue(host)?,
            Kind::Rewind => self.rewind()?,
            Kind::Raid => self.raid()?,
            Kind::Toggle => self.toggle(host),
            Kind::Register => self.operate(|_| async move { user.register(number).await }),
            Kind::Settle => self.recover()?,
            Kind::Burst => self.operate(|_| async move { _ = user.burst(number as usize).await }),
            // A single server would take the writes of its own host without using its link.
            Kind::Compete if self.scenario.servers < 3 || !is_in_primary => {}
            Kind::Compete => {
                for host in 0..self.scenario.servers {
                    self.inject(Step::new(step.at_ms, Kind::Throttle, host, COMPETITION_MBITS));
                }
                let rival = self.users[step.peer].client.clone();
                self.operate(|_| async move { _ = user.compete(rival, number as usize).await });
            }
            Kind::Maintain => self.operate(|_| async move {
                user.maintain_node(Duration::from_secs(number as u64)).await;
            }),
            Kind::Empty => {
                self.operate(|_| async move { _ = user.empty_service(number as usize).await });
            }
            Kind::Leave => self.leave(host, Duration::from_secs(number as u64)),
            Kind::Age => self.age(Duration::from_secs(number as u64 * 3600))?,
            Kind::Replace => self.replace(host)?,
            Kind::Expire if has_acls => {
                self.operate(|user| async move { user.create_expiring_token().await });
            }
            Kind::Revoke if has_acls => self.operate(|user| async move { user.revoke().await }),
            Kind::Intention => {
                self.operate(|user| async move { user.set_intention(number == 1).await });
            }
            Kind::RotateKey if self.scenario.has("invite") => self.operate(|user| async move {
                let rotated = user.client.ask("PUT /v1/operator/keyring/rotate", "").await;
                user.see(rotated.map_or_else(|why| why, |_| "the gossip key is replaced".into()));
            }),
            Kind::RotateKey => {
                // Cycle through seven new keys, because the operator removes none and a keyring
                // holds only eight.
                self.key = self.key % 7 + 1;
                let number = self.key;
                self.operate(|user| async move { drop(user.rotate_key(number).await) });
            }
            Kind::RotateCa => {
                let name = format!("CA {}", self.random.bits());
                self.operate(|user| async move { user.rotate_ca(name).await });
            }
            Kind::Restore => self.restore()?,
            Kind::Import => self.operate(|user| async move { user.import().await }),
            Kind::Migrate => self.operate(|_| async move { user.migrate(number == 1).await }),
            Kind::Finish => self.operate(|user| async move { user.ask_for_handover("").await }),
            Kind::TryFinish => self.operate(|user| async move { user.try_handover(number).await }),
            Kind::StartAgain => self.operate(|_| async move { user.start_again().await }),
            Kind::Abort => self.operate(|user| async move { user.abort(number == 1).await }),
            Kind::KillLeader => {
                let kind = if number == 0 { Kind::Restart } else { Kind::Isolate };
                if let Some(host) = self.leader()? {
                    self.inject(Step { kind, host, ..step });
                }
            }
            Kind::Aim => {
                let (kind, number) = LEADER_FAULTS[number as usize];
                if let Some(leader) = self.leader()? {
                    let peer = if host == leader { self.scenario.primary() - 1 } else { host };
                    let fault = Step { kind, host: leader, peer, number, ..step };
                    lock(&self.checks).leader_faults.push(fault);
                    self.inject(fault);
                }
            }
            Kind::ConsulDown => lock(&self.consul).has_leader = false,
            Kind::ConsulSlow => lock(&self.consul).slow_percent = number as u64,
            _ => self.inject(step),
        }
        Some(())
    }

    /// Applies a step that is a fault of a process, a host or the network.
    fn inject(&mut self, Step { kind, host, peer, number, .. }: Step) {
        let network = Arc::clone(&self.network);
        let machine = Arc::clone(&self.machines[host]);
        // A host behind NAT cannot change its address, because its configuration file advertises
        // it.
        let may_move = !self.scenario.is_behind_nat(host);
        let is_client = (self.scenario.servers..self.scenario.primary()).contains(&host);
        match kind {
            Kind::Crash => {
                lock(&self.checks).conditions.set_crash(Some(host));
                self.kill(host);
            }
            Kind::Freeze => {
                if let Some(process) = &*self.programs[host].process.borrow() {
                    let time = Duration::from_millis(number as u64);
                    process.frozen_ticks.store(ticks(time), Relaxed);
                }
            }
            Kind::SlowDisk => lock(&machine.disk).latency = Duration::from_millis(number as u64),
            Kind::Throttle => {
                lock(&network).links[host].bandwidth = Some(Bandwidth::from_mbits(number));
            }
            Kind::Restart => {
                self.kill(host);
                self.start(host);
            }
            Kind::Upgrade => self.signal(host, Signal::Terminate, number as u64),
            Kind::Reload => self.signal(host, Signal::Hangup, 0),
            Kind::Poweroff => self.power_off(host),
            Kind::Tear => lock(&machine.disk).operations_left = Some(number as u32 + 1),
            Kind::Outage => self.outage(number * 3_600_000),
            Kind::Blackout => lock(&network).blackout = Blackout::After(WRITES[number as usize]),
            Kind::Down => {
                (0..self.scenario.primary()).for_each(|host| self.power_off(host));
                (self.scenario.servers..self.scenario.primary()).for_each(|host| self.start(host));
            }
            Kind::Up => (0..self.machines.len()).for_each(|host| self.start(host)),
            Kind::Isolate => lock(&network).links[host].faults.side ^= true,
            Kind::Firewall => {
                let firewall = if number == 0 { Firewall::Drop } else { Firewall::Reject };
                lock(&network).links[host].faults.firewall = Some(firewall);
            }
            Kind::Block => lock(&network).links[host].faults.blocked_port = Some(number as u16),
            Kind::Cut => {
                let port = Some(number as u16).filter(|port| *port != 0);
                lock(&network).links[host].faults.cuts.push((peer, port));
            }
            Kind::Sever => {
                lock(&network).links[host].faults.cuts.push((peer, None));
                lock(&network).links[peer].faults.cuts.push((host, None));
            }
            Kind::Lose => lock(&network).links[host].faults.loss_percent = number as u64,
            Kind::Narrow => lock(&network).links[host].faults.has_small_mtu = true,
            Kind::Forget => {
                lock(&network).forget_connections(host);
                lock(&self.checks).conditions.disturb(host);
            }
            Kind::Unplug => lock(&network).links[host].address = None,
            Kind::Move if may_move => self.lease(host, None),
            Kind::Reuse if may_move && self.scenario.has("foreign") => {
                let foreign = self.scenario.members();
                let address = self.leases[host];
                self.power_off(host);
                self.lease(host, None);
                self.lease(foreign, Some(address));
            }
            // Clone only clients: Raft is not safe if a server returns with an old copy of its
            // votes.
            Kind::Clone if is_client && may_move && self.scenario.has("foreign") => {
                let foreign = self.scenario.members();
                self.power_off(foreign);
                let mut copy = lock(&machine.disk).clone();
                copy.lose_power(&mut self.random);
                *lock(&self.machines[foreign].disk) = copy;
                lock(&self.checks).has_clone = true;
                self.start(foreign);
            }
            Kind::Fill => lock(&machine.disk).is_full = true,
            Kind::Damage => {
                self.kill(host);
                let file = Path::new(DATA_DIR).join(COPIES[number as usize / 2]);
                lock(&machine.disk).damage(&file, number % 2 == 1);
            }
            Kind::Clock => machine.clock_offset_ms.store(self.skipped_ms + number * 1000, Relaxed),
            Kind::Heal => self.heal(),
            // These steps do nothing if the scenario lacks their feature, or the host does not
            // qualify.
            Kind::Move | Kind::Reuse | Kind::Clone | Kind::Expire | Kind::Revoke => {}
            _ => unreachable!("the step {kind:?} has no effect"),
        }
    }

    /// Cuts the power of all hosts for `ms` milliseconds. No process runs meanwhile, so it is
    /// enough to advance the wall clocks.
    pub(super) fn outage(&mut self, ms: i64) {
        lock(&self.checks).outages += Duration::from_millis(ms.unsigned_abs());
        if ms > 0 {
            lock(&self.checks).conditions.disturb_all();
        }
        self.skipped_ms += ms;
        for host in 0..self.machines.len() {
            self.power_off(host);
            self.machines[host].clock_offset_ms.fetch_add(ms, Relaxed);
        }
        (0..self.machines.len()).for_each(|host| self.start(host));
    }

    /// Lets hours pass, and gives the agents a moment after each jump to renew what is due.
    pub(super) fn age(&mut self, mut time: Duration) -> Option<()> {
        while !time.is_zero() {
            let jump = time.min(MAX_JUMP);
            time -= jump;
            self.jump(jump);
            self.wait(TIME_BETWEEN_JUMPS)?;
        }
        Some(())
    }

    /// Advances the wall clocks and the monotonic clocks of all hosts, as if all were suspended.
    pub(super) fn jump(&mut self, time: Duration) {
        let ms = time.as_millis() as i64;
        self.note_absent_hosts();
        self.skipped_ms += ms;
        self.machines.iter().for_each(|m| _ = m.clock_offset_ms.fetch_add(ms, Relaxed));
        let running = self.programs.iter().filter_map(|p| p.process.borrow().clone());
        running.for_each(|process| process.jump(time));
        let mut checks = lock(&self.checks);
        checks.skipped += time;
        checks.conditions.disturb_all();
    }

    /// Ends all faults and completes any rotation of the gossip key, so that a host with an empty
    /// disk can join.
    fn prepare_new_hosts(&mut self) -> Option<()> {
        self.recover()?;
        let user = self.users[0].clone();
        let key = self.key;
        self.wait_for(async move { user.finish_rotation(key).await })?
    }

    /// Gives `host` an empty disk and lets it join again, if it is a client or one of at least
    /// three servers.
    fn replace(&mut self, host: usize) -> Option<()> {
        let Scenario { servers, .. } = *self.scenario;
        if host < self.scenario.primary() && (host >= servers || servers >= 3) {
            self.prepare_new_hosts()?;
            self.replace_disk(host);
            self.add(host)?;
        }
        Some(())
    }

    /// Gives all servers of a healthy cluster empty disks, and restores a snapshot. The clients
    /// must recover without help.
    fn restore(&mut self) -> Option<()> {
        self.prepare_new_hosts()?;
        let user = self.users[0].clone();
        let operator = self.users[0].clone();
        let snapshot: Bytes = if self.scenario.has("snapshots") {
            // Wait for the next scheduled snapshot, so that it includes all of the operator's
            // changes.
            self.wait(2 * SNAPSHOT_INTERVAL)?;
            let mut saved = snapshots::saved(&self.machines[0]).expect("snapshots are intact");
            saved.pop().expect("a healthy server has a snapshot").content.into()
        } else {
            self.wait_for(async move { user.insist("GET /v1/snapshot", "").await })??.body
        };
        lock(&self.checks).begin_restore();
        let servers = self.scenario.servers;
        let has_invitations = self.scenario.has("invite");
        for host in 0..servers {
            self.replace_disk(host);
            if !has_invitations {
                self.start(host);
            }
        }
        if has_invitations {
            self.init(Some(&snapshot));
        }
        self.wait_for(async move { operator.insist("PUT /v1/snapshot", snapshot).await })??;
        lock(&self.checks).is_restoring = false;
        if has_invitations {
            lock(&self.checks).conditions.disturb_all_for(NEW_CLUSTER_TIME);
            for host in 1..servers {
                self.invite(host)?;
            }
        }
        Some(())
    }
}
