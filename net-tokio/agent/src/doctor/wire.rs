//! The connections between agents for `quorate doctor`. They use the handshake and framing of RPC,
//! but on the gossip port and with JSON messages. docs/internals/protocol.md describes them.

use std::{io, net::SocketAddr, time::Duration};

use quorate_base::task::BoxFuture;
use quorate_catalog::doctor::{
    observation::Obstacle,
    report::{Reach, abridged},
};
use quorate_certificates::tls::words;
use quorate_core::{Label, NodeId, signed::Signature};
use quorate_host::{clock::now_ms, net::TcpStream, random};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{task::JoinSet, time::timeout};

use super::{clearance, routing::shortage};
use crate::{
    handle::AgentHandle,
    pool::gossip::{DatagramCounter, TestSockets},
    rpc::{
        keys::{FormerReach, Keys},
        link::{self, Connection, PoolCredentials, Purpose, Reader, Writer},
        remote::Route,
    },
};

/// The first protocol version whose agents answer requests for reports.
pub(super) const REPORTS_SINCE: u8 = 5;
pub(super) const MAX_REPORT_BYTES: usize = 256 << 10;
/// The size limit for messages other than reports and metrics.
pub(super) const MAX_MESSAGE_BYTES: usize = 1024;
/// Time to connect, with all handshakes.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for an agent to fetch a gossip key from the leader.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of connection attempts started within [`OPEN_TIMEOUT`]. One is not enough on a lossy
/// network, because TCP retransmits a lost SYN only once in that time.
const ATTEMPTS: u32 = 5;
/// The iteration of `Dialer::dial` that opens a second connection if the first handshake hangs.
const SECOND_HANDSHAKE_ROUND: u32 = 3;

/// What a diagnostic connection requests from the other agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionKind {
    Report,
    DatagramTest,
    Metrics,
    /// The other agent is to fetch the gossip key with this ID from the leader.
    FetchKey(u32),
}

/// The first message on a connection. The compatibility fixtures list this type as `Question`.
#[derive(Serialize, Deserialize)]
struct SessionRequest {
    to: NodeId,
    /// For a UDP test, the random number that identifies its datagrams. `None` if the report or the
    /// metrics are requested.
    nonce: Option<u64>,
    /// Whether metrics are requested instead of the report. The ACL token follows after the
    /// greeting.
    #[serde(default)]
    is_scrape: bool,
    /// The ID of a gossip key that the agent is to fetch, instead of sending its report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<u32>,
    /// Whether the sender wants the whole report, and will answer a challenge for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_server: bool,
    /// Whether the sender shows failing logins and requests only to administrators of ACLs. Version
    /// 0.7 does not know them, and would pass them on to every operator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    guards_access: bool,
}

#[derive(Serialize, Deserialize)]
struct Greeting {
    /// The answering agent's clock in ms since 1970. `None` if it is not the agent that was asked
    /// for.
    clock_ms: Option<u64>,
    /// A random number that a server must sign next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    challenge: Option<u64>,
}

#[derive(Debug)]
pub(super) struct OpenError {
    pub(super) reach: Reach,
    pub(super) text: String,
    /// What this host has lacked to open the connection.
    pub(super) shortage: Option<Obstacle>,
}

impl From<Reach> for OpenError {
    fn from(reach: Reach) -> Self {
        Self { reach, text: String::new(), shortage: None }
    }
}

/// Converts an IO error that occurred after the TCP connection was established.
impl From<io::Error> for OpenError {
    fn from(e: io::Error) -> Self {
        Self { reach: Reach::Rejected, text: abridged(&words(&e)), shortage: None }
    }
}

pub(super) struct Session {
    rd: Reader,
    wr: Writer,
    pub(super) nonce: u64,
    pub(super) is_scrape: bool,
    pub(super) key: Option<u32>,
    /// On an accepted connection: whether the other agent may have the whole report.
    pub(super) is_cleared: bool,
    /// See [`SessionRequest::guards_access`].
    pub(super) guards_access: bool,
}

