//! A claim without its record, for the repeats of signed gossip.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

use super::{MessageError, frame, strict};
use crate::{
    identity::{NodeId, Version},
    record::{Claim, Statement},
};

/// Stands for a [`Claim`] whose record the receiver probably has. A signed record is ten times as
/// large as this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Brief {
    /// The member.
    pub id: NodeId,
    /// The version of the member's record. Zero if the sender has none.
    pub version: Version,
    /// What is said about the member.
    pub statement: Statement,
}

impl Brief {
    /// The tag on the wire.
    pub const TAG: u8 = 44;

    /// The brief form of a claim.
    pub fn of(claim: &Claim) -> Self {
        Self { id: claim.id(), version: claim.version(), statement: claim.statement }
    }

    /// Decodes the body of a brief claim.
    ///
    /// # Errors
    /// Fails if `body` is not the canonical encoding of one.
    pub fn decode(body: &[u8]) -> Result<Self, MessageError> {
        strict::decode(body).ok_or(MessageError::Body(Self::TAG))
    }

    /// Appends the brief claim to a datagram.
    pub fn append(&self, out: &mut Vec<u8>) {
        frame::append_body(Self::TAG, |out| strict::encode(self, out), out);
    }
}
