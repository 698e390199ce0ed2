//! Reads, writes and deletes ACL tokens, and bootstraps the ACL system.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    grants::{self, Given, Link, resolve},
    hosts::{
        encoding::EnrolledHost,
        guards::{check_policy, check_token},
    },
    policy,
    request::{
        Manage, Managed, Plan, PlanContext, Planned, Then, add_unless_empty, answer, content,
        decoding, delete, done, hashed, put, save,
    },
    role, template,
};
use crate::{
    access::{
        Access, Whole, enforcement, initial,
        records::{ANONYMOUS, Grants, MANAGEMENT, OLD_MANAGEMENT, Role, Token, is_uuid},
        revocations::Reason,
        templates,
    },
    encoding::{rfc3339, rfc3339_in, zone_of},
    state::{
        Entry,
        own::{FIRST, key},
    },
    text::{duration::go_duration, reader},
};

/// Shown instead of a secret to those who may not change tokens.
const HIDDEN: &str = "<hidden>";
/// The prefix of the IDs that are reserved for built-in tokens and policies.
const RESERVED: &str = "00000000-0000-0000-0000-0000000000";
/// The shortest and the longest lifetime that a token can have. Go clients cannot read a duration
/// of more than about 292 years.
const LIFETIMES: [Duration; 2] = [Duration::from_secs(60), Duration::from_nanos(u64::MAX / 2)];

/// If a token's lifetime is out of range, describes that for an error, as in `less than 1m0s`.
pub(super) fn passed_limit(lifetime: Duration) -> Option<String> {
    let [shortest, longest] = LIFETIMES;
    match lifetime {
        _ if lifetime < shortest => Some(format!("less than {}", go_duration(shortest))),
        _ if lifetime > longest => Some(format!("more than {}", go_duration(longest))),
        _ => None,
    }
}

/// The JSON fields of a token that listings and single reads have in common.
fn json(cx: &PlanContext<'_>, t: &Token, entry: &Entry, shows_secret: bool) -> Value {
    let secret = if shows_secret { &t.secret } else { HIDDEN };
    let mut json = json!({ "AccessorID": t.accessor, "SecretID": secret });
    add_unless_empty(&mut json, "Name", &t.name);
    json["Description"] = t.description.clone().into();
    grants::show(cx, &t.grants, &mut json);
    add_unless_empty(&mut json, "Roles", grants::links(&t.roles, |id| cx.acls.role_name(id)));
    json["Local"] = t.is_local.into();
    add_unless_empty(&mut json, "AuthMethod", &t.method);
    add_unless_empty(
        &mut json,
        "ExpirationTime",
        t.expires.map(|ms| rfc3339_in(ms, t.expires_zone)),
    );
    json["CreateTime"] = rfc3339(t.created).into();
    hashed(json, entry)
}

/// The JSON of a single token. After a bootstrap or a login, it always has the secret. With
/// [`Then::Show`], only the token's owner and callers with `acl = "write"` see the secret. The
/// bootstrap response repeats it as `ID`, as in Consul.
pub(super) fn show(cx: &PlanContext<'_>, entry: &Entry, then: &Then) -> Value {
    let t: Token = content(entry);
    let may_see = !matches!(then, Then::Show(_))
        || cx.who.may_whole(Whole::Acl, Access::Write)
        || cx.acls.accessor(cx.secret) == Some(&t.accessor);
    let mut json = json(cx, &t, entry, may_see);
    add_unless_empty(&mut json, "Rules", &t.rules);
    if matches!(then, Then::ShowFirst(_)) {
        json["ID"] = t.secret.into();
    }
    json
}

