//! The journal of changes on real agents: authors, permissions, undo, watches and purges.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    enrollment::joining::Host,
    support::{Agent, Lab, Output, eventually, lab},
};

const SOON: Duration = Duration::from_secs(60);
const JOURNAL: &str = "/v1/quorate/journal";
const APP: &str = r#"key_prefix "app/" { policy = "write" }"#;

pub(super) fn start(lab: &Lab) -> Agent {
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let agent = lab.agent("n11", "127.0.0.11").server().arg(acl).start();
    eventually("ACLs are on", SOON, || run(&agent, "acl token read -self").code == Some(0));
    agent
}

/// Runs a command with the management token.
fn run(agent: &Agent, line: &str) -> Output {
    let flags = [format!("-token={MANAGEMENT}"), format!("-http-addr={}", agent.http())];
    let mut words = Vec::from_iter(line.split(' '));
    // `kv put` takes no flags behind its key.
    let at = if words[0] == "kv" { 2 } else { words.len() };
    words.splice(at..at, flags.iter().map(String::as_str));
    crate::support::quorate(&words)
}

fn ok(agent: &Agent, line: &str) -> String {
    let out = run(agent, line);
    assert_eq!(out.code, Some(0), "{line}: {out:?}");
    out.stdout
}

fn fails(agent: &Agent, line: &str, why: &str) {
    let out = run(agent, line);
    assert!(out.code == Some(1) && out.stderr.contains(why), "{line}: {out:?}");
}

fn send(agent: &Agent, secret: &str, method: &str, path: &str, body: &str) -> Value {
    let (status, body) = ask(agent, secret, method, path, body);
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap_or_default()
}

fn entries(agent: &Agent, secret: &str, query: &str) -> Vec<Value> {
    let page = send(agent, secret, "GET", &format!("{JOURNAL}?{query}"), "");
    page["Entries"].as_array().unwrap().clone()
}

fn last_id(agent: &Agent) -> Value {
    entries(agent, MANAGEMENT, "limit=1")[0]["ID"].clone()
}

/// The lines of a stream that are not mere cursors.
fn follow(agent: &Agent, secret: &str, query: &str) -> impl Iterator<Item = Value> + use<> {
    let mut stream = TcpStream::connect(agent.http()).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let path = format!("{JOURNAL}?follow&token={secret}&{query}");
    write!(stream, "GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    assert!(lines.next().unwrap().contains(" 200 "));
    let lines = lines.take(50).filter_map(|line| serde_json::from_str::<Value>(&line).ok());
    lines.filter(|line| line["ID"].is_u64() || line["Cursor"].is_null())
}

#[test]
fn an_entry_names_its_token_and_host_after_a_restart() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    let _client = c1.set_up(&s1.invite(""));
    let made =
        s1.ok("acl token create -description=ann -policy-name=global-management -format=json");
    let made: Value = serde_json::from_str(&made).unwrap();
    let [secret, accessor] = ["SecretID", "AccessorID"].map(|name| made[name].as_str().unwrap());
    s1.ok("intention create shop db");
    c1.ok(&format!("intention delete -token={secret} shop db"));
    s1.ok(&format!("acl token delete -id={accessor}"));
    server.kill();
    let _server = s1.start();
    let sentence = format!("intention shop => db was deleted by ann (token {accessor}) on c1");
    let shown = s1.ok(&format!("history -author={accessor}"));
    assert!(shown.ends_with(&sentence) && shown.lines().count() == 1, "{shown}");
    eventually("history has it", SOON, || s1.ok("history db").contains(&sentence));
    // No intention explains that db has no instance. In the past, `why` examines no path.
    assert!(!s1.run("why db").stderr.contains(&sentence));
    eventually("why has it", SOON, || s1.run("why -at=0s db").stderr.contains(&sentence));
    let all = ["host", "token", "ca"]
        .map(|kind| s1.ok(&format!("history -values -kind={kind}")))
        .concat();
    assert!(all.contains("enrolled host c1 was created"), "{all}");
    let invitations = s1.ok("invite -list");
    let id = invitations.lines().nth(1).unwrap().split(' ').next().unwrap();
    let enrolled = s1.ok(&format!("history -kind=host -author={id}"));
    assert!(enrolled.contains(&format!("host c1 was created with invitation {id}")), "{enrolled}");
    assert!(!all.contains(secret) && !all.contains("PRIVATE KEY"), "{all}");
}

