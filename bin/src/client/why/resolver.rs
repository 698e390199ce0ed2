//! Looks a name up as a program does. If the result is not the agent's, asks each of the host's DNS
//! servers, to find out which part of the resolver is at fault.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use hickory_proto::rr::RecordType;
use net_tokio::{
    base::input::read_text,
    catalog::doctor::{
        Finding, FindingId, listed,
        trace::{DnsReply, Trace},
    },
    doctor::{ask_dns, names_script},
};
use quorate_host::{
    net::{lookup_host, resolver_config},
    process::variable,
    user::{User, closed_to},
};
use tokio::time::timeout;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The C library ignores further `nameserver` lines.
const MAX_NAMESERVERS: usize = 3;
const NOBODY: User = User { id: 65_534, group: 65_534 };
const FORWARD: &str = "let each DNS server in /etc/resolv.conf forward the domain to the agent, \
    and flush its cache. Programs believe the first server that answers, or any with \
    'options rotate'";

/// `is_suspect` says whether the agent's own lookup has failed, so that one success proves little.
pub(super) async fn examine(trace: &Trace, name: &str, is_suspect: bool) -> Option<Finding> {
    // Programs use a name with underscores only for SRV records, which this lookup cannot ask for.
    if trace.addresses.is_empty() || name.starts_with('_') {
        return None;
    }
    let found = timeout(LOOKUP_TIMEOUT, lookup_host(name, 0)).await;
    let found = found.ok().and_then(Result::ok).unwrap_or_default();
    let works = found.iter().any(|addr| trace.addresses.contains(&addr.ip()));
    if resolver_config().is_some() {
        return if works { None } else { Some(without_resolv_conf(trace, name, &found)) };
    }
    let config = read_text(RESOLV_CONF).unwrap_or_default();
    let rotates = values(&config, "options").any(|options| options.contains("rotate"));
    if works && !rotates && !is_suspect {
        return closed_file();
    }
    let servers = ask_servers(trace, name, &config).await;
    let asked = if rotates { servers.len() } else { 1 };
    if works && servers.iter().take(asked).all(|server| server.agrees) {
        return closed_file();
    }
    let replies = match servers.is_empty() {
        true => format!("{RESOLV_CONF} is missing, or has no nameserver"),
        false => format!("in {RESOLV_CONF}, {}", listed(servers.iter().map(Server::describe))),
    };
    let fix = repair(trace, &servers, asked);
    if works || found.is_empty() {
        let often = if works || rotates { " always" } else { "" };
        let cause = format!(
            "the agent answers {name}, but this host's resolver does not{often}: {replies}"
        );
        return Some(Finding::new(FindingId::DnsNotForwarded, cause, fix));
    }
    let cause = format!(
        "this host resolves {name} to {}, but the agent answers {}; {replies}",
        listed(found.iter().map(SocketAddr::ip)),
        listed(&trace.addresses)
    );
    Some(Finding::new(FindingId::ResolverDiffers, cause, fix))
}

/// The finding for a wrong lookup on Windows, which keeps its DNS servers in no file.
fn without_resolv_conf(trace: &Trace, name: &str, found: &[SocketAddr]) -> Finding {
    let fix = "let this host's DNS servers forward the domain to an agent, check the hosts file, \
        and run 'ipconfig /flushdns'";
    if found.is_empty() {
        let cause = format!("the agent answers {name}, but this host's resolver does not");
        return Finding::new(FindingId::DnsNotForwarded, cause, fix);
    }
    let cause = format!(
        "this host resolves {name} to {}, but the agent answers {}",
        listed(found.iter().map(SocketAddr::ip)),
        listed(&trace.addresses)
    );
    Finding::new(FindingId::ResolverDiffers, cause, fix)
}

/// A DNS server of the host, and its reply.
struct Server {
    addr: SocketAddr,
    reply: DnsReply,
    /// Whether the reply has an address that the agent has, too.
    agrees: bool,
}

impl Server {
    fn describe(&self) -> String {
        let ip = self.addr.ip();
        match &self.reply {
            _ if self.agrees => format!("{ip} answers correctly"),
            DnsReply::Found(all) => format!("{ip} answers with [{}]", listed(all)),
            DnsReply::Missing => format!("{ip} does not know the name"),
            DnsReply::Error => format!("{ip} answers with an error"),
            DnsReply::Off | DnsReply::Unknown => format!("{ip} does not answer on port 53"),
        }
    }
}

