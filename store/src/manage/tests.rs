//! Tests of the HTTP requests for tokens, policies and roles.

mod acme;
mod adoption;
mod authority;
mod clients;
mod connections;
mod federation;
mod hosts;
mod invitations;
mod journal;
mod limits;
mod logins;
mod operations;
mod pairs;
mod primary;
mod reports;
mod templates;
mod undo;

use serde_json::Value;

use super::{request::put, *};
use crate::{
    access::{
        Access, AclState, Kind, Who,
        records::{ANONYMOUS, MANAGEMENT, Policy, Switch},
    },
    authority::{Made, Root},
    login::{self, Config},
    state::{Command, Op, Outcome, Servers, State, delete, journal::Stamp, own::key},
};

/// The fixed time of all tests, in milliseconds since 1970.
const NOW: u64 = 1_800_000_000_000;

/// The state of a leader with ACLs enabled, which plans and applies requests without Raft.
struct Cluster {
    state: State,
    acls: AclState,
    index: u64,
    reset: Option<u64>,
    random: u8,
    primary: Option<&'static str>,
    replication: ReplicationStatus,
    /// The stamp of each write. Without one, the writes get no entries in the journal.
    stamp: Option<Stamp>,
}

impl Cluster {
    fn new() -> Self {
        let state = State::new(Servers::default());
        let acls = AclState::new("dc1");
        let primary = None;
        let replication = ReplicationStatus::default();
        let mut cluster = Self {
            state,
            acls,
            index: 1,
            reset: None,
            random: 0,
            primary,
            replication,
            stamp: None,
        };
        let switch = Switch { is_on: true, denies: true, lists_need_rule: false };
        let management = Policy {
            id: MANAGEMENT.into(),
            name: "global-management".into(),
            rules: r#"acl = "write" key_prefix "" { policy = "write" }
                service_prefix "" { policy = "write" intentions = "write" }"#
                .into(),
            ..Policy::default()
        };
        cluster.apply(vec![
            put(key("switch", ""), &switch, None),
            put(key("policy", MANAGEMENT), &management, None),
            put(key("token", ANONYMOUS), &serde_json::json!({ "accessor": ANONYMOUS }), None),
        ]);
        cluster
    }

    fn apply(&mut self, ops: Vec<Op>) {
        let outcome = self.execute(Command::Own(ops));
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }

    fn execute(&mut self, command: Command) -> Outcome {
        self.index += 1;
        let stamped = self.stamp.as_ref().and_then(|stamp| command.stamped(stamp));
        let (outcome, changes) = self.state.apply(self.index, stamped.unwrap_or(command));
        for key in &changes.own {
            let value = self.state.own().get(key).map(|entry| &entry.value[..]);
            self.acls.set(key, value.unwrap_or_default());
        }
        outcome
    }

    /// Sends a request to `/v1/acl/PATH` with this secret. Returns the status and the body.
    fn ask(&mut self, secret: &str, method: &str, path: &str, body: &str) -> (u16, String) {
        let (path, item) = match path.split_once("/{") {
            Some((start, item)) => (format!("{start}/{{}}"), item.replace('}', "")),
            None => (path.to_owned(), String::new()),
        };
        self.send(secret, method, &format!("/v1/acl/{path}"), &item, body)
    }

