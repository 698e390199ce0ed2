//! `connect/ca` and `agent/connect`: certificates for services, and authorization of mesh
//! connections.

use quorate_agent::{
    handle::AgentHandle,
    servers::{StoreError, leaves::LEAF_POLL_INTERVAL},
};
use quorate_base::clock::timestamp;
use quorate_catalog::topics::Topic;
use quorate_certificates::{
    service::uri,
    tls::{ISSUED, IssuedAuthority, issued_authorities, key_type, pem, read_authority, signer},
};
use quorate_host::fs;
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

/// A CA in Consul's format. `root` is the stored record of a CA that signs service certificates, or
/// `None` for a CA that signs the agents' certificates.
fn root_json(ca: &IssuedAuthority, root: Option<&Root>, is_active: bool) -> Value {
    let domain = root.map_or("", |root| root.domain.as_str());
    let index = root.and_then(|root| root.index).unwrap_or(1);
    let key = pem::certificates(&ca.pem).ok();
    let key = key.and_then(|all| key_type(signer::parse(&all[0]).ok()?.public_key().raw));
    let (key_type, key_bits) = key.unwrap_or_default();
    json!({
        "ID": ca.id,
        "Name": ca.name,
        "SerialNumber": ca.serial.iter().take(7).fold(0_u64, |n, byte| n << 8 | u64::from(*byte)),
        "SigningKeyID": ca.key_id,
        "ExternalTrustDomain": domain.split('.').next().unwrap_or_default(),
        "NotBefore": timestamp(ca.begin),
        "NotAfter": timestamp(ca.end),
        "RootCert": ca.pem,
        "IntermediateCerts": null,
        "Active": is_active,
        "PrivateKeyType": key_type,
        "PrivateKeyBits": key_bits,
        "CreateIndex": index,
        "ModifyIndex": index,
    })
}

/// `GET /v1/connect/ca/roots`: the CAs that sign service certificates. Unless `?services-only` is
/// set, the CAs that sign agent certificates are listed after them, so that clients can verify an
/// agent's HTTPS certificate.
pub(crate) async fn roots(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let index = match call.query.has("index") {
        true => blocking::wait_for_change(server, call.query, &Topic::Intentions).await?,
        false => server.changes().index(&Topic::Intentions),
    };
    let query = call.query;
    let with_agents = !query.has("services-only") || query.get("services-only") == Some("false");
    let dir = if with_agents { server.config.data_dir.as_deref() } else { None };
    let text = dir.and_then(|dir| fs::read_to_string(dir.join(ISSUED)).ok());
    let issued = issued_authorities(&text.unwrap_or_default());
    server.access().catch_up().await;
    let signing = match server.access().roots().await {
        // The service CAs may be unavailable without a leader. Still return the CAs of agent
        // certificates (`issued`), so that clients can use HTTPS.
        Err(_) if !issued.is_empty() => Vec::new(),
        known => known?,
    };
    let last = signing.len().saturating_sub(1);
    let own = signing.iter().enumerate().filter_map(|(place, root)| {
        Some((read_authority(&root.certificate)?, Some(root), place == last))
    });
    let mut all = Vec::from_iter(own);
    let is_first = all.is_empty();
    let count = issued.len();
    let others = issued.into_iter().enumerate();
    all.extend(others.map(|(n, ca)| (ca, None, is_first && n + 1 == count)));
    if call.query.get("pem").is_some_and(|value| value != "false") {
        let pem: String = all.into_iter().map(|(ca, ..)| ca.pem).collect();
        return Ok(Reply::text(Content::Other("application/pem-certificate-chain"), pem));
    }
    let found = json!({
        "ActiveRootID": all.iter().find(|(.., is_active)| *is_active).map_or("", |(ca, ..)| &ca.id),
        "TrustDomain": signing.last().map_or("", |root| &root.domain),
        "Roots": Vec::from_iter(all.iter().map(|(ca, root, active)| root_json(ca, *root, *active))),
    });
    Ok(call.reply(&found).with_index(index, &server.view()))
}

/// `GET /v1/agent/connect/ca/leaf/{service}`: a service's certificate with its private key. A
/// blocking query waits until the certificate is renewed.
pub(crate) async fn leaf(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let service = call.param;
    let waiting = call.query.blocking()?;
    handle.store().permit_leaves(call.who(), call.caller).map_err(StoreError::Denied)?;
    let start = Instant::now();
    let (leaf, root) = loop {
        let roots = handle.access().roots().await?;
        let root = roots.last().cloned().ok_or(ApiError::NoAuthority)?;
        let wanted = (service, &roots[..]);
        let leaf = handle.store().leaves.get_from(handle.store(), wanted, call.caller).await?;
        let is_known = |(index, wait)| leaf.index == index && start.elapsed() < wait + jitter(wait);
        if !waiting.is_some_and(is_known) {
            break (leaf, root);
        }
        sleep(LEAF_POLL_INTERVAL).await;
    };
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
    let meta = Some(ReadMeta::of_leader(leaf.index));
    Ok(Reply { meta, ..call.reply(&found) })
}

/// The service name in a certificate's SPIFFE URI.
fn service_in(uri: &str) -> Result<&str, ApiError> {
    let wrong =
        |what| ApiError::Parameter(format!("Bad request: ClientCertURI not a valid {what}"));
    let parts = uri.strip_prefix("spiffe://").and_then(|rest| rest.split_once('/'));
    let (_, path) = parts.ok_or_else(|| wrong("Connect identifier"))?;
    match path.split('/').collect::<Vec<_>>()[..] {
        ["ns", _, "dc", _, "svc", service] if !service.is_empty() => Ok(service),
        _ => Err(wrong("Service identifier")),
    }
}

/// `POST /v1/agent/connect/authorize`: whether the owner of a certificate may connect to a service.
/// The agent decides alone, so this works without servers.
pub(crate) async fn authorize(handle: &AgentHandle, call: &Call<'_>) -> Result<Reply, ApiError> {
    let mut target = String::new();
    let mut client = String::new();
    body::read(call.body, |name, field| match name {
        "target" => field.read_into(&mut target),
        "clientcerturi" => field.read_into(&mut client),
        "clientcertserial" | "targetnamespace" | "targetpartition" => Ok(true),
        _ => Ok(body::is_empty(&field.value)),
    })?;
    if target.is_empty() {
        let what = "Bad request: Target service must be specified";
        return Err(ApiError::Parameter(what.into()));
    }
    let source = service_in(&client)?;
    call.who().check(Kind::Service, &target, Access::Write)?;
    call.who().check(Kind::Intention, &target, Access::Read)?;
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
            None => "Default behavior configured by ACLs".into(),
        };
        json!({ "Authorized": acls.may_connect(source, &target), "Reason": reason })
    });
    Ok(call.reply(&found))
}
