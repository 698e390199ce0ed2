//! What an operator should know of a Consul agent before its host moves.

use std::collections::{BTreeMap, BTreeSet};

use quorate_agent::handle::AgentHandle;
use serde_json::{Value, json};
#[doc(hidden)]
pub use store::consul::caveats::OLDEST_ENVOY;
use store::consul::{
    caveats::{self, Caveat, TRIED, release},
    ignored_settings,
};

use crate::consul_api::{items, text};

/// Whether it has ACLs, and does not write the tokens to disk that it gets over HTTP.
pub(super) fn forgets_tokens(agent: &Value) -> bool {
    let config = &agent["DebugConfig"];
    // The second name is that of Consul 1.8 and older.
    let persists =
        [&config["ACLTokens"]["EnablePersistence"], &config["ACLEnableTokenPersistence"]];
    config["ACLsEnabled"] == true && !persists.contains(&&Value::Bool(true))
}

/// Consul refuses older Envoys than those that it lists, and Nomad starts the newest of them.
fn envoy_warnings(agent: &Value) -> Vec<Caveat> {
    let supported = items(&agent["xDS"]["SupportedProxies"]["envoy"]);
    let oldest = supported.filter_map(|version| release(text(version))).min();
    caveats::of_sidecars(text(&agent["Config"]["Version"]), oldest)
}

/// An example of each loss that the sidecars of this host have, by its name. They may be younger
/// than the last snapshot. `services` is Consul's `/v1/agent/services`, which has the settings from
/// config entries merged in, but shows only what the token may read.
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

/// `agent` and `members`: Consul's `/v1/agent/self` and `/v1/agent/members`.
pub(super) fn examine(handle: &AgentHandle, agent: &Value, members: &Value) -> Value {
    // A build is a version and a commit.
    let builds =
        items(members).filter_map(|member| text(&member["Tags"]["build"]).split(':').next());
    let mut versions = BTreeSet::from_iter(builds.chain([text(&agent["Config"]["Version"])]));
    versions.remove("");
    let has_sidecars =
        handle.local().registry().services().values().any(|service| {
            service.record.extra("Kind").is_some_and(|kind| kind == "connect-proxy")
        });
    // Only Envoy uses the gRPC ports.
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
