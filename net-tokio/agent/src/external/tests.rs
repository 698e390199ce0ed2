//! Tests how external nodes are written, and how the leader reconciles Raft with the gossiped copy.

use std::cell::Cell;

use quorate_base::task::Task;
use quorate_catalog::{
    record::NodeRecord,
    view::shared::{coordinate_body, node_key},
};
use quorate_core::{
    Coordinate,
    catalog::{Body, Horizon},
    signed::{Credential, SecretKey, ServiceRules, Signer, Terms, Verifier},
};
use store::{
    manage::Managed,
    server::{Call, Request, Response},
    state::{self, Answer},
};

use super::{tombstones::MAX_TOMBSTONES, *};
use crate::tests::rig::{
    Agent, CATALOG_BYTES, Rig, client, just, managed, ms, old_server, secs, server, session,
    simulate, timed, until,
};

fn node_with_id(name: &str, id: &str) -> Entry {
    let id = id.into();
    let address = "127.0.1.1".into();
    let record = NodeRecord { name: name.into(), id, address, ..NodeRecord::default() };
    (node_key(name).unwrap(), record.encode().ok())
}

fn node(name: &str) -> Entry {
    node_with_id(name, "")
}

fn coordinate(node: &str) -> Entry {
    (coordinate_key(node).unwrap(), coordinate_body(&Coordinate::ORIGIN).ok())
}

fn record(number: u64, (key, body): Entry) -> SharedRecord {
    SharedRecord { key, number, body }
}

fn ordered(writes: Vec<Entry>) -> Draft {
    Draft { writes, needs_order: true, ..Draft::default() }
}

async fn put(agent: &Agent, draft: Draft) -> Result<(), WriteError> {
    write(agent, &Caller::Anybody, &[], |_| (draft.clone(), ())).await.map(drop)
}

async fn has(agent: &Agent, (key, _): Entry) -> bool {
    copies(agent, vec![key], Vec::new()).await.unwrap()[0].body.is_some()
}

fn change(call: &Call) -> Option<ExternalChange> {
    let Request::Manage(request) = &call.request else { return None };
    WriteExternal::ROUTE.is_for(request).then(|| postcard::from_bytes(&request.body).unwrap())
}

/// The changes of external nodes that the agent has submitted to Raft since the last call.
fn changes(agent: &Agent) -> Vec<ExternalChange> {
    agent.calls().iter().filter_map(change).collect()
}

fn is_first_page(call: &Call) -> bool {
    let Request::Manage(request) = &call.request else { return false };
    ListExternal::ROUTE.is_for(request) && request.body == [0]
}

/// Starts a leader whose scripted Raft log holds `records`, and appears changed at every poll.
fn leader_with(rig: &Rig, records: Vec<SharedRecord>) -> Agent {
    let agent = rig.start(server(1));
    let page = managed(&Binary(records));
    let mut modify_index = 0;
    rig.lead(1, 1);
    agent.script(move |call| {
        modify_index += 1;
        let guard = state::Entry { modify_index, ..state::Entry::default() };
        Some(match call.request {
            Request::Query { .. } => Response::Answer(1, Answer::Entries(vec![("".into(), guard)])),
            _ if is_first_page(call) => page.clone(),
            _ if change(call).is_some() => managed(&Binary(Verdict::Written(1, Vec::new()))),
            _ => managed(&Binary(Vec::<SharedRecord>::new())),
        })
    });
    agent
}

#[test]
fn the_log_has_external_nodes_if_there_are_servers_and_none_is_too_old() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        let left = |member| just(Status::Left, member);
        for (member, want) in [
            (client(2), false),
            (left(server(2)), false),
            (server(2), true),
            (old_server(3, FORWARDING - 1), false),
            (left(old_server(3, FORWARDING - 1)), true),
        ] {
            rig.set([member.clone()]);
            assert_eq!(has_log(&agent.view()), want, "{member:?}");
        }
        rig.set_voters(&[2]);
        rig.set([left(server(2))]);
        assert!(has_log(&agent.view()), "the voters have the data");
    });
}

