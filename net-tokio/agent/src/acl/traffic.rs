//! Collects the traffic reports of this host's proxies. The counters feed the metrics. Which
//! service has connected to which (a "pair") is passed on to the leader, for the whole datacenter.

mod incidents;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use quorate_catalog::doctor::report::{Notice, NoticeKind};
use quorate_host::{clock::since_epoch, sync::Lock as _};
use quorate_proxy::{incidents::Incident, plan::Count};
use store::{
    access::Caller,
    manage::ops::ReportPairs,
    pairs::{self, Sighting},
};
use tokio::time::sleep;

use super::{AclResolver, REPORT_INTERVAL};
use incidents::RecentIncidents;

/// Maximum number of counted pairs of services. Inbound and outbound traffic count separately.
const MAX_COUNTED_PAIRS: usize = 5000;
/// Seconds without a report after which a pair's counters may be evicted. This is twice the
/// interval at which proxies report open connections.
const IDLE_SECONDS: u64 = 2 * 3600;
/// Maximum number of service pairs (source and destination) in one report to the leader.
const MAX_PAIRS_PER_REQUEST: usize = 500;
/// Time before a failed report to the leader is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// Traffic totals and the time of the last report in seconds, by source, destination and
    /// direction.
    counts: BTreeMap<(String, String, bool), (Count, u64)>,
    /// Number of reported traffic counts that were ignored because `counts` already had
    /// [`MAX_COUNTED_PAIRS`] entries.
    dropped: u64,
    /// Recently seen service pairs that may still have to be reported to the leader.
    new: BTreeSet<Sighting>,
    recent: RecentIncidents,
}

impl Traffic {
    fn add(&mut self, counts: Vec<Count>, now: u64) {
        if self.counts.len() + counts.len() > MAX_COUNTED_PAIRS {
            self.counts.retain(|_, (_, then)| now.saturating_sub(*then) < IDLE_SECONDS);
        }
        self.recent.expire();
        for count in counts {
            self.recent.count(&count);
            let key = (count.source, count.destination, count.is_incoming);
            if self.counts.len() >= MAX_COUNTED_PAIRS && !self.counts.contains_key(&key) {
                self.dropped += 1;
                continue;
            }
            let (sum, then) = self.counts.entry(key).or_default();
            *then = now;
            sum.connections = sum.connections.saturating_add(count.connections);
            sum.refused = sum.refused.saturating_add(count.refused);
            sum.failed = sum.failed.saturating_add(count.failed);
            sum.sent = sum.sent.saturating_add(count.sent);
            sum.received = sum.received.saturating_add(count.received);
        }
    }

    fn remember(&mut self, seen: impl IntoIterator<Item = Sighting>) {
        let room = pairs::MAX_PAIRS.saturating_sub(self.new.len());
        self.new.extend(seen.into_iter().take(room));
    }

    fn sums(&self) -> Vec<Count> {
        let all = self.counts.iter().map(|(key, (sum, _))| {
            let (source, destination, is_incoming) = key.clone();
            Count { source, destination, is_incoming, ..*sum }
        });
        all.collect()
    }
}

/// What to tell the leader about a service pair: that connections were allowed, refused, or both.
/// `may_connect` is the current verdict of the intentions on the pair.
fn sightings(count: &Count, may_connect: bool) -> impl Iterator<Item = Sighting> {
    // A failed connection shows that the source needs the destination, but it may not have reached
    // the proxy that would have refused it. So the intentions decide how it counts.
    let has_failed = count.failed > 0;
    let is_refused = count.refused > 0 || has_failed && !may_connect;
    // A count of all zeros reports connections that are still open.
    let is_allowed = !is_refused || count.connections > 0 || has_failed && may_connect;
    let mut outcomes = Vec::new();
    if is_allowed {
        outcomes.push(false);
    }
    if is_refused {
        outcomes.push(true);
    }
    outcomes.into_iter().map(|is_refused| Sighting {
        source: count.source.clone(),
        destination: count.destination.clone(),
        is_refused,
    })
}

impl AclResolver {
    /// Records a mesh proxy's traffic report. The caller must have checked that the service names
    /// are valid and that the proxy's token may report for them.
    pub fn count(&self, counts: Vec<Count>) {
        let notices = &self.published.history.notices;
        for count in &counts {
            let kind = if count.is_incoming {
                NoticeKind::InboundFails
            } else {
                NoticeKind::OutboundFails
            };
            let notice = || Notice::new(kind, &count.destination, &count.source);
            if count.connections > 0 || count.refused > 0 {
                notices.remove(&notice());
            } else if count.failed > 0 {
                notices.add(notice());
            }
        }
        let mut seen = Vec::new();
        self.with_book(|acls| {
            for count in &counts {
                seen.extend(sightings(count, acls.may_connect(&count.source, &count.destination)));
            }
        });
        let mut traffic = self.traffic.locked();
        traffic.remember(seen);
        traffic.add(counts, since_epoch().as_secs());
    }

