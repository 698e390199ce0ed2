//! Tests of joins that fail, wait, or are redirected to another member. The agent under test plays
//! the joiner in some, and the join target in others.

use quorate_core::{
    Command, CommandError, Event, JoinError, State, StreamError,
    catalog::CatalogCopy,
    wire::{Message, Purpose, Reject},
};

use super::bench::{Bench, DONE, Peer, alive, changed, is_welcome, list, listed, welcome};
use crate::drill::Checked;

const FANOUT: usize = 8;

/// Lets `peer` open a stream and send a member list with only `member`. Returns the stream's index.
fn arrive(b: &mut Bench, peer: &Peer, purpose: Purpose, member: &Peer) -> usize {
    let s = b.call(peer, purpose);
    b.say(s, list([alive(member)]).into_iter().chain([DONE]));
    s
}

/// Checks that each of several concurrent joins gets its own result, and that a join is retried
/// only if it got no answer at all.
pub(super) fn fail(b: &mut Bench) -> Checked {
    let peers = b.peers(5)?;
    b.limits().streams = 4;
    b.boot(CatalogCopy::default())?;
    peers.iter().try_for_each(|peer| b.order(Command::Join { addr: peer.addr }))?;
    ensure_eq!(b.join_result(&peers[4]), Some(Err(JoinError::Unavailable)), "without a stream");
    b.limits().joins = 3;
    b.start()?;
    let streams = [b.join(&peers[0])?, b.join(&peers[1])?, b.join(&peers[2])?];
    let refused = b.command(Command::Join { addr: peers[3].addr });
    ensure_eq!(refused, Err(CommandError::Busy(3)), "one join too many");
    b.say(streams[0], [welcome(&b.node.local().record)]);
    b.say(streams[1], []);
    b.reset(streams[1]);
    b.reset(streams[2]);
    b.order(Command::Leave)?;
    let due = [JoinError::Myself, JoinError::Stream(StreamError::Reset), JoinError::Leaving];
    for (peer, error) in peers.iter().zip(due) {
        ensure_eq!(b.join_result(peer), Some(Err(error)), "the result");
    }
    Ok(())
}

/// Checks that a join under an existing member's name or ID is held until that member has answered,
/// failed or moved, for at most 8 s.
pub(super) fn hold(b: &mut Bench) -> Checked {
    let holder = b.form(3)?.remove(0);
    let new = b.peer()?;
    let friend = b.peer()?;
    let refusal = |p: &Peer| [Message::Reject(Reject::NameTaken { holder: p.id, addr: p.addr })];
    let me = b.node.local().record;
    let namesake = changed(&new, |r| r.name = holder.name.clone());
    for other in [&me, &holder] {
        let s = b.call(&changed(&new, |r| r.name = other.name.clone()), Purpose::Join);
        ensure_eq!(b.heard(s), refusal(other), "a join under the name of one that answers");
    }
    b.mute.insert(holder.addr);
    let fate = b.draws.below(3);
    let joining = if fate == 0 { changed(&holder, |r| r.addr = new.addr) } else { namesake };
    let s = arrive(b, &joining, Purpose::Join, &friend);
    ensure_eq!((b.heard(s).len(), b.state(&friend)), (0, None), "a join that must wait");
    let slow = b.call(&joining, Purpose::Join);
    match fate {
        0 => b.tell(alive(&joining)),
        1 => b.fail(&holder)?,
        _ => {
            let more: Vec<_> = (0..16).map(|_| b.call(&joining, Purpose::Join)).collect();
            let waiting = more.iter().filter(|s| b.streams[**s].is_open).count();
            ensure_eq!(waiting, 14, "further joins that wait");
            b.wait(7900);
            ensure!(b.streams[s].is_open, "a join does not wait for a slow member");
            b.wait(200);
            ensure_eq!(b.heard(s), refusal(&holder), "after 8 s");
            return Ok(());
        }
    }
    let found = (is_welcome(&b.heard(s)), b.streams[s].is_open, b.state(&friend));
    ensure_eq!(found, (true, false, Some(State::Alive)), "a join that goes on");
    b.wait(9000);
    ensure!(b.streams[slow].is_open, "a join that has waited gets less time than others");
    let s = b.join(&friend)?;
    b.say(s, [welcome(&changed(&joining, |r| r.addr = friend.addr))]);
    ensure_eq!(b.join_result(&friend), Some(Err(JoinError::Unavailable)), "a join with a clone");
    Ok(())
}

/// Checks an agent whose join is refused because its node ID is taken. If the ID's holder is not
/// the join target itself, the agent must stop competing for the ID in gossip, and must refuse to
/// merge with that cluster.
pub(super) fn give_way(b: &mut Bench) -> Checked {
    let via = b.peer()?;
    let third = b.peer()?;
    for addr in [via.addr, third.addr] {
        b.start()?;
        let s = b.join(&via)?;
        let id = b.id();
        let me = b.node.local().record;
        b.say(s, [Message::Reject(Reject::NameTaken { holder: id, addr })]);
        ensure_eq!(b.join_result(&via), Some(Err(JoinError::IdTaken { id, addr })), "the result");
        if addr == third.addr {
            let s = b.call(&via, Purpose::Merge);
            ensure_eq!(b.heard(s), [Message::Reject(Reject::Unavailable)], "a merge");
        }
        b.tell(alive(&changed(&me, |r| r.addr = addr)));
        let competes = b.node.record().version.generation > me.version.generation;
        ensure_eq!(competes, addr == via.addr, "it begins a new generation");
    }
    Ok(())
}

