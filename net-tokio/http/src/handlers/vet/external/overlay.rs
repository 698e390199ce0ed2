//! Lays the copies and writes of a change over a private view, as agents would come to see them.

use quorate_catalog::view::{
    View,
    shared::{About, RecordOnNode, anticipate, temporary_key},
};
use quorate_core::catalog::{Entry, RecordKind};

/// Applies `records` to `view`, as far as permissions depend on them.
///
/// [`anticipate`] alone is right only for what an honest agent plans. It would let a temporary
/// record replace an agent's own, and a withdrawn removal remove its target.
pub(super) fn lay_over(view: &mut View, records: &[Entry]) {
    let mut external = Vec::new();
    for record @ (key, body) in records {
        match About::new(key) {
            Some(About::Node | About::On(_)) => external.push(record.clone()),
            Some(About::Temporary(target)) if is_published(view, &target) => match body {
                Some(body) => view.temporary.insert_mut(target, body.clone()),
                None => drop(view.temporary.remove_mut(&target)),
            },
            Some(About::Temporary(_)) => anticipate(view, std::slice::from_ref(record)),
            Some(About::Removal(target)) if body.is_some() => {
                // The removal uncovers the temporary record with that ID, or else leaves nothing.
                let Ok(key) = temporary_key(&target) else { continue };
                let uncovered = view.temporary.get(&target).cloned();
                anticipate(view, &[(key, uncovered)]);
            }
            Some(About::Removal(_) | About::Tags(_) | About::Coordinate(_)) | None => {}
        }
    }
    anticipate(view, &external);
}

/// Whether `view` shows a service or check that its agent has published, and not a temporary one.
pub(super) fn is_published(view: &View, target: &RecordOnNode) -> bool {
    let (agent, key) = target;
    let Some(of_node) = view.services.of_node(*agent) else { return false };
    let shown = match key.kind {
        RecordKind::SERVICE => of_node.instance(key.id()).map(|instance| &instance.body),
        RecordKind::CHECK => of_node.checks.get(key.id()).map(|check| &check.body),
        _ => None,
    };
    shown.is_some() && shown != view.temporary.get(target)
}
