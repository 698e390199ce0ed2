//! A client that takes changes back, and compares the outcome with the manual.
//!
//! # Invariants
//!
//! - `journal-undo`: An undo restores exactly the selected keys, intention, config entry, policy or
//!   role, and can be undone itself. A dry run, a missing permission, and a later change without
//!   `force` leave everything as it is, even if that change has repeated a value. A later change
//!   that was undone is no obstacle. Under faults, the keys of a small undo are restored together
//!   or not at all.
//! - `journal-purge`: After a purge, no reader gets the key's old values and no undo restores them.
//!   Its entries and the values of other keys stay.

use serde_json::{Value, json};

use super::{
    round::{Entry, KeyWrites, Keys, Round, Token},
    text,
};
use crate::{client::Response, cluster::MANAGEMENT};

/// The parameters of an undo of keys.
#[derive(Debug)]
struct Undo {
    id: u64,
    prefix: Option<String>,
    is_forced: bool,
    is_dry: bool,
    is_only_missing: bool,
}

impl Undo {
    fn line(&self) -> String {
        let Self { id, prefix, is_forced, is_dry, is_only_missing } = self;
        let prefix = prefix.as_ref().map_or(String::new(), |prefix| format!("&prefix={prefix}"));
        format!(
            "PUT /v1/quorate/journal/undo/{id}?force={is_forced}&dry-run={is_dry}\
             &only-missing={is_only_missing}{prefix}"
        )
    }
}

/// What an undo must do.
#[derive(Debug, Default)]
struct Prediction {
    status: u16,
    total: usize,
    conflicts: usize,
    changes: KeyWrites,
}

/// A kind of record that can be undone.
#[derive(Clone, Copy, Debug)]
enum Record {
    Intention,
    Config,
    Policy,
    Role,
}

impl Record {
    const fn kind(self) -> &'static str {
        match self {
            Self::Intention => "intention",
            Self::Config => "config",
            Self::Policy => "policy",
            Self::Role => "role",
        }
    }

    /// The path of the record with this name. Only policies and roles need their `id`.
    fn path(self, name: &str, id: &str) -> String {
        match self {
            Self::Intention => format!("connect/intentions/exact?source=undo&destination={name}"),
            Self::Config => format!("config/service-defaults/{name}"),
            Self::Policy | Self::Role => format!("acl/{}/{id}", self.kind()),
        }
    }

    /// The path and the body of the request that gives the record this label.
    fn write(self, name: &str, id: &str, label: &str) -> (String, Value) {
        match self {
            Self::Intention => {
                (self.path(name, id), json!({"Action": "allow", "Description": label}))
            }
            Self::Config => {
                let meta = json!({"label": label});
                ("config".into(), json!({"Kind": "service-defaults", "Name": name, "Meta": meta}))
            }
            Self::Policy | Self::Role => {
                let path = self.path(name, id).trim_end_matches('/').into();
                (path, json!({"Name": name, "Description": label}))
            }
        }
    }

    fn label(self, record: &Value) -> String {
        match self {
            Self::Config => text(&record["Meta"]["label"]),
            _ => text(&record["Description"]),
        }
    }
}

