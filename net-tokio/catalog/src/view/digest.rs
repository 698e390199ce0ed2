//! Hashes of the data that blocking queries watch. Unlike indexes, they are equal on all agents
//! that have the same data, because they leave out per-agent values such as `ModifyIndex`.

use std::{hash::Hasher as _, sync::Arc};

use quorate_core::NodeId;
use siphasher::sip::SipHasher13;

use super::{Check, Instance, Member, Status, View};
use crate::topics::Topic;

/// A service with more instances uses the digest of the whole catalog, because hashing them would
/// take too long.
const MAX_INSTANCES: usize = 10_000;

/// A hash of several fields that is the same on every platform.
pub(super) fn hash<'a>(fields: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    extended(SipHasher13::new(), fields).finish()
}

fn extended<'a>(
    mut hasher: SipHasher13,
    fields: impl IntoIterator<Item = &'a [u8]>,
) -> SipHasher13 {
    for field in fields {
        hasher.write(&(field.len() as u64).to_le_bytes());
        hasher.write(field);
    }
    hasher
}

fn check_fields(check: &Arc<Check>) -> [&[u8]; 2] {
    [check.id().as_bytes(), &check.body]
}

/// A digest of what catalog responses show of a node. A node that has left adds nothing, because
/// they do not list it.
pub(super) fn of_node(node: &Member) -> u64 {
    if node.status == Status::Left {
        return 0;
    }
    let r = &node.record;
    let health = (node.status as u8, node.is_spared);
    let visible = (r.id, &r.name, r.addr, r.role, r.protocol, health, node.external.as_deref());
    let encoded = postcard::to_allocvec(&visible).unwrap_or_default();
    let pairs = r.tags.iter().chain(r.meta.iter());
    hash(pairs.flat_map(|(key, value)| [key.as_bytes(), value.as_bytes()]).chain([&encoded[..]]))
}

impl View {
    /// Sets the digest of all records in this view. Returns whether it has changed.
    pub const fn set_catalog_digest(&mut self, digest: u64) -> bool {
        std::mem::replace(&mut self.catalog_digest, digest) != digest
    }

    /// A digest that changes whenever the answer about `topic` does. It may also change with other
    /// topics. A service that the caller may not see has the digest 0, like one that does not
    /// exist.
    pub fn digest(&self, topic: &Topic, sees: impl FnOnce(&str) -> bool) -> u64 {
        let whole = self.catalog_digest.wrapping_add(self.members.digest);
        let service = match topic {
            Topic::Instances(name) | Topic::Service(name) => {
                self.services.get_if(name, false, sees)
            }
            Topic::Connect(name) => self.services.get_if(name, true, sees),
            Topic::Members => {
                return self.members.digest.wrapping_add(self.count(Status::Left) as u64);
            }
            _ => return whole,
        };
        let Some(instances) = service.map(|service| service.instances()) else { return 0 };
        if instances.len() > MAX_INSTANCES {
            return whole;
        }
        let instances = Vec::from_iter(instances.iter());
        let by_node = instances.chunk_by(|a, b| a.node == b.node);
        by_node.map(|all| self.digest_on(all[0].node, all)).fold(0, u64::wrapping_add)
    }

    /// The sum of the digests of instances on one node, whose own checks are hashed only once.
    fn digest_on(&self, id: NodeId, instances: &[&Arc<Instance>]) -> u64 {
        let node = self.by_id(id).map_or(0, of_node).to_le_bytes();
        let standing = [self.standing(id) as u8];
        let start =
            extended(SipHasher13::new(), self.services.own_checks(id).flat_map(check_fields));
        let digests = instances.iter().map(|instance| {
            let own = [&node[..], &standing, instance.id().as_bytes(), &instance.body];
            extended(start, instance.checks().iter().flat_map(check_fields).chain(own)).finish()
        });
        digests.fold(0, u64::wrapping_add)
    }
}
