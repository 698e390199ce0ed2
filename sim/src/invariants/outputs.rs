//! Checks a node after each input, such as a packet or a timer: it stays within its limits, never
//! gossips that it has failed itself, and ignores forged packets if gossip is encrypted.

use quorate_core::{Label, Limits, NodeId, State, wire};

use super::{Invariant, Violation, broken};

/// Number of datagrams that a node may send after one input, on top of a full transmit queue.
pub const OUTPUTS_MAX: usize = 64;

/// Checks the number of datagrams that a node sent after one input, and the size of the largest.
///
/// # Errors
///
/// Fails if there are too many datagrams, or one is too large (S8).
pub fn outputs(limits: &Limits, datagrams: usize, largest: usize) -> Result<(), Violation> {
    if largest > limits.datagram_bytes {
        return broken(
            Invariant::S8,
            format!("a datagram of {largest} bytes, the limit is {}", limits.datagram_bytes),
        );
    }
    if datagrams > limits.transmits + OUTPUTS_MAX {
        return broken(Invariant::S8, format!("{datagrams} datagrams after one input"));
    }
    Ok(())
}

/// Checks how many `streams` a node tracks, and how many `claims` (gossip messages about members)
/// it has queued. `open` is the number of streams that its simulated kernel still has open.
///
/// # Errors
///
/// Fails if the node keeps a closed stream, or more streams or claims than its limits allow (S8).
pub fn held(limits: &Limits, streams: usize, open: usize, claims: usize) -> Result<(), Violation> {
    if streams > open {
        return broken(Invariant::S8, format!("{streams} streams kept, {open} are open"));
    }
    if streams > limits.streams {
        return broken(
            Invariant::S8,
            format!("{streams} streams kept, the limit is {}", limits.streams),
        );
    }
    if claims > limits.queued_claims {
        return broken(
            Invariant::S8,
            format!("{claims} claims queued, the limit is {}", limits.queued_claims),
        );
    }
    Ok(())
}

/// Checks that a packet in an encrypted run left its receiver `unchanged`, unless the packet is
/// `genuine`: really sent by a member, and delivered for the first time.
///
/// # Errors
///
/// Fails if a forged or replayed packet had an effect (S9).
pub fn encrypted(genuine: bool, unchanged: bool) -> Result<(), Violation> {
    if !genuine && !unchanged {
        return broken(Invariant::S9, "a forged or replayed packet had an effect".into());
    }
    Ok(())
}

/// Checks a datagram that the member `own` sends. It must not accuse itself.
///
/// # Errors
///
/// Fails if the member calls itself suspect or failed (invariant S5), or the datagram is unreadable
/// (invariant S8).
pub fn own_claims(
    label: &Label,
    ring: Option<&wire::Keyring>,
    own: NodeId,
    datagram: &[u8],
) -> Result<(), Violation> {
    let opened = match ring {
        None => wire::open_datagram(label, datagram).ok().map(<[u8]>::to_vec),
        Some(_) => wire::peek_datagram(ring, datagram),
    };
    let Some(body) = opened else {
        return broken(Invariant::S8, "members cannot read a datagram of their own".into());
    };
    // Decode only the member's claims about itself: decoding everything would take a seventh of the
    // run time.
    let is_own = |m: &(u8, &[u8])| m.0 == wire::CLAIM && wire::Packed::peek_id(m.1) == Some(own);
    let claims = wire::bodies(&body).flatten().filter(is_own);
    let decoded = claims.filter_map(|(tag, body)| wire::Message::decode(tag, body).ok());
    decoded.flatten().try_for_each(|m| own_message(own, &m))
}

/// Checks one message that the member `own` sends.
///
/// # Errors
///
/// Fails if the member calls itself suspect or failed (invariant S5), or a statement about a member
/// cannot be decoded (invariant S8).
pub(super) fn own_message(own: NodeId, m: &wire::Message) -> Result<(), Violation> {
    let said = |id: NodeId, state: State| {
        if id == own && matches!(state, State::Suspect | State::Failed) {
            let message = "it says that it is suspect or failed itself".to_owned();
            return broken(Invariant::S5, message);
        }
        Ok(())
    };
    match m {
        wire::Message::Claim(c) => said(c.id(), c.state()),
        wire::Message::Claims(all) => {
            all.bodies().try_for_each(|body| match body.and_then(wire::Packed::decode) {
                Ok(c) => said(c.id(), c.state()),
                Err(e) => broken(Invariant::S8, format!("a claim cannot be read: {e}")),
            })
        }
        wire::Message::Summaries(all) => all.items.iter().try_for_each(|i| said(i.id, i.state)),
        _ => Ok(()),
    }
}
