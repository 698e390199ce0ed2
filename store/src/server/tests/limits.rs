//! Tests of the limits on what a request can cost a server.

use super::*;
use crate::{
    replica::Reply,
    state::{Behavior, Session},
};

/// Locks `keys` with the session `n` and ends it, which deletes them and starts their lock delay.
fn delay(alone: &mut Cluster, n: u8, seconds: u64, keys: impl IntoIterator<Item = String>) {
    let lock_delay_ns = seconds * 1_000_000_000;
    let holder = Session { lock_delay_ns, behavior: Behavior::Delete, ..session(n) };
    let id = holder.id;
    let lock = |key: String| Op { key: key.into(), verb: Verb::Lock(Bytes::new(), 0, id) };
    for command in [
        Command::CreateSession(Box::new(holder)),
        Command::Keys(keys.into_iter().map(lock).collect()),
        Command::End { sessions: vec![id], delays: Vec::new() },
    ] {
        alone.replica().propose(Ticket::NONE, &command);
        alone.settle();
    }
}

#[test]
fn the_lock_delay_of_a_deleted_key_counts_towards_the_quota_until_it_ends() {
    let quotas = Quotas { kv_bytes: 1000, ..Quotas::default() };
    let mut alone = Cluster::new(1, &Control { quotas, ..Control::default() });
    delay(&mut alone, 1, 1, ["k".repeat(700)]);
    assert!(alone.replica().state().keys().is_empty());
    let refused = alone.ask(set("1"), 1, 0);
    assert!(
        matches!(&refused, Response::Denied(why) if why.contains("lock delays")),
        "{refused:?}"
    );
    alone.run(25);
    assert!(matches!(alone.ask(set("1"), 2, 0), Response::Written(..)));
}

#[test]
fn lock_delays_end_in_small_entries_and_in_the_order_of_their_ends() {
    let mut alone = Cluster::alone();
    delay(&mut alone, 1, 3, ["longer".to_owned()]);
    alone.run(1);
    delay(&mut alone, 2, 1, (0..10).map(|n| n.to_string().repeat(64 << 10)));
    let mut counts = Vec::new();
    for _ in 0..70 {
        alone.run(1);
        let state = alone.replica().state();
        assert_eq!(State::from_bytes(&state.to_bytes()).unwrap().sessions(), state.sessions());
        counts.push(state.sessions().delays().len());
    }
    counts.dedup();
    assert_eq!(counts, [11, 7, 3, 1, 0]);
}

#[test]
fn a_client_cannot_send_more_than_the_http_api_takes() {
    let mut alone = Cluster::alone();
    let mut is_refused = |request: Request| {
        alone.first().request_from(Sender::CLIENT, request.into(), 0);
        alone.settle();
        let response = alone.replies.remove(&0).expect("an answer");
        matches!(response, Response::Denied(why) if why.contains("the limit is"))
    };
    for (path, text, limit) in [
        ("/v1/query", "a", 16 << 20),
        ("/v1/query", ",", 512 << 10),
        ("/v1/acl/login", "a", 128 << 10),
    ] {
        assert!(!is_refused(manage("POST", path, &text.repeat(limit))), "{path} {text}");
        assert!(is_refused(manage("POST", path, &text.repeat(limit + 1))), "{path} {text}");
    }
    let query = vec![("signed".into(), "a".repeat(1 << 20))];
    assert!(is_refused(Request::Manage(Box::new(Manage { query, ..Manage::default() }))));
}

#[test]
fn a_write_that_is_always_refused_is_given_up() {
    let mut alone = Cluster::alone();
    let server = alone.first();
    server.request(
        manage("POST", "/v1/query", r#"{"Name":"a","Service":{"Service":"a"}}"#).into(),
        7,
    );
    let refusals = std::iter::repeat_with(|| Reply::Applied(1, Outcome::Refused(Vec::new())));
    for reply in [Reply::Current].into_iter().chain(refusals.take(1024)) {
        let ticket = *server.requests.keys().next().expect("the request is pending");
        server.on_reply(ticket, reply);
    }
    assert!(server.requests.is_empty());
    assert!(matches!(server.outputs.back(), Some(Output::Reply(7, Response::Busy))));
}
