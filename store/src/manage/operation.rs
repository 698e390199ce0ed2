//! Typed requests from agents to the leader. Each is sent as a [`Manage`], which has the form of an
//! HTTP request.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::request::{Manage, Managed, News, Plan, Then};
use crate::{
    encoding::{encode, to_json},
    limits::decode_external,
    state::Op,
};

/// A request to the leader with its arguments. The table in `routes` defines all of them.
pub trait Operation {
    /// The type of the leader's answer.
    type Output: DeserializeOwned;

    /// Encodes the operation as a request. The leader derives new IDs and secrets from `random`.
    fn encode(self, random: [u8; 32]) -> Manage;
}

/// Why the leader has not carried out an operation, with the text for users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum Refusal {
    /// An argument is wrong, or does not fit the state.
    Invalid(String),
    /// The caller lacks a permission.
    Denied(String),
    /// The operation conflicts with an existing record, for example because a name is taken.
    Conflict(String),
    /// The enrolled host that the operation is about was removed from the cluster.
    Removed(String),
    /// The host that wants to enroll would not work in this cluster.
    Unfit(String),
    /// A quota is used up.
    Quota(String),
    /// The leader's version does not know the operation.
    Unsupported(String),
    /// Anything else.
    Failed(String),
}

impl Refusal {
    /// Its HTTP status.
    pub const fn status(&self) -> u16 {
        match self {
            Self::Invalid(_) => 400,
            Self::Denied(_) => 403,
            Self::Conflict(_) => 409,
            Self::Removed(_) => 410,
            Self::Unfit(_) => 412,
            Self::Quota(_) => 429,
            Self::Failed(_) => 500,
            Self::Unsupported(_) => 501,
        }
    }
}

impl Managed {
    /// Decodes the answer to an operation.
    #[doc(hidden)]
    pub fn decode<O: Operation>(self) -> Result<O::Output, Refusal> {
        let Self { status, body } = self;
        Err(match status {
            200 => return serde_json::from_str(&body).map_err(|e| Refusal::Failed(e.to_string())),
            400 => Refusal::Invalid(body),
            403 => Refusal::Denied(body),
            409 => Refusal::Conflict(body),
            410 => Refusal::Removed(body),
            412 => Refusal::Unfit(body),
            429 => Refusal::Quota(body),
            // 404 and 405 come from the HTTP API of another datacenter that lacks the route.
            404 | 405 | 501 => Refusal::Unsupported(body),
            _ => Refusal::Failed(body),
        })
    }
}

/// What the handler of an operation has decided. `T` is the type of its answer.
pub(super) enum Step<T> {
    /// The leader writes these operations, if there are any, and then answers with the value.
    Done(Vec<Op>, T),
    /// Any other action of the leader, such as having a certificate signed first. The answer is
    /// then not checked to be a `T`.
    Plan(Plan),
}

pub(super) type Handled<T> = Result<Step<T>, Managed>;

/// Writes `ops`, if there are any, and answers `true`.
pub(super) const fn commit(ops: Vec<Op>) -> Handled<bool> {
    Ok(Step::Done(ops, true))
}

impl<T: Serialize> Step<T> {
    pub(super) fn into_plan(self) -> Plan {
        match self {
            Self::Done(ops, out) if ops.is_empty() => Plan::Answer(Managed::json(&json!(out))),
            Self::Done(ops, out) => Plan::Write(ops, Then::Answer(Managed::json(&json!(out)))),
            Self::Plan(plan) => plan,
        }
    }
}

/// How an operation's argument is written to a [`Manage`] request and read back. The `&str` of both
/// functions is the argument's name.
pub(super) struct Place<T> {
    pub(super) write: fn(&mut Manage, &str, T),
    pub(super) read: fn(&Manage, &str) -> Result<T, Managed>,
}

fn undecodable(name: &str, e: impl std::fmt::Display) -> Managed {
    Managed::wrong(format!("{}{} decoding failed: {e}", name[..1].to_uppercase(), &name[1..]))
}

/// An argument that travels as the variable part of the path.
pub(super) fn item() -> Place<String> {
    Place { write: |to, _, value| to.item = value, read: |from, _| Ok(from.item.clone()) }
}

/// An argument that travels as the query parameter of the same name.
pub(super) fn parameter() -> Place<Option<String>> {
    Place {
        write: |to, name, value| to.query.extend(value.map(|value| (name.into(), value))),
        read: |from, name| Ok(from.parameter(name).map(str::to_owned)),
    }
}

/// An argument that travels as the raw body.
pub(super) fn body() -> Place<Vec<u8>> {
    Place { write: |to, _, value| to.body = value, read: |from, _| Ok(from.body.clone()) }
}

/// An argument that travels as the body, in Base64.
pub(super) fn base64() -> Place<Vec<u8>> {
    Place {
        write: |to, _, value| to.body = STANDARD.encode(value).into_bytes(),
        read: |from, name| STANDARD.decode(&from.body).map_err(|e| undecodable(name, e)),
    }
}

/// An argument that travels as the body, in JSON. An empty body counts as `{}`.
pub(super) fn json<T: Serialize + DeserializeOwned>() -> Place<T> {
    Place {
        write: |to, _, value| to.body = to_json(&value),
        read: |from, name| {
            let body = if from.body.is_empty() { &b"{}"[..] } else { &from.body };
            serde_json::from_slice(body).map_err(|e| undecodable(name, e))
        },
    }
}

/// An argument that travels as the body, in the postcard encoding.
pub(super) fn binary<T: Serialize + DeserializeOwned>() -> Place<T> {
    Place {
        write: |to, _, value| to.body = encode(&value),
        read: |from, name| {
            decode_external(&from.body)
                .ok_or_else(|| undecodable(name, "it is damaged or too large"))
        },
    }
}

/// An argument in [`Manage::news`]. It is never serialized, so only the server in the same process
/// gets it.
pub(super) fn unsent() -> Place<Option<Box<News>>> {
    Place { write: |to, _, value| to.news = value, read: |from, _| Ok(from.news.clone()) }
}
