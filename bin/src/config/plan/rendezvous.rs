//! Finding other agents by a name and a token, and helping others to do so.

use std::net::SocketAddr;

use net_tokio::{
    pool::discover::{DEFAULT_RENDEZVOUS_PORT, MeetingPoint},
    start::AgentConfig,
};

use super::values::{Context, Result, port};
use crate::config::{addr, error::ConfigError, settings::Settings};

/// The agent was told to ask a service that is gone.
const NO_ATLAS: &str = "atlas_join without effect: it needs atlas_endpoint, because HashiCorp's \
    Atlas service no longer exists; start one agent with -rendezvous, and set -atlas-endpoint to \
    its address on the others, or use -retry-join=mdns on a single network";

/// Sets where the agent takes questions of others (`rendezvous`), and where it asks for others
/// (`atlas_join`).
pub(super) fn plan(s: &Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) -> Result {
    let port =
        port("ports.rendezvous", s.rendezvous_port.unwrap_or(DEFAULT_RENDEZVOUS_PORT.into()))?;
    agent.rendezvous = s.rendezvous.then(|| SocketAddr::new(agent.pool.bind.ip(), port));
    agent.meeting_point = meeting_point(s, agent.rendezvous, cx)?;
    Ok(())
}

/// `own`: where this agent takes questions itself.
fn meeting_point(
    s: &Settings,
    own: Option<SocketAddr>,
    cx: &mut Context<'_>,
) -> Result<Option<MeetingPoint>> {
    let needed = [
        ("atlas_infrastructure", &s.atlas_infrastructure),
        ("atlas_token", &s.atlas_token),
        ("atlas_endpoint", &s.atlas_endpoint),
    ];
    if !s.atlas_join {
        let given = needed.iter().filter(|(_, value)| value.is_some()).map(|(key, _)| *key);
        let given: Vec<_> = given.collect();
        if !given.is_empty() {
            cx.warn(format!("{} without effect: set atlas_join, too", given.join(", ")));
        }
        return Ok(None);
    }
    let [name, token, endpoint] = needed.map(|(key, value)| {
        value.as_deref().filter(|text| !text.is_empty()).ok_or(ConfigError::Atlas(key))
    });
    let (name, token) = (name?, token?);
    let endpoint = match own {
        // An agent that listens on all addresses reaches itself at the loopback address.
        Some(own) if endpoint.is_err() => {
            let ip = if own.ip().is_unspecified() { addr::LOOPBACK } else { own.ip() };
            SocketAddr::new(ip, own.port()).to_string()
        }
        // Such agents have always started. They have other ways to find each other.
        None if endpoint.is_err() => {
            cx.warn(NO_ATLAS);
            return Ok(None);
        }
        _ => endpoint?.to_owned(),
    };
    let point = MeetingPoint::new(&endpoint, name, token);
    point.map(Some).map_err(|e| ConfigError::Endpoint(e.to_string()))
}
