//! The seal with which a server signs the next message of a datagram or a stream.
//!
//! A seal has a tag of its own, so an agent that does not know seals skips it, and reads the
//! message as before. Every member can record a sealed message and send it again. The message or
//! the seal's note must therefore say for whom and for how long it holds, unless it stays true.

use alloc::vec::Vec;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha512_256};

use super::{Message, MessageError, StreamCipher, frame, strict};
use crate::{
    bounded::BoundedBytes,
    signed::{PublicKey, Purpose, SecretKey, Signature},
};

/// The authority's signature of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// Bytes that are signed together with the message. Their meaning depends on the message.
    pub note: BoundedBytes<{ Seal::MAX_NOTE }>,
    /// The signature of the note and the message.
    pub signature: Signature,
}

impl Seal {
    /// The tag on the wire.
    pub const TAG: u8 = 43;
    /// Maximum size of a note in bytes.
    pub const MAX_NOTE: usize = 65_536;

    /// Seals a message. `None` if the note is too long.
    pub fn new(authority: &SecretKey, message: &Message, note: Vec<u8>) -> Option<Self> {
        let note = BoundedBytes::new(note).ok()?;
        let signature = authority.sign(Purpose::Seal, &authority.public(), &hash(&note, message));
        Some(Self { note, signature })
    }

    /// Whether the authority has made this seal for this message.
    pub fn is_valid(&self, authority: &PublicKey, message: &Message) -> bool {
        authority.verifies(Purpose::Seal, authority, &hash(&self.note, message), &self.signature)
    }

    /// Decodes the body of a seal.
    ///
    /// # Errors
    /// Fails if `body` is not the canonical encoding of a seal.
    pub fn decode(body: &[u8]) -> Result<Self, MessageError> {
        strict::decode(body).ok_or(MessageError::Body(Self::TAG))
    }

    /// Appends the seal to a datagram.
    pub fn append(&self, out: &mut Vec<u8>) {
        frame::append_body(Self::TAG, |out| strict::encode(self, out), out);
    }

    /// Appends the seal to a stream, which is encrypted if it has a cipher.
    pub fn append_frame(&self, cipher: Option<&mut StreamCipher>, out: &mut Vec<u8>) {
        let body = |out: &mut Vec<u8>| strict::encode(self, out);
        match cipher {
            Some(cipher) => frame::append_encrypted(Self::TAG, body, cipher, out),
            None => frame::append_plain(Self::TAG, body, out),
        }
    }
}

fn hash(note: &BoundedBytes<{ Seal::MAX_NOTE }>, message: &Message) -> [u8; 32] {
    let mut bytes = strict::to_vec(&(note, message.tag()));
    message.encode_body(&mut bytes);
    Sha512_256::digest(bytes).into()
}
