//! The table of requests that only the leader can answer. Agents offer them over HTTP, and pass
//! them on as [`Manage`].

use quorate_core::NodeId;
use serde_json::json;

use super::{
    acme, address, agent_ca, autopilot, binding, ca, config, host, intention, invitation,
    legacy_acl, limits, login, method, migration, names, pair, policy, primary, query,
    request::{Manage, Managed, Plan, PlanContext, Planned, Then, delete, done},
    role, suggest, template, token,
};
use crate::{
    access::{
        Access::{self, Read, Write},
        Denied, Whole,
    },
    state::{
        migration::{IN_CONSUL, is_copied},
        own::key,
    },
};
use Right::{Acl, Operator, Public, Token};

/// What a caller needs. The leader checks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Nothing: any token will do, even one that does not exist, such as an old one in the
    /// environment.
    Public,
    /// A token that exists, or none. The handler knows what it has to allow.
    Token,
    /// Tokens, policies and roles.
    Acl(Access),
    /// The servers of the cluster.
    Operator(Access),
}

/// An entry of the table.
#[derive(Debug)]
pub struct Route {
    /// The method, such as `GET`.
    pub method: &'static str,
    /// The path, with the name of its variable part, such as `/v1/acl/role/{*id}`.
    pub pattern: &'static str,
    /// What the caller needs.
    pub right: Right,
    plan: fn(&PlanContext<'_>, &Manage) -> Planned,
    /// What the request does. Empty: only agents send it, clients cannot.
    pub about: &'static str,
}

impl Route {
    /// The path of a [`Manage`].
    pub fn path(&self) -> String {
        let Some((head, rest)) = self.pattern.split_once('{') else { return self.pattern.into() };
        let (_, tail) = rest.split_once('}').unwrap_or_default();
        format!("{head}{{}}{tail}")
    }

    fn is_for(&self, request: &Manage) -> bool {
        self.method == request.method && self.path() == request.path
    }

