//! Reads the registration of a proxy, with the defaults of config entries.

use std::collections::{BTreeMap, BTreeSet};

use quorate_catalog::record::{PROXY, ServiceRecord};
use quorate_proxy::plan::{Address, Destination, PATIENCE_MS, Sidecar, Upstream};
use serde_json::Value;
use store::{
    access::AclState,
    text::reader::{is_empty, plain_name, setting},
};

/// The keys of a proxy's `Config` for which `service-defaults` has a setting of the same name.
const SERVICE_CONFIG: [&str; 6] = [
    "protocol",
    "max_inbound_connections",
    "local_connect_timeout_ms",
    "local_request_timeout_ms",
    "balance_inbound_connections",
    "max_request_headers_kb",
];

/// The keys of an upstream's `Config` that Envoy reads, and that `UpstreamConfig` can provide.
const UPSTREAM_CONFIG: [&str; 3] =
    ["limits", "passive_health_check", "balance_outbound_connections"];

/// Maximum size of a central value for [`UPSTREAM_CONFIG`] as JSON. Each upstream gets a copy.
const MAX_UPSTREAM_VALUE_BYTES: usize = 2048;

fn text(value: &Value) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Reads a number above 0, which clients may also send as a string.
fn number<T: TryFrom<u64>>(value: &Value) -> Option<T> {
    let number = value.as_u64().or_else(|| value.as_str()?.parse().ok())?;
    if number == 0 {
        return None;
    }
    T::try_from(number).ok()
}

/// Reads an address from the JSON fields whose names begin with `start`: a Unix socket path, or
/// else a host and a port. The host defaults to 127.0.0.1.
fn address(of: &Value, start: &str) -> Option<Address> {
    let part = |end: &str| &of[format!("{start}{end}")];
    let host = || text(part("Address")).unwrap_or_else(|| "127.0.0.1".into());
    let socket = text(part("SocketPath")).map(|path| (path, 0));
    socket.or_else(|| Some((host(), number(part("Port"))?)))
}

/// The `service-defaults` and `proxy-defaults` config entries that apply to a service.
pub(super) struct Defaults<'a> {
    service: &'a Value,
    proxy: &'a Value,
}

impl<'a> Defaults<'a> {
    pub(super) fn of(acls: &'a AclState, service: &str) -> Self {
        let entry = |kind, name| acls.config(kind, name).unwrap_or(&Value::Null);
        Self {
            service: entry("service-defaults", service),
            proxy: entry("proxy-defaults", "global"),
        }
    }

    /// A proxy setting from its registration, else `service-defaults`, else `proxy-defaults`.
    pub(super) fn number(&self, settings: &Value, name: &str) -> Option<u32> {
        let places = [&settings["Config"], self.service, setting(self.proxy, "config")];
        places.into_iter().find_map(|place| number(setting(place, name)))
    }

    /// Takes each field of `AccessLogs` from `proxy-defaults`, unless the registration sets it.
    ///
    /// Only `proxy-defaults` can name a file. Otherwise, whoever may register a service could make
    /// a running Envoy append any text to any file that it can write.
    fn complete_access_logs(&self, settings: &mut Value) {
        let central = setting(self.proxy, "accesslogs");
        let own = &settings["AccessLogs"];
        if is_empty(own) && is_empty(central) {
            return;
        }
        let mut merged = serde_json::Map::new();
        for name in ["enabled", "type", "jsonformat", "textformat"] {
            let source = if is_empty(setting(own, name)) { central } else { own };
            merged.insert(name.into(), setting(source, name).clone());
        }
        merged.insert("path".into(), setting(central, "path").clone());
        settings["AccessLogs"] = merged.into();
    }

    /// Adds what a registration leaves out: first from `service-defaults`, then from
    /// `proxy-defaults`.
    fn complete(&self, settings: &mut Value) {
        let for_service =
            SERVICE_CONFIG.map(|name| (name, setting(self.service, &plain_name(name))));
        let for_service = for_service.into_iter().filter(|(_, value)| !value.is_null());
        let for_all = setting(self.proxy, "config");
        let for_all = for_all.as_object().or_else(|| for_all[0].as_object());
        let for_all = for_all.into_iter().flatten().map(|(name, value)| (name.as_str(), value));
        let own = settings["Config"].as_object().into_iter().flatten();
        let own = own.filter(|(_, value)| !value.is_null());
        let mut taken: BTreeSet<String> = own.map(|(name, _)| plain_name(name)).collect();
        for (name, value) in for_service.chain(for_all) {
            let config = &settings["Config"];
            let is_unset = taken.insert(plain_name(name));
            if is_unset && (config.is_null() || config.is_object()) {
                settings["Config"][name] = value.clone();
            }
        }
        let mut exposed = [self.service, self.proxy].into_iter().map(|e| setting(e, "expose"));
        let expose = exposed.find(|e| !e.is_null());
        if let Some(expose) = expose
            && is_empty(&settings["Expose"])
        {
            settings["Expose"] = crate::services::proxy_settings(expose.clone());
        }
    }
}

