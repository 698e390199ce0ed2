//! Scheduled snapshots, and their restore onto new servers.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    thread::sleep,
    time::Duration,
};

use crate::{
    agent::data_dir::mount_tmpfs,
    support::{Process, Spec, binary, eventually, lab, quorate, require, until},
};

const SOON: Duration = Duration::from_secs(60);
const TOKEN: &str = "11111111-2222-3333-4444-555555555555";
const ACLS: &str = r#"-hcl=acl { enabled = true, default_policy = "deny" }"#;
const EACH_SECOND: &str = r#"-hcl=snapshots { interval = "1s" }"#;
/// Long enough for several snapshots with [`EACH_SECOND`], so that a test can show that none came.
const SOME_INTERVALS: Duration = Duration::from_secs(3);

fn files(dir: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let mut all: Vec<_> = all.filter(|p| p.extension().is_some_and(|e| e == "snap")).collect();
    all.sort();
    all
}

#[test]
fn one_command_restores_a_scheduled_snapshot_onto_new_servers_with_acls() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("backups");
    let token = format!("-token={TOKEN}");
    let schedule = format!(r#"-hcl=snapshots {{ interval = "1s", retain = 2, dir = {dir:?} }}"#);
    let spec = lab.agent("s1", "127.0.0.11").server().arg(ACLS).arg(schedule);
    let management = format!(r#"-hcl=acl {{ tokens {{ initial_management = "{TOKEN}" }} }}"#);
    let key = format!("/v1/kv/k?token={TOKEN}");
    let mut old = spec.clone().arg(management).start();
    eventually("a write", SOON, || old.put(&key).status == 200);
    old.line("snapshot saved and verified", SOON);
    let early = files(&dir);
    eventually("old ones go", SOON, || early.iter().all(|file| !file.exists()));
    old.kill();
    fs::remove_dir_all(spec.data()).unwrap();
    let backups = files(&dir);
    let backup = backups.last().unwrap().to_str().unwrap();
    assert_eq!(fs::metadata(backup).unwrap().permissions().mode() & 0o777, 0o600);

    let new = spec.start();
    eventually("new ones come", SOON, || files(&dir).len() == backups.len() + 2);
    let damaged = lab.write("damaged.snap", "text");
    let restore = |file| new.run(&["snapshot", "restore", "-bootstrap", &token, file]);
    assert!(restore(damaged.to_str().unwrap()).stderr.starts_with("Error verifying snapshot"));
    let out = restore(backup);
    assert_eq!((&*out.stdout, out.stderr.lines().count()), ("Restored snapshot\n", 2));
    let advice = "Creating the first token.\nIf this is interrupted, repeat it with -token=";
    assert!(out.stderr.starts_with(advice), "{out:?}");
    eventually("the old token reads", SOON, || new.get(&key).status == 200);
    assert!(restore(backup).stderr.contains("\nError bootstrapping ACLs"));
    assert!(backups.iter().all(|file| file.exists()));
}

#[test]
fn a_snapshot_without_tokens_leaves_the_bootstrap_to_nobody_else() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("s1", "127.0.0.11").server().arg(ACLS).arg("-hcl=snapshots {}");
    let server = spec.start();
    server.line("snapshot saved and verified", SOON);
    let saved = files(&spec.data().join("snapshots"));
    let out = server.run(&["snapshot", "restore", "-bootstrap", saved[0].to_str().unwrap()]);
    let (_, secret) = out.stderr.trim().split_once("management token: ").expect(&out.stderr);
    assert!(out.stderr.contains(&format!("repeat it with -token={secret} ")), "{out:?}");
    assert_eq!(server.put("/v1/acl/bootstrap").status, 403);
    assert_eq!(server.put(&format!("/v1/kv/k?token={secret}")).status, 200);
}

#[test]
fn a_restore_makes_a_snapshot_due() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("s1", "127.0.0.11").server().arg("-hcl=snapshots {}");
    let server = spec.start();
    let dir = spec.data().join("snapshots");
    server.line("snapshot saved and verified", SOON);
    let empty = files(&dir);
    let backup = lab.path("backup.snap").display().to_string();
    let addr = format!("-http-addr={}", server.http());
    assert_eq!(quorate(&["kv", "put", &addr, "k", "saved"]).code, Some(0));
    for verb in ["save", "restore"] {
        assert_eq!(server.run(&["snapshot", verb, &backup]).code, Some(0));
    }
    eventually("another one comes", SOON, || files(&dir).len() == 2);
    let new = files(&dir).into_iter().find(|file| !empty.contains(file)).unwrap();
    let read = quorate(&["kv", "get", &format!("-snapshot={}", new.display()), "k"]);
    assert_eq!(read.stdout.trim(), "saved");
}

