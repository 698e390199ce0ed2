//! What the leader of a secondary datacenter asks the primary one, and what it does with answers.

use std::time::Duration;

use serde_json::json;
use store::{
    access::Caller,
    manage::{
        Manage, Managed, News, UNKNOWN_TOKEN,
        ops::{Digests, Followed, ScopeAclRead, Used},
    },
    server::{self, Call},
};
use tokio::time::sleep;

use super::ReplicationScope;
use crate::{
    rpc::message::{Asked, Replied, Request, Response},
    tests::rig::{Agent, Peer, Reaction, Rig, managed, ms, secs, server, simulate},
};

const PRIMARY: &str = "primary";
const ALL: ReplicationScope<'static> = ReplicationScope::All(&Caller::Anybody);

/// Starts the leader of a secondary datacenter. Its fake store reports a change whenever it is
/// given records from the primary.
fn secondary(rig: &Rig) -> Agent {
    rig.set([server(2)]);
    let agent = rig.start(server(1));
    agent.script(|call| {
        let server::Request::Manage(request) = &call.request else { return None };
        Some(match request.news.as_deref() {
            Some(News::Groups(groups)) => managed(&Followed::Applied(!groups.is_empty())),
            _ if ScopeAclRead::ROUTE.is_for(request) => {
                managed(&json!({"is_local": false, "kept": []}))
            }
            _ if request.query.is_empty() => managed(&Followed::Digests(Digests::new())),
            _ => managed(&Followed::Used(Used::default())),
        })
    });
    agent
}

/// Starts a fake primary datacenter that gives `answers` (delay, HTTP status, body) in order. Later
/// requests get `{}`, which means that there is nothing to replicate.
fn primary(answers: &[(Duration, u16, &'static str)]) -> Peer {
    let mut answers = Vec::from(answers).into_iter();
    Peer::start(2, move |_, _| {
        let (time, status, body) = answers.next().unwrap_or((ms(0), 200, "{}"));
        let reply = Replied::Http { status, headers: Vec::new(), body: body.into() };
        Reaction::After(time, Response::Passed(reply))
    })
}

/// The paths and parameters of the requests that the primary has received.
fn targets(primary: &Peer) -> Vec<String> {
    let target = |request| {
        let Request::Pass(_, passed) = request else { return None };
        let Asked::Http { target, .. } = passed.asked else { return None };
        Some(target)
    };
    primary.requests().into_iter().filter_map(target).collect()
}

/// The names of the groups of replicated records that the agent has submitted to Raft, in order.
fn applied(agent: &Agent) -> Vec<String> {
    let groups = |call: Call| {
        let server::Request::Manage(request) = call.request else { return None };
        let News::Groups(groups) = *request.news? else { return None };
        Some(groups.into_keys())
    };
    agent.calls().into_iter().filter_map(groups).flatten().collect()
}

fn manage(method: &str, path: &str) -> Manage {
    Manage { method: method.into(), path: path.into(), ..Manage::default() }
}

#[test]
fn a_refusal_of_the_primary_says_what_to_repair() {
    simulate(async |rig| {
        let agent = secondary(&rig);
        for (status, body, want, needs_upgrade) in [
            (404, "", "primary is too old for that; upgrade it", true),
            (
                403,
                UNKNOWN_TOKEN,
                "primary does not know the token in acl.tokens.replication",
                false,
            ),
            (403, "Permission denied", "Permission denied", false),
        ] {
            let _primary = primary(&[(ms(0), status, body)]);
            sleep(secs(1)).await;
            let e = agent.access().replication.follow(ALL, PRIMARY).await.unwrap_err();
            assert_eq!((e.to_string().as_str(), e.needs_upgrade()), (want, needs_upgrade));
        }
    });
}

#[test]
fn after_a_forwarded_change_a_partial_copy_asks_only_for_used_tokens() {
    for (replication, want) in
        [(None, "/v1/acl/replicate"), (Some(PRIMARY), "/v1/acl/used?used=true")]
    {
        simulate(async |rig| {
            let agent = secondary(&rig);
            let primary = primary(&[]);
            agent.access().replication.set_token_source(replication, &Caller::Anybody);
            let change = manage("PUT", "/v1/acl/policy");
            agent.access().replication.forward_change(&Caller::Anybody, PRIMARY, &change).await;
            assert_eq!(targets(&primary), ["/v1/acl/policy", want]);
        });
    }
}

#[test]
fn the_primary_gets_what_a_read_selects_but_neither_blocks_nor_filters() {
    simulate(async |rig| {
        let agent = secondary(&rig);
        let primary = primary(&[]);
        agent.access().replication.set_token_source(Some(PRIMARY), &Caller::Anybody);
        let query = [("index", "7"), ("policy", "p"), ("filter", "f"), ("role", "r")];
        let query = query.map(|(name, value)| (name.into(), value.into())).into();
        let read = Manage { query, ..manage("GET", "/v1/acl/tokens") };
        let here = Managed { status: 200, body: "[]".into() };
        agent.access().replication.complete_read(&Caller::Anybody, &read, here).await;
        assert_eq!(targets(&primary), ["/v1/acl/tokens?policy=p&role=r"]);
    });
}

#[test]
fn the_primary_is_asked_again_about_an_unknown_token_only_after_a_while() {
    simulate(async |rig| {
        let agent = secondary(&rig);
        let _primary = primary(&[(ms(0), 200, "{}"), (ms(0), 200, r#"{"token/ab": {}}"#)]);
        agent.access().replication.set_token_source(Some(PRIMARY), &Caller::Anybody);
        for (pause, is_known) in [(0, false), (1, false), (30, true)] {
            sleep(secs(pause)).await;
            assert_eq!(
                agent.access().replication.learn_token(&Caller::Token("new".into())).await,
                is_known
            );
        }
    });
}

/// A slow response of the primary must not be applied after a newer one, because it may contain a
/// token that has since been deleted.
#[test]
fn an_answer_that_another_one_has_overtaken_is_fetched_again() {
    simulate(async |rig| {
        let agent = secondary(&rig);
        let primary = primary(&[
            (secs(2), 200, r#"{"first": {}}"#),
            (ms(0), 200, r#"{"second": {}}"#),
            (ms(0), 200, r#"{"third": {}}"#),
        ]);
        let later = async {
            sleep(secs(1)).await;
            agent.access().replication.follow(ALL, PRIMARY).await
        };
        assert_eq!(
            tokio::join!(agent.access().replication.follow(ALL, PRIMARY), later),
            (Ok(true), Ok(true))
        );
        assert_eq!(applied(&agent), ["second", "third"]);
        assert_eq!(primary.requests().len(), 3);
    });
}
