//! Reads services and checks in request bodies.

use quorate_agent::services::{
    CheckFields, Fields, Outcome, ServiceDefinition, ServiceFields, Slot, WeightFields,
    proxy_settings,
};
use quorate_catalog::{
    locality::{Localities, Locality},
    record::{CheckDetails, CheckRecord, CheckStatus, NodeRecord, ServiceRecord},
};
use serde_json::{Map, Value};
use store::{
    mesh::Unsupported,
    names,
    shape::{self, Shape},
    text::reader::plain_name,
};

use crate::{
    body::{BodyError, Field, is_empty, object, read, registered},
    error::ApiError,
};

/// Reads and checks the body of `agent/service/register`. `registered` finds a service by its ID.
pub(crate) fn agent_service(
    body: &[u8],
    registered: impl FnOnce(&str) -> Option<ServiceRecord>,
) -> Result<ServiceDefinition, ApiError> {
    let service = ServiceDefinition::new(service(body)?)?;
    let old = registered(&service.id);
    let localities = localities(&object(body)?.into())?;
    Ok(service.with_localities(&localities).replacing(old.as_ref()))
}

/// The ID of a service, which is its name by default.
pub(crate) fn service_id(fields: &ServiceFields) -> Option<&str> {
    fields.id.as_deref().or(fields.name.as_deref())
}

/// Finds a field of an object by its name in lower case and without underscores.
fn member<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields.find(|(given, _)| plain_name(given) == name).map_or(&Value::Null, |(_, value)| value)
}

/// Reads the `Locality` of a service and of its sidecar, which [`ServiceFields`] does not hold.
fn localities(service: &Value) -> Result<Localities, BodyError> {
    let sidecar = member(member(service, "connect"), "sidecarservice");
    let read = |of| locality(Field { name: "Locality", value: member(of, "locality").clone() });
    Ok(Localities { service: read(service)?, sidecar: read(sidecar)? })
}

fn locality(field: Field<'_>) -> Result<Option<Locality>, BodyError> {
    let mut region = String::new();
    let mut zone = String::new();
    registered("locality", field.object()?, |name, field| match name {
        "region" => field.read_into(&mut region),
        "zone" => field.read_into(&mut zone),
        _ => Ok(false),
    })?;
    Ok(Locality::new(Some(&region), Some(&zone)))
}

/// Reads the fields in the body of `agent/service/register`.
pub(crate) fn service(body: &[u8]) -> Result<ServiceFields, ApiError> {
    let mut fields = ServiceFields::default();
    let mut misplaced = None;
    registered("service", object(body)?, |name, field| match name {
        "service" => {
            misplaced = match field.value {
                Value::String(_) => Some("write \"Name\" instead of \"Service\""),
                Value::Object(_) => Some("put the fields of \"Service\" directly into the body"),
                _ => None,
            };
            Ok(misplaced.is_some())
        }
        _ => service_field(&mut fields, name, field),
    })?;
    if let Some(how) = misplaced
        && fields.name.is_none()
    {
        return Err(ApiError::Body(format!("Missing service name; {how}")));
    }
    check_meta(&fields).map(|()| fields)
}

/// Fails if a metadata key has the reserved prefix `consul-`. `consul-wan-federation` is allowed,
/// because Consul's mesh gateways set it.
pub(crate) fn check_meta(fields: &ServiceFields) -> Result<(), ApiError> {
    let mut keys = fields.meta.iter().map(|(key, _)| key);
    match keys.find(|key| key.starts_with("consul-") && *key != "consul-wan-federation") {
        Some(key) => Err(ApiError::Body(format!("Meta {key:.128}: the prefix is reserved"))),
        None => Ok(()),
    }
}

/// Parses the JSON field `name` of a service into `fields`. Returns `false` for an unknown name.
fn service_field(
    fields: &mut ServiceFields,
    name: &str,
    field: Field<'_>,
) -> Result<bool, BodyError> {
    match name {
        "ports" => {
            let ports = field.objects()?.into_iter().map(|port| object_of("port", port));
            fields.ports = ports.collect::<Result<_, _>>()?;
        }
        // A `Port` of 0 counts as unset, because clients send it together with `Ports`.
        "port" => fields.port = field.number()?.filter(|n| *n != 0).or(fields.port),
        "check" => {
            if let Some(check) = Some(field.object()?).filter(|check| !check.is_empty()) {
                fields.checks.insert(0, check_fields(check)?);
            }
        }
        "checks" => {
            for check in field.objects()? {
                fields.checks.push(check_fields(check)?);
            }
        }
        "proxy" if !is_empty(&field.value) => {
            fields.proxy = Some(typed(&shape::PROXY, field.name, proxy_settings(field.value))?);
        }
        "connect" => connect(fields, field)?,
        // Refuse the `AI` block, because quorate would not enforce its rate limits and approvals.
        "ai" if !is_empty(&field.value) => {
            return Err(format!("{}: {}", field.name, Unsupported::Http).into());
        }
        // Accept these fields without reading them here. [`localities`] reads `Locality`.
        "proxy" | "token" | "locality" => {}
        _ => return set(fields, name, field),
    }
    Ok(true)
}

