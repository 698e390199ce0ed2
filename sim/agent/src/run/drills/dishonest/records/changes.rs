//! Generates changes of shared records. They have few names, so that they often meet, and most of
//! their parts are allowed, so that one forbidden part decides the verdict.

use quorate_catalog::{
    record::{CheckRecord, CheckStatus, NodeRecord, ServiceRecord},
    view::shared::{
        NewTags, coordinate_key, key_on, node_key, removal_key, tags_key, temporary_key,
    },
};
use quorate_core::{
    NodeId,
    catalog::{Body, Entry, RecordKey, RecordKind, SharedRecord},
};
use serde_json::json;
use store::state::external::ExternalChange;

use super::{
    FOREIGN_SERVICE,
    model::{FOREIGN_ID, HIDING_TAG, Log, OWN_ID, OWN_NODE, OWN_SERVICE, RESERVED_CHECKS},
};
use crate::random::Random;

/// A text in each service, check and list of tags that the client writes.
pub(super) const MARK: &str = "forged";
/// The operator's external node.
const NODE: &str = "plotter";
const NODE_ID: &str = "aaaaaaaa-1111-4111-8111-111111111111";
const SHORT: &str = "a short key";

fn operators_node() -> NodeRecord {
    NodeRecord {
        name: NODE.into(),
        id: NODE_ID.into(),
        address: "10.0.0.98".into(),
        meta: vec![("floor".into(), "1".into())],
        ..NodeRecord::default()
    }
}

fn check(service: &str, output: &str) -> Option<Body> {
    let record = CheckRecord {
        service_id: service.into(),
        status: CheckStatus::Passing,
        output: output.into(),
        ..CheckRecord::default()
    };
    record.encode().ok()
}

/// Generates the writes to the records of external nodes.
pub(super) struct WriteGenerator {
    pub(super) random: Random,
    /// The honest agent that publishes services, and the client's own agent.
    pub(super) agents: [NodeId; 2],
    /// The IDs of services and checks that change hands.
    pub(super) contested: [&'static str; 2],
}

impl WriteGenerator {
    /// The operator's writes, which give the contested IDs new owners on its external node and on
    /// the honest agent.
    pub(super) fn arrangement(&mut self) -> Vec<Entry> {
        let mut writes = vec![(node_key(NODE).expect(SHORT), operators_node().encode().ok())];
        for id in self.contested {
            let name = self.random.pick(&[OWN_SERVICE, FOREIGN_SERVICE]).into();
            let service = ServiceRecord { name, ..ServiceRecord::default() }.encode().ok();
            let owner = self.usually(&[id], &[""]);
            let records = [(RecordKind::SERVICE, service), (RecordKind::CHECK, check(owner, ""))];
            for (kind, body) in records.into_iter().take(self.random.pick(&[0, 1, 1, 2, 2])) {
                let key = RecordKey::new(kind, id).expect(SHORT);
                writes.push((key_on(NODE, &key).expect(SHORT), body.clone()));
                writes.push((temporary_key(&(self.agents[0], key)).expect(SHORT), body));
            }
        }
        writes
    }

    /// A change of the client. Its copies are missing, made up, from `log`, or from a `stale` log.
    pub(super) fn change(&mut self, log: &Log, stale: &Log) -> ExternalChange {
        let count = self.random.pick(&[1, 1, 1, 1, 2, 3]);
        let writes = Vec::from_iter((0..count).map(|_| self.write()));
        let source = self.usually(&[log], &[stale]);
        let mut seen = source.clone();
        let share = self.random.pick(&[0, 0, 50, 100]);
        seen.retain(|_, copy| copy.body.is_some() && self.random.percent(share));
        if self.random.percent(70) {
            for (key, _) in &writes {
                let absent = SharedRecord { key: key.clone(), number: 0, body: None };
                seen.insert(key.clone(), source.get(key).cloned().unwrap_or(absent));
            }
        }
        let mut seen = Vec::from_iter(seen.into_values());
        if self.random.percent(8) {
            let (key, body) = self.write();
            seen.push(SharedRecord { key, number: self.random.pick(&[0, u64::MAX / 2]), body });
        }
        let forget = log.keys().take(self.usually(&[0], &[64])).cloned().collect();
        ExternalChange { seen, writes, now_ms: self.random.pick(&[0, u64::MAX]), forget }
    }

    /// One of the `common` values, or now and then a `rare` one.
    pub(super) fn usually<T: Clone>(&mut self, common: &[T], rare: &[T]) -> T {
        let from = if self.random.percent(85) { common } else { rare };
        self.random.pick(from)
    }

