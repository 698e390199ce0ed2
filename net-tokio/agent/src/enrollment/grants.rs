//! Decides for which services this host asks for grants.
//!
//! A service with a token of its own gets a grant even if the host's policy allows it too. The
//! agent can then forget the token, and the service still outlasts a narrower policy.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use quorate_core::catalog::MAX_GRANTS;
use quorate_host::sync::Lock as _;
use store::access::{Access, Caller, Kind, Room, Who, same_secret};
use tokio::time::{Instant, timeout};

use super::{has_leader, install};
use crate::{
    handle::AgentHandle,
    own_host::signing::{Claim, GossipCredentials},
    services::ServiceDefinition,
};

/// How long a grant outlasts its service, so that a redeployment needs no server.
const LINGER_TIME: Duration = Duration::from_secs(600);
/// How long a registration waits for its grant. Afterwards, the grant follows in the background.
const GRANT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the names and tokens in a request, which is limited to 64 KiB.
const MAX_WISH_BYTES: usize = 32 << 10;
/// Maximum number of services that wait for their turn beside those in a request.
const MAX_CLAIMS: usize = 16 * MAX_GRANTS;

/// The names, in lower case, for which this host's services need a permission.
pub(super) struct Announced {
    all: BTreeSet<String>,
    /// The names from files and containers, which come without a token of their own request.
    defined: BTreeSet<String>,
}

impl Announced {
    pub(super) fn new(handle: &AgentHandle) -> Self {
        let registry = handle.local().registry();
        let defined = registry.guarded_names().into_iter().map(|name| name.to_ascii_lowercase());
        Self { all: registry.announced_names(), defined: defined.collect() }
    }
}

/// The grants that this host asks for.
#[derive(Default)]
pub(super) struct Wishes {
    pub(super) services: BTreeSet<String>,
    /// Those of `services` that are registered now.
    pub(super) present: BTreeSet<String>,
    /// Those of `services` that come with a token which the leader has not seen.
    pub(super) offers: BTreeMap<String, String>,
    /// The `offers`, and the services that a configured token may write.
    pub(super) tokens: BTreeMap<String, String>,
}

/// The names for which a service and its sidecar need a permission.
fn needed_names(service: &ServiceDefinition) -> Vec<String> {
    let all = [service].into_iter().chain(service.sidecar.as_deref());
    all.flat_map(|one| one.record.needed_names(&one.id)).collect()
}

fn no_room(handle: &AgentHandle, service: &str) -> String {
    let node = &handle.info.name;
    format!(
        "{node} has reached its limit of {MAX_GRANTS} grants or {} KiB of their names, so no token \
         can add {service} to its list; deregister other services, or run 'quorate hosts \
         -node={node} -allow=PREFIX*' on a server",
        Room::GRANTED_BYTES >> 10
    )
}

/// Keeps the room for the grants of a registration until it is dropped.
#[derive(Debug)]
pub struct GrantRoom {
    _names: Arc<Vec<String>>,
}

/// Takes room for the grants that `service` needs. Hold the result until it is registered.
///
/// # Errors
/// Fails if other agents would refuse the service, because this host can get no further grant.
pub fn reserve_grants(
    handle: &AgentHandle,
    service: &ServiceDefinition,
) -> Result<GrantRoom, String> {
    let names = Arc::new(needed_names(service));
    let signing = &handle.own_host().signing;
    let is_covered = names.iter().all(|name| signing.credentials.borrow().covers(name));
    if is_covered || !handle.is_confined() {
        return Ok(GrantRoom { _names: names });
    }
    let mut registering = signing.registering.locked();
    registering.retain(|other| other.strong_count() > 0);
    // Read these first, because a registration that ends meanwhile is in the registry by then.
    let others = Vec::from_iter(registering.iter().filter_map(Weak::upgrade));
    let mut needed = handle.local().registry().announced_names();
    needed.extend(others.iter().flat_map(|other| other.iter().cloned()));
    let is_new = names.iter().any(|name| !needed.contains(name));
    needed.extend(names.iter().cloned());
    needed.retain(|name| !signing.credentials.borrow().covers(name));
    let mut room = Room::FOR_GRANTS;
    let fits = needed.len() <= MAX_GRANTS && needed.iter().all(|name| room.take(name));
    if is_new && !fits {
        return Err(no_room(handle, &service.record.name));
    }
    registering.push(Arc::downgrade(&names));
    Ok(GrantRoom { _names: names })
}

