//! Lists the enrolled hosts, for `quorate hosts` and `doctor`.

use quorate_core::NodeId;
use serde::{Deserialize, Serialize};

use super::{
    encoding::{EnrolledHost, record_key},
    granting,
    guards::blocker,
    registry::records,
};
use crate::{
    access::{Access, Kind, Whole},
    manage::request::PlanContext,
};

/// The record of a host, and how its tokens and its policy differ from what it needs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostSummary {
    /// The accessor of the host token.
    #[serde(rename = "ID")]
    pub id: String,
    /// The node name, in lower case.
    pub node: String,
    /// The node ID with which a server votes.
    #[serde(rename = "NodeID")]
    pub node_id: Option<String>,
    /// The Raft cluster whose data a server has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Whether the host is a server.
    pub server: bool,
    /// Whether the host expires once the gossip pool has reaped it.
    pub ephemeral: bool,
    /// The ID of the host's invitation, if the caller may list invitations.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invitation: Option<String>,
    /// The services that the host may register, as in `web`, `db-*` and `!db-main`.
    pub services: Vec<String>,
    /// The further services that the host may announce, because it has shown tokens for them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants: Vec<String>,
    /// Those of the `grants` that end when the cluster denies by default.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grants_by_default: Vec<String>,
    /// Which of `token`, `policy` and `management token` do not exist.
    pub lacks: Vec<String>,
    /// Whether a further policy of its token denies the host its node or all services.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub denied: bool,
}

impl HostSummary {
    /// The parsed node ID.
    pub fn voter(&self) -> Option<NodeId> {
        self.node_id.as_ref()?.parse().ok()
    }
}

/// Whether the caller may see a name. With `acl:read`, it finds all names in the policies anyway.
fn may_see(cx: &PlanContext<'_>, kind: Kind, name: &str) -> bool {
    cx.who.may_whole(Whole::Acl, Access::Read) || cx.who.may(kind, name, Access::Read)
}

/// The grants of a host that allow more than its policy, as far as the caller may see them.
fn further_grants(cx: &PlanContext<'_>, host: &EnrolledHost) -> Vec<String> {
    let Some(binding) = &host.binding else { return Vec::new() };
    // A large policy allows more than the credential has room for.
    let is_in_policy = |name: &str| {
        binding.services.allows(name) || granting::allows(cx.acls, &host.accessor, name)
    };
    let further = binding.shown_grants().filter(|name| !is_in_policy(name));
    further.filter(|name| may_see(cx, Kind::Service, name)).cloned().collect()
}

/// Whether only the default policy lets the tokens behind a grant write its service.
fn is_by_default(cx: &PlanContext<'_>, host: &EnrolledHost, service: &str) -> bool {
    let Some(binding) = &host.binding else { return false };
    let mut grantors =
        [&binding.grants, &binding.earlier].into_iter().filter_map(|all| all.get(service));
    grantors
        .all(|id| cx.acls.has_token(id) && cx.acls.service_rule(id, service) != Some(Access::Write))
}

/// All hosts that the caller may see, or only the one with the name `node`.
pub(crate) fn list(cx: &PlanContext<'_>, node: Option<String>) -> Vec<HostSummary> {
    let all: Vec<_> = match node {
        Some(node) => Vec::from_iter(cx.state.own().get(&record_key(&node.to_ascii_lowercase()))),
        None => records(cx.state).collect(),
    };
    let sees_invitations = cx.who.may_whole(Whole::Acl, Access::Read);
    let summary = |host: EnrolledHost| {
        let mut services = host.services(cx.acls);
        services.retain(|name| {
            let name = name.trim_start_matches('!');
            !name.ends_with("-sidecar-proxy") && may_see(cx, Kind::Service, name)
        });
        let grants = further_grants(cx, &host);
        let by_default = grants.iter().filter(|name| is_by_default(cx, &host, name));
        HostSummary {
            grants_by_default: by_default.cloned().collect(),
            grants,
            lacks: host.lacks(cx),
            denied: blocker(cx, &host, None).is_some(),
            server: host.is_server(),
            ephemeral: host.is_ephemeral,
            invitation: if sees_invitations { host.invitation } else { None },
            id: host.accessor,
            node: host.node,
            node_id: host.node_id,
            cluster: host.cluster,
            services,
        }
    };
    let may_read = |host: &EnrolledHost| may_see(cx, Kind::Node, &host.node);
    all.into_iter().map(EnrolledHost::of).filter(may_read).map(summary).collect()
}
