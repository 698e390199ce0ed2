//! Enrolled hosts. Each has an ACL token with a policy of its own, and a server also a management
//! token. The host chooses the secrets, so a repeated request finds what the first one has written.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::{
    invitation::{self, InvitationTerms, check_name},
    operation::{Handled, Step, commit},
    request::{Manage, Managed, PlanContext, content, delete, put},
};
use crate::{
    access::{
        Access, Whole,
        records::{Grants, MANAGEMENT, Policy, Token, is_uuid},
    },
    debug::shows,
    state::{Entry, Op, Verb, own::key},
};

const KIND: &str = "host";
/// Time for an enrolled host to become a member. Until then, no other one can take its name.
const STARTUP_MS: u64 = 30_000;
/// The keys of the records begin with this.
pub const HOSTS: &str = "acl/host/";

/// A host's request to enroll, or to confirm that it has.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostRequest {
    /// Its node name.
    pub node: String,
    /// The secret of its ACL token.
    pub token: String,
    /// The secret of its management token. Who sends one asks for the role of a server.
    pub management: Option<String>,
    /// The secret of an invitation.
    pub invitation: Option<String>,
    /// Whether it was enrolled before, so that a live member with its name may be the host itself.
    pub is_returning: bool,
}

shows!(HostRequest { node });

/// An enrolled host.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EnrolledHost {
    /// Its node name, in lower case.
    pub node: String,
    /// Whether it is forgotten once the gossip pool has reaped it.
    pub is_ephemeral: bool,
    /// The accessor of its token, which is also the ID of its policy.
    accessor: String,
    /// The accessor of a server's management token.
    management: Option<String>,
}

impl EnrolledHost {
    /// Reads a record.
    pub fn of(entry: &Entry) -> Self {
        content(entry)
    }

    /// What deletes a record with its tokens, unless it changes first.
    pub fn removal(entry: &Entry) -> Vec<Op> {
        let host = Self::of(entry);
        let record = Op { key: key(KIND, &host.node), verb: Verb::DeleteCas(entry.modify_index) };
        let own = ["token", "policy"].map(|kind| key(kind, &host.accessor));
        let management = host.management.map(|accessor| key("token", &accessor));
        own.into_iter().chain(management).map(delete).chain([record]).collect()
    }

    fn has_sent(&self, cx: &PlanContext<'_>, wanted: &HostRequest) -> bool {
        let is = |secret: &str, accessor: &str| cx.acls.accessor(secret) == Some(accessor);
        let is_server = |secret: &String| self.management.iter().any(|own| is(secret, own));
        is(&wanted.token, &self.accessor) && wanted.management.iter().all(is_server)
    }
}

/// A host reads the catalog for DNS and its proxy, and writes what is its own.
fn rules(node: &str, services: &[String]) -> String {
    let all_services = if services.is_empty() { "write" } else { "read" };
    let mut rules = format!(
        "node_prefix \"\" {{ policy = \"read\" }}\n\
         service_prefix \"\" {{ policy = \"{all_services}\" }}\n"
    );
    let own = ["agent", "node", "session"].map(|kind| (kind, node.to_owned()));
    let named = services.iter().flat_map(|name| [name.clone(), format!("{name}-sidecar-proxy")]);
    for (kind, name) in own.into_iter().chain(named.map(|name| ("service", name))) {
        let _ = writeln!(rules, "{kind} {name:?} {{ policy = \"write\" }}");
    }
    rules
}

/// Checks that a host may enroll. Returns its terms, and what uses its invitation.
fn admit(
    cx: &PlanContext<'_>,
    (wanted, is_alive): (&HostRequest, Option<bool>),
    old: &EnrolledHost,
) -> Result<(InvitationTerms, Option<Op>), Managed> {
    // The first server has no invitation.
    if wanted.management.as_deref() == Some(cx.secret)
        && cx.who.may_whole(Whole::Acl, Access::Write)
    {
        return Ok((InvitationTerms { uses: Some(1), ..InvitationTerms::default() }, None));
    }
    let node = &wanted.node;
    let Some(secret) = &wanted.invitation else {
        return Err(Managed::denied(format!(
            "the cluster does not know the token of {node}; run 'quorate join' there with a new \
             invitation"
        )));
    };
    let (terms, op) = invitation::redeem(cx, secret)?;
    if terms.is_server != wanted.management.is_some() {
        let role = if terms.is_server { "servers" } else { "clients" };
        return Err(Managed::denied(format!("the invitation is only for {role}")));
    }
    let holder: Option<Token> = cx.entry("token", &old.accessor).map(content);
    let is_starting = |token: &Token| token.created.abs_diff(cx.now) < STARTUP_MS;
    let why = if is_alive == Some(true) && !wanted.is_returning {
        "a live member; choose another one with -node".to_owned()
    } else if is_alive == Some(true) && holder.is_some() {
        "another host now; to take it back, stop the agents with that name, and repeat".to_owned()
    } else if is_alive.is_none() && holder.as_ref().is_some_and(is_starting) {
        "a host that has just enrolled; choose another one with -node".to_owned()
    } else if old.management.is_some() && !terms.is_server {
        format!("a server; choose another one with -node, or 'quorate force-leave -prune {node}'")
    } else {
        return Ok((terms, Some(op)));
    };
    Err(Managed { status: 409, body: format!("the node name {node} belongs to {why}") })
}

