//! The ACL permissions that a registration needs, at the agent, in the catalog and in transactions.
//!
//! A registration names more than its own service: a proxy's destination, the instances and checks
//! whose IDs it takes, and what an alias check follows. The token needs a permission for each.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
};

use quorate_agent::{
    handle::AgentHandle,
    servers::NODE_CHECK,
    services::{
        CheckDefinition, NODE_MAINTENANCE, Probe, Registry, SERVICE_MAINTENANCE, ServiceDefinition,
        endpoints::{Endpoint, NOMAD, THIS_HOST, host},
    },
};
use quorate_catalog::{
    record::{HOST_PROXY, ServiceRecord},
    view::{
        Member, OfNode, SERVER_SERVICE, Status, View,
        shared::{host_id, key_on, keys_of, node_key, of_agent, removal_key, temporary_key},
    },
};
use quorate_core::{TooLong, catalog::RecordKey};
use quorate_host::process;
use quorate_proxy::PortOwner;
use serde_json::Value;
use store::{
    access::{Access, AclState, Caller, Denied, Kind, Who},
    addresses::NETWORK,
    names,
    text::reader::is_empty,
};

/// The beginning of the names of the auth methods with which Nomad logs in.
const NOMAD_METHOD: &str = "nomad";
/// Maximum number of records that a host token can have on a node through the catalog API.
const MAX_HOST_RECORDS: usize = 256;

/// The Unix user and the systemd unit that identify a service's processes. See [`programs`].
type Programs = (Option<String>, Option<String>);

/// Why a caller may not register a service at this agent.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistrationDenied {
    #[error(transparent)]
    Rule(#[from] Denied),
    #[error(
        "{1}. That is needed only because the host proxy could reach another service at this \
         address and port {0}; register the IP address of your own container, or use another port"
    )]
    Port(u16, Denied),
}

/// The keys of the shared records on which a decision rests, whether these records exist or not.
pub(super) type Consulted = RefCell<BTreeSet<RecordKey>>;

/// A caller, and the node whose services and checks it wants to change.
#[derive(Clone, Copy)]
pub(super) struct Ownership<'a> {
    pub(super) who: &'a Who,
    pub(super) view: &'a View,
    pub(super) node: &'a str,
    /// This agent's services and checks. `None` for a catalog request, which is checked against
    /// `view`.
    pub(super) registry: Option<&'a Registry>,
    /// Where the lookups of nodes, instances and checks in `view` are noted.
    pub(super) consulted: Option<&'a Consulted>,
}

impl<'a> Ownership<'a> {
    /// For a catalog request about `node`.
    pub(super) const fn new(who: &'a Who, view: &'a View, node: &'a str) -> Self {
        Self { who, view, node, registry: None, consulted: None }
    }

    /// A key that is too long is left out, because no record can have it.
    fn note(&self, key: Result<RecordKey, TooLong>) {
        if let Some(consulted) = self.consulted {
            consulted.borrow_mut().extend(key);
        }
    }