#[test]
fn a_reader_sees_only_what_it_may_read_today() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let (app, _) = token(&agent, "app", APP);
    ok(&agent, "kv put app/a old");
    ok(&agent, "kv put hidden x");
    let hidden = last_id(&agent);
    ok(&agent, "intention create shop db");
    let query = json!({ "Name": "q", "Token": app, "Service": { "Service": "db" } });
    send(&agent, MANAGEMENT, "POST", "/v1/query", &query.to_string());
    let node = r#"{"Node": "Ext", "Address": "10.0.0.1", "Service": {"Service": "db"}}"#;
    send(&agent, MANAGEMENT, "PUT", "/v1/catalog/register", node);
    send(&agent, &app, "PUT", "/v1/kv/app/%1b%5b2J%0a", "\x1b[31m");
    let seen = entries(&agent, &app, "values");
    assert_eq!(Vec::from_iter(seen.iter().map(|e| &e["Name"])), ["app/a", "app/\x1b[2J\n"]);
    assert!(seen[0]["Author"] == json!({}) && seen[1]["Author"]["AccessorID"].is_string());
    let author = &entries(&agent, MANAGEMENT, "key=app/a")[0]["Author"];
    assert_eq!(author["Host"], "n11");
    let by_admin = format!("author={}", author["AccessorID"].as_str().unwrap());
    assert!(
        entries(&agent, &app, &by_admin).is_empty() && entries(&agent, "", "values").is_empty()
    );
    assert_eq!(ask(&agent, &app, "PUT", &format!("{JOURNAL}/undo/{hidden}?dry-run"), "").0, 404);
    let all =
        ok(&agent, "history -values -kind=query") + &ok(&agent, "history -values -kind=token");
    assert!(all.contains("+ Name: q") && !all.contains(&app) && !all.contains(MANAGEMENT), "{all}");
    assert!(ok(&agent, "history -kind=external db").contains("service db on ext was created"));
    assert!(!ok(&agent, "history -values -prefix=app/").contains('\x1b'));
    ok(&agent, "acl policy delete -name=app");
    assert!(entries(&agent, &app, "values").is_empty());
    assert_eq!(ask(&agent, &app, "GET", &format!("{JOURNAL}?prefix=app/&after=1"), "").0, 403);
}

#[test]
fn an_undo_of_keys_shows_the_difference_and_spares_later_changes() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let key = |n| json!({ "key": format!("app/{n}"), "flags": n, "value": STANDARD.encode("v") });
    let file = lab.write("keys", &Value::from_iter((0..1200).map(key)).to_string());
    ok(&agent, &format!("kv import @{}", file.display()));
    let export = ok(&agent, "history -prefix=app/ -format=json");
    assert_eq!(export.lines().count(), 1200);
    assert_eq!(BTreeSet::from_iter(export.lines()).len(), 1200);
    ok(&agent, "kv put -ttl=9h app/ttl x");
    let before = ok(&agent, "kv get -recurse app/");
    ok(&agent, "kv delete -recurse app/");
    let undo = format!("history -undo={}", last_id(&agent));
    ok(&agent, "kv put app/999 later");
    let shown = ok(&agent, &format!("{undo} -dry-run"));
    let conflict = "key app/999 was changed again later\n    - later\n    + v\n    + (flags 999)\n";
    assert!(shown.starts_with(conflict) && shown.ends_with("and 1101 more\n"), "{shown}");
    fails(&agent, &undo, "1 of 1201 objects");
    fails(&agent, &format!("{undo} -kind=policy"), "-kind has no effect");
    assert_eq!(ok(&agent, "kv get -recurse app/"), "app/999:later\n");
    assert!(ok(&agent, "kv revert -recurse app/").ends_with("Reverted 1100 more keys\n"));
    assert_eq!(ok(&agent, "kv get app/999"), "later\n");
    fails(&agent, "kv revert -recurse app/", "already back");
    assert!(ok(&agent, &format!("{undo} -force")).contains("Undone: 1 of 1201"));
    assert_eq!(ok(&agent, "kv get -recurse app/"), before);
    assert!(ok(&agent, "kv get -detailed app/ttl").contains("ExpirationTime"));

    for _ in 0..3 {
        ok(&agent, "kv put app/0 mistake");
        assert_eq!(ok(&agent, "kv revert app/0"), "Reverted: app/0\n");
        fails(&agent, "kv revert app/0", "already back at an earlier value");
        assert_eq!(ok(&agent, "kv get app/0"), "v\n");
    }
    ok(&agent, "kv delete app/0");
    fails(&agent, &undo, "1 of 1201 objects");

    ok(&agent, "kv put app/0 imported");
    assert_eq!(ok(&agent, "kv revert app/0"), "Reverted: app/0\n");
    fails(&agent, "kv revert app/0", "already back at an earlier value");
    assert_eq!(ok(&agent, "kv get app/0"), "v\n");
}

