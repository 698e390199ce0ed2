//! Drills: scripted tests that put a healthy cluster through one situation of the manual at a time.
//! No other workload runs, so a drill can check outcome, timing, cost and log lines closely.
//!
//! The exact bounds are in the code of each drill.
//!
//! # Invariants
//!
//! Drills also check `history`, `leaf-kept`, `deleted-token`, `fencing-token` and `intention`,
//! which are described where ordinary scenarios check them.
//!
//! - `idle`: An idle cluster logs nothing, writes nothing to Raft, and hardly touches its disks.
//! - `check-pace`: Health checks obey their intervals and thresholds.
//! - `check-expiry`: Health checks obey their TTLs, also across a restart.
//!   `deregister_critical_service_after` removes a service after a minute at the earliest.
//! - `containers`: Registered services match the containers of a simulated Docker engine, even if
//!   events are lost, or the engine or the agent was down. While the engine is down, the agent
//!   judges the containers by their ports.
//! - `corrupt-file`: If a file in the data directory is corrupt, the agent names the file, and
//!   either replaces it or refuses to start.
//! - `saved-services`: Registrations survive a restart and a downgrade, and a small change does not
//!   rewrite a large file.
//! - `saved-catalog`: The catalog survives a restart.
//! - `saved-identity`: The loss or corruption of one state file never makes an agent reuse a
//!   generation (the counter of its starts). The node ID, the cluster ID and the gossip keys
//!   survive crashes and a full disk.
//! - `write-retry`: An agent with a full disk retries its file writes at a low rate until they
//!   succeed.
//! - `grace`: The services of a stopped agent stay in lookups for a grace period of 10 s. An agent
//!   that is cut off from all others keeps returning their instances of a service, unless it has an
//!   instance of that service itself.
//! - `join-pace`: `start_join` is tried once, and `retry_join` once in each interval.
//! - `new-cluster`: An agent logs what its join has found: only itself, nobody, another cluster or
//!   datacenter, a rendezvous agent, or new servers. A restarted agent waits only for agents that
//!   had services and are not known to have failed. A client agent keeps the data for `acl suggest`
//!   until its server is back.
//! - `server-change`: While a server of an older version is in the cluster, external nodes spread
//!   by gossip, and an upgraded server takes over the leadership. The WAN pool accepts a server
//!   that boots with a new address within 6 s. If one of four servers is lost, it is removed from
//!   both the LAN and the WAN gossip pool.
//! - `snapshot-schedule`: Snapshots keep their interval through restarts, and a failure is retried
//!   within a minute.
//! - `snapshot-files`: A scheduled snapshot can be restored, and a restore makes the next snapshot
//!   due early. A server deletes only its own old snapshots, and never those from before a loss of
//!   the cluster's data.
//! - `large-store`: A server's Raft file stays small when keys are overwritten again and again. A
//!   large snapshot can be streamed through any agent.
//! - `snapshot-failover`: During a leader failover, `snapshot save` waits for the new leader, while
//!   `snapshot save -stale` does not wait. A client agent that cannot reach the leader goes through
//!   another server, and later returns to the direct connection.
//! - `external-copy`: Every agent's copy of the external nodes matches the Raft log, also after the
//!   copies were lost, and after a restore. Of concurrent `cas` writes, one succeeds. A health
//!   check of the type `session` passes only while its session exists.
//! - `oldest-instance`: All agents show the same `CreateIndex` for an instance. A new instance is
//!   the youngest, even if clocks are 30 s wrong, or if it was registered before its agent joined.
//!   A changed registration and a power failure keep the number, and a deregistration ends it.
//! - `error-names-cause`: A failed write names the missing servers, or the blocked port.
//! - `leader-restart`: A leadership transfer makes the chosen server the leader, and a leader hands
//!   the leadership over before it stops. A server that starts with an outdated disk keeps a backup
//!   of the outdated data.
//! - `rate-limit`: A caller above `write_rate` gets the burst and the rate. Its other writes get
//!   status 429 at once, and have no effect. A modest caller and session renewals still get
//!   through, and `permissive` refuses nothing.
//! - `standby`: Clients that pace their connections as in a cluster of 10,000 hosts refuse a token
//!   0.5 s after a new leader has deleted it. They return to a direct connection within 41 s.
//! - `renewal-time`: A session renewal without an answer is repeated on a new connection after 2 s.
//! - `registration-acl`: To register a service, a token needs permissions for everything that the
//!   registration refers to, and no further permissions.
//! - `agent-tokens`: An agent's own tokens apply at once when they are set over HTTP, and are
//!   saved. The agent recovery token works without a server.
//! - `agent-certificate`: An agent replaces its TLS certificate only if the certificate is due for
//!   renewal, lacks a required name, or is damaged.
//! - `limited-host`: An enrolled host announces only the services that one of its tokens may write,
//!   also after a restart without servers.
//! - `missed-ca`: An enrolled host that was off during two rotations of the agent CA gets the
//!   current CA. The servers forget a long-absent host only if it came from an unlimited
//!   invitation.
//! - `proxy-follows`: A proxy applies changes of intentions, of its token and of its registration,
//!   and reports the connections that it has carried and refused. The proxy also resumes TLS
//!   sessions.
//! - `dishonest-client`: A program with all secrets of a limited host sends every variant of the
//!   RPC enums and every route of the leader. It gets no secret or certificate of others, and
//!   honest hosts see no change. Its generated requests to enroll get it only its own name, node
//!   ID, role and services. With the tokens of a service and of a node, it then sends generated
//!   catalog writes, and a reference model judges each change of the Raft log. A host that only
//!   hears gossip gets no new gossip key, and an evicted one cannot fetch it.
//! - `replayed-removal`: A client offers a removed external service 4,500 removals later, while the
//!   servers are down. No agent takes it, although its tombstone is gone. The leader has ended a
//!   temporary service on that client.
//! - `dishonest-gossip`: An agent with modified code and a limited host's credential announces
//!   other services, a leader, external nodes, events, leaves and keys. It also poses as a failed
//!   host, a server and a datacenter. Honest hosts see only its own service, and `doctor` names it.
//!   It keeps running during its eviction, and neither gets the new gossip key nor delays the
//!   rotation. A client gets whole reports for `doctor` only through a server. A client that has
//!   taken an invented cluster ID returns to its cluster.
//! - `contested-host`: Of two concurrent requests for a name or a node ID, exactly one succeeds. An
//!   autoscaling group reuses its own names, but not that of a member at another address in a group
//!   with other services. A client that keeps rewriting its record loses a forbidden service within
//!   5 s, its node ID to a server within 5 s, and its record within 1.5 s of its eviction.
//! - `false-failures`: A client keeps reporting all other hosts as failed, and then also makes them
//!   drop each other's datagrams. Nobody lists a server as failed, and no server a client. Writes
//!   succeed, the term stays, and the eviction leaves only the new gossip key. `doctor` reports a
//!   host that still has the old key, and that host drops it within 45 s.
//! - `lost-credential`: A service with its own token outlasts a power failure right after its
//!   registration, and a narrower policy of its host. It stays in DNS while its token is replaced.
//!   An agent without saved keys refuses a service without a grant while it reaches no server, and
//!   finds its cluster although its files name a wrong authority.
//! - `month-without-servers`: With all servers off, the clocks jump through 31 days. Clients
//!   restart, lose their saved catalog and change their address. Health changes spread within 15 s,
//!   and DNS keeps external nodes and services with their own tokens.
//! - `evicted-host`: Proxies end the connections of an evicted host, and refuse its certificates.
//! - `private-files`: Only the agent's Unix user can read the agent's files. An agent does not
//!   modify files that a newer version has written.
//! - `missed-key`: An enrolled host that has missed a gossip key rotation gets the new key.
//! - `wan-failover`: A prepared query fails over to the other datacenter.
//! - `wan-copy`: Global tokens work in both datacenters.
//! - `wan-change`: Requests to another datacenter survive lost WAN connections and links. A third
//!   datacenter can join, get a new CA, and be removed. If a request fails because a client agent
//!   has no TLS, the error says so.
//! - `full-service`: `sim agent --links` blocks one link or port. From 5 s after that, every agent
//!   answers requests for keys, sessions, certificates and snapshots within 1 s, and applies
//!   changes of tokens and intentions. No session ends.

