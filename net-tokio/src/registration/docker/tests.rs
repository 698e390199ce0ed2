//! Tests of the services that a container's ports and labels produce.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_agent::services::Probe;
use quorate_catalog::record::CheckStatus;
use serde_json::{Value, json};

use super::{
    container::Container,
    services::{self, Host},
};
use crate::registration::{config::DockerConfig, registrar::Group};

/// A container as the engine describes it. `ports` is a comma-separated list of entries such as
/// `80/tcp 0.0.0.0 8080`.
fn container(variables: &[&str], ports: &str) -> Value {
    let mut published = json!({});
    let mut exposed = json!({});
    for words in ports.split(", ").map(|port| port.split(' ').collect::<Vec<_>>()) {
        exposed[words[0]] = json!({});
        let mut all = published[words[0]].as_array().cloned().unwrap_or_default();
        all.extend(words.get(2).map(|port| json!({"HostIp": words[1], "HostPort": port})));
        published[words[0]] = if all.is_empty() { Value::Null } else { all.into() };
    }
    json!({
        "Id": "abc", "Name": "/one", "State": {"Status": "running"},
        "Config": {
            "Image": "registry:5000/team/app:1@sha256:00", "Env": variables, "Labels": null,
            "ExposedPorts": exposed,
        },
        "HostConfig": {"NetworkMode": "shop"},
        "NetworkSettings": {
            "Ports": published,
            "Networks": {"a": {"IPAddress": "172.17.0.2"}, "shop": {"IPAddress": "172.18.0.2"}},
        },
    })
}

fn group_with(config: &DockerConfig, container: Value) -> Group {
    services::of(&serde_json::from_value(container).unwrap(), &host(config))
}

/// An agent with HTTP on all addresses. Another container has the service ID `taken`.
fn host(config: &DockerConfig) -> Host<'_> {
    const API: &[SocketAddr] = &[SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8500)];
    let ip = [10, 0, 0, 1].into();
    Host { config, name: "host", ip, api: API, separates_ipv6: true, is_taken: &|id| id == "taken" }
}

/// For each service, where its TCP check connects, or why it is critical.
fn targets(group: &Group) -> Vec<String> {
    let each = group.services.iter().map(|found| match found.checks.first().map(|c| &c.probe) {
        Some(Probe::Tcp(target)) => target.clone(),
        _ => found.results.values().map(|result| result.output.as_str()).collect(),
    });
    each.collect()
}

fn group(variables: &[&str], ports: &str) -> Group {
    group_with(&DockerConfig::default(), container(variables, ports))
}

fn shown(group: &Group) -> Vec<String> {
    let each = group.services.iter().map(|found| {
        let r = &found.record;
        format!("{} {} {}:{} {}", found.id, r.name, r.address, r.port, r.tags.join("|"))
    });
    each.map(|line| line.trim_end().to_owned()).collect()
}

fn warns(group: &Group, part: &str) -> bool {
    group.warnings.iter().any(|line| line.contains(part))
}

#[test]
fn names_and_ids_are_those_of_registrator() {
    let one = "80/tcp 0.0.0.0 8080, 81/tcp";
    assert_eq!(shown(&group(&[], one)), ["host:one:80 app :8080"]);
    let named = ["SERVICE_NAME=web", "SERVICE_ID=w", "SERVICE_TAGS=a,,b\\,c, d"];
    assert_eq!(shown(&group(&named, one)), ["w web :8080 a|b,c|d"]);
    let three = "53/udp 0.0.0.0 53, 80/tcp 0.0.0.0 8080, 443/tcp 0.0.0.0 8443";
    let want = ["host:one:53:udp app-53 :53 udp", "host:one:443 app-443 :8443"];
    assert_eq!(shown(&group(&["SERVICE_80_IGNORE=1", "SERVICE_IGNORE=false"], three)), want);
    let some = ["SERVICE_80_NAME=www", "SERVICE_NAME=web", "SERVICE_ID=w", "SERVICE_53_IGNORE=y"];
    assert_eq!(shown(&group(&some, three)), ["w www :8080", "w:443 web-443 :8443"]);
    assert_eq!(group(&["SERVICE_IGNORE=true"], three), Group::default());
    let mut labeled = container(&["SERVICE_NAME=variable"], one);
    labeled["Config"]["Labels"] = json!({"SERVICE_NAME": "label"});
    assert_eq!(shown(&group_with(&DockerConfig::default(), labeled)), ["host:one:80 label :8080"]);
}

