//! Streams, blocking queries and long-running commands behind a reverse proxy.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use crate::support::{Agent, Lab, Process, binary, eventually, http, lab, process::Source};

const SOON: Duration = Duration::from_secs(90);
const AGENT: &str = "127.0.0.11:8500";
const NGINX: &str = "127.0.0.21:8500";
const HAPROXY: &str = "127.0.0.22:8500";
/// Longer than both proxies wait for a silent agent.
const SILENCE: Duration = Duration::from_secs(65);

/// Where `scripts/setup` has unpacked Debian's packages.
fn packages() -> PathBuf {
    let in_home = || Path::new(&env::var_os("HOME").unwrap()).join(".cache");
    let cache = env::var_os("XDG_CACHE_HOME").map_or_else(in_home, PathBuf::from);
    let dir = cache.join("quorate/tools/reverse-proxies");
    assert!(dir.exists(), "{} is missing; run scripts/setup", dir.display());
    dir
}

fn start_proxy(name: &str, args: &[&str], address: &str) -> Process {
    let dir = packages().display().to_string();
    let libraries = format!("{dir}/usr/lib:{dir}/usr/lib/{}-linux-gnu", env::consts::ARCH);
    let head = [format!("LD_LIBRARY_PATH={libraries}"), format!("{dir}/usr/sbin/{name}")];
    let words = [&[&*head[0], &*head[1]], args].concat();
    let mut proxy = Process::start(Path::new("env"), &words);
    eventually(&format!("{name} listens"), SOON, || {
        assert!(proxy.ended().is_none(), "{}", proxy.tail());
        TcpStream::connect(address).is_ok()
    });
    proxy
}