/// Checks the field types of `value` against `shape`, and returns the JSON text to store.
fn typed(shape: &Shape, name: &str, mut value: Value) -> Result<String, BodyError> {
    let mistake = shape.repair(name, &mut value);
    mistake.map_or_else(|| Ok(value.to_string()), |e| Err(e.to_string().into()))
}

/// Reads a service's `Connect` block: native mode, systemd unit, Unix user and sidecar.
fn connect(fields: &mut ServiceFields, field: Field<'_>) -> Result<(), BodyError> {
    registered("service", field.object()?, |name, field| {
        match name {
            "native" => fields.native = field.flag()?.unwrap_or_default(),
            "unit" => fields.unit = field.text()?.filter(|text| !text.is_empty()),
            "user" => fields.user = field.text()?.filter(|text| !text.is_empty()),
            // An empty object means a proxy with all defaults.
            "sidecarservice" if !field.value.is_null() => {
                let mut sidecar = ServiceFields::default();
                registered("service", field.object()?, |name, field| {
                    service_field(&mut sidecar, name, field)
                })?;
                fields.sidecar = Some(Box::new(sidecar));
            }
            "sidecarservice" => {}
            _ => return Ok(false),
        }
        Ok(true)
    })
}

/// Parses the JSON field `name` into `fields`. Returns `false` for an unknown name.
fn set(fields: &mut impl Fields, name: &str, field: Field<'_>) -> Result<bool, BodyError> {
    let Some((_, slot)) = fields.find(name) else { return Ok(false) };
    match slot {
        // An empty text does not overwrite, because clients may send a field under two names and
        // leave one of them empty.
        Slot::Text(to) => *to = field.text()?.filter(|text| !text.is_empty()).or(to.take()),
        Slot::Number(to) => *to = field.number()?,
        Slot::Flag(to) => *to = field.flag()?,
        Slot::Time(to) => *to = field.duration()?,
        Slot::Texts(to) => *to = field.texts()?,
        Slot::Pairs(to) => *to = field.pairs()?,
        Slot::Lists(to) => *to = members(field, |field| field.texts())?,
        Slot::Weights(to) => *to = object_of("service", field.object()?)?,
        Slot::Addresses(to) => {
            *to = members(field, |field| object_of("service address", field.object()?))?;
        }
    }
    Ok(true)
}

/// Reads a JSON object with arbitrary keys, and parses each value with `read`.
fn members<T>(
    field: Field<'_>,
    read: impl Fn(Field<'_>) -> Result<T, BodyError>,
) -> Result<Vec<(String, T)>, BodyError> {
    let each = field.members()?.into_iter();
    each.map(|(name, path, value)| Ok((name, read(Field { name: &path, value })?))).collect()
}

/// Parses a JSON object into the [`Fields`] of `F`. `what` names the object in messages.
fn object_of<F: Fields + Default>(what: &str, object: Map<String, Value>) -> Result<F, BodyError> {
    let mut fields = F::default();
    registered(what, object, |name, field| set(&mut fields, name, field))?;
    Ok(fields)
}

/// The body of a `catalog/register` or `catalog/deregister` request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registration {
    pub(crate) node: NodeRecord,
    pub(crate) datacenter: String,
    /// `SkipNodeUpdate`: whether an existing node stays as it is, and only its services and checks
    /// change.
    pub(crate) skip_node: bool,
    /// Whether the node may lack an address, which Consul allows in a transaction.
    pub(crate) is_address_optional: bool,
    pub(crate) service: Option<ServiceFields>,
    pub(crate) service_localities: Localities,
    /// The existing service with the same ID, which this registration replaces.
    pub(crate) replaced: Option<ServiceRecord>,
    /// The checks, with their IDs.
    pub(crate) checks: Vec<(String, CheckRecord)>,
    /// The service to remove.
    pub(crate) service_id: String,
    /// The check to remove.
    pub(crate) check_id: String,
}

