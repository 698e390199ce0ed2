//! The findings about [activities](super::activity) that keep failing.

use store::names::same;

use super::{
    activity::{Activity, Repeated},
    finding::{Finding, argument},
    observation::{self, Observation},
    report::Survey,
};
use crate::view::Member;

impl Repeated {
    /// Whether a reader may learn of these failures, whose texts can quote a KV key. `reads_key`
    /// says whether that reader may read a key.
    pub(super) fn is_for(&self, reads_key: &dyn Fn(&str) -> bool) -> bool {
        self.key.as_deref().is_none_or(reads_key)
    }

    /// The finding, without the node that has reported the failures. It does not tell whether it
    /// quotes a KV key, so check [`Self::is_for`] first.
    pub(super) fn finding(&self) -> Finding {
        let row = self.activity.row();
        let mut cause = row.cause.replace("{}", &self.subject);
        if let Some(service) = self.service.as_ref().filter(|name| !self.subject.contains(*name)) {
            cause = format!("for {service}, {cause}");
        }
        if !self.error.is_empty() {
            cause = format!("{cause}: {}", self.error);
        }
        let mut finding = Finding::new(row.id, cause, self.fix());
        finding.services.extend(self.service.clone());
        finding.is_observable = row.is_observable;
        if row.is_reminder { finding.into_advice() } else { finding }
    }

    /// The repair, and for how long the finding outlives it.
    fn fix(&self) -> String {
        let row = self.activity.row();
        let service = argument(self.service.as_deref().unwrap_or("SERVICE"), "SERVICE");
        let mut fix = row.fix.replace("{service}", service);
        fix = fix.replace("{}", argument(&self.subject, "ID"));
        if matches!(self.activity, Activity::Permission | Activity::NamedPermission)
            && let Some((folder, _)) = self.key.as_ref().and_then(|key| key.rsplit_once('/'))
        {
            let folder = argument(folder, "FOLDER");
            fix += &format!(
                "; a rule with key covers only that one key, so write key_prefix \"{folder}/\" for \
                 the whole folder"
            );
        }
        // This finding also stands for a failed handler, which the agent never forgets.
        if self.activity == Activity::Watch {
            return fix;
        }
        let time = match row.memory.as_secs() {
            seconds @ ..120 => format!("{seconds} s"),
            seconds => format!("{} min", seconds / 60),
        };
        match row.ends_with {
            "" => format!("{fix}; this finding ends {time} after the last failure"),
            end => format!("{fix}; this finding ends with {end}, or {time} after the last failure"),
        }
    }
}

fn reported(survey: &Survey) -> impl Iterator<Item = (&Member, Repeated)> {
    observation::all(survey).filter_map(|(m, seen)| {
        let Observation::Repeated(repeated) = seen else { return None };
        // A former leader does not learn that logins work again.
        let leads = || survey.view.lead().is_some_and(|(leader, _)| leader == m.record.id);
        if matches!(repeated.activity, Activity::Login | Activity::Bearer) && !leads() {
            return None;
        }
        Some((m, repeated))
    })
}

/// Adds a fault for each activity that keeps failing, unless `found` has its cause.
pub(super) fn examine(survey: &Survey, found: &mut Vec<Finding>) {
    let mut faults = Vec::new();
    for (m, repeated) in reported(survey) {
        let row = repeated.activity.row();
        let is_explained = row.explained_by.is_some_and(|property| {
            found.iter().any(|f| f.has(property) && f.nodes.contains(m.record.name.as_str()))
        });
        if !row.is_reminder && !is_explained && repeated.key.is_none() {
            faults.push(repeated.finding().on(m));
        }
    }
    found.extend(faults);
}

/// The repeated failures that a healthy cluster can have, too.
pub(super) fn reminders(survey: &Survey, reads_key: &dyn Fn(&str) -> bool) -> Vec<Finding> {
    let meant = reported(survey).filter(|(_, repeated)| {
        let row = repeated.activity.row();
        row.is_reminder && !row.is_for_name && repeated.is_for(reads_key)
    });
    meant.map(|(m, repeated)| repeated.finding().on(m)).collect()
}

/// The failed requests for `service`, or for the KV key `name`.
pub(super) fn of_name(
    survey: &Survey,
    name: &str,
    service: &str,
    reads_key: &dyn Fn(&str) -> bool,
) -> Vec<Finding> {
    let meant = reported(survey).filter(|(_, repeated)| {
        let is_service = repeated.service.as_ref().is_some_and(|one| same(one, service));
        let is_key = repeated.key.as_ref().is_some_and(|key| concerns_key(key, name));
        repeated.activity.row().is_for_name && (is_service || is_key) && repeated.is_for(reads_key)
    });
    meant.map(|(m, repeated)| repeated.finding().on(m)).collect()
}

/// Whether a request for the key or folder `requested` concerns `name`. Without a slash, `name` is
/// probably a service, and does not stand for the folder of that name.
fn concerns_key(requested: &str, name: &str) -> bool {
    if !name.contains('/') {
        return requested == name;
    }
    let [requested, name] = [requested, name].map(|key| format!("{}/", key.trim_matches('/')));
    requested.starts_with(&name) || name.starts_with(&requested)
}
