//! The limits of what clients store through the leader: the length of fields, and a quota for each
//! kind of record. Every agent keeps these records in memory.
//!
//! Only growth is refused. A record that an earlier version has stored above a limit can be read,
//! changed and deleted.

use std::collections::BTreeSet;

use serde_json::Value;

use super::request::{Manage, Managed, Plan, PlanContext, Planned, Question, Then, content};
use crate::{
    limits::{
        LimitError, MAX_DESCRIPTION_BYTES, MAX_NAME_BYTES, check_certificate_names, check_length,
    },
    state::{Entry, Op, Verb, own::ACL_PREFIX},
};

/// Maximum length of the key of a new record of any kind. No quota counts keys. The longest valid
/// ones have two service names.
const MAX_KEY_BYTES: usize = 2048;

/// A field of a record: its name in the Raft log and in the API, and its maximum length in bytes.
type FieldLimit = (&'static str, &'static str, usize);

const DESCRIPTION: FieldLimit = ("description", "Description", MAX_DESCRIPTION_BYTES);
const DISPLAY_NAME: FieldLimit = ("display_name", "DisplayName", MAX_DESCRIPTION_BYTES);
const TOKEN_NAME: FieldLimit = ("name", "Name", MAX_DESCRIPTION_BYTES);
const NAME_FORMAT: FieldLimit = ("name_format", "TokenNameFormat", MAX_DESCRIPTION_BYTES);
const BIND_NAME: FieldLimit = ("name", "BindName", MAX_NAME_BYTES);

/// The limits for each kind of record, as: its name in store keys, its name in error messages, the
/// quota for all its records in MiB, and its fields of limited length.
const KINDS: [(&str, &str, usize, &[FieldLimit]); 9] = [
    ("token", "tokens", 128, &[DESCRIPTION, TOKEN_NAME]),
    ("policy", "policies", 64, &[DESCRIPTION]),
    ("role", "roles", 16, &[DESCRIPTION]),
    ("method", "auth methods", 16, &[DESCRIPTION, DISPLAY_NAME, NAME_FORMAT]),
    ("binding", "binding rules", 16, &[DESCRIPTION, BIND_NAME]),
    ("query", "prepared queries", 16, &[("Name", "Name", MAX_NAME_BYTES)]),
    ("intention", "intentions", 128, &[]),
    ("config", "config entries", 64, &[]),
    ("acme", "ACME accounts", 32, &[("accessor", "AccessorID", MAX_NAME_BYTES)]),
];

/// Returns `plan` unchanged, or an error if its writes exceed a field limit or a quota.
pub(super) fn check(cx: &PlanContext<'_>, request: &Manage, plan: Plan) -> Planned {
    match &plan {
        // Two kinds of writes are exempt: replication, which the primary datacenter has checked,
        // and the ACL bootstrap, because an operator who has lost all tokens needs a new one to
        // delete others.
        Plan::Write(..) if request.news.is_some() => {}
        Plan::Write(_, Then::ShowFirst(_)) => {}
        Plan::Write(ops, _) => check_write(cx, ops)?,
        Plan::Ask(question) => check_question(question).map_err(Managed::wrong)?,
        _ => {}
    }
    Ok(plan)
}

fn check_question(question: &Question) -> Result<(), LimitError> {
    let Question::Sign(order) = question else { return Ok(()) };
    let Some(leaf) = &order.leaf else { return Ok(()) };
    check_certificate_names(&leaf.names)?;
    check_length("the service name", &leaf.service, MAX_NAME_BYTES)
}

/// Refuses a new key that is too long, and a check-and-set of a key that an earlier operation has
/// written. Such a check-and-set would fail however often the request is planned again.
fn check_keys(cx: &PlanContext<'_>, ops: &[Op]) -> Result<(), Managed> {
    let mut written = BTreeSet::new();
    for Op { key, verb } in ops {
        match verb {
            Verb::Cas(..) if written.contains(key) => {
                return Err(Managed::wrong(format!(
                    "the request writes the record {key} twice; remove one of two names that \
                     differ only in case"
                )));
            }
            Verb::Set(value, flags) | Verb::Cas(value, flags, _) => {
                let old = cx.state.own().get(key);
                if old.is_none() {
                    check_length("the record's key", key, MAX_KEY_BYTES).map_err(Managed::wrong)?;
                }
                // A write that changes nothing keeps the index of the record.
                if old.is_none_or(|old| old.value != *value || old.flags != *flags) {
                    written.insert(key);
                }
            }
            Verb::Delete | Verb::DeleteCas(_) => _ = written.remove(key),
            _ => {}
        }
    }
    Ok(())
}

fn check_write(cx: &PlanContext<'_>, ops: &[Op]) -> Result<(), Managed> {
    for (kind, plural, quota_mib, fields) in KINDS {
        let prefix = format!("{ACL_PREFIX}{kind}/");
        let mut added = 0;
        let mut removed = 0;
        for op in ops.iter().filter(|op| op.key.starts_with(&prefix)) {
            let old = cx.state.own().get(&op.key);
            match &op.verb {
                Verb::Set(value, _) | Verb::Cas(value, ..) => {
                    added += value.len();
                    check_fields(fields, value, old)?;
                }
                Verb::Delete | Verb::DeleteCas(_) => {}
                _ => continue,
            }
            removed += old.map_or(0, |entry| entry.value.len());
        }
        if added > removed && cx.acls.usage.of(kind) + (added - removed) > quota_mib << 20 {
            return Err(Managed::wrong(format!(
                "too many {plural}: the limit is {quota_mib} MiB for all of them; delete some first"
            )));
        }
    }
    check_keys(cx, ops)
}

/// Checks the lengths of the fields in the JSON record `new`. Fields that have the same value as in
/// the stored record `old` are exempt.
fn check_fields(fields: &[FieldLimit], new: &[u8], old: Option<&Entry>) -> Result<(), Managed> {
    if fields.iter().all(|(.., limit)| new.len() <= *limit) {
        return Ok(());
    }
    let new: Value = serde_json::from_slice(new).unwrap_or_default();
    let old: Value = old.map(content).unwrap_or_default();
    let mut changed = fields.iter().filter(|(field, ..)| new[*field] != old[*field]);
    changed.try_for_each(|(field, name, limit)| {
        check_length(name, new[*field].as_str().unwrap_or_default(), *limit).map_err(Managed::wrong)
    })
}
