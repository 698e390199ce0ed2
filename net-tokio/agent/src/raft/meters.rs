//! Times the Raft server from the outside, for the metrics.

use std::{collections::VecDeque, future::poll_fn, pin::pin, time::Duration};

use quorate_host::sync::Lock as _;
use store::replica::Position;
use tokio::time::Instant;

use crate::{local_server::stats::StoreStats, samples::Samples};

/// Time that one sample of the saturation covers, as in Consul.
const SATURATION_PERIOD: Duration = Duration::from_secs(1);
/// The least time between two marks of [`LogAge`].
const MIN_MARK_GAP: Duration = Duration::from_secs(1);
/// The time between two marks is also at least the log's age divided by this number.
const MARKS_PER_AGE: u32 = 64;

/// Runs `work`, and records which part of the time it is busy instead of waiting.
pub(super) async fn measure_saturation(samples: Samples, work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    let mut period_began = Instant::now();
    let mut busy = Duration::ZERO;
    poll_fn(|cx| {
        let began = Instant::now();
        let poll = work.as_mut().poll(cx);
        let now = Instant::now();
        busy += now - began;
        let period = now - period_began;
        if period >= SATURATION_PERIOD {
            samples.add(busy.div_duration_f64(period));
            period_began = now;
            busy = Duration::ZERO;
        }
        poll
    })
    .await;
}

/// Knows when the oldest entry of the log was written.
///
/// Entries have no time, so this keeps marks: an index, and when this server first saw that entry.
/// An entry counts as being as old as the mark before it. The gaps between the marks grow with the
/// age of the log, so a log of ten years has about a thousand marks.
#[derive(Debug, Default)]
pub(super) struct LogAge {
    marks: VecDeque<(u64, Instant)>,
    last_index: u64,
}

impl LogAge {
    /// The age of the log with the entries after `base` up to `last`. `None` if it is empty.
    pub(super) fn of(&mut self, base: u64, last: u64) -> Option<Duration> {
        let first_new = std::mem::replace(&mut self.last_index, last) + 1;
        if base >= last {
            self.marks.clear();
            return None;
        }
        // A new leader may have replaced the end of the log.
        while self.marks.pop_back_if(|(index, _)| *index > last).is_some() {}
        let age = self.marks.front().map_or(Duration::ZERO, |(_, at)| at.elapsed());
        let gap = MIN_MARK_GAP.max(age / MARKS_PER_AGE);
        let is_due = |(_, at): &(u64, Instant)| first_new <= last && at.elapsed() >= gap;
        if self.marks.back().is_none_or(is_due) {
            self.marks.push_back((first_new.min(last), Instant::now()));
        }
        while self.marks.get(1).is_some_and(|(index, _)| *index <= base + 1) {
            self.marks.pop_front();
        }
        self.marks.front().map(|(_, at)| at.elapsed())
    }
}

/// Times the transfer and the installation of the leader's snapshot.
#[derive(Debug, Default)]
pub(super) struct InstallMeter(Option<Install>);

#[derive(Debug)]
struct Install {
    snapshot: Position,
    began: Instant,
    /// When the last part has arrived.
    received: Option<Instant>,
}

impl InstallMeter {
    /// Call this after each step of the server, with its `Replica::incoming_snapshot`.
    pub(super) fn follow(&mut self, incoming: Option<(Position, bool)>, stats: &StoreStats) {
        let current = incoming.map(|(snapshot, _)| snapshot);
        if let Some(ended) = self.0.take_if(|install| Some(install.snapshot) != current)
            && let Some(received) = ended.received
        {
            stats.snapshot_installs.add_time(ended.began.elapsed());
            *stats.last_restore.locked() = Some(received.elapsed());
        }
        let Some((snapshot, is_received)) = incoming else { return };
        let now = Instant::now();
        let install = self.0.get_or_insert(Install { snapshot, began: now, received: None });
        if is_received {
            install.received.get_or_insert(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn the_age_of_the_log_falls_with_a_compaction() {
        let mut age = LogAge::default();
        assert_eq!(age.of(5, 5), None);
        assert_eq!(age.of(5, 9), Some(Duration::ZERO));
        advance(MINUTE).await;
        assert_eq!(age.of(5, 20), Some(MINUTE));
        advance(MINUTE).await;
        assert_eq!(age.of(8, 20), Some(2 * MINUTE));
        assert_eq!(age.of(9, 20), Some(MINUTE));
        assert_eq!(age.of(30, 30), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_that_is_never_compacted_has_few_marks() {
        let mut age = LogAge::default();
        for minutes in 0..10_000 {
            assert_eq!(age.of(0, u64::from(minutes) + 1), Some(minutes * MINUTE));
            advance(MINUTE).await;
        }
        assert!(age.marks.len() < 400, "{}", age.marks.len());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_snapshot_that_has_arrived_is_timed() {
        let stats = StoreStats::default();
        let mut meter = InstallMeter::default();
        let at = |index| Position { term: 1, index };
        for incoming in [Some((at(5), false)), Some((at(9), false)), Some((at(9), true)), None] {
            meter.follow(incoming, &stats);
            advance(MINUTE).await;
        }
        let installs = stats.snapshot_installs.total();
        assert_eq!((installs.count, installs.sum), (1, 120_000.0));
        assert_eq!(*stats.last_restore.locked(), Some(MINUTE));
    }
}
