//! `services suggest`: definitions for the programs that listen on this host. It changes nothing.
//!
//! A module uses only those below it in this list:
//!
//! - `print` writes the file.
//! - `plan` decides which ports become services, and why others do not.
//! - `probe` tests a port, and chooses its check. `registered` knows what to leave out.
//! - `containers` asks container engines for published ports.
//! - `host` finds ports and their programs.
//! - `programs` is the table of programs and their protocols.

mod containers;
mod host;
mod plan;
mod print;
mod probe;
mod programs;
mod registered;

use std::collections::BTreeSet;

use quorate_host::{
    system::{Feature, lacks},
    user::is_privileged,
};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::Client,
};
use crate::{cli::parse::Parsed, output, text::printable};
use registered::Registered;

/// Prints the suggested definitions. Warns on standard error about what the command cannot inspect.
pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    if let Some(why) = lacks(Feature::PortOwners) {
        return refuse(format!("Error: {why}"));
    }
    let mut warnings = Vec::new();
    let mut ports =
        host::ports().map_err(|e| format!("Error: {e}; this command needs Linux and /proc"))?;
    let mut registered = Registered::default();
    registered.add_files(&p.many("config-dir"), &mut warnings).context("Error")?;
    registered.add_agent(client, &mut warnings).await;
    containers::add(&mut ports, &mut warnings).await;
    let unseen = ports.iter().filter(|port| port.owner.program.is_none());
    let unseen: BTreeSet<_> = unseen.map(|port| port.number).collect();
    if !unseen.is_empty() && !is_privileged() {
        warnings.push(format!(
            "cannot see the programs behind {} of the ports; only usual ports of known programs \
             are recognized; run the command as root to see all",
            unseen.len()
        ));
    }
    let plan = plan::make(ports, &registered, p.is_on("loopback")).await;
    for warning in warnings {
        eprintln!("Warning: {}", printable(&warning, &[]));
    }
    Ok(output::print(&print::file(&plan)))
}
