//! `join` on a host that is set up makes it what the flags and the invitation say.

use std::{fs, path::PathBuf, process::Command};

use crate::{
    enrollment::{
        hosts::{SOON, has_voters, is_revoked, secret},
        joining::Host,
    },
    support::{eventually, lab},
};

/// The directories that `-reset` has made of `name` in `dir`.
fn former(dir: PathBuf, name: &str) -> Vec<PathBuf> {
    let start = format!("{name}.former-");
    let all = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let moved = all.filter(|entry| entry.file_name().to_string_lossy().starts_with(&start));
    moved.map(|entry| entry.path()).collect()
}

#[test]
fn flags_change_the_address_and_the_name_of_a_host() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    c1.set_up(&s1.invite("")).kill();
    let old = secret(&c1, "host");
    let join = s1.invite("");

    assert!(c1.ok(&format!("{join} -bind=127.0.0.22 -advertise=127.0.0.22")).contains("Restart"));
    assert_eq!(secret(&c1, "host"), old);
    let mut client = c1.start();
    s1.sees("c1", "127.0.0.22:8301  alive");
    client.kill();

    c1.fails(&format!("{join} -node=c2"), "add -rotate");
    fs::write(c1.file("own.hcl"), r#"node_name = "c1""#).unwrap();
    c1.fails(&format!("{join} -rotate -node=c2"), "node_name cannot be");
    fs::remove_file(c1.file("own.hcl")).unwrap();
    assert!(c1.ok(&format!("{join} -rotate -node=c2")).contains("This host was enrolled as c1."));
    is_revoked(&s1, &old);
    let _client = c1.start();
    s1.sees("c2", "alive");
    assert!(c1.ok("acl token read -self").contains("Host token of c2"));
}

