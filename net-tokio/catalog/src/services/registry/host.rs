//! Services from files and containers come without a token, so that of an enrolled host decides.
//! What it may not register stays out of the catalog.

use quorate_core::catalog::RecordKey;
use store::access::{Access, Denied, Kind, Who};

use super::{Registry, Runtime, Source};

impl<R: Runtime> Registry<R> {
    pub(super) fn check_host(&self, id: &str) -> Result<(), Denied> {
        let Some(host) = &self.host else { return Ok(()) };
        let service = self.services.get(id);
        let service = service.filter(|s| matches!(s.source, Source::File | Source::Found(_)));
        let Some(record) = service.map(|service| &service.record) else { return Ok(()) };
        let proxy = record.extra("Proxy").unwrap_or_default();
        let behind = proxy["DestinationServiceName"].as_str().filter(|name| !name.is_empty());
        let mut names = behind.into_iter().chain([record.name.as_str()]);
        names.try_for_each(|name| host.check(Kind::Service, name, Access::Write))
    }

    /// Why a service stays out, once the token of the host is known.
    #[doc(hidden)]
    pub fn refusal(&self, id: &str) -> Option<Denied> {
        self.host.as_ref().filter(|host| !host.accessor().is_empty())?;
        self.check_host(id).err()
    }

    /// Sets what this host may register. Returns whether that changes anything.
    #[doc(hidden)]
    pub fn set_host(&mut self, host: Who) -> bool {
        let before: Vec<_> = self.services.keys().map(|id| self.check_host(id)).collect();
        self.host = Some(host.unobserved());
        let mut changed = Vec::new();
        for (id, _) in
            self.services.keys().zip(before).filter(|(id, was)| self.check_host(id) != *was)
        {
            changed.extend(RecordKey::service(id));
            changed.extend(self.checks.of(id).flat_map(|c| RecordKey::check(&c.definition.id)));
        }
        let has_changed = !changed.is_empty();
        self.unpublished.extend(changed);
        has_changed
    }
}