/// Adds everything that gives a token its permissions, for `?expanded`.
fn expand(cx: &PlanContext<'_>, token: Token, json: &mut Value) {
    let roles: Vec<&Entry> = token.roles.iter().filter_map(|id| cx.entry("role", id)).collect();
    let of_roles = roles.iter().map(|entry| content::<Role>(entry).grants);
    let mut policies = Vec::new();
    for given in std::iter::once(token.grants).chain(of_roles) {
        let stored = given.policies.iter().filter_map(|id| policy::find(cx, id));
        let synthetic = given.as_templates().filter_map(|t| template::synthetic_policy(&t).ok());
        stored.chain(synthetic).for_each(|policy| grants::add(&mut policies, policy));
    }
    json["ExpandedPolicies"] = policies.into();
    json["ExpandedRoles"] = roles.iter().map(|entry| role::json(cx, entry)).collect();
    json["AgentACLDefaultPolicy"] = if cx.acls.switch().denies { "deny" } else { "allow" }.into();
    // Report Consul's `extend-cache`, because agents that reach no server keep using their ACL
    // replicas.
    json["AgentACLDownPolicy"] = "extend-cache".into();
}

/// Whether the token itself has the identity of a service. As in Consul, its roles do not count.
fn is_for_service(token: &Token, name: &str) -> bool {
    let mut all = token.grants.as_templates();
    all.any(|t| t.template_name == templates::SERVICE && t.variable().eq_ignore_ascii_case(name))
}

/// The token with an accessor, if it has not expired.
pub(super) fn find<'a>(cx: &PlanContext<'a>, accessor: &str) -> Option<(&'a Entry, Token)> {
    let entry = cx.entry("token", accessor)?;
    let token: Token = content(entry);
    if token.is_expired(cx.now) { None } else { Some((entry, token)) }
}

pub(super) fn list(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    // Consul refuses a request that combines two filters. quorate refuses only a combination with
    // `servicename`, because version 0.6 has allowed combining the other three.
    let is_given = |name| request.parameter(name).is_some();
    if is_given("servicename") && ["policy", "role", "authmethod"].into_iter().any(is_given) {
        return Err(Managed::failed("can only filter by one of servicename and the other filters"));
    }
    let is_wanted = |t: &Token| {
        let has = |name, ids: &[String]| {
            request.parameter(name).is_none_or(|id| ids.iter().any(|known| known == id))
        };
        has("policy", &t.grants.policies)
            && has("role", &t.roles)
            && has("authmethod", std::slice::from_ref(&t.method))
            && request.parameter("servicename").is_none_or(|name| is_for_service(t, name))
    };
    let shows_secrets = cx.who.may_whole(Whole::Acl, Access::Write);
    let all = cx.entries("token").filter_map(|entry| {
        let t: Token = content(entry);
        if t.is_expired(cx.now) || !is_wanted(&t) {
            return None;
        }
        let mut json = json(cx, &t, entry, shows_secrets);
        add_unless_empty(&mut json, "Legacy", !t.rules.is_empty());
        Some(json)
    });
    answer(&all.collect())
}

pub(super) fn read(cx: &PlanContext<'_>, request: &Manage, accessor: &str) -> Planned {
    let (entry, token) = find(cx, accessor).ok_or_else(Managed::not_found)?;
    let mut json = show(cx, entry, &Then::Show(key("token", accessor)));
    // `?expanded` needs `acl:read`: any caller may read its own token, but not the rules of its
    // policies.
    let is_expanded = request.query.iter().any(|(name, _)| name == "expanded");
    if is_expanded && cx.who.may_whole(Whole::Acl, Access::Read) {
        expand(cx, token, &mut json);
    }
    answer(&json)
}

/// Answers with the caller's own token (`GET /v1/acl/token/self`).
pub(super) fn own(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    if cx.secret.is_empty() {
        return Err(Managed::not_found());
    }
    read(cx, request, cx.who.accessor())
}

/// The secret for the bootstrap token, if the request body specifies one.
fn first_secret(body: &[u8]) -> Result<Option<String>, reader::BodyError> {
    let mut secret = None;
    reader::each(reader::object_or_empty(body)?, |name, field| {
        if name == "bootstrapsecret" {
            secret = field.text()?.filter(|text| !text.is_empty());
        }
        Ok(true)
    })?;
    if secret.as_ref().is_some_and(|secret| !is_uuid(secret)) {
        return Err("it must be a UUID, as 'uuidgen' prints it".into());
    }
    Ok(secret)
}

