//! Finds what keeps failing at this agent: in the failures that its parts have counted, and in the
//! history of its own services and checks.

use std::{collections::BTreeMap, time::Duration};

use quorate_base::text::gist;
use quorate_catalog::{
    doctor::{
        activity::{Activity, Repeated, Streak},
        observation::{OBSERVED, Observation},
        report::{Notice, abridged, shortened},
    },
    history::{Change, What},
    record::{CheckRecord, CheckStatus, ServiceRecord},
};
use quorate_core::catalog::{RecordKey, RecordKind};

use crate::{
    catalog::{failures::MAX_SUBJECTS, history::now},
    handle::AgentHandle,
};

/// How much of the history is read. It has room for a streak whose failures are far apart.
const HISTORY_SECONDS: u64 = 600;

/// The notices for this agent's report.
pub(super) fn notices(handle: &AgentHandle) -> impl Iterator<Item = Notice> {
    let all = handle.history().failures.repeated().into_iter().chain(relapses(handle));
    all.map(|one| match one.activity {
        // Version 0.7 shows this finding, too, if it comes in the form that it knows.
        Activity::Watch => Notice::of_watch(&one.subject, &one.error),
        _ => Observation::Repeated(one).notice(OBSERVED),
    })
}

/// The checks of this agent that keep turning critical, and its instances that keep leaving.
fn relapses(handle: &AgentHandle) -> Vec<Repeated> {
    let now = now();
    let mut streaks = BTreeMap::<RecordKey, (Streak, Change)>::new();
    let span = (now.saturating_sub(HISTORY_SECONDS), now + 1);
    for (key, change) in handle.history().log().within(span) {
        if key.node == handle.info.id
            && let What::Record(record) = &key.what
            && let Some(activity) = failed_activity(record, change)
        {
            let first = || (Streak::new(activity), change.clone());
            let (streak, last) = streaks.entry(record.clone()).or_insert_with(first);
            streak.add(Duration::from_secs(key.at));
            last.clone_from(change);
        }
    }
    streaks.retain(|_, (streak, _)| streak.keeps_failing(Duration::from_secs(now)));
    let mut found = Vec::new();
    for kind in [RecordKind::CHECK, RecordKind::SERVICE] {
        let of_kind = streaks.iter().filter(|(record, _)| record.kind == kind);
        let described = of_kind.filter_map(|(record, (_, last))| describe(handle, record, last));
        found.extend(described.take(MAX_SUBJECTS));
    }
    found
}

/// The activity of which a change of the catalog is a failure.
fn failed_activity(record: &RecordKey, change: &Change) -> Option<Activity> {
    let before = change.before.as_ref()?;
    let Some(after) = &change.after else {
        return (record.kind == RecordKind::SERVICE).then_some(Activity::Registration);
    };
    if record.kind != RecordKind::CHECK {
        return None;
    }
    let was_up = CheckRecord::decode(before)?.status != CheckStatus::Critical;
    let is_down = CheckRecord::decode(after)?.status == CheckStatus::Critical;
    (was_up && is_down).then_some(Activity::Check)
}

/// Describes the `last` failure of a record. `None` for a check that no longer exists.
fn describe(handle: &AgentHandle, record: &RecordKey, last: &Change) -> Option<Repeated> {
    let id = record.id();
    let subject = format!("'{}'", shortened(id));
    if record.kind == RecordKind::SERVICE {
        let service = Some(ServiceRecord::decode(last.before.as_ref()?)?.name);
        let error = String::new();
        return Some(Repeated { activity: Activity::Registration, subject, service, error });
    }
    let check = CheckRecord::decode(last.after.as_ref()?)?;
    let registry = handle.local().registry();
    registry.checks().get(id)?;
    let service = match check.service_id.as_str() {
        "" => None,
        id => Some(registry.services().get(id)?.record.name.clone()),
    };
    let error = abridged(gist(&check.output));
    Some(Repeated { activity: Activity::Check, subject, service, error })
}
