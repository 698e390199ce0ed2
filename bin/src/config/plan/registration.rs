//! Checks the sections `docker` and `nomad`, which make the agent register their services.

use net_tokio::{registration::Address, services::Scripts, start::AgentConfig};

use super::values::{Result, invalid};
use crate::config::value::is_plain_name;

/// Refuses settings that contradict each other.
pub(super) fn check(agent: &AgentConfig) -> Result {
    let docker = &agent.registration.docker;
    let nomad = &agent.registration.nomad;
    if let Some(address @ Address::Tls(_)) = &docker.address {
        return invalid("docker.address", address, "the engine's socket on this host");
    }
    if let Some(ip) = docker.ip.filter(|ip| ip.is_unspecified() || docker.internal) {
        let allowed = "an address that clients can reach, and none with docker.internal";
        return invalid("docker.ip", ip, allowed);
    }
    let is_key = |key: &str| !key.is_empty() && is_plain_name(key) && !key.starts_with("SERVICE_");
    if let Some(key) = docker.env_meta.iter().find(|key| !is_key(key)) {
        let allowed = "keys of metadata, such as \"region\" for the variable SERVICE_REGION";
        return invalid("docker.env_meta", key, allowed);
    }
    for (key, names) in [
        ("docker.allowed_services", &docker.allowed_services),
        ("nomad.allowed_services", &nomad.allowed_services),
    ] {
        let is_wrong = |name: &&String| name.strip_suffix('*').unwrap_or(name).contains('*');
        if let Some(name) = names.iter().find(is_wrong) {
            return invalid(key, name, "names of services, with * only at the end");
        }
    }
    if docker.enable_script_checks && agent.services.settings.scripts == Scripts::Never {
        let allowed = "it together with enable_local_script_checks";
        return invalid("docker.enable_script_checks", true, allowed);
    }
    if let Some(address) = nomad.address.as_ref().filter(|a| !matches!(a, Address::Tls(_)))
        && nomad.has_tls()
    {
        let allowed = "https:// together with the settings for certificates";
        return invalid("nomad.address", address, allowed);
    }
    match (&nomad.cert_file, &nomad.key_file, &nomad.token_file) {
        (Some(file), None, _) => {
            invalid("nomad.cert_file", file.display(), "it together with nomad.key_file")
        }
        (None, Some(file), _) => {
            invalid("nomad.key_file", file.display(), "it together with nomad.cert_file")
        }
        (.., Some(file)) if nomad.token.is_some() => {
            invalid("nomad.token_file", file.display(), "either it or nomad.token")
        }
        _ => Ok(()),
    }
}
