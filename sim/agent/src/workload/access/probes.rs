//! Generated requests, each with the permissions that it needs.
//!
//! A request that would change what other clients rely on is made invalid on purpose. Agents check
//! permissions first, so it gets status 400 with the permission, and 403 without it.

use serde_json::{Value, json};

use super::model::{
    EVENTS, EXTERNAL_NODE, KEYS,
    Level::{self, Read, Write},
    Need, SERVICES,
};
use crate::{
    client::Response,
    cluster::{GUARDED_CHECK, GUARDED_ID, GUARDED_SERVICE, WEB_PORT},
    random::Random,
};

/// The KV keys that always exist. Generated requests never delete them.
pub(super) const STORED_KEYS: &[&str] = KEYS.split_at(3).0;
pub(super) const QUERY: &str = "acl-q";

/// The outcome of the ACL check for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Allowed,
    Denied,
    UnknownToken,
}

/// Who checks a request's permissions: the agent with its ACL replica, the leader, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Decider {
    Agent,
    Both,
    Leader,
}

/// How to tell from a response other than 403 whether the request was allowed.
#[derive(Clone, Debug)]
enum Sign {
    Status,
    /// The body contains this text exactly if the request was allowed.
    Shows(String),
    /// This text in the body proves that the request was allowed. Its absence proves nothing,
    /// because the item may not exist.
    MayShow(String),
    /// An allowed request fails with status 500 and this text.
    Fails(&'static str),
    /// The status decides, except that 404 says nothing about the permission.
    IfFound,
}

#[derive(Clone, Debug)]
pub(super) struct Probe {
    pub(super) line: String,
    pub(super) body: String,
    pub(super) needs: Vec<Need>,
    pub(super) decider: Decider,
    sign: Sign,
}

/// The session, prepared query and token that the ACL workload creates first, so that generated
/// requests can refer to them.
#[derive(Clone, Debug, Default)]
pub(super) struct Fixtures {
    /// A session on the first node.
    pub(super) session: String,
    pub(super) query: String,
    /// The accessor ID and the secret of a token without rules, which generated requests try to
    /// read.
    pub(super) token: (String, String),
    pub(super) has_host_proxy: bool,
}

fn need(resource: &'static str, name: &str, level: Level) -> Need {
    Need::Item(resource, name.into(), level)
}

fn probe(line: impl Into<String>, needs: impl Into<Vec<Need>>) -> Probe {
    let line = line.into();
    let needs = needs.into();
    Probe { line, body: String::new(), needs, decider: Decider::Agent, sign: Sign::Status }
}

impl Probe {
    fn body(self, body: &Value) -> Self {
        Self { body: body.to_string(), ..self }
    }

    fn by(self, decider: Decider) -> Self {
        Self { decider, ..self }
    }

    fn sign(self, sign: Sign) -> Self {
        Self { sign, ..self }
    }

    fn shows(self, text: &str) -> Self {
        self.sign(Sign::Shows(format!("{text:?}")))
    }

    pub(super) fn is_local_list(&self) -> bool {
        self.decider == Decider::Agent && matches!(self.sign, Sign::Shows(_))
    }

    /// Whether the request needs a leader once the agent has allowed it.
    pub(super) fn may_write_log(&self) -> bool {
        self.line.starts_with("PUT /v1/catalog/")
    }

    /// Whether the permissions for the request depend on the agent's services being in the catalog.
    pub(super) fn refers_to_catalog(&self) -> bool {
        self.line == "PUT /v1/txn" && self.body.contains(GUARDED_ID)
    }

    /// Whether default allow permits the request at an agent that has never reached its cluster.
    pub(super) fn is_open_before_the_join(&self) -> bool {
        let is_open = |need: &Need| {
            matches!(need, Need::Item("agent", ..))
                || matches!(need, Need::Item("node" | "service" | "event" | "operator", _, Read))
        };
        self.decider == Decider::Agent && self.needs.iter().all(is_open)
    }

    /// Describes the request and the agent's decision `got`, for a failure message.
    pub(super) fn text(&self, host: usize, got: Verdict) -> String {
        format!("n{} says {got:?} to {} {}", host + 1, self.line, self.body).trim().into()
    }