#[test]
fn a_repeated_value_or_a_new_ttl_is_a_later_change_and_an_undone_one_is_not() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let undo_of = |write: &str| {
        ok(&agent, write);
        format!("history -undo={}", last_id(&agent))
    };
    let creation = undo_of("kv put app/a on");
    let deletion = undo_of("kv delete app/a");
    let repetition = undo_of("kv put app/a on");
    fails(&agent, &creation, "1 of 1 objects were changed again");
    for undo in [&repetition, &deletion, &creation] {
        assert!(ok(&agent, undo).contains("Undone: 1 of 1"), "{undo}");
    }
    fails(&agent, "kv get app/a", "No key exists");

    ok(&agent, "kv put app/b old");
    let change = undo_of("kv put -ttl=9h app/b new");
    ok(&agent, "kv put app/b new");
    fails(&agent, &change, "1 of 1 objects were changed again");
    fails(&agent, "kv revert app/b", "or its TTL was changed again");
    ok(&agent, "kv put -ttl=9h app/b old");
    assert!(ok(&agent, &format!("{change} -force")).contains("    - (expires "));
    assert!(!ok(&agent, "kv get -detailed app/b").contains("ExpirationTime"));
}

#[test]
fn an_undo_says_what_stays() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let (app, edited) = token(&agent, "app", APP);
    let created = send(&agent, MANAGEMENT, "PUT", "/v1/session/create", "{}");
    ok(&agent, &format!("kv put -acquire -session={} app/lock", created["ID"].as_str().unwrap()));
    ok(&agent, "kv put app/a x");
    ok(&agent, "kv put application x");
    ok(&agent, "kv delete -recurse app");
    let report = send(&agent, &app, "PUT", &format!("{JOURNAL}/undo/{}", last_id(&agent)), "");
    let warnings = report["Warnings"].to_string();
    assert!(report["Undone"] == 1 && !report.to_string().contains("application"), "{report}");
    assert!(warnings.contains("may not read") && warnings.contains("1 of 2 keys stay"), "{report}");

    ok(&agent, "acl policy delete -name=app");
    let undo = format!("history -undo={}", last_id(&agent));
    ok(&agent, &format!("acl token update -accessor-id={edited} -description=shop"));
    let warning = run(&agent, &undo).stderr;
    assert!(warning.contains("stay without the policy app"), "{warning}");
    assert_eq!(warning.matches(&format!("token {edited} (shop)")).count(), 1, "{warning}");
}

#[test]
fn locks_and_keys_with_a_ttl_hide_no_deletion() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    ok(&agent, "kv put app/a x");
    ok(&agent, "kv put -ttl=9h app/beat 1");
    ok(&agent, "kv delete -recurse app/");
    let [address, token] = [format!("-http-addr={}", agent.http()), format!("-token={MANAGEMENT}")];
    let locked = crate::support::quorate(&["lock", &address, &token, "app/job", "true"]);
    assert_eq!(locked.code, Some(0), "{locked:?}");
    ok(&agent, "kv put -ttl=9h app/beat 2");
    ok(&agent, "kv delete app/beat");
    assert_eq!(ok(&agent, "kv revert -recurse app/"), "Reverted: app/a\n");
}

