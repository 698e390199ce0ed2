//! Services and checks as their owner defines them, in configuration files or over HTTP.
//!
//! A [`ServiceDefinition`] or [`CheckDefinition`] is validated, and has all defaults filled in.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use store::limits::MAX_NAME_BYTES;
use store::text::duration::go_duration;

use super::{
    fields::{CheckFields, ServiceFields},
    proxy,
};
use crate::{
    locality::Localities,
    record::{CheckDetails, CheckStatus, NamedPort, ServiceRecord, TaggedAddress, Weights},
    services::listening,
};

/// Shortest time between two runs of a check. Shorter intervals are extended to it, as in Consul.
pub const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Upper limit for a check's `output_max_size`, in bytes.
pub const OUTPUT_LIMIT: i64 = 1 << 20;
/// Maximum number of tags of a service. It is limited because health responses repeat the tags for
/// each of the service's checks.
const MAX_TAGS: i64 = 4096;
/// Default timeout of a script.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Default timeout of other checks.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A service instance of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceDefinition {
    /// Unique among the services of this node.
    pub id: String,
    /// The record that is published in the catalog.
    pub record: ServiceRecord,
    /// The instance's health checks.
    pub checks: Vec<CheckDefinition>,
    /// The sidecar proxy that is registered together with the instance.
    pub sidecar: Option<Box<ServiceDefinition>>,
}

/// A check that this agent runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDefinition {
    /// Unique among the checks of this node.
    pub id: String,
    /// The name for people. It can be empty.
    pub name: String,
    /// Notes for people.
    pub notes: String,
    /// The ID of the checked service instance. Empty for a node check.
    pub service_id: String,
    /// The status until the first result.
    pub status: CheckStatus,
    /// The type of the check, with its target.
    #[serde(with = "stored")]
    pub probe: Probe,
    /// Time between two runs. Unused for TTL and alias checks.
    pub interval: Duration,
    /// Maximum time of a run.
    pub timeout: Duration,
    /// Size of the output that is kept, in bytes. 0: the agent's setting.
    pub output_max_size: usize,
    /// Number of consecutive good results before the status becomes passing. 0 means 1.
    pub success_before_passing: u32,
    /// Number of consecutive failures before the status becomes warning. With 0, failures cause no
    /// warning.
    #[serde(default)]
    pub failures_before_warning: u32,
    /// Number of consecutive failures before the status becomes critical. 0 means 1.
    pub failures_before_critical: u32,
    /// Remove the service after it was critical for this time.
    pub deregister_after: Option<Duration>,
}

/// The type of a health check, with what it tests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "they have the names and meanings of Consul's fields")]
pub enum Probe {
    /// The service reports its status. Without a report for this time, it is critical.
    Ttl(Duration),
    /// An HTTP request. A status of 200 to 299 passes, and 429 is a warning.
    Http {
        url: String,
        method: String,
        headers: Vec<(String, Vec<String>)>,
        body: String,
        #[serde(default)]
        disable_redirects: bool,
        #[serde(flatten)]
        tls: Tls,
    },
    /// A TCP connection to `host:port`.
    Tcp(String),
    /// A TCP connection to `host:port`, followed by a TLS handshake.
    TcpTls { target: String, tls: Tls },
    /// An empty datagram to `host:port`. Any answer passes.
    Udp(String),
    /// Whether a socket of this host is open at `ip:port` or `ip:port/udp`. Nothing is sent.
    Listening(String),
    /// A request to the gRPC health service at `host:port` or `host:port/service`.
    Grpc {
        target: String,
        use_tls: bool,
        #[serde(flatten)]
        tls: Tls,
    },
    /// A ping frame of HTTP/2 to `host:port`.
    H2Ping { target: String, use_tls: bool, tls: Tls },
    /// A program with its arguments. Exit code 0 passes, and 1 is a warning.
    Script(Vec<String>),
    /// A program that runs in a Docker container. Exit code 0 passes, and 1 is a warning.
    Docker { container: String, args: Vec<String> },
    /// Mirrors the health of another service or node. An empty `node` means this node, and an empty
    /// `service` means the node's own health.
    Alias { node: String, service: String },
    /// A maintenance mode: the check is critical as long as it exists.
    #[default]
    Maintenance,
    /// Docker or Nomad runs the check, and the agent copies the result. Such a check is never saved
    /// in `services.json`.
    Copied,
    /// Whether the Windows service with this name runs.
    OsService(String),
    /// A type of check that only a later version knows, kept as it was saved. It is not run, and
    /// keeps its last status.
    #[serde(untagged)]
    Later(Value),
}

