//! `acl suggest`: policies for the accesses that only the default policy allows, so that an
//! operator can switch to `default_policy = "deny"`.
//!
//! Agents report these accesses. The Raft log keeps them for each token, so any agent can show
//! them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{
    operation::{Handled, commit},
    policy::by_name,
    request::{PlanContext, Planned, answer, content, delete, put},
};
use crate::{
    access::{
        Access, Need, quoted,
        records::{ANONYMOUS, Token},
    },
    state::{Key, Op},
};

/// The key prefix of the observed accesses. The accessor of the token follows.
const SEEN_PREFIX: &str = "acl-seen/";
/// Maximum number of resource names per token, kind and access level. Beyond it, prefixes replace
/// the names.
const MAX_NAMES: usize = 100;
/// One prefix rule is suggested instead of exact rules if at least this many names share the
/// prefix.
const MIN_NAMES_FOR_PREFIX: usize = 5;
/// Maximum size to which confined clients can grow the stored accesses of one token.
const MAX_TOKEN_BYTES: usize = 256 << 10;
/// Maximum size to which confined clients can grow the stored accesses of all tokens.
const MAX_TOTAL_BYTES: usize = 16 << 20;

type Needs = BTreeSet<Need>;
/// The access level of each suggested rule, by `(is_prefix, name)`.
type Rules = BTreeMap<(bool, String), Access>;

/// Stores the accesses that an agent has observed, each with its token's accessor.
pub(super) fn add(cx: &PlanContext<'_>, new: Vec<(String, Need)>) -> Handled<bool> {
    let is_confined = cx.acls.confines(cx.sender);
    // Under default deny, agents observe nothing. A report could only plant suggestions.
    if is_confined && !cx.acls.allows_by_default() {
        return commit(Vec::new());
    }
    let mut all = BTreeMap::<String, Needs>::new();
    for (accessor, need) in new {
        if need.is_valid() && cx.acls.has_token(&accessor) {
            all.entry(accessor).or_default().insert(need);
        }
    }
    let own = cx.state.own();
    // Drop the observations of deleted tokens.
    let is_gone = |key: &&Key| !cx.acls.has_token(&key[SEEN_PREFIX.len()..]);
    let gone = own.tree(SEEN_PREFIX).map(|(key, _)| key).filter(is_gone);
    let mut ops: Vec<Op> = gone.cloned().map(delete).collect();
    let mut total: usize = own.tree(SEEN_PREFIX).map(|(_, entry)| entry.value.len()).sum();
    for (accessor, new) in all {
        let key: Key = format!("{SEEN_PREFIX}{accessor}").into();
        let known = own.get(&key);
        let old: Needs = known.map(content).unwrap_or_default();
        let needs = shorten(old.union(&new).cloned().collect());
        let bytes = serde_json::to_vec(&needs).unwrap_or_default().len();
        let new_total = total + bytes - known.map_or(0, |entry| entry.value.len());
        let fits = bytes <= MAX_TOKEN_BYTES && new_total <= MAX_TOTAL_BYTES;
        if needs != old && (fits || !is_confined) {
            total = new_total;
            ops.push(put(key, &needs, known));
        }
    }
    commit(ops)
}

/// Replaces resource names by their prefixes where there are more than [`MAX_NAMES`].
fn shorten(needs: Needs) -> Needs {
    let mut kinds = BTreeMap::<(String, String), BTreeSet<String>>::new();
    for need in needs {
        kinds.entry((need.kind, need.access)).or_default().insert(need.name);
    }
    let mut out = Needs::new();
    for ((mut kind, access), mut names) in kinds {
        if names.len() > MAX_NAMES && !kind.ends_with("_prefix") {
            kind += "_prefix";
            names = names.iter().map(|name| beginning(name)).collect();
            if names.len() > MAX_NAMES {
                names = BTreeSet::from([String::new()]);
            }
        }
        let need = |name| Need { kind: kind.clone(), name, access: access.clone() };
        out.extend(names.into_iter().map(need));
    }
    out
}

/// The prefix of a name up to its last separator, such as `shop/` for `shop/a`.
fn beginning(name: &str) -> String {
    let end = name.rfind(['/', '-', '_', '.']).map_or(0, |at| at + 1);
    name[..end].to_owned()
}

/// A short set of ACL rules that allows all observed accesses (`needs`) to one kind of resource.
/// The flag beside each access says whether its name is a prefix.
fn smallest(needs: &[(&Need, bool)], is_key: bool) -> Rules {
    let mut rules = Rules::new();
    let mut groups = BTreeMap::<(String, Access), BTreeSet<&str>>::new();
    for (need, is_prefix) in needs {
        let level = Access::needed(&need.access);
        let known = rules.entry((*is_prefix, need.name.clone())).or_insert(level);
        *known = level.max(*known);
        if !is_prefix {
            // Reads of many services or nodes usually come from a listing, so group them under the
            // empty prefix.
            let is_list = !is_key && level == Access::Read;
            let group = if is_list { String::new() } else { beginning(&need.name) };
            groups.entry((group, level)).or_default().insert(&need.name);
        }
    }
    for ((group, level), names) in groups {
        // Never suggest write access to everything just because the names have no common prefix.
        if names.len() >= MIN_NAMES_FOR_PREFIX && (level == Access::Read || !group.is_empty()) {
            let known = rules.entry((true, group)).or_insert(level);
            *known = level.max(*known);
        }
    }
    // Drop each rule that allows no more than a shorter prefix does. It would take precedence, and
    // could only restrict access.
    let covering = |rules: &Rules, key: &(bool, String)| {
        let above = rules.iter().filter(|((is_prefix, name), _)| {
            *is_prefix && key.1.starts_with(name.as_str()) && (!key.0 || *name != key.1)
        });
        above.map(|(_, level)| *level).max()
    };
    let all = rules.clone();
    rules.retain(|key, level| covering(&all, key).is_none_or(|above| *level > above));
    rules
}

