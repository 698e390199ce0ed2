//! Who leads next, and when a leader stays.

use std::time::Duration;

use serde_json::json;
use store::{
    manage::ops::{Operation as _, TransferLeadership},
    replica::{Autopilot, Health, Presence},
    server::{Event, Request, Response},
    state::{Command, Query, Verb},
    versions::NAMES,
};

use super::{
    cluster::{ANSWER, Cluster, Cost, node, op, read, set},
    expiry::create_session,
    servers::configure,
    setup::open,
};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

const AUTOPILOT: &str = "PUT /v1/operator/autopilot/configuration";

fn is_accepted(c: &mut Cluster, n: usize) -> Checked<bool> {
    Ok(c.run("", TransferLeadership { id: Some(node(n).to_string()) })?.is_ok())
}

/// Checks that a leadership transfer goes to the chosen server, or else to the next one that is up
/// to date. Only the old and the new leader may gossip a changed Raft status.
pub(super) fn transfer(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 5)?;
    let old = c.leader()?;
    let term = c.term()?;
    let chosen = c.follower();
    c.tell(chosen, Some(Presence::Failed));
    let accepted = [is_accepted(c, old)?, is_accepted(c, chosen)?, is_accepted(c, 9)?];
    ensure_eq!(accepted, [true, false, false], "the leader, a failed and an unknown server");
    c.tell(chosen, Some(Presence::Alive));
    c.cost = Cost::default();
    c.transfer(chosen)?;
    c.wait(300)?;
    ensure_eq!((c.term()?, c.cost.announcements), (term + 1, 2), "the term and announcements");
    let next = (chosen + 1) % 5;
    let lags = draws.percent(40);
    c.hosts[next].is_deaf = lags;
    for _ in 0..if lags { 70 } else { 0 } {
        c.ask(c.call(set("x")))?;
    }
    let request = TransferLeadership { id: None }.encode([0; 32]);
    c.send(chosen, Request::Manage(Box::new(request)))?;
    let due = (next + usize::from(lags)) % 5;
    c.expect((0, 500), "the next server leads", |c| Ok(c.leader()? == due))
}

/// Checks two delays in a change of leader. A server that is elected while it shuts down or leaves
/// must lead for a moment before it hands over. And a new leader whose predecessor is alive but
/// unreachable must wait a second before it announces itself to agents, because clients may still
/// be waiting for that predecessor's answers.
pub(super) fn pass_on(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    for request in [Request::Retire, Request::Leave] {
        let n = (c.leader()? + 1) % 3;
        let is_leaving = draws.percent(50);
        if is_leaving {
            c.ask_at(n, request.clone(), 0)?;
        }
        c.transfer(n)?;
        let began = c.now;
        let times = if is_leaving { 300..700 } else { 0..100 };
        while c.replica(n)?.is_serving() && c.now < began + times.end {
            let is_busy = c.ask_at(n, request.clone(), 0)? == Response::Busy;
            ensure_eq!(is_busy, request == Request::Retire, "a leader is needed");
            c.wait(50)?;
        }
        ensure!(times.contains(&(c.now - began)), "it leads for {} ms", c.now - began);
        c.wait(300)?;
    }
    let old = c.leader()?;
    let new = c.follower();
    let (presence, times) =
        choose(draws, &[(Presence::Alive, (900, 1200)), (Presence::Failed, (0, 200))]);
    ensure!(is_accepted(c, new)?, "a transfer is refused");
    c.hosts[old].is_cut = true;
    c.tell(old, Some(presence));
    let is_announced = |c: &Cluster| Ok(c.hosts[new].lead.as_ref().is_some_and(|l| l.is_serving));
    c.expect(times, "agents hear of the new leader", is_announced)
}

/// Checks that a leader which sees most voters as failed in gossip, although Raft reaches them,
/// invalidates no session, and transfers leadership to one of those voters.
pub(super) fn lose_gossip(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 5)?;
    let session = create_session(c, 0, 0)?;
    let n = c.follower();
    let [next, second, third, fourth] = [1, 2, 3, 4].map(|step| (n + step) % 5);
    c.transfer(n)?;
    c.hosts[n].unseen = vec![second, third, fourth];
    c.health = Health::Bad;
    if draws.percent(50) {
        c.stop(next, Presence::Failed);
    }
    c.gossip();
    c.wait(700)?;
    ensure_eq!(c.leader()?, n, "a new leader gives gossip no time");
    ensure!(c.state()?.sessions().get(session).is_some(), "it ends a session");
    ensure_eq!(c.replica(n)?.fitness(), Some((false, 0)), "its fitness");
    c.expect((0, 1200), "an unseen voter leads", |c| Ok(c.leader()? == second))
}

/// Checks that a leader keeps leading if its disk is only slow, or if the disk is full but the
/// other servers would have no quorum.
pub(super) fn keep_lead(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let leader = c.leader()?;
    let term = c.term()?;
    let follower = c.follower();
    let mut writes = Vec::new();
    match draws.below(3) {
        0 => {
            c.wait(3000)?;
            c.hosts[leader].is_stuck = true;
            writes.push(c.send(leader, set("x"))?);
            c.wait(2500)?;
            c.hosts[leader].is_stuck = false;
        }
        1 => {
            c.hosts[leader].is_slow = true;
            for _ in 0..55 {
                writes.extend([c.send(leader, set("x"))?, c.send(leader, set("y"))?]);
                c.wait(50)?;
            }
        }
        _ => {
            c.stop(follower, Presence::Failed);
            c.hosts[leader].is_full = true;
            c.wait(50)?;
            for request in [Request::Manage(Box::new(c.route(AUTOPILOT, &json!({})))), set("x")] {
                ensure_eq!(c.ask(c.call(request))?, Response::Disk("full".into()), "a write");
            }
            c.wait(500)?;
        }
    }
    for sent in writes {
        ensure!(matches!(c.answer(sent, 200)?, Response::Written(..)), "a write has failed");
    }
    ensure_eq!((c.leader()?, c.term()?), (leader, term), "the leader and its term");
    Ok(())
}

