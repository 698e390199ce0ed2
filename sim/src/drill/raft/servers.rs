//! Servers that an operator or autopilot adds, removes, upgrades, or lets lead.

use std::time::Duration;

use quorate_core::PROTOCOL_VERSIONS;
use serde_json::json;
use store::{
    replica::{Autopilot, Presence},
    server::{Event, Request, Response, is_counted},
    state::{Command, Verb},
    versions::NAMES,
};

use super::cluster::{ANSWER, Cluster, node, op, set};
use crate::drill::{Checked, choose};

/// Milliseconds within which a new server must have copied the data and become a voter.
const PROMOTION: u64 = 2000;

/// Checks that a leader that is shutting down (`Retire`) finishes its pending writes, and that a
/// live server takes over without waiting for an election timeout.
pub(super) fn hand_over(c: &mut Cluster) -> Checked {
    let old = c.leader()?;
    let term = c.term()?;
    let dead = c.follower();
    ensure_eq!(c.ask_at(dead, Request::Retire, 0)?, Response::Done, "a follower retires");
    let is_cut = c.draws.percent(30);
    c.tell(dead, Some(if is_cut { Presence::Failed } else { Presence::Alive }));
    let write = c.send(old, set("last"))?;
    ensure_eq!(c.ask_at(old, Request::Retire, 0)?, Response::Busy, "the leader retires");
    ensure_eq!(c.ask_at(old, set("data/refused"), 0)?, Response::NotLeader, "a later write");
    c.expect((0, 300), "another server leads", |c| Ok(c.leader()? != old))?;
    ensure!(matches!(c.answer(write, 0)?, Response::Written(..)), "its last write has failed");
    ensure!(c.term()? == term + 1 && !(is_cut && c.leader()? == dead), "the wrong successor");
    c.tell(dead, Some(Presence::Alive));
    ensure_eq!(c.ask_at(old, Request::Retire, 0)?, Response::Done, "it has retired");
    Ok(())
}

pub(super) fn configure(c: &mut Cluster, wanted: Autopilot) -> Checked {
    let body = json!({
        "CleanupDeadServers": wanted.cleanup_dead_servers,
        "LastContactThreshold": format!("{:?}", wanted.last_contact_threshold),
        "MaxTrailingLogs": wanted.max_trailing_logs,
        "MinQuorum": wanted.min_quorum,
        "ServerStabilizationTime": format!("{:?}", wanted.server_stabilization_time),
    });
    c.manage("PUT /v1/operator/autopilot/configuration", &body)?;
    ensure_eq!(Autopilot::of(c.state()?), wanted, "the settings");
    Ok(())
}

pub(super) fn add_voter(c: &mut Cluster, stabilization: u64) -> Checked {
    let new = c.add();
    let times = (stabilization, stabilization + PROMOTION);
    let result = c.expect(times, "a new server votes", |c| Ok(c.votes(new)? == Some(true)));
    if result.is_err() && stabilization > 0 {
        c.wait(60_000)?;
        ensure!(
            c.votes(new)? != Some(false),
            "with a stabilization time, a new server never votes"
        );
    }
    result
}

fn expect_removal(c: &mut Cluster, n: usize, times: (u64, u64)) -> Checked {
    c.expect(times, "a server is removed", |c| Ok(c.votes(n)?.is_none()))
}

/// Checks that autopilot removes a server that has been dead for 10 s and has a replacement, if its
/// settings allow that.
pub(super) fn replace(c: &mut Cluster) -> Checked {
    let stabilization = choose(&mut c.draws, &[0, 3000]);
    let wanted = Autopilot {
        cleanup_dead_servers: c.draws.percent(70),
        last_contact_threshold: Duration::from_millis(c.draws.between(200, 900)),
        max_trailing_logs: c.draws.between(100, 300),
        min_quorum: choose(&mut c.draws, &[0, c.size as u64, c.size as u64 + 1]),
        server_stabilization_time: Duration::from_millis(stabilization),
    };
    configure(c, wanted)?;
    let dead = c.follower();
    c.stop(dead, Presence::Failed);
    if c.draws.percent(50) {
        c.wait(12_000)?;
        ensure_eq!(c.votes(dead)?, Some(true), "a dead server without a replacement");
        c.start(dead);
        c.wait(1000)?;
        c.stop(dead, Presence::Failed);
    }
    let died = c.now;
    add_voter(c, stabilization)?;
    let left = if wanted.cleanup_dead_servers && wanted.min_quorum <= c.size as u64 {
        died + 10_000 - c.now
    } else {
        c.wait(12_000)?;
        ensure_eq!(c.votes(dead)?, Some(true), "a dead server with {wanted:?}");
        c.tell(dead, Some(Presence::Left));
        0
    };
    expect_removal(c, dead, (left, left + 1200))?;
    c.tell(dead, None);
    configure(c, Autopilot::default())
}

