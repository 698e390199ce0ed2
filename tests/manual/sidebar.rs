//! The sidebar of the manual's site has the groups and the order of the index pages.

use std::fs;

use crate::tidy::root;

fn read(page: &str) -> String {
    fs::read_to_string(root().join("docs").join(page)).expect(page)
}

/// The title and the target of the link with which `text` begins.
fn leading_link(text: &str) -> Option<(&str, &str)> {
    let (title, rest) = text.strip_prefix('[')?.split_once("](")?;
    let (target, _) = rest.split_once(')')?;
    Some((title, target))
}

/// The lines of `SUMMARY.md` for the headings and table rows of a folder's index. mdBook shows a
/// link without a target as a group.
fn sidebar_of(folder: &str) -> String {
    let mut sidebar = String::new();
    for line in read(&format!("{folder}/README.md")).lines() {
        if let Some(group) = line.strip_prefix("## ") {
            sidebar += &format!("  - [{group}]()\n");
        } else if let Some((title, page)) = line.strip_prefix("| ").and_then(leading_link) {
            sidebar += &format!("    - [{title}]({folder}/{page})\n");
        }
    }
    sidebar
}

#[test]
fn the_sidebar_has_the_groups_of_the_indexes() {
    let summary = read("SUMMARY.md");
    for folder in ["guides", "reference"] {
        let sidebar = sidebar_of(folder);
        let section = format!("]({folder}/README.md)\n{sidebar}- [");
        assert!(summary.contains(&section), "docs/SUMMARY.md needs, for {folder}:\n{sidebar}");
    }
}
