//! What gossip says about a host that wants to enroll. The leader decides with this evidence,
//! because its state machine knows no members.

use std::{net::IpAddr, time::Duration};

use arc_swap::ArcSwap;
use quorate_catalog::view::{Status, View};
use quorate_core::NodeId;
use store::manage::{HostRequest, ops::EnrollHost};
use tokio::time::{Instant, sleep};

use crate::rpc::enroll::{FormerName, Installation};

/// Longest time that an applicant waits for a server which has just started to hear from its peers.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The request for the leader, and how to read its answer.
pub(super) struct Evidence {
    pub(super) request: EnrollHost,
    /// Whether the obstacle in the request lies in the cluster, so that it would not help to move
    /// the host's files away.
    pub(super) is_conflict: bool,
}

/// Compares a request with one view of the cluster. `installation` comes from `join` on a host that
/// is set up, with the address of its connection. `agent` is the node ID of a running agent. `from`
/// is the source of the request, unless that is this server itself.
pub(super) fn collect(
    view: &View,
    host: &HostRequest,
    installation: Option<(&Installation, IpAddr)>,
    agent: Option<NodeId>,
    from: Option<IpAddr>,
    former_name: Option<&FormerName>,
) -> Evidence {
    let node = &host.node;
    let is_new_name = !host.is_returning || former_name.is_some();
    let mut conflict = if is_new_name { external_node(view, node) } else { None };
    let mut unfit = None;
    if let Some((files, from)) = installation {
        unfit = obstacle(view, node, files, from);
        if unfit.is_none() && (host.invitation.is_none() || !files.peers.is_empty()) {
            unfit = other_name(view, node, files);
        }
        if unfit.is_none() && conflict.is_none() {
            conflict = last_copy(view, node, files);
        }
    }
    let holder = view.member_by_name(node);
    let live_holder = holder.filter(|m| m.status == Status::Alive).map(|m| m.record.id);
    let rival = live_holder.filter(|id| agent.is_some_and(|asker| asker != *id));
    // The leader may send this agent away, but only if the quorum can do without it.
    let member = agent.filter(|id| !view.quorum_needs(*id));
    let address = holder.map(|m| m.record.addr.ip());
    let elsewhere = address.filter(|ip| from.is_some_and(|from| from.to_canonical() != *ip));
    Evidence {
        is_conflict: conflict.is_some(),
        request: EnrollHost {
            host: (host.clone(), holder.map(|m| m.status == Status::Alive)),
            former: installation.map(|(files, _)| files.proof.clone()),
            obstacle: conflict.or(unfit),
            member: member.map(|id| id.to_string()),
            rival: rival.map(|id| id.to_string()),
            renamed: former_name.filter(|name| !name.is_copy).map(|name| name.node.clone()),
            elsewhere: elsewhere.map(|ip| ip.to_string()),
        },
    }
}

/// Why a host that is set up would not work in this cluster.
pub(super) fn obstacle(
    view: &View,
    node: &str,
    host: &Installation,
    from: IpAddr,
) -> Option<String> {
    let own = view.bootstrap().quorum.as_ref().map(|quorum| quorum.cluster);
    if host.cluster.zip(own).is_some_and(|(theirs, own)| theirs != own) {
        return Some(
            "this server has the data of another Raft cluster, as before 'init -restore'".into(),
        );
    }
    let is_member = |id: &NodeId| view.member(*id).is_some();
    if !host.peers.is_empty() && !host.peers.iter().chain(&host.node_id).any(is_member) {
        return Some(
            "the agent of this host knows no member of the invitation's cluster (in a federation, \
             invite the host on a server of its own datacenter)"
                .into(),
        );
    }
    let is_own = |ip: IpAddr| ip == from.to_canonical() || host.addresses.contains(&ip);
    let alike = host.node_id.and_then(|id| view.member(id)).into_iter();
    let mut alike = alike.chain(view.member_by_name(node));
    let other = &alike.find(|m| m.status == Status::Alive && !is_own(m.record.addr.ip()))?.record;
    Some(format!(
        "the live member {} at {} has the name or node ID of this host, so one is a copy (if this \
         host has just had that address, stop its agent, and repeat this command in a minute)",
        other.name,
        other.addr.ip()
    ))
}

/// Waits briefly until this server knows the other members. `adopt` and `join` restart a server,
/// and a script runs the next server's `join` at once.
pub(super) async fn until_synced(view: &ArcSwap<View>) {
    let end = Instant::now() + SYNC_TIMEOUT;
    while !view.load().is_synced && Instant::now() < end {
        sleep(SYNC_POLL_INTERVAL).await;
    }
}

/// Why a host does not get the CA of an adoption: it must be one of the present servers.
pub(super) fn obstacle_to_adoption(
    view: &View,
    host: &HostRequest,
    installation: Option<(&Installation, IpAddr)>,
) -> Option<String> {
    let is_server =
        |files: &Installation| view.servers().any(|m| Some(m.record.id) == files.node_id);
    let Some((files, from)) = installation.filter(|(files, _)| is_server(files)) else {
        return Some(
            "the invitation is only for the present servers of the cluster; other hosts join \
             after them, with one from 'quorate invite'"
                .into(),
        );
    };
    obstacle(view, &host.node, files, from).or_else(|| other_name(view, &host.node, files))
}

/// Why a host is not confirmed whose agent runs under another name than its files have.
fn other_name(view: &View, node: &str, host: &Installation) -> Option<String> {
    let name = &view.member(host.node_id?).filter(|m| m.status == Status::Alive)?.record.name;
    (!name.as_str().eq_ignore_ascii_case(node)).then(|| {
        format!("the agent of {node} runs as {name}: restart it as {node}, or add -node={name}")
    })
}

/// Why a host cannot take a name: its member would hide an external node with its services.
fn external_node(view: &View, node: &str) -> Option<String> {
    view.by_name(node)?.external.as_ref()?;
    Some(format!(
        "the node name {node} belongs to an external node; choose another one with -node, or \
         remove that with PUT /v1/catalog/deregister, and repeat"
    ))
}

/// Why a server must not restart: its files are gone, and its agent may have the last copy of the
/// data.
fn last_copy(view: &View, node: &str, host: &Installation) -> Option<String> {
    let is_alive = |id: &NodeId| view.member(*id).is_some_and(|m| m.status == Status::Alive);
    let own = view.member_by_name(node)?.record.id;
    let voters = view.voters();
    let others = voters.iter().filter(|id| **id != own && is_alive(id)).count();
    let is_needed = is_alive(&own) && voters.contains(&own) && 2 * others <= voters.len();
    (is_needed && host.node_id.is_none() && host.cluster.is_none()).then(|| {
        format!(
            "the data directory of {node} is gone, but its agent still runs, and the quorum needs \
             it: run 'quorate snapshot save FILE' now; then start or add servers until the others \
             are a majority and repeat this command, or see docs/recovery.md"
        )
    })
}