impl Round<'_> {
    /// Undoes a transaction, of which a later write may have changed a key again. That write may
    /// have been undone, or the key may have got the same value again. Then undoes the undo.
    pub(super) async fn undo_keys(&mut self) -> Option<()> {
        let root = format!("undo/{}/", self.name);
        let names = ["a/0", "a/1", "b/0", "b/1"].map(|key| format!("{root}{key}"));
        let first = self.draw_changes(&names);
        self.write(&first).await?;
        let second = self.draw_changes(&names);
        let id = self.write(&second).await?;
        let mut cancelled = Vec::new();
        if self.random.percent(60) {
            let name = self.random.pick(&names);
            let mut later = self.draw_changes(&[format!("{root}later")]);
            // A deletion that brings back the state before the transaction would be no conflict.
            let may_delete = first.contains_key(&name) && self.keys.contains_key(&name);
            let is_deleted = may_delete && self.random.percent(50);
            later.insert(name.clone(), (!is_deleted).then(|| self.next_version()));
            let later_id = self.write(&later).await?;
            match (self.random.between(0, 2), second.get(&name)) {
                (0, Some(version)) => {
                    let mut repeated = self.draw_changes(&[format!("{root}later")]);
                    repeated.insert(name, *version);
                    self.write(&repeated).await?;
                }
                (1, _) => {
                    let due = self.undo_latest(&root, later_id).await?;
                    let entry = self.record_undo(&root, &due).await?;
                    cancelled = vec![later_id, Entry::parse(&entry).id];
                }
                _ => {}
            }
        }

        let writable = format!("{root}a/");
        let mut token = None;
        if self.user.scenario.has("acl") && self.random.percent(30) {
            token = Some(self.create_token(&[(&root, "list"), (&writable, "write")]).await?);
        }
        let undo = Undo {
            id,
            prefix: self.random.pick(&[None, None, Some(writable.clone())]),
            is_forced: self.random.percent(30),
            is_dry: self.random.percent(15),
            is_only_missing: self.random.percent(15),
        };
        let may_write = |name: &str| token.is_none() || name.starts_with(&writable);
        let due = self.predict(&undo, &cancelled, may_write);
        let secret = token.as_ref().map_or(MANAGEMENT, |token| &token.secret);
        self.expect_undo(&root, &undo, secret, &due).await?;
        if due.changes.is_empty() {
            return Some(());
        }

        // An undo is a write like any other: it has entries, and can be undone.
        let last = self.record_undo(&root, &due).await?;
        if let Some(Token { accessor, .. }) = &token {
            let is_named = last["Author"]["AccessorID"] == **accessor;
            self.check("journal-undo", is_named, || format!("{last} is not by {accessor}"));
        }
        self.undo_latest(&root, Entry::parse(&last).id).await.map(drop)
    }

    /// Undoes the round's latest write, which has the number `id`.
    async fn undo_latest(&mut self, root: &str, id: u64) -> Option<Prediction> {
        let undo =
            Undo { id, prefix: None, is_forced: false, is_dry: false, is_only_missing: false };
        let due = self.predict(&undo, &[], |_| true);
        self.expect_undo(root, &undo, MANAGEMENT, &due).await?;
        Some(due)
    }

    /// Notes what an undo has just written, and checks its entries. Returns the last of them.
    async fn record_undo(&mut self, root: &str, due: &Prediction) -> Option<Value> {
        let mut entries = self.read(MANAGEMENT, &format!("prefix={root}")).await?.ok()?;
        self.record(Entry::parse(entries.last()?).id, &due.changes);
        self.expect_entries("journal-undo", "a reader after an undo", &entries, |_| true);
        entries.pop()
    }

    /// `cancelled` has the numbers of the later writes that were undone, and of their undos.
    fn predict(
        &self,
        undo: &Undo,
        cancelled: &[u64],
        may_write: impl Fn(&str) -> bool,
    ) -> Prediction {
        let mut due = Prediction::default();
        for Entry { id, name, before, .. } in &self.entries {
            if *id != undo.id || !name.starts_with(undo.prefix.as_deref().unwrap_or_default()) {
                continue;
            }
            due.total += 1;
            let current = self.keys.get(name).copied();
            let mut later = self.entries.iter().filter(|e| e.id > *id && e.name == *name);
            let is_conflict = later.any(|entry| !cancelled.contains(&entry.id));
            if undo.is_only_missing && (current.is_some() || is_conflict) {
                continue;
            }
            due.conflicts += usize::from(is_conflict);
            due.changes.insert(name.clone(), *before);
        }
        due.status = if due.total == 0 {
            404
        } else if undo.is_dry {
            200
        } else if !due.changes.keys().all(|name| may_write(name)) {
            403
        } else if due.conflicts > 0 && !undo.is_forced {
            409
        } else {
            200
        };
        if undo.is_dry || due.status != 200 {
            due.changes.clear();
        }
        due
    }

    /// Sends an undo, and compares the response and the keys below `root` with the prediction.
    /// Returns `None` if the round cannot go on, because the outcome is unknown.
    async fn expect_undo(
        &mut self,
        root: &str,
        undo: &Undo,
        token: &str,
        due: &Prediction,
    ) -> Option<()> {
        let response = self.agent.send(&undo.line(), token, "".into()).await.ok();
        let is_served = self.is_served(&self.agent);
        let keys = self.list(root).await?;
        let mut restored = self.keys.clone();
        for (name, version) in &due.changes {
            match version {
                Some(version) => restored.insert(name.clone(), *version),
                None => restored.remove(name),
            };
        }
        let why = |keys: &Keys| {
            let answer = response.as_ref().map(|r| (r.status, r.text()));
            format!("{undo:?} gets {answer:?}, and leaves {keys:?} of {:?}; {due:?}", self.keys)
        };

        let Some(answer) = response.as_ref().filter(|r| r.status == due.status) else {
            // A fault can cause any refusal. Even status 409 is possible for an undo that has taken
            // effect, because the agent repeats a write whose answer was lost. But the keys are
            // restored together or not at all.
            let is_excused = !is_served && response.as_ref().is_none_or(|r| r.status != 200);
            let is_atomic = keys == restored || keys == self.keys;
            self.check("journal-undo", is_excused && is_atomic, || why(&keys));
            return None;
        };
        let report = answer.json();
        let has_counts = report["Total"] == due.total
            && report["Conflicts"] == due.conflicts
            && report["Undone"] == due.changes.len();
        let holds = keys == restored && (has_counts || due.status != 200);
        self.check("journal-undo", holds, || why(&keys));
        self.user.see(format!("an undo of {} keys gets status {}", due.total, due.status));
        Some(())
    }

    /// Overwrites two keys, and purges the old values of one. No request may return these values or
    /// restore them, while all entries and the values of the other key stay.
    pub(super) async fn purge_values(&mut self) -> Option<()> {
        let root = format!("undo/{}/", self.name);
        let [purged, kept] = ["secret/0", "secrets"].map(|key| format!("{root}{key}"));
        let mut id = 0;
        for _ in 0..2 {
            let changes = [&purged, &kept].map(|key| (key.clone(), Some(self.next_version())));
            id = self.write(&changes.into()).await?;
        }
        let selection =
            self.random.pick(&[format!("key={purged}"), format!("prefix={root}secret/")]);
        let line = format!("DELETE /v1/quorate/journal/values?{selection}");
        self.some_agent().ask(&line, "").await.ok()?;

        // A version without its value counts as 0. Readers still get the key's current value.
        for entry in self.entries.iter_mut().filter(|entry| entry.name == purged) {
            entry.before = entry.before.and(Some(0));
            if entry.id != id {
                entry.after = Some(0);
            }
        }
        let entries = self.read(MANAGEMENT, &format!("prefix={root}")).await?.ok()?;
        self.expect_entries("journal-purge", "a reader after a purge", &entries, |_| true);

        let line = format!("PUT /v1/quorate/journal/undo/{id}?force");
        let status = self.agent.status(&line, String::new()).await?;
        let is_refused = status == 400 || status != 200 && !self.is_served(&self.agent);
        let keys = self.list(&root).await?;
        self.check("journal-purge", is_refused && keys == self.keys, || {
            format!("an undo without old values gets status {status}, and leaves {keys:?}")
        });
        Some(())
    }

    /// Creates a record, and changes or deletes it up to twice. Then undoes one of these writes.
    /// Judged only with full service, because an agent may answer from its ACL replica.
    pub(super) async fn undo_record(&mut self) -> Option<()> {
        let all = [Record::Intention, Record::Config, Record::Policy, Record::Role];
        let record = self.random.pick(if self.user.scenario.has("acl") { &all } else { &all[..2] });
        let mut record_id = String::new();
        // The label of the record before the first write, and after each write.
        let mut labels = vec![None];
        for number in 0..self.random.between(1, 3) {
            let label = format!("version {number}");
            let (path, body) = record.write(&self.name, &record_id, &label);
            let written =
                self.agent.ask(&format!("PUT /v1/{path}"), body.to_string()).await.ok()?;
            record_id = text(&written.json()["ID"]);
            labels.push(Some(label));
        }
        let path = record.path(&self.name, &record_id);
        if self.random.percent(40) {
            self.agent.ask(&format!("DELETE /v1/{path}"), "").await.ok()?;
            labels.push(None);
        }

        let mut entries = self.read(MANAGEMENT, &format!("kind={}", record.kind())).await?.ok()?;
        entries.retain(|entry| text(&entry["Name"]).ends_with(&self.name));
        let writes = labels.len() - 1;
        self.check("journal-entry", entries.len() == writes, || {
            format!("{writes} writes of a {record:?} have the entries {entries:?}")
        });
        // The creation of a record that is gone again is left out, because it has nothing to undo.
        let first = usize::from(labels[writes].is_none());
        let chosen = self.random.between(first as u64, writes as u64 - 1) as usize;
        let id = entries.get(chosen)?["ID"].as_u64()?;
        let is_forced = self.random.percent(40);
        let line = format!("PUT /v1/quorate/journal/undo/{id}?force={is_forced}");
        let response = self.agent.send(&line, MANAGEMENT, "".into()).await.ok()?;
        let label = self.read_label(record, &path).await?;

        let is_refused = chosen + 1 < writes && !is_forced;
        let (status, due) =
            if is_refused { (409, &labels[writes]) } else { (200, &labels[chosen]) };
        if self.is_served(&self.agent) {
            self.check("journal-undo", response.status == status && label == *due, || {
                let answer = format!("{} {}", response.status, response.text());
                format!("{line} of {record:?} {labels:?}[{chosen}] gets {answer}, leaves {label:?}")
            });
        }
        self.agent.ask(&format!("DELETE /v1/{path}"), "").await.ok().map(drop)
    }

    /// The label of a record, which is `None` if the record does not exist.
    async fn read_label(&self, record: Record, path: &str) -> Option<Option<String>> {
        let line = format!("GET /v1/{path}");
        let response = self.agent.send(&line, MANAGEMENT, "".into()).await.ok()?;
        match response.status {
            200 => Some(Some(record.label(&response.json()))),
            // As in Consul, a missing policy gets the status 403.
            403 | 404 => Some(None),
            _ => None,
        }
    }

    /// Deletes a policy and undoes that. Its token must lose its permission, and get it back.
    pub(super) async fn undo_loss_of_policy(&mut self) -> Option<()> {
        let key = format!("undo/{}", self.name);
        let token = self.create_token(&[(&key, "write")]).await?;
        self.agent.ask(&format!("DELETE /v1/acl/policy/{}", token.policy_id), "").await.ok()?;
        let entries = self.read(MANAGEMENT, "kind=policy").await?.ok()?;
        let deletion = entries.iter().rfind(|entry| entry["Object"] == *token.policy_id)?;
        let line = format!("PUT /v1/quorate/journal/undo/{}", deletion["ID"]);
        let preview = self.agent.ask(&format!("{line}?dry-run"), "").await;
        let undone = self.agent.ask(&line, "").await;
        let mut statuses = Vec::new();
        for key in [key.as_str(), "undo/other"] {
            let write = format!("PUT /v1/kv/{key}");
            statuses.push(self.agent.send(&write, &token.secret, "".into()).await.ok()?.status);
        }
        if self.is_served(&self.agent) {
            let count = |result: &Result<Response, String>| {
                result.as_ref().ok().and_then(|response| response.json()["Undone"].as_u64())
            };
            let holds = [count(&preview), count(&undone)] == [Some(0), Some(1)];
            self.check("journal-undo", holds && statuses == [200, 403], || {
                format!("after {preview:?} and {undone:?}, the policy's token gets {statuses:?}")
            });
        }
        Some(())
    }
}
