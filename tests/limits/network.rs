//! The limits of connections, request heads and DNS queries, and of what the agent fetches.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    process::Command,
    thread,
};

use hickory_proto::rr::{
    RecordType,
    rdata::opt::{EdnsCode, EdnsOption},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use super::{KIB, MIB, SOON, accepted, capped, capped_agent, put, refused, text};
use crate::support::{Agent, dns, eventually, lab, until};

/// Sends `request` on a new connection. Returns the connection if the reply begins with `start`.
fn answered(to: SocketAddr, request: &[u8], start: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&to, SOON).ok()?;
    stream.set_read_timeout(Some(SOON)).and_then(|()| stream.write_all(request)).ok()?;
    let mut reply = [0; 12];
    stream.read_exact(&mut reply).ok()?;
    reply.starts_with(start.as_bytes()).then_some(stream)
}

/// An HTTP request whose request line and headers take `bytes` bytes.
fn head(bytes: usize) -> Vec<u8> {
    let start = "GET / HTTP/1.1\r\nHost: a\r\nX: ";
    format!("{start}{}\r\n\r\n", text(bytes - start.len() - 4)).into_bytes()
}

/// Waits until the agent serves `limit` concurrent connections and refuses one more. The count is
/// retried, because the agent may close idle connections during it.
fn takes_connections(to: SocketAddr, request: &[u8], start: &str, limit: usize) {
    until(&format!("{to} takes {limit} connections"), SOON, || {
        let open: Vec<_> = (0..=limit).map_while(|_| answered(to, request, start)).collect();
        if open.len() == limit { Ok(()) } else { Err(format!("it takes {}", open.len())) }
    });
}

const OK: &str = "HTTP/1.1 200";
const BUSY: &str = "HTTP/1.1 429";

#[test]
#[ignore = "needs namespaces"]
fn connections() {
    let Some(lab) = lab!(private) else { return };
    // A local connection to this address also has it as its source, so the client counts as remote.
    let added = Command::new("ip").args(["addr", "add", "10.9.0.1/32", "dev", "lo"]).status();
    assert!(added.unwrap().success());
    // The agent inherits this limit on open files, and uses half of it for HTTP connections.
    setrlimit(Resource::Nofile, Rlimit { current: Some(1000), maximum: Some(1000) }).unwrap();
    let agent = capped(lab.agent("one", "127.0.0.10").arg("-client=127.0.0.10 10.9.0.1"));
    let remote = |port| SocketAddr::from(([10, 9, 0, 1], port));
    let query = dns::question("one.node.consul.", RecordType::A, None).to_vec().unwrap();
    let query = [&u16::try_from(query.len()).unwrap().to_be_bytes()[..], &query].concat();
    takes_connections(remote(8600), &query, "", 200);
    takes_connections(agent.dns(), &query, "", 500 * 10_240 / 16_384);
    takes_connections(remote(8500), &head(100), OK, 200);
    takes_connections(agent.http(), &head(100), OK, 500);
    agent.line("http: connection refused", SOON);
}

#[test]
#[ignore = "needs namespaces and 10,000 open files"]
fn connections_of_proxies() {
    let Some(lab) = lab!(private) else { return };
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let enough = Rlimit { current: Some(10_000), maximum };
    setrlimit(Resource::Nofile, enough).expect("a hard limit of 10,000 open files");
    let agent = capped(lab.agent("one", "127.0.0.10").arg("-grpc-port=8502"));
    let request = b"GET /v1/quorate/proxy-none HTTP/1.1\r\nHost: a\r\n\r\n";
    takes_connections((agent.ip, 8502).into(), request, "HTTP/1.1 404", 4096);
}

#[test]
fn request_heads() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    let try_head = |bytes, start| answered(agent.http(), &head(bytes), start);
    assert!(try_head(128 * KIB, OK).is_some() && try_head(128 * KIB + 1, OK).is_none());
    // Announce bodies without sending them, to reserve all but 512 KiB of the memory for requests.
    let body = b"PUT /v1/kv/a HTTP/1.1\r\nHost: a\r\nContent-Length: 524288\r\n\
                 Expect: 100-continue\r\n\r\n";
    let _bodies = Vec::from_iter((0..511).map(|_| answered(agent.http(), body, "").unwrap()));
    let large = || until("a large head", SOON, || try_head(16 * KIB + 1, OK).ok_or("no".into())).0;
    let heads = [0; 4].map(|_| large());
    assert!(try_head(16 * KIB + 1, BUSY).is_some() && try_head(16 * KIB, OK).is_some());
    drop(heads);
    large();
}

