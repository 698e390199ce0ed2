//! Reads, writes and restores in a healthy cluster.

use bytes::Bytes;
use store::{
    replica::{Ack, Presence},
    server::{Attempt, Call, Request, Response, Server},
    state::{Answer, Command, Name, Outcome, Query, Verb},
};

use super::{
    KV_QUOTA_BYTES,
    cluster::{ANSWER, Cluster, Cost, SNAPSHOT_AFTER_BYTES, STEP, op, read, set},
    expiry::{create_session, end_session},
    servers::hand_over,
};
use crate::drill::{Checked, choose};

/// Checks that without clients, servers send only heartbeats, and write once a minute.
pub(super) fn rest(c: &mut Cluster) -> Checked {
    let seconds = choose(&mut c.draws, &[3, 3, 61]);
    let servers = c.size as u64;
    let before = c.replica(c.leader()?)?.last();
    c.cost = Cost::default();
    c.wait(seconds * 1000)?;
    let Cost { packets, writes, .. } = c.cost;
    ensure_eq!(c.cost, Cost { packets, writes, ..Cost::default() }, "the cost");
    ensure!(packets <= 22 * seconds * (servers - 1), "{packets} packets in {seconds} s");
    ensure!(writes <= 6 * servers, "{writes} writes in {seconds} s");
    ensure_eq!(c.replica(c.leader()?)?.last(), before, "the end of the log");
    Ok(())
}

/// Checks that a write costs one round trip, and one write on each disk. Snapshots keep the log
/// short.
pub(super) fn write(c: &mut Cluster) -> Checked {
    let count = c.draws.between(20, 250);
    let servers = c.size as u64;
    c.cost = Cost::default();
    c.fill(count)?;
    let cost = c.cost;
    ensure!(cost.writes <= (count + 6) * servers && cost.parts == 0, "{count} writes: {cost:?}");
    ensure!(cost.packets <= (3 * count + 4) * (servers - 1), "{count} writes: {cost:?}");
    ensure!(cost.snapshots <= (count / 35 + 1) * servers, "{count} writes: {cost:?}");
    for n in c.running() {
        let disk = c.hosts[n].disk.as_ref().ok_or("no disk")?;
        let bytes: usize = disk.entries.values().map(|entry| entry.data.len()).sum();
        ensure!(bytes <= 2 * SNAPSHOT_AFTER_BYTES, "the log of {n} has {bytes} bytes");
    }
    let large = op("large", Verb::Set(vec![0; KV_QUOTA_BYTES].into(), 0));
    let response = c.ask(c.call(Request::Write(Command::Keys(vec![large]))))?;
    ensure!(matches!(response, Response::Denied(_)), "a write above the quota is accepted");
    Ok(())
}

/// Checks that a read needs the confirmation of a quorum, and asks no more servers than that.
pub(super) fn read_cheaply(c: &mut Cluster) -> Checked {
    let get = |ack| {
        let query = Query::Key("data/0".into());
        let time = Default::default();
        Request::Query { query, is_stale: false, after: None, time, ack }
    };
    c.wait(5000)?;
    let leader = c.leader()?;
    let follower = c.follower();
    for request in [get(None), set("refused")] {
        ensure_eq!(c.ask_at(follower, request, 0)?, Response::NotLeader, "at a follower");
    }
    let ack = |n: usize| c.hosts[n].server.as_ref().and_then(Server::ack).ok_or("no ack");
    let own = ack(leader)?;
    let valid = ack(follower)?;
    let old = Ack { term: valid.term - 1, ..valid };
    let unknown = Ack { id: 999, ..valid };
    for ack in [None, Some(own), Some(valid), Some(old), Some(unknown)] {
        c.cost = Cost::default();
        let sent = c.send(leader, get(ack))?;
        let asked = if ack == Some(valid) && c.size == 3 { 0 } else { c.size as u64 / 2 };
        ensure_eq!(c.cost.packets, asked, "packets for a read with {ack:?}");
        ensure!(matches!(c.answer(sent, asked * 2 * STEP)?, Response::Answer(..)), "no answer");
    }
    let presence = choose(&mut c.draws, &[Presence::Alive, Presence::Failed]);
    c.stop(follower, presence);
    for _ in 0..3 {
        let time = if presence == Presence::Alive { 400 } else { ANSWER };
        let sent = [c.send(leader, get(None))?, c.send(leader, get(None))?];
        for sent in sent {
            ensure!(matches!(c.answer(sent, time)?, Response::Answer(..)), "no answer");
        }
    }
    c.start(follower);
    Ok(())
}

