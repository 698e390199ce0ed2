//! The state of a delta xDS stream: which resources one Envoy has subscribed to and received, and
//! the responses that bring it up to date. There is no IO here.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    message::{Request, Resource, Response},
    resources::{Item, Kind, Resources},
};

/// Maximum total size of the resource names and versions that an Envoy may send for one resource
/// type.
const MAX_NAME_BYTES: usize = 1 << 20;
/// The estimated memory for storing a resource name, besides its text.
const NAME_OVERHEAD_BYTES: usize = 64;
/// The name that stands for all resources of a kind.
const WILDCARD: &str = "*";

/// An Envoy's subscription to one resource type, such as listeners or clusters.
#[derive(Debug, Default)]
struct Subscription {
    names: BTreeSet<String>,
    /// The version of each resource that Envoy has, by name. An empty version forces a resend.
    versions: BTreeMap<String, String>,
    /// Whether Envoy's first request for this type was answered. Envoy waits for that response even
    /// if there are no resources.
    is_answered: bool,
}

impl Subscription {
    fn wants(&self, name: &str) -> bool {
        self.names.contains(WILDCARD) || self.names.contains(name)
    }

    fn lacks(&self, name: &str, item: &Item) -> bool {
        let is_old = |version: &String| !item.is_guess && *version != item.version;
        self.wants(name) && self.versions.get(name).is_none_or(is_old)
    }

    fn bytes(&self) -> usize {
        let texts = self.names.iter().chain(self.versions.keys()).chain(self.versions.values());
        texts.map(|text| text.len() + NAME_OVERHEAD_BYTES).sum()
    }
}

/// The subscriptions of one stream.
#[derive(Debug, Default)]
pub(super) struct Delta {
    kinds: BTreeMap<Kind, Subscription>,
    /// Number of xDS responses produced on this stream so far.
    answers: u64,
}

/// The error if the resource names and versions that Envoy has sent for one resource type exceed
/// [`MAX_NAME_BYTES`].
#[derive(Debug)]
pub(super) struct TooManyNames;

impl Delta {
    /// Updates the subscriptions from an xDS request. Unknown resource types are ignored.
    pub(super) fn read(&mut self, request: Request) -> Result<(), TooManyNames> {
        let Some(kind) = Kind::of(&request.type_url) else { return Ok(()) };
        let is_first = !self.kinds.contains_key(&kind);
        let own = self.kinds.entry(kind).or_default();
        let added = request.resource_names_subscribe;
        let removed = request.resource_names_unsubscribe;
        if !is_first && added.is_empty() && removed.is_empty() {
            return Ok(());
        }
        // Forget the versions of these resources. If Envoy subscribes to one again, it may have
        // dropped its copy, so the resource must be resent.
        for name in added.iter().chain(&removed) {
            own.versions.remove(name);
            own.names.remove(name);
        }
        own.names.extend(added);
        if is_first {
            own.versions = request.initial_resource_versions;
            if own.names.is_empty() && matches!(kind, Kind::Cluster | Kind::Listener) {
                own.names.insert(WILDCARD.to_owned());
            }
        }
        if own.bytes() > MAX_NAME_BYTES { Err(TooManyNames) } else { Ok(()) }
    }

    /// Makes the next responses resend all listeners, so that Envoy retries those that it could not
    /// bind. Envoy ignores the ones that it already runs.
    pub(super) fn repeat_listeners(&mut self) {
        let own = self.kinds.get_mut(&Kind::Listener);
        own.into_iter().flat_map(|own| own.versions.values_mut()).for_each(String::clear);
    }

    /// The xDS responses that bring Envoy up to date with `all`, in the order in which to send
    /// them.
    pub(super) fn answers(&mut self, all: &Resources) -> Vec<Response> {
        let mut answers: Vec<_> =
            Kind::ALL.into_iter().filter_map(|kind| self.changes(kind, all)).collect();
        // Clusters are removed last, because an old listener may have used them. Secrets, endpoints
        // and filters need no removal, because Envoy unsubscribes from them by itself.
        let gone = self.gone(Kind::Cluster, all);
        if !gone.is_empty() {
            answers.push(self.answer(Kind::Cluster, Vec::new(), gone));
        }
        answers
    }

    /// The xDS response that removes all of Envoy's listeners, or `None` if it has none.
    pub(super) fn withdraw_listeners(&mut self) -> Option<Response> {
        let gone = self.gone(Kind::Listener, &Resources::default());
        (!gone.is_empty()).then(|| self.answer(Kind::Listener, Vec::new(), gone))
    }

    fn changes(&mut self, kind: Kind, all: &Resources) -> Option<Response> {
        // Old listeners are removed in the answer that adds new ones, which may need their ports.
        let gone = if kind == Kind::Listener { self.gone(kind, all) } else { Vec::new() };
        let own = self.kinds.get_mut(&kind)?;
        let resource = |(name, item): (&String, &Item)| Resource {
            version: item.version.clone(),
            resource: Some(item.body.clone()),
            name: name.clone(),
        };
        let lacking = all.of(kind).iter().filter(|(name, item)| own.lacks(name, item));
        let new: Vec<_> = lacking.map(resource).collect();
        if std::mem::replace(&mut own.is_answered, true) && new.is_empty() && gone.is_empty() {
            return None;
        }
        own.versions.extend(new.iter().map(|r| (r.name.clone(), r.version.clone())));
        // Resend the endpoints of each changed cluster, because Envoy does not use the cluster
        // until it gets them again.
        if kind == Kind::Cluster
            && let Some(instances) = self.kinds.get_mut(&Kind::Instances)
        {
            instances.versions.retain(|name, _| new.iter().all(|cluster| cluster.name != *name));
        }
        Some(self.answer(kind, new, gone))
    }

    /// Returns the names of the resources that Envoy has but `all` lacks, and records them as
    /// removed.
    fn gone(&mut self, kind: Kind, all: &Resources) -> Vec<String> {
        let Some(own) = self.kinds.get_mut(&kind) else { return Vec::new() };
        let gone = own.versions.extract_if(.., |name, _| !all.of(kind).contains_key(name));
        gone.map(|(name, _)| name).collect()
    }

    fn answer(&mut self, kind: Kind, resources: Vec<Resource>, gone: Vec<String>) -> Response {
        self.answers += 1;
        let type_url = kind.url().to_owned();
        let nonce = self.answers.to_string();
        Response { resources, type_url, nonce, removed_resources: gone }
    }
}

#[cfg(test)]
mod tests;
