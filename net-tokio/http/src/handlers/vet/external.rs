//! Checks the caller's token for each record in a client's write of the catalog.

use std::collections::{BTreeMap, BTreeSet};

use quorate_agent::{external::confirm_copies, handle::AgentHandle, servers::access::AccessError};
use quorate_catalog::{
    record::{CheckRecord, NodeRecord, ServiceRecord},
    view::{
        Status, View,
        shared::{About, NewTags, anticipate, key_on, removal_key, tags_key, temporary_key},
    },
};
use quorate_core::catalog::{Body, RecordKey, RecordKind};
use store::{
    access::{Caller, Denied, Sender, Who},
    server::Response,
    state::external::Change,
    versions::SENDERS,
};

use super::damaged;
use crate::{
    handlers::{definition::Registration, register::keeps_node},
    ownership::{Ownership, registered_by_name},
};

pub(super) async fn check(
    handle: &AgentHandle,
    sender: &Sender,
    caller: &Caller,
    change: &mut Change,
) -> Result<(), Response> {
    if !has_canonical_keys(change) {
        return Err(damaged());
    }
    // Only the leader knows which tombstones are still needed.
    change.forget.clear();
    if handle.access().with_book(|acls| acls.confines(sender)) {
        confirm_copies(handle, change).await.map_err(|_| Response::Busy)?;
    } else if caller.secret().is_empty() && is_upgrading(&handle.view()) {
        return Ok(());
    }
    if change.writes.is_empty() || check_token(handle, caller, change).await.is_ok() {
        return Ok(());
    }
    // The client's replica of the ACLs may be a moment ahead of this agent's.
    handle.access().catch_up().await;
    check_token(handle, caller, change).await
}

/// Whether each key is spelled as agents write it. The log keeps two spellings apart, but a view
/// takes them for one record. A second spelling could thus hide a record from the checks below.
fn has_canonical_keys(change: &Change) -> bool {
    let read = change.seen.iter().map(|copy| &copy.key);
    let written = change.writes.iter().map(|(key, _)| key);
    read.chain(written).all(is_canonical)
}

fn is_canonical(key: &RecordKey) -> bool {
    let Some(about) = About::new(key) else { return false };
    let canonical = match &about {
        About::Node | About::Coordinate(_) => {
            RecordKey::new(key.kind, &key.id().to_ascii_lowercase())
        }
        About::On((_, target)) => key_on(key.id().split('\0').next().unwrap_or_default(), target),
        About::Removal(target) => removal_key(target),
        About::Temporary(target) => temporary_key(target),
        About::Tags(target) => tags_key(target),
    };
    canonical.is_ok_and(|canonical| canonical == *key)
}

/// Whether a member has version 0.6 or older. A snapshot restore may then write its external nodes
/// last and without a token, because it has just replaced all tokens. Allowing that gives a member
/// nothing that it could not write by gossip.
fn is_upgrading(view: &View) -> bool {
    view.members().any(|m| m.status != Status::Left && m.record.protocol.1 < SENDERS)
}

async fn check_token(
    handle: &AgentHandle,
    caller: &Caller,
    change: &Change,
) -> Result<(), Response> {
    // `Caller::Anybody` would get the default token of this server.
    let caller = Caller::Token(caller.secret().to_owned());
    match handle.access().who(&caller).await {
        Ok(who) => check_writes(View::clone(&handle.view()), &who.unobserved(), change),
        Err(AccessError::NoCopy(_)) => Err(Response::NotLeader),
        Err(e) => Err(Response::Denied(e.to_string())),
    }
}

