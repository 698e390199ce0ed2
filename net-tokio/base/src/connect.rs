//! Connects to hosts by name.
//!
//! A name can have several addresses, and a firewall may drop the packets to one of them. So the
//! next address is tried after [`HEAD_START`], while the first one can still answer (RFC 8305).
//! Everything that connects by name does it here.

use std::{collections::VecDeque, error::Error, io, net::SocketAddr, time::Duration};

use quorate_catalog::url::{UrlError, host_and_port};
use quorate_host::net::{TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_rustls::rustls;

use crate::task::BoxFuture;

/// How long a connection attempt runs before the next address is tried in parallel.
pub const HEAD_START: Duration = Duration::from_millis(250);

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The host has no address. [`io::ErrorKind::TimedOut`]: no DNS server has answered in time.
    #[error("lookup {host}: {cause}")]
    Lookup {
        /// The name of the host.
        host: String,
        /// The system's error.
        cause: io::Error,
    },
    /// No address of the host accepted the connection. Holds the failure of the last address whose
    /// error was not "network unreachable", if there is one.
    #[error("{to}: {cause}")]
    Address {
        /// The address.
        to: SocketAddr,
        /// The system's error.
        cause: io::Error,
    },
}

/// Connects to the first address of a host that answers before `end`.
///
/// # Errors
/// Fails if the name does not resolve, or if no address accepts a connection in time.
pub async fn connect(
    host: &str,
    port: u16,
    end: Instant,
) -> Result<tokio::net::TcpStream, ConnectError> {
    let stream = open(host, port, end).await?.into_os();
    stream.map_err(|cause| ConnectError::Lookup { host: host.to_owned(), cause })
}

/// Like [`connect`], but returns a stream type that also works in the simulator.
///
/// # Errors
/// Fails if the name does not resolve, or if no address accepts a connection in time.
pub async fn open(host: &str, port: u16, end: Instant) -> Result<TcpStream, ConnectError> {
    let addrs = lookup(host, port, end).await;
    let addrs = addrs.map_err(|cause| ConnectError::Lookup { host: host.to_owned(), cause })?;
    let attempt = |to| async move {
        let connected = timeout_at(end, TcpStream::connect(to)).await;
        let connected = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        connected.map_err(|cause| ConnectError::Address { to, cause })
    };
    first(&addrs, &attempt).await.map_err(|mut all| {
        // The resolver sorts addresses without a route last. Their errors would hide the real
        // cause, so report the last address that has a route.
        let has_route = |e: &ConnectError| {
            !matches!(e, ConnectError::Address { cause, .. }
            if cause.kind() == io::ErrorKind::NetworkUnreachable)
        };
        all.swap_remove(all.iter().rposition(has_route).unwrap_or_default())
    })
}

/// The addresses of a host in the order in which to try them: IPv4 and IPv6 take turns, because
/// often only one of them works.
pub(crate) async fn lookup(host: &str, port: u16, end: Instant) -> io::Result<Vec<SocketAddr>> {
    let found = timeout_at(end, lookup_host(host, port)).await;
    let found = found.map_err(|_| io::ErrorKind::TimedOut)??;
    if found.is_empty() {
        Err(io::ErrorKind::NotFound.into())
    } else {
        Ok(interleave_families(found))
    }
}

fn interleave_families(addrs: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let begins_with_v4 = addrs.first().is_some_and(SocketAddr::is_ipv4);
    let (mut next, mut other): (VecDeque<_>, VecDeque<_>) =
        addrs.into_iter().partition(|addr| addr.is_ipv4() == begins_with_v4);
    let mut out = Vec::with_capacity(next.len() + other.len());
    while let Some(addr) = next.pop_front() {
        out.push(addr);
        if !other.is_empty() {
            std::mem::swap(&mut next, &mut other);
        }
    }
    out
}

/// The result of the first attempt that succeeds, or the errors in the order of the addresses.
type First<'a, T, E> = BoxFuture<'a, Result<T, Vec<E>>>;

