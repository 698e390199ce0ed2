//! Says whose a token is, for the log.

use super::AclState;

impl AclState {
    /// The accessor ID of the token with this secret, and its name, or else its description.
    /// `resolved` is the accessor ID that the leader has named, if only it knows the secret.
    #[doc(hidden)]
    pub fn label(&self, secret: &str, resolved: Option<&str>) -> Option<(String, String)> {
        let token = self.tokens.get(self.accessor(secret).or(resolved)?)?;
        let name = if token.name.is_empty() { &token.description } else { &token.name };
        Some((token.accessor.clone(), name.clone()))
    }
}
