//! The window and the fair queues, without a server.

use super::*;

const NOW: Duration = Duration::ZERO;
const MIB: usize = 1 << 20;

fn full() -> Backlog<usize> {
    let mut backlog = Backlog::default();
    backlog.begin(MIN_WINDOW_BYTES);
    backlog
}

#[test]
fn callers_get_equal_bytes_however_many_writes_they_queue() {
    let mut backlog = Backlog::default();
    (0..500).for_each(|_| backlog.push(NOW, Origin(1), 100_000, 1));
    (0..100).for_each(|_| backlog.push(NOW, Origin(2), 10_000, 2));
    let first = (0..55).filter(|_| backlog.poll(NOW) == Some(Turn::Admitted(1)));
    assert_eq!(first.count(), 5);
}

#[test]
fn a_small_write_does_not_wait_for_large_ones() {
    let mut backlog = full();
    assert!(backlog.must_wait(NOW, SMALL_BYTES + 1));
    assert!(!backlog.must_wait(NOW, SMALL_BYTES));
}

#[test]
fn a_full_backlog_refuses_the_newest_write_of_the_largest_caller() {
    let mut backlog = full();
    (1..=64).for_each(|n| backlog.push(NOW, Origin(1), MIB, n));
    assert_eq!(backlog.poll(NOW), None);
    backlog.push(NOW, Origin(2), MIB, 0);
    assert_eq!([backlog.poll(NOW), backlog.poll(NOW)], [Some(Turn::Refused(64)), None]);
}

#[test]
fn only_writes_that_have_waited_too_long_expire() {
    let mut backlog = full();
    backlog.push(NOW, Origin(1), MIB, 1);
    backlog.push(Duration::from_millis(1), Origin(1), MIB, 2);
    backlog.expire(MAX_WAIT);
    backlog.finish(MAX_WAIT, MIN_WINDOW_BYTES);
    assert!(backlog.must_wait(MAX_WAIT, MIB), "a new write overtakes a waiting one");
    let turns = Vec::from_iter(std::iter::from_fn(|| backlog.poll(MAX_WAIT)));
    assert_eq!(turns, [Turn::Refused(1), Turn::Admitted(2)]);
    assert_eq!(backlog.waiting_bytes(), 0);
}

#[test]
fn the_window_follows_the_throughput() {
    let mut backlog = Backlog::<()>::default();
    let round = |period: u32| {
        let now = WINDOW_TIME * period;
        let mut count = 0;
        while !backlog.must_wait(now, MIB) {
            backlog.begin(MIB);
            count += 1;
        }
        (0..count).for_each(|_| backlog.finish(now, MIB));
        count
    };
    assert_eq!([0, 0, 0, 0, 0, 0, 1, 3].map(round), [1, 1, 2, 4, 8, 8, 8, 1]);
}

#[test]
fn a_slow_disk_that_finishes_whole_batches_does_not_widen_the_window() {
    let mut backlog = Backlog::<()>::default();
    let mut now = NOW;
    // Slightly smaller writes leave a gap in a window that has the size of the last batch.
    let batch = |weight: usize| {
        let mut count = 0;
        while !backlog.must_wait(now, weight) {
            backlog.begin(weight);
            count += 1;
        }
        now += Duration::from_millis(400) * count;
        (0..count).for_each(|_| backlog.finish(now, weight));
        count
    };
    assert_eq!([500_003, 500_002, 500_001, 500_000].map(batch), [3_u32; 4]);
}

#[test]
fn more_followers_do_not_put_more_bytes_on_the_link() {
    for followers in [2, 4, 8] {
        for weight in [SMALL_BYTES, 8 * SMALL_BYTES] {
            let mut backlog = Backlog::<()>::default();
            backlog.set_followers(followers);
            let mut sent = 0;
            while !backlog.must_wait(NOW, weight) {
                backlog.begin(weight);
                sent += followers * weight;
            }
            assert_eq!(sent, 2 * MIB, "{followers} followers, writes of {weight} bytes");
        }
    }
}
