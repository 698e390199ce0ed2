//! The gossip sockets of the system: UDP and TCP on the same port.
//!
//! A host can get another address while the agent runs. [`Relocation`] then moves the sockets, and
//! their users notice nothing.

mod diagnosis;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use ipnet::IpNet;
use quorate_base::{
    task::BoxFuture,
    transport::{Listener, Net, Udp},
};
use quorate_host::{
    net::{DatagramSocket, TcpListener, TcpStream},
    sync::Lock as _,
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use diagnosis::Diversion;
pub use diagnosis::TestSockets;
pub(crate) use diagnosis::{DatagramCounter, DivertedStream};

/// Requested size of the UDP socket's receive buffer. The system may limit it.
const UDP_BUFFER_BYTES: usize = 2 << 20;
/// Timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between two warnings about addresses outside the allowed networks.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The gossip sockets of an agent. Clones share them. The last one that is dropped closes them.
#[derive(Clone, Debug)]
pub struct Gossip(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    bound: ArcSwap<Bound>,
    /// Wakes the accepting task when the sockets have been rebound to a new address.
    moved: Notify,
    allowed: Allowed,
    diversion: Diversion,
}

/// The networks with which an agent may exchange gossip. The default allows every address.
#[derive(Debug, Default)]
pub struct Allowed {
    /// The name of the setting that lists `networks`, for log lines.
    key: &'static str,
    networks: Vec<IpNet>,
    logged: Mutex<Option<Instant>>,
}

impl Allowed {
    /// Allows the addresses in `networks`, or all if it is empty. `key` names the setting in logs.
    pub fn new(key: &'static str, networks: &[IpNet]) -> Self {
        Self { key, networks: networks.to_vec(), logged: Mutex::default() }
    }

    fn has(&self, ip: IpAddr) -> bool {
        let has = self.networks.is_empty() || self.networks.iter().any(|net| net.contains(&ip));
        if !has {
            let mut logged = self.logged.locked();
            if logged.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                *logged = Some(Instant::now());
                tracing::warn!(
                    addr = %ip, setting = %self.key,
                    "a host is not allowed to join: {ip} is not in {}",
                    self.key
                );
            }
        }
        has
    }
}

#[derive(Clone, Debug)]
struct Bound {
    udp: Arc<DatagramSocket>,
    tcp: Arc<TcpListener>,
    /// Datagrams and connections leave from this address, if the host has it. Other members and
    /// firewalls then see only one address of this agent. `None`: nothing is sent.
    source: Option<IpAddr>,
}

impl Bound {
    fn new(addr: SocketAddr, source: IpAddr) -> Result<Self, (bool, io::Error)> {
        const ATTEMPTS: u32 = 16;
        let mut attempt = 1;
        loop {
            let udp = DatagramSocket::bind(addr).map_err(|e| (true, e))?;
            // Ignore a failure: the default buffer works too, but overflows sooner in a burst.
            let _ = udp.set_recv_buffer_size(UDP_BUFFER_BYTES);
            let port = udp.local_addr().map_err(|e| (true, e))?.port();
            match TcpListener::bind(SocketAddr::new(addr.ip(), port)) {
                Ok(tcp) => {
                    let udp = Arc::new(udp);
                    let tcp = Arc::new(tcp);
                    return Ok(Self { udp, tcp, source: Some(source) });
                }
                // The port that was free for UDP is taken for TCP. Try another one.
                Err(e) if addr.port() == 0 && attempt < ATTEMPTS => {
                    attempt += 1;
                    tracing::debug!(
                        %port, error = %e,
                        "gossip port free for UDP only: {port} error={e}"
                    );
                }
                Err(e) => return Err((false, e)),
            }
        }
    }

    fn source(&self) -> io::Result<IpAddr> {
        self.source.ok_or_else(|| io::Error::from(io::ErrorKind::NetworkDown))
    }
}

