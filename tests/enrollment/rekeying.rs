//! `rekey`: a running cluster replaces the secrets that were on a server's disk.

use std::{fs, time::Duration};

use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

use crate::{
    enrollment::{
        adoption::{self, once, repeating, shows},
        datacenters::{finds, forwarding, send, two_datacenters},
        gossip_keys::{LAN, WAN, federate, keys},
        hosts::{SOON, has_voters, is_revoked, secret, token},
        joining::Host,
    },
    support::{Agent, eventually, lab, until},
};

const KEYS: &str = "key_prefix \"\" { policy = \"write\" }";

/// Runs `rekey`. Returns what it has said, and the command for the other servers.
fn rekey(host: &Host<'_>) -> (String, String) {
    let said = once(host, "rekey -yes");
    let join = said.lines().find_map(|line| line.trim().strip_prefix("sudo quorate "));
    let join = join.unwrap_or_default().to_owned();
    (said, join)
}

pub(crate) fn is_done(host: &Host<'_>) {
    until("the rekeying is done", 2 * SOON, || {
        let said = host.ok("hosts");
        if said.contains("Rekeying") { Err(said) } else { Ok(()) }
    });
}

fn accessor(at: &Host<'_>, token: &str) -> String {
    let shown = at.ok(&format!("acl token read -self -token={token}"));
    shown.split_whitespace().nth(1).unwrap().to_owned()
}

/// The IDs of the service CAs and the agent CAs.
fn roots(agent: &Agent) -> Vec<Value> {
    let roots = agent.get("/v1/connect/ca/roots").json();
    roots["Roots"].as_array().unwrap().iter().map(|root| root["ID"].clone()).collect()
}

fn trusts_none_of(agent: &Agent, old: &[Value]) {
    eventually("both CAs are new", SOON, || {
        let now = roots(agent);
        now.len() == 2 && now.iter().all(|root| !old.contains(root))
    });
}

/// Runs `command` while an application with `token` uses `agent`. None of its requests may fail.
fn serving<T>(agent: &Agent, token: &str, command: impl FnOnce() -> T) -> T {
    let request = || {
        let found = agent.dig("db.service.consul", RecordType::A);
        assert_eq!(found.answers().len(), 1, "{}\n{}", found.dump(), agent.tail());
        let reply = agent.get(&format!("/v1/kv/a?index=1000000&wait=50ms&token={token}"));
        assert_eq!(reply.status, 200, "{}\n{}", reply.body, agent.tail());
    };
    repeating(Duration::ZERO, request, command)
}

