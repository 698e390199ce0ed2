//! The instances of a service that a proxy connects to, here or in another datacenter.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_base::text::escape;
use quorate_catalog::{
    prepared::{Health, instances},
    record::{CheckStatus, HOST_PROXY, Weights},
    topics::Topic,
    view::{Instance, Member, View},
};
use quorate_core::NodeId;
use quorate_host::sync::Lock as _;
use quorate_proxy::plan::{Destination, Endpoints, Transport, join, selector};
use store::{
    access::{Access, Caller, Kind, Who},
    addresses::split_remote,
    prepared::Wanted,
};
use tokio::time::sleep;

use super::{
    error::ProxyConfigError,
    federation,
    updates::{News, WatchedState, follow, rules},
};
use crate::{
    ca::leaves::LEAF_POLL_INTERVAL,
    handle::{AgentHandle, CachedEndpoints},
};

/// When a prepared query selects only some of a host's instances, the connecting proxy names them
/// to that host's proxy in the TLS handshake. This limits their number, as each takes 27 bytes.
const MAX_SELECTORS: usize = 256;
/// Maximum length of an address with its port. No host name is that long, and each instance behind
/// a host proxy has a copy of the proxy's address.
const MAX_TARGET_BYTES: usize = 512;

/// Streams the addresses of an upstream's instances to a proxy, with an update after each change.
pub fn reach(handle: &AgentHandle, caller: &Caller, to: Destination) -> News<Endpoints> {
    let handle = handle.clone();
    let caller = caller.clone();
    follow(EndpointsWatch { handle, caller, to, next: Next::Later, found: None, is_missing: false })
}

struct EndpointsWatch {
    handle: AgentHandle,
    caller: Caller,
    to: Destination,
    next: Next,
    /// Keeps the cache entry alive that all proxies with this destination share.
    found: Option<Arc<CachedEndpoints>>,
    /// Whether the prepared query did not exist when the endpoints were last computed.
    is_missing: bool,
}

/// When to compute the endpoints again.
enum Next {
    /// When this service has changed after this index.
    Change(String, u64),
    /// Immediately, by sending the other datacenter a blocking query with this index.
    Ask(String),
    Now,
    Later,
}

impl WatchedState for EndpointsWatch {
    type State = Endpoints;

    async fn look(&mut self) -> Result<Arc<Endpoints>, ProxyConfigError> {
        let before = std::mem::replace(&mut self.next, Next::Later);
        let who = self.handle.access().who(&self.caller).await?;
        let assigned = self.virtual_name().await?;
        let (there, name) = match &assigned {
            Some(name) => split_remote(name).unwrap_or((&self.to.datacenter, name)),
            None => (self.to.datacenter.as_str(), self.to.name.as_str()),
        };
        let own = self.handle.info.label.as_str();
        let is_remote = !there.is_empty() && !there.eq_ignore_ascii_case(own);
        if self.to.is_query {
            let found = match is_remote {
                true => self.ask(there, name, "prepared").await.map(|(_, reach)| reach),
                false => self.prepared(who).await,
            };
            let was_missing = self.is_missing;
            self.is_missing = found.as_ref().is_err_and(ProxyConfigError::is_missing_query);
            if self.is_missing && !was_missing {
                // The prepared query no longer exists. Send an empty list first and the error next,
                // because a proxy that gets only an error keeps using its old instances.
                self.next = Next::Now;
                return Ok(Arc::default());
            }
            return found.map(Arc::new);
        }
        if is_remote {
            let index = if let Next::Ask(index) = &before { index } else { "0" };
            let (index, reach) = self.ask(there, name, &format!("index={index}&wait=60s")).await?;
            self.next = Next::Ask(index);
            return Ok(Arc::new(reach));
        }
        let service = store::names::key(name);
        let index = index(&self.handle, &service);
        self.next = Next::Change(service.clone(), index);
        let found = shared(&self.handle, &who, &service, index)?;
        let reach = Arc::clone(&self.found.insert(found).reach);
        Ok(match who.may(Kind::Intention, &service, Access::Read) {
            true => reach,
            false => Arc::new(Endpoints { rules: None, ..Endpoints::clone(&reach) }),
        })
    }

    async fn wait(&mut self) {
        match &self.next {
            Next::Change(service, index) => {
                wait_for_instances(&self.handle, service, *index, LEAF_POLL_INTERVAL).await;
            }
            Next::Ask(_) | Next::Now => {}
            Next::Later => sleep(LEAF_POLL_INTERVAL).await,
        }
    }
}

