//! `invite -datacenter`: secure clusters that form a federation, and its adoption.

use std::{fs, process::Command};

use hickory_proto::{op::ResponseCode, rr::RecordType};
use net_tokio::enrollment::Invitation;
use serde_json::{Value, json};

use crate::{
    acl::tokens::{KEY, WEB},
    enrollment::{
        adoption::{self, ROOT, adopt, is_done, once, repeating, shows},
        gossip_keys::{LAN, WAN, federate, keys},
        hosts::{SOON, has_voters, is_revoked, secret, token},
        joining::Host,
    },
    support::{Agent, Lab, binary, eventually, http, lab, until},
};

/// Creates `dc1` on `primary` and `dc2` on `secondary`, and waits until each reaches the other.
pub(crate) fn two_datacenters(primary: &Host<'_>, secondary: &Host<'_>) -> [Agent; 2] {
    let first = primary.set_up("init");
    let second = secondary.set_up(&primary.invite("-datacenter=dc2"));
    are_linked(primary, secondary);
    // The service CA follows a moment later. A snapshot without it cannot be linked again.
    let path = format!("/v1/quorate/datacenters?token={}", secret(secondary, "management"));
    eventually("dc2 has the service CA of dc1", SOON, || {
        second.get(&path).json()["TrustDomain"].is_string()
    });
    [first, second]
}

/// Waits until root on a server of `dc1` writes in `dc2`, and the other way round.
fn are_linked(primary: &Host<'_>, secondary: &Host<'_>) {
    primary.ok("kv put -datacenter=dc2 from dc1");
    secondary.ok("kv put -datacenter=dc1 from dc2");
}

/// Waits until another datacenter denies a command. One that stalls for a second counts as cut off,
/// which is another error.
fn is_denied(host: &Host<'_>, line: &str) {
    until(line, SOON, || {
        let output = host.run(line);
        assert_eq!(output.code, Some(1), "{line}: {output:?}");
        if output.stderr.contains("403") { Ok(()) } else { Err(output.stderr) }
    });
}

/// Lets root on `server` create a global token with an existing policy. Returns its secret.
fn token_with(server: &Host<'_>, policy: &str) -> String {
    let token = server.ok(&format!("acl token create -policy-name={policy} -format=json"));
    let token: Value = serde_json::from_str(&token).unwrap();
    token["SecretID"].as_str().unwrap().to_owned()
}

/// The addresses that `agent` finds for `NAME.consul`.
fn addresses(agent: &Agent, name: &str) -> Vec<String> {
    let answers = agent.dig(&format!("{name}.consul"), RecordType::A).answers();
    answers.iter().map(|record| record.rsplit(' ').next().unwrap().to_owned()).collect()
}

/// Waits until `agent` finds only 127.0.0.`n` for `NAME.consul`.
pub(crate) fn finds(agent: &Agent, name: &str, n: u8) {
    until(name, SOON, || match addresses(agent, name) {
        found if found == [format!("127.0.0.{n}")] => Ok(()),
        found => Err(format!("{found:?}\n{}", agent.tail())),
    });
}

/// Runs `command`, which restarts the client `agent`, while a program reads the catalog of another
/// datacenter there. Only a stall of that datacenter on a busy machine may fail a request.
pub(crate) fn forwarding<T>(agent: &Agent, datacenter: &str, command: impl FnOnce() -> T) -> T {
    let request = || {
        let reply = agent.get(&format!("/v1/catalog/nodes?dc={datacenter}"));
        let is_cut_off = reply.body.contains(&format!("{datacenter} cannot be reached"));
        assert!(reply.status == 200 || is_cut_off, "{}\n{}", reply.body, agent.tail());
    };
    repeating(SOON / 3000, request, command)
}

/// Repeats a request until it succeeds, and returns its answer.
pub(crate) fn send(agent: &Agent, token: &str, line: &str, body: &Value) -> Value {
    let (method, path) = line.split_once(' ').unwrap();
    let path = format!("{path}?token={token}");
    let (answer, _) = until(line, SOON, || {
        let reply = http::request_with(agent.http(), method, &path, body.to_string().as_bytes());
        let reply = reply.unwrap();
        if reply.status == 200 { Ok(reply.json()) } else { Err(reply.body) }
    });
    answer
}

