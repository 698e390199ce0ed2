//! Tests the verification of bearer tokens, and the discovery of their keys.

mod people;
mod vendors;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _},
};
use serde_json::{Value, json};
use store::login::Method;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::{
    jwt::{Key, Signed},
    providers::{MIN_JWKS_INTERVAL, place_of_keys},
    *,
};

/// A key that was made for this test, and a token that it has signed.
const RSA: &str = "-----BEGIN PUBLIC KEY-----\n\
    MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEAjyRmz5rGP/p58A57mq4t\n\
    GvH/LzuLKLT6GQdGD1UAkjoW62V4KfuKgJit5bjftjJ3b+m94aMtr6X7uD0mkBSH\n\
    7iCNxFEV02MXh3FT3bA3aJ5hHXtMkgjKCwlfY2H/b/Eubb08OdjCwo71W69Azq5N\n\
    PEp87HOh7YaCg6sEHCZj5lIuhXGNAFrz9ee44hWWQCZ8aeAEqWWLZoY7aAmZnOnh\n\
    DiwUaOptNjiUQfNeN+O2JBsjV9Ubev5c21qHDxzcWQTbmYENQPpE9TpAJvg557x7\n\
    vVwDnT9A3dhDrjE8+UX77kwqdtTP9PFN9FE5R5OVLGFAByrnGnBxanB72QLgoojp\n\
    8QIDAQAB\n\
    -----END PUBLIC KEY-----";
const SIGNED: &str = "\
    eyJhbGciOiJSUzI1NiIsInR5cCI6IkpXVCJ9.eyJpc3MiOiJzaG9wIiwiYXVkIjpbInF1b3JhdGUiXSwiaWF0Ijo\
    xNzAwMDAwMDAwLCJleHAiOjQxMDI0NDQ4MDAsIm5hbWUiOiJ3ZWIifQ.MeiRcd6ZOgGqgLMtFPSWzlA6V0hqMnq1\
    JIMacAyzIV1Z17igkD3dwrTzJHPgFqaevj-uQUMgubw8wMDPqqTDPdYSMcaePpcvKYZSpOYQpzGU2Qlpa62nNpr2\
    xVu6jaWo6D842fdV4JzaVxbPhlaNgGyCMfUQvoJtHnZB_0YnUB1narV-TOvKJUkuoxFz3uexQe3NToBhbq0cuybp\
    u3ek04Mn3BVUosZDR_ewS7zVQYHF1HOXgls9_PEOjNtJBF0AEWNfUlqQ0CfFiTL4RbpiyNFElEh6Tyza3KJfLLb3\
    9AHR4OpIKowkR1StHb1Yt8FhSKsDMeHrWrZVhvIc7jUPFg";

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// The signing key of an identity provider.
struct Signer {
    name: &'static str,
    key: EcdsaKeyPair,
}

impl Signer {
    fn new(name: &'static str) -> Self {
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let secret = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        Self { name, key: EcdsaKeyPair::from_pkcs8(algorithm, secret.as_ref(), &random).unwrap() }
    }

    fn public(&self) -> Value {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        json!({ "kty": "EC", "crv": "P-256", "kid": self.name, "x": encode(x), "y": encode(y) })
    }

    /// Signs a JWT for the user `name`.
    fn sign(&self, name: &str) -> String {
        let now = now_ms() / 1000;
        self.sign_claims(&json!({ "iat": now, "exp": now + 600, "name": name }))
    }

    fn sign_claims(&self, claims: &Value) -> String {
        let head = json!({ "alg": "ES256", "kid": self.name }).to_string();
        let message = format!("{}.{}", encode(head), encode(claims.to_string()));
        let signature = self.key.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", encode(signature))
    }
}

/// Starts an HTTP server that looks up each request's path in `answers`. Returns its address.
async fn serve(answers: Arc<Mutex<BTreeMap<String, Value>>>) -> String {
    serve_with(move |request| {
        let path = request.split(' ').nth(1).unwrap_or_default();
        answers.lock().unwrap().get(path).cloned()
    })
    .await
}

