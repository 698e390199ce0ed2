//! Decides which ports become services, under which names, and why the others do not.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::RangeInclusive,
};

use net_tokio::base::listening::Protocol;

use super::{
    host::{self, Owner, Port},
    probe::{self, ProbeResult},
    programs::{self, DefaultPort, Handshake, KnownProgram},
    registered::Registered,
};

/// Maximum number of ports in a suggested service. A program with more probably opens a port for
/// each connection.
const MAX_PORTS: usize = 16;
/// The usual port of gRPC. It lies in the ephemeral range, but does not count as random.
const GRPC_PORT: u16 = 50_051;
/// Longest suggested service name. A DNS label has at most 63 bytes, and a port may be appended.
const NAME_BYTES: usize = 50;
/// Names and IDs that belong to the servers and to the host's proxy.
const RESERVED: [&str; 2] = ["consul", "quorate-proxy"];

/// What the command prints.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) services: Vec<Service>,
    /// The ports that become no service, each with the reason.
    pub(super) left_out: Vec<(Port, String)>,
}

#[derive(Debug)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) id: String,
    /// The address of the service. `None` means the address of the node.
    pub(super) address: Option<IpAddr>,
    /// The ports of the service, at least one. The first is the default port.
    pub(super) ports: Vec<SuggestedPort>,
    /// Remarks that are printed as comments above the definition.
    pub(super) notes: Vec<&'static str>,
}

#[derive(Debug)]
pub(super) struct SuggestedPort {
    pub(super) name: String,
    pub(super) port: Port,
    pub(super) probed: ProbeResult,
}

/// Probes the listening ports, and decides which become services. With `loopback`, ports that
/// listen only on a loopback address are included.
pub(super) async fn make(ports: Vec<Port>, registered: &Registered, loopback: bool) -> Plan {
    // If the agent advertises a loopback address, the whole cluster is on this host and reaches
    // loopback ports.
    let is_alone = registered.address.is_some_and(|ip| ip.is_loopback());
    let owners = Owners::new(&ports);
    let mut plan = Plan::default();
    let replica = |port: &Port| Some((replica_key(port)?, registered.name(port)?.clone()));
    let replicas = ports.iter().filter_map(replica).collect();
    let mut groups: BTreeMap<_, Vec<(Port, IpAddr)>> = BTreeMap::new();
    for port in ports {
        match admit(&port, registered, &owners, loopback || is_alone) {
            Ok(ip) => {
                let is_hidden = ip.is_loopback() && !is_alone;
                // Omit the address 127.0.0.1 from the service definition, because this host's mesh
                // proxy tries that address anyway.
                let is_implied = is_hidden && ip == IpAddr::from([127, 0, 0, 1]);
                let is_implied =
                    is_implied || ip.is_unspecified() || Some(ip) == registered.address;
                let alone = port.owner.group.is_empty().then_some(port.number);
                let key = (port.owner.group.clone(), alone, is_hidden, (!is_implied).then_some(ip));
                groups.entry(key).or_default().push((port, ip));
            }
            Err(why) => plan.left_out.push((port, why)),
        }
    }
    for ((.., is_hidden, address), ports) in groups {
        let mut notes = Vec::new();
        if is_hidden {
            notes.push("It listens on a loopback address: other hosts need the proxy to reach it.");
        } else if address.is_some() {
            notes.push("It listens on a single address: check that other hosts can reach it.");
        }
        if ports.iter().any(|(port, _)| owners.is_random(port)) {
            notes.push("A port may be random: check that it stays the same after a restart.");
        }
        if ports.iter().any(|(port, _)| port.owner.labeled.has_check) {
            notes.push("Its SERVICE_CHECK labels count only with docker { }.");
        }
        if let Some((name, ports)) = examine(ports, &owners, &mut plan.left_out).await {
            plan.services.push(Service { id: name.clone(), name, address, ports, notes });
        }
    }
    name_uniquely(&mut plan.services, registered.names.clone(), replicas);
    plan.left_out.sort_by_key(|(port, _)| (port.number, port.protocol));
    plan
}

