//! Visits the instances of services in the order in which responses list them. A large catalog
//! stores each node's records in a compact encoding. To save memory, only one batch of instances is
//! decoded at a time, and none stays decoded.

use std::sync::Arc;

use quorate_catalog::{
    record::CheckStatus,
    view::{Check, Instance, Member, ServiceListing, View},
};
use store::names::same;

use crate::{
    budget::{ELEMENT, LOOKUP, steps_for},
    call::Call,
    handlers::nodes::NodeSelector,
};

/// Approximate number of instances decoded per batch when several services are listed, at 750 bytes
/// each. Smaller batches are slower, because each batch decodes the records of its nodes again.
const BATCH_INSTANCES: usize = 16_384;
/// Number of instances decoded per batch when one service is listed. It can be small, because each
/// node is then decoded only once.
const SINGLE_BATCH_INSTANCES: usize = 64;

/// An instance with its node.
#[derive(Clone, Copy)]
pub(crate) struct Found<'a> {
    pub(crate) member: &'a Member,
    pub(crate) instance: &'a Instance,
    /// The node's own checks.
    pub(crate) node_checks: &'a [Arc<Check>],
}

impl Found<'_> {
    /// The worst status of the instance and its node, as [`View::health`] computes it.
    pub(crate) fn health(self, view: &View) -> CheckStatus {
        let checks = self.node_checks.iter().map(|check| check.status);
        let worst = checks.fold(self.instance.status, Ord::max);
        if view.is_up(self.member) { worst } else { CheckStatus::Critical }
    }
}

/// An entry in a batch of instances to visit: one already decoded instance (`plain`), or all
/// instances of a service on a node whose records must first be decoded into `unpacked`.
struct Slot<'a> {
    service: &'a str,
    member: &'a Member,
    plain: Option<&'a Instance>,
    unpacked: Vec<Arc<Instance>>,
    node_checks: Vec<Arc<Check>>,
}

/// Which instances a request wants.
#[derive(Clone, Copy)]
pub(crate) struct Instances<'a> {
    pub(crate) view: &'a View,
    pub(crate) call: &'a Call<'a>,
    /// Whether the request is for a service's mesh endpoints: proxies and native instances. As in
    /// Consul, `?tag=` is then ignored.
    pub(crate) is_secure: bool,
}

impl<'a> Instances<'a> {
    /// The service with this name, if the caller may see it.
    pub(crate) fn service(self, name: &str) -> Option<ServiceListing<'a>> {
        let all = &self.view.services;
        let found = if self.is_secure { all.secure_listing(name) } else { all.listing(name) };
        found.filter(|service| self.call.sees_service(service.name()))
    }

    /// Visits the instances of the service in the path.
    pub(crate) fn visit_requested(self, visit: &mut dyn FnMut(Found<'_>)) {
        self.visit(self.service(self.call.param).as_slice(), visit);
    }

    /// Visits the instances that have all requested tags, on the requested nodes.
    pub(crate) fn visit(self, services: &[ServiceListing<'a>], visit: &mut dyn FnMut(Found<'_>)) {
        let Self { view, call, .. } = self;
        if !call.affords(services.iter().map(|s| s.instance_count()).sum::<usize>() * ELEMENT) {
            return;
        }
        let max = if services.len() > 1 { BATCH_INSTANCES } else { SINGLE_BATCH_INSTANCES };
        let nodes = NodeSelector::new(call);
        let mut batch = Vec::new();
        let mut size = 0;
        for service in services {
            let places = service.places();
            let per_place = service.instance_count().div_ceil(places.len().max(1));
            let places = places.into_iter().filter_map(|(id, i)| Some((view.by_id(id)?, i)));
            let mut places: Vec<_> = places.filter(|(m, _)| nodes.matches(m)).collect();
            nodes.sort(view, &mut places);
            for (member, plain) in places {
                let service = service.name();
                let plain = plain.map(|i| &**i);
                batch.push(Slot { service, member, plain, unpacked: vec![], node_checks: vec![] });
                size += per_place;
                if size >= max {
                    size = 0;
                    if !self.flush(&mut batch, visit) {
                        return;
                    }
                }
            }
        }
        self.flush(&mut batch, visit);
    }

    fn unpack(self, batch: &mut [Slot<'a>]) {
        let Self { view, call, is_secure } = self;
        let packed = batch.iter_mut().filter(|slot| slot.plain.is_none());
        let mut packed: Vec<_> = packed.map(|slot| (slot.member.record.id, slot)).collect();
        packed.sort_by_key(|(id, _)| *id);
        for slots in packed.chunk_by_mut(|a, b| a.0 == b.0) {
            let id = slots[0].0;
            let totals = view.services.totals(slots[0].0);
            if !call.spend(LOOKUP + totals.instances + totals.checks) {
                return;
            }
            let wanted = |name: &str| slots.iter().any(|(_, slot)| same(slot.service, name));
            let Some(node) = view.services.peek_services(id, is_secure, &wanted) else { continue };
            for (_, slot) in slots {
                let own = node.instances.iter().filter(|i| i.is_in(slot.service, is_secure));
                slot.unpacked = own.cloned().collect();
                slot.node_checks = node.own_checks().cloned().collect();
            }
        }
    }

    /// Visits the instances in a batch, and empties it. Returns `false` if the request's work
    /// budget is used up.
    fn flush(self, batch: &mut Vec<Slot<'a>>, visit: &mut dyn FnMut(Found<'_>)) -> bool {
        let Self { view, call, is_secure } = self;
        self.unpack(batch);
        for Slot { member, plain, unpacked, mut node_checks, .. } in batch.drain(..) {
            if plain.is_some() {
                node_checks = view.services.peek_own_checks(member.record.id);
            }
            for instance in plain.into_iter().chain(unpacked.iter().map(|i| &**i)) {
                if !call.spend(1 + node_checks.len() + steps_for(instance.body.len())) {
                    return false;
                }
                if (is_secure || call.query.all("tag").all(|tag| instance.has_tag(tag)))
                    && call.sees_node(member.record.name.as_str())
                    && (!is_secure || call.sees_service(instance.service()))
                {
                    visit(Found { member, instance, node_checks: &node_checks });
                }
            }
        }
        call.goes_on()
    }
}
