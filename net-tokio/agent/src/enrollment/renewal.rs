//! Asks the servers for this host's credential and grants: once after each start, and whenever they
//! differ from what the host needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering,
    time::Duration,
};

use quorate_catalog::{
    lead,
    view::{Status, View},
};
use quorate_core::{
    Backoff,
    signed::{SecretKey, Verifier},
};
use quorate_host::random;
use store::{
    manage::ops::{CredentialRequest, Issued},
    versions::SENDERS,
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    EnrollError, POLL_INTERVAL, client,
    grants::{self, Announced, Wishes},
    has_leader, hears_server, install, servers_to_ask, until_enrolled,
};
use crate::handle::AgentHandle;

/// Shortest time between two looks at the local services.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a failed request. Up to a quarter of it is taken off at random.
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::from_secs(10));
/// One command can change the policies of all hosts. They spread their requests over this time for
/// each member, and their amendments stand in meanwhile.
const SPREAD_PER_MEMBER: Duration = Duration::from_millis(5);
/// An agent that does not know the authority may believe the wrong gossip, so it asks at this
/// interval even if gossip says that no server can answer.
const BLIND_INTERVAL: Duration = Duration::from_secs(600);
/// How long [`renew_now`] waits.
const URGENT_TIMEOUT: Duration = Duration::from_secs(3);

/// This host, as it applies for a credential.
pub(super) struct Applicant {
    pub(super) token: String,
    pub(super) key: SecretKey,
    /// On a server, the proof that it has the agent CA.
    pub(super) ca: Option<String>,
    /// The configured server addresses.
    pub(super) servers: Vec<String>,
}

/// How the credential and the grants differ from what this host needs. The same difference is
/// brought to the leader only once.
#[derive(Default, PartialEq, Eq)]
struct Difference {
    /// The serial number of an amendment that is newer than the credential.
    amendment: Option<u64>,
    surplus: BTreeSet<String>,
    missing: BTreeSet<String>,
    /// While grants are missing, the index of the ACLs and the tokens that might allow them.
    means: Option<(u64, BTreeMap<String, String>)>,
}

impl Difference {
    fn new(handle: &AgentHandle, wishes: &Wishes) -> Self {
        let index = handle.access().copy_index();
        let credentials = handle.own_host().signing.credentials.borrow();
        let amendment = credentials.issued.as_ref().and_then(|issued| {
            let terms = &issued.credential.terms;
            Some(credentials.verifier.as_ref()?.amendment(terms.host, terms.serial)?.serial)
        });
        let granted = BTreeSet::from_iter(credentials.grants().map(|grant| grant.service.clone()));
        let missing = &wishes.present - &granted;
        let means = (!missing.is_empty()).then(|| (index, wishes.tokens.clone()));
        Self { amendment, surplus: &granted - &wishes.services, missing, means }
    }
}

fn has_old_server(view: &View) -> bool {
    view.servers().any(|m| m.status != Status::Left && m.record.protocol.1 < SENDERS)
}

fn up_to(time: Duration) -> Duration {
    time / 256 * (random::u32().unwrap_or(0) % 256)
}

/// Renews the credential after a server has confirmed this host, which may not be able to hear that
/// server's gossip: `init -restore` can bring another authority.
pub(super) async fn renew_now(handle: &AgentHandle) {
    let signing = &handle.own_host().signing;
    let mut answers = signing.credentials.subscribe();
    signing.is_urgent.store(true, Ordering::Relaxed);
    signing.wake.notify_one();
    if handle.own_host().enforces_hosts() {
        let renewal = async {
            let _ = answers.changed().await;
            install(handle).await;
        };
        let _ = timeout(URGENT_TIMEOUT, renewal).await;
    }
}

/// Follows servers that were downgraded while this host was off. It would refuse their unsigned
/// gossip, and so never get the replica in which enforcement is off.
pub(super) fn stop_enforcing(handle: &AgentHandle) {
    handle.own_host().signing.credentials.send_if_modified(|credentials| {
        credentials
            .verifier
            .as_mut()
            .is_some_and(|verifier| std::mem::take(&mut verifier.is_enforced))
    });
}

impl Applicant {
    fn request(&self, handle: &AgentHandle) -> CredentialRequest {
        let view = handle.view();
        let held = handle.own_host().signing.credentials.borrow().issued.as_ref().map(Issued::held);
        CredentialRequest {
            node: handle.info.name.to_string(),
            token: self.token.clone(),
            member: handle.info.id,
            key: self.key.public(),
            ca: self.ca.clone(),
            cluster: if hears_server(&view) { lead::cluster(&view) } else { None },
            services: None,
            tokens: BTreeMap::new(),
            held: held.unwrap_or_default(),
        }
    }

    /// Asks other hosts for the credential, and leaves the grants as they are.
    pub(super) async fn ask_others(&self, handle: &AgentHandle) -> Result<(), EnrollError> {
        self.send(handle, self.request(handle)).await
    }

    async fn ask(&self, handle: &AgentHandle, wishes: &Wishes) -> Result<(), EnrollError> {
        let request = CredentialRequest {
            services: Some(wishes.services.clone()),
            tokens: wishes.tokens.clone(),
            ..self.request(handle)
        };
        if handle.info.role.is_server()
            && has_leader(&handle.view())
            && let Ok(issued) = handle.admission().issue(request.clone(), handle.own_ip()).await
        {
            self.adopt(handle, issued);
            return Ok(());
        }
        self.send(handle, request).await
    }

