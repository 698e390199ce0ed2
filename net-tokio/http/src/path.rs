//! Slashes in paths.

use std::borrow::Cow;

use crate::router::head;

/// The path without double slashes.
pub(crate) fn without_empty_parts(path: &str) -> Cow<'_, str> {
    let mut path = Cow::Borrowed(path);
    while path.contains("//") {
        path = path.replace("//", "/").into();
    }
    path
}

/// The path without double slashes in its fixed part. They appear when the configured address of an
/// agent ends with a slash. Keys and other names that follow are taken as they are.
pub(crate) fn plain(path: &str) -> Cow<'_, str> {
    if !path.contains("//") {
        return Cow::Borrowed(path);
    }
    let short = without_empty_parts(path);
    let Some(head) = head(&short) else { return short };
    let mut before = b' ';
    let mut kept = path.bytes().enumerate().filter(|(_, b)| {
        let is_kept = (*b, before) != (b'/', b'/');
        before = *b;
        is_kept
    });
    let end = kept.nth(head.len() - 1).map_or(path.len(), |(at, _)| at + 1);
    Cow::Owned(head.to_owned() + &path[end..])
}

/// A plain path without any double slash that means the same. Agents of version 0.3 answer such
/// paths from other datacenters only.
pub(crate) fn escaped(path: &str) -> String {
    let mut out = plain(path).into_owned();
    while let Some(at) = out.find("//") {
        out.replace_range(at + 1..at + 2, "%2F");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_taken_as_they_are() {
        for (path, want, sent) in [
            ("/v1/kv/a/b", "/v1/kv/a/b", "/v1/kv/a/b"),
            ("/v1/kv/a//b", "/v1/kv/a//b", "/v1/kv/a/%2Fb"),
            ("/v1/kv//a///b/", "/v1/kv//a///b/", "/v1/kv/%2Fa/%2F/b/"),
            ("//v1//kv/a//", "/v1/kv/a//", "/v1/kv/a/%2F"),
            ("/v1/kv//", "/v1/kv//", "/v1/kv/%2F"),
            ("/v1/kv/ä//b", "/v1/kv/ä//b", "/v1/kv/ä/%2Fb"),
            ("/v1/kv/a/../b/.", "/v1/kv/a/../b/.", "/v1/kv/a/../b/."),
            ("//v1/agent//leave", "/v1/agent/leave", "/v1/agent/leave"),
            ("/v1/agent/service//register", "/v1/agent/service/register", ""),
            ("//v1/agent/service/deregister//web", "/v1/agent/service/deregister//web", ""),
            ("//", "/", "/"),
        ] {
            assert_eq!(plain(path), want, "{path}");
            if !sent.is_empty() {
                assert_eq!(escaped(path), sent, "{path}");
            }
        }
    }
}
