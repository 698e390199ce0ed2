//! Tokens as Consul before version 1.4 had them: their secret is their ID, and they contain their
//! rules.

use serde_json::{Value, json};

use super::{
    request::{
        Manage, Managed, Plan, PlanContext, Planned, Then, answer, content, decoding, is_sent_back,
        put,
    },
    token,
};
use crate::{
    access::{
        Rules,
        records::{ANONYMOUS, Grants, MANAGEMENT, OLD_MANAGEMENT, Token},
        translate,
    },
    state::{Entry, own::key},
    text::{SyntaxError, reader},
};

/// The type of a legacy token that is limited to its own rules.
const CLIENT: &str = "client";
/// The names of Consul's built-in root ACLs, which no token may have as its ID.
const ROOTS: [&str; 3] = ["allow", "deny", "manage"];

/// A token in the JSON of the legacy API. `None` if it is not a legacy token.
fn json(entry: &Entry) -> Option<Value> {
    let t: Token = content(entry);
    if t.kind.is_empty() {
        return None;
    }
    Some(json!({
        "CreateIndex": entry.create_index, "ID": t.secret, "ModifyIndex": entry.modify_index,
        "Name": t.description, "Rules": t.rules, "Type": t.kind,
    }))
}

fn find<'a>(cx: &PlanContext<'a>, secret: &str) -> Option<(&'a Entry, Token)> {
    token::find(cx, cx.acls.accessor(secret)?)
}

pub(super) fn read(cx: &PlanContext<'_>, secret: &str) -> Planned {
    let found = find(cx, secret).and_then(|(entry, _)| json(entry));
    answer(&found.into_iter().collect())
}

pub(super) fn list(cx: &PlanContext<'_>) -> Planned {
    answer(&cx.entries("token").filter_map(json).collect())
}

fn parse(body: &[u8]) -> Result<Token, reader::BodyError> {
    let mut t = Token { kind: CLIENT.into(), ..Token::default() };
    reader::each(reader::object_or_empty(body)?, |name, field| match name {
        "id" => field.read_into(&mut t.secret),
        "name" => field.read_into(&mut t.description),
        "rules" => field.read_into(&mut t.rules),
        "type" if !field.value.is_null() && field.value != "" => field.read_into(&mut t.kind),
        _ => Ok(is_sent_back(name, &field.value)),
    })?;
    Ok(t)
}

/// Creates a token, or changes one.
pub(super) fn write(cx: &PlanContext<'_>, request: &Manage, creates: bool) -> Planned {
    let new = parse(&request.body).map_err(decoding("Token"))?;
    if !creates && new.secret.is_empty() {
        return Err(Managed::wrong("ACL ID must be set"));
    }
    if ![CLIENT, OLD_MANAGEMENT].contains(&new.kind.as_str()) {
        return Err(Managed::failed("Invalid ACL Type: use client or management"));
    }
    if ROOTS.contains(&new.secret.as_str()) {
        return Err(Managed::denied("Permission denied: Cannot modify root ACL"));
    }
    let rules = translate(&new.rules).map_err(|e| position(&new.rules, &e)).and_then(|rules| {
        Rules::parse(&rules).map_err(|e| format!("{}, in:\n{rules}", position(&rules, &e)))
    });
    rules.map_err(|e| Managed::failed(format!("ACL rule compilation failed: {e}")))?;
    let known = find(cx, &new.secret);
    let is_newer = |t: &Token| t.kind.is_empty() || t.grants != Grants::default();
    if known.as_ref().is_some_and(|(_, old)| is_newer(old)) {
        let what = "Cannot use legacy endpoint to modify a non-legacy token; use /v1/acl/token";
        return Err(Managed::failed(what));
    }
    save(cx, request, new, known)
}

/// Writes a legacy token. A new token without a secret gets a random one.
fn save(
    cx: &PlanContext<'_>,
    request: &Manage,
    new: Token,
    known: Option<(&Entry, Token)>,
) -> Planned {
    let is_management = new.kind == OLD_MANAGEMENT;
    let grants = if is_management { Grants::only(MANAGEMENT) } else { Grants::default() };
    let (entry, old) = known.unzip();
    let mut token = Token { grants, ..new };
    if let Some(old) = old {
        token.accessor = old.accessor;
        token.secret = old.secret;
        token.created = old.created;
    } else {
        token.accessor = request.id(0);
        token.created = cx.now;
        if token.secret.is_empty() {
            token.secret = request.id(1);
        }
    }
    let done = Managed::json(&json!({ "ID": token.secret }));
    Ok(Plan::Write(vec![put(key("token", &token.accessor), &token, entry)], Then::Answer(done)))
}

/// Clones a legacy token under a new secret.
pub(super) fn copy(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let old = find(cx, &request.item).map(|(_, old)| old).filter(|old| !old.kind.is_empty());
    let what = "Permission denied: there is no such token of Consul before version 1.4";
    let old = old.ok_or_else(|| Managed::denied(what))?;
    save(cx, request, Token { secret: String::new(), ..old }, None)
}

pub(super) fn remove(cx: &PlanContext<'_>, secret: &str) -> Planned {
    match cx.acls.accessor(secret) {
        None => answer(&true.into()),
        Some(ANONYMOUS) => Err(Managed::denied("Permission denied: Cannot delete anonymous token")),
        Some(accessor) => token::revoke(cx, accessor),
    }
}

/// Formats a syntax error with its line number.
fn position(text: &str, e: &SyntaxError) -> String {
    format!("line {}: {}", e.line(text), e.what)
}

/// Answers with legacy rules translated into the current syntax.
pub(super) fn translated(rules: &str) -> Planned {
    let translated = translate(rules)
        .map_err(|e| Managed::wrong(format!("Failed to parse rules: {}", position(rules, &e))))?;
    Ok(Plan::Answer(Managed { status: 200, body: translated }))
}

/// Answers with the rules of a legacy token, translated into the current syntax.
pub(super) fn translated_token(cx: &PlanContext<'_>, accessor: &str) -> Planned {
    let (_, token) = token::find(cx, accessor).ok_or_else(Managed::not_found)?;
    if token.rules.is_empty() {
        return Err(Managed::failed("The specified token does not have any rules set"));
    }
    translated(&token.rules)
}