#[test]
fn a_mistake_behind_a_lock_or_an_expiry_is_not_reverted_from_an_older_snapshot() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let refuses = |key: &str, mistake: &Value, why: &str| {
        fails(&agent, &format!("kv revert {key}"), why);
        fails(&agent, &format!("kv revert {key}"), &format!("'quorate history -key={key}'"));
        ok(&agent, &format!("history -undo={mistake} -force"));
        assert_eq!(ok(&agent, &format!("kv get {key}")), "right\n");
    };
    let created = send(&agent, MANAGEMENT, "PUT", "/v1/session/create", "{}");
    let session = created["ID"].as_str().unwrap();
    ok(&agent, "kv put locked right");
    ok(&agent, &format!("kv put -acquire -session={session} locked wrong"));
    let mistake = last_id(&agent);
    ok(&agent, &format!("kv put -release -session={session} locked wrong"));
    refuses("locked", &mistake, "because it is a lock");

    ok(&agent, "kv put expiring right");
    ok(&agent, "kv put -ttl=1s expiring wrong");
    eventually("the key expires", SOON, || run(&agent, "kv get expiring").code == Some(1));
    let changes = entries(&agent, MANAGEMENT, "key=expiring");
    refuses("expiring", &changes[1]["ID"], "because its TTL is over");
}

#[test]
fn the_undo_of_some_keys_does_not_displace_the_others() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    ok(&agent, "operator journal -kv-mib=1");
    // Their deletion takes 600 of the 768 KiB for the latest entries.
    let value = STANDARD.encode("v".repeat(6000));
    let key = |n| json!({ "key": format!("app/{}/{n}", n % 2), "flags": 0, "value": value });
    let file = lab.write("keys", &Value::from_iter((0..96).map(key)).to_string());
    ok(&agent, &format!("kv import @{}", file.display()));
    let before = ok(&agent, "kv get -recurse app/");
    ok(&agent, "kv delete -recurse app/");
    let id = last_id(&agent);
    let undo = format!("history -undo={id}");
    let why = "other keys could no longer be undone";
    assert!(run(&agent, &format!("{undo} -prefix=app/0/ -dry-run")).stderr.contains(why));
    fails(&agent, &format!("{undo} -prefix=app/0/"), why);
    fails(&agent, "kv revert -recurse app/0/", why);
    let (team, _) = token(&agent, "team", r#"key_prefix "app/0/" { policy = "write" }"#);
    let path = format!("{JOURNAL}/undo/{id}?prefix=app/0/");
    assert_eq!(ask(&agent, &team, "PUT", &path, "").0, 409);
    assert!(ok(&agent, &format!("{undo} -key=app/0/0")).contains("Undone: 1 of 1"));
    assert!(ok(&agent, &format!("{undo} -prefix=app/")).contains("Undone: 95 of 96"));
    assert_eq!(ok(&agent, "kv get -recurse app/"), before);
}

#[test]
fn an_undo_brings_policies_and_intentions_back_with_their_ids() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let undo = |secret: &str, id: &Value| {
        ask(&agent, secret, "PUT", &format!("{JOURNAL}/undo/{id}"), "").0
    };
    let (app, _) = token(&agent, "app", APP);
    assert_eq!(undo(MANAGEMENT, &last_id(&agent)), 400, "a token cannot be undone");
    let rules = "acl = \"read\"\nservice_prefix \"\" { policy = \"read\" }";
    let (auditor, _) = token(&agent, "auditor", rules);
    ok(&agent, "acl policy delete -name=app");
    let id = last_id(&agent);
    assert_eq!(ask(&agent, &app, "PUT", "/v1/kv/app/a", "").0, 403);
    assert_eq!([undo(&auditor, &id), undo(MANAGEMENT, &id)], [403, 200]);
    assert_eq!(ask(&agent, &app, "PUT", "/v1/kv/app/a", "").0, 200);
    fails(&agent, "acl policy create -name=app", "already exists");

    let created = ["shop", "web"].map(|source| {
        ok(&agent, &format!("intention create {source} db"));
        last_id(&agent)
    });
    let before = ok(&agent, "intention list");
    for mistake in ["intention delete shop db", "config delete -kind=service-intentions -name=db"] {
        ok(&agent, mistake);
        let id = last_id(&agent);
        assert_eq!([undo(&auditor, &id), undo(MANAGEMENT, &id)], [403, 200], "{mistake}");
        eventually(mistake, SOON, || ok(&agent, "intention list") == before);
    }
    ok(&agent, "intention create -replace -deny web db");
    assert_eq!(created.map(|id| undo(MANAGEMENT, &id)), [200, 409]);

    let entry = |sources: &[&str]| {
        let sources =
            Value::from_iter(sources.iter().map(|s| json!({"Name": s, "Action": "deny"})));
        let entry = json!({ "Kind": "service-intentions", "Name": "api", "Sources": sources });
        send(&agent, MANAGEMENT, "PUT", "/v1/config", &entry.to_string());
    };
    entry(&["a"]);
    entry(&["a", "b", "c"]);
    assert_eq!(undo(MANAGEMENT, &last_id(&agent)), 200);
    let now = send(&agent, MANAGEMENT, "GET", "/v1/config/service-intentions/api", "");
    assert!(now["Sources"][1].is_null() && now["ModifyIndex"] == last_id(&agent), "{now}");
}

