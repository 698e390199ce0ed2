//! Registers what a source has found, and keeps it while the source or the agent is down.
//!
//! Only an answer of the source removes a service. While there is none, the registrar connects to
//! the ports of the services, and marks those critical that are closed.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind::ConnectionRefused,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_agent::services::{CheckSettings, Found, Local, Outcome, Probe, Source};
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

/// Time between two attempts to reach a source.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two complete comparisons with a source. They repair what events have missed.
pub(super) const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Time between two tests of the ports, while the source does not answer.
const PORT_INTERVAL: Duration = Duration::from_secs(5);
/// Time for one connection to a port.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of ports that are tested at the same time.
const MAX_CONCURRENT_PROBES: usize = 64;
/// Largest file that is read, in bytes.
const MAX_FILE_BYTES: usize = 64 << 20;
/// Number of characters of a warning that are logged.
const MAX_WARNING_CHARS: usize = 500;

/// What a container or an allocation has.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Group {
    pub(super) services: Vec<Found>,
    /// What is wrong with it, as lines for the log. Each is logged once.
    #[serde(skip)]
    pub(super) warnings: BTreeSet<String>,
}

/// The content of the file. It grows with fields.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// Tells this start of the host from others. No service lives through a reboot.
    boot: String,
    /// By the ID of the container or allocation.
    groups: BTreeMap<String, Group>,
    /// Why ports are closed, by the IDs of their services.
    closed: BTreeMap<String, String>,
    /// The IDs of services with the port of another one. A restart must not put them first.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    barred: BTreeSet<String>,
}

/// See the module documentation.
pub(super) struct Registrar {
    /// The name of the source, as in the configuration.
    name: &'static str,
    local: Arc<Local>,
    /// The setting `allowed_services`.
    allowed: Vec<String>,
    state: State,
    /// When the registry has to be compared with `state`.
    due: Instant,
    /// What the registry has refused the last time.
    refused: Vec<String>,
    /// Whether the source has answered since the start, or since the last outage.
    is_connected: bool,
    /// The logged reasons of the current outage, and when the ports are tested next.
    outage: Option<(BTreeSet<String>, Instant)>,
    /// The services that have accepted a connection during the current outage.
    open: BTreeSet<String>,
    /// Takes the content of the file.
    saver: Option<(watch::Sender<Vec<u8>>, Task)>,
}

impl Registrar {
    /// Registers what is saved in `dir`. `has_scripts`: whether checks may run commands.
    pub(super) fn restore(
        name: &'static str,
        local: &Arc<Local>,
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
            local: Arc::clone(local),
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

    /// Replaces what a container or allocation has. It takes effect with [`Registrar::apply`].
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

    /// Registers and saves all changes. Without changes, it does so once in [`RESYNC_INTERVAL`],
    /// because somebody may have removed a service, or one that had its ID.
    pub(super) fn apply(&mut self) {
        if Instant::now() < self.due {
            return;
        }
        self.due = Instant::now() + RESYNC_INTERVAL;
        let (mut wanted, mut refused) = (self.wanted(), Vec::new());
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

    /// Lets the next [`Registrar::apply`] compare everything, even without changes.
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

    /// Notes that the source has told everything.
    pub(super) fn connected(&mut self, address: &dyn std::fmt::Display) {
        if !self.is_connected {
            tracing::info!(by = %self.name, addr = %address, "{} connected: {address}", self.name);
            (self.is_connected, self.outage, self.due) = (true, None, Instant::now());
            self.state.closed.clear();
            self.open.clear();
        }
    }

    /// Notes that the source does not answer, and tests the ports if it is time.
    pub(super) async fn lost(&mut self, why: &str) {
        self.is_connected = false;
        let (told, next) = self
            .outage
            .get_or_insert_with(|| (BTreeSet::new(), Instant::now() + 2 * RETRY_INTERVAL));
        // The text may differ each time, and must not fill the log or the memory.
        if told.len() < 8 && told.insert(why.to_owned()) {
            warn(&format!("cannot ask {}: {why} (its services stay; trying again)", self.name));
        }
        if *next <= Instant::now() {
            *next = Instant::now() + PORT_INTERVAL;
            let closed = self.closed_ports().await;
            if !closed.keys().eq(self.state.closed.keys()) {
                (self.state.closed, self.due) = (closed, Instant::now());
            }
        }
        self.apply();
    }

    /// Connects to the services that have no check which the agent runs itself. A port that may be
    /// for UDP, or out of this host's reach, counts as closed only if it was open before.
    async fn closed_ports(&mut self) -> BTreeMap<String, String> {
        let all = self.state.groups.values().flat_map(|group| &group.services);
        let blind = all.filter(|found| found.checks.iter().all(|c| c.probe == Probe::Copied));
        let port = |f: &Found| Some((f.id.clone(), f.target.clone()?, f.is_tcp, f.is_reachable));
        let ports: Vec<_> = blind.filter_map(port).collect();
        let test = |(id, target, is_tcp, is_reachable): (String, String, bool, bool)| async move {
            let mut error = dial(&target, Limit::new(PORT_TIMEOUT)).await.err();
            if error.is_some() {
                // An engine that starts sets up its ports again.
                sleep(RETRY_INTERVAL).await;
                error = dial(&target, Limit::new(PORT_TIMEOUT)).await.err();
            }
            let is_refused =
                matches!(&error, Some(DialError::Connect(_, e)) if e.kind() == ConnectionRefused);
            (id, is_tcp && (is_reachable || is_refused), error.map(|e| e.to_string()))
        };
        let mut closed = BTreeMap::new();
        for some in ports.chunks(MAX_CONCURRENT_PROBES) {
            let tests: JoinSet<_> = some.iter().cloned().map(test).collect();
            for (id, is_sure, error) in tests.join_all().await {
                match error {
                    None => _ = self.open.insert(id),
                    Some(why) if is_sure || self.open.contains(&id) => drop(closed.insert(id, why)),
                    Some(_) => {}
                }
            }
        }
        closed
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

/// Logs a line that contains what strangers have written.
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

/// Writes each new content to the file. Only its owner can read it: checks can contain passwords.
async fn save(dir: PathBuf, file: String, mut content: watch::Receiver<Vec<u8>>) {
    while content.changed().await.is_ok() {
        let (dir, name, latest) = (dir.clone(), file.clone(), content.clone());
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
