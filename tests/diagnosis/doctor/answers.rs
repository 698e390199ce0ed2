//! Tests that `doctor` and `why` put the answer first at a terminal, and that `why` calls only
//! those changes related that touch what fails.

use serde_json::json;

use super::{SOON, has_faults, prints};
use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    support::{Agent, lab, terminal, until},
};

const RED: &str = "\x1b[1;31m";
const GREEN: &str = "\x1b[1;32m";

fn at_terminal(agent: &Agent, words: &[&str], variables: &[(&str, &str)]) -> (Option<i32>, String) {
    terminal::run(&[words, &[&format!("-http-addr={}", agent.http())]].concat(), variables)
}

#[test]
fn a_terminal_gets_the_answer_first_and_in_colour() {
    let Some(lab) = lab!() else { return };
    let mut one = lab.agent("one", "127.0.0.11").server().start();
    let service = json!({ "Name": "web", "Check": { "TTL": "1h", "Status": "passing" } });
    assert_eq!(ask(&one, "", "PUT", "/v1/agent/service/register", &service.to_string()).0, 200);
    prints(&one, &["doctor"], "Nothing found.");
    for (words, first) in [
        (&["doctor"][..], "No faults (examined 1 of 1 agents)"),
        (&["why"], "All nodes and instances are healthy."),
        (&["why", "web"], "web has 1 of 1 instance in DNS"),
    ] {
        let (code, shown) = at_terminal(&one, words, &[]);
        assert!(code == Some(0) && shown.starts_with(&format!("{GREEN}{first}")), "{shown}");
    }

    assert_eq!(one.put("/v1/agent/service/maintenance/web?enable=true&reason=%1b[2J").status, 200);
    let piped = prints(&one, &["why", "web"], "fault in-maintenance on one: ");
    assert!(piped.starts_with("web on one (") && !piped.contains('\x1b'), "{piped}");
    let (code, shown) = at_terminal(&one, &["why", "web"], &[]);
    let first = format!("{RED}web fails at step 3 of 4 (instances)");
    assert!(code == Some(0) && shown.starts_with(&first) && !shown.contains("\x1b[2J"), "{shown}");
    for variable in [("NO_COLOR", "1"), ("TERM", "dumb")] {
        let (_, shown) = at_terminal(&one, &["why", "web"], &[variable]);
        let want = "web fails at step 3 of 4 (instances)\n\n\
                    fault in-maintenance on one\n    \
                    web is in maintenance mode\n    \
                    fix: run 'quorate maint -disable -service=web' there\n\n\
                    web on one (";
        assert!(shown.starts_with(want) && !shown.contains('\x1b'), "{shown}");
        assert_eq!(shown.matches("fix: ").count(), 1, "{shown}");
    }
    assert!(at_terminal(&one, &["why", "web"], &[("NO_COLOR", "")]).1.starts_with(RED));

    assert_eq!(one.put("/v1/agent/service/maintenance/web?enable=false").status, 200);
    assert_eq!(one.put("/v1/agent/check/fail/service:web").status, 200);
    has_faults(&one, &["check-failing"]);
    let (code, shown) = at_terminal(&one, &["doctor"], &[]);
    assert!(code == Some(1) && shown.starts_with(&format!("{RED}1 fault (examined")), "{shown}");
    let (_, shown) = at_terminal(&one, &["doctor"], &[("NO_COLOR", "1")]);
    assert!(shown.lines().all(|line| line.len() <= 60), "{shown}");
    let piped = one.run(&["doctor"]).stdout;
    let (_, fix) = piped.lines().nth(1).unwrap().split_once("fix: ").unwrap();
    assert!(Vec::from_iter(shown.split_whitespace()).join(" ").contains(fix), "{shown}");
    let (_, json) = at_terminal(&one, &["doctor", "-format=json"], &[]);
    assert_eq!(json, one.run(&["doctor", "-format=json"]).stdout);
    assert!(at_terminal(&one, &["why"], &[]).1.starts_with(&format!("{RED}1 problem")));

    let (code, shown) = at_terminal(&one, &["why", "wep"], &[]);
    assert!(code == Some(1) && shown.starts_with(RED) && shown.contains("'web'?"), "{shown}");
    one.kill();
    let (code, shown) = at_terminal(&one, &["why", "web"], &[]);
    let first = format!("{RED}The agent does not answer");
    assert!(
        code == Some(1) && shown.starts_with(&first) && shown.contains("agent-down"),
        "{shown}"
    );
}

#[test]
fn a_change_is_related_only_if_it_touches_the_step_that_fails() {
    let Some(lab) = lab!() else { return };
    let tokens = format!(r#"tokens {{ initial_management = "{MANAGEMENT}" }}"#);
    let acl = format!(r#"-hcl=acl {{ enabled = true default_policy = "deny" {tokens} }}"#);
    let one = lab.agent("one", "127.0.0.11").server().arg(acl).start();
    let root = &format!("-token={MANAGEMENT}");
    let run = |words: &[&str]| {
        let out = one.run(&[words, &[root]].concat());
        assert_eq!(out.code, Some(0), "{out:?}");
        out
    };
    let set_rules = |policy: &str, rules: &str| {
        run(&["acl", "policy", "update", &format!("-name={policy}"), &format!("-rules={rules}")]);
    };
    let nodes = r#"node_prefix "" { policy = "read" }"#;
    let all = format!("{nodes}\nservice_prefix \"\" {{ policy = \"read\" }}");
    let dns = token(&one, "lookups", &all).0;
    run(&["acl", "set-agent-token", "dns", &dns]);
    let other = token(&one, "backup", r#"key_prefix "a" { policy = "read" }"#).1;
    let service = json!({ "Name": "web", "Check": { "TTL": "1h" } }).to_string();
    assert_eq!(ask(&one, MANAGEMENT, "PUT", "/v1/agent/service/register", &service).0, 200);

    set_rules("backup", r#"key_prefix "b" { policy = "read" }"#);
    run(&["acl", "token", "delete", &format!("-id={other}")]);
    run(&["intention", "create", "-deny", "web", "db"]);
    for method in ["PUT", "DELETE"] {
        assert_eq!(ask(&one, MANAGEMENT, method, "/v1/kv/web/threads", "").0, 200);
    }
    for words in [&["why", "web"][..], &["why"]] {
        let out = run(words);
        assert!(out.stdout.contains("not in DNS") && !out.stderr.contains("related"), "{out:?}");
    }
    assert!(one.run(&["why", "web/threads", root]).stderr.contains("web/threads was deleted"));

    assert_eq!(ask(&one, MANAGEMENT, "PUT", "/v1/agent/check/pass/service:web", "").0, 200);
    set_rules("lookups", &format!("{all}\nservice \"web\" {{ policy = \"deny\" }}"));
    let (notes, _) = until("the policy is named", SOON, || match run(&["why", "web"]).stderr {
        notes if notes.contains("policy lookups was changed") => Ok(notes),
        notes => Err(notes),
    });
    assert_eq!(notes.matches("  change ").count(), 1, "{notes}");

    set_rules("lookups", &all);
    run(&["intention", "create", "-deny", "shop", "web"]);
    let (notes, _) = until("only the intention is named", SOON, || {
        let notes = run(&["why", "web.virtual.consul"]).stderr;
        if notes.matches("  change ").count() == 1 { Ok(notes) } else { Err(notes) }
    });
    assert!(notes.contains("intention shop => web was created"), "{notes}");
}
