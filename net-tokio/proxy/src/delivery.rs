//! Asks the kernel what has become of the bytes that were written to a TCP connection.
//!
//! A proxy acknowledges what a program sends, so the program's own TCP timeouts never fire. The
//! proxy has to notice a dead host instead: with keepalive while it has nothing to send, and with
//! [`Delivery::Unanswered`] otherwise. `TCP_USER_TIMEOUT` cannot do the latter, because it also
//! ends connections whose receiver is alive and does not read.
//!
//! The gossip status is not used for this, because a host whose agent has failed may still carry
//! connections.

use std::time::Duration;

pub use quorate_host::net::proxy::Delivery;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// TCP keepalive between proxies: idle seconds before the first probe, seconds between probes, and
/// the number of probes. There are many probes, so that packet loss alone does not end a
/// connection.
pub const PEER_KEEPALIVE: (u32, u32, u32) = (10, 1, 10);
/// How long the other host may leave TCP data or keepalive probes unacknowledged before the
/// connection is closed.
pub(super) const PEER_TIMEOUT: Duration =
    Duration::from_secs((PEER_KEEPALIVE.0 + PEER_KEEPALIVE.1 * PEER_KEEPALIVE.2) as u64);

/// Enables TCP keepalive on `stream`, with the timing of [`PEER_KEEPALIVE`].
pub(super) fn keep_alive(stream: &TcpStream) {
    let (idle, interval, probes) = PEER_KEEPALIVE;
    let [idle, interval] = [idle, interval].map(|seconds| Duration::from_secs(seconds.into()));
    let keepalive =
        TcpKeepalive::new().with_time(idle).with_interval(interval).with_retries(probes);
    // This fails only if the connection is gone already.
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}
