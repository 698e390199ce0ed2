//! Reads, writes and deletes ACL auth methods.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    binding,
    names::{is_name, rule},
    request::{
        Manage, Managed, PlanContext, Planned, Then, add_unless_empty, answer, ask_provider,
        content, decoding, delete, done, indexed, is_sent_back, save,
    },
    token,
};
use crate::{
    access::records::Token,
    login::Method,
    state::{Entry, own::key},
    text::{duration::go_duration, reader},
};

/// Stands for a client secret in all responses. The leader hides these secrets itself, because an
/// older agent would pass them on to read-only clients.
const HIDDEN: &str = "<hidden>";
const CLIENT_SECRETS: [&str; 2] = ["OIDCClientSecret", "OIDCDeviceClientSecret"];

/// The values of the setting `wanted` that are not empty. A key keeps the spelling of its author.
fn values_of<'a>(config: &'a mut Value, wanted: &str) -> Vec<&'a mut Value> {
    let wanted = reader::plain_name(wanted);
    let settings = config.as_object_mut().into_iter().flatten();
    let named = settings.filter(|(name, _)| reader::plain_name(name) == wanted);
    named.map(|(_, value)| value).filter(|value| !reader::is_empty(value)).collect()
}

/// Puts the stored client secrets into an auth method that a client has read and sent back.
fn keep_client_secrets(new: &mut Method, known: Option<&Entry>) -> Result<(), Managed> {
    let mut old = known.map(content::<Method>).unwrap_or_default();
    for name in CLIENT_SECRETS {
        let stored = values_of(&mut old.config, name).pop().cloned();
        for secret in values_of(&mut new.config, name).into_iter().filter(|s| **s == HIDDEN) {
            let why = format!("Invalid Auth Method: '{name}' is hidden; send the real secret");
            *secret = stored.clone().ok_or_else(|| Managed::failed(why))?;
        }
    }
    Ok(())
}

pub(super) fn json(entry: &Entry, with_config: bool) -> Value {
    let m: Method = content(entry);
    let mut json = json!({ "Name": m.name, "Type": m.kind });
    add_unless_empty(&mut json, "DisplayName", m.display_name);
    add_unless_empty(&mut json, "Description", m.description);
    add_unless_empty(&mut json, "TokenLocality", m.locality);
    add_unless_empty(&mut json, "TokenNameFormat", m.name_format);
    if m.lifetime > 0 {
        json["MaxTokenTTL"] = go_duration(Duration::from_millis(m.lifetime)).into();
    }
    if with_config {
        json["Config"] = m.config;
        for name in CLIENT_SECRETS {
            for secret in values_of(&mut json["Config"], name) {
                *secret = HIDDEN.into();
            }
        }
    }
    indexed(json, entry)
}

pub(super) fn list(cx: &PlanContext<'_>) -> Planned {
    answer(&cx.entries("method").map(|entry| json(entry, false)).collect())
}

pub(super) fn read(cx: &PlanContext<'_>, name: &str) -> Planned {
    answer(&json(cx.entry("method", name).ok_or_else(Managed::missing)?, true))
}

/// Parses an auth method. Also returns its `MaxTokenTTL` before it is rounded to milliseconds.
fn parse(body: &[u8]) -> Result<(Method, Duration), reader::BodyError> {
    let mut m = Method::default();
    let mut lifetime = Duration::ZERO;
    reader::each(reader::object(body)?, |name, field| {
        match name {
            "name" => return field.read_into(&mut m.name),
            "type" => return field.read_into(&mut m.kind),
            "displayname" => return field.read_into(&mut m.display_name),
            "description" => return field.read_into(&mut m.description),
            "tokenlocality" => return field.read_into(&mut m.locality),
            "tokennameformat" => return field.read_into(&mut m.name_format),
            "maxtokenttl" => {
                lifetime = field.duration()?.unwrap_or_default();
                m.lifetime = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
            }
            "config" => m.config = field.object()?.into(),
            _ => return Ok(is_sent_back(name, &field.value)),
        }
        Ok(true)
    })?;
    // Consul returns the keys of `Config` sorted, so store them that way.
    m.config.sort_all_objects();
    Ok((m, lifetime))
}

