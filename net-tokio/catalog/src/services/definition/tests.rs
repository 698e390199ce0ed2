//! Tests of definitions.

use super::*;
use crate::services::WeightFields;

fn text(text: &str) -> Option<String> {
    Some(text.to_owned())
}

fn http() -> CheckFields {
    let interval = Some(Duration::from_millis(10));
    CheckFields { http: text("http://a"), interval, ..CheckFields::default() }
}

fn web(checks: Vec<CheckFields>) -> ServiceFields {
    ServiceFields { name: text("web"), checks, ..ServiceFields::default() }
}

#[test]
fn defaults() {
    let ttl = CheckFields { ttl: Some(Duration::from_secs(9)), ..CheckFields::default() };
    let named = CheckFields { id: text("own"), name: text("Own"), ..ttl.clone() };
    let web = ServiceDefinition::new(web(vec![http(), ttl.clone(), named])).unwrap();
    assert_eq!((web.id.as_str(), web.record.port), ("web", 0));
    assert_eq!(web.record.weights, Weights { passing: 1, warning: 1 });
    let names: Vec<_> = web.checks.iter().map(|c| (c.id.as_str(), c.name.as_str())).collect();
    let own = "Service 'web' check";
    assert_eq!(names, [("service:web:1", own), ("service:web:2", own), ("own", "Own")]);
    assert!(web.checks.iter().all(|c| c.service_id == "web"));
    let first = &web.checks[0];
    assert_eq!((first.interval, first.timeout), (MIN_INTERVAL, TIMEOUT));
    assert_eq!(first.status, CheckStatus::Critical);
    let single = ServiceDefinition::new(self::web(vec![ttl])).unwrap();
    assert_eq!(single.checks[0].id, "service:web");
}

#[test]
fn a_script_in_a_container_runs_there() {
    let fields = CheckFields {
        id: text("a"),
        args: vec!["check".into(), String::new()],
        docker_container_id: text("f0"),
        http: None,
        ..http()
    };
    let check = CheckDefinition::new(fields).unwrap();
    let args = ["check", ""].map(String::from).into();
    let probe = Probe::Docker { container: "f0".into(), args };
    assert_eq!((check.probe.kind(), check.timeout), ("docker", SCRIPT_TIMEOUT));
    assert_eq!(check.probe, probe);
}

#[test]
fn probes_are_saved_so_that_older_agents_can_read_them() {
    let old = r#"{"id": "a", "name": "", "notes": "", "service_id": "", "status": "critical",
        "probe": {"Http": {"url": "https://a", "method": "GET", "headers": [], "body": "",
        "tls_skip_verify": true}}, "interval": {"secs": 1, "nanos": 0},
        "timeout": {"secs": 10, "nanos": 0}, "output_max_size": 0, "success_before_passing": 0,
        "failures_before_critical": 0, "deregister_after": null}"#;
    let read: CheckDefinition = serde_json::from_str(old).unwrap();
    let fields = CheckFields {
        id: text("a"),
        http: text("https://a"),
        tls_skip_verify: Some(true),
        ..http()
    };
    assert_eq!(read, CheckDefinition::new(fields.clone()).unwrap());
    let saved = serde_json::to_value(&read).unwrap();
    assert_eq!(saved["probe"]["Http"]["tls_skip_verify"], true);
    for new in [
        CheckFields { http: None, udp: text("a:1"), ..fields.clone() },
        CheckFields { http: None, h2ping: text("a:1"), ..fields.clone() },
        CheckFields { http: None, tcp: text("a:1"), tcp_use_tls: Some(true), ..fields },
    ] {
        let check = CheckDefinition::new(new).unwrap();
        let saved = serde_json::to_value(&check).unwrap();
        assert_eq!(saved["probe"]["Alias"]["service"], "");
        assert_eq!(serde_json::from_value::<CheckDefinition>(saved).unwrap(), check);
    }
}

#[test]
fn definitions_that_cannot_work() {
    let ttl = Some(Duration::from_secs(1));
    let none = CheckFields::default;
    for (check, want) in [
        (none(), "the check has no type; set one of ttl, http, tcp, udp, grpc,"),
        (CheckFields { ttl, ..http() }, "the check has two types, ttl and http;"),
        (CheckFields { interval: None, ..http() }, "Interval must be > 0 for Script, HTTP, or TCP"),
        (CheckFields { http: None, ttl, ..http() }, "Interval and TTL cannot both be"),
        (CheckFields { ttl: Some(Duration::ZERO), ..none() }, "TTL must be > 0"),
        (CheckFields { status: text("great"), ..http() }, "the status 'great' is not valid"),
        (CheckFields { output_max_size: Some(-1), ..http() }, "output_max_size is -1; use a"),
    ] {
        let e = ServiceDefinition::new(web(vec![check])).unwrap_err().to_string();
        assert!(e.starts_with(&format!("Invalid check: {want}")), "{e}");
    }
    let e = CheckDefinition::new(http()).unwrap_err().to_string();
    assert_eq!(e, "Missing check name; set a name or an ID");
    let weights = WeightFields { passing: Some(0), warning: None };
    for (service, want) in [
        (ServiceFields { name: None, ..web(vec![]) }, "Missing service name"),
        (ServiceFields { port: Some(65_536), ..web(vec![]) }, "port is 65536; use a number"),
        (ServiceFields { weights, ..web(vec![]) }, "weights.passing is 0; use a number from 1"),
    ] {
        let e = ServiceDefinition::new(service).unwrap_err().to_string();
        assert!(e.starts_with(want), "{e}");
    }
}
