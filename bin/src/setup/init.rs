//! `quorate init`: creates a cluster with this host as its first server.

use std::{
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use net_tokio::{
    certificates::{
        issuer::now,
        tls::{Authority, read_authority},
    },
    enrollment::{Anchor, ENFORCE_HOSTS, FIRST_CA},
};
use quorate_host::{clock, fs, random};
use store::{consul, manage::ops::authority_from, state::State};

use super::{
    error::{Result, SetupError},
    machine,
    service::{Rewritten, Service, check_agent_stopped, stop_former_proxy},
    site::{Site, file_error},
    template::{self, HostSettings},
};
use crate::{
    cli::parse::Parsed,
    client::{snapshot::check_cluster, snapshot_reader::SnapshotReader},
    config::{
        layout::{
            self, CA, FOUNDER, HOST_TOKEN, MANAGEMENT_TOKEN, RESTORE_PENDING, SERVERS, SETTINGS,
        },
        local_state::{LocalState, Origin},
    },
    output::{note, say},
};

/// The agent CA is in the configuration, so nothing rotates it automatically.
const CA_LIFETIME: Duration = Duration::from_hours(24 * 365 * 30);
/// The beginning of 2026. The CA is valid from 1970 until 30 years after that or later, so it stays
/// valid when a wrong clock is corrected.
const EARLIEST_TIME: Duration = Duration::from_hours(490_896);

const NO_UNDO: &str = "Undo will be off, as in the cluster of the snapshot. To turn it on, run \
    'sudo quorate operator journal -keep-values', with -exclude for each prefix with secrets.\n";
/// A new gossip key keeps the former servers out, and other datacenters with them.
const NEW_KEY: &str = "The restored cluster has a new gossip key. If it was federated, the other \
    datacenters are cut off until you link them again with 'quorate invite -datacenter' in the \
    primary and 'quorate join'. Those that were set up by hand need the key \
    (docs/reference/federation.md).\n";
/// A snapshot does not say which ports its servers had.
const FORMER_PORTS: &str = "Clients look for this server at the address and the ports of a lost \
    server. If those ports differ from this host's, as after a live migration from Consul, set \
    the same 'ports' here, and restart the agent (docs/guides/recovery.md).\n";

pub(super) async fn run(p: &Parsed) -> Result {
    let reader = SnapshotReader::from_flags(p).map_err(SetupError::Invalid)?;
    let mut site = Site::open(p)?;
    let snapshot = p.one("restore").map(Path::new);
    let pending = site.dir.join(RESTORE_PENDING);
    if site.is_adopted() {
        return Err(site.in_use("this host has joined a cluster"));
    } else if let LocalState::Enrolled { origin, .. } = site.state() {
        check_repetition(&site, origin, snapshot.is_some())?;
        if let Some(snapshot) = snapshot {
            check_cluster(&site.dir, snapshot, &reader).map_err(SetupError::Invalid)?;
        }
        say("This host has created its cluster already.\n");
        if p.switch("enforce").is_some() {
            say("Its enforcement of host policies changes only with 'quorate hosts -enforce'.\n");
        }
    } else {
        site.check_unused(true).map_err(|e| point_to_adoption(&site, e))?;
        check_agent_stopped(&site.dir).await?;
        let restored = snapshot.map(|path| (path, &reader));
        let is_enforced = create(&mut site, restored, p.switch("enforce"), None).await?;
        say(&format!(
            "Created a cluster with gossip encryption, TLS, ACLs and hourly snapshots.\n  \
             Settings:          {}\n  Management token:  {}\n",
            site.dir.join(SETTINGS).display(),
            site.dir.join(MANAGEMENT_TOKEN).display()
        ));
        if !is_enforced {
            say("Host policies are not enforced until you run 'sudo quorate hosts -enforce'.\n");
        }
    }
    site.share()?;
    if snapshot.is_some() && p.given("identity").is_some() {
        note("New snapshots are not encrypted until you set snapshots.recipients again.\n");
    }
    let Some(service) = Service::start(p, (&site.dir, false), Rewritten::Nothing).await? else {
        if let Some(snapshot) = snapshot {
            let command = reader.restore_command(snapshot);
            say(&format!("When the agent is up, restore the data:\n  {command}\n"));
        }
        return Ok(());
    };
    if let Some(snapshot) = snapshot {
        service.wait_for_leader().await?;
        // Once the cluster is in use, no repeated command may restore over it.
        fs::remove_guarded(&pending).map_err(file_error(&pending))?;
        service.restore(snapshot, &reader).await?;
        say("Restored the snapshot. Set the command that copies snapshots elsewhere again.\n");
    } else if fs::exists(&pending) {
        say("Warning: 'init -restore' has not restored its snapshot.\n");
    }
    service.finish().await?;
    say("To add hosts, run 'sudo quorate invite -server' or 'sudo quorate invite'.\n");
    Ok(())
}

/// Adds the way on to the refusal of a host whose agent has a cluster.
fn point_to_adoption(site: &Site, refusal: SetupError) -> SetupError {
    // This refusal comes first, because nobody should remove the settings of a running cluster.
    let Err(refusal) = site.check_data_dir() else { return refusal };
    SetupError::Invalid(format!(
        "{refusal}. To keep its cluster and make that a secure one, run 'quorate adopt' on a server"
    ))
}

/// Creates the agent CA of a cluster.
pub(super) fn create_ca(datacenter: &str, domain: &str) -> Result<Authority> {
    let end = clock::now().max(UNIX_EPOCH + EARLIEST_TIME) + CA_LIFETIME;
    let created = Authority::create_for(&format!("{datacenter}.{domain}"), UNIX_EPOCH..end);
    created.map_err(|e| SetupError::Keys(e.to_string()))
}

/// Refuses `init` on an enrolled host, unless it repeats the command that has created the cluster.
fn check_repetition(site: &Site, origin: Origin, restores: bool) -> Result {
    Err(site.in_use(match origin {
        Origin::Joined => "this host has joined a cluster",
        Origin::LostData => "this host has lost its data directory (see docs/recovery.md)",
        Origin::Founded if restores => {
            "this host has a cluster ('snapshot restore' replaces its data)"
        }
        Origin::Founded | Origin::AwaitsSnapshot => return Ok(()),
    }))
}

/// What a cluster takes over from the one that it continues.
struct Heritage {
    /// The agent CAs, the newest one last.
    cas: Vec<Authority>,
    /// The CA behind the gossip authority, in PEM, unless it is the newest one.
    first_ca: Option<String>,
    /// If that cluster has not enforced host policies, its clients may be too old for that.
    is_enforced: bool,
    /// Whether the journal will keep the old values that an undo needs.
    keeps_values: bool,
}

/// Writes the files of the first server, with the agent CA of the `snapshot`, with `ca`, or with a
/// new one. Returns whether its cluster will enforce host policies.
pub(super) async fn create(
    site: &mut Site,
    snapshot: Option<(&Path, &SnapshotReader)>,
    enforce: Option<bool>,
    ca: Option<Authority>,
) -> Result<bool> {
    if site.state() == LocalState::Admitted {
        let path = site.dir.join(SERVERS);
        let why = format!("a 'join' was interrupted: repeat it, or remove {}", path.display());
        return Err(SetupError::Invalid(why));
    }
    let Heritage { mut cas, first_ca, is_enforced, keeps_values } = match snapshot {
        Some((path, reader)) => read_snapshot(site, path, reader)?,
        None => {
            let cas = Vec::from_iter(ca);
            Heritage { cas, first_ca: None, is_enforced: true, keeps_values: true }
        }
    };
    let is_enforced = enforce.unwrap_or(is_enforced);
    let agent = site.plan()?.agent;
    site.set("node_name", agent.name.as_str())?;
    site.set("datacenter", agent.label.as_str())?;
    if cas.is_empty() {
        cas.push(create_ca(agent.label.as_str(), &agent.domain)?);
    }
    let mut key = [0; 32];
    random::fill(&mut key).map_err(|e| SetupError::Keys(e.to_string()))?;
    site.prepare()?;
    let data = site.data_dir();
    if site.state() == LocalState::Applying {
        // Another cluster may know these secrets, after an interrupted `join`.
        for name in [MANAGEMENT_TOKEN, HOST_TOKEN] {
            let _ = fs::remove_guarded(&site.dir.join(name));
        }
    }
    let marker = is_enforced.then_some("A new cluster enforces host policies.\n");
    for (name, text) in [(ENFORCE_HOSTS, marker), (FIRST_CA, first_ca.as_deref())] {
        let path = data.join(name);
        if let Some(text) = text {
            layout::write_own(data, name, text, true)?;
        } else if fs::exists(&path) {
            fs::remove_guarded(&path).map_err(file_error(&path))?;
        }
    }
    layout::write_own(data, FOUNDER, "'quorate init' has created a cluster here.\n", true)?;
    let host_token = site.secret(HOST_TOKEN)?;
    let management = site.secret(MANAGEMENT_TOKEN)?;
    machine::record(site)?;
    site.write(CA, &cas.iter().map(Authority::certificate).collect::<String>())?;
    let ca = cas.last().map(Authority::to_pem);
    let authority = first_ca.as_ref().or(ca.as_ref()).map(|pem| authority_from(pem).public());
    site.write_anchor(authority.map(|authority| Anchor { authority, is_enforced }))?;
    if snapshot.is_some() {
        site.write(RESTORE_PENDING, "The snapshot of 'init -restore' is not restored yet.\n")?;
    }
    let settings = template::settings(&HostSettings {
        plain: &site.plain,
        gossip_key: &STANDARD.encode(key),
        ca_file: &site.dir.join(CA),
        host_token: &host_token,
        ca: ca.as_deref(),
        management: Some(&management),
    });
    stop_former_proxy(&site.dir).await;
    site.write(SETTINGS, &settings)?;
    if !keeps_values {
        note(NO_UNDO);
    }
    if snapshot.is_some() {
        note(NEW_KEY);
        note(FORMER_PORTS);
    }
    Ok(is_enforced)
}

/// Reads a snapshot, and sets the datacenter and domain that it names.
fn read_snapshot(site: &mut Site, path: &Path, reader: &SnapshotReader) -> Result<Heritage> {
    let unusable = |why: &str| SetupError::Invalid(format!("{}: {why}", path.display()));
    let file = fs::File::open(path).map_err(file_error(path))?;
    let mut saved = None;
    if !fs::is_file(path) {
        return Err(unusable("it is read twice, so it must be a regular file"));
    }
    let input = reader.open(file).map_err(|e| unusable(&e.to_string()))?;
    // The parts take less memory than the server will need for the same data.
    let mut parts = Vec::new();
    let keep = |part, _| {
        parts.push(part);
        true
    };
    consul::unpack(input, keep, |origin| saved = Some(origin))
        .map_err(|e| unusable(&e.to_string()))?;
    let mut saved = match saved {
        Some(consul::Origin::Consul(_)) => {
            return Err(unusable(
                "it is a snapshot of Consul, which has no agent CA; run 'quorate init' with \
                 Consul's -datacenter, then 'quorate snapshot restore' with this file",
            ));
        }
        Some(consul::Origin::Quorate(extras)) => extras.agent_cas,
        None => Vec::new(),
    };
    let first_ca = saved.first().map(|(_, pem)| pem.clone());
    saved.sort();
    let cas = saved.iter().filter_map(|(_, pem)| Authority::from_pem(pem));
    let cas: Vec<_> = cas.filter(|ca| ca.is_valid(now())).collect();
    let newest = cas.last().and_then(|ca| read_authority(ca.certificate())).ok_or_else(|| {
        unusable("it has no valid agent CA; run 'quorate init', then 'quorate snapshot restore'")
    })?;
    let place = newest.name.strip_prefix("Quorate Agent CA ").and_then(|rest| rest.split_once(' '));
    if let Some((datacenter, domain)) = place.and_then(|(_, place)| place.split_once('.')) {
        site.set("datacenter", datacenter).map_err(|e| unusable(&format!("its {e}")))?;
        if site.settings.domain.is_none() && domain != "consul" {
            site.set("domain", domain)?;
        }
    }
    let first_ca = first_ca.filter(|first| cas.last().is_some_and(|ca| ca.to_pem() != *first));
    let is_enforced = State::has_enforced_hosts(parts.iter().cloned());
    let keeps_values = State::has_kept_values(parts.into_iter());
    Ok(Heritage { cas, first_ca, is_enforced, keeps_values })
}
