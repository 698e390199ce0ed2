//! The parts of the engine's description of a container that registration needs.

use std::{collections::BTreeMap, net::IpAddr};

use quorate_agent::services::Outcome;
use quorate_catalog::record::CheckStatus;
use serde::{Deserialize, de::IgnoredAny};

use super::labels::Labels;
use crate::registration::api::or_empty;

/// The answer to `/containers/ID/json`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) id: String,
    name: String,
    state: State,
    pub(super) config: Config,
    #[serde(default, deserialize_with = "or_empty")]
    host_config: HostConfig,
    #[serde(default, deserialize_with = "or_empty")]
    pub(super) network_settings: NetworkSettings,
    /// If this container shares another container's network namespace: that container's network
    /// mode.
    #[serde(skip)]
    shared_mode: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    status: String,
    started_at: String,
    #[serde(deserialize_with = "or_empty")]
    health: Health,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
    #[serde(deserialize_with = "or_empty")]
    log: Vec<Run>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Run {
    exit_code: i64,
    output: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Config {
    image: String,
    stop_signal: Option<String>,
    /// The environment variables, each as `NAME=VALUE`.
    #[serde(deserialize_with = "or_empty")]
    env: Vec<String>,
    #[serde(deserialize_with = "or_empty")]
    labels: BTreeMap<String, String>,
    /// The exposed ports, with keys such as `80/tcp`.
    #[serde(deserialize_with = "or_empty")]
    pub(super) exposed_ports: BTreeMap<String, IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    network_mode: String,
    #[serde(deserialize_with = "or_empty")]
    annotations: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    /// Where each port is published, with keys such as `80/tcp`.
    #[serde(deserialize_with = "or_empty")]
    pub(super) ports: BTreeMap<String, Option<Vec<Binding>>>,
    #[serde(deserialize_with = "or_empty")]
    networks: BTreeMap<String, Network>,
}

/// Where a port is published.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Binding {
    /// The address on which the port is published. Empty means all addresses.
    pub(super) host_ip: String,
    pub(super) host_port: String,
}

/// The addresses of a container in one network.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Network {
    #[serde(rename = "IPAddress")]
    ipv4: String,
    #[serde(rename = "GlobalIPv6Address")]
    ipv6: String,
    #[serde(rename = "Gateway")]
    ipv4_gateway: String,
    #[serde(rename = "IPv6Gateway")]
    ipv6_gateway: String,
}

impl Network {
    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.ipv4.parse().or_else(|_| self.ipv6.parse()).ok()
    }

    /// The network's gateway. In a bridge network, the gateway is an address of this host.
    pub(super) fn gateway(&self) -> Option<IpAddr> {
        self.ipv4_gateway.parse().or_else(|_| self.ipv6_gateway.parse()).ok()
    }
}

/// The name of an image without registry, path and tag, or `None` if it is only a digest.
pub fn image_name(image: &str) -> Option<&str> {
    let name = image.split('@').next()?.rsplit('/').next()?.split(':').next()?;
    let is_digest = name.len() >= 12 && name.bytes().all(|b| b.is_ascii_hexdigit());
    (!is_digest && !matches!(name, "" | "sha256")).then_some(name)
}

impl Container {
    pub(super) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// The name of the container's services, unless labels give them one.
    pub(super) fn default_name(&self) -> &str {
        image_name(&self.config.image).unwrap_or_else(|| self.name())
    }