/// Waits until all these servers have the same single key in the WAN pool, which is not `old`.
fn share_new_wan_key(servers: &[&Host<'_>], old: &[String]) {
    until("the servers share a new WAN key", 2 * SOON, || {
        let rings = Vec::from_iter(servers.iter().map(|host| keys(host, WAN)));
        let is_new = rings[0].len() == 1 && !old.contains(&rings[0][0]);
        let is_shared = rings.iter().all(|ring| *ring == rings[0]);
        if is_new && is_shared { Ok(()) } else { Err(format!("{rings:?}")) }
    });
}

#[test]
fn one_invitation_adds_a_datacenter_whose_hosts_use_the_first_one() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("c1", 12), ("t1", 21), ("t2", 22), ("d1", 23)];
    let [s1, c1, t1, t2, d1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let first = s1.set_up("init");
    let near = c1.set_up(&s1.invite("-service=web"));
    let join = format!("{} {}", s1.invite("-datacenter=dc2"), t1.flags());
    let said = once(t1, &join);
    assert!(said.contains("Created dc2, federated with dc1."), "{said}");
    let second = t1.start();
    t1.ok("intention create -deny early db");
    assert!(s1.ok("intention list").contains("early"), "the first write goes to the primary");
    let _third = t2.set_up(&t1.invite("-server"));
    let far = d1.set_up(&t1.invite("-service=db"));
    let settings = fs::read(t1.file("cluster.hcl")).unwrap();
    once(t1, &join);
    assert_eq!(fs::read(t1.file("cluster.hcl")).unwrap(), settings, "a repetition is harmless");
    eventually("both vote", SOON, || has_voters(t1, 2));
    are_linked(s1, t2);
    for host in [s1, t2] {
        shows(host, "Datacenters: dc1 (primary), dc2");
    }

    c1.ok("services register -name=web -port=80");
    d1.ok("services register -name=db -port=5432");
    finds(&near, "db.service.dc2", 23);
    finds(&far, "web.service.dc1", 12);
    let query = json!({
        "Name": "nearest-db", "Service": { "Service": "db", "Failover": { "NearestN": 1 } },
    });
    send(&first, &secret(s1, "management"), "POST /v1/query", &query);
    finds(&near, "nearest-db.query", 23);
    let found = send(&near, &secret(c1, "host"), "GET /v1/query/nearest-db/execute", &Value::Null);
    assert_eq!(found["Nodes"][0]["Node"]["Node"], "d1", "{found}");
    // Only the servers of a secondary datacenter know its link to the primary.
    let own = send(&second, &secret(t1, "management"), "GET /v1/agent/self", &Value::Null);
    assert_eq!(own["Config"]["PrimaryDatacenter"], "dc1");

    // Root on a client reads the other catalog, and nothing else there.
    for (host, agent, other, service) in [(c1, &near, "dc2", "db"), (d1, &far, "dc1", "web")] {
        let listed = host.ok(&format!("catalog services -datacenter={other}"));
        assert_eq!(listed, format!("consul\n{service}"));
        is_denied(host, &format!("kv get -datacenter={other} from"));
        is_denied(host, &format!("kv put -datacenter={other} a b"));
        let path = format!("/v1/catalog/register?dc={other}&token={}", secret(host, "host"));
        let entry = json!({ "Node": "new", "Address": "127.0.0.99" }).to_string();
        eventually("it registers nothing", SOON, || {
            let reply = http::request_with(agent.http(), "PUT", &path, entry.as_bytes());
            reply.unwrap().status == 403
        });
        agent.says(&format!("/v1/catalog/nodes?dc={other}"), "[]", SOON);
        eventually("the client lacks the WAN key", SOON, || {
            let own = keys(host, LAN);
            [s1, t1].iter().all(|server| keys(server, WAN).iter().all(|key| !own.contains(key)))
        });
    }

    // Each kind of global token works in both datacenters.
    let from_primary = token(&lab, s1, "shared", r#"key "shared" { policy = "write" }"#);
    for token in [from_primary, token_with(t1, "shared")] {
        for (host, other) in [(c1, "dc2"), (d1, "dc1")] {
            host.ok(&format!("kv put -token={token} shared 1"));
            host.ok(&format!("kv put -token={token} -datacenter={other} shared 2"));
        }
    }
    let method = json!({
        "Name": "shop", "Type": "jwt", "MaxTokenTTL": "1h", "TokenLocality": "global",
        "Config": { "JWTValidationPubKeys": [KEY], "BoundAudiences": ["quorate"] },
    });
    let rule = json!({ "AuthMethod": "shop", "BindType": "service", "BindName": "web" });
    send(&first, &secret(s1, "management"), "PUT /v1/acl/auth-method", &method);
    send(&first, &secret(s1, "management"), "PUT /v1/acl/binding-rule", &rule);
    let login = json!({ "AuthMethod": "shop", "BearerToken": WEB });
    let login = send(&near, "", "POST /v1/acl/login", &login);
    let login = format!("-token={}", login["SecretID"].as_str().unwrap());
    d1.ok(&format!("acl token read -self {login}"));
    once(d1, &format!("logout {login}"));
    s1.fails(&format!("acl token read -self {login}"), "ACL not found");

    s1.ok("intention create -replace web db");
    t2.ok("intention create -replace db web");
    for host in [s1, t1] {
        for pair in ["web db", "db web"] {
            assert_eq!(host.ok(&format!("intention check {pair}")), "Allowed");
        }
    }
    let root = |agent: &Agent| agent.get("/v1/connect/ca/roots").json()["ActiveRootID"].clone();
    eventually("both have one service CA", SOON, || root(&near) == root(&far));

    // Replication leaves the hosts of dc2 alone, also what an operator has changed about them.
    t1.ok("hosts -node=d1 -allow=cache");
    let own: Value = serde_json::from_str(&d1.ok("acl token read -self -format=json")).unwrap();
    let id = own["Policies"][0]["ID"].as_str().unwrap();
    let policy = t1.ok(&format!("acl policy read -id={id} -format=json"));
    let policy: Value = serde_json::from_str(&policy).unwrap();
    let rules =
        format!("{}\nkey \"own\" {{ policy = \"write\" }}", policy["Rules"].as_str().unwrap());
    t1.ok(&format!("acl policy update -id={id} -rules=@{}", lab.write("own", &rules).display()));
    let later = token(&lab, s1, "later", r#"key "later" { policy = "write" }"#);
    d1.ok(&format!("kv put -token={later} later 1"));
    d1.ok("kv put own 1");
    d1.ok("services register -name=cache");
    d1.fails("services register -name=web", "403");
    finds(&near, "cache.service.dc2", 23);
    assert!(!s1.ok("acl policy list").contains(id) && !s1.ok("hosts").contains("\nd1 "));
    for host in [s1, t1] {
        adoption::has_no_fault(host);
    }
}

#[test]
fn each_datacenter_enrolls_and_evicts_its_hosts_while_the_other_is_down() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("c1", 12), ("t1", 21), ("d1", 22)];
    let [s1, c1, t1, d1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let [mut first, mut second] = two_datacenters(s1, t1);
    let lives_alone = |server: &Host<'_>, client: &Host<'_>, name: &str| {
        let _client = client.set_up(&server.invite(""));
        server.sees(name, "alive");
        let old = keys(server, LAN).remove(0);
        once(server, &format!("force-leave -evict {name}"));
        is_revoked(server, &secret(client, "host"));
        once(server, "keyring -rotate");
        eventually("the old key is gone", SOON, || !keys(server, LAN).contains(&old));
    };

    let old = keys(s1, WAN);
    second.kill();
    lives_alone(s1, c1, "c1");
    first.kill();
    let second = t1.start();
    lives_alone(t1, d1, "d1");

    let first = s1.start();
    are_linked(s1, t1);
    share_new_wan_key(&[s1, t1], &old);
    finds(&first, "t1.node.dc2", 21);
    finds(&second, "s1.node.dc1", 11);
}

#[test]
fn a_removed_datacenter_is_refused_until_a_new_invitation_links_it_again() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("t1", 21), ("u1", 31)];
    let [s1, t1, u1] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let _agents = two_datacenters(s1, t1);
    let _third = u1.set_up(&s1.invite("-datacenter=dc3"));
    t1.ok("kv put -datacenter=dc3 from dc2");
    let old = keys(t1, WAN);

    t1.fails("hosts -remove-datacenter=dc3 -yes", "primary");
    s1.fails("hosts -remove-datacenter=dc9 -yes", "no datacenter is called dc9");
    s1.fails("hosts -remove-datacenter=dc2", "-yes");
    once(s1, "hosts -remove-datacenter=dc2 -yes");
    share_new_wan_key(&[s1, u1], &old);
    assert!(!keys(t1, WAN).contains(&keys(s1, WAN)[0]));
    for (host, name) in [(s1, "dc1"), (u1, "dc3")] {
        eventually("dc2 is gone", SOON, || !host.ok("catalog datacenters").contains("dc2"));
        assert_eq!(t1.run(&format!("kv put -datacenter={name} a b")).code, Some(1));
    }
    let newer = token(&lab, s1, "newer", r#"key "a" { policy = "write" }"#);
    u1.ok(&format!("kv put -token={newer} a b"));
    t1.fails(&format!("kv put -token={newer} a b"), "ACL not found");
    assert_eq!(t1.ok("kv get from"), "dc1", "it still serves its own hosts");

    once(t1, &s1.invite("-datacenter=dc2"));
    are_linked(s1, t1);
    t1.ok(&format!("kv put -token={newer} -datacenter=dc3 a c"));
}

