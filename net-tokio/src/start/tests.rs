//! Tests with several agents in one process, on free ports of 127.0.0.1.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
};

use quorate_agent::services::{ServiceDefinition, ServiceFields};
use quorate_base::persist::{CATALOG, load_catalog};
use quorate_catalog::view::{Member, Status};
use quorate_core::{
    Counter, Label, Name, Tuning,
    wire::{Key, Keyring},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::{Instant, sleep},
};

use super::*;

/// Generous timeout, so that a busy machine does not fail the tests.
const TIMEOUT: Duration = Duration::from_secs(30);

fn config(name: &str) -> AgentConfig {
    let addr = (Ipv4Addr::LOCALHOST, 0).into();
    let mut c = AgentConfig::new(Name::new(name).unwrap(), Label::new("dc1").unwrap(), addr);
    c.pool.tuning = Tuning {
        probe_interval: Duration::from_millis(200),
        probe_timeout: Duration::from_millis(100),
        gossip_interval: Duration::from_millis(50),
        ..Tuning::default()
    };
    c.pool.retry_interval = Duration::from_millis(100);
    c
}

async fn start(name: &str) -> Agent {
    Agent::start(config(name)).await.unwrap()
}

fn gossip(a: &Agent) -> SocketAddr {
    a.handle().info.advertise
}

fn status(a: &Agent, name: &str) -> Option<Status> {
    a.handle().view().by_name(name).map(|m| m.status)
}

