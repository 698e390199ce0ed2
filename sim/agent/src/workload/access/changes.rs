//! The administrator: creates, updates and deletes policies, roles and tokens at any agent.

use std::{rc::Rc, time::Duration};

use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    ANONYMOUS, Object, OwnAclWrite, Round, TOKEN_TTL,
    login::Issuer,
    model::{EXTERNAL_NODE, Grants, Policy, Record, Rule},
    probes::{QUERY, STORED_KEYS},
    uuid,
};
use crate::{
    client::Response,
    cluster::GUARDED_SERVICE,
    random::Random,
    scenario::Kind,
    workload::pipeline::{CHANGE_TIMEOUT, Request},
};

const ANONYMOUS_ID: &str = "00000000-0000-0000-0000-000000000002";
const MANAGEMENT_POLICY: &str = "/v1/acl/policy/00000000-0000-0000-0000-000000000001";

/// The creation, update or deletion of one ACL policy, role or token.
struct AclWrite {
    number: usize,
    /// The new content of the record. `None` deletes it.
    record: Option<Record>,
    request: Request,
    /// `a creation`, `an update` or `a deletion`.
    what: &'static str,
}

/// Whether an error says that an earlier attempt has taken effect.
fn is_repetition(request: &Request, response: &Response) -> bool {
    let text = response.text();
    let is_logout = request.line.ends_with("/logout") && text.contains("ACL not found");
    is_logout || ["already", "aliases"].iter().any(|word| text.contains(word))
}

