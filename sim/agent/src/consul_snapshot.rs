//! Writes snapshots as Consul does.

use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The bytes that mark the types of records in a Consul snapshot.
pub(crate) const KEY: u8 = 2;
pub(crate) const SESSION: u8 = 3;
pub(crate) const TOKEN: u8 = 17;
pub(crate) const POLICY: u8 = 19;
pub(crate) const CONFIG_ENTRY: u8 = 22;

fn with_length(marker: u8, length: usize, content: &[u8]) -> Vec<u8> {
    [&[marker][..], &(length as u32).to_be_bytes(), content].concat()
}

fn msgpack(value: &Value) -> Vec<u8> {
    match value {
        Value::Null => vec![0xc0],
        Value::Bool(flag) => vec![0xc2 + u8::from(*flag)],
        Value::Number(n) => [&[0xcf][..], &n.as_u64().expect("unsigned").to_be_bytes()].concat(),
        Value::String(text) => with_length(0xdb, text.len(), text.as_bytes()),
        Value::Array(all) => {
            with_length(0xdd, all.len(), &Vec::from_iter(all.iter().map(msgpack)).concat())
        }
        Value::Object(all) => {
            let fields = all.iter().flat_map(|(name, v)| [msgpack(&json!(name)), msgpack(v)]);
            with_length(0xdf, all.len(), &Vec::from_iter(fields).concat())
        }
    }
}

/// Builds a snapshot file with `records`. Adds a large key, so that a restore needs two Raft
/// entries.
pub(crate) fn archive(last_index: u64, records: &[(u8, Value)]) -> Vec<u8> {
    let mut state = [&b"\x81\xa9LastIndex"[..], &msgpack(&last_index.into())].concat();
    let large = (KEY, json!({"Key": "large", "Value": "x".repeat(270_000)}));
    for (kind, record) in records.iter().chain([&large]) {
        state.push(*kind);
        if *kind == CONFIG_ENTRY {
            let entry = [msgpack(&record["Kind"]), msgpack(&json!({"Entry": record}))].concat();
            state.extend(with_length(0xdb, entry.len(), &entry));
        } else {
            state.extend(msgpack(record));
        }
    }
    let meta = json!({"Version": 1, "Index": last_index}).to_string();
    let files = [("meta.json", meta.as_bytes()), ("state.bin", &state[..])];
    let sum = |(name, content): (&str, &[u8])| {
        let digits = Vec::from_iter(Sha256::digest(content).iter().map(|b| format!("{b:02x}")));
        format!("{}  {name}\n", digits.concat())
    };
    let sums = files.map(sum).concat();
    let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (name, content) in files.into_iter().chain([("SHA256SUMS", sums.as_bytes())]) {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        tar.append_data(&mut header, name, content).expect("it is in memory");
    }
    tar.into_inner().and_then(GzEncoder::finish).expect("it is in memory")
}