/// Why an auth method is invalid, if it is. Its `Config` is checked elsewhere.
fn problem(m: &Method, lifetime: Duration) -> Option<String> {
    let invalid = |what: &str| Some(format!("Invalid Auth Method: {what}"));
    if m.name.is_empty() {
        return invalid("no Name is set");
    }
    if !is_name(&m.name, 128) {
        return invalid(&format!("invalid Name. {}", rule(&m.name, 128)));
    }
    if !matches!(m.kind.as_str(), "jwt" | "kubernetes" | "oidc") {
        return invalid("Type should be one of: [jwt kubernetes oidc]");
    }
    if !matches!(m.locality.as_str(), "" | "local" | "global") {
        return invalid("TokenLocality should be one of 'local' or 'global'");
    }
    if lifetime.is_zero() {
        return None;
    }
    let limit = token::passed_limit(lifetime)?;
    Some(format!("MaxTokenTTL {} cannot be {limit}", go_duration(lifetime)))
}

/// Parses and validates an auth method that is imported from Consul, without contacting its
/// identity provider.
pub(crate) fn imported(body: &[u8]) -> Result<Method, reader::BodyError> {
    let (mut method, _) = parse(body)?;
    if let Some(why) = problem(&method, Duration::ZERO) {
        return Err(why.into());
    }
    method.parse_config()?;
    // Drop a `TokenNameFormat` that quorate cannot fill in, so that logins still work.
    if method.token_name(&method.anybody()).is_err() {
        method.name_format.clear();
    }
    Ok(method)
}

/// Creates an auth method, or updates the existing one of the same name.
pub(super) fn write(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let (mut m, lifetime) = parse(&request.body).map_err(decoding("AuthMethod"))?;
    if !request.item.is_empty() {
        if !m.name.is_empty() && m.name != request.item {
            return Err(Managed::wrong("AuthMethod Name in URL and payload do not match"));
        }
        m.name.clone_from(&request.item);
    }
    let known = cx.entry("method", &m.name);
    if let Some(old) = known.map(content::<Method>) {
        if m.kind.is_empty() {
            m.kind.clone_from(&old.kind);
        }
        if m.kind != old.kind {
            return Err(Managed::failed("the Type field of an Auth Method is immutable"));
        }
    }
    keep_client_secrets(&mut m, known)?;
    if let Some(problem) = problem(&m, lifetime) {
        return Err(Managed::failed(problem));
    }
    m.parse_config().map_err(|e| Managed::failed(format!("Invalid Auth Method: {e}")))?;
    if let Err(e) = m.token_name(&m.anybody()) {
        return Err(Managed::failed(format!("Invalid Auth Method: invalid TokenNameFormat: {e}")));
    }
    if request.identity(&m).is_none() {
        return ask_provider(m, None);
    }
    save(key("method", &m.name), &m, known, Then::Show)
}

/// Deletes a method with its binding rules and its tokens.
pub(super) fn remove(cx: &PlanContext<'_>, name: &str) -> Planned {
    let rules = binding::of(cx, name).into_iter().map(|rule| key("binding", &rule.id));
    let tokens = cx.entries("token").map(content::<Token>).filter(|token| token.method == name);
    let tokens = tokens.map(|token| key("token", &token.accessor));
    let all = std::iter::once(key("method", name)).chain(rules).chain(tokens);
    done(all.map(delete).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::{Command, put},
        versions::{OIDC, OWN},
    };

    #[test]
    fn no_server_that_would_show_a_client_secret_gets_one() {
        let versions = ["jwt", "oidc"].map(|kind| {
            let method = Method { kind: kind.into(), ..Method::default() };
            Command::Own(vec![put(key("method", "sso"), &method, None)]).since()
        });
        assert_eq!(versions, [OWN, OIDC]);
    }
}
