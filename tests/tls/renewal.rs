//! Tests of a cluster that issues its own agent certificates (`auto_encrypt`). KV writes and DNS
//! lookups must keep working while TLS is turned on, and while certificates and CAs are rotated.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle, sleep},
    time::Duration,
};

use hickory_proto::rr::RecordType;

use crate::support::{Agent, Lab, Spec, dns, eventually, http, lab, quorate, until};

const SOON: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(10);
/// How many certificates the test waits for. Each lives for 6 s and is replaced after 2 s, so they
/// span ten lifetimes.
const CERTIFICATES: usize = 30;
const NODES: [(&str, &str); 5] = [
    ("server-1", "127.0.0.10"),
    ("server-2", "127.0.0.11"),
    ("server-3", "127.0.0.12"),
    ("client-1", "127.0.0.13"),
    ("client-2", "127.0.0.14"),
];

/// Background load: KV writes and DNS lookups through both client agents, like a program that knows
/// two addresses.
struct Load {
    stop: Arc<AtomicBool>,
    writes: JoinHandle<u64>,
    lookups: JoinHandle<u64>,
}

fn clients(port: u16) -> [SocketAddr; 2] {
    [NODES[3].1, NODES[4].1].map(|ip| SocketAddr::new(ip.parse().unwrap(), port))
}

impl Load {
    fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_writes = Arc::clone(&stop);
        let stop_lookups = Arc::clone(&stop);
        let writes = thread::spawn(move || {
            let mut number = 0;
            while !stop_writes.load(Ordering::Relaxed) {
                let path = format!("/v1/kv/n/{number}");
                until("a write", SOON, || {
                    let each = clients(8500).map(|to| http::request(to, "PUT", &path));
                    let done = each.iter().any(|r| r.as_ref().is_ok_and(|r| r.status == 200));
                    if done { Ok(()) } else { Err(format!("{each:?}")) }
                });
                number += 1;
                sleep(PAUSE);
            }
            number
        });
        let lookups = thread::spawn(move || {
            let mut number = 0;
            while !stop_lookups.load(Ordering::Relaxed) {
                let question = dns::question("web.service.consul", RecordType::A, None);
                let each = clients(8600).map(|to| dns::udp(to, &question));
                let found = each.iter().flatten().any(|answer| !answer.answers().is_empty());
                assert!(found, "lookup {number}: {each:?}");
                number += 1;
                sleep(PAUSE);
            }
            number
        });
        Self { stop, writes, lookups }
    }

    fn finish(self) -> (u64, u64) {
        self.stop.store(true, Ordering::Relaxed);
        (self.writes.join().unwrap(), self.lookups.join().unwrap())
    }
}

fn spec(lab: &Lab, n: usize, key: &str, settings: &str) -> Spec {
    let (name, ip) = NODES[n];
    let all = "leave_on_terminate = false retry_interval = \"1s\" \
               retry_join = [\"127.0.0.10\", \"127.0.0.11\"]";
    let spec = lab.agent(name, ip).arg(format!("-encrypt={key}"));
    let spec = spec.arg(format!("-hcl={all} {settings}"));
    if n < 3 { spec.arg("-server").arg("-bootstrap-expect=3") } else { spec }
}

/// Restarts agent `n` with other settings, and waits until it has rejoined and is ready.
fn restart(agents: &mut [Agent], n: usize, spec: &Spec) {
    agents[n].process.signal(rustix::process::Signal::TERM);
    assert!(agents[n].process.wait(SOON).is_some(), "{}", agents[n].tail());
    agents[n] = spec.start();
    let all = NODES.map(|(name, _)| (name, "alive"));
    agents[n].sees(&all, SOON);
    // Search the text, because the metric is missing until the server has loaded its store.
    let ready = r#""Name":"quorate.store_ready","Value":1"#;
    let is_ready = || n > 2 || agents[n].get("/v1/agent/metrics").body.contains(ready);
    eventually("a server is ready", SOON, is_ready);
}

