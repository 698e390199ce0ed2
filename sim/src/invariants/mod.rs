//! The invariants of the protocol as named checks. Safety (S) is checked after every input, and
//! [`liveness`] (L) twice a second.
//!
//! The checker keeps its own record of what every member published and what every node lists, and
//! compares them. It shares no logic with the protocol.
//!
//! A node reports changes in two ways: as events, and in its member list. The checker replays the
//! events of each process into a list of its own, which must equal the real one (S7). It also
//! remembers at which version each member failed or left, even after the node has reaped that
//! member, so that it notices when old gossip brings a dead member back (S2). Here an observer is
//! the process that holds a list, and a subject is a member in that list.
//!
//! To prove that it can fail, each invariant has a test in `tests.rs` that violates it.
//!
//! To save CPU time, clusters above 64 nodes are checked less often. Each node's member list is
//! checked every 20 s (every 50 s with 10,000 nodes), and one in 64 packets is checked for
//! `S5-self-accusation`.

pub mod liveness;
mod outputs;
mod quorum;
mod streams;
#[cfg(test)]
mod tests;
mod user;

use std::{collections::BTreeMap, fmt};

pub use outputs::{OUTPUTS_MAX, encrypted, held, outputs, own_claims};
use quorate_core::{Limits, NodeId, State, Version};
pub use quorum::Quorums;
pub use streams::StreamReader;
pub use user::{EventKey, Events};

/// An invariant of the protocol.
///
/// A member's version consists of a generation, which rises with each start, and an incarnation,
/// which rises with each refutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// `S1-version-goes-down`: The version that a node stores for a member never goes down until
    /// that member is reaped. A restarted node begins above all its earlier versions.
    S1,
    /// `S2-resurrection`: A failed member becomes alive only in a higher version, and a member that
    /// left only in a later generation. That holds even after the member was pruned. A forged leave
    /// counts only until the node enforces signatures.
    S2,
    /// `S3-foreign-version`: No node lists a member in a version that the member itself has not
    /// created.
    S3,
    /// `S4-two-contents`: Two records of one member with the same version have the same content.
    S4,
    /// `S5-self-accusation`: A node never says that it is suspect or failed itself.
    S5,
    /// `S6-weak-refutation`: A refutation has a higher version than the suspicion, and is sent as
    /// soon as the disk allows. The version never wraps around.
    S6,
    /// `S7-events`: Replaying the membership events that a node has emitted gives exactly that
    /// node's member list. The events come in a valid order.
    S7,
    /// `S8-cap`: Members, queues, streams and packets stay within their limits.
    S8,
    /// `S9-replay`: With encryption, forged, damaged and replayed packets have no effect.
    S9,
    /// `S10-panic`: No input causes a panic.
    S10,
    /// `S11-quorum`: No two bootstrap quorums (sets of initial Raft voters) share a voter, and no
    /// server forgets that it has promised to be a voter.
    S11,
    /// `S12-events-told`: A user event is delivered once to each process. The Lamport clock of the
    /// events never goes back.
    S12,
    /// `S13-foreign-service`: A catalog has only services that their owners have registered.
    S13,
    /// `S14-foreign-member`: No node lists a member of another cluster. Hosts that start as
    /// `foreign` form a second cluster.
    S14,
    /// `S15-servers-only`: A node that enforces signatures believes no client about who is a
    /// server, who leads, the bootstrap quorum or the gossip keys.
    S15,
    /// `S16-beyond-policy`: A node that enforces signatures shows a host only under its own name,
    /// with the services that it may announce, within its quota, and not after its eviction. No
    /// client makes another member leave.
    S16,
    /// `S17-service-lost`: With signatures, a service of a live member disappears or gets an older
    /// content only through that member, also while enforcement is turned on or off. A restarted
    /// node may drop it for a leave of that member until its first catalog sync ends.
    S17,
    /// `L1-join`: All members list a new member within 5 s of its join, at up to 20% packet loss.
    L1,
    /// `L2-detection`: No member lists a killed process as alive after 1 s, or a host without power
    /// after 6 s. If the cluster was already disturbed before the failure, the limit is 60 s.
    L2,
    /// `L3-merge`: 15 s after the last disturbance, every running node is alive in all lists that
    /// have it.
    L3,
    /// `L4-stays-failed`: Two nodes that have been undisturbed for 60 s do not list each other as
    /// failed, whatever happens to other nodes.
    L4,
    /// `L5-digest`: All members have the same list 5 s after the last change.
    L5,
    /// `L6-leave`: A member that left gracefully is not reported as failed.
    L6,
    /// `L7-catalog`: 5 s after the last change, every catalog has exactly the services that each
    /// live member has registered. The bound is 15 s with members of an older version, or with more
    /// than 10% packet loss.
    L7,
}

