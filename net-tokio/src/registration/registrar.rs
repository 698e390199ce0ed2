//! Registers the services found in Docker or Nomad (a source), and keeps them while the source or
//! the agent is down.
//!
//! A service is removed only when the source reports that it is gone. While the source is
//! unreachable, the registrar connects to the services' ports, and marks a service critical if its
//! port is closed.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind::ConnectionRefused,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_agent::{
    catalog::failures::{Activity, Failures},
    handle::AgentHandle,
    services::{CheckSettings, Found, Local, Outcome, Probe, Source},
};
use quorate_base::{
    connect::{DialError, Limit, dial},
    persist::{checksum, read_file, replace_file, write_until_saved},
    task::Task,
};
use quorate_catalog::record::CheckStatus;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

/// Time between two attempts to reach Docker or Nomad.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two full comparisons of the registered services with Docker or Nomad, which catch
/// missed changes.
pub(super) const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Time between two connection tests of the services' ports, while Docker or Nomad does not answer.
const PORT_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for connecting to a service's port.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of ports that are tested at the same time.
const MAX_CONCURRENT_PROBES: usize = 64;
/// Maximum size of the saved state file that is loaded at startup, in bytes.
const MAX_FILE_BYTES: usize = 64 << 20;
/// Number of characters of a warning that are logged.
const MAX_WARNING_CHARS: usize = 500;

/// The services of one container or allocation.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    pub(super) services: Vec<Found>,
    /// Log lines about problems with the container or allocation. Each is logged once.
    #[serde(skip)]
    pub(super) warnings: BTreeSet<String>,
}

/// The content of `docker-services.json` or `nomad-services.json`. Later versions may add fields.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The host's boot ID. State from an earlier boot is discarded, since no service survives a
    /// reboot.
    boot: String,
    /// The services of each container or allocation, by its ID.
    groups: BTreeMap<String, Group>,
    /// For each service whose port was found closed during an outage of Docker or Nomad: the
    /// connection error, by service ID.
    closed: BTreeMap<String, String>,
    /// The IDs of services refused for using another service's port. A restart does not restore
    /// them, so that they cannot claim the port first.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    barred: BTreeSet<String>,
}

/// A period in which Docker or Nomad does not answer.
struct Outage {
    /// The errors that have been logged during this outage, so that none is logged twice.
    logged: BTreeSet<String>,
    /// When the ports of the services are tested next.
    next_test: Instant,
}

/// Keeps the agent's registry in step with the services of one source, Docker or Nomad.
pub(super) struct Registrar {
    /// `docker` or `nomad`, as in the configuration.
    name: &'static str,
    local: Arc<Local>,
    failures: Arc<Failures>,
    /// The setting `allowed_services`.
    allowed: Vec<String>,
    state: State,
    /// When `apply` next updates the agent's registry from `state`.
    due: Instant,
    /// The warnings about refused services from the last `apply`, so that none is logged twice.
    refused: Vec<String>,
    /// Whether Docker or Nomad has delivered a complete list of services since the agent started,
    /// or since the last outage.
    is_connected: bool,
    /// Set while Docker or Nomad does not answer.
    outage: Option<Outage>,
    /// The IDs of the services whose port has accepted a test connection during the current outage
    /// of Docker or Nomad.
    open: BTreeSet<String>,
    /// The task that saves `state`, and the channel to it. `None` without a data directory.
    saver: Option<(watch::Sender<Vec<u8>>, Task)>,
}

impl Registrar {
    /// Creates a registrar, and registers the services that the agent's previous run has saved in
    /// `dir`. Services with script checks are dropped unless `has_scripts` is true.
    pub(super) fn restore(
        name: &'static str,
        handle: &AgentHandle,
        dir: Option<&Path>,
        settings: CheckSettings,
        has_scripts: bool,
        allowed: &[String],
    ) -> Self {
        let file = format!("{name}-services.json");
        let boot = quorate_host::system::boot_id().unwrap_or_default();
        let saved = dir.and_then(|dir| load(&dir.join(&file))).filter(|saved| saved.boot == boot);
        let mut state = saved.unwrap_or_else(|| State { boot, ..State::default() });
        for group in state.groups.values_mut() {
            let may_run =
                |found: &Found| has_scripts || !found.checks.iter().any(|c| c.probe.is_script());
            group
                .services
                .retain(|found| may_run(found) && is_allowed(allowed, &found.record.name));
        }
        let saver = dir.map(|dir| {
            let (sender, receiver) = watch::channel(Vec::new());
            (sender, Task::start(save(dir.to_owned(), file, receiver)))
        });
        let registrar = Self {
            name,
            local: Arc::clone(handle.local()),
            failures: Arc::clone(&handle.history().failures),
            allowed: allowed.to_vec(),
            due: Instant::now(),
            refused: Vec::new(),
            is_connected: false,
            outage: None,
            open: state.closed.keys().cloned().collect(),
            state,
            saver,
        };
        let mut wanted = registrar.wanted();
        wanted.retain(|found| !registrar.state.barred.contains(&found.id));
        registrar.local.restore_found(Source::Found(name), &wanted, settings);
        registrar
    }

