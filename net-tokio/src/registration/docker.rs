//! Watches the containers of Docker, or of Podman through its compatible socket, and registers
//! their services.
//!
//! A Docker event only queues its container for inspection, except that a dead container is
//! deregistered immediately. All containers are also inspected periodically (a round), in case
//! events were missed.
//!
//! A module uses only those below it in this list:
//!
//! - `services` computes the services of a container.
//! - `check` computes the check that a container's labels ask for.
//! - `container` parses the engine's description of a container.
//! - `labels` reads labels and variables.

mod check;
mod container;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz_tests;
mod labels;
mod services;
#[cfg(test)]
mod tests;

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    io::ErrorKind,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use hyper::{StatusCode, header::SERVER};
use quorate_agent::pool::node::NodeHandle;
use quorate_base::{connect::Limit, text::escape};
use quorate_host::{fs, process};
use serde::Deserialize;
use tokio::{
    task::{self, JoinSet},
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::{
    api::{ApiEndpoint, Client, FetchError, REQUEST_TIMEOUT, or_empty, read_more},
    config::{Address, DockerConfig},
    registrar::{Group, RESYNC_INTERVAL, RETRY_INTERVAL, Registrar},
};
use container::Container;
use services::Host;

pub use container::image_name;
pub use labels::{Labels, PortLabels};

/// The stream of container events. The path names no API version, so each engine uses its own.
const EVENTS_PATH: &str = "/events?filters=%7B%22type%22%3A%5B%22container%22%5D%7D";
/// Maximum number of concurrent requests to the container engine. It is above 1, so that a hung
/// inspection of one container does not delay the others.
const MAX_CONCURRENT_REQUESTS: usize = 8;
/// Longest time for which results of container inspections are collected, so that many containers
/// cause only one update of the registry.
const BATCH_TIME: Duration = Duration::from_secs(1);
/// A container's services are deregistered when it gets its stop signal. If it still runs after
/// this time, they are registered again.
const STOP_TIME: Duration = Duration::from_secs(120);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Event {
    action: String,
    actor: Actor,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Actor {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "Attributes", deserialize_with = "or_empty")]
    attributes: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Listed {
    #[serde(rename = "Id")]
    id: String,
}

/// The container engine's response: the list of containers, or the inspection of one.
enum Answer {
    List(Result<Vec<Listed>, FetchError>),
    Container(String, Result<Box<Container>, FetchError>),
}

/// Keeps the services of Docker's or Podman's containers registered, and reconnects when the engine
/// restarts. Never returns.
pub(super) async fn follow(mut config: DockerConfig, node: NodeHandle, mut registrar: Registrar) {
    loop {
        let sockets = engine_sockets();
        let mut existing = sockets.iter().filter(|path| fs::exists(path));
        let first = existing.next();
        let second = existing.next();
        if config.address.is_none()
            && let Some(first) = first
            && let Some(second) = second
            && fs::metadata(first).ok() != fs::metadata(second).ok()
        {
            let first = first.display();
            let second = second.display();
            tracing::warn!(
                addr = %first,
                "docker uses {first}, not {second}; set docker.address to choose"
            );
        }
        // Keep using the first socket found, so that the agent does not switch from Docker to
        // Podman, or back, while the chosen engine restarts.
        config.address = config.address.or_else(|| first.cloned().map(Address::Unix));
        // If no socket was found, try an inaccessible one first: its error is more helpful than
        // "not found".
        let likely = sockets
            .iter()
            .find(|path| fs::metadata(path).is_err_and(|e| e.kind() != ErrorKind::NotFound))
            .unwrap_or(&sockets[0]);
        let address = config.address.clone().unwrap_or_else(|| Address::Unix(likely.clone()));
        let session = EngineSession {
            config: &config,
            node: &node,
            registrar: &mut registrar,
            api: Arc::new(ApiEndpoint { address: address.clone(), tls: None, token: None }),
            separates_ipv6: false,
            changed: VecDeque::new(),
            round: VecDeque::new(),
            is_rounds_turn: false,
            dependents: BTreeSet::new(),
            asked: BTreeMap::new(),
            requests: JoinSet::new(),
            signals: BTreeMap::new(),
        };
        let Err(failure) = session.run().await;
        registrar.lost(&format!("{address}: {failure}")).await;
        sleep(RETRY_INTERVAL).await;
    }
}

/// The sockets of Docker and Podman: those of root, and then those of the agent's user.
pub fn engine_sockets() -> Vec<PathBuf> {
    let own = process::variable_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let dirs = [PathBuf::from("/var/run")].into_iter().chain(own);
    dirs.flat_map(|dir| [dir.join("docker.sock"), dir.join("podman/podman.sock")]).collect()
}

/// The state of one connection to the engine's event stream. It is discarded on a failure.
struct EngineSession<'a> {
    config: &'a DockerConfig,
    node: &'a NodeHandle,
    registrar: &'a mut Registrar,
    api: Arc<ApiEndpoint>,
    /// Whether a binding to `0.0.0.0` excludes IPv6, as in Docker but not in Podman.
    separates_ipv6: bool,
    /// Containers that have to be inspected because of an event, the oldest first.
    changed: VecDeque<String>,
    /// Containers that the current periodic inspection of all containers has not reached yet.
    round: VecDeque<String>,
    /// Which queue was served last. `round` and `changed` alternate, so that neither starves.
    is_rounds_turn: bool,
    /// Containers that share another container's network or want its service ID. They are inspected
    /// again whenever a container is removed.
    dependents: BTreeSet<String>,
    /// The task of the latest inspect request for each container. Responses to earlier requests are
    /// ignored as outdated.
    asked: BTreeMap<String, task::Id>,
    requests: JoinSet<Answer>,
    /// When each container was sent a signal, by container ID and signal number. A container that
    /// has got its stop signal is deregistered before it exits.
    signals: BTreeMap<(String, u8), Instant>,
}

