//! Tracks open connections, and counts the traffic between each pair of services.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_host::sync::Lock as _;
use tokio::{task::AbortHandle, time::Instant};

use super::{
    incidents::{Incident, IncidentKind},
    pipe::{Bytes, Pipe},
    plan::Count,
    socket::Socket,
};

/// Two services with an open connection are reported to the agent at least this often, even without
/// traffic.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(3000);
/// A service that ends an unused connection later than this has an idle timeout, and no fault.
const HANG_UP_TIME: Duration = Duration::from_secs(2);
/// Shortest time between two lines in the log with the same text.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of different warnings within [`WARNING_INTERVAL`].
const MAX_WARNINGS: usize = 100;
/// The reason that is logged for a connection with a revoked host.
pub(super) const REVOKED: &str = "the other host was removed, or its token was revoked";

/// The host at the other end of a connection, according to its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerHost {
    /// The number that identifies the host, if it is enrolled.
    pub(super) tag: Option<u64>,
    /// The datacenter that has issued the certificate, in lower case. Empty without TLS.
    pub(super) datacenter: String,
}

/// Where the destination of a connection is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    /// The destination is behind this proxy.
    Here,
    /// The destination is behind another proxy, and this proxy knows its intentions.
    Near,
    /// The destination is behind another proxy, which alone knows its intentions.
    Far,
}

/// The connections from one service to another.
#[derive(Debug, Default)]
pub(super) struct Pair {
    pub(super) refused: AtomicU64,
    pub(super) failed: AtomicU64,
    /// Whether the other end has ended the latest connection at once, without sending a byte.
    has_hung_up: AtomicBool,
    bytes: Bytes,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    /// For each open connection by ID: its task, and the number that identifies the peer's host in
    /// its certificate. That number finds the connections to end when a host is revoked.
    tasks: BTreeMap<u64, (AbortHandle, PeerHost)>,
    /// The number of connections so far, which is also the ID of the latest.
    total: u64,
    /// The value of `total` at the last report to the agent.
    reported_total: u64,
    reported: Option<Instant>,
}

impl Pair {
    /// Records a connection as open, and spawns a task that copies its bytes. A new task needs less
    /// memory than the one that ran the handshake. `kept` is dropped when the connection ends.
    pub(super) fn carry(
        self: &Arc<Self>,
        mut pipe: Pipe<impl Socket, impl Socket>,
        host: PeerHost,
        kept: impl Send + 'static,
    ) {
        let pair = Arc::clone(self);
        let mut open = self.open.locked();
        open.total += 1;
        let id = open.total;
        let opened = Instant::now();
        let task = tokio::spawn(async move {
            // An error needs no handling, because dropping the failed pipe sends a TCP reset to
            // both ends.
            let _ = pipe.run(&pair.bytes).await;
            let has_hung_up = pipe.has_peer_hung_up() && opened.elapsed() < HANG_UP_TIME;
            pair.has_hung_up.store(has_hung_up, Relaxed);
            pair.open.locked().tasks.remove(&id);
            drop(kept);
        });
        open.tasks.insert(id, (task.abort_handle(), host));
    }

    /// Ends all open connections between this pair of services, and returns their number.
    pub(super) fn end(&self) -> usize {
        let all = std::mem::take(&mut self.open.locked().tasks);
        all.values().for_each(|(task, _)| task.abort());
        self.refused.fetch_add(all.len() as u64, Relaxed);
        all.len()
    }
}

/// Identifies a pair of services: where the destination is, its name, and the source's name.
type Key = (Side, String, String);

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pairs: Mutex<BTreeMap<Key, Arc<Pair>>>,
    /// Recently logged warnings with their times, to suppress repeats.
    recent_warnings: Mutex<BTreeMap<String, Instant>>,
}

impl Ledger {
    pub(super) fn pair(&self, side: Side, source: &str, destination: &str) -> Arc<Pair> {
        Arc::clone(
            self.pairs.locked().entry((side, destination.into(), source.into())).or_default(),
        )
    }

