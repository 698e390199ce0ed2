//! The certificates of services that this agent has asked for. The private keys never leave it.

use std::sync::Arc;

use store::{access::Caller, authority::Root};

use super::{Store, StoreError};

pub use crate::{
    ca::leaves::{LEAF_POLL_INTERVAL, Leaf, Leaves},
    leader::random_bytes as random,
};

impl Leaves {
    /// Like [`Leaves::get`], but also renews a certificate that is for another DNS domain, or
    /// chains to none of `roots`. These are the CAs that this agent knows, with the active CA last.
    ///
    /// # Errors
    /// Fails if the request is denied, or if no valid certificate is cached and the leader cannot
    /// sign a new one.
    #[doc(hidden)]
    pub async fn get_from(
        &self,
        store: &Store,
        (service, roots): (&str, &[Root]),
        caller: &Caller,
    ) -> Result<Arc<Leaf>, StoreError> {
        self.verified_certificate(&store.leaf_signer, service, roots, caller).await
    }

    /// Returns the certificate of a service, renewed if it is due. `root` is the ID of the active
    /// CA. The caller needs `service:write`, which the leader checks again. While no leader can
    /// sign, the old certificate is returned until it expires.
    ///
    /// # Errors
    /// Fails if the request is denied, or if no valid certificate is cached and the leader cannot
    /// sign a new one.
    pub async fn get(
        &self,
        store: &Store,
        (service, root): (&str, &str),
        caller: &Caller,
    ) -> Result<Arc<Leaf>, StoreError> {
        self.certificate(&store.leaf_signer, service, root, caller).await
    }
}