    /// The IDs of the known containers or allocations.
    pub(super) fn owners(&self) -> Vec<String> {
        self.state.groups.keys().cloned().collect()
    }

    /// The known services of a container or allocation.
    pub(super) fn services(&self, owner: &str) -> &[Found] {
        self.state.groups.get(owner).map_or(&[], |group| &group.services)
    }

    /// The container or allocation whose service has this ID.
    pub(super) fn holder(&self, id: &str) -> Option<&str> {
        let has_id = |group: &Group| group.services.iter().any(|found| found.id == id);
        self.state.groups.iter().find(|(_, group)| has_id(group)).map(|(owner, _)| owner.as_str())
    }

    /// Replaces the services of a container or allocation. Takes effect with [`Registrar::apply`].
    pub(super) fn set(&mut self, owner: &str, mut group: Group) {
        for found in
            group.services.extract_if(.., |found| !is_allowed(&self.allowed, &found.record.name))
        {
            group.warnings.insert(format!(
                "service not registered: {} id={} ({}.allowed_services does not have its name)",
                found.record.name, found.id, self.name
            ));
        }
        let none = Group::default();
        let old = self.state.groups.get(owner).unwrap_or(&none);
        if *old == group {
            return;
        }
        group.warnings.difference(&old.warnings).for_each(|line| warn(line));
        self.due = Instant::now();
        if group == none {
            self.state.groups.remove(owner);
        } else {
            self.state.groups.insert(owner.to_owned(), group);
        }
    }

    /// Updates the agent's registry to match the services from Docker or Nomad, and saves them to
    /// disk. If they have not changed, this happens only once per [`RESYNC_INTERVAL`], in case
    /// somebody has deregistered one of them, or freed a service ID that one needs.
    pub(super) fn apply(&mut self) {
        if Instant::now() < self.due {
            return;
        }
        self.due = Instant::now() + RESYNC_INTERVAL;
        let mut wanted = self.wanted();
        let mut refused = Vec::new();
        let ids = |all: &[Found]| all.iter().map(|found| found.id.clone()).collect::<BTreeSet<_>>();
        let all = ids(&wanted);
        if !self.allowed.is_empty() {
            refused =
                self.local.protect_others(&mut wanted, |name| is_allowed(&self.allowed, name));
        }
        self.state.barred = &all - &ids(&wanted);
        refused.extend(self.local.set_found(Source::Found(self.name), &wanted));
        refused.iter().filter(|line| !self.refused.contains(line)).for_each(|line| warn(line));
        self.refused = refused;
        if let (Some((saver, _)), Ok(new)) = (&self.saver, checksum::to_json(&self.state)) {
            saver.send_if_modified(|old| std::mem::replace(old, new) != *old);
        }
    }

    /// Makes the next [`Registrar::apply`] update the agent's registry even if no service has
    /// changed.
    pub(super) fn resync(&mut self) {
        self.due = Instant::now();
    }

    fn wanted(&self) -> Vec<Found> {
        let with_port = |mut found: Found| {
            if let Some(why) = self.state.closed.get(&found.id) {
                let output =
                    format!("{} does not answer, and the port is closed: {why}", self.name);
                let result = Outcome { status: CheckStatus::Critical, output };
                found.add_copied("port", "Port", Some(result));
            }
            found
        };
        self.state.groups.values().flat_map(|g| &g.services).cloned().map(with_port).collect()
    }

    /// Records that Docker or Nomad has delivered a complete list of services, which ends an
    /// outage.
    pub(super) fn connected(&mut self, address: &dyn std::fmt::Display) {
        if !self.is_connected {
            tracing::info!(by = %self.name, addr = %address, "{} connected: {address}", self.name);
            self.is_connected = true;
            self.outage = None;
            self.failures.succeed(Activity::Discovery, self.name);
            self.due = Instant::now();
            self.state.closed.clear();
            self.open.clear();
        }
    }

