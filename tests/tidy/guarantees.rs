//! Checks that each guarantee in tests/guarantees.txt names a check that exists, and that the
//! simulator's doc comments describe its invariants. tests/advisories.txt has the same format.

use std::{collections::BTreeSet, fs};

use super::{Source, manual::has_heading, root, sources};

/// A group or a guarantee in tests/guarantees.txt, with the indented lines below it.
struct Entry<'a> {
    line: usize,
    is_group: bool,
    /// The name and the value of each indented line.
    fields: Vec<(&'a str, &'a str)>,
}

fn entries(text: &str) -> Vec<Entry<'_>> {
    let mut entries: Vec<Entry<'_>> = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        match entries.last_mut() {
            Some(entry) if line.starts_with(' ') => {
                let field = line.trim();
                entry.fields.push(field.split_once(": ").unwrap_or((field, "")));
            }
            _ => {
                let is_group = line.starts_with('[');
                entries.push(Entry { line: number, is_group, fields: Vec::new() });
            }
        }
    }
    entries
}

/// The files in which to look up the tests and invariants that the guarantees name.
struct Repository {
    sources: Vec<Source>,
    /// The invariants that a doc comment of the simulator describes.
    invariants: BTreeSet<String>,
}

impl Repository {
    fn read() -> Self {
        let sources = sources();
        let invariants = simulator(&sources).flat_map(described_invariants);
        let invariants = invariants.map(String::from).collect();
        Self { sources, invariants }
    }

    fn has_test(&self, path: &str, name: &str) -> bool {
        let Some(source) = self.sources.iter().find(|s| s.path == path) else { return false };
        let head = format!("fn {name}(");
        let Some(at) = source.lines.iter().position(|l| l.contains(&head)) else { return false };
        let above = source.lines[..at].iter().rev().map(|line| line.trim());
        let mut attributes = above.take_while(|line| line.starts_with("#["));
        attributes.any(|a| a == "#[test]" || a.starts_with("#[tokio::test"))
    }

    fn has_check(&self, check: &str) -> bool {
        match check.split_once("::") {
            Some((path, name)) => self.has_test(path, name),
            None if check.starts_with("scripts/") => root().join(check).is_file(),
            None => self.invariants.contains(check),
        }
    }

    /// Returns an error message for each mistake in a text in the format of tests/guarantees.txt.
    /// Each entry below a group needs one of the fields in `evidence`.
    fn findings(&self, text: &str, evidence: &[&str]) -> Vec<String> {
        let mut findings = Vec::new();
        let entries = entries(text);
        for (position, Entry { line, is_group, fields }) in entries.iter().enumerate() {
            let required = if *is_group { &["page"] } else { evidence };
            if !fields.iter().any(|(name, _)| required.contains(name)) {
                findings.push(format!("{line}: it names no {}", required[0]));
            }
            let has_guarantees = entries.get(position + 1).is_some_and(|next| !next.is_group);
            if *is_group && !has_guarantees {
                findings.push(format!("{line}: the group has no guarantees"));
            }
            for (name, value) in fields {
                let exists = match (is_group, *name) {
                    (true, "page") | (false, "see") => has_page(value),
                    (false, "check") => self.has_check(value),
                    (false, "time" | "limit") => true,
                    (false, _) if evidence.contains(name) => true,
                    _ => {
                        findings.push(format!("{line}: `{name}` is not allowed here"));
                        continue;
                    }
                };
                if !exists {
                    findings.push(format!("{line}: {value} does not exist"));
                }
            }
        }
        findings
    }
}

/// Whether a page exists, and also its section if `link` has an anchor.
fn has_page(link: &str) -> bool {
    let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
    has_heading(&root().join(page), anchor)
}

/// The simulator's source files, without its tests.
fn simulator(sources: &[Source]) -> impl Iterator<Item = &Source> {
    let is_simulator = |s: &&Source| s.is_in("sim/src/") || s.is_in("sim/agent/src/");
    sources.iter().filter(is_simulator).filter(|s| !s.is_test())
}

/// The invariants that a file describes. A description begins with the name in backticks and a
/// colon. It is an item below the heading `# Invariants` of the module's comment, or the comment of
/// a variant of the enum `Invariant`.
fn described_invariants(source: &Source) -> Vec<&str> {
    let lines = source.lines.iter().map(String::as_str);
    let section = lines.clone().skip_while(|line| *line != "//! # Invariants");
    let items = section.filter_map(|line| line.strip_prefix("//! - `"));
    let from_enum = lines.skip_while(|line| *line != "pub enum Invariant {");
    let body = from_enum.take_while(|line| *line != "}");
    let variants = body.filter_map(|line| line.strip_prefix("    /// `"));
    let descriptions = items.chain(variants).filter_map(|text| text.split_once("`: "));
    descriptions.map(|(name, _)| name).collect()
}

