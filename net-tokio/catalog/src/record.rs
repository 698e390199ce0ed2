//! What the records of the catalog contain: services and checks.
//!
//! Encodings may grow at their end. An older reader keeps what follows the fields that it knows in
//! `more`, and writes it back. A newer reader takes defaults for fields that are not there.
//! So a new field goes behind the last one, into a struct of its own that is read from `more`.

use std::collections::BTreeSet;

use quorate_core::{
    Pairs, TooLong,
    catalog::{Body, Needs, RecordKey, RecordKind},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

/// The status of a check. The order is from good to bad.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum CheckStatus {
    /// The check passes.
    Passing,
    /// The check passes with a warning. The instance counts as healthy unless only passing ones
    /// are asked for.
    Warning,
    /// The check fails. An unknown status from a later version is also read as critical.
    #[default]
    Critical,
}

impl CheckStatus {
    /// The name in Consul's API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// The status with this name.
    pub fn named(name: &str) -> Option<Self> {
        let all = [Self::Passing, Self::Warning, Self::Critical];
        all.into_iter().find(|status| status.as_str() == name)
    }
}

/// The kind of a service that is a proxy of another one.
pub const PROXY: &str = "connect-proxy";

/// The service name under which a host's shared mesh proxy is registered.
pub const HOST_PROXY: &str = "quorate-proxy";

/// The name and the ID of the service that every server offers.
pub(crate) const SERVER_SERVICE: &str = "consul";

/// A host and port under a name such as `lan`, `wan` or `wan_ipv6`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaggedAddress {
    /// The name.
    pub name: String,
    /// The address. It may be a host name.
    pub address: String,
    /// The port; 0 if there is none.
    pub port: u16,
}

/// A named port of a service instance. Its JSON field names are those of Consul's API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NamedPort {
    /// The port's name. Case does not matter.
    pub name: String,
    /// The port number.
    pub port: u16,
    /// Whether clients get this port if they do not name one.
    pub default: bool,
}

/// Share of an instance in SRV answers and load balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weights {
    /// The weight while all checks pass.
    pub passing: u32,
    /// The weight while a check has a warning.
    pub warning: u32,
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

/// A service instance. Its ID is in the record's key. Name and tags must stay the first fields,
/// because the catalog's lookup tables decode them without the rest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    /// The service's name.
    pub name: String,
    /// The instance's tags, in the order of the registration.
    pub tags: Vec<String>,
    /// The instance's IP address or host name. If it is empty, the node's address applies.
    pub address: String,
    /// The instance's port; 0 if there is none.
    pub port: u16,
    /// Alternative addresses, such as `wan` or `lan_ipv6`.
    pub tagged_addresses: Vec<TaggedAddress>,
    /// Metadata, sorted by key.
    pub meta: Vec<(String, String)>,
    /// The instance's weights in SRV answers and load balancing.
    pub weights: Weights,
    /// Whether the tags may be changed through the catalog.
    pub enable_tag_override: bool,
    /// Optional fields of Consul's API, such as `Kind` or `Proxy`: the name, and the value as JSON.
    pub extra: Vec<(String, String)>,
    /// The encoded fields that follow those above: the instance's `CreateIndex`, and any fields
    /// that only later versions know.
    #[serde(skip)]
    pub more: Vec<u8>,
}

impl ServiceRecord {
    /// The `CreateIndex` that the registering agent has chosen. `None` if that agent has not joined
    /// its cluster yet, or has version 0.7 or older.
    pub fn create_index(&self) -> Option<u64> {
        postcard::from_bytes(&self.more).ok()
    }

    /// Like [`Self::encode`], with `index` as the instance's `CreateIndex`. The size limit for
    /// registrations does not count that number, so it is left out if it does not fit.
    ///
    /// # Errors
    /// Fails if the other fields take more than [`Body::MAX`] bytes.
    pub fn encode_with_create_index(&self, index: Option<u64>) -> Result<Body, TooLong> {
        let Some(index) = index else { return self.encode() };
        encode(&(self, index), &[]).or_else(|_| self.encode())
    }

