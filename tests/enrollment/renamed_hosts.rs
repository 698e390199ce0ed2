//! Enrolled hosts that get another node name, or share one with an external node.

use std::fs;

use crate::{
    enrollment::hosts::{SOON, is_revoked, secret, token},
    enrollment::joining::Host,
    support::{eventually, http, lab, until},
};

#[test]
fn under_enforcement_a_new_name_counts_only_after_join() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    c1.set_up(&s1.invite("")).kill();
    // Acks are not signed. So an agent that returns before the server has missed it answers the
    // probes for its former name, which then never counts as failed.
    s1.sees("c1", "failed");
    let old = secret(&c1, "host");
    fs::write(c1.file("renamed.hcl"), r#"node_name = "c2""#).unwrap();
    let client = c1.start();
    client.line("gossip credential refused", SOON);
    assert!(!s1.ok("members").contains("\nc2 "));
    client.line("enforce host policies count it as failed", SOON);
    until("doctor names the cause", SOON, || {
        let said = s1.run("doctor").stdout;
        if said.contains("because its gossip is not signed") { Ok(()) } else { Err(said) }
    });
    assert!(c1.ok(&s1.invite("")).contains("This host was enrolled as c1."));
    s1.sees("c2", "alive");
    is_revoked(&s1, &old);
}

#[test]
fn pruning_a_host_that_was_renamed_without_join_revokes_its_token() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init -enforce=false");
    c1.set_up(&s1.invite("")).kill();
    fs::write(c1.file("renamed.hcl"), r#"node_name = "c2""#).unwrap();
    let _client = c1.start();
    s1.sees("c2", "alive");
    c1.ok("acl token read -self");
    c1.ok(&format!("leave -token={}", secret(&s1, "management")));
    s1.sees("c2", "left");
    s1.ok("force-leave -prune c2");
    is_revoked(&s1, &secret(&c1, "host"));
}

#[test]
fn the_eviction_of_a_renamed_copy_says_that_it_revokes_nothing() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init -enforce=false");
    c1.set_up(&s1.invite("")).kill();
    s1.sees("c1", "failed");
    // Without its data directory, the agent gets another node ID, as a copy of the settings would.
    fs::remove_dir_all(c1.dir.join("data")).unwrap();
    fs::write(c1.file("renamed.hcl"), r#"node_name = "c2""#).unwrap();
    let mut client = c1.start();
    s1.sees("c2", "alive");
    c1.ok("services register -name=web");
    s1.fails("force-leave -evict c2", "no token is revoked");
    client.kill();
    assert!(s1.ok("force-leave -evict c2").contains("if it was renamed or is a copy"));
    let evictor =
        token(&lab, &s1, "evict", r#"operator = "write" acl = "write" keyring = "write""#);
    let said = s1.ok(&format!("force-leave -evict -token={evictor} c1"));
    assert!(said.contains("revoked its tokens"), "{said}");
    is_revoked(&s1, &secret(&c1, "host"));
}

#[test]
fn an_evicted_host_that_runs_under_another_name_gets_no_new_gossip_key() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init -enforce=false");
    c1.ok(&format!("{} {}", s1.invite(""), c1.flags()));
    fs::write(c1.file("renamed.hcl"), r#"node_name = "c2""#).unwrap();
    let _client = c1.start();
    c1.ok("acl token read -self");
    s1.ok("force-leave -evict c1");
    let keys =
        |host: &Host<'_>| fs::read_to_string(host.dir.join("data/serf/local.keyring")).unwrap();
    assert!(!keys(&c1).contains(keys(&s1).split('"').nth(1).unwrap()));
}

#[test]
fn join_ends_the_tokens_of_a_former_name_and_keeps_added_policies() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init -enforce=false");
    c1.set_up(&s1.invite("")).kill();
    let id = |host: &Host<'_>| {
        host.ok("acl token read -self").split_whitespace().nth(1).map(String::from).unwrap()
    };
    fs::write(c1.file("renamed.hcl"), r#"node_name = "c2""#).unwrap();
    let _client = c1.start();
    let old = secret(&c1, "host");
    token(&lab, &s1, "keys", r#"key_prefix "" { policy = "write" }"#);
    s1.ok(&format!("acl token update -id={} -merge-policies -policy-name=keys", id(&c1)));
    eventually("it is listed", SOON, || s1.ok("hosts").contains("alive, no record"));
    assert!(c1.ok(&s1.invite("")).contains("This host was enrolled as c1."));
    is_revoked(&s1, &old);
    assert!(!s1.ok("hosts").contains("\nc1 "));
    c1.ok("kv put a 1");

    let deny = lab.write("deny", r#"node "c2" { policy = "deny" }"#);
    s1.ok(&format!("acl policy update -name=keys -rules=@{}", deny.display()));
    let why = "the policy keys denies the host c2 its node";
    c1.fails(&s1.invite(""), why);
    let old = secret(&c1, "host");
    c1.fails(&format!("{} -rotate", s1.invite("")), why);
    is_revoked(&s1, &old);
    s1.fails(&format!("acl token update -id={} -merge-policies -policy-name=keys", id(&c1)), why);
    eventually("doctor names it", SOON, || s1.run("doctor").stdout.contains("host-denied on c2"));

    // A management token without its policy counts as lost.
    let join = s1.invite("-server");
    let old = secret(&s1, "management");
    let reader = token(&lab, &s1, "reader", r#"operator = "read" acl = "read""#);
    s1.ok(&format!("acl token update -id={} -policy-name=keys", id(&s1)));
    assert!(s1.ok(&format!("hosts -token={reader}")).contains("no management token"));
    s1.ok(&join);
    assert_ne!(secret(&s1, "management"), old);
    s1.ok("invite -list");
}

#[test]
fn an_external_node_keeps_its_name_and_protects_no_enrolled_host() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let change = |verb: &str| {
        let path = format!("/v1/catalog/{verb}?token={}", secret(&s1, "management"));
        let reply = http::request_with(
            server.http(),
            "PUT",
            &path,
            br#"{"Node": "c1", "Address": "192.0.2.1"}"#,
        )
        .unwrap();
        assert_eq!(reply.status, 200, "{reply:?}");
    };
    let join = s1.invite("");
    change("register");
    c1.is_refused(&join, "the node name c1 belongs to an external node");
    s1.fails("force-leave -evict c1", "has no agent");
    change("deregister");
    c1.ok(&format!("{join} {}", c1.flags()));
    change("register");
    s1.ok("force-leave -evict c1");
    is_revoked(&s1, &secret(&c1, "host"));
    assert!(s1.ok("catalog nodes").contains("192.0.2.1"));
}
