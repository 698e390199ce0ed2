//! Waits for ports that other programs use. The sockets themselves are in [`quorate_host::net`].

use std::{io, time::Duration};

use tokio::time::sleep;

pub use quorate_host::net::{DatagramSocket, Received, bind_tcp};

/// Time between two attempts to bind a port that another program uses. Clients see refused
/// connections in this time.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until no other program uses the port, and binds a socket.
pub async fn bind_when_free<S>(bind: impl Fn() -> io::Result<S>) -> S {
    loop {
        match bind() {
            Ok(socket) => return socket,
            Err(_) => sleep(BIND_RETRY_INTERVAL).await,
        }
    }
}
