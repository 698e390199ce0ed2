//! Services from files and containers come without a request that could be refused. An enrolled
//! host keeps those out of the catalog that its tokens do not allow.

use std::collections::BTreeSet;

use quorate_core::catalog::RecordKey;

use super::{Registry, Runtime, Service, Source};

impl Service {
    /// The names for which its host needs write access: its own, and that behind a proxy.
    fn guarded_names(&self) -> Vec<String> {
        if !matches!(self.source, Source::File | Source::Found(_)) {
            return Vec::new();
        }
        let proxy = self.record.extra("Proxy").unwrap_or_default();
        let behind = proxy["DestinationServiceName"].as_str().filter(|name| !name.is_empty());
        behind.into_iter().chain([self.record.name.as_str()]).map(String::from).collect()
    }
}

impl<R: Runtime> Registry<R> {
    pub(super) fn is_withheld(&self, id: &str) -> bool {
        let known = self.allowed.as_ref().zip(self.services.get(id));
        known.is_some_and(|(allowed, s)| s.guarded_names().iter().any(|n| !allowed.contains(n)))
    }

    /// The names that the services from files and containers need.
    #[doc(hidden)]
    pub fn guarded_names(&self) -> BTreeSet<String> {
        self.services.values().flat_map(Service::guarded_names).collect()
    }

    /// Sets which of them this host may announce. Returns whether that changes the catalog.
    #[doc(hidden)]
    pub fn set_allowed(&mut self, names: BTreeSet<String>) -> bool {
        if self.allowed.as_ref() == Some(&names) {
            return false;
        }
        let before: Vec<_> = self.services.keys().map(|id| self.is_withheld(id)).collect();
        self.allowed = Some(names);
        let mut changed = Vec::new();
        for (id, _) in
            self.services.keys().zip(before).filter(|(id, was)| self.is_withheld(id) != *was)
        {
            changed.extend(RecordKey::service(id));
            changed.extend(self.checks.of(id).flat_map(|c| RecordKey::check(&c.definition.id)));
        }
        let has_changed = !changed.is_empty();
        self.unpublished.extend(changed);
        has_changed
    }
}
