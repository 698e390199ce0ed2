//! Checks the expectations of a scenario: `within`, `for`, `never`, `sometimes`.
//!
//! A `within` is checked every 20 ms of virtual time if something has changed, and at its end. A
//! `for` is checked at every change of a member list, and `never false-failed` at every reported
//! failure.

#[cfg(test)]
mod tests;

use quorate_core::{LocalState, State, Version};

use super::{Span, World, host::GossipHost, queue::Plan};
use crate::{
    checks::{Wrong, check_of, is_asked, wrong},
    scenario::{Condition, Expect, Held, Line, NodeSet, Viewers},
    trace::Kind,
};

/// Interval at which the condition of a scenario's `within` line is checked.
const POLL_NS: u64 = 20_000_000;
/// Time after the last fault within which every node must again have enough observers, the members
/// that monitor its heartbeats.
const WATCHED_NS: u64 = 30_000_000_000;

/// The progress of checking one `within` or `for` line of a scenario.
#[derive(Debug)]
pub(super) struct Watch {
    line: usize,
    expect: Expect,
    from: u64,
    until: u64,
    done: bool,
    /// Whether the expectation was checked against at least one running node.
    seen: bool,
    /// The node at which the condition was last false. The next check begins there, to fail fast.
    suspect: usize,
    /// The bytes that each host had sent when the expectation began. Empty while it is not active.
    sent: Vec<u64>,
}

impl World {
    pub(super) fn plan_watches(&mut self) {
        for i in 0..self.scenario.lines.len() {
            let Line::Expect(expect) = self.scenario.lines[i].clone() else { continue };
            let lasts = match &expect {
                Expect::Within(d, _) | Expect::For { lasts: d, .. } => *d,
                _ => continue,
            };
            let base = self.scenario.base_time(i);
            let until = base.saturating_add(lasts).as_nanos();
            let from = base.as_nanos();
            let number = self.watches.len() as u32;
            let done = false;
            let seen = false;
            let suspect = 0;
            let sent = Vec::new();
            self.watches.push(Watch { line: i, expect, from, until, done, seen, suspect, sent });
            self.queue.plan(until, Plan::Deadline(number));
            self.queue.plan(from, Plan::Poll);
        }
    }

    fn active(&self, w: &Watch) -> bool {
        !w.done && w.from <= self.now && self.now <= w.until
    }

    /// Checks all active `within` lines.
    pub(super) fn poll_watches(&mut self) {
        for i in 0..self.watches.len() {
            if self.watches[i].from == self.now {
                self.check_everywhere(i);
                if !self.watches[i].done {
                    self.watches[i].sent = self.hosts.iter().map(|h| h.sent_bytes).collect();
                }
            }
        }
        // Each expectation schedules a poll at its start. If the periodic poll is already running,
        // stop here, so as not to start a second series of polls.
        if self.polling && !self.now.is_multiple_of(POLL_NS) {
            return;
        }
        // An `rtt` condition is checked at every poll, because coordinates change without setting
        // `dirty`.
        let moves = |w: &Watch| matches!(w.expect, Expect::Within(_, Condition::Rtt { .. }));
        let moving = self.watches.iter().any(|w| moves(w) && self.active(w));
        if std::mem::take(&mut self.dirty) || moving {
            for i in 0..self.watches.len() {
                self.poll_within(i);
            }
        }
        let within = |w: &Watch| matches!(w.expect, Expect::Within(..));
        self.polling = self.watches.iter().any(|w| within(w) && self.active(w));
        if self.polling {
            self.queue.plan((self.now / POLL_NS + 1) * POLL_NS, Plan::Poll);
        }
    }

    fn poll_within(&mut self, i: usize) -> Option<Wrong> {
        if !self.active(&self.watches[i]) {
            return None;
        }
        let Expect::Within(_, condition) = self.watches[i].expect.clone() else { return None };
        match self.holds(&condition, self.watches[i].suspect) {
            Ok(()) => {
                let w = &mut self.watches[i];
                w.done = true;
                let line = w.line;
                let took = self.now - w.from;
                self.measures.met_ns.push((line, took));
                self.measure_span(i, true);
                self.say(0, Kind::Met, || format!("{condition} after {} ms", took / 1_000_000));
                None
            }
            Err(wrong) => {
                self.watches[i].suspect = wrong.node();
                Some(wrong)
            }
        }
    }