/// Checks that exactly those blocking queries return whose results have changed.
pub(super) fn block(c: &mut Cluster) -> Checked {
    let keys = ["w/a", "w/a/1", "w/b/1", "w/b/2", "x"];
    keys.iter().try_for_each(|key| c.ask(c.call(set(key))).map(drop))?;
    c.wait(200)?;
    let mut waiting = Vec::new();
    let running = c.running();
    for _ in 0..12 {
        let query = match c.draws.below(5) {
            0 => Query::Sessions(None),
            1 | 2 => Query::Key(choose(&mut c.draws, &keys).into()),
            _ => Query::Tree(choose(&mut c.draws, &["w/", "w/a", "w/b", "w/b/"]).into()),
        };
        let n = choose(&mut c.draws, &running);
        let index = c.state()?.index_of(&query.topic());
        waiting.push((c.send(n, read(query.clone(), n != c.leader()?, Some(index)))?, query));
    }
    c.wait(ANSWER)?;
    let (gone, _) = waiting.remove(0);
    let servers = c.hosts.iter_mut().filter_map(|host| host.server.as_mut());
    servers.for_each(|server| server.forget_clients(|client| *client == gone));
    while !waiting.is_empty() {
        let chosen = choose(&mut c.draws, &keys);
        let key = if c.draws.percent(80) { Some(chosen) } else { None };
        match key {
            Some(key) => _ = c.write(Command::Keys(vec![op(key, Verb::Set("".into(), c.now))]))?,
            None => create_session(c, 0, 0).and_then(|id| end_session(c, id))?,
        }
        c.wait(200)?;
        for (sent, query) in &waiting {
            let is_due = match query {
                Query::Key(own) => key == Some(own),
                Query::Tree(prefix) => key.is_some_and(|key| key.starts_with(&**prefix)),
                _ => key.is_none(),
            };
            ensure_eq!(c.answers.contains_key(sent), is_due, "{query:?} after {key:?}");
        }
        waiting.retain(|(sent, _)| !c.answers.contains_key(sent));
    }
    ensure!(!c.answers.contains_key(&gone), "a client that has gone is remembered");
    // A query whose index is far ahead, as if from another cluster, must return at once.
    c.ask(c.call(read(Query::Key("x".into()), false, Some(u64::MAX / 2)))).map(drop)
}

/// The retry metadata that a newly started agent sends with its first attempt at a write.
pub(super) fn first_attempt(c: &mut Cluster) -> Checked<Attempt> {
    let name = Name { writer: c.draws.bits(), number: 1, open: 1 };
    Ok(Attempt { name, term: c.term()?, doubts: 0, known: c.state()?.index() })
}

fn named(c: &Cluster, attempt: Attempt) -> Call {
    let ops = vec![op("once", Verb::Set("".into(), attempt.name.writer)), attempt.name.to_op("")];
    Call { attempt: Some(attempt), ..c.call(Request::Write(Command::Keys(ops))) }
}

/// Checks that a write is applied once, in whatever order its attempts arrive.
pub(super) fn repeat(c: &mut Cluster) -> Checked {
    let first = first_attempt(c)?;
    let mut call = named(c, first);
    if c.control.switch.is_some() && c.draws.percent(40) {
        let policy = serde_json::json!({"Name": format!("p{}", c.now)});
        call.request = Request::Manage(Box::new(c.route("PUT /v1/acl/policy", &policy)));
    }
    let again =
        |term, doubts| Call { attempt: Some(Attempt { term, doubts, ..first }), ..call.clone() };
    ensure_eq!(c.ask(again(first.term - 1, 0))?, Response::NotLeader, "an attempt of an old term");
    if c.draws.percent(70) {
        c.send_call(c.leader()?, call.clone())?;
        let pause = c.draws.below(ANSWER);
        c.wait(pause)?;
    }
    let sent = c.send_call(c.leader()?, again(first.term, 1))?;
    let response = c.answer(sent, 2 * ANSWER)?;
    ensure_eq!(c.ask(call.clone())?, Response::NotLeader, "an attempt that was overtaken");
    ensure_eq!(c.state()?.index(), first.known + 1, "the index after two attempts");
    if c.size > 1 && c.draws.percent(50) {
        hand_over(c)?;
    }
    match (response, c.ask(again(c.term()?, 2))?) {
        (Response::Managed(_, a), Response::Managed(_, b)) if a.status == 200 && a == b => {}
        (a @ Response::Written(..), b) if a == b => {}
        other => return Err(format!("two attempts get {other:?}")),
    }
    if c.size == 1 && c.draws.percent(50) {
        outnumber(c)?;
    } else {
        let name = Name { number: 2, open: 2, ..first.name };
        let term = c.term()?;
        c.ask(named(c, Attempt { name, term, ..first }))?;
    }
    ensure_eq!(c.ask(again(c.term()?, 3))?, Response::Unknown, "a forgotten write");
    Ok(())
}

