//! Follows the services with `provider = "nomad"` that the Nomad client of this host runs.
//!
//! Nomad's servers know the allocations and their services. Only the Nomad client knows the check
//! results, and it has no blocking query for them. So one loop runs blocking queries for this
//! node's allocations, and another polls the check results every second. The polling continues
//! while Nomad's servers are down.
//!
//! A module uses only those below it in this list:
//!
//! - `services` computes the services of an allocation.
//! - `job` knows which check belongs to which service.
//! - `md5` is the digest in the IDs of checks.

#[cfg(feature = "fuzzing")]
pub(crate) mod fuzz_tests;
mod job;
mod md5;
mod services;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use hyper::{StatusCode, header::HeaderValue};
use quorate_base::{persist::read_file, text::escape};
use quorate_certificates::tls::{Certificates, TlsSettings};
use quorate_host::thread::spawn_blocking;
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    api::{ApiEndpoint, Client, FetchError, REQUEST_TIMEOUT},
    config::{Address, NomadConfig},
    registrar::{Group, RESYNC_INTERVAL, RETRY_INTERVAL, Registrar},
};
use services::{Allocation, Entry, Results};

/// Time between two polls for check results.
const CHECK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The `wait` time of blocking queries to Nomad's servers.
const BLOCKING_WAIT: Duration = Duration::from_secs(60);
/// Shortest time between two requests for the list of this node's allocations.
const MIN_LIST_INTERVAL: Duration = Duration::from_millis(250);
/// For this long after an allocation changes, its service list is fetched again with every poll of
/// the checks. That is because the Nomad client registers services in a separate request, shortly
/// before or after it reports the change.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Largest file with a token, in bytes.
const MAX_TOKEN_BYTES: usize = 1 << 16;

/// What the loop that lists allocations passes to the loop that polls check results.
#[derive(Clone, Default)]
struct Listing {
    /// The API endpoint and the allocations that run on this node, once a list has arrived.
    known: Option<(Arc<ApiEndpoint>, Arc<[Allocation]>)>,
    /// Why the last attempt to list the allocations failed, if it did.
    failure: Option<String>,
}

/// Keeps the services of this host's Nomad allocations registered, and reconnects when Nomad
/// restarts. Never returns.
pub(super) async fn follow(config: NomadConfig, registrar: Registrar) {
    let local = "127.0.0.1:4646".to_owned();
    let default = if config.has_tls() { Address::Tls(local) } else { Address::Tcp(local) };
    let address = config.address.clone().unwrap_or(default);
    let (sender, mut listings) = watch::channel(Listing::default());
    let lists = async {
        loop {
            let Err(failure) = list(&config, &address, &sender).await;
            sender.send_modify(|listing| listing.failure = Some(explain(failure)));
            sleep(RETRY_INTERVAL).await;
        }
    };
    let mut rounds =
        CheckPoller { config: &config, registrar, client: None, known: BTreeMap::new() };
    let results = async {
        loop {
            // Poll the check results after the interval, or earlier if a new list of allocations
            // arrives.
            let _ = timeout(CHECK_POLL_INTERVAL, listings.changed()).await;
            let Listing { known, mut failure } = listings.borrow_and_update().clone();
            if let Some((api, allocations)) = &known {
                rounds.run(api, allocations, &mut failure).await;
            }
            match failure {
                Some(why) => rounds.registrar.lost(&format!("{address}: {why}")).await,
                None if known.is_some() => rounds.registrar.connected(&address),
                None => {}
            }
            rounds.registrar.apply();
        }
    };
    tokio::select! {
        () = lists => {}
        () = results => {}
    }
}

fn explain(e: FetchError) -> String {
    match &e {
        FetchError::Status { status: StatusCode::FORBIDDEN, .. } => format!(
            "{e}; set nomad.token to a token that may read the agent, the node and the jobs"
        ),
        FetchError::Status { status: StatusCode::BAD_REQUEST, said, .. }
            if said.contains("HTTPS") =>
        {
            format!("{e}; set nomad.ca_file, and use https:// in nomad.address")
        }
        _ => e.to_string(),
    }
}

/// Loads the ACL token and the TLS certificates for requests to Nomad at `address`.
fn open(config: &NomadConfig, address: Address) -> Result<ApiEndpoint, String> {
    let token = match &config.token_file {
        Some(path) => {
            let bytes = read_file(path, MAX_TOKEN_BYTES).map_err(|e| e.to_string())?;
            let file = format!("nomad.token_file {}", path.display());
            let bytes = bytes.ok_or_else(|| format!("{file} does not exist"))?;
            if bytes.len() > MAX_TOKEN_BYTES {
                return Err(format!("{file} is too large; the limit is {MAX_TOKEN_BYTES} bytes"));
            }
            Some(bytes)
        }
        None => config.token.clone().map(String::into_bytes),
    };
    let token = token.map(|bytes| HeaderValue::from_bytes(bytes.trim_ascii())).transpose();
    let token = token.map_err(|_| "the token has several lines; use only its secret ID")?;
    let settings = TlsSettings {
        ca_file: config.ca_file.clone(),
        cert_file: config.cert_file.clone(),
        key_file: config.key_file.clone(),
        verify_server_hostname: true,
        trusts_host: true,
        ..TlsSettings::default()
    };
    let mut tls = None;
    if matches!(address, Address::Tls(_)) {
        let certificates = Certificates::new(settings).map_err(|e| e.to_string())?;
        tls = Some((certificates, config.tls_server_name.clone()));
    }
    Ok(ApiEndpoint { address, tls, token })
}

