//! The rules of policies, and what follows from them. Policies are written in HCL or JSON:
//!
//! ```hcl
//! key_prefix "app/" { policy = "write" }
//! key "app/secret"  { policy = "deny" }
//! service "web"     { policy = "read" }
//! operator = "read"
//! ```
//!
//! A rule for the exact name takes precedence over prefix rules, and among those the longest prefix
//! wins. If several policies have the same rule, `deny` beats `write`, which beats `list` and
//! `read`. Only the names of keys and events are case-sensitive.
//!
//! Consul ignores rules that it does not know, such as misspelled ones. Here, they are errors.
//!
//! [`Rules::parse`] reads stored policies, and must behave alike in all versions, because an agent
//! that cannot parse a policy loses its `deny` rules too. [`Rules::parse_written`] reads the text
//! that operators submit, and accepts more.

use std::{borrow::Cow, collections::BTreeMap, ops::Bound};

use crate::{
    names,
    text::{Entry, SyntaxError, Tree, error, hcl},
};

/// A kind of resource that rules match by name or prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Agents, by the names of their nodes.
    Agent,
    /// User events.
    Event,
    /// Intentions, by the name of their destination. The `intentions` field of service rules grants
    /// them.
    Intention,
    /// Keys and their values.
    Key,
    /// Nodes.
    Node,
    /// Prepared queries.
    Query,
    /// Services, by their names.
    Service,
    /// Sessions, by the names of their nodes.
    Session,
}

/// A cluster-wide resource, whose rule has no name, as in `operator = "read"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Whole {
    /// Tokens, policies and roles.
    Acl,
    /// The encryption keys of gossip.
    Keyring,
    /// The servers and members of the cluster.
    Operator,
}

/// What a rule allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// To read single items.
    Read,
    /// To read, and to list the names of keys.
    List,
    /// To read, list and write.
    Write,
    /// No access at all.
    Deny,
}

impl Access {
    /// Whether this access level includes `needed`.
    pub const fn allows(self, needed: Self) -> bool {
        // Apart from `Deny`, each variant includes those before it.
        !matches!(self, Self::Deny) && self as u8 >= needed as u8
    }

    /// The keyword for this access level in a policy, such as `read`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::List => "list",
            Self::Write => "write",
            Self::Deny => "deny",
        }
    }

    /// Parses the name of a required access level. An unknown name means `read`.
    pub(crate) fn needed(name: &str) -> Self {
        match name {
            "write" => Self::Write,
            "list" => Self::List,
            _ => Self::Read,
        }
    }
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        KINDS[self as usize].0
    }

    /// Normalizes a resource name for lookup. Only keys and events are case-sensitive.
    fn spelling(self, name: &str) -> Cow<'_, str> {
        match self {
            Self::Key | Self::Event => Cow::Borrowed(name),
            _ => names::canonical(name),
        }
    }
}

impl Whole {
    pub(super) const fn name(self) -> &'static str {
        WHOLES[self as usize].0
    }
}

/// The keyword for each kind of resource in a policy, in the order of [`Kind`].
pub(super) const KINDS: [(&str, Kind); 8] = [
    ("agent", Kind::Agent),
    ("event", Kind::Event),
    ("intention", Kind::Intention),
    ("key", Kind::Key),
    ("node", Kind::Node),
    ("query", Kind::Query),
    ("service", Kind::Service),
    ("session", Kind::Session),
];

/// The names of cluster-wide resources in rules, in the order of [`Whole`].
pub(super) const WHOLES: [(&str, Whole); 3] =
    [("acl", Whole::Acl), ("keyring", Whole::Keyring), ("operator", Whole::Operator)];

/// Rule keywords that Consul accepts, and that quorate ignores because it has no such resources.
const IGNORED_RESOURCES: [&str; 5] =
    ["coordinate", "coordinate_prefix", "identity", "identity_prefix", "peering"];

