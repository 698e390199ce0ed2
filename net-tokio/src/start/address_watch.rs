//! Moves gossip to a new IP address when this host's address changes, for example when a laptop
//! changes networks, a DHCP lease ends, or the network comes up after the agent.

use std::{
    collections::BTreeSet,
    fmt,
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use quorate_agent::pool::{gossip::Relocation, node::NodeHandle};
use quorate_base::limit::LogLimit;
use quorate_catalog::view::AgentInfo;
use quorate_host::{net::check_local, thread::spawn_blocking};
use tokio::time::sleep;

/// Time between two checks that this host still has the agent's IP address. It is shorter than
/// other members take to declare the agent failed.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Chooses the gossip addresses from the current addresses of this host. The choice is always the
/// same if the configuration names the address.
pub trait ChooseAddrs: fmt::Debug + Send + Sync {
    /// Returns the address to listen on, and the one to advertise.
    ///
    /// # Errors
    /// Fails if this host has no matching address, or several. The message lists its addresses.
    fn choose(&self) -> Result<(IpAddr, IpAddr), String>;

    /// All addresses at which clients can reach this host.
    fn all(&self) -> Vec<IpAddr>;

    /// Whether this address of the host is in a network for its containers or virtual machines.
    fn is_for_guests(&self, _ip: IpAddr) -> bool {
        false
    }

    /// Records the address that the agent advertises, and may block on the disk. Returns whether an
    /// earlier run had another address, to which the agent should return if it can.
    fn remember(&self, _ip: IpAddr) -> bool {
        false
    }
}

/// How widely an IP address is reachable, narrowest first. The agent never switches to an address
/// with a narrower scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    Loopback,
    /// The address of a container bridge, or the link-local address that a host takes while it gets
    /// no DHCP lease.
    Local,
    Network,
}

impl Scope {
    fn of(ip: IpAddr, choice: &dyn ChooseAddrs) -> Self {
        match ip {
            _ if ip.is_loopback() => Self::Loopback,
            IpAddr::V4(v4) if v4.is_link_local() => Self::Local,
            _ if choice.is_for_guests(ip) => Self::Local,
            _ => Self::Network,
        }
    }
}

/// The gossip addresses in use, with the facts that decide whether to look for better ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Current {
    addrs: Addrs,
    scope: Scope,
    /// Whether the agent has switched to this address from another one. If so, it keeps checking
    /// whether it can return to the previous address.
    has_moved: bool,
}

impl Current {
    fn new(addrs: Addrs, choice: &dyn ChooseAddrs) -> Self {
        Self { addrs, scope: Scope::of(addrs.source(), choice), has_moved: false }
    }
}

/// The addresses that gossip binds and advertises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Addrs {
    pub(super) bind: SocketAddr,
    pub(super) advertise: SocketAddr,
}

impl Addrs {
    /// The source IP address for gossip packets. It is set explicitly, because on a host with
    /// several addresses the kernel could pick one that the other members do not know.
    pub(super) fn source(&self) -> IpAddr {
        let bound = self.bind.ip();
        if bound.is_unspecified() { self.advertise.ip() } else { bound }
    }
}

/// What to do after a look at the host's addresses.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// Keep the current gossip addresses.
    Stay,
    /// Switch to these addresses.
    Move(Addrs),
    /// This host no longer has the gossip address, and there is no suitable replacement. The text
    /// is the reason for the log.
    Lost(String),
}

/// Decides whether the agent keeps its address. `has` says whether this host has an address now.
///
/// While a DHCP lease is late, the best remaining address may be Docker's bridge or a link-local
/// one, where no member could reach the agent. The agent therefore never moves to a smaller
/// [`Scope`], and rather waits for its address to come back.
fn step(current: Current, choice: &dyn ChooseAddrs, has: impl Fn(IpAddr) -> bool) -> Step {
    let Current { addrs: now, scope, has_moved } = current;
    let is_here = has(now.source());
    // Keep a working address unless it may be temporary: one to which the agent has switched, or
    // loopback or Docker's bridge, which are all that exists before the network is up.
    if is_here && scope == Scope::Network && !has_moved {
        return Step::Stay;
    }
    let with = |old: SocketAddr, ip| SocketAddr::new(ip, old.port());
    match choice.choose() {
        Ok((bind, advertise)) => {
            let next =
                Addrs { bind: with(now.bind, bind), advertise: with(now.advertise, advertise) };
            // Keep the IP version, because the other members may have no route for the other one.
            let is_alike = scope < Scope::Network || advertise.is_ipv4() == now.advertise.is_ipv4();
            let is_better = next != now
                && is_alike
                && has(next.source())
                && Scope::of(next.source(), choice) >= scope.max(Scope::Local);
            match (is_better, is_here) {
                (true, _) => Step::Move(next),
                (false, true) => Step::Stay,
                (false, false) => Step::Lost("it may come back".to_owned()),
            }
        }
        Err(_) if is_here => Step::Stay,
        Err(e) => Step::Lost(e),
    }
}

