//! `join` on a host that is set up makes it what the flags and the invitation say.

use std::{fs, path::PathBuf};

use crate::{
    enrollment::{
        hosts::{is_revoked, secret},
        joining::Host,
    },
    support::lab,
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
