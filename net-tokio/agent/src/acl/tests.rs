//! Tests how an agent uses and updates its copy of the ACLs.

mod files;
mod recovery;
mod secondary;

use std::collections::BTreeSet;

use quorate_fixtures::TestHost;
use serde_json::json;
use store::{
    access::{Access, Kind, Switch},
    server::Request,
};

use super::*;
use crate::tests::agent::{
    Agent, LEADER, OTHER_SECRET, Record, SECRET, encoded, local_token, managed, pass, policy,
    switch, timed, timed_with, token,
};

/// The configuration turns ACLs on, with default deny.
pub(crate) fn denying() -> AccessConfig {
    let switch = Switch { is_on: true, denies: true, lists_need_rule: false };
    AccessConfig { switch: Some(switch), ..AccessConfig::default() }
}

fn query(name: &str) -> Record {
    (format!("acl/query/{name}"), json!({"ID": name, "Name": name}))
}

#[tokio::test(start_paused = true)]
async fn the_settings_of_an_agent_apply_to_its_first_copy_and_to_a_saved_one() {
    let _host = TestHost::install();
    let config = AccessConfig { connections: Some(false), ..AccessConfig::default() };
    let check = |agent: &Agent| {
        let resolver = agent.handle.access();
        assert!(!resolver.with_book(|acls| acls.may_connect("web", "db")));
        let who = resolver.somebody(&Caller::new(SECRET)).unwrap();
        assert!(who.may(Kind::Service, "web", Access::Write));
        assert_eq!(resolver.seen().take(), [], "a policy for this datacenter has allowed that");
        assert!(who.may(Kind::Service, "db", Access::Write));
        assert_eq!(resolver.seen().take().len(), 1, "only the default has allowed that");
    };
    let records = [switch(false), token("a", SECRET), policy("a", "web")];
    let first = Agent::with_access(config.clone());
    first.handle.access().update(5, false, encoded(&records));
    check(&first);

    first.set_acls(&records);
    let running = first.follow();
    pass(500).await;
    assert!(first.handle.access().is_confirmed());
    running.abort();
    let second = Agent::with_access(config);
    second.set_leader(None, &[LEADER]);
    second.follow();
    pass(500).await;
    check(&second);
    assert!(!second.handle.access().is_confirmed());
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_a_moment_for_the_first_copy() {
    let _host = TestHost::install();
    let agent = Agent::with_access(denying());
    let resolver = agent.handle.access();
    let caller = Caller::new(SECRET);
    let (who, ms) = timed(resolver.who(&caller)).await;
    assert!(matches!(who, Err(AccessError::NoCopy(_))) && (1500..2500).contains(&ms), "{ms}");
    agent.set_acls(&[switch(true), token("a", SECRET)]);
    let (who, ms) = timed_with(resolver.who(&caller), 500, || agent.copy_acls()).await;
    assert!(who.unwrap().accessor() == "a" && ms < 700, "{ms}");
}

#[tokio::test(start_paused = true)]
async fn a_local_token_stays_in_its_datacenter_even_if_the_copy_lacks_it() {
    let _host = TestHost::install();
    let agent = Agent::with_access(denying());
    let resolver = agent.handle.access();
    assert_eq!(timed(resolver.elsewhere(&Caller::Anybody)).await, (Caller::Anybody, 0));

    let global = Caller::new(SECRET);
    let local = Caller::new(OTHER_SECRET);
    agent.know(&[switch(true), token("a", SECRET)]);
    assert_eq!(resolver.elsewhere(&global).await, global);
    agent.set_acls(&[switch(true), local_token("b", OTHER_SECRET)]);
    agent.answer(&ReadOwnToken::ROUTE, managed(200, json!({"AccessorID": "b"})));
    let (there, _) = timed_with(resolver.elsewhere(&local), 500, || agent.copy_acls()).await;
    assert_eq!(there.secret(), NOBODY);
}

#[tokio::test(start_paused = true)]
async fn a_chosen_secret_is_remembered_for_a_while() {
    let _host = TestHost::install();
    let agent = Agent::with_access(denying());
    let resolver = agent.handle.access();
    agent.know(&[switch(true), token("a", "chosen")]);
    agent.answer(&ReadOwnToken::ROUTE, managed(200, json!({"AccessorID": "a"})));
    for secret in ["one", "two", "one", "two"] {
        assert_eq!(resolver.who(&Caller::new(secret)).await.unwrap().accessor(), "a");
    }
    assert_eq!(agent.take(&ReadOwnToken::ROUTE).len(), 2);
    sleep(3 * SECRET_CACHE_TTL).await;
    resolver.who(&Caller::new("two")).await.unwrap();
    assert_eq!(Vec::from_iter(resolver.chosen.locked().keys()), ["two"]);
}

#[tokio::test(start_paused = true)]
async fn a_prepared_query_works_as_soon_as_the_leader_has_it() {
    let _host = TestHost::install();
    let agent = Agent::with_access(AccessConfig::default());
    let resolver = agent.handle.access();
    agent.know(&[]);
    agent.set_acls(&[query("web.eu")]);
    let (found, ms) = timed_with(resolver.prepared("web.eu"), 500, || agent.copy_acls()).await;
    assert!(found.is_ok_and(|query| query.name == "web.eu") && ms < 700, "{ms}");
    assert!(resolver.has_prepared_below("eu") && !resolver.has_prepared_below("us"));
}

#[tokio::test(start_paused = true)]
async fn catching_up_waits_only_for_what_may_still_come() {
    let _host = TestHost::install();
    for (leader, has_copy, copy_after, waits, questions) in [
        (None, true, 5000, 0..1, 0),
        (None, false, 500, 500..700, 0),
        (None, false, 5000, 1500..2500, 0),
        (Some(LEADER), true, 5000, 0..1, 1),
        (Some(LEADER), false, 500, 500..700, 1),
        // `catch_up` sends no query until the agent has its first copy of the ACLs, because the
        // leader would answer with all ACLs.
        (Some(LEADER), false, 5000, 1500..2500, 0),
    ] {
        let agent = Agent::with_access(AccessConfig::default());
        agent.set_leader(leader, &[LEADER]);
        if has_copy {
            agent.copy_acls();
        }
        let catch_up = agent.handle.access().catch_up();
        let ((), ms) = timed_with(catch_up, copy_after, || agent.copy_acls()).await;
        let case = (leader, has_copy, copy_after);
        assert!(waits.contains(&ms), "{case:?}: {ms}");
        assert_eq!(agent.take_requests().len(), questions, "{case:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_blocking_queries_of_agents_do_not_time_out_together() {
    let _host = TestHost::install();
    let agent = Agent::with_access(AccessConfig::default());
    agent.follow();
    pass(200_000).await;
    let wait = |(_, request)| match request {
        Request::Query { after: Some(_), time, .. } => Some(time.as_millis()),
        _ => None,
    };
    let waits: BTreeSet<_> = agent.take_requests().into_iter().filter_map(wait).collect();
    assert!(waits.len() > 2 && waits.iter().all(|ms| *ms > 15_000), "{waits:?}");
}

#[tokio::test(start_paused = true)]
async fn an_update_wakes_only_the_queries_that_it_concerns() {
    let _host = TestHost::install();
    let agent = Agent::with_access(AccessConfig::default());
    let topics = [Topic::acls(), Topic::Intentions, Topic::Pairs];
    let indexes = || topics.each_ref().map(|topic| agent.handle.changes().index(topic));
    for (is_whole, keys, changed) in [
        (true, &[][..], [true, true, true]),
        (false, &[], [false, false, false]),
        (false, &["acl/token/a"], [true, false, false]),
        (false, &["acl/intention/a"], [true, true, true]),
        (false, &["acl/pair/a"], [false, false, true]),
        (false, &["acl/pair/a", "acl/token/a"], [true, false, true]),
    ] {
        let before = indexes();
        let deletions = keys.iter().map(|key| (Key::from(*key), Bytes::new())).collect();
        agent.handle.access().update(5, is_whole, deletions);
        let after = indexes();
        assert_eq!([0, 1, 2].map(|n| after[n] > before[n]), changed, "{is_whole} {keys:?}");
    }
}