/// Watches this node's allocations with blocking queries, and publishes each result on `sender`.
/// Returns only when a request fails.
async fn list(
    config: &NomadConfig,
    address: &Address,
    sender: &watch::Sender<Listing>,
) -> Result<Infallible, FetchError> {
    let settings = config.clone();
    let address = address.clone();
    let api = spawn_blocking(move || open(&settings, address)).await.map_err(|e| e.to_string());
    let api = Arc::new(api.flatten().map_err(FetchError::Config)?);
    let mut client = Client::new(Arc::clone(&api));
    let own: Value = client.get("/v1/agent/self").await?;
    let Some(node) = own["stats"]["client"]["node_id"].as_str().map(escape) else {
        let why = "this Nomad agent is no client and runs no services; use nomad { } on the hosts \
                   of Nomad's clients";
        return Err(FetchError::Config(why.into()));
    };
    drop(own);
    let mut index = 0;
    loop {
        let path =
            format!("/v1/node/{node}/allocations?index={index}&wait={}s", BLOCKING_WAIT.as_secs());
        let time = if index == 0 { REQUEST_TIMEOUT } else { BLOCKING_WAIT + 2 * REQUEST_TIMEOUT };
        let (all, new) = client.get_indexed::<Option<Vec<Allocation>>>(&path, time).await?;
        index = new;
        let running = all.into_iter().flatten().map(Allocation::slim).filter(|a| a.counts(config));
        let known = Some((Arc::clone(&api), running.collect()));
        sender.send_replace(Listing { known, failure: None });
        sleep(MIN_LIST_INTERVAL).await;
    }
}

/// What Nomad's servers last reported about an allocation.
struct CachedAllocation {
    /// The index of the allocation's last change.
    modify_index: u64,
    /// When this agent first saw `modify_index`.
    changed_at: Instant,
    /// The allocation's service registrations, and when they were read.
    entries: Option<(Vec<Entry>, Instant)>,
}

/// The state of the loop that polls check results and updates the registrar.
struct CheckPoller<'a> {
    config: &'a NomadConfig,
    registrar: Registrar,
    client: Option<(Arc<ApiEndpoint>, Client)>,
    known: BTreeMap<String, CachedAllocation>,
}

impl CheckPoller<'_> {
    /// Polls Nomad for the services and check results of the allocations in `all`, and passes them
    /// to the registrar. If `failure` is already set, Nomad's servers count as down and only check
    /// results are polled. A failed request sets `failure`.
    async fn run(
        &mut self,
        api: &Arc<ApiEndpoint>,
        all: &[Allocation],
        failure: &mut Option<String>,
    ) {
        let runs = |id: &str| all.iter().any(|allocation| allocation.id == id);
        self.known.retain(|id, _| runs(id));
        for id in self.registrar.owners().iter().filter(|id| !runs(id)) {
            self.registrar.set(id, Group::default());
        }
        self.registrar.apply();
        self.client.take_if(|(old, _)| !Arc::ptr_eq(old, api));
        let new = || (Arc::clone(api), Client::new(Arc::clone(api)));
        let (_, client) = self.client.get_or_insert_with(new);
        let mut has_servers = failure.is_none();
        for allocation in all {
            let id = escape(&allocation.id);
            let namespace = escape(&allocation.namespace);
            let modify_index = allocation.modify_index;
            let now = Instant::now();
            let known = self.known.entry(allocation.id.clone());
            let known =
                known.or_insert(CachedAllocation { modify_index, changed_at: now, entries: None });
            if known.modify_index != modify_index {
                known.modify_index = modify_index;
                known.changed_at = now;
            }
            let is_fresh =
                |at: Instant| at > known.changed_at + SETTLE_TIME && at.elapsed() < RESYNC_INTERVAL;
            if has_servers && !known.entries.as_ref().is_some_and(|(_, at)| is_fresh(*at)) {
                let path = format!("/v1/allocation/{id}/services?namespace={namespace}");
                match client.get::<Option<_>>(&path).await {
                    Ok(list) => known.entries = Some((list.unwrap_or_default(), Instant::now())),
                    // The allocation is gone. Its services are removed when the next list of
                    // allocations arrives.
                    Err(FetchError::Status { status: StatusCode::NOT_FOUND, .. }) => {}
                    Err(e) => {
                        has_servers = false;
                        *failure = Some(explain(e));
                    }
                }
            }
            let Some((entries, _)) = &known.entries else { continue };
            let mut results = Results::new();
            if allocation.has_checks() && !entries.is_empty() {
                let path = format!("/v1/client/allocation/{id}/checks?namespace={namespace}");
                match client.get::<Option<_>>(&path).await {
                    Ok(new) => results = new.unwrap_or_default(),
                    Err(e) => {
                        let is_down = !matches!(e, FetchError::Status { .. });
                        failure.get_or_insert(explain(e));
                        if is_down {
                            return;
                        }
                    }
                }
            }
            let before = self.registrar.services(&allocation.id);
            let group = services::of(allocation, entries, &results, before, self.config);
            self.registrar.set(&allocation.id, group);
        }
    }
}