impl EndpointsWatch {
    /// The name to which the destination is assigned, if the destination is a virtual IP.
    async fn virtual_name(&self) -> Result<Option<String>, ProxyConfigError> {
        let address = self.to.name.parse().ok().filter(|_| !self.to.is_query);
        let Some(address) = address else { return Ok(None) };
        let resolver = self.handle.access();
        let read = || resolver.with_book(|acls| acls.addresses().name(address).map(str::to_owned));
        if read().is_none() {
            resolver.catch_up().await;
        }
        read().map(Some).ok_or(ProxyConfigError::UnknownAddress(address))
    }

    /// Runs the upstream's prepared query. Returns the endpoints in this datacenter, or else those
    /// in the first failover datacenter that has a healthy instance.
    async fn prepared(&self, client: Who) -> Result<Endpoints, ProxyConfigError> {
        let resolver = self.handle.access();
        let query = resolver.prepared(&self.to.name).await?;
        let who = resolver.asker(&query, client)?;
        let wanted = &query.service;
        let mut best = local(&self.handle, &who, wanted, false)?;
        let is_empty =
            |reach: &Endpoints| reach.targets.values().all(|way| *way == Transport::Plain);
        if is_empty(&best) || best.is_last_resort {
            let given = escape(&serde_json::to_string(wanted).unwrap_or_default());
            for datacenter in self.handle.federation().datacenters_for(&wanted.failover).await {
                let asked = self.ask(&datacenter, &wanted.service, &format!("query={given}")).await;
                match asked.ok().filter(|(_, there)| !is_empty(there)) {
                    Some((_, there)) if !there.is_last_resort => return Ok(there),
                    Some((_, there)) if is_empty(&best) => best = there,
                    _ => {}
                }
            }
        }
        Ok(best)
    }

    /// Fetches the endpoints from another datacenter. Also returns the index for a blocking query.
    async fn ask(
        &self,
        there: &str,
        name: &str,
        more: &str,
    ) -> Result<(String, Endpoints), ProxyConfigError> {
        let outside = if self.handle.info.translates { "&outside" } else { "" };
        let path = format!("/v1/quorate/instances/{}?{more}{outside}", escape(name));
        let (index, mut reach) =
            federation::get::<Endpoints>(&self.handle, &self.caller, there, path).await?;
        reach.targets.retain(|_, way| *way != Transport::Plain);
        Ok((index, reach))
    }
}

/// The blocking-query topics whose changes can affect the endpoints of a service.
fn topics(service: &str) -> [Topic; 4] {
    let hosts = Topic::instances(HOST_PROXY);
    [Topic::connect(service), Topic::service(service), hosts, Topic::Intentions]
}

/// A number that changes whenever one of the service's [`topics`] does.
fn index(handle: &AgentHandle, service: &str) -> u64 {
    topics(service).iter().map(|topic| handle.changes().index(topic)).fold(0, u64::wrapping_add)
}

/// Waits until the index of a service's instances differs from `known`, but no longer than `limit`.
/// Returns the current index.
pub async fn wait_for_instances(
    handle: &AgentHandle,
    service: &str,
    known: u64,
    limit: Duration,
) -> u64 {
    let [a, b, c, d] = &topics(service);
    let is_new = || index(handle, service) != known;
    let wait = |topic| handle.changes().wait_until(topic, limit, is_new);
    tokio::select! {
        () = wait(a) => {}
        () = wait(b) => {}
        () = wait(c) => {}
        () = wait(d) => {}
    }
    index(handle, service)
}

/// The current view, if `who` may read the service and the catalog is complete.
fn view_for(handle: &AgentHandle, who: &Who, service: &str) -> Result<Arc<View>, ProxyConfigError> {
    let view = handle.view();
    // ACL rules are case-sensitive, so check the name as it was registered.
    let first = view.services.get(service).and_then(|found| found.instances().iter().next());
    let name = first.map_or_else(|| service.to_owned(), |instance| instance.record().name);
    who.check(Kind::Service, &name, Access::Read)?;
    if handle.is_complete(&view) { Ok(view) } else { Err(ProxyConfigError::CatalogIncomplete) }
}