async fn ask_servers(trace: &Trace, name: &str, config: &str) -> Vec<Server> {
    let has_ipv4 = trace.addresses.iter().any(IpAddr::is_ipv4);
    let kind = if has_ipv4 { RecordType::A } else { RecordType::AAAA };
    let ips: Vec<IpAddr> = values(config, "nameserver")
        .filter_map(|rest| rest.split_whitespace().next()?.parse().ok())
        .collect();
    let mut servers = Vec::new();
    for ip in ips.into_iter().take(MAX_NAMESERVERS) {
        let addr = SocketAddr::new(ip, 53);
        let reply = ask_dns(addr, name, kind).await;
        let agrees = match &reply {
            DnsReply::Found(all) => all.iter().any(|ip| trace.addresses.contains(ip)),
            _ => false,
        };
        servers.push(Server { addr, reply, agrees });
    }
    servers
}

/// A program begins its lookup with one of the first `asked` servers.
fn repair(trace: &Trace, servers: &[Server], asked: usize) -> String {
    let forward = match (names_script(), trace.dns_addrs.iter().find(|addr| addr.port() == 53)) {
        (Some(script), _) => format!("run '{script} add', or {FORWARD}"),
        (None, Some(addr)) => {
            format!("put 'nameserver {}' first in {RESOLV_CONF}, or {FORWARD}", addr.ip())
        }
        (None, None) => FORWARD.to_owned(),
    };
    let Some(wrong) = servers.iter().take(asked).find(|server| !server.agrees) else {
        if servers.is_empty() {
            return format!("restore {RESOLV_CONF}, and {forward}");
        }
        let switch = read_text("/etc/nsswitch.conf").unwrap_or_default();
        let sources = values(&switch, "hosts:").last().unwrap_or_default();
        return format!(
            "DNS works, so look at what comes before it: remove the name from /etc/hosts; let \
             'hosts: {sources}' in /etc/nsswitch.conf reach 'dns' before any '=return'; flush \
             nscd; check 'search', 'options' and the line endings in {RESOLV_CONF}"
        );
    };
    let ip = wrong.addr.ip();
    if let Some(right) = servers.iter().find(|server| server.agrees) {
        let right = right.addr.ip();
        return format!("put {right} before {ip} in {RESOLV_CONF}, without 'options rotate'");
    }
    if trace.dns_addrs.is_empty() {
        return forward;
    }
    let served = format!("the agent serves DNS at {}", listed(&trace.dns_addrs));
    let is_absent = wrong.reply == DnsReply::Unknown && !trace.dns_addrs.contains(&wrong.addr);
    if ip.is_loopback() && is_absent {
        return format!(
            "{served}; add {} to its addresses.dns and restart it, or start the DNS server that \
             belongs there, and let that forward the domain to the agent. For port 53, an agent \
             that does not run as root needs CAP_NET_BIND_SERVICE",
            wrong.addr
        );
    }
    format!("{served}; {forward}")
}

/// The rest of each line that begins with `key`.
fn values<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| Some(line.strip_prefix(key)?.trim()))
}

/// A lookup by root works even if no other user may read the resolver's file.
fn closed_file() -> Option<Finding> {
    let closed = closed_to(NOBODY, Path::new(RESOLV_CONF))?;
    let path = closed.display();
    let cause = format!("not every user may read {path}, so their programs do not ask the agent");
    Some(Finding::new(
        FindingId::DnsDisabled,
        cause,
        format!("run 'chmod a+rX {path}' on this host"),
    ))
}

/// Whether HTTP clients with this command's environment would hand the name to a web proxy.
pub(super) fn web_proxy(trace: &Trace, name: &str) -> Option<Finding> {
    if trace.addresses.is_empty() {
        return None;
    }
    let value = |key: &str| variable(key).filter(|value| !value.is_empty());
    let keys = ["http_proxy", "https_proxy", "all_proxy", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"];
    let key = keys.into_iter().find(|key| value(key).is_some())?;
    let exempt = value("no_proxy").or_else(|| value("NO_PROXY")).unwrap_or_default();
    let dotted = |name: &str| format!(".{}", name.trim_matches(['.', '*']).to_ascii_lowercase());
    if exempt.split([',', ' ']).any(|one| one == "*" || dotted(name).ends_with(&dotted(one))) {
        return None;
    }
    // The variable's value may contain a password, so it is not shown.
    let cause = format!("{key} is set here, so HTTP clients hand {name} to a web proxy");
    let fix = "add the name's domain to no_proxy and NO_PROXY in the program's environment";
    Some(Finding::new(FindingId::WebProxy, cause, fix))
}
