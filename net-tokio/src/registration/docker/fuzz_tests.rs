//! Fuzzes container descriptions, which are untrusted: an image's author chooses its labels.

use std::net::{IpAddr, SocketAddr};

use hyper::Uri;
use quorate_agent::services::Probe;
use quorate_certificates::fuzzing::Parser;
use serde_json::{Value, json};

use super::{
    container::Container,
    services::{self, Host},
};
use crate::registration::{config::DockerConfig, registrar::Group};

pub(crate) const CONTAINER: Parser = Parser { check, seeds };

fn container(variables: &[&str], mode: &str) -> Value {
    let health = json!({"Status": "unhealthy", "Log": [{"ExitCode": 1, "Output": "x"}]});
    let at = |ip, port| json!([{"HostIp": ip, "HostPort": port}]);
    json!({
        "Id": "abc", "Name": "/one",
        "State": {"Status": "running", "StartedAt": "2026-01-01T00:00:00Z", "Health": health},
        "Config": {
            "Image": "a/app:1", "StopSignal": "SIGINT", "Env": variables,
            "Labels": {"SERVICE_TAGS": "a,b\\,c"}, "ExposedPorts": {"80/tcp": {}},
        },
        "HostConfig": {"NetworkMode": mode},
        "NetworkSettings": {
            "Ports": {"80/tcp": at("0.0.0.0", "8501"), "53/udp": at("10.0.0.1", "53")},
            "Networks": {"shop": {"IPAddress": "172.18.0.2", "Gateway": "172.18.0.1"}},
        },
    })
}

fn seeds() -> Vec<Vec<u8>> {
    let http = ["SERVICE_CHECK_HTTP=/up", "SERVICE_CHECK_HTTP_METHOD=GET", "SERVICE_ID=w"];
    let tcp = ["SERVICE_8501_NAME=web", "SERVICE_CHECK_TCP=1", "SERVICE_CHECK_PORT=8502"];
    let script = ["SERVICE_NAME=web", "SERVICE_CHECK_SCRIPT=true", "SERVICE_CHECK_INTERVAL=1s"];
    let grpc = ["SERVICE_80_CHECK_GRPC=1", "SERVICE_53_CHECK_TTL=5s", "SERVICE_NETWORK=shop"];
    let all = [(http, "shop"), (tcp, "host"), (script, "container:two"), (grpc, "bridge")];
    all.map(|(variables, mode)| container(&variables, mode).to_string().into()).into()
}

/// Fuzzes the engine's description of a container. No label may make the agent run a command or
/// check its own API, and the services must survive saving and loading.
fn check(data: &[u8]) -> bool {
    let Ok(container) = serde_json::from_slice::<Container>(data) else { return false };
    let _ = (container.is_alive(), container.lacks_network(), container.stop_signal());
    let ip = IpAddr::from([10, 0, 0, 1]);
    let api = SocketAddr::new(ip, 8500);
    let has_services = [false, true].map(|internal| {
        let config = &DockerConfig { internal, ..DockerConfig::default() };
        let is_taken = &|id: &str| id == "x";
        let host = Host { config, name: "n", ip, api: &[api], separates_ipv6: internal, is_taken };
        let group = services::of(&container, &host);
        for check in group.services.iter().flat_map(|found| &found.checks) {
            let target = match &check.probe {
                Probe::Ttl(_) | Probe::Copied => continue,
                Probe::Tcp(target) | Probe::Grpc { target, .. } => target.clone(),
                Probe::Http { url, .. } => {
                    let authority = url.parse::<Uri>().ok().and_then(|u| u.into_parts().authority);
                    let Some(authority) = authority else { continue };
                    authority.to_string()
                }
                other => panic!("labels have defined {other:?}"),
            };
            assert_ne!(target.parse::<SocketAddr>().expect("an IP address and a port"), api);
        }
        assert!(group.services.iter().all(|found| found.id != "x"), "the ID of another service");
        let saved = serde_json::to_string(&group).expect("JSON");
        let read: Group = serde_json::from_str(&saved).expect("a file that can be read");
        assert_eq!(serde_json::to_string(&read).expect("JSON"), saved);
        !group.services.is_empty()
    });
    has_services.contains(&true)
}
