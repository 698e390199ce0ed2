//! Tests what `migrate` refuses on a host that `migrate prepare` has set up. Temporary directories
//! replace `/etc` and `/var/lib`, and stubs of `systemctl` and `nft` only record their arguments.
//! `scripts/try-migrate-systemd` tests with the real programs.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    thread,
    time::Duration,
};

use serde_json::json;

use crate::support::{Lab, Output, binary, lab, process::Process};

const SETTINGS: &str = "etc/quorate-consul.d/00-migration.hcl";
const ADOPTED: &str = "lib/quorate/consul-adopted";
const STORE: &str = "lib/quorate/store.redb";

/// Creates the files of a host on which `migrate prepare` has run, without starting an agent.
fn prepare(lab: &Lab) {
    for dir in ["bin", "etc/quorate-consul.d", "etc/systemd/system", "lib/quorate/lost+found"] {
        fs::create_dir_all(lab.path(dir)).unwrap();
    }
    for name in ["bin/systemctl", "bin/nft"] {
        let script = format!("#!/bin/sh\necho \"$@\" >> {}\n", lab.path("calls").display());
        fs::set_permissions(lab.write(name, &script), fs::Permissions::from_mode(0o755)).unwrap();
    }
    // A stub of `ss` that lists no connections.
    let ss = lab.write("bin/ss", "#!/bin/sh\n");
    fs::set_permissions(ss, fs::Permissions::from_mode(0o755)).unwrap();
    let record = json!({
        "Unit": "consul.service", "User": 0, "IsServer": false, "Addr": "127.0.0.11:18500",
        "Host": "127.0.0.11", "IsComplete": false, "ConfigPaths": ["/etc/consul.d"],
    });
    lab.write("etc/quorate-migration.json", &record.to_string());
    for (name, text) in [(SETTINGS, ""), (ADOPTED, "live"), (STORE, "data"), ("calls", "")] {
        lab.write(name, text);
    }
}

/// Starts a fake agent at `addr` that answers every HTTP request with `status` and `body`,
/// except that it has no leader.
fn answer(addr: &str, status: u16, body: &'static str) {
    let listener = TcpListener::bind(addr).unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let request = String::from_iter(lines.take_while(|line| !line.is_empty()));
            let asks_for_leader = request.contains("/v1/status/leader");
            let (status, body) = if asks_for_leader { (200, "\"\"") } else { (status, body) };
            let head = format!("connection: close\r\ncontent-length: {}", body.len());
            let _ = write!(stream, "HTTP/1.1 {status} \r\n{head}\r\n\r\n{body}");
        }
    });
}

fn migrate(lab: &Lab, line: &str) -> Output {
    run(lab, &format!("migrate {line}"))
}

fn run(lab: &Lab, line: &str) -> Output {
    let [etc, lib, bin] = ["etc", "lib", "bin"].map(|dir| lab.path(dir).display().to_string());
    let script = format!(
        "mount --bind {lib} /var/lib; mount --bind {etc} /etc; \
         CONSUL_HTTP_ADDR=127.0.0.11:18500 PATH={bin}:$PATH exec {} {line}",
        binary::path().display()
    );
    Process::start(Path::new("unshare"), &["--mount", "sh", "-ec", &script])
        .finish(Duration::from_secs(60))
}

fn is_refused(lab: &Lab, line: &str, why: &str) {
    let output = migrate(lab, line);
    assert!(output.code == Some(1) && output.stderr.contains(why), "{line}: {output:?}");
    let calls = fs::read_to_string(lab.path("calls")).unwrap();
    assert!(calls.lines().all(|call| call == "list tables"), "{line}: {calls}");
    assert!(lab.path(STORE).exists());
}

