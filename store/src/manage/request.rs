//! What operators ask for, and what can follow from it.

use std::{collections::BTreeMap, fmt::Display};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    access::{AclState, Denied, Who},
    authority::{Made, Order},
    debug::shows,
    login,
    state::{
        Attempt, Entry, Key, Op, SessionId, State,
        own::{REPLICATED_PREFIX, key},
    },
    text::reader::{BodyError, is_empty},
};

pub(super) use crate::state::{content, delete, put};

/// What the driver of the leader has to find out or to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// Whose token of another system it is.
    Login(login::Question),
    /// To sign a certificate.
    Sign(Order),
}

/// What it has found out or done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// See [`Question::Login`].
    Login(Box<login::Proof>),
    /// See [`Question::Sign`].
    Made(Box<Made>),
}

/// A request of the HTTP API that only the leader can answer.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manage {
    /// The method, such as `GET`.
    pub method: String,
    /// The path, with `{}` for its variable part.
    pub path: String,
    /// The variable part.
    pub item: String,
    /// The parameters.
    pub query: Vec<(String, String)>,
    /// The body, which is JSON.
    pub body: Vec<u8>,
    /// Random bytes, for new IDs and secrets.
    pub random: [u8; 32],
    /// What the driver of this server has found out for this request. Nobody else can say it, so it
    /// is never sent.
    #[serde(skip)]
    pub proof: Option<Proof>,
    /// What the primary datacenter has told this server. It is never sent, either.
    #[serde(skip)]
    pub news: Option<Box<News>>,
    /// Which attempt it is. That is sent apart from it.
    #[serde(skip)]
    pub attempt: Option<Attempt>,
}

// Without the parts that can contain secrets.
shows!(Manage { method, path });

/// What leaders of all versions answer to a token that does not exist. No code comes with it.
pub const UNKNOWN_TOKEN: &str = "ACL not found";

/// The answer: a status and JSON, or a text if it is an error.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Managed {
    /// The status code of HTTP.
    pub status: u16,
    /// The body.
    pub body: String,
}

// Without the body, which can contain a secret.
shows!(Managed { status });

/// What an answer depends on, beside the request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlanContext<'a> {
    pub(crate) state: &'a State,
    pub(crate) acls: &'a AclState,
    /// Who asks, and with which secret.
    pub(crate) who: &'a Who,
    pub(crate) secret: &'a str,
    /// In milliseconds since 1970.
    pub(crate) now: u64,
    /// The index that allows another first token.
    pub(crate) reset: Option<u64>,
    /// The datacenter that keeps the tokens. `None`: this one.
    pub(crate) primary: Option<&'a str>,
    pub(crate) copying: &'a ReplicationStatus,
    /// The ID of the first CA of services, which names the trust domain.
    pub(crate) cluster_id: Option<&'a str>,
    /// Whether a server of version 0.4 or older has joined during a migration.
    pub(crate) has_old_server: bool,
}

/// What follows from a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Plan {
    /// This answer.
    Answer(Managed),
    /// The driver has to find something out first.
    Ask(Box<Question>),
    /// This datacenter has to answer.
    Pass(String),
    /// Another server leads from now on: this one, or the next one.
    HandOver(Option<NodeId>),
    /// These operations on what the cluster keeps for itself, and then an answer.
    Write(Vec<Op>, Then),
}

/// The answer after a write. The log has it in JSON, for the next leader.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Then {
    /// It is known before.
    Answer(Managed),
    /// What was written under this name.
    Show(Key),
    /// The same for the first token.
    ShowFirst(Key),
    /// The same for a token of which the client has no secret yet.
    ShowOwn(Key),
}

impl Manage {
    /// Whether the request changes nothing.
    pub fn is_read(&self) -> bool {
        self.method == "GET"
    }

    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        let (_, value) = self.query.iter().find(|(key, _)| key == name)?;
        Some(value).filter(|value| !value.is_empty()).map(String::as_str)
    }

    /// What the driver has found out with this method, if it is still the same.
    pub(super) fn identity(&self, method: &login::Method) -> Option<&login::Identity> {
        let Some(Proof::Login(proof)) = &self.proof else { return None };
        (proof.method == *method).then_some(&proof.identity)
    }

    /// A new ID or secret. Two are random, and more follow from them.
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

    /// A request that cannot be read.
    pub(super) fn wrong(what: impl Display) -> Self {
        Self { status: 400, body: what.to_string() }
    }

    /// A request that cannot be carried out. The status is that of Consul.
    pub fn failed(what: impl Into<String>) -> Self {
        Self { status: 500, body: what.into() }
    }

    /// There is no such thing, and clients know that from the status.
    pub(super) const fn missing() -> Self {
        Self { status: 404, body: String::new() }
    }

    /// Clients know this text.
    pub(super) fn not_found() -> Self {
        Self::denied(UNKNOWN_TOKEN)
    }

    /// The client lacks a right.
    pub(super) fn denied(what: impl Into<String>) -> Self {
        Self { status: 403, body: what.into() }
    }
}

