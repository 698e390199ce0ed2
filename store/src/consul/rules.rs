//! Rewrites the rules of a policy if quorate would refuse them, or grant more than Consul.

use std::collections::BTreeSet;

use serde_json::Value;

use super::output::NoteTopic;
use crate::{
    access::{Access, NAMED, Rules},
    text::{Entry, Tree, hcl},
};

#[derive(Default)]
struct Rewriter {
    /// Whether it is the syntax before Consul 1.4, in which each name is a prefix.
    is_legacy: bool,
    /// Whether `mesh` withholds what `operator` grants here.
    limits_mesh: bool,
    lines: Vec<String>,
    changes: Changes,
}

type Changes = BTreeSet<(NoteTopic, String)>;

/// The rules to store, and what has changed in them. `None`: they cannot be read.
pub(super) fn convert(text: &str, is_legacy: bool) -> Option<(String, Changes)> {
    // In Consul, a carriage return ends no comment.
    let lines = text.split("\r\n").map(|line| line.replace('\r', " "));
    let text = lines.collect::<Vec<_>>().join("\r\n");
    let tree = hcl::parse(&text).ok()?;
    let of_mesh = mesh(&text).filter(|_| !is_legacy);
    let limits_mesh = of_mesh.is_some_and(|access| access != Access::Write);
    let mut rewriter = Rewriter { is_legacy, limits_mesh, ..Rewriter::default() };
    rewriter.block(&tree, false)?;
    rewriter.lines.extend(of_mesh.map(|access| format!("mesh = {:?}", access.name())));
    let rewritten = rewriter.lines.join("\n");
    let rules = Rules::parse(&rewritten).ok()?;
    let is_same = Rules::parse(&text).is_ok_and(|original| original == rules);
    Some((if is_same { text } else { rewritten }, rewriter.changes))
}

/// What the rule `mesh` of a policy says.
pub(super) fn mesh(text: &str) -> Option<Access> {
    let tree = hcl::parse(text).ok()?;
    let rules = entries(&tree)?.into_iter().filter(|entry| entry.key.eq_ignore_ascii_case("mesh"));
    let last = rules.filter_map(word).next_back()?;
    [Access::Read, Access::Write, Access::Deny].into_iter().find(|access| access.name() == last)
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
    Some(text.to_ascii_lowercase())
}

impl Rewriter {
    fn note(&mut self, change: impl Into<String>) {
        self.changes.insert((NoteTopic::Acl, change.into()));
    }

    /// `denies`: it is not known whether Consul applies these rules. To deny is safe in both cases.
    fn block(&mut self, tree: &Tree, denies: bool) -> Option<()> {
        for entry in entries(tree)? {
            let key = entry.key.to_ascii_lowercase();
            let kind = key.strip_suffix("_prefix").filter(|_| !self.is_legacy).unwrap_or(&key);
            if NAMED.contains(&kind) {
                entries(&entry.value)?.iter().try_for_each(|item| self.item(&key, item, denies))?;
            } else if matches!(kind, "namespace" | "partition") {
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

    /// A rule without a name.
    fn single(&mut self, key: &str, entry: &Entry, denies: bool) -> Option<()> {
        match key {
            "acl" | "keyring" | "operator" => {
                let mut access = if denies { "deny".into() } else { word(entry)? };
                if key == "operator" && access == "write" && self.limits_mesh {
                    self.note("operator only reads now, because of its mesh rule");
                    access = "read".into();
                }
                self.lines.push(format!("{key} = {access:?}"));
            }
            // The default for a whole namespace.
            "policy" if denies => return None,
            "mesh" if denies => self.lines.push("mesh = \"deny\"".into()),
            // Only the last one counts.
            "mesh" => {}
            _ => {
                // What these rules are about does not exist here.
                let is_harmless = matches!(key, "peering" | "identity" | "identity_prefix");
                let topic = if is_harmless { NoteTopic::Harmless } else { NoteTopic::Acl };
                self.changes.insert((topic, format!("the rule {key:?} has no effect")));
            }
        }
        Some(())
    }

    fn item(&mut self, key: &str, item: &Entry, mut denies: bool) -> Option<()> {
        let (head, mut body) = (format!("{key} {}", Value::from(&*item.key)), String::new());
        for entry in entries(&item.value)? {
            match entry.key.to_ascii_lowercase().as_str() {
                "intentions" if word(entry)?.is_empty() => {}
                name @ ("policy" | "intentions") => {
                    body += &format!("{name} = {:?} ", word(entry)?)
                }
                "sentinel" => {
                    self.note(format!("{head} denies now, because it needs Sentinel"));
                    denies = true;
                }
                name => self.note(format!("the field {name:?} has no effect")),
            }
        }
        let body = if denies { "policy = \"deny\" " } else { &body };
        self.lines.push(format!("{head} {{ {body}}}"));
        Some(())
    }
}
