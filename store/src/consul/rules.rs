//! Rewrites the rules of a policy if quorate would refuse them, or grant more than Consul.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::output::NoteTopic;
use crate::{
    access::{NAMED, Rules},
    text::{Entry, Tree, hcl},
};

/// How the Consul version that wrote a snapshot interprets ACL rules. The default is the current
/// community edition.
#[derive(Clone, Copy, Default)]
pub(super) struct Dialect {
    /// Whether the rules use the syntax before Consul 1.4, in which each name is a prefix.
    pub(super) is_legacy: bool,
    /// Whether blocks for namespaces and partitions have an effect.
    pub(super) is_enterprise: bool,
    /// Whether this Consul is too old to know the rule `mesh`.
    pub(super) ignores_mesh: bool,
}

#[derive(Default)]
struct Rewriter {
    dialect: Dialect,
    /// The rewritten rules that match a name or prefix, one line of HCL each.
    lines: Vec<String>,
    /// The last value of each cluster-wide rule, such as `operator`. Consul obeys only the last
    /// one.
    unnamed: BTreeMap<String, String>,
    /// The cluster-wide rules that are rewritten to `deny`, whatever their last value is.
    denied: BTreeSet<String>,
    notes: Notes,
}

/// How the effect of the rules differs from what their text says.
type Notes = BTreeSet<(NoteTopic, String)>;

/// Returns the rules to store, and notes on how their effect has changed. `None` if the text cannot
/// be parsed.
pub(super) fn rewrite(text: &str, dialect: Dialect) -> Option<(String, Notes)> {
    // A lone carriage return ends a comment in quorate but not in Consul, so replace it by a space.
    let lines = text.split("\r\n").map(|line| line.replace('\r', " "));
    let text = lines.collect::<Vec<_>>().join("\r\n");
    let tree = hcl::parse(&text).ok()?;
    let mut rewriter = Rewriter { dialect, ..Rewriter::default() };
    rewriter.block(&tree, false)?;
    let Rewriter { mut lines, mut unnamed, denied, notes, .. } = rewriter;
    unnamed.extend(denied.into_iter().map(|key| (key, "deny".into())));
    lines.extend(unnamed.iter().map(|(key, access)| format!("{key} = {access:?}")));
    let rewritten = lines.join("\n");
    let rules = Rules::parse(&rewritten).ok()?;
    // Keep the original text if quorate reads the same rules from it as from the rewritten one.
    // Use the parser that will read the text later, which for legacy rules is `Rules::parse`.
    let original =
        if dialect.is_legacy { Rules::parse(&text) } else { Rules::parse_written(&text) };
    let is_same = original.is_ok_and(|original| original == rules);
    Some((if is_same { text } else { rewritten }, notes))
}

/// The entries of a block, which JSON can have as a list of objects.
fn entries(tree: &Tree) -> Option<Vec<&Entry>> {
    match tree {
        Tree::Object(all) => Some(all.iter().collect()),
        Tree::List(items) => Some(items.iter().map(entries).collect::<Option<Vec<_>>>()?.concat()),
        _ => None,
    }
}

fn word(entry: &Entry) -> Option<String> {
    let Tree::Text(text) = entry.value.clone().single() else { return None };
    Some(text)
}

fn has_capitals(text: &str) -> bool {
    text.bytes().any(|byte| byte.is_ascii_uppercase())
}

impl Rewriter {
    fn note(&mut self, text: impl Into<String>) {
        self.notes.insert((NoteTopic::Acl, text.into()));
    }

