//! Remembers why connections between agents fail. Causes that an operator must repair are logged,
//! and are included in the errors of failed requests.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorate_base::connect::is_closed;
use quorate_certificates::tls::{CLOSED, UNKNOWN_CA, has_unknown_ca, words};
use quorate_host::sync::Lock as _;
use tokio::time::Instant;
use tokio_rustls::rustls::Error;

/// Time for which a failure is remembered. If it recurs afterwards, it is logged again.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// Time before a missing certificate is warned about, because a starting agent has none yet.
const STARTUP_GRACE: Duration = Duration::from_secs(5);
/// Time before an unreachable server port is warned about. If the whole host is down, gossip
/// notices that sooner, and the warning would mislead.
const DETECTION_GRACE: Duration = Duration::from_secs(10);
/// Number of failures that are remembered.
const MAX_FAILURES: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("{CLOSED}")]
    Closed,
    #[error("its certificate {UNKNOWN_CA}")]
    UnknownCa,
    #[error("{0}")]
    Other(String),
}

#[derive(Debug)]
struct Failure {
    at: Instant,
    is_logged: bool,
}

/// Recent connection failures by peer address and cause (`None` if TCP does not reach the peer).
/// One peer can have several causes, because inbound and outbound connections can fail differently.
type RecentFailures = BTreeMap<(IpAddr, Option<LinkError>), Failure>;

/// Why connections have failed lately.
#[derive(Clone, Debug, Default)]
pub(crate) struct Failures(Arc<Mutex<RecentFailures>>);

impl Failures {
    fn recent(&self) -> MutexGuard<'_, RecentFailures> {
        let mut all = self.0.locked();
        all.retain(|_, failure| failure.at.elapsed() < FAILURE_TTL);
        all
    }

    /// Records a failed connection. `what` describes the connection in the log.
    pub(crate) fn add(&self, what: &str, with: SocketAddr, e: &io::Error) {
        let ip = with.ip().to_canonical();
        let why = match e.get_ref().and_then(|e| e.downcast_ref()) {
            Some(Error::InvalidCertificate(e)) if has_unknown_ca(e) => LinkError::UnknownCa,
            None if is_closed(e) => LinkError::Closed,
            _ => LinkError::Other(words(e)),
        };
        // Network errors and restarts heal by themselves, so they get no warning. `NotFound` means
        // a missing certificate, which is normal only while an agent starts.
        let may_pass = e.kind() == io::ErrorKind::NotFound;
        let is_lasting = may_pass || e.kind() == io::ErrorKind::InvalidData;
        if !is_lasting {
            tracing::debug!(
                subject = %what, addr = %with, error = %e,
                "store: {what} failed: {with} error={e}"
            );
        }
        if !is_lasting && !is_closed(e) {
            return;
        }
        let mut recent = self.recent();
        let key = (ip, Some(why.clone()));
        if recent.len() >= MAX_FAILURES && !recent.contains_key(&key) {
            return;
        }
        let new = || Failure { at: Instant::now(), is_logged: !is_lasting };
        let failure = recent.entry(key).or_insert_with(new);
        if !failure.is_logged && (!may_pass || failure.at.elapsed() >= STARTUP_GRACE) {
            tracing::warn!(
                subject = %what, addr = %ip, error = %why,
                "store: {what} failed: {ip} ({why})"
            );
            failure.is_logged = true;
        }
    }

    /// Records that TCP does not reach a server that is alive in gossip, without a known cause.
    pub(crate) fn add_unreachable(&self, to: SocketAddr, e: &io::Error) {
        let mut recent = self.recent();
        let key = (to.ip().to_canonical(), None);
        if recent.len() >= MAX_FAILURES && !recent.contains_key(&key) {
            return;
        }
        let failure = recent.entry(key).or_insert(Failure { at: Instant::now(), is_logged: false });
        if !failure.is_logged && failure.at.elapsed() >= DETECTION_GRACE {
            tracing::warn!(
                addr = %to, error = %e,
                "store: server port unreachable: {to} error={e} (the server is alive in gossip; \
                 check firewalls, and run 'quorate doctor')"
            );
            failure.is_logged = true;
        }
    }

    /// Why connections with this address fail.
    pub(crate) fn with(&self, ip: IpAddr) -> Option<LinkError> {
        let ip = ip.to_canonical();
        let recent = self.recent();
        let with = recent.iter().filter(|((other, why), _)| *other == ip && why.is_some());
        with.max_by_key(|(_, failure)| failure.at).and_then(|((_, why), _)| why.clone())
    }

    /// Whether the agent at this address has shown a certificate from an unknown CA.
    pub(crate) fn has_unknown_ca(&self, ip: IpAddr) -> bool {
        self.recent().contains_key(&(ip.to_canonical(), Some(LinkError::UnknownCa)))
    }

    /// Whether the agent at this address closed a connection at least `STARTUP_GRACE` ago, and no
    /// success has been recorded since. The delay excuses an agent that is only starting.
    pub(crate) fn keeps_closing(&self, ip: IpAddr) -> bool {
        let key = (ip.to_canonical(), Some(LinkError::Closed));
        let recent = self.recent();
        recent.get(&key).is_some_and(|failure| failure.at.elapsed() >= STARTUP_GRACE)
    }

    /// Forgets the failures for an address, after a connection with it has worked.
    pub(crate) fn clear(&self, ip: IpAddr) {
        self.recent().retain(|(other, _), _| *other != ip.to_canonical());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_last_reason_is_known_for_a_minute() {
        let failures = Failures::default();
        let at = |n| SocketAddr::from(([10, 0, 0, n], 8300));
        let broken = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why.to_owned());
        failures.add("connection", at(1), &broken("no TLS"));
        failures.add("connection", at(2), &io::ErrorKind::ConnectionRefused.into());
        assert_eq!(failures.with(at(1).ip()).map(|why| why.to_string()).as_deref(), Some("no TLS"));
        assert_eq!(failures.with(at(2).ip()), None);
        tokio::time::advance(Duration::from_millis(1)).await;
        failures.add("connection", at(1), &broken("expired"));
        assert_eq!(
            failures.with(at(1).ip()).map(|why| why.to_string()).as_deref(),
            Some("expired")
        );
        // Each cause is logged once: when an earlier cause recurs, it gets no new entry.
        failures.recent().values_mut().for_each(|failure| assert!(failure.is_logged));
        failures.add("connection", at(1), &broken("no TLS"));
        assert_eq!(failures.recent().len(), 2);
        tokio::time::sleep(FAILURE_TTL).await;
        assert_eq!(failures.with(at(1).ip()), None);
        (0..=255).for_each(|n| failures.add("connection", at(n), &broken("no TLS")));
        failures.add("connection", SocketAddr::from(([10, 0, 1, 1], 1)), &broken("no TLS"));
        assert_eq!(failures.recent().len(), MAX_FAILURES);
        failures.clear(at(1).ip());
        assert_eq!(failures.with(at(1).ip()), None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_that_starts_has_time_for_its_certificate() {
        let failures = Failures::default();
        let at = SocketAddr::from(([10, 0, 0, 1], 8300));
        let is_logged = || {
            failures.add("connection", at, &io::Error::new(io::ErrorKind::NotFound, "none yet"));
            failures.recent()[&(at.ip(), Some(LinkError::Other("none yet".into())))].is_logged
        };
        assert!(!is_logged() && !is_logged());
        tokio::time::sleep(STARTUP_GRACE).await;
        assert!(is_logged());
    }
}
