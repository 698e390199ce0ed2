//! Tests of the data directory: `kill -9` at any moment leaves it readable and never lowers the
//! stored generation, a number that must rise with each start of the agent. A full or read-only
//! disk gives a clear error.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, chown},
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use crate::{
    enrollment::joining::Host,
    support::{Agent, Lab, Process, Random, Spec, binary, eventually, lab},
};
use net_tokio::base::persist::{DataDir, peek_state};
use quorate_core::Durable;

const SOON: Duration = Duration::from_secs(20);
const KILLS: u32 = 200;

/// Reads the agent's saved state from a copy of the data directory `dir`, because opening a data
/// directory may change it. Returns `None` if the agent has not saved any state yet.
fn stored(lab: &Lab, dir: &Path) -> Option<Durable> {
    if !dir.exists() {
        return None;
    }
    let copy = lab.path("copy");
    let _ = fs::remove_dir_all(&copy);
    fs::create_dir(&copy).expect("a folder");
    let mut slots = 0;
    let mut id = 0;
    for entry in fs::read_dir(dir).expect("the directory is readable") {
        let entry = entry.expect("the directory is readable");
        let name = entry.file_name();
        fs::copy(entry.path(), copy.join(&name)).expect("its files are readable");
        slots += u32::from(name == "state.0" || name == "state.1");
        id += u32::from(name == "node-id");
    }
    let (_, state) = DataDir::open(&copy, None).unwrap_or_else(|e| panic!("unreadable: {e}"));
    // Without state files and a node ID, the agent was killed before it saved anything.
    (slots + id > 0).then_some(state)
}

/// Measures how long an agent takes on this machine from being spawned to printing "agent
/// running!".
fn start_time(lab: &Lab, spec: &Spec) -> Duration {
    let start = Instant::now();
    let agent = spec.spawn();
    agent.line("agent running!", SOON);
    let took = start.elapsed();
    drop(agent);
    assert!(stored(lab, spec.data()).is_some());
    took
}

/// Picks the delay before a kill, so that it hits the agent during its start, while it saves its
/// peers (about a second after it learns of them), or while it leaves.
fn moment(kill: u32, agent: &mut Agent, random: &mut Random, span_us: usize) -> Duration {
    let mut below = |us| Duration::from_micros(random.below(us) as u64);
    match kill % 25 {
        7 => {
            agent.line("member alive: agent-one", SOON);
            Duration::from_millis(990) + below(30_000)
        }
        3 | 13 | 23 => {
            agent.line("agent running!", SOON);
            agent.interrupt();
            below(span_us)
        }
        _ => below(span_us),
    }
}

#[test]
#[ignore = "needs about a minute"]
fn two_hundred_kills_at_any_moment() {
    let Some(lab) = lab!() else { return };
    let other = lab.agent("agent-one", "127.0.0.10").server().start();
    let spec = lab.agent("agent-two", "127.0.0.11").arg("-retry-join=127.0.0.10");
    let spec = spec.arg("-retry-interval=10ms");
    let span_us = usize::try_from(start_time(&lab, &spec).as_micros()).expect("a short time") * 2;
    let mut random = Random::new(200);
    let mut last = stored(&lab, spec.data()).expect("it ran");
    let mut full = 0;
    let mut saved = 0;
    for kill in 0..KILLS {
        let mut agent = spec.spawn();
        let at = moment(kill, &mut agent, &mut random, span_us);
        // A fixed sleep is intended here: the kill has to come at a random moment.
        thread::sleep(at);
        agent.kill();
        let state = stored(&lab, spec.data()).expect("it was there before");
        assert_eq!(state.id, last.id, "kill {kill} after {at:?}");
        assert!(
            state.generation >= last.generation,
            "kill {kill} after {at:?}: generation {} after {}",
            state.generation,
            last.generation
        );
        saved += u32::from(state.generation > last.generation);
        if !agent.process.lines_with("agent running!").is_empty() {
            full += 1;
            let rose = state.generation > last.generation;
            assert!(rose, "kill {kill}: an agent that runs has a generation of its own");
        }
        last = state;
    }
    println!("{full} of {KILLS} starts were complete, {saved} had saved a generation");
    assert!(full > 0 && saved < KILLS, "the moments are not spread: {full}, {saved}");
    assert!(full < KILLS, "all starts were complete before the kill");

    // After all the kills, the agent still starts and rejoins its cluster.
    let agent = spec.start();
    let both = [("agent-one", "alive"), ("agent-two", "alive")];
    agent.sees(&both, SOON);
    other.sees(&both, SOON);
}

