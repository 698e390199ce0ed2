//! What a server does not believe if a client says it.

mod blocking;
mod direct;
mod limit;

use std::time::Duration;

use quorate_catalog::view::Status;
use quorate_core::{
    Name,
    signed::{SecretKey, Verifier},
};
use quorate_fixtures::TestHost;
use serde_json::json;
use store::{
    access::{Caller, Sender},
    manage::ops::{RemoveHost, ResolveAlias},
    replica::Ack,
    server::{Request, Response},
    state::{Command, Query},
};
use tokio::sync::mpsc;

use super::requests::ask_store;
use crate::{
    eviction::{Removal, force_leave},
    local_server::channel,
    rpc::message,
    server_links::tests::view,
    tests::{
        agent::{self, Agent, Setup, authority, managed, server_tls},
        idle_store,
        rig::{client, id, secs, server, simulate},
    },
};

#[test]
fn only_a_server_can_confirm_a_read() {
    simulate(async |rig| {
        let (leader, _running) = rig.start_leader(None).await;
        let read = |ack| Request::Query {
            query: Query::Servers,
            is_stale: false,
            after: None,
            time: secs(1),
            ack,
        };
        let ack = Some(Ack { id: 2, term: 1 });
        for (from, believed) in [(server(2), ack), (client(3), None)] {
            let agent = rig.start(from);
            leader.calls();
            let request = message::Request::Store(read(ack).into());
            agent.server_links().links.send(id(1), request).await.unwrap().await.unwrap();
            assert_eq!(leader.calls().pop().unwrap().request, read(believed));
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_new_server_confines_clients_before_it_has_the_acls() {
    let _host = TestHost::install();
    let agent = Agent::start(Setup::default());
    let host = agent.handle.own_host();
    assert!(!host.confines(&Sender::CLIENT));
    let verifier = Verifier::new(SecretKey::from_seed([1; 32]).public(), true);
    host.signing.credentials.send_modify(|credentials| credentials.verifier = Some(verifier));
    assert!(host.confines(&Sender::CLIENT) && !host.confines(&Sender::SERVER));
    agent.know(&[agent::switch(true), ("enforcement/".into(), json!({"is_enforced": false}))]);
    assert!(!host.confines(&Sender::CLIENT));
}

#[tokio::test(start_paused = true)]
async fn a_false_claim_to_be_a_renamed_member_does_not_save_its_token() {
    let _host = TestHost::install();
    let leader = Agent::with_tls(server_tls(&authority("a")));
    leader.set_member(agent::server("renamed", 77, 7, Status::Failed));
    leader.answer(&ResolveAlias::ROUTE, managed(200, r#"["liar", "original"]"#));
    leader.answer(&RemoveHost::ROUTE, managed(200, true));
    let name = Name::new("renamed").unwrap();
    force_leave(&leader.handle, &Caller::Anybody, name, Removal::Prune).await.unwrap();
    let removed = leader.take(&RemoveHost::ROUTE).into_iter().map(|(_, request)| request.item);
    assert_eq!(Vec::from_iter(removed), ["liar", "original"]);
}

/// Other agents must not read the store's internal entries, which include the private keys of CAs.
#[tokio::test]
async fn other_agents_cannot_reach_what_the_cluster_keeps_for_itself() {
    let (sender, mut requests) = mpsc::channel(1);
    let store = idle_store(view(1), Some(channel().0));
    store.local_server.set_remote_queue(sender);
    tokio::spawn(async move {
        while let Some((_, _, reply)) = requests.recv().await {
            reply.send(Response::Done);
        }
    });
    let query = |query| Request::Query {
        query,
        is_stale: true,
        after: None,
        time: Duration::from_secs(1),
        ack: None,
    };
    for (request, want) in [
        (query(Query::Key("a".into())), Response::Done),
        (query(Query::Own("a".into())), Response::NotLeader),
        (Request::Write(Command::Keys(Vec::new())), Response::Done),
        (Request::Write(Command::Own(Vec::new())), Response::NotLeader),
        (Request::Recover, Response::NotLeader),
        (Request::Leave, Response::NotLeader),
    ] {
        assert_eq!(
            ask_store(&store.management, Sender::CLIENT, request.clone().into()).await,
            want,
            "{request:?}"
        );
    }
}