#[test]
fn a_watch_gets_each_change_or_an_error() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let (app, accessor) = token(&agent, "app", APP);
    send(&agent, MANAGEMENT, "PUT", &format!("{JOURNAL}/settings"), r#"{"KVBytes": 65536}"#);
    ok(&agent, "kv put app/a 1");
    let index = agent.get(&format!("/v1/kv/app/?recurse&token={app}")).index();
    let flood = || {
        for n in 0..12 {
            send(&agent, MANAGEMENT, "PUT", &format!("/v1/kv/busy/{n}"), &"x".repeat(8000));
            send(&agent, MANAGEMENT, "DELETE", &format!("/v1/kv/busy/{n}"), "");
        }
    };
    flood();
    let from_listing = format!("values&prefix=app/&after={index}");
    let mut lines = follow(&agent, &app, &from_listing);
    flood();
    ok(&agent, "kv put app/a 2");
    ok(&agent, "kv delete app/a");
    let [changed, deleted] = [(); 2].map(|()| lines.next().unwrap());
    assert_eq!([&changed["After"]["Value"], &deleted["Action"]], ["Mg==", "deleted"]);
    let resume =
        format!("history -format=json -values -after={}", changed["Cursor"].as_str().unwrap());
    assert_eq!(serde_json::from_str::<Value>(&ok(&agent, &resume)).unwrap()["ID"], deleted["ID"]);
    flood();
    assert_eq!(ask(&agent, &app, "GET", &format!("{JOURNAL}?{from_listing}"), "").0, 410);
    fails(&agent, &resume, "the journal lacks changes");
    assert!(ok(&agent, &format!("{resume} -force")).starts_with("{\"Gap\":true}\n"));
    ok(&agent, &format!("acl token delete -id={accessor}"));
    ok(&agent, "kv put app/a 3");
    assert_eq!(lines.next().unwrap()["Status"], 403);

    let mut watcher = follow(&agent, MANAGEMENT, "prefix=app/");
    let mut collector = follow(&agent, MANAGEMENT, "accept-gaps");
    for verb in ["save", "restore"] {
        ok(&agent, &format!("snapshot {verb} {}", lab.path("backup").display()));
    }
    assert_eq!(watcher.next().unwrap()["Status"], 410);
    assert!(collector.any(|line| line["Gap"] == true));
    let restore = collector.next().unwrap();
    assert!(restore["Kind"] == "restore" && restore["Author"]["AccessorID"].is_string());
}

#[test]
fn the_journal_records_who_has_saved_a_snapshot() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let (app, _) = token(&agent, "app", APP);
    let (backup, accessor) = token(&agent, "backup", r#"acl = "write""#);
    assert_eq!(ask(&agent, &app, "GET", "/v1/snapshot", "").0, 403);
    let file = lab.path("backup").display().to_string();
    for flag in ["-stale=false", "-stale"] {
        let saved = agent.run(&["snapshot", "save", flag, &format!("-token={backup}"), &file]);
        assert_eq!(saved.code, Some(0), "{saved:?}");
    }
    let text = format!("a snapshot was saved by token {accessor}");
    eventually("both have an entry", SOON, || {
        ok(&agent, "history -kind=snapshot").matches(&text).count() == 2
    });
    assert_eq!(ok(&agent, "history -kind=snapshot").matches("was saved").count(), 2);
    assert!(!ask(&agent, &app, "GET", &format!("{JOURNAL}?kind=snapshot"), "").1.contains(&text));
}

