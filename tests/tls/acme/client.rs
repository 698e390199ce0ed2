//! An ACME client for tests, which can also send invalid requests.

use std::{
    io::Write as _,
    net::TcpStream,
    process::{Command, Stdio},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use rcgen::{
    CertificateParams, DistinguishedName, KeyPair, PKCS_ED25519, PublicKeyData as _,
    SigningKey as _,
};
use serde_json::{Value, json};

use crate::support::{Agent, http};

pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// The HTTP status of a reply, followed by the ACME error type if there is one: `400 badNonce`.
pub(super) fn outcome(reply: &http::Reply) -> String {
    let kind = (reply.status >= 400).then(|| reply.json()["type"].as_str().unwrap().to_owned());
    let kind = kind.unwrap_or_default().replace("urn:ietf:params:acme:error:", " ");
    format!("{}{kind}", reply.status)
}

pub(super) fn identifiers(names: &[&str]) -> Value {
    let all: Vec<_> = names.iter().map(|name| json!({ "type": "dns", "value": name })).collect();
    json!({ "identifiers": all })
}

/// A CSR for these names.
pub(super) fn csr(names: &[&str], key: &KeyPair) -> Vec<u8> {
    let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(key).unwrap().der().to_vec()
}

/// An ACME client with its account key.
pub(super) struct Client<'a> {
    pub(super) agent: &'a Agent,
    pub(super) key: KeyPair,
    /// The URL of its account.
    pub(super) account: String,
}

impl<'a> Client<'a> {
    pub(super) fn new(agent: &'a Agent) -> Self {
        Self { agent, key: KeyPair::generate_for(&PKCS_ED25519).unwrap(), account: String::new() }
    }

    /// A client with an account, in a cluster without ACLs.
    pub(super) fn registered(agent: &'a Agent) -> Self {
        let mut client = Self::new(agent);
        assert_eq!(client.create_account(&json!({})).status, 201);
        client
    }

    pub(super) fn public_key(&self) -> Value {
        json!({ "kty": "OKP", "crv": "Ed25519", "x": encode(self.key.der_bytes()) })
    }

    /// Builds an ACME URL on this client's agent. `path` is relative to `/acme/`, or is a full ACME
    /// URL, whose host is then replaced.
    pub(super) fn url(&self, path: &str) -> String {
        format!("http://{}/acme/{}", self.agent.http(), path.rsplit("/acme/").next().unwrap())
    }

    /// Builds the JWS protected header for a request to `path`, with a fresh nonce.
    pub(super) fn head(&self, path: &str) -> Value {
        let nonce = self.agent.get("/acme/nonce");
        let mut head = json!({
            "alg": "EdDSA", "url": self.url(path), "nonce": nonce.header("replay-nonce"),
        });
        match &self.account[..] {
            "" => head["jwk"] = self.public_key(),
            account => head["kid"] = account.into(),
        }
        head
    }

    pub(super) fn sign(&self, head: &Value, payload: &Value) -> Value {
        let payload = if payload.is_null() { String::new() } else { encode(payload.to_string()) };
        let head = encode(head.to_string());
        let signature = self.key.sign(format!("{head}.{payload}").as_bytes()).unwrap();
        json!({ "protected": head, "payload": payload, "signature": encode(signature) })
    }

    pub(super) fn send(&self, path: &str, signed: &Value) -> http::Reply {
        http::read_reply(self.begin(path, signed)).unwrap()
    }

    /// Sends a request without reading its answer.
    pub(super) fn begin(&self, path: &str, signed: &Value) -> TcpStream {
        let to = self.agent.http();
        let body = signed.to_string();
        let path = path.rsplit("/acme/").next().unwrap();
        let length = body.len();
        let mut stream = TcpStream::connect(to).unwrap();
        let request = format!(
            "POST /acme/{path} HTTP/1.1\r\nHost: {to}\r\nContent-Type: application/jose+json\r\n\
             Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).unwrap();
        stream
    }

    pub(super) fn post(&self, path: &str, payload: &Value) -> http::Reply {
        self.send(path, &self.sign(&self.head(path), payload))
    }

    /// Posts `payload` to `url`, a JSON string taken from an earlier ACME response.
    pub(super) fn follow(&self, url: &Value, payload: &Value) -> http::Reply {
        self.post(url.as_str().unwrap(), payload)
    }

    pub(super) fn create_account(&mut self, payload: &Value) -> http::Reply {
        self.account.clear();
        let reply = self.post("account", payload);
        self.account = reply.header("location").unwrap_or_default().to_owned();
        reply
    }

    /// Creates an account with an external account binding to the token `secret`. `url` goes into
    /// the header of the binding.
    pub(super) fn register(&mut self, secret: &str, url: &str) -> http::Reply {
        let settings = self.agent.get(&format!("/v1/acme/key?token={secret}")).json();
        self.bind(&settings, url)
    }

    /// Like [`Self::register`], with the `settings` that `/v1/acme/key` has given earlier.
    pub(super) fn bind(&mut self, settings: &Value, url: &str) -> http::Reply {
        let text = |name: &str| settings[name].as_str().unwrap().to_owned();
        let head = json!({ "alg": "HS256", "kid": text("KeyID"), "url": self.url(url) });
        let head = encode(head.to_string());
        let payload = encode(self.public_key().to_string());
        let key = URL_SAFE_NO_PAD.decode(text("HMACKey")).unwrap();
        let signature = encode(hmac(&key, &format!("{head}.{payload}")));
        let binding = json!({ "protected": head, "payload": payload, "signature": signature });
        self.create_account(&json!({ "externalAccountBinding": binding }))
    }

    pub(super) fn finalize(&self, order: &Value, csr: &[u8]) -> http::Reply {
        self.follow(&order["finalize"], &json!({ "csr": encode(csr) }))
    }

    /// Orders a certificate for `name` and `key`. Returns the response with the certificate, or the
    /// first error response.
    pub(super) fn get_for(&self, name: &str, key: &KeyPair) -> http::Reply {
        let order = self.post("order", &identifiers(&[name]));
        if order.status != 201 {
            return order;
        }
        let order = self.finalize(&order.json(), &csr(&[name], key));
        if order.status != 200 {
            return order;
        }
        self.follow(&order.json()["certificate"], &Value::Null)
    }

    pub(super) fn get(&self, name: &str) -> http::Reply {
        self.get_for(name, &KeyPair::generate().unwrap())
    }
}

/// HMAC with SHA-256, by openssl.
fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut openssl = Command::new("openssl");
    openssl.args(["dgst", "-sha256", "-binary", "-mac", "HMAC", "-macopt"]);
    openssl.arg(format!("hexkey:{hex}")).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut openssl = openssl.spawn().unwrap();
    openssl.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    openssl.wait_with_output().unwrap().stdout
}
