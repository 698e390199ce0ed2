//! Tests which catalog records an agent accepts, stores and sends, by comparison with a model.

use std::collections::BTreeMap;

use quorate_core::{
    BoundedVec, Command, CommandError, NodeId,
    catalog::{
        Body, CatalogDecoder, Entry, RecordKey, RecordKind, Records, SharedRecord, Top,
        shared_owner,
    },
    wire::{Message, Purpose},
};

use super::{
    bench::{Bench, DONE, OUTSIDER, Peer, tops},
    sharing::{hint, wanted},
};
use crate::drill::{
    Checked, choose,
    gossip::{RECORD_OVERHEAD, pool},
};

type Set = BTreeMap<RecordKey, Body>;

/// A catalog change that gives service `id` a body of `size` bytes, or removes it if `size` is 0.
pub(super) fn entry(id: &str, size: usize) -> Checked<Entry> {
    let body = Body::new(vec![size as u8; size]).map_err(|e| e.to_string())?;
    let body = if size > 0 { Some(body) } else { None };
    Ok((RecordKey::service(id).map_err(|e| e.to_string())?, body))
}

/// Registers the service `id` at the agent under test.
pub(super) fn set(b: &mut Bench, id: &str) -> Checked {
    b.order(Command::SetRecords { changes: vec![entry(id, 9)?], replace: false })
}

fn apply(set: &mut Set, entries: &[Entry]) {
    for (key, body) in entries.iter().cloned() {
        match body {
            Some(body) => set.insert(key, body),
            None => set.remove(&key),
        };
    }
}

/// The changes that lead from one set to another, sorted by key.
fn difference(old: &Set, new: &Set) -> Vec<Entry> {
    let keys = old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key));
    BTreeMap::from_iter(keys.map(|key| (key.clone(), new.get(key).cloned()))).into_iter().collect()
}

fn top(number: u64, set: &Set) -> Top {
    Top::of(number, &difference(&Set::new(), set))
}

fn records(owner: NodeId, top: Top, whole: bool, entries: Vec<Entry>) -> Records {
    Records { owner, top, whole, more: false, entries: BoundedVec::truncated(entries) }
}

fn of_owner(all: &pool::Records, owner: NodeId) -> Set {
    let own = all.iter().filter(|((id, _), _)| *id == owner);
    own.map(|((_, key), body)| (key.clone(), body.clone())).collect()
}

fn size(all: &pool::Records) -> usize {
    all.iter().map(|((_, key), body)| RECORD_OVERHEAD + key.id().len() + body.len()).sum()
}

/// The agent's answer when a peer asks how one member's catalog records have changed since a given
/// change number.
struct Answer {
    top: Top,
    is_whole: bool,
    entries: Vec<Entry>,
    parts: usize,
}

fn ask(b: &mut Bench, peer: &Peer, owner: NodeId, after: u64) -> Checked<Answer> {
    let s = b.call(peer, Purpose::Catalog);
    b.say(s, [Message::WantRecords(BoundedVec::truncated(vec![(owner, after)])), DONE]);
    let mut entries = Vec::new();
    for (parts, message) in (1..).zip(b.heard(s)) {
        let Message::Records(part) = message else { break };
        entries.extend(part.entries.into_inner());
        if !part.more {
            return Ok(Answer { top: part.top, is_whole: part.whole, entries, parts });
        }
    }
    Err("a request for records is not answered".into())
}

/// Changes a few records of `set`. Occasionally adds or removes 70, which is more changes than an
/// agent remembers for incremental updates of its peers.
fn edit(b: &mut Bench, set: &mut Set) -> Checked {
    if b.draws.percent(8) {
        let size = usize::from(!set.contains_key(&entry("many-0", 0)?.0));
        let all = (0..70).map(|n| entry(&format!("many-{n}"), size));
        apply(set, &all.collect::<Checked<Vec<_>>>()?);
    }
    for _ in 0..b.draws.between(1, 2) {
        let (mut key, body) = entry(&b.draws.below(4).to_string(), b.draws.below(3) as usize * 20)?;
        key.kind = choose(&mut b.draws, &[RecordKind::SERVICE, RecordKind::CHECK]);
        apply(set, &[(key, body)]);
    }
    Ok(())
}

