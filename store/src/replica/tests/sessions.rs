//! The leader's pass over more sessions than one tick checks.

use std::cell::RefCell;

use super::*;
use crate::{
    replica::leader::REVIEWED_SESSION_BYTES,
    state::{Anchor, Session, SessionId},
};

/// A leader with the sessions 2, 4, 6, 8 and 10, of which one tick checks two. The next tick begins
/// a pass.
fn with_large_sessions() -> Cluster {
    let mut cluster = Cluster::of(1);
    cluster.set_gossip(&alive(1));
    cluster.run_until(|c| c.server(1).is_serving());
    cluster.run_until(|c| (c.leader().now + 1).is_multiple_of(REVIEW_TICKS));
    let name = "n".repeat(usize::try_from(REVIEWED_SESSION_BYTES / 2).unwrap());
    for n in [2, 4, 6, 8, 10] {
        let large = Session { name: name.clone(), ..session(n) };
        cluster.leader().propose(Ticket::NONE, &Command::CreateSession(large.into()));
        cluster.settle();
    }
    cluster
}

/// Lets a tick pass, and returns the sessions that it has checked.
fn checked_in_a_tick(cluster: &mut Cluster, health: Health) -> Vec<SessionId> {
    let checked = RefCell::new(Vec::new());
    cluster.leader().tick(&|session| {
        checked.borrow_mut().push(session.id);
        health
    });
    cluster.settle();
    checked.into_inner()
}

fn ids(numbers: &[u8]) -> Vec<SessionId> {
    numbers.iter().map(|n| session(*n).id).collect()
}

#[test]
fn a_pass_checks_each_session_once_even_while_sessions_end() {
    let mut cluster = with_large_sessions();
    for (health, left) in [(Health::Good, 5), (Health::Bad, 0)] {
        let ticks = (0..REVIEW_TICKS).map(|_| checked_in_a_tick(&mut cluster, health));
        let checked = Vec::from_iter(ticks);
        assert_eq!(checked[..3], [ids(&[2, 4]), ids(&[6, 8]), ids(&[10])]);
        assert!(checked[3..].iter().all(Vec::is_empty));
        assert_eq!(cluster.leader().state().sessions().iter().len(), left);
    }
}

#[test]
fn a_pass_deletes_unused_anchors_before_between_and_after_the_sessions() {
    let mut cluster = with_large_sessions();
    cluster.leader().write_own([1, 4, 5, 11].map(|n| Anchor::new(None, 0).write(session(n).id)));
    // The anchors of the last two entries are kept.
    for value in ["1", "2"] {
        cluster.leader().propose(Ticket::NONE, &set("a", value));
        cluster.settle();
    }
    for left in [ids(&[4, 5, 11]), ids(&[4, 11]), ids(&[4])] {
        checked_in_a_tick(&mut cluster, Health::Good);
        let anchors = Anchor::range(cluster.leader().state().own(), ..);
        assert_eq!(Vec::from_iter(anchors.map(|(_, id, _)| id)), left);
    }
}

#[test]
fn a_server_that_leads_again_goes_on_with_its_pass() {
    let mut cluster = with_large_sessions();
    for expected in [ids(&[2, 4]), ids(&[6, 8]), ids(&[10])] {
        assert_eq!(checked_in_a_tick(&mut cluster, Health::Good), expected);
        cluster.leader().role_changed();
    }
}
