//! `force-leave`: removes a member, and in a cluster from `init` also its host.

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
    // The gossip layer compares names case-sensitively, so take the exact spelling from the view,
    // whose lookup ignores case.
    let view = handle.view();
    let is_external = view.by_name(name.as_str()).is_some_and(|m| m.external.is_some());
    let mut id = view.member_by_name(name.as_str()).map(|m| m.record.id);
    let name = view.member_by_name(name.as_str()).map_or(name.clone(), |m| m.record.name.clone());
    drop(view);
    let prunes = removal != Removal::Leave;
    let revokes = prunes && handle.store().is_enrolled();
    if is_external && !(revokes && has_record(handle, caller, &name).await) {
        return Err(RemovalError::External);
    }
    let mut hosts = match id {
        Some(id) if revokes => former_names(handle, caller, &name, id).await,
        _ => Vec::new(),
    };
    if hosts.is_empty() {
        hosts.push(name.clone());
    }
    if id.is_none() && revokes {
        id = reaped_voter(handle, caller, &name).await;
    }
    let mut is_revoked = false;
    match removal {
        Removal::Leave => {}
        Removal::Prune => await_successor(handle, caller, &name).await,
        Removal::Evict => {
            check_eviction(handle, id)?;
            is_revoked = revoke_hosts(handle, caller, &hosts, removal).await?;
        }
    }
    let removed = match is_revoked {
        true => prune_evicted(handle, &name).await,
        false => remove_member(handle, &name, prunes).await,
    };
    let is_unknown = matches!(removed, Err(RequestError::Command(CommandError::UnknownMember(_))));
    // An eviction does not revoke a second time: while it waited for its host to leave, a new host
    // may have enrolled under that name.
    if removal == Removal::Prune && revokes && (is_unknown || removed == Ok(true)) {
        is_revoked = revoke_hosts(handle, caller, &hosts, removal).await?;
    }
    match removed {
        Ok(true) => {}
        Err(_) if is_unknown && is_revoked => {}
        Err(e) => return Err(RemovalError::Node(e)),
        Ok(false) if is_revoked => {
            return refuse(&format!(
                "{name} is no enrolled host any more, but its agent does not leave; stop it or \
                 take it off the network, and repeat this command"
            ));
        }
        Ok(false) if removal == Removal::Evict => {
            return refuse(
                "no enrolled host has this name, so no token is revoked; see 'quorate hosts', or \
                 stop its agent and repeat this command",
            );
        }
        Ok(false) => return Err(RemovalError::Alive(name)),
    }
    if prunes && let Some(id) = id {
        remove_voter(handle, caller, id).await;
    }
    if removal == Removal::Evict {
        // The leader waits at the same time, but only if it has recorded an eviction. It has none
        // for a member that is not enrolled, or with version 0.6.
        await_aliases(handle, caller).await.map_err(RemovalError::Store)?;
    }
    Ok(())
}

/// Refuses an eviction that this agent could not see through, or that would cost the quorum.
fn check_eviction(handle: &AgentHandle, id: Option<NodeId>) -> Result<(), RemovalError> {
    let live = id.filter(|id| is_alive(&handle.view(), *id));
    if !handle.store().is_enrolled() {
        return refuse("only a cluster from 'quorate init' can evict a host; use -prune");
    } else if live == Some(handle.info.id) {
        return refuse("a host cannot evict itself; run this command on another server");
    } else if live.is_some_and(|id| handle.view().quorum_needs(id)) {
        return refuse("the quorum needs this server; first evict the dead ones, or add another");
    }
    Ok(())
}

/// Revokes the tokens of hosts. Returns whether one of them is or was enrolled.
async fn revoke_hosts(
    handle: &AgentHandle,
    caller: &Caller,
    names: &[Name],
    removal: Removal,
) -> Result<bool, RemovalError> {
    let ids = Vec::from_iter(gossip_key_ids(handle).iter().map(u32::to_string));
    let mut has_revoked = false;
    for name in names {
        let keys = (removal == Removal::Evict).then(|| ids.join(","));
        match handle.store().run(caller, RemoveHost { node: name.to_string(), keys }).await {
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
    let request = handle.store().run(caller, ResolveAlias { node: name.to_string(), member });
    let Ok(Ok(Ok(names))) = timeout(VOTER_TIMEOUT, request).await else { return Vec::new() };
    let view = handle.view();
    let free = names.iter().filter(|former| view.member_by_name(former).is_none());
    free.filter_map(|former| Name::new(former.as_str()).ok()).collect()
}

async fn has_record(handle: &AgentHandle, caller: &Caller, name: &Name) -> bool {
    let hosts = handle.store().run(caller, ListHosts { node: Some(name.to_string()) }).await;
    matches!(hosts, Ok(Ok(found)) if !found.is_empty())
}

/// The node ID of a server that gossip has reaped, from the leader's list of enrolled hosts.
async fn reaped_voter(handle: &AgentHandle, caller: &Caller, name: &Name) -> Option<NodeId> {
    let list = handle.store().run(caller, ListHosts { node: None });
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
