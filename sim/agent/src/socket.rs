//! The sockets of a process, in the simulated network.

use std::{
    fmt,
    future::poll_fn,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use quorate_host::simulated::{Connecting, Datagrams, Listener, Received, Stream, Timeout};
use tokio::io::ReadBuf;

use crate::{
    lock,
    network::{Datagram, Network, Port, Segment},
};

/// A host's view of the network.
#[derive(Clone)]
pub(crate) struct Stack {
    pub(crate) network: Arc<Mutex<Network>>,
    pub(crate) host: usize,
}

impl fmt::Debug for Stack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {}", self.host)
    }
}

impl Stack {
    fn inside(&self, addr: SocketAddr) -> SocketAddr {
        lock(&self.network).links[self.host].inside(addr)
    }

    /// Checks that the host has the IP address in `addr`, and replaces port 0 by an ephemeral port.
    fn bind(&self, network: &mut Network, addr: SocketAddr) -> io::Result<SocketAddr> {
        let addr = network.links[self.host].outside(addr);
        match addr.port() {
            _ if !network.has_address(self.host, addr.ip()) => {
                Err(ErrorKind::AddrNotAvailable.into())
            }
            0 => Ok(SocketAddr::new(addr.ip(), network.ephemeral_port())),
            _ => Ok(addr),
        }
    }

    pub(crate) fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let mut network = lock(&self.network);
        let addr = self.bind(&mut network, addr)?;
        if network.listeners.contains_key(&(self.host, addr.port())) {
            return Err(ErrorKind::AddrInUse.into());
        }
        network.listeners.insert((self.host, addr.port()), Port::new(addr.ip()));
        Ok(Box::new(TcpPort { stack: self.clone(), address: addr }))
    }

    pub(crate) fn bind_udp(&self, addr: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        let mut network = lock(&self.network);
        let addr = self.bind(&mut network, addr)?;
        if network.udp.contains_key(&(self.host, addr.port())) {
            return Err(ErrorKind::AddrInUse.into());
        }
        network.udp.insert((self.host, addr.port()), Port::new(addr.ip()));
        Ok(Box::new(UdpPort { stack: self.clone(), address: addr }))
    }

    pub(crate) fn connect(&self, to: SocketAddr) -> Connecting {
        let stack = self.clone();
        Box::pin(async move {
            let to = lock(&stack.network).links[stack.host].outside(to);
            let id = lock(&stack.network).connect(stack.host, to)?;
            let socket = TcpSocket { stack, id, side: 0 };
            let established = poll_fn(|cx| {
                let mut network = lock(&socket.stack.network);
                let end = network.end(id, 0);
                end.waker = Some(cx.waker().clone());
                match end.error {
                    _ if end.is_established => Poll::Ready(Ok(())),
                    Some(kind) => Poll::Ready(Err(kind)),
                    None => Poll::Pending,
                }
            });
            established.await?;
            Ok(Arc::new(socket) as Arc<dyn Stream>)
        })
    }
}

#[derive(Debug)]
struct TcpPort {
    stack: Stack,
    address: SocketAddr,
}

impl Listener for TcpPort {
    fn local_addr(&self) -> SocketAddr {
        self.stack.inside(self.address)
    }

    fn poll_accept(&self, cx: &mut Context<'_>) -> Poll<io::Result<Arc<dyn Stream>>> {
        let mut network = lock(&self.stack.network);
        let port = network
            .listeners
            .get_mut(&(self.stack.host, self.address.port()))
            .expect("it is bound");
        let Some(id) = port.waiting.pop_front() else {
            port.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(Ok(Arc::new(TcpSocket { stack: self.stack.clone(), id, side: 1 })))
    }
}

impl Drop for TcpPort {
    fn drop(&mut self) {
        let mut network = lock(&self.stack.network);
        let port = network.listeners.remove(&(self.stack.host, self.address.port()));
        for id in port.into_iter().flat_map(|port| port.waiting) {
            network.end(id, 1).resets = true;
            network.close(id, 1);
        }
    }
}

#[derive(Debug)]
struct TcpSocket {
    stack: Stack,
    id: u64,
    side: usize,
}

impl Stream for TcpSocket {
    fn ends(&self) -> (SocketAddr, SocketAddr) {
        let address = |side| {
            let public = lock(&self.stack.network).end(self.id, side).address;
            self.stack.inside(public)
        };
        (address(self.side), address(1 - self.side))
    }

