//! One datacenter keeps the tokens, policies and roles of all, and the rules and the CA for
//! connections between services. The others have a copy in their own log, so all that works while
//! the line between them is cut. Changes go to the first one.
//!
//! To find what has changed, the leader of the copy sends a digest for each group of entries. The
//! answer contains the groups that differ, whole. So it does not matter what either side remembers.
//!
//! Without a token for that, a copy has only what belongs to the tokens that somebody has used
//! there. Their secrets are enough to ask for it. The log has a mark for each of these entries, so
//! that all others stay. It also keeps the roles and policies that its local tokens link to. Reads
//! of clients get the answers of both datacenters, merged.
//!
//! Older versions know only tokens. So the rest has requests of its own, and counts here until the
//! first one knows it, too: the log has a mark for that.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{
    ca::{self, CA},
    intention, names,
    operation::{Handled, Step},
    request::{Group, Manage, Managed, News, PlanContext, Planned, answer, content, delete, mark},
    token,
};
use crate::{
    access::{
        NOBODY,
        records::{ANONYMOUS, Grants, MANAGEMENT, Role, Token},
    },
    encoding::{hex, rfc3339},
    state::{Key, Op, own::ACL_PREFIX, set},
};

/// What is copied of tokens.
const TOKENS: [&str; 3] = ["policy", "role", "token"];
/// What is copied for connections between services. Without access control, the last one is not.
const CONNECTIONS: [&str; 3] = ["intention", "config", CA];
/// The mark of a copy of intentions and config entries.
pub(super) const RULES: &str = "rules";
/// The length of the part of an ID that names a group.
const GROUP_PREFIX_LENGTH: usize = 2;
/// Size of an answer in bytes. What is left out comes with the next one.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The tokens that somebody has used in a copy, and what it has for them.
#[derive(Default, Serialize, Deserialize)]
pub struct Used {
    /// Their secrets.
    pub secrets: Vec<String>,
    digests: Digests,
    /// The IDs of the roles of its local tokens.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    roles: BTreeSet<String>,
    /// Those of their policies.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    policies: BTreeSet<String>,
}

/// What a partial copy leaves to the primary datacenter when a client reads.
#[derive(Serialize, Deserialize)]
pub struct ReadScope {
    /// Whether it answers alone: the caller's token, or the one that is read, is its own.
    pub is_local: bool,
    /// The IDs of the records that count here, whatever the primary datacenter has.
    kept: BTreeSet<String>,
}

impl ReadScope {
    /// Merges the answers of both datacenters. The primary's version of a record is the newer one,
    /// and its local tokens do not exist here.
    pub fn merge(&self, here: Managed, there: Managed) -> Managed {
        if there.status != 200 {
            return here;
        }
        let parse =
            |answer: &Managed| serde_json::from_str::<Value>(&answer.body).unwrap_or_default();
        let id = |record: &Value| {
            let id = record.get("AccessorID").unwrap_or(&record["ID"]);
            id.as_str().unwrap_or_default().to_owned()
        };
        let is_foreign =
            |record: &Value| record["Local"] == true || self.kept.contains(&id(record));
        match (parse(&here), parse(&there)) {
            (Value::Array(mut ours), Value::Array(mut theirs)) => {
                theirs.retain(|record| !is_foreign(record));
                let ids: BTreeSet<String> = theirs.iter().map(id).collect();
                ours.retain(|record| !ids.contains(&id(record)));
                ours.extend(theirs);
                Managed::json(&Value::Array(ours))
            }
            (_, theirs) if is_foreign(&theirs) => here,
            // Both have one with this name.
            (ours, theirs) if ours.is_object() && id(&ours) != id(&theirs) => here,
            _ => there,
        }
    }
}

/// The digest of each group.
pub type Digests = BTreeMap<String, String>;
/// The groups that differ.
pub type Groups = BTreeMap<String, Group>;

/// What the leader of a copy says.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum Followed {
    /// Whether there was something new.
    Applied(bool),
    /// What a partial copy has.
    Used(Used),
    /// What a whole copy has.
    Digests(Digests),
}

fn kind(name: &str) -> &str {
    name.split('/').next().unwrap_or_default()
}

