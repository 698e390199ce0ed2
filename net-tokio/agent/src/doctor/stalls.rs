//! Finds the programs of this host that listen, but take no connections. The kernel completes
//! handshakes for a frozen program, so an open port is no evidence that it works.

use std::{
    collections::BTreeMap,
    io::{BufRead as _, BufReader},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use quorate_catalog::{doctor::observation::Observation, record::HOST_PROXY};
use quorate_host::{
    fs::File,
    net::{TcpStream, kernel::local_interface},
    thread::spawn_blocking,
};
use tokio::{
    io::AsyncWriteExt as _,
    time::{Instant, sleep, timeout},
};

use super::wire::OPEN_TIMEOUT;
use crate::{
    handle::AgentHandle,
    services::listening::{Protocol, covers, sockets},
};

/// A queue of connections is stuck if it does not shrink for this long. A fixed number of samples
/// would miss the report's deadline on a busy host.
const STUCK_TIME: Duration = Duration::from_secs(1);
const MIN_SAMPLES: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// Time for a handshake within this host, in which only the kernel takes part.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);

pub(super) async fn find(handle: &AgentHandle) -> Vec<Observation> {
    let own = handle.own_ip();
    // Agents on loopback addresses share a host, and often have services only as examples.
    if own.is_loopback() {
        return Vec::new();
    }
    let (is_silent, stuck) =
        tokio::join!(biased; is_proxy_silent(handle), timeout(OPEN_TIMEOUT, stuck_listeners()));
    let stuck = stuck.ok().flatten().unwrap_or_default();
    let mut found = Vec::new();
    for (id, service) in handle.local().registry().services() {
        let record = &service.record;
        let port = record.port;
        let ip: Option<IpAddr> =
            if record.address.is_empty() { Some(own) } else { record.address.parse().ok() };
        let Some(ip) = ip else { continue };
        let mut bound = stuck.iter().filter(|addr| addr.port() == port).map(SocketAddr::ip);
        let is_stuck = bound.any(|bound| covers(bound, ip) || bound.is_loopback() && ip == own)
            && (ip == own || local_interface(ip).is_some());
        if id == HOST_PROXY {
            // A proxy whose queue is full does not even get the probe.
            found.extend(is_silent.unwrap_or(is_stuck).then_some(Observation::ProxyStalled));
        } else if is_stuck {
            found.push(Observation::NotAccepting {
                service: record.name.clone(),
                id: id.clone(),
                port,
            });
        }
    }
    found
}

/// Whether the host proxy fails to close a connection that ends without data. `None` if there is
/// no connection to it.
async fn is_proxy_silent(handle: &AgentHandle) -> Option<bool> {
    let port = handle.local().registry().services().get(HOST_PROXY)?.record.port;
    let addr = SocketAddr::new(handle.own_ip(), port);
    // Behind NAT, the probe would leave the host.
    local_interface(addr.ip())?;
    let mut stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await.ok()?.ok()?;
    stream.shutdown().await.ok()?;
    let mut byte = [0];
    Some(timeout(OPEN_TIMEOUT, stream.peek(&mut byte)).await.is_err())
}

async fn stuck_listeners() -> Option<Vec<SocketAddr>> {
    let began = Instant::now();
    let mut stuck = spawn_blocking(queues).await.ok()?;
    let mut samples = 1;
    while samples < MIN_SAMPLES || began.elapsed() < STUCK_TIME {
        samples += 1;
        if stuck.is_empty() {
            return None;
        }
        sleep(SAMPLE_INTERVAL).await;
        let mut next = spawn_blocking(queues).await.ok()?;
        next.retain(|inode, length| stuck.get(inode).is_some_and(|before| *before <= *length));
        stuck = next;
    }
    let all = spawn_blocking(|| sockets(Protocol::Tcp)).await.ok()?.ok()?;
    Some(all.iter().filter(|one| stuck.contains_key(&one.inode)).map(|one| one.address).collect())
}

/// Whether connections wait at a listener with this port.
pub(super) fn has_queue(port: u16) -> bool {
    let waiting = queues();
    let all = sockets(Protocol::Tcp).unwrap_or_default();
    all.iter().any(|one| one.address.port() == port && waiting.contains_key(&one.inode))
}

/// The number of waiting connections by the inode of their listener. Only Linux shows them.
fn queues() -> BTreeMap<u64, u32> {
    let mut all = BTreeMap::new();
    for path in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let Ok(file) = File::open(path) else { continue };
        // Listeners come first, and millions of connections may follow.
        let listeners = BufReader::new(file).lines().skip(1).map_while(|line| queue(&line.ok()?));
        all.extend(listeners.filter(|(_, length)| *length > 0));
    }
    all
}

/// The inode and the queue's length in a line of the socket table. `None` unless it is a listener.
fn queue(line: &str) -> Option<(u64, u32)> {
    let words: Vec<_> = line.split_whitespace().collect();
    let [_, _, _, "0A", lengths, _, _, _, _, inode, ..] = words[..] else { return None };
    Some((inode.parse().ok()?, u32::from_str_radix(lengths.split_once(':')?.1, 16).ok()?))
}