/// Checks that autopilot restarts a new server's `ServerStabilizationTime` if the leader loses
/// contact with that server for a while.
fn interrupt_learner(c: &mut Cluster) -> Checked {
    c.manage(AUTOPILOT, &json!({"LastContactThreshold": "0s", "MaxTrailingLogs": 0}))?;
    ensure_eq!(Autopilot::of(c.state()?), Autopilot::default(), "the settings after zeros");
    let usual = Autopilot { cleanup_dead_servers: false, ..Autopilot::default() };
    configure(c, Autopilot { server_stabilization_time: Duration::from_secs(4), ..usual })?;
    let new = c.add();
    c.wait(1500)?;
    c.hosts[new].is_cut = true;
    c.wait(2000)?;
    c.hosts[new].is_cut = false;
    c.expect((4000, 5500), "it votes", |c| Ok(c.votes(new)? == Some(true)))
}

/// Checks that a dead server is removed from Raft as soon as an operator asks, and that a server
/// which returns as a client agent is removed automatically.
pub(super) fn review(draws: &mut Draws) -> Checked {
    interrupt_learner(&mut open(draws, 1)?)?;
    let c = &mut open(draws, 3)?;
    let leader = c.leader()?;
    let n = c.follower();
    c.restart(n);
    c.expect((1800, 2300), "a restarted server is ready", |c| Ok(c.replica(n)?.is_ready()))?;
    c.stop(n, Presence::Alive);
    let time = if draws.percent(50) {
        c.hosts[n].is_client = true;
        c.gossip();
        1200
    } else {
        c.wait(2200)?;
        ensure_eq!(c.replica(leader)?.fitness(), Some((false, 0)), "with a silent server");
        c.ask(c.call(Request::Remove(node(n))))?;
        ANSWER
    };
    c.expect((0, time), "it is removed", |c| Ok(c.votes(n)?.is_none()))?;
    // While a server of an older version is alive, the leader must refuse writes that it would not
    // understand. That holds even outside the Raft configuration, which it may join at any moment.
    c.hosts[n].is_client = false;
    c.hosts[n].protocol = NAMES - 1;
    let expire = Command::Keys(vec![op("none", Verb::Expire { after_ms: 1, now_ms: 0 })]);
    for presence in [Presence::Alive, Presence::Failed] {
        c.tell(n, Some(presence));
        let response = c.ask(c.call(Request::Write(expire.clone())))?;
        let is_refused = response == Response::Upgrade(vec![node(n)]);
        ensure_eq!(is_refused, presence == Presence::Alive, "a TTL gets {response:?}");
    }
    Ok(())
}

/// Checks that a recovery from quorum loss keeps the whole log, continues in a term above all
/// earlier ones, and forgets earlier clients and servers.
pub(super) fn recover(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let last = c.leader()?;
    let lost = c.followers();
    lost.iter().for_each(|n| c.stop(*n, Presence::Alive));
    let query = read(Query::Key("x".into()), true, Some(c.state()?.index()));
    let dropped = [c.send(last, set("uncommitted"))?, c.send(last, query)?];
    let new = c.add();
    c.wait(400)?;
    c.stop(new, Presence::Left);
    c.hosts[lost[0]].lead.iter_mut().for_each(|lead| lead.term = 50);
    lost.iter().for_each(|n| c.tell(*n, Some(Presence::Failed)));
    ensure_eq!(c.ask_at(last, Request::Recover, 0)?, Response::Done, "a recovery");
    c.expect((0, 500), "it leads in a new term", |c| Ok(c.term()? > 50))?;
    let state = c.state()?;
    ensure!(state.keys().get("uncommitted").is_some(), "an entry of its log is lost");
    ensure_eq!(state.servers().iter().len(), 1, "the servers");
    c.ask(c.call(set("x")))?;
    c.rests(600)?;
    ensure!(!dropped.iter().any(|sent| c.answers.contains_key(sent)), "it answers old clients");
    ensure_eq!(c.ask_at(last, Request::Retire, 0)?, Response::Done, "the only server retires");
    Ok(())
}

/// Checks that a server without a leader reports each new cause of the outage once, and lets stale
/// blocking queries keep waiting.
pub(super) fn explain(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let last = c.follower();
    let lost = [1, 2].map(|step| (last + step) % 3);
    lost.iter().for_each(|n| c.stop(*n, Presence::Alive));
    c.hosts[last].reports.clear();
    c.expect((2800, 4200), "a report", |c| Ok(!c.hosts[last].reports.is_empty()))?;
    let waiting = c.send(last, read(Query::Key("x".into()), true, Some(1_000_000)))?;
    lost.iter().for_each(|n| c.tell(*n, Some(Presence::Failed)));
    c.wait(500)?;
    let due = [None, c.members(last).obstacle()].map(Event::Leaderless);
    ensure_eq!(c.hosts[last].reports, due, "the log");
    ensure!(!c.answers.contains_key(&waiting), "a query that is ahead of it returns");
    Ok(())
}