    /// Records a mesh proxy's incidents. The caller must have checked that the proxy's token may
    /// report them.
    #[doc(hidden)]
    pub fn add_incidents(&self, incidents: Vec<Incident>) {
        let recent = &mut self.traffic.locked().recent;
        recent.expire();
        incidents.into_iter().for_each(|incident| recent.add(incident));
    }

    /// The recent incidents, and the source and destination of recently refused connections.
    pub(crate) fn incidents(&self) -> (Vec<Incident>, Vec<(String, String)>) {
        let recent = &mut self.traffic.locked().recent;
        recent.expire();
        (recent.incidents(), recent.denials())
    }

    /// Returns the mesh traffic totals by source, destination and direction, and how many reported
    /// counts were ignored because the table of totals was full.
    pub fn counts(&self) -> (Vec<Count>, u64) {
        let traffic = self.traffic.locked();
        (traffic.sums(), traffic.dropped)
    }

    /// Periodically tells the leader which services have connected to which. A pair of services
    /// needs a report if the leader does not know it, or last saw it on another day.
    pub(super) async fn report_pairs(&self) {
        loop {
            sleep(REPORT_INTERVAL).await;
            let mut seen = Vec::from_iter(mem::take(&mut self.traffic.locked().new));
            while !seen.is_empty() {
                let batch = seen.split_off(seen.len().saturating_sub(MAX_PAIRS_PER_REQUEST));
                if !self.tell(&batch).await {
                    self.traffic.locked().remember(mem::take(&mut seen).into_iter().chain(batch));
                    sleep(RETRY_BACKOFF).await;
                }
            }
        }
    }

    /// Reports the service pairs in `seen`, unless the leader has them. Returns `false` on failure.
    async fn tell(&self, seen: &[Sighting]) -> bool {
        if self.with_book(|acls| acls.pairs().changes(seen, since_epoch().as_secs()).is_empty()) {
            return true;
        }
        let report = ReportPairs { pairs: seen.to_vec() };
        matches!(self.leader.run(&Caller::Anybody, report).await, Ok(Ok(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(source: &str, connections: u64, refused: u64) -> Count {
        let source = source.into();
        let destination = "db".into();
        Count { source, destination, connections, refused, ..Count::default() }
    }

    #[test]
    fn reports_add_up_for_each_side() {
        let mut traffic = Traffic::default();
        let other = Count { is_incoming: true, ..count("web", 1, 0) };
        traffic.add(vec![count("web", 2, 1), other.clone()], 1);
        traffic.add(vec![count("web", u64::MAX, 3)], 2);
        assert_eq!(traffic.sums(), [count("web", u64::MAX, 4), other]);
    }

    #[test]
    fn a_count_says_whether_its_pair_was_refused() {
        let told = |count| sightings(&count, true).map(|one| one.is_refused).collect::<Vec<_>>();
        assert_eq!(told(count("web", 0, 0)), [false], "connections are open");
        assert_eq!(told(count("web", 3, 0)), [false]);
        assert_eq!(told(count("web", 0, 3)), [true]);
        assert_eq!(told(count("web", 1, 1)), [false, true]);
    }

    #[test]
    fn a_failed_connection_counts_as_allowed_only_if_the_intentions_allow_it() {
        for (connections, may_connect, refusals) in
            [(0, true, &[false][..]), (0, false, &[true]), (1, false, &[false, true])]
        {
            let failed = Count { failed: 1, ..count("web", connections, 0) };
            let told = Vec::from_iter(sightings(&failed, may_connect).map(|one| one.is_refused));
            assert_eq!(told, refusals, "{connections} connections, allowed: {may_connect}");
        }
    }

    #[test]
    fn memory_is_bounded_and_idle_pairs_make_room() {
        let mut traffic = Traffic::default();
        let many = pairs::MAX_PAIRS + 10;
        let counts = Vec::from_iter((0..many).map(|n| count(&format!("s{n}"), 1, 0)));
        traffic.remember(counts.iter().flat_map(|count| sightings(count, true)));
        traffic.add(counts, 1);
        assert_eq!(
            (traffic.counts.len(), traffic.new.len()),
            (MAX_COUNTED_PAIRS, pairs::MAX_PAIRS)
        );
        assert_eq!(traffic.dropped, (many - MAX_COUNTED_PAIRS) as u64);
        traffic.add(vec![count("s1", 1, 0), count("late", 1, 0)], IDLE_SECONDS);
        traffic.add(vec![count("web", 1, 0)], IDLE_SECONDS + 1);
        assert_eq!(traffic.sums(), [count("s1", 2, 0), count("web", 1, 0)]);
    }
}
