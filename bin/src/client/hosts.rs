//! `hosts` and `force-leave -evict`: list and remove the hosts of a cluster from `init`.

pub(crate) mod datacenters;
mod invitation;
mod limit;
mod list;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use hyper::Method;
use serde_json::json;
use store::manage::ops::{HostSummary, Phase, Rotation};
use tokio::time::{Instant, sleep};

use super::{
    adoption, enforcement,
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
    keyring::ROTATE_TIMEOUT,
    members::Member,
    refusal::Refusal,
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{escape, printable, table},
};

const PATH: &str = "/v1/quorate/hosts";
/// Time for another operation on the keyrings to end. A leader of 0.5.0 does not order rotations.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(p: &Parsed, client: &Client) -> CommandResult {
    let nodes = p.many("limit");
    let edits = ["node", "allow", "remove"].iter().any(|flag| !p.many(flag).is_empty());
    let mode = (edits, p.switch("enforce"), &nodes[..], p.is_on("limit-all"), p.one("format"));
    if let Some(name) = p.one("remove-datacenter") {
        return match mode {
            (false, None, [], false, None) => datacenters::remove(p, client, name).await,
            _ => p.wrong_usage("-remove-datacenter takes no other flag of this command but -yes."),
        };
    }
    match mode {
        (false, None, [], false, _) => show(p, client).await,
        (true, None, [], false, None) => list::edit(p, client).await,
        (false, Some(is_on), [], false, None) => enforcement::enforce(p, client, is_on).await,
        (false, None, [], true, None) | (false, None, [_, ..], false, None) => {
            limit::run(p, client, &nodes).await
        }
        _ => p.wrong_usage("Use only one of -format, -node, -enforce, -limit and -limit-all."),
    }
}

async fn show(p: &Parsed, client: &Client) -> CommandResult {
    let format = p.one("format").unwrap_or("pretty");
    if !["pretty", "json"].contains(&format) {
        return p.wrong_usage("-format must be pretty or json.");
    }
    let mut members: Vec<Member> = client.get("/v1/agent/members").await.context("Error")?;
    let absent = if client.is_filtered() { "unknown" } else { "missing" };
    let mut hosts: Vec<HostSummary> = client.get(PATH).await.context("Error")?;
    let adoption = if_offered(adoption::read(client).await).context("Error")?;
    let adopting = adoption.map(|one| adoption::progress(&one, &members)).unwrap_or_default();
    members.sort_by_key(|m| m.status() == "alive");
    let members: BTreeMap<_, _> = members.iter().map(|m| (m.name.to_lowercase(), m)).collect();
    let mut rotation = Rotation::default();
    // A cluster without `init` has no records at all.
    if !hosts.is_empty() || !adopting.is_empty() {
        rotation = if_offered(read_rotation(client).await).context("Error")?;
        hosts.extend(being_evicted(&rotation, &hosts));
        hosts.extend(without_record(&members, &hosts));
        hosts.sort_by(|a, b| a.node.cmp(&b.node));
    }
    let head = ["Node", "Role", "State", "Version", "Services", "ID"];
    let mut rows = vec![head.map(String::from).to_vec()];
    let mut objects = Vec::new();
    for host in hosts {
        let member = members.get(&host.node);
        let is_evicting = host.id.is_empty() && rotation.eviction(&host.node).is_some();
        let status = if is_evicting { "evicting" } else { member.map_or(absent, |m| m.status()) };
        let version = member.and_then(|m| m.tag("build").split(':').next());
        let mut object = json!(host);
        object["Status"] = json!(status);
        object["Version"] = json!(version);
        if is_evicting {
            object["WaitsFor"] = json!(rotation.obstacle);
        }
        objects.push(object);
        let role = if host.server { "server" } else { "client" };
        let state = host.lacks.iter().fold(status.to_owned(), |all, part| all + ", no " + part);
        let mut services = host.services;
        services.extend(host.grants.iter().map(|name| format!("+{name}")));
        let services = if services.is_empty() { "-".into() } else { services.join(",") };
        let version = version.unwrap_or("-").into();
        let id = if host.id.is_empty() { "-".into() } else { host.id };
        rows.push(vec![host.node, role.into(), state, version, services, id]);
    }
    if format == "json" {
        return Ok(output::print(&format!("{:#}\n", json!(objects))));
    }
    if !adopting.is_empty() {
        return Ok(output::print(&format!("{}\n{adopting}", table(&rows))));
    }
    let federation = datacenters::describe(client).await;
    let code = output::print(&(table(&rows) + &federation + &progress(&rotation)));
    enforcement::remind(client).await;
    Ok(code)
}

/// An answer about unfinished work. It is empty if the agent or the leader is too old for the
/// route, or if the token lacks its permission. No other failure may look like finished work.
fn if_offered<T: Default>(answer: Result<T, HttpError>) -> Result<T, HttpError> {
    match answer {
        Err(e @ HttpError::Status { code: 403 | 404 | 501, .. })
            if Refusal::of(&e) != Refusal::UnknownToken =>
        {
            Ok(T::default())
        }
        answer => answer,
    }
}

/// The leader's unfinished evictions and rotations. This needs `keyring:read`, and version 0.7.
async fn read_rotation(client: &Client) -> Result<Rotation, HttpError> {
    client.get("/v1/quorate/rotation").await
}

fn progress(rotation: &Rotation) -> String {
    match &rotation.obstacle {
        Some(obstacle) => {
            format!("\nThe rotation of the gossip key waits: {}\n", printable(obstacle, &[]))
        }
        None if rotation.is_pending() => "\nThe leader is rotating the gossip key.\n".into(),
        None => String::new(),
    }
}

