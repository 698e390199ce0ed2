//! Caches replies until the data in them changes.
//!
//! Invariant: a cached reply is used only while its [`Version`] is the current one.

use std::{sync::Mutex, time::Duration};

use quorate_base::cache::{BoundedCache, Capacity};
use quorate_catalog::view::MembersVersion;
use quorate_host::sync::Lock as _;

use crate::reply::Reply;

/// The size counts the replies with their keys.
const CAPACITY: Capacity = Capacity {
    entries: 1024,
    bytes: 16 << 20,
    idle: Duration::from_secs(10),
    what: "HTTP replies",
    consequence: "further ones are computed for each request",
};

/// What a reply was computed from: the member list, and the index of the last change that concerned
/// the reply. Changes of other services do not matter.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Version {
    pub(crate) members: MembersVersion,
    pub(crate) index: u64,
}

/// The rights of the one who has asked, and the path with its parameters.
pub(crate) type Key = ((u64, u64), String);

#[derive(Debug)]
pub(crate) struct Cache(Mutex<BoundedCache<Key, (Version, Reply)>>);

impl Default for Cache {
    fn default() -> Self {
        Self(Mutex::new(BoundedCache::new(&CAPACITY)))
    }
}

impl Cache {
    /// Returns the cached reply, or computes it with `make`.
    pub(crate) fn reply(&self, key: Key, version: Version, make: impl FnOnce() -> Reply) -> Reply {
        if let Some(reply) = self.get(&key, &version) {
            return reply;
        }
        // Computed without the lock, so that other requests do not wait. Two requests may compute
        // the same reply.
        let reply = make();
        if reply.status.is_success() {
            let bytes = key.1.len() + reply.body.len();
            self.0.locked().insert(key, (version, reply.clone()), bytes);
        }
        reply
    }

    fn get(&self, key: &Key, version: &Version) -> Option<Reply> {
        let mut replies = self.0.locked();
        let (at, reply) = replies.get(key)?;
        (at == version).then(|| reply.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::Content;
    use quorate_catalog::view::View;
    use quorate_core::{Label, NodeId};

    fn view() -> View {
        View::new(1, NodeId::from_bytes([1; 16]), Label::new("dc1").unwrap(), Vec::new())
    }

    fn key(path: &str) -> Key {
        ((0, 0), path.to_owned())
    }

    fn text(s: &str) -> Reply {
        Reply::text(Content::Text, s.to_owned())
    }

    #[test]
    fn a_reply_is_cached_until_its_index_or_the_members_change() {
        let cache = Cache::default();
        let (one, two) = (view(), view());
        let ask = |view: &View, index, s: &str| {
            let version = Version { members: view.members_version(), index };
            cache.reply(key("/a"), version, || text(s)).body
        };
        assert_eq!(ask(&one, 1, "1"), "1");
        assert_eq!(ask(&one.clone(), 1, "other"), "1");
        assert_eq!(ask(&one, 2, "2"), "2");
        assert_eq!(ask(&two, 2, "3"), "3");
        assert_eq!(ask(&two, 2, "other"), "3");
    }

    #[test]
    fn the_size_is_limited() {
        let cache = Cache::default();
        let version = Version { members: view().members_version(), index: 1 };
        let big = "x".repeat(CAPACITY.bytes / 3);
        let is_cached = |path| {
            cache.reply(key(path), version.clone(), || text(&big));
            cache.get(&key(path), &version).is_some()
        };
        assert_eq!(["/a", "/b", "/c", "/a"].map(is_cached), [true, true, false, true]);
    }
}
