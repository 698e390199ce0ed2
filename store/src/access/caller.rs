//! Who sends a request.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The secret of the anonymous token. Everybody may use it.
pub const NOBODY: &str = "anonymous";

/// Who sends a request.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Caller {
    /// A caller that has sent no token.
    #[default]
    Anybody,
    /// Somebody with the secret of a token.
    Token(String),
}

impl Caller {
    /// The caller with this token secret, or [`Caller::Anybody`] if the secret is empty.
    pub fn new(secret: &str) -> Self {
        if secret.is_empty() { Self::Anybody } else { Self::Token(secret.to_owned()) }
    }

    /// The secret, or an empty text.
    pub fn secret(&self) -> &str {
        match self {
            Self::Anybody => "",
            Self::Token(secret) => secret,
        }
    }
}

/// Omits the secret, so that it never reaches a log.
impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Anybody => "Anybody",
            Self::Token(_) => "Token",
        })
    }
}
