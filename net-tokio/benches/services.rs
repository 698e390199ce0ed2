//! `cargo bench -p net-tokio`: what a lookup over DNS costs, and how much memory services take.
//!
//! 1,000 nodes offer 100,000 instances. The first table has the resident memory of this process,
//! which contains the catalog and its index, as in an agent. The second one has the time from a
//! packet to its reply, without sockets, and its ratio to the lookup of a node.
#![expect(clippy::disallowed_methods, reason = "measures real processes")]

use std::{net::SocketAddr, sync::Arc, time::Duration};

use net_tokio::{
    catalog::{
        record::{CheckRecord, CheckStatus, ServiceRecord},
        view::{AgentInfo, Member, Status, View},
    },
    dns::{DnsConfig, Responder, Transport, Zone, reply_to_packet},
    handle::AgentHandle,
    pool::driver::Publisher,
    servers::access::AccessConfig,
};
use quorate_core::{
    Command, Config, Durable, Instant, Label, Name, Node, NodeId, Pairs, Record, Role,
    catalog::{CatalogCopy, Entry, RecordKey, Top},
};

const NODES: u32 = 1000;
const INSTANCES_PER_NODE: u32 = 100;
/// Number of instances of the service `large`.
const LARGE: u32 = 4000;
const ROUNDS: u32 = 20_000;

type AnyError = Box<dyn std::error::Error>;
type Sets = Vec<(NodeId, Top, Vec<Entry>)>;

fn id(node: u32) -> NodeId {
    let mut bytes = [1; 16];
    bytes[..4].copy_from_slice(&node.to_be_bytes());
    NodeId::from_random(bytes)
}

fn addr(node: u32) -> SocketAddr {
    SocketAddr::from(((0x0a00_0001 + node).to_be_bytes(), 8301))
}

fn node(number: u32) -> Result<Node, AnyError> {
    let config = Config {
        name: Name::new(format!("node-{number}"))?,
        addr: addr(number),
        label: Label::new("dc1")?,
        keys: None,
        role: Role::Client,
        tags: Pairs::default(),
        meta: Pairs::default(),
        durable: Durable::new(id(number)),
        rejoin_after_leave: false,
        tuning: Arc::default(),
        limits: Arc::default(),
    };
    let mut node = Node::new(config, [1; 32], Instant::ZERO)?;
    while let Some(save) = node.poll_persist() {
        node.handle_persisted(Instant::ZERO, save.token);
    }
    Ok(node)
}

/// Builds the catalog records of one service instance and, with `has_check`, of its health check.
fn instance(name: &str, number: u32, has_check: bool) -> Result<Vec<Entry>, AnyError> {
    let id = format!("{name}-{number}");
    let service = ServiceRecord {
        name: name.to_owned(),
        tags: vec!["v1".to_owned(), "production".to_owned()],
        port: 8080,
        ..ServiceRecord::default()
    };
    let mut entries = vec![(RecordKey::service(&id)?, Some(service.encode()?))];
    if has_check {
        let check = CheckRecord {
            name: format!("Service '{name}' check"),
            service_id: id.clone(),
            status: CheckStatus::Passing,
            output: "HTTP GET http://127.0.0.1:8080/health: 200 OK Output: ok".to_owned(),
            kind: "http".to_owned(),
            ..CheckRecord::default()
        };
        let key = RecordKey::check(&format!("service:{id}"))?;
        entries.push((key, Some(check.encode()?)));
    }
    Ok(entries)
}

/// Builds a catalog with the instances of all nodes, encoded as an agent saves it on disk.
fn catalog(has_checks: bool) -> Result<Vec<u8>, AnyError> {
    let mut all = Sets::new();
    for number in 1..=NODES {
        let mut changes = Vec::new();
        for i in 0..INSTANCES_PER_NODE {
            let at = (number - 1) * INSTANCES_PER_NODE + i;
            let name = match at {
                0 => "single".to_owned(),
                _ if i > 0 && i <= LARGE / NODES => "large".to_owned(),
                _ => format!("service-{}", at % 9973),
            };
            changes.extend(instance(&name, at, has_checks)?);
        }
        let mut owner = node(number)?;
        owner.command(Instant::ZERO, Command::SetRecords { changes, replace: true })?;
        let sets: Sets = postcard::from_bytes(&postcard::to_allocvec(&owner.catalog().copy())?)?;
        all.extend(sets);
    }
    Ok(postcard::to_allocvec(&all)?)
}

