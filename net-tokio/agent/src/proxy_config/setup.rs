//! Computes a mesh proxy's configuration: its services, with certificates, intentions and ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_catalog::{
    doctor::{
        observation::{OBSERVED, Observation},
        report::{Notice, NoticeKind, abridged},
    },
    record::{CheckStatus, HOST_PROXY, PROXY, ServiceRecord},
    topics::Topic,
};
use quorate_host::{clock::now_ms, sync::Lock as _};
use quorate_proxy::plan::{FullSetup, Instance, PATIENCE_MS, Service, Setup, Sidecar};
use serde_json::Value;
use store::{
    access::{AclState, Caller, Who},
    authority::Root,
    consul::why_held,
};
use tokio::{sync::watch, time::Instant};

use super::{
    error::ProxyConfigError,
    federation,
    sidecar::{self, Defaults},
    token,
    updates::{News, WatchedState, follow, rules},
};
use crate::{
    acl::AccessError,
    ca::leaves::LEAF_POLL_INTERVAL,
    handle::AgentHandle,
    services::{
        self, CheckFields, Outcome, Registry, ServiceDefinition, ServiceFields, endpoints::NOMAD,
    },
    store_error::StoreError,
};

/// Time for which the TCP check of the host's proxy may be critical before it is deregistered.
const GIVEN_UP: Duration = Duration::from_secs(72 * 3600);

/// The ID of the TTL check that warns if the host's proxy cannot serve some local services, for
/// lack of certificates. It never expires, because a separate TCP check says whether the proxy
/// runs.
const COMPLETE: &str = "quorate-proxy:services";
const ENDLESS_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Which services a proxy requests configuration for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// All services of this host. Other hosts reach the proxy on this port.
    Host(u16),
    /// The registered proxy with this ID.
    Sidecar(String),
    /// The service with this name, for an unregistered proxy that gets its ports from the command
    /// line.
    Service(String),
}

/// Streams a proxy's configuration, with an update after each change.
pub fn setup(handle: &AgentHandle, caller: &Caller, wanted: Wanted) -> News<Setup> {
    follow(setup_watch(handle, caller, wanted))
}

/// Like [`setup`], but each update also lists the revoked hosts, whose certificates the proxy must
/// refuse.
#[doc(hidden)]
pub fn full_setup(handle: &AgentHandle, caller: &Caller, wanted: Wanted) -> News<FullSetup> {
    follow(FullSetupWatch(setup_watch(handle, caller, wanted)))
}

struct FullSetupWatch(SetupWatch);

impl WatchedState for FullSetupWatch {
    type State = FullSetup;

    async fn look(&mut self) -> Result<Arc<FullSetup>, ProxyConfigError> {
        let setup = Arc::unwrap_or_clone(self.0.look().await?);
        let resolver = self.0.handle.access();
        let revoked = resolver.with_book(|acls| acls.revoked().tags().collect());
        let elsewhere = resolver.with_book(|acls| acls.revoked_elsewhere().clone());
        Ok(Arc::new(FullSetup { setup, revoked, elsewhere }))
    }

    async fn wait(&mut self) {
        self.0.wait().await;
    }
}

fn setup_watch(handle: &AgentHandle, caller: &Caller, wanted: Wanted) -> SetupWatch {
    if let Wanted::Host(_) = wanted {
        handle.proxies().host_streams.locked().open += 1;
    }
    SetupWatch {
        local: handle.local().changes(),
        claims: handle.proxies().claims.subscribe(),
        handle: handle.clone(),
        caller: caller.clone(),
        wanted,
        index: 0,
        record: None,
        as_proxy: None,
        begun_at: None,
        told: None,
        _notice: None,
        _left_out: Vec::new(),
    }
}

struct SetupWatch {
    handle: AgentHandle,
    caller: Caller,
    wanted: Wanted,
    local: watch::Receiver<u64>,
    claims: watch::Receiver<BTreeMap<String, usize>>,
    /// The index of [`Topic::Intentions`] when the configuration was last computed.
    index: u64,
    /// The sidecar's registration when the configuration was last computed.
    record: Option<ServiceRecord>,
    /// The last registration that described a proxy. A deregistered sidecar keeps using it, with
    /// current intentions, because its service may need a while to shut down.
    as_proxy: Option<ServiceRecord>,
    /// The address of this host when `begin` last recorded this proxy as running.
    begun_at: Option<String>,
    /// The last output that was reported to [`COMPLETE`], the health check that lists the services
    /// which the host's proxy cannot serve.
    told: Option<String>,
    /// Set while the proxy's ACL token does not exist. `quorate doctor` reports the problem for as
    /// long as this value is held.
    _notice: Option<Arc<Notice>>,
    /// Tells `quorate doctor` of each service that the host's proxy cannot serve.
    _left_out: Vec<Arc<Notice>>,
}

