//! `/v1/quorate/journal/undo`: takes back a write that is in the journal.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use hyper::StatusCode;
use quorate_agent::{handle::AgentHandle, impact::predict_edits};
use store::{
    access::{Access, Caller, Kind, RecordEdit},
    journal::{KV, Selection, Status, UndoReport, UndoStep},
    manage::ops::{PreviewUndo, Refusal, UndoRecords},
    state::{Command, Op, Outcome, Refused, Verb},
};
use tokio::time::sleep;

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
/// How often a transaction is sent again after the store has failed.
const MAX_RETRIES: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

const DISPLACES_OTHERS: &str = "this undo would push the change out of the journal, so that its \
                                other keys could no longer be undone; undo all keys at once, or \
                                first raise 'quorate operator journal -kv-mib'";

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
    edits: Vec<RecordEdit>,
    displaces_others: bool,
    /// Number of keys that are skipped, because they are locks or their TTL is over.
    skipped: usize,
}

impl Plan {
    /// Adds the write that restores a key. It fails if somebody changes the key meanwhile.
    fn restore_key(&mut self, step: &UndoStep) {
        let has_room = |batch: &mut Batch| batch.keys < BATCH_KEYS && batch.bytes < BATCH_BYTES;
        let mut batch = self.batches.pop_if(has_room).unwrap_or_default();
        let ops = step.key_ops();
        batch.keys += 1;
        batch.bytes += step.name.len();
        if let Some(Op { verb: Verb::Cas(value, ..), .. }) = ops.first() {
            batch.bytes += value.len();
        }
        batch.ops.extend(ops);
        self.batches.push(batch);
    }

    fn report(&mut self, mut step: UndoStep) {
        let report = &mut self.report;
        let is_conflict = step.status == Status::Conflict;
        let place = if is_conflict { report.conflicts } else { report.total };
        self.skipped += usize::from(matches!(step.status, Status::Locked | Status::Expired));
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

/// The error for a write that could be undone only in part, which would leave keys that belong
/// together in different states.
fn without_old_value(id: u64, key: &str) -> ApiError {
    ApiError::Parameter(format!(
        "change {id} cannot be undone: the journal does not have its old values for the key \
         {key:?}; select other keys, or use 'quorate kv revert', which also reads snapshots"
    ))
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
        let page = ask(server, call.caller, preview).await?;
        plan.edits.extend(page.edits);
        plan.displaces_others |= page.displaces_others;
        for warning in page.warnings {
            if !plan.report.warnings.contains(&warning) {
                plan.report.warnings.push(warning);
            }
        }
        for mut step in page.steps {
            if step.kind != KV {
                plan.has_records = true;
            } else if only_missing && (step.current.is_some() || step.status == Status::Conflict) {
                step.status = Status::Kept;
            } else if step.status == Status::Unknown {
                if !only_missing {
                    return Err(without_old_value(id, &step.name).into());
                }
                plan.report.unknown.push(step.name.clone());
            } else if !is_dry && step.status.writes() {
                // The leader checks this, too, but only after earlier batches were written.
                call.who().check(Kind::Key, &step.name, Access::Write).map_err(ApiError::Denied)?;
                plan.restore_key(&step);
            }
            plan.report(step);
        }
        if page.next.is_none() {
            break;
        }
        selection.after = page.next;
    }
    if plan.skipped > 0 {
        plan.report.warnings.push(format!(
            "{} of {} keys stay as they are, because they are locks or their TTL is over.",
            plan.skipped, plan.report.total
        ));
    }
    Ok(plan)
}

/// Writes a batch of the undo of change `id`, without the keys that somebody has changed meanwhile.
/// Returns how many keys it has written. Repeating it is safe, because each has a check-and-set.
async fn write_batch(
    handle: &AgentHandle,
    caller: &Caller,
    id: u64,
    mut batch: Batch,
) -> Result<usize, Failure> {
    let mut failures = 0;
    while batch.keys > 0 {
        let ops = batch.ops.iter().cloned().chain([Op::undo_mark(id)]).collect();
        let refused = match handle.store().write(caller, Command::Keys(ops)).await {
            Ok((_, Outcome::Refused(refused))) => refused,
            Ok(_) => break,
            Err(e) if failures == MAX_RETRIES => return Err(ApiError::Store(e).into()),
            Err(_) => {
                failures += 1;
                sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        if let Some((_, Refused::Denied(why))) = refused.first() {
            return Err(Refusal::Denied(why.to_string()).into());
        }
        let ops = refused.iter().filter_map(|(place, _)| batch.ops.get(*place as usize));
        let changed = BTreeSet::from_iter(ops.map(|op| op.key.clone()));
        if changed.is_empty() {
            return Ok(0);
        }
        batch.ops.retain(|op| !changed.contains(&op.key));
        batch.keys -= changed.len();
    }
    Ok(batch.keys)
}

/// Writes as many keys as it can, because the batches may have the last copy of their values.
async fn write_keys(
    handle: &AgentHandle,
    caller: &Caller,
    id: u64,
    batches: Vec<Batch>,
) -> Result<usize, Failure> {
    let total: usize = batches.iter().map(|batch| batch.keys).sum();
    let mut done = 0;
    for batch in batches {
        match write_batch(handle, caller, id, batch).await {
            Ok(keys) => done += keys,
            Err(e) if done == 0 => return Err(e),
            Err(e) => {
                let why = format!("the undo has stopped after {done} keys: {e}");
                return Err(Refusal::Failed(why).into());
            }
        }
    }
    if done < total {
        let why = format!("{done} of {total} keys were undone; the others have changed meanwhile");
        return Err(Refusal::Conflict(why).into());
    }
    Ok(done)
}

async fn carry_out(server: &ServerState, call: &Call<'_>, id: u64) -> Result<UndoReport, Failure> {
    let force = is_on(call, "force")?;
    if is_on(call, "dry-run")? {
        let Plan { mut report, edits, displaces_others, .. } = plan(server, call, id, true).await?;
        let outages = predict_edits(server, &call.who().clone().unobserved(), edits).await;
        report.warnings.extend(outages);
        report.warnings.extend(displaces_others.then(|| DISPLACES_OTHERS.to_owned()));
        return Ok(report);
    }
    let turn = Arc::clone(&server.undoing).lock_owned().await;
    let Plan { mut report, batches, has_records, displaces_others, .. } =
        plan(server, call, id, false).await?;
    if displaces_others && !force {
        return Err(Refusal::Conflict(format!("nothing was undone: {DISPLACES_OTHERS}")).into());
    }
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
    let handle = server.handle.clone();
    let caller = call.caller.clone();
    // The writes have their own task, so that they go on if the client hangs up.
    let writing = tokio::spawn(async move {
        let _turn = turn;
        write_keys(&handle, &caller, id, batches).await
    });
    report.undone += writing.await.map_err(|_| ApiError::internal("the undo was cut short"))??;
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
