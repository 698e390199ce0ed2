//! The member list after a restart of one or all agents, after a partition, and at its limit.

use std::sync::Arc;

use quorate_core::{Command, Counter, Pairs, Role, State, catalog::CatalogCopy};

use super::{
    are_alive, have_records,
    members::{dismiss, enter, forget_records},
    pool::Pool,
    settle,
};
use crate::drill::Checked;

/// Milliseconds within which a join is answered.
const JOIN: u64 = 50;
/// Milliseconds within which a dead agent is detected.
const DETECTION: u64 = 3000;

fn prune(p: &mut Pool, via: usize, n: usize) -> Checked {
    forget_records(p, n);
    p.order(via, Command::ForceLeave { name: p.hosts[n].config.name.clone(), prune: true })
}

/// Checks that after a restart of all agents, a member that does not return is listed as failed,
/// unless another member has taken its name.
pub(super) fn remember(p: &mut Pool) -> Checked {
    let (via, _) = p.pair();
    let gone = p.add()?;
    enter(p, gone, via, JOIN)?;
    settle(p)?;
    let others = p.others(gone);
    p.running().into_iter().for_each(|n| p.kill(n));
    forget_records(p, gone);
    p.wait(100);
    let is_replaced = p.draws.percent(40);
    if is_replaced {
        p.hosts[via].config.name = p.hosts[gone].config.name.clone();
    }
    others.into_iter().try_for_each(|n| p.start(n, CatalogCopy::default()))?;
    p.wait(if is_replaced { 10_000 } else { 0 });
    let state = if is_replaced { None } else { Some(State::Failed) };
    let is_known = |p: &Pool| p.node(via).is_ok_and(|node| node.member(p.id(gone)).is_some());
    p.within(10_000, |p| {
        ensure_eq!(is_known(p), !is_replaced, "the absent member is listed");
        if is_replaced { are_alive(p) } else { p.lists(gone, state) }
    })?;
    let holds = |n: &usize| p.node(*n).is_ok_and(|node| node.member(p.id(gone)).is_some());
    match p.running().into_iter().find(holds) {
        Some(n) => prune(p, n, gone),
        None => Ok(()),
    }
}

/// Checks that a restarted agent fetches only the members that have changed, and that its saved
/// list brings back no member that was removed meanwhile.
pub(super) fn resume(p: &mut Pool) -> Checked {
    let (n, via) = p.pair();
    let pad = |byte: &str| Pairs::new([("pad", byte.repeat(400))]).map_err(|e| e.to_string());
    let server = p.add()?;
    p.hosts[server].config.role = Role::Server { port: 8300, expect: 0, bootstrap: false };
    enter(p, server, via, JOIN)?;
    let mut padded = Vec::new();
    for _ in 0..16 {
        let member = p.add()?;
        p.hosts[member].config.meta = pad("a")?;
        enter(p, member, via, JOIN)?;
        padded.push(member);
    }
    settle(p)?;
    let (changed, gone) = (padded[0], padded[1]);
    let list = p.node(n)?.member_list_copy();
    let catalog = p.node(n)?.catalog().copy();
    p.kill(n);
    p.kill(gone);
    p.within(DETECTION, |p| p.lists(gone, Some(State::Failed)))?;
    prune(p, server, gone)?;
    let meta = pad("b")?;
    p.order(changed, Command::SetMeta(meta.clone()))?;
    let new = p.add()?;
    enter(p, new, server, JOIN)?;
    p.wait(DETECTION);

    p.hosts[n].member_list = list;
    p.start(n, catalog)?;
    p.within(2 * JOIN, |p| {
        let node = p.node(n)?;
        ensure!(node.member(p.id(gone)).is_none(), "a removed member is listed again");
        ensure_eq!(node.members().count(), p.others(n).len(), "the number of members");
        let has_change = node.member(p.id(changed)).is_some_and(|m| m.record.meta == meta);
        ensure!(has_change, "n{n} has the old record of n{changed}");
        Ok(())
    })?;
    let fetched = p.node(n)?.stats().get(Counter::StreamBytesIn);
    let whole = p.node(n)?.member_list_bytes() as u64;
    ensure!(fetched < whole / 2, "it has fetched {fetched} bytes, and the list has {whole}");
    Ok(())
}

/// Checks that an agent that was cut off learns who has joined, changed and gone meanwhile, and
/// that the others learn of its own changes.
pub(super) fn heal(p: &mut Pool) -> Checked {
    let (cut, via) = p.pair();
    let gone = p.add()?;
    enter(p, gone, via, JOIN)?;
    settle(p)?;
    p.hosts[cut].is_cut = true;
    p.kill(gone);
    p.within(2 * DETECTION, |p| {
        ensure_eq!(p.node(via)?.member(p.id(gone)).map(|m| m.state), Some(State::Failed), "it");
        Ok(())
    })?;
    let new = p.add()?;
    enter(p, new, via, JOIN)?;
    prune(p, via, gone)?;
    let meta = Pairs::new([("at", p.now.to_string())]).map_err(|e| e.to_string())?;
    [cut, via].into_iter().try_for_each(|n| p.order(n, Command::SetMeta(meta.clone())))?;
    p.wait(8000);
    p.hosts[cut].is_cut = false;
    p.order(cut, Command::Join { addr: p.hosts[via].config.addr })?;
    p.within(DETECTION, |p| {
        for (at, of) in [(cut, via), (via, cut), (new, cut)] {
            let has_it = p.node(at)?.member(p.id(of)).is_some_and(|m| m.record.meta == meta);
            ensure!(has_it, "n{at} has the old record of n{of}");
        }
        are_alive(p)
    })?;
    p.within(3 * DETECTION, |p| p.lists(gone, None).and_then(|()| have_records(p)))?;
    dismiss(p, new)
}

/// Checks that a full member list evicts departed members to admit a new one, and has reserved
/// places for servers.
pub(super) fn overflow(p: &mut Pool) -> Checked {
    let (via, _) = p.pair();
    let [small, gone, heir, client, server] = [(); 5].map(|()| p.add());
    let small = small?;
    let gone = gone?;
    let heir = heir?;
    let client = client?;
    let server = server?;
    Arc::make_mut(&mut p.hosts[small].config.limits).members = p.running().len() + 2;
    p.hosts[server].config.role = Role::Server { port: 8300, expect: 0, bootstrap: false };
    enter(p, small, via, JOIN).and_then(|()| enter(p, gone, via, JOIN))?;
    p.wait(1000);
    dismiss(p, gone)?;
    for (n, has_room) in [(heir, true), (client, false), (server, true)] {
        p.start(n, CatalogCopy::default())?;
        p.join(n, via, JOIN)?.map_err(|e| e.to_string())?;
        p.wait(DETECTION);
        ensure_eq!(p.node(small)?.member(p.id(n)).is_some(), has_room, "a full list has n{n}");
    }
    ensure!(p.node(small)?.member(p.id(gone)).is_none(), "a full list keeps one that has left");
    p.kill(small);
    p.within(DETECTION, |p| p.lists(small, Some(State::Failed)))?;
    prune(p, via, small)?;
    p.wait(1000);
    [heir, client, server].into_iter().try_for_each(|n| dismiss(p, n))
}
