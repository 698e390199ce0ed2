//! Changes what the journal keeps, and purges old values.

use serde::Deserialize;
use serde_json::json;

use crate::{
    access::{Access, Kind, Whole},
    encoding::to_json,
    journal::{Keys, Purge, Settings},
    manage::request::{
        Manage, Managed, Plan, PlanContext, Planned, Then, answer, content, delete, done, put,
    },
    state::{
        journal::records::{PURGE, SETTINGS},
        set,
    },
};

/// The settings that a request changes.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Update {
    keep_values: Option<bool>,
    excluded_prefixes: Option<Vec<String>>,
    #[serde(rename = "KVBytes")]
    kv_bytes: Option<u64>,
}

fn current(cx: &PlanContext<'_>) -> Settings {
    match cx.state.own().get(SETTINGS) {
        Some(stored) => content(stored),
        None if cx.state.journal().has_begun() => cx.state.journal().settings().clone(),
        None => Settings { keep_values: cx.state.is_unused(), ..Settings::default() },
    }
}

pub(in crate::manage) fn read(cx: &PlanContext<'_>) -> Planned {
    answer(&json!(current(cx)))
}

pub(in crate::manage) fn write(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let update: Update = serde_json::from_slice(&request.body)
        .map_err(|e| Managed::wrong(format!("Request decode failed: {e}")))?;
    let old = current(cx);
    let new = Settings {
        keep_values: update.keep_values.unwrap_or(old.keep_values),
        excluded_prefixes: update.excluded_prefixes.unwrap_or(old.excluded_prefixes),
        kv_bytes: update.kv_bytes.unwrap_or(old.kv_bytes),
    };
    new.check().map_err(Managed::wrong)?;
    let op = put(SETTINGS.into(), &new, cx.state.own().get(SETTINGS));
    Ok(Plan::Write(vec![op], Then::Answer(Managed::json(&json!(new)))))
}

/// Removes old values. The entries stay, so a purge hides nobody's tracks.
pub(in crate::manage) fn purge(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    let id = request.parameter("id").map(str::parse::<u64>);
    let purge = match (request.parameter("key"), request.parameter("prefix"), id) {
        (Some(key), None, None) => {
            cx.who.check(Kind::Key, key, Access::Write)?;
            Purge::Keys(Keys::One(key.into()))
        }
        (None, Some(prefix), None) => {
            cx.who.check_tree(prefix)?;
            Purge::Keys(Keys::Prefix(prefix.into()))
        }
        (None, None, Some(Ok(id))) => {
            cx.who.check_whole(Whole::Acl, Access::Write)?;
            Purge::Write(id)
        }
        _ => return Err(Managed::wrong("a purge needs one key, one prefix, or one numeric id")),
    };
    // Delete the record first, because writing the same purge again would not count as a change.
    done(vec![delete(PURGE.into()), set(PURGE.into(), to_json(&purge))])
}
