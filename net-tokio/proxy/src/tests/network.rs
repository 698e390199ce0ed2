//! Tests of two proxies on a simulated network, with delays, partitions, a crash and half-closes.

use std::cell::RefCell;

use tokio::time::sleep;
use turmoil::{Builder, Sim, net};

use super::{super::plan::Address, *};

const CONNECTIONS: u64 = 6;

struct Simulated;

impl Network for Simulated {
    type Socket = Noted<net::TcpStream>;

    async fn connect((host, port): &Address, _: Option<Ipv4Addr>) -> io::Result<Self::Socket> {
        net::TcpStream::connect((host.as_str(), *port)).await.map(Noted::from)
    }
}

/// Adds a host with a proxy and a service. The service waits for its client to half-close, and then
/// sends all bytes back in reverse.
fn add_db(sim: &mut Sim<'_>, name: &'static str, setup: Setup) {
    sim.host(name, move || {
        let proxy = proxy(setup.clone());
        async move {
            let service = net::TcpListener::bind("127.0.0.1:7000").await?;
            tokio::spawn(async move {
                while let Ok((mut stream, _)) = service.accept().await {
                    tokio::spawn(async move {
                        let mut all = Vec::new();
                        stream.read_to_end(&mut all).await?;
                        all.reverse();
                        for part in all.chunks(9000) {
                            stream.write_all(part).await?;
                            sleep(Duration::from_millis(20)).await;
                        }
                        stream.shutdown().await
                    });
                }
            });
            let listener = net::TcpListener::bind("0.0.0.0:20999").await?;
            loop {
                let (stream, from) = listener.accept().await?;
                tokio::spawn(Arc::clone(&proxy).let_in::<Simulated>(
                    Noted::from(stream),
                    None,
                    from.ip(),
                ));
            }
        }
    });
}

/// Simulates connections from `web` to two hosts with `db`, and calls `faults` before each step.
/// Returns for each connection whether it completed, and asserts that incomplete ones were reset.
fn run(seed: u64, mut faults: impl FnMut(&mut Sim<'_>, u64)) -> Vec<bool> {
    let mut builder = Builder::new();
    builder.rng_seed(seed).tcp_capacity(1024).simulation_duration(Duration::from_secs(600));
    builder.tick_duration(Duration::from_millis(5)).max_message_latency(Duration::from_millis(60));
    let mut sim = builder.build();
    let ca = Ca::new();
    add_db(&mut sim, "one", ca.setup("db", &[7000]));
    add_db(&mut sim, "two", ca.setup("db", &[7000]));
    let web = proxy(ca.setup("web", &[]));
    let results = std::rc::Rc::new(RefCell::new(Vec::new()));
    let found = std::rc::Rc::clone(&results);
    sim.client("web", async move {
        let to_db = targets(&web, reach("db", &["one:20999".into(), "two:20999".into()]));
        let each = (0..CONNECTIONS).map(|n| {
            let web = Arc::clone(&web);
            let to_db = Arc::clone(&to_db);
            async move {
                sleep(Duration::from_millis(n * 150)).await;
                let (program, near) = duplex(30_000);
                let near = Noted::from(near);
                let was_reset = Arc::clone(&near.1);
                tokio::spawn(web.let_out::<Simulated>(
                    near,
                    ("web", to_db),
                    Duration::from_secs(2),
                ));
                let mut sent = bytes(seed + n, 1 + (seed * 7919 + n * 30_011) as usize % 150_000);
                let got = exchange(program, &sent, 20_000).await;
                sent.reverse();
                assert!(sent.starts_with(&got), "seed {seed}: other bytes have arrived");
                assert!(got == sent || was_reset.load(Relaxed), "seed {seed}: half looks like all");
                got == sent
            }
        });
        *found.borrow_mut() = each.collect::<tokio::task::JoinSet<_>>().join_all().await;
        Ok(())
    });
    for step in 0.. {
        faults(&mut sim, step);
        if sim.step().unwrap_or_else(|e| panic!("seed {seed}: {e}")) {
            break;
        }
    }
    results.take()
}

#[test]
fn a_cut_delays_connections_and_ends_none() {
    for seed in 0..12 {
        // `hold` models a partition, after which TCP retransmits. It lasts for a minute, far longer
        // than the connect timeout.
        let begin = 10 + seed * 17;
        let done = run(seed, |sim, step| match step.checked_sub(begin) {
            Some(0) => sim.hold("web", "one"),
            Some(12_000) => sim.release("web", "one"),
            _ => {}
        });
        assert_eq!(done, [true; CONNECTIONS as usize], "seed {seed}");
    }
}

#[test]
fn a_crash_breaks_only_its_own_connections_and_says_so() {
    let mut broken = 0;
    for seed in 0..12 {
        let done = run(seed, |sim, step| {
            if step == 30 + seed * 9 {
                sim.crash("one");
                sim.bounce("one");
            }
        });
        // At least three connections must complete despite the crash, because the host `two` stays
        // up.
        assert!(done.iter().filter(|is_done| **is_done).count() >= 3, "seed {seed}: {done:?}");
        broken += done.iter().filter(|is_done| !**is_done).count();
    }
    assert!(broken > 0, "no crash has hit a connection");
}
