//! Whether a session may go on, as membership and health checks say.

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

/// For a check of the type `session`: the name of the sessions on its node that it follows.
pub(crate) fn followed_session(check: &CheckRecord) -> Option<String> {
    (check.kind == "session").then(|| {
        let fields: Map<String, Value> =
            serde_json::from_str(&check.definition).unwrap_or_default();
        let name = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case("SessionName"));
        name.and_then(|(_, name)| name.as_str()).unwrap_or_default().to_owned()
    })
}

/// Whether a check rules out a session on this node. One that follows the session does not: it is
/// critical until the session exists.
#[doc(hidden)]
pub fn rules_out(check: &Check, node: &Member, session: &Session) -> bool {
    let follows = || followed_session(&check.record()).is_some_and(|name| name == session.name);
    check.status == CheckStatus::Critical && !(node.external.is_some() && follows())
}

/// What a session on this node depends on now.
#[doc(hidden)]
pub fn anchor(view: &View, node: &Member, session: &Session) -> Anchor {
    let checks = check_ids(session).filter(|id| *id != NODE_CHECK);
    let known = checks.filter_map(|id| view.services.of_node(node.record.id)?.checks.get(id));
    let stamp = known.map(|check| check.stamp()).max().unwrap_or(0);
    Anchor::new(node.external.is_none().then_some(node.record.id), stamp)
}

/// Judges a session that began with this anchor. Also returns its anchor of now, if all that it
/// depends on is known and healthy. `is_full`: what is missing may only have had no room here.
pub(super) fn judge(
    view: &View,
    session: &Session,
    began: Option<Anchor>,
    is_full: bool,
) -> (Health, Option<Anchor>) {
    // It may be new, and not known here yet.
    let Some(node) = view.by_name(&session.node) else {
        return (if is_full { Health::Good } else { Health::NodeFailed }, None);
    };
    let (now, sampled) = (anchor(view, node, session), sample(view, node, session));
    let health = match (began, sampled) {
        // Its host was replaced, or is so new that the previous one still has the name here.
        (Some(began), _) if !began.has_host_of(now) => Health::CheckMissing,
        (Some(began), _) if now.stamp() > began.stamp() => Health::Bad,
        // That failure was over before the session began.
        (Some(began), Health::Bad)
            if node.status == Status::Alive && (1..began.stamp()).contains(&now.stamp()) =>
        {
            Health::CheckMissing
        }
        (_, Health::CheckMissing) if is_full => Health::Good,
        _ => sampled,
    };
    (health, Some(now).filter(|_| sampled == Health::Good && node.status == Status::Alive))
}

/// What the current state of the node and the checks says.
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