/// The ACL bootstrap: creates the first management token. It works once, unless an operator resets
/// it.
pub(super) fn first(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let known = cx.state.own().get(FIRST);
    // An adoption gives each server a management token, and so counts as the bootstrap.
    let used = known.or_else(|| cx.state.own().get(enforcement::DEFAULTS));
    if let Some(index) = used.map(|entry| entry.modify_index)
        && cx.reset != Some(index)
    {
        let what = match cx.reset {
            None => format!("ACL bootstrap no longer allowed (reset index: {index})"),
            Some(given) => {
                format!("Invalid bootstrap reset index (specified {given}, reset index: {index})")
            }
        };
        return Err(Managed::denied(format!("Permission denied: {what}")));
    }
    let secret = first_secret(&request.body).map_err(decoding("BootstrapSecret"))?;
    let token = Token {
        accessor: request.id(0),
        secret: secret.unwrap_or_else(|| request.id(1)),
        description: "Bootstrap Token (Global Management)".into(),
        grants: Grants::only(MANAGEMENT),
        kind: OLD_MANAGEMENT.into(),
        created: cx.now,
        ..Token::default()
    };
    let place = key("token", &token.accessor);
    // The modify index of the entry `FIRST` is the bootstrap's reset index. Store the accessor in
    // it, so that each bootstrap changes the entry, and a reset index works only once.
    let ops = vec![put(FIRST.into(), &token.accessor, known), put(place.clone(), &token, None)];
    Ok(Plan::Write(ops, Then::ShowFirst(place)))
}

/// A token as a client has sent it, before it is validated.
#[derive(Default)]
struct TokenRequest {
    token: Token,
    grants: Given,
    roles: Vec<Link>,
    /// The field `ExpirationTTL` of the request.
    lifetime: Option<Duration>,
}

fn parse(body: &[u8]) -> Result<TokenRequest, reader::BodyError> {
    let mut w = TokenRequest::default();
    reader::each(reader::object_or_empty(body)?, |name, field| {
        let t = &mut w.token;
        match name {
            "accessorid" => return field.read_into(&mut t.accessor),
            "secretid" => return field.read_into(&mut t.secret),
            "name" => return field.read_into(&mut t.name),
            "authmethodnamespace" if field.value == "default" => {}
            "description" => return field.read_into(&mut t.description),
            "local" => return field.read_into(&mut t.is_local),
            "authmethod" => return field.read_into(&mut t.method),
            "roles" => return field.read_into(&mut w.roles),
            "expirationttl" => w.lifetime = field.duration()?.filter(|time| !time.is_zero()),
            "expirationtime" => {
                let text =
                    field.text()?.filter(|text| !text.is_empty() && !text.starts_with("0001-"));
                let wrong =
                    |e| format!("ExpirationTime is no time such as 2030-01-31T12:00:00Z: {e}");
                t.expires_zone = text.as_deref().and_then(zone_of);
                let time = text.map(|text| text.parse::<Timestamp>().map_err(wrong)).transpose()?;
                t.expires = time.map(|t| u64::try_from(t.as_millisecond()).unwrap_or(0));
            }
            "rules" if !reader::is_empty(&field.value) => {
                let what = "Rules cannot be specified for this token; put them into a policy";
                return Err(what.into());
            }
            "rules" | "createtime" | "hash" | "createindex" | "modifyindex" | "legacy" => {}
            _ => return w.grants.take(name, field),
        }
        Ok(true)
    })?;
    Ok(w)
}

/// Whether the request creates a local token. An invalid body counts as global, so the primary
/// datacenter reports the error.
pub(super) fn is_for_here(_: &PlanContext<'_>, request: &Manage) -> bool {
    parse(&request.body).is_ok_and(|wanted| wanted.token.is_local)
}

