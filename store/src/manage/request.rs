//! The requests that only the leader answers (ACLs, intentions and so on), their responses, and the
//! `Plan` that says what the leader has to write or answer for one.

use std::{collections::BTreeMap, fmt::Display};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    access::{AclState, Denied, Sender, Who},
    authority::{Made, Order},
    debug::shows,
    journal::Selection,
    login,
    state::{
        Attempt, Entry, Key, Op, SessionId, State, Verb,
        own::{FEDERATION_LINK, REPLICATED_PREFIX, key},
    },
    text::reader::{BodyError, is_empty},
};

pub(super) use crate::state::{content, delete, put};

/// Work that needs IO or cryptography, which the store does not do. The agent on the leader must do
/// it before the store can handle a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// Verify the bearer token of a login with the auth method's provider.
    Login(login::Question),
    /// Sign a certificate, or create a CA.
    Sign(Order),
}

/// The result of the work that a [`Question`] asked for. The agent on the leader attaches it to the
/// request, and submits the request to the store again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The verified identity for a [`Question::Login`].
    Login(Box<login::Proof>),
    /// The certificate or CA that was created for a [`Question::Sign`].
    Made(Box<Made>),
}

/// A request of the HTTP API that only the leader can answer.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manage {
    /// The method, such as `GET`.
    pub method: String,
    /// The path, with `{}` for its variable part.
    pub path: String,
    /// The value of the variable part of the path, such as the ID of a policy.
    pub item: String,
    /// The query parameters of the URL.
    pub query: Vec<(String, String)>,
    /// The body, which is JSON.
    #[serde(deserialize_with = "byte_string")]
    pub body: Vec<u8>,
    /// Random bytes, for new IDs and secrets.
    pub random: [u8; 32],
    /// The verified login or signed certificate that the leader has asked its own agent for, with a
    /// [`Question`]. It is never serialized, so no remote caller can forge it.
    #[serde(skip)]
    pub proof: Option<Proof>,
    /// The primary datacenter's response to a replication request, for this datacenter to apply. It
    /// is never serialized, so no remote caller can forge it.
    #[serde(skip)]
    pub news: Option<Box<News>>,
    /// The ID by which the leader recognizes a retry of this write, and the retry count. They are
    /// sent outside this struct, and the receiving server fills them in.
    #[serde(skip)]
    pub attempt: Option<Attempt>,
}

/// Reads a list of bytes as one byte string, which has the same encoding, so that the limit on the
/// lists in a request does not apply.
fn byte_string<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    bytes::Bytes::deserialize(from).map(Vec::from)
}

// `Debug` omits the fields that can contain secrets.
shows!(Manage { method, path });

/// The error text for a token that does not exist. It must not change: the response has no error
/// code, so agents recognize this text.
pub const UNKNOWN_TOKEN: &str = "ACL not found";

/// The leader's HTTP response to a management request. The body is JSON, or plain text for an
/// error.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Managed {
    /// The status code of HTTP.
    pub status: u16,
    /// The body.
    pub body: String,
}

// `Debug` omits the body, which can contain a secret.
shows!(Managed { status });

/// Everything that the handler of a management request may read, besides the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlanContext<'a> {
    pub(crate) state: &'a State,
    pub(crate) acls: &'a AclState,
    /// The caller's resolved ACL permissions.
    pub(crate) who: &'a Who,
    pub(crate) secret: &'a str,
    /// The agent that has sent the request.
    pub(crate) sender: &'a Sender,
    /// The leader's wall clock, in milliseconds since 1970.
    pub(crate) now: u64,
    /// The reset index with which an operator allows another ACL bootstrap.
    pub(crate) reset: Option<u64>,
    /// The primary datacenter. `None` if this datacenter is the primary one.
    pub(crate) primary: Option<&'a str>,
    pub(crate) replication: &'a ReplicationStatus,
    /// The ID of the first CA of services, which names the trust domain.
    pub(crate) cluster_id: Option<&'a str>,
    /// Whether a server of version 0.4 or older has joined during a migration.
    pub(crate) has_old_server: bool,
}

/// What the leader has to do for a management request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Plan {
    /// Send this answer, and write nothing.
    Answer(Managed),
    /// Have the local agent verify a login or sign a certificate, then handle the request again.
    Ask(Box<Question>),
    /// Forward the request to the named datacenter, the primary one.
    Pass(String),
    /// Transfer leadership to the given server, or to any suitable one.
    HandOver(Option<NodeId>),
    /// Answer once the journal has an entry for this selection, or its time to wait is over.
    Watch(Box<Selection>),
    /// Apply these operations to the internal records, and then answer.
    Write(Vec<Op>, Then),
}

