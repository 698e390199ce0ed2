//! Slashes in paths, and what holds for groups of paths.

use std::borrow::Cow;

/// The path without double slashes.
pub(crate) fn without_empty_parts(path: &str) -> Cow<'_, str> {
    let mut path = Cow::Borrowed(path);
    while path.contains("//") {
        path = path.replace("//", "/").into();
    }
    path
}

/// A plain path without any double slash that means the same. Agents of version 0.3 answer such
/// paths from other datacenters only.
pub(crate) fn escaped(path: &str) -> String {
    let mut out = path.to_owned();
    while let Some(at) = out.find("//") {
        out.replace_range(at + 1..at + 2, "%2F");
    }
    out
}

/// What holds for a path besides its route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathFlag {
    /// It is about this agent, and no other one may use it.
    Private,
    /// Every agent answers it itself, whatever datacenter the request names.
    Own,
    /// It has no namespaces, so the parameter for them has no effect.
    NoNamespaces,
    /// The answers have `x-cache`, if the request has `cached`.
    Cached,
    /// The answers have addresses, which may be others for hosts outside.
    Addresses,
    /// The answers are private keys or other secrets, so read-only clients get none.
    Secret,
    /// The answers have fields with tokens, which are hidden from read-only clients.
    Tokens,
}

/// The beginnings of the paths with each trait.
const PATH_FLAGS: [(PathFlag, &[&str]); 7] = [
    (PathFlag::Private, &["/v1/agent/", "/v1/quorate/proxy/"]),
    (
        PathFlag::Own,
        &[
            "/v1/agent/",
            "/v1/quorate/proxy/",
            "/v1/catalog/datacenters",
            "/v1/coordinate/datacenters",
        ],
    ),
    (
        PathFlag::NoNamespaces,
        &[
            "/v1/agent/force-leave",
            "/v1/agent/host",
            "/v1/agent/join",
            "/v1/agent/leave",
            "/v1/agent/me",
            "/v1/agent/monitor",
            "/v1/agent/reload",
            "/v1/agent/self",
            "/v1/agent/version",
            "/v1/catalog/datacenters",
            "/v1/catalog/nodes",
            "/v1/coordinate",
            "/v1/event",
            "/v1/operator",
            "/v1/snapshot",
            "/v1/status",
        ],
    ),
    (PathFlag::Cached, &["/v1/catalog/service", "/v1/health/service"]),
    (PathFlag::Addresses, &["/v1/catalog", "/v1/health", "/v1/query"]),
    (
        PathFlag::Secret,
        &[
            "/v1/acl/list",
            "/v1/acme/key",
            "/v1/agent/connect/ca/leaf",
            "/v1/operator/keyring",
            "/v1/quorate/proxy/setup",
            "/v1/snapshot",
        ],
    ),
    (PathFlag::Tokens, &["/v1/acl/", "/v1/query"]),
];

/// Whether a path has a trait.
pub(crate) fn has(path: &str, wanted: PathFlag) -> bool {
    let starts = PATH_FLAGS.iter().filter(|(known, _)| *known == wanted);
    starts.flat_map(|(_, starts)| *starts).any(|start| path.starts_with(start))
}
