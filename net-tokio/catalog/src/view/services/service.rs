//! All instances with the same name.

use std::{borrow::Cow, cmp::Reverse, collections::BTreeMap, sync::Arc};

use quorate_core::NodeId;

use super::{Address, Instance, unpacked::Unpacked};
use crate::view::{sorted::Sorted, tree::Tree};

/// Instances, sorted by node and ID.
pub type Instances = Sorted<Instance>;

fn place(i: &Instance) -> (NodeId, &str) {
    (i.node, i.id())
}

/// Stores `new` at the position of `instance`, or removes that instance if `new` is `None`.
fn write(all: &mut Instances, instance: &Instance, new: Option<&Arc<Instance>>) {
    all.write_at(|other| place(other).cmp(&place(instance)), new.cloned());
}

/// A service: all instances with the same name, ignoring case.
#[derive(Clone, Debug, Default)]
pub struct Service {
    /// The service's name, in the letter case with which its first instance was registered.
    name: String,
    instances: Instances,
    /// The instances with each tag.
    tags: Tree<Arc<str>, Instances>,
    /// Number of instances by weight.
    weights: BTreeMap<u16, usize>,
    /// Number of instances that have an IPv6 address or a host name of their own.
    non_ipv4_count: usize,
    /// Number of instances by `CreateIndex`, the highest first.
    create_indexes: Tree<Reverse<u64>, u32>,
    /// The instances whose records are stored compressed, which the other fields leave out. Lookups
    /// such as `Services::get` return a copy of the service that includes them.
    pub(super) packed: Option<Box<PackedInstances>>,
}

/// Counts, by node and by tag, the instances of a service whose records are stored compressed.
#[derive(Clone, Debug, Default)]
pub(super) struct PackedInstances {
    /// Number of compressed instances on each node.
    pub(super) nodes: Tree<NodeId, u32>,
    pub(super) tags: Tree<Arc<str>, u32>,
    /// The total number of compressed instances.
    pub(super) len: usize,
    /// The highest `CreateIndex` that a compressed instance has had. It does not fall at a removal,
    /// because that would take memory for each instance.
    pub(super) newest_create_index: u64,
    /// A cached copy of the service with all its instances decoded.
    pub(super) complete: Unpacked<Service>,
}

impl Service {
    pub(super) fn new(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    /// The service's name, in the letter case with which its first instance was registered.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// All instances, sorted by node and ID.
    pub fn instances(&self) -> &Instances {
        &self.instances
    }

    /// Number of instances, including those that are stored compressed.
    pub(super) fn len(&self) -> usize {
        self.instances.len() + self.packed.as_ref().map_or(0, |packed| packed.len)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.instances.is_empty() && self.packed.is_none()
    }

    /// A number that the `CreateIndex` of no instance exceeds, whether it is compressed or not.
    pub(super) fn newest_create_index(&self) -> u64 {
        let plain = self.create_indexes.iter().next().map_or(0, |(Reverse(index), _)| *index);
        let packed = self.packed.as_ref().map_or(0, |packed| packed.newest_create_index);
        plain.max(packed)
    }

    /// The instances with a tag. Its case does not matter.
    pub fn tagged(&self, tag: &str) -> Cow<'_, Instances> {
        let mut found = self.tags.iter().filter(|(t, _)| t.eq_ignore_ascii_case(tag));
        let mut all = found.next().map(|(_, list)| Cow::Borrowed(list)).unwrap_or_default();
        for instance in found.flat_map(|(_, others)| others.iter()) {
            write(all.to_mut(), instance, Some(instance));
        }
        all
    }

    /// The instances that have all of these tags. Their case does not matter.
    pub fn with_tags<'t>(&self, tags: impl IntoIterator<Item = &'t str>) -> Cow<'_, Instances> {
        let mut each = tags.into_iter().map(|tag| self.tagged(tag));
        let first = each.next().unwrap_or(Cow::Borrowed(&self.instances));
        each.fold(first, |a, b| {
            let (few, many) = if a.len() <= b.len() { (a, b) } else { (b, a) };
            let mut both = Instances::default();
            for i in few.iter().filter(|i| many.has_at(|other| place(other).cmp(&place(i)))) {
                write(&mut both, i, Some(i));
            }
            Cow::Owned(both)
        })
    }

    /// The highest weight of an instance.
    pub fn heaviest(&self) -> u16 {
        self.weights.last_key_value().map_or(0, |(weight, _)| *weight)
    }

    /// Whether no instance has an IPv6 address or a host name of its own.
    pub const fn is_ipv4(&self) -> bool {
        self.non_ipv4_count == 0
    }

    /// The tags of all instances, sorted.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        self.tags.iter().map(|(tag, _)| &**tag)
    }

    /// Adds or removes an instance. With `is_packed`, its node stores it compressed, so it is only
    /// counted here. If a fully decoded copy of the service is cached, that copy is updated too.
    pub(super) fn write(&mut self, instance: &Arc<Instance>, is_added: bool, is_packed: bool) {
        if is_packed {
            let packed = self.packed.get_or_insert_default();
            packed.nodes.count(instance.node, is_added);
            packed.newest_create_index =
                packed.newest_create_index.max(instance.shown_create_index());
            packed.len = packed.len.saturating_add_signed(if is_added { 1 } else { -1 });
            for tag in instance.name_and_tags().1 {
                packed.tags.count(tag.into(), is_added);
            }
            self.packed.take_if(|packed| packed.nodes.is_empty());
        } else if is_added {
            self.add(instance);
        } else {
            self.remove(instance);
        }
        if let Some(all) = self.packed.as_mut().and_then(|p| p.complete.value.get_mut()) {
            Arc::make_mut(all).write(instance, is_added, false);
        }
    }

    /// Adds an instance, which must not be in the service yet.
    pub(super) fn add(&mut self, instance: &Arc<Instance>) {
        write(&mut self.instances, instance, Some(instance));
        *self.weights.entry(heavier(instance)).or_default() += 1;
        self.create_indexes.count(Reverse(instance.shown_create_index()), true);
        self.non_ipv4_count += usize::from(!is_ipv4(instance));
        for tag in instance.name_and_tags().1 {
            if let Some(tagged) = self.tags.get_mut(tag) {
                write(tagged, instance, Some(instance));
            } else {
                let mut tagged = Instances::default();
                write(&mut tagged, instance, Some(instance));
                self.tags.insert(tag.into(), tagged);
            }
        }
    }

    /// Removes an instance, which must be in the service.
    pub(super) fn remove(&mut self, instance: &Instance) {
        write(&mut self.instances, instance, None);
        let weight = heavier(instance);
        if let Some(count) = self.weights.get_mut(&weight) {
            *count -= 1;
            if *count == 0 {
                self.weights.remove(&weight);
            }
        }
        self.create_indexes.count(Reverse(instance.shown_create_index()), false);
        self.non_ipv4_count -= usize::from(!is_ipv4(instance));
        for tag in instance.name_and_tags().1 {
            if let Some(tagged) = self.tags.get_mut(tag) {
                write(tagged, instance, None);
                if tagged.is_empty() {
                    self.tags.remove(tag);
                }
            }
        }
    }
}

fn heavier(i: &Instance) -> u16 {
    i.weights.0.max(i.weights.1)
}

fn is_ipv4(i: &Instance) -> bool {
    match i.address {
        _ if i.has_versions => false,
        Address::Node => true,
        Address::Ip(ip) => ip.is_ipv4(),
        Address::Host => false,
    }
}