/// Overflows the table that deduplicates writes, and checks that the leader forgets the oldest
/// agents but not the latest.
fn outnumber(c: &mut Cluster) -> Checked {
    let mut all = Vec::new();
    for _ in 0..4200 {
        let attempt = first_attempt(c)?;
        all.push((Attempt { doubts: 1, ..attempt }, c.ask(named(c, attempt))?));
    }
    for (attempt, response) in all.into_iter().rev().take(2000).step_by(100) {
        ensure_eq!(c.ask(named(c, attempt))?, response, "a recent write");
    }
    Ok(())
}

/// Sends one part of a snapshot restore. At random, acts as if the first attempt or its answer was
/// lost, and retries.
fn send_part(c: &mut Cluster, command: Command) -> Checked {
    let first = first_attempt(c)?;
    // An entry with the restore's author precedes the last part.
    let is_last = matches!(command, Command::Restore { is_last: true, .. });
    let index = first.known + 1 + u64::from(is_last);
    for doubts in choose(&mut c.draws, &[0..1, 0..2, 1..2]) {
        let attempt = Some(Attempt { doubts, ..first });
        let response = c.ask(Call { attempt, ..c.call(Request::Write(command.clone())) })?;
        ensure_eq!(response, Response::Written(index, Outcome::Done), "a part");
    }
    Ok(())
}

/// Checks that a restore is atomic, gives everything a new index, and wakes blocking queries.
pub(super) fn restore(c: &mut Cluster) -> Checked {
    c.fill(5)?;
    let session = create_session(c, 0, 0)?;
    let model = c.model.clone();
    let Response::Answer(_, Answer::Copy(saved)) =
        c.ask(c.call(read(Query::Snapshot, false, None)))?
    else {
        return Err("no snapshot".into());
    };
    end_session(c, session)?;
    c.fill(5)?;
    let before = c.state()?.keys().clone();
    let bytes = Bytes::from(saved.to_bytes());
    let half = bytes.slice(..bytes.len() / 2);
    for (offset, part) in [(0, half.clone()), (7, bytes.clone())] {
        let outcome = c.write(Command::Restore { offset, part, is_last: true })?;
        ensure!(outcome == Outcome::BadSnapshot && *c.state()?.keys() == before, "a cut snapshot");
    }
    c.write(Command::Restore { offset: 0, part: bytes.slice(..9), is_last: false })?;
    if c.size == 1 && c.draws.percent(30) {
        let index = c.state()?.index();
        c.expect((599_000, 602_000), "abandoned parts go", |c| Ok(c.state()?.index() > index))?;
    }
    let query = read(Query::Tree("data/".into()), false, Some(c.state()?.index()));
    let waiting = c.send(c.leader()?, query)?;
    let mut parts = Vec::new();
    let size = choose(&mut c.draws, &[701, 2500, 100_000]);
    saved.to_parts(size, |part, is_last| {
        let offset = (parts.len() * size) as u64;
        parts.push(Command::Restore { offset, part: part.into(), is_last });
        true
    });
    parts.into_iter().try_for_each(|part| send_part(c, part))?;
    c.answer(waiting, 0)?;
    let state = c.state()?;
    let created = state.sessions().get(session).map(|session| session.create_index);
    ensure_eq!(created, Some(state.index()), "the index of a restored session");
    ensure!(state.keys().tree("").all(|(_, e)| e.modify_index == state.index()), "old indexes");
    c.model = model;
    end_session(c, session)
}
