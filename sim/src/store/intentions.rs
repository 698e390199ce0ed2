//! The invariants of intentions.
//!
//! An operator writes all intentions for a destination at once, as one config entry, here called a
//! document. A document's number encodes its contents. The checker can therefore tell which
//! document an agent's replica has, and whether it is complete.
//!
//! # Invariants
//!
//! - `old-rules`: If an agent requests an update of its replica after a config entry with
//!   intentions was acknowledged, the replica gets that version of the entry, or a later one.
//! - `mixed-rules`: An agent applies the intentions of one version of a config entry, never a
//!   mixture of two, even after a restart and without a server.

use std::collections::BTreeMap;

use serde_json::json;
use store::{access::AclReplica, intentions::Intention};

use super::tokens::Broken;

/// The source services that intentions can name, including the wildcard.
const SOURCES: [&str; 4] = ["a", "b", "c", "*"];
/// Number of encodings of one destination's intentions. Each source takes two bits, which say
/// whether it is allowed, denied or not mentioned.
pub(super) const DOCUMENTS: u64 = 1 << (2 * SOURCES.len());

/// A config entry with all intentions for one destination service.
#[derive(Clone, Debug)]
pub(super) struct Document {
    /// The destination service, which no other document uses.
    pub(super) destination: String,
    /// The only operator that changes this document.
    pub(super) owner: usize,
    /// The encoded intentions, which `content` decodes. 0 means that the document is deleted.
    pub(super) number: u64,
    /// Replicas fetched after this time must have the document. `None` while a change is pending.
    pub(super) since: Option<u64>,
}

/// Decodes the intentions that `number` encodes: whether each listed source service may connect.
fn content(number: u64) -> BTreeMap<&'static str, bool> {
    let rule = |(source, place): (&'static str, u32)| match number >> (2 * place) & 3 {
        0 => None,
        bits => Some((source, bits & 1 == 1)),
    };
    SOURCES.into_iter().zip(0..).filter_map(rule).collect()
}

impl Document {
    /// The config entry that an operator sends.
    pub(super) fn text(&self) -> String {
        let source = |(name, allows)| json!({ "Name": name, "Action": action(allows) });
        let sources: Vec<_> = content(self.number).into_iter().map(source).collect();
        json!({
            "Kind": "service-intentions", "Name": self.destination, "Sources": sources,
            "Meta": { "number": self.number.to_string() },
        })
        .to_string()
    }
}

const fn action(allows: bool) -> &'static str {
    if allows { "allow" } else { "deny" }
}

/// The `service-intentions` config entries that operators have written since the start of the run
/// or the last recovery from quorum loss.
#[derive(Debug, Default)]
pub(super) struct Rules {
    pub(super) all: Vec<Document>,
}

impl Rules {
    fn find(&mut self, destination: &str) -> Option<&mut Document> {
        self.all.iter_mut().find(|known| known.destination == destination)
    }

    pub(super) fn set_since(&mut self, new: &Document, since: Option<u64>) {
        self.find(&new.destination).into_iter().for_each(|known| known.since = since);
    }

    /// Records that an operator has sent `new`, which may appear in replicas from now on.
    pub(super) fn begin(&mut self, new: &Document) {
        if self.find(&new.destination).is_none() {
            self.all.push(Document { number: 0, ..new.clone() });
        }
    }

    /// Records that the leader has acknowledged the write of `new`.
    pub(super) fn finish(&mut self, new: &Document) {
        self.find(&new.destination).into_iter().for_each(|known| known.number = new.number);
    }

    /// Checks the intentions in an agent's replica, which was requested at time `sent`.
    pub(super) fn check(&self, copy: &AclReplica, sent: u64) -> Option<Broken> {
        let listed: Vec<_> = copy.book.intentions().iter().collect();
        self.all.iter().find_map(|document| {
            let has = number(copy, &listed, &document.destination);
            let is_settled = document.since.is_some_and(|since| since <= sent);
            match has {
                Err(what) => Some(("mixed-rules", what)),
                Ok(has) if is_settled && has != document.number => {
                    Some(("old-rules", format!("{document:?} is {has}")))
                }
                Ok(_) => None,
            }
        })
    }
}

/// Returns the number that encodes the intentions for `destination` in the replica `copy`. Fails if
/// they mix several writes or decide a connection wrongly. `listed` are all intentions in the
/// replica.
fn number(copy: &AclReplica, listed: &[&Intention], destination: &str) -> Result<u64, String> {
    let all = copy.book.intentions();
    let own = listed.iter().filter(|rule| rule.destination == destination);
    let own: BTreeMap<&str, _> = own.map(|rule| (&*rule.source, rule)).collect();
    let number = own.values().next().map_or("0", |rule| &rule.meta["number"]);
    let number = number.parse().unwrap_or_default();
    let content = content(number);
    let has: BTreeMap<&str, bool> = own.iter().map(|(name, rule)| (*name, rule.allows)).collect();
    if has != content || own.values().any(|rule| rule.meta["number"] != number.to_string()) {
        return Err(format!("{destination} has parts of several documents: {own:?}"));
    }
    for source in SOURCES.into_iter().chain(["d"]) {
        let decides = all.deciding(source, destination).map(|rule| rule.allows);
        let must = content.get(source).or_else(|| content.get("*")).copied();
        if decides != must {
            return Err(format!("{source} to {destination}: {decides:?} instead of {must:?}"));
        }
    }
    Ok(number)
}
