//! Changes of the gossip key under enforcement, where gossip does not carry keys.

use std::fs;

use net_tokio::certificates::tls::{Authority, new_key};
use serde_json::json;

use crate::{
    enrollment::{
        hosts::{SOON, has_voters, secret},
        joining::Host,
    },
    support::{Agent, Lab, eventually, lab, until},
};

pub(super) const LAN: &str = "serf/local.keyring";
pub(super) const WAN: &str = "wan/serf/local.keyring";

pub(super) fn keys(host: &Host<'_>, file: &str) -> Vec<String> {
    let path = host.dir.join("data").join(file);
    let (saved, _) = until(file, SOON, || fs::read(&path).map_err(|e| e.to_string()));
    serde_json::from_slice(&saved).unwrap()
}

#[test]
fn a_key_is_replaced_step_by_step_at_any_host() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, c1] = [("s1", 11), ("s2", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _agents = [s1.set_up("init"), s2.set_up(&s1.invite("-server")), c1.set_up(&s1.invite(""))];
    s2.sees("c1", "alive");
    c1.sees("s2", "alive");
    let token = secret(&s1, "management");
    for at in [&s2, &c1] {
        let old = keys(at, LAN).remove(0);
        let new = at.ok("keygen");
        at.ok(&format!("keyring -token={token} -install={new}"));
        let listed = at.ok(&format!("keyring -token={token} -list -local-only"));
        assert!(listed.contains(&format!("{new} [3/3]")) && !listed.contains("WAN"), "{listed}");
        at.fails(&format!("keyring -token={token} -remove={old}"), "still encrypts with this key");
        at.ok(&format!("keyring -token={token} -use={new}"));
        at.ok(&format!("keyring -token={token} -remove={old}"));
        for (host, file) in [(&s1, LAN), (&s1, WAN), (&s2, LAN), (&s2, WAN), (&c1, LAN)] {
            eventually("it has only the new key", SOON, || keys(host, file) == [new.as_str()]);
        }
    }
}

#[test]
fn a_rotation_waits_for_a_server_that_has_just_started() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let mut agent = s1.set_up("init");
    for _ in 0..5 {
        let old = keys(&s1, LAN).remove(0);
        agent.kill();
        agent = s1.start();
        s1.ok("kv put a b");
        let output = s1.run("keyring -rotate");
        assert_eq!(output.code, Some(0), "{output:?}");
        eventually("the old key is gone", SOON, || !keys(&s1, LAN).contains(&old));
    }
}

/// Starts a server of `dc2` on the host `far`, with a certificate from the agent CA of `near`.
pub(super) fn federate(lab: &Lab, near: &Host<'_>, far: &Host<'_>) -> Agent {
    let settings = fs::read_to_string(near.file("cluster.hcl")).unwrap();
    let parts = Vec::from_iter(settings.split("END_OF_PEM"));
    let ca = Authority::read(parts[1], parts[3]).unwrap();
    let key = new_key().unwrap();
    let name = "server.dc2.consul";
    let certificate = ca.sign(&key, vec![name.into()], name, 100 * SOON).unwrap();
    let settings = json!({
        "node_name": "far", "datacenter": "dc2", "server": true, "bootstrap_expect": 1,
        "bind_addr": "127.0.0.21", "retry_join_wan": ["127.0.0.11"],
        "data_dir": far.dir.join("data"), "encrypt": keys(near, WAN)[0],
        "ca_file": near.file("cluster/ca.pem"),
        "cert_file": lab.write("far.pem", &certificate),
        "key_file": lab.write("far-key.pem", &key.serialize_pem()),
        "verify_incoming_rpc": true, "verify_server_hostname": true,
    });
    fs::create_dir_all(far.file("")).unwrap();
    fs::write(far.file("server.json"), settings.to_string()).unwrap();
    far.start()
}

