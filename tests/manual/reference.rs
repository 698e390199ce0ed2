//! Compares the reference pages with the tables and constants in the code, and rewrites them.
//!
//! Names, flags, permissions, types, defaults and numbers are taken from the code. The
//! explanations, and the order and grouping of table rows, are written by hand and are kept.

mod findings;
mod limits;
mod table;

use std::{collections::BTreeSet, env, fs};

use quorate::reference::Row;

use crate::{
    acl::routes,
    tidy::{root, sources},
};

const REWRITE: &str = "QUORATE_REWRITE_DOCS";
/// The pages in `docs/reference` that have generated tables, each marked by
/// `<!-- generated: NAME -->`.
const PAGES: [&str; 5] = ["commands", "compatibility", "findings", "http-api", "settings"];

/// The product's source files without comments and tests, each with its path.
type Code = Vec<(String, String)>;

fn code() -> Code {
    let is_product = |path: &str| {
        path.contains("/src/")
            && ["bin/", "core/", "net-tokio/", "store/"].iter().any(|dir| path.starts_with(dir))
    };
    let files = sources().into_iter().filter(|file| is_product(&file.path) && !file.is_test());
    let text = |lines: Vec<&str>| lines.join("\n");
    files.map(|file| (file.path.clone(), text(file.code().map(|(_, l)| l).collect()))).collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).expect(path)
}

/// Rewrites a changed page if [`REWRITE`] is set in the environment. Otherwise, returns how the
/// page differs.
fn update(path: &str, old: &str, new: &str) -> Option<String> {
    if old == new {
        return None;
    }
    if env::var_os(REWRITE).is_some() {
        fs::write(root().join(path), new).expect(path);
        return None;
    }
    let only = |sign: char, text: &str, other: &str| -> String {
        let lines = text.lines().filter(|line| !other.lines().any(|known| known == *line));
        lines.map(|line| format!("\n{sign} {line}")).collect::<Vec<_>>().concat()
    };
    Some(format!(
        "{path} differs from the code; to rewrite it, run \
         '{REWRITE}=1 cargo test --test e2e reference::'{}{}",
        only('-', old, new),
        only('+', new, old),
    ))
}

/// Builds the table rows for all HTTP routes, sorted by path. Each has the required ACL
/// permissions, which `tests/acl/routes.rs` verifies against a running agent.
fn endpoints() -> Vec<Row> {
    let shown = |needs: &String| match needs.as_str() {
        "" => "none".to_owned(),
        "token" => "any token".to_owned(),
        "metrics" => "`builtin/metrics`".to_owned(),
        all => format!("`{}`", all.replace(' ', "`, `")),
    };
    let row = |(route, needs): (String, BTreeSet<String>)| {
        (route.replace('*', ""), vec![Vec::from_iter(needs.iter().map(shown)).join(" or ")])
    };
    let mut rows = Vec::from_iter(routes::permissions().into_iter().map(row));
    rows.sort_by_key(|(route, _)| route.split_once(' ').map(|(_, path)| path.to_owned()));
    rows
}

#[test]
fn the_tables_are_those_of_the_code() {
    let mut tables = quorate::reference::tables();
    tables.push(("routes", endpoints()));
    tables.extend(findings::tables());
    let mut wrong = Vec::new();
    for path in PAGES.map(|page| format!("docs/reference/{page}.md")) {
        let old = read(&path);
        let mut new = old.clone();
        for name in table::names(&old) {
            let at = tables.iter().position(|(known, _)| *known == name);
            let (_, rows) = tables.remove(at.unwrap_or_else(|| panic!("{path}: no table {name}")));
            new = table::render(&new, name, &rows);
        }
        wrong.extend(update(&path, &old, &new));
        let unexplained = table::unexplained(&new).into_iter();
        wrong.extend(unexplained.map(|row| format!("{path}: fill in the empty cells of {row}")));
    }
    wrong.extend(tables.iter().map(|(name, _)| format!("no page has the table '{name}'")));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_notes_of_a_command_name_only_its_flags() {
    let page = read("docs/reference/commands.md");
    let tables = quorate::reference::tables();
    let (_, commands) = tables.iter().find(|(name, _)| *name == "commands").unwrap();
    for (name, facts) in commands {
        let row = page.lines().find(|line| line.starts_with(&format!("| `{name}` |")));
        let notes = row.and_then(|row| table::cells(row).pop()).unwrap_or_default();
        for flag in table::code(&notes).filter(|code| code.starts_with('-') && !code.contains(' '))
        {
            let exists = facts.iter().any(|cell| table::code(cell).any(|known| known == flag));
            assert!(exists, "docs/reference/commands.md: '{name}' has no flag {flag}");
        }
    }
}

#[test]
fn the_limits_are_those_of_the_code() {
    let path = "docs/reference/limits.md";
    let owners = read(limits::OWNERS);
    let old = read(path);
    let new = limits::render(&old, &owners, &code()).unwrap_or_else(|wrong| panic!("{wrong}"));
    if let Some(wrong) = update(path, &old, &new) {
        panic!("{wrong}");
    }
}
