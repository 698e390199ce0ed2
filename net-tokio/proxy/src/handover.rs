//! Passes the listening sockets to a new process, so that an upgrade loses no connection.
//!
//! 1. The old process starts the program with the same arguments, and a socket as its input. That
//!    one starts it once more and exits, so that the new process belongs to the service manager.
//! 2. The old process sends a [`HandoverState`], and then one byte with each socket.
//! 3. The new process sends its ID as soon as it has all that it needs from the agent.
//! 4. The old one answers with one byte, and closes its listeners. Until then, nothing has changed.
//!
//! The two can be of different versions, so this only gets new fields.

use std::{
    collections::BTreeMap,
    env,
    io::{self, IoSlice, IoSliceMut, Read as _, Write as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    path::Path,
    process::Command,
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    callers::Holders,
    plan::{Address, Destination},
    port_owners::PortOwner,
};

/// Says which of the two new processes this is.
const STEP: &str = "QUORATE_PROXY_STEP";
const CMSG_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// What a new process has to know.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HandoverState {
    /// Those of the sockets that follow.
    pub addresses: Vec<Address>,
    /// What programs have connected to.
    pub destinations: Vec<Destination>,
    /// The units that held the ports of instances.
    pub holders: Holders,
    /// Whether a proxy has prepared the host for virtual addresses, and has to take that back.
    pub has_prepared: bool,
    /// The first owner of each port.
    pub port_owners: BTreeMap<String, PortOwner>,
}

/// How this process was started.
pub enum Start {
    /// By an operator.
    Fresh,
    /// Only to start the new proxy, which it has done.
    Done,
    /// By a proxy that it replaces, with its sockets.
    Heir(HandoverState, Vec<OwnedFd>, UnixStream),
}

/// The program with the arguments of this process. The file may be another one than before.
fn again(program: &Path, step: &str) -> Command {
    let mut command = Command::new(program);
    command.args(env::args_os().skip(1)).env(STEP, step);
    command
}

/// Finds out how this process was started, and takes what the old one sends.
///
/// # Errors
/// The old process is gone.
pub fn start(program: &Path) -> io::Result<Start> {
    match env::var(STEP).as_deref() {
        Ok("first") => return again(program, "second").spawn().map(|_| Start::Done),
        Ok("second") => {}
        _ => return Ok(Start::Fresh),
    }
    let mut old = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut length = [0; 4];
    old.read_exact(&mut length)?;
    let legacy: HandoverState =
        serde_json::from_reader((&old).take(u32::from_be_bytes(length).into()))?;
    let receive = |_| {
        let mut room = [MaybeUninit::uninit(); CMSG_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut room);
        recvmsg(&old, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;
        let socket = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
            _ => None,
        });
        let socket = socket.ok_or(io::ErrorKind::UnexpectedEof)?;
        rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
        Ok(socket)
    };
    let sockets = legacy.addresses.iter().map(receive).collect::<io::Result<_>>()?;
    Ok(Start::Heir(legacy, sockets, old))
}

/// Lets the runtime drive the line between the two processes.
pub fn drive(line: UnixStream) -> io::Result<tokio::net::UnixStream> {
    line.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(line)
}

/// Tells the old process that this one is ready, and waits until it may begin.
///
/// # Errors
/// The old process is gone, or has started yet another one.
pub async fn take_over(old: &mut tokio::net::UnixStream) -> io::Result<()> {
    old.write_u32(std::process::id()).await?;
    old.read_u8().await.map(drop)
}

/// Starts a new process, and waits until it is ready, however long the agent is away. Returns its
/// ID. It accepts connections from then on.
///
/// # Errors
/// It cannot be started, or has exited.
pub async fn pass_on(
    program: Box<Path>,
    legacy: HandoverState,
    sockets: Vec<OwnedFd>,
) -> io::Result<u32> {
    let send = move || {
        let (mut line, other) = UnixStream::pair()?;
        again(&program, "first").stdin(OwnedFd::from(other)).status()?;
        let text = serde_json::to_vec(&legacy)?;
        line.write_all(&[&(text.len() as u32).to_be_bytes()[..], &text].concat())?;
        for socket in &sockets {
            let (mut room, one) = ([MaybeUninit::uninit(); CMSG_BYTES], [socket.as_fd()]);
            let mut control = SendAncillaryBuffer::new(&mut room);
            control.push(SendAncillaryMessage::ScmRights(&one));
            sendmsg(&line, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
        }
        io::Result::Ok(line)
    };
    let mut line = drive(tokio::task::spawn_blocking(send).await??)?;
    let id = line.read_u32().await?;
    line.write_u8(0).await.map(|()| id)
}