    /// Looks up a node, which may be a member that has left. Other members hide an external node
    /// with their name, so they depend on no shared record.
    fn node_named(&self, name: &str) -> Option<&'a Member> {
        let found = self.view.by_name(name);
        if found.is_none_or(|m| m.external.is_some() || m.status == Status::Left) {
            self.note(node_key(name));
        }
        found
    }

    /// The node, if the catalog lists it.
    pub(super) fn listed_node(&self) -> Option<&'a Member> {
        self.node_named(self.node).filter(|m| m.status != Status::Left)
    }

    /// The services and checks of the node, for a lookup of `key` among them.
    fn in_catalog(&self, key: RecordKey) -> Option<&OfNode> {
        let member = self.listed_node()?;
        if member.external.is_some() {
            self.note(key_on(self.node, &key));
        } else {
            let target = (member.record.id, key);
            self.note(temporary_key(&target));
            self.note(removal_key(&target));
        }
        self.view.services.of_node(member.record.id)
    }

    /// An empty ID stands for the node in requests, so it never names an instance or a check.
    pub(super) fn instance(&self, id: &str) -> Option<ServiceRecord> {
        match self.registry {
            _ if id.is_empty() => None,
            Some(registry) => Some(registry.services().get(id)?.record.clone()),
            None => Some(self.in_catalog(RecordKey::service(id).ok()?)?.instance(id)?.record()),
        }
    }

    /// The ID of the instance that owns the check `id`. The result is empty for a node check.
    pub(super) fn owner_of_check(&self, id: &str) -> Option<String> {
        match self.registry {
            _ if id.is_empty() => None,
            Some(registry) => Some(registry.checks().get(id)?.definition.service_id.clone()),
            None => {
                let of_node = self.in_catalog(RecordKey::check(id).ok()?)?;
                Some(of_node.checks.get(id)?.service_id().to_owned())
            }
        }
    }

    /// Fails if the caller may not change the node.
    pub(super) fn change_node(&self) -> Result<(), Denied> {
        self.who.check(Kind::Node, self.node, Access::Write)
    }

    /// Requires `node:write` if the caller uses an enrolled host's token, so that a host can change
    /// services only on its own node.
    pub(super) fn check_host(&self) -> Result<(), Denied> {
        if self.who.is_host() { self.change_node() } else { Ok(()) }
    }

    /// Under enforcement, a host token writes external nodes only if it may write all nodes. An
    /// external node with the host's own name would appear after its eviction, and stay for good.
    pub(super) fn check_external(&self) -> Result<(), Denied> {
        if self.who.is_host() && self.view.is_enforced {
            return self.who.check(Kind::Node, "", Access::Write);
        }
        Ok(())
    }

    /// Fails if `added` more records would take a host token beyond its share of the catalog. The
    /// servers sign what the catalog API writes, so the quota for a host's gossip misses that.
    pub(super) fn check_share(&self, added: usize) -> Result<(), String> {
        if !self.who.is_host() {
            return Ok(());
        }
        let view = self.view;
        let mut count = added + host_id(self.node).map_or(0, |id| keys_of(view, id).len());
        if let Some(member) = view.member_by_name(self.node) {
            let agent = Some(member.record.id);
            count += of_agent(&view.temporary, agent).count()
                + of_agent(&view.removals, agent).count()
                + of_agent(&view.tags, agent).count();
        }
        check_host_records(count)
    }

    /// Fails if the caller may not change the instance with this ID. Succeeds if there is none.
    pub(super) fn change_instance(&self, id: &str) -> Result<(), Denied> {
        self.change_existing(id).unwrap_or(Ok(()))
    }

    /// Like [`Self::change_instance`], but requires `node:write` if no instance has this ID.
    pub(super) fn change_instance_or_node(&self, id: &str) -> Result<(), Denied> {
        self.change_existing(id).unwrap_or_else(|| self.change_node())
    }

    /// Whether the caller may change the instance `id`. `None` if there is no such instance. A
    /// request asks this for each of its checks, so the instance's record is not decoded.
    fn change_existing(&self, id: &str) -> Option<Result<(), Denied>> {
        match self.registry {
            _ if id.is_empty() => None,
            Some(registry) => Some(self.change_record(id, &registry.services().get(id)?.record)),
            None => {
                let instance = self.in_catalog(RecordKey::service(id).ok()?)?.instance(id)?;
                Some(self.change_service(id, instance.service(), instance.destination()))
            }
        }
    }

    /// Fails if the caller may not change the check with this ID. Succeeds if there is none.
    pub(super) fn change_check(&self, id: &str) -> Result<(), Denied> {
        self.owner_of_check(id).map_or(Ok(()), |owner| self.change_instance_or_node(&owner))
    }

    fn change_record(&self, id: &str, record: &ServiceRecord) -> Result<(), Denied> {
        self.change_service(id, &record.name, record.destination().as_deref())
    }

    /// Requires `service:write` on the instance's service and, for a proxy, on its destination.
    fn change_service(
        &self,
        id: &str,
        service: &str,
        destination: Option<&str>,
    ) -> Result<(), Denied> {
        for name in [service].into_iter().chain(destination.filter(|name| !name.is_empty())) {
            self.who.check(Kind::Service, name, Access::Write)?;
            if let Some(node) = names::host_of(name).filter(|n| self.node_named(n).is_some()) {
                self.who.check(Kind::Node, node, Access::Write)?;
            }
        }
        match id {
            // The host proxy receives the connections for all services of the node, so its ID needs
            // `node:write`.
            HOST_PROXY => self.change_node(),
            SERVER_SERVICE => self.who.check(Kind::Service, SERVER_SERVICE, Access::Write),
            _ => Ok(()),
        }
    }

    /// Fails if the caller may not register this instance. Its checks need [`Self::take_check_id`].
    pub(super) fn register_record(&self, id: &str, record: &ServiceRecord) -> Result<(), Denied> {
        self.change_record(id, record)?;
        self.change_instance(id)?;
        let proxy = record.extra("Proxy").unwrap_or_default();
        text(&proxy["DestinationServiceID"]).map_or(Ok(()), |id| self.change_instance(id))?;
        self.configure_envoy(id, &proxy)?;
        // In DNS, `TAG.NAME` hides a service with that dotted name, so the caller needs write
        // permission on the hidden service.
        let tagged = record.tags.iter().map(|tag| format!("{tag}.{}", record.name));
        let mut hidden = tagged.filter(|name| self.view.services.listing(name).is_some());
        hidden.try_for_each(|name| self.who.check(Kind::Service, &name, Access::Write))
    }

    /// Requires `mesh:write` for raw Envoy configuration, unless the instance `id` has the same
    /// already. With it, Envoy runs any script, and reads and writes the files of its user.
    fn configure_envoy(&self, id: &str, proxy: &Value) -> Result<(), Denied> {
        let wanted = raw_envoy_settings(proxy);
        if wanted.is_empty() {
            return Ok(());
        }
        let old_proxy = self.instance(id).and_then(|old| old.extra("Proxy")).unwrap_or_default();
        if wanted == raw_envoy_settings(&old_proxy) {
            return Ok(());
        }
        wanted.iter().try_for_each(|(name, _)| self.who.check_proxy_setting(name))
    }

    /// Fails if the caller may not give this ID to a check of the instance `owner`. An ID needs
    /// further permissions if another check has it, or if it is reserved for the agent's own
    /// checks.
    pub(super) fn take_check_id(&self, id: &str, owner: &str) -> Result<(), Denied> {
        self.change_check(id)?;
        match id.strip_prefix(SERVICE_MAINTENANCE).and_then(|rest| rest.strip_prefix(':')) {
            Some(instance) if instance != owner => self.change_instance_or_node(instance),
            _ if [NODE_MAINTENANCE, NODE_CHECK].contains(&id) => self.change_node(),
            _ => Ok(()),
        }
    }

    /// Fails if the caller may not register this service at the agent, with its checks and sidecar.
    /// `is_nomad`: whether the caller is known to be Nomad.
    pub(super) fn register_service(
        &self,
        service: &ServiceDefinition,
        is_nomad: bool,
    ) -> Result<(), RegistrationDenied> {
        let all = || [service].into_iter().chain(service.sidecar.as_deref());
        let mut own: Vec<&str> = all().map(|one| one.id.as_str()).collect();
        // A proxy's alias check may follow its destination, even if that is not registered yet.
        let proxy = service.record.extra("Proxy").unwrap_or_default();
        own.extend(text(&proxy["DestinationServiceID"]));
        for one in all() {
            self.register_record(&one.id, &one.record)?;
            self.claim_programs(&one.record)?;
            self.claim_listeners(&one.id, &one.record)?;
            // With a sidecar, the ports of a Nomad service are inside its allocation, so they
            // cannot conflict with those of other services.
            if !is_nomad || service.sidecar.is_none() {
                self.claim_port(&one.id, &one.record, is_nomad)
                    .map_err(|denied| RegistrationDenied::Port(one.record.port, denied))?;
                self.claim_proxy_ports(&one.id, &one.record)?;
            }
            for check in &one.checks {
                self.take_check_id(&check.id, &one.id)?;
                self.follow_alias(check, &own)?;
            }
        }
        Ok(())
    }

    /// Fails if the caller may not register this check at the agent.
    pub(super) fn register_check(&self, check: &CheckDefinition) -> Result<(), Denied> {
        self.change_instance_or_node(&check.service_id)?;
        self.take_check_id(&check.id, &check.service_id)?;
        self.follow_alias(check, &[])
    }

    /// An alias check shows the status and the output of other checks, so the caller has to be able
    /// to read those. `own`: the IDs of the instances that are registered with it.
    fn follow_alias(&self, check: &CheckDefinition, own: &[&str]) -> Result<(), Denied> {
        let Probe::Alias { node, service } = &check.probe else { return Ok(()) };
        let is_here = node.is_empty() || names::same(node, self.node);
        let target = if is_here { *self } else { Ownership { node, registry: None, ..*self } };
        if !is_here || service.is_empty() {
            self.who.check(Kind::Node, target.node, Access::Read)?;
        }
        if service.is_empty() || is_here && own.contains(&service.as_str()) {
            return Ok(());
        }
        // If the instance does not exist yet, assume the default: its ID is its service's name.
        let name = target.instance(service).map_or_else(|| service.clone(), |found| found.name);
        self.who.check(Kind::Service, &name, Access::Read)
    }

    /// `connect.user` and `connect.unit` decide which mesh identity a process gets. Naming the user
    /// or unit of another service on this agent therefore needs `service:write` on that service. A
    /// service without a unit owns the unit that has its name.
    fn claim_programs(&self, record: &ServiceRecord) -> Result<(), Denied> {
        let (user, unit) = programs(record);
        if user.is_none() && unit.is_none() {
            return Ok(());
        }
        let all = self.registry.into_iter().flat_map(|registry| registry.services().values());
        let mut claimed = all.map(|service| &service.record).filter(|other| {
            let (other_user, other_unit) = programs(other);
            let is_theirs = |u: &String| names::same(u, other_unit.as_ref().unwrap_or(&other.name));
            user.is_some() && user == other_user || unit.as_ref().is_some_and(is_theirs)
        });
        claimed.try_for_each(|other| self.who.check(Kind::Service, &other.name, Access::Write))
    }

    /// The proxy can identify a service's process by the port on which it listens, but a registered
    /// Unix user or systemd unit takes precedence (see [`overriding`]). Requires `service:write` on
    /// each service whose process would thus get the mesh identity of `record`.
    fn claim_listeners(&self, id: &str, record: &ServiceRecord) -> Result<(), Denied> {
        let wanted = programs(record);
        if wanted == (None, None) || self.instance(id).is_some_and(|old| programs(&old) == wanted) {
            return Ok(());
        }
        let listens = |other: &ServiceRecord| {
            let ips = [THIS_HOST, Ipv6Addr::LOCALHOST.into()].into_iter();
            let ips = ips.chain(self.node_ip()).chain(other.address.parse().ok());
            let mut listeners = ips.filter_map(|ip| PortOwner::at((ip, other.port).into()));
            overriding(&wanted, &programs(other)).is_some_and(|(user, unit)| {
                host(&other.address, self.node_ip()).is_none_or(|host| host == THIS_HOST)
                    && listeners.any(|owner| owner.runs_as(user, unit))
            })
        };
        let all = self.registry.into_iter().flat_map(|registry| registry.services().values());
        let mut all = all.map(|one| &one.record).filter(|one| one.port > 0 && one.is_ordinary());
        all.try_for_each(|other| self.refuse_if(&other.name, || listens(other)))
    }

    /// Requires `service:write` on each service that has the record's address and port. Otherwise a
    /// caller could reach that service through the host proxy and bypass its intentions. The proxy
    /// also identifies processes by the ports on which they listen.
    fn claim_port(&self, id: &str, record: &ServiceRecord, is_nomad: bool) -> Result<(), Denied> {
        let is_known = |old: ServiceRecord| {
            old.is_ordinary()
                && (&old.name, &old.address, old.port)
                    == (&record.name, &record.address, record.port)
        };
        if !record.is_ordinary()
            || self.instance(HOST_PROXY).is_none()
            || self.instance(id).is_some_and(is_known)
        {
            return Ok(());
        }
        // Registering one of the mesh's virtual IPs as the address needs `node:write`, because the
        // host's proxy would connect to it with the host's own identity.
        let ip = record.address.parse::<IpAddr>().map(|ip| ip.to_canonical());
        if matches!(ip, Ok(IpAddr::V4(ip)) if ip.octets()[0] == NETWORK) {
            self.change_node()?;
        }
        let node = self.node_ip();
        let all = self.registry.into_iter().flat_map(Endpoint::registered);
        // Nomad's services may share a port with each other, although each has its own token.
        let mut taken = all.filter(|(other, _)| !(is_nomad && other.starts_with(NOMAD)));
        taken.try_for_each(|(_, at)| self.refuse_if(&at.service, || at.is_reached_by(record, node)))
    }

    /// Requires `service:write` on each service whose port a sidecar names. A sidecar reserves its
    /// ports, which would keep the other service from registering again.
    fn claim_proxy_ports(&self, id: &str, record: &ServiceRecord) -> Result<(), Denied> {
        let Some(registry) = self.registry else { return Ok(()) };
        if record.is_ordinary() || self.instance(HOST_PROXY).is_none() {
            return Ok(());
        }
        let known = self.instance(id).map(|old| Endpoint::all(&old)).unwrap_or_default();
        let mut new = Endpoint::all(record);
        new.retain(|at| !known.contains(at));
        let node = self.node_ip();
        // Skip sidecars whose address is not this host's: they have their own loopback interface,
        // so their ports cannot conflict.
        let mut others = Endpoint::registered(registry).filter(|(id, _)| {
            let other = &registry.services()[*id].record;
            other.is_ordinary() || host(&other.address, node).is_none_or(|ip| ip == THIS_HOST)
        });
        others.try_for_each(|(_, other)| {
            self.refuse_if(&other.service, || new.iter().any(|at| at.conflicts_with(&other, node)))
        })
    }

    /// Fails if the caller lacks `service:write` on `service`, and `is_affected` says that the
    /// registration interferes with that service.
    fn refuse_if(&self, service: &str, is_affected: impl Fn() -> bool) -> Result<(), Denied> {
        let checked = self.who.check(Kind::Service, service, Access::Write);
        if checked.is_err() && is_affected() { checked } else { Ok(()) }
    }

    fn node_ip(&self) -> Option<IpAddr> {
        Some(self.view.by_name(self.node)?.record.addr.ip())
    }
}

