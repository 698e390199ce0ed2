//! What a server knows about the agent at the other end of a connection.

use std::net::IpAddr;

use quorate_catalog::view::View;
use quorate_core::{NodeId, wire::Keyring};
use store::access::{HostProof, Sender};

use crate::{acl::AclResolver, federation::Federation, rpc::keys::Keys};

/// What the TLS handshake has proven about an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Certified {
    Server,
    /// A server of another datacenter.
    RemoteServer,
    Client,
    /// The cluster does not verify the names of servers, so gossip says who is one.
    Nothing,
}

/// An agent that is connected to the server port.
pub(super) struct Peer {
    pub(super) ip: IpAddr,
    /// The node ID that the agent claims. Version 0.4.0 sends none.
    pub(super) named: Option<NodeId>,
    /// Whether the agent is in this datacenter.
    pub(super) is_near: bool,
    /// Whether the agent has connected with the TLS settings from before an adoption.
    pub(super) is_former: bool,
    pub(super) certified: Certified,
    pub(super) host: Option<HostProof>,
    /// The gossip keys at the time of the handshake. The agent knows one of them.
    pub(super) keys: Option<Keyring>,
}

impl Peer {
    /// Whether the agent is a server of this datacenter.
    pub(super) fn is_server(&self, view: &View) -> bool {
        let is_listed = || match self.named {
            Some(id) => view.by_id(id).is_some_and(|m| m.record.role.is_server()),
            None => view.servers().any(|m| m.record.addr.ip() == self.ip),
        };
        match self.certified {
            Certified::Server => self.is_near,
            Certified::RemoteServer | Certified::Client => false,
            Certified::Nothing => self.is_near && is_listed(),
        }
    }

    pub(super) fn sender(&self, view: &View) -> Sender {
        let member = self.named.and_then(|id| view.by_id(id));
        let label = match member.filter(|m| m.record.addr.ip() == self.ip) {
            Some(member) => member.record.name.to_string(),
            None => self.ip.to_string(),
        };
        Sender::new(self.is_server(view), self.host.clone(), label).at(self.ip)
    }

    /// Whether the agent is a server of a datacenter that an operator has removed. Such a server is
    /// pruned from the WAN pool, so one that is no member any more counts, too.
    pub(super) fn is_of_removed_datacenter(&self, federation: &Federation) -> bool {
        if self.is_near {
            return false;
        }
        let Some((wan, id)) = federation.datacenters().zip(self.named) else { return false };
        let removed = wan.removed();
        let view = wan.node().view();
        let datacenter = view.by_id(id).map(|m| view.datacenter(m).to_ascii_lowercase());
        !removed.is_empty() && datacenter.is_none_or(|name| removed.contains(&name))
    }

    /// Whether the connection has outlived the agent's eviction: the agent is no enrolled host, and
    /// a gossip key with which it may have connected is gone. If it has a current key, it can
    /// connect again.
    pub(super) fn is_evicted(&self, access: &AclResolver, keys: &Keys, sender: &Sender) -> bool {
        if !access.with_book(|acls| acls.confines(sender) && acls.host(sender).is_none()) {
            return false;
        }
        let Some((then, now)) = self.keys.as_ref().zip(keys.get()) else { return false };
        then.keys().any(|old| now.keys().all(|key| key != old))
    }
}
