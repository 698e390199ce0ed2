//! Tests of `?filter=` at the endpoints.

use serde_json::Value;
use store::text::filter::{Field, Kind};

use super::{Method, rig};
use crate::router::{RouteMatch, find};

/// Endpoints whose results can be filtered.
const PATHS: [&str; 8] = [
    "/v1/agent/members",
    "/v1/catalog/nodes",
    "/v1/catalog/node/agent-one",
    "/v1/catalog/service/consul",
    "/v1/health/node/agent-one",
    "/v1/health/service/consul",
    "/v1/health/checks/consul",
    "/v1/health/state/any",
];

#[tokio::test]
async fn filters_select_elements() {
    let rig = rig();
    for (path, filter, found) in [
        ("/v1/catalog/nodes", "Meta.rack==r1", &["agent-two"][..]),
        ("/v1/catalog/nodes", "not+Node+matches+`^agent`", &["down"]),
        ("/v1/catalog/service/consul", "ServicePort==8300", &["agent-one"]),
        ("/v1/catalog/service/consul", "ServicePort!=8300", &[]),
        ("/v1/health/state/any", "Status==critical", &["down"]),
        ("/v1/health/state/critical", "Status==passing", &[]),
        ("/v1/health/state/any", "PeerName==``+and+Node==down", &["down"]),
    ] {
        let list = rig.get(&format!("{path}?filter={filter}")).await;
        assert_eq!(super::names(&list, "Node"), found, "{path} {filter}");
    }
    let members = rig.get("/v1/agent/members?filter=Tags.role==node+and+Status!=3").await;
    assert_eq!(super::names(&members, "Name"), ["agent-two", "down"]);
    let members = rig.ask(Method::GET, "/v1/agent/members?after=1&filter=Status==1").await;
    assert!(members.meta.is_some(), "clients wait for changes after this index");
    // A filter that matches every element leaves the reply unchanged, including the order of the
    // fields.
    for (path, filter) in [
        ("/v1/catalog/node/agent-one", "Service==consul"),
        ("/v1/health/service/consul", "Checks.Status==passing+and+Node.Meta+is+not+empty"),
        ("/v1/catalog/nodes", "Meta+is+not+empty+or+Node==x"),
    ] {
        let all = rig.get(&format!("{path}?pretty")).await;
        assert_eq!(rig.get(&format!("{path}?pretty&filter={filter}")).await, all, "{path}");
    }
    let none = rig.get("/v1/catalog/node/agent-one?filter=Service==web").await;
    assert!(none.starts_with("{\"Node\":{\"ID\"") && none.ends_with("\"Services\":{}}"), "{none}");
    assert_eq!(rig.get("/v1/catalog/node/nobody?filter=Service==web").await, "null");
}

#[tokio::test]
async fn a_wrong_filter_is_an_error_even_if_there_are_no_results() {
    let rig = rig();
    let others = ["/v1/catalog/service/nope", "/v1/catalog/services", "/v1/prometheus/sd"];
    for path in PATHS.into_iter().chain(others) {
        // An invalid filter fails at once, even in a blocking query.
        let (code, text) = rig.code(Method::GET, &format!("{path}?index=20&filter=Nope==1")).await;
        assert_eq!(code, 400, "{path}");
        assert!(text.starts_with("invalid filter: column 1: no field 'Nope'"), "{text}");
    }
    // As in Consul, endpoints that do not support filtering ignore even an invalid `?filter=`.
    assert_eq!(rig.get("/v1/catalog/datacenters?filter=Nope==1").await, r#"["dc1"]"#);
}

/// Asserts that the JSON `element` has all of `fields`, with the right types.
fn check(path: &str, element: &Value, fields: &[Field]) {
    for Field(name, kind) in fields {
        let Some(value) = element.get(name) else {
            // The JSON omits these fields if they are empty.
            let optional =
                ["Kind", "Ports", "TaggedAddresses", "SocketPath", "PeerName", "Partition"];
            let is_optional = optional.contains(&name.trim_start_matches("Service"));
            assert!(is_optional || *name == "ExposedPort", "{path}: no {name} in {element}");
            continue;
        };
        let fits = match kind {
            Kind::Text => value.is_string(),
            Kind::Number => value.is_number(),
            Kind::Bool => value.is_boolean(),
            Kind::Texts | Kind::List(_) => value.is_array(),
            Kind::Map | Kind::Lists | Kind::MapOf(_) | Kind::Object(_) => value.is_object(),
        };
        assert!(fits, "{path}: {name} is {value}");
        match kind {
            // No service in the fixture is a proxy, so these objects lack their fields.
            Kind::Object(_) if name.ends_with("Proxy") || name.ends_with("Connect") => {}
            Kind::Object(inner) => check(path, value, inner),
            Kind::List(inner) => check(path, &value[0], inner),
            _ => {}
        }
    }
}

#[tokio::test]
async fn the_fields_are_those_of_the_replies() {
    let rig = rig();
    for path in PATHS.into_iter().filter(|p| *p != "/v1/health/checks/consul") {
        let RouteMatch::Found(resource, _) = find(path) else { panic!("{path}") };
        let at = resource.route(&Method::GET).and_then(|r| r.filterable).expect(path);
        let all: Value = serde_json::from_str(&rig.get(path).await).unwrap();
        let elements = all.pointer(at.place.expect(path)).expect(path);
        let first = elements.get(0).or_else(|| elements.as_object()?.values().next());
        check(path, first.expect(path), at.fields);
    }
}
