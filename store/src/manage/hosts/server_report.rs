//! Keeps the record of a server equal to what the running server reports, so that its removal
//! finds its vote and all its management tokens.

use serde::{Deserialize, Serialize};

use super::{credentials, encoding::EnrolledHost, registry::is_agent_ca};
use crate::{
    access::{
        initial,
        records::{Token, is_uuid},
    },
    manage::{
        operation::{Handled, commit},
        request::{Manage, Managed, PlanContext},
    },
    state::Op,
};

/// What a running server tells the leader, with its host token.
#[derive(Serialize, Deserialize)]
pub struct ServerReport {
    /// The server's node ID.
    pub node_id: String,
    /// The Raft cluster of the server's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The proof that the server has the agent CA's private key. A leaked host token is not enough.
    pub ca: String,
    /// The secret in the server's `acl.tokens.initial_management`.
    pub initial: Option<String>,
    /// The server's newest protocol version. Version 0.6 reports none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<u8>,
    /// Whether the server knows secure federations, unlike version 0.7.
    #[serde(default)]
    pub federates: bool,
}

/// Records the node ID and the Raft cluster of a server, and creates its initial management token
/// unless that secret was used before.
pub(in crate::manage) fn confirm(
    cx: &PlanContext<'_>,
    request: &Manage,
    report: ServerReport,
) -> Handled<bool> {
    let has_ca = is_agent_ca(cx.state, &report.ca);
    let before = match EnrolledHost::owner_of(cx, cx.who.accessor()) {
        Some(host) if has_ca && host.is_server() => host,
        _ => return Err(Managed::denied("this is no enrolled server")),
    };
    let mut host = before.clone();
    host.node_id = Some(report.node_id);
    host.protocol = report.protocol;
    host.federates = report.federates;
    host.cluster = report.cluster.or(host.cluster);
    let mut ops = Vec::new();
    if let Some(secret) = report.initial.filter(|s| cx.acls.revoked().reason(s).is_none()) {
        if let Some(id) = cx.acls.accessor(&secret) {
            adopt_initial(cx, &mut host, id, &secret);
        } else if let Some(used) = initial::record_use(cx.state, &secret) {
            let id = credentials::accessor(cx, &secret, &[], request.id(0))?;
            ops = vec![used, credentials::management_token(cx, &host.node, &id, &secret)];
            adopt_initial(cx, &mut host, &id, &secret);
        }
    }
    if host != before {
        ops.push(host.save(cx.state));
    }
    commit(ops)
}

/// Makes an initial management token that of `host`, in place of a deleted token or an earlier
/// initial one. Returns whether the record has changed.
fn adopt_initial(cx: &PlanContext<'_>, host: &mut EnrolledHost, id: &str, secret: &str) -> bool {
    // Agents get the hash of a revoked secret, so it must be too long to guess.
    let is_free = is_uuid(secret) && EnrolledHost::owner_of(cx, id).is_none();
    let own: Option<Token> = host.management.as_ref().and_then(|id| cx.record("token", id));
    let is_initial = |own: &Token| initial::record_use(cx.state, &own.secret).is_none();
    let adopts = is_free && own.iter().all(is_initial);
    if adopts {
        host.former.retain(|id| cx.acls.has_token(id));
        host.former.extend(own.map(|own| own.accessor));
        host.management = Some(id.to_owned());
    }
    adopts
}

/// Gives the token of the request to the founder whose host token with the accessor `deleted` is
/// gone. Such a server cannot send a report, and its new initial token would have no owner.
pub(super) fn adopt_callers_token(cx: &PlanContext<'_>, deleted: &str) -> Option<Op> {
    let mut host = EnrolledHost::owner_of(cx, deleted).filter(EnrolledHost::is_server)?;
    adopt_initial(cx, &mut host, cx.who.accessor(), cx.secret).then(|| host.save(cx.state))
}