#[test]
fn kills_from_the_very_first_moment_of_a_directory() {
    let Some(lab) = lab!() else { return };
    let probe = lab.agent("probe", "127.0.0.11");
    let span_us = usize::try_from(start_time(&lab, &probe).as_micros()).expect("a short time");
    let mut random = Random::new(201);
    for i in 0..40 {
        let spec = lab.agent(&format!("new-{i}"), "127.0.0.11");
        let mut agent = spec.spawn();
        thread::sleep(Duration::from_micros(random.below(span_us) as u64));
        agent.kill();
        let first = stored(&lab, spec.data());
        let again = spec.start();
        drop(again);
        let second = stored(&lab, spec.data()).expect("it ran");
        if let Some(first) = first {
            assert!(second.generation > first.generation, "{first:?}, {second:?}");
            assert_eq!(second.id, first.id, "an id that was stored stays");
        }
    }
}

/// Asserts that the agent fails to start, with exit code 1 and one error line. Returns the line.
fn refused(mut agent: Agent) -> String {
    assert_eq!(agent.process.wait(SOON), Some(1), "{}", agent.tail());
    let said = agent.process.lines_with("==> ");
    assert_eq!(said.len(), 1, "{}", agent.tail());
    assert!(agent.process.lines_with("running!").is_empty(), "{}", agent.tail());
    said[0].text.clone()
}

/// Mounts a tmpfs at `path`. The test must use `lab!(private)`, which gives it its own mount
/// namespace.
pub(crate) fn mount_tmpfs(path: &Path, options: &str) {
    fs::create_dir(path).expect("a folder");
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(path);
    assert!(mount.status().expect("mount starts").success(), "cannot mount a tmpfs");
}

pub(crate) fn fill(dir: &Path) {
    let filler = [0; 512];
    let mut file = fs::File::create(dir.join("filler")).expect("a file");
    while std::io::Write::write_all(&mut file, &filler).is_ok() {}
}

#[test]
#[ignore = "needs namespaces"]
fn a_full_disk() {
    let Some(lab) = lab!(private) else { return };
    let disk = lab.path("disk");
    mount_tmpfs(&disk, "size=64k");
    fill(&disk);
    let spec = lab.agent("agent-one", "127.0.0.10");
    let data = disk.join("data");
    let full = spec.clone().arg(format!("-data-dir={}", data.display()));
    let said = refused(full.spawn());
    for part in ["data directory: cannot write", "No space left on device", "free some space"] {
        assert!(said.contains(part), "{said}");
    }
    assert!(said.contains(&data.display().to_string()), "{said}");

    // With free space, the agent starts. Later starts work even on a full disk.
    fs::remove_file(disk.join("filler")).expect("removed");
    drop(full.start());
    let mut before = stored(&lab, &data).expect("it ran");
    fill(&disk);
    for _ in 0..3 {
        let agent = full.start();
        let line = agent.line("No space left on device", SOON);
        assert!(line.text.contains(&data.display().to_string()), "{}", line.text);
        drop(agent);
        let after = stored(&lab, &data).expect("readable");
        assert_eq!(after.id, before.id);
        assert!(after.generation > before.generation, "no generation is used twice");
        before = after;
    }
}

