//! This node's own record and its version. A version consists of a generation, which is saved on
//! disk and rises with each start, and SWIM's incarnation number within that generation.
//!
//! Only this node raises its version (invariant S3). A refutation has a higher version than the
//! claim that it refutes (invariant S6). A generation is on disk before a packet carries it.

use alloc::sync::Arc;
use core::{net::SocketAddr, time::Duration};

use super::Members;
use crate::{
    durable::PersistToken,
    event::Event,
    identity::Version,
    membership::context::{Action, Context},
    merge::{LARGEST_STEP, Order, compare, is_refutable},
    record::{Claim, Record, State, Statement},
    signed::member::fitting_tags,
    stats::Counter,
    time::Instant,
    wire::Packed,
};

/// After a long pause, [`Own::raise`] raises the incarnation in case this node is suspected. It
/// does so only if the last refutation or raise is at least this long ago.
const RAISE_AGAIN: Duration = Duration::from_secs(30);

/// What this node needs to choose the versions of its own record and to refute claims about itself.
#[derive(Debug, Default)]
pub(crate) struct Own {
    /// The disk write that saves a new generation (the major part of this node's version), and that
    /// generation. It must not be used until the write has finished.
    pending: Option<(PersistToken, u64)>,
    /// When this node last raised its incarnation to show that it is alive.
    last_raise: Option<Instant>,
    /// Whether this node has set its `Record::name_epoch`, which ranks members with the same name.
    /// It does so after its first exchange of member lists.
    has_name_epoch: bool,
    /// The `Record::name_epoch` of an earlier run of this node, learned from gossip about that run.
    earlier_name_epoch: Option<u32>,
    /// The agent at another address that was last seen with this node's ID.
    other: Option<Other>,
}

/// An earlier run of this node at another address, or a copy of its data directory.
#[derive(Debug)]
struct Other {
    addr: SocketAddr,
    /// The generation (major part of the version) with which this node overrode the other agent's
    /// record. If that agent still runs, it responds with a higher one.
    begun: u64,
    /// Whether the conflict was reported.
    reported: bool,
}

impl Own {
    /// Handles gossip about this node itself, and refutes it if it is wrong. Returns whether the
    /// sender is out of date and should be sent this node's current record.
    pub(crate) fn learn(&mut self, cx: &mut Context, members: &mut Members, claim: &Claim) -> bool {
        if !cx.is_running() {
            return false;
        }
        let me = members.me();
        let mine = me.version;
        let theirs = claim.version();
        if !is_refutable(mine, theirs) {
            cx.count(Counter::ImplausibleClaim);
            return false;
        }
        if theirs.generation != mine.generation && claim.record.name == me.name {
            self.earlier_name_epoch = Some(claim.record.name_epoch);
        }
        if claim.record.addr != me.addr && claim.is_live() && theirs >= mine {
            self.replace(cx, members, claim);
            return false;
        }
        if theirs.generation > mine.generation {
            // The claim is ahead of this node's own start counter (generation), so it is forged or
            // the disk was restored from a backup. Only a still higher generation overrides it.
            self.new_generation(cx, theirs.generation);
            return false;
        }
        if compare((mine, State::Alive), claim.rank()) != Order::Newer {
            return theirs < mine;
        }
        self.refute(cx, members, claim);
        true
    }

    /// Handles gossip that this node's ID is alive at another address, by overriding it with a
    /// higher generation (the major part of the version). That is enough if the gossip is about an
    /// earlier run of this node. A running clone answers with a still higher generation. This node
    /// then gives up the ID, so that the two do not override each other forever.
    fn replace(&mut self, cx: &mut Context, members: &Members, claim: &Claim) {
        let theirs = claim.version().generation;
        let addr = claim.record.addr;
        // A third member has said that the agent at `addr` had the ID first. This node is the copy,
        // and does not compete.
        if cx.id_holder == Some(addr) {
            return;
        }
        if let Some(o) = self.other.as_mut().filter(|o| o.addr == addr) {
            let wins = theirs == o.begun && members.me().addr < addr;
            if theirs >= o.begun && !wins {
                if !core::mem::replace(&mut o.reported, true) {
                    let holder = Arc::clone(&claim.record);
                    let other = Arc::clone(members.me());
                    cx.event(Event::NameConflict { holder, other });
                }
                return;
            }
        }
        let begun = self.new_generation(cx, theirs).generation;
        self.other = Some(Other { addr, begun, reported: false });
    }

    fn refute(&mut self, cx: &mut Context, members: &mut Members, claim: &Claim) {
        let mine = members.me().version;
        let theirs = claim.version();
        // A higher incarnation cannot override `Left`, and members that missed the claim would
        // reject a very large jump. In both cases, raise the generation (the major part of the
        // version) instead, as a restart does.
        let step = theirs.incarnation.saturating_sub(mine.incarnation);
        let needs_generation = claim.state() == State::Left || step >= LARGEST_STEP.incarnation;
        let highest = theirs.incarnation.max(mine.incarnation);
        let next = if needs_generation { None } else { highest.checked_add(1) };
        if next.is_none() && self.pending.is_some() {
            // A new generation is already being written to disk, and will refute the claim.
            return;
        }
        cx.count(Counter::Refutations);
        let version = match next {
            Some(incarnation) => {
                self.raise_to(cx, members, incarnation);
                members.me().version
            }
            None => self.new_generation(cx, mine.generation),
        };
        let by = claim.statement.by().unwrap_or_else(|| members.my_id());
        cx.event(Event::Refuted { by, version });
    }