impl Gossip {
    /// Binds the sockets. Port 0 chooses a port that is free for both. Packets leave from `source`,
    /// if this host has that address. Nothing is exchanged with hosts that are not `allowed`.
    ///
    /// # Errors
    /// Fails if a socket cannot be bound. The flag is `true` for UDP and `false` for TCP.
    pub fn bind(
        addr: SocketAddr,
        source: IpAddr,
        allowed: Allowed,
    ) -> Result<Self, (bool, io::Error)> {
        let bound = ArcSwap::from_pointee(Bound::new(addr, source)?);
        let shared =
            Shared { bound, moved: Notify::new(), allowed, diversion: Diversion::default() };
        Ok(Self(Arc::new(shared)))
    }

    fn allows(&self, peer: SocketAddr) -> bool {
        self.0.allowed.has(peer.ip())
    }

    /// The bound port.
    ///
    /// # Errors
    /// Fails if the operating system cannot report the listener's address.
    pub fn port(&self) -> io::Result<u16> {
        self.0.bound.load().tcp.local_addr().map(|a| a.port())
    }

    /// A handle through which `quorate doctor` tests the network and exchanges reports on the
    /// gossip port.
    pub fn for_doctor(&self) -> TestSockets {
        TestSockets(Arc::downgrade(&self.0))
    }

    /// A handle for rebinding the sockets when the host's address changes. It does not keep them
    /// open.
    pub fn relocation(&self) -> Relocation {
        Relocation(Arc::downgrade(&self.0))
    }
}

/// Moves the gossip sockets to another address of this host.
#[derive(Clone, Debug)]
pub struct Relocation(Weak<Shared>);

impl Relocation {
    /// Makes `source` the source address of outgoing packets. If `addr` is given, also replaces the
    /// sockets with new ones bound to it. A task that is waiting on the old UDP socket switches
    /// only at its next wait.
    ///
    /// # Errors
    /// Fails if the new sockets cannot be bound. The old ones then stay in use.
    pub fn move_to(&self, addr: Option<SocketAddr>, source: IpAddr) -> io::Result<()> {
        // If the sockets are gone, the agent has stopped and there is nothing to move.
        let Some(shared) = self.0.upgrade() else { return Ok(()) };
        let bound = match addr {
            Some(addr) => Bound::new(addr, source).map_err(|(_, e)| e)?,
            None => Bound { source: Some(source), ..Bound::clone(&shared.bound.load()) },
        };
        shared.bound.store(Arc::new(bound));
        shared.moved.notify_waiters();
        Ok(())
    }

    /// Stops all sending until the next `move_to`, for a host that has lost its address. Other
    /// members cannot reach it, so if it still reached them, it would flap between failed and
    /// alive.
    pub fn silence(&self) {
        if let Some(shared) = self.0.upgrade() {
            let bound = Bound { source: None, ..Bound::clone(&shared.bound.load()) };
            shared.bound.store(Arc::new(bound));
        }
    }
}

impl Udp for Gossip {
    fn try_recv_from(&self, buf: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (len, from) = loop {
            let (len, from) = self.0.bound.load().udp.try_recv_from(buf)?;
            if self.0.diversion.count(&buf[..len]).is_none() {
                break (len, from);
            }
        };
        let from = canonical(from);
        // Report a datagram from a disallowed address as empty, so that the node ignores it.
        Ok((if self.allows(from) { len } else { 0 }, from))
    }

    fn try_send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        if !self.allows(to) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let bound = self.0.bound.load();
        bound.udp.try_send(bytes, to, Some(bound.source()?))
    }

    async fn readable(&self) -> io::Result<()> {
        let udp = Arc::clone(&self.0.bound.load().udp);
        udp.readable().await
    }

    async fn writable(&self) -> io::Result<()> {
        let udp = Arc::clone(&self.0.bound.load().udp);
        udp.writable().await
    }
}

/// Converts IPv4 addresses in IPv6 form, as an IPv6 socket reports them, to plain IPv4.
fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

/// Adapts [`Gossip`] to the driver's interface for TCP streams, real or simulated.
#[derive(Clone, Debug)]
pub struct GossipStreams(pub Gossip);

