//! What a server knows about the agent at the other end of a connection.

use std::net::IpAddr;

use quorate_catalog::view::View;
use quorate_core::{NodeId, wire::Keyring};
use store::access::{AclState, HostProof, Sender};

use crate::servers::Store;

/// What the TLS handshake has proven about an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Certified {
    Server,
    /// A server of another datacenter.
    RemoteServer,
    Client,
    /// The cluster does not verify the names of servers, so gossip says who is one.
    Nothing,
}

/// An agent that is connected to the server port.
pub(crate) struct Peer {
    pub(crate) ip: IpAddr,
    /// The node ID that the agent claims. Version 0.4.0 sends none.
    pub(crate) named: Option<NodeId>,
    /// Whether the agent is in this datacenter.
    pub(crate) is_near: bool,
    pub(crate) certified: Certified,
    pub(crate) host: Option<HostProof>,
    /// The gossip keys at the time of the handshake. The agent knows one of them.
    pub(crate) keys: Option<Keyring>,
}

impl Peer {
    /// Whether the agent is a server of this datacenter.
    pub(crate) fn is_server(&self, view: &View) -> bool {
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

    pub(crate) fn sender(&self, view: &View) -> Sender {
        let member = self.named.and_then(|id| view.by_id(id));
        let label = match member.filter(|m| m.record.addr.ip() == self.ip) {
            Some(member) => member.record.name.to_string(),
            None => self.ip.to_string(),
        };
        Sender::new(self.is_server(view), self.host.clone(), label).at(self.ip)
    }

    /// Whether the connection has outlived the agent's eviction: the agent is no enrolled host, and
    /// a gossip key with which it may have connected is gone. If it has a current key, it can
    /// connect again.
    pub(crate) fn is_evicted(&self, store: &Store, sender: &Sender) -> bool {
        if !store.with_acls(|acls| acls.confines(sender) && acls.host(sender).is_none()) {
            return false;
        }
        let Some((then, now)) = self.keys.as_ref().zip(store.keys().get()) else { return false };
        then.keys().any(|old| now.keys().all(|key| key != old))
    }
}

impl Store {
    /// Whether `sender` is limited to what its host may do. A new server answers before it has a
    /// replica of the ACLs, and meanwhile goes by what it has learned at its enrollment.
    pub(crate) fn confines(&self, sender: &Sender) -> bool {
        if self.with_acls(AclState::enforcement).is_none() {
            return !sender.is_server() && self.enforces_hosts();
        }
        self.with_acls(|acls| acls.confines(sender))
    }

    /// Reads this agent's replica of the ACLs.
    pub(crate) fn with_acls<T>(&self, read: impl FnOnce(&AclState) -> T) -> T {
        match self.resolver.get().and_then(std::sync::Weak::upgrade) {
            Some(resolver) => resolver.with_book(read),
            None => read(&AclState::default()),
        }
    }
}
