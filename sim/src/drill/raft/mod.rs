//! Drills (simulated tests with one fault at a time) for Raft servers. They check the times and
//! outcomes that docs/concepts/consistency.md promises.
//!
//! # Invariants
//!
//! - `raft-rest`: Without clients, servers send only heartbeats, and write to disk once a minute.
//! - `write-cost`: A write costs one round trip, and one write on each disk.
//! - `read-cost`: To confirm a read, the leader asks no more servers than a quorum needs.
//! - `wake-up`: Exactly those blocking queries return whose results have changed.
//! - `exactly-once`: A write is applied once, in whatever order its attempts arrive. To answer
//!   retries, servers remember 16 MiB of earlier responses.
//! - `request-retry`: A request waits up to 7 s for a leader. An unknown outcome is reported only
//!   for a write that may really have been applied.
//! - `restore`: A snapshot restore is atomic, gives all restored data a new index, and wakes
//!   blocking queries.
//! - `session-time`: A session ends after twice its TTL, 10 s after its node has failed, or as soon
//!   as its health check fails.
//! - `expiry-time`: No clock step or restart changes the TTL of a KV key. A new leader waits 5 s
//!   before it deletes keys that expired less than 30 s ago, so that clients can refresh them.
//! - `token-time`: An expired token is refused and deleted. After a forward clock step, the
//!   deletion waits for an hour, in case the clock is set back.
//! - `leader-permits`: The leader refuses each kind of request if the token lacks the permission
//!   for it.
//! - `acl-updates`: An update of an agent's ACL replica carries only what has changed.
//! - `admission`: An invitation admits only the stated number of hosts, only in the stated role
//!   (client or server), and only until it expires. If a host asks for a name that is taken, the
//!   leader decides as a reference model does.
//! - `host-record`: An enrolled host always keeps an ACL policy with the rules that it needs.
//!   Removing the host's record from Raft revokes its tokens, and no snapshot restore brings them
//!   back.
//! - `external-log`: Concurrent writes of external nodes give the same result as a reference model:
//!   a write is applied if and only if the records on which the agent has based it are still
//!   current.
//! - `session-anchor`: A session's anchor (the node ID and health check counter by which the leader
//!   detects later failures) never changes. A session that was created without an anchor gets the
//!   first one that the leader learns.
//! - `failover`: A leader that dies is replaced at once.
//! - `handover`: A leader that hands over is replaced at once.
//! - `full-disk`: A leader that cannot write is replaced at once. It stays if its disk is only
//!   slow.
//! - `slow-disk`: The leader names a slow or hanging disk, but not a busy server. A server with a
//!   hanging disk hands over, does not become the successor, and does not count for the quorum
//!   after a removal. With syncs of up to 6 s on all servers, they elect a leader, keep it, and
//!   commit writes.
//! - `deposed-leader`: At a leader that has lost its quorum, no client's request hangs, and no
//!   write is acknowledged.
//! - `quorum-loss`: Without a quorum, no client's request hangs, and no write is acknowledged.
//! - `catch-up`: A follower that was away rejoins without causing an election, and gets a snapshot
//!   only if it needs one. The follower does not report itself as ready while it lags.
//! - `overload`: At ten times the load that links or disks carry, heartbeats stay on time,
//!   successful writes use 90% of the capacity, other callers get through, and refused writes have
//!   no effect. A slow link carries entries and snapshots only once, and a frozen follower gets
//!   only a window of entries.
//! - `power-failure`: After a power failure, a server still has its ACLs and the list of voters.
//! - `lost-disk`: A server with an empty or outdated disk never votes under its old Raft ID.
//! - `autopilot`: Servers are promoted and removed as the settings say.
//! - `removal`: No server is removed at the cost of the quorum.
//! - `first-start`: A server with an empty disk does not bootstrap a new Raft log while another
//!   server may still have the cluster's data.
//! - `confirmation`: A restarted server takes part in Raft only after the other servers have
//!   confirmed that its disk is not an outdated copy. Packets that were meant for an earlier start
//!   of that server have no effect.
//! - `server-view`: From what gossip says about the servers, an agent finds the leader of its own
//!   cluster, or can say why there is none.
//! - `acl-rules`: Tokens with random policies decide as a model does. A refusal names the missing
//!   rules.
//! - `acl-copy`: An agent's ACL replica has the same ACL records and intentions as a reference
//!   model. Two tokens share cached answers only if they have the same rules.
//! - `acl-switch`: If the servers' ACL settings differ, the strictest setting decides whether ACLs
//!   are on. Each configured initial management token is created only once.
//! - `secondary-copy`: A secondary datacenter replicates the records that have changed in the
//!   primary, keeps its local records, and forwards writes of global records to the primary.
//! - `consul-import`: KV keys that are imported from Consul keep their indexes. During a live
//!   migration, an import is applied only if it names the latest change of the migration's record,
//!   so that an outdated import has no effect.
//! - `old-server`: A kind of write that a server of an older version does not support fails, and
//!   the error names that server.
//! - `fencing-token`: A lock's `LockIndex` keeps growing through a snapshot restore.

