//! Converts ACL records from Consul's HTTP API during a live migration. They have the same fields
//! as in a snapshot, and go through the snapshot importer, so a live migration and a restore grant
//! the same permissions.

use std::{collections::BTreeMap, io};

use bytes::Bytes;
use serde_json::{Value, json};

use crate::{
    consul::{self, Report},
    encoding::zone_of,
    state::{
        Key,
        import::{self, Record},
    },
};

/// The kinds of ACL records. The values are their type bytes in Consul's snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AclKind {
    /// A token.
    Token = 17,
    /// A policy.
    Policy = 19,
    /// A role.
    Role = 23,
    /// A binding rule.
    BindingRule = 25,
    /// An auth method.
    AuthMethod = 27,
}

/// Writes MessagePack.
fn pack(value: &Value, out: &mut Vec<u8>) {
    let mut head = |marker, rest: &[u8]| out.extend([marker].iter().chain(rest));
    let length = |count: usize| (count as u32).to_be_bytes();
    match value {
        Value::Null => head(0xc0, &[]),
        Value::Bool(flag) => head(0xc2 + u8::from(*flag), &[]),
        Value::Number(number) => match number.as_i64() {
            Some(number) => head(0xd3, &number.to_be_bytes()),
            None => head(0xcb, &number.as_f64().unwrap_or_default().to_be_bytes()),
        },
        Value::String(text) => {
            head(0xdb, &length(text.len()));
            out.extend(text.as_bytes());
        }
        Value::Array(items) => {
            head(0xdd, &length(items.len()));
            items.iter().for_each(|item| pack(item, out));
        }
        Value::Object(fields) => {
            head(0xdf, &length(fields.len()));
            for (name, value) in fields {
                pack(&json!(name), out);
                pack(value, out);
            }
        }
    }
}

/// Converts ACL records from Consul's API into quorate's internal records. `records` must include
/// all policies and roles, because they decide whether a token or binding rule can be imported.
///
/// # Errors
/// Fails if a record is malformed or exceeds a limit.
pub fn convert(records: &[(AclKind, Value)]) -> io::Result<(BTreeMap<Key, Bytes>, Report)> {
    let mut state = Vec::new();
    let mut parts = Vec::new();
    let mut entries = BTreeMap::new();
    pack(&json!({"LastIndex": 1}), &mut state);
    for (kind, record) in records {
        state.push(*kind as u8);
        let mut record = record.clone();
        if let Some(zone) = record["ExpirationTime"].as_str().and_then(zone_of) {
            record[consul::EXPIRATION_ZONE] = zone.into();
        }
        for name in ["CreateTime", "ExpirationTime"] {
            if let Some(time) = record[name].as_str() {
                let time: jiff::Timestamp = time.parse().map_err(io::Error::other)?;
                // Go's zero time, in the year 1, means "not set". It is negative here, and becomes
                // null.
                record[name] = json!(u64::try_from(time.as_millisecond()).ok());
            }
        }
        pack(&record, &mut state);
    }
    let (last, report) = consul::convert(&mut &state[..], &mut |part| {
        parts.push(part);
        Ok(())
    })?;
    let end = import::read(parts.into_iter().chain([last]), |record| {
        if let Record::Own(key, value) = record {
            entries.insert(key, value);
        }
    });
    end.map(|_| (entries, report)).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_keeps_its_expiry_and_gets_nothing_from_an_unreadable_policy() {
        let token = json!({
            "AccessorID": "a", "SecretID": "s", "Policies": [{"ID": "odd"}], "Roles": null,
            "ServiceIdentities": [{"ServiceName": "web"}], "Local": true, "ModifyIndex": 7,
            "ExpirationTime": "2031-01-01T12:00:00.5+02:00",
        });
        for (rules, is_granted) in [("", true), ("{{", false)] {
            let policy = json!({"ID": "odd", "Name": "odd", "Rules": rules});
            let records = [(AclKind::Token, token.clone()), (AclKind::Policy, policy)];
            let (entries, _) = convert(&records).unwrap();
            let token: crate::access::records::Token =
                serde_json::from_slice(&entries["acl/token/a"]).unwrap();
            assert_eq!(!token.grants.services.is_empty(), is_granted);
            assert_eq!(token.expires, Some(1_925_028_000_500));
            assert_eq!(token.expires_zone, Some(120));
        }
    }
}