/// Waits until `look` finds something.
async fn found<T>(what: &str, look: impl Fn() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "not found: {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// Waits until the member `name` has the status `want` in the view of `a`.
async fn until(a: &Agent, name: &str, want: Status) -> Member {
    let member = || a.handle().view().by_name(name).filter(|m| m.status == want).cloned();
    found(&format!("{name} as {want:?}"), member).await
}

/// A cluster of two agents.
async fn pair() -> (Agent, Agent) {
    let a = start("n1").await;
    let b = start("n2").await;
    a.handle().join(gossip(&b)).await.unwrap();
    until(&a, "n2", Status::Alive).await;
    until(&b, "n1", Status::Alive).await;
    (a, b)
}

#[tokio::test]
async fn three_agents_join_and_one_leaves() {
    let (a, mut b) = pair().await;
    let c = start("n3").await;
    c.handle().join(gossip(&a)).await.unwrap();
    for agent in [&a, &b, &c] {
        for name in ["n1", "n2", "n3"] {
            let m = until(agent, name, Status::Alive).await;
            assert_eq!(m.record.tags.get("build"), Some(env!("CARGO_PKG_VERSION")));
        }
        assert_eq!(agent.handle().view().nodes().count(), 3);
    }
    let started = Instant::now();
    let confirmed = b.handle().leave().await.unwrap();
    assert!(confirmed > 0);
    // The agent that left still answers for a short time, and lists itself as left.
    assert_eq!(status(&b, "n2"), Some(Status::Left));
    assert_eq!(b.stopped().await, Stopped::Left { confirmed });
    assert!(started.elapsed() < TIMEOUT);
    assert_eq!(
        b.handle().join(gossip(&a)).await,
        Err(quorate_agent::pool::node::RequestError::Stopped)
    );
    for agent in [&a, &c] {
        until(agent, "n2", Status::Left).await;
    }
    for agent in [a, b, c] {
        agent.shutdown().await;
    }
}

#[tokio::test]
async fn a_single_agent_leaves_at_once() {
    let mut a = start("n1").await;
    let view = a.handle().view();
    assert_eq!((view.index > 0, status(&a, "n1")), (true, Some(Status::Alive)));
    assert_eq!(a.handle().leave().await, Ok(0));
    assert_eq!(a.stopped().await, Stopped::Left { confirmed: 0 });
    a.shutdown().await;
}

#[tokio::test]
async fn no_waiting_task_keeps_an_old_view() {
    let mut c = config("n1");
    c.http.addrs = vec![(Ipv4Addr::LOCALHOST, 0).into()];
    let a = Agent::start(c).await.unwrap();
    let b = start("n2").await;
    let first = std::sync::Arc::downgrade(&a.handle().view());
    a.handle().join(gossip(&b)).await.unwrap();
    found("the catalog", || a.handle().view().is_synced.then_some(())).await;
    let mut waiting = TcpStream::connect(a.handle().info.http_addrs[0]).await.unwrap();
    let index = a.handle().view().index;
    let request = format!("GET /v1/health/service/db?index={index} HTTP/1.0\r\n\r\n");
    waiting.write_all(request.as_bytes()).await.unwrap();
    let second = std::sync::Arc::downgrade(&a.handle().view());
    sleep(Duration::from_millis(100)).await;
    b.handle().leave().await.unwrap();
    found("their end", || (first.strong_count() + second.strong_count() == 0).then_some(())).await;
    assert!(waiting.try_read(&mut [0]).is_err(), "the query has ended");
}

fn on_disk(name: &str, dir: &Path, port: u16) -> AgentConfig {
    let mut c = config(name);
    c.data_dir = Some(dir.to_owned());
    c.pool.bind.set_port(port);
    c
}

/// Size of the larger state file. It grows with the number of known peers.
fn saved_bytes(dir: &Path) -> u64 {
    let size = |slot| std::fs::metadata(dir.join(slot)).map_or(0, |m| m.len());
    size("state.0").max(size("state.1"))
}

/// Waits until the known peers are on disk.
async fn until_saved(dir: &Path, empty: u64) {
    found("peers on disk", || (saved_bytes(dir) > empty).then_some(())).await;
}

#[tokio::test]
async fn an_agent_rejoins_after_a_crash_but_not_after_a_leave() {
    let tmp = tempfile::tempdir().unwrap();
    let a = start("n1").await;
    let b = Agent::start(on_disk("n2", tmp.path(), 0)).await.unwrap();
    let id = b.handle().info.id;
    let port = gossip(&b).port();
    let empty = saved_bytes(tmp.path());
    b.handle().join(gossip(&a)).await.unwrap();
    let first = until(&a, "n2", Status::Alive).await.record.version.generation;
    until_saved(tmp.path(), empty).await;
    b.shutdown().await;

    let mut b = Agent::start(on_disk("n2", tmp.path(), port)).await.unwrap();
    assert_eq!(b.handle().info.id, id);
    until(&b, "n1", Status::Alive).await;
    let is_new = |m: &Member| m.status == Status::Alive && m.record.version.generation > first;
    found("n2 again", || a.handle().view().by_name("n2").filter(|m| is_new(m)).cloned()).await;

    b.handle().leave().await.unwrap();
    b.stopped().await;
    b.shutdown().await;
    until(&a, "n2", Status::Left).await;
    let mut b = Agent::start(on_disk("n2", tmp.path(), port)).await.unwrap();
    sleep(Duration::from_millis(500)).await;
    assert_eq!(status(&b, "n1"), None);

    b.handle().join(gossip(&a)).await.unwrap();
    until_saved(tmp.path(), empty).await;
    b.handle().leave().await.unwrap();
    b.stopped().await;
    b.shutdown().await;
    let mut again = on_disk("n2", tmp.path(), port);
    again.rejoin_after_leave = true;
    let b = Agent::start(again).await.unwrap();
    until(&b, "n1", Status::Alive).await;
    b.shutdown().await;
    a.shutdown().await;
}

#[tokio::test]
async fn a_failed_member_can_be_marked_as_left() {
    let (a, b) = pair().await;
    b.shutdown().await;
    until(&a, "n2", Status::Failed).await;
    let unknown = a.handle().force_leave(Name::new("x").unwrap(), false).await.unwrap_err();
    assert_eq!(unknown.to_string(), "No node found with name 'x'");
    a.handle().force_leave(Name::new("n2").unwrap(), false).await.unwrap();
    until(&a, "n2", Status::Left).await;
    a.shutdown().await;
}

#[tokio::test]
async fn an_agent_knows_the_key_that_it_uses() {
    let ring = |byte| Keyring::new(Key::new(&[byte; 32]).unwrap());
    let mut c = config("n1");
    c.keys = Some(ring(1));
    let a = Agent::start(c).await.unwrap();
    assert!(a.handle().encrypts_with(&ring(1)) && !a.handle().encrypts_with(&ring(2)));
    a.shutdown().await;
}

/// If `force-leave` marked a live member as left, all members would briefly drop its services.
#[tokio::test]
async fn a_living_member_is_never_marked_as_left() {
    let (a, b) = pair().await;
    let before = until(&a, "n2", Status::Alive).await.record.version;
    for prune in [false, true] {
        assert_eq!(a.handle().force_leave(Name::new("N2").unwrap(), prune).await, Ok(false));
    }
    let after = until(&a, "n2", Status::Alive).await.record.version;
    assert!(after > before);
    // The generation, a counter that rises when a member restarts or returns after a leave, is
    // unchanged. So n2 did not leave and come back.
    assert_eq!(after.generation, before.generation);
    b.shutdown().await;
    a.shutdown().await;
}

#[tokio::test]
async fn a_failed_start_join_stops_the_agent_and_retry_join_continues() {
    // Bound, but not listening: the port refuses connections, and no other process can take it.
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let addr = refusing.local_addr().unwrap();
    let mut c = config("n1");
    c.pool.start_join = vec![addr.to_string()];
    let mut a = Agent::start(c).await.unwrap();
    let stopped = a.stopped().await;
    assert!(!stopped.is_wanted());
    assert!(stopped.to_string().contains(&format!("{addr}: connection refused")), "{stopped}");
    a.shutdown().await;

    let mut c = config("n1");
    c.pool.retry_join = vec![addr.to_string()];
    c.pool.retry_max = 2;
    let mut a = Agent::start(c.clone()).await.unwrap();
    assert_eq!(a.stopped().await, Stopped::RetryJoinExhausted { attempts: 2 });
    a.shutdown().await;

    c.pool.retry_max = 0;
    let a = Agent::start(c).await.unwrap();
    let mut late = config("n2");
    late.pool.bind = addr;
    drop(refusing);
    let b = Agent::start(late).await.unwrap();
    until(&b, "n1", Status::Alive).await;
    a.shutdown().await;
    b.shutdown().await;
}

#[tokio::test]
async fn errors_at_startup_name_the_value_and_the_flag() {
    let tmp = tempfile::tempdir().unwrap();
    let a = Agent::start(on_disk("n1", tmp.path(), 0)).await.unwrap();
    let mut taken = config("n2");
    taken.pool.bind = gossip(&a);
    let mut elsewhere = config("n2");
    elsewhere.pool.bind = "192.0.2.1:0".parse().unwrap();
    let mut http = config("n2");
    let busy = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    http.http.addrs = vec![busy.local_addr().unwrap()];
    let mut target = config("n2");
    target.pool.retry_join = vec!["a b".to_owned()];
    let mut nowhere = config("n2");
    nowhere.pool.advertise = "0.0.0.0:8301".parse().unwrap();
    let full = on_disk("n2", Path::new("/dev/null/x"), 0);
    for (c, words) in [
        (taken, vec![gossip(&a).to_string(), "-serf-lan-port".into()]),
        (elsewhere, vec!["192.0.2.1:0".into(), "-bind".into()]),
        (http.clone(), vec![http.http.addrs[0].to_string(), "-http-port".into()]),
        (target, vec!["'a b'".into(), "retry_join".into()]),
        (nowhere, vec!["0.0.0.0:8301".into()]),
        (full, vec!["/dev/null/x".into(), "-data-dir".into()]),
        (on_disk("n2", tmp.path(), 0), vec!["in use".into()]),
    ] {
        let e = Agent::start(c).await.err().map(|e| e.to_string()).unwrap_or_default();
        for word in words {
            assert!(e.contains(&word), "{word} is not in: {e}");
        }
    }
    a.shutdown().await;
}

#[tokio::test]
async fn a_busy_port_is_taken_when_it_is_free() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let busy = other.local_addr().unwrap();
    let mut c = config("n1");
    c.http.addrs = vec![busy, (Ipv4Addr::LOCALHOST, 0).into()];
    let agent = Agent::start(c).await.unwrap();
    assert_eq!(agent.handle().info.http_addrs.len(), 1);
    drop(other);
    let start = Instant::now();
    let mut stream = loop {
        match TcpStream::connect(busy).await {
            Ok(stream) => break stream,
            Err(e) => assert!(start.elapsed() < TIMEOUT, "{e}"),
        }
        sleep(Duration::from_millis(1)).await;
    };
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("Consul Agent"), "{answer}");
    agent.shutdown().await;
}

