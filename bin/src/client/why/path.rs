//! What `why NAME` says about the path from a program to that name. The agent examines the steps.
//! This command adds the two that depend on where it runs: the resolver, and the way to the ports.

use std::{collections::BTreeSet, io, process::Command, time::Duration};

use net_tokio::{
    catalog::doctor::{
        CHECK_FAILING, Finding, Severity, listed,
        path::{LISTENING_PORT, NAME, RESOLVER},
        trace::{ExpectedPort, Trace},
    },
    proxy::plan::join,
};
use quorate_host::{
    fs,
    net::{TcpStream, lookup_host},
    process::variable,
    simulated::require_os,
};
use tokio::{task::JoinSet, time::timeout};

use crate::{
    client::{doctor::describe, http::Client},
    text::{escape, printable},
};

/// Time for a lookup or a connection. It lets TCP repeat a lost packet once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Splits what a program connects to, a URL or `HOST:PORT`. Any other text is a name, because a
/// service's name may contain a colon.
pub(super) fn host_and_port(text: &str) -> (&str, Option<u16>) {
    let authority = match text.split_once("://") {
        Some((_, rest)) => {
            let with_user = rest.split(['/', '?']).next().unwrap_or(rest);
            with_user.rsplit('@').next().unwrap_or(with_user)
        }
        None => text,
    };
    if let Some((host, port)) = authority.rsplit_once(':')
        && host.contains('.')
        && let Ok(port) = port.parse()
    {
        return (host, Some(port));
    }
    (authority, None)
}

/// Follows the path for a name. `None` if the agent cannot, because it is too old, for example.
pub(super) async fn follow(client: &Client, name: &str, port: Option<u16>) -> Option<Trace> {
    let path = format!("/v1/quorate/path/{}", escape(name));
    let mut trace: Trace = client.get_raw(&path).await.ok()?;
    let (of_resolver, mut of_ports) = tokio::join!(resolver(&trace, name), ports(&trace));
    of_ports.extend(port.and_then(|port| wrong_port(&trace, port)));
    let of_resolver = Vec::from_iter(of_resolver.into_iter().chain(web_proxy(&trace, name)));
    for (name, found) in [(RESOLVER, of_resolver), (LISTENING_PORT, of_ports)] {
        if let Some(step) = trace.steps.iter_mut().find(|step| step.name == name) {
            step.findings.extend(found);
        }
    }
    Some(trace)
}

fn findings_at<'a>(trace: &'a Trace, step: &str) -> &'a [Finding] {
    trace.steps.iter().find(|known| known.name == step).map_or(&[], |step| &step.findings)
}

/// Why the agent's DNS server returns no instance for the name, however healthy that is.
pub(super) fn name_fault(trace: &Trace) -> Option<String> {
    findings_at(trace, NAME).first().map(|f| f.cause.clone())
}

/// Whether nothing is wrong, apart from critical health checks.
pub(super) fn has_only_checks(trace: &Trace) -> bool {
    let mut all = trace.steps.iter().flat_map(|step| &step.findings).chain(&trace.findings);
    all.all(|f| f.id == CHECK_FAILING)
}

/// Looks the name up as a program does, and compares the result with the agent's answer.
async fn resolver(trace: &Trace, name: &str) -> Option<Finding> {
    // Programs use a name with underscores only for SRV records, which this lookup cannot ask for.
    let is_host_name = !name.starts_with('_');
    if trace.addresses.is_empty() || !is_host_name || !findings_at(trace, RESOLVER).is_empty() {
        return None;
    }
    let Ok(Ok(found)) = timeout(PROBE_TIMEOUT, lookup_host(name, 0)).await else {
        let cause = format!("the agent answers {name}, but this host's resolver does not");
        let fix = "run '/usr/lib/quorate/names add', or let the DNS server in /etc/resolv.conf \
                   forward the domain to the agent; 'hosts' in /etc/nsswitch.conf needs 'dns'";
        return Some(Finding::advice("dns-not-forwarded", cause, fix));
    };
    if found.iter().any(|addr| trace.addresses.contains(&addr.ip())) {
        return private_resolver();
    }
    let cause = format!(
        "this host resolves {name} to {}, but the agent answers {}",
        listed(found.iter().map(|addr| addr.ip())),
        listed(&trace.addresses)
    );
    let fix = "remove the name from /etc/hosts, or flush the cache of the host's DNS server, and \
               let it forward the domain to the agent";
    Some(Finding::fault("resolver-differs", cause, fix))
}

/// A lookup by root works even if no other user may read the resolver's file.
fn private_resolver() -> Option<Finding> {
    let path = "/etc/resolv.conf";
    if require_os().is_err() || !fs::is_file(path) {
        return None;
    }
    let closed = Command::new("find").args(["-L", path, "!", "-perm", "-004"]).output().ok()?;
    let cause = format!("not every user may read {path}, so their programs do not ask the agent");
    let fix = format!("run 'chmod a+r {path}' on this host");
    (!closed.stdout.is_empty()).then(|| Finding::fault("dns-disabled", cause, fix))
}

/// Whether HTTP clients with this command's environment would hand the name to a web proxy.
fn web_proxy(trace: &Trace, name: &str) -> Option<Finding> {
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
    Some(Finding::advice("web-proxy", cause, fix))
}

