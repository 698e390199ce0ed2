//! Snapshots for followers, and the log that the leader keeps for them.

use serde_json::json;
use store::{
    replica::Presence,
    server::{Call, Request, Response},
    state::{Command, Query, Verb},
};

use super::{
    access::create_token,
    cluster::{ANSWER, Cluster, Cost, PART_BYTES, op, read, set},
    faults::expect_successor,
    servers::add_voter,
    settle,
    setup::{closed, open},
};
use crate::{drill::Checked, keyed::Draws};

/// Writes so much that the leader compacts its log, so a lagging follower needs a snapshot.
pub(super) fn outrun(c: &mut Cluster) -> Checked {
    for _ in 0..6 {
        c.write(Command::Keys(vec![op("filler", Verb::Set(vec![1; 6000].into(), c.now))]))?;
    }
    Ok(())
}

fn expect_transfer(c: &mut Cluster, n: usize, parts: u64) -> Checked {
    c.hosts[n].is_cut = false;
    c.cost = Cost::default();
    c.expect((0, 1000), "a transfer begins", |c| Ok(c.cost.parts >= parts))
}

/// Checks that a snapshot brings the voters and the tokens, and wakes blocking queries. Its
/// transfer survives repeated packets, and a restart of the receiver.
pub(super) fn install(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 3)?;
    let n = c.follower();
    let get = |after| read(Query::Key("x".into()), true, after);
    let waiting = c.send(n, get(Some(c.state()?.keys().index_of("x"))))?;
    c.hosts[n].is_cut = true;
    c.tell(n, Some(Presence::Failed));
    add_voter(c, 0)?;
    let caller = create_token(c, r#"key "x" { policy = "read" }"#, json!({}))?;
    c.ask(c.call(set("x")))?;
    outrun(c)?;
    c.wait(2000)?;
    c.tell(n, Some(Presence::Alive));
    c.is_doubled = draws.percent(50);
    expect_transfer(c, n, 4)?;
    let restarts = draws.percent(40);
    if restarts {
        c.restart(n);
    }
    c.expect((0, 1500), "it catches up", |c| Ok(c.replica(n)?.state() == c.state()?))?;
    let parts = (c.state()?.to_bytes().len() / PART_BYTES) as u64;
    ensure!(c.cost.parts <= parts + if restarts { 10 } else { 2 }, "{parts} parts: {:?}", c.cost);
    ensure_eq!(c.answers.contains_key(&waiting), !restarts, "a blocking query returns");
    let sent = c.send_call(n, Call { caller, ..get(None).into() })?;
    ensure!(matches!(c.answer(sent, 0)?, Response::Answer(..)), "it lacks a token");
    settle(c)
}

/// Checks that a snapshot replaces the uncommitted log entries of a deposed leader, and that the
/// clients which wait for those writes get an answer.
pub(super) fn replace_tail(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let old = c.leader()?;
    c.hosts[old].is_cut = true;
    let writes = (0..20).map(|_| c.send(old, set("data/lost"))).collect::<Checked<Vec<_>>>()?;
    c.wait(ANSWER)?;
    c.tell(old, Some(Presence::Failed));
    expect_successor(c, old, 500)?;
    outrun(c)?;
    c.tell(old, Some(Presence::Alive));
    expect_transfer(c, old, 1)?;
    settle(c)?;
    c.transfer(old)?;
    c.fill(1)?;
    ensure_eq!(c.answer(writes[0], 0)?, Response::Unknown, "a write that a snapshot has skipped");
    for sent in writes {
        let response = c.answer(sent, 0)?;
        ensure!(matches!(response, Response::Unknown | Response::NotLeader), "{response:?}");
    }
    Ok(())
}

/// Checks that with a large state, snapshots are rare and the log in memory stays short. While a
/// live follower receives a snapshot, the log may grow by at most the snapshot's size, and a
/// leaving leader waits for that follower.
pub(super) fn keep_log(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    c.keep_no_values()?;
    let leader = c.leader()?;
    let n = c.follower();
    let base = |c: &Cluster| Checked::Ok(c.replica(leader)?.progress().ok_or("no log")?.snapshot);
    c.write(Command::Keys(vec![op("large", Verb::Set(vec![0; 60_000].into(), 0))]))?;
    c.wait(200)?;
    c.hosts[n].is_cut = true;
    c.cost = Cost::default();
    c.part_loss = 100;
    let before = c.state()?.index();
    outrun(c)?;
    ensure!(c.cost.snapshots == 0 && base(c)?.index > before, "{:?}, {:?}", c.cost, base(c));
    expect_transfer(c, n, 1)?;
    let held = base(c)?;
    outrun(c)?;
    ensure_eq!(base(c)?, held, "the beginning of the log during a transfer");
    c.ask_at(leader, Request::Leave, 0)?;
    c.wait(200)?;
    ensure_eq!(c.leader()?, leader, "the leader during a transfer");
    if draws.percent(50) {
        c.tell(n, Some(Presence::Failed));
        c.fill(1)?;
    } else {
        outrun(c)?;
    }
    ensure!(base(c)? > held, "the leader keeps its log");
    Ok(())
}
