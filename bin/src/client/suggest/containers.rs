//! The ports that containers publish, from Docker and Podman.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use net_tokio::{
    base::listening::{Protocol, covers},
    registration::{Labels, PortLabels, engine_sockets, image_name},
};
use serde::Deserialize;

use super::{
    host::{Labeled, Owner, Port},
    programs,
};
use crate::{
    client::{
        addr::Endpoint,
        http::{Client, HttpError},
    },
    text::escape,
};

/// An element of `/containers/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Container {
    id: String,
    names: Option<Vec<String>>,
    image: String,
    labels: Option<BTreeMap<String, String>>,
    ports: Option<Vec<Published>>,
    /// The container's environment variables, as `NAME=VALUE`.
    #[serde(skip)]
    env: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Published {
    #[serde(rename = "IP")]
    ip: String,
    private_port: u16,
    /// 0 if the port is not published.
    public_port: u16,
    #[serde(rename = "Type")]
    protocol: String,
}

/// Adds the ports that containers publish. They replace the entries in `ports` for the engine's own
/// forwarding sockets.
pub(super) async fn add(ports: &mut Vec<Port>, warnings: &mut Vec<String>) {
    let mut published = BTreeMap::new();
    for path in engines(warnings) {
        let client = Client::new(Endpoint::Unix(path.clone()), Vec::new());
        match client.get_raw::<Vec<Container>>("/containers/json").await {
            Ok(all) => {
                for mut container in all {
                    container.add_variables(&client).await;
                    container.add_to(&mut published);
                }
            }
            Err(e) => warnings.push(format!(
                "cannot see the containers of {}; check that the engine runs and that you may use \
                 it: {}",
                path.display(),
                engine_error(&e)
            )),
        }
    }
    for mut new in published.into_values() {
        let is_same = |old: &mut Port| {
            let overlaps = |a: &IpAddr| new.ips.iter().any(|b| covers(*a, *b) || covers(*b, *a));
            let is_placed = (old.protocol, old.number) == (new.protocol, new.number);
            is_placed && !old.owner.group.starts_with('/') && old.ips.iter().any(overlaps)
        };
        new.has_socket = ports.extract_if(.., is_same).count() > 0;
        ports.push(new);
    }
    ports.sort_by_key(|port| (port.number, port.protocol));
}

/// Describes a failed request to a container engine, without the advice that is meant for agents.
fn engine_error(error: &HttpError) -> String {
    match error {
        HttpError::Body(cause) => format!("unexpected answer: {cause}"),
        other => other.to_string(),
    }
}

/// The sockets of the engines: the one in `DOCKER_HOST`, or else the usual ones that exist.
fn engines(warnings: &mut Vec<String>) -> BTreeSet<PathBuf> {
    if let Some(host) = env::var("DOCKER_HOST").ok().filter(|host| !host.is_empty()) {
        let path = host.strip_prefix("unix://").map(PathBuf::from);
        if path.is_none() {
            let what = "cannot see containers: DOCKER_HOST is not a socket of this host";
            warnings.push(format!("{what}; unset it, or write unix:///PATH"));
        }
        return path.into_iter().collect();
    }
    // Resolve links, so that Podman is asked only once if Docker's socket is a link to its socket.
    let existing = |path| match fs::canonicalize(&path) {
        Err(e) if e.kind() == ErrorKind::NotFound => None,
        found => Some(found.unwrap_or(path)),
    };
    engine_sockets().into_iter().filter_map(existing).collect()
}

impl Container {
    async fn add_variables(&mut self, client: &Client) {
        let path = format!("/containers/{}/json", escape(&self.id));
        // The container may have ended since it was listed.
        let Ok(details) = client.get_raw::<serde_json::Value>(&path).await else { return };
        let all = details["Config"]["Env"].as_array().into_iter().flatten();
        self.env = all.filter_map(|pair| Some(pair.as_str()?.to_owned())).collect();
    }

    fn add_to(&self, all: &mut BTreeMap<(u16, Protocol, String), Port>) {
        let none = BTreeMap::new();
        let labels = Labels::new(&self.env, self.labels.as_ref().unwrap_or(&none));
        let published = || self.ports.iter().flatten().filter(|port| port.public_port > 0);
        let inner: BTreeSet<_> = published().map(|port| port.private_port).collect();
        let has_several = inner.len() > 1;
        for port in published() {
            let protocol = match port.protocol.as_str() {
                "tcp" => Protocol::Tcp,
                "udp" => Protocol::Udp,
                _ => continue,
            };
            let number = port.public_port;
            let inner = port.private_port;
            let new = || {
                let ips = BTreeSet::new();
                let owner = self.owner(&labels, inner, has_several);
                Port { protocol, number, inner, ips, has_socket: false, owner }
            };
            let ips = &mut all.entry((number, protocol, self.id.clone())).or_insert_with(new).ips;
            ips.insert(port.ip.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into()));
        }
    }

    /// Describes the container as the owner of one of its ports. A port with labels of its own
    /// becomes a separate service, and all other ports form one service.
    fn owner(&self, labels: &Labels<'_>, port: u16, has_several: bool) -> Owner {
        let label = |name: &str| self.labels.as_ref()?.get(name).map(String::as_str);
        let own = self.names.iter().flatten().next().map(|name| name.trim_start_matches('/'));
        let image = image_name(&self.image);
        let known = image.and_then(programs::by_name);
        let compose = label("com.docker.compose.service");
        let project = label("com.docker.compose.project").unwrap_or_default();
        let labeled = |labels: &PortLabels<'_>| Labeled {
            has_name: labels.name.is_some(),
            id: labels.id.map(str::to_owned),
            tags: labels.tags.clone(),
            meta: labels.meta(&[], &mut |_| {}),
            has_check: labels.has_check(),
            compose: compose.map(|service| (project.to_owned(), service.to_owned())),
        };
        let general = labeled(&labels.of_port(0));
        let labels = labels.of_port(port);
        let labeled = labeled(&labels);
        let is_alike = labeled == Labeled { has_check: labeled.has_check, ..general };
        let is_apart = labels.has_own_name || !is_alike;
        let name = labels.name.or(compose).or(known.map(|known| known.name)).or(image).or(own);
        Owner {
            program: Some("container".into()),
            group: format!("/{}/{}", self.id, if is_apart { port } else { 0 }),
            name: name.map(|name| labels.service_name(name, is_apart && has_several)),
            known,
            is_forwarded: true,
            is_ignored: labels.is_ignored,
            labeled,
            about: format!("container {}, image {}", own.unwrap_or(&self.id), self.image),
            ..Owner::default()
        }
    }
}
