//! The liveness bounds L1 to L7: what must happen in time once all disturbances have ended.
//!
//! Twice a second the simulator takes a snapshot of all member lists (a [`Look`]), and says how
//! long the nodes have been free of faults. The checks compare only nodes of one cluster, so no
//! node is blamed for a member that it was never told about.
//!
//! The bounds are checked in clusters of up to 256 nodes. They hold only for quorate's constants,
//! so they are not checked with `--profile memberlist`.

use std::collections::BTreeMap;

use quorate_core::{State, Version};

use super::{Invariant, Violation};

/// Time within which a new member must appear in the member lists of its cluster (invariant L1).
pub const JOIN_NS: u64 = 5_000_000_000;
/// Highest packet loss at which the deadline `JOIN_NS` is checked, in parts per million. At 30%,
/// one join in a few hundred clusters misses it.
pub const JOIN_LOSS_PPM: u32 = 200_000;
/// Time within which all members must detect a killed process, if its host is up and nothing went
/// wrong for a minute before (invariant L2).
pub const KILLED_NS: u64 = 1_000_000_000;
/// Time within which all members of an otherwise healthy cluster must detect that a host has lost
/// power (invariant L2).
pub const SILENT_NS: u64 = 6_000_000_000;
/// Time within which any other failure must be detected, at up to 30% packet loss (invariant L2).
/// The worst case is 53 s: a node with the worst Lifeguard health score waits 9 s for its next
/// probe, the probe takes 9 s, a suspicion lasts up to 34 s, and a member that the node has never
/// heard from directly adds 1 s.
pub const DEAD_NS: u64 = 60_000_000_000;
/// Time after the last fault within which every running node must be alive again in all member
/// lists that contain it (invariant L3).
pub const MERGE_NS: u64 = 15_000_000_000;
/// Time within which a running node must be alive again in another node's member list, if these two
/// are undisturbed while faults go on elsewhere (invariant L4).
pub const STAYS_NS: u64 = 60_000_000_000;
/// Time after the last membership change within which all member lists must be equal (invariant
/// L5).
pub const DIGEST_NS: u64 = 5_000_000_000;
/// Time after the last change within which all catalogs must have the services of all live members
/// (invariant L7).
pub const CATALOG_NS: u64 = 5_000_000_000;
/// One entry of a node's member list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The number by which the simulator identifies the listed member.
    pub subject: u32,
    /// The member's state in this list.
    pub state: State,
    /// The version of the member's record in this list.
    pub version: Version,
}

/// A running node.
#[derive(Clone, Copy, Debug)]
pub struct Viewer {
    /// The number of the node's host.
    pub node: u32,
    /// The index by which `Entry::subject` refers to this node.
    pub subject: u32,
    /// The node's current generation: a counter in its member record that rises at every restart.
    pub generation: u64,
    /// The digest of the node's member list.
    pub digest: u64,
    /// Index in [`Look::lists`] of the node's member list, which includes the node itself. Nodes
    /// with equal digests may share one list.
    pub list: usize,
}

/// A snapshot of the member lists of all running nodes.
#[derive(Clone, Debug, Default)]
pub struct Look {
    /// The running nodes.
    pub viewers: Vec<Viewer>,
    /// The member lists of the nodes, indexed by `Viewer::list`.
    pub lists: Vec<Vec<Entry>>,
}

/// A missed liveness deadline: the number of the node that missed it, and the violation.
pub type Late = (u32, Violation);

/// Returns the error that says that `node` has missed the deadline of `invariant`.
pub fn late<T>(node: u32, invariant: Invariant, message: String) -> Result<T, Late> {
    Err((node, Violation { invariant, message }))
}

impl Look {
    fn by_subject(&self) -> BTreeMap<u32, usize> {
        self.viewers.iter().enumerate().map(|(i, v)| (v.subject, i)).collect()
    }

    fn entry(&self, viewer: &Viewer, subject: u32) -> Option<&Entry> {
        self.lists[viewer.list].iter().find(|e| e.subject == subject)
    }

    /// Groups the nodes into clusters, and returns for each node the index of its cluster's first
    /// node in `viewers`. Two nodes are in one cluster if one lists the other as alive and `talk`
    /// says that they can communicate, or if a chain of such pairs connects them.
    pub fn clusters(&self, talk: &impl Fn(&Viewer, &Viewer) -> bool) -> Vec<usize> {
        fn root(of: &[usize], mut i: usize) -> usize {
            while of[i] != i {
                i = of[i];
            }
            i
        }
        let by_subject = self.by_subject();
        let mut of: Vec<usize> = (0..self.viewers.len()).collect();
        for (i, v) in self.viewers.iter().enumerate() {
            for e in self.lists[v.list].iter().filter(|e| e.state.is_live()) {
                let Some(&j) = by_subject.get(&e.subject) else { continue };
                let other = &self.viewers[j];
                if i != j && talk(v, other) {
                    let a = root(&of, i);
                    let b = root(&of, j);
                    of[a.max(b)] = a.min(b);
                }
            }
        }
        (0..of.len()).map(|i| root(&of, i)).collect()
    }

