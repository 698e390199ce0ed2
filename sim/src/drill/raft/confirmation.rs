//! Tests of the rule that a restarted server may take part in Raft only after its peers have
//! confirmed that its disk is not an outdated copy.

use quorate_core::{ClusterId, NodeId};
use store::{
    replica::{
        Body, Health, Identity, Image, LogId, Output, Packet, Position, Presence, Replica,
        Settings, Start, Why,
    },
    server::Event,
};

use super::{
    cluster::{STEP, node},
    setup::open,
};
use crate::{drill::Checked, keyed::Draws};

const LOG: LogId = LogId { cluster: ClusterId::from_random([9; 16]), recovery: (1, 0) };
const ASK: Body = Body::Ask(Position { term: 1, index: 1 });

/// The identity of voter `n` of five. Voter 0 is under test, and the test plays the others.
fn peer(n: usize) -> Identity {
    let start = Start { disk: 10 + n as u64, number: 2, nonce: 7 };
    Identity { node: node(n), id: n as u64 + 1, log_id: LOG, start }
}

/// Starts the replica under test from `image`. Gossip reports voter 4 as `last`, and the other
/// voters as alive.
fn begin(mut image: Image, last: Presence, draws: &mut Draws) -> Replica {
    image.start(draws.bits());
    let mut replica = Replica::new(image, Settings::new(draws.bits()));
    let presence = |n| if n == 4 { last } else { Presence::Alive };
    replica.set_presence((1..5).map(|n| (node(n), presence(n))).collect());
    replica
}

/// Takes the replica's outputs, and returns all except the disk writes.
fn drain(replica: &mut Replica) -> Vec<Output> {
    let mut outputs = Vec::new();
    while let Some(output) = replica.poll() {
        match output {
            Output::Write(write) => replica.written(write.token),
            other => outputs.push(other),
        }
    }
    outputs
}

fn tell(replica: &mut Replica, from: Identity, body: Body) -> Vec<Output> {
    replica.receive(Packet { from, body });
    drain(replica)
}

fn tick(replica: &mut Replica, count: usize) -> Vec<Output> {
    (0..count).for_each(|_| replica.tick(&|_| Health::Good));
    drain(replica)
}

fn receivers(outputs: &[Output], body: &Body) -> Vec<NodeId> {
    let receiver = |output: &Output| match output {
        Output::Send(to, packet) if packet.body == *body => Some(*to),
        _ => None,
    };
    outputs.iter().filter_map(receiver).collect()
}

/// Checks that a starting replica joins Raft only once all live voters have confirmed that its disk
/// is current, or a majority after a second. It must ask again only those that have not answered.
fn gather(replica: &mut Replica, last: Presence, is_late: bool) -> Checked {
    let own = replica.identity().start;
    ensure_eq!(receivers(&drain(replica), &ASK), [1, 2, 3, 4].map(node), "the first questions");
    let foreign = LogId { cluster: ClusterId::from_random([8; 16]), ..LOG };
    for n in 1..5 {
        let outputs = tell(replica, peer(n), Body::Confirmed(Start { number: 0, ..own }));
        ensure_eq!(receivers(&outputs, &ASK), [node(n)], "the question to one that has started");
        tell(replica, Identity { log_id: foreign, ..peer(n) }, Body::Confirmed(own));
    }
    tell(replica, peer(1), Body::Confirmed(own));
    ensure_eq!(receivers(&tick(replica, 4), &ASK), [2, 3, 4].map(node), "the next questions");
    tick(replica, if is_late { 40 } else { 0 });
    ensure_eq!(replica.ack(), None, "with a minority");
    tell(replica, peer(2), Body::Confirmed(own));
    ensure_eq!(replica.ack().is_some(), is_late, "it takes part with a majority");
    tell(replica, peer(3), Body::Confirmed(own));
    ensure_eq!(replica.ack().is_some(), is_late || last != Presence::Alive, "with all but one");
    tick(replica, 18);
    ensure!(replica.ack().is_some(), "it waits for a silent voter");
    ensure_eq!(receivers(&tick(replica, 8), &ASK).len(), 0, "further questions");
    Ok(())
}

