//! Finds the settings with which this host's resolver answers a name without asking DNS.

use std::{io::ErrorKind, net::IpAddr};

use quorate_base::input::read_text;
use quorate_catalog::{
    dns::meaning::Meaning,
    doctor::{
        observation::{NAMES_SCRIPTS, Observation},
        report::shortened,
        trace::DnsReply,
    },
    view::Address,
};
use quorate_host::{
    fs::{File, is_file},
    simulated::require_os,
    thread::spawn_blocking,
};
use store::access::Who;
use tokio::time::timeout;

use super::{inquiry::inquire, wire::OPEN_TIMEOUT};
use crate::handle::AgentHandle;

/// Maximum number of the cluster's names in `/etc/hosts` that are compared with DNS.
const MAX_ENTRIES: usize = 16;
const RESOLV_CONF: &str = "/etc/resolv.conf";

pub(super) async fn examine(handle: &AgentHandle) -> Vec<Observation> {
    let info = &handle.info;
    // An agent on a loopback address does not serve the programs of its host.
    if require_os().is_err() || info.dns_addrs.is_empty() || handle.own_ip().is_loopback() {
        return Vec::new();
    }
    let mut found = timeout(OPEN_TIMEOUT, Box::pin(compare(handle))).await.unwrap_or_default();
    found.push(Observation::Domain { name: info.domain.trim_matches('.').to_ascii_lowercase() });
    if let Some(addr) = info.dns_addrs.iter().find(|addr| addr.port() == 53) {
        let script = names_script().map(str::to_owned);
        found.push(Observation::Nameserver { ip: addr.ip(), script });
    }
    found
}

/// The script that connects this host's resolver to the agent, if it is installed.
#[doc(hidden)]
pub fn names_script() -> Option<&'static str> {
    NAMES_SCRIPTS.into_iter().find(|path| is_file(*path))
}

fn is_closed(path: &str) -> bool {
    File::open(path).is_err_and(|e| e.kind() == ErrorKind::PermissionDenied)
}

async fn compare(handle: &AgentHandle) -> Vec<Observation> {
    let suffix = format!(".{}", handle.info.domain.trim_matches('.')).to_ascii_lowercase();
    let read = spawn_blocking(move || {
        let text = |path: &str| read_text(path).unwrap_or_default();
        (
            skips_dns(&text("/etc/nsswitch.conf")),
            entries(&text("/etc/hosts"), &suffix),
            is_closed(RESOLV_CONF),
        )
    });
    let Ok((is_disabled, entries, is_unreadable)) = read.await else { return Vec::new() };
    let mut found = Vec::from_iter(is_disabled.then_some(Observation::DnsDisabled));
    if is_unreadable {
        found.push(Observation::ResolverFileClosed { path: RESOLV_CONF.into() });
    }
    let who = Who::unrestricted();
    for (name, ip) in entries {
        let Ok(asked) = inquire(handle, &who, &name).await else { continue };
        let DnsReply::Found(sample) = &asked.reply else { continue };
        let is_right = match &asked.meaning {
            // An answer has only some of the instances.
            Meaning::Service(_, selected) => selected.iter().any(|i| match i.address {
                Address::Ip(own) => own == ip,
                Address::Node => handle.view().by_id(i.node).is_some_and(|m| m.ip() == Some(ip)),
                Address::Host => true,
            }),
            Meaning::Virtual(_) => false,
            _ => continue,
        };
        if !is_right && !sample.is_empty() && !sample.contains(&ip) {
            found.push(Observation::StaleHostsEntry { service: asked.service, name, ip });
        }
    }
    found
}

fn without_comments(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(|line| line.split('#').next().unwrap_or_default().trim())
}

/// Whether `nsswitch.conf` has sources for host names, and none of them asks DNS.
fn skips_dns(text: &str) -> bool {
    let sources = without_comments(text)
        .filter_map(|line| line.strip_prefix("hosts")?.trim_start().strip_prefix(':'))
        .last();
    sources.is_some_and(|sources| {
        !sources.split([' ', '\t', '[', ']']).any(|source| matches!(source, "dns" | "resolve"))
    })
}

/// The names in a hosts file that end with `suffix`, with their addresses. Loopback addresses are
/// left out, because they lead to a local upstream on purpose.
fn entries(text: &str, suffix: &str) -> Vec<(String, IpAddr)> {
    let mut all = Vec::new();
    for line in without_comments(text) {
        let mut words = line.split_whitespace();
        let Some(Ok(ip)) = words.next().map(str::parse::<IpAddr>) else { continue };
        for name in words.map(str::to_ascii_lowercase) {
            if name.ends_with(suffix) && !ip.is_loopback() && all.len() < MAX_ENTRIES {
                all.push((shortened(&name), ip));
            }
        }
    }
    all
}
