//! Checks the liveness bounds: deadlines by which all nodes must learn of a join, failure or
//! change.
//!
//! The checks themselves are in [`crate::invariants::liveness`]. This module keeps what they need:
//! which nodes run, how long they have been undisturbed, and who joined, failed or left. The checks
//! run twice a second between simulated events, so they do not change the run.
//!
//! No protocol can promise progress while faults go on. Each fault therefore counts as a
//! disturbance, which restarts the time allowed for agreement and cancels the deadlines of earlier
//! joins and failures. That alone would let one flapping node excuse the whole cluster forever, so
//! invariant L4 (no reachable node stays failed) counts for each pair of nodes only the faults that
//! affect this pair.

use std::collections::BTreeMap;

use quorate_core::{Record, State};

use super::World;
use crate::invariants::{
    Invariant, Told,
    liveness::{
        CATALOG_NS, DEAD_NS, DIGEST_NS, Entry, JOIN_LOSS_PPM, JOIN_NS, KILLED_NS, Late, Look,
        SILENT_NS, STAYS_NS, Viewer, stays,
    },
};
use crate::scenario::{Action, DiskFault};

/// Interval of the checks.
const OFTEN_NS: u64 = 500_000_000;
/// Maximum number of hosts for liveness checks. They compare all member lists, which is slow.
const MOST: usize = 256;
/// If a process dies after this long without faults or suspicions, the tight detection bounds
/// `KILLED_NS` and `SILENT_NS` apply instead of `DEAD_NS`.
const HEALTHY_NS: u64 = 60_000_000_000;

/// A successful join, which the other members must learn of within `JOIN_NS`.
#[derive(Clone, Debug)]
struct Joined {
    h: usize,
    life: u32,
    t: u64,
    /// The live members that the joiner listed at the first check after its join. Only these must
    /// know it in time: others may belong to a cluster that merges later.
    found: Vec<u32>,
}

/// A process that ended without leaving.
#[derive(Clone, Copy, Debug)]
struct Died {
    h: usize,
    life: u32,
    subject: u32,
    t: u64,
    within: u64,
}

/// A member that left by itself.
#[derive(Clone, Copy, Debug)]
struct Left {
    generation: u64,
    t: u64,
    /// Time since which no fault had affected the member or the cluster when it left.
    well_since: u64,
}

/// The precedence of a gossiped statement about a member: generation (which rises at each restart),
/// has left, incarnation, has failed. A higher tuple overrides a lower one.
type News = (u64, bool, u32, bool);

/// The state for checking that nodes learn of joins, failures and changes within their deadlines.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Time of the next check.
    due: u64,
    /// When the latest fault ended or will end. The time that nodes have to converge counts from
    /// then.
    disturbed_at: u64,
    /// Time at which a member was last suspected, failed or paused.
    troubled_at: u64,
    /// Time of the last change that some members may not know yet.
    changed_at: u64,
    /// For each member, the newest version and state that any node has learned.
    newest: Vec<News>,
    /// Whether all network links are open, with so little loss and delay that deadlines apply.
    fair: bool,
    /// The highest loss of any link, parts per million.
    loss: u32,
    /// Whether all deadlines since the last change have passed, so that checks can be skipped.
    settled: bool,
    joined: Vec<Joined>,
    /// When a node last listed a member as suspect, or a dead member as alive.
    open_at: u64,
    /// Pairs of running nodes of which the first one lists the second one as gone, and since when.
    missed: BTreeMap<(u32, u32), u64>,
    died: Vec<Died>,
    /// Members that left gracefully.
    left: BTreeMap<u32, Left>,
}

impl World {
    /// Notes a fault that lasts until `until`. The time that nodes have to converge restarts then.
    pub(super) fn disturbs(&mut self, until: u64) {
        let l = &mut self.liveness;
        l.disturbed_at = l.disturbed_at.max(until).max(self.now);
        l.settled = false;
    }

