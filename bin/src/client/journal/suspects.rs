//! The changes that `why` names as possible causes of an outage.

use std::time::Duration;

use store::journal::{Action, Entry, Page};

use super::entries::{PATH, line};
use crate::{
    cli::parse::Parsed,
    client::{http::Client, impact},
};

/// A change that does not name the failing service counts only if it is this recent.
const RECENT: Duration = Duration::from_secs(3600);
/// The latest changes that are shown of each search.
const SHOWN_PER_SEARCH: usize = 3;
/// The kinds of changes that can take any service down, whatever they name.
const ACL_KINDS: [&str; 3] = ["token", "policy", "role"];
const OTHER_KINDS: [&str; 3] = ["intention", "config", "restore"];

/// What `why` was asked about.
#[derive(Clone, Copy)]
pub(in crate::client) enum Subject<'a> {
    /// The whole cluster.
    Cluster,
    /// A service or a KV key that does not work.
    Failing(&'a str),
    /// A service that works from this host. Its other clients may still be refused.
    Working(&'a str),
}

/// Whether a change can have taken something away. Among new objects, only a denial can.
fn may_harm(entry: &Entry) -> bool {
    if entry.action != Action::Created {
        return true;
    }
    let record = entry.after.as_ref().and_then(|new| new.bytes()).unwrap_or_default();
    let allows = record.split(|byte| *byte == b'\n').any(|line| line == b"allows: true");
    entry.kind == "intention" && !allows
}

/// The latest changes before `now`, the time since 1970, that may explain trouble with the
/// subject. Empty if there are none, or if the leader does not answer at once.
pub(in crate::client) async fn find(
    p: &Parsed,
    client: &Client,
    subject: Subject<'_>,
    now: Duration,
) -> String {
    let since = now.saturating_sub(RECENT).as_secs().to_string();
    let recent = Some(since.as_str());
    let of_kinds = |kinds: [&'static str; 3]| kinds.map(|kind| ("kind", kind, recent));
    let searches: Vec<(&str, &str, Option<&str>)> = match subject {
        Subject::Cluster => [of_kinds(OTHER_KINDS), of_kinds(ACL_KINDS)].concat(),
        Subject::Failing(name) => {
            let own = [("service", name, None), ("prefix", name, recent)];
            [&own[..], &of_kinds(ACL_KINDS)[..]].concat()
        }
        Subject::Working(name) => vec![("service", name, recent)],
    };
    let until = p.one("at").map(|_| now.as_secs().to_string());
    let mut found = Vec::new();
    for (filter, value, since) in searches {
        let parameters = [
            (filter, Some(value)),
            ("since", since),
            ("until", until.as_deref()),
            ("limit", Some("20")),
            ("values", (filter != "prefix").then_some("true")),
        ];
        let path = p.with_query(PATH, &parameters);
        let Some(page) = impact::look::<Page>(client, &path).await else { break };
        found.extend(page.entries.into_iter().rev().filter(may_harm).take(SHOWN_PER_SEARCH));
    }
    if found.is_empty() {
        return String::new();
    }
    found.sort_by_key(|entry: &Entry| entry.id);
    let lines: String = found.iter().map(|entry| format!("    {}", line(entry))).collect();
    format!(
        "Changes that may be related ('quorate history -id=NUMBER -values' shows one):\n{lines}"
    )
}