#[tokio::test]
async fn garbage_and_half_open_streams_do_no_harm() {
    let (a, b) = pair().await;
    let to = gossip(&a);
    let before = a.handle().view();
    let mut seed = 1_u64;
    let mut junk = |len: usize| -> Vec<u8> {
        let step = |_| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 56) as u8
        };
        (0..len).map(step).collect()
    };
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for len in 0..600 {
        udp.send_to(&junk(len * 7 % 2000), to).await.unwrap();
    }
    // Open more gossip streams than the agent accepts. Half of them send garbage, the others
    // nothing.
    let mut half_open = Vec::new();
    for i in 0..300 {
        let s = TcpStream::connect(to).await.unwrap();
        if i % 2 == 0 {
            let _ = s.try_write(&junk(100));
        }
        half_open.push(s);
    }
    let mut last = half_open.pop().unwrap();
    let ended = timeout(TIMEOUT, last.read(&mut [0; 64])).await;
    assert!(matches!(ended, Ok(Ok(0) | Err(_))), "{ended:?}");
    let stats = a.handle().stats().await.unwrap();
    assert!(stats.get(Counter::DropNotOurs) + stats.get(Counter::DropChecksum) > 0);
    drop(half_open);

    let c = start("n3").await;
    let started = Instant::now();
    while let Err(e) = c.handle().join(to).await {
        assert!(started.elapsed() < TIMEOUT, "{e}");
        sleep(Duration::from_millis(100)).await;
    }
    until(&a, "n3", Status::Alive).await;
    until(&b, "n3", Status::Alive).await;
    assert_eq!(status(&a, "n2"), Some(Status::Alive));
    // The flood can crowd out probes. A member is then suspected, and refutes that with a higher
    // incarnation, which changes nothing in the catalog.
    let after = a.handle().view();
    for name in ["n1", "n2"] {
        let [before, after] = [&before, &after].map(|view| {
            let member = view.by_name(name).unwrap().clone();
            let mut record = Arc::unwrap_or_clone(member.record);
            record.version.incarnation = 0;
            Member { record: Arc::new(record), suspect: false, is_degraded: false, ..member }
        });
        assert_eq!(before, after);
    }
    for agent in [a, b, c] {
        agent.shutdown().await;
    }
}

