//! The objects `docker` and `nomad`.

use net_tokio::{registration::Address, services::Scripts, start::AgentConfig};

use super::values::Result;
use crate::config::error::ConfigError;

/// Refuses settings that contradict each other.
pub(super) fn check(agent: &AgentConfig) -> Result {
    let (docker, nomad) = (&agent.registration.docker, &agent.registration.nomad);
    let wrong = |key, value: String, allowed| Err(ConfigError::Value { key, value, allowed });
    if let Some(address @ Address::Tls(_)) = &docker.address {
        return wrong("docker.address", address.to_string(), "the engine's socket on this host");
    }
    if let Some(ip) = docker.ip.filter(|ip| ip.is_unspecified() || docker.internal) {
        let allowed = "an address that clients can reach, and none with docker.internal";
        return wrong("docker.ip", ip.to_string(), allowed);
    }
    let is_key = |key: &str| {
        let is_plain = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
        !key.is_empty() && key.bytes().all(is_plain) && !key.starts_with("SERVICE_")
    };
    if let Some(key) = docker.env_meta.iter().find(|key| !is_key(key)) {
        let allowed = "keys of metadata, such as \"region\" for the variable SERVICE_REGION";
        return wrong("docker.env_meta", key.clone(), allowed);
    }
    for (key, names) in [
        ("docker.allowed_services", &docker.allowed_services),
        ("nomad.allowed_services", &nomad.allowed_services),
    ] {
        let is_wrong = |name: &&String| name.strip_suffix('*').unwrap_or(name).contains('*');
        if let Some(name) = names.iter().find(is_wrong) {
            return wrong(key, name.clone(), "names of services, with * only at the end");
        }
    }
    if docker.enable_script_checks && agent.services.settings.scripts == Scripts::Never {
        let allowed = "it together with enable_local_script_checks";
        return wrong("docker.enable_script_checks", true.to_string(), allowed);
    }
    if let Some(address) = nomad.address.as_ref().filter(|a| !matches!(a, Address::Tls(_)))
        && nomad.has_tls()
    {
        let allowed = "https:// together with the settings for certificates";
        return wrong("nomad.address", address.to_string(), allowed);
    }
    match (&nomad.cert_file, &nomad.key_file, &nomad.token_file) {
        (Some(file), None, _) => {
            wrong("nomad.cert_file", file.display().to_string(), "it together with nomad.key_file")
        }
        (None, Some(file), _) => {
            wrong("nomad.key_file", file.display().to_string(), "it together with nomad.cert_file")
        }
        (.., Some(file)) if nomad.token.is_some() => {
            wrong("nomad.token_file", file.display().to_string(), "either it or nomad.token")
        }
        _ => Ok(()),
    }
}
