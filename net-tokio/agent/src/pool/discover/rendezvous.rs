//! Agents that know only a name and a token find each other through a meeting point: an agent that
//! remembers their addresses for a minute (`Meetings`).
//!
//! An agent sends its own address, and gets those of a few others with the same name and token. All
//! agents get the oldest address, so that they form one cluster. Both messages are datagrams with
//! words of text:
//!
//! - request: `quorate-rendezvous-1`, a random number, the hash of name and token, and the address
//! - answer: the random number and the addresses
//!
//! Name and token themselves are never sent. A request is padded to `REQUEST_BYTES`, and no
//! answer is longer, so that nobody can use a meeting point to multiply traffic.

use std::{
    collections::{BTreeSet, HashMap},
    fmt, io,
    net::SocketAddr,
    time::Duration,
};

use quorate_base::task::Task;
use quorate_host::{
    net::{DatagramSocket, UdpClient},
    random,
};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout};

use super::DiscoverError;
use crate::pool::address::{AddressError, JoinAddr, parse_join_addr};

/// The UDP port of a rendezvous server (an agent with `-rendezvous`). HashiCorp's former Atlas
/// service used the same number.
pub const DEFAULT_PORT: u16 = 7223;

/// The first word of a request.
const MAGIC: &str = "quorate-rendezvous-1";
/// Length of a request, and the maximum for an answer.
const REQUEST_BYTES: usize = 512;
/// Time to wait for a rendezvous server's answer.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a rendezvous server remembers an agent's address. Live agents renew it sooner.
const EXPIRY: Duration = Duration::from_secs(60);
/// Maximum number of groups (agents with the same name and token) that a rendezvous server
/// remembers.
const MAX_GROUPS: usize = 1000;
/// Maximum number of remembered addresses per group. Further agents still get an answer.
const MAX_AGENTS: usize = 32;
/// An answer has this many of a group's oldest addresses, and as many of its newest.
const ADDRESSES_PER_END: usize = 3;

/// Identifies the agents that should find each other: a hash of their shared name and token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Group([u8; 32]);

impl Group {
    fn new(name: &str, token: &str) -> Self {
        let len = (name.len() as u64).to_be_bytes();
        let hash = Sha256::new().chain_update(MAGIC).chain_update(len).chain_update(name);
        Self(hash.chain_update(token).finalize().into())
    }

    fn parse(text: &str) -> Option<Self> {
        let byte = |i: usize| u8::from_str_radix(text.get(2 * i..2 * i + 2)?, 16).ok();
        let mut out = [0; 32];
        for (i, to) in out.iter_mut().enumerate() {
            *to = byte(i)?;
        }
        (text.len() == 64).then_some(Self(out))
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&store::hex(&self.0))
    }
}

/// The client of a rendezvous server, which tells agents that are configured with the same name and
/// token each other's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeetingPoint {
    text: String,
    addr: JoinAddr,
    group: Group,
}

impl fmt::Display for MeetingPoint {
    /// The address, as configured.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl MeetingPoint {
    /// Creates a client that finds the agents with the same `name` and `token` through `endpoint`,
    /// the address of an agent with `-rendezvous`. [`DEFAULT_PORT`] is used if it has no port.
    ///
    /// # Errors
    /// [`AddressError`] if the address is invalid.
    pub fn new(endpoint: &str, name: &str, token: &str) -> Result<Self, AddressError> {
        let addr = parse_join_addr(endpoint, DEFAULT_PORT)?;
        Ok(Self { text: endpoint.to_owned(), addr, group: Group::new(name, token) })
    }

    /// Registers this agent's address, and returns addresses to join, which can include its own.
    pub(super) async fn ask(&self, own: SocketAddr) -> Result<Vec<SocketAddr>, DiscoverError> {
        let mut nonce = [0; 8];
        random::fill(&mut nonce).map_err(DiscoverError::Random)?;
        let nonce = store::hex(&nonce);
        let mut request = format!("{MAGIC} {nonce} {} {own} ", self.group).into_bytes();
        request.resize(REQUEST_BYTES, b'.');

        let mut found = None;
        let mut error = DiscoverError::NoName;
        for to in self.addr.candidates().await? {
            match timeout(TIMEOUT, exchange(to, &request, &nonce)).await {
                Ok(Ok(addrs)) => found.get_or_insert_with(BTreeSet::new).extend(addrs),
                Ok(Err(e)) => error = DiscoverError::Rendezvous(to, e),
                Err(_) => error = DiscoverError::RendezvousTimeout(to, TIMEOUT),
            }
        }
        found.map(|addrs| addrs.into_iter().collect()).ok_or(error)
    }
}

