//! Derives the tags and protocol numbers that Consul's clients expect from a member's record.

use std::{collections::BTreeMap, fmt};

use quorate_core::{BUILD_TAG, Record, Role};
use serde::Serialize;

use crate::view::{Member, RAFT_PROTOCOL, SERF_PROTOCOL, View};

/// Consul's agent protocol: oldest, newest and default version (`vsn` tags).
const CONSUL_PROTOCOL: (u8, u8, u8) = (2, 3, 2);
/// Serf's delegate protocol as of Consul 1.8: oldest, newest and current version.
pub const SERF_DELEGATE: (u8, u8, u8) = (2, 5, 4);

/// The tags that Consul's clients expect, sorted by name.
pub fn consul_tags(record: &Record, datacenter: &str) -> BTreeMap<&'static str, String> {
    let (vsn_min, vsn_max, vsn) = CONSUL_PROTOCOL;
    let mut tags = BTreeMap::from([
        ("build", record.tags.get(BUILD_TAG).unwrap_or_default().to_owned()),
        ("dc", datacenter.to_owned()),
        ("id", record.id.to_string()),
        ("role", if record.role.is_server() { "consul" } else { "node" }.to_owned()),
        ("segment", String::new()),
        ("vsn", vsn.to_string()),
        ("vsn_max", vsn_max.to_string()),
        ("vsn_min", vsn_min.to_string()),
    ]);
    if let Role::Server { port, expect, bootstrap } = record.role {
        tags.insert("port", port.to_string());
        tags.insert("raft_vsn", RAFT_PROTOCOL.to_string());
        // To Consul, a server that expects only itself is the same as one with `-bootstrap`.
        if bootstrap || expect == 1 {
            tags.insert("bootstrap", "1".to_owned());
        } else if expect > 0 {
            tags.insert("expect", expect.to_string());
        }
    }
    tags
}

/// A member in the JSON of `agent/members` and `agent/self`. The fields have Consul's order.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MemberJson<'a> {
    name: &'a str,
    addr: String,
    port: u16,
    tags: BTreeMap<&'static str, String>,
    status: u8,
    protocol_min: u8,
    protocol_max: u8,
    protocol_cur: u8,
    delegate_min: u8,
    delegate_max: u8,
    delegate_cur: u8,
    /// The blocking-query index at which the member's catalog entry or status last changed.
    #[serde(skip)]
    pub changed: u64,
}

impl<'a> MemberJson<'a> {
    /// Adds the tag `degraded=true` if this agent cannot reach the member directly over UDP.
    #[must_use]
    pub fn with_degraded_tag(mut self, m: &Member) -> Self {
        if m.is_degraded {
            self.tags.insert("degraded", "true".to_owned());
        }
        self
    }

    /// Converts a member of `view`.
    pub fn new(view: &View, m: &'a Member) -> Self {
        Self {
            name: m.record.name.as_str(),
            addr: m.record.addr.ip().to_string(),
            port: m.record.addr.port(),
            tags: consul_tags(&m.record, view.datacenter(m)),
            status: m.status as u8,
            protocol_min: SERF_PROTOCOL.0,
            protocol_max: SERF_PROTOCOL.1,
            protocol_cur: SERF_PROTOCOL.2,
            delegate_min: SERF_DELEGATE.0,
            delegate_max: SERF_DELEGATE.1,
            delegate_cur: SERF_DELEGATE.2,
            changed: m.modify_index.max(m.status_index),
        }
    }
}

/// Formats tags as `k=v,k=v`.
pub struct TagList<'a>(pub &'a BTreeMap<&'static str, String>);

impl fmt::Display for TagList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (k, v)) in self.0.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            write!(f, "{comma}{k}={v}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{Name, NodeId, Pairs};

    fn record(role: Role) -> Record {
        Record {
            role,
            tags: Pairs::new([("build", "0.1.0")]).unwrap(),
            ..Record::of_client(
                NodeId::from_bytes([7; 16]),
                Name::new("n").unwrap(),
                "127.0.0.1:8301".parse().unwrap(),
            )
        }
    }

    fn listed(role: Role) -> String {
        let tags = consul_tags(&record(role), "dc1");
        TagList(&tags).to_string()
    }

    #[test]
    fn tags_depend_on_the_role() {
        let id = "id=07070707-0707-0707-0707-070707070707";
        assert_eq!(
            listed(Role::Client),
            format!("build=0.1.0,dc=dc1,{id},role=node,segment=,vsn=2,vsn_max=3,vsn_min=2")
        );
        assert_eq!(
            listed(Role::Server { port: 8300, expect: 3, bootstrap: false }),
            format!(
                "build=0.1.0,dc=dc1,expect=3,{id},port=8300,raft_vsn=3,role=consul,segment=,\
                 vsn=2,vsn_max=3,vsn_min=2"
            )
        );
        for (expect, bootstrap) in [(0, true), (1, false)] {
            let lone = listed(Role::Server { port: 9, expect, bootstrap });
            assert!(lone.starts_with("bootstrap=1,build=") && lone.contains("port=9,"), "{lone}");
            assert!(!lone.contains("expect"), "{lone}");
        }
    }
}