/// The accessor for a secret: a new one, or one of `own` if that has the secret already.
fn accessor(
    cx: &PlanContext<'_>,
    secret: &str,
    own: &[&str],
    new: String,
) -> Result<String, Managed> {
    match cx.acls.accessor(secret) {
        None if cx.acls.has_token(&new) || cx.entry("policy", &new).is_some() => {
            Err(Managed::failed("the ID of the new token is in use; try again"))
        }
        None => Ok(new),
        Some(known) if own.contains(&known) => Ok(known.to_owned()),
        Some(_) => Err(Managed::denied("this host has enrolled under another node name")),
    }
}

/// Enrolls a host. It replaces one with the same name that is no longer alive.
pub(super) fn enroll(
    cx: &PlanContext<'_>,
    request: &Manage,
    (wanted, is_alive): (HostRequest, Option<bool>),
) -> Handled<bool> {
    check_name("node", &wanted.node).map_err(Managed::wrong)?;
    let is_distinct = |secret: &String| is_uuid(secret) && *secret != wanted.token;
    if !is_uuid(&wanted.token) || !wanted.management.iter().all(is_distinct) {
        return Err(Managed::wrong("the secrets of a host must be different UUIDs"));
    }
    if !cx.acls.is_on() || cx.primary.is_some() {
        return Err(Managed::failed("this datacenter has no ACLs of its own"));
    }
    let node = wanted.node.to_ascii_lowercase();
    let entry = cx.entry(KIND, &node);
    let old = entry.map(EnrolledHost::of).unwrap_or_default();
    if old.has_sent(cx, &wanted) {
        return commit(Vec::new());
    }
    let (terms, used) = admit(cx, (&wanted, is_alive), &old)?;
    let known = [old.management.as_deref().unwrap_or_default(), cx.who.accessor()];
    let management = wanted.management.as_ref().map(|s| accessor(cx, s, &known, request.id(1)));
    let host = EnrolledHost {
        node,
        is_ephemeral: terms.uses.is_none(),
        accessor: accessor(cx, &wanted.token, &[&old.accessor], request.id(0))?,
        management: management.transpose()?,
    };
    let mut ops = credentials(cx, &wanted, &host, &terms.services);
    ops.push(put(key(KIND, &host.node), &host, entry));
    let mut replaced = entry.map(EnrolledHost::removal).unwrap_or_default();
    replaced.retain(|removal| ops.iter().all(|op| op.key != removal.key));
    commit(ops.into_iter().chain(replaced).chain(used).collect())
}

/// What writes the tokens and the policy of a host.
fn credentials(
    cx: &PlanContext<'_>,
    wanted: &HostRequest,
    host: &EnrolledHost,
    services: &[String],
) -> Vec<Op> {
    let (node, id) = (&wanted.node, &host.accessor);
    let token = |accessor: &str, secret: &str, policy: &str, kind: &str| {
        let token = Token {
            accessor: accessor.into(),
            secret: secret.into(),
            description: format!("{kind} token of {node}"),
            grants: Grants { policies: vec![policy.into()], ..Grants::default() },
            is_local: policy != MANAGEMENT,
            created: cx.now,
            ..Token::default()
        };
        put(key("token", accessor), &token, cx.entry("token", accessor))
    };
    let policy = Policy {
        id: id.clone(),
        name: format!("host-{:.100}-{id:.8}", host.node.replace('.', "-")),
        description: format!("What root and the proxy may do on {node}"),
        rules: rules(node, services),
        datacenters: Vec::new(),
    };
    let mut ops = vec![put(key("policy", id), &policy, cx.entry("policy", id))];
    ops.push(token(id, &wanted.token, id, "Host"));
    let management = host.management.as_ref().zip(wanted.management.as_ref());
    ops.extend(management.map(|(id, secret)| token(id, secret, MANAGEMENT, "Management")));
    ops
}

/// Deletes the tokens of a host. The answer says whether it was enrolled.
pub(super) fn remove(cx: &PlanContext<'_>, node: &str) -> Handled<bool> {
    match cx.entry(KIND, &node.to_ascii_lowercase()) {
        Some(entry) => commit(EnrolledHost::removal(entry)),
        None => Ok(Step::Done(Vec::new(), false)),
    }
}
