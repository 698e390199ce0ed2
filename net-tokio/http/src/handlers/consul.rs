//! Imports services and checks from Consul's snapshots and data directories. They are validated
//! like those in a request.

use std::collections::BTreeSet;

use hyper::body::Bytes;
use quorate_agent::services::{
    CheckDefinition, NODE_MAINTENANCE, SERVICE_MAINTENANCE, ServiceDefinition,
};
use serde_json::{Value, json};
use store::{
    archive::Extras,
    consul::{NoteTopic, Report},
};

use crate::{
    error::ApiError,
    handlers::{definition, register},
};

/// Collects the external nodes (those without an agent) from a Consul snapshot.
#[derive(Default)]
struct ExternalNodes {
    extras: Extras,
    /// What has been imported, as node name and service ID. An empty ID stands for the node itself.
    known: BTreeSet<(String, String)>,
}

impl ExternalNodes {
    fn register(&mut self, body: &str) -> Result<(), ApiError> {
        let r = definition::registration(body.as_bytes())?;
        let node = r.node.name.clone();
        let service = r.service.as_ref().and_then(|s| s.id.clone()).unwrap_or_default();
        let exists = |id: &str| self.known.contains(&(node.clone(), id.to_owned()));
        if r.skip_node && !exists("") {
            return Err(ApiError::Body("its node is left out".into()));
        }
        let r = definition::Registration { is_address_optional: true, ..r };
        for (key, body) in register::records(r, None, exists)? {
            self.extras.external.push((key.kind.0, key.id().into(), Bytes::copy_from_slice(&body)));
        }
        self.known.insert((node, service));
        Ok(())
    }

    /// Registers a critical check in place of a failing check that could not be imported, so that
    /// its service does not turn healthy. The stand-in has the original's ID if possible, so that
    /// the next update replaces it. Returns the ID.
    fn register_stand_in(&mut self, refused: &Value, number: usize) -> Option<Value> {
        let check = refused.get("Check").filter(|c| c.is_object() && c["Status"] != "passing")?;
        [check["CheckID"].clone(), format!("not-imported-{number}").into()].into_iter().find(|id| {
            let check = json!({
                "CheckID": id, "Name": "Not imported from Consul", "Status": "critical",
                "ServiceID": check["ServiceID"].as_str().unwrap_or_default(),
            });
            let body = json!({ "Node": refused["Node"], "SkipNodeUpdate": true, "Check": check });
            self.register(&body.to_string()).is_ok()
        })
    }
}

/// Converts the external nodes that the import of a Consul snapshot has collected in `report`. Adds
/// a note to `report` for each invalid registration.
pub fn consul_extras(report: &mut Report) -> Extras {
    let mut nodes = ExternalNodes::default();
    for (number, body) in std::mem::take(&mut report.external).into_iter().enumerate() {
        let Err(e) = nodes.register(&body) else { continue };
        let body: Value = serde_json::from_str(&body).unwrap_or_default();
        let part = match (&body["Service"]["ID"], &body["Check"]["CheckID"]) {
            (Value::Null, Value::Null) => String::new(),
            (Value::Null, id) => format!(", check {:.100}", id.to_string()),
            (id, _) => format!(", service {:.100}", id.to_string()),
        };
        let result = match nodes.register_stand_in(&body, number) {
            Some(id) => format!("replaced by the critical check {id}"),
            None => "left out".into(),
        };
        let note = format!("external node {}{part}: {result}: {e}", body["Node"]);
        report.note_about(NoteTopic::ExternalNode, &note);
    }
    nodes.extras
}

/// Reads a file in the directory `services` of a Consul agent.
///
/// # Errors
/// Fails if the service is invalid, or needs a feature that quorate lacks.
pub fn consul_service(file: &Value) -> Result<ServiceDefinition, ApiError> {
    let mut fields = file["Service"].as_object().cloned().unwrap_or_default();
    let name = fields.remove("Service").unwrap_or_default();
    fields.insert("Name".into(), name);
    let body = Value::from(fields).to_string();
    let mut service = definition::agent_service(body.as_bytes(), |_| None)?;
    if let Some(why) = service.missing_feature().or_else(|| service.invalid_upstream()) {
        return Err(ApiError::Body(why));
    }
    // Consul 1.7 does not store `LocallyRegisteredAsSidecar`, so infer it from the ID.
    let parent = service.id.strip_suffix("-sidecar-proxy");
    let has_such_id =
        parent.is_some_and(|id| file["Service"]["Proxy"]["DestinationServiceID"] == id);
    if file["LocallyRegisteredAsSidecar"].as_bool().unwrap_or(has_such_id) {
        service.mark_as_sidecar();
    }
    Ok(service)
}

/// Reads a file in the directory `checks` of a Consul agent.
///
/// # Errors
/// Fails if the check's definition is invalid or unsupported.
pub fn consul_check(file: &Value) -> Result<CheckDefinition, ApiError> {
    let text = |name: &str| file["Check"][name].as_str().unwrap_or_default();
    let id = text("CheckID");
    if id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE) {
        let name = text("Name");
        let notes = text("Notes").into();
        return Ok(CheckDefinition::maintenance(id.into(), name, text("ServiceID"), notes));
    }
    let mut fields = file["ChkType"].as_object().cloned().unwrap_or_default();
    let names = ["CheckID", "Name", "Notes", "ServiceID", "Namespace", "Partition"];
    fields.extend(names.map(|name| (name.to_owned(), text(name).into())));
    // Drop the initial status of the registration, which Consul also ignores after a restart.
    fields.remove("Status");
    Ok(CheckDefinition::new(definition::check(Value::from(fields).to_string().as_bytes())?)?)
}

#[cfg(test)]
mod tests {
    use quorate_catalog::record::{CheckRecord, CheckStatus};

    use super::*;

    #[test]
    fn a_refused_check_leaves_its_service_unhealthy() {
        let long = "x".repeat(70_000);
        for (field, value) in [("Output", &*long), ("CheckID", &long), ("Status", "unknown")] {
            for service in ["db", ""] {
                let mut check = json!({ "CheckID": "c", "Status": "warning" });
                check["ServiceID"] = service.into();
                check[field] = value.into();
                let db = json!({ "ID": "db", "Service": "db" });
                let mut report = Report::default();
                report.external = vec![
                    json!({ "Node": "n", "Address": "192.0.2.1" }).to_string(),
                    json!({ "Node": "n", "SkipNodeUpdate": true, "Service": db }).to_string(),
                    json!({ "Node": "n", "SkipNodeUpdate": true, "Check": check }).to_string(),
                ];
                let records = consul_extras(&mut report).external;
                assert_eq!(records.len(), 3, "{field}");
                let check = CheckRecord::decode(&records[2].2).unwrap();
                assert_eq!((check.status, &*check.service_id), (CheckStatus::Critical, service));
                assert!(report.notes().any(|note| note.contains("the critical check")), "{field}");
            }
        }
    }
}
