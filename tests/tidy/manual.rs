//! Checks the links and the indexes of the manual, and the paths by which messages refer to it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::{root, sources};

/// Old pages in `docs` that must stay, because messages, alerts and systemd units of released
/// versions refer to them. They now contain only links. Each is listed with the anchor of a section
/// to which it must link.
const SIGNPOSTS: [(&str, &str); 13] = [
    ("access.md", "enable-and-bootstrap-acls"),
    ("from-consul.md", "set-up-a-host-by-hand"),
    ("install.md", "dns-forwarding"),
    ("monitoring.md", "key-metrics-and-alerts"),
    ("moving-from-consul.md", "with-a-snapshot-in-three-commands"),
    ("operating.md", "stop-an-agent"),
    ("proxy.md", "set-up-mtls-between-two-services"),
    ("recovery.md", "scheduled-snapshots"),
    ("recovery.md", "loss-of-quorum"),
    ("recovery.md", "loss-of-all-servers"),
    ("registration.md", "labels-and-environment-variables"),
    ("tls.md", "auto-encrypt"),
    ("troubleshooting.md", "repair-a-split-cluster"),
];

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("a file").path()).collect()
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// The Markdown files in a directory and in its subdirectories.
fn pages_below(dir: &Path) -> Vec<PathBuf> {
    let mut pages = Vec::new();
    for path in entries(dir) {
        if path.is_dir() {
            pages.extend(pages_below(&path));
        } else if is_markdown(&path) {
            pages.push(path);
        }
    }
    pages
}

/// The anchor that a web page gives to a heading.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

/// The lines of a Markdown document outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_example = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_example ^= is_fence;
        !is_example && !is_fence
    })
}

/// Whether a document has a heading with this anchor. The empty anchor is the top of the file.
pub(super) fn has_heading(path: &Path, wanted: &str) -> bool {
    let Ok(text) = fs::read(path) else { return false };
    let text = String::from_utf8_lossy(&text);
    let mut headings = prose(&text).filter(|line| line.starts_with('#'));
    wanted.is_empty() || headings.any(|line| anchor(line) == wanted)
}

/// The targets of a document's links, as they are written.
fn links(document: &Path) -> Vec<String> {
    let text = read(document);
    let starts = prose(&text).flat_map(|line| line.split("](").skip(1));
    starts.filter_map(|rest| rest.split(')').next()).map(String::from).collect()
}

#[test]
fn links_between_documents_lead_to_a_heading() {
    let mut documents = pages_below(&root().join("docs"));
    documents.extend(entries(&root()).into_iter().filter(|path| is_markdown(path)));
    documents.push(root().join("core/README.md"));
    let mut wrong = Vec::new();
    for path in documents {
        for link in links(&path) {
            let (file, heading) = link.split_once('#').unwrap_or((&link, ""));
            let to = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            if !file.contains("://") && !has_heading(&to, heading) {
                wrong.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "links that lead nowhere:\n{}", wrong.join("\n"));
}

#[test]
fn each_page_is_in_the_summary_and_in_the_index_of_its_folder() {
    let docs = root().join("docs");
    let summary = docs.join("SUMMARY.md");
    for page in pages_below(&docs) {
        let is_signpost = SIGNPOSTS.iter().any(|(name, _)| page == docs.join(name));
        if is_signpost || page == summary {
            continue;
        }
        for index in [&summary, &page.with_file_name("README.md")] {
            let is_listed = links(index).iter().any(|link| index.with_file_name(link) == page);
            assert!(is_listed || *index == page, "{} lacks {}", index.display(), page.display());
        }
    }
}

#[test]
fn released_paths_lead_to_their_content() {
    for (name, heading) in SIGNPOSTS {
        let targets = links(&root().join("docs").join(name));
        let ending = format!(".md#{heading}");
        assert!(targets.iter().any(|link| link.ends_with(&ending)), "{name} lacks #{heading}");
    }
}

#[test]
fn the_pages_that_messages_name_exist() {
    for source in sources().iter().filter(|source| !source.is_test() && !source.is_in("tests/")) {
        for (number, line) in source.code() {
            for rest in line.split("docs/").skip(1) {
                let Some((name, _)) = rest.split_once(".md") else { continue };
                let page = format!("docs/{name}.md");
                assert!(root().join(&page).is_file(), "{}:{number}: no {page}", source.path);
            }
        }
    }
}
