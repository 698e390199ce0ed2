//! Updates the Markdown tables between `<!-- generated: NAME -->` and `<!-- end -->`.
//!
//! The first cell of a row names one or more items, such as settings. Cells generated from the
//! source code follow, and then handwritten cells. A table can span several sections of a page.

use std::collections::BTreeSet;

use quorate::reference::Row;

const END: &str = "<!-- end -->";
/// The headings of the columns that are written by hand, and must not stay empty.
const REQUIRED: [&str; 2] = ["Meaning", "Status"];

fn marker(line: &str) -> Option<&str> {
    line.strip_prefix("<!-- generated: ")?.strip_suffix(" -->")
}

/// The names of the generated tables in a Markdown page.
pub(super) fn names(page: &str) -> BTreeSet<&str> {
    page.lines().filter_map(marker).collect()
}

pub(super) fn cells(row: &str) -> Vec<String> {
    let row = row.replace("\\|", "\0");
    let inner = row.trim_end().strip_prefix('|').and_then(|rest| rest.strip_suffix('|'));
    let inner = inner.unwrap_or_else(|| panic!("no row of a table: {row}"));
    inner.split('|').map(|cell| cell.trim().replace('\0', "|")).collect()
}

/// The Markdown code spans in a table cell, without their backticks.
pub(super) fn code(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// A line of a Markdown page. If the line is part of a generated table, the table's name and column
/// headings come with it.
type Line<'a> = (&'a str, Option<(&'a str, Vec<String>)>);

fn lines(page: &str) -> Vec<Line<'_>> {
    let mut name = None;
    let mut headings = None;
    let mut all = Vec::new();
    for line in page.lines() {
        if line == END || marker(line).is_some() {
            (name, headings) = (marker(line), None);
        } else if name.is_some() && headings.is_none() && line.starts_with('|') {
            headings = Some(cells(line));
        }
        let table = if line.starts_with('|') { name.zip(headings.clone()) } else { None };
        all.push((line, table));
    }
    all
}

fn is_row(line: &str) -> bool {
    line.starts_with("| `")
}

/// Formats one table row for several names whose generated cells are equal.
fn format(same: &[&Row], by_hand: &[String]) -> String {
    let names = Vec::from_iter(same.iter().map(|(name, _)| format!("`{name}`"))).join(", ");
    let cells = [&names].into_iter().chain(&same[0].1).chain(by_hand);
    let cell = |text: &String| match text.as_str() {
        "" => " |".to_owned(),
        text => format!(" {} |", text.replace('|', "\\|")),
    };
    format!("|{}", cells.map(cell).collect::<String>())
}

/// Returns `page` with the generated cells of `table` replaced by `rows`. Handwritten cells are
/// kept. Items that are not in `rows` are removed, and a new item is inserted after its predecessor
/// in `rows`.
pub(super) fn render(page: &str, table: &str, rows: &[Row]) -> String {
    let facts = rows.first().map_or(0, |(_, facts)| facts.len());
    // Each output line, with the generated rows that it shows.
    let mut out: Vec<(String, Vec<&Row>)> = Vec::new();
    let mut listed = BTreeSet::new();
    let mut start = None;
    for (line, within) in lines(page) {
        let columns = within.filter(|(name, _)| *name == table).map(|(_, all)| all.len());
        let row_columns = if is_row(line) { columns } else { None };
        let Some(columns) = row_columns else {
            out.push((line.to_owned(), Vec::new()));
            if line.starts_with("|-") && start.is_none() {
                start = columns.map(|columns| (out.len(), columns - 1 - facts));
            }
            continue;
        };
        let cells = cells(line);
        let by_hand = cells.len().saturating_sub(columns - 1 - facts);
        assert!(by_hand > 0, "too few cells: {line}");
        let known = code(&cells[0]).filter_map(|name| rows.iter().find(|row| row.0 == name));
        let known = Vec::from_iter(known.filter(|row| listed.insert(&row.0)));
        for same in known.chunk_by(|a, b| a.1 == b.1) {
            out.push((format(same, &cells[by_hand..]), same.to_vec()));
        }
    }
    let (mut next, by_hand) = start.unwrap_or_else(|| panic!("'{table}' has no column headings"));
    for row in rows {
        if let Some(at) = out.iter().position(|(_, names)| names.contains(&row)) {
            next = at;
        } else {
            out.insert(next, (format(&[row], &vec![String::new(); by_hand]), vec![row]));
        }
        next += 1;
    }
    out.into_iter().map(|(line, _)| line + "\n").collect()
}

/// The rows of the page's generated tables whose handwritten "Meaning" or "Status" cell is empty.
pub(super) fn unexplained(page: &str) -> Vec<&str> {
    let lacks = |line: &str, headings: &[String]| {
        let mut cells = headings.iter().zip(cells(line));
        cells.any(|(heading, cell)| REQUIRED.contains(&heading.as_str()) && cell.is_empty())
    };
    let rows = lines(page).into_iter().filter(|(line, _)| is_row(line));
    rows.filter_map(|(line, within)| lacks(line, &within?.1).then_some(line)).collect()
}

#[test]
fn the_code_changes_its_cells_and_keeps_the_others() {
    let section = |rows: &str| {
        format!("<!-- generated: t -->\n| Key | Type | Meaning |\n|---|---|---|\n{rows}{END}\n")
    };
    let outside = "| `gone` | 1 | outside |\n";
    let old = section("| `b`, `c`, `gone` | 1 | x \\| y |\n| `old` | 1 | stale |\n")
        + outside
        + &section("| `d`, `e`, `b` | 1 | z |\n");
    let rows = [("a", "1"), ("b", "1"), ("c", "2"), ("d", "3"), ("e", "3"), ("f", "4")];
    let rows = rows.map(|(name, fact)| (name.to_owned(), vec![fact.to_owned()]));
    let want = section("| `a` | 1 | |\n| `b` | 1 | x \\| y |\n| `c` | 2 | x \\| y |\n")
        + outside
        + &section("| `d`, `e` | 3 | z |\n| `f` | 4 | |\n");
    assert_eq!(render(&old, "t", &rows), want);
    assert_eq!(render(&want, "t", &rows), want);
    assert_eq!(unexplained(&want), ["| `a` | 1 | |", "| `f` | 4 | |"]);
    assert!(unexplained(&want.replace("Meaning", "Notes")).is_empty());
}