#[test]
fn another_datacenter_gets_only_a_twin_of_the_new_key_and_a_made_up_one_nothing() {
    let Some(lab) = lab!() else { return };
    let [s1, far] = [("s1", 11), ("far", 21)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut near = s1.set_up("init");
    let mut other = federate(&lab, &s1, &far);
    s1.ok("kv put -datacenter=dc2 a b");
    let old = keys(&s1, LAN).remove(0);
    let spec = lab.agent("made-up", "127.0.0.31").server().arg("-datacenter=dc9");
    let spec = spec.arg(format!("-encrypt={old}")).arg("-retry-join-wan=127.0.0.11");
    let _made_up = spec.start();
    eventually("it has joined", SOON, || s1.ok("members -wan").contains("made-up.dc9"));
    // This one claims to be a server of the real datacenter.
    let posing = lab.agent("posing", "127.0.0.32").server().arg("-datacenter=dc2");
    let _posing = posing.arg(format!("-encrypt={old}")).arg("-retry-join-wan=127.0.0.11").start();
    eventually("it has joined", SOON, || s1.ok("members -wan").contains("posing.dc2"));

    s1.ok("keyring -rotate");
    let new = keys(&s1, LAN);
    assert!(new.len() == 1 && new[0] != old);
    let twin = keys(&far, LAN);
    assert!(twin.len() == 1 && twin[0] != old && twin != new);
    for host in [&s1, &far] {
        eventually("it has only the twin", SOON, || keys(host, WAN) == twin);
    }
    assert!(!fs::read_to_string(spec.data().join(WAN)).unwrap().contains(&twin[0]));
    assert_eq!(s1.ok("kv get -datacenter=dc2 a"), "b");

    other.kill();
    s1.fails("keyring -rotate", "dc2");
    near.kill();
    let _near = s1.start();
    s1.ok("kv put a b");
    s1.fails("keyring -rotate", "dc2");
    assert_eq!(keys(&s1, LAN)[0], new[0], "no datacenter is left behind");
}

#[test]
fn a_federation_with_a_twin_takes_new_servers_and_all_keyring_commands() {
    let Some(lab) = lab!() else { return };
    let [s1, s2, far] =
        [("s1", 11), ("s2", 12), ("far", 21)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _first = s1.set_up("init");
    let rotate = || {
        let old = keys(&s1, WAN);
        s1.ok("keyring -rotate");
        eventually("only the new key is saved", SOON, || {
            let saved = keys(&s1, WAN);
            saved.len() == 1 && saved != old
        });
        keys(&s1, LAN).remove(0)
    };
    let agree = || {
        for (host, file) in [(&s1, WAN), (&s2, LAN), (&s2, WAN), (&far, LAN), (&far, WAN)] {
            eventually("all have one key", SOON, || keys(host, file) == keys(&s1, LAN)[..1]);
        }
        assert_eq!(s2.ok("kv get -datacenter=dc2 a"), "b");
    };
    let local = rotate();
    let _others = [federate(&lab, &s1, &far), s2.set_up(&s1.invite("-server"))];
    s2.ok("kv put -datacenter=dc2 a b");
    let twin = keys(&far, LAN).remove(0);
    eventually("each pool lists its own key", SOON, || {
        let listed = s1.ok("keyring -list");
        let pools = [("WAN", &twin), ("dc1 (LAN)", &local), ("dc2 (LAN)", &twin)];
        pools.iter().all(|(pool, key)| listed.contains(&format!("{pool}:\n  {key} ")))
    });
    for name in [&local, &twin] {
        // A datacenter that stalls for a second counts as cut off, which is another refusal.
        until("dc2 answers", SOON, || {
            let output = s1.run(&format!("keyring -remove={name}"));
            assert!(output.code == Some(1) && output.stderr.contains("dc2"), "{output:?}");
            if output.stderr.contains("dc2 still uses this key") {
                Ok(())
            } else {
                Err(output.stderr)
            }
        });
    }

    let chosen = s1.ok("keygen");
    for (verb, key) in [("install", &chosen), ("use", &chosen), ("remove", &local)] {
        s2.ok(&format!("keyring -{verb}={key}"));
    }
    agree();

    let local = rotate();
    assert!(!keys(&far, LAN).contains(&local));
    s1.ok("hosts -enforce=false");
    assert_eq!(s1.ok("kv get -datacenter=dc2 a"), "b");
    rotate();
    agree();
}

#[test]
fn a_restarted_follower_leaves_no_datacenter_behind() {
    let Some(lab) = lab!() else { return };
    let hosts = [("s1", 11), ("s2", 12), ("s3", 13), ("far", 21)];
    let [s1, s2, s3, far] = hosts.map(|(name, ip)| Host::new(&lab, name, ip));
    let _leader = s1.set_up("init");
    let mut other = federate(&lab, &s1, &far);
    s1.ok("kv put -datacenter=dc2 a b");
    let [mut follower, _third] = [&s2, &s3].map(|host| host.set_up(&s1.invite("-server")));
    // With only two voters, the restart would cause an election.
    eventually("all vote", SOON, || has_voters(&s1, 3));
    let new = s1.ok("keygen");
    s2.ok(&format!("keyring -install={new}"));

    other.kill();
    follower.kill();
    let _follower = s2.start();
    s2.ok("kv put a b");
    s2.fails(&format!("keyring -use={new}"), "dc2");
    assert_ne!(keys(&s1, LAN)[0], new);
}

#[test]
fn a_leader_outside_the_wan_pool_leaves_no_datacenter_behind() {
    let Some(lab) = lab!() else { return };
    let hosts = [("s1", 11), ("s2", 12), ("far", 21)];
    let [s1, s2, far] = hosts.map(|(name, ip)| Host::new(&lab, name, ip));
    let _agents = [s1.set_up("init"), federate(&lab, &s1, &far)];
    s1.ok("kv put -datacenter=dc2 a b");
    s2.ok(&format!("{} {}", s1.invite("-server"), s2.flags()));
    fs::write(s2.file("ports.hcl"), "ports { serf_wan = -1 }").unwrap();
    let _outsider = s2.start();
    eventually("both vote", SOON, || has_voters(&s1, 2));
    let make_leader = |host: &Host<'_>| {
        eventually("it leads", SOON, || {
            let leads = host.ok("info").contains("state = Leader");
            if !leads {
                host.run("operator raft transfer-leader");
            }
            leads
        });
    };
    let old = keys(&far, WAN).remove(0);

    make_leader(&s2);
    s2.fails("keyring -rotate", "s2 is not in the WAN pool");
    assert_eq!(keys(&s1, WAN)[0], old);

    make_leader(&s1);
    eventually("the next leader finishes the rotation", SOON, || {
        let new = keys(&far, WAN);
        !new.contains(&old) && new == keys(&s1, WAN)
    });
}
