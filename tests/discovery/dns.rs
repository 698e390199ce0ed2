//! Tests of DNS replies: flags, sections, names and TTLs, compared with those of Consul.

use std::{process::Command, time::Duration};

use crate::support::{Agent, Lab, dns, eventually, lab};
use hickory_proto::{
    op::{OpCode, ResponseCode},
    rr::RecordType::{self, A, AAAA, ANY, AXFR, CNAME, MX, NS, PTR, SOA, SRV, TXT},
};
use insta::assert_snapshot;

const SOON: Duration = Duration::from_secs(20);

/// The SOA record in negative answers about names below `owner`.
fn authority(owner: &str) -> String {
    format!(
        "AUTHORITY {owner}. 0 IN SOA ns.consul. hostmaster.consul. <unixtime> 3600 600 86400 0\n"
    )
}

fn pair(lab: &Lab) -> (Agent, Agent) {
    let one = lab.agent("agent-one", "127.0.0.10").server().start();
    let two = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10");
    let two = two.arg("-node-meta=rack:7").start();
    for agent in [&one, &two] {
        agent.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    }
    (one, two)
}

fn dump(agent: &Agent, name: &str, kind: RecordType) -> String {
    let question = dns::question(name, kind, None);
    let udp = dns::udp(agent.dns(), &question).expect("an answer over UDP").dump();
    let tcp = dns::tcp(agent.dns(), &question).expect("an answer over TCP").dump();
    assert_eq!(udp, tcp, "{name} {kind}");
    udp
}