/// Checks that an agent without members tries to join a stranger that sends it gossip, at most once
/// a second, and reports an event if that join is refused.
pub(super) fn invite(b: &mut Bench) -> Checked {
    let peer = b.peer()?;
    let gossip = |b: &mut Bench| b.gossip(peer.addr, &Message::Claim(alive(&peer)));
    b.start()?;
    gossip(b);
    b.wait(5000);
    gossip(b);
    let s = b.only(Purpose::Join)?;
    ensure_eq!((b.count(Purpose::Join), b.state(&peer)), (1, None), "joins, and the sender");
    b.say(s, [Message::Reject(Reject::Key)]);
    ensure_eq!(b.events, [Event::KeysDiffer { addr: peer.addr }], "another key");
    b.measure();
    gossip(b);
    let s = b.only(Purpose::Join)?;
    let holder = peer.id;
    let addr = peer.addr;
    b.say(s, [Message::Reject(Reject::NameTaken { holder, addr })]);
    let record = b.node.local().record;
    ensure_eq!(b.events, [Event::Refused { record, holder, addr }], "a taken name");
    for (time, due) in [(900, 2), (200, 3)] {
        b.wait(time);
        gossip(b);
        ensure_eq!(b.count(Purpose::Join), due, "joins after another {time} ms");
    }
    Ok(())
}

/// Checks that a joining agent follows a redirect (`Refer`) to another member. Other joiners that
/// are redirected to the agent must wait until its own join has succeeded or failed.
pub(super) fn follow(b: &mut Bench) -> Checked {
    let peers = b.peers(6)?;
    let [seed, source, slow, broken, next, friend] = [0, 1, 2, 3, 4, 5].map(|n| &peers[n]);
    b.start()?;
    let first = b.join(seed)?;
    let second = b.join(slow)?;
    let third = b.join(broken)?;
    b.say(first, [Message::Refer(source.addr)]);
    let s = b.only(Purpose::Referred)?;
    let waiting = arrive(b, next, Purpose::Referred, friend);
    let unavailable = [Message::Reject(Reject::Unavailable)];
    b.say(third, unavailable.clone());
    let found = (b.streams[s].addr, b.heard(waiting).len(), b.join_result(seed));
    ensure_eq!(found, (source.addr, 0, None), "after a referral");
    if b.draws.percent(40) {
        b.say(second, unavailable.clone());
        b.say(s, unavailable.clone());
        ensure_eq!(b.heard(waiting), unavailable, "an agent without a list says");
        b.wait(110);
        ensure_eq!(b.streams[b.only(Purpose::Join)?].addr, seed.addr, "the next attempt");
        return Ok(());
    }
    b.say(s, [welcome(source)].into_iter().chain(list([seed, source].map(alive))).chain([DONE]));
    ensure_eq!(b.join_result(seed), Some(Ok(2)), "a referred join");
    ensure!(listed(&b.heard(waiting)).contains(&seed.id), "the list is not passed on");
    ensure_eq!(b.state(friend), Some(State::Alive), "a member of one that has waited");
    Ok(())
}

/// Checks that joiners are queued once the agent sends more than 16,384 member records a second.
/// Eight joiners get the member list, and each of them serves eight more that are redirected to it.
pub(super) fn refer(b: &mut Bench) -> Checked {
    let come = |b: &mut Bench, peer: &Peer| {
        let s = b.call(peer, Purpose::Join);
        b.say(s, [DONE]);
        (s, b.heard(s))
    };
    let mut members = b.form(120)?.len() + 1;
    let mut records = 0;
    let mut crowd = Vec::new();
    while crowd.len() < FANOUT {
        let peer = b.peer()?;
        let (s, heard) = come(b, &peer);
        if heard.is_empty() {
            crowd.push((peer, s));
        } else {
            ensure!(crowd.is_empty() && records < 17_000, "no crowd after {records} records");
            records += members;
            members += 1;
        }
    }
    ensure!(records > 15_000, "a crowd after {records} records");
    let old = changed(&b.peer()?, |r| r.protocol = (1, 3));
    for peer in [&old, &crowd[0].0] {
        ensure!(is_welcome(&come(b, peer).1), "it refers one that cannot follow that");
    }
    let (pause, time) = if b.draws.percent(50) { (0, 200) } else { (50, 1000) };
    let began = b.now;
    for place in 0..2 * FANOUT + 1 {
        b.wait(pause);
        let peer = b.peer()?;
        ensure_eq!(come(b, &peer).1, [Message::Refer(crowd[place / FANOUT].0.addr)], "a referral");
    }
    b.wait(began + time - 10 - b.now);
    ensure!(crowd.iter().all(|(_, s)| b.streams[*s].is_open), "it sends its list too early");
    b.wait(20);
    let all = b.node.members().count() + 1;
    for (_, s) in crowd {
        ensure_eq!((listed(&b.heard(s)).len(), b.streams[s].is_open), (all, false), "a list");
    }
    for is_served in [false, true] {
        let peer = b.peer()?;
        let (s, heard) = come(b, &peer);
        b.wait(500);
        let due = (is_served, !is_served);
        ensure_eq!((is_welcome(&heard), is_welcome(&b.heard(s))), due, "served at once, or later");
    }
    Ok(())
}