#[test]
fn only_an_ordered_write_waits_until_the_agent_knows_whether_there_are_servers() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        put(&agent, ordered(vec![node("alone")])).await.unwrap();
        agent.history().expect_cluster(true);
        put(&agent, Draft { writes: vec![node("unordered")], ..Draft::default() }).await.unwrap();
        put(&agent, Draft { is_refused: true, ..ordered(Vec::new()) }).await.unwrap();
        let (result, time) = timed(put(&agent, ordered(vec![node("early")]))).await;
        assert!(result.unwrap_err().to_string().contains("has not reached its cluster yet"));
        assert!(time >= LEADER_TIMEOUT && !has(&agent, node("early")).await);
    });
}

#[test]
fn a_write_that_needs_no_order_outlasts_a_silent_leader() {
    simulate(async |rig| {
        let agent = rig.start(server(1));
        rig.lead(1, 1);
        agent.script(|_| None);
        let draft = Draft { writes: vec![node("a")], ..Draft::default() };
        let (result, time) = timed(put(&agent, draft)).await;
        assert!(result.is_ok() && time < 2 * CONFIRM_TIMEOUT, "{result:?} after {time:?}");
        assert!(has(&agent, node("a")).await);
    });
}

#[test]
fn all_writes_go_to_the_log_while_there_is_a_leader() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        for (name, needs_order) in [("a", false), ("b", true)] {
            put(&agent, Draft { needs_order, ..ordered(vec![node(name)]) }).await.unwrap();
            assert!(has(&agent, node(name)).await);
            assert_eq!(changes(&agent).len(), 1);
        }
    });
}

#[test]
fn a_write_or_a_restore_without_room_changes_nothing() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        let body = Body::new(vec![0; Body::MAX]).ok();
        let large = |n: usize| (node_key(&n.to_string()).unwrap(), body.clone());
        let all = Vec::from_iter((0..=CATALOG_BYTES / Body::MAX).map(large));
        for result in [put(&agent, ordered(all.clone())).await, replace(&agent, all).await] {
            let is_full = |e| e == RequestError::Command(CommandError::CatalogFull);
            assert!(matches!(result, Err(WriteError::Node(e)) if is_full(e.clone())));
            assert_eq!(copied_keys(&agent).await.unwrap(), []);
        }
    });
}

#[test]
fn a_coordinate_goes_only_with_the_removal_of_its_node() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        let removal = |number| record(number, (node("a").0, None));
        merge(&agent, vec![removal(2)]).await.unwrap();
        // The node is registered again, and gossip brings its coordinate first.
        agent.set_all_shared(vec![coordinate("a")]).await.unwrap();
        for (late, stays) in
            [(record(1, node("a")), true), (record(3, node("a")), true), (removal(4), false)]
        {
            merge(&agent, vec![late]).await.unwrap();
            assert_eq!(has(&agent, coordinate("a")).await, stays);
        }
    });
}

#[test]
fn without_servers_one_of_two_conditional_writes_wins() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        let create = |view: &View| {
            let is_refused = view.hosts.by_name("a").is_some();
            (Draft { is_refused, ..ordered(vec![node("a")]) }, !is_refused)
        };
        let wins = async || write(&agent, &Caller::Anybody, &[], create).await.unwrap().0;
        let (first, second) = tokio::join!(wins(), wins());
        assert_ne!(first, second);
    });
}

#[test]
fn a_write_is_decided_again_if_the_view_changes_in_the_meantime() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        let is_first = Cell::new(true);
        let decide = |_: &View| {
            let name = if is_first.replace(false) { "early" } else { "late" };
            if name == "early" {
                rig.set([client(2)]);
            }
            (ordered(vec![node(name)]), name)
        };
        assert_eq!(write(&agent, &Caller::Anybody, &[], decide).await.unwrap().0, "late");
        assert_eq!(copied_keys(&agent).await.unwrap(), [node("late").0]);
    });
}