impl Invariant {
    /// The invariant's name in failures, file names and docs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::S1 => "S1-version-goes-down",
            Self::S2 => "S2-resurrection",
            Self::S3 => "S3-foreign-version",
            Self::S4 => "S4-two-contents",
            Self::S5 => "S5-self-accusation",
            Self::S6 => "S6-weak-refutation",
            Self::S7 => "S7-events",
            Self::S8 => "S8-cap",
            Self::S9 => "S9-replay",
            Self::S10 => "S10-panic",
            Self::S11 => "S11-quorum",
            Self::S12 => "S12-events-told",
            Self::S13 => "S13-foreign-service",
            Self::S14 => "S14-foreign-member",
            Self::S15 => "S15-servers-only",
            Self::S16 => "S16-beyond-policy",
            Self::S17 => "S17-service-lost",
            Self::L1 => "L1-join",
            Self::L2 => "L2-detection",
            Self::L3 => "L3-merge",
            Self::L4 => "L4-stays-failed",
            Self::L5 => "L5-digest",
            Self::L6 => "L6-leave",
            Self::L7 => "L7-catalog",
        }
    }
}

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant that was broken.
    pub invariant: Invariant,
    /// Details as text.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant.name(), self.message)
    }
}

fn broken<T>(invariant: Invariant, message: String) -> Result<T, Violation> {
    Err(Violation { invariant, message })
}

/// What a node knows about a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The number by which the simulator identifies the member.
    pub subject: u32,
    /// The version of the member's record.
    pub version: Version,
    /// A hash of its record.
    pub content: u64,
}

/// Kinds of membership events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// The member is new, or alive again.
    Alive,
    /// The member has changed its record, for example its metadata.
    Updated,
    /// The member is suspected of having failed.
    Suspected,
    /// The suspicion was refuted.
    SuspicionRefuted,
    /// The member was declared failed.
    Failed,
    /// The member has left the cluster.
    Left,
    /// The member was removed from the member list.
    Reaped,
}

/// What a node knows about one member. Kept to 16 bytes, because each pair of nodes needs one.
#[derive(Clone, Copy, Debug, Default)]
struct View {
    generation: u64,
    incarnation: u32,
    /// The member's state according to the node's events: alive, failed or left. `None`: unknown.
    told: Option<State>,
    /// The sequence number of the last check that found this member in the node's member list. An
    /// old number reveals that the member has vanished from that list.
    listed: u8,
}

impl View {
    const fn version(&self) -> Version {
        Version { generation: self.generation, incarnation: self.incarnation }
    }

    const fn set_version(&mut self, v: Version) {
        self.generation = v.generation;
        self.incarnation = v.incarnation;
    }
}

/// What the checker has recorded about the member list of one process.
#[derive(Clone, Debug, Default)]
struct Observer {
    itself: u32,
    views: Vec<View>,
    /// The version at which this process saw each member fail or leave. It is kept after reaping.
    gone: BTreeMap<u32, (Version, State)>,
    /// Whether the node has dropped events. Until its member list is next checked, the states that
    /// were derived from events are unreliable.
    lossy: bool,
    round: u8,
}

