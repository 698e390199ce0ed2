//! Takes over the services and checks of the Consul agent that this agent replaces.

use std::{collections::BTreeMap, sync::Arc};

use quorate_catalog::record::ServiceRecord;
use quorate_host::sync::Lock as _;

use super::{
    CheckDefinition, Local, LocalConfig, LocalError, Outcome, Registry, Service, ServiceDefinition,
    Source, reached,
};

/// Whether the service `known` still matches Consul's definition `new`. Tags overridden through the
/// catalog API may differ, because Consul does not write them to its files. `before` is Consul's
/// previous definition, if known.
fn is_current(known: &Service, new: &ServiceRecord, before: Option<&ServiceRecord>) -> bool {
    let has_newer_tags = new.enable_tag_override
        && (before.is_none_or(|before| before.tags == new.tags)
            || known.first_tags.as_ref() == Some(&new.tags));
    known.record == *new
        || has_newer_tags
            && known.record == ServiceRecord { tags: known.record.tags.clone(), ..new.clone() }
}

/// Whether a local service or check must be made to match Consul's data directory. One from the
/// HTTP API always must. One from a configuration file must only if that directory has its ID too.
const fn is_aligned(source: Source, is_in_directory: bool) -> bool {
    matches!((source, is_in_directory), (Source::Api, _) | (Source::File, true))
}

/// Detects whether Consul has reloaded its configuration files. A reload deletes every HTTP
/// registration that overrode a definition in a file. So look for such an override that `registry`
/// still has, but that is gone from Consul's `services` or `checks`.
fn has_read_files(
    registry: &Registry,
    files: &LocalConfig,
    services: &BTreeMap<&String, &ServiceDefinition>,
    checks: &BTreeMap<&String, &CheckDefinition>,
) -> bool {
    let all = || files.services.iter().flat_map(|s| s.sidecar.as_deref().into_iter().chain([s]));
    let has_service = all().any(|s| {
        let known = registry.services().get(&s.id);
        known.is_some_and(|known| known.source == Source::Api) && !services.contains_key(&s.id)
    });
    has_service
        || all().flat_map(|s| &s.checks).chain(&files.checks).any(|c| {
            let known = registry.checks().get(&c.id);
            known.is_some_and(|known| known.source == Source::Api) && !checks.contains_key(&c.id)
        })
}

impl Local {
    /// Updates or removes local HTTP registrations that differ from the Consul agent's `services`
    /// and `checks`. As in Consul, those also override definitions in configuration files, which
    /// apply again once the override is gone. [`Local::adopt`] then adds the missing definitions,
    /// and reports those that are refused.
    pub fn align(self: &Arc<Self>, services: &[ServiceDefinition], checks: &[CheckDefinition]) {
        self.align_since(&[], services, checks);
    }

    /// Like [`Local::align`], given the definitions from the previous call in `before`. Tags that
    /// have changed since then replace tags that were overridden through the catalog.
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
            let files = self.files.locked();
            if has_read_files(registry, &files, &services, &checks) {
                // Consul has reloaded its configuration files, so reapply their definitions here
                // too. If that fails, the HTTP registrations that overrode them are still removed
                // below, and the catalog then differs from Consul's.
                registry.set_files(files.services.clone(), files.checks.clone());
            }
            let differing = registry.services().iter().filter(|(id, old)| {
                let before = before.get(id).copied();
                is_aligned(old.source, services.contains_key(id))
                    && services.get(id).is_none_or(|new| !is_current(old, &new.record, before))
            });
            for id in Vec::from_iter(differing.map(|(id, _)| id.clone())) {
                let new = services.get(&id).copied().cloned();
                if new.is_none_or(|new| registry.put_service(new, Source::Api, false).is_err()) {
                    registry.remove_service(&id);
                }
            }
            let differing = registry.checks().iter().filter(|(id, old)| {
                is_aligned(old.source, checks.contains_key(id))
                    && checks.get(id) != Some(&&old.definition)
            });
            for id in Vec::from_iter(differing.map(|(id, _)| id.clone())) {
                let new = checks.get(&id).copied().cloned();
                if new.is_none_or(|new| registry.put_check(new, Source::Api).is_err()) {
                    registry.remove_check(&id);
                }
            }
        });
    }

    /// Registers the services and checks whose IDs are free, and gives checks their last results.
    /// Waits until they are on disk. Returns a log line for each one that is refused.
    ///
    /// A check that is refused stays critical, or else its service would count as healthy.
    ///
    /// # Errors
    /// Fails if the registrations cannot be saved, or if the agent has stopped.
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
                    // Register an always-critical check in place of the refused one. That fails if
                    // its service is missing too, but then nothing can wrongly look healthy.
                    let _ = registry.put_check(critical, Source::Api);
                }
            }
            for (id, result) in results {
                registry.report(&id, result);
            }
        });
        self.urgent.send_replace(number);
        match reached(&self.saved, number).await? {
            Some(e) => Err(LocalError::NotSaved(e)),
            None => Ok(refused),
        }
    }
}