impl Session {
    /// Reads the request on a new connection, and greets its sender. `expect` prepares a UDP test.
    pub(super) async fn accept<T>(
        handle: &AgentHandle,
        rd: Reader,
        wr: Writer,
        expect: impl FnOnce(u64) -> T,
    ) -> io::Result<(Self, Option<T>)> {
        let is_cleared = !handle.own_host().enforces_hosts();
        let guards_access = false;
        let mut session =
            Self { rd, wr, nonce: 0, is_scrape: false, key: None, is_cleared, guards_access };
        let SessionRequest { to, nonce, is_scrape, key, is_server, guards_access } =
            session.receive(MAX_MESSAGE_BYTES).await?;
        session.is_scrape = is_scrape;
        session.key = key;
        session.guards_access = guards_access;
        if to != handle.info.id {
            session.send(&Greeting { clock_ms: None, challenge: None }).await?;
            return Err(io::ErrorKind::NotFound.into());
        }
        let counter = nonce.map(expect);
        let challenge = if is_server && !is_cleared { random::u64().ok() } else { None };
        session.send(&Greeting { clock_ms: Some(now_ms()), challenge }).await?;
        if let Some(challenge) = challenge
            && let Some(answer) = session.receive::<Option<Signature>>(MAX_MESSAGE_BYTES).await?
        {
            session.is_cleared = clearance::verify(handle, challenge, &answer);
        }
        Ok((session, counter))
    }

    pub(super) async fn send(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        self.wr.send(serde_json::to_vec(message)?).await?;
        self.wr.flush().await
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self, limit: usize) -> io::Result<T> {
        Ok(serde_json::from_slice(&self.rd.receive_up_to(limit).await?)?)
    }
}

/// Opens and accepts connections for diagnostic reports, port tests and metrics, with the members
/// of one gossip pool.
#[derive(Clone, Debug)]
pub(super) struct Dialer {
    pub(super) handle: AgentHandle,
    pub(super) sockets: TestSockets,
    pub(super) label: Label,
    keys: Keys,
}

impl Dialer {
    pub(super) fn lan(handle: AgentHandle, sockets: TestSockets) -> Self {
        let label = handle.info.label.clone();
        let keys = handle.keys().clone();
        Self { handle, sockets, label, keys }
    }

    pub(super) fn wan(handle: AgentHandle, sockets: TestSockets) -> Option<Self> {
        let pool = handle.datacenters()?;
        let label = pool.node().view().label.clone();
        let keys = pool.keys().clone();
        Some(Self { handle, sockets, label, keys })
    }

