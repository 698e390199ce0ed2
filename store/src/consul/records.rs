//! Consul's `state.bin`: a header, then records of one byte for the type and one value.

use std::{
    collections::BTreeSet,
    io::{self, BufRead as _, BufReader, Read},
};

use bytes::Bytes;
use serde_json::Value;

use super::{
    acl::Acls,
    ca::Ca,
    caveats::Caveat,
    mesh::Mesh,
    msgpack::{self, Packed, field, strip, tenant, text},
    nodes::Nodes,
    output::{NoteTopic, Output, Report},
};
use crate::{
    manage::query,
    state::{
        Behavior, Entry, Session, SessionId,
        import::{MAX_INDEX, Record},
        migration::Fence,
    },
    text::duration::parse_duration,
};

/// Maximum memory, in bytes, of the records that must be held until the whole snapshot is read,
/// such as ACLs.
const MAX_KEPT_BYTES: u64 = 1 << 30;
/// What each remembered session ID counts towards [`MAX_KEPT_BYTES`].
const SESSION_ID_BYTES: u64 = 64;

/// This and the following constants are Consul's type bytes of snapshot records.
const NODE: u8 = 0;
const KEY: u8 = 2;
const SESSION: u8 = 3;
const LEGACY_TOKEN: u8 = 4;
const QUERY: u8 = 7;
const AUTOPILOT: u8 = 9;
const INTENTION: u8 = 12;
const CA_ROOT: u8 = 13;
const CA_KEY: u8 = 14;
const CA_CONFIG: u8 = 15;
const INDEX: u8 = 16;
const TOKEN: u8 = 17;
const POLICY: u8 = 19;
const CONFIG_ENTRY: u8 = 22;
const ROLE: u8 = 23;
const BINDING_RULE: u8 = 25;
const AUTH_METHOD: u8 = 27;
/// Consul stores one record of this type for each datacenter of a WAN federation.
const FEDERATION_STATE: u8 = 30;
const VIRTUAL_IP: u8 = 32;
const PEERING: u8 = 35;
const RESOURCE: u8 = 42;
/// The record types that are skipped silently, because they are Consul's own bookkeeping:
/// tombstones, coordinates, the old ACL bootstrap, unfinished writes, system metadata, free virtual
/// IPs, service names by kind, the CAs and secrets of peerings, the license census, feature gates.
const INTERNAL: [u8; 11] = [5, 6, 11, 29, 31, 33, 34, 38, 40, 44, 45];
/// Consul sets this bit in a record's type if servers that do not know the type may skip the
/// record.
const IGNORABLE: u8 = 128;

/// The name of a record type in the notes of the report. `None` for a type that is not converted.
const fn title(kind: u8) -> Option<&'static str> {
    Some(match kind {
        NODE => "catalog entry",
        SESSION => "session",
        LEGACY_TOKEN | TOKEN => "token",
        QUERY => "prepared query",
        INTENTION => "intention",
        POLICY => "policy",
        CONFIG_ENTRY => "config entry",
        ROLE => "role",
        BINDING_RULE => "binding rule",
        AUTH_METHOD => "auth method",
        AUTOPILOT | CA_ROOT | CA_KEY | CA_CONFIG | INDEX => "setting",
        _ => return None,
    })
}

#[derive(Default)]
struct Conversion {
    last_index: u64,
    kept_bytes: u64,
    datacenters: usize,
    sessions: BTreeSet<SessionId>,
    acls: Acls,
    ca: Ca,
    mesh: Mesh,
    nodes: Nodes,
}

/// Converts the file `state.bin` of a Consul snapshot into chunks of data for a restore. `sink`
/// gets all chunks but the last, which is returned. `state.bin` has no checksum of its own, so use
/// [`unpack`](super::unpack), which verifies the archive, to restore a snapshot.
///
/// # Errors
/// Fails if a record is malformed or exceeds a limit, or if `state` or `sink` fails.
pub fn convert(
    state: &mut dyn Read,
    sink: &mut dyn FnMut(Bytes) -> io::Result<()>,
) -> io::Result<(Bytes, Report)> {
    convert_with(state, sink, ImportOptions::default())
}