/// Offers the token of a registration to the leader. If other agents would refuse the service,
/// waits briefly for its grant. Also waits until the grant or the token is saved, because a crash
/// must not leave the service with neither. The caller's permissions must have been checked.
pub async fn request_grants(handle: &AgentHandle, caller: &Caller, service: &ServiceDefinition) {
    let host = &handle.own_host();
    let is_callers = |own: &String| same_secret(own, caller.secret());
    if handle.info.role.is_server() || host.token.get().is_none_or(is_callers) {
        return;
    }
    let names = needed_names(service);
    let is_by_default_token = caller.secret() == handle.access().caller(&Caller::Anybody).secret();
    for name in &names {
        let mut claims = host.signing.claims.locked();
        let new = Claim { is_by_default_token, ..Claim::new(Some(caller.secret().to_owned())) };
        // Some programs repeat their registration every few seconds, which needs no leader.
        let is_news = match claims.get(name) {
            Some(old) => {
                old.tag != new.tag || !host.signing.credentials.borrow().has_valid_grant(name)
            }
            None => claims.len() < MAX_CLAIMS,
        };
        if is_news {
            claims.insert(name.clone(), new);
        }
    }
    host.signing.wake.notify_one();
    let is_allowed =
        |credentials: &GossipCredentials| names.iter().all(|name| credentials.allows(name));
    let mut credentials = host.signing.credentials.subscribe();
    let was_allowed = is_allowed(&credentials.borrow());
    if !was_allowed && handle.is_confined() && has_leader(&handle.view()) {
        let arrival = async {
            drop(credentials.wait_for(is_allowed).await);
            install(handle).await;
        };
        let _ = timeout(GRANT_TIMEOUT, arrival).await;
    }
    keep_pending(handle);
    let is_saved = |saved: &Option<BTreeSet<String>>| {
        let Some(saved) = saved else { return true };
        credentials.borrow().claimed().all(|name| !names.contains(name) || saved.contains(name))
    };
    let mut saved = host.signing.saved.subscribe();
    let _ = timeout(GRANT_TIMEOUT, saved.wait_for(is_saved)).await;
}

/// Claims what the last run had, or was waiting for.
pub(super) fn restore(handle: &AgentHandle, credentials: &GossipCredentials) {
    let mut claims = handle.own_host().signing.claims.locked();
    for name in credentials.claimed() {
        let token = credentials.pending.get(name).cloned();
        let is_by_default_token = credentials.by_default_token.contains(name);
        claims.insert(name.clone(), Claim { is_by_default_token, ..Claim::new(token) });
    }
}

/// The default token, or one in a service definition.
struct ConfiguredToken {
    secret: String,
    who: Who,
    /// The services whose definitions have this token.
    services: BTreeSet<String>,
    is_default: bool,
}

/// The configured tokens, as far as the ACLs have them.
fn configured_tokens(handle: &AgentHandle) -> Vec<ConfiguredToken> {
    let host = &handle.own_host();
    let default = handle.access().caller(&Caller::Anybody);
    let mut tokens = host.service_tokens.borrow().clone();
    tokens.entry(default.secret().to_owned()).or_default();
    tokens.retain(|secret, _| Some(secret) != host.token.get());
    let resolve = |(secret, services): (String, _)| {
        let who = handle.access().somebody(&Caller::new(&secret))?.unobserved();
        Some(ConfiguredToken { is_default: secret == default.secret(), secret, who, services })
    };
    tokens.into_iter().filter_map(resolve).collect()
}

fn with_default_token(claims: &BTreeMap<String, Claim>) -> BTreeSet<String> {
    claims
        .iter()
        .filter(|(_, claim)| claim.is_by_default_token)
        .map(|(name, _)| name.clone())
        .collect()
}