impl Round<'_> {
    pub(super) async fn administer(&self, mut random: Random) {
        let issuer = Issuer::new(self.name("login"));
        self.set_up(&issuer, &mut random).await;
        loop {
            let is_filling = self.numbers("token").len() < 3;
            sleep(Duration::from_millis(random.between(0, if is_filling { 0 } else { 900 }))).await;
            if !is_filling && random.percent(25) {
                self.make_mistake(&issuer, &mut random).await;
            } else {
                self.apply(self.next_change(&issuer, &mut random), &mut random).await;
            }
        }
    }

    fn name(&self, what: impl std::fmt::Display) -> String {
        format!("acl-{}-{what}", self.epoch)
    }

    /// Repeats a request at any agent until it is acknowledged.
    async fn insist(&self, request: Request, random: &mut Random) -> Value {
        loop {
            let host = self.user.pick_agent(random);
            if let Some(response) = self.user.exchange(host, request.clone()).await {
                if response.status == 200 || is_repetition(&request, &response) {
                    return response.json();
                }
                self.expect_success(host, &request, &response);
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    fn expect_success(&self, host: usize, request: &Request, response: &Response) {
        let since = self.user.checks().now().saturating_sub(CHANGE_TIMEOUT);
        // The leader may refuse changes while it does not know the protocol version of a server
        // that was replaced, until that server is removed.
        let awaits_removal = self.user.has_had(Kind::Replace) && response.text().contains("(gone;");
        let is_due = self.user.is_fully_served(host, since)
            && !response.text().contains("leader")
            && !awaits_removal;
        self.check("acl-change", response.status == 200 || !is_due, || {
            format!("n{} refuses {}: {}", host + 1, request.line, response.text())
        });
    }

    /// Creates the token, keys, prepared query, session and auth method that generated requests
    /// use.
    async fn set_up(&self, issuer: &Issuer, random: &mut Random) {
        let accessor = uuid(random);
        let secret = uuid(random);
        let token = json!({"AccessorID": accessor, "SecretID": secret});
        self.insist(Request::new("PUT /v1/acl/token", &token), random).await;
        let keys = STORED_KEYS.iter().map(|key| json!({"KV": {"Verb": "set", "Key": key}}));
        self.insist(Request::new("PUT /v1/txn", &keys.collect::<Value>()), random).await;
        let query =
            json!({"Name": QUERY, "Token": secret, "Service": {"Service": GUARDED_SERVICE}});
        self.insist(Request::new("POST /v1/query", &query), random).await;
        // A snapshot restore may have brought back an older prepared query with this name, so look
        // up its ID and overwrite it.
        let explain = Request::new(format!("GET /v1/query/{QUERY}/explain"), &"");
        let id = self.insist(explain, random).await["Query"]["ID"].take();
        let id = id.as_str().unwrap_or_default();
        self.insist(Request::new(format!("PUT /v1/query/{id}"), &query), random).await;
        let session = json!({"Node": "n1", "Checks": [], "NodeChecks": []});
        let session = self.insist(Request::new("PUT /v1/session/create", &session), random).await;
        for request in issuer.set_up() {
            self.insist(request, random).await;
        }
        let mut state = self.state.borrow_mut();
        state.fixtures.session = session["ID"].as_str().unwrap_or_default().into();
        state.fixtures.query = id.into();
        state.fixtures.token = (accessor, secret);
        let id = ANONYMOUS_ID.into();
        let secret = "anonymous".into();
        // In a cluster from `quorate init` (the feature `invite`), DNS depends on the anonymous
        // token, so the workload must not change that token.
        let is_pinned = self.user.scenario.has("invite");
        state.objects.push(Object { kind: "token", id, secret, is_pinned, ..Object::default() });
    }

    /// The indexes in `State::objects` of the existing policies, roles or tokens, as `kind`
    /// selects.
    fn numbers(&self, kind: &str) -> Vec<usize> {
        let state = self.state.borrow();
        state.versions.last().keys().copied().filter(|n| state.objects[*n].kind == kind).collect()
    }

    fn grants(&self, random: &mut Random, is_token: bool) -> Grants {
        let mut some = |kind, percent| random.subset(&self.numbers(kind), percent);
        let policies = some("policy", 50);
        let roles = some("role", if is_token { 40 } else { 0 });
        let service = (random.pick(&["acl-a", "acl-b"]), random.pick(&[None, None, Some("dc2")]));
        let node = (random.pick(&["n1", "n2", EXTERNAL_NODE]), random.pick(&["dc1", "dc1", "dc2"]));
        let service = random.percent(30).then_some(service);
        let node = random.percent(20).then_some(node);
        Grants { policies, roles, service, node, has_template: random.percent(10) }
    }

    fn record(&self, kind: &str, random: &mut Random) -> Record {
        match kind {
            "policy" => {
                let rules = (0..random.between(3, 12)).map(|_| Rule::generate(random)).collect();
                let datacenter = random.percent(15).then(|| random.pick(&["dc1", "dc2"]));
                Record::Policy(Policy { rules, datacenter })
            }
            "role" => Record::Role(self.grants(random, false)),
            _ => Record::Token(self.grants(random, true)),
        }
    }

    /// The request body that writes a policy, role or token. Half of its references to policies and
    /// roles use IDs, and half use names.
    fn body(&self, number: usize, record: &Record) -> Value {
        let grants = match record {
            Record::Policy(Policy { rules, datacenter }) => {
                let rules = rules.iter().map(Rule::text).collect::<Vec<_>>().join("\n");
                let name = self.name(number);
                let only = datacenter.as_slice();
                return json!({"Name": name, "Rules": rules, "Datacenters": only});
            }
            Record::Role(grants) | Record::Token(grants) => grants,
        };
        let link = |linked: &usize| match (number + linked) % 2 {
            0 => json!({"ID": self.state.borrow().objects[*linked].id}),
            _ => json!({"Name": self.name(linked)}),
        };
        let service =
            grants.service.map(|(n, dc)| json!({"ServiceName": n, "Datacenters": dc.as_slice()}));
        let node = grants.node.map(|(name, dc)| json!({"NodeName": name, "Datacenter": dc}));
        let template = grants.has_template.then(|| json!({"TemplateName": "builtin/dns"}));
        let mut body = json!({
            "Policies": grants.policies.iter().map(link).collect::<Value>(),
            "ServiceIdentities": service.as_slice(),
            "NodeIdentities": node.as_slice(),
            "TemplatedPolicies": template.as_slice(),
        });
        match record {
            Record::Role(_) => body["Name"] = self.name(number).into(),
            _ => body["Roles"] = grants.roles.iter().map(link).collect(),
        }
        body
    }

    fn next_change(&self, issuer: &Issuer, random: &mut Random) -> AclWrite {
        let is_scarce = |kind: &&str| self.numbers(kind).len() < 3;
        let scarce = ["policy", "token"].into_iter().find(is_scarce);
        let kind =
            scarce.unwrap_or_else(|| random.pick(&["policy", "policy", "role", "token", "token"]));
        let mut free = self.numbers(kind);
        free.retain(|number| !self.state.borrow().objects[*number].is_pinned);
        let is_new = scarce.is_some() || random.between(1, 4) > free.len() as u64;
        let number = match is_new {
            true if kind != "token" => return self.creation(kind, random),
            true if self.numbers(kind).contains(&ANONYMOUS) || self.user.scenario.has("invite") => {
                return match random.percent(25) {
                    true => self.login(issuer, random),
                    false => self.creation(kind, random),
                };
            }
            true => ANONYMOUS,
            false => random.pick(&free),
        };
        let object = self.state.borrow().objects[number].clone();
        let path = format!("/v1/acl/{kind}/{}", object.id);
        if object.expiry.is_some() || number != ANONYMOUS && random.percent(35) {
            let is_valid = |(end, _)| self.wall_clock().1 + CHANGE_TIMEOUT < end;
            let request = match object.is_login && object.expiry.is_some_and(is_valid) {
                true => {
                    Request { token: object.secret, ..Request::new("POST /v1/acl/logout", &"") }
                }
                false => Request::new(format!("DELETE {path}"), &""),
            };
            return AclWrite { number, record: None, request, what: "a deletion" };
        }
        let record = self.record(kind, random);
        let request = Request::new(format!("PUT {path}"), &self.body(number, &record));
        AclWrite { number, record: Some(record), request, what: "an update" }
    }

    fn add(&self, object: Object) -> usize {
        let objects = &mut self.state.borrow_mut().objects;
        objects.push(object);
        objects.len() - 1
    }

    fn creation(&self, kind: &'static str, random: &mut Random) -> AclWrite {
        let mut object = Object { kind, ..Object::default() };
        let number = self.state.borrow().objects.len();
        let record = self.record(kind, random);
        let mut body = self.body(number, &record);
        if kind == "token" {
            object.id = uuid(random);
            object.secret = uuid(random);
            body["AccessorID"] = json!(object.id);
            body["SecretID"] = json!(object.secret);
            if random.percent(30) {
                body["ExpirationTTL"] = json!(format!("{TOKEN_TTL:?}"));
                object.expiry = Some((self.wall_clock().0 + TOKEN_TTL, Duration::MAX));
            }
        }
        let request = Request::new(format!("PUT /v1/acl/{kind}"), &body);
        AclWrite { number: self.add(object), record: Some(record), request, what: "a creation" }
    }

    fn login(&self, issuer: &Issuer, random: &mut Random) -> AclWrite {
        let mut grants = Grants::default();
        let is_host = random.percent(30);
        grants.node = is_host.then_some((EXTERNAL_NODE, "dc1"));
        let kind = random.pick(&["service", "policy", "role"]);
        let (kind, name) = match self.numbers(kind).pop() {
            Some(number) => {
                if kind == "role" { &mut grants.roles } else { &mut grants.policies }.push(number);
                (kind, self.name(number))
            }
            None => ("service", grants.service.insert(("acl-a", None)).0.into()),
        };
        let expiry = Some((self.wall_clock().0 + TOKEN_TTL, Duration::MAX));
        let number =
            self.add(Object { kind: "token", expiry, is_login: true, ..Object::default() });
        let request = issuer.login(&Issuer::claims(kind, &name, is_host, self.unix_time()));
        AclWrite { number, record: Some(Record::Token(grants)), request, what: "a creation" }
    }

    /// Applies an ACL change through a random agent. Right behind it on the same connection, sends
    /// a request whose response shows whether that agent already enforces the change.
    async fn apply(&self, change: AclWrite, random: &mut Random) {
        let AclWrite { number, record, request, what } = change;
        let mut acls = self.state.borrow().versions.last().clone();
        match record {
            Some(record) => acls.insert(number, Rc::new(record)),
            None => acls.remove(&number),
        };
        self.state.borrow_mut().versions.propose(acls);
        let host = self.user.pick_agent(random);
        let began = self.begin();
        let witness = self.find_witness(host, random);
        let mut requests = vec![request.clone()];
        requests.extend(witness.iter().map(|(token, probe)| self.request(*token, probe)));
        // Sometimes send an unrelated change first, because scripts often make several in a row.
        let is_second = random.percent(30);
        if is_second {
            let path = format!("PUT /v1/acl/token/{}", self.state.borrow().fixtures.token.0);
            requests.insert(0, Request::new(path, &json!({"Description": uuid(random)})));
        }
        let mut pipeline = self.user.pipeline(host, &requests).await;
        let mut response = None;
        if let Some(pipeline) = &mut pipeline
            && (!is_second || pipeline.receive(CHANGE_TIMEOUT).await.is_ok())
        {
            response = pipeline.receive(CHANGE_TIMEOUT).await.ok();
        }
        response.iter().for_each(|response| self.expect_success(host, &request, response));
        let Some(response) = response.filter(|response| response.status == 200) else {
            return self.repeat(number, request, what, random).await;
        };
        self.acknowledge(number, what, &response.json());
        if self.user.is_fully_served(host, began.at) {
            let version = self.state.borrow().versions.latest();
            let at = self.user.checks().now();
            self.state.borrow_mut().own_changes.push(OwnAclWrite { host, version, what, at });
        }
        let began = self.begin();
        if let Some(((token, probe), mut pipeline)) = witness.zip(pipeline)
            && let Ok(response) = pipeline.receive(super::ANSWER_TIMEOUT).await
        {
            self.judge(host, &began, (token, &probe), &response);
        }
    }

    /// Repeats a failed change until it is acknowledged. The first attempt may still take effect at
    /// any time, so the record is never changed again.
    async fn repeat(&self, number: usize, mut request: Request, what: &str, random: &mut Random) {
        let object = self.state.borrow().objects[number].clone();
        self.state.borrow_mut().objects[number].is_pinned = true;
        if object.is_login && object.secret.is_empty() {
            // The response to the login was lost, so nobody can use its token, and no retry is
            // needed.
            return self.acknowledge(number, what, &Value::Null);
        } else if object.is_login {
            request = Request::new(format!("DELETE /v1/acl/token/{}", object.id), &"");
        }
        let mut answer = self.insist(request, random).await;
        if object.id.is_empty() {
            let line = format!("GET /v1/acl/{}/name/{}", object.kind, self.name(number));
            answer = self.insist(Request::new(line, &""), random).await;
        }
        self.acknowledge(number, what, &answer);
    }

    fn acknowledge(&self, number: usize, what: &str, answer: &Value) {
        let mut state = self.state.borrow_mut();
        let latest = self.wall_clock().1;
        state.versions.acknowledge(self.user.checks().now());
        let version = state.versions.latest();
        let object = &mut state.objects[number];
        let text = |field: &str| answer[field].as_str().unwrap_or_default().to_owned();
        if object.id.is_empty() {
            object.id = text("ID") + &text("AccessorID");
            object.secret = text("SecretID");
        }
        if !object.is_pinned
            && let Some((_, end)) = &mut object.expiry
        {
            *end = (*end).min(latest + TOKEN_TTL);
        }
        self.user.see(format!("ACL version {version} is {what} of {} {number}", object.kind));
    }

    /// Tries something that must be refused even with the management token.
    async fn make_mistake(&self, issuer: &Issuer, random: &mut Random) {
        let (accessor, secret) = self.state.borrow().fixtures.token.clone();
        let policy = self.name(random.pick(&self.numbers("policy")));
        let token = &*format!("PUT /v1/acl/token/{accessor}");
        let new = "PUT /v1/acl/token";
        let (line, body) = random.pick(
            &[
                (token, json!({"SecretID": uuid(&mut random.clone())})),
                (token, json!({"Local": true})),
                (token, json!({"ExpirationTTL": "1h"})),
                (token, json!({"Policies": [{"Name": "acl-none"}]})),
                (token, json!({"Roles": [{"ID": accessor}]})),
                (new, json!({"SecretID": secret})),
                (new, json!({"AccessorID": accessor})),
                (new, json!({"SecretID": "guessable"})),
                (new, json!({"ExpirationTTL": random.clone().pick(&["59s", "2562048h"])})),
                (new, json!({"AuthMethod": "nomad"})),
                (new, json!({"ServiceIdentities": [{"ServiceName": "a\" {} service \"b"}]})),
                (new, json!({"NodeIdentities": [{"NodeName": "a\"", "Datacenter": "dc1"}]})),
                ("PUT /v1/acl/policy", json!({"Name": policy.to_uppercase()})),
                ("PUT /v1/acl/policy", json!({"Name": "acl-wrong", "Rules": "keys = \"read\""})),
                (&format!("PUT {MANAGEMENT_POLICY}"), json!({"Name": "global-management"})),
                (&format!("DELETE {MANAGEMENT_POLICY}"), Value::Null),
                (&format!("DELETE /v1/acl/token/{ANONYMOUS_ID}"), Value::Null),
                ("POST /v1/acl/logout", Value::Null),
            ]
            .map(|(line, body)| (line.to_owned(), body)),
        );
        let (request, what) = match random.percent(35) {
            true => issuer.wrong_login(random, self.unix_time()),
            false => (Request::new(line, &body), body.to_string()),
        };
        let host = self.user.pick_agent(random);
        let began = self.unix_time();
        if let Some(response) = self.user.exchange(host, request.clone()).await {
            // Accept a success if the clock has jumped meanwhile, because a JWT that was not valid
            // yet may have become valid.
            let holds = response.status != 200 || self.unix_time() > began + 60;
            self.check("acl-change", holds, || {
                format!("n{} accepts {} with {what}", host + 1, request.line)
            });
        }
    }
}