    /// Ends the connections to `destination` from the sources that `allow` rejects.
    pub(super) fn enforce(&self, side: Side, destination: &str, allow: impl Fn(&str) -> bool) {
        let pairs = self.pairs.locked();
        let later = pairs.range((side, destination.to_owned(), String::new())..);
        for ((_, _, source), pair) in
            later.take_while(|((s, d, _), _)| *s == side && d == destination)
        {
            if !allow(source)
                && let count @ 1.. = pair.end()
            {
                tracing::warn!(
                    %source, %destination, %count,
                    "connections ended: {} count={count}",
                    forbidden(source, destination)
                );
            }
        }
    }

    /// Ends the connections from and to the local services for which the proxy's ACL token has lost
    /// its permission.
    pub(super) fn revoke(&self, is_denied: impl Fn(&str) -> bool) {
        for ((side, destination, source), pair) in self.pairs.locked().iter() {
            if is_denied(if *side == Side::Here { destination } else { source })
                && let count @ 1.. = pair.end()
            {
                tracing::warn!(
                    %source, %destination, %count,
                    "connections ended: {source} to {destination} count={count} (the token of this \
                     proxy does not allow them)"
                );
            }
        }
    }

    /// Ends the connections from and to revoked hosts.
    pub(super) fn end_hosts(&self, is_revoked: impl Fn(&PeerHost) -> bool) {
        for ((_, destination, source), pair) in self.pairs.locked().iter() {
            let mut open = pair.open.locked();
            let ended: Vec<_> =
                open.tasks.extract_if(.., |_, (_, host)| is_revoked(host)).collect();
            ended.iter().for_each(|(_, (task, _))| task.abort());
            if let count @ 1.. = ended.len() {
                tracing::warn!(
                    %source, %destination, %count,
                    "connections ended: {source} to {destination} count={count} ({REVOKED})"
                );
            }
        }
    }

    /// The destinations that have hung up on a local program since the last call.
    pub(super) fn hang_ups(&self) -> Vec<Incident> {
        let mut all = Vec::new();
        for ((side, destination, source), pair) in self.pairs.locked().iter() {
            if *side != Side::Here && pair.has_hung_up.swap(false, Relaxed) {
                all.push(Incident::new(IncidentKind::HungUp, source, destination, ""));
            }
        }
        all
    }

    /// Returns the traffic counts since the last call, and forgets the pairs without connections.
    pub(super) fn take(&self) -> Vec<Count> {
        let mut all = Vec::new();
        self.pairs.locked().retain(|(side, destination, source), pair| {
            let is_used = Arc::strong_count(pair) > 1;
            let mut open = pair.open.locked();
            let [plain, secure] = pair.bytes.each_ref().map(|bytes| bytes.swap(0, Relaxed));
            let is_incoming = *side == Side::Here;
            let (sent, received) = if is_incoming { (secure, plain) } else { (plain, secure) };
            let refused = pair.refused.swap(0, Relaxed);
            let failed = pair.failed.swap(0, Relaxed);
            let connections = open.total - open.reported_total;
            let is_due = !open.tasks.is_empty()
                && open.reported.is_none_or(|at| at.elapsed() > MAX_REPORT_INTERVAL);
            if is_due || [connections, refused, failed, sent, received] != [0; 5] {
                open.reported_total = open.total;
                open.reported = Some(Instant::now());
                let source = source.clone();
                let destination = destination.clone();
                all.push(Count {
                    source,
                    destination,
                    is_incoming,
                    connections,
                    refused,
                    failed,
                    sent,
                    received,
                });
            }
            is_used
        });
        all
    }

    /// Logs a warning unless it was logged recently, so that retrying clients do not flood the log.
    pub(super) fn warn(&self, line: String) {
        if self.admit_warning(&line) {
            tracing::warn!("{line}");
        }
    }

    /// Whether the rate limit allows logging the warning `line` now. If so, records the line as
    /// logged.
    pub(super) fn admit_warning(&self, line: &str) -> bool {
        let mut recent_warnings = self.recent_warnings.locked();
        recent_warnings.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        let is_new = recent_warnings.len() < MAX_WARNINGS && !recent_warnings.contains_key(line);
        if is_new {
            recent_warnings.insert(line.to_owned(), Instant::now());
        }
        is_new
    }
}

/// The message for a connection that an intention denies.
pub(super) fn forbidden(source: &str, destination: &str) -> String {
    format!("{source} may not connect to {destination} (see 'quorate why {destination}')")
}
