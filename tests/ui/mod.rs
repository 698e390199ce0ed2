//! Tests of the web interface in a real browser, as a user sees it.

mod dry_run;
mod readme_picture;
mod scenarios;

use std::time::Duration;

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use crate::{
    mesh::intentions::report,
    support::{Agent, Browser, http, lab, until},
};

const SOON: Duration = Duration::from_secs(60);
/// An XSS payload, which runs a script if the page fails to escape it.
const MARKUP: &str = "<img src=x onerror=alert(1)>";
/// Like [`MARKUP`], but without spaces, which node names cannot contain.
const NODE: &str = "<img/src/onerror=alert(1)>";
/// Upper limit on the number of DOM elements in the page, however large the cluster is.
const ELEMENTS: u64 = 3000;

fn send(agent: &Agent, path: &str, body: &str) {
    let reply = http::request_with(agent.http(), "PUT", path, body.as_bytes()).expect("a reply");
    assert_eq!(reply.status, 200, "{path}: {}", reply.body);
}

/// Registers the instance `id` of `service`, with a passing TTL check whose ID is also `id`.
fn register(agent: &Agent, service: &str, id: &str) {
    let check = json!({"CheckID": id, "Name": "HTTP", "TTL": "1h", "Status": "passing"});
    let service = json!({"Name": service, "ID": id, "Port": 80, "Check": check});
    send(agent, "/v1/agent/service/register", &service.to_string());
}

/// Opens the agent's web UI at the route `view`, such as `services/web`.
fn open(browser: &mut Browser, agent: &Agent, view: &str) {
    browser.open(&format!("http://{}/ui/#/{view}", agent.http()));
}

/// Waits until the agent records changes in its history, which omits the state at startup.
fn takes_notes(agent: &Agent) {
    until("it takes notes", SOON, || {
        send(agent, "/v1/event/fire/start", "");
        let all = agent.get("/v1/quorate/history").body;
        if all.contains("start") { Ok(()) } else { Err(all) }
    });
}

