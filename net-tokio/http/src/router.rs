//! Finds the route of a path.

use std::{borrow::Cow, collections::BTreeMap, sync::LazyLock};

use hyper::{Method, Uri};

use crate::{
    forward,
    path::without_empty_parts,
    query::{Query, percent_decode},
    routes::{Flag, ROUTES, Route, Scope},
};

/// Paths of Consul that quorate does not support. They return 501, because clients of Consul
/// interpret 404 as an empty result.
const NOT_SUPPORTED: &[&str] = &[
    "/v1/acl",
    "/v1/agent/connect",
    "/v1/agent/metrics/stream",
    "/v1/catalog/connect",
    "/v1/catalog/gateway-services",
    "/v1/connect",
    "/v1/discovery-chain",
    "/v1/exported-services",
    "/v1/health/connect",
    "/v1/health/ingress",
    "/v1/imported-services",
    "/v1/internal",
    "/v1/operator/autopilot",
    "/v1/operator/usage",
    "/v1/operator/utilization",
    "/v1/peering",
    "/v1/peerings",
];

/// The routes of a path, with the value of its `Allow` header.
#[derive(Debug)]
pub(crate) struct Resource {
    routes: Vec<&'static Route>,
    pub(crate) allow: &'static str,
}

impl Resource {
    /// Finds the route for a method.
    pub(crate) fn route(&self, method: &Method) -> Option<&'static Route> {
        self.routes.iter().find(|r| r.method == *method).copied()
    }
}

/// The result of looking up a path.
#[derive(Debug)]
pub(crate) enum RouteMatch<'p> {
    /// The routes of the path, and its parameter (such as a KV key), still percent-encoded.
    Found(&'static Resource, &'p str),
    /// The path lacks its parameter, such as a service ID. The value names that parameter for the
    /// error.
    Incomplete(&'static str),
    /// The path exists only with a trailing slash, so the client is redirected.
    Moved,
    /// The path exists in Consul, but not in quorate.
    NotSupported,
    /// The path does not exist.
    Unknown,
}

static ROUTER: LazyLock<matchit::Router<Resource>> = LazyLock::new(build);

fn build() -> matchit::Router<Resource> {
    let mut by_pattern: BTreeMap<&'static str, Vec<&'static Route>> = BTreeMap::new();
    for route in &*ROUTES {
        by_pattern.entry(route.pattern).or_default().push(route);
    }
    let mut router = matchit::Router::new();
    for (pattern, routes) in by_pattern {
        let methods = Vec::from_iter(routes.iter().map(|route| route.method.as_str()));
        let allow = format!("OPTIONS,{}", methods.join(","));
        // Leak the `Allow` value so that replies can hold it as `&'static str`. The router is built
        // only once.
        let resource = Resource { routes, allow: allow.leak() };
        if let Err(e) = router.insert(pattern, resource) {
            unreachable!("conflicting patterns in the route table: {e}");
        }
    }
    router
}

/// The fixed prefix of the wildcard route that matches `path`, such as `/v1/kv/`. `path` must have
/// no double slashes.
fn head(path: &str) -> Option<&'static str> {
    let is_fixed = |r: &Route| r.pattern == path && !path.ends_with('/');
    let heads = ROUTES.iter().filter_map(|r| Some(r.pattern.split_once("{*")?.0));
    let found = heads.filter(|head| path.starts_with(head)).max_by_key(|head| head.len());
    let found = found?;
    if ROUTES.iter().any(is_fixed) { None } else { Some(found) }
}

/// Finds the resource of a path.
pub(crate) fn find(path: &str) -> RouteMatch<'_> {
    // Look for a missing parameter before routing, or `service/deregister/` would match a service
    // with the ID `deregister/`.
    if let Some(name) = path.strip_suffix('/').and_then(missing)
        && !ROUTES.iter().any(|r| r.pattern == path)
    {
        return RouteMatch::Incomplete(name);
    }
    let router = &*ROUTER;
    if let Ok(found) = router.at(path) {
        let param = found.params.iter().next().map_or("", |(_, v)| v);
        return RouteMatch::Found(found.value, param);
    }
    if ROUTES.iter().any(|r| r.pattern.strip_suffix('/') == Some(path)) {
        return RouteMatch::Moved;
    }
    let is_below = |known: &&str| {
        path.strip_prefix(known).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    if NOT_SUPPORTED.iter().any(is_below) { RouteMatch::NotSupported } else { RouteMatch::Unknown }
}

