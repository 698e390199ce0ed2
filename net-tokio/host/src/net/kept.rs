//! Keeps ports open while an agent restarts within its process, so that clients wait in the
//! system's queues instead of being refused.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, Weak},
};

use socket2::{Protocol, SockRef, Socket, Type};

use super::{bind::create, tcp::TcpListener, udp::DatagramSocket};
use crate::sync::Lock as _;

/// Binds sockets, and keeps a copy of each for the next agent. Dropping it closes the copies.
#[derive(Debug, Default)]
pub struct KeptPorts {
    /// Sockets that the previous agent has left, and that nobody has asked for yet.
    left: Vec<Port>,
    /// Copies of the sockets in use.
    used: Arc<Mutex<Vec<Port>>>,
}

/// Binds ports that become free while the agent runs, such as Consul's after a migration, and adds
/// them to its [`KeptPorts`]. The default value keeps nothing.
#[derive(Clone, Debug, Default)]
pub struct LatePorts(Weak<Mutex<Vec<Port>>>);

impl LatePorts {
    /// Like [`TcpListener::bind`].
    pub fn listen(&self, addr: SocketAddr) -> io::Result<TcpListener> {
        self.ports().listen(addr)
    }

    /// Like [`DatagramSocket::bind`].
    pub fn datagrams(&self, addr: SocketAddr) -> io::Result<DatagramSocket> {
        self.ports().datagrams(addr)
    }

    fn ports(&self) -> KeptPorts {
        KeptPorts { left: Vec::new(), used: self.0.upgrade().unwrap_or_default() }
    }
}

#[derive(Debug)]
struct Port {
    addr: SocketAddr,
    kind: Type,
    socket: Socket,
}

impl KeptPorts {
    /// Like [`TcpListener::bind`], but prefers the previous agent's listener.
    pub fn listen(&mut self, addr: SocketAddr) -> io::Result<TcpListener> {
        let listener = match self.take(addr, Type::STREAM) {
            Some(socket) => TcpListener::Os(tokio::net::TcpListener::from_std(socket.into())?),
            None => TcpListener::bind(addr)?,
        };
        if let TcpListener::Os(os) = &listener {
            self.keep(addr, Type::STREAM, &SockRef::from(os));
        }
        Ok(listener)
    }

    /// Like [`DatagramSocket::bind`], but prefers the socket that the previous agent has left.
    pub fn datagrams(&mut self, addr: SocketAddr) -> io::Result<DatagramSocket> {
        let socket = match self.take(addr, Type::DGRAM) {
            Some(socket) => DatagramSocket::from_bound(socket, addr)?,
            None => DatagramSocket::bind(addr)?,
        };
        if !socket.is_simulated() {
            self.keep(addr, Type::DGRAM, &SockRef::from(socket.socket()));
        }
        Ok(socket)
    }

    /// Lets listeners add their sockets after the start.
    pub fn late(&self) -> LatePorts {
        LatePorts(Arc::downgrade(&self.used))
    }

    /// Whether the previous agent has left a socket with this address.
    pub fn has(&self, addr: SocketAddr) -> bool {
        self.left.iter().any(|port| port.addr == addr)
    }

    /// Closes the previous agent's sockets that this one has not asked for.
    pub fn close_unused(&mut self) {
        self.left.clear();
    }

    /// Returns the sockets for the next agent. New datagrams wait for it from now on. A port that
    /// cannot be kept is simply bound again later.
    #[must_use]
    pub fn hand_over(self) -> Self {
        let used = std::mem::take(&mut *self.used.locked());
        let left = used.into_iter().filter_map(|port| match port.kind {
            Type::DGRAM => Some(Port { socket: twin(&port).ok()?, ..port }),
            _ => Some(port),
        });
        Self { left: left.collect(), used: Arc::default() }
    }

    fn take(&mut self, addr: SocketAddr, kind: Type) -> Option<Socket> {
        let at = self.left.iter().position(|port| port.addr == addr && port.kind == kind)?;
        Some(self.left.swap_remove(at).socket)
    }

    fn keep(&self, addr: SocketAddr, kind: Type, socket: &Socket) {
        // Port 0 means another port at each start.
        if addr.port() != 0 {
            self.used.locked().extend(socket.try_clone().map(|socket| Port { addr, kind, socket }));
        }
    }
}

/// Binds a second UDP socket to the port. A copy would not do, because the DNS server shuts its
/// socket down in order to wake its threads. Linux delivers to the socket that was bound last.
fn twin(port: &Port) -> io::Result<Socket> {
    let (twin, addr) = create(port.addr, Type::DGRAM, Protocol::UDP)?;
    let share = |on| port.socket.set_reuse_address(on).and(twin.set_reuse_address(on));
    let bound = share(true).and_then(|()| twin.bind(&addr.into()));
    // Otherwise, any program could bind the port too.
    share(false).and(bound)?;
    Ok(twin)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpStream, UdpSocket};

    use super::*;

    #[tokio::test]
    async fn a_port_that_was_bound_late_is_kept_too() {
        let addr: SocketAddr = "127.0.0.1:18654".parse().unwrap();
        let ports = KeptPorts::default();
        let late = ports.late();
        let old = (late.listen(addr).unwrap(), late.datagrams(addr).unwrap());
        let ports = ports.hand_over();
        drop(old);
        assert!(TcpStream::connect(addr).await.is_ok() && ports.has(addr));
    }

    #[tokio::test]
    async fn clients_wait_for_the_next_agent() {
        if std::env::consts::OS != "linux" {
            return;
        }
        // No other test uses this port, and the system chooses only higher ones.
        let addr: SocketAddr = "127.0.0.1:18653".parse().unwrap();
        let mut ports = KeptPorts::default();
        let old = (ports.listen(addr).unwrap(), ports.datagrams(addr).unwrap());
        let mut ports = ports.hand_over();
        let _ = old.1.for_batches().map(|socket| socket.interrupt());
        drop(old);

        let early = TcpStream::connect(addr).await.unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.send_to(b"query", addr).await.unwrap();
        assert!(ports.has(addr) && DatagramSocket::bind(addr).is_err());

        let (_, from) = ports.listen(addr).unwrap().accept().await.unwrap();
        assert_eq!(from, early.local_addr().unwrap());
        let socket = ports.datagrams(addr).unwrap();
        let mut buf = [0; 8];
        let got = socket.recv(&mut buf).await.unwrap();
        socket.send(&buf[..got.len], got.from, got.to).await.unwrap();
        assert_eq!(client.recv(&mut buf).await.unwrap(), 5);
    }
}
