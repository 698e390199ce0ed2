//! Starts agents and runs commands.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use hickory_proto::rr::RecordType;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::{
    binary, dns, http, place,
    process::{Line, Output, Process},
    wait::{eventually, until},
    watchdog,
};

/// Timeout for an agent to start and answer. It is generous for busy machines.
pub(crate) const READY: Duration = Duration::from_secs(30);
/// Timeout for a command.
pub(crate) const COMMAND: Duration = Duration::from_secs(90);

/// The environment of one test: exclusive use of the addresses 127.0.0.x, and a temporary
/// directory.
#[derive(Debug)]
pub(crate) struct Lab {
    dir: TempDir,
}

/// Creates the `Lab` of the calling test. This reruns the test in a child process, with its own
/// network and mount namespaces if the system allows it. The parent then gets `None`, and has to
/// return. `lab!(private)` is for tests that change the network or mount file systems: it fails if
/// the system does not allow namespaces.
macro_rules! lab {
    () => {{
        fn here() {}
        $crate::support::Lab::open(std::any::type_name_of_val(&here), false)
    }};
    (private) => {{
        fn here() {}
        $crate::support::Lab::open(std::any::type_name_of_val(&here), true)
    }};
}
pub(crate) use lab;

impl Lab {
    /// Implements [`lab!`]. `marker` is the full path of a function defined inside the test, from
    /// which the test's name is derived.
    ///
    /// # Panics
    /// If the test fails or hangs in the child process, or no temporary directory can be created.
    pub(crate) fn open(marker: &str, needs_namespaces: bool) -> Option<Self> {
        if !watchdog::is_watched() {
            place::rerun(marker, needs_namespaces);
            return None;
        }
        Some(Self { dir: tempfile::tempdir().expect("a temporary directory") })
    }

    /// A path in the test's temporary directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a file in the test's temporary directory.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path(name);
        std::fs::write(&path, text).expect("a file in the test's directory");
        path
    }

    /// Prepares a client agent without starting it. Its data directory depends only on `name`, so
    /// another agent with that name continues with the same data.
    pub(crate) fn agent(&self, name: &str, ip: &str) -> Spec {
        let ip = ip.parse().expect("an IP");
        let data = self.path(&format!("data-{name}"));
        Spec { name: name.to_owned(), ip, data, args: Vec::new(), programs: None }
    }
}

/// The configuration of an agent that can be started.
#[derive(Clone, Debug)]
pub(crate) struct Spec {
    name: String,
    ip: Ipv4Addr,
    data: PathBuf,
    args: Vec<String>,
    programs: Option<PathBuf>,
}

impl Spec {
    /// Puts `dir` at the front of the agent's `PATH`.
    pub(crate) fn with_programs(mut self, dir: &Path) -> Self {
        self.programs = Some(dir.to_owned());
        self
    }

    /// Adds an argument.
    pub(crate) fn arg(mut self, arg: impl Into<String>) -> Self {
        self.args.push(arg.into());
        self
    }

    /// Makes the agent a server that bootstraps a cluster by itself.
    pub(crate) fn server(self) -> Self {
        self.arg("-server").arg("-bootstrap-expect=1")
    }

    /// The data directory.
    pub(crate) fn data(&self) -> &Path {
        &self.data
    }

    /// Waits until one of `files` in the data directory contains `text`. An agent saves its members
    /// and its catalog some time after a change.
    ///
    /// # Panics
    /// If no file contains the text after `within`.
    pub(crate) fn saves(&self, files: &[&str], text: &str, within: Duration) {
        let has_text = |file: &&str| {
            let bytes = std::fs::read(self.data.join(file)).unwrap_or_default();
            bytes.windows(text.len()).any(|part| part == text.as_bytes())
        };
        let what = format!("{} saves {text} in {files:?}", self.name);
        eventually(&what, within, || files.iter().any(has_text));
    }

    /// Starts the agent with exactly these arguments.
    pub(crate) fn spawn_words(&self, words: &[&str]) -> Agent {
        let process = Process::start(binary::path(), words);
        Agent { name: self.name.clone(), ip: self.ip, process }
    }

