//! `monitor`: prints the log of the agent while it is written.

use std::{ops::ControlFlow, process::ExitCode, time::Duration};

use tokio::time::sleep;

use super::{
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
    request::READ_TIMEOUT,
    retry,
};
use crate::{cli::parse::Parsed, output, text::escape};

/// Prints log lines until the agent stops, the ACL token becomes invalid, or the output is closed.
/// After any other end of the connection, it connects again.
pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let level = p.one("log-level").unwrap_or("INFO");
    let json = if p.is_on("log-json") { "&logjson=true" } else { "" };
    let path = format!("/v1/agent/monitor?heartbeat&loglevel={}{json}", escape(level));
    let mut has_begun = false;
    let mut is_reported = false;
    loop {
        let mut unfinished = Vec::new();
        let print = |data: &[u8]| {
            has_begun = true;
            is_reported = false;
            unfinished.extend_from_slice(data);
            print_lines(&mut unfinished)
        };
        let why = match client.follow(&hyper::Method::GET, &path, Duration::MAX, print).await {
            Ok(ControlFlow::Break(())) => return Ok(ExitCode::SUCCESS),
            Ok(ControlFlow::Continue(())) => {
                if let Some(cause) = lasting_cause(client).await {
                    return refuse(format!("The log has ended: {cause}."));
                }
                has_begun = true;
                "the connection was closed".to_owned()
            }
            Err(e) if e.is_interruption() || has_begun && e.is_temporary() => e.to_string(),
            Err(e) => return Err(e).context("Error starting monitor"),
        };
        if !std::mem::replace(&mut is_reported, true) {
            output::note(&format!("Lines of the log may be missing here, retrying: {why}\n"));
        }
        sleep(retry::PAUSE).await;
    }
}

/// Takes the complete lines out of `received`, and prints them. Empty lines are heartbeats.
fn print_lines(received: &mut Vec<u8>) -> ControlFlow<()> {
    let end = received.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let lines: Vec<u8> = received.drain(..end).collect();
    let lines = String::from_utf8_lossy(&lines);
    let lines: String = lines.split_inclusive('\n').filter(|line| *line != "\n").collect();
    match output::write_out(&lines) {
        Ok(()) => ControlFlow::Continue(()),
        Err(_) => ControlFlow::Break(()),
    }
}

/// Why the log has ended, unless it may go on. The stream gives no reason, so this tries
/// `/v1/agent/self`, which needs the same permission.
async fn lasting_cause(client: &Client) -> Option<String> {
    loop {
        return match client.read("/v1/agent/self", READ_TIMEOUT).await {
            Err(HttpError::Status { code: 403, body }) => Some(format!(
                "the token was deleted, has expired, or has lost its permission ({body})"
            )),
            // An agent that is just closing its port cuts the connection, too.
            Err(e @ HttpError::Transport { .. }) if e.is_interruption() => {
                sleep(retry::PAUSE).await;
                continue;
            }
            Err(e) if !e.is_interruption() => Some("the agent has stopped".into()),
            _ => None,
        };
    }
}