mod access;
mod admission;
mod attempts;
mod client;
mod clocks;
mod cluster;
mod confirmation;
mod data;
mod datacenters;
mod expiry;
mod external;
mod faults;
mod hosts;
mod imports;
mod leaders;
mod locks;
mod machine;
mod membership;
mod overload;
mod records;
mod replicas;
mod rules;
mod servers;
mod setup;
mod slow_disks;
mod switch;
mod transfers;

use store::{
    access::Switch,
    replica::{Autopilot, Role},
    server::{Control, Event, Quotas},
};

use super::{Checked, Drill, choose, perform};
use crate::{
    keyed::Draws,
    store::{Report, Violation},
};
use cluster::{Cluster, last_index, node};

const DRILLS_PER_RUN: usize = 22;
const KV_QUOTA_BYTES: usize = 200_000;

/// The tests that share one cluster, each with the name of the invariant that it checks. The first
/// `FOR_ONE_SERVER` also work with a single server.
const DRILLS: [Drill<Cluster>; 35] = [
    ("raft-rest", data::rest),
    ("write-cost", data::write),
    ("wake-up", data::block),
    ("exactly-once", data::repeat),
    ("restore", data::restore),
    ("session-time", expiry::session),
    ("session-time", expiry::session),
    ("expiry-time", expiry::key),
    ("expiry-time", expiry::key),
    ("token-time", access::expire),
    ("leader-permits", access::permit),
    ("acl-updates", access::replicate),
    ("admission", hosts::enroll),
    ("host-record", records::revoke),
    ("host-record", records::revoke),
    ("external-log", external::write),
    ("session-anchor", locks::anchor),
    ("fencing-token", locks::restore),
    ("request-retry", client::retry),
    ("full-disk", faults::fill_disk),
    ("power-failure", faults::lose_power),
    ("removal", servers::remove),
    ("read-cost", data::read_cheaply),
    ("failover", faults::kill_leader),
    ("deposed-leader", faults::depose_leader),
    ("catch-up", faults::fall_behind),
    ("catch-up", faults::lag),
    ("quorum-loss", faults::lose_quorum),
    ("lost-disk", faults::lose_disk),
    ("handover", servers::hand_over),
    ("autopilot", servers::replace),
    ("autopilot", servers::abandon_learner),
    ("removal", servers::keep_quorum),
    ("old-server", servers::downgrade),
    ("expiry-time", expiry::spare),
];
const FOR_ONE_SERVER: usize = 22;

const SEPARATE_PER_RUN: usize = 7;

