//! `hosts -enforce`: what it shows first, and what it changes for hosts.

use std::fs;

use crate::{
    enrollment::{
        hosts::{SOON, secret, token},
        joining::Host,
    },
    support::{eventually, http, lab},
};

#[test]
fn the_switch_names_the_refused_hosts_first_and_outlasts_a_restore() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init -enforce=false");
    let client = c1.set_up(&s1.invite(""));
    eventually("both have credentials", SOON, || {
        s1.run("hosts -enforce").stdout.contains("All members are ready")
    });
    c1.fails("hosts -enforce=false", "403");
    let blind = token(&lab, &s1, "blind", r#"operator = "read" acl = "write""#);
    s1.fails(&format!("hosts -enforce -yes -token={blind}"), "may read all nodes");
    let own = c1.ok("acl token read -self");
    s1.ok(&format!("acl token delete -id={}", own.split_whitespace().nth(1).unwrap()));
    let snapshot = lab.path("backup.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    let asked = s1.run("hosts -enforce");
    assert!(asked.stdout.contains("c1    *        its host token is deleted"), "{asked:?}");
    assert!(asked.stderr.contains("add -yes"), "{asked:?}");

    let management = secret(&s1, "management");
    let leaf = |name| {
        let path = format!("/v1/agent/connect/ca/leaf/{name}?token={management}");
        http::request_with(client.http(), "GET", &path, b"")
    };
    let has_leaf = |name| leaf(name).is_ok_and(|reply| reply.status == 200);
    assert!(s1.ok("hosts -enforce -yes").contains("policies are enforced"));
    let refused = leaf("a").unwrap();
    assert!(refused.body.contains("no valid host token"), "{refused:?}");
    s1.ok(&format!("snapshot restore {snapshot}"));
    assert!(s1.ok("hosts -enforce").contains("enforced already"));
    s1.ok("hosts -enforce=false");
    eventually("it gets certificates again", SOON, || has_leaf("b"));

    s1.ok("hosts -enforce -yes");
    c1.ok(&s1.invite(""));
    eventually("join has repaired it", SOON, || has_leaf("c"));
    let keys = || fs::read_to_string(c1.dir.join("data/serf/local.keyring")).unwrap();
    let old = keys();
    s1.ok("keyring -rotate");
    eventually("it has only the new key", SOON, || {
        !keys().contains(old.split('"').nth(1).unwrap())
    });
}

#[test]
fn doctor_and_hosts_say_that_enforcement_is_off_without_failing() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let _server = s1.set_up("init -enforce=false");
    eventually("doctor reminds", SOON, || {
        s1.ok("doctor").contains("reminder hosts-not-enforced on s1")
    });
    let before = s1.run("hosts");
    assert!(before.code == Some(0) && before.stderr.contains("not enforced"), "{before:?}");
    s1.ok("hosts -enforce -yes");
    let after = s1.run("hosts");
    assert_eq!(after.stdout, before.stdout);
    assert_eq!(after.stderr, "");
    eventually("the reminder ends", SOON, || s1.ok("doctor").contains("Nothing found"));
}

#[test]
fn the_advice_for_a_client_that_was_configured_by_hand_is_to_join() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    c1.ok(&format!("{} {}", s1.invite(""), c1.flags()));
    let settings = fs::read_to_string(c1.file("cluster.hcl")).unwrap();
    let keys = ["encrypt", "ca_file", "verify", "auto_encrypt"];
    let copied = settings.lines().filter(|line| keys.iter().any(|key| line.starts_with(key)));
    let file = lab.write("by-hand.hcl", &Vec::from_iter(copied).join("\n"));
    let spec = lab.agent("c2", "127.0.0.13").arg("-retry-join=127.0.0.11");
    // The server refuses it, so it never receives the tokens that `start` waits for.
    let _client = spec.arg(format!("-config-file={}", file.display())).spawn();
    server.line("this cluster admits only enrolled hosts", SOON);
    eventually("doctor advises no eviction of an unknown name", SOON, || {
        s1.run("doctor").stdout.contains("'quorate keyring -rotate' if it has none")
    });
}
