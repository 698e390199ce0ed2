//! `/v1/txn`: several operations on keys, nodes, services and checks, all of them or none.
//!
//! The module `catalog` plans the operations on nodes, services and checks. Their writes and the KV
//! operations are committed as one entry of the Raft log.

mod catalog;
mod error;

use std::sync::atomic::AtomicBool;

use hyper::{HeaderMap, StatusCode, body::Bytes};
use quorate_agent::{
    external::{self, KeyResults},
    handle::AgentHandle,
    servers::ReadOptions,
};
use quorate_catalog::view::View;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use store::{
    access::Caller,
    state::{Answer, Entry, Found, Key, Op, Query, Refused, Verb},
    text::reader,
};

use crate::{
    body::{BodyError, Field, registered},
    budget::Budget,
    call::Call,
    error::ApiError,
    handlers::kv::{EntryJson, decode, expire, holder, read_within_max_stale, reading},
    permit::{Permission, Permit},
    reply::{Layout, ReadMeta, Reply},
    responses::ErrorJson,
    state::ServerState,
};
use catalog::{CatalogOp, Plan};
use error::InvalidOp;

/// Maximum number of operations in a transaction.
const MAX_OPS: usize = 128;
/// Maximum number of attempts at a transaction. A `get-or-empty` runs as either `get` or
/// `check-not-exists`, and the transaction is retried with the other if that fails. Concurrent
/// writes can cause this repeatedly.
const MAX_ATTEMPTS: usize = 16;

/// The operations that change a key.
const WRITE_VERBS: [&str; 8] =
    ["set", "cas", "lock", "unlock", "delete", "delete-tree", "delete-cas", "expire"];

/// An operation on a key.
#[derive(Clone, Debug)]
struct KeyOp {
    op: Op,
    /// The ID of the session as the client wrote it.
    session: String,
    /// Whether the verb is `get-or-empty`. The Raft log has no such operation, and older servers
    /// would not know a new one. It therefore runs as `Get` or `CheckNotExists`, and the
    /// transaction is retried with the other if the guess was wrong.
    is_optional: bool,
}

impl KeyOp {
    /// Reads the fields of an operation.
    ///
    /// # Errors
    /// The outer result fails if a field has the wrong type. The inner result fails if the fields
    /// make no valid operation.
    fn new(object: Map<String, Value>) -> Result<Result<Self, InvalidOp>, BodyError> {
        let mut verb = String::new();
        let mut key = String::new();
        let mut session = String::new();
        let mut value = Bytes::new();
        let mut flags = 0;
        let mut index = 0;
        let mut ttl = None;
        registered("key", object, |name, field| {
            match name {
                "verb" => verb = field.text()?.unwrap_or_default(),
                "key" => key = field.text()?.unwrap_or_default(),
                "value" => {
                    let text = field.text()?.unwrap_or_default();
                    value = decode(&text).map_err(|e| format!("Value: {e}"))?.into();
                }
                "flags" => flags = field.unsigned()?.unwrap_or(0),
                "index" => index = field.unsigned()?.unwrap_or(0),
                "ttl" => ttl = field.text()?,
                "session" => session = field.text()?.unwrap_or_default(),
                _ => return Ok(false),
            }
            Ok(true)
        })?;
        if key.is_empty() && !matches!(&*verb, "get-tree" | "delete-tree") {
            return Ok(Err(InvalidOp::MissingKey));
        }
        if ttl.is_some() && verb != "expire" {
            return Ok(Err(InvalidOp::UnexpectedTtl { verb }));
        }
        let is_optional = verb == "get-or-empty";
        let verb = match &*verb {
            "set" => Verb::Set(value, flags),
            "cas" => Verb::Cas(value, flags, index),
            "lock" => Verb::Lock(value, flags, holder(&session)),
            "unlock" => Verb::Unlock(value, flags, holder(&session)),
            "get" | "get-or-empty" => Verb::Get,
            "get-tree" => Verb::GetTree,
            "check-index" => Verb::CheckIndex(index),
            "check-session" => Verb::CheckSession(holder(&session)),
            "check-lock-index" => Verb::CheckLock(index),
            "check-not-exists" => Verb::CheckNotExists,
            "delete" => Verb::Delete,
            "delete-tree" => Verb::DeleteTree,
            "delete-cas" => Verb::DeleteCas(index),
            "expire" => match expire(&ttl.unwrap_or_default()) {
                Ok(verb) => verb,
                Err(why) => return Ok(Err(InvalidOp::Ttl(why))),
            },
            _ => return Ok(Err(InvalidOp::UnknownVerb { verb })),
        };
        Ok(Ok(Self { op: Op { key: Key::from(key), verb }, session, is_optional }))
    }