/// Checks that autopilot removes a new server that dies while still a non-voter, and that the
/// server is added and promoted again if it returns.
pub(super) fn abandon_learner(c: &mut Cluster) -> Checked {
    let server_stabilization_time = Duration::from_secs(5);
    configure(c, Autopilot { server_stabilization_time, ..Autopilot::default() })?;
    let new = c.add();
    c.wait(2500)?;
    ensure!(c.votes(new)? == Some(false) && !c.replica(new)?.is_ready(), "it is no learner");
    let fitness = Some((false, c.size / 2));
    c.expect((0, 200), "it adds nothing", |c| Ok(c.replica(c.leader()?)?.fitness() == fitness))?;
    c.hosts[new].is_cut = true;
    c.tell(new, Some(Presence::Failed));
    c.wait(9000)?;
    ensure_eq!(c.votes(new)?, Some(false), "a dead learner");
    expect_removal(c, new, (1000, 2000))?;
    configure(c, Autopilot::default())?;
    c.hosts[new].is_cut = false;
    c.tell(new, Some(Presence::Alive));
    c.expect((0, 2 * PROMOTION), "it returns", |c| Ok(c.votes(new)? == Some(true)))?;
    leave(c, new)
}

fn leave(c: &mut Cluster, n: usize) -> Checked {
    let is_needed = |c: &Cluster| {
        let members = c.members(n);
        let cluster = members.first.as_ref().map(|(id, _)| *id);
        is_counted(&members.leads, cluster, node(n), |id| members.all[&id].presence)
    };
    c.wait(300)?;
    ensure!(is_needed(c), "a voter is not counted");
    let request = choose(&mut c.draws, &[Request::Leave, Request::Remove(node(n))]);
    let due = if request == Request::Leave { Response::Done } else { Response::NotLeader };
    ensure_eq!(c.ask_at(n, request, ANSWER)?, due, "at the server that leaves");
    c.expect((0, 300), "another server leads", |c| Ok(c.leader()? != n))?;
    c.ask_at(n, Request::Leave, 0)?;
    ensure_eq!(c.ask(c.call(Request::Remove(node(n))))?, Response::Done, "a removal");
    expect_removal(c, n, (0, 1200))?;
    c.expect((0, 300), "it is not counted", |c| Ok(!is_needed(c)))?;
    c.expect((0, 3000), "it has left", |c| Ok(c.hosts[n].reports.contains(&Event::Left)))?;
    c.wait(200)?;
    ensure!(c.replica(n).is_err(), "it goes on after it has left");
    c.stop(n, Presence::Left);
    Ok(())
}

/// Adds a voter, and then checks that a randomly chosen server can leave.
pub(super) fn remove(c: &mut Cluster) -> Checked {
    add_voter(c, 0)?;
    let all = c.running();
    let n = choose(&mut c.draws, &all);
    leave(c, n)
}

/// Checks that a server stays a voter while the others would have no quorum without it.
pub(super) fn keep_quorum(c: &mut Cluster) -> Checked {
    let n = c.follower();
    let dead: Vec<_> = c.followers().into_iter().filter(|f| *f != n).take(c.size / 2).collect();
    dead.iter().for_each(|n| c.stop(*n, Presence::Alive));
    c.wait(100)?;
    c.ask_at(n, Request::Leave, 0)?;
    c.ask(c.call(Request::Remove(node(n))))?;
    c.wait(3000)?;
    ensure_eq!(c.votes(n)?, Some(true), "a server that the quorum needs");
    c.fill(1)?;
    dead.iter().for_each(|n| c.start(*n));
    expect_removal(c, n, (0, 2000))?;
    c.stop(n, Presence::Left);
    add_voter(c, 0)
}

/// Checks that a write which an older server does not support fails with that server's name, and
/// that newer servers are preferred as leaders.
pub(super) fn downgrade(c: &mut Cluster) -> Checked {
    let old = c.follower();
    let leader = c.leader()?;
    let expire = Command::Keys(vec![op("none", Verb::Expire { after_ms: 1, now_ms: 0 })]);
    c.tell(old, None);
    c.write(expire.clone())?;
    c.hosts[old].protocol = NAMES - 1;
    for presence in [Some(Presence::Failed), None, Some(Presence::Alive)] {
        c.tell(old, presence);
        let response = c.ask(c.call(Request::Write(expire.clone())))?;
        ensure_eq!(response, Response::Upgrade(vec![node(old)]), "a TTL with {presence:?}");
    }
    c.fill(1)?;
    c.manage("POST /v1/operator/raft/transfer-leader", &json!({}))?;
    c.expect((0, 300), "a new version leads", |c| Ok(![old, leader].contains(&c.leader()?)))?;
    c.hosts[old].protocol = PROTOCOL_VERSIONS.1;
    meet_newer_entry(c, old)
}

/// Checks that a server stops its Raft replica at a log entry in a newer format, and keeps its log.
fn meet_newer_entry(c: &mut Cluster, n: usize) -> Checked {
    c.fill(1)?;
    c.stop(n, Presence::Failed);
    let index = c.state()?.index();
    let flip_format = |c: &mut Cluster| {
        let entry = c.hosts[n].disk.as_mut().and_then(|disk| disk.entries.get_mut(&index));
        let entry = entry.ok_or("the entry is not on its disk")?;
        entry.data = [&[!entry.data[0]], &entry.data[1..]].concat().into();
        c.start(n);
        c.wait(1000)
    };
    flip_format(c)?;
    ensure!(c.hosts[n].reports.last() == Some(&Event::TooOld) && c.replica(n).is_err(), "it runs");
    ensure_eq!(c.ask_at(n, set("data/refused"), 0)?, Response::NotLeader, "a write");
    c.stop(n, Presence::Failed);
    flip_format(c)
}
