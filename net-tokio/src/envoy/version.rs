//! Reads the version that an Envoy reports in its first xDS request, and decides which features it
//! supports.

use bytes::Bytes;
use prost::Message;
use quorate_http::OLDEST_ENVOY;

/// The first version that loads a network filter with `config_discovery` (ECDS).
const FILTER_DISCOVERY: (u32, u32) = (1, 28);
/// The error that an Envoy which is too old gets, and prints in its own log.
pub(super) const TOO_OLD: &str = "this Envoy is too old; quorate needs version 1.23 or later";

/// An xDS request, reduced to the fields that lead to `node.user_agent_build_version.version`.
#[derive(Message)]
struct Request {
    #[prost(message, tag = "1")]
    node: Option<Node>,
}

#[derive(Message)]
struct Node {
    #[prost(message, tag = "8")]
    build: Option<Build>,
}

#[derive(Message)]
struct Build {
    #[prost(message, tag = "1")]
    version: Option<Version>,
}

#[derive(Clone, Copy, Message)]
pub(super) struct Version {
    #[prost(uint32, tag = "1")]
    pub(super) major: u32,
    #[prost(uint32, tag = "2")]
    pub(super) minor: u32,
}

impl Version {
    /// Reads Envoy's version from a request. A client that names none counts as a current Envoy.
    pub(super) fn of(request: Bytes) -> Option<Self> {
        Request::decode(request).ok()?.node?.build?.version.filter(|version| version.major > 0)
    }

    /// Whether this Envoy is too old to be supported: it would reject the regular expressions in
    /// our configuration, or skip the check of service names in certificates.
    pub(super) fn is_too_old(self) -> bool {
        (self.major, self.minor) < OLDEST_ENVOY
    }

    pub(super) fn needs_inline_filters(self) -> bool {
        (self.major, self.minor) < FILTER_DISCOVERY
    }
}
