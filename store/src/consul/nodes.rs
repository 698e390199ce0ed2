//! Imports Consul's catalog. Each record has a node, and at most one service or check. The records
//! of one node are adjacent. Only external nodes are imported, because agents register their own
//! services.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    msgpack::{strip, tenant, text},
    output::{NoteTopic, Output},
    proxies::{ignored_settings, missing_feature},
};
use crate::text::duration::go_duration;

#[derive(Default)]
pub(super) struct Nodes {
    /// The estimated memory of the collected registrations, in bytes.
    pub(super) bytes: u64,
    /// The name of the node whose records are being read.
    name: String,
    has_agent: bool,
    /// The ID of a sidecar proxy on the current node, if it has any.
    sidecar: Option<String>,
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
            return out.note(NoteTopic::Tenant, format!("catalog entry with {tenant}: left out"));
        }
        self.check_proxy(&record["Service"], out);
        if record["Service"]["ID"] == "consul" {
            let version = text(&record["Service"]["Meta"], "version").to_owned();
            self.bytes += memory(&version);
            out.report.versions.insert(version);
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

    /// Adds a note to the import's report if the service is a proxy that quorate would not
    /// configure, or whose settings it would partly ignore.
    fn check_proxy(&mut self, service: &Value, out: &mut Output<'_>) {
        let kind = text(service, "Kind");
        let proxy = &service["Proxy"];
        let name = text(service, "Service");
        if kind.ends_with("-gateway") {
            let note = format!("{kind} {name:?}: gets no configuration; quorate has no gateways");
            out.note(NoteTopic::Gateway, note);
        } else if kind == "connect-proxy" {
            self.sidecar = Some(text(service, "ID").into());
            let destination = text(proxy, "DestinationServiceName").to_owned();
            self.bytes += memory(&destination);
            out.report.proxied.insert(destination);
            if let Some(why) = missing_feature(kind, proxy) {
                out.note(NoteTopic::Proxy, format!("proxy {name:?}: gets no configuration; {why}"));
            }
            for (topic, note) in ignored_settings(proxy) {
                out.note(topic, format!("proxy {name:?}: {note}"));
            }
        }
    }

    pub(super) fn finish_node(&mut self, out: &mut Output<'_>) {
        let sidecar = self.sidecar.take();
        if !self.has_agent
            && let Some(id) = sidecar
        {
            let why = "its node has no agent, and quorate does not serve consul-dataplane";
            let note = format!("sidecar {id:?} on {:?}: gets no configuration; {why}", self.name);
            out.note(NoteTopic::Dataplane, note);
        }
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
