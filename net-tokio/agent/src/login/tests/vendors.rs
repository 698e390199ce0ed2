//! Runs the examples of the guide to identity providers against imitations of these providers.
//! Each imitation demands what its provider's documentation or source code does.

use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use super::{
    people::{merged, parameter},
    *,
};

const GUIDE: &str = include_str!("../../../../../docs/guides/identity-providers.md");

/// A request to the device endpoint or the token endpoint. Values keep their percent-encoding.
#[derive(Clone, Default)]
struct Post {
    is_for_code: bool,
    header: Option<(String, String)>,
    form: BTreeMap<String, String>,
}

impl Post {
    fn parse(request: &str) -> Self {
        let (head, body) = request.split_once("\r\n\r\n").unwrap();
        let header = head.lines().find_map(|line| line.split_once(": Basic ")).map(|(_, text)| {
            let text = String::from_utf8(STANDARD.decode(text).unwrap()).unwrap();
            let (id, secret) = text.split_once(':').unwrap();
            (id.to_owned(), secret.to_owned())
        });
        let pairs = body.split('&').map(|pair| pair.split_once('=').unwrap());
        let form = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Self { is_for_code: head.starts_with("POST /device "), header, form }
    }

    fn field(&self, name: &str) -> &str {
        self.form.get(name).map_or("", String::as_str)
    }

    fn in_form(&self) -> (&str, &str) {
        (self.field("client_id"), self.field("client_secret"))
    }

    /// The client's ID and secret, wherever they are.
    fn client(&self) -> (&str, &str) {
        self.header.as_ref().map_or_else(|| self.in_form(), |(id, secret)| (id, secret))
    }

    fn is_device_flow(&self) -> bool {
        self.is_for_code || self.form.contains_key("device_code")
    }
}

const WEB: (&str, &str) = ("web", "web-secret");
const PUBLIC_DEVICE: (&str, &str) = ("tv", "");
const DEVICE: (&str, &str) = ("tv", "tv-secret");

