//! What the web UI and the CLI ask before a write: whether the token may do it, whether a KV value
//! or policy has valid syntax, and which outages it would cause.
//!
//! All endpoints use `POST`, so a read-only client is refused, as it would be for the write
//! itself.

use quorate_agent::{handle::AgentHandle, impact::predict};
use serde::Deserialize;
use serde_json::json;
use store::{
    access::{Access, Kind, Rules, Who, Whole},
    text::{
        hcl,
        json::{self, LastComma},
    },
};

use crate::{call::Call, error::ApiError, reply::Reply};

/// Maximum number of permissions that one request may ask about.
const MAX_PERMISSIONS: usize = 256;
/// Maximum size of a text whose syntax is checked, and of a planned change. The syntax tree takes
/// many times more memory.
const MAX_TEXT_BYTES: usize = 512 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Resource {
    Acl,
    Intention,
    Key,
    Session,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Read,
    Write,
}

/// A permission that the caller asks about.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Wanted {
    resource: Resource,
    access: Level,
    /// The KV key, the destination of an intention, or the node of a session.
    #[serde(default)]
    name: String,
    /// Whether `name` is a prefix, and the permission on any one name below it is enough.
    #[serde(default)]
    prefix: bool,
}

impl Wanted {
    fn is_granted(&self, who: &Who) -> bool {
        let access = match self.access {
            Level::Read => Access::Read,
            Level::Write => Access::Write,
        };
        let kind = match self.resource {
            Resource::Acl => return who.may_whole(Whole::Acl, access),
            Resource::Intention => Kind::Intention,
            Resource::Key => Kind::Key,
            Resource::Session => Kind::Session,
        };
        match self.prefix {
            true => who.may_some(kind, &self.name, access),
            false => who.may(kind, &self.name, access),
        }
    }
}

/// `POST /v1/quorate/permissions`.
pub(crate) async fn permissions(_: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let all: Vec<Wanted> = serde_json::from_slice(call.body)
        .map_err(|e| ApiError::Body(format!("Request decode failed: {e}")))?;
    if all.len() > MAX_PERMISSIONS {
        let what = format!("the request has more than {MAX_PERMISSIONS} permissions; split it");
        return Err(ApiError::Body(what));
    }
    // Asking about a permission does not use it, so do not record these checks for `acl suggest`,
    // which derives policies from what tokens use.
    let who = call.who().clone().unobserved();
    Ok(call.reply(&Vec::from_iter(all.iter().map(|wanted| wanted.is_granted(&who)))))
}

/// `POST /v1/quorate/impact`.
pub(crate) async fn impact(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let who = call.who().clone().unobserved();
    if call.body.len() > MAX_TEXT_BYTES {
        let what = format!("the change is too large to check; the limit is {MAX_TEXT_BYTES} bytes");
        return Err(ApiError::Body(what));
    }
    let change = serde_json::from_slice(call.body)
        .map_err(|e| ApiError::Body(format!("Request decode failed: {e}")))?;
    Ok(call.reply(&predict(handle, &who, &change).await))
}

/// `POST /v1/quorate/syntax/{format}`. The caller needs the permission to save the text:
/// `acl:write` for policy rules, and otherwise write access to some key.
pub(crate) async fn syntax(_: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let who = call.who().clone().unobserved();
    if call.param == "rules" {
        who.check_whole(Whole::Acl, Access::Write)?;
    } else if !who.may_some(Kind::Key, "", Access::Write) {
        who.check(Kind::Key, "", Access::Write)?;
    }
    if call.body.len() > MAX_TEXT_BYTES {
        let what = format!("the text is too large to check; the limit is {MAX_TEXT_BYTES} bytes");
        return Err(ApiError::Body(what));
    }
    let text = str::from_utf8(call.body)
        .map_err(|e| ApiError::Body(format!("the text is not valid UTF-8: {e}")))?;
    let error = match call.param {
        "hcl" => hcl::parse(text).err(),
        "json" => json::parse(text, LastComma::Refused).err(),
        "rules" => Rules::parse_written(text).err(),
        other => {
            let what = format!("unknown format {other:?}; use hcl, json or rules");
            return Err(ApiError::Parameter(what));
        }
    };
    Ok(call.reply(&match error {
        None => json!({ "Valid": true }),
        Some(e) => json!({ "Valid": false, "Line": e.line(text), "Error": e.what }),
    }))
}