    /// What to do about a request, if the caller has the right for it.
    fn plan(&self, cx: &PlanContext<'_>, request: &Manage) -> Planned {
        if let Some(path) = request.path.strip_prefix("/v1/acl/") {
            if !cx.acls.is_on() {
                return Err(Managed { status: 401, body: "ACL support disabled".into() });
            }
            let is_asked = primary::is_asked(cx, request, path);
            if let Some(primary) = cx.primary.filter(|_| is_asked) {
                return Ok(Plan::Pass(primary.to_owned()));
            }
        }
        let primary = cx.primary.filter(|_| primary::is_asked_for_rules(cx, request));
        if let Some(primary) = primary {
            return Ok(Plan::Pass(primary.to_owned()));
        }
        let allowed = match self.right {
            Public | Token => Ok(()),
            Acl(access) => cx.who.check_whole(Whole::Acl, access),
            Operator(access) => cx.who.check_whole(Whole::Operator, access),
        };
        allowed.map_err(|e: Denied| Managed::denied(e.to_string()))?;
        let is_change = !self.about.is_empty() && !request.is_read();
        if is_change && is_copied(self.pattern) && cx.state.is_migrating() {
            return Err(Managed::failed(IN_CONSUL));
        }
        limits::check(cx, request, names::reclaim(cx, (self.plan)(cx, request)?))
    }
}

macro_rules! routes {
    ($($method:ident $pattern:literal $right:expr => $plan:expr, $about:literal;)+) => {
        /// All requests that only the leader can answer.
        pub static ROUTES: &[Route] = &[$(Route {
            method: stringify!($method),
            pattern: $pattern,
            right: $right,
            plan: $plan,
            about: $about,
        },)+];
    };
}

routes! {
    GET "/v1/query" Token => |a, _| query::list(a), "all prepared queries";
    POST "/v1/query" Token => |a, r| query::write(a, r, ""), "store a prepared query";
    GET "/v1/query/{id}" Token => |a, r| query::read(a, &r.item), "one prepared query";
    PUT "/v1/query/{id}" Token => |a, r| query::write(a, r, &r.item), "change a prepared query";
    DELETE "/v1/query/{id}" Token => |a, r| query::remove(a, &r.item), "delete a prepared query";
    GET "/v1/query/{id}/explain" Token => |a, r| query::explain(a, &r.item),
        "what a prepared query asks for, with the texts of its template filled in";
    PUT "/v1/config" Token => config::write,
        "write a config entry, such as all intentions for a service; `?cas=`";
    GET "/v1/config/{*kind}" Token => |a, r| config::read(a, &r.item),
        "the config entries of a kind, or the one with a kind and a name";
    DELETE "/v1/config/{*kind}" Token => config::remove,
        "delete a config entry; `?cas=`";
    GET "/v1/connect/ca/configuration" Operator(Read) => |a, _| ca::read(a),
        "how certificates for services are signed";
    PUT "/v1/connect/ca/configuration" Operator(Write) => ca::write, "change it";
    POST "/v1/connect/ca/sign/{*service}" Token => ca::sign, "";
    POST "/v1/connect/ca/sign" Token => ca::sign, "";
    POST "/v1/connect/address/{*service}" Public => address::give, "";
    POST "/v1/connect/replicate" Acl(Write) => primary::compare_connections,
        "what the copy of another datacenter lacks: rules and authorities for connections";
    POST "/v1/connect/follow" Token => primary::follow_connections, "";
    POST "/v1/acme/sign" Token => ca::sign_names, "";
    PUT "/v1/acme/account/{id}" Token => acme::account, "";
    PUT "/v1/acme/revocation/{serial}" Token => acme::revoke, "";
    POST "/v1/connect/intentions" Token => intention::create,
        "say whether a service may connect to another one";
    PUT "/v1/connect/intentions/{id}" Token => intention::change, "change such a rule";
    DELETE "/v1/connect/intentions/{id}" Token => |a, r| intention::remove(a, &r.item),
        "delete it";
    PUT "/v1/connect/intentions/exact" Token => intention::write_exact,
        "create or change the rule for `?source=` and `?destination=`";
    DELETE "/v1/connect/intentions/exact" Token => intention::remove_exact, "delete it";
    GET "/v1/operator/autopilot/configuration" Operator(Read) => |a, _| autopilot::read(a.state),
        "how these servers replace each other";
    PUT "/v1/operator/autopilot/configuration" Operator(Write) =>
        |a, r| autopilot::write(a.state, r),
        "change it; `?cas=`";
    PUT "/v1/snapshot/agent-cas" Acl(Write) => agent_ca::restore, "";
    POST "/v1/operator/raft/transfer-leader" Operator(Write) => transfer, "";
    PUT "/v1/acl/bootstrap" Public => token::first,
        "create the first token, which may do everything";
    GET "/v1/acl/replication" Public => |a, _| primary::status(a),
        "whether tokens come from another datacenter";
    POST "/v1/acl/replicate" Acl(Write) => primary::compare,
        "what the copy of another datacenter lacks";
    POST "/v1/acl/used" Token => primary::compare_used,
        "the same for the tokens that somebody has used there";
    GET "/v1/acl/tokens" Acl(Read) => token::list, "all tokens; `?policy=`, `?role=`";
    GET "/v1/acl/token/self" Token => |a, _| token::own(a), "the token of the request";
    GET "/v1/acl/token/{*accessor}" Acl(Read) => |a, r| token::read(a, &r.item), "one token";
    PUT "/v1/acl/token" Acl(Write) => token::create, "create a token";
    PUT "/v1/acl/token/{*accessor}" Acl(Write) => token::change,
        "change a token; with `/clone` at the end, create another one like it";
    DELETE "/v1/acl/token/{*accessor}" Acl(Write) => |a, r| token::remove(a, &r.item),
        "delete a token";
    GET "/v1/acl/policies" Acl(Read) => |a, _| policy::list(a), "all policies";
    GET "/v1/acl/policy/name/{*name}" Acl(Read) => |a, r| policy::read_by_name(a, &r.item),
        "the policy with a name";
    GET "/v1/acl/policy/{*id}" Acl(Read) => |a, r| policy::read(a, &r.item), "one policy";
    PUT "/v1/acl/policy" Acl(Write) => |a, r| policy::write(a, r, true), "create a policy";
    PUT "/v1/acl/policy/{*id}" Acl(Write) => |a, r| policy::write(a, r, false), "change a policy";
    DELETE "/v1/acl/policy/{*id}" Acl(Write) => |a, r| policy::delete(a, &r.item),
        "delete a policy";
    GET "/v1/acl/templated-policies" Acl(Read) => |_, _| template::list(), "all templated policies";
    GET "/v1/acl/templated-policy/name/{*name}" Acl(Read) => |_, r| template::read(&r.item),
        "one templated policy";
    POST "/v1/acl/templated-policy/preview/{*name}" Acl(Read) => |_, r| template::preview(r),
        "its rules for a variable: `{\"Name\": ...}`";
    GET "/v1/acl/roles" Acl(Read) => role::list, "all roles; `?policy=`";
    GET "/v1/acl/role/name/{*name}" Acl(Read) => |a, r| role::read_by_name(a, &r.item),
        "the role with a name";
    GET "/v1/acl/role/{*id}" Acl(Read) => |a, r| role::read(a, &r.item), "one role";
    PUT "/v1/acl/role" Acl(Write) => role::write, "create a role";
    PUT "/v1/acl/role/{*id}" Acl(Write) => role::write, "change a role";
    DELETE "/v1/acl/role/{*id}" Acl(Write) => |a, r| names::remove(a, "role", &r.item),
        "delete a role";
    GET "/v1/acl/suggestions" Acl(Read) => |a, _| suggest::list(a),
        "policies that allow what programs do without a rule";
    GET "/v1/acl/auth-methods" Acl(Read) => |a, _| method::list(a), "all login methods";
    GET "/v1/acl/auth-method/{*name}" Acl(Read) => |a, r| method::read(a, &r.item),
        "one login method";
    PUT "/v1/acl/auth-method" Acl(Write) => method::write,
        "let programs log in with the tokens of another system";
    PUT "/v1/acl/auth-method/{*name}" Acl(Write) => method::write, "change a login method";
    DELETE "/v1/acl/auth-method/{*name}" Acl(Write) => |a, r| method::remove(a, &r.item),
        "delete a login method, with its binding rules and tokens";
    GET "/v1/acl/binding-rules" Acl(Read) => binding::list, "all binding rules; `?authmethod=`";
    GET "/v1/acl/binding-rule/{*id}" Acl(Read) => |a, r| binding::read(a, &r.item),
        "one binding rule";
    PUT "/v1/acl/binding-rule" Acl(Write) => binding::write,
        "say what those may do who log in with a method";
    PUT "/v1/acl/binding-rule/{*id}" Acl(Write) => binding::write, "change a binding rule";
    DELETE "/v1/acl/binding-rule/{*id}" Acl(Write) =>
        |_, r| done(vec![delete(key("binding", &r.item))]),
        "delete a binding rule";
    POST "/v1/acl/login" Public => login::login,
        "get a token for one of another system: `{\"AuthMethod\": ..., \"BearerToken\": ...}`";
    POST "/v1/acl/logout" Token => |a, _| login::logout(a), "delete the token of the request";
    POST "/v1/acl/rules/translate" Acl(Read) =>
        |_, r| legacy_acl::translated(&String::from_utf8_lossy(&r.body)),
        "rewrite rules of Consul before version 1.4";
    GET "/v1/acl/rules/translate/{*accessor}" Acl(Read) =>
        |a, r| legacy_acl::translated_token(a, &r.item),
        "the same for a token";
    PUT "/v1/acl/create" Acl(Write) => |a, r| legacy_acl::write(a, r, true),
        "create a token like those before version 1.4";
    PUT "/v1/acl/update" Acl(Write) => |a, r| legacy_acl::write(a, r, false), "change one";
    PUT "/v1/acl/clone/{*ACL}" Acl(Write) => legacy_acl::copy, "create another one like it";
    PUT "/v1/acl/destroy/{*ACL}" Acl(Write) => |a, r| legacy_acl::remove(a, &r.item),
        "delete a token by its secret";
    GET "/v1/acl/info/{*ACL}" Token => |a, r| legacy_acl::read(a, &r.item),
        "such a token, by its secret";
    GET "/v1/acl/list" Acl(Write) => |a, _| legacy_acl::list(a),
        "all such tokens, with their secrets";
    GET "/v1/quorate/invitations" Acl(Read) => |a, _| invitation::list(a), "all invitations";
    PUT "/v1/quorate/invitation/{hash}" Acl(Write) => invitation::create, "";
    DELETE "/v1/quorate/invitation/{id}" Acl(Write) => |a, r| invitation::revoke(a, &r.item),
        "revoke an invitation";
    PUT "/v1/quorate/host" Token => host::enroll, "";
    DELETE "/v1/quorate/host/{node}" Operator(Write) => |a, r| host::remove(a, &r.item), "";
    GET "/v1/quorate/migration" Acl(Write) => |a, _| migration::status(a),
        "the state of a live migration from Consul";
    PUT "/v1/quorate/migration/start" Acl(Write) => |a, _| migration::start(a), "start it";
    PUT "/v1/quorate/migration/finish" Acl(Write) => migration::finish,
        "begin the handover; `?timeout=`, `?force=true`";
    PUT "/v1/quorate/migration/token" Public => migration::replace_token, "";
    PUT "/v1/quorate/migration/host/{node}" Token => migration::host, "";
    DELETE "/v1/quorate/migration/host/{node}" Token => migration::host, "";
    GET "/v1/quorate/migration/progress/{node}" Public => migration::progress, "";
    PUT "/v1/quorate/migration/lost/{node}" Public => migration::lose_host, "";
    PUT "/v1/quorate/migration/delay" Public => |a, _| migration::delay(a), "";
    PUT "/v1/quorate/migration/copy" Public => |a, _| migration::want_copy(a), "";
    PUT "/v1/quorate/pairs" Token => pair::add, "";
    PUT "/v1/acl/seen" Token => suggest::add, "";
    POST "/v1/acl/follow" Token => primary::follow, "";
}

/// What to do about a request.
pub(crate) fn plan(cx: &PlanContext<'_>, request: &Manage) -> Plan {
    let planned = match ROUTES.iter().find(|route| route.is_for(request)) {
        Some(route) => route.plan(cx, request),
        None => Err(unknown(request)),
    };
    planned.unwrap_or_else(Plan::Answer)
}

/// Another server is to lead.
fn transfer(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let Some(id) = request.parameter("id") else { return Ok(Plan::HandOver(None)) };
    let wanted = id.parse::<NodeId>().ok();
    let server = cx.state.servers().iter().find(|(_, s)| Some(s.node) == wanted);
    match server {
        Some((_, server)) if server.is_voter => Ok(Plan::HandOver(wanted)),
        Some(_) => Err(Managed::failed(format!("the server {id} does not vote yet"))),
        None => Err(Managed::failed(format!(
            "no server has the ID {id:?}; see 'operator raft list-peers'"
        ))),
    }
}

/// The answer after [`Plan::HandOver`]. `is_begun`: whether a server takes over.
pub(crate) fn handed_over(is_begun: bool) -> Managed {
    match is_begun {
        true => Managed::json(&json!({ "Success": true })),
        false => Managed::failed(
            "no other server can lead now; see 'operator raft list-peers' and 'members'",
        ),
    }
}

/// A newer version has asked for something.
fn unknown(request: &Manage) -> Managed {
    let (method, path) = (&request.method, &request.path);
    Managed { status: 501, body: format!("the leader does not know {method} {path}; upgrade it") }
}

/// The answer after a write.
pub(crate) fn finish(cx: &PlanContext<'_>, then: &Then) -> Managed {
    let key = match then {
        Then::Answer(managed) => return managed.clone(),
        Then::Show(key) | Then::ShowOwn(key) | Then::ShowFirst(key) => key,
    };
    // Somebody may have deleted it at once.
    let Some(entry) = cx.state.own().get(key) else { return Managed::not_found() };
    match key.split('/').nth(1) {
        Some("token") => token::show(cx, entry, then),
        Some("role") => Managed::json(&role::json(cx, entry)),
        Some("method") => Managed::json(&method::json(entry, true)),
        Some("binding") => Managed::json(&binding::json(entry)),
        _ => Managed::json(&policy::json(entry, true)),
    }
}