impl Observer {
    fn view(&mut self, subject: u32) -> &mut View {
        let i = subject as usize;
        if self.views.len() <= i {
            self.views.resize(i + 1, View::default());
        }
        &mut self.views[i]
    }

    fn checks_return(&mut self, seen: Seen) -> Result<(), Violation> {
        let Some((at, state)) = self.gone.get(&seen.subject).copied() else { return Ok(()) };
        let above = if state == State::Left {
            seen.version.generation > at.generation
        } else {
            seen.version > at
        };
        if above {
            self.gone.remove(&seen.subject);
            return Ok(());
        }
        broken(Invariant::S2, format!("alive at {} although it was {state} at {at}", seen.version))
    }

    fn checks_version(&mut self, seen: Seen) -> Result<(), Violation> {
        let view = self.view(seen.subject);
        if seen.version < view.version() {
            return broken(
                Invariant::S1,
                format!("the stored version goes from {} to {}", view.version(), seen.version),
            );
        }
        view.set_version(seen.version);
        Ok(())
    }

    fn marks_gone(&mut self, seen: Seen, state: State) {
        let entry = self.gone.entry(seen.subject).or_insert((seen.version, state));
        if seen.version >= entry.0 || state == State::Left {
            *entry = (seen.version.max(entry.0), state);
        }
    }
}

/// The history of a member.
#[derive(Clone, Debug, Default)]
struct Subject {
    /// The latest versions of the member's own record, each with a hash of it, oldest first.
    published: Vec<(Version, u64)>,
    /// An older backup was restored to its disk, so it may repeat versions.
    restored: bool,
    /// Set while the member's refutation of a suspicion waits for a disk write: the higher
    /// generation (restart counter) that it must publish once that is saved.
    owed: Option<u64>,
    /// The highest version that a forged packet has claimed for this member. Other nodes may hold
    /// this version, although the member never published it.
    forged: Option<Version>,
    /// The versions at which forged packets have said that this member has left.
    forged_leaves: Vec<Version>,
    /// Whether a backup was ever restored to the member's disk.
    was_restored: bool,
    /// Whether a dishonest program has the member's key, and signs records beside its agent.
    is_dishonest: bool,
}

impl Subject {
    /// Maximum length of `published`.
    const KEPT: usize = 256;

    fn highest(&self) -> Option<Version> {
        self.published.last().map(|p| p.0)
    }
}

/// Checks the safety invariants, from a history of what each member has published about itself and
/// what each process has reported about the others.
#[derive(Clone, Debug, Default)]
pub struct Checker {
    subjects: Vec<Subject>,
    observers: Vec<Observer>,
    /// Checks that servers agree on their bootstrap quorum (invariant S11).
    pub quorums: Quorums,
    /// Checks that user events are delivered at most once (invariant S12).
    pub events: Events,
    /// Whether member lists are checked only now and then, as in large clusters. A node may then
    /// report that a member left before the checker has seen that member in its list.
    rare_lists: bool,
    /// Number of members to reserve memory for.
    room: usize,
}

impl Checker {
    /// Creates a checker with memory for `room` members. Set `rare_lists` if member lists are only
    /// occasionally passed to [`Self::lists`]. The check of the order of events then tolerates a
    /// leave of a member that the checker has not seen yet.
    pub fn of(room: usize, rare_lists: bool) -> Self {
        Self { rare_lists, room, ..Self::default() }
    }

    /// Resets the records for host `observer`, on which a new process of member `itself` starts.
    pub fn starts(&mut self, observer: u32, itself: u32) {
        let i = observer as usize;
        if self.observers.len() <= i {
            self.observers.resize_with(i + 1, Observer::default);
        }
        let views = Vec::with_capacity(self.room);
        self.observers[i] = Observer { itself, views, ..Observer::default() };
        self.events.starts(observer);
    }

