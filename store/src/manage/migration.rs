//! The requests of operators and agents during a live migration from Consul.

pub(super) mod abort;

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    operation::{Handled, Step, commit},
    request::{Manage, Managed, PlanContext, Planned, answer, content, delete, done, put},
};
use crate::{
    access::{Access, Kind},
    state::{
        Entry, Key, Op, Verb,
        migration::{
            ACCEPTED, FINISHED, MOVED, Migration, OLD_SERVER, Phase, Progress, RECORD, REPORT,
            WANTED, WANTED_SNAPSHOT, parse_losses,
        },
        own::FIRST,
        set,
    },
    text::duration::parse_duration,
};

const MAX_HANDOVER_TIMEOUT: Duration = Duration::from_secs(600);
const IS_FINISHED: &str = "the migration has finished, and cannot be undone or repeated";

fn current(cx: &PlanContext<'_>) -> Progress {
    let own = cx.state.own();
    let phase = if own.get(FINISHED).is_some() { Phase::Finished } else { Phase::NotStarted };
    own.get(RECORD)
        .map_or(Progress { phase, ..Progress::default() }, |e| content::<Migration>(e).progress)
}

fn running<'a>(cx: &PlanContext<'a>) -> Result<(Migration, &'a Entry), Managed> {
    match cx.state.own().get(RECORD) {
        Some(entry) => Ok((content(entry), entry)),
        None if current(cx).phase == Phase::Finished => Err(Managed::wrong(IS_FINISHED)),
        None => Err(Managed::wrong("no migration runs; run 'quorate migrate start'")),
    }
}

/// Whether the ACLs are still those that an aborted migration has copied from Consul.
fn has_abandoned_copy(cx: &PlanContext<'_>) -> bool {
    let is_consuls = |entry| content::<String>(entry) == "consul";
    current(cx).phase == Phase::NotStarted && cx.state.own().get(FIRST).is_some_and(is_consuls)
}

fn unchanged(record: &Entry) -> Op {
    Op { key: RECORD.into(), verb: Verb::CheckIndex(record.modify_index) }
}

fn host_key(node: &str) -> Key {
    format!("{MOVED}{}", node.to_lowercase()).into()
}

pub(super) fn progress(cx: &PlanContext<'_>, node: &str) -> Handled<Progress> {
    let has_moved = cx.state.own().get(&host_key(node)).is_some();
    let is_stalled = current(cx).is_stalled || cx.has_old_server;
    let is_late = |m: Migration| m.begun > m.progress.copied || !m.copy_error.is_empty();
    // quorate's copy of Consul's records also counts as outdated after an aborted migration. It is
    // no longer updated then, but a host may still redirect its clients to quorate.
    let is_behind = is_stalled
        || has_abandoned_copy(cx)
        || cx.state.own().get(RECORD).map(content).is_some_and(is_late);
    Ok(Step::Done(Vec::new(), Progress { has_moved, is_stalled, is_behind, ..current(cx) }))
}

/// The topics, such as `gateways`, in which the migration would drop or change something, according
/// to the import report for Consul's latest snapshot.
pub(super) fn losses(cx: &PlanContext<'_>) -> Handled<Vec<String>> {
    let mut report: Value = cx.state.own().get(REPORT).map(content).unwrap_or_default();
    let names = report.get_mut("Losses").and_then(|all| serde_json::from_value(all.take()).ok());
    Ok(Step::Done(Vec::new(), names.unwrap_or_default()))
}

pub(super) fn status(cx: &PlanContext<'_>) -> Planned {
    let own = cx.state.own();
    let migration: Migration = own.get(RECORD).map(content).unwrap_or_default();
    let phase = match current(cx).phase {
        Phase::NotStarted => "not started",
        Phase::Finished => "finished",
        _ if migration.handover_timeout_ms.is_some() => "finishing",
        _ if migration.progress.copied == 0 => "starting",
        _ => "forwarding",
    };
    answer(&json!({
        "Phase": phase,
        "Moved": Vec::from_iter(own.tree(MOVED).map(|(key, _)| &key[MOVED.len()..])),
        "Snapshot": own.get(REPORT).map(content::<Value>),
        "CopyError": if cx.has_old_server { OLD_SERVER } else { &migration.copy_error },
        "HandoverError": migration.handover_error,
    }))
}

/// Starts a live migration, which reads from Consul with the caller's token. If one is running,
/// this replaces its token and cancels a pending handover (the final import of Consul's data).
pub(super) fn start(cx: &PlanContext<'_>) -> Planned {
    done(begin(cx, cx.secret, current(cx).is_stalled)?)
}

fn begin(cx: &PlanContext<'_>, token: &str, is_stalled: bool) -> Result<Vec<Op>, Managed> {
    let state = cx.state;
    let known = state.own().get(RECORD);
    if current(cx).phase == Phase::Finished {
        return Err(Managed::wrong(IS_FINISHED));
    }
    if cx.primary.is_some() {
        return Err(Managed::wrong("a secondary datacenter cannot migrate live; use a snapshot"));
    }
    if !state.keys().is_empty() || state.sessions().iter().next().is_some() {
        return Err(Managed::wrong(
            "quorate has KV keys or sessions, which Consul's would replace; use a new cluster",
        ));
    }
    let migration = Migration {
        progress: Progress { phase: Phase::Forwarding, is_stalled, ..Progress::default() },
        token: token.into(),
        begun: known.map_or(0, |entry| content::<Migration>(entry).begun),
        ..Migration::default()
    };
    let is_open = Op { key: FINISHED.into(), verb: Verb::CheckNotExists };
    Ok(vec![is_open, put(RECORD.into(), &migration, known)])
}