/// Updates the claims for the `announced` services, and chooses those that fit into a request.
pub(super) fn review(handle: &AgentHandle, announced: &Announced) -> Wishes {
    let Announced { all: announced, defined } = announced;
    let mut wishes = Wishes::default();
    if handle.info.role.is_server() {
        return wishes;
    }
    let configured = configured_tokens(handle);
    let signing = &handle.own_host().signing;
    let mut claims = signing.claims.locked();
    let credentials = signing.credentials.borrow();
    // A service from the HTTP API stays with the token of its request. That token is unknown if an
    // older version has registered the service, so the default token stands in until enforcement.
    let is_enforced = credentials.verifier.as_ref().is_some_and(|verifier| verifier.is_enforced);
    let by_default_token = with_default_token(&claims);
    let grantor = |name: &str| {
        let takes_default =
            by_default_token.contains(name) || !is_enforced && !credentials.has_grant(name);
        let able = configured.iter().filter(|token| {
            (defined.contains(name) || takes_default && token.is_default)
                && token.who.may(Kind::Service, name, Access::Write)
        });
        // A grant ends with the permission of its token, so take the token that operators count on.
        let best = able.min_by_key(|token| (!token.services.contains(name), !token.is_default));
        best.map(|token| &token.secret)
    };
    let used = Instant::now();
    for name in announced {
        let has_token = claims.get(name).is_some_and(|claim| claim.token.is_some());
        if has_token
            || !credentials.covers(name)
            || credentials.has_grant(name)
            || grantor(name).is_some()
        {
            claims.entry(name.clone()).or_insert_with(|| Claim::new(None)).used = used;
        } else {
            claims.remove(name);
        }
    }
    claims.retain(|_, claim| claim.used.elapsed() < LINGER_TIME);
    let mut ranked = Vec::from_iter(claims.iter());
    ranked.sort_by_cached_key(|(name, claim)| {
        let is_gone = claim.token.is_none() && !announced.contains(*name);
        (is_gone, credentials.covers(name), !credentials.has_grant(name))
    });
    let mut bytes = 0;
    let mut room = Room::FOR_GRANTS;
    for (name, claim) in ranked.into_iter().take(MAX_GRANTS) {
        let token = claim.token.as_ref().or_else(|| grantor(name));
        bytes += name.len() + token.map_or(0, |token| name.len() + token.len());
        if bytes > MAX_WISH_BYTES || !room.take(name) {
            break;
        }
        wishes.services.insert(name.clone());
        wishes.present.extend(announced.get(name).cloned());
        wishes.offers.extend(claim.token.clone().map(|token| (name.clone(), token)));
        wishes.tokens.extend(token.map(|token| (name.clone(), token.clone())));
    }
    wishes
}

/// Returns the announced services that get no grant for lack of room, and warns of those that are
/// not `known`. They come from files and containers, which nobody can refuse like a request.
pub(super) fn report_excess(
    handle: &AgentHandle,
    announced: &Announced,
    wishes: &Wishes,
    known: &BTreeSet<String>,
) -> BTreeSet<String> {
    if !handle.is_confined() {
        return BTreeSet::new();
    }
    let credentials = handle.own_host().signing.credentials.borrow();
    let left_out = announced.all.difference(&wishes.services);
    let excess = BTreeSet::from_iter(left_out.filter(|name| !credentials.allows(name)).cloned());
    for name in excess.difference(known) {
        let why = no_room(handle, name);
        tracing::warn!(service = %name, "other agents refuse the service {name}: {why}");
    }
    excess
}

/// Forgets the tokens that the leader has seen. Returns the services that other agents refuse, and
/// warns of those that are not `known`.
pub(super) fn settle(
    handle: &AgentHandle,
    wishes: &Wishes,
    known: &BTreeSet<String>,
) -> BTreeSet<String> {
    let signing = &handle.own_host().signing;
    for (name, claim) in signing.claims.locked().iter_mut() {
        claim.token.take_if(|token| wishes.offers.get(name) == Some(&*token));
    }
    if !handle.is_confined() {
        return BTreeSet::new();
    }
    let mut refused = wishes.present.clone();
    refused.retain(|name| !signing.credentials.borrow().allows(name));
    for name in refused.difference(known) {
        tracing::warn!(
            service = %name,
            "other agents refuse the service {name}: allow it in the host's ACL policy, or \
             register it again with a token that may write it"
        );
    }
    refused
}

/// Saves the tokens of the services that wait for a grant, so that a restart does not lose these
/// services. Under enforcement, that includes those which the host's policy allows for now, as far
/// as there is room for their grants.
pub(super) fn keep_pending(handle: &AgentHandle) {
    let is_enforced = handle.is_confined();
    let signing = &handle.own_host().signing;
    let claims = signing.claims.locked();
    signing.credentials.send_if_modified(|credentials| {
        let granted = BTreeSet::from_iter(credentials.grants().map(|grant| &grant.service));
        let offered = claims.iter().filter_map(|(name, claim)| Some((name, claim.token.as_ref()?)));
        let waiting = offered.filter(|(name, _)| !granted.contains(name));
        let (allowed, refused): (Vec<_>, Vec<_>) =
            waiting.partition(|(name, _)| credentials.covers(name));
        let room = if is_enforced { MAX_GRANTS.saturating_sub(granted.len()) } else { 0 };
        let kept = refused.into_iter().chain(allowed.into_iter().take(room)).take(MAX_GRANTS);
        let pending = BTreeMap::from_iter(kept.map(|(name, token)| (name.clone(), token.clone())));
        let by_default_token = with_default_token(&claims);
        let has_changed =
            pending != credentials.pending || by_default_token != credentials.by_default_token;
        credentials.pending = pending;
        credentials.by_default_token = by_default_token;
        has_changed
    });
}
