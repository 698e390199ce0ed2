//! Tests of the resources. `scripts/try-envoy` shows that Envoy accepts them.

use prost::Message;
use serde_json::json;

use super::*;
use crate::envoy::message::{
    ClusterAdditions, Duration, FileLog, HttpManager, ListenerAdditions, OutlierDetection,
    Principal, StderrLog, StdoutLog, TcpProxy, TcpProxyAdditions,
};

pub(in crate::envoy) const ID: &str = "web-sidecar-proxy";

/// The destination of the upstream in [`setup`].
pub(in crate::envoy) fn db() -> Destination {
    Destination { name: "DB".into(), ..Destination::default() }
}

/// The proxy of `web`, with an upstream.
pub(in crate::envoy) fn setup() -> Setup {
    let upstream =
        Upstream { listen: ("127.0.0.1".into(), 5000), destination: db(), patience_ms: 1500 };
    let sidecar = Sidecar {
        service: "web".into(),
        listen: Some(("0.0.0.0".into(), 21_000)),
        local: ("127.0.0.1".into(), 80),
        upstreams: vec![upstream],
        settings: json!({}),
    };
    let service = Service { key: "key".into(), certificate: "leaf".into(), ..Service::default() };
    Setup {
        datacenter: "dc1".into(),
        trust_domain: "t.consul".into(),
        authorities: "roots".into(),
        services: [("web".into(), service)].into(),
        sidecars: [(ID.into(), sidecar)].into(),
        ..Setup::default()
    }
}

pub(in crate::envoy) fn reach(targets: &[(&str, Transport)]) -> Endpoints {
    let targets = targets.iter().map(|(target, way)| ((*target).to_owned(), *way)).collect();
    Endpoints { service: "db".into(), datacenter: "dc1".into(), targets, ..Endpoints::default() }
}

pub(in crate::envoy) fn resources(setup: &Setup, reach: Option<&Endpoints>) -> Resources {
    let own = ProxySetup::new(setup, ID, false).unwrap();
    let mut all = Resources::new(own);
    all.set_destination(own, &db(), reach);
    all
}

fn open<T: Typed + Default>(any: &Option<Any>) -> T {
    let any = any.clone().unwrap();
    assert_eq!(any.type_url, T::URL);
    T::decode(any.value).unwrap()
}

fn get<T: Typed + Default>(all: &Resources, name: &str) -> T {
    open(&Some(all.of(Kind::of(T::URL).unwrap())[name].body.clone()))
}

fn versions(all: &Resources, kind: Kind) -> Vec<String> {
    all.of(kind).iter().map(|(name, item)| format!("{name} {}", item.version)).collect()
}

fn sidecar(setup: &mut Setup) -> &mut Sidecar {
    setup.sidecars.get_mut(ID).unwrap()
}

/// Envoy drains a listener that changes, so if this test fails, an upgrade of the agent would end
/// all connections through Envoy. Adding a filter chain is safe.
#[test]
#[cfg(target_os = "linux")]
fn listeners_are_those_of_earlier_versions() {
    let want = [
        "public_listener:0.0.0.0:21000 6c06c24e57410e8bea5f545a",
        "upstream:127.0.0.1:5000 d815655d054295fc1339e8d3",
    ];
    let mut all = resources(&setup(), None);
    let mut public: Listener = get(&all, "public_listener:0.0.0.0:21000");
    public.filter_chains.truncate(1);
    all.add(&public.name, &public, false);
    assert_eq!(versions(&all, Kind::Listener), want);
}

#[test]
fn certificates_rules_and_instances_change_no_listener_and_no_cluster() {
    let before = resources(&setup(), None);
    let mut setup = Setup { authorities: "others".into(), ..setup() };
    let web = setup.services.get_mut("web").unwrap();
    web.certificate = "renewed".into();
    web.rules.default = true;
    let rules = Some(Rules { sources: [("shop".into(), false)].into(), default: true });
    let after =
        resources(&setup, Some(&Endpoints { rules, ..reach(&[("10.0.0.1:1", Transport::Proxy)]) }));
    let is_changed = |kind: &Kind| versions(&before, *kind) != versions(&after, *kind);
    let changed: Vec<_> = Kind::ALL.into_iter().filter(is_changed).collect();
    assert_eq!(changed, [Kind::Secret, Kind::Instances, Kind::Filter]);
}

