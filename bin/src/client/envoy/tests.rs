//! Tests of the bootstrap file. `scripts/try-envoy` shows that Envoy accepts it.

use serde_json::json;

use super::*;
use crate::cli::{parse::parse, table::find};

const PLAIN: &str = "http://127.0.0.1:8502";
const SECURE: &str = "https://127.0.0.1:8503";
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

/// Builds the bootstrap file for the flags in `line`. The placeholder `CA` in `line` is replaced by
/// the path of a temporary file with a key and a certificate.
fn made(line: &str, ports: &[&str], config: &Value) -> Result<Value, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, CERTIFICATE.replace("CERTIFICATE", "PRIVATE KEY") + CERTIFICATE).unwrap();
    let line = line.replace("CA", file.path().to_str().unwrap());
    let words: Vec<String> = line.split_whitespace().map(String::from).collect();
    let p = parse(find("connect envoy").unwrap(), &words).unwrap();
    let proxy = Proxy {
        id: "web-sidecar-proxy".into(),
        service: "web".into(),
        config: config.as_object().cloned().unwrap_or_default(),
        ports: Some(ports.iter().map(ToString::to_string).collect()),
    };
    let way = xds_endpoint::XdsEndpoint::new(&p, &|_| None, proxy.ports.as_deref());
    way.and_then(|way| bootstrap::file(&p, &proxy, &way, "secret")).map_err(|e| e.to_string())
}

/// Builds a bootstrap file. Returns the port or socket path at which Envoy would reach the agent,
/// and the TLS settings for that connection.
fn agent(line: &str, ports: &[&str]) -> Result<(Value, Value), String> {
    let file = made(line, ports, &Value::Null)?;
    let cluster = &file["static_resources"]["clusters"][0];
    let at = &cluster["load_assignment"]["endpoints"][0]["lb_endpoints"][0]["endpoint"]["address"];
    let place = at.pointer("/pipe/path").or(at.pointer("/socket_address/port_value")).unwrap();
    Ok((place.clone(), cluster["transport_socket"]["typed_config"]["common_tls_context"].clone()))
}

#[test]
fn the_flags_of_nomad() {
    let line = "-grpc-addr unix://alloc/tmp/consul_grpc.sock -http-addr 127.0.0.1:8500 -admin-bind \
                127.0.0.2:19001 -address 127.0.0.1:19101 -proxy-id web-sidecar-proxy -bootstrap \
                -token secret -namespace default";
    let config = json!({ "envoy_stats_tags": ["nomad.job=a", "nomad.job=b", "empty=", "canary"] });
    let file = made(line, &[PLAIN], &config).unwrap();
    assert_eq!([&file["node"]["id"], &file["node"]["cluster"]], ["web-sidecar-proxy", "web"]);
    let admin = json!({ "address": "127.0.0.2", "port_value": 19_001 });
    assert_eq!(file["admin"]["address"]["socket_address"], admin);
    let service = &file["dynamic_resources"]["ads_config"]["grpc_services"][0];
    assert_eq!(
        service["initial_metadata"],
        json!([{ "key": "x-consul-token", "value": "secret" }])
    );
    let tags = file["stats_config"]["stats_tags"].as_array().unwrap().iter();
    let tags: Vec<_> = tags.filter_map(|tag| tag["fixed_value"].as_str()).collect();
    assert_eq!(tags, ["1", "web", "web", "b"]);
    assert_eq!(agent(line, &[PLAIN]), Ok((json!("alloc/tmp/consul_grpc.sock"), Value::Null)));
}

#[test]
fn local_users_get_neither_the_token_nor_the_admin_socket() {
    let line = "-admin-bind unix:///run/admin.sock -envoy-ready-bind-port 9";
    let mut file = made(line, &[PLAIN], &Value::Null).unwrap();
    let pipe = json!({ "path": "/run/admin.sock", "mode": 0o600 });
    assert_eq!(file["admin"]["address"]["pipe"], pipe);
    assert!(file["static_resources"]["clusters"][1].to_string().contains("/run/admin.sock"));
    assert!(file.to_string().contains("secret"));
    bootstrap::hide_token(&mut file);
    assert!(!file.to_string().contains("secret"));
}

