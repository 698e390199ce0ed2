//! Services in a large catalog. Most agents are asked for only a few services, so the records of
//! nodes stay packed (compressed), and a service only records on which nodes it has instances. The
//! first reader of a service unpacks its instances. Changes then keep the unpacked copy up to date,
//! until nobody has read it for a while.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_core::{
    NodeId,
    catalog::{Body, PackedRecords, RecordKey, RecordKind, RecordRef},
};
use store::names::{canonical, same};

use super::{
    Check, Instance, OfNode, Service, Services, find,
    packed_node::{PackedNode, Row},
};
use crate::{
    record::{CheckStatus, ServiceRef},
    view::members::suffix_key,
};

/// A service's name, tags and nodes, which are known without decompressing its instances.
#[derive(Clone, Copy, Debug)]
pub struct ServiceListing<'a>(pub(super) &'a Service);

impl<'a> ServiceListing<'a> {
    /// The service's name, as it was written when the service appeared.
    pub fn name(self) -> &'a str {
        self.0.name()
    }

    /// The tags of all instances, compressed or not, sorted and without duplicates.
    pub fn tags(self) -> Vec<&'a str> {
        let packed = self.0.packed.iter().flat_map(|p| p.tags.iter()).map(|(tag, _)| &**tag);
        let mut all: Vec<_> = self.0.tags().chain(packed).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// The node of each instance.
    pub fn nodes(self) -> impl Iterator<Item = NodeId> {
        let packed = self.0.packed.iter().flat_map(|p| p.nodes.iter());
        let packed = packed.flat_map(|(node, count)| std::iter::repeat_n(*node, *count as usize));
        self.0.instances().iter().map(|i| i.node).chain(packed)
    }
}

