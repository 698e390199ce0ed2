//! Tests of `services suggest`, which proposes service definitions for a host's listening ports.
//! The listening programs and the container engine are mocks.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{TcpListener, UdpSocket},
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::{fs::PermissionsExt as _, net::UnixListener},
    },
    path::Path,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use socket2::SockRef;

use crate::support::{Agent, Lab, Output, Process, binary, http, lab, until};

const SOON: Duration = Duration::from_secs(60);
const OK: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
const REDIRECT: &[u8] =
    b"HTTP/1.1 301 Moved\r\nLocation: http://127.0.0.1:9100/\r\nContent-Length: 0\r\n\r\n";
const MYSQL: &[u8] = b"\x4a\0\0\0\x0a8.0.36\0";

/// A simulated machine in its own network namespace. The test process opens sockets and passes them
/// to programs, as systemd does.
struct Host {
    lab: Lab,
    programs: Vec<Process>,
}

/// A TCP port that records the first bytes of each connection.
struct Server {
    socket: TcpListener,
    got: Arc<Mutex<Vec<Vec<u8>>>>,
}

/// Listens on `address`, and sends `answer` to each client. If `speaks_first` is set, it does so
/// without waiting for a request, as MySQL and SSH servers do.
fn serve(address: &str, speaks_first: bool, answer: &'static [u8]) -> Server {
    let socket = TcpListener::bind(address).unwrap();
    let accepting = socket.try_clone().unwrap();
    let got = Arc::new(Mutex::new(Vec::new()));
    let record = Arc::clone(&got);
    thread::spawn(move || {
        for mut stream in accepting.incoming().flatten() {
            let mut bytes = [0; 1024];
            let count = if speaks_first { 0 } else { stream.read(&mut bytes).unwrap_or(0) };
            record.lock().unwrap().push(bytes[..count].to_vec());
            let _ = stream.write_all(answer);
        }
    });
    Server { socket, got }
}