#[test]
fn dns_queries() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    let is_answered = || !agent.dig("one.node.consul.", RecordType::A).answers().is_empty();
    eventually("DNS knows the default token", SOON, is_answered);
    let padded = |padding: usize| {
        let mut query = dns::question("one.node.consul.", RecordType::A, Some(1232));
        let option = EdnsOption::Unknown(EdnsCode::Padding.into(), vec![0; padding]);
        query.edns.as_mut().unwrap().options_mut().insert(option);
        query
    };
    let padding = 4 * KIB - padded(0).to_vec().unwrap().len();
    for ask in [dns::udp, dns::tcp] {
        assert_eq!(ask(agent.dns(), &padded(padding)).unwrap().answers().len(), 1);
    }
    assert!(dns::tcp(agent.dns(), &padded(padding + 1)).is_err());
    assert!(!dns::udp(agent.dns(), &padded(padding + 1)).is_ok_and(|a| a.answers().len() == 1));
}

/// Starts a server that answers `/REDIRECTS/BYTES` with an empty JWKS of that size, after
/// so many redirects. Returns its URL.
fn web_server() -> String {
    let listener = TcpListener::bind("127.0.0.10:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let own = url.clone();
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let words = head.iter().take(1).flat_map(|line| line.split(['/', ' ']));
            let numbers: Vec<usize> = words.filter_map(|word| word.parse().ok()).collect();
            let reply = match numbers[..] {
                [0, bytes] => {
                    let json = json!({"keys": []}).to_string();
                    let spaces = " ".repeat(bytes - json.len());
                    format!("{OK} OK\r\nContent-Length: {bytes}\r\n\r\n{json}{spaces}")
                }
                [left, bytes] => {
                    let to = format!("{own}/{}/{bytes}", left - 1);
                    format!("HTTP/1.1 302 Found\r\nLocation: {to}\r\nContent-Length: 0\r\n\r\n")
                }
                _ => continue,
            };
            // The write may fail, because the agent stops reading at its size limit.
            let _ = stream.write_all(reply.as_bytes());
        }
    });
    url
}

fn check_output(agent: &Agent, id: &str) -> String {
    let checks = agent.get("/v1/agent/checks").json();
    checks[id]["Output"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn answers_of_other_servers() {
    let Some(lab) = lab!() else { return };
    let agent = capped_agent(&lab);
    let url = web_server();
    for (redirects, output) in [(10, "200 OK"), (11, "stopped after 10 redirects")] {
        let id = format!("c{redirects}");
        let http = format!("{url}/{redirects}/200");
        let check = json!({"Name": id, "HTTP": http, "Interval": "1s"});
        accepted(&agent, "check", &put("agent/check/register", &check));
        eventually(output, SOON, || check_output(&agent, &id).contains(output));
    }
    let method = |redirects: usize, bytes: usize| {
        let config = json!({"JWKSURL": format!("{url}/{redirects}/{bytes}")});
        put("acl/auth-method", &json!({"Name": "m", "Type": "jwt", "Config": config}))
    };
    refused(&agent, "redirects", &method(6, MIB), "more than 5 times");
    refused(&agent, "JWKS", &method(0, MIB + 1), "limit exceeded");
    accepted(&agent, "JWKS", &method(5, MIB));
}

#[test]
#[ignore = "needs namespaces"]
fn addresses_of_a_name_to_join() {
    let Some(lab) = lab!(private) else { return };
    let lines = |count: u8| (1..=count).map(move |n| format!("127.0.1.{n} hosts-{count}\n"));
    let hosts = lab.write("hosts", &String::from_iter(lines(16).chain(lines(17))));
    let mounted = Command::new("mount").arg("--bind").arg(hosts).arg("/etc/hosts").status();
    assert!(mounted.unwrap().success());
    let agent = lab.agent("one", "127.0.0.10").start();
    for name in ["hosts-16", "hosts-17"] {
        let said = agent.put(&format!("/v1/agent/join/{name}")).body;
        assert!(said.starts_with("16 errors occurred"), "{said}");
    }
}
