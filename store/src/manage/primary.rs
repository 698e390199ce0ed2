//! Replication from the primary datacenter to secondary ones.
//!
//! The primary datacenter owns the global tokens, policies and roles, and the intentions, config
//! entries and CA of the service mesh. Each secondary keeps a copy in its own Raft log, so that it
//! works while the WAN is down. Writes go to the primary. The tokens and policies of a secondary's
//! own hosts are its own.
//!
//! To find what has changed, the secondary's leader sends a digest for each group of records. The
//! answer has all records of the groups that differ, so neither side has to remember past requests.
//!
//! Without a replication token, a secondary has a *partial copy*: the tokens that were used there,
//! whose secrets entitle it to fetch them, with their roles and policies, and the roles and
//! policies that its local tokens link to. Each such record has a *mark* in the log, and
//! replication deletes only marked records. Reads of clients get the answers of both datacenters,
//! merged.
//!
//! Older versions replicate only ACLs, so the records of the mesh have separate requests. A
//! secondary manages these records itself until the primary has first answered such a request,
//! which another mark records.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{
    ca::{self, CA},
    hosts::{adoption::awaits_hosts, encoding::EnrolledHost, registry::records},
    intention, names,
    operation::{Handled, Step},
    request::{
        Group, Manage, Managed, News, PlanContext, Planned, RULES, answer, content, delete, mark,
    },
    token,
};
use crate::{
    access::{
        Access, NOBODY, Whole,
        records::{ANONYMOUS, Grants, MANAGEMENT, Role, Token},
    },
    encoding::{hex, rfc3339},
    state::{Key, Op, own::ACL_PREFIX, set},
};

/// The kinds of records that ACL replication copies.
const TOKENS: [&str; 3] = ["policy", "role", "token"];
/// The kinds of records that are replicated for the service mesh. The CA is replicated only if ACLs
/// are enabled.
const CONNECTIONS: [&str; 3] = ["intention", "config", CA];
/// Records are grouped for comparison by this many leading characters of their IDs.
const GROUP_PREFIX_LENGTH: usize = 2;
/// Approximate limit on one replication response, in bytes. The secondary datacenter gets the
/// remaining records with its next request.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// What a secondary datacenter without a replication token asks for: the tokens that were used
/// there, and the roles and policies that they need.
#[derive(Default, Serialize, Deserialize)]
pub struct Used {
    /// The secrets of the tokens that were used in the secondary datacenter.
    pub secrets: Vec<String>,
    digests: Digests,
    /// The IDs of the roles that the secondary's local tokens link to.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    roles: BTreeSet<String>,
    /// The IDs of the policies that the secondary's local tokens link to.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    policies: BTreeSet<String>,
}

/// How a secondary datacenter that replicates only some ACLs combines its answer to a read with
/// that of the primary.
#[derive(Serialize, Deserialize)]
pub struct ReadScope {
    /// Whether the secondary answers alone, because the caller's token or the requested token does
    /// not come from the primary.
    pub is_local: bool,
    /// The IDs of the records for which the secondary's version wins over the primary's.
    kept: BTreeSet<String>,
}

impl ReadScope {
    /// Merges the answers of this datacenter (`here`) and the primary (`there`). The primary's
    /// version of a record wins, unless its ID is in `kept`. The primary's local tokens are
    /// dropped, because they are not valid here.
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
            // The datacenters have different records under the requested name. The local one wins.
            (ours, theirs) if ours.is_object() && id(&ours) != id(&theirs) => here,
            _ => there,
        }
    }
}

/// The hash of each group of replicated records, by group name. For example, the group `token/3f`
/// has the tokens whose accessor ID begins with `3f`.
pub type Digests = BTreeMap<String, String>;
/// Groups of replicated records, by group name.
pub type Groups = BTreeMap<String, Group>;

/// The answer of a secondary datacenter's leader to a step of replication.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum Followed {
    /// The primary's response was applied. Says whether it has changed anything.
    Applied(bool),
    /// The next request to the primary, if this datacenter has no replication token and so
    /// replicates only the tokens that clients have used here.
    Used(Used),
    /// The next request to the primary, if all records are replicated.
    Digests(Digests),
}

