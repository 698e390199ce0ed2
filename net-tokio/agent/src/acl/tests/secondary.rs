//! When the leader of a secondary datacenter copies tokens.

use std::sync::atomic::AtomicU32;

use quorate_catalog::view::Status;
use store::{
    manage::{
        UNKNOWN_TOKEN,
        ops::{FollowAcls, FollowMesh, ReadReplication},
    },
    server::Response,
};

use super::*;
use crate::{
    rpc::message::{self, Replied},
    tests::{agent::server, rig::Peer},
};

/// The leader of a secondary datacenter, whose replication finds nothing new at the primary.
fn secondary(has_token: bool) -> Agent {
    let tokens =
        AgentTokens { replication: has_token.then(|| SECRET.into()), ..Default::default() };
    let agent =
        Agent::with_access(AccessConfig { primary: Some("dc0".into()), tokens, ..denying() });
    agent.answer(&FollowAcls::ROUTE, managed(200, false));
    agent.answer(&FollowMesh::ROUTE, managed(200, false));
    agent
}

#[tokio::test(start_paused = true)]
async fn a_partial_copy_is_compared_less_often_but_asks_about_unknown_tokens() {
    let _host = TestHost::install();
    for (has_token, looks, questions) in [(true, 26, 0), (false, 3, 1)] {
        let agent = secondary(has_token);
        agent.follow();
        assert_eq!(agent.count(&FollowAcls::ROUTE, 25_500).await, looks);
        agent.answer(&ReadOwnToken::ROUTE, Response::Denied(UNKNOWN_TOKEN.into()));
        let who = agent.handle.leader().run(&Caller::new(OTHER_SECRET), ReadOwnToken {}).await;
        assert!(who.is_err());
        assert_eq!(agent.take(&FollowAcls::ROUTE).len(), questions);
    }
}

#[tokio::test(start_paused = true)]
async fn many_changes_are_copied_in_quick_rounds_with_pauses() {
    let _host = TestHost::install();
    let agent = secondary(true);
    let other = server("other", 20, message::SINCE, Status::Alive);
    let groups = Replied::Http { status: 200, headers: Vec::new(), body: "{}".into() };
    let _peer = Peer::in_pool(20, "dc1", message::Response::Passed(groups));
    agent.set_member(other);
    let rounds = AtomicU32::new(0);
    agent.answer_with(&FollowAcls::ROUTE, move |request| match request.news {
        None => managed(200, "{}"),
        Some(_) => managed(200, rounds.fetch_add(1, Ordering::Relaxed) < 4),
    });
    agent.follow();
    pass(900).await;
    let mut applied = agent.take(&FollowAcls::ROUTE);
    applied.retain(|(_, request)| request.news.is_some());
    assert_eq!(applied.len(), 5);
    assert!(applied.windows(2).all(|pair| pair[1].0 - pair[0].0 >= ACL_POLL_INTERVAL));
}

#[tokio::test(start_paused = true)]
async fn no_token_is_called_unknown_before_the_primary_has_answered() {
    let _host = TestHost::install();
    for has_token in [true, false] {
        let agent = secondary(has_token);
        let status = |index| managed(200, json!({ "Enabled": true, "ReplicatedIndex": index }));
        agent.know(&[switch(true)]);
        agent.answer(&ReadOwnToken::ROUTE, Response::Denied(UNKNOWN_TOKEN.into()));
        agent.answer(&ReadReplication::ROUTE, status(0));
        let gate = agent.handle.access();
        let stranger = Caller::new(OTHER_SECRET);
        let refusal = gate.who(&stranger).await.unwrap_err().to_string();
        assert!(refusal.contains("waits for those of dc0"), "{refusal}");

        if has_token {
            let copy = || agent.know(&[switch(true), token("a", SECRET)]);
            let (who, _) = timed_with(gate.who(&Caller::new(SECRET)), 500, copy).await;
            assert_eq!(who.unwrap().accessor(), "a");
        } else {
            agent.answer(&ReadReplication::ROUTE, status(7));
        }
        assert_eq!(gate.who(&stranger).await.unwrap_err(), AccessError::Unknown);
    }
}
