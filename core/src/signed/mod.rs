//! Signatures, with which a member can speak only for itself.
//!
//! Every member has the gossip key, so encryption says nothing about who has sent a message. A
//! cluster can therefore have an *authority*: an Ed25519 key that only its servers know. The
//! authority signs a [`Credential`] for each host, and whatever only servers may say. A host signs
//! its own records with the key that its credential names.
//!
//! A node signs once it has a [`Signer`], and checks once its [`Verifier`] says so. Nothing here
//! expires, so a cluster keeps working while its servers are down.

mod ascii;
mod credential;
mod keys;
pub(crate) mod member;
mod refusal;
mod rules;
mod signer;
mod verifier;

pub use credential::{Credential, Identity, Terms};
pub use keys::{PublicKey, Purpose, SecretKey, Signature};
pub use member::PROOF_TAG;
pub(crate) use refusal::Refusals;
pub use refusal::{Reason, Refusal, Source, Subject};
pub use rules::{ServiceRule, ServiceRules};
pub use signer::{Signer, SignerError};
pub use verifier::{Amendment, Verifier};

#[cfg(test)]
mod tests;