    /// Checks the `within` or `for` expectation `i` a last time at its deadline, and reports a
    /// failure.
    pub(super) fn watch_ends(&mut self, i: usize) {
        self.check_everywhere(i);
        let wrong = match &self.watches[i].expect {
            Expect::For { .. } => self.unseen(i),
            _ => self.poll_within(i),
        };
        self.measure_span(i, wrong.is_none());
        if let Some(wrong) = wrong {
            self.broken(i, wrong);
        }
    }

    /// Records the traffic since expectation `i` began. A second call does nothing.
    fn measure_span(&mut self, i: usize, is_met: bool) {
        let w = &mut self.watches[i];
        let before = std::mem::take(&mut w.sent);
        let sent = || self.hosts.iter().zip(&before).skip(1).map(|(h, b)| h.sent_bytes - b);
        if let Some(most) = sent().max() {
            let average = sent().sum::<u64>() / sent().count() as u64;
            let line = w.line;
            let ns = self.now - w.from;
            self.measures.spans.push(Span { line, is_met, ns, average, most });
        }
    }

    /// Returns an error if the `for` expectation `i` was never checked, because no suitable node
    /// ran.
    fn unseen(&self, i: usize) -> Option<Wrong> {
        let w = &self.watches[i];
        (!w.seen && !w.done).then_some(Wrong::Nobody)
    }

    /// Reports expectation `i` as failed, and stops checking it.
    fn broken(&mut self, i: usize, wrong: Wrong) {
        let w = &mut self.watches[i];
        w.done = true;
        let line = self.scenario.lines[w.line].to_string();
        let h = wrong.node();
        let (check, what) = wrong.told(&w.expect);
        self.fail(h, check, format!("`{line}`: {what}"));
    }

    /// Does the condition hold now? `first` is the node to check first.
    fn holds(&self, condition: &Condition, first: usize) -> Result<(), Wrong> {
        match condition {
            Condition::Converged => self.converged(first),
            Condition::Held { nodes, held, viewers } => {
                let mut asked = false;
                for h in self.viewers(viewers, first) {
                    asked |= self.subjects(nodes).any(|s| is_asked(h == s, *held, false));
                    self.subjects(nodes).try_for_each(|s| self.is_held(h, s, *held, false))?;
                }
                if asked { Ok(()) } else { Err(Wrong::Nobody) }
            }
            Condition::Quorum { voters: Some(set) } => self.is_quorum(set),
            Condition::Quorum { voters: None } => self.is_one_quorum(),
            Condition::Event { name, viewers } => self.is_told(name, viewers, first),
            Condition::Rtt { nodes, off } => self.is_near(nodes, *off),
        }
    }

    pub(super) fn subjects(&self, nodes: &NodeSet) -> impl Iterator<Item = usize> + use<> {
        let numbers = nodes.numbers(self.hosts.len() as u32 - 1).into_iter();
        let count = self.hosts.len();
        numbers.map(|n| n as usize).filter(move |n| *n < count)
    }

    /// The running nodes among `viewers`. Node `first` is moved to the front.
    pub(super) fn viewers(&self, viewers: &Viewers, first: usize) -> Vec<usize> {
        let mut all: Vec<usize> = match viewers {
            Viewers::Everywhere => (1..self.hosts.len()).collect(),
            Viewers::On(set) => self.subjects(set).collect(),
        };
        all.retain(|h| self.takes_part(*h));
        if let Some(i) = all.iter().position(|h| *h == first) {
            all[..=i].rotate_right(1);
        }
        all
    }