    /// Parses one of the optional fields in `extra`, such as `Kind`.
    pub fn extra(&self, name: &str) -> Option<Value> {
        let found = self.extra.iter().find(|(known, _)| known == name);
        found.and_then(|(_, json)| serde_json::from_str(json).ok())
    }

    /// The instance's named ports. They are stored in `extra`, which older versions keep and pass
    /// on.
    pub fn ports(&self) -> Vec<NamedPort> {
        self.extra("Ports").and_then(|all| serde_json::from_value(all).ok()).unwrap_or_default()
    }

    /// The services, in lower case, that a host must be allowed to write in order to announce this
    /// instance under `id`: its own service and, for a proxy, its destination.
    pub fn needed_names(&self, id: &str) -> Vec<String> {
        needed_names(id, &self.name, self.destination().as_deref())
    }

    /// The `DestinationServiceName` in the instance's `Proxy` block, whatever its kind is.
    pub fn destination(&self) -> Option<String> {
        Some(self.extra("Proxy")?["DestinationServiceName"].as_str()?.to_owned())
    }

    /// Whether the service is neither a proxy nor a gateway.
    pub fn is_ordinary(&self) -> bool {
        self.name != HOST_PROXY && self.extra("Kind").is_none_or(|kind| kind == "typical")
    }

    /// Whether the instance with this ID depends on the host's proxy to accept mesh connections.
    /// `covered` lists what the node's other proxies serve: a service name in lower case, with an
    /// instance ID or with `None` for all its instances.
    pub fn needs_host_proxy(&self, id: &str, covered: &BTreeSet<(String, Option<String>)>) -> bool {
        let has = |id| covered.contains(&(self.name.to_ascii_lowercase(), id));
        let has_own = self.offers().is_some() || has(None) || has(Some(id.to_owned()));
        (self.port > 0 || self.extra("SocketPath").is_some()) && self.is_ordinary() && !has_own
    }

    /// The service for which this instance accepts mesh connections: the destination of a proxy, or
    /// the instance's own service if it is Connect-native.
    pub fn offers(&self) -> Option<String> {
        match self.mesh_role()? {
            MeshRole::Proxy => self.destination(),
            MeshRole::Native => Some(self.name.clone()),
        }
    }

    pub(crate) fn mesh_role(&self) -> Option<MeshRole> {
        if self.extra("Kind").is_some_and(|kind| kind == PROXY) {
            return Some(MeshRole::Proxy);
        }
        let is_native = self.extra("Connect")?["Native"] == true;
        is_native.then_some(MeshRole::Native)
    }
}

/// How an instance accepts mesh connections.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MeshRole {
    /// For its destination.
    Proxy,
    /// For its own service.
    Native,
}

fn needed_names(id: &str, name: &str, destination: Option<&str>) -> Vec<String> {
    let mut names = Vec::new();
    // The host proxy receives only the connections for the services of its own node.
    if id != HOST_PROXY || name != HOST_PROXY {
        names.push(name.to_ascii_lowercase());
    }
    names.extend(destination.filter(|name| !name.is_empty()).map(str::to_ascii_lowercase));
    if id == SERVER_SERVICE {
        names.push(SERVER_SERVICE.to_owned());
    }
    names.dedup();
    names
}

/// Reads which permissions a host needs to announce a service or check, for
/// [`quorate_core::Node::read_records_with`].
pub fn needs(kind: RecordKind, id: &str, body: &[u8]) -> Needs {
    if kind == RecordKind::CHECK {
        return match CheckRef::decode(body) {
            Some(check) if check.service_id.is_empty() => Needs::Node,
            Some(check) => Needs::Instance(check.service_id.to_owned()),
            None => Needs::Unreadable,
        };
    }
    // No agent registers a longer name, and readers copy the name for each check and each change.
    let service =
        ServiceRef::decode(body).filter(|s| s.name.len() <= store::limits::MAX_NAME_BYTES);
    let names = service.and_then(|service| match service.with_extra {
        Some(body) => Some(ServiceRecord::decode(body)?.needed_names(id)),
        None => Some(needed_names(id, service.name, None)),
    });
    names.map_or(Needs::Unreadable, Needs::Services)
}