/// A listener that never accepts, so that any probe stays in its backlog for the test to find.
fn untouchable(address: &str) -> TcpListener {
    let socket = TcpListener::bind(address).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

impl Host {
    /// `lab` must have its own network namespace, or `suggest` would probe this machine's programs.
    fn new(lab: Lab) -> Self {
        let added = Process::start(Path::new("ip"), &["address", "add", "10.0.0.7", "dev", "lo"]);
        assert_eq!(added.finish(SOON).code, Some(0));
        fs::write("/proc/self/comm", "systemd").unwrap();
        fs::create_dir(lab.path("config")).unwrap();
        Self { lab, programs: Vec::new() }
    }

    /// Starts an idle process called `name` that inherits `sockets`, so that `services suggest`
    /// sees it as their owner.
    fn program(&mut self, name: &str, sockets: &[BorrowedFd<'_>]) {
        let path = self.lab.path(&format!("program-{}", self.programs.len())).join(name);
        fs::create_dir(path.parent().unwrap()).unwrap();
        fs::write(&path, "#!/bin/sh\necho ready\nread line\n").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        let inherit = |on: bool| {
            sockets.iter().for_each(|socket| SockRef::from(socket).set_cloexec(!on).unwrap());
        };
        inherit(true);
        let process = Process::start(&path, &[""; 0]);
        inherit(false);
        process.line("ready", SOON);
        self.programs.push(process);
    }

    fn server(&mut self, name: &str, address: &str, first: bool, answer: &'static [u8]) -> Server {
        let server = serve(address, first, answer);
        self.program(name, &[server.socket.as_fd()]);
        server
    }

    /// Starts a mock of the Docker API that lists `containers`.
    fn engine(&self, containers: &Value) {
        let socket = UnixListener::bind(self.lab.path("engine"));
        let body = containers.to_string();
        let socket = socket.unwrap();
        thread::spawn(move || {
            for mut stream in socket.incoming().flatten() {
                let mut request = [0; 1024];
                let count = stream.read(&mut request).unwrap();
                let body = match str::from_utf8(&request[..count]).unwrap().split(' ').nth(1) {
                    Some("/containers/json") => body.clone(),
                    Some("/containers/d/json") => {
                        json!({"Config": {"Env": ["SERVICE_IGNORE=true"]}}).to_string()
                    }
                    _ => "{}".to_owned(),
                };
                assert!(request.starts_with(b"GET /containers/"));
                let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
                stream.write_all((head + &body).as_bytes()).unwrap();
            }
        });
    }

    /// Runs `services suggest`, which sees only this test's mock engine and configuration files.
    fn suggest(&self, flags: &[&str]) -> Output {
        let engine = format!("DOCKER_HOST=unix://{}", self.lab.path("engine").display());
        let files = format!("-config-dir={}", self.lab.path("config").display());
        let program = binary::path().to_str().unwrap();
        let words = [engine.as_str(), "NO_PROXY=*", program, "services", "suggest", &files];
        let words = [&words[..], &["-http-addr=10.0.0.7:8500"], flags].concat();
        let out = Process::start(Path::new("env"), &words).finish(SOON);
        assert_eq!(out.code, Some(0), "{out:?}");
        out
    }

    /// Starts an agent with the HCL text `file` as its configuration.
    fn agent(&self, file: &str) -> Agent {
        let file = format!("-config-file={}", self.lab.write("agent.hcl", file).display());
        self.lab.agent("one", "10.0.0.7").arg(file).start()
    }
}

/// A line for each service: name, address, ports, and the types of its checks.
fn summary(agent: &Agent) -> Vec<String> {
    let checks = agent.get("/v1/agent/checks").json();
    let line = |(id, service): (&String, &Value)| {
        let named = service["Ports"].as_array().into_iter().flatten();
        let named = named.map(|port| format!(" {}={}", port["Name"], port["Port"]));
        let own = checks.as_object().unwrap().values().filter(|check| check["ServiceID"] == **id);
        let words: String = named.chain(own.map(|check| format!(" {}", check["Type"]))).collect();
        format!("{id} {}:{}{words}", service["Address"], service["Port"]).replace('"', "")
    };
    agent.get("/v1/agent/services").json().as_object().unwrap().iter().map(line).collect()
}

fn all_checks_are(agent: &Agent, status: &str) {
    until(&format!("all checks are {status}"), SOON, || {
        let checks = agent.get("/v1/agent/checks").json();
        let all = checks.as_object().unwrap();
        let is_right = !all.is_empty() && all.values().all(|check| check["Status"] == status);
        if is_right { Ok(()) } else { Err(checks.to_string()) }
    });
}

#[track_caller]
fn left_out(out: &Output, port: &str, why: &str) {
    let has = |line: &str| line.starts_with(&format!("#   {port} ")) && line.contains(why);
    assert!(out.stdout.lines().any(has), "{port}: {why}\n{}", out.stdout);
}

#[test]
#[ignore = "needs namespaces"]
fn an_agent_starts_with_the_output_and_all_checks_pass() {
    let Some(lab) = lab!(private) else { return };
    let mut host = Host::new(lab);
    let postgres = host.server("postgres", "0.0.0.0:5432", false, b"N");
    let other = host.server("redis-server", "10.0.0.7:6300", false, b"-NOAUTH\r\n");
    let _redis = host.server("redis-server", "0.0.0.0:6379", false, b"+PONG\r\n");
    let _cache = host.server("memcached", "0.0.0.0:11211", false, b"VERSION 1.6\r\n");
    let mysql = host.server("mysqld", "0.0.0.0:3306", true, MYSQL);
    let ssh = host.server("sshd", "0.0.0.0:2222", true, b"SSH-2.0-x\r\n");
    let _mongo = host.server("mongod", "0.0.0.0:27017", false, b"abcdefgh\x01\0\0\0\x01\0\0\0");
    let _rabbit = host.server("rabbitmq", "0.0.0.0:5672", false, b"\x01\0\0\0\0\x02\0\0\n\0\n");
    let metrics = host.server("prometheus", "0.0.0.0:9090", false, OK);
    let web = serve("0.0.0.0:80", false, OK);
    let moved = serve("0.0.0.0:8080", false, REDIRECT);
    let stream = untouchable("0.0.0.0:9000");
    let printer = untouchable("0.0.0.0:9100");
    host.program("nginx", &[web.socket.as_fd(), moved.socket.as_fd(), stream.as_fd()]);
    host.program("p910nd\n}", &[printer.as_fd()]);
    let blocking = untouchable("10.0.0.7:3307");
    let liar = untouchable("0.0.0.0:22");
    host.program("mariadbd", &[blocking.as_fd()]);
    let log = UdpSocket::bind("0.0.0.0:514").unwrap();
    host.program("My_Log", &[log.as_fd(), liar.as_fd()]);

    let out = host.suggest(&[]);
    assert!(out.stderr.contains("no agent answers"), "{out:?}");
    assert_eq!(*postgres.got.lock().unwrap(), [b"\0\0\0\x08\x04\xd2\x16\x2f"]);
    assert_eq!(*other.got.lock().unwrap(), [b"*1\r\n$4\r\nPING\r\n"]);
    assert!(metrics.got.lock().unwrap()[0].starts_with(b"GET /-/ready "));
    for protocol in ["PostgreSQL", "Redis", "memcached", "MySQL", "SSH", "MongoDB", "AMQP"] {
        assert!(out.stdout.contains(&format!("speaks {protocol}")), "{}", out.stdout);
    }
    let agent = host.agent(&out.stdout);
    let want = [
        "mariadb 10.0.0.7:3307 listening",
        "memcached :11211 tcp",
        "mongodb :27017 listening",
        "my-log :22 tcp-22=22 udp-514=514 listening listening",
        "mysql :3306 listening",
        "nginx :80 http=80 http-alt=8080 tcp-9000=9000 http listening listening",
        "p910nd :9100 listening",
        "postgresql :5432 tcp",
        "prometheus :9090 http",
        "rabbitmq :5672 listening",
        "redis :6379 tcp",
        "redis-6300 10.0.0.7:6300 tcp",
        "ssh :2222 listening",
    ];
    assert_eq!(summary(&agent), want, "{}", out.stdout);
    all_checks_are(&agent, "passing");

    let again = host.suggest(&[]);
    assert!(!again.stdout.contains("service {"), "{}", again.stdout);
    left_out(&again, "0.0.0.0:8080/tcp", "registered already, as nginx");
    left_out(&again, "10.0.0.7:8301/udp", "belongs to an agent");
    for socket in [stream, printer, blocking, liar] {
        assert!(socket.accept().is_err(), "{socket:?} got a connection");
    }
    assert_eq!([mysql, ssh].map(|server| server.got.lock().unwrap().len()), [1, 1]);
}

#[test]
#[ignore = "needs namespaces"]
fn each_port_that_is_left_out_has_a_reason() {
    let Some(lab) = lab!(private) else { return };
    let mut host = Host::new(lab);
    let ports = [7001, 7002, 7003, 7004, 7005, 40_000];
    let ports = ports.map(|port| untouchable(&format!("0.0.0.0:{port}")));
    let local = untouchable("127.0.0.1:7006");
    let client = UdpSocket::bind("0.0.0.0:40001").unwrap();
    let mut all: Vec<_> = ports.iter().map(TcpListener::as_fd).collect();
    all.extend([local.as_fd(), client.as_fd()]);
    host.program("shop", &all);
    let agent = host.agent("");
    host.lab.write("config/a.hcl", "service { name = \"Shop\", port = 7001 }");
    let far = |node: &str, address: &str, port: u16| {
        let service = json!({"Service": node, "Port": port});
        json!({"Node": node, "Address": address, "Service": service})
    };
    for (path, body) in [
        ("agent/service", json!({"Name": "api", "Port": 7002})),
        ("catalog", far("here", "10.0.0.7", 7003)),
        // These two services are on another host, so the same ports here still count as
        // unregistered.
        ("catalog", far("there", "10.0.0.8", 7004)),
        ("agent/service", json!({"Name": "db", "Address": "10.0.0.8", "Port": 7005})),
    ] {
        let path = format!("/v1/{path}/register");
        let body = body.to_string();
        let reply = http::request_with(agent.http(), "PUT", &path, body.as_bytes()).unwrap();
        assert_eq!(reply.status, 200);
    }
    // No named program owns these sockets, so `suggest` can only guess from the port numbers.
    let unknown = untouchable("0.0.0.0:9100");
    let _redis = serve("0.0.0.0:6379", false, b"+PONG\r\n");
    let _other = serve("0.0.0.0:5432", false, b"what do you mean by that?");

    let out = host.suggest(&[]);
    for (port, why) in [
        ("0.0.0.0:7001/tcp", "registered already, as Shop"),
        ("0.0.0.0:7002/tcp", "registered already, as api"),
        ("0.0.0.0:7003/tcp", "registered already, as here"),
        ("127.0.0.1:7006/tcp", "only this host can reach it"),
        ("0.0.0.0:40000/tcp", "probably random"),
        ("0.0.0.0:40001/udp", "socket of a client"),
        ("0.0.0.0:9100/tcp", "cannot be seen"),
        ("0.0.0.0:5432/tcp", "has not answered as is usual"),
    ] {
        left_out(&out, port, why);
    }
    assert!(out.stderr.contains("cannot see the containers"), "{out:?}");
    assert!(unknown.accept().is_err());
    let file = host.lab.write("more.hcl", &host.suggest(&["-loopback"]).stdout);
    assert_eq!(agent.run(&["services", "register", file.to_str().unwrap()]).code, Some(0));
    let want = [
        "api :7002",
        "db 10.0.0.8:7005",
        "redis :6379 tcp",
        "shop-7004 :7004 tcp-7004=7004 tcp-7005=7005 listening listening",
        "shop-7006 :7006 listening",
    ];
    assert_eq!(summary(&agent), want);
    left_out(&host.suggest(&[]), "0.0.0.0:40000/tcp", "probably random");
}

#[test]
#[ignore = "needs namespaces"]
fn a_range_of_ports_does_not_become_more_services_with_each_run() {
    let Some(lab) = lab!(private) else { return };
    let mut host = Host::new(lab);
    let ports: Vec<_> = (7001..=7020).map(|port| untouchable(&format!("0.0.0.0:{port}"))).collect();
    host.program("relay", &ports.iter().map(TcpListener::as_fd).collect::<Vec<_>>());
    let first = host.suggest(&[]);
    assert_eq!(first.stdout.matches("listening =").count(), 16, "{}", first.stdout);
    host.lab.write("config/first.hcl", &first.stdout);
    let second = host.suggest(&[]);
    assert!(!second.stdout.contains("service {"), "{}", second.stdout);
    left_out(&second, "0.0.0.0:7017/tcp", "more than 16 ports");
}

#[test]
#[ignore = "needs namespaces"]
fn published_ports_belong_to_their_containers() {
    let Some(lab) = lab!(private) else { return };
    let mut host = Host::new(lab);
    let _redis = host.server("docker-proxy", "0.0.0.0:7000", false, b"+PONG\r\n");
    let mysql = untouchable("0.0.0.0:3306");
    let hidden = untouchable("0.0.0.0:7002");
    host.program("docker-proxy", &[mysql.as_fd(), hidden.as_fd()]);
    let _web = serve("0.0.0.0:8000", false, OK);
    let port = |ip: &str, public: u16, private: u16| {
        // Podman leaves the address empty.
        json!({"IP": ip, "PublicPort": public, "PrivatePort": private, "Type": "tcp"})
    };
    host.engine(&json!([
        {"Id": "a", "Names": ["/happy_turing"], "Image": "example.com:5000/x/redis:7",
         "Ports": [port("0.0.0.0", 7000, 6379), port("::", 7000, 6379), port("", 0, 16379)]},
        {"Id": "b", "Names": ["/shop-db-1"], "Image": "mariadb", "Ports": [port("", 3306, 3306)],
         "Labels": {"com.docker.compose.service": "db"}},
        {"Id": "c", "Names": ["/cart"], "Image": "sha256:12ab", "Labels": null,
         "Ports": [port("0.0.0.0", 8000, 80), port("0.0.0.0", 8001, 81)]},
        {"Id": "d", "Image": "x", "Ports": [port("", 7002, 1)]},
        {"Id": "e", "Image": "x", "Ports": null},
    ]));
    let out = host.suggest(&[]);
    left_out(&out, "0.0.0.0:7002/tcp", "SERVICE_IGNORE");
    let agent = host.agent(&out.stdout);
    let want = ["cart :8000 http=8000 tcp-81=8001 http", "db :3306 listening", "redis :7000 tcp"];
    assert_eq!(summary(&agent), want, "{}", out.stdout);
    all_checks_are(&agent, "passing");
    assert!(mysql.accept().is_err());
    drop(agent);
    let file = host.lab.path("docker.hcl");
    std::fs::write(&file, "docker { }").unwrap();
    let out = host.suggest(&[&format!("-config-dir={}", file.display())]);
    left_out(&out, "0.0.0.0:8001/tcp", "docker { }");
}

#[test]
#[ignore = "needs namespaces"]
fn labels_count_as_for_the_agent_and_replicas_share_a_name() {
    let Some(lab) = lab!(private) else { return };
    let host = Host::new(lab);
    let _web = serve("0.0.0.0:8001", false, OK);
    let port = |at: u16, inner: u16| json!({"PublicPort": at, "PrivatePort": inner, "Type": "tcp"});
    let replica = |project: &str, public: u16| {
        let labels =
            json!({"com.docker.compose.project": project, "com.docker.compose.service": "web"});
        json!({"Id": public.to_string(), "Ports": [port(public, 80)], "Labels": labels})
    };
    let odd = "\"${\n}\\";
    let labels = json!({
        "SERVICE_NAME": "", "SERVICE_1_NAME": " api ", "SERVICE_1_ID": "api:1",
        "SERVICE_1_TAGS": format!("a,{odd}"), "SERVICE_1_TEAM": odd, "SERVICE_2_IGNORE": "1",
    });
    let ports = [port(7001, 1), port(7002, 2), port(7003, 3)];
    let many = json!({"Id": "m", "Image": "many", "Ports": ports, "Labels": labels});
    host.engine(&json!([replica("a", 8001), replica("a", 8002), replica("b", 8003), many]));
    let out = host.suggest(&[]);
    left_out(&out, "0.0.0.0:7002/tcp", "SERVICE_IGNORE");
    assert_eq!(out.stdout.matches("disable_redirects = true").count(), 1, "{}", out.stdout);
    let agent = host.agent(&out.stdout);
    let all = agent.get("/v1/agent/services").json();
    let line = |(id, s): (&String, &Value)| {
        format!("{id} {} {}", s["Service"], s["Port"]).replace('"', "")
    };
    let lines: Vec<_> = all.as_object().unwrap().iter().map(line).collect();
    let want = [
        "api:1 api 7001",
        "many many 7003",
        "web web 8001",
        "web-8002 web 8002",
        "web-8003 web-8003 8003",
    ];
    assert_eq!(lines, want, "{}", out.stdout);
    assert_eq!(all["api:1"]["Tags"], json!(["a", odd]));
    assert_eq!(all["api:1"]["Meta"], json!({"team": odd}));

    // A new replica gets the service name under which the other replica is already registered.
    drop(agent);
    host.lab.write("config/a.hcl", "service { name = \"shop\", port = 8001 }");
    let out = host.suggest(&[]);
    assert!(
        out.stdout.contains("name = \"shop\"\n  id = \"web\"\n  port = 8002"),
        "{}",
        out.stdout
    );
}

#[test]
#[ignore = "needs namespaces"]
fn a_check_sees_whether_a_port_is_open_without_a_connection() {
    let Some(lab) = lab!(private) else { return };
    let host = Host::new(lab);
    let check =
        |at| format!("check {{ id = \"{at}\", listening = \"{at}\", interval = \"1s\" }}\n");
    let agent = host.agent(&["10.0.0.7:7000", "0.0.0.0:7001/udp"].map(check).concat());
    let sockets = (untouchable("0.0.0.0:7000"), UdpSocket::bind("0.0.0.0:7001").unwrap());
    all_checks_are(&agent, "passing");
    assert!(sockets.0.accept().is_err());
    drop(sockets);
    // Listeners on the same ports do not pass the checks if their address or protocol differs.
    let _others = (untouchable("127.0.0.1:7000"), untouchable("0.0.0.0:7001"));
    all_checks_are(&agent, "critical");
    let body = br#"{"Name": "a", "Listening": "localhost", "Interval": "1s"}"#;
    let reply = http::request_with(agent.http(), "PUT", "/v1/agent/check/register", body).unwrap();
    assert!(reply.status == 400 && reply.body.contains("0.0.0.0:53/udp"), "{}", reply.body);
}
