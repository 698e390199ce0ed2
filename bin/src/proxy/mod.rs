//! `quorate connect proxy`: connects the programs of a host or of one service with other services,
//! encrypted.
//!
//! The proxy is a process of its own, so connections go on while the agent is restarted or
//! upgraded. One thread talks to the agent and accepts connections, and the other threads forward
//! their data.
//!
//! - `run` starts a proxy, and replaces it by a new program.
//! - `agent_client` brings certificates, rules and instances from the agent.
//! - `envoy` reads the arguments and the file of Envoy.
//! - `error` says why a proxy cannot run.
//! - `purpose` says what a proxy is for.

mod agent_client;
#[expect(clippy::disallowed_methods, reason = "starts real processes")]
mod envoy;
mod error;
mod purpose;
mod run;

use std::{path::Path, process::ExitCode};

use net_tokio::proxy::{handover::Start, kernel};
use quorate_host::process;

use crate::{
    agent,
    cli::{confirm, parse::Parsed},
    client::{http::Client, options},
    config::{plan::log::LogPlan, settings::Settings},
    output,
};
use error::ProxyError;
use purpose::Options;

/// Runs a proxy until it gets a signal.
pub(crate) fn command(p: &Parsed) -> ExitCode {
    let level = p.one("log-level").unwrap_or("info");
    match client(p) {
        Ok(client) => start(level, p.is_on("log-json"), Options::of(p, client)),
        Err(code) => code,
    }
}

/// Runs a proxy like [`command`], but on the current event loop, and without setting up logging.
pub(crate) async fn serve(p: &Parsed) -> ExitCode {
    let options = match client(p) {
        Ok(client) => Options::of(p, client),
        Err(code) => return code,
    };
    output::finish(async { run::begin(options?, Path::new("quorate"), Start::Fresh).await }.await)
}

fn client(p: &Parsed) -> Result<Client, ExitCode> {
    let client = options::client(p, process::variable);
    client.map_err(|e| output::fail(&format!("Error connecting to the agent: {e}")))
}

/// Runs quorate's proxy as a stand-in for Envoy if `words` are Envoy's command-line arguments.
/// Otherwise returns `None`.
pub(crate) fn as_envoy(words: &[String]) -> Option<ExitCode> {
    let arguments = envoy::Arguments::of(words)?;
    Some(start(arguments.level(), false, arguments.options()))
}

fn start(level: &str, log_json: bool, options: Result<Options, ProxyError>) -> ExitCode {
    output::finish(init_log(level, log_json).and(options).and_then(run::run))
}

fn init_log(level: &str, log_json: bool) -> Result<(), ProxyError> {
    let settings = Settings { log_level: Some(level.into()), log_json, ..Settings::default() };
    let plan = LogPlan::new(&settings).map_err(ProxyError::Log);
    plan.and_then(|plan| agent::init_log(&plan).map(drop).map_err(ProxyError::Io))
}

/// `connect prepare -keep-rules`: restores the nftables rules for a proxy that is not root.
/// It is a process of its own, so that the proxy, which faces the network, cannot change the
/// firewall.
pub(crate) async fn keep_rules(p: &Parsed) -> ExitCode {
    if p.is_on("remove") || p.given("user").is_some() {
        return output::fail(&p.spec.wrong_usage("-keep-rules takes no other flag."));
    }
    let log = init_log("info", false);
    if log.is_ok() {
        kernel::keep_rules().await;
    }
    output::finish(log)
}

/// `connect prepare`: sets up the host's network for virtual IPs, which needs root.
pub(crate) fn prepare(p: &Parsed) -> ExitCode {
    if p.is_on("remove") && kernel::has_listener() {
        let warning = "A proxy serves the virtual addresses of this host. Programs lose their \
                       connections to them.";
        if let Err(why) = confirm::outage(p, &[warning.into()]) {
            return output::fail(why);
        }
    }
    let find = |name: &str| name.parse().ok().or_else(|| process::user_id(name));
    let (done, what) = match (p.switch("remove"), p.given("user").map(|name| (name, find(name)))) {
        (Some(true), _) => (kernel::remove(), "Virtual addresses are removed from this host.\n"),
        (_, Some((name, None))) => {
            return output::fail(&format!("Error: there is no user '{name}'"));
        }
        (_, user) => {
            let done = kernel::prepare(user.and_then(|(_, id)| id));
            let warn = |line: String| eprintln!("Warning: {line}");
            let done = done.map(|_| kernel::prepare_extras().into_iter().for_each(warn));
            (done, "This host is prepared for virtual addresses.\n")
        }
    };
    match done {
        Ok(()) => output::print(what),
        Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => output::fail(&format!(
            "Error: cannot prepare this host for virtual addresses: {e} (move that network, or use \
             upstreams; 'quorate connect prepare -remove' undoes an earlier preparation)"
        )),
        Err(e) => output::fail(&format!(
            "Error: cannot change the virtual addresses of this host: {e} (this needs root, and \
             Linux 5.9 or later; without them, use upstreams)"
        )),
    }
}
