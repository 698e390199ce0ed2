//! `/v1/quorate/journal/undo`: takes back a write that is in the journal.

use std::sync::Arc;

use hyper::StatusCode;
use store::{
    access::{Access, Kind},
    journal::{KV, Selection, Status, UndoReport, UndoStep},
    manage::ops::{PreviewUndo, Refusal, UndoRecords},
    state::{Command, Key, Op, Outcome, Refused, Verb},
};

use super::journal::{Failure, ask, is_on, keys, parse_id};
use crate::{
    call::Call,
    compute::compute,
    error::ApiError,
    reply::{Content, Reply},
    state::ServerState,
};

/// Maximum number of steps in a report.
const MAX_REPORTED_STEPS: usize = 100;
/// Once the values in a report have this size, further steps are reported without values.
const MAX_REPORTED_BYTES: usize = 2 << 20;
/// Maximum number of keys in one transaction.
const BATCH_KEYS: usize = 512;
/// A transaction gets no further key once it has this size.
const BATCH_BYTES: usize = 256 << 10;

#[derive(Default)]
struct Batch {
    ops: Vec<Op>,
    keys: usize,
    bytes: usize,
}

/// All steps of an undo. They are read before the first one is written, because the undo's own
/// entries can displace its write from the journal.
#[derive(Default)]
struct Plan {
    report: UndoReport,
    reported_bytes: usize,
    batches: Vec<Batch>,
    has_records: bool,
}

impl Plan {
    /// Adds the write that restores a key. It fails if somebody changes the key meanwhile.
    fn restore_key(&mut self, step: &UndoStep) {
        let has_room = |batch: &mut Batch| batch.keys < BATCH_KEYS && batch.bytes < BATCH_BYTES;
        let mut batch = self.batches.pop_if(has_room).unwrap_or_default();
        let key = Key::from(step.name.as_str());
        batch.keys += 1;
        batch.bytes += key.len();
        let write = match &step.restored {
            Some(old) => {
                let value = old.bytes().unwrap_or_default();
                batch.bytes += value.len();
                Verb::Cas(value.into(), old.flags, step.modify_index)
            }
            None => Verb::DeleteCas(step.modify_index),
        };
        let expire = step.ttl_ms.map(|after_ms| Verb::Expire { after_ms, now_ms: 0 });
        let verbs = [write].into_iter().chain(expire);
        batch.ops.extend(verbs.map(|verb| Op { key: key.clone(), verb }));
        self.batches.push(batch);
    }

    fn report(&mut self, mut step: UndoStep) {
        let report = &mut self.report;
        let is_conflict = step.status == Status::Conflict;
        let place = if is_conflict { report.conflicts } else { report.total };
        report.total += 1;
        report.conflicts += usize::from(is_conflict);
        if place >= MAX_REPORTED_STEPS {
            return;
        }
        let is_full = self.reported_bytes >= MAX_REPORTED_BYTES;
        for version in step.current.iter_mut().chain(&mut step.restored) {
            if is_full {
                version.value = None;
            }
            self.reported_bytes += version.value.as_ref().map_or(0, String::len);
        }
        report.steps.insert(place, step);
        report.steps.truncate(MAX_REPORTED_STEPS);
    }
}

async fn plan(
    server: &ServerState,
    call: &Call<'_>,
    id: u64,
    is_dry: bool,
) -> Result<Plan, Failure> {
    let mut selection = Selection { id: Some(id), keys: keys(call)?, ..Selection::default() };
    let only_missing = is_on(call, "only-missing")?;
    let mut plan = Plan::default();
    loop {
        let preview = PreviewUndo { selection: selection.clone() };
        let (steps, next) = ask(server, call.caller, preview).await?;
        for mut step in steps {
            if step.kind != KV {
                plan.has_records = true;
            } else if only_missing && step.current.is_some() {
                step.status = Status::Kept;
            } else if !is_dry && matches!(step.status, Status::Ready | Status::Conflict) {
                // The leader checks this, too, but only after earlier batches were written.
                call.who().check(Kind::Key, &step.name, Access::Write).map_err(ApiError::Denied)?;
                plan.restore_key(&step);
            }
            plan.report(step);
        }
        if next.is_none() {
            return Ok(plan);
        }
        selection.after = next;
    }
}

async fn write_keys(
    server: &ServerState,
    call: &Call<'_>,
    batches: Vec<Batch>,
) -> Result<usize, Failure> {
    let mut done = 0;
    for Batch { ops, keys, .. } in batches {
        let stopped = |why: &str| format!("the undo has stopped after {done} keys: {why}");
        let refusal = match server.store().write(call.caller, Command::Keys(ops)).await {
            Ok((_, Outcome::Refused(why))) => match why.first() {
                Some((_, Refused::Denied(why))) => Refusal::Denied(stopped(why)),
                _ => Refusal::Conflict(stopped("a key was changed meanwhile; repeat the undo")),
            },
            Ok(_) => {
                done += keys;
                continue;
            }
            Err(e) if done == 0 => return Err(ApiError::Store(e).into()),
            Err(e) => Refusal::Failed(stopped(&e.to_string())),
        };
        return Err(refusal.into());
    }
    Ok(done)
}

async fn carry_out(server: &ServerState, call: &Call<'_>, id: u64) -> Result<UndoReport, Failure> {
    let force = is_on(call, "force")?;
    if is_on(call, "dry-run")? {
        return Ok(plan(server, call, id, true).await?.report);
    }
    let _turn = server.undoing.lock().await;
    let Plan { mut report, batches, has_records, .. } = plan(server, call, id, false).await?;
    if let Some(first) = report.steps.first()
        && report.conflicts > 0
        && !force
    {
        let UndoReport { conflicts, total, .. } = report;
        let why = format!(
            "{conflicts} of {total} objects were changed again after change {id}, such as {:?}; \
             nothing was undone, and 'force' overwrites them",
            first.name
        );
        return Err(Refusal::Conflict(why).into());
    }
    if has_records {
        report.undone += ask(server, call.caller, UndoRecords { write: (id, force) }).await?;
        // The client's next request may rely on the restored policy or intention.
        server.access().catch_up().await;
    }
    report.undone += write_keys(server, call, batches).await?;
    Ok(report)
}

/// `PUT /v1/quorate/journal/undo/ID`.
pub(crate) async fn undo(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let id = parse_id(call.param)?;
    match carry_out(server, call, id).await {
        Ok(report) if report.total == 0 => {
            let why = format!("the journal has no change {id} that this token may read");
            Ok(Reply { status: StatusCode::NOT_FOUND, ..Reply::text(Content::Text, why) })
        }
        Ok(report) => {
            compute(server, call, Arc::new(move |_, _, call| Ok(call.reply(&report)))).await
        }
        Err(e) => e.into_reply(),
    }
}
