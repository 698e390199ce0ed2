//! Reads records from Consul's HTTP API during a live migration.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use http_body_util::BodyExt as _;
use hyper::{
    HeaderMap, StatusCode,
    body::{Bytes, Incoming},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use store::{
    consul::NoteTopic,
    live_acls::{self, AclKind},
    state::{Key, migration::is_for_logins},
};

use super::{
    bridge::{Bridge, ConsulRequest, ConsulResponse},
    error::{MigrationError, failed},
};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const MAX_RESPONSE_BYTES: usize = 256 << 20;
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for Consul's health report. It is short because monitoring does not wait much longer.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(4);
/// The status of a member that has left, in Serf.
const LEFT: u64 = 3;

/// Consul's policies and auth methods, by API path. Consul's lists omit their content but have the
/// `ModifyIndex`, so only changed records are fetched again.
pub(super) type RecordCache = BTreeMap<String, Value>;
pub(super) type Entries = BTreeMap<Key, Bytes>;
pub(super) type Notes = BTreeSet<(NoteTopic, String)>;

pub(super) fn consul_index(headers: &HeaderMap) -> Option<u64> {
    headers.get("x-consul-index")?.to_str().ok()?.parse().ok()
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Reads from the local Consul agent with one token. All reads are linearizable.
#[derive(Clone, Copy)]
pub struct ConsulApi<'a> {
    pub(super) bridge: &'a Bridge,
    pub(super) secret: &'a str,
}

impl<'a> ConsulApi<'a> {
    /// Creates a reader that sends the token `secret`.
    pub const fn new(bridge: &'a Bridge, secret: &'a str) -> Self {
        Self { bridge, secret }
    }

    async fn send(self, path: &str) -> Result<ConsulResponse, MigrationError> {
        let target = &format!("/v1/{path}{}consistent", if path.contains('?') { '&' } else { '?' });
        let timeout = if path == "snapshot" { SNAPSHOT_TIMEOUT } else { REQUEST_TIMEOUT };
        let request =
            ConsulRequest { method: "GET", target, token: self.secret, body: &[], timeout };
        Box::pin(self.bridge.send(request)).await
    }

    pub(super) async fn get(self, path: &str) -> Result<ConsulResponse, MigrationError> {
        successful(path, self.send(path).await?).await
    }

    pub(super) async fn read<T: DeserializeOwned>(self, path: &str) -> Result<T, MigrationError> {
        parse(path, self.send(path).await?).await
    }

    /// Reads a token from Consul. `None` if it does not exist, or ACLs are off.
    pub(super) async fn token(self, accessor: &str) -> Result<Option<Value>, MigrationError> {
        let path = &format!("acl/token/{accessor}");
        match self.send(path).await? {
            sent if matches!(sent.0.status().as_u16(), 401 | 403 | 404) => Ok(None),
            sent => parse(path, sent).await,
        }
    }

    /// Whether our token has `acl:write`, without which Consul hides secrets. `own` is the token's
    /// record in Consul.
    pub(super) async fn is_management(self, own: &Value) -> Result<bool, MigrationError> {
        let shown = self.token(text(&own["AccessorID"])).await?;
        Ok(shown.is_some_and(|token| token["SecretID"] == self.secret))
    }

    /// Whether Consul answers 403 to a write without effect: renewing a session that does not
    /// exist.
    pub(super) async fn refuses_writes(self) -> Result<bool, MigrationError> {
        let target = "/v1/session/renew/00000000-0000-0000-0000-000000000000";
        let timeout = REQUEST_TIMEOUT;
        let request =
            ConsulRequest { method: "PUT", target, token: self.secret, body: &[], timeout };
        Ok(Box::pin(self.bridge.send(request)).await?.0.status() == StatusCode::FORBIDDEN)
    }

    /// Reads the list `/v1/acl/NAME` from Consul. The result is empty if ACLs are off.
    pub(super) async fn acl_list(self, name: &str) -> Result<Vec<Value>, MigrationError> {
        let path = &format!("acl/{name}");
        match self.send(path).await? {
            sent if sent.0.status() == StatusCode::UNAUTHORIZED => Ok(Vec::new()),
            sent => parse(path, sent).await,
        }
    }

    /// Reads each of `paths` from Consul, and returns the highest `X-Consul-Index`.
    pub(super) async fn last_index(self, paths: &[&str]) -> Result<u64, MigrationError> {
        let mut last = 0;
        for path in paths {
            let sent = self.send(path).await?;
            last = last.max(consul_index(sent.0.headers()).unwrap_or(0));
            // Tolerate the errors that Consul returns when ACLs or the service mesh are off.
            if !matches!(sent.0.status().as_u16(), 401 | 404) && !path.starts_with("connect/") {
                successful(path, sent).await?;
            }
        }
        Ok(last)
    }

    /// The names of Consul's members that have not left, in lower case.
    pub(super) async fn hosts(self) -> Result<BTreeSet<String>, MigrationError> {
        let all: Vec<Value> = self.read("agent/members").await?;
        if all.is_empty() {
            let why = "the token sees no members in Consul; use a management token";
            return Err(failed(why));
        }
        let present = all.iter().filter(|member| member["Status"] != LEFT);
        Ok(present.map(|member| text(&member["Name"]).to_lowercase()).collect())
    }

    /// Reads the health report of Consul's Autopilot. If Consul gives none, returns a report in
    /// which `Healthy` is false and `Error` says why.
    pub async fn health(self) -> Value {
        let path = "operator/autopilot/health";
        let asking = async {
            let mut sent = self.send(path).await?;
            // Consul sends a valid report with status 429 if a server is unhealthy.
            if sent.0.status() == StatusCode::TOO_MANY_REQUESTS {
                *sent.0.status_mut() = StatusCode::OK;
            }
            parse::<Value>(path, sent).await
        };
        let error = match tokio::time::timeout(HEALTH_TIMEOUT, asking).await {
            Ok(Ok(health)) if health["Healthy"].is_boolean() => return health,
            Ok(Ok(_)) => format!("Consul's /v1/{path} has an unknown format"),
            Ok(Err(e)) => e.to_string(),
            Err(_) => {
                format!("no answer from Consul at {} within {HEALTH_TIMEOUT:?}", self.bridge.url)
            }
        };
        json!({"Healthy": false, "FailureTolerance": 0, "Error": error})
    }

    /// Fetches the whole record for `stub`, an element of a list, unless the cache has that
    /// version.
    async fn complete(
        self,
        path: String,
        stub: &Value,
        cache: &mut RecordCache,
    ) -> Result<Value, MigrationError> {
        if cache.get(&path).is_none_or(|known| known["ModifyIndex"] != stub["ModifyIndex"]) {
            cache.insert(path.clone(), self.read(&path).await?);
        }
        Ok(cache[&path].clone())
    }

    /// Converts Consul's ACL `records`, together with all its roles and policies, to store entries.
    /// Also returns the notes on what the conversion of `records` changes or leaves out.
    pub(super) async fn convert(
        self,
        records: Vec<(AclKind, Value)>,
        cache: &mut RecordCache,
    ) -> Result<(Entries, Notes), MigrationError> {
        if records.is_empty() {
            return Ok(Default::default());
        }
        let roles = self.acl_list("roles").await?;
        let mut grants = Vec::from_iter(roles.into_iter().map(|role| (AclKind::Role, role)));
        let mut stubs = self.acl_list("policies").await?;
        // Sort by ID so that global-management comes first, as in a snapshot. The conversion learns
        // from that policy which rules this version of Consul knows.
        stubs.sort_by(|a, b| text(&a["ID"]).cmp(text(&b["ID"])));
        for stub in stubs {
            let path = format!("acl/policy/{}", text(&stub["ID"]));
            grants.push((AclKind::Policy, self.complete(path, &stub, cache).await?));
        }
        let converted =
            quorate_host::thread::spawn_blocking(move || convert_with(records, &grants));
        converted.await.map_err(failed)?.map_err(failed)
    }

    /// Converts all of Consul's auth methods and binding rules to store entries. Also returns notes
    /// on what the conversion changes or leaves out.
    pub(super) async fn logins(
        self,
        cache: &mut RecordCache,
    ) -> Result<(Entries, Notes), MigrationError> {
        let rules = self.acl_list("binding-rules").await?.into_iter();
        let mut records = Vec::from_iter(rules.map(|rule| (AclKind::BindingRule, rule)));
        for stub in self.acl_list("auth-methods").await? {
            let path = format!("acl/auth-method/{}", text(&stub["Name"]));
            records.push((AclKind::AuthMethod, self.complete(path, &stub, cache).await?));
        }
        let (mut entries, notes) = self.convert(records, cache).await?;
        entries.retain(|key, _| is_for_logins(key));
        Ok((entries, notes))
    }
}

/// Converts Consul's ACL `records`, which may refer to the roles and policies in `grants`. Also
/// returns notes on what the conversion changes or omits, except for `grants`: a changed role or
/// policy is copied with a full snapshot, which has those notes.
fn convert_with(
    mut records: Vec<(AclKind, Value)>,
    grants: &[(AclKind, Value)],
) -> io::Result<(Entries, Notes)> {
    records.extend_from_slice(grants);
    let (entries, report) = live_acls::convert(&records)?;
    let mut notes = Notes::from_iter(report.notes_with_topics());
    if !notes.is_empty() {
        let (_, of_grants) = live_acls::convert(grants)?;
        for note in of_grants.notes_with_topics() {
            notes.remove(&note);
        }
    }
    Ok((entries, notes))
}

/// Waits for the next part of a response. Returns `None` at its end.
pub(super) async fn next_part(body: &mut Incoming) -> Option<io::Result<Bytes>> {
    let Ok(frame) = tokio::time::timeout(REQUEST_TIMEOUT, body.frame()).await else {
        return Some(Err(io::ErrorKind::TimedOut.into()));
    };
    Some(match frame? {
        Ok(frame) => Ok(frame.into_data().unwrap_or_default()),
        Err(_) => Err(io::ErrorKind::UnexpectedEof.into()),
    })
}

/// Reads a whole response of at most `limit_bytes`.
pub(super) async fn collect(
    mut body: Incoming,
    limit_bytes: usize,
) -> Result<Vec<u8>, MigrationError> {
    let mut whole = Vec::new();
    while let Some(part) = next_part(&mut body).await {
        whole.extend_from_slice(&part.map_err(|e| failed(format!("Consul's response: {e}")))?);
        if whole.len() > limit_bytes {
            return Err(failed(format!("Consul's response: more than {limit_bytes} bytes")));
        }
    }
    Ok(whole)
}

async fn successful(path: &str, sent: ConsulResponse) -> Result<ConsulResponse, MigrationError> {
    let (response, connection) = sent;
    let status = response.status();
    if status.is_success() {
        return Ok((response, connection));
    }
    let why = collect(response.into_body(), 1024).await.unwrap_or_default();
    let why = String::from_utf8_lossy(&why).trim().to_owned();
    Err(MigrationError::Refused { path: path.into(), status, why })
}

async fn parse<T: DeserializeOwned>(path: &str, sent: ConsulResponse) -> Result<T, MigrationError> {
    let (response, _connection) = successful(path, sent).await?;
    let body = collect(response.into_body(), MAX_RESPONSE_BYTES).await?;
    serde_json::from_slice(&body).map_err(|e| failed(format!("Consul's /v1/{path}: {e}")))
}