    /// Like `ask`, for a full path whose variable part is `item`.
    fn send(
        &mut self,
        secret: &str,
        method: &str,
        path: &str,
        item: &str,
        body: &str,
    ) -> (u16, String) {
        self.random += 1;
        let (item, query) = item.split_once('?').unwrap_or((item, ""));
        let (path, query) = path.split_once('?').unwrap_or((path, query));
        let query = query.split('&').filter_map(|pair| pair.split_once('='));
        let request = Manage {
            query: query.map(|(name, value)| (name.into(), value.into())).collect(),
            method: method.into(),
            path: path.into(),
            item: item.into(),
            body: body.into(),
            random: std::array::from_fn(|place| self.random ^ (u8::from(place > 15) << 7)),
            ..Manage::default()
        };
        let who = self.acls.who(secret, NOW).unwrap();
        let mut planned = plan(&self.plan_context(&who, secret), &request);
        if let Plan::Ask(question) = planned {
            let Question::Login(question) = *question else { panic!("{question:?}") };
            // Verify the bearer token, as the agent on the leader would. In these tests, a bearer
            // token is just its claims in JSON, unsigned.
            let Ok(Config::Jwt(jwt)) = question.method.parse_config() else { panic!("no JWT") };
            let claims = question.bearer.map(|bearer| serde_json::from_str(&bearer).unwrap());
            let identity = claims.map(|c| jwt.identity(&c, NOW as i64 / 1000).unwrap());
            let method = question.method;
            let identity = identity.unwrap_or_default();
            let proof = Some(Proof::Login(Box::new(login::Proof { method, identity })));
            let request = Manage { proof, ..request };
            planned = plan(&self.plan_context(&who, secret), &request);
        }
        let managed = match planned {
            Plan::Ask(_) | Plan::Pass(_) | Plan::HandOver(_) | Plan::Watch(_) => {
                panic!("{planned:?}")
            }
            Plan::Answer(managed) => managed,
            Plan::Write(ops, then) => {
                self.apply(ops);
                finish(&self.plan_context(&who, secret), &then)
            }
        };
        (managed.status, managed.body)
    }

    /// Runs an operation as a caller with all permissions.
    fn run<O: ops::Operation>(&mut self, operation: O) -> Result<O::Output, ops::Refusal> {
        self.run_as("", operation)
    }

    /// Runs an operation with the token that has this secret. An empty secret may do everything.
    fn run_as<O: ops::Operation>(
        &mut self,
        secret: &str,
        op: O,
    ) -> Result<O::Output, ops::Refusal> {
        self.random += 1;
        let random = std::array::from_fn(|place| self.random ^ (u8::from(place > 15) << 7));
        let who = match secret {
            "" => Who::unrestricted(),
            _ => self.acls.who(secret, NOW).unwrap(),
        };
        match plan(&self.plan_context(&who, secret), &op.encode(random)) {
            Plan::Answer(managed) => managed.decode::<O>(),
            Plan::Write(ops, Then::Answer(managed)) => {
                self.apply(ops);
                managed.decode::<O>()
            }
            other => panic!("{other:?}"),
        }
    }

    fn plan_context<'a>(&'a self, who: &'a Who, secret: &'a str) -> PlanContext<'a> {
        let state = &self.state;
        let acls = &self.acls;
        let reset = self.reset;
        let primary = self.primary;
        let replication = &self.replication;
        PlanContext {
            state,
            acls,
            who,
            secret,
            sender: const { &crate::access::Sender::SERVER },
            now: NOW,
            reset,
            primary,
            replication,
            cluster_id: None,
            has_old_server: false,
        }
    }

    /// Sends a request to `/v1/acl/PATH`, asserts status 200, and returns `field` of the answer.
    fn get(&mut self, secret: &str, method: &str, path: &str, body: &str, field: &str) -> String {
        let (status, answer) = self.ask(secret, method, path, body);
        assert_eq!(status, 200, "{method} {path}: {answer}");
        let answer: Value = serde_json::from_str(&answer).unwrap();
        answer[field].as_str().unwrap_or_else(|| panic!("no {field} in {answer}")).to_owned()
    }

    fn first(&mut self) -> String {
        self.get("", "PUT", "bootstrap", "", "SecretID")
    }

    fn may_write(&self, secret: &str, name: &str) -> bool {
        self.acls.who(secret, NOW).is_some_and(|who| who.may(Kind::Key, name, Access::Write))
    }
}

/// Request bodies: a policy that may write the key `a`, and tokens that have this policy.
const WRITES_A: &str = r#"{"Name": "a", "Rules": "key \"a\" { policy = \"write\" }"}"#;
const HAS_A: &str = r#"{"Policies": [{"Name": "a"}]}"#;
const HAS_A_HERE: &str = r#"{"Local": true, "Policies": [{"Name": "a"}]}"#;

