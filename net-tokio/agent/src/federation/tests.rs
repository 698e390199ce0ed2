//! Other datacenters: which ones are near, which ones answer, and how requests get there.

use std::sync::Arc;

use quorate_base::task::Task;
use quorate_catalog::{
    testing::info,
    view::{ALL_DATACENTERS, Member, Status, View},
};
use quorate_certificates::{
    issuer::{Issuer, IssuerSettings},
    tls::{Certificates, TlsSettings},
};
use quorate_core::{Coordinate, Label, Name, Record};
use store::{access::Caller, server};
use tokio::time::sleep;

use super::Datacenters;
use crate::{
    catalog::published::Published,
    pool::node::{self, Coordinates, NodeHandle},
    rpc::{
        keys::{Keys, ServerTls},
        message::{Asked, Replied, Request, Response},
    },
    store_error::StoreError,
    tests::rig::{
        Agent, Peer, Reaction, Rig, Setup, client, id, just, old_server, secs, server, simulate,
    },
};

fn named(name: &str, member: Member) -> Member {
    let record = Record { name: Name::new(name).unwrap(), ..Record::clone(&member.record) };
    Member { record: Arc::new(record), ..member }
}

/// Server 1 of dc1, as a member of the WAN pool.
struct Federated {
    agent: Agent,
    all: Arc<Datacenters>,
    pool: Published,
    _tasks: [Task; 2],
}

impl Federated {
    /// Starts the server with `others` in its WAN pool. Server `n` is placed `n` milliseconds away.
    fn start(rig: &Rig, keys: Keys, mut others: Vec<Member>) -> Self {
        let place = |m: &Member| {
            let height_ns = i64::from(m.record.id.as_bytes()[0]) * 1_000_000;
            (m.record.id, Coordinate { height_ns, ..Coordinate::ORIGIN })
        };
        let coordinates = Coordinates::new(id(1), Coordinate::ORIGIN, others.iter().map(place));
        others.push(named("n1.dc1", server(1)));
        let view = View::new(1, id(1), Label::new(ALL_DATACENTERS).unwrap(), others);
        let pool = Published::from(view);
        let (node, mut commands) = NodeHandle::new(info(), pool.clone());
        let all = Arc::new(Datacenters::new(node, Arc::clone(&pool.view), keys));
        let measure = Task::start(async move {
            while let Some(node::Request::Coordinates { reply }) = commands.recv().await {
                reply.send(coordinates.clone()).unwrap();
            }
        });
        let setup = Setup { datacenters: Some(Arc::clone(&all)), ..Setup::default() };
        let tasks = [measure, Task::start(Arc::clone(&all).keep_ways("DC1".into()))];
        Self { agent: rig.start_with(server(1), setup), all, pool, _tasks: tasks }
    }
}

fn ponging(n: u8) -> Peer {
    Peer::start(n, |_, request| match request {
        Request::Pass(..) => Reaction::now(Response::Passed(Replied::Pong)),
        _ => Reaction::now(server::Response::NotLeader),
    })
}

#[test]
fn datacenters_are_sorted_by_their_median_server_and_servers_by_name() {
    simulate(async |rig| {
        let servers = [("a.dc2", 50), ("b.dc2", 10), ("c.dc2", 60), ("a-1.dc3", 30), ("a.dc3", 31)];
        let servers = servers.map(|(name, n)| named(name, server(n)));
        let own = Federated::start(&rig, Keys::default(), servers.into());
        let sorted = own.all.by_distance().await;
        assert_eq!(Vec::from_iter(sorted.iter().map(|dc| &dc.name)), ["dc1", "dc3", "dc2"]);
        assert_eq!(Vec::from_iter(sorted[1].servers.iter().map(|(name, _)| name)), ["a", "a-1"]);
        let names = ["unknown", "dc2", "DC3", "dc1"].map(String::from);
        let sorted = own.agent.federation().nearest_first(&names).await;
        assert_eq!(sorted, ["dc1", "DC3", "dc2", "unknown"]);
    });
}

