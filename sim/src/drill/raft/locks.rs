//! Tests that sessions stay tied to their nodes, and that fencing tokens keep rising after data
//! loss.

use quorate_core::NodeId;
use store::{
    server::Response,
    state::{Anchor, Answer, Command, KEEPS_ACLS, Outcome, Query, Servers, SessionId, State, Verb},
};

use super::{
    cluster::{Cluster, node, op, read},
    expiry::{create_session, end_session, new_session},
};
use crate::drill::Checked;

/// Milliseconds within which the leader checks the health of all sessions. It does so twice a
/// second.
const REVIEW: u64 = 600;

fn has_anchor(c: &mut Cluster, id: SessionId, due: Anchor) -> Checked {
    c.wait(2 * REVIEW)?;
    let judged = c.judged.borrow().get(&id).copied();
    ensure_eq!(judged, Some(Some(due)), "the anchor of a session");
    Ok(())
}

/// Checks that a session keeps the anchor (the identity of its node and checks) with which it was
/// created. A session without one must get the first anchor that becomes known.
pub(super) fn anchor(c: &mut Cluster) -> Checked {
    let at = |host: Option<NodeId>, stamp| Anchor::new(host, stamp);
    let own = at(Some(node(0)), 3);
    let first = at(Some(node(1)), 4);
    let later = at(None, 5);
    ensure!(own.has_host_of(at(Some(node(0)), 9)) && !own.has_host_of(first), "its host");
    let mut session = new_session(c, 0, 0);
    own.attach(&mut session);
    let ids = [session.id, create_session(c, 0, 0)?];
    c.write(Command::CreateSession(Box::new(session)))?;
    for now in [first, later] {
        c.anchor = Some(now);
        has_anchor(c, ids[0], own).and_then(|()| has_anchor(c, ids[1], first))?;
    }
    c.anchor = None;
    let records = |c: &Cluster| Checked::Ok(c.state()?.own().tree("").count());
    let before = records(c)?;
    end_session(c, ids[1])?;
    has_anchor(c, ids[0], own)?;
    end_session(c, ids[0])?;
    c.wait(REVIEW)?;
    ensure_eq!(records(c)?, before - 2, "the records after two sessions have ended");
    Ok(())
}

/// Acquires a new lock, and returns its fencing token.
pub(super) fn fencing_token(c: &mut Cluster) -> Checked<u64> {
    let id = create_session(c, 0, 0)?;
    let outcome = c.write(Command::Keys(vec![op("fenced", Verb::Lock("".into(), 0, id))]))?;
    ensure!(matches!(outcome, Outcome::Found(_)), "a free lock gets {outcome:?}");
    let token = c.state()?.keys().get("fenced").ok_or("no key")?.lock_index;
    c.write(Command::Keys(vec![op("fenced", Verb::Delete)]))?;
    end_session(c, id).map(|()| token)
}

/// Checks that fencing tokens jump ahead exactly if a restored snapshot is from another Raft log. A
/// snapshot without ACL tokens must leave the existing ACL tokens in place.
pub(super) fn restore(c: &mut Cluster) -> Checked {
    let Response::Answer(_, Answer::Copy(saved)) =
        c.ask(c.call(read(Query::Snapshot, false, None)))?
    else {
        return Err("no snapshot".into());
    };
    let before = fencing_token(c)?;
    let is_foreign = c.draws.percent(50);
    let now = c.wall_clock(c.leader()?);
    if is_foreign {
        let tokens = |c: &Cluster| Checked::Ok(c.state()?.own().tree("acl/token/").count());
        let kept = tokens(c)?;
        let part = State::new(Servers::default()).to_bytes().into();
        c.write(Command::Restore { offset: KEEPS_ACLS, part, is_last: true })?;
        ensure_eq!((tokens(c)?, c.state()?.keys().tree("").count()), (kept, 0), "tokens and keys");
    }
    c.write(Command::Restore { offset: 0, part: saved.to_bytes().into(), is_last: true })?;
    let after = fencing_token(c)?;
    let is_right = if is_foreign { after > 1000 * now } else { after <= before + 1 };
    ensure!(is_right, "{after} follows {before}; from another log: {is_foreign}");
    Ok(())
}
