//! Removes or escapes double slashes in request paths.

use std::borrow::Cow;

/// The query parameter which tells another datacenter that it was not the client that has
/// [escaped] a slash.
pub(crate) const HAD_DOUBLE_SLASH: &str = "had-double-slash";

/// The path without double slashes.
pub(crate) fn without_empty_parts(path: &str) -> Cow<'_, str> {
    let mut path = Cow::Borrowed(path);
    while path.contains("//") {
        path = path.replace("//", "/").into();
    }
    path
}

/// Escapes the second slash of each double slash as `%2F`. Agents of version 0.3 answer a request
/// from another datacenter only if its path has no double slash.
pub(crate) fn escaped(path: &str) -> String {
    let mut out = path.to_owned();
    while let Some(at) = out.find("//") {
        out.replace_range(at + 1..at + 2, "%2F");
    }
    out
}
