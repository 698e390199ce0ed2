//! Tests of catalog anti-entropy, and of fetching changes that are too large for a gossip datagram.

use std::{collections::BTreeSet, sync::Arc};

use quorate_core::{
    BUILD_TAG, BoundedVec, NodeId, Pairs,
    catalog::{Records, Top},
    wire::{Ack, CatalogDigest, Message, Purpose, Reject, Tops},
};

use super::{
    bench::{Bench, DONE, OUTSIDER, Peer, changed, left, tops},
    replica::{entry, set},
};
use crate::drill::Checked;

const NOT_YET: Message = Message::Reject(Reject::Unavailable);
/// Milliseconds from seeing a peer's different catalog hash until the agent starts a sync with it.
const DELAY: u64 = 250;

/// The catalog records of member `owner` at change `number`: one service of `number` bytes.
pub(super) fn service(owner: &Peer, number: u64) -> Checked<Records> {
    let entries = vec![entry("web", number as usize)?];
    let top = Top::of(number, &entries);
    let entries = BoundedVec::truncated(entries);
    Ok(Records { owner: owner.id, top, whole: true, more: false, entries })
}

/// The gossip message for a catalog change that does not fit a datagram: it has the new change
/// number and hash, but no records, so the receiver must fetch them.
pub(super) fn hint(all: &Records) -> Message {
    Message::Records(Records { whole: false, entries: BoundedVec::default(), ..all.clone() })
}

fn offer(all: &[Records]) -> Message {
    tops(all.iter().map(|r| (r.owner, r.top)).collect(), true)
}

fn digest(from: &Peer, root: u64) -> Message {
    Message::CatalogDigest(CatalogDigest { from: from.id, root })
}

/// The members whose catalog records `messages` request, each with the latest change number that
/// the requester already has.
pub(super) fn wanted(messages: &[Message]) -> Vec<(NodeId, u64)> {
    let asked = |message: &Message| match message {
        Message::WantRecords(all) => all.to_vec(),
        _ => Vec::new(),
    };
    messages.iter().flat_map(asked).collect()
}

fn offered(messages: &[Message]) -> BTreeSet<NodeId> {
    let items = |message: &Message| match message {
        Message::Tops(all) => all.items.to_vec(),
        _ => Vec::new(),
    };
    messages.iter().flat_map(items).map(|(owner, _)| owner).collect()
}

/// Answers the agent's requests for catalog records on stream `s` from `all`. Returns the members
/// whose records it asked for.
fn serve(b: &mut Bench, s: usize, all: &[Records]) -> BTreeSet<NodeId> {
    let mut owners = BTreeSet::new();
    loop {
        let heard = b.heard(s);
        let asked = BTreeSet::from_iter(wanted(&heard).into_iter().map(|(owner, _)| owner));
        let answers = all.iter().filter(|r| asked.contains(&r.owner));
        b.say(s, answers.cloned().map(Message::Records));
        if asked.is_empty() || asked.is_subset(&owners) {
            b.say(s, heard.contains(&DONE).then_some(DONE));
            return owners;
        }
        owners.extend(asked);
    }
}

fn has(b: &Bench, all: &Records) -> bool {
    all.entries.iter().all(|(key, body)| b.index.get(&(all.owner, key.clone())) == body.as_ref())
}

/// Lets `peer` start a catalog sync without sending any records. Returns the agent's reply, which
/// is a refusal while the agent's own catalog is incomplete.
fn verdict(b: &mut Bench, peer: &Peer) -> Vec<Message> {
    let s = b.call(peer, Purpose::Catalog);
    b.say(s, [DONE]);
    b.heard(s)
}

/// Whether the agent sends a catalog digest to a joiner with protocol `version`. The digest tells
/// the joiner to expect records.
fn promises(b: &mut Bench, version: u8) -> Checked<bool> {
    let new = changed(&b.peer()?, |r| r.protocol.1 = version);
    let s = b.call(&new, Purpose::Join);
    Ok(b.heard(s).iter().any(|m| matches!(m, Message::CatalogDigest(_))))
}

