//! Tests in which agents with outdated catalogs write to external nodes concurrently.

use std::collections::BTreeMap;

use quorate_core::catalog::{Body, Entry, RecordKey, RecordKind, SharedRecord};
use store::{
    manage::ops::{ListExternal, Operation as _, WriteExternal},
    server::{Request, Response},
    state::{
        Command, Outcome, Verb,
        external::{ExternalChange, Verdict},
    },
};

use super::cluster::{ANSWER, Cluster, op};
use crate::drill::{Checked, choose};

const NODES: [&str; 3] = ["a", "ab", "b"];
/// Prefix of the KV key that each transaction writes along with its catalog change.
const MARKER: &str = "external/";

/// The expected catalog records of external nodes. The value is the node ID for a node, the service
/// ID for a check, and arbitrary contents for a service.
type Model = BTreeMap<RecordKey, &'static str>;

pub(super) fn key(kind: RecordKind, id: &str) -> Checked<RecordKey> {
    RecordKey::new(kind, id).map_err(|e| e.to_string())
}

pub(super) fn body(reference: &str) -> Option<Body> {
    Body::new(postcard::to_allocvec(&("name", reference)).ok()?).ok()
}

fn list(c: &mut Cluster, after: Option<RecordKey>) -> Checked<Vec<SharedRecord>> {
    Ok(c.run("", ListExternal { after })?.map_err(|e| e.to_string())?.0)
}

/// An agent's write to the catalog, with the possibly outdated records on which it is based.
#[derive(Debug)]
struct Write {
    key: RecordKey,
    reference: Option<&'static str>,
    seen: Vec<SharedRecord>,
    is_transaction: bool,
}

impl Write {
    fn new(c: &mut Cluster, copies: &[SharedRecord]) -> Checked<Self> {
        let node = choose(&mut c.draws, &NODES);
        let item = choose(&mut c.draws, &["x", "y"]);
        let (key, references) = match c.draws.below(3) {
            0 => (key(RecordKind::NODE, node)?, ["", "id-1", "id-2"]),
            1 => (key(RecordKind::SERVICE, &format!("{node}\0{item}"))?, ["", "1", "2"]),
            _ => (key(RecordKind::CHECK, &format!("{node}\0{item}"))?, ["", "x", "y"]),
        };
        let reference =
            if c.draws.percent(70) { Some(choose(&mut c.draws, &references)) } else { None };
        let reads_nodes = c.draws.percent(50);
        let is_read = |r: &&SharedRecord| {
            r.key == key || reads_nodes && r.key.kind == RecordKind::NODE && r.body.is_some()
        };
        let mut seen = Vec::from_iter(copies.iter().filter(is_read).cloned());
        if seen.iter().all(|copy| copy.key != key) {
            seen.push(SharedRecord { key: key.clone(), number: 0, body: None });
        }
        Ok(Self { key, reference, seen, is_transaction: c.draws.percent(30) })
    }

    /// The model after this write, or `None` if the write is based on outdated records.
    fn apply(&self, model: &Model) -> Option<Model> {
        let is_current = |r: &SharedRecord| r.body == model.get(&r.key).copied().and_then(body);
        let is_unseen = |key: &RecordKey| self.seen.iter().all(|copy| copy.key != *key);
        let is_claimed = |id: &&str| !id.is_empty() && model.get(&self.key) != Some(id);
        let claim = self.reference.filter(|id| self.key.kind == RecordKind::NODE && is_claimed(id));
        let misses_holder = model.iter().any(|(key, id)| claim == Some(id) && is_unseen(key));
        if misses_holder || !self.seen.iter().all(is_current) {
            return None;
        }
        let mut after = model.clone();
        let is_below = |key: &RecordKey, reference: &str| {
            let node = key.id().split('\0').next().unwrap_or_default();
            let service = format!("{node}\0{reference}");
            match self.key.kind {
                RecordKind::NODE => node == self.key.id(),
                RecordKind::SERVICE => key.kind == RecordKind::CHECK && service == self.key.id(),
                _ => false,
            }
        };
        match self.reference {
            Some(reference) => drop(after.insert(self.key.clone(), reference)),
            None => after.retain(|key, reference| *key != self.key && !is_below(key, reference)),
        }
        Some(after)
    }

    fn send(&self, c: &mut Cluster) -> Checked<u64> {
        let writes: Vec<Entry> = vec![(self.key.clone(), self.reference.and_then(body))];
        let now_ms = c.draws.below(3) * c.now;
        let change = ExternalChange { seen: self.seen.clone(), writes, now_ms, forget: Vec::new() };
        let marker = op(&format!("{MARKER}{}", c.requests + 1), Verb::Set("".into(), 0));
        let request = match self.is_transaction {
            true => Request::Write(Command::Keys(vec![marker, change.to_op()])),
            false => Request::Manage(Box::new(WriteExternal { change }.encode([0; 32]))),
        };
        c.send(c.leader()?, request)
    }
}

fn verdict(c: &mut Cluster, sent: u64) -> Checked<Verdict> {
    match c.answer(sent, 2 * ANSWER)? {
        Response::Managed(_, managed) => {
            Ok(managed.decode::<WriteExternal>().map_err(|e| e.to_string())?.0)
        }
        Response::Written(_, Outcome::Found(found)) => {
            found.last().and_then(Verdict::from_found).ok_or_else(|| "no verdict".into())
        }
        other => Err(format!("a write gets {other:?}")),
    }
}

