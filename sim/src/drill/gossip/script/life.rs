//! Tests how an agent saves peers to disk and rejoins them, treats failed members, leaves, and
//! acknowledges the leave of another member.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use quorate_core::{
    BoundedVec, Command, CommandError, Event, LocalState, NodeId, State, Statement,
    wire::{Leave, LeaveAck, Message, Purpose, Reject},
};

use super::{
    bench::{Bench, DONE, OUTSIDER, Peer, WITNESS, alive, changed, claim, left, list, pruned},
    sharing::{hint, service},
};
use crate::drill::{Checked, choose};

const SAVED_PEERS: usize = 128;
/// Milliseconds within which the agent saves a change of its member list to disk.
const SAVE: u64 = 1050;

fn saved(b: &Bench) -> BTreeSet<NodeId> {
    b.config.durable.peers.iter().map(|peer| peer.id).collect()
}

fn restart_with(b: &mut Bench, peers: Vec<Peer>) -> Checked {
    b.config.durable.peers = Arc::new(BoundedVec::truncated(peers));
    b.start()
}

/// Checks that a restarted agent which reaches nobody dials the peers saved on its disk in
/// rotation, three at a time, and never dials itself.
pub(super) fn search(b: &mut Bench) -> Checked {
    let mut peers = b.peers(7)?;
    let me = b.config.clone();
    let has_left = b.draws.percent(50);
    peers[0] = changed(&peers[0], |r| r.name = me.name.clone());
    let with_id = changed(&b.peer()?, |r| r.id = me.durable.id);
    let with_addr = changed(&b.peer()?, |r| r.addr = me.addr);
    b.dead.extend(peers.iter().map(|peer| peer.addr));
    b.config.durable.left = has_left;
    b.config.rejoin_after_leave = has_left;
    restart_with(b, [&peers[..], &[with_id, with_addr]].concat())?;
    let listed = peers.iter().filter(|peer| b.state(peer).is_some()).count();
    ensure!(listed <= 3, "{listed} peers have failed before they were tried");
    let began = b.now;
    b.wait(5500);
    let times = Vec::from_iter(b.streams.iter().map(|s| (s.began - began) / 1000));
    ensure_eq!(times, [[0; 3], [1; 3], [3; 3], [5; 3]].concat(), "seconds of attempts");
    ensure_eq!(BTreeSet::from_iter(b.streams.iter().map(|s| s.addr)), b.dead, "addresses");
    for (n, peer) in peers.iter().enumerate() {
        ensure_eq!(b.state(peer), (n > 0).then_some(State::Failed), "saved peer {n}");
    }
    ensure_eq!(saved(b), BTreeSet::from_iter(peers.iter().map(|peer| peer.id)), "saved peers");
    let disk = &b.config.durable;
    ensure_eq!((disk.left, disk.keys_proven), (has_left, false), "its disk before it meets anyone");
    Ok(())
}

/// Checks that once a restarted agent has found a member, it tries its saved peers one at a time,
/// and only the peers that the cluster does not know.
pub(super) fn miss(b: &mut Bench) -> Checked {
    let peers = b.peers(6)?;
    let [met, moved, displaced, removed, replaced, absent] = [0, 1, 2, 3, 4, 5].map(|n| &peers[n]);
    restart_with(b, peers.clone())?;
    let news = [
        alive(&changed(moved, |r| r.addr.set_port(1))),
        alive(&changed(&b.peer()?, |r| r.addr = displaced.addr)),
        pruned(removed),
        alive(&changed(&b.peer()?, |r| r.name = replaced.name.clone())),
    ];
    let s = b.call(met, Purpose::Join);
    b.say(s, list(news).into_iter().chain([DONE]));
    b.dead.extend([moved, removed, replaced, absent].map(|peer| peer.addr));
    let before = b.streams.len();
    b.wait(SAVE);
    let kept = [removed, replaced, absent].map(|peer| saved(b).contains(&peer.id));
    ensure_eq!(kept, [false, true, true], "saved peers: removed, replaced and absent");
    b.wait(6500);
    let tried = b.streams[before..].iter().filter(|s| s.purpose != Some(Purpose::Catalog));
    let mut tried = Vec::from_iter(tried.map(|s| s.addr));
    tried.sort();
    ensure_eq!(tried, [replaced.addr, replaced.addr, replaced.addr, absent.addr], "attempts");
    ensure_eq!([replaced, absent].map(|p| b.state(p)), [None, Some(State::Failed)], "states");
    Ok(())
}