/// Answers the agent's request for the catalog changes after change number `known`, at random with
/// only those `changes` or with `all` records of the member. Returns true in the second case.
fn repair(b: &mut Bench, known: u64, changes: Records, all: Records) -> Checked<bool> {
    let s = b.only(Purpose::Catalog)?;
    let way = b.draws.below(4);
    ensure_eq!(wanted(&b.heard(s)), [(all.owner, known)], "the request for a gap");
    if way == 0 {
        b.say(s, [hint(&changes)]);
        ensure_eq!(wanted(&b.heard(s)), [(all.owner, 0)], "the request after too few changes");
    }
    b.say(s, [Message::Records(if way < 2 { all } else { changes }), DONE]);
    Ok(way < 2)
}

/// Checks that the agent's copy of another member's catalog records, compressed or not, always
/// equals a version that this member has published, even if the agent misses changes. A peer that
/// is only one change behind must get only that change from the agent.
pub(super) fn follow(b: &mut Bench) -> Checked {
    let peers = b.form(2)?;
    let packs = b.draws.percent(50);
    b.node.pack_records_from(if packs { 0 } else { usize::MAX });
    let owner = peers[0].id;
    let mut set = Set::new();
    let mut held = vec![(0, Set::new())];
    for number in 1..=12 {
        let before = set.clone();
        edit(b, &mut set)?;
        if b.draws.percent(30) {
            continue;
        }
        let top = top(number, &set);
        let (known, old) = held[held.len() - 1].clone();
        let last = Some(difference(&before, &set)).filter(|all| all.len() < 9).unwrap_or_default();
        let missing = difference(&old, &set);
        let mut result = old;
        apply(&mut result, &last);
        b.gossip(peers[0].addr, &Message::Records(records(owner, top, false, last)));
        let all = records(owner, top, true, difference(&Set::new(), &set));
        let changes = records(owner, top, false, missing.clone());
        let took_all = result != set && repair(b, known, changes, all)?;
        let catalog = b.node.catalog();
        let listed = Set::from_iter(catalog.records(owner).map(|(k, v)| (k.clone(), v.clone())));
        ensure!(of_owner(&b.index, owner) == set && listed == set, "a replica has other records");
        let found = (catalog.bytes(), catalog.packed(owner).is_some(), b.node.open_streams());
        ensure_eq!(found, (size(&b.index), packs, 0), "its size, packing, and open streams");
        if known > 0 && !took_all && missing.len() < 9 {
            let answer = ask(b, &peers[1], owner, known)?;
            ensure_eq!((answer.is_whole, answer.entries), (false, missing), "the last change");
        }
        let answer = ask(b, &peers[1], owner, number)?;
        ensure!(!answer.is_whole && answer.entries.is_empty(), "it tells what is known");
        ensure!(ask(b, &peers[1], owner, number + 1)?.is_whole, "it tells unknown changes");
        let (after, theirs) = choose(&mut b.draws, &held);
        let answer = ask(b, &peers[1], owner, after)?;
        let mut theirs = if answer.is_whole { Set::new() } else { theirs };
        apply(&mut theirs, &answer.entries);
        ensure!(answer.top == top && theirs == set, "wrong changes from {after} to {number}");
        held.push((number, set.clone()));
    }
    Ok(())
}