    /// Whether failure detection is still under way: some node regards a member as suspect, or as
    /// alive although it has stopped or restarted. Until that is settled, member lists may differ.
    pub fn is_open(&self) -> bool {
        let by_subject = self.by_subject();
        let open = |e: &Entry| {
            let runs = |i: &usize| self.viewers[*i].generation <= e.version.generation;
            e.state == State::Suspect
                || e.state.is_live() && !by_subject.get(&e.subject).is_some_and(runs)
        };
        self.lists.iter().flatten().any(open)
    }

    /// Whether `viewer` regards `other` as alive, and has heard of its latest restart.
    pub fn knows(&self, viewer: &Viewer, other: &Viewer) -> bool {
        let known = |e: &Entry| e.state.is_live() && e.version.generation == other.generation;
        self.entry(viewer, other.subject).is_some_and(known)
    }

    /// Checks that all nodes of a cluster have the same member list, by comparing the lists'
    /// hashes.
    ///
    /// # Errors
    /// Fails with `Invariant::L5` if two nodes of one cluster have different member lists.
    pub fn digests(&self, talk: impl Fn(&Viewer, &Viewer) -> bool) -> Result<(), Late> {
        let Some(first) = self.viewers.first() else { return Ok(()) };
        if self.viewers.iter().all(|v| v.digest == first.digest) {
            return Ok(());
        }
        let clusters = self.clusters(&talk);
        for (v, c) in self.viewers.iter().zip(clusters) {
            let first = &self.viewers[c];
            if v.digest != first.digest {
                let what = self.difference(v, first);
                return late(
                    v.node,
                    Invariant::L5,
                    format!("differs from n{}: {what}", first.node),
                );
            }
        }
        Ok(())
    }

    /// Describes the first entry in which the member lists of `a` and `b` differ.
    fn difference(&self, a: &Viewer, b: &Viewer) -> String {
        let word = |e: Option<&Entry>| {
            e.map_or_else(|| "unknown".to_owned(), |e| format!("{} at {}", e.state, e.version))
        };
        let mut both = self.lists[a.list].iter().chain(&self.lists[b.list]).map(|e| e.subject);
        match both.find(|s| self.entry(a, *s) != self.entry(b, *s)) {
            Some(s) => {
                format!("member {s} is {} and {}", word(self.entry(a, s)), word(self.entry(b, s)))
            }
            None => "only the digest".to_owned(),
        }
    }

    /// Checks that every node in the cluster of the new member `subject` lists it as alive. `owed`
    /// selects the nodes that have had enough time to hear of the join.
    ///
    /// # Errors
    ///
    /// Fails with `Invariant::L1` if one of these nodes does not regard the new member as alive.
    pub fn joined(
        &self,
        subject: u32,
        clusters: &[usize],
        owed: impl Fn(&Viewer) -> bool,
    ) -> Result<(), Late> {
        let Some(i) = self.viewers.iter().position(|v| v.subject == subject) else {
            return Ok(());
        };
        let joiner = &self.viewers[i];
        for (v, c) in self.viewers.iter().zip(clusters) {
            let theirs = *c == clusters[i] && v.subject != subject && owed(v);
            if theirs && !self.knows(v, joiner) {
                let entry = self.entry(v, subject);
                let what = entry.map_or_else(|| "unknown".into(), |e| e.state.to_string());
                return late(
                    v.node,
                    Invariant::L1,
                    format!("n{} joined, but is {what}", joiner.node),
                );
            }
        }
        Ok(())
    }

    /// Checks that all nodes have detected the failure of the member `subject`.
    ///
    /// # Errors
    ///
    /// Fails with `Invariant::L2` if a node still regards the member as alive or only suspect.
    pub fn detected(&self, subject: u32) -> Result<(), Late> {
        let live = |e: &Entry| e.subject == subject && e.state.is_live();
        let held = self.viewers.iter().find(|v| self.lists[v.list].iter().any(live));
        held.map_or(Ok(()), |v| {
            late(v.node, Invariant::L2, format!("member {subject} has ended, but is alive here"))
        })
    }

    /// Finds running nodes that another node wrongly regards as failed or left, or whose restart it
    /// has missed. Each result has the mistaken node, the running node, and the wrong entry.
    pub fn missed(&self) -> Vec<(&Viewer, &Viewer, Entry)> {
        let by_subject = self.by_subject();
        let mut missed = Vec::new();
        for (l, list) in self.lists.iter().enumerate() {
            for e in list {
                let Some(&i) = by_subject.get(&e.subject) else { continue };
                let other = &self.viewers[i];
                if !e.state.is_live() || e.version.generation != other.generation {
                    let holds = |v: &&Viewer| v.list == l && v.node != other.node;
                    missed.extend(self.viewers.iter().filter(holds).map(|v| (v, other, *e)));
                }
            }
        }
        missed
    }
}

