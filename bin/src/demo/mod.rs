//! `demo`: starts three agents on this machine, joins them, finds a service on two of them,
//! connects to it through proxies, and shows the member list.
//!
//! Invariant: no agent outlives the demo, even if the demo is killed. Each agent exits when its
//! standard input is closed, and this process holds the other end of that pipe.

mod addrs;
mod agents;
mod connections;
mod screen;
mod web;

use std::{
    fmt::Write as _,
    io,
    process::ExitCode,
    time::{Duration, Instant},
};

use hyper::Method;
use quorate_host::process::KILL_COMMAND;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::{
    cli::parse::Parsed,
    client::{
        http::HttpError,
        members::{Member, MembersError, summary},
    },
    output,
    program::Signals,
    text,
};
use addrs::{AgentAddrs, Cluster};
use agents::Agents;
use screen::Screen;

/// Timeout for each step of the demo. It is long, because emulated machines are slow.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time between two checks of a condition that the demo waits for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time between two updates of the member list on the screen.
const REFRESH: Duration = Duration::from_millis(500);

/// Why the demo failed.
#[derive(Debug, thiserror::Error)]
enum DemoError {
    /// A system call failed.
    #[error("{what}: {cause}")]
    System { what: &'static str, cause: io::Error },
    /// An agent stopped or does not answer.
    #[error("{name} {what}; see its log: {log}")]
    Agent { name: String, what: String, log: String },
    /// A join failed.
    #[error("{name} could not join the cluster: {cause}; see the logs in {logs}")]
    Join { name: String, cause: Box<HttpError>, logs: String },
    /// The web service cannot be registered or found.
    #[error("the web service does not work: {0}")]
    Service(String),
    /// The time of `-for` passed before all agents were alive.
    #[error("the cluster did not form within the time of -for; see the logs in {0}")]
    NotFormed(String),
    /// A signal arrived before the cluster had formed.
    #[error("interrupted")]
    Interrupted,
}

/// Returns a function for `map_err` that prefixes an I/O error with `what`, the step that failed.
fn system(what: &'static str) -> impl Fn(io::Error) -> DemoError + Copy {
    move |cause| DemoError::System { what, cause }
}

/// Repeats `look` until it succeeds. After [`READY_TIMEOUT`], returns its last error.
async fn poll<T>(look: impl AsyncFn() -> Result<T, DemoError>) -> Result<T, DemoError> {
    let started = Instant::now();
    loop {
        match look().await {
            Err(_) if started.elapsed() <= READY_TIMEOUT => sleep(POLL_INTERVAL).await,
            found => return found,
        }
    }
}

pub(crate) async fn serve(p: &Parsed) -> ExitCode {
    match p.one("for").map_or(Ok(Duration::MAX), text::duration) {
        Ok(limit) => output::finish(run(limit).await),
        Err(e) => output::fail(&format!("Error: -for needs {e}")),
    }
}

async fn run(limit: Duration) -> Result<(), DemoError> {
    let started = Instant::now();
    let all = addrs::choose().map_err(system("cannot find free ports"))?;
    let mut agents = Agents::start(&all)?;
    let over = sleep(limit);
    let exit = async { io::Result::Ok(Signals::new()?.next().await) };
    tokio::pin!(over, exit);
    let mut screen = Screen::new();
    let dir = agents.dir();
    let formed = tokio::select! {
        biased;
        _ = &mut exit => Err(DemoError::Interrupted),
        () = &mut over => Err(DemoError::NotFormed(dir)),
        formed = async {
            form(&mut agents, &all).await?;
            web::tour(&mut agents, &all, &mut screen).await
        } => formed,
    };
    let shown = async {
        let mut last = formed?;
        tokio::select! {
            biased;
            _ = &mut exit => return Ok(()),
            () = &mut over => return Ok(()),
            done = connections::tour(&mut agents, &all, &mut screen, &mut last) => done?,
        }
        screen.print(&instructions(&agents, &all));
        tokio::select! {
            biased;
            _ = &mut exit => {}
            () = &mut over => {}
            () = show(&mut agents, &all, &mut screen, started) => {}
        }
        Ok(())
    };
    let shown = shown.await;
    if shown.is_ok() {
        screen.print("\nStopping all agents ...\n");
    }
    // After a failure, keep the logs, because the error message points to them.
    agents.stop(!matches!(shown, Ok(()) | Err(DemoError::Interrupted))).await;
    shown
}

/// Waits until all agents answer, then joins the others to the first.
async fn form(agents: &mut Agents, all: &Cluster) -> Result<(), DemoError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    for (i, agent) in all.iter().enumerate() {
        while agent.client().members().await.is_err() {
            let exited = agents.exited(i);
            if exited.is_some() || Instant::now() > deadline {
                let what = exited.unwrap_or_else(|| "does not answer".into());
                let log = agents.log_path(&agent.name).display().to_string();
                return Err(DemoError::Agent { name: agent.name.clone(), what, log });
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    let [first, others @ ..] = all;
    for agent in others {
        let path = format!("/v1/agent/join/{}", text::escape(&first.gossip.to_string()));
        agent.client().send(Method::PUT, &path, READY_TIMEOUT).await.map_err(|cause| {
            DemoError::Join { name: agent.name.clone(), cause: Box::new(cause), logs: agents.dir() }
        })?;
    }
    Ok(())
}

/// The member list of the first agent that answers.
async fn members([first, second, last]: &Cluster) -> Result<(&str, Vec<Member>), MembersError> {
    for agent in [first, second] {
        if let Ok(members) = agent.client().members().await {
            return Ok((&agent.name, members));
        }
    }
    Ok((&last.name, last.client().members().await?))
}

/// Keeps the member list on the screen up to date. Never returns.
async fn show(agents: &mut Agents, all: &Cluster, screen: &mut Screen, started: Instant) {
    let mut ticks = interval(REFRESH);
    let mut all_alive = None;
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut table = match members(all).await {
            Ok((from, members)) => {
                let alive = members.iter().filter(|m| m.status() == "alive").count();
                if alive == all.len() {
                    all_alive.get_or_insert_with(|| started.elapsed());
                }
                format!("Members, according to {from}:\n{}", summary(&members))
            }
            Err(e) => format!("No agent answers: {e}\n"),
        };
        if let Some(took) = all_alive {
            let ms = took.as_millis();
            let _ = writeln!(table, "All {} agents were alive after {ms} ms.", all.len());
        }
        for (i, agent) in all.iter().enumerate() {
            if let Some(what) = agents.exited(i) {
                let _ = writeln!(table, "{} {what}.", agent.name);
            }
        }
        screen.table(&table);
    }
}

/// Lists the agents, and commands to try in another terminal.
fn instructions(agents: &Agents, all: &Cluster) -> String {
    let program = agents.program.display();
    let mut out = String::from("Three agents are running:\n");
    for (i, AgentAddrs { name, gossip, http, dns }) in all.iter().enumerate() {
        let pid = agents.pid(i);
        let _ = writeln!(out, "  {name}  pid {pid}  gossip {gossip}  HTTP {http}  DNS {dns}");
    }
    let [AgentAddrs { http, dns, .. }, .., AgentAddrs { name, .. }] = all;
    let ip = dns.ip();
    let port = dns.port();
    let pid = agents.pid(all.len() - 1);
    let dir = agents.dir();
    format!(
        "{out}\nOpen http://{http}/ui/ in a browser, or try these commands in another \
         terminal:\n  \
         {program} members -http-addr={http}\n  \
         {program} why web -http-addr={http}\n  \
         dig @{ip} -p {port} {name}.node.consul\n  \
         curl http://{http}/v1/catalog/nodes?pretty\n  \
         {KILL_COMMAND} {pid}    # {name} changes to failed\n\n\
         The logs are in {dir} while the demo runs. Ctrl-C stops everything.\n\n"
    )
}
