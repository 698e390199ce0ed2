//! Keeps the tokens and policies that an agent does not use in little memory.
//!
//! Every agent has the token and the policy of every enrolled host, because a host's token is valid
//! at any agent. It reads almost none of them. These records differ only in IDs and names, so an
//! agent keeps each as a delta against the JSON of an earlier one, until the record is first used.

use std::{
    borrow::Cow,
    ops::Deref,
    sync::{Arc, OnceLock},
};

use quorate_core::catalog::delta;
use serde::{Serialize, de::DeserializeOwned};

use crate::encoding::{from_json, to_json};

/// Maximum size of a template in bytes. A template can outlast the record that it was made from.
const MAX_TEMPLATE_BYTES: usize = 1024;

/// How a new record is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// For the state of a server, which often searches all records.
    Plain,
    /// For the replica of an agent.
    Packed,
}

/// The JSON against which the next record of one kind is packed.
#[derive(Clone, Debug, Default)]
pub(super) struct Template(Arc<Vec<u8>>);

/// The JSON of a record, as a delta against a template.
#[derive(Clone, Debug)]
pub(super) struct PackedJson {
    template: Template,
    delta: Box<[u8]>,
}

impl PackedJson {
    fn new(template: &Template, json: &[u8]) -> Self {
        let mut delta = Vec::new();
        delta::encode(&[&template.0[..], json].concat(), template.0.len(), &mut delta);
        Self { template: template.clone(), delta: delta[..].into() }
    }

    pub(super) fn unpack(&self) -> Vec<u8> {
        let mut json = Vec::new();
        delta::decode(&self.template.0, &mut &self.delta[..], &mut json);
        json
    }

    fn parse<T: Default + DeserializeOwned>(&self) -> T {
        let record = from_json(&self.unpack());
        debug_assert!(record.is_some(), "the JSON was written from a record of this type");
        record.unwrap_or_default()
    }
}

/// A token or a policy. Dereferencing a packed record unpacks it for as long as it is stored.
#[derive(Clone, Debug)]
pub(super) enum Stored<T> {
    Plain(Box<T>),
    Packed(PackedJson, OnceLock<Box<T>>),
}

impl<T: Clone + Default + Serialize + DeserializeOwned> Stored<T> {
    pub(super) fn plain(record: T) -> Self {
        Self::Plain(Box::new(record))
    }

    /// A record to be packed becomes the new `template` if it has little in common with that.
    pub(super) fn new(record: T, form: Form, template: &mut Template) -> Self {
        if form == Form::Plain {
            return Self::plain(record);
        }
        let json = to_json(&record);
        let mut packed = PackedJson::new(template, &json);
        if packed.delta.len() > json.len() * 2 / 3 {
            *template = Template(Arc::new(json[..json.len().min(MAX_TEMPLATE_BYTES)].to_vec()));
            packed = PackedJson::new(template, &json);
        }
        Self::Packed(packed, OnceLock::new())
    }

    /// Reads the record without keeping it unpacked. This is for searches through all records.
    pub(super) fn peek(&self) -> Cow<'_, T> {
        match self {
            Self::Packed(json, unpacked) if unpacked.get().is_none() => Cow::Owned(json.parse()),
            _ => Cow::Borrowed(&**self),
        }
    }

    /// A copy of the record's JSON that takes little memory.
    pub(super) fn json(&self) -> PackedJson {
        match self {
            Self::Plain(record) => PackedJson::new(&Template::default(), &to_json(record)),
            Self::Packed(json, _) => json.clone(),
        }
    }

    /// The memory that the record's own content takes while it is packed, in bytes.
    #[cfg(test)]
    pub(super) fn packed_bytes(&self) -> Option<usize> {
        let Self::Packed(json, unpacked) = self else { return None };
        let share = json.template.0.len() / Arc::strong_count(&json.template.0);
        unpacked.get().is_none().then_some(json.delta.len() + share)
    }
}

impl<T: Default + DeserializeOwned> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        match self {
            Self::Plain(record) => record,
            Self::Packed(json, unpacked) => unpacked.get_or_init(|| Box::new(json.parse())),
        }
    }
}