/// Checks that the agent saves up to 128 peers, preferring live ones, and writes to disk only when
/// the saved peers change.
pub(super) fn save(b: &mut Bench) -> Checked {
    let count = choose(&mut b.draws, &[6, 6, SAVED_PEERS + 1]);
    b.form(count)?;
    let peers = b.config.durable.peers.to_vec();
    let is_large = count > SAVED_PEERS;
    ensure_eq!(peers.len(), count.min(SAVED_PEERS), "saved peers");
    let new = b.peer()?;
    let heir = b.peer()?;
    for (news, matters) in [
        (vec![alive(&new)], !is_large),
        (vec![alive(&changed(&peers[0], |_| {}))], false),
        (vec![left(&peers[1]), alive(&heir)], true),
        (vec![alive(&changed(&peers[2], |r| r.addr.set_port(1)))], !is_large),
    ] {
        b.measure();
        news.iter().for_each(|claim| b.tell(claim.clone()));
        b.wait(SAVE);
        ensure_eq!(b.writes, usize::from(matters), "writes after {news:?}");
    }
    b.measure();
    peers[3..6].iter().try_for_each(|peer| b.fail(peer))?;
    b.wait(SAVE);
    ensure!(is_large || b.writes == 0, "a failure changes no saved peer, and is written");
    let live = b.node.members().filter(|m| m.state.is_live()).map(|m| m.record.id);
    ensure!(BTreeSet::from_iter(live).is_subset(&saved(b)), "a live member is not saved");
    ensure_eq!(saved(b).len(), (count + 1).min(SAVED_PEERS), "saved peers with failed ones");
    Ok(())
}

/// Checks that the agent contacts failed members every 5 s, and that it tells a member when an
/// operator forces that member to leave.
pub(super) fn lose(b: &mut Bench) -> Checked {
    let peers = b.form(4)?;
    let [live, first, second, gone] = [0, 1, 2, 3].map(|n| &peers[n]);
    b.fail(first).and_then(|()| b.fail(second))?;
    b.tell(left(gone));
    b.measure();
    b.wait(15_000);
    let pings = b.pings(first) + b.pings(second);
    ensure!((3..=9).contains(&pings), "{pings} pings for two failed members in 15 s");
    ensure_eq!(b.pings(gone), 0, "pings for a member that has left");
    let force = |peer: &Peer, prune| Command::ForceLeave { name: peer.name.clone(), prune };
    for (command, peer, told, state) in [
        (Command::Suspect(first.id), first, None, Some(State::Failed)),
        (Command::Suspect(live.id), live, Some(State::Suspect), Some(State::Suspect)),
        (force(second, false), second, Some(State::Left), Some(State::Left)),
        (force(gone, true), gone, Some(State::Left), None),
    ] {
        b.measure();
        b.order(command.clone())?;
        let found = (b.told(peer.addr, peer).map(|rank| rank.1), b.state(peer));
        ensure_eq!(found, (told, state), "told and listed after {command:?}");
    }
    Ok(())
}

/// Checks that an agent confirms only a leave that the member itself announces.
fn confirm(b: &mut Bench, peer: &Peer) -> Checked {
    let forced = claim(peer, Statement::Left { by: WITNESS, prune: false });
    for (claim, is_own) in
        [(forced, false), (left(&b.node.local().record), false), (left(peer), true)]
    {
        b.measure();
        b.gossip(OUTSIDER, &Message::Leave(Leave { cookie: 7, claim }));
        let ack = Message::LeaveAck(LeaveAck { cookie: 7, from: b.id() });
        let found = (!b.receivers(|m| *m == ack).is_empty(), b.state(peer) == Some(State::Left));
        ensure_eq!(found, (is_own, is_own), "a leave is confirmed, and believed");
    }
    Ok(())
}

/// Checks that a leaving agent notifies six members until three have confirmed the leave, and
/// starts no other work meanwhile.
pub(super) fn leave(b: &mut Bench) -> Checked {
    let mut peers = b.form(8)?;
    confirm(b, &peers.remove(0))?;
    peers.push(b.peer()?);
    b.tell(alive(&peers[7]));
    b.measure();
    b.order(Command::Leave)?;
    ensure!(b.config.durable.left && saved(b).contains(&peers[7].id), "its disk is out of date");
    let ack = |to: SocketAddr, cookie| {
        Some(LeaveAck { cookie, from: peers.iter().find(|peer| peer.addr == to)?.id })
    };
    let acks = Vec::from_iter(b.sent.iter().filter_map(|sent| match &sent.message {
        Message::Leave(leave) => ack(sent.to, leave.cookie),
        _ => None,
    }));
    let asked = BTreeSet::from_iter(acks.iter().map(|ack| ack.from));
    ensure_eq!(asked.len(), 6, "members that are asked");
    for ack in [acks[0], acks[0], acks[1], LeaveAck { from: WITNESS, ..acks[2] }] {
        b.gossip(OUTSIDER, &Message::LeaveAck(ack));
    }
    b.measure();
    let streams = b.streams.len();
    b.wait(150);
    ensure_eq!(b.receivers(|m| matches!(m, Message::Leave(_))).len(), 4, "repeated requests");
    b.differs = true;
    b.ping(&peers[0]);
    b.gossip(peers[0].addr, &hint(&service(&peers[0], 1)?));
    ensure_eq!(b.streams.len(), streams, "streams of an agent that leaves");
    let s = b.call(&peers[0], Purpose::Join);
    ensure_eq!(b.heard(s), [Message::Reject(Reject::Unavailable)], "its answer to a join");
    ensure_eq!(b.node.check_shared(b.clock(), &[]), Err(CommandError::Leaving), "a write");
    let revision = b.node.revision();
    b.gossip(OUTSIDER, &Message::LeaveAck(acks[2]));
    ensure_eq!(b.events, [Event::LeaveFinished { confirmed: 3 }], "the end");
    let found = (b.node.local().state, b.node.revision() > revision);
    ensure_eq!(found, (LocalState::Left, true), "its state, and whether that shows");
    Ok(())
}
