//! Logging in and out.

use std::collections::BTreeMap;

use serde_json::json;

use super::{
    binding::{self, BindType},
    grants::add,
    policy,
    request::{
        Manage, Managed, PlanContext, Planned, Then, ask_provider, decoding, delete, done, save,
    },
    role,
};
use crate::{
    access::records::{Grants, NodeIdentity, ServiceIdentity, Token},
    limits::{MAX_DESCRIPTION_BYTES, check_length},
    login::{Identity, Method},
    state::own::key,
    text::reader::{self, from_object},
};

/// The body of a login request.
#[derive(Default)]
struct LoginRequest {
    method: String,
    bearer: String,
    meta: BTreeMap<String, String>,
}

from_object!(LoginRequest { "authmethod" => method, "bearertoken" => bearer, "meta" => meta });

/// The grants and role IDs that the binding rules of an auth method give to a login. Fails if there
/// are none.
fn bound_grants(
    cx: &PlanContext<'_>,
    method: &Method,
    identity: &Identity,
) -> Result<(Grants, Vec<String>), Managed> {
    let mut grants = Grants::default();
    let mut roles = Vec::new();
    let mut missing = Vec::new();
    for rule in binding::of(cx, &method.name) {
        match rule.bind(method, identity).map_err(|e| Managed::failed(e.to_string()))? {
            None => {}
            Some((BindType::Service, name)) => {
                let service = ServiceIdentity { service_name: name, datacenters: Vec::new() };
                add(&mut grants.services, service);
            }
            Some((BindType::Node, name)) => {
                let datacenter = cx.acls.datacenter().to_owned();
                add(&mut grants.nodes, NodeIdentity { node_name: name, datacenter });
            }
            Some((BindType::TemplatedPolicy, name)) => {
                let policy = rule.template(name, method, identity);
                add(&mut grants.templates, policy.map_err(|e| Managed::failed(e.to_string()))?);
            }
            // A binding rule may name a role or policy that does not exist yet. That alone does not
            // fail the login.
            Some((BindType::Role, name)) => match role::by_name(cx, &name) {
                Some(id) => add(&mut roles, id),
                None => missing.push(format!("role {name:?}")),
            },
            Some((BindType::Policy, name)) => match policy::by_name(cx, &name) {
                Some(id) => add(&mut grants.policies, id),
                None => missing.push(format!("policy {name:?}")),
            },
        }
    }
    if grants != Grants::default() || !roles.is_empty() {
        return Ok((grants, roles));
    }
    let why = match missing.as_slice() {
        [] => format!(
            "no binding rule of the auth method {:?} gives something to the owner of this token{}",
            method.name,
            advice(method, identity)
        ),
        _ => format!("the binding rules give what does not exist: {}", missing.join(", ")),
    };
    Err(Managed::denied(format!("Permission denied: {why}")))
}

/// The likeliest reason why no binding rule matches a login, as the end of an error message.
fn advice(method: &Method, identity: &Identity) -> String {
    let unverified: Vec<_> = identity.unverified().collect();
    if !unverified.is_empty() {
        let names = unverified.join(" and ");
        return format!("; the provider marks {names} as unverified, so verify it there");
    }
    if method.kind != "oidc" {
        return String::new();
    }
    "; if the provider sends too few claims, add to OIDCScopes; VerboseOIDCLogging shows the \
     claims in the leader's log"
        .to_owned()
}

/// Exchanges a bearer token of another system, such as a JWT, for a new ACL token.
pub(super) fn login(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let wanted: LoginRequest = reader::parse(&request.body).map_err(decoding("Login"))?;
    let method = method(cx, &wanted.method)?;
    // An ID token alone does not show that its bearer is the one who has logged in.
    if method.kind == "oidc" {
        return Err(Managed::wrong(format!(
            "the auth method {:?} has the type oidc, and takes no bearer token; log in without one",
            method.name
        )));
    }
    let bearer = wanted.bearer.trim();
    if bearer.is_empty() {
        return Err(Managed::failed("missing jwt"));
    }
    let Some(identity) = request.identity(&method) else {
        return ask_provider(method, Some(bearer.into()));
    };
    let description = with_meta("token created via login".to_owned(), &wanted.meta)?;
    issue(cx, request, method, identity, description)
}

/// The auth method that a login names.
pub(super) fn method(cx: &PlanContext<'_>, name: &str) -> Result<Method, Managed> {
    cx.record("method", name)
        .ok_or_else(|| Managed::denied(format!("ACL not found: there is no auth method {name:?}")))
}

/// Adds the `Meta` of a login to the description of its token.
pub(super) fn with_meta(
    mut description: String,
    meta: &BTreeMap<String, String>,
) -> Result<String, Managed> {
    if !meta.is_empty() {
        description += &format!(": {}", json!(meta));
        check_length("the token's description with Meta", &description, MAX_DESCRIPTION_BYTES)
            .map_err(Managed::wrong)?;
    }
    Ok(description)
}

/// Creates the token that the binding rules give to a verified identity.
pub(super) fn issue(
    cx: &PlanContext<'_>,
    request: &Manage,
    method: Method,
    identity: &Identity,
    description: String,
) -> Planned {
    let (grants, roles) = bound_grants(cx, &method, identity)?;
    let token = Token {
        name: method.token_name(identity).map_err(|e| Managed::failed(e.to_string()))?,
        accessor: request.id(0),
        secret: request.id(1),
        description,
        grants,
        roles,
        // In a secondary datacenter the token is always local, because the primary datacenter does
        // not know this auth method.
        is_local: method.locality != "global" || cx.primary.is_some(),
        created: cx.now,
        expires: (method.lifetime > 0).then(|| cx.now + method.lifetime),
        method: method.name,
        ..Token::default()
    };
    save(key("token", &token.accessor), &token, None, Then::ShowOwn)
}

/// Deletes the token of the request, if it comes from a login.
pub(super) fn logout(cx: &PlanContext<'_>) -> Planned {
    if cx.secret.is_empty() {
        return Err(Managed::not_found());
    }
    let accessor = cx.who.accessor();
    let token = cx.record::<Token>("token", accessor).ok_or_else(Managed::not_found)?;
    if token.method.is_empty() {
        return Err(Managed::denied(
            "Permission denied: this token was not created by a login, so 'acl token delete' has \
             to delete it",
        ));
    }
    done(vec![delete(key("token", accessor))])
}
