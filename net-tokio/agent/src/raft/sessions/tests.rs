//! What the state of a node and of its checks means for a session.

use quorate_catalog::{
    testing::{member, view},
    topics::Touched,
};
use quorate_core::{
    NodeId, Role,
    catalog::{RecordChange, RecordKey},
};

use super::*;
use crate::tests::rig;

const NODE: NodeId = NodeId::from_bytes([20; 16]);

/// Builds a cluster view in which the node `web` has `status`. `check` gives its check `ready` a
/// status and a stamp (a number that rises with each failure).
fn cluster(status: Status, check: Option<(CheckStatus, u64)>) -> View {
    let mut view = view(20);
    view.set_member(NODE, Some(member("web", 20, Role::Client, status)));
    let change = check.map(|(status, stamp)| {
        let body = CheckRecord { status, ..CheckRecord::default() }.with_stamp(stamp).encode().ok();
        RecordChange { owner: NODE, key: RecordKey::check("ready").unwrap(), body }
    });
    let name = |_| Some("web".to_owned());
    view.services.apply(Vec::from_iter(change), 21, name, &mut Touched::default());
    view
}

fn session(node: &str, checks: &[&str]) -> Session {
    Session {
        node: node.into(),
        node_checks: checks.iter().map(|id| (*id).to_owned()).collect(),
        create_index: 1,
        ..rig::session()
    }
}

#[test]
fn a_session_depends_on_its_checks_and_gets_an_anchor_only_while_all_is_well() {
    let passing = Some((CheckStatus::Passing, 5));
    let critical = Some((CheckStatus::Critical, 5));
    for (status, check, checks, health, has_anchor) in [
        (Status::Alive, passing, &[NODE_CHECK, "ready"][..], Health::Good, true),
        (Status::Alive, critical, &[NODE_CHECK], Health::Good, true),
        (Status::Alive, critical, &["ready"], Health::Bad, false),
        (Status::Alive, None, &["ready"], Health::CheckMissing, false),
        (Status::Failed, passing, &[NODE_CHECK], Health::NodeFailed, false),
        (Status::Failed, None, &["ready"], Health::NodeFailed, false),
        // The check of a failed node is outdated, so its critical status is ignored.
        (Status::Failed, critical, &["ready"], Health::Good, false),
        (Status::Left, passing, &[], Health::Bad, false),
    ] {
        let (found, anchor) = judge(&cluster(status, check), &session("web", checks), None, false);
        assert_eq!(
            (found, anchor.is_some()),
            (health, has_anchor),
            "{status:?} {check:?} {checks:?}"
        );
    }
}

#[test]
fn a_failure_from_before_the_session_does_not_end_it_at_once() {
    let session = session("web", &["ready"]);
    let began = Some(Anchor::new(Some(NODE), 5));
    for (status, stamp, health) in [
        (Status::Alive, 4, Health::CheckMissing),
        (Status::Alive, 5, Health::Bad),
        (Status::Alive, 6, Health::Bad),
        // The stamp tells whether a check failed before or after the session began. Older agents
        // send none (0), so their critical checks always end the session.
        (Status::Alive, 0, Health::Bad),
        (Status::Left, 4, Health::Bad),
    ] {
        let view = cluster(status, Some((CheckStatus::Critical, stamp)));
        assert_eq!(judge(&view, &session, began, false).0, health, "{status:?} {stamp}");
    }
}

#[test]
fn a_full_leader_keeps_the_sessions_of_nodes_and_checks_that_it_lacks() {
    let view = cluster(Status::Alive, None);
    for (node, otherwise) in [("unknown", Health::NodeFailed), ("web", Health::CheckMissing)] {
        let session = session(node, &["ready"]);
        assert_eq!(judge(&view, &session, None, true), (Health::Good, None));
        assert_eq!(judge(&view, &session, None, false), (otherwise, None));
    }
}
