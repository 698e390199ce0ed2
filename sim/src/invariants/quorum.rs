//! Checks invariant S11: during bootstrap, no server ends up in two initial Raft quorums. The check
//! reads the state that each server writes to disk.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{Attempt, ClusterId, Memory, NodeId, Stage};

use super::{Invariant, Violation, broken};

/// The history of the bootstrap: which quorums each server has promised to join, and which formed.
#[derive(Clone, Debug, Default)]
pub struct Quorums {
    /// The last state on the disk of each server.
    last: BTreeMap<NodeId, Memory>,
    /// Each proposed cluster ID with each server that has ever promised to join its quorum.
    promised: BTreeSet<(ClusterId, NodeId)>,
    finals: Vec<Attempt>,
}

impl Quorums {
    /// Checks and records the bootstrap state that `server` has just written to disk.
    ///
    /// # Errors
    ///
    /// Fails with invariant S11 if the server forgets or replaces its promise to join a quorum, or
    /// if a formed quorum changes, has a voter that never promised to join, or shares a voter with
    /// another quorum.
    pub fn remembers(&mut self, server: NodeId, memory: &Memory) -> Result<(), Violation> {
        if let Some(before) = self.last.get(&server)
            && before.instance == memory.instance
        {
            follows(before, memory)?;
        }
        self.last.insert(server, memory.clone());
        match &memory.stage {
            Stage::Promised { attempt, .. } => {
                self.promised.insert((attempt.cluster, server));
                Ok(())
            }
            Stage::Final { attempt, .. } => self.is_final(attempt),
            Stage::Free | Stage::Stale => Ok(()),
        }
    }

    /// Forgets the last state of `server`, because its disk was restored from an older backup.
    pub fn restored(&mut self, server: NodeId) {
        self.last.remove(&server);
    }

    fn is_final(&mut self, attempt: &Attempt) -> Result<(), Violation> {
        if self.finals.contains(attempt) {
            return Ok(());
        }
        let names = |v: &quorate_core::Voter| (v.id, v.instance);
        let cluster = attempt.cluster;
        for other in &self.finals {
            let voters: BTreeSet<_> = other.voters.iter().map(names).collect();
            if let Some(v) = attempt.voters.iter().find(|v| voters.contains(&names(v))) {
                let other = other.cluster;
                let message = format!("{} is a voter of both {other} and {cluster}", v.id);
                return broken(Invariant::S11, message);
            }
        }
        for v in attempt.voters.iter() {
            if !self.promised.contains(&(cluster, v.id)) {
                let message = format!("{cluster} is final, but {} never promised it", v.id);
                return broken(Invariant::S11, message);
            }
        }
        self.finals.push(attempt.clone());
        Ok(())
    }
}

/// Checks that a server's stored bootstrap state may change from `before` to `now`.
fn follows(before: &Memory, now: &Memory) -> Result<(), Violation> {
    let cluster = |m: &Memory| match &m.stage {
        Stage::Promised { attempt, .. } | Stage::Final { attempt, .. } => Some(attempt.cluster),
        Stage::Free | Stage::Stale => None,
    };
    if let Stage::Final { .. } = before.stage
        && before != now
    {
        return broken(Invariant::S11, "a server left its final quorum".into());
    }
    if now.epoch < before.epoch {
        return broken(
            Invariant::S11,
            format!("the promise epoch goes from {} to {}", before.epoch, now.epoch),
        );
    }
    let forgets = now.stage == Stage::Stale;
    if now.epoch == before.epoch && cluster(before).is_some() && cluster(before) != cluster(now) {
        if !forgets {
            return broken(
                Invariant::S11,
                format!("a promise of epoch {} is forgotten", now.epoch),
            );
        }
    } else if let (
        Stage::Promised { ballot: b0, accepted: a0, .. },
        Stage::Promised { ballot: b1, accepted: a1, .. },
    ) = (&before.stage, &now.stage)
        && cluster(before) == cluster(now)
        && (b1 < b0 || a1.map(|a| a.0) < a0.map(|a| a.0))
    {
        return broken(Invariant::S11, "a ballot goes back".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{Ballot, BoundedVec, Voter};
    use std::sync::Arc;

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn attempt(cluster: u8, voters: &[u8]) -> Arc<Attempt> {
        let voter = |n: &u8| {
            let addr = ([127, 0, 0, 1], 8300).into();
            Voter { id: id(*n), instance: 1, epoch: 0, addr }
        };
        let cluster = ClusterId::from_random([cluster; 16]);
        let voters = BoundedVec::truncated(voters.iter().map(voter).collect());
        Arc::new(Attempt { cluster, voters })
    }

    fn promised(a: &Arc<Attempt>) -> Memory {
        let attempt = Arc::clone(a);
        let ballot = Ballot::ZERO;
        Memory { instance: 1, epoch: 0, stage: Stage::Promised { attempt, ballot, accepted: None } }
    }

    fn fin(a: &Arc<Attempt>) -> Memory {
        let stage = Stage::Final { attempt: Arc::clone(a), voter: true };
        Memory { instance: 1, epoch: 0, stage }
    }

    /// Passes all states to the checker and returns the last result.
    fn last(all: &[(u8, Memory)]) -> String {
        let mut q = Quorums::default();
        let (end, before) = all.split_last().unwrap();
        before.iter().for_each(|(n, m)| q.remembers(id(*n), m).unwrap());
        q.remembers(id(end.0), &end.1).map_or_else(|v| v.to_string(), |()| "fine".into())
    }

    #[test]
    fn each_breach_of_s11_is_caught() {
        let a = attempt(1, &[1, 2]);
        let b = attempt(2, &[2, 3]);
        let free = |epoch| Memory { instance: 1, epoch, stage: Stage::Free };
        let a_final = [(1, promised(&a)), (2, promised(&a)), (1, fin(&a))];
        assert_eq!(last(&a_final), "fine");
        assert!(last(&[(1, promised(&a)), (1, fin(&a))]).contains("never promised"));
        assert!(last(&[(1, promised(&a)), (1, free(0))]).contains("forgotten"));
        assert_eq!(last(&[(1, promised(&a)), (1, free(1))]), "fine");
        assert!(last(&[(1, free(1)), (1, free(0))]).contains("the promise epoch goes"));
        assert!(last(&[&a_final[..], &[(1, free(1))]].concat()).contains("left its final quorum"));
        let mut late = promised(&b);
        late.epoch = 1;
        let shared = [(3, promised(&b)), (2, late), (3, fin(&b))];
        assert!(last(&[&a_final[..], &shared[..]].concat()).contains("a voter of both"));
    }
}