/// Checks that a joining agent fetches a large catalog in batches, but makes the records visible to
/// lookups only when it has all. Until then, it must tell peers that its catalog is incomplete.
pub(super) fn load(b: &mut Bench) -> Checked {
    let peers = b.peers(140)?;
    let stranger = b.peer()?;
    let all: Vec<_> = peers.iter().map(|peer| service(peer, 9)).collect::<Checked<_>>()?;
    b.start()?;
    let packs = b.draws.percent(50);
    b.node.pack_records_from(if packs { 0 } else { usize::MAX });
    b.enter(&peers, None)?;
    let s = b.only(Purpose::Catalog)?;
    b.say(s, [tops(vec![(stranger.id, all[0].top)], false), offer(&all)]);
    let asked = BTreeSet::from_iter(wanted(&b.heard(s)).into_iter().map(|(owner, _)| owner));
    ensure_eq!(asked.len(), 128, "owners in the first two requests");
    let (first, rest): (Vec<_>, Vec<_>) = all.iter().partition(|r| asked.contains(&r.owner));
    b.say(s, first[..70].iter().map(|r| Message::Records((*r).clone())));
    set(b, "own")?;
    ensure_eq!((b.node.is_comparing(), b.index.len()), (true, 1), "held back, and reported");
    let other = b.call(&peers[0], Purpose::Catalog);
    b.say(other, [tops(vec![(rest[0].owner, rest[0].top)], true), DONE]);
    ensure_eq!(b.heard(other), [NOT_YET], "while it loads, it says");
    ensure!(promises(b, 4)?, "while it loads, it promises no records");
    b.say(s, first[70..].iter().map(|r| Message::Records((*r).clone())));
    ensure_eq!(serve(b, s, &all).len(), rest.len(), "owners in the last request");
    ensure!(b.node.catalog().is_synced() && all.iter().all(|r| has(b, r)), "records are missing");
    ensure_eq!(b.changes < all.len(), packs, "packed records are taken as they are");
    b.wait(100);
    let spread = b.receivers(|m| matches!(m, Message::Records(r) if r.owner != b.id()));
    ensure_eq!(spread.len(), 0, "announcements of what all others have");
    Ok(())
}

/// The join target tells the agent that the cluster has catalog records. Checks that for the next
/// 10 s, matching a peer's empty catalog does not make the agent regard its own as complete.
pub(super) fn expect(b: &mut Bench) -> Checked {
    let peers = b.peers(3)?;
    let peer = &peers[0];
    b.start()?;
    ensure_eq!(verdict(b, peer), [NOT_YET], "before its join, it says");
    b.wait(500);
    b.enter(&peers, Some(digest(peer, 1)))?;
    let s = b.only(Purpose::Catalog)?;
    b.say(s, [NOT_YET]);
    b.wait(210);
    b.only(Purpose::Catalog)?;
    for (time, is_over) in [(9000, false), (1000, true)] {
        b.wait(time);
        ensure_eq!(verdict(b, peer), [if is_over { DONE } else { NOT_YET }], "it says");
        ensure_eq!(promises(b, 4)?, !is_over, "it passes the promise on");
        b.gossip(peer.addr, &digest(peer, 0));
        ensure_eq!(b.node.catalog().is_synced(), is_over, "an equal digest counts");
    }
    ensure!(!promises(b, 4)?, "it promises an empty catalog");
    set(b, "own")?;
    ensure_eq!([promises(b, 3)?, promises(b, 4)?], [false, true], "promises to versions 3 and 4");
    Ok(())
}

/// Checks that a catalog loaded from disk counts as current if a peer has the same hash, unless it
/// has records of a node that is no member. The first catalog sync must remove those records.
pub(super) fn restore(b: &mut Bench) -> Checked {
    let peers = b.form(2)?;
    let all = [service(&peers[0], 5)?, service(&peers[1], 5)?];
    all.iter().for_each(|r| b.gossip(OUTSIDER, &Message::Records(r.clone())));
    let copy = b.node.catalog().copy();
    let root = b.node.catalog().digest();
    for known in [2, 1] {
        b.config.durable.peers = Arc::default();
        b.start_with(copy.clone())?;
        b.enter(&peers[..known], None)?;
        let s = b.only(Purpose::Catalog)?;
        ensure!(!promises(b, 4)?, "it promises a saved catalog");
        b.gossip(peers[0].addr, &digest(&peers[0], root));
        ensure_eq!(b.node.catalog().is_synced(), known == 2, "an equal digest counts");
        b.say(s, [offer(&all[..known]), DONE]);
        ensure_eq!([has(b, &all[0]), has(b, &all[1])], [true, known == 2], "records that stay");
        ensure_eq!(b.node.catalog().owners().count(), known, "owners that stay");
    }
    Ok(())
}