/// Checks that a member's large set of catalog records is sent in few messages, and is not stored
/// compressed ("packed"), because each change would have to unpack it.
pub(super) fn split(b: &mut Bench) -> Checked {
    let peers = b.form(2)?;
    let (count, size) = choose(&mut b.draws, &[(270, 2000), (4200, 1)]);
    b.node.pack_records_from(0);
    let all = (0..count).map(|n| entry(&format!("{n:04}"), size)).collect::<Checked<Vec<_>>>()?;
    let owner = peers[0].id;
    let top = Top::of(1, &all);
    b.gossip(peers[0].addr, &Message::Records(records(owner, top, false, Vec::new())));
    let s = b.only(Purpose::Catalog)?;
    for (n, part) in all.chunks(count / 3).enumerate() {
        let part = Records { more: n < 2, ..records(owner, top, true, part.to_vec()) };
        b.say(s, [Message::Records(part)]);
    }
    let answer = ask(b, &peers[1], owner, 0)?;
    ensure!(answer.entries == all, "it tells {} of {count} records", answer.entries.len());
    ensure!(answer.parts <= 2 + count * size / 32_000, "{} parts", answer.parts);
    ensure!(b.node.catalog().packed(owner).is_none(), "each change would unpack a large set");
    Ok(())
}

/// Checks that when a saved catalog is loaded, the records after the first 4 MiB are kept
/// compressed ("packed") in memory, except for the agent's own.
pub(super) fn decode(b: &mut Bench) -> Checked {
    let large = (0..8).map(|n| entry(&n.to_string(), 60_000)).collect::<Checked<Vec<_>>>()?;
    let small = vec![entry("web", 50)?];
    let large = (Top::of(1, &large), large);
    let small = (Top::of(1, &small), small);
    let owners = Vec::from_iter(b.peers(11)?.iter().map(|peer| peer.id).chain([b.id()]));
    let sets = Vec::from_iter(owners.iter().enumerate().map(|(n, owner)| {
        let (top, entries) = if n < 9 { &large } else { &small };
        (owner, top, entries)
    }));
    let bytes = postcard::to_allocvec(&sets);
    let mut decoder = CatalogDecoder::default();
    bytes.map_err(|e| e.to_string())?.chunks(65_536).for_each(|part| decoder.push(part));
    b.start_with(decoder.finish().ok_or("the copy is not read")?)?;
    for (n, (owner, _, entries)) in sets.into_iter().enumerate() {
        ensure!(
            difference(&Set::new(), &of_owner(&b.index, *owner)) == *entries,
            "set {n} differs"
        );
        ensure_eq!(b.node.catalog().packed(*owner).is_some(), n == 9 || n == 10, "set {n} packed");
    }
    Ok(())
}

/// Registers service `id`, and returns the concatenated IDs of all services in the gossip message
/// that the agent then sends.
fn announce(b: &mut Bench, id: &str) -> Checked<String> {
    b.measure();
    set(b, id)?;
    let found = b.sent.iter().find_map(|sent| match &sent.message {
        Message::Records(r) => Some(r.entries.iter().map(|(key, _)| key.id()).collect()),
        _ => None,
    });
    found.ok_or_else(|| "a change is not announced".into())
}