#[test]
fn only_instances_with_tls_and_an_ip_address_are_sent() {
    let reach = reach(&[
        ("10.0.0.1:21000", Transport::Proxy),
        ("10.0.0.2:5432", Transport::Plain),
        ("10.0.0.3:0", Transport::Native),
        ("[fd00::1]:443", Transport::Native),
        ("db.example:21000", Transport::Proxy),
    ]);
    let got: Assignment = get(&resources(&setup(), Some(&reach)), "service_DB");
    let want = [("10.0.0.1".to_owned(), 21_000), ("fd00::1".to_owned(), 443)];
    assert_eq!(got, assignment("service_DB", want.iter().map(|at| parts::endpoint(at, 1, None))));
}

#[test]
fn each_endpoint_has_its_weight_and_offers_its_selectors() {
    let one = "10.0.0.1:20999";
    let two = "10.0.0.2:21000";
    let selectors = vec![plan::selector("a"), plan::selector("b")];
    let reach = Endpoints {
        weights: [(one.into(), 9)].into(),
        selectors: [(one.into(), selectors.clone())].into(),
        ..reach(&[(one, Transport::Proxy), (two, Transport::Proxy)])
    };
    let all = resources(&setup(), Some(&reach));
    let cluster: Cluster = get(&all, "service_DB");
    let endpoints = get::<Assignment>(&all, "service_DB").endpoints.remove(0).lb_endpoints;
    let got = endpoints.iter().map(|endpoint| {
        let label = endpoint.metadata.as_ref().and_then(|all| all.filter_metadata.values().next());
        let found = cluster.transport_socket_matches.iter().find(|m| m.matches.as_ref() == label);
        let socket = found.map_or(&cluster.transport_socket, |found| &found.transport_socket);
        let context: UpstreamTls = open(&socket.as_ref().unwrap().typed_config);
        let common = context.common_tls_context.unwrap();
        assert!(common.combined_validation_context.is_some());
        (endpoint.load_balancing_weight, common.alpn_protocols)
    });
    assert_eq!(got.collect::<Vec<_>>(), [(Some(9), selectors), (None, Vec::new())]);
    let before = resources(&setup(), None);
    assert_eq!(versions(&all, Kind::Listener), versions(&before, Kind::Listener));
}

#[test]
fn the_address_for_all_of_ipv6_gets_ipv4_too() {
    let mut setup = setup();
    let own = sidecar(&mut setup);
    own.listen = Some(("::".into(), 21_000));
    own.upstreams[0].listen = ("::".into(), 5000);
    for host in ["::", "127.0.0.1"] {
        own.upstreams.push(Upstream { listen: (host.into(), 5001), ..own.upstreams[0].clone() });
    }
    let path = json!({ "Path": "/", "ListenerPort": 9000, "LocalPathPort": 80 });
    own.settings = json!({ "Expose": { "Paths": [path] } });
    let names: Vec<_> = resources(&setup, None).of(Kind::Listener).keys().cloned().collect();
    let want = "exposed:0.0.0.0:9000 exposed:[::]:9000 public_listener:0.0.0.0:21000 \
                public_listener:[::]:21000 upstream:0.0.0.0:5000 upstream:127.0.0.1:5001 \
                upstream:[::]:5000 upstream:[::]:5001";
    assert_eq!(names.join(" "), want);
}

