//! Passes queries of programs on this host on to the DNS servers in `/etc/resolv.conf`.
//!
//! `packaging/names` makes the agent the first server in that file. Programs must find all other
//! names as before, so queries and replies are passed on byte by byte, except for their ID. The
//! file is read for each query, because DHCP clients and others change it at any time.
//!
//! Nothing is passed on to servers on this host. They may read the same file, and ask the agent in
//! turn.
//!
//! Invariant: at most [`MAX_FORWARDS`] queries wait for a reply. Further ones fail immediately.

use std::{
    io,
    net::{IpAddr, SocketAddr, SocketAddrV6},
    path::{Path, PathBuf},
    time::Duration,
};

use hickory_proto::op::ResponseCode;
use quorate_host::{
    fs,
    net::{TcpStream, UdpClient, interface_index, resolver_config, source_for},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};
use tracing::debug;

use crate::forward::{MAX_FORWARDS, Observer, with_random_id};

/// The file that lists the DNS servers of this host.
pub const SERVERS: &str = "/etc/resolv.conf";
/// The port of every server in `resolv.conf`, which has no syntax for ports.
pub const PORT: u16 = 53;
/// Maximum number of DNS servers from `resolv.conf` to which one query is relayed.
const MAX_SERVERS: usize = 8;
/// Time to wait for a DNS server's reply before the next server is asked in parallel.
const HEDGE_DELAY: Duration = Duration::from_millis(400);
/// Timeout for each server. It matches the five seconds for which resolvers wait by default.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REPLY_BYTES: usize = 65_535;

const NO_ERROR: u8 = 0;
const SERVER_FAILURE: u8 = 2;
const NOT_IMPLEMENTED: u8 = 4;
const REFUSED: u8 = 5;

/// Relays DNS queries that the agent cannot answer to the host's other DNS servers.
#[derive(Debug)]
pub struct Relay {
    file: PathBuf,
    slots: Semaphore,
}

impl Relay {
    /// Creates a relay to the servers in `file`, which has the format of `resolv.conf`.
    pub fn new(file: &Path) -> Self {
        Self { file: file.to_owned(), slots: Semaphore::new(MAX_FORWARDS) }
    }

    /// Answers a query. `ours` yields the agent's own reply, and the query is relayed if that reply
    /// is REFUSED. Reverse lookups are relayed first, so that the names of members do not hide the
    /// names that other DNS servers have for the same addresses.
    pub async fn reply(
        &self,
        query: &[u8],
        is_tcp: bool,
        ours: impl Future<Output = Vec<u8>>,
    ) -> Vec<u8> {
        self.reply_observed(query, is_tcp, ours, &|_, _| {}).await
    }

    /// Like [`Self::reply`], but tells `observe` how each server has answered. It does not hear of
    /// a server that another one has overtaken.
    #[doc(hidden)]
    pub async fn reply_observed(
        &self,
        query: &[u8],
        is_tcp: bool,
        ours: impl Future<Output = Vec<u8>>,
        observe: Observer<'_>,
    ) -> Vec<u8> {
        if is_reverse(query) {
            let theirs = self.ask(query, is_tcp, observe).await;
            if let Some(reply) = theirs.as_ref().filter(|reply| code(reply) == NO_ERROR) {
                return reply.clone();
            }
            let ours = ours.await;
            return if code(&ours) == NO_ERROR { ours } else { theirs.unwrap_or(ours) };
        }
        let ours = ours.await;
        if code(&ours) != REFUSED {
            return ours;
        }
        self.ask(query, is_tcp, observe).await.unwrap_or(ours)
    }

    /// Resolves the host name of a service. The agent itself asks this query, so it cannot have
    /// come from a server on this host, and those are asked as well. With `stays_here`, only those
    /// are asked.
    pub async fn resolve(&self, query: &[u8], stays_here: bool) -> Option<Vec<u8>> {
        let is_wanted = |server| !stays_here || is_here(server);
        let ask = |is_tcp| self.ask_some(query, is_tcp, is_wanted, &|_, _| {});
        let reply = ask(false).await?;
        let is_truncated = reply.get(2).is_some_and(|flags| flags & 0x02 != 0);
        if is_truncated { ask(true).await } else { Some(reply) }
    }

    /// Relays a query, and returns the first usable reply, or else an error reply. Returns `None`
    /// if no server replies or too many queries are waiting.
    async fn ask(&self, query: &[u8], is_tcp: bool, observe: Observer<'_>) -> Option<Vec<u8>> {
        self.ask_some(query, is_tcp, |server| !is_here(server), observe).await
    }

    async fn ask_some(
        &self,
        query: &[u8],
        is_tcp: bool,
        is_wanted: impl Fn(SocketAddr) -> bool,
        observe: Observer<'_>,
    ) -> Option<Vec<u8>> {
        let _slot = self.slots.try_acquire().ok()?;
        let text = resolver_config().map(String::into_bytes);
        let text = text.unwrap_or_else(|| fs::read(&self.file).unwrap_or_default());
        let mut servers = servers(&String::from_utf8_lossy(&text));
        servers.retain(|server| is_wanted(*server));
        first_reply(servers, query, is_tcp, observe).await
    }
}