/// The tests that set up their own servers, if they need any, and need not leave them healthy.
const SEPARATE: &[Drill<Draws>] = &[
    ("acl-rules", rules::decide),
    ("acl-rules", rules::grant),
    ("acl-rules", rules::suggest),
    ("acl-copy", replicas::follow),
    ("acl-copy", replicas::connect),
    ("acl-copy", replicas::cache),
    ("acl-switch", switch::enable),
    ("acl-switch", switch::await_upgrade),
    ("acl-switch", switch::initialize),
    ("leader-permits", switch::judge),
    ("leader-permits", switch::filter),
    ("secondary-copy", datacenters::copy_all),
    ("secondary-copy", datacenters::copy_used),
    ("secondary-copy", datacenters::copy_mesh),
    ("admission", admission::take_name),
    ("admission", admission::list),
    ("host-record", admission::report),
    ("host-record", admission::return_server),
    ("first-start", membership::start),
    ("server-view", membership::conclude),
    ("confirmation", confirmation::confirm),
    ("lost-disk", confirmation::restore_disk),
    ("handover", leaders::transfer),
    ("handover", leaders::pass_on),
    ("handover", leaders::lose_gossip),
    ("full-disk", leaders::keep_lead),
    ("slow-disk", slow_disks::hang_follower),
    ("slow-disk", slow_disks::avoid_follower),
    ("slow-disk", slow_disks::hang_leader),
    ("slow-disk", slow_disks::slow_down_all),
    ("autopilot", leaders::review),
    ("quorum-loss", leaders::recover),
    ("quorum-loss", leaders::explain),
    ("catch-up", transfers::install),
    ("catch-up", transfers::replace_tail),
    ("catch-up", transfers::keep_log),
    ("expiry-time", clocks::inherit),
    ("expiry-time", clocks::inherit),
    ("session-time", clocks::judge_anew),
    ("request-retry", attempts::retry),
    ("exactly-once", machine::remember),
    ("restore", machine::restore),
    ("fencing-token", imports::restore_foreign),
    ("consul-import", imports::import),
    ("consul-import", imports::migrate),
];

/// Like [`SEPARATE`], but these move megabytes, so only some runs have one of them.
const COSTLY: &[Drill<Draws>] = &[
    ("overload", overload::flood),
    ("overload", overload::burst),
    ("overload", overload::catch_up),
    ("overload", overload::hold_back),
    ("overload", overload::stall),
    ("overload", overload::depose),
    ("slow-disk", slow_disks::stay_busy),
];
/// This many consecutive seeds run each of [`COSTLY`] once.
const COSTLY_PERIOD: u64 = 20;