/// Runs `attempt` on each address until one succeeds. The next attempt starts when the previous one
/// fails or has run for [`HEAD_START`]. Earlier attempts keep running and can still win.
pub fn first<'a, T, E, F>(
    addrs: &'a [SocketAddr],
    attempt: &'a (impl Fn(SocketAddr) -> F + Sync),
) -> First<'a, T, E>
where
    F: Future<Output = Result<T, E>> + Send + 'a,
    T: Send + 'a,
    E: Send + 'a,
{
    Box::pin(async move {
        let Some((addr, others)) = addrs.split_first() else { return Err(Vec::new()) };
        let mut own = Box::pin(attempt(*addr));
        let begun = tokio::select! {
            done = &mut own => Some(done),
            () = sleep(HEAD_START), if !others.is_empty() => None,
        };
        let mut others = first(others, attempt);
        let (own, others) = match begun {
            Some(Ok(done)) => return Ok(done),
            Some(Err(e)) => (e, others.await),
            None => tokio::select! {
                done = &mut own => match done {
                    Ok(done) => return Ok(done),
                    Err(e) => (e, others.await),
                },
                done = &mut others => match done {
                    Ok(done) => return Ok(done),
                    others => match own.await {
                        Ok(done) => return Ok(done),
                        Err(e) => (e, others),
                    }
                },
            },
        };
        others.map_err(|others| std::iter::once(own).chain(others).collect())
    })
}

/// The error for a step, such as a TLS handshake, that missed the deadline of its [`Limit`].
#[derive(Debug, thiserror::Error)]
#[error("{missing} within {time:?}")]
pub struct TimedOut {
    missing: &'static str,
    time: Duration,
}

/// Why `host:port` could not be resolved. The messages are worded as in Consul.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// The text is not a valid `host:port`.
    #[error(transparent)]
    Syntax(#[from] UrlError),
    /// The lookup of this host has failed.
    #[error("{}", lookup_failure(.0, .1))]
    Lookup(String, io::Error),
}

/// Why connecting to a target failed, worded as in Consul. The first field of each variant is the
/// target's `host:port`.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The target does not resolve to an address.
    #[error("dial tcp {0}: {1}")]
    Resolve(String, ResolveError),
    /// The target did not answer in time.
    #[error("dial tcp {0}: i/o timeout")]
    Timeout(String),
    /// The target refused the connection, or is unreachable.
    #[error("dial tcp {}: connect: {}", .0, words(.1, ToString::to_string))]
    Connect(String, io::Error),
}

/// A deadline that all steps of an operation share.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// The deadline.
    pub end: Instant,
    /// The total time allowed, for error messages.
    pub time: Duration,
}

impl Limit {
    /// Creates a deadline `time` from now.
    pub fn new(time: Duration) -> Self {
        Self { end: Instant::now() + time, time }
    }

    /// Awaits `work` until the deadline. `missing` begins the error message, as in "no answer
    /// within 5s".
    pub async fn wait<T>(
        self,
        missing: &'static str,
        work: impl Future<Output = T>,
    ) -> Result<T, TimedOut> {
        let done = timeout_at(self.end, work).await;
        done.map_err(|_| TimedOut { missing, time: self.time })
    }
}

/// Connects to `host:port`. An empty host means localhost.
///
/// # Errors
/// Fails if the target does not resolve, or does not accept a connection before the deadline.
pub async fn dial(target: &str, limit: Limit) -> Result<TcpStream, DialError> {
    let unresolved = |e| DialError::Resolve(target.to_owned(), e);
    let (host, port) = host_and_port(target).map_err(|e| unresolved(ResolveError::Syntax(e)))?;
    open(host, port, limit.end).await.map_err(|e| match e {
        ConnectError::Lookup { host, cause } => unresolved(ResolveError::Lookup(host, cause)),
        ConnectError::Address { cause, .. } if is_timeout(&cause) => {
            DialError::Timeout(target.into())
        }
        ConnectError::Address { cause, .. } => DialError::Connect(target.into(), cause),
    })
}