#[test]
fn a_cluster_replaces_its_secrets_while_it_serves_and_no_restore_brings_them_back() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("s2", 12), ("s3", 13), ("c1", 14), ("c2", 15), ("c3", 16)];
    let [s1, s2, s3, c1, c2, c3] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let first = s1.set_up("init");
    let [second, _third] = [s2, s3].map(|host| host.set_up(&s1.invite("-server")));
    let client = c1.set_up(&s1.invite("-service=db"));
    let mut absent = c2.set_up(&s1.invite("-service=web"));
    eventually("all vote", SOON, || has_voters(s1, 3));
    c1.ok("services register -name=db -port=5432");
    c2.ok("services register -name=web -port=80");
    s1.ok("kv put a old");
    let app = &*token(&lab, s1, "app", KEYS);
    let vault = token(&lab, s1, "vault", "acl = \"write\"");
    let query = json!({ "Name": "stored", "Token": app, "Service": { "Service": "db" } });
    send(&first, &secret(s1, "management"), "POST /v1/query", &query);
    let invitation = s1.invite("");
    let old_roots = roots(&first);
    let old_key = keys(s1, LAN);
    let mut leaked = Vec::from_iter([s1, s2, s3, c1, c2].map(|host| secret(host, "host")));
    leaked.extend([s1, s2, s3].map(|host| secret(host, "management")));
    let snapshot = lab.path("leaked.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    for agent in [&first, &second, &client] {
        finds(agent, "db.service", 14);
        finds(agent, "web.service", 15);
    }

    c1.fails("rekey -yes", "403");
    s1.fails(&format!("rekey -yes -token={app}"), "403");
    s1.fails("rekey", "add -yes");
    s1.fails("rekey -list", "no rekeying has reached phase 2");
    let [app_id, vault_id] = [app, &vault].map(|token| accessor(s1, token));
    let (said, join) = serving(&first, app, || rekey(s1));
    let (deleted, left) = said.split_once("work for the thief").unwrap();
    assert!(deleted.contains(&vault_id) && left.contains(&app_id), "{said}");
    assert!(left.contains("need a new one: stored."), "{said}");
    assert!(said.starts_with("First block the cluster's ports"), "{said}");
    assert_eq!(rekey(s1).1, join, "a repetition continues the same rekeying");
    s1.fails("invite", "the rekeying still waits for servers");
    s1.fails("hosts -enforce=false", "the rekeying ends with enforcement");
    c1.fails(&join, "clients join in phase 2");
    serving(&second, app, || [once(s2, &join), once(s2, &join)]);
    shows(s1, "Missing: s3.");
    s3.fails("rekey -yes", "another server has begun a rekeying");
    adoption::has_only_advice(s2, "not joined: s3");
    let log = fs::read(s3.dir.join("data/store.redb")).unwrap();
    for new in [s1, s2].map(|host| [secret(host, "host"), secret(host, "management")]).concat() {
        assert!(!log.windows(new.len()).any(|part| part == new.as_bytes()), "it is in the log");
    }

    absent.kill();
    serving(&client, app, || {
        once(s3, &join);
        shows(s1, "Missing: c1, c2.");
        is_revoked(s1, &vault);
        let join = s2.invite("");
        assert!(once(c1, &join).contains("It may announce: db."));
        shows(s1, "Missing: c2.");
        assert!(once(s3, "rekey -finish -yes").contains("locked out until"));
        is_done(s1);
    });
    c3.is_refused(&invitation, "does not match the fingerprint");
    let is_replaced = || {
        leaked.iter().chain([&vault]).for_each(|secret| is_revoked(s1, secret));
        assert!(keys(s1, LAN).iter().all(|key| !old_key.contains(key)));
        trusts_none_of(&client, &old_roots);
        s1.fails("acl bootstrap", "no longer allowed");
    };
    is_replaced();
    let absent = c2.start();
    absent.line("after 'quorate rekey', run 'quorate join' here", SOON);
    assert!(once(c2, &s1.invite("")).contains("It may announce: web."));
    finds(&client, "web.service", 15);
    finds(&absent, "db.service", 14);

    s1.ok("kv put a new");
    let restored = s1.run(&format!("snapshot restore -yes {snapshot}"));
    assert!(
        format!("{restored:?}").contains("older than the last 'quorate rekey'"),
        "{restored:?}"
    );
    assert_eq!(c1.ok(&format!("kv get -token={app} a")), "old");
    is_replaced();
    assert!(s1.ok("rekey -list").contains(&app_id));
    eventually("doctor names the token", SOON, || s1.run("doctor").stdout.contains(&app_id));
    s1.ok(&format!("acl token delete -accessor-id={app_id}"));
    assert!(s1.ok("rekey -list").starts_with("No leaked token is left."));
    adoption::has_no_fault(s1);
    c1.fails("services register -name=web", "403");
}

#[test]
fn a_server_is_evicted_in_the_first_phase_and_a_running_client_is_locked_out_without_blame() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("s2", 12), ("c1", 13)];
    let [s1, s2, c1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let _first = s1.set_up("init");
    let _second = s2.set_up(&s1.invite("-server"));
    let _client = c1.set_up(&s1.invite(""));
    eventually("both vote", SOON, || has_voters(s1, 2));
    rekey(s1);
    shows(s1, "Missing: s2.");
    s1.ok("force-leave -evict -yes s2");
    shows(s1, "Missing: c1.");
    s1.ok("rekey -finish -yes");
    is_done(s1);
    once(c1, &s1.invite(""));
    adoption::has_no_fault(s1);
}

