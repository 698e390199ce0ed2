//! Decides from membership and health checks whether a session must be invalidated.

use quorate_catalog::{
    record::{CheckRecord, CheckStatus},
    view::{Check, Member, Status, View},
};
use serde_json::{Map, Value};
use store::{
    replica::Health,
    state::{Anchor, Session},
};

/// The check that says whether a node is alive.
pub const NODE_CHECK: &str = "serfHealth";

fn check_ids(session: &Session) -> impl Iterator<Item = &String> {
    session.checks.iter().chain(&session.node_checks).chain(&session.service_checks)
}

/// The `SessionName` that a check of the type `session` tracks. `None` for other checks.
pub(crate) fn followed_session(check: &CheckRecord) -> Option<String> {
    if check.kind != "session" {
        return None;
    }
    let fields: Map<String, Value> = serde_json::from_str(&check.definition).unwrap_or_default();
    let name = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case("SessionName"));
    Some(name.and_then(|(_, name)| name.as_str()).unwrap_or_default().to_owned())
}

/// Whether `check` is critical, and so forbids or invalidates `session`. On an external node, a
/// check of type `session` that tracks this very session is exempt, because it is critical until
/// the session exists.
#[doc(hidden)]
pub fn rules_out(check: &Check, node: &Member, session: &Session) -> bool {
    let follows = || followed_session(&check.record()).is_some_and(|name| name == session.name);
    check.status == CheckStatus::Critical && !(node.external.is_some() && follows())
}

/// Computes a session's anchor: the ID of its node, and the highest stamp of its checks. A stamp is
/// a number that rises whenever a check fails, so comparing the anchor with the one from the
/// session's creation reveals even a brief failure.
#[doc(hidden)]
pub fn anchor(view: &View, node: &Member, session: &Session) -> Anchor {
    let checks = check_ids(session).filter(|id| *id != NODE_CHECK);
    let known = checks.filter_map(|id| view.services.of_node(node.record.id)?.checks.get(id));
    let stamp = known.map(|check| check.stamp()).max().unwrap_or(0);
    Anchor::new(node.external.is_none().then_some(node.record.id), stamp)
}

/// Decides whether a session is still valid. `began` is its anchor from its creation: the node ID,
/// and a number (stamp) that rises whenever one of its checks fails. Also returns the current
/// anchor, if the node and all checks are known and healthy.
///
/// The leader learns of checks by gossip, so it can miss a short failure, or hear of one that ended
/// before the session began. Comparing the stamps tells these cases apart. If the local catalog is
/// at its size limit (`is_full`), a missing node or check might just not have fit in, and ends no
/// session.
pub(super) fn judge(
    view: &View,
    session: &Session,
    began: Option<Anchor>,
    is_full: bool,
) -> (Health, Option<Anchor>) {
    // An unknown node counts at worst as failed, and not as having left, because it may be so new
    // that gossip has not brought it here yet.
    let Some(node) = view.by_name(&session.node) else {
        return (if is_full { Health::Good } else { Health::NodeFailed }, None);
    };
    let now = anchor(view, node, session);
    let sampled = sample(view, node, session);
    let health = match (began, sampled) {
        // The node has another ID than when the session began. Either the host was replaced since,
        // or this server still lists an earlier host under that name.
        (Some(began), _) if !began.has_host_of(now) => Health::CheckMissing,
        (Some(began), _) if now.stamp() > began.stamp() => Health::Bad,
        // The check is critical here, but that failure predates the session. The check has
        // recovered since, and gossip has not delivered the recovery yet.
        (Some(began), Health::Bad)
            if node.status == Status::Alive && (1..began.stamp()).contains(&now.stamp()) =>
        {
            Health::CheckMissing
        }
        (_, Health::CheckMissing) if is_full => Health::Good,
        _ => sampled,
    };
    let is_healthy = sampled == Health::Good && node.status == Status::Alive;
    (health, is_healthy.then_some(now))
}

/// Judges a session only by the current status of its node and checks.
fn sample(view: &View, node: &Member, session: &Session) -> Health {
    if node.status == Status::Left {
        return Health::Bad;
    }
    let is_alive = node.status == Status::Alive;
    let mut health = Health::Good;
    for id in check_ids(session) {
        if id == NODE_CHECK {
            if node.status == Status::Failed {
                health = Health::NodeFailed;
            }
            continue;
        }
        match view.services.of_node(node.record.id).and_then(|n| n.checks.get(id)) {
            Some(check) if is_alive && rules_out(check, node, session) => return Health::Bad,
            Some(_) => {}
            None if is_alive => health = Health::CheckMissing,
            None => health = Health::NodeFailed,
        }
    }
    health
}

#[cfg(test)]
mod tests;
