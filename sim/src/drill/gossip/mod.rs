//! Drills (simulated tests with one fault at a time) for the gossip protocol. They check the
//! results, times and costs in docs/internals/protocol.md.
//!
//! # Invariants
//!
//! Each seed also runs single agents whose peers follow a script. The module `script` describes the
//! invariants that only those drills check.
//!
//! - `gossip-rest`: While nothing changes, members send only the traffic of failure detection.
//! - `gossip-cost`: A change reaches all members with a few datagrams.
//! - `join-result`: A join succeeds, or fails with its reason.
//! - `join-storm`: If hundreds of agents join through one member, that member sends the member list
//!   to only some of them, which pass it on.
//! - `leave`: A member's services go when it leaves, and no sooner.
//! - `reap`: A failed member's services go when it is reaped, and no sooner.
//! - `rejoin`: A restarted agent tries its saved peers every 2 s, until `reconnect_timeout`.
//! - `saved-members`: A restarted agent fetches only the members that have changed, and its saved
//!   list brings back no member that was removed meanwhile.
//! - `anti-entropy`: A member gets the changes that it has missed, and streams carry only what is
//!   new.
//! - `shared-record`: Any agent can change and remove external nodes. An agent that was offline
//!   during a removal does not bring the node back.
//! - `first-sync`: A new agent does not report its catalog as complete before it has received all
//!   records.
//! - `member-limit`: A member list that has reached its size limit makes room by dropping failed
//!   and left members, and has extra places for servers.
//! - `catalog-limit`: A change that would exceed a catalog limit is refused as a whole. An agent
//!   whose catalog is full stays within its limit, and only seldom requests the records that it
//!   lacks.

mod catalog;
mod lists;
mod members;
mod pool;
mod script;

use std::time::Duration;

use quorate_core::{Limits, State, Tuning};

use super::{Checked, Drill, choose, perform};
use crate::{
    keyed::Draws,
    store::{Report, Violation},
};
use pool::Pool;

const DRILLS_PER_RUN: usize = 14;
/// Times after which members that have failed or left are reaped, in milliseconds.
const FAILED_KEPT: u64 = 60_000;
const LEFT_KEPT: u64 = 20_000;
const CATALOG_BYTES: usize = 2 << 20;
/// Bytes that a record counts towards `CATALOG_BYTES` in addition to its ID and its body.
const RECORD_OVERHEAD: usize = 128;

const DRILLS: [Drill<Pool>; 18] = [
    ("gossip-rest", members::rest),
    ("gossip-cost", members::retag),
    ("join-result", members::refuse),
    ("join-result", members::take_name),
    ("leave", members::leave),
    ("reap", members::reap),
    ("rejoin", members::rejoin),
    ("rejoin", lists::remember),
    ("anti-entropy", lists::heal),
    ("member-limit", lists::overflow),
    ("gossip-cost", catalog::register),
    ("gossip-cost", catalog::burst),
    ("anti-entropy", catalog::miss),
    ("anti-entropy", catalog::deploy),
    ("anti-entropy", catalog::restart),
    ("shared-record", catalog::share),
    ("first-sync", catalog::join),
    ("catalog-limit", catalog::overflow),
];

pub(super) fn run(mut draws: Draws) -> Result<Report, Violation> {
    let mut drills: Vec<Drill<Pool>> = vec![("startup", members::form)];
    if draws.percent(5) {
        drills.push(("join-storm", members::crowd));
    } else {
        drills.extend((0..DRILLS_PER_RUN).map(|_| choose(&mut draws, &DRILLS)));
        drills.push(("saved-members", lists::resume));
    }
    let tuning = Tuning {
        reconnect_timeout: Duration::from_millis(FAILED_KEPT),
        tombstone_timeout: Duration::from_millis(LEFT_KEPT),
        ..Tuning::default()
    };
    let limits = Limits { catalog_bytes: CATALOG_BYTES, ..Limits::default() };
    let mut pool = Pool::new(draws, tuning, limits);
    perform(&mut pool, drills, settle)?;
    script::run(&mut pool.draws)?;
    Ok(Report { answers: pool.model.len() as u64, events: pool.inputs, index: pool.now })
}

fn are_alive(p: &Pool) -> Checked {
    p.running().into_iter().try_for_each(|n| p.lists(n, Some(State::Alive)))
}

/// Checks that the catalog of each running agent has exactly the expected records, `p.model`.
fn have_records(p: &Pool) -> Checked {
    for n in p.running() {
        let index = &p.hosts[n].index;
        let model = &p.model;
        ensure!(index == model, "n{n} has other records: {} of {}", index.len(), model.len());
    }
    Ok(())
}

fn settle(p: &mut Pool) -> Checked {
    p.within(5000, |p| are_alive(p).and_then(|()| have_records(p)))?;
    p.within(2 * LEFT_KEPT, |p| {
        for n in p.running() {
            if let Some(gone) = p.node(n)?.members().find(|m| !m.state.is_live()) {
                return Err(format!("n{n} has not reaped a member that is gone: {gone:?}"));
            }
        }
        Ok(())
    })?;
    let pause = p.draws.between(2000, 3000);
    p.wait(pause);
    p.measure();
    p.wait(1000);
    let datagrams = p.total(|c| c.datagrams);
    ensure!(datagrams <= 15 * p.running().len(), "{datagrams} datagrams a second do not end");
    let sizes = p.model.iter().map(|((_, key), body)| key.id().len() + body.len());
    let bytes = sizes.sum::<usize>() + RECORD_OVERHEAD * p.model.len();
    let all = p.running();
    for &n in &all {
        let catalog = p.node(n)?.catalog();
        let disk = &p.hosts[n].config.durable;
        let due = (true, bytes, p.node(all[0])?.catalog().digest());
        ensure_eq!((catalog.is_synced(), catalog.bytes(), catalog.digest()), due, "n{n}'s catalog");
        for ((owner, key), body) in p.model.iter().step_by(p.model.len() / 4 + 1) {
            ensure!(catalog.find(*owner, key).as_ref() == Some(body), "n{n} misses {key:?}");
        }
        let is_saved = |other: &&usize| {
            let addr = p.hosts[**other].config.addr;
            disk.peers.iter().any(|peer| (peer.id, peer.addr) == (p.id(**other), addr))
        };
        let saved = all.iter().filter(is_saved).count();
        let due = ((all.len() - 1).min(128), false, true);
        ensure_eq!((saved, disk.left, disk.keys_proven), due, "the saved peers of n{n}");
    }
    p.measure();
    Ok(())
}
