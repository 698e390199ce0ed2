//! Binds all sockets of an agent up front, so that a busy port makes startup fail.
//!
//! The sockets of gossip and of DNS belong to two event loops of their own, so that no request to
//! the HTTP API or the server port can delay a probe or a DNS answer.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use quorate_agent::{
    dns::{DnsConfig, DnsError, DnsServer},
    handle::AgentHandle,
};
use quorate_base::sockets::reserved;
use quorate_catalog::view::{AgentInfo, GrpcInfo, OUTSIDE_TAG, version_tag};
use quorate_certificates::tls::Certificates;
use quorate_core::{BUILD_TAG, NodeId, Pairs, PairsError, Role};
use quorate_host::{
    net::{DatagramSocket, KeptPorts, TcpListener},
    thread::EventLoop,
};
use quorate_http::{Acceptor, HttpConfig};
use tokio::sync::OnceCell;

use super::{
    config::AgentConfig,
    error::{Service, StartError},
    pool::PoolSockets,
    tls::Tls,
    wan,
};
use crate::envoy::GrpcConfig;

/// How long gossip goes on while the main event loop is stalled. Health checks do not run
/// meanwhile, so the other agents must then see this one fail.
const MAX_STALL: Duration = Duration::from_secs(10);

/// All bound sockets.
pub(super) struct Sockets {
    pub(super) pool: PoolSockets,
    pub(super) dns: DnsSockets,
    pub(super) http: HttpSockets,
    pub(super) grpc: GrpcSockets,
    /// The server port.
    pub(super) server: Option<TcpListener>,
    pub(super) rendezvous: Option<DatagramSocket>,
    pub(super) wan: Option<PoolSockets>,
}

#[derive(Default)]
pub(super) struct DnsSockets {
    udp: Vec<DatagramSocket>,
    tcp: Vec<TcpListener>,
    /// The addresses to which `udp` and `tcp` are bound.
    addrs: Vec<SocketAddr>,
    /// Addresses that another program uses.
    busy: Vec<SocketAddr>,
    /// The event loop to which the sockets belong. `None` if DNS is disabled.
    event_loop: Option<EventLoop>,
}

/// The DNS server with its event loop.
pub(super) struct RunningDns {
    pub(super) server: DnsServer,
    event_loop: EventLoop,
}

impl RunningDns {
    pub(super) async fn shutdown(self) {
        self.server.shutdown().await;
        drop(self.event_loop);
    }
}

/// The HTTP and HTTPS listeners. The HTTP server starts even without any, because the gRPC ports
/// use it too.
pub(super) struct HttpSockets {
    pub(super) listeners: Vec<Acceptor>,
    addrs: Vec<SocketAddr>,
    https_addrs: Vec<SocketAddr>,
}

#[derive(Default)]
pub(super) struct GrpcSockets {
    pub(super) listeners: Vec<Acceptor>,
    info: GrpcInfo,
}

/// Returns those of `addrs` that another program uses, such as Consul before a migration. The agent
/// binds them once they are free. If all are in use, returns an empty list, so that the caller
/// tries to bind them and reports the error.
fn busy(service: Service, addrs: &[SocketAddr], kept: &KeptPorts) -> Vec<SocketAddr> {
    let is_busy = |addr: &&SocketAddr| {
        reserved().contains(addr)
            || !kept.has(**addr)
                && TcpListener::bind(**addr).is_err_and(|e| e.kind() == io::ErrorKind::AddrInUse)
    };
    let busy: Vec<_> = addrs.iter().filter(is_busy).copied().collect();
    if busy.len() == addrs.len() {
        return Vec::new();
    }
    for addr in busy.iter().filter(|addr| !reserved().contains(addr)) {
        tracing::warn!(
            listener = %service.name(), %addr,
            "port in use: {} {addr} (waiting until it is free)",
            service.name()
        );
    }
    busy
}

fn failed(service: Service, addr: SocketAddr) -> impl FnOnce(io::Error) -> StartError {
    move |source| StartError::Bind { service, addr, source }
}

fn start_event_loop(name: &str, service: Service) -> Result<EventLoop, StartError> {
    EventLoop::start(name).map_err(|e| StartError::Server { service, reason: e.to_string() })
}

/// Binds a listener. Also returns its address, in which port 0 is replaced by the actual port.
fn listen(
    addr: SocketAddr,
    tls: Option<&Arc<Certificates>>,
    kept: &mut KeptPorts,
) -> io::Result<(Acceptor, SocketAddr)> {
    let listener = kept.listen(addr)?;
    let bound = SocketAddr::new(addr.ip(), listener.local_addr()?.port());
    Ok((Acceptor::Tcp(listener, tls.cloned()), bound))
}

