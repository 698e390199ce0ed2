//! The expected types of fields that are stored as raw JSON, such as a service's `Proxy`. Consul's
//! Go client rejects a whole response if one field has the wrong type, so one bad registration
//! would hide all services from it.

use serde_json::Value;

use crate::text::{
    duration::parse_duration,
    reader::{plain_name, whole},
};
use Shape::{Any, Count, Duration, Flag, List, Map, Nanoseconds, Number, Object, Text};

/// Maximum nesting depth of a free-form value. Responses add further levels around it, and many
/// JSON parsers stop at 128.
const MAX_DEPTH: usize = 64;

/// A type of JSON values. All of them allow `null`.
#[derive(Debug)]
pub enum Shape {
    /// Anything that is not nested too deeply.
    Any,
    /// A string.
    Text,
    /// A whole number.
    Number,
    /// A whole number from 0 to 2³² - 1.
    Count,
    /// `true` or `false`.
    Flag,
    /// A string such as `10s`, or nanoseconds.
    Duration,
    /// A duration as a number of nanoseconds.
    Nanoseconds,
    /// An array.
    List(&'static Self),
    /// An object with arbitrary keys, whose values all have this shape.
    Map(&'static Self),
    /// An object. Each pair has field names, separated by spaces, and the shape of those fields.
    /// Unlisted fields can have any type.
    Object(&'static [(&'static str, Self)]),
}

const MESH_GATEWAY: (&str, Shape) = ("MeshGateway", Object(&[("Mode", Text)]));
const UPSTREAM: Shape = Object(&[
    ("DestinationType DestinationName DestinationNamespace DestinationPartition", Text),
    ("DestinationPeer DestinationPort Datacenter", Text),
    ("LocalBindAddress LocalBindSocketPath LocalBindSocketMode", Text),
    ("LocalBindPort", Number),
    ("CentrallyConfigured", Flag),
    ("Config", Object(&[])),
    MESH_GATEWAY,
]);
const EXPOSED_PATH: Shape = Object(&[
    ("ListenerPort LocalPathPort", Number),
    ("Path Protocol", Text),
    ("ParsedFromCheck", Flag),
]);
const EXTENSION: Shape = Object(&[
    ("Name ConsulVersion EnvoyVersion", Text),
    ("Required", Flag),
    ("Arguments", Object(&[])),
]);
const ACCESS_LOGS: Shape =
    Object(&[("Enabled DisableListenerLogs", Flag), ("Type Path JSONFormat TextFormat", Text)]);
const NAMED_PORT: Shape = Object(&[("Name", Text), ("Port", Number), ("Default", Flag)]);

/// The field `Proxy` of a service.
pub const PROXY: Shape = Object(&[
    ("DestinationServiceName DestinationServiceID Mode", Text),
    ("LocalServiceAddress LocalServiceSocketPath", Text),
    ("LocalServicePort", Number),
    ("LocalServicePorts", List(&NAMED_PORT)),
    ("Config", Object(&[])),
    ("Upstreams", List(&UPSTREAM)),
    ("Expose", Object(&[("Checks", Flag), ("Paths", List(&EXPOSED_PATH))])),
    ("TransparentProxy", Object(&[("OutboundListenerPort", Number), ("DialedDirectly", Flag)])),
    ("AccessLogs", ACCESS_LOGS),
    ("EnvoyExtensions", List(&EXTENSION)),
    MESH_GATEWAY,
]);

/// The field `Definition` of a check.
pub const DEFINITION: Shape = Object(&[
    ("HTTP Method Body TLSServerName TCP UDP GRPC H2PING OSService SessionName", Text),
    ("DockerContainerID Shell AliasNode AliasService", Text),
    ("TLSSkipVerify TCPUseTLS GRPCUseTLS H2PingUseTLS DisableRedirects", Flag),
    ("Interval Timeout TTL DeregisterCriticalServiceAfter", Duration),
    ("IntervalDuration TimeoutDuration DeregisterCriticalServiceAfterDuration", Duration),
    ("OutputMaxSize", Count),
    ("ScriptArgs", List(&Text)),
    ("Header", Map(&List(&Text))),
]);

