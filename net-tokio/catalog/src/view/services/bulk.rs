//! Indexes the compressed records of a whole catalog in one pass, many times faster than
//! [`Services::apply`].

use std::{collections::HashMap, sync::Arc};

use quorate_core::{
    NodeId,
    catalog::{PackedRecords, RecordKind},
};

use super::{Services, ip_key, packed_node::PackedNode};
use crate::{
    creation::shown_create_index,
    record::ServiceRef,
    topics::{Topic, Touched},
    view::SERVER_SERVICE,
};

/// Collects the instances of many nodes, so that each service is written only once. The other
/// fields refer to a node by its position in `nodes`.
#[derive(Debug, Default)]
pub struct BulkLoad {
    nodes: Vec<(NodeId, Arc<PackedNode>)>,
    /// The instances, grouped by encoded name and tags ([`ServiceRef::head`]).
    instances: HashMap<Box<[u8]>, Group>,
    /// The mesh endpoints, grouped by the service that they lead to, and by their own encoded name
    /// and tags.
    secure: HashMap<(String, Box<[u8]>), Group>,
    addresses: Vec<(u32, u32)>,
}

/// Instances with the same name and tags.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    /// The node of each instance.
    nodes: Vec<u32>,
    newest_create_index: u64,
}

impl Group {
    fn add(&mut self, node: u32, create_index: u64) {
        self.nodes.push(node);
        self.newest_create_index = self.newest_create_index.max(create_index);
    }
}

impl BulkLoad {
    /// Adds a node that is not in the index yet. Returns `false` if its records cannot be loaded in
    /// bulk, and must go through [`Services::apply`].
    pub fn add(&mut self, id: NodeId, records: &PackedRecords, index: u64) -> bool {
        let all = records.unpack();
        let at = self.nodes.len() as u32;
        let instances = all.iter().take_while(|r| r.kind == RecordKind::SERVICE);
        let instances: Option<Vec<_>> = instances
            .map(|r| if r.id == SERVER_SERVICE { None } else { ServiceRef::decode(r.body) })
            .collect();
        let node = PackedNode::new(records, &all, index);
        let (Some(node), Some(instances)) = (node, instances) else { return false };
        self.nodes.push((id, Arc::new(node)));
        for instance in instances {
            let created = shown_create_index(instance.create_index, index);
            match self.instances.get_mut(instance.head) {
                Some(group) => group.add(at, created),
                None => self.instances.entry(instance.head.into()).or_default().add(at, created),
            }
            if let Some(name) = instance.offers() {
                self.secure.entry((name, instance.head.into())).or_default().add(at, created);
            }
            self.addresses.extend(instance.address.parse().map(|ip| (ip_key(ip), at)));
        }
        true
    }

    /// Writes the collected nodes into `services`, and notes in `touched` which blocking queries
    /// must wake. Queries about a single node are left to the caller.
    pub fn finish(mut self, services: &mut Services, touched: &mut Touched) {
        let id = |at: u32| self.nodes[at as usize].0;
        let own = self.instances.iter().map(|(head, group)| (None, head, group));
        let secure = self.secure.iter().map(|((name, head), group)| (Some(&**name), head, group));
        let groups = own.chain(secure).map(|(offered, head, group)| {
            let (name, tags): (&str, Vec<&str>) = postcard::from_bytes(head).unwrap_or_default();
            ((offered.is_some(), offered.unwrap_or(name)), tags, group)
        });
        let mut groups: Vec<_> = groups.collect();
        groups.sort_unstable();
        for same in groups.chunk_by(|a, b| a.0 == b.0) {
            let (is_secure, name) = same[0].0;
            let mut nodes: Vec<u32> =
                same.iter().flat_map(|(.., group)| &group.nodes).copied().collect();
            nodes.sort_unstable();
            services.edit(is_secure, name, |service| {
                let packed = service.packed.get_or_insert_default();
                packed.complete.value.take();
                packed.len += nodes.len();
                nodes.into_iter().for_each(|at| packed.nodes.count(id(at), true));
                for (_, tags, group) in same {
                    let count = group.nodes.len() as u32;
                    tags.iter().for_each(|tag| packed.tags.add((*tag).into(), count));
                    packed.newest_create_index =
                        packed.newest_create_index.max(group.newest_create_index);
                }
            });
            if is_secure {
                touched.change(Topic::connect(name));
            } else {
                touched.change(Topic::instances(name));
                touched.change(Topic::service(name));
            }
        }
        touched.change(Topic::Services);
        touched.change(Topic::Checks);
        self.addresses.sort_unstable();
        self.addresses.iter().for_each(|(ip, at)| services.addresses.count((*ip, id(*at)), true));
        self.nodes.into_iter().for_each(|(id, node)| services.packed.insert(id, node));
    }
}
