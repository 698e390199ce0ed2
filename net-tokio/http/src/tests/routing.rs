//! Tests of paths and methods.

use super::*;

#[tokio::test]
async fn routing() {
    let rig = rig();
    for path in ["/v1/agent", "/v1/agent/members/", "/v1/namespaces"] {
        let text = "Invalid URL path: not a recognized HTTP API endpoint";
        assert_eq!(rig.code(Method::GET, path).await, (404, text.into()), "{path}");
    }
    for path in ["/nope", "/v1"] {
        assert_eq!(rig.code(Method::GET, path).await, (404, String::new()), "{path}");
    }
    for path in ["/v1/acl/create", "/v1/acl/policy", "/v1/agent/token/default"] {
        let disabled = (401, "ACL support disabled".to_owned());
        assert_eq!(rig.code(Method::PUT, path).await, disabled, "{path}");
    }
    for path in ["/v1/agent/connect/proxy/web", "/v1/discovery-chain/x", "/v1/internal/x"] {
        let (code, text) = rig.code(Method::PUT, path).await;
        let start = format!("'{path}' exists in Consul, but not in ");
        assert!(code == 501 && text.starts_with(&start), "{path}: {code} {text}");
    }
    assert_eq!(rig.code(Method::GET, "/v1/kvs").await.0, 404);
    let missing = rig.code(Method::GET, "/v1/catalog/node/").await;
    assert_eq!(missing, (400, "Missing node name at the end of the path".to_owned()));
    for (method, path, allow) in [
        (Method::POST, "/v1/agent/members", "OPTIONS,GET"),
        (Method::HEAD, "/v1/catalog/nodes", "OPTIONS,GET"),
        (Method::GET, "/v1/agent/leave", "OPTIONS,PUT"),
        (Method::DELETE, "/v1/agent/join/a", "OPTIONS,PUT"),
    ] {
        let reply = rig.ask(method.clone(), path).await;
        assert_eq!((reply.status.as_u16(), reply.allow), (405, Some(allow)), "{path}");
        assert_eq!(reply.body, format!("method {method} not allowed"));
        let reply = rig.ask(Method::OPTIONS, path).await;
        assert_eq!((reply.status.as_u16(), reply.allow), (200, Some(allow)), "{path}");
        assert!(reply.body.is_empty());
    }
    // Extra slashes are ignored in the fixed part of a path, but count as part of a node's name.
    for (path, node) in [
        ("//v1//catalog/node/agent-one", true),
        ("/v1/catalog/node//agent-one", false),
        ("/v1/catalog/node/agent-one/", false),
    ] {
        assert_eq!(rig.get(path).await != "null", node, "{path}");
    }
    let doc = crate::routes_as_markdown();
    assert!(doc.contains("| PUT | `/v1/agent/force-leave/{node}` |"), "{doc}");
}