/// How a check verifies the certificate of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tls {
    /// Accept any certificate.
    #[serde(rename = "tls_skip_verify")]
    pub skip_verify: bool,
    /// The name that the certificate must have. Empty: the host in the address.
    #[serde(rename = "tls_server_name", default)]
    pub server_name: String,
}

impl Probe {
    /// The type of the check in Consul's API.
    pub const fn kind(&self) -> &'static str {
        match self {
            Self::Ttl(_) => "ttl",
            Self::Http { .. } => "http",
            Self::Tcp(_) | Self::TcpTls { .. } => "tcp",
            Self::Udp(_) => "udp",
            Self::Listening(_) => "listening",
            Self::Grpc { .. } => "grpc",
            Self::H2Ping { .. } => "h2ping",
            Self::Script(_) => "script",
            Self::Docker { .. } => "docker",
            Self::Alias { .. } => "alias",
            Self::Maintenance => "maintenance",
            Self::OsService(_) => "os_service",
            Self::Copied => "copied",
            Self::Later(_) => "",
        }
    }

    /// The TLS settings, if this type of check can use TLS.
    pub const fn tls(&self) -> Option<&Tls> {
        match self {
            Self::Http { tls, .. }
            | Self::TcpTls { tls, .. }
            | Self::Grpc { tls, .. }
            | Self::H2Ping { tls, .. } => Some(tls),
            _ => None,
        }
    }

    /// Whether the check runs a program that its definition names.
    pub const fn is_script(&self) -> bool {
        matches!(self, Self::Script(_) | Self::Docker { .. })
    }
}

/// How a probe is saved. An agent before version 0.3 rejects the whole file if it contains an
/// unknown type of probe. To allow a downgrade, newer types are saved as an alias check of the
/// node, with the real probe in the field `instead_of`.
mod stored {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
    use serde_json::{Value, json};

    use super::Probe;