/// The status and the OAuth error code with which a provider refuses a request.
type Verdict = Result<(), (u16, &'static str)>;
/// Judges a request. The second argument is the request that has begun the login.
type Demands = fn(&Post, &Post) -> Verdict;

fn demand(is_met: bool, status: u16, code: &'static str) -> Verdict {
    if is_met { Ok(()) } else { Err((status, code)) }
}

fn keycloak(post: &Post, _: &Post) -> Verdict {
    demand(post.client() == WEB, 401, "unauthorized_client")?;
    demand(!post.is_for_code || post.form.contains_key("code_challenge"), 400, "invalid_request")
}

/// Only a native application may use the device flow.
fn okta(post: &Post, _: &Post) -> Verdict {
    demand(post.header.is_none() || post.field("client_id").is_empty(), 401, "invalid_request")?;
    if post.is_device_flow() {
        return demand(post.client() == PUBLIC_DEVICE, 400, "unauthorized_client");
    }
    demand(post.header.is_some() && post.client() == WEB, 401, "invalid_client")
}

/// The device endpoint accepts anything. If its form had wrong credentials, the person's browser
/// gets the error, and the login stays pending.
fn dex(post: &Post, first: &Post) -> Verdict {
    if post.is_for_code {
        assert_ne!(post.in_form(), WEB, "Dex would show this secret to the browser");
        return Ok(());
    }
    if post.is_device_flow() {
        return demand(first.in_form() == PUBLIC_DEVICE, 401, "authorization_pending");
    }
    demand(post.client() == WEB, 401, "invalid_client")
}

fn authentik(post: &Post, _: &Post) -> Verdict {
    let is_known = if post.is_for_code { post.in_form().0 == WEB.0 } else { post.client() == WEB };
    demand(is_known, 400, "invalid_client")
}

/// In the device flow, the application is a public client, which must send no secret.
fn entra(post: &Post, _: &Post) -> Verdict {
    let wanted = if post.is_device_flow() { (WEB.0, "") } else { WEB };
    demand(post.client() == wanted, 401, "invalid_client")
}

fn google(post: &Post, _: &Post) -> Verdict {
    demand(!post.field("scope").contains("groups"), 400, "invalid_scope")?;
    let is_known =
        if post.is_device_flow() { post.in_form() == DEVICE } else { post.client() == WEB };
    demand(is_known, 401, "invalid_client")
}

/// A regular web application is registered for `client_secret_post`.
fn auth0(post: &Post, _: &Post) -> Verdict {
    if post.is_device_flow() {
        return demand(post.in_form() == PUBLIC_DEVICE, 403, "unauthorized_client");
    }
    demand(post.in_form() == WEB, 401, "access_denied")
}

/// The `Config` under a heading of the guide, with the credentials that the imitations know.
fn example(heading: &str) -> Value {
    let (_, section) = GUIDE.split_once(&format!("\n## {heading}\n")).unwrap();
    let (_, block) = section.split_once("```json\n").unwrap();
    let mut config: Value = serde_json::from_str(block.split("```").next().unwrap()).unwrap();
    let is_same_client = config["OIDCDeviceClientID"] == config["OIDCClientID"];
    for (setting, value) in [
        ("OIDCClientID", WEB.0),
        ("OIDCClientSecret", WEB.1),
        ("OIDCDeviceClientID", if is_same_client { WEB.0 } else { DEVICE.0 }),
        ("OIDCDeviceClientSecret", DEVICE.1),
    ] {
        if let Some(place) = config.get_mut(setting) {
            *place = value.into();
        }
    }
    config
}

/// A provider at which a person confirms each login at once.
struct Imitation {
    demands: Demands,
    /// The person's claims, beside those of any ID token.
    claims: Value,
    signer: Signer,
    issuer: String,
    /// The request that has begun the current login. For a browser, the form has its query.
    first: Post,
}

impl Imitation {
    fn answer(&mut self, request: &str) -> Value {
        let at = |path: &str| format!("{}{path}", self.issuer);
        match request.split(' ').nth(1).unwrap() {
            "/keys" => json!({ "keys": [self.signer.public()] }),
            "/device" | "/token" => self
                .grant(Post::parse(request))
                .unwrap_or_else(|(status, code)| json!({ "error": code, "status": status })),
            _ => json!({
                "issuer": self.issuer, "jwks_uri": at("/keys"), "token_endpoint": at("/token"),
                "authorization_endpoint": at("/auth"),
                "device_authorization_endpoint": at("/device"),
                "token_endpoint_auth_methods_supported":
                    ["client_secret_basic", "client_secret_post"],
            }),
        }
    }

    fn grant(&mut self, post: Post) -> Result<Value, (u16, &'static str)> {
        (self.demands)(&post, &self.first)?;
        if post.is_for_code {
            self.first = post;
            let url = &self.issuer;
            return Ok(json!({ "device_code": "d", "user_code": "u", "verification_uri": url }));
        }
        let proven = post.form.get("code_verifier").map(|text| encode(Sha256::digest(text)));
        demand(proven.as_ref() == self.first.form.get("code_challenge"), 400, "invalid_grant")?;
        let now = now_ms() / 1000;
        let claims = json!({
            "iss": self.issuer, "aud": post.client().0, "azp": post.client().0, "sub": "u1",
            "iat": now, "exp": now + 3600, "nonce": self.first.form.get("nonce"),
        });
        Ok(json!({ "id_token": self.signer.sign_claims(&merged(claims, &self.claims)) }))
    }
}

/// Logs in with a browser and with the device flow. Returns for each the identity in its debug
/// form, or the error.
async fn log_in(mut config: Value, demands: Demands, claims: Value) -> [String; 2] {
    let signer = Signer::new("one");
    let first = Post::default();
    let provider = Imitation { demands, claims, signer, issuer: String::new(), first };
    let provider = Arc::new(Mutex::new(provider));
    let served = Arc::clone(&provider);
    let issuer = serve_with(move |request| Some(served.lock().unwrap().answer(request))).await;
    config["OIDCDiscoveryURL"] = issuer.as_str().into();
    provider.lock().unwrap().issuer = issuer;
    let method = method_of("oidc", &config);
    let logins = Logins::default();
    ask(&logins, &method, None).await.unwrap();
    let send = async |step: &str, state: &str| {
        let body = json!({ "ClientNonce": "mine", "State": state, "Code": "c" }).to_string();
        let path = format!("/v1/acl/oidc/{step}");
        let asked = Manage { path, body: body.into_bytes(), ..Manage::default() };
        match logins.handle(Question { method: method.clone(), bearer: None }, &asked).await {
            ControlFlow::Continue(proof) => format!("{:?}", proof.identity),
            ControlFlow::Break(answer) => answer.body,
        }
    };

    let begun: Value = serde_json::from_str(&send("auth-url", "").await).unwrap();
    let url = begun["AuthURL"].as_str().unwrap();
    provider.lock().unwrap().first = Post::parse(&url.replacen('?', "\r\n\r\n", 1));
    let browser = send("callback", parameter(url, "state")).await;

    let begun = send("device-code", "").await;
    let device = match serde_json::from_str::<Value>(&begun) {
        Ok(begun) => send("device-token", begun["State"].as_str().unwrap()).await,
        Err(_) => begun,
    };
    [browser, device]
}

fn groups() -> Value {
    json!({ "groups": ["shop-team"] })
}

#[tokio::test]
async fn the_example_for_each_provider_works_in_both_flows() {
    let providers: [(&str, Demands, Value); 7] = [
        ("Keycloak", keycloak, groups()),
        ("Okta", okta, groups()),
        ("Entra ID", entra, json!({ "roles": ["shop-team"] })),
        ("Google", google, json!({ "hd": "shop-team" })),
        ("Auth0", auth0, json!({ "https://quorate.example.com/roles": ["shop-team"] })),
        ("Authentik", authentik, groups()),
        ("Dex", dex, groups()),
    ];
    for (heading, demands, claims) in providers {
        for found in log_in(example(heading), demands, claims).await {
            assert!(found.contains("shop-team"), "{heading}: {found}");
        }
    }
}

#[tokio::test]
async fn the_device_client_counts_as_the_bound_audience() {
    let config = merged(example("Okta"), &json!({ "BoundAudiences": WEB.0 }));
    for found in log_in(config, okta, groups()).await {
        assert!(found.contains("shop-team"), "{found}");
    }
    let [_, found] = log_in(example("Okta"), okta, json!({ "aud": WEB.0 })).await;
    assert!(found.contains("aud claim"), "{found}");
}

#[tokio::test]
async fn a_refusal_names_the_setting_that_helps() {
    let one_client = json!({ "OIDCDeviceClientID": null, "OIDCDeviceClientSecret": null });
    let cases: [(&str, Demands, Value, &str); 9] = [
        ("Okta", okta, one_client.clone(), "set OIDCDeviceClientID"),
        ("Entra ID", entra, one_client.clone(), "set OIDCDeviceClientID"),
        ("Google", google, one_client.clone(), "set OIDCDeviceClientID"),
        ("Auth0", auth0, one_client.clone(), "set OIDCDeviceClientID"),
        ("Dex", dex, one_client, "not confirmed yet"),
        ("Google", google, json!({ "OIDCDeviceClientSecret": "a" }), "OIDCDeviceClientSecret"),
        ("Google", google, json!({ "OIDCScopes": "groups" }), "check OIDCScopes"),
        ("Keycloak", keycloak, json!({ "OIDCClientUsePKCE": false }), "remove OIDCClientUsePKCE"),
        ("Keycloak", keycloak, json!({ "OIDCClientSecret": "a" }), "and OIDCClientSecret"),
    ];
    for (heading, demands, changes, wanted) in cases {
        let [_, found] = log_in(merged(example(heading), &changes), demands, groups()).await;
        assert!(found.contains(wanted), "{heading} with {changes}: {found}");
    }
    let config = merged(example("Okta"), &json!({ "OIDCClientSecret": "a" }));
    let [found, _] = log_in(config, okta, groups()).await;
    assert!(found.ends_with("OIDCClientID and OIDCClientSecret of the auth method"), "{found}");
}
