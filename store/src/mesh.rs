//! The settings of the service mesh, as config entries and upstreams have them: their names, their
//! types, and the values that ask for a feature which quorate lacks.

use serde_json::{Map, Value};

use crate::text::{
    filter::parse_bool,
    reader::{BodyError, Field, is_empty, plain_name, unsigned},
};

/// A feature of Consul's service mesh that quorate lacks. Its text says what to do instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unsupported {
    /// Redirecting all traffic of a service to its proxy.
    #[error("quorate has no transparent proxy (consul-cni); list the upstreams instead")]
    TransparentProxy,
    /// Lua, Wasm and other extensions of Envoy.
    #[error("quorate has no Envoy extensions; remove them from the proxy")]
    EnvoyExtensions,
    /// Raw listeners and clusters for Envoy, with the name of the setting.
    #[error("quorate has no replacements for Envoy's listeners and clusters; remove {0}")]
    EnvoyOverride(&'static str),
    /// Peers and sameness groups.
    #[error("quorate has no cluster peering; name a datacenter in the upstream instead of a peer")]
    Peering,
    /// Namespaces and admin partitions. Clients match Consul's words in the parentheses.
    #[error(
        "quorate has no namespaces and partitions; use only \"default\" (Namespaces is a Consul \
         Enterprise feature)"
    )]
    Namespaces,
    /// Layer 7: paths, headers, JWTs and rates of requests.
    #[error("quorate does not look into HTTP, so it has no L7 rules; allow or deny connections")]
    Http,
    /// Permissive mTLS, which also accepts connections without TLS.
    #[error("quorate has no permissive mTLS; let other clients use the port of the service")]
    Permissive,
    /// Destinations outside the mesh.
    #[error("quorate has no terminating gateways; give the service a proxy of its own")]
    ExternalDestination,
    /// Failover policies and locality.
    #[error("quorate has no service resolvers; use a prepared query as the upstream")]
    Resolvers,
}

/// The page of the manual to which errors point for an alternative to Consul's gateways and HTTP
/// routes.
pub(crate) const INGRESS_GUIDE: &str = "docs/guides/https-ingress.md";
/// The page of the manual to which errors point for an alternative to service splitters and
/// resolvers.
pub(crate) const CANARY_GUIDE: &str = "docs/guides/canary-releases.md";

/// Keys of a proxy's `Config` that replace a part of what the agent sends to Envoy.
pub const ENVOY_OVERRIDES: [&str; 4] = [
    "envoy_public_listener_json",
    "envoy_local_cluster_json",
    "envoy_listener_json",
    "envoy_cluster_json",
];

/// The blocks that may occur several times in a config entry's file, and are collected into lists.
pub const ENTRY_LISTS: &[&str] = &["sources", "overrides", "paths"];

/// What a setting may contain.
#[derive(Clone, Copy, Debug)]
enum Shape {
    Text,
    Flag,
    /// A whole number from 0 to the given maximum.
    Number(u64),
    /// A duration, which is kept in nanoseconds.
    Time,
    /// Permissions of a file, as octal digits.
    FileMode,
    /// An object of strings.
    Pairs,
    /// The `Config` of a proxy, which can have any keys.
    ProxyConfig,
    /// Any value. It is not validated here, because it is only stored, or is parsed elsewhere.
    Opaque,
    /// A list of objects that are parsed elsewhere, or one such object.
    OpaqueList,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A choice of two words. The first is accepted. The second is refused, because it needs the
    /// feature in the third field, which quorate lacks.
    Either(&'static str, &'static str, Unsupported),
    /// A namespace or a partition.
    Namespace,
    /// A setting of a Consul feature that quorate lacks. Only an empty value is accepted.
    Needs(Unsupported),
    Object(Settings),
    List(Settings),
}

use Shape::*;