/// Validates the roles and grants that a client wants for a token, and resolves their names to IDs.
fn resolved(cx: &PlanContext<'_>, wanted: TokenRequest) -> Result<Token, Managed> {
    let has = |id: &str| cx.acls.roles().any(|r| r.id == id);
    let roles = resolve("role", wanted.roles, has, |name| role::by_name(cx, name))?;
    let grants = wanted.grants.resolve(cx, "token")?;
    if let Some(s) = grants.services.iter().find(|s| !s.datacenters.is_empty())
        && wanted.token.is_local
    {
        return Err(Managed::failed(format!(
            "Service identity {:?} cannot specify a list of datacenters on a local token",
            s.service_name
        )));
    }
    Ok(Token { roles, grants, ..wanted.token })
}

/// The validated expiration time of a new token, in milliseconds since 1970.
fn end(cx: &PlanContext<'_>, wanted: &TokenRequest) -> Result<Option<u64>, Managed> {
    let lifetime = match (wanted.lifetime, wanted.token.expires) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => {
            let what = "Token Expiration TTL and Expiration Time cannot both be set";
            return Err(Managed::failed(what));
        }
        (Some(lifetime), None) => lifetime,
        (None, Some(end)) if end < cx.now => {
            return Err(Managed::failed("ExpirationTime cannot be before CreateTime"));
        }
        (None, Some(end)) => Duration::from_millis(end - cx.now),
    };
    if let Some(limit) = passed_limit(lifetime) {
        let given = go_duration(lifetime);
        let what = format!("ExpirationTime cannot be {limit} in the future (was {given})");
        return Err(Managed::failed(what));
    }
    Ok(Some(cx.now + u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX / 2)))
}

/// Validates the ID or secret `given` by a client, or returns `new` if the client has given none.
fn chosen(cx: &PlanContext<'_>, what: &str, given: &str, new: String) -> Result<String, Managed> {
    if given.is_empty() {
        return Ok(new);
    }
    let is_used = cx.acls.accessor(given).is_some() || cx.acls.has_token(given);
    let revoked = cx.acls.revoked();
    let problem = match given {
        _ if !is_uuid(given) => format!("{what} is not a valid UUID"),
        _ if is_used => format!("{what} is already in use"),
        _ if revoked.reason(given).is_some() || revoked.by_accessor.contains_key(given) => {
            format!("{what} is that of a host's revoked token; run 'quorate join' on that host")
        }
        _ if given.starts_with(RESERVED) => {
            format!("UUIDs with the prefix {RESERVED:?} are reserved")
        }
        _ => return Ok(given.to_owned()),
    };
    Err(Managed::failed(format!("Invalid Token: {problem}")))
}

pub(super) fn create(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let wanted = parse(&request.body).map_err(decoding("Token"))?;
    if !wanted.token.method.is_empty() {
        return Err(Managed::failed("AuthMethod field is disallowed outside of Login"));
    }
    let accessor = chosen(cx, "AccessorID", &wanted.token.accessor, request.id(0))?;
    let secret = chosen(cx, "SecretID", &wanted.token.secret, request.id(1))?;
    let expires = end(cx, &wanted)?;
    let token = Token { accessor, secret, expires, created: cx.now, ..resolved(cx, wanted)? };
    save(key("token", &token.accessor), &token, None, Then::Show)
}

pub(super) fn change(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    if let Some(accessor) = request.item.strip_suffix("/clone") {
        return copy(cx, request, accessor);
    }
    let wanted = parse(&request.body).map_err(decoding("Token"))?;
    let accessor = &request.item;
    if !wanted.token.accessor.is_empty() && wanted.token.accessor != *accessor {
        return Err(Managed::wrong("Token Accessor ID in URL and payload do not match"));
    }
    let unknown = || Managed::failed(format!("Cannot find token {accessor:?}"));
    let (entry, old) = find(cx, accessor).ok_or_else(unknown)?;
    check_immutable_fields(accessor, &wanted, &old)?;
    let new = resolved(cx, wanted)?;
    if !new.grants.policies.contains(accessor) {
        let advice = "; to add a policy to its token, use -merge-policies";
        check_policy(cx, accessor, None).map_err(|e| Managed::wrong(e.body + advice))?;
    } else if let Some(host) = EnrolledHost::owner_of(cx, accessor) {
        check_token(cx, &host, Some(&new))?;
    }
    let Token { name, description, grants, roles, .. } = new;
    // An update turns a legacy token into a current one, so it loses its type and its embedded
    // rules.
    let token = Token {
        name,
        description,
        grants,
        roles,
        kind: String::new(),
        rules: String::new(),
        ..old
    };
    save(key("token", accessor), &token, Some(entry), Then::Show)
}