    /// Checks that `h` lists `subject` in state `held`, or with `not`, that it does not.
    fn is_held(&self, h: usize, subject: usize, held: Held, not: bool) -> Result<(), Wrong> {
        if h == subject {
            return Ok(());
        }
        let found = self.view(h, subject);
        let current = self.hosts[subject].node.as_ref().map(|n| n.local());
        let starting = current.as_ref().is_some_and(|l| l.state == LocalState::Starting);
        let hit = match (found, held) {
            (None, Held::Unknown) => true,
            (Some(_), Held::Degraded) => self.is_degraded(h, subject),
            // "Alive" counts only for the member's current generation, not for one from before a
            // restart.
            (Some((State::Alive, v)), Held::Alive) => {
                let now = current.map(|l| l.record.version.generation);
                !starting && now.is_none_or(|g| v.generation == g)
            }
            (Some((State::Suspect, _)), Held::Suspect)
            | (Some((State::Failed, _)), Held::Failed)
            | (Some((State::Left, _)), Held::Left) => true,
            _ => false,
        };
        if hit != not {
            return Ok(());
        }
        let is = found.map_or_else(|| "unknown".into(), |(s, v)| format!("{s} at {v}"));
        wrong(h, format!("n{subject} is {is} on n{h}"))
    }

    /// Whether `h` reaches the member on host `subject` only by indirect probes or over TCP.
    fn is_degraded(&self, h: usize, subject: usize) -> bool {
        let id = self.identities.get(self.hosts[subject].identity as usize).map(|i| i.0);
        let node = self.hosts[h].node.as_ref();
        node.is_some_and(|n| n.degraded().any(|d| Some(d) == id))
    }

    /// State and version of the member on host `subject` in the list of `h`.
    fn view(&self, h: usize, subject: usize) -> Option<(State, Version)> {
        let id = self.identities.get(self.hosts[subject].identity as usize)?.0;
        // A host that never started has no member yet.
        if self.hosts[subject].life == 0 {
            return None;
        }
        let node = self.hosts[h].node.as_ref()?;
        node.member(id).map(|m| (m.state, m.record.version))
    }

    /// Checks that all running nodes that can reach each other have matching member lists.
    fn converged(&self, first: usize) -> Result<(), Wrong> {
        let starting = |h: &GossipHost| {
            let state = h.node.as_ref().map(|n| n.local().state);
            !h.is_stopped(self.now) && state == Some(LocalState::Starting)
        };
        if let Some(h) = self.hosts.iter().position(starting) {
            return wrong(h, format!("n{h} is still starting"));
        }
        let groups = self.groups();
        if groups.iter().all(Vec::is_empty) {
            return Err(Wrong::Nobody);
        }
        for group in groups {
            // Use vectors indexed by member for speed: thousands of member lists are compared with
            // them.
            let mut live: Vec<Option<Version>> = vec![None; self.identities.len()];
            let mut gone: Vec<Option<State>> = vec![None; self.identities.len()];
            for &h in &group {
                let version = self.hosts[h].node.as_ref().map(|n| n.local().record.version);
                live[self.hosts[h].identity as usize] = version;
            }
            // Begin at `first`, which most likely still disagrees: the nodes before it agreed last
            // time.
            let (before, after) = group.split_at(group.partition_point(|h| *h < first));
            for &h in after.iter().chain(before) {
                self.agrees(h, &live, &mut gone, group.len())?;
            }
        }
        Ok(())
    }

    fn agrees(
        &self,
        h: usize,
        live: &[Option<Version>],
        gone: &mut [Option<State>],
        count: usize,
    ) -> Result<(), Wrong> {
        let Some(node) = &self.hosts[h].node else { return Ok(()) };
        let wrong = |what: String| wrong(h, format!("n{h}: {what}"));
        let mut found = 0;
        for m in node.members() {
            let id = m.record.id;
            let name = &m.record.name;
            let Some(i) = self.identity_of(id).map(|i| i as usize) else {
                return wrong(format!("{name} ({id}) never existed"));
            };
            match live[i] {
                Some(v) if m.state == State::Alive && m.record.version == v => found += 1,
                Some(v) => {
                    let at = m.record.version;
                    return wrong(format!("{name} is {} at {at}, but runs at {v}", m.state));
                }
                None if m.state.is_live() => {
                    return wrong(format!("{name} ({id}) is {}, but does not run", m.state));
                }
                None => {
                    let other = *gone[i].get_or_insert(m.state);
                    if other != m.state {
                        return wrong(format!("{name} is {}, elsewhere {other}", m.state));
                    }
                }
            }
        }
        // Add one, because a node's member list has no entry for the node itself.
        if found + 1 == count {
            return Ok(());
        }
        wrong(format!("{} of {count} running members listed", found + 1))
    }

