//! An instance of a service.

use std::{net::IpAddr, sync::Arc};

use quorate_core::{
    NodeId,
    catalog::{Body, RecordKey},
};
use store::names::same;

use super::Check;
use crate::{
    creation::shown_create_index,
    record::{CheckStatus, MeshRole, ServiceRecord, ServiceRef, TaggedAddress, Weights},
    view::{sorted::HasId, version_tag},
};

impl HasId for Instance {
    fn id(&self) -> &str {
        self.key.id()
    }
}

/// Reads the service's name, which is the first field of an encoded [`ServiceRecord`].
pub(super) fn service_name(body: &[u8]) -> &str {
    postcard::from_bytes(body).unwrap_or_default()
}

/// The address of an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Address {
    /// The instance uses the address of its node.
    Node,
    /// The instance has an IP address of its own.
    Ip(IpAddr),
    /// The instance has a host name, which must be read from its record.
    Host,
}

/// An instance of a service.
#[derive(Clone, Debug)]
pub struct Instance {
    /// The node on which the instance is registered.
    pub node: NodeId,
    pub(super) key: RecordKey,
    /// The record as it is gossiped.
    pub body: Body,
    pub(super) checks: Box<[Arc<Check>]>,
    /// The index at which the instance appeared at this agent. Clients get
    /// [`Self::shown_create_index`] instead.
    pub create_index: u64,
    /// The index at which the instance last changed. Changes of its checks do not count.
    pub modify_index: u64,
    /// The address at which clients reach the instance.
    pub address: Address,
    /// The instance's port, or 0.
    pub port: u16,
    pub(super) weights: (u16, u16),
    /// Whether the record has a `lan_ipv4` or `lan_ipv6` address that differs from its main
    /// address.
    pub(super) has_versions: bool,
    /// The result of [`ServiceRecord::destination`], which parses JSON. Each change of a node check
    /// needs it for all instances of the node.
    pub(super) destination: Option<Arc<str>>,
    pub(super) mesh_role: Option<MeshRole>,
    /// The worst status of the instance's own checks.
    pub status: CheckStatus,
}

impl Instance {
    /// Decodes an instance, or returns `None` if its record is invalid. It keeps the checks and the
    /// create index of `old`, its previous version.
    pub(super) fn new(
        node: NodeId,
        key: RecordKey,
        body: Body,
        old: Option<&Self>,
        index: u64,
    ) -> Option<Self> {
        let record = ServiceRecord::decode(&body)?;
        let short = |weight: u32| u16::try_from(weight).unwrap_or(u16::MAX);
        let Weights { passing, warning } = record.weights;
        let is_other = |a: &TaggedAddress| {
            [true, false].map(version_tag).contains(&&*a.name) && a.address != record.address
        };
        Some(Self {
            node,
            key: old.map_or(key, |old| old.key.clone()),
            body,
            checks: old.map(|old| old.checks.clone()).unwrap_or_default(),
            create_index: old.map_or(index, |old| old.create_index),
            modify_index: index,
            address: match record.address.parse().map(|ip: IpAddr| ip.to_canonical()) {
                Ok(ip) => Address::Ip(ip),
                Err(_) if record.address.is_empty() => Address::Node,
                Err(_) => Address::Host,
            },
            port: record.port,
            weights: (short(passing), short(warning)),
            has_versions: record.tagged_addresses.iter().any(is_other),
            destination: record.destination().map(Into::into),
            mesh_role: record.mesh_role(),
            status: old.map_or(CheckStatus::Passing, |old| old.status),
        })
    }

    /// The key in the catalog.
    pub const fn key(&self) -> &RecordKey {
        &self.key
    }

    /// The ID, unique on its node.
    pub fn id(&self) -> &str {
        self.key.id()
    }

    /// The instance's `CreateIndex` in the HTTP API, on which all agents agree. See
    /// [`crate::creation`].
    pub fn shown_create_index(&self) -> u64 {
        let published = ServiceRef::decode(&self.body).and_then(|record| record.create_index);
        shown_create_index(published, self.create_index)
    }

    /// The instance's own IP address, if it has one.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        match self.address {
            Address::Ip(ip) => Some(ip),
            _ => None,
        }
    }

    /// The instance's `lan_ipv4` or `lan_ipv6` address, if it has such addresses besides its main
    /// one.
    pub fn ip_of(&self, is_v4: bool) -> Option<IpAddr> {
        if !self.has_versions {
            return None;
        }
        let all = self.record().tagged_addresses;
        let found = all.iter().find(|a| a.name == version_tag(is_v4))?;
        found.address.parse().ok().filter(|ip: &IpAddr| ip.is_ipv4() == is_v4)
    }

    /// Decodes the whole record.
    pub fn record(&self) -> ServiceRecord {
        ServiceRecord::decode(&self.body).unwrap_or_default()
    }

    /// The name of the instance's service, read without decoding the other fields.
    pub fn service(&self) -> &str {
        service_name(&self.body)
    }

    /// Whether this is an instance of `service` or, with `is_secure`, a mesh endpoint for it.
    pub fn is_in(&self, service: &str, is_secure: bool) -> bool {
        match is_secure {
            true => self.offers().is_some_and(|offered| same(offered, service)),
            false => same(self.service(), service),
        }
    }

    /// Whether the instance has a tag, ignoring case.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.name_and_tags().1.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }

    /// The instance's tags, read without decoding the other fields.
    #[doc(hidden)]
    pub fn tags(&self) -> Vec<&str> {
        self.name_and_tags().1
    }

    /// The service name and the tags, read without decoding the other fields.
    pub(super) fn name_and_tags(&self) -> (&str, Vec<&str>) {
        postcard::from_bytes(&self.body).unwrap_or_default()
    }

    /// The service for which this instance accepts mesh connections, if any.
    pub(super) fn offers(&self) -> Option<&str> {
        match self.mesh_role? {
            MeshRole::Proxy => self.destination(),
            MeshRole::Native => Some(self.service()),
        }
    }

    /// Like [`ServiceRecord::destination`], without decoding the record.
    pub fn destination(&self) -> Option<&str> {
        self.destination.as_deref()
    }

    /// The names under which the instance is indexed: that of its own service, paired with `false`,
    /// and that of the service for which it accepts mesh connections, paired with `true`.
    pub(super) fn services(&self) -> impl Iterator<Item = (bool, &str)> {
        let offered = self.offers().map(|name| (true, name));
        [(false, self.service())].into_iter().chain(offered)
    }

    /// The instance's own checks, sorted by ID. The node's checks apply as well.
    pub fn checks(&self) -> &[Arc<Check>] {
        &self.checks
    }

    /// The instance's load-balancing weight while it has this status.
    pub const fn weight(&self, status: CheckStatus) -> u16 {
        match status {
            CheckStatus::Passing => self.weights.0,
            CheckStatus::Warning => self.weights.1,
            CheckStatus::Critical => 0,
        }
    }
}
