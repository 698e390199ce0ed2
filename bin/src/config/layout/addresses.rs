//! Records the IP addresses that an enrolled host has advertised. The host advertises the oldest of
//! them that it still has. So it keeps its address when a VPN adds a second one, and returns to its
//! original address after an outage.

use std::{net::IpAddr, path::Path};

use net_tokio::base::persist::PersistError;

use super::{ADDRESS, read_own, write_own};

/// Maximum number of advertised addresses that are recorded. The oldest ones are forgotten.
const MAX_ADDRESSES: usize = 16;

/// Reads the previously advertised addresses from the data directory, oldest first.
pub(crate) fn read(dir: &Path) -> Vec<IpAddr> {
    let text = read_own(&dir.join(ADDRESS)).unwrap_or_default();
    text.lines().filter_map(|line| line.trim().parse().ok()).collect()
}

/// Overwrites the list of advertised addresses in the data directory.
pub(crate) fn write(dir: &Path, all: &[IpAddr]) -> Result<(), PersistError> {
    let kept = &all[all.len().saturating_sub(MAX_ADDRESSES)..];
    write_own(dir, ADDRESS, &String::from_iter(kept.iter().map(|ip| format!("{ip}\n"))), false)
}

/// Whether `ip` differs from the host's original address, the first one recorded in `dir`.
pub(crate) fn is_substitute(dir: &Path, ip: IpAddr) -> bool {
    read(dir).first().is_some_and(|first| *first != ip)
}

/// Records the address in use. If the host has returned to an earlier address, those recorded after
/// it were stopgaps, and are forgotten.
pub(crate) fn add(dir: &Path, ip: IpAddr) -> Result<(), PersistError> {
    let known = read(dir);
    let all = Vec::from_iter(known.iter().copied().take_while(|old| *old != ip).chain([ip]));
    if all == known { Ok(()) } else { write(dir, &all) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_version_0_6_0_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let kept = include_str!("../../../../tests/releases/0.6.0/address");
        write_own(dir.path(), "address", kept, false).unwrap();
        assert_eq!(read(dir.path()), [IpAddr::from([10, 1, 0, 7])]);
    }
}