/// A node without an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node's name.
    pub name: String,
    /// The node's ID, a UUID, or empty.
    pub id: String,
    /// The node's IP address or host name.
    pub address: String,
    /// Alternative addresses by name, such as `wan`.
    pub tagged_addresses: Vec<(String, String)>,
    /// Metadata, sorted by key. Version 0.2.0 ignores a node whose metadata exceeds
    /// [`Pairs::RECORD_BYTES`], so pairs beyond that size are encoded after the other fields.
    pub meta: Vec<(String, String)>,
    /// The encoded fields that follow those above: the locality, and any that only later versions
    /// know.
    #[serde(skip)]
    pub more: Vec<u8>,
}

/// A health check in the catalog. Its ID is in the record's key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckRecord {
    /// The check's name.
    pub name: String,
    /// The ID of the checked instance. Empty for a node check, which applies to all instances on
    /// the node.
    pub service_id: String,
    /// The result of the last run.
    #[serde(with = "status")]
    pub status: CheckStatus,
    /// Notes for people.
    pub notes: String,
    /// What the last run printed, cut to a few hundred bytes.
    pub output: String,
    /// `ttl`, `http`, `tcp`, `grpc`, `script`, `alias`; empty if unknown.
    pub kind: String,
    /// Consul's field `Definition`, a JSON object. Empty if there is none.
    pub definition: String,
    /// When the check got this status, in seconds since 1970. 0: unknown.
    pub since: u64,
    /// The encoded fields that follow those above: a counter by which sessions notice short
    /// failures (see `with_stamp`), the `CheckDetails`, and any fields that only later versions
    /// know.
    #[serde(skip)]
    pub more: Vec<u8>,
}

impl CheckRecord {
    /// Sets the check's stamp: a number that rises whenever the check is created, becomes critical
    /// or recovers. Sessions compare it, so that they cannot miss a short failure. Set `since`
    /// first, because the stamp is stored relative to it.
    #[doc(hidden)]
    pub fn with_stamp(self, stamp: u64) -> Self {
        if stamp == 0 {
            return Self { more: Vec::new(), ..self };
        }
        // Store the difference from `since`, which takes only one byte for most checks.
        let ahead = stamp.wrapping_sub(self.since).cast_signed();
        let more = postcard::to_allocvec(&ahead);
        Self { more: more.unwrap_or_default(), ..self }
    }

    /// Encodes the check's interval, timeout and exposed port into the record's trailing bytes
    /// (`more`). Call it after `with_stamp`, which overwrites those bytes.
    #[must_use]
    pub fn with_details(self, details: &CheckDetails) -> Self {
        if *details == CheckDetails::default() {
            return self;
        }
        let no_stamp = 0_u64.wrapping_sub(self.since).cast_signed();
        let stamp = postcard::from_bytes(&self.more).unwrap_or(no_stamp);
        Self { more: postcard::to_allocvec(&(stamp, details)).unwrap_or_default(), ..self }
    }

    /// The check's interval, timeout and exposed port. They are empty if an agent of version 0.6 or
    /// older has written the record.
    pub fn details(&self) -> CheckDetails {
        postcard::from_bytes::<(i64, CheckDetails)>(&self.more).unwrap_or_default().1
    }
}

/// Fields of a check that the HTTP API shows, but that have no effect on health.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckDetails {
    /// The time between two runs, such as `10s`. Empty if the check does not run periodically.
    pub interval: String,
    /// How long one run may take, such as `5s`, or empty.
    pub timeout: String,
    /// The port on which a proxy exposes an external check, or 0.
    pub exposed_port: u16,
}

