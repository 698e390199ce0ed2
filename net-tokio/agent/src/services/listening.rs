//! The sockets that wait for clients on this host, as Linux lists them. Nothing is sent to them.

use std::{
    io::{self, BufRead as _, BufReader},
    net::{IpAddr, SocketAddr},
};

use quorate_host::fs::File;

pub use quorate_catalog::services::listening::Protocol;

/// A TCP socket that listens, or a UDP socket that is not connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    /// Its own address and port.
    pub address: SocketAddr,
    /// The ID of the user who has created it.
    pub user: u32,
    /// The number under which processes have it open.
    pub inode: u64,
}

/// The sockets in the network namespace of this process.
///
/// # Errors
/// The system has no such list, or it cannot be read. The error names the file.
pub fn sockets(protocol: Protocol) -> io::Result<Vec<Socket>> {
    let mut all = Vec::new();
    for version in ["", "6"] {
        let path = format!("/proc/net/{}{version}", protocol.as_str());
        let named = |e: io::Error| io::Error::new(e.kind(), format!("cannot read {path}: {e}"));
        let file = match File::open(&path) {
            // IPv6 is turned off.
            Err(e) if e.kind() == io::ErrorKind::NotFound && !version.is_empty() => continue,
            file => file.map_err(named)?,
        };
        for line in BufReader::new(file).lines().skip(1) {
            match parse(&line.map_err(named)?, protocol) {
                Some(socket) => all.push(socket),
                // Listeners come first. A busy host has millions of connections behind them.
                None if protocol == Protocol::Tcp => break,
                None => {}
            }
        }
    }
    Ok(all)
}

/// Reads a line of the list. `None`: it is a connection.
fn parse(line: &str, protocol: Protocol) -> Option<Socket> {
    let words: Vec<_> = line.split_whitespace().collect();
    let [_, own, _, state, _, _, _, user, _, inode, ..] = words[..] else { return None };
    if state != if protocol == Protocol::Tcp { "0A" } else { "07" } {
        return None;
    }
    let (ip, port) = own.split_once(':')?;
    // Each four bytes are written as a number of this processor.
    let mut bytes = Vec::new();
    for at in (0..ip.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    let address = SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?);
    Some(Socket { address, user: user.parse().ok()?, inode: inode.parse().ok()? })
}

/// Whether a socket with the address `bound` takes what is sent to the local address `ip`. The list
/// does not say whether `::` excludes IPv4, so it counts for both versions.
pub fn covers(bound: IpAddr, ip: IpAddr) -> bool {
    bound == ip || bound.is_unspecified() && (bound.is_ipv6() || ip.is_ipv4())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn lines_of_the_kernel_are_read() {
        let read = |own: &str, state: &str, protocol| {
            let line = format!("  0: {own} 00:0000 {state} 0:0 00:0 0   106    0 4711 1 0 100 0");
            parse(&line, protocol).map(|s| format!("{} {} {}", s.address, s.user, s.inode))
        };
        for (own, want) in [
            ("0100007F:1538", "127.0.0.1:5432"),
            ("00000000000000000000000001000000:0016", "[::1]:22"),
            ("0000000000000000FFFF00000700000A:0050", "10.0.0.7:80"),
        ] {
            assert_eq!(read(own, "0A", Protocol::Tcp), Some(format!("{want} 106 4711")));
            assert_eq!(read(own, "07", Protocol::Udp), Some(format!("{want} 106 4711")));
            assert_eq!(read(own, "01", Protocol::Udp), None);
        }
        assert_eq!(read("0100007:1538", "0A", Protocol::Tcp), None);
    }
}