/// Decides whether to suggest a port as a service. Returns its IP address, or the reason to leave
/// it out.
fn admit(
    port: &Port,
    registered: &Registered,
    owners: &Owners,
    loopback: bool,
) -> Result<IpAddr, String> {
    if let Some(id) = registered.service(port) {
        return Err(format!("it is registered already, as {id}"));
    }
    let Owner { program, name, is_forwarded, .. } = &port.owner;
    let is_agent = match name {
        Some(name) => matches!(name.as_str(), "quorate" | "consul"),
        None => registered.is_agent(port.number),
    };
    let program = if is_agent { Some("quorate") } else { program.as_deref() };
    let is_random = owners.is_random(port) && !is_forwarded;
    let why = match best_ip(port, registered.address) {
        _ if let Some(why) = program.and_then(programs::purpose) => why,
        _ if port.owner.is_ignored => "its container has SERVICE_IGNORE",
        _ if registered.has_containers && port.owner.group.starts_with('/') => {
            "the agent takes care of containers, because its configuration has docker { }"
        }
        _ if is_random && port.protocol == Protocol::Udp => "it is probably the socket of a client",
        _ if is_random && owners.fixed.contains(&port.owner.group) => {
            "its number is probably random, and its program has other ports"
        }
        _ if !owners.is_among_first(port, MAX_PORTS) => {
            return Err(format!("its program has more than {MAX_PORTS} ports"));
        }
        None => "it listens only on a link-local or multicast address",
        Some(ip) if ip.is_loopback() && !loopback => {
            "only this host can reach it; let it listen on another address, or use -loopback"
        }
        Some(ip) => return Ok(ip),
    };
    Err(why.to_owned())
}

/// The listening ports of each process or container, used to find its main port and to leave out
/// its random or surplus ports. Already registered ports are included, so that a second run of the
/// command decides the same way.
struct Owners {
    random: RangeInclusive<u16>,
    /// The ports of each process or container, the main port first. The key is `Owner::group`.
    ranks: BTreeMap<String, BTreeSet<Rank>>,
    /// The processes and containers that listen on a fixed port at an address other than loopback.
    fixed: BTreeSet<String>,
}

impl Owners {
    fn new(ports: &[Port]) -> Self {
        let mut owners =
            Self { random: host::random_ports(), ranks: BTreeMap::new(), fixed: BTreeSet::new() };
        for port in ports.iter().filter(|port| !port.owner.group.is_empty()) {
            owners.ranks.entry(port.owner.group.clone()).or_default().insert(rank(port));
            if !owners.is_random(port) && !port.ips.iter().all(IpAddr::is_loopback) {
                owners.fixed.insert(port.owner.group.clone());
            }
        }
        owners
    }

    /// Whether a port probably gets another number at the next start.
    fn is_random(&self, port: &Port) -> bool {
        let is_meant = port.owner.is_forwarded || usual(port.owner.known, port).is_some();
        let is_meant = is_meant && port.inner == port.number || port.number == GRPC_PORT;
        self.random.contains(&port.number) && !is_meant
    }

    /// Whether a port is among the `count` highest-ranked ports of its process or container.
    fn is_among_first(&self, port: &Port, count: usize) -> bool {
        let before = |all: &BTreeSet<Rank>| all.range(..rank(port)).take(count).count();
        self.ranks.get(&port.owner.group).map_or(0, before) < count
    }
}

/// The sort key for the ports of one process or container: the protocol, a rank from the table of
/// known programs, and the port number. The main port sorts first.
type Rank = (Protocol, usize, u16);

fn rank(port: &Port) -> Rank {
    let at = port.owner.known.and_then(|known| known.ports.iter().position(|p| p.0 == port.inner));
    let at = match at {
        Some(at) => 2 * at,
        // An unusual port of a known program may be its main port under another number, so it ranks
        // before the usual secondary ports.
        None if port.owner.known.and_then(KnownProgram::main).is_some() => 1,
        None => usize::MAX,
    };
    (port.protocol, at, port.inner)
}

/// The IP address at which most clients reach a port. `node` is the address that the agent
/// advertises.
fn best_ip(port: &Port, node: Option<IpAddr>) -> Option<IpAddr> {
    let is_usable = |ip: &&IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_link_local() && !ip.is_multicast() && !ip.is_broadcast(),
        IpAddr::V6(ip) => !ip.is_unicast_link_local() && !ip.is_multicast(),
    };
    let order = |ip: &&IpAddr| (!ip.is_unspecified(), Some(**ip) != node, ip.is_loopback());
    port.ips.iter().filter(is_usable).min_by_key(order).copied()
}

/// The entry for this TCP port in the table of known programs.
fn usual(known: Option<&KnownProgram>, port: &Port) -> Option<DefaultPort> {
    if port.protocol != Protocol::Tcp {
        return None;
    }
    known?.usual(port.inner)
}