/// The schema of a JSON object: each allowed setting, under Consul's name, with its type.
#[derive(Clone, Copy, Debug)]
pub struct Settings(&'static [&'static [(&'static str, Shape)]]);

const PORT: Shape = Number(u16::MAX as u64);
const COUNT: Shape = Number(u32::MAX as u64);
const MESH_GATEWAY: (&str, Shape) =
    ("MeshGateway", Object(Settings(&[&[("Mode", Choice(&["none", "local", "remote"]))]])));
const EXPOSED_PATH: Settings = Settings(&[&[
    ("ListenerPort", PORT),
    ("Path", Text),
    ("LocalPathPort", PORT),
    ("Protocol", Text),
    ("ParsedFromCheck", Flag),
]]);

/// What all config entries have.
const ENTRY: &[(&str, Shape)] =
    &[("Meta", Pairs), ("Namespace", Namespace), ("Partition", Namespace)];

/// The settings that `service-defaults` and `proxy-defaults` share.
const DEFAULTS: &[(&str, Shape)] = &[
    ("Mode", Either("direct", "transparent", Unsupported::TransparentProxy)),
    // These settings can be accepted, because they matter only in the mode `transparent`, which is
    // refused.
    (
        "TransparentProxy",
        Object(Settings(&[&[("OutboundListenerPort", PORT), ("DialedDirectly", Flag)]])),
    ),
    ("MutualTLSMode", Either("strict", "permissive", Unsupported::Permissive)),
    MESH_GATEWAY,
    ("Expose", Object(Settings(&[&[("Checks", Flag), ("Paths", List(EXPOSED_PATH))]]))),
    ("EnvoyExtensions", Needs(Unsupported::EnvoyExtensions)),
];

const LIMITS: Settings = Settings(&[&[
    ("MaxConnections", COUNT),
    ("MaxPendingRequests", COUNT),
    ("MaxConcurrentRequests", COUNT),
]]);
const PASSIVE_HEALTH_CHECK: Settings = Settings(&[&[
    ("Interval", Time),
    ("BaseEjectionTime", Time),
    ("MaxFailures", COUNT),
    ("EnforcingConsecutive5xx", COUNT),
    ("MaxEjectionPercent", COUNT),
]]);
const ACCESS_LOGS: Settings = Settings(&[&[
    ("Enabled", Flag),
    ("DisableListenerLogs", Flag),
    ("Type", Text),
    ("Path", Text),
    ("JSONFormat", Text),
    ("TextFormat", Text),
]]);

const UPSTREAM_CONFIG: Settings = Settings(&[&[
    ("Name", Text),
    ("Namespace", Namespace),
    ("Partition", Namespace),
    ("Peer", Needs(Unsupported::Peering)),
    ("EnvoyListenerJSON", Needs(Unsupported::EnvoyOverride("EnvoyListenerJSON"))),
    ("EnvoyClusterJSON", Needs(Unsupported::EnvoyOverride("EnvoyClusterJSON"))),
    ("Protocol", Text),
    ("ConnectTimeoutMs", COUNT),
    ("Limits", Object(LIMITS)),
    ("PassiveHealthCheck", Object(PASSIVE_HEALTH_CHECK)),
    ("BalanceOutboundConnections", Text),
    MESH_GATEWAY,
]]);

/// The config entry `service-defaults`.
pub const SERVICE_DEFAULTS: Settings = Settings(&[
    ENTRY,
    DEFAULTS,
    &[
        ("Protocol", Text),
        ("MaxInboundConnections", COUNT),
        ("LocalConnectTimeoutMs", COUNT),
        ("LocalRequestTimeoutMs", COUNT),
        ("BalanceInboundConnections", Text),
        (
            "UpstreamConfig",
            Object(Settings(&[&[
                ("Defaults", Object(UPSTREAM_CONFIG)),
                ("Overrides", List(UPSTREAM_CONFIG)),
            ]])),
        ),
        ("ExternalSNI", Needs(Unsupported::ExternalDestination)),
        ("Destination", Needs(Unsupported::ExternalDestination)),
        ("RateLimits", Needs(Unsupported::Http)),
        ("MaxRequestHeadersKB", COUNT),
    ],
]);

/// The config entry `proxy-defaults`.
pub const PROXY_DEFAULTS: Settings = Settings(&[
    ENTRY,
    DEFAULTS,
    &[
        ("Config", ProxyConfig),
        ("AccessLogs", Object(ACCESS_LOGS)),
        ("FailoverPolicy", Needs(Unsupported::Resolvers)),
        ("PrioritizeByLocality", Needs(Unsupported::Resolvers)),
    ],
]);

/// The config entry `service-intentions`. Its sources are read as intentions.
pub const SERVICE_INTENTIONS: Settings =
    Settings(&[ENTRY, &[("Sources", OpaqueList), ("JWT", Needs(Unsupported::Http))]]);

/// An upstream in the registration of a proxy.
pub const UPSTREAM: Settings = Settings(&[&[
    ("DestinationType", Choice(&["service", "prepared_query"])),
    ("DestinationName", Text),
    ("DestinationPort", Opaque),
    ("DestinationNamespace", Namespace),
    ("DestinationPartition", Namespace),
    ("DestinationPeer", Needs(Unsupported::Peering)),
    ("Datacenter", Text),
    ("LocalBindAddress", Text),
    ("LocalBindPort", PORT),
    ("LocalBindSocketPath", Text),
    ("LocalBindSocketMode", FileMode),
    ("Config", ProxyConfig),
    ("CentrallyConfigured", Flag),
    MESH_GATEWAY,
]]);

impl Settings {
    /// Validates an object, and returns it with its keys spelled as in Consul. `path` locates the
    /// object in error messages, and is empty at the top level. Values stay as they are, so that
    /// clients read back what they have written.
    ///
    /// # Errors
    /// Fails at the first setting that is unknown, has a wrong value, or needs a missing feature.
    #[deprecated(note = "only quorate's own crates need it")]
    pub fn read(self, path: &str, given: Map<String, Value>) -> Result<Map<String, Value>, String> {
        Ok(self.decode(path, given)?)
    }

    #[doc(hidden)]
    pub fn decode(
        self,
        path: &str,
        given: Map<String, Value>,
    ) -> Result<Map<String, Value>, BodyError> {
        let mut read = Map::new();
        for (name, value) in given.into_iter().filter(|(_, value)| !value.is_null()) {
            let plain = plain_name(&name);
            let mut all = self.0.iter().copied().flatten();
            let known = all.find(|(known, _)| known.eq_ignore_ascii_case(&plain));
            let place = if path.is_empty() { name } else { format!("{path}.{name}") };
            match known {
                Some((known, shape)) => {
                    let value = shape.read(Field { name: &place, value })?;
                    if read.insert((*known).to_owned(), value).is_some() {
                        return Err(format!("{place} is set twice").into());
                    }
                }
                // Ignore an unknown field that is empty, because clients send every field that they
                // know.
                None if is_empty(&value) => {}
                None => return Err(format!("invalid config key {place:?}: no such setting").into()),
            }
        }
        Ok(read)
    }
}

/// Unwraps a list with one item, because that is how a block looks in JSON that was converted from
/// HCL.
fn block(field: Field<'_>) -> Field<'_> {
    let value = match field.value {
        Value::Array(mut items) if items.len() <= 1 => items.pop().unwrap_or_default(),
        other => other,
    };
    Field { value, ..field }
}

/// Reads a flag as Consul does in config entries and the CA's configuration: also from a number or
/// a string, because templating tools and Terraform write flags that way.
pub(crate) fn weak_flag(field: Field<'_>) -> Result<bool, BodyError> {
    let written = match &field.value {
        value @ Value::Number(_) => Some(!is_empty(value)),
        Value::String(text) if text.is_empty() => Some(false),
        Value::String(text) => parse_bool(text),
        _ => None,
    };
    written.map_or_else(|| Ok(field.flag()?.unwrap_or_default()), Ok)
}

impl Shape {
    fn read(self, field: Field<'_>) -> Result<Value, BodyError> {
        let name = field.name;
        let lacks = |feature: Unsupported| Err(format!("{name}: {feature}").into());
        match self {
            OpaqueList if field.value.is_object() && !is_empty(&field.value) => {
                Ok(Value::Array(vec![field.value]))
            }
            Opaque | OpaqueList => Ok(field.value),
            Flag => Ok(weak_flag(field)?.into()),
            Number(max) => {
                let written = field.value.as_str().and_then(|text| text.parse().ok());
                let number = written.or_else(|| unsigned(field.value.as_number()?));
                let wrong = || format!("{name} must be a whole number from 0 to {max}");
                Ok(number.filter(|number| *number <= max).ok_or_else(wrong)?.into())
            }
            Time => {
                let nanoseconds = field.duration()?.unwrap_or_default().as_nanos();
                Ok(i64::try_from(nanoseconds).map_err(|_| format!("{name} is too long"))?.into())
            }
            Pairs => {
                let mut pairs = block(field).object()?;
                // Convert numbers and flags to strings, because files omit the quotes, as in
                // `version = 2`.
                for value in pairs.values_mut().filter(|v| v.is_number() || v.is_boolean()) {
                    *value = Value::String(value.to_string());
                }
                Ok(Field { name, value: Value::Object(pairs) }.pairs()?.into_iter().collect())
            }
            ProxyConfig => {
                let config = block(field).object()?;
                let is_set = |key: &&str| config.get(*key).is_some_and(|value| !is_empty(value));
                match ENVOY_OVERRIDES.into_iter().find(is_set) {
                    Some(key) => lacks(Unsupported::EnvoyOverride(key)),
                    None => Ok(config.into()),
                }
            }
            Needs(_) if is_empty(&field.value) => Ok(field.value),
            Needs(feature) => lacks(feature),
            Object(settings) => Ok(settings.decode(name, block(field).object()?)?.into()),
            List(settings) => {
                let items = match field.value {
                    Value::Object(only) => vec![only],
                    _ => field.objects()?,
                };
                items.into_iter().map(|item| settings.decode(name, item).map(Value::from)).collect()
            }
            Text | FileMode | Choice(_) | Either(..) | Namespace => {
                let text = field.text()?.unwrap_or_default();
                let choose =
                    |words: &[&str]| format!("{name} must be {}", words.join(" or ")).into();
                match self {
                    _ if text.is_empty() => {}
                    FileMode if u32::from_str_radix(&text, 8).is_err() => {
                        return Err(format!("{name} must be octal, such as \"0660\"").into());
                    }
                    Choice(words) if !words.contains(&&*text) => return Err(choose(words)),
                    Either(_, missing, feature) if text == missing => return lacks(feature),
                    Either(word, ..) if text != word => return Err(choose(&[word])),
                    Namespace if text != "default" => return lacks(Unsupported::Namespaces),
                    _ => {}
                }
                Ok(text.into())
            }
        }
    }
}