const UPSTREAM_CONFIG: Shape = Object(&[
    ("Peer EnvoyListenerJSON EnvoyClusterJSON", Text),
    ("Limits", Object(&[("MaxConnections MaxPendingRequests MaxConcurrentRequests", Number)])),
    (
        "PassiveHealthCheck",
        Object(&[
            ("Interval BaseEjectionTime", Nanoseconds),
            ("MaxFailures EnforcingConsecutive5xx MaxEjectionPercent", Count),
        ]),
    ),
]);

/// The types of those settings of config entries that may have been stored with a wrong type, and
/// are repaired when they are read.
pub(crate) const CONFIG_ENTRY: Shape = Object(&[
    ("ExternalSNI", Text),
    ("Destination RateLimits FailoverPolicy PrioritizeByLocality", Object(&[])),
    (
        "UpstreamConfig",
        Object(&[("Defaults", UPSTREAM_CONFIG), ("Overrides", List(&UPSTREAM_CONFIG))]),
    ),
    ("AccessLogs", ACCESS_LOGS),
    ("EnvoyExtensions", List(&EXTENSION)),
]);

/// An error has at most this many characters of a field's name.
const SHOWN_NAME_CHARS: usize = 128;

/// A field of the wrong type.
#[derive(Debug, thiserror::Error)]
#[error("Request decode failed: {name} must be {expected}")]
pub struct Mismatch {
    name: String,
    expected: &'static str,
    /// Whether the value could be converted, as from `"80"` to `80`. Otherwise it was replaced by
    /// `null` or `0s`.
    pub is_converted: bool,
}

impl Shape {
    /// Converts or clears every part of `value` that does not have this shape. Returns one of the
    /// mismatches, preferably one that could not be converted. `name` names the value in the error.
    pub fn repair(&self, name: &str, value: &mut Value) -> Option<Mismatch> {
        let is_converted = |found: &Mismatch| found.is_converted;
        let (expected, converted): (_, Option<Value>) = match (self, &mut *value) {
            (_, Value::Null) | (Text, Value::String(_)) | (Flag, Value::Bool(_)) => return None,
            (Any, v) if depth(v) <= MAX_DEPTH => return None,
            (Duration, Value::String(text)) if is_duration(text) => return None,
            (Count, Value::Number(n)) if n.as_u64().is_some_and(|n| n <= u32::MAX.into()) => {
                return None;
            }
            (Number | Duration | Nanoseconds, Value::Number(n)) if whole(n).is_some() => {
                *n = whole(n)?.into();
                return None;
            }
            (List(shape), Value::Array(all)) => {
                return all
                    .iter_mut()
                    .filter_map(|v| shape.repair(name, v))
                    .min_by_key(is_converted);
            }
            (Map(_) | Object(_), Value::Object(all)) => {
                let found = all.iter_mut().filter_map(|(name, v)| self.field(name).repair(name, v));
                return found.min_by_key(is_converted);
            }
            (Text, v) if v.is_number() || v.is_boolean() => {
                ("a string", Some(v.to_string().into()))
            }
            (Text, _) => ("a string", None),
            (Number, v) => ("a whole number", parsed::<i64>(v)),
            (Count, v) => ("a whole number of 0 or more", parsed::<u32>(v)),
            (Nanoseconds, v) => ("a number of nanoseconds", nanoseconds(v)),
            (Flag, v) => ("true or false", parsed::<bool>(v)),
            (Duration, _) => ("a duration such as \"10s\"", None),
            (Any, _) => ("nested at most 64 levels deep", None),
            (List(_), _) => ("a list", None),
            // In JSON that was made of HCL, a block is a list with one object.
            (Object(_), Value::Array(all)) if all.len() == 1 && all[0].is_object() => {
                let found = self.repair(name, &mut all[0]);
                let is_usable = found.is_none_or(|found| found.is_converted);
                ("an object", if is_usable { Some(all.remove(0)) } else { None })
            }
            (Map(_) | Object(_), _) => ("an object", None),
        };
        // A list makes a copy of the name for each wrong element.
        let name = name.chars().take(SHOWN_NAME_CHARS).collect();
        let found = Mismatch { name, expected, is_converted: converted.is_some() };
        // Go's client cannot read `null` as a duration.
        let nothing = if matches!(self, Duration) { "0s".into() } else { Value::Null };
        *value = converted.unwrap_or(nothing);
        Some(found)
    }