/// Checks each write against the catalog as the earlier writes leave it.
///
/// The leader's `view` can be behind the log, so the client's copies are laid over it. A client
/// gains nothing by false copies, because the log takes the change only if they are current.
fn check_writes(mut view: View, who: &Who, change: &Change) -> Result<(), Response> {
    let added = change.writes.iter().filter(|(_, body)| body.is_some());
    let nodes = added.filter_map(|(key, _)| node_of(&view, key, &About::new(key)?));
    let mut counts = BTreeMap::<&str, usize>::new();
    nodes.for_each(|node| *counts.entry(node).or_default() += 1);
    for (node, added) in counts {
        let own = Ownership { who, view: &view, node, registry: None };
        own.check_share(added).map_err(Response::Denied)?;
    }
    let kinds = [RecordKind::NODE, RecordKind::SERVICE, RecordKind::CHECK];
    let copies = change.seen.iter().filter(|copy| kinds.contains(&copy.key.kind));
    anticipate(
        &mut view,
        &Vec::from_iter(copies.map(|copy| (copy.key.clone(), copy.body.clone()))),
    );
    let seen = BTreeSet::from_iter(change.seen.iter().map(|copy| &copy.key));
    // Adjacent removals are checked together, while the service of a removed check still exists.
    for step in change.writes.chunk_by(|a, b| a.1.is_none() && b.1.is_none()) {
        for (key, body) in step {
            let checked = check_write(&view, who, key, body.as_ref(), seen.contains(key));
            checked.ok_or_else(damaged)?.map_err(|denied| Response::Denied(denied.to_string()))?;
        }
        anticipate(&mut view, step);
    }
    Ok(())
}

/// The name of the node that a record is about.
fn node_of<'a>(view: &'a View, key: &'a RecordKey, about: &About) -> Option<&'a str> {
    Some(match about {
        About::Node | About::Coordinate(_) => key.id(),
        About::On(_) => key.id().split_once('\0')?.0,
        About::Removal((agent, _)) | About::Temporary((agent, _)) | About::Tags((agent, _)) => {
            view.member(*agent)?.record.name.as_str()
        }
    })
}

/// Checks one write. `None` if no agent would write such a record. `is_conditional`: the log takes
/// the write only if its record is still as `view` has it.
fn check_write(
    view: &View,
    who: &Who,
    key: &RecordKey,
    body: Option<&Body>,
    is_conditional: bool,
) -> Option<Result<(), Denied>> {
    let about = About::new(key)?;
    let node = node_of(view, key, &about)?;
    let own = Ownership { who, view, node, registry: None };
    if let Err(denied) = own.check_host() {
        return Some(Err(denied));
    }
    let is_external = matches!(about, About::Node | About::On(_));
    if is_external
        && body.is_some()
        && let Err(denied) = own.check_external()
    {
        return Some(Err(denied));
    }
    // The rules below depend on what the write replaces. Where that is unknown, or where a record
    // would lie in wait for its node, only the node's owner may write.
    let external = registered_by_name(view, node).filter(|m| m.external.is_some());
    if is_external
        && (!is_conditional || body.is_some() && external.is_none())
        && let Err(denied) = own.change_node()
    {
        return Some(Err(denied));
    }
    Some(match (&about, body) {
        (About::Node, Some(body)) => {
            let record = NodeRecord::decode(body)?;
            if record.name.to_ascii_lowercase() != node {
                return None;
            }
            let new = Registration { node: record, ..Registration::default() };
            if external.is_some_and(|m| keeps_node(m, &new)) { Ok(()) } else { own.change_node() }
        }
        (About::On((_, key)) | About::Temporary((_, key)), Some(body)) => match key.kind {
            RecordKind::SERVICE if key.id().is_empty() => return None,
            RecordKind::SERVICE => own.register_record(key.id(), &ServiceRecord::decode(body)?),
            RecordKind::CHECK => {
                let service = CheckRecord::decode(body)?.service_id;
                own.change_instance_or_node(&service)
                    .and_then(|()| own.take_check_id(key.id(), &service))
            }
            _ => return None,
        },
        (About::On((_, key)) | About::Temporary((_, key)), None)
        | (About::Removal((_, key)), Some(_)) => {
            let service = match key.kind {
                RecordKind::SERVICE => key.id().to_owned(),
                RecordKind::CHECK => own.owner_of_check(key.id()).unwrap_or_default(),
                _ => return None,
            };
            own.change_node().or_else(|_| own.change_instance_or_node(&service))
        }
        (About::Tags((_, key)), Some(body)) => {
            NewTags::decode(body)?;
            own.change_instance_or_node(key.id())
        }
        (About::Node | About::Removal(_) | About::Tags(_), None) | (About::Coordinate(_), _) => {
            own.change_node()
        }
    })
}