/// Finds the route that handles this method and path.
pub(crate) fn route_of(method: &Method, path: &str) -> Option<&'static Route> {
    let RouteMatch::Found(resource, _) = find(&plain(path)) else { return None };
    resource.route(method)
}

/// Whether another agent may forward this request here. An unknown API path is allowed, so that it
/// gets the router's usual error.
pub(crate) fn may_be_passed(method: &Method, path: &str) -> bool {
    let is_private = |route: &Route| matches!(route.scope, Scope::Host | Scope::Proxy);
    path.starts_with("/v1/") && !route_of(method, path).is_some_and(is_private)
}

/// Whether the route of a request has [`Flag::ForClients`].
pub(crate) fn is_for_clients(method: &Method, path: &str) -> bool {
    route_of(method, path).is_some_and(|route| route.has(Flag::ForClients))
}

/// The datacenter to which a request must be forwarded, or `None` if the local datacenter (`own`)
/// answers it.
pub(crate) fn datacenter(own: &str, route: &Route, query: &Query, body: &[u8]) -> Option<String> {
    let given = match route.scope {
        Scope::Host | Scope::Proxy | Scope::Global => None,
        Scope::Dc => query.get("dc").or_else(|| query.get("datacenter")).map(str::to_owned),
        Scope::DcInBody => forward::in_body(body),
    };
    given.filter(|name| !name.is_empty() && !name.eq_ignore_ascii_case(own))
}

/// The name of the path parameter that has to follow `head` and a slash, for an error message.
fn missing(head: &str) -> Option<&'static str> {
    let name = ROUTES.iter().find_map(|r| {
        let name = r.pattern.strip_prefix(head)?.strip_prefix("/{")?.strip_suffix('}')?;
        Some(name.trim_start_matches('*'))
    });
    name.map(|name| match name {
        "node" => "node name",
        "service" => "service name",
        "state" => "check state",
        "id" => "ID",
        other => other,
    })
}

/// Collapses double slashes in the fixed part of a path, such as `/v1/kv/`. Clients send them if
/// their configured agent address ends with a slash. A KV key or other name after the fixed part
/// stays unchanged.
pub(crate) fn plain(path: &str) -> Cow<'_, str> {
    if !path.contains("//") {
        return Cow::Borrowed(path);
    }
    let short = without_empty_parts(path);
    let Some(head) = head(&short) else { return short };
    let mut before = b' ';
    let mut kept = path.bytes().enumerate().filter(|(_, b)| {
        let is_kept = (*b, before) != (b'/', b'/');
        before = *b;
        is_kept
    });
    let end = kept.nth(head.len() - 1).map_or(path.len(), |(at, _)| at + 1);
    Cow::Owned(head.to_owned() + &path[end..])
}

/// Returns `uri` with the double slashes in the fixed part of its path collapsed by [`plain`].
pub(crate) fn plain_uri(uri: &Uri) -> Uri {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    // Parsing cannot fail, because removing slashes keeps a URI valid.
    format!("{}{query}", plain(uri.path())).parse().unwrap_or_else(|_| uri.clone())
}