/// The blocks for namespaces and partitions of Consul Enterprise. Consul's community edition
/// ignores them with all rules inside.
const TENANT_BLOCKS: [&str; 4] = ["namespace", "namespace_prefix", "partition", "partition_prefix"];

/// Maximum number of missing rules that a "Permission denied" error lists.
const MAX_LACKING: usize = 8;

/// A rule such as `service_prefix "a" { policy = "read" }`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedRule {
    pub(crate) kind: Kind,
    pub(crate) is_prefix: bool,
    pub(crate) name: String,
    pub(crate) access: Access,
    /// The `intentions` field of a service rule. `None`: the default, `deny` if `access` is `deny`
    /// and otherwise `read`.
    pub(crate) intentions: Option<Access>,
}

/// Formats the name in a rule as a string of HCL.
pub(crate) fn quoted(name: &str) -> String {
    // Escape `${`, because HCL sees neither escape sequences nor the closing quote inside `${...}`.
    serde_json::json!(name).to_string().replace("${", "\\u0024{")
}

impl NamedRule {
    /// Formats the rule as one line of HCL.
    pub(crate) fn line(&self) -> String {
        let name = quoted(&self.name);
        let kind = self.kind.name();
        let suffix = if self.is_prefix { "_prefix" } else { "" };
        let more = self.intentions.map(|given| format!(", intentions = {:?}", given.name()));
        let more = more.unwrap_or_default();
        let access = self.access.name();
        format!("{kind}{suffix} {name} {{ policy = {access:?}{more} }}\n")
    }
}

/// The rules of one policy, or of several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// The access level for each name, by kind and by whether the rules are prefix rules.
    items: BTreeMap<(Kind, bool), BTreeMap<String, Access>>,
    wholes: BTreeMap<Whole, Access>,
    /// The `mesh` rule, which guards the `proxy-defaults` config entry.
    pub(super) mesh: Option<Access>,
}

impl Rules {
    /// Reads the text of a policy.
    ///
    /// # Errors
    /// Fails if the text is neither HCL nor JSON, or contains an invalid rule.
    pub fn parse(text: &str) -> Result<Self, SyntaxError> {
        Self::from_entries(top_level(text)?, |_, later| later)
    }

    /// Parses a policy as Consul's community edition does: blocks for namespaces and partitions
    /// have no effect, and if a rule such as `acl`, or the `policy` in a block, is repeated, the
    /// last value wins. Unlike in Consul, an earlier `deny` stays in force, and an empty value
    /// changes nothing.
    ///
    /// # Errors
    /// Fails if the text is neither HCL nor JSON, or contains an invalid rule.
    #[doc(hidden)]
    pub fn parse_written(text: &str) -> Result<Self, SyntaxError> {
        let mut entries = Vec::new();
        let mut unnamed = BTreeMap::new();
        for entry in top_level(text)? {
            let key = entry.key.to_ascii_lowercase();
            if key == "mesh" || WHOLES.iter().any(|(name, _)| *name == key) {
                match access(&key, entry.at, entry.value.clone().single()) {
                    Ok(Access::Read | Access::Write) => drop(unnamed.insert(key, entry)),
                    _ => entries.push(entry),
                }
            } else if !TENANT_BLOCKS.contains(&key.as_str()) {
                entries.push(entry);
            }
        }
        entries.extend(unnamed.into_values());
        Self::from_entries(entries, |earlier, later| match earlier {
            Some(Access::Deny) => Access::Deny,
            _ => later,
        })
    }

    /// Formats the rules as HCL, from which [`Rules::parse`] reads the same rules back.
    pub(super) fn text(&self) -> String {
        let unnamed =
            self.unnamed().map(|(what, access)| format!("{what} = {:?}\n", access.name()));
        self.named().map(|rule| rule.line()).chain(unnamed).collect()
    }

