//! Predicts the outages that a change would cause, so that the CLI and the web UI can warn first.
//!
//! The prediction uses only this agent's copies of the catalog and the ACLs, so it needs no leader.
//! It leaves out what the caller may not read. It is advice: no write depends on it.
//!
//! A module uses only those below it in this list:
//!
//! - `access` is about ACLs.
//! - `instances` is about services.
//! - `connections` is about intentions.

mod access;
mod connections;
mod instances;

use quorate_catalog::{
    doctor::listed,
    view::{Status, View},
};
use serde::{Deserialize, Serialize};
use store::{
    access::{Access, AclEdit, Kind, RecordEdit, Who, Whole},
    replica::Fault,
};

use crate::handle::AgentHandle;
pub use connections::IntentionEdit;

/// A change that somebody is about to make.
#[derive(Serialize, Deserialize)]
#[serde(tag = "Action", rename_all = "kebab-case", rename_all_fields = "PascalCase")]
pub enum Change {
    /// This agent leaves the cluster.
    Leave,
    /// A host is removed, although it may be alive.
    Evict {
        /// The host's node name.
        node: String,
    },
    /// This node, or one of its instances, goes into maintenance mode.
    Maintenance {
        /// The ID of the instance.
        instance: Option<String>,
    },
    /// Instances of this agent are deregistered.
    Deregister {
        /// The IDs of the instances.
        instances: Vec<String>,
    },
    /// Intentions are written or deleted.
    Intentions {
        /// A destination whose intentions are all deleted first, as by its config entry.
        replaces: Option<String>,
        /// The writes and deletions, in order.
        edits: Vec<IntentionEdit>,
    },
    /// A token, policy, role or auth method is updated or deleted.
    Acl(AclEdit),
    /// A token of this agent is replaced.
    AgentToken {
        /// Which token, such as `default`.
        kind: String,
        /// The secret of the new token.
        token: String,
    },
    /// A gossip key is removed.
    RemoveGossipKey,
}

/// One sentence for each outage that `change` would cause, as far as `who` may know.
pub async fn predict(handle: &AgentHandle, who: &Who, change: &Change) -> Vec<String> {
    let own = handle.info.id;
    match change {
        Change::Leave => {
            let view = handle.view();
            // Nobody else depends on an agent that is alone.
            if view.members().all(|m| m.record.id == own || m.status == Status::Left) {
                return Vec::new();
            }
            let services = instances::of_node(&view, who, own, None);
            quorum(handle, &view, who).into_iter().chain(services).collect()
        }
        Change::Evict { node } => {
            let view = handle.view();
            let Some(member) = view.member_by_name(node) else { return Vec::new() };
            Vec::from_iter(instances::of_node(&view, who, member.record.id, None))
        }
        Change::Maintenance { instance } => {
            Vec::from_iter(instances::of_node(&handle.view(), who, own, instance.as_deref()))
        }
        Change::Deregister { instances } => {
            Vec::from_iter(instances::of_deregistration(handle, who, instances))
        }
        Change::Intentions { replaces, edits } => handle.access().with_book(|acls| {
            Vec::from_iter(connections::cut_off(acls, who, replaces.as_deref(), edits))
        }),
        Change::Acl(edit) => access::of_edit(handle, who, edit),
        Change::AgentToken { kind, token } => {
            Vec::from_iter(access::of_agent_token(handle, who, kind, token).await)
        }
        Change::RemoveGossipKey => Vec::from_iter(locked_out(handle, who)),
    }
}

/// Like [`predict`], for the records that one transaction writes.
pub async fn predict_edits(handle: &AgentHandle, who: &Who, all: Vec<RecordEdit>) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut edits = Vec::new();
    for edit in all {
        match edit {
            RecordEdit::Acl(edit) => warnings.extend(access::of_edit(handle, who, &edit)),
            RecordEdit::Intention { source, destination, allows } => edits.push(IntentionEdit {
                source_name: source,
                destination_name: destination,
                action: allows.map(|allows| if allows { "allow" } else { "deny" }.into()),
            }),
        }
    }
    if !edits.is_empty() {
        // Deletions go first, because one intention may take the place of another.
        edits.sort_by_key(|edit| edit.action.is_some());
        warnings.extend(predict(handle, who, &Change::Intentions { replaces: None, edits }).await);
    }
    warnings
}

fn quorum(handle: &AgentHandle, view: &View, who: &Who) -> Option<String> {
    let may_know = who.may(Kind::Agent, handle.info.name.as_str(), Access::Read);
    let (own, others): (Vec<_>, Vec<_>) =
        view.voters().into_iter().partition(|id| *id == handle.info.id);
    let healthy = others.iter().filter(|id| view.server_fault(**id).is_none()).count();
    if !may_know || own.is_empty() || 2 * healthy > others.len() {
        return None;
    }
    let mut warning = String::from(if view.quorum_needs(handle.info.id) {
        "The cluster has no quorum without this server, so keys, sessions and ACLs cannot be \
         changed while it is away. Keep its data directory. To avoid the outage, first repair or \
         remove the failed servers, or add a server."
    } else {
        "Without this server, the quorum depends on servers that are not healthy, so changes of \
         keys, sessions and ACLs may be slow or fail. First repair those servers, or add a server."
    });
    // `members` shows which servers are down, but lists those with other faults as alive.
    for member in others.iter().filter_map(|id| view.by_id(*id)) {
        let name = member.record.name.as_str();
        if let Some(fault) = view.server_fault(member.record.id)
            && fault != Fault::Down
            && who.may(Kind::Node, name, Access::Read)
        {
            warning += &format!(" The server {name} {fault}.");
        }
    }
    Some(warning)
}

/// Members that are down may lack the remaining gossip keys. Enrolled hosts fetch those by
/// themselves.
fn locked_out(handle: &AgentHandle, who: &Who) -> Option<String> {
    if handle.own_host().is_enrolled() || !who.may_whole(Whole::Keyring, Access::Read) {
        return None;
    }
    let view = handle.view();
    let failed = view.members().filter(|m| m.status == Status::Failed);
    let names = failed.map(|m| m.record.name.as_str());
    let names = listed(names.filter(|name| who.may(Kind::Node, name, Access::Read)));
    if names.is_empty() {
        return None;
    }
    Some(format!("These failed members cannot return if they still use this gossip key: {names}."))
}