/// Reads the body of `catalog/register` or `catalog/deregister`.
pub(crate) fn registration(body: &[u8]) -> Result<Registration, ApiError> {
    let mut r = Registration::default();
    let mut checks = Vec::new();
    registered("node", object(body)?, |name, field| {
        match name {
            "node" => r.node.name = field.text()?.unwrap_or_default(),
            "id" => r.node.id = field.text()?.unwrap_or_default(),
            "address" => r.node.address = field.text()?.unwrap_or_default(),
            "taggedaddresses" => r.node.tagged_addresses = field.pairs()?,
            "nodemeta" => r.node.meta = field.pairs()?,
            "datacenter" => r.datacenter = field.text()?.unwrap_or_default(),
            "skipnodeupdate" => r.skip_node = field.flag()?.unwrap_or_default(),
            "locality" => r.node.set_locality(locality(field)?.as_ref()),
            "service" => {
                r.service_localities = localities(&field.value)?;
                r.service = catalog_service(field.object()?)?;
            }
            "check" => checks.push(field.object()?),
            "checks" => checks.extend(field.objects()?),
            "serviceid" => r.service_id = field.text()?.unwrap_or_default(),
            "checkid" => r.check_id = field.text()?.unwrap_or_default(),
            "token" | "writerequest" => {}
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    for check in checks {
        r.checks.extend(catalog_check(&r.node.name, check)?);
    }
    Ok(r)
}

fn catalog_service(object: Map<String, Value>) -> Result<Option<ServiceFields>, BodyError> {
    let mut fields = ServiceFields::default();
    let is_given = !object.is_empty();
    registered("service", object, |name, field| match name {
        "service" => service_field(&mut fields, "name", field),
        // Ignore read-only fields, because clients send back what they have read.
        "createindex" | "modifyindex" | "contenthash" | "datacenter" => Ok(true),
        "name" | "check" | "checks" => Ok(false),
        _ => service_field(&mut fields, name, field),
    })?;
    // Invalid weights become the defaults, as in Consul, whose clients send 0 for unset weights.
    if !fields.weights.are_valid() {
        fields.weights = WeightFields::default();
    }
    fields.proxy = fields.proxy.map(|proxy| with_given_types(&proxy));
    Ok(is_given.then_some(fields))
}

/// Gives each upstream without a `DestinationType` an empty one, so that the catalog returns it as
/// registered. Only registrations at an agent default to `service`.
fn with_given_types(proxy: &str) -> String {
    let mut proxy: Value = serde_json::from_str(proxy).unwrap_or_default();
    let upstreams = proxy.get_mut("Upstreams").and_then(Value::as_array_mut);
    for upstream in upstreams.into_iter().flatten().filter_map(Value::as_object_mut) {
        upstream.entry("DestinationType").or_insert_with(|| "".into());
    }
    proxy.to_string()
}

fn catalog_check(
    node: &str,
    object: Map<String, Value>,
) -> Result<Option<(String, CheckRecord)>, BodyError> {
    let mut id = String::new();
    let mut check = CheckRecord::default();
    let mut kind = "";
    let mut details = CheckDetails::default();
    let is_given = !object.is_empty();
    registered("check", object, |name, field| {
        let text = |field: Field<'_>| field.text().map(Option::unwrap_or_default);
        match name {
            "id" | "checkid" => id = text(field)?,
            "name" => check.name = text(field)?,
            "notes" => check.notes = text(field)?,
            "output" => check.output = text(field)?,
            "serviceid" => check.service_id = text(field)?,
            "type" => check.kind = text(field)?,
            "interval" => details.interval = field.value.as_str().unwrap_or_default().to_owned(),
            "timeout" => details.timeout = field.value.as_str().unwrap_or_default().to_owned(),
            "exposedport" => {
                let port = field.unsigned()?.unwrap_or_default().try_into();
                details.exposed_port = port.map_err(|_| "ExposedPort must be at most 65535")?;
            }
            "node" => {
                let own = text(field)?;
                if !own.is_empty() && !names::same(&own, node) {
                    return Err(format!("check node {own:?} does not match node {node:?}").into());
                }
            }
            "status" => {
                let given = text(field)?;
                check.status = status(if given.is_empty() { "critical" } else { &given })?;
            }
            "definition" => {
                let mut definition = field.object()?;
                definition.retain(|_, value| !is_empty(value));
                let has = |name: &str| definition.keys().any(|k| plain_name(k) == plain_name(name));
                let kinds = ["grpc", "http", "tcp", "udp", "h2ping", "os_service"];
                kind = kinds.into_iter().find(|name| has(name)).unwrap_or_default();
                if !definition.is_empty() {
                    check.definition = typed(&shape::DEFINITION, name, definition.into())?;
                }
            }
            // Ignore read-only fields, because clients send back what they have read.
            "servicename" => drop(text(field)?),
            "servicetags" => drop(field.texts()?),
            "createindex" | "modifyindex" => {}
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    if id.is_empty() {
        id.clone_from(&check.name);
    }
    if check.kind.is_empty() {
        check.kind = kind.into();
    }
    if is_given && id.is_empty() {
        return Err("Missing check ID; set CheckID or Name".into());
    }
    Ok(is_given.then_some((id, check.with_details(&details))))
}

fn status(name: &str) -> Result<CheckStatus, BodyError> {
    CheckStatus::named(name).ok_or_else(|| {
        let what = "use passing, warning or critical";
        format!("Invalid check status: '{}'; {what}", name.escape_debug()).into()
    })
}

/// Reads the body of `agent/check/register`.
pub(crate) fn check(body: &[u8]) -> Result<CheckFields, ApiError> {
    Ok(check_fields(object(body)?)?)
}

/// Reads the body of `agent/check/update`.
pub(crate) fn outcome(body: &[u8]) -> Result<Outcome, ApiError> {
    let mut status = String::new();
    let mut output = String::new();
    read(body, |name, field| match name {
        "status" => field.read_into(&mut status),
        "output" => field.read_into(&mut output),
        _ => Ok(false),
    })?;
    Ok(Outcome { status: self::status(&status)?, output })
}

fn check_fields(object: Map<String, Value>) -> Result<CheckFields, BodyError> {
    let mut check = CheckFields::default();
    registered("check", object, |name, field| {
        match name {
            "checkid" => return set(&mut check, "id", field),
            "ttl" => check.ttl = field.duration()?.filter(|ttl| !ttl.is_zero()),
            "scriptargs" => check.args = field.texts()?,
            "script" if !is_empty(&field.value) => {
                let new = r#"write "Args": ["sh", "-c", "..."] instead"#;
                return Err(format!("{} was removed from Consul; {new}", field.name).into());
            }
            "output" | "proxygrpc" | "proxyhttp" | "script" | "shell" | "token" => {}
            _ => return set(&mut check, name, field),
        }
        Ok(true)
    })?;
    Ok(check)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use quorate_agent::services::AddressFields;

    #[test]
    fn both_spellings_and_both_places_for_checks() {
        let body = br#"{"name": "web", "Port": 80, "tagged_addresses": {"lan": {"Address": "a"}},
            "Weights": null, "Checks": [{"TTL": 2000000000}],
            "Check": {"http": "http://a", "interval": "1s", "tls_skip_verify": true}}"#;
        let web = service(body).unwrap();
        let lan = AddressFields { address: Some("a".into()), port: None };
        assert_eq!((web.port, web.tagged_addresses), (Some(80), vec![("lan".into(), lan)]));
        assert_eq!(web.checks[0].tls_skip_verify, Some(true));
        assert_eq!(web.checks[1].ttl, Some(Duration::from_secs(2)));
        assert_eq!(service(br#"{"Name": "web", "Check": {}}"#).unwrap().checks, []);
        let body = br#"{"Name": "web", "Connect": {"SidecarService": {"Check": {"TTL": "9s"}}}}"#;
        assert_eq!(service(body).unwrap().sidecar.unwrap().checks.len(), 1);
        let body = br#"{"Name": "web", "Check": null, "Checks": [null, {"TTL": "9s",
            "Script": null}], "Service": null}"#;
        assert_eq!(service(body).unwrap().checks.len(), 1);
        let body = br#"{"Node": "a", "Service": null, "Check": null, "Checks": [null]}"#;
        assert_eq!(registration(body).unwrap().checks, []);
    }

    #[test]
    fn newer_clients_can_register() {
        let body = br#"{"Name": "web", "Port": 80.0, "SocketPath": "/run/web", "Colour": {"a": 1},
            "Locality": {"Region": "a"}, "Namespace": "", "Partition": null,
            "Weights": {"Passing": 2, "Colour": 1}, "Check": {"TTL": "9s", "Colour": 1}}"#;
        let web = service(body).unwrap();
        assert_eq!((web.port, web.weights.passing), (Some(80), Some(2)));
        assert_eq!(web.checks[0].ttl, Some(Duration::from_secs(9)));
        // What the Go client sends, with all fields that it always adds.
        let body = br#"{"ID": "", "Node": "a", "Address": "192.0.2.9", "TaggedAddresses": null,
            "NodeMeta": null, "Datacenter": "", "SkipNodeUpdate": false, "Service": {"ID": "db",
            "Service": "db", "Tags": null, "Meta": null, "Port": 1, "Address": "",
            "Weights": {"Passing": 0, "Warning": 0}, "EnableTagOverride": false}, "Checks": null,
            "Check": {"Node": "a", "CheckID": "c", "Name": "c", "Status": "passing", "Notes": "",
            "Output": "", "ServiceID": "db", "ServiceName": "", "Type": "", "ExposedPort": 0,
            "Definition": {"HTTP": "", "Interval": "0s"}}}"#;
        let node = registration(body).unwrap();
        let service = node.service.unwrap();
        assert_eq!((service.weights, service.port), (WeightFields::default(), Some(1)));
        assert_eq!(node.checks[0].1.status, CheckStatus::Passing);
    }

    #[test]
    fn of_several_ports_the_default_one_counts() {
        let ports = r#""Ports": [{"Name": "a", "Port": 1}, {"Port": 2, "Default": true}]"#;
        for (body, want) in [
            (format!(r#"{{"Name": "web", "Port": 0, {ports}}}"#), 2),
            (format!(r#"{{"Name": "web", {ports}, "Port": 0}}"#), 2),
            (format!(r#"{{"Name": "web", {ports}, "Port": 3}}"#), 3),
            (r#"{"Name": "web", "Ports": [{"Port": 1}, {"Port": 2}]}"#.to_owned(), 1),
            (r#"{"Name": "web", "Port": 4, "Ports": null}"#.to_owned(), 4),
        ] {
            assert_eq!(service(body.as_bytes()).unwrap().default_port(), Some(want), "{body}");
        }
    }

    #[test]
    fn namespaces_and_partitions_are_refused() {
        let want = r#"Invalid field "Namespace" - Namespaces are a Consul Enterprise feature; "#;
        for body in [
            r#"{"Name": "web", "Namespace": "team"}"#,
            r#"{"Name": "web", "Check": {"TTL": "9s", "Namespace": "team"}}"#,
        ] {
            let e = service(body.as_bytes()).unwrap_err().to_string();
            assert!(e.starts_with(want), "{e}");
        }
        for body in [
            r#"{"Node": "a", "Partition": "team"}"#,
            r#"{"Node": "a", "Service": {"Service": "web", "Partition": "team"}}"#,
            r#"{"Node": "a", "Checks": [{"Name": "web", "Partition": "team"}]}"#,
        ] {
            let e = registration(body.as_bytes()).unwrap_err().to_string();
            assert!(e.starts_with(r#"Invalid field "Partition" - Partitions are a"#), "{e}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (body, want) in [
            ("", "Request decode failed: EOF"),
            ("[]", "Request decode failed: the body must be an object, not a list"),
            (r#"{"Port": "80"}"#, "Port must be a whole number, not a string"),
            (
                r#"{"Check": {"TTL": "soon"}}"#,
                "TTL has an invalid duration \"soon\"; write it like",
            ),
            (r#"{"Check": {"Script": "x"}}"#, "Script was removed from Consul; write \"Args\""),
            (r#"{"Proxy": {"Mode": 1}}"#, "Request decode failed: Mode must be a string"),
            (r#"{"Meta": {"a": 1}}"#, "Meta.a must be a string, not a number"),
            (r#"{"Check": {"Header": {"A": "b"}}}"#, "Header.A must be a list, not a string"),
            (r#"{"Service": "web"}"#, "Missing service name; write \"Name\" instead of"),
            (r#"{"Service": {"Name": "a"}}"#, "Missing service name; put the fields of"),
        ] {
            let e = service(body.as_bytes()).unwrap_err().to_string();
            assert!(e.starts_with(want), "{e}");
        }
        let e = outcome(br#"{"Colour": 1}"#).unwrap_err().to_string();
        assert_eq!(e, r#"Request decode failed: unknown field "Colour""#);
        let e = outcome(br#"{"Status": "good"}"#).unwrap_err().to_string();
        assert!(e.starts_with("Invalid check status: 'good'"), "{e}");
    }
}
