//! Tests that commands warn before they cause an outage, and only then.

use std::{path::Path, time::Duration};

use serde_json::json;

use crate::{
    acl::tokens::{MANAGEMENT, ask, token},
    enrollment::joining::Host,
    support::{Agent, Process, binary, eventually, lab, quorate, require, until},
};

const SOON: Duration = Duration::from_secs(60);

/// Runs a command that must succeed, and returns its standard error.
fn run(agent: &Agent, line: &str) -> String {
    let mut words = Vec::from_iter(line.split(' '));
    // `kv put` takes no flags after its key.
    let place = if words[0] == "kv" { 2 } else { words.len() };
    let address = format!("-http-addr={}", agent.http());
    words.insert(place, &address);
    let done = quorate(&words);
    assert_eq!(done.code, Some(0), "{line}: {}", done.stderr);
    done.stderr
}

/// Runs `setup` and `line` until the latter warns. On a busy machine, a check can time out.
fn warns(agent: &Agent, setup: &[&str], line: &str, part: &str) {
    until(line, SOON, || {
        setup.iter().for_each(|line| drop(run(agent, line)));
        let said = run(agent, line);
        if said.starts_with("Warning: ") && said.contains(part) { Ok(()) } else { Err(said) }
    });
}

#[test]
fn changes_of_services_intentions_and_keys_warn_if_they_do_harm() {
    let Some(lab) = lab!() else { return };
    let one = &lab.agent("one", "127.0.0.11").server().start();
    warns(one, &["kv put a 1"], "kv delete -recurse", "all keys");
    let register = "services register -name=db -id=db-1";
    for harmless in [
        "kv delete -recurse",
        register,
        "services deregister -id=db-1",
        register,
        "services register -name=db -id=db-2",
        "maint -enable -service=db-2",
        "intention create -deny * *",
        "intention create web db",
    ] {
        assert_eq!(run(one, harmless), "", "{harmless}");
    }
    warns(one, &["maint -disable"], "maint -enable", "last healthy instance: db.");
    warns(one, &["maint -disable"], "services deregister -id=db", "use -id=db-1");
    let counts =
        r#"[{"source": "web", "destination": "db", "is_incoming": true, "connections": 1}]"#;
    assert_eq!(ask(one, "", "POST", "/v1/quorate/proxy/counts", counts).0, 200);
    warns(one, &[register], "services deregister -id=db-1", "last healthy instance: db.");
    let entry =
        r#"Kind = "service-intentions" Name = "db" Sources { Name = "api" Action = "allow" }"#;
    let write = |text: &str| format!("config write {}", lab.write("entry.hcl", text).display());
    assert_eq!(run(one, &write(&entry.replace("api", "web"))), "");
    for line in [
        "intention delete web db",
        "intention create -deny -replace web db",
        "config delete -kind=service-intentions -name=db",
        &write(entry),
    ] {
        warns(one, &["intention create -replace web db"], line, "web => db");
    }
    let file = lab.path("saved.snap");
    let save = format!("snapshot save {}", file.display());
    warns(one, &["kv put a 1", &save], &save.replacen("save", "restore", 1), "has keys");
}

#[test]
fn the_end_of_one_maintenance_names_the_other() {
    let Some(lab) = lab!() else { return };
    let one = &lab.agent("one", "127.0.0.11").server().start();
    run(one, "services register -name=db");
    run(one, "maint -enable -service=db");
    eventually("the service", SOON, || run(one, "maint -disable").contains("\"db\" stays"));
    run(one, "maint -enable");
    eventually("the node", SOON, || run(one, "maint -disable -service=db").contains("node stays"));
    assert_eq!(run(one, "maint -disable"), "");
}

#[test]
fn a_restore_warns_unless_the_cluster_is_unused() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let _agent = s1.set_up("init");
    let file = lab.path("new.snap");
    s1.ok(&format!("snapshot save {}", file.display()));
    let restore = || s1.run(&format!("snapshot restore {}", file.display())).stderr;
    assert_eq!(restore(), "");
    for (change, part) in [
        ("intention create -replace web db", "has intentions"),
        ("acl token create -service-identity=web", "has ACL tokens"),
    ] {
        eventually(part, SOON, || {
            s1.ok(change);
            restore().contains(part)
        });
    }
}

