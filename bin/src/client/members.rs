//! `members`: prints the member list as a table.

use std::{collections::BTreeMap, process::ExitCode};

use hyper::Method;
use net_tokio::{catalog::view::Status, proxy::plan::join};
use serde::Deserialize;
use store::text::filter::regular_expression;

use super::{
    error::{CommandResult, Context as _},
    hidden::{Listed, warn_if_hidden},
    http::{Client, HttpError},
    live::{self, Row, Table},
    request::READ_TIMEOUT,
};
use crate::{cli::parse::Parsed, output, text::escape};

/// The path of the member list.
pub(super) const MEMBERS: &str = "/v1/agent/members?segment=_all";
/// Exit code if no member matches `-status`.
const EXIT_NO_MATCH: u8 = 2;

/// The beginning of error messages.
const FAILED: &str = "Error retrieving members";

/// A member, as returned by `/v1/agent/members`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(super) addr: String,
    port: u16,
    #[serde(default)]
    tags: BTreeMap<String, String>,
    status: u64,
}

/// Why the member list cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MembersError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(
        "the answer is not a member list: {0}; check that -http-addr is the address of an agent"
    )]
    Json(#[from] serde_json::Error),
}

impl Member {
    /// `alive`, `leaving`, `left` or `failed`, or `none` if the code is unknown.
    pub(crate) fn status(&self) -> &'static str {
        Status::from_code(self.status).map_or("none", Status::as_str)
    }

    pub(super) fn tag(&self, name: &str) -> &str {
        self.tags.get(name).map_or("", String::as_str)
    }

    fn is_server(&self) -> bool {
        self.tag("role") == "consul"
    }

    fn address(&self) -> String {
        join(&self.addr, self.port)
    }

    /// The network segment, or a word for a member that belongs to none.
    fn segment(&self) -> &str {
        match self.tag("segment") {
            "" if self.is_server() => "<all>",
            "" => "<default>",
            segment => segment,
        }
    }

    fn row(&self) -> Vec<String> {
        let kind = match self.tag("role") {
            "consul" => "server",
            "node" => "client",
            _ => "unknown",
        };
        let build = self.tag("build").split(':').next().unwrap_or_default();
        let address = self.address();
        let [protocol, dc] = ["vsn", "dc"].map(|tag| self.tag(tag));
        let row = [&self.name, &address, self.status(), kind, build, protocol, dc, self.segment()];
        row.map(String::from).to_vec()
    }

    fn detailed_row(&self) -> Vec<String> {
        let shown = |(k, v)| match k {
            "segment" => format!("{k}={}", self.segment()),
            _ => format!("{k}={v}"),
        };
        let tags: Vec<_> = self.tags.iter().map(|(k, v)| shown((k.as_str(), v))).collect();
        vec![self.name.clone(), self.address(), self.status().to_owned(), tags.join(",")]
    }
}

impl Client {
    /// Reads the member list: servers first, then by name.
    pub(crate) async fn members(&self) -> Result<Vec<Member>, MembersError> {
        self.members_at(MEMBERS).await
    }

    async fn members_at(&self, path: &str) -> Result<Vec<Member>, MembersError> {
        sorted(&self.send(Method::GET, path, READ_TIMEOUT).await?)
    }
}

/// The members in an answer: servers first, then by name.
fn sorted(body: &[u8]) -> Result<Vec<Member>, MembersError> {
    // For `-wan`, a client agent answers `null`, because it is not in the WAN pool.
    let members: Option<Vec<Member>> = serde_json::from_slice(body)?;
    let mut members = members.unwrap_or_default();
    members.sort_by(|a, b| {
        (!a.is_server(), &a.name, a.address()).cmp(&(!b.is_server(), &b.name, b.address()))
    });
    Ok(members)
}

/// Formats the default table.
pub(crate) fn summary(members: &[Member]) -> String {
    table(members, false).text()
}

fn table(members: &[Member], is_detailed: bool) -> Table {
    let head: &[&str] = match is_detailed {
        true => &["Node", "Address", "Status", "Tags"],
        false => &["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Segment"],
    };
    let row = |m: &Member| Row {
        cells: if is_detailed { m.detailed_row() } else { m.row() },
        is_problem: m.status() == "failed",
    };
    Table { head, rows: members.iter().map(row).collect() }
}

pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let wanted = regular_expression(p.one("status").unwrap_or(".*"))
        .context("Error: -status is not a regular expression")?;
    let is_detailed = p.is_on("detailed");
    let mut path = format!("{MEMBERS}{}", if is_detailed { "&degraded" } else { "" });
    if p.is_on("wan") {
        path.push_str("&wan=1");
    }
    if let Some(filter) = p.given("filter") {
        path.push_str(&format!("&filter={}", escape(filter)));
    }
    let matching = |mut members: Vec<Member>| {
        members.retain(|m| wanted.is_match(m.status().as_bytes()));
        table(&members, is_detailed)
    };
    if p.is_on("watch") {
        let read = |body: &[u8]| sorted(body).map(matching);
        return Ok(live::run(client, &path, FAILED, read).await);
    }
    match client.members_at(&path).await.map(matching).context(FAILED)? {
        table if table.rows.is_empty() => {
            warn_if_hidden(p, client, Listed::Catalog).await;
            Ok(ExitCode::from(EXIT_NO_MATCH))
        }
        table => Ok(output::print(&table.text())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two() -> Vec<Member> {
        serde_json::from_str(
            r#"[{"Name":"agent-one","Addr":"127.0.0.10","Port":8301,"Status":1,"ProtocolMin":1,
                "Tags":{"role":"consul","build":"1.8.7:e9ac","vsn":"2","dc":"dc1",
                "segment":""}},
               {"Name":"b","Addr":"fd00::11","Port":8301,"Status":4,
                "Tags":{"vsn":"2","role":"node","dc":"dc1","build":"0.1.0"}}]"#,
        )
        .unwrap()
    }

    #[test]
    fn the_table_has_consuls_columns() {
        insta::assert_snapshot!(summary(&two()), @r"
        Node       Address          Status  Type    Build  Protocol  DC   Segment
        agent-one  127.0.0.10:8301  alive   server  1.8.7  2         dc1  <all>
        b          [fd00::11]:8301  failed  client  0.1.0  2         dc1  <default>
        ");
    }

    #[test]
    fn tags_are_sorted() {
        insta::assert_snapshot!(table(&two(), true).text(), @r"
        Node       Address          Status  Tags
        agent-one  127.0.0.10:8301  alive   build=1.8.7:e9ac,dc=dc1,role=consul,segment=<all>,vsn=2
        b          [fd00::11]:8301  failed  build=0.1.0,dc=dc1,role=node,vsn=2
        ");
    }

    #[test]
    fn unknown_statuses_and_roles_are_shown() {
        let json = r#"[{"Name":"x","Addr":"::1","Port":1,"Status":99}]"#;
        let m: Vec<Member> = serde_json::from_str(json).unwrap();
        assert!(
            summary(&m).lines().nth(1).unwrap().starts_with("x     [::1]:1"),
            "{}",
            summary(&m)
        );
        assert_eq!(m[0].status(), "none");
    }
}
