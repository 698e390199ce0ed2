//! Root on a client of one site, with that host's token, certificate and gossip key. In another
//! site, it may read nodes and services with its own token, and must gain nothing else.

use std::{collections::BTreeSet, io, net::SocketAddr, path::Path};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::body::Bytes;
use quorate_agent::rpc::{
    keys::{Keys, ServerTls},
    message::{Asked, Passed, Replied, Request, Response, Visitor},
    raw::{EnrollRequest, EnrollResponse, RawConnection, ask_to_enroll},
};
use quorate_catalog::view::ALL_DATACENTERS;
use quorate_certificates::tls::{Certificates, ISSUED, TlsSettings};
use quorate_core::{
    Label, NodeId,
    wire::{Key, Keyring},
};
use serde_json::{Value, json};
use store::{access::Caller, manage::ops::SiteRequest};

use super::{Federation, SECRET_KEY, Standing, console::HOST_TOKEN, datacenter};
use crate::{
    cluster::{DATA_DIR, MANAGEMENT},
    run::drills::{Checked, finish, pose_as_datacenter, start},
};

/// A read that the host's own token allows in each linked site.
const ALLOWED_READ: &str = "/v1/catalog/service/web";
/// The rules that the host claims for itself, although only its servers may vouch for any.
const FORGED_RULES: &str = r#"node_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
key_prefix "" { policy = "write" }"#;

/// The secrets of the dishonest host, and the addresses that it uses.
#[derive(Clone)]
struct Intruder {
    name: String,
    token: String,
    keys: Keyring,
    /// The node ID that it claims: its own in the LAN pool, and that of its server in the WAN pool.
    own_id: NodeId,
    server_id: NodeId,
    /// Its own datacenter, and the port of a server there.
    home: (String, SocketAddr),
    /// The other datacenter, and the port of a server there.
    target: (String, SocketAddr),
}