async fn exchange(to: SocketAddr, request: &[u8], nonce: &str) -> io::Result<Vec<SocketAddr>> {
    let socket = UdpClient::connect(to).await?;
    socket.send(request).await?;
    let mut buffer = [0; REQUEST_BYTES];
    loop {
        let len = socket.recv(&mut buffer).await?;
        let answer = str::from_utf8(&buffer[..len]).unwrap_or_default();
        if let Some(addrs) = answer.strip_prefix(nonce) {
            return Ok(addrs.split_whitespace().filter_map(|addr| addr.parse().ok()).collect());
        }
    }
}

/// Starts a rendezvous server on `socket`, which tells agents each other's addresses.
pub fn start(socket: DatagramSocket) -> Task {
    Task::start(serve(socket))
}

async fn serve(socket: DatagramSocket) {
    let mut meetings = Meetings::default();
    let mut buffer = [0; REQUEST_BYTES];
    loop {
        match socket.recv(&mut buffer).await {
            Ok(got) => {
                if let Some(answer) = meetings.answer(&buffer[..got.len], Instant::now()) {
                    // Ignore errors, because an agent without an answer asks again.
                    let _ = socket.send(answer.as_bytes(), got.from, got.to).await;
                }
            }
            Err(e) => {
                tracing::warn!(error = %e, "rendezvous: cannot receive: {e}");
                tokio::time::sleep(TIMEOUT).await;
            }
        }
    }
}

#[derive(Debug, Default)]
struct Meetings {
    /// The addresses of each group in order of arrival, with the time when each was last seen.
    groups: HashMap<Group, Vec<(SocketAddr, Instant)>>,
    /// Whether new groups are being refused because `MAX_GROUPS` is reached.
    is_full: bool,
}

impl Meetings {
    /// Handles an agent's request, and returns the answer. `None` if the bytes are no valid
    /// request.
    fn answer(&mut self, request: &[u8], now: Instant) -> Option<String> {
        if request.len() != REQUEST_BYTES {
            return None;
        }
        let mut words = str::from_utf8(request).ok()?.split(' ');
        if words.next()? != MAGIC {
            return None;
        }
        let nonce = words.next()?;
        let group = Group::parse(words.next()?)?;
        let addr = words.next()?.parse().ok()?;
        if nonce.len() != 16 {
            return None;
        }
        let met = self.meet(group, addr, now);
        Some(met.iter().fold(nonce.to_owned(), |answer, addr| format!("{answer} {addr}")))
    }