    pub(crate) fn serialize<S: Serializer>(probe: &Probe, to: S) -> Result<S::Ok, S::Error> {
        match probe {
            Probe::TcpTls { .. }
            | Probe::Udp(_)
            | Probe::Listening(_)
            | Probe::H2Ping { .. }
            | Probe::OsService(_)
            | Probe::Later(_) => {
                json!({"Alias": {"node": "", "service": "", "instead_of": probe}}).serialize(to)
            }
            _ => probe.serialize(to),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Probe, D::Error> {
        let mut value = Value::deserialize(from)?;
        if let Some(new) = value.pointer_mut("/Alias/instead_of") {
            value = new.take();
        }
        serde_json::from_value(value).map_err(D::Error::custom)
    }
}

/// What is wrong with a definition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the variants")]
pub enum DefinitionError {
    #[error("Missing service name")]
    ServiceName,
    #[error(
        "Invalid service address: clients cannot reach {0}; use another one, or none for the node's"
    )]
    ServiceAddress(IpAddr),
    #[error("meta has an invalid key '{0}'; use up to 128 letters, digits, dashes and underscores")]
    MetaKey(String),
    #[error("meta has a value of {1} bytes for '{0}'; the limit is 512")]
    MetaValue(String, usize),
    #[error("meta has {0} keys; the limit is 64")]
    MetaKeys(usize),
    #[error("ports has no valid number for '{0}'; set its port to a number from 1 to 65535")]
    PortNumber(String),
    #[error("ports has the name '{0}' twice; give each port a name of its own")]
    PortName(String),
    #[error("ports has two defaults, '{0}' and '{1}'; set default for only one of them")]
    PortDefaults(String, String),
    #[error("Missing check name; set a name or an ID")]
    CheckName,
    #[error("Proxy.DestinationServiceName must be non-empty for Connect proxy services")]
    NoDestination,
    #[error("Port must be set for a Connect proxy")]
    NoProxyPort,
    #[error("A Proxy cannot also be Connect Native, only typical services")]
    NativeProxy,
    #[error("A SidecarService cannot specify an ID as this is managed by the agent")]
    SidecarId,
    #[error("A SidecarService cannot have a nested SidecarService")]
    SidecarOfSidecar,
    #[error("{0} is {1}; use a number from {2} to {3}")]
    Range(&'static str, i64, i64, i64),
    #[error("the status '{0}' is not valid; use passing, warning or critical")]
    Status(String),
    #[error(
        "the check has no type; set one of ttl, http, tcp, udp, grpc, h2ping, listening, args \
         and alias_service"
    )]
    NoType,
    #[error("the check has two types, {0} and {1}; define a check for each")]
    TwoTypes(&'static str, &'static str),
    #[error(
        "Interval must be > 0 for Script, HTTP, or TCP checks; add one to {0}, such as \"10s\""
    )]
    NoInterval(&'static str),
    #[error("Interval and TTL cannot both be specified; remove one of them")]
    TtlInterval,
    #[error(
        "listening has the invalid address '{0}'; write an IP address and a port, such as \
         127.0.0.1:22, [::]:22 or 0.0.0.0:53/udp"
    )]
    Listening(String),
    #[error("TTL must be > 0 for TTL checks")]
    Ttl,
    #[error(
        "FailuresBeforeWarning can't be higher than FailuresBeforeCritical; they are {0} and {1}"
    )]
    Failures(u32, u32),
    #[error("Invalid check: {cause} (in the check '{id}')")]
    Check { id: String, cause: Box<DefinitionError> },
}

/// The tagged addresses that an agent adds to a service with an IPv4 address.
const IPV4_NAMES: [&str; 2] = ["lan_ipv4", "wan_ipv4"];
/// The tagged addresses that an agent adds to a service with an IPv6 address.
const IPV6_NAMES: [&str; 2] = ["lan_ipv6", "wan_ipv6"];
/// The field of [`ServiceRecord::extra`] that holds a service's former address and port, if a
/// client still sends them as a tagged address. [`ServiceDefinition::replacing`] uses it to correct
/// that address again when the client repeats its registration.
const OUTDATED_ADDRESS: &str = "OutdatedAddress";

impl ServiceDefinition {
    /// Checks the fields of a service, its checks and its proxy.
    ///
    /// # Errors
    /// Fails if a field of the service, of a check or of the sidecar is missing or invalid.
    pub fn new(mut fields: ServiceFields) -> Result<Self, DefinitionError> {
        proxy::check(&fields)?;
        let sidecar = fields.sidecar.take();
        let service = Self::alone(fields)?;
        let sidecar = sidecar.map(|of| proxy::sidecar(&service.id, &service.record, *of));
        Ok(Self { sidecar: sidecar.transpose()?.map(Box::new), ..service })
    }

    /// Validates a service that is registered through the catalog API. Unlike an agent's own
    /// services, it gets no automatic tagged addresses.
    ///
    /// # Errors
    /// Fails if a field of the service, of a check or of the sidecar is missing or invalid.
    pub fn for_catalog(fields: ServiceFields) -> Result<Self, DefinitionError> {
        let given: BTreeSet<_> = fields.tagged_addresses.iter().map(|(n, _)| n.clone()).collect();
        let mut service = Self::new(fields)?;
        service.record.tagged_addresses.retain(|address| given.contains(&address.name));
        Ok(service)
    }