/// Probes the ports of one process or container. Returns a service name and the ports to suggest,
/// and adds the other ports to `left_out`.
async fn examine(
    mut ports: Vec<(Port, IpAddr)>,
    owners: &Owners,
    left_out: &mut Vec<(Port, String)>,
) -> Option<(String, Vec<SuggestedPort>)> {
    let owner = ports.first()?.0.owner.clone();
    ports.sort_by_key(|(port, _)| rank(port));
    let mut all = Vec::<SuggestedPort>::new();
    let mut name = owner.name.clone();
    for (port, ip) in ports {
        if all.iter().any(|named| named.port.number == port.number) {
            left_out.push((port, "the service for its TCP port has this number".to_owned()));
            continue;
        }
        let (guess, usual) = expect(&port, owners.is_among_first(&port, 1));
        let handshake = usual.map_or(Handshake::Silent, |usual| usual.2);
        let probed = probe::examine(&port, ip, handshake).await;
        let is_likely = probed.is_likely;
        if name.is_none() && is_likely {
            name = Some(guess.map_or("web", |known| known.name).to_owned());
        }
        if name.is_none() {
            let why = match (&owner.program, handshake) {
                (None, Handshake::Silent) => "its program cannot be seen",
                (_, Handshake::Silent) => "the program behind it cannot be seen",
                _ => "its program cannot be seen, and has not answered as is usual on this port",
            };
            left_out.push((port, why.to_owned()));
            continue;
        }
        let has_usual_name = is_likely || handshake == Handshake::Silent;
        let own = if has_usual_name { usual.map(|usual| usual.1) } else { None };
        // Name the port by its number inside the container, which is the same on all hosts.
        let numbered = || format!("{}-{}", port.protocol.as_str(), port.inner);
        let name = own.map_or_else(numbered, str::to_owned);
        let is_taken = all.iter().any(|named| named.name == name);
        let name = if is_taken { format!("{name}-{}", all.len() + 1) } else { name };
        all.push(SuggestedPort { name, port, probed });
    }
    Some((name?, all))
}

/// The program that a port probably belongs to, and the table entry that says how to probe it.
fn expect(port: &Port, is_main: bool) -> (Option<&'static KnownProgram>, Option<DefaultPort>) {
    let owner = &port.owner;
    if port.protocol == Protocol::Udp {
        return (owner.known, None);
    }
    if let Some(known) = owner.known {
        let moved_main = if is_main { known.main() } else { None };
        return (Some(known), known.usual(port.inner).or(moved_main));
    }
    // Guess the program from the port number only if the process cannot be inspected, or merely
    // forwards the port, as `docker-proxy` does. Otherwise its name has shown that it is no known
    // program.
    let is_unseen = owner.program.is_none() || owner.is_forwarded;
    let guess = if is_unseen { programs::by_port(port.inner, &owner.user) } else { None };
    (guess, usual(guess, port).or(programs::web(port.inner)))
}

/// Identifies the replicas of a container: their Compose project and service, and the port inside.
type ReplicaKey = ((String, String), u16);

fn replica_key(port: &Port) -> Option<ReplicaKey> {
    Some((port.owner.labeled.compose.clone()?, port.inner))
}

/// Gives each service a unique ID, and a name that is valid in DNS. Services with the same name
/// would get each other's traffic, so only Compose replicas and containers named by a label may
/// share one. `replicas` has the service names of replicas that are already registered.
fn name_uniquely(
    services: &mut [Service],
    mut taken: BTreeSet<String>,
    mut replicas: BTreeMap<ReplicaKey, String>,
) {
    taken.extend(RESERVED.map(String::from));
    let first = |service: &Service| {
        let Port { owner, number, .. } = &service.ports[0].port;
        let is_usual = owner.known.is_some_and(|known| known.usual(*number).is_some());
        (!owner.labeled.has_name, !is_usual, *number)
    };
    services.sort_by_key(first);
    for service in &mut *services {
        let name = label(&service.name);
        let port = &service.ports[0].port;
        let labeled = &port.owner.labeled;
        let key = replica_key(port);
        let number = port.number;
        let shared = match labeled.has_name {
            true => Some(name.clone()).filter(|name| !RESERVED.contains(&name.as_str())),
            false => key.as_ref().and_then(|key| replicas.get(key)).cloned(),
        };
        let others = (2..).map(|n| format!("{name}-{number}-{n}"));
        let mut all = [name.clone(), format!("{name}-{number}")].into_iter().chain(others);
        let free = all.find(|name| taken.insert(name.clone())).unwrap_or_default();
        let id = labeled.id.clone().filter(|id| taken.insert(id.to_ascii_lowercase()));
        service.name = shared.unwrap_or_else(|| free.clone());
        service.id = id.unwrap_or(free);
        replicas.extend(key.map(|key| (key, service.name.clone())));
    }
    services.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
}

/// A label for DNS: small letters, digits, and single dashes between them.
fn label(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut label = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    label.truncate(NAME_BYTES);
    if label.is_empty() { "program".into() } else { label.trim_end_matches('-').to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_valid_in_dns() {
        assert_eq!(label("_My Shop@v1.2\"\n"), "my-shop-v1-2");
        assert_eq!(label("日本"), "program");
        assert_eq!(label(&"abcd.".repeat(20)), ["abcd"; 10].join("-"));
    }
}
