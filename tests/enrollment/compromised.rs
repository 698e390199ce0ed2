//! What root on a client can do with the shipped binary, in a cluster from a plain `init`.

use std::fs;

use hickory_proto::rr::RecordType;

use crate::{
    enrollment::{hosts::SOON, joining::Host},
    support::{eventually, lab},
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
