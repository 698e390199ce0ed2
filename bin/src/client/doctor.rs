//! `doctor`: shows the findings of all agents, or why the local one does not answer.

use std::{
    io::ErrorKind::{ConnectionRefused, NotFound, PermissionDenied},
    path::Path,
    process::{ExitCode, Stdio},
    time::Duration,
};

use net_tokio::catalog::doctor::{Diagnosis, Finding, Severity, listed};
use quorate_host::{fs, simulated::require_os};
use store::access::revocations::host_tag;
use tokio::{process::Command, time::timeout};

use super::{
    error::CommandResult,
    http::{Client, HttpError, TransportError},
    refusal::Refusal,
    request::Parameters,
};
use crate::{
    cli::parse::Parsed,
    config::{
        addr::Host,
        error::ConfigError,
        layout::{CONFIG_DIR, DATA_DIR, HOST_TOKEN, REMOVED, read_own},
        validate::{Warning, validate},
    },
    output::{self, RunState},
    text::printable,
};

/// Exit code if there is advice, and no fault.
const EXIT_ADVICE: u8 = 2;
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks the agent for the findings.
pub(super) async fn examine(
    p: &Parsed,
    client: &Client,
    parameters: Parameters<'_>,
) -> Result<Diagnosis, HttpError> {
    client.get_raw(&p.with_query("/v1/quorate/doctor", parameters)).await
}

/// A finding in a line, and its repair in another one.
pub(super) fn describe(f: &Finding) -> String {
    let severity = if f.severity == Severity::Fault { "fault" } else { "advice" };
    let place =
        if f.nodes.is_empty() { String::new() } else { format!(" on {}", listed(&f.nodes)) };
    // The texts come from other members.
    let line = format!("{severity} {}{place}: {}", f.id, f.cause);
    format!("{}\n    fix: {}\n", printable(&line, &[]), printable(&f.fix, &[]))
}

pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let format = p.one("format").unwrap_or("pretty");
    if !["pretty", "json"].contains(&format) {
        return p.wrong_usage(&format!("Unknown format: {format}"));
    }
    let diagnosis = match examine(p, client, &[]).await {
        Ok(diagnosis) => diagnosis,
        Err(e) => Diagnosis { findings: vec![not_examined(p, e).await], ..Diagnosis::default() },
    };
    let Diagnosis { agents, answered, findings, .. } = &diagnosis;
    let mut text: String = findings.iter().map(describe).collect();
    if format == "json" {
        text = format!("{:#}\n", serde_json::json!(diagnosis));
    } else if *agents > 0 {
        let verdict = if findings.is_empty() { " Nothing found." } else { "" };
        text += &format!("Examined {answered} of {agents} agents.{verdict}\n");
    }
    let printed = Ok(output::print(&text));
    match findings.iter().map(|f| f.severity).min() {
        None => printed,
        Some(Severity::Fault) => Ok(ExitCode::FAILURE),
        Some(Severity::Advice) => Ok(ExitCode::from(EXIT_ADVICE)),
    }
}

async fn not_examined(p: &Parsed, e: HttpError) -> Finding {
    let is_unknown = Refusal::of(&e) == Refusal::UnknownToken;
    match e {
        HttpError::Transport { url, cause: cause @ TransportError::Refused(..), .. } => {
            let hosts = ["//127.0.0.1:", "//localhost", "//[::1]:"];
            let is_local = hosts.iter().any(|h| url.contains(h));
            not_running(p.given("config-dir"), is_local, cause.to_string()).await
        }
        HttpError::Transport { cause: ref cause @ TransportError::Socket(_, ref why), .. }
            if matches!(why.kind(), ConnectionRefused | NotFound) =>
        {
            not_running(p.given("config-dir"), true, cause.to_string()).await
        }
        HttpError::Status { code: 404, .. } => {
            let fix = "upgrade it, or name a newer one with -http-addr";
            Finding::advice("agent-too-old", "this agent is too old to examine its cluster", fix)
        }
        HttpError::Status { body, .. } if is_unknown => {
            let fix = "set -token or CONSUL_HTTP_TOKEN to a token that exists; if it is this \
                       host's own, run 'quorate join' with a new invitation";
            Finding::fault("permission-denied", body, fix)
        }
        HttpError::Status { code: 403, body } => {
            let fix = "set -token or CONSUL_HTTP_TOKEN; after 'init', use sudo on a server. \
                       If the agent logs 'this host is not enrolled', run 'quorate join' with a \
                       new invitation";
            Finding::fault("permission-denied", body, fix)
        }
        e => {
            let fix = "run 'quorate doctor' on a server, or read the log: journalctl -u quorate";
            Finding::fault("not-examined", e.to_string(), fix)
        }
    }
}

/// Looks for the reason in the journal of the packaged service, and in the configuration.
async fn not_running(dir: Option<&str>, is_local: bool, refusal: String) -> Finding {
    let start = "run 'systemctl start quorate'";
    let down = |cause: String, fix: String| Finding::fault("agent-down", cause, fix);
    let correct = format!("correct that, and {start}");
    // Another user may not read the files.
    let is_packaged = dir.is_none() && is_local && fs::read_dir(CONFIG_DIR).is_ok();
    if is_packaged && is_removed() {
        let fix = "run 'quorate join' here with a new invitation, or stop the agent";
        return down("this host was removed or replaced, so its agent waits".into(), fix.into());
    }
    if is_packaged && let Some(why) = last_exit().await {
        return down(format!("the agent has exited: {why}"), correct);
    }
    let dir = dir.or(is_packaged.then_some(CONFIG_DIR));
    let obstacle = match dir.map(|dir| validate(&[dir], None, &Host::current())) {
        // This user may not be the agent's.
        Some(Err(ConfigError::Read { cause, .. })) if cause.kind() == PermissionDenied => None,
        Some(Err(e)) => Some(e.to_string()),
        Some(Ok(warnings)) => warnings.into_iter().find_map(|warning| match warning {
            Warning::Obstacle(why) => Some(why),
            Warning::Other(_) => None,
        }),
        None => None,
    };
    match obstacle {
        Some(why) => down(format!("no agent answers, and its configuration fails: {why}"), correct),
        None => down(refusal, format!("{start}; 'journalctl -u quorate' shows why it stopped")),
    }
}

/// Whether the agent of the package has learned that its host was removed.
fn is_removed() -> bool {
    let read = |dir: &str, name| read_own(&Path::new(dir).join(name)).ok();
    let tag = read(CONFIG_DIR, HOST_TOKEN).map(|token| host_tag(&token).to_string());
    tag.is_some() && tag == read(DATA_DIR, REMOVED)
}

/// The error with which the last run of the service has ended.
async fn last_exit() -> Option<String> {
    require_os().ok()?;
    let mut command = Command::new("journalctl");
    command.args(["-u", "quorate", "-n", "30", "-o", "cat"]).stdin(Stdio::null());
    let output = timeout(JOURNAL_TIMEOUT, command.kill_on_drop(true).output()).await.ok()?.ok()?;
    let log = String::from_utf8_lossy(&output.stdout);
    let RunState::Down(why) = log.lines().rev().find_map(RunState::decode)? else { return None };
    Some(why.to_owned())
}