    /// Connects to `addr`, and runs the handshake `begin`, within `rounds` short intervals. Each
    /// interval without a connection starts another attempt, so that lost packets do not look like
    /// a firewall. Intervals beyond [`ATTEMPTS`] only wait for a handshake in progress.
    async fn dial<T: Send + 'static>(
        &self,
        addr: SocketAddr,
        rounds: u32,
        begin: impl Fn(Self, TcpStream) -> BoxFuture<'static, Result<T, OpenError>>,
    ) -> Result<T, OpenError> {
        let source = self.sockets.source().map_err(|_| Reach::Unreachable)?;
        let mut connecting = JoinSet::new();
        let mut beginning = JoinSet::new();
        for round in 0..rounds {
            // During a handshake, open only one more connection, so as not to overload a slow host.
            match (round, beginning.is_empty()) {
                (ATTEMPTS.., true) => break,
                (_, true) | (SECOND_HANDSHAKE_ROUND, _) => {
                    connecting.spawn(TcpStream::connect_from(addr, Some(source)));
                }
                _ => {}
            }
            let progress = async {
                loop {
                    tokio::select! {
                        biased;
                        Some(Ok(result)) = beginning.join_next() => return result,
                        Some(Ok(stream)) = connecting.join_next() => {
                            let stream = stream.map_err(|e| connect_error(addr, &e))?;
                            let _ = stream.set_nodelay();
                            beginning.spawn(begin(self.clone(), stream));
                        }
                        else => return Err(Reach::Unknown.into()),
                    }
                }
            };
            if let Ok(result) = timeout(OPEN_TIMEOUT / ATTEMPTS, progress).await {
                return result;
            }
        }
        Err(if beginning.is_empty() { Reach::Unreachable } else { Reach::Stalled }.into())
    }

    /// Whether a port accepts a connection. Nothing is sent.
    pub(super) async fn knock(&self, addr: SocketAddr) -> Result<(), OpenError> {
        self.dial(addr, ATTEMPTS, |_, _| Box::pin(async { Ok(()) })).await
    }

    /// Whether a server accepts an RPC connection, with TLS if this agent uses it.
    pub(super) async fn greet_server(&self, id: NodeId, addr: SocketAddr) -> Result<(), OpenError> {
        let begin = move |own: Self, stream| -> BoxFuture<'static, _> {
            Box::pin(async move {
                let view = own.handle.view();
                // While the servers join an adoption, only the former settings reach all of them.
                let keys = &match own.handle.keys() {
                    keys if keys.former_reach() == FormerReach::Servers => keys.former(),
                    keys => keys.clone(),
                };
                let route = Route::of(&view, id).ok_or(Reach::Unknown)?;
                let (_, mut wr) = route.begin(stream, &view, keys, Purpose::Everything).await?;
                let _ = wr.finish().await;
                Ok(())
            })
        };
        self.dial(addr, ATTEMPTS, begin).await
    }

    /// Opens a diagnostic connection to the agent `to`. Also returns the lower and upper bound of
    /// how many milliseconds that agent's clock is ahead of the local one.
    pub(super) async fn open(
        &self,
        to: NodeId,
        addr: SocketAddr,
        kind: SessionKind,
    ) -> Result<(Session, (i64, i64)), OpenError> {
        let is_test = kind == SessionKind::DatagramTest;
        let is_scrape = kind == SessionKind::Metrics;
        let is_server = kind == SessionKind::Report && self.handle.info.role.is_server();
        let guards_access = kind == SessionKind::Report;
        let key = if let SessionKind::FetchKey(id) = kind { Some(id) } else { None };
        let begin = move |own: Self, stream| -> BoxFuture<'static, _> {
            Box::pin(async move {
                let label = &own.label;
                let keys = own.keys.get();
                let plain = Connection::Plain(stream);
                let (rd, wr) =
                    link::begin(plain, label, keys.as_ref(), Purpose::Everything, None).await?;
                let nonce = random::u64().map_err(|_| Reach::Unknown)?;
                let mut session =
                    Session { rd, wr, nonce, is_scrape, key, is_cleared: false, guards_access };
                let sent = now_ms();
                let nonce = is_test.then_some(nonce);
                let request =
                    SessionRequest { to, nonce, is_scrape, key, is_server, guards_access };
                session.send(&request).await?;
                let Greeting { clock_ms, challenge } = session.receive(MAX_MESSAGE_BYTES).await?;
                let text = "another agent answers there".into();
                let theirs =
                    clock_ms.ok_or(OpenError { reach: Reach::Stranger, text, shortage: None })?;
                let ahead = |own: u64| theirs.wrapping_sub(own).cast_signed();
                let bounds = (ahead(now_ms()), ahead(sent));
                if let Some(challenge) = challenge {
                    session.send(&clearance::sign(&own.handle, to, challenge)).await?;
                }
                Ok((session, bounds))
            })
        };
        self.dial(addr, if is_test { ATTEMPTS } else { 2 * ATTEMPTS }, begin).await
    }

    /// Asks the agent `to` to fetch a gossip key. Returns whether it has that key now.
    pub(super) async fn prompt_for_key(&self, to: NodeId, addr: SocketAddr, key: u32) -> bool {
        let Ok((mut session, _)) = self.open(to, addr, SessionKind::FetchKey(key)).await else {
            return false;
        };
        matches!(
            timeout(FETCH_TIMEOUT, session.receive::<bool>(MAX_MESSAGE_BYTES)).await,
            Ok(Ok(true))
        )
    }

    /// Accepts a session from [`Self::open`]. The peer must know the gossip key and this node's ID.
    pub(super) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(Session, Option<DatagramCounter>)> {
        let keys = self.keys.get();
        let pools = [PoolCredentials { label: &self.label, keys: keys.as_ref() }];
        let plain = Connection::Plain(stream);
        let admit = |_, _| std::future::ready(Ok(()));
        let (rd, wr, ..) = link::answer(plain, &pools, Purpose::Everything, admit).await?;
        Session::accept(&self.handle, rd, wr, |nonce| self.sockets.expect(nonce)).await
    }
}

fn connect_error(to: SocketAddr, e: &io::Error) -> OpenError {
    use io::ErrorKind as Kind;
    let reach = match e.kind() {
        Kind::ConnectionRefused => Reach::Refused,
        Kind::HostUnreachable
        | Kind::NetworkUnreachable
        | Kind::NetworkDown
        | Kind::TimedOut
        | Kind::InvalidInput
        | Kind::PermissionDenied => Reach::Unreachable,
        // Local errors, such as too many open files, say nothing about the other host.
        _ => Reach::Unknown,
    };
    OpenError { reach, text: String::new(), shortage: shortage(to, e) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::message::tests::kept_json;

    #[test]
    fn the_messages_of_version_0_5_0_are_read() {
        assert_eq!(kept_json::<SessionRequest>("Question")[0].nonce, Some(7));
        assert_eq!(kept_json::<Greeting>("Greeting")[0].clock_ms, Some(300));
    }
}
