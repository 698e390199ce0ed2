//! Takes over the services and checks of another agent.

use std::{collections::BTreeMap, sync::Arc};

use quorate_catalog::record::ServiceRecord;

use super::{
    CheckDefinition, Local, LocalError, Outcome, Service, ServiceDefinition, Source, reached,
};

/// Whether a service is as it was registered, apart from tags that it got through the catalog.
/// Consul does not write those to its files. `before`: the last registration, if that is known.
fn is_current(known: &Service, new: &ServiceRecord, before: Option<&ServiceRecord>) -> bool {
    let has_newer_tags = new.enable_tag_override
        && (before.is_none_or(|before| before.tags == new.tags)
            || known.first_tags.as_ref() == Some(&new.tags));
    known.record == *new
        || has_newer_tags
            && known.record == ServiceRecord { tags: known.record.tags.clone(), ..new.clone() }
}

impl Local {
    /// Changes or removes what was registered over HTTP and differs from these definitions.
    /// [`Local::adopt`] then adds the missing ones, and names those that are refused.
    pub fn align(self: &Arc<Self>, services: &[ServiceDefinition], checks: &[CheckDefinition]) {
        self.align_since(&[], services, checks);
    }

    /// The same if the services were `before` at the last time. New tags in a definition then
    /// replace overridden ones.
    #[doc(hidden)]
    pub fn align_since(
        self: &Arc<Self>,
        before: &[ServiceDefinition],
        services: &[ServiceDefinition],
        checks: &[CheckDefinition],
    ) {
        let before = BTreeMap::from_iter(before.iter().map(|old| (&old.id, &old.record)));
        let services = BTreeMap::from_iter(services.iter().map(|service| (&service.id, service)));
        let checks = BTreeMap::from_iter(checks.iter().map(|check| (&check.id, check)));
        self.edit(|registry| {
            let differing = registry.services().iter().filter(|(id, old)| {
                let before = before.get(id).copied();
                old.source == Source::Api
                    && services.get(id).is_none_or(|new| !is_current(old, &new.record, before))
            });
            for id in Vec::from_iter(differing.map(|(id, _)| id.clone())) {
                let new = services.get(&id).copied().cloned();
                if new.is_none_or(|new| registry.put_service(new, Source::Api, false).is_err()) {
                    registry.remove_service(&id);
                }
            }
            let differing = registry.checks().iter().filter(|(id, old)| {
                old.source == Source::Api && checks.get(id) != Some(&&old.definition)
            });
            for id in Vec::from_iter(differing.map(|(id, _)| id.clone())) {
                let new = checks.get(&id).copied().cloned();
                if new.is_none_or(|new| registry.put_check(new, Source::Api).is_err()) {
                    registry.remove_check(&id);
                }
            }
        });
    }

    /// Registers those whose IDs are free, and gives checks their last results. Waits until they
    /// are on disk. Returns a line for each one that is refused.
    ///
    /// A check that is refused stays critical, or else its service would count as healthy.
    ///
    /// # Errors
    /// [`LocalError::NotSaved`] or [`LocalError::Stopped`].
    pub async fn adopt(
        self: &Arc<Self>,
        services: Vec<ServiceDefinition>,
        checks: Vec<CheckDefinition>,
        results: Vec<(String, Outcome)>,
    ) -> Result<Vec<String>, LocalError> {
        let mut refused = Vec::new();
        let ((), number) = self.edit(|registry| {
            for service in services {
                let id = service.id.clone();
                if !registry.services().contains_key(&id)
                    && let Err(e) = registry.put_service(service, Source::Api, false)
                {
                    refused.push(format!("service {id:?}: {e}"));
                }
            }
            for check in checks {
                if !registry.checks().contains_key(&check.id)
                    && let Err(e) = registry.put_check(check.clone(), Source::Api)
                {
                    refused.push(format!("check {:?}: {e}", check.id));
                    let CheckDefinition { id, name, service_id, .. } = check;
                    let critical =
                        CheckDefinition::maintenance(id, &name, &service_id, e.to_string());
                    // It fails if the service is missing, too.
                    let _ = registry.put_check(critical, Source::Api);
                }
            }
            for (id, result) in results {
                registry.report(&id, result);
            }
        });
        self.urgent.send_replace(number);
        reached(&self.saved, number).await?.map_or(Ok(refused), |e| Err(LocalError::NotSaved(e)))
    }
}