#[test]
fn a_client_drops_the_tokens_of_a_lost_log_when_it_takes_a_new_one() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("s1", "127.0.0.11").server().arg(ACLS);
    let mut server = spec.start();
    let client = lab.agent("c1", "127.0.0.12").arg("-retry-join=127.0.0.11").start();
    let bootstrap = || {
        let created =
            until("the bootstrap works", SOON, || match client.put("/v1/acl/bootstrap") {
                reply if reply.status == 200 => Ok(reply.body),
                reply => Err(reply.body),
            });
        let created: serde_json::Value = serde_json::from_str(&created.0).unwrap();
        created["SecretID"].as_str().unwrap().to_owned()
    };
    let status = |secret: &str| client.get(&format!("/v1/agent/self?token={secret}")).status;
    let old = bootstrap();
    for _ in 0..20 {
        assert_eq!(client.put(&format!("/v1/kv/k?token={old}")).status, 200);
    }
    let token = format!("-token={old}");
    let created = client.run(&["acl", "token", "create", "-service-identity=web", &token]);
    assert!(created.stdout.contains("SecretID"), "{created:?}");
    server.kill();
    fs::remove_file(spec.data().join("store.redb")).unwrap();
    let _server = spec.start();
    let new = bootstrap();
    assert_eq!((status(&new), status(&old)), (200, 403));
}

