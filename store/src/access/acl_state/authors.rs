//! What the journal of changes notes about a token, which may be deleted later.

use super::AclState;
use crate::journal::Author;

impl AclState {
    /// The token with this accessor ID as the author of a change, without a host.
    pub(crate) fn author(&self, accessor: &str) -> Author {
        let Some(token) = self.tokens.get(accessor) else { return Author::default() };
        Author {
            accessor: accessor.to_owned(),
            name: token.name.clone(),
            auth_method: token.method.clone(),
            description: token.description.clone(),
            host: String::new(),
        }
    }
}