#[test]
fn tls_is_used_where_the_agent_has_it() {
    for (line, ports, place, is_tls) in [
        ("-ca-file=CA", &[PLAIN, SECURE][..], json!(8502), false),
        ("-grpc-ca-file=CA", &[PLAIN, SECURE], json!(8503), true),
        ("-ca-file=CA", &[SECURE], json!(8503), true),
        ("-ca-file=CA -grpc-addr=localhost:8503", &[PLAIN, SECURE], json!(8503), true),
        ("-ca-file=CA -grpc-addr=https://[::1]:1", &[PLAIN], json!(1), true),
        ("-grpc-ca-file=CA -grpc-addr=http://[::1]:1", &[SECURE], json!(1), false),
        ("-ca-file=CA -grpc-addr=unix://a", &[PLAIN, SECURE], json!("a"), false),
        ("-grpc-ca-file=CA -grpc-addr=unix://a", &[PLAIN, SECURE], json!("a"), true),
        ("-ca-file=CA -grpc-addr=unix://a", &[SECURE], json!("a"), true),
    ] {
        let (got, tls) = agent(line, ports).unwrap();
        let cas = tls["validation_context"]["trusted_ca"]["inline_string"].as_str();
        assert_eq!((got, cas), (place, is_tls.then_some(CERTIFICATE)), "{line}");
    }
    assert!(agent("", &[SECURE]).unwrap_err().contains("set -grpc-ca-file"));
    assert!(agent("", &[]).unwrap_err().contains("ports { grpc = 8502 }"));
}

#[test]
fn the_key_for_https_stays_out_of_the_file() {
    let has_key = |flags: &str| {
        made(&format!("-ca-file=CA {flags}"), &[SECURE], &Value::Null)
            .map(|file| file.to_string().contains("PRIVATE KEY"))
    };
    assert_eq!(has_key("-client-cert=CA -client-key=CA"), Ok(false));
    assert_eq!(has_key("-grpc-client-cert=CA -grpc-client-key=CA"), Ok(true));
    assert!(has_key("-grpc-client-cert=CA").is_err());
}

#[test]
fn metrics_of_upstreams_have_the_tags_of_consul() {
    let file = made("", &[PLAIN], &Value::Null).unwrap();
    let tags = |metric: &str| {
        let all = file["stats_config"]["stats_tags"].as_array().unwrap().iter().filter_map(|tag| {
            let regex = regex::bytes::Regex::new(&format!("(?-u){}", tag["regex"].as_str()?));
            let value = regex.unwrap().captures(metric.as_bytes())?[2].to_vec();
            Some(format!("{}={}", tag["tag_name"].as_str()?, String::from_utf8(value).ok()?))
        });
        all.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(tags("cluster.service_my_db.ssl.handshake"), "consul.destination.service=my_db");
    let want = "consul.upstream.service=db consul.upstream.datacenter=dc2";
    assert_eq!(tags("tcp.query_db@dc2.downstream_cx_total"), want);
    assert_eq!(tags("cluster.local_app.upstream_cx_active"), "");
}

#[test]
fn settings_for_metrics() {
    let config = json!({
        "envoy_prometheus_bind_addr": ":9102",
        "envoy_dogstatsd_url": "udp://127.0.0.1:8125",
        "envoy_extra_static_clusters_json": r#"{"name": "a"}, {"name": "b"}"#,
    });
    let file = made("-envoy-ready-bind-port=9", &[PLAIN], &config).unwrap();
    let names = |path: &str| {
        let all = file.pointer(path).unwrap().as_array().unwrap().iter();
        all.map(|one| one["name"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(names("/static_resources/clusters"), "local_agent self_admin a b");
    assert_eq!(names("/static_resources/listeners"), "envoy_ready_bind envoy_prometheus_bind_addr");
    assert_eq!(names("/stats_sinks"), "envoy_dogstatsd_url");
    for name in ["envoy_statsd_url", "envoy_tracing_json", "envoy_bootstrap_json_tpl"] {
        let e = made("", &[PLAIN], &json!({ name: "wrong" })).unwrap_err();
        assert!(e.contains(name), "{e}");
    }
}