#[test]
fn an_invitation_creates_only_its_own_datacenter_and_only_once() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("t1", 21), ("x1", 31), ("new", 41)];
    let [s1, t1, x1, new] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let _first = s1.set_up("init");
    let used = s1.invite("-datacenter=dc2");
    let _second = t1.set_up(&used);
    are_linked(s1, t1);

    new.is_refused(&used, "used");
    new.is_refused(&s1.invite("-datacenter=dc2"), "dc2 exists");
    s1.fails("invite -datacenter=dc1", "dc1 is this datacenter");
    t1.fails("invite -datacenter=dc3", "primary");
    // The leader decides what an invitation is for, whatever its token says.
    for (flag, datacenter, why) in [
        ("-server", Some("dc3"), "is for hosts"),
        ("-datacenter=dc4", Some("dc3"), "is for the datacenter dc4"),
        ("-datacenter=dc4", None, "is for the datacenter dc4"),
    ] {
        let mut token: Invitation = s1.ok(&format!("invite -format=token {flag}")).parse().unwrap();
        token.datacenter = datacenter.map(String::from);
        new.is_refused(&format!("join {}", token.reveal()), why);
    }

    let _separate = x1.set_up("init -datacenter=dc3");
    let own = token(&lab, x1, "own", r#"key "a" { policy = "write" }"#);
    x1.fails(&s1.invite("-datacenter=dc3"), "separately");
    x1.fails(&s1.invite("-datacenter=dc4"), "the invitation is for dc4, and this host is in dc3");
    x1.ok(&format!("kv put -token={own} a b"));
    assert_eq!(s1.ok("catalog datacenters"), "dc1\ndc2");
}