/// Refuses an update of the fields that are fixed when a token is created.
fn check_immutable_fields(
    accessor: &str,
    wanted: &TokenRequest,
    old: &Token,
) -> Result<(), Managed> {
    let given = &wanted.token;
    let problem = if !given.secret.is_empty() && given.secret != old.secret {
        "Changing a tokens SecretID is not permitted".to_owned()
    } else if given.is_local != old.is_local {
        format!("cannot toggle local mode of {accessor}")
    } else if !given.method.is_empty() && given.method != old.method {
        format!("Cannot change AuthMethod of {accessor}")
    } else if wanted.lifetime.is_some() || given.expires.is_some_and(|e| Some(e) != old.expires) {
        format!("Cannot change expiration time of {accessor}")
    } else {
        return Ok(());
    };
    Err(Managed::failed(problem))
}

/// Clones a token: the new one has the same permissions, and a new accessor and secret.
fn copy(cx: &PlanContext<'_>, request: &Manage, accessor: &str) -> Planned {
    let wanted = parse(&request.body).map_err(decoding("Token"))?;
    let (_, old) = find(cx, accessor).ok_or_else(Managed::not_found)?;
    if !old.method.is_empty() {
        return Err(Managed::failed("Cannot clone a token created from an auth method"));
    }
    if !old.rules.is_empty() {
        let what = "Cannot clone a legacy ACL with this endpoint; use /v1/acl/clone/SECRET";
        return Err(Managed::failed(what));
    }
    let given = wanted.token.description;
    let description = if given.is_empty() { old.description.clone() } else { given };
    let name = if wanted.token.name.is_empty() { old.name.clone() } else { wanted.token.name };
    let token = Token {
        accessor: request.id(0),
        secret: request.id(1),
        name,
        description,
        created: cx.now,
        kind: String::new(),
        ..old
    };
    save(key("token", &token.accessor), &token, None, Then::Show)
}

/// Deletes a token. The secret of an initial management token is marked as used, because another
/// server may have it in its configuration, and would create the token again when it leads.
pub(super) fn revoke(cx: &PlanContext<'_>, accessor: &str) -> Planned {
    let first = cx.state.own().get(FIRST).map(content::<String>);
    let is_initial =
        |t: &Token| t.description == initial::DESCRIPTION || first.as_deref() == Some(accessor);
    let token = cx.record::<Token>("token", accessor).filter(is_initial);
    let used = token.and_then(|token| initial::record_use(cx.state, &token.secret));
    let owner = EnrolledHost::owner_of(cx, accessor);
    let revocation = owner.into_iter().flat_map(|host| host.revoke(cx, accessor, Reason::Deleted));
    done([delete(key("token", accessor))].into_iter().chain(used).chain(revocation).collect())
}

pub(super) fn remove(cx: &PlanContext<'_>, accessor: &str) -> Planned {
    let problem = match accessor {
        _ if !is_uuid(accessor) => "Accessor ID is missing or an invalid UUID",
        ANONYMOUS => "Delete operation not permitted on the anonymous token",
        _ if accessor == cx.who.accessor() => {
            "Deletion of the request's authorization token is not permitted"
        }
        _ => return revoke(cx, accessor),
    };
    Err(Managed::failed(problem))
}

/// The part of the response to `GET /v1/acl/token/self` that agents need.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct OwnToken {
    /// The accessor ID of the caller's token.
    #[serde(rename = "AccessorID")]
    pub accessor: String,
}
