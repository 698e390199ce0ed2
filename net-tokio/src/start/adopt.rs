//! Imports the data directory of a Consul agent: its node ID, gossip keys, tokens, services
//! and checks. State that this agent already has is kept, and Consul's files are only read.
//! The import happens once, unless the host has gone back to Consul since.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
};

use quorate_agent::{
    handle::AgentHandle,
    services::{CheckDefinition, Outcome, Probe, ServiceDefinition},
};
use quorate_base::{
    input::read_file,
    persist::{KEYRING, replace_file},
};
use quorate_catalog::record::CheckStatus;
use quorate_host::{clock, fs};
use quorate_http::{consul_check, consul_service};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use store::consul::{caveats::Caveat, ignored_settings};

use super::{config::AgentConfig, error::StartError};

/// A marker file that says that Consul's data directory was imported. It prevents a second import,
/// which would bring deregistered services back.
const ADOPTED: &str = "consul-adopted";
/// The content of [`ADOPTED`] after an adoption for a live migration. If that migration is
/// abandoned, Consul's state moves on and must be adopted again.
const FOR_MIGRATION: &[u8] = b"live";
/// A marker file for a finished migration, so that the agent knows this without asking a leader.
pub(super) const FINISHED: &str = "consul-migrated";
/// A file with the [`digest`] of Consul's registrations at the time of their import.
const DIGEST: &str = "consul-digest";
/// The folders of Consul's data directory that have a file for each registration.
const CONSULS_REGISTRATIONS: [&str; 2] = ["services", "checks"];
/// The files that this agent writes when it starts, and when its registrations change.
const OWN_ACTIVITY: [&str; 3] = ["state.0", "services.json", "services.journal"];
const TOKENS: &str = "acl-tokens.json";
/// A file that identifies Consul's data directory: Consul always writes it, and quorate never does.
const SERF_SNAPSHOT: &str = "serf/local.snapshot";
const NOT_CONSULS: &str = "it has no serf/local.snapshot; name the data_dir of a Consul agent";
pub(super) const NEEDS_DIRECTORIES: &str = "-consul-addr needs -consul-data-dir and -data-dir";

fn failed(path: &Path) -> impl Fn(io::Error) -> StartError {
    move |source| StartError::Adopt { path: path.into(), source }
}

/// Converts the result of reading `path`, mapping a missing file to `None`.
fn optional<T>(path: &Path, read: io::Result<T>) -> Result<Option<T>, StartError> {
    match read {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(failed(path)),
    }
}

/// Whether Consul's data was adopted for a live migration that never finished and is no longer
/// configured. The adopted data is then outdated.
fn is_abandoned(config: &AgentConfig) -> bool {
    if config.consul_addr.is_some() {
        return false;
    }
    let Some(own) = &config.data_dir else { return false };
    !fs::exists(own.join(FINISHED))
        && fs::read(own.join(ADOPTED)).is_ok_and(|text| text == FOR_MIGRATION)
}

/// A hash of the services and checks in Consul's data directory. `None` if they cannot be read, or
/// if Consul's data has been removed.
fn digest(consul: &Path) -> Option<Vec<u8>> {
    fs::metadata(consul.join(SERF_SNAPSHOT)).ok()?;
    let mut texts = BTreeSet::new();
    for folder in CONSULS_REGISTRATIONS {
        let found = files(&consul.join(folder), &mut Vec::new()).ok()?;
        texts.extend(found.iter().map(Value::to_string));
    }
    Some(Sha256::digest(String::from_iter(texts)).to_vec())
}

/// Whether the host has gone back to Consul after a move by snapshot, so that Consul has the
/// current registrations.
///
/// Adopting them again drops what was registered at this agent, so two signs must agree. Consul's
/// registrations must differ from those that were imported, which rules out a copied directory and
/// a Consul that has merely started. And they must have changed after this agent's last activity.
fn has_returned_to_consul(own: &Path, consul: &Path) -> bool {
    if fs::exists(own.join(FINISHED)) {
        return false;
    }
    let Ok(imported) = read_file(own.join(DIGEST)) else { return false };
    if digest(consul).is_none_or(|current| current == imported) {
        return false;
    }
    let last_write = |dir: &Path, names: &[&str]| {
        names.iter().filter_map(|name| fs::metadata(dir.join(name)).ok()?.modified).max()
    };
    if last_write(consul, &CONSULS_REGISTRATIONS) > last_write(own, &OWN_ACTIVITY) {
        return true;
    }
    let path = consul.display();
    tracing::warn!(
        %path,
        "not adopted from Consul: registrations in {path} have changed while quorate was in use \
         (repeat them at this agent, and remove consul_data_dir)"
    );
    false
}

