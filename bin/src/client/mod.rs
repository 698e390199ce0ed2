//! Commands that talk to a running agent over HTTP. Scripts read their output, so its format is
//! Consul's.
//!
//! A module uses only those below it in this list:
//!
//! - `revert` gets keys back from the journal or from snapshots.
//! - `acl`, `hosts`, `import`, `raft`, `saved` and `why` build on other commands.
//! - `rekeying` has the requests of `rekey`, and shows what it leaves to people.
//! - `adoption` has the requests of `adopt`, and shows its progress.
//! - `doctor` names faults.
//! - `upgrade` finds the steps of an upgrade that are due.
//! - `ca`, `autopilot`, `bootstrap`, `catalog`, `certificate`, `entries`, `envoy`, `event`,
//!   `history`, `intention`, `invite`, `keyring`, `kv`, `lock`, `maint`, `members`, `monitor`,
//!   `migrate`, `rtt`, `services`, `snapshot` and `suggest` are commands, too.
//! - `enforcement` shows and changes whether hosts are held to their lists.
//! - `journal` reads who has changed what, and undoes changes.
//! - `live` shows a table that changes, and `keys` reads and writes keys.
//! - `page` lays out findings for a terminal.
//! - `firewall` quotes the rules of this host's firewall.
//! - `ca_files` reads the files of a CA, and `snapshot_reader` opens and decrypts snapshots.
//! - `watch` waits for changes.
//! - `impact` warns before a command causes an outage.
//! - `hidden` says that ACLs have filtered a result.
//! - `options` has the flags that say how to reach the agent.
//! - `request` has what many requests share, and `error` says why a command fails.
//! - `refusal` decodes the agent's errors, and `retry` says which failures are temporary.
//! - `http` sends the requests.
//! - `addr` parses addresses of agents, and `user_file` opens the files that a user names.

mod acl;
pub(crate) mod addr;
pub(crate) mod adoption;
mod autopilot;
mod bootstrap;
mod ca;
mod ca_files;
mod catalog;
pub(crate) mod certificate;
mod doctor;
mod enforcement;
mod entries;
mod envoy;
mod error;
mod event;
mod firewall;
mod hidden;
mod history;
pub(crate) mod hosts;
pub(crate) mod http;
mod impact;
mod import;
mod intention;
mod invite;
mod journal;
mod keyring;
mod keys;
mod kv;
mod live;
mod lock;
mod maint;
pub(crate) mod members;
pub(crate) mod migrate;
mod monitor;
pub(crate) mod options;
mod page;
mod raft;
mod refusal;
pub(crate) mod rekeying;
mod request;
pub(crate) mod retry;
mod revert;
mod rtt;
mod saved;
mod services;
pub(crate) mod snapshot;
pub(crate) mod snapshot_reader;
mod suggest;
mod upgrade;
pub(crate) mod user_file;
pub(crate) mod watch;
mod why;

use std::{collections::BTreeMap, fmt::Write as _, process::ExitCode};

use hyper::{Method, body::Bytes};
use net_tokio::http::{RESTART_REQUIRED, responses::Change};

use crate::{
    cli::{
        parse::Parsed,
        table::{Ask, setup},
    },
    flag::{Flag, Takes},
    output,
    text::{escape, printable},
};
use error::{CommandResult, Context as _, refuse};
use http::Client;
use request::{AgentSelf, READ_TIMEOUT};

pub(crate) async fn serve(ask: Ask, p: &Parsed) -> ExitCode {
    let client = options::client(p, quorate_host::process::variable);
    let client = match client.context("Error connecting to the agent") {
        Ok(client) => client,
        Err(e) => return output::fail(&e.to_string()),
    };
    let code = dispatch(ask, p, &client).await.unwrap_or_else(|e| output::fail(&e.to_string()));
    hidden::warn_at_exit(ask, p, &client);
    code
}

async fn dispatch(ask: Ask, p: &Parsed, client: &Client) -> CommandResult {
    match ask {
        Ask::Adopt if p.is_on("abort") => p.wrong_usage("Use only one of -finish and -abort."),
        Ask::Adopt => adoption::finish(p, client).await,
        Ask::Rekey => rekeying::run(p, client).await,
        Ask::CatalogDatacenters => catalog::datacenters(p, client).await,
        Ask::CatalogNodes => catalog::nodes(p, client).await,
        Ask::CatalogServices => catalog::services(p, client).await,
        Ask::Deregister => services::deregister(p, client).await,
        Ask::Maint => maint::command(p, client).await,
        Ask::Members => members::command(p, client).await,
        Ask::Migrate(step) => migrate::command(step, p, client).await,
        Ask::Monitor => monitor::command(p, client).await,
        Ask::Register => services::register(p, client).await,
        Ask::Suggest => suggest::command(p, client).await,
        Ask::Watch => watch::command(p, client).await,
        Ask::Why => why::command(p, client).await,
        Ask::Doctor => doctor::command(p, client).await,
        Ask::History => history::command(p, client).await,
        Ask::JournalSettings => journal::settings::command(p, client).await,
        Ask::Envoy => envoy::command(p, client).await,
        Ask::Event => event::command(p, client).await,
        Ask::Config(what) => entries::command(what, p, client).await,
        Ask::Certificate => certificate::command(p, client).await,
        Ask::Acme => ca::acme(client).await,
        Ask::CaShow => ca::show(p, client).await,
        Ask::CaChange => ca::change(p, client).await,
        Ask::Intention(rule) => intention::command(rule, p, client).await,
        Ask::Hosts => hosts::run(p, client).await,
        Ask::Invite => invite::command(p, client).await,
        Ask::Join => join(p, client).await,
        Ask::Rtt => rtt::command(p, client).await,
        Ask::Keyring => keyring::command(p, client).await,
        Ask::BootstrapStatus => bootstrap::command(client).await,
        Ask::Leave => leave(p, client).await,
        Ask::KvDelete => kv::delete(p, client).await,
        Ask::KvExport => kv::export(p, client).await,
        Ask::KvGet if saved::is_meant(p) => saved::get(p, client).await,
        Ask::KvGet => kv::get(p, client).await,
        Ask::KvImport => import::command(p, client).await,
        Ask::KvPut => kv::put(p, client).await,
        Ask::KvRevert => revert::command(p, client).await,
        Ask::Lock => lock::command(p, client).await,
        Ask::Acl(what) => acl::command(what, p, client).await,
        Ask::AutopilotShow => autopilot::show(p, client).await,
        Ask::AutopilotChange => autopilot::change(p, client).await,
        Ask::AutopilotState => autopilot::state(p, client).await,
        Ask::RaftPeers => raft::list(p, client).await,
        Ask::RaftRecover => raft::recover(p, client).await,
        Ask::RaftRemove => raft::remove(p, client).await,
        Ask::RaftTransfer => raft::transfer(p, client).await,
        Ask::SnapshotRestore => snapshot::restore(p, client).await,
        Ask::SnapshotSave => snapshot::save(p, client).await,
        Ask::Reload => reload(client).await,
        Ask::ForceLeave => force_leave(p, client).await,
        Ask::Info => info(client).await,
    }
}

