//! Tests that key TTLs survive a change of leader despite wrong clocks, and tests of the leader's
//! session timers.

use quorate_core::catalog::RecordKind;
use store::{
    replica::{Health, Presence},
    state::{Anchor, Command, Session, external::ExternalChange},
};

use super::{
    cluster::{Cluster, node},
    expiry::{HOUR, end_session, new_session, put},
    external::{body, key, submit},
    faults::expect_successor,
    settle,
    setup::open,
    transfers::outrun,
};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

const TTL: u64 = 100 * HOUR as u64;

/// What happens to a server before it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Past {
    /// The server is cut off while the leader's clock steps.
    MissedStep,
    /// The server misses the leader's clock step, and catches up from a snapshot instead of the
    /// log.
    HiddenStep,
    /// The server is cut off, so it receives a write with a TTL seconds late.
    Cut,
    Paused,
    /// The server starts with a wrong clock, and may then receive a write with a TTL.
    WrongClock,
    /// The server's clock is behind, which only the time in an old log entry reveals.
    EarlyClock,
    /// The server was a leader without a quorum when its clock stepped.
    Deposed,
}

/// Puts a server through the events that `past` describes, and returns its index.
fn prepare(c: &mut Cluster, past: Past, step: i64) -> Checked<usize> {
    let leader = c.leader()?;
    let n = c.follower();
    match past {
        Past::MissedStep | Past::HiddenStep => {
            c.hosts[n].is_cut = true;
            c.hosts[leader].clock_error = step;
            c.wait(5000)?;
            if past == Past::HiddenStep {
                outrun(c)?;
            }
        }
        Past::Cut | Past::Paused => {
            c.hosts[n].is_cut = past == Past::Cut;
            c.hosts[n].is_paused = past == Past::Paused;
            put(c, "other", TTL)?;
            c.wait(5000)?;
            c.hosts[n].is_paused = false;
        }
        Past::WrongClock | Past::EarlyClock => {
            c.hosts[n].clock_error = if past == Past::WrongClock { step } else { -HOUR };
            c.restart(n);
            if past == Past::WrongClock {
                settle(c)?;
                if c.draws.percent(50) {
                    put(c, "other", TTL)?;
                } else {
                    c.wait(1500)?;
                }
            }
        }
        Past::Deposed => {
            c.hosts[leader].is_cut = true;
            c.hosts[leader].clock_error = step;
            c.wait(600)?;
            c.tell(leader, Some(Presence::Failed));
            expect_successor(c, leader, 500)?;
            c.tell(leader, Some(Presence::Alive));
            return Ok(leader);
        }
    }
    Ok(n)
}

/// Checks that a key's remaining TTL stays the same under a new leader, even if that server has a
/// wrong clock or has missed a jump of the old leader's clock.
pub(super) fn inherit(draws: &mut Draws) -> Checked {
    use Past::{Cut, Deposed, EarlyClock, HiddenStep, MissedStep, Paused, WrongClock};
    let past =
        choose(draws, &[MissedStep, HiddenStep, Cut, Paused, WrongClock, EarlyClock, Deposed]);
    let c = &mut open(draws, 3)?;
    let step = choose(draws, &[-HOUR, HOUR]);
    // While no key has a TTL, a clock step must not cause a log entry.
    let leader = c.leader()?;
    for error in [step, 0] {
        c.hosts[leader].clock_error = error;
        c.rests(550)?;
    }
    let end = put(c, "key", TTL)?;
    let n = prepare(c, past, step)?;
    settle(c)?;
    c.transfer(n)?;
    c.wait(700)?;
    let shown = c.state()?.keys().expiry().of("key").ok_or("the key is gone")?;
    let error = (shown + c.now).abs_diff(c.wall_clock(n) + end);
    ensure!(error <= 1000, "after {past:?} and {step} ms, the TTL is wrong by {error} ms");
    Ok(())
}

fn create(c: &mut Cluster, session: &Session) -> Checked {
    c.write(Command::CreateSession(Box::new(session.clone()))).map(drop)
}

/// Checks that a session on an external node ends as soon as that node or its check is removed,
/// without waiting for gossip.
fn remove_external(c: &mut Cluster) -> Checked {
    let own = [key(RecordKind::NODE, "ext")?, key(RecordKind::CHECK, "ext\0own")?];
    let other = key(RecordKind::CHECK, "ext\0other")?;
    let write =
        |c: &mut Cluster, writes| submit(c, ExternalChange { writes, ..ExternalChange::default() });
    let mut ids = Vec::new();
    for host in [None, Some(node(0))] {
        let node = "Ext".into();
        let node_checks = vec!["own".into(), "unknown".into()];
        let mut session = Session { node, node_checks, ..new_session(c, 0, 0) };
        Anchor::new(host, 0).attach(&mut session);
        create(c, &session)?;
        ids.push(session.id);
    }
    write(c, own.iter().chain([&other]).map(|key| (key.clone(), body(""))).collect())?;
    let last = choose(&mut c.draws, &own);
    for (removed, due) in [(other, [true, true]), (last, [false, true])] {
        write(c, vec![(removed.clone(), None)])?;
        c.wait(600)?;
        let sessions = c.state()?.sessions();
        let live = Vec::from_iter(ids.iter().map(|id| sessions.get(*id).is_some()));
        ensure_eq!(live, due, "the sessions without {removed:?}");
    }
    Ok(())
}

/// Checks that when a session ID reappears, as after a restore, the leader does not apply the
/// timers of the earlier session to it.
pub(super) fn judge_anew(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 1)?;
    for (ttl, first, pause, then) in [
        (1000, Health::Good, 2000, Health::Good),
        (0, Health::NodeFailed, 10_000, Health::NodeFailed),
        (0, Health::Good, 600, Health::CheckMissing),
    ] {
        let session = new_session(c, ttl, 0);
        for health in [first, then] {
            c.health = health;
            create(c, &session)?;
            c.wait(1200)?;
            ensure!(c.state()?.sessions().get(session.id).is_some(), "it ends with {health:?}");
            end_session(c, session.id)?;
            c.wait(pause)?;
        }
    }
    c.health = Health::Good;
    remove_external(c)
}
