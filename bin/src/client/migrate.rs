//! `migrate`: the steps of a live migration from Consul.
//!
//! - `prepare` starts quorate beside Consul, and `remove` implements `cleanup` and `abort`.
//! - `preflight` lists the features that will be lost, and checks that the operator accepts that.
//! - `consul` finds the running Consul agent, and `record` saves its details for later steps.
//! - `packages` keeps package managers from removing quorate or Consul too early.
//! - `order` checks the order in which systemd starts units.
//! - `units` writes systemd units, and `environment` copies the environment variables of Consul.
//! - `credentials` deals with the secrets that systemd hands to Consul.
//! - `changes` shows and makes the changes to a host, and `redirect` has the nftables rules.
//! - `interrupt` reports the state of the migration if a signal ends a command.

mod changes;
mod consul;
mod credentials;
mod environment;
mod interrupt;
mod order;
pub(crate) mod packages;
mod preflight;
mod prepare;
mod record;
mod redirect;
mod remove;
mod units;

use std::{collections::BTreeSet, fmt::Write as _, time::Duration};

use hyper::{Method, body::Bytes};
use net_tokio::{
    catalog::{doctor::migration::hosts_left, view::Status},
    http::Redirect,
};
use serde::{Deserialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep, timeout};

use super::{
    error::{CommandError, CommandResult, Context as _, refuse},
    http::{Client, HttpError, TransportError},
    refusal::Refusal,
    request::CHANGE_TIMEOUT,
};
use crate::{
    cli::{parse::Parsed, table::migrate::Step},
    output,
    text::{self, query},
};
use changes::NOTHING_TO_DO;
use record::Record;

const PATH: &str = "/v1/quorate/migration";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const HOST_PATH: &str = "/v1/agent/migration";
/// Like [`HOST_PATH`], but takes a new snapshot of Consul if the last one has data or features that
/// the migration would lose. The operator may have removed them since.
const FRESH_HOST_PATH: &str = "/v1/agent/migration?fresh";
/// Timeout for a migration step that needs a snapshot of Consul.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(660);
/// How long `migrate start` tolerates errors in copying Consul's data, such as during an election
/// in Consul.
const START_PATIENCE: Duration = Duration::from_secs(15);
/// How long `migrate prepare` waits for a leader to report the status. It is short, because most
/// hosts are prepared before quorate's cluster has a leader.
const LEADER_PATIENCE: Duration = Duration::from_secs(3);
/// A difference between the catalogs of Consul and quorate counts only if this many comparisons
/// show it, a second apart.
const COMPARISONS: usize = 4;
const STOP_CONSUL: &str =
    "Stop Consul's servers now.\nAfter 'migrate prepare', 'quorate migrate cleanup' does that.\n";
const REPEATED_EVENTS: &str =
    "Event watches may get Consul's old events again, as after 'consul reload'.\n";
