//! Chooses addresses for the demo's agents: 127.0.0.10 to 127.0.0.12 with the default ports, or
//! 127.0.0.1 with free ports if one of these is taken or missing.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
};

use hyper::Method;

use super::{DemoError, READY_TIMEOUT};
use crate::client::{addr::Endpoint, http::Client};

/// Number of agents.
const AGENTS: u8 = 3;

/// One agent's name and addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AgentAddrs {
    pub(super) name: String,
    /// Gossip, UDP and TCP.
    pub(super) gossip: SocketAddr,
    pub(super) http: SocketAddr,
    /// DNS, UDP and TCP.
    pub(super) dns: SocketAddr,
}

pub(super) type Cluster = [AgentAddrs; AGENTS as usize];

pub(super) fn client(at: SocketAddr) -> Client {
    Client::new(Endpoint::Tcp { host: at.ip().to_string(), port: at.port() }, Vec::new())
}

impl AgentAddrs {
    /// An HTTP client for this agent.
    pub(super) fn client(&self) -> Client {
        client(self.http)
    }

    /// Sends an API request to this agent, such as the registration of the demo's web service.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<(), DemoError> {
        let sent =
            self.client().exchange(method, path, body.to_owned().into(), READY_TIMEOUT).await;
        sent.map(drop).map_err(|cause| DemoError::Service(cause.to_string()))
    }
}

/// Chooses names and addresses for all agents.
pub(super) fn choose() -> io::Result<Cluster> {
    let default = [0, 1, 2].map(default_addrs);
    if default.iter().all(is_free) && can_share_port(&default) {
        return Ok(default);
    }
    // Keep all sockets open until the end, so that no port is chosen twice.
    let mut held = Vec::new();
    let mut all = default;
    for addr in all.iter_mut().flat_map(|one| [&mut one.gossip, &mut one.http, &mut one.dns]) {
        let pair = free_pair()?;
        *addr = pair.0.local_addr()?;
        held.push(pair);
    }
    Ok(all)
}

fn default_addrs(i: u8) -> AgentAddrs {
    let ip = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 10 + i));
    let at = |port| SocketAddr::new(ip, port);
    AgentAddrs { name: format!("demo-{}", i + 1), gossip: at(8301), http: at(8500), dns: at(8600) }
}

fn is_free(p: &AgentAddrs) -> bool {
    let both = |addr| UdpSocket::bind(addr).is_ok() && TcpListener::bind(addr).is_ok();
    both(p.gossip) && both(p.dns) && TcpListener::bind(p.http).is_ok()
}

/// Whether the agents can bind the same UDP port on their different addresses. Under Wine they
/// cannot, because a UDP socket takes its port on all addresses of an interface.
fn can_share_port(all: &[AgentAddrs]) -> bool {
    all.iter().map(|one| UdpSocket::bind(one.gossip)).collect::<io::Result<Vec<_>>>().is_ok()
}

/// Finds a port that is free for both TCP and UDP.
fn free_pair() -> io::Result<(TcpListener, UdpSocket)> {
    let mut last = io::Error::from(io::ErrorKind::AddrInUse);
    for _ in 0..32 {
        let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        match UdpSocket::bind(tcp.local_addr()?) {
            Ok(udp) => return Ok((tcp, udp)),
            Err(e) => last = e,
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn no_address_is_chosen_twice() {
        let agents = choose().unwrap();
        assert_eq!(agents.len(), usize::from(AGENTS));
        let addrs: BTreeSet<_> = agents.iter().flat_map(|a| [a.gossip, a.http, a.dns]).collect();
        assert_eq!(addrs.len(), 3 * agents.len());
    }

    #[test]
    fn a_busy_port_is_not_free() {
        let (tcp, _udp) = free_pair().unwrap();
        let busy = tcp.local_addr().unwrap();
        let gossip = free_pair().unwrap();
        let dns = free_pair().unwrap();
        let addrs = AgentAddrs {
            name: "x".into(),
            gossip: gossip.0.local_addr().unwrap(),
            dns: dns.0.local_addr().unwrap(),
            http: busy,
        };
        drop((gossip, dns));
        assert!(!is_free(&addrs));
    }
}