#[test]
fn a_cluster_accepts_only_its_service() {
    let elsewhere =
        Endpoints { service: "pg".into(), datacenter: "dc2".into(), ..Endpoints::default() };
    for (reach, service, dc) in [(None, "db", "dc1"), (Some(&elsewhere), "pg", "dc2")] {
        let cluster: Cluster = get(&resources(&setup(), reach), "service_DB");
        assert_eq!(cluster.connect_timeout.map(|t| (t.seconds, t.nanos)), Some((1, 500_000_000)));
        let context: UpstreamTls = open(&cluster.transport_socket.unwrap().typed_config);
        assert_eq!(context.sni, format!("{service}.default.{dc}.internal.t.consul"));
        let checks = context.common_tls_context.unwrap().combined_validation_context.unwrap();
        assert_eq!(checks.validation_context_sds_secret_config.unwrap().name, CA_SECRET);
        let names = checks.default_validation_context.unwrap().match_typed_subject_alt_names;
        let [only] = &names[..] else { panic!("{names:?}") };
        let accepts = |domain, dc, service: &str| matches(&only.matcher, &uri(domain, dc, service));
        assert!(
            accepts("t.consul", dc, service) && accepts("t.consul", dc, &service.to_uppercase())
        );
        assert_eq!(accepts("other.consul", dc, service), dc == "dc2");
        assert!(!accepts("t.consul", "dc3", service) && !accepts("t.consul", dc, "web"));
        assert!(!accepts("t.consul", dc, &format!("web/ns/default/dc/{dc}/svc/{service}")));
    }
}

/// Whether an RBAC principal matches the certificate URI `name`, by the rules in Envoy's reference.
fn admits(principal: &Principal, name: &str) -> bool {
    match principal {
        Principal { and_ids: Some(all), .. } => all.ids.iter().all(|one| admits(one, name)),
        Principal { not_id: Some(other), .. } => !admits(other, name),
        Principal { authenticated, .. } => {
            matches(&authenticated.as_ref().unwrap().principal_name, name)
        }
    }
}

fn matches(matcher: &Option<StringMatcher>, name: &str) -> bool {
    let StringMatcher { exact, suffix, safe_regex, ignore_case } = matcher.as_ref().unwrap();
    if let Some(given) = safe_regex {
        let whole = regex::bytes::Regex::new(&format!("(?-u)^{}$", given.regex)).unwrap();
        return whole.is_match(name.as_bytes());
    }
    let name = if *ignore_case { name.to_lowercase() } else { name.to_owned() };
    if suffix.is_empty() { name == *exact } else { name.ends_with(suffix) }
}

#[test]
fn the_filter_decides_as_the_rules() {
    for bits in 0..18 {
        let named = [("web", bits % 3), ("shop", bits / 3 % 3)].into_iter();
        let sources = named.filter(|(_, n)| *n < 2).map(|(name, n)| (name.to_owned(), n == 1));
        let rules = Rules { sources: sources.collect(), default: bits >= 9 };
        // `rules` must be present after decoding, because without it Envoy admits everybody.
        let filter = RbacFilter::decode(parts::rules(&rules).any().value).unwrap().rules.unwrap();
        assert!(filter.policies.values().all(|policy| !policy.principals.is_empty()));
        let principals: Vec<_> = filter.policies.values().flat_map(|p| &p.principals).collect();
        for source in ["web", "Web", "shop", "web2", "myweb"] {
            let name = uri("t.consul", "dc2", source);
            let is_admitted = principals.iter().any(|one| admits(one, &name));
            assert_eq!(is_admitted, rules.allow(&source.to_lowercase()), "{source}: {rules:?}");
        }
    }
}

#[test]
fn the_handshake_decides_as_the_rules() {
    let long = "w".repeat(40);
    let named = ["w", "web", "web-2", "x]^\\.", &long, "\u{e9}"];
    for bits in (0..128).step_by(7) {
        let default = bits >= 64;
        let sources = named.iter().enumerate().filter(|(at, _)| bits >> at & 1 == 1);
        let mut rules = Rules { default, ..Rules::default() };
        rules.sources.extend(sources.map(|(_, name)| ((*name).to_owned(), !default)));
        let all: Vec<_> = intentions::allowed_clients(&rules).into_iter().map(Some).collect();
        assert!(!all.is_empty(), "without matchers, Envoy lets everybody in");
        let admits = |source| all.iter().any(|one| matches(one, &uri("t.consul", "dc2", source)));
        for source in
            named[..5].iter().copied().chain(["WEB", "we", "web-", "web-22", &long[1..], "a"])
        {
            assert_eq!(admits(source), rules.allow(&source.to_lowercase()), "{source}: {rules:?}");
        }
        assert!(!admits("shop/svc/web"), "{rules:?}");
    }
}

