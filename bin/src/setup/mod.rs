//! `quorate init`, `adopt`, `rekey` and `join TOKEN`: make this host a member of a secure cluster.
//!
//! Each step can be repeated. The host's secrets are on disk before a server hears of them, and the
//! file with the settings is written last.
//!
//! A module uses only those below it in this list:
//!
//! - `rekey` begins the replacement of a cluster's secrets.
//! - `adopt` begins or aborts the adoption of a running cluster.
//! - `join` redeems an invitation.
//! - `datacenter` creates or links a secondary datacenter.
//! - `init` creates a cluster.
//! - `rekeyed` replaces the secrets and the CA of an enrolled host.
//! - `adopted` enrolls a host that keeps its settings and its data.
//! - `lost_settings` recognizes a host whose settings are gone.
//! - `reset` moves the files of a former host away.
//! - `machine` notices that the files are copies from another machine.
//! - `service` starts the agent and the proxy.
//! - `site` checks the host, and writes its files.
//! - `template` has the text of the settings.
//! - `error` says what has failed.

mod adopt;
mod adopted;
mod datacenter;
mod error;
mod init;
mod join;
mod lost_settings;
mod machine;
mod rekey;
mod rekeyed;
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

/// Whether a command writes the files of this host: `init`, `adopt` and `rekey` when they begin, or
/// `join` with an invitation instead of addresses.
pub(crate) fn is_meant(p: &Parsed) -> bool {
    let is_invitation =
        |text: &&str| *text == "-" || text.starts_with('@') || Invitation::is_meant(text);
    match p.spec.action {
        Action::Ask(Ask::Join) => p.operands().iter().any(is_invitation),
        Action::Ask(Ask::Adopt) => !p.is_on("finish"),
        Action::Ask(Ask::Rekey) => !p.is_on("finish") && !p.is_on("list"),
        action => action == Action::Init,
    }
}

pub(crate) async fn serve(p: &Parsed) -> ExitCode {
    output::finish(match p.spec.action {
        Action::Init => init::run(p).await,
        Action::Ask(Ask::Adopt) => adopt::run(p).await,
        Action::Ask(Ask::Rekey) => rekey::run(p).await,
        _ => join::run(p).await,
    })
}