    /// Starts the agent without waiting until it answers.
    pub(crate) fn spawn(&self) -> Agent {
        let mut args = vec![
            "agent".to_owned(),
            format!("-node={}", self.name),
            format!("-bind={}", self.ip),
            format!("-client={}", self.ip),
            format!("-data-dir={}", self.data.display()),
            // Stops the agent if the test is killed.
            "-until-stdin-ends".to_owned(),
        ];
        args.extend(self.args.iter().cloned());
        let process = match &self.programs {
            None => Process::start(binary::path(), &args),
            Some(dir) => {
                let path = std::env::var("PATH").unwrap_or_default();
                let program = binary::path().display().to_string();
                args.splice(..0, [format!("PATH={}:{path}", dir.display()), program]);
                Process::start(Path::new("env"), &args)
            }
        };
        Agent { name: self.name.clone(), ip: self.ip, process }
    }

    /// Starts the agent and waits until it answers.
    ///
    /// # Panics
    /// If it does not answer in time.
    pub(crate) fn start(&self) -> Agent {
        let mut agent = self.spawn();
        agent.ready();
        agent
    }
}

/// An agent's process.
#[derive(Debug)]
pub(crate) struct Agent {
    /// The node's name.
    pub(crate) name: String,
    /// The address of all its ports.
    pub(crate) ip: Ipv4Addr,
    /// The process and its output.
    pub(crate) process: Process,
}

