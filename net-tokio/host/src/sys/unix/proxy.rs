//! Listeners that move between threads and processes.

use std::{
    fs,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, BorrowedFd, OwnedFd},
        unix::{fs::FileTypeExt as _, net::UnixStream},
    },
    process::Command,
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

const CMSG_BYTES: usize = rustix::cmsg_space!(ScmRights(1));

/// A socket of any kind.
pub type OwnedSocket = OwnedFd;
/// A borrowed socket of any kind.
pub type BorrowedSocket<'a> = BorrowedFd<'a>;
/// A listener that [`watch`] has registered with the tokio runtime.
pub type WatchedListener = AsyncFd<Socket>;
/// A blocking Unix stream to another process, not registered with a tokio runtime.
pub type BlockingUnixStream = UnixStream;

/// Borrows a socket.
pub fn borrow(socket: &OwnedFd) -> BorrowedFd<'_> {
    socket.as_fd()
}

/// Registers a listener with this thread's runtime. Unlike with tokio's own listeners, accepted
/// connections are not registered, so they move to another thread without extra system calls.
///
/// # Errors
/// Fails if the listener cannot be registered with the event loop.
pub fn watch(listener: OwnedFd) -> io::Result<AsyncFd<Socket>> {
    // SAFETY: the socket owns its descriptor, and nobody replaces it.
    Ok(unsafe { AsyncFd::register_with_interest(listener.into(), Interest::READABLE) }?)
}

/// Accepts the next connection, without registering it with a runtime.
pub async fn accept(listener: &WatchedListener) -> io::Result<(Socket, SockAddr)> {
    listener.async_io(Interest::READABLE, Socket::accept).await
}

/// Duplicates the file descriptor of a listener.
pub fn duplicate(listener: &WatchedListener) -> io::Result<OwnedFd> {
    listener.as_fd().try_clone_to_owned()
}

/// Binds a Unix socket that does not listen yet. It replaces one that nobody listens on.
pub fn bind_unix(path: &str) -> io::Result<Socket> {
    let file = fs::symlink_metadata(path);
    let is_socket = file.is_ok_and(|file| file.file_type().is_socket());
    // Only a refusal shows that nobody listens. Another user's socket denies the permission.
    let is_refused = |e: io::Error| e.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
        fs::remove_file(path)?;
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    Ok(socket)
}

/// Registers a non-blocking Unix socket with the tokio runtime.
pub fn unix_stream(socket: OwnedFd) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::from_std(socket.into())
}

/// Makes a blocking Unix stream non-blocking, and registers it with the tokio runtime.
pub fn drive(line: UnixStream) -> io::Result<tokio::net::UnixStream> {
    line.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(line)
}

/// Runs a program until it exits, with one end of a socket pair as its standard input. Returns the
/// other end.
pub fn run_with_stream(mut command: Command) -> io::Result<UnixStream> {
    let (own, other) = UnixStream::pair()?;
    command.stdin(OwnedFd::from(other)).status().map(|_| own)
}

/// The socket that [`run_with_stream`] passed to this process as its standard input.
pub fn inherited_stream() -> io::Result<UnixStream> {
    io::stdin().as_fd().try_clone_to_owned().map(UnixStream::from)
}

/// Passes a socket to another process, as `SCM_RIGHTS` on a message of one byte.
pub fn send_socket(to: &UnixStream, socket: &OwnedFd) -> io::Result<()> {
    let mut room = [MaybeUninit::uninit(); CMSG_BYTES];
    let one = [socket.as_fd()];
    let mut control = SendAncillaryBuffer::new(&mut room);
    control.push(SendAncillaryMessage::ScmRights(&one));
    sendmsg(to, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Receives what [`send_socket`] has sent.
pub fn receive_socket(from: &UnixStream) -> io::Result<OwnedFd> {
    let mut room = [MaybeUninit::uninit(); CMSG_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut room);
    recvmsg(from, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;
    let socket = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut sockets) => sockets.next(),
        _ => None,
    });
    let socket = socket.ok_or(io::ErrorKind::UnexpectedEof)?;
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
    Ok(socket)
}
