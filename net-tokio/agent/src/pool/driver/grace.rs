//! Failed members whose services count as before.
//!
//! - A member that stopped without leaving has said so. It is probably being upgraded, and has
//!   [`RETURN_TIME`] to come back.
//! - If nobody answers any more, this agent itself is probably cut off. It goes on answering with
//!   what it knows.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_catalog::view::{Member, Status};
use quorate_core::{
    Instant, NodeId, TooLong,
    catalog::{RecordKey, RecordKind},
};

/// Time for an agent that stopped without leaving to come back.
const RETURN_TIME: Duration = Duration::from_secs(10);
/// Number of members that must have fallen silent together before this agent counts as cut off.
const MIN_SILENT_MEMBERS: usize = 3;
/// Maximum time between the failures of those members.
const FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// A connection that another host ends up to this long before the failures shows that the network
/// works. The kernel of a host ends the connections of a killed process at once.
const PEER_CLOSE_WINDOW: Duration = Duration::from_secs(1);

/// The record of an agent that stops without leaving.
pub fn stopping() -> Result<RecordKey, TooLong> {
    RecordKey::new(RecordKind::STOPPING, "")
}

/// See the module documentation. It counts members as they change, because a change must not cost
/// more if there are many others.
#[derive(Debug, Default)]
pub(super) struct FailureGrace {
    /// Since when each failed member has failed.
    failed: BTreeMap<NodeId, Instant>,
    /// The same by time.
    times: BTreeSet<(Instant, NodeId)>,
    /// Until when those have time that stopped without leaving.
    ends: BTreeSet<(Instant, NodeId)>,
    /// Number of members that are alive, and of those that are suspected.
    heard: usize,
    suspects: usize,
    /// Since when any is suspected.
    suspected: Option<Instant>,
    /// When another host last ended a connection.
    answered: Option<Instant>,
    /// If this agent is cut off: the first failure that counts for that.
    cut_off: Option<Instant>,
    /// Whether to look again although no member has changed.
    has_doubt: bool,
}

/// A member before all others, for a range.
const FIRST: NodeId = NodeId::from_bytes([0; 16]);

impl FailureGrace {
    /// Another host has refused or ended a connection.
    pub(super) fn host_answered(&mut self, now: Instant) {
        self.answered = Some(now);
        self.has_doubt = self.cut_off.is_some();
    }

