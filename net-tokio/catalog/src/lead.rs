//! The Raft leader and the voters. Each server publishes its Raft status as a catalog record, so
//! every agent knows them without asking a server.

use quorate_core::{
    ClusterId, NodeId, QuorumVoter, TooLong,
    catalog::{Body, RecordKey, RecordKind},
};
use store::{
    replica::{Fault, Presence, Verdict},
    server::{Lead, Member, Members, Obstacle},
};

use crate::{
    topics::changed_at,
    view::{self, Status, View},
};

/// The kind of the catalog record in which a server publishes its Raft status, a [`Lead`].
pub const LEAD: RecordKind = RecordKind::LEAD;

/// The advice for a client that sees the leader of another Raft cluster.
const FOLLOW_SUCCESSORS: &str =
    "if new servers have replaced them, this agent follows those within a minute; otherwise, ";

/// The catalog record with which a server publishes its [`Lead`].
pub fn record(lead: &Lead) -> Result<(RecordKey, Option<Body>), TooLong> {
    record_with(lead, None)
}

/// Like [`record`], with a leader's verdict on the servers' health.
pub fn record_with(
    lead: &Lead,
    verdict: Option<&Verdict>,
) -> Result<(RecordKey, Option<Body>), TooLong> {
    Ok((RecordKey::new(LEAD, "")?, Some(Body::new(lead.encode_with(verdict))?)))
}

/// Collects what is needed to tell whether a leader can be elected: each server's gossip status,
/// the Raft status that it has published, and the initial voters from the bootstrap.
pub fn members(view: &View) -> Members {
    let bootstrap = view.bootstrap();
    let leads = view.leads();
    let voters = view.voters();
    // A voter or former leader may have been restarted as a client, so look those up, too.
    let others = leads.keys().chain(&voters).filter_map(|id| view.member(*id));
    let all = view.servers().chain(others);
    let member = |m: &view::Member| Member {
        presence: match m.status {
            Status::Alive | Status::Leaving => Presence::Alive,
            Status::Failed => Presence::Failed,
            Status::Left => Presence::Left,
        },
        is_leaving: m.status == Status::Leaving,
        is_server: m.record.role.is_server(),
        protocol: m.record.protocol.1,
    };
    let first = |q: &quorate_core::Quorum| (q.cluster, q.voters.iter().map(|v| v.id).collect());
    Members {
        local: view.local_id,
        first: bootstrap.quorum.as_ref().map(first),
        is_first: bootstrap.voter,
        missing: bootstrap.missing,
        all: all.map(|m| (m.record.id, member(m))).collect(),
        leads: leads.clone(),
    }
}

/// The ID of this agent's Raft cluster: on a server that of its own data, and on a client that of
/// the leader.
#[doc(hidden)]
pub fn cluster(view: &View) -> Option<ClusterId> {
    if view.local()?.record.role.is_server() {
        return view.bootstrap().quorum.as_ref().map(|quorum| quorum.cluster);
    }
    // `view.lead()` finds only a leader of the Raft cluster that this client knows. After all
    // servers were replaced, the client needs up to a minute to learn the new cluster's ID. So fall
    // back to any live server that says it is serving as leader.
    let any = || view.leads().iter().find(|(id, lead)| lead.is_serving && view.is_alive(**id));
    view.lead().map(|(_, lead)| lead).or_else(|| any().map(|(_, lead)| lead))?.cluster
}

/// Explains why no leader can be elected. `None` if nothing prevents an election.
pub fn obstacle(view: &View) -> Option<String> {
    members(view).obstacle().map(|obstacle| explain(view, &obstacle))
}

/// Says which servers cannot write to their disks. `None`: all can.
pub fn broken_disks(view: &View) -> Option<String> {
    let broken = view.leads().iter().filter(|(_, lead)| lead.disk_failed);
    let broken = broken.filter_map(|(id, _)| view.by_id(*id));
    let names: Vec<String> = broken.map(|m| m.record.name.to_string()).collect();
    if names.is_empty() {
        return None;
    }
    Some(format!("these cannot write to their disks: {}", names.join(", ")))
}

