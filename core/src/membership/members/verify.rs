//! Which claims an enforcing node believes.

use super::Members;
use crate::{
    signed::{Identity, Reason, Verifier, member::authenticate},
    wire::Packed,
};

impl Members {
    /// Checks that a claim is authentic, and that its credential is still valid.
    pub(crate) fn check(&self, verifier: &Verifier, claim: &Packed) -> Result<Identity, Reason> {
        let known = self.claim(claim.id()).or_else(|| self.last_claim(claim.id()));
        let identity = authenticate(&verifier.authority, claim, known.map(|known| &**known))?;
        if verifier.is_revoked(claim.id(), &identity) {
            return Err(Reason::Revoked);
        }
        Ok(identity)
    }
}
