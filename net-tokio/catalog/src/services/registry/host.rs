//! Services from files and containers come without a request that could be refused. An enrolled
//! host keeps those out of the catalog that its tokens do not allow. So it does with what its own
//! token has registered, and may not write any more.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::catalog::RecordKey;

use super::{Registry, Runtime, Service, Source};
use crate::services::{LocalError, ServiceDefinition};

impl Service {
    /// The names for which its host needs write access: its own, and that behind a proxy.
    fn needed_names(&self) -> Vec<String> {
        let proxy = self.record.extra("Proxy").unwrap_or_default();
        let behind = proxy["DestinationServiceName"].as_str().filter(|name| !name.is_empty());
        behind.into_iter().chain([self.record.name.as_str()]).map(String::from).collect()
    }

    /// The same, if it is from a file or a container.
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

    /// Registers a service over HTTP. `is_by_host`: with the token of this host.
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

    /// The IDs of the services that a host's token has registered, and whether they are withheld.
    #[doc(hidden)]
    pub const fn bound(&self) -> &BTreeMap<String, bool> {
        &self.bound
    }

    /// Sets them as an earlier run has left them. Call it before the services are restored.
    #[doc(hidden)]
    pub fn restore_bound(&mut self, bound: BTreeMap<String, bool>) {
        self.bound = bound;
    }

    /// Withholds those that the host's token may not write. `None`: that is unknown, so they stay
    /// as they are. Returns whether that changes the catalog.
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

    /// The names of the withheld ones.
    #[doc(hidden)]
    pub fn refused_names(&self) -> BTreeSet<String> {
        let ids = self.bound.iter().filter(|(_, is_withheld)| **is_withheld);
        ids.filter_map(|(id, _)| Some(self.services.get(id)?.record.name.clone())).collect()
    }

    /// The names that the services from files and containers need.
    #[doc(hidden)]
    pub fn guarded_names(&self) -> BTreeSet<String> {
        self.services.values().flat_map(Service::guarded_names).collect()
    }

    /// Sets which of these names this host may announce. Returns whether that changes the catalog.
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
