//! Scripted tests with small temporary clusters, whose agents join each other, restart, and are
//! replaced.

use serde_json::{Value, json};

use super::{Checked, World, external, guests::ALIVE};
use crate::{
    cluster::{DATA_DIR, MANAGEMENT, gossip_key},
    lock,
    workload::ports,
};

fn with(mut config: Value, settings: Value) -> Value {
    settings.as_object().into_iter().flatten().for_each(|(key, new)| config[key] = new.clone());
    config
}

fn client(settings: Value) -> Value {
    let usual = json!({
        "data_dir": DATA_DIR,
        "encrypt": gossip_key(0),
        "retry_interval": "500ms",
        "leave_on_terminate": false,
    });
    with(usual, settings)
}

fn server(settings: Value) -> Value {
    with(client(json!({"server": true, "bootstrap_expect": 1})), settings)
}

/// The configuration of a client agent with ACLs and `default_policy = "allow"`, plus `settings`.
fn allowing(settings: Value) -> Value {
    with(client(json!({"acl": {"enabled": true, "default_policy": "allow"}})), settings)
}

/// Waits until an agent lists a member as alive.
fn meets(w: &mut World, at: usize, name: &str, time: u64) -> Checked {
    w.within(time, |w| {
        ensure_eq!(w.status_of(at, "", name)?, Some(ALIVE), "{name} at n{}", at + 1);
        Ok(())
    })
}

/// Checks that an agent whose only join address is its own counts as joined, and that its catalog
/// works without servers.
fn find_itself(w: &mut World) -> Checked {
    for setting in ["start_join", "retry_join"] {
        let limits = json!({"catalog_max_size": 65_536});
        let config = allowing(json!({setting: ["n1"], "retry_max": 1, "limits": limits}));
        w.forget_logs();
        w.start_guest(0, &config);
        w.pass(1200)?;
        ensure_eq!(w.resolve(0, "unknown.service")?, [0; 0], "a lookup");
        ensure_eq!(w.logged(0, "_join:"), 0, "log lines about {setting}");
    }
    external::register(w, 0, "box", 1, &[1])?;
    external::race(w, &[0])?;
    w.put(0, "catalog/deregister", json!({"Node": "box"}))?;
    w.resolves(0, "far.service", &[])?;
    let mut accepted = Vec::new();
    for port in 1..=20 {
        let mut text = || String::from_iter((0..30).map(|_| format!("{:x}", w.random.bits())));
        let meta = Value::from_iter((0..16).map(|n| (format!("m{n}"), text())));
        let service = json!({"ID": port.to_string(), "Service": "far", "Port": port, "Meta": meta});
        let body = json!({"Node": "box", "Address": "192.0.2.1", "Service": service});
        if w.put(0, "catalog/register", body).is_err() {
            return w.resolves(0, "far.service", &accepted);
        }
        accepted.push(port);
    }
    Err("a full catalog refuses nothing".into())
}

/// Checks that an agent that is in its own `retry_join` list keeps running after it gives up on the
/// other addresses. Until it has joined, default allow must permit only reads.
fn find_nobody(w: &mut World) -> Checked {
    let closed = format!("{}:9", w.leases[0]);
    let targets = json!(["n1", "nowhere", closed]);
    let mut config = allowing(json!({"retry_join": targets, "retry_max": 2}));
    w.start_guest(0, &config);
    w.pass(2000)?;
    let warning = |target: &str| format!("[WARN] retry_join: {target}: ");
    let twice = warning(&format!("{closed}: {closed}"));
    let end = "giving up: rounds=2".to_owned();
    let lines = [warning("nowhere"), warning(&closed), twice, end].map(|l| w.logged(0, &l));
    ensure_eq!(lines, [2, 2, 0, 1], "log lines about two addresses, a repetition, and the end");
    w.refuses(0, "GET /v1/catalog/nodes", "connection refused", 2500)?;
    ensure_eq!(w.status_of(0, "", "n")?, Some(ALIVE), "its own status");
    let service = json!({"Name": "early"}).to_string();
    let status = w.send((0, ""), "PUT /v1/agent/service/register", service)?.status;
    ensure_eq!(status, 403, "a registration before the join");
    config["acl"]["default_policy"] = json!("deny");
    w.start_guest(0, &config);
    w.pass(300)?;
    w.refuses(0, "GET /v1/agent/members", "has not received tokens", 2500)
}