/// Since when the store has been unable to write, in seconds since 1970 (0 if unknown), and why.
/// Returns `None` if writes work, if an election will fix it, or if there has never been a quorum.
/// `health_index` gives the index of the latest change of a member's health.
pub fn outage(view: &View, health_index: impl Fn(&view::Member) -> u64) -> Option<(u64, String)> {
    let Some(obstacle) = members(view).obstacle() else {
        let voters = view.voters();
        let writes = |id: &&NodeId| {
            view.is_alive(**id) && view.server_fault(**id) != Some(Fault::DiskFailed)
        };
        let is_enough = 2 * voters.iter().filter(writes).count() > voters.len();
        if is_enough {
            return None;
        }
        return broken_disks(view).map(|why| (0, why));
    };
    let Obstacle::Majority { voters, empty, down, .. } = &obstacle else { return None };
    let lost = empty.iter().chain(down).filter_map(|id| view.by_id(*id));
    // Find when each lost server went down; an index encodes the time of its change. Take the
    // earlier of its status change and its health change, because other agents may have seen the
    // failure first. A server that announced a restart still counts as healthy, so use its status.
    let index = |m: &view::Member| match m.is_passing() {
        true => m.status_index,
        false => m.status_index.min(health_index(m)),
    };
    let mut times: Vec<u64> = lost.map(|m| changed_at(index(m)).as_secs()).collect();
    times.sort_unstable();
    // The outage began when the quorum was lost: with the failure after which at least half of the
    // voters were missing.
    let since = times.get((voters - 1) / 2).or(times.last());
    Some((since.copied().unwrap_or_default(), explain(view, &obstacle)))
}

/// Explains to an operator why no leader can be elected, and what to do.
pub fn explain(view: &View, obstacle: &Obstacle) -> String {
    let (cause, advice) = cause_and_advice(view, obstacle);
    format!("{cause}; {advice}")
}

pub(crate) fn cause_and_advice(view: &View, obstacle: &Obstacle) -> (String, String) {
    let (all, whole, empty, down) = match obstacle {
        Obstacle::NoServer => {
            return ("no server is alive".into(), "start one with -server".into());
        }
        Obstacle::Incomplete(missing) => {
            let cause = format!("{missing} more servers are needed to begin");
            return (cause, "see 'operator bootstrap status'".into());
        }
        Obstacle::Majority { voters, whole, empty, down } => (voters, whole, empty, down),
    };
    let names = |ids: &[NodeId]| {
        let known = ids.iter().filter_map(|id| view.by_id(*id));
        let mut names: Vec<String> = known.map(|m| m.record.name.to_string()).collect();
        names.sort();
        names
    };
    let lost = empty.len() + down.len();
    let whole = names(whole);
    let empty = names(empty);
    let down = names(down);
    if empty.is_empty() {
        // If no other member is alive, this host may be the one that is cut off.
        let is_other = |m: &view::Member| m.record.id != view.local_id && m.status == Status::Alive;
        let advice = match view.members().any(is_other) {
            true => "start them again",
            false => "check the network of this host first; if they are down, start them again",
        };
        let cause =
            format!("{lost} of {all} servers are down or unreachable ({})", down.join(", "));
        let own = view.bootstrap().quorum.as_ref().map(|quorum| quorum.cluster);
        let is_replaced = whole.is_empty() && cluster(view).is_some_and(|new| Some(new) != own);
        let first = if is_replaced { FOLLOW_SUCCESSORS } else { "" };
        return (cause, format!("{first}{advice}, or see 'operator raft recover'"));
    }
    let what = lost_data(&empty, &down);
    let advice = match (whole.first(), down.first()) {
        (Some(whole), _) => {
            format!("to continue with the data of {whole}, run 'operator raft recover' there")
        }
        (None, Some(down)) => format!("start {down} again, which may have it"),
        (None, None) => {
            let is_unknown = |v: &&QuorumVoter| view.by_id(v.id).is_none();
            let quorum = view.bootstrap().quorum.as_ref();
            let missing = quorum.and_then(|q| q.voters.iter().find(is_unknown));
            let which = missing.map_or("others".into(), |v| format!("server at {}", v.addr));
            format!("start the {which} again, which may have it")
        }
    };
    (format!("{lost} of {all} servers are missing: {what}"), advice)
}

/// Says which servers have lost their data, and which ones are down.
fn lost_data(empty: &[String], down: &[String]) -> String {
    let (has, their) = if empty.len() == 1 { ("has", "its") } else { ("have", "their") };
    let text = format!("{} {has} lost {their} data", empty.join(", "));
    match down {
        [] => text,
        [one] => format!("{text}, {one} is down"),
        more => format!("{text}, {} are down", more.join(", ")),
    }
}