    /// Reassesses the quality of the network after a change, and restarts the time allowed to
    /// converge.
    pub(super) fn network_changed(&mut self) {
        let highest = self.hosts.len() as u32 - 1;
        self.liveness.fair = self.network.is_fair(highest);
        self.liveness.loss = self.network.worst_loss(highest);
        self.disturbs(self.now);
    }

    /// If `action` is a fault, suspends the deadlines for convergence while it lasts. Changes to
    /// network links are handled by `network_changed`.
    pub(super) fn step_disturbs(&mut self, action: &Action) {
        self.liveness.settled = false;
        let lasts = match action {
            Action::Flap { lasts, .. }
            | Action::Pause { lasts, .. }
            | Action::Suspend { lasts, .. }
            | Action::Starve { lasts, .. }
            | Action::Lie { lasts, .. }
            | Action::Saturate { lasts, .. } => lasts.as_nanos(),
            Action::ForceLeave { .. }
            | Action::Replay { .. }
            | Action::Garbage { .. }
            | Action::Forge { .. }
            | Action::Key { .. } => 0,
            Action::Disk { fault, .. } if *fault != DiskFault::Ok => 0,
            _ => return,
        };
        self.disturbs(self.now + lasts);
    }

    /// Notes a change that gossip must spread, which restarts the time allowed for agreement.
    pub(super) fn has_changed(&mut self) {
        self.liveness.changed_at = self.now;
        self.liveness.settled = false;
    }

    /// Notes that a node has learned this version and state of member `subject`. If no node knew
    /// them before, the time allowed for all nodes to agree restarts.
    pub(super) fn learns_claim(&mut self, subject: u32, record: &Record, state: State) {
        let l = &mut self.liveness;
        l.settled = false;
        let i = subject as usize;
        if l.newest.len() <= i {
            l.newest.resize(i + 1, News::default());
        }
        let v = record.version;
        let news = (v.generation, state == State::Left, v.incarnation, state == State::Failed);
        if news > l.newest[i] {
            l.newest[i] = news;
            self.has_changed();
        }
    }

    /// Updates the times from which the deadlines for convergence count, after a membership event.
    pub(super) fn learns_event(&mut self, told: Told, subject: u32, record: &Record) {
        if matches!(told, Told::Suspected | Told::SuspicionRefuted | Told::Failed) {
            self.liveness.troubled_at = self.now;
        }
        match told {
            Told::Failed => self.learns_claim(subject, record, State::Failed),
            Told::Left => self.learns_claim(subject, record, State::Left),
            // Each node reaps a member by itself, without gossip, so member lists differ until all
            // have done so.
            Told::Reaped => self.has_changed(),
            // When clusters merge, members learn of each other although no version changes.
            Told::Alive => {
                self.learns_claim(subject, record, State::Alive);
                self.has_changed();
            }
            _ => self.learns_claim(subject, record, State::Alive),
        }
    }

    /// Notes a successful join of host `h`, to check later that the other members learn of it in
    /// time.
    pub(super) fn has_joined(&mut self, h: usize) {
        self.has_changed();
        let joined = Joined { h, life: self.hosts[h].life, t: self.now, found: Vec::new() };
        self.liveness.joined.push(joined);
    }

    /// Notes that a new process runs on `h`, so that its member no longer counts as having left.
    pub(super) fn has_begun(&mut self, h: usize) {
        self.liveness.left.remove(&self.hosts[h].identity);
    }

    /// A process noticed that it was paused.
    pub(super) fn was_paused(&mut self) {
        self.liveness.troubled_at = self.now;
    }

    /// Notes that the process on `h` ends, and sets the time within which the others must detect
    /// that (invariant L2). `silent` means that the host lost power, so peers see only timeouts.
    pub(super) fn has_ended(&mut self, h: usize, silent: bool) {
        let subject = self.hosts[h].identity;
        if self.liveness.left.contains_key(&subject) {
            return self.has_changed();
        }
        let calm =
            self.liveness.disturbed_at.max(self.liveness.troubled_at) + HEALTHY_NS < self.now;
        let within = match (calm && self.liveness.loss == 0, silent) {
            (true, false) => KILLED_NS,
            (true, true) => SILENT_NS,
            _ => DEAD_NS,
        };
        let life = self.hosts[h].life + 1;
        self.liveness.died.push(Died { h, life, subject, t: self.now, within });
        self.disturbs(self.now);
    }