    fn from_entries(entries: Vec<Entry>, choose: Choice) -> Result<Self, SyntaxError> {
        let mut rules = Self::default();
        for Entry { key, at, value } in entries {
            let key = key.to_ascii_lowercase();
            if IGNORED_RESOURCES.contains(&key.as_str()) {
                continue;
            } else if key == "mesh" {
                // Ignore an invalid value, because version 0.5.0 stored policies without checking
                // it.
                rules.mesh = rules.mesh.max(access(&key, at, value.single()).ok());
                continue;
            }
            if let Some((_, whole)) = WHOLES.iter().find(|(name, _)| *name == key) {
                let value = value.single();
                if value != Tree::Text(String::new()) {
                    strengthen(&mut rules.wholes, *whole, access(&key, at, value)?);
                }
                continue;
            }
            let (name, is_prefix) =
                key.strip_suffix("_prefix").map_or((&*key, false), |name| (name, true));
            let kinds = KINDS.iter().filter(|(_, kind)| *kind != Kind::Intention);
            let Some((_, kind)) = kinds.clone().find(|(known, _)| *known == name) else {
                let names = kinds.map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
                let what = format!(
                    "'{key}' is no rule; use {names}, each also with _prefix, or acl, keyring and \
                     operator"
                );
                return error(at, what);
            };
            for item in named(&key, at, value)? {
                let (access, intentions) = of_item(&key, &item, choose)?;
                let mut add = |kind, name, access| {
                    strengthen(rules.items.entry((kind, is_prefix)).or_default(), name, access);
                };
                let name = kind.spelling(&item.key).into_owned();
                if *kind == Kind::Service {
                    add(Kind::Intention, name.clone(), intentions);
                }
                add(*kind, name, access);
            }
        }
        Ok(rules)
    }

    /// Parses stored rules with `read`. Up to version 0.4, a carriage return did not end a comment.
    /// So if parsing fails, it is tried again with spaces for carriage returns.
    pub(super) fn stored(text: &str, read: fn(&str) -> Result<Self, SyntaxError>) -> Self {
        read(text).or_else(|_| read(&text.replace('\r', " "))).unwrap_or_default()
    }

    /// Adds the rules of another policy.
    pub fn add(&mut self, other: &Self) {
        for (kind, names) in &other.items {
            let own = self.items.entry(*kind).or_default();
            names.iter().for_each(|(name, access)| strengthen(own, name.clone(), *access));
        }
        other.wholes.iter().for_each(|(what, access)| strengthen(&mut self.wholes, *what, *access));
        self.mesh = self.mesh.max(other.mesh);
    }

    /// The access level for a named resource. `None` if no rule matches, so that the default policy
    /// applies.
    pub fn of(&self, kind: Kind, name: &str) -> Option<Access> {
        let name = &*kind.spelling(name);
        let exact = self.items.get(&(kind, false)).and_then(|names| names.get(name)).copied();
        exact.or_else(|| self.of_longest_prefix(kind, name))
    }

    /// The access level for a cluster-wide resource. `None`: no rule mentions it.
    pub fn of_whole(&self, what: Whole) -> Option<Access> {
        self.wholes.get(&what).copied()
    }

    /// Whether every name that begins with `start` may be written. `None`: the default policy
    /// decides.
    pub fn of_tree(&self, kind: Kind, start: &str) -> Option<bool> {
        let start = &*kind.spelling(start);
        let base = self.of_longest_prefix(kind, start).map(|access| access == Access::Write);
        let has_other = self.within(kind, start).any(|access| access != Access::Write);
        if has_other { Some(false) } else { base }
    }

    /// Whether there is a `deny` rule for exactly this name or prefix. Adding another rule for it
    /// would then grant nothing, because `deny` wins.
    pub(super) fn denies(&self, kind: Kind, is_prefix: bool, name: &str) -> bool {
        let names = self.items.get(&(kind, is_prefix));
        names.and_then(|names| names.get(&*kind.spelling(name))) == Some(&Access::Deny)
    }

