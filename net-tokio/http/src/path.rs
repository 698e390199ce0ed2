//! Slashes in paths.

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