/// Fails if `count` records on one node are more than a host token may have.
pub(super) fn check_host_records(count: usize) -> Result<(), String> {
    if count <= MAX_HOST_RECORDS {
        return Ok(());
    }
    Err(format!(
        "a host token can have {MAX_HOST_RECORDS} services and checks through the catalog API; \
         use /v1/agent/service/register"
    ))
}

/// Whether the caller's token comes from one of Nomad's auth methods. Anybody can imitate Nomad's
/// service IDs, but only an operator can name an auth method. Slow: it scans all ACL records.
pub(super) fn is_from_nomad(acls: &AclState, who: &Who) -> bool {
    let end = format!("/token/{}", who.accessor());
    // A client could give another kind of entry a name with this suffix. The first match is still
    // the real token, because tokens come before all entries whose names clients choose.
    let found = acls.entries().find(|(key, _)| key.ends_with(&end));
    let token = found.and_then(|(_, json)| serde_json::from_slice::<Value>(&json).ok());
    token.is_some_and(|token| text(&token["method"]).is_some_and(|m| m.starts_with(NOMAD_METHOD)))
}

/// Returns the Unix user and systemd unit in `wanted` if they take precedence over another
/// service's (`theirs`) in deciding a process's mesh identity. Either may be empty. Naming a user
/// or unit wins over naming neither, and a unit alone wins over a user alone.
fn overriding<'a>(wanted: &'a Programs, theirs: &Programs) -> Option<(&'a str, &'a str)> {
    let [user, unit] = [&wanted.0, &wanted.1].map(|name| name.as_deref().unwrap_or_default());
    match theirs {
        (None, None) => Some((user, unit)),
        // The other service is identified by its user. Naming a unit together with a user does not
        // take its processes, because services with different users can share a unit.
        (Some(_), None) if user.is_empty() => Some((user, unit)),
        _ => None,
    }
}

fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// The settings in a proxy's `Config` that go into Envoy's configuration as they are, such as
/// `envoy_tracing_json`. Consul's `connect envoy` may read the registration too. It ignores the
/// case of names, also beyond ASCII, and accepts a list of objects, so these forms count as well.
fn raw_envoy_settings(proxy: &Value) -> Vec<(&String, &Value)> {
    let config = &proxy["Config"];
    let objects = config.as_array().map_or(std::slice::from_ref(config), Vec::as_slice);
    let settings = objects.iter().filter_map(Value::as_object).flatten();
    let is_raw = |name: &str| {
        let name = name.to_uppercase();
        name.starts_with("ENVOY") && name.contains("JSON")
    };
    settings.filter(|(name, value)| is_raw(name) && !is_empty(value)).collect()
}

/// The Unix user and systemd unit in an instance's `Connect` block. The user becomes a UID if this
/// host knows it, and the unit loses the suffix `.service`.
fn programs(record: &ServiceRecord) -> Programs {
    let connect = record.extra("Connect").unwrap_or_default();
    let uid = |user: &str| {
        let named = || process::user_id(user);
        user.parse::<u32>().ok().or_else(named).map_or_else(|| user.to_owned(), |n| n.to_string())
    };
    let stem = |unit: &str| unit.strip_suffix(".service").unwrap_or(unit).to_owned();
    (text(&connect["User"]).map(uid), text(&connect["Unit"]).map(stem))
}