#[tokio::test]
async fn a_shutdown_releases_all_ports_and_files() {
    let tmp = tempfile::tempdir().unwrap();
    let mut c = on_disk("n1", tmp.path(), 0);
    c.dns.addrs = vec![(Ipv4Addr::LOCALHOST, 0).into()];
    c.http.addrs = vec![(Ipv4Addr::LOCALHOST, 0).into()];
    for _ in 0..3 {
        let a = Agent::start(c.clone()).await.unwrap();
        let info = Arc::clone(&a.handle().info);
        assert!(info.dns_addrs[0].port() != 0 && info.http_addrs[0].port() != 0);
        a.shutdown().await;
        c.pool.bind = info.advertise;
        c.dns.addrs = info.dns_addrs.clone();
        c.http.addrs = info.http_addrs.clone();
    }
}

/// If the node drops events because its queue is full, the member list is still complete.
#[tokio::test]
async fn the_member_list_is_complete_after_dropped_events() {
    use quorate_core::wire::{Envelope, Message, append_message};
    use quorate_core::{Claim, NodeId, Record, Statement, Version};
    let mut c = config("n1");
    c.limits.events = 16;
    let a = Agent::start(c).await.unwrap();
    let b = start("other").await;
    a.handle().join(gossip(&b)).await.unwrap();
    let mut envelope = Envelope::new(Label::new("dc1").unwrap(), None);
    let mut datagram = Vec::new();
    envelope.begin(&mut datagram);
    for n in 2..=50u8 {
        let record = Record {
            version: Version { generation: 1, incarnation: 0 },
            ..Record::of_client(
                NodeId::from_bytes([n; 16]),
                Name::new(format!("n{n}")).unwrap(),
                SocketAddr::from(([127, 0, 9, n], 9)),
            )
        };
        let claim = Claim { record: Arc::new(record), statement: Statement::Alive };
        append_message(&Message::Claim(claim), &mut datagram);
    }
    envelope.finish(&mut datagram);
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&datagram, gossip(&a)).await.unwrap();
    found("50 nodes", || (a.handle().view().nodes().count() >= 50).then_some(())).await;
    let stats = a.handle().stats().await.unwrap();
    assert!(stats.get(Counter::EventsLost) >= 33, "{}", stats.get(Counter::EventsLost));
    a.shutdown().await;
    b.shutdown().await;
}