    /// Records that Docker or Nomad does not answer. Its services stay registered, so their ports
    /// are tested periodically instead.
    pub(super) async fn lost(&mut self, why: &str) {
        self.is_connected = false;
        self.failures.record(Activity::Discovery, self.name, Some(why));
        let outage = self.outage.get_or_insert_with(|| Outage {
            logged: BTreeSet::new(),
            next_test: Instant::now() + 2 * RETRY_INTERVAL,
        });
        // Log only a few reasons per outage, because the text may differ each time.
        if outage.logged.len() < 8 && outage.logged.insert(why.to_owned()) {
            warn(&format!("cannot ask {}: {why} (its services stay; trying again)", self.name));
        }
        if outage.next_test <= Instant::now() {
            outage.next_test = Instant::now() + PORT_INTERVAL;
            let closed = self.closed_ports().await;
            if !closed.keys().eq(self.state.closed.keys()) {
                self.state.closed = closed;
                self.due = Instant::now();
            }
        }
        self.apply();
    }

    /// Connects to the ports of the services for which the agent runs no check itself, and returns
    /// the errors by service ID. A failed connection proves nothing if the port might be UDP or
    /// unreachable from this host, so such a port is reported only if it was open earlier in this
    /// outage.
    async fn closed_ports(&mut self) -> BTreeMap<String, String> {
        let all = self.state.groups.values().flat_map(|group| &group.services);
        let unchecked = all.filter(|found| found.checks.iter().all(|c| c.probe == Probe::Copied));
        let ports: Vec<_> = unchecked.filter_map(PortTest::of).collect();
        let mut closed = BTreeMap::new();
        for batch in ports.chunks(MAX_CONCURRENT_PROBES) {
            let tests: JoinSet<_> = batch.iter().cloned().map(PortTest::run).collect();
            for (port, error) in tests.join_all().await {
                let Some(error) = error else {
                    self.open.insert(port.service_id);
                    continue;
                };
                if port.is_surely_closed(&error) || self.open.contains(&port.service_id) {
                    closed.insert(port.service_id, error.to_string());
                }
            }
        }
        closed
    }
}

/// A TCP connection test that stands in for a service's health while Docker or Nomad does not
/// answer.
#[derive(Clone)]
struct PortTest {
    service_id: String,
    target: String,
    is_tcp: bool,
    is_reachable: bool,
}

impl PortTest {
    fn of(found: &Found) -> Option<Self> {
        Some(Self {
            service_id: found.id.clone(),
            target: found.target.clone()?,
            is_tcp: found.is_tcp,
            is_reachable: found.is_reachable,
        })
    }

    /// Connects to the port. Returns the test, and the error if there was no connection.
    async fn run(self) -> (Self, Option<DialError>) {
        let mut error = dial(&self.target, Limit::new(PORT_TIMEOUT)).await.err();
        if error.is_some() {
            // Try once more, because Docker closes published ports for a moment when it restarts.
            sleep(RETRY_INTERVAL).await;
            error = dial(&self.target, Limit::new(PORT_TIMEOUT)).await.err();
        }
        (self, error)
    }

    fn is_surely_closed(&self, error: &DialError) -> bool {
        let is_refused = matches!(error, DialError::Connect(_, e) if e.kind() == ConnectionRefused);
        self.is_tcp && (self.is_reachable || is_refused)
    }
}

fn is_allowed(allowed: &[String], name: &str) -> bool {
    let name = store::names::key(name);
    let fits = |pattern: &String| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(&store::names::key(prefix)),
        None => store::names::same(pattern, &name),
    };
    allowed.is_empty() || allowed.iter().any(fits)
}

/// Logs a warning that contains untrusted text, shortened and without control characters.
fn warn(line: &str) {
    let line: String = line.chars().take(MAX_WARNING_CHARS).collect();
    tracing::warn!("{}", line.replace(char::is_control, " "));
}

fn load(path: &Path) -> Option<State> {
    let bytes = read_file(path, MAX_FILE_BYTES).map_err(|e| e.to_string()).transpose()?;
    let state = bytes.and_then(|bytes| checksum::from_json(&bytes).map_err(|e| e.to_string()));
    let path = path.display();
    if let Err(e) = &state {
        tracing::warn!(%path, error = %e, "cannot read {path}: {e} (its source is asked again)");
    }
    state.ok()
}

/// Writes each new value of `content` to `file` in `dir`. The file is readable only by its owner,
/// because check definitions can contain passwords.
async fn save(dir: PathBuf, file: String, mut content: watch::Receiver<Vec<u8>>) {
    while content.changed().await.is_ok() {
        let dir = dir.clone();
        let name = file.clone();
        let latest = content.clone();
        let write = move || {
            let bytes = latest.borrow().clone();
            replace_file(&dir, &name, &bytes, true)
        };
        let report =
            |e| tracing::error!(path = %file, error = %e, "{file} not saved: {e} (trying again)");
        write_until_saved(write, report).await;
    }
}

#[cfg(test)]
mod tests;