#[test]
fn changes_of_acls_warn_who_loses_access() {
    let Some(lab) = lab!() else { return };
    let tokens = format!("tokens {{ initial_management = \"{MANAGEMENT}\" }}");
    let acl = format!("-hcl=acl {{ enabled = true default_policy = \"deny\" {tokens} }}");
    let spec = lab.agent("one", "127.0.0.11").server().arg(acl);
    let one = &spec.arg("-hcl=service { name = \"db\" }").start();
    let rules = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }"#;
    let (reader, _) = token(one, "reader", rules);
    let (admin, _) = token(one, "admin", r#"acl = "write""#);
    let acl = |command: &str, rest: &str| format!("acl {command} -token={MANAGEMENT} {rest}");
    let set_dns = acl("set-agent-token", &format!("dns {reader}"));
    assert_eq!(run(one, &set_dns), "");
    assert_eq!(run(one, &acl("policy update", "-name=reader -description=dns")), "");
    warns(one, &[&set_dns], &acl("set-agent-token", "dns mistyped"), "services: db.");
    let limit = |to: &str| acl("policy update", &format!("-name=reader -valid-datacenter={to}"));
    warns(one, &[&set_dns, &limit("dc1")], &limit("dc2"), "services: db.");
    run(one, &limit("dc1"));
    let create = acl("role create", "-name=team -policy-name=reader");
    let link = acl("token create", "-role-name=team");
    warns(one, &[&create, &link], &acl("role delete", "-name=team"), "of this role");

    let own = ask(one, &admin, "GET", "/v1/acl/token/self", "").1;
    let own: serde_json::Value = serde_json::from_str(&own).unwrap();
    let relink = |name: &str| {
        let record = json!({"Policies": [{"Name": name}]});
        json!({"Action": "acl", "Kind": "token", "ID": own["AccessorID"], "Record": record})
    };
    let deletion = json!({"Action": "acl", "Kind": "policy", "ID": own["Policies"][0]["ID"]});
    for (secret, change, part) in [
        (&admin, relink("reader"), "Your own token"),
        (&admin, relink("global-management"), "[]"),
        (&admin, deletion.clone(), "Your own token"),
        (&reader, deletion, "[]"),
        (&reader, json!({"Action": "maintenance"}), "db"),
        (&admin, json!({"Action": "maintenance"}), "[]"),
    ] {
        let (_, said) = ask(one, secret, "POST", "/v1/quorate/impact", &change.to_string());
        assert!(said.contains(part), "{change}: {said}");
    }
}

#[test]
fn a_warning_hides_a_denied_service_with_capitals_in_its_name() {
    let Some(lab) = lab!() else { return };
    let config = format!(
        r#"-hcl=acl {{ enabled = true, default_policy = "deny"
            tokens {{ initial_management = "{MANAGEMENT}" }} }}
        services = [{{ name = "Web", port = 7000 }}, {{ name = "Vault", port = 7001 }}]"#
    );
    let one = &lab.agent("one", "127.0.0.11").server().arg(config).start();
    let rules = r#"node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }
        service "Vault" { policy = "deny" }"#;
    let (reader, _) = token(one, "reader", rules);
    let change = r#"{"Action": "maintenance"}"#;
    let warning = |secret: &str| ask(one, secret, "POST", "/v1/quorate/impact", change).1;
    eventually("the service is named", SOON, || warning(MANAGEMENT).contains("vault"));
    eventually("the other one is named", SOON, || warning(&reader).contains("web"));
    assert!(!warning(&reader).contains("vault"));
}

#[test]
fn servers_are_kept_from_ending_or_replacing_their_cluster() {
    let Some(lab) = lab!() else { return };
    let specs = [11, 12, 13].map(|n| {
        let spec = lab.agent(&format!("n{n}"), &format!("127.0.0.{n}"));
        spec.arg("-server").arg("-bootstrap-expect=3")
    });
    let [mut one, two, mut three] = specs.each_ref().map(|spec| spec.start());
    let join = |one: &Agent| {
        run(one, "join 127.0.0.12 127.0.0.13");
        let peers = || one.run(&["operator", "raft", "list-peers"]).stdout;
        eventually("three vote", SOON, || peers().matches("true").count() == 3);
    };
    join(&one);
    assert_eq!(run(&one, "leave"), "");
    one.kill();
    let one = specs[0].start();
    let advice = one.run(&["doctor"]).stdout;
    assert!(advice.contains("left-cluster") && !advice.contains("raft recover"), "{advice}");
    let refused = one.run(&["operator", "raft", "recover", "-yes"]);
    assert!(refused.code == Some(1) && refused.stderr.contains("still runs"), "{}", refused.stderr);
    join(&one);
    three.kill();
    eventually("a leave would end the quorum", SOON, || {
        ask(&two, "", "POST", "/v1/quorate/impact", r#"{"Action": "leave"}"#)
            .1
            .contains("no quorum")
    });
}

#[test]
#[ignore = "needs script"]
fn a_terminal_is_asked() {
    let Some(lab) = lab!() else { return };
    require(&["script"]);
    let one = &lab.agent("one", "127.0.0.11").server().start();
    for (flag, answer, status) in [("", "no", 200), ("", "yes", 404), ("-yes", "no", 404)] {
        let program = binary::path().display();
        let delete = format!("{program} kv delete -http-addr={} -recurse {flag}", one.http());
        let line = format!("echo {answer} | script -qec '{delete}' /dev/null");
        let (said, _) = until("it warns", SOON, || {
            run(one, "kv put a 1");
            let said = Process::start(Path::new("sh"), &["-c", &line]).finish(SOON).stdout;
            if said.contains("Warning: ") { Ok(said) } else { Err(said) }
        });
        assert_eq!(said.contains("Type 'yes'"), flag.is_empty(), "{said}");
        assert_eq!(one.get("/v1/kv/a").status, status, "{said}");
    }
}