/// The RBAC filter compares only the end of a SPIFFE URI, so the TLS handshake has to refuse a
/// service name such as `shop/svc/web`.
#[test]
fn a_name_with_slashes_is_no_service() {
    let any = Some(parts::any_service());
    assert!(matches(&any, &uri("t.consul", "dc1", "web")));
    assert!(!matches(&any, &uri("t.consul", "dc1", "shop/svc/web")));
    assert!(!matches(&any, "web.service.consul"));
}

#[test]
fn a_forbidden_upstream_gets_another_listener() {
    let filters = |is_allowed| {
        let rules = Some(Rules { sources: [("web".into(), is_allowed)].into(), default: true });
        let all = resources(&setup(), Some(&Endpoints { rules, ..reach(&[]) }));
        get::<Listener>(&all, "upstream:127.0.0.1:5000").filter_chains.remove(0).filters
    };
    let ([proxy], [refusal, _]) = (&filters(true)[..], &filters(false)[..]) else { panic!() };
    assert_eq!(open::<TcpProxy>(&proxy.typed_config).cluster, "service_DB");
    assert_eq!(open::<RbacFilter>(&refusal.typed_config).rules, Some(Default::default()));
}

#[test]
fn unix_sockets_host_names_and_services_without_a_port() {
    let mut setup = setup();
    let own = sidecar(&mut setup);
    own.upstreams[0].listen = ("/run/db.sock".into(), 0);
    let given = json!({ "LocalBindSocketPath": "/run/db.sock", "LocalBindSocketMode": "0660" });
    own.settings = json!({ "Upstreams": [given] });
    let listener: Listener = get(&resources(&setup, None), "upstream:/run/db.sock:0");
    assert_eq!(listener.address.unwrap().pipe.unwrap().mode, 0o660);
    for (host, port, want) in [("127.0.0.1", 0, (0, 0)), ("/a", 0, (0, 1)), ("app", 80, (1, 1))] {
        sidecar(&mut setup).local = (host.into(), port);
        let local: Cluster = get(&resources(&setup, None), LOCAL_CLUSTER);
        let instances = local.load_assignment.unwrap().endpoints[0].lb_endpoints.len();
        assert_eq!((local.discovery_type, instances), want, "{host}");
    }
}

#[test]
fn exposed_paths_get_listeners_without_tls() {
    let mut setup = setup();
    sidecar(&mut setup).settings = json!({ "Expose": { "Paths": [
        { "Path": "/health?full", "ListenerPort": 9000, "LocalPathPort": 80 },
        { "Path": "/rpc", "ListenerPort": 9000, "LocalPathPort": 81, "Protocol": "http2" },
        { "Path": "/no-port", "LocalPathPort": 80 },
    ]}});
    let all = resources(&setup, None);
    assert_eq!(all.of(Kind::Listener).len(), 3);
    let chain = get::<Listener>(&all, "exposed:0.0.0.0:9000").filter_chains.remove(0);
    assert_eq!(chain.transport_socket, None);
    let manager: HttpManager = open(&chain.filters[0].typed_config);
    let routes = manager.route_config.unwrap().virtual_hosts.remove(0).routes.into_iter();
    let routes = routes.map(|r| {
        let is_http2 = get::<Cluster>(&all, &r.route.unwrap().cluster).protocol_options.len() == 1;
        (r.matches.unwrap().path, is_http2)
    });
    assert_eq!(routes.collect::<Vec<_>>(), [("/health".into(), false), ("/rpc".into(), true)]);
}

#[test]
fn a_proxy_that_needs_a_missing_feature_gets_nothing() {
    let mut setup = setup();
    sidecar(&mut setup).settings = json!({ "Upstreams": [{ "DestinationPeer": "other" }] });
    assert!(
        ProxySetup::new(&setup, ID, false)
            .is_err_and(|why| why.to_string().contains("cluster peering"))
    );
}

