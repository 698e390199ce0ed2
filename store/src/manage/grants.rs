//! What tokens and roles have in common: links to policies, and identities.

use serde_json::{Value, json};

use super::{
    names, policy,
    request::{Managed, PlanContext},
};
use crate::{
    access::{
        records::{Grants, NodeIdentity, ServiceIdentity},
        templates::{MAX_IDENTITY_BYTES, TemplatedPolicy, is_identity},
    },
    text::reader::{self, BodyError, Field, from_object},
};

/// A link as clients write it: an ID or a name.
#[derive(Clone, Debug, Default)]
pub(super) struct Link {
    id: String,
    name: String,
}

/// What clients write.
#[derive(Clone, Debug, Default)]
pub(super) struct Given {
    policies: Vec<Link>,
    services: Vec<ServiceIdentity>,
    nodes: Vec<NodeIdentity>,
    templates: Vec<TemplatedPolicy>,
}

const fn never(_: &str, _: &Value) -> bool {
    false
}

from_object!(Link { "id" => id, "name" => name } never);
from_object!(ServiceIdentity {
    "servicename" => service_name,
    "datacenters" => datacenters,
} never);
from_object!(NodeIdentity { "nodename" => node_name, "datacenter" => datacenter } never);

/// Adds something that is not there yet.
pub(super) fn add<T: PartialEq>(all: &mut Vec<T>, new: T) {
    if !all.contains(&new) {
        all.push(new);
    }
}

/// The IDs of what links name.
pub(super) fn resolve(
    what: &str,
    links: Vec<Link>,
    exists: impl Fn(&str) -> bool,
    by_name: impl Fn(&str) -> Option<String>,
) -> Result<Vec<String>, Managed> {
    let mut ids: Vec<String> = Vec::new();
    for Link { id, name } in links {
        let (kind, value, found) = match id.is_empty() {
            true => ("name", &name, by_name(&name)),
            false => ("ID", &id, exists(&id).then(|| id.clone())),
        };
        let missing = || Managed::failed(format!("No such ACL {what} with {kind} {value:?}"));
        let id = found.ok_or_else(missing)?;
        add(&mut ids, id);
    }
    Ok(ids)
}

impl Given {
    /// Takes a field. Returns whether it belongs here.
    pub(super) fn take(&mut self, name: &str, field: Field<'_>) -> Result<bool, BodyError> {
        match name {
            "policies" => field.read_into(&mut self.policies),
            "serviceidentities" => field.read_into(&mut self.services),
            "nodeidentities" => field.read_into(&mut self.nodes),
            "templatedpolicies" => field.read_into(&mut self.templates),
            _ => Ok(reader::is_empty(&field.value)),
        }
    }

    /// Checks everything. `what`: a token or a role.
    pub(super) fn resolve(mut self, cx: &PlanContext<'_>, what: &str) -> Result<Grants, Managed> {
        let has = |id: &str| cx.acls.policy_name(id).is_some();
        let by_name = |name: &str| policy::by_name(cx, name);
        let policies = resolve("policy", self.policies, has, by_name)?;
        let rule = |name| names::rule(name, MAX_IDENTITY_BYTES);
        for s in &self.services {
            let name = &s.service_name;
            if name.is_empty() {
                let what =
                    format!("Service identity is missing the service name field on this {what}");
                return Err(Managed::failed(what));
            }
            if !is_identity(name) {
                let what = format!("Service identity {name:?} has an invalid name. {}", rule(name));
                return Err(Managed::failed(what));
            }
        }
        for n in &self.nodes {
            let missing = match (n.node_name.as_str(), n.datacenter.as_str()) {
                ("", _) => "node name",
                (_, "") => "datacenter",
                (name, _) if !is_identity(name) => {
                    return Err(Managed::failed(format!(
                        "Node identity has an invalid name. {}",
                        rule(name)
                    )));
                }
                _ => continue,
            };
            let what = format!("Node identity is missing the {missing} field on this {what}");
            return Err(Managed::failed(what));
        }
        for template in &self.templates {
            template.rules().map_err(|e| Managed::wrong(format!("Invalid {what}: {e}")))?;
        }
        self.templates.dedup();
        self.services.sort_by(|a, b| a.service_name.cmp(&b.service_name));
        self.nodes
            .sort_by(|a, b| (&a.node_name, &a.datacenter).cmp(&(&b.node_name, &b.datacenter)));
        Ok(Grants {
            policies,
            services: self.services,
            nodes: self.nodes,
            templates: self.templates,
        })
    }
}

/// Adds the fields that have a value to JSON.
pub(super) fn show(cx: &PlanContext<'_>, grants: &Grants, json: &mut Value) {
    add_links(json, "Policies", &grants.policies, |id| cx.acls.policy_name(id));
    if !grants.services.is_empty() {
        json["ServiceIdentities"] = json!(grants.services);
    }
    if !grants.nodes.is_empty() {
        json["NodeIdentities"] = json!(grants.nodes);
    }
    if !grants.templates.is_empty() {
        json["TemplatedPolicies"] = json!(grants.templates);
    }
}

/// Adds links to what still exists.
pub(super) fn add_links(
    json: &mut Value,
    field: &str,
    ids: &[String],
    name: impl Fn(&String) -> Option<String>,
) {
    let link = |id: &String| Some(json!({ "ID": id, "Name": name(id)? }));
    let all: Vec<Value> = ids.iter().filter_map(link).collect();
    if !all.is_empty() {
        json[field] = all.into();
    }
}
