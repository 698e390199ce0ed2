//! Members that join, change, leave, fail and return.

use std::sync::Arc;

use quorate_core::{
    Command, CommandError, Counter, Event, JoinError, Label, LocalState, Pairs, State, StreamError,
    catalog::CatalogCopy,
    wire::{Key, Keyring},
};

use super::{
    FAILED_KEPT, LEFT_KEPT, are_alive,
    catalog::publish,
    have_records,
    pool::{Pool, STEP},
    settle,
};
use crate::drill::{Checked, choose};

/// Milliseconds within which a join is answered.
const JOIN: u64 = 50;
/// Milliseconds within which all members hear of a change.
const GOSSIP: u64 = 300;

fn start(p: &mut Pool, n: usize) -> Checked {
    p.start(n, CatalogCopy::default())
}

/// Starts host `n`, lets it join through `via`, and registers a service on it.
pub(super) fn enter(p: &mut Pool, n: usize, via: usize, time: u64) -> Checked {
    start(p, n)?;
    p.join(n, via, time)?.map_err(|e| e.to_string())?;
    publish(p, n, "web", 0..1, 80)
}

pub(super) fn form(p: &mut Pool) -> Checked {
    let first = p.add()?;
    start(p, first)?;
    publish(p, first, "web", 0..1, 80)?;
    for _ in 1..choose(&mut p.draws, &[2, 3, 3, 5, 8]) {
        let n = p.add()?;
        enter(p, n, first, JOIN)?;
    }
    p.within(GOSSIP, are_alive)
}

/// Checks that hundreds of agents can join through one member simultaneously, and that this member
/// redirects some of them to other members instead of sending its member list to all.
pub(super) fn crowd(p: &mut Pool) -> Checked {
    let new: Vec<_> = (0..p.draws.between(220, 240)).map(|_| p.add()).collect::<Checked<_>>()?;
    for &n in &new {
        start(p, n)?;
        p.begin_join(n, 0)?;
    }
    let has_joined = |p: &Pool, n| p.join_result(n)?.map(drop).map_err(|e| e.to_string());
    p.within(600, |p| new.iter().try_for_each(|n| has_joined(p, *n)))?;
    let referred = p.node(0)?.stats().get(Counter::JoinsReferred);
    ensure!(referred >= 20, "{referred} joins are referred to others");
    let last = p.join_result(p.hosts.len() - 1)?;
    ensure!(last.as_ref().is_ok_and(|count| *count >= new.len()), "the last one gets {last:?}");
    p.wait(2000);
    are_alive(p)?;
    let late = p.add()?;
    enter(p, late, 0, JOIN)
}

/// Checks that without changes, members only probe each other.
pub(super) fn rest(p: &mut Pool) -> Checked {
    p.wait(10_000);
    p.measure();
    p.wait(20_000);
    let datagrams = p.total(|c| c.datagrams);
    let bytes = p.total(|c| c.datagram_bytes);
    // Each member may send a ping, an ack and a catalog hash per second: about 60 datagrams in 20
    // s.
    ensure!(datagrams <= 62 * p.running().len(), "{datagrams} datagrams in 20 s");
    ensure!(bytes <= 130 * datagrams, "{bytes} bytes in {datagrams} datagrams");
    ensure_eq!(p.total(|c| c.streams + c.writes + c.changes), 0, "streams, writes and changes");
    ensure_eq!(p.hosts.iter().find_map(|host| host.events.first()), None, "an event");
    Ok(())
}

/// Checks that every running member except `n` has reported exactly `count` matching events.
fn reported(p: &Pool, n: usize, count: usize, matches: fn(&&Event) -> bool) -> Checked {
    for other in p.others(n) {
        let events = &p.hosts[other].events;
        ensure!(events.iter().filter(matches).count() == count, "n{other} reports {events:?}");
    }
    Ok(())
}