const MAX_DIFFERENCES_SHOWN: usize = 50;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostStatus {
    #[serde(flatten)]
    assessment: preflight::HostAssessment,
    redirect: Option<Redirect>,
    obstacle: Option<String>,
    has_copy: bool,
    has_ports: bool,
    is_finished: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MigrationStatus {
    phase: String,
    moved: BTreeSet<String>,
    snapshot: Option<LastSnapshot>,
    copy_error: String,
    handover_error: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LastSnapshot {
    hosts: BTreeSet<String>,
    keys: u64,
    sessions: u64,
    milliseconds: u64,
    notes: Vec<String>,
    note_count: usize,
    #[serde(default)]
    losses: Vec<String>,
}

/// A client for the quorate agent that `migrate prepare` has started beside Consul. `None` if this
/// host is not being migrated, or the operator has given an agent's address.
pub(super) fn agent_beside_consul(p: &Parsed) -> Option<CommandResult<Client>> {
    Record::read().ok()?.filter(|record| !record.is_complete)?.agent(p)
}

pub(super) async fn command(step: Step, p: &Parsed, given: &Client) -> CommandResult {
    let record = Record::read().context("Error")?;
    let client = record.as_ref().and_then(|record| record.agent(p));
    let client = client.unwrap_or_else(|| Ok(given.clone()));
    let asked = client.as_ref().ok().cloned();
    tokio::select! {
        biased;
        () = interrupt::signal() => {
            refuse(format!("Interrupted: {}", interrupt::state(step, p, asked.as_ref()).await))
        }
        result = Box::pin(run(step, p, record, client)) => {
            Ok(output::print(&result.context("Error")?))
        }
    }
}

async fn run(
    step: Step,
    p: &Parsed,
    record: Option<Record>,
    client: CommandResult<Client>,
) -> CommandResult<String> {
    let [undoes, cleans, is_forced] = ["undo", "clean", "force"].map(|name| p.is_on(name));
    if step != Step::Status && record.as_ref().is_some_and(|record| record.is_complete) {
        return match step == Step::Abort || undoes {
            true => refuse(remove::IS_FINISHED),
            false => Ok(format!("The migration has finished. {NOTHING_TO_DO}")),
        };
    }
    // `prepare` and `abort` also work if no agent can be asked.
    let client = &match step {
        Step::Prepare => return prepare(p, record).await,
        Step::Abort => return remove::abort(p, record, client).await,
        _ => client?,
    };
    match step {
        Step::Prepare | Step::Abort => unreachable!("they have returned"),
        Step::Cleanup => remove::cleanup(p, record, client).await,
        Step::Status => status(client, true).await,
        Step::Start => change(client, step, &format!("{PATH}/start")).await,
        Step::Finish => {
            let time = p.one("timeout").map(|time| ("timeout", time));
            let parameters = time.into_iter().chain(is_forced.then_some(("force", "true")));
            let accepted = preflight::accepted(p).context("Error")?.join(",");
            let parameters = parameters.chain([("accept", &*accepted)]);
            change(client, step, &query(&format!("{PATH}/finish"), parameters)).await
        }
        Step::Host if cleans && (undoes || is_forced) => refuse("-clean takes no -undo or -force"),
        Step::Host if cleans && record.is_some() => refuse(
            "'migrate prepare' has set up this host; run 'quorate migrate cleanup', which also \
             moves Consul's watches and the units that depend on it",
        ),
        Step::Host if cleans => clean(client).await,
        Step::Host if undoes => undo(client, is_forced).await,
        Step::Host => move_host(client, p).await,
    }
}

/// Runs `migrate prepare`, and returns the migration's status as text. The status has no preview of
/// Consul's data, because every host runs this command, and each preview costs a snapshot of
/// Consul.
async fn prepare(p: &Parsed, known: Option<Record>) -> CommandResult<String> {
    let Some(record) = prepare::run(p, known).await? else { return Ok(String::new()) };
    let client = record.client(p, Redirect::target(record.addr))?;
    let shown = match timeout(LEADER_PATIENCE, get::<MigrationStatus>(&client, PATH)).await {
        Ok(Err(e)) if status_code(&e) != Some(403) => Err(e),
        Ok(_) => status(&client, false).await,
        Err(_) => refuse("no leader; all servers must run, and reach each other"),
    };
    let shown = shown.unwrap_or_else(|e| format!("'quorate migrate status' fails for now: {e}\n"));
    Ok(format!("quorate runs beside Consul.\n{shown}"))
}

const fn status_code(e: &CommandError) -> Option<u16> {
    if let CommandError::Http(HttpError::Status { code, .. }) = e { Some(*code) } else { None }
}

async fn send(client: &Client, method: Method, path: &str) -> CommandResult<Bytes> {
    let time = if path.ends_with("/preview") { SNAPSHOT_TIMEOUT } else { CHANGE_TIMEOUT };
    match client.send(method, path, time).await {
        Err(HttpError::Status { code: 404, .. }) => refuse(
            "this is Consul, or quorate 0.4 or older; run 'quorate migrate prepare' first, or on a \
             host that was set up by hand, add 1000 to Consul's port, as in \
             -http-addr=127.0.0.1:9500",
        ),
        answer => Ok(answer?),
    }
}

async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> CommandResult<T> {
    let body = send(client, Method::GET, path).await?;
    let read = serde_json::from_slice(&body).map(text::escape_all).and_then(serde_json::from_value);
    read.map_err(|e| HttpError::Body(e).into())
}

/// Compares the catalogs of Consul and quorate several times. Returns the number of differences
/// that persist, and a line for each.
async fn differences(client: &Client) -> CommandResult<(usize, String)> {
    let path = &format!("{HOST_PATH}/differences");
    let mut lasting: BTreeSet<String> = get(client, path).await?;
    for _ in 1..COMPARISONS {
        if !lasting.is_empty() {
            sleep(Duration::from_secs(1)).await;
            lasting = &lasting & &get(client, path).await?;
        }
    }
    let lines = lasting.iter().take(MAX_DIFFERENCES_SHOWN).flat_map(|line| ["\n  ", line]);
    Ok((lasting.len(), lines.collect()))
}

async fn status(client: &Client, previews: bool) -> CommandResult<String> {
    let mut status: MigrationStatus = match get(client, PATH).await {
        Err(e) if status_code(&e) == Some(403) => return status_without_cluster(client).await,
        status => status?,
    };
    let has_losses = status.snapshot.as_ref().is_some_and(|last| !last.losses.is_empty());
    match &*status.phase {
        "finished" => return Ok(describe(client, &status).await),
        "not started" if previews => {
            status.snapshot = get(client, &format!("{HOST_PATH}/preview")).await?
        }
        "forwarding" if previews && has_losses => {
            // Ignore an error here, because `add_host` below reports it.
            let _ = get::<HostStatus>(client, FRESH_HOST_PATH).await;
            status = get(client, PATH).await?;
        }
        _ => {}
    }
    add_host(client, describe(client, &status).await).await
}

/// The status of this host alone, for a token that lacks `acl:write`, as on a client.
async fn status_without_cluster(client: &Client) -> CommandResult<String> {
    match get::<HostStatus>(client, FRESH_HOST_PATH).await {
        Ok(host) if host.is_finished => Ok("Phase: finished\n".into()),
        Ok(_) => {
            let note = "This host only: the phase and the records need a management token.\n";
            add_host(client, note.into()).await
        }
        Err(CommandError::Http(e)) if Refusal::of(&e) == Refusal::UnknownToken => {
            refuse(format!("{e}; quorate has Consul's tokens only after 'quorate migrate start'"))
        }
        Err(e) => Err(e),
    }
}

/// Adds this host's part of the status.
async fn add_host(client: &Client, mut out: String) -> CommandResult<String> {
    let _ = match differences(client).await {
        Ok((count, lines)) => writeln!(out, "Catalog differences: {count}{lines}"),
        Err(e) => return Ok(format!("{out}Catalog differences: unknown: {e}\n")),
    };
    let host: HostStatus = get(client, HOST_PATH).await?;
    out.extend(host.obstacle.map(|why| format!("This host cannot move: {why}\n")));
    Ok(out + &host.assessment.describe().await)
}

async fn check_move(client: &Client, host: &HostStatus, p: &Parsed) -> CommandResult<()> {
    let accepted = preflight::accepted(p)?;
    let is_forced = p.is_on("force");
    if !host.has_copy {
        return refuse("quorate does not copy Consul's records; see 'quorate migrate status'");
    } else if let Some(why) = &host.obstacle {
        return refuse(why);
    } else if is_forced {
        return Ok(());
    }
    host.assessment.check(client, &accepted).await
}

/// Redirects this host's clients from Consul to quorate. After `migrate finish`, it only reinstalls
/// the nftables rules, if they are still needed.
async fn move_host(client: &Client, p: &Parsed) -> CommandResult<String> {
    let sources = redirect::source_rules(p.many("allow-from").iter().map(|cidr| &**cidr))?;
    let mut host: HostStatus = get(client, HOST_PATH).await?;
    if !p.is_on("force") && host.assessment.has_other_losses(&preflight::accepted(p)?) {
        host = get(client, FRESH_HOST_PATH).await?;
    }
    if !host.is_finished {
        check_move(client, &host, p).await?;
    } else if host.has_ports {
        return Ok(format!("quorate has Consul's ports. {NOTHING_TO_DO}"));
    } else if record::awaits_cleanup_without_consul(host.redirect.as_ref())? {
        redirect::check().await?;
        redirect::run("nft", &["-f", redirect::RULES_FILE]).await?;
        return Ok("This host has moved. Consul is down; run 'quorate migrate cleanup'.\n".into());
    }
    let mut out = String::from("This host has moved.\n");
    if let Some(ports) = &mut host.redirect {
        redirect::check().await?;
        redirect::check_owners(ports)?;
        for addr in ports.api.iter().chain(&ports.dns).filter(|addr| !addr.ip().is_loopback()) {
            let port = Redirect::target(*addr).port();
            let _ = writeln!(out, "The firewall must let the clients of {addr} reach port {port}.");
        }
        if sources.is_empty() {
            redirect::check_firewall(ports).await?;
        }
    }
    let moved = async {
        if let Some(ports) = &host.redirect {
            redirect::install(ports, &sources).await?;
        }
        if !host.is_finished {
            send(client, Method::PUT, HOST_PATH).await?;
        }
        CommandResult::Ok(())
    };
    moved.await.or_else(|e| refuse(format!("{e} (run this command again, or with -undo)")))?;
    if host.redirect.is_some() && !redirect::has_systemd() {
        let _ = writeln!(out, "At each boot, run 'nft -f {}' before Consul.", redirect::RULES_FILE);
    }
    Ok(out)
}

/// Sends this host's clients back to Consul. The leader has to agree first, or a concurrent
/// `migrate finish` could leave these clients writing to Consul after quorate has taken over the
/// data.
async fn undo(client: &Client, is_forced: bool) -> CommandResult<String> {
    match get::<HostStatus>(client, HOST_PATH).await {
        Ok(HostStatus { redirect: None, .. }) => {
            send(client, Method::DELETE, HOST_PATH).await?;
            return Ok("Consul can get its ports back on this host.\n".into());
        }
        Ok(HostStatus { redirect: Some(ports), .. }) => {
            redirect::check().await?;
            send(client, Method::DELETE, HOST_PATH).await?;
            redirect::remove(Some(&ports)).await?;
            redirect::reconnect(&ports, Redirect::target).await?;
        }
        Err(CommandError::Http(HttpError::Transport { cause, .. }))
            if is_forced && matches!(cause, TransportError::Refused(..)) =>
        {
            if record::has_finished() {
                return refuse(format!("{}; start quorate", remove::IS_FINISHED));
            }
            redirect::check().await?;
            redirect::remove(None).await?;
        }
        Err(e) => {
            return refuse(format!("{e} (before 'finish', you can stop quorate and add -force)"));
        }
    }
    Ok(format!("This host uses Consul again.\n{REPEATED_EVENTS}"))
}

async fn clean(client: &Client) -> CommandResult<String> {
    let host: HostStatus = get(client, HOST_PATH).await?;
    if !host.is_finished {
        return refuse("the migration has not finished; to go back, use -undo");
    }
    if let Some(ports) = &host.redirect {
        // Wait for the agent to bind Consul's ports. It needs a moment to notice that the migration
        // has finished and Consul has stopped.
        let end = Instant::now() + Duration::from_secs(5);
        let mut has_ports = host.has_ports;
        while !has_ports {
            if Instant::now() > end {
                return refuse("Consul still has its ports; stop and disable it first");
            }
            sleep(POLL_INTERVAL).await;
            has_ports = get::<HostStatus>(client, HOST_PATH).await?.has_ports;
        }
        redirect::check().await?;
        redirect::remove(Some(ports)).await?;
    }
    Ok("quorate has Consul's ports. Remove consul_addr from its configuration.\n".into())
}

/// Starts or finishes the migration, and waits for the result.
async fn change(client: &Client, step: Step, path: &str) -> CommandResult<String> {
    if step == Step::Start {
        if let Ok(status) = get::<MigrationStatus>(client, PATH).await
            && status.phase == "finished"
        {
            return Ok(describe(client, &status).await);
        }
        // Check first that the agent reaches Consul. After the start, KV requests are forwarded to
        // Consul, and would all fail.
        match get::<Vec<String>>(client, &format!("{HOST_PATH}/differences")).await {
            // Go on if quorate does not know the operator's ACL token. The token may exist only in
            // Consul because copying has stalled, and `migrate start` is what copies it.
            Err(CommandError::Http(e)) if Refusal::of(&e) == Refusal::UnknownToken => {}
            other => drop(other?),
        }
    }
    send(client, Method::PUT, path).await?;
    let began = Instant::now();
    while began.elapsed() < SNAPSHOT_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        // Keep polling during an election, because the next leader continues the step.
        let Ok(status) = get::<MigrationStatus>(client, PATH).await else { continue };
        return match (step, &*status.phase) {
            (Step::Start, "forwarding") => Ok(describe(client, &status).await),
            (_, "finished") => Ok(describe(client, &status).await + STOP_CONSUL),
            (_, "finishing") => continue,
            (Step::Start, _)
                if status.copy_error.is_empty() || began.elapsed() < START_PATIENCE =>
            {
                continue;
            }
            (Step::Start, _) => refuse(status.copy_error),
            _ => refuse(format!("aborted, and Consul keeps the data: {}", status.handover_error)),
        };
    }
    refuse("no result yet; see 'quorate migrate status', and set -consul-addr on all servers")
}

/// Lists the hosts that have not moved to quorate yet, and so block `migrate finish`. `of_consul`
/// has the names of Consul's members.
async fn names_left(
    client: &Client,
    of_consul: &BTreeSet<String>,
    moved: &BTreeSet<String>,
) -> CommandResult<String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Member {
        name: String,
        status: u64,
    }

    let all: Vec<Member> = get(client, "/v1/agent/members").await?;
    if all.is_empty() {
        return refuse("the token sees no members; it needs node:read");
    }
    let members = all
        .iter()
        .map(|m| (m.name.as_str(), Status::from_code(m.status).unwrap_or(Status::Failed)));
    let left = Vec::from_iter(hosts_left(of_consul, members, |host| moved.contains(host)));
    Ok(if left.is_empty() { "none".into() } else { left.join(", ") })
}