/// Finds a member of the catalog by name.
pub(crate) fn registered_by_name<'a>(view: &'a View, name: &str) -> Option<&'a Member> {
    view.by_name(name).filter(|m| m.status != Status::Left)
}

/// Fails if the caller may not read the service of this agent with this ID, if there is one.
pub(super) fn permit_read(handle: &AgentHandle, who: &Who, id: &str) -> Result<(), Denied> {
    let registry = handle.local().registry();
    let Some(service) = registry.services().get(id) else { return Ok(()) };
    who.check(Kind::Service, &service.record.name, Access::Read)
}

/// Fails if the caller may not make a change to the services and checks of this agent.
pub(super) fn permit_local<E: From<Denied>>(
    handle: &AgentHandle,
    who: &Who,
    caller: &Caller,
    change: impl FnOnce(&Ownership<'_>) -> Result<(), E>,
) -> Result<(), E> {
    if !who.is_controlled() {
        return Ok(());
    }
    let view = handle.view();
    let registry = handle.local().registry();
    let node = handle.info.name.as_str();
    let own = Ownership { who, view: &view, node, registry: Some(&*registry), consulted: None };
    // Each enrolled host has its own token. Using another host's token here needs `node:write`.
    // This host's token is exempt, because the policy of a renamed host still has the former name.
    if handle.store().is_other_host(who, caller) {
        own.change_node()?;
    }
    change(&own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_alone_overrides_the_user_of_another_service() {
        let of = |user: Option<&str>, unit: Option<&str>| -> Programs {
            (user.map(str::to_owned), unit.map(str::to_owned))
        };
        let unit = of(None, Some("php"));
        let both = of(Some("2"), Some("php"));
        assert_eq!(overriding(&unit, &of(Some("1"), None)), Some(("", "php")));
        assert_eq!(overriding(&both, &of(Some("1"), None)), None);
        assert_eq!(overriding(&both, &of(None, None)), Some(("2", "php")));
        assert_eq!(overriding(&unit, &of(None, Some("shop"))), None);
    }
}
