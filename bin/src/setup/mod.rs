//! `quorate init` and `quorate join TOKEN`: make this host a member of a secure cluster.
//!
//! Each step can be repeated. The host's secrets are on disk before a server hears of them, and the
//! file with the settings is written last.
//!
//! A module uses only those below it in this list:
//!
//! - `init` creates a cluster, and `join` redeems an invitation.
//! - `lost_settings` recognizes a host whose settings are gone.
//! - `reset` moves the files of a former host away.
//! - `machine` notices that the files are copies from another machine.
//! - `service` starts the agent and the proxy.
//! - `site` checks the host, and writes its files.
//! - `template` has the text of the settings.
//! - `error` says what has failed.

mod error;
mod init;
mod join;
mod lost_settings;
mod machine;
mod reset;
mod service;
mod site;
mod template;

use std::process::ExitCode;

use net_tokio::enrollment::Invitation;

use crate::{
    cli::{
        parse::Parsed,
        table::{Action, Ask},
    },
    output,
};
pub(crate) use error::SetupError;
pub(crate) use join::enroll_agent;

/// Whether a command is `init`, or `join` with an invitation instead of addresses.
pub(crate) fn is_meant(p: &Parsed) -> bool {
    let is_invitation =
        |text: &&str| *text == "-" || text.starts_with('@') || Invitation::is_meant(text);
    match p.spec.action {
        Action::Ask(Ask::Join) => p.operands().iter().any(is_invitation),
        action => action == Action::Init,
    }
}

pub(crate) async fn serve(p: &Parsed) -> ExitCode {
    let is_init = p.spec.action == Action::Init;
    output::finish(if is_init { init::run(p).await } else { join::run(p).await })
}
