//! `connect/ca` and `agent/connect`: certificates for services, and whether one may connect.

use quorate_agent::{handle::AgentHandle, servers::leaves::LEAF_POLL_INTERVAL};
use quorate_base::clock::timestamp;
use quorate_catalog::topics::Topic;
use quorate_certificates::{
    service::uri,
    tls::{ISSUED, IssuedAuthority, issued_authorities, key_type, pem, read_authority, signer},
};
use quorate_host::fs;
use serde::Serialize;
use serde_json::{Value, json};
use store::{
    access::{Access, Kind},
    authority::Root,
};
use tokio::time::{Instant, sleep};

use crate::{
    blocking::{self, jitter},
    body,
    call::Call,
    error::ApiError,
    reply::{Content, ReadMeta, Reply},
    state::ServerState,
};

/// The reply.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RootsJson {
    #[serde(rename = "ActiveRootID")]
    active: String,
    trust_domain: String,
    roots: Vec<RootJson>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RootJson {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    serial_number: u64,
    #[serde(rename = "SigningKeyID")]
    signing_key_id: String,
    external_trust_domain: String,
    not_before: String,
    not_after: String,
    root_cert: String,
    intermediate_certs: Option<Vec<String>>,
    active: bool,
    private_key_type: &'static str,
    private_key_bits: u32,
    create_index: u64,
    modify_index: u64,
}

impl RootJson {
    fn new(root: Option<&Root>, a: IssuedAuthority, active: bool) -> Self {
        let domain = root.map_or("", |root| root.domain.as_str());
        let index = root.and_then(|root| root.index).unwrap_or(1);
        let key = pem::certificates(&a.pem).ok();
        let key = key.and_then(|all| key_type(signer::parse(&all[0]).ok()?.public_key().raw));
        let (private_key_type, private_key_bits) = key.unwrap_or_default();
        Self {
            id: a.id,
            name: a.name,
            serial_number: a.serial.iter().take(7).fold(0, |n, byte| n << 8 | u64::from(*byte)),
            signing_key_id: a.key_id,
            external_trust_domain: domain.split('.').next().unwrap_or_default().to_owned(),
            not_before: timestamp(a.begin),
            not_after: timestamp(a.end),
            root_cert: a.pem,
            intermediate_certs: None,
            active,
            private_key_type,
            private_key_bits,
            create_index: index,
            modify_index: index,
        }
    }
}

/// `GET /v1/connect/ca/roots`. The CAs of agents follow, for programs that ask agents over
/// HTTPS, unless `?services-only` is set.
pub(crate) async fn roots(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let index = match call.query.has("index") {
        true => blocking::wait_for_change(server, call.query, &Topic::Intentions).await?,
        false => server.changes().index(&Topic::Intentions),
    };
    let query = call.query;
    let with_agents = !query.has("services-only") || query.get("services-only") == Some("false");
    let dir = server.config().data_dir.as_deref().filter(|_| with_agents);
    let text = dir.and_then(|dir| fs::read_to_string(dir.join(ISSUED)).ok());
    let issued = issued_authorities(&text.unwrap_or_default());
    server.access().catch_up().await;
    let signing = match server.access().roots().await {
        // Without a leader, programs can still reach agents over HTTPS.
        Err(_) if !issued.is_empty() => Vec::new(),
        known => known?,
    };
    let last = signing.len().saturating_sub(1);
    let own = signing.iter().enumerate().filter_map(|(place, root)| {
        Some(RootJson::new(Some(root), read_authority(&root.certificate)?, place == last))
    });
    let own: Vec<RootJson> = own.collect();
    let is_first = own.is_empty();
    let count = issued.len();
    let others = issued.into_iter().enumerate();
    let others = others.map(|(n, a)| RootJson::new(None, a, is_first && n + 1 == count));
    let roots: Vec<RootJson> = own.into_iter().chain(others).collect();
    if call.query.get("pem").is_some_and(|value| value != "false") {
        let pem: String = roots.into_iter().map(|root| root.root_cert).collect();
        return Ok(Reply::text(Content::Certificates, pem));
    }
    let active = roots.iter().find(|root| root.active).map(|root| root.id.clone());
    let trust_domain = signing.last().map(|root| root.domain.clone()).unwrap_or_default();
    let found = RootsJson { active: active.unwrap_or_default(), trust_domain, roots };
    let meta = Some(ReadMeta { index, known_leader: server.view().leader().is_some() });
    Ok(Reply { meta, ..Reply::json(&found, call.layout()) })
}