/// Checks that a metadata change, a user event or a refutation reaches all members quickly, and
/// that the gossip about it soon ends.
pub(super) fn retag(p: &mut Pool) -> Checked {
    let (n, other) = p.pair();
    let members = p.running().len();
    let meta = Pairs::new([("at", p.now.to_string())]).map_err(|e| e.to_string())?;
    let time = STEP * (members as u64 / 2 + 2);
    p.order(n, Command::SetMeta(meta))?;
    p.within(time, |p| reported(p, n, 1, |e| matches!(e, Event::Updated { .. })))?;
    p.wait(2000);
    p.order(n, Command::UserEvent { name: "deploy".into(), payload: Vec::new() })?;
    p.within(time, |p| reported(p, n, 1, |e| matches!(e, Event::User { .. })))?;
    p.wait(2000);
    let datagrams = p.total(|c| c.datagrams);
    let streams = p.total(|c| c.streams);
    ensure!(
        datagrams <= 32 * members && streams <= members,
        "{datagrams} datagrams, {streams} streams"
    );
    p.measure();
    p.order(other, Command::Suspect(p.id(n)))?;
    p.wait(GOSSIP);
    let events = &p.hosts[other].events;
    let is_refuted =
        matches!(events[..], [Event::Suspected { .. }, Event::SuspicionRefuted { .. }]);
    ensure!(is_refuted, "a false suspicion gives {events:?}");

    Ok(())
}

/// Checks that a join that cannot work fails without retries, and reports the right reason.
pub(super) fn refuse(p: &mut Pool) -> Checked {
    let (via, other) = p.pair();
    let n = p.add()?;
    ensure_eq!(p.join(via, via, 0)?, Err(JoinError::Myself), "a join with itself");
    ensure_eq!(p.join(via, n, JOIN)?, Err(JoinError::Stream(StreamError::Refused)), "nobody");
    let holder = choose(&mut p.draws, &[via, other]);
    let theirs = p.hosts[holder].config.clone();
    let seed = p.hosts[via].config.clone();
    let own = &mut p.hosts[n].config;
    let id = theirs.durable.id;
    let addr = theirs.addr;
    let error = match p.draws.below(5) {
        0 => {
            own.label = Label::new("dc2").map_err(|e| e.to_string())?;
            JoinError::WrongLabel { name: seed.name, label: seed.label }
        }
        1 => {
            own.keys = Some(Keyring::new(Key::new(&[7; 32]).map_err(|e| e.to_string())?));
            JoinError::Key
        }
        2 => {
            own.durable.id = id;
            JoinError::IdTaken { id, addr }
        }
        _ => {
            own.name = theirs.name.clone();
            JoinError::NameTaken { name: theirs.name, holder: id, addr }
        }
    };
    let is_taken = matches!(error, JoinError::IdTaken { .. } | JoinError::NameTaken { .. });
    start(p, n)?;
    ensure_eq!(p.join(n, via, JOIN)?, Err(error), "the result");
    let is_logged = p.hosts[via].events.iter().any(|event| matches!(event, Event::Refused { .. }));
    ensure_eq!(is_logged, is_taken, "the other side reports it");
    p.kill(n);
    Ok(())
}

pub(super) fn forget_records(p: &mut Pool, n: usize) {
    let id = p.id(n);
    p.model.retain(|(owner, _), _| *owner != id);
}

/// Checks that a join waits instead of failing: until the dead holder of the node name is declared
/// failed, or until an overloaded agent accepts streams again.
pub(super) fn take_name(p: &mut Pool) -> Checked {
    let (via, old) = p.pair();
    let n = p.add()?;
    p.hosts[n].config.name = p.hosts[old].config.name.clone();
    p.kill(old);
    forget_records(p, old);
    enter(p, n, via, 3000)?;
    settle(p)?;
    p.hosts[via].resets = p.draws.between(1, 3);
    p.join(n, via, 900)?.map_err(|e| e.to_string())?;
    p.hosts[via].resets = 100;
    let result = p.join(n, via, 3300)?;
    let attempts = 100 - std::mem::take(&mut p.hosts[via].resets);
    ensure!(result.is_err() && attempts <= 8, "{result:?} after {attempts} attempts");
    Ok(())
}

/// Makes member `n` leave gracefully. Checks that its peers promptly acknowledge the leave, and
/// remove its services from their catalogs.
pub(super) fn dismiss(p: &mut Pool, n: usize) -> Checked {
    p.measure();
    let is_late = p.draws.percent(30);
    let enough = p.others(n).len().min(3);
    p.hosts[n].is_deaf = is_late;
    p.order(n, Command::Leave)?;
    p.wait(JOIN);
    p.hosts[n].is_deaf = false;
    p.wait(if is_late { 100 } else { 0 });
    let is_done =
        |e: &Event| matches!(e, Event::LeaveFinished { confirmed } if *confirmed >= enough);
    ensure!(p.hosts[n].events.iter().any(is_done), "the leave is not confirmed");
    ensure_eq!(p.node(n)?.local().state, LocalState::Left, "its state");
    p.kill(n);
    forget_records(p, n);
    p.within(GOSSIP, |p| p.lists(n, Some(State::Left)).and_then(|()| have_records(p)))?;
    reported(p, n, 1, |event| matches!(event, Event::Left { .. }))
}