pub(super) fn run(seed: u64, mut draws: Draws) -> Result<Report, Violation> {
    let size = choose(&mut draws, &[1, 3, 3, 3, 5, 5]);
    let mut control = Control {
        datacenter: "dc1".into(),
        quotas: Quotas { kv_bytes: KV_QUOTA_BYTES as u64, ..Quotas::default() },
        ..Control::default()
    };
    if draws.percent(50) {
        let lists_need_rule = draws.percent(50);
        control.switch = Some(Switch { is_on: true, denies: true, lists_need_rule });
        control.management = Some(setup::OPERATOR.into());
        control.autopilot.max_trailing_logs = draws.between(100, 200);
        control.entries = vec![br#"{"Kind": "service-defaults", "Name": "web"}"#.into()];
    }
    let possible = if size == 1 { &DRILLS[..FOR_ONE_SERVER] } else { &DRILLS };
    let mut drills: Vec<Drill<Cluster>> = vec![("startup", has_initial_settings)];
    drills.push(("startup", shrink_journal));
    drills.extend((0..DRILLS_PER_RUN).map(|_| choose(&mut draws, possible)));
    let mut cluster = Cluster::new(draws, size, control);
    perform(&mut cluster, drills, settle)?;
    let separate = [(); SEPARATE_PER_RUN].map(|()| choose(&mut cluster.draws, SEPARATE));
    perform(&mut cluster.draws, separate, |_| Ok(()))?;
    let costly = COSTLY.get((seed % COSTLY_PERIOD) as usize).copied();
    perform(&mut cluster.draws, costly, |_| Ok(()))?;
    Ok(Report { answers: cluster.requests, events: cluster.packets, index: cluster.now })
}

fn has_initial_settings(c: &mut Cluster) -> Checked {
    ensure_eq!(Autopilot::of(c.state()?), c.control.autopilot, "autopilot");
    let has_entry = c.state()?.own().tree("acl/config/").any(|(key, _)| key.ends_with("web"));
    ensure_eq!(has_entry, !c.control.entries.is_empty(), "the initial config entry");
    Ok(())
}

/// Scales the journal down like the log and the parts of snapshots. All servers must then also
/// agree on which entries they drop.
fn shrink_journal(c: &mut Cluster) -> Checked {
    let settings = serde_json::json!({ "KVBytes": 16_384 });
    c.manage("PUT /v1/quorate/journal/settings", &settings).map(drop)
}

fn settle(c: &mut Cluster) -> Checked {
    for host in &mut c.hosts {
        host.is_cut = false;
        host.is_full = false;
        host.is_stuck = false;
    }
    c.gossip();
    c.within(10_000, is_healthy)?;
    let pause = c.draws.between(600, 1200);
    c.wait(pause)?;
    c.within(300, is_healthy)?;
    for n in c.running() {
        ensure!(c.replica(n)?.state() == c.state()?, "server {n} has another state");
    }
    let data = c.state()?.keys().tree("data/").map(|(key, entry)| (&**key, &entry.value));
    ensure!(data.eq(c.model.iter().map(|(key, value)| (&**key, value))), "the keys differ");
    Ok(())
}

/// Checks that all servers vote and have caught up, and that the status they publish says so.
fn is_healthy(c: &Cluster) -> Checked {
    let leader = c.leader()?;
    let running = c.running();
    let last = c.replica(leader)?.last();
    let voters = running.iter().map(|n| node(*n));
    for &n in &running {
        let replica = c.replica(n)?;
        let host = &c.hosts[n];
        let leads = n == leader;
        ensure!(replica.is_ready() && replica.behind() == 0, "server {n} is not ready");
        let role = if leads { Role::Leader } else { Role::Follower };
        ensure_eq!((replica.role(), replica.leader()), (Some(role), Some(node(leader))), "{n}");
        let progress = replica.progress().ok_or("no progress")?;
        ensure_eq!((progress.applied, replica.on_disk()), (last.index, last), "the log of {n}");
        ensure_eq!(host.disk.as_ref().map(last_index), Some(last.index), "the disk of {n}");
        let silence = if leads { 0 } else { 3 };
        ensure!(progress.silence.is_some_and(|ticks| ticks <= silence), "{n}: {progress:?}");
        let fitness = leads.then_some((true, (running.len() - 1) / 2));
        ensure_eq!(replica.fitness(), fitness, "the fitness at {n}");
        let heard = replica.silences().iter().filter(|ticks| **ticks <= 3).count();
        ensure_eq!(heard, if leads { running.len() - 1 } else { 0 }, "recent contacts of {n}");
        let mut lead = host.lead.clone().ok_or("no announcement")?;
        lead.voters.sort();
        let has_voters = lead.voters.iter().copied().eq(voters.clone()) && lead.term > 0;
        let flags = (lead.is_serving, lead.disk_failed, lead.is_controlled);
        ensure!(has_voters && flags == (leads, false, c.control.switch.is_some()), "{n}: {lead:?}");
        let report = host.reports.last();
        ensure!(
            matches!(report, Some(Event::Elected(id, _)) if *id == node(leader))
                || matches!(report, Some(Event::Replaced(_))),
            "server {n} has reported {report:?}"
        );
    }
    let members = c.members(leader);
    ensure_eq!((members.has_leader(), members.obstacle()), (true, None), "what agents conclude");
    Ok(())
}