    pub(super) fn labels(&self) -> Labels<'_> {
        Labels::new(&self.config.env, &self.config.labels)
    }

    pub(super) fn is_alive(&self) -> bool {
        matches!(self.state.status.as_str(), "running" | "paused")
    }

    fn network_mode(&self) -> &str {
        self.shared_mode.as_deref().unwrap_or(&self.host_config.network_mode)
    }

    pub(super) fn is_on_host_network(&self) -> bool {
        self.network_mode() == "host"
    }

    pub(super) fn is_swarm_task(&self) -> bool {
        self.config.labels.contains_key("com.docker.swarm.task.id")
    }

    /// The ID or name of another container whose network namespace this container uses.
    pub(super) fn network_owner(&self) -> Option<&str> {
        self.host_config.network_mode.strip_prefix("container:")
    }

    /// Whether this container's ports must be read from [`Container::network_owner`]. Podman shows
    /// the ports for all containers of a pod, but Docker shows them only for the owner.
    pub(super) fn lacks_network(&self) -> bool {
        let NetworkSettings { ports, networks } = &self.network_settings;
        self.network_owner().is_some()
            && ports.is_empty()
            && networks.is_empty()
            && self.labels().has_name()
    }

    /// Copies the ports and addresses of `owner`, the container whose network namespace this
    /// container has joined. Does nothing if `owner` has stopped or restarted since, because a
    /// restart gives it a new namespace.
    pub(super) fn share_network(&mut self, owner: Self) {
        let started = |of: &Self| of.state.started_at.parse::<jiff::Timestamp>().ok();
        if owner.is_alive() && started(&owner).zip(started(self)).is_none_or(|(a, b)| a <= b) {
            self.network_settings = owner.network_settings;
            self.shared_mode = Some(owner.host_config.network_mode);
        }
    }

    /// Whether the container is registered only with an explicit service name. That holds if Nomad
    /// started it, or if it is part of a pod, whose containers all show the same ports.
    pub(super) fn is_managed(&self) -> bool {
        self.config.labels.contains_key("com.hashicorp.nomad.alloc_id")
            || self.network_owner().is_some()
            || self.is_infra()
    }

    /// Whether this is a pod's infra container, which only holds the network namespace. Names are
    /// checked too, because older versions of Podman send no annotations.
    fn is_infra(&self) -> bool {
        let manager = self.host_config.annotations.get("io.container.manager");
        let is_pod = |pod: &str| {
            let is_id = pod.len() == 12 && pod.bytes().all(|b| b.is_ascii_hexdigit());
            is_id || manager.is_some_and(|name| name == "libpod")
        };
        self.name().strip_suffix("-infra").is_some_and(is_pod)
            || matches!(image_name(&self.config.image), Some("podman-pause" | "pause"))
    }

    /// The network that the container was started in, or else the first in which it has an address.
    pub(super) fn first_network(&self) -> Option<&Network> {
        let networks = &self.network_settings.networks;
        let mut all = networks.get(self.network_mode()).into_iter().chain(networks.values());
        all.find(|network| network.ip().is_some())
    }

    /// The container's network with this name, with or without the project prefix that Compose
    /// adds.
    pub(super) fn network(&self, name: &str) -> Option<&Network> {
        let networks = &self.network_settings.networks;
        let project = self.config.labels.get("com.docker.compose.project");
        let of_project = || networks.get(&format!("{}_{name}", project?));
        networks.get(name).or_else(of_project).filter(|network| network.ip().is_some())
    }

    /// The Linux number of the signal that `docker stop` sends first.
    pub(super) fn stop_signal(&self) -> u8 {
        let name = self.config.stop_signal.as_deref().unwrap_or_default().to_ascii_uppercase();
        match name.trim_start_matches("SIG") {
            "HUP" => 1,
            "INT" => 2,
            "QUIT" => 3,
            "USR1" => 10,
            "USR2" => 12,
            "WINCH" => 28,
            "RTMIN+3" => 37,
            other => other.parse().unwrap_or(15),
        }
    }

    /// The result of the container's `HEALTHCHECK`, if it has one. A paused container is critical.
    pub(super) fn health(&self) -> Option<Outcome> {
        let Health { status, log } = &self.state.health;
        let (status, output) = match (status.as_str(), log.iter().rfind(|r| r.exit_code != 0)) {
            _ if self.state.status == "paused" => (CheckStatus::Critical, "paused".to_owned()),
            ("" | "none", _) => return None,
            ("healthy", _) => (CheckStatus::Passing, status.clone()),
            ("unhealthy", Some(Run { exit_code, output })) => {
                let output = format!("unhealthy: exit code {exit_code} {}", output.trim());
                (CheckStatus::Critical, output.trim_end().to_owned())
            }
            _ => (CheckStatus::Critical, status.clone()),
        };
        Some(Outcome { status, output })
    }
}
