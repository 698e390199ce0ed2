//! Checks that each guarantee in docs/internals/guarantees.md names an existing test, script or
//! simulator invariant that verifies it.

use std::fs;

use super::{Source, root, sources};

/// The pages of the manual that must each have rows in the table of `guarantees.md`.
const PAGES: [&str; 32] = [
    "../concepts/architecture.md",
    "../concepts/consistency.md",
    "../concepts/outages.md",
    "../concepts/service-mesh.md",
    "../getting-started/secure-cluster.md",
    "../guides/access.md",
    "../guides/auth-methods.md",
    "../guides/backups.md",
    "../guides/datacenters.md",
    "../guides/enable-acls.md",
    "../guides/external-services.md",
    "../guides/locks.md",
    "../guides/monitoring.md",
    "../guides/moving-from-consul.md",
    "../guides/proxy.md",
    "../guides/recovery.md",
    "../guides/servers.md",
    "../guides/services.md",
    "../guides/store.md",
    "../guides/suggest-services.md",
    "../guides/tag-override.md",
    "../reference/acl-policies.md",
    "../reference/acl-rules.md",
    "../reference/agent.md",
    "../reference/envoy-reference.md",
    "../reference/from-consul.md",
    "../reference/kv.md",
    "../reference/limits.md",
    "../reference/mesh-reference.md",
    "../reference/services-reference.md",
    "../reference/snapshots.md",
    "../reference/web-ui.md",
];

/// The files in which to look up the tests and simulator invariants that `guarantees.md` names.
struct Repository {
    sources: Vec<Source>,
    /// The text of docs/internals/simulator.md.
    simulator: String,
}

impl Repository {
    fn read() -> Self {
        Self { sources: sources(), simulator: read("simulator.md") }
    }

    fn has_test(&self, path: &str, name: &str) -> bool {
        let Some(source) = self.sources.iter().find(|s| s.path == path) else { return false };
        let head = format!("fn {name}(");
        let Some(at) = source.lines.iter().position(|l| l.contains(&head)) else { return false };
        let above = source.lines[..at].iter().rev().map(|line| line.trim());
        let mut attributes = above.take_while(|line| line.starts_with("#["));
        attributes.any(|a| a == "#[test]" || a.starts_with("#[tokio::test"))
    }

    fn has_invariant(&self, name: &str) -> bool {
        let literal = format!("\"{name}\"");
        let simulator = self.sources.iter().filter(|s| s.is_in("sim/") && !s.is_test());
        let mut rows = self.simulator.lines().filter_map(|line| cells(line).first().copied());
        rows.any(|cell| quoted(cell).any(|documented| documented == name))
            && simulator.flat_map(Source::code).any(|(_, line)| line.contains(&literal))
    }

    fn has_check(&self, check: &str) -> bool {
        match check.split_once("::") {
            Some((path, name)) => self.has_test(path, name),
            None if check.starts_with("scripts/") => root().join(check).is_file(),
            None => self.has_invariant(check),
        }
    }

    /// Returns an error message for each row of the guarantees table that names no check or an
    /// unknown one, and for each of `pages` that has no rows.
    fn findings(&self, table: &str, pages: &[&str]) -> Vec<String> {
        let mut findings = Vec::new();
        let mut missing = pages.to_vec();
        // The header of the current group, which links to the pages that state its guarantees.
        let mut header = "";
        // Skip the table's header row and its separator.
        for row in table.lines().filter(|line| line.starts_with('|')).skip(2) {
            match cells(row)[..] {
                [links, "", ""] if links.starts_with("**[") => header = links,
                [guarantee, _, checks] if quoted(checks).next().is_some() => {
                    missing.retain(|page| !header.contains(&format!("]({page})**")));
                    let unknown = quoted(checks).filter(|check| !self.has_check(check));
                    findings.extend(unknown.map(|check| format!("{guarantee}: no check {check}")));
                }
                _ => findings.push(format!("{row} names no check")),
            }
        }
        findings.extend(missing.iter().map(|page| format!("{page} has no rows")));
        findings
    }
}

fn read(page: &str) -> String {
    fs::read_to_string(root().join("docs/internals").join(page)).expect("a page of the manual")
}

/// The cells of a table's row. Other lines have none.
fn cells(line: &str) -> Vec<&str> {
    let inner = line.strip_prefix('|').and_then(|rest| rest.strip_suffix('|'));
    inner.into_iter().flat_map(|inner| inner.split('|')).map(str::trim).collect()
}

/// The Markdown code spans in `text`, without their backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn each_guarantee_has_a_check() {
    let findings = Repository::read().findings(&read("guarantees.md"), &PAGES);
    assert!(findings.is_empty(), "docs/internals/guarantees.md:\n{}", findings.join("\n"));
}

#[test]
fn missing_checks_are_found() {
    let repository = Repository::read();
    for (checks, count) in [
        ("`lost-write`, `scripts/try-proxy`, `tests/tidy/mod.rs::no_leftovers`", 0),
        ("`lost-write`, `lost-nothing`", 1),
        // `heal` appears in the simulator's docs and sources, but as a keyword of its scenario
        // files and not as an invariant.
        ("`heal`", 1),
        ("`scripts/try-nothing`", 1),
        ("`tests/tidy/mod.rs::nothing`, `tests/nothing.rs::no_leftovers`", 2),
        // `root` exists, but is a helper function and not a test.
        ("`tests/tidy/mod.rs::root`", 1),
        // Two errors: the row names no test in backticks, which also leaves `a.md` without a valid
        // row.
        ("by hand", 2),
    ] {
        let table = format!("| G | B | C |\n|-|-|-|\n| **[A](a.md)** | | |\n| a | | {checks} |\n");
        assert_eq!(repository.findings(&table, &["a.md"]).len(), count, "{checks}");
        assert_eq!(repository.findings(&table, &["a.md", "b.md"]).len(), count + 1, "{checks}");
    }
}
