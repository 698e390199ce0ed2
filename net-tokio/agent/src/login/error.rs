//! Why a login fails, or an auth method is refused.

use std::sync::Arc;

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
    #[error("Invalid Auth Method: {0}")]
    InvalidProvider(Box<OidcError>),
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

impl LoginError {
    /// Whether the provider is at fault, and not the bearer token, which anybody can make up.
    pub(super) const fn is_of_provider(&self) -> bool {
        matches!(self, Self::NoKeys(_) | Self::Review(_) | Self::Annotation(_))
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum KeySourceError {
    #[error("error parsing public key JWTValidationPubKeys[{0}]: {1}")]
    Static(usize, JwtError),
    #[error("error checking {0}: {1}")]
    Remote(&'static str, Arc<DiscoveryError>),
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
    #[error("the agent is stopping")]
    Stopped,
}

/// Why a step of an OIDC login gives no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OidcError {
    #[error("the login is not confirmed yet; ask again")]
    Unconfirmed,
    #[error("missing ClientNonce; send a random secret, and repeat it to finish the login")]
    NoClientNonce,
    #[error("too many requests for OIDC logins; try again in some seconds")]
    TooFast,
    #[error(
        "this login has expired or was used, or its ClientNonce, its auth method or the leader has \
         changed; log in again"
    )]
    State,
    #[error("the redirect does not name the auth method's provider as its issuer (iss)")]
    OtherIssuer,
    #[error("the provider's user info is about another person than its ID token")]
    OtherSubject,
    #[error(
        "the provider has left out a mapped claim (_claim_names); let it send fewer groups, such \
         as only those that are assigned to this application"
    )]
    WithheldClaim,
    #[error("the OIDC provider has refused the login: {cause}{advice}")]
    Refused { cause: FetchError, advice: &'static str },
    #[error("the OIDC provider has sent no device_authorization_endpoint; remove OIDCDeviceFlow")]
    NoDeviceFlow,
    #[error("the provider's ID token is refused: {0}")]
    IdToken(#[from] LoginError),
    #[error("the leader's request to the OIDC provider has failed: {0}")]
    Unreachable(FetchError),
    #[error(transparent)]
    Discovery(#[from] KeySourceError),
    #[error("the OIDC provider has sent no {0}")]
    Missing(&'static str),
    #[error("the OIDC provider's {0} does not begin with https://")]
    UnsafeUrl(&'static str),
    #[error("the leader could not prepare the login")]
    Internal,
}

impl OidcError {
    /// Whether the provider or the auth method needs a repair. The other errors are caused by the
    /// person who logs in, such as by declining, or by taking too long.
    pub(super) const fn is_of_provider(&self) -> bool {
        match self {
            Self::Refused { advice, .. } => !advice.is_empty(),
            Self::OtherSubject
            | Self::WithheldClaim
            | Self::NoDeviceFlow
            | Self::IdToken(_)
            | Self::Unreachable(_)
            | Self::Discovery(_)
            | Self::Missing(_)
            | Self::UnsafeUrl(_) => true,
            Self::Unconfirmed
            | Self::NoClientNonce
            | Self::TooFast
            | Self::State
            | Self::OtherIssuer
            | Self::Internal => false,
        }
    }

    /// The HTTP status. A client of the device flow keeps polling after 202, 429 and 502.
    pub(super) const fn status(&self) -> u16 {
        match self {
            Self::Unconfirmed => 202,
            Self::NoClientNonce => 400,
            Self::TooFast => 429,
            Self::State
            | Self::OtherIssuer
            | Self::OtherSubject
            | Self::WithheldClaim
            | Self::Refused { .. }
            | Self::IdToken(_) => 403,
            Self::Unreachable(_) | Self::Discovery(_) => 502,
            Self::Missing(_) | Self::NoDeviceFlow | Self::UnsafeUrl(_) | Self::Internal => 500,
        }
    }
}
