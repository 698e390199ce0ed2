//! Reads the tables of sockets in `/proc/net`.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader},
    net::{IpAddr, SocketAddr},
};

use crate::types::ListeningSocket as Socket;

pub(crate) fn listening_sockets(is_tcp: bool) -> io::Result<Vec<Socket>> {
    let mut all = Vec::new();
    for version in ["", "6"] {
        let path = format!("/proc/net/{}{version}", if is_tcp { "tcp" } else { "udp" });
        let named = |e: io::Error| io::Error::new(e.kind(), format!("cannot read {path}: {e}"));
        let file = match File::open(&path) {
            // The IPv6 table is missing if IPv6 is turned off.
            Err(e) if e.kind() == io::ErrorKind::NotFound && !version.is_empty() => continue,
            file => file.map_err(named)?,
        };
        for line in BufReader::new(file).lines().skip(1) {
            match parse(&line.map_err(named)?, is_tcp) {
                Some(socket) => all.push(socket),
                // Stop at the first connection: listeners come first, and millions may follow.
                None if is_tcp => break,
                None => {}
            }
        }
    }
    Ok(all)
}

/// Parses a line of `/proc/net/tcp` or `udp`. Returns `None` unless the socket is listening.
fn parse(line: &str, is_tcp: bool) -> Option<Socket> {
    let words: Vec<_> = line.split_whitespace().collect();
    let [_, own, _, state, _, _, _, user, _, inode, ..] = words[..] else { return None };
    let listening_state = if is_tcp { "0A" } else { "07" };
    if state != listening_state {
        return None;
    }
    let (ip, port) = own.split_once(':')?;
    // The kernel prints the address as 32-bit words in native byte order.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn lines_of_the_kernel_are_read() {
        let read = |own: &str, state: &str, is_tcp| {
            let line = format!("  0: {own} 00:0000 {state} 0:0 00:0 0   106    0 4711 1 0 100 0");
            parse(&line, is_tcp).map(|s| format!("{} {} {}", s.address, s.user, s.inode))
        };
        for (own, want) in [
            ("0100007F:1538", "127.0.0.1:5432"),
            ("00000000000000000000000001000000:0016", "[::1]:22"),
            ("0000000000000000FFFF00000700000A:0050", "10.0.0.7:80"),
        ] {
            assert_eq!(read(own, "0A", true), Some(format!("{want} 106 4711")));
            assert_eq!(read(own, "07", false), Some(format!("{want} 106 4711")));
            assert_eq!(read(own, "01", false), None);
        }
        assert_eq!(read("0100007:1538", "0A", true), None);
    }
}