    async fn send(
        &self,
        handle: &AgentHandle,
        request: CredentialRequest,
    ) -> Result<(), EnrollError> {
        let tls = handle.keys().tls().ok_or_else(client::no_server)?;
        let name = tls.server_name(handle.info.label.as_str());
        let view = handle.view();
        let live = view.live_servers().filter(|m| !m.suspect).filter_map(View::server_addr);
        let live = Vec::from_iter(live.map(|addr| addr.to_string()));
        let own = view.local().and_then(View::server_addr).map(|addr| addr.to_string());
        drop(view);
        let mut servers = servers_to_ask(handle, &self.servers);
        servers.retain(|addr| Some(addr) != own.as_ref());
        servers.sort_by_key(|addr| !live.contains(addr));
        let issued = client::request_credential((&tls.certificates, &name), &servers, request);
        self.adopt(handle, issued.await?);
        Ok(())
    }

    fn adopt(&self, handle: &AgentHandle, issued: Issued) {
        let has_replica = handle.access().is_confirmed();
        handle.own_host().signing.credentials.send_modify(|credentials| {
            match &mut credentials.verifier {
                Some(known) if known.authority == issued.authority => {
                    if !has_replica {
                        known.is_enforced = issued.is_enforced;
                    }
                }
                other => *other = Some(Verifier::new(issued.authority, issued.is_enforced)),
            }
            credentials.is_presumed = false;
            credentials.seed = self.key.seed();
            credentials.issued = Some(issued);
        });
    }

    /// Keeps the credential and the grants current.
    pub(super) async fn renew(self, handle: AgentHandle) {
        until_enrolled(&handle, &self.token).await;
        let signing = &handle.own_host().signing;
        let mut changes = handle.local().changes();
        let mut announced = Announced::new(&handle);
        let mut schedule = Schedule::new();
        // `None` as long as a request is due without any difference.
        let mut answered = None;
        // The tokens in the last request that was answered.
        let mut shown = BTreeMap::new();
        let mut reported = None;
        let mut refused = BTreeSet::new();
        let mut excess = BTreeSet::new();
        loop {
            let wishes = grants::review(&handle, &announced);
            excess = grants::report_excess(&handle, &announced, &wishes, &excess);
            let difference = Difference::new(&handle, &wishes);
            let is_urgent = signing.is_urgent.swap(false, Ordering::Relaxed);
            // A grant must move to a new token at once, before an operator narrows the former one.
            let has_new_token =
                wishes.tokens.iter().any(|(name, new)| shown.get(name) != Some(new));
            if is_urgent || has_new_token || !wishes.offers.is_empty() {
                answered = None;
            } else if answered.is_some() && difference == Difference::default() {
                answered = Some(Difference::default());
            }
            let is_due = answered.as_ref() != Some(&difference);
            let can_wait = answered.is_some() && difference.missing.is_empty();
            if is_due && schedule.admits(&handle, is_urgent, can_wait) {
                match self.ask(&handle, &wishes).await {
                    Ok(()) => {
                        refused = grants::settle(&handle, &wishes, &refused);
                        answered = Some(difference);
                        shown.clone_from(&wishes.tokens);
                        schedule = Schedule::new();
                        reported = None;
                    }
                    Err(e) => {
                        schedule.back_off();
                        report(e, &mut reported);
                    }
                }
            }
            grants::keep_pending(&handle);
            sleep(MIN_INTERVAL).await;
            tokio::select! {
                biased;
                Ok(()) = changes.changed() => {
                    announced = Announced::new(&handle);
                }
                () = signing.wake.notified() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

/// Logs a failed request. A refusal is a warning, once, because it can keep this host out.
fn report(e: EnrollError, reported: &mut Option<EnrollError>) {
    if !e.is_temporary() && reported.as_ref() != Some(&e) {
        tracing::warn!(
            error = %e,
            "gossip credential refused: {e} (enforcing agents may refuse this one)"
        );
        *reported = Some(e);
    } else {
        tracing::debug!(error = %e, "gossip credential not renewed: {e}");
    }
}

/// Says when a request that is due may be sent.
struct Schedule {
    last_request: Instant,
    /// Shortest time between the last request and the next. Zero unless a request has failed.
    pause: Duration,
    backoff: Backoff,
    /// When a request that can wait has its turn.
    turn: Option<Instant>,
}

impl Schedule {
    fn new() -> Self {
        Self { last_request: Instant::now(), pause: Duration::ZERO, backoff: RETRY, turn: None }
    }

    fn back_off(&mut self) {
        self.last_request = Instant::now();
        let full = self.backoff.pause();
        self.pause = full - up_to(full / 4);
        // The next pause grows from the shortened one, so hosts that fail together drift apart.
        self.backoff.set(self.pause);
        self.backoff.grow();
    }

    fn admits(&mut self, handle: &AgentHandle, is_urgent: bool, can_wait: bool) -> bool {
        let view = handle.view();
        let waited = self.last_request.elapsed();
        let is_blind = !handle.own_host().signing.credentials.borrow().knows_authority();
        if is_urgent || is_blind && waited >= BLIND_INTERVAL {
            return true;
        }
        // Enforcement needs new servers, so an old one in its member list is a forgery.
        if has_old_server(&view) && !handle.own_host().enforces_hosts() {
            return false;
        }
        if can_wait {
            let spread = SPREAD_PER_MEMBER * u32::try_from(view.member_count()).unwrap_or(u32::MAX);
            if Instant::now() < *self.turn.get_or_insert_with(|| Instant::now() + up_to(spread)) {
                return false;
            }
        }
        has_leader(&view) && waited >= self.pause
    }
}