/// Checks that `viewer` has not misjudged the running node `other` for too long. `held` is the
/// wrong entry in its member list, such as failed or left, and has been there for `lasts_ns`.
///
/// # Errors
///
/// Fails with the invariant `broken` if `lasts_ns` has reached that invariant's deadline.
pub fn stays(
    broken: Invariant,
    viewer: &Viewer,
    other: &Viewer,
    held: &Entry,
    lasts_ns: u64,
) -> Result<(), Late> {
    let within = if broken == Invariant::L3 { MERGE_NS } else { STAYS_NS };
    if lasts_ns < within {
        return Ok(());
    }
    let n = other.node;
    let now = other.generation;
    let state = held.state;
    let then = held.version;
    let message = format!("n{n} runs in generation {now}, but is {state} at {then} here");
    late(viewer.node, broken, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIVE: State = State::Alive;

    /// Builds member lists in which n1, n2 and n3 regard each other as alive. Each exception in
    /// `odd` has a node, a member, and that member's state at the node (`None`: unknown).
    fn look(odd: &[(u32, u32, Option<State>)]) -> Look {
        let version = Version { generation: 1, incarnation: 0 };
        let mut look = Look::default();
        for node in 1..=3 {
            let entry = |subject| {
                let found = odd.iter().find(|o| (o.0, o.1) == (node, subject));
                let state = found.map_or(Some(LIVE), |o| o.2)?;
                Some(Entry { subject, state, version })
            };
            look.lists.push((1..=3).filter_map(entry).collect());
            let digest = odd.iter().filter(|o| o.0 == node).count() as u64;
            let list = node as usize - 1;
            let generation = 1;
            look.viewers.push(Viewer { node, subject: node, generation, digest, list });
        }
        look
    }

    fn caught(result: Result<(), Late>, by: Invariant, at: u32) {
        match result {
            Err((node, violation)) => assert_eq!((violation.invariant, node), (by, at)),
            Ok(()) => panic!("{} was not caught", by.name()),
        }
    }

    const fn yes(_: &Viewer, _: &Viewer) -> bool {
        true
    }

    #[test]
    fn l1_somebody_does_not_list_a_member_that_joined() {
        let joined =
            |look: &Look, owed: fn(&Viewer) -> bool| look.joined(3, &look.clusters(&yes), owed);
        joined(&look(&[]), |_| true).unwrap();
        for held in [None, Some(State::Failed)] {
            let look = look(&[(2, 3, held)]);
            caught(joined(&look, |_| true), Invariant::L1, 2);
            joined(&look, |v| v.node != 2).unwrap();
        }
        // n1 and n2 have never heard of n3, so it is a separate cluster and they need not list it.
        let apart = look(&[(1, 3, None), (2, 3, None), (3, 1, None), (3, 2, None)]);
        joined(&apart, |_| true).unwrap();
        let mut restarted = look(&[]);
        restarted.viewers[2].generation = 2;
        caught(joined(&restarted, |_| true), Invariant::L1, 1);
    }

    #[test]
    fn l2_somebody_holds_a_dead_member_for_live() {
        let mut there = look(&[(1, 3, Some(State::Suspect)), (2, 3, Some(State::Failed))]);
        there.viewers.pop();
        caught(there.detected(3), Invariant::L2, 1);
        let mut known = look(&[(1, 3, Some(State::Failed)), (2, 3, None)]);
        known.viewers.pop();
        known.detected(3).unwrap();
    }

    #[test]
    fn l3_and_l4_somebody_who_runs_stays_failed() {
        assert!(look(&[]).missed().is_empty());
        let look = look(&[(1, 3, Some(State::Failed)), (2, 3, Some(State::Suspect))]);
        let missed = look.missed();
        let pairs: Vec<_> = missed.iter().map(|m| (m.0.node, m.1.node)).collect();
        assert_eq!(pairs, [(1, 3)]);
        let (a, b, held) = missed[0];
        for (invariant, bound) in [(Invariant::L3, MERGE_NS), (Invariant::L4, STAYS_NS)] {
            caught(stays(invariant, a, b, &held, bound), invariant, 1);
            stays(invariant, a, b, &held, bound - 1).unwrap();
        }
    }

    #[test]
    fn l5_two_of_a_cluster_have_other_lists() {
        look(&[]).digests(yes).unwrap();
        let other = look(&[(2, 3, Some(State::Failed))]);
        caught(other.digests(yes), Invariant::L5, 2);
        other.digests(|a, b| a.node != 2 && b.node != 2).unwrap();
        let mut dead = look(&[(2, 3, Some(State::Failed))]);
        dead.viewers.pop();
        caught(dead.digests(yes), Invariant::L5, 2);
        assert!(look(&[(2, 3, Some(State::Suspect))]).is_open() && !other.is_open());
        let mut gone = look(&[(2, 3, None)]);
        gone.viewers.pop();
        assert!(gone.is_open(), "n1 holds n3 for live");
    }
}