/// The `Defaults` or one of the `Overrides` in the `UpstreamConfig` of `service-defaults`.
struct UpstreamSettings<'a> {
    patience_ms: Option<u32>,
    /// The values for the keys of [`UPSTREAM_CONFIG`].
    config: [Option<&'a Value>; 3],
}

impl<'a> UpstreamSettings<'a> {
    fn read(source: &'a Value) -> Self {
        // An override whose values are all zero must still win, because that is how a default limit
        // is turned off.
        let counts = |value: &&Value| {
            !value.is_null() && **value != "" && value.to_string().len() <= MAX_UPSTREAM_VALUE_BYTES
        };
        Self {
            patience_ms: number(setting(source, "connecttimeoutms")),
            config: UPSTREAM_CONFIG
                .map(|name| Some(setting(source, &plain_name(name))).filter(counts)),
        }
    }
}

/// The `UpstreamConfig` of `service-defaults`, which is read once for all upstreams of a proxy.
struct UpstreamDefaults<'a> {
    overrides: BTreeMap<&'a str, UpstreamSettings<'a>>,
    for_all: UpstreamSettings<'a>,
}

impl<'a> UpstreamDefaults<'a> {
    fn read(service_defaults: &'a Value) -> Self {
        let all = setting(service_defaults, "upstreamconfig");
        let mut overrides = BTreeMap::new();
        for one in setting(all, "overrides").as_array().into_iter().flatten() {
            if let Some(name) = setting(one, "name").as_str() {
                overrides.entry(name).or_insert_with(|| UpstreamSettings::read(one));
            }
        }
        Self { overrides, for_all: UpstreamSettings::read(setting(all, "defaults")) }
    }