#[test]
fn a_port_gets_one_address_that_other_hosts_reach() {
    for (ports, want) in [
        ("80/tcp :: 9001, 80/tcp 0.0.0.0 9002", Some(":9002")),
        ("80/tcp  9001", Some(":9001")),
        ("80/tcp 127.0.0.1 9001, 80/tcp 192.0.2.7 9002", Some("192.0.2.7:9002")),
        ("80/tcp 2001:db8::1 9001", Some("2001:db8::1:9001")),
        ("80/tcp 127.0.0.1 9001", None),
        ("80/tcp :: 9001", None),
    ] {
        let group = group(&[], ports);
        assert_eq!(shown(&group), Vec::from_iter(want.map(|at| format!("host:one:80 app {at}"))));
        assert_eq!(warns(&group, "other hosts cannot reach"), want.is_none(), "{ports}");
    }
}

#[test]
fn networks_and_settings() {
    let default = DockerConfig::default();
    let mut on_host = container(&["SERVICE_9000_NAME=admin"], "80/tcp");
    on_host["HostConfig"]["NetworkMode"] = json!("host");
    let want = ["host:one:80 app-80 :80", "host:one:9000 admin :9000"];
    assert_eq!(shown(&group_with(&default, on_host)), want);
    let two = container(&["SERVICE_80_NAME=web"], "80/tcp 0.0.0.0 8080, 81/tcp");
    let internal = DockerConfig { internal: true, explicit: true, ..default.clone() };
    assert_eq!(shown(&group_with(&internal, two.clone())), ["host:one:80 web 172.18.0.2:80"]);
    let ip = Some([192, 0, 2, 1].into());
    let moved = DockerConfig { ip, tags: vec!["t".into()], ..default.clone() };
    assert_eq!(shown(&group_with(&moved, two)), ["host:one:80 web 192.0.2.1:8080 t"]);
    let mut of_nomad = container(&[], "80/tcp 0.0.0.0 8080");
    of_nomad["Config"]["Labels"] = json!({"com.hashicorp.nomad.alloc_id": "1"});
    assert_eq!(group_with(&default, of_nomad), Group::default());
    let range: Vec<_> = (1..=200).map(|port| format!("{port}/tcp 0.0.0.0 {port}")).collect();
    let many = group(&["SERVICE_7_NAME=echo"], &range.join(", "));
    assert!(shown(&many) == ["host:one:7 echo :7"] && warns(&many, "more than 100 ports"));
    assert_eq!([100, 101].map(|n| group(&[], &range[..n].join(", ")).services.len()), [100, 0]);
}

#[test]
fn only_labels_and_listed_variables_become_metadata() {
    let variables = [
        "SERVICE_REGION=eu",
        "SERVICE_DB_URL=hidden",
        "SERVICE_80_JWT=hidden",
        "SERVICE_CHECK_TOKEN=hidden",
        "SERVICE_81_CHECK_HTTP=https://user:hidden@db/",
    ];
    let mut one = container(&variables, "80/tcp 0.0.0.0 8080, 81/tcp 0.0.0.0 8081");
    one["Config"]["Labels"] = json!({"SERVICE_TEAM": "a", "SERVICE_A.B": "1"});
    let keys = |group: &Group| -> Vec<String> {
        group.services[0].record.meta.iter().map(|(key, _)| key.clone()).collect()
    };
    assert_eq!(keys(&group_with(&DockerConfig::default(), one.clone())), ["team"]);
    let config = DockerConfig { env_meta: vec!["Region".into()], ..DockerConfig::default() };
    let group = group_with(&config, one);
    assert_eq!(keys(&group), ["region", "team"]);
    assert!(!format!("{group:?}").contains("hidden"), "{group:?}");
    for name in ["SERVICE_DB_URL", "SERVICE_80_JWT", "SERVICE_A.B", "SERVICE_CHECK_TOKEN"] {
        assert!(warns(&group, &format!("container one: {name} is ignored")), "{name}");
    }
}

#[test]
fn a_label_takes_no_id_of_another_container() {
    for (id, is_kept) in [
        ("taken", false),
        ("host:pay:80", false),
        ("host:pay:53:udp", false),
        ("pay:health", false),
        ("pay:port", false),
        ("nomad-0a1b2c3d-0000-group-g-web-http", false),
        ("nomad-ui", true),
        ("host:pay", true),
        ("host:one:8080", true),
    ] {
        let group = group(&[&format!("SERVICE_ID={id}")], "80/tcp 0.0.0.0 8080");
        assert_eq!(group.services[0].id, if is_kept { id } else { "host:one:80" });
        assert_eq!(warns(&group, "SERVICE_ID is ignored"), !is_kept, "{id}");
    }
    let two = group(&["SERVICE_ID=host:pay"], "79/tcp 0.0.0.0 79, 80/tcp 0.0.0.0 80");
    assert_eq!(two.services[1].id, "host:one:80");
}