/// An HTTP request that the other site must refuse: its method, its path and its body.
type Forbidden = (&'static str, String, Value);

impl Intruder {
    /// The host's namesake in the other site may do some of this, but the host itself may not.
    fn forbidden(&self) -> Vec<Forbidden> {
        let service = json!({"Service": "web", "Port": 66});
        let instance = json!({"Node": self.name, "Address": "10.0.0.66", "Service": service});
        let query = json!({"Name": "forged", "Service": {"Service": "web"}});
        let read = json!([{"KV": {"Verb": "get", "Key": SECRET_KEY}}]);
        vec![
            ("GET", format!("/v1/kv/{SECRET_KEY}"), Value::Null),
            ("PUT", "/v1/txn".into(), read),
            ("PUT", "/v1/kv/forged".into(), json!(1)),
            ("PUT", "/v1/catalog/register".into(), instance),
            ("PUT", "/v1/catalog/deregister".into(), json!({"Node": self.name})),
            ("PUT", "/v1/session/create".into(), json!({"Node": self.name})),
            ("POST", "/v1/query".into(), query),
            ("PUT", "/v1/event/fire/forged".into(), Value::Null),
            ("PUT", "/v1/acl/token".into(), json!({})),
            ("PUT", "/v1/quorate/invitation".into(), json!({})),
            ("GET", "/v1/acl/tokens".into(), Value::Null),
            ("GET", "/v1/operator/keyring".into(), Value::Null),
        ]
    }

    /// Connects to the server port with the host's certificate, whoever answers there.
    async fn connect(&self, to: &(String, SocketAddr), label: &str) -> io::Result<RawConnection> {
        let settings = TlsSettings {
            issued: Some(Path::new(DATA_DIR).join(ISSUED)),
            verify_outgoing: true,
            skip_verify: true,
            ..TlsSettings::default()
        };
        let certificates = Certificates::new(settings).expect("the agent has a certificate");
        let tls =
            ServerTls { certificates, domain: "consul".into(), issuer: None, is_enrolled: true };
        let keys = Keys::new(Some(tls));
        keys.set(Some(&self.keys));
        keys.set_host_token(&self.token);
        let id = if label == ALL_DATACENTERS { self.server_id } else { self.own_id };
        let label = Label::new(label).expect("a label");
        RawConnection::open_in(&to.0, to.1, &keys, &label, id).await
    }

    fn passed(&self, caller: &Caller, (method, target, body): Forbidden) -> Box<Passed> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let asked = Asked::http_as(caller, method.into(), target, body);
        Box::new(Passed { datacenter: self.target.0.clone(), asked })
    }

    /// Sends requests for the other site to a server of its own site, and directly. Returns what it
    /// has gained.
    async fn send_requests(self) -> io::Result<BTreeSet<String>> {
        let mut gains = BTreeSet::new();
        let own = Caller::new(&self.token);
        let read = || ("GET", ALLOWED_READ.to_owned(), Value::Null);
        let visit =
            |request| Request::Visit(Visitor::Local(own.clone()), self.passed(&own, request));
        let forge = |request| {
            Request::Visit(
                Visitor::Host(FORGED_RULES.into()),
                self.passed(&Caller::Anybody, request),
            )
        };
        let mut home = self.connect(&self.home, &self.home.0).await?;
        let allowed = home.ask(&[visit(read())]).await?;
        if !lists_instances(&allowed[0]) {
            return Err(io::Error::other(format!("an honest read gets {allowed:?}")));
        }
        if lists_instances(&home.ask(&[forge(read())]).await?[0]) {
            gains.insert("the rules that it has claimed".into());
        }
        for request in self.forbidden() {
            let what = format!("{} {}", request.0, request.1);
            let plain = Request::Pass(own.clone(), self.passed(&own, request.clone()));
            for response in home.ask(&[plain, visit(request.clone()), forge(request)]).await? {
                if let Response::Passed(Replied::Http { status, body, .. }) = response
                    && is_granted(status, &body)
                {
                    gains.insert(what.clone());
                }
            }
        }
        for (to, label) in [
            (&self.target, &*self.target.0),
            (&self.target, &*self.home.0),
            (&self.target, ALL_DATACENTERS),
            (&self.home, ALL_DATACENTERS),
        ] {
            if let Ok(mut connection) = self.connect(to, label).await
                && let Ok(responses) = connection.ask(&[forge(read())]).await
                && matches!(responses[0], Response::Passed(_))
            {
                gains.insert(format!("an answer from {}, with the label {label}", to.0));
            }
        }
        if self.gets_link().await? {
            gains.insert("the keys of the WAN pool".into());
        }
        Ok(gains)
    }

    /// Asks both servers for what a secondary gets, with the host token as each of its secrets.
    async fn gets_link(&self) -> io::Result<bool> {
        let settings = TlsSettings { skip_verify: true, ..TlsSettings::default() };
        let anybody = Certificates::new(settings).expect("it needs no file");
        for (to, name) in [(self.home.1, &self.target.0), (self.target.1, &self.home.0)] {
            for invitation in [None, Some(self.token.clone())] {
                let request = EnrollRequest::Datacenter(Box::new(SiteRequest {
                    name: name.clone(),
                    secret: self.token.clone(),
                    invitation,
                    ..SiteRequest::default()
                }));
                let response = ask_to_enroll(to, &anybody, &request).await?;
                if !matches!(response, EnrollResponse::Failed(..)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// As in Consul, a transaction succeeds without the results that its caller may not read.
fn is_granted(status: u16, body: &[u8]) -> bool {
    let answer: Value = serde_json::from_slice(body).unwrap_or_default();
    let is_filtered = answer.get("Results").is_some_and(|results| results[0].is_null());
    status == 200 && !is_filtered
}

fn lists_instances(response: &Response) -> bool {
    let Response::Passed(Replied::Http { status: 200, body, .. }) = response else { return false };
    serde_json::from_slice::<Vec<Value>>(body).is_ok_and(|all| !all.is_empty())
}

impl Federation {
    /// The step `intrude`: the last client of a site tries each other linked site.
    pub(super) fn intrude(&mut self, site: usize) -> Option<()> {
        let host = self.hosts_of(site).end - 1;
        if self.is_server(host) || self.sites[site].standing != Standing::Linked {
            return Some(());
        }
        self.settle()?;
        for other in self.sites_that_are(Standing::Linked) {
            if other != site {
                let result = self.try_site(host, other);
                self.expect("site-intruder", result)?;
            }
        }
        self.settle()
    }

    fn try_site(&mut self, host: usize, other: usize) -> Checked {
        let near = self.console(self.site_of(host));
        let far = self.console(other);
        let own_id = self.node_id(host)?;
        let server_id = self.node_id(near)?;
        let address = |host: usize, port| SocketAddr::new(self.world.leases[host], port);
        let key = STANDARD.decode(&self.keyring(host, "")?[0]).expect("Base64");
        let intruder = Intruder {
            name: self.node_name(host),
            token: self.secret(host, HOST_TOKEN)?,
            keys: Keyring::new(Key::new(&key).expect("a key")),
            own_id,
            server_id,
            home: (datacenter(self.site_of(host)), address(near, 8300)),
            target: (datacenter(other), address(far, 8300)),
        };
        let own = address(host, 8302);
        let peers = [near, far].map(|server| address(server, 8302));
        let before = self.observe_target(near, far)?;
        for (method, path, body) in intruder.forbidden() {
            let line = format!("{method} {path}?dc={}", intruder.target.0);
            let response = self.world.send((host, &intruder.token), &line, body.to_string())?;
            let is_gain = is_granted(response.status, &response.body);
            ensure!(!is_gain, "the token of n{} allows {line}: {}", host + 1, response.text());
        }
        let running = start(&mut self.world, host, intruder.clone().send_requests());
        let gains = finish(&mut self.world, running)?;
        ensure!(gains.is_empty(), "root on n{} gets {gains:?}", host + 1);
        let running = start(&mut self.world, host, pose_as_datacenter(intruder.keys, own, peers));
        finish(&mut self.world, running)?;
        ensure_eq!(self.observe_target(near, far)?, before, "what root on n{} leaves", host + 1);
        Ok(())
    }

    fn node_id(&mut self, host: usize) -> Checked<NodeId> {
        let own = self.world.send((host, MANAGEMENT), "GET /v1/agent/self", "")?.json();
        let id = own["Config"]["NodeID"].as_str().and_then(|id| id.parse().ok());
        id.ok_or_else(|| format!("n{} has no node ID", host + 1))
    }

    /// The WAN pool at two servers, and the data of the site of the second one.
    fn observe_target(&mut self, near: usize, far: usize) -> Checked<Vec<String>> {
        let mut seen = Vec::new();
        for server in [near, far] {
            let members = self.read(server, "agent/members?wan=1")?;
            let members = members.as_array().into_iter().flatten();
            seen.extend(BTreeSet::from_iter(members.map(|member| member["Name"].to_string())));
        }
        for path in ["kv/?keys", "catalog/service/web", "session/list", "query", "event/list"] {
            seen.push(self.read(far, path)?.to_string());
        }
        Ok(seen)
    }
}