    /// Whether [`FailureGrace::review`] may find something, although no member has changed.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.has_doubt || self.ends.first().is_some_and(|(end, _)| *end <= now)
    }

    /// Another member has changed. `states`: as readers see it, and as it is now. `returns`:
    /// whether it has said that it stops without leaving.
    pub(super) fn note(
        &mut self,
        now: Instant,
        id: NodeId,
        states: [Option<&Member>; 2],
        returns: bool,
    ) {
        let is = |m: Option<&Member>, suspect| {
            m.is_some_and(|m| m.status == Status::Alive && m.suspect == suspect)
        };
        let count = |suspect| states.map(|m| usize::from(is(m, suspect)));
        let ([heard_before, heard], [suspects_before, suspects]) = (count(false), count(true));
        self.heard = self.heard + heard - heard_before;
        self.suspects = self.suspects + suspects - suspects_before;
        self.suspected = (self.suspects > 0).then(|| self.suspected.unwrap_or(now));
        let since = self.failed.remove(&id);
        if let Some(at) = since {
            self.times.remove(&(at, id));
            self.ends.remove(&(at + RETURN_TIME, id));
        }
        if states[1].is_some_and(|m| m.status == Status::Failed) {
            let at = since.unwrap_or(now);
            self.failed.insert(id, at);
            self.times.insert((at, id));
            if returns && now < at + RETURN_TIME {
                self.ends.insert((at + RETURN_TIME, id));
            }
        }
    }

    /// Looks whether this agent is cut off. Returns the members for which that, or the end of their
    /// time, may make a difference.
    pub(super) fn review(&mut self, now: Instant) -> Vec<NodeId> {
        self.has_doubt = false;
        let latest = self.times.last().map_or(Instant::ZERO, |(at, _)| *at);
        let begin = Instant::ZERO + latest.since(Instant::ZERO).saturating_sub(FAILURE_WINDOW);
        let silent = || self.times.range((begin, FIRST)..);
        let first = silent().next().map(|(at, _)| *at).or(self.suspected);
        let is_answered =
            self.answered.zip(first).is_some_and(|(at, first)| at + PEER_CLOSE_WINDOW >= first);
        let is_cut_off = self.heard == 0
            && silent().take(MIN_SILENT_MEMBERS).count() + self.suspects >= MIN_SILENT_MEMBERS
            && !is_answered;
        let mut concerned: Vec<NodeId> = match (self.cut_off, is_cut_off) {
            (None, false) => Vec::new(),
            (None, true) => {
                tracing::warn!(
                    "no other member answers: this agent is probably cut off; their services stay \
                     in DNS until it hears from one"
                );
                silent().map(|(_, id)| *id).collect()
            }
            (Some(since), false) => self.times.range((since, FIRST)..).map(|(_, id)| *id).collect(),
            (Some(since), true) => {
                let (start, end) = (begin.min(since), begin.max(since));
                self.times.range((start, FIRST)..(end, FIRST)).map(|(_, id)| *id).collect()
            }
        };
        self.cut_off = is_cut_off.then_some(begin);
        while let Some((end, id)) = self.ends.first().copied()
            && end <= now
        {
            self.ends.remove(&(end, id));
            concerned.push(id);
        }
        concerned
    }

    /// Whether the services of a member count as before, although it has failed.
    pub(super) fn is_spared(&self, now: Instant, id: NodeId) -> bool {
        self.failed.get(&id).is_some_and(|at| {
            let end = *at + RETURN_TIME;
            now < end && self.ends.contains(&(end, id))
                || self.cut_off.is_some_and(|begin| *at >= begin)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{Name, Record};
    use std::sync::Arc;

    /// The members after this agent, which is the first one.
    fn members(statuses: &[Status]) -> Vec<Member> {
        let member = |(status, n): (&Status, u8)| {
            let id = NodeId::from_bytes([n; 16]);
            let name = Name::new(format!("n{n}")).unwrap();
            Member::new(Arc::new(Record::of_client(id, name, ([10, 0, 0, n], 1).into())), *status)
        };
        statuses.iter().zip(1..).skip(1).map(member).collect()
    }

    /// What the tests know of the members, and what they ask.
    #[derive(Default)]
    struct Agent(FailureGrace, Vec<Member>, Vec<bool>);

    /// Who is spared at this second. The fourth one has said that it comes back.
    fn spared(agent: &mut Agent, second: u32, statuses: &[Status]) -> Vec<bool> {
        let Agent(spare, known, shown) = agent;
        let (new, now) = (members(statuses), at(second));
        shown.resize(statuses.len(), false);
        let mut concerned = Vec::new();
        for (i, m) in new.iter().enumerate() {
            let old = known.get(i);
            if old.is_none_or(|old| old.status != m.status) {
                let id = m.record.id;
                spare.note(now, id, [old, Some(m)], id == NodeId::from_bytes([4; 16]));
                concerned.push(id);
            }
        }
        concerned.extend(spare.review(now));
        for id in concerned {
            shown[usize::from(id.as_bytes()[0]) - 1] = spare.is_spared(now, id);
        }
        *known = new;
        // Others than those are as before.
        let all = (1..=statuses.len()).map(|n| NodeId::from_bytes([u8::try_from(n).unwrap(); 16]));
        assert!(all.map(|id| spare.is_spared(now, id)).eq(shown.iter().copied()));
        shown.clone()
    }

    fn at(second: u32) -> Instant {
        Instant::ZERO + Duration::from_secs(1) * second
    }

    #[test]
    fn all_are_spared_if_several_fall_silent_and_none_answers() {
        use Status::{Alive, Failed};
        let mut s = Agent::default();
        s.0.host_answered(at(50));
        assert_eq!(spared(&mut s, 60, &[Alive, Failed, Alive, Alive]), [false; 4]);
        let silent = [Alive, Failed, Failed, Failed];
        assert_eq!(spared(&mut s, 62, &silent), [false, true, true, true]);
        // A host refuses a connection, so the network works.
        s.0.host_answered(at(70));
        assert!(s.0.is_due(at(70)));
        assert_eq!(spared(&mut s, 71, &silent)[1..3], [false; 2]);
    }

    #[test]
    fn a_member_that_stopped_without_leaving_has_ten_seconds() {
        use Status::{Alive, Failed};
        let mut s = Agent::default();
        let statuses = [Alive, Alive, Failed, Failed];
        for (second, is_spared) in [(60, true), (69, true), (70, false), (80, false)] {
            assert_eq!(spared(&mut s, second, &statuses), [false, false, false, is_spared]);
            assert_eq!(s.0.is_due(at(70)), is_spared);
        }
        assert_eq!(spared(&mut s, 81, &[Alive; 4]), [false; 4]);
        assert_eq!(spared(&mut s, 90, &statuses), [false, false, false, true]);
    }

    #[test]
    fn members_whose_processes_were_killed_are_not_spared() {
        use Status::{Alive, Failed};
        let mut s = Agent::default();
        s.0.host_answered(at(60));
        assert_eq!(spared(&mut s, 60, &[Alive, Failed, Failed, Failed])[1..3], [false; 2]);
        // Two are not enough.
        let mut s = Agent::default();
        assert_eq!(spared(&mut s, 60, &[Alive, Failed, Failed]), [false; 3]);
    }

    #[test]
    fn nobody_is_spared_while_one_member_answers() {
        use Status::{Alive, Failed};
        let statuses = [Alive, Failed, Failed, Alive, Failed];
        assert_eq!(spared(&mut Agent::default(), 60, &statuses), [false; 5]);
    }

    #[test]
    fn a_member_that_has_come_back_counts_no_more() {
        use Status::{Alive, Failed, Left};
        let mut s = Agent::default();
        spared(&mut s, 60, &[Alive, Alive, Failed, Failed]);
        spared(&mut s, 62, &[Alive; 4]);
        assert!(!s.0.is_due(at(70)));
        assert_eq!(spared(&mut s, 64, &[Alive, Failed, Left, Left]), [false; 4]);
    }

    #[test]
    fn suspected_members_count_as_silent_unless_a_host_has_just_answered() {
        let mut all = members(&[Status::Alive; 4]);
        all.iter_mut().for_each(|m| m.suspect = true);
        for (answered, is_cut_off) in [(50, true), (60, false)] {
            let mut grace = FailureGrace::default();
            grace.host_answered(at(answered));
            all.iter().for_each(|m| grace.note(at(60), m.record.id, [None, Some(m)], false));
            grace.review(at(60));
            assert_eq!(grace.cut_off.is_some(), is_cut_off, "{answered}");
            // An answer is a reason for one more look.
            grace.host_answered(at(61));
            assert_eq!(grace.is_due(at(61)), is_cut_off);
            grace.review(at(61));
            assert!(!grace.is_due(at(61)));
        }
    }
}
