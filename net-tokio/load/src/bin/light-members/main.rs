//! Simulates a large cluster for one real agent, over UDP and TCP with gossip encryption.
//! `scripts/large-cluster` starts it in a network namespace in which all of 10.0.0.0/8 is local.
//!
//! Each simulated ("light") member has its own address and datagram key, answers probes, and
//! accepts the TCP connections by which peers notice a crash. All share one real
//! [`quorate_core::Node`], which answers joins and anti-entropy. In a real cluster, a member
//! receives on average as much as it sends. So for each ping, heartbeat, gossip datagram and
//! anti-entropy request of the agent, a simulated member sends one back.
//!
//! A real server can join, too, and is treated like the agent. Given that server's data directory,
//! the members sign with credentials of its authority, and enforce signatures.
//!
//! The program prints a line with node names and one with service names. Then it answers each line
//! of its input. `hosts` keeps replacing hosts, `checks` keeps flipping checks, and `rest` stops
//! either. `agrees` prints whether each agent has the same members and catalog. After `pause`, a
//! member pings the agent every 5 ms. Each further `pause` prints the longest time without an ack
//! since the one before, in milliseconds.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "measures real processes")]

mod authority;
mod cluster;
mod host;
mod streams;

use std::{cell::RefCell, path::Path, rc::Rc, time::Duration};

use quorate_host::net::DatagramSocket;
use tokio::{
    net::TcpListener,
    task::{LocalSet, spawn_blocking, spawn_local},
    time::{Instant, sleep, sleep_until},
};

use authority::Authority;
use cluster::{Cluster, STABLE_HOSTS};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;
type Shared = Rc<RefCell<Cluster>>;

/// The time in which as many hosts are replaced, or checks flipped, as there are: 1% per minute.
const TURNOVER: Duration = Duration::from_secs(6000);

/// Time between two of the pings that measure how long the real agent stops answering gossip.
const PING_INTERVAL: Duration = Duration::from_millis(5);

fn main() -> Result {
    let numbers: Vec<u32> =
        std::env::args().skip(1).take(2).filter_map(|a| a.parse().ok()).collect();
    let [members @ 200..=1_000_000, instances @ 0..=150] = numbers[..] else {
        return Err(
            "usage: light-members MEMBERS (200 to 1000000) INSTANCES_EACH (0 to 150) [DATA_DIR]"
                .into(),
        );
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, run(members, instances))
}

async fn run(members: u32, instances: u32) -> Result {
    let any = ([0; 4], host::PORT).into();
    let socket = Rc::new(DatagramSocket::bind(any)?);
    let listener = TcpListener::bind(any).await?;
    let mut authority = None;
    if let Some(data_dir) = std::env::args().nth(3) {
        authority = Some(Authority::of_server(Path::new(&data_dir), instances)?);
    }
    let cluster = Cluster::new(Rc::clone(&socket), members, instances, authority)?;
    let cluster = Rc::new(RefCell::new(cluster));
    spawn_local(receive(Rc::clone(&cluster), socket));
    spawn_local(streams::accept(Rc::clone(&cluster), listener));
    let names = (1..STABLE_HOSTS).map(host::name);
    println!("{}", names.collect::<Vec<_>>().join(" "));
    let hosts_with_services = if instances > 0 { 1..STABLE_HOSTS } else { 0..0 };
    let services = hosts_with_services.map(|n| host::service_on(n, 0));
    println!("{}", services.map(host::service_name).collect::<Vec<_>>().join(" "));
    let mut churning = None;
    let mut pinging = None;
    while let Some(line) = spawn_blocking(|| std::io::stdin().lines().next()).await? {
        let start = |count, change| Some(spawn_local(churn(Rc::clone(&cluster), count, change)));
        let next = match line?.as_str() {
            "hosts" => start(members, Cluster::replace_host),
            "checks" if instances > 0 => start(members * instances, Cluster::flip_check),
            "rest" | "agrees" => None,
            "pause" => {
                pinging.get_or_insert_with(|| spawn_local(ping(Rc::clone(&cluster))));
                println!("{}", cluster.borrow_mut().take_pause().as_millis());
                continue;
            }
            other => return Err(format!("unknown command: {other}").into()),
        };
        cluster.borrow_mut().is_churning = next.is_some();
        std::mem::replace(&mut churning, next).into_iter().for_each(|task| task.abort());
        println!("{}", cluster.borrow().agrees());
    }
    Ok(())
}

async fn receive(cluster: Shared, socket: Rc<DatagramSocket>) {
    let mut buffer = [0; 2048];
    loop {
        if let Ok(got) = socket.recv(&mut buffer).await
            && let Some(to) = got.to
        {
            cluster.borrow_mut().on_datagram(got.from, host::at(to), &buffer[..got.len]);
        }
    }
}

async fn ping(cluster: Shared) {
    loop {
        cluster.borrow_mut().ping();
        sleep(PING_INTERVAL).await;
    }
}

async fn churn(cluster: Shared, count: u32, change: fn(&mut Cluster) -> Result) {
    let mut at = Instant::now();
    loop {
        at += TURNOVER / count * cluster.borrow_mut().below(201) / 100;
        sleep_until(at).await;
        if let Err(e) = change(&mut cluster.borrow_mut()) {
            eprintln!("light-members: {e}");
            std::process::exit(1);
        }
    }
}
