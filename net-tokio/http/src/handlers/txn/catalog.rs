//! Operations on nodes, services and checks in a transaction.
//!
//! [`plan`] carries them out on a private copy of the catalog, and collects what they write.

use std::fmt;

use quorate_agent::{external::Draft, handle::AgentHandle};
use quorate_catalog::view::{View, shared::anticipate};
use quorate_core::Name;
use serde_json::{Map, Value, json};

use super::error::InvalidOp;
use crate::{
    body::{BodyError, each, registered},
    call::Call,
    error::ApiError,
    handlers::{
        definition::{Registration, registration},
        health::CheckJson,
        leave::deregister_failed,
        nodes::NodeJson,
        register,
        service::ServiceJson,
    },
    ownership::registered_by_name,
    responses::ErrorJson,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Node,
    Service,
    Check,
}

/// A node, or a service or check on it.
#[derive(Clone, Debug)]
pub(super) struct CatalogItem {
    kind: Kind,
    node: String,
    /// The ID of the service or check.
    id: String,
}

impl fmt::Display for CatalogItem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, node, id } = self;
        match kind {
            Kind::Node => write!(f, "node {node:?}"),
            Kind::Service => write!(f, "service {id:?} on node {node:?}"),
            Kind::Check => write!(f, "check {id:?} on node {node:?}"),
        }
    }
}

impl CatalogItem {
    /// Whether the caller may read `found`, the JSON of this node, service or check.
    fn is_seen(&self, found: &Value, call: &Call<'_>) -> bool {
        let name = match self.kind {
            Kind::Node => None,
            Kind::Service => found.pointer("/Service/Service"),
            Kind::Check => found.pointer("/Check/ServiceName"),
        };
        match name.and_then(Value::as_str).unwrap_or_default() {
            "" => call.sees_node(&self.node),
            service => call.sees_service(service),
        }
    }

    /// Looks the item up, and returns it as the JSON of a transaction result.
    fn find(&self, view: &View) -> Option<Value> {
        let m = registered_by_name(view, &self.node)?;
        let of_node = || view.services.of_node(m.record.id);
        let (name, value) = match self.kind {
            Kind::Node => ("Node", serde_json::to_value(NodeJson::new(view, m))),
            Kind::Service => {
                let instance = of_node()?.instance(&self.id)?;
                ("Service", serde_json::to_value(ServiceJson::new(instance)))
            }
            Kind::Check => {
                let all = of_node()?;
                let check = all.checks.get(&self.id)?;
                let service = all.instance(check.service_id()).map(|i| &**i);
                ("Check", serde_json::to_value(CheckJson::new(m, check, service)))
            }
        };
        let mut value = value.ok()?;
        // Empty tags become null, because Go clients compare the result with the nil they have
        // sent.
        for tags in ["Tags", "ServiceTags"] {
            if value.get(tags).and_then(Value::as_array).is_some_and(Vec::is_empty) {
                value[tags] = Value::Null;
            }
        }
        Some(json!({ name: value }))
    }
}

/// An operation as the client wrote it.
#[derive(Clone, Debug)]
pub(super) struct CatalogOp {
    verb: String,
    target: CatalogItem,
    /// The `ModifyIndex` that `cas` and `delete-cas` expect.
    index: u64,
    registration: Registration,
}