    /// Checks and remembers a record that a member has published about itself.
    ///
    /// # Errors
    ///
    /// Fails if the member's version goes down, even across restarts (S1), or if the member
    /// publishes two contents under one version (S4).
    pub fn publishes(&mut self, own: Seen) -> Result<(), Violation> {
        let subject = self.subject(own.subject);
        if let Some((version, content)) = subject.published.last().copied() {
            subject.restored &= own.version <= version;
            if subject.restored {
                return Ok(());
            }
            if own.version < version {
                return broken(
                    Invariant::S1,
                    format!("its own version goes from {version} to {}", own.version),
                );
            }
            if own.version == version {
                return if content == own.content {
                    Ok(())
                } else {
                    broken(Invariant::S4, format!("two own records at {version}"))
                };
            }
        }
        if subject.published.len() >= Subject::KEPT {
            subject.published.drain(..Subject::KEPT / 2);
        }
        subject.published.push((own.version, own.content));
        subject.owed = subject.owed.filter(|owed| own.version.generation < *owed);
        Ok(())
    }

    /// Checks the first member record that a new process publishes about itself.
    ///
    /// # Errors
    ///
    /// Fails if the version is not above those of the member's earlier processes (S1).
    pub fn begins(&mut self, own: Seen) -> Result<(), Violation> {
        match self.subject(own.subject).highest() {
            Some(v) if own.version <= v && !self.subject(own.subject).restored => broken(
                Invariant::S1,
                format!("started at {}, although {v} was published before", own.version),
            ),
            _ => self.publishes(own),
        }
    }

    /// Notes that the disk of member `subject` was restored from a backup, so that the member may
    /// repeat versions of its record.
    pub fn restored(&mut self, subject: u32, id: NodeId) {
        self.subject(subject).restored = true;
        self.subject(subject).was_restored = true;
        self.quorums.restored(id);
    }

    /// Notes that a forged packet has claimed `version` for member `subject`, so that other nodes
    /// are allowed to hold a version that the member never published.
    pub fn forged(&mut self, subject: u32, version: Version) {
        let known = &mut self.subject(subject).forged;
        *known = (*known).max(Some(version));
    }

    /// Notes that a forged packet has said that member `subject` has left at `version`.
    pub(crate) fn forged_leave(&mut self, subject: u32, version: Version) {
        self.subject(subject).forged_leaves.push(version);
    }

    /// Notes that the process on host `observer` begins to enforce signatures, and so drops the
    /// tombstones of forged leaves. Such a member never left, so it may return in the same version.
    pub(crate) fn begins_to_enforce(&mut self, observer: u32) {
        let Some(o) = self.observers.get_mut(observer as usize) else { return };
        o.gone.retain(|&member, (at, state)| {
            let subject = self.subjects.get(member as usize);
            let is_forged = subject.is_some_and(|subject| subject.forged_leaves.contains(at));
            !(*state == State::Left && is_forged)
        });
    }

    /// Whether the disk of member `subject` was ever restored from a backup.
    pub fn was_restored(&self, subject: u32) -> bool {
        self.subjects.get(subject as usize).is_some_and(|subject| subject.was_restored)
    }

    /// Notes that a dishonest program signs records of member `subject`, which the checker does not
    /// learn of. S3 and S4 then hold only for the other members.
    pub fn distrusts(&mut self, subject: u32) {
        self.subject(subject).is_dishonest = true;
    }

    /// Notes that the process on host `observer` has dropped a member for lack of a signature. The
    /// member has not left, so it may return in the same generation.
    pub fn expels(&mut self, observer: u32, subject: u32) {
        if let Some(o) = self.observers.get_mut(observer as usize) {
            o.gone.remove(&subject);
        }
    }

    fn subject(&mut self, i: u32) -> &mut Subject {
        let i = i as usize;
        if self.subjects.len() <= i {
            self.subjects.resize_with(i + 1, Subject::default);
        }
        &mut self.subjects[i]
    }