#[test]
#[ignore = "needs namespaces"]
fn the_proxy_of_a_host_starts_again_on_a_full_disk() {
    let Some(lab) = lab!(private) else { return };
    let disk = lab.path("disk");
    mount_tmpfs(&disk, "size=16m");
    let data = format!("-data-dir={}", disk.join("data").display());
    let server = lab.agent("agent-one", "127.0.0.10").server().arg("-bootstrap-expect=1").start();
    let agent = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").arg(data).start();
    server.sees(&[("agent-one", "alive"), ("agent-two", "alive")], SOON);
    let start = |port: u16| {
        let http = format!("-http-addr={}", agent.http());
        let port = format!("-listen=:{port}");
        let words = ["connect", "proxy", "-virtual=false", &http, &port];
        crate::support::process::Process::start(crate::support::binary::path(), &words)
    };
    for port in [8503, 8504] {
        let _proxy = start(port);
        eventually("the proxy listens", SOON, || {
            std::net::TcpStream::connect(("127.0.0.11", port)).is_ok()
        });
        fill(&disk);
    }
}

#[test]
#[ignore = "needs namespaces"]
fn a_disk_that_fills_up_while_the_agent_runs() {
    let Some(lab) = lab!(private) else { return };
    let disk = lab.path("disk");
    mount_tmpfs(&disk, "size=64k");
    let data = disk.join("data");
    let one = lab.agent("agent-one", "127.0.0.10").arg(format!("-data-dir={}", data.display()));
    let one = one.start();
    let before = stored(&lab, &data).expect("it runs");
    fill(&disk);
    let two = lab.agent("agent-two", "127.0.0.11").arg("-join=127.0.0.10").start();
    let both = [("agent-one", "alive"), ("agent-two", "alive")];
    one.sees(&both, SOON);
    two.sees(&both, SOON);
    // The agent logs the error, keeps running, and saves its state once there is space.
    let line = one.line("No space left on device", SOON);
    assert!(line.text.contains("free some space"), "{}", line.text);
    assert_eq!(stored(&lab, &data).expect("readable").generation, before.generation);
    fs::remove_file(disk.join("filler")).expect("removed");
    eventually("the peer is written", SOON, || {
        stored(&lab, &data).is_some_and(|s| s.peers.iter().any(|p| p.name.as_str() == "agent-two"))
    });
    one.sees(&both, SOON);
}