/// Why the start would fail to find Consul's data, for `quorate validate`.
pub fn adoption_obstacle(config: &AgentConfig) -> Option<String> {
    let Some(consul) = &config.consul_data_dir else {
        return config.consul_addr.is_some().then(|| NEEDS_DIRECTORIES.to_owned());
    };
    let is_missing = |path: PathBuf| matches!(optional(&path, fs::metadata(&path)), Ok(None));
    let own = config.data_dir.as_ref()?;
    let fails = is_missing(own.join(ADOPTED)) && is_missing(consul.join(SERF_SNAPSHOT));
    fails.then(|| failed(consul)(io::Error::other(NOT_CONSULS)).to_string())
}

/// Copies Consul's node ID, keyring and tokens, which startup needs first. Returns Consul's
/// directory if its services still have to be adopted.
pub(super) fn identity(config: &AgentConfig) -> Result<Option<PathBuf>, StartError> {
    let own = config.data_dir.as_deref();
    let Some(consul) = &config.consul_data_dir else { return Ok(None) };
    let is_adopted = own.is_some_and(|own| fs::exists(own.join(ADOPTED)));
    let is_outdated = is_adopted
        && (is_abandoned(config) || own.is_some_and(|own| has_returned_to_consul(own, consul)));
    if is_adopted && !is_outdated {
        return Ok(None);
    }
    let refuse = |why| Err(failed(consul)(io::Error::other(why)));
    if optional(consul, fs::metadata(consul.join(SERF_SNAPSHOT)))?.is_none() {
        return refuse(NOT_CONSULS);
    }
    let Some(own) = own.filter(|own| !fs::exists(own.join(SERF_SNAPSHOT))) else {
        return refuse("quorate needs a data directory of its own; set another -data-dir");
    };
    // An agent that has run before keeps its ID, and the keys that its cluster uses.
    let is_new = !fs::exists(own.join("node-id"));
    let files = [
        (KEYRING, is_new && !config.forgets_keys),
        (TOKENS, config.access.keeps_tokens),
        ("node-id", is_new),
    ];
    let is_missing = |name| !fs::exists(own.join(name)) || is_outdated;
    for (name, _) in files.iter().filter(|(name, wanted)| *wanted && is_missing(*name)) {
        let path = consul.join(name);
        let Some(bytes) = optional(&path, read_file(&path))? else { continue };
        // Before Consul 1.11, the recovery token was called `agent_master`.
        let text =
            String::from_utf8_lossy(&bytes).replace("\"agent_master\":", "\"agent_recovery\":");
        let (dir, name) = name
            .split_once('/')
            .map_or((own.to_owned(), *name), |(dir, name)| (own.join(dir), name));
        fs::create_dir_all(&dir).map_err(failed(&dir))?;
        replace_file(&dir, name, text.as_bytes(), true)?;
    }
    Ok(Some(consul.clone()))
}

/// Parses the JSON files in a directory. A crash of Consul can leave temporary files, which are
/// skipped, and invalid ones, which are noted in `refused`.
fn files(dir: &Path, refused: &mut Vec<String>) -> Result<Vec<Value>, StartError> {
    let mut all = Vec::new();
    for path in optional(dir, fs::read_dir(dir))?.unwrap_or_default() {
        if fs::is_dir(&path) || path.extension().is_some() {
            continue;
        }
        match serde_json::from_slice(&read_file(&path).map_err(failed(&path))?) {
            Ok(file) => all.push(file),
            Err(e) => refused.push(format!("{}: {e}", path.display())),
        }
    }
    Ok(all)
}

/// Reads the check ID and the last reported result from Consul's state `file` of a TTL check.
/// Returns `None` if the TTL has expired or the file is incomplete.
pub(super) fn result(file: &Value) -> Option<(String, Outcome)> {
    result_at(file, clock::since_epoch().as_secs())
}

/// The last report of a TTL check, unless it has expired by the Unix time `now`.
pub(super) fn result_at(file: &Value, now: u64) -> Option<(String, Outcome)> {
    if file["Expires"].as_u64()? <= now {
        return None;
    }
    let status = CheckStatus::named(file["Status"].as_str()?)?;
    let output = file["Output"].as_str()?.into();
    Some((file["CheckID"].as_str()?.into(), Outcome { status, output }))
}

/// What was registered with a Consul agent over HTTP.
#[derive(Default)]
pub(super) struct Registrations {
    pub(super) services: Vec<ServiceDefinition>,
    pub(super) checks: Vec<CheckDefinition>,
    /// The files with the last reports of TTL checks.
    pub(super) reports: Vec<Value>,
    /// TTL checks that were registered as passing or warning and have no current report, each with
    /// its ACL token. No file has their status, so Consul's API must be asked.
    pub(super) unreported: BTreeMap<String, String>,
    pub(super) refused: Vec<String>,
}

