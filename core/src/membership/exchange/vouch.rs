//! What an enforcing server vouches for in an exchange of member lists.
//!
//! A new agent would need two verifications for each member. A server has made those already, so it
//! seals each part of its list, and the agent verifies only the seal. That the signatures in a part
//! are valid stays true, so a replay does no harm. The agent still checks for revocations.

use alloc::vec::Vec;

use crate::{
    membership::{context::Context, members::Members},
    stream::StreamId,
    wire::{Message, Packed, Seal},
};

/// The seal for a message of an exchange, if this node can vouch for it.
pub(crate) fn seal(cx: &Context, members: &Members, message: &Message) -> Option<Seal> {
    cx.enforced()?;
    let authority = cx.authority_secret()?.public();
    let is_verified = |body: &[u8]| {
        let stored = Packed::peek_id(body).and_then(|id| members.claim(id));
        stored.is_some_and(|claim| claim.body() == body && claim.is_authentic(&authority))
    };
    let can_vouch = match message {
        Message::Claims(list) => list.bodies().all(|body| body.is_ok_and(is_verified)),
        Message::Forgotten(_) => true,
        _ => false,
    };
    if can_vouch { cx.make_seal(message, Vec::new()) } else { None }
}

/// Sends messages of an exchange, and seals those that this node can vouch for.
pub(super) fn say(cx: &mut Context, members: &Members, id: StreamId, messages: &[Message]) {
    let sealed: Vec<_> = messages.iter().map(|m| (seal(cx, members, m), m)).collect();
    cx.say_with_seals(id, sealed);
}