/// Starts nginx with a plain `proxy_pass`, and HAProxy with the timeouts of Debian's configuration.
fn start_proxies(lab: &Lab) -> [Process; 2] {
    let dir = lab.path("nginx").display().to_string();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {dir}-{kind};"))
        .concat();
    let nginx = format!(
        "daemon off; master_process off; user root; pid {dir}.pid; error_log stderr; events {{}}
        http {{ access_log off; {temporary}
            server {{ listen {NGINX}; location / {{ proxy_pass http://{AGENT}; }} }} }}"
    );
    let nginx = lab.write("nginx.conf", &nginx);
    let debian = fs::read_to_string(packages().join("etc/haproxy/haproxy.cfg")).unwrap();
    let timeouts = Vec::from_iter(debian.lines().filter(|l| l.trim().starts_with("timeout ")));
    let haproxy = format!(
        "global\nmaxconn 100\nlisten api\nmode http\n{}\nbind {HAPROXY}\nserver agent {AGENT}\n",
        timeouts.join("\n")
    );
    let haproxy = lab.write("haproxy.cfg", &haproxy);
    [
        start_proxy("nginx", &["-e", "stderr", "-c", nginx.to_str().unwrap()], NGINX),
        start_proxy("haproxy", &["-db", "-f", haproxy.to_str().unwrap()], HAPROXY),
    ]
}

fn start_agent(lab: &Lab) -> Agent {
    let agent = lab.agent("one", "127.0.0.11").server().start();
    eventually("it leads", SOON, || agent.put("/v1/kv/up").status == 200);
    agent
}

/// Starts a command with `address` as its agent. A `+` is a space within a word.
fn command(address: &str, line: &str) -> Process {
    let mut words = Vec::from_iter(line.split(' ').map(|word| word.replace('+', " ")));
    words.insert(1, format!("-http-addr={address}"));
    Process::start(binary::path(), &words)
}

/// The commands that print the name of each change that [`change`] makes.
fn followers(address: &str) -> [Process; 4] {
    ["history -follow", "monitor", "watch -type=keyprefix -prefix=app/ cat", "members -watch"]
        .map(|line| command(address, line))
}

/// Makes changes with this name until all `followers` but the table of members have shown one.
fn change(agent: &Agent, name: &str, followers: &[Process; 4]) {
    let mut count = 0;
    eventually(&format!("the commands show {name}"), SOON, || {
        count += 1;
        let service = format!(r#"{{"Name": "{name}{count}"}}"#);
        for path in [&format!("/v1/kv/app/{name}{count}"), "/v1/agent/service/register"] {
            http::request_with(agent.http(), "PUT", path, service.as_bytes()).unwrap();
        }
        followers[..3].iter().all(|command| command.text(Source::Stdout).contains(name))
    });
    followers[3].line("alive", SOON);
}

/// Sends a request, and waits for a line of the response that contains `first`.
fn stream(address: &str, request: &str, body: &str, first: &str) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(SOON)).unwrap();
    let length = body.len();
    write!(stream, "{request} HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}")
        .unwrap();
    let mut stream = BufReader::new(stream);
    expect(&mut stream, first);
    stream
}

fn expect(stream: &mut BufReader<TcpStream>, part: &str) {
    assert!(stream.lines().take(1000).any(|line| line.unwrap().contains(part)), "no {part}");
}

#[test]
#[ignore = "needs nginx and HAProxy"]
fn streams_and_commands_outlast_the_timeouts_of_reverse_proxies() {
    let Some(lab) = lab!() else { return };
    let agent = start_agent(&lab);
    let _proxies = start_proxies(&lab);
    let mut all = [(NGINX, "nginx"), (HAPROXY, "haproxy")].map(|(address, name)| {
        let service = format!(r#"{{"Name": "{name}"}}"#);
        let held = stream(address, "PUT /v1/agent/service/register?hold", &service, "true");
        let journal = stream(address, "GET /v1/quorate/journal?follow", "", "Cursor");
        stream(address, "GET /v1/quorate/proxy/reach/web", "", "Changes");
        stream(address, r#"GET /v1/catalog/nodes?filter=Node=="one""#, "", " 200 ");
        let lock = command(address, &format!("lock -monitor-retry=0 {name} echo+held;+sleep+600"));
        lock.line("held", SOON);
        let followers = followers(address);
        change(&agent, "early", &followers);
        (name, Some(held), journal, lock, followers)
    });
    thread::sleep(SILENCE);
    for (name, held, journal, lock, followers) in &mut all {
        change(&agent, "late", followers);
        expect(journal, "app/late");
        for command in followers.iter_mut().chain([lock]) {
            assert_eq!((command.text(Source::Stderr), command.ended()), (String::new(), None));
        }
        assert!(followers[1].lines().iter().all(|line| !line.text.is_empty()));
        let status = || agent.get(&format!("/v1/agent/service/{name}")).status;
        assert_eq!(status(), 200, "the registration behind {name} has ended");
        *held = None;
        eventually("the registration ends with its caller", SOON, || status() == 404);
    }
}

#[test]
#[ignore = "needs nginx and HAProxy"]
fn commands_wait_while_a_reverse_proxy_has_no_agent() {
    let Some(lab) = lab!() else { return };
    let _proxies = start_proxies(&lab);
    let all = [NGINX, HAPROXY].map(followers);
    for command in all.iter().flatten() {
        command.line("Unexpected response code: 50", SOON);
    }
    for name in ["first", "second"] {
        let mut agent = start_agent(&lab);
        for followers in &all {
            change(&agent, name, followers);
        }
        agent.kill();
    }
}

/// A reverse proxy that fails each request the first time that it sees it, in changing ways. The
/// agent still gets a write, so only its answer is lost.
fn start_unreliable_proxy() -> String {
    let listener = TcpListener::bind("127.0.0.21:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let seen = Arc::new(Mutex::new(BTreeSet::new()));
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let seen = Arc::clone(&seen);
            thread::spawn(move || pass_on(client, &seen));
        }
    });
    address
}

fn pass_on(mut client: TcpStream, seen: &Mutex<BTreeSet<String>>) -> io::Result<()> {
    let mut request = BufReader::new(client.try_clone()?);
    let mut head = String::new();
    while request.read_line(&mut head)? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    request.read_exact(&mut body)?;
    let (is_new, count) = {
        let mut seen = seen.lock().unwrap();
        (seen.insert(head.lines().next().unwrap_or_default().to_owned()), seen.len())
    };
    if !is_new || head.starts_with("PUT") {
        let mut agent = TcpStream::connect(AGENT)?;
        agent.write_all(&[head.as_bytes(), &body].concat())?;
        if !is_new {
            return io::copy(&mut agent, &mut client).map(drop);
        }
        io::copy(&mut agent, &mut io::sink())?;
    }
    match [429, 502, 503, 504].get(count % 5) {
        Some(status) => write!(client, "HTTP/1.1 {status} No\r\nContent-Length: 0\r\n\r\n"),
        None => Ok(()),
    }
}

#[test]
fn commands_repeat_each_request_that_fails_temporarily() {
    let Some(lab) = lab!() else { return };
    let agent = start_agent(&lab);
    let locks = ["lock one echo+held", "lock -n=2 two echo+held"]
        .map(|line| command(&start_unreliable_proxy(), line));
    change(&agent, "first", &followers(&start_unreliable_proxy()));
    for lock in locks {
        let out = lock.finish(SOON);
        assert_eq!((out.code, &*out.stdout), (Some(0), "held\n"), "{out:?}");
    }
}
