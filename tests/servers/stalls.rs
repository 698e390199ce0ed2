//! An agent whose event loop is blocked, as by a request that computes for a long time, still
//! sends heartbeats, votes, gossips and answers DNS queries.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream, UdpSocket},
    sync::mpsc,
    thread,
    time::Duration,
};

use net_tokio::{
    handle::AgentHandle,
    start::{Agent, AgentConfig},
};
use quorate_core::{Label, Name, NodeId, Role};
use tokio::{runtime, sync::oneshot};

use crate::support::{
    http::{request, request_with},
    lab, until,
};

const SOON: Duration = Duration::from_secs(60);
/// A query for the SOA record of `consul.`, behind its length for TCP.
const QUERY: &[u8] = b"\0\x18\0\x07\0\0\0\x01\0\0\0\0\0\0\x06consul\0\0\x06\0\x01";

/// An agent in this process, with an event loop of its own. Dropping it is like a crash.
struct Embedded {
    handle: AgentHandle,
    event_loop: runtime::Handle,
    _keeps_running: oneshot::Sender<()>,
}

impl Embedded {
    fn start(number: u8, role: Role) -> Self {
        let addr = |port| SocketAddr::from(([127, 0, 0, 10 + number], port));
        let name = Name::new(format!("n{number}")).unwrap();
        let mut config = AgentConfig::new(name, Label::new("dc1").unwrap(), addr(8301));
        config.role = role;
        config.http.addrs = vec![addr(8500)];
        config.server.session_ttl_min = Duration::from_secs(1);
        config.dns.addrs = vec![addr(8600)];
        if number > 1 {
            config.pool.retry_join = vec!["127.0.0.11".into()];
            config.pool.retry_interval = Duration::from_secs(1);
        }
        let (started, agent) = mpsc::channel();
        let run = async move {
            let agent = Agent::start(config).await.unwrap();
            let (keeps_running, stop) = oneshot::channel();
            let handle = agent.handle().clone();
            let event_loop = runtime::Handle::current();
            started.send(Self { handle, event_loop, _keeps_running: keeps_running }).unwrap();
            let _ = stop.await;
        };
        let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
        thread::spawn(move || runtime.block_on(run));
        agent.recv().unwrap()
    }

    /// Blocks the event loop until the result is dropped.
    fn stall(&self) -> mpsc::SyncSender<()> {
        let (stall, signals) = mpsc::sync_channel(0);
        self.event_loop.spawn(async move { signals.into_iter().count() });
        stall.send(()).unwrap();
        stall
    }

    /// The leader and its term.
    fn leader(&self) -> Result<(NodeId, u64), String> {
        self.handle.view().lead().map(|(id, lead)| (id, lead.term)).ok_or("no leader".into())
    }
}

#[test]
fn a_stalled_agent_gossips_and_answers_dns() {
    let Some(_lab) = lab!() else { return };
    let first = Embedded::start(1, Role::Client);
    let _stall = first.stall();
    let _second = Embedded::start(2, Role::Client);
    until("the join", SOON, || first.handle.view().by_name("n2").map(drop).ok_or(String::new()));

    let dns = first.handle.info.dns_addrs[0];
    let mut tcp = TcpStream::connect(dns).unwrap();
    tcp.set_read_timeout(Some(SOON)).unwrap();
    tcp.write_all(QUERY).unwrap();
    tcp.read_exact(&mut [0; 14]).expect("an answer over TCP");
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    udp.set_read_timeout(Some(SOON)).unwrap();
    udp.send_to(&QUERY[2..], dns).unwrap();
    udp.recv(&mut [0; 512]).expect("an answer over UDP");
}

/// Three servers, of which the last one leads.
fn servers() -> Vec<Embedded> {
    let role = Role::Server { port: 8300, expect: 3, bootstrap: false };
    let mut all = Vec::from_iter((1..=3).map(|number| Embedded::start(number, role)));
    let ((leader, _), _) = until("all know the leader", SOON, || {
        let leader = all[0].leader();
        if all.iter().all(|server| server.leader() == leader) { leader } else { Err(String::new()) }
    });
    all.sort_by_key(|server| server.handle.info.id == leader);
    all
}

#[test]
fn a_stalled_leader_stays_in_office_but_not_forever() {
    let Some(_lab) = lab!() else { return };
    let all = servers();
    let before = all[0].leader().unwrap();
    let _stall = all[2].stall();
    // This is twice the longest election timeout.
    thread::sleep(Duration::from_secs(4));
    assert_eq!(all[0].leader(), Ok(before));
    until("an election", SOON, || match all[0].leader()? {
        (leader, _) if leader == before.0 => Err("the same leader".into()),
        _ => Ok(()),
    });
}

#[test]
fn a_stalled_follower_takes_part_in_an_election() {
    let Some(_lab) = lab!() else { return };
    let mut all = servers();
    let (_, term) = all[0].leader().unwrap();
    let _stall = all[1].stall();
    drop(all.pop());
    // A new leader begins its term with a log entry, even if it is too busy to announce itself.
    let Embedded { handle, event_loop, .. } = &all[0];
    until("an election", SOON, || {
        match event_loop.block_on(handle.store().log_end(handle.info.id)) {
            Some((end, _)) if end.term > term => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn a_stall_of_the_leader_does_not_count_against_a_session() {
    let Some(_lab) = lab!() else { return };
    let server = Embedded::start(1, Role::Server { port: 8300, expect: 1, bootstrap: false });
    until("a leader", SOON, || server.leader());
    let http = SocketAddr::from(([127, 0, 0, 11], 8500));
    let made = request_with(http, "PUT", "/v1/session/create", br#"{"TTL": "3s"}"#).unwrap().json();
    let renewal = format!("/v1/session/renew/{}", made["ID"].as_str().unwrap());
    let stall = server.stall();
    // A session lives for twice its TTL.
    thread::sleep(Duration::from_secs(8));
    drop(stall);
    assert_eq!(request(http, "PUT", &renewal).unwrap().status, 200);
}