#[test]
fn a_check_connects_only_to_a_tcp_port_of_its_container() {
    let tcp = "SERVICE_CHECK_TCP=true";
    let other = "SERVICE_CHECK_PORT=81";
    for (variables, ports, want) in [
        (&[tcp][..], "53/tcp 0.0.0.0 1, 53/udp 0.0.0.0 2", &["10.0.0.1:1", "10.0.0.1:1"][..]),
        (&[tcp], "53/udp 0.0.0.0 2, 80/tcp 0.0.0.0 1", &["", "10.0.0.1:1"]),
        (&[tcp], "53/udp 0.0.0.0 8500", &["publish the TCP port 53"]),
        (&[tcp, other], "80/udp 0.0.0.0 1, 81/tcp 0.0.0.0 2", &["10.0.0.1:2", "10.0.0.1:2"]),
        (&[tcp, other], "80/tcp 0.0.0.0 1, 81/tcp 127.0.0.1 2", &["127.0.0.1:2"]),
        (&[tcp, other], "80/tcp 0.0.0.0 1, 81/tcp", &["publish the TCP port 81"]),
        (&[tcp, "SERVICE_CHECK_PORT=db:81"], "80/tcp 0.0.0.0 1", &["use the number of a port"]),
    ] {
        let got = targets(&group(variables, ports));
        let fits =
            |(got, want): (&String, &&str)| got.contains(want) && got.is_empty() == want.is_empty();
        assert!(got.len() == want.len() && got.iter().zip(want).all(fits), "{ports}: {got:?}");
    }
    let internal = DockerConfig { internal: true, ..DockerConfig::default() };
    let mut own = container(&[tcp, "SERVICE_CHECK_PORT=8500"], "80/tcp");
    own["NetworkSettings"]["Networks"]["shop"]["IPAddress"] = json!("203.0.113.77");
    assert_eq!(targets(&group_with(&internal, own)), ["203.0.113.77:8500"]);
    for kind in ["HTTP=/", "HTTPS=/", "TCP=true", "GRPC=true"] {
        for port in ["SERVICE_8500_NAME=a", "SERVICE_CHECK_PORT=8500"] {
            let mut on_host = container(&[&format!("SERVICE_CHECK_{kind}"), port], "80/tcp");
            on_host["HostConfig"]["NetworkMode"] = json!("host");
            let got = targets(&group_with(&DockerConfig::default(), on_host));
            assert!(got.last().unwrap().contains("port 8500 is the agent's"), "{kind}: {got:?}");
        }
    }
}

#[test]
fn only_podman_means_ipv6_by_the_ipv4_wildcard() {
    let config = DockerConfig::default();
    let ip = "fd00::1".parse().unwrap();
    let one = serde_json::from_value(container(&[], "80/tcp 0.0.0.0 8080")).unwrap();
    for separates_ipv6 in [true, false] {
        let group = services::of(&one, &Host { ip, separates_ipv6, ..host(&config) });
        assert_eq!(group.services.is_empty(), separates_ipv6);
    }
}

#[test]
fn a_label_chooses_the_network() {
    let internal = DockerConfig { internal: true, ..DockerConfig::default() };
    for (name, want, is_reachable) in [
        ("a", "172.17.0.2", false),
        ("front", "172.19.0.2", true),
        ("missing", "172.18.0.2", false),
    ] {
        let mut one = container(&[&format!("SERVICE_80_NETWORK={name}")], "80/tcp");
        one["Config"]["Labels"] = json!({"com.docker.compose.project": "p"});
        // A service counts as reachable if its gateway is a local address, as in a bridge network
        // (`p_front`) but not in a macvlan network (`a`).
        let networks = &mut one["NetworkSettings"]["Networks"];
        networks["p_front"] = json!({"IPAddress": "172.19.0.2", "Gateway": "127.0.0.1"});
        networks["a"]["Gateway"] = json!("203.0.113.78");
        let group = group_with(&internal, one);
        let found = &group.services[0];
        assert_eq!((found.record.address.as_str(), found.is_reachable), (want, is_reachable));
        assert_eq!(group.warnings.len(), usize::from(name == "missing"));
    }
    let published = group(&["SERVICE_NETWORK=a"], "80/tcp 0.0.0.0 8080");
    assert!(warns(&published, "set docker.internal"));
}

