//! Tests of `kv revert`, which restores keys from snapshot files, and of `kv get` on such files.

use std::{fs, path::Path, time::Duration};

use crate::{
    enrollment::joining::Host,
    support::{Agent, Output, eventually, lab, quorate},
};

const SOON: Duration = Duration::from_secs(60);

fn kv(agent: &Agent, line: &str) -> Output {
    let addr = format!("-http-addr={}", agent.http());
    let mut words = vec!["kv"];
    words.extend(line.split(' '));
    words.insert(2, &addr);
    quorate(&words)
}

fn ok(agent: &Agent, line: &str) -> String {
    let out = kv(agent, line);
    assert_eq!(out.code, Some(0), "{line}: {out:?}");
    out.stdout
}

fn fails(agent: &Agent, line: &str, why: &str) {
    let out = kv(agent, line);
    assert!(out.code == Some(1) && out.stderr.contains(why), "{line}: {out:?}");
}

/// Saves a snapshot in `dir`, named as if the server had taken it on schedule at `hour` o'clock on
/// 2020-01-01. Returns its path.
fn save(agent: &Agent, dir: &Path, hour: u8) -> String {
    let file = dir.join(format!("dc1-s1-0000000a-20200101T{hour:02}0000Z-{hour}.snap"));
    let file = file.display().to_string();
    assert_eq!(agent.run(&["snapshot", "save", &file]).code, Some(0));
    file
}

#[test]
fn root_on_a_server_gets_a_key_back_with_one_command() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    s1.ok(&format!("init {}", s1.flags()));
    fs::write(s1.file("often.hcl"), r#"snapshots { interval = "1s", retain = 999 }"#).unwrap();
    let _agents = (s1.start(), c1.set_up(&s1.invite("")));
    // Without old values in the journal, as after an upgrade, only the snapshots have the key.
    s1.ok("operator journal -keep-values=false");
    let is_saved = |value: &str| {
        eventually(value, SOON, || s1.run("kv get -at=now -base64 app/a").stdout.trim() == value);
    };
    s1.ok("kv put -flags=18446744073709551615 -base64 app/a /wAK");
    is_saved("/wAK");
    s1.ok("kv put app/ab later");
    s1.ok("kv put -base64 app/a eA==");
    is_saved("eA==");
    c1.fails("kv revert app/a", "run this as root on a server");
    c1.fails("kv revert app/a", "Permission denied");
    c1.fails("kv revert -recurse app/", "Use a token that may write 'app/'");
    let token = s1.file("cluster/management-token").display().to_string();
    c1.fails(&format!("kv revert -token-file={token} app/a"), "has no scheduled snapshots");
    assert_eq!(s1.ok("kv revert app/a"), "Reverted: app/a");
    s1.fails("kv revert app/a", "already back at an earlier value");
    let shown = s1.ok("kv get -detailed -base64 app/a");
    assert!(shown.contains(" 18446744073709551615\n") && shown.ends_with(" /wAK"), "{shown}");
    assert_eq!(s1.ok("kv get app/ab"), "later");
    s1.fails("kv revert app/none", "has the key 'app/none'");
}

#[test]
fn a_prefix_gets_the_values_that_the_journal_has_and_the_others_from_a_snapshot() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    s1.ok(&format!("init {}", s1.flags()));
    fs::write(s1.file("often.hcl"), r#"snapshots { interval = "1s", retain = 999 }"#).unwrap();
    let mut agent = s1.start();
    // In the folder N, the journal excludes the keys whose bit is set in N.
    let keys = |folder: u8| (0..3).map(move |n| (format!("{folder}/{n}"), folder >> n & 1 == 1));
    let excluded = (0..8).flat_map(keys).filter(|(_, is_excluded)| *is_excluded);
    let flags = String::from_iter(excluded.map(|(key, _)| format!(" -exclude={key}")));
    s1.ok(&format!("operator journal{flags}"));
    for (key, _) in (0..8).flat_map(keys) {
        s1.ok(&format!("kv put {key} saved"));
    }
    s1.ok("kv put 1/retired saved");
    eventually("a snapshot", SOON, || s1.run("kv get -at=now 1/retired").code == Some(0));
    agent.kill();
    fs::remove_file(s1.file("often.hcl")).unwrap();
    let _agent = s1.start();
    s1.ok("kv delete 1/retired");

    for folder in 0..8 {
        let mut want = String::new();
        for (key, is_excluded) in keys(folder) {
            s1.ok(&format!("kv put {key} latest"));
            want += &format!("{key}:{}\n", if is_excluded { "saved" } else { "latest" });
        }
        let unsaved = format!("{folder}/0-unsaved");
        let loses_key = folder & 1 == 1;
        if loses_key {
            s1.ok(&format!("kv put {unsaved} latest"));
        }
        s1.ok(&format!("kv delete -recurse {folder}/"));
        let out = s1.run(&format!("kv revert -recurse {folder}/"));
        assert_eq!(out.code, Some(0), "{out:?}");
        let warning = format!("'{unsaved}' did not come back");
        assert_eq!(out.stderr.contains(&warning), loses_key, "{out:?}");
        assert_eq!(s1.ok(&format!("kv get -recurse {folder}/")), want.trim_end());
    }
}

