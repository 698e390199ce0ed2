//! Intentions: rules for which service may connect to which. Agents decide with their own copy.
//!
//! Of the matching intentions, an exact destination beats a wildcard, and then an exact source
//! does. So the intention from `*` to `db` beats the one from `web` to `*`. Names are
//! case-insensitive.

use std::{
    borrow::Borrow,
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    encoding::{rfc3339, to_json},
    names,
};

/// The wildcard that matches all services as the source or destination of an intention.
pub const ALL: &str = "*";

/// The service in an argument or a query parameter. As in Consul, the namespace and the partition
/// can precede it: `default/web`, `default/default/web`, `*/*`. `None`: it names another namespace.
pub fn service_name(written: &str) -> Option<&str> {
    match written.rsplit_once('/') {
        None => Some(written),
        Some(("default" | "default/default", name)) => Some(name),
        Some(("*" | "default/*", ALL)) => Some(ALL),
        Some(_) => None,
    }
}

/// An intention as it is stored in the Raft log, in JSON. Newer versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Intention {
    /// A UUID.
    pub id: String,
    /// The service that connects, or [`ALL`].
    pub source: String,
    /// The service that it connects to, or [`ALL`].
    pub destination: String,
    /// Whether the connection is allowed or denied.
    pub allows: bool,
    /// What the rule is for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Free-form metadata from the client (`Meta`).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub meta: BTreeMap<String, String>,
    /// `DefaultAddr`. As in Consul, it is stored for clients and has no effect.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// `DefaultPort`. As in Consul, it is stored for clients and has no effect.
    #[serde(skip_serializing_if = "is_zero")]
    pub port: u64,
    /// The intention's position in `Sources` of its `service-intentions` config entry, from 1. It
    /// is 0 if the intention was written through the intentions API, or has its own `meta`.
    #[serde(skip_serializing_if = "is_zero")]
    pub position: u64,
    /// When it was created, in milliseconds since 1970.
    pub created: u64,
    /// When it was changed last, in milliseconds since 1970.
    pub updated: u64,
    /// The log index at which the intention was created. It is filled in only in the copy for
    /// agents.
    #[serde(skip_serializing_if = "is_zero")]
    pub create_index: u64,
    /// The log index of the last change. It is filled in only in the copy for agents.
    #[serde(skip_serializing_if = "is_zero")]
    pub modify_index: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// A side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The service that opens the connection.
    Source,
    /// The service that accepts the connection.
    Destination,
}

impl Intention {
    /// Consul's precedence of the intention, from 5 to 9. Of several matching intentions, the
    /// highest wins.
    pub fn precedence(&self) -> u8 {
        match (self.destination == ALL, self.source == ALL) {
            (false, false) => 9,
            (false, true) => 8,
            (true, false) => 6,
            (true, true) => 5,
        }
    }

    /// `allow` or `deny`.
    pub const fn action(&self) -> &'static str {
        if self.allows { "allow" } else { "deny" }
    }

    /// Formats the intention as Consul does in its messages.
    pub fn shown(&self) -> String {
        let Self { source, destination, id, .. } = self;
        let action = self.action().to_uppercase();
        let rank = self.precedence();
        format!("{action} default/{source} => default/{destination} (ID: {id}, Precedence: {rank})")
    }

    /// Whether this side of the intention matches the service `name`, exactly or by wildcard.
    pub fn is_about(&self, side: Side, name: &str) -> bool {
        let own = match side {
            Side::Source => &self.source,
            Side::Destination => &self.destination,
        };
        own == ALL || names::same(own, name)
    }

    /// The intention in the JSON of Consul's HTTP API.
    pub fn json(&self) -> Value {
        let content = Self { create_index: 0, modify_index: 0, ..self.clone() };
        let hash = Sha256::digest(to_json(&content));
        json!({
            "ID": self.id,
            "Description": self.description,
            "SourceNS": "default",
            "SourceName": self.source,
            "DestinationNS": "default",
            "DestinationName": self.destination,
            "SourceType": "consul",
            "Action": self.action(),
            "DefaultAddr": self.address,
            "DefaultPort": self.port,
            "Meta": self.meta,
            "Precedence": self.precedence(),
            "CreatedAt": rfc3339(self.created),
            "UpdatedAt": rfc3339(self.updated),
            "Hash": STANDARD.encode(hash),
            "CreateIndex": self.create_index,
            "ModifyIndex": self.modify_index,
        })
    }
}

/// All intentions, indexed by ID and by names. Both indexes share each intention, to save memory.
#[derive(Clone, Debug, Default)]
pub struct Intentions {
    by_id: BTreeSet<ById>,
    by_names: BTreeSet<ByNames>,
}

#[derive(Clone, Debug)]
struct ById(Arc<Intention>);

impl Borrow<str> for ById {
    fn borrow(&self) -> &str {
        &self.0.id
    }
}

impl Ord for ById {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.id.cmp(&other.0.id)
    }
}

/// An intention that sorts by destination and then by source, ignoring letter case.
#[derive(Clone, Debug)]
struct ByNames(Arc<Intention>);

impl Ord for ByNames {
    fn cmp(&self, other: &Self) -> Ordering {
        let a = &self.0;
        let b = &other.0;
        let by_source = || names::order(&a.source, &b.source);
        names::order(&a.destination, &b.destination).then_with(by_source)
    }
}