/// Checks that the gossip about a catalog change repeats the agent's other recent changes. If a
/// peer has a version of the agent's own records that the agent does not know, the agent must
/// republish all of them under a higher change number, at most once a second.
pub(super) fn publish(b: &mut Bench) -> Checked {
    let peer = b.form(2)?.remove(0);
    let me = b.id();
    for (time, id, due) in [(0, "a", "a"), (600, "b", "b"), (300, "c", "bc"), (300, "d", "bcd")] {
        b.wait(time);
        ensure_eq!(announce(b, id)?, due, "an announcement after {time} ms");
    }
    b.wait(1000);
    let dispute = |b: &mut Bench, top| {
        if b.draws.percent(50) {
            return b.gossip(peer.addr, &Message::Records(records(me, top, false, Vec::new())));
        }
        let s = b.call(&peer, Purpose::Catalog);
        b.say(s, [tops(vec![(me, top)], true), DONE]);
    };
    let Top { number, hash } = ask(b, &peer, me, 0)?.top;
    dispute(b, Top { number: number + 10, hash });
    ensure_eq!(ask(b, &peer, me, 0)?.top.number, number + 10, "after the same records");
    dispute(b, Top { number: number + 20, hash: !hash });
    let answer = ask(b, &peer, me, number + 20)?;
    let found = (answer.top.number > number + 20, answer.is_whole, answer.entries.len());
    ensure_eq!(found, (true, true, 4), "after other records: higher, whole, records");
    ensure_eq!(announce(b, "e")?, "e", "the next announcement");
    dispute(b, Top { number: number + 30, hash: !hash });
    for (time, is_due) in [(900, false), (200, true)] {
        b.wait(time);
        ensure_eq!(ask(b, &peer, me, 0)?.top.number > number + 30, is_due, "a second dispute ends");
    }
    for id in ["v", "w", "x", "y"] {
        b.order(Command::SetRecords { changes: vec![entry(id, 500)?], replace: false })?;
    }
    b.wait(100);
    ensure_eq!(announce(b, "z")?, "xyz", "the latest changes that fit a datagram");
    Ok(())
}

/// Checks the size limits of record IDs and bodies, and that a record's kind, ID and body all
/// affect the hash that anti-entropy compares.
pub(super) fn name(b: &mut Bench) -> Checked {
    for extra in [0, 1] {
        let bytes = vec![0; Body::MAX + extra];
        let mut encoded = postcard::to_allocvec(&bytes.len()).map_err(|e| e.to_string())?;
        encoded.extend(&bytes);
        let found = [
            RecordKey::service(&"x".repeat(RecordKey::MAX_ID + extra)).is_ok(),
            postcard::from_bytes::<Body>(&encoded).is_ok(),
            Body::new(bytes).is_ok(),
        ];
        ensure_eq!(found, [extra == 0; 3], "an ID and bodies {extra} above their limits");
    }
    let id = b.draws.bits().to_string();
    let mut hashes = BTreeMap::new();
    for (kind, end, body) in [(1, "a", "bc"), (2, "a", "bc"), (1, "b", "bc"), (1, "ab", "c")] {
        let key =
            RecordKey::new(RecordKind(kind), &(id.clone() + end)).map_err(|e| e.to_string())?;
        let owner = *shared_owner(&key).as_bytes();
        ensure_eq!((owner[6] >> 4, owner[8] >> 6), (8, 2), "version and variant of a shared ID");
        let hash = Top::of(1, &[(key.clone(), Body::new(body.into()).ok())]).hash;
        ensure_eq!(hashes.insert(hash, key.clone()), None, "a record with the hash of {key:?}");
    }
    Ok(())
}

/// Writes a catalog record that belongs to no agent, such as an external service, as an API client
/// or as the Raft log would. Returns whether the catalog is expected to accept the record.
fn share(b: &mut Bench, (key, body): Entry, fits: impl Fn(usize) -> bool) -> Checked<bool> {
    let limit = b.config.limits.catalog_bytes;
    let old = b.node.catalog().shared(key.clone());
    if b.draws.percent(50) {
        // API clients may fill only 15/16 of the catalog. The rest is a reserve for writes that
        // other agents accept at the same time.
        let entries = vec![(key.clone(), body.clone())];
        let room = limit - limit / 16;
        let due = if fits(room) { Ok(()) } else { Err(CommandError::CatalogFull) };
        ensure_eq!(b.node.catalog_room(), room.saturating_sub(size(&b.index)), "room");
        ensure_eq!(b.node.check_shared(b.clock(), &entries), due, "the check of a write");
        ensure_eq!(b.command(Command::SetShared { entries }).map(drop), due, "a write");
        let number = old.number + u64::from(fits(room) && old.body != body);
        ensure_eq!(b.node.catalog().shared(key).number, number, "the number after a write");
        return Ok(fits(room));
    }
    let is_stale = old.number > 1 && b.draws.percent(30);
    let new = SharedRecord { key, number: if is_stale { 1 } else { old.number + 1 }, body };
    ensure_eq!(new.supersedes(&old), !is_stale && new.body != old.body, "{new:?} beats {old:?}");
    b.node.merge_shared(b.clock(), vec![new]);
    b.drain();
    Ok(!is_stale && fits(limit))
}

