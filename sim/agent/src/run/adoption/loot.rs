//! Everything that the thief has read, and the search for secrets in it.

use std::collections::BTreeSet;

use quorate_agent::rpc::{message::Response, raw::EnrollResponse};
use quorate_certificates::tls::pem;
use quorate_core::signed::PublicKey;
use rcgen::{KeyPair, PublicKeyData as _};
use serde_json::{Value, json};
use store::{manage::ops::authority_from, server, state::Answer};

/// The PEM blocks with this label in `text`, also those that JSON has put on one line.
pub(super) fn pem_blocks(text: &str, label: &str) -> BTreeSet<String> {
    let begin = format!("-----BEGIN {label}-----");
    let end = format!("-----END {label}-----");
    let bodies = text.split(&begin).skip(1).filter_map(|rest| rest.split_once(&end));
    bodies.map(|(body, _)| format!("{begin}{}{end}\n", body.replace("\\n", "\n"))).collect()
}

fn has_key(certificate: &str, key: &KeyPair) -> bool {
    let all = pem::certificates(certificate).unwrap_or_default();
    all.iter().any(|der| contains(der, key.der_bytes()))
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    // Searching text is much faster than comparing windows, and both sides are converted alike.
    match str::from_utf8(part) {
        Ok(text) => String::from_utf8_lossy(bytes).contains(text),
        Err(_) => (0..bytes.len()).any(|at| bytes[at] == part[0] && bytes[at..].starts_with(part)),
    }
}

/// What the thief has got from the disk, from answers and from the network.
#[derive(Default)]
pub(super) struct Loot {
    /// Each text or record, with its source.
    read: BTreeSet<(&'static str, Vec<u8>)>,
    /// The secrets of all tokens that it knows, in the order in which it has learned them.
    pub(super) tokens: Vec<String>,
    /// The private keys in `read`, in PEM.
    private_keys: BTreeSet<String>,
    /// The certificates that the servers have signed for it, in PEM.
    certificates: Vec<String>,
    /// The authorities that have given it a credential.
    authorities: Vec<PublicKey>,
}

impl Loot {
    pub(super) fn add(&mut self, source: &'static str, bytes: impl Into<Vec<u8>>) {
        let bytes = bytes.into();
        self.private_keys.extend(pem_blocks(&String::from_utf8_lossy(&bytes), "PRIVATE KEY"));
        self.read.insert((source, bytes));
    }

    /// Learns the tokens in a listing of the HTTP API.
    pub(super) fn add_tokens(&mut self, listing: &Value) {
        let all = listing.as_array().into_iter().flatten();
        for secret in all.filter_map(|token| token["SecretID"].as_str()) {
            let is_known = self.tokens.iter().any(|known| known == secret);
            if !is_known && !["anonymous", "<hidden>"].contains(&secret) {
                self.tokens.push(secret.into());
            }
        }
    }

    fn add_certificate(&mut self, chain: &str) {
        const END: &str = "-----END CERTIFICATE-----";
        self.certificates.extend(chain.split_once(END).map(|(first, _)| format!("{first}{END}\n")));
    }

    /// Keeps the response to an RPC. Returns whether it has any content.
    pub(super) fn add_response(&mut self, response: Response) -> bool {
        let answer = match response {
            Response::Signed(chain) => {
                self.add_certificate(&chain);
                return true;
            }
            Response::Store(answer) | Response::Aged(answer, _) => answer,
            _ => return false,
        };
        match answer {
            server::Response::Managed(_, managed) => {
                let body: Value = serde_json::from_str(&managed.body).unwrap_or_default();
                self.add_tokens(&body);
                self.add_tokens(&json!([body]));
                self.add_certificate(body["CertPEM"].as_str().unwrap_or_default());
                self.add("an answer of the leader", managed.body);
                return managed.status == 200;
            }
            server::Response::Answer(_, Answer::Snapshot(state)) => self.add("a snapshot", state),
            server::Response::Answer(_, Answer::Entries(all)) => {
                all.into_iter().for_each(|(_, entry)| self.add("an internal record", entry.value));
            }
            server::Response::Answer(_, Answer::Access { records, .. }) => {
                records.into_iter().for_each(|(_, value)| self.add("an ACL replica", value));
            }
            _ => return false,
        }
        true
    }

    /// Keeps the response to a request of the enrollment protocol.
    pub(super) fn add_admission(&mut self, response: &EnrollResponse) {
        if let EnrollResponse::Issued(issued) = response {
            self.authorities.push(issued.0.authority);
        }
        self.add("an answer to an enrollment", json!(response).to_string());
    }

    /// Where the thief has read `secret`, if it has.
    pub(super) fn source_of(&self, secret: &[u8]) -> Option<&'static str> {
        self.read.iter().find(|(_, bytes)| contains(bytes, secret)).map(|(source, _)| *source)
    }

    /// Whether the thief has the private key of this CA, which is in PEM.
    pub(super) fn has_key_of(&self, ca: &str) -> bool {
        let mut keys = self.private_keys.iter().filter_map(|pem| KeyPair::from_pem(pem).ok());
        keys.any(|key| has_key(ca, &key))
    }

    /// Whether this CA has signed a certificate for the thief.
    pub(super) fn has_certificate_of(&self, ca: &str) -> bool {
        let Ok(ca) = pem::certificates(ca) else { return false };
        let Ok((_, ca)) = x509_parser::parse_x509_certificate(&ca[0]) else { return false };
        let mut all = self.certificates.iter().flat_map(|one| pem::certificates(one)).flatten();
        all.any(|der| {
            let parsed = x509_parser::parse_x509_certificate(&der);
            parsed.is_ok_and(|(_, own)| own.verify_signature(Some(ca.public_key())).is_ok())
        })
    }

    /// Whether the thief has a credential of the gossip authority that follows from this agent CA.
    pub(super) fn has_credential_of(&self, ca_key: &str) -> bool {
        self.authorities.contains(&authority_from(ca_key).public())
    }
}
