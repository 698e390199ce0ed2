//! Tests OIDC logins against a provider that can misbehave. `tests/ui/login.mjs` has a real one.

use super::*;
use crate::login::pending::{LOGIN_TIMEOUT, MAX_STEP_WAIT, MAX_STEPS_PER_SECOND};

struct Rig {
    logins: Logins,
    method: Method,
    issuer: String,
    signer: Signer,
    answers: Arc<Mutex<BTreeMap<String, Value>>>,
}

pub(super) fn parameter<'a>(url: &'a str, name: &str) -> &'a str {
    url.split(['?', '&']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap()
}

pub(super) fn merged(mut object: Value, changes: &Value) -> Value {
    object.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    object
}

impl Rig {
    async fn new() -> Self {
        let answers = Arc::default();
        let issuer = serve(Arc::clone(&answers)).await;
        let config = json!({
            "OIDCDiscoveryURL": issuer, "OIDCClientID": "quorate", "OIDCACRValues": ["mfa"],
            "AllowedRedirectURIs": ["https://ui/"], "ListClaimMappings": { "groups": "groups" },
        });
        let method = method_of("oidc", &config);
        let signer = Signer::new("one");
        let rig = Self { logins: Logins::default(), method, issuer, signer, answers };
        rig.publish("/keys", json!({ "keys": [rig.signer.public()] }));
        rig.describe(&json!({}));
        rig
    }

    fn configure(&mut self, setting: &str, value: Value) {
        let mut method = json!(self.method);
        method["config"][setting] = value;
        self.method = serde_json::from_value(method).unwrap();
    }

    fn publish(&self, path: &str, answer: Value) {
        self.answers.lock().unwrap().insert(path.to_owned(), answer);
    }

    fn describe(&self, changes: &Value) {
        let at = |path: &str| format!("{}{path}", self.issuer);
        let discovery = json!({
            "issuer": self.issuer, "jwks_uri": at("/keys"), "token_endpoint": at("/token"),
            "authorization_endpoint": at("/auth?tenant=a"), "userinfo_endpoint": at("/me"),
            "authorization_response_iss_parameter_supported": true,
        });
        self.publish("/.well-known/openid-configuration", merged(discovery, changes));
    }

    /// The identity in its debug form, or else the response.
    async fn send(&self, step: &str, body: &Value) -> String {
        let path = format!("/v1/acl/oidc/{step}");
        let asked = Manage { path, body: body.to_string().into_bytes(), ..Manage::default() };
        let question = Question { method: self.method.clone(), bearer: None };
        match self.logins.handle(question, &asked).await {
            ControlFlow::Continue(proof) => format!("{:?}", proof.identity),
            ControlFlow::Break(answer) => answer.body,
        }
    }

    /// Begins a login whose ID token will have these changes. Returns the body of its callback.
    async fn begin(&self, changes: &Value) -> Value {
        let first = json!({ "RedirectURI": "https://ui/", "ClientNonce": "mine" });
        let begun: Value = serde_json::from_str(&self.send("auth-url", &first).await).unwrap();
        let url = begun["AuthURL"].as_str().unwrap();
        assert!(url.contains("?tenant=a&"), "{url}");
        let now = now_ms() / 1000;
        let claims = json!({
            "iss": self.issuer, "aud": "quorate", "sub": "u1", "iat": now, "exp": now + 3600,
            "nonce": parameter(url, "nonce"), "acr": "mfa", "email": "ann@a", "groups": ["ops"],
        });
        let token = self.signer.sign_claims(&merged(claims, changes));
        self.publish("/token", json!({ "id_token": token, "access_token": "a" }));
        let state = parameter(url, "state");
        json!({ "State": state, "Code": "c", "ClientNonce": "mine", "Iss": self.issuer })
    }

    async fn ends(&self, callback: &Value, wanted: &str) {
        let found = self.send("callback", callback).await;
        assert!(found.contains(wanted), "{wanted} is not in: {found}");
    }
}

