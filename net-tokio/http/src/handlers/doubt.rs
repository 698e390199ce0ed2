//! HTTP lookups while members are unreachable and this agent may itself be cut off.
//! [`View::last_resort`] decides when their instances are still listed.

use std::collections::BTreeMap;

use quorate_catalog::view::{Instance, OfNode, SERVER_SERVICE, View};

use crate::{call::Call, error::ApiError, handlers::instances::Instances};

/// The prefix of the service tags that define routes of the load balancer Fabio. Each route needs
/// an instance, so the fallback to unreachable instances is decided for each such tag separately.
const ROUTE_TAG: &str = "urlprefix-";

/// Fails if this agent's catalog is staler than `?consistent` or `?max_stale` allows. Called before
/// a lookup returns instances on unreachable members.
pub(crate) fn check_age(view: &View, call: &Call<'_>) -> Result<(), ApiError> {
    if call.query.max_age()?.is_none_or(|max_age| view.age() <= max_age) {
        return Ok(());
    }
    Err(ApiError::in_doubt(
        "it hears no healthy instance of this service; without 'consistent' and 'max_stale', it \
         lists the instances that were healthy last",
    ))
}

/// Called when a lookup finds no instance. Fails if the catalog was only loaded from disk, because
/// the cluster may have instances that the saved copy lacks.
pub(crate) fn check_absence(view: &View) -> Result<(), ApiError> {
    if !view.is_from_disk() {
        return Ok(());
    }
    Err(ApiError::NoCluster("its saved catalog has no such instance".into()))
}

/// Finds the instances on unreachable members that lookups must still return because their service
/// has no other healthy instance. Each service is examined once.
pub(crate) struct LastResorts<'a> {
    view: &'a View,
    call: &'a Call<'a>,
    /// Caches whether lookups need instances on unreachable members, by service name and optional
    /// route tag of the load balancer Fabio.
    known: BTreeMap<(String, Option<String>), bool>,
}

impl<'a> LastResorts<'a> {
    pub(crate) const fn new(view: &'a View, call: &'a Call<'a>) -> Self {
        Self { view, call, known: BTreeMap::new() }
    }

    pub(crate) fn includes(&mut self, instance: &Instance) -> bool {
        let mut routes = instance.record().tags.into_iter().filter(|t| t.starts_with(ROUTE_TAG));
        self.needs_silent(instance.service(), None)
            || routes.any(|tag| self.needs_silent(instance.service(), Some(tag)))
    }

    /// Whether an unreachable node has an instance that lookups must return for lack of a healthy
    /// one. The `consul` service does not count, because it is the very agent that does not answer.
    pub(crate) fn need(&mut self, node: &OfNode) -> bool {
        node.instances.iter().any(|i| i.service() != SERVER_SERVICE && self.includes(i))
    }

    pub(crate) fn needs_silent(&mut self, service: &str, tag: Option<String>) -> bool {
        *self.known.entry((service.to_owned(), tag)).or_insert_with_key(|(_, tag)| {
            let last_resort = self.view.last_resort(|view, candidates| {
                let all = Instances { view, call: self.call, is_secure: false };
                all.visit(all.service(service).as_slice(), &mut |found| {
                    if tag.as_ref().is_none_or(|tag| found.instance.has_tag(tag)) {
                        candidates.add(found.member.record.id, found.health(view));
                    }
                });
            });
            last_resort.is_some()
        })
    }
}