    /// Raises the incarnation after a long pause, to refute suspicions that this node has not heard
    /// of yet. It is skipped soon after another refutation, because the others then treat this node
    /// as slow and wait longer.
    pub(crate) fn raise(&mut self, cx: &mut Context, members: &mut Members) {
        if self.last_raise.is_none_or(|at| cx.now.since(at) >= RAISE_AGAIN)
            && let Some(next) = members.me().version.incarnation.checked_add(1)
        {
            self.raise_to(cx, members, next);
        }
    }

    fn raise_to(&mut self, cx: &mut Context, members: &mut Members, incarnation: u32) {
        let generation = members.me().version.generation;
        self.last_raise = Some(cx.now);
        publish(cx, members, Version { generation, incarnation });
    }

    /// Publishes tags, metadata and address if they changed. A node that is still starting does so
    /// later.
    pub(crate) fn publish_changes(&mut self, cx: &mut Context, members: &mut Members) {
        let me = members.me();
        let c = &cx.config;
        let tags = if cx.signer.is_some() { fitting_tags(&c.tags) } else { c.tags.clone() };
        let same = (&me.tags, &me.meta, me.addr) == (&tags, &c.meta, c.addr);
        if !same && cx.is_running() {
            self.publish_next(cx, members);
        }
    }

    /// Publishes this node's record at the next version.
    pub(crate) fn publish_next(&mut self, cx: &mut Context, members: &mut Members) {
        let Version { generation, incarnation } = members.me().version;
        match incarnation.checked_add(1) {
            Some(incarnation) => publish(cx, members, Version { generation, incarnation }),
            None => drop(self.new_generation(cx, generation)),
        }
    }

    /// Sets the name epoch, which ranks members with the same name. This happens after the first
    /// exchange, when the node knows who had its name before.
    pub(crate) fn settle_name_epoch(&mut self, cx: &mut Context, members: &mut Members) {
        if self.has_name_epoch || !cx.is_running() {
            return;
        }
        self.has_name_epoch = true;
        let me = members.me();
        let others = members.named(&me.name).map(|m| m.claim.record.name_epoch);
        let epoch = others.max().map_or(0, |highest| highest.saturating_add(1));
        let epoch = self.earlier_name_epoch.unwrap_or(epoch);
        if epoch != me.name_epoch {
            let record = Record { name_epoch: epoch, ..Record::clone(me) };
            members.me = alive(cx, record);
            self.publish_next(cx, members);
        }
    }

    /// Chooses a generation (the major part of this node's version) that exceeds `above` and all
    /// earlier ones, and has it saved. It is published only once it is on disk.
    pub(crate) fn new_generation(&mut self, cx: &mut Context, above: u64) -> Version {
        if let Some((_, generation)) = self.pending.filter(|p| p.1 > above) {
            return Version { generation, incarnation: 0 };
        }
        // The generation cannot saturate in practice: `Config::check` and `is_refutable` reject
        // values near the maximum.
        let generation = cx.durable.generation.max(above).saturating_add(1);
        cx.durable.generation = generation;
        self.pending = Some((cx.persist(), generation));
        Version { generation, incarnation: 0 }
    }

    /// Returns the first version of the pending generation, if the write with `token` has put that
    /// generation on disk.
    pub(crate) fn persisted(&mut self, token: PersistToken) -> Option<Version> {
        let (_, generation) = self.pending.take_if(|p| p.0 <= token)?;
        Some(Version { generation, incarnation: 0 })
    }
}

/// Encodes a claim of this node about itself, and signs it if the node can.
fn signed(cx: &Context, claim: Claim) -> Arc<Packed> {
    let Some(signer) = &cx.signer else { return Packed::new(claim) };
    let claim = Packed::new(signer.sign_claim(&claim));
    claim.set_authentic(&signer.authority);
    claim
}

fn alive(cx: &Context, record: Record) -> Arc<Packed> {
    signed(cx, Claim { record: Arc::new(record), statement: Statement::Alive })
}

/// Publishes this node's record at a new version, with the current tags, metadata and address.
pub(crate) fn publish(cx: &mut Context, members: &mut Members, version: Version) {
    let tags = cx.config.tags.clone();
    let meta = cx.config.meta.clone();
    let record =
        Record { version, tags, meta, addr: cx.config.addr, ..Record::clone(members.me()) };
    members.set_me(alive(cx, record));
    cx.act(Action::Spread(Arc::clone(&members.me)));
}

/// Announces that this node leaves.
pub(crate) fn publish_leave(cx: &mut Context, members: &mut Members) {
    let by = members.my_id();
    let record = Arc::clone(members.me());
    let statement = Statement::Left { by, prune: false };
    members.set_me(signed(cx, Claim { record, statement }));
    cx.act(Action::Spread(Arc::clone(&members.me)));
}
