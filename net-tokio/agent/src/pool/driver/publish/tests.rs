//! Tests which blocking queries a change wakes, and how much work publishing it takes.

use quorate_catalog::{
    record::{NodeRecord, ServiceRecord},
    view::steps::steps,
};
use quorate_core::{Command, Name, Version, catalog::RecordKey};

use super::*;

/// A member's record, its status, and the values of `Member::suspect` and `Member::verified`.
type MemberState = (Arc<Record>, Status, bool, bool);

fn record(n: u8, incarnation: u32) -> Arc<Record> {
    Arc::new(Record {
        version: Version { generation: 1, incarnation },
        ..Record::of_client(
            NodeId::from_bytes([n; 16]),
            Name::new(format!("n{n}")).unwrap(),
            ([127, 0, 0, n], 8301).into(),
        )
    })
}

fn publisher() -> Publisher {
    let label = Label::new("dc1").unwrap();
    let empty = View::new(0, NodeId::from_bytes([1; 16]), label, Vec::new());
    Publisher {
        published: empty.clone().into(),
        view: empty,
        prepared: Vec::new(),
        revision: None,
        degraded: BTreeSet::new(),
        origin: Duration::ZERO,
        unix_time: Duration::ZERO,
        coordinate: (Coordinate::ORIGIN, Instant::ZERO),
        shared: Shared::default(),
        meta: Meta::default(),
        restarts: Restarts::default(),
        was_cut_off: false,
        has_leader: false,
        voters_from: None,
        keys: Keys::default(),
        released: Instant::ZERO,
        replaced: Replaced::default(),
    }
}

fn merge<const N: usize>(p: &mut Publisher, members: [MemberState; N]) -> Touched {
    let member = |(record, status, suspect, verified)| Member {
        suspect,
        verified,
        ..Member::new(record, status)
    };
    let gone = p.view.members().map(|m| (m.record.id, (None, Standing::Certain)));
    let mut changed: Changed = gone.collect();
    changed.extend(members.map(member).map(|m| (m.record.id, (Some(m), Standing::Certain))));
    p.merge(changed, Vec::new(), News::default(), |_| None)
}

/// The index of the view, and the create, modify and check indexes of member `n`. Each is divided
/// by the amount that one change adds to an index.
fn indexes(p: &Publisher, n: u8) -> (u64, [u64; 3]) {
    let m = p.view.member(NodeId::from_bytes([n; 16])).unwrap();
    let step = next_index(0, Duration::ZERO);
    (p.view.index / step, [m.create_index, m.modify_index, m.check_index].map(|i| i / step))
}

fn touched(changed: &[Topic], forgotten: &[Topic]) -> Touched {
    let mut t = Touched::default();
    changed.iter().for_each(|topic| t.change(topic.clone()));
    forgotten.iter().for_each(|topic| t.forget(topic.clone()));
    t
}

#[test]
fn each_change_touches_only_the_answers_that_differ() {
    use Topic::{Checks, Members, Nodes};
    let node = Topic::node("n2");
    let checks = Topic::node_checks("n2");
    let mut p = publisher();
    let me = || (record(1, 0), Status::Alive, false, true);
    let two = |incarnation, status, suspect| (record(2, incarnation), status, suspect, true);
    merge(&mut p, [me()]);
    assert_eq!(indexes(&p, 1), (1, [1, 1, 1]));

    let all = touched(&[node.clone(), checks.clone(), Nodes, Checks, Members], &[]);
    assert_eq!(merge(&mut p, [me(), two(0, Status::Alive, false)]), all);
    assert_eq!((indexes(&p, 1), indexes(&p, 2)), ((2, [1, 1, 1]), (2, [2, 2, 2])));

    // A suspicion and its refutation change the view, but wake no blocking query.
    assert!(merge(&mut p, [me(), two(0, Status::Alive, true)]).is_empty());
    assert!(p.view.by_name("n2").unwrap().suspect);
    assert!(merge(&mut p, [me(), two(1, Status::Alive, false)]).is_empty());
    assert_eq!(indexes(&p, 2), (2, [2, 2, 2]));

    let health = touched(&[checks.clone(), Checks, Members], &[]);
    assert_eq!(merge(&mut p, [me(), two(1, Status::Failed, false)]), health);
    assert_eq!(indexes(&p, 2), (3, [2, 2, 3]));

    // A member that leaves drops out of the catalog, so reaping it changes only the member list.
    assert_eq!(merge(&mut p, [me(), two(1, Status::Left, false)]), all);
    assert_eq!(merge(&mut p, [me()]), touched(&[Members], &[node, checks]));
    assert_eq!((indexes(&p, 1), p.view.nodes().count()), ((5, [1, 1, 1]), 1));
    assert!(merge(&mut p, [me()]).is_empty());
    assert_eq!(indexes(&p, 1).0, 5);
}