/// Whether `server` is an address of this host. It is if the kernel would use the same address as
/// the source of packets to it.
fn is_here(server: SocketAddr) -> bool {
    server.ip().is_loopback() || source_for(server).is_ok_and(|source| source == server.ip())
}

/// Returns the first usable reply. The next server is asked after a failure or [`HEDGE_DELAY`],
/// while the earlier ones can still answer.
async fn first_reply(
    servers: Vec<SocketAddr>,
    query: &[u8],
    is_tcp: bool,
    observe: Observer<'_>,
) -> Option<Vec<u8>> {
    let mut servers = servers.into_iter().take(MAX_SERVERS);
    let mut asked = JoinSet::new();
    let mut failed = None;
    loop {
        let next = servers.next();
        let time = if next.is_some() { HEDGE_DELAY } else { TIMEOUT };
        if let Some(server) = next {
            let query = query.to_vec();
            asked.spawn(async move {
                let reply = timeout(TIMEOUT, exchange(server, &query, is_tcp)).await;
                (server, reply.map_err(io::Error::from).flatten())
            });
        }
        let (server, reply) = match timeout(time, asked.join_next()).await {
            Ok(None) => return failed,
            Ok(Some(Ok(done))) => done,
            Ok(Some(Err(_))) | Err(_) => continue,
        };
        observe(server, reply.as_ref().map(|reply| ResponseCode::from_low(code(reply))));
        match reply {
            Ok(reply) => match code(&reply) {
                SERVER_FAILURE | NOT_IMPLEMENTED | REFUSED => failed = Some(reply),
                _ => return Some(reply),
            },
            Err(error) => {
                debug!(
                    text.server = %server, text.error = %error,
                    "DNS server of this host failed"
                );
            }
        }
    }
}

/// Sends a query with a random ID, and returns the reply with the ID of the query.
async fn exchange(server: SocketAddr, query: &[u8], is_tcp: bool) -> io::Result<Vec<u8>> {
    let (_, sent) = with_random_id(query)?;
    let mut reply = if is_tcp {
        over_tcp(server, &sent).await?
    } else {
        let socket = UdpClient::connect(server).await?;
        socket.send(&sent).await?;
        let mut buf = vec![0; MAX_REPLY_BYTES];
        loop {
            let n = socket.recv(&mut buf).await?;
            if answers(&buf[..n], &sent) {
                break buf[..n].to_vec();
            }
        }
    };
    reply[..2].copy_from_slice(&query[..2]);
    Ok(reply)
}

async fn over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let len = u16::try_from(query.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[&len.to_be_bytes()[..], query].concat()).await?;
    let mut reply = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut reply).await?;
    if answers(&reply, query) { Ok(reply) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// The response code in the header. A reply without one counts as refused.
fn code(reply: &[u8]) -> u8 {
    reply.get(3).map_or(REFUSED, |flags| flags & 0x0f)
}

/// The question of a packet, without its header.
fn question(packet: &[u8]) -> &[u8] {
    let rest = packet.get(12..).unwrap_or_default();
    let mut end = 0;
    while let Some(&length @ 1..=63) = rest.get(end) {
        end += usize::from(length) + 1;
    }
    rest.get(..end + 5).unwrap_or(rest)
}

/// Whether a packet is the reply to a query. Some servers leave the question out if they refuse.
fn answers(reply: &[u8], query: &[u8]) -> bool {
    let is_reply = reply.len() >= 12 && reply[..2] == query[..2] && reply[2] & 0x80 != 0;
    let is_bare = reply.len() == 12 && code(reply) != NO_ERROR;
    is_reply && (is_bare || question(reply).eq_ignore_ascii_case(question(query)))
}

/// Whether a query asks for the name of an address.
fn is_reverse(query: &[u8]) -> bool {
    let question = question(query);
    let name = question.len().checked_sub(5).map_or(question, |end| &question[..end]);
    name.len() > 5 && name[name.len() - 5..].eq_ignore_ascii_case(b"\x04arpa")
}

/// The DNS servers in the text of `resolv.conf`.
pub fn servers(text: &str) -> Vec<SocketAddr> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        if words.next() != Some("nameserver") {
            return None;
        }
        let address = words.next()?;
        if let Ok(ip) = address.parse::<IpAddr>() {
            return Some(SocketAddr::new(ip, PORT));
        }
        let (ip, interface) = address.split_once('%')?;
        Some(SocketAddrV6::new(ip.parse().ok()?, PORT, 0, index(interface)?).into())
    };
    text.lines().filter_map(server).collect()
}

/// The number of a network interface. Link-local addresses need it.
fn index(interface: &str) -> Option<u32> {
    interface.parse().ok().or_else(|| interface_index(interface))
}

#[cfg(test)]
mod tests;