/// The instances of a service in this datacenter. They are computed once for all proxies.
fn shared(
    handle: &AgentHandle,
    who: &Who,
    name: &str,
    index: u64,
) -> Result<Arc<CachedEndpoints>, ProxyConfigError> {
    let view = view_for(handle, who, name)?;
    let mut all = handle.proxies().found.locked();
    let before = all.get(name).and_then(Weak::upgrade);
    if let Some(same) = before.as_ref().filter(|before| before.index == index) {
        return Ok(Arc::clone(same));
    }
    let (mut reach, nodes) = targets_after(&view, name, before.as_deref());
    reach.rules = Some(handle.access().with_book(|acls| rules(acls, name)));
    let found = Arc::new(CachedEndpoints { index, reach: Arc::new(reach), nodes });
    all.retain(|_, found| found.strong_count() > 0);
    all.insert(name.to_owned(), Arc::downgrade(&found));
    Ok(found)
}

/// The [`targets`] of a service, given those that this agent has found `before` since its start.
fn targets_after(
    view: &View,
    name: &str,
    before: Option<&CachedEndpoints>,
) -> (Endpoints, BTreeMap<String, NodeId>) {
    let wanted = Wanted { service: name.to_owned(), ..Wanted::default() };
    let (mut reach, mut nodes) = targets(view, &wanted, false);
    if nodes.is_empty()
        && let Some(before) = before
    {
        // With no instance left, keep the previous TLS addresses on nodes that have failed or list
        // no services at all. Perhaps only their agent is stopped, and their proxy still serves.
        let is_silent = |node| !view.services.has_node(node) || !is_alive(view, node);
        nodes.clone_from(&before.nodes);
        reach.clone_from(&before.reach);
        reach.targets.retain(|target, way| *way != Transport::Plain && is_silent(nodes[target]));
        reach.weights.retain(|target, _| reach.targets.contains_key(target));
        nodes.retain(|target, _| reach.targets.contains_key(target));
        reach.is_last_resort = !nodes.is_empty();
    }
    // The catalog from the disk can be older than the proxies of hosts that are silent now.
    let may_lack_proxies =
        reach.is_last_resort && reach.targets.values().all(|way| *way == Transport::Plain);
    reach.is_unseen = before.is_none_or(|before| before.reach.is_unseen)
        && (may_lack_proxies || !view.services.is_offered(name));
    (reach, nodes)
}

/// The endpoints in this datacenter that match a prepared query. With `is_outside`, they have the
/// WAN addresses that other datacenters need.
///
/// # Errors
/// Fails if the caller may not read the service, or the agent's catalog is not complete yet.
pub fn local(
    handle: &AgentHandle,
    who: &Who,
    wanted: &Wanted,
    is_outside: bool,
) -> Result<Endpoints, ProxyConfigError> {
    let view = view_for(handle, who, &wanted.service)?;
    Ok(targets(&view, wanted, is_outside).0)
}

fn is_alive(view: &View, node: NodeId) -> bool {
    view.by_id(node).is_some_and(Member::is_passing)
}

/// An instance that may get connections.
struct Candidate {
    /// The address and port at which the instance, or its proxy, accepts connections.
    target: String,
    way: Transport,
    instance: Arc<Instance>,
    weight: u16,
    is_healthy: bool,
}

/// Where the healthy instances accept connections, and the node of each target. Instances with
/// weight 0 are used only if there are no others. If none is healthy, instances whose checks passed
/// when their agent failed are used, because their proxies may still work.
fn targets(
    view: &View,
    wanted: &Wanted,
    is_outside: bool,
) -> (Endpoints, BTreeMap<String, NodeId>) {
    let last_resort = view.last_resort(|view, found| {
        for one in candidates(view, wanted, is_outside).iter().filter(|one| one.is_healthy) {
            // Rank a plain-text instance lower, because most proxies do not connect to it.
            let is_plain = one.way == Transport::Plain;
            found.add(
                one.instance.node,
                if is_plain { CheckStatus::Warning } else { CheckStatus::Passing },
            );
        }
    });
    let mut all = candidates(last_resort.as_ref().unwrap_or(view), wanted, is_outside);
    let rank = |one: &Candidate| (one.is_healthy, one.weight > 0);
    // Keep only the instances with the best rank (healthy first, then weight above 0). Most proxies
    // do not connect to plain-text instances, so a healthy TLS instance is never dropped in favor
    // of a plain-text one.
    let best = all.iter().filter(|one| one.way != Transport::Plain).map(rank).max();
    let any = all.iter().map(rank).max();
    let is_healthy = any.is_some_and(|(is_healthy, _)| is_healthy);
    all.retain(|one| {
        let required = if one.way == Transport::Plain { any } else { best };
        one.is_healthy == is_healthy && Some(rank(one)) == required
    });
    let mut reach = Endpoints {
        service: store::names::key(&wanted.service),
        datacenter: view.label.as_str().to_owned(),
        is_last_resort: last_resort.is_some() || !is_healthy && !all.is_empty(),
        ..Endpoints::default()
    };
    let mut nodes = BTreeMap::new();
    let is_selective = is_selective(wanted);
    for Candidate { target, way, instance, weight, .. } in all {
        if is_selective && way == Transport::Proxy && instance.record().is_ordinary() {
            let named = reach.selectors.entry(target.clone()).or_default();
            if named.len() == MAX_SELECTORS {
                reach.omitted += 1;
                continue;
            }
            named.push(selector(instance.id()));
        }
        let sum = reach.weights.entry(target.clone()).or_default();
        *sum = sum.saturating_add(weight.max(1).into());
        nodes.insert(target.clone(), instance.node);
        reach.targets.insert(target, way);
    }
    reach.weights.retain(|_, weight| *weight != 1);
    (reach, nodes)
}

