//! Tests of the agent's ACME server (RFC 8555), from which programs such as Caddy get certificates.

mod client;
mod enrolled;

use std::{fs, time::Duration};

use rcgen::{CertificateParams, KeyPair};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    mesh::intentions::ask,
    support::{Agent, Lab, eventually, http, lab, require},
    tls::service_ca::openssl,
};
use client::{Client, csr, encode, identifiers, outcome};

const SOON: Duration = Duration::from_secs(30);
const TOKEN: &str = "aaaaaaaa-1111-2222-3333-444444444444";
const WEB: &str = "web.service.consul";
const READ: &Value = &Value::Null;

/// A server with the service `web`.
fn server(lab: &Lab, name: &str, settings: &str) -> Agent {
    let settings = format!(r#"-hcl=services = [{{ name = "web", tags = ["v1"] }}] {settings}"#);
    let agent = lab.agent(name, "127.0.0.11").server().arg(settings).start();
    let path = format!("/v1/kv/a?token={TOKEN}");
    eventually("it leads", SOON, || agent.put(&path).status == 200);
    agent
}

fn server_with_acls(lab: &Lab) -> Agent {
    let tokens = format!(r#"tokens {{ initial_management = "{TOKEN}" }}"#);
    server(lab, "one", &format!(r#"acl {{ enabled = true default_policy = "deny" {tokens} }}"#))
}

fn manage(agent: &Agent, method: &str, path: &str, body: &Value) -> Value {
    let (status, answer) = ask(agent, method, &format!("/v1/{path}?token={TOKEN}"), body);
    assert_eq!(status, 200, "{answer}");
    answer
}

/// The secret and the accessor of a new token for some services.
fn token(agent: &Agent, services: &[&str]) -> [String; 2] {
    let identities: Vec<_> = services.iter().map(|name| json!({ "ServiceName": name })).collect();
    let token = manage(agent, "PUT", "acl/token", &json!({ "ServiceIdentities": identities }));
    ["SecretID", "AccessorID"].map(|name| token[name].as_str().unwrap().to_owned())
}

/// After the ACL token behind an ACME account is deleted, requests must fail with
/// `accountDoesNotExist`, because that error makes Caddy create a new account by itself.
#[test]
#[ignore = "needs openssl"]
fn without_its_token_an_account_counts_as_gone() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = server_with_acls(&lab);
    let [secret, accessor] = token(&agent, &["web"]);
    let mut client = Client::new(&agent);
    assert_eq!(outcome(&client.create_account(&json!({}))), "403 externalAccountRequired");
    assert_eq!(outcome(&client.register(&token(&agent, &[])[0], "account")), "403 unauthorized");
    assert_eq!(outcome(&client.register(&secret, "order")), "400 malformed");
    assert!(client.register(&secret, "account").json()["externalAccountBinding"].is_object());
    assert!(client.get(WEB).body.starts_with("-----BEGIN CERTIFICATE-----"));
    let refused = client.post("order", &identifiers(&["db.service.consul"])).json();
    assert!(refused["detail"].as_str().unwrap().contains(r#"service "db""#), "{refused}");

    manage(&agent, "DELETE", &format!("acl/token/{accessor}"), &Value::Null);
    eventually("the account is gone", SOON, || {
        outcome(&client.get(WEB)) == "400 accountDoesNotExist"
    });
    assert!(client.get(WEB).body.contains("quorate acme"));
    assert_eq!(client.register(&token(&agent, &["web"])[0], "account").status, 201);
    assert_eq!(client.get(WEB).status, 200);
}

#[test]
#[ignore = "needs openssl"]
fn a_name_needs_permission_for_every_service_that_it_can_lead_to() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = server_with_acls(&lab);
    for name in ["v1.web", "v2.web"] {
        manage(&agent, "PUT", "agent/service/register", &json!({ "Name": name }));
    }
    let query = json!({ "Name": "nearest", "Service": { "Service": "db" } });
    manage(&agent, "POST", "query", &query);
    let rules = json!({ "Name": "dots", "Rules": r#"service_prefix "v" { policy = "write" }"# });
    manage(&agent, "PUT", "acl/policy", &rules);
    let dots = manage(&agent, "PUT", "acl/token", &json!({ "Policies": [{ "Name": "dots" }] }));
    let mut web = Client::new(&agent);
    let mut dotted = Client::new(&agent);
    web.register(&token(&agent, &["web"])[0], "account");
    dotted.register(dots["SecretID"].as_str().unwrap(), "account");
    for (name, want) in [
        ("v1.web.service.consul", [403, 403]),
        ("v2.web.service.consul", [403, 200]),
        ("v3.web.service.consul", [200, 403]),
        ("web.db.service.consul", [403, 403]),
        ("web.node.consul", [403, 403]),
        ("nearest.query.consul", [403, 403]),
    ] {
        assert_eq!([web.get(name).status, dotted.get(name).status], want, "{name}");
    }
    let der = der(&lab, &web.get(WEB).body);
    assert_eq!(outcome(&dotted.post("revoke", &json!({ "certificate": der }))), "403 unauthorized");
}

#[test]
fn a_host_gets_all_names_that_dns_has_for_it() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one.example.com", r#"alt_domain = "example.internal""#);
    let query = json!({ "Name": "nearest", "Service": { "Service": "web" } });
    assert_eq!(ask(&agent, "POST", "/v1/query", &query).0, 200);
    let client = Client::registered(&agent);
    let given = "one.example.com.node.consul one.example.com.node.dc1.example.internal \
                 WEB.service.dc1.consul v1.web.service.consul web.service.dc1.dc.consul \
                 web.service.example.internal web.virtual.consul web.connect.consul \
                 nearest.query.consul consul.service.consul 7f00000b.addr.dc1.consul";
    for name in given.split_whitespace() {
        assert_eq!(outcome(&client.get(name)), "200", "{name}");
    }
    let long = format!("{}{WEB}", "a.".repeat(120));
    let refused = "web.service.dc2.consul *.service.consul *.web.service.consul db.service.consul \
                   two.node.consul web.service.consul.example service.consul server.dc1.consul \
                   localhost web.service.consul. other.query.consul 7f00000c.addr.dc1.consul \
                   _web._tcp.service.consul .web.service.consul";
    for name in refused.split_whitespace().chain([&*long, ""]) {
        assert_eq!(outcome(&client.get(name)), "403 rejectedIdentifier", "{name}");
    }
}

/// Tests that the agent validates each request's signature, nonce and URL (RFC 8555, section 6).
#[test]
fn requests_are_checked() {
    let Some(lab) = lab!() else { return };
    let agent = server(&lab, "one", "");
    let client = Client::registered(&agent);
    let order = identifiers(&[WEB]);
    let with = |by: &Client<'_>, path: &str, name: &str, value: Value| {
        let mut head = by.head(path);
        head[name] = value;
        by.send(path, &by.sign(&head, &order))
    };
    for (name, value, want) in [
        ("alg", json!("none"), "400 badSignatureAlgorithm"),
        ("alg", json!("ES256"), "400 malformed"),
        ("jwk", client.public_key(), "400 malformed"),
        ("kid", json!(client.url("account/other")), "400 accountDoesNotExist"),
        ("nonce", Value::Null, "400 badNonce"),
        ("nonce", json!("not base64"), "400 malformed"),
        ("url", json!("https://other.example/acme/order"), "403 unauthorized"),
        ("b64", json!(false), "400 malformed"),
    ] {
        assert_eq!(outcome(&with(&client, "order", name, value)), want, "{name}");
    }
    let algorithms = with(&client, "order", "alg", json!("HS256")).json()["algorithms"].clone();
    assert!(algorithms.as_array().unwrap().contains(&json!("ES256")));
    let weak = json!({ "kty": "RSA", "e": "AQAB", "n": encode([255; 64]) });
    assert_eq!(outcome(&with(&Client::new(&agent), "account", "jwk", weak)), "400 badPublicKey");
    let mut signed = client.sign(&client.head("order"), &order);
    assert_eq!(outcome(&client.send("order", &signed)), "201");
    assert_eq!(outcome(&client.send("order", &signed)), "400 badNonce");
    signed["header"] = json!({});
    assert_eq!(outcome(&client.send("order", &signed)), "400 malformed");
    let plain = http::request_with(agent.http(), "POST", "/acme/order", b"{}").unwrap();
    assert_eq!(outcome(&plain), "415 malformed");
    assert_eq!(outcome(&agent.get("/acme/order")), "405 malformed");
    let directory = client.post("directory", READ).json();
    assert!(directory["revokeCert"].is_string() && directory["keyChange"].is_string());
}

/// Tests account management (RFC 8555, section 7.3). The client asks two agents in turn.
#[test]
fn an_account_gets_another_key_and_is_deactivated() {
    let Some(lab) = lab!() else { return };
    let one = server(&lab, "one", "");
    let two = lab.agent("two", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    two.sees(&[("one", "alive"), ("two", "alive")], SOON);
    let mut old = Client::registered(&one);
    let mut new = Client::new(&one);
    let other = Client::registered(&one);
    let account = old.account.clone();
    let change = |to: &Client<'_>, old_key: Value| {
        let head = json!({ "alg": "EdDSA", "url": to.url("key-change"), "jwk": to.public_key() });
        old.post("key-change", &to.sign(&head, &json!({ "account": account, "oldKey": old_key })))
    };
    assert_eq!(outcome(&change(&new, other.public_key())), "400 malformed");
    let taken = change(&other, old.public_key());
    assert_eq!((taken.status, taken.header("location")), (409, Some(&*other.account)));
    let order = old.post("order", &identifiers(&[WEB])).header("location").unwrap().to_owned();
    assert_eq!(outcome(&change(&new, old.public_key())), "200");
    assert_eq!(outcome(&old.get(WEB)), "400 malformed");
    let found = new.create_account(&json!({ "onlyReturnExisting": true }));
    assert_eq!((found.status, &new.account), (200, &account));
    assert_eq!(new.follow(&found.json()["orders"], READ).json(), json!({ "orders": [order] }));
    assert_eq!(old.create_account(&json!({})).status, 201);
    assert_ne!(old.account, account);

    let end = json!({ "status": "deactivated" });
    assert_eq!(outcome(&other.post(&account, &end)), "403 unauthorized");
    new.agent = &two;
    eventually("the other agent knows it", SOON, || new.get("two.node.consul").status == 200);
    assert_eq!(new.post(&account, &end).json()["status"], "deactivated");
    new.agent = &one;
    assert_ne!(new.get(WEB).status, 200);
    eventually("it is refused", SOON, || outcome(&new.get(WEB)) == "401 unauthorized");
    assert_eq!(outcome(&new.create_account(&json!({}))), "401 unauthorized");
}

/// Tests orders and authorizations (RFC 8555, sections 7.4 and 7.5).
#[test]
#[ignore = "needs openssl"]
fn an_order_is_fulfilled_as_it_is_or_refused() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = server(&lab, "one", "");
    let client = Client::registered(&agent);
    let other = Client::registered(&agent);
    let order_with = |name: &str, value: Value| {
        let mut wanted = identifiers(&[WEB, WEB]);
        wanted[name] = value;
        client.post("order", &wanted)
    };
    assert_eq!(outcome(&order_with("notAfter", json!("2100-01-01T00:00:00Z"))), "400 malformed");
    let ip = json!([{ "type": "ip", "value": "127.0.0.1" }]);
    assert_eq!(outcome(&order_with("identifiers", ip)), "400 unsupportedIdentifier");
    assert_eq!(client.post("order", &identifiers(&[WEB; 100])).status, 201);
    assert_eq!(client.post("order", &identifiers(&[WEB; 101])).status, 400);
    let long: Vec<_> = (0..100).map(|n| format!("{}{n}.{WEB}", "tag.".repeat(50))).collect();
    let long: Vec<_> = long.iter().map(String::as_str).collect();
    assert_eq!(outcome(&client.post("order", &identifiers(&long))), "403 rejectedIdentifier");
    let order = order_with("replaces", json!("AA.AA")).json();
    let request = |options: &str| {
        openssl(&lab, &format!("req -new -nodes -keyout k -outform DER -out csr {options}"));
        fs::read(lab.path("csr")).unwrap()
    };
    let good = request(&format!("-newkey ec -pkeyopt ec_paramgen_curve:P-521 -subj /CN={WEB}"));
    let key = KeyPair::generate().unwrap();
    for bad in [
        [&good[..good.len() - 4], &[0; 4]].concat(),
        request(&format!("-newkey rsa:1024 -subj /CN={WEB}")),
        request(&format!("-newkey ed25519 -subj /CN=a.example -addext subjectAltName=DNS:{WEB}")),
        csr(&[WEB, "127.0.0.1"], &key),
        csr(&[WEB, "v1.web.service.consul"], &key),
        csr(&[WEB], &other.key),
    ] {
        assert_eq!(outcome(&client.finalize(&order, &bad)), "400 badCSR");
    }
    assert_eq!(other.finalize(&order, &good).status, 404);
    let done = client.finalize(&order, &good).json();
    assert_eq!((&done["status"], &done["replaces"]), (&json!("valid"), &json!("AA.AA")), "{done}");
    assert_eq!(outcome(&client.finalize(&order, &good)), "403 orderNotReady");
    assert_eq!(other.follow(&done["certificate"], READ).status, 404);

    let order = client.post("order", &identifiers(&[WEB])).json();
    let url = &order["authorizations"][0];
    let authorization = client.follow(url, READ).json();
    let challenge = client.follow(&authorization["challenges"][0]["url"], &json!({})).json();
    assert!(authorization["expires"].is_string() && challenge["validated"].is_string());
    let end = json!({ "status": "deactivated" });
    assert_eq!(other.follow(url, &end).status, 404);
    assert_eq!(client.follow(url, &end).json()["status"], "deactivated");
    assert_eq!(outcome(&client.finalize(&order, &good)), "403 orderNotReady");
}

/// The first certificate of a PEM chain, as base64url-encoded DER for an ACME request.
fn der(lab: &Lab, chain: &str) -> String {
    lab.write("chain.pem", chain);
    openssl(lab, "x509 -in chain.pem -outform DER -out leaf.der");
    encode(fs::read(lab.path("leaf.der")).unwrap())
}

/// Tests revocation (RFC 8555, section 7.6) and renewal information (RFC 9773).
#[test]
#[ignore = "needs openssl"]
fn a_revoked_certificate_is_due_for_renewal() {
    let Some(lab) = lab!() else { return };
    require(&["openssl"]);
    let agent = server(&lab, "one", "");
    let client = Client::registered(&agent);
    let holder = Client::new(&agent);
    for by in [&client, &holder] {
        let revoke = json!({ "certificate": der(&lab, &client.get_for(WEB, &holder.key).body) });
        let hex = openssl(&lab, "x509 -in chain.pem -noout -serial").replace("serial=", "");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        let serial: Vec<u8> = (0..hex.trim().len()).step_by(2).map(byte).collect();
        let path = format!("/acme/renewal/AA.{}", encode(&serial));
        let is_due = || {
            let start = agent.get(&path).json()["suggestedWindow"]["start"].clone();
            start.as_str().unwrap().parse::<jiff::Timestamp>().unwrap() < jiff::Timestamp::now()
        };
        let mut forged = CertificateParams::new([WEB.to_owned()]).unwrap();
        forged.serial_number = Some(serial.into());
        let forged = json!({ "certificate": encode(forged.self_signed(&by.key).unwrap().der()) });
        assert_eq!(by.post("revoke", &forged).status, 404);
        assert_eq!(outcome(&Client::new(&agent).post("revoke", &revoke)), "403 unauthorized");
        assert_eq!(outcome(&by.post("revoke", &json!({ "reason": 7 }))), "400 badRevocationReason");
        assert!(!is_due());
        assert_eq!(outcome(&by.post("revoke", &revoke)), "200");
        eventually("it is due", SOON, is_due);
        assert_eq!(outcome(&by.post("revoke", &revoke)), "400 alreadyRevoked");
    }
    assert_eq!(agent.get("/acme/renewal/AA.AA").status, 404);
}

#[test]
fn an_order_is_ready_again_if_its_client_disconnects() {
    let Some(lab) = lab!() else { return };
    let mut server = server(&lab, "server", "");
    let spec = lab.agent("client", "127.0.0.12").arg("-retry-join=127.0.0.11");
    let agent = spec.arg(r#"-hcl=service { name = "web" }"#).start();
    eventually("it has a leader", SOON, || agent.put("/v1/kv/a").status == 200);
    let client = Client::registered(&agent);
    let reply = client.post("order", &identifiers(&[WEB]));
    let url = reply.header("location").unwrap();
    let order = reply.json();
    let path = order["finalize"].as_str().unwrap();
    let csr = csr(&[WEB], &KeyPair::generate().unwrap());
    server.process.signal(Signal::STOP);
    let stream =
        client.begin(path, &client.sign(&client.head(path), &json!({ "csr": encode(&csr) })));
    let is = |status: &str| client.post(url, READ).json()["status"] == status;
    eventually("it is being signed", SOON, || is("processing"));
    drop(stream);
    eventually("it is ready", SOON, || is("ready"));
    server.process.signal(Signal::CONT);
    eventually("it is signed", SOON, || client.finalize(&order, &csr).json()["status"] == "valid");
}
