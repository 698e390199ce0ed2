//! Warnings about a Consul agent that an operator should read before its host moves to quorate.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use store::consul::{
    caveats::{self, Caveat, TRIED, release},
    ignored_settings,
};

use super::consul_api::{items, text};
use crate::handle::AgentHandle;

/// Whether a Consul agent has ACLs, but does not persist the tokens that it gets over HTTP.
pub(super) fn forgets_tokens(agent: &Value) -> bool {
    let config = &agent["DebugConfig"];
    // `ACLEnableTokenPersistence` is the setting's name in Consul 1.8 and older.
    let persists =
        [&config["ACLTokens"]["EnablePersistence"], &config["ACLEnableTokenPersistence"]];
    config["ACLsEnabled"] == true && !persists.contains(&&Value::Bool(true))
}

/// Warnings about Envoy, judged by the versions that the Consul agent supports. Consul refuses
/// older versions than those, and Nomad starts the newest of them.
fn envoy_warnings(agent: &Value) -> Vec<Caveat> {
    let supported = items(&agent["xDS"]["SupportedProxies"]["envoy"]);
    let oldest = supported.filter_map(|version| release(text(version))).min();
    caveats::of_sidecars(text(&agent["Config"]["Version"]), oldest)
}

/// The settings of this host's sidecars that a migration would lose, with one example for each
/// kind. They are checked here because the leader's last snapshot of Consul may lack new sidecars.
/// `services` is Consul's `/v1/agent/services`, which has the settings from config entries merged
/// in, but shows only what the token may read.
pub(super) fn sidecar_losses(handle: &AgentHandle, services: &Value) -> BTreeMap<String, String> {
    let of_consul = services.as_object().into_iter().flatten();
    let of_consul = of_consul.map(|(_, service)| service["Proxy"].clone());
    let registry = handle.local().registry();
    let own = registry.services().values().filter_map(|service| service.record.extra("Proxy"));
    let mut losses = BTreeMap::new();
    for (topic, note) in of_consul.chain(own).flat_map(|proxy| ignored_settings(&proxy)) {
        if let Some(name) = topic.loss() {
            losses.insert(name.to_owned(), format!("a sidecar of this host: {note}"));
        }
    }
    losses
}

/// Builds the preflight report from Consul's `/v1/agent/self` and `/v1/agent/members`.
pub(super) fn examine(handle: &AgentHandle, agent: &Value, members: &Value) -> Value {
    // The tag `build` has the form `VERSION:COMMIT`.
    let builds =
        items(members).filter_map(|member| text(&member["Tags"]["build"]).split(':').next());
    let mut versions = BTreeSet::from_iter(builds.chain([text(&agent["Config"]["Version"])]));
    versions.remove("");
    let has_sidecars =
        handle.local().registry().services().values().any(|service| {
            service.record.extra("Kind").is_some_and(|kind| kind == "connect-proxy")
        });
    // Envoy needs a gRPC port, so without one the sidecars cannot be Envoy.
    let ports = ["GRPCAddrs", "GRPCTLSAddrs"].map(|list| &agent["DebugConfig"][list]);
    let may_have_envoy = has_sidecars && ports.iter().any(|list| items(list).next().is_some());
    let mut warnings = if may_have_envoy { envoy_warnings(agent) } else { Vec::new() };
    if forgets_tokens(agent) {
        warnings.push(Caveat::UnsavedTokens);
    }
    warnings.push(Caveat::KeyPaths);
    let warnings = Vec::from_iter(warnings.iter().map(Caveat::to_string));
    json!({
        "IsTried": !versions.is_empty() && versions.iter().all(|version| TRIED.contains(version)),
        "Versions": versions, "Tried": TRIED, "MayHaveEnvoy": may_have_envoy, "Warnings": warnings,
    })
}