    /// Checks that a node's record of a member is no newer than what the member has published
    /// itself, and has the content that was published under that version.
    fn checks_origin(&mut self, seen: Seen) -> Result<(), Violation> {
        let subject = self.subject(seen.subject);
        if subject.is_dishonest {
            return Ok(());
        }
        match subject.highest().max(subject.forged) {
            Some(v) if seen.version <= v => {}
            highest => {
                let own = highest.map_or_else(|| "none".to_owned(), |v| v.to_string());
                return broken(
                    Invariant::S3,
                    format!("version {} is known, its own highest is {own}", seen.version),
                );
            }
        }
        let at = subject.published.binary_search_by_key(&seen.version, |p| p.0);
        match at.ok().map(|i| subject.published[i].1) {
            Some(content) if content != seen.content => {
                broken(Invariant::S4, format!("another record at {}", seen.version))
            }
            _ => Ok(()),
        }
    }

    /// Checks and remembers a membership event that the process on host `observer` has emitted.
    ///
    /// # Errors
    ///
    /// Fails if the event contradicts what the member has published (S3, S4), or what the observer
    /// has reported before (S1, S2, S7).
    pub fn tells(&mut self, observer: u32, told: Told, seen: Seen) -> Result<(), Violation> {
        self.checks_origin(seen)?;
        let Some(o) = self.observers.get_mut(observer as usize) else { return Ok(()) };
        if o.itself == seen.subject {
            return Ok(());
        }
        if matches!(told, Told::Alive | Told::Updated | Told::SuspicionRefuted) {
            o.checks_return(seen)?;
        }
        o.checks_version(seen)?;
        let lossy = o.lossy;
        let view = o.view(seen.subject);
        let silent = self.rare_lists && view.told.is_none();
        let (allowed, next) = match (told, view.told) {
            (Told::Alive, None | Some(State::Failed | State::Left)) => (true, Some(State::Alive)),
            (Told::Updated | Told::Suspected | Told::SuspicionRefuted, now) => {
                (now == Some(State::Alive), Some(State::Alive))
            }
            (Told::Failed, now) => (now == Some(State::Alive), Some(State::Failed)),
            // A failed member may still leave, through an operator's `force-leave`.
            (Told::Left, now) => {
                (silent || matches!(now, Some(State::Alive | State::Failed)), Some(State::Left))
            }
            // An unknown member may be reaped too: a node can learn of a dead member without an
            // event, and reap it before the checker sees the list.
            (Told::Reaped, now) => (now != Some(State::Alive), None),
            (Told::Alive, now) => (false, now),
        };
        if !allowed && !lossy {
            let before = view.told.map_or("unknown", word);
            return broken(Invariant::S7, format!("{told:?} of a member that was {before}"));
        }
        view.told = next;
        match told {
            Told::Failed => o.marks_gone(seen, State::Failed),
            Told::Left => o.marks_gone(seen, State::Left),
            Told::Reaped => o.view(seen.subject).set_version(Version::default()),
            _ => {}
        }
        Ok(())
    }

    /// Notes that the process on host `observer` has dropped membership events, so that its events
    /// need not match its member list until that list is next checked.
    pub fn loses_events(&mut self, observer: u32) {
        if let Some(o) = self.observers.get_mut(observer as usize) {
            o.lossy = true;
        }
    }

    /// Notes that the process on host `observer` has dropped tombstones to keep its limit. It may
    /// have forgotten that reaped members had failed, so old gossip is now allowed to revive them.
    pub fn drops_tombstones(&mut self, observer: u32) {
        if let Some(o) = self.observers.get_mut(observer as usize) {
            let listed = |m: u32| o.views.get(m as usize).is_some_and(|v| v.told.is_some());
            o.gone.retain(|&m, _| listed(m));
        }
    }

    /// Checks that member `subject` refutes a suspicion with a higher `version` of its record. If
    /// that raises its generation (restart counter), the refutation is due only after a disk write.
    ///
    /// # Errors
    ///
    /// Fails if the refutation does not raise the member's version (S6).
    pub fn refutes(&mut self, subject: u32, version: Version) -> Result<(), Violation> {
        let subject = self.subject(subject);
        match subject.highest() {
            Some(v) if version.generation > v.generation => {
                subject.owed = Some(version.generation);
                Ok(())
            }
            Some(v) if version <= v && !subject.restored => broken(
                Invariant::S6,
                format!("refuted with {version}, which does not exceed its own {v}"),
            ),
            _ => Ok(()),
        }
    }

