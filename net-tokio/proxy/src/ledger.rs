//! The open connections, and what has happened between each pair of services.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_host::sync::Lock as _;
use tokio::{task::AbortHandle, time::Instant};

use super::{
    pipe::{Bytes, Pipe},
    plan::Count,
    socket::Socket,
};

/// Longest time between two reports of a pair that has open connections.
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(3000);
/// Shortest time between two lines in the log with the same text.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Most different lines in that time.
const MAX_WARNINGS: usize = 100;
/// Why a certificate is refused.
pub(super) const REVOKED: &str = "the other host was removed, or its token was revoked";

/// Where the destination of a connection is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    /// Behind this proxy.
    Here,
    /// Behind another one, and this proxy knows its rules.
    Near,
    /// The same without its rules.
    Far,
}

/// The connections from one service to another.
#[derive(Debug, Default)]
pub(super) struct Pair {
    pub(super) refused: AtomicU64,
    pub(super) failed: AtomicU64,
    bytes: Bytes,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    /// Each with the tag of the host at the other end.
    tasks: BTreeMap<u64, (AbortHandle, Option<u64>)>,
    /// Number of connections so far, and how many of them were reported.
    count: (u64, u64),
    reported: Option<Instant>,
}

impl Pair {
    /// Carries a connection in a task of its own, which needs less memory than the one that has
    /// opened it. `kept` lives as long as the connection.
    pub(super) fn carry(
        self: &Arc<Self>,
        mut pipe: Pipe<impl Socket, impl Socket>,
        host: Option<u64>,
        kept: impl Send + 'static,
    ) {
        let (pair, mut open) = (Arc::clone(self), self.open.locked());
        open.count.0 += 1;
        let id = open.count.0;
        let task = tokio::spawn(async move {
            // Both ends see how it has ended.
            let _ = pipe.run(&pair.bytes).await;
            pair.open.locked().tasks.remove(&id);
            drop(kept);
        });
        open.tasks.insert(id, (task.abort_handle(), host));
    }

    /// Ends all connections. Returns their number.
    pub(super) fn end(&self) -> usize {
        let all = std::mem::take(&mut self.open.locked().tasks);
        all.values().for_each(|(task, _)| task.abort());
        self.refused.fetch_add(all.len() as u64, Relaxed);
        all.len()
    }
}

/// The side, the destination and the source.
type Key = (Side, String, String);

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pairs: Mutex<BTreeMap<Key, Arc<Pair>>>,
    /// The latest lines in the log.
    told: Mutex<BTreeMap<String, Instant>>,
}

impl Ledger {
    pub(super) fn pair(&self, side: Side, source: &str, destination: &str) -> Arc<Pair> {
        Arc::clone(
            self.pairs.locked().entry((side, destination.into(), source.into())).or_default(),
        )
    }

    /// Ends the connections to a service that a rule forbids.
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

    /// Ends the connections from and to those services of this proxy that its token does not cover.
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

    /// Ends the connections from and to some hosts.
    pub(super) fn end_hosts(&self, is_revoked: impl Fn(Option<u64>) -> bool) {
        for ((_, destination, source), pair) in self.pairs.locked().iter() {
            let mut open = pair.open.locked();
            let ended: Vec<_> =
                open.tasks.extract_if(.., |_, (_, host)| is_revoked(*host)).collect();
            ended.iter().for_each(|(_, (task, _))| task.abort());
            if let count @ 1.. = ended.len() {
                tracing::warn!(
                    %source, %destination, %count,
                    "connections ended: {source} to {destination} count={count} ({REVOKED})"
                );
            }
        }
    }

    /// What has happened since the last call. Forgets the pairs without connections.
    pub(super) fn take(&self) -> Vec<Count> {
        let mut all = Vec::new();
        self.pairs.locked().retain(|(side, destination, source), pair| {
            let is_used = Arc::strong_count(pair) > 1;
            let mut open = pair.open.locked();
            let [plain, secure] = pair.bytes.each_ref().map(|bytes| bytes.swap(0, Relaxed));
            let is_incoming = *side == Side::Here;
            let (sent, received) = if is_incoming { (secure, plain) } else { (plain, secure) };
            let (refused, failed) = (pair.refused.swap(0, Relaxed), pair.failed.swap(0, Relaxed));
            let connections = open.count.0 - open.count.1;
            let is_due = !open.tasks.is_empty()
                && open.reported.is_none_or(|at| at.elapsed() > MAX_REPORT_INTERVAL);
            if is_due || [connections, refused, failed, sent, received] != [0; 5] {
                (open.count.1, open.reported) = (open.count.0, Some(Instant::now()));
                let (source, destination) = (source.clone(), destination.clone());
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

    /// Writes a warning, unless the log has just got the same. Programs try again and again.
    pub(super) fn warn(&self, line: String) {
        if self.admit_warning(&line) {
            tracing::warn!("{line}");
        }
    }

    /// Whether to write this warning now. If so, it counts as written.
    pub(super) fn admit_warning(&self, line: &str) -> bool {
        let mut told = self.told.locked();
        told.retain(|_, at| at.elapsed() < WARNING_INTERVAL);
        let is_new = told.len() < MAX_WARNINGS && !told.contains_key(line);
        if is_new {
            told.insert(line.to_owned(), Instant::now());
        }
        is_new
    }
}

/// Says that a rule forbids a connection.
pub(super) fn forbidden(source: &str, destination: &str) -> String {
    format!("{source} may not connect to {destination} (see 'quorate why {destination}')")
}