#[tokio::test]
async fn each_claim_of_an_id_token_is_checked() {
    let mut rig = Rig::new().await;
    for (changes, wanted) in [
        (json!({}), "ann@a"),
        (json!({ "aud": ["quorate"], "azp": "quorate" }), "ann@a"),
        (json!({ "email_verified": false }), r#""name": String("u1")"#),
        (json!({ "email": null, "preferred_username": "annie" }), "annie"),
        (json!({ "iss": format!("{}/", rig.issuer) }), "(iss)"),
        (json!({ "aud": "other" }), "does not contain the OIDCClientID"),
        (json!({ "aud": ["quorate", "other"] }), "another audience"),
        (json!({ "azp": "other" }), "(azp)"),
        (json!({ "nonce": "other" }), "(nonce)"),
        (json!({ "nonce": null }), "(nonce)"),
        (json!({ "acr": null }), "OIDCACRValues"),
        (json!({ "sub": "" }), "needs sub and iat"),
        (json!({ "iat": null }), "needs sub and iat"),
        (json!({ "exp": null }), "needs exp"),
        (json!({ "exp": 1 }), "(exp)"),
        (json!({ "groups": null }), "/me: 404"),
    ] {
        rig.ends(&rig.begin(&changes).await, wanted).await;
    }
    for (subject, wanted) in [("u1", "admins"), ("u1", "ann@a"), ("u2", "another person")] {
        rig.publish("/me", json!({ "sub": subject, "groups": ["admins"], "email": "bob@a" }));
        rig.ends(&rig.begin(&json!({ "groups": null })).await, wanted).await;
    }
    rig.publish("/me", json!({ "sub": "u1" }));
    let withheld = json!({ "groups": null, "_claim_names": { "groups": "source" } });
    rig.ends(&rig.begin(&withheld).await, "(_claim_names)").await;
    rig.signer = Signer::new("one");
    rig.ends(&rig.begin(&json!({})).await, "no known key").await;
}

#[tokio::test]
async fn user_info_can_mark_a_claim_as_unverified() {
    const COUNTS: &str = r#""mail": String("ann@a")"#;
    const UNVERIFIED: &str = r#""unverified": Array [String("value.mail")]"#;
    let mut rig = Rig::new().await;
    rig.configure("ClaimMappings", json!({ "email": "mail" }));
    rig.ends(&rig.begin(&json!({})).await, "/me: 404").await;
    for (in_token, mark, wanted) in [
        (json!({}), json!(true), COUNTS),
        (json!({}), json!(null), COUNTS),
        (json!({}), json!("false"), UNVERIFIED),
        (json!({ "email_verified": false, "groups": null }), json!(true), UNVERIFIED),
        (json!({ "email_verified": true, "email": null }), json!(false), UNVERIFIED),
    ] {
        rig.publish("/me", json!({ "sub": "u1", "email": "ann@a", "email_verified": mark }));
        rig.ends(&rig.begin(&in_token).await, wanted).await;
    }
    // A provider without marks needs no working UserInfo endpoint.
    rig.describe(&json!({ "claims_supported": ["email"], "userinfo_endpoint": "nowhere" }));
    rig.logins = Logins::default();
    rig.ends(&rig.begin(&json!({})).await, COUNTS).await;
}

#[tokio::test]
async fn a_state_works_once_for_its_caller_and_provider() {
    const AGAIN: &str = "log in again";
    let mut rig = Rig::new().await;
    let callback = rig.begin(&json!({})).await;
    for (changes, wanted) in [
        (json!({ "ClientNonce": "" }), AGAIN),
        (json!({ "State": "" }), AGAIN),
        (json!({ "State": format!("AAAA{}", callback["State"].as_str().unwrap()) }), AGAIN),
        (json!({ "Iss": "https://other" }), "(iss)"),
        (json!({ "Iss": "" }), "(iss)"),
    ] {
        rig.ends(&merged(callback.clone(), &changes), wanted).await;
    }
    assert!(rig.send("device-token", &callback).await.contains(AGAIN));
    let (a, b) = tokio::join!(rig.send("callback", &callback), rig.send("callback", &callback));
    // The provider may answer either request first.
    let (first, second) = if a.contains(AGAIN) { (b, a) } else { (a, b) };
    assert!(first.contains("ann@a") && second.contains(AGAIN), "{first} {second}");

    let callback = rig.begin(&json!({})).await;
    rig.method.name.push('2');
    rig.ends(&callback, AGAIN).await;

    let callback = rig.begin(&json!({})).await;
    rig.logins = Logins::default();
    let at_new_leader = rig.begin(&json!({})).await;
    rig.ends(&callback, AGAIN).await;
    tokio::time::pause();
    tokio::time::advance(LOGIN_TIMEOUT).await;
    rig.ends(&at_new_leader, AGAIN).await;
}

#[tokio::test]
async fn claims_are_logged_only_on_request() {
    let log = quorate_fixtures::Log::capture();
    let mut rig = Rig::new().await;
    for is_verbose in [false, true] {
        rig.configure("VerboseOIDCLogging", json!(is_verbose));
        rig.ends(&rig.begin(&json!({})).await, "ann@a").await;
        assert_eq!(log.count("ann@a"), usize::from(is_verbose));
    }
}

#[tokio::test]
async fn a_provider_needs_safe_endpoints() {
    let mut rig = Rig::new().await;
    for (changes, wanted) in [
        (json!({ "authorization_endpoint": "javascript:a" }), "does not begin with https://"),
        (json!({ "token_endpoint": "http://localhost.invalid/" }), "does not begin with https://"),
        (json!({ "token_endpoint": null }), "no token_endpoint"),
    ] {
        rig.describe(&changes);
        let e = ask(&rig.logins, &rig.method, None).await.unwrap_err();
        assert!(e.contains(wanted), "{e}");
    }
    rig.describe(&json!({}));
    rig.configure("OIDCDeviceFlow", json!(true));
    let e = ask(&rig.logins, &rig.method, None).await.unwrap_err();
    assert!(e.ends_with("remove OIDCDeviceFlow"), "{e}");
}

#[tokio::test(start_paused = true)]
async fn requests_to_providers_have_a_rate_limit() {
    let states = States::default();
    for _ in 0..2 {
        let turns = Vec::from_iter((0..5000).filter_map(|_| states.reserve_turn().ok()));
        let pause = Duration::from_secs(1) / MAX_STEPS_PER_SECOND;
        assert!(turns.windows(2).all(|pair| pair[1] - pair[0] == pause));
        assert_eq!(pause * turns.len() as u32, MAX_STEP_WAIT);
        tokio::time::advance(pause).await;
        states.admit().await.unwrap();
        assert!(turns[0].elapsed() >= MAX_STEP_WAIT);
        tokio::time::advance(MAX_STEP_WAIT).await;
    }
}
