//! The CAs that sign certificates for services. They are separate from the CAs for agents, so a
//! service's certificate cannot authenticate to an agent's ports.
//!
//! Making keys and signatures needs random numbers and a clock, which the store does not have. So
//! the leader hands an [`Order`] to its driver, the code that does its IO. The driver carries out
//! the order, and submits the original request again together with the result, a [`Made`].

use std::{collections::BTreeMap, fmt};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

/// A CA of the service mesh, as it is stored in the Raft log in JSON. Newer versions may add
/// fields.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Root {
    /// A UUID.
    pub id: String,
    /// The trust domain in the SPIFFE IDs of services, such as `UUID.consul`.
    pub domain: String,
    /// Its certificate, in PEM.
    pub certificate: String,
    /// Its private key, in PEM. Only servers have it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// This CA's certificate, cross-signed by the previous CA, in PEM. With it, peers that trust
    /// only the previous CA accept new certificates. Empty if there was no previous CA.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cross: String,
    /// When the CA was created, in milliseconds since 1970. The newest CA signs.
    pub created: u64,
    /// The log index at which the CA was created. It is filled in only in the copy for agents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
}

/// Omits the private key.
impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Root").field(&self.id).finish()
    }
}

/// Removes the private keys from a PEM text, because operators may supply a CA's certificate and
/// its key in one file.
pub(crate) fn without_private_keys(pem: &str) -> String {
    let mut blocks = pem.split("-----BEGIN ");
    let start = blocks.next().unwrap_or_default().to_owned();
    let public = blocks.filter(|block| !block.contains("PRIVATE KEY-----"));
    public.fold(start, |text, block| text + "-----BEGIN " + block)
}

/// The lifetime of a certificate for an ACME client, given that of other leaf certificates, both in
/// milliseconds. It is longer because some ACME clients check for renewal only once a day.
pub const fn acme_life(leaf: u64) -> u64 {
    leaf * 7 / 3
}

/// A certificate to sign.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The name of the service.
    pub service: String,
    /// The public key to certify, in the DER form that certificates use.
    pub key: Vec<u8>,
    /// For ACME: all DNS names and IP addresses of a TLS server certificate. Empty for a mesh
    /// certificate.
    pub names: Vec<String>,
}

/// The cryptographic work that the leader asks of its driver (the code that does its IO): to create
/// a new CA, to sign a leaf certificate, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The name of the datacenter in which the certificates are issued.
    pub datacenter: String,
    /// The CA that signs now. `None`: there is none yet.
    pub current: Option<Root>,
    /// Whether to create a new CA, which replaces `current`.
    pub replaces: bool,
    /// The operator's certificate and private key for the new CA, in PEM. If they are empty, both
    /// are generated.
    pub given: (String, String),
    /// The ID of the new CA. The ID of the first CA also names the trust domain.
    pub id: String,
    /// The lifetime of a new CA, and that of a certificate, in milliseconds.
    pub lifetimes: (u64, u64),
    /// The leaf certificate to sign, if any.
    pub leaf: Option<Leaf>,
}

/// The CA and the leaf certificate that were created for the leader, as an [`Order`] asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Made {
    /// The order that was carried out, so that the leader can check that it is still current.
    pub order: Order,
    /// The new CA, if one was needed.
    pub root: Option<Root>,
    /// The signed leaf certificate in PEM. Empty if the order had no leaf.
    pub certificate: String,
}

/// An account of an ACME client, as the log has it, in JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Account {
    /// The account's public key (JWK). This JSON also holds the markers that
    /// [`Account::deactivated`] and [`Account::revocation`] set.
    pub key: Value,
    /// The accessor of the token whose permissions the account has. Empty if ACLs are disabled.
    pub accessor: String,
    /// When this record was last written, in milliseconds since 1970.
    pub created: u64,
}

/// Revoked certificates are stored like accounts, under this ID prefix and their serial number.
pub const REVOCATION_PREFIX: &str = "revoked.";