    /// The rules that must grant `write` before all keys below `start` may be changed, as
    /// `(is_prefix, name)`. Narrower rules are revealed only to a caller who may write the prefix
    /// itself.
    pub(super) fn lacking<'a>(&'a self, start: &'a str, by_default: bool) -> Vec<(bool, &'a str)> {
        if !self
            .of_longest_prefix(Kind::Key, start)
            .map_or(by_default, |rule| rule == Access::Write)
        {
            return vec![(true, start)];
        }
        let narrower = |is_prefix: bool| {
            let all = self.items.get(&(Kind::Key, is_prefix)).into_iter().flatten();
            all.filter(move |(name, rule)| name.starts_with(start) && **rule != Access::Write)
                .map(move |(name, _)| (is_prefix, name.as_str()))
        };
        narrower(true).chain(narrower(false)).take(MAX_LACKING).collect()
    }

    /// Whether `needed` is allowed for some name that begins with `start`. `None`: the default
    /// policy decides.
    pub(super) fn of_some(&self, kind: Kind, start: &str, needed: Access) -> Option<bool> {
        let start = &*kind.spelling(start);
        let base = self.of_longest_prefix(kind, start).map(|access| access.allows(needed));
        if self.within(kind, start).any(|access| access.allows(needed)) { Some(true) } else { base }
    }

    /// The access levels of all exact and prefix rules whose names begin with `start`.
    fn within(&self, kind: Kind, start: &str) -> impl Iterator<Item = Access> {
        let rules = self.of_kind(kind).flat_map(move |names| {
            let from = (Bound::Included(start), Bound::Unbounded);
            names.range::<str, _>(from).take_while(move |(name, _)| name.starts_with(start))
        });
        rules.map(|(_, access)| *access)
    }

    /// Whether any rule at all allows `needed`.
    pub(super) fn allows_anything(&self, needed: Access) -> bool {
        let items = self.items.values().flat_map(BTreeMap::values);
        items.chain(self.wholes.values()).chain(&self.mesh).any(|access| access.allows(needed))
    }

    /// Whether any rule for this kind of resource allows `needed`.
    pub fn allows_some(&self, kind: Kind, needed: Access) -> bool {
        self.of_kind(kind).flat_map(BTreeMap::values).any(|access| access.allows(needed))
    }

    /// The names of the resources of this kind that the rules allow to write. A prefix is listed
    /// as `web*`, and a name that matches it but is not writable as `!web-admin`.
    pub(crate) fn writable(&self, kind: Kind) -> Vec<String> {
        let of = |is_prefix: bool| self.items.get(&(kind, is_prefix)).into_iter().flatten();
        let prefixes = Vec::from_iter(of(true).filter(|(_, access)| **access == Access::Write));
        let named = |is_prefix: bool| {
            let end = if is_prefix { "*" } else { "" };
            let prefixes = &prefixes;
            of(is_prefix).filter_map(move |(name, access)| match access {
                Access::Write => Some(format!("{name}{end}")),
                _ if prefixes.iter().any(|(start, _)| name.starts_with(*start)) => {
                    Some(format!("!{name}{end}"))
                }
                _ => None,
            })
        };
        named(true).chain(named(false)).collect()
    }

    /// The rules that match a name or prefix, such as `service "web"`.
    pub(crate) fn named(&self) -> impl Iterator<Item = NamedRule> {
        let all = self.items.iter().filter(|((kind, _), _)| *kind != Kind::Intention);
        all.flat_map(|(&(kind, is_prefix), names)| {
            let given = match kind {
                Kind::Service => self.items.get(&(Kind::Intention, is_prefix)),
                _ => None,
            };
            names.iter().map(move |(name, &access)| {
                let usual = if access == Access::Deny { Access::Deny } else { Access::Read };
                let intentions =
                    given.and_then(|all| all.get(name).copied()).filter(|a| *a != usual);
                NamedRule { kind, is_prefix, name: name.clone(), access, intentions }
            })
        })
    }

    /// The rules for cluster-wide resources, such as `operator` and `mesh`.
    pub(crate) fn unnamed(&self) -> impl Iterator<Item = (&'static str, Access)> {
        let wholes = self.wholes.iter().map(|(what, access)| (what.name(), *access));
        wholes.chain(Some("mesh").zip(self.mesh))
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &BTreeMap<String, Access>> {
        [false, true].into_iter().filter_map(move |is_prefix| self.items.get(&(kind, is_prefix)))
    }

    /// The access level of the longest prefix rule that matches `name`.
    fn of_longest_prefix(&self, kind: Kind, name: &str) -> Option<Access> {
        let all = self.items.get(&(kind, true))?;
        let mut end = name;
        loop {
            let up_to_end = (Bound::Unbounded, Bound::Included(end));
            let (found, access) = all.range::<str, _>(up_to_end).next_back()?;
            if end.starts_with(found.as_str()) {
                return Some(*access);
            }
            // `found` is the closest rule in sort order, but does not match. Any prefix that
            // matches is also a prefix of `found`, so go on with what the two have in common.
            let same = end.char_indices().zip(found.chars()).find(|((_, a), b)| a != b);
            end = &end[..same.map_or(found.len().min(end.len()), |((at, _), _)| at)];
        }
    }
}