/// Requests snapshots until one is refused. Returns how many have come so soon that the server
/// cannot have stopped waiting for their entries.
fn save_until_refused(addr: SocketAddr, secret: &str) -> usize {
    /// The server's `RECORD_WAIT`.
    const WAIT_FOR_ENTRY: Duration = Duration::from_secs(2);
    let mut saved = 0;
    for _ in 0..200 {
        let began = Instant::now();
        let mut stream = TcpStream::connect(addr).unwrap();
        write!(stream, "GET /v1/snapshot?token={secret} HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        let mut status = String::new();
        BufReader::new(stream).read_line(&mut status).unwrap();
        if !status.contains(" 200 ") {
            break;
        }
        saved += usize::from(began.elapsed() < WAIT_FOR_ENTRY);
    }
    saved
}

#[test]
fn a_token_that_is_deleted_during_its_snapshot_gets_it_only_with_an_entry() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let addr = agent.http();
    for round in 0..10 {
        let (thief, accessor) = token(&agent, &format!("thief-{round}"), r#"acl = "write""#);
        let saved: usize = thread::scope(|scope| {
            let savers = [(); 4].map(|()| scope.spawn(|| save_until_refused(addr, &thief)));
            ok(&agent, &format!("acl token delete -accessor-id={accessor}"));
            savers.into_iter().map(|saver| saver.join().unwrap()).sum()
        });
        eventually("each snapshot has an entry", SOON, || {
            let all = entries(&agent, MANAGEMENT, "kind=snapshot&limit=1000");
            all.iter().filter(|entry| entry.to_string().contains(&accessor)).count() >= saved
        });
    }
}

#[test]
fn history_warns_if_the_latest_change_of_a_key_is_dropped() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    send(&agent, MANAGEMENT, "PUT", &format!("{JOURNAL}/settings"), r#"{"KVBytes": 65536}"#);
    let (app, _) = token(&agent, "app", APP);
    let put = |key: &str, value: &str| {
        assert_eq!(ask(&agent, &app, "PUT", &format!("/v1/kv/app/{key}"), value).0, 200);
    };
    let fill = || (0..60).for_each(|n| put("filler", &format!("{n:02000}")));
    put("a", "first");
    assert_eq!(run(&agent, "history -key=app/a").stderr, "");
    fill();
    put("a", &"latest".repeat(1000));
    put("b", &"only".repeat(1000));
    fill();
    for key in ["a", "b"] {
        let shown = run(&agent, &format!("history -key=app/{key}"));
        assert!(shown.stderr.contains("Changes may be missing"), "{shown:?}");
    }
    let export = ok(&agent, "history -key=app/a -format=json");
    assert!(export.starts_with("{\"Gap\":true}\n") && export.lines().count() == 2, "{export}");
    put("c", "new");
    assert_eq!(run(&agent, "history -key=app/c").stderr, "");
}

#[test]
fn old_values_are_purged_and_their_entries_stay() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    for key in ["a", "ab", "vault/a"] {
        ok(&agent, &format!("kv put {key} secret"));
        ok(&agent, &format!("kv delete {key}"));
    }
    let last = last_id(&agent);
    fails(&agent, "history -purge -key=ab -key=a", "-key takes one value");
    for (line, left) in [
        ("operator journal", 3),
        ("history -purge -key=a", 2),
        ("operator journal -exclude=vault/", 1),
        ("operator journal -keep-values=false", 0),
    ] {
        ok(&agent, line);
        let shown = ok(&agent, "history -kind=kv -values");
        assert_eq!(shown.matches("secret").count(), 2 * left, "{line}: {shown}");
        assert_eq!(shown.matches("was deleted").count(), 3, "{line}: {shown}");
    }
    fails(&agent, &format!("history -undo={last}"), "does not have its old values");
    assert!(ok(&agent, "history -kind=purge").contains("of the key a was purged by"));
    ok(&agent, "kv put a new");
    let created = &entries(&agent, MANAGEMENT, &format!("values&key=a&after={last}"))[0];
    assert_eq!(created["After"]["Value"], STANDARD.encode("new"));
}

