//! Tests which claims (gossip that a member is alive, suspect, failed or has left) an agent
//! believes, reports and corrects.

use std::{sync::Arc, time::Duration};

use quorate_core::{
    Event, Evidence, LARGEST_STEP, Order, Record, State, Statement, TimeoutRange, Version, compare,
    wire::Purpose,
};

use super::bench::{Bench, OUTSIDER, Peer, WITNESS, alive, changed, claim, left, suspicion};
use crate::drill::{Checked, choose};

const FAILED: Statement = Statement::Failed { by: WITNESS };
/// Milliseconds for which a member must have been suspected before the agent accepts another
/// member's report of its failure.
const TIME_TO_ANSWER: u64 = 150;

fn at(peer: &Peer, version: Version) -> Peer {
    Arc::new(Record { version, ..Record::clone(peer) })
}

/// The member state that `event` reports. `None` for suspicions and unrelated events.
const fn reported(event: &Event) -> Option<State> {
    match event {
        Event::Alive { .. } | Event::SuspicionRefuted { .. } => Some(State::Alive),
        Event::Failed { .. } => Some(State::Failed),
        Event::Left { .. } => Some(State::Left),
        _ => None,
    }
}

/// Checks that of two gossip messages about a member's state, the one with higher precedence wins,
/// and that the agent corrects the sender of an outdated one. A reported failure must first be
/// treated as a suspicion.
pub(super) fn weigh(b: &mut Bench) -> Checked {
    let peer = b.form(3)?.remove(0);
    let mut known = (peer.version, State::Alive);
    let mut since = b.now;
    for step in 0..40 {
        // Even all these waits together are shorter than the suspicion timeout, so only the gossip
        // sent below changes the member's state.
        b.wait(if step % 5 == 4 { TIME_TO_ANSWER + 10 } else { 0 });
        let generation = known.0.generation + choose(&mut b.draws, &[0, 1, 1, 1, 1, 2]) - 1;
        let record = at(&peer, Version { generation, incarnation: b.draws.below(4) as u32 });
        let suspect = suspicion(Evidence::Unresponsive);
        let gone = left(&peer).statement;
        let all = [Statement::Alive, Statement::Alive, suspect, FAILED, FAILED, gone];
        let news = claim(&record, choose(&mut b.draws, &all));
        let order = compare(known, news.rank());
        let rank = news.rank();
        b.measure();
        b.tell(news);
        let due = match (order, known.1, rank.1) {
            (Order::Same | Order::Older, ..) => known,
            (_, State::Alive, State::Failed) => {
                ensure!(b.pings(&peer) > 0, "a member that is reported as failed is not probed");
                (rank.0, State::Suspect)
            }
            (_, State::Suspect, State::Failed) if b.now < since + TIME_TO_ANSWER => known,
            _ => (rank.0.max(known.0), rank.1),
        };
        let found = b.node.member(peer.id).map(|m| (m.record.version, m.state));
        ensure_eq!(found, Some(due), "{rank:?} after {known:?}");
        let correction = if order == Order::Older { Some(known) } else { None };
        ensure_eq!(b.told(OUTSIDER, &peer), correction, "the answer to {rank:?}");
        let event = match (known.1, due.1) {
            (State::Alive, State::Suspect) | (State::Left, State::Failed) => None,
            (before, after) if before == after => None,
            (_, State::Suspect) => Some(State::Alive),
            (_, after) => Some(after),
        };
        let events = Vec::from_iter(b.events.iter().filter_map(reported));
        ensure_eq!(events, Vec::from_iter(event), "events from {known:?} to {due:?}");
        let is_reported = b.events.iter().any(|event| matches!(event, Event::Suspected { .. }));
        ensure_eq!(is_reported, due != known && due.1 == State::Suspect, "a reported suspicion");
        if due.1 != known.1 {
            since = b.now;
        }
        known = due;
    }
    Ok(())
}

/// Checks that outdated gossip does not bring a reaped member back, and that the agent corrects
/// such gossip with the member's last known state.
pub(super) fn remove(b: &mut Bench) -> Checked {
    b.tuning().reconnect_timeout = Duration::from_secs(1);
    let peers = b.form(3)?;
    let old = &peers[0];
    let peer = changed(&peers[0], |_| {});
    b.fail(&peer)?;
    b.wait(2000);
    let last = Some((peer.version, State::Failed));
    for (stale, to_sender, to_member) in [
        (claim(&peer, FAILED), None, None),
        (claim(old, FAILED), last, None),
        (alive(&peer), None, last),
        (left(old), None, None),
    ] {
        let rank = stale.rank();
        b.measure();
        b.tell(stale);
        let found = (b.state(&peer), b.told(OUTSIDER, &peer), b.told(peer.addr, &peer));
        ensure_eq!(found, (None, to_sender, to_member), "a reaped member after {rank:?}");
    }
    b.tell(alive(&changed(&peer, |_| {})));
    ensure_eq!(b.state(&peer), Some(State::Alive), "a reaped member that refutes it");
    b.fail(&peers[1])?;
    b.tell(alive(&changed(&peers[2], |r| r.name = peers[1].name.clone())));
    ensure_eq!(b.state(&peers[1]), None, "a failed member whose name a live one takes");
    Ok(())
}

/// Checks that only a stream from a member's own address makes the agent mark that member as
/// `verified`, or accept an implausibly large jump of its incarnation number.
pub(super) fn introduce(b: &mut Bench) -> Checked {
    let peers = b.form(2)?;
    let far = changed(&peers[0], |r| r.version.incarnation += LARGEST_STEP.incarnation);
    let version = |b: &Bench| b.node.member(far.id).map(|m| m.record.version);
    b.tell(alive(&far));
    b.call_from(OUTSIDER, &far, Purpose::Sync);
    ensure_eq!(version(b), Some(peers[0].version), "after implausible claims of others");
    b.call(&far, Purpose::Sync);
    ensure_eq!(version(b), Some(far.version), "after its own claim");
    for is_own in [false, true] {
        let new = b.peer()?;
        b.call_from(if is_own { new.addr } else { OUTSIDER }, &new, Purpose::Join);
        ensure_eq!(b.node.member(new.id).map(|m| m.verified), Some(is_own), "it is verified");
    }
    Ok(())
}

/// Checks that a member which has recently refuted a suspicion gets a longer suspicion timeout.
/// Other updates of its record must not extend the timeout.
pub(super) fn refute(b: &mut Bench) -> Checked {
    b.tuning().unresponsive = TimeoutRange::millis(1000, 1000);
    let peers = b.form(6)?;
    let suspect = suspicion(Evidence::Unresponsive);
    let news = [
        (alive(&changed(&peers[0], |_| {})), State::Suspect),
        (alive(&changed(&peers[1], |r| r.version.generation += 1)), State::Failed),
        (alive(&changed(&peers[2], |r| r.addr.set_port(1))), State::Failed),
        (alive(&changed(&peers[3], |r| r.name_epoch += 1)), State::Failed),
        (claim(&changed(&peers[4], |_| {}), suspect), State::Failed),
    ];
    for (first, _) in &news {
        b.tell(first.clone());
        b.tell(claim(&changed(&first.record, |_| {}), suspect));
    }
    b.wait(1500);
    for (first, due) in news {
        ensure_eq!(b.state(&first.record), Some(due), "suspected after {first:?}");
    }
    Ok(())
}
