//! The settings for rendezvous points, at which agents with the same cluster name and token learn
//! each other's addresses.

use std::net::SocketAddr;

use net_tokio::{
    pool::discover::{DEFAULT_RENDEZVOUS_PORT, MeetingPoint},
    start::AgentConfig,
};

use super::values::{Context, Result, port};
use crate::config::{addr, error::ConfigError, settings::Settings};

/// The warning for `atlas_join` without an endpoint.
const NO_ATLAS: &str = "atlas_join without effect: it needs atlas_endpoint, because HashiCorp's \
    Atlas service no longer exists; start one agent with -rendezvous, and set -atlas-endpoint to \
    its address on the others, or use -retry-join=mdns on a single network";

/// Sets where the agent listens as a rendezvous point (`rendezvous`), and which rendezvous point it
/// asks for other agents (`atlas_join`).
pub(super) fn plan(s: &Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) -> Result {
    let port =
        port("ports.rendezvous", s.rendezvous_port.unwrap_or(DEFAULT_RENDEZVOUS_PORT.into()))?;
    agent.rendezvous = s.rendezvous.then(|| SocketAddr::new(agent.pool.bind.ip(), port));
    agent.meeting_point = meeting_point(s, agent.rendezvous, cx)?;
    Ok(())
}

/// The rendezvous point that `atlas_join` asks for the addresses of other agents. `own` is where
/// this agent listens if it is a rendezvous point itself.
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
    let [name, token, endpoint] =
        needed.map(|(_, value)| value.as_deref().filter(|text| !text.is_empty()));
    let no_name = "atlas_infrastructure, a name that your agents share; set it with -atlas";
    let name = name.ok_or(ConfigError::Atlas(no_name))?;
    let no_token = "atlas_token, a secret that your agents share; set it with -atlas-token";
    let token = token.ok_or(ConfigError::Atlas(no_token))?;
    let endpoint = match (endpoint, own) {
        (Some(endpoint), _) => endpoint.to_owned(),
        // An agent that listens on all addresses reaches itself at the loopback address.
        (None, Some(own)) => {
            let ip = if own.ip().is_unspecified() { addr::LOOPBACK } else { own.ip() };
            SocketAddr::new(ip, own.port()).to_string()
        }
        // A missing `atlas_endpoint` only causes a warning: earlier versions started without it,
        // and the agent may have other ways to join.
        (None, None) => {
            cx.warn(NO_ATLAS);
            return Ok(None);
        }
    };
    let point = MeetingPoint::new(&endpoint, name, token);
    point.map(Some).map_err(|e| ConfigError::Endpoint(e.to_string()))
}
