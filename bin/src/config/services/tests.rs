//! Tests of the definitions of services and checks.

use std::{path::Path, time::Duration};

use net_tokio::catalog::record::{CheckStatus, Weights};
use net_tokio::services::{Probe, ServiceDefinition, Tls};
use serde_json::{Value, json};

use super::super::{files::Format, settings::Settings};

fn read(text: &str) -> Result<Settings, String> {
    let mut s = Settings::default();
    let added = s.add_text(Path::new("a.hcl"), Format::Hcl, text);
    added.map(|()| s).map_err(|e| e.to_string())
}

#[test]
fn all_fields_are_read() {
    let s = read(
        r#"
        service {
          id = "web-1"
          name = "web"
          tags = ["v2", ""]
          address = "10.0.0.7"
          port = 80
          tagged_addresses { wan { address = "198.51.100.7" port = 8080 } }
          meta { version = "2" }
          weights { passing = 10 }
          enable_tag_override = true
          kind = "gateway"
          token = "secret"
          check {
            http = "http://127.0.0.1/health"
            method = "POST" body = "x"
            header { Accept = ["text/plain", "text/html"] }
            disable_redirects = true
            tls_skip_verify = true tls_server_name = "web"
            interval = "10s" timeout = "2s"
            status = "passing"
            success_before_passing = 2
            failures_before_critical = 3
            output_max_size = 100
            deregister_critical_service_after = "90m"
          }
          checks = [
            {
              id = "up", name = "Up", notes = "n", interval = "1s",
              grpc = "127.0.0.1:50051/web", grpc_use_tls = true
            },
          ]
        }"#,
    )
    .unwrap();
    let web = &s.services[0];
    assert_eq!((web.id.as_str(), web.record.name.as_str(), web.record.port), ("web-1", "web", 80));
    assert_eq!(web.record.tags, ["v2", ""]);
    assert_eq!(web.record.address, "10.0.0.7");
    // The IPv4 address of the service appears under two more names, as in Consul.
    let tagged = web.record.tagged_addresses.iter().map(|t| (&*t.name, &*t.address, t.port));
    let wan = ("wan", "198.51.100.7", 8080);
    let want = [("lan_ipv4", "10.0.0.7", 80), wan, ("wan_ipv4", "10.0.0.7", 80)];
    assert_eq!(tagged.collect::<Vec<_>>(), want);
    assert_eq!(web.record.meta, [("version".to_owned(), "2".to_owned())]);
    assert_eq!(web.record.weights, Weights { passing: 10, warning: 1 });
    assert!(web.record.enable_tag_override);
    assert_eq!(web.record.extra, [("Kind".to_owned(), "\"gateway\"".to_owned())]);
    let [http, grpc] = &web.checks[..] else { panic!("{:?}", web.checks) };
    let accept = vec!["text/plain".to_owned(), "text/html".to_owned()];
    let probe = Probe::Http {
        url: "http://127.0.0.1/health".into(),
        method: "POST".into(),
        headers: vec![("Accept".into(), accept)],
        body: "x".into(),
        disable_redirects: true,
        tls: Tls { skip_verify: true, server_name: "web".into() },
    };
    assert_eq!((&http.probe, http.status), (&probe, CheckStatus::Passing));
    assert_eq!((http.interval, http.timeout), (Duration::from_secs(10), Duration::from_secs(2)));
    assert_eq!((http.success_before_passing, http.failures_before_critical), (2, 3));
    assert_eq!(http.output_max_size, 100);
    assert_eq!(http.deregister_after, Some(Duration::from_secs(5400)));
    assert_eq!((grpc.id.as_str(), grpc.name.as_str(), grpc.notes.as_str()), ("up", "Up", "n"));
    let target = "127.0.0.1:50051/web".to_owned();
    assert_eq!(grpc.probe, Probe::Grpc { target, use_tls: true, tls: Tls::default() });
}