impl WatchedState for SetupWatch {
    type State = Setup;

    async fn look(&mut self) -> Result<Arc<Setup>, ProxyConfigError> {
        self.local.mark_unchanged();
        self.claims.mark_unchanged();
        if let Wanted::Sidecar(id) = &self.wanted {
            self.record =
                self.handle.local().registry().services().get(id).map(|s| s.record.clone());
            let kind = self.record.as_ref().and_then(|record| record.extra("Kind"));
            if kind.is_some_and(|kind| kind == PROXY) {
                self.as_proxy.clone_from(&self.record);
            }
        }
        self.index = self.handle.changes().index(&Topic::Intentions);
        let resolver = self.handle.access();
        let who = token::resolve(&self.handle, &self.caller).await;
        let is_gone = matches!(who, Err(ProxyConfigError::Token(AccessError::Unknown)));
        let notice = || Notice::new(NoticeKind::ProxyToken, "", "");
        self._notice = is_gone.then(|| self.handle.history().notices.hold(notice()));
        let who = who?;
        let roots = resolver.roots().await?;
        let root = roots.last().ok_or(ProxyConfigError::NoCa)?;
        let (mut setup, optional) = resolver.with_book(|acls| self.services(acls))?;
        setup.trust_domain.clone_from(&root.domain);
        setup.authorities = roots.iter().map(|root| root.certificate.clone() + "\n").collect();
        setup.authorities += &federation::cas(&self.handle).await;
        self.certify(&mut setup, &who, &roots).await;
        // A proxy cannot work without its own certificate. Send an error instead of an update, so
        // that it keeps the certificates that it has.
        let needs = |name: &str| setup.host.is_empty() || name == setup.host;
        if let Some((_, why)) = setup.problems.iter().find(|(name, _)| needs(name)) {
            return Err(ProxyConfigError::Certificate(why.clone()));
        }
        setup.sidecars.retain(|_, sidecar| setup.services.contains_key(&sidecar.service));
        // The check of the host's proxy has the host's address, so a new address needs a new
        // registration. That also resets the check which `tell` updates.
        let has_moved = self.begun_at.as_ref() != Some(&setup.address);
        if self.begun_at.is_none() || has_moved && matches!(self.wanted, Wanted::Host(_)) {
            self.begin(&setup.address).await?;
            self.begun_at = Some(setup.address.clone());
            self.told = None;
        }
        if !setup.host.is_empty() {
            self.tell(&setup, &optional).await;
        }
        Ok(Arc::new(setup))
    }

    /// Waits until the proxy's configuration may have changed, but no longer than
    /// [`LEAF_POLL_INTERVAL`], because changes of tokens and certificates can only be found by
    /// polling.
    async fn wait(&mut self) {
        // A host can have hundreds of sidecars, so each wakes only for its own registration.
        let is_new = || match &self.wanted {
            Wanted::Host(_) => true,
            Wanted::Service(_) => false,
            Wanted::Sidecar(id) => {
                let registry = self.handle.local().registry();
                registry.services().get(id).map(|s| &s.record) != self.record.as_ref()
            }
        };
        let local = async { while self.local.changed().await.is_ok() && !is_new() {} };
        tokio::select! {
            () = local => {}
            Ok(()) = self.claims.changed(), if matches!(self.wanted, Wanted::Host(_)) => {}
            () = self.handle.changes()
                .wait(&Topic::Intentions, self.index, LEAF_POLL_INTERVAL) => {}
        }
    }
}