fn place(name: &str) -> Key {
    format!("{ACL_PREFIX}{name}").into()
}

/// The entries of some kinds, in groups such as `token/3f`.
fn groups(cx: &PlanContext<'_>, kinds: &[&str], is_wanted: impl Fn(&str) -> bool) -> Groups {
    let mut all = Groups::new();
    for (key, entry) in cx.state.own().tree(ACL_PREFIX) {
        let name = key.strip_prefix(ACL_PREFIX).unwrap_or_default();
        let Some((kind, id)) = name.split_once('/').filter(|(kind, _)| kinds.contains(kind)) else {
            continue;
        };
        let stays_here = |token: Token| token.is_local || token.is_expired(cx.now);
        if !is_wanted(name) || kind == "token" && stays_here(content(entry)) {
            continue;
        }
        let text = String::from_utf8_lossy(&entry.value).into_owned();
        // Many names begin alike, but no IDs.
        let hash = || hex(&Sha256::digest(id)[..GROUP_PREFIX_LENGTH / 2]);
        let start =
            if kind == "config" { hash() } else { id.chars().take(GROUP_PREFIX_LENGTH).collect() };
        let group = format!("{kind}/{start}");
        all.entry(group).or_default().insert(name.to_owned(), text);
    }
    all
}

fn digest(group: &Group) -> String {
    let mut hash = Sha256::new();
    for text in group.iter().flat_map(|(name, text)| [name, text]) {
        hash.update((text.len() as u64).to_le_bytes());
        hash.update(text);
    }
    hex(&hash.finalize()[..8])
}

/// What the copy of another datacenter lacks.
pub(super) fn compare(cx: &PlanContext<'_>, theirs: &Digests) -> Handled<Groups> {
    differing(groups(cx, &TOKENS, |_| true), theirs)
}

/// The same for connections between services.
pub(super) fn compare_connections(
    cx: &PlanContext<'_>,
    request: &Manage,
    mut theirs: Digests,
) -> Handled<Groups> {
    if cx.acls.is_on() {
        // They need one to sign with. It comes with the next answer.
        if let Some(plan) = ca::prepare(cx, request)? {
            return Ok(Step::Plan(plan));
        }
        return differing(groups(cx, &CONNECTIONS, |_| true), &theirs);
    }
    // Everybody may ask, and nobody may have its key. So they keep their own CA.
    theirs.retain(|group, _| kind(group) != CA);
    differing(groups(cx, &CONNECTIONS, |name| kind(name) != CA), &theirs)
}

/// The same for a copy that has only what belongs to tokens whose secrets it knows.
pub(super) fn compare_used(cx: &PlanContext<'_>, used: &Used) -> Handled<Groups> {
    let belongings = belongings(cx, &used.secrets);
    differing(groups(cx, &TOKENS, |name| belongings.contains(name)), &used.digests)
}

/// The same with what its local tokens link to. An ID is no secret, so no client may ask.
pub(super) fn compare_linked(cx: &PlanContext<'_>, used: &Used) -> Handled<Groups> {
    let mut names = belongings(cx, &used.secrets);
    names.extend(linked(cx, used.roles.iter().cloned(), used.policies.iter().cloned()));
    differing(groups(cx, &TOKENS, |name| names.contains(name)), &used.digests)
}

/// The names of the tokens with these secrets, and of their roles and policies.
fn belongings(cx: &PlanContext<'_>, secrets: &[String]) -> BTreeSet<String> {
    let accessor = |secret: &String| match secret.as_str() {
        NOBODY => Some(ANONYMOUS),
        secret => cx.acls.accessor(secret),
    };
    let found = secrets.iter().filter_map(accessor).filter_map(|id| token::find(cx, id));
    let mut names = BTreeSet::new();
    for (_, token) in found.filter(|(_, token)| !token.is_local) {
        names.insert(format!("token/{}", token.accessor));
        names.extend(linked(cx, token.roles, token.grants.policies));
    }
    names
}

