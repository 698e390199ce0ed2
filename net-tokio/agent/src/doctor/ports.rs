//! Tests the ports of all servers, and of the next few members in the order of node IDs. So every
//! host is tested by several others, and the work of each does not grow with the cluster.

use std::{collections::BTreeSet, io, net::SocketAddr, time::Duration};

use quorate_catalog::{
    doctor::observation::Obstacle,
    doctor::report::{Port, PortTest, Reach, is_expected},
    record::{CheckStatus, HOST_PROXY},
    view::{Member, Status, View},
};
use quorate_core::NodeId;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    routing,
    wire::{Dialer, MAX_MESSAGE_BYTES, OpenError, REPORTS_SINCE, Session, SessionKind},
};
use crate::pool::gossip::DatagramCounter;

/// How many members this agent tests the ports of, taking those that follow it in node ID order.
/// The limit applies separately to members in any state, to live ones, to degraded ones (without
/// direct UDP contact), and to those with a mesh proxy.
const NEIGHBOURS: usize = 3;
/// How many of the next members in node ID order are searched for degraded ones (without direct UDP
/// contact). This limits how many agents test the same degraded member.
const MAX_TESTERS: usize = 32;
/// Maximum number of servers per gossip pool whose ports this agent tests.
const MAX_SERVERS: usize = 16;
const TEST_TIMEOUT: Duration = Duration::from_millis(2400);
/// A UDP test sends this many bursts, each with this many small datagrams and one large datagram. A
/// path counts as lossy if it drops a quarter of the small ones. At 5% packet loss, that happens in
/// fewer than one test in a million.
const ROUNDS: u8 = 8;
const SMALL_DATAGRAMS: u8 = ROUNDS * ROUNDS;
const ROUND_INTERVAL: Duration = Duration::from_millis(5);
/// The receiver of a UDP test waits up to this many times `ROUND_INTERVAL` for late datagrams.
const LATE_ROUNDS: usize = 30;

/// The other members in the order of node IDs, starting after this agent and wrapping around.
fn ring(view: &View) -> Vec<&Member> {
    let others = view.members().filter(|m| m.record.id != view.local_id && is_expected(view, m));
    let mut all: Vec<_> = others.collect();
    all.sort_by_cached_key(|m| (m.record.id < view.local_id, m.record.id));
    all
}

/// The live members that test this agent's gossip port: those before it in the order of node IDs.
pub(super) fn testers(view: &View) -> BTreeSet<NodeId> {
    let tests = |m: &&Member| m.status == Status::Alive && m.record.protocol.1 >= REPORTS_SINCE;
    ring(view).into_iter().rev().filter(tests).take(NEIGHBOURS).map(|m| m.record.id).collect()
}

fn targets(view: &View, wan: Option<&View>) -> BTreeSet<(NodeId, Port, SocketAddr)> {
    let others = ring(view);
    let mut all = BTreeSet::new();
    let new = || others.iter().filter(|m| m.record.protocol.1 >= REPORTS_SINCE);
    let alive = new().filter(|m| m.status == Status::Alive).take(NEIGHBOURS);
    let degraded = new().take(MAX_TESTERS).filter(|m| m.is_degraded).take(NEIGHBOURS);
    let chosen = new().take(NEIGHBOURS).chain(alive).chain(degraded);
    all.extend(chosen.map(|m| (m.record.id, Port::Gossip, m.record.addr)));
    let server = |m: &&Member| Some((m.record.id, Port::Server, View::server_addr(m)?));
    all.extend(others.iter().filter_map(server).take(MAX_SERVERS));
    let proxy = |m: &Member| {
        let instance = view.services.of_node(m.record.id)?.instance(HOST_PROXY)?;
        let addr = SocketAddr::new(m.record.addr.ip(), instance.port);
        if view.health(instance) == CheckStatus::Critical {
            return None;
        }
        Some((m.record.id, Port::Proxy, addr))
    };
    if view.local().and_then(proxy).is_some() {
        // Find the hosts with a mesh proxy by looking up the proxy's service name. Searching each
        // node's services instead would decode all of a large catalog.
        let hosts = view.services.listing(HOST_PROXY).into_iter().flat_map(|s| s.nodes());
        let hosts: BTreeSet<_> = hosts.collect();
        let hosts = others.iter().filter(|m| hosts.contains(&m.record.id));
        all.extend(hosts.filter_map(|m| proxy(m)).take(NEIGHBOURS));
    }
    // Test the WAN port only if there is another datacenter.
    let Some(wan) = wan else { return all };
    let servers = ring(wan);
    if servers.iter().any(|m| !wan.datacenter(m).eq_ignore_ascii_case(view.label.as_str())) {
        let chosen = servers.iter().take(MAX_SERVERS);
        all.extend(chosen.map(|m| (m.record.id, Port::Wan, m.record.addr)));
    }
    all
}