impl SetupWatch {
    /// Builds the proxy's configuration, without certificates yet. Also returns the services that
    /// have sidecars of their own, so that no warning is due if the host's proxy cannot serve them.
    fn services(&self, acls: &AclState) -> Result<(Setup, BTreeSet<String>), ProxyConfigError> {
        let info = &self.handle.info;
        let registry = self.handle.local().registry();
        let mut setup = Setup {
            datacenter: info.label.as_str().to_owned(),
            address: self.handle.own_ip().to_string(),
            ..Setup::default()
        };
        let mut optional = BTreeSet::new();
        match &self.wanted {
            Wanted::Service(name) => drop(add(&mut setup, acls, name, &Value::Null)),
            Wanted::Sidecar(id) => {
                let found = self.as_proxy.as_ref().or(self.record.as_ref());
                let found = found.ok_or_else(|| ProxyConfigError::Unregistered(id.clone()))?;
                let sidecar = sidecar::read(acls, found);
                let sidecar = sidecar.ok_or_else(|| ProxyConfigError::NotProxy(id.clone()))?;
                if let Some(why) = why_held(acls, &sidecar.settings) {
                    return Err(ProxyConfigError::Certificate(why));
                }
                let service = add(&mut setup, acls, given_name(&sidecar), &sidecar.settings);
                let behind = sidecar.settings["DestinationServiceID"].as_str().unwrap_or_default();
                if let Some(known) = registry.services().get(behind) {
                    service.instances.insert(behind.to_owned(), owned(&known.record));
                }
                setup.sidecars.insert(id.clone(), sidecar);
            }
            Wanted::Host(_) => {
                let name = format!("{}.node", info.name);
                add(&mut setup, acls, &name, &Value::Null);
                setup.host = store::names::key(&name);
                setup.moved = acls.addresses().moved().clone();
                optional = add_host(&mut setup, acls, &registry, &self.claims.borrow());
            }
        }
        Ok((setup, optional))
    }

    /// Adds each service's certificate. A service that gets none is moved to `setup.problems`.
    async fn certify(&self, setup: &mut Setup, who: &Who, roots: &[Root]) {
        let host = self.handle.own_host();
        let leaves = self.handle.leaves();
        let signer = self.handle.leaf_signer();
        let resolver = self.handle.access();
        // A signing request to the leader can take seconds to fail. After one failure, the
        // remaining services without a cached certificate get the same error without a request.
        let mut trouble: Option<StoreError> = None;
        let mut gives_addresses = self.handle.server_links().trouble().is_none();
        let granted = resolver.with_book(|acls| acls.granted_identities(who, now_ms()));
        for (name, service) in &mut setup.services {
            let allowed = match granted.contains(name) {
                true => Ok(()),
                false => who.check_identity(&service.name).map_err(|e| e.to_string()),
            };
            let allowed = allowed.and_then(|()| host.permit_leaves(who, &self.caller));
            let leaf = match (allowed.and_then(|()| fits_certificate(name)), &trouble) {
                (Err(why), _) => Err(StoreError::Denied(why)),
                (_, Some(why)) if !leaves.has(&service.name) => Err(why.clone()),
                _ => leaves.verified_certificate(signer, &service.name, roots, &self.caller).await,
            };
            match leaf {
                Ok(leaf) => {
                    service.key = leaf.key.clone();
                    service.certificate = leaf.certificate.clone();
                    // Assign the virtual IP now, because that is impossible during a server outage.
                    if gives_addresses {
                        gives_addresses = resolver.address(name, true).await.is_ok();
                    }
                }
                Err(why) => {
                    setup.problems.insert(name.clone(), why.to_string());
                    if !matches!(why, StoreError::Denied(_)) {
                        trouble = Some(why);
                    }
                }
            }
        }
        let left_out = setup.services.extract_if(.., |name, _| setup.problems.contains_key(name));
        setup.left_out = left_out.map(|(name, service)| (name, service.instances)).collect();
    }

    /// Updates the health check that lists the services which this host's proxy cannot serve, so
    /// that `quorate why` shows them on every host. Those in `optional` have their own sidecars,
    /// and are not listed.
    async fn tell(&mut self, setup: &Setup, optional: &BTreeSet<String>) {
        let missing = || setup.problems.iter().filter(|(name, _)| !optional.contains(*name));
        let hold = |(service, why): (&String, &String)| {
            let seen = Observation::LeftOut { service: service.clone(), error: abridged(why) };
            self.handle.history().notices.hold(seen.notice(OBSERVED))
        };
        self._left_out = missing().map(hold).collect();
        let names = Vec::from_iter(missing().map(|(name, _)| name.as_str())).join(", ");
        let (status, output) = match missing().next() {
            Some((_, why)) => {
                (CheckStatus::Warning, format!("the proxy leaves out {names}: {why}"))
            }
            None => (CheckStatus::Passing, String::new()),
        };
        if self.told.replace(output.clone()).as_ref() != Some(&output) {
            // Ignore the error that occurs if an operator has deregistered the check.
            let _ = self.handle.local().report_ttl(COMPLETE, Outcome { status, output }).await;
        }
    }