async fn join(p: &Parsed, client: &Client) -> CommandResult {
    let addrs = p.operands();
    if addrs.is_empty() {
        return p.wrong_usage("At least one address to join must be specified.");
    }
    let is_given = |flag: &&Flag| match flag.takes {
        Takes::Switch => p.switch(flag.name).is_some(),
        _ => p.one(flag.name).is_some(),
    };
    if let Some(flag) = setup::HOST.iter().chain(setup::REJOIN).find(is_given) {
        return p.wrong_usage(&format!("-{} needs an invitation.", flag.name));
    }
    let mut joined = 0;
    for addr in addrs {
        let wan = if p.is_on("wan") { "?wan=1" } else { "" };
        let path = format!("/v1/agent/join/{}{wan}", escape(addr));
        match client.put(&path, "").await {
            Ok(_) => joined += 1,
            Err(e) => _ = output::fail(&format!("Error joining address '{addr}': {e}")),
        }
    }
    if joined == 0 {
        return refuse("Failed to join any nodes.");
    }
    Ok(output::print(&format!("Successfully joined cluster by contacting {joined} nodes.\n")))
}

async fn leave(p: &Parsed, client: &Client) -> CommandResult {
    impact::confirm(p, client, Change::Leave).await?;
    client.leave().await.context("Error leaving")?;
    Ok(output::print("Graceful leave complete\n"))
}

async fn reload(client: &Client) -> CommandResult {
    let answer = client.exchange(Method::PUT, "/v1/agent/reload", Bytes::new(), READ_TIMEOUT).await;
    let (headers, _) = answer.context("Error reloading")?;
    if let Some(Ok(names)) = headers.get(RESTART_REQUIRED).map(|names| names.to_str()) {
        output::note(&format!("Warning: restart required: {names}\n"));
    }
    Ok(output::print("Configuration reload triggered\n"))
}

async fn force_leave(p: &Parsed, client: &Client) -> CommandResult {
    let [name] = p.operands()[..] else {
        return p.wrong_usage("The name of one member must be specified.");
    };
    if p.is_on("evict") {
        if p.is_on("wan") {
            return p.wrong_usage("-evict removes a host of this datacenter, so it takes no -wan.");
        }
        impact::confirm(p, client, Change::Evict { node: name.into() }).await?;
        return hosts::evict(client, name).await;
    }
    let query = match (p.is_on("prune"), p.is_on("wan")) {
        (false, false) => "",
        (true, false) => "?prune",
        (false, true) => "?wan=1",
        (true, true) => "?prune&wan=1",
    };
    let path = format!("/v1/agent/force-leave/{}{query}", escape(name));
    let still_votes = raft::stays_voter(client, name).await;
    let said = client.put(&path, "").await;
    let said = said.context("Error force leaving")?;
    let text = String::from_utf8_lossy(&said);
    let text = printable(text.trim_end(), &[]);
    match refusal::Refusal::of_force_leave(&said) {
        // Only warn about a live member: scripts run `force-leave` before they reuse a name, and
        // must not fail.
        Some(refusal::Refusal::MemberAlive) => output::note(&format!("{text}\n")),
        // The agent was told to remove itself.
        Some(_) => return refuse(format!("Error force leaving: {text}")),
        None => still_votes.iter().for_each(|warning| output::note(&format!("{warning}\n"))),
    }
    Ok(ExitCode::SUCCESS)
}

async fn info(client: &Client) -> CommandResult {
    let agent = client.get::<AgentSelf>("/v1/agent/self").await.context("Error querying agent")?;
    Ok(output::print(&sections(&agent.stats)))
}

fn sections(stats: &BTreeMap<String, BTreeMap<String, String>>) -> String {
    let mut out = String::new();
    for (section, values) in stats {
        let _ = writeln!(out, "{section}:");
        for (key, value) in values {
            let _ = writeln!(out, "\t{key} = {}", printable(value, &[]));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn info_prints_sorted_sections() {
        let json = r#"{"Config":{},"Stats":{"serf_lan":{"members":"2"},
            "agent":{"check_ttls":"0","checks":"1\n"}}}"#;
        let agent: AgentSelf = serde_json::from_str(json).unwrap();
        let want = "agent:\n\tcheck_ttls = 0\n\tchecks = 1\\n\nserf_lan:\n\tmembers = 2\n";
        assert_eq!(sections(&agent.stats), want);
    }
}