    /// Rewrites a block of ACL rules. If `denies` is set, every rule in it becomes a `deny` rule,
    /// which is the safe choice where it is unknown whether Consul applied the rule.
    fn block(&mut self, tree: &Tree, denies: bool) -> Option<()> {
        for entry in entries(tree)? {
            let key = entry.key.to_ascii_lowercase();
            let kind = match key.strip_suffix("_prefix") {
                Some(kind) if !self.dialect.is_legacy => kind,
                _ => &key,
            };
            if NAMED.contains(&kind) {
                entries(&entry.value)?.iter().try_for_each(|item| self.item(&key, item, denies))?;
            } else if matches!(kind, "namespace" | "partition") {
                if !self.dialect.is_enterprise {
                    let note = format!("the rules in {key} have no effect, as in Consul");
                    self.notes.insert((NoteTopic::Harmless, note));
                    continue;
                }
                for scope in entries(&entry.value)? {
                    let name = scope.key.to_ascii_lowercase();
                    let applies = name == "default" || kind != key && "default".starts_with(&name);
                    let result = if applies { "deny now" } else { "are left out" };
                    self.note(format!("the rules in {key} {name:?} {result}"));
                    if applies {
                        self.block(&scope.value, true)?;
                    }
                }
            } else {
                self.single(&key, entry, denies)?;
            }
        }
        Some(())
    }

    /// Rewrites a rule without a name, such as `operator = "read"`.
    fn single(&mut self, key: &str, entry: &Entry, denies: bool) -> Option<()> {
        match key {
            "mesh" if self.dialect.ignores_mesh || self.dialect.is_legacy => {
                let note = "the rule \"mesh\" is left out, because this Consul ignores it";
                self.notes.insert((NoteTopic::Harmless, note.into()));
            }
            "acl" | "keyring" | "mesh" | "operator" => {
                let access = word(entry)?;
                if denies {
                    self.denied.insert(key.into());
                } else if has_capitals(&access) {
                    let note = format!("{key} = {access:?} is left out, because Consul ignores it");
                    self.notes.insert((NoteTopic::Harmless, note));
                    self.unnamed.remove(key);
                } else {
                    self.unnamed.insert(key.into(), access);
                }
            }
            // Inside a namespace block, `policy` is the default for all resources. No rule can
            // express that, so the policy counts as unreadable.
            "policy" if denies => return None,
            _ => {
                // Dropping these rules is harmless, because quorate has no such resources.
                let is_harmless = matches!(key, "peering" | "identity" | "identity_prefix");
                let topic = if is_harmless { NoteTopic::Harmless } else { NoteTopic::Acl };
                self.notes.insert((topic, format!("the rule {key:?} has no effect")));
            }
        }
        Some(())
    }

    fn item(&mut self, key: &str, item: &Entry, mut denies: bool) -> Option<()> {
        let head = format!("{key} {}", Value::from(&*item.key));
        let mut policy = String::new();
        let mut intentions = String::new();
        for entry in entries(&item.value)? {
            match entry.key.to_ascii_lowercase().as_str() {
                "policy" => policy = word(entry)?,
                "intentions" => intentions = word(entry)?,
                "sentinel" => {
                    self.note(format!("{head} denies now, because it needs Sentinel"));
                    denies = true;
                }
                name => self.note(format!("the field {name:?} has no effect")),
            }
        }
        if denies {
            policy = "deny".into();
            intentions.clear();
        }
        // Consul obeys a value such as "Write", but recognizes only lower case when it derives the
        // permission for intentions or merges two rules for one name. Such a service rule therefore
        // gave no access to intentions, and must give none here.
        if has_capitals(&policy) && intentions.is_empty() && key.starts_with("service") {
            intentions = "deny".into();
        }
        for value in [&policy, &intentions].into_iter().filter(|value| has_capitals(value)) {
            self.note(format!("{value:?} in {head} can now override other rules for that name"));
        }
        let ignores_case = !key.starts_with("key") && !key.starts_with("event");
        if ignores_case && has_capitals(&item.key) {
            self.note(format!("{head} also applies to {:?}", item.key.to_ascii_lowercase()));
        }
        if !intentions.is_empty() {
            intentions = format!("intentions = {intentions:?} ");
        }
        self.lines.push(format!("{head} {{ policy = {policy:?} {intentions}}}"));
        Some(())
    }
}