/// `GET /v1/agent/connect/ca/leaf/{service}`: a certificate with its key. With `index`, the request
/// waits for the next one.
pub(crate) async fn leaf(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let service = call.param;
    let waiting = call.query.blocking()?;
    let start = Instant::now();
    let leaf = loop {
        let root = handle.access().roots().await?.pop().ok_or(ApiError::NoAuthority)?;
        let wanted = (service, root.id.as_str());
        let leaf = handle.store().leaves.get(handle.store(), wanted, call.caller).await?;
        match &waiting {
            Some(w) if leaf.index == w.index && start.elapsed() < w.wait + jitter(w.wait) => {
                sleep(LEAF_POLL_INTERVAL).await;
            }
            _ => break (leaf, root),
        }
    };
    let (leaf, root) = leaf;
    let serial: Vec<String> = leaf.content.serial.iter().map(|b| format!("{b:02x}")).collect();
    let found = json!({
        "SerialNumber": serial.join(":"),
        "CertPEM": leaf.certificate,
        "PrivateKeyPEM": leaf.key,
        "Service": service,
        "ServiceURI": uri(&root.domain, handle.info.label.as_str(), service),
        "ValidAfter": timestamp(leaf.content.begin),
        "ValidBefore": timestamp(leaf.content.end),
        "CreateIndex": leaf.index,
        "ModifyIndex": leaf.index,
    });
    let meta = Some(ReadMeta { index: leaf.index, known_leader: true });
    Ok(Reply { meta, ..Reply::json(&found, call.layout()) })
}

/// The service in the name of a certificate.
fn service_in(uri: &str) -> Result<&str, ApiError> {
    let wrong =
        |what| ApiError::Parameter(format!("Bad request: ClientCertURI not a valid {what}"));
    let (_, path) = uri
        .strip_prefix("spiffe://")
        .and_then(|rest| rest.split_once('/'))
        .ok_or_else(|| wrong("Connect identifier"))?;
    match path.split('/').collect::<Vec<_>>()[..] {
        ["ns", _, "dc", _, "svc", service] if !service.is_empty() => Ok(service),
        _ => Err(wrong("Service identifier")),
    }
}

/// `POST /v1/agent/connect/authorize`: whether the owner of a certificate may connect to a service.
/// The agent decides alone, so this works without servers.
pub(crate) async fn authorize(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let (mut target, mut client) = (String::new(), String::new());
    body::read(call.body, |name, field| {
        match name {
            "target" => target = field.text()?.unwrap_or_default(),
            "clientcerturi" => client = field.text()?.unwrap_or_default(),
            "clientcertserial" | "targetnamespace" | "targetpartition" => {}
            _ => return Ok(body::is_empty(&field.value)),
        }
        Ok(true)
    })?;
    if target.is_empty() {
        let what = "Bad request: Target service must be specified";
        return Err(ApiError::Parameter(what.into()));
    }
    let source = service_in(&client)?;
    call.who().check(Kind::Service, &target, Access::Write)?;
    let gate = handle.access();
    if !gate.has_copy() {
        gate.catch_up().await;
        if !gate.has_copy() {
            return Err(ApiError::no_cluster(handle));
        }
    }
    let found: Value = gate.with_book(|acls| {
        let reason = match acls.intentions().deciding(source, &target) {
            Some(rule) => format!("Matched intention: {}", rule.shown()),
            None if acls.is_on() => "Default behavior configured by ACLs".into(),
            None => "ACLs disabled, access is allowed by default".into(),
        };
        json!({ "Authorized": acls.may_connect(source, &target), "Reason": reason })
    });
    Ok(Reply::json(&found, call.layout()))
}
