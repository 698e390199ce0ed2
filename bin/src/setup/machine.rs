//! Ties the files of a host to its machine, so that `join` does not take a clone for its original.
//!
//! The agent makes no such check, because it must still start after its disk has moved to other
//! hardware.

use std::{io::ErrorKind, path::Path};

use store::manage::ops::proof_of;

use super::{
    error::{Result, SetupError},
    site::Site,
};
use crate::config::layout::{self, MACHINE};

/// A prepared image gets a new machine ID at its first boot, and a hypervisor gives each virtual
/// machine its own product UUID.
const SOURCES: [&str; 2] = ["/etc/machine-id", "/sys/class/dmi/id/product_uuid"];

/// `None` for files in the data directory, because a container's volume moves between machines.
fn fingerprint(site: &Site) -> Option<String> {
    if site.dir.starts_with(site.data_dir()) {
        return None;
    }
    let ids = SOURCES.map(|path| layout::read_text(Path::new(path)).unwrap_or_default());
    Some(proof_of(&ids.join(" ").to_ascii_lowercase()))
}

pub(super) fn record(site: &Site) -> Result {
    fingerprint(site).map_or(Ok(()), |own| site.write(MACHINE, &format!("{own}\n")))
}

/// Refuses a host that has enrolled on another machine.
pub(super) fn check(site: &Site) -> Result {
    let Some(own) = fingerprint(site) else { return Ok(()) };
    let path = site.dir.join(MACHINE);
    match layout::read_own(&path) {
        Ok(recorded) if recorded != own => Err(site.in_use(&format!(
            "this host has enrolled on another machine, so it is a copy (if it is the original on \
             new hardware, remove {}, and repeat this command)",
            path.display()
        ))),
        Err(e) if e.kind() != ErrorKind::NotFound => Err(SetupError::File(path, e)),
        _ => Ok(()),
    }
}