/// Reads the stamp of an encoded [`CheckRecord`]: a number that rises when the check becomes
/// critical or recovers, so that sessions notice even a short failure. 0 if the record has none.
pub(crate) fn stamp_of(body: &[u8]) -> u64 {
    let read = postcard::from_bytes::<(CheckRef<'_>, i64)>(body);
    read.map_or(0, |(check, ahead)| check.since.wrapping_add_signed(ahead))
}

/// The fields of a [`ServiceRecord`] that the service index needs, borrowed from its encoding.
pub(crate) struct ServiceRef<'a> {
    pub(crate) name: &'a str,
    /// Name and tags, encoded.
    pub(crate) head: &'a [u8],
    pub(crate) address: &'a str,
    /// The whole encoded record, if its `extra` is not empty.
    with_extra: Option<&'a [u8]>,
    /// See [`ServiceRecord::create_index`].
    pub(crate) create_index: Option<u64>,
}

impl<'a> ServiceRef<'a> {
    /// Decodes a service record without copying its strings. It accepts the same inputs as
    /// [`ServiceRecord::decode`].
    pub(crate) fn decode(body: &'a [u8]) -> Option<Self> {
        let rest = &mut &*body;
        let name = take(rest)?;
        let _tags = skip_list(rest, skip_text)?;
        let head = &body[..body.len() - rest.len()];
        let (address, _port): (_, u16) = take(rest)?;
        let _tagged_addresses = skip_list(rest, |rest| {
            skip_pair(rest)?;
            take::<u16>(rest).map(drop)
        })?;
        let _meta = skip_list(rest, skip_pair)?;
        take::<(Weights, bool)>(rest)?;
        let extra = skip_list(rest, skip_pair)?;
        let create_index = take(rest);
        Some(Self { name, head, address, with_extra: (extra > 0).then_some(body), create_index })
    }

    pub(crate) fn offers(&self) -> Option<String> {
        ServiceRecord::decode(self.with_extra?)?.offers()
    }
}

/// Decodes a value from the front of `rest`.
fn take<'a, T: Deserialize<'a>>(rest: &mut &'a [u8]) -> Option<T> {
    let (value, after) = postcard::take_from_bytes(rest).ok()?;
    *rest = after;
    Some(value)
}

/// Skips a valid string. The check for ASCII is several times faster than that for UTF-8.
fn skip_text(rest: &mut &[u8]) -> Option<()> {
    let text: &[u8] = take(rest)?;
    (text.is_ascii() || str::from_utf8(text).is_ok()).then_some(())
}

fn skip_pair(rest: &mut &[u8]) -> Option<()> {
    skip_text(rest)?;
    skip_text(rest)
}

/// Skips a list without allocating it, and returns its length.
fn skip_list(rest: &mut &[u8], skip: fn(&mut &[u8]) -> Option<()>) -> Option<usize> {
    let len = take(rest)?;
    (0..len).try_for_each(|_| skip(rest))?;
    Some(len)
}

/// The fields of a [`CheckRecord`] that the catalog's lookup tables need, decoded without copying.
#[derive(Deserialize)]
pub(crate) struct CheckRef<'a> {
    _name: &'a [u8],
    /// The ID of the checked instance. Empty for a node check, and if the ID is too long to be
    /// valid.
    pub(crate) service_id: &'a str,
    #[serde(with = "status")]
    pub(crate) status: CheckStatus,
    #[serde(borrow)]
    _texts: [&'a [u8]; 4],
    pub(crate) since: u64,
}

impl<'a> CheckRef<'a> {
    pub(crate) fn decode(body: &'a [u8]) -> Option<Self> {
        let check: Self = postcard::from_bytes(body).ok()?;
        let is_valid = check.service_id.len() <= RecordKey::MAX_ID;
        Some(if is_valid { check } else { Self { service_id: "", ..check } })
    }
}