impl From<Denied> for Managed {
    fn from(e: Denied) -> Self {
        Self::denied(e.to_string())
    }
}

/// The entries of a group: their texts by name.
pub(super) type Group = BTreeMap<String, String>;

/// What the primary datacenter has said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The groups that differ.
    Groups(BTreeMap<String, Group>),
    /// It did not answer, or has refused to.
    Failed(String),
}

/// How the copy is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplicationStatus {
    /// When the primary datacenter has last answered, in milliseconds since 1970.
    pub(super) success: u64,
    /// When it has last failed to, and why.
    pub(super) failure: Option<(u64, String)>,
}

impl ReplicationStatus {
    /// Takes over what has just happened.
    pub(crate) fn note(&mut self, news: &News, now: u64) {
        match news {
            News::Groups(_) => self.success = now,
            News::Failed(why) => self.failure = Some((now, why.clone())),
        }
    }
}

pub(super) type Planned = Result<Plan, Managed>;

/// The mark of something that this datacenter has copied from the primary one.
pub(super) fn mark(name: &str) -> Key {
    format!("{REPLICATED_PREFIX}{name}").into()
}

impl<'a> PlanContext<'a> {
    /// The datacenter that keeps something for all, such as `authority`, if this one has a copy.
    pub(super) fn keeper(&self, what: &str) -> Option<&'a str> {
        self.primary.filter(|_| self.state.own().get(&mark(what)).is_some())
    }

    /// The entry of a kind, such as `policy`, with an ID.
    pub(super) fn entry(&self, kind: &str, id: &str) -> Option<&'a Entry> {
        self.state.own().get(&key(kind, id))
    }

    /// Its content.
    pub(super) fn record<T: DeserializeOwned + Default>(&self, kind: &str, id: &str) -> Option<T> {
        self.entry(kind, id).map(content)
    }

    /// What writes it, unless another write comes first.
    pub(super) fn put(&self, kind: &str, id: &str, value: &impl Serialize) -> Op {
        put(key(kind, id), value, self.entry(kind, id))
    }

    pub(super) fn entries(&self, kind: &str) -> impl Iterator<Item = &'a Entry> + use<'a> {
        self.state.own().entries_below(key(kind, ""))
    }
}

/// Writes an entry, as [`put`] does, and answers with it.
pub(super) fn save<T: Serialize>(
    key: Key,
    value: &T,
    known: Option<&Entry>,
    show: fn(Key) -> Then,
) -> Planned {
    Ok(Plan::Write(vec![put(key.clone(), value, known)], show(key)))
}

/// Writes something, and answers that it is done.
pub(super) fn done(ops: Vec<Op>) -> Planned {
    Ok(Plan::Write(ops, Then::Answer(Managed::done())))
}

pub(super) fn answer(value: &Value) -> Planned {
    Ok(Plan::Answer(Managed::json(value)))
}

/// Lets the driver find out whose token this is. Without one: whether the method works.
pub(super) fn ask_provider(method: login::Method, bearer: Option<String>) -> Planned {
    Ok(Plan::Ask(Box::new(Question::Login(login::Question { method, bearer }))))
}

/// Adds a field to JSON, unless its value says nothing.
pub(super) fn add_unless_empty(json: &mut Value, field: &str, value: impl Serialize) {
    if let Some(value) = Some(json!(value)).filter(|value| !is_empty(value)) {
        json[field] = value;
    }
}

/// Adds the indexes of an entry to its JSON.
pub(super) fn indexed(mut json: Value, entry: &Entry) -> Value {
    json["CreateIndex"] = entry.create_index.into();
    json["ModifyIndex"] = entry.modify_index.into();
    json
}

/// The same with a number that depends on the content, as Consul has one.
pub(super) fn hashed(mut json: Value, entry: &Entry) -> Value {
    json["Hash"] = STANDARD.encode(Sha256::digest(&entry.value)).into();
    indexed(json, entry)
}

/// Whether clients may send a field although nobody needs it: many send all that they know, and
/// what they got.
pub(super) fn is_sent_back(name: &str, value: &Value) -> bool {
    matches!(name, "createindex" | "modifyindex") || is_empty(value)
}

/// What is wrong with a body.
pub(super) fn decoding(what: &str) -> impl Fn(BodyError) -> Managed {
    move |e| Managed::wrong(format!("{what} decoding failed: {e}"))
}