/// The names of these roles and policies, and of the policies of the roles.
fn linked(
    cx: &PlanContext<'_>,
    roles: impl IntoIterator<Item = String>,
    policies: impl IntoIterator<Item = String>,
) -> Vec<String> {
    let (mut names, mut policies) = (Vec::new(), Vec::from_iter(policies));
    for id in roles {
        policies.extend(cx.record::<Role>("role", &id).unwrap_or_default().grants.policies);
        names.push(format!("role/{id}"));
    }
    // That one exists everywhere.
    names.extend(policies.iter().filter(|id| *id != MANAGEMENT).map(|id| format!("policy/{id}")));
    names
}

/// Whether a partial copy has this entry from the primary datacenter.
fn is_marked(cx: &PlanContext<'_>, name: &str) -> bool {
    cx.state.own().get(&mark(name)).is_some()
}

/// What everybody may do here counts before what they may do there.
fn keeps_anonymous(cx: &PlanContext<'_>) -> bool {
    let has_rights = |t: &Token| t.grants != Grants::default() || !t.roles.is_empty();
    !is_marked(cx, &format!("token/{ANONYMOUS}"))
        && token::find(cx, ANONYMOUS).is_some_and(|(_, token)| has_rights(&token))
}

/// `item`: what a client reads. It can be the accessor or the secret of a token.
pub(super) fn read_scope(cx: &PlanContext<'_>, item: &str) -> ReadScope {
    // A former replication token has left them, and nothing updates them.
    let unmarked = groups(cx, &TOKENS, |name| !is_marked(cx, name)).into_values().flatten();
    let mut kept: BTreeSet<_> =
        unmarked.filter_map(|(name, _)| Some(name.split_once('/')?.1.to_owned())).collect();
    kept.retain(|id| id != ANONYMOUS || keeps_anonymous(cx));
    let token = cx.record::<Token>("token", cx.acls.accessor(item).unwrap_or(item));
    let is_local = !is_marked(cx, &format!("token/{}", cx.who.accessor()))
        || token.is_some_and(|token| token.is_local);
    ReadScope { is_local, kept }
}

fn differing(mut ours: Groups, theirs: &Digests) -> Handled<Groups> {
    for group in theirs.keys() {
        ours.entry(group.clone()).or_default();
    }
    ours.retain(|name, group| theirs.get(name) != Some(&digest(group)));
    let mut size = 0;
    ours.retain(|_, group| {
        let is_next = size < MAX_RESPONSE_BYTES;
        size += group.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>();
        is_next
    });
    Ok(Step::Done(Vec::new(), ours))
}

/// Says what this copy has, and takes over what the primary datacenter has said. `is_partial`:
/// this is about the tokens that somebody has used here.
pub(super) fn follow(
    cx: &PlanContext<'_>,
    news: Option<&News>,
    is_partial: bool,
) -> Handled<Followed> {
    let ours = groups(cx, &TOKENS, |name| !is_partial || is_marked(cx, name));
    let Some(News::Groups(news)) = news else {
        let digests = ours.iter().map(|(name, group)| (name.clone(), digest(group))).collect();
        if !is_partial {
            return Ok(Step::Done(Vec::new(), Followed::Digests(digests)));
        }
        let tokens = ours.values().flatten().filter(|(name, _)| name.starts_with("token/"));
        let tokens = tokens.filter_map(|(_, text)| serde_json::from_str::<Token>(text).ok());
        let secrets = tokens.map(|token| token.secret).chain([NOBODY.into()]).collect();
        let mut used = Used { secrets, digests, ..Used::default() };
        for token in cx.entries("token").map(content::<Token>).filter(|token| token.is_local) {
            used.roles.extend(token.roles);
            used.policies.extend(token.grants.policies);
        }
        // What is here without a mark has to stay when these tokens are gone.
        for (kind, ids) in [("role", &mut used.roles), ("policy", &mut used.policies)] {
            ids.retain(|id| cx.entry(kind, id).is_none() || is_marked(cx, &format!("{kind}/{id}")));
        }
        return Ok(Step::Done(Vec::new(), Followed::Used(used)));
    };
    let stays = |name: &str| {
        is_partial && name.strip_prefix("token/") == Some(ANONYMOUS) && keeps_anonymous(cx)
    };
    let mut ops = Vec::new();
    let none = Group::new();
    for (name, theirs) in news {
        let ours = ours.get(name).unwrap_or(&none);
        for name in ours.keys().filter(|name| !theirs.contains_key(*name)) {
            ops.extend(is_partial.then(|| delete(mark(name))));
            ops.push(delete(place(name)));
        }
        let changed = theirs.iter().filter(|(name, text)| ours.get(*name) != Some(text));
        for (name, text) in changed.filter(|(name, _)| !stays(name)) {
            ops.extend(is_partial.then(|| set(mark(name), "")));
            ops.push(set(place(name), text.clone()));
        }
    }
    let applied = Followed::Applied(!ops.is_empty());
    Ok(Step::Done(ops, applied))
}