#[test]
fn a_server_pings_only_other_datacenters_and_knows_the_silent_ones() {
    simulate(async |rig| {
        let _dc2 = ponging(2);
        let dc3 = ponging(3);
        let servers = [("a.dc2", 2), ("a.dc3", 3), ("a.dc4", 4), ("a.dc1", 5)];
        let servers = servers.map(|(name, n)| named(name, server(n)));
        let own = Federated::start(&rig, Keys::default(), servers.into());
        sleep(secs(1)).await;
        assert_eq!(own.all.silent("DC1"), ["dc4"]);
        drop(dc3);
        sleep(secs(5)).await;
        assert_eq!(own.all.silent("DC1"), ["dc3", "dc4"]);
        assert_eq!((rig.dials(1), rig.dials(5)), (0, 0));
    });
}

#[test]
fn a_datacenter_that_has_left_gets_no_more_pings() {
    simulate(async |rig| {
        let peer = ponging(2);
        let member = named("a.dc2", server(2));
        let own = Federated::start(&rig, Keys::default(), vec![member.clone()]);
        sleep(secs(1)).await;
        let mut view = View::clone(&own.pool.view.load());
        view.set_member(id(2), Some(just(Status::Left, member)));
        own.pool.view.store(Arc::new(view));
        sleep(secs(1)).await;
        let pings = peer.requests().len();
        sleep(secs(5)).await;
        assert!(pings > 0 && peer.requests().len() == pings);
    });
}

#[test]
fn a_server_that_issues_certificates_asks_a_datacenter_for_its_cas_first() {
    simulate(async |rig| {
        let settings = IssuerSettings::default();
        let domain = "dc1.consul".into();
        let keys = Keys::new(Some(ServerTls {
            certificates: Certificates::new(TlsSettings::default()).unwrap(),
            domain: "consul".into(),
            issuer: Some(Issuer { settings, domain, zones: Vec::new(), serves_servers: true }),
            is_enrolled: false,
        }));
        let peer = ponging(2);
        let _own = Federated::start(&rig, keys, vec![named("a.dc2", server(2))]);
        sleep(secs(1)).await;
        let asked = peer.requests();
        assert!(matches!(&asked[..], [Request::Sign(_), Request::Pass(..), ..]), "{asked:?}");
    });
}

#[test]
fn a_stream_goes_only_to_a_datacenter_that_knows_streams() {
    simulate(async |rig| {
        let _peers = [2, 3].map(ponging);
        let servers = vec![named("a.dc2", server(2)), named("a.dc3", old_server(3, 3))];
        let own = Federated::start(&rig, Keys::default(), servers);
        for (datacenter, is_opened) in [("DC2", true), ("dc3", false)] {
            let stream = own.agent.federation().stream_to(datacenter).await.unwrap();
            assert_eq!(stream.is_some(), is_opened, "{datacenter}");
        }
    });
}

#[test]
fn without_other_servers_a_server_knows_no_datacenter_and_a_client_misses_its_servers() {
    for (own, want) in
        [(server(1), StoreError::NoDatacenter), (client(1), StoreError::NoServer("dc2".into()))]
    {
        simulate(async |rig| {
            let passed =
                rig.start(own).federation().pass(&Caller::Anybody, "dc2", Asked::Ping).await;
            assert_eq!(passed, Err(want));
        });
    }
}

#[test]
fn after_a_lost_answer_only_a_read_goes_to_the_next_server() {
    simulate(async |rig| {
        rig.set([server(2), server(3)]);
        let _lost = Peer::start(2, |_, _| Reaction::Close);
        let next = ponging(3);
        let agent = rig.start(client(1));
        for (method, want) in [("PUT", Err(StoreError::Unknown)), ("GET", Ok(Replied::Pong))] {
            let asked = Asked::http_as(&Caller::Anybody, method.into(), "/".into(), "".into());
            assert_eq!(agent.federation().pass(&Caller::Anybody, "dc2", asked).await, want);
        }
        assert_eq!(next.requests().len(), 1);
    });
}