/// Whether a prepared query has filters that can match some of a host's instances but not others.
/// Without such filters, the host's proxy picks the instance itself, so that a client with an
/// outdated list still reaches newly registered instances.
fn is_selective(wanted: &Wanted) -> bool {
    wanted.only_passing
        || wanted.tags.iter().chain(&wanted.ignore_check_ids).any(|all| !all.is_empty())
        || wanted.service_meta.as_ref().is_some_and(|all| !all.is_empty())
}

/// The instances that a query finds, and those that it would find if their agent had not failed.
fn candidates(view: &View, wanted: &Wanted, is_outside: bool) -> Vec<Candidate> {
    let ignored = wanted.ignore_check_ids.clone().unwrap_or_default();
    let mut wanted = wanted.clone();
    wanted.ignore_check_ids.get_or_insert_default().push("serfHealth".into());
    let ignored_with_agent = wanted.ignore_check_ids.clone().unwrap_or_default();
    let mut health = Health::new(view, &ignored);
    let mut health_without_agent = Health::new(view, &ignored_with_agent);
    let mut host_proxies = BTreeMap::new();
    let proxies =
        view.services.secure(&wanted.service).into_iter().flat_map(|s| s.instances().iter());
    let mut covered = BTreeMap::<NodeId, BTreeSet<_>>::new();
    for proxy in proxies {
        let Some(settings) = proxy.record().extra("Proxy") else { continue };
        let behind = settings["DestinationServiceID"].as_str().map(str::to_owned);
        covered.entry(proxy.node).or_default().insert((store::names::key(&wanted.service), behind));
    }
    let mut all = Vec::new();
    let none = BTreeSet::new();
    for connect in [true, false] {
        wanted.connect = connect;
        for (member, instance) in instances(view, &Who::unrestricted(), &wanted) {
            let covered = covered.get(&instance.node).unwrap_or(&none);
            let record = instance.record();
            let host_proxy = || {
                let proxy = view.services.of_node(instance.node)?.instance(HOST_PROXY)?;
                Some(address(member, proxy, is_outside))
            };
            let own = || address(member, &instance, is_outside);
            let (target, way) = match connect {
                true if record.is_ordinary() => (own(), Transport::Native),
                true => (own(), Transport::Proxy),
                false if !record.needs_host_proxy(instance.id(), covered) => continue,
                // An instance without a sidecar is reached through its host's proxy.
                false => match host_proxies.entry(instance.node).or_insert_with(host_proxy) {
                    Some(target) => (target.clone(), Transport::Proxy),
                    None => (own(), Transport::Plain),
                },
            };
            let Some(target) = target else { continue };
            let is_healthy = health.of(member, &instance) != CheckStatus::Critical;
            let status = health_without_agent.of(member, &instance);
            let weight = behind(view, &instance).unwrap_or(&instance).weight(status);
            if is_healthy || way != Transport::Plain {
                all.push(Candidate { target, way, instance, weight, is_healthy });
            }
        }
    }
    all
}