mod status {
    use super::CheckStatus;
    use serde::{Deserialize, Deserializer, Serializer};

    // serde's `with` passes a reference.
    #[allow(clippy::trivially_copy_pass_by_ref)]
    pub(super) fn serialize<S: Serializer>(s: &CheckStatus, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u8(*s as u8)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<CheckStatus, D::Error> {
        Ok(match u8::deserialize(d)? {
            0 => CheckStatus::Passing,
            1 => CheckStatus::Warning,
            _ => CheckStatus::Critical,
        })
    }
}

pub(crate) fn encode<T: Serialize>(fields: &T, more: &[u8]) -> Result<Body, TooLong> {
    let mut bytes = postcard::to_allocvec(fields).unwrap_or_default();
    bytes.extend_from_slice(more);
    Body::new(bytes)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, Vec<u8>)> {
    postcard::take_from_bytes(bytes).ok().map(|(fields, more)| (fields, more.to_vec()))
}

macro_rules! codec {
    ($($record:ident)+) => {$(
        impl $record {
            /// Encodes the fields as the body of a catalog record.
            ///
            /// # Errors
            /// Fails if the encoding takes more than [`Body::MAX`] bytes.
            pub fn encode(&self) -> Result<Body, TooLong> {
                encode(self, &self.more)
            }

            /// Decodes the body of a catalog record. Returns `None` if it is invalid.
            pub fn decode(body: &[u8]) -> Option<Self> {
                decode(body).map(|(fields, more)| Self { more, ..fields })
            }
        }
    )+};
}

codec! { ServiceRecord CheckRecord }

impl NodeRecord {
    /// Encodes the node as the body of a catalog record.
    ///
    /// # Errors
    /// Fails if the encoding takes more than [`Body::MAX`] bytes.
    pub fn encode(&self) -> Result<Body, TooLong> {
        let mut room = Pairs::RECORD_BYTES;
        let (meta, rest): (Vec<_>, Vec<_>) = self.meta.iter().cloned().partition(|(k, v)| {
            let left = room.checked_sub(k.len() + v.len());
            room = left.unwrap_or(room);
            left.is_some()
        });
        let mut more = Vec::new();
        if !rest.is_empty() || !self.more.is_empty() {
            more = postcard::to_allocvec(&rest).unwrap_or_default();
            more.extend_from_slice(&self.more);
        }
        encode(&Self { meta, ..self.clone() }, &more)
    }