    /// Sets the locality of the service and of its sidecar, which inherits it by default.
    #[must_use]
    pub fn with_localities(mut self, localities: &Localities) -> Self {
        let of_service = localities.service.as_ref();
        self.record.set_locality(of_service);
        if let Some(sidecar) = &mut self.sidecar {
            sidecar.record.set_locality(localities.sidecar.as_ref().or(of_service));
        }
        self
    }

    /// Updates the automatic tagged addresses when a service is registered again with another
    /// address or port. `old` is its previous registration.
    ///
    /// Agents add `lan_ipv4` and `wan_ipv4`, or the same for IPv6, and DNS prefers them. A client
    /// that reads a service, changes its address and writes it again sends them back, so DNS would
    /// keep the old address. That address is also noted in the record, so that it is still
    /// recognized as outdated if the client repeats the same registration.
    #[must_use]
    pub fn replacing(mut self, old: Option<&ServiceRecord>) -> Self {
        let Some(old) = old else { return self };
        let record = &mut self.record;
        let outdated = [Some(json!([old.address, old.port])), old.extra(OUTDATED_ADDRESS)];
        for names in [IPV4_NAMES, IPV6_NAMES] {
            let [lan, wan] = names.map(|name| {
                let found = record.tagged_addresses.iter().find(|tagged| tagged.name == name)?;
                Some(json!([found.address, found.port]))
            });
            // A service that moves to the other IP version may keep its old address on purpose.
            let has_same_version = record
                .address
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_ipv4() == (names == IPV4_NAMES));
            let stale_names = if lan == wan { &names[..] } else { &names[..1] };
            if (lan != wan && !has_same_version) || !outdated.contains(&lan) {
                continue;
            }
            let Some(sent) = lan.filter(|sent| *sent != json!([record.address, record.port]))
            else {
                continue;
            };
            let mut others = std::mem::take(&mut record.tagged_addresses);
            others.retain(|tagged| !stale_names.contains(&tagged.name.as_str()));
            // This cannot fail, because the address was validated when the definition was created.
            record.tagged_addresses =
                with_families(others, &record.address, record.port).unwrap_or_default();
            record.extra.push((OUTDATED_ADDRESS.to_owned(), sent.to_string()));
        }
        self
    }

    /// Validates a service and its checks, and ignores its sidecar.
    pub(super) fn alone(fields: ServiceFields) -> Result<Self, DefinitionError> {
        let ports = fields.named_ports()?;
        let number = fields.default_port();
        let (name, id) = name_and_id(fields.name, fields.id)?;
        range("the number of tags", i64::try_from(fields.tags.len()).ok(), 0, MAX_TAGS, 0)?;
        let port = |port: Option<i64>| range("port", port, 0, 65_535, 0);
        let weight = |key, value, least| range(key, value, least, 65_535, 1);
        let tagged = fields.tagged_addresses.into_iter().map(|(name, at)| {
            let address = at.address.unwrap_or_default();
            Ok(TaggedAddress { name, address, port: port(at.port)? })
        });
        let tagged = tagged.collect::<Result<_, _>>()?;
        let text = |text: String| Value::from(text).to_string();
        let native = fields.native.then_some(true.into());
        let connect = [
            ("Native", native),
            ("Unit", fields.unit.map(Into::into)),
            ("User", fields.user.map(Into::into)),
        ];
        let connect = connect.into_iter().filter_map(|(name, value)| Some((name.into(), value?)));
        let connect: serde_json::Map<_, _> = connect.collect();
        let ports = if ports.is_empty() { None } else { serde_json::to_string(&ports).ok() };
        let connect =
            if connect.is_empty() { None } else { Some(Value::from(connect).to_string()) };
        let extra = [
            ("Kind", fields.kind.map(text)),
            ("SocketPath", fields.socket_path.map(text)),
            ("Proxy", fields.proxy),
            ("Ports", ports),
            ("Connect", connect),
        ];
        let extra = extra.into_iter().filter_map(|(name, json)| Some((name.to_owned(), json?)));
        let extra = extra.collect();
        let address = fields.address.unwrap_or_default();
        let number = port(number)?;
        let record = ServiceRecord {
            tags: fields.tags,
            tagged_addresses: with_families(tagged, &address, number)?,
            address,
            port: number,
            meta: checked_meta(fields.meta)?,
            weights: Weights {
                passing: weight("weights.passing", fields.weights.passing, 1)?,
                warning: weight("weights.warning", fields.weights.warning, 0)?,
            },
            enable_tag_override: fields.enable_tag_override.unwrap_or(false),
            extra,
            name,
            ..ServiceRecord::default()
        };
        // As in Consul, the checks of a service are numbered if there are several.
        let is_single = fields.checks.len() == 1;
        let checks = fields.checks.into_iter().zip(1..).map(|(check, number)| {
            let number = if is_single { String::new() } else { format!(":{number}") };
            let own_id = format!("service:{id}{number}");
            let own_name = format!("Service '{}' check", record.name);
            let check_id = check.id.unwrap_or(own_id);
            let check = CheckDefinition::new(CheckFields {
                id: Some(check_id.clone()),
                name: check.name.or(Some(own_name)),
                service_id: Some(id.clone()),
                ..check
            });
            check.map_err(|e| DefinitionError::Check { id: check_id, cause: Box::new(e) })
        });
        let checks = checks.collect::<Result<_, _>>()?;
        Ok(Self { id, record, checks, sidecar: None })
    }
}

