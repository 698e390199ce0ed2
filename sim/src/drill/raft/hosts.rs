//! Invitations, and the hosts that the leader admits with them.

use serde_json::Value;
use store::{
    access::Caller,
    manage::{
        HostRequest, InvitationTerms, Manage,
        ops::{CreateInvitation, EnrollHost, Operation as _},
    },
    server::{Call, Request, Response},
    state::SessionId,
};

use super::cluster::Cluster;
use crate::drill::{Checked, choose};

pub(super) fn secret(c: &mut Cluster) -> String {
    SessionId::from_random([0; 16].map(|_| c.draws.bits() as u8)).to_string()
}

fn status(c: &mut Cluster, secret: &str, request: Manage) -> Checked<u16> {
    let call = Call { caller: Caller::new(secret), ..Request::Manage(Box::new(request)).into() };
    match c.ask(call)? {
        Response::Managed(_, managed) => Ok(managed.status),
        Response::Denied(_) => Ok(403),
        other => Err(format!("an operator gets {other:?}")),
    }
}

/// Creates an invitation, and returns the enrollment request of a new host `node` that uses it.
pub(super) fn invite(
    c: &mut Cluster,
    node: &str,
    is_server: bool,
    uses: Option<u64>,
) -> Checked<HostRequest> {
    let invitation = secret(c);
    let operator = c.control.management.clone().unwrap_or_default();
    let terms = InvitationTerms { is_server, ttl_ms: 40_000, uses, services: Vec::new() };
    let wrong = choose(
        &mut c.draws,
        &[
            InvitationTerms { ttl_ms: 1, ..terms.clone() },
            InvitationTerms { uses: Some(0), ..terms.clone() },
            InvitationTerms { uses: None, is_server: true, ..terms.clone() },
            InvitationTerms { services: vec!["a\"".into()], ..terms.clone() },
        ],
    );
    for (terms, due) in [(&wrong, 400), (&terms, 200), (&terms, 400)] {
        let create = CreateInvitation::new(&invitation, terms.clone()).encode([0; 32]);
        ensure_eq!(status(c, &operator, create)?, due, "{terms:?}");
    }
    let token = secret(c);
    let management = if is_server { Some(secret(c)) } else { None };
    let node = node.into();
    let invitation = Some(invitation);
    Ok(HostRequest { node, token, management, invitation, is_returning: false })
}

/// Asks the leader to enroll `host`, and returns the HTTP status. `is_alive` is what gossip says
/// about the existing member with the host's name.
pub(super) fn request(c: &mut Cluster, host: &HostRequest, is_alive: Option<bool>) -> Checked<u16> {
    let random = [0; 32].map(|_| c.draws.bits() as u8);
    status(
        c,
        "",
        EnrollHost {
            host: (host.clone(), is_alive),
            former: None,
            obstacle: None,
            member: None,
            rival: None,
            renamed: None,
            elsewhere: None,
        }
        .encode(random),
    )
}

pub(super) fn has_tokens(c: &mut Cluster, host: &HostRequest, is_due: bool) -> Checked {
    for secret in host.management.iter().chain([&host.token]) {
        let read = c.route("GET /v1/acl/token/self", &Value::Null);
        ensure_eq!(status(c, secret, read)? == 200, is_due, "a token of {} works", host.node);
    }
    Ok(())
}

/// Checks that an invitation enforces its number of uses, its role and its expiry, and admits no
/// host under a name that is taken.
pub(super) fn enroll(c: &mut Cluster) -> Checked {
    if c.control.switch.is_none() {
        return Ok(());
    }
    let name = format!("host-{}", c.now);
    let is_server = c.draws.percent(50);
    let host = invite(c, &name, is_server, Some(1))?;
    let other = format!("{name}-2");
    let token = secret(c);
    for (wrong, due) in [
        (HostRequest { node: "a\"b".into(), ..host.clone() }, 400),
        (HostRequest { token: "chosen".into(), ..host.clone() }, 400),
        (HostRequest { management: Some(host.token.clone()), ..host.clone() }, 400),
        (HostRequest { management: (!is_server).then(|| token.clone()), ..host.clone() }, 403),
        (HostRequest { invitation: Some(token.clone()), ..host.clone() }, 403),
        (HostRequest { invitation: None, ..host.clone() }, 403),
    ] {
        ensure_eq!(request(c, &wrong, None)?, due, "a wrong request");
    }
    for (is_alive, due) in [(Some(true), 409), (None, 200), (Some(true), 200)] {
        ensure_eq!(request(c, &host, is_alive)?, due, "a host whose name is alive: {is_alive:?}");
    }
    let second = HostRequest {
        invitation: host.invitation.clone(),
        ..invite(c, &other, is_server, Some(1))?
    };
    ensure_eq!(request(c, &second, None)?, 403, "a second use");
    let late = invite(c, &other, false, None)?;
    ensure_eq!(
        request(c, &HostRequest { token: host.token.clone(), ..late.clone() }, None)?,
        403,
        "a clone"
    );
    let is_returning = c.draws.percent(50);
    let is_heir_server = c.draws.percent(50);
    let heir = HostRequest { is_returning, ..invite(c, &name, is_heir_server, Some(2))? };
    for is_alive in [Some(true), None] {
        ensure_eq!(request(c, &heir, is_alive)?, 409, "the name of a host that lives or starts");
    }
    let (pause, is_alive) = choose(&mut c.draws, &[(0, Some(false)), (31_000, None)]);
    c.now += pause;
    c.wait(50)?;
    let is_replaced = is_heir_server || !is_server;
    ensure_eq!(request(c, &heir, is_alive)? == 200, is_replaced, "a dead host is replaced");
    has_tokens(c, &host, !is_replaced).and_then(|()| has_tokens(c, &heir, is_replaced))?;
    c.now += 41_000;
    c.wait(50)?;
    ensure_eq!(request(c, &late, None)?, 403, "an expired invitation");
    Ok(())
}
