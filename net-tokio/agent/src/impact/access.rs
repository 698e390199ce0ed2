//! Finds who would lose access through a change of the ACLs, or of this agent's tokens.

use quorate_catalog::{doctor::listed, view::View};
use quorate_host::clock::now_ms;
use store::access::{Access, AclEdit, AclState, Caller, EditedKind, Kind, Who, Whole};

use super::instances::is_application;
use crate::handle::AgentHandle;

/// The warnings for an update or deletion. The last token with `acl:write` needs no rule of its
/// own, because only that token can make the change.
pub(super) fn of_edit(handle: &AgentHandle, who: &Who, edit: &AclEdit) -> Vec<String> {
    if !who.is_controlled() || !who.may_whole(Whole::Acl, Access::Write) {
        return Vec::new();
    }
    let access = handle.access();
    let after =
        |who: &Who| access.with_book(|acls| acls.owner_after(who.accessor(), edit, now_ms()));
    let mut warnings = Vec::from_iter(access.with_book(|acls| of_deletion(acls, edit)));
    if after(who).is_some_and(|own| !own.may_whole(Whole::Acl, Access::Write)) {
        warnings.push("Your own token loses acl:write, so it cannot undo this change.".into());
    }
    if let Some(old) = access.somebody(&access.dns_caller())
        && let Some(new) = after(&old)
    {
        warnings.extend(hidden_from_dns(&handle.view(), who, old, new));
    }
    warnings
}

fn of_deletion(acls: &AclState, edit: &AclEdit) -> Option<String> {
    if edit.record.is_some() {
        return None;
    }
    let effect = match edit.kind {
        EditedKind::Token => {
            let text = "An enrolled host needs this token for DNS, its services and its proxy. \
                        Whoever has the token can still gossip as that host after the deletion. \
                        To replace the token, run 'quorate join -rotate' there. To remove the \
                        host, run 'quorate force-leave -evict NODE'.";
            return acls.owner(&edit.id, now_ms())?.is_host().then(|| text.into());
        }
        EditedKind::Policy => "lose the rules of this policy",
        EditedKind::Role => "lose the permissions of this role",
        EditedKind::AuthMethod => "are deleted with this auth method",
    };
    let tokens = listed(acls.dependents(edit));
    if tokens.is_empty() {
        return None;
    }
    Some(format!("These tokens {effect}: {tokens}."))
}

/// The warning for replacing this agent's token `kind` by the token with this secret.
pub(super) async fn of_agent_token(
    handle: &AgentHandle,
    who: &Who,
    kind: &str,
    secret: &str,
) -> Option<String> {
    if !who.may(Kind::Agent, handle.info.name.as_str(), Access::Write) {
        return None;
    }
    let access = handle.access();
    let given = if secret.is_empty() { Caller::Anybody } else { Caller::new(secret) };
    let caller = match kind {
        "dns" => access.caller(&given),
        "default" | "acl_token" if !access.has_dns_token() => given,
        _ => return None,
    };
    let old = access.somebody(&access.dns_caller())?;
    let new = match access.somebody(&caller) {
        Some(new) => new,
        // The token may be newer than this agent's copy of the ACLs. An unknown one may do nothing.
        None => access.who(&caller).await.unwrap_or_default(),
    };
    hidden_from_dns(&handle.view(), who, old, new)
}

/// The warning about the services that DNS finds with the permissions `old`, but not with `new`.
fn hidden_from_dns(view: &View, who: &Who, old: Who, new: Who) -> Option<String> {
    let old = old.unobserved();
    let new = new.unobserved();
    let lost = view.services.listings().filter(|service| {
        let finds = |who: &Who| {
            let mut nodes = service.nodes().filter_map(|id| view.by_id(id));
            who.may(Kind::Service, service.name(), Access::Read)
                && nodes.any(|m| who.may(Kind::Node, m.record.name.as_str(), Access::Read))
        };
        is_application(service.name()) && !finds(&new) && finds(&old) && finds(who)
    });
    let lost = listed(lost.map(|service| service.name()));
    if lost.is_empty() {
        return None;
    }
    Some(format!("The ACL token for DNS on this agent can no longer read these services: {lost}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_a_host_token_warns_that_its_gossip_goes_on() {
        let mut acls = AclState::new("dc1");
        acls.set("acl/policy/host", br#"{"id": "host"}"#);
        for id in ["host", "other"] {
            let token = serde_json::json!({
                "accessor": id, "secret": id, "policies": ["host"], "is_local": true
            });
            acls.set(&format!("acl/token/{id}"), token.to_string().as_bytes());
        }
        let deletion = |id: &str| AclEdit { kind: EditedKind::Token, id: id.into(), record: None };
        assert!(of_deletion(&acls, &deletion("host")).unwrap().contains("can still gossip"));
        assert_eq!(of_deletion(&acls, &deletion("other")), None);
    }
}
