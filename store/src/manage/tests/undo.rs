//! Generated histories of writes and undos of all kinds of objects, compared with a model.
//!
//! The model does not read the journal. It looks at the objects before and after each write, and
//! gives each changed object a new revision. An undo brings the earlier revision back. There are
//! only few names and values, so that the same content keeps coming back with another revision.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection::vec, prelude::*};
use serde_json::json;

use super::*;
use crate::{
    encoding::from_json,
    journal::{Author, KV, Selection, Status, UndoStep, Version},
    manage::ops::{Operation, PreviewUndo, Refusal, UndoPage, UndoRecords},
    state::{Verb, journal::records::SETTINGS, set, tests::session},
};

/// This word is in the name of each object that the limited token may not read, and nowhere else.
const HIDDEN: &str = "vault";
const KEYS: [&str; 3] = ["app/a", "app/b", "vault/a"];
const SOURCES: [&str; 2] = ["web", "api"];
const SERVICES: [&str; 2] = ["shop", HIDDEN];
const LIMITED_RULES: &str = r#"key_prefix "app/" { policy = "write" }
    service "shop" { policy = "write" intentions = "write" }"#;
const RECORD_KINDS: [&str; 5] = ["intention", "config", "policy", "role", "token"];

/// What a client does. Most numbers choose among names, values or existing objects.
#[derive(Clone, Debug)]
enum Deed {
    /// A transaction that writes keys, each with a value, flags and a TTL in seconds, or 0.
    Put(Vec<(usize, u8, u64, u64)>),
    DeleteKeys(&'static str),
    ToggleLock(usize),
    /// Deletes the keys with the shortest TTL.
    Expire,
    /// Creates a record with a variant of its content, or edits one.
    Write {
        kind: &'static str,
        edited: Option<usize>,
        variant: usize,
    },
    /// Writes a `service-intentions` config entry.
    WriteSources(usize),
    Delete(&'static str, usize),
    /// An older leader makes the next write, so that the journal has a gap.
    Gap,
    /// Undoes the write that has this many after it.
    Undo {
        age: usize,
        is_forced: bool,
    },
    /// Undoes this many of the latest writes, from the last to the first, without force.
    UndoSeries(usize),
}

fn undos() -> impl Strategy<Value = Deed> {
    prop_oneof![
        3 => (0..5usize, any::<bool>()).prop_map(|(age, is_forced)| Deed::Undo { age, is_forced }),
        1 => (2..5usize).prop_map(Deed::UndoSeries),
    ]
}

fn deeds_on_keys() -> impl Strategy<Value = Deed> {
    let ttl = prop::sample::select(vec![0, 0, 1, 3600]);
    prop_oneof![
        8 => vec((0..KEYS.len(), 0..2u8, 0..2u64, ttl), 1..3).prop_map(Deed::Put),
        3 => prop::sample::select(vec!["app/a", "app/", ""]).prop_map(Deed::DeleteKeys),
        1 => (0..KEYS.len()).prop_map(Deed::ToggleLock),
        1 => Just(Deed::Expire),
    ]
}

fn deeds_on(kinds: &'static [&'static str]) -> impl Strategy<Value = Deed> {
    let kind = || prop::sample::select(kinds);
    let write = (kind(), prop::option::weighted(0.6, 0..4usize), 0..8usize);
    prop_oneof![
        3 => write.prop_map(|(kind, edited, variant)| Deed::Write { kind, edited, variant }),
        1 => (kind(), 0..4usize).prop_map(|(kind, which)| Deed::Delete(kind, which)),
    ]
}

fn history(writes: impl Strategy<Value = Deed>) -> impl Strategy<Value = Vec<Deed>> {
    vec(prop_oneof![30 => writes, 12 => undos(), 1 => Just(Deed::Gap)], 1..40)
}

/// The kind of an object, and its key or ID.
type Object = (&'static str, String);
/// All attributes of the existing objects.
type Contents = BTreeMap<Object, Value>;

#[derive(Clone, Default)]
struct Moment {
    contents: Contents,
    /// The write from which each object has its state. A deleted object has one, too.
    revisions: BTreeMap<Object, u64>,
}

/// A write that has changed something.
#[derive(Clone)]
struct Past {
    id: u64,
    objects: BTreeSet<Object>,
    before: Moment,
    after: Moment,
    is_undo: bool,
}

struct Model {
    cluster: Cluster,
    root: String,
    limited: String,
    /// The objects of the setup, which no deed touches.
    fixed: Contents,
    now: Moment,
    /// The writes that are in the journal.
    writes: Vec<Past>,
    /// The last write that has changed each object.
    last_writes: BTreeMap<Object, u64>,
    last_gap: u64,
}

fn stamp() -> Stamp {
    Stamp::new(NOW, &Author::default()).in_epoch(1)
}

fn contents(state: &State) -> Contents {
    let mut all = Contents::new();
    for (name, entry) in state.keys().tree("") {
        let content = json!({
            "value": &entry.value[..],
            "flags": entry.flags,
            "is_locked": entry.session.is_some(),
            "expires": state.keys().expiry().of(name),
        });
        all.insert((KV, name.to_string()), content);
    }
    for kind in RECORD_KINDS {
        let prefix = key(kind, "");
        for (name, entry) in state.own().tree(&prefix) {
            let mut fields: serde_json::Map<String, Value> = from_json(&entry.value).unwrap();
            // Like its indexes, these fields say when a record was written.
            fields.retain(|name, _| !["created", "updated", "revision"].contains(&name.as_str()));
            all.insert((kind, name[prefix.len()..].to_owned()), fields.into());
        }
    }
    all
}

fn links(holder: &Value) -> Vec<&str> {
    let lists = ["policies", "roles"].map(|field| holder[field].as_array());
    lists.into_iter().flatten().flatten().filter_map(Value::as_str).collect()
}

impl Model {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        let root = cluster.first();
        let policy = json!({ "Name": "limited", "Rules": LIMITED_RULES }).to_string();
        cluster.get(&root, "PUT", "policy", &policy, "ID");
        let token = r#"{"Policies": [{"Name": "limited"}]}"#;
        let limited = cluster.get(&root, "PUT", "token", token, "SecretID");
        cluster.execute(Command::CreateSession(Box::new(session(1))));
        cluster.stamp = Some(stamp());
        cluster.apply(vec![set(SETTINGS.into(), r#"{"KeepValues": true}"#)]);
        Self {
            fixed: contents(&cluster.state),
            cluster,
            root,
            limited,
            now: Moment::default(),
            writes: Vec::new(),
            last_writes: BTreeMap::new(),
            last_gap: 0,
        }
    }

    fn play(mut self, deeds: &[Deed]) {
        for deed in deeds {
            match *deed {
                Deed::Undo { age, is_forced } => {
                    if let Some(past) = self.writes.iter().rev().nth(age).cloned() {
                        self.undo(&past, is_forced);
                    }
                }
                Deed::UndoSeries(count) => {
                    for past in Vec::from_iter(self.writes.iter().rev().take(count).cloned()) {
                        self.undo(&past, false);
                    }
                }
                Deed::Gap => self.cluster.stamp = None,
                _ => {
                    self.write(deed);
                    self.observe(None);
                }
            }
        }
    }

    fn ids(&self, kind: &str) -> Vec<String> {
        let objects = self.now.contents.keys().filter(|object| object.0 == kind);
        objects.map(|(_, id)| id.clone()).collect()
    }

    fn pick(&self, kind: &str, which: usize) -> Option<String> {
        let ids = self.ids(kind);
        ids.get(which % ids.len().max(1)).cloned()
    }

    fn write_keys(&mut self, ops: Vec<Op>) -> Outcome {
        let mut command = Command::Keys(ops);
        command.set_time(NOW);
        self.cluster.execute(command)
    }

    /// Sends a request, which the leader may refuse, for example because a name is taken.
    fn send(&mut self, method: &str, path: &str, item: &str, body: &Value) {
        self.cluster.send(&self.root, method, path, item, &body.to_string());
    }

    fn write(&mut self, deed: &Deed) {
        let op = |name: &str, verb| Op { key: name.into(), verb };
        match *deed {
            Deed::Put(ref puts) => {
                let mut ops = Vec::new();
                for (name, put) in BTreeMap::from_iter(puts.iter().map(|put| (KEYS[put.0], put))) {
                    let (_, value, flags, ttl) = *put;
                    ops.push(op(name, Verb::Set(vec![value].into(), flags)));
                    if ttl > 0 {
                        ops.push(op(name, Verb::Expire { after_ms: ttl * 1000, now_ms: 0 }));
                    }
                }
                self.write_keys(ops);
            }
            Deed::DeleteKeys(prefix) => _ = self.write_keys(vec![op(prefix, Verb::DeleteTree)]),
            Deed::ToggleLock(which) => {
                let old = self.cluster.state.keys().get(KEYS[which]).cloned().unwrap_or_default();
                let verb = match old.session {
                    Some(holder) => Verb::Unlock(old.value, old.flags, holder),
                    None => Verb::Lock(old.value, old.flags, session(1).id),
                };
                self.write_keys(vec![op(KEYS[which], verb)]);
            }
            Deed::Expire => {
                // An expiry brings its own stamp.
                self.cluster.stamp = Some(stamp());
                self.cluster.execute(Command::Expire(NOW + 1000));
            }
            Deed::Write { kind, edited, variant } => {
                let id = edited.and_then(|which| self.pick(kind, which));
                self.write_record(kind, id, variant);
            }
            Deed::WriteSources(variant) => {
                let names = SOURCES[..=variant % 2].iter();
                let sources = Value::from_iter(names.map(|n| json!({"Name": n, "Action": "deny"})));
                let entry = json!({
                    "Kind": "service-intentions",
                    "Name": SERVICES[variant / 2 % 2],
                    "Sources": sources,
                    "Meta": { "team": (variant / 4).to_string() },
                });
                self.send("PUT", "/v1/config", "", &entry);
            }
            Deed::Delete(kind, which) => {
                let Some(id) = self.pick(kind, which) else { return };
                let path = match kind {
                    "intention" => "/v1/connect/intentions/{}".to_owned(),
                    "config" => "/v1/config/{}".to_owned(),
                    _ => format!("/v1/acl/{kind}/{{}}"),
                };
                self.send("DELETE", &path, &id, &json!({}));
            }
            Deed::Gap | Deed::Undo { .. } | Deed::UndoSeries(_) => unreachable!("{deed:?}"),
        }
    }

    fn write_record(&mut self, kind: &str, id: Option<String>, variant: usize) {
        let [first, second, third] = [1, 2, 4].map(|bit| usize::from(variant & bit != 0));
        let linked = |kind: &str, skipped: usize| {
            Value::from_iter(self.ids(kind).iter().skip(skipped).map(|id| json!({ "ID": id })))
        };
        let name = format!("{kind}-{first}");
        let label = third.to_string();
        let body = match kind {
            "config" => {
                let meta = json!({ "label": label });
                let entry =
                    json!({"Kind": "service-defaults", "Name": SERVICES[first], "Meta": meta});
                return self.send("PUT", "/v1/config", "", &entry);
            }
            "intention" => json!({
                "SourceName": SOURCES[first],
                "DestinationName": SERVICES[second],
                "Action": "allow",
                "Description": format!("{} {label}", SERVICES[second]),
            }),
            "policy" => {
                let rules = format!("key \"{second}\" {{ policy = \"read\" }}");
                json!({ "Name": name, "Description": label, "Rules": rules })
            }
            "role" => {
                json!({ "Name": name, "Description": label, "Policies": linked("policy", second) })
            }
            _ => json!({
                "Description": label,
                "Policies": linked("policy", second),
                "Roles": linked("role", first),
            }),
        };
        let (creation, path) = match kind {
            "intention" => ("POST", "/v1/connect/intentions".to_owned()),
            _ => ("PUT", format!("/v1/acl/{kind}")),
        };
        match id {
            Some(id) => self.send("PUT", &format!("{path}/{{}}"), &id, &body),
            None => self.send(creation, &path, "", &body),
        }
    }

    /// Takes note of the latest write, which may be the undo of `undone`.
    fn observe(&mut self, undone: Option<&Past>) {
        let id = self.cluster.index;
        let before = self.now.clone();
        self.now.contents = contents(&self.cluster.state);
        self.now.contents.retain(|object, _| !self.fixed.contains_key(object));
        let all = before.contents.keys().chain(self.now.contents.keys());
        let differs =
            |object: &&Object| before.contents.get(object) != self.now.contents.get(object);
        let objects = BTreeSet::from_iter(all.filter(differs).cloned());
        for object in &objects {
            let revision = match undone.filter(|past| past.objects.contains(object)) {
                Some(past) => past.before.revisions.get(object).copied().unwrap_or(0),
                None => id,
            };
            self.now.revisions.insert(object.clone(), revision);
            self.last_writes.insert(object.clone(), id);
        }
        if objects.is_empty() {
            return;
        }
        if self.cluster.stamp.replace(stamp()).is_none() {
            self.last_gap = id;
        } else {
            let after = self.now.clone();
            self.writes.push(Past { id, objects, before, after, is_undo: undone.is_some() });
        }
    }

    /// The answer to an operation, and the writes that it would make.
    fn plan<O: Operation>(
        &self,
        secret: &str,
        operation: O,
    ) -> Result<(O::Output, Vec<Op>), Refusal> {
        let who = self.cluster.acls.who(secret, NOW).unwrap();
        match plan(&self.cluster.plan_context(&who, secret), &operation.encode([0; 32])) {
            Plan::Answer(managed) => Ok((managed.decode::<O>()?, Vec::new())),
            Plan::Write(ops, Then::Answer(managed)) => Ok((managed.decode::<O>()?, ops)),
            other => panic!("{other:?}"),
        }
    }

    fn preview(&self, secret: &str, id: u64) -> Result<UndoPage, Refusal> {
        let selection = Selection { id: Some(id), ..Selection::default() };
        Ok(self.plan(secret, PreviewUndo { selection })?.0)
    }

    /// Checks that the limited token learns nothing of what it may not read, except that it stays.
    fn check_secrecy(&self, past: &Past) {
        let preview = self.preview(&self.limited, past.id);
        let forced = self.plan(&self.limited, UndoRecords { write: (past.id, true) });
        let mut shown = format!("{preview:?} {:?}", forced.err());
        if let Ok(page) = &preview {
            let versions = page.steps.iter().flat_map(|s| s.current.iter().chain(&s.restored));
            let values = Vec::from_iter(versions.filter_map(Version::bytes)).concat();
            shown += &String::from_utf8_lossy(&values);
            let is_partial = (1..past.objects.len()).contains(&page.steps.len());
            assert!(!is_partial || shown.contains("may not read"), "{shown}");
        }
        assert!(!shown.contains(HIDDEN), "{shown}");
    }

    /// Whether the intentions that an undo of `past` leaves alone have another `Meta` for their
    /// config entry than the `old` one would bring back.
    fn has_other_meta(&self, past: &Past, old: &Value) -> bool {
        let team =
            |rule: &Value| rule["meta"].get("team").or(rule["entry_meta"].get("team")).cloned();
        let mut others = self.now.contents.iter().filter(|(o, _)| !past.objects.contains(*o));
        others.any(|(_, other)| {
            let differs = team(old).zip(team(other)).is_some_and(|(a, b)| a != b);
            differs && other["destination"] == old["destination"]
        })
    }

    /// Checks the status of an object. An undo writes it unasked only if it has no later change.
    fn check_status(&self, past: &Past, object: &Object, status: Status) {
        let now = self.now.contents.get(object);
        let old = past.before.contents.get(object);
        let is_intact = self.now.revisions.get(object) == past.after.revisions.get(object);
        let is_untouched = self.last_writes[object] == past.id;
        // After a gap, only the indexes prove anything, and other intentions can raise an index.
        // An undo also counts as changed again if other undos have led back to its result.
        let may_be_unsure = match self.last_gap > past.id {
            true => !is_untouched || object.0 == "intention",
            false => past.is_undo && !is_untouched,
        };
        let due: &[Status] = if now.iter().chain(&old).any(|key| key["is_locked"] == true) {
            &[Status::Locked]
        } else if now == old {
            &[Status::Done]
        } else if !is_intact || old.is_some_and(|old| self.has_other_meta(past, old)) {
            &[Status::Conflict]
        } else if may_be_unsure {
            &[Status::Ready, Status::Conflict]
        } else {
            &[Status::Ready]
        };
        assert!(
            due.contains(&status),
            "{object:?} of change {} is {status:?}, and not {due:?}",
            past.id
        );
    }

    /// Checks that each token and role has the links from before `past`, or is in a warning.
    fn check_links(&self, past: &Past, missing: &BTreeSet<Object>, warnings: &str) {
        let existed = |id: &str| past.before.contents.keys().any(|object| object.1 == id);
        let exists = |id: &str| self.now.contents.keys().any(|object| object.1 == id);
        for (holder, old) in &past.before.contents {
            let Some(now) = self.now.contents.get(holder) else { continue };
            let is_named = |content: &Value| match holder.0 {
                "token" => warnings.contains(&holder.1),
                _ => warnings.contains(content["name"].as_str().unwrap()),
            };
            for link in links(old).into_iter().filter(|link| existed(link)) {
                let is_back = missing.iter().any(|object| object.1 == link);
                if is_back && !links(now).contains(&link) {
                    let is_vague = self.last_gap > past.id && warnings.contains("to name them all");
                    assert!(is_named(now) || is_vague, "{holder:?} lacks {link}: {warnings}");
                }
                let is_restored = self.last_writes[holder] == self.cluster.index;
                if is_restored && !exists(link) {
                    assert!(is_named(now), "{holder:?} lacks the deleted {link}: {warnings}");
                }
            }
        }
    }

    /// Undoes a write as an agent does, and checks the preview and the result.
    fn undo(&mut self, past: &Past, is_forced: bool) {
        self.cluster.stamp = Some(stamp());
        self.check_secrecy(past);
        let preview = self.preview(&self.root, past.id);
        let changes_only_ttl = |object: &Object| {
            let [old, new] = [&past.before, &past.after].map(|at| at.contents.get(object));
            let is_same = |field: &str| old.zip(new).is_some_and(|(a, b)| a[field] == b[field]);
            object.0 == KV && ["value", "flags", "is_locked"].into_iter().all(is_same)
        };
        if past.objects.iter().any(|object| object.0 == "token" || changes_only_ttl(object)) {
            return assert!(matches!(preview, Err(Refusal::Invalid(_))), "{preview:?}");
        }
        let UndoPage { steps, warnings, .. } = preview.unwrap();
        assert_eq!(steps.len(), past.objects.len(), "{steps:?}");
        for (object, step) in past.objects.iter().zip(&steps) {
            self.check_status(past, object, step.status);
        }

        let has_conflict = steps.iter().any(|step| step.status == Status::Conflict);
        let is_refused = has_conflict && !is_forced;
        let written = Vec::from_iter(steps.iter().filter(|step| step.status.writes()));
        if written.is_empty() {
            return;
        }
        let mut missing = past.objects.clone();
        missing.retain(|object| !self.now.contents.contains_key(object));
        if steps[0].kind == KV {
            if is_refused {
                return;
            }
            let ops = written.into_iter().flat_map(UndoStep::key_ops);
            let outcome = self.write_keys(ops.chain([Op::undo_mark(past.id)]).collect());
            assert!(matches!(outcome, Outcome::Found(_)), "{outcome:?}");
        } else {
            match self.plan(&self.root, UndoRecords { write: (past.id, is_forced) }) {
                Ok((_, ops)) if !is_refused => self.cluster.apply(ops),
                Err(Refusal::Conflict(_)) if is_refused => return,
                Err(Refusal::Conflict(why)) if why.contains(" first") => return,
                other => panic!("{other:?} for {steps:?}"),
            }
        }
        self.observe(Some(past));
        for (object, step) in past.objects.iter().zip(&steps) {
            if step.status.writes() {
                assert_eq!(self.now.contents.get(object), past.before.contents.get(object));
            }
        }
        self.check_links(past, &missing, &warnings.concat());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn undos_of_keys_follow_the_model(deeds in history(deeds_on_keys())) {
        Model::new().play(&deeds);
    }

    #[test]
    fn undos_of_intentions_and_config_entries_follow_the_model(
        deeds in history(prop_oneof![
            4 => deeds_on(&["intention", "intention", "config"]),
            1 => (0..8usize).prop_map(Deed::WriteSources),
        ]),
    ) {
        Model::new().play(&deeds);
    }

    #[test]
    fn undos_of_policies_and_roles_follow_the_model(
        deeds in history(deeds_on(&["policy", "role", "token"])),
    ) {
        let create = |kind| Deed::Write { kind, edited: None, variant: 0 };
        let linked = ["policy", "role", "token"].map(create);
        Model::new().play(&[&linked[..], &deeds].concat());
    }
}

#[test]
fn a_source_does_not_bring_back_the_old_meta_of_its_config_entry() {
    let mut model = Model::new();
    // The entry has two sources, loses one, and is written with the other and a new `Meta`.
    let deeds = [Deed::WriteSources(1), Deed::Delete("intention", 1), Deed::WriteSources(4)];
    for deed in &deeds {
        model.write(deed);
        model.observe(None);
    }
    let steps = model.preview(&model.root, model.writes[1].id).unwrap().steps;
    let found = Vec::from_iter(steps.iter().map(|step| (step.name.as_str(), step.status)));
    assert_eq!(found, [("api => shop", Status::Conflict)]);
}

#[test]
fn a_key_that_a_later_transaction_replaces_by_itself_is_no_conflict() {
    let mut model = Model::new();
    let op = |name: &str, verb| Op { key: name.into(), verb };
    for [a, b] in [[0, 0], [1, 0], [1, 1]] {
        let set = |name, value: u8| op(name, Verb::Set(vec![value].into(), 0));
        model.write_keys(vec![op("app/", Verb::DeleteTree), set("app/a", a), set("app/b", b)]);
        model.observe(None);
    }
    let steps = model.preview(&model.root, model.writes[1].id).unwrap().steps;
    let step = steps.iter().find(|step| step.name == "app/a").unwrap();
    assert_eq!(step.status, Status::Ready);
}

#[test]
fn an_undo_of_a_prefix_warns_if_the_token_may_miss_keys() {
    let mut model = Model::new();
    model.write(&Deed::Put(vec![(0, 0, 0, 0)]));
    model.observe(None);
    for (prefix, warnings) in [("app/", 0), ("ap", 1)] {
        let keys = Some(crate::journal::Keys::Prefix(prefix.into()));
        let selection = Selection { id: Some(model.writes[0].id), keys, ..Selection::default() };
        let (page, _) = model.plan(&model.limited, PreviewUndo { selection }).unwrap();
        assert_eq!(page.warnings.len(), warnings, "{prefix}: {:?}", page.warnings);
    }
}
