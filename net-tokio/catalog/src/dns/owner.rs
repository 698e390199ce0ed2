//! Finds the nodes, services and prepared queries that a DNS name refers to: its owners. A
//! certificate for the name needs permission for all of them.

use hickory_proto::rr::Name;
use quorate_core::NodeId;

use super::{
    service::{readings, split_tags},
    zone::{ParsedName, QueryTarget, ServiceName, Zone},
};
use crate::view::View;

/// The node, service or prepared query that a DNS name refers to. Names are in lower case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A node.
    Node(String),
    /// A service.
    Service(String),
    /// A prepared query.
    PreparedQuery(String),
}

impl Zone {
    /// The nodes, services or prepared queries of this datacenter that a DNS name refers to,
    /// healthy or not. The list is empty if the agent would never resolve the name. It has several
    /// entries if `a.b` is a service, and `a` is also a tag of the service `b`.
    pub fn owners(&self, view: &View, name: &str) -> Vec<Owner> {
        self.owners_at(view, Some(view.local_id), name)
    }

    /// Like [`Self::owners`], for a certificate that is ordered at `agent`. Of the names
    /// `HEX.addr.consul`, only that for this agent's address has an owner.
    pub fn owners_at(&self, view: &View, agent: Option<NodeId>, name: &str) -> Vec<Owner> {
        let is_valid =
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_valid {
            return Vec::new();
        }
        let parsed = Name::from_labels(name.split('.').map(str::as_bytes)).ok();
        let Some(ParsedName::Inside(_, _, target)) = parsed.map(|name| self.parse(&name)) else {
            return Vec::new();
        };
        match target {
            QueryTarget::Node(node) => {
                let in_full = self.node_suffixes.iter().map(|suffix| format!("{node}{suffix}"));
                let all = std::iter::once(node.clone()).chain(in_full);
                let known = all.filter(|name| view.by_name(name).is_some()).collect();
                known_or_usual(known, &node).map(Owner::Node).collect()
            }
            QueryTarget::Addr(ip) => {
                let own =
                    agent.and_then(|id| view.by_id(id)).filter(|own| own.record.addr.ip() == ip);
                let name = own.map(|own| own.record.name.as_str().to_ascii_lowercase());
                name.into_iter().map(Owner::Node).collect()
            }
            QueryTarget::Service(name) => services(view, &name),
            QueryTarget::Virtual(service) if store::addresses::split_remote(&service).is_none() => {
                vec![Owner::Service(service)]
            }
            QueryTarget::Prepared(query) => vec![Owner::PreparedQuery(query)],
            _ => Vec::new(),
        }
    }
}

/// Returns `known`, the registered nodes or services that a DNS name matches, without duplicates.
/// If there are none, returns `usual`: the one that the name would normally mean once it is
/// registered.
fn known_or_usual(mut known: Vec<String>, usual: &str) -> impl Iterator<Item = String> + use<> {
    if known.is_empty() {
        known.push(usual.to_owned());
    }
    known.sort();
    known.dedup();
    known.into_iter()
}

fn services(view: &View, asked: &ServiceName) -> Vec<Owner> {
    let (text, is_secure) = match asked {
        ServiceName::Port(name, _) => return services(view, name),
        // Names like `_web._tcp` are for SRV lookups, and are not host names that a certificate
        // could have.
        ServiceName::Underscored { .. } => return Vec::new(),
        ServiceName::Plain(text) => (text, false),
        ServiceName::Secure(text) => (text, true),
    };
    let exists = |(name, tags): &(&str, Option<&str>)| match view.services.get(name) {
        found if is_secure => found.or(view.services.secure(name)).is_some(),
        found => found.is_some_and(|service| {
            tags.is_none_or(|t| {
                !service.tagged(t).is_empty() || split_tags(service, t).0.is_empty()
            })
        }),
    };
    let known = readings(text).filter(exists).map(|(name, _)| name.to_owned()).collect();
    known_or_usual(known, text.rsplit('.').next().unwrap_or_default()).map(Owner::Service).collect()
}
