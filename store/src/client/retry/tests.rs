//! Tests of the retry rules that the store's simulation does not exercise: leaders of older
//! versions, and long timeouts.

use super::*;
use crate::state::SessionId;

const START: Duration = Duration::ZERO;

fn leader(knows_write_ids: bool) -> Option<KnownLeader> {
    Some(KnownLeader { id: NodeId::from_random([1; 16]), term: 3, knows_write_ids })
}

fn begin(request: Request) -> LeaderRequest {
    LeaderRequest::new(&Arc::new(WriteIds::new(7)), Caller::Anybody, request, REQUEST_TIMEOUT)
}

fn lose(request: &mut LeaderRequest, elapsed: Duration) -> Transmit {
    let sent = request.next_attempt(elapsed, leader(true)).unwrap();
    assert_eq!(request.on_delivery(elapsed, Delivery::Lost), Ok(None));
    sent
}

#[test]
fn an_older_leader_gets_only_idempotent_writes_again() {
    let end = Command::End { sessions: Vec::new(), delays: Vec::new() };
    for (command, is_sent) in [(Command::Keys(Vec::new()), false), (end, true)] {
        let mut write = begin(Request::Write(command));
        lose(&mut write, START);
        assert_eq!(write.next_attempt(START, leader(false)).is_some(), is_sent);
    }
}

#[test]
fn a_lost_write_is_repeated_for_22_seconds() {
    let mut write = begin(Request::Write(Command::Keys(Vec::new())));
    for second in 0..=22 {
        let elapsed = Duration::from_secs(u64::from(second));
        assert_eq!(lose(&mut write, elapsed).call.attempt.unwrap().doubts, second);
        let error = write.check_retry(elapsed, ClusterStatus::default()).err();
        assert_eq!(error, (second == 22).then_some(RetryError::InDoubt));
    }
}

#[test]
fn only_the_first_renewal_has_a_short_timeout() {
    let mut renewal = begin(Request::Renew(SessionId::from_random([2; 16])));
    for expected in [(RENEWAL_TIMEOUT, true), (REQUEST_TIMEOUT, false)] {
        let sent = lose(&mut renewal, START);
        assert_eq!((sent.timeout, sent.reconnects_if_lost), expected);
    }
}

#[test]
fn the_time_in_which_the_local_server_loads_does_not_count() {
    let mut write = begin(Request::Leave);
    let loading = ClusterStatus { is_loading: true, cannot_elect: false };
    assert_eq!(write.check_retry(LEADER_TIMEOUT, loading), Ok(()));
    let result = write.check_retry(2 * LEADER_TIMEOUT, ClusterStatus::default());
    assert_eq!(result, Err(RetryError::NoLeader { unreachable: None }));
}

#[test]
fn a_write_that_may_be_applied_is_never_reported_as_refused_for_overload() {
    let busy = || Delivery::Answered(Response::Busy);
    let mut write = begin(Request::Write(Command::Keys(Vec::new())));
    assert_eq!(write.on_delivery(START, busy()), Ok(Some(Response::Busy)));
    lose(&mut write, START);
    assert_eq!(write.on_delivery(START, busy()), Ok(None));
    let result = write.check_retry(LEADER_TIMEOUT, ClusterStatus::default());
    assert_eq!(result, Err(RetryError::InDoubt));
}

#[test]
fn a_part_of_a_restore_outlasts_22_seconds_of_overload() {
    let part = Command::Restore { offset: 0, part: vec![1].into(), is_last: false };
    let mut write = begin(Request::Write(part));
    for second in 0..=22 {
        let elapsed = Duration::from_secs(second);
        assert!(write.next_attempt(elapsed, leader(true)).is_some());
        let response = write.on_delivery(elapsed, Delivery::Answered(Response::Busy));
        assert_eq!(response, Ok((second == 22).then_some(Response::Busy)));
        assert_eq!(write.check_retry(elapsed, ClusterStatus::default()), Ok(()));
    }
}
