//! Reads `TCP_INFO`.

use std::{os::fd::AsRawFd, time::Duration};

use nix::libc;
use tokio::net::TcpStream;

use crate::types::Delivery;

/// How many retransmissions or window probes in a row a peer must miss to count as dead. Silence
/// alone is not enough: a live peer that does not read is probed only every two minutes, and one
/// probe can get lost.
const MIN_MISSED: u8 = 3;
const TCP_CLOSE: u8 = 7;

/// The beginning of the kernel's `struct tcp_info`, declared here because glibc's version lacks
/// `notsent_bytes`.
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
    fn delivery(&self, timeout_ms: u32) -> Delivery {
        let silence_ms = self.last_data_recv.min(self.last_ack_recv);
        let missed = self.retransmits.max(self.probes);
        match u64::from(self.unacked) << 32 | u64::from(self.notsent_bytes) {
            0 => Delivery::Complete,
            _ if self.state == TCP_CLOSE => Delivery::Complete,
            _ if missed >= MIN_MISSED && silence_ms >= timeout_ms => Delivery::Unanswered,
            waiting => Delivery::Pending(waiting),
        }
    }
}

/// Whether the peer has acknowledged the bytes written to `stream`. A peer that misses packets and
/// is silent for `timeout` counts as dead.
pub fn delivery(stream: &TcpStream, timeout: Duration) -> Delivery {
    read(stream).delivery(timeout.as_millis() as u32)
}

/// The time since data last arrived on a connection.
pub(super) fn silence(stream: &impl AsRawFd) -> Duration {
    Duration::from_millis(read(stream).last_data_recv.into())
}

fn read(stream: &impl AsRawFd) -> TcpInfo {
    let mut info = TcpInfo::default();
    let mut size = size_of::<TcpInfo>() as libc::socklen_t;
    let socket = stream.as_raw_fd();
    let to = (&raw mut info).cast();
    // SAFETY: the kernel writes at most `size` bytes, and all values of the fields are valid.
    // If the call fails, the fields stay 0, which reads as no pending data.
    unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut size) };
    info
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
            let got = TcpInfo { last_data_recv, last_ack_recv, ..info }.delivery(20_000);
            let want = if is_dead { Delivery::Unanswered } else { Delivery::Pending(1) };
            assert_eq!(got, want, "{retransmits} {probes} {silence:?}");
        }
    }
}