/// Logs when clients can no longer reach HTTP and DNS at one of their addresses.
pub(super) async fn report_lost(info: Arc<AgentInfo>) {
    let addrs = info.http_addrs.iter().chain(&info.dns_addrs).map(SocketAddr::ip);
    let addrs = addrs.filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
    let addrs = addrs.collect::<BTreeSet<_>>();
    let mut lost = BTreeSet::new();
    while !addrs.is_empty() {
        sleep(ADDRESS_POLL_INTERVAL).await;
        for ip in &addrs {
            if !host_has(*ip) {
                if lost.insert(ip) {
                    tracing::warn!(
                        addr = %ip,
                        "client address lost: {ip} (HTTP and DNS cannot be reached there; if this \
                         host has another address now, restart the agent)"
                    );
                }
            } else if lost.remove(ip) {
                tracing::info!(addr = %ip, "client address available again: {ip}");
            }
        }
    }
}

/// Regularly checks that this host still has the node's address, and moves the node if not.
pub(super) async fn follow(
    node: NodeHandle,
    sockets: Relocation,
    addrs: Addrs,
    choice: Arc<dyn ChooseAddrs>,
) {
    let is_fixed = || choice.choose() == Ok((addrs.bind.ip(), addrs.advertise.ip()));
    // A new IPv6 address is listed, but cannot be bound until duplicate address detection ends.
    let is_own = host_has(addrs.source()) || choice.all().contains(&addrs.source());
    if !is_own && is_fixed() {
        // The host lacks the address and yet it is still the one chosen, so it is configured for
        // NAT and there is nothing to watch. An automatically chosen address that has vanished
        // during startup is handled by the loop below.
        return;
    }
    let has_moved = remember(&choice, addrs).await;
    let mut current = Current { has_moved, ..Current::new(addrs, &*choice) };
    let mut lost = None;
    let mut log = LogLimit::default();
    loop {
        sleep(ADDRESS_POLL_INTERVAL).await;
        let addrs = current.addrs;
        let ip = current.addrs.source();
        match step(current, &*choice, host_has) {
            Step::Stay => {
                if lost.take().is_some() {
                    // Resume sending gossip from `ip`. With `None` as the listen address, `move_to`
                    // binds nothing and cannot fail.
                    let _ = sockets.move_to(None, ip);
                    tracing::info!(addr = %ip, "address available again: {ip}");
                }
            }
            Step::Lost(why) => {
                if lost.as_ref() != Some(&why) {
                    sockets.silence();
                    tracing::warn!(
                        addr = %ip, error = %why,
                        "address lost: {ip} (other members cannot reach it; {why})"
                    );
                    lost = Some(why);
                }
            }
            Step::Move(next) => {
                let addr = next.bind;
                let listen = (addr != addrs.bind).then_some(addr);
                if let Err(e) = sockets.move_to(listen, next.source()) {
                    if log.admits() {
                        tracing::warn!(
                            %addr, error = %e,
                            "cannot listen on a new address: {addr} error={e}"
                        );
                    }
                    continue;
                }
                let old = addrs.advertise;
                let new = next.advertise;
                if node.set_addr(new).await.is_err() {
                    // The node refuses the address because the agent is leaving, so stop watching.
                    return;
                }
                tracing::info!(addr = %new, old_addr = %old, "address changed: {new} old={old}");
                remember(&choice, next).await;
                current = Current { has_moved: true, ..Current::new(next, &*choice) };
                lost = None;
            }
        }
    }
}