pub(super) fn read(consul: &Path) -> Result<Registrations, StartError> {
    // Fail if Consul's data directory is missing. The reads below would take it for a directory
    // without services.
    fs::metadata(consul).map_err(failed(consul))?;
    let mut services = Vec::new();
    let mut checks = Vec::new();
    let mut refused = Vec::new();
    for file in files(&consul.join("services"), &mut refused)? {
        match consul_service(&file) {
            Ok(service) => services.push(service),
            Err(e) => refused.push(format!("service {}: {e}", file["Service"]["ID"])),
        }
    }
    let mut reports = files(&consul.join("checks/state"), &mut refused)?;
    let reported = BTreeSet::from_iter(reports.iter().filter_map(result).map(|(id, _)| id));
    let mut unreported = BTreeMap::new();
    for file in files(&consul.join("checks"), &mut refused)? {
        let check = consul_check(&file).unwrap_or_else(|e| {
            let [id, name, service] = ["CheckID", "Name", "ServiceID"]
                .map(|name| file["Check"][name].as_str().unwrap_or_default());
            refused.push(format!("check {id:?}: {e}"));
            reports.retain(|report| report["CheckID"] != id);
            CheckDefinition::maintenance(id.into(), name, service, e.to_string())
        });
        let began_well = matches!(file["Check"]["Status"].as_str(), Some("passing" | "warning"));
        if began_well && matches!(check.probe, Probe::Ttl(_)) && !reported.contains(&check.id) {
            let token = file["Token"].as_str().unwrap_or_default();
            unreported.insert(check.id.clone(), token.to_owned());
        }
        checks.push(check);
    }
    Ok(Registrations { services, checks, reports, unreported, refused })
}

/// Whether quorate has already run in its data directory, with no migration from Consul pending.
#[doc(hidden)]
pub fn is_settled(config: &AgentConfig) -> bool {
    let Some(own) = &config.data_dir else { return false };
    if config.consul_data_dir.is_none() {
        return fs::exists(own.join("node-id")) && !fs::exists(own.join(SERF_SNAPSHOT));
    }
    fs::exists(own.join(FINISHED))
        || fs::read(own.join(ADOPTED)).is_ok_and(|text| text != FOR_MIGRATION)
}

/// Lists what would be lost in adopting Consul's data from `consul_data_dir`, or without that
/// setting from `data_dir`. The list is empty if the directory is not Consul's.
#[doc(hidden)]
pub fn adoption_warnings(config: &AgentConfig) -> Vec<String> {
    let dir = config.consul_data_dir.as_ref().or(config.data_dir.as_ref());
    let Some(consul) = dir.filter(|dir| fs::exists(dir.join(SERF_SNAPSHOT))) else {
        return Vec::new();
    };
    let found = match read(consul) {
        Ok(found) => found,
        Err(e) => return vec![e.to_string()],
    };
    let mut warnings =
        Vec::from_iter(found.refused.iter().map(|why| format!("not adopted: {why}")));
    for service in found.services.iter().chain(&config.services.services) {
        let proxy = service.sidecar.as_deref().unwrap_or(service);
        for (_, note) in ignored_settings(&proxy.record.extra("Proxy").unwrap_or_default()) {
            warnings.push(format!("proxy {:?}: {note}", proxy.id));
        }
    }
    let has_acls = config.access.switch.is_some_and(|switch| switch.is_on);
    if has_acls && !config.access.keeps_tokens {
        warnings.push(Caveat::UnsavedTokens.to_string());
    }
    warnings
}

/// Registers the services and checks from Consul's data directory, before other members hear of
/// this agent.
pub(super) async fn services(
    consul: Option<PathBuf>,
    handle: &AgentHandle,
    config: &AgentConfig,
) -> Result<(), StartError> {
    let Some((consul, own)) = consul.zip(config.data_dir.as_deref()) else { return Ok(()) };
    let Registrations { services, checks, reports, mut refused, .. } = read(&consul)?;
    if fs::exists(own.join(ADOPTED)) {
        handle.local().align(&services, &checks);
    }
    let results = reports.iter().filter_map(result).collect();
    let adopted = handle.local().adopt(services, checks, results).await;
    refused.extend(adopted.map_err(StartError::Services)?);
    for error in refused {
        tracing::warn!(error, "not adopted from Consul: {error}");
    }
    // A live migration needs no digest, because it follows Consul's registrations all the time.
    if config.consul_addr.is_none()
        && let Some(digest) = digest(&consul)
    {
        replace_file(own, DIGEST, &digest, true)?;
    }
    replace_file(
        own,
        ADOPTED,
        if config.consul_addr.is_some() { FOR_MIGRATION } else { b"" },
        false,
    )?;
    let path = consul.display();
    tracing::info!(%path, "adopted the data directory of Consul: {path}");
    Ok(())
}