    /// The process on `h` has completed its leave.
    pub(super) fn has_left(&mut self, h: usize) {
        let subject = self.hosts[h].identity;
        let since = self.liveness.disturbed_at.max(self.hosts[h].well_since);
        let Some(node) = &self.hosts[h].node else { return };
        let generation = node.record().version.generation;
        let left = Left { generation, t: self.now, well_since: since };
        self.liveness.left.insert(subject, left);
        self.has_changed();
    }

    /// Called when `h` reports `subject` as failed. That breaks invariant L6 if the member has left
    /// gracefully, unless a fault may have kept the news from `h`.
    pub(super) fn failed_after_leave(&mut self, h: usize, subject: u32, record: &Record) {
        let Some(left) = self.liveness.left.get(&subject) else { return };
        let well = self.hosts[h].well_since.max(left.well_since);
        let ago = (self.now - left.t) / 1_000_000;
        if self.program.unbounded
            || left.generation != record.version.generation
            || !self.is_calm()
            || well + JOIN_NS > left.t
            || self.liveness.disturbed_at > well
        {
            return;
        }
        let what = format!("{} left {ago} ms ago and is reported as failed", record.name);
        self.fail(h, Invariant::L6.name().into(), what);
    }

    /// Time of the next check.
    pub(super) fn liveness_due(&self) -> u64 {
        self.liveness.due
    }

    /// Runs all checks that are due up to `t`.
    pub(super) fn looks_until(&mut self, t: u64) {
        while self.liveness.due <= t && (self.failures.is_empty() || !self.stop_at_failure) {
            self.now = self.liveness.due;
            self.cause = 0;
            self.liveness.due += OFTEN_NS;
            if !self.liveness.settled && !self.program.unbounded && self.hosts.len() <= MOST + 1 {
                self.looks();
            }
        }
    }

    /// Do network, processors and disks work at this moment?
    fn is_calm(&self) -> bool {
        let disturbed = |h: &super::host::GossipHost| {
            h.is_up() && (h.is_stopped(self.now) || h.share.is_starved(self.now))
                || h.disk.is_full()
        };
        self.liveness.fair && !self.hosts.iter().any(disturbed)
    }

    fn looks(&mut self) {
        if !self.is_calm() {
            self.disturbs(self.now);
        }
        let look = self.look();
        let calm = self.now.saturating_sub(self.liveness.disturbed_at);
        self.liveness.settled = calm > STAYS_NS
            && self.now > self.liveness.changed_at + STAYS_NS
            && self.liveness.died.is_empty()
            && self.liveness.joined.is_empty();
        let checked = [
            self.checks_joins(&look),
            self.checks_failures(&look),
            self.checks_returns(&look, calm),
            self.checks_digests(&look, calm),
            self.checks_catalogs(&look, calm),
        ];
        for (node, violation) in checked.into_iter().filter_map(Result::err) {
            self.check(node as usize, Err(violation));
        }
    }