/// A path with its parameters for the log, without secrets.
pub(crate) fn without_secrets(uri: &Uri) -> String {
    let path = plain(uri.path());
    // Hide the end of ACL paths, because old clients send `acl/info/SECRET`.
    let path = match path.match_indices('/').nth(3) {
        Some((at, _)) if path.starts_with("/v1/acl/") => format!("{}...", &path[..=at]),
        _ => path.to_string(),
    };
    // The query of the web UI can have the authorization code of an OIDC login.
    if path.starts_with("/ui/oidc/") {
        return path;
    }
    let shown = |pair| {
        let name = str::split(pair, '=').next().unwrap_or_default();
        let is_secret = percent_decode(name).is_none_or(|name| name == "token");
        if is_secret { "token=..." } else { pair }
    };
    let Some(query) = uri.query() else { return path };
    format!("{path}?{}", query.split('&').map(shown).collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path::escaped;

    #[test]
    fn nobody_controls_an_agent_through_another_one() {
        for (path, may) in [
            ("/v1/kv/a//b", true),
            ("/v1/catalog/datacenters", true),
            ("/v1/agent/leave", false),
            ("//v1/agent/leave", false),
            ("/v1//agent/leave", false),
            ("/ui/", false),
        ] {
            assert_eq!(may_be_passed(&Method::PUT, path), may, "{path}");
        }
    }

    #[test]
    fn a_request_names_its_datacenter() {
        for (path, query, body, want) in [
            ("/v1/catalog/nodes", "dc=dc2", "", Some("dc2")),
            ("/v1/catalog/nodes", "dc=DC1", "", None),
            ("/v1/catalog/nodes", "dc=", "", None),
            ("/v1/agent/members", "dc=dc2", "", None),
            ("/v1/catalog/datacenters", "dc=dc2", "", None),
            ("/", "dc=dc2", "", None),
            ("/v1/catalog/register", "dc=dc2", "{}", None),
            ("/v1/catalog/register", "", r#"{"datacenter": "dc2"}"#, Some("dc2")),
        ] {
            let query = Query::parse(query).unwrap();
            let route = ROUTES.iter().find(|route| route.pattern == path).unwrap();
            let found = datacenter("dc1", route, &query, body.as_bytes());
            assert_eq!(found.as_deref(), want, "{path}");
        }
    }

    #[test]
    fn only_get_and_head_are_reads() {
        use store::manage::ops::Effect::{Changes, Deletes, Updates};
        for route in &*ROUTES {
            let is_read = [Method::GET, Method::HEAD].contains(&route.method);
            assert_ne!(is_read, matches!(route.effect, Changes | Updates | Deletes), "{route:?}");
        }
    }

    #[test]
    fn names_are_taken_as_they_are() {
        for (path, want, sent) in [
            ("/v1/kv/a/b", "/v1/kv/a/b", "/v1/kv/a/b"),
            ("/v1/kv/a//b", "/v1/kv/a//b", "/v1/kv/a/%2Fb"),
            ("/v1/kv//a///b/", "/v1/kv//a///b/", "/v1/kv/%2Fa/%2F/b/"),
            ("//v1//kv/a//", "/v1/kv/a//", "/v1/kv/a/%2F"),
            ("/v1/kv//", "/v1/kv//", "/v1/kv/%2F"),
            ("/v1/kv/ä//b", "/v1/kv/ä//b", "/v1/kv/ä/%2Fb"),
            ("/v1/kv/a/../b/.", "/v1/kv/a/../b/.", "/v1/kv/a/../b/."),
            ("//v1/agent//leave", "/v1/agent/leave", "/v1/agent/leave"),
            ("/v1/agent/service//register", "/v1/agent/service/register", ""),
            ("//v1/agent/service/deregister//web", "/v1/agent/service/deregister//web", ""),
            ("//", "/", "/"),
        ] {
            assert_eq!(plain(path), want, "{path}");
            let uri = |path: &str| format!("{}?a=//", path.replace('ä', "%C3%A4"));
            assert_eq!(plain_uri(&uri(path).parse().unwrap()).to_string(), uri(want));
            if !sent.is_empty() {
                assert_eq!(escaped(want), sent, "{path}");
            }
        }
    }

    #[test]
    fn the_log_has_no_secrets() {
        for (uri, want) in [
            ("/v1/kv/a?raw&token=b&dc=c", "/v1/kv/a?raw&token=...&dc=c"),
            ("/v1/agent/self?%74oken=b", "/v1/agent/self?token=..."),
            ("/v1//acl/info/secret", "/v1/acl/info/..."),
            ("/v1/acl/tokens", "/v1/acl/tokens"),
        ] {
            assert_eq!(without_secrets(&uri.parse().unwrap()), want);
        }
    }
}
