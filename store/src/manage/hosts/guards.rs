//! Refuses changes of tokens and policies that would stop the DNS and the proxy of a host.

use super::{
    encoding::{EnrolledHost, conflict},
    policy::suffice,
};
use crate::{
    access::{
        Access, Kind, Rules,
        records::{Policy, Role, Token},
    },
    manage::request::{Managed, PlanContext},
};

fn applies(cx: &PlanContext<'_>, policy: &Policy) -> bool {
    policy.datacenters.is_empty() || policy.datacenters.iter().any(|dc| dc == cx.acls.datacenter())
}

/// Refuses to delete the policy of a host (`new` is `None`), or to drop a rule that the host needs.
/// An update replaces all rules, so an operator easily forgets one. An explicit `deny` is accepted,
/// because it is no oversight.
pub(crate) fn check_policy(
    cx: &PlanContext<'_>,
    id: &str,
    new: Option<&Policy>,
) -> Result<(), Managed> {
    let owner = EnrolledHost::owner_of(cx, id).filter(|host| host.accessor == id);
    let Some(EnrolledHost { node, .. }) = owner else { return Ok(()) };
    let rules = new
        .filter(|p| applies(cx, p))
        .and_then(|p| Rules::parse(&p.rules).ok())
        .unwrap_or_default();
    let may = |name: &str, access| rules.of(Kind::Node, name).is_some_and(|r| r.allows(access));
    let had = |kind, name| cx.acls.rules_of(id).is_some_and(|old| old.of(kind, name).is_some());
    let keeps = |kind, name| rules.of(kind, name).is_some() || !had(kind, name);
    let reads_services = keeps(Kind::Service, "") && rules.allows_some(Kind::Service, Access::Read);
    let needed = [
        (may(&node, Access::Write), "node", &*node, "write"),
        (keeps(Kind::Agent, &node), "agent", &node, "write"),
        (keeps(Kind::Node, ""), "node_prefix", "", "read"),
        (reads_services, "service_prefix", "", "read"),
    ];
    let missing = needed.iter().filter(|(has, ..)| !has);
    let missing = Vec::from_iter(
        missing.map(|(_, kind, name, access)| format!("{kind} {name:?} {{ policy = {access:?} }}")),
    );
    if missing.is_empty() {
        return Ok(());
    }
    Err(Managed::wrong(format!(
        "DNS, the proxy and root on the host {node} need its policy, with {}; change only which \
         services it may write, hide others with \"deny\", or remove the host with 'quorate \
         force-leave -evict {node}'",
        missing.join(", ")
    )))
}

/// The name of a further policy whose `deny` rules stop the host's DNS and proxy. It is looked for
/// in the `new` host token, or else in the stored one.
pub(super) fn blocker(
    cx: &PlanContext<'_>,
    host: &EnrolledHost,
    new: Option<&Token>,
) -> Option<String> {
    let token = new.cloned().or_else(|| cx.record("token", &host.accessor))?;
    let roles = token.roles.iter().filter_map(|id| cx.record::<Role>("role", id));
    let ids = token.grants.policies.into_iter().chain(roles.flat_map(|role| role.grants.policies));
    let others =
        ids.filter(|id| *id != host.accessor).filter_map(|id| cx.record::<Policy>("policy", &id));
    let mut rules =
        cx.acls.rules_of(&host.accessor).filter(|own| suffice(&host.node, own))?.clone();
    let mut found = None;
    for policy in others.filter(|policy| applies(cx, policy)) {
        if let Some(more) = cx.acls.rules_of(&policy.id) {
            rules.add(more);
        }
        found = if suffice(&host.node, &rules) { None } else { found.or(Some(policy.name)) };
    }
    found
}

/// Fails if a further policy of the `new` host token, or else of the stored one, blocks the host.
pub(crate) fn check_token(
    cx: &PlanContext<'_>,
    host: &EnrolledHost,
    new: Option<&Token>,
) -> Result<(), Managed> {
    let Some(policy) = blocker(cx, host, new) else { return Ok(()) };
    let body = format!(
        "the policy {policy} denies the host {} its node or all services, which stops its DNS and \
         its proxy; change that policy, or leave it out of the token {}",
        host.node, host.accessor
    );
    Err(conflict(body))
}