#[test]
fn checks_of_the_node_and_of_other_services() {
    let s = read(
        "check { name = \"disk\" args = [\"df\", \"$HOME\"] interval = \"1m\" }
         checks = [{ id = \"w\", service_id = \"web\", tcp = \"a:1\", interval = \"1s\" }]
         service { name = \"a\" check { alias_service = \"b\" } } service { name = \"b\" }",
    )
    .unwrap();
    let checks: Vec<_> = s.checks.iter().map(|c| (&*c.id, &*c.service_id)).collect();
    assert_eq!(checks, [("disk", ""), ("w", "web")]);
    assert_eq!(s.checks[0].probe, Probe::Script(vec!["df".into(), "$HOME".into()]));
    let alias = Probe::Alias { node: String::new(), service: "b".into() };
    assert_eq!(s.services[0].checks[0].probe, alias);
    assert_eq!(s.services.len(), 2);
    assert!(s.warnings.is_empty(), "{:?}", s.warnings);
}

#[test]
fn checks_of_newer_versions_of_consul() {
    let s = read(
        r#"service { name = "a" checks = [
            { udp = "a:1", interval = "1s", failures_before_warning = 1,
              failures_before_critical = 2 },
            { h2ping = "a:1", interval = "1s", h2ping_use_tls = false },
            { tcp = "a:1", interval = "1s", tcp_use_tls = true },
            # GitLab writes this status.
            { args = ["true"], interval = "1s", status = "failing" },
        ] }"#,
    )
    .unwrap();
    let [udp, ping, tls, failing] = &s.services[0].checks[..] else { panic!("{s:?}") };
    let target = || "a:1".to_owned();
    assert_eq!((&udp.probe, udp.failures_before_warning), (&Probe::Udp(target()), 1));
    let want = Probe::H2Ping { target: target(), use_tls: false, tls: Tls::default() };
    assert_eq!(ping.probe, want);
    assert_eq!(tls.probe, Probe::TcpTls { target: target(), tls: Tls::default() });
    assert_eq!(failing.status, CheckStatus::Critical);
}

#[test]
fn errors_name_the_place() {
    for (text, want) in [
        ("services = [{ name = \"a\" }, {\n port = 1 }]", "line 2, column 2: Missing service name"),
        (
            "\nservice {\n name = \"a\"\n check { http = \"x\" }\n}",
            "line 3, column 2: Invalid check: Interval must be > 0 for Script, HTTP, or TCP",
        ),
        (
            "service {\n port = \"80\"\n}",
            "line 2, column 2: service.port must be a whole number, not a string",
        ),
        (
            "service { name = \"a\" enableTagOverid = true }",
            "line 1, column 22: unknown key 'service.enableTagOverid' (did you mean \
             'enable_tag_override'?)",
        ),
        (
            "service { name = \"a\" namespace = \"team-a\" }",
            "cannot start with these security settings: namespace (a.hcl: line 1, column 22); ",
        ),
        (
            "check { name = \"a\" args = \"x\" }",
            "line 1, column 20: check.args must be a list of strings, not a string",
        ),
        (
            "service { weights { pasing = 1 } }",
            "line 1, column 21: unknown key 'service.weights.pasing' (did you mean 'passing'?)",
        ),
    ] {
        let e = read(text).unwrap_err();
        let want = if want.starts_with("line") { format!("a.hcl: {want}") } else { want.into() };
        assert!(e.starts_with(&want), "{e}");
    }
}

#[test]
fn keys_of_other_versions_work() {
    let s = read(
        "service { name = \"a\" tag = \"old\" enableTagOverride = true namespace = \"default\" }
         service {
           name = \"b\"
           ports = [{ name = \"http\" port = 80 }, { name = \"rpc\" port = 90 default = true }]
           socket_path = \"\"
         }
         check { name = \"disk\" script = \"df | grep /\" interval = \"1m\" }",
    )
    .unwrap();
    let a = &s.services[0].record;
    let b = &s.services[1].record;
    assert_eq!((&a.tags[..], a.enable_tag_override), (&["old".to_owned()][..], true));
    assert_eq!(b.port, 90);
    let shell = ["/bin/sh", "-c", "df | grep /"].map(str::to_owned);
    assert_eq!(s.checks[0].probe, Probe::Script(shell.to_vec()));
    assert!(s.idle.is_empty() && s.warnings.is_empty());
}

#[test]
fn definitions_with_the_same_id_are_refused() {
    for (text, want) in [
        (
            "service { name = \"web\" port = 80 }\nservice { name = \"web\" port = 81 }",
            "a.hcl: line 2, column 11: the service 'web' has the same ID as another one (a.hcl: \
             line 1, column 11), and would replace it; set a different 'id' in each",
        ),
        (
            "check { name = \"a\" ttl = \"1s\" }\ncheck { name = \"a\" ttl = \"2s\" }",
            "a.hcl: line 2, column 9: the check 'a' has the same ID as another one (a.hcl: line 1, \
             column 9), and would replace it; set a different 'id' in each",
        ),
        (
            "service { name = \"a\" checks = [{ id = \"up\" ttl = \"1s\" }] }\n\
             service { name = \"b\" checks = [{ id = \"up\" ttl = \"1s\" }] }",
            "a.hcl: line 2, column 34: the check 'up' has the same ID as another one (a.hcl: line \
             1, column 34), and would replace it; set a different 'id' in each",
        ),
    ] {
        assert_eq!(read(text).unwrap_err(), want);
    }
    // Identical definitions are no conflict, so a file may also be read twice.
    let copy =
        "service { name = \"web\" check { ttl = \"1s\" } } check { name = \"a\" ttl = \"1s\" }\n";
    let s = read(&copy.repeat(2)).unwrap();
    assert_eq!((s.services.len(), s.services[0].checks.len()), (1, 1));
    let other = "service { id = \"web-2\" name = \"web\" check { ttl = \"1s\" } }";
    assert_eq!(read(&format!("{copy}{other}")).unwrap().services.len(), 2);
}

#[test]
fn a_service_can_bring_its_proxy() {
    let s = read(
        r#"service {
          name = "web" port = 80
          connect { sidecar_service {
            proxy {
              upstreams { destination_name = "db" local_bind_port = 5000 }
              upstreams { destination_name = "mail" local_bind_port = 5001 config { a_b = 1 } }
            }
          } }
        }
        service { name = "api" connect { native = true } }
        service { name = "old" port = 1 kind = "connect-proxy" proxy_destination = "web" }"#,
    )
    .unwrap();
    let extra = |service: &ServiceDefinition, name: &str| {
        let found = service.record.extra.iter().find(|(known, _)| known == name);
        found.map(|(_, json)| serde_json::from_str::<Value>(json).unwrap())
    };
    let proxy = s.services[0].sidecar.as_deref().unwrap();
    let want = json!({
        "Upstreams": [
            {"DestinationName": "db", "LocalBindPort": 5000},
            {"DestinationName": "mail", "LocalBindPort": 5001, "Config": {"a_b": 1}},
        ],
        "DestinationServiceName": "web", "DestinationServiceID": "web",
        "LocalServiceAddress": "127.0.0.1", "LocalServicePort": 80,
    });
    assert_eq!(extra(proxy, "Proxy"), Some(want));
    assert_eq!(extra(&s.services[1], "Connect"), Some(json!({"Native": true})));
    assert_eq!(extra(&s.services[2], "Proxy"), Some(json!({"DestinationServiceName": "web"})));
    assert_eq!((s.idle, s.warnings), (vec![], vec![]));
    for (connect, want) in
        [("{ sidecar_service {} }", true), ("{ native = false }", false), ("{}", false)]
    {
        let s = read(&format!("service {{ name = \"web\" connect {connect} }}")).unwrap();
        assert_eq!(s.services[0].sidecar.is_some(), want, "{connect}");
    }
    let e =
        read("service {\n name = \"a\" connect { sidecar_service { proxy { upstream {} } } } }");
    let e = e.unwrap_err();
    assert!(e.contains("line 2") && e.contains("upstreams"), "{e}");
}

#[test]
fn a_check_without_a_complete_target_gives_a_warning() {
    let s = read(
        r#"service {
          name = "shop"
          checks = [
            { id = "up", http = "localhost/health", interval = "10s" },
            { id = "port", tcp = "localhost", interval = "10s" },
            { id = "fine", tcp = ":80", interval = "10s" },
          ]
        }"#,
    )
    .unwrap();
    let want = [
        "a.hcl: line 4, column 15: the check 'up' can never pass: the URL must begin with http:// \
         or https://",
        "a.hcl: line 5, column 15: the check 'port' can never pass: missing port in address",
    ];
    assert_eq!(s.warnings, want);
}