    /// A `get-or-empty` runs as either `Get` or `CheckNotExists`. If this is such an operation and
    /// `why` shows that the wrong one was used, switches to the other for a retry, and returns
    /// `true`.
    fn adapt(&mut self, why: &Refused) -> bool {
        let verb = match why {
            Refused::Missing => Verb::CheckNotExists,
            Refused::Exists => Verb::Get,
            _ => return false,
        };
        if self.is_optional {
            self.op.verb = verb;
        }
        self.is_optional
    }

    /// Why the operation has failed, in Consul's words.
    fn what(&self, why: &Refused) -> String {
        let key = &self.op.key;
        match (&self.op.verb, why) {
            (Verb::CheckIndex(_), Refused::Missing) => {
                format!("failed to check index, key {key:?} doesn't exist")
            }
            (Verb::CheckSession(_), Refused::Missing) => {
                format!("failed to check session, key {key:?} doesn't exist")
            }
            (_, Refused::Missing) => format!("key {key:?} doesn't exist"),
            (Verb::Lock(..) | Verb::Unlock(..) | Verb::CheckSession(_), _)
                if self.session.is_empty() =>
            {
                "missing session".into()
            }
            (_, Refused::Exists) => format!("key {key:?} exists"),
            (Verb::CheckIndex(given), Refused::Stale(current)) => {
                format!(
                    "failed index check for key {key:?}, current modify index {current} != {given}"
                )
            }
            (Verb::DeleteCas(_), Refused::Stale(_)) => {
                format!("failed to delete key {key:?}, index is stale")
            }
            (_, Refused::Stale(_)) => format!("failed to set key {key:?}, index is stale"),
            (_, Refused::Held) => format!("failed to lock key {key:?}, lock is already held"),
            (_, Refused::Delayed) => {
                format!(
                    "failed to lock key {key:?} due to lock delay: its last holder has just lost it"
                )
            }
            (Verb::CheckSession(_), Refused::NotHeld(holder)) => {
                let holder = holder.map(|id| id.to_string()).unwrap_or_default();
                let given = &self.session;
                format!(
                    "failed session check for key {key:?}, current session {holder:?} != {given:?}"
                )
            }
            (_, Refused::NotHeld(_)) => {
                format!(
                    "failed to unlock key {key:?}, lock isn't held, or is held by another session"
                )
            }
            (_, Refused::LockLost(current)) => {
                format!("failed lock check for key {key:?}, current lock index {current}")
            }
            (_, Refused::Denied(why)) => why.clone(),
            (_, Refused::NoSession(_)) => format!("invalid session {:?}", self.session),
        }
    }

    /// Converts what this KV operation has read or written to entries of the reply's `Results`.
    fn results(&self, found: &Found) -> Vec<Value> {
        let entries = match found {
            Found::Nothing if self.is_optional => {
                vec![EntryJson::new(&self.op.key, &Entry::default())]
            }
            Found::Nothing => Vec::new(),
            Found::Changed(key, e) => vec![EntryJson::new(key, e).without_value()],
            Found::Read(all) => all.iter().map(|(key, e)| EntryJson::new(key, e)).collect(),
        };
        entries.into_iter().map(|entry| json!({ "KV": entry })).collect()
    }
}

/// A parsed transaction. Each operation is paired with its index in the request.
#[derive(Debug, Default)]
struct Transaction {
    keys: Vec<(u32, KeyOp)>,
    catalog: Vec<(u32, CatalogOp)>,
    /// The errors of invalid or failed operations.
    errors: Vec<ErrorJson>,
    /// The results of the operations in `keys`, once the transaction has succeeded.
    found: Vec<Found>,
    /// The results of the operations in `catalog`, once the transaction has succeeded.
    results: Vec<(u32, Value)>,
    /// Whether any operation writes.
    is_write: bool,
    /// The metadata for the response headers. Set only if all KV operations were reads.
    meta: Option<ReadMeta>,
}

