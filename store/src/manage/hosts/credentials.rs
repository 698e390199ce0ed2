//! Writes the ACL tokens and the policy of a host.

use super::encoding::EnrolledHost;
use crate::{
    access::records::{Grants, MANAGEMENT, Policy, Token},
    manage::request::{Managed, PlanContext},
    state::Op,
};

/// The accessor for a secret: `new`, unless one of the host's `own` tokens has the secret already.
pub(super) fn accessor(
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
        Some(_) => Err(Managed::denied(
            "this host has enrolled under another node name; use that name, or move the directory \
             'cluster' of its configuration away",
        )),
    }
}

/// The operation that writes the policy of a host. `node` is the name as the host spells it.
pub(super) fn host_policy(
    cx: &PlanContext<'_>,
    node: &str,
    host: &EnrolledHost,
    rules: String,
) -> Op {
    let id = &host.accessor;
    let policy = Policy {
        id: id.clone(),
        name: format!("host-{:.100}-{id:.8}", host.node.replace('.', "-")),
        description: format!("What root and the proxy may do on {node}"),
        rules,
        datacenters: Vec::new(),
        written: None,
    };
    cx.put("policy", id, &policy)
}

/// The operation that writes a host token. It keeps what operators have attached to the `former`
/// token of the same machine.
pub(super) fn host_token(
    cx: &PlanContext<'_>,
    node: &str,
    id: &str,
    secret: &str,
    former: Option<Token>,
) -> Op {
    let Token { accessor, mut grants, roles, .. } = former.unwrap_or_default();
    grants.policies.retain(|policy| *policy != accessor);
    grants.policies.insert(0, id.to_owned());
    let plain = token(cx, format!("Host token of {node}"), id, secret);
    cx.put("token", id, &Token { grants, roles, is_local: true, ..plain })
}

/// The operation that writes the management token of a server. Only the primary datacenter has
/// global tokens of its own.
pub(super) fn management_token(cx: &PlanContext<'_>, node: &str, id: &str, secret: &str) -> Op {
    let plain = token(cx, format!("Management token of {node}"), id, secret);
    let is_local = cx.primary.is_some();
    cx.put("token", id, &Token { grants: Grants::only(MANAGEMENT), is_local, ..plain })
}

fn token(cx: &PlanContext<'_>, description: String, id: &str, secret: &str) -> Token {
    // A clock that is behind must not make a new token look like an exposed one.
    let earliest = cx.acls.rekeyed().map_or(0, |mark| mark.until + 1);
    Token {
        accessor: id.into(),
        secret: secret.into(),
        description,
        created: cx.now.max(earliest),
        ..Token::default()
    }
}