impl DnsSockets {
    fn bind(addrs: &[SocketAddr], kept: &mut KeptPorts) -> Result<Self, StartError> {
        if addrs.is_empty() {
            return Ok(Self::default());
        }
        let event_loop = start_event_loop("dns", Service::DnsUdp)?;
        let _on_its_loop = event_loop.enter();
        let busy = busy(Service::DnsUdp, addrs, kept);
        let mut all = Self { busy, event_loop: Some(event_loop.clone()), ..Self::default() };
        for &addr in addrs.iter().filter(|addr| !all.busy.contains(addr)) {
            let udp = kept.datagrams(addr).map_err(failed(Service::DnsUdp, addr))?;
            let port = udp.local_addr().map_err(failed(Service::DnsUdp, addr))?.port();
            let bound = SocketAddr::new(addr.ip(), port);
            all.tcp.push(kept.listen(bound).map_err(failed(Service::DnsTcp, bound))?);
            all.udp.push(udp);
            all.addrs.push(bound);
        }
        Ok(all)
    }

    /// Starts the DNS server, if there are sockets for it. If a low limit of open files has reduced
    /// `http_connections`, the limit of DNS connections shrinks in proportion.
    pub(super) fn start(
        self,
        handle: &AgentHandle,
        config: DnsConfig,
        http_connections: usize,
    ) -> Result<Option<RunningDns>, StartError> {
        let Some(event_loop) = self.event_loop else { return Ok(None) };
        let _on_its_loop = event_loop.enter();
        let failed =
            |e: DnsError| StartError::Server { service: Service::DnsUdp, reason: e.to_string() };
        let of_dns = quorate_agent::dns::MAX_CONNECTIONS;
        let of_http = quorate_http::MAX_CONNECTIONS;
        let most = of_dns * http_connections.clamp(256, of_http) / of_http;
        let server = DnsServer::start_limited(handle.clone(), config, self.udp, self.tcp, most);
        let mut server = server.map_err(failed)?;
        self.busy.into_iter().try_for_each(|addr| server.add_busy(addr)).map_err(failed)?;
        Ok(Some(RunningDns { server, event_loop: event_loop.clone() }))
    }
}

impl HttpSockets {
    fn bind(
        config: &HttpConfig,
        tls: Option<&Arc<Certificates>>,
        kept: &mut KeptPorts,
    ) -> Result<Self, StartError> {
        let (mut listeners, addrs) = bind_http(Service::Http, &config.addrs, None, kept)?;
        let (more, https_addrs) = bind_http(Service::Https, &config.https_addrs, tls, kept)?;
        listeners.extend(more);
        for socket in &config.sockets {
            let failed = |source| StartError::UnixSocket { path: socket.path.clone(), source };
            listeners.push(socket.bind().map_err(failed)?.into());
        }
        Ok(Self { listeners, addrs, https_addrs })
    }
}

impl GrpcSockets {
    /// Binds the gRPC ports. Failures are only logged, because version 0.3.0 ignored these
    /// settings, and a configuration that worked then must still start.
    fn bind(config: &GrpcConfig, tls: Option<&Arc<Certificates>>, kept: &mut KeptPorts) -> Self {
        let mut all = Self::default();
        all.info.addrs = config.addrs.iter().filter_map(|at| all.add(*at, None, kept)).collect();
        if tls.is_some() {
            all.info.tls_addrs =
                config.tls_addrs.iter().filter_map(|at| all.add(*at, tls, kept)).collect();
        }
        for socket in &config.sockets {
            match socket.bind() {
                Ok(listener) => {
                    all.listeners.push(listener.into());
                    all.info.sockets.push(socket.path.clone());
                }
                Err(e) => tracing::warn!(
                    path = %socket.path.display(), error = %e,
                    "cannot listen for proxies: {} ({e}; check addresses.grpc)",
                    socket.path.display()
                ),
            }
        }
        all
    }

    /// Adds a listener, which waits if its port is busy. Returns its address, or `None` on an
    /// error.
    fn add(
        &mut self,
        addr: SocketAddr,
        tls: Option<&Arc<Certificates>>,
        kept: &mut KeptPorts,
    ) -> Option<SocketAddr> {
        let waiting = || (Acceptor::Busy(addr, OnceCell::new(), tls.cloned()), addr);
        let bound =
            if reserved().contains(&addr) { Ok(waiting()) } else { listen(addr, tls, kept) };
        let (listener, bound) = match bound {
            Ok(bound) => bound,
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => {
                tracing::warn!(%addr, "port in use: gRPC {addr} (waiting until it is free)");
                waiting()
            }
            Err(e) => {
                tracing::warn!(
                    %addr, error = %e,
                    "cannot listen for proxies: {addr} ({e}; check addresses.grpc)"
                );
                return None;
            }
        };
        self.listeners.push(listener);
        Some(bound)
    }
}