impl Listener<TcpStream> for GossipStreams {
    fn screen(&self, stream: TcpStream) -> BoxFuture<'static, Option<TcpStream>> {
        Box::pin(self.0.for_doctor().divert(stream))
    }

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        let Self(gossip) = &*self;
        loop {
            let moved = gossip.0.moved.notified();
            let tcp = Arc::clone(&gossip.0.bound.load().tcp);
            tokio::select! {
                accepted = tcp.accept() => {
                    let (stream, from) = accepted?;
                    if gossip.allows(canonical(from)) {
                        let _ = stream.set_nodelay();
                        return Ok((stream, canonical(from)));
                    }
                }
                () = moved => {}
            }
        }
    }
}

impl Net for GossipStreams {
    type Udp = Gossip;
    type Stream = TcpStream;
    type Listener = Self;

    async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let Self(gossip) = self;
        if !gossip.allows(to) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let source = gossip.0.bound.load().source()?;
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect_from(to, Some(source))).await??;
        let _ = stream.set_nodelay();
        Ok(stream)
    }

    fn abort(stream: TcpStream) {
        // A linger time of zero makes dropping the stream send a TCP reset. If setting it fails,
        // the stream is closed normally.
        let _ = stream.set_zero_linger();
    }
}

impl Listener<tokio::net::TcpStream> for Gossip {
    async fn accept(&mut self) -> io::Result<(tokio::net::TcpStream, SocketAddr)> {
        let (stream, from) = GossipStreams(self.clone()).accept().await?;
        Ok((stream.into_os()?, from))
    }
}

impl Net for Gossip {
    type Udp = Self;
    type Stream = tokio::net::TcpStream;
    type Listener = Self;

    async fn connect(&self, to: SocketAddr) -> io::Result<Self::Stream> {
        GossipStreams(self.clone()).connect(to).await?.into_os()
    }

    fn abort(stream: Self::Stream) {
        GossipStreams::abort(TcpStream::Os(stream));
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpSocket, UdpSocket};

    use super::*;
    use quorate_base::transport::stream_error;
    use quorate_core::StreamError;
    use std::{
        net::{Ipv4Addr, Ipv6Addr},
        time::Instant,
    };

    const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn bind(addr: &str) -> Gossip {
        Gossip::bind(addr.parse().unwrap(), LOCALHOST, Allowed::default()).unwrap()
    }

    fn addr(gossip: &Gossip) -> SocketAddr {
        SocketAddr::new(LOCALHOST, gossip.port().unwrap())
    }