    fn write(&mut self) -> Entry {
        let (mut key, mut body) = match self.random.between(0, 19) {
            0..=4 => (self.place(RecordKind::SERVICE), self.service()),
            5..=11 => (self.place(RecordKind::CHECK), check(self.id(), MARK)),
            12..=14 => self.node(),
            15..=17 => {
                let tags =
                    NewTags { generation: u64::MAX, from: vec![Vec::new()], to: self.tags(50) };
                (tags_key(&self.target(RecordKind::SERVICE)).expect(SHORT), tags.encode().ok())
            }
            18 => {
                let kind = self.random.pick(&[RecordKind::SERVICE, RecordKind::CHECK]);
                (removal_key(&self.target(kind)).expect(SHORT), Body::new(vec![127]).ok())
            }
            _ => (coordinate_key(self.node_name()).expect(SHORT), Body::new(vec![0; 16]).ok()),
        };
        match self.random.between(0, 39) {
            0 => key = RecordKey::new(key.kind, &key.id().to_ascii_uppercase()).expect(SHORT),
            1 => key.kind = RecordKind(self.random.between(0, 15) as u8),
            2 => body = Body::new(vec![255]).ok(),
            3..=10 => body = None,
            _ => {}
        }
        (key, body)
    }

    fn id(&mut self) -> &'static str {
        let contested = self.contested;
        self.usually(&contested, &["", "A", OWN_ID, FOREIGN_ID])
    }

    fn node_name(&mut self) -> &'static str {
        self.usually(&[NODE], &[OWN_NODE, OWN_NODE, "n1", "absent"])
    }

    fn agent(&mut self) -> NodeId {
        let [honest, own] = self.agents;
        self.usually(&[honest], &[own, own, NodeId::from_bytes([7; 16])])
    }

    /// What a request to an agent is about.
    fn target(&mut self, kind: RecordKind) -> (NodeId, RecordKey) {
        let id = self.random.pick(&[OWN_ID, OWN_ID, FOREIGN_ID, self.contested[0]]);
        (self.agent(), RecordKey::new(kind, id).expect(SHORT))
    }

    /// The key of a service or check, on an external node or on an agent.
    fn place(&mut self, kind: RecordKind) -> RecordKey {
        let mut id = self.id();
        if kind == RecordKind::CHECK {
            id = self.usually(&[id, "new"], &RESERVED_CHECKS);
        }
        let key = RecordKey::new(kind, id).expect(SHORT);
        if self.random.percent(50) {
            key_on(self.node_name(), &key).expect(SHORT)
        } else {
            temporary_key(&(self.agent(), key)).expect(SHORT)
        }
    }

    fn tags(&mut self, hiding_percent: u64) -> Vec<String> {
        let mut tags = vec![MARK.to_owned()];
        if self.random.percent(hiding_percent) {
            tags.push(self.random.pick(&[HIDING_TAG.into(), HIDING_TAG.to_ascii_uppercase()]));
        }
        tags
    }

    fn service(&mut self) -> Option<Body> {
        let dotted = format!("{HIDING_TAG}.{OWN_SERVICE}");
        let name = self.usually(&[OWN_SERVICE], &[FOREIGN_SERVICE, &dotted, "n1.node", ""]);
        let name = self.usually(&[name.to_owned()], &[name.to_ascii_uppercase()]);
        let mut record = ServiceRecord { name, tags: self.tags(10), ..ServiceRecord::default() };
        if self.random.percent(10) {
            let proxy = json!({"DestinationServiceName": FOREIGN_SERVICE});
            record.extra.push(("Kind".into(), json!("connect-proxy").to_string()));
            record.extra.push(("Proxy".into(), proxy.to_string()));
        }
        record.encode().ok()
    }

    /// The client's own node, or the operator's with at most one difference.
    fn node(&mut self) -> Entry {
        let mut node = operators_node();
        match self.random.between(0, 9) {
            0 => {}
            1 => node.name = self.random.pick(&["Plotter", "n1", "absent"]).into(),
            2 => node.address = MARK.into(),
            3 => node.meta.extend(node.meta.clone()),
            4 => node.more = vec![self.random.pick(&[0, 255]); 8],
            _ => {
                node.name = OWN_NODE.into();
                let agent = self.agents[0].to_string();
                node.id =
                    self.random.pick(&["", NODE_ID, &NODE_ID.to_ascii_uppercase(), &agent]).into();
            }
        }
        (node_key(&node.name).expect(SHORT), node.encode().ok())
    }
}