impl CatalogOp {
    /// Reads the fields of an operation.
    ///
    /// # Errors
    /// The outer result fails if a field is invalid. The inner result fails if the node name or the
    /// ID is missing.
    pub(super) fn new(
        name: &str,
        object: Map<String, Value>,
    ) -> Result<Result<Self, InvalidOp>, BodyError> {
        let kind = match &*name.to_ascii_lowercase() {
            "node" => Kind::Node,
            "service" => Kind::Service,
            "check" => Kind::Check,
            _ => {
                return Err(
                    format!("unknown field {name:?}; use KV, Node, Service or Check").into()
                );
            }
        };
        let mut verb = String::new();
        let mut node = String::new();
        let mut fields = Map::new();
        registered("transaction", object, |name, field| match (name, kind) {
            ("verb", _) => field.read_into(&mut verb),
            ("node", Kind::Service) => field.read_into(&mut node),
            ("node", Kind::Node) | ("service", Kind::Service) | ("check", Kind::Check) => {
                field.read_into(&mut fields)
            }
            _ => Ok(false),
        })?;
        let mut index = 0;
        let mut body = Map::new();
        each(fields, |name, field| {
            let key = match (name, kind) {
                ("modifyindex", _) => return field.read_into(&mut index),
                ("createindex", _) => return Ok(true),
                ("node", Kind::Check) => return field.read_into(&mut node),
                ("meta", Kind::Node) => "NodeMeta",
                _ => field.name,
            };
            body.insert(key.to_owned(), field.value);
            Ok(true)
        })?;
        // Convert the operation to a body for `catalog/register`, to reuse that parser.
        let body = match kind {
            Kind::Node => Value::Object(body),
            Kind::Service => json!({ "Node": node, "SkipNodeUpdate": true, "Service": body }),
            Kind::Check => json!({ "Node": node, "SkipNodeUpdate": true, "Check": body }),
        };
        let registration = registration(body.to_string().as_bytes()).map_err(|e| e.to_string())?;
        let id = match kind {
            Kind::Node => None,
            Kind::Service => registration.service.clone().and_then(|s| s.id.or(s.name)),
            Kind::Check => registration.checks.first().map(|(id, _)| id.clone()),
        };
        let target =
            CatalogItem { kind, node: registration.node.name.clone(), id: id.unwrap_or_default() };
        let is_by_id = kind == Kind::Node && verb == "get" && !registration.node.id.is_empty();
        if target.node.is_empty() && !is_by_id {
            return Ok(Err(InvalidOp::MissingNode));
        }
        if target.id.is_empty() && kind != Kind::Node {
            return Ok(Err(InvalidOp::MissingId { kind: name.to_ascii_lowercase() }));
        }
        Ok(Ok(Self { verb, target, index, registration }))
    }

    /// For a `get` that gives a node ID, looks up the node's name. As in Consul, the ID takes
    /// precedence.
    fn resolve(&self, view: &View) -> Self {
        let mut op = self.clone();
        if let Ok(id) = self.registration.node.id.parse()
            && !self.is_write()
        {
            let holder = view.hosts.with_given_id(id).next().or_else(|| view.member(id));
            op.target.node = holder.map_or(id.to_string(), |m| m.record.name.to_string());
        }
        op
    }

    /// Whether the operation changes the catalog.
    pub(super) fn is_write(&self) -> bool {
        self.verb != "get"
    }

    /// Turns a check-and-set into a plain write.
    pub(super) fn unconditional(self) -> Self {
        let verb = match &*self.verb {
            "cas" => "set",
            "delete-cas" => "delete",
            other => other,
        };
        Self { verb: verb.to_owned(), ..self }
    }

