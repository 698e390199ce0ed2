//! Asks the kernel what has become of the bytes that were written to a TCP connection.
//!
//! A proxy acknowledges what a program sends, so the program's own TCP timeouts never fire. The
//! proxy has to notice a dead host instead: with keepalive while it has nothing to send, and with
//! [`Delivery::Unanswered`] otherwise. `TCP_USER_TIMEOUT` cannot do the latter, because it also
//! ends connections whose receiver is alive and does not read.
//!
//! The status of a member does not count: a host whose agent has failed may still carry
//! connections.

use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// Keepalive between hosts: seconds of silence before the first probe, seconds between probes, and
/// their number. There are many probes, so that a lossy link ends no connection.
pub const PEER_KEEPALIVE: (u32, u32, u32) = (10, 1, 10);
/// Silence after which a host counts as dead.
pub(super) const PEER_TIMEOUT: Duration =
    Duration::from_secs((PEER_KEEPALIVE.0 + PEER_KEEPALIVE.1 * PEER_KEEPALIVE.2) as u64);

/// What has become of the bytes that were written to a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Nothing waits to be sent or acknowledged, so a reset would discard nothing.
    Complete,
    /// Some wait. The number changes when the other end takes more.
    Pending(u64),
    /// The other host has stopped answering.
    Unanswered,
}

/// Sets [`PEER_KEEPALIVE`].
pub(super) fn keep_alive(stream: &TcpStream) {
    let (idle, interval, probes) = PEER_KEEPALIVE;
    let [idle, interval] = [idle, interval].map(|seconds| Duration::from_secs(seconds.into()));
    let keepalive =
        TcpKeepalive::new().with_time(idle).with_interval(interval).with_retries(probes);
    // This fails only if the connection is gone already.
    let _ = SockRef::from(stream).set_tcp_keepalive(&keepalive);
}

#[cfg(target_os = "linux")]
pub(super) use linux::of;

/// Other systems do not tell.
#[cfg(not(target_os = "linux"))]
pub(super) const fn of(_: &TcpStream) -> Delivery {
    Delivery::Complete
}

#[cfg(target_os = "linux")]
mod linux {
    use std::os::fd::AsRawFd as _;

    use nix::libc;
    use tokio::net::TcpStream;

    use super::{Delivery, PEER_TIMEOUT};

    const PEER_TIMEOUT_MS: u32 = PEER_TIMEOUT.as_millis() as u32;
    /// Retransmissions or window probes in a row that it must have missed, too. A receiver that
    /// does not read is probed only every two minutes, and one probe can get lost.
    const MIN_MISSED: u8 = 3;
    const TCP_CLOSE: u8 = 7;

    /// The beginning of the kernel's `struct tcp_info`. That of glibc lacks the last field.
    #[repr(C)]
    #[derive(Default)]
    struct TcpInfo {
        state: u8,
        _ca_state: u8,
        retransmits: u8,
        probes: u8,
        _to_rcv_mss: [u32; 5],
        unacked: u32,
        _to_last_ack_sent: [u32; 6],
        last_data_recv: u32,
        last_ack_recv: u32,
        _to_segs_in: [u32; 21],
        notsent_bytes: u32,
    }

    impl TcpInfo {
        fn delivery(&self) -> Delivery {
            let silence_ms = self.last_data_recv.min(self.last_ack_recv);
            let missed = self.retransmits.max(self.probes);
            match u64::from(self.unacked) << 32 | u64::from(self.notsent_bytes) {
                0 => Delivery::Complete,
                _ if self.state == TCP_CLOSE => Delivery::Complete,
                _ if missed >= MIN_MISSED && silence_ms >= PEER_TIMEOUT_MS => Delivery::Unanswered,
                waiting => Delivery::Pending(waiting),
            }
        }
    }

    pub(crate) fn of(stream: &TcpStream) -> Delivery {
        let (mut info, mut size) = (TcpInfo::default(), size_of::<TcpInfo>() as libc::socklen_t);
        let (socket, to) = (stream.as_raw_fd(), (&raw mut info).cast());
        // SAFETY: the kernel writes at most `size` bytes, and all values of the fields are valid.
        // After an error they are 0, which means that nothing waits.
        unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut size) };
        info.delivery()
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn a_host_is_dead_only_if_it_is_silent_and_misses_packets() {
            for (retransmits, probes, silence, is_dead) in [
                (6, 0, [20_000, 20_000], true),
                (0, 3, [90_000, 20_000], true),
                (6, 0, [20_000, 19_000], false),
                (6, 0, [100, 90_000], false),
                (0, 0, [120_000, 120_000], false),
                (0, 1, [240_000, 240_000], false),
            ] {
                let [last_data_recv, last_ack_recv] = silence;
                let info = TcpInfo { retransmits, probes, notsent_bytes: 1, ..TcpInfo::default() };
                let got = TcpInfo { last_data_recv, last_ack_recv, ..info }.delivery();
                let want = if is_dead { Delivery::Unanswered } else { Delivery::Pending(1) };
                assert_eq!(got, want, "{retransmits} {probes} {silence:?}");
            }
        }
    }
}