#[test]
fn one_join_links_the_datacenters_after_either_has_lost_all_its_servers() {
    let Some(lab) = lab!() else { return };
    let [s1, t1] = &[("s1", 11), ("t1", 21)].map(|(name, n)| Host::new(&lab, name, n));
    let mut agents = two_datacenters(s1, t1);
    let global = token(&lab, s1, "global", r#"key "a" { policy = "write" }"#);
    t1.ok(&format!("kv put -token={global} a b"));
    let snapshot = lab.path("backup.snap").display().to_string();

    for (host, agent) in [s1, t1].into_iter().zip(&mut agents) {
        host.ok(&format!("snapshot save {snapshot}"));
        agent.kill();
        fs::remove_dir_all(&host.dir).unwrap();
        *agent = host.set_up(&format!("init -restore={snapshot}"));
        host.ok(&format!("snapshot restore {snapshot}"));
        let join = s1.invite("-datacenter=dc2");
        if host.dir == t1.dir {
            t1.fails(&join, "add -yes");
            eventually("doctor names the lost link", SOON, || {
                t1.run("doctor").stdout.contains("no link")
            });
        }
        once(t1, &format!("{join} -yes"));
        are_linked(s1, t1);
        assert_eq!(s1.ok(&format!("kv get -token={global} -datacenter=dc2 a")), "b");
        t1.ok(&format!("kv get -token={} a", token_with(s1, "global")));
        let other = if host.dir == t1.dir { s1 } else { t1 };
        other.fails(&format!("snapshot restore -yes {snapshot}"), "this snapshot is from dc");
    }
}

#[test]
fn enrolled_hosts_find_the_services_of_a_datacenter_that_was_set_up_by_hand() {
    let Some(lab) = lab!() else { return };
    let names = [("s1", 11), ("c1", 12), ("far", 21), ("new", 22)];
    let [s1, c1, far, new] = &names.map(|(name, n)| Host::new(&lab, name, n));
    let agents = [s1.set_up("init"), c1.set_up(&s1.invite("-service=web"))];
    let admin = token_with(s1, "global-management");
    let tokens = json!({ "replication": admin });
    let acl = json!({ "enabled": true, "default_policy": "deny", "tokens": tokens });
    fs::create_dir_all(far.file("")).unwrap();
    let settings = json!({ "primary_datacenter": "dc1", "acl": acl });
    fs::write(far.file("acl.json"), settings.to_string()).unwrap();
    let _other = federate(&lab, s1, far);
    far.ok(&format!("services register -token={admin} -name=pay -port=8080"));

    for agent in &agents {
        finds(agent, "pay.service.dc2", 21);
        agent.says("/v1/catalog/service/pay?dc=dc2", "[]", SOON);
    }
    is_denied(c1, "kv put -datacenter=dc2 a b");
    new.is_refused(&s1.invite("-datacenter=dc2"), "dc2 exists");
}

/// Starts a federation of one server and one client in each of `dc1` and `dc2`, and adopts it while
/// both clients look up a service of the other datacenter. `settings` has what the agent of a role
/// in a datacenter needs beyond an open cluster, and `flag` the token of the operator.
fn adopt_federation(lab: &Lab, settings: impl Fn(&str, &str) -> String, flag: &str) {
    let names = [("s1", 11), ("c1", 12), ("t1", 21), ("d1", 22)];
    let hosts = names.map(|(name, n)| Host::new(lab, name, n));
    let [s1, c1, t1, d1] = &hosts;
    let agents = Vec::from_iter(hosts.iter().zip(names).map(|(host, (name, n))| {
        let (site, data) = (n / 10, host.dir.join("data"));
        let mut own = format!(
            "node_name = {name:?}\nbind_addr = \"127.0.0.{n}\"\ndata_dir = {data:?}\n\
             datacenter = \"dc{site}\"\nprimary_datacenter = \"dc1\"\n\
             retry_join = [\"127.0.0.{site}1\"]\nretry_interval = \"1s\"\n\
             dns_config {{ allow_stale = false }}\n"
        );
        let role = if n % 10 == 1 { "server" } else { "client" };
        if role == "server" {
            own += "server = true\nbootstrap_expect = 1\nretry_join_wan = [\"127.0.0.11\"]\n";
            own += "retry_interval_wan = \"1s\"\n";
        }
        fs::create_dir_all(host.file("")).unwrap();
        fs::write(host.file("own.hcl"), own + &settings(&format!("dc{site}"), role)).unwrap();
        host.start()
    }));
    c1.ok(&format!("services register {flag} -name=web"));
    d1.ok(&format!("services register {flag} -name=db"));
    let lookups = [(&agents[1], "db.service.dc2", 22), (&agents[3], "web.service.dc1", 12)];
    let all_find = || lookups.iter().for_each(|(agent, name, n)| finds(agent, name, *n));
    all_find();

    // No lookup may miss its service. A datacenter that stalls for a second on a busy machine
    // counts as cut off, so only `all_find` requires an answer.
    let none_misses = || {
        for (agent, name, n) in lookups {
            let answer = agent.dig(&format!("{name}.consul"), RecordType::A);
            let is_found = answer.dump().contains(&format!(" 127.0.0.{n}\n"));
            let is_cut_off = answer.code() == ResponseCode::ServFail;
            assert!(is_found || is_cut_off, "{name}: {}", answer.dump());
        }
    };
    for (server, client, agent, other) in [(s1, c1, &agents[1], "dc2"), (t1, d1, &agents[3], "dc1")]
    {
        adopt(server, flag);
        shows(server, "phase 2");
        all_find();
        let invitation = server.invite("");
        forwarding(agent, other, || once(client, &invitation));
        all_find();
    }
    shows(s1, "not linked with these datacenters yet: dc2.");
    shows(t1, "not linked with these datacenters yet: dc1.");
    let old = keys(s1, WAN);
    all_find();
    repeating(SOON / 600, none_misses, || {
        once(t1, &s1.invite("-datacenter=dc2"));
        is_done(s1);
        is_done(t1);
        share_new_wan_key(&[s1, t1], &old);
    });
    are_linked(s1, t1);
    c1.ok(&format!("acl token list -token={}", token_with(t1, "global-management")));
    for server in [s1, t1] {
        server.ok("acl default deny -yes");
    }
    eventually("dc2 denies", SOON, || d1.run("kv get -token=anonymous a").code == Some(1));
    all_find();
}

#[test]
fn an_open_federation_is_adopted_while_its_datacenters_use_each_other() {
    let Some(lab) = lab!() else { return };
    adopt_federation(&lab, |_, _| String::new(), "");
}

#[test]
fn a_federation_with_its_own_ca_and_acl_replication_is_adopted() {
    let Some(lab) = lab!() else { return };
    let tls = |line: &str| {
        let mut command = Command::new(binary::path());
        let made = command.arg("tls").args(line.split(' ')).current_dir(lab.path("")).output();
        assert!(made.unwrap().status.success(), "{line}");
    };
    tls("ca create");
    let settings = |datacenter: &str, role: &str| {
        tls(&format!("cert create -{role} -dc={datacenter}"));
        let tokens = match (datacenter, role) {
            ("dc1", "server") => format!("initial_management = {ROOT:?}"),
            (_, "server") => format!("replication = {ROOT:?}"),
            _ => format!("dns = {ROOT:?}"),
        };
        format!(
            "encrypt = {:?}\nca_file = {:?}\ncert_file = {:?}\nkey_file = {:?}\n\
             verify_incoming_rpc = true\nverify_server_hostname = true\n\
             acl {{ enabled = true, default_policy = \"deny\", tokens {{ {tokens} }} }}\n",
            adoption::KEY,
            lab.path("consul-agent-ca.pem"),
            lab.path(&format!("{datacenter}-{role}-consul-0.pem")),
            lab.path(&format!("{datacenter}-{role}-consul-0-key.pem")),
        )
    };
    adopt_federation(&lab, settings, &format!("-token={ROOT}"));
}

#[test]
fn a_secondary_datacenter_with_policies_of_its_own_is_not_adopted() {
    let Some(lab) = lab!() else { return };
    let t1 = Host::new(&lab, "t1", 11);
    let settings = format!(
        "server = true\nbootstrap_expect = 1\ndatacenter = \"dc2\"\n\
         acl {{ enabled = true, tokens {{ initial_management = {ROOT:?} }} }}\n"
    );
    let mut agent = adoption::by_hand(&t1, "t1", 11, &settings);
    t1.ok(&format!("acl policy create -token={ROOT} -name=own -rules="));
    agent.kill();
    fs::write(t1.file("primary.hcl"), r#"primary_datacenter = "dc1""#).unwrap();
    let _agent = t1.start();
    t1.ok(&format!("kv put -token={ROOT} a b"));
    t1.fails(&format!("adopt -yes -token={ROOT}"), "which replication would delete");
    assert!(!t1.file("cluster.hcl").exists());
}

#[test]
fn validate_refuses_to_make_the_cluster_a_secondary_datacenter() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    s1.ok(&format!("init -datacenter=dc2 {}", s1.flags()));
    let validate = format!("validate {}", s1.file("").display());
    fs::write(s1.file("wan.hcl"), r#"primary_datacenter = "dc2""#).unwrap();
    s1.ok(&validate);
    for key in ["primary_datacenter", "acl_datacenter"] {
        fs::write(s1.file("wan.hcl"), format!(r#"{key} = "dc1""#)).unwrap();
        s1.fails(&validate, "cannot be a secondary datacenter");
    }
}
