//! How the commands and the proxy of a host reach its agent.

use std::path::Path;

use net_tokio::start::AgentConfig;

use super::values::Context;
use crate::config::{
    layout::{
        CONFIG_DIR, OVERRIDES_DIR,
        listening::{LocalApi, local_addr},
    },
    settings::Settings,
};

/// The paths of all requests with which a proxy follows its configuration begin with this.
const PROXY_ROUTES: &str = "/v1/quorate/proxy/";

/// Chooses the address for commands and the proxy. Returns `None` unless this is the host's own
/// agent, which has the packages' configuration directory and the data directory named there.
pub(super) fn plan(s: &Settings, cx: &mut Context<'_>, agent: &AgentConfig) -> Option<LocalApi> {
    let api = local_addr(&agent.http.addrs, 8500).map_or(LocalApi::Socket, LocalApi::Tcp);
    if agent.enrollment.is_on() {
        warn_of_restrictions(api, cx, agent);
    }
    let own_dirs = [CONFIG_DIR, OVERRIDES_DIR].map(Path::new);
    let has_own_files = s.paths.iter().any(|given| own_dirs.contains(&given.path.as_path()));
    let has_own_data = agent.data_dir.is_some() && s.defined.settings.contains_key("data_dir");
    (has_own_files && has_own_data).then_some(api)
}

/// Warns about settings of `http_config` that shut out the host's proxy. They are not refused,
/// because a host need not run a proxy.
fn warn_of_restrictions(api: LocalApi, cx: &mut Context<'_>, agent: &AgentConfig) {
    let effect = "so this host's proxy misses changes of intentions and certificates";
    let writers = &agent.http.writers;
    let repair = match api {
        _ if writers.is_empty() => None,
        LocalApi::Tcp(at) if writers.iter().any(|net| net.contains(&at.ip())) => None,
        LocalApi::Tcp(at) => Some(format!("add a network with {}", at.ip())),
        LocalApi::Socket => Some("keep ports.http open on 127.0.0.1, and add that".to_owned()),
    };
    if let Some(repair) = repair {
        cx.warn(format!(
            "http_config.allow_write_http_from lets local commands and proxies only read, \
             {effect} ({repair})"
        ));
    }
    for start in &agent.http.blocked {
        if PROXY_ROUTES.starts_with(start.as_str()) || start.starts_with(PROXY_ROUTES) {
            cx.warn(format!("http_config.block_endpoints has {start:?}, {effect} (remove it)"));
        }
    }
}
