//! Logs one line for each membership change.
//!
//! Tools read the lines `member alive|suspected|failed|left|reaped: NAME`. Do not change them.

mod bootstrap;

use std::{net::SocketAddr, sync::Arc};

use quorate_catalog::doctor::report::{Notice, NoticeKind};
use quorate_core::{ClusterIdentity, Event, LocalState, Node, NodeId, Record};
use tracing::{Level, field};

/// Logs `member alive: NAME ADDR` or `member left: NAME` for this agent.
pub(super) fn own_state(state: LocalState, record: &Record, pool: Option<&str>) {
    let line = match state {
        LocalState::Running => alive_line(record, Words::of(pool)),
        LocalState::Left => left_line(record, Words::of(pool)),
        LocalState::Starting | LocalState::Leaving => return,
    };
    emit(level_in(pool, Level::INFO, record), &line, Some(record));
}

/// Logs the ID of the cluster, or of the WAN pool.
pub(super) fn cluster(identity: &ClusterIdentity, pool: Option<&str>) {
    match pool {
        None => tracing::info!(cluster_id = %identity, "cluster ID: {identity}"),
        Some(_) => tracing::debug!(pool_id = %identity, "ID of the WAN pool: {identity}"),
    }
}

/// Logs an event of the gossip node, such as a member's failure. That this agent itself is alive or
/// has left is logged by `own_state` instead.
pub(super) fn log(event: &Event, node: &Node, pool: Option<&str>) {
    let mut words = Words::of(pool);
    // Only an enrolled host has a verifier.
    if pool.is_none() && node.verifier().is_some() {
        words.other_key = OTHER_KEY_ENROLLED;
    }
    let Words { member, other_key } = words;
    let subject = subject(event);
    let is_gone =
        matches!(event, Event::Suspected { .. } | Event::Failed { .. } | Event::Reaped { .. });
    let successor = match subject {
        Some(gone) if is_gone => successor(node, gone),
        _ => None,
    };
    let line = match (event, successor.as_deref()) {
        (Event::Reaped { .. }, Some(Record { name, addr, id, .. })) => {
            Some((Level::INFO, format!("{member} replaced: {name} {addr} id={id}")))
        }
        (_, Some(_)) => None,
        (Event::Refuted { by, version }, _) => {
            let by = name_of(node, *by);
            let line = format!("suspicion of this agent refuted: by={by} version={version}");
            Some((Level::WARN, line))
        }
        (Event::Degraded { record, degraded: true }, _) if node.keys_differ(record.addr) => {
            let name = &record.name;
            let addr = record.addr;
            Some((Level::WARN, format!("{member} degraded: {name} {addr} ({other_key})")))
        }
        _ => describe(event, node.local().record.id, words),
    };
    if let Some((level, line)) = line {
        let subject = successor.as_deref().or(subject);
        let level = match event {
            // An outage between datacenters causes a suspicion every second in the WAN pool. Log
            // those at debug level, so that they do not bury important lines.
            Event::Suspected { .. } | Event::SuspicionRefuted { .. } if pool.is_some() => {
                Level::DEBUG
            }
            Event::Refused { .. } | Event::NameConflict { .. } => level,
            _ => subject.map_or(level, |record| level_in(pool, level, record)),
        };
        emit(level, &line, subject);
    }
    if let Event::Suspected { record, by, evidence } = event {
        let by = name_of(node, *by);
        tracing::debug!(
            node = %record.name, %by, ?evidence,
            "suspicion details: {} by={by} evidence={evidence:?}",
            record.name
        );
    }
}

/// The problem to report in `quorate doctor`, if the event shows that an agent cannot become a
/// member: its gossip key differs, or its name or ID is taken.
pub(super) fn notice(event: &Event, node: &Node) -> Option<Notice> {
    let (other, holder) = match event {
        Event::KeysDiffer { addr } => {
            return Some(Notice::new(NoticeKind::OtherKey, &addr.ip().to_string(), ""));
        }
        Event::Refused { record, holder, .. } => (record, *holder),
        Event::NameConflict { holder, other } if holder.id == other.id => (other, holder.id),
        _ => return None,
    };
    let kind = if other.id == holder { NoticeKind::IdTaken } else { NoticeKind::NameTaken };
    let own = node.record();
    let name = if own.id == holder { own.name.to_string() } else { name_of(node, holder) };
    Some(Notice::new(kind, &other.addr.to_string(), &name))
}

/// The member that an event is about.
fn subject(event: &Event) -> Option<&Record> {
    match event {
        Event::Alive { record }
        | Event::Left { record }
        | Event::Updated { record }
        | Event::Suspected { record, .. }
        | Event::SuspicionRefuted { record }
        | Event::Failed { record }
        | Event::Reaped { record }
        | Event::Refused { record, .. }
        | Event::Degraded { record, .. }
        | Event::NameConflict { holder: record, .. } => Some(record),
        _ => None,
    }
}

