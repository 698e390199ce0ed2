//! Passes the listening sockets to a new process, so that an upgrade loses no connection.
//!
//! 1. The old process starts the program with the same arguments, and a socket as standard input.
//!    This helper starts the new proxy and exits, so that the service manager adopts the proxy.
//! 2. The old process sends a [`HandoverState`], and then one byte with each listening socket.
//! 3. The new process sends its process ID as soon as it has its configuration from the agent.
//! 4. The old process answers with one byte, and closes its listeners. If an earlier step fails,
//!    the old process keeps serving.
//!
//! The two processes can be of different versions, so [`HandoverState`] may only gain fields.

use std::{
    collections::BTreeMap,
    env,
    io::{self, Read as _, Write as _},
    path::Path,
    process::Command,
};

pub use quorate_host::net::proxy::drive;
use quorate_host::net::{
    proxy::{
        BlockingUnixStream, OwnedSocket, inherited_stream, receive_socket, run_with_stream,
        send_socket,
    },
    unix::UnixStream,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    callers::Holders,
    plan::{Address, Destination},
    port_owners::PortOwner,
};

/// The environment variable that gives a process its role in a handover: `first` for the
/// short-lived helper that launches the new proxy, and `second` for the new proxy.
const STEP: &str = "QUORATE_PROXY_STEP";

/// The state that a proxy passes to its replacement.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HandoverState {
    /// The addresses of the listening sockets, in the order in which the sockets are sent.
    pub addresses: Vec<Address>,
    /// The destinations that local programs have connected to.
    pub destinations: Vec<Destination>,
    /// The systemd unit first seen listening on each instance's port. Programs in that unit connect
    /// as the instance's service.
    pub holders: Holders,
    /// Whether a proxy process has installed the route and eBPF program for virtual addresses. If
    /// so, the new process must remove them when it stops.
    pub has_prepared: bool,
    /// The user and unit first seen listening on each local port, so that the new proxy trusts the
    /// same processes.
    pub port_owners: BTreeMap<String, PortOwner>,
}

/// How this process was started.
pub enum Start {
    /// Started normally, without a predecessor.
    Fresh,
    /// Started as the helper of a handover. It has launched the new proxy, and should exit.
    Done,
    /// Started to replace a proxy. Has that proxy's state, its sockets, and the connection to it.
    Heir(HandoverState, Vec<OwnedSocket>, BlockingUnixStream),
}

/// A command that runs `program`, which may have been upgraded, with this process's arguments.
fn again(program: &Path, step: &str) -> Command {
    let mut command = Command::new(program);
    command.args(env::args_os().skip(1)).env(STEP, step);
    command
}

/// Finds out whether this process was started to replace a running proxy. If so, receives that
/// proxy's state and listening sockets.
///
/// # Errors
/// Fails if the old process is gone, or the helper cannot start the new proxy.
pub fn start(program: &Path) -> io::Result<Start> {
    match env::var(STEP).as_deref() {
        Ok("first") => return again(program, "second").spawn().map(|_| Start::Done),
        Ok("second") => {}
        _ => return Ok(Start::Fresh),
    }
    let mut old = inherited_stream()?;
    let mut length = [0; 4];
    old.read_exact(&mut length)?;
    let state: HandoverState =
        serde_json::from_reader((&mut old).take(u32::from_be_bytes(length).into()))?;
    let receive = |_| receive_socket(&old);
    let sockets = state.addresses.iter().map(receive).collect::<io::Result<_>>()?;
    Ok(Start::Heir(state, sockets, old))
}

/// Tells the old proxy process that this process is ready, and waits for its permission to start
/// accepting connections.
///
/// # Errors
/// Fails if the old process is gone, or has started another replacement instead.
pub async fn take_over(old: &mut UnixStream) -> io::Result<()> {
    old.write_u32(std::process::id()).await?;
    old.read_u8().await.map(drop)
}

/// Starts a new proxy process, sends it `state` and the listening sockets, and waits until it has
/// its configuration. There is no timeout, because the agent may be down. Returns the ID of the new
/// process, which accepts the connections from then on.
///
/// # Errors
/// Fails if the new process cannot be started, or exits before it is ready.
pub async fn pass_on(
    program: Box<Path>,
    state: HandoverState,
    sockets: Vec<OwnedSocket>,
) -> io::Result<u32> {
    let send = move || {
        let mut line = run_with_stream(again(&program, "first"))?;
        let text = serde_json::to_vec(&state)?;
        line.write_all(&[&(text.len() as u32).to_be_bytes()[..], &text].concat())?;
        for socket in &sockets {
            send_socket(&line, socket)?;
        }
        io::Result::Ok(line)
    };
    let mut line = drive(tokio::task::spawn_blocking(send).await??)?;
    let id = line.read_u32().await?;
    line.write_u8(0).await.map(|()| id)
}
