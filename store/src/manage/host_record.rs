//! The record of an enrolled host, which owns its tokens, its policy and its vote. The ID of a host
//! is the accessor of its token, so one that enrolls again is another host.

use quorate_core::NodeId;
use serde::{Deserialize, Serialize};

use super::{
    host_policy::suffice,
    request::{Managed, PlanContext, content, delete, put},
};
use crate::{
    access::{
        Access, AclState, Kind, Rules,
        records::{MANAGEMENT, Policy, Role, Token, hash},
        revocations::{self, Reason, Revocation},
    },
    state::{Entry, Key, Op, State, Verb, own::key},
};

pub(super) const KIND: &str = "host";
/// Maximum number of repairs of one kind in one entry of the log.
pub(super) const MAX_REPAIRS: usize = 512;
/// The keys of tokens that may lose their record begin with this, so that restores keep them.
pub(super) const REMEMBERED: &str = "enrolled/";

pub(super) fn remembered_key(node: &str, accessor: &str) -> Key {
    format!("{REMEMBERED}{node}/{accessor}").into()
}

/// Shows a secret to those who know it. Agents have the plain hash of a token, so that would not.
pub fn proof_of(secret: &str) -> String {
    hash(&format!("proof of {secret}"))
}

/// An enrolled host.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EnrolledHost {
    /// Its node name, in lower case.
    pub node: String,
    /// Whether it is forgotten once the gossip pool has reaped it.
    pub is_ephemeral: bool,
    /// The accessor of its token, which is also the ID of its policy.
    pub(super) accessor: String,
    /// The accessor of a server's management token.
    pub(super) management: Option<String>,
    /// The first server's earlier initial management tokens that nobody has deleted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) former: Vec<String>,
    /// The node ID of a server, once it has reported it. Autopilot looks for this field by name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) node_id: Option<String>,
    /// The Raft cluster that it has reported with it. `init -restore` begins another one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cluster: Option<String>,
    /// The node ID of a member that had its name while it asked from elsewhere. Without its token,
    /// that is a former host, which nobody could revoke because a restore had dropped its record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rival: Option<String>,
}

impl EnrolledHost {
    /// Reads a record.
    pub fn of(entry: &Entry) -> Self {
        content(entry)
    }

    /// The keys of its token and of its policy.
    pub fn credential_keys(&self) -> [Key; 2] {
        ["token", "policy"].map(|kind| key(kind, &self.accessor))
    }

    /// What deletes a record with its tokens, unless it changes first.
    pub fn removal(entry: &Entry) -> Vec<Op> {
        let host = Self::of(entry);
        let record = Op { key: key(KIND, &host.node), verb: Verb::DeleteCas(entry.modify_index) };
        let own = host.credential_keys();
        let management = host.tokens().skip(1).map(|accessor| key("token", accessor));
        let remembered = host.tokens().map(|accessor| remembered_key(&host.node, accessor));
        own.into_iter().chain(management).chain(remembered).map(delete).chain([record]).collect()
    }

    /// The host that has the token or the policy with an ID.
    pub(super) fn owner_of(cx: &PlanContext<'_>, id: &str) -> Option<Self> {
        let names_it = |e: &&Entry| str::from_utf8(&e.value).is_ok_and(|text| text.contains(id));
        cx.entries(KIND).filter(names_it).map(Self::of).find(|host| host.tokens().any(|t| t == id))
    }