fn top_level(text: &str) -> Result<Vec<Entry>, SyntaxError> {
    match hcl::parse(text)? {
        Tree::Object(entries) => Ok(entries),
        _ => error(0, "the rules must be an object"),
    }
}

/// Sets the access level for `key`, unless it already has one of higher precedence.
fn strengthen<K: Ord>(all: &mut BTreeMap<K, Access>, key: K, access: Access) {
    let known = all.entry(key).or_insert(access);
    *known = access.max(*known);
}

/// The items in `key "a" { ... }`, also if the rule is written as a list of objects.
fn named(key: &str, at: usize, value: Tree) -> Result<Vec<Entry>, SyntaxError> {
    match value {
        Tree::Object(items) => Ok(items),
        Tree::List(items) => {
            let each = items.into_iter().map(|item| named(key, at, item));
            Ok(each.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().collect())
        }
        _ => error(at, format!("write the rule as {key} \"NAME\" {{ policy = \"read\" }}")),
    }
}

/// Chooses the access level of a field in a block, from its earlier value, if the block repeats the
/// field, and its later one.
type Choice = fn(Option<Access>, Access) -> Access;

/// Parses the body of a named rule. Returns its `policy`, and its access level for intentions.
fn of_item(kind: &str, item: &Entry, choose: Choice) -> Result<(Access, Access), SyntaxError> {
    let mut found = None;
    let mut intentions = None;
    for Entry { key, at, value } in named(kind, item.at, item.value.clone())? {
        let field = match key.to_ascii_lowercase().as_str() {
            "policy" => &mut found,
            "intention" | "intentions" => &mut intentions,
            _ => return error(at, format!("'{key}' is no part of a rule; use policy")),
        };
        *field = Some(choose(*field, access(kind, at, value.single())?));
    }
    let Some(found) = found else {
        return error(item.at, format!("the rule for {kind} \"{}\" has no policy", item.key));
    };
    // As in Consul, access to a service implies reading its intentions, but not writing them.
    let by_default = if found == Access::Deny { Access::Deny } else { Access::Read };
    Ok((found, intentions.unwrap_or(by_default)))
}

