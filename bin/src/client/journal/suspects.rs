//! The changes that `why` names as possible causes of an outage. A change counts only if it touches
//! what has failed: it must be of a kind that a finding follows, and concern that finding's names.

use std::{collections::BTreeSet, time::Duration};

use net_tokio::catalog::doctor::{Finding, Property, Records};
use store::{
    access::{Kind, Rules},
    journal::{Action, Entry, Page, Version},
    names::{key, same},
};

use super::entries::{PATH, line};
use crate::{
    cli::parse::Parsed,
    client::{http::Client, impact},
};

/// A change that does not name the failing service counts only if it is this recent.
const RECENT: Duration = Duration::from_secs(3600);
/// The latest changes that are shown of each search.
const SHOWN_PER_SEARCH: usize = 3;
/// Maximum number of requests for the journal, because many findings can name many services.
const MAX_SEARCHES: usize = 16;
const RESTORE: &str = "restore";
/// The kinds of journal entries, each with the records that such an entry changes.
const KINDS: [(&str, Records); 9] = [
    ("token", Records::Tokens),
    ("token", Records::Rules),
    ("policy", Records::Rules),
    ("role", Records::Rules),
    ("intention", Records::Intentions),
    ("config", Records::Config),
    ("ca", Records::Ca),
    ("query", Records::Queries),
    ("external", Records::External),
];

/// What `why` was asked about.
#[derive(Clone, Copy)]
pub(in crate::client) enum Subject<'a> {
    /// A path, a node or the cluster, which was examined.
    Examined(Outage<'a>),
    /// A service whose path was not examined, as in the past or in another datacenter.
    Service(&'a str),
    /// A KV key.
    Key(&'a str),
}

/// What an examination has found.
#[derive(Clone, Copy)]
pub(in crate::client) struct Outage<'a> {
    /// The name that was asked for.
    pub(in crate::client) name: &'a str,
    /// The service behind that name, if there is one.
    pub(in crate::client) service: Option<&'a str>,
    /// The nodes of that service's instances.
    pub(in crate::client) nodes: &'a [String],
    pub(in crate::client) findings: &'a [&'a Finding],
}

/// The filters of one request for the journal.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Search<'a> {
    kind: Option<&'static str>,
    service: Option<&'a str>,
    prefix: Option<&'a str>,
}

impl<'a> Outage<'a> {
    /// The services whose records can have caused a finding.
    fn services(self, f: &'a Finding) -> impl Iterator<Item = &'a str> {
        f.services.iter().map(String::as_str).chain(self.service)
    }

    fn searches(self) -> BTreeSet<Search<'a>> {
        let mut all = BTreeSet::new();
        for f in self.findings {
            for (kind, records) in KINDS.into_iter().filter(|(_, r)| f.has(Property::Follows(*r))) {
                let of_kind = Search { kind: Some(kind), ..Search::default() };
                all.insert(Search { kind: Some(RESTORE), ..of_kind });
                if matches!(records, Records::Intentions | Records::Config | Records::External) {
                    let of_service = |name| Search { service: Some(name), ..of_kind };
                    all.extend(self.services(f).map(of_service));
                } else {
                    all.insert(of_kind);
                }
            }
        }
        all
    }

    /// Whether a change that a search has found can have caused one of the findings.
    fn follows(self, entry: &Entry) -> bool {
        let changed = KINDS.into_iter().filter(|(kind, _)| *kind == entry.kind);
        let mut pairs = changed.flat_map(|(_, r)| self.findings.iter().map(move |f| (*f, r)));
        entry.kind == RESTORE
            || pairs.any(|(f, r)| f.has(Property::Follows(r)) && self.touches(entry, r, f))
    }

    fn touches(self, entry: &Entry, records: Records, f: &'a Finding) -> bool {
        match (records, entry.kind.as_str()) {
            (Records::Tokens, _) => entry.action == Action::Deleted,
            (Records::Rules, "token") => entry.action == Action::Changed,
            (Records::Rules, "policy") => self.changes_access(entry, f),
            (Records::Intentions, _) => {
                let Some((source, destination)) = entry.name.split_once(" => ") else {
                    return true;
                };
                let fits = |end: &str| end == "*" || self.services(f).any(|one| same(one, end));
                // A denial that no host has observed is that of all callers.
                fits(destination) && (fits(source) || f.nodes.is_empty())
            }
            (Records::Queries, _) => {
                let name = key(self.name);
                name.contains(".query") && name.starts_with(&key(&entry.name))
            }
            _ => true,
        }
    }

    /// Whether the change of a policy alters the access to a service or node of the finding. If
    /// that cannot be told, it may.
    fn changes_access(self, entry: &Entry, f: &'a Finding) -> bool {
        let Some((old, new)) = rules(entry.before.as_ref()).zip(rules(entry.after.as_ref())) else {
            return true;
        };
        let differs = |kind, name: &str| old.of(kind, name) != new.of(kind, name);
        let mut nodes = f.nodes.iter().chain(self.nodes);
        self.services(f).next().is_none()
            || self.services(f).any(|name| differs(Kind::Service, name))
            || nodes.any(|name| differs(Kind::Node, name))
            || differs(Kind::Node, "")
    }
}

/// The rules in one version of a policy. The journal has a field on each line, and indents the
/// lines of a longer text.
fn rules(version: Option<&Version>) -> Option<Rules> {
    let Some(version) = version else { return Some(Rules::default()) };
    let record = String::from_utf8(version.bytes()?).ok()?;
    let mut lines = record.lines().skip_while(|line| !line.starts_with("rules:"));
    let first = lines.next().unwrap_or_default().trim_start_matches("rules:");
    let further = lines.take_while(|line| line.starts_with("  "));
    Rules::parse(&Vec::from_iter([first].into_iter().chain(further)).join("\n")).ok()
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
    let searches = match subject {
        Subject::Examined(outage) => outage.searches(),
        Subject::Service(name) => [Search { service: Some(name), ..Search::default() }].into(),
        Subject::Key(name) => [Search { prefix: Some(name), ..Search::default() }].into(),
    };
    let is_related = |entry: &Entry| match subject {
        Subject::Examined(outage) => may_harm(entry) && outage.follows(entry),
        Subject::Service(_) | Subject::Key(_) => may_harm(entry),
    };
    let recent = now.saturating_sub(RECENT).as_secs().to_string();
    let until = p.one("at").map(|_| now.as_secs().to_string());
    let mut found = Vec::new();
    for Search { kind, service, prefix } in searches.into_iter().take(MAX_SEARCHES) {
        let parameters = [
            ("kind", kind),
            ("service", service),
            ("prefix", prefix),
            ("since", service.is_none().then_some(recent.as_str())),
            ("until", until.as_deref()),
            ("limit", Some("20")),
            ("values", prefix.is_none().then_some("true")),
        ];
        let path = p.with_query(PATH, &parameters);
        let Some(page) = impact::look::<Page>(client, &path).await else { break };
        found.extend(page.entries.into_iter().rev().filter(is_related).take(SHOWN_PER_SEARCH));
    }
    if found.is_empty() {
        return String::new();
    }
    // The searches for two services find the same intention between them.
    found.sort_by_key(|entry: &Entry| (entry.id, entry.text.clone()));
    found.dedup();
    let lines: String = found.iter().map(|entry| format!("    {}", line(entry))).collect();
    format!(
        "Changes that may be related ('quorate history -id=NUMBER -values' shows one):\n{lines}"
    )
}
