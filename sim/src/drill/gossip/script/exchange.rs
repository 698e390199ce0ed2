//! Exchanges of member lists: what they carry, and when they begin.

use std::{collections::BTreeSet, time::Duration};

use quorate_core::{
    BoundedVec, Command, JoinError, NodeId, Pairs, State, Version,
    wire::{Forgotten, Message, Mismatch, Purpose, Reject, Summaries, Summary, Want},
};

use super::bench::{Bench, DONE, Peer, alive, changed, is_welcome, list, listed, pruned, welcome};
use crate::drill::{Checked, choose};

type Ids = BTreeSet<NodeId>;

/// How the peer's entry for a member compares with the agent's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum There {
    Same,
    Newer,
    Older,
    Missing,
    /// The peer still lists a member that the agent has removed.
    Kept,
    /// The peer has removed a member that the agent lists as failed.
    Reaped,
    /// The peer has removed a member that the agent lists as alive.
    Doubted,
}

fn summary(peer: &Peer, state: State) -> Summary {
    Summary { id: peer.id, version: peer.version, state }
}

fn summaries(items: &[Summary], last: bool) -> Message {
    Message::Summaries(Summaries { items: BoundedVec::truncated(items.to_vec()), last })
}

/// Three sets of member IDs in `messages`: known to the sender, removed by it, and requested.
fn named(messages: &[Message]) -> [Ids; 3] {
    let [mut known, mut removed, mut wanted]: [Ids; 3] = Default::default();
    for message in messages {
        match message {
            Message::Summaries(all) => known.extend(all.items.iter().map(|s| s.id)),
            Message::Forgotten(all) => removed.extend(all.items.iter().map(|s| s.id)),
            Message::Want(all) => wanted.extend(all.ids.iter().copied()),
            _ => {}
        }
    }
    [known, removed, wanted]
}

/// Checks that an exchange of member lists sends only the entries that differ, in both directions.
pub(super) fn differ(b: &mut Bench) -> Checked {
    use There::{Doubted, Kept, Missing, Newer, Older, Reaped, Same};
    let mut peers = b.form(12)?;
    let new = b.peer()?;
    let via = peers.remove(0);
    let mut theirs =
        [&via, &new, &b.node.local().record].map(|p| summary(p, State::Alive)).to_vec();
    let mut all = Vec::new();
    let mut removed = Vec::new();
    for peer in peers {
        let there = choose(&mut b.draws, &[Same, Newer, Older, Missing, Kept, Reaped, Doubted]);
        let same = summary(&peer, State::Alive);
        match there {
            Same | Kept => theirs.push(same),
            Newer => theirs.push(summary(&changed(&peer, |_| {}), State::Alive)),
            Older => theirs.push(Summary { version: Version::default(), ..same }),
            Missing => {}
            Reaped | Doubted => removed.push(summary(&peer, State::Failed)),
        }
        match there {
            Kept => b.tell(pruned(&peer)),
            Reaped => b.fail(&peer)?,
            _ => {}
        }
        all.push((peer, there));
    }
    let those = |kinds: &[There]| -> Ids {
        all.iter().filter(|(_, there)| kinds.contains(there)).map(|(peer, _)| peer.id).collect()
    };
    let s = b.join(&via)?;
    b.measure();
    let removed = Message::Forgotten(Forgotten { items: BoundedVec::truncated(removed) });
    b.say(s, [welcome(&via), Message::Mismatch(Mismatch { bits: [u64::MAX; 4] }), removed]);
    for (peer, there) in &all {
        let due = (!matches!(there, Kept | Reaped), *there == Doubted);
        ensure_eq!((b.state(peer).is_some(), b.pings(peer) > 0), due, "listed, probed: {there:?}");
    }
    b.say(s, [summaries(&theirs[..2], false), summaries(&theirs[2..], true)]);
    let heard = b.heard(s);
    let wanted = &those(&[Newer]) | &Ids::from([new.id]);
    ensure_eq!(listed(&heard), those(&[Older, Missing, Doubted]), "the members that it offers");
    ensure_eq!(named(&heard), [Ids::new(), those(&[Kept]), wanted], "what it names");
    ensure_eq!(heard.last(), Some(&DONE), "its last message");
    b.say(s, list([alive(&new)]).into_iter().chain([DONE]));
    ensure_eq!((b.state(&new), b.join_result(&via)), (Some(State::Alive), Some(Ok(1))), "the end");
    serve(b, &via, those(&[Kept, Reaped]))
}

/// Checks that the agent sends only the differing entries of its member list when `peer` starts the
/// anti-entropy sync. `removed` has the members that the agent has removed from its list.
fn serve(b: &mut Bench, peer: &Peer, removed: Ids) -> Checked {
    let all: Ids = b.node.members().map(|m| m.record.id).chain([b.id()]).collect();
    let own = b.join(peer)?;
    let s = b.call(peer, Purpose::Sync);
    let same = b.heard(own);
    b.say(s, same);
    ensure!(named(&b.heard(s))[0].is_empty(), "it summarizes buckets that do not differ");
    let s = b.call(peer, Purpose::Sync);
    b.say(s, [Message::Buckets(BoundedVec::default())]);
    ensure_eq!(named(&b.heard(s)), [all.clone(), removed, Ids::new()], "what it answers");
    let some: Vec<NodeId> = all.into_iter().step_by(2).collect();
    b.say(s, [Message::Want(Want { ids: BoundedVec::truncated(some.clone()) }), DONE]);
    let heard = b.heard(s);
    ensure_eq!((listed(&heard), heard.last()), (Ids::from_iter(some), Some(&DONE)), "it sends");
    Ok(())
}

