//! HTTP lookups while members are silent. [`View::last_resort`] has the rule.

use std::collections::BTreeMap;

use quorate_catalog::view::{Instance, OfNode, SERVER_SERVICE, View};

use crate::{call::Call, error::ApiError, handlers::instances::Instances};

/// Fabio has one route for each tag that begins with this, so each is a lookup of its own.
const ROUTE_TAG: &str = "urlprefix-";

/// Fails if the client does not accept the instances that this agent last knew to be healthy.
pub(crate) fn check_age(view: &View, call: &Call<'_>) -> Result<(), ApiError> {
    if call.query.max_age()?.is_none_or(|max_age| view.age() <= max_age) {
        return Ok(());
    }
    Err(ApiError::in_doubt(
        "it hears no healthy instance of this service; without 'consistent' and 'max_stale', it \
         lists the instances that were healthy last",
    ))
}

/// Fails if this agent may not say that a service has no instance that fits a lookup.
pub(crate) fn check_absence(view: &View) -> Result<(), ApiError> {
    if !view.is_from_disk() {
        return Ok(());
    }
    Err(ApiError::NoCluster("its saved catalog has no such instance".into()))
}

/// Finds out which instances on silent members are needed. It looks at each service once.
pub(crate) struct LastResorts<'a> {
    view: &'a View,
    call: &'a Call<'a>,
    /// By service, and by the tag of a route.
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

    /// Whether a silent node has a needed instance. The servers' own service does not count,
    /// because their agents are the very thing that does not answer.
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