    /// Reads from `response` whether the ACLs have allowed the request. `None` if it says nothing
    /// about permissions.
    pub(super) fn verdict(&self, response: &Response) -> Option<Verdict> {
        let body = String::from_utf8_lossy(&response.body);
        Some(match (response.status, &self.sign) {
            (403, _) if body.contains("ACL not found") => Verdict::UnknownToken,
            (403, _) => Verdict::Denied,
            (409, _) if body.contains("Permission denied") => Verdict::Denied,
            (500, Sign::Fails(text)) if body.contains(text) => Verdict::Allowed,
            (500.., _) | (404, Sign::IfFound) => return None,
            (_, Sign::Shows(text)) if !body.contains(text) => Verdict::Denied,
            (_, Sign::MayShow(text)) if !body.contains(text) => return None,
            _ => Verdict::Allowed,
        })
    }
}

/// Makes requests for the agent of one host.
pub(super) struct Generator<'a> {
    pub(super) random: &'a mut Random,
    pub(super) fixtures: &'a Fixtures,
    pub(super) host: usize,
}

impl Generator<'_> {
    /// Generates a request whose permissions the agent checks without asking a server.
    pub(super) fn local(&mut self) -> Probe {
        match self.random.between(0, 9) {
            0..=1 => self.lookup(),
            2..=3 => self.registration(),
            4..=5 => self.catalog_change(),
            6..=7 => self.instance(),
            _ => self.agent(),
        }
    }

    pub(super) fn remote(&mut self) -> Probe {
        match self.random.between(0, 9) {
            0..=3 => self.key().by(Decider::Leader),
            4..=5 => self.session_or_query(),
            6..=7 => self.connections(),
            _ => self.management(),
        }
    }

    fn node(&self) -> String {
        format!("n{}", self.host + 1)
    }

    fn key(&mut self) -> Probe {
        let key = self.random.pick(&KEYS);
        let stored = self.random.pick(STORED_KEYS);
        let spare = self.random.pick(&KEYS[3..]);
        let tree = self.random.pick(&["acl/b", "acl/b/"]);
        let txn = |verb, key: &str, need| {
            let ops = json!([{"KV": {"Verb": verb, "Key": key, "Index": 1}}]);
            probe("PUT /v1/txn", [need]).body(&ops)
        };
        let listing = [Need::Listing("acl/"), need("key", stored, Read)];
        match self.random.between(0, 11) {
            0 => probe(format!("GET /v1/kv/{key}"), [need("key", key, Read)]),
            1 => probe(format!("GET /v1/kv/{key}?ttl"), [need("key", key, Read)]),
            2 => probe(format!("PUT /v1/kv/{key}"), [need("key", key, Write)]),
            3 => probe(format!("DELETE /v1/kv/{spare}"), [need("key", spare, Write)]),
            4 => probe(format!("DELETE /v1/kv/{tree}?recurse"), [Need::Tree("key", tree)]),
            5 => probe("GET /v1/kv/acl/?recurse", listing).shows(stored),
            6 => probe("GET /v1/kv/acl/?keys", listing).shows(stored),
            7 => txn("get-tree", "acl/", need("key", stored, Read)).shows(stored),
            8 => txn("check-index", key, need("key", key, Read)),
            9 => txn("delete-tree", tree, Need::Tree("key", tree)),
            10 => {
                let ops = [("set", key), ("get", stored)];
                let ops = ops.map(|(verb, key)| json!({"KV": {"Verb": verb, "Key": key}}));
                let needs = [need("key", key, Write), need("key", stored, Read)];
                let sign = Sign::Shows(format!("{stored:?}"));
                // If both operations have the same key, the result of the write already shows it,
                // so the read permission makes no difference.
                let needs = &needs[..if stored == key { 1 } else { 2 }];
                probe("PUT /v1/txn", needs).body(&json!(ops)).sign(sign)
            }
            _ => txn("cas", key, need("key", key, Write)),
        }
    }

    /// A request for a list that ACLs filter. An instance shows only with read access to both its
    /// service and its node.
    fn lookup(&mut self) -> Probe {
        let node = self.node();
        let name = self.random.pick(&[GUARDED_SERVICE, "ACL-B"]);
        let service = need("service", name, Read);
        let read_node = need("node", &node, Read);
        let both = [service.clone(), read_node.clone()];
        let get = |path: &str, needs: &[Need]| probe(format!("GET /v1/{path}"), needs);
        match self.random.between(0, 13) {
            0 => get(&format!("health/service/{name}"), &both).shows(&node),
            1 => get(&format!("catalog/service/{name}"), &both).shows(&node),
            2 => get(&format!("health/checks/{name}"), &both).shows(&node),
            3 => get(&format!("health/node/{node}"), &both).shows(GUARDED_CHECK),
            4 => get(&format!("catalog/node/{node}"), &both).shows(GUARDED_ID),
            5 => get(&format!("catalog/node-services/{node}"), &both).shows(GUARDED_ID),
            6 => get("catalog/services", &[service]).shows(GUARDED_SERVICE),
            7 => get("catalog/nodes", &[read_node]).shows(&node),
            8 => get("agent/members", &[read_node]).shows(&node),
            9 => get("agent/services", &[service]).shows(GUARDED_ID),
            10 => get("agent/checks", &[service]).shows(GUARDED_CHECK),
            11 => get("health/state/any", &[read_node]).shows(&node),
            12 => get(&format!("prometheus/sd?service={name}"), &both).shows(&node),
            _ => get(&format!("coordinate/node/{node}"), &[read_node]),
        }
    }

    /// May give the registration `service` an ID, tag or proxy destination that belongs to another
    /// service or to the node. Returns the extra permissions that this needs.
    fn claim(&mut self, service: &mut Value, name: &str) -> Vec<Need> {
        let guarded = need("service", GUARDED_SERVICE, Write);
        let node = self.node();
        let (field, value, needs) = match self.random.between(0, 6) {
            0 => ("ID", json!(GUARDED_ID), vec![guarded]),
            1 => ("ID", json!("consul"), vec![need("service", "consul", Write)]),
            2 if !self.fixtures.has_host_proxy => {
                ("ID", json!("quorate-proxy"), vec![need("node", &node, Write)])
            }
            3 if name == "acl-a" => ("Tags", json!(["x"]), vec![need("service", "x.acl-a", Write)]),
            4 => {
                service["Kind"] = json!("connect-proxy");
                let proxy = json!({"DestinationServiceName": "acl-ab", "Mode": "transparent"});
                ("Proxy", proxy, vec![need("service", "acl-ab", Write)])
            }
            5 => {
                service["Kind"] = json!("connect-proxy");
                let mut proxy = json!({"DestinationServiceName": name, "Mode": "transparent"});
                proxy["DestinationServiceID"] = json!(GUARDED_ID);
                ("Proxy", proxy, vec![guarded])
            }
            _ => return Vec::new(),
        };
        service[field] = value;
        needs
    }

    /// A check ID that belongs to another service or to the node, and the permission needed to use
    /// it.
    fn check_id(&mut self) -> (String, Need) {
        let guarded = need("service", GUARDED_SERVICE, Write);
        let node = self.node();
        match self.random.between(0, 3) {
            0 => (GUARDED_CHECK.into(), guarded),
            1 => (format!("_service_maintenance:{GUARDED_ID}"), guarded),
            2 => ("_node_maintenance".into(), need("node", &node, Write)),
            _ => ("serfHealth".into(), need("node", &node, Write)),
        }
    }

    /// A registration at the agent, from the manual's table "Permissions for service registration".
    /// It asks for an unsupported gateway or transparent proxy, so it never takes effect.
    fn registration(&mut self) -> Probe {
        let name = self.random.pick(&SERVICES[..2]);
        let node = self.node();
        let mut service = json!({"Name": name, "ID": "acl-new", "Port": 9, "Kind": "mesh-gateway"});
        let mut needs = vec![need("service", name, Write)];
        match self.random.between(0, 7) {
            0..=2 => needs.extend(self.claim(&mut service, name)),
            3 => {
                let (id, need) = self.check_id();
                service["Check"] = json!({"CheckID": id, "TTL": "1h"});
                needs.push(need);
            }
            4 => {
                let read = need("service", GUARDED_SERVICE, Read);
                let read_node = need("node", &node, Read);
                let later = [need("service", "acl-ab", Read), need("node", "acl-none", Read)];
                let (check, more) = self.random.pick(&[
                    (json!({"AliasService": GUARDED_ID}), vec![read]),
                    (json!({"AliasNode": node}), vec![read_node]),
                    (json!({"AliasService": "acl-ab", "AliasNode": "acl-none"}), later.into()),
                ]);
                service["Check"] = check;
                needs.extend(more);
            }
            5 => {
                service["Name"] = json!(format!("{node}.node"));
                needs = vec![need("service", &format!("{node}.node"), Write)];
                needs.push(need("node", &node, Write));
            }
            _ => needs.extend(self.claim_port(&mut service, name)),
        }
        probe("PUT /v1/agent/service/register", needs).body(&service)
    }

    /// Adds a sidecar to the registration `service`, and may make it use the port of `web` or a
    /// virtual IP. Returns the extra permissions. The port or IP needs one only if the agent has a
    /// host proxy (one mesh proxy for all its services).
    fn claim_port(&mut self, service: &mut Value, name: &str) -> Vec<Need> {
        let port = WEB_PORT + self.host as u16;
        let web = need("service", "web", Write);
        let mut proxy = json!({"Mode": "transparent"});
        let needed = match self.random.between(0, 3) {
            0 => {
                service["Port"] = json!(port);
                Some(web)
            }
            1 => {
                proxy["LocalServicePort"] = json!(port);
                Some(web)
            }
            2 => {
                service["Address"] = json!("240.0.0.9");
                Some(need("node", &self.node(), Write))
            }
            _ => None,
        };
        service["Kind"] = json!("");
        service["Connect"] = json!({"SidecarService": {"Port": 10, "Proxy": proxy}});
        let sidecar = need("service", &format!("{name}-sidecar-proxy"), Write);
        match needed {
            Some(needed) if self.fixtures.has_host_proxy => vec![needed, sidecar],
            _ => vec![sidecar],
        }
    }

    /// A write through the catalog API or a transaction. Each transaction also has an unknown verb,
    /// so it never takes effect.
    fn catalog_change(&mut self) -> Probe {
        let name = self.random.pick(&SERVICES[..2]);
        let node = self.node();
        let guarded = need("service", GUARDED_SERVICE, Write);
        let own = need("node", &node, Write);
        let named = need("service", name, Write);
        let external = need("node", EXTERNAL_NODE, Write);
        let (op, needs) = match self.random.between(0, 9) {
            0..=2 => {
                let mut service = json!({"Service": name, "ID": "acl-new"});
                let needs = [self.claim(&mut service, name), vec![named]].concat();
                (json!({"Service": {"Verb": "set", "Node": node, "Service": service}}), needs)
            }
            3 => {
                let (id, need) = self.check_id();
                let owner = self.random.pick(&[GUARDED_ID, ""]);
                let check = json!({"Node": node, "CheckID": id, "Name": "c", "ServiceID": owner});
                let needs = vec![need, if owner.is_empty() { own } else { guarded }];
                (json!({"Check": {"Verb": "set", "Check": check}}), needs)
            }
            4 => {
                let service = json!({"ID": GUARDED_ID});
                (
                    json!({"Service": {"Verb": "delete", "Node": node, "Service": service}}),
                    vec![guarded],
                )
            }
            5 => {
                let check = json!({"Node": node, "CheckID": GUARDED_CHECK});
                (json!({"Check": {"Verb": "delete", "Check": check}}), vec![guarded])
            }
            6 => (json!({"Node": {"Verb": "delete", "Node": {"Node": node}}}), vec![own]),
            7 => {
                let moved = json!({"Node": node, "Address": "192.0.2.1"});
                (json!({"Node": {"Verb": "set", "Node": moved}}), vec![own])
            }
            8 => {
                let body =
                    json!({"Node": EXTERNAL_NODE, "Address": "", "Service": {"Service": name}});
                return probe("PUT /v1/catalog/register", [external, named]).body(&body);
            }
            _ => {
                let body = json!({"Node": EXTERNAL_NODE});
                return probe("PUT /v1/catalog/deregister", [external]).body(&body);
            }
        };
        probe("PUT /v1/txn", needs).body(&json!([op, {"KV": {"Verb": "none", "Key": "acl/b"}}]))
    }

    /// Generates a request that reads or changes one of the agent's own services or health checks.
    fn instance(&mut self) -> Probe {
        let [read, write] = [Read, Write].map(|level| need("service", GUARDED_SERVICE, level));
        let name = self.random.pick(&SERVICES);
        let node = self.node();
        let put = |path: &str, need| probe(format!("PUT /v1/agent/{path}"), [need]);
        let get = |path: &str, need| probe(format!("GET /v1/agent/{path}"), [need]);
        match self.random.between(0, 9) {
            0 => get(&format!("service/{GUARDED_ID}"), read),
            1 => get(&format!("health/service/id/{GUARDED_ID}"), read),
            2 => get(&format!("health/service/name/{name}"), need("service", name, Read)),
            3 => put(&format!("service/maintenance/{GUARDED_ID}"), write),
            4 => put(&format!("check/pass/{GUARDED_CHECK}"), write),
            5 => put(&format!("check/update/{GUARDED_CHECK}"), write),
            6 => put("maintenance", need("node", &node, Write)),
            7 => {
                let check =
                    json!({"ID": GUARDED_CHECK, "Name": "c", "TTL": "1h", "ServiceID": "acl-x"});
                probe("PUT /v1/agent/check/register", [write, need("node", &node, Write)])
                    .body(&check)
                    .sign(Sign::Fails("acl-x"))
            }
            8 => put("service/register", need("service", "acl-c", Write))
                .body(&json!({"Name": "acl-c"})),
            _ => {
                put("service/deregister/acl-c", need("service", "acl-c", Write)).sign(Sign::IfFound)
            }
        }
    }

    fn agent(&mut self) -> Probe {
        let node = self.node();
        let event = self.random.pick(&EVENTS);
        let name = self.random.pick(&SERVICES);
        match self.random.between(0, 10) {
            0 => probe("GET /v1/agent/version", [need("agent", &node, Read)]),
            1 => probe("PUT /v1/agent/token/none", [need("agent", &node, Write)]),
            2 => probe("GET /v1/operator/bootstrap", [need("operator", "", Read)]),
            3 => probe("DELETE /v1/operator/raft/peer", [need("operator", "", Write)]),
            4 => probe("POST /v1/operator/keyring", [need("keyring", "", Write)]),
            5 => probe(format!("PUT /v1/event/fire/{event}"), [need("event", event, Write)]),
            6 => probe("GET /v1/event/list", [need("event", event, Read)])
                .sign(Sign::MayShow(format!("{event:?}"))),
            7 => {
                let line = format!("GET /v1/connect/intentions/match?stale&by=source&name={name}");
                probe(line, [need("intention", name, Read)])
            }
            8 => {
                let line =
                    format!("GET /v1/connect/intentions/check?stale&source=a&destination={name}");
                probe(line, [need("service", name, Read)])
            }
            9 => {
                let body =
                    json!({"Target": name, "ClientCertURI": "spiffe://a/ns/default/dc/dc1/svc/a"});
                probe(
                    "POST /v1/agent/connect/authorize",
                    [need("service", name, Write), need("intention", name, Read)],
                )
                .body(&body)
            }
            _ => probe("PUT /v1/coordinate/update", [need("node", EXTERNAL_NODE, Write)])
                .body(&json!({"Node": EXTERNAL_NODE, "Coord": {"Vec": [0, 0, 0, 0, 0, 0, 0, 0]}})),
        }
    }

    fn session_or_query(&mut self) -> Probe {
        let Fixtures { session, query, token, .. } = self.fixtures;
        let node = self.node();
        let [read, write] = [Read, Write].map(|level| need("query", QUERY, level));
        let shown = Sign::MayShow(session.clone());
        let made = match self.random.between(0, 9) {
            0 => {
                let body = json!({"TTL": "10s", "Checks": [], "NodeChecks": []});
                let create = probe("PUT /v1/session/create", [need("session", &node, Write)]);
                return create.body(&body).by(Decider::Both);
            }
            1 => probe(format!("PUT /v1/session/renew/{session}"), [need("session", "n1", Write)])
                .sign(Sign::IfFound),
            2 => probe("GET /v1/session/list", [need("session", "n1", Read)]).sign(shown),
            3 => probe("GET /v1/query", [read]).shows(QUERY),
            4 => probe(format!("GET /v1/query/{query}"), [read, need("acl", "", Write)])
                .shows(&token.1),
            5 => probe(format!("GET /v1/query/{QUERY}/explain"), [read]),
            6 => probe("POST /v1/query", [write]).body(&json!({"Name": QUERY})),
            7 => probe(format!("PUT /v1/query/{query}"), [write, need("query", "acl-qr", Write)])
                .body(&json!({"Name": "acl-qr"})),
            _ => {
                let needs = [need("service", GUARDED_SERVICE, Read), need("node", &node, Read)];
                let query = json!({"Service": {"Service": GUARDED_SERVICE}});
                let execute = probe("POST /v1/query/execute", needs).body(&query);
                return execute.sign(Sign::MayShow(format!("{node:?}"))).by(Decider::Both);
            }
        };
        made.by(Decider::Leader)
    }

    /// A request about intentions, config entries or leaf certificates.
    fn connections(&mut self) -> Probe {
        let name = self.random.pick(&SERVICES);
        let node = self.node();
        let exact = |name| format!("/v1/connect/intentions/exact?source=acl-x&destination={name}");
        let config = |kind: &str| format!("/v1/config/{kind}/{name}");
        let leaf = |name: &str, need| {
            probe(format!("GET /v1/agent/connect/ca/leaf/{name}"), [need]).by(Decider::Both)
        };
        let intention = [need("intention", name, Write)];
        let made = match self.random.between(0, 8) {
            0 => probe(format!("PUT {}", exact(name)), intention).body(&json!({})),
            1 => probe(format!("DELETE {}", exact(name)), intention),
            2 => {
                probe(format!("PUT {}", exact("*")), [Need::Tree("intention", "")]).body(&json!({}))
            }
            3 => probe(format!("DELETE {}", config("service-intentions")), intention),
            4 => {
                probe(format!("GET {}", config("service-defaults")), [need("service", name, Read)])
            }
            5 => probe(
                format!("DELETE {}", config("service-defaults")),
                [need("service", name, Write)],
            ),
            6 => probe("DELETE /v1/config/proxy-defaults/global", [need("operator", "", Write)]),
            7 => return leaf("acl-a", need("service", "acl-a", Write)),
            _ => return leaf(&format!("{node}.node"), need("node", &node, Write)),
        };
        made.by(Decider::Leader)
    }

    /// A request that manages ACLs, autopilot, the CA or snapshots.
    fn management(&mut self) -> Probe {
        let (accessor, secret) = &self.fixtures.token;
        let [read, write] = [Read, Write].map(|level| [need("acl", "", level)]);
        let lists = ["tokens", "policies", "roles", "auth-methods", "binding-rules", "suggestions"];
        let kind = self.random.pick(&["token", "policy", "role", "auth-method", "binding-rule"]);
        let (configuration, to_read) =
            self.random.pick(&[("operator/autopilot", Read), ("connect/ca", Write)]);
        let configuration = format!("/v1/{configuration}/configuration");
        let made = match self.random.between(0, 8) {
            0 => probe(format!("GET /v1/acl/{}", self.random.pick(&lists)), read),
            1 => probe(format!("PUT /v1/acl/{kind}"), write).body(&json!([])),
            2 => probe(format!("DELETE /v1/acl/{kind}/{}", super::uuid(self.random)), write),
            3 => probe(format!("GET /v1/acl/token/{accessor}"), write).shows(secret),
            4 => probe(format!("GET /v1/acl/token/{accessor}"), read),
            5 => probe("GET /v1/acl/token/self", []),
            6 => probe(format!("GET {configuration}"), [need("operator", "", to_read)]),
            7 => probe(format!("PUT {configuration}"), [need("operator", "", Write)])
                .body(&json!([])),
            _ => return probe("GET /v1/snapshot", write).by(Decider::Both),
        };
        made.by(Decider::Leader)
    }
}
