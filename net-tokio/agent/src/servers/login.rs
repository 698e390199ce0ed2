//! JSON Web Tokens, and the public keys that check them.

pub use crate::login::{Jwk, Jws, JwtError};