    fn checks_joins(&mut self, look: &Look) -> Result<(), Late> {
        let mut all = std::mem::take(&mut self.liveness.joined);
        for j in all.iter_mut().filter(|j| j.found.is_empty()) {
            let members = self.hosts[j.h].node.iter().flat_map(|n| n.members());
            let live = members.filter(|m| m.state.is_live());
            j.found = live.filter_map(|m| self.identity_of(m.record.id)).collect();
        }
        let (due, waits): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|j| j.t + JOIN_NS <= self.now);
        self.liveness.joined = waits;
        let l = &self.liveness;
        let there = |j: &&Joined| l.disturbed_at < j.t && self.hosts[j.h].life == j.life;
        let due: Vec<_> = due.iter().filter(there).collect();
        if due.is_empty() || self.liveness.loss > JOIN_LOSS_PPM {
            return Ok(());
        }
        let clusters = look.clusters(&|a, b| self.can_communicate(a, b));
        due.iter().try_for_each(|j| {
            let owed =
                |v: &Viewer| j.found.contains(&v.subject) && self.runs_since(v.node as usize) < j.t;
            look.joined(self.hosts[j.h].identity, &clusters, owed)
        })
    }

    fn checks_failures(&mut self, look: &Look) -> Result<(), Late> {
        let all = std::mem::take(&mut self.liveness.died);
        let still = |d: &Died| {
            let host = &self.hosts[d.h];
            let gone = self.liveness.disturbed_at > d.t;
            !gone && (host.life == d.life || host.identity != d.subject)
        };
        let (due, waits): (Vec<_>, Vec<_>) =
            all.into_iter().filter(still).partition(|d| d.t + d.within <= self.now);
        self.liveness.died = waits;
        due.iter().try_for_each(|d| look.detected(d.subject))
    }

    /// Checks that no node lists a running, reachable member as gone for too long. Invariant L3
    /// counts from the last fault anywhere, `calm` nanoseconds ago, and L4 from the last fault
    /// between the two.
    fn checks_returns(&mut self, look: &Look, calm: u64) -> Result<(), Late> {
        let before = std::mem::take(&mut self.liveness.missed);
        for (a, b, held) in look.missed() {
            let pair = (a.node, b.node);
            let x = a.node as usize;
            let y = b.node as usize;
            let found = look.knows(b, a) || held.state == State::Failed && self.has_address(x, y);
            if !found || !self.can_communicate(a, b) || self.is_named_twice(b) {
                continue;
            }
            let since = self.runs_since(x).max(self.runs_since(y));
            let since = before.get(&pair).copied().unwrap_or(self.now).max(since).min(self.now);
            self.liveness.missed.insert(pair, since);
            stays(Invariant::L3, a, b, &held, calm.min(self.now - since))?;
            let since = since.max(self.paths.fair_since(self.now, &self.network, pair));
            stays(Invariant::L4, a, b, &held, self.now - since)?;
        }
        Ok(())
    }

    /// Does `h` know the current address of the member on `other`?
    fn has_address(&self, h: usize, other: usize) -> bool {
        let subject = self.hosts[other].identity;
        let addr = self.hosts[other].addr;
        let theirs = |id| self.identity_of(id) == Some(subject);
        let node = self.hosts[h].node.as_ref();
        node.is_some_and(|n| n.members().any(|m| m.record.addr == addr && theirs(m.record.id)))
    }

    /// Does another process have the same name? Then one of them leaves or is refused.
    fn is_named_twice(&self, v: &Viewer) -> bool {
        let own = v.node;
        let name = &self.hosts[v.node as usize].name;
        self.hosts.iter().any(|h| h.number != own && h.is_up() && h.name == *name)
    }

    /// Time since which the process on `h` has been running without a pause.
    fn runs_since(&self, h: usize) -> u64 {
        let host = &self.hosts[h];
        host.well_since.max(host.paused_until).max(host.suspended_until)
    }

    fn checks_digests(&mut self, look: &Look, calm: u64) -> Result<(), Late> {
        if look.is_open() {
            self.liveness.open_at = self.now;
        }
        let l = &self.liveness;
        let since = l.changed_at.max(l.open_at) + DIGEST_NS;
        if calm < DIGEST_NS || self.now < since {
            return Ok(());
        }
        look.digests(|a, b| self.can_communicate(a, b))
    }

    /// Checks that, some time after the last change, every node's catalog has exactly the
    /// registered services (invariant L7). `calm` is the time since the last fault.
    fn checks_catalogs(&self, look: &Look, calm: u64) -> Result<(), Late> {
        // Members with protocol version 1 do not pass on the hashes by which nodes notice an
        // outdated catalog, so catalogs get more time to converge.
        let is_old = |v: &Viewer| self.hosts[v.node as usize].speaks.1 < 2;
        // With heavy loss, TCP's backoff can stall a catalog sync until it is retried after 3 s, so
        // catalogs get more time then too.
        let is_lossy = self.liveness.loss > JOIN_LOSS_PPM / 2;
        let limit =
            if is_lossy || look.viewers.iter().any(is_old) { 3 * CATALOG_NS } else { CATALOG_NS };
        let since = self.liveness.changed_at.max(self.liveness.open_at) + limit;
        if calm < limit || self.now < since || self.liveness.loss > JOIN_LOSS_PPM {
            return Ok(());
        }
        let clusters = look.clusters(&|a, b| self.can_communicate(a, b));
        for (i, v) in look.viewers.iter().enumerate() {
            for (j, owner) in look.viewers.iter().enumerate() {
                if clusters[i] == clusters[j] && look.knows(v, owner) {
                    self.checks_services(v.node as usize, owner.node as usize)?;
                }
            }
        }
        Ok(())
    }

    /// Are both in one cluster, with a common protocol version, and can they decrypt each other?
    fn can_communicate(&self, a: &Viewer, b: &Viewer) -> bool {
        let a = a.node as usize;
        let b = b.node as usize;
        if self.await_merge(a, b) {
            return false;
        }
        let (old, new) = self.hosts[a].speaks;
        let (from, to) = self.hosts[b].speaks;
        let ring = |h: usize| self.hosts[h].node.as_ref().and_then(|n| n.keyring());
        let opens = match (ring(a), ring(b)) {
            (None, None) => true,
            (Some(x), Some(y)) => {
                let has = |r: &quorate_core::wire::Keyring, id| r.keys().any(|k| k.id() == id);
                has(x, y.primary()) && has(y, x.primary())
            }
            _ => false,
        };
        opens && old <= to && from <= new && self.hosts[a].is_foreign == self.hosts[b].is_foreign
    }

    /// Takes a snapshot of the member lists of all running nodes that are not starved of CPU.
    fn look(&self) -> Look {
        let mut look = Look::default();
        let mut known = BTreeMap::new();
        for h in (1..self.hosts.len()).filter(|h| self.takes_part(*h)) {
            let host = &self.hosts[h];
            let Some(node) = &host.node else { continue };
            if host.share.is_starved(self.now) {
                continue;
            }
            let subject = host.identity;
            let digest = node.digest();
            let own = node.record().version;
            let list = *known.entry(digest).or_insert_with(|| {
                let itself = Entry { subject, state: State::Alive, version: own };
                let listed = node.members().filter_map(|m| {
                    let subject = self.identity_of(m.record.id)?;
                    Some(Entry { subject, state: m.state, version: m.record.version })
                });
                look.lists.push(listed.chain([itself]).collect());
                look.lists.len() - 1
            });
            let node = host.number;
            let generation = own.generation;
            look.viewers.push(Viewer { node, subject, generation, digest, list });
        }
        look
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_core::Tuning;

    use super::super::{Options, run};
    use super::*;
    use crate::{Program, Scenario};

    const JOINED: &str = "cluster 6 seed 1\nat 0s join all via n1\n";

    /// The checks that fail in a cluster of six with changed constants.
    fn breaks(lines: &str, change: impl FnOnce(&mut Tuning)) -> Vec<String> {
        breaks_in(&format!("{JOINED}{lines}"), change)
    }

    fn breaks_in(text: &str, change: impl FnOnce(&mut Tuning)) -> Vec<String> {
        let mut tuning = Tuning::default();
        change(&mut tuning);
        let options = Options { program: Program::tuned(tuning), ..Options::default() };
        let scenario = Scenario::parse(text).unwrap();
        let failures = run(scenario, options).unwrap().failures;
        failures.into_iter().map(|f| f.check).collect()
    }

    /// Changes the settings so that nodes do not contact failed members again during a test.
    fn unsought(t: &mut Tuning) {
        t.reconnect_interval = Duration::from_secs(300);
        t.gossip_to_failed = Duration::ZERO;
        t.isolated_after = Duration::ZERO;
    }

    /// Changes the settings so that updates spread only by piggybacking on pings.
    fn untold(t: &mut Tuning) {
        t.gossip_interval = Duration::from_secs(100);
        t.immediate_gossip = false;
        t.digest_quiet = Duration::ZERO;
        t.retransmit_mult = 1;
    }

    #[test]
    fn a_join_that_not_all_hear_of_is_late() {
        let lines = "at 10s net loss 20%\nat 30s start n7 join n1\nat 60s heal\n";
        assert_eq!(breaks(lines, |_| ()), [""; 0]);
        assert_eq!(breaks(lines, untold)[0], "L1-join");
    }

    #[test]
    fn a_death_is_known_soon_where_all_was_well() {
        let slow = |t: &mut Tuning| t.refused_grace = Duration::from_secs(3);
        let lines = |t| format!("at {t}s crash n2\nat 130s heal\n");
        assert_eq!(breaks(&lines(70), |_| ()), [""; 0]);
        assert_eq!(breaks(&lines(70), slow), ["L2-detection"]);
        // A crash at 40 s may be detected slowly, because the short deadline for detection applies
        // only after a minute without faults.
        assert_eq!(breaks(&lines(40), slow), [""; 0]);
        // Packet loss that ended long before the crash does not extend the deadline for detecting
        // it.
        let before = "at 1s link n1 -> n2 loss 10%\nat 5s link all -> all loss 0%\n";
        assert_eq!(breaks(&format!("{before}{}", lines(70)), slow), ["L2-detection"]);
        let still = "at 1s link n1 -> n2 loss 10%\n";
        assert_eq!(breaks(&format!("{still}{}", lines(70)), slow), [""; 0]);
    }

    #[test]
    fn who_was_cut_off_is_alive_to_all_soon_after() {
        let lines = "at 10s partition n1..n3 | n4..n6\nat 40s heal\nat 80s heal\n";
        assert_eq!(breaks(lines, |_| ()), [""; 0]);
        assert_eq!(breaks(lines, unsought)[0], "L3-merge");
    }

    #[test]
    fn nobody_stays_failed_while_others_are_in_trouble() {
        let lines = "at 10s partition n1..n3 | n4..n6\nat 40s heal\n\
                     at 40s start n7 join n1\nat 41s flap n7 every 3s for 90s\nat 125s heal\n";
        assert_eq!(breaks(lines, |_| ()), [""; 0]);
        assert_eq!(breaks(lines, unsought)[0], "L4-stays-failed");
    }

    #[test]
    fn what_some_missed_makes_their_lists_differ() {
        let text = "cluster 2 seed 1\nat 0s join n2 via n1\nat 30s retag n1\nat 60s heal\n";
        assert_eq!(breaks_in(text, |_| ()), [""; 0]);
        let seldom = |t: &mut Tuning| {
            untold(t);
            t.probe_interval = Duration::from_secs(100);
        };
        assert_eq!(breaks_in(text, seldom)[0], "L5-digest");
    }

    #[test]
    fn a_member_that_left_is_not_reported_as_failed() {
        let text = format!("{JOINED}at 21s crash n3\nat 40s heal\n");
        let world = || World::new(Scenario::parse(&text).unwrap(), Options::default()).unwrap();
        assert!(world().run().failures.is_empty());
        let mut w = world();
        w.run_until(20_000_000_000);
        // Tell the checker that n3 has left, although no other member has heard of a leave.
        w.has_left(3);
        assert_eq!(w.run().failures[0].check, "L6-leave");
    }

    #[test]
    fn the_constants_of_others_promise_nothing() {
        let scenario = Scenario::parse(&format!("{JOINED}at 70s crash n2\nat 90s heal\n")).unwrap();
        let options = Options { program: Program::memberlist(), ..Options::default() };
        assert!(run(scenario, options).unwrap().failures.is_empty());
    }
}