/// Checks that a single server works although its join addresses fail. It must keep trying an
/// address that belongs to another cluster, and warn if both datacenters have the same name.
fn meet_namesake(w: &mut World) -> Checked {
    w.start_guest(0, &server(json!({})));
    w.start_guest(1, &server(json!({"retry_join": ["n2:9"]})));
    w.pass(2500)?;
    ensure_eq!(w.resolve(1, "unknown.service")?, [0; 0], "a lookup at a single server");
    w.has_problem(1, "connection refused", false)?;
    // Give each server a client, because a cluster gets its ID only with its second member.
    for (host, server) in [(2, "n1"), (3, "n2")] {
        w.start_guest(host, &client(json!({"retry_join": [server]})));
        w.serves(host)?;
    }
    w.terminate(1)?;
    w.forget_logs();
    w.set_settings(1, &json!({"start_join": ["n1"], "retry_join_wan": ["n1"]}));
    let before = w.usage(1)[2];
    w.launch(1);
    w.pass(5000)?;
    let lines = ["are called", "retry_join_wan: joined", "start_join: n1"].map(|l| w.logged(1, l));
    let attempts = w.usage(1)[2] - before;
    ensure_eq!(lines, [0, 1, 1], "log lines about the name, the WAN pool, and start_join");
    ensure!(attempts <= 30, "{attempts} connections in 5 s");
    w.pass(7000)?;
    let lines = ["are called", "two clusters are called dc1: n2.dc1"].map(|l| w.logged(0, l));
    ensure_eq!(lines, [1, 1], "warnings about the name");
    ensure_eq!(w.status_of(0, "", "n2")?, None, "a member of another cluster");
    w.kill(2);
    w.start_guest(0, &client(json!({})));
    meets(w, 1, "n1", 6000)
}

/// Checks that a server of another datacenter causes no warning about duplicate names, and that its
/// failure is listed as a problem.
fn meet_datacenter(w: &mut World) -> Checked {
    w.start_guest(0, &server(json!({})));
    w.start_guest(1, &server(json!({"datacenter": "faraway", "retry_join_wan": ["n1"]})));
    w.pass(14_000)?;
    ensure_eq!(w.status_of(0, "?wan=1", "n2")?, Some(ALIVE), "the other server");
    ensure_eq!(w.logged(0, "are called"), 0, "warnings about the name");
    w.has_problem(0, "faraway", false)?;
    w.kill(1);
    w.within(15_000, |w| w.has_problem(0, "faraway", true))
}

/// Checks that agents with the same `atlas_infrastructure` and token find each other, and poll the
/// rendezvous server with backoff.
fn rendezvous(w: &mut World) -> Checked {
    let atlas = client(json!({
        "atlas_join": true,
        "atlas_infrastructure": "drill/meet",
        "atlas_token": MANAGEMENT,
        "atlas_endpoint": "n1",
    }));
    let before = w.usage(0)[0];
    w.start_guest(0, &with(atlas.clone(), json!({"rendezvous": true})));
    w.pass(5000)?;
    let datagrams = w.usage(0)[0] - before;
    ensure!((10..=36).contains(&datagrams), "{datagrams} questions and answers in 5 s");
    w.start_guest(1, &atlas);
    meets(w, 0, "n2", 1000)?;
    w.pass(2500)?;
    let lines = |text| [0, 1].map(|host| w.logged(host, text));
    ensure_eq!(lines("no other agent has"), [1, 0], "log lines about being the first");
    let joins = lines("atlas_join: joined");
    ensure!(matches!(joins, [0 | 1, 1] | [1, 0]), "{joins:?} log lines about joins");
    Ok(())
}

