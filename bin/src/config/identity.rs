//! Compares an enrolled host's settings with the identity under which its cluster knows it.

use std::{io::ErrorKind, path::Path};

use net_tokio::{
    certificates::{
        names::is_reserved,
        tls::{ISSUED, names_in},
    },
    enrollment::saved_name,
    start::AgentConfig,
};
use quorate_core::NodeId;
use quorate_host::fs;

use super::{
    error::ConfigError,
    layout::{DATA_DIR, FOUNDER, HOST_TOKEN, NEW_HOST_TOKEN, SETTINGS, in_data_dir, read_own},
    plan::Plan,
};

const NODE_ID: &str = "node-id";
const STORE: &str = "store.redb";

fn is_missing(path: &Path) -> bool {
    fs::metadata(path).is_err_and(|e| e.kind() == ErrorKind::NotFound)
}

/// Fails if an enrolled host has lost its settings, so that its agent would run without ACLs and
/// TLS. A host with its own settings for ACLs or a gossip key was set up anew by hand.
fn check_settings_exist(agent: &AgentConfig, dir: &Path) -> Result<(), ConfigError> {
    let is_set_up = agent.enrollment.is_on() || fs::exists(in_data_dir(dir).join(SETTINGS));
    if is_set_up || agent.access.switch.is_some() || agent.keys.is_some() {
        return Ok(());
    }
    match saved_name(dir) {
        Some(name) => Err(ConfigError::SettingsLost { dir: dir.to_owned(), name }),
        None => Ok(()),
    }
}

/// Fails if the host has lost its settings, or if `node_id` or `data_dir` would turn a server into
/// a new one. A new server has no vote at first, so an ordinary rolling restart with such a change
/// ends the quorum.
pub(crate) fn check(plan: &Plan) -> Result<(), ConfigError> {
    let agent = &plan.agent;
    let Some(dir) = &agent.data_dir else { return Ok(()) };
    check_settings_exist(agent, dir)?;
    if !agent.enrollment.is_on() || !agent.role.is_server() {
        return Ok(());
    }
    let saved = read_own(&dir.join(NODE_ID)).ok().and_then(|text| text.parse::<NodeId>().ok());
    if let Some((configured, saved)) = agent.node_id.zip(saved)
        && configured != saved
        && fs::exists(dir.join(STORE))
    {
        return Err(ConfigError::OtherNodeId(saved));
    }
    // Only the host's own agent can have used the packages' data directory.
    let is_unused = [NODE_ID, STORE, FOUNDER].iter().all(|name| is_missing(&dir.join(name)));
    if plan.local_api.is_some() && is_unused && fs::exists(Path::new(DATA_DIR).join(STORE)) {
        return Err(ConfigError::DataLeftBehind { new: dir.clone(), old: DATA_DIR });
    }
    Ok(())
}

/// A warning if the host's token or node name was changed without `quorate join`.
pub(crate) fn warning(plan: &Plan) -> Option<String> {
    let token = plan.agent.enrollment.host_token.as_ref()?;
    let dir = &plan.paths.iter().find(|given| fs::is_file(given.path.join(SETTINGS)))?.path;
    if fs::exists(dir.join(NEW_HOST_TOKEN)) {
        // `join` is replacing the token.
        return None;
    }
    let token_file = dir.join(HOST_TOKEN);
    if read_own(&token_file).ok()? != *token {
        return Some(format!(
            "enrollment.host_token differs from {}, so this host's proxy gets no certificates \
             (undo the change; 'quorate join -rotate' replaces the token)",
            token_file.display()
        ));
    }
    // The agent's certificate has the node name of its last run, if that is a usable DNS name. A
    // token that is newer than the certificate may already be for the new name.
    let name = plan.agent.name.as_str();
    let is_certified = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        && !is_reserved(name, &[], false);
    let certificate = plan.agent.data_dir.as_ref()?.join(ISSUED);
    let modified = |path: &Path| fs::metadata(path).ok()?.modified;
    if !is_certified || modified(&token_file)? >= modified(&certificate)? {
        return None;
    }
    let names = names_in(&read_own(&certificate).ok()?);
    if names.is_empty() || names.iter().any(|known| known.eq_ignore_ascii_case(name)) {
        return None;
    }
    // A server signs its own credential.
    let gossip = match plan.agent.role.is_server() {
        true => "",
        false => ", and agents that enforce host policies count it as failed,",
    };
    Some(format!(
        "node_name has changed to {name}: this host's proxy refuses all connections{gossip} \
         unless the host is enrolled under that name (run 'quorate join' with a new invitation)"
    ))
}
