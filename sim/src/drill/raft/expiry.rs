//! When sessions, lock delays and keys with a TTL end.

use store::{
    replica::{Health, Presence},
    server::{Request, Response},
    state::{Behavior, Command, Outcome, Query, Session, SessionId, Verb},
};

use super::{
    cluster::{ANSWER, Cluster, op, read},
    faults::{fall_behind, lose_power},
    servers::hand_over,
};
use crate::drill::{Checked, choose};

/// Milliseconds within which the leader notices that a session must end. It checks twice a second.
const REVIEW: u64 = 600;
pub(super) const HOUR: i64 = 3_600_000;

pub(super) fn new_session(c: &mut Cluster, ttl_ms: u64, delay: u64) -> Session {
    Session {
        id: SessionId::from_random([0; 16].map(|_| c.draws.bits() as u8)),
        name: String::new(),
        node: "n".into(),
        lock_delay_ns: delay * 1_000_000,
        behavior: choose(&mut c.draws, &[Behavior::Release, Behavior::Delete]),
        ttl: String::new(),
        ttl_ms,
        checks: Vec::new(),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
        create_index: 0,
    }
}

/// Checks that a write that changes the sessions wakes the blocking queries for them.
fn change_sessions(c: &mut Cluster, command: Command) -> Checked {
    let query = read(Query::Sessions(None), true, Some(c.state()?.sessions().index()));
    let waiting = c.send(c.leader()?, query)?;
    c.write(command)?;
    c.answer(waiting, 0).map(drop)
}

pub(super) fn create_session(c: &mut Cluster, ttl: u64, delay: u64) -> Checked<SessionId> {
    let session = new_session(c, ttl, delay);
    let id = session.id;
    change_sessions(c, Command::CreateSession(Box::new(session))).map(|()| id)
}

pub(super) fn end_session(c: &mut Cluster, id: SessionId) -> Checked {
    change_sessions(c, Command::End { sessions: vec![id], delays: Vec::new() })
}

fn acquire(id: SessionId) -> Command {
    Command::Keys(vec![op("lock", Verb::Lock("".into(), 0, id))])
}

/// Checks that a session ends after twice its TTL, 10 s after its node has failed, or as soon as
/// its health check fails.
pub(super) fn session(c: &mut Cluster) -> Checked {
    let ttl = c.draws.between(1000, 3000);
    let delay = choose(&mut c.draws, &[0, 2000, 3000]);
    let (first, cause, ttl, time) = choose(
        &mut c.draws,
        &[
            (Health::Good, Health::Good, ttl, 2 * ttl),
            (Health::Good, Health::NodeFailed, 0, 10_000),
            (Health::Good, Health::Bad, 0, 0),
            (Health::Good, Health::CheckMissing, 0, 0),
            (Health::CheckMissing, Health::CheckMissing, 0, 10_000),
        ],
    );
    c.health = first;
    let id = create_session(c, ttl, delay)?;
    ensure!(matches!(c.write(acquire(id))?, Outcome::Found(_)), "a free lock is refused");
    for health in [Health::NodeFailed, Health::NodeFailed, Health::Good] {
        if first == Health::Good {
            c.health = health;
            c.wait(1500)?;
            ensure_eq!(c.ask(c.call(Request::Renew(id)))?, Response::Done, "a renewal");
        }
    }
    let query = read(Query::Key("lock".into()), false, Some(c.state()?.index()));
    let waiting = c.send(c.leader()?, query)?;
    c.health = cause;
    let times = (time.saturating_sub(100), time + REVIEW);
    let what = format!("the end by {cause:?}");
    c.expect(times, &what, |c| Ok(c.state()?.sessions().get(id).is_none()))?;
    let free_at = c.now + delay;
    c.health = Health::Good;
    c.answer(waiting, ANSWER)?;
    ensure_eq!(c.ask(c.call(Request::Renew(id)))?, Response::SessionEnds, "a late renewal");
    let next = create_session(c, 0, 0)?;
    if delay > 0 {
        ensure!(matches!(c.write(acquire(next))?, Outcome::Refused(_)), "no lock delay");
        c.wait(delay - 700)?;
        c.fill(1)?;
    }
    // Shortly before the lock delay ends, an acquire must wait for that end instead of failing.
    let response = c.ask_at(c.leader()?, Request::Write(acquire(next)), 900)?;
    let is_acquired = matches!(response, Response::Written(_, Outcome::Found(_)));
    ensure!(is_acquired && c.now >= free_at, "at {} of {free_at}: {response:?}", c.now);
    end_session(c, next)
}

