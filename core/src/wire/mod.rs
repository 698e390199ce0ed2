//! The wire format: a frame of our own around postcard bodies.
//!
//! A datagram consists of `Q`, format version, mode, datacenter (length, bytes), checksum (4 bytes)
//! and messages: tag (1), length (2, little endian), body. A stream begins with the same head,
//! without the checksum, once in each direction. Then frames follow: length (4), checksum (4), tag
//! (1), body.
//!
//! In an encrypted datagram, key ID (4), boot ID (16) and counter (8) replace the checksum, and an
//! authentication tag (16) follows the messages. The head of an encrypted stream ends with the key
//! ID and 16 random bytes, and its frames end with an authentication tag instead of beginning with
//! a checksum.
//!
//! Unknown message tags are skipped, so that later versions can add message types. Decoding never
//! panics and never allocates for data that is not there. Every body has exactly one encoding (see
//! `strict`).

use alloc::vec::Vec;

mod brief;
mod claims;
mod encryption;
mod frame;
mod keys;
mod message;
mod seal;
pub(crate) mod strict;

pub use crate::cluster::{ClusterHello, ClusterStamp, Intent};
pub use brief::Brief;
pub use claims::{CLAIM, ClaimList, Packed, SharedClaims};
pub use encryption::{
    DecryptError, Encryptor, Key, KeyError, KeyId, Keyring, SALT_BYTES, Salt, StreamCipher,
    TAG_BYTES,
};
pub use frame::{
    CHECKSUM_BYTES, Envelope, FrameReader, HeadError, MAX_FRAME_BYTES, append_encrypted_frame,
    append_frame, append_message, begin_datagram, checksum, encrypted_stream_head, finish_datagram,
    open_datagram, peek_datagram, stream_head,
};
pub use keys::{KeyOp, KeyReply};
pub use message::{
    Ack, BootstrapReport, CatalogDigest, Cookie, Forgotten, Heartbeat, Hello, Leave, LeaveAck,
    Mark, Message, Mismatch, Nack, NackReason, NotMe, Ping, PlacedAck, ProbeRequest, Purpose,
    Reject, Sender, Summaries, Summary, TAGS, Tops, Want, Welcome,
};
pub use seal::Seal;
pub use strict::MessageError;

/// The messages of a datagram as (tag, body) pairs. The iterator ends after the first error.
pub fn bodies(mut rest: &[u8]) -> impl Iterator<Item = Result<(u8, &[u8]), MessageError>> {
    core::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let all = core::mem::take(&mut rest);
        let [tag, l0, l1, body @ ..] = all else { return Some(Err(MessageError::Truncated)) };
        let len = usize::from(u16::from_le_bytes([*l0, *l1]));
        let Some((body, after)) = body.split_at_checked(len) else {
            return Some(Err(MessageError::Truncated));
        };
        rest = after;
        Some(Ok((*tag, body)))
    })
}

/// The decoded messages of a datagram. Unknown tags give `None`. The iterator ends after the first
/// error.
pub fn messages(body: &[u8]) -> impl Iterator<Item = Result<Option<Message>, MessageError>> {
    let mut broken = false;
    bodies(body).map_while(move |b| {
        if broken {
            return None;
        }
        let m = b.and_then(|(tag, body)| Message::decode(tag, body));
        broken = m.is_err();
        Some(m)
    })
}

/// The tag of [`ClusterStamp`].
const CLUSTER_STAMP: u8 = 41;
/// The tags of the messages that may be sent without a `ClusterStamp`, which identifies the
/// sender's cluster: `Ack`, `PlacedAck`, `CatalogDigest` and `Heartbeat`.
const INERT: [u8; 4] = [2, 14, 36, 39];

/// Finds and decodes the message of a datagram that identifies the sender's cluster.
pub(crate) fn cluster_stamp(messages: &[u8]) -> Option<ClusterStamp> {
    let (_, body) = bodies(messages).map_while(Result::ok).find(|m| m.0 == CLUSTER_STAMP)?;
    strict::decode(body)
}

/// Whether a datagram must identify its sender's cluster with a `ClusterStamp`, because its
/// messages could affect an agent that does not know the sender. Most datagrams of an idle cluster
/// need not.
pub(crate) fn needs_stamp(messages: &[u8]) -> bool {
    bodies(messages).map_while(Result::ok).any(|(tag, _)| !INERT.contains(&tag))
}

/// The names of the messages in a datagram, for traces. Empty if it is not a valid datagram.
pub fn describe_datagram(ring: Option<&Keyring>, bytes: &[u8]) -> Vec<&'static str> {
    let body = frame::peek_datagram(ring, bytes).unwrap_or_default();
    messages(&body).map_while(Result::ok).map(|m| m.map_or("unknown", |m| m.name())).collect()
}

#[cfg(test)]
pub(crate) mod tests;
