//! A model of Consul: one linearizable store, with an HTTP port on each host. Requests are delayed
//! before and after they take effect, and fail while it has no leader.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use quorate_host::net::TcpListener;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    cluster::MANAGEMENT,
    conditions::CONSUL_DELAY,
    consul_snapshot::{CONFIG_ENTRY, KEY, POLICY, SESSION, TOKEN, archive},
    lock,
    random::Random,
    scenario::Scenario,
};

/// How long a session lasts without a renewal: twice the clients' TTL, as in Consul.
const SESSION_LIFETIME: Duration = Duration::from_secs(20);
const GLOBAL_MANAGEMENT: &str = "00000000-0000-0000-0000-000000000001";
const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";

#[derive(Debug)]
pub(crate) struct Consul {
    hosts: usize,
    random: Random,
    /// The index of the last write, and that of the last one for each type of record.
    index: u64,
    indexes: BTreeMap<u8, u64>,
    /// All records by type and name, in the form that Consul's snapshots use.
    records: BTreeMap<(u8, String), Value>,
    session_ends: BTreeMap<String, Instant>,
    pub(crate) has_leader: bool,
    /// The probability, in percent, that the delay before or after a write is up to 3 s instead of
    /// up to 10 ms.
    pub(crate) slow_percent: u64,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Consul {
    pub(crate) fn new(scenario: &Scenario) -> Self {
        let mut consul = Self {
            hosts: scenario.primary(),
            random: Random::new(scenario.seed, "consul"),
            index: 100_000,
            indexes: BTreeMap::new(),
            records: BTreeMap::new(),
            session_ends: BTreeMap::new(),
            has_leader: true,
            slow_percent: 0,
        };
        if scenario.has("acl") {
            let policy = json!({"ID": GLOBAL_MANAGEMENT, "Name": "global-management"});
            consul.set(TOKEN, "first", json!({"SecretID": MANAGEMENT, "Policies": [policy]}));
            consul.set(TOKEN, ANONYMOUS, json!({"SecretID": "anonymous"}));
            consul.set(POLICY, GLOBAL_MANAGEMENT, policy);
        }
        consul
    }

    /// Stores a record at the next index and returns it. `Value::Null` deletes the record.
    fn set(&mut self, kind: u8, name: &str, mut record: Value) -> Value {
        self.index += 1;
        self.indexes.insert(kind, self.index);
        if record.is_null() {
            self.records.remove(&(kind, name.into()));
        } else {
            if kind == TOKEN {
                record["AccessorID"] = name.into();
            }
            record["ModifyIndex"] = self.index.into();
            self.records.insert((kind, name.into()), record.clone());
        }
        record
    }

    /// Replaces the migration's management token directly in Consul, without telling quorate.
    pub(crate) fn replace_token(&mut self, old: &str, new: &str) {
        self.set(TOKEN, &format!("of-{old}"), Value::Null);
        let token = json!({"SecretID": new, "Policies": [{"ID": GLOBAL_MANAGEMENT}]});
        self.set(TOKEN, &format!("of-{new}"), token);
    }

    /// The record of the token that a request carries. An empty token means the management token.
    fn caller(&self, request: &Request<Bytes>) -> Option<&Value> {
        let sent = request.headers().get("x-consul-token")?.to_str().ok()?;
        let secret = if sent.is_empty() { MANAGEMENT } else { sent };
        self.records.values().find(|record| record["SecretID"] == secret)
    }

    fn key(&self, name: &str) -> Option<&Value> {
        self.records.get(&(KEY, name.into()))
    }

    fn set_key(&mut self, name: &str, value: &str, session: &str) -> Value {
        let before = self.key(name).and_then(|entry| entry["LockIndex"].as_u64()).unwrap_or(0);
        let locks = before + u64::from(!session.is_empty());
        let entry = json!({"Key": name, "Value": value, "Session": session, "LockIndex": locks});
        self.set(KEY, name, entry)
    }

    fn end_session(&mut self, id: &str) -> Value {
        self.session_ends.remove(id);
        if self.key("lock").is_some_and(|entry| entry["Session"] == id) {
            self.set_key("lock", "", "");
        }
        self.set(SESSION, id, Value::Null)
    }

    /// Applies a write request, and returns the body of its response, or `None` for status 404.
    fn write(&mut self, host: usize, path: &[&str], query: &str, mut body: Value) -> Option<Value> {
        let end = Instant::now() + SESSION_LIFETIME;
        Some(match *path {
            ["kv", ..] => {
                let name = path[1..].join("/");
                let session = query.strip_prefix("acquire=");
                let is_free = self.key(&name).is_none_or(|entry| entry["Session"] == "");
                let succeeds = match session {
                    Some(id) => is_free && self.session_ends.contains_key(id),
                    None => !query.starts_with("cas=0") || self.key(&name).is_none(),
                };
                if succeeds {
                    self.set_key(&name, "", session.unwrap_or(""));
                }
                succeeds.into()
            }
            ["txn"] => {
                let op = &body[0]["KV"];
                let value = String::from_utf8(STANDARD.decode(text(&op["Value"])).ok()?).ok()?;
                json!({"Results": [{"KV": self.set_key(text(&op["Key"]), &value, "")}]})
            }
            ["session", "create"] => {
                let id = format!("00000000-0000-4000-8000-{:012}", self.index);
                self.session_ends.insert(id.clone(), end);
                let node = format!("n{}", host + 1);
                self.set(SESSION, &id, json!({"ID": id, "Node": node, "TTL": body["TTL"]}))
            }
            ["session", "renew", id] => {
                *self.session_ends.get_mut(id)? = end;
                json!([{"ID": id}])
            }
            ["session", "destroy", id] => self.end_session(id),
            ["config"] => self.set(CONFIG_ENTRY, "db", body),
            ["acl", "policy"] => {
                body["ID"] = "read".into();
                self.set(POLICY, "read", body)
            }
            ["acl", "token"] => {
                body["Policies"][0]["ID"] = "read".into();
                self.set(TOKEN, text(&body["AccessorID"]), body.clone())
            }
            ["acl", "token", accessor] => self.set(TOKEN, accessor, Value::Null),
            _ => return None,
        })
    }

    fn read(&self, host: usize, path: &[&str]) -> Option<Value> {
        Some(match *path {
            ["kv", ..] => {
                let mut entry = self.key(&path[1..].join("/"))?.clone();
                entry["Value"] = STANDARD.encode(text(&entry["Value"])).into();
                json!([entry])
            }
            ["acl", list @ ("tokens" | "policies")] => {
                let kind = if list == "tokens" { TOKEN } else { POLICY };
                self.records
                    .iter()
                    .filter(|(key, _)| key.0 == kind)
                    .map(|(_, r)| r.clone())
                    .collect()
            }
            ["session", "list"] => self
                .session_ends
                .keys()
                .map(|id| self.records[&(SESSION, id.clone())].clone())
                .collect(),
            ["acl", "token", id] => self.records.get(&(TOKEN, id.into()))?.clone(),
            ["acl", "policy", id] => self.records.get(&(POLICY, id.into()))?.clone(),
            ["agent", "members"] => {
                (1..=self.hosts).map(|n| json!({"Name": format!("n{n}")})).collect()
            }
            ["internal", "ui", "nodes"] => {
                let node = |n| json!({"Node": format!("n{n}"), "Address": format!("10.0.0.{n}")});
                (1..=self.hosts).map(node).collect()
            }
            ["status", "leader"] => json!("10.0.0.1:8300"),
            ["operator", "autopilot", "health"] => json!({"Healthy": true, "FailureTolerance": 1}),
            ["agent", "self"] => json!({
                "Config": {"NodeName": format!("n{}", host + 1)},
                "DebugConfig": {"HTTPAddrs": ["private"]},
            }),
            _ => json!([]),
        })
    }

    fn answer(&mut self, host: usize, request: &Request<Bytes>) -> (u16, u64, Vec<u8>) {
        let ended = self.session_ends.iter().filter(|(_, end)| **end < Instant::now());
        for id in Vec::from_iter(ended.map(|(id, _)| id.clone())) {
            self.end_session(&id);
        }
        let path = Vec::from_iter(request.uri().path().split('/').skip(2));
        if path[0] == "acl" && self.indexes.contains_key(&TOKEN) {
            match self.caller(request) {
                None => return (403, 0, "ACL not found".into()),
                Some(own) if path.ends_with(&["self"]) => return (200, 0, own.to_string().into()),
                Some(_) => {}
            }
        }
        let kind = match path[0] {
            "snapshot" => {
                // Reverse the order of types, because Consul's snapshots have sessions before keys.
                let all = self.records.iter().rev().map(|((kind, _), r)| (*kind, r.clone()));
                return (200, self.index, archive(self.index, &Vec::from_iter(all)));
            }
            "kv" => KEY,
            "session" => SESSION,
            "acl" if path[1].starts_with("token") => TOKEN,
            "acl" => POLICY,
            _ => CONFIG_ENTRY,
        };
        let (index, found) = if request.method() == "GET" {
            (self.indexes.get(&kind).copied().unwrap_or(1), self.read(host, &path))
        } else {
            let body = serde_json::from_slice(request.body()).unwrap_or_default();
            (0, self.write(host, &path, request.uri().query().unwrap_or(""), body))
        };
        found.map_or((404, index, Vec::new()), |found| (200, index, found.to_string().into()))
    }
}

async fn respond(
    consul: &Mutex<Consul>,
    host: usize,
    request: Request<Incoming>,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let request = Request::from_parts(head, body.collect().await?.to_bytes());
    let delay = || {
        let Consul { random, slow_percent, .. } = &mut *lock(consul);
        let is_slow = request.method() != "GET" && random.percent(*slow_percent);
        Duration::from_millis(
            random.between(0, if is_slow { CONSUL_DELAY.as_millis() as u64 } else { 10 }),
        )
    };
    sleep(delay()).await;
    let answer = {
        let mut consul = lock(consul);
        if consul.has_leader { Some(consul.answer(host, &request)) } else { None }
    };
    sleep(delay()).await;
    // If the leader was lost during the delay, the client gets an error for an applied request.
    let (status, index, body) = match answer {
        Some(answer) if lock(consul).has_leader => answer,
        _ => (500, 0, "No cluster leader".into()),
    };
    let response = Response::builder().status(status).header("x-consul-index", index);
    Ok(response.body(body.into()).expect("a valid response"))
}

/// Serves Consul's HTTP API on `listener`, as the Consul agent of `host` would.
pub(crate) async fn serve(consul: Arc<Mutex<Consul>>, host: usize, listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        let consul = Arc::clone(&consul);
        tokio::task::spawn_local(async move {
            let service = service_fn(|request| respond(&consul, host, request));
            http1::Builder::new()
                .auto_date_header(false)
                .serve_connection(TokioIo::new(stream), service)
                .await
        });
    }
}
