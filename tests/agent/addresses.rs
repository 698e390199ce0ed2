//! Tests of addresses: defaults, templates, other ports, IPv6, hosts with several addresses, and an
//! agent that restarts with another address.

use std::{
    fs,
    net::{SocketAddr, TcpStream, UdpSocket},
    time::Duration,
};

use crate::support::{
    Agent, Lab, Process, binary, dns, eventually, http, lab, quorate, require, until,
};
use hickory_proto::rr::RecordType;

const SOON: Duration = Duration::from_secs(20);

/// Starts an agent with these arguments and waits until it answers over HTTP.
fn started(words: &[&str], http_at: &str) -> Process {
    let mut process = Process::start(binary::path(), words);
    let to = http_at.parse().expect("an address");
    until(http_at, SOON, || {
        assert_eq!(process.ended(), None, "{}", process.tail());
        http::request(to, "GET", "/v1/agent/self").map_err(|e| format!("{e}\n{}", process.tail()))
    });
    process
}

/// The addresses in the output of `members`.
fn shown(http_at: &str) -> Vec<String> {
    let out = quorate(&["members", &format!("-http-addr={http_at}")]);
    assert_eq!((out.code, out.stderr.as_str()), (Some(0), ""));
    let rows = out.stdout.lines().skip(1);
    rows.filter_map(|r| r.split_whitespace().nth(1).map(String::from)).collect()
}

/// The HTTPS certificate from `auto_encrypt` must also cover an IP address that the host gets while
/// the agent runs.
#[test]
#[ignore = "needs namespaces"]
fn certificates_of_the_cluster_are_for_all_addresses_of_a_host() {
    let Some(lab) = lab!(private) else { return };
    let key = quorate(&["keygen"]).stdout;
    let settings = "auto_encrypt { allow_tls = true } ports { https = 8501 } \
                    addresses { https = \"0.0.0.0\" }";
    let agent = lab.agent("agent-one", "127.0.0.10").server().arg(format!("-hcl={settings}"));
    let agent = agent.arg(format!("-encrypt={}", key.trim())).start();
    let members = |address: &str| {
        let roots = agent.get("/v1/connect/ca/roots?pem=true");
        let ca = format!("-ca-file={}", lab.write("ca.pem", &roots.body).display());
        let out = quorate(&["members", &format!("-http-addr=https://{address}:8501"), &ca]);
        if out.code == Some(0) { Ok(()) } else { Err(out.stderr) }
    };
    until("the first address", SOON, || members("127.0.0.10"));
    ip("addr add 10.9.0.7/32 dev lo");
    until("the second address", SOON, || members("10.9.0.7"));
}

#[test]
#[ignore = "needs namespaces"]
fn dev_mode_needs_no_other_flags() {
    let Some(_lab) = lab!(private) else { return };
    let mut dev = started(&["agent", "-dev", "-node=dev"], "127.0.0.1:8500");
    let out = quorate(&["members"]);
    assert_eq!(out.code, Some(0), "{}", out.stderr);
    let row: Vec<&str> = out.stdout.lines().nth(1).unwrap_or_default().split_whitespace().collect();
    assert_eq!(row[..4], ["dev", "127.0.0.1:8301", "alive", "server"]);
    let to = "127.0.0.1:8500".parse().expect("an address");
    crate::support::eventually("it leads", SOON, || {
        let leader = http::request(to, "GET", "/v1/status/leader").expect("an answer");
        leader.body == "\"127.0.0.1:8300\""
    });
    dev.signal(rustix::process::Signal::INT);
    assert_eq!(dev.wait(SOON), Some(1), "a server does not leave on Ctrl-C:\n{}", dev.tail());
}

#[test]
fn two_agents_share_one_address_with_other_ports() {
    let Some(lab) = lab!() else { return };
    let one = lab.agent("agent-one", "127.0.0.10").start();
    let two = lab.agent("agent-two", "127.0.0.10");
    let two = two.arg("-serf-lan-port=9301").arg("-http-port=9500").arg("-dns-port=9600");
    let _two = two.arg("-join=127.0.0.10:8301").spawn();
    one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    let both = ["127.0.0.10:8301", "127.0.0.10:9301"];
    assert_eq!(shown("127.0.0.10:8500"), both);
    until("agent-two answers", SOON, || {
        let out = quorate(&["info", "-http-addr=127.0.0.10:9500"]);
        if out.code == Some(0) { Ok(()) } else { Err(out.stderr) }
    });
    assert_eq!(shown("127.0.0.10:9500"), both);
}

