//! Services and checks as Consul stores them. They pass the same checks as those in a request.

use std::collections::BTreeSet;

use hyper::body::Bytes;
use quorate_agent::services::{
    CheckDefinition, NODE_MAINTENANCE, SERVICE_MAINTENANCE, ServiceDefinition,
};
use serde_json::Value;
use store::{archive::Extras, consul::Report};

use crate::{
    error::ApiError,
    handlers::{definition, register},
};

/// Takes the external nodes out of the report of a snapshot, and notes those that are invalid.
pub fn consul_extras(report: &mut Report) -> Extras {
    // Nodes and the IDs of their services. An empty one stands for the node.
    let (mut extras, mut known) = (Extras::default(), BTreeSet::new());
    for body in std::mem::take(&mut report.external) {
        let records = definition::registration(body.as_bytes()).and_then(|r| {
            let node = r.node.name.clone();
            let service = r.service.as_ref().and_then(|s| s.id.clone()).unwrap_or_default();
            let exists = |id: &str| known.contains(&(node.clone(), id.to_owned()));
            if r.skip_node && !exists("") {
                return Err(ApiError::Body("its node is left out".into()));
            }
            let skip_node = r.skip_node || r.node.address.is_empty();
            let records = register::records(definition::Registration { skip_node, ..r }, exists)?;
            known.insert((node, service));
            Ok(records)
        });
        match records {
            Ok(all) => extras.external.extend(all.iter().map(|(key, body)| {
                (key.kind.0, key.id().to_owned(), Bytes::copy_from_slice(body))
            })),
            Err(e) => {
                let body: Value = serde_json::from_str(&body).unwrap_or_default();
                let part = match (&body["Service"]["ID"], &body["Check"]["CheckID"]) {
                    (Value::Null, Value::Null) => String::new(),
                    (Value::Null, id) => format!(", check {id}"),
                    (id, _) => format!(", service {id}"),
                };
                report.note(&format!("external node {}{part}: left out: {e}", body["Node"]));
            }
        }
    }
    extras
}

/// Reads a file in the directory `services` of a Consul agent.
///
/// # Errors
/// Why the service cannot be registered.
pub fn consul_service(file: &Value) -> Result<ServiceDefinition, ApiError> {
    let mut fields = file["Service"].as_object().cloned().unwrap_or_default();
    let name = fields.remove("Service").unwrap_or_default();
    fields.insert("Name".into(), name);
    let body = Value::from(fields).to_string();
    let mut service = ServiceDefinition::new(definition::service(body.as_bytes())?)?;
    if let Some(why) = service.missing_feature().or_else(|| service.invalid_upstream()) {
        return Err(ApiError::Body(why));
    }
    // Consul 1.7 does not store that, but the ID shows it.
    let parent = service.id.strip_suffix("-sidecar-proxy");
    let has_such_id =
        parent.is_some_and(|id| file["Service"]["Proxy"]["DestinationServiceID"] == id);
    if file["LocallyRegisteredAsSidecar"].as_bool().unwrap_or(has_such_id) {
        service.mark_as_sidecar();
    }
    Ok(service)
}

/// Reads a file in its directory `checks`.
///
/// # Errors
/// Why the check cannot be registered.
pub fn consul_check(file: &Value) -> Result<CheckDefinition, ApiError> {
    let text = |name: &str| file["Check"][name].as_str().unwrap_or_default();
    let id = text("CheckID");
    if id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE) {
        let (name, notes) = (text("Name"), text("Notes").into());
        return Ok(CheckDefinition::maintenance(id.into(), name, text("ServiceID"), notes));
    }
    let mut fields = file["ChkType"].as_object().cloned().unwrap_or_default();
    let names = ["CheckID", "Name", "Notes", "ServiceID", "Namespace", "Partition"];
    fields.extend(names.map(|name| (name.to_owned(), text(name).into())));
    // As after a restart of Consul, the status of the registration does not count again.
    fields.remove("Status");
    Ok(CheckDefinition::new(definition::check(Value::from(fields).to_string().as_bytes())?)?)
}
