//! The receipt for a host's grants: a signed copy of what its binding says about them.
//!
//! An agent forgets the token of a service once it has the grant. After `init -restore`, the
//! receipt is therefore all that is left of the grants that are newer than the snapshot.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::{
    NodeId,
    signed::{PublicKey, Purpose, SecretKey, Signature, Terms},
};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::{
    access::bindings::Binding,
    encoding::{decode_all, encode},
    names,
};

/// Stands for an accessor, because an answer has no room for that of each grant.
pub(super) fn grantor_tag(accessor: &str) -> u64 {
    SipHasher13::new().hash(accessor.as_bytes())
}

/// What a binding knows about its grants beside their services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Grantors {
    /// See [`Binding::revision`].
    pub(super) revision: u64,
    /// The [`grantor_tag`] for each grant. `None` stands for the host's own token.
    pub(super) tags: Vec<Option<u64>>,
}

impl Grantors {
    pub(super) fn of(binding: &Binding, own_accessor: &str) -> Self {
        let tag = |accessor: &String| (accessor != own_accessor).then(|| grantor_tag(accessor));
        Self { revision: binding.revision, tags: binding.grants.values().map(tag).collect() }
    }
}

/// Everything that the signature of a receipt covers.
#[derive(Serialize, Deserialize)]
pub(super) struct Statement {
    pub(super) node: String,
    pub(super) member: NodeId,
    pub(super) host: u64,
    pub(super) serial: u64,
    pub(super) services: Vec<String>,
    pub(super) grantors: Grantors,
}

impl Statement {
    pub(super) fn new(terms: &Terms, services: Vec<String>, grantors: Grantors) -> Self {
        let node = names::key(terms.name.as_str());
        Self { node, member: terms.id, host: terms.host, serial: terms.serial, services, grantors }
    }

    pub(super) fn sign(self, authority: &SecretKey) -> Receipt {
        let signature = authority.sign(Purpose::Receipt, &authority.public(), &encode(&self));
        Receipt { grantors: self.grantors, signature }
    }

    pub(super) fn is_signed_by(&self, authority: &PublicKey, signature: &Signature) -> bool {
        authority.verifies(Purpose::Receipt, authority, &encode(self), signature)
    }
}

/// A receipt as its host keeps it, without what the credential and the grants say already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    grantors: Grantors,
    signature: Signature,
}

/// A whole receipt in Base64, as its host shows it to the leader. Empty if the host has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldGrants(String);

impl HeldGrants {
    pub(super) fn new(terms: &Terms, services: Vec<String>, receipt: &Receipt) -> Self {
        let statement = Statement::new(terms, services, receipt.grantors.clone());
        Self::encode(&statement, receipt.signature)
    }

    fn encode(statement: &Statement, signature: Signature) -> Self {
        Self(STANDARD.encode(encode(&(statement, signature))))
    }

    /// For fuzzing: the receipt as the leader reads it, if `authority` has signed it.
    pub fn verified(&self, authority: &PublicKey) -> Option<Self> {
        let (statement, signature) = self.decode()?;
        statement.is_signed_by(authority, &signature).then(|| Self::encode(&statement, signature))
    }

    /// Reads the receipt, without checking its signature.
    pub(super) fn decode(&self) -> Option<(Statement, Signature)> {
        decode_all(&STANDARD.decode(&self.0).ok()?)
    }
}