/// Validates the name and the ID of a service. Their length is checked first, because each of the
/// service's checks gets a copy of them.
fn name_and_id(
    name: Option<String>,
    id: Option<String>,
) -> Result<(String, String), DefinitionError> {
    let name = name.ok_or(DefinitionError::ServiceName)?;
    let id = id.unwrap_or_else(|| name.clone());
    let bytes = i64::try_from(name.len().max(id.len())).ok();
    range("the length of the name or ID", bytes, 0, MAX_NAME_BYTES as i64, 0)?;
    Ok((name, id))
}

impl ServiceFields {
    /// Checks `ports`, and marks the one that is [`ServiceFields::default_port`].
    ///
    /// # Errors
    /// Fails if a port has no valid number, or if two ports have the same name or are both the
    /// default.
    pub fn named_ports(&self) -> Result<Vec<NamedPort>, DefinitionError> {
        let mut all = Vec::<NamedPort>::new();
        let mut names = BTreeSet::new();
        let mut marked: Option<usize> = None;
        for given in &self.ports {
            let name = given.name.clone().unwrap_or_default();
            let number = given.port.and_then(|n| u16::try_from(n).ok()).filter(|n| *n != 0);
            let Some(port) = number else { return Err(DefinitionError::PortNumber(name)) };
            if !name.is_empty() && !names.insert(name.to_ascii_lowercase()) {
                return Err(DefinitionError::PortName(name));
            }
            if given.default == Some(true)
                && let Some(first) = marked.replace(all.len())
            {
                return Err(DefinitionError::PortDefaults(all[first].name.clone(), name));
            }
            all.push(NamedPort { name, port, default: false });
        }
        // Several names can have the default port number. Prefer the one that was marked as the
        // default.
        let number = self.default_port();
        let is_default = |at: &usize| Some(all[*at].port.into()) == number;
        if let Some(at) = marked.into_iter().chain(0..all.len()).find(is_default) {
            all[at].default = true;
        }
        Ok(all)
    }
}

impl CheckDefinition {
    /// The check's interval and timeout, as the HTTP API shows them.
    pub fn details(&self) -> CheckDetails {
        if self.interval.is_zero() {
            return CheckDetails::default();
        }
        CheckDetails {
            interval: go_duration(self.interval),
            timeout: go_duration(self.timeout),
            exposed_port: 0,
        }
    }

