//! Aborts a live migration from Consul, before quorate has taken over Consul's data.

use super::{current, running, unchanged};
use crate::{
    manage::request::{Manage, Managed, PlanContext, Planned, answer, done},
    state::{
        Op, Verb,
        migration::{MOVED, PREFIX, Phase},
    },
};

const MAX_HOSTS_SHOWN: usize = 10;

/// Deletes the migration record with its token, so that an import from Consul that is in progress
/// has no effect. The ACLs copied from Consul stay until another migration or a restore replaces
/// them, because without them anybody could bootstrap the ACL system.
pub(in crate::manage) fn plan(cx: &PlanContext<'_>, request: &Manage) -> Planned {
    if current(cx).phase == Phase::NotStarted {
        return answer(&true.into());
    }
    let (_, entry) = running(cx)?;
    let moved = cx.state.own().tree(MOVED).map(|(key, _)| &key[MOVED.len()..]);
    let moved = Vec::from_iter(moved.take(MAX_HOSTS_SHOWN)).join(", ");
    // Refuse to abort while any host directs its clients to quorate, because those clients would
    // no longer get Consul's changes of ACLs and intentions.
    if !moved.is_empty() && request.parameter("force") != Some("true") {
        return Err(Managed::wrong(format!(
            "hosts still use quorate, such as {moved}; run 'quorate migrate abort' there, and \
             repeat it here, or add -force if they are gone"
        )));
    }
    done(vec![unchanged(entry), Op { key: PREFIX.into(), verb: Verb::DeleteTree }])
}