/// How to answer once a write is applied. It goes into the log with the write ID, so that the next
/// leader can answer a retry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Then {
    /// A fixed answer, known before the write.
    Answer(Managed),
    /// Answer with the record under this key.
    Show(Key),
    /// Answer with the bootstrap token under this key, including its secret.
    ShowFirst(Key),
    /// Answer with the token under this key, including its secret, because the client has just
    /// logged in.
    ShowOwn(Key),
}

impl Manage {
    /// Whether the request changes nothing.
    pub fn is_read(&self) -> bool {
        self.method == "GET"
    }

    /// The value of a query parameter, unless it is empty.
    #[doc(hidden)]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        let (_, value) = self.query.iter().find(|(key, _)| key == name)?;
        Some(value).filter(|value| !value.is_empty()).map(String::as_str)
    }

    /// The identity from the bearer token that was verified for this request. `None` if none was
    /// verified yet, or if the auth method has changed since.
    pub(super) fn identity(&self, method: &login::Method) -> Option<&login::Identity> {
        let Some(Proof::Login(proof)) = &self.proof else { return None };
        (proof.method == *method).then_some(&proof.identity)
    }

    /// The `n`th UUID for new IDs and secrets. The first two are the halves of `random`, and
    /// further ones are hashed from it.
    pub(super) fn id(&self, n: usize) -> String {
        let more = || {
            let hash = Sha256::new().chain_update(self.random).chain_update(n.to_le_bytes());
            hash.finalize()[..16].try_into().unwrap_or_default()
        };
        let bytes = self.random.as_chunks::<16>().0.get(n).copied().unwrap_or_else(more);
        SessionId::from_random(bytes).to_string()
    }
}

impl Managed {
    pub(super) fn json(value: &Value) -> Self {
        Self { status: 200, body: value.to_string() }
    }

    pub(super) fn done() -> Self {
        Self::json(&true.into())
    }

    /// Status 400, for an invalid request.
    pub(super) fn wrong(what: impl Display) -> Self {
        Self { status: 400, body: what.to_string() }
    }

    /// Status 500, which Consul also uses for most requests that it cannot carry out.
    pub fn failed(what: impl Into<String>) -> Self {
        Self { status: 500, body: what.into() }
    }

    /// Status 404 without a body.
    pub(super) const fn missing() -> Self {
        Self { status: 404, body: String::new() }
    }

    /// Status 403 with "ACL not found", by which Consul's clients recognize a missing token.
    pub(super) fn not_found() -> Self {
        Self::denied(UNKNOWN_TOKEN)
    }

    /// Status 403, for a caller that lacks an ACL permission.
    pub(super) fn denied(what: impl Into<String>) -> Self {
        Self { status: 403, body: what.into() }
    }
}

impl From<Denied> for Managed {
    fn from(e: Denied) -> Self {
        Self::denied(e.to_string())
    }
}

/// A group of records that replication compares as a unit: the JSON of each by its name, such as
/// `token/ID`.
pub(super) type Group = BTreeMap<String, String>;

/// The result of a replication request to the primary datacenter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The groups of records in which the primary differs from this datacenter.
    Groups(BTreeMap<String, Group>),
    /// The primary did not answer, or has refused the request, with this error.
    Failed(String),
}

/// The status of ACL replication from the primary datacenter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicationStatus {
    /// When the primary datacenter has last answered, in milliseconds since 1970.
    pub(super) success: u64,
    /// The time and the error of the last failed request to the primary datacenter.
    pub(super) failure: Option<(u64, String)>,
}

impl ReplicationStatus {
    /// Records the success or failure of a replication request to the primary datacenter.
    pub(crate) fn note(&mut self, news: &News, now: u64) {
        match news {
            News::Groups(_) => self.success = now,
            News::Failed(why) => self.failure = Some((now, why.clone())),
        }
    }
}

pub(super) type Planned = Result<Plan, Managed>;

/// The key of the entry that marks `name` as replicated from the primary datacenter.
pub(super) fn mark(name: &str) -> Key {
    format!("{REPLICATED_PREFIX}{name}").into()
}

/// The name of the marker record which says that this datacenter replicates intentions and config
/// entries from the primary datacenter.
pub(super) const RULES: &str = "rules";

