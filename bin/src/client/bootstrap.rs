//! `operator bootstrap status`: shows whether enough servers (`bootstrap_expect`) have met to form
//! the cluster's first Raft quorum.

use std::{fmt::Write as _, process::ExitCode};

use net_tokio::http::responses::Bootstrap;

use super::{
    error::{CommandResult, Context as _},
    http::Client,
};
use crate::{output, text::table};

/// Exit code while there is no quorum.
const EXIT_NO_QUORUM: u8 = 2;

/// Prints the status. The exit code is 2 while there is no quorum.
pub(super) async fn command(client: &Client) -> CommandResult {
    let status = client.get("/v1/operator/bootstrap").await.context("Error querying agent")?;
    let printed = output::print(&text(&status));
    Ok(if status.cluster_id.is_empty() { ExitCode::from(EXIT_NO_QUORUM) } else { printed })
}

fn text(s: &Bootstrap) -> String {
    let mut out = String::new();
    let mut row = |name: &str, value: &str| {
        let _ = writeln!(out, "{name:<12} {value}");
    };
    let or_none = |v: &[String]| if v.is_empty() { "-".to_owned() } else { v.join(", ") };
    row("State", &s.state);
    row("Expect", &s.expect.to_string());
    if s.cluster_id.is_empty() {
        row("In contact", &or_none(&s.in_contact));
        row("Missing", &s.missing.to_string());
        row("Awaited", &or_none(&s.awaited));
        return out;
    }
    row("Cluster ID", &s.cluster_id);
    row("First voter", if s.voter { "yes" } else { "no" });
    let mut rows = vec![["Node", "ID", "Address", "Status"].map(String::from).to_vec()];
    for v in &s.voters {
        let node = if v.node.is_empty() { "-" } else { &v.node };
        rows.push([node, &v.id, &v.address, &v.status].map(String::from).to_vec());
    }
    out.push_str(
        "\nThese servers formed the first quorum. 'quorate operator raft list-peers' shows those \
         that vote now.\n\n",
    );
    out += &table(&rows);
    if s.voters.iter().any(|v| v.node.is_empty()) {
        out.push_str(
            "\n-: not a member. A server that has lost its data directory is back with another \
             ID.\n",
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(json: &str) -> Bootstrap {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn before_and_after_the_quorum() {
        let s = status(
            r#"{"State":"waiting","Expect":3,"InContact":["agent-one","agent-two"],"Missing":1,
                "Awaited":[],"ClusterID":"","Voter":false,"Voters":[]}"#,
        );
        let want = "State        waiting\nExpect       3\nIn contact   agent-one, agent-two\n\
                    Missing      1\nAwaited      -\n";
        assert_eq!(text(&s), want);
        let s = status(
            r#"{"State":"final","Expect":1,"InContact":[],"Missing":0,"Awaited":[],
                "ClusterID":"c","Voter":true,"Voters":[{"ID":"i","Node":"","Address":"a:8300",
                "Status":"unknown"}]}"#,
        );
        let out = text(&s);
        assert!(out.contains("Cluster ID   c\nFirst voter  yes\n\nThese"), "{out}");
        assert!(out.contains("\n-     i") && out.ends_with("back with another ID.\n"), "{out}");
    }
}