fn kind(name: &str) -> &str {
    name.split('/').next().unwrap_or_default()
}

fn place(name: &str) -> Key {
    format!("{ACL_PREFIX}{name}").into()
}

/// The records of these `kinds` that `is_wanted` accepts, without local and expired tokens. They
/// are grouped for comparison: `token/3f` has the tokens whose accessor ID begins with `3f`.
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
        // Group config entries by a hash, because their names, unlike random IDs, often begin
        // alike.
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

/// Answers a secondary datacenter's replication request. `theirs` has its hash for each group of
/// tokens, policies and roles. Returns the primary's records of the groups whose hashes differ.
pub(super) fn compare(cx: &PlanContext<'_>, theirs: &Digests) -> Handled<Groups> {
    differing(groups(cx, &TOKENS, |_| true), theirs)
}

/// Like [`compare`], for intentions, config entries and CAs.
pub(super) fn compare_connections(
    cx: &PlanContext<'_>,
    request: &Manage,
    mut theirs: Digests,
) -> Handled<Groups> {
    // The secondaries of an open federation have no token until its adoption links them.
    let is_open = cx.acls.is_lenient() && awaits_hosts(cx.state);
    let may_copy_ca = cx.who.check_whole(Whole::Acl, Access::Write);
    if cx.acls.is_on() && (may_copy_ca.is_ok() || !is_open) {
        may_copy_ca?;
        // The secondary needs a CA to sign with, so create one first if necessary. The secondary
        // gets it with its next replication request.
        if let Some(plan) = ca::prepare(cx, request)? {
            return Ok(Step::Plan(plan));
        }
        return differing(groups(cx, &CONNECTIONS, |_| true), &theirs);
    }
    // Without ACLs, anybody may send this request, so the CA's private key must not be returned.
    // The secondary keeps its own CA.
    theirs.retain(|group, _| kind(group) != CA);
    differing(groups(cx, &CONNECTIONS, |name| kind(name) != CA), &theirs)
}

/// Answers a secondary datacenter that has no replication token. Returns what has changed about the
/// tokens whose secrets it presents, and about their roles and policies.
pub(super) fn compare_used(cx: &PlanContext<'_>, used: &Used) -> Handled<Groups> {
    let token_records = token_records(cx, &used.secrets);
    differing(groups(cx, &TOKENS, |name| token_records.contains(name)), &used.digests)
}

/// Like [`compare_used`], and also for the roles and policies that the secondary's local tokens
/// link to. These are requested by ID, and unlike a secret an ID proves no right to read them, so
/// this route is not offered to HTTP clients.
pub(super) fn compare_linked(cx: &PlanContext<'_>, used: &Used) -> Handled<Groups> {
    let mut names = token_records(cx, &used.secrets);
    names.extend(linked(cx, used.roles.iter().cloned(), used.policies.iter().cloned()));
    differing(groups(cx, &TOKENS, |name| names.contains(name)), &used.digests)
}

/// The record names, such as `token/ID`, of the global tokens with these secrets, and of their
/// roles and policies.
fn token_records(cx: &PlanContext<'_>, secrets: &[String]) -> BTreeSet<String> {
    let accessor = |secret: &String| match secret.as_str() {
        NOBODY => Some(ANONYMOUS),
        secret => cx.acls.accessor(secret),
    };
    // Anybody may send this list, so a repeated secret must not repeat the work for its token.
    let distinct = BTreeSet::from_iter(secrets);
    let found = distinct.into_iter().filter_map(accessor).filter_map(|id| token::find(cx, id));
    let mut names = BTreeSet::new();
    for (_, token) in found.filter(|(_, token)| !token.is_local) {
        names.insert(format!("token/{}", token.accessor));
        names.extend(linked(cx, token.roles, token.grants.policies));
    }
    names
}

/// The record names, such as `role/ID`, of these roles and policies, and of the roles' policies.
fn linked(
    cx: &PlanContext<'_>,
    roles: impl IntoIterator<Item = String>,
    policies: impl IntoIterator<Item = String>,
) -> Vec<String> {
    let mut names = Vec::new();
    let mut policies = Vec::from_iter(policies);
    for id in roles {
        policies.extend(cx.record::<Role>("role", &id).unwrap_or_default().grants.policies);
        names.push(format!("role/{id}"));
    }
    // Skip `global-management`, which every datacenter has anyway.
    names.extend(policies.iter().filter(|id| *id != MANAGEMENT).map(|id| format!("policy/{id}")));
    names
}

