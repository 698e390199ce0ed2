//! Operations on nodes, services and checks in a transaction.
//!
//! The catalog has no transactions: each record is spread on its own. So [`plan`] checks all
//! operations before anything is written. Other agents can see the first changes before the last
//! ones, and a change that another agent makes at the same moment is not noticed.

use std::fmt;

use quorate_agent::handle::AgentHandle;
use quorate_catalog::view::View;
use quorate_core::catalog::{Body, RecordKey};
use serde_json::{Map, Value, json};

use super::error::{ErrorJson, InvalidOp};
use crate::{
    body::{BodyError, each, registered},
    call::Call,
    error::ApiError,
    handlers::{
        definition::{Registration, registration},
        health::CheckJson,
        nodes::NodeJson,
        register,
        service::ServiceJson,
    },
    ownership::registered_by_name,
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
    /// Whether the caller may read what was found.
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

    /// Its fields as the client sees them.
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
        // Go's clients compare what they get with what they have sent.
        for tags in ["Tags", "ServiceTags"] {
            if value.get(tags).and_then(Value::as_array).is_some_and(Vec::is_empty) {
                value[tags] = Value::Null;
            }
        }
        Some(json!({ name: value }))
    }
}

/// An operation as the client wrote it.
#[derive(Debug)]
pub(super) struct CatalogOp {
    verb: String,
    target: CatalogItem,
    /// The index that the client expects.
    index: u64,
    registration: Registration,
}

