//! What an operator should know of a Consul agent before its host moves, but what stops no move.

use std::collections::BTreeSet;

use quorate_agent::handle::AgentHandle;
use serde_json::{Value, json};

use crate::consul_api::{items, text};

/// The versions from which `scripts/try-migrate` has moved a cluster.
const TRIED: [&str; 1] = ["1.8.7"];
/// The oldest Envoy that can use the resources of quorate.
#[doc(hidden)]
pub const OLDEST_ENVOY: (u32, u32) = (1, 23);
/// The first Consul whose sidecars use incremental xDS.
const DELTA_XDS: (u32, u32) = (1, 10);

/// The first two numbers of a version such as `1.21.4+ent`.
fn release(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Whether it has ACLs, and does not write the tokens to disk that it gets over HTTP.
pub(super) fn forgets_tokens(agent: &Value) -> bool {
    let config = &agent["DebugConfig"];
    // The second name is that of Consul 1.8 and older.
    let persists =
        [&config["ACLTokens"]["EnablePersistence"], &config["ACLEnableTokenPersistence"]];
    config["ACLsEnabled"] == true && !persists.contains(&&Value::Bool(true))
}

/// Consul refuses older Envoys than those that it lists, and Nomad starts the newest of them.
fn envoy_warnings(agent: &Value) -> Vec<String> {
    let mut warnings = Vec::new();
    let supported = items(&agent["xDS"]["SupportedProxies"]["envoy"]);
    let oldest = supported.filter_map(|version| release(text(version))).min();
    if oldest.is_none_or(|oldest| oldest < OLDEST_ENVOY) {
        let (major, minor) = OLDEST_ENVOY;
        warnings.push(format!(
            "this Consul accepts an Envoy before {major}.{minor}, which quorate refuses; check the \
             version of each sidecar, also in containers"
        ));
    }
    if release(text(&agent["Config"]["Version"])).is_some_and(|version| version < DELTA_XDS) {
        let why = "an Envoy that this Consul has started uses no incremental xDS; restart it after \
                   the move, with 'quorate connect envoy'";
        warnings.push(why.into());
    }
    warnings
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
        let why = "Consul does not persist tokens from 'consul acl set-agent-token', so quorate \
                   lacks them; if you set the default or DNS token that way, repeat it at quorate";
        warnings.push(why.into());
    }
    json!({
        "IsTried": !versions.is_empty() && versions.iter().all(|version| TRIED.contains(version)),
        "Versions": versions, "Tried": TRIED, "MayHaveEnvoy": may_have_envoy, "Warnings": warnings,
    })
}