    /// Applies the operation to `view`, a private copy of the catalog, and adds its writes to
    /// `draft`. Returns whether the reply lists a result for it, which deletions lack.
    fn run(
        &self,
        handle: &AgentHandle,
        call: &Call<'_>,
        view: &mut View,
        draft: &mut Draft,
        failed: &mut Vec<Name>,
    ) -> Result<bool, ApiError> {
        let Self { verb, target, index, .. } = self;
        let mut r = Registration { is_address_optional: true, ..self.registration.clone() };
        match target.kind {
            Kind::Node => {}
            Kind::Service => r.service_id.clone_from(&target.id),
            Kind::Check => r.check_id.clone_from(&target.id),
        }
        register::note_reads(view, &r, draft);
        // A check-and-set must go through the leader, which alone can order concurrent writes of
        // two agents.
        draft.needs_order |= verb.ends_with("cas");
        let current = target.find(view);
        let exists = current.is_some();
        let modified =
            current.and_then(|c| c.as_object()?.values().next()?["ModifyIndex"].as_u64());
        let is_current = if exists { modified == Some(*index) } else { *index == 0 };
        let conflict = |what: String| Err(ApiError::Body(what));
        // Check ACLs first, so that other errors do not reveal what exists.
        match &**verb {
            "set" | "cas" => register::permit_write(call, view, &r)?,
            "delete" | "delete-cas" => register::permit_removal(call, view, &r)?,
            _ => {}
        }
        let writes = match &**verb {
            // A `get` on a node that the caller may not read succeeds even if the item is missing,
            // so that no error reveals what exists. `plan` filters the results by ACLs.
            "get" if exists || !call.sees_node(&target.node) => Vec::new(),
            "get" => return conflict(format!("{target} doesn't exist")),
            "cas" if !is_current => {
                return conflict(format!("failed to set {target}, index is stale"));
            }
            "delete-cas" if !(exists && is_current) => {
                return conflict(format!("failed to delete {target}, index is stale"));
            }
            "set" | "cas" if r.skip_node && registered_by_name(view, &target.node).is_none() => {
                return conflict("Missing node registration".into());
            }
            "set" | "cas" => {
                register::check_datacenter(handle, &r)?;
                register::additions(call, view, r, draft)?
            }
            "delete" | "delete-cas" => {
                let (writes, agent) = register::deletions(call, view, &r)?;
                if let Some(agent) = agent.map(|m| m.record.clone()) {
                    view.set_member(agent.id, None);
                    failed.push(agent.name.clone());
                }
                writes
            }
            _ => return conflict(format!("unknown {:?} verb {verb:?}", target.kind)),
        };
        anticipate(view, &writes);
        draft.writes.extend(writes);
        Ok(!verb.starts_with("delete"))
    }
}

/// The results, errors and side effects of a transaction's catalog operations.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) errors: Vec<ErrorJson>,
    results: Vec<(u32, CatalogItem, Value)>,
    /// The failed agents whose nodes the transaction deletes. They are force-left after the commit.
    failed: Vec<Name>,
}

/// Runs all operations on a copy of the view. Returns the writes to commit, and the results.
pub(super) fn plan(
    handle: &AgentHandle,
    call: &Call<'_>,
    view: &View,
    ops: &[(u32, CatalogOp)],
) -> (Draft, Plan) {
    let mut view = view.clone();
    let mut draft = Draft::default();
    let mut plan = Plan::default();
    for &(op_index, ref op) in ops {
        let op = op.resolve(&view);
        match op.run(handle, call, &mut view, &mut draft, &mut plan.failed) {
            Ok(false) => {}
            Ok(true) => {
                // What the caller may not read is left out.
                let found = op.target.find(&view).filter(|it| op.target.is_seen(it, call));
                plan.results.extend(found.map(|found| (op_index, op.target.clone(), found)));
            }
            Err(e) => plan.errors.push(ErrorJson { op_index, what: e.to_string() }),
        }
    }
    (Draft { is_refused: !plan.errors.is_empty(), ..draft }, plan)
}

impl Plan {
    /// Completes a committed transaction, and returns its results. A result whose content still
    /// matches the catalog gets the catalog's indexes, so that the client can use them in a `cas`.
    pub(super) async fn finish(
        self,
        handle: &AgentHandle,
        call: &Call<'_>,
    ) -> Result<Vec<(u32, Value)>, ApiError> {
        for name in self.failed {
            deregister_failed(handle, call, name).await?;
        }
        let content = |found: &Value| {
            let mut fields = found.as_object()?.values().next()?.as_object()?.clone();
            fields.retain(|name, _| !matches!(&**name, "CreateIndex" | "ModifyIndex"));
            Some(fields)
        };
        let view = handle.view();
        let results = self.results.into_iter().map(|(op_index, target, planned)| {
            let current = target.find(&view).filter(|now| content(now) == content(&planned));
            (op_index, current.unwrap_or(planned))
        });
        Ok(results.collect())
    }
}