#[cfg(test)]
mod tests {
    use quorate_core::catalog::SharedRecord;

    use super::*;

    #[test]
    fn an_instance_needs_an_id() {
        let view = quorate_catalog::testing::view(1);
        let body = ServiceRecord { name: "web".into(), ..ServiceRecord::default() }.encode().ok();
        for (id, is_valid) in [("ext\0web", true), ("ext\0", false)] {
            let key = RecordKey::new(RecordKind::SERVICE, id).unwrap();
            let checked = check_write(&view, &Who::unrestricted(), &key, body.as_ref(), true);
            assert_eq!(checked.is_some(), is_valid);
        }
    }

    #[test]
    fn only_a_node_owner_writes_blindly_or_on_an_absent_node() {
        let mut view = quorate_catalog::testing::view(1);
        let needs_node = |view: &View, (key, body): &(RecordKey, Option<Body>), is_conditional| {
            let checked = check_write(view, &Who::default(), key, body.as_ref(), is_conditional);
            checked.unwrap().is_err_and(|denied| denied.to_string().contains("node:write"))
        };
        let node =
            NodeRecord { name: "ext".into(), address: "10.0.0.9".into(), ..NodeRecord::default() };
        let node = (RecordKey::new(RecordKind::NODE, "ext").unwrap(), node.encode().ok());
        let web = ServiceRecord { name: "web".into(), ..ServiceRecord::default() };
        let web = (RecordKey::new(RecordKind::SERVICE, "ext\0web").unwrap(), web.encode().ok());
        assert!(needs_node(&view, &web, true));
        anticipate(&mut view, std::slice::from_ref(&node));
        for write in [&node, &web] {
            assert!(needs_node(&view, write, false) && !needs_node(&view, write, true));
        }
        let external = view.by_name("ext").unwrap().record.id;
        let request = removal_key(&(external, RecordKey::service("web").unwrap())).unwrap();
        assert!(check_write(&view, &Who::unrestricted(), &request, web.1.as_ref(), true).is_none());
    }

    #[test]
    fn a_change_may_spell_each_key_in_only_one_way() {
        const AGENT: &str = "aaaaaaaa-1111-4111-8111-111111111111";
        for (kind, right, wrong) in [
            (RecordKind::NODE, "ext", "Ext"),
            (RecordKind::COORDINATE, "ext", "Ext"),
            (RecordKind::SERVICE, "ext/DB", "EXT/DB"),
            (RecordKind::CHECK, "ext/DB", "ext"),
            (RecordKind::TEMPORARY, "@/1/db", "@/01/db"),
            (RecordKind::REMOVAL, "@/1/db", "@/+1/db"),
            (RecordKind::TAGS, "@/db", "AAAAAAAA-1111-4111-8111-111111111111/db"),
        ] {
            for id in [right, wrong] {
                let key = RecordKey::new(kind, &id.replace('@', AGENT).replace('/', "\0")).unwrap();
                let copy = SharedRecord { key: key.clone(), number: 0, body: None };
                let reads = Change { seen: vec![copy], ..Change::default() };
                let writes = Change { writes: vec![(key, None)], ..Change::default() };
                assert_eq!(has_canonical_keys(&reads), id == right, "{id}");
                assert_eq!(has_canonical_keys(&writes), id == right, "{id}");
            }
        }
    }
}
