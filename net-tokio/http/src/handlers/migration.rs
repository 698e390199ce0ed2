//! `/v1/agent/migration`: whether this host can move from Consul, and what would be lost.

pub(crate) mod rehearsal;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::atomic::AtomicBool,
    time::Duration,
};

use hyper::{HeaderMap, body::Bytes};
use quorate_agent::handle::AgentHandle;
use quorate_host::thread;
use serde_json::{Value, json};
use store::{
    access::{Access, Caller, Kind},
    archive::{Extras, Joined},
    consul::{self, NoteTopic, Origin, caveats::Caveat},
    manage::ops::{MoveHost, MoveHostBack, ReadLosses, RecheckLosses},
    state::migration::{Fence, Phase},
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use super::{
    consul::consul_extras,
    overview, preflight,
    snapshot::{MAX_QUEUED_PARTS, feed},
};
use crate::{
    bridge::{Bridge, ask_leader, failed, token_for_consul},
    budget::Budget,
    call::Call,
    consul_api::{ConsulApi, MigrationError, Notes, REQUEST_TIMEOUT, RecordCache, items, text},
    error::ApiError,
    permit::{Permission, Permit},
    query::Query,
    reply::Reply,
    state::ServerState,
};

const MAX_NOTES: usize = 200;
/// How long a request with `?fresh` waits for the leader to examine a new snapshot of Consul. After
/// the timeout, the results for the previous snapshot are used.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(30);

fn consul<'a>(server: &'a ServerState, call: &Call<'a>) -> Result<ConsulApi<'a>, ApiError> {
    let missing = "this agent takes no part in a migration; start it with -consul-addr";
    let bridge = server.config.bridge.as_ref().ok_or(ApiError::Parameter(missing.into()))?;
    Ok(ConsulApi::new(bridge, token_for_consul(server, call.caller)))
}

/// `GET /v1/agent/migration`: this host's ports, and the obstacles to moving it from Consul. With
/// `?fresh`, the leader first checks again which records would be lost.
pub(crate) async fn show(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let consul = consul(server, call)?;
    let bridge = consul.bridge;
    let mut shown = json!({"Redirect": bridge.redirect});
    // `Finished` is final, so in that phase there is no need to ask the leader.
    if bridge.phase() != Phase::Finished {
        let agent = consul.read::<Value>("agent/self").await.map_err(ApiError::from);
        let checked = match &agent {
            Ok(agent) => check_agent(server, consul, agent).await.map_err(|e| e.to_string()),
            Err(e) => Err(e.to_string()),
        };
        let mut progress = bridge.progress(server).await?;
        let can_copy = agent.is_ok() && progress.phase == Phase::Forwarding && !progress.is_stalled;
        if call.query.has("fresh") && progress.has_losses && can_copy {
            // Ignore errors, because a leader of version 0.5.0 refuses this operation.
            let copying = bridge.until_copied(server, |node| RecheckLosses { node });
            let _ = timeout(RECHECK_TIMEOUT, Box::pin(copying)).await;
            progress = bridge.progress(server).await?;
        }
        shown["Obstacle"] = json!(checked.as_ref().err());
        let services = match &agent {
            Ok(_) => consul.read("agent/services").await?,
            Err(_) => Value::Null,
        };
        let mut losses = preflight::sidecar_losses(server, &services);
        if let Ok(Some(caveat)) = checked {
            losses.insert("auto-encrypt".into(), caveat.to_string());
        }
        let mut risks = Vec::from_iter(losses.values().cloned());
        if progress.has_losses {
            let of_records = "records are left out or changed; 'quorate migrate status' lists them";
            for name in loss_names(server).await {
                losses.entry(name).or_insert_with(|| of_records.into());
            }
            risks.push(of_records.into());
        }
        shown["Risks"] = json!(risks);
        shown["Losses"] = json!(losses);
        if let Ok(agent) = &agent {
            let members = consul.read("agent/members").await.unwrap_or_default();
            shown["Preflight"] = preflight::examine(server, agent, &members);
        }
        shown["HasCopy"] = (progress.copied > 0 && !progress.is_stalled).into();
    }
    if bridge.phase() == Phase::Finished {
        let behind = bridge.leads_to_quorate(&bridge.private_url).await;
        shown["HasPorts"] = (behind == Some(true)).into();
        shown["IsFinished"] = true.into();
    }
    Ok(call.reply(&shown))
}

/// Asks the leader which kinds of Consul's data the migration would lose. A leader of version 0.5.0
/// cannot name them, so the result is then `other`.
async fn loss_names(handle: &AgentHandle) -> Vec<String> {
    let names = ask_leader(handle, &Caller::Anybody, |node| ReadLosses { node }).await;
    names.ok().filter(|names| !names.is_empty()).unwrap_or_else(|| vec!["other".into()])
}

/// `/v1/agent/migration`: `PUT` records that this host has moved to quorate, and `DELETE` that it
/// is about to go back to Consul.
pub(crate) async fn host(
    server: &ServerState,
    call: &Call<'_>,
    has_moved: bool,
) -> Result<Reply, ApiError> {
    let done = if has_moved {
        let consul = consul(server, call)?;
        let bridge = consul.bridge;
        check_agent(server, consul, &consul.read("agent/self").await?).await?;
        if bridge.redirect.is_some() && bridge.leads_to_quorate(&bridge.url).await != Some(true) {
            let why = "is not redirected; run 'quorate migrate host' on this agent's host";
            return Err(failed(format!("{} {why}", bridge.url)));
        }
        ask_leader(server, call.caller, |node| MoveHost { node }).await?
    } else {
        let done = ask_leader(server, call.caller, |node| MoveHostBack { node }).await?;
        if server.config.bridge.is_some() {
            // The host goes back to Consul. Forget the user events, as a restart of Consul would,
            // or watches would get them again when the host next moves to quorate.
            server.events().hide_all();
        }
        done
    };
    Ok(call.reply(&done))
}

async fn has_other_default_token(server: &ServerState, bridge: &Bridge) -> Result<bool, ApiError> {
    let ours = server.access().caller(&Caller::Anybody);
    let theirs = ConsulApi::new(bridge, "").token("self").await?.unwrap_or_default();
    // Consul resolves both default tokens, so a token that it does not know counts as anonymous.
    let ours = ConsulApi::new(bridge, token_for_consul(server, &ours)).token("self").await?;
    let secret = |token: Value| token["SecretID"].as_str().unwrap_or("anonymous").to_owned();
    Ok(secret(theirs) != secret(ours.unwrap_or_default()))
}

/// Compares the local Consul agent's configuration with ours. Fails if clients would still reach
/// Consul, or get other permissions, after this host moves to quorate. Returns a warning if Consul
/// uses `auto_encrypt`, for the operator to accept or not.
async fn check_agent(
    server: &ServerState,
    consul: ConsulApi<'_>,
    agent: &Value,
) -> Result<Option<Caveat>, ApiError> {
    let bridge = consul.bridge;
    let has_other_default = has_other_default_token(server, bridge).await?;
    let config = &agent["DebugConfig"];
    let grpc = &server.info.grpc;
    let is_restricted = config["AllowWriteHTTPFrom"].get(0).is_some();
    let refuses_writes = is_restricted && consul.refuses_writes().await?;
    // From Consul 1.14 on, `ports.grpc` has no TLS, so quorate must not use TLS on that port.
    let has_other_protocol = config.get("GRPCTLSAddrs").is_some()
        && grpc.tls_addrs.iter().any(|addr| config["GRPCPort"] == addr.port());
    // Consul's servers open port 8503 for cluster peering by default. That port need not be
    // redirected to quorate.
    let is_for_peering = |url: &str| agent["Config"]["Server"] == true && url.ends_with(":8503");
    let has_tls = !server.info.https_addrs.is_empty() || !grpc.tls_addrs.is_empty();
    let lists = ["HTTPAddrs", "HTTPSAddrs", "DNSAddrs", "GRPCAddrs", "GRPCTLSAddrs"];
    let all = lists.iter().flat_map(|list| items(&config[list])).map(text);
    let redirected = bridge.redirect.iter().flat_map(|r| r.api.iter().chain(&r.dns));
    let is_redirected = |url: &str| {
        let addr = url.split_once("://").and_then(|(_, addr)| addr.parse::<SocketAddr>().ok());
        addr.is_some_and(|addr| {
            let mut at_port = redirected.clone().filter(|own| own.port() == addr.port());
            at_port.any(|own| own.ip() == addr.ip() || own.ip().is_unspecified())
        })
    };
    let others = Vec::from_iter(all.filter(|url| !is_redirected(url) && !is_for_peering(url)));
    let why = match text(&agent["Config"]["NodeName"]) {
        other if other != server.info.name.as_str() => {
            format!("is the node {other:?}; give quorate the same node_name")
        }
        _ if bridge.redirect.is_none() && others.len() > 1 => {
            format!("listens on {others:?}; give quorate the same ports, or leave Consul only one")
        }
        _ if bridge.redirect.is_some() && !others.is_empty() => {
            format!("also listens on {others:?}; give both the same client_addr and ports")
        }
        _ if has_other_default && preflight::forgets_tokens(agent) => {
            "has another acl.tokens.default, and does not persist tokens; give both the same".into()
        }
        _ if has_other_default => "has another acl.tokens.default; give both the same".into(),
        _ if refuses_writes => "refuses writes from this host; see allow_write_http_from".into(),
        _ if has_other_protocol => "has gRPC without TLS; give quorate ports.grpc_tls = -1".into(),
        _ if has_tls && config["AutoEncryptTLS"] == true => {
            return Ok(Some(Caveat::AutoEncrypt));
        }
        _ => return Ok(None),
    };
    Err(failed(format!("the Consul agent at {} {why}", bridge.url)))
}

/// The port that DNS shows for a service. From Consul 1.22 on, a service can have several named
/// `Ports`, of which the one marked `Default` counts.
fn default_port(service: &Value) -> u64 {
    let named = items(&service["Ports"]).find(|port| port["Default"] == true);
    named.unwrap_or(service)["Port"].as_u64().unwrap_or(0)
}

/// The fields of an object that `keeps` accepts.
fn fields(object: &Value, keeps: impl Fn(&str, &Value) -> bool) -> Value {
    let mut all = object.as_object().cloned().unwrap_or_default();
    all.retain(|name, value| keeps(name, value));
    Value::Object(all)
}

/// The names and values of the fields to compare between Consul's and quorate's catalogs. Values
/// that Consul derives itself are left out, because they depend on its version.
type Details = Vec<(&'static str, Value)>;

fn node_details(node: &Value) -> Details {
    let addresses = fields(&node["TaggedAddresses"], |_, address| *address != node["Address"]);
    let meta = fields(&node["Meta"], |name, _| !name.starts_with("consul-"));
    vec![("Meta", meta), ("TaggedAddresses", addresses)]
}

fn service_details(service: &Value) -> Details {
    let addresses = fields(&service["TaggedAddresses"], |name, tagged| {
        let is_derived = name.contains("_ipv") && tagged["Address"] == service["Address"];
        !is_derived && !name.starts_with("consul-")
    });
    let weights = match ["Passing", "Warning"].map(|of| service["Weights"][of].as_u64()) {
        [Some(passing @ 1..), warning] => [passing, warning.unwrap_or(0)],
        _ => [1, 1],
    };
    let proxy = &service["Proxy"];
    let upstreams = items(&proxy["Upstreams"]).filter(|to| to["CentrallyConfigured"] != true);
    let upstreams = BTreeSet::from_iter(
        upstreams
            .map(|to| (text(&to["DestinationName"]), to["LocalBindPort"].as_u64().unwrap_or(0))),
    );
    vec![
        ("Meta", fields(&service["Meta"], |_, _| true)),
        ("Weights", json!(weights)),
        ("TaggedAddresses", addresses),
        ("SocketPath", text(&service["SocketPath"]).into()),
        ("EnableTagOverride", (service["EnableTagOverride"] == true).into()),
        ("Kind", text(&service["Kind"]).into()),
        ("Connect.Native", (service["Connect"]["Native"] == true).into()),
        ("Proxy.DestinationServiceName", text(&proxy["DestinationServiceName"]).into()),
        ("Proxy.Upstreams", json!(upstreams)),
    ]
}

/// Collects a catalog's nodes and instances that are not critical, for comparison. Each entry has
/// the values that lookups return, the status of its own checks, and further fields. The status
/// matters because `?passing` omits warnings.
fn healthy(
    nodes: &Value,
    is_wanted: impl Fn(&Value) -> bool,
) -> BTreeMap<String, (Value, &'static str, Details)> {
    let mut all = BTreeMap::new();
    // Skip nodes imported from Consul's cluster peers. The migration reports separately that
    // peerings are lost.
    for node in items(nodes).filter(|node| text(&node["PeerName"]).is_empty() && is_wanted(node)) {
        let [critical, warning] = ["critical", "warning"].map(|status| {
            let checks = items(&node["Checks"]).filter(|check| check["Status"] == status);
            BTreeSet::from_iter(checks.map(|check| text(&check["ServiceID"])))
        });
        let status = |id: &str| if warning.contains(id) { "warning" } else { "passing" };
        if critical.contains("") {
            continue;
        }
        let shown = (node["Address"].clone(), status(""), node_details(node));
        all.insert(format!("node {}", node["Node"]), shown);
        for service in items(&node["Services"]) {
            let [id, name, address] = ["ID", "Service", "Address"].map(|f| text(&service[f]));
            // Skip the `consul` service, under which each cluster lists its own servers.
            if id != "consul" && !critical.contains(id) {
                let tags = BTreeSet::from_iter(items(&service["Tags"]).map(text));
                let shown = json!([name, address, default_port(service), tags]);
                all.insert(
                    format!("service {id:?} on {}", node["Node"]),
                    (shown, status(id), service_details(service)),
                );
            }
        }
    }
    all
}

/// `GET /v1/agent/migration/differences`: compares the catalogs of Consul and quorate.
pub(crate) async fn differences(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    // Require read access to everything, or differences in hidden records would go unnoticed.
    for kind in [Kind::Node, Kind::Service] {
        let allowed = call.permit.who().check(kind, "", Access::Read);
        allowed
            .map_err(|_| failed(r#"the token must read node_prefix "" and service_prefix """#))?;
    }
    Ok(call.reply(&compare(server, consul(server, call)?, call, |_| true).await?))
}

/// Compares the catalogs of Consul and quorate before quorate takes over Consul's data. External
/// nodes are left out, because that step copies them from Consul again.
pub(crate) async fn differences_of_hosts(
    handle: &AgentHandle,
    consul: ConsulApi<'_>,
) -> Result<BTreeSet<String>, ApiError> {
    let caller = &Caller::new(consul.secret);
    let call = Call {
        path: "",
        param: "",
        query: &Query::default(),
        body: &[],
        upload: None,
        accepted: "",
        headers: &HeaderMap::new(),
        caller,
        permit: &Permit::check(Permission::Filtered, handle, caller, "").await?,
        past: handle.history(),
        filter: None,
        central_config: None,
        has_hidden: &AtomicBool::new(false),
        budget: &Budget::single(),
    };
    let is_host = |node: &Value| handle.view().member_by_name(text(&node["Node"])).is_some();
    compare(handle, consul, &call, is_host).await
}

/// Compares the selected nodes in the catalogs of Consul and quorate. Returns a line per
/// difference.
async fn compare(
    handle: &AgentHandle,
    consul: ConsulApi<'_>,
    call: &Call<'_>,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<BTreeSet<String>, ApiError> {
    let theirs: Value = consul.read("internal/ui/nodes").await?;
    if items(&theirs).next().is_none() {
        return Err(failed(
            "the token sees no nodes in Consul; it needs node:read and service:read",
        ));
    }
    let ours = overview::nodes(&handle.view(), &handle.info, call).body;
    let ours = serde_json::from_slice(&ours).map_err(failed)?;
    let theirs = healthy(&theirs, &is_wanted);
    let ours = healthy(&ours, &is_wanted);
    let names = BTreeSet::from_iter(theirs.keys().chain(ours.keys()));
    let lines = names.into_iter().filter_map(|name| match (theirs.get(name), ours.get(name)) {
        (Some((a, ..)), Some((b, ..))) if a != b => {
            Some(format!("{name}: {a} in Consul, {b} in quorate"))
        }
        (Some((_, a, _)), Some((_, b, _))) if a != b => {
            Some(format!("{name}: {a} in Consul, {b} in quorate"))
        }
        (Some((.., a)), Some((.., b))) => {
            let ((field, a), (_, b)) = a.iter().zip(b).find(|(a, b)| a != b)?;
            Some(format!("{name}: {field} {a} in Consul, {b} in quorate"))
        }
        (Some(_), None) => Some(format!("{name}: missing or critical in quorate")),
        (None, _) => Some(format!("{name}: missing or critical in Consul")),
    });
    Ok(lines.collect())
}

/// `GET /v1/agent/migration/preview`: what a migration would leave out. Changes nothing.
pub(crate) async fn preview(server: &ServerState, call: &Call<'_>) -> Result<Reply, ApiError> {
    let consul = consul(server, call)?;
    let (_, notes) = consul.logins(&mut RecordCache::new()).await?;
    let (parts, mut unpacked) = thread::channel(MAX_QUEUED_PARTS);
    let discarding = async { while unpacked.recv().await.is_some() {} };
    let (found, ()) = tokio::join!(read_snapshot(consul, None, parts, notes), discarding);
    Ok(call.reply(&found?.shown))
}

/// What [`read_snapshot`] has learned about Consul, besides the converted data.
pub(crate) struct Inventory {
    pub(crate) hosts: BTreeSet<String>,
    pub(crate) has_tokens: bool,
    /// The kinds of data that the migration would lose, by their names for `-accept`.
    pub(crate) losses: BTreeSet<&'static str>,
    pub(crate) extras: Extras,
    /// The report that `migrate status` shows.
    pub(crate) shown: Value,
}

/// Downloads a snapshot from Consul, converts it, and sends it to `parts`. `logins` has notes on
/// what the conversion of auth methods changes or omits, which are added to the report.
pub(crate) async fn read_snapshot(
    consul: ConsulApi<'_>,
    fence: Option<Fence>,
    parts: mpsc::Sender<(Bytes, bool)>,
    logins: Notes,
) -> Result<Inventory, MigrationError> {
    let began = Instant::now();
    let (response, _connection) = consul.get("snapshot").await?;
    let (sender, received) = thread::channel(MAX_QUEUED_PARTS);
    let unpacking = thread::spawn_consumer(received, move |received| {
        let take = |part, is_last| thread::send(&parts, (part, is_last));
        let mut origin = None;
        consul::unpack_fenced(Joined::new(received), fence, take, |o| origin = Some(o))
            .map(|_| origin)
    });
    // Ignore a broken download here, because unpacking then fails on the incomplete archive.
    let _ = feed(response.into_body(), sender, REQUEST_TIMEOUT).await;
    let Some(Origin::Consul(mut report)) = unpacking.await.map_err(failed)?.map_err(failed)? else {
        return Err(failed(format!("{} is no agent of Consul", consul.bridge.url)).into());
    };
    let extras = consul_extras(&mut report);
    let mut hosts = consul.hosts().await?;
    // Add the snapshot's agents, because a restarted Consul agent may not know all members yet.
    hosts.extend(report.agents.drain(..).map(|name| name.to_lowercase()));
    // Drop the snapshot's warnings about auth methods and federation. Better ones come from
    // Consul's API: `logins`, and the list of datacenters below.
    let is_read_live =
        |topic: &NoteTopic| matches!(topic, NoteTopic::Login | NoteTopic::Federation);
    // The set sorts harmless notes last, so they are the first that `MAX_NOTES` cuts off.
    let mut notes = logins;
    notes.extend(report.notes_with_topics().filter(|(topic, _)| !is_read_live(topic)));
    if consul.read::<Vec<String>>("catalog/datacenters").await?.len() > 1 {
        notes.insert((NoteTopic::Federation, Caveat::Federation.to_string()));
    }
    let losses = BTreeSet::from_iter(notes.iter().filter_map(|(topic, _)| topic.loss()));
    let line = |(topic, note): &(NoteTopic, String)| match topic.loss() {
        Some(name) => format!("{note} [{name}]"),
        None => note.clone(),
    };
    let shown = json!({
        "Hosts": hosts, "Keys": report.keys, "Sessions": report.sessions,
        "Milliseconds": began.elapsed().as_millis(), "NoteCount": notes.len(),
        "Notes": Vec::from_iter(notes.iter().take(MAX_NOTES).map(line)), "Losses": losses,
    });
    let has_tokens = report.kinds.contains_key("token");
    Ok(Inventory { hosts, losses, has_tokens, extras, shown })
}
