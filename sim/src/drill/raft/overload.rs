//! More data than links or disks can carry, with the sizes of production.

use bytes::Bytes;
use store::{
    access::Caller,
    replica::{Presence, Settings},
    server::{Call, Request, Response},
    state::{Command, Query, Verb},
};

use super::{
    cluster::{ANSWER, Cluster, Cost, STEP, op, read, set},
    settle,
    setup::open,
};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

/// 1 Mbit/s in bytes per millisecond.
const MBIT: usize = 125;
const LARGE_BYTES: usize = 500_000;
/// Milliseconds for which a flood lasts. Writes are refused after 6 s.
const FLOOD_TIME: u64 = 9000;

fn production(draws: &mut Draws, size: usize) -> Checked<Cluster> {
    let mut c = open(draws, size)?;
    c.settings = Settings::new(0);
    (0..size).for_each(|n| c.restart(n));
    settle(&mut c).map(|()| c)
}

fn put(key: &str, value: &Bytes) -> Command {
    Command::Keys(vec![op(key, Verb::Set(value.clone(), 0))])
}

/// Waits for `time` ms, in which every heartbeat and every answer to one must be on time.
fn stays_in_contact(c: &mut Cluster, leader: usize, time: u64) -> Checked {
    for _ in 0..time / STEP {
        c.wait(STEP)?;
        ensure!(c.replica(leader)?.is_serving(), "the leader is unseated");
        let silences = c.replica(leader)?.silences();
        ensure!(silences.iter().all(|ticks| *ticks <= 3), "silent for {silences:?} ticks");
    }
    Ok(())
}

/// A client that sends its next request when the previous one is answered.
struct Patient {
    call: Call,
    /// Milliseconds within which each request must succeed.
    limit: u64,
    /// The number of the open request, and when it was sent.
    open: Option<(u64, u64)>,
    answered: usize,
}

impl Patient {
    fn new(token: &str, request: Request, limit: u64) -> Self {
        let call = Call { caller: Caller::new(token), ..request.into() };
        Self { call, limit, open: None, answered: 0 }
    }

    fn act(&mut self, c: &mut Cluster, leader: usize) -> Checked {
        if let Some((sent, since)) = self.open {
            ensure!(c.now <= since + self.limit, "a request takes more than {} ms", self.limit);
            match c.answers.get(&sent) {
                None => return Ok(()),
                Some(Response::Written(..) | Response::Answer(..)) => self.answered += 1,
                Some(other) => return Err(format!("a modest client gets {other:?}")),
            }
        }
        self.open = Some((c.send_call(leader, self.call.clone())?, c.now));
        Ok(())
    }
}

/// Checks that under ten times the load that links or disks can carry, heartbeats stay on time,
/// the capacity is used, other callers get through, and refused writes have no effect.
pub(super) fn flood(draws: &mut Draws) -> Checked {
    let size = choose(draws, &[3, 5]);
    let c = &mut production(draws, size)?;
    let leader = c.leader()?;
    let capacity = 10 * MBIT;
    if draws.percent(60) {
        c.hosts.iter_mut().for_each(|host| host.uplink.rate = Some(capacity * (size - 1)));
    } else {
        c.hosts.iter_mut().for_each(|host| host.disk_rate = Some(capacity));
    }
    let value = Bytes::from(vec![1; choose(draws, &[50_000, 200_000, LARGE_BYTES])]);
    let mut others = [
        Patient::new("other", Request::Write(put("other", &value)), 2500),
        Patient::new("", set("small"), 1500),
        Patient::new("", read(Query::Key("small".into()), false, None), 50),
    ];
    let mut writes = Vec::new();
    for elapsed in (0..FLOOD_TIME as usize).step_by(50) {
        while writes.len() * value.len() <= 10 * capacity * elapsed {
            let key = format!("flood/{}", writes.len());
            writes.push((c.send(leader, Request::Write(put(&key, &value)))?, key));
        }
        others.iter_mut().try_for_each(|other| other.act(c, leader))?;
        stays_in_contact(c, leader, 50)?;
    }
    let written = c.state()?.keys().tree("flood/").count() + others[0].answered;
    let percent = 100 * written * value.len() / (capacity * FLOOD_TIME as usize);
    ensure!(percent >= 90, "successful writes use {percent}% of the capacity");
    stays_in_contact(c, leader, 7500)?;
    for (sent, key) in writes {
        match (c.answer(sent, 0)?, c.state()?.keys().get(&key)) {
            (Response::Written(..), Some(_)) | (Response::Busy, None) => {}
            (response, _) => return Err(format!("{key} wrongly gets {response:?}")),
        }
    }
    Ok(())
}

