//! Whether there is room for more services and checks, and for the ports of their proxies.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::catalog::{Body, OWN_RECORDS, RESERVED_RECORDS, RecordKey, TooManyRecords};

use super::{Outcome, Registry, Runtime, Source, checks::memory, record};
use crate::services::{
    CheckDefinition, LocalError, NODE_MAINTENANCE, SERVICE_MAINTENANCE, ServiceDefinition,
};

/// Maximum [`memory`] of all checks of an agent, in bytes.
const MAX_CHECK_BYTES: usize = 256 << 20;

/// Whether a check with this ID stands for a maintenance mode. Such checks have reserved room, so
/// that a full agent can still enter maintenance.
fn is_maintenance(check: &str) -> bool {
    let of_service = check.strip_prefix(SERVICE_MAINTENANCE);
    check == NODE_MAINTENANCE || of_service.is_some_and(|rest| rest.starts_with(':'))
}

impl<R: Runtime> Registry<R> {
    /// The services, each followed by the proxy that is registered with it. A proxy without a port
    /// gets the one that it had, or the first that no service of this node has.
    pub(super) fn with_proxies(
        &self,
        services: Vec<ServiceDefinition>,
    ) -> Result<Vec<ServiceDefinition>, LocalError> {
        let (first, last) = self.settings.sidecar_ports;
        let proxies = services.iter().filter_map(|s| s.sidecar.as_deref());
        let new: BTreeSet<u16> = services.iter().chain(proxies).map(|s| s.record.port).collect();
        let mut free = self.ports.free(first.max(1), last).filter(|port| !new.contains(port));
        let mut all = Vec::with_capacity(services.len());
        for mut service in services {
            let proxy = service.sidecar.take();
            all.push(service);
            let Some(mut proxy) = proxy else { continue };
            if proxy.record.port == 0 {
                let old = self.services.get(&proxy.id).map(|old| old.record.port);
                let old = old.filter(|port| (first..=last).contains(port));
                let port = old.or_else(|| free.next());
                let port = port.ok_or_else(|| LocalError::NoPort(proxy.id.clone(), first, last))?;
                proxy.set_port(port);
            }
            all.push(*proxy);
        }
        Ok(all)
    }

    /// Fails if these services and checks would exceed this agent's limit on records, its memory
    /// limit for checks, or the room in the catalog.
    pub(super) fn check_capacity(
        &self,
        services: &[ServiceDefinition],
        checks: &[CheckDefinition],
    ) -> Result<(), LocalError> {
        let new_services = services.iter().filter(|s| !self.services.contains_key(&s.id)).count();
        let all = || services.iter().flat_map(|s| &s.checks).chain(checks);
        let new = all().filter(|c| !self.checks.contains_key(&c.id)).count();
        let count = self.services.len() + self.checks.len() + new_services + new;
        let reserved = match checks {
            _ if count <= OWN_RECORDS => 0,
            [check] if services.is_empty() && is_maintenance(&check.id) => RESERVED_RECORDS / 2,
            _ => {
                // The IDs of all maintenance checks begin with `_`, so a short range scan finds
                // them.
                let near = self.checks.range(NODE_MAINTENANCE.to_owned()..).map(|(id, _)| id);
                near.take_while(|id| id.starts_with('_')).filter(|id| is_maintenance(id)).count()
            }
        };
        if count > OWN_RECORDS + reserved {
            return Err(TooManyRecords(count).into());
        }
        let limited = || all().filter(|check| !is_maintenance(&check.id));
        // `room`, the catalog's free space, is unset while saved services are restored at startup.
        // Skip the memory limit then, so that none of them is lost.
        if self.room.is_some() {
            self.check_memory(limited())?;
        }
        // Computing exact sizes means encoding every record, so skip it if even the largest
        // possible records would fit.
        let most = (services.len() + all().count()) * 2 * Body::MAX;
        let Some(room) = self.room.filter(|room| *room < most) else { return Ok(()) };
        let size = |body: Option<Body>| body.map_or(0, |body| body.len() + RecordKey::MAX_ID);
        let mut old = 0;
        let mut new = 0;
        for service in services {
            old += size(RecordKey::service(&service.id).ok().and_then(|key| self.body(&key)));
            let create_index = self.create_index(&service.id);
            new += size(service.record.encode_with_create_index(create_index).ok());
        }
        for check in limited() {
            let first = Outcome { status: check.status, output: String::new() };
            old += size(RecordKey::check(&check.id).ok().and_then(|key| self.body(&key)));
            new += size(record(check, &first, 0).encode().ok());
        }
        if new > old + room { Err(LocalError::CatalogFull) } else { Ok(()) }
    }

