//! Simulates thousands of client agents for the real servers of a cluster from `quorate init`.
//! `scripts/many-clients` starts it in a network namespace in which all of 10.0.0.0/8 is local.
//! `docs/reference/sizing.md` says what these light clients leave out.
//!
//! - `client` runs an agent's own code for each of them, with its own address and TLS connections.
//! - `hosts` gets their tokens and gossip credentials from the servers.
//! - `gossip` makes them members. It has a thread of its own, so that they never miss a probe.
//!
//! It prints a line when it has joined, and one when it has carried out a line of its input:
//!
//! - `enroll` gives the clients their tokens and credentials, and `announce` makes them members.
//! - `connect` starts them, and waits until each has asked the leader.
//! - `accept SECRET` prints how many accept a token, and `refuse SECRET` waits until none does.
//! - `failures` prints how many renewals of sessions and certificates have failed.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "measures real processes")]

mod client;
mod gossip;
mod hosts;

use std::{net::SocketAddr, ops::Range, path::PathBuf, time::Duration};

use quorate_agent::enrollment::Invitation;
use quorate_base::text::key_bytes;
use quorate_core::wire::Key;
use tokio::{
    task::{JoinSet, spawn_blocking},
    time::{sleep, timeout},
};

use client::Clients;
use gossip::Members;
use hosts::Enroller;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: light-clients PROCESS FIRST END SESSION_PERCENT spread|herd \
                     GOSSIP_ADDRESS GOSSIP_KEY CA_FILE INVITATION";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(900);
const CONCURRENT_REQUESTS: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct Settings {
    /// The number of this process. Several run, because one cannot open enough files for all
    /// clients.
    process: u8,
    /// The numbers of the clients that this process simulates.
    hosts: Range<u32>,
    /// The percentage of clients that hold a session.
    session_percent: u32,
    /// Whether the clients connect to a new leader all at the same moment, as those of version
    /// 0.5.0 do.
    is_herd: bool,
    join: SocketAddr,
    key: Key,
    ca_file: PathBuf,
    invitation: Invitation,
}

fn main() -> Result {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [process, first, end, sessions, mode, join, key, ca_file, invitation] = &words[..] else {
        return Err(USAGE.into());
    };
    let settings = Settings {
        process: process.parse()?,
        hosts: first.parse()?..end.parse()?,
        session_percent: sessions.parse()?,
        is_herd: ["spread", "herd"].iter().position(|known| known == mode).ok_or(USAGE)? == 1,
        join: join.parse()?,
        key: Key::new(&key_bytes(key)?)?,
        ca_file: ca_file.into(),
        invitation: invitation.parse()?,
    };
    quorate_host::process::raise_file_limit();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run(settings))
}

async fn run(settings: Settings) -> Result {
    let enroller = Enroller::new(&settings).await?;
    let members = timeout(COMMAND_TIMEOUT, Members::join(&settings, &enroller)).await??;
    let hosts = settings.hosts.clone();
    let mut signers = Vec::new();
    let mut clients = Clients::new(settings, &members).await?;
    println!("0");
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let line = line?;
        let command = async {
            match line.split_once(' ').unwrap_or((&line, "")) {
                ("announce", _) => members.announce(&signers).await,
                ("enroll", _) => {
                    signers = enroller.enroll_all(hosts.clone()).await?;
                    clients.create_service_ca().await?;
                }
                ("connect", _) => clients.connect().await?,
                ("accept", secret) => return Ok(clients.accepting(secret)),
                ("refuse", secret) => clients.await_refusal(secret).await,
                ("failures", _) => return Ok(client::failures()),
                (other, _) => return Err(format!("unknown command: {other}").into()),
            }
            Result::Ok(0)
        };
        println!("{}", timeout(COMMAND_TIMEOUT, command).await??);
    }
    Ok(())
}

/// Runs `job` for each host, at most `CONCURRENT_REQUESTS` at a time. Returns the results in any
/// order.
async fn for_each<T, F>(hosts: Range<u32>, job: impl Fn(u32) -> F) -> Result<Vec<T>>
where
    T: Send + 'static,
    F: Future<Output = Result<T>> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut results = Vec::new();
    for host in hosts {
        if running.len() >= CONCURRENT_REQUESTS {
            results.push(running.join_next().await.ok_or("no job is running")???);
        }
        running.spawn(job(host));
    }
    for result in running.join_all().await {
        results.push(result?);
    }
    Ok(results)
}

async fn until(mut is_done: impl FnMut() -> bool) {
    while !is_done() {
        sleep(POLL_INTERVAL).await;
    }
}
