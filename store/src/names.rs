//! When two names of services or nodes are the same.
//!
//! DNS ignores the case of ASCII letters, so ACLs, certificates and intentions do, too. Otherwise
//! `DB` would be a way around a rule for `db`. IDs of instances and checks, and KV keys, are exact.

use std::{borrow::Cow, cmp::Ordering};

/// The suffix of the mesh identity `NODE.node`, which the programs of a host have if they belong to
/// no service.
const HOST_SUFFIX: &str = ".node";

/// The name in ASCII lower case, the form in which names are compared and looked up.
pub fn canonical(name: &str) -> Cow<'_, str> {
    match name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        true => Cow::Owned(name.to_ascii_lowercase()),
        false => Cow::Borrowed(name),
    }
}

/// The name in ASCII lower case as an owned string, for use as a map key.
pub fn key(name: &str) -> String {
    canonical(name).into_owned()
}

/// Whether two names have the same [`canonical`] spelling.
pub fn same(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b)
}

/// Orders two names as if both were in ASCII lower case.
pub fn order(a: &str, b: &str) -> Ordering {
    let lower = |byte: u8| byte.to_ascii_lowercase();
    a.bytes().map(lower).cmp(b.bytes().map(lower))
}

/// The node name in a mesh identity of the form `NODE.node`. `None` for the name of a service.
pub fn host_of(identity: &str) -> Option<&str> {
    let (node, suffix) =
        identity.split_at_checked(identity.len().checked_sub(HOST_SUFFIX.len())?)?;
    same(suffix, HOST_SUFFIX).then_some(node)
}

/// Finds a character in `name` that has a meaning in URIs. With one, as in `db?x` or `d%62`, a
/// SPIFFE ID would be read as that of another service.
pub fn uri_delimiter(name: &str) -> Option<char> {
    name.chars().find(|c| matches!(c, '/' | '?' | '#' | '%') || c.is_ascii_control())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_comparisons_agree() {
        // The third one begins with the Kelvin sign, whose lower case in Unicode is `k`.
        let names = ["kafka", "KAFKA", "\u{212a}afka", "kafka_", "kafkA2", "", "Ä", "ä"];
        for (a, b) in names.iter().flat_map(|a| names.iter().map(move |b| (a, b))) {
            assert_eq!(order(a, b), canonical(a).cmp(&canonical(b)), "{a} {b}");
            assert_eq!(same(a, b), order(a, b).is_eq(), "{a} {b}");
        }
        assert!(same(names[0], names[1]) && !same(names[0], names[2]));
    }

    #[test]
    fn a_host_identity_is_found_in_any_spelling() {
        let found = ["one.node", "One.NODE", "node", "one.nodes", "äääää"].map(host_of);
        assert_eq!(found, [Some("one"), Some("One"), None, None, None]);
    }
}