    /// Fails if these checks would raise the memory of all checks above `MAX_CHECK_BYTES`.
    fn check_memory<'a>(
        &self,
        checks: impl Iterator<Item = &'a CheckDefinition>,
    ) -> Result<(), LocalError> {
        // If several checks have the same ID, only the last one is registered, so count only that
        // one.
        let checks: BTreeMap<_, _> = checks.map(|check| (&check.id, check)).collect();
        let new: usize = checks.values().copied().map(memory).sum();
        let old = checks.keys().filter_map(|id| self.checks.get(*id));
        let old: usize = old.map(|check| memory(&check.definition)).sum();
        if new > old && self.checks.bytes() + (new - old) > MAX_CHECK_BYTES {
            return Err(LocalError::ChecksTooLarge(MAX_CHECK_BYTES >> 20));
        }
        Ok(())
    }

    /// Checks new numbers of tags, by service ID. Of several numbers for one ID, the last counts.
    ///
    /// # Errors
    /// Fails if they add tags beyond the quota, because other agents would then hide instances.
    pub fn check_tags<'a>(
        &self,
        counts: impl IntoIterator<Item = (&'a str, usize)>,
    ) -> Result<(), LocalError> {
        let Some(quota) = self.tag_quota else { return Ok(()) };
        let counts = BTreeMap::from_iter(counts);
        let replaced = counts.keys().filter_map(|id| self.services.get(*id));
        let old: usize = replaced.map(|service| service.record.tags.len()).sum();
        let new: usize = counts.values().sum();
        let total = self.tag_count - old + new;
        if new > old && total > quota {
            return Err(LocalError::Node(format!(
                "the services of this host would have {total} tags, but its quota is {quota}; \
                 remove tags, or raise limits.catalog_max_size on all agents"
            )));
        }
        Ok(())
    }

    /// Fails if these definitions from configuration files, together with the services and checks
    /// from other sources, exceed the agent's limit on records or its quota of tags.
    pub(super) fn room_for_files(
        &self,
        services: &[ServiceDefinition],
        checks: &[CheckDefinition],
    ) -> Result<(), LocalError> {
        let dropped = self.services.iter().filter(|(_, s)| s.source == Source::File);
        let dropped = dropped.map(|(id, _)| (id.as_str(), 0));
        let tags = |s: &ServiceDefinition| self.kept_tags(s).unwrap_or(&s.record.tags).len();
        self.check_tags(dropped.chain(services.iter().map(|s| (s.id.as_str(), tags(s)))))?;
        let others = self.services.iter().filter(|(_, s)| s.source != Source::File);
        let mut ids: BTreeSet<_> = others.map(|(id, _)| (true, id.as_str())).collect();
        let others =
            self.checks.iter().filter(|(id, c)| c.source != Source::File && !is_maintenance(id));
        ids.extend(others.map(|(id, _)| (false, id.as_str())));
        ids.extend(services.iter().map(|s| (true, s.id.as_str())));
        let new = services.iter().flat_map(|s| &s.checks).chain(checks);
        ids.extend(new.map(|c| (false, c.id.as_str())));
        if ids.len() > OWN_RECORDS { Err(TooManyRecords(ids.len()).into()) } else { Ok(()) }
    }
}
