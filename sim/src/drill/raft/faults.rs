//! Faults of servers, their links and their disks.

use store::{
    replica::{Presence, Why},
    server::{Event, Obstacle, Request, Response},
    state::{Query, State},
};

use super::cluster::{ANSWER, Cluster, Cost, PART_BYTES, node, read, set};
use crate::drill::{Checked, choose};

/// Milliseconds allowed for an election that relies on Raft's timeouts, with several split votes.
const ELECTION: u64 = 10_000;

pub(super) fn expect_successor(c: &mut Cluster, old: usize, time: u64) -> Checked {
    c.expect((0, time), "another server leads", |c| Ok(c.leader()? != old))
}

/// Checks that if gossip reports the death of the leader, the first election succeeds in less than
/// a second.
pub(super) fn kill_leader(c: &mut Cluster) -> Checked {
    let old = c.leader()?;
    let term = c.term()?;
    c.stop(old, Presence::Alive);
    c.wait(300)?;
    c.tell(old, Some(Presence::Failed));
    expect_successor(c, old, 500)?;
    ensure_eq!(c.term()?, term + 1, "the term");
    c.fill(3)?;
    let fitness = Some((false, c.size / 2 - 1));
    c.expect((0, 200), "less tolerance", |c| Ok(c.replica(c.leader()?)?.fitness() == fitness))?;
    c.start(old);
    Ok(())
}

/// Checks that a leader that is cut off answers all its clients, and acknowledges nothing.
pub(super) fn depose_leader(c: &mut Cluster) -> Checked {
    let old = c.leader()?;
    let index = c.state()?.index();
    let get = |after| read(Query::Key("data/lost".into()), false, after);
    let blocked = c.send(old, get(Some(index)))?;
    c.wait(ANSWER)?;
    c.hosts[old].is_cut = true;
    let reads = [blocked, c.send(old, get(None))?, c.send(old, get(None))?];
    let writes = [c.send(old, set("data/lost"))?, c.send(old, set("data/lost"))?];
    let is_short = c.draws.percent(50);
    if is_short {
        c.wait(ANSWER)?;
        c.tell(old, Some(Presence::Failed));
        expect_successor(c, old, 500)?;
        c.fill(3)?;
        c.hosts[old].is_cut = false;
        c.tell(old, Some(Presence::Alive));
    }
    for sent in reads {
        ensure_eq!(c.answer(sent, 2200)?, Response::NotLeader, "a read");
    }
    let (outcome, earliest) =
        if is_short { (Response::NotLeader, 0) } else { (Response::Unknown, 1500) };
    c.expect((earliest, 2500), "writes are answered", |c| Ok(c.answers.contains_key(&writes[0])))?;
    for sent in writes {
        ensure_eq!(c.answer(sent, 300)?, outcome, "a write");
    }
    ensure!(is_short || !c.replica(old)?.is_ready(), "it is ready without a leader");
    expect_successor(c, old, ELECTION)
}

/// Checks that a follower returns without an election. It gets one snapshot, and only if it is far
/// behind.
pub(super) fn fall_behind(c: &mut Cluster) -> Checked {
    c.fill(20)?;
    c.wait(200)?;
    let n = c.follower();
    let term = c.term()?;
    let missed = choose(&mut c.draws, &[0, 5, 100, 100]);
    c.stop(n, Presence::Failed);
    c.fill(missed)?;
    c.cost = Cost::default();
    c.part_loss = choose(&mut c.draws, &[0, 0, 10]);
    c.start(n);
    c.wait(10)?;
    ensure!(!c.replica(n)?.is_ready(), "it is ready at once");
    let parts = (c.state()?.to_bytes().len() / PART_BYTES + 3) as u64;
    let meanwhile = choose(&mut c.draws, &[0, 30]);
    c.fill(meanwhile)?;
    let (time, limit) = if c.part_loss > 0 { (8000, 3 * parts) } else { (700 + 10 * parts, parts) };
    c.expect((0, time), "it catches up", |c| {
        Ok(c.replica(n)?.state().index() == c.state()?.index())
    })?;
    ensure!(c.cost.parts <= if missed > 5 { limit } else { 0 }, "{missed} entries: {:?}", c.cost);
    c.part_loss = 0;
    ensure_eq!(c.term()?, term, "the term");
    let reports = &c.hosts[n].reports;
    ensure!(!reports.contains(&Event::Replaced(Why::Outdated)), "it has dropped its log");
    Ok(())
}

/// Checks that a lagging server does not report itself as ready (which would let it save scheduled
/// snapshots), and that an interrupted snapshot transfer to it resumes.
pub(super) fn lag(c: &mut Cluster) -> Checked {
    let n = c.follower();
    c.hosts[n].is_cut = true;
    c.tell(n, Some(Presence::Failed));
    c.fill(150)?;
    c.hosts[n].is_cut = false;
    c.cost = Cost::default();
    c.tell(n, Some(Presence::Alive));
    c.expect((0, 1000), "a transfer begins", |c| Ok(c.cost.parts >= 3))?;
    c.part_loss = 100;
    let seconds = choose(&mut c.draws, &[1, 7]);
    c.wait(seconds * 1000)?;
    let replica = c.replica(n)?;
    ensure!(
        replica.leader().is_some() && replica.behind() >= 150 && !replica.is_ready(),
        "it hides its lag"
    );
    let fitness = c.replica(c.leader()?)?.fitness();
    ensure!(fitness.is_some_and(|(is_healthy, _)| !is_healthy), "the leader says {fitness:?}");
    ensure!(c.cost.parts <= 5 + 4 * seconds, "{} parts in {seconds} s", c.cost.parts);
    c.part_loss = 0;
    c.expect((0, 1000), "it catches up", |c| Ok(c.replica(n)?.is_ready()))
}

