//! Shares decoded claims (gossiped statements about a member) among all simulated nodes. Otherwise
//! 10,000 nodes would need 60 GB.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_core::{
    NodeId,
    wire::{MessageError, Packed, SharedClaims},
};

/// Number of decoded gossip statements that are cached for each member.
const KEPT: usize = 8;

/// Caches the latest decoded gossip statements about each member, at the position `index_in(id)`.
#[derive(Debug, Default)]
pub(super) struct Claims(Mutex<Vec<Vec<Arc<Packed>>>>);

/// The index of a member of the simulation, which is in the last four bytes of its ID.
pub(super) const fn index_in(id: NodeId) -> u32 {
    let [.., a, b, c, d] = *id.as_bytes();
    u32::from_be_bytes([a, b, c, d])
}

impl Claims {
    /// Adds an empty list of claims for a new member.
    pub(super) fn add_member(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Vec::new());
    }
}

impl SharedClaims for Claims {
    fn decode(&self, body: &[u8]) -> Result<Arc<Packed>, MessageError> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(latest) = Packed::peek_id(body).and_then(|id| all.get_mut(index_in(id) as usize))
        else {
            return Packed::decode(body);
        };
        if let Some(known) = latest.iter().find(|claim| claim.body() == body) {
            return Ok(Arc::clone(known));
        }
        let claim = Packed::decode(body)?;
        latest.truncate(KEPT - 1);
        latest.insert(0, Arc::clone(&claim));
        Ok(claim)
    }
}