/// Checks that members whose version has no catalog get no catalog messages, and that the agent
/// does not wait for records from them.
pub(super) fn meet_old(b: &mut Bench) -> Checked {
    let tags = Pairs::new([(BUILD_TAG, "0.1.0")]).map_err(|e| e.to_string())?;
    let first = changed(&b.peer()?, |r| r.protocol = (1, 1));
    let second = changed(&b.peer()?, |r| (r.protocol, r.tags) = ((1, 2), tags));
    b.start()?;
    b.enter(&[first, second], None)?;
    ensure!(b.node.catalog().is_synced(), "it waits for members without a catalog");
    set(b, "own")?;
    b.wait(3000);
    let sent = b.receivers(|m| matches!(m, Message::Records(_) | Message::CatalogDigest(_)));
    ensure_eq!((sent.len(), b.count(Purpose::Catalog)), (0, 0), "messages and streams");
    Ok(())
}

/// Lets `peer` send a mismatching catalog hash every 50 ms for `time` ms. Returns the number of
/// catalog syncs that the agent starts.
fn insist(b: &mut Bench, peer: &Peer, time: u64) -> usize {
    let before = b.count(Purpose::Catalog);
    for _ in 0..time / 50 {
        b.gossip(peer.addr, &digest(peer, 1));
        b.wait(50);
    }
    b.count(Purpose::Catalog) - before
}

/// Checks that a peer's catalog hash which stays different causes a sync that carries exactly the
/// differences. After a sync that brought nothing new, the next one must wait for 1 s.
pub(super) fn compare(b: &mut Bench) -> Checked {
    let peers = b.form(4)?;
    let peer = &peers[0];
    let me = b.id();
    set(b, "own")?;
    for owner in &peers[..2] {
        b.gossip(OUTSIDER, &Message::Records(service(owner, 2)?));
    }
    insist(b, peer, 100);
    b.gossip(peer.addr, &digest(peer, b.node.catalog().digest()));
    b.fail(&peers[3])?;
    ensure_eq!(insist(b, &peers[3], DELAY), 0, "comparisons with a failed member");
    ensure_eq!(b.count(Purpose::Catalog), 1, "comparisons although the digests became equal");
    let counts = [insist(b, peer, DELAY - 50), insist(b, peer, 100), insist(b, peer, 500)];
    ensure_eq!(counts, [0, 1, 0], "comparisons before and after the delay, and beside one");
    let s = b.only(Purpose::Catalog)?;
    let late = service(&peers[2], 2)?;
    b.gossip(OUTSIDER, &Message::Records(late.clone()));
    ensure!(has(b, &late), "a later comparison holds records back");
    b.wait(1000);
    b.measure();
    let theirs = [service(peer, 2)?, service(&peers[1], 1)?, service(&peers[2], 3)?];
    b.say(s, [offer(&theirs)]);
    let heard = b.heard(s);
    let due = (BTreeSet::from([me, peers[1].id]), vec![(peers[2].id, 2)]);
    ensure_eq!((offered(&heard), wanted(&heard)), due, "what it offers and asks for");
    b.say(s, [Message::Records(theirs[2].clone()), DONE]);
    let spread = b.receivers(|m| matches!(m, Message::Records(r) if r.top == theirs[2].top));
    ensure!(has(b, &theirs[2]) && !spread.is_empty(), "news are not taken and announced");
    ensure_eq!(insist(b, peer, DELAY), 1, "comparisons after one that has helped");
    let s = b.only(Purpose::Catalog)?;
    let buckets = b.heard(s);
    b.say(s, [Message::Tops(Tops { bits: [0; 4], items: BoundedVec::default(), last: true })]);
    ensure_eq!(b.heard(s), [DONE], "if no bucket differs, it says");
    b.say(s, [DONE]);
    ensure_eq!([insist(b, peer, 1000), insist(b, peer, 500)], [0, 1], "after one in vain");
    answer(b, peer, &peers[3], buckets)
}

/// Checks the agent's answers in a catalog sync that `peer` starts. `buckets` has the hashes of the
/// parts of the agent's own catalog. `new` is a member of which the agent has no records yet.
fn answer(b: &mut Bench, peer: &Peer, new: &Peer, buckets: Vec<Message>) -> Checked {
    let s = b.call(peer, Purpose::Catalog);
    b.say(s, buckets);
    ensure!(offered(&b.heard(s)).is_empty(), "it offers buckets that do not differ");
    let s = b.call(peer, Purpose::Catalog);
    let news = [service(peer, 3)?, service(new, 1)?];
    b.say(s, [Message::Buckets(BoundedVec::default())]);
    ensure_eq!(offered(&b.heard(s)), BTreeSet::from_iter(b.node.catalog().owners()), "it offers");
    b.wait(5000);
    b.say(s, [offer(&news), DONE]);
    let due = BTreeSet::from([(peer.id, 2), (new.id, 0)]);
    ensure_eq!(BTreeSet::from_iter(wanted(&b.heard(s))), due, "the other side asks for");
    b.say(s, news.clone().map(Message::Records));
    ensure_eq!((has(b, &news[0]), b.heard(s)), (true, vec![DONE]), "the end");
    Ok(())
}