/// Implements `PartialOrd`, `PartialEq` and `Eq` in terms of a type's `Ord`.
macro_rules! compares {
    ($($name:ident)+) => {$(
        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }
        impl Eq for $name {}
    )+};
}

compares!(ById ByNames);

impl Intentions {
    /// Adds or replaces the intention with this ID, or removes it if `rule` is `None`.
    pub(crate) fn set(&mut self, id: &str, rule: Option<Intention>) {
        if let Some(ById(old)) = self.by_id.take(id) {
            // Keep the entry in `by_names` if another intention has taken these names meanwhile.
            let names = ByNames(old);
            if self.by_names.get(&names).is_some_and(|rule| rule.0.id == id) {
                self.by_names.remove(&names);
            }
        }
        if let Some(rule) = rule.map(|rule| Arc::new(Intention { id: id.to_owned(), ..rule })) {
            self.by_names.replace(ByNames(Arc::clone(&rule)));
            self.by_id.insert(ById(rule));
        }
    }

    /// The intention with this ID.
    pub fn get(&self, id: &str) -> Option<&Intention> {
        self.by_id.get(id).map(|rule| &*rule.0)
    }

    /// The intention with exactly this source and destination. Wildcards are not expanded.
    pub fn exact(&self, source: &str, destination: &str) -> Option<&Intention> {
        let wanted = Intention {
            source: source.to_owned(),
            destination: destination.to_owned(),
            ..Intention::default()
        };
        let names = ByNames(Arc::new(wanted));
        self.by_names.get(&names).map(|rule| &*rule.0)
    }

    /// The matching intention with the highest precedence. With `None`, the default policy decides.
    pub fn deciding(&self, source: &str, destination: &str) -> Option<&Intention> {
        let to =
            |destination| self.exact(source, destination).or_else(|| self.exact(ALL, destination));
        to(destination).or_else(|| to(ALL))
    }

    /// The intentions with exactly this destination. Wildcards are not expanded.
    pub fn to<'a>(&'a self, destination: &'a str) -> impl Iterator<Item = &'a Intention> {
        let first = Intention { destination: destination.to_owned(), ..Intention::default() };
        let later = self.by_names.range(ByNames(Arc::new(first))..).map(|rule| &*rule.0);
        later.take_while(move |rule| names::same(&rule.destination, destination))
    }

    /// All intentions, in an iterator that does not borrow `self` and ignores later changes.
    pub(crate) fn shared(&self) -> impl Iterator<Item = Arc<Intention>> + use<> {
        let all: Vec<Arc<Intention>> = self.by_id.iter().map(|rule| Arc::clone(&rule.0)).collect();
        all.into_iter()
    }

    /// All intentions, highest precedence first.
    pub fn iter(&self) -> impl Iterator<Item = &Intention> {
        let mut all: Vec<&Intention> = self.by_id.iter().map(|rule| &*rule.0).collect();
        all.sort_by_key(|rule| (Reverse(rule.precedence()), &rule.source, &rule.destination));
        all.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn names(rule: &Intention) -> (String, String) {
        (rule.destination.to_ascii_lowercase(), rule.source.to_ascii_lowercase())
    }

    /// The reference implementation: decides a connection by a linear search through all
    /// intentions.
    fn slow(all: &[Intention], source: &str, destination: &str) -> Option<bool> {
        let is = |own: &str, name: &str| own == "*" || own.eq_ignore_ascii_case(name);
        let fitting =
            all.iter().filter(|r| is(&r.source, source) && is(&r.destination, destination));
        let first = fitting.max_by_key(|r| (r.destination != "*", r.source != "*"));
        first.map(|rule| rule.allows)
    }

    #[test]
    fn a_name_can_have_the_default_namespace() {
        for written in ["web", "default/web", "default/default/web"] {
            assert_eq!(service_name(written), Some("web"), "{written}");
        }
        for written in ["*", "*/*", "default/*", "default/*/*"] {
            assert_eq!(service_name(written), Some(ALL), "{written}");
        }
        for written in ["team/web", "team/*", "*/web", "team/default/web", "/web"] {
            assert_eq!(service_name(written), None, "{written}");
        }
    }

    proptest! {
        #[test]
        fn the_table_says_what_the_rules_say(
            changes in proptest::collection::vec(
                (0..6_u8, "[ab*]", "[abB*]", any::<bool>(), any::<bool>()),
                0..20,
            ),
            source in "[abc]",
            destination in "[abcB]",
        ) {
            let mut fast = Intentions::default();
            let mut all = Vec::<Intention>::new();
            for (id, source, destination, allows, is_deleted) in changes {
                let id = id.to_string();
                let rule = Intention { id, source, destination, allows, ..Intention::default() };
                all.retain(|known| known.id != rule.id);
                // The leader never stores two intentions with the same names, so treat a duplicate
                // as a deletion.
                if is_deleted || all.iter().any(|known| names(known) == names(&rule)) {
                    fast.set(&rule.id, None);
                } else {
                    fast.set(&rule.id, Some(rule.clone()));
                    all.push(rule);
                }
            }
            let found = fast.deciding(&source, &destination).map(|rule| rule.allows);
            prop_assert_eq!(found, slow(&all, &source, &destination));
            prop_assert_eq!(fast.iter().count(), all.len());
        }
    }
}