/// The same as [`follow`] for connections between services.
pub(super) fn follow_connections(cx: &PlanContext<'_>, news: Option<&News>) -> Handled<Followed> {
    let ours = groups(cx, &CONNECTIONS, |_| true);
    let Some(News::Groups(news)) = news else {
        let digests = ours.iter().map(|(name, group)| (name.clone(), digest(group))).collect();
        return Ok(Step::Done(Vec::new(), Followed::Digests(digests)));
    };
    let none = Group::new();
    let (mut old, mut new) = (BTreeMap::new(), BTreeMap::new());
    for (name, theirs) in news {
        let ours = ours.get(name).unwrap_or(&none);
        old.extend(ours.iter().filter(|(name, text)| theirs.get(*name) != Some(text)));
        new.extend(theirs.iter().filter(|(name, text)| ours.get(*name) != Some(text)));
    }
    // A name can move from one intention to another.
    let names = |all: &BTreeMap<&String, &String>| -> BTreeSet<Key> {
        let rules = all.iter().filter(|(name, _)| kind(name) == "intention");
        let rules = rules.filter_map(|(_, text)| serde_json::from_str(text).ok());
        rules.map(|rule| names::key_of("intention", &intention::pair(&rule))).collect()
    };
    let (old_names, new_names) = (names(&old), names(&new));
    let gone = old.keys().filter(|name| !new.contains_key(*name)).map(|name| place(name));
    let mut ops: Vec<Op> = gone.chain(old_names).map(delete).collect();
    ops.extend(new.iter().map(|(name, text)| set(place(name), text.to_string())));
    ops.extend(new_names.into_iter().map(|key| set(key, "")));
    let has_ca = new.keys().any(|name| kind(name) == CA);
    let marks = [(RULES, true), (CA, has_ca)].into_iter().filter(|(_, is)| *is);
    let marks = marks.map(|(name, _)| mark(name));
    ops.extend(marks.filter(|key| cx.state.own().get(key).is_none()).map(|key| set(key, "")));
    let applied = Followed::Applied(!ops.is_empty());
    Ok(Step::Done(ops, applied))
}

pub(super) fn names_local_token(cx: &PlanContext<'_>, request: &Manage) -> bool {
    let accessor = request.item.trim_end_matches("/clone");
    cx.record::<Token>("token", accessor).is_some_and(|token| token.is_local)
}

/// `GET /v1/acl/replication`: how the copy is.
pub(super) fn status(cx: &PlanContext<'_>) -> Planned {
    let (copying, primary) = (cx.copying, cx.primary.unwrap_or_default());
    let is_copy = !primary.is_empty();
    let time = |ms| match ms {
        0 => "0001-01-01T00:00:00Z".to_owned(),
        ms => rfc3339(ms),
    };
    let (failed, why) = copying.failure.clone().unwrap_or_default();
    let index = cx.state.own().index_of_tree(ACL_PREFIX);
    let index = if copying.success > 0 { index } else { 0 };
    let status = json!({
        "Enabled": is_copy, "Running": is_copy, "SourceDatacenter": primary,
        "ReplicationType": if is_copy { "tokens" } else { "" },
        "ReplicatedIndex": index, "ReplicatedRoleIndex": index, "ReplicatedTokenIndex": index,
        "LastSuccess": time(copying.success), "LastError": time(failed), "LastErrorMessage": why,
    });
    answer(&status)
}