#[test]
fn a_restart_repeats_the_command_and_keeps_the_schedule() {
    let Some(lab) = lab!() else { return };
    let remote = lab.path("remote");
    let replaced = r#"-hcl=snapshots { command = ["false", "{}"] }"#;
    let command =
        format!(r#"-hcl=snapshots {{ command = ["cp", "{{}}", "{}/"] }}"#, remote.display());
    let spec = lab.agent("s1", "127.0.0.11").server().arg(replaced).arg(command);
    let mut server = spec.start();
    server.line("snapshots.command has failed", SOON);
    assert_eq!(server.metric("snapshot_last_success"), 0);
    let saved = files(&spec.data().join("snapshots"));
    server.kill();

    fs::create_dir(&remote).unwrap();
    let server = spec.start();
    eventually("it is copied", SOON, || server.metric("snapshot_last_success") > 0);
    assert_eq!(files(&spec.data().join("snapshots")), saved);
    assert_eq!(fs::read(&files(&remote)[0]).unwrap(), fs::read(&saved[0]).unwrap());
}

#[test]
fn settings_that_would_give_no_backup_are_refused() {
    let Some(lab) = lab!() else { return };
    for setting in [
        r#"interval = "0s""#,
        "retain = 10001",
        r#"command = ["rsync", "backup:"]"#,
        r#"command = ["rsync {} backup:"]"#,
    ] {
        let text = format!("data_dir = \"d\"\nserver = true\nsnapshots {{ {setting} }}");
        let out = quorate(&["validate", lab.write("a.hcl", &text).to_str().unwrap()]);
        let key = setting.split(' ').next().unwrap();
        assert_eq!(out.code, Some(1), "{setting}");
        assert!(out.stderr.contains(&format!("snapshots.{key} '")), "{}", out.stderr);
    }
}

#[test]
fn errors_name_the_smallest_number_and_the_largest_unit() {
    let Some(lab) = lab!() else { return };
    for (setting, want) in [
        ("retain = -1", "1 or a larger"),
        ("retain = 0", "1 or a larger"),
        (r#"interval = "1d""#, "24h"),
    ] {
        let file = lab.write("a.hcl", &format!("snapshots {{ {setting} }}"));
        let out = quorate(&["validate", file.to_str().unwrap()]);
        assert!(out.code == Some(1) && out.stderr.contains(want), "{out:?}");
    }
}

#[test]
fn a_server_without_a_leader_saves_nothing() {
    let Some(lab) = lab!() else { return };
    let specs = [("s1", "127.0.0.11"), ("s2", "127.0.0.12")].map(|(name, ip)| {
        let spec = lab.agent(name, ip).arg("-server").arg("-bootstrap-expect=2");
        spec.arg("-retry-join=127.0.0.11").arg(EACH_SECOND)
    });
    let servers = specs.each_ref().map(Spec::start);
    servers[0].line("snapshot saved and verified", SOON);
    servers.into_iter().for_each(|mut server| server.kill());
    let dir = specs[0].data().join("snapshots");
    let before = files(&dir);
    let alone = specs[0].start();
    sleep(SOME_INTERVALS);
    assert_eq!(files(&dir), before);
    let _other = specs[1].start();
    alone.line("snapshot saved and verified", SOON);
}

#[test]
fn a_slow_command_is_not_killed_and_the_next_snapshot_waits_for_it() {
    let Some(lab) = lab!() else { return };
    let busy = lab.write("busy", "");
    let script = format!("while [ -e {} ]; do sleep 0.1; done", busy.display());
    let command = format!(r#"-hcl=snapshots {{ command = ["sh", "-c", "{script}", "{{}}"] }}"#);
    let spec = lab.agent("s1", "127.0.0.11").server().arg(EACH_SECOND).arg(command);
    let server = spec.start();
    server.line("snapshot saved and verified", SOON);
    sleep(SOME_INTERVALS);
    let count = || files(&spec.data().join("snapshots")).len();
    assert_eq!(count(), 1);
    fs::remove_file(busy).unwrap();
    eventually("the next one is saved", SOON, || count() > 1);
    assert!(server.process.lines_with("snapshot failed").is_empty(), "{}", server.tail());
}

#[test]
#[ignore = "needs namespaces"]
fn a_snapshot_leaves_free_space_and_is_retried() {
    let Some(lab) = lab!(private) else { return };
    let dir = lab.path("backups");
    mount_tmpfs(&dir, "size=70m");
    let filler = dir.join("filler");
    fs::write(&filler, vec![1; 7 << 20]).unwrap();
    let place = format!("-hcl=snapshots {{ dir = {dir:?} }}");
    let server = lab.agent("s1", "127.0.0.11").server().arg(EACH_SECOND).arg(place).start();
    let line = server.line("scheduled snapshot failed", SOON).text;
    assert!(line.contains("MiB free") && files(&dir).is_empty(), "{line}");
    fs::remove_file(filler).unwrap();
    server.line("snapshot saved and verified", SOON);
    // A snapshot needs 64 MiB of free space plus three times the store's size. Writing 2.75 MiB
    // raises that to just over 72 MiB, which is more than the 70 MiB disk has.
    let value = format!("@{}", lab.write("value", &"x".repeat(256 << 10)).display());
    let addr = format!("-http-addr={}", server.http());
    for key in 0..11 {
        assert_eq!(quorate(&["kv", "put", &addr, &format!("k{key}"), &value]).code, Some(0));
    }
    server.line("has less than 73 MiB free", SOON);
}

#[test]
#[ignore = "needs faketime"]
fn a_command_that_hangs_is_killed_after_ten_minutes() {
    /// How much faster the clocks of the agent run.
    const SPEED: u32 = 60;
    let Some(lab) = lab!() else { return };
    require(&["faketime"]);
    let speed = format!("+0 x{SPEED}");
    let data = format!("-data-dir={}", lab.path("s1").display());
    let command = r#"-hcl=snapshots { command = ["sh", "-c", "exec sleep 36000", "{}"] }"#;
    let mut words = vec!["-m", "-f", &speed, binary::path().to_str().unwrap(), "agent", &data];
    words.extend(["-server", "-bootstrap-expect=1", "-bind=127.0.0.11", "-client=127.0.0.11"]);
    words.extend(["-until-stdin-ends", EACH_SECOND, command]);
    let began = std::time::Instant::now();
    let mut server = Process::start(Path::new("faketime"), &words);
    let line = server.line("scheduled snapshot failed: snapshots.command", 2 * SOON).text;
    // The command must have run for at least ten minutes of the agent's time. This cannot fail by
    // chance, because a busy machine only delays the kill.
    assert!(began.elapsed() * SPEED >= Duration::from_secs(600) && line.contains("600s"), "{line}");
    server.close_stdin();
    server.wait(SOON);
}