#[test]
fn names_of_nodes() {
    let Some(lab) = lab!() else { return };
    let (one, _two) = pair(&lab);
    assert_snapshot!(dump(&one, "agent-two.node.consul.", A), @r"
    NoError qr aa rd
    ANSWER agent-two.node.consul. 0 IN A 127.0.0.11
    ADDITIONAL agent-two.node.consul. 0 IN TXT rack=7
    ");
    assert_snapshot!(dump(&one, "agent-one.node.dc1.consul.", A), @r"
    NoError qr aa rd
    ANSWER agent-one.node.dc1.consul. 0 IN A 127.0.0.10
    ");
    assert_snapshot!(dump(&one, "Agent-TWO.node.Consul.", ANY), @r"
    NoError qr aa rd
    ANSWER Agent-TWO.node.Consul. 0 IN A 127.0.0.11
    ANSWER Agent-TWO.node.Consul. 0 IN TXT rack=7
    ");
    assert_snapshot!(dump(&one, "agent-two.node.consul.", TXT), @r"
    NoError qr aa rd
    ANSWER agent-two.node.consul. 0 IN TXT rack=7
    ");
    for kind in [MX, SRV, CNAME, SOA, NS] {
        let got = dump(&one, "agent-two.node.consul.", kind);
        assert_eq!(got, format!("NoError qr aa rd\n{}", authority("node.consul")), "{kind}");
    }
}

#[test]
fn unknown_names() {
    let Some(lab) = lab!() else { return };
    let (one, two) = pair(&lab);
    for (name, owner) in [
        ("nobody.node.consul.", "node.consul"),
        ("nobody.node.dc1.consul.", "node.dc1.consul"),
        ("agent-two.node.dc2.consul.", "node.dc2.consul"),
        ("agent-two.node.dc1.more.consul.", "consul"),
        ("dc2.consul.", "consul"),
        ("agent-two.unknown.consul.", "consul"),
        ("nothing.service.consul.", "service.consul"),
        ("xyz.addr.consul.", "addr.consul"),
    ] {
        for agent in [&one, &two] {
            let got = dump(agent, name, A);
            assert_eq!(got, format!("NXDomain qr aa rd\n{}", authority(owner)), "{name}");
        }
    }
}

#[test]
fn the_domain_itself_and_its_servers() {
    let Some(lab) = lab!() else { return };
    let (_one, two) = pair(&lab);
    assert_snapshot!(dump(&two, "consul.", SOA), @r"
    NoError qr aa rd
    ANSWER consul. 0 IN SOA ns.consul. hostmaster.consul. <unixtime> 3600 600 86400 0
    AUTHORITY consul. 0 IN NS agent-one.node.dc1.consul.
    ADDITIONAL agent-one.node.dc1.consul. 0 IN A 127.0.0.10
    ");
    assert_snapshot!(dump(&two, "consul.", NS), @r"
    NoError qr aa rd
    ANSWER consul. 0 IN NS agent-one.node.dc1.consul.
    ADDITIONAL agent-one.node.dc1.consul. 0 IN A 127.0.0.10
    ");
    assert_snapshot!(dump(&two, "consul.service.consul.", A), @r"
    NoError qr aa rd
    ANSWER consul.service.consul. 0 IN A 127.0.0.10
    ");
    assert_snapshot!(dump(&two, "consul.service.dc1.consul.", SRV), @r"
    NoError qr aa rd
    ANSWER consul.service.dc1.consul. 0 IN SRV 1 1 8300 agent-one.node.dc1.consul.
    ADDITIONAL agent-one.node.dc1.consul. 0 IN A 127.0.0.10
    ");
}

#[test]
fn encoded_addresses_and_reverse_lookups() {
    let Some(lab) = lab!() else { return };
    let (one, _two) = pair(&lab);
    assert_snapshot!(dump(&one, "7f00000b.addr.consul.", A), @r"
    NoError qr aa rd
    ANSWER 7f00000b.addr.consul. 0 IN A 127.0.0.11
    ");
    assert_snapshot!(dump(&one, "fd000000000000000000000000000003.addr.dc1.consul.", AAAA), @r"
    NoError qr aa rd
    ANSWER fd000000000000000000000000000003.addr.dc1.consul. 0 IN AAAA fd00::3
    ");
    assert_snapshot!(dump(&one, "11.0.0.127.in-addr.arpa.", PTR), @r"
    NoError qr aa rd
    ANSWER 11.0.0.127.in-addr.arpa. 0 IN PTR agent-two.node.dc1.consul.
    ");
}

#[test]
fn other_domains_and_operations_are_refused() {
    let Some(lab) = lab!() else { return };
    let (one, _two) = pair(&lab);
    for name in ["example.com.", ".", "notconsul.", "99.0.0.127.in-addr.arpa."] {
        let got = one.dig(name, if name.ends_with("arpa.") { PTR } else { A });
        assert_eq!((got.code(), got.flags().as_str()), (ResponseCode::Refused, "qr rd"), "{name}");
    }
    let mut update = dns::question("consul.", SOA, None);
    update.metadata.op_code = OpCode::Update;
    let got = dns::udp(one.dns(), &update).expect("an answer");
    assert_eq!(got.code(), ResponseCode::NotImp);
    let transfer = dns::question("consul.", AXFR, None);
    let got = dns::tcp(one.dns(), &transfer).expect("an answer");
    assert_eq!((got.code(), got.answers().len()), (ResponseCode::NotImp, 0));
}

#[test]
fn recursors_and_other_domains() {
    let Some(lab) = lab!() else { return };
    let far = lab.agent("far", "127.0.0.12").arg("-domain=example.org.").start();
    let near = lab.agent("near", "127.0.0.13").arg("-alt-domain=alt.test");
    // The first recursor does not answer, so the second one is used.
    let silent = std::net::UdpSocket::bind("127.0.0.14:53530").expect("a free address");
    let near = near.arg("-recursor=127.0.0.14:53530").arg("-recursor=127.0.0.12:8600").start();
    let got = near.dig("far.node.example.org.", A);
    assert_eq!(got.answers(), ["far.node.example.org. 0 IN A 127.0.0.12"], "{}", got.dump());
    assert!(got.flags().contains("ra"), "{}", got.flags());
    assert_eq!(near.dig("near.node.consul.", A).flags(), "qr aa rd ra");
    let alt = near.dig("near.node.alt.test.", A);
    assert_eq!(alt.answers(), ["near.node.alt.test. 0 IN A 127.0.0.13"]);
    assert_eq!(far.dig("far.node.consul.", A).code(), ResponseCode::Refused);
    drop(silent);
}

#[test]
fn sizes_of_answers() {
    let Some(lab) = lab!() else { return };
    let mut spec = lab.agent("agent-one", "127.0.0.10");
    for i in 0..40 {
        spec = spec.arg(format!("-node-meta=key-{i:02}:abcd"));
    }
    let one = spec.start();
    let name = "agent-one.node.consul.";
    let plain = dns::udp(one.dns(), &dns::question(name, TXT, None)).expect("an answer");
    assert!(plain.bytes <= 512, "{} bytes without EDNS", plain.bytes);
    assert!(plain.flags().contains("tc"), "{}", plain.flags());
    assert!(plain.message.edns.is_none());
    let edns = dns::udp(one.dns(), &dns::question(name, TXT, Some(1232))).expect("an answer");
    assert!(edns.bytes > 512 && edns.bytes <= 1232, "{} bytes with EDNS", edns.bytes);
    assert!(edns.message.edns.is_some(), "EDNS is echoed");
    let tcp = dns::tcp(one.dns(), &dns::question(name, TXT, None)).expect("an answer");
    assert_eq!((tcp.answers().len(), tcp.flags().contains("tc")), (40, false));
}

#[test]
fn a_node_name_that_is_not_a_host_name_gives_a_warning() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("under_score", "127.0.0.10").start();
    let line = agent.line("node name is not a valid host name: under_score", SOON);
    assert!(line.text.contains("[WARN]"), "{}", line.text);
    let plain = lab.agent("agent-two", "127.0.0.11").start();
    assert!(plain.process.lines_with("[WARN]").is_empty(), "{}", plain.tail());
}

/// The script `packaging/names`, which points the host's resolver at the agent, sends a DNS query
/// as soon as the agent is ready. The agent may not have fetched the ACLs by then.
#[test]
fn names_without_secrets_are_answered_before_the_tokens_are_known() {
    let Some(lab) = lab!() else { return };
    let acl = "-hcl=acl { enabled = true, default_policy = \"deny\" }";
    let agent = lab.agent("one", "127.0.0.10").arg("-retry-join=127.0.0.11").arg(acl).spawn();
    agent.line("member alive: one ", Duration::from_secs(30));
    let found = agent.dig("c0000201.addr.consul.", RecordType::A).answers();
    assert_eq!(found, ["c0000201.addr.consul. 0 IN A 192.0.2.1"]);
    assert_eq!(agent.dig("example.com.", RecordType::A).code(), ResponseCode::Refused);
    assert_eq!(agent.dig("one.node.consul.", RecordType::A).code(), ResponseCode::ServFail);
}

/// A second agent, with the domain `site`, stands in for the DNS server of the host.
#[test]
#[ignore = "needs namespaces"]
fn the_servers_of_the_host_resolve_the_host_name_of_a_service() {
    let Some(lab) = lab!(private) else { return };
    let servers = lab.write("resolv.conf", "nameserver 127.0.0.10\n");
    let mount = Command::new("mount").arg("--bind").arg(servers).arg("/etc/resolv.conf").status();
    assert!(mount.unwrap().success());
    let site = lab.agent("db", "127.0.0.10").arg("-domain=site").arg("-dns-port=53");
    let mut site = site.server().start();
    let service = r#"-hcl=service { name = "rds" address = "db.node.site" }"#;
    let one = lab.agent("one", "127.0.0.11").server().arg(service).start();
    let answers = || one.dig("rds.service.consul", A).answers().join(", ");
    eventually("the address follows the CNAME", SOON, || answers().contains("A 127.0.0.10"));
    site.kill();
    assert!(answers().ends_with("CNAME db.node.site."), "{}", answers());
}
