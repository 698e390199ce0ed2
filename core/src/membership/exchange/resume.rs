//! Lets a restarted node fetch only the members that have changed while it was down.
//!
//! The saved member list may be weeks old, so it is a cache and not knowledge: the node neither
//! lists a saved member by itself, nor tells others of one. It begins a comparison (see
//! `difference`) with the bucket hashes of the saved list. A saved claim is confirmed if its bucket
//! is equal on the other side, or if that side lists the member with the same version and state.
//! The node learns the confirmed claims as if they had been sent, and asks for the other members.
//!
//! Invariant: afterwards the node has the versions and states that a complete list from the other
//! side would have given it. The other side sees an ordinary comparison, so it may be of any
//! release.

use alloc::{collections::BTreeSet, sync::Arc, vec::Vec};
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Exchange, Kind};
use crate::{
    bounded::BoundedVec,
    digest::{Digest, Fingerprint, bucket, is_set},
    identity::NodeId,
    membership::{
        Node,
        context::{Action, Context, Origin},
        members::Members,
        timers::Timer,
    },
    record::State,
    signed::PublicKey,
    stream::StreamId,
    wire::{Message, Mismatch, Packed, Summaries, Summary, Want},
};

/// Number of saved claims that are learned at a time. The node answers probes in between.
const CLAIMS_PER_STEP: usize = 512;
/// Time between two such steps.
const STEP_INTERVAL: Duration = Duration::from_millis(1);

/// A copy of the member list, to be kept on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberListCopy {
    /// The authority under which the signatures of all claims were verified, if any.
    authority: Option<PublicKey>,
    /// Sorted by ID.
    claims: Vec<SavedClaim>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedClaim {
    summary: Summary,
    /// See [`Packed::message`].
    message: Arc<[u8]>,
}

impl Node {
    /// A snapshot of the member list to save on disk. It shares the encoded claims instead of
    /// copying them. Suspects are left out, because a comparison cannot tell whether a suspicion
    /// has ended.
    pub fn member_list_copy(&self) -> MemberListCopy {
        let authority = self.cx.enforced().map(|verifier| verifier.authority);
        let is_kept = |claim: &&Arc<Packed>| {
            claim.state() != State::Suspect && authority.is_none_or(|key| claim.is_authentic(&key))
        };
        let save = |claim: &Arc<Packed>| SavedClaim {
            summary: Summary { id: claim.id(), version: claim.version(), state: claim.state() },
            message: Arc::clone(claim.message()),
        };
        let claims = self.members.iter().map(|m| &m.claim).filter(is_kept).map(save).collect();
        MemberListCopy { authority, claims }
    }

    /// Gives the node the member list that an earlier run has saved, so that a saved server needs
    /// to send only what has changed. Call it before the first [`Node::handle_persisted`].
    pub fn restore_member_list(&mut self, mut copy: MemberListCopy) {
        copy.claims.retain(|saved| saved.summary.id != self.members.my_id());
        self.cx.saved_list = (!copy.claims.is_empty()).then_some(copy);
    }
}

/// The state of a comparison with the saved member list.
#[derive(Debug)]
pub(super) struct Resumption {
    saved: MemberListCopy,
    /// The buckets that differ, one bit each.
    differing: [u64; 4],
    /// The saved members in those buckets that the other side has listed unchanged.
    unchanged: BTreeSet<NodeId>,
    wanted: Vec<NodeId>,
    /// Whether the other side has listed all its members in the differing buckets.
    pub(super) is_compared: bool,
}

impl Resumption {
    pub(super) const fn new(saved: MemberListCopy) -> Self {
        Self {
            saved,
            // Nothing is confirmed until the other side says so.
            differing: [u64::MAX; 4],
            unchanged: BTreeSet::new(),
            wanted: Vec::new(),
            is_compared: false,
        }
    }

    /// The bucket hashes of the saved members and this node.
    pub(super) fn buckets(&self, members: &Members) -> Message {
        let mut digest = Digest::default();
        digest.add(members.my_claim().fingerprint());
        for SavedClaim { summary, .. } in &self.saved.claims {
            digest.add(Fingerprint::new(summary.id, summary.version, summary.state));
        }
        Message::Buckets(BoundedVec::truncated(digest.buckets().to_vec()))
    }

    pub(super) const fn on_mismatch(&mut self, m: &Mismatch) {
        self.differing = m.bits;
    }

    /// Compares the other side's members with the saved ones. After the last of them, begins to
    /// learn the confirmed claims.
    pub(super) fn on_summaries(&mut self, cx: &mut Context, id: StreamId, theirs: &Summaries) {
        let saved = &self.saved.claims;
        for summary in theirs.items.iter() {
            let place = saved.binary_search_by_key(&summary.id, |claim| claim.summary.id);
            if place.is_ok_and(|place| saved[place].summary == *summary) {
                self.unchanged.insert(summary.id);
            } else {
                self.wanted.push(summary.id);
            }
        }
        self.is_compared = theirs.last;
        if self.is_compared {
            cx.timers.set(Timer::Resume(id), cx.now);
        }
    }

    /// Whether so many members have changed that the node should join like a new one. After a
    /// restart of most agents, only joins spare a server from sending its list to all of them.
    pub(super) const fn is_outdated(&self) -> bool {
        // This node itself is among the wanted members.
        self.wanted.len() > 1 + self.saved.claims.len() / 2
    }

    /// Learns the confirmed claims among the next saved ones.
    fn learn_some(&mut self, cx: &mut Context, members: &mut Members) {
        let claims = &mut self.saved.claims;
        let some = claims.split_off(claims.len().saturating_sub(CLAIMS_PER_STEP));
        for SavedClaim { summary, message } in some {
            let is_in_equal_bucket = !is_set(&self.differing, bucket(summary.id));
            if !is_in_equal_bucket && !self.unchanged.contains(&summary.id) {
                continue;
            }
            let Ok(claim) = members.decode(Packed::body_of(&message)) else {
                self.wanted.push(summary.id);
                continue;
            };
            // This spares only the signatures. Learning the claim still checks for a revocation.
            if let Some(authority) = &self.saved.authority {
                claim.set_authentic(authority);
            }
            cx.act(Action::Learn(claim, Origin::Stream { spread: false }));
        }
    }
}

impl Exchange {
    /// Learns the next confirmed claims. After the last ones, asks for the changed members.
    pub(crate) fn on_resume_timer(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        id: StreamId,
    ) {
        let Some(s) = self.sessions.get_mut(&id) else { return };
        s.on_long_list(cx, id, self.storm.has_list);
        let Kind::Resumed(resumption) = &mut s.kind else { return };
        resumption.learn_some(cx, members);
        if !resumption.saved.claims.is_empty() {
            return cx.timers.set(Timer::Resume(id), cx.now + STEP_INTERVAL);
        }
        let wants = BoundedVec::parts(&resumption.wanted).map(|ids| Message::Want(Want { ids }));
        let say: Vec<Message> = wants.chain([Message::Done(())]).collect();
        cx.say(id, &say);
    }
}