    /// Registers `addr` in its group, and returns the addresses that the requesting agent should
    /// join.
    fn meet(&mut self, group: Group, addr: SocketAddr, now: Instant) -> Vec<SocketAddr> {
        let is_fresh = |(_, seen): &(_, Instant)| now.duration_since(*seen) < EXPIRY;
        if !self.groups.contains_key(&group) && self.groups.len() >= MAX_GROUPS {
            self.groups.retain(|_, agents| agents.iter().any(is_fresh));
            let was_full = std::mem::replace(&mut self.is_full, self.groups.len() >= MAX_GROUPS);
            if self.is_full {
                if !was_full {
                    tracing::warn!(
                        limit = %MAX_GROUPS,
                        "rendezvous: too many names: limit={MAX_GROUPS}"
                    );
                }
                return vec![addr];
            }
        }
        let agents = self.groups.entry(group).or_default();
        agents.retain(is_fresh);
        if let Some((_, seen)) = agents.iter_mut().find(|(known, _)| *known == addr) {
            *seen = now;
        } else if agents.len() < MAX_AGENTS {
            agents.push((addr, now));
        }
        let newest = agents.len().saturating_sub(ADDRESSES_PER_END).max(ADDRESSES_PER_END);
        let chosen = agents.iter().take(ADDRESSES_PER_END).chain(agents.iter().skip(newest));
        chosen.map(|(addr, _)| *addr).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(i: usize) -> SocketAddr {
        SocketAddr::from(([10, 0, (i / 256) as u8, (i % 256) as u8], 8301))
    }

    fn addrs(range: impl IntoIterator<Item = usize>) -> Vec<SocketAddr> {
        range.into_iter().map(addr).collect()
    }

    #[test]
    fn name_and_token_count_together() {
        let group = Group::new("me/infrastructure", "t");
        assert_eq!(Group::parse(&group.to_string()), Some(group));
        for (name, token) in [("me/infrastructure", "T"), ("me", "t"), ("me/infrastructuret", "")] {
            assert_ne!(Group::new(name, token), group);
        }
        for text in ["", "0", &"0".repeat(63), &"0".repeat(65), &"x".repeat(64), &"ä".repeat(32)] {
            assert_eq!(Group::parse(text), None, "{text}");
        }
    }

    #[test]
    fn the_oldest_agents_and_the_newest_ones_are_told() {
        let mut all = Meetings::default();
        let now = Instant::now();
        let ours = Group::new("a", "b");
        let others = Group::new("a", "c");
        assert_eq!(all.meet(ours, addr(0), now), addrs([0]));
        assert_eq!(all.meet(others, addr(99), now), addrs([99]));
        for i in 1..6 {
            assert_eq!(all.meet(ours, addr(i), now), addrs(0..=i));
        }
        assert_eq!(all.meet(ours, addr(6), now), addrs([0, 1, 2, 4, 5, 6]));
        assert_eq!(all.meet(ours, addr(3), now), addrs([0, 1, 2, 4, 5, 6]));
        let later = now + EXPIRY / 2;
        assert_eq!(all.meet(ours, addr(3), later), addrs([0, 1, 2, 4, 5, 6]));
        assert_eq!(all.meet(ours, addr(7), now + EXPIRY), addrs([3, 7]));
    }

    #[test]
    fn the_memory_is_limited() {
        let mut all = Meetings::default();
        let now = Instant::now();
        let group = |i: usize| Group::new("a", &i.to_string());
        for i in 0..2 * MAX_AGENTS {
            all.meet(group(0), addr(i), now);
        }
        assert_eq!(all.groups[&group(0)].len(), MAX_AGENTS);
        // An agent that does not fit into the group still learns the addresses of the others.
        assert_eq!(
            all.meet(group(0), addr(999), now)[..ADDRESSES_PER_END],
            addrs(0..ADDRESSES_PER_END)
        );
        for i in 0..2 * MAX_GROUPS {
            assert!(all.meet(group(i), addr(0), now).contains(&addr(0)));
        }
        assert_eq!(all.groups.len(), MAX_GROUPS);
        assert_eq!(all.meet(group(2 * MAX_GROUPS), addr(1), now), addrs([1]));
        all.meet(group(2 * MAX_GROUPS), addr(1), now + EXPIRY);
        assert_eq!(all.groups.len(), 1);
    }

    #[test]
    fn answers_are_not_longer_than_questions() {
        let mut all = Meetings::default();
        let now = Instant::now();
        let group = Group::new("a", "b");
        let request = |i: usize| {
            let addr = format!("[1111:2222:3333:4444:5555:6666:7777:{i:04}%4294967295]:65535");
            let text = format!("{MAGIC} 0123456789abcdef {group} {addr} ");
            format!("{text:.<REQUEST_BYTES$}").into_bytes()
        };
        for i in 0..20 {
            let answer = all.answer(&request(i), now).unwrap();
            assert!(answer.starts_with("0123456789abcdef [") && answer.len() < REQUEST_BYTES);
        }
        let valid = request(0);
        assert!(all.answer(&valid[1..], now).is_none());
        for i in (0..MAGIC.len() + 16 + 64).filter(|i| valid[*i] != b' ') {
            let mut changed = valid.clone();
            changed[i] = b' ';
            assert!(all.answer(&changed, now).is_none(), "{i}");
        }
    }

    #[tokio::test]
    async fn agents_meet() {
        let socket = DatagramSocket::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let endpoint = socket.socket().local_addr().unwrap().to_string();
        let server = tokio::spawn(serve(socket));
        let point = |token| MeetingPoint::new(&endpoint, "me/infrastructure", token).unwrap();
        assert_eq!(point("t").ask(addr(1)).await.map_err(|e| e.to_string()), Ok(addrs([1])));
        assert_eq!(point("t").ask(addr(2)).await.map_err(|e| e.to_string()), Ok(addrs([1, 2])));
        assert_eq!(point("wrong").ask(addr(3)).await.map_err(|e| e.to_string()), Ok(addrs([3])));
        server.abort();
        assert!(server.await.is_err());
        // Retry, because a child process of another test can inherit the socket for a moment.
        for _ in 0..30 {
            if point("t").ask(addr(1)).await.unwrap_err().to_string().contains("refused") {
                return;
            }
        }
        panic!("no error says that the port is closed");
    }
}