    /// Running nodes of one cluster, in groups that reach each other directly or through others.
    pub(super) fn groups(&self) -> Vec<Vec<usize>> {
        let mut left: Vec<usize> = (1..self.hosts.len()).filter(|h| self.takes_part(*h)).collect();
        if self.network.is_whole() && self.foreign.is_empty() {
            return vec![left];
        }
        let mut groups = Vec::new();
        while let Some(start) = left.pop() {
            let mut group = vec![start];
            let mut at = 0;
            while let Some(&a) = group.get(at) {
                let near = |b: &usize| {
                    self.network.connects(a as u32, *b as u32)
                        && self.hosts[a].is_foreign == self.hosts[*b].is_foreign
                };
                let (reached, rest): (Vec<_>, Vec<_>) = left.into_iter().partition(near);
                group.extend(reached);
                left = rest;
                at += 1;
            }
            group.sort_unstable();
            groups.push(group);
        }
        groups
    }

    /// Checks the scenario's active `for` lines on node `h`, whose member list has changed.
    pub(super) fn check_lasting(&mut self, h: usize) {
        for i in 0..self.watches.len() {
            self.check_lasting_one(i, h);
        }
    }

    fn check_lasting_one(&mut self, i: usize, h: usize) {
        let w = &self.watches[i];
        let Expect::For { nodes, not, held, viewers, .. } = &w.expect else { return };
        if !self.active(w) || !self.takes_part(h) {
            return;
        }
        if matches!(viewers, Viewers::On(set) if !set.contains(h as u32)) {
            return;
        }
        let seen = w.seen || self.subjects(nodes).any(|s| is_asked(h == s, *held, *not));
        let mut subjects = self.subjects(nodes);
        let wrong = subjects.find_map(|s| self.is_held(h, s, *held, *not).err());
        self.watches[i].seen = seen;
        if let Some(wrong) = wrong {
            self.broken(i, wrong);
        }
    }

    /// If expectation `i` is a `for` line, checks it on all nodes. This runs at its start and end,
    /// because it is otherwise checked only when a member list changes.
    fn check_everywhere(&mut self, i: usize) {
        if matches!(self.watches[i].expect, Expect::For { .. }) {
            for h in 1..self.hosts.len() {
                self.check_lasting_one(i, h);
            }
        }
    }

    /// Called when `h` declares a running, reachable member failed. Fails the run if the scenario
    /// has a `never false-failed` line.
    pub(super) fn false_failed(&mut self, h: usize, subject: usize) {
        let never = |l: &Line| matches!(l, Line::Expect(Expect::NeverFalseFailed));
        if self.scenario.lines.iter().any(never) {
            self.fail(h, "false-failed".into(), format!("n{subject} is running and reachable"));
        }
    }

    /// Checks that each node has the configured number of observers (members that monitor its
    /// heartbeats), or as many as it can reach. This applies only if the cluster has converged and
    /// no scenario step has run for `WATCHED_NS`.
    pub(super) fn check_observers(&mut self) {
        let since = self.hosts.iter().map(|h| h.well_since).fold(self.stepped_at, u64::max);
        if self.now < since.saturating_add(WATCHED_NS) || self.converged(0).is_err() {
            return;
        }
        let wanted = self.program.tuning.observers;
        for group in self.groups() {
            for &h in &group {
                let reaches = |o: &&usize| **o != h && self.network.connects(h as u32, **o as u32);
                let enough = group.iter().filter(reaches).take(wanted).count();
                let Some(count) = self.hosts[h].node.as_ref().map(|n| n.observers().count()) else {
                    continue;
                };
                if !(enough..=wanted).contains(&count) {
                    let what = format!("{count} members observe n{h}, but it wants {enough}");
                    self.fail(h, "watched".into(), what);
                }
            }
        }
    }

    /// Checks the `sometimes` and `never` lines.
    pub(super) fn check_sometimes(&mut self) {
        for i in 0..self.scenario.lines.len() {
            let Line::Expect(expect) = &self.scenario.lines[i] else { continue };
            let what = match expect {
                Expect::Never(goal) if self.goals.contains(goal) => "an event met it",
                Expect::Sometimes(goal) if !self.goals.contains(goal) => "no event met it",
                _ => continue,
            };
            self.fail(0, check_of(expect), what.to_owned());
        }
    }
}