/// Starts an HTTP server that responds with the result of `answer`. Returns its address.
async fn serve_with(answer: impl Fn(&str) -> Option<Value> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !is_complete(&request) && stream.read_buf(&mut request).await.unwrap() > 0 {}
            let (status, body) = match answer(str::from_utf8(&request).unwrap()) {
                // A JSON string stands for a redirect to that URL.
                Some(Value::String(place)) => {
                    (format!("302 Found\r\nlocation: {place}"), String::new())
                }
                // An OAuth error has its status in an extra field.
                Some(answer) if answer["error"].is_string() => {
                    (format!("{} Refused", answer["status"]), answer.to_string())
                }
                Some(answer) => ("200 OK".to_owned(), answer.to_string()),
                None => ("404 Not Found".to_owned(), String::new()),
            };
            let length = body.len();
            let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    address
}

/// Whether a request has its whole body.
fn is_complete(request: &[u8]) -> bool {
    let text = str::from_utf8(request).unwrap_or_default();
    text.split_once("\r\n\r\n").is_some_and(|(head, body)| {
        let head = head.to_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        body.len() == length.map_or(0, |length| length.parse().unwrap())
    })
}

fn method_of(kind: &str, config: &Value) -> Method {
    let method = json!({ "name": "shop", "kind": kind, "config": config });
    serde_json::from_value(method).unwrap()
}

fn method(config: Value) -> Method {
    method_of("jwt", &config)
}

async fn ask(logins: &Logins, method: &Method, bearer: Option<String>) -> Result<Proof, String> {
    logins.answer(Question { method: method.clone(), bearer }).await.map_err(|e| e.to_string())
}

