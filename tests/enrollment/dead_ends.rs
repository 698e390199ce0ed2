//! What a cluster from `init` cannot do: become a secondary datacenter, and replace all its
//! secrets in place.

use std::fs;

use crate::{
    enrollment::{
        hosts::{gossip_keys, is_revoked, secret},
        joining::Host,
    },
    support::{Agent, lab},
};

#[test]
fn validate_refuses_to_make_the_cluster_a_secondary_datacenter() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    s1.ok(&format!("init -datacenter=dc2 {}", s1.flags()));
    let validate = format!("validate {}", s1.file("").display());
    fs::write(s1.file("wan.hcl"), r#"primary_datacenter = "dc2""#).unwrap();
    s1.ok(&validate);
    for key in ["primary_datacenter", "acl_datacenter"] {
        fs::write(s1.file("wan.hcl"), format!(r#"{key} = "dc1""#)).unwrap();
        s1.fails(&validate, "cannot be a secondary datacenter");
    }
}

/// Carries out one line of the guide on a test host. `invitation` is the latest one.
fn follow(host: &Host<'_>, agent: &mut Agent, line: &str, invitation: &mut String) -> String {
    let line = line.replace("/root", &host.dir.display().to_string());
    match Vec::from_iter(line.split(' '))[..] {
        ["systemctl", "stop", "quorate", "quorate-proxy"] => agent.kill(),
        ["mkdir", dir] => fs::create_dir(dir).unwrap(),
        ["mv", "/etc/quorate.d/cluster*", "/var/lib/quorate", to] => {
            for dir in ["etc", "data"] {
                fs::rename(host.dir.join(dir), format!("{to}/{dir}")).unwrap();
            }
        }
        ["quorate", "init"] => *agent = host.set_up("init"),
        ["quorate", "invite"] => *invitation = host.invite(""),
        ["quorate", "join", _] => *agent = host.set_up(invitation),
        ["quorate", ref words @ .., ">", file] => {
            fs::write(file, host.ok(&words.join(" "))).unwrap()
        }
        ["quorate", ref words @ ..] => return host.ok(&words.join(" ")),
        _ => panic!("this test cannot run '{line}'"),
    }
    String::new()
}

#[test]
fn the_guide_for_a_leaked_server_keeps_the_data_and_no_secret() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut server = s1.set_up("init");
    let mut client = c1.set_up(&s1.invite(""));
    s1.ok("kv put shop/color red");
    s1.ok("intention create shop db");
    let tokens = [secret(&s1, "management"), secret(&s1, "host"), secret(&c1, "host")];
    let keys = gossip_keys(&s1);
    let ca = fs::read_to_string(c1.file("cluster/ca.pem")).unwrap();

    let guide = include_str!("../../docs/guides/leaked-server.md");
    let mut invitation = String::new();
    let mut output = String::new();
    for block in guide.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match line.split_once("# ") {
                Some(("s1", line)) => output = follow(&s1, &mut server, line, &mut invitation),
                Some(("c1", line)) => output = follow(&c1, &mut client, line, &mut invitation),
                _ => assert!(output.contains(line), "{line}: {output}"),
            }
        }
    }
    assert_eq!(s1.ok("kv get shop/color"), "red");
    s1.sees("c1", "alive");
    tokens.iter().for_each(|token| is_revoked(&c1, token));
    assert!(!gossip_keys(&s1).contains(&keys[0]));
    assert!(!fs::read_to_string(c1.file("cluster/ca.pem")).unwrap().contains(ca.trim()));
}