fn check_count(count: usize) -> Result<(), ApiError> {
    if count > MAX_OPS {
        let what = format!("Transaction contains too many operations ({count} > {MAX_OPS})");
        return Err(ApiError::TransactionTooLarge(what));
    }
    Ok(())
}

/// Parses the request body of `/v1/txn` into its operations.
fn transaction(body: &[u8]) -> Result<Transaction, ApiError> {
    let failed = |e: BodyError| ApiError::Body(format!("Failed to parse body: {e}"));
    // Count the elements without building them, so that refusing a long list costs little.
    check_count(serde_json::from_slice::<Vec<IgnoredAny>>(body).map_or(0, |list| list.len()))?;
    let value = reader::json(body).map_err(failed)?;
    let list = Field { name: "the body", value }.list().map_err(failed)?;
    // Each field of an element is an operation.
    let fields = list.iter().filter_map(Value::as_object).flat_map(Map::values);
    check_count(fields.filter(|value| !value.is_null()).count())?;
    let mut all = Transaction::default();
    for (value, place) in list.into_iter().zip(0..) {
        let object = Field { name: "an operation", value }.object().map_err(failed)?;
        // Skip null fields, which Go clients send for the kinds of operation that an entry does not
        // use.
        for (kind, value) in object.into_iter().filter(|(_, value)| !value.is_null()) {
            all.add(place, &kind, value).map_err(failed)?;
        }
    }
    Ok(all)
}

impl Transaction {
    fn add(&mut self, op_index: u32, kind: &str, value: Value) -> Result<(), BodyError> {
        let object = Field { name: kind, value }.object()?;
        let verb = object.iter().find(|(name, _)| name.eq_ignore_ascii_case("verb"));
        let verb = verb.and_then(|(_, verb)| verb.as_str()).unwrap_or_default();
        let added = if kind.eq_ignore_ascii_case("kv") {
            self.is_write |= WRITE_VERBS.contains(&verb);
            KeyOp::new(object)?.map(|op| self.keys.push((op_index, op)))
        } else {
            self.is_write |= verb != "get";
            CatalogOp::new(kind, object)?.map(|op| self.catalog.push((op_index, op)))
        };
        self.errors.extend(added.err().map(|e| ErrorJson { op_index, what: e.to_string() }));
        Ok(())
    }

    /// Makes one attempt to carry out all operations atomically.
    async fn attempt(
        &mut self,
        handle: &AgentHandle,
        call: &Call<'_>,
    ) -> Result<(Plan, KeyResults), ApiError> {
        let ops: Vec<Op> = self.keys.iter().map(|(_, key)| key.op.clone()).collect();
        let plan = |view: &View| catalog::plan(handle, call, view, &self.catalog);
        if self.errors.is_empty() && self.catalog.iter().any(|(_, op)| op.is_write()) {
            // Box this large future, so that the usual KV-only transactions do not pay for its
            // size.
            return Ok(Box::pin(external::write(handle, call.caller, &ops, plan)).await?);
        }
        let plan = if self.catalog.is_empty() { Plan::default() } else { plan(&handle.view()).1 };
        let is_valid = self.errors.is_empty() && plan.errors.is_empty();
        if !is_valid {
            return Ok((plan, Ok(Vec::new())));
        }
        let (results, meta) = run_all(handle, call, ops).await?;
        self.meta = meta;
        Ok((plan, results))
    }

    /// Carries out all operations or none, and keeps their results or errors.
    async fn run(&mut self, handle: &AgentHandle, call: &Call<'_>) -> Result<(), ApiError> {
        for left in (0..MAX_ATTEMPTS).rev() {
            let (mut plan, keys) = self.attempt(handle, call).await?;
            self.errors.append(&mut plan.errors);
            match keys {
                Ok(found) if self.errors.is_empty() => {
                    self.results = plan.finish(handle, call).await?;
                    self.found = found;
                    return Ok(());
                }
                Ok(_) => {}
                Err(refused) => self.note_refusals(refused, left > 0),
            }
            if !self.errors.is_empty() {
                return Ok(());
            }
        }
        Err(ApiError::Internal("the leader refuses the transaction without a reason".into()))
    }

    /// The approximate size of the keys and values that the transaction has read.
    fn read_bytes(&self) -> usize {
        let entries = self.found.iter().flat_map(|found| match found {
            Found::Read(all) => &all[..],
            Found::Nothing | Found::Changed(..) => &[],
        });
        entries.map(|(key, entry)| size_of::<Entry>() + key.len() + entry.value.len()).sum()
    }