#[test]
#[ignore = "needs namespaces"]
fn a_read_only_disk() {
    let Some(lab) = lab!(private) else { return };
    let disk = lab.path("disk");
    mount_tmpfs(&disk, "size=64k,ro");
    let spec = lab.agent("agent-one", "127.0.0.10").arg(format!("-data-dir={}", disk.display()));
    let said = refused(spec.spawn());
    for part in ["Read-only file system", "-data-dir", &disk.display().to_string()] {
        assert!(said.contains(part), "{said}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_file_of_another_user_stops_the_start_and_is_kept() {
    let Some(lab) = lab!() else { return };
    let s1 = Host::new(&lab, "s1", 11);
    let mut agent = s1.set_up("init");
    let db = r#"{"service": {"name": "db", "check": {"ttl": "1h", "status": "passing"}}}"#;
    s1.ok(&format!("services register {}", lab.write("db.json", db).display()));
    let [data, etc] = ["data", "etc"].map(|name| s1.dir.join(name));
    // The agent writes these files a moment later.
    for name in ["server-addresses", "services.alive"] {
        eventually(name, 3 * SOON, || data.join(name).exists());
    }
    agent.terminate();
    assert!(agent.process.wait(SOON).is_some());
    // Start the agent through `setpriv`, without the capabilities that let root ignore file
    // permissions.
    let start = format!(
        "--inh-caps=-all --bounding-set=-dac_override,-dac_read_search {} agent -config-dir={}",
        binary::path().display(),
        etc.display()
    );
    let start = Vec::from_iter(start.split(' '));
    let mut files = Vec::from_iter(fs::read_dir(&data).unwrap().map(|e| e.unwrap().path()));
    // `init` and `join` write these files as root, so they are exempt.
    let is_exempt = |file: &Path| {
        ["founder", "enforce-hosts", "address"].iter().any(|name| file.ends_with(name))
            || file.extension().is_some_and(|extension| extension == "tmp")
    };
    files.retain(|file| file.is_file() && !is_exempt(file));
    assert!(files.contains(&data.join("services.json")), "{files:?}");
    for file in files {
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
        chown(&file, Some(65534), None).unwrap();
        let said = Process::start(Path::new("setpriv"), &start).line("==> ", SOON).text;
        assert!(said.contains(&format!("chown -R 0 {} ", data.display())), "{file:?}: {said}");
        chown(&file, Some(0), None).unwrap();
    }
    let agent = s1.start();
    s1.ok("acl token read -self");
    eventually("db is kept", SOON, || s1.ok("catalog services").contains("db"));
    assert!(agent.process.lines_with("cannot read").is_empty(), "{}", agent.tail());
}

#[test]
fn a_data_directory_that_is_none() {
    let Some(lab) = lab!() else { return };
    let file = lab.write("file", "not a directory");
    let spec = lab.agent("agent-one", "127.0.0.10").arg(format!("-data-dir={}", file.display()));
    let said = refused(spec.spawn());
    assert!(said.contains(&file.display().to_string()), "{said}");
    assert!(said.contains("must be a directory"), "{said}");
}

#[test]
fn damage_on_disk_is_told_and_never_takes_a_generation_back() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("agent-one", "127.0.0.10");
    drop(spec.start());
    let before = stored(&lab, spec.data()).expect("it ran");
    for slot in ["state.0", "state.1"] {
        let path = spec.data().join(slot);
        let mut bytes = fs::read(&path).expect("the slot");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0x10;
        fs::write(&path, &bytes).expect("written");
        let agent = spec.start();
        agent.line(&format!("{slot} is damaged"), SOON);
        drop(agent);
        let after = stored(&lab, spec.data()).expect("it ran");
        assert_eq!(after.id, before.id);
        assert!(after.generation > before.generation, "{before:?}, {after:?}");
    }
    for slot in ["state.0", "state.1"] {
        fs::write(spec.data().join(slot), b"nonsense").expect("written");
    }
    let said = refused(spec.spawn());
    assert!(said.contains("damaged") && said.contains("state.0"), "{said}");
}

#[test]
fn a_directory_of_a_newer_version_is_refused_and_left_as_it_is() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("agent-one", "127.0.0.10");
    drop(spec.start());
    // Fake a state file of the future format version 99. In every version, the file begins with the
    // magic bytes, the version number, and that number with all bits inverted.
    let file = spec.data().join("state.0");
    let version = 99_u32.to_le_bytes();
    let inverted = (!99_u32).to_le_bytes();
    let newer = [&b"quorate\0"[..], &version, &inverted, b"something else"].concat();
    let known = fs::read(&file).expect("the slot")[8];
    fs::write(&file, newer).expect("written");
    let files = || {
        ["state.0", "state.1", "node-id", "lock"].map(|name| {
            let file = spec.data().join(name);
            let changed = fs::metadata(&file).and_then(|m| m.modified()).expect("a file");
            (fs::read(&file).expect("readable"), changed)
        })
    };
    let before = files();
    let said = refused(spec.spawn());
    assert_eq!(
        said,
        format!(
            "==> {} was written by a newer quorate: it has format version 99, this quorate reads \
             versions up to {known}; start the newer quorate, or choose another directory \
             with -data-dir",
            file.display()
        )
    );
    assert_eq!(files(), before);
}