    /// Called when member `subject` has saved `generation`, its restart counter, to disk.
    ///
    /// # Errors
    ///
    /// Fails if the member has not sent a refutation that was only waiting for this write (S6).
    pub fn written(&mut self, subject: u32, generation: u64) -> Result<(), Violation> {
        match self.subject(subject).owed {
            Some(owed) if generation >= owed => broken(
                Invariant::S6,
                format!("generation {owed} is on disk, but the refutation was not sent"),
            ),
            _ => Ok(()),
        }
    }

    /// Checks the complete member list of the process at `observer`.
    ///
    /// # Errors
    ///
    /// Fails if the list contradicts what members have published (S3, S4) or what the observer has
    /// reported before (S1, S2, S7), or if it exceeds a limit (S8).
    pub fn lists(
        &mut self,
        observer: u32,
        limits: &Limits,
        members: impl Iterator<Item = (Seen, State)>,
    ) -> Result<(), Violation> {
        let Some(o) = self.observers.get_mut(observer as usize) else { return Ok(()) };
        o.round = o.round.wrapping_add(1).max(1);
        let round = o.round;
        let lossy = std::mem::take(&mut o.lossy);
        let mut count = 0;
        for (seen, state) in members {
            count += 1;
            self.checks_origin(seen)?;
            let Some(o) = self.observers.get_mut(observer as usize) else { return Ok(()) };
            if state.is_live() {
                o.checks_return(seen)?;
            } else {
                o.marks_gone(seen, state);
            }
            let before = o.view(seen.subject).version();
            o.checks_version(seen)?;
            let view = o.view(seen.subject);
            view.listed = round;
            let held = if state.is_live() { State::Alive } else { state };
            // Allow two cases in which a dead member is in the list without a matching event: the
            // node first heard of the member when it had already failed or left, or the member had
            // left, and then restarted and failed before the node noticed.
            let later = seen.version.generation > before.generation;
            let again = view.told == Some(State::Left) && state == State::Failed && later;
            let hearsay = !state.is_live() && (view.told.is_none() || again);
            if view.told != Some(held) && !lossy && !hearsay {
                let told = view.told.map_or("unknown", word);
                return broken(
                    Invariant::S7,
                    format!("listed as {state} although the events say {told}"),
                );
            }
            view.told = Some(held);
        }
        if count > limits.members {
            return broken(
                Invariant::S8,
                format!("{count} members listed, the limit is {}", limits.members),
            );
        }
        self.checks_missing(observer, round, lossy)
    }

    fn checks_missing(&mut self, observer: u32, round: u8, lossy: bool) -> Result<(), Violation> {
        let Some(o) = self.observers.get_mut(observer as usize) else { return Ok(()) };
        for view in &mut o.views {
            if view.told.is_none() || view.listed == round {
                continue;
            }
            if !lossy {
                let told = view.told.map_or("unknown", word);
                return broken(
                    Invariant::S7,
                    format!("not listed, although the events say {told}"),
                );
            }
            view.told = None;
        }
        Ok(())
    }

    /// What the node on host `observer` knows of member `subject`: its generation (restart
    /// counter), and whether it has failed or left. `None` if the node does not know the member.
    pub fn known(&self, observer: u32, subject: u32) -> Option<(u64, bool)> {
        let view = self.observers.get(observer as usize)?.views.get(subject as usize)?;
        let gone = matches!(view.told, Some(State::Failed | State::Left));
        view.told.map(|_| (view.generation, gone))
    }

    /// The state of `subject` according to the events at `observer`.
    pub fn told(&self, observer: u32, subject: u32) -> Option<State> {
        self.observers.get(observer as usize)?.views.get(subject as usize)?.told
    }
}

const fn word(s: State) -> &'static str {
    match s {
        State::Alive | State::Suspect => "alive",
        State::Failed => "failed",
        State::Left => "left",
    }
}