/// Checks that a leader gives up leadership immediately if its disk is full, and after some seconds
/// if its disk hangs.
pub(super) fn fill_disk(c: &mut Cluster) -> Checked {
    let old = c.leader()?;
    if c.size > 1 && c.draws.percent(40) {
        c.hosts[old].is_stuck = true;
        c.send(old, set("doubtful"))?;
        c.expect((2500, 5500), "it steps down", |c| Ok(c.leader() != Ok(old)))?;
        return expect_successor(c, old, ELECTION);
    }
    c.hosts[old].is_full = true;
    c.wait(50)?;
    let refusal = if c.size == 1 { Response::Disk("full".into()) } else { Response::NotLeader };
    ensure_eq!(c.ask_at(old, set("data/refused"), 0)?, refusal, "a write");
    ensure!(c.hosts[old].lead.as_ref().is_some_and(|lead| lead.disk_failed), "agents are not told");
    if c.size > 1 {
        expect_successor(c, old, 1300)?;
        c.fill(3)?;
    }
    Ok(())
}

/// The internal records that a server needs as soon as it starts. Records under `session/` are left
/// out, because only a leader needs them.
fn needed_at_start(state: &State) -> impl Iterator<Item = impl PartialEq> {
    state.own().tree("").filter(|(key, _)| !key.starts_with("session/"))
}

/// Checks that after a power failure, a server knows the ACLs and voters from its own disk. The
/// next leader must also still know which node and checks each session depends on.
pub(super) fn lose_power(c: &mut Cluster) -> Checked {
    let count = choose(&mut c.draws, &[1, 100]);
    c.fill(count)?;
    let all = c.running();
    let before = c.state()?.clone();
    all.iter().for_each(|n| c.stop(*n, Presence::Failed));
    let first = choose(&mut c.draws, &all);
    c.start(first);
    c.wait(500)?;
    let state = c.replica(first)?.state();
    let is_same = needed_at_start(state).eq(needed_at_start(&before));
    ensure!(is_same && state.servers() == before.servers(), "it has forgotten");
    ensure!(c.size == 1 || c.replica(first)?.ack().is_none(), "it takes part unconfirmed");
    all.iter().filter(|n| **n != first).for_each(|n| c.start(*n));
    c.within(if c.size == 1 { 0 } else { ELECTION }, |c| c.leader().map(drop))?;
    ensure!(c.state()?.own() == before.own(), "the new leader has forgotten");
    Ok(())
}

/// Checks that without a quorum, writes fail immediately, stale reads work, and the remaining
/// server logs which servers are missing.
pub(super) fn lose_quorum(c: &mut Cluster) -> Checked {
    c.fill(2)?;
    let mut lost = c.running();
    let last = lost.remove(c.draws.below(c.size as u64) as usize);
    lost.iter().for_each(|n| c.stop(*n, Presence::Failed));
    c.hosts[last].reports.clear();
    ensure_eq!(c.ask_at(last, set("data/refused"), 0)?, Response::NotLeader, "a write");
    let stale = c.ask_at(last, read(Query::Key("x".into()), true, None), 0)?;
    ensure!(matches!(stale, Response::Answer(..)), "a stale read gets {stale:?}");
    let minutes = choose(&mut c.draws, &[0, 0, 1]);
    c.wait(5000 + 60_000 * minutes as u64)?;
    let obstacle = c.members(last).obstacle();
    let Some(Obstacle::Majority { voters, whole, empty, mut down }) = obstacle.clone() else {
        return Err(format!("the obstacle is {obstacle:?}"));
    };
    down.sort();
    let due = (c.size, vec![node(last)], Vec::new(), lost.iter().map(|n| node(*n)).collect());
    ensure_eq!((voters, whole, empty, down), due, "the obstacle");
    ensure_eq!(c.hosts[last].reports, vec![Event::Leaderless(obstacle); minutes + 1], "the log");
    if c.draws.percent(50) {
        ensure_eq!(c.ask_at(last, Request::Recover, 0)?, Response::Done, "a recovery");
        let now = c.wall_clock(last);
        c.within(500, |c| c.leader().map(drop))?;
        c.fill(2)?;
        let token = super::locks::fencing_token(c)?;
        ensure!(token > 1000 * now, "the lost servers may have given out the token {token}");
    }
    lost.iter().for_each(|n| c.start(*n));
    Ok(())
}

/// Checks that a server whose disk is empty or an old copy never votes under its old Raft ID.
pub(super) fn lose_disk(c: &mut Cluster) -> Checked {
    let n = c.follower();
    let mut backup = c.hosts[n].disk.clone();
    let id = c.replica(n)?.identity().id;
    match c.draws.below(4) {
        0 => backup = None,
        1 => c.fill(3)?,
        2 => c.wait(61_000)?,
        _ => {
            c.stop(n, Presence::Failed);
            c.start(n);
        }
    }
    c.wait(500)?;
    c.stop(n, Presence::Failed);
    c.hosts[n].disk = backup;
    c.start(n);
    c.expect((0, 3000), "its old number goes", |c| Ok(c.state()?.servers().get(id).is_none()))?;
    c.expect((0, 3000), "it votes again", |c| Ok(c.votes(n)? == Some(true)))?;
    ensure!(c.hosts[n].reports.contains(&Event::Replaced(Why::Accepted)), "it logs nothing");
    Ok(())
}