/// Checks the replica's answer when a restarted peer asks whether its disk is current: `Confirmed`
/// only if the disk is the known one and its start counter has not gone back, else `Outdated`.
fn answer(replica: &mut Replica) -> Checked {
    let known = peer(1);
    let with = |start| Identity { start, ..known };
    for (from, is_newest) in [
        (known, true),
        (with(Start { number: 1, ..known.start }), false),
        (with(Start { nonce: 8, ..known.start }), false),
        (with(Start { number: 3, disk: 99, ..known.start }), false),
        (Identity { id: 0, ..known }, false),
        (Identity { log_id: LogId { recovery: (0, 0), ..LOG }, ..known }, false),
        (with(Start { number: 3, ..known.start }), true),
        (known, false),
    ] {
        let due = match is_newest {
            true => Body::Confirmed(from.start),
            false => Body::Outdated(from.start, u64::MAX),
        };
        ensure_eq!(receivers(&tell(replica, from, ASK), &due), [from.node], "{due:?} for {from:?}");
    }
    Ok(())
}

/// Checks that the packet `body` makes the replica ask for a restart with new disk contents
/// (`Output::Replace`) for the reason `due`, and then stay idle. Returns those contents.
fn replace(replica: &mut Replica, from: Identity, body: Body, due: Why) -> Checked<Image> {
    let Some(Output::Replace(image, why)) = tell(replica, from, body).pop() else {
        return Err(format!("it is not replaced as {due:?}"));
    };
    ensure_eq!((why, image.identity.log_id), (due, from.log_id), "the replacement");
    let outputs = [tick(replica, 60), tell(replica, peer(2), ASK)].concat();
    ensure!(outputs.is_empty() && replica.ack().is_none(), "it goes on with {outputs:?}");
    Ok(*image)
}

/// Checks that a starting server waits until its peers confirm that its disk is current, and
/// ignores packets meant for an earlier start.
pub(super) fn confirm(draws: &mut Draws) -> Checked {
    let last = if draws.percent(50) { Presence::Alive } else { Presence::Failed };
    let image = Image::of_first_voter(node(0), LOG, 10, &[0, 1, 2, 3, 4].map(node));
    let replica = &mut begin(image.ok_or("no voter")?, last, draws);
    gather(replica, last, draws.percent(40))?;
    answer(replica)?;
    let own = replica.identity().start;
    let earlier = Start { number: 0, ..own };
    for late in [Body::Outdated(earlier, u64::MAX), Body::Outdated(own, 1), Body::Welcome(9, own)] {
        ensure_eq!(tell(replica, peer(2), late.clone()).len(), 0, "outputs after {late:?}");
    }
    let recovered = Identity { log_id: LogId { recovery: (2, 0), ..LOG }, ..peer(2) };
    let (from, body) =
        if draws.percent(50) { (peer(2), Body::Outdated(own, 2)) } else { (recovered, ASK) };
    let image = replace(replica, from, body, Why::Outdated)?;
    ensure!(image.identity.id == 0 && image.identity.start.disk != own.disk, "it keeps its disk");
    let replica = &mut begin(image, last, draws);
    ensure_eq!(
        receivers(&tick(replica, 4), &Body::Join),
        [1, 2, 3, 4].map(node),
        "it asks to join"
    );
    let own = replica.identity().start;
    for late in [Body::Outdated(own, u64::MAX), Body::Welcome(9, earlier), ASK] {
        ensure_eq!(tell(replica, from, late.clone()).len(), 0, "outputs after {late:?}");
    }
    let image = replace(replica, from, Body::Welcome(9, own), Why::Accepted)?;
    ensure_eq!(image.identity.id, 9, "its number");
    Ok(())
}

/// Checks that the leader rejects a follower that restarts from a disk backup without entries that
/// it had acknowledged. If the rejection is lost, the follower must detect the gap from a
/// heartbeat.
pub(super) fn restore_disk(draws: &mut Draws) -> Checked {
    let c = &mut open(draws, 3)?;
    let is_lost = draws.percent(50);
    let n = c.follower();
    let backup = c.hosts[n].disk.clone();
    let id = c.replica(n)?.identity().id;
    c.fill(3)?;
    c.wait(200)?;
    if is_lost {
        c.loses = Some(|body| matches!(body, Body::Outdated(..)));
    }
    c.stop(n, Presence::Failed);
    c.hosts[n].disk = backup;
    c.start(n);
    let end = c.now + if is_lost { 1500 } else { 100 };
    while !c.hosts[n].reports.contains(&Event::Replaced(Why::Outdated)) {
        let ack = c.replica(n).ok().and_then(Replica::ack);
        ensure!(c.now < end && (is_lost || ack.is_none()), "it goes on with {ack:?}");
        c.wait(STEP)?;
    }
    c.expect((0, 3000), "its old number goes", |c| Ok(c.state()?.servers().get(id).is_none()))
}