impl EngineSession<'_> {
    async fn run(mut self) -> Result<Infallible, FetchError> {
        // Subscribe to events before listing the containers, so that no change falls in between.
        let mut client = Client::new(Arc::clone(&self.api));
        let (head, mut events) =
            client.begin(EVENTS_PATH, Limit::new(REQUEST_TIMEOUT)).await?.into_parts();
        // Look at all `Server` headers, because a proxy in front of the socket may add its own.
        let mut servers = head.headers.get_all(SERVER).into_iter();
        self.separates_ipv6 = servers.any(|name| name.as_bytes().starts_with(b"Docker"));
        let mut bytes = Vec::new();
        let mut is_listed = false;
        let mut applied = Instant::now();
        let mut resync = interval(RESYNC_INTERVAL);
        resync.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                more = read_more(&mut events, &mut bytes) => {
                    if !more? {
                        return Err(FetchError::EventsEnded);
                    }
                    let end = bytes.iter().rposition(|b| *b == b'\n').map_or(0, |at| at + 1);
                    let lines = bytes[..end].split(|b| *b == b'\n');
                    lines.flat_map(serde_json::from_slice).for_each(|event| self.on_event(event));
                    bytes.drain(..end);
                    self.registrar.apply();
                }
                // List the containers again only once all from the previous list are inspected,
                // which can take a slow engine longer than the interval.
                _ = resync.tick(), if self.round.is_empty() => {
                    self.signals.retain(|_, at| at.elapsed() < STOP_TIME);
                    let mut client = Client::new(Arc::clone(&self.api));
                    let list = async move { Answer::List(client.get("/containers/json").await) };
                    self.requests.spawn(list);
                }
                Some(Ok((request, answer))) = self.requests.join_next_with_id() => match answer {
                    Answer::List(list) => {
                        self.begin_round(list?);
                        is_listed = true;
                    }
                    Answer::Container(id, container) => self.on_answer(request, &id, container),
                }
            }
            self.inspect();
            if is_listed && self.asked.is_empty() {
                self.registrar.connected(&self.api.address);
            }
            let is_idle = self.changed.is_empty() && self.round.is_empty();
            if is_idle || applied.elapsed() >= BATCH_TIME {
                self.registrar.apply();
                applied = Instant::now();
            }
        }
    }

    /// Queues all containers for inspection. Those that have probably died or are new come first.
    fn begin_round(&mut self, list: Vec<Listed>) {
        let listed: BTreeSet<_> = list.into_iter().map(|listed| listed.id).collect();
        let known: BTreeSet<_> = self.registrar.owners().into_iter().collect();
        let news = known.difference(&listed).chain(listed.difference(&known));
        self.round = news.chain(known.intersection(&listed)).cloned().collect();
        self.dependents.retain(|id| listed.contains(id));
        self.registrar.resync();
    }

    fn queue(&mut self, id: String) {
        if !self.changed.contains(&id) {
            self.changed.push_back(id);
        }
    }

    /// Removes the services of a container that has ended.
    fn remove(&mut self, id: &str) {
        self.registrar.set(id, Group::default());
        self.dependents.remove(id);
        self.dependents.clone().into_iter().for_each(|id| self.queue(id));
    }

    fn on_event(&mut self, Event { action, actor: Actor { id, attributes } }: Event) {
        let action = action.split(':').next().unwrap_or_default();
        if matches!(action, "start" | "die" | "died") {
            self.signals.retain(|(container, _), _| *container != id);
        }
        match action {
            "die" | "died" | "destroy" | "remove" => {
                self.asked.remove(&id);
                self.changed.retain(|other| *other != id);
                self.round.retain(|other| *other != id);
                self.remove(&id);
            }
            "kill" => {
                if let Some(signal) = attributes.get("signal").and_then(|text| text.parse().ok()) {
                    self.signals.insert((id.clone(), signal), Instant::now());
                    self.queue(id);
                }
            }
            "start" | "restart" | "restore" | "stop" | "pause" | "unpause" | "rename"
            | "health_status" => self.queue(id),
            _ => {}
        }
    }

    /// The next container to inspect.
    fn next(&mut self) -> Option<String> {
        self.is_rounds_turn = !self.is_rounds_turn;
        match self.is_rounds_turn {
            true => self.round.pop_front().or_else(|| self.changed.pop_front()),
            false => self.changed.pop_front().or_else(|| self.round.pop_front()),
        }
    }

    /// Starts inspecting queued containers, up to [`MAX_CONCURRENT_REQUESTS`] at a time.
    fn inspect(&mut self) {
        while self.requests.len() < MAX_CONCURRENT_REQUESTS
            && let Some(id) = self.next()
        {
            let client = Client::new(Arc::clone(&self.api));
            let inspected = id.clone();
            let request = self.requests.spawn(async move {
                let container = fetch(client, &inspected).await;
                Answer::Container(inspected, container)
            });
            self.asked.insert(id, request.id());
        }
    }

    fn on_answer(
        &mut self,
        request: task::Id,
        id: &str,
        answer: Result<Box<Container>, FetchError>,
    ) {
        if self.asked.get(id) != Some(&request) {
            return;
        }
        self.asked.remove(id);
        let is_stopping = |c: &Container| self.signals.contains_key(&(id.into(), c.stop_signal()));
        match answer {
            Ok(container) if container.is_alive() && !is_stopping(&container) => {
                self.update(id, &container);
            }
            Ok(_) | Err(FetchError::Status { status: StatusCode::NOT_FOUND, .. }) => {
                self.remove(id)
            }
            Err(e) => {
                let line = format!("cannot inspect container {id}: {e} (trying again later)");
                let services = self.registrar.services(id).to_vec();
                self.registrar.set(id, Group { services, warnings: [line].into() });
            }
        }
    }

    /// Computes the services of a container that runs.
    fn update(&mut self, id: &str, container: &Container) {
        let info = &self.node.info;
        let at = self.node.view().local().map_or(info.advertise, |own| own.record.addr);
        let api = [&info.http_addrs, &info.https_addrs, &info.grpc.addrs, &info.grpc.tls_addrs];
        let api: Vec<_> = api.into_iter().flatten().copied().collect();
        let depends =
            Cell::new(container.network_owner().is_some() && container.labels().has_name());
        let is_taken = |service: &str| {
            let is_taken = self.registrar.holder(service).is_some_and(|holder| holder != id);
            depends.set(depends.get() || is_taken);
            is_taken
        };
        let host = Host {
            config: self.config,
            name: info.name.as_str(),
            ip: at.ip(),
            api: &api,
            separates_ipv6: self.separates_ipv6,
            is_taken: &is_taken,
        };
        let group = services::of(container, &host);
        self.registrar.set(id, group);
        if depends.get() {
            self.dependents.insert(id.to_owned());
        } else {
            self.dependents.remove(id);
        }
    }
}

/// Inspects a container, and the one whose network it uses.
async fn fetch(mut client: Client, id: &str) -> Result<Box<Container>, FetchError> {
    let path = |id: &str| format!("/containers/{}/json", escape(id));
    let mut container: Box<Container> = client.get(&path(id)).await?;
    if container.lacks_network()
        && let Some(owner) = container.network_owner().map(path)
    {
        match client.get(&owner).await {
            Ok(owner) => container.share_network(owner),
            Err(FetchError::Status { status: StatusCode::NOT_FOUND, .. }) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(container)
}