#[test]
fn an_adopted_server_is_rekeyed_twice_and_keeps_no_former_secret() {
    let Some(lab) = lab!() else { return };
    let s1 = &Host::new(&lab, "s1", 11);
    let mut agent = adoption::by_hand(s1, "s1", 11, "server = true\nbootstrap_expect = 1\n");
    s1.ok("kv put a 1");
    s1.fails("rekey -yes", "run 'quorate adopt'");
    adoption::adopt(s1, "");
    adoption::is_done(s1);
    s1.fails("rekey -yes", "first deny by default");
    s1.ok("acl default deny -yes");
    for _ in 0..2 {
        let settings = || fs::read_to_string(s1.file("cluster.hcl")).unwrap();
        let key = settings().split("PRIVATE KEY").nth(1).unwrap().to_owned();
        let old = [secret(s1, "host"), secret(s1, "management")];
        rekey(s1);
        is_done(s1);
        assert!(old.iter().chain([&key]).all(|secret| !settings().contains(secret)));
        agent.kill();
        agent = s1.start();
        assert_eq!(s1.ok("kv get a"), "1");
        old.iter().for_each(|secret| is_revoked(s1, secret));
    }
}

#[test]
fn datacenters_are_linked_again_only_once_both_have_new_secrets() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("t1", 21), ("d1", 22)];
    let [s1, t1, d1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let agents = two_datacenters(s1, t1);
    let client = d1.set_up(&t1.invite(""));
    finds(&client, "consul.service.dc1", 11);
    t1.ok("services register -name=db -port=5432");
    let app = token(&lab, s1, "app", KEYS);
    let rules = lab.write("there", "acl = \"write\"").display().to_string();
    s1.ok(&format!("acl policy create -name=there -valid-datacenter=dc2 -rules=@{rules}"));
    let template = json!({ "TemplateName": "builtin/nomad-server", "Datacenters": ["dc2"] });
    let mut old = vec![secret(s1, "management"), secret(t1, "management")];
    for grants in
        [json!({ "Policies": [{ "Name": "there" }] }), json!({ "TemplatedPolicies": [template] })]
    {
        let created = send(&agents[0], &old[0], "PUT /v1/acl/token", &grants);
        let privileged_there = created["SecretID"].as_str().unwrap();
        t1.ok(&format!("acl token list -token={privileged_there}"));
        old.push(privileged_there.to_owned());
    }
    let old_roots = roots(&agents[0]);
    let old_keys = keys(s1, WAN);

    assert!(rekey(s1).0.contains("All datacenters need a rekeying."));
    shows(s1, "not linked with these datacenters yet: dc2");
    let link = s1.invite("-datacenter=dc2");
    t1.fails(&link, "dc2 still has its former secrets");
    t1.ok(&format!("kv put -token={app} alone 1"));
    rekey(t1);
    shows(t1, "not linked with these datacenters yet: dc1");
    finds(&client, "consul.service.dc1", 11);
    assert!(once(t1, &link).contains("Linked dc2 to dc1."));
    shows(s1, "dc2 must end its phase 2 first");
    s1.fails("rekey -finish -yes", "dc2 must end its phase 2 first");
    t1.ok("kv put -datacenter=dc1 linked again");
    let invitation = t1.invite("");
    forwarding(&client, "dc1", || once(d1, &invitation));
    for (host, agent) in [s1, t1].into_iter().zip(&agents) {
        is_done(host);
        trusts_none_of(agent, &old_roots);
        old.iter().for_each(|secret| is_revoked(host, secret));
        eventually("it has a new WAN key", SOON, || {
            keys(host, WAN).iter().all(|key| !old_keys.contains(key))
        });
    }
    finds(&agents[0], "db.service.dc2", 21);
    t1.ok("kv put -datacenter=dc1 from dc2");
    assert_eq!(s1.ok(&format!("kv get -datacenter=dc2 -token={app} alone")), "1");
}