async fn remember(choice: &Arc<dyn ChooseAddrs>, addrs: Addrs) -> bool {
    let choice = Arc::clone(choice);
    spawn_blocking(move || choice.remember(addrs.advertise.ip())).await.unwrap_or(false)
}

/// Whether this host has the address, on an interface that is up.
fn host_has(ip: IpAddr) -> bool {
    !check_local(ip).is_err_and(|e| e.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Choice(Result<(IpAddr, IpAddr), String>);

    impl ChooseAddrs for Choice {
        fn choose(&self) -> Result<(IpAddr, IpAddr), String> {
            self.0.clone()
        }

        fn all(&self) -> Vec<IpAddr> {
            Vec::new()
        }

        fn is_for_guests(&self, own: IpAddr) -> bool {
            own == ip(DOCKER)
        }
    }

    const DOCKER: &str = "172.17.0.1";

    /// Calls the real `step` for an agent that still has the addresses `now` with which it started.
    fn step(now: Addrs, choice: &Choice, has: impl Fn(IpAddr) -> bool) -> Step {
        super::step(Current::new(now, choice), choice, has)
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn addrs(bind: &str, advertise: &str) -> Addrs {
        let with_port = |text| SocketAddr::new(ip(text), 8301);
        Addrs { bind: with_port(bind), advertise: with_port(advertise) }
    }

    #[test]
    fn the_address_is_followed_only_if_it_is_gone() {
        let old = "10.0.0.7";
        let new = "10.0.0.8";
        let any = addrs("0.0.0.0", old);
        let to_new = Choice(Ok((ip("0.0.0.0"), ip(new))));
        assert_eq!(step(any, &to_new, |_| true), Step::Stay);
        let has_new = |a| a == ip(new);
        assert_eq!(step(any, &to_new, has_new), Step::Move(addrs("0.0.0.0", new)));
        // With a template for `bind_addr`, the listening address moves too.
        let to_new = Choice(Ok((ip(new), ip(new))));
        assert_eq!(step(addrs(old, old), &to_new, has_new), Step::Move(addrs(new, new)));

        // The address is lost if it is fixed in the configuration, or has no clear replacement.
        let fixed = Choice(Ok((ip(old), ip(old))));
        assert!(matches!(step(addrs(old, old), &fixed, |_| false), Step::Lost(_)));
        let loopback = Choice(Ok((ip("0.0.0.0"), ip("127.0.0.1"))));
        assert!(matches!(step(any, &loopback, |a| a.is_loopback()), Step::Lost(_)));
        let several = Choice(Err("this host has several".into()));
        assert_eq!(step(any, &several, |_| false), Step::Lost("this host has several".into()));
    }

    #[test]
    fn a_late_lease_does_not_move_the_agent_for_good() {
        let own = "10.0.0.7";
        let any = "0.0.0.0";
        let to = |address| Choice(Ok((ip(any), ip(address))));
        for stopgap in [DOCKER, "169.254.3.7", "fd00::7"] {
            let got = step(addrs(any, own), &to(stopgap), |a| a != ip(own));
            assert!(matches!(got, Step::Lost(_)), "{stopgap}: {got:?}");
        }
        let back = Step::Move(addrs(any, own));
        assert_eq!(step(addrs(any, DOCKER), &to(own), |_| true), back);
        // An agent that has fallen back to a VPN's address returns to its own when it can.
        let moved = Current { has_moved: true, ..Current::new(addrs(any, "10.8.0.2"), &to(own)) };
        assert_eq!(super::step(moved, &to(own), |_| true), back);
    }

    #[test]
    fn the_network_can_come_up_after_the_agent() {
        let early = addrs("0.0.0.0", "127.0.0.1");
        let to_new = Choice(Ok((ip("0.0.0.0"), ip("10.0.0.7"))));
        assert_eq!(step(early, &to_new, |_| true), Step::Move(addrs("0.0.0.0", "10.0.0.7")));
        let still_early = Choice(Ok((ip("0.0.0.0"), ip("127.0.0.1"))));
        assert_eq!(step(early, &still_early, |_| true), Step::Stay);
        assert_eq!(step(early, &Choice(Err("several".into())), |_| true), Step::Stay);
    }
}
