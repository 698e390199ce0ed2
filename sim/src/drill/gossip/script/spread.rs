//! To whom, when and how often an agent gossips.

use std::{collections::BTreeMap, time::Duration};

use quorate_core::{Command, NodeId, Pairs, State, wire::Message};

use super::{
    bench::{Bench, OUTSIDER, Peer, alive, changed, left},
    replica::set,
};
use crate::drill::{Checked, choose};

const FANOUT: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum News {
    Member,
    Event,
    Service,
}

impl News {
    fn make(self, b: &mut Bench, peers: &mut Vec<Peer>) -> Checked {
        match self {
            Self::Member => peers.pop().into_iter().for_each(|peer| b.tell(left(&peer))),
            Self::Event => b.order(Command::UserEvent { name: "e".into(), payload: Vec::new() })?,
            Self::Service => set(b, &b.now.to_string())?,
        }
        Ok(())
    }

    const fn is(self, message: &Message) -> bool {
        matches!(
            (self, message),
            (Self::Member, Message::Claim(_))
                | (Self::Event, Message::UserEvent(_))
                | (Self::Service, Message::Records(_))
        )
    }
}

/// Checks that an update is gossiped immediately to the next two members in node ID order and to a
/// random one, and is soon repeated. With `n` members it is sent `4 * ceil(log10(n + 1))` times, or
/// at most six times for a service. After two gossip rounds, copies received from others count
/// towards that limit.
pub(super) fn repeat(b: &mut Bench) -> Checked {
    let (count, limit) = choose(&mut b.draws, &[(8, 4), (16, 8), (16, 8)]);
    let mut peers = b.form(count)?;
    let me = b.id();
    for news in [News::Member, News::Event, News::Service] {
        for is_echo_late in [false, true] {
            b.measure();
            news.make(b, &mut peers)?;
            let first = b.receivers(|m| news.is(m));
            let mut ring = peers.clone();
            ring.sort_by_key(|peer| (peer.id < me, peer.id));
            let has_ring = ring[..2].iter().all(|peer| first.contains(&peer.addr));
            ensure!(first.len() == FANOUT && has_ring, "{news:?} goes to {first:?} at once");
            let echo = b.sent.iter().find(|sent| news.is(&sent.message));
            let echo = echo.ok_or("nothing is sent")?.message.clone();
            (0..if is_echo_late { 0 } else { limit }).for_each(|_| b.gossip(OUTSIDER, &echo));
            b.wait(30);
            let early = b.receivers(|m| news.is(m)).len();
            ensure!(early >= limit.min(2 * FANOUT), "{news:?} is sent {early} times in 30 ms");
            (0..if is_echo_late { limit } else { 0 }).for_each(|_| b.gossip(OUTSIDER, &echo));
            b.wait(1000);
            let due = if is_echo_late || news == News::Service { early } else { limit };
            let most = if news == News::Service { 2 * FANOUT } else { limit };
            ensure_eq!(b.receivers(|m| news.is(m)).len(), due.min(most), "copies of {news:?}");
        }
    }
    Ok(())
}

/// Checks that a flood of updates causes only a few immediate gossip rounds, that each update is
/// retransmitted less often, and that the queue stays within its limit.
pub(super) fn flood(b: &mut Bench) -> Checked {
    let room = choose(&mut b.draws, &[16, 2048]);
    b.limits().queued_claims = room;
    b.form(10)?;
    let new = b.peers(if room == 16 { 40 } else { 150 })?;
    new.iter().for_each(|peer| b.tell(alive(peer)));
    let rounds = b.config.tuning.immediate_rounds as usize;
    ensure!(b.datagrams <= rounds * FANOUT, "{} datagrams at once", b.datagrams);
    let queued = b.node.stats().queued_claims;
    ensure!(queued <= room, "{queued} updates wait");
    b.wait(800);
    ensure!(room == 16 || b.node.stats().queued_claims > 0, "all repeats are as fast as the first");
    b.wait(7000);
    let mut copies: BTreeMap<NodeId, usize> = BTreeMap::new();
    for sent in &b.sent {
        if let Message::Claim(claim) = &sent.message {
            *copies.entry(claim.id()).or_default() += 1;
        }
    }
    let mut newest: Vec<_> = new.iter().rev().take(room.min(150) / 2).collect();
    if room > 16 {
        newest.extend(new.iter());
    }
    let least = newest.iter().map(|peer| copies.get(&peer.id).copied().unwrap_or(0)).min();
    let due = if room == 16 { 8 } else { 2 * FANOUT };
    ensure_eq!(least, Some(due), "copies of the update that is sent least");
    ensure_eq!(b.node.stats().queued_claims, 0, "updates that stay");
    b.measure();
    b.tell(left(&new[0]));
    ensure_eq!(b.datagrams, FANOUT, "datagrams for the next update");
    b.measure();
    b.tell(alive(&changed(&new[0], |r| r.version.generation += 1)));
    b.wait(1000);
    let outdated = b.receivers(|m| matches!(m, Message::Claim(claim) if !claim.is_live()));
    ensure_eq!(outdated.len(), 0, "copies of an update that a newer one has replaced");
    Ok(())
}

/// Checks that gossip also goes to a recently failed member, and that queued updates are dropped
/// when no receiver is left.
pub(super) fn dwindle(b: &mut Bench) -> Checked {
    b.tuning().gossip_to_failed = Duration::from_secs(2);
    let peer = changed(&b.form(1)?[0], |_| {});
    b.tell(alive(&peer));
    b.wait(500);
    ensure_eq!(b.told(peer.addr, &peer), None, "gossip to a member about itself");
    ensure_eq!(b.node.stats().queued_claims, 0, "updates about the only other member");
    b.fail(&peer)?;
    let me = b.node.local().record;
    for is_recent in [true, false] {
        b.measure();
        let meta = Pairs::new([("at", b.now.to_string())]).map_err(|e| e.to_string())?;
        b.order(Command::SetMeta(meta))?;
        b.order(Command::UserEvent { name: "e".into(), payload: Vec::new() })?;
        b.wait(250);
        b.sent.retain(|sent| !sent.is_beside_ping);
        let told = b.told(peer.addr, &me).map(|rank| rank.1);
        ensure_eq!(told, is_recent.then_some(State::Alive), "gossip to a failed member");
        ensure_eq!(b.node.queued_events(), 0, "events for nobody");
        ensure!(is_recent || b.node.stats().queued_claims == 0, "updates for nobody stay");
        b.wait(2000);
    }
    Ok(())
}
