//! Why a login fails, or an auth method is refused.

use store::{login::ClaimError, text::reader::BodyError};

use super::{
    fetch::{CaPemError, FetchError},
    jwt::JwtError,
};

/// Why a bearer token is rejected, or an auth method does not work.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("{0}")]
    Config(BodyError),
    #[error("Invalid Auth Method: {0}")]
    InvalidKeySource(KeySourceError),
    #[error("Invalid Auth Method: error parsing kubernetes ca cert: {0}")]
    InvalidCa(CaPemError),
    #[error("Invalid Auth Method: Config.ServiceAccountJWT is not a valid JWT: {0}")]
    InvalidReviewerToken(JwtError),
    #[error("error parsing token: {0}")]
    MalformedToken(JwtError),
    #[error("error verifying token: {0}")]
    NoKeys(KeySourceError),
    #[error("error verifying token: the algorithm {0} is not in JWTSupportedAlgs")]
    Algorithm(String),
    #[error(transparent)]
    MalformedClaims(JwtError),
    #[error("{0}")]
    RefusedClaims(ClaimError),
    #[error("no known key successfully validated the token signature")]
    Signature,
    #[error("failed to parse and validate JWT: {0}")]
    MalformedAccountToken(JwtError),
    #[error("lookup failed: {0}")]
    Review(FetchError),
    #[error("lookup failed: {0}")]
    ReviewStatus(String),
    #[error("lookup failed: service account jwt not valid")]
    NotAuthenticated,
    #[error("lookup failed: username returned is not a service account")]
    NoServiceAccount,
    #[error("annotation lookup failed: {0}")]
    Annotation(FetchError),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum KeySourceError {
    #[error("error parsing public key JWTValidationPubKeys[{0}]: {1}")]
    Static(usize, JwtError),
    #[error("error checking {0}: {1}")]
    Remote(&'static str, DiscoveryError),
}

/// Why an OIDC provider or a JWKS URL gives no keys.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiscoveryError {
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error("it says that it is {0:?}")]
    OtherIssuer(String),
    #[error("it has no jwks_uri")]
    NoJwksUri,
    #[error("the answer has no list of keys")]
    NoKeys,
    #[error("its jwks_uri {0:?} does not begin with https://")]
    PlainHttp(String),
}