/// The service instance behind a sidecar, whose load-balancing weights the sidecar inherits. `None`
/// if the sidecar has weights of its own.
fn behind<'a>(view: &'a View, proxy: &Instance) -> Option<&'a Arc<Instance>> {
    let record = proxy.record();
    if record.weights != Weights::default() {
        return None;
    }
    let settings = record.extra("Proxy")?;
    view.services.of_node(proxy.node)?.instance(settings["DestinationServiceID"].as_str()?)
}

/// The address and port of an instance. With `is_outside`, WAN addresses are preferred. `None` if
/// the address is too long to be real.
fn address(member: &Member, instance: &Instance, is_outside: bool) -> Option<String> {
    let record = instance.record();
    let outside = record.tagged_addresses.iter().find(|a| is_outside && a.name == "wan");
    let target = match (outside, member.outside()) {
        (Some(wan), _) => join(&wan.address, if wan.port > 0 { wan.port } else { record.port }),
        _ if !record.address.is_empty() => join(&record.address, record.port),
        (_, Some(node_wan)) if is_outside => join(node_wan, record.port),
        _ => join(&member.address(), record.port),
    };
    (target.len() <= MAX_TARGET_BYTES).then_some(target)
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        Standing,
        catalog::{RecordChange, RecordKey},
    };

    use super::*;
    use quorate_catalog::{
        record::ServiceRecord,
        testing::{CROWD, assert_linear, crowded, view},
        topics::Touched,
    };

    fn instance(name: &str, id: &str) -> RecordChange {
        let record = ServiceRecord { name: name.into(), port: 80, ..ServiceRecord::default() };
        let owner = NodeId::from_bytes([11; 16]);
        let key = RecordKey::service(id).unwrap();
        RecordChange { owner, key, body: Some(record.encode().unwrap()) }
    }

    #[test]
    fn the_checks_and_the_proxy_of_a_node_are_not_repeated_for_each_instance() {
        let wanted = Wanted { service: "web".into(), ..Wanted::default() };
        for (address, count) in [("host".to_owned(), CROWD), ("x".repeat(MAX_TARGET_BYTES), 0)] {
            let mut view = crowded("check-", CheckStatus::Warning);
            let record = ServiceRecord { name: HOST_PROXY.into(), address, ..Default::default() };
            let proxy = RecordChange { body: record.encode().ok(), ..instance("", HOST_PROXY) };
            view.services.apply(vec![proxy], 30, |_| None, &mut Touched::default());
            assert_linear(|| assert_eq!(candidates(&view, &wanted, false).len(), count));
        }
    }

    #[test]
    fn a_catalog_that_may_lack_the_proxies_of_silent_hosts_takes_no_instances_away() {
        let [alive, silent] = [11, 12].map(|n| NodeId::from_bytes([n; 16]));
        let look = |owner, services: &[&str], before: Option<&CachedEndpoints>| {
            let mut view = view(20);
            view.set_standing(silent, Standing::Silent);
            let all = services.iter().map(|name| RecordChange { owner, ..instance(name, name) });
            view.services.apply(all.collect(), 30, |_| None, &mut Touched::default());
            let (reach, nodes) = targets_after(&view, "web", before);
            assert_eq!(reach.targets.len(), 1);
            CachedEndpoints { index: 0, reach: Arc::new(reach), nodes }
        };
        let restarted = look(silent, &["web"], None);
        assert!(restarted.reach.is_unseen);
        assert!(look(silent, &["web"], Some(&restarted)).reach.is_unseen);
        assert!(!look(silent, &["web", HOST_PROXY], Some(&restarted)).reach.is_unseen);
        let confirmed = look(alive, &["web"], Some(&restarted));
        assert!(!confirmed.reach.is_unseen, "a live host really has no proxy");
        assert!(!look(silent, &["web"], Some(&confirmed)).reach.is_unseen);
    }

    #[test]
    fn a_client_chooses_from_up_to_256_instances_of_a_host() {
        let wanted = Wanted { service: "web".into(), only_passing: true, ..Wanted::default() };
        for count in [256, 257] {
            let all = (0..count).map(|n| instance("web", &format!("web-{n}")));
            let all = all.chain([instance(HOST_PROXY, HOST_PROXY)]).collect();
            let mut view = view(20);
            view.services.apply(all, 30, |_| None, &mut Touched::default());
            let (reach, _) = targets(&view, &wanted, false);
            let proxy = "127.0.0.11:80";
            assert_eq!((reach.selectors[proxy].len(), reach.weights[proxy]), (256, 256));
            assert_eq!(reach.omitted, count - 256);
        }
    }
}
