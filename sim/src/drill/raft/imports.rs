//! Data from elsewhere: the snapshots of other clusters and of Consul, and a live migration.

use serde::Serialize;
use serde_json::{Value, json};
use store::{
    manage::ops::ReadMigration,
    server::{Request, Response},
    state::{
        Command, Entry, Outcome, Query, Servers, Session, State, Verb,
        migration::{Fence, Phase, Progress, RECORD},
    },
    versions::NAMES,
};

use super::{
    cluster::{Cluster, node, op, read, set},
    expiry::{create_session, new_session},
    locks::fencing_token,
    setup::{OPERATOR, closed, open},
};
use crate::{drill::Checked, keyed::Draws};

/// The last Raft index of the Consul cluster whose data the tests import.
const LAST: u64 = 1000;
const METHOD: &str = "acl/method/m";

fn whole(bytes: Vec<u8>) -> Command {
    Command::Restore { offset: 0, part: bytes.into(), is_last: true }
}

/// Checks that a restore makes fencing tokens jump ahead, unless the snapshot is an earlier state
/// of this same Raft log. Equal node IDs alone do not prove that.
pub(super) fn restore_foreign(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 1)?;
    let own = c.snapshot()?;
    let twin = open(draws, 1)?.snapshot()?;
    let mut later = own.clone();
    later.apply(LAST, Command::Keys(Vec::new()));
    // Snapshots of version 0.5.0 identify servers only by node ID, and not by their Raft files.
    let [old, old_foreign] = [0, 1].map(|n| State::new(Servers::new(&[node(n)])));
    for (saved, jumps) in
        [(own, false), (old, false), (twin, true), (later, true), (old_foreign, true)]
    {
        let before = fencing_token(c)?;
        let bytes = saved.to_bytes();
        c.wait(100)?;
        let cut = draws.below(2) as usize * 5;
        for (offset, part, is_last) in [(0, &bytes[..5], false), (cut as u64, &bytes[cut..], true)]
        {
            c.write(Command::Restore { offset, part: part.to_vec().into(), is_last })?;
        }
        // The server must save a snapshot after a restore, or its next start would replay the
        // restore.
        c.wait(10)?;
        let saved_at = c.hosts[0].disk.as_ref().and_then(|disk| disk.snapshot.as_ref());
        ensure_eq!(saved_at.map(|(at, _)| at.index), Some(c.state()?.index()), "its snapshot");
        ensure_eq!(fencing_token(c)? > before + 1000, jumps, "a jump after {:?}", saved.servers());
    }
    Ok(())
}

/// One record of an import: the number of its kind, and its fields.
fn record(kind: u8, fields: impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(&(kind, fields)).unwrap_or_default()
}

/// Encodes an import from Consul with this cluster's tokens and policies, `session`, and keys with
/// and without locks.
fn data(c: &Cluster, session: &Session) -> Checked<Vec<u8>> {
    let own = c.state()?.own();
    let acls = own.tree("acl/token/").chain(own.tree("acl/policy/"));
    let mut records = Vec::from_iter(acls.map(|(key, entry)| record(3, (key, &entry.value))));
    records.push(record(2, session));
    for (key, modify_index, lock_index, session) in [
        ("early", 1, 0, None),
        ("plain", 500, 0, None),
        ("free", 501, 1, None),
        ("held", 502, 1, Some(session.id)),
    ] {
        let entry = Entry { session, lock_index, modify_index, ..Entry::default() };
        records.push(record(1, (key, entry)));
    }
    Ok(records.concat())
}

fn outcome(c: &mut Cluster, command: Command) -> Checked<Outcome> {
    match c.ask(c.call(Request::Write(command)))? {
        Response::Written(_, outcome) => Ok(outcome),
        other => Err(format!("a restore gets {other:?}")),
    }
}

fn send(c: &mut Cluster, data: &[u8], fences: &[Fence]) -> Checked<Outcome> {
    let fences = fences.iter().flat_map(|fence| record(4, fence));
    let bytes = [128].into_iter().chain(fences).chain(data.iter().copied()).chain(record(0, LAST));
    outcome(c, whole(bytes.collect()))
}

