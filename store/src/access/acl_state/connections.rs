//! The service mesh records in an [`AclState`]: intentions, CAs, config entries and virtual IPs.

use std::collections::BTreeMap;

use super::{AclState, Denied, Who};
use crate::{
    access::{
        elsewhere::{self, Elsewhere},
        revocations,
        rules::{Access, Kind},
    },
    addresses::Addresses,
    authority::{Account, Root},
    intentions::Intentions,
    names,
    pairs::Pairs,
    state::own::{ACL_PREFIX, PAIRS},
};

impl AclState {
    /// Sets whether services may connect if no intention matches (`default_intention_policy`). With
    /// `None`, the default ACL policy decides.
    pub const fn set_default_for_connections(&mut self, allows: Option<bool>) {
        self.connects = allows;
    }

    /// The intentions, which say which service may connect to which.
    pub const fn intentions(&self) -> &Intentions {
        &self.intentions
    }

    /// The CAs for the certificates of services, oldest first. The last one is the active CA.
    pub fn roots(&self) -> Vec<&Root> {
        let mut all: Vec<&Root> = self.roots.values().collect();
        all.sort_by_key(|root| (root.created, &root.id));
        all
    }

    /// The virtual addresses of services.
    pub const fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// A config entry, such as `service-defaults` for `web`, as it was written.
    pub fn config(&self, kind: &str, name: &str) -> Option<&serde_json::Value> {
        self.configs.get(&format!("{kind}/{name}"))
    }

    /// The accounts of ACME clients, by the thumbprint of their keys.
    pub const fn accounts(&self) -> &BTreeMap<String, Account> {
        &self.accounts
    }

    /// Whether the record with this key affects the service mesh.
    pub fn is_about_connections(key: &str) -> bool {
        let rest = key.strip_prefix(ACL_PREFIX).unwrap_or_default();
        let kinds = ["intention/", "authority/", "address/", "config/"];
        kinds.iter().any(|kind| rest.starts_with(kind))
            || key.starts_with(revocations::PREFIX)
            || key.starts_with(elsewhere::PREFIX)
    }

    /// The service certificates that other datacenters have revoked.
    #[doc(hidden)]
    pub const fn revoked_elsewhere(&self) -> &Elsewhere {
        &self.elsewhere
    }

    /// The services that were seen to connect to each other.
    pub const fn pairs(&self) -> &Pairs {
        &self.pairs
    }

    /// Whether this is the key of a record about two services that were seen to connect.
    pub fn is_pair(key: &str) -> bool {
        key.starts_with(PAIRS)
    }

    /// Whether a service may connect to another one.
    pub fn may_connect(&self, source: &str, destination: &str) -> bool {
        let rule = self.intentions.deciding(source, destination);
        rule.map_or(self.connects_by_default(), |rule| rule.allows)
    }

    /// Whether services may connect if no intention matches.
    pub fn connects_by_default(&self) -> bool {
        self.connects.unwrap_or_else(|| self.allows_by_default())
    }
}

impl Who {
    /// Whether the caller has write access to any service or node, which a certificate requires.
    pub(crate) fn may_have_certificate(&self) -> bool {
        let has_rule = |kind| self.rights.rules.allows_some(kind, Access::Write);
        self.by_default() || has_rule(Kind::Service) || has_rule(Kind::Node)
    }

    /// Checks that the caller may use a mesh identity: the name of a service, or `NODE.node` for
    /// the programs of a host that belong to no service.
    ///
    /// # Errors
    /// Fails without write access to that service or node. The error names the missing rule.
    pub fn check_identity(&self, name: &str) -> Result<(), Denied> {
        match names::host_of(name) {
            Some(node) => self.check(Kind::Node, node, Access::Write),
            None => self.check(Kind::Service, name, Access::Write),
        }
    }
}