/// Writes `key` with a TTL of `after_ms`, and returns the time at which the key expires.
pub(super) fn put(c: &mut Cluster, key: &str, after_ms: u64) -> Checked<u64> {
    let verbs = [Verb::Set("".into(), 0), Verb::Expire { after_ms, now_ms: 0 }];
    let end = c.now + after_ms;
    c.write(Command::Keys(verbs.map(|verb| op(key, verb)).into())).map(|_| end)
}

fn expect_expiry(c: &mut Cluster, key: &str, at: u64, tolerance: u64) -> Checked {
    let left = at.saturating_sub(c.now);
    let times = (left.saturating_sub(tolerance), left + tolerance);
    c.expect(times, &format!("{key} expires"), |c| Ok(c.state()?.keys().get(key).is_none()))
}

fn step_clock(c: &mut Cluster, n: usize, error: i64) -> Checked {
    let step = error - std::mem::replace(&mut c.hosts[n].clock_error, error);
    c.hosts[n].steps.clear();
    c.has_stepped |= step != 0;
    c.wait(ANSWER)?;
    ensure_eq!(c.hosts[n].steps, Vec::from_iter((step != 0).then_some(step)), "logged steps");
    Ok(())
}

/// Checks that neither clock steps, nor new leaders, nor restarts change a TTL.
pub(super) fn key(c: &mut Cluster) -> Checked {
    let has_steps = c.draws.percent(70);
    let running = c.running();
    let end = put(c, "long", 40_000)?;
    while c.now + 25_000 < end {
        let n = if c.draws.percent(50) { c.leader()? } else { choose(&mut c.draws, &running) };
        match c.draws.below(6) {
            0 | 1 if has_steps => {
                let error = choose(&mut c.draws, &[-HOUR, -5000, 0, 5000, HOUR]);
                step_clock(c, n, error)?;
            }
            0 => lose_power(c)?,
            1 if c.size > 1 => fall_behind(c)?,
            2 | 3 if c.size > 1 => hand_over(c)?,
            4 if n != c.leader()? => {
                c.hosts[n].is_cut = true;
                put(c, "other", end - c.now)?;
                let count = choose(&mut c.draws, &[0, 100]);
                c.fill(count)?;
                c.wait(5000)?;
            }
            _ => _ = put(c, "other", end - c.now)?,
        }
        super::settle(c)?;
        c.wait(1000)?;
        let shown = c.state()?.keys().expiry().of("long").ok_or("the key is gone")?;
        let error = (shown + c.now).abs_diff(c.wall_clock(c.leader()?) + end);
        ensure!(error <= 1000, "the expiration time is wrong by {error} ms");
    }
    expect_expiry(c, "long", end, 1000)?;
    running.into_iter().try_for_each(|n| step_clock(c, n, 0))?;
    c.wait(2000)?;
    let ttl = c.draws.between(200, 2000);
    let end = put(c, "short", ttl)?;
    let query = read(Query::Key("short".into()), false, Some(c.state()?.index()));
    let waiting = c.send(c.leader()?, query)?;
    expect_expiry(c, "short", end, 100)?;
    c.answer(waiting, 0).map(drop)
}

/// Checks that for its first 5 s, a new leader deletes no key that expired less than 30 s ago.
pub(super) fn spare(c: &mut Cluster) -> Checked {
    put(c, "old", 1000)?;
    put(c, "recent", 30_000)?;
    let all = c.running();
    all.iter().for_each(|n| c.stop(*n, Presence::Failed));
    c.now += c.draws.between(32, 45) * 1000;
    all.iter().for_each(|n| c.start(*n));
    c.within(10_000, |c| c.leader().map(drop))?;
    let elected = c.now;
    let remark = if c.has_stepped { ", after clock steps and then an outage" } else { "" };
    expect_expiry(c, "old", elected, 200).map_err(|why| why + remark)?;
    expect_expiry(c, "recent", elected + 5000, 200)
}
