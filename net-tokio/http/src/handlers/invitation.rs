//! `PUT /v1/quorate/invitation`. The leader itself lists and revokes invitations.

use std::net::{IpAddr, SocketAddr};

use hyper::{HeaderMap, Method, Uri};
use quorate_agent::{
    enrollment::{Adopts, Invitation},
    handle::AgentHandle,
    keyring::shares_key_with_wan,
    rpc::keys::FormerReach,
};
use quorate_catalog::view::View;
use quorate_certificates::{issuer::now, tls::issued_authorities};
use quorate_core::Role;
use quorate_host::random;
use serde_json::Value;
use store::{
    access::AclState,
    manage::{
        InvitationTerms,
        ops::{CreateInvitation, InviteDatacenter, Refusal, RequestRotation},
    },
};

use crate::{body, call::Call, error::ApiError, forward, reply::Reply};

const DEFAULT_TTL_MS: u64 = 3_600_000;
/// The value of `Uses` for an unlimited invitation.
const UNLIMITED: i64 = -1;

/// What a body asks for.
struct Wanted {
    terms: InvitationTerms,
    /// The addresses for the token.
    addresses: Vec<String>,
    /// The datacenter to admit, in place of hosts.
    datacenter: Option<String>,
}

fn parse(body: &[u8]) -> Result<Wanted, ApiError> {
    let mut terms = InvitationTerms { ttl_ms: DEFAULT_TTL_MS, uses: Some(1), ..Default::default() };
    let mut addresses = Vec::new();
    let mut datacenter = None;
    body::read(if body.is_empty() { b"{}" } else { body }, |name, field| {
        match name {
            "server" => terms.is_server = field.flag()?.unwrap_or_default(),
            "services" => terms.services = field.texts()?,
            "addresses" => addresses = field.texts()?,
            "datacenter" => datacenter = field.text()?,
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
    Ok(Wanted { terms, addresses, datacenter })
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
    let Wanted { mut terms, addresses, datacenter } = parse(call.body)?;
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
        let why = match handle.access().with_book(AclState::is_rekeying) {
            true => "the rekeying still waits for servers; 'quorate rekey' prints their invitation",
            false => {
                "the adoption still waits for servers; 'quorate adopt' prints their invitation"
            }
        };
        return Err(ApiError::Parameter(why.into()));
    }
    if terms.is_server && handle.access().awaits_link() {
        let why = "a new server would not know that this is a secondary datacenter; link it first";
        return Err(ApiError::Parameter(why.into()));
    }
    // The fingerprint in the invitation matches only as long as all these CAs are valid.
    for ca in issued_authorities(&info.cas) {
        let seconds_left = ca.end.saturating_sub(now()).max(1);
        terms.ttl_ms = terms.ttl_ms.min(seconds_left.saturating_mul(1000));
    }
    let mut servers: Vec<_> =
        addresses.iter().map(|text| with_port(text, port)).collect::<Result<_, _>>()?;
    let live: Vec<SocketAddr> = match (&datacenter, handle.datacenters()) {
        (None, _) => handle.view().live_servers().filter_map(View::server_addr).collect(),
        (Some(_), Some(wan)) => wan.addresses(&info.datacenter).iter().map(|at| at.1).collect(),
        (Some(_), None) => {
            let why = "this server is not in the WAN pool; give it a free 'ports.serf_wan'";
            return Err(ApiError::Parameter(why.into()));
        }
    };
    if servers.is_empty() {
        servers.extend(live.iter().take(Invitation::MAX_SERVERS).map(ToString::to_string));
    }
    let mut secret = [0; 16];
    random::fill(&mut secret).map_err(ApiError::internal)?;
    let is_server = terms.is_server || datacenter.is_some();
    let mut invitation = Invitation::new(is_server, servers, &info.cas, secret);
    invitation.is_rekeyed = handle.access().with_book(AclState::was_rekeyed);
    let create = CreateInvitation::new(&invitation.secret(), terms);
    let created = if let Some(name) = datacenter {
        invitation.datacenter = Some(name.to_ascii_lowercase());
        invite_datacenter(handle, call, name, create).await?
    } else {
        if handle.access().with_book(|acls| acls.was_open().is_some()) {
            invitation.adopts = Adopts::Hosts;
        }
        store.run(call.caller, create).await?
    };
    let mut created = match created {
        Ok(created) => created,
        Err(e) => return Ok(e.into()),
    };
    created["Token"] = invitation.reveal().into();
    Ok(call.reply(&created))
}

/// Stores the invitation for a datacenter, and has a key replaced with which clients could disturb
/// the WAN pool. An adoption does that at its end.
async fn invite_datacenter(
    handle: &AgentHandle,
    call: &Call<'_>,
    name: String,
    CreateInvitation { hash, terms }: CreateInvitation,
) -> Result<Result<Value, Refusal>, ApiError> {
    let store = handle.store();
    let created = store.run(call.caller, InviteDatacenter { hash, terms: (name, terms) }).await?;
    if created.is_ok()
        && shares_key_with_wan(handle)
        && let Err(e) = store.run(call.caller, RequestRotation { evicted: None }).await?
    {
        return Ok(Err(e));
    }
    Ok(created)
}
