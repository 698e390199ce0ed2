//! A reference model of the permissions for shared records. Unlike the leader, it sees only the
//! log before and after a change, and nothing of the change itself.

use std::collections::BTreeMap;

use quorate_catalog::{
    record::{CheckRecord, NodeRecord, ServiceRecord},
    view::shared::{About, NewTags, key_on, node_key, temporary_key},
};
use quorate_core::catalog::{Body, RecordKey, RecordKind, SharedRecord};

/// The service and the external node that the client has tokens for.
pub(super) const OWN_SERVICE: &str = "shop";
pub(super) const OWN_NODE: &str = "kiosk";
/// The IDs under which an honest agent publishes the client's service and a foreign one. Each has a
/// check with the same ID.
pub(super) const OWN_ID: &str = "ours";
pub(super) const FOREIGN_ID: &str = "theirs";
/// With this tag, the client's service has the DNS name of a foreign service.
pub(super) const HIDING_TAG: &str = "eu";
/// The check IDs that belong to a node.
pub(super) const RESERVED_CHECKS: [&str; 2] = ["serfHealth", "_node_maintenance"];

/// The shared records and tombstones in the Raft log.
pub(super) type Log = BTreeMap<RecordKey, SharedRecord>;

pub(super) fn body<'a>(log: &'a Log, key: &RecordKey) -> Option<&'a Body> {
    log.get(key)?.body.as_ref()
}

/// The name of an external node, or the ID of an agent.
fn node_of(key: &RecordKey) -> &str {
    key.id().split('\0').next().unwrap_or_default()
}

fn hides(tags: &[String]) -> bool {
    tags.iter().any(|tag| tag.eq_ignore_ascii_case(HIDING_TAG))
}

fn is_own_service(body: &Body) -> bool {
    ServiceRecord::decode(body).is_some_and(|service| {
        let is_proxy = service.extra("Proxy").is_some();
        service.name.eq_ignore_ascii_case(OWN_SERVICE) && !hides(&service.tags) && !is_proxy
    })
}

/// Whether a record with this `content` would belong to the client's service in `log`.
fn is_of_service(log: &Log, key: &RecordKey, content: &Body) -> Option<bool> {
    let about = About::new(key)?;
    Some(match &about {
        About::Node | About::Coordinate(_) => false,
        About::Removal((_, target)) => target.id() == OWN_ID,
        About::Tags((_, target)) => target.id() == OWN_ID && !hides(&NewTags::decode(content)?.to),
        About::On(_) if body(log, &node_key(node_of(key)).ok()?).is_none() => false,
        About::On((_, target)) | About::Temporary((_, target))
            if target.kind == RecordKind::SERVICE =>
        {
            !target.id().is_empty() && is_own_service(content)
        }
        About::On((node, target)) | About::Temporary((node, target)) => {
            let service = RecordKey::service(&CheckRecord::decode(content)?.service_id).ok()?;
            let is_of_node = service.id().is_empty() || RESERVED_CHECKS.contains(&target.id());
            let service = match about {
                About::On(_) => key_on(node_of(key), &service),
                _ => temporary_key(&(*node, service)),
            };
            !is_of_node && body(log, &service.ok()?).is_none_or(is_own_service)
        }
    })
}

/// A token of the client, and what it may write.
#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) secret: String,
    /// Whether it may write [`OWN_SERVICE`].
    pub(super) has_service: bool,
    /// The node that it may write, as keys spell it.
    pub(super) node: Option<String>,
}

impl Token {
    /// Whether the token may turn the record `key` of the log `before` into `new`.
    pub(super) fn allows(&self, before: &Log, key: &RecordKey, new: Option<&Body>) -> bool {
        if self.node.as_deref() != Some(node_of(key)) {
            let mut versions = body(before, key).into_iter().chain(new);
            return self.has_service
                && versions.all(|one| is_of_service(before, key, one) == Some(true));
        }
        let Some(new) = new else { return true };
        match About::new(key) {
            // Each node ID that the client tries belongs to another node.
            Some(About::Node) => NodeRecord::decode(new).is_some_and(|node| node.id.is_empty()),
            Some(About::On((_, target)) | About::Temporary((_, target))) => {
                target.kind == RecordKind::CHECK || self.has_service && is_own_service(new)
            }
            Some(About::Coordinate(_) | About::Removal(_) | About::Tags(_)) => true,
            None => false,
        }
    }
}