#[test]
#[ignore = "needs namespaces"]
fn abort_removes_only_the_data_of_the_migration() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    // An empty `consul-adopted` file means that the operator has migrated by snapshot and not live.
    // quorate may then have data that Consul lacks, so `abort` must not delete it.
    lab.write(ADOPTED, "");
    is_refused(&lab, "abort -force", "may have data that Consul lacks");
    lab.write(ADOPTED, "live");
    fs::remove_file(lab.path(SETTINGS)).unwrap();
    is_refused(&lab, "abort -force", "may have data that Consul lacks");
    lab.write(SETTINGS, "");
    symlink(lab.path("bin"), lab.path("lib/quorate/link")).unwrap();
    let output = migrate(&lab, "abort");
    assert_eq!(output.code, Some(0), "{output:?}");
    let left = fs::read_dir(lab.path("lib/quorate")).unwrap().map(|e| e.unwrap().file_name());
    assert_eq!(Vec::from_iter(left), ["lost+found"]);
    assert!(lab.path("bin/nft").exists() && !lab.path(SETTINGS).exists());
}

#[test]
#[ignore = "needs namespaces"]
fn consul_is_not_stopped_before_the_handover_and_gets_no_clients_after_it() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    fs::remove_file(lab.path(SETTINGS)).unwrap();
    is_refused(&lab, "cleanup", "has seen no handover");
    lab.write("lib/quorate/consul-migrated", "");
    for line in ["host -undo -force", "abort -force"] {
        is_refused(&lab, line, "cannot be undone");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn a_dry_run_ends_with_the_refusal_of_its_command() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    answer("127.0.0.11:19500", 200, r#"{"IsFinished": false}"#);
    is_refused(&lab, "cleanup", "run 'quorate migrate finish' first");
    let output = migrate(&lab, "cleanup -dry-run");
    assert!(output.code == Some(1) && output.stderr.contains("finish' first"), "{output:?}");
    assert!(output.stdout.contains("00-migration.hcl") && lab.path(SETTINGS).exists());
    answer("127.0.0.11:18500", 200, r#"{"IsFinished": true}"#);
    assert_eq!(migrate(&lab, "cleanup -dry-run -http-addr=127.0.0.11:18500").code, Some(0));
    fs::remove_file(lab.path("etc/quorate-migration.json")).unwrap();
    assert!(migrate(&lab, "abort -dry-run").stderr.contains("cannot be undone"));
}

#[test]
#[ignore = "needs namespaces"]
fn doctor_finds_quorate_while_consul_has_its_port() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    answer("127.0.0.11:18500", 404, "");
    let found = r#"{"Node": "a", "Agents": 2, "Answered": 2, "Partial": false, "Findings": []}"#;
    answer("127.0.0.11:19500", 200, found);
    assert_eq!(run(&lab, "doctor").stdout, "Examined 2 of 2 agents. Nothing found.\n");
    let named = run(&lab, "doctor -http-addr=127.0.0.11:18500").stdout;
    assert!(named.starts_with("fault not-examined: Consul answers"), "{named}");
}

#[test]
#[ignore = "needs namespaces"]
fn commands_read_the_files_that_the_agent_reads() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    for dir in ["etc/consul.d", "etc/quorate.d"] {
        fs::create_dir(lab.path(dir)).unwrap();
    }
    lab.write("etc/quorate.d/unused.hcl", "{");
    let why = run(&lab, "kv get -at=1h key").stderr;
    assert!(why.contains("/etc/quorate-consul.d has no scheduled snapshots"), "{why}");
    lab.write("etc/consul.d/snapshots.hcl", r#"snapshots { interval = "1h" }"#);
    let why = run(&lab, "kv get -at=1h key").stderr;
    assert!(why.contains("/v1/agent/self"), "{why}");
    symlink(lab.path("bin/ss"), lab.path("bin/journalctl")).unwrap();
    let found = run(&lab, "doctor -http-addr=127.0.0.1:18500").stdout;
    assert!(found.contains("agent-down") && !found.contains("configuration fails"), "{found}");
}

#[test]
#[ignore = "needs namespaces"]
fn the_advice_fits_how_the_host_was_set_up() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    is_refused(&lab, "host -clean", "run 'quorate migrate cleanup'");
    fs::remove_file(lab.path("etc/quorate-migration.json")).unwrap();
    is_refused(&lab, "cleanup -http-addr=127.0.0.11:18500", "keep Consul running");
}