/// Whether a record is marked as fetched from the primary datacenter without a replication token.
fn is_marked(cx: &PlanContext<'_>, name: &str) -> bool {
    cx.state.own().get(&mark(name)).is_some()
}

/// Whether the anonymous token was given permissions in this datacenter. The primary's anonymous
/// token then does not replace it.
fn keeps_anonymous(cx: &PlanContext<'_>) -> bool {
    let has_rights = |t: &Token| t.grants != Grants::default() || !t.roles.is_empty();
    !is_marked(cx, &format!("token/{ANONYMOUS}"))
        && token::find(cx, ANONYMOUS).is_some_and(|(_, token)| has_rights(&token))
}

/// The names of the tokens and policies of this datacenter's hosts.
fn host_records(cx: &PlanContext<'_>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for host in records(cx.state).map(EnrolledHost::of) {
        names.extend(host.tokens().map(|id| format!("token/{id}")));
        names.insert(format!("policy/{}", host.accessor));
    }
    names
}

/// Whether a secondary datacenter that has never replicated all ACLs has records which the
/// primary's would replace.
pub(super) fn has_own_records(cx: &PlanContext<'_>) -> bool {
    let mut kept = host_records(cx);
    kept.extend([format!("policy/{MANAGEMENT}"), format!("token/{ANONYMOUS}")]);
    let acls = groups(cx, &TOKENS, |name| !kept.contains(name) && !is_marked(cx, name));
    let has_rules = || !groups(cx, &CONNECTIONS, |name| kind(name) != CA).is_empty();
    !acls.is_empty() || keeps_anonymous(cx) || !is_marked(cx, RULES) && has_rules()
}

/// Decides how a client's read of ACLs involves the primary datacenter. `item` is the variable part
/// of its path, which may be the accessor or the secret of a token.
pub(super) fn read_scope(cx: &PlanContext<'_>, item: &str) -> ReadScope {
    // Replication without a replication token marks the records that it fetches. Unmarked records
    // were here before, and replication does not update them, so reads show their local version.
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

/// One step of ACL replication in a secondary datacenter. Applies the primary's response in `news`,
/// or without one returns what to ask the primary. With `is_partial`, only the tokens that were
/// used here are replicated.
pub(super) fn follow(
    cx: &PlanContext<'_>,
    news: Option<&News>,
    is_partial: bool,
) -> Handled<Followed> {
    let of_hosts = host_records(cx);
    let is_copy = |name: &str| !of_hosts.contains(name) && (!is_partial || is_marked(cx, name));
    let ours = groups(cx, &TOKENS, is_copy);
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
        // Do not ask for roles and policies that exist here but are not marked as fetched from the
        // primary. They would be marked, and then deleted once no local token links to them.
        for (kind, ids) in [("role", &mut used.roles), ("policy", &mut used.policies)] {
            ids.retain(|id| cx.entry(kind, id).is_none() || is_marked(cx, &format!("{kind}/{id}")));
        }
        return Ok(Step::Done(Vec::new(), Followed::Used(used)));
    };
    let stays = |name: &str| {
        of_hosts.contains(name)
            || is_partial && name.strip_prefix("token/") == Some(ANONYMOUS) && keeps_anonymous(cx)
    };
    let mut ops = Vec::new();
    let none = Group::new();
    for (name, theirs) in news {
        let ours = ours.get(name).unwrap_or(&none);
        for name in ours.keys().filter(|name| !theirs.contains_key(*name)) {
            if is_partial {
                ops.push(delete(mark(name)));
            }
            ops.push(delete(place(name)));
        }
        let changed = theirs.iter().filter(|(name, text)| ours.get(*name) != Some(text));
        for (name, text) in changed.filter(|(name, _)| !stays(name)) {
            if is_partial {
                ops.push(set(mark(name), ""));
            }
            ops.push(set(place(name), text.clone()));
        }
    }
    let applied = Followed::Applied(!ops.is_empty());
    Ok(Step::Done(ops, applied))
}