async fn describe(client: &Client, status: &MigrationStatus) -> String {
    let mut out = format!("Phase: {}\n", status.phase);
    for (what, why) in
        [("The last copy", &status.copy_error), ("An earlier handover", &status.handover_error)]
    {
        if !why.is_empty() {
            let _ = writeln!(out, "{what} has failed: {why}");
        }
    }
    let Some(last) = &status.snapshot else { return out };
    if status.phase != "finished" {
        let names = names_left(client, &last.hosts, &status.moved).await;
        let names = names.unwrap_or_else(|e| format!("unknown: {e}"));
        let _ = writeln!(out, "Hosts left: {names}");
    }
    let LastSnapshot { keys, sessions, milliseconds, note_count, .. } = last;
    let _ = writeln!(out, "Snapshot: {keys} KV keys, {sessions} sessions, {milliseconds} ms");
    let _ = writeln!(out, "Left out or changed: {note_count}");
    out.extend(last.notes.iter().map(|note| format!("  {note}\n")));
    if *note_count > last.notes.len() {
        out += "  and more; 'quorate snapshot inspect' lists everything\n";
    }
    if status.phase != "finished" && !last.losses.is_empty() {
        let _ = writeln!(out, "Losses: {}", last.losses.join(", "));
    }
    out
}