/// The hosts that are being evicted, unless a new host has their name.
fn being_evicted(rotation: &Rotation, hosts: &[HostSummary]) -> Vec<HostSummary> {
    let gone = rotation.evictions.iter().filter(|one| hosts.iter().all(|h| h.node != one.node));
    gone.map(|one| HostSummary { node: one.node.clone(), server: one.server, ..Default::default() })
        .collect()
}

/// The live members that are not enrolled, such as renamed copies of a host.
fn without_record(members: &BTreeMap<String, &Member>, hosts: &[HostSummary]) -> Vec<HostSummary> {
    let enrolled = BTreeSet::from_iter(hosts.iter().map(|host| &host.node));
    let others =
        members.iter().filter(|(node, m)| m.status() == "alive" && !enrolled.contains(node));
    let summary = |(node, m): (&String, &&Member)| HostSummary {
        node: node.clone(),
        server: m.tag("role") == "consul",
        lacks: vec!["record".into()],
        ..HostSummary::default()
    };
    others.map(summary).collect()
}

/// Removes a host, and waits until the gossip key that it knows is replaced.
pub(super) async fn evict(client: &Client, name: &str) -> CommandResult {
    // An agent or a leader of version 0.5.0 would do only a part of it, and report success.
    let known = client.get::<Vec<HostSummary>>(&format!("{PATH}?node={}", escape(name))).await;
    let known = known.context("Error reading the host's record")?;
    let members: Vec<Member> = client.get("/v1/agent/members").await.context("Error")?;
    let was_evicting = read_rotation(client).await.is_ok_and(|all| all.eviction(name).is_some());
    // Evicting the last missing server ends the first phase of an adoption or a rekeying. The
    // management token of this server is then unknown until the server has enrolled.
    let adoption = adoption::read(client).await.ok().flatten();
    let may_end_phase = adoption.is_some_and(|begun| begun.phase == Phase::Servers);
    let is_temporary = |e: &HttpError| match Refusal::of(e) {
        Refusal::UnknownToken | Refusal::UnknownAtLeader => may_end_phase,
        refusal => refusal == Refusal::KeyringBusy,
    };
    // Warn first: the command can fail after the record is gone, and a repetition finds none.
    for host in &known {
        output::note(&printable(&invitation::warning(client, host).await, &['\n']));
    }
    let path = format!("/v1/agent/force-leave/{}?evict", escape(name));
    let said = client.send(Method::PUT, &path, ROTATE_TIMEOUT).await;
    // Nothing remembers a host that is newer than the snapshot of `init -restore`.
    let is_member = members.iter().any(|m| m.name.eq_ignore_ascii_case(name));
    let is_unknown = known.is_empty() && !is_member;
    let step = match is_unknown && matches!(said, Err(HttpError::Status { code: 500, .. })) {
        true => "Error: see 'quorate hosts'; if it is removed already, run 'keyring -rotate'",
        false => "Error",
    };
    let said = said.context(step)?;
    if !said.is_empty() {
        return refuse(format!("Error: {}", String::from_utf8_lossy(&said)));
    }
    let eviction = read_rotation(client).await.unwrap_or_default().eviction(name).cloned();
    if known.iter().any(|host| host.server) || eviction.is_some_and(|one| one.server) {
        output::say(&format!(
            "Warning: {name} was a server, so its disk still has the secrets of the cluster: the \
             keys of the CAs, and all tokens. Erase it. If it has leaked, see \
             docs/guides/leaked-server.md.\n"
        ));
    }
    let rotate = format!("/v1/operator/keyring/rotate?evicted={}", escape(name));
    let end = Instant::now() + BUSY_TIMEOUT;
    let rotated = loop {
        match client.send(Method::PUT, &rotate, ROTATE_TIMEOUT).await {
            Err(e) if is_temporary(&e) && Instant::now() < end => sleep(RETRY_INTERVAL).await,
            rotated => break rotated,
        }
    };
    rotated.context(format!(
        "Error: {name} is removed, but keeps the gossip key until that is rotated"
    ))?;
    let mut text = match known.is_empty() {
        // Without a member, the eviction has succeeded only because the leader remembers the host.
        true if !is_member || was_evicting => format!(
            "Removed {name}, and rotated the gossip key. It had been removed before or had \
             expired, and its tokens are revoked.\n"
        ),
        true => format!(
            "Removed {name}, and rotated the gossip key. No enrolled host has this name any more: \
             if it was renamed or is a copy, see in 'quorate hosts' whether the host of its token \
             is still enrolled. If it had expired, its token is revoked now.\n"
        ),
        false => format!(
            "Removed {name}, revoked its tokens and service certificates, and rotated the gossip \
             key.\n"
        ),
    };
    text += "If it knows an open invitation, revoke that: see 'quorate invite -list'.\n";
    // Release 0.5.0 calls itself 0.4.0.
    let is_old = |m: &Member| {
        ["0.4.", "0.5."].iter().any(|old| m.tag("build").starts_with(old)) && m.status() == "alive"
    };
    if members.iter().any(is_old) {
        text +=
            "Warning: hosts with version 0.5 accept its mesh connections until you upgrade them.\n";
    } else if client.is_filtered() {
        text += "This token cannot read all members. Those with version 0.5 accept its mesh \
                 connections until you upgrade them.\n";
    }
    Ok(output::print(&text))
}