/// Checks that the LAN and WAN keyrings survive a restart, and that deleting the LAN keyring file
/// resets both.
fn forget_keys(w: &mut World) -> Checked {
    let key = gossip_key(9);
    w.start_guest(0, &server(json!({})));
    w.serves(0)?;
    w.request(0, "POST /v1/operator/keyring", &json!({"Key": key}))?;
    for due in [2, 0] {
        w.terminate(0)?;
        if due == 0 {
            w.set_data_file(0, "serf/local.keyring", None);
        }
        w.launch(0);
        w.serves(0)?;
        let pools = w.get(0, "operator/keyring")?.to_string().matches(&key).count();
        ensure_eq!(pools, due, "pools with an installed key");
    }
    Ok(())
}

/// Checks that a blocking query for a service's mesh connections wakes when a proxy reports a new
/// caller or an intention is added, but not when a token is created.
fn wake_connections(w: &mut World) -> Checked {
    let line = "GET /v1/quorate/connections/db";
    let intention = json!({"SourceName": "web", "DestinationName": "db", "Action": "deny"});
    for (change, body) in [
        ("POST /v1/quorate/proxy/counts", json!([{"source": "web", "destination": "db"}])),
        ("POST /v1/connect/intentions", intention),
    ] {
        let index = w.send((1, MANAGEMENT), line, "")?.index;
        let mut query = w.begin(1, &format!("{line}?index={index}&wait=8s"), String::new());
        w.put(0, "acl/token", json!({}))?;
        w.pass(400)?;
        ensure!(query.try_recv().is_err(), "a new token ends {line}");
        w.request(1, change, &body)?;
        let began = w.ms();
        w.finish(query)?;
        ensure!(w.ms() - began <= 3000, "it returns {} ms after {change}", w.ms() - began);
    }
    Ok(())
}

/// Checks that a server with a full disk names the disk in errors, retries slowly, and can still
/// shut down. While it is down, its client agent must remember the requests that it has allowed by
/// default, so that `acl suggest` later proposes rules for them.
fn lose_server(w: &mut World) -> Checked {
    let mut config = allowing(server(json!({})));
    config["acl"]["tokens"] = json!({"initial_management": MANAGEMENT});
    w.start_guest(0, &config);
    w.start_guest(1, &allowing(json!({"retry_join": ["n1"]})));
    w.serves(1)?;
    w.get(1, "agent/connect/ca/leaf/web")?;
    wake_connections(w)?;
    lock(&w.machines[0].disk).is_full = true;
    drop(w.begin(1, "PUT /v1/kv/large", "x".repeat(400_000)));
    w.pass(2000)?;
    let refused = lock(&w.machines[0].disk).refused;
    ensure!((1..=30).contains(&refused), "{refused} writes to a full disk in 2 s");
    w.refuses(1, "PUT /v1/kv/ready", "disk", 500)?;
    w.terminate(1).and_then(|()| w.terminate(0))?;
    w.heal();
    w.launch(1);
    w.within(5000, |w| w.get(1, "agent/services").map(drop))?;
    w.send((1, ""), "PUT /v1/agent/service/register", json!({"Name": "unlisted"}).to_string())?;
    let line = format!("GET /v1/agent/connect/ca/leaf/{}", "x".repeat(600));
    w.refuses(1, &line, "the service name", 500)?;
    w.pass(4500)?;
    w.launch(0);
    w.within(8000, |w| {
        let suggestions = w.get(0, "acl/suggestions")?.to_string();
        ensure!(suggestions.contains("unlisted"), "it suggests {suggestions}");
        Ok(())
    })
}

/// Starts an agent, and checks that its first DNS answer for `app` has the ports `due`. Returns the
/// milliseconds until that answer.
fn first_answer(w: &mut World, host: usize, due: &[u16]) -> Checked<u64> {
    let began = w.ms();
    w.launch(host);
    w.pass(200)?;
    ensure_eq!(w.resolve(host, "app.service")?, due, "the first answer of n{}", host + 1);
    Ok(w.ms() - began)
}

