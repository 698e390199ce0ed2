//! What all parts of a node use to seal messages, to check seals, and to note refusals.

use alloc::vec::Vec;

use super::context::Context;
use crate::{
    identity::{Name, NodeId},
    signed::{Reason, Refusal, SecretKey, Subject, Verifier},
    stream::StreamId,
    wire::{Message, Seal},
};

impl Context {
    /// The verifier, if this node refuses what lacks a valid signature.
    pub(crate) fn enforced(&self) -> Option<&Verifier> {
        self.verifier.as_ref().filter(|verifier| verifier.is_enforced)
    }

    /// The authority's key, if this node is a server that signs.
    pub(crate) fn authority_secret(&self) -> Option<&SecretKey> {
        self.signer.as_ref()?.authority_secret.as_ref()
    }

    /// Seals a message, if this node is a server that signs.
    pub(crate) fn make_seal(&self, message: &Message, note: Vec<u8>) -> Option<Seal> {
        Seal::new(self.authority_secret()?, message, note)
    }

    /// Sends a message on a stream, with a seal if this node is a server that signs.
    pub(crate) fn say_sealed(&mut self, id: StreamId, message: &Message, note: Vec<u8>) {
        let seal = self.make_seal(message, note);
        self.say_with_seals(id, [(seal, message)]);
    }

    /// The seal of the message that is being handled, if a server has made it. Each call verifies
    /// the signature.
    pub(crate) fn valid_seal(&self, message: &Message) -> Option<&Seal> {
        let authority = &self.verifier.as_ref()?.authority;
        self.seal.as_ref().filter(|seal| seal.is_valid(authority, message))
    }

    /// The note of [`Self::valid_seal`].
    pub(crate) fn sealed_note(&self, message: &Message) -> Option<&[u8]> {
        self.valid_seal(message).map(|seal| &*seal.note)
    }

    /// Notes that a statement in the name of this member was refused.
    pub(crate) fn refuse(
        &mut self,
        node: Option<NodeId>,
        name: Option<&Name>,
        subject: Subject,
        reason: Reason,
    ) {
        let name = name.cloned();
        let from = self.sender;
        self.refusals.add(Refusal { node, name, from, subject, reason, count: 1, at: self.now });
    }
}