    /// A check that is critical as long as it exists.
    pub fn maintenance(id: String, name: &str, service_id: &str, notes: String) -> Self {
        Self {
            id,
            name: name.to_owned(),
            notes,
            service_id: service_id.to_owned(),
            ..Self::default()
        }
    }

    /// Validates the fields of a health check, and fills in the defaults.
    ///
    /// # Errors
    /// Fails if a field is missing or invalid, or if the fields do not describe exactly one type of
    /// check.
    pub fn new(fields: CheckFields) -> Result<Self, DefinitionError> {
        let id = fields.id.clone().or_else(|| fields.name.clone());
        let id = id.ok_or(DefinitionError::CheckName)?;
        let status = match fields.status.as_deref().unwrap_or_default() {
            // Accept `failing` as critical, because the Consul configuration that GitLab ships uses
            // it, and Consul does not validate the status in files.
            "" | "failing" => CheckStatus::Critical,
            name => {
                CheckStatus::named(name).ok_or_else(|| DefinitionError::Status(name.to_owned()))?
            }
        };
        let count = |key, value| range(key, value, 0, 1_000_000, 0);
        let mut check = Self {
            name: fields.name.clone().unwrap_or_default(),
            id,
            notes: fields.notes.clone().unwrap_or_default(),
            service_id: fields.service_id.clone().unwrap_or_default(),
            status,
            probe: Probe::Maintenance,
            interval: fields.interval.unwrap_or_default(),
            timeout: fields.timeout.unwrap_or_default(),
            output_max_size: range("output_max_size", fields.output_max_size, 0, OUTPUT_LIMIT, 0)?,
            success_before_passing: count("success_before_passing", fields.success_before_passing)?,
            failures_before_warning: count(
                "failures_before_warning",
                fields.failures_before_warning,
            )?,
            failures_before_critical: count(
                "failures_before_critical",
                fields.failures_before_critical,
            )?,
            deregister_after: fields.deregister_critical_service_after.filter(|t| !t.is_zero()),
        };
        let warning = check.failures_before_warning;
        let critical = check.failures_before_critical;
        if warning > critical.max(1) {
            return Err(DefinitionError::Failures(warning, critical));
        }
        let (kind, probe) = probe(fields)?;
        match (&probe, check.interval.is_zero()) {
            (Probe::Ttl(_), false) => return Err(DefinitionError::TtlInterval),
            (Probe::Ttl(_) | Probe::Alias { .. }, _) => {}
            (_, true) => return Err(DefinitionError::NoInterval(kind)),
            (_, false) => check.interval = check.interval.max(MIN_INTERVAL),
        }
        if check.timeout.is_zero() {
            check.timeout = if probe.is_script() { SCRIPT_TIMEOUT } else { TIMEOUT };
        }
        Ok(Self { probe, ..check })
    }
}

/// Adds a service's IP address as the tagged addresses `lan_ipv4` and `wan_ipv4`, or those for
/// IPv6, as Consul does. Sorts the result by name.
fn with_families(
    mut tagged: Vec<TaggedAddress>,
    address: &str,
    port: u16,
) -> Result<Vec<TaggedAddress>, DefinitionError> {
    if let Ok(ip) = address.trim_matches(['[', ']']).parse::<IpAddr>() {
        if ip.is_unspecified() {
            return Err(DefinitionError::ServiceAddress(ip));
        }
        let names = if ip.is_ipv4() { IPV4_NAMES } else { IPV6_NAMES };
        for name in names {
            if !tagged.iter().any(|t| t.name == name) {
                let address = address.to_owned();
                tagged.push(TaggedAddress { name: name.to_owned(), address, port });
            }
        }
    }
    tagged.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(tagged)
}