    fn poll_read(
        &self,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
        peek: bool,
    ) -> Poll<io::Result<()>> {
        let mut network = lock(&self.stack.network);
        let end = network.end(self.id, self.side);
        if let Some(bytes) = end.received.front_mut() {
            let count = bytes.len().min(out.remaining());
            out.put_slice(&bytes[..count]);
            bytes.drain(..if peek { 0 } else { count });
            end.received.pop_front_if(|bytes| bytes.is_empty());
            return Poll::Ready(Ok(()));
        }
        end.waker = Some(cx.waker().clone());
        match end.error {
            _ if end.has_fin => Poll::Ready(Ok(())),
            Some(kind) => Poll::Ready(Err(kind.into())),
            None => Poll::Pending,
        }
    }

    fn poll_write(&self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut network = lock(&self.stack.network);
        let room = network.room(self.id, self.side);
        let end = network.end(self.id, self.side);
        if let Some(kind) = end.error {
            return Poll::Ready(Err(kind.into()));
        }
        if end.is_shut_down {
            return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
        }
        if room == 0 {
            end.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let bytes = &bytes[..bytes.len().min(room)];
        if !bytes.is_empty() {
            network.send(self.id, self.side, Segment::Data(bytes.to_vec()));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn shutdown(&self) {
        let mut network = lock(&self.stack.network);
        if !std::mem::replace(&mut network.end(self.id, self.side).is_shut_down, true) {
            network.send(self.id, self.side, Segment::Fin);
        }
    }

    fn set_zero_linger(&self) {
        lock(&self.stack.network).end(self.id, self.side).resets = true;
    }

    fn set_timeout(&self, timeout: Timeout) {
        let mut network = lock(&self.stack.network);
        let end = network.end(self.id, self.side);
        match timeout {
            Timeout::Keepalive(time) => end.keepalive = Some(time),
            Timeout::Unacknowledged(time) => end.send_timeout = time,
        }
    }
}

impl Drop for TcpSocket {
    fn drop(&mut self) {
        lock(&self.stack.network).close(self.id, self.side);
    }
}

#[derive(Debug)]
struct UdpPort {
    stack: Stack,
    address: SocketAddr,
}

impl UdpPort {
    fn with<T>(&self, work: impl FnOnce(&mut Port<Datagram>) -> T) -> T {
        let mut network = lock(&self.stack.network);
        work(network.udp.get_mut(&(self.stack.host, self.address.port())).expect("it is bound"))
    }
}

impl Datagrams for UdpPort {
    fn local_addr(&self) -> SocketAddr {
        self.stack.inside(self.address)
    }

    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.with(|port| {
            port.waker = Some(cx.waker().clone());
            if port.waiting.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        })
    }

    fn try_recv(&self, out: &mut [u8]) -> io::Result<Received> {
        let datagram = self.with(|port| port.waiting.pop_front());
        let Datagram { from, to, bytes } = datagram.ok_or(ErrorKind::WouldBlock)?;
        let len = bytes.len().min(out.len());
        out[..len].copy_from_slice(&bytes[..len]);
        Ok(Received { len, from, to: Some(self.stack.inside(to).ip()) })
    }

    fn send(&self, bytes: &[u8], to: SocketAddr, _: Option<IpAddr>) -> io::Result<()> {
        let mut network = lock(&self.stack.network);
        let from = SocketAddr::new(network.source(self.stack.host, to.ip())?, self.address.port());
        network.datagrams.push((self.stack.host, Datagram { from, to, bytes: bytes.to_vec() }));
        Ok(())
    }
}

impl Drop for UdpPort {
    fn drop(&mut self) {
        lock(&self.stack.network).udp.remove(&(self.stack.host, self.address.port()));
    }
}
