//! Proxies of services: their settings, and those that are registered together with a service.
//!
//! The settings are kept as JSON with Consul's field names, because the agent must pass on settings
//! that only the proxy understands.

use serde_json::{Map, Value, json};
use store::text::fields::is_empty;

use super::{
    CheckFields, Probe, ServiceDefinition, ServiceFields, definition::DefinitionError,
    fields::letters,
};
use crate::record::{PROXY, ServiceRecord};

/// The ID of the proxy that is registered together with a service ends with this.
const SIDECAR: &str = "-sidecar-proxy";
/// The field in `ServiceRecord::extra` that marks a proxy as the sidecar of a service.
const MARK: &str = "Sidecar";
/// The setting whose content only the proxy interprets. Its keys are not normalized.
const FREE: &str = "Config";
const LOOPBACK: &str = "127.0.0.1";

/// The known settings of a proxy, spelled as in Consul's API.
#[rustfmt::skip]
const NAMES: &[&str] = &[
    "AccessLogs", "Checks", FREE, "Datacenter", "DestinationName", "DestinationNamespace",
    "DestinationPartition", "DestinationPeer", "DestinationPort", "DestinationServiceID",
    "DestinationServiceName", "DestinationType", "EnvoyExtensions", "Expose", "ListenerPort",
    "LocalBindAddress", "LocalBindPort", "LocalBindSocketMode", "LocalBindSocketPath",
    "LocalPathPort", "LocalServiceAddress", "LocalServicePort", "LocalServiceSocketPath",
    "MeshGateway", "Mode", "Path", "Paths", "Protocol", "TransparentProxy", "Upstreams",
];

/// Normalizes the settings of a proxy: drops empty ones, and spells names as Consul's API does
/// (`local_bind_port` becomes `LocalBindPort`). Unknown names stay as they are.
pub fn proxy_settings(given: Value) -> Value {
    match given {
        Value::Array(items) => items.into_iter().map(proxy_settings).collect(),
        Value::Object(all) => {
            let each = all.into_iter().filter(|(name, value)| match value.as_object() {
                // Within `Config`, even `false` or 0 is meaningful, so only an empty `Config` is
                // dropped.
                Some(config) if name.eq_ignore_ascii_case(FREE) => !config.is_empty(),
                _ => !is_empty(value),
            });
            let each = each.map(|(name, value)| {
                let known = NAMES.iter().find(|known| letters(known).eq(letters(&name)));
                match known {
                    Some(&FREE) => (FREE.to_owned(), value),
                    Some(known) => ((*known).to_owned(), proxy_settings(value)),
                    None => (name, value),
                }
            });
            Value::Object(each.collect())
        }
        other => other,
    }
}

