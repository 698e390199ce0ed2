//! Waits for ports that other programs use. The sockets themselves are in [`quorate_host::net`].

use std::{io, net::SocketAddr, sync::Mutex, time::Duration};

use quorate_host::{process::ProcessLocal, sync::Lock as _};
use tokio::time::sleep;

pub use quorate_host::net::{DatagramSocket, Received, bind_tcp};

/// Time between two attempts to bind a port that another program uses. It is short, because once
/// that program has stopped, clients are refused until the next attempt.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(20);

static RESERVED: ProcessLocal<Mutex<Vec<SocketAddr>>> = ProcessLocal::new();

/// Reserves addresses for another program, such as Consul during a migration, so that the agent
/// does not take them while that program restarts. [`bind_when_free`] waits until this is called
/// again with an empty list.
pub fn reserve(addrs: Vec<SocketAddr>) {
    *RESERVED.get().locked() = addrs;
}

/// The addresses last passed to [`reserve`].
pub fn reserved() -> Vec<SocketAddr> {
    RESERVED.get().locked().clone()
}

/// Waits until no other program uses the port, and binds a socket.
pub async fn bind_when_free<S>(bind: impl Fn() -> io::Result<S>) -> S {
    while !reserved().is_empty() {
        sleep(10 * BIND_RETRY_INTERVAL).await;
    }
    loop {
        match bind() {
            Ok(socket) => return socket,
            Err(_) => sleep(BIND_RETRY_INTERVAL).await,
        }
    }
}
