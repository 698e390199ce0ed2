//! ACME through a client agent in a cluster from `init`, where the leader checks each signature.

use serde_json::json;

use super::{
    SOON, WEB,
    client::{Client, outcome},
    der,
};
use crate::{
    enrollment::{hosts::token, joining::Host},
    support::{eventually, lab, require},
};

#[test]
#[ignore = "needs openssl"]
fn enforcement_keeps_accounts_and_retires_the_key_that_every_agent_can_compute() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init -enforce=false");
    let agent = c1.set_up(&s1.invite("-service=db"));
    let secret = token(&lab, &s1, "web", r#"service "web" { policy = "write" }"#);
    let binding = || agent.get(&format!("/v1/acme/key?token={secret}")).json();
    let old_binding = binding();
    let mut old = Client::new(&agent);
    assert_eq!(old.bind(&old_binding, "account").status, 201);

    s1.ok("hosts -enforce -yes");
    eventually("the client enforces", SOON, || binding() != old_binding);
    assert_eq!(old.bind(&old_binding, "account").status, 200);
    assert_eq!(old.get(WEB).status, 200);
    let mut wrong = binding();
    wrong["HMACKey"] = json!("AAAA");
    for at in [&agent, &server] {
        assert_eq!(outcome(&Client::new(at).bind(&wrong, "account")), "403 unauthorized");
        assert_eq!(Client::new(at).bind(&binding(), "account").status, 201);
    }
    let mut new = Client::new(&agent);
    assert!(new.bind(&old_binding, "account").body.contains("prints the new one"));

    let head = json!({ "alg": "EdDSA", "url": new.url("key-change"), "jwk": new.public_key() });
    let change = new.sign(&head, &json!({ "account": old.account, "oldKey": old.public_key() }));
    assert_eq!(outcome(&old.post("key-change", &change)), "200");
    new.account = old.account;
    let certificate = der(&lab, &new.get(WEB).body);
    assert_eq!(new.post("revoke", &json!({ "certificate": certificate })).status, 200);
    assert_eq!(new.post(&new.account, &json!({ "status": "deactivated" })).status, 200);
}

#[test]
#[ignore = "needs openssl"]
fn under_enforcement_a_client_gets_the_name_of_its_own_address() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let agent = c1.set_up(&s1.invite("-service=db"));
    let secret = token(&lab, &s1, "nodes", r#"node_prefix "" { policy = "write" }"#);
    let binding = agent.get(&format!("/v1/acme/key?token={secret}")).json();
    let mut client = Client::new(&agent);
    assert_eq!(client.bind(&binding, "account").status, 201);

    assert_eq!(outcome(&client.get("7f00000b.addr.dc1.consul")), "403 rejectedIdentifier");
    let own = client.get("7f00000c.addr.dc1.consul");
    assert_eq!(own.status, 200, "{}", own.body);
    let certificate = der(&lab, &own.body);
    assert_eq!(client.post("revoke", &json!({ "certificate": certificate })).status, 200);
}