/// The expected records after `write`, or `None` if the leader's answer, `verdict`, is impossible
/// when the write is applied to the records in `model`.
fn explain(model: &Model, write: &Write, verdict: &Verdict) -> Option<Model> {
    match (verdict, write.apply(model)) {
        (Verdict::Outdated(missed), None) if !missed.is_empty() => Some(model.clone()),
        (Verdict::Written(_, changed), Some(after)) => {
            let keys = model.keys().chain(after.keys()).filter(|k| model.get(*k) != after.get(*k));
            let due = BTreeMap::from_iter(keys.map(|key| (key.clone(), after.contains_key(key))));
            (due == BTreeMap::from_iter(changed.iter().cloned())).then_some(after)
        }
        _ => None,
    }
}

/// Sends two writes concurrently, and checks that the result matches one of the two serial orders.
/// Returns the external records that the servers have afterwards.
fn race(c: &mut Cluster, model: &mut Model, writes: [Write; 2]) -> Checked<Vec<SharedRecord>> {
    let old = list(c, None)?;
    let sent = [writes[0].send(c)?, writes[1].send(c)?];
    let verdicts = [verdict(c, sent[0])?, verdict(c, sent[1])?];
    let all = list(c, None)?;
    let live = Vec::from_iter(all.iter().filter(|r| r.body.is_some()));
    let is_stored = |model: &Model| {
        let has = |r: &&SharedRecord| r.body == model.get(&r.key).copied().and_then(body);
        live.len() == model.len() && live.iter().all(has)
    };
    let in_order = |[first, second]: [usize; 2]| {
        let between = explain(model, &writes[first], &verdicts[first])?;
        explain(&between, &writes[second], &verdicts[second]).filter(is_stored)
    };
    let after = in_order([0, 1]).or_else(|| in_order([1, 0]));
    *model = after.ok_or_else(|| format!("{writes:?} on {model:?}: {verdicts:?} and {live:?}"))?;
    for ((write, sent), verdict) in writes.iter().zip(sent).zip(verdicts) {
        let has_key = c.state()?.keys().get(&format!("{MARKER}{sent}")).is_some();
        let is_written = matches!(verdict, Verdict::Written(..));
        ensure_eq!(has_key, write.is_transaction && is_written, "the key of {write:?}");
        if let Verdict::Written(number, changed) = verdict {
            let mut replaced = old.iter().filter(|r| changed.iter().any(|(key, _)| *key == r.key));
            ensure!(replaced.all(|r| r.number < number), "{write:?} has an old number");
        }
    }
    Ok(all)
}

pub(super) fn submit(c: &mut Cluster, change: ExternalChange) -> Checked<Verdict> {
    Ok(c.run("", WriteExternal { change })?.map_err(|e| e.to_string())?.0)
}

/// Checks that when an agent shows the leader a gossiped copy of an external record, the leader
/// stores it in Raft if its version number is higher than the stored one, and rejects it if lower.
fn adopt(c: &mut Cluster, all: &[SharedRecord]) -> Checked {
    for (place, stored) in all.iter().enumerate() {
        ensure_eq!(list(c, Some(stored.key.clone()))?, all[place + 1..], "the next page");
        let copy = |number| SharedRecord { number, body: body("gossip"), ..stored.clone() };
        let change = |copy| ExternalChange { seen: vec![copy], ..ExternalChange::default() };
        let older = submit(c, change(copy(stored.number - 1)))?;
        ensure_eq!(older, Verdict::Outdated(vec![stored.clone()]), "an older copy");
        submit(c, change(copy(stored.number + 1)))?;
        ensure_eq!(list(c, None)?[place], copy(stored.number + 1), "a newer copy");
    }
    Ok(())
}

/// Checks concurrent writes against a model, in which a write succeeds exactly if the records that
/// its agent has read are still current.
pub(super) fn write(c: &mut Cluster) -> Checked {
    let mut model = Model::new();
    let mut history = vec![Vec::new()];
    for _ in 0..30 {
        let draw = |c: &mut Cluster| {
            let age = choose(&mut c.draws, &[0, 0, 0, 1, 5]);
            Write::new(c, &history[(history.len() - 1).saturating_sub(age)])
        };
        let writes = [draw(c)?, draw(c)?];
        history.push(race(c, &mut model, writes)?);
    }
    adopt(c, &history[history.len() - 1])?;
    let seen = list(c, None)?;
    let forget = Vec::from_iter(seen.iter().map(|r| r.key.clone()));
    let forgetting = ExternalChange { forget: forget.clone(), ..ExternalChange::default() };
    submit(c, forgetting.clone())?;
    ensure_eq!(list(c, None)?, seen, "the records after their tombstones were dropped");
    let writes = forget.into_iter().map(|key| (key, None)).collect();
    submit(c, ExternalChange { seen, writes, ..ExternalChange::default() })?;
    submit(c, forgetting)?;
    let kept = c.state()?.own().tree("external-id/").count();
    ensure_eq!((list(c, None)?.len(), kept), (0, 0), "what is left of removed nodes");
    c.write(Command::Keys(vec![op(MARKER, Verb::DeleteTree)])).map(drop)
}