#[test]
fn commands_say_when_a_secret_stays_in_the_journal() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    ok(&agent, "kv put app/a secret");
    let id = format!("-id={}", last_id(&agent));
    for typo in ["-key=app/b", "-key=/app/a", "-key=app/", "-prefix=/app", "-id=99999"] {
        fails(&agent, &format!("history -purge {typo}"), "matched no change");
    }
    for right in ["-key=app/a", "-key=app/a", "-prefix=app/", id.as_str()] {
        assert!(ok(&agent, &format!("history -purge {right}")).contains("are purged"));
    }
    for (prefix, warning) in [
        ("vault/a/", ""),
        ("vault/", ""),
        ("app/", "'vault/' is no longer excluded"),
        ("", "'app/' is no longer excluded"),
        ("/app/", "only keys that begin with a slash"),
    ] {
        let out = run(&agent, &format!("operator journal -exclude={prefix}"));
        assert!(out.code == Some(0) && out.stderr.contains(warning), "{prefix}: {out:?}");
        assert_eq!(out.stderr.is_empty(), warning.is_empty(), "{prefix}: {out:?}");
    }
}

#[test]
fn sessions_and_ttls_have_entries_with_their_author() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let rules = format!("{APP}\nsession \"n11\" {{ policy = \"write\" }}");
    let (app, accessor) = token(&agent, "app", &rules);
    let created = send(&agent, &app, "PUT", "/v1/session/create", r#"{"Name": "job"}"#);
    let id = created["ID"].as_str().unwrap();
    send(&agent, &app, "PUT", &format!("/v1/session/destroy/{id}"), "");
    for query in ["?ttl=1h", "?ttl=2h", "", "", "?ttl=1h"] {
        send(&agent, &app, "PUT", &format!("/v1/kv/app/a{query}"), "same");
    }
    let seen = entries(&agent, &app, &format!("author={accessor}"));
    let events = seen.iter().map(|e| e["Text"].as_str().unwrap().split(" by ").next().unwrap());
    let expected = format!(
        "session {id} (job) was created; session {id} (job) was ended; key app/a was created; \
         the TTL of key app/a was changed; the TTL of key app/a was removed; \
         the TTL of key app/a was added"
    );
    assert_eq!(Vec::from_iter(events).join("; "), expected);
    assert!(entries(&agent, "", "values").is_empty());
}

