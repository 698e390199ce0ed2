//! The format bytes with which a snapshot begins. A server stops its store when it meets a newer
//! format.

/// The first snapshot format, which has keys, sessions and servers.
pub(super) const FORMAT: u8 = 1;
/// The snapshot format that adds the internal records, `State::own`.
pub(super) const WITH_OWN: u8 = 2;
/// The snapshot format that adds the deadlines of keys to [`WITH_OWN`].
pub(super) const WITH_EXPIRY: u8 = 3;
/// The snapshot format that adds `State::index_offset` to [`WITH_EXPIRY`].
pub(super) const WITH_OFFSET: u8 = 4;
/// The snapshot format once a minimum for fencing tokens is stored. It has the layout of
/// [`WITH_OFFSET`], but its new number stops servers older than the protocol version
/// [`FORWARDING`](crate::versions::FORWARDING), which would ignore that minimum.
pub(super) const WITH_NEW_RULES: u8 = 5;
