//! Simulates thousands of client agents for the real servers of a cluster from `quorate init`.
//! `scripts/many-clients` starts it in a network namespace in which all of 10.0.0.0/8 is local.
//! `docs/reference/sizing.md` says what these light clients leave out.
//!
//! - `client` runs an agent's own code for each of them, with its own address and TLS connections.
//! - `gossip` makes them members. It has a thread of its own, so that they never miss a probe.
//!
//! It prints a line when it has joined, and one when it has carried out a line of its input:
//!
//! - `announce` makes the clients members, and `enroll INVITATION` gives them their tokens.
//! - `connect` starts them, and waits until each has asked the leader.
//! - `accept SECRET` prints how many accept a token, and `refuse SECRET` waits until none does.
//! - `failures` prints how many renewals of sessions and certificates have failed.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "measures real processes")]

mod client;
mod gossip;

use std::{net::SocketAddr, ops::Range, path::PathBuf, time::Duration};

use quorate_base::text::key_bytes;
use quorate_core::wire::Key;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use client::Clients;
use gossip::Members;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: light-clients PROCESS FIRST END SESSION_PERCENT spread|herd \
                     GOSSIP_ADDRESS GOSSIP_KEY CA_FILE";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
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
}

fn main() -> Result {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [process, first, end, sessions, mode, join, key, ca_file] = &words[..] else {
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
    };
    quorate_host::process::raise_file_limit();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run(settings))
}

async fn run(settings: Settings) -> Result {
    let members = timeout(COMMAND_TIMEOUT, Members::join(&settings)).await??;
    let mut clients = Clients::new(settings, &members).await?;
    println!("0");
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let line = line?;
        let command = async {
            match line.split_once(' ').unwrap_or((&line, "")) {
                ("announce", _) => members.announce().await,
                ("enroll", invitation) => clients.enroll(&invitation.parse()?).await?,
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

async fn until(mut is_done: impl FnMut() -> bool) {
    while !is_done() {
        sleep(POLL_INTERVAL).await;
    }
}
