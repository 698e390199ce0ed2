//! `PUT /v1/quorate/invitation`. The leader itself lists and revokes invitations.

use std::net::{IpAddr, SocketAddr};

use hyper::{HeaderMap, Method, Uri};
use quorate_agent::{
    enrollment::{Adopts, Invitation},
    handle::AgentHandle,
    rpc::keys::FormerReach,
};
use quorate_catalog::view::View;
use quorate_certificates::{issuer::now, tls::issued_authorities};
use quorate_core::Role;
use quorate_host::random;
use store::manage::{InvitationTerms, ops::CreateInvitation};

use crate::{body, call::Call, error::ApiError, forward, reply::Reply};

const DEFAULT_TTL_MS: u64 = 3_600_000;
/// The value of `Uses` for an unlimited invitation.
const UNLIMITED: i64 = -1;

/// The terms in a body, and the addresses for the token.
fn parse(body: &[u8]) -> Result<(InvitationTerms, Vec<String>), ApiError> {
    let mut terms = InvitationTerms { ttl_ms: DEFAULT_TTL_MS, uses: Some(1), ..Default::default() };
    let mut addresses = Vec::new();
    body::read(if body.is_empty() { b"{}" } else { body }, |name, field| {
        match name {
            "server" => terms.is_server = field.flag()?.unwrap_or_default(),
            "services" => terms.services = field.texts()?,
            "addresses" => addresses = field.texts()?,
            "ttl" => {
                let ms = field.duration()?.map(|ttl| ttl.as_millis().try_into().unwrap_or(0));
                terms.ttl_ms = ms.unwrap_or(DEFAULT_TTL_MS);
            }
            "uses" => {
                let uses = field.number()?.unwrap_or(1);
                terms.uses = (uses != UNLIMITED).then(|| uses.try_into().unwrap_or(0));
            }
            _ => return Ok(false),
        }
        Ok(true)
    })?;
    if addresses.len() > Invitation::MAX_SERVERS {
        let most = Invitation::MAX_SERVERS;
        return Err(ApiError::Parameter(format!("an invitation has at most {most} addresses")));
    }
    Ok((terms, addresses))
}

/// An IP address or a host name, with its own port or with this one.
fn with_port(text: &str, port: u16) -> Result<String, ApiError> {
    let ip = text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, port));
    if let Ok(addr) = ip.or_else(|_| text.parse()) {
        return Ok(addr.to_string());
    }
    let (host, port) = text.split_once(':').map_or((text, Ok(port)), |(h, p)| (h, p.parse()));
    let is_name = host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    match port {
        Ok(port @ 1..) if is_name && (1..=253).contains(&host.len()) => {
            Ok(format!("{host}:{port}"))
        }
        _ => Err(ApiError::Parameter("an address must be HOST or HOST:PORT".into())),
    }
}

/// Creates an invitation. Only this answer has its token.
pub(crate) async fn create(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let unsupported = || {
        let why = "only a cluster from 'quorate init' has invitations; use 'quorate join ADDRESS', \
                   or give this one invitations with 'quorate adopt'";
        ApiError::Parameter(why.into())
    };
    let store = handle.store();
    let (mut terms, addresses) = parse(call.body)?;
    let Role::Server { port, .. } = handle.info.role else {
        let uri = Uri::from_static("/v1/quorate/invitation");
        let request = forward::RemoteRequest {
            method: &Method::PUT,
            uri: &uri,
            headers: &HeaderMap::new(),
            body: call.body,
        };
        return forward::pass(handle, call.caller, handle.info.label.as_str(), request).await;
    };
    let info = store.cluster_info().await.ok_or_else(unsupported)?;
    if store.keys().former_reach() == FormerReach::Servers {
        let why = "the adoption still waits for servers; 'quorate adopt' prints their invitation";
        return Err(ApiError::Parameter(why.into()));
    }
    // The fingerprint in the invitation matches only as long as all these CAs are valid.
    for ca in issued_authorities(&info.cas) {
        let seconds_left = ca.end.saturating_sub(now()).max(1);
        terms.ttl_ms = terms.ttl_ms.min(seconds_left.saturating_mul(1000));
    }
    let mut servers: Vec<_> =
        addresses.iter().map(|text| with_port(text, port)).collect::<Result<_, _>>()?;
    if servers.is_empty() {
        let view = handle.view();
        let live = view.live_servers().filter_map(View::server_addr);
        servers.extend(live.take(Invitation::MAX_SERVERS).map(|addr| addr.to_string()));
    }
    let mut secret = [0; 16];
    random::fill(&mut secret).map_err(ApiError::internal)?;
    let mut invitation = Invitation::new(terms.is_server, servers, &info.cas, secret);
    if handle.access().with_book(|acls| acls.was_open().is_some()) {
        invitation.adopts = Adopts::Hosts;
    }
    let create = CreateInvitation::new(&invitation.secret(), terms);
    let mut created = match store.run(call.caller, create).await? {
        Ok(created) => created,
        Err(e) => return Ok(e.into()),
    };
    created["Token"] = invitation.reveal().into();
    Ok(call.reply(&created))
}
