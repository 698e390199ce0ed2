//! `monitor`: prints the log of the agent while it is written.

use std::{ops::ControlFlow, process::ExitCode, time::Duration};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
    request::READ_TIMEOUT,
};
use crate::{cli::parse::Parsed, output, text::escape};

/// Prints log lines until the agent stops, the ACL token becomes invalid, or the output is closed.
pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let level = p.one("log-level").unwrap_or("INFO");
    let json = if p.is_on("log-json") { "&logjson=true" } else { "" };
    let path = format!("/v1/agent/monitor?loglevel={}{json}", escape(level));
    let mut unfinished = Vec::new();
    let print = |data: &[u8]| {
        unfinished.extend_from_slice(data);
        let end = unfinished.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = unfinished.drain(..end).collect();
        match output::write_out(&String::from_utf8_lossy(&lines)) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    };
    let answer = client.follow(&hyper::Method::GET, &path, Duration::MAX, print).await;
    match answer.context("Error starting monitor")? {
        ControlFlow::Break(()) => Ok(ExitCode::SUCCESS),
        ControlFlow::Continue(()) => refuse(format!("The log has ended: {}.", cause(client).await)),
    }
}

/// Why the log has ended. The stream gives no reason, so this tries `/v1/agent/self`, which needs
/// the same permission.
async fn cause(client: &Client) -> String {
    match client.read("/v1/agent/self", READ_TIMEOUT).await {
        Err(HttpError::Status { code: 403, body }) => {
            format!("the token was deleted, has expired, or has lost its permission ({body})")
        }
        _ => "the agent has stopped".into(),
    }
}
