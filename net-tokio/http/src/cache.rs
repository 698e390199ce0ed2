//! Caches replies until the data in them changes.
//!
//! Invariant: a request gets a cached reply only if that is at least as new as its [`Version`].

use std::{sync::Mutex, time::Duration};

use quorate_base::cache::{BoundedCache, Capacity};
use quorate_catalog::view::{MembersVersion, View};
use quorate_host::sync::Lock as _;

use crate::reply::Reply;

/// The limits of the cache. `bytes` counts the reply bodies and their keys.
const CAPACITY: Capacity = Capacity {
    entries: 1024,
    bytes: 16 << 20,
    idle: Duration::from_secs(10),
    what: "HTTP replies",
    consequence: "further ones are computed for each request",
};

/// What a reply was computed from: the member list, and the index of the last change that concerned
/// the reply. Changes of other services do not matter.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    members: MembersVersion,
    index: u64,
    view_index: u64,
}

impl Version {
    pub(crate) fn new(view: &View, index: u64) -> Self {
        Self { members: view.members_version(), index, view_index: view.index }
    }

    /// Whether a cached reply of this version may answer a request that arrived at version
    /// `wanted`. A reply from a newer snapshot of the catalog may do so even if its member list
    /// differs, so that requests that queue for a thread can still share one reply.
    fn serves(&self, wanted: &Self) -> bool {
        self.index == wanted.index
            && (self.members == wanted.members || self.view_index > wanted.view_index)
    }
}

/// The cached outcome of a request.
#[derive(Clone, Debug)]
pub(crate) enum Cached {
    Reply(Box<Reply>),
    /// The reply is too costly to compute on the event loop, so the next request for it goes
    /// straight to a worker thread.
    TooLarge,
}

/// The ID of the caller's ACL permissions, and the path with its parameters.
pub(crate) type Key = ((u64, u64), String);

#[derive(Debug)]
pub(crate) struct Cache(Mutex<BoundedCache<Key, (Version, Cached)>>);

impl Default for Cache {
    fn default() -> Self {
        Self(Mutex::new(BoundedCache::new(&CAPACITY)))
    }
}

impl Cache {
    pub(crate) fn get(&self, key: &Key, wanted: &Version) -> Option<Cached> {
        let mut replies = self.0.locked();
        let (at, cached) = replies.get(key)?;
        at.serves(wanted).then(|| cached.clone())
    }

    pub(crate) fn insert(&self, key: Key, version: Version, cached: Cached) {
        let body = if let Cached::Reply(reply) = &cached { reply.body.len() } else { 0 };
        let bytes = key.1.len() + body;
        self.0.locked().insert(key, (version, cached), bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::Content;
    use quorate_core::{Label, NodeId};

    fn view(index: u64) -> View {
        View::new(index, NodeId::from_bytes([1; 16]), Label::new("dc1").unwrap(), Vec::new())
    }

    fn key(path: &str) -> Key {
        ((0, 0), path.to_owned())
    }

    fn text(s: &str) -> Cached {
        Cached::Reply(Box::new(Reply::text(Content::Text, s.to_owned())))
    }

    #[test]
    fn a_reply_is_cached_until_its_index_or_the_members_change() {
        let cache = Cache::default();
        let earlier = view(4);
        let one = view(5);
        let two = view(5);
        cache.insert(key("/a"), Version::new(&one, 1), text("1"));
        let is_cached = |view, index| cache.get(&key("/a"), &Version::new(view, index)).is_some();
        let same = one.clone();
        assert!(is_cached(&same, 1) && is_cached(&earlier, 1));
        assert!(!is_cached(&one, 2) && !is_cached(&two, 1));
    }

    #[test]
    fn the_size_is_limited() {
        let cache = Cache::default();
        let version = Version::new(&view(1), 1);
        let big = "x".repeat(CAPACITY.bytes / 3);
        let is_cached = |path| {
            cache.insert(key(path), version.clone(), text(&big));
            cache.get(&key(path), &version).is_some()
        };
        assert_eq!(["/a", "/b", "/c", "/a"].map(is_cached), [true, true, false, true]);
    }
}