/// Whether a program that bypasses the mesh uses a port that no instance has.
fn wrong_port(trace: &Trace, port: u16) -> Option<Finding> {
    let registered = BTreeSet::from_iter(trace.ports.iter().map(|to| to.port));
    if trace.is_mesh || registered.is_empty() || registered.contains(&port) {
        return None;
    }
    let cause = format!("{} has port {}, not {port}", trace.service, listed(&registered));
    let fix = "give the program the registered port, or let it look up the SRV record";
    Some(Finding::fault("service-unreachable", cause, fix))
}

/// Connects to the instances on the nodes without a finding. Nothing is sent.
async fn ports(trace: &Trace) -> Vec<Finding> {
    let known = findings_at(trace, LISTENING_PORT);
    let mut probes = JoinSet::new();
    for port in trace.ports.iter().filter(|p| !known.iter().any(|f| f.nodes.contains(&p.node))) {
        let port = port.clone();
        let service = trace.service.clone();
        probes.spawn(async move {
            let result = timeout(PROBE_TIMEOUT, connect(&port)).await;
            let error = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).err()?;
            Some(unreachable(&service, port, &error))
        });
    }
    let mut found: Vec<_> = probes.join_all().await.into_iter().flatten().collect();
    found.sort_by(|a, b| a.cause.cmp(&b.cause));
    found
}

async fn connect(to: &ExpectedPort) -> io::Result<()> {
    let mut error = io::ErrorKind::NotFound.into();
    for addr in lookup_host(&to.address, to.port).await? {
        match TcpStream::connect(addr).await {
            Ok(_) => return Ok(()),
            Err(e) => error = e,
        }
    }
    Err(error)
}

fn unreachable(service: &str, to: ExpectedPort, error: &io::Error) -> Finding {
    let place = join(&to.address, to.port);
    let cause = format!("TCP from this host to {service} on {} at {place} fails: {error}", to.node);
    if error.kind() == io::ErrorKind::AddrNotAvailable {
        let fix = "this host has no free source port or address for it: stop the program that \
                   leaks connections (ss -tnp), or widen net.ipv4.ip_local_port_range";
        return Finding::fault("service-unreachable", cause, fix);
    }
    let mut fix = format!(
        "open the port in the outgoing rules of this host (nft list ruleset), in the network, and \
         on {}, as in 'ufw allow from NETWORK to any port {} proto tcp'; if 'quorate why' passes \
         on a third host, begin with this one; a NAT rule or a route can also divert it (ip route \
         get {})",
        to.node, to.port, to.address
    );
    if !to.is_listening {
        fix = format!(
            "correct the registered address, or let {service} listen there, and not only on \
             loopback (ss -ltnp); if it does, {fix}"
        );
    }
    // The finding names no node, because either end may drop the packets.
    Finding::fault("service-unreachable", cause, fix)
}

/// The steps that fail, in their order, and then the other findings about the service.
pub(super) fn failures(trace: &Trace) -> String {
    let mut text = String::new();
    for (number, step) in (1..).zip(&trace.steps).filter(|(_, step)| !step.findings.is_empty()) {
        let name = printable(&step.name, &[]);
        text += &format!("Step {number} of {} fails ({name}):\n", trace.steps.len());
        text.extend(step.findings.iter().map(describe));
    }
    text.extend(trace.findings.iter().map(describe));
    text
}

/// Says how far a path to a service without a failure was examined.
pub(super) fn coverage(trace: &Trace, name: &str) -> Option<String> {
    let fails = trace.steps.iter().any(|step| !step.findings.is_empty())
        || trace.findings.iter().any(|f| f.severity == Severity::Fault);
    if trace.service.is_empty() || fails {
        return None;
    }
    let way = if trace.is_mesh { "through the mesh" } else { "without the mesh" };
    let steps = Vec::from_iter(trace.steps.iter().map(|step| step.name.as_str())).join(", ");
    let hint = match name.eq_ignore_ascii_case(&trace.service) {
        true => " To test the resolver and the way that a program takes, give its DNS name.",
        false => "",
    };
    let own = "the program's own port, TLS settings, environment, container and cached addresses";
    let mut untested = Vec::from_iter(trace.untested.iter().map(String::as_str).chain([own]));
    if trace.is_mesh {
        untested.push("whether the service admits the proxy's source addresses in 240.0.0.0/8");
    }
    let untested = Vec::from_iter(untested.into_iter().map(|what| printable(what, &[])));
    let verdict = match trace.is_complete {
        true => format!("No step fails on the path {way}: {}.{hint}", printable(&steps, &[])),
        false => format!(
            "The path {way} was not fully examined: that needs reports from all its hosts, and an \
             operator's ACL token."
        ),
    };
    Some(format!("{verdict}\nNot tested:\n    {}", untested.join("\n    ")))
}

#[cfg(test)]
mod tests {
    use super::host_and_port;

    #[test]
    fn a_program_s_address_is_split() {
        let host = "db.service.consul";
        assert_eq!(host_and_port("db.service.consul:80"), (host, Some(80)));
        assert_eq!(host_and_port("pg://u:p@db.service.consul:5432/a"), (host, Some(5432)));
        assert_eq!(host_and_port("http://db.service.consul/a:1"), (host, None));
        assert_eq!(host_and_port("db:1"), ("db:1", None));
    }
}