#[test]
#[ignore = "needs namespaces"]
fn cleanup_follows_templates_and_links_and_refuses_before_any_change() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    fs::remove_file(lab.path(SETTINGS)).unwrap();
    lab.write("lib/quorate/consul-migrated", "");
    let record = fs::read_to_string(lab.path("etc/quorate-migration.json")).unwrap();
    lab.write("etc/quorate-migration.json", &record.replace("consul.", "consul@a."));
    let app = lab.write("etc/systemd/system/app@.service", "[Unit]\nRequires=consul@%i.service\n");
    let shop = lab.write("shop.service", "[Unit]\nBindsTo=consul@a.service\n");
    let link = lab.path("etc/systemd/system/shop.service");
    symlink(&shop, &link).unwrap();
    let systemctl = |instances: &str| {
        let script = format!(
            r#"#!/bin/sh
            case "$*" in
            list-units*) printf 'consul@%s.service loaded\n' {instances} ;;
            *BoundBy*consul*) [ -d /etc/systemd/system/consul@a.service.d ] ||
                echo RequiredBy=app@a.service ;;
            *BoundBy*quorate*) echo BoundBy=shop.service ;;
            *DropInPaths*app@a*) echo FragmentPath=/etc/systemd/system/app@.service ;;
            *ActiveState*shop*) echo ActiveState=inactive; echo UnitFileState=enabled ;;
            esac"#
        );
        lab.write("bin/systemctl", &script);
    };
    // `app@.service` requires `consul@%i.service`. With the two instances `consul@a` and
    // `consul@b`, that may also mean `b`, which is not migrated, so `cleanup` must refuse to
    // rewrite the unit.
    systemctl("a b");
    for line in ["cleanup -dry-run", "cleanup"] {
        is_refused(&lab, line, "would stop with it: app@a.service");
    }
    assert!(!lab.path("etc/systemd/system/consul@a.service.d").exists());
    systemctl("a");
    let output = migrate(&lab, "cleanup");
    assert!(output.stdout.contains("run 'systemctl start shop.service'"), "{output:?}");
    for file in [app, shop] {
        assert!(fs::read_to_string(file).unwrap().ends_with("=quorate.service\n"));
    }
    assert!(link.is_symlink());
}

#[test]
#[ignore = "needs namespaces"]
fn quorate_may_be_removed_only_if_the_host_does_not_depend_on_it() {
    let Some(lab) = lab!(private) else { return };
    prepare(&lab);
    is_refused(&lab, "may-remove", "run 'quorate migrate abort' first");
    let finished = lab.write("lib/quorate/consul-migrated", "");
    is_refused(&lab, "may-remove", "run 'quorate migrate cleanup' first");

    let record = lab.path("etc/quorate-migration.json");
    let text = fs::read_to_string(&record).unwrap();
    fs::write(&record, text.replace(r#""IsComplete":false"#, r#""IsComplete":true"#)).unwrap();
    lab.write("bin/systemctl", "#!/bin/sh\necho ActiveState=active");
    is_refused(&lab, "may-remove", "run 'systemctl stop quorate' first");
    lab.write("bin/systemctl", "#!/bin/sh\necho ActiveState=inactive");
    assert_eq!(migrate(&lab, "may-remove").code, Some(0));

    // A host that was set up by hand has no record, but it may have the redirect.
    fs::remove_file(record).unwrap();
    assert_eq!(migrate(&lab, "may-remove").code, Some(0));
    lab.write("etc/quorate-redirect.nft", "");
    is_refused(&lab, "may-remove", "host -clean");
    fs::remove_file(finished).unwrap();
    is_refused(&lab, "may-remove", "host -undo");
}