#[test]
fn a_long_member_list_touches_the_services_of_the_saved_catalog() {
    let [at_start, later] = [false, true].map(|is_synced| {
        let mut p = publisher();
        p.view.is_synced = is_synced;
        let body = ServiceRecord { name: "Web".into(), ..ServiceRecord::default() }.encode().ok();
        let key = RecordKey::service("web").unwrap();
        let saved = vec![RecordChange { owner: record(2, 0).id, key, body }];
        p.merge(Changed::new(), saved, News::default(), |_| None);
        let member = |n| (record(n as u8, 0), Status::Alive, false, true);
        let touched = merge::<MANY_MEMBERS>(&mut p, std::array::from_fn(member));
        assert!(p.view.services.get("web").is_some());
        assert!(touched.0.contains(&(Topic::service("web"), true)));
        touched.shown()
    });
    assert_eq!(at_start, later);
}

#[test]
fn a_node_without_an_agent_is_hidden_while_a_member_has_its_name() {
    let mut p = publisher();
    let external = Some(Arc::new(NodeRecord { address: "box".into(), ..NodeRecord::default() }));
    let id = host_id("N2").unwrap();
    let record = Arc::new(Record { id, ..Record::clone(&record(2, 0)) });
    let host = Member { external, ..Member::new(record, Status::Alive) };
    p.shared.nodes.insert(id, host);
    let news = News { nodes: [id].into(), ..News::default() };
    let t = p.merge(Changed::new(), Vec::new(), news, |_| None);
    assert_eq!(t.shown(), "Checks Node(n2) NodeChecks(n2) Nodes");
    let is_host = |p: &Publisher| p.view.by_name("n2").unwrap().external.is_some();
    let two = |status| (self::record(2, 0), status, false, true);
    assert!(is_host(&p));
    for (status, hidden) in [
        (Status::Alive, true),
        (Status::Failed, true),
        (Status::Left, false),
        (Status::Alive, true),
    ] {
        merge(&mut p, [two(status)]);
        assert_eq!((is_host(&p), p.view.by_id(id).is_some()), (!hidden, !hidden));
    }
    merge(&mut p, []);
    assert!(is_host(&p));
    assert!(merge(&mut p, []).is_empty());
}

fn server(status: Status) -> MemberState {
    let role = Role::Server { port: 8300, expect: 1, bootstrap: false };
    (Arc::new(Record { role, ..Record::clone(&record(2, 0)) }), status, false, true)
}

#[test]
fn people_can_replace_the_service_of_a_server() {
    let mut p = publisher();
    let ports = |p: &Publisher| -> Vec<u16> {
        let found = p.view.services.get("consul").into_iter();
        found.flat_map(|s| s.instances().iter().map(|i| i.record().port)).collect()
    };
    merge(&mut p, [server(Status::Alive)]);
    let own = ServiceRecord { name: "consul".into(), port: 8500, ..ServiceRecord::default() };
    let owner = NodeId::from_bytes([2; 16]);
    let key = RecordKey::service("consul").unwrap();
    let change = |p: &mut Publisher, body| {
        p.merge(
            Changed::new(),
            vec![RecordChange { owner, key: key.clone(), body }],
            News::default(),
            |_| None,
        );
    };
    assert_eq!(ports(&p), [8300]);
    change(&mut p, own.encode().ok());
    merge(&mut p, [server(Status::Left)]);
    assert!(ports(&p).is_empty());
    merge(&mut p, [server(Status::Alive)]);
    assert_eq!(ports(&p), [8500]);
    change(&mut p, None);
    assert_eq!(ports(&p), [8300]);
}

