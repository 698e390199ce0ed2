//! Withholds services from the catalog that an enrolled host may not publish.
//!
//! Services from files and containers come without a request that could be refused, so they are
//! registered, but published only if the host's tokens allow their names. A service that was
//! registered over HTTP with the host's own token is withheld once that token may no longer write
//! it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::catalog::RecordKey;

use super::{Registry, Runtime, Service, Source};
use crate::services::{LocalError, ServiceDefinition};

impl Service {
    /// The service names for which the host needs write access: the service's own and, for a proxy,
    /// its destination.
    fn needed_names(&self) -> Vec<String> {
        let proxy = self.record.extra("Proxy").unwrap_or_default();
        let behind = proxy["DestinationServiceName"].as_str().filter(|name| !name.is_empty());
        behind.into_iter().chain([self.record.name.as_str()]).map(String::from).collect()
    }

    /// The service names that the host's tokens must be allowed to write before this service is
    /// published. Empty for a service from the HTTP API, whose request had its own ACL check.
    fn guarded_names(&self) -> Vec<String> {
        match self.source {
            Source::File | Source::Found(_) => self.needed_names(),
            Source::Api | Source::Connection(_) => Vec::new(),
        }
    }
}

impl<R: Runtime> Registry<R> {
    pub(super) fn is_withheld(&self, id: &str) -> bool {
        let Some(service) = self.services.get(id) else { return false };
        if service.source == Source::Api {
            return self.bound.get(id) == Some(&true);
        }
        let allowed = self.allowed.as_ref();
        allowed.is_some_and(|allowed| service.guarded_names().iter().any(|n| !allowed.contains(n)))
    }

    fn publish_again(&mut self, id: &str) {
        self.unpublished.extend(RecordKey::service(id));
        let checks = self.checks.of(id).flat_map(|c| RecordKey::check(&c.definition.id));
        self.unpublished.extend(checks);
    }

    /// Registers a service from an HTTP request. `is_by_host` says whether the request has used
    /// this host's own token.
    #[doc(hidden)]
    pub fn put_requested(
        &mut self,
        service: ServiceDefinition,
        replace_checks: bool,
        is_by_host: bool,
    ) -> Result<(), LocalError> {
        let all = [&service].into_iter().chain(service.sidecar.as_deref());
        let ids: Vec<String> = all.map(|one| one.id.clone()).collect();
        self.put_service(service, Source::Api, replace_checks)?;
        for id in ids {
            if self.bound.remove(&id) == Some(true) {
                self.publish_again(&id);
            }
            self.bound.extend(is_by_host.then_some((id, false)));
        }
        Ok(())
    }

    /// The IDs of the services that were registered with this host's own token, each with whether
    /// it is kept out of the catalog.
    #[doc(hidden)]
    pub const fn bound(&self) -> &BTreeMap<String, bool> {
        &self.bound
    }

    /// Restores [`Self::bound`] from an earlier run. Call it before the services are restored.
    #[doc(hidden)]
    pub fn restore_bound(&mut self, bound: BTreeMap<String, bool>) {
        self.bound = bound;
    }

    /// Rechecks the services that were registered with the host's own token, and keeps those out of
    /// the catalog that the token may no longer write. If `may_write` is `None`, the permissions
    /// are unknown and nothing changes. Returns whether the catalog changes.
    #[doc(hidden)]
    pub fn check_bound(&mut self, may_write: Option<impl Fn(&str) -> bool>) -> bool {
        let mut changed = Vec::new();
        self.bound.retain(|id, is_withheld| {
            let service = self.services.get(id).filter(|s| s.source == Source::Api);
            if let Some((service, may_write)) = service.zip(may_write.as_ref()) {
                let is_refused = !service.needed_names().iter().all(|n| may_write(n.as_str()));
                if std::mem::replace(is_withheld, is_refused) != is_refused {
                    changed.push(id.clone());
                }
            }
            service.is_some()
        });
        changed.iter().for_each(|id| self.publish_again(id));
        !changed.is_empty()
    }

    /// The names of the services that the host's token has registered and may no longer write.
    #[doc(hidden)]
    pub fn refused_names(&self) -> BTreeSet<String> {
        let ids = self.bound.iter().filter(|(_, is_withheld)| **is_withheld);
        ids.filter_map(|(id, _)| Some(self.services.get(id)?.record.name.clone())).collect()
    }

    /// The service names for which the services from files and containers need write access.
    #[doc(hidden)]
    pub fn guarded_names(&self) -> BTreeSet<String> {
        self.services.values().flat_map(Service::guarded_names).collect()
    }

    /// The service names, in lower case, for which other agents ask this host for a permission.
    #[doc(hidden)]
    pub fn announced_names(&self) -> BTreeSet<String> {
        let announced = self.services.iter().filter(|(id, _)| !self.is_withheld(id));
        announced.flat_map(|(id, service)| service.record.needed_names(id)).collect()
    }

    /// Sets which of the [`Self::guarded_names`] this host may publish. Returns whether that
    /// changes the catalog.
    #[doc(hidden)]
    pub fn set_allowed(&mut self, names: BTreeSet<String>) -> bool {
        if self.allowed.as_ref() == Some(&names) {
            return false;
        }
        let before: Vec<_> = self.services.keys().map(|id| self.is_withheld(id)).collect();
        self.allowed = Some(names);
        let changed =
            self.services.keys().zip(before).filter(|(id, was)| self.is_withheld(id) != *was);
        let changed: Vec<String> = changed.map(|(id, _)| id.clone()).collect();
        changed.iter().for_each(|id| self.publish_again(id));
        !changed.is_empty()
    }
}