#[tokio::test]
async fn an_agent_that_is_to_join_waits_for_the_services_of_others() {
    let a = start("n1").await;
    let mut c = config("n2");
    c.pool.retry_join = vec!["127.0.0.1:1".to_owned()];
    let b = Agent::start(c).await.unwrap();
    let is_complete = |agent: &Agent| agent.handle().is_complete(&agent.handle().view());
    assert!(is_complete(&a) && !is_complete(&b));
    a.handle().join(gossip(&b)).await.unwrap();
    found("all services", || is_complete(&b).then_some(())).await;
    a.shutdown().await;
    b.shutdown().await;
}

fn service(id: &str) -> ServiceDefinition {
    let id = Some(id.to_owned());
    let name = Some("web".to_owned());
    ServiceDefinition::new(ServiceFields { id, name, ..ServiceFields::default() }).unwrap()
}

/// Waits until the copy of the catalog in this directory mentions `id`.
async fn until_copied(dir: &Path, id: &str) {
    let has_id = || format!("{:?}", load_catalog(dir)).contains(id).then_some(());
    found(id, has_id).await;
}

#[tokio::test]
async fn services_of_other_agents_survive_a_restart_without_them() {
    let dir = tempfile::tempdir().unwrap();
    let keeps = || AgentConfig { data_dir: Some(dir.path().to_owned()), ..config("n2") };
    let a = start("n1").await;
    let b = Agent::start(keeps()).await.unwrap();
    a.handle().join(gossip(&b)).await.unwrap();
    a.handle().local().register(service("web-of-n1"), false).await.unwrap();
    until_copied(dir.path(), "web-of-n1").await;
    a.shutdown().await;
    b.shutdown().await;

    let b = Agent::start(keeps()).await.unwrap();
    b.handle().local().register(service("web-of-n2"), false).await.unwrap();
    b.shutdown().await;
    for id in ["web-of-n1", "web-of-n2"] {
        until_copied(dir.path(), id).await;
    }
    // A damaged copy of the catalog does not prevent the start.
    std::fs::write(dir.path().join(CATALOG), "damaged").unwrap();
    Agent::start(keeps()).await.unwrap().shutdown().await;
}

#[tokio::test]
async fn agents_that_restart_at_the_same_time_know_the_services_of_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut configs = ["n1", "n2"].map(config);
    let mut agents = Vec::new();
    for c in &mut configs {
        c.data_dir = Some(dir.path().join(c.name.as_str()));
        agents.push(Agent::start(c.clone()).await.unwrap());
        c.pool.bind = gossip(&agents[agents.len() - 1]);
    }
    agents[0].handle().join(gossip(&agents[1])).await.unwrap();
    agents[0].handle().local().register(service("web-of-n1"), false).await.unwrap();
    until_copied(&dir.path().join("n2"), "web-of-n1").await;
    for agent in agents {
        agent.shutdown().await;
    }
    let [first, second] = configs;
    let (first, second) = tokio::join!(Agent::start(first), Agent::start(second));
    let first = first.unwrap();
    let second = second.unwrap();
    let view = second.handle().view();
    let n1 = view.by_name("n1").expect("n2 answers requests before it has found n1");
    assert!(n1.is_passing() && view.services.of_node(n1.record.id).is_some());
    first.shutdown().await;
    second.shutdown().await;
}
