//! The service `consul`, which every server offers.

use std::collections::BTreeMap;

use quorate_core::{
    NodeId, Role,
    catalog::{Body, RecordChange, RecordKey, RecordKind},
};

use super::{Member, Status};
use crate::record::ServiceRecord;

/// The version of Consul that clients should see. Some refuse to work with older ones.
pub const CONSUL_VERSION: &str = "1.8.7";
/// The name and the ID of the service that every server offers.
pub const SERVER_SERVICE: &str = crate::record::SERVER_SERVICE;
/// The Raft protocol of Consul 1.8.
pub const RAFT_PROTOCOL: u8 = 3;
/// Serf's memberlist protocol as of Consul 1.8: oldest, newest and current version.
pub const SERF_PROTOCOL: (u8, u8, u8) = (1, 5, 2);

/// The services that users have registered with the ID `consul`, for example to add tags for a load
/// balancer. On a server, such a registration replaces the built-in service.
#[derive(Debug, Default)]
pub struct Replaced(BTreeMap<NodeId, Body>);

impl Replaced {
    /// Tracks registrations with the ID `consul`. If one is removed from a server, `changed` is
    /// rewritten to restore the built-in service.
    pub fn take(&mut self, changed: &mut RecordChange, owner: Option<&Member>) {
        if changed.key.kind != RecordKind::SERVICE || changed.key.id() != SERVER_SERVICE {
            return;
        }
        if let Some(body) = &changed.body {
            self.0.insert(changed.owner, body.clone());
        } else {
            self.0.remove(&changed.owner);
            changed.body = server_service(changed.owner, owner).and_then(|own| own.body);
        }
    }

    /// Whether a member has registered its own service with the ID `consul`.
    pub fn has(&self, owner: NodeId) -> bool {
        self.0.contains_key(&owner)
    }

    /// Returns the catalog change that updates or removes the service `consul` on the node `owner`
    /// after its membership has changed. `member` is `None` if the member was removed.
    pub fn offer(&self, owner: NodeId, member: Option<&Member>) -> Option<RecordChange> {
        let own = server_service(owner, member)?;
        let is_listed = member.is_some_and(|m| m.status != Status::Left);
        let registered = if is_listed { self.0.get(&owner).cloned() } else { None };
        Some(RecordChange { body: registered.or(own.body), ..own })
    }
}

/// The built-in record of the service `consul` for a member. Its body is `None`, which removes the
/// service, if the member is a client, has left or was removed.
pub(crate) fn server_service(owner: NodeId, member: Option<&Member>) -> Option<RecordChange> {
    let member = member.filter(|m| m.status != Status::Left);
    let body = member.and_then(|m| {
        let Role::Server { port, .. } = m.record.role else { return None };
        let (min, max, current) = SERF_PROTOCOL;
        let meta = [
            ("non_voter", "false".to_owned()),
            ("raft_version", RAFT_PROTOCOL.to_string()),
            ("serf_protocol_current", current.to_string()),
            ("serf_protocol_max", max.to_string()),
            ("serf_protocol_min", min.to_string()),
            ("version", CONSUL_VERSION.to_owned()),
        ];
        let meta = meta.map(|(k, v)| (k.to_owned(), v)).into();
        let name = SERVER_SERVICE.to_owned();
        ServiceRecord { name, port, meta, ..ServiceRecord::default() }.encode().ok()
    });
    Some(RecordChange { owner, key: RecordKey::service(SERVER_SERVICE).ok()?, body })
}