    /// The accessors of its tokens.
    pub(super) fn tokens(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.accessor).chain(&self.management).chain(&self.former)
    }

    /// The services that it may write.
    pub(super) fn services(&self, acls: &AclState) -> Vec<String> {
        acls.services_of_host(&self.accessor)
    }

    /// The entry that would revoke one of them.
    pub(super) fn revocation(
        &self,
        (state, acls): (&State, &AclState),
        accessor: &str,
        reason: Reason,
    ) -> Revocation {
        let revoked = acls.revoked();
        let hash = match state.own().get(&key("token", accessor)) {
            Some(token) => hash(&content::<Token>(token).secret),
            None => revoked.by_accessor.get(accessor).cloned().unwrap_or_default().hash,
        };
        let (node, node_id) = (self.node.clone(), self.node_id.clone());
        let (is_ephemeral, index) = (self.is_ephemeral, revoked.index.saturating_add(1));
        Revocation { hash, node, node_id, reason, is_ephemeral, index, gossip_keys: Vec::new() }
    }

    /// What keeps one of them from ever working again.
    pub(super) fn revoke(&self, cx: &PlanContext<'_>, accessor: &str, reason: Reason) -> [Op; 2] {
        save_revocation(cx, accessor, &self.revocation((cx.state, cx.acls), accessor, reason))
    }

    /// Those of its credentials that do not exist. A token without `global-management` is no
    /// management token.
    pub(super) fn lacks(&self, cx: &PlanContext<'_>) -> Vec<String> {
        let manages = |token: Token| token.grants.policies.iter().any(|id| id == MANAGEMENT);
        let is_whole =
            |id: &String| cx.acls.has_token(id) && cx.record("token", id).is_some_and(manages);
        let parts = [
            ("token", cx.acls.has_token(&self.accessor)),
            ("policy", cx.acls.rules_of(&self.accessor).is_some()),
            ("management token", self.management.iter().all(is_whole)),
        ];
        parts.into_iter().filter(|(_, has)| !has).map(|(part, _)| part.into()).collect()
    }
}

/// What writes a revocation, and its copy for snapshots.
pub(super) fn save_revocation(cx: &PlanContext<'_>, accessor: &str, new: &Revocation) -> [Op; 2] {
    revocations::keys(accessor).map(|key| put(key.clone(), new, cx.state.own().get(&key)))
}

/// Whether the server with this node ID was removed, and has not enrolled again. Its disk still has
/// a certificate, with which it would get the data and a vote. A new record lacks the ID at first.
pub(crate) fn is_removed_server(state: &State, acls: &AclState, id: NodeId) -> bool {
    let text = id.to_string();
    let is_its = |node_id: &Option<String>| node_id.as_ref() == Some(&text);
    let is_final = |one: &Revocation| {
        let new = state.own().get(&key(KIND, &one.node)).map(EnrolledHost::of);
        new.is_none_or(|new| new.node_id.is_some() || new.management.is_none())
    };
    let mut all = acls.revoked().by_accessor.values();
    all.any(|one| one.reason == Reason::Removed && is_its(&one.node_id) && is_final(one))
        && !state.is_enrolled_server(id)
}

/// What writes the entries below `from` that are missing below `to`, or with `replaces` differ.
fn copy(state: &State, (from, to): (&str, &str), replaces: bool) -> Vec<Op> {
    let write = |(key, entry): (&Key, &Entry)| {
        let key = Key::from(key.replacen(from, to, 1));
        let known = state.own().get(&key);
        let verb = Verb::Cas(entry.value.clone(), 0, known.map_or(0, |known| known.modify_index));
        known.is_none_or(|known| replaces && known.value != entry.value).then_some(Op { key, verb })
    };
    state.own().tree(from).filter_map(write).take(MAX_REPAIRS).collect()
}

/// Deletes what a restore has brought back, unites its revocations with those of the cluster, and
/// limits their number.
pub(crate) fn keep_revoked(state: &State, acls: &AclState) -> Vec<Op> {
    let revived = acls.revived_tokens().take(MAX_REPAIRS);
    let mut ops: Vec<_> = revived.map(|id| delete(key("token", id))).collect();
    for (id, node) in acls.revived_hosts().take(MAX_REPAIRS) {
        ops.extend(["token", "policy"].map(|kind| delete(key(kind, id))));
        let key = key(KIND, node);
        let record = state.own().get(&key).filter(|e| EnrolledHost::of(e).accessor == *id);
        ops.extend(record.map(|entry| Op { key, verb: Verb::DeleteCas(entry.modify_index) }));
    }
    ops.extend(copy(state, (revocations::SAVED, revocations::PREFIX), false));
    ops.extend(copy(state, (revocations::PREFIX, revocations::SAVED), true));
    if ops.is_empty() {
        let excess = acls.revoked().excess().into_iter().take(MAX_REPAIRS);
        ops.extend(excess.flat_map(|id| revocations::keys(id)).map(delete));
    }
    ops
}