/// Checks that the agent syncs catalogs with a member that answers probes only over TCP. Catalog
/// hashes travel over UDP, so the agent would otherwise never notice a difference.
pub(super) fn lack_datagrams(b: &mut Bench) -> Checked {
    let peer = b.form(1)?.remove(0);
    b.mute.insert(peer.addr);
    for _ in 0..40 {
        b.wait(50);
        let s = b.streams.len() - 1;
        if let Some(Purpose::Probe { cookie, .. }) = b.streams[s].purpose {
            let ack = Ack { cookie, version: peer.version, root: b.node.digest() };
            b.say(s, [Message::StreamAck(ack)]);
            b.wait(DELAY + 10);
            return b.only(Purpose::Catalog).map(drop);
        }
    }
    Err("no probe tries a stream".into())
}

/// Checks that when gossip reports catalog changes without their records, the agent fetches them
/// once, on up to three streams. It must close a stream after 3 s without data.
pub(super) fn fetch(b: &mut Bench) -> Checked {
    let peers = b.form(6)?;
    let all: Vec<_> = peers.iter().map(|peer| service(peer, 5)).collect::<Checked<_>>()?;
    b.tell(left(&peers[5]));
    b.gossip(OUTSIDER, &Message::Records(all[5].clone()));
    for n in [0, 0, 1, 2, 3, 4] {
        b.gossip(peers[n].addr, &hint(&all[n]));
    }
    let open = b.open(Purpose::Catalog);
    let asked = Vec::from_iter(open.iter().map(|s| b.streams[*s].addr));
    ensure_eq!(asked, [0, 1, 2].map(|n| peers[n].addr), "members that are asked");
    ensure_eq!(serve(b, open[0], &all), BTreeSet::from([peers[0].id]), "the first request");
    let next = serve(b, b.streams.len() - 1, &all);
    ensure_eq!(next, BTreeSet::from([peers[3].id, peers[4].id]), "the request that has waited");
    b.wait(2000);
    b.say(open[2], [Message::Records(Records { more: true, ..all[2].clone() })]);
    b.wait(2000);
    let last = Records { entries: BoundedVec::default(), ..all[2].clone() };
    b.say(open[2], [Message::Records(last), DONE]);
    let found = Vec::from_iter(all.iter().map(|r| has(b, r)));
    ensure_eq!(found, [true, false, true, true, true, false], "the owners that it has");
    ensure_eq!((b.count(Purpose::Catalog), b.node.open_streams()), (5, 0), "streams, open ones");
    Ok(())
}

/// Checks that after a sync has exceeded the catalog's size limit, the agent for 30 s requests
/// records only for members that are already in its catalog.
pub(super) fn back_off(b: &mut Bench) -> Checked {
    b.limits().catalog_bytes = 4000;
    let peers = b.form(2)?;
    let large = &peers[0];
    let small = &peers[1];
    let too_much = Records { more: b.draws.percent(50), ..service(large, 5000)? };
    b.gossip(OUTSIDER, &Message::Records(service(small, 1)?));
    b.gossip(large.addr, &hint(&Records { more: false, ..too_much.clone() }));
    let s = b.only(Purpose::Catalog)?;
    serve(b, s, std::slice::from_ref(&too_much));
    let mut drops = 1;
    for (number, (time, asks)) in (2..).zip([(0, true), (0, false), (26_000, false), (4000, true)])
    {
        b.wait(time);
        insist(b, small, DELAY);
        let s = b.only(Purpose::Catalog)?;
        let all = [too_much.clone(), service(small, number)?];
        b.say(s, [offer(&all)]);
        let asked = serve(b, s, &all);
        drops += u64::from(asks);
        let found = (asked.contains(&large.id), has(b, &all[1]), b.node.catalog_drops());
        ensure_eq!(found, (asks, true, drops), "it asks for a new owner, follows another, drops");
    }
    Ok(())
}