/// Checks that a burst on a slow link keeps the leader. As a control, the same burst must unseat it
/// if heartbeats share a connection with the entries.
pub(super) fn burst(draws: &mut Draws) -> Checked {
    for has_one_connection in [false, true] {
        let c = &mut production(draws, 3)?;
        let leader = c.leader()?;
        let term = c.term()?;
        c.hosts[leader].uplink.rate = Some(2 * MBIT);
        c.hosts[leader].uplink.has_one_connection = has_one_connection;
        let write = Request::Write(put("large", &vec![1; LARGE_BYTES].into()));
        for _ in 0..40 {
            c.send(leader, write.clone())?;
        }
        c.wait(3000)?;
        ensure_eq!(c.term() != Ok(term), has_one_connection, "the leader is unseated");
    }
    Ok(())
}

/// Checks that a follower catches up over a slow link, from the log or from a snapshot, and that
/// the leader sends the data only once.
pub(super) fn catch_up(draws: &mut Draws) -> Checked {
    let c = &mut production(draws, 3)?;
    c.keep_no_values()?;
    let leader = c.leader()?;
    let n = c.follower();
    c.hosts[n].is_cut = true;
    let value = Bytes::from(vec![1; LARGE_BYTES]);
    // The ninth value makes the leader take a snapshot, which has only the last three.
    for round in 0..choose(draws, &[3, 9]) {
        c.write(put(&format!("large/{}", round % 3), &value))?;
    }
    let rate = choose(draws, &[2, 5, 20]) * MBIT;
    c.hosts[leader].uplink.rate = Some(rate);
    c.hosts[n].is_cut = false;
    c.wait(150)?;
    stays_in_contact(c, leader, (3 * LARGE_BYTES / rate) as u64 + 200)?;
    ensure_eq!(c.replica(n)?.state().index(), c.state()?.index(), "the follower's index");
    settle(c)
}

/// Checks that a frozen process or a hanging disk gets only a window of entries, and that the
/// other servers go on at full speed.
pub(super) fn hold_back(draws: &mut Draws) -> Checked {
    let c = &mut production(draws, 3)?;
    let term = c.term()?;
    let n = c.follower();
    c.hosts[n].is_paused = draws.percent(50);
    c.hosts[n].is_stuck = true;
    c.cost = Cost::default();
    let value = Bytes::from(vec![1; 50_000]);
    for _ in 0..40 {
        c.write(put("large", &value))?;
        c.wait(ANSWER)?;
    }
    ensure_eq!(c.cost.bytes / value.len(), 40 + 16, "the values sent to both followers");
    c.hosts[n].is_paused = false;
    settle(c)?;
    ensure_eq!(c.term()?, term, "the term");
    Ok(())
}

/// Checks that the leader stays, and reports healthy servers, while all disks stall for 2.5 s.
pub(super) fn stall(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let leader = c.leader()?;
    c.hosts.iter_mut().for_each(|host| host.is_stuck = true);
    let sent = c.send(leader, set("x"))?;
    for _ in 0..2500 / STEP {
        stays_in_contact(c, leader, STEP)?;
        ensure_eq!(c.replica(leader)?.fitness(), Some((true, 1)), "the health of the servers");
    }
    c.hosts.iter_mut().for_each(|host| host.is_stuck = false);
    ensure!(matches!(c.answer(sent, ANSWER)?, Response::Written(..)), "the write fails");
    Ok(())
}

/// Checks that a deposed leader sends its waiting writes on to the next leader.
pub(super) fn depose(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let old = c.leader()?;
    c.hosts[old].is_cut = true;
    c.tell(old, Some(Presence::Failed));
    let write = Request::Write(put("data/lost", &vec![1; LARGE_BYTES].into()));
    for _ in 0..3 {
        c.send(old, write.clone())?;
    }
    ensure_eq!(c.ask_at(old, write, 2100)?, Response::NotLeader, "a waiting write");
    c.tell(old, Some(Presence::Alive));
    settle(c)
}