/// Checks that an agent that has left rejoins only with `rejoin_after_leave` or a `join` command.
pub(super) fn leave(p: &mut Pool) -> Checked {
    let (n, via) = p.pair();
    if p.draws.percent(30) {
        p.hosts[n].is_cut = true;
        p.begin_join(n, via)?;
        p.order(n, Command::Leave)?;
        p.wait(1000);
        let events = &p.hosts[n].events;
        ensure!(events.contains(&Event::LeaveFinished { confirmed: 0 }), "it waits: {events:?}");
        ensure_eq!(p.join_result(n)?, Err(JoinError::Leaving), "an open join");
        p.hosts[n].is_cut = false;
        p.kill(n);
        return enter(p, n, via, JOIN);
    }
    dismiss(p, n)?;
    p.wait(2000);
    let rejoins = p.draws.percent(50);
    p.hosts[n].config.rejoin_after_leave = rejoins;
    start(p, n)?;
    p.wait(GOSSIP);
    p.lists(n, Some(if rejoins { State::Alive } else { State::Left }))?;
    p.join(n, via, JOIN)?.map_err(|e| e.to_string())?;
    publish(p, n, "web", 0..1, 80)
}

/// Checks that a failed member keeps its services until it is reaped, or an operator removes it.
pub(super) fn reap(p: &mut Pool) -> Checked {
    let (n, via) = p.pair();
    let [name, own] = [n, via].map(|n| p.hosts[n].config.name.clone());
    let force =
        |name: &quorate_core::Name, prune| Command::ForceLeave { name: name.clone(), prune };
    ensure_eq!(p.command(via, force(&own, false)), Err(CommandError::Myself(own)), "force-leave");
    p.kill(n);
    p.within(3000, |p| p.lists(n, Some(State::Failed)))?;
    p.wait(2000);
    have_records(p).and_then(|()| reported(p, n, 1, |e| matches!(e, Event::Failed { .. })))?;
    let peers = &p.hosts[via].config.durable.peers;
    ensure!(peers.iter().any(|peer| peer.id == p.id(n)), "a restart would forget a failed member");
    let (state, time) =
        choose(&mut p.draws, &[(State::Failed, FAILED_KEPT), (State::Left, LEFT_KEPT)]);
    if state == State::Left {
        p.order(via, force(&name, false))?;
    }
    p.wait(time - 6000);
    p.lists(n, Some(state))?;
    let prunes = p.draws.percent(40);
    if prunes {
        p.order(via, force(&name, true))?;
        ensure!(p.node(via)?.member(p.id(n)).is_none(), "a pruned member stays");
    }
    forget_records(p, n);
    p.within(12_000, |p| p.lists(n, None).and_then(|()| have_records(p)))?;
    ensure_eq!(
        p.command(via, force(&name, false)),
        Err(CommandError::UnknownMember(name)),
        "again"
    );
    enter(p, n, via, JOIN)
}

/// Checks that a restarted agent tries its saved peers every 2 s, until `reconnect_timeout`.
pub(super) fn rejoin(p: &mut Pool) -> Checked {
    let (n, via) = p.pair();
    p.kill(n);
    p.within(3000, |p| p.lists(n, Some(State::Failed)))?;
    // Move the agent to a new port, so that the other members cannot reconnect to it first.
    let port = p.hosts[n].config.addr.port() + 1;
    p.hosts[n].config.addr.set_port(port);
    let (seconds, gives_up) =
        choose(&mut p.draws, &[(0, false), (3, false), (6, false), (40, true)]);
    if gives_up {
        Arc::make_mut(&mut p.hosts[n].config.tuning).reconnect_timeout /= 10;
    }
    p.hosts[n].is_cut = seconds > 0;
    start(p, n)?;
    p.wait(seconds * 1000);
    let streams = p.hosts[n].cost.streams as u64;
    // Every 2 s the agent tries three peers, with up to three parallel connections to each.
    ensure!(streams <= 9 * (seconds / 2 + 2), "{streams} connections in {seconds} s");
    p.hosts[n].is_cut = false;
    if gives_up {
        p.wait(5000);
        p.lists(n, Some(State::Failed))?;
        p.kill(n);
        p.hosts[n].config.tuning = Arc::clone(&p.tuning);
        return enter(p, n, via, JOIN);
    }
    p.within(if seconds > 0 { 4000 + GOSSIP } else { GOSSIP }, are_alive)
}