fn members() -> Result<Vec<Member>, AnyError> {
    let member = |n| {
        let record = Record::of_client(id(n), Name::new(format!("node-{n}"))?, addr(n));
        Ok(Member::new(Arc::new(record), Status::Alive))
    };
    (0..=NODES).map(member).collect()
}

/// Resident memory of this process in MB.
fn resident_mb() -> Result<f64, AnyError> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).ok_or("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<f64>()? * 1024.0 / 1e6)
}

fn responder(view: View) -> Result<Arc<Responder>, AnyError> {
    let info = AgentInfo {
        version: "0.1.0".to_owned(),
        revision: String::new(),
        name: Name::new("node-0")?,
        id: id(0),
        label: Label::new("dc1")?,
        encrypted: false,
        role: Role::Client,
        advertise: addr(0),
        domain: "consul".to_owned(),
        alt_domain: None,
        translates: false,
        dns_addrs: Vec::new(),
        http_addrs: Vec::new(),
        https_addrs: Vec::new(),
        grpc: Default::default(),
        http_sockets: Vec::new(),
    };
    let zone = Zone::new(&info, DnsConfig::default())?;
    Ok(Arc::new(Responder::new(AgentHandle::new(info, view, AccessConfig::default()).0, zone, 1)))
}

/// A query without EDNS.
fn query(name: &str, kind: u8) -> Vec<u8> {
    let mut packet = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        packet.push(label.len() as u8);
        packet.extend_from_slice(label.as_bytes());
    }
    packet.extend([0, 0, kind, 0, 1]);
    packet
}

/// The time of a lookup in microseconds. Takes the best of several runs, since noise only adds
/// time.
async fn time_us(responder: &Arc<Responder>, name: &str, kind: u8) -> Result<f64, AnyError> {
    let packet = query(name, kind);
    let mut best = f64::INFINITY;
    for _ in 0..10 {
        let began = std::time::Instant::now();
        for _ in 0..ROUNDS / 10 {
            let reply = reply_to_packet(responder, &packet, addr(0), Transport::Udp).await;
            let answers = reply.ok_or("no reply")?[7];
            if answers == 0 {
                return Err(format!("no answer for {name}").into());
            }
        }
        best = best.min(began.elapsed().as_secs_f64() * 1e6 / f64::from(ROUNDS / 10));
    }
    Ok(best)
}

async fn measure(has_checks: bool) -> Result<(), AnyError> {
    // Another process makes the catalog, so that its memory does not count here.
    let program = std::env::current_exe()?;
    let made = std::process::Command::new(program).arg(format!("make={has_checks}")).output()?;
    let copy: CatalogCopy = postcard::from_bytes(&made.stdout)?;
    drop(made);
    let mut agent = node(0)?;
    agent.restore_catalog(copy);
    let publisher = Publisher::new(&mut agent, Label::new("dc1")?, Duration::ZERO);
    let mut view = View::clone(&publisher.published().view.load());
    members()?.into_iter().for_each(|m| view.set_member(m.record.id, Some(m)));
    let count =
        agent.catalog().owners().map(|id| agent.catalog().records(id).count()).sum::<usize>();
    println!("{count} records: {:.1} MB resident\n", resident_mb()?);
    let responder = responder(view)?;
    println!("{:<24} {:>6} {:>8} {:>6}", "lookup", "type", "us", "ratio");
    let mut node_us = None;
    for name in ["node-7.node", "single.service", "service-7.service", "large.service"] {
        for (kind, code) in [("A", 1), ("SRV", 33)] {
            if name.ends_with("node") && kind == "SRV" {
                continue;
            }
            let us = time_us(&responder, &format!("{name}.consul"), code).await?;
            let ratio = us / *node_us.get_or_insert(us);
            println!("{name:<24} {kind:>6} {us:>8.2} {ratio:>6.2}");
        }
    }
    println!();
    drop((publisher, agent));
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), AnyError> {
    // Look up arguments by name, because `cargo bench` adds some of its own.
    let argument = |name: &str| {
        std::env::args().find_map(|a| Some(a.strip_prefix(name)?.strip_prefix('=')? == "true"))
    };
    if let Some(has_checks) = argument("make") {
        use std::io::Write;
        return Ok(std::io::stdout().write_all(&catalog(has_checks)?)?);
    }
    if let Some(has_checks) = argument("measure") {
        return measure(has_checks).await;
    }
    // Run each measurement in a new process, because the allocator may keep freed memory, which
    // would count towards the next measurement.
    for has_checks in [false, true] {
        let program = std::env::current_exe()?;
        let argument = format!("measure={has_checks}");
        std::process::Command::new(program).arg(argument).status()?;
    }
    Ok(())
}
