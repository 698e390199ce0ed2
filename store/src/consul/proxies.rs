//! Finds the features and settings of sidecar proxies that stop working after a move from Consul.

use std::io;

use serde_json::Value;

use super::output::{NoteTopic, Output};
use crate::{
    access::AclState,
    mesh::{ENVOY_OVERRIDES, INGRESS_GUIDE, Unsupported},
    state::migration::{CALLER_IDENTITY, UNACCEPTED_LOSS},
    text::reader::{is_empty, plain_name},
};

/// Names the first feature that a service needs and quorate lacks, and says what to do. `kind` and
/// `proxy` are the fields `Kind` and `Proxy` of its registration.
#[doc(hidden)]
pub fn missing_feature(kind: &str, proxy: &Value) -> Option<String> {
    let lacks = |what: &str, advice: &str| Some(format!("quorate has no {what}; {advice}"));
    if let Some(kind) = kind.strip_suffix("-gateway") {
        let advice = match kind {
            "mesh" => "let the proxies of all datacenters reach each other directly",
            "terminating" => "give the service a proxy of its own",
            _ => "let a program such as Traefik or nginx connect to the service",
        };
        return lacks(&format!("{kind} gateways"), &format!("{advice}; see {INGRESS_GUIDE}"));
    }
    if proxy["Mode"] == "transparent" {
        return Some(Unsupported::TransparentProxy.to_string());
    }
    if !is_empty(&proxy["EnvoyExtensions"]) {
        return Some(Unsupported::EnvoyExtensions.to_string());
    }
    let upstreams = proxy["Upstreams"].as_array().map_or(&[][..], Vec::as_slice);
    for upstream in upstreams {
        if !is_empty(&upstream["DestinationPort"]) {
            let advice = "remove destination_port, and register that port as a service of its own";
            return lacks("named ports in upstreams", advice);
        }
        let is_other = |name: &str| !is_empty(&upstream[name]) && upstream[name] != "default";
        let mode = [upstream, proxy].into_iter().find_map(|of| of["MeshGateway"]["Mode"].as_str());
        if !is_empty(&upstream["DestinationPeer"]) {
            return Some(Unsupported::Peering.to_string());
        } else if is_other("DestinationNamespace") || is_other("DestinationPartition") {
            return Some(Unsupported::Namespaces.to_string());
        } else if !is_empty(&upstream["Datacenter"]) && matches!(mode, Some("local" | "remote")) {
            return lacks("mesh gateways", "set the mode of mesh_gateway to \"none\"");
        }
    }
    let is_set =
        |name: &&str| upstreams.iter().chain([proxy]).any(|of| !is_empty(&of["Config"][name]));
    Some(Unsupported::EnvoyOverride(ENVOY_OVERRIDES.into_iter().find(is_set)?).to_string())
}

/// Records in a config entry that an operator still has to accept a risk, if the snapshot has it:
/// quorate proxies HTTP as TCP, so callers can forge the header `X-Forwarded-Client-Cert`.
///
/// A restore into new servers harms no application yet, so it is not refused. But Consul's hosts
/// may join these servers later, and then [`why_held`] withholds their sidecars' configuration.
pub(super) fn hold_sidecars(out: &mut Output<'_>) -> io::Result<()> {
    if !out.report.notes_with_topics().any(|(topic, _)| topic == NoteTopic::CallerIdentity) {
        return Ok(());
    }
    out.note(NoteTopic::CallerIdentity, hold_message());
    out.own("config", &format!("{UNACCEPTED_LOSS}/{CALLER_IDENTITY}"), &serde_json::Map::new())
}

/// Why a sidecar must get no configuration after a restore from Consul, or `None` if it may.
/// `settings` is the `Proxy` of its registration, merged with the central settings.
pub fn why_held(acls: &AclState, settings: &Value) -> Option<String> {
    acls.config(UNACCEPTED_LOSS, CALLER_IDENTITY)?;
    http_protocol(settings).map(|_| hold_message())
}

fn hold_message() -> String {
    format!(
        "sidecars with an HTTP protocol get no configuration, because their callers could forge \
         X-Forwarded-Client-Cert; once no application trusts that header, run 'quorate config \
         delete -kind={UNACCEPTED_LOSS} -name={CALLER_IDENTITY}'"
    )
}

/// A note for each setting that quorate stores and ignores. `settings` is a config entry with
/// defaults, or the `Proxy` of a registration.
#[doc(hidden)]
pub fn ignored_settings(settings: &Value) -> Vec<(NoteTopic, String)> {
    let mut notes = Vec::new();
    if let Some(protocol) = http_protocol(settings) {
        let note = format!(
            "the protocol {protocol:?} is proxied as TCP, so X-Forwarded-Client-Cert reaches the \
             application as the caller has written it"
        );
        notes.push((NoteTopic::CallerIdentity, note));
    }
    find_ignored(settings, &mut notes);
    notes.sort();
    notes.dedup();
    notes
}

/// The protocol of inbound connections, if it is based on HTTP. The protocols of upstreams do not
/// matter, because only the destination's Envoy sets `X-Forwarded-Client-Cert`.
fn http_protocol(settings: &Value) -> Option<&str> {
    let config = settings["Config"].as_object().into_iter().flatten();
    // Consul ignores the letter case of both the key and its value.
    let of_config =
        config.filter(|(name, _)| plain_name(name) == "protocol").map(|(_, value)| value);
    let mut protocols = of_config.chain([&settings["Protocol"]]).filter_map(Value::as_str);
    protocols.find(|name| matches!(&*name.to_ascii_lowercase(), "http" | "http2" | "grpc"))
}

/// Adds a note for each ignored setting. It searches at any depth, because the same settings occur
/// in upstreams, defaults and overrides.
fn find_ignored(settings: &Value, notes: &mut Vec<(NoteTopic, String)>) {
    for item in settings.as_array().into_iter().flatten() {
        find_ignored(item, notes);
    }
    for (name, value) in settings.as_object().into_iter().flatten() {
        let per_connection = "applies to TCP connections, and not to HTTP requests";
        let (topic, change) = match &*plain_name(name) {
            _ if is_empty(value) => continue,
            "meta" => continue,
            "accesslogs" if value["Enabled"] == true => (NoteTopic::ProxySetting, per_connection),
            "limits" | "passivehealthcheck" => (NoteTopic::ProxySetting, per_connection),
            "maxrequestheaderskb" | "localrequesttimeoutms" | "localidletimeoutms" => {
                (NoteTopic::ProxySetting, "has no effect")
            }
            "envoylistenertracingjson" => (NoteTopic::Harmless, "has no effect"),
            _ => {
                find_ignored(value, notes);
                continue;
            }
        };
        notes.push((topic, format!("{name} {change}")));
    }
}
