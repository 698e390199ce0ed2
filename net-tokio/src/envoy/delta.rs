//! What one Envoy wants and has, and the answers that bring it up to date. There is no IO here.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    message::{Request, Resource, Response},
    resources::{Item, Kind, Resources},
};

/// Maximum size of the names and versions that an Envoy may announce for one kind.
const MAX_NAME_BYTES: usize = 1 << 20;
/// What a name is assumed to take in memory besides its text.
const NAME_OVERHEAD_BYTES: usize = 64;
/// The name that stands for all resources of a kind.
const WILDCARD: &str = "*";

/// The state of one kind of resources.
#[derive(Debug, Default)]
struct Subscription {
    names: BTreeSet<String>,
    /// The versions that Envoy has got, by name. An empty one has to be sent again.
    versions: BTreeMap<String, String>,
    /// Whether the first request was answered. Envoy waits for that, even if there is nothing.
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
    /// Number of answers so far.
    answers: u64,
}

/// A subscription has more than [`MAX_NAME_BYTES`].
#[derive(Debug)]
pub(super) struct TooManyNames;

impl Delta {
    /// Notes what a request asks for. Unknown kinds are ignored.
    pub(super) fn read(&mut self, request: Request) -> Result<(), TooManyNames> {
        let Some(kind) = Kind::of(&request.type_url) else { return Ok(()) };
        let is_first = !self.kinds.contains_key(&kind);
        let own = self.kinds.entry(kind).or_default();
        let added = request.resource_names_subscribe;
        let removed = request.resource_names_unsubscribe;
        if !is_first && added.is_empty() && removed.is_empty() {
            return Ok(());
        }
        // Envoy may have dropped what it asks for again.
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

    /// Makes the next answers repeat all listeners. Envoy ignores those that it has.
    pub(super) fn repeat_listeners(&mut self) {
        let own = self.kinds.get_mut(&Kind::Listener);
        own.into_iter().flat_map(|own| own.versions.values_mut()).for_each(String::clear);
    }

    /// The answers after which Envoy has these resources, in the order in which it needs them.
    pub(super) fn answers(&mut self, all: &Resources) -> Vec<Response> {
        let mut answers: Vec<_> =
            Kind::ALL.into_iter().filter_map(|kind| self.changes(kind, all)).collect();
        // Clusters are removed last, because an old listener may have used them. Envoy itself
        // drops the other kinds, which it has asked for by name.
        let gone = self.gone(Kind::Cluster, all);
        if !gone.is_empty() {
            answers.push(self.answer(Kind::Cluster, Vec::new(), gone));
        }
        answers
    }

    /// The answer that takes all listeners from Envoy, unless it has none.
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
        // A changed cluster waits for its instances, even if they are the same.
        if kind == Kind::Cluster
            && let Some(instances) = self.kinds.get_mut(&Kind::Instances)
        {
            instances.versions.retain(|name, _| new.iter().all(|cluster| cluster.name != *name));
        }
        Some(self.answer(kind, new, gone))
    }

    /// Forgets what Envoy has but should not have, and returns the names.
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
