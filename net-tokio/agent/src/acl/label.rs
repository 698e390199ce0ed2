//! Says whose a token is, for the log.

use quorate_host::sync::Lock as _;

use super::AclResolver;

impl AclResolver {
    /// The accessor ID and the name of a token, as far as this agent knows them without asking a
    /// server. That grants nothing: the token may have expired.
    #[doc(hidden)]
    pub fn label(&self, secret: &str) -> Option<(String, String)> {
        let resolved = self.chosen.locked().get(secret).map(|(accessor, _)| accessor.clone());
        self.with_book(|acls| acls.label(secret, resolved.as_deref()))
    }
}