/// Checks that a restarted agent delays its first answers until the agents that had services are
/// back, unless they are known to have failed.
fn restart_together(w: &mut World) -> Checked {
    for host in 0..4 {
        let services =
            if host < 3 { json!([{"name": "app", "port": host + 1}]) } else { json!([]) };
        w.start_guest(host, &client(json!({"retry_join": ["n1", "n2"], "services": services})));
    }
    w.within(3000, |w| w.resolves(0, "app.service", &[1, 2, 3]))?;
    w.pass(1000)?;
    w.terminate(0)?;
    (1..4).for_each(|host| w.kill(host));
    [0, 1].into_iter().for_each(|host| w.launch(host));
    w.pass(200)?;
    let early = w.begin(0, "GET /v1/health/service/app?passing", String::new());
    w.pass(600)?;
    w.launch(2);
    let began = w.ms();
    let found = ports(&w.finish(early)?.json());
    let time = w.ms() - began;
    ensure!(found.len() == 3 && time <= 900, "{time} ms after the last start, it has {found:?}");
    w.pass(2000)?;
    w.terminate(0)?;
    w.kill(2);
    w.within(6000, |w| w.resolves(1, "app.service", &[1, 2]))?;
    let time = first_answer(w, 0, &[1, 2])?;
    ensure!(time <= 1500, "beside a failed agent, the first answer takes {time} ms");
    Ok(())
}

/// Checks that a client that still has other members joins a new agent at the address of a pruned
/// member or of its dead server. The new agents have no join addresses themselves.
fn find_successors(w: &mut World) -> Checked {
    w.start_guest(0, &server(json!({})));
    w.start_guest(2, &client(json!({})));
    w.start_guest(1, &client(json!({"retry_join": ["n1", "n3"]})));
    w.serves(2)?;
    w.pass(1000)?;
    w.forget_logs();
    w.pass(2000)?;
    ensure_eq!(w.logged(1, "retry_join"), 0, "log lines after all addresses have answered");
    w.start_guest(2, &client(json!({"node_name": "successor"})));
    w.pass(2000)?;
    w.put(1, "agent/force-leave/n3?prune", Value::Null)?;
    meets(w, 0, "successor", 6000)?;
    ensure_eq!(w.logged(1, "joined the cluster: contacted=1"), 1, "joins of one new address");
    w.kill(0);
    w.pass(5000)?;
    w.start_guest(0, &server(json!({"node_name": "second"})));
    meets(w, 1, "second", 1500)?;
    // Once the old servers are pruned, only a client with no other join address finds the next
    // server, so start such a client.
    w.start_guest(3, &client(json!({"retry_join": ["n1"]})));
    w.pass(1500)?;
    w.kill(0);
    w.pass(1500)?;
    for name in ["n1", "second"] {
        w.send((3, MANAGEMENT), &format!("PUT /v1/agent/force-leave/{name}?prune"), "")?;
    }
    w.pass(3000)?;
    w.start_guest(0, &server(json!({"node_name": "third"})));
    meets(w, 3, "third", 1500)?;
    w.serves(3)
}

/// Runs each test of this file on empty disks, and kills all agents before each test.
pub(super) fn begin_clusters(w: &mut World, _: usize) -> Checked {
    let hosts = w.scenario.members();
    let mut parts: Vec<fn(&mut World) -> Checked> =
        vec![find_itself, find_nobody, meet_datacenter, rendezvous, forget_keys, lose_server];
    if hosts >= 4 {
        parts.push(meet_namesake);
        parts.push(restart_together);
        parts.push(find_successors);
    }
    w.lend(0..hosts, |w| {
        parts.into_iter().try_for_each(|part| {
            (0..hosts).for_each(|host| w.kill(host));
            w.forget_logs();
            part(w)
        })
    })
}