/// Replaces the token with which the leader copies from Consul. An agent sends this when
/// `migrate start` comes with a management token that only Consul knows, as happens if the old
/// token was deleted and copying has stopped.
pub(super) fn replace_token(cx: &PlanContext<'_>, secret: &[u8]) -> Handled<bool> {
    // Only the sender has checked that token. After the restore of a snapshot from Consul, this
    // request would let a client start a migration, which stops all writes of keys and ACLs.
    if cx.acls.confines(cx.sender) {
        return Err(Managed::denied(
            "Permission denied: only servers may bring in a token from Consul, because the cluster \
             enforces host policies; run 'quorate migrate start' on a server",
        ));
    }
    let token = String::from_utf8_lossy(secret);
    if has_abandoned_copy(cx) {
        return commit(begin(cx, &token, true)?);
    }
    let (mut migration, entry) = running(cx)?;
    migration.token = token.into();
    migration.progress.is_stalled = true;
    commit(vec![put(RECORD.into(), &migration, Some(entry))])
}

pub(super) fn finish(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let timeout = parse_duration(request.parameter("timeout").unwrap_or("20s")).ok();
    let timeout = timeout.filter(|t| (Duration::from_secs(1)..=MAX_HANDOVER_TIMEOUT).contains(t));
    let timeout = timeout.ok_or_else(|| Managed::wrong("the timeout must be from 1s to 10m"))?;
    let accepted = parse_losses(request.parameter("accept").unwrap_or_default());
    let accepted = accepted.map_err(|e| Managed::wrong(e.to_string()))?;
    if current(cx).phase == Phase::Finished {
        return answer(&true.into());
    }
    let (mut migration, entry) = running(cx)?;
    if migration.handover_timeout_ms.is_some() {
        return answer(&true.into());
    }
    migration.handover_timeout_ms = u64::try_from(timeout.as_millis()).ok();
    migration.accepts_losses = request.parameter("force") == Some("true");
    migration.handover_error.clear();
    let accepted = set(ACCEPTED.into(), json!(accepted).to_string());
    done(vec![put(RECORD.into(), &migration, Some(entry)), accepted])
}

/// Records that a host has moved to quorate (`has_moved`), or is about to go back to Consul.
pub(super) fn host(cx: &PlanContext<'_>, node: &str, has_moved: bool) -> Handled<bool> {
    cx.who.check(Kind::Agent, node, Access::Write)?;
    if !has_moved && current(cx).phase == Phase::NotStarted {
        return commit(Vec::new());
    }
    let (migration, entry) = running(cx)?;
    let key = host_key(node);
    let change = match (has_moved, migration.handover_timeout_ms) {
        (true, _) => set(key, "true"),
        (_, None) => delete(key),
        _ => return Err(Managed::wrong("the handover has begun; see 'quorate migrate status'")),
    };
    commit(vec![unchanged(entry), change])
}

/// Records that a host no longer uses quorate, because its clients reach Consul directly again.
/// Also changes the migration record, so that a pending handover (the final import of Consul's
/// data) starts over and notices the host.
pub(super) fn lose_host(cx: &PlanContext<'_>, node: &str) -> Handled<bool> {
    let is_own =
        cx.acls.host(cx.sender).is_some_and(|host| host.may(Kind::Node, node, Access::Write));
    if cx.acls.confines(cx.sender) && !is_own {
        return Err(Managed::denied("Permission denied: a host may report only its own node"));
    }
    let (mut migration, entry) = running(cx)?;
    migration.begun += 1;
    commit(vec![put(RECORD.into(), &migration, Some(entry)), delete(host_key(node))])
}

/// Makes a pending handover (the final import of Consul's data) start over, because an agent has
/// forwarded a write to Consul that the snapshot for that import may lack.
pub(super) fn delay(cx: &PlanContext<'_>) -> Handled<bool> {
    let (mut migration, entry) = running(cx)?;
    if migration.progress.phase == Phase::Forwarding {
        return commit(Vec::new());
    }
    migration.progress.phase = Phase::Draining;
    // Change the migration record even if the phase stays the same. An import is applied only if
    // the record has not changed since the import began, so this makes the pending import fail.
    migration.begun += 1;
    commit(vec![put(RECORD.into(), &migration, Some(entry))])
}

/// Requests a new copy of Consul's records, and answers with the sequence number that it will have.
pub(super) fn want_copy(cx: &PlanContext<'_>, needs_snapshot: bool) -> Handled<u64> {
    let (migration, entry) = running(cx)?;
    let number = migration.begun + 1;
    let mut ops = vec![unchanged(entry), set(WANTED.into(), number.to_string())];
    if needs_snapshot {
        ops.push(set(WANTED_SNAPSHOT.into(), number.to_string()));
    }
    Ok(Step::Done(ops, number))
}
