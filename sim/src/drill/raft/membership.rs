//! What servers and agents conclude from gossip.

use quorate_core::{ClusterId, NodeId, PROTOCOL_VERSIONS};
use store::{
    replica::{Presence, Settings},
    server::{Event, Lead, Member, Members, Obstacle, Output, Server, is_counted},
};

use super::{cluster::node, setup::DENY};
use crate::{
    drill::{Checked, choose},
    keyed::Draws,
};

const OWN: Option<ClusterId> = Some(ClusterId::from_random([9; 16]));
const FOREIGN: Option<ClusterId> = Some(ClusterId::from_random([8; 16]));
const MINUTE_TICKS: u64 = 1200;

const fn member(presence: Presence) -> Member {
    Member { presence, is_leaving: false, is_server: true, protocol: PROTOCOL_VERSIONS.1 }
}

const ALIVE: Member = member(Presence::Alive);
const FAILED: Member = member(Presence::Failed);
const CLIENT: Member = Member { is_server: false, ..ALIVE };

fn lead(term: u64, is_serving: bool, cluster: Option<ClusterId>) -> Lead {
    Lead { term, is_serving, cluster, ..Lead::default() }
}

fn nodes(count: usize) -> Vec<NodeId> {
    (0..count).map(node).collect()
}

fn add(members: &mut Members, n: usize, member: Option<Member>, lead: Option<Lead>) {
    members.all.extend(member.map(|member| (node(n), member)));
    members.leads.extend(lead.map(|lead| (node(n), lead)));
}

/// What a server with an empty disk does.
#[derive(Debug, PartialEq, Eq)]
enum Start {
    /// The server immediately bootstraps a Raft log as an initial voter.
    Votes,
    /// The server bootstraps a Raft log as an initial voter after waiting for a minute.
    VotesLater,
    Joins,
    /// The server gossips that it has no Raft data, and waits. The value is how often it logs that
    /// it is waiting for server 1, which may have the data.
    Waits(usize),
}

fn observe(members: Members, seed: u64) -> Checked<Start> {
    let mut server = Server::<u64>::new(None, members, Settings::new(seed));
    let mut reports = 0;
    let mut is_announced = false;
    for tick in 0..MINUTE_TICKS + 100 {
        server.tick_with(None);
        while let Some(output) = server.poll() {
            match output {
                Output::Write(write) => {
                    return match (write.identity.map(|identity| identity.id), tick) {
                        (Some(0), 0) => Ok(Start::Joins),
                        (Some(1), 0) => Ok(Start::Votes),
                        (Some(1), 1100..) if reports == 0 => Ok(Start::VotesLater),
                        other => Err(format!("its number and its tick are {other:?}")),
                    };
                }
                Output::Announce(lead) if lead.term == 0 => is_announced = true,
                Output::Report(Event::Awaits(id)) if id == node(1) => reports += 1,
                other => return Err(format!("a server without data has {other:?}")),
            }
        }
    }
    ensure!(is_announced, "agents are not told that it has no data");
    Ok(Start::Waits(reports))
}

/// Checks that a server with an empty disk bootstraps no new Raft log while another server may have
/// the cluster's data.
pub(super) fn start(draws: &mut Draws) -> Checked {
    let data = lead(5, false, OWN);
    let leading = lead(5, true, OWN);
    // Each case has the number of initial voters, server 1's member state and gossiped Raft status,
    // whether server 2 is the leader, and what server 0 must do with its empty disk.
    let cases = [
        (3, Some(ALIVE), Some(data.clone()), false, Start::Votes),
        (3, Some(FAILED), None, false, Start::Waits(2)),
        (3, Some(FAILED), None, true, Start::Votes),
        (3, None, None, false, Start::VotesLater),
        (1, None, None, false, Start::Votes),
        (1, Some(ALIVE), Some(data.clone()), false, Start::Waits(0)),
        (1, Some(ALIVE), Some(lead(5, false, None)), false, Start::Waits(0)),
        (1, Some(ALIVE), Some(leading.clone()), false, Start::Joins),
        (1, Some(ALIVE), Some(lead(5, true, FOREIGN)), false, Start::Votes),
        (1, Some(ALIVE), Some(lead(0, false, OWN)), false, Start::Votes),
        (1, Some(ALIVE), None, false, Start::VotesLater),
        (1, Some(FAILED), None, false, Start::Waits(2)),
        (1, Some(member(Presence::Left)), Some(data), false, Start::Votes),
        (1, Some(CLIENT), None, false, Start::Votes),
    ];
    for (size, other, said, is_led, due) in cases {
        let first = OWN.map(|id| (id, nodes(size)));
        let is_first = draws.percent(80);
        let mut members = Members { first, is_first, ..Members::new(node(0)) };
        add(&mut members, 0, Some(ALIVE), None);
        add(&mut members, 1, other, said);
        add(&mut members, 2, (size == 3).then_some(ALIVE), is_led.then(|| leading.clone()));
        let due = if is_first { due } else { Start::Joins };
        ensure_eq!(observe(members.clone(), draws.bits())?, due, "with {members:?}");
    }
    Ok(())
}