#[test]
fn a_write_learns_from_the_log_which_other_records_it_depends_on() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        for name in ["old-name", "new-name"] {
            put(&agent, ordered(vec![node_with_id(name, "one-id")])).await.unwrap();
        }
        let last = changes(&agent).pop().unwrap();
        assert!(last.seen.iter().any(|copy| copy.key == node("old-name").0), "{last:?}");
    });
}

#[test]
fn a_write_that_is_outdated_again_and_again_pauses_between_attempts() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        let mut attempts = 0..20;
        agent.script(move |_| attempts.next().map(|_| managed(&Binary(Verdict::Outdated(vec![])))));
        let (result, time) = timed(put(&agent, ordered(vec![node("a")]))).await;
        assert!(result.is_ok() && (ms(100)..secs(2)).contains(&time), "{result:?} {time:?}");
    });
}

#[test]
fn the_copy_takes_a_write_for_which_the_leader_is_too_old() {
    let unsupported = Response::Managed(0, Managed { status: 501, body: String::new() });
    for refusal in [unsupported, Response::Upgrade(Vec::new())] {
        simulate(async |rig| {
            let (agent, _running) = rig.start_leader(None).await;
            let mut refusal = Some(refusal);
            agent.script(move |_| refusal.take());
            put(&agent, ordered(vec![node("a")])).await.unwrap();
            assert!(has(&agent, node("a")).await && changes(&agent).len() == 1);
        });
    }
}

#[test]
fn pages_are_as_full_as_they_may_be() {
    let half = PAGE_BYTES / 2;
    let large = 2 * PAGE_BYTES;
    let want = [vec![half, half], vec![1, half], vec![large], vec![1, 1]];
    assert_eq!(pages(want.concat(), |size| *size), want);
}

#[test]
fn a_restore_removes_first_and_adds_checks_before_their_instances() {
    simulate(async |rig| {
        let agent = leader_with(&rig, Vec::new());
        let entry = |kind, id, body: Option<Body>| (RecordKey::new(kind, id).unwrap(), body);
        let [node, service, check] = KINDS;
        let removals = [node, service, check].map(|kind| entry(kind, "old", None));
        let new = [check, service, node].map(|kind| entry(kind, "new", Body::new(vec![1]).ok()));
        let want = [removals, new].concat();
        let given = want.iter().rev().cloned().chain([coordinate("new")]).collect();
        replace(&agent, given).await.unwrap();
        assert_eq!(changes(&agent)[0].writes, want);
        assert!(has(&agent, coordinate("new")).await, "it is only gossiped");
    });
}

#[test]
fn the_log_and_the_copy_get_the_newer_version_of_each_record() {
    simulate(async |rig| {
        let version = |name, number: u64| record(number, node_with_id(name, &number.to_string()));
        let agent = leader_with(&rig, vec![version("a", 1), version("b", 2), version("c", 1)]);
        let copy = vec![version("a", 2), version("b", 1), version("c", 1), version("d", 1)];
        merge(&agent, copy).await.unwrap();
        assert_eq!(reconcile(&agent).await.unwrap(), 3);
        assert_eq!(changes(&agent)[0].seen, [version("a", 2), version("d", 1)]);
        assert_eq!(copies(&agent, vec![node("b").0], Vec::new()).await, Ok(vec![version("b", 2)]));
    });
}

#[test]
fn an_adoption_leaves_out_what_others_have_written_in_the_meantime() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        merge(&agent, vec![record(1, node("a")), record(1, node("b"))]).await.unwrap();
        let mut newer = Some(Verdict::Outdated(vec![record(2, node_with_id("a", "id"))]));
        agent.script(move |call| change(call).and_then(|_| Some(managed(&Binary(newer.take()?)))));
        reconcile(&agent).await.unwrap();
        assert_eq!(changes(&agent)[1].seen, [record(1, node("b"))]);
    });
}