/// Asserts that the page has sent requests only to this agent, and that no script has failed.
fn is_clean(browser: &Browser, agent: &Agent) {
    let own = |path| format!("http://{}/{path}/", agent.http());
    let page = own("ui");
    let api = own("v1");
    assert!(browser.requests.iter().any(|url| url.starts_with(&api)));
    let other = browser.requests.iter().find(|u| !u.starts_with(&page) && !u.starts_with(&api));
    assert_eq!(other, None);
    assert_eq!(browser.errors, [""; 0]);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_says_why_an_instance_is_not_in_dns() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    let two = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").start();
    register(&one, "web", "web-1");
    register(&two, "web", "web-2");
    open(&mut browser, &one, "");
    browser.shows(&["All nodes and instances are healthy.", "2 alive", "leader"]);
    takes_notes(&one);
    open(&mut browser, &one, "nodes");
    browser.shows(&["one", "127.0.0.10", "two", "127.0.0.11", "server"]);
    open(&mut browser, &one, "services/web");
    browser.shows(&["web-1", "web-2", "In DNS"]);
    assert!(!browser.text().contains("Not in DNS"));

    browser.value("window.isSamePage = true");
    let output = r#"{"Status": "critical", "Output": "503 Service Unavailable"}"#;
    send(&two, "/v1/agent/check/update/web-2", output);
    browser.shows(&["Not in DNS", "Health check “HTTP” is critical", "503 Service Unavailable"]);
    let in_dns = one.dig("web.service.consul.", RecordType::A).answers();
    assert!(in_dns.len() == 1 && in_dns[0].ends_with("127.0.0.10"), "{in_dns:?}");
    // Wait, because the history drops a change that is undone within a second.
    std::thread::sleep(Duration::from_millis(1100));
    send(&two, "/v1/agent/check/pass/web-2", "");
    send(&one, "/v1/agent/service/maintenance/web-1?enable=true&reason=new+disk", "");
    browser.shows(&["In maintenance mode", "new disk"]);
    open(&mut browser, &one, "events");
    browser.shows(&[
        "web (web-2) on two: check 'web-2' is passing",
        "web (web-1) on one is under maintenance: new disk",
    ]);
    send(&two, "/v1/event/fire/deploy", "version 2");
    browser.shows(&["deploy", "version 2"]);
    send(&two, "/v1/agent/service/deregister/web-2", "");
    open(&mut browser, &one, "services/web");
    browser.shows(&["1 instance", "web (web-2) was removed from two"]);
    assert_eq!(browser.value("window.isSamePage"), true);
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_who_talks_to_whom() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    for name in ["db", "api", "web", "cron", "backup"] {
        register(&one, name, name);
    }
    until("a rule is written", SOON, || {
        let out = one.run(&["intention", "create", "-deny", "-replace", "cron", "db"]);
        if out.code == Some(0) { Ok(()) } else { Err(out.stderr) }
    });
    open(&mut browser, &one, "services/db");
    browser.shows(&["1 instance", "Intentions: cron may not connect to db"]);
    assert!(!browser.text().contains("Downstreams"));
    let allowed = [("api", "db"), ("web", "api"), ("one.node", "db"), ("db", "backup")];
    report(&one, "", &allowed.map(|(source, destination)| (source, destination, "connections")));
    report(&one, "", &[("cron", "db", "refused")]);
    browser.shows(&[
        "Downstreams of db",
        "programs on",
        "denied in the last 24 hours",
        "Because of rule cron => db (deny)",
        "Upstreams of db",
        "backup",
    ]);
    assert!(!browser.text().contains("Dependents"));
    send(&one, "/v1/agent/check/fail/db", "");
    browser.shows(&["Dependents of db (3)", "through api"]);
    browser.tab_to("web");
    browser.press(&["Enter"]);
    browser.shows(&["Upstreams of web", "No inbound connections observed."]);
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn everything_can_be_done_with_the_keyboard() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    register(&one, "web", "web-1");
    open(&mut browser, &one, "");
    browser.shows(&["leader", "2 healthy"]);
    // Search, and follow a result.
    browser.press(&["/"]);
    browser.write("we");
    browser.shows(&["Search: we", "Services (1)", "Instances (1)"]);
    browser.press(&["b", "Enter"]);
    browser.shows(&["Search: web"]);
    browser.tab_to("web");
    browser.press(&["Enter"]);
    browser.shows(&["1 instance", "Health checks (2)"]);

    open(&mut browser, &one, "keys/");
    browser.shows(&["There are no keys here yet."]);
    browser.tab_to("Create a key");
    browser.press(&["Enter"]);
    browser.tab_to("Key");
    browser.write("app/größe");
    browser.tab_to("Value");
    browser.write("1");
    browser.tab_to("Create");
    browser.press(&["Enter"]);
    let path = "/v1/kv/app/gr%C3%B6%C3%9Fe?raw";
    browser.shows(&["app/größe", "Value (1 byte)"]);
    one.says(path, "1", SOON);
    browser.tab_to("Value (1 byte)");
    browser.write("2");
    browser.tab_to("Save");
    browser.press(&["Enter"]);
    browser.shows(&["Saved.", "Value (2 bytes)"]);
    let value = browser.value("document.getElementById('value').value");
    assert_eq!(Value::from(one.get(path).body), value);
    browser.tab_to("Delete");
    browser.press(&["Enter"]);
    browser.shows(&["There are no keys here yet."]);
    assert_eq!(one.get(path).status, 404);
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn text_that_is_not_saved_stays_whatever_others_do_to_the_key() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    let path = "/v1/kv/app/a?raw";
    until("the server accepts keys", SOON, || {
        let put = http::request_with(one.http(), "PUT", path, b"old");
        put.ok().filter(|r| r.status == 200).map(drop).ok_or_else(|| one.tail())
    });
    let typed = |browser: &mut Browser| browser.value("document.getElementById('value').value");
    open(&mut browser, &one, "keys/app/a");
    browser.shows(&["Value (3 bytes)"]);
    browser.tab_to("Value (3 bytes)");
    browser.write("mine");
    browser.shows(&["not saved yet"]);
    let mine = typed(&mut browser);
    assert!(mine.as_str().is_some_and(|text| text.contains("mine")), "{mine}");

    send(&one, "/v1/kv/app/a", "theirs");
    browser.shows(&[
        "Somebody else has changed this key. It is now (6 bytes):",
        "theirs",
        "Overwrite",
    ]);
    open(&mut browser, &one, "nodes");
    browser.shows(&["127.0.0.10"]);
    open(&mut browser, &one, "keys/app/a");
    browser.shows(&["theirs", "Overwrite"]);
    assert_eq!(typed(&mut browser), mine);
    http::request_with(one.http(), "DELETE", path, b"").unwrap();
    browser.shows(&["Somebody else has deleted this key."]);
    assert_eq!(typed(&mut browser), mine);
    browser.tab_to("Save");
    browser.press(&["Enter"]);
    browser.shows(&["Saved.", "Value (7 bytes)"]);
    assert_eq!(mine, one.get(path).body);

    // While the editor has no unsaved changes, it follows writes by other clients.
    send(&one, "/v1/kv/app/a", "new");
    browser.shows(&["Value (3 bytes)"]);
    assert_eq!(typed(&mut browser), "new");
    assert!(!browser.text().contains("Saved."));
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn values_that_are_not_text_are_shown_and_replaced() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    until("the server accepts keys", SOON, || {
        let put = http::request_with(one.http(), "PUT", "/v1/kv/logo", b"\xffP\0\n");
        put.ok().filter(|r| r.status == 200).map(drop).ok_or_else(|| one.tail())
    });
    open(&mut browser, &one, "keys/logo");
    browser.shows(&["not text (4 bytes)", "ff 50 00 0a", ".P..", "Download"]);
    browser.choose("document.getElementById('file')", &lab.write("new.txt", "a text"));
    browser.tab_to("Save");
    browser.press(&["Enter"]);
    browser.shows(&["Saved.", "Value (6 bytes)"]);
    assert_eq!(one.get("/v1/kv/logo?raw").body, "a text");
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn text_from_members_is_never_markup() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    let check = json!({"CheckID": MARKUP, "Name": MARKUP, "Output": MARKUP, "Notes": MARKUP,
        "Status": "critical", "ServiceID": MARKUP});
    let service = json!({"Service": MARKUP, "ID": MARKUP, "Tags": [MARKUP, "a,b"]});
    let node = json!({"Node": NODE, "Address": "10.0.0.9", "NodeMeta": {"rack": MARKUP},
        "Service": service, "Check": check});
    send(&one, "/v1/catalog/register", &node.to_string());
    let name = "%3Cimg%20src=x%20onerror=alert(1)%3E";
    until("the server accepts keys", SOON, || {
        let put = http::request_with(one.http(), "PUT", &format!("/v1/kv/{name}"), b"1");
        put.ok().filter(|r| r.status == 200).map(drop).ok_or_else(|| one.tail())
    });
    takes_notes(&one);
    send(&one, &format!("/v1/event/fire/{name}"), MARKUP);
    let views = [
        ("", MARKUP),
        ("services", MARKUP),
        (&format!("services/{name}"), "a,b"),
        ("nodes", NODE),
        ("nodes/%3Cimg%2Fsrc%2Fonerror=alert(1)%3E", NODE),
        ("checks", MARKUP),
        ("keys/", MARKUP),
        (&format!("keys/{name}"), MARKUP),
        ("events", MARKUP),
        ("search/img", MARKUP),
    ];
    for (view, text) in views {
        open(&mut browser, &one, view);
        browser.shows(&[text]);
        let made = browser.value("document.querySelectorAll('img, [onerror]').length");
        assert_eq!(made, 0, "#/{view}");
    }
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_works_without_servers() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let mut one = lab.agent("one", "127.0.0.10").server().start();
    let spec = lab.agent("two", "127.0.0.11").arg("-retry-join=127.0.0.10").arg("-ui");
    let mut two = spec.start();
    open(&mut browser, &two, "");
    browser.shows(&["leader", "2 alive"]);
    one.kill();
    let state = "No other agent answers, and the KV store is read-only.";
    browser.shows(&[state, "1 failed", "The node has failed"]);
    register(&two, "web", "web-1");
    open(&mut browser, &two, "services");
    // The overview, which is shown until the list has loaded, has the last two texts as well.
    browser.shows(&["2 services with", "web", "1 passing"]);
    // The page must also survive a restart of the agent that serves it.
    two.kill();
    browser.shows(&["No answer since", "1 passing"]);
    let two = spec.start();
    register(&two, "db", "db-1");
    browser.shows(&["db", "3 services", state]);
    assert!(!browser.text().contains("No answer"));
    is_clean(&browser, &two);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_other_datacenters() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    let two = lab.agent("two", "127.0.0.11").server().arg("-datacenter=dc2").start();
    register(&two, "far", "far-1");
    let joined = one.run(&["join", "-wan", "127.0.0.11"]);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    open(&mut browser, &one, "services");
    browser.shows(&["from one", "dc1", "dc2"]);
    assert!(!browser.text().contains("far"));
    // Choosing a datacenter reloads the page. `setTimeout` delays the reload until `browser.value`
    // has got its result.
    let choose = "const all = document.getElementById('datacenter'); all.value = 'dc2'; \
                  setTimeout(() => all.dispatchEvent(new Event('change')), 50) && 0";
    browser.value(choose);
    browser.shows(&["far", "from one"]);
    // Bookmarked URLs of Consul's UI work, too.
    browser.open(&format!("http://{}/ui/dc2/nodes", one.http()));
    browser.shows(&["two", "server", "127.0.0.11"]);
    browser.open(&format!("http://{}/ui/dc1/nodes", one.http()));
    browser.shows(&["one", "server", "127.0.0.10"]);
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_what_was_down_and_why() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    takes_notes(&one);
    // Wait, because the history does not order changes within one second.
    std::thread::sleep(Duration::from_millis(1100));
    send(&one, "/v1/event/fire/deploy", "v2");
    register(&one, "web", "web-1");
    register(&one, "db", "db-1");
    std::thread::sleep(Duration::from_millis(1100));
    send(&one, "/v1/agent/check/fail/web-1?note=disk%20full", "");
    std::thread::sleep(Duration::from_millis(1100));
    open(&mut browser, &one, "");
    browser.shows(&["The last hour", "deploy: v2", "web", "not in DNS for"]);
    // The first page explains the outage, because somebody on call looks there first.
    let outage = ["its only instance is not in DNS", "Disk full", "before that: deploy: v2"];
    browser.shows(&outage);
    let button = "[...document.querySelectorAll('[data-do=copy]')].map(b => b.dataset.text)";
    assert_eq!(browser.value(button), json!(["web.service.consul"]));
    let shown = one.run(&["why"]).stdout;
    assert!(shown.starts_with("web: its only instance is not in DNS for "), "{shown}");
    assert!(shown.contains("): disk full\n"), "{shown}");
    assert!(shown.ends_with(" before that: deploy: v2\n"), "{shown}");
    let at = "[...document.querySelectorAll('.axis time')].map(t => t.offsetLeft)";
    let at = browser.value(at);
    let at: Vec<_> = at.as_array().unwrap().iter().map(|x| x.as_i64().unwrap()).collect();
    assert!(at.len() > 1 && at.is_sorted_by(|a, b| a < b), "{at:?}");
    open(&mut browser, &one, "timeline/15m");
    browser.shows(&["Health in the last 15 minutes", "not in DNS for", "Click a moment"]);
    // Click near the right end of the timeline, which is the latest moment.
    let click = "(() => { const band = document.querySelector('[data-service=web] svg'); \
                 const box = band.getBoundingClientRect(); \
                 band.dispatchEvent(new MouseEvent('click', \
                 { bubbles: true, clientX: box.right - 1, clientY: box.top + 5 })); })()";
    browser.value(click);
    browser.shows(&["web at ", "web-1", "Not in DNS", "disk full"]);
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_asks_before_it_breaks_a_value() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    until("there is a leader", SOON, || {
        let body = br#"{"Name": "worker"}"#;
        let reply = http::request_with(one.http(), "PUT", "/v1/session/create", body).unwrap();
        let id = reply.json()["ID"].as_str().map(str::to_owned).ok_or(reply.body)?;
        let path = format!("/v1/kv/app/config?acquire={id}");
        let reply = http::request_with(one.http(), "PUT", &path, br#"{"a": 1}"#).unwrap();
        if reply.body == "true" { Ok(()) } else { Err(reply.body) }
    });
    open(&mut browser, &one, "keys/app/config");
    browser.shows(&["Locked by “worker” on one"]);
    browser.value("window.confirm = text => { window.asked = text; return false; }; 0");
    let save = "(() => { const area = document.getElementById('value'); area.value = '{\"a\":'; \
                area.dispatchEvent(new Event('input', { bubbles: true })); \
                area.form.requestSubmit(); return window.asked; })()";
    let asked = browser.value(save);
    assert!(asked.as_str().unwrap().contains("locked by “worker” on one"), "{asked}");
    // Another client deletes the key and writes it again, without a lock.
    let path = "/v1/kv/app/config";
    http::request_with(one.http(), "DELETE", path, b"").unwrap();
    http::request_with(one.http(), "PUT", path, br#"{"a": 1}"#).unwrap();
    browser.shows(&["Somebody else has changed this key"]);
    browser.value(save);
    until("it asks about the syntax", SOON, || {
        let asked = browser.value("window.asked").to_string();
        if asked.contains("Not valid JSON: line 1") { Ok(()) } else { Err(asked) }
    });
    assert_eq!(one.get("/v1/kv/app/config?raw").body, r#"{"a": 1}"#);
    open(&mut browser, &one, "search/CONF%20app");
    browser.shows(&["KV keys (1)", "app/config"]);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_who_is_unusually_far() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").start();
    for n in 1..=4 {
        let node = format!("db-{n}");
        let address = format!("10.0.0.{n}");
        let body = json!({"Node": node, "Address": address, "NodeMeta": {"zone": "east"}});
        send(&one, "/v1/catalog/register", &body.to_string());
        let place = if n == 4 { 0.05 } else { f64::from(n) / 10_000.0 };
        let place = json!([place, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]);
        let coord = json!({"Vec": place, "Error": 0.1, "Adjustment": 0.0, "Height": 0.0001});
        let body = json!({"Node": node, "Coord": coord});
        send(&one, "/v1/coordinate/update", &body.to_string());
    }
    open(&mut browser, &one, "distances");
    browser.shows(&["Unusually far", "db-4", "50 ms from the others in east", "Zone by zone"]);
    is_clean(&browser, &one);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_takes_a_token() {
    const SECRET: &str = "11111111-2222-4333-8444-555555555555";
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let acl = format!("enabled = true tokens {{ initial_management = \"{SECRET}\" }}");
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui");
    let one = one.arg(format!("-hcl=acl {{ {acl} }}")).start();
    until("a permission is asked for, but not used", SOON, || {
        let body = br#"[{"Resource": "key", "Access": "write", "Name": "unused"}]"#;
        let reply = http::request_with(one.http(), "POST", "/v1/quorate/permissions", body);
        let answer = reply.expect("a reply").body;
        if answer.trim() == "[true]" { Ok(()) } else { Err(answer) }
    });
    open(&mut browser, &one, "");
    browser.shows(&["leader", "Log in"]);
    open(&mut browser, &one, "access");
    browser.shows(&["This agent enforces ACLs", "acl:read", "Log in with an ACL token"]);
    // The page has read nodes without a token, so a policy is suggested for the anonymous token.
    let path = format!("/v1/acl/suggestions?token={SECRET}");
    until("a policy is suggested", SOON, || {
        let found = one.get(&path).body;
        if found.contains("node") { Ok(()) } else { Err(found) }
    });
    assert!(!one.get(&path).body.contains("unused"));
    // Logging in reloads the page. `setTimeout` delays the reload until `browser.value` has got its
    // result.
    let enter = format!(
        "document.getElementById('token').value = '{SECRET}'; \
         setTimeout(() => document.getElementById('access').requestSubmit(), 50) && 0"
    );
    browser.value(&enter);
    browser.shows(&["anonymous token", "node"]);
    assert!(!browser.text().contains(SECRET));
}

/// Consul's UI needs only read access to nodes and services, so such tokens must work here too.
#[test]
#[ignore = "needs Chromium"]
fn a_token_for_nodes_and_services_is_enough_for_the_page() {
    const SECRET: &str = "11111111-2222-4333-8444-555555555555";
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let acl = format!("tokens {{ initial_management = \"{SECRET}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true, default_policy = \"deny\", {acl} }}");
    let one = lab.agent("one", "127.0.0.10").server().arg("-ui").arg(acl).start();
    open(&mut browser, &one, "");
    browser.shows(&["Log in to quorate", "This cluster is protected by ACLs."]);
    let rules = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;
    let create = |path: &str, body: &Value| {
        let path = format!("{path}?token={SECRET}");
        let body = body.to_string();
        http::request_with(one.http(), "PUT", &path, body.as_bytes()).expect("a reply")
    };
    until("a policy", SOON, || {
        let reply = create("/v1/acl/policy", &json!({"Name": "page", "Rules": rules}));
        if reply.status == 200 { Ok(()) } else { Err(reply.body) }
    });
    let token = create("/v1/acl/token", &json!({"Policies": [{"Name": "page"}]})).json();
    browser.value(&format!(
        "document.getElementById('token').value = {}; \
         setTimeout(() => document.getElementById('access').requestSubmit(), 50) && 0",
        token["SecretID"]
    ));
    browser.shows(&["All nodes and instances are healthy.", "1 alive", "dc1"]);
    is_clean(&browser, &one);
}

/// The web UI has to work without the summaries from `/v1/internal/ui/catalog`, because agents of
/// version 0.5 lack that endpoint.
#[test]
#[ignore = "needs Chromium"]
fn without_its_route_the_page_counts_a_thousand_nodes_itself() {
    let Some(lab) = lab!() else { return };
    let mut browser = Browser::start();
    let block = r#"-hcl=http_config { block_endpoints = ["/v1/internal"] }"#;
    let one = lab.agent("one", "127.0.0.10").arg("-ui").arg(block).start();
    for n in 0..10 {
        register(&one, &format!("service-{n}"), &format!("id-{n}"));
    }
    send(&one, "/v1/agent/check/fail/id-7", "");
    // Mock a cluster of 1,000 nodes, by repeating the real responses for the single node.
    for path in
        ["/v1/health/state/any", "/v1/catalog/nodes", "/v1/agent/members", "/v1/prometheus/sd"]
    {
        let real = one.get(path).body;
        let entries = real.trim().trim_start_matches('[').trim_end_matches(']');
        let of = |n| entries.replace("\"one\"", &format!("\"node-{n}\""));
        let all: Vec<String> = (0..1000).map(of).collect();
        browser.invent(path, format!("[{}]", all.join(",")));
    }
    open(&mut browser, &one, "");
    browser.shows(&["1,000 alive", "1,000 critical", "10,000 passing"]);
    let views = [
        ("services", "10 services with 10,000 instances"),
        ("services/service-3", "1,000 instances"),
        ("nodes", "1,000 nodes"),
        ("nodes/node-999", "service-9 (id-9)"),
        ("checks", "11,000 health checks"),
        ("history", "Health in the last hour"),
        ("search/id", "Instances (10,000)"),
    ];
    for (view, text) in views {
        open(&mut browser, &one, view);
        browser.shows(&[text]);
        let elements = browser.value("document.querySelectorAll('*').length");
        assert!(elements.as_u64() < Some(ELEMENTS), "#/{view} has {elements} elements");
    }
    open(&mut browser, &one, "nodes");
    browser.tab_to("Show 100 more of 950");
    browser.press(&["Enter"]);
    browser.shows(&["node-149", "Show 100 more of 850"]);
    is_clean(&browser, &one);
}