    /// Decodes the body of a catalog record. Returns `None` if it is invalid.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let (mut node, more): (Self, _) = decode(body)?;
        if !more.is_empty() {
            let (rest, more) = decode::<Vec<(String, String)>>(&more)?;
            node.meta.extend(rest);
            node.meta.sort();
            node.more = more;
        }
        Some(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_a_later_version_survive_an_older_one() {
        let web = ServiceRecord {
            name: "web".into(),
            tags: vec!["a".into(), "b".into()],
            port: 80,
            meta: vec![("k".into(), "v".into())],
            ..ServiceRecord::default()
        };
        let newer = ServiceRecord { more: vec![7, 8, 9], ..web.clone() };
        let mut read = ServiceRecord::decode(&newer.encode().unwrap()).unwrap();
        assert_eq!(read, newer);
        read.port = 81;
        let again = ServiceRecord::decode(&read.encode().unwrap()).unwrap();
        assert_eq!((again.port, again.more), (81, vec![7, 8, 9]));
        assert_eq!(ServiceRecord::decode(&web.encode().unwrap()), Some(web));
    }

    #[test]
    fn the_create_index_follows_the_fields_of_earlier_versions_if_it_fits() {
        let web = ServiceRecord { name: "web".into(), ..ServiceRecord::default() };
        let body = web.encode_with_create_index(Some(300)).unwrap();
        assert_eq!(*body, [&web.encode().unwrap()[..], b"\xac\x02"].concat());
        assert_eq!(ServiceRecord::decode(&body).unwrap().create_index(), Some(300));
        assert_eq!(ServiceRef::decode(&body).unwrap().create_index, Some(300));
        assert_eq!(web.create_index(), None);

        let with_address = |len| ServiceRecord { address: "x".repeat(len), ..web.clone() };
        let largest = (0..Body::MAX).rev().map(with_address).find(|r| r.encode().is_ok()).unwrap();
        assert_eq!(largest.encode_with_create_index(Some(300)).ok(), largest.encode().ok());
    }

    #[test]
    fn a_borrowed_service_is_read_like_a_whole_one_even_if_damaged() {
        let tagged = TaggedAddress { name: "wan".into(), address: "::1".into(), port: 443 };
        let web = ServiceRecord {
            name: "web".into(),
            tags: vec!["a".into(), "é".into()],
            address: "::2".into(),
            tagged_addresses: vec![tagged],
            meta: vec![("k".into(), "v".into())],
            extra: vec![("x".into(), "y".into())],
            ..ServiceRecord::default()
        };
        let body = web.encode().unwrap();
        for at in 0..body.len() {
            for byte in 0..=u8::MAX {
                let mut body = body.to_vec();
                body[at] = byte;
                let whole = ServiceRecord::decode(&body);
                assert_eq!(
                    ServiceRef::decode(&body).map(|s| (s.name, s.address, s.with_extra.is_none())),
                    whole.as_ref().map(|s| (&*s.name, &*s.address, s.extra.is_empty()))
                );
            }
        }
    }

    #[test]
    fn the_details_of_a_check_leave_its_stamp_alone() {
        let details = CheckDetails { interval: "10s".into(), ..CheckDetails::default() };
        for stamp in [0, 5, 1000] {
            let check = CheckRecord { since: 900, ..CheckRecord::default() }.with_stamp(stamp);
            assert_eq!(check.details(), CheckDetails::default());
            let body = check.with_details(&details).encode().unwrap();
            assert_eq!(stamp_of(&body), stamp);
            assert_eq!(CheckRecord::decode(&body).unwrap().details(), details);
        }
    }

    #[test]
    fn an_instance_needs_every_service_whose_answers_it_changes() {
        let assert_needs = |id, name: &str, destination: Option<&str>, names: &[&str]| {
            let proxy =
                |to| ("Proxy".to_owned(), format!(r#"{{"DestinationServiceName":"{to}"}}"#));
            let extra = Vec::from_iter(destination.map(proxy));
            let record = ServiceRecord { name: name.into(), extra, ..ServiceRecord::default() };
            assert_eq!(record.needed_names(id), names);
            let read = needs(RecordKind::SERVICE, id, &record.encode().unwrap());
            assert_eq!(read, Needs::Services(record.needed_names(id)));
        };
        assert_needs("db", "Web", None, &["web"]);
        assert_needs("a", "web-sidecar-proxy", Some("DB"), &["web-sidecar-proxy", "db"]);
        assert_needs("consul", "web", None, &["web", "consul"]);
        assert_needs(HOST_PROXY, HOST_PROXY, None, &[]);
        assert_needs(HOST_PROXY, HOST_PROXY, Some("db"), &["db"]);
        assert_needs(HOST_PROXY, "db", None, &["db"]);
        assert_needs("a", HOST_PROXY, None, &[HOST_PROXY]);
        assert_eq!(needs(RecordKind::SERVICE, "a", b"\x03web"), Needs::Unreadable);
        assert_needs("a", &"x".repeat(512), None, &[&"x".repeat(512)]);
        let long = ServiceRecord { name: "x".repeat(513), ..ServiceRecord::default() };
        assert_eq!(needs(RecordKind::SERVICE, "a", &long.encode().unwrap()), Needs::Unreadable);
        let check = CheckRecord { service_id: "db-1".into(), ..CheckRecord::default() };
        assert_eq!(
            needs(RecordKind::CHECK, "a", &check.encode().unwrap()),
            Needs::Instance("db-1".into())
        );
    }

    fn texts<const N: usize>(texts: [&str; N]) -> [String; N] {
        texts.map(String::from)
    }

    /// Records as version 0.2.0 has written them. If this fails, do not change the bytes: other
    /// members still send them.
    #[test]
    fn records_of_a_release_mean_the_same() {
        let [web, a, b, lan, x, k, v] = texts(["web", "a", "b", "lan", "x", "k", "v"]);
        let service = ServiceRecord {
            name: web,
            tags: vec![a, b],
            address: "10.1.2.3".into(),
            port: 8080,
            tagged_addresses: vec![TaggedAddress { name: lan, address: x, port: 300 }],
            meta: vec![(k, v)],
            weights: Weights { passing: 500, warning: 2 },
            enable_tag_override: true,
            extra: vec![("Kind".into(), "\"x\"".into())],
            more: vec![],
        };
        let [name, service_id, notes, output, kind, definition] =
            texts(["ping", "web-1", "n", "out", "http", "{}"]);
        let status = CheckStatus::Warning;
        let since = 1_800_000_000;
        let check = CheckRecord {
            name,
            service_id,
            status,
            notes,
            output,
            kind,
            definition,
            since,
            more: vec![],
        };
        let [name, id, address, wan, y] = texts(["printer", "i", "10.9.9.9", "wan", "y"]);
        let node = NodeRecord {
            name,
            id,
            address,
            tagged_addresses: vec![(wan, y)],
            meta: vec![("floor".into(), "2".into())],
            more: vec![],
        };
        let service_bytes = b"\x03web\x02\x01a\x01b\x0810.1.2.3\x90\x3f\x01\x03lan\x01x\xac\x02\
            \x01\x01k\x01v\xf4\x03\x02\x01\x01\x04Kind\x03\"x\"";
        let check_bytes = b"\x04ping\x05web-1\x01\x01n\x03out\x04http\x02{}\x80\xa4\xa7\xda\x06";
        let node_bytes = b"\x07printer\x01i\x0810.9.9.9\x01\x03wan\x01y\x01\x05floor\x012";
        assert_eq!(ServiceRecord::decode(service_bytes), Some(service));
        assert_eq!(CheckRecord::decode(check_bytes), Some(check));
        assert_eq!(NodeRecord::decode(node_bytes), Some(node));
    }

    #[test]
    fn earlier_versions_get_the_metadata_that_they_accept() {
        let pair = |n| (format!("key-{n}"), "x".repeat(100));
        let node =
            NodeRecord { meta: (0..9).map(pair).collect(), more: vec![7], ..NodeRecord::default() };
        let body = node.encode().unwrap();
        assert_eq!(NodeRecord::decode(&body), Some(node));
        let (earlier, _) = decode::<NodeRecord>(&body).unwrap();
        assert_eq!(earlier.meta, (0..4).map(pair).collect::<Vec<_>>());
        let small = NodeRecord { meta: vec![pair(1)], ..NodeRecord::default() };
        assert_eq!(NodeRecord::decode(&small.encode().unwrap()), Some(small));
    }

    #[test]
    fn an_unknown_status_counts_as_critical_and_other_bytes_are_no_record() {
        let check = CheckRecord { status: CheckStatus::Warning, ..CheckRecord::default() };
        let mut bytes = check.encode().unwrap().to_vec();
        assert_eq!(CheckRecord::decode(&bytes), Some(check));
        bytes[2] = 77;
        assert_eq!(CheckRecord::decode(&bytes).unwrap().status, CheckStatus::Critical);
        assert_eq!(CheckRecord::decode(&[5]), None);
        let long = ServiceRecord { name: "x".repeat(Body::MAX), ..ServiceRecord::default() };
        assert!(long.encode().is_err());
    }
}