#[test]
fn only_the_leader_adopts_what_was_gossiped_and_an_unused_log_is_not_read() {
    simulate(async |rig| {
        let (leader, _running) = rig.start_leader(None).await;
        let follower = rig.start(server(2));
        follower.script(|_| Some(Response::NotLeader));
        let _tasks =
            [&leader, &follower].map(|agent| Task::start(follow(AgentHandle::clone(agent))));
        sleep(secs(1)).await;
        assert!(!leader.calls().iter().any(is_first_page));
        leader.set_all_shared(vec![node("a")]).await.unwrap();
        until(|| !changes(&leader).is_empty()).await;
        assert_eq!(follower.calls(), []);
    });
}

#[test]
fn the_leader_drops_the_oldest_tombstones_and_rests_after_a_large_comparison() {
    simulate(async |rig| {
        let key = |n: u64| RecordKey::new(RecordKind::NODE, &n.to_string()).unwrap();
        let numbers = (1..=MAX_TOMBSTONES as u64 + 2).rev();
        let agent = leader_with(&rig, numbers.map(|n| record(n, (key(n), None))).collect());
        let _task = Task::start(follow(AgentHandle::clone(&agent)));
        sleep(3 * POLL_INTERVAL).await;
        assert_eq!(
            changes(&agent),
            [ExternalChange { forget: vec![key(1), key(2)], ..ExternalChange::default() }]
        );
    });
}

#[test]
fn the_leader_reads_sessions_only_for_checks_and_less_often_if_there_are_many() {
    for (kind, count, want) in [("ttl", 1, 0..1), ("session", 1, 8..13), ("session", 40_000, 1..4)]
    {
        simulate(async |rig| {
            let check = CheckRecord { kind: kind.into(), ..CheckRecord::default() };
            let check = (RecordKey::check("a\0check").unwrap(), check.encode().ok());
            let agent = leader_with(&rig, vec![record(1, check)]);
            let _task = Task::start(follow(AgentHandle::clone(&agent)));
            let mut looks = 0;
            for _ in 0..300 {
                sleep(ms(10)).await;
                if let Some(leader) = agent.wants_sessions() {
                    leader.send(vec![session(); count]).unwrap();
                    looks += 1;
                }
            }
            assert!(want.contains(&looks), "{kind}, {count} sessions: {looks}");
        });
    }
}

#[test]
fn the_removal_of_a_large_node_is_merged_completely_and_remembered() {
    simulate(async |rig| {
        let agent = rig.start(client(1));
        let service = |n| RecordKey::new(RecordKind::SERVICE, &format!("a\0{n}")).unwrap();
        let keys = Vec::from_iter([node("a").0].into_iter().chain((0..4200).map(service)));
        let removals = keys.iter().map(|key| record(2, (key.clone(), None)));
        merge(&agent, removals.collect()).await.unwrap();
        let known = copies(&agent, keys, Vec::new()).await.unwrap();
        assert_eq!(known.len(), 4201);
        assert_eq!([known[0].number, known[4200].number], [2, 2]);
    });
}

/// Gives the agent's gossip node the key of the authority.
async fn sign(agent: &Agent, is_enforced: bool) {
    let job = move |node: &mut Node, now| {
        let key = SecretKey::from_seed([1; 32]);
        let authority = key.public();
        let terms = Terms {
            id: node.record().id,
            name: node.record().name.clone(),
            is_server: true,
            key: authority,
            host: 1,
            serial: 1,
            services: ServiceRules::all(),
        };
        let credential = Credential::issue(&key, terms);
        let signer = Signer { authority, authority_secret: Some(key.clone()), key, credential };
        node.set_verifier(now, Some(Verifier::new(authority, is_enforced)));
        node.set_signer(now, Some(signer)).unwrap();
    };
    on_node(agent, job).await.unwrap();
}