/// Deactivation and revocation are recorded inside `key`, because version 0.4 would drop new fields
/// of an account.
impl Account {
    /// Marks the account as deactivated, so that its key is refused, also by version 0.4.
    #[must_use]
    pub fn deactivated(mut self) -> Self {
        if let Some(key) = self.key.as_object_mut() {
            key.insert("use".into(), "deactivated".into());
        }
        self
    }

    /// Whether the ACME client has deactivated this account.
    pub fn is_deactivated(&self) -> bool {
        self.key["use"] == "deactivated"
    }

    /// The key with which the account's requests must be signed. `None` if the account is
    /// deactivated.
    pub fn active_key(&self) -> Option<AccountKey> {
        if self.is_deactivated() {
            return None;
        }
        AccountKey::new(&self.key)
    }

    /// The record of a revoked certificate that expires at `until`, in milliseconds since 1970.
    pub fn revocation(accessor: String, until: u64) -> Self {
        Self { key: json!({ "revokedUntil": until }), accessor, created: 0 }
    }

    pub(crate) fn revoked_until(&self) -> u64 {
        self.key["revokedUntil"].as_u64().unwrap_or_default()
    }
}

/// Maximum size of an account's key, in bytes. RSA with 8192 bits needs 1,380.
const MAX_ACCOUNT_KEY_BYTES: usize = 1400;

/// The members of a JWK that identify a public key, in the order of RFC 7638.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountKey(Map<String, Value>);

impl AccountKey {
    /// Extracts the identifying members of a JWK. `None` if the key has an unknown type, is
    /// incomplete, or is too long.
    pub fn new(jwk: &Value) -> Option<Self> {
        let names: &[&str] = match jwk["kty"].as_str()? {
            "EC" => &["crv", "kty", "x", "y"],
            "RSA" => &["e", "kty", "n"],
            "OKP" => &["crv", "kty", "x"],
            _ => return None,
        };
        let bytes: Option<usize> = names.iter().map(|name| jwk[name].as_str().map(str::len)).sum();
        let members = names.iter().map(|name| ((*name).to_owned(), jwk[name].clone()));
        if bytes? > MAX_ACCOUNT_KEY_BYTES {
            return None;
        }
        Some(Self(members.collect()))
    }

    /// The JWK thumbprint of the key (RFC 7638).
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

/// A certificate that an agent requests for an ACME client. The agent maps its names to services
/// and nodes, and the leader checks the ACLs for those.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeLeaf {
    /// The public key, as in a certificate (DER).
    pub key: Vec<u8>,
    /// The DNS names and IP addresses for which the certificate is valid.
    pub names: Vec<String>,
    /// The services to which `names` belong. The account's token must be allowed to write them.
    pub services: Vec<String>,
    /// The nodes to which `names` belong. The account's token must be allowed to write them.
    pub nodes: Vec<String>,
    /// The accessor of the account's token.
    pub accessor: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Thumbprints must not change, because version 0.4 used them as account IDs. The example is
    /// from RFC 8037, A.3.
    #[test]
    fn a_thumbprint_ignores_the_order_and_other_members() {
        let x = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo";
        let key = AccountKey::new(&json!({ "x": x, "kid": "a", "kty": "OKP", "crv": "Ed25519" }));
        assert_eq!(key.unwrap().thumbprint(), "kPrK_qmxVWaYVA9wwBF6Iuo3vVzz7TxHCTwXBygrS4k");
    }

    #[test]
    fn a_key_beside_a_certificate_is_left_out() {
        let block = |label: &str| format!("-----BEGIN {label}-----\nAA\n-----END {label}-----\n");
        let certificate = block("CERTIFICATE");
        let key = block("EC PRIVATE KEY");
        assert_eq!(without_private_keys(&format!("{key}{certificate}{key}")), certificate);
    }
}