impl Sockets {
    pub(super) fn tags(&self, config: &AgentConfig) -> Result<Pairs, PairsError> {
        let port = self.wan.as_ref().map(|wan| wan::tag(wan.addrs.bind, config.pool.bind.ip()));
        let advertised = config.pool.advertise.ip();
        let outside = config.outside.filter(|ip| *ip != advertised);
        let outside = outside.map(|ip| (OUTSIDE_TAG, ip.to_string()));
        let build = std::iter::once((BUILD_TAG, config.version.clone()));
        let versions = config.versions.iter().filter(|ip| **ip != advertised);
        let versions = versions.map(|ip| (version_tag(ip.is_ipv4()), ip.to_string()));
        Pairs::new(build.chain(port).chain(outside).chain(versions))
    }

    /// Describes this agent, with the addresses that are actually bound.
    pub(super) fn info(&self, config: &AgentConfig, id: NodeId) -> AgentInfo {
        AgentInfo {
            encrypted: config.keys.is_some(),
            version: config.version.clone(),
            revision: config.revision.clone(),
            name: config.name.clone(),
            id,
            label: config.label.clone(),
            role: config.role,
            advertise: self.pool.addrs.advertise,
            domain: config.domain.clone(),
            alt_domain: config.alt_domain.clone(),
            translates: config.translates,
            dns_addrs: self.dns.addrs.clone(),
            http_addrs: self.http.addrs.clone(),
            https_addrs: self.http.https_addrs.clone(),
            http_sockets: config.http.sockets.iter().map(|s| s.path.clone()).collect(),
            grpc: self.grpc.info.clone(),
        }
    }

    /// The ports for applications are bound through `kept`, so that they outlast a restart.
    pub(super) fn bind(
        config: &AgentConfig,
        tls: &Tls,
        kept: &mut KeptPorts,
    ) -> Result<Self, StartError> {
        let for_gossip = start_event_loop("gossip", Service::GossipUdp)?;
        for_gossip.hang_with_caller(MAX_STALL);
        let pool = PoolSockets::bind(&config.pool, "serf_lan_allowed_cidrs", &for_gossip);
        let pool = pool.map_err(|(is_udp, e)| {
            let service = if is_udp { Service::GossipUdp } else { Service::GossipTcp };
            failed(service, config.pool.bind)(e)
        })?;
        let addr = pool.addrs.bind;
        let advertise = pool.addrs.advertise;
        tracing::debug!(%addr, %advertise, "gossip socket bound: {addr} advertise={advertise}");
        let dns = DnsSockets::bind(&config.dns.addrs, kept)?;
        let http = HttpSockets::bind(&config.http, tls.https.as_ref(), kept)?;
        let server = match config.role {
            Role::Client => None,
            Role::Server { port, .. } => {
                let addr = SocketAddr::new(config.server.bind, port);
                Some(TcpListener::bind(addr).map_err(failed(Service::Server, addr))?)
            }
        };
        let bind = |addr| DatagramSocket::bind(addr).map_err(failed(Service::Rendezvous, addr));
        let rendezvous = config.rendezvous.map(bind).transpose()?;
        let wan = wan::bind(config, &for_gossip);
        let grpc = GrpcSockets::bind(&config.grpc, tls.grpc.as_ref(), kept);
        kept.close_unused();
        Ok(Self { pool, dns, http, grpc, server, rendezvous, wan })
    }
}

/// Binds addresses for HTTP or HTTPS. Also returns them with the ports that were chosen.
fn bind_http(
    service: Service,
    addrs: &[SocketAddr],
    tls: Option<&Arc<Certificates>>,
    kept: &mut KeptPorts,
) -> Result<(Vec<Acceptor>, Vec<SocketAddr>), StartError> {
    let busy = busy(service, addrs, kept);
    let free = addrs.iter().filter(|addr| !busy.contains(addr));
    let bound = free.map(|&addr| listen(addr, tls, kept).map_err(failed(service, addr)));
    let (mut listeners, bound): (Vec<_>, Vec<_>) = bound.collect::<Result<_, _>>()?;
    let wait = |addr| Acceptor::Busy(addr, OnceCell::new(), tls.cloned());
    listeners.extend(busy.into_iter().map(wait));
    Ok((listeners, bound))
}