#[test]
fn changes_of_the_raft_servers_have_entries() {
    let Some(lab) = lab!() else { return };
    let [s1, s2] = [("s1", 11), ("s2", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _first = s1.set_up("init");
    let _second = s2.set_up(&s1.invite("-server"));
    let has = |text: &str| s1.run("history -kind=server").stdout.contains(text);
    eventually("s2 is added", SOON, || has(" was added"));
    s1.ok("operator raft remove-peer -address=127.0.0.12:8300");
    eventually("s2 is removed", SOON, || has(" was removed by "));
}

#[test]
fn the_data_of_another_cluster_gets_no_old_values_unasked() {
    let Some(lab) = lab!() else { return };
    let first = start(&lab);
    let second = lab.agent("n12", "127.0.0.12").server().start();
    let file = lab.path("backup");
    ok(&first, "operator journal -keep-values=false");
    ok(&first, &format!("snapshot save {}", file.display()));
    ok(&first, "operator journal -keep-values");
    eventually("a leader", SOON, || run(&second, "kv put a b").code == Some(0));
    for (agent, keeps) in [(&first, true), (&second, false)] {
        assert!(ok(agent, "operator journal").contains("KeepValues = true"));
        ok(agent, &format!("snapshot restore {}", file.display()));
        assert!(ok(agent, "operator journal").contains(&format!("KeepValues = {keeps}")));
    }
}

#[test]
fn a_rebuilt_cluster_has_the_settings_of_its_snapshot_until_an_operator_changes_them() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let mut server = s1.set_up("init");
    let changes = ["", "-exclude=vault/", "-keep-values=false"];
    let [plain, excluding, off] = std::array::from_fn(|n| {
        s1.ok(&format!("operator journal {}", changes[n]));
        let file = lab.path(&format!("{n}.snap")).display().to_string();
        s1.ok(&format!("snapshot save {file}"));
        (file, s1.ok("operator journal"))
    });
    server.kill();
    for (file, is_off) in [(&off.0, true), (&plain.0, false)] {
        std::fs::remove_dir_all(&s1.dir).unwrap();
        let said = s1.run(&format!("init -restore={file} {}", s1.flags())).stderr;
        assert!(said.contains("If it was federated"), "{said}");
        assert_eq!(said.contains("Undo will be off"), is_off, "{said}");
    }
    let _server = s1.start();
    s1.ok("acl token read -self");
    for (file, settings) in [&plain, &off, &excluding] {
        s1.ok(&format!("snapshot restore {file}"));
        assert_eq!(s1.ok("operator journal"), *settings);
    }
    s1.ok("kv put a old");
    s1.ok("kv put a new");
    assert_eq!(s1.ok("kv revert a"), "Reverted: a");
    s1.ok("operator journal -keep-values");
    s1.ok(&format!("snapshot restore {}", off.0));
    assert_eq!(s1.ok("operator journal"), excluding.1);
}

#[test]
fn another_clusters_snapshot_removes_no_excluded_prefix() {
    let Some(lab) = lab!() else { return };
    let [far, s1, c1] = [("far", 21), ("s1", 11), ("c1", 12)].map(|(n, ip)| Host::new(&lab, n, ip));
    let [foreign, own] = [(&far, "theirs"), (&s1, "ours")].map(|(host, name)| {
        let mut server = host.set_up("init");
        host.ok(&format!("operator journal -exclude={name}/"));
        let file = lab.path(name).display().to_string();
        host.ok(&format!("snapshot save {file}"));
        server.kill();
        file
    });
    std::fs::remove_dir_all(&s1.dir).unwrap();
    let _server = s1.set_up(&format!("init -restore={own}"));
    s1.ok(&format!("snapshot restore {own}"));
    let _client = c1.set_up(&s1.invite(""));
    s1.ok(&format!("snapshot restore {foreign}"));
    let settings = s1.ok("operator journal");
    assert!(settings.contains("ours/") && settings.contains("theirs/"), "{settings}");
}

#[test]
fn an_undo_warns_of_the_outage_that_it_would_cause() {
    let Some(lab) = lab!() else { return };
    let agent = start(&lab);
    let warnings = |id: &Value| run(&agent, &format!("history -undo={id} -dry-run")).stderr;
    ok(&agent, "intention create shop db");
    let allowed = last_id(&agent);
    assert_eq!(warnings(&allowed), "");
    let counts = r#"[{"source":"shop","destination":"db","is_incoming":true,"connections":1}]"#;
    assert_eq!(ask(&agent, MANAGEMENT, "POST", "/v1/quorate/proxy/counts", counts).0, 200);
    eventually("it is in use", SOON, || warnings(&allowed).contains("days: shop => db"));
    ok(&agent, "intention delete shop db");
    assert_eq!(warnings(&last_id(&agent)), "");

    ok(&agent, "acl role create -name=ops -service-identity=web");
    let created = last_id(&agent);
    ok(&agent, "acl policy create -name=admin -rules=acl=\"read\"");
    ok(&agent, "acl policy update -name=admin -rules=acl=\"write\"");
    let widened = last_id(&agent);
    let role = send(&agent, MANAGEMENT, "GET", "/v1/acl/role/name/ops", "");
    ok(&agent, &format!("acl role update -id={} -policy-name=admin", role["ID"].as_str().unwrap()));
    let linked = last_id(&agent);
    let made = send(&agent, MANAGEMENT, "PUT", "/v1/acl/token", r#"{"Roles":[{"Name":"ops"}]}"#);
    for id in [widened, linked] {
        let path = format!("{JOURNAL}/undo/{id}?dry-run");
        let report = send(&agent, made["SecretID"].as_str().unwrap(), "PUT", &path, "");
        assert!(report["Warnings"].to_string().contains("loses acl:write"), "{report}");
    }
    assert!(warnings(&created).contains("lose the permissions of this role"));
}
