//! Fuzzes ACL policies. Any text must give rules or an error, and the rules must agree with a
//! simple reference model. The input has up to three policies, separated by zero bytes.
#![no_main]

use libfuzzer_sys::fuzz_target;
use store::access::{Access, Kind, Rules, Whole};
use store::text::{Entry, Tree, hcl};

const KINDS: [(&str, Kind); 7] = [
    ("agent", Kind::Agent),
    ("event", Kind::Event),
    ("key", Kind::Key),
    ("node", Kind::Node),
    ("query", Kind::Query),
    ("service", Kind::Service),
    ("session", Kind::Session),
];
const WHOLES: [(&str, Whole); 3] =
    [("acl", Whole::Acl), ("keyring", Whole::Keyring), ("operator", Whole::Operator)];
const NEEDED: [Access; 3] = [Access::Read, Access::List, Access::Write];

/// An ACL rule: its keyword (such as `key_prefix`), the resource name, and the access it grants.
type Line = (String, String, Access);

fn access(value: Tree) -> Access {
    let Tree::Text(word) = value.single() else { panic!("a rule without a word was accepted") };
    match &*word.to_ascii_lowercase() {
        "read" => Access::Read,
        "list" => Access::List,
        "write" => Access::Write,
        "deny" => Access::Deny,
        word => panic!("{word:?} was accepted"),
    }
}

/// The settings in an object, or in a list of objects.
fn settings(value: Tree) -> Vec<Entry> {
    match value {
        Tree::Object(entries) => entries,
        Tree::List(items) => items.into_iter().flat_map(settings).collect(),
        other => panic!("{} was accepted", other.kind()),
    }
}

/// Parses a policy into rules for the reference model. The real parser must have accepted `text`.
fn lines(text: &str) -> Vec<Line> {
    let mut lines = Vec::new();
    for rule in settings(hcl::parse(text).expect("it was accepted")) {
        let word = rule.key.to_ascii_lowercase();
        if WHOLES.iter().any(|(name, _)| *name == word) {
            // As in Consul, an empty value such as `operator = ""` is no rule.
            if rule.value.clone().single() != Tree::Text(String::new()) {
                lines.push((word, String::new(), access(rule.value)));
            }
        } else if KINDS.iter().any(|(name, _)| *name == word.trim_end_matches("_prefix")) {
            for item in settings(rule.value) {
                let mut policies = settings(item.value).into_iter();
                let last = policies.rfind(|s| s.key.eq_ignore_ascii_case("policy"));
                let last = last.expect("a rule without a policy was accepted");
                let name = spelling(word.trim_end_matches("_prefix"), &item.key);
                lines.push((word.clone(), name, access(last.value)));
            }
        }
    }
    lines
}

/// Normalizes a resource name. Only the names of keys and events are case-sensitive.
fn spelling(kind: &str, name: &str) -> String {
    if matches!(kind, "key" | "event") { name.to_owned() } else { name.to_ascii_lowercase() }
}

/// The access that wins among these rules, in the order `deny`, `write`, `list`, `read`.
fn strongest<'a>(lines: impl Iterator<Item = &'a Line>) -> Option<Access> {
    let rank = |access: &Access| match access {
        Access::Deny => 3,
        Access::Write => 2,
        Access::List => 1,
        Access::Read => 0,
    };
    lines.map(|(_, _, access)| *access).max_by_key(rank)
}

/// The reference model's decision: an exact rule wins, or else the longest matching prefix rule.
fn model_access(lines: &[Line], kind: &str, name: &str) -> Option<Access> {
    let name = spelling(kind, name);
    let exact = lines.iter().filter(|(word, n, _)| word == kind && *n == name);
    let beginnings = || {
        let all = lines.iter().filter(|(word, ..)| word.strip_suffix("_prefix") == Some(kind));
        all.filter(|(_, n, _)| name.starts_with(&**n))
    };
    let longest = beginnings().map(|(_, n, _)| n.len()).max();
    strongest(exact).or_else(|| strongest(beginnings().filter(|l| Some(l.1.len()) == longest)))
}

/// The names to test: those in the rules, and near misses that differ in case or in their last
/// character.
fn names(lines: &[Line]) -> Vec<String> {
    let near = |(_, name, _): &Line| {
        let shorter = name.char_indices().last().map_or("", |(end, _)| &name[..end]);
        let capitals = name.to_ascii_uppercase();
        [name.clone(), capitals, shorter.to_owned(), format!("{name}!"), format!("{shorter}~")]
    };
    let mut names: Vec<String> = lines.iter().take(16).flat_map(near).collect();
    names.push(String::new());
    names
}

fuzz_target!(|data: &[u8]| {
    let Ok(data) = std::str::from_utf8(data) else { return };
    let mut rules = Rules::default();
    let mut known = Vec::new();
    for text in data.split('\0').take(3) {
        match Rules::parse(text) {
            Ok(more) => {
                rules.add(&more);
                known.extend(lines(text));
            }
            Err(e) => {
                assert!(text.is_char_boundary(e.at) && !e.what.is_empty(), "{e:?} in {text:?}");
                return;
            }
        }
    }
    for (word, whole) in WHOLES {
        let expected = strongest(known.iter().filter(|(w, ..)| w == word));
        assert_eq!(rules.of_whole(whole), expected, "{word}");
    }
    let names = names(&known);
    for (word, kind) in KINDS {
        for name in &names {
            let has = rules.of(kind, name);
            let expected = model_access(&known, word, name);
            assert_eq!(has, expected, "{word} {name:?}");
            if let Some(needed) = NEEDED.into_iter().find(|n| has.is_some_and(|a| a.allows(*n))) {
                assert!(rules.allows_some(kind, needed), "{word} {name:?}");
            }
            // A write to a whole prefix must be refused if a rule forbids writing any name under
            // it.
            let mut inside = names.iter().filter(|n| n.starts_with(&**name));
            let is_refused =
                |n: &String| model_access(&known, word, n).is_some_and(|a| a != Access::Write);
            if inside.any(is_refused) {
                assert_eq!(rules.of_tree(kind, name), Some(false), "all below {word} {name:?}");
            }
        }
    }
});