#[test]
fn the_first_token_is_created_once_unless_an_operator_resets_it() {
    let mut c = Cluster::new();
    let first = c.first();
    assert!(c.may_write(&first, "a"));
    let index = c.index;
    let refusal =
        format!("Permission denied: ACL bootstrap no longer allowed (reset index: {index})");
    assert_eq!(c.ask("", "PUT", "bootstrap", ""), (403, refusal));
    c.reset = Some(index - 1);
    assert_eq!(c.ask("", "PUT", "bootstrap", "").0, 403);
    c.reset = Some(index);
    let second = c.first();
    assert!(first != second && c.may_write(&second, "a") && c.may_write(&first, "a"));
    let chosen = "3f1a0c1e-6f0e-4a51-9d8e-2b7f3c4d5e6f";
    let mut other = Cluster::new();
    assert_eq!(other.ask("", "PUT", "bootstrap", r#"{"BootstrapSecret": "short"}"#).0, 400);
    let body = format!(r#"{{"BootstrapSecret": "{chosen}"}}"#);
    assert_eq!(other.get("", "PUT", "bootstrap", &body, "SecretID"), chosen);
    // A reset index works only once, so a third bootstrap is refused.
    assert_eq!(c.ask("", "PUT", "bootstrap", "").0, 403);
}

#[test]
fn a_token_may_do_what_its_policies_and_roles_say_now() {
    let mut c = Cluster::new();
    let root = &c.first();
    let rules = |key: &str| {
        let rules = format!("key {key:?} {{ policy = \"write\" }}");
        serde_json::json!({ "Name": "p", "Rules": rules }).to_string()
    };
    let policy = c.get(root, "PUT", "policy", &rules("a"), "ID");
    let role = c.get(root, "PUT", "role", r#"{"Name": "r", "Policies": [{"Name": "P"}]}"#, "ID");
    let direct = c.get(root, "PUT", "token", r#"{"Policies": [{"Name": "p"}]}"#, "SecretID");
    let indirect = c.get(root, "PUT", "token", r#"{"Roles": [{"Name": "r"}]}"#, "SecretID");
    let rights = |c: &Cluster, name| [&direct, &indirect].map(|secret| c.may_write(secret, name));
    assert_eq!((rights(&c, "a"), rights(&c, "b")), ([true; 2], [false; 2]));
    let path = format!("policy/{{{policy}}}");
    assert_eq!(c.ask(root, "PUT", &path, &rules("b")).0, 200);
    assert_eq!((rights(&c, "a"), rights(&c, "b")), ([false; 2], [true; 2]));
    assert_eq!(c.ask(root, "DELETE", &format!("role/{{{role}}}"), "").0, 200);
    assert_eq!(rights(&c, "b"), [true, false]);
    assert_eq!(c.ask(root, "DELETE", &path, "").0, 200);
    assert_eq!(rights(&c, "b"), [false; 2]);
}

#[test]
fn names_are_unique_and_free_again() {
    let mut c = Cluster::new();
    let root = &c.first();
    for kind in ["policy", "role"] {
        let first = c.get(root, "PUT", kind, r#"{"Name": "one"}"#, "ID");
        let (status, why) = c.ask(root, "PUT", kind, r#"{"Name": "ONE"}"#);
        assert!(status == 500 && why.contains("already exists"), "{status} {why}");
        let path = format!("{kind}/{{{first}}}");
        assert_eq!(c.ask(root, "PUT", &path, r#"{"Name": "two"}"#).0, 200);
        assert_eq!(c.ask(root, "PUT", kind, r#"{"Name": "one"}"#).0, 200);
        assert_eq!(c.ask(root, "DELETE", &path, "").0, 200);
        assert_eq!(c.ask(root, "PUT", kind, r#"{"Name": "two"}"#).0, 200);
    }
}

#[test]
fn only_those_who_may_change_tokens_see_secrets() {
    let mut c = Cluster::new();
    let root = &c.first();
    let rules = r#"{"Name": "auditor", "Rules": "acl = \"read\""}"#;
    assert_eq!(c.ask(root, "PUT", "policy", rules).0, 200);
    let wanted = r#"{"Policies": [{"Name": "auditor"}]}"#;
    let auditor = &c.get(root, "PUT", "token", wanted, "SecretID");
    let accessor = c.get(root, "GET", "token/self", "", "AccessorID");
    let path = format!("token/{{{accessor}}}");
    assert_eq!(&c.get(root, "GET", &path, "", "SecretID"), root);
    assert_eq!(c.get(auditor, "GET", &path, "", "SecretID"), "<hidden>");
    assert_eq!(&c.get(auditor, "GET", "token/self", "", "SecretID"), auditor);
    for secret in [root, auditor] {
        let (status, list) = c.ask(secret, "GET", "tokens", "");
        assert_eq!(status, 200);
        assert_eq!(list.contains(root.as_str()), secret == root.as_str());
    }
    assert_eq!(c.ask("", "GET", "tokens", "").0, 403);
    assert_eq!(c.ask(auditor, "PUT", "token", wanted).0, 403);
    assert_eq!(c.ask(auditor, "DELETE", &path, "").0, 403);
}

#[test]
fn a_token_of_an_old_client_has_its_own_rules_until_it_gets_a_policy() {
    let mut c = Cluster::new();
    let root = &c.first();
    let body = |key| {
        let rules = format!("key {key:?} {{ policy = \"write\" }}");
        serde_json::json!({ "ID": "by-hand", "Rules": rules }).to_string()
    };
    assert_eq!(c.ask(root, "PUT", "create", &body("a")), (200, r#"{"ID":"by-hand"}"#.into()));
    assert!(c.may_write("by-hand", "ab") && !c.may_write("by-hand", "b"));
    assert_eq!(c.ask(root, "PUT", "update", &body("b")).0, 200);
    assert!(!c.may_write("by-hand", "a") && c.may_write("by-hand", "bc"));
    // The legacy listing shows secrets, so it is refused without `acl = "write"`.
    let accessor = c.get("by-hand", "GET", "token/self", "", "AccessorID");
    assert_eq!(c.ask("by-hand", "GET", "list", "").0, 403);
    let path = format!("token/{{{accessor}}}");
    assert_eq!(c.ask(root, "PUT", &path, r#"{"Policies": []}"#).0, 200);
    assert!(!c.may_write("by-hand", "b"));
    assert_eq!(c.ask("", "GET", "info/{by-hand}", "").1, "[]");
    let (status, why) = c.ask(root, "PUT", "update", &body("c"));
    assert!(status == 500 && why.contains("non-legacy"), "{status} {why}");
}

#[test]
fn a_wrong_request_says_what_is_wrong() {
    let mut c = Cluster::new();
    let root = &c.first();
    let cases = [
        ("PUT", "policy", r#"{"Name": "a b"}"#, "invalid Name"),
        (
            "PUT",
            "policy",
            r#"{"Name": "a", "Rules": "\nkey \"a\" { policy = \"own\" }"}"#,
            "line 2",
        ),
        ("PUT", "policy", r#"{"Name": ["a"]}"#, "Name"),
        ("PUT", "policy", "Name: a", "Policy decoding failed"),
        ("PUT", "token", r#"{"Policies": [{"Name": "none"}]}"#, r#"name "none""#),
        ("PUT", "token", r#"{"ExpirationTTL": "1s"}"#, "less than 1m0s"),
        ("PUT", "token", r#"{"ServiceIdentities": [{"ServiceName": "A"}]}"#, "invalid name"),
        ("PUT", "token", r#"{"NodeIdentities": [{"NodeName": "a"}]}"#, "missing the datacenter"),
        ("PUT", "token", r#"{"SecretID": "short"}"#, "SecretID is not a valid UUID"),
        ("DELETE", "token/{00000000-0000-0000-0000-000000000002}", "", "not permitted"),
        ("DELETE", "policy/{00000000-0000-0000-0000-000000000001}", "", "not permitted"),
    ];
    for (method, path, body, expected) in cases {
        let (status, why) = c.ask(root, method, path, body);
        assert!(status >= 400 && why.contains(expected), "{method} {path} {body}: {status} {why}");
    }
}

/// An auth method for which the tests use unsigned claims as bearer tokens.
const SHOP: &str = r#"{"Name": "shop", "Type": "jwt", "MaxTokenTTL": "5m", "Config": {
    "JWTValidationPubKeys": ["key"], "BoundAudiences": ["quorate"],
    "ClaimMappings": {"name": "name"}, "ListClaimMappings": {"groups": "groups"}}}"#;

/// The body of a login request with these claims.
fn login(name: &str, groups: &[&str]) -> String {
    let claims = serde_json::json!({
        "aud": "quorate", "exp": NOW / 1000 + 60, "iat": NOW / 1000, "name": name, "groups": groups
    });
    let meta = serde_json::json!({ "b": "2", "a": "1" });
    serde_json::json!({ "AuthMethod": "shop", "BearerToken": claims.to_string(), "Meta": meta })
        .to_string()
}

#[test]
fn a_login_gives_what_the_binding_rules_say() {
    let mut c = Cluster::new();
    let root = &c.first();
    assert_eq!(c.ask("", "PUT", "auth-method", SHOP).0, 403);
    assert_eq!(c.ask(root, "PUT", "auth-method", SHOP).0, 200);
    let (status, why) = c.ask("", "POST", "login", &login("web", &["dev"]));
    assert!(status == 403 && why.contains("no binding rule"), "{why}");
    let rule = |kind: &str, name: &str, selector: &str| {
        let rule = serde_json::json!({
            "AuthMethod": "shop", "BindType": kind, "BindName": name, "Selector": selector
        });
        rule.to_string()
    };
    let policy = r#"{"Name": "ops", "Rules": "key \"ops\" { policy = \"write\" }"}"#;
    assert_eq!(c.ask(root, "PUT", "policy", policy).0, 200);
    for rule in [
        rule("service", "shop-${value.name}", r#""dev" in list.groups"#),
        rule("policy", "ops", "list.groups contains ops and value.name != db"),
        rule("role", "later-${value.name}", ""),
    ] {
        assert_eq!(c.ask(root, "PUT", "binding-rule", &rule).0, 200, "{rule}");
    }
    let service = |c: &Cluster, secret: &str, name| {
        let who = c.acls.who(secret, NOW);
        who.is_some_and(|who| who.may(Kind::Service, name, Access::Write))
    };
    let web = &c.get("", "POST", "login", &login("web", &["dev", "ops"]), "SecretID");
    assert!(
        service(&c, web, "shop-web") && !service(&c, web, "shop-db") && c.may_write(web, "ops")
    );
    let about = c.get(web, "GET", "token/self", "", "Description");
    assert_eq!(about, r#"token created via login: {"a":"1","b":"2"}"#);
    assert_eq!([299_999, 300_000].map(|ms| c.acls.expired(NOW + ms).count()), [0, 1]);
    assert_eq!(c.ask("", "POST", "login", &login("db", &["ops"])).0, 403);
    // The login fails if its claim is not a valid service name.
    let (status, why) = c.ask("", "POST", "login", &login("A B", &["dev"]));
    assert!(status == 500 && why.contains("invalid"), "{why}");

    let dev = &c.get("", "POST", "login", &login("web", &["dev"]), "SecretID");
    assert_eq!(c.ask(dev, "POST", "logout", "").0, 200);
    assert!(c.acls.who(dev, NOW).is_none() && c.acls.who(web, NOW).is_some());
    assert_eq!(c.ask(root, "POST", "logout", "").0, 403);
    // Deleting the auth method also deletes its tokens and binding rules.
    assert_eq!(c.ask(root, "DELETE", "auth-method/{shop}", "").0, 200);
    assert!(c.acls.who(web, NOW).is_none() && c.acls.who(root, NOW).is_some());
    assert_eq!(c.ask(root, "GET", "binding-rules", "").1, "[]");
}

#[test]
fn a_proof_counts_only_for_the_method_as_it_is_now() {
    let mut c = Cluster::new();
    let root = &c.first();
    assert_eq!(c.ask(root, "PUT", "auth-method", SHOP).0, 200);
    let rule = r#"{"AuthMethod": "shop", "BindType": "service", "BindName": "${value.name}"}"#;
    assert_eq!(c.ask(root, "PUT", "binding-rule", rule).0, 200);
    let nobody = c.acls.who("", NOW).unwrap();
    let mut request = Manage {
        method: "POST".into(),
        path: "/v1/acl/login".into(),
        body: login("web", &[]).into(),
        ..Manage::default()
    };
    let planned = plan(&c.plan_context(&nobody, ""), &request);
    let Plan::Ask(question) = planned else { panic!("{planned:?}") };
    let Question::Login(login::Question { method, .. }) = *question else { panic!("{question:?}") };
    let identity = method.anybody();
    request.proof = Some(Proof::Login(Box::new(login::Proof { method, identity })));
    assert!(matches!(plan(&c.plan_context(&nobody, ""), &request), Plan::Write(..)));
    // Changing the auth method's audience voids the earlier verification of the bearer token, so
    // the token has to be verified again.
    let changed = SHOP.replace(r#"["quorate"]"#, r#"["billing"]"#);
    assert_eq!(c.ask(root, "PUT", "auth-method/{shop}", &changed).0, 200);
    assert!(matches!(plan(&c.plan_context(&nobody, ""), &request), Plan::Ask(_)));
}

#[test]
fn a_lifetime_below_a_millisecond_is_too_short_for_a_method() {
    let mut c = Cluster::new();
    let root = &c.first();
    let (status, why) = c.ask(root, "PUT", "auth-method", &SHOP.replace(r#""5m""#, "3600"));
    assert!(status == 500 && why.contains("cannot be less than"), "{why}");
}

#[test]
fn a_wrong_binding_rule_is_refused_when_it_is_written() {
    let mut c = Cluster::new();
    let root = &c.first();
    assert_eq!(c.ask(root, "PUT", "auth-method", SHOP).0, 200);
    for (field, value, expected) in [
        ("AuthMethod", "none", "cannot find auth method"),
        ("BindType", "all", "unknown BindType"),
        ("BindName", "${value.other}", "unknown variable accessed: value.other"),
        ("BindName", "${value.name", "has no '}'"),
        ("BindName", "a b", "invalid BindName"),
        ("Selector", "value.name ==", "Selector is invalid: column 14"),
        ("Selector", "name == web", "no field 'name'"),
    ] {
        let mut rule = serde_json::json!({
            "AuthMethod": "shop", "BindType": "service", "BindName": "${value.name}"
        });
        rule[field] = value.into();
        let (status, why) = c.ask(root, "PUT", "binding-rule", &rule.to_string());
        assert!(status == 500 && why.contains(expected), "{rule}: {why}");
    }
}

/// What the secondary datacenter `to` would write for the primary's replication response `news`.
/// Without `news`, the result is an answer with the next request to send to the primary.
fn follow(to: &Cluster, parameter: &str, news: Option<News>) -> Plan {
    let method = "POST".into();
    let path = "/v1/acl/follow".into();
    let query = vec![(parameter.into(), "true".into())];
    let news = news.map(Box::new);
    let request = Manage { method, path, query, news, ..Manage::default() };
    plan(&to.plan_context(&to.acls.who("", NOW).unwrap(), ""), &request)
}

/// Replicates ACLs once: `to` sends the digests of its records to the primary `from`, and applies
/// the answer. Returns the number of record groups whose digests differed.
fn copy(from: &mut Cluster, to: &mut Cluster, token: &str) -> usize {
    let (status, digests) = to.ask("", "POST", "follow", "");
    assert_eq!(status, 200);
    let (status, groups) = from.ask(token, "POST", "replicate", &digests);
    assert_eq!(status, 200, "{groups}");
    let groups: std::collections::BTreeMap<_, _> = serde_json::from_str(&groups).unwrap();
    let count = groups.len();
    if let Plan::Write(ops, _) = follow(to, "", Some(News::Groups(groups))) {
        to.apply(ops);
    }
    count
}

#[test]
fn a_copy_has_what_the_primary_datacenter_has() {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    // Start from another random number, so that the two clusters generate different IDs.
    two.primary = Some("dc1");
    two.random = 100;
    let first = one.first();
    let policy = one.get(&first, "PUT", "policy", WRITES_A, "ID");
    let secret = one.get(&first, "PUT", "token", HAS_A, "SecretID");
    let of_one = one.get(&first, "PUT", "token", HAS_A_HERE, "SecretID");
    assert!(two.acls.who(&first, NOW).is_none());
    assert!(copy(&mut one, &mut two, &first) > 0);
    assert!(two.may_write(&secret, "a") && !two.may_write(&secret, "b"));
    assert!(two.acls.who(&of_one, NOW).is_none(), "a local token stays where it is");
    assert_eq!(copy(&mut one, &mut two, &first), 0, "nothing has changed");

    // The secondary handles reads and its local tokens itself, and forwards other writes to the
    // primary.
    let of_two = two.get(&first, "PUT", "token", HAS_A_HERE, "SecretID");
    let who = two.acls.who(&first, NOW).unwrap();
    for (method, path, item, is_passed) in [
        ("PUT", "policy", "", true),
        ("DELETE", "policy/{}", policy.as_str(), true),
        ("PUT", "token", "", true),
        ("DELETE", "token/{}", two.acls.accessor(&secret).unwrap(), true),
        ("DELETE", "token/{}", two.acls.accessor(&of_two).unwrap(), false),
        ("GET", "policy/{}", policy.as_str(), false),
    ] {
        let method = method.into();
        let path = format!("/v1/acl/{path}");
        let item = item.into();
        let request = Manage { method, path, item, ..Manage::default() };
        let planned = plan(&two.plan_context(&who, &first), &request);
        assert_eq!(matches!(planned, Plan::Pass(_)), is_passed, "{request:?}");
    }
    let accessor = one.acls.accessor(&secret).unwrap().to_owned();
    assert_eq!(one.ask(&first, "DELETE", &format!("token/{{{accessor}}}"), "").0, 200);
    assert_eq!(copy(&mut one, &mut two, &first), 1);
    assert!(two.acls.who(&secret, NOW).is_none() && two.may_write(&of_two, "a"));
    // Replication returns secrets, so it needs `acl = "write"`.
    assert_eq!(one.ask(&of_one, "POST", "replicate", "{}").0, 403);
}

#[test]
fn a_query_belongs_to_those_who_may_change_its_name() {
    let mut c = Cluster::new();
    let first = c.first();
    let rules = r#"{"Name": "a", "Rules": "query_prefix \"a\" { policy = \"write\" }"}"#;
    c.get(&first, "PUT", "policy", rules, "ID");
    let secret = c.get(&first, "PUT", "token", HAS_A, "SecretID");
    let mut send = |method: &str, id: &str, name: &str| {
        let path = if id.is_empty() { "/v1/query" } else { "/v1/query/{}" };
        let body = format!(r#"{{"Name": "{name}", "Service": {{"Service": "web"}}}}"#);
        c.send(&secret, method, path, id, &body)
    };
    assert_eq!(send("POST", "", "b").0, 403);
    let (code, answer) = send("POST", "", "a1");
    let id = answer.split('"').nth(3).unwrap().to_owned();
    assert_eq!(code, 200);
    assert_eq!((send("PUT", &id, "b").0, send("PUT", &id, "a2").0), (403, 200));
    assert_eq!(send("POST", "", "a2"), (400, "name 'a2' aliases an existing query name".into()));
    assert_eq!((send("DELETE", &id, "").0, send("GET", &id, "").0), (200, 404));
    assert_eq!(send("POST", "", "a2").0, 200, "the name is free again");
}

/// Replicates once from the primary `from` without a replication token: `to` fetches the tokens
/// already used there, and the one with `secret`. Returns whether anything has changed.
fn copy_used(from: &mut Cluster, to: &mut Cluster, secret: &str) -> bool {
    let Plan::Answer(used) = follow(to, "used", None) else { panic!("it only says what it has") };
    let mut used: Value = serde_json::from_str(&used.body).unwrap();
    used["secrets"].as_array_mut().unwrap().push(secret.into());
    let (status, groups) = from.ask("", "POST", "used", &used.to_string());
    assert_eq!(status, 200, "{groups}");
    let news = News::Groups(serde_json::from_str(&groups).unwrap());
    let answer = match follow(to, "used", Some(news)) {
        Plan::Write(ops, Then::Answer(answer)) => {
            to.apply(ops);
            answer
        }
        Plan::Answer(answer) => answer,
        other => panic!("{other:?}"),
    };
    assert_eq!(answer.status, 200);
    answer.body == "true"
}

#[test]
fn without_a_right_to_copy_a_datacenter_has_the_tokens_that_it_has_seen() {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    two.random = 100;
    // The second datacenter is bootstrapped on its own before it becomes a secondary.
    let own = two.first();
    two.primary = Some("dc1");
    let first = one.first();
    one.get(&first, "PUT", "policy", WRITES_A, "ID");
    let role = r#"{"Name": "r", "Policies": [{"Name": "a"}]}"#;
    one.get(&first, "PUT", "role", role, "ID");
    let token = r#"{"Roles": [{"Name": "r"}]}"#;
    let used = one.get(&first, "PUT", "token", token, "SecretID");
    let unused = one.get(&first, "PUT", "token", token, "SecretID");
    let local = one.get(&first, "PUT", "token", HAS_A_HERE, "SecretID");
    copy_used(&mut one, &mut two, &used);
    copy_used(&mut one, &mut two, &local);
    assert!(two.may_write(&used, "a") && !two.may_write(&used, "b"));
    assert!(two.may_write(&own, "b"), "what it had before stays");
    assert!([&unused, &local, &first].iter().all(|secret| two.acls.who(secret, NOW).is_none()));

    let accessor = one.acls.accessor(&used).unwrap().to_owned();
    assert_eq!(one.ask(&first, "DELETE", &format!("token/{{{accessor}}}"), "").0, 200);
    copy_used(&mut one, &mut two, "unknown");
    assert!(two.acls.who(&used, NOW).is_none() && two.may_write(&own, "b"));
    assert!(two.acls.policies().all(|policy| policy.name != "a"), "nobody needs it any more");
}

/// A secondary datacenter keeps its anonymous token if it has given it permissions. The difference
/// from the primary's must not count as a change, or the secondary would replicate in a busy loop.
#[test]
fn what_everybody_may_do_in_a_copy_is_nothing_new() {
    let mut one = Cluster::new();
    let mut two = Cluster::new();
    two.random = 100;
    let first = one.first();
    let own = two.first();
    two.get(&own, "PUT", "policy", WRITES_A, "ID");
    assert_eq!(two.ask(&own, "PUT", &format!("token/{{{ANONYMOUS}}}"), HAS_A).0, 200);
    two.primary = Some("dc1");
    assert!(copy_used(&mut one, &mut two, &first));
    assert!(!copy_used(&mut one, &mut two, "unknown"));
    assert!(two.may_write("", "a"), "what everybody may do there stays");
}

#[test]
fn of_two_concurrent_assignments_of_one_virtual_ip_only_the_first_succeeds() {
    let mut cluster = Cluster::new();
    let mut by_address = std::collections::BTreeMap::new();
    let colliding = (0..).map(|n| format!("service-{n}")).filter_map(|name| {
        let address = cluster.acls.addresses().free(&name);
        Some([by_address.insert(address, name.clone())?, name])
    });
    for services in Vec::from_iter(colliding.take(2)) {
        let who = cluster.acls.who("", NOW).unwrap();
        let [first, second] = services.map(|service| {
            match address::give(&cluster.plan_context(&who, ""), &service) {
                Ok(operation::Step::Done(ops, _)) => ops,
                _ => panic!("{service} gets no address"),
            }
        });
        cluster.apply(first);
        cluster.index += 1;
        let (outcome, _) = cluster.state.apply(cluster.index, Command::Own(second));
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
    assert_eq!(cluster.acls.addresses().all().len(), 2);
}