#[test]
fn the_services_of_a_node_change_with_it() {
    let mut p = publisher();
    let instances = Topic::instances("consul");
    let service = Topic::service("consul");
    for (status, listed) in [(Status::Alive, true), (Status::Failed, false)] {
        let t = merge(&mut p, [server(status)]);
        assert!(t.contains(&(service.clone(), true)), "{t:?}");
        for topic in [Topic::Services, instances.clone()] {
            assert_eq!(t.contains(&(topic, true)), listed, "{t:?}");
        }
    }
    let t = merge(&mut p, [server(Status::Left)]);
    for topic in [instances, service] {
        assert!(t.contains(&(topic, false)), "{t:?}");
    }
    assert!(p.view.services.get("consul").is_none());
}

/// Measures the work, as counted by `steps`, of four updates: an external node is added and
/// changed, then a member is added and changed. The view already has `others` nodes of each kind.
fn steps_with(others: u32) -> [usize; 4] {
    let mut p = publisher();
    let history = Arc::clone(&p.published.history);
    assert!(history.at(Duration::from_secs(1), true).is_none());
    p.unix_time = Duration::from_secs(100);
    let of = |n: u32, port| {
        let name = Name::new(format!("n{n}")).unwrap();
        let id = NodeId::from_bytes([n.to_be_bytes(); 4].concat().try_into().unwrap());
        Record::of_client(id, name, ([10, 0, 0, 1], port).into())
    };
    let host = |p: &mut Publisher, n, port| {
        let external =
            Some(Arc::new(NodeRecord { address: "box".into(), ..NodeRecord::default() }));
        let id = host_id(&format!("n{n}")).unwrap();
        let record = Arc::new(Record { id, ..of(n, port) });
        p.shared.nodes.insert(id, Member { external, ..Member::new(record, Status::Alive) });
        let news = News { nodes: [id].into(), ..News::default() };
        assert!(!p.merge(Changed::new(), Vec::new(), news, |_| None).is_empty());
    };
    let member = |p: &mut Publisher, n, port| {
        let member = Member::new(Arc::new(of(n, port)), Status::Alive);
        let changed = Changed::from([(member.record.id, (Some(member), Standing::Certain))]);
        assert!(!p.merge(changed, Vec::new(), News::default(), |_| None).is_empty());
    };
    (0..others).for_each(|n| host(&mut p, 2 * n, 1));
    (0..others).for_each(|n| member(&mut p, 2 * n + 1, 1));
    let last = 2 * others;
    let all = [
        steps(|| host(&mut p, last, 1)),
        steps(|| host(&mut p, last, 2)),
        steps(|| member(&mut p, last + 1, 1)),
        steps(|| member(&mut p, last + 1, 2)),
    ];
    let kept = history.log().within((100, 101)).count();
    assert_eq!((kept, p.view.nodes().count()), (2 * others as usize + 2, kept));
    all
}

#[test]
fn a_change_costs_the_same_however_many_nodes_there_are() {
    assert_eq!(steps_with(40), steps_with(10));
}

#[test]
fn a_large_change_is_applied_in_steps_and_published_at_once() {
    let now = Instant::ZERO;
    let mut node = crate::pool::driver::user::tests::node(8);
    let mut p = Publisher::new(&mut node, Label::new("dc1").unwrap(), Duration::ZERO);
    let body = ServiceRecord { name: "web".into(), ..ServiceRecord::default() }.encode().ok();
    let changes = (0..1100).map(|n| (RecordKey::service(&n.to_string()).unwrap(), body.clone()));
    node.command(now, Command::SetRecords { changes: changes.collect(), replace: false }).unwrap();
    let count = |view: &View| view.services.listing("web").map_or(0, |web| web.instance_count());
    let index = p.published.changes.index(&Topic::service("web"));
    for applied in [256, 512, 768, 1024, 1100] {
        p.view.is_synced = true;
        assert_eq!(p.prepare(&mut node, now), applied < 1100);
        assert_eq!([count(&p.view), count(&p.published.view.load())], [applied, 0]);
    }
    p.publish(&mut node, now);
    assert_eq!(count(&p.published.view.load()), 1100);
    assert!(p.published.changes.index(&Topic::service("web")) > index);
}