pub(super) fn convert_with(
    state: &mut dyn Read,
    sink: &mut dyn FnMut(Bytes) -> io::Result<()>,
    options: ImportOptions,
) -> io::Result<(Bytes, Report)> {
    let mut state = BufReader::with_capacity(64 << 10, state);
    let mut out = Output::new(sink, options.fence);
    let mut all = Conversion::default();
    all.index(&msgpack::read(&mut state)?.0.json(), "LastIndex")?;
    while let Some(&kind) = state.fill_buf()?.first() {
        state.consume(1);
        let added = msgpack::read(&mut state)
            .and_then(|(record, bytes)| all.add(kind, record, bytes, &mut out));
        added.map_err(|e| io::Error::other(format!("Consul's record of type {kind}: {e}")))?;
        if all.kept_bytes + all.nodes.bytes + all.mesh.bytes > MAX_KEPT_BYTES {
            let limit = MAX_KEPT_BYTES >> 20;
            let why = format!("its records besides KV keys need more than {limit} MiB");
            return Err(io::Error::other(why));
        }
    }
    if all.datacenters > 1 {
        out.note(NoteTopic::Federation, Caveat::Federation.to_string());
    }
    all.nodes.finish_node(&mut out);
    all.acls.finish(&mut out)?;
    all.mesh.finish(&mut out)?;
    all.ca.finish(&mut out)?;
    if options.holds_sidecars {
        super::proxies::hold_sidecars(&mut out)?;
    }
    out.finish(all.last_index)
}

/// What an import writes besides Consul's records.
#[derive(Clone, Copy, Debug, Default)]
pub struct ImportOptions {
    /// Identifies the live migration that the import belongs to, so that servers can refuse an
    /// import that arrives late. `None` for an ordinary restore.
    pub fence: Option<Fence>,
    /// Whether sidecars with an HTTP protocol get no configuration until an operator accepts that
    /// `X-Forwarded-Client-Cert` can be forged.
    pub holds_sidecars: bool,
}

fn missing(name: &str) -> io::Error {
    io::Error::other(format!("the field {name} is missing or invalid"))
}

/// Decodes a config entry. Consul stores it as a byte string with two MessagePack values: the kind,
/// and the request that has written the entry.
fn config_entry(record: Packed) -> io::Result<Value> {
    let bytes = record.into_bytes().ok_or_else(|| missing("Entry"))?;
    let mut rest = &bytes[..];
    let kind = msgpack::read(&mut rest)?.0.json();
    let entry = msgpack::read(&mut rest)?.0.take("Entry").ok_or_else(|| missing("Entry"))?;
    let mut entry = entry.unwrapped()?.json();
    entry.as_object_mut().ok_or_else(|| missing("Entry"))?.insert("Kind".into(), kind);
    Ok(entry)
}

impl Conversion {
    fn add(
        &mut self,
        kind: u8,
        record: Packed,
        bytes: u64,
        out: &mut Output<'_>,
    ) -> io::Result<()> {
        if kind == KEY {
            return self.key(record, out);
        }
        if kind % IGNORABLE == FEDERATION_STATE {
            self.datacenters += 1;
            return Ok(());
        }
        let Some(title) = title(kind) else {
            skip(kind, record, out);
            return Ok(());
        };
        let record = match kind {
            CONFIG_ENTRY => config_entry(record)?,
            CA_CONFIG => record.unwrapped()?.json(),
            _ => record.json(),
        };
        if !record.is_object() {
            return Err(io::Error::other("it is no map"));
        }
        // Skip records of other namespaces, except intentions: those for all namespaces also apply
        // to the default one.
        if record["Kind"] != "service-intentions"
            && let Some(tenant) = tenant(&record)
        {
            let is_login = matches!(kind, AUTH_METHOD | BINDING_RULE);
            let topic = if is_login { NoteTopic::Login } else { NoteTopic::Tenant };
            out.note(topic, format!("{title} with {tenant}: left out"));
            return Ok(());
        }
        if !matches!(kind, NODE | SESSION | QUERY | INDEX | INTENTION | CONFIG_ENTRY) {
            self.kept_bytes += bytes;
        }
        match kind {
            NODE => self.nodes.add(record, out),
            SESSION => self.session(&record, out)?,
            QUERY => prepared_query(record, out)?,
            INTENTION => self.mesh.intention(&record, out)?,
            CONFIG_ENTRY => self.mesh.config_entry(record, out)?,
            CA_ROOT => self.ca.roots.push(record),
            CA_KEY => self.ca.keys.push(record),
            CA_CONFIG => self.ca.config = record,
            LEGACY_TOKEN => self.acls.legacy_token(&record, out)?,
            TOKEN => self.acls.token(&record, out)?,
            POLICY => self.acls.policy(&record, out)?,
            ROLE => self.acls.role(&record)?,
            BINDING_RULE => self.acls.binding_rule(record),
            AUTH_METHOD => self.acls.auth_method(record, out),
            AUTOPILOT => out.note(
                NoteTopic::Harmless,
                "Autopilot configuration: left out; the servers keep their own",
            ),
            _ => self.acls.is_bootstrapped |= record["Key"] == "acl-token-bootstrap",
        }
        Ok(())
    }