#[test]
#[ignore = "needs about a minute"]
fn certificates_and_cas_change_without_an_outage() {
    let Some(lab) = lab!() else { return };
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let web = "service { name = \"web\" }";
    let plain = |n: usize| spec(&lab, n, &key, if n == 4 { web } else { "" });
    let mut agents: Vec<Agent> = (0..5).map(|n| plain(n).spawn()).collect();
    agents.iter_mut().for_each(Agent::ready);
    let all = NODES.map(|(name, _)| (name, "alive"));
    for agent in &agents {
        agent.sees(&all, SOON);
    }
    eventually("a leader", SOON, || agents[3].put("/v1/kv/first").status == 200);
    let load = Load::start();

    let issue = "auto_encrypt { allow_tls = true } \
                 connect { ca_config { leaf_cert_ttl = \"6s\" root_cert_ttl = \"30s\" } }";
    let strict = ["", "verify_server_hostname = true", "verify_incoming_rpc = true"];
    for round in 0..3 {
        let settings = format!("{issue} {}", strict[..=round].join(" "));
        (0..3).for_each(|n| restart(&mut agents, n, &spec(&lab, n, &key, &settings)));
        let want = "auto_encrypt { tls = true } verify_server_hostname = true \
                    ports { https = 8501 }";
        if round == 0 {
            for n in 3..5 {
                let web = if n == 4 { web } else { "" };
                restart(&mut agents, n, &spec(&lab, n, &key, &format!("{want} {web}")));
            }
        }
    }
    // Without a certificate, nobody reaches the servers any more.
    let stranger = lab.agent("stranger", "127.0.0.15").arg(format!("-encrypt={key}")).start();
    assert_eq!(stranger.run(&["join", "127.0.0.10"]).code, Some(0));
    let get = stranger.run(&["kv", "get", "first"]);
    assert!(get.stderr.contains("8300 fails: it closes the connection"), "{}", get.stderr);

    let file = lab.agent(NODES[3].0, NODES[3].1).data().join("certificates.pem");
    let parts = || {
        let text = fs::read_to_string(&file).unwrap();
        let parts: Vec<String> =
            text.split_inclusive("-----END CERTIFICATE-----\n").map(String::from).collect();
        (parts[0].clone(), parts[1..].concat())
    };
    let (_, first) = parts();
    let mut seen = BTreeSet::new();
    let mut cas = first.clone();
    until("ten lifetimes", 10 * SOON, || {
        let (own, now) = parts();
        seen.insert(own);
        cas = now;
        if seen.len() < CERTIFICATES { Err(format!("{}", seen.len())) } else { Ok(()) }
    });
    let old: Vec<_> = first.split_inclusive("-----END CERTIFICATE-----\n").collect();
    assert!(old.iter().all(|old| !cas.contains(old)), "{first}{cas}");
    // After the CA rotation, new TLS handshakes must work too: with a newly elected leader, and
    // with the HTTPS API.
    let leader = agents[3].get("/v1/status/leader").body;
    let leader = NODES.iter().position(|(_, ip)| leader.contains(ip)).unwrap();
    agents[leader].kill();
    eventually("a new leader", SOON, || agents[3].put("/v1/kv/last").status == 200);
    let ca = lab.write("ca.pem", &agents[3].get("/v1/connect/ca/roots?pem=true").body);
    let https = ["-http-addr=https://127.0.0.13:8501", &format!("-ca-file={}", ca.display())];
    let out = quorate(&[&["members"][..], &https].concat());
    assert!(out.stdout.contains("client-2"), "{}", out.stderr);

    let (writes, lookups) = load.finish();
    assert!(writes > 100 && lookups > 1000, "{writes} {lookups}");
    let keys = agents[3].get("/v1/kv/n/?keys").json();
    assert_eq!(keys.as_array().unwrap().len() as u64, writes);
}

/// All hosts are off for longer than a certificate lives.
#[test]
fn servers_elect_a_leader_after_their_certificates_have_expired() {
    let Some(lab) = lab!() else { return };
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let issue = "auto_encrypt { allow_tls = true } verify_server_hostname = true \
                 verify_incoming_rpc = true connect { ca_config { leaf_cert_ttl = \"5s\" } }";
    let want = "auto_encrypt { tls = true } verify_server_hostname = true";
    let start = || {
        let start = |n| spec(&lab, n, &key, if n < 3 { issue } else { want }).spawn();
        let mut agents: Vec<Agent> = (0..4).map(start).collect();
        agents.iter_mut().for_each(Agent::ready);
        eventually("a write", SOON, || agents[3].put("/v1/kv/a").status == 200);
        agents
    };
    let mut agents = start();
    agents.iter_mut().for_each(Agent::kill);
    sleep(Duration::from_secs(6));
    start();
}

/// Each datacenter has its own agent CA, which is rotated during the test. Requests between the
/// datacenters must work before and after the rotation.
#[test]
fn datacenters_accept_the_certificates_of_each_other() {
    let Some(lab) = lab!() else { return };
    let key = quorate(&["keygen"]).stdout.trim().to_owned();
    let issue = "auto_encrypt { allow_tls = true } verify_server_hostname = true \
                 verify_incoming_rpc = true \
                 connect { ca_config { leaf_cert_ttl = \"5s\" root_cert_ttl = \"25s\" } }";
    let start = |name: &str, ip: &str, datacenter: &str| {
        let spec = lab.agent(name, ip).server().arg(format!("-datacenter={datacenter}"));
        spec.arg(format!("-encrypt={key}")).arg(format!("-hcl={issue}")).start()
    };
    let here = start("one", "127.0.0.10", "dc1");
    let mut there = start("two", "127.0.0.11", "dc2");
    let cas = |agent: &Agent| agent.get("/v1/connect/ca/roots?pem=true").body;
    for agent in [&here, &there] {
        eventually("a certificate", SOON, || cas(agent).contains("CERTIFICATE"));
    }
    assert_ne!(cas(&here), cas(&there));
    assert_eq!(here.run(&["join", "-wan", "127.0.0.11"]).code, Some(0));
    let works = |there: &Agent| {
        for (agent, other) in [(&here, "dc2"), (there, "dc1")] {
            let path = format!("/v1/kv/a?dc={other}");
            eventually("the other datacenter answers", SOON, || agent.put(&path).status == 200);
        }
    };
    works(&there);
    let first = cas(&here);
    eventually("other authorities", SOON, || !cas(&here).contains(&first));
    // Restart a server to force new handshakes, which use certificates from the new CAs.
    there.kill();
    there = start("two", "127.0.0.11", "dc2");
    works(&there);
}