/// Ends the drill unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($why:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($why)+));
        }
    };
}

/// Returns an error from the enclosing function unless two values are equal.
macro_rules! ensure_eq {
    ($got:expr, $due:expr, $($what:tt)+) => {{
        let got = &$got;
        let due = &$due;
        ensure!(got == due, "{}: {got:?} instead of {due:?}", format_args!($($what)+));
    }};
}

mod access;
mod backups;
mod changes;
mod credentials;
mod data_dir;
mod datacenters;
mod dishonest;
mod docker;
mod enrolled;
mod external;
mod files;
mod guests;
mod handshakes;
mod health;
mod joins;
mod journal;
mod links;
mod members;
mod mesh;
mod oldest;
mod rates;
mod secrets;
mod serverless;
mod servers;
mod standby;
mod state;
mod tools;

pub(super) use dishonest::{finish, pose_as_datacenter, start};

use super::{STARTUP, World};
use crate::{
    lock,
    scenario::{DRILL_COUNT, Kind, Step},
};

/// The result of a drill (a scripted test) or of a part of it. The error describes the wrong
/// behavior.
pub(super) type Checked<T = ()> = Result<T, String>;
/// The name of an invariant, and the drill that checks it at a host.
type Drill = (&'static str, fn(&mut World, usize) -> Checked);

/// All drills. The step `drill` selects one by its index, and `generate::drills` lists the features
/// that each index needs.
const DRILLS: [Drill; DRILL_COUNT] = [
    ("check-pace", health::probe),
    ("check-expiry", health::lapse),
    ("containers", docker::follow),
    ("corrupt-file", files::corrupt_copies),
    ("corrupt-file", files::corrupt_state),
    ("saved-services", files::save_services),
    ("saved-services", files::downgrade),
    ("write-retry", files::fill_disk),
    ("idle", members::idle),
    ("grace", members::stop_briefly),
    ("join-pace", members::join),
    ("history", members::miss_history),
    ("snapshot-schedule", servers::schedule),
    ("large-store", servers::grow),
    ("error-names-cause", servers::explain),
    ("leader-restart", servers::restart_leader),
    ("grace", members::cut_off),
    ("registration-acl", access::register),
    ("agent-tokens", access::set_tokens),
    ("wan-failover", datacenters::fail_over),
    ("wan-copy", datacenters::replicate),
    ("agent-certificate", files::renew),
    ("missed-key", members::miss_rotation),
    ("renewal-time", servers::renew_session),
    ("saved-catalog", files::save_catalog),
    ("leaf-kept", files::keep_leaf),
    ("intention", access::match_intentions),
    ("external-copy", external::follow),
    ("snapshot-failover", servers::save_without_leader),
    ("limited-host", enrolled::withhold),
    ("missed-ca", enrolled::miss_cas),
    ("proxy-follows", mesh::follow),
    ("private-files", secrets::guard),
    ("deleted-token", secrets::delete_token),
    ("saved-identity", state::keep_identity),
    ("snapshot-files", backups::keep),
    ("evicted-host", mesh::evict),
    ("new-cluster", joins::begin_clusters),
    ("server-change", changes::change_servers),
    ("wan-change", datacenters::change),
    ("dishonest-client", dishonest::overreach),
    ("month-without-servers", serverless::last_a_month),
    ("dishonest-gossip", dishonest::forge),
    ("replayed-removal", external::replay),
    ("lost-credential", credentials::lose),
    ("contested-host", dishonest::contend),
    ("false-failures", dishonest::accuse),
    ("oldest-instance", oldest::agree),
    ("rate-limit", rates::limit_writes),
    ("standby", standby::fail_over),
];

impl World {
    /// Runs the drill (scripted test) that a step selects, and waits until the cluster is healthy
    /// again.
    pub(super) fn drill(&mut self, Step { kind, host, number, .. }: Step) -> Option<()> {
        let (invariant, drill): Drill = match kind {
            Kind::Lead => ("full-service", links::prepare),
            Kind::Endure => ("full-service", links::serve),
            _ => DRILLS[number as usize],
        };
        lock(&self.checks).logs = Some(Vec::new());
        let result = drill(self, host % self.scenario.primary());
        let has_passed = result.is_ok();
        lock(&self.checks).check(invariant, has_passed, || result.err().unwrap_or_default());
        // End the run even if `tests/known-failures.txt` lists the failure, because the test has
        // stopped halfway and left the cluster in an unknown state.
        if !has_passed {
            return None;
        }
        self.heal();
        (0..self.machines.len()).for_each(|host| self.start(host));
        self.converge(STARTUP)
    }
}
