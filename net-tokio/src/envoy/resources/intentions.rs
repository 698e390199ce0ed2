//! Intentions as SAN matchers, which Envoy checks in the TLS handshake.
//!
//! The RBAC filter alone is not enough, because it decides only at the client's first byte. A
//! denied client that sends nothing could read whatever the service sends first, such as a banner.

use std::collections::BTreeMap;

use quorate_certificates::service::uri;
use quorate_proxy::plan::Rules;
use regex::escape;

use super::parts::matching;
use crate::envoy::message::StringMatcher;

/// Matches the rest of a service name: printable ASCII without a slash.
const SEGMENT_PATTERN: &str = "[ -.0-~]*";
/// Service names longer than this cannot occur in a certificate, so they get no SAN matcher.
const MAX_NAME_BYTES: usize = 512;
/// `all_but` encodes a trie of denied service names as regular expressions. One expression covers
/// at most this many trie nodes, because Envoy refuses large ones.
const MAX_NODES: usize = 32;

/// SAN matchers that together accept the certificates of the allowed services, from any datacenter.
pub(super) fn allowed_clients(rules: &Rules) -> Vec<StringMatcher> {
    let exceptions = rules.sources.iter().filter(|(_, is_allowed)| **is_allowed != rules.default);
    // Skip names that cannot occur in a certificate: those that are too long or not ASCII.
    let exceptions = exceptions.map(|(name, _)| name.as_str());
    let exceptions = exceptions.filter(|name| name.is_ascii() && name.len() <= MAX_NAME_BYTES);
    let names: Vec<_> = match rules.default {
        true => all_but(&exceptions.collect::<Vec<_>>()),
        false => exceptions.map(escape).collect(),
    };
    if names.is_empty() {
        // An empty list would make Envoy accept every certificate, so use a matcher that fits none.
        return vec![StringMatcher { exact: "nobody".into(), ..StringMatcher::default() }];
    }
    names.iter().map(|name| matching(format!("(?i){}", uri("[^/]+", "[^/]+", name)))).collect()
}

/// Regular expressions that together match every name except those in `denied`, which is sorted.
///
/// RE2 has no negation, so the expressions follow the trie of the denied names. A name is allowed
/// if it branches off the trie, or ends at a node where no denied name ends. Each denied name
/// contributes expressions for the nodes that no earlier name has covered.
fn all_but(denied: &[&str]) -> Vec<String> {
    if denied.is_empty() {
        return vec![SEGMENT_PATTERN.into()];
    }
    // Maps each prefix of a denied name to the characters that follow it in any denied name.
    let mut trie = BTreeMap::<&str, String>::new();
    for name in denied {
        for at in 0..=name.len() {
            let node = trie.entry(&name[..at]).or_default();
            let next = character(name, at);
            if !node.ends_with(&next) {
                node.push_str(&next);
            }
        }
    }
    let mut all = Vec::new();
    for name in denied {
        let mut deeper = String::new();
        for at in (0..=name.len()).rev() {
            let prefix = &name[..at];
            let Some(next) = trie.remove(prefix) else { break };
            let follows = if deeper.is_empty() { "" } else { "|" };
            let ends = if denied.binary_search(&prefix).is_ok() { "" } else { "?" };
            let node = format!("(?:[^/{next}[:^print:]]{SEGMENT_PATTERN}{follows}{deeper}){ends}");
            if at % MAX_NODES == 0 || !trie.contains_key(&name[..at - 1]) {
                all.push(escape(prefix) + &node);
                deeper.clear();
            } else {
                deeper = character(name, at - 1) + &node;
            }
        }
    }
    all
}

/// The byte of `name` at position `at` as a regex escape, or an empty string past the end.
fn character(name: &str, at: usize) -> String {
    name.as_bytes().get(at).map(|byte| format!("\\x{byte:02x}")).unwrap_or_default()
}