/// Checks the limits of Consul for metadata. Sorts by key.
fn checked_meta(mut meta: Vec<(String, String)>) -> Result<Vec<(String, String)>, DefinitionError> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if meta.len() > 64 {
        return Err(DefinitionError::MetaKeys(meta.len()));
    }
    for (key, value) in &meta {
        if key.is_empty() || key.len() > 128 || !key.chars().all(is_valid) {
            return Err(DefinitionError::MetaKey(key.clone()));
        }
        if value.len() > 512 {
            return Err(DefinitionError::MetaValue(key.clone(), value.len()));
        }
    }
    meta.sort();
    Ok(meta)
}

/// Determines the type of a check, and the name of the field that selects it, such as `http`. Fails
/// unless the fields describe exactly one type.
fn probe(f: CheckFields) -> Result<(&'static str, Probe), DefinitionError> {
    let tls = Tls {
        skip_verify: f.tls_skip_verify.unwrap_or(false),
        server_name: f.tls_server_name.unwrap_or_default(),
    };
    let http = |url| Probe::Http {
        url,
        method: f.method.unwrap_or_else(|| "GET".into()),
        headers: f.header,
        body: f.body.unwrap_or_default(),
        disable_redirects: f.disable_redirects.unwrap_or(false),
        tls: tls.clone(),
    };
    let tcp = |target| match f.tcp_use_tls {
        Some(true) => Probe::TcpTls { target, tls: tls.clone() },
        _ => Probe::Tcp(target),
    };
    let grpc = |target| {
        let use_tls = f.grpc_use_tls.unwrap_or(false);
        Probe::Grpc { target, use_tls, tls: tls.clone() }
    };
    let h2ping = |target| {
        let use_tls = f.h2ping_use_tls.unwrap_or(true);
        Probe::H2Ping { target, use_tls, tls: tls.clone() }
    };
    let script = |args| match f.docker_container_id {
        Some(container) => Probe::Docker { container, args },
        None => Probe::Script(args),
    };
    let has_alias = f.alias_node.is_some() || f.alias_service.is_some();
    let alias = || Probe::Alias {
        node: f.alias_node.unwrap_or_default(),
        service: f.alias_service.unwrap_or_default(),
    };
    let all = [
        ("ttl", f.ttl.map(Probe::Ttl)),
        ("http", f.http.map(http)),
        ("tcp", f.tcp.map(tcp)),
        ("udp", f.udp.map(Probe::Udp)),
        ("listening", f.listening.map(Probe::Listening)),
        ("grpc", f.grpc.map(grpc)),
        ("h2ping", f.h2ping.map(h2ping)),
        ("args", if f.args.is_empty() { None } else { Some(script(f.args)) }),
        ("alias_service", if has_alias { Some(alias()) } else { None }),
    ];
    let mut all = all.into_iter().filter_map(|(key, probe)| Some((key, probe?)));
    match (all.next(), all.next()) {
        // `os_service` counts only if no other type is set. Version 0.4 ignored it beside another
        // type, and such definitions must keep working.
        (None, _) => match f.os_service {
            Some(name) => Ok(("os_service", Probe::OsService(name))),
            None => Err(DefinitionError::NoType),
        },
        (Some((a, _)), Some((b, _))) => Err(DefinitionError::TwoTypes(a, b)),
        (Some((_, Probe::Ttl(Duration::ZERO))), None) => Err(DefinitionError::Ttl),
        (Some((_, Probe::Listening(at))), None) if listening::parse_target(&at).is_none() => {
            Err(DefinitionError::Listening(at))
        }
        (Some(probe), None) => Ok(probe),
    }
}

fn range<T: TryFrom<i64>>(
    key: &'static str,
    value: Option<i64>,
    least: i64,
    most: i64,
    default: T,
) -> Result<T, DefinitionError> {
    let Some(value) = value else { return Ok(default) };
    let wrong = || DefinitionError::Range(key, value, least, most);
    if !(least..=most).contains(&value) {
        return Err(wrong());
    }
    T::try_from(value).map_err(|_| wrong())
}

#[cfg(test)]
mod tests;
