//! Tests of the defaults, and of every error.

use super::{
    super::{addr, files::Format, keys},
    *,
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_core::PROTOCOL_VERSIONS;
use store::{access::Switch, replica::Autopilot};

fn host() -> Host {
    addr::tests::host(&[("eth0", "10.0.0.9/8")])
}

/// The settings of a JSON text, with a data directory.
fn settings(json: &str) -> Settings {
    let mut s = Settings { data_dir: Some("/d".into()), ..Settings::default() };
    s.add_text("a.json".as_ref(), Format::Json, json).unwrap();
    s
}

fn plan(json: &str) -> Plan {
    Plan::new(Mode::Normal, settings(json), &host()).unwrap()
}

fn refused(json: &str) -> String {
    Plan::new(Mode::Normal, settings(json), &host()).expect_err(json).to_string()
}

#[test]
fn defaults() {
    let p = plan("{}");
    assert_eq!(
        (p.agent.name.as_str(), p.agent.label.as_str(), p.agent.role),
        ("here", "dc1", Role::Client)
    );
    assert_eq!(p.agent.pool.bind.to_string(), "0.0.0.0:8301");
    assert_eq!(p.agent.pool.advertise.to_string(), "10.0.0.9:8301");
    assert_eq!(p.agent.http.addrs, ["127.0.0.1:8500".parse().unwrap()]);
    assert_eq!(p.agent.dns.addrs, ["127.0.0.1:8600".parse().unwrap()]);
    assert_eq!((p.agent.domain.as_str(), p.agent.pool.retry_max), ("consul", 0));
    assert_eq!(p.agent.pool.retry_interval, std::time::Duration::from_secs(30));
    assert_eq!(p.leave_on, LeaveOn { interrupt: true, terminate: true });
    assert_eq!(p.log.level, tracing::Level::INFO);
    assert!(p.warnings.is_empty(), "{:?}", p.warnings);
}

#[test]
fn a_server_leaves_on_a_signal_only_if_configured() {
    let p = plan(r#"{"server": true, "bootstrap_expect": 1}"#);
    assert_eq!(p.leave_on, LeaveOn { interrupt: false, terminate: false });
    assert_eq!(p.agent.role, Role::Server { port: 8300, expect: 1, bootstrap: false });
    let p =
        plan(r#"{"server": true, "leave_on_terminate": true, "skip_leave_on_interrupt": false}"#);
    assert_eq!(p.leave_on, LeaveOn { interrupt: true, terminate: true });
    let p = plan(r#"{"leave_on_terminate": false, "skip_leave_on_interrupt": true}"#);
    assert_eq!(p.leave_on, LeaveOn { interrupt: false, terminate: false });
}

#[test]
fn dev_mode_is_a_single_server_on_the_loopback_address() {
    let p = Plan::new(Mode::Dev, Settings::default(), &host()).unwrap();
    assert_eq!(p.agent.role, Role::Server { port: 8300, expect: 0, bootstrap: true });
    assert_eq!(
        (p.agent.pool.bind.to_string().as_str(), &p.agent.data_dir),
        ("127.0.0.1:8301", &None)
    );
    assert_eq!(p.agent.pool.advertise, p.agent.pool.bind);
    // Many scripts start Consul with both `-dev` and `-bootstrap-expect=1`.
    let one = Plan::new(Mode::Dev, settings(r#"{"bootstrap_expect": 1}"#), &host()).unwrap();
    assert_eq!(one.agent.role, Role::Server { port: 8300, expect: 1, bootstrap: false });
    let s = settings(r#"{"bootstrap_expect": 3}"#);
    let e = Plan::new(Mode::Dev, s, &host()).unwrap_err().to_string();
    assert_eq!(e, "'bootstrap_expect > 0' not allowed in dev mode");
    let p = Plan::new(Mode::Dev, settings("{}"), &host()).unwrap();
    assert!(p.agent.data_dir.is_none() && p.warnings[0].contains("data_dir"), "{:?}", p.warnings);
}

#[test]
fn invalid_roles() {
    let none = Plan::new(Mode::Normal, Settings::default(), &host()).unwrap_err().to_string();
    assert!(none.starts_with("data_dir cannot be empty"), "{none}");
    for (json, want) in [
        (r#"{"bootstrap_expect": 3}"#, "'bootstrap_expect > 0' requires 'server = true'"),
        (r#"{"bootstrap": true}"#, "'bootstrap = true' requires 'server = true'"),
        (
            r#"{"server": true, "bootstrap": true, "bootstrap_expect": 3}"#,
            "'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive",
        ),
        (
            r#"{"server": true, "bootstrap_expect": -1}"#,
            "bootstrap_expect cannot be -1. Must be greater than or equal to zero",
        ),
        (
            r#"{"server": true, "bootstrap_expect": 17}"#,
            "bootstrap_expect cannot be 17; the limit is 16 servers",
        ),
    ] {
        assert_eq!(refused(json), want, "{json}");
    }
}

#[test]
fn invalid_values_in_files_have_a_place() {
    let e = refused("{\n  \"log_level\": \"loud\"}");
    assert!(e.ends_with(" or err (a.json: line 2, column 3)"), "{e}");
    let mut s = settings(r#"{"log_level": "warn"}"#);
    s.add_flag("log-level", "log_level", "loud").unwrap();
    let e = Plan::new(Mode::Normal, s, &host()).unwrap_err().to_string();
    assert!(e.ends_with(" or err"), "{e}");
}

#[test]
fn invalid_values() {
    for (json, want) in [
        (r#"{"datacenter": "a b"}"#, "datacenter 'a b' is not valid"),
        (r#"{"node_name": "a b"}"#, "node_name 'a b' is not valid"),
        (r#"{"node_id": "x"}"#, "node_id 'x' is not a UUID"),
        (r#"{"node_meta": {"": "c"}}"#, "node_meta is not valid: '' is not a valid key"),
        (r#"{"log_level": "loud"}"#, "log_level 'loud' is not valid; use trace, debug, info"),
        (r#"{"encrypt": "x"}"#, "encrypt has an invalid key"),
        (r#"{"encrypt": "AAAA"}"#, "encrypt has an invalid key: the key is 3 bytes long"),
        (r#"{"advertise_addr": "0.0.0.0"}"#, "advertise_addr cannot be 0.0.0.0"),
        (r#"{"advertise_addr": "::"}"#, "advertise_addr cannot be ::"),
        (r#"{"advertise_addr": "there"}"#, "advertise_addr: 'there' is not an IP address"),
        (r#"{"bind_addr": "10.0.0.9", "advertise_addr": "fd00::1"}"#, "bind_addr 10.0.0.9 and"),
        (r#"{"bind_addr": "{{ GetSecretIP }}"}"#, "bind_addr: the template '{{ GetSecretIP }}'"),
        (
            r#"{"ports": {"serf_lan": -1}}"#,
            "ports.serf_lan cannot be -1; use a port from 1 to 65535",
        ),
        (r#"{"ports": {"dns": 65536}}"#, "ports.dns cannot be 65536"),
        (
            r#"{"ports": {"dns": 8500}}"#,
            "ports.http and ports.dns are both 8500; change one of them",
        ),
        (r#"{"retry_join": ["::1", "10.0.0.300"]}"#, "retry_join: '10.0.0.300' is not a valid"),
        (r#"{"start_join": ["a, b"]}"#, "start_join: 'a, b' is not a valid address"),
        (r#"{"domain": "a..b"}"#, "domain 'a..b' is not a valid domain name"),
        (r#"{"alt_domain": "a b"}"#, "alt_domain 'a b' is not a valid domain name"),
        (r#"{"recursors": ["192.0.2.1:x"]}"#, "recursors: '192.0.2.1:x' is not the address of a"),
        (r#"{"protocol": -1}"#, "protocol cannot be -1"),
    ] {
        let got = refused(json);
        assert!(got.starts_with(want), "{json}: {got}");
    }
}

#[test]
fn keys_of_all_lengths_are_accepted_and_never_shown() {
    for n in [16, 24, 32] {
        let key = STANDARD.encode(vec![7; n]);
        let p = plan(&format!(r#"{{"encrypt": "{key}"}}"#));
        assert_eq!(p.agent.keys.as_ref().unwrap().keys().next().unwrap().reveal(), vec![7; n]);
        assert!(!format!("{p:?}").contains("7, 7"));
    }
    // A key typed by hand can have unused bits set in its last Base64 letter. They are ignored.
    let p = plan(r#"{"encrypt": "Nwgk7kfcZcNRymDU+eNvkB=="}"#);
    let key = p.agent.keys.as_ref().unwrap().keys().next().unwrap().reveal().to_vec();
    assert_eq!(STANDARD.encode(key), "Nwgk7kfcZcNRymDU+eNvkA==");
}

#[test]
fn all_addresses_can_go_with_an_address_of_either_kind() {
    for (bind, advertise) in [("0.0.0.0", "fd00::2"), ("::", "10.0.0.9")] {
        let p = plan(&format!(r#"{{"bind_addr": "{bind}", "advertise_addr": "{advertise}"}}"#));
        assert!(p.agent.pool.bind.ip().is_unspecified(), "{:?}", p.agent.pool.bind);
        assert_eq!(p.agent.pool.advertise.ip().to_string(), advertise);
    }
}

#[test]
fn a_client_may_have_any_number_of_connections() {
    let max = |n: i64| {
        let json = format!(r#"{{"limits": {{"http_max_conns_per_client": {n}}}}}"#);
        plan(&json).agent.http.max_per_address
    };
    assert_eq!([max(80), max(0), max(-1)], [80, usize::MAX, usize::MAX]);
}

#[test]
fn several_private_addresses_are_listed() {
    let h = addr::tests::host(&[("eth0", "10.0.0.9/8"), ("eth1", "192.168.0.4/24")]);
    let e = Plan::new(Mode::Normal, settings("{}"), &h).unwrap_err().to_string();
    assert!(e.contains("10.0.0.9 on eth0, 192.168.0.4 on eth1") && e.contains("-bind"), "{e}");
    let s = settings(r#"{"advertise_addr": "192.168.0.4"}"#);
    let p = Plan::new(Mode::Normal, s, &h).unwrap();
    assert_eq!(p.agent.pool.bind.to_string(), "0.0.0.0:8301");
    assert_eq!(p.agent.pool.advertise.to_string(), "192.168.0.4:8301");
}

#[test]
fn listening_addresses() {
    let p = plan(
        r#"{"client_addr": "127.0.0.1 10.0.0.9", "addresses": {"http": "::1"},
            "ports": {"dns": 53, "http": 80}, "bind_addr": "{{ GetPrivateIP }}"}"#,
    );
    assert_eq!(p.agent.http.addrs, ["[::1]:80".parse().unwrap()]);
    let dns: Vec<SocketAddr> =
        vec!["127.0.0.1:53".parse().unwrap(), "10.0.0.9:53".parse().unwrap()];
    assert_eq!(p.agent.dns.addrs, dns);
    assert_eq!(p.agent.pool.bind.to_string(), "10.0.0.9:8301");
    // An address can have a port of its own.
    let p = plan(r#"{"addresses": {"http": "127.0.0.1 127.0.0.1:9500", "dns": "[::1]:9600"}}"#);
    assert_eq!(
        p.agent.http.addrs,
        ["127.0.0.1:8500", "127.0.0.1:9500"].map(|a| a.parse().unwrap())
    );
    assert_eq!(p.agent.dns.addrs, ["[::1]:9600".parse().unwrap()]);
    // The configuration file of quorate's OS package adds a DNS listener on 127.0.0.1:53. That must
    // work with any `client_addr` that the operator has chosen.
    for (own, found) in [
        ("", "127.0.0.1:8600 127.0.0.1:53"),
        (r#", "client_addr": "0.0.0.0""#, "0.0.0.0:8600 127.0.0.1:53"),
        (r#", "client_addr": "10.0.0.9 127.0.0.1""#, "10.0.0.9:8600 127.0.0.1:8600 127.0.0.1:53"),
        (r#", "ports": {"dns": 53}"#, "127.0.0.1:53"),
        (r#", "client_addr": "0.0.0.0", "ports": {"dns": 53}"#, "0.0.0.0:53"),
        (r#", "client_addr": "::", "ports": {"dns": 53}"#, "[::]:53"),
    ] {
        let p = plan(&format!(r#"{{"addresses": {{"dns": "client_addr 127.0.0.1:53"}}{own}}}"#));
        let shown: Vec<String> = p.agent.dns.addrs.iter().map(ToString::to_string).collect();
        assert_eq!(shown.join(" "), found, "{own}");
    }
    // The same port number on an IPv4 and on an IPv6 address is no conflict.
    plan(r#"{"ports": {"dns": 8500}, "addresses": {"http": "::1", "dns": "0.0.0.0"}}"#);
    let p = plan(r#"{"ports": {"dns": 0, "http": -1}}"#);
    assert!(p.agent.dns.addrs.is_empty() && p.agent.http.addrs.is_empty());
}

#[test]
fn names_and_numbers_are_normalised() {
    let p = plan(
        r#"{"domain": ".Example.COM.", "datacenter": "DC2", "node_name": "a_b",
            "node_id": "FFFFFFFF-ffff-4fff-bfff-ffffffffffff",
            "recursors": ["192.0.2.1", "192.0.2.2:5353", "::1", "{{ GetPrivateIP }}"],
            "dns_config": {"node_ttl": "5s", "soa": {"min_ttl": 7}},
            "server": true, "bootstrap_expect": 4}"#,
    );
    assert_eq!((p.agent.domain.as_str(), p.agent.label.as_str()), ("example.com", "dc2"));
    let recursors: Vec<String> = p.agent.dns.recursors.iter().map(ToString::to_string).collect();
    assert_eq!(recursors, ["192.0.2.1:53", "192.0.2.2:5353", "[::1]:53", "10.0.0.9:53"]);
    assert_eq!(
        (p.agent.dns.node_ttl_s, p.agent.dns.soa.min_ttl_s, p.agent.dns.soa.retry_s),
        (5, 7, 600)
    );
    assert!(p.agent.node_id.is_some());
    assert_eq!(p.warnings.len(), 2, "{:?}", p.warnings);
    assert!(p.warnings[0].contains("even number"), "{:?}", p.warnings);
    assert!(p.warnings[1].contains("not a valid host name: a_b"), "{:?}", p.warnings);
}

#[test]
fn settings_that_restrict_access_are_refused() {
    let json = r#"{"auto_config": {"enabled": true}}"#;
    let e = Plan::new(Mode::Normal, settings(json), &host()).map(|_| ()).unwrap_err();
    let want = "cannot start with these security settings: auto_config.enabled (a.json";
    assert!(e.to_string().starts_with(want), "{e}");
    plan(r#"{"verify_incoming": false, "auto_encrypt": {"tls": false}}"#);
}

#[test]
fn access_control_is_on_if_a_setting_says_so() {
    let switch = |is_on, denies| Some(Switch { is_on, denies, lists_need_rule: false });
    for (json, want) in [
        ("{}", None),
        (r#"{"acl": {"default_policy": "deny"}}"#, None),
        (r#"{"acl": {"enabled": true}}"#, switch(true, false)),
        (r#"{"acl": {"enabled": true, "default_policy": "deny"}}"#, switch(true, true)),
        (r#"{"acl_datacenter": "dc1", "acl_default_policy": "deny"}"#, switch(true, true)),
        (r#"{"acl_datacenter": "dc1", "acl": {"enabled": false}}"#, switch(false, false)),
    ] {
        assert_eq!(plan(json).agent.access.switch, want, "{json}");
    }
    let p = plan(r#"{"acl": {"tokens": {"master": "m", "default": "d", "agent_master": "r"}}}"#);
    assert_eq!(p.agent.access.management.as_deref(), Some("m"));
    let tokens = p.agent.access.tokens.clone();
    assert_eq!((tokens.default.as_deref(), tokens.recovery.as_deref()), (Some("d"), Some("r")));
    assert!(!format!("{:?}", p.agent).contains("Some(\"m\")"));
    let wrong = settings(r#"{"acl": {"default_policy": "maybe"}}"#);
    let e = Plan::new(Mode::Normal, wrong, &host()).map(|_| ()).unwrap_err().to_string();
    assert!(e.starts_with("acl.default_policy cannot be 'maybe'; use allow or deny"), "{e}");
}

#[test]
fn without_a_certificate_there_is_no_https() {
    let p = plan(r#"{"ports": {"https": 8501}}"#);
    assert!(p.agent.http.https_addrs.is_empty() && p.warnings[0].starts_with("ports.https has no"));
    let p = plan(r#"{"ports": {"https": 8501}, "cert_file": "/a", "key_file": "/k"}"#);
    assert_eq!((p.agent.http.https_addrs.len(), p.warnings.len()), (1, 0));
}

/// The gossip key in this test is an example, and protects nothing.
#[test]
fn certificates_from_the_cluster_need_a_safe_way_to_it() {
    let key = r#""encrypt": "6mJxhf0Ovmkn9Bbhyu+Hp4BsOlTfGVqZfnWmZ4BKNvM=""#;
    let server = r#""server": true, "bootstrap_expect": 3, "auto_encrypt": {"allow_tls": true}"#;
    let client = r#""auto_encrypt": {"tls": true}"#;
    let strict = r#""ca_file": "/c", "verify_outgoing": true"#;
    for (json, want) in [
        (format!("{{{server}}}"), "auto_encrypt needs encrypt or ca_file: "),
        (format!(r#"{{{server}, "ca_file": "/c"}}"#), "auto_encrypt.allow_tls needs encrypt, "),
        (format!("{{{server}, {strict}}}"), "auto_encrypt.allow_tls needs encrypt, or cert_file"),
        (format!(r#"{{{server}, {strict}, "cert_file": "/a", "key_file": "/k"}}"#), ""),
        (format!("{{{server}, {key}}}"), ""),
        (format!("{{{client}}}"), "auto_encrypt needs encrypt or ca_file: "),
        (format!(r#"{{{client}, "ca_path": "/c"}}"#), ""),
        (format!("{{{client}, {key}}}"), ""),
        (format!(r#"{{{client}, {key}, "server": true}}"#), "auto_encrypt.tls can only be used on"),
        (r#"{"auto_encrypt": {"allow_tls": true}}"#.into(), "auto_encrypt.allow_tls can only be"),
    ] {
        let got = Plan::new(Mode::Normal, settings(&json), &host());
        let got = got.map_or_else(|e| e.to_string(), |_| String::new());
        assert!(got.starts_with(want) && got.is_empty() == want.is_empty(), "{json}: {got}");
    }
}

#[test]
fn gossip_can_listen_on_an_address_of_its_own() {
    for (json, bind, advertise) in [
        (r#"{"serf_lan": "10.0.0.1"}"#, "10.0.0.1:8301", "10.0.0.1:8301"),
        (r#"{"serf_lan": "0.0.0.0", "bind_addr": "10.0.0.1"}"#, "0.0.0.0:8301", "10.0.0.1:8301"),
        (r#"{"serf_lan": "::1"}"#, "[::1]:8301", "[::1]:8301"),
    ] {
        let p = plan(json);
        assert_eq!(
            (p.agent.pool.bind.to_string().as_str(), p.agent.pool.advertise.to_string().as_str()),
            (bind, advertise)
        );
    }
}

/// Loads the typical Consul configuration files in `tests/configs`. Consul accepts all of them,
/// although the key `ui_config` needs one of its newer versions.
#[test]
fn configuration_files_of_users_load() {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/configs");
    let mut paths: Vec<_> = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    paths.sort();
    let mut shown = String::new();
    for path in paths {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let mut s = Settings::default();
        s.add_path(&path, None).unwrap_or_else(|e| panic!("{e}"));
        let plan = Plan::new(Mode::Normal, s, &host()).unwrap_or_else(|e| panic!("{name}: {e}"));
        shown += &format!("{name}\n");
        shown.extend(plan.warnings.iter().map(|w| format!("  {w}\n")));
    }
    insta::assert_snapshot!(shown);
}

#[test]
fn settings_of_the_leader_have_limits_and_0_is_the_default() {
    let agent = plan(
        r#"{"session_ttl_min": "0s", "autopilot": {"last_contact_threshold": "0s",
        "max_trailing_logs": 0, "min_quorum": 5}}"#,
    )
    .agent;
    let usual = AgentConfig::default();
    assert_eq!(agent.server.session_ttl_min, usual.server.session_ttl_min);
    assert_eq!(agent.server.autopilot, Autopilot { min_quorum: 5, ..usual.server.autopilot });
    let too_long = refused(r#"{"session_ttl_min": "25h"}"#);
    let want = "session_ttl_min '25h0m0s' is not valid; use at most 24h";
    assert!(too_long.starts_with(want), "{too_long}");
}

#[test]
fn settings_that_change_nothing_give_no_warning() {
    let json = r#"{"datacenter": "dc2", "primary_datacenter": "DC2", "peering": {"enabled": false},
        "telemetry": {"prometheus_retention_time": "60s", "disable_hostname": true},
        "limits": {"request_limits": {"mode": "disabled", "read_rate": -1}},
        "dns_config": {"recursor_strategy": "sequential"}}"#;
    assert_eq!(plan(json).warnings, [""; 0]);
    assert_eq!(plan(json).agent.access.primary, None);
    let other = plan(r#"{"primary_datacenter": "dc2"}"#);
    assert_eq!((other.warnings.len(), other.agent.access.primary.as_deref()), (0, Some("dc2")));
}

#[test]
fn skipped_files_are_named_in_errors() {
    let s = Settings { skipped: vec!["consul.conf".into()], ..Settings::default() };
    let e = Plan::new(Mode::Normal, s, &host()).unwrap_err().to_string();
    assert!(
        e.starts_with("data_dir cannot be empty; ") && e.contains("skipped: consul.conf"),
        "{e}"
    );
}

#[test]
fn a_single_server_can_be_configured_in_both_ways() {
    let p = plan(r#"{"server": true, "bootstrap": true, "bootstrap_expect": 1}"#);
    assert_eq!(p.agent.role, Role::Server { port: 8300, expect: 1, bootstrap: false });
}

#[test]
fn join_addresses_can_be_templates_and_programs_of_clouds() {
    let aws = "provider=aws tag_key=a tag_value=b";
    let gce = "provider=gce tag_value=b";
    let json = format!(
        r#"{{"retry_join": ["{aws}", "{gce}", "provider=aws", "{{{{ GetPrivateIP }}}}", "b:1"]}}"#
    );
    let p = plan(&json);
    assert_eq!(p.agent.pool.retry_join, ["10.0.0.9", "b:1"]);
    let start =
        "retry_join without effect: provider=aws (Consul would ask this cloud for addresses; ";
    assert!(p.warnings[0].starts_with(&format!("{start}install Amazon's program 'aws'")));
    let programs = tempfile::tempdir().unwrap();
    std::fs::write(programs.path().join("aws"), "").unwrap();
    let host = Host { path: programs.path().into(), ..host() };
    let p = Plan::new(Mode::Normal, settings(&json), &host).unwrap();
    assert_eq!(p.agent.pool.retry_join, [aws, "10.0.0.9", "b:1"]);
    assert!(p.warnings[0].starts_with("retry_join without effect: provider=gce (Consul would"));
    assert!(p.warnings[1].starts_with(&format!("{start}provider=aws needs tag_key")));
}

/// An address template that matches nothing is ignored with a warning. For listen addresses it is
/// an error instead, because the default could accept connections on unintended addresses.
#[test]
fn a_template_without_a_result_counts_as_not_given() {
    let none = r#""{{ GetInterfaceIP \"none\" }}""#;
    let list = format!("[{none}]");
    for (key, value) in [
        ("advertise_addr", none),
        ("retry_join", &list),
        ("start_join", &list),
        ("recursors", &list),
    ] {
        let p = plan(&format!(r#"{{"{key}": {value}}}"#));
        assert_eq!(p.agent.pool.advertise.to_string(), "10.0.0.9:8301");
        assert!(
            p.agent.pool.retry_join.is_empty()
                && p.agent.pool.start_join.is_empty()
                && p.agent.dns.recursors.is_empty()
        );
        assert!(p.warnings[0].starts_with(&format!("{key} has no effect: no address of this")));
    }
    for key in ["bind_addr", "client_addr", "serf_lan"] {
        let e = refused(&format!(r#"{{"{key}": {none}}}"#));
        assert!(e.starts_with(&format!("{key}: no address of this host matches")), "{e}");
    }
}

#[test]
fn protocol_versions_of_consul_are_accepted() {
    let (min, max) = PROTOCOL_VERSIONS;
    let cases = [
        (0, max, 0),
        (1, 1, 0),
        (3, max, 0),
        (4, 4, 0),
        (5, 5, 0),
        (6, 6, 0),
        (7, max, 0),
        (8, max, 1),
    ];
    for (value, newest, warnings) in cases {
        let p = plan(&format!(r#"{{"protocol": {value}}}"#));
        assert_eq!(
            (p.agent.pool.tuning.protocol, p.warnings.len()),
            ((min, newest), warnings),
            "{value}"
        );
    }
}

/// Version 0.2 ignored the WAN settings, so their values must not stop an upgraded agent. Consul
/// accepts them, too.
#[test]
fn settings_for_other_datacenters_do_not_end_the_start() {
    let wan = |json: &str| {
        let p = plan(&format!(r#"{{"server": true, "bind_addr": "10.0.0.9", {json}}}"#));
        p.agent.wan.map(|wan| (wan.bind.to_string(), wan.advertise.to_string()))
    };
    let usual = Some(("10.0.0.9:8302".to_owned(), "10.0.0.9:8302".to_owned()));
    assert_eq!(wan(r#""ports": {"serf_wan": 0}"#), None);
    assert_eq!(wan(r#""ports": {"serf_wan": -1}"#), None);
    assert_eq!(wan(r#""ports": {"serf_lan": 8302}, "retry_join_wan": ["a"]"#), usual);
    // A non-default LAN port suggests that Consul runs on the same host, so the agent leaves the
    // WAN port 8302 free.
    assert_eq!(wan(r#""ports": {"serf_lan": 8311}"#), None);
    assert_eq!(wan(r#""ports": {"serf_lan": 8301}"#), usual);
    assert_eq!(wan(r#""serf_wan_allowed_cidrs": ["10.0.0.0/8"]"#), usual);
    for networks in ["10.1.0.0/16", "10.0.0.0/33"] {
        assert_eq!(wan(&format!(r#""serf_wan_allowed_cidrs": ["{networks}"]"#)), None);
    }
    let none = r#""{{ GetInterfaceIP \"none\" }}""#;
    for key in ["advertise_addr_wan", "serf_wan"] {
        assert_eq!(wan(&format!(r#""{key}": {none}"#)), usual, "{key}");
    }
}

/// `serf_lan` sets the bind address of LAN gossip only, and not that of WAN gossip.
#[test]
fn other_datacenters_reach_a_server_at_its_bind_address() {
    for (json, want) in [
        (r#""bind_addr": "0.0.0.0", "serf_lan": "10.0.0.9""#, "0.0.0.0"),
        (r#""bind_addr": "10.0.0.8", "serf_lan": "10.0.0.9""#, "10.0.0.8"),
        (r#""serf_lan": "10.0.0.9", "advertise_addr_wan": "192.0.2.9""#, "0.0.0.0"),
        // With only `serf_lan` set, the server binds that address instead of 0.0.0.0, because
        // another agent on this host may use the same port.
        (r#""serf_lan": "10.0.0.9""#, "10.0.0.9"),
        (r#""bind_addr": "10.0.0.9""#, "10.0.0.9"),
        // The address of `serf_lan` is advertised, so the server must listen there.
        (
            r#""bind_addr": "127.0.0.1", "serf_lan": "10.0.0.9", "advertise_addr": "10.0.0.9""#,
            "10.0.0.9",
        ),
    ] {
        let agent = plan(&format!(r#"{{"server": true, {json}}}"#)).agent;
        let wan = agent.wan.unwrap().bind.ip();
        assert_eq!((agent.server.bind.to_string(), wan.to_string()), (want.into(), want.into()));
    }
}

/// Each supported key must have an example in `tests/settings.txt` that changes the resulting
/// configuration.
#[test]
fn each_key_takes_effect() {
    let mut listed = Vec::new();
    for (name, text) in keys::examples().filter(|(name, _)| !name.starts_with('-')) {
        let key = keys::find(name).unwrap_or_else(|| panic!("there is no key {name}"));
        let mut with = settings("{}");
        with.add_text("example".as_ref(), Format::Hcl, text).unwrap();
        let without = keys::without(&with, &key);
        let with = Plan::new(Mode::Normal, with, &host()).unwrap();
        assert!(with.warnings.is_empty(), "{text}: {:?}", with.warnings);
        let without = Plan::new(Mode::Normal, without, &host());
        assert!(!without.is_ok_and(|without| with.is_same(&without)), "{text}");
        listed.push(key.path);
    }
    let names = keys::settings().flat_map(|key| keys::other_names(key.path).chain([key.path]));
    let mut all = Vec::from_iter(names);
    listed.sort_unstable();
    all.sort_unstable();
    assert_eq!(listed, all, "each key needs one line in tests/settings.txt");
}
