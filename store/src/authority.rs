//! The CAs that sign certificates for services. They are not those of agents: a certificate
//! of a service opens no port of an agent.
//!
//! Making keys and signatures needs random numbers and a clock, so the driver of the leader does
//! it: it gets an [`Order`], and sends the request again with what it has [`Made`].

use std::{collections::BTreeMap, fmt};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

/// A CA as the log has it, in JSON. Newer versions may add fields.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Root {
    /// A UUID.
    pub id: String,
    /// The name of the cluster in the names of services, such as `UUID.consul`.
    pub domain: String,
    /// Its certificate, in PEM.
    pub certificate: String,
    /// Its private key, in PEM. Only servers have it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// A certificate for the same key that the CA before it has signed, in PEM. So those who
    /// only know that one accept what this one signs. Empty: there was none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cross: String,
    /// When it began, in milliseconds since 1970. The newest one signs.
    pub created: u64,
    /// The index of the log at which it was created. Only agents have it here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
}

/// Without the key.
impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Root").field(&self.id).finish()
    }
}

/// A text without its private keys. Operators may give one file for both a CA and its key.
pub(crate) fn without_private_keys(pem: &str) -> String {
    let mut blocks = pem.split("-----BEGIN ");
    let start = blocks.next().unwrap_or_default().to_owned();
    let public = blocks.filter(|block| !block.contains("PRIVATE KEY-----"));
    public.fold(start, |text, block| text + "-----BEGIN " + block)
}

/// How long a certificate over ACME lives if others live for `leaf`. Both are in milliseconds. Some
/// clients look only once a day, so it lives longer.
pub const fn acme_life(leaf: u64) -> u64 {
    leaf * 7 / 3
}

/// A certificate to sign.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The name of the service.
    pub service: String,
    /// Its public key, as in a certificate (DER).
    pub key: Vec<u8>,
    /// If there are any, these are all names of the certificate, which is for servers only.
    pub names: Vec<String>,
}

/// What the driver has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The datacenter.
    pub datacenter: String,
    /// The CA that signs now. `None`: there is none yet.
    pub current: Option<Root>,
    /// Whether another one takes its place.
    pub replaces: bool,
    /// The certificate and the key of the operator for the new one, in PEM. Empty: they are made.
    pub given: (String, String),
    /// The ID of the new one. It also names the cluster if there was none before.
    pub id: String,
    /// The lifetime of a new CA, and that of a certificate, in milliseconds.
    pub lifetimes: (u64, u64),
    /// What to sign.
    pub leaf: Option<Leaf>,
}

/// What the driver has done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Made {
    /// What it was told to do.
    pub order: Order,
    /// The new CA, if one was needed.
    pub root: Option<Root>,
    /// The certificate, in PEM. Empty: none was wanted.
    pub certificate: String,
}

/// An account of an ACME client, as the log has it, in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    /// The public key (JWK). See also [`Account::deactivated`] and [`Account::revocation`].
    pub key: Value,
    /// The token that decides. Empty: there is no access control.
    pub accessor: String,
    /// When it was written, in milliseconds since 1970.
    pub created: u64,
}

/// Among the accounts, the IDs of revoked certificates begin with this. The serial number follows.
pub const REVOCATION_PREFIX: &str = "revoked.";

/// Version 0.4 drops new fields of an account, but keeps everything in `key`.
impl Account {
    /// The same account, whose key signs nothing any more. Version 0.4 refuses such a key, too.
    #[must_use]
    pub fn deactivated(mut self) -> Self {
        if let Some(key) = self.key.as_object_mut() {
            key.insert("use".into(), "deactivated".into());
        }
        self
    }

    /// Whether its client has deactivated it.
    pub fn is_deactivated(&self) -> bool {
        self.key["use"] == "deactivated"
    }

    /// The key that may sign for it.
    pub fn active_key(&self) -> Option<AccountKey> {
        AccountKey::new(&self.key).filter(|_| !self.is_deactivated())
    }

    /// The record of a revoked certificate that expires at `until`, in milliseconds since 1970.
    pub fn revocation(accessor: String, until: u64) -> Self {
        Self { key: json!({ "revokedUntil": until }), accessor, created: 0 }
    }

    pub(crate) fn revoked_until(&self) -> u64 {
        self.key["revokedUntil"].as_u64().unwrap_or_default()
    }
}

/// Most bytes of an account's key. RSA with 8192 bits needs 1,380.
const MAX_ACCOUNT_KEY_BYTES: usize = 1400;

/// The members of a JWK that identify a public key, in the order of RFC 7638.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountKey(Map<String, Value>);

impl AccountKey {
    /// Drops all other members. `None`: it is of an unknown type, incomplete, or too long.
    pub fn new(jwk: &Value) -> Option<Self> {
        let names: &[&str] = match jwk["kty"].as_str()? {
            "EC" => &["crv", "kty", "x", "y"],
            "RSA" => &["e", "kty", "n"],
            "OKP" => &["crv", "kty", "x"],
            _ => return None,
        };
        let bytes: Option<usize> = names.iter().map(|name| jwk[name].as_str().map(str::len)).sum();
        let members = names.iter().map(|name| ((*name).to_owned(), jwk[name].clone()));
        (bytes? <= MAX_ACCOUNT_KEY_BYTES).then(|| Self(members.collect()))
    }

    /// Names the key (RFC 7638).
    pub fn thumbprint(&self) -> String {
        URL_SAFE_NO_PAD.encode(Sha256::digest(serde_json::to_vec(&self.0).unwrap_or_default()))
    }

    /// The account that has this key, with its ID.
    pub fn find<'a>(&self, all: &'a BTreeMap<String, Account>) -> Option<(&'a str, &'a Account)> {
        let has_it = |account: &Account| self.0.iter().all(|(name, is)| account.key[name] == *is);
        all.iter().find(|(_, account)| has_it(account)).map(|(id, account)| (id.as_str(), account))
    }
}

impl From<AccountKey> for Value {
    fn from(key: AccountKey) -> Self {
        Self::Object(key.0)
    }
}

/// What an agent asks for an ACME client. It says itself which rights that needs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeLeaf {
    /// The public key, as in a certificate (DER).
    pub key: Vec<u8>,
    /// The names of the certificate.
    pub names: Vec<String>,
    /// The services to which they belong.
    pub services: Vec<String>,
    /// The nodes to which they belong.
    pub nodes: Vec<String>,
    /// The token of the account.
    pub accessor: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Version 0.4 has named accounts in the same way. The example is that of RFC 8037, A.3.
    #[test]
    fn a_thumbprint_ignores_the_order_and_other_members() {
        let x = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo";
        let key = AccountKey::new(&json!({ "x": x, "kid": "a", "kty": "OKP", "crv": "Ed25519" }));
        assert_eq!(key.unwrap().thumbprint(), "kPrK_qmxVWaYVA9wwBF6Iuo3vVzz7TxHCTwXBygrS4k");
    }

    #[test]
    fn a_key_beside_a_certificate_is_left_out() {
        let block = |label: &str| format!("-----BEGIN {label}-----\nAA\n-----END {label}-----\n");
        let (certificate, key) = (block("CERTIFICATE"), block("EC PRIVATE KEY"));
        assert_eq!(without_private_keys(&format!("{key}{certificate}{key}")), certificate);
    }
}