fn with_settings(settings: Value) -> Resources {
    let mut setup = setup();
    sidecar(&mut setup).settings = settings;
    resources(&setup, None)
}

#[test]
fn an_upstream_has_its_limits_and_its_passive_health_check() {
    let all = with_settings(json!({ "Upstreams": [
        { "DestinationName": "DB", "Datacenter": "dc2", "Config": { "limits": {} } },
        { "DestinationName": "DB", "Config": {
            "limits": [{ "max_connections": "5", "max_pending_requests": 6 }],
            "PassiveHealthCheck": {
                "Interval": "1.5s", "BaseEjectionTime": 9_000_000_000_u64, "MaxFailures": 2,
                "EnforcingConsecutive5xx": 0, "MaxEjectionPercent": 200,
            },
        } },
    ] }));
    let limits = &get::<Cluster>(&all, "service_DB").circuit_breakers.unwrap().thresholds[0];
    assert_eq!((limits.max_connections, limits.max_pending_requests), (Some(5), Some(6)));
    let want = OutlierDetection {
        consecutive_5xx: Some(2),
        interval: Some(Duration { seconds: 1, nanos: 500_000_000 }),
        base_ejection_time: Some(Duration { seconds: 9, nanos: 0 }),
        max_ejection_percent: Some(100),
        enforcing_consecutive_5xx: Some(0),
    };
    assert_eq!(get::<ClusterAdditions>(&all, "service_DB").outlier_detection, Some(want));

    let zero = json!({ "DestinationName": "DB", "Config": { "Limits": { "MaxConnections": 0 } } });
    let clusters = |settings| versions(&with_settings(settings), Kind::Cluster);
    assert_eq!(clusters(json!({ "Upstreams": [zero] })), clusters(json!({})));
}

const LISTENERS: [&str; 2] = ["public_listener:0.0.0.0:21000", "upstream:127.0.0.1:5000"];

#[test]
fn listeners_balance_connections_in_the_direction_that_is_asked_for() {
    let balanced = |settings| {
        let all = with_settings(settings);
        LISTENERS
            .map(|name| get::<ListenerAdditions>(&all, name).connection_balance_config.is_some())
    };
    let config = json!({ "balance_inbound_connections": "exact_balance" });
    assert_eq!(balanced(json!({ "Config": config })), [true, false]);
    let config = json!({ "BalanceOutboundConnections": "exact_balance" });
    let upstream = json!({ "DestinationName": "DB", "Config": config });
    assert_eq!(balanced(json!({ "Upstreams": [upstream] })), [false, true]);
}

#[test]
fn access_logs_have_their_sink_and_format() {
    for name in LISTENERS {
        let sink = |logs: Value| {
            let listener: Listener = get(&with_settings(json!({ "AccessLogs": logs })), name);
            let filter = listener.filter_chains.last().unwrap().filters.last().unwrap();
            open::<TcpProxyAdditions>(&filter.typed_config).access_log.pop()?.typed_config
        };
        assert_eq!(sink(json!({ "Type": "stderr" })), None);

        let log: StdoutLog = open(&sink(json!({ "Enabled": true })));
        let fields = log.log_format.unwrap().json_format.unwrap().fields;
        assert_eq!(fields["bytes_sent"].string_value.as_deref(), Some("%BYTES_SENT%"));

        let logs = json!({ "Enabled": true, "Type": "stderr", "JSONFormat": r#"{"a": [""]}"# });
        let format = open::<StderrLog>(&sink(logs)).log_format.unwrap().json_format.unwrap();
        let list = format.fields["a"].list_value.as_ref().unwrap();
        assert_eq!(list.values[0].string_value.as_deref(), Some(""));

        let logs = json!({ "enabled": true, "type": "file", "path": "/a", "text_format": "b" });
        let log: FileLog = open(&sink(logs));
        assert_eq!(log.path, "/a");
        assert_eq!(log.log_format.unwrap().text_format_source.unwrap().inline_string, "b\n");
    }
}