    #[tokio::test]
    async fn datagrams_are_read_before_the_runtime_notices_them() {
        let gossip = bind("127.0.0.1:0");
        let mut buf = [0; 16];
        assert_eq!(gossip.try_recv_from(&mut buf).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        // Sent without an await, so that the runtime cannot poll in between.
        let other = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        other.send_to(b"hello", addr(&gossip)).unwrap();
        let deadline = Instant::now() + Duration::from_secs(5);
        loop {
            match gossip.try_recv_from(&mut buf) {
                Ok((n, from)) => {
                    assert_eq!((&buf[..n], from), (&b"hello"[..], other.local_addr().unwrap()));
                    break;
                }
                Err(e) => assert_eq!(e.kind(), io::ErrorKind::WouldBlock),
            }
            assert!(Instant::now() < deadline);
        }
        assert_eq!(gossip.try_recv_from(&mut buf).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[tokio::test]
    async fn both_sockets_share_a_port() {
        let gossip = bind("127.0.0.1:0");
        let bound = gossip.0.bound.load();
        assert_eq!(bound.udp.local_addr().unwrap(), bound.tcp.local_addr().unwrap());
        let (is_udp, e) = Gossip::bind(addr(&gossip), LOCALHOST, Allowed::default()).unwrap_err();
        assert!(is_udp);
        assert_eq!(e.kind(), io::ErrorKind::AddrInUse);
    }

    #[tokio::test]
    async fn connections_use_the_source_address_and_report_refusals() {
        let mut gossip = bind("127.0.0.1:0");
        let to = addr(&gossip);
        let stream = gossip.connect(to).await.unwrap();
        let (_, from) = gossip.accept().await.unwrap();
        assert_eq!(from, stream.local_addr().unwrap());
        let other = bind("127.0.0.1:0");
        drop(gossip);
        let e = other.connect(to).await.unwrap_err();
        assert_eq!(stream_error(&e, true), StreamError::Refused);
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn an_ipv6_socket_exchanges_datagrams_with_ipv4() {
        let any = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), 0);
        let gossip = Gossip::bind(any, LOCALHOST, Allowed::default()).unwrap();
        let other = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
        let from = other.local_addr().unwrap();
        other.send_to(b"hi", addr(&gossip)).await.unwrap();
        gossip.readable().await.unwrap();
        let mut buf = [0; 8];
        assert_eq!(gossip.try_recv_from(&mut buf).unwrap(), (2, from));
        gossip.writable().await.unwrap();
        gossip.try_send_to(b"ho", from).unwrap();
        let (n, _) = other.recv_from(&mut buf).await.unwrap();
        assert_eq!(&buf[..n], b"ho");
    }

    #[tokio::test]
    async fn hosts_outside_the_allowed_networks_get_nothing() {
        let allowed = Allowed::new("a setting", &["127.0.0.2/32".parse().unwrap()]);
        let any = "127.0.0.1:0".parse().unwrap();
        let mut gossip = Gossip::bind(any, LOCALHOST, allowed).unwrap();
        let other = bind("127.0.0.1:0");
        let mut buf = [0; 8];
        let inside = SocketAddr::from(([127, 0, 0, 2], 0));
        for (text, want) in [("out", 0), ("in", 2)] {
            let from = if text == "in" { inside } else { SocketAddr::new(LOCALHOST, 0) };
            let socket = UdpSocket::bind(from).await.unwrap();
            socket.send_to(text.as_bytes(), addr(&gossip)).await.unwrap();
            gossip.readable().await.unwrap();
            assert_eq!(gossip.try_recv_from(&mut buf).unwrap().0, want, "{text}");
        }
        let denied = io::ErrorKind::PermissionDenied;
        assert_eq!(gossip.try_send_to(b"x", addr(&other)).unwrap_err().kind(), denied);
        assert_eq!(gossip.connect(addr(&other)).await.unwrap_err().kind(), denied);
        // A connection from outside the allowed networks is closed, and one from inside is
        // accepted.
        let mut outsider = TcpStream::connect(addr(&gossip)).await.unwrap();
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(inside).unwrap();
        let insider = socket.connect(addr(&gossip)).await.unwrap();
        assert_eq!(gossip.accept().await.unwrap().1, insider.local_addr().unwrap());
        let end = tokio::io::AsyncReadExt::read(&mut outsider, &mut buf).await;
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    }

    #[tokio::test]
    async fn the_sockets_move_while_they_are_in_use() {
        let gossip = bind("127.0.0.1:0");
        let old = addr(&gossip);
        let mut listener = gossip.clone();
        let accepted = tokio::spawn(async move { listener.accept().await.map(|(_, from)| from) });
        tokio::task::yield_now().await;
        let relocation = gossip.relocation();
        relocation.move_to(Some("127.0.0.1:0".parse().unwrap()), LOCALHOST).unwrap();
        let new = addr(&gossip);
        assert_ne!(old, new);
        let stream = TcpStream::connect(new).await.unwrap();
        assert_eq!(accepted.await.unwrap().unwrap(), stream.local_addr().unwrap());
        assert!(TcpStream::connect(old).await.is_err());
        relocation.silence();
        assert!(gossip.try_send_to(b"x", new).is_err() && gossip.connect(new).await.is_err());
        relocation.move_to(None, LOCALHOST).unwrap();
        gossip.connect(new).await.unwrap();
        // A `Relocation` does not keep the sockets open.
        drop(gossip);
        assert!(TcpStream::connect(new).await.is_err());
        relocation.move_to(None, LOCALHOST).unwrap();
    }
}