    /// Records that this proxy runs. A sidecar's ID is marked as served, so that the host-wide
    /// proxy skips that sidecar. The host-wide proxy is registered in the catalog.
    async fn begin(&self, address: &str) -> Result<(), ProxyConfigError> {
        match &self.wanted {
            Wanted::Service(_) => Ok(()),
            Wanted::Sidecar(id) => {
                let count = |all: &mut BTreeMap<_, _>| *all.entry(id.clone()).or_default() += 1;
                self.handle.proxies().claims.send_modify(count);
                Ok(())
            }
            Wanted::Host(port) => register(&self.handle, address, *port).await,
        }
    }
}

impl Drop for SetupWatch {
    fn drop(&mut self) {
        if let Wanted::Host(_) = self.wanted {
            let mut streams = self.handle.proxies().host_streams.locked();
            streams.open -= 1;
            streams.last_closed = Some(Instant::now());
        }
        if self.begun_at.is_none() {
            return;
        }
        let Wanted::Sidecar(id) = &self.wanted else { return };
        self.handle.proxies().claims.send_modify(|all| {
            all.entry(id.clone()).and_modify(|count| *count -= 1);
            all.retain(|_, count| *count > 0);
        });
    }
}

/// Rejects a service name that cannot appear in a certificate, before the leader is asked to sign.
/// `certify` would take the leader's error for an outage, and request no new certificates for the
/// remaining services.
fn fits_certificate(name: &str) -> Result<(), String> {
    match store::names::uri_delimiter(name).or_else(|| name.chars().find(|c| !c.is_ascii())) {
        Some(c) => Err(format!("a certificate cannot have {c:?} in its name; use another name")),
        None => Ok(()),
    }
}

/// The local services whose sidecars get no configuration after a restore from Consul.
pub(crate) fn held_sidecars(handle: &AgentHandle) -> BTreeSet<String> {
    handle.access().with_book(|acls| {
        let registry = handle.local().registry();
        let all = registry.services().values().filter_map(|s| sidecar::read(acls, &s.record));
        let held = all.filter(|sidecar| why_held(acls, &sidecar.settings).is_some());
        held.map(|sidecar| given_name(&sidecar).to_owned()).collect()
    })
}

fn given_name(sidecar: &Sidecar) -> &str {
    sidecar.settings["DestinationServiceName"].as_str().unwrap_or(&sidecar.service)
}

/// Adds a service to `setup` unless it is there. `settings` is its proxy's `Proxy` object.
fn add<'a>(setup: &'a mut Setup, acls: &AclState, name: &str, settings: &Value) -> &'a mut Service {
    setup.services.entry(store::names::key(name)).or_insert_with(|| {
        let defaults = Defaults::of(acls, name);
        Service {
            name: name.to_owned(),
            rules: rules(acls, name),
            most: defaults.number(settings, "maxinboundconnections").unwrap_or(0),
            patience_ms: defaults.number(settings, "localconnecttimeoutms").unwrap_or(PATIENCE_MS),
            ..Service::default()
        }
    })
}

/// An `Instance` with only the systemd unit and Unix user from the service's `Connect` settings.
fn owned(record: &ServiceRecord) -> Instance {
    let connect = record.extra("Connect").unwrap_or_default();
    let text = |name: &str| connect[name].as_str().unwrap_or_default().to_owned();
    Instance { unit: text("Unit"), user: text("User"), ..Instance::default() }
}