    /// Reads the Raft index in the field `name`. Also tracks the highest index in the snapshot,
    /// because writes after the import must get higher ones.
    fn index(&mut self, record: &Value, name: &str) -> io::Result<u64> {
        let index = field(record, name)?;
        self.last_index = self.last_index.max(index);
        if index > MAX_INDEX { Err(missing(name)) } else { Ok(index) }
    }

    fn key(&mut self, mut record: Packed, out: &mut Output<'_>) -> io::Result<()> {
        let mut bytes =
            |name| record.take(name).and_then(Packed::into_bytes).ok_or_else(|| missing(name));
        let key = bytes("Key")?;
        let value = bytes("Value")?;
        let record = record.json();
        if let Some(tenant) = tenant(&record) {
            out.note(NoteTopic::Tenant, format!("KV key with {tenant}: left out"));
            return Ok(());
        }
        let Ok(key) = std::str::from_utf8(&key) else {
            let key = key.escape_ascii();
            out.note(NoteTopic::Key, format!("KV key \"{key}\": left out, because it is no UTF-8"));
            return Ok(());
        };
        if let Some((start, _)) = key.split_once("//") {
            let note = format!("KV key below \"{start}//\": kept, and read only with both slashes");
            out.note(NoteTopic::Harmless, note);
        }
        // A snapshot has its sessions before its keys. So if the session that holds this key's
        // lock has not been read by now, it does not exist.
        let holder: String = field(&record, "Session")?;
        let session = holder.parse().ok().filter(|id| self.sessions.contains(id));
        if session.is_none() && !holder.is_empty() {
            let note = format!("KV key {key:?}: unlocked, because its session is missing");
            out.note(NoteTopic::Key, note);
        }
        let entry = Entry {
            value: value.into(),
            flags: field(&record, "Flags")?,
            session,
            lock_index: field(&record, "LockIndex")?,
            create_index: self.index(&record, "CreateIndex")?,
            modify_index: self.index(&record, "ModifyIndex")?,
        };
        out.report.keys += 1;
        out.write(&Record::Key(key.into(), entry))
    }

    fn session(&mut self, record: &Value, out: &mut Output<'_>) -> io::Result<()> {
        let ttl: String = field(record, "TTL")?;
        let lifetime =
            parse_duration(if ttl.is_empty() { "0s" } else { &ttl }).map_err(|_| missing("TTL"))?;
        let service_checks: Vec<Value> = field(record, "ServiceChecks")?;
        // Cap the lock delay at a minute: Consul stores longer ones, but never applies more.
        let applied = |delay_ns: i64| delay_ns.clamp(0, 60_000_000_000).cast_unsigned();
        let deletes = record["Behavior"] == "delete";
        let session = Session {
            id: text(record, "ID").parse().map_err(|_| missing("ID"))?,
            name: field(record, "Name")?,
            node: field(record, "Node")?,
            lock_delay_ns: applied(field(record, "LockDelay")?),
            behavior: if deletes { Behavior::Delete } else { Behavior::Release },
            ttl,
            ttl_ms: u32::try_from(lifetime.as_millis()).map_err(|_| missing("TTL"))?.into(),
            checks: field(record, "Checks")?,
            node_checks: field(record, "NodeChecks")?,
            service_checks: service_checks.iter().map(|check| text(check, "ID").into()).collect(),
            create_index: self.index(record, "CreateIndex")?,
        };
        self.sessions.insert(session.id);
        self.kept_bytes += SESSION_ID_BYTES;
        out.report.sessions += 1;
        out.write(&Record::Session(Box::new(session)))
    }
}