impl CatalogOp {
    /// Reads the fields of an operation.
    ///
    /// # Errors
    /// The outer one if a field is wrong, the inner one if something is missing.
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
        let (mut verb, mut node, mut fields) = (String::new(), String::new(), Map::new());
        registered("transaction", object, |name, field| {
            match (name, kind) {
                ("verb", _) => verb = field.text()?.unwrap_or_default(),
                ("node", Kind::Service) => node = field.text()?.unwrap_or_default(),
                ("node", Kind::Node) | ("service", Kind::Service) | ("check", Kind::Check) => {
                    fields = field.object()?;
                }
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        let (mut index, mut body) = (0, Map::new());
        each(fields, |name, field| {
            let key = match (name, kind) {
                ("modifyindex", _) => {
                    index = field.unsigned()?.unwrap_or(0);
                    return Ok(true);
                }
                ("createindex", _) => return Ok(true),
                ("node", Kind::Check) => {
                    node = field.text()?.unwrap_or_default();
                    return Ok(true);
                }
                ("meta", Kind::Node) => "NodeMeta",
                _ => field.name,
            };
            body.insert(key.to_owned(), field.value);
            Ok(true)
        })?;
        // From here on, it is a request to `catalog/register`.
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
        if target.node.is_empty() {
            return Ok(Err(InvalidOp::MissingNode));
        }
        if target.id.is_empty() && kind != Kind::Node {
            return Ok(Err(InvalidOp::MissingId { kind: name.to_ascii_lowercase() }));
        }
        Ok(Ok(Self { verb, target, index, registration }))
    }

    /// Checks the operation. `written` says what those before it in the transaction change.
    fn step(
        self,
        (handle, call): (&AgentHandle, &Call<'_>),
        view: &View,
        written: &PendingWrites,
    ) -> Result<Step, ApiError> {
        let Self { verb, target, index, registration: mut r } = self;
        let now = written.find(&target);
        let current = target.find(view).filter(|_| now.is_none());
        let exists = current.is_some() || now == Some(true);
        let modified =
            current.and_then(|c| c.as_object()?.values().next()?["ModifyIndex"].as_u64());
        let is_current = if exists { modified == Some(index) } else { index == 0 };
        let conflict = |what: String| Err(ApiError::Body(what));
        // First, so that nobody else learns from another error what there is.
        match &*verb {
            "set" | "cas" => register::permit_write(call, view, &r)?,
            "delete" | "delete-cas" => {
                match target.kind {
                    Kind::Node => {}
                    Kind::Service => r.service_id.clone_from(&target.id),
                    Kind::Check => r.check_id.clone_from(&target.id),
                }
                register::permit_removal(call, view, &r)?;
            }
            _ => {}
        }
        match &*verb {
            // What the caller may not read is left out later.
            "get" if exists || !call.sees_node(&target.node) => Ok(Step::Get(target)),
            "get" => conflict(format!("{target} doesn't exist")),
            "cas" if !is_current => conflict(format!("failed to set {target}, index is stale")),
            "delete-cas" if !(exists && is_current) => {
                conflict(format!("failed to delete {target}, index is stale"))
            }
            "set" | "cas" => {
                let exists = |id: &str| {
                    let kind = if id.is_empty() { Kind::Node } else { Kind::Service };
                    written.exists(
                        &CatalogItem { kind, node: target.node.clone(), id: id.into() },
                        view,
                    )
                };
                if r.skip_node && !exists("") {
                    return conflict("Missing node registration".into());
                }
                register::check_datacenter(handle, &r)?;
                let known = registered_by_name(view, &target.node);
                let records = match known.filter(|m| m.external.is_none()) {
                    Some(m) => register::records_for_agent(view, m, r, exists)?,
                    None => register::records(r, exists)?,
                };
                Ok(Step::Write(target, records))
            }
            "delete" | "delete-cas" => {
                register::check_removal(view, &r)?;
                Ok(Step::Remove(target, Box::new(r)))
            }
            _ => conflict(format!("unknown {:?} verb {verb:?}", target.kind)),
        }
    }
}

/// What a transaction has written or removed so far. `true`: written.
#[derive(Debug, Default)]
struct PendingWrites(Vec<(CatalogItem, bool)>);

impl PendingWrites {
    /// Whether the transaction has written or removed this. `None`: neither.
    fn find(&self, target: &CatalogItem) -> Option<bool> {
        self.0.iter().rev().find_map(|(other, is_written)| {
            let is_on_node = other.node.eq_ignore_ascii_case(&target.node);
            let is_same = other.kind == target.kind && other.id == target.id;
            // Everything on a node disappears with it.
            let is_gone = other.kind == Kind::Node && !is_written;
            (is_on_node && (is_same || is_gone)).then_some(*is_written)
        })
    }

    fn exists(&self, target: &CatalogItem, view: &View) -> bool {
        self.find(target).unwrap_or_else(|| target.find(view).is_some())
    }
}

/// An operation that was checked.
#[derive(Debug)]
pub(super) enum Step {
    Get(CatalogItem),
    Write(CatalogItem, Vec<(RecordKey, Body)>),
    Remove(CatalogItem, Box<Registration>),
}

/// Checks all operations. Adds those that fail to `errors`.
pub(super) fn plan(
    handle: &AgentHandle,
    call: &Call<'_>,
    ops: Vec<(u32, CatalogOp)>,
    errors: &mut Vec<ErrorJson>,
) -> Vec<(u32, Step)> {
    let (view, mut written, mut steps) = (handle.view(), PendingWrites::default(), Vec::new());
    for (op_index, op) in ops {
        match op.step((handle, call), &view, &written) {
            Ok(step) => {
                match &step {
                    Step::Get(_) => {}
                    Step::Write(target, _) => written.0.push((target.clone(), true)),
                    Step::Remove(target, _) => written.0.push((target.clone(), false)),
                }
                steps.push((op_index, step));
            }
            Err(e) => errors.push(ErrorJson { op_index, what: e.to_string() }),
        }
    }
    steps
}

impl Step {
    /// Carries out the operation. Returns its result, if it has one.
    ///
    /// # Errors
    /// The catalog is full, or the agent is leaving. Earlier changes remain.
    pub(super) async fn run(
        self,
        handle: &AgentHandle,
        call: &Call<'_>,
    ) -> Result<Option<Value>, ApiError> {
        let target = match self {
            Self::Get(target) => target,
            Self::Write(target, records) => {
                register::write(handle, records).await?;
                target
            }
            Self::Remove(_, r) => {
                register::remove(handle, &r).await?;
                return Ok(None);
            }
        };
        // What the caller may not read is left out.
        Ok(target.find(&handle.view()).filter(|found| target.is_seen(found, call)))
    }
}
