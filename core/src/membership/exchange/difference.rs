//! The differences between two member lists. Both sides compare 256 bucket hashes, then the
//! versions in differing buckets, then exchange the missing records. So the cost depends on the
//! difference, not on the size of the cluster.
//!
//! ```text
//! opener                            other side
//! Hello, Buckets                ->
//!                               <-  Welcome, Mismatch, Forgotten, Summaries...
//! Claims, Forgotten, Want, Done ->
//!                               <-  Claims, Done
//! ```

use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};
use core::time::Duration;

use crate::{
    bounded::BoundedVec,
    digest::is_set,
    identity::NodeId,
    membership::context::{Action, Context, Reason},
    membership::members::Members,
    merge::{Order, compare, stays_removed},
    record::{Record, State},
    wire::{ClaimList, Forgotten, Message, Mismatch, Packed, Summaries, Summary, Want},
};

/// How long a member must have been failed before an enforcing node reaps it on a client's word.
const MIN_ABSENCE: Duration = Duration::from_secs(600);

/// Number of members that the other side may list, even if this node has room for fewer.
const MAX_SUMMARIES: usize = 1 << 20;

/// The state of a comparison, on the side that has opened the stream.
#[derive(Debug, Default)]
pub(crate) struct Difference {
    /// The buckets that differ, one bit each.
    buckets: [u64; 4],
    /// The members in the differing buckets that the other side knows.
    known_there: BTreeSet<NodeId>,
    wanted: Vec<NodeId>,
    offered: Vec<Arc<Packed>>,
    forgotten: Vec<Summary>,
}

/// The message that starts a comparison: the 256 bucket hashes of this node's member list.
pub(crate) fn buckets(members: &Members) -> Message {
    Message::Buckets(BoundedVec::truncated(members.digest().buckets().to_vec()))
}

/// Packs member list entries (claims) into as few messages as possible.
pub(crate) fn claims<'a>(
    all: impl IntoIterator<Item = &'a Arc<Packed>>,
) -> impl Iterator<Item = Message> {
    ClaimList::pack(all.into_iter().map(|p| &**p)).into_iter().map(Message::Claims)
}

fn forgotten(all: &[Summary]) -> impl Iterator<Item = Message> {
    BoundedVec::parts(all).map(|items| Message::Forgotten(Forgotten { items }))
}

/// Answers the other side's bucket hashes: says which buckets differ, and lists the versions of
/// this node's members in them.
pub(crate) fn answer_buckets(members: &Members, theirs: &[u64]) -> Vec<Message> {
    let bits = members.digest().differing(theirs);
    let summary = |c: &Arc<Packed>| {
        let differs = is_set(&bits, c.fingerprint().bucket());
        if !differs {
            return None;
        }
        Some(Summary { id: c.id(), version: c.version(), state: c.state() })
    };
    let removed: Vec<Summary> = members.tombstones().filter_map(summary).collect();
    let here: Vec<Summary> = members.claims().filter_map(summary).collect();
    let summaries = |(items, last)| Message::Summaries(Summaries { items, last });
    let mut say = alloc::vec![Message::Mismatch(Mismatch { bits })];
    say.extend(forgotten(&removed));
    say.extend(BoundedVec::parts_with_last(&here).map(summaries));
    say
}

pub(crate) fn answer_want(members: &Members, w: &Want) -> Vec<Message> {
    claims(w.ids.iter().filter_map(|id| members.claim(*id))).collect()
}

/// Decides what to do about members that the other side has removed from its list. Failed and left
/// ones are removed here too, or the digests would differ forever. One that counts as alive here is
/// probed, because the members that have removed it will not report its failure again.
///
/// A failed member may only be cut off, and its services may still be in DNS. An enforcing node
/// therefore removes it early only if a server has sealed the message, or if it was replaced.
pub(crate) fn on_forgotten(
    cx: &Context,
    members: &Members,
    f: &Forgotten,
    is_sealed: bool,
) -> Vec<Action> {
    let is_believed = is_sealed || cx.enforced().is_none();
    let action = |s: &Summary| {
        let m =
            members.get(s.id).filter(|m| stays_removed((s.version, s.state), m.claim.rank()))?;
        let may_return = m.state() == State::Failed && cx.now.since(m.since) < MIN_ABSENCE;
        if !is_believed && may_return && !is_replaced(members, &m.claim.record) {
            return None;
        }
        Some(if m.is_live() { Action::Probe(s.id, Reason::Doubt) } else { Action::Remove(s.id) })
    };
    f.items.iter().filter_map(action).collect()
}

/// Whether this node or another member, which needs a credential for that, has taken a member's
/// name.
fn is_replaced(members: &Members, old: &Record) -> bool {
    members.me().name.eq_ignore_case(&old.name)
        || members.named(&old.name).any(|m| m.claim.id() != old.id)
}

impl Difference {
    /// Whether the other side has listed more members than any cluster has.
    pub(crate) fn is_too_long(&self, cx: &Context) -> bool {
        self.known_there.len() > MAX_SUMMARIES.max(cx.config.limits.members)
    }

    pub(crate) const fn on_mismatch(&mut self, m: &Mismatch) {
        self.buckets = m.bits;
    }

    /// Compares the other side's member versions with this node's. After the last `Summaries`
    /// message, returns the reply: the claims that the other side lacks, and requests for those
    /// that this node lacks.
    pub(crate) fn on_summaries(&mut self, members: &Members, s: &Summaries) -> Vec<Message> {
        s.items.iter().for_each(|i| self.compare(members, i));
        if !s.last {
            return Vec::new();
        }
        let differs = |c: &&Arc<Packed>| is_set(&self.buckets, c.fingerprint().bucket());
        let missing = members.claims().filter(differs);
        let missing = missing.filter(|c| !self.known_there.contains(&c.id())).map(Arc::clone);
        self.offered.extend(missing);
        let mut say: Vec<Message> =
            claims(&self.offered).chain(forgotten(&self.forgotten)).collect();
        say.extend(BoundedVec::parts(&self.wanted).map(|ids| Message::Want(Want { ids })));
        say.push(Message::Done(()));
        *self = Self::default();
        say
    }

    fn compare(&mut self, members: &Members, s: &Summary) {
        // Each repetition of a member would add its whole record to the reply.
        if !self.known_there.insert(s.id) {
            return;
        }
        let theirs = (s.version, s.state);
        match (members.claim(s.id), members.tombstone(s.id)) {
            (Some(c), _) => match compare(c.rank(), theirs) {
                Order::Newer => self.wanted.push(s.id),
                Order::Older => self.offered.push(Arc::clone(c)),
                Order::Same => {}
            },
            (None, Some((version, state))) if stays_removed((version, state), theirs) => {
                self.forgotten.push(Summary { id: s.id, version, state });
                // A signed leave convinces a node that does not take this node's word.
                let is_signed_leave =
                    |c: &&Arc<Packed>| state == State::Left && c.proof().is_some();
                self.offered.extend(members.last_claim(s.id).filter(is_signed_leave).cloned());
            }
            (None, _) => self.wanted.push(s.id),
        }
    }
}
