//! Internal records for locks: the anchors that tie sessions to hosts, and the floor of fencing
//! tokens.

use std::ops::{Bound, RangeBounds};

use quorate_core::NodeId;
use siphasher::sip::SipHasher13;

use super::{
    keys::{Op, Table, Verb},
    own::{ANCHORS, Key, LOCK_FLOOR},
    sessions::SessionId,
};

const MARK: u64 = 1 << 63;
const STAMP_BITS: u32 = 40;
const STAMP_MASK: u64 = (1 << STAMP_BITS) - 1;

/// Ties a session to the host and health checks that it was created on. It identifies the host that
/// had the session's node name, and holds the highest stamp of the checks. A stamp is a number that
/// rises whenever a check fails or is registered again.
///
/// No field can be added to a session's encoding. The leader therefore stores the anchor as a
/// separate record, which older servers keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor(u64);

impl Anchor {
    /// Ties a session to the agent with the node ID `host`, or to an external node if that is
    /// `None`. `stamp` is the highest of the numbers that rise whenever one of the session's checks
    /// fails or is registered again.
    pub fn new(host: Option<NodeId>, stamp: u64) -> Self {
        let hash = host.map_or(0, |id| SipHasher13::new().hash(id.as_bytes()));
        Self(MARK | hash << STAMP_BITS | stamp.min(STAMP_MASK))
    }

    /// Whether both anchors tie their sessions to the same host, judging by the hash of its node
    /// ID.
    pub const fn has_host_of(self, other: Self) -> bool {
        self.0 >> STAMP_BITS == other.0 >> STAMP_BITS
    }

    /// Each check has a stamp, a number that rises when it fails or is registered again. Returns
    /// the highest stamp that the session's checks had when it was tied to them.
    pub const fn stamp(self) -> u64 {
        self.0 & STAMP_MASK
    }

    pub(super) const fn to_bits(self) -> u64 {
        self.0
    }

    /// `None` if `bits` are not from [`Anchor::to_bits`]. Every anchor exceeds every index.
    pub(super) fn from_bits(bits: u64) -> Option<Self> {
        (bits >= MARK).then_some(Self(bits))
    }

    /// Reads the record that ties the session `id` to its host and checks. Sessions from older
    /// versions, imports and restores start without one.
    pub(crate) fn of(own: &Table, id: SessionId) -> Option<Self> {
        own.get(&format!("{ANCHORS}{id}")).map(|entry| Self(entry.flags))
    }

    pub(crate) fn write(self, id: SessionId) -> Op {
        Op { key: format!("{ANCHORS}{id}").into(), verb: Verb::Set("".into(), self.0) }
    }

    /// The key, the session ID and the modify index of the anchors for the session IDs in `ids`.
    pub(crate) fn range(
        own: &Table,
        ids: impl RangeBounds<SessionId>,
    ) -> impl Iterator<Item = (&Key, SessionId, u64)> {
        // IDs sort like their texts.
        let start: Bound<Key> = match ids.start_bound() {
            Bound::Unbounded => Bound::Included(ANCHORS.into()),
            bound => bound.map(|id| format!("{ANCHORS}{id}").into()),
        };
        let records = own.starting_at(start).take_while(|(key, _)| key.starts_with(ANCHORS));
        let anchors = records.filter_map(|(key, entry)| {
            let id: SessionId = key.strip_prefix(ANCHORS)?.parse().ok()?;
            Some((key, id, entry.modify_index))
        });
        anchors.take_while(move |(_, id, _)| ids.contains(id))
    }
}

/// The floor of fencing tokens: every lock acquisition gets a lock index above it.
pub(crate) fn floor(own: &Table) -> u64 {
    own.get(LOCK_FLOOR).map_or(0, |entry| entry.flags)
}

/// The operation that raises [`floor`] above all lock indexes of a lost Raft log. Only the clock
/// survives such a loss, so the floor becomes the time in microseconds since 1970. That grows
/// faster than any lock's index, and is still exact for programs that read JSON numbers as floats.
pub(crate) fn raise_floor(own: &Table, now_ms: u64) -> Op {
    let floor = floor(own).max(now_ms.saturating_mul(1000));
    Op { key: LOCK_FLOOR.into(), verb: Verb::Set("".into(), floor) }
}