/// Resolves `host:port`. An empty host means localhost.
pub async fn resolve(target: &str, limit: Limit) -> Result<Vec<SocketAddr>, ResolveError> {
    let (host, port) = host_and_port(target)?;
    lookup(host, port, limit.end).await.map_err(|e| ResolveError::Lookup(host.to_owned(), e))
}

fn is_timeout(e: &io::Error) -> bool {
    e.kind() == io::ErrorKind::TimedOut
}

fn lookup_failure(host: &str, e: &io::Error) -> String {
    let why = match e {
        e if is_timeout(e) => "i/o timeout",
        e if e.to_string().contains("emporary failure") => {
            "no such host, or the DNS servers of this host do not answer"
        }
        // Report every other error as an unknown host, because each C library has its own wording
        // for that.
        _ => "no such host",
    };
    format!("lookup {host}: {why}")
}

/// Whether an error means that the other side has closed the connection.
pub fn is_closed(e: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let kind = e.downcast_ref().map(io::Error::kind);
    matches!(kind, Some(BrokenPipe | ConnectionReset | UnexpectedEof))
        || e.source().is_some_and(is_closed)
}

/// Describes the innermost cause of an error, without the suffix "(os error N)". If the cause is a
/// TLS error, `tls` describes it.
pub fn words(e: &(dyn Error + 'static), tls: impl Fn(&rustls::Error) -> String) -> String {
    let mut cause = e;
    loop {
        if let Some(e) = cause.downcast_ref() {
            return tls(e);
        }
        let inner = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        match inner.map(|e| e as &(dyn Error + 'static)).or_else(|| cause.source()) {
            Some(next) => cause = next,
            None => break,
        }
    }
    if let Some(e) = cause.downcast_ref::<io::Error>() {
        let text = e.to_string();
        return text.split(" (os error").next().unwrap_or_default().to_lowercase();
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addrs(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn ipv4_and_ipv6_take_turns() {
        for (found, want) in [
            (&["[::1]:1", "[::2]:1", "[::3]:1", "0.0.0.1:1"][..], [0, 3, 1, 2]),
            (&["0.0.0.1:1", "[::1]:1", "[::2]:1", "0.0.0.2:1"], [0, 1, 3, 2]),
            (&["0.0.0.1:1", "0.0.0.2:1", "0.0.0.3:1", "0.0.0.4:1"], [0, 1, 2, 3]),
        ] {
            let found = addrs(found);
            let want: Vec<_> = want.iter().map(|place| found[*place]).collect();
            assert_eq!(interleave_families(found), want);
        }
    }

    /// A fake connection attempt that takes as many milliseconds as the port number. Even ports
    /// succeed and odd ports fail. Port 1 fails at once, and port 0 never finishes.
    async fn answer(to: SocketAddr) -> Result<u16, u16> {
        let port = to.port();
        match port {
            0 => std::future::pending().await,
            1 => {}
            _ => sleep(Duration::from_millis(port.into())).await,
        }
        if port.is_multiple_of(2) { Ok(port) } else { Err(port) }
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_address_does_not_wait_for_a_silent_one() {
        for (ports, want, ms) in [
            (&[0, 10][..], Ok(10), 260),
            (&[0, 0, 1, 10], Ok(10), 510),
            (&[1, 1, 10], Ok(10), 10),
            // The first address takes longer than its head start, but still connects first.
            (&[300, 200], Ok(300), 300),
            (&[300, 1], Ok(300), 300),
            (&[301, 1, 999], Err(vec![301, 1, 999]), 250 + 999),
            (&[999, 1], Err(vec![999, 1]), 999),
            (&[], Err(vec![]), 0),
        ] {
            let began = Instant::now();
            let addrs: Vec<_> = ports.iter().map(|port| ([0; 4], *port).into()).collect();
            assert_eq!(first(&addrs, &answer).await, want, "{ports:?}");
            assert_eq!(began.elapsed().as_millis(), ms, "{ports:?}");
        }
    }
}