    fn field(&self, name: &str) -> &Self {
        match self {
            Map(shape) => shape,
            Object(fields) => {
                // Match field names as Go's JSON decoder does, with Unicode case folding: even the
                // Kelvin sign is a `k`.
                let name = plain_name(&name.to_uppercase().to_lowercase());
                let has = |names: &str| names.split(' ').any(|one| one.eq_ignore_ascii_case(&name));
                fields.iter().find(|(names, _)| has(names)).map_or(&Any, |(_, shape)| shape)
            }
            _ => &Any,
        }
    }
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(all) => 1 + all.iter().map(depth).max().unwrap_or(0),
        Value::Object(all) => 1 + all.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

fn is_duration(text: &str) -> bool {
    parse_duration(text.strip_prefix('-').unwrap_or(text)).is_ok()
        && !text.get(1..).is_some_and(|rest| rest.contains(['+', '-']))
}

fn nanoseconds(value: &Value) -> Option<Value> {
    i64::try_from(parse_duration(value.as_str()?).ok()?.as_nanos()).ok().map(Into::into)
}

fn parsed<T: std::str::FromStr + Into<Value>>(value: &Value) -> Option<Value> {
    value.as_str()?.parse::<T>().ok().map(Into::into)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_mismatch_copies_only_the_beginning_of_a_long_name() {
        let found = List(&Text).repair(&"ä".repeat(1000), &mut json!([1, 2])).unwrap();
        assert_eq!(found.name, "ä".repeat(128));
    }

    #[test]
    fn a_stored_field_gets_its_type_or_becomes_null() {
        let upstream = |port: Value| json!({ "Upstreams": [{ "local_bind_port": port }] });
        for (shape, mut stored, shown, is_converted) in [
            (PROXY, upstream(json!("80")), upstream(json!(80)), Some(true)),
            (PROXY, upstream(json!(80.0)), upstream(json!(80)), None),
            (PROXY, upstream(json!(u64::MAX)), upstream(Value::Null), Some(false)),
            (
                PROXY,
                json!({ "Mode": 1, "Expoſe": 1 }),
                json!({ "Mode": "1", "Expoſe": null }),
                Some(false),
            ),
            (PROXY, json!({ "Config": { "Mode": 1 } }), json!({ "Config": { "Mode": 1 } }), None),
            (PROXY, json!("text"), Value::Null, Some(false)),
            (DEFINITION, json!({ "Interval": "10" }), json!({ "Interval": "0s" }), Some(false)),
            (
                DEFINITION,
                json!({ "OutputMaxSize": -1 }),
                json!({ "OutputMaxSize": null }),
                Some(false),
            ),
            (
                UPSTREAM_CONFIG,
                json!({ "PassiveHealthCheck": [{ "interval": "1s" }], "Limits": "x", "Peer": {} }),
                json!({
                    "PassiveHealthCheck": { "interval": 1_000_000_000 },
                    "Limits": null,
                    "Peer": null,
                }),
                Some(false),
            ),
            (
                DEFINITION,
                json!({ "Header": { "A": [1] } }),
                json!({ "Header": { "A": ["1"] } }),
                Some(true),
            ),
        ] {
            let found = shape.repair("", &mut stored);
            assert_eq!((stored, found.map(|found| found.is_converted)), (shown, is_converted));
        }
    }
}