fn access(kind: &str, at: usize, value: Tree) -> Result<Access, SyntaxError> {
    let is_key = kind.starts_with("key") && kind != "keyring";
    let word = if let Tree::Text(text) = value { text.to_ascii_lowercase() } else { String::new() };
    match word.as_str() {
        "read" => Ok(Access::Read),
        "write" => Ok(Access::Write),
        "deny" => Ok(Access::Deny),
        "list" if is_key => Ok(Access::List),
        _ if is_key => error(at, "a policy for keys is \"read\", \"list\", \"write\" or \"deny\""),
        _ => error(at, "a policy is \"read\", \"write\" or \"deny\""),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rules(text: &str) -> Rules {
        Rules::parse(text).unwrap_or_else(|e| panic!("{text}: {e:?}"))
    }

    #[test]
    fn the_most_exact_rule_counts() {
        let r = rules(
            r#"key_prefix "" { policy = "read" } key_prefix "app/" { policy = "write" }
            key "app/secret" { policy = "deny" } key_prefix "app/b" { policy = "list" }
            operator = "read" service "web" { policy = "write" intentions = "read" }"#,
        );
        for (name, want) in [
            ("app/a", Access::Write),
            ("app/secret", Access::Deny),
            ("app/secrets", Access::Write),
            ("app/bcd", Access::List),
            ("app", Access::Read),
            ("zzz", Access::Read),
        ] {
            assert_eq!(r.of(Kind::Key, name), Some(want), "{name}");
        }
        assert_eq!(r.of(Kind::Service, "web-2"), None);
        assert_eq!(r.of_whole(Whole::Operator), Some(Access::Read));
        assert_eq!(r.of_whole(Whole::Acl), None);
        assert!(r.allows_some(Kind::Service, Access::Write));
        assert!(!r.allows_some(Kind::Node, Access::Read));
    }

    #[test]
    fn a_tree_can_be_changed_if_no_rule_in_it_says_otherwise() {
        let r = rules(
            r#"key_prefix "a/" { policy = "write" } key "a/b/c" { policy = "read" }
            key_prefix "d/" { policy = "read" }"#,
        );
        for (start, want) in [
            ("a/", Some(false)),
            ("a/b/", Some(false)),
            ("a/c", Some(true)),
            ("d/e", Some(false)),
            ("e", None),
            ("", Some(false)),
        ] {
            assert_eq!(r.of_tree(Kind::Key, start), want, "{start}");
        }
    }

    #[test]
    fn letter_case_counts_only_for_keys_and_events() {
        for (word, kind) in KINDS {
            let word = if kind == Kind::Intention { "service" } else { word };
            let deny = r#"{ policy = "deny" }"#;
            let r = rules(&format!(r#"{word} "Db" {deny} {word}_prefix "Pay" {deny}"#));
            let want = (![Kind::Key, Kind::Event].contains(&kind)).then_some(Access::Deny);
            for name in ["db", "DB", "payment", "PAYMENT"] {
                assert_eq!(r.of(kind, name), want, "{word} {name}");
            }
        }
        let both = rules(r#"service "db" { policy = "deny" } service "DB" { policy = "write" }"#);
        assert_eq!(both.of(Kind::Service, "DB"), Some(Access::Deny));
    }

    #[test]
    fn every_line_end_ends_a_comment() {
        let text = "# The shop\nkey \"a\" { // secret\n  policy = \"deny\"\n}\n";
        for end in ["\r", "\r\n", "\r\r\n"] {
            assert_eq!(rules(&text.replace('\n', end)), rules(text), "{end:?}");
            assert_eq!(rules(&text.replacen('\n', end, 1)), rules(text), "{end:?}");
        }
        for wrong in ["# a\r\rkey = 1", "# a\r\n\r\nkey = 1"] {
            assert_eq!(Rules::parse(wrong).unwrap_err().line(wrong), 3);
        }
        let stored = text.replace("The shop", "The\rshop!");
        assert!(Rules::parse(&stored).is_err());
        assert_eq!(Rules::stored(&stored, Rules::parse), rules(text));
    }

    #[test]
    fn json_means_the_same() {
        let text = r#"{"key_prefix": {"a": {"policy": "read"}, "b": {"policy": "write"}},
            "service": [{"web": {"policy": "deny"}}], "acl": "write"}"#;
        let same = r#"key_prefix "a" { policy = "read" } key_prefix "b" { policy = "write" }
            service "web" { policy = "deny" } acl = "write""#;
        assert_eq!(rules(text), rules(same));
    }

    #[test]
    fn policies_for_consul_load() {
        let text = r#"KEY "a" { Policy = "READ" } mesh = "write" acl = ""
            coordinate "" { policy = "write" }
            service_prefix "" { policy = "write" intention = "write" }"#;
        let same = r#"key "a" { policy = "read" } mesh = "write"
            service_prefix "" { policy = "write" intentions = "write" }"#;
        assert_eq!(rules(text), rules(same));
    }

    #[test]
    fn errors_say_where_and_what_to_do() {
        for (text, at, what) in [
            ("services = 1", 0, "'services' is no rule; use agent, event, key"),
            ("key = \"read\"", 0, "write the rule as key \"NAME\" { policy = \"read\" }"),
            ("key \"a\" { policy = \"all\" }", 10, "a policy for keys is \"read\", \"list\""),
            ("node \"a\" { policy = \"list\" }", 11, "a policy is \"read\", \"write\" or"),
            ("node \"a\" { }", 5, "the rule for node \"a\" has no policy"),
            ("node \"a\" { police = \"read\" }", 11, "'police' is no part of a rule"),
            ("operator = 1", 0, "a policy is "),
            ("acl = ", 6, "expected a value"),
        ] {
            let e = Rules::parse(text).unwrap_err();
            assert!(e.at == at && e.what.starts_with(what), "{text}: {e:?}");
        }
    }

    /// A generated rule: the number of its policy, whether it is a prefix rule, its name and its
    /// access level.
    type Line = (usize, bool, String, Access);

    fn line() -> impl Strategy<Value = Line> {
        let access =
            prop::sample::select(vec![Access::Read, Access::List, Access::Write, Access::Deny]);
        (0..3_usize, any::<bool>(), "[ab/é]{0,4}", access)
    }

    /// The reference implementation: the strongest exact rule, or else the strongest of the longest
    /// matching prefix rules.
    fn slowly(lines: &[Line], name: &str) -> Option<Access> {
        let exact = lines.iter().filter(|(_, is_prefix, n, _)| !is_prefix && n == name);
        let fits = |(_, is_prefix, n, _): &&Line| *is_prefix && name.starts_with(n.as_str());
        let longest = lines.iter().filter(fits).map(|(_, _, n, _)| n.len()).max();
        let rest = lines.iter().filter(fits).filter(|(_, _, n, _)| Some(n.len()) == longest);
        exact.map(|l| l.3).max().or_else(|| rest.map(|l| l.3).max())
    }

    fn together(lines: &[Line]) -> Rules {
        let mut all = Rules::default();
        for policy in 0..3 {
            let of_policy = lines.iter().filter(|(p, ..)| *p == policy);
            let text: String = of_policy
                .map(|(_, is_prefix, name, access)| {
                    let kind = if *is_prefix { "key_prefix" } else { "key" };
                    let access = format!("{access:?}").to_lowercase();
                    format!("{kind} \"{name}\" {{ policy = \"{access}\" }}\n")
                })
                .collect();
            all.add(&rules(&text));
        }
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

        #[test]
        fn rules_agree_with_an_obvious_version(
            lines in prop::collection::vec(line(), 0..12),
            name in "[ab/é]{0,5}",
        ) {
            let all = together(&lines);
            prop_assert_eq!(&rules(&all.text()), &all);
            prop_assert_eq!(all.of(Kind::Key, &name), slowly(&lines, &name));
            // A prefix must not be writable if any name below it is not, with or without a rule of
            // its own.
            let inside = lines.iter().map(|l| &l.2).filter(|n| n.starts_with(&name));
            let new = inside.clone().map(|n| format!("{n}!")).chain([format!("{name}!")]);
            let mut each = inside.cloned().chain(new).map(|n| slowly(&lines, &n));
            let is_allowed = |access: Option<Access>| access.is_none_or(|a| a == Access::Write);
            if !each.all(is_allowed) {
                prop_assert_eq!(all.of_tree(Kind::Key, &name), Some(false));
            }
        }
    }
}