/// One tombstone for each millisecond in `times`.
fn removals(times: std::ops::Range<u64>) -> Vec<SharedRecord> {
    let removal = |ms: u64| record(ms << 16, (node_key(&ms.to_string()).unwrap(), None));
    times.map(removal).collect()
}

#[test]
fn an_enforcing_log_adopts_nothing_that_is_older_than_the_removals_it_has_forgotten() {
    simulate(async |rig| {
        let agent = leader_with(&rig, removals(10..10 + MAX_TOMBSTONES as u64));
        sign(&agent, true).await;
        let recent = record(20 << 16, node("recent"));
        merge(&agent, vec![record(5 << 16, node("replayed")), recent.clone()]).await.unwrap();
        reconcile(&agent).await.unwrap();
        assert_eq!(changes(&agent)[0].seen, [recent]);
        assert!(!has(&agent, node("replayed")).await);
    });
}

#[test]
fn a_horizon_waits_for_a_settled_cluster_and_spares_what_the_log_or_gossip_has() {
    simulate(async |rig| {
        let forged = removals(1 << 47..(1 << 47) + 3000);
        let all = [removals(10..5000), forged, vec![record(1, node("logged"))]].concat();
        let agent = leader_with(&rig, all);
        sign(&agent, true).await;
        let unlogged = vec![record(1, node("restored")), record(1, coordinate("logged"))];
        merge(&agent, unlogged).await.unwrap();
        for (is_settled, due) in [(false, 0), (true, 5001 - 2048), (true, 5001 - 2048)] {
            let logged = reconcile_and_list(&agent, true).await.unwrap();
            tombstones::limit(&agent, logged, is_settled).await.unwrap();
            assert_eq!(tombstones::horizon(&agent).await.unwrap().unwrap().number(), due << 16);
            for entry in [node("logged"), node("restored"), coordinate("logged")] {
                assert!(has(&agent, entry).await);
            }
        }
    });
}

#[test]
fn no_committed_write_is_lost_to_a_horizon_that_is_ahead_of_the_clock() {
    simulate(async |rig| {
        let (agent, _running) = rig.start_leader(None).await;
        sign(&agent, true).await;
        put(&agent, ordered(vec![node("crossed")])).await.unwrap();
        let horizon = Horizon::new(SharedRecord::next_number(0, 2 * now_ms()), &BTreeSet::new());
        on_node(&agent, |node, now| node.set_horizon(now, horizon)).await.unwrap();
        put(&agent, ordered(vec![node("later")])).await.unwrap();
        assert!(has(&agent, node("later")).await && !has(&agent, node("crossed")).await);
        reconcile_and_list(&agent, true).await.unwrap();
        assert!(has(&agent, node("crossed")).await);
        put(&agent, ordered(vec![(node("crossed").0, None)])).await.unwrap();
        reconcile_and_list(&agent, true).await.unwrap();
        assert!(!has(&agent, node("crossed")).await);
    });
}

#[test]
fn requests_that_only_gossip_has_do_not_outlast_the_switch_to_enforcement() {
    simulate(async |rig| {
        let agent = leader_with(&rig, vec![record(1, node("a"))]);
        let requests = [RecordKind::TEMPORARY, RecordKind::REMOVAL, RecordKind::TAGS]
            .map(|kind| (RecordKey::new(kind, "forged").unwrap(), Body::new(vec![1]).ok()));
        agent
            .set_all_shared([&requests[..], &[node("a"), coordinate("a")]].concat())
            .await
            .unwrap();
        sign(&agent, false).await;
        signed::sign_unlogged(&agent).await.unwrap();
        reconcile_and_list(&agent, true).await.unwrap();
        sign(&agent, true).await;
        assert!(has(&agent, node("a")).await && has(&agent, coordinate("a")).await);
        for request in requests {
            assert!(!has(&agent, request).await);
        }
    });
}
