//! What is registered for this host already: in files, at the agent, and in the catalog.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use net_tokio::base::listening::covers;
use quorate_host::net::interfaces;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::host::Port;
use crate::{
    client::{
        http::{Client, HttpError},
        request::{NodeServices, READ_TIMEOUT, Service},
    },
    config::{
        error::ConfigError,
        layout::{self, CONFIG_DIR},
        settings::Settings,
    },
    text::{escape, query},
};

/// The agent's default ports. They count as the agent's even if it cannot be asked for its ports.
const USUAL_PORTS: [u16; 5] = [8300, 8301, 8302, 8500, 8600];

/// The services and ports that are known already, and must not be suggested again.
#[derive(Debug, Default)]
pub(super) struct Registered {
    /// The address under which the agent announces this host.
    pub(super) address: Option<IpAddr>,
    /// Names and IDs that are taken, in lower case.
    pub(super) names: BTreeSet<String>,
    /// Whether the configuration lets the agent register containers.
    pub(super) has_containers: bool,
    /// By port: the IDs of the services, and their addresses if they have an IP address.
    ports: BTreeMap<u16, Vec<(String, Option<IpAddr>)>>,
    /// The names of the services, by their IDs.
    by_id: BTreeMap<String, String>,
    /// The ports on which the agent itself listens, as it has reported them.
    agent: BTreeSet<u16>,
    /// Whether ACLs may have hidden some registrations from this command.
    is_filtered: bool,
}

impl Registered {
    /// Adds the services in these files and directories, or else in the usual directory.
    pub(super) fn add_files(
        &mut self,
        paths: &[&str],
        warnings: &mut Vec<String>,
    ) -> Result<(), ConfigError> {
        let mut settings = Settings::from_paths(paths, None)?;
        let usual = layout::migrated_paths().unwrap_or_else(|| vec![CONFIG_DIR.into()]);
        for path in usual.iter().filter(|path| paths.is_empty() && path.exists()) {
            if let Err(e) = settings.add_path(path, None) {
                warnings.push(format!("cannot see all services in {}: {e}", path.display()));
            }
        }
        self.has_containers = settings.agent.registration.docker.enabled == Some(true);
        for definition in settings.services {
            for one in definition.sidecar.as_deref().into_iter().chain([&definition]) {
                self.add(Service {
                    id: one.id.clone(),
                    service: one.record.name.clone(),
                    address: one.record.address.clone(),
                    port: one.record.port,
                    ports: Some(one.record.ports()),
                    ..Service::default()
                });
            }
        }
        Ok(())
    }

    /// Adds the services that the agent and the catalog have for this host, and the agent's own
    /// ports. A failed request only adds a warning.
    pub(super) async fn add_agent(&mut self, client: &Client, warnings: &mut Vec<String>) {
        let advice = "the output may repeat services that are registered already";
        match self.ask(client).await {
            Err(e @ HttpError::Transport { .. }) => {
                let advice = "the output may repeat services that were registered over HTTP";
                warnings.push(format!("no agent answers, so {advice}: {e}"));
            }
            Err(e) => warnings.push(format!("cannot see all that the agent has: {e}; {advice}")),
            Ok(()) if self.is_filtered => {
                warnings.push(format!("the token may not read all services and nodes; {advice}"));
            }
            Ok(()) => {}
        }
    }

    async fn ask(&mut self, client: &Client) -> Result<(), HttpError> {
        let own: BTreeMap<String, Service> = self.get(client, "/v1/agent/services").await?;
        own.into_values().for_each(|service| self.add(service));
        let agent: Value = self.get(client, "/v1/agent/self").await?;
        for (name, value) in agent["DebugConfig"].as_object().into_iter().flatten() {
            let addresses = value.as_array().into_iter().flatten().filter_map(|address| {
                Some(address.as_str()?.split_once("://")?.1.parse::<SocketAddr>().ok()?.port())
            });
            let port = if name.contains("Port") { value.as_u64() } else { None };
            self.agent.extend(addresses.chain(port.and_then(|port| u16::try_from(port).ok())));
        }
        let address = agent["Member"]["Addr"].as_str().unwrap_or_default();
        self.address = address.parse().ok();
        // The catalog also has what others have registered for this node, or for its address.
        let filter = format!("Address == \"{address}\"");
        let path = query("/v1/catalog/nodes", [("filter", filter.as_str())]);
        let nodes: Vec<Value> = self.get(client, &path).await?;
        let names = nodes.iter().map(|node| &node["Node"]).chain([&agent["Config"]["NodeName"]]);
        for name in names.filter_map(Value::as_str).collect::<BTreeSet<_>>() {
            let path = format!("/v1/catalog/node/{}", escape(name));
            let node: Option<NodeServices> = self.get(client, &path).await?;
            let services = node.and_then(|node| node.services).unwrap_or_default();
            services.into_values().for_each(|service| self.add(service));
        }
        Ok(())
    }

    async fn get<T: DeserializeOwned>(
        &mut self,
        client: &Client,
        path: &str,
    ) -> Result<T, HttpError> {
        let (headers, body) = client.read(path, READ_TIMEOUT).await?;
        let filtered = headers.get("x-consul-results-filtered-by-acls");
        self.is_filtered |= filtered.is_some_and(|value| value == "true");
        serde_json::from_slice(&body).map_err(HttpError::Body)
    }

    fn add(&mut self, service: Service) {
        self.names.extend([&service.id, &service.service].map(|name| name.to_ascii_lowercase()));
        self.by_id.insert(service.id.clone(), service.service.clone());
        let named = service.ports.iter().flatten().map(|named| named.port);
        for port in named.chain([service.port]) {
            let entry = (service.id.clone(), service.address.parse().ok());
            self.ports.entry(port).or_default().push(entry);
        }
    }

    /// The ID of the service that has this port.
    pub(super) fn service(&self, port: &Port) -> Option<&str> {
        // Compare the address, too: a registered service can point to this port on another host.
        let has = |ip: IpAddr| {
            let is_here = || Some(ip) == self.address || is_local(ip);
            port.ips.contains(&ip) || port.ips.iter().any(|own| covers(*own, ip)) && is_here()
        };
        let found = self.ports.get(&port.number)?.iter().find(|(_, ip)| ip.is_none_or(has));
        found.map(|(id, _)| id.as_str())
    }

    /// The name of the service that has this port.
    pub(super) fn name(&self, port: &Port) -> Option<&String> {
        self.by_id.get(self.service(port)?)
    }

    /// Whether a port probably belongs to the agent. This is for ports whose process cannot be
    /// inspected.
    pub(super) fn is_agent(&self, port: u16) -> bool {
        self.agent.contains(&port) || USUAL_PORTS.contains(&port)
    }
}

/// Whether `ip` is one of this host's addresses.
fn is_local(ip: IpAddr) -> bool {
    ip.is_loopback() || interfaces().iter().any(|own| own.address.is_some_and(|own| own.0 == ip))
}