    /// The reply with the results in the order of the request, or with the errors.
    fn into_reply(self, meta: ReadMeta, layout: Layout) -> Reply {
        let Self { keys, found, mut results, mut errors, is_write, .. } = self;
        for ((op_index, key), found) in keys.iter().zip(&found) {
            results.extend(key.results(found).into_iter().map(|it| (*op_index, it)));
        }
        results.sort_by_key(|(op_index, _)| *op_index);
        errors.sort_by_key(|e| e.op_index);
        let mut reply = json!({ "Results": null, "Errors": null });
        let status = if errors.is_empty() {
            reply["Results"] = results.into_iter().map(|(_, result)| result).collect();
            StatusCode::OK
        } else {
            reply["Errors"] = json!(errors);
            StatusCode::CONFLICT
        };
        if !is_write {
            reply["Index"] = 0.into();
            reply["LastContact"] = meta.last_contact_ns().into();
            reply["KnownLeader"] = meta.known_leader.into();
            reply["ConsistencyLevel"] = "".into();
        }
        let meta = (!is_write).then_some(meta);
        Reply { status, meta, ..Reply::json(&reply, layout) }
    }

    /// Records the errors of KV operations, except for a `get-or-empty` that a retry can fix.
    fn note_refusals(&mut self, refused: Vec<(u32, Refused)>, may_repeat: bool) {
        for (at, why) in refused {
            let Some((op_index, key)) = self.keys.get_mut(at as usize) else { continue };
            if !(may_repeat && key.adapt(&why)) {
                self.errors.push(ErrorJson { op_index: *op_index, what: key.what(&why) });
            }
        }
    }
}

/// Runs KV operations, and returns their results or errors. If all are reads, also returns the
/// metadata for the response headers.
async fn run_all(
    handle: &AgentHandle,
    call: &Call<'_>,
    ops: Vec<Op>,
) -> Result<(KeyResults, Option<ReadMeta>), ApiError> {
    if ops.is_empty() {
        return Ok((Ok(Vec::new()), None));
    }
    if !ops.iter().all(|op| op.verb.is_read()) {
        return Ok((external::write_keys(handle, call.caller, ops).await?, None));
    }
    let reading = ReadOptions { blocking: None, ..reading(call)? };
    let read = read_within_max_stale(handle, call, Query::Ops(ops), reading).await?;
    let meta = ReadMeta { index: 0, ..ReadMeta::of_server(&read, &handle.view()) };
    let results = match read.answer {
        Answer::Found(found) => Ok(found),
        Answer::Refused(why) => Err(why),
        _ => Ok(Vec::new()),
    };
    Ok((results, Some(meta)))
}

/// During a live migration, repeats the catalog writes of a transaction that has succeeded in
/// Consul. KV operations are skipped because Consul owns the keys, and check-and-set indexes
/// because they are Consul's.
pub(crate) async fn repeat_in_catalog(
    handle: &AgentHandle,
    caller: &Caller,
    body: &[u8],
) -> Result<(), ApiError> {
    let writes = transaction(body)?.catalog.into_iter().filter(|(_, op)| op.is_write());
    let catalog = Vec::from_iter(writes.map(|(place, op)| (place, op.unconditional())));
    if catalog.is_empty() {
        return Ok(());
    }
    let call = Call {
        path: "",
        param: "",
        query: &crate::query::Query::default(),
        body,
        raw_body: &Default::default(),
        upload: None,
        accepted: "",
        headers: &HeaderMap::new(),
        caller,
        permit: &Permit::check(Permission::HandlerChecks, handle, caller, "").await?,
        past: handle.history(),
        filter: None,
        central_config: None,
        has_hidden: &AtomicBool::new(false),
        budget: &Budget::single(),
    };
    let mut own = Transaction { catalog, is_write: true, ..Transaction::default() };
    own.run(handle, &call).await
}

/// `PUT /v1/txn`.
pub(crate) async fn run(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut transaction = transaction(call.body)?;
    transaction.run(server, call).await?;
    let meta = transaction.meta.unwrap_or_else(|| ReadMeta::new(0, &server.view()));
    let layout = call.layout();
    let bytes = transaction.read_bytes();
    server.readers.convert(bytes, move || transaction.into_reply(meta, layout)).await
}