/// One step of replicating intentions, config entries and CAs in a secondary datacenter. Applies
/// the primary's response in `news`, or without one returns the digests to send to the primary.
pub(super) fn follow_connections(cx: &PlanContext<'_>, news: Option<&News>) -> Handled<Followed> {
    let ours = groups(cx, &CONNECTIONS, |_| true);
    let Some(News::Groups(news)) = news else {
        let digests = ours.iter().map(|(name, group)| (name.clone(), digest(group))).collect();
        return Ok(Step::Done(Vec::new(), Followed::Digests(digests)));
    };
    let none = Group::new();
    let mut old = BTreeMap::new();
    let mut new = BTreeMap::new();
    for (name, theirs) in news {
        let ours = ours.get(name).unwrap_or(&none);
        old.extend(ours.iter().filter(|(name, text)| theirs.get(*name) != Some(text)));
        new.extend(theirs.iter().filter(|(name, text)| ours.get(*name) != Some(text)));
    }
    // Each intention reserves its pair of source and destination in a separate entry. Release all
    // old reservations before making the new ones, because a pair can move to another intention.
    let names = |all: &BTreeMap<&String, &String>| -> BTreeSet<Key> {
        let rules = all.iter().filter(|(name, _)| kind(name) == "intention");
        let rules = rules.filter_map(|(_, text)| serde_json::from_str(text).ok());
        rules.map(|rule| names::key_of("intention", &intention::pair(&rule))).collect()
    };
    let old_names = names(&old);
    let new_names = names(&new);
    let gone = old.keys().filter(|name| !new.contains_key(*name)).map(|name| place(name));
    let mut ops: Vec<Op> = gone.chain(old_names).map(delete).collect();
    ops.extend(new.iter().map(|(name, text)| set(place(name), text.to_string())));
    ops.extend(new_names.into_iter().map(|key| set(key, "")));
    let has_ca = new.keys().any(|name| kind(name) == CA);
    let mut marks = vec![mark(RULES)];
    if has_ca {
        marks.push(mark(CA));
    }
    marks.retain(|key| cx.state.own().get(key).is_none());
    ops.extend(marks.into_iter().map(|key| set(key, "")));
    let applied = Followed::Applied(!ops.is_empty());
    Ok(Step::Done(ops, applied))
}

pub(super) fn names_local_token(cx: &PlanContext<'_>, request: &Manage) -> bool {
    let accessor = request.item.trim_end_matches("/clone");
    cx.record::<Token>("token", accessor).is_some_and(|token| token.is_local)
}

/// Whether the caller has no token that the primary knows.
pub(super) fn has_local_token(cx: &PlanContext<'_>, _: &Manage) -> bool {
    cx.acls.is_local(cx.secret) != Some(false)
}

pub(super) fn names_host_policy(cx: &PlanContext<'_>, request: &Manage) -> bool {
    EnrolledHost::owner_of(cx, &request.item).is_some_and(|host| host.accessor == request.item)
}

/// `GET /v1/acl/replication`: the status of ACL replication from the primary datacenter.
pub(super) fn status(cx: &PlanContext<'_>) -> Planned {
    let replication = cx.replication;
    let primary = cx.primary.unwrap_or_default();
    let is_copy = !primary.is_empty();
    let time = |ms| match ms {
        0 => "0001-01-01T00:00:00Z".to_owned(),
        ms => rfc3339(ms),
    };
    let (failed, why) = replication.failure.clone().unwrap_or_default();
    let index = cx.state.own().index_of_tree(ACL_PREFIX);
    let index = if replication.success > 0 { index } else { 0 };
    let status = json!({
        "Enabled": is_copy, "Running": is_copy, "SourceDatacenter": primary,
        "ReplicationType": if is_copy { "tokens" } else { "" },
        "ReplicatedIndex": index, "ReplicatedRoleIndex": index, "ReplicatedTokenIndex": index,
        "LastSuccess": time(replication.success), "LastError": time(failed),
        "LastErrorMessage": why,
    });
    answer(&status)
}