fn change(b: &mut Bench) -> Checked {
    let meta = Pairs::new([("at", b.draws.bits().to_string())]).map_err(|e| e.to_string())?;
    b.order(Command::SetMeta(meta))
}

/// Counts the member list syncs that the agent starts within `time` ms, and answers each without
/// any updates. Calls `each` every 25 ms.
fn exchanges(b: &mut Bench, time: u64, each: impl Fn(&mut Bench) -> Checked) -> Checked<usize> {
    let before = b.count(Purpose::Sync);
    for _ in 0..time / 25 {
        each(b)?;
        b.wait(25);
        b.open(Purpose::Sync).into_iter().for_each(|s| b.say(s, [DONE]));
    }
    Ok(b.count(Purpose::Sync) - before)
}

/// Checks that the agent soon syncs member lists with a peer whose list has a different hash. Syncs
/// must run one at a time, and back off while they bring no updates.
pub(super) fn pace(b: &mut Bench) -> Checked {
    let peer = b.form(3)?.remove(0);
    let ping = |b: &mut Bench| {
        b.ping(&peer);
        Ok(())
    };
    ensure_eq!(exchanges(b, 100, ping)?, 0, "exchanges with the same list");
    b.differs = true;
    change(b)?;
    let count = exchanges(b, 700, |_| Ok(()))?;
    ensure!(count >= 3, "after a change, it asks for digests and compares {count} times");
    let count = exchanges(b, 1500, ping)?;
    ensure!((1..=4).contains(&count), "{count} further exchanges in vain");
    change(b)?;
    let count = exchanges(b, 500, ping)?;
    ensure!((3..=5).contains(&count), "{count} exchanges after another change");
    let count = exchanges(b, 1600, |b| change(b).and_then(|()| ping(b)))?;
    ensure!((3..=5).contains(&count), "{count} exchanges while the list keeps changing");
    b.lost_connects = 1;
    ensure_eq!(exchanges(b, 450, ping)?, 0, "exchanges beside one that connects");
    let count = exchanges(b, 600, ping)?;
    ensure!(count >= 2, "{count} exchanges after a lost connect");
    change(b)?;
    for _ in 0..10 {
        b.wait(200);
        b.ping(&peer);
    }
    let s = b.only(Purpose::Sync)?;
    b.wait(1500);
    ensure!(!b.streams[s].is_open, "an exchange without an answer stays open");
    Ok(())
}

/// Checks memberlist's push/pull mode: with `full_sync_interval`, whole member lists are exchanged
/// periodically, and a differing hash of the list triggers no sync.
pub(super) fn push_and_pull(b: &mut Bench) -> Checked {
    let seconds = b.draws.between(2, 4);
    b.tuning().full_sync_interval = Duration::from_secs(seconds);
    b.tuning().digest_quiet = Duration::ZERO;
    b.form(3)?;
    b.differs = true;
    for _ in 0..2 {
        b.wait(seconds * 1000);
        let s = b.only(Purpose::Join)?;
        ensure_eq!(listed(&b.heard(s)).len(), 4, "members in a full exchange");
        b.say(s, [DONE]);
    }
    ensure_eq!(b.count(Purpose::Sync), 0, "exchanges of differences");
    Ok(())
}

/// Checks that each part of a long member list restarts the timeout of a join, until the list
/// exceeds the member limit. The agent must begin no anti-entropy sync before the last part.
pub(super) fn long_list(b: &mut Bench) -> Checked {
    b.limits().members = 300;
    let meta = Pairs::new([("m", "x".repeat(470))]).map_err(|e| e.to_string())?;
    let peers = b.peers(120)?;
    let peers = Vec::from_iter(peers.iter().map(|p| changed(p, |r| r.meta = meta.clone())));
    let part = list(peers.iter().map(alive));
    let via = &peers[0];
    b.start()?;
    let s = b.join(via)?;
    b.differs = true;
    b.say(s, [welcome(via)]);
    for _ in 0..2 {
        b.say(s, part.clone());
        b.wait(6000);
        for purpose in [Purpose::Sync, Purpose::Catalog] {
            let other = b.call(via, purpose);
            ensure_eq!(b.heard(other), [Message::Reject(Reject::Unavailable)], "{purpose:?}");
            ensure_eq!(b.count(purpose), 0, "streams for {purpose:?} with a part of the list");
        }
    }
    ensure_eq!(b.join_result(via), None, "a join with a long list");
    if b.draws.percent(40) {
        b.say(s, part.clone());
        b.wait(3000);
        b.say(s, part);
        b.wait(3000);
        ensure_eq!(b.join_result(via), Some(Err(JoinError::TimedOut)), "an endless list");
        return Ok(());
    }
    b.say(s, [DONE]);
    let other = b.call(via, Purpose::Sync);
    ensure!(is_welcome(&b.heard(other)), "it refuses an exchange after its join");
    b.only(Purpose::Catalog).map(drop)
}
