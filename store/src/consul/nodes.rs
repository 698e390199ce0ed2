//! The catalog. Each record has a node, and at most one service or check. Those of a node follow
//! each other. Only external nodes are taken over, because agents register their own services.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    msgpack::{strip, tenant, text},
    output::Output,
};
use crate::text::duration::go_duration;

#[derive(Default)]
pub(super) struct Nodes {
    /// Size of the registrations that are kept.
    pub(super) bytes: u64,
    /// The current node.
    name: String,
    has_agent: bool,
    registrations: Vec<String>,
}

impl Nodes {
    pub(super) fn add(&mut self, mut record: Value, out: &mut Output<'_>) {
        if text(&record, "Node") != self.name {
            self.finish_node(out);
            self.name = text(&record, "Node").into();
        }
        let check = &record["Check"];
        self.has_agent |= check["CheckID"] == "serfHealth" && check["Name"] == "Serf Health Status";
        if let Some(tenant) = tenant(&record["Service"]).or_else(|| tenant(&record["Check"])) {
            return out.note(format!("catalog entry with {tenant}: left out"));
        }
        for name in ["Interval", "Timeout", "TTL", "DeregisterCriticalServiceAfter"] {
            if let Some(time) = record.pointer_mut(&format!("/Check/Definition/{name}"))
                && let Some(nanoseconds @ 1..) = time.as_u64()
            {
                *time = go_duration(Duration::from_nanos(nanoseconds)).into();
            }
        }
        strip(&mut record);
        if let Some(part) = ["Service", "Check"].into_iter().find(|part| record[*part].is_object())
        {
            record =
                json!({ "Node": self.name, "SkipNodeUpdate": true, part: record[part].take() });
        }
        let body = record.to_string();
        self.bytes += memory(&body);
        self.registrations.push(body);
    }

    pub(super) fn finish_node(&mut self, out: &mut Output<'_>) {
        if std::mem::take(&mut self.has_agent) {
            self.bytes -= self.registrations.drain(..).map(|body| memory(&body)).sum::<u64>();
            out.report.agents.push(self.name.clone());
            self.bytes += memory(&self.name);
        }
        out.report.external.append(&mut self.registrations);
    }
}

const fn memory(body: &String) -> u64 {
    (body.capacity() + size_of::<String>()) as u64
}
