//! `force-leave`: removes a member, and in a cluster from `init` also its host.
//!
//! The commands differ in when they revoke the tokens of the host. A plain `force-leave` never
//! does. `-prune` does so last, once gossip has no live member with the name, so that it cannot
//! lock out a running host. `-evict` does so first, because that is what makes a running host
//! leave. Only an eviction may therefore revoke a host whose member is alive.

use quorate_core::{CommandError, Name, NodeId};
use store::{
    access::Caller,
    manage::ops::{HostSummary, ListHosts, RemoveHost, ResolveAlias},
};
use tokio::time::timeout;

use super::members::{
    VOTER_TIMEOUT, await_aliases, await_successor, is_alive, prune_evicted, remove_member,
    remove_voter,
};
use crate::{
    handle::AgentHandle, keyring::gossip_key_ids, pool::node::RequestError, store_error::StoreError,
};

/// How much `force-leave` removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Marks a failed member as left.
    Leave,
    /// Forgets a member that is down, and revokes the tokens of its host.
    Prune,
    /// Revokes a host that may be alive, forgets its member, and requests a new gossip key.
    Evict,
}

/// Why `force-leave` has not removed a member.
#[derive(Debug)]
pub enum RemovalError {
    /// This agent's gossip node has refused the command.
    Node(RequestError),
    /// The leader has not answered.
    Store(StoreError),
    /// The name is that of an external node.
    External,
    /// The member with this name is alive, and nothing has changed.
    Alive(Name),
    /// The eviction cannot begin or end, and the text says what to do.
    Refused(String),
    /// The leader has not revoked the tokens of the host, for this reason.
    TokensKept(String),
}

fn refuse(why: &str) -> Result<(), RemovalError> {
    Err(RemovalError::Refused(why.into()))
}

/// What a command removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    /// Only the member, because the command keeps the host, or the cluster has no enrolled hosts.
    Member,
    /// The member, and the tokens of its host.
    MemberAndHost,
}

/// The member that a command removes.
struct Target {
    /// The name as gossip spells it, or as the operator has spelled it if there is no such member.
    name: Name,
    /// The ID of the member, or of the Raft voter that it has left behind.
    id: Option<NodeId>,
    /// The names under which the host may be enrolled. There is at least one.
    hosts: Vec<Name>,
    scope: Scope,
}

/// Removes the member with a name. The caller's permissions must have been checked.
///
/// # Errors
/// Fails if the member stays, or if its host keeps its tokens.
pub async fn force_leave(
    handle: &AgentHandle,
    caller: &Caller,
    name: Name,
    removal: Removal,
) -> Result<(), RemovalError> {
    let scope = match removal {
        Removal::Prune | Removal::Evict if handle.own_host().is_enrolled() => Scope::MemberAndHost,
        _ => Scope::Member,
    };
    let target = identify(handle, caller, name, scope).await?;
    match removal {
        Removal::Leave => mark_as_left(handle, &target).await,
        Removal::Prune => prune(handle, caller, &target).await,
        Removal::Evict => evict(handle, caller, &target).await,
    }
}

/// Finds out what a name stands for, and changes nothing. This must come first, because a pruned
/// member takes its node ID with it, and a revoked host its record.
async fn identify(
    handle: &AgentHandle,
    caller: &Caller,
    name: Name,
    scope: Scope,
) -> Result<Target, RemovalError> {
    // The gossip layer compares names case-sensitively, so take the exact spelling from the view,
    // whose lookup ignores case.
    let view = handle.view();
    let is_external = view.by_name(name.as_str()).is_some_and(|m| m.external.is_some());
    let id = view.member_by_name(name.as_str()).map(|m| m.record.id);
    let name = view.member_by_name(name.as_str()).map_or(name.clone(), |m| m.record.name.clone());
    drop(view);

    // An external node can have the name of an enrolled host that is no member any more. The
    // command then means that host, or its tokens could not be revoked.
    if is_external && (scope == Scope::Member || !has_record(handle, caller, &name).await) {
        return Err(RemovalError::External);
    }
    let mut target = Target { name: name.clone(), id, hosts: vec![name], scope };
    if scope == Scope::Member {
        return Ok(target);
    }
    match id {
        Some(id) => {
            let former = former_names(handle, caller, &target.name, id).await;
            if !former.is_empty() {
                target.hosts = former;
            }
        }
        None => target.id = reaped_voter(handle, caller, &target.name).await,
    }
    Ok(target)
}

