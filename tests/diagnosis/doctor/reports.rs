//! Tests `doctor` on publicly reported Consul clusters that did not form, or lost their leader. The
//! issue numbers refer to <https://github.com/hashicorp/consul>.

use super::{JOIN, SOON, prints};
use crate::{
    support::{Agent, Lab, Spec, eventually, lab, quorate},
    tls::verification,
};

fn server(lab: &Lab, n: u8, expect: u8) -> Spec {
    let spec = lab.agent(&format!("s{n}"), &format!("127.0.0.1{n}")).arg("-server");
    spec.arg(format!("-bootstrap-expect={expect}")).arg("-retry-interval=1s")
}

fn has_voters(agent: &Agent, count: usize) {
    eventually("all vote", SOON, || {
        agent.run(&["operator", "raft", "list-peers"]).stdout.matches(" true ").count() == count
    });
}

fn cluster(lab: &Lab, size: u8, flag: &str) -> Vec<Agent> {
    let all: Vec<_> =
        (1..=size).map(|n| server(lab, n, size).arg(JOIN).arg(flag).start()).collect();
    has_voters(&all[0], size.into());
    all
}

fn names(agent: &Agent, cause: &str) {
    prints(agent, &["doctor"], cause);
}

/// Reproduces the comment of 2016-05-09 in Consul issue 454.
#[test]
#[ignore = "needs namespaces"]
fn all_servers_are_in_bootstrap_mode() {
    let Some(lab) = lab!(private) else { return };
    let all = [1, 2, 3].map(|n| server(&lab, n, 0).arg("-bootstrap").start());
    all.iter().for_each(|agent| has_voters(agent, 1));
    prints(&all[0], &["join", "127.0.0.12", "127.0.0.13"], "Successfully");
    names(&all[0], "split-cluster on s1, s2, s3");
    names(&all[0], "First run 'quorate snapshot save FILE'");
}

/// Reproduces Consul issue 990.
#[test]
#[ignore = "needs namespaces"]
fn two_of_three_servers_are_down() {
    let Some(lab) = lab!(private) else { return };
    let mut all = cluster(&lab, 3, JOIN);
    all[1..].iter_mut().for_each(Agent::kill);
    names(&all[0], "quorum-lost on s2, s3: 2 of 3");
}

/// Reproduces Consul issue 1455. Consul had no autopilot then, so dead servers are kept here.
#[test]
#[ignore = "needs namespaces"]
fn a_replaced_server_still_counts() {
    let Some(lab) = lab!(private) else { return };
    let old = r#"-hcl=autopilot { cleanup_dead_servers = false server_stabilization_time = "1s" }"#;
    let mut all = cluster(&lab, 3, old);
    all[2].kill();
    let _new = server(&lab, 4, 3).arg(JOIN).arg(old).start();
    has_voters(&all[0], 4);
    // A successful write shows that the new voter is committed. Then kill a follower, because only
    // the leader is sure to know the new voter.
    let put = ["kv", "put", "-http-addr=127.0.0.11:8500", "a", "b"];
    eventually("a write", SOON, || quorate(&put).code == Some(0));
    let peers = prints(&all[0], &["operator", "raft", "list-peers"], "leader");
    let kept = usize::from(peers.lines().any(|l| l.starts_with("s2 ") && l.contains("leader")));
    all[1 - kept].kill();
    names(&all[kept], &format!("quorum-lost on s{}, s3: 2 of 4", 2 - kept));
}

/// Reproduces Consul issue 1509.
#[test]
#[ignore = "needs namespaces"]
fn five_servers_expect_different_numbers() {
    let Some(lab) = lab!(private) else { return };
    let all = [(1, 5), (2, 5), (3, 3), (4, 5), (5, 3)]
        .map(|(n, expect)| server(&lab, n, expect).arg(JOIN).start());
    names(&all[0], "bootstrap-mismatch on s1, s2, s3, s4, s5");
}

/// Reproduces Consul issue 2213.
#[test]
#[ignore = "needs namespaces"]
fn the_second_of_two_servers_is_killed() {
    let Some(lab) = lab!(private) else { return };
    let first = cluster(&lab, 1, JOIN);
    let mut second = server(&lab, 2, 0).arg(JOIN).start();
    has_voters(&first[0], 2);
    second.kill();
    names(&first[0], "quorum-lost on s2: 1 of 2");
}

/// Reproduces Consul issue 4516.
#[test]
#[ignore = "needs namespaces"]
fn a_machine_with_two_of_four_servers_is_lost() {
    let Some(lab) = lab!(private) else { return };
    let mut all = cluster(&lab, 4, JOIN);
    all[2..].iter_mut().for_each(Agent::kill);
    names(&all[0], "quorum-lost on s3, s4: 2 of 4");
}

/// Reproduces Consul issue 5006.
#[test]
#[ignore = "needs namespaces"]
fn a_server_cannot_resolve_the_others() {
    let Some(lab) = lab!(private) else { return };
    super::use_resolver(&lab, "127.0.0.99");
    let all = [1, 2].map(|n| server(&lab, n, 3).arg(JOIN).start());
    let third = server(&lab, 3, 3).arg("-retry-join=servers.invalid").start();
    names(&all[0], "only 2 of 3 expected servers");
    assert!(prints(&third, &["doctor"], "join-failed on s3").contains("servers.invalid"));
}

/// Reproduces Consul issue 8129.
#[test]
#[ignore = "needs namespaces"]
fn a_reinstalled_server_has_another_gossip_key() {
    let Some(lab) = lab!(private) else { return };
    let key = || format!("-encrypt={}", quorate(&["keygen"]).stdout.trim());
    let mut all = cluster(&lab, 3, &key());
    let stranger = server(&lab, 4, 3).arg(JOIN).arg(key()).start();
    names(&stranger, "encryption keys do not match");
    super::has_faults(&all[0], &[]);
    all[2].kill();
    let spec = server(&lab, 3, 3).arg(JOIN).arg(key());
    std::fs::remove_dir_all(spec.data()).unwrap();
    let new = spec.start();
    names(&new, "encryption keys do not match");
    names(&all[0], "has another gossip key");
}

/// Reproduces Consul issue 8720.
#[test]
#[ignore = "needs namespaces"]
fn a_client_has_the_node_id_of_the_server() {
    let Some(lab) = lab!(private) else { return };
    let id = "-node-id=11111111-2222-4333-8444-555555555555";
    let first = cluster(&lab, 1, id);
    let _copy = lab.agent("copy", "127.0.0.12").arg(JOIN).arg(id).start();
    names(&first[0], "duplicate-id on s1");
    names(&first[0], "rename its data_dir and keep it");
}

/// Reproduces <https://github.com/mantl/mantl/issues/1700>.
#[test]
#[ignore = "needs namespaces"]
fn the_certificates_have_expired() {
    let Some(lab) = lab!(private) else { return };
    let dir = lab.path("");
    verification::write_expired(&dir);
    let all = [1, 2, 3].map(|n| {
        let spec =
            verification::strict(&lab, &format!("s{n}"), &format!("127.0.0.1{n}"), "old", &dir);
        spec.arg("-server").arg("-bootstrap-expect=3").arg(JOIN).start()
    });
    names(&all[0], "certificate-expired on s1, s2, s3");
}
