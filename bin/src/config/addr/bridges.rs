//! Recognises the interfaces that a host has for its containers and virtual machines. Other hosts
//! do not reach their addresses.

use std::path::{Path, PathBuf};

use quorate_host::fs;

/// Name prefixes of the interfaces that container engines, hypervisors and CNI plugins create.
#[rustfmt::skip]
const PREFIXES: &[&str] = &[
    "docker", "podman", "cni", "nerdctl", "nomad", "virbr", "lxcbr", "lxdbr", "incusbr", "mpqemubr",
    "flannel", "cilium_", "kube-", "vxlan.calico", "tunl0", "nodelocaldns", "weave", "vboxnet",
    "vmnet",
];

/// Whether the name is typical of an interface for containers or virtual machines.
pub(super) fn is_known(interface: &str) -> bool {
    // Docker names the bridge of a user-defined network `br-` plus 12 digits of the network's ID.
    let is_id = |id: &str| id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit());
    interface.strip_prefix("br-").is_some_and(is_id)
        || PREFIXES.iter().any(|prefix| interface.starts_with(prefix))
}

/// Whether the interface is a Linux bridge to which only containers and virtual machines are
/// attached, so that it leads to no other host.
pub(super) fn has_only_guests(interface: &str) -> bool {
    let is_guest = |port: &PathBuf| {
        let name = port.file_name().unwrap_or_default().to_string_lossy();
        ["veth", "vnet", "tap"].iter().any(|prefix| name.starts_with(prefix))
    };
    let ports = fs::read_dir(Path::new("/sys/class/net").join(interface).join("brif"));
    ports.is_ok_and(|ports| ports.iter().all(is_guest))
}