#[test]
fn reset_gives_a_stopped_host_another_role_or_cluster_and_keeps_its_files() {
    let Some(lab) = lab!() else { return };
    let [s1, other, c1] = [("s1", 11), ("x", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _servers = [s1.set_up("init"), other.set_up("init")];
    let mut agent = c1.set_up(&s1.invite(""));
    let old = secret(&c1, "host");
    let join = other.invite("");
    c1.fails(&join, "'quorate join -reset'");
    c1.fails(&format!("{join} -reset"), "stop its agent");
    agent.kill();
    c1.fails(&format!("{} -reset", other.invite("-server -address=127.0.0.12:9")), "no server is");
    assert_eq!(secret(&c1, "host"), old);

    let mut agent = c1.set_up(&format!("{join} -reset"));
    other.sees("c1", "alive");
    assert!(c1.ok(&format!("{join} -reset")).contains("The cluster knows this host as c1"));
    let [settings] = &former(c1.file(""), "cluster")[..] else { panic!("one reset") };
    assert!(fs::read_to_string(settings.join("cluster.hcl")).unwrap().contains(&old));
    assert!(former(c1.dir.clone(), "data")[0].join("node-id").exists());

    agent.kill();
    other.sees("c1", "failed");
    let of_client = secret(&c1, "host");
    let _agent = c1.set_up(&format!("{} -reset", other.invite("-server")));
    other.sees("c1", "server");
    is_revoked(&other, &of_client);
}

#[test]
fn a_clone_of_a_host_that_is_off_joins_only_as_a_new_host() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    c1.set_up(&s1.invite("")).kill();
    let original = secret(&c1, "host");
    assert!(c1.file("cluster/machine").exists());
    fs::write(c1.file("cluster/machine"), "another machine").unwrap();
    let join = s1.invite("-service=web");
    for flags in ["", "-rotate", "-rotate -node=c2"] {
        c1.fails(&format!("{join} {flags}"), "has enrolled on another machine");
    }

    let clone = Host::new(&lab, "c2", 12);
    let _client = clone.set_up(&format!("{join} -reset"));
    clone.fails("services register -name=db", "403");
    s1.ok(&format!("acl token read -self -token={original}"));
}

#[test]
fn a_server_from_before_init_restore_joins_with_reset() {
    let Some(lab) = lab!() else { return };
    let [old, new] = [("s1", 11), ("s2", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let mut lost = old.set_up("init");
    let snapshot = lab.path("backup.snap").display().to_string();
    old.ok(&format!("snapshot save {snapshot}"));
    lost.kill();
    let _server = new.set_up(&format!("init -restore={snapshot}"));
    new.ok(&format!("snapshot restore {snapshot}"));
    new.ok("kv put a 1");

    let join = new.invite("-server");
    old.fails(&join, "another Raft cluster");
    // The old record keeps its name for 30 seconds after its enrollment.
    new.ok("force-leave -prune s1");
    let _again = old.set_up(&format!("{join} -reset"));
    assert_eq!(old.ok("kv get a"), "1");
    assert!(former(old.dir.clone(), "data")[0].join("store.redb").exists());
}

#[test]
fn a_reset_that_cannot_succeed_moves_no_file_and_uses_no_invitation() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _server = s1.set_up("init");
    let used = s1.invite("");
    c1.set_up(&used).kill();
    let old = secret(&c1, "host");
    fs::write(c1.file("cluster/machine"), "another machine").unwrap();
    let open = s1.invite("");
    for (join, flag, own, why) in [
        (&used, "-node=c2", "", "is used up"),
        (&open, "-node=s1", "", "belongs to a live member"),
        (&open, "-node=c/2", "", "name"),
        (&open, "-node=c2", r#"datacenter = "dc2""#, "datacenter cannot be"),
        (&open, "-node=c2", "acl { enabled = true }", "already has acl"),
    ] {
        fs::write(c1.file("own.hcl"), own).unwrap();
        c1.fails(&format!("{join} -reset {} {flag}", c1.flags()), why);
        assert_eq!(secret(&c1, "host"), old, "{why}");
        assert!(c1.file("cluster.hcl").exists() && former(c1.dir.clone(), "data").is_empty());
    }
    fs::remove_file(c1.file("own.hcl")).unwrap();
    assert!(c1.ok(&format!("{open} -reset {} -node=c2", c1.flags())).contains("Enrolled c2"));
}

/// Removes files of a host, and checks that its agent does not start without them.
fn lose(host: &Host<'_>, names: &[&str]) {
    for path in names.iter().map(|name| host.file(name)) {
        fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
    }
    // The package has such a file.
    fs::write(host.file("own.hcl"), format!("data_dir = {:?}", host.dir.join("data"))).unwrap();
    let start = format!("agent -bind=127.0.0.30 -config-dir={}", host.file("").display());
    host.fails(&start, "repeat 'quorate join'");
}

fn await_credential(host: &Host<'_>) {
    let dir = host.dir.join("data");
    eventually("it is saved", SOON, || net_tokio::enrollment::saved_name(&dir).is_some());
}

#[test]
fn a_client_that_has_lost_its_settings_keeps_its_name_services_and_limit() {
    let Some(lab) = lab!() else { return };
    let [s1, other, c1] = [("s1", 11), ("x", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _servers = [s1.set_up("init"), other.set_up("init")];
    let mut agent = c1.set_up(&s1.invite("-service=db"));
    c1.ok("services register -name=db");
    await_credential(&c1);
    let token = secret(&c1, "host");
    let join = format!("{} -bind=127.0.0.13", s1.invite(""));
    for lost in [&["cluster.hcl"][..], &["cluster.hcl", "cluster-servers.hcl", "cluster/ca.pem"]] {
        agent.kill();
        lose(&c1, lost);
        c1.fails(&format!("{join} -node=c2"), "enrolled as c1");
        let advice = "another role than the invitation, and needs one from 'quorate invite'";
        c1.fails(&s1.invite("-server"), advice);
        c1.fails(&other.invite(""), "'quorate join -reset'");
        assert!(c1.ok(&join).contains("The cluster knows this host as c1"));
        agent = c1.start();
        assert_eq!(secret(&c1, "host"), token);
        c1.ok("services register -name=db -id=second");
        assert!(agent.get(&format!("/v1/agent/services?token={token}")).json()["db"].is_object());
        c1.fails("services register -name=web", "403");
    }

    // A new host would be refused with this setting.
    agent.kill();
    fs::write(c1.file("own.hcl"), r#"primary_datacenter = "dc1""#).unwrap();
    lose(&c1, &["cluster.hcl"]);
    assert!(c1.ok(&join).contains("The cluster knows this host as c1"));
}

#[test]
fn hosts_that_have_lost_all_their_settings_keep_their_data() {
    let Some(lab) = lab!() else { return };
    let hosts = [("s1", 11), ("s2", 12), ("s3", 13), ("c1", 14)];
    let [s1, s2, s3, c1] = hosts.map(|(name, ip)| Host::new(&lab, name, ip));
    let founder = s1.set_up("init");
    let _second = s2.set_up(&s1.invite("-server"));
    let third = s3.set_up(&s1.invite("-server"));
    let client = c1.set_up(&s1.invite(""));
    let all = ["cluster.hcl", "cluster-servers.hcl", "cluster"];
    let mut running = Vec::new();
    for (host, mut agent, (name, ip), role, lost) in [
        (&s1, founder, hosts[0], "-server", &all[..1]),
        (&s3, third, hosts[2], "-server", &all[..]),
        (&c1, client, hosts[3], "", &all[..]),
    ] {
        eventually("all vote", SOON, || has_voters(&s2, 3));
        host.ok(&format!("services register -name=of-{name}"));
        await_credential(host);
        let old = secret(host, "host");
        agent.kill();
        s2.sees(name, "failed");
        lose(host, lost);
        let mut join = format!("{} -bind=127.0.0.{ip}", s2.invite(role));
        if lost.contains(&"cluster") {
            host.fails(&join, "add -rotate");
            join += " -rotate";
        }
        host.ok(&join);
        running.push(host.start());
        s2.sees(name, "alive");
        host.ok("acl token read -self");
        eventually("its service is back", SOON, || {
            s2.run("catalog services").stdout.contains(&format!("of-{name}"))
        });
        if lost.contains(&"cluster") {
            is_revoked(&s2, &old);
        }
    }
    eventually("all vote", SOON, || has_voters(&s2, 3));
}

#[test]
#[ignore = "needs namespaces"]
fn reset_keeps_the_files_of_a_data_directory_that_is_a_volume() {
    let Some(lab) = lab!(private) else { return };
    let [s1, other, c1] = [("s1", 11), ("x", 12), ("c1", 13)].map(|(n, ip)| Host::new(&lab, n, ip));
    let _servers = [s1.set_up("init"), other.set_up("init")];
    let data = c1.dir.join("data");
    fs::create_dir_all(&data).unwrap();
    let mount = Command::new("mount").arg("--bind").args([&data, &data]).status();
    assert!(mount.unwrap().success());
    c1.set_up(&s1.invite("")).kill();
    let old = fs::read(data.join("node-id")).unwrap();

    let _agent = c1.set_up(&format!("{} -reset", other.invite("")));
    other.sees("c1", "alive");
    assert_eq!(fs::read(&former(data.clone(), "node-id")[0]).unwrap(), old);
    assert_ne!(fs::read(data.join("node-id")).unwrap(), old);
    assert!(Command::new("umount").arg("--lazy").arg(&data).status().unwrap().success());
}

#[test]
#[ignore = "needs namespaces"]
fn the_only_server_gets_lost_settings_back_from_its_running_agent() {
    let Some(lab) = lab!(private) else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let mut agent = s1.set_up("init");
    s1.ok("kv put a 1");
    await_credential(&s1);
    // Commands know only the packages' data directory.
    let script = r#"mount -t tmpfs none /var/lib; mkdir /var/lib/quorate
        mount --bind "$0" /var/lib/quorate"#;
    let mounted = Command::new("sh").args(["-ec", script]).arg(s1.dir.join("data")).status();
    assert!(mounted.unwrap().success());
    lose(&s1, &["cluster.hcl"]);

    assert!(s1.ok(&format!("{} -bind=127.0.0.11", s1.invite("-server"))).contains("Restart"));
    agent.kill();
    let _agent = s1.start();
    s1.ok("kv put b 2");
    assert_eq!(s1.ok("kv get a"), "1");
}