/// What gossip has made of the command to remove a member.
enum Departure {
    /// The member has left, or is pruned.
    Done,
    /// The member is alive, and stays.
    Alive,
    /// Gossip knows no member with the name. The error is for the operator, unless there was a host
    /// to remove.
    Unknown(RequestError),
}

impl Departure {
    fn of(removed: Result<bool, RequestError>) -> Result<Self, RemovalError> {
        match removed {
            Ok(true) => Ok(Self::Done),
            Ok(false) => Ok(Self::Alive),
            Err(e @ RequestError::Command(CommandError::UnknownMember(_))) => Ok(Self::Unknown(e)),
            Err(e) => Err(RemovalError::Node(e)),
        }
    }
}

async fn mark_as_left(handle: &AgentHandle, target: &Target) -> Result<(), RemovalError> {
    match Departure::of(remove_member(handle, &target.name, false).await)? {
        Departure::Done => Ok(()),
        Departure::Alive => Err(RemovalError::Alive(target.name.clone())),
        Departure::Unknown(e) => Err(RemovalError::Node(e)),
    }
}

async fn prune(handle: &AgentHandle, caller: &Caller, target: &Target) -> Result<(), RemovalError> {
    await_successor(handle, caller, &target.name).await;
    let departure = Departure::of(remove_member(handle, &target.name, true).await)?;
    if matches!(departure, Departure::Alive) {
        return Err(RemovalError::Alive(target.name.clone()));
    }
    // A host stays enrolled after gossip has reaped its member, so revoke it even if the member is
    // unknown. The name is a mistake only if neither gossip nor the leader knows it.
    let was_enrolled = match target.scope {
        Scope::Member => false,
        Scope::MemberAndHost => revoke_hosts(handle, caller, target, Removal::Prune).await?,
    };
    if !was_enrolled && let Departure::Unknown(e) = departure {
        return Err(RemovalError::Node(e));
    }
    if let Some(id) = target.id {
        remove_voter(handle, caller, id).await;
    }
    Ok(())
}

async fn evict(handle: &AgentHandle, caller: &Caller, target: &Target) -> Result<(), RemovalError> {
    check_eviction(handle, target.id)?;
    // Revoke only here, and not again once the member is gone: while the eviction waits for its
    // host to leave, a new host may enroll under that name.
    let was_enrolled = revoke_hosts(handle, caller, target, Removal::Evict).await?;
    if was_enrolled {
        prune_revoked(handle, &target.name).await?;
    } else {
        prune_unenrolled(handle, &target.name).await?;
    }
    if let Some(id) = target.id {
        remove_voter(handle, caller, id).await;
    }
    // The leader waits at the same time, but only if it has recorded an eviction. It has none for a
    // member that is not enrolled, or with version 0.6.
    await_aliases(handle, caller).await.map_err(RemovalError::Store)
}

/// Prunes the member of a host that an eviction has revoked. A running agent learns of that and
/// leaves, so this waits for it.
async fn prune_revoked(handle: &AgentHandle, name: &Name) -> Result<(), RemovalError> {
    match Departure::of(prune_evicted(handle, name).await)? {
        Departure::Done | Departure::Unknown(_) => Ok(()),
        Departure::Alive => refuse(&format!(
            "{name} is no enrolled host any more, but its agent does not leave; stop it or take it \
             off the network, and repeat this command"
        )),
    }
}

/// Prunes a member for which an eviction has found no host to revoke. Nothing makes its agent
/// leave, so this does not wait.
async fn prune_unenrolled(handle: &AgentHandle, name: &Name) -> Result<(), RemovalError> {
    match Departure::of(remove_member(handle, name, true).await)? {
        Departure::Done => Ok(()),
        Departure::Unknown(e) => Err(RemovalError::Node(e)),
        Departure::Alive => refuse(
            "no enrolled host has this name, so no token is revoked; see 'quorate hosts', or stop \
             its agent and repeat this command",
        ),
    }
}

/// Refuses an eviction that this agent could not see through, or that would cost the quorum.
fn check_eviction(handle: &AgentHandle, id: Option<NodeId>) -> Result<(), RemovalError> {
    let live = id.filter(|id| is_alive(&handle.view(), *id));
    if !handle.own_host().is_enrolled() {
        return refuse("only a cluster from 'quorate init' can evict a host; use -prune");
    } else if live == Some(handle.info.id) {
        return refuse("a host cannot evict itself; run this command on another server");
    } else if live.is_some_and(|id| handle.view().quorum_needs(id)) {
        return refuse("the quorum needs this server; first evict the dead ones, or add another");
    }
    Ok(())
}