impl Services {
    /// All services, sorted by name. Unlike [`Services::iter`], it decompresses no records.
    pub fn listings(&self) -> impl Iterator<Item = ServiceListing<'_>> {
        self.services.iter().map(|(_, service)| ServiceListing(service))
    }

    /// The service with this name, ignoring case. Unlike [`Services::get`], it decompresses no
    /// records.
    pub fn listing(&self, name: &str) -> Option<ServiceListing<'_>> {
        find(&self.services, name).map(ServiceListing)
    }

    /// The instances of `service` with a check that does not pass, sorted by node and ID. Healthy
    /// instances are not decoded.
    pub fn failing<'a>(&'a self, service: ServiceListing<'a>) -> Vec<&'a Arc<Instance>> {
        let nodes = service.0.packed.iter().flat_map(|p| p.nodes.iter());
        let packed =
            nodes.filter_map(|(id, _)| self.notable_of(*id)).flat_map(|n| n.instances.iter());
        let packed = packed.filter(|i| same(i.name_and_tags().0, service.name()));
        let all = service.0.instances().iter().chain(packed);
        let mut all = Vec::from_iter(all.filter(|i| i.status != CheckStatus::Passing));
        all.sort_by_key(|i| i.node);
        all
    }

    /// The services whose names end with a dot followed by `labels`. The lookup is by hash, so it
    /// can return other services too, and the caller must check the names.
    pub fn listings_below(&self, labels: &str) -> impl Iterator<Item = ServiceListing<'_>> {
        let hash = suffix_key(labels);
        let all = self.by_suffix.iter_from((hash, Arc::default()));
        let names = all.map_while(move |((found, name), _)| (*found == hash).then_some(name));
        names.filter_map(|name| Some(ServiceListing(self.services.get(&**name)?)))
    }

    /// Whether a node has registered anything.
    pub fn has_node(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some() || self.packed.get(&node).is_some()
    }

    /// The worst status of a node's own checks.
    pub fn node_status(&self, node: NodeId) -> CheckStatus {
        let status = match self.packed.get(&node) {
            Some(packed) => packed.status,
            None => self.nodes.get(&node).map(|n| n.status()),
        };
        status.unwrap_or(CheckStatus::Passing)
    }

    /// A node's node-level checks, and its instances with a check that does not pass. Unlike
    /// [`Services::of_node`], it omits healthy instances if the node's records are compressed.
    pub fn notable_of(&self, node: NodeId) -> Option<&OfNode> {
        match self.packed.get(&node) {
            Some(packed) if packed.has_notable() => Some(packed.notable(node)),
            Some(_) => None,
            None => self.of_node(node),
        }
    }

    /// The checks of a node that belong to no service.
    pub fn own_checks(&self, node: NodeId) -> impl Iterator<Item = &Arc<Check>> {
        self.notable_of(node).into_iter().flat_map(OfNode::own_checks)
    }

    /// Returns a function that looks up the records of a node's services and checks. It does not
    /// add the decompressed records to the node's cache.
    pub fn bodies_on(&self, node: NodeId) -> impl Fn(&RecordKey) -> Option<Body> {
        let packed = self.packed.get(&node).map(|p| p.records.unpack());
        let plain = self.nodes.get(&node);
        move |key| match (&packed, key.kind) {
            (Some(all), _) => all.get(key).map(RecordRef::to_body),
            (None, RecordKind::SERVICE) => Some(plain?.instance(key.id())?.body.clone()),
            (None, _) => Some(plain?.checks.get(key.id())?.body.clone()),
        }
    }

    /// The names of the services on a node, and of the services for which it has mesh endpoints,
    /// all in lower case.
    pub(crate) fn names_on(&self, node: NodeId) -> (BTreeSet<String>, BTreeSet<String>) {
        let mut names = BTreeSet::new();
        let mut offered = BTreeSet::new();
        let mut add = |name: &str, offers: Option<&str>| {
            names.insert(name.to_ascii_lowercase());
            offered.extend(offers.map(str::to_ascii_lowercase));
        };
        if let Some(plain) = self.nodes.get(&node) {
            plain.instances.iter().for_each(|i| add(i.service(), i.offers()));
        }
        if let Some(all) = self.packed.get(&node).map(|p| p.records.unpack()) {
            let own = all.iter().filter(|r| r.kind == RecordKind::SERVICE);
            own.filter_map(|r| ServiceRef::decode(r.body))
                .for_each(|s| add(s.name, s.offers().as_deref()));
        }
        (names, offered)
    }

    /// The service with all its instances. Those that are stored compressed are decoded at the
    /// first call, and cached.
    pub(super) fn complete<'a>(&self, service: &'a Service, is_secure: bool) -> &'a Service {
        let Some(packed) = &service.packed else { return service };
        let is_meant = |name: &str| same(name, service.name());
        let wanted = |row: &Row<'_>| row.is_instance(is_secure, &is_meant);
        packed.complete.get_or(|| {
            let mut all = service.clone();
            all.packed = None;
            for (id, _) in packed.nodes.iter() {
                let Some(node) = self.packed.get(id) else { continue };
                let part = node.whole.value.get().cloned();
                let part = part.unwrap_or_else(|| Arc::new(node.unpack(*id, wanted)));
                let own = part.instances.iter().filter(|i| i.is_in(service.name(), is_secure));
                own.for_each(|i| all.add(i));
            }
            all
        })
    }

    /// Decodes and caches the instances of a changed service now, if a lookup is still decoding
    /// them in an older snapshot of the catalog. The new snapshot would not get that result, so
    /// under frequent changes every lookup would have to begin again.
    pub(super) fn complete_if_missed(&self, key: &str, is_secure: bool) {
        let all = if is_secure { &self.secure } else { &self.services };
        if let Some(service) = all.get(key)
            && service.packed.as_ref().is_some_and(|packed| packed.complete.is_missed())
        {
            self.complete(service, is_secure);
        }
    }

    /// The services with a `wanted` name, sorted by name. Only the records of the nodes that run
    /// them are decompressed.
    pub fn matching(&self, wanted: impl Fn(&str) -> bool) -> impl Iterator<Item = &Service> {
        let all: Vec<_> = self.services.iter().filter(|(_, s)| wanted(s.name())).collect();
        self.complete_all(&all);
        all.into_iter().map(|(_, service)| self.complete(service, false))
    }

    /// Decodes and caches the compressed instances of all these services, visiting each node once.
    fn complete_all(&self, services: &[&(Arc<str>, Arc<Service>)]) {
        let mut open = BTreeMap::new();
        for (key, service) in services {
            if let Some(packed) = &service.packed
                && packed.complete.value.get().is_none()
            {
                let mut all = Service::clone(service);
                all.packed = None;
                open.insert(&**key, (packed, all));
            }
        }
        let nodes = open.values().flat_map(|(packed, _)| packed.nodes.iter()).map(|(id, _)| *id);
        let nodes: BTreeSet<_> = nodes.collect();
        for i in nodes.iter().filter_map(|id| self.of_node(*id)).flat_map(|n| n.instances.iter()) {
            if let Some((_, all)) = open.get_mut(&*canonical(i.name_and_tags().0)) {
                all.add(i);
            }
        }
        for (packed, all) in open.into_values() {
            packed.complete.get_or(|| all);
        }
    }

    /// Replaces a node's decoded services and checks with the compressed `records`, if both have
    /// the same content. This saves memory, and changes no lookup's result.
    pub(super) fn pack_node(&mut self, id: NodeId, records: &PackedRecords, index: u64) {
        if let Some(node) = self.nodes.get(&id).cloned()
            && let Some(packed) = PackedNode::pack(records, index, &node, [].iter())
        {
            self.nodes.remove(&id);
            self.packed.insert(id, Arc::new(packed));
            self.relocate(&node, true);
        }
    }

    /// Replaces a node's compressed records with decoded ones. This changes no lookup's result.
    pub(super) fn unpack_node(&mut self, id: NodeId) {
        if let Some(node) = self.packed.get(&id).map(|packed| packed.unpack(id, |_| true)) {
            self.packed.remove(&id);
            self.relocate(&node, false);
            self.nodes.insert(id, Arc::new(node));
        }
    }

    fn relocate(&mut self, node: &OfNode, is_packed: bool) {
        for instance in node.instances.iter() {
            for (is_secure, name) in instance.services() {
                self.edit(is_secure, name, |service| {
                    service.write(instance, false, !is_packed);
                    service.write(instance, true, is_packed);
                });
            }
        }
    }

    /// Frees the cached decompressed copies of nodes and services that nobody has read since the
    /// last call. Returns whether there were any.
    pub fn release_idle(&mut self) -> bool {
        let mut any = false;
        for (id, node) in self.packed.clone().iter() {
            let whole = node.whole.is_idle();
            let notable = node.notable.is_idle();
            if whole || notable {
                let mut node = PackedNode::clone(node);
                if whole {
                    node.whole.value.take();
                }
                if notable {
                    node.notable.value.take();
                }
                self.packed.insert(*id, Arc::new(node));
                any = true;
            }
        }
        for (is_secure, all) in [(false, self.services.clone()), (true, self.secure.clone())] {
            for (name, service) in all.iter() {
                if service.packed.as_ref().is_some_and(|packed| packed.complete.is_idle()) {
                    self.edit(is_secure, name, |s| s.packed.as_mut()?.complete.value.take());
                    any = true;
                }
            }
        }
        any
    }
}

#[cfg(test)]
mod tests;