/// Checks that a full catalog still accepts changes that do not enlarge it, and the records that
/// say which server is the Raft leader. Accepted changes must be gossiped immediately.
pub(super) fn fill(b: &mut Bench) -> Checked {
    let limit = b.draws.between(1000, 2000) as usize;
    b.limits().catalog_bytes = limit;
    let peer = b.form(2)?.remove(0);
    let mut model = pool::Records::new();
    let mut drops = 0;
    for number in 1..=40 {
        let bytes = choose(&mut b.draws, &[0, 10, 100, 100, 400]);
        let (mut key, body) = entry(&b.draws.below(4).to_string(), bytes)?;
        key.kind = if b.draws.percent(10) { RecordKind::LEAD } else { key.kind };
        let owner = if b.draws.percent(50) { peer.id } else { shared_owner(&key) };
        let mut next = model.clone();
        match body.clone() {
            Some(body) => next.insert((owner, key.clone()), body),
            None => next.remove(&(owner, key.clone())),
        };
        let is_needed = key.kind == RecordKind::LEAD;
        let fits = |limit: usize| is_needed || size(&next) <= limit.max(size(&model));
        b.wait(100);
        b.measure();
        let is_taken = if owner == peer.id {
            let top = top(number, &of_owner(&next, owner));
            b.gossip(OUTSIDER, &Message::Records(records(owner, top, false, vec![(key, body)])));
            drops += u64::from(!fits(limit));
            fits(limit)
        } else {
            share(b, (key, body), fits)?
        };
        if is_taken && next != model {
            let is_news = |r: &Records| r.owner == owner && r.entries.len() == 1;
            let told = b.receivers(|m| matches!(m, Message::Records(r) if is_news(r)));
            ensure!(!told.is_empty(), "a change is not passed on");
            model = next;
        }
        ensure_eq!(b.index, model, "the records with a limit of {limit} bytes");
        let catalog = b.node.catalog();
        ensure_eq!((catalog.bytes(), b.node.catalog_drops()), (size(&model), drops), "size, drops");
        ensure!(owner == peer.id || catalog.packed(owner).is_none(), "a shared record is packed");
    }
    Ok(())
}

/// Checks that the last 4,096 removed shared records (which belong to no agent, such as external
/// services) have tombstones, that earlier ones keep theirs for a minute, and that tombstones do
/// not change the catalog's hash.
pub(super) fn forget(b: &mut Bench) -> Checked {
    let version = |n: usize, number, size| {
        entry(&n.to_string(), size).map(|(key, body)| SharedRecord { key, number, body })
    };
    b.form(1)?;
    b.node.merge_shared(b.clock(), vec![version(0, 1, 0)?, version(0, 2, 9)?]);
    let digest = b.node.catalog().digest();
    let removals = (1..4098).map(|n| version(n, 1, 0)).collect::<Checked<_>>()?;
    b.node.merge_shared(b.clock(), removals);
    b.drain();
    b.wait(60_000);
    let oldest = version(1, 1, 0)?;
    ensure_eq!(b.node.catalog().shared(oldest.key.clone()), oldest, "a minute after its removal");
    b.wait(90_000);
    for due in [version(0, 2, 9)?, version(1, 0, 0)?, version(2, 1, 0)?] {
        ensure_eq!(b.node.catalog().shared(due.key.clone()), due, "after 4,098 removals");
    }
    ensure_eq!(b.node.catalog().digest(), digest, "the digest with tombstones");
    Ok(())
}