impl<'a> PlanContext<'a> {
    /// The name of the primary datacenter, if this datacenter has replicated `what` from there:
    /// `authority` for the mesh CA, or `rules` for intentions and config entries.
    pub(super) fn primary_for(&self, what: &str) -> Option<&'a str> {
        let primary = self.primary?;
        // The first replication over a link would delete the rules that were written here before.
        let is_due = what == RULES && self.state.own().get(FEDERATION_LINK).is_some();
        let is_replicated = is_due || self.state.own().get(&mark(what)).is_some();
        is_replicated.then_some(primary)
    }

    /// The stored entry of the record with this kind, such as `policy`, and this ID.
    pub(super) fn entry(&self, kind: &str, id: &str) -> Option<&'a Entry> {
        self.state.own().get(&key(kind, id))
    }

    /// The parsed record of this kind and ID.
    pub(super) fn record<T: DeserializeOwned + Default>(&self, kind: &str, id: &str) -> Option<T> {
        self.entry(kind, id).map(content)
    }

    /// The operation that writes a record. It fails if another write changes the record first.
    pub(super) fn put(&self, kind: &str, id: &str, value: &impl Serialize) -> Op {
        put(key(kind, id), value, self.entry(kind, id))
    }

    /// The operations that delete a record to make room for another. They fail if it is gone, or
    /// concurrent writes would all take the same room, and exceed the limit further each time.
    pub(super) fn evict(&self, kind: &str, id: &str) -> Vec<Op> {
        let Some(entry) = self.entry(kind, id) else { return Vec::new() };
        let exists = Op { key: key(kind, id), verb: Verb::CheckIndex(entry.modify_index) };
        vec![exists, delete(key(kind, id))]
    }

    pub(super) fn entries(&self, kind: &str) -> impl Iterator<Item = &'a Entry> + use<'a> {
        self.state.own().entries_below(key(kind, ""))
    }
}

/// Tells the leader to store `value` under `key`, and to answer with the stored record. The write
/// is a check-and-set against `known`, the entry that the handler has read under that key.
pub(super) fn save<T: Serialize>(
    key: Key,
    value: &T,
    known: Option<&Entry>,
    show: fn(Key) -> Then,
) -> Planned {
    Ok(Plan::Write(vec![put(key.clone(), value, known)], show(key)))
}

/// Tells the leader to write `ops` and then answer `true`.
pub(super) fn done(ops: Vec<Op>) -> Planned {
    Ok(Plan::Write(ops, Then::Answer(Managed::done())))
}

pub(super) fn answer(value: &Value) -> Planned {
    Ok(Plan::Answer(Managed::json(value)))
}

/// Asks the agent on the leader to verify a bearer token with the auth method's provider. Without a
/// token, the agent carries out a step of an OIDC login, or only checks that the method works.
pub(super) fn ask_provider(method: login::Method, bearer: Option<String>) -> Planned {
    Ok(Plan::Ask(Box::new(Question::Login(login::Question { method, bearer }))))
}

/// Adds a field to a JSON object, unless the value is empty, zero, false or null.
pub(super) fn add_unless_empty(json: &mut Value, field: &str, value: impl Serialize) {
    let value = json!(value);
    if !is_empty(&value) {
        json[field] = value;
    }
}

/// Adds the entry's `CreateIndex` and `ModifyIndex` to `json`.
pub(super) fn indexed(mut json: Value, entry: &Entry) -> Value {
    json["CreateIndex"] = entry.create_index.into();
    json["ModifyIndex"] = entry.modify_index.into();
    json
}

/// Adds the indexes of an entry to its JSON, and a `Hash` of its content, as Consul does.
pub(super) fn hashed(mut json: Value, entry: &Entry) -> Value {
    json["Hash"] = STANDARD.encode(Sha256::digest(&entry.value)).into();
    indexed(json, entry)
}

/// Whether an unknown field of a request may be ignored. Many clients send every field that they
/// know, even if it is empty, and send back the indexes that they have read.
pub(super) fn is_sent_back(name: &str, value: &Value) -> bool {
    matches!(name, "createindex" | "modifyindex") || is_empty(value)
}

/// Turns a parse error of a request body into status 400. `what` names the expected object.
pub(super) fn decoding(what: &str) -> impl Fn(BodyError) -> Managed {
    move |e| Managed::wrong(format!("{what} decoding failed: {e}"))
}