/// The live member, possibly this agent, that has taken over the name of `gone`. For example, a
/// container without a volume comes back with a new ID. Log lines identify members by name, so they
/// must not report that name as failed.
fn successor(node: &Node, gone: &Record) -> Option<Arc<Record>> {
    let others = node.members_named(&gone.name).filter(|m| m.state.is_live()).map(|m| m.record);
    let own = Some(node.local().record).filter(|r| r.name.eq_ignore_case(&gone.name));
    others.chain(own).find(|r| r.id != gone.id)
}

/// The name of a member, or its ID if it is not in the list.
fn name_of(node: &Node, id: NodeId) -> String {
    node.member(id).map_or_else(|| id.to_string(), |m| m.record.name.to_string())
}

/// Lowers WAN events about this datacenter's servers to debug, because the LAN pool logs them
/// already. `pool` is the local datacenter's name in the WAN pool, and `None` in the LAN pool.
fn level_in(pool: Option<&str>, level: Level, member: &Record) -> Level {
    let datacenter = member.name.as_str().rsplit_once('.').map(|(_, datacenter)| datacenter);
    if pool.is_some() && datacenter == pool { Level::DEBUG } else { level }
}

fn emit(level: Level, line: &str, member: Option<&Record>) {
    let node = member.map(|m| field::display(&m.name));
    let addr = member.map(|m| field::display(m.addr));
    let node_id = member.map(|m| field::display(m.id));
    match level {
        Level::ERROR => tracing::error!(node, addr, node_id, "{line}"),
        Level::WARN => tracing::warn!(node, addr, node_id, "{line}"),
        Level::INFO => tracing::info!(node, addr, node_id, "{line}"),
        _ => tracing::debug!(node, addr, node_id, "{line}"),
    }
}

fn alive_line(record: &Record, Words { member, .. }: Words) -> String {
    format!("{member} alive: {} {}", record.name, record.addr)
}

fn left_line(record: &Record, Words { member, .. }: Words) -> String {
    format!("{member} left: {}", record.name)
}