/// Adds all local services to the configuration of the host-wide proxy. It skips the sidecars that
/// another process runs: those registered over HTTP, and those from a file whose configuration
/// another proxy is following (`claims`).
///
/// Returns the services whose instances all have sidecars registered over HTTP. Those need the
/// host-wide proxy only to reach virtual IPs. They are still added, so that such connections carry
/// the service's identity instead of the host's.
fn add_host(
    setup: &mut Setup,
    acls: &AclState,
    registry: &Registry,
    claims: &BTreeMap<String, usize>,
) -> BTreeSet<String> {
    let mut covered = BTreeSet::new();
    let mut foreign = BTreeSet::new();
    for (id, known) in registry.services() {
        let Some(sidecar) = sidecar::read(acls, &known.record) else { continue };
        let behind = sidecar.settings["DestinationServiceID"].as_str().map(str::to_owned);
        covered.insert((sidecar.service.clone(), behind.clone()));
        if known.source != services::Source::File {
            foreign.extend(behind.map(|id| (sidecar.service, id)));
        } else if !claims.contains_key(id) && why_held(acls, &sidecar.settings).is_none() {
            add(setup, acls, given_name(&sidecar), &sidecar.settings);
            setup.sidecars.insert(id.clone(), sidecar);
        }
    }
    let mut needed: BTreeSet<String> = setup.services.keys().cloned().collect();
    let ordinary = registry.services().iter().filter(|(_, known)| known.record.is_ordinary());
    for (id, services::Service { record, source, .. }) in ordinary {
        let name = store::names::key(&record.name);
        let is_foreign = foreign.contains(&(name.clone(), id.clone()));
        if !is_foreign {
            needed.insert(name);
        }
        // Ignore a port inside a Nomad allocation's network: on the host, another program may own
        // it.
        let port = if is_foreign && id.starts_with(NOMAD) { 0 } else { record.port };
        // Only configuration files may name a Unix socket, because the proxy connects to it with
        // its own user's privileges.
        let socket_path = match source {
            services::Source::File => record.extra("SocketPath"),
            _ => None,
        };
        let socket_path = socket_path.as_ref().and_then(Value::as_str).unwrap_or_default();
        let listens = record.port > 0 || !socket_path.is_empty();
        let status = registry.checks_for(id).map(|c| c.shown.status).max();
        let is_behind = listens && record.needs_host_proxy(id, &covered);
        let weight = match status {
            None | Some(CheckStatus::Passing) => record.weights.passing,
            Some(CheckStatus::Warning) => record.weights.warning,
            Some(CheckStatus::Critical) => 0,
        };
        let instance = Instance {
            address: record.address.clone(),
            port,
            is_offered: is_behind && status != Some(CheckStatus::Critical),
            weight: is_behind.then(|| u16::try_from(weight).unwrap_or(u16::MAX)),
            socket_path: socket_path.to_owned(),
            ..owned(record)
        };
        add(setup, acls, &record.name, &Value::Null).instances.insert(id.clone(), instance);
    }
    setup.services.keys().filter(|name| !needed.contains(*name)).cloned().collect()
}

/// Registers this host's proxy in the catalog. The registration outlives restarts of the proxy, or
/// other hosts could conclude that this host has no proxy, and send plain text.
async fn register(handle: &AgentHandle, address: &str, port: u16) -> Result<(), ProxyConfigError> {
    let check = CheckFields {
        name: Some("The proxy of this host listens".into()),
        tcp: Some(quorate_proxy::plan::join(address, port)),
        interval: Some(Duration::from_secs(10)),
        status: Some("passing".into()),
        deregister_critical_service_after: Some(GIVEN_UP),
        ..CheckFields::default()
    };
    let complete = CheckFields {
        id: Some(COMPLETE.into()),
        name: Some("The proxy has all services of this host".into()),
        ttl: Some(ENDLESS_TTL),
        status: Some("passing".into()),
        ..CheckFields::default()
    };
    let name = Some(HOST_PROXY.to_owned());
    let port = Some(port.into());
    let fields =
        ServiceFields { name, port, checks: vec![check, complete], ..ServiceFields::default() };
    let service = ServiceDefinition::new(fields)?;
    match handle.local().register(service, true).await {
        // On a full disk, the registration is in effect although it is not saved.
        Ok(()) | Err(services::LocalError::NotSaved(_)) => Ok(()),
        Err(e) => {
            // The failed registration has signaled a change of the local services, which triggers
            // an immediate retry. Pause to avoid a busy loop.
            tokio::time::sleep(LEAF_POLL_INTERVAL).await;
            Err(ProxyConfigError::Register(e))
        }
    }
}