/// The text of an ACL policy that allows all the observed accesses in `needs`.
fn policy(needs: &Needs) -> String {
    let mut kinds = BTreeMap::<&str, Vec<(&Need, bool)>>::new();
    for need in needs {
        let kind = need.kind.strip_suffix("_prefix");
        kinds.entry(kind.unwrap_or(&need.kind)).or_default().push((need, kind.is_some()));
    }
    let mut lines = Vec::new();
    for (kind, needs) in kinds {
        for ((is_prefix, name), level) in smallest(&needs, kind == "key") {
            let level = level.name();
            let suffix = if is_prefix { "_prefix" } else { "" };
            let name = quoted(&name);
            let block =
                |kind, field| format!("{kind}{suffix} {name} {{\n  {field} = {level:?}\n}}\n");
            lines.push(match kind {
                "keyring" | "operator" => format!("{kind} = {level:?}\n"),
                // Access to intentions is granted by the `intentions` field of a service rule.
                "intention" => block("service", "policy = \"read\"\n  intentions"),
                _ => block(kind, "policy"),
            });
        }
    }
    lines.concat()
}

/// A name for the policy of a token.
fn name(token: &Token) -> String {
    let words = token.description.split(|c: char| !c.is_ascii_alphanumeric());
    let words: Vec<String> =
        words.filter(|word| !word.is_empty()).take(5).map(str::to_lowercase).collect();
    match token.accessor.as_str() {
        ANONYMOUS => "anonymous".into(),
        accessor if words.is_empty() => format!("token-{}", &accessor[..accessor.len().min(8)]),
        _ => words.join("-"),
    }
}

/// Answers with a suggested policy for each token that has made accesses which no rule of its own
/// allows yet.
pub(super) fn list(cx: &PlanContext<'_>) -> Planned {
    let mut names = BTreeSet::new();
    let all = cx.state.own().tree(SEEN_PREFIX).filter_map(|(key, entry)| {
        let accessor = &key[SEEN_PREFIX.len()..];
        let token: Token = cx.record("token", accessor)?;
        let mut needs: Needs = content(entry);
        let who = cx.acls.owner(accessor, cx.now)?;
        needs.retain(|need| need.is_valid() && !who.has_rule_for(need));
        if needs.is_empty() {
            return None;
        }
        let first = name(&token);
        let mut free = (1..).map(|n| if n == 1 { first.clone() } else { format!("{first}-{n}") });
        let name = free.find(|name| by_name(cx, name).is_none() && names.insert(name.clone()))?;
        Some(json!({
            "AccessorID": accessor, "Description": token.description, "Name": name,
            "Rules": policy(&needs),
        }))
    });
    answer(&all.collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::access::{Kind, Rules};

    fn need(kind: &str, name: &str, access: &str) -> Need {
        Need { kind: kind.into(), name: name.into(), access: access.into() }
    }

    #[test]
    fn a_policy_is_as_small_as_possible() {
        let mut needs: Needs = (0..7).map(|n| need("service", &format!("s{n}"), "read")).collect();
        needs.extend((0..5).map(|n| need("key", &format!("shop/{n}"), "write")));
        needs.extend([
            need("service", "shop", "write"),
            need("key", "shop/1", "read"),
            need("key", "other\"", "read"),
            need("session", "one", "write"),
            need("operator", "", "read"),
        ]);
        let want = r#"key "other\"" read;key_prefix "shop/" write;operator = "read";
            service "shop" write;service_prefix "" read;session "one" write"#;
        let got = policy(&needs).replace(" {\n  policy = \"", " ").replace("\"\n}\n", ";");
        let plain =
            |text: &str| text.split([';', '\n']).map(str::trim).collect::<Vec<_>>().concat();
        assert_eq!(plain(&got), plain(want));
    }

    #[test]
    fn a_name_ends_at_its_quote() {
        let names = ["a${", "b}\" {} acl = \"write\" #"];
        let text = policy(&names.map(|name| need("key", name, "write")).into());
        assert_eq!(Rules::parse(&text).unwrap().writable(Kind::Key), names);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]
        #[test]
        fn a_policy_allows_what_was_seen(all in prop::collection::vec(
            ("(key|key_prefix|service|node)", "[ab]{0,2}[/-]?[a-d]{0,2}", "(read|write)"),
            0..40,
        )) {
            let needs: Needs = all.iter().map(|(k, n, a)| need(k, n, a)).collect();
            let text = policy(&shorten(needs));
            let rules = Rules::parse(&text).unwrap();
            for (kind, name, access) in &all {
                let needed = if access == "write" { Access::Write } else { Access::Read };
                let item = |kind| rules.of(kind, name).is_some_and(|a| a.allows(needed));
                let allowed = match kind.as_str() {
                    "key_prefix" if needed == Access::Write => {
                        rules.of_tree(Kind::Key, name) == Some(true)
                    }
                    "service" => item(Kind::Service),
                    "node" => item(Kind::Node),
                    _ => item(Kind::Key),
                };
                prop_assert!(allowed, "{} {} {} in {}", kind, name, access, text);
            }
        }
    }
}