#[test]
fn pods_shared_networks_and_swarm() {
    let config = DockerConfig::default();
    for (name, image, is_infra) in [
        ("/3f2c9d81b7aa-infra", "", true),
        ("/holder", "localhost/podman-pause:4.3.1-0", true),
        ("/shop-infra", "app", false),
    ] {
        let mut one = container(&[], "80/tcp  8080");
        one["Name"] = json!(name);
        one["Config"]["Image"] = json!(image);
        assert_eq!(group_with(&config, one).services.is_empty(), is_infra, "{name}");
    }
    for (started, is_shared) in [("2025-01-01T00:00:01Z", true), ("2025-01-01T00:00:01.6Z", false)]
    {
        let mut owner = container(&[], "80/tcp 0.0.0.0 8080");
        owner["State"]["StartedAt"] = json!(started);
        let mut guest = container(&["SERVICE_80_NAME=files"], "80/tcp");
        guest["State"]["StartedAt"] = json!("2025-01-01T00:00:01.5Z");
        guest["HostConfig"]["NetworkMode"] = json!("container:vpn");
        guest["NetworkSettings"] = json!({});
        let mut guest: Container = serde_json::from_value(guest).unwrap();
        guest.share_network(serde_json::from_value(owner).unwrap());
        let group = services::of(&guest, &host(&config));
        assert_eq!(shown(&group) == ["host:one:80 files :8080"], is_shared);
        assert_eq!(warns(&group, "on the container vpn"), !is_shared);
    }
    for variable in ["SERVICE_NAME=shop", "SERVICE_80_NAME=shop"] {
        let mut task = container(&[variable], "80/tcp");
        task["Config"]["Labels"] = json!({"com.docker.swarm.task.id": "1"});
        assert!(warns(&group_with(&config, task), "mode=host"));
    }
}

#[test]
fn a_container_has_limited_services_and_warnings() {
    for count in [256, 257] {
        let names = (1..=count).map(|port| format!("SERVICE_{port}_NAME=a"));
        let all: Vec<_> = names.chain((0..101).map(|n| format!("SERVICE_X{n}=1"))).collect();
        let mut one = container(&all.iter().map(String::as_str).collect::<Vec<_>>(), "80/tcp");
        one["HostConfig"]["NetworkMode"] = json!("host");
        let group = group_with(&DockerConfig::default(), one);
        assert_eq!((group.services.len(), group.warnings.len()), (256, 100));
        assert!(warns(&group, "up to 256"));
    }
}

#[test]
fn checks() {
    let probe = |variables: &[&str]| {
        let config = DockerConfig { enable_script_checks: true, ..DockerConfig::default() };
        let group = group_with(&config, container(variables, "80/tcp 0.0.0.0 8080"));
        assert_eq!(group.services[0].checks[0].id, "service:host:one:80");
        group.services[0].checks[0].probe.clone()
    };
    let tcp = probe(&["SERVICE_CHECK_HTTP=/", "SERVICE_80_CHECK_TCP=true"]);
    assert_eq!(tcp, Probe::Tcp("10.0.0.1:8080".into()));
    let Probe::Http { url, disable_redirects, tls, .. } = probe(&[
        "SERVICE_CHECK_HTTPS=/up?a=b",
        "SERVICE_CHECK_HTTPS_METHOD=put",
        "SERVICE_CHECK_TLS_SKIP_VERIFY=true",
    ]) else {
        panic!("not HTTP");
    };
    assert!(url == "https://10.0.0.1:8080/up?a=b" && disable_redirects && tls.skip_verify);
    let script = ["/bin/sh", "-c", "nc -z 10.0.0.1 8080"].map(String::from).to_vec();
    let label = "SERVICE_CHECK_SCRIPT=nc -z $SERVICE_IP $SERVICE_PORT";
    assert_eq!(probe(&[label]), Probe::Script(script));
    assert!(matches!(probe(&["SERVICE_CHECK_CMD=true"]), Probe::Docker { .. }));
    assert!(matches!(probe(&["SERVICE_CHECK_TTL=30s"]), Probe::Ttl(_)));
    assert!(matches!(probe(&["SERVICE_CHECK_GRPC=true"]), Probe::Grpc { .. }));
}

#[test]
fn a_check_that_cannot_run_makes_the_service_critical() {
    for (variables, part) in [
        (&["SERVICE_CHECK_SCRIPT=true"][..], "SERVICE_CHECK_SCRIPT may not run a command"),
        (&["SERVICE_CHECK_HTPP=/"], "use a check such as SERVICE_CHECK_HTTP"),
        (&["SERVICE_80_CHECK_CMD=true"], "SERVICE_80_CHECK_CMD may not run a command"),
        (&["SERVICE_CHECK_HTTP=@example.test/"], "begins with a slash"),
        (&["SERVICE_CHECK_TCP=true", "SERVICE_CHECK_INTERVAL=5"], "SERVICE_CHECK_INTERVAL=\"5\""),
        (&["SERVICE_CHECK_TCP=true", "SERVICE_CHECK_INITIAL_STATUS=up"], "use passing"),
    ] {
        let group = group(variables, "80/tcp 0.0.0.0 8080");
        let found = &group.services[0];
        assert!(found.checks.iter().all(|check| check.probe == Probe::Copied), "{part}");
        let result = &found.results["service:host:one:80:labels"];
        assert!(result.status == CheckStatus::Critical && result.output.contains(part), "{part}");
        assert!(warns(&group, part), "{part}");
    }
}