/// Parses the `Proxy` field of a service. A missing or invalid field gives an empty object.
fn settings(proxy: Option<&String>) -> Map<String, Value> {
    proxy.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// If the service is a proxy, checks that it has a destination and a port or socket, and is not
/// Connect-native.
pub(super) fn check(service: &ServiceFields) -> Result<(), DefinitionError> {
    if service.kind.as_deref() != Some(PROXY) {
        return Ok(());
    }
    let settings = settings(service.proxy.as_ref());
    if settings.get("DestinationServiceName").is_none_or(is_empty) {
        return Err(DefinitionError::NoDestination);
    }
    if service.default_port().unwrap_or_default() == 0 && service.socket_path.is_none() {
        return Err(DefinitionError::NoProxyPort);
    }
    if service.native { Err(DefinitionError::NativeProxy) } else { Ok(()) }
}

/// Builds the sidecar proxy of a service. Fields that `given` leaves out are derived from the
/// service. If it has no port, the registry assigns one later.
pub(super) fn sidecar(
    id: &str,
    of: &ServiceRecord,
    given: ServiceFields,
) -> Result<ServiceDefinition, DefinitionError> {
    if given.id.is_some() {
        return Err(DefinitionError::SidecarId);
    }
    if given.sidecar.is_some() {
        return Err(DefinitionError::SidecarOfSidecar);
    }
    let mut settings = settings(given.proxy.as_ref());
    let is_socket = of.port == 0 && !settings.contains_key("LocalServicePort");
    let socket = if is_socket { of.extra("SocketPath") } else { None };
    let defaults = [
        ("DestinationServiceName", json!(of.name)),
        ("DestinationServiceID", json!(id)),
        match socket {
            Some(path) => ("LocalServiceSocketPath", path),
            None => ("LocalServiceAddress", json!(LOOPBACK)),
        },
        ("LocalServicePort", json!(of.port)),
    ];
    for (name, value) in defaults.into_iter().filter(|(_, value)| !is_empty(value)) {
        settings.entry(name).or_insert(value);
    }
    let inherited = Some(of.address.clone()).filter(|address| !address.is_empty());
    let port = given.default_port().unwrap_or_default();
    let address = given.address.or(inherited);
    let mut checks = given.checks;
    if checks.is_empty() {
        let local = settings.get("LocalServiceAddress").and_then(Value::as_str);
        let target_address = address.as_deref().or(local).unwrap_or(LOOPBACK).to_owned();
        let target_address = if target_address.contains(':') {
            format!("[{target_address}]")
        } else {
            target_address
        };
        checks.push(CheckFields {
            name: Some("Connect Sidecar Listening".into()),
            tcp: Some(format!("{target_address}:{port}")),
            interval: Some(std::time::Duration::from_secs(10)),
            ..CheckFields::default()
        });
        checks.push(CheckFields {
            name: Some(format!("Connect Sidecar Aliasing {id}")),
            alias_service: Some(id.to_owned()),
            ..CheckFields::default()
        });
    }
    let mut sidecar = ServiceDefinition::alone(ServiceFields {
        id: Some(format!("{id}{SIDECAR}")),
        name: given.name.or_else(|| Some(format!("{}{SIDECAR}", of.name))),
        kind: given.kind.or_else(|| Some(PROXY.into())),
        tags: if given.tags.is_empty() { of.tags.clone() } else { given.tags },
        meta: if given.meta.is_empty() { of.meta.clone() } else { given.meta },
        proxy: Some(Value::Object(settings).to_string()),
        address,
        checks,
        ..given
    })?;
    sidecar.mark_as_sidecar();
    Ok(sidecar)
}

/// The ID of the proxy that is registered together with the service with this ID.
pub fn sidecar_id(service: &str) -> String {
    format!("{service}{SIDECAR}")
}

/// Whether a service was registered as the sidecar of another one.
pub(crate) fn is_sidecar(record: &ServiceRecord) -> bool {
    record.extra.iter().any(|(name, _)| name == MARK)
}

impl ServiceDefinition {
    /// Lets this proxy be deregistered together with its service.
    pub fn mark_as_sidecar(&mut self) {
        self.record.extra.push((MARK.into(), "true".into()));
    }

    /// Gives a proxy its port, also in its checks and addresses.
    pub fn set_port(&mut self, port: u16) {
        self.record.port = port;
        for address in self.record.tagged_addresses.iter_mut().filter(|a| a.port == 0) {
            address.port = port;
        }
        for check in &mut self.checks {
            if let Probe::Tcp(target) = &mut check.probe
                && let Some(target_address) = target.strip_suffix(":0")
            {
                *target = format!("{target_address}:{port}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_have_the_names_of_consul() {
        let given = json!({
            "destination_service_name": "web", "local_service_port": 80, "Later": {"a_b": 1},
            "config": {"local_connect_timeout_ms": 1000, "empty": ""}, "Expose": {"Checks": false},
            "upstreams": [{"destination_name": "db", "LocalBindPort": 5000}],
        });
        let want = json!({
            "DestinationServiceName": "web", "LocalServicePort": 80, "Later": {"a_b": 1},
            "Config": {"local_connect_timeout_ms": 1000, "empty": ""},
            "Upstreams": [{"DestinationName": "db", "LocalBindPort": 5000}],
        });
        assert_eq!(proxy_settings(given), want);
    }

    #[test]
    fn a_sidecar_gets_the_unix_socket_of_its_service() {
        let name = Some("web".into());
        let socket_path = Some("/run/web.sock".into());
        let sidecar = Some(Box::default());
        let service = ServiceFields { name, socket_path, sidecar, ..ServiceFields::default() };
        let sidecar = ServiceDefinition::new(service).unwrap().sidecar.unwrap();
        let settings = sidecar.record.extra("Proxy").unwrap();
        assert_eq!(settings["LocalServiceSocketPath"], "/run/web.sock");
        assert_eq!(sidecar.checks[0].probe, Probe::Tcp("127.0.0.1:0".into()));
    }

    #[test]
    fn a_port_reaches_the_check_and_the_addresses() {
        let sidecar = Some(Box::default());
        let service = ServiceFields {
            name: Some("web".into()),
            address: Some("::1".into()),
            port: Some(80),
            sidecar,
            ..ServiceFields::default()
        };
        let mut sidecar = *ServiceDefinition::new(service).unwrap().sidecar.unwrap();
        sidecar.set_port(21_007);
        assert_eq!((&*sidecar.id, sidecar.record.port), ("web-sidecar-proxy", 21_007));
        assert_eq!(sidecar.checks[0].probe, Probe::Tcp("[::1]:21007".into()));
        assert!(sidecar.record.tagged_addresses.iter().all(|a| a.port == 21_007));
    }
}