fn applies(cx: &PlanContext<'_>, policy: &Policy) -> bool {
    policy.datacenters.is_empty() || policy.datacenters.iter().any(|dc| dc == cx.acls.datacenter())
}

/// Refuses to leave a host with a policy that stops its DNS and its proxy, or with none. An update
/// replaces all rules, so one is easily left out. A `deny` in its place is on purpose.
pub(super) fn check_policy(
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

/// The name of another policy of a host's token, or of the `new` one, whose `deny` rules stop its
/// DNS and its proxy.
fn blocker(cx: &PlanContext<'_>, host: &EnrolledHost, new: Option<&Token>) -> Option<String> {
    let token = new.cloned().or_else(|| cx.record("token", &host.accessor))?;
    let roles = token.roles.iter().filter_map(|id| cx.record::<Role>("role", id));
    let ids = token.grants.policies.into_iter().chain(roles.flat_map(|role| role.grants.policies));
    let others =
        ids.filter(|id| *id != host.accessor).filter_map(|id| cx.record::<Policy>("policy", &id));
    let mut rules =
        cx.acls.rules_of(&host.accessor).filter(|own| suffice(&host.node, own))?.clone();
    let mut found = None;
    for policy in others.filter(|policy| applies(cx, policy)) {
        cx.acls.rules_of(&policy.id).into_iter().for_each(|more| rules.add(more));
        found = found.or(Some(policy.name)).filter(|_| !suffice(&host.node, &rules));
    }
    found
}

/// Refuses a host's token, or the `new` one, if it has such a policy.
pub(super) fn check_token(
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
    Err(Managed { status: 409, body })
}

/// A record, compared with the ACLs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostSummary {
    /// The accessor of its token.
    #[serde(rename = "ID")]
    pub id: String,
    /// Its node name, in lower case.
    pub node: String,
    /// The node ID with which a server votes.
    #[serde(rename = "NodeID")]
    pub node_id: Option<String>,
    /// The Raft cluster whose data a server has.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Whether it is a server.
    pub server: bool,
    /// Whether it is forgotten once the gossip pool has reaped it.
    pub ephemeral: bool,
    /// The services that its token lets it register, as in `web`, `db-*` and `!db-main`.
    pub services: Vec<String>,
    /// Which of `token`, `policy` and `management token` do not exist.
    pub lacks: Vec<String>,
    /// Whether another policy of its token denies it its node or all services.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub denied: bool,
}

impl HostSummary {
    /// The parsed node ID.
    pub fn voter(&self) -> Option<NodeId> {
        self.node_id.as_ref()?.parse().ok()
    }
}

/// All hosts, or the one with a name.
pub(super) fn list(cx: &PlanContext<'_>, node: Option<String>) -> Vec<HostSummary> {
    let all: Vec<_> = match node {
        Some(node) => Vec::from_iter(cx.entry(KIND, &node.to_ascii_lowercase())),
        None => cx.entries(KIND).collect(),
    };
    let summary = |host: EnrolledHost| {
        let mut services = host.services(cx.acls);
        services.retain(|name| {
            let name = name.trim_start_matches('!');
            !name.ends_with("-sidecar-proxy") && cx.who.may(Kind::Service, name, Access::Read)
        });
        HostSummary {
            lacks: host.lacks(cx),
            denied: blocker(cx, &host, None).is_some(),
            server: host.management.is_some(),
            ephemeral: host.is_ephemeral,
            id: host.accessor,
            node: host.node,
            node_id: host.node_id,
            cluster: host.cluster,
            services,
        }
    };
    let may_read = |host: &EnrolledHost| cx.who.may(Kind::Node, &host.node, Access::Read);
    all.into_iter().map(EnrolledHost::of).filter(may_read).map(summary).collect()
}