fn skip(kind: u8, record: Packed, out: &mut Output<'_>) {
    let (topic, note) = match kind {
        _ if INTERNAL.contains(&(kind % IGNORABLE)) => return,
        // Consul gives a virtual IP to each mesh service, but only transparent proxies use it, so
        // losing it is harmless.
        VIRTUAL_IP => {
            (NoteTopic::Harmless, "virtual IP: left out; the service gets another one".into())
        }
        PEERING => {
            let message = record.into_bytes().unwrap_or_default();
            let name = String::from_utf8_lossy(member(&message, 2).unwrap_or_default());
            (NoteTopic::Peering, format!("cluster peering {name:?}: left out"))
        }
        RESOURCE => resource(&record.into_bytes().unwrap_or_default()),
        64..IGNORABLE => {
            (NoteTopic::Other, format!("record of Consul Enterprise, type {kind}: left out"))
        }
        _ => {
            let topic = if kind < IGNORABLE { NoteTopic::Other } else { NoteTopic::Harmless };
            (topic, format!("record of the unknown type {kind}: left out"))
        }
    };
    out.note(topic, note);
}

/// The bytes of field `number` in a protobuf message. It works only if all fields up to that one
/// are strings or messages.
fn member(mut message: &[u8], number: u8) -> Option<&[u8]> {
    loop {
        let (tag, rest) = message.split_first().filter(|(tag, _)| **tag & 0x87 == 2)?;
        let (digits, rest) = rest.split_at(rest.iter().take(4).position(|b| *b < 0x80)? + 1);
        let length = digits.iter().rev().fold(0, |n, digit| n << 7 | usize::from(digit & 0x7f));
        let value;
        (value, message) = rest.split_at_checked(length)?;
        if tag >> 3 == number {
            return Some(value);
        }
    }
}

/// The note for a skipped record of Consul's resource API. It names the group and kind from the
/// type in the record's ID.
fn resource(message: &[u8]) -> (NoteTopic, String) {
    let of_type = member(message, 1).and_then(|id| member(id, 3)).unwrap_or_default();
    let [group, kind] =
        [1, 3].map(|number| String::from_utf8_lossy(member(of_type, number).unwrap_or_default()));
    let topic = match &*group {
        // Dropping resources of these groups is harmless, because Consul creates them by itself.
        // What a dropped namespace contains is reported separately.
        "hcp" | "internal" | "tenancy" => NoteTopic::Harmless,
        _ if kind.starts_with("Computed") => NoteTopic::Harmless,
        "multicluster" => NoteTopic::Peering,
        _ => NoteTopic::Other,
    };
    (topic, format!("resource {kind:?} of the group {group:?}: left out"))
}

fn prepared_query(mut record: Value, out: &mut Output<'_>) -> io::Result<()> {
    let other = tenant(&record["Service"]);
    strip(&mut record);
    strip(&mut record["Service"]);
    let targets = take_foreign_targets(&mut record);
    let query = match other {
        Some(tenant) => Err(format!("its service has {tenant}").into()),
        None => query::imported(record.to_string().as_bytes()),
    };
    // The import's report refers to the query by name, because a query's ID acts as a secret.
    let name = text(&record, "Name");
    match query {
        Ok(query) => {
            out.own("query", &query.id, &query)?;
            for target in targets {
                let note = format!("prepared query {name:?}: failover to {target}: left out");
                out.note(NoteTopic::Query, note);
            }
        }
        Err(why) => out.note(NoteTopic::Query, format!("prepared query {name:?}: left out: {why}")),
    }
    Ok(())
}

/// Removes the failover targets in peers, namespaces and partitions from a prepared query, and
/// returns their names. The query still finds the local instances, and those of other datacenters.
fn take_foreign_targets(query: &mut Value) -> Vec<String> {
    let mut removed = Vec::new();
    let Some(Value::Array(targets)) = query.pointer_mut("/Service/Failover/Targets") else {
        return removed;
    };
    for mut target in std::mem::take(targets) {
        let peer = text(&target, "Peer");
        if !peer.is_empty() {
            removed.push(format!("Peer {peer:?}"));
        } else if let Some(tenant) = tenant(&target) {
            removed.push(tenant);
        } else {
            strip(&mut target);
            targets.push(target);
        }
    }
    removed
}
