//! Disks that are slow or hang: the leader names them, and Raft works as long as it can.

use store::{
    replica::{Fault, Presence, Settings},
    server::{Request, Response},
};

use super::{
    cluster::{ANSWER, Cluster, node, set},
    settle,
    setup::open,
};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

/// Milliseconds after which a write is overdue, and after which it counts as hanging.
const OVERDUE: u64 = 3000;
const HANG: u64 = 20_000;
/// Milliseconds between two writes of an idle server.
const IDLE_WRITE: u64 = 60_000;

/// The leader's verdict on server `n`.
fn fault(c: &Cluster, n: usize) -> Checked<Option<Fault>> {
    let verdict = c.replica(c.leader()?)?.verdict().ok_or("the leader has no verdict")?;
    Ok(verdict.fault(node(n)))
}

fn writes(c: &mut Cluster, time: u64) -> Checked {
    let response = c.ask_at(c.leader()?, set("x"), time)?;
    ensure!(matches!(response, Response::Written(..)), "a write gets {response:?}");
    Ok(())
}

/// Makes all disks fast again, and checks that all servers become healthy without any write.
fn recover(c: &mut Cluster) -> Checked {
    for n in 0..c.size {
        c.hosts[n].sync_time = 0;
        if c.hosts[n].server.is_none() {
            c.start(n);
        }
    }
    settle(c)
}

/// Checks that the leader names a follower whose disk hangs, also in an idle cluster, and that this
/// costs neither an election nor the follower's vote.
pub(super) fn hang_follower(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let leader = c.leader()?;
    let term = c.term()?;
    let n = c.follower();
    c.hosts[n].is_stuck = true;
    let is_idle = draws.percent(20);
    if !is_idle {
        writes(c, ANSWER)?;
    }
    let latest = OVERDUE + 300 + if is_idle { IDLE_WRITE } else { 0 };
    c.expect((OVERDUE - 100, latest), "the disk is slow", |c| {
        Ok(fault(c, n)? == Some(Fault::DiskSlow))
    })?;
    ensure_eq!(c.replica(leader)?.fitness(), Some((false, 0)), "the failure tolerance");
    ensure!(!c.replica(n)?.is_ready(), "the follower says that it is ready");
    c.expect((HANG - OVERDUE - 300, HANG), "the disk has failed", |c| {
        Ok(fault(c, n)? != Some(Fault::DiskSlow))
    })?;
    ensure_eq!(fault(c, n)?, Some(Fault::DiskFailed), "the fault");
    c.wait(11_000)?;
    ensure_eq!(c.votes(n)?, Some(true), "the follower's vote");
    recover(c)?;
    ensure_eq!(c.term()?, term, "the term");
    Ok(())
}

/// Checks that a follower with a hanging disk does not become the leader's successor, and does not
/// count for the quorum that has to remain after a removal.
pub(super) fn avoid_follower(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let leader = c.leader()?;
    let hung = (leader + 1) % 3;
    let sound = (leader + 2) % 3;
    c.hosts[hung].is_stuck = true;
    writes(c, ANSWER)?;
    c.wait(OVERDUE + 300)?;
    if draws.percent(50) {
        c.ask_at(leader, Request::Retire, 0)?;
        return c.expect((0, 300), "the healthy follower leads", |c| Ok(c.leader()? == sound));
    }
    c.ask_at(leader, Request::Remove(node(sound)), 0)?;
    c.wait(2000)?;
    ensure_eq!(c.votes(sound)?, Some(true), "the vote that the quorum needs");
    writes(c, ANSWER)
}

/// Checks that a leader whose disk hangs hands over to faster servers, even if their disks are
/// slow, and is named by its successor.
pub(super) fn hang_leader(draws: &mut Draws) -> Checked {
    let size = choose(draws, &[3, 5]);
    let c = &mut open(draws, size)?;
    let old = c.leader()?;
    let sync = choose(draws, &[0, 500, 2000]);
    for host in &mut c.hosts {
        host.sync_time = sync;
    }
    c.hosts[old].is_stuck = true;
    c.send(old, set("doubtful"))?;
    let latest = OVERDUE + 2000 + 10 * sync;
    c.expect((OVERDUE - 100, latest), "another server leads", |c| Ok(c.leader()? != old))?;
    writes(c, ANSWER + 3 * sync)?;
    ensure!(fault(c, old)?.is_some(), "the former leader counts as healthy");
    recover(c)
}

/// Checks that servers whose disks are slower than the election timeout elect a leader, keep it,
/// and commit writes. The disks may differ, and the election may need every remaining vote.
pub(super) fn slow_down_all(draws: &mut Draws) -> Checked {
    let size = choose(draws, &[1, 3, 3, 5, 5]);
    let c = &mut open(draws, size)?;
    let slowest = choose(draws, &[500, 1200, 2500, 4000, 6000]);
    let are_equal = draws.percent(50);
    for host in &mut c.hosts {
        host.sync_time = if are_equal { slowest } else { choose(draws, &[0, 500, slowest]) };
    }
    if are_equal {
        keeps_leader(c, slowest)?;
        let is_named = fault(c, c.leader()?)? == Some(Fault::DiskSlow);
        ensure_eq!(is_named, slowest >= 1000, "whether syncs of {slowest} ms are a fault");
    }
    if size == 1 || draws.percent(30) {
        (0..size).for_each(|n| c.restart(n));
    } else {
        let presence = choose(draws, &[Presence::Alive, Presence::Failed]);
        c.stop(c.leader()?, presence);
        if size == 5 && draws.percent(50) {
            let n = c.follower();
            c.stop(n, Presence::Failed);
        }
    }
    let disks = Vec::from_iter(c.hosts.iter().map(|host| host.sync_time));
    let what = format!("an election with syncs of {disks:?} ms");
    c.expect((0, 10_000 + 12 * slowest), &what, |c| Ok(c.leader().is_ok()))?;
    if are_equal {
        keeps_leader(c, slowest)?;
    }
    recover(c)
}

/// Checks that writes succeed without an election while each sync takes `sync` ms.
fn keeps_leader(c: &mut Cluster, sync: u64) -> Checked {
    let before = (c.leader()?, c.term()?);
    for _ in 0..4 {
        writes(c, ANSWER + 3 * sync)?;
        let pause = c.draws.below(2000);
        c.wait(pause)?;
    }
    ensure_eq!((c.leader()?, c.term()?), before, "the leader with syncs of {sync} ms");
    Ok(())
}

/// Checks that a follower is healthy although, under load, it is always more than
/// `max_trailing_logs` entries behind the latest commit.
pub(super) fn stay_busy(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    c.settings = Settings::new(0);
    (0..3).for_each(|n| c.restart(n));
    settle(c)?;
    let leader = c.leader()?;
    let n = c.follower();
    c.hosts[n].sync_time = 200;
    let mut most = 0;
    for _ in 0..25 {
        for _ in 0..100 {
            c.send(leader, set("x"))?;
        }
        c.wait(100)?;
        most = most.max(c.state()?.index() - c.replica(n)?.on_disk().index);
        ensure_eq!(c.replica(leader)?.fitness(), Some((true, 1)), "the health under load");
    }
    ensure!(most > 250, "the follower was only {most} entries behind");
    recover(c)
}