#[test]
#[ignore = "needs IPv6"]
fn ipv6() {
    let Some(lab) = lab!() else { return };
    let data_one = lab.path("one");
    let data_two = lab.path("two");
    let data_one = format!("-data-dir={}", data_one.display());
    let data_two = format!("-data-dir={}", data_two.display());
    let words = ["agent", "-node=six-one", "-bind=::1", "-client=::1", &data_one];
    let _one = started(&words, "[::1]:8500");
    let words = ["agent", "-node=six-two", "-bind=::1", "-client=::1", &data_two];
    let ports = ["-serf-lan-port=9301", "-http-port=9500", "-dns-port=9600"];
    let _two = started(&[&words[..], &ports[..]].concat(), "[::1]:9500");
    let out = quorate(&["join", "-http-addr=[::1]:9500", "[::1]:8301"]);
    assert_eq!(out.code, Some(0), "{}", out.stderr);
    for at in ["[::1]:8500", "[::1]:9500"] {
        until("both are members", SOON, || match shown(at).as_slice() {
            [a, b] if a == "[::1]:8301" && b == "[::1]:9301" => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}

fn addr_of(agent: &Agent, name: &str) -> String {
    let members = agent.get("/v1/agent/members").json();
    let all = members.as_array().cloned().unwrap_or_default();
    let member = all.iter().find(|m| m["Name"] == name);
    member.map(|m| format!("{} {}", m["Addr"], m["Status"])).unwrap_or_default()
}

fn moves(lab: &Lab, end: impl FnOnce(&mut Agent)) {
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    let mut two = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").start();
    one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    end(&mut two);
    // Restart agent-two at a new address. It keeps its data directory, and with it its node ID.
    let moved = lab.agent("agent-two", "127.0.0.12").arg("-join=127.0.0.10").start();
    until("agent-one has the new address", SOON, || match addr_of(&one, "agent-two") {
        now if now == "\"127.0.0.12\" 1" => Ok(()),
        now => Err(format!("{now}\n{}", one.tail())),
    });
    moved.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    assert_eq!(one.members().len(), 2);
}

#[test]
fn an_agent_restarts_with_another_address_after_a_crash() {
    let Some(lab) = lab!() else { return };
    moves(&lab, Agent::kill);
}

#[test]
fn an_agent_restarts_with_another_address_after_a_leave() {
    let Some(lab) = lab!() else { return };
    moves(&lab, |two| {
        two.interrupt();
        assert_eq!(two.process.wait(SOON), Some(0));
    });
}

pub(crate) fn ip(words: &str) {
    let done = std::process::Command::new("ip").args(words.split(' ')).status();
    assert!(done.is_ok_and(|s| s.success()), "ip {words}");
}

/// Adds an interface with this address to the test's namespace.
fn interface(name: &str, addr: &str, state: &str) {
    ip(&format!("link add name {name} type veth peer name p{name}"));
    ip(&format!("link set p{name} up"));
    ip(&format!("link set {name} {state}"));
    ip(&format!("addr add {addr} dev {name}"));
}

#[test]
#[ignore = "needs namespaces"]
fn the_advertised_address_is_chosen_as_in_consul() {
    let Some(lab) = lab!(private) else { return };
    let advertised = |case: &str, flags: &[&str]| {
        let data = format!("-data-dir={}", lab.path(case).display());
        let _agent = started(&[&["agent", "-node=a", &data][..], flags].concat(), "127.0.0.1:8500");
        shown("127.0.0.1:8500").join(" ")
    };
    assert_eq!(advertised("loopback only", &[]), "127.0.0.1:8301");
    interface("ts0", "100.64.1.7/10", "up");
    interface("eth1", "10.2.0.7/16", "down");
    assert_eq!(advertised("one of two is down", &[]), "100.64.1.7:8301");
    interface("eth0", "10.1.0.7/16", "up");
    let template = "-bind={{ GetPrivateInterfaces | include \"network\" \"10.0.0.0/8\" | attr \
                    \"address\" }}";
    assert_eq!(advertised("template", &[template]), "10.1.0.7:8301");
    let template = "-advertise={{ GetInterfaceIP \"ts0\" }}";
    assert_eq!(advertised("advertise", &[template]), "100.64.1.7:8301");
    let out = quorate(&["agent", "-node=a", &format!("-data-dir={}", lab.path("x").display())]);
    assert_eq!(out.code, Some(1));
    let both = "100.64.1.7 on ts0, 10.1.0.7 on eth0";
    assert!((out.stdout + &out.stderr).contains(both), "both addresses are named");
}

/// A host's IP address changes when a laptop switches networks, or with a new DHCP lease.
#[test]
#[ignore = "needs namespaces"]
fn the_address_of_the_host_changes_while_the_agent_runs() {
    let Some(lab) = lab!(private) else { return };
    let one = lab.agent("agent-one", "127.0.0.10").start();
    let two = |flags: &[&str]| {
        let data = format!("-data-dir={}", lab.path("two").display());
        let words = ["agent", "-node=agent-two", &data, "-serf-lan-port=9301"];
        let words = [&words[..], &["-retry-join=127.0.0.10:8301"], flags].concat();
        started(&words, "127.0.0.1:8500")
    };
    let is_at = |want: &str| {
        until("agent-one has the new address", SOON, || match addr_of(&one, "agent-two") {
            now if now == format!("\"{want}\" 1") => Ok(()),
            now => Err(format!("{now}\n{}", one.tail())),
        });
    };
    // The network comes up after the agent.
    let agent = two(&[]);
    is_at("127.0.0.1");
    interface("eth0", "10.1.0.7/16", "up");
    is_at("10.1.0.7");
    drop(agent);

    // With a template for `-bind`, the agent also has to listen on the new address.
    let eth0 = "{{ GetInterfaceIP \"eth0\" }}";
    let agent = two(&[&format!("-bind={eth0}"), &format!("-client=127.0.0.1 {eth0}")]);
    is_at("10.1.0.7");
    ip("addr del 10.1.0.7/16 dev eth0");
    ip("addr add 10.1.0.8/16 dev eth0");
    is_at("10.1.0.8");
    agent.line("client address lost: 10.1.0.7 ", SOON);
    ip("addr flush dev eth0");
    agent.line("address lost: 10.1.0.8 ", SOON);
    ip("addr add 10.1.0.8/16 dev eth0");
    agent.line("address available again: 10.1.0.8", SOON);
    is_at("10.1.0.8");
}

#[test]
#[ignore = "needs namespaces"]
fn the_proxy_and_its_check_follow_the_address_of_the_host() {
    let Some(lab) = lab!(private) else { return };
    interface("eth0", "10.1.0.7/16", "up");
    let data = format!("-data-dir={}", lab.path("a").display());
    let words = ["agent", "-node=a", "-server", "-bootstrap-expect=1", &data];
    let _agent = started(&words, "127.0.0.1:8500");
    let proxy = Process::start(binary::path(), &["connect", "proxy", "-virtual=false"]);
    proxy.line("listening on 10.1.0.7:20999", 3 * SOON);
    ip("addr del 10.1.0.7/16 dev eth0");
    ip("addr add 10.1.0.8/16 dev eth0");
    proxy.line("listening on 10.1.0.8:20999", 3 * SOON);
    let get = |path| http::request("127.0.0.1:8500".parse().unwrap(), "GET", path).unwrap();
    until("the check passes", 3 * SOON, || match get("/v1/agent/checks").body {
        checks if checks.contains("10.1.0.8:20999: Success") => Ok(()),
        checks => Err(checks),
    });
    assert_eq!(get("/v1/agent/self").json()["DebugConfig"]["AdvertiseAddrLAN"], "10.1.0.8");
}

#[test]
#[ignore = "needs namespaces"]
fn docker_does_not_change_the_address() {
    let Some(lab) = lab!(private) else { return };
    let data = format!("-data-dir={}", lab.path("a").display());
    let is_at = |want: &str| {
        eventually(want, SOON, || shown("127.0.0.1:8500") == [format!("{want}:8301")]);
    };
    // The agent starts with only Docker's bridge, before eth0 gets its DHCP lease.
    interface("docker0", "172.17.0.1/16", "up");
    let agent = started(&["agent", "-node=a", &data], "127.0.0.1:8500");
    is_at("172.17.0.1");
    interface("eth0", "10.1.0.7/24", "up");
    is_at("10.1.0.7");
    ip("addr flush dev eth0");
    agent.line("address lost: 10.1.0.7 ", SOON);
    ip("addr add 10.1.0.7/24 dev eth0");
    agent.line("address available again: 10.1.0.7", SOON);
    drop(agent);
    let _agent = started(&["agent", "-node=a", &data], "127.0.0.1:8500");
    is_at("10.1.0.7");
}

#[test]
#[ignore = "needs namespaces and IPv6"]
fn an_ipv6_address_is_followed_although_it_was_tentative_at_the_start() {
    let Some(lab) = lab!(private) else { return };
    // Duplicate address detection takes one second for each transmission.
    fs::write("/proc/sys/net/ipv6/conf/default/dad_transmits", "1000").unwrap();
    interface("eth0", "fd00::7/64", "up");
    let data = format!("-data-dir={}", lab.path("a").display());
    let agent = started(&["agent", "-node=a", "-bind=::", &data], "127.0.0.1:8500");
    agent.line("address lost: fd00::7 ", SOON);
    ip("addr flush dev eth0");
    ip("addr add fd00::8/64 dev eth0 nodad");
    eventually("it moves", SOON, || shown("127.0.0.1:8500") == ["[fd00::8]:8301"]);
}

#[test]
#[ignore = "needs namespaces and IPv6"]
fn join_prefers_ipv6_in_an_ipv6_cluster() {
    let Some(lab) = lab!(private) else { return };
    let config = |node: &str| format!("-config-dir={}", lab.path(node).display());
    let set_up = |node: &str, command: &str, last: &str| {
        let name = format!("-node={node}");
        let data = format!("-data-dir={}", lab.path(&format!("{node}-data")).display());
        let out = quorate(&[command, &name, &config(node), &data, "-start=false", last]);
        assert_eq!(out.code, Some(0), "{out:?}");
        fs::read_to_string(lab.path(node).join("cluster.hcl")).unwrap()
    };
    interface("docker0", "172.17.0.1/16", "up");
    interface("eth0", "fd00::7/64 nodad", "up");
    set_up("server", "init", "-bind=fd00::7");
    let _server = started(&["agent", &config("server"), "-http-port=9500"], "127.0.0.1:9500");
    let token = format!("-token-file={}", lab.path("server/cluster/management-token").display());
    let (invitation, _) = until("an invitation", SOON, || {
        let at = "-http-addr=127.0.0.1:9500";
        let out = quorate(&["invite", at, &token, "-uses=2", "-format=token"]);
        if out.code == Some(0) { Ok(out.stdout) } else { Err(out.stderr) }
    });
    assert!(set_up("only-ipv6", "join", invitation.trim()).contains("bind_addr = \"::\""));
    ip("addr add 10.1.0.7/24 dev eth0");
    assert!(set_up("dual-stack", "join", invitation.trim()).contains("bind_addr = \"::\""));
}

/// The client advertises a NAT address for gossip, but its connections come from 127.0.0.12.
#[test]
#[ignore = "needs namespaces, nft and NAT in the kernel"]
fn a_client_behind_nat_uses_the_servers() {
    let Some(lab) = lab!(private) else { return };
    ip("route add 192.0.2.20 dev lo src 127.0.0.1");
    let rules = "add table ip t; add chain ip t c { type nat hook output priority -100; }; \
        add rule ip t c ip daddr 192.0.2.20 meta l4proto { tcp, udp } dnat to 127.0.0.12:8301";
    require(&["nft"]);
    assert!(std::process::Command::new("nft").arg(rules).status().unwrap().success());
    let server = lab.agent("server", "127.0.0.11").server().start();
    let client = lab.agent("client", "127.0.0.12").arg("-advertise=192.0.2.20:31234");
    let client = client.arg("-retry-join=127.0.0.11").start();
    let write = || http::request(client.http(), "PUT", "/v1/kv/a").is_ok_and(|r| r.body == "true");
    eventually("a key is written", SOON, write);
    assert!(shown(&server.http().to_string()).contains(&"192.0.2.20:31234".to_owned()));
    let refused = quorate(&["agent", "-dev", "-advertise=192.0.2.20:65536"]);
    assert!((refused.stdout + &refused.stderr).contains("a port from 1 to 65535"));
}

#[test]
fn a_server_without_the_wan_port_names_the_setting() {
    let Some(lab) = lab!() else { return };
    let server = lab.agent("server", "127.0.0.11").server().arg("-serf-lan-port=8311").start();
    let refused = server.run(&["join", "-wan", "127.0.0.12"]);
    assert!(refused.stderr.contains("set ports.serf_wan"), "{refused:?}");
}

#[test]
#[ignore = "needs namespaces and IPv6"]
fn dns_answers_from_the_address_that_was_asked() {
    let Some(_lab) = lab!(private) else { return };
    interface("eth0", "10.1.0.7/16", "up");
    let _agent = started(&["agent", "-dev", "-node=a", "-client=0.0.0.0"], "127.0.0.1:8500");
    for asked in ["127.0.0.1", "127.0.0.2", "10.1.0.7", "::1"] {
        // The client's socket is connected, so it ignores answers from other addresses.
        let to = SocketAddr::new(asked.parse().expect("an IP address"), 8600);
        let question = dns::question("a.node.consul.", RecordType::A, None);
        let got = dns::udp(to, &question).unwrap_or_else(|e| panic!("{asked}: {e}"));
        assert_eq!(got.answers(), ["a.node.consul. 0 IN A 127.0.0.1"], "{asked}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn gossip_leaves_from_the_advertised_address() {
    let Some(lab) = lab!(private) else { return };
    // An agent that binds 0.0.0.0 sends from 127.0.0.1 by default, and not from the address that it
    // advertises.
    let one =
        lab.agent("agent-one", "127.0.0.10").arg("-bind=0.0.0.0").arg("-advertise=127.0.0.10");
    let one = one.start();
    let mut two = lab.agent("agent-two", "127.0.0.11").arg("-serf-lan-port=9301");
    two = two.arg("-join=127.0.0.10:8301");
    let mut two = two.start();
    one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    two.kill();
    let probed = UdpSocket::bind("127.0.0.11:9301").expect("the address is free again");
    probed.set_read_timeout(Some(SOON)).expect("a timeout");
    let (_, from) = probed.recv_from(&mut [0; 2000]).expect("a probe");
    assert_eq!(from, one.gossip());
}

#[test]
#[ignore = "needs namespaces"]
fn one_host_with_many_connections_keeps_nobody_out() {
    let Some(lab) = lab!(private) else { return };
    // A local connection to one of these addresses also has it as its source, so the agent treats
    // the client as remote.
    for n in 1..=3 {
        interface(&format!("eth{n}"), &format!("10.9.0.{n}/24"), "up");
    }
    let one = lab.agent("agent-one", "10.9.0.1").arg("-client=10.9.0.1 10.9.0.2").start();
    for (port, refused) in
        [(one.dns(), "dns_connections_refused"), (one.gossip(), "io_streams_refused")]
    {
        let _idle: Vec<_> = (0..700).map(|_| TcpStream::connect_timeout(&port, SOON)).collect();
        eventually("the limit of one address is reached", SOON, || one.metric(refused) >= 500);
        let question = dns::question("agent-one.node.consul.", RecordType::A, None);
        let other = SocketAddr::from(([10, 9, 0, 2], 8600));
        assert_eq!(dns::tcp(other, &question).expect("an answer over TCP").answers().len(), 1);
        let mut two = lab.agent("agent-two", "10.9.0.3").arg("-join=10.9.0.1").start();
        one.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
        two.interrupt();
        assert_eq!(two.process.wait(SOON), Some(0));
    }
}
