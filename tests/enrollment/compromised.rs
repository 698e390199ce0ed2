//! What root on a client can do with the shipped binary, in a cluster from a plain `init`.

use std::fs;

use hickory_proto::rr::RecordType;

use crate::{
    enrollment::{
        hosts::{SOON, secret},
        joining::Host,
    },
    support::{eventually, http, lab},
};

#[test]
fn a_limited_host_announces_no_other_service_by_editing_its_configuration() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite("-service=shop"));
    let lists = |service: &str| {
        !server.dig(&format!("{service}.service.consul"), RecordType::A).answers().is_empty()
    };
    let services = r#"services = [{ name = "shop", port = 80 }, { name = "db", port = 5432 }]"#;
    fs::write(c1.file("services.hcl"), services).unwrap();
    c1.ok("reload");
    eventually("its own service is in DNS", SOON, || lists("shop"));

    c1.await_saved_token(&secret(&c1, "host"));
    client.kill();
    for file in ["cluster.hcl", "cluster-servers.hcl"].map(|name| c1.file(name)) {
        let settings = fs::read_to_string(&file).unwrap();
        fs::write(file, settings.replace("\nenrollment {", "\n#enrollment {")).unwrap();
    }
    let _unrestrained = c1.start();
    eventually("it believes itself", SOON, || c1.ok("catalog services").contains("db"));
    eventually("doctor names the host", SOON, || {
        assert!(!lists("db"));
        s1.run("doctor").stdout.contains("gossip is refused: c1")
    });
    assert!(!lists("db"));
    s1.ok("hosts -enforce=false");
    eventually("only enforcement has kept it out", 2 * SOON, || lists("db"));
}

#[test]
fn a_host_that_may_announce_all_services_configures_none() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _agents = [s1.set_up("init"), c1.set_up(&s1.invite(""))];
    let entry = r#"{"Kind": "service-defaults", "Name": "db", "MaxInboundConnections": 1}"#;
    let write = format!("config write {}", lab.write("db.json", entry).display());
    c1.fails(&write, "403");
    s1.ok(&write);
    c1.fails("config delete -kind=service-defaults -name=db", "403");
}

#[test]
fn the_switch_shows_external_services_and_ends_answers_through_tags() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let server = s1.set_up("init -enforce=false");
    let path = format!("/v1/catalog/register?token={}", secret(&s1, "management"));
    for body in [
        r#"{"Node":"x","Address":"127.0.0.8","Service":{"Service":"db.web","Tags":["v1"]}}"#,
        r#"{"Node":"y","Address":"127.0.0.9",
            "Service":{"Service":"web","Tags":["db","v1.db","eu"]}}"#,
    ] {
        let reply = http::request_with(server.http(), "PUT", &path, body.as_bytes()).unwrap();
        assert_eq!(reply.status, 200, "{reply:?}");
    }
    let answers = |name: &str, ip: &str| {
        let reply = server.dig(&format!("{name}.service.consul"), RecordType::A);
        matches!(&reply.answers()[..], [only] if only.ends_with(ip))
    };
    eventually("the tag answers", SOON, || answers("db.web", "127.0.0.9"));
    assert!(answers("v1.db.web", "127.0.0.9"));
    eventually("it is ready", SOON, || s1.run("hosts -enforce").stdout.contains("are ready"));
    let shown = s1.ok("hosts -enforce -yes");
    assert!(shown.contains("x     service  db.web") && shown.contains("127.0.0.8"), "{shown}");
    eventually("the service has its name", SOON, || answers("db.web", "127.0.0.8"));
    assert!(answers("v1.db.web", "127.0.0.8") && answers("eu.web", "127.0.0.9"));
}

#[test]
fn a_host_leaves_no_external_node_behind_under_its_own_name() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let [server, _client] = [s1.set_up("init"), c1.set_up(&s1.invite(""))];
    let path = format!("/v1/catalog/register?token={}", secret(&c1, "host"));
    c1.ok(&format!("leave -token={}", secret(&s1, "management")));
    eventually("it has left", SOON, || s1.ok("members").contains("left"));
    let body = br#"{"Node":"c1","Address":"127.0.0.9","Service":{"Service":"db"}}"#;
    let reply = http::request_with(server.http(), "PUT", &path, body).unwrap();
    assert!(reply.status == 403 && reply.body.contains("node:write"), "{reply:?}");
}