#[test]
fn a_removed_datacenter_returns_only_with_new_secrets_and_its_leaked_hosts_get_no_certificate() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("t1", 21), ("d1", 22)];
    let [s1, t1, d1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let [first, second] = two_datacenters(s1, t1);
    let client = d1.set_up(&t1.invite(""));
    let leaf = |service: &str| {
        client.get(&format!("/v1/agent/connect/ca/leaf/{service}?token={}", secret(d1, "host")))
    };
    let active = |agent: &Agent| agent.get("/v1/connect/ca/roots").json()["ActiveRootID"].clone();
    eventually("dc2 has the service CA", SOON, || active(&first) == active(&second));
    s1.ok("hosts -remove-datacenter=dc2 -yes");
    rekey(s1);
    is_done(s1);

    let link = s1.invite("-datacenter=dc2");
    t1.fails(&link, "dc2 still has its former secrets");
    rekey(t1);
    shows(t1, "Missing: d1.");
    eventually("the former service CA signs", SOON, || leaf("early").status == 200);
    once(t1, &link);
    eventually("dc2 has the new service CA", SOON, || active(&first) == active(&second));
    until("it is refused", SOON, || {
        let reply = leaf("late");
        if reply.body.contains("the service CA is new") {
            return Ok(());
        }
        Err(format!("{} {}\n{}\n{}", reply.status, reply.body, client.tail(), second.tail()))
    });
    once(d1, &t1.invite(""));
    eventually("the new token gets one", SOON, || leaf("late").status == 200);
}

#[test]
fn a_datacenter_that_is_created_after_a_rekeying_takes_only_data_from_a_leaked_snapshot() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("t1", 21), ("t2", 22), ("t3", 23)];
    let [s1, t1, t2, t3] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let [_first, mut stolen] = two_datacenters(s1, t1);
    t1.ok("kv put a old");
    let local = json!({ "Local": true, "Policies": [{ "Name": "global-management" }] });
    let local = send(&stolen, &secret(t1, "management"), "PUT /v1/acl/token", &local);
    let leaked = [secret(t1, "management"), local["SecretID"].as_str().unwrap().to_owned()];
    let snapshot = lab.path("leaked.snap").display().to_string();
    t1.ok(&format!("snapshot save {snapshot}"));
    let leaked_roots = roots(&stolen);
    stolen.kill();
    s1.ok("hosts -remove-datacenter=dc2 -yes");
    rekey(s1);
    is_done(s1);

    let mut second = t2.set_up(&s1.invite("-datacenter=dc2"));
    t2.ok("kv put -datacenter=dc1 from dc2");
    let restored = t2.run(&format!("snapshot restore -yes {snapshot}"));
    assert!(restored.stderr.contains("older than the last 'quorate rekey'"), "{restored:?}");
    assert_eq!(t2.ok("kv get a"), "old");
    leaked.iter().for_each(|secret| is_revoked(t2, secret));
    trusts_none_of(&second, &leaked_roots);
    t2.ok("kv put -datacenter=dc1 from dc2");

    // A cluster that is created from the snapshot has the leaked secrets, and gets no link.
    second.kill();
    s1.ok("hosts -remove-datacenter=dc2 -yes");
    let _third = t3.set_up(&format!("init -restore={snapshot}"));
    t3.ok(&format!("snapshot restore {snapshot}"));
    t3.fails(&format!("{} -yes", s1.invite("-datacenter=dc2")), "dc2 still has its former secrets");
}

#[test]
fn a_primary_that_is_created_from_a_leaked_snapshot_gets_no_link() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("s2", 12), ("t1", 21), ("d1", 22)];
    let [s1, s2, t1, d1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let [mut first, _second] = two_datacenters(s1, t1);
    let _client = d1.set_up(&t1.invite(""));
    let snapshot = lab.path("leaked.snap").display().to_string();
    s1.ok(&format!("snapshot save {snapshot}"));
    for (server, other) in [(s1, "dc2"), (t1, "dc1")] {
        rekey(server);
        shows(server, &format!("not linked with these datacenters yet: {other}"));
    }
    once(t1, &s1.invite("-datacenter=dc2"));
    shows(t1, "Missing: d1.");

    first.kill();
    let _restored = s2.set_up(&format!("init -restore={snapshot}"));
    s2.ok(&format!("snapshot restore {snapshot}"));
    t1.fails(&s2.invite("-datacenter=dc2"), "dc1 still has its former secrets");
}

#[test]
fn a_federation_with_a_datacenter_that_was_set_up_by_hand_is_not_rekeyed() {
    let Some(lab) = lab!() else { return };
    let [s1, far] = &[("s1", 11), ("far", 21)].map(|(name, n)| Host::new(&lab, name, n));
    let _agents = [s1.set_up("init"), federate(&lab, s1, far)];
    s1.ok("catalog nodes -datacenter=dc2");
    eventually("it is refused", SOON, || {
        s1.run("rekey").stderr.contains("dc2 was federated by hand")
    });
}
