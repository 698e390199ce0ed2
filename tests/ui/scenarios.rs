//! Runs the browser scenarios in this directory. Each starts its own agents.

use std::{path::Path, process::Command};

use crate::support::{binary, lab};

fn run(script: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/ui").join(script);
    let out = Command::new("node").arg(path).env("QUORATE_BIN", binary::path()).output();
    let out = out.expect("Node.js is not in PATH; run scripts/setup");
    let text = [out.stdout, out.stderr].concat();
    assert!(out.status.success(), "{script}: {}", String::from_utf8_lossy(&text));
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn tokens_policies_and_logins() {
    let Some(_lab) = lab!() else { return };
    run("acls.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn intentions_in_the_selected_datacenter() {
    let Some(_lab) = lab!() else { return };
    run("intentions.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn keys_keep_their_ttl_and_acls_hide_none_silently() {
    let Some(_lab) = lab!() else { return };
    run("keys.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn the_page_asks_only_for_what_it_shows() {
    let Some(_lab) = lab!() else { return };
    run("paging.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn the_topology_is_drawn() {
    let Some(_lab) = lab!() else { return };
    run("topology.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn an_edit_loses_no_field_and_no_newer_change() {
    let Some(_lab) = lab!() else { return };
    run("edits.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn a_secure_cluster_offers_what_each_token_may_do() {
    let Some(_lab) = lab!() else { return };
    run("permissions.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn people_log_in_at_an_oidc_provider() {
    let Some(_lab) = lab!() else { return };
    run("login.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn the_editor_has_line_numbers_colours_and_differences() {
    let Some(_lab) = lab!() else { return };
    run("editor.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn the_journal_says_who_has_changed_what_and_undoes_it() {
    let Some(_lab) = lab!() else { return };
    run("journal.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn the_history_has_health_events_and_writes_in_one_list() {
    let Some(_lab) = lab!() else { return };
    run("history.mjs");
}

#[test]
#[ignore = "needs Chromium and Node.js"]
fn hosts_show_their_lists_an_adoption_and_a_rekeying() {
    let Some(_lab) = lab!() else { return };
    run("hosts.mjs");
}