/// Checks that imported keys keep the indexes that they had in Consul, and that later writes get
/// higher ones.
fn has_imported(c: &mut Cluster, session: &Session, is_handover: bool) -> Checked {
    let state = c.state()?;
    ensure_eq!(state.restored(), state.index(), "the index of the restore");
    ensure_eq!(Vec::from_iter(state.sessions().iter()), [session], "the sessions");
    let keys = ["plain", "free", "held"];
    ensure_eq!(keys.map(|key| state.keys().index_of(key)), [500, 501, 502], "the indexes");
    // The final import of a live migration (the handover) puts a lock delay on the released lock
    // `free`, because Consul may have had one running.
    let delays = keys.map(|key| state.sessions().is_delayed(key));
    ensure_eq!(delays, [false, is_handover, false], "the lock delays");
    ensure_eq!(state.own().get(METHOD).is_some(), is_handover, "the auth method stays");
    ensure!(State::from_bytes(&state.to_bytes()).as_ref() == Some(state), "its snapshot differs");
    let response = c.ask(c.call(set("next")))?;
    let index = c.state()?.keys().index_of("next");
    let is_right = matches!(response, Response::Written(at, _) if at == index && at > LAST);
    ensure!(is_right, "a key with the index {index} gets {response:?}");
    Ok(())
}

/// Checks that an import from Consul replaces all data. A key that had a higher index before the
/// import must get a new index, so that its index does not go back.
pub(super) fn import(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 1)?;
    c.write(Command::Own(vec![op(METHOD, Verb::Set("{}".into(), 0))]))?;
    c.ask(c.call(set("early")))?;
    create_session(c, 0, 0)?;
    let session = new_session(c, 0, 0);
    let data = data(c, &session)?;
    let late = [Fence { index: 1, is_handover: false }; 2];
    ensure_eq!(send(c, &data, &late)?, Outcome::BadSnapshot, "a copy without a migration");
    ensure_eq!(send(c, &data, &[])?, Outcome::Done, "an import");
    ensure!(c.state()?.keys().index_of("early") > LAST, "the index of a key goes back");
    has_imported(c, &session, false)
}

fn progress(c: &mut Cluster) -> Checked<Progress> {
    c.operate(ReadMigration { node: "n".into() })
}

/// Checks that during a live migration, while Consul still owns the data, quorate's servers refuse
/// client reads and writes of their own copy.
fn refuse_clients(c: &mut Cluster, session: &Session) -> Checked {
    let get = read(Query::Key("x".into()), true, None);
    let follower = c.follower();
    let create = Request::Write(Command::CreateSession(Box::new(session.clone())));
    for request in [get.clone(), set("x"), create] {
        let response = c.ask(c.call(request.clone()))?;
        ensure!(matches!(response, Response::Denied(_)), "{request:?} gets {response:?}");
    }
    c.wait(200)?;
    ensure_eq!(c.ask_at(follower, get, 0)?, Response::NotLeader, "it may lack the handover");
    let acls = c.ask(c.call(read(Query::Access(0), false, None)))?;
    ensure!(matches!(acls, Response::Answer(..)), "agents get {acls:?}");
    ensure_eq!(c.status(OPERATOR, "PUT /v1/acl/policy", &json!({"Name": "p"}))?, 500, "a policy");
    ensure!(whole(c.state()?.to_bytes()).since() > NAMES, "version 0.4 reads its snapshot");
    let snapshot = whole(State::default().to_bytes());
    ensure_eq!(outcome(c, snapshot)?, Outcome::BadSnapshot, "a restore");
    let current = c.hosts[follower].protocol;
    for protocol in [NAMES, current] {
        c.hosts[follower].protocol = protocol;
        c.gossip();
        ensure_eq!(progress(c)?.is_stalled, protocol == NAMES, "stalled with version {protocol}");
    }
    Ok(())
}

/// Checks that a live migration accepts an import only if it names the current index of the
/// migration's record (its `Fence`), so that a delayed import cannot overwrite newer data.
pub(super) fn migrate(draws: &mut Draws) -> Checked {
    let c = &mut closed(draws, 3)?;
    c.write(Command::Own(vec![op(METHOD, Verb::Set("{}".into(), 0))]))?;
    c.manage("PUT /v1/quorate/migration/start", &Value::Null)?;
    let session = new_session(c, 0, 0);
    refuse_clients(c, &session)?;
    let data = data(c, &session)?;
    let index = c.state()?.own().index_of(RECORD);
    let [copy, handover] = [false, true].map(|is_handover| Fence { index, is_handover });
    let outdated = Fence { index: index - 1, ..handover };
    for fences in [&[][..], &[handover], &[copy, handover], &[outdated; 2]] {
        ensure_eq!(send(c, &data, fences)?, Outcome::BadSnapshot, "an import with {fences:?}");
    }
    for (fence, due) in [(copy, Phase::Forwarding), (handover, Phase::Finished)] {
        ensure_eq!(send(c, &data, &[fence; 2])?, Outcome::Done, "an import with {fence:?}");
        ensure_eq!(progress(c)?.phase, due, "the phase");
        ensure!(c.state()?.own().get("acl/initial/").is_some(), "the initial token can return");
    }
    has_imported(c, &session, true)
}