impl Agent {
    fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(self.ip), port)
    }

    /// The agent's gossip address, for UDP and TCP.
    pub(crate) fn gossip(&self) -> SocketAddr {
        self.at(8301)
    }

    /// The address of the agent's HTTP API.
    pub(crate) fn http(&self) -> SocketAddr {
        self.at(8500)
    }

    /// The agent's DNS address, for UDP and TCP.
    pub(crate) fn dns(&self) -> SocketAddr {
        self.at(8600)
    }

    /// Waits until the agent answers.
    ///
    /// # Panics
    /// If it stops or does not answer in time. The message contains its last lines.
    pub(crate) fn ready(&mut self) {
        let what = format!("{} answers", self.name);
        until(&what, READY, || {
            if let Some(status) = self.process.ended() {
                panic!("{} has stopped ({status}):\n{}", self.name, self.process.tail());
            }
            match http::request(self.http(), "GET", "/v1/agent/self") {
                // With ACLs, a 403 also shows that the agent is up.
                Ok(r) if matches!(r.status, 200 | 403) => Ok(()),
                Ok(r) => Err(format!("{}: {}\n{}", r.status, r.body, self.process.tail())),
                Err(e) => Err(format!("{e}\n{}", self.process.tail())),
            }
        });
    }

    /// Sends a `GET` request.
    ///
    /// # Panics
    /// If there is no reply.
    pub(crate) fn get(&self, path: &str) -> http::Reply {
        self.request("GET", path)
    }

    /// Sends a `PUT` request.
    ///
    /// # Panics
    /// If there is no reply.
    pub(crate) fn put(&self, path: &str) -> http::Reply {
        self.request("PUT", path)
    }

    /// Sends a request with any method.
    ///
    /// # Panics
    /// If there is no reply.
    pub(crate) fn request(&self, method: &str, path: &str) -> http::Reply {
        http::request(self.http(), method, path).unwrap_or_else(|e| {
            panic!("{method} {path} at {}: {e}\n{}", self.name, self.process.tail())
        })
    }

    /// Waits until the reply to a `GET` request has exactly this body.
    ///
    /// # Panics
    /// If the body still differs after `within`.
    pub(crate) fn says(&self, path: &str, body: &str, within: Duration) {
        until(&format!("{}: {path} is {body}", self.name), within, || {
            let said = self.get(path).body;
            if said == body { Ok(()) } else { Err(format!("{said}\n{}", self.tail())) }
        });
    }

    /// Runs a command against this agent.
    pub(crate) fn run(&self, words: &[&str]) -> Output {
        let addr = format!("-http-addr={}", self.http());
        quorate(&[words, &[&addr]].concat())
    }

    /// Name and status of all members in this agent's list, sorted by name.
    ///
    /// # Panics
    /// If there is no reply.
    pub(crate) fn members(&self) -> Vec<(String, String)> {
        members_of(&self.get("/v1/agent/members").json())
    }

    /// Waits until the agent's member list is exactly `wanted`, as pairs of name and status. If
    /// other members are alive, it also waits until the agent has their services. Returns the time
    /// it took.
    ///
    /// # Panics
    /// If the member list still differs after `within`.
    pub(crate) fn sees(&self, wanted: &[(&str, &str)], within: Duration) -> Duration {
        let mut wanted: Vec<(String, String)> =
            wanted.iter().map(|(n, s)| ((*n).to_owned(), (*s).to_owned())).collect();
        wanted.sort();
        let what = format!("{} sees {wanted:?}", self.name);
        until(&what, within, || {
            let members = self.members();
            // A joining agent returns an error until it has heard of all services.
            let is_alone = wanted.iter().filter(|(_, status)| status == "alive").count() < 2;
            let is_complete = || is_alone || self.get("/v1/catalog/services").status != 500;
            match members == wanted && is_complete() {
                true => Ok(()),
                false => Err(format!("{members:?}\n{}", self.tail())),
            }
        })
        .1
    }

    /// Sends a DNS query over UDP.
    ///
    /// # Panics
    /// If there is no reply.
    pub(crate) fn dig(&self, name: &str, kind: RecordType) -> dns::Answer {
        dns::udp(self.dns(), &dns::question(name, kind, None))
            .unwrap_or_else(|e| panic!("{name} {kind} at {}: {e}\n{}", self.name, self.tail()))
    }

    /// The value of a counter or gauge. `name` is given without the prefix `quorate.`.
    ///
    /// # Panics
    /// If the metric does not exist.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let metrics = self.get("/v1/agent/metrics").json();
        let full = format!("quorate.{name}");
        let of = |list: &str, pointer: &str| {
            let found = metrics[list].as_array()?.iter().find(|m| m["Name"] == full.as_str())?;
            found.pointer(pointer)?.as_u64()
        };
        of("Counters", "/Total/Count")
            .or_else(|| of("Gauges", "/Value"))
            .unwrap_or_else(|| panic!("no metric {full}: {metrics}"))
    }

    /// Sends SIGINT, like Ctrl-C.
    pub(crate) fn interrupt(&mut self) {
        self.process.signal(Signal::INT);
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&mut self) {
        self.process.signal(Signal::TERM);
    }

    /// Kills the process, like `kill -9`.
    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Waits for a log line that contains `part`. An agent logs a change a moment before HTTP and
    /// DNS show it, so a test must wait for their answer too.
    ///
    /// # Panics
    /// If no such line is logged before `within` has passed.
    pub(crate) fn line(&self, part: &str, within: Duration) -> Line {
        self.process.line(part, within)
    }

    /// The last lines of the agent's output.
    pub(crate) fn tail(&self) -> String {
        self.process.tail()
    }
}

/// Name and status of the members in a reply of `/v1/agent/members`, sorted by name.
pub(crate) fn members_of(json: &Value) -> Vec<(String, String)> {
    let status = |m: &Value| match m["Status"].as_u64() {
        Some(1) => "alive".to_owned(),
        Some(2) => "leaving".to_owned(),
        Some(3) => "left".to_owned(),
        Some(4) => "failed".to_owned(),
        _ => m["Status"].to_string(),
    };
    let all = json.as_array().map(Vec::as_slice).unwrap_or_default();
    let mut out: Vec<_> =
        all.iter().map(|m| (m["Name"].as_str().unwrap_or_default().into(), status(m))).collect();
    out.sort();
    out
}

/// Runs a command and waits until it exits.
pub(crate) fn quorate(words: &[&str]) -> Output {
    Process::start(binary::path(), words).finish(COMMAND)
}