/// Tests concurrently whether this agent can reach the ports of the servers, and of the few members
/// that follow it in node ID order. Also returns the reasons for failures that this host shows.
pub(super) async fn test(
    lan: &Dialer,
    wan: Option<&Dialer>,
) -> (Vec<PortTest>, BTreeSet<Obstacle>) {
    let pool = lan.handle.datacenters().map(|all| all.node().view());
    let mut tests = JoinSet::new();
    for (to, port, addr) in targets(&lan.handle.view(), pool.as_deref()) {
        let dialer = match wan {
            Some(wan) if port == Port::Wan => wan.clone(),
            _ => lan.clone(),
        };
        let in_pool = pool.as_ref().and_then(|view| view.member(to));
        let is_new = in_pool.is_some_and(|m| m.record.protocol.1 >= REPORTS_SINCE);
        tests.spawn(async move {
            let run = async {
                match port {
                    Port::Gossip => send_datagrams(&dialer, to, addr).await,
                    Port::Wan if is_new => send_datagrams(&dialer, to, addr).await,
                    Port::Server => dialer.greet_server(to, addr).await,
                    _ => dialer.knock(addr).await,
                }
            };
            let result = timeout(TEST_TIMEOUT, run).await.unwrap_or(Err(Reach::Unknown.into()));
            let OpenError { reach, text, shortage } = result.err().unwrap_or(Reach::Works.into());
            (PortTest { to, port, addr, reach, error: text }, shortage)
        });
    }
    let (mut all, shortages): (Vec<PortTest>, Vec<Option<Obstacle>>) =
        tests.join_all().await.into_iter().unzip();
    all.sort_by_key(|test| (test.port, test.addr));
    let mut obstacles = BTreeSet::from_iter(shortages.into_iter().flatten());
    for test in &all {
        // An answer from any port of a host shows that the route to it works.
        let mut of_host = all.iter().filter(|other| other.addr.ip() == test.addr.ip());
        if of_host.all(|other| other.reach == Reach::Unreachable) {
            obstacles.extend(routing::obstacle(test.addr));
        }
    }
    (all, obstacles)
}

async fn send_datagrams(dialer: &Dialer, to: NodeId, addr: SocketAddr) -> Result<(), OpenError> {
    let (mut session, _) = dialer.open(to, addr, SessionKind::DatagramTest).await?;
    for _ in 0..ROUNDS {
        (0..=ROUNDS).for_each(|n| dialer.sockets.send(addr, session.nonce, n == 0));
        sleep(ROUND_INTERVAL).await;
    }
    session.send(&[SMALL_DATAGRAMS, ROUNDS]).await.map_err(|_| Reach::Unknown)?;
    match session.receive::<[u8; 2]>(MAX_MESSAGE_BYTES).await.map_err(|_| Reach::Unknown)? {
        [0, 0] => Err(Reach::NoDatagrams.into()),
        [small, _] if small <= SMALL_DATAGRAMS / 4 * 3 => Err(Reach::Lossy.into()),
        [_, 0] => Err(Reach::NoLargeDatagrams.into()),
        _ => Ok(()),
    }
}

/// The receiving side of [`send_datagrams`]: reports how many datagrams have arrived.
pub(super) async fn count_datagrams(
    mut session: Session,
    counter: DatagramCounter,
) -> io::Result<()> {
    let sent: [u8; 2] = session.receive(MAX_MESSAGE_BYTES).await?;
    for _ in 0..LATE_ROUNDS {
        if counter.arrivals() != sent {
            sleep(ROUND_INTERVAL).await;
        }
    }
    session.send(&counter.arrivals()).await
}