/// Checks that only the voters of an agent's own cluster determine whether the agent sees a leader,
/// or a lost quorum.
fn judge_voters(draws: &mut Draws) -> Checked {
    let size = choose(draws, &[3, 4, 5]);
    let voters = nodes(size);
    let leader = draws.below(size as u64 + 1) as usize;
    let mut members = Members { first: OWN.map(|id| (id, nodes(1))), ..Members::new(node(0)) };
    let mut whole = Vec::new();
    let mut empty = Vec::new();
    let mut down = Vec::new();
    for n in 0..size {
        // `None` stands for a server of version 0.2.0, which announces no cluster ID.
        let cluster = if n == 0 { OWN } else { choose(draws, &[OWN, None]) };
        let said = Lead { voters: voters.clone(), ..lead(5, n == leader, cluster) };
        let (list, member, said) = match if n == 0 { 0 } else { draws.below(5) } {
            0 => (&mut whole, ALIVE, said),
            1 => (&mut empty, ALIVE, lead(0, false, OWN)),
            2 => (&mut down, Member { is_leaving: true, ..ALIVE }, said),
            3 if n == leader => (&mut down, FAILED, said),
            3 => (&mut down, FAILED, Lead { voters: nodes(2), ..said }),
            _ => continue,
        };
        list.push(node(n));
        add(&mut members, n, Some(member), Some(said));
    }
    // Add servers without data. Each may be a missing voter that has lost its disk and its node ID,
    // so they count as empty voters, up to the number that are missing.
    let unknown = size - members.all.len();
    let spares = 12..12 + draws.below(3) as usize;
    empty.extend(spares.clone().take(unknown).map(node));
    spares.for_each(|n| add(&mut members, n, Some(ALIVE), Some(lead(0, false, OWN))));
    add(&mut members, 9, Some(ALIVE), Some(lead(4, false, OWN)));
    add(&mut members, 10, Some(ALIVE), Some(lead(99, true, FOREIGN)));
    add(&mut members, 11, Some(CLIENT), Some(lead(0, false, OWN)));
    ensure_eq!(members.has_leader(), whole.contains(&node(leader)), "a leader in {members:?}");
    let is_lost = 2 * (empty.len() + down.len()) >= size;
    let due = is_lost.then_some(Obstacle::Majority { voters: size, whole, empty, down });
    ensure_eq!(members.obstacle(), due, "the obstacle in {members:?}");
    Ok(())
}

/// Each server gossips its list of voters. Checks whose list decides whether a leaving server is
/// still a voter: that of the other live server with the highest term, or of a failed server if
/// none is alive.
fn judge_leaver() -> Checked {
    use Presence::{Alive, Failed, Left};
    for (others, is_due) in [
        (&[(Alive, 5, true)][..], true),
        (&[(Alive, 5, true), (Alive, 6, false)], false),
        (&[(Alive, 5, false), (Failed, 6, true)], false),
        (&[(Failed, 5, true), (Left, 6, false)], true),
        (&[(Left, 5, true)], false),
    ] {
        let mut members = Members::new(node(0));
        for (n, &(presence, term, counts)) in [(Alive, 9, !is_due)].iter().chain(others).enumerate()
        {
            let said = Lead { voters: nodes(usize::from(counts)), ..lead(term, false, OWN) };
            add(&mut members, n, Some(member(presence)), Some(said));
        }
        let counts = is_counted(&members.leads, OWN, node(0), |id| members.all[&id].presence);
        ensure_eq!(counts, is_due, "whether {others:?} count it");
    }
    Ok(())
}

/// Checks that agents find the leader of their cluster, or the reason why there is none.
pub(super) fn conclude(draws: &mut Draws) -> Checked {
    (0..30).try_for_each(|_| judge_voters(draws))?;
    for (member, missing, due) in [
        (CLIENT, 3, Some(Obstacle::NoServer)),
        (FAILED, 3, Some(Obstacle::NoServer)),
        (ALIVE, 2, Some(Obstacle::Incomplete(2))),
        (ALIVE, 0, None),
    ] {
        let mut members = Members { missing, ..Members::new(node(0)) };
        add(&mut members, 0, Some(member), None);
        ensure_eq!(members.obstacle(), due, "before the bootstrap, with {member:?}");
    }
    // A server that has no data or no cluster ID accepts the leader of any cluster.
    for (cluster, own) in [(OWN, lead(0, false, OWN)), (None, lead(5, false, None))] {
        let mut members =
            Members { first: cluster.map(|id| (id, nodes(1))), ..Members::new(node(0)) };
        add(&mut members, 0, Some(ALIVE), Some(own));
        add(&mut members, 1, Some(ALIVE), Some(lead(5, true, FOREIGN)));
        ensure!(members.has_leader(), "no leader in {members:?}");
    }
    let full = Lead { wanted: Some(DENY), shortest_ttl_ms: Some(7), ..lead(5, true, OWN) };
    for said in [full, lead(5, true, None)] {
        ensure_eq!(Lead::decode(&said.encode()), Some(said.clone()), "an announcement");
    }
    judge_leaver()
}