/// The invariants in a file's constant tables: its lists of invariants, and its lists of drills,
/// in which each row has the name of an invariant.
fn listed_invariants(source: &Source) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_in_table = false;
    for (_, line) in source.code() {
        let is_constant = line.starts_with("const ") || line.starts_with("pub const ");
        if is_constant && line.ends_with('[') {
            is_in_table = line.contains("INVARIANTS: ") || line.contains("Drill");
        } else if line == "];" {
            is_in_table = false;
        } else if is_in_table {
            names.extend(line.split('"').nth(1));
        }
    }
    names
}

#[test]
fn each_guarantee_has_a_check() {
    let text = fs::read_to_string(root().join("tests/guarantees.txt")).expect("the guarantees");
    assert!(entries(&text).len() > 400, "the guarantees were not found");
    let findings = Repository::read().findings(&text, &["check"]);
    assert!(
        findings.is_empty(),
        "at these lines of tests/guarantees.txt:\n{}",
        findings.join("\n")
    );
}

#[test]
fn each_advisory_has_a_check_or_a_reason() {
    let text = fs::read_to_string(root().join("tests/advisories.txt")).expect("the advisories");
    assert!(entries(&text).len() > 40, "the advisories were not found");
    let findings = Repository::read().findings(&text, &["check", "absent"]);
    assert!(
        findings.is_empty(),
        "at these lines of tests/advisories.txt:\n{}",
        findings.join("\n")
    );
}

#[test]
fn each_described_invariant_is_in_the_code_of_the_simulator() {
    let repository = Repository::read();
    let code = simulator(&repository.sources).flat_map(Source::code);
    let code = String::from_iter(code.map(|(_, line)| line));
    let is_missing = |name: &&String| !code.contains(&format!("\"{name}\""));
    let missing = Vec::from_iter(repository.invariants.iter().filter(is_missing));
    assert!(missing.is_empty(), "doc comments describe invariants that are gone: {missing:?}");
}

#[test]
fn each_listed_invariant_of_the_simulator_is_described() {
    let repository = Repository::read();
    let listed = BTreeSet::from_iter(simulator(&repository.sources).flat_map(listed_invariants));
    for name in ["lost-write", "host-works", "check-pace", "overload", "archive", "claim-order"] {
        assert!(listed.contains(name), "the table with {name} was not found");
    }
    let is_missing = |name: &&str| !repository.invariants.contains(*name);
    let missing = Vec::from_iter(listed.into_iter().filter(is_missing));
    assert!(missing.is_empty(), "no module describes these below `# Invariants`: {missing:?}");
}

#[test]
fn mistakes_in_the_guarantees_are_found() {
    let repository = Repository::read();
    let group = "[A]\n  page: ARCHITECTURE.md#core\n";
    for (fields, count) in [
        ("check: lost-write, check: S2-resurrection, time: 1 s, limit: none", 0),
        ("check: scripts/try-proxy, check: tests/tidy/mod.rs::no_leftovers, see: README.md", 0),
        ("check: lost-write, check: lost-nothing", 1),
        // The simulator's sources describe these words, but as a step and as a keyword.
        ("check: heal, check: mesh", 2),
        ("check: scripts/try-nothing", 1),
        ("check: tests/tidy/mod.rs::nothing, check: tests/nothing.rs::no_leftovers", 2),
        // `root` exists, but is a helper function and not a test.
        ("check: tests/tidy/mod.rs::root", 1),
        ("time: 1 s", 1),
        ("absent: only an advisory may have this instead of a check", 2),
        ("check: lost-write, chek: lost-write, page: README.md", 2),
        ("check: lost-write, see: NOTHING.md, see: README.md#nothing, see: docs", 3),
    ] {
        let text = format!("{group}A guarantee.\n  {}\n", fields.replace(", ", "\n  "));
        assert_eq!(repository.findings(&text, &["check"]).len(), count, "{fields}");
    }
    let guarantee = "A guarantee.\n  check: lost-write\n";
    for (text, finding) in [
        (format!("[A]\n{guarantee}"), "1: it names no page"),
        (format!("[A]\n  page: NOTHING.md\n{guarantee}"), "1: NOTHING.md does not exist"),
        (format!("{group}{group}{guarantee}"), "1: the group has no guarantees"),
    ] {
        assert_eq!(repository.findings(&text, &["check"]), [finding]);
    }
}