/// Revokes the tokens of the target's hosts. An eviction also names the gossip keys that they know,
/// which the leader then replaces. Returns whether one of the hosts is or was enrolled.
async fn revoke_hosts(
    handle: &AgentHandle,
    caller: &Caller,
    target: &Target,
    removal: Removal,
) -> Result<bool, RemovalError> {
    debug_assert!(removal != Removal::Leave, "a plain force-leave keeps the host's tokens");
    debug_assert!(!target.hosts.is_empty(), "without a name, an enrolled host would seem unknown");
    let ids = Vec::from_iter(gossip_key_ids(handle).iter().map(u32::to_string));
    let mut has_revoked = false;
    for name in &target.hosts {
        let keys = (removal == Removal::Evict).then(|| ids.join(","));
        match handle.leader().run(caller, RemoveHost { node: name.to_string(), keys }).await {
            Ok(Ok(was_enrolled)) => has_revoked |= was_enrolled,
            Ok(Err(e)) => return Err(RemovalError::TokensKept(e.to_string())),
            Err(e) => return Err(RemovalError::TokensKept(e.to_string())),
        }
    }
    Ok(has_revoked)
}

/// The names under which a member is enrolled that was renamed without `join`. If another member
/// has such a name, this one is only a copy, and the token stays with the original.
///
/// Any host can claim to be this member. All claims count, so that a false one costs the liar its
/// own token, and does not save the member's.
async fn former_names(
    handle: &AgentHandle,
    caller: &Caller,
    name: &Name,
    member: NodeId,
) -> Vec<Name> {
    let request = handle.leader().run(caller, ResolveAlias { node: name.to_string(), member });
    let Ok(Ok(Ok(names))) = timeout(VOTER_TIMEOUT, request).await else { return Vec::new() };
    let view = handle.view();
    let free = names.iter().filter(|former| view.member_by_name(former).is_none());
    free.filter_map(|former| Name::new(former.as_str()).ok()).collect()
}

async fn has_record(handle: &AgentHandle, caller: &Caller, name: &Name) -> bool {
    let hosts = handle.leader().run(caller, ListHosts { node: Some(name.to_string()) }).await;
    matches!(hosts, Ok(Ok(found)) if !found.is_empty())
}

/// The node ID of a server that gossip has reaped, from the leader's list of enrolled hosts.
async fn reaped_voter(handle: &AgentHandle, caller: &Caller, name: &Name) -> Option<NodeId> {
    let list = handle.leader().run(caller, ListHosts { node: None });
    let hosts = timeout(VOTER_TIMEOUT, list).await.ok()?.ok()?.ok()?;
    let view = handle.view();
    let missing = view.voters().into_iter().filter(|id| view.member(*id).is_none());
    let gone = hosts.iter().filter(|host| host.server && view.member_by_name(&host.node).is_none());
    voter_of(name.as_str(), &Vec::from_iter(gone), missing.collect())
}

/// Finds the Raft ID of the server `name`. `gone` has the enrolled servers that gossip no longer
/// knows, and `missing` the Raft voters that it no longer knows. A server may have died before it
/// reported its ID. If exactly one server and one voter remain unmatched, they belong together.
fn voter_of(name: &str, gone: &[&HostSummary], mut missing: Vec<NodeId>) -> Option<NodeId> {
    let host = gone.iter().find(|host| host.node.eq_ignore_ascii_case(name))?;
    if let Some(reported) = host.voter() {
        return Some(reported);
    }
    missing.retain(|id| gone.iter().all(|other| other.voter() != Some(*id)));
    let unreported = gone.iter().filter(|other| other.voter().is_none()).count();
    match missing[..] {
        [only] if unreported == 1 => Some(only),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_has_not_reported_its_node_id_gets_the_only_voter_that_is_left() {
        let [x, y] = [1, 2].map(|n| NodeId::from_bytes([n; 16]));
        let server = |node: &str, id: Option<NodeId>| HostSummary {
            node: node.into(),
            node_id: id.map(|id| id.to_string()),
            ..HostSummary::default()
        };
        let a = server("a", Some(x));
        let b = server("b", None);
        let c = server("c", None);
        assert_eq!(voter_of("A", &[&a, &b], vec![x, y]), Some(x));
        assert_eq!(voter_of("b", &[&a, &b], vec![x, y]), Some(y));
        assert_eq!(voter_of("b", &[&b], vec![x, y]), None);
        assert_eq!(voter_of("b", &[&b, &c], vec![y]), None);
        assert_eq!(voter_of("c", &[&b], vec![y]), None);
    }
}
