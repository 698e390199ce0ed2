//! Ed25519 keys and signatures (RFC 8032), separated by purpose and by cluster.

use alloc::{sync::Arc, vec::Vec};
use core::fmt;
use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};
use serde::{Deserialize, Serialize};

/// What a signature is for. A signature for one purpose is invalid for every other. The numbers are
/// part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// The authority issues a host's credential.
    Credential = 1,
    /// A member publishes a version of its record.
    Member = 2,
    /// A member leaves, or the authority forces it to.
    Leave = 3,
    /// The authority marks a gossip message as a server's.
    Seal = 4,
    /// A member publishes its services and checks.
    Records = 5,
    /// The authority allows a host a service beyond its credential.
    Grant = 6,
    /// The authority writes a catalog record that belongs to no member.
    Shared = 7,
    /// The authority asks an agent for its diagnostic report.
    Report = 8,
    /// The authority tells a later Raft log which tokens stand behind a host's grants.
    Receipt = 9,
    /// The holder of an ACL token asks an agent for its metrics.
    Scrape = 10,
}

/// The bytes that a signature covers. The authority's key stands for the cluster.
fn signed_bytes(purpose: Purpose, authority: &PublicKey, message: &[u8]) -> Vec<u8> {
    [b"quorate signature", &[purpose as u8][..], &authority.0, message].concat()
}

/// The secret key of a host or of the authority.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(Arc<SigningKey>);

impl SecretKey {
    /// The key that follows from 32 secret, random bytes.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(Arc::new(SigningKey::from_bytes(&seed)))
    }

    /// The secret bytes, for storage.
    pub fn seed(&self) -> [u8; 32] {
        self.0.to_bytes()
    }

    /// The key that verifies this key's signatures.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.verifying_key().to_bytes())
    }

    /// Signs a message for one purpose, in the cluster of `authority`.
    pub fn sign(&self, purpose: Purpose, authority: &PublicKey, message: &[u8]) -> Signature {
        Signature::from_bytes(self.0.sign(&signed_bytes(purpose, authority, message)).to_bytes())
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey(of {})", self.public())
    }
}

/// The public key of a host or of the authority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    /// The key with these bytes. If they are no valid key, it verifies nothing.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The key's bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Whether this key's owner has signed the message for this purpose, in the cluster of
    /// `authority`.
    pub fn verifies(
        &self,
        purpose: Purpose,
        authority: &Self,
        message: &[u8],
        signature: &Signature,
    ) -> bool {
        let Ok(key) = VerifyingKey::from_bytes(&self.0) else { return false };
        let signature = ed25519_dalek::Signature::from_components(signature.r, signature.s);
        key.verify_strict(&signed_bytes(purpose, authority, message), &signature).is_ok()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A signature: 64 bytes on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    r: [u8; 32],
    s: [u8; 32],
}

impl Signature {
    /// The signature with these bytes.
    pub fn from_bytes(bytes: [u8; 64]) -> Self {
        let parts = ed25519_dalek::Signature::from_bytes(&bytes);
        Self { r: *parts.r_bytes(), s: *parts.s_bytes() }
    }

    /// The signature's bytes.
    pub fn to_bytes(&self) -> [u8; 64] {
        ed25519_dalek::Signature::from_components(self.r, self.s).to_bytes()
    }
}