fn describe(event: &Event, local: NodeId, words: Words) -> Option<(Level, String)> {
    let Words { member, other_key } = words;
    let levels = [Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
    let [debug, info, warn, error] = levels.map(|level| move |line: String| Some((level, line)));
    match event {
        Event::Alive { record } | Event::Left { record } if record.id == local => None,
        Event::Alive { record } => info(alive_line(record, words)),
        Event::Left { record } => info(left_line(record, words)),
        Event::Updated { record } => {
            info(format!("{member} updated: {} {}", record.name, record.addr))
        }
        Event::Suspected { record, .. } => info(format!("{member} suspected: {}", record.name)),
        Event::SuspicionRefuted { record } => info(format!("suspicion refuted: {}", record.name)),
        Event::Failed { record } => info(format!("{member} failed: {}", record.name)),
        Event::Reaped { record } => info(format!("{member} reaped: {}", record.name)),
        Event::Refused { record, holder, addr } => warn(refused(record, *holder, *addr, local)),
        Event::NameConflict { other, holder } if holder.id == other.id => {
            let id = holder.id;
            let addr = holder.addr;
            let other = other.addr;
            error(format!("node ID used twice: {id} addr={addr} other={other} ({COPY})"))
        }
        Event::NameConflict { other, holder } => error(format!(
            "name used twice: {} addr={} id={} other={} other_id={} (start one of them with \
             another -node)",
            holder.name, holder.addr, holder.id, other.addr, other.id
        )),
        Event::Degraded { record, degraded: true } => warn(format!(
            "{member} degraded: {} {} (reachable only through other members or over TCP; check \
             that UDP is not blocked between the two hosts)",
            record.name, record.addr
        )),
        Event::Degraded { record, degraded: false } => {
            info(format!("{member} no longer degraded: {} {}", record.name, record.addr))
        }
        Event::KeysDiffer { addr } => warn(format!("encryption keys differ: {addr} ({other_key})")),
        Event::OtherCluster { addr } => {
            warn(format!("agent of another cluster ignored: {addr} ({REUSED})"))
        }
        Event::Paused { gap_ms } => warn(format!(
            "process paused: gap_ms={gap_ms} (stopped or short of CPU; timeouts extended)"
        )),
        Event::Lost { count } => warn(format!(
            "membership events dropped: count={count} (the member list is still correct)"
        )),
        Event::JoinFinished { addr, result, .. } => debug(match result {
            Ok(members) => format!("join finished: {addr} members={members}"),
            Err(e) => format!("join failed: {addr} error={e}"),
        }),
        Event::KeyringFinished { report, .. } => {
            let line = format!("keyring operation finished: {report}");
            if report.is_complete() { debug(line) } else { warn(line) }
        }
        Event::LeaveFinished { confirmed } => {
            debug(format!("leave finished: confirmed={confirmed}"))
        }
        // `log` handles refutations. User events are logged by `UserEvents`.
        Event::Refuted { .. } | Event::User { .. } => None,
        Event::Bootstrap { status } => bootstrap::line(status),
        Event::BootstrapConflict { server, conflict } => {
            error(bootstrap::conflict(server, *conflict))
        }
    }
}

/// The wording that differs between the log lines of the LAN pool and the WAN pool.
#[derive(Clone, Copy)]
struct Words {
    /// "member", or "server" in the WAN pool, so that tools that parse `member` lines see only one
    /// datacenter.
    member: &'static str,
    other_key: &'static str,
}

impl Words {
    const fn of(pool: Option<&str>) -> Self {
        match pool {
            None => Self { member: "member", other_key: OTHER_KEY },
            Some(_) => Self { member: "server", other_key: OTHER_POOL_KEY },
        }
    }
}

/// Advice for the log when two agents use different gossip keys.
const OTHER_KEY: &str = "that agent and this one encrypt with different keys; on the host without \
                         the cluster's current key, stop the agent, remove serf/local.keyring from \
                         its data directory, and start it with the current key in encrypt";

/// Replaces [`OTHER_KEY`] in a cluster from `init`. With a key that is set by hand, an evicted host
/// or a server from before `init -restore` would come back.
const OTHER_KEY_ENROLLED: &str = "that agent and this one encrypt with different keys; an enrolled \
                                  host gets the current key from a server within a minute; if \
                                  this lasts, run 'quorate doctor' on a server";

/// Advice for the log when two datacenters use different gossip keys.
const OTHER_POOL_KEY: &str = "that datacenter and this one encrypt with different keys; run \
                              'keyring -install' and 'keyring -use' with the current key on an \
                              agent of the one that lacks it, but only if it was set up by hand; a \
                              linked datacenter fetches the key unless it was removed, which \
                              'quorate doctor' there reports";

/// Advice for the log when an address turns out to belong to an agent of another cluster.
const REUSED: &str = "if an address was reused, remove its former member with 'quorate force-leave \
                      -prune' and correct retry_join; 'quorate join' would merge the two clusters. \
                      In a cluster from init, use -evict in place of -prune";

/// Advice for the log when a host may have been cloned together with its data directory.
const COPY: &str = "if one host is a copy of the other, start it with an empty data directory";

/// The log line for an agent that may not join, because a live member has its name or its ID.
fn refused(record: &Record, holder: NodeId, addr: SocketAddr, local: NodeId) -> String {
    let Record { id, name, .. } = record;
    let who = if *id == local {
        "this agent may not join".to_owned()
    } else {
        format!("join refused: {name} {}", record.addr)
    };
    if *id == holder {
        format!("{who}: node ID in use: {id} holder={addr} ({COPY})")
    } else {
        format!("{who}: name in use: {name} holder={addr} (start one of them with another -node)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::{Evidence, Name};

    #[test]
    fn changes_of_other_members_are_logged() {
        let id = NodeId::from_bytes([2; 16]);
        let record = Arc::new(Record::of_client(
            id,
            Name::new("n2").unwrap(),
            ([127, 0, 0, 2], 8301).into(),
        ));
        let r = || Arc::clone(&record);
        let describe = |event: &Event, local| describe(event, local, Words::of(None));
        let by = NodeId::from_bytes([1; 16]);
        for (event, line) in [
            (Event::Alive { record: r() }, "member alive: n2 127.0.0.2:8301"),
            (
                Event::Suspected { record: r(), by, evidence: Evidence::Unreachable },
                "member suspected: n2",
            ),
            (Event::SuspicionRefuted { record: r() }, "suspicion refuted: n2"),
            (Event::Failed { record: r() }, "member failed: n2"),
            (Event::Left { record: r() }, "member left: n2"),
            (Event::Reaped { record: r() }, "member reaped: n2"),
        ] {
            assert_eq!(describe(&event, by), Some((Level::INFO, line.to_owned())));
        }
        assert_eq!(describe(&Event::Alive { record: r() }, id), None);
        assert_eq!(describe(&Event::Left { record: r() }, id), None);
        let differs = Event::KeysDiffer { addr: ([127, 0, 0, 2], 8301).into() };
        let (_, line) = describe(&differs, by).unwrap();
        assert!(line.starts_with("encryption keys differ: 127.0.0.2:8301 ("), "{line}");
        let conflict = Event::NameConflict { other: r(), holder: r() };
        assert_eq!(describe(&conflict, by).map(|(level, _)| level), Some(Level::ERROR));
        let (level, line) = describe(&Event::Degraded { record: r(), degraded: true }, by).unwrap();
        assert_eq!(level, Level::WARN);
        assert!(line.starts_with("member degraded: n2 127.0.0.2:8301"), "{line}");
    }
}