#[test]
fn an_id_given_by_flag_is_kept() {
    let Some(lab) = lab!() else { return };
    let id = "00000000-0000-4000-8000-00000000000a";
    let spec = lab.agent("agent-one", "127.0.0.10");
    drop(spec.clone().arg(format!("-node-id={id}")).start());
    let agent = spec.start();
    assert_eq!(agent.get("/v1/agent/self").json()["Config"]["NodeID"], id);
    let text = fs::read_to_string(spec.data().join("node-id")).expect("the file");
    assert_eq!(text.trim(), id);
}

#[test]
fn no_other_user_can_open_the_lock() {
    let Some(lab) = lab!() else { return };
    let dir = lab.path("private");
    fs::create_dir(&dir).unwrap();
    // Version 0.4.0 left the lock file readable for all users.
    fs::write(dir.join("lock"), "").unwrap();
    fs::set_permissions(dir.join("lock"), fs::Permissions::from_mode(0o644)).unwrap();
    let _open = DataDir::open(&dir, None).unwrap();
    assert_eq!(fs::metadata(dir.join("lock")).unwrap().permissions().mode() & 0o077, 0);
}

#[test]
#[ignore = "needs namespaces"]
fn a_certificate_is_used_although_the_disk_is_full() {
    let Some(lab) = lab!(private) else { return };
    let disk = lab.path("disk");
    mount_tmpfs(&disk, "size=16m");
    let key = "-encrypt=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    let issue = "-hcl=auto_encrypt { allow_tls = true } verify_incoming_rpc = true";
    let _server = lab.agent("server", "127.0.0.10").server().arg(key).arg(issue).start();
    let spec = lab.agent("client", "127.0.0.11").arg("-retry-join=127.0.0.10").arg(key);
    let spec = spec.arg(format!("-data-dir={}", disk.join("data").display()));
    let spec = spec.arg("-hcl=auto_encrypt { tls = true }");
    let writes =
        |agent: &Agent| eventually("a write", SOON, || agent.put("/v1/kv/a").status == 200);
    let mut client = spec.start();
    writes(&client);
    client.kill();
    // Remove the certificate, as if it had expired while the host was off.
    let file = disk.join("data/certificates.pem");
    fs::remove_file(&file).unwrap();
    fill(&disk);
    let client = spec.start();
    writes(&client);
    client.line("certificates not saved", SOON);
    let others = fs::read_dir(&disk).unwrap().map(|entry| entry.unwrap().path());
    others.filter(|path| path.is_file()).for_each(|path| fs::remove_file(path).unwrap());
    eventually("it is saved", SOON, || file.exists());
}

#[test]
fn the_data_of_another_datacenter_is_refused() {
    let Some(lab) = lab!() else { return };
    let file = lab.write("site.hcl", r#"datacenter = "fra""#);
    let flag = format!("-config-file={}", file.display());
    let server = lab.agent("one", "127.0.0.10").server().arg(&flag);
    let client = lab.agent("two", "127.0.0.11").arg(&flag).arg("-retry-join=127.0.0.10");
    let why = "the datacenter is 'dc1', but the data directory belongs to 'fra'";

    let one = server.start();
    eventually("a write", SOON, || one.put("/v1/kv/key").status == 200);
    lab.write("site.hcl", "");
    assert!(one.run(&["reload"]).stderr.contains(why));
    eventually("a finding", SOON, || one.run(&["doctor"]).stdout.contains(why));
    drop(one);
    assert!(refused(server.spawn()).contains(why));

    // A client that has found nobody in the wrong datacenter can be corrected.
    drop(client.start());
    lab.write("site.hcl", r#"datacenter = "fra""#);
    let agents = [server.start(), client.start()];
    let has_peer = || peek_state(client.data()).is_some_and(|state| !state.peers.is_empty());
    eventually("a saved member", SOON, has_peer);
    drop(agents);
    lab.write("site.hcl", "");
    assert!(refused(client.spawn()).contains(why));

    // The error says how to rename a datacenter.
    fs::remove_file(server.data().join("datacenter")).unwrap();
    let one = server.start();
    eventually("the key", SOON, || one.get("/v1/kv/key").status == 200);
}