    /// A setting from an upstream's override, or else from the defaults for all upstreams.
    fn get<T>(
        &self,
        upstream: &Value,
        field: impl Fn(&UpstreamSettings<'a>) -> Option<T>,
    ) -> Option<T> {
        let own = self.overrides.get(upstream["DestinationName"].as_str()?);
        own.into_iter().chain([&self.for_all]).find_map(field)
    }

    /// The connect timeout for an upstream, in milliseconds.
    fn patience(&self, upstream: &Value) -> u32 {
        let own = number(setting(&upstream["Config"], "connecttimeoutms"));
        own.or_else(|| self.get(upstream, |central| central.patience_ms)).unwrap_or(PATIENCE_MS)
    }

    /// Fills in each key of [`UPSTREAM_CONFIG`] that an upstream does not set.
    fn complete(&self, upstream: &mut Value) {
        let config = &upstream["Config"];
        if !upstream.is_object() || !(config.is_null() || config.is_object()) {
            return;
        }
        // As in Consul, `UpstreamConfig` is only for upstreams that are services.
        if upstream["DestinationType"] == "prepared_query" {
            return;
        }
        for (at, name) in UPSTREAM_CONFIG.into_iter().enumerate() {
            if setting(&upstream["Config"], &plain_name(name)).is_null()
                && let Some(value) = self.get(upstream, |central| central.config[at])
            {
                upstream["Config"][name] = value.clone();
            }
        }
    }
}

/// Fills in `Config` and `Expose` in a service's `Proxy` object (`settings`) from the
/// `service-defaults` and `proxy-defaults` config entries.
pub fn merge_central_config(acls: &AclState, settings: &mut Value) {
    if let Some(service) = text(&settings["DestinationServiceName"]) {
        Defaults::of(acls, &service).complete(settings);
    }
}

/// Reads a sidecar's settings from its registration. `None` if the service is not a proxy.
pub(super) fn read(acls: &AclState, record: &ServiceRecord) -> Option<Sidecar> {
    record.extra("Kind").filter(|kind| kind == PROXY)?;
    let mut settings = record.extra("Proxy").filter(Value::is_object)?;
    let service = text(&settings["DestinationServiceName"])?;
    let defaults = Defaults::of(acls, &service);
    defaults.complete(&mut settings);
    defaults.complete_access_logs(&mut settings);
    let for_upstreams = UpstreamDefaults::read(defaults.service);
    if let Some(Value::Array(upstreams)) = settings.get_mut("Upstreams") {
        for upstream in upstreams {
            for_upstreams.complete(upstream);
        }
    }
    let config = &settings["Config"];
    let host = text(&config["bind_address"]).unwrap_or_else(|| record.address.clone());
    let host = if host.is_empty() { "0.0.0.0".to_owned() } else { host };
    let port = number(&config["bind_port"]).or(Some(record.port).filter(|port| *port > 0));
    let local = address(&settings, "LocalService");
    let upstreams = settings["Upstreams"].as_array().into_iter().flatten().filter_map(|one| {
        let destination = Destination {
            name: text(&one["DestinationName"])?,
            is_query: one["DestinationType"] == "prepared_query",
            datacenter: text(&one["Datacenter"]).unwrap_or_default(),
        };
        // The HTTP API refuses `DestinationPort`, but a file can have it. Skip such an upstream,
        // because the service's default port would lead to the wrong server.
        if !one["DestinationPort"].is_null() {
            return None;
        }
        let listen = address(one, "LocalBind")?;
        Some(Upstream { listen, destination, patience_ms: for_upstreams.patience(one) })
    });
    Some(Sidecar {
        service: store::names::key(&service),
        listen: port.map(|port| (host, port)),
        local: local.unwrap_or_else(|| ("127.0.0.1".into(), 0)),
        upstreams: upstreams.collect(),
        settings,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The settings that the proxy of `web` gets from its registration and one config entry.
    fn completed(entry_key: &str, entry: &Value, mut proxy: Value) -> Value {
        let mut acls = AclState::new("dc1");
        acls.set(&format!("acl/config/{entry_key}"), entry.to_string().as_bytes());
        proxy["DestinationServiceName"] = "web".into();
        let extra = [("Kind", json!(PROXY)), ("Proxy", proxy)];
        let extra = extra.map(|(name, value)| (name.to_owned(), value.to_string())).to_vec();
        read(&acls, &ServiceRecord { extra, ..Default::default() }).unwrap().settings
    }

    #[test]
    fn upstreams_get_the_limits_that_they_leave_out() {
        let limits = |most: u32| json!({"MaxConnections": most});
        let entry = json!({"UpstreamConfig": {
            "Defaults": {"Limits": limits(1)}, "Overrides": [{"Name": "db", "Limits": limits(0)}],
        }});
        let proxy = json!({"Upstreams": [
            {"DestinationName": "mail"},
            {"DestinationName": "db"},
            {"DestinationName": "db", "Config": {"Limits": limits(3)}},
        ]});
        let got = completed("service-defaults/web", &entry, proxy);
        let got = [0, 1, 2].map(|n| setting(&got["Upstreams"][n]["Config"], "limits").clone());
        assert_eq!(got, [1, 0, 3].map(limits));
    }

    #[test]
    fn a_huge_default_is_not_copied_to_each_upstream() {
        let huge = json!({"Interval": "0".repeat(MAX_UPSTREAM_VALUE_BYTES) + "1s"});
        let entry = json!({"UpstreamConfig": {"Defaults": {"PassiveHealthCheck": huge}}});
        let proxy = json!({"Upstreams": [{"DestinationName": "db"}]});
        let got = completed("service-defaults/web", &entry, proxy.clone());
        assert_eq!(got["Upstreams"], proxy["Upstreams"]);
    }

    #[test]
    fn only_proxy_defaults_can_name_a_log_file() {
        let central = json!({"Enabled": true, "Type": "file", "Path": "/a"});
        let entry = json!({"AccessLogs": central});
        let own = json!([{"text_format": "text", "path": "/b", "PATH": "/c"}]);
        let got = completed("proxy-defaults/global", &entry, json!({"AccessLogs": own}));
        let want = json!({
            "enabled": true, "type": "file", "path": "/a", "textformat": "text", "jsonformat": null,
        });
        assert_eq!(got["AccessLogs"], want);
    }

    #[test]
    fn a_registration_counts_before_config_entries() {
        let mut acls = AclState::new("dc1");
        let service = json!({"LocalConnectTimeoutMs": 70, "UpstreamConfig": {
            "defaults": [{"connect_timeout_ms": 100}],
            "Overrides": [{"Name": "db", "ConnectTimeoutMs": 200}],
        }});
        acls.set("acl/config/service-defaults/web", service.to_string().as_bytes());
        let all = json!({"Config": {
            "bind_address": "::", "bind_port": 1, "max_inbound_connections": 9,
            "local_connect_timeout_ms": 5,
        }});
        acls.set("acl/config/proxy-defaults/global", all.to_string().as_bytes());
        let proxy = json!({
            "DestinationServiceName": "web", "LocalServiceSocketPath": "/run/web.sock",
            "Config": {"bind_port": "21007"},
            "Upstreams": [
                {"DestinationName": "db", "LocalBindPort": 1},
                {"DestinationName": "mail", "LocalBindPort": 2, "Datacenter": "dc2"},
                {"DestinationName": "db", "LocalBindPort": 3,
                    "Config": {"connect_timeout_ms": 300}},
                {"DestinationName": "without-a-port"},
                {"DestinationName": "api", "DestinationPort": "admin", "LocalBindPort": 4},
            ],
        });
        let extra = [("Kind", json!(PROXY)), ("Proxy", proxy)];
        let extra = extra.map(|(name, value)| (name.to_owned(), value.to_string())).to_vec();
        let got = read(&acls, &ServiceRecord { extra, port: 5, ..Default::default() }).unwrap();
        assert_eq!(got.listen, Some(("::".into(), 21_007)));
        assert_eq!(got.local, ("/run/web.sock".into(), 0));
        assert_eq!(
            got.upstreams.iter().map(|u| u.patience_ms).collect::<Vec<_>>(),
            [200, 100, 300]
        );
        assert_eq!(got.upstreams[1].destination.datacenter, "dc2");
        let defaults = Defaults::of(&acls, "web");
        assert_eq!(defaults.number(&got.settings, "localconnecttimeoutms"), Some(70));
        assert_eq!(defaults.number(&got.settings, "maxinboundconnections"), Some(9));
    }
}