#[test]
fn the_time_and_the_prefix_choose_what_is_written() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("s1", "127.0.0.11").server().start();
    let dir = lab.path("backups");
    fs::create_dir(&dir).unwrap();
    eventually("a write", SOON, || kv(&agent, "put app/a first").code == Some(0));
    ok(&agent, "put app/retired x");
    let oldest = save(&agent, &dir, 1);
    ok(&agent, "delete app/retired");
    let session = agent.put("/v1/session/create").json()["ID"].as_str().unwrap().to_owned();
    let lock = format!("-acquire -session={session} app/lock");
    // This value is large enough to span several chunks of the snapshot.
    let large = format!("app/large @{}", lab.write("large", &"x".repeat(400 << 10)).display());
    for line in ["app/a second", "app/b b", "app/c c", "-ttl=9h app/ttl x", &lock, &large] {
        ok(&agent, &format!("put {line}"));
    }
    let good = save(&agent, &dir, 2);
    for line in ["delete -recurse app/", "put app/a third", "put app/new new"] {
        ok(&agent, line);
    }
    save(&agent, &dir, 3);
    let corrupt = save(&agent, &dir, 4);
    fs::write(&corrupt, &fs::read(&good).unwrap()[..300]).unwrap();
    let revert = |line: &str| format!("revert -snapshot={} {line}", dir.display());

    let listed = ok(&agent, &revert("-list app/a"));
    let last: Vec<_> = listed.lines().filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(last, ["Snapshot", "-", &good, &oldest], "{listed}");
    assert_eq!(ok(&agent, &revert("-dry-run app/a")), "Would revert: app/a\n");
    let out = kv(&agent, &revert("-recurse app/"));
    let want = ["b", "c", "large", "ttl"].map(|key| format!("Reverted: app/{key}\n")).concat();
    assert!(out.stdout == want && out.stderr.contains("snapshot skipped"), "{out:?}");
    assert_eq!(ok(&agent, "get app/large").len(), (400 << 10) + 1);
    assert!(ok(&agent, "get -detailed app/ttl").contains("ExpirationTime"));
    assert_eq!(ok(&agent, "get app/a"), "third\n");
    fails(&agent, &revert("-recurse app/"), "are already back");
    fails(&agent, "get app/retired", "No key exists");
    fails(&agent, &revert("-recurse app/a"), "for changed ones, add -at");

    let at = revert("-recurse -at=2020-01-01T01:59:59Z app/");
    assert_eq!(ok(&agent, &at), "Reverted: app/a\nReverted: app/retired\n");
    assert!(ok(&agent, &at).starts_with("Nothing to revert"));
    assert_eq!([ok(&agent, "get app/a"), ok(&agent, "get app/new")], ["first\n", "new\n"]);
    fails(&agent, &revert("-at=2019-01-01T00:00:00Z app/a"), "is that old");
    fails(&agent, &revert("-recurse"), "Missing KEY");
    fails(&agent, &format!("revert -snapshot={corrupt} app/a"), "not a complete snapshot");
    fs::copy(&good, dir.join("dc2-s1-0000000b-20200101T090000Z-9.snap")).unwrap();
    fails(&agent, &revert("app/a"), "already back at an earlier value");
    fs::copy(&good, dir.join("dc1-s2-0000000c-20200101T020000Z-9.snap")).unwrap();
    fails(&agent, &revert("app/a"), "several clusters");
}

#[test]
fn the_keys_in_snapshots_of_every_release_and_of_consul_are_read_without_an_agent() {
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests");
    let releases =
        ["0.3.0-plain.snap", "0.4.0/server.snap", "0.5.0/server.snap", "0.6.0/server.snap"];
    let releases = releases.map(|name| format!("{tests}/releases/{name}"));
    for file in releases.iter().chain([&format!("{tests}/consul/1.8.7.snap")]) {
        let out = quorate(&["kv", "get", "-recurse", "-base64", &format!("-snapshot={file}")]);
        let keys = format!("Keys          {}\n", out.stdout.lines().count());
        let inventory = quorate(&["snapshot", "inspect", file]).stdout;
        assert!(!out.stdout.is_empty() && inventory.contains(&keys), "{out:?}\n{inventory}");
    }
}
