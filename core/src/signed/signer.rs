//! The keys and the credential with which a node signs.

use super::{Credential, PublicKey, Purpose, SecretKey, Signature};
use crate::record::Record;

/// What a node needs to sign.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signer {
    /// The public key of the cluster's authority.
    pub authority: PublicKey,
    /// The host's own key.
    pub key: SecretKey,
    /// The credential for that key.
    pub credential: Credential,
    /// On a server: the authority's key, which signs what only servers may say.
    pub authority_secret: Option<SecretKey>,
}

/// Why other members would refuse what a node signs with a [`Signer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SignerError {
    /// The credential names another node ID or name.
    #[error("the gossip credential is for another node ID or node name")]
    Node,
    /// A server has a client's credential.
    #[error("the gossip credential is for a client, but this agent is a server")]
    Role,
    /// The credential names another key.
    #[error("the gossip credential is for another key than this host's")]
    Key,
    /// The credential or the authority's secret does not match the authority's public key.
    #[error("the gossip credential is not from this cluster's servers")]
    Authority,
}

impl Signer {
    /// Signs a message with the host's own key.
    pub fn sign(&self, purpose: Purpose, message: &[u8]) -> Signature {
        self.key.sign(purpose, &self.authority, message)
    }

    /// Checks that the keys and the credential fit each other, and the node with this record.
    pub(crate) fn check(&self, record: &Record) -> Result<(), SignerError> {
        let terms = &self.credential.terms;
        if terms.id != record.id || terms.name != record.name {
            return Err(SignerError::Node);
        }
        if record.role.is_server() && !terms.is_server {
            return Err(SignerError::Role);
        }
        if terms.key != self.key.public() {
            return Err(SignerError::Key);
        }
        let is_foreign = |secret: &SecretKey| secret.public() != self.authority;
        if self.authority_secret.as_ref().is_some_and(is_foreign)
            || !self.credential.is_issued_by(&self.authority)
        {
            return Err(SignerError::Authority);
        }
        Ok(())
    }
}