#[test]
fn a_signature_counts_with_the_right_key_and_algorithm() {
    let one = Signer::new("one");
    let two = Signer::new("two");
    let key = |signer: &Signer| Key::from_jwk(&signer.public()).unwrap();
    let keys = [key(&one), key(&two)];
    let token = two.sign("web");
    let verify = |token: &str, keys: &[Key]| Signed::parse(token).unwrap().verify(keys).is_some();
    assert!(verify(&token, &keys) && !verify(&token, &keys[..1]));
    let (message, signature) = token.rsplit_once('.').unwrap();
    let (head, claims) = message.split_once('.').unwrap();
    let other = encode(r#"{"exp": 4102444800, "name": "root"}"#);
    assert!(!verify(&format!("{head}.{other}.{signature}"), &keys));
    for algorithm in ["none", "HS256", "RS256", "ES384"] {
        let head = encode(json!({ "alg": algorithm }).to_string());
        assert!(!verify(&format!("{head}.{claims}.{signature}"), &keys), "{algorithm}");
        assert!(!verify(&format!("{head}.{claims}."), &keys), "{algorithm}");
    }
    let rsa = Key::from_pem(RSA).unwrap();
    assert!(verify(SIGNED, std::slice::from_ref(&rsa)) && !verify(&token, &[rsa]));
    for wrong in ["", "a", "a.b", "a.b.c", "e30.e30.e30", "a.b.c.d"] {
        assert!(Signed::parse(wrong).is_err(), "{wrong}");
    }
}

#[tokio::test]
async fn keys_are_fetched_again_when_another_one_signs() {
    let one = Signer::new("one");
    let two = Signer::new("two");
    let answers = Arc::new(Mutex::new(BTreeMap::new()));
    let address = serve(Arc::clone(&answers)).await;
    let publish = |signer: &Signer| {
        let keys = json!({ "keys": [{ "kty": "oct", "k": "x" }, signer.public()] });
        answers.lock().unwrap().insert("/keys".to_owned(), keys);
    };
    let mapping = json!({ "name": "name" });
    let by_set = method(json!({ "JWKSURL": format!("{address}/keys"), "ClaimMappings": mapping }));
    let logins = Logins::default();
    let e = ask(&logins, &by_set, None).await.unwrap_err();
    assert!(e.starts_with("Invalid Auth Method: error checking JWKSURL: "), "{e}");
    publish(&one);
    assert!(ask(&logins, &by_set, None).await.is_ok());
    let found = ask(&logins, &by_set, Some(one.sign("web"))).await.unwrap();
    assert!(format!("{found:?}").contains("web"), "{found:?}");

    publish(&two);
    let early = ask(&logins, &by_set, Some(two.sign("web"))).await;
    assert!(early.unwrap_err().contains("no known key"), "anybody could make it fetch keys");
    tokio::time::pause();
    tokio::time::advance(2 * MIN_JWKS_INTERVAL).await;
    tokio::time::resume();
    assert!(ask(&logins, &by_set, Some(two.sign("web"))).await.is_ok());
    // Expired cached keys still verify tokens while the provider is down.
    answers.lock().unwrap().clear();
    tokio::time::pause();
    tokio::time::advance(2 * JWKS_TTL).await;
    tokio::time::resume();
    assert!(ask(&logins, &by_set, Some(two.sign("web"))).await.is_ok());
}

#[tokio::test]
async fn a_failing_provider_is_not_asked_for_each_login() {
    let fetches = Arc::new(Mutex::new(Vec::new()));
    let times = Arc::clone(&fetches);
    let address = serve_with(move |_| {
        times.lock().unwrap().push(tokio::time::Instant::now());
        None
    });
    let by_set = method(json!({ "JWKSURL": address.await }));
    let logins = Logins::default();
    let token = Signer::new("one").sign("web");
    let login = || ask(&logins, &by_set, Some(token.clone()));
    for _ in 0..2 {
        for _ in 0..10 {
            // This client hangs up before its answer.
            let _ = tokio::time::timeout(Duration::ZERO, login()).await;
            let (first, second) = tokio::join!(login(), login());
            assert!(first.unwrap_err().contains("JWKSURL") && second.is_err());
        }
        tokio::time::pause();
        tokio::time::advance(MIN_JWKS_INTERVAL).await;
        tokio::time::resume();
    }
    let fetches = fetches.lock().unwrap();
    assert!(fetches.len() >= 2, "the provider gets no second chance");
    assert!(fetches.windows(2).all(|pair| pair[1] - pair[0] >= MIN_JWKS_INTERVAL), "{fetches:?}");
}

#[tokio::test]
async fn a_provider_says_where_its_keys_are() {
    let signer = Signer::new("one");
    let answers = Arc::new(Mutex::new(BTreeMap::new()));
    let address = serve(Arc::clone(&answers)).await;
    let by_provider = method(json!({ "OIDCDiscoveryURL": address }));
    let logins = Logins::default();
    for (issuer, is_right) in [("http://127.0.0.1:1", false), (&*address, true)] {
        let about = json!({ "issuer": issuer, "jwks_uri": format!("{address}/keys") });
        let path = "/.well-known/openid-configuration".to_owned();
        answers.lock().unwrap().insert(path, about);
        answers.lock().unwrap().insert("/keys".into(), json!({ "keys": [signer.public()] }));
        assert_eq!(ask(&logins, &by_provider, None).await.is_ok(), is_right, "{issuer}");
    }
    // The login fails because the token's `iss` claim does not name this provider.
    let e = ask(&logins, &by_provider, Some(signer.sign("web"))).await.unwrap_err();
    assert!(e.contains("invalid issuer"), "{e}");
}

#[test]
fn a_provider_with_https_has_no_keys_over_plain_http() {
    for (provider, place, is_right) in [
        ("https://a", "https://b/keys", true),
        ("https://a", "http://a/keys", false),
        ("HTTPS://a", "a/keys", false),
        ("http://a", "http://a/keys", true),
    ] {
        let about = json!({ "jwks_uri": place });
        assert_eq!(place_of_keys(provider, &about).is_ok(), is_right, "{provider} {place}");
    }
}

/// A fake Kubernetes API that knows one service account.
fn kubernetes(request: &str) -> Option<Value> {
    let (head, body) = request.split_once("\r\n\r\n")?;
    assert!(head.contains(&format!("Authorization: Bearer {SIGNED}")), "{head}");
    match head.lines().next()? {
        "POST /apis/authentication.k8s.io/v1/tokenreviews HTTP/1.1" => {
            let review: Value = serde_json::from_str(body).unwrap();
            assert_eq!(review["kind"], "TokenReview");
            let claims = review["spec"]["token"].as_str()?.split('.').nth(1)?;
            let claims = URL_SAFE_NO_PAD.decode(claims).unwrap();
            let claims: Value = serde_json::from_slice(&claims).unwrap();
            let user = json!({ "username": claims["name"], "uid": "u1" });
            let is_known = claims["name"] != "stranger";
            Some(json!({ "status": { "authenticated": is_known, "user": user } }))
        }
        "GET /api/v1/namespaces/shop/serviceaccounts/web HTTP/1.1" => {
            let annotations = json!({ "consul.hashicorp.com/service-name": "frontend" });
            Some(json!({ "metadata": { "annotations": annotations } }))
        }
        "GET /api/v1/namespaces/shop/serviceaccounts/db HTTP/1.1" => Some(json!({})),
        _ => None,
    }
}

#[tokio::test]
async fn kubernetes_says_whose_token_it_is() {
    let address = serve_with(kubernetes).await;
    let logins = Logins::default();
    let config = json!({ "Host": address, "CACert": "x", "ServiceAccountJWT": SIGNED });
    let by_account = method_of("kubernetes", &config);
    let signer = Signer::new("cluster");
    for (user, expected) in [
        ("system:serviceaccount:shop:web", Ok("frontend")),
        ("system:serviceaccount:shop:db", Ok("db")),
        ("system:serviceaccount:shop:gone", Err("annotation lookup failed: ")),
        ("admin", Err("is not a service account")),
        ("stranger", Err("service account jwt not valid")),
    ] {
        match (ask(&logins, &by_account, Some(signer.sign(user))).await, expected) {
            (Ok(found), Ok(name)) => {
                assert_eq!(found.identity, Identity::of_account("shop", name, "u1"));
            }
            (Err(e), Err(why)) => assert!(e.contains(why), "{user}: {e}"),
            (found, _) => panic!("{user}: {found:?}"),
        }
    }
    assert!(ask(&logins, &by_account, Some("x".into())).await.is_err());
}

#[tokio::test]
async fn an_answer_may_be_at_another_address() {
    let signer = Signer::new("one");
    let keys = json!({ "keys": [signer.public()] });
    let there = serve(Arc::new(Mutex::new([("/keys".into(), keys.clone())].into()))).await;
    let answers = Arc::new(Mutex::new(BTreeMap::from([
        ("/a".to_owned(), json!("/b/c")),
        ("/b/c".to_owned(), json!("d?e=1")),
        ("/b/d?e=1".to_owned(), json!(format!("{there}/keys"))),
        ("/round".to_owned(), json!("/round")),
        ("/nowhere".to_owned(), json!("ftp://example.com/")),
    ])));
    let here = serve(answers).await;
    for (path, want) in [
        ("/a", ""),
        ("/round", "leads elsewhere more than 5 times"),
        ("/nowhere", "the URL must begin with http:// or https://"),
    ] {
        let method = method(json!({ "JWKSURL": format!("{here}{path}") }));
        let found = ask(&Logins::default(), &method, None).await.map(drop);
        match want {
            "" => assert_eq!(found, Ok(())),
            _ => assert!(found.clone().unwrap_err().contains(want), "{found:?}"),
        }
    }
    // A request with a bearer token must not follow a redirect to another server.
    let wanted = JsonRequest {
        url: &format!("{here}/b/d?e=1"),
        authorization: "Bearer a",
        ..JsonRequest::default()
    };
    assert!(fetch(wanted).await.unwrap_err().to_string().contains("not safe"));
}

/// Verifies an ES512 token. Its signing key was generated with `openssl` for this test.
#[test]
fn es512_counts() {
    const X: &str = "\
        AJ0K_hCZ3mhYMk7qdprMLslanUF_C2-Dzq7aFXXvDzeAWOzruExCvKAB47Si4adtYCuiEqOzvJHssG2p\
        uIHzHIJZ";
    const Y: &str = "\
        AFrHYhxFGxNq867_mqC3t8Nr6RNLl6OK-sGk3ys8J_QdGAco0_40jSIQFiTlEwQyzG4nNv7fypQrq24q\
        DKv7ITPG";
    const TOKEN: &str = "\
        eyJhbGciOiJFUzUxMiJ9.eyJzdWIiOiJhIn0.AFKI85qQfu4JT983_5WQLvumEhRgafwTRBo5q1DMxQh\
        P4HNIAob5FmOPN2n0knm2A3LiEUjgyjVwdnZTmPHrrUWCAVCwI-kJsPzjPbeKei5yxotR47kvpgL1yz-\
        yPLUoK0bU047E3MTd-_yvIhqcwTdq2ul6GdC9BnlGazWMoj0sMDfz";
    let keys = [Key::from_jwk(&json!({ "kty": "EC", "crv": "P-521", "x": X, "y": Y })).unwrap()];
    assert!(Signed::parse(TOKEN).unwrap().verify(&keys).is_some());
    let parts: Vec<&str> = TOKEN.split('.').collect();
    let other = format!("{}.{}.{}", parts[0], encode(r#"{"sub":"b"}"#), parts[2]);
    assert!(Signed::parse(&other).unwrap().verify(&keys).is_none());
}
