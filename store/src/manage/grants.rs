//! What tokens and roles have in common: links to policies, and identities.

use serde_json::{Value, json};

use super::{
    names, policy,
    request::{Managed, PlanContext, add_unless_empty},
};
use crate::{
    access::{
        records::{Grants, NodeIdentity, ServiceIdentity},
        templates::{MAX_IDENTITY_BYTES, TemplatedPolicy, is_identity},
    },
    text::reader::{self, BodyError, Field, from_object},
};

/// A reference to a policy or role in a request, by ID or by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Link {
    id: String,
    name: String,
}

/// The grants of a token or role as a client has sent them, before they are validated.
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

/// Appends `new` unless the list contains it.
pub(super) fn add<T: PartialEq>(all: &mut Vec<T>, new: T) {
    if !all.contains(&new) {
        all.push(new);
    }
}

/// Resolves references to policies or roles, given by ID or by name, to their IDs. `what` is
/// `policy` or `role`, for the error if one does not exist.
pub(super) fn resolve(
    what: &str,
    links: Vec<Link>,
    exists: impl Fn(&str) -> bool,
    by_name: impl Fn(&str) -> Option<String>,
) -> Result<Vec<String>, Managed> {
    let mut ids: Vec<String> = Vec::new();
    for Link { id, name } in links {
        let missing = |kind: &str, value: &str| {
            Managed::failed(format!("No such ACL {what} with {kind} {value:?}"))
        };
        let found = if id.is_empty() {
            by_name(&name).ok_or_else(|| missing("name", &name))?
        } else if exists(&id) {
            id
        } else {
            return Err(missing("ID", &id));
        };
        add(&mut ids, found);
    }
    Ok(ids)
}

impl Given {
    /// Reads a field of the request body. Returns `false` if the field is unknown and not empty.
    pub(super) fn take(&mut self, name: &str, field: Field<'_>) -> Result<bool, BodyError> {
        match name {
            "policies" => field.read_into(&mut self.policies),
            "serviceidentities" => field.read_into(&mut self.services),
            "nodeidentities" => field.read_into(&mut self.nodes),
            "templatedpolicies" => field.read_into(&mut self.templates),
            _ => Ok(reader::is_empty(&field.value)),
        }
    }

    /// Validates the grants and resolves policy names to IDs. `what` is `token` or `role`, for
    /// error messages.
    pub(super) fn resolve(self, cx: &PlanContext<'_>, what: &str) -> Result<Grants, Managed> {
        let has = |id: &str| cx.acls.policy_name(id).is_some();
        let by_name = |name: &str| policy::by_name(cx, name);
        let policies = resolve("policy", self.policies, has, by_name)?;
        let rule = |name: &str| names::rule(name, MAX_IDENTITY_BYTES);
        let missing = |kind: &str, field: &str| {
            format!("{kind} identity is missing the {field} field on this {what}")
        };
        let of_services = self.services.iter().filter_map(|s| match s.service_name.as_str() {
            "" => Some(missing("Service", "service name")),
            name if is_identity(name) => None,
            name => Some(format!("Service identity {name:?} has an invalid name. {}", rule(name))),
        });
        let of_nodes = self.nodes.iter().filter_map(|n| match n.node_name.as_str() {
            "" => Some(missing("Node", "node name")),
            _ if n.datacenter.is_empty() => Some(missing("Node", "datacenter")),
            name if is_identity(name) => None,
            name => Some(format!("Node identity has an invalid name. {}", rule(name))),
        });
        if let Some(problem) = of_services.chain(of_nodes).next() {
            return Err(Managed::failed(problem));
        }
        for template in &self.templates {
            template.rules().map_err(|e| Managed::wrong(format!("Invalid {what}: {e}")))?;
        }
        let Self { mut services, mut nodes, mut templates, .. } = self;
        templates.dedup();
        services.sort_by(|a, b| a.service_name.cmp(&b.service_name));
        nodes.sort_by(|a, b| (&a.node_name, &a.datacenter).cmp(&(&b.node_name, &b.datacenter)));
        services.dedup();
        nodes.dedup();
        Ok(Grants { policies, services, nodes, templates })
    }
}

/// Adds the non-empty lists of grants to the JSON of a token or role.
pub(super) fn show(cx: &PlanContext<'_>, grants: &Grants, json: &mut Value) {
    add_unless_empty(json, "Policies", links(&grants.policies, |id| cx.acls.policy_name(id)));
    add_unless_empty(json, "ServiceIdentities", &grants.services);
    add_unless_empty(json, "NodeIdentities", &grants.nodes);
    add_unless_empty(json, "TemplatedPolicies", &grants.templates);
}

/// The ID and name of each linked policy or role, in JSON. Deleted ones are left out.
pub(super) fn links(ids: &[String], name: impl Fn(&String) -> Option<String>) -> Vec<Value> {
    ids.iter().filter_map(|id| Some(json!({ "ID": id, "Name": name(id)? }))).collect()
}
