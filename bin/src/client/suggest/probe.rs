//! Probes a port with one handshake, and chooses a health check that does the program no harm.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use hyper::StatusCode;
use net_tokio::{
    base::listening::{Protocol, covers},
    services::{Probe, Tls, http_status},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::{host::Port, programs::Handshake};

/// Timeout for each step of a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many bytes of a port's reply are needed to recognize its protocol.
const ANSWER_BYTES: usize = 16;
/// MongoDB's handshake: an `OP_QUERY` with request ID 1 and `{isMaster: 1}` for `admin.$cmd`.
const IS_MASTER: &[u8] = b"\x3a\0\0\0\x01\0\0\0\0\0\0\0\xd4\x07\0\0\0\0\0\0admin.$cmd\0\
    \0\0\0\0\xff\xff\xff\xff\x13\0\0\0\x10isMaster\0\x01\0\0\0\0";

/// A check for a port.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Check {
    Http(String),
    Tcp(SocketAddr),
    Listening(SocketAddr, Protocol),
}

/// The result of probing a port.
#[derive(Debug)]
pub(super) struct ProbeResult {
    /// Whether the guess about the program stands: the port has answered in the expected protocol,
    /// or was not probed because that would do harm.
    pub(super) is_likely: bool,
    /// The suggested health check. `None` if no check is both possible and harmless.
    pub(super) check: Option<Check>,
    /// The comment for the output: what the port has answered, and why it gets this check.
    pub(super) note: String,
}

/// Probes a port at `ip`. For a wildcard address, it tries the loopback addresses.
pub(super) async fn examine(port: &Port, ip: IpAddr, handshake: Handshake) -> ProbeResult {
    let own: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let ips = if ip.is_unspecified() { &own[..] } else { &[ip] };
    let ips = ips.iter().filter(|own| covers(ip, **own));
    let targets: Vec<_> = ips.map(|ip| SocketAddr::new(*ip, port.number)).collect();
    let passive = |is_likely, note: &str| {
        let check = Check::Listening(SocketAddr::new(ip, port.number), port.protocol);
        let (check, end) = match port.has_socket {
            true => (Some(check), "The check only looks whether the port is open."),
            false => (None, "It has no socket on this host that a check could look at."),
        };
        ProbeResult { is_likely, check, note: format!("{note} {end}") }
    };
    // MySQL blocks a remote address after too many aborted handshakes, so probe it only if no
    // forwarder hides that we connect from loopback. A process that cannot be inspected may be a
    // forwarder, unless it runs as `mysql`.
    let is_direct = port.owner.program.is_some() || port.owner.user == "mysql";
    let is_direct = is_direct && !port.owner.is_forwarded;
    let is_local = is_direct && targets.iter().all(|to| own.contains(&to.ip()));
    match handshake {
        Handshake::Silent => return passive(false, "was not asked: its protocol is not known."),
        Handshake::Mysql if !is_local => {
            return passive(true, "was not asked: MySQL blocks hosts that do not log in.");
        }
        _ => {}
    }
    let mut outcome = passive(false, "has not answered in the expected protocol.");
    for (tried, to) in targets.into_iter().enumerate() {
        let answer = match handshake {
            Handshake::Web(scheme) => get(&[scheme], to, "/").await,
            Handshake::Health(path) => get(&["http", "https"], to, path).await,
            _ => speak(handshake, to).await,
        };
        outcome = match answer {
            // Try the next address, because a socket on `::` may not accept IPv4.
            Answer::Refused => continue,
            Answer::Other => return outcome,
            Answer::Passive(note) => passive(true, &note),
            Answer::Active(check, note) => {
                ProbeResult { is_likely: true, check: Some(check), note }
            }
        };
        if tried > 0 {
            outcome.note += " It takes only IPv6: set address if this host is known by IPv4.";
        }
        break;
    }
    outcome
}

enum Answer {
    /// The connection attempt has failed.
    Refused,
    /// The port has sent no reply, or one in another protocol.
    Other,
    /// The port speaks the expected protocol, but a check that connects would fail or do harm. The
    /// string explains that in the output.
    Passive(String),
    /// The port speaks the expected protocol, and gets this check. The string is a comment for the
    /// output.
    Active(Check, String),
}

/// Runs the HTTP check that the agent would run, with each scheme until it passes.
async fn get(schemes: &[&str], to: SocketAddr, path: &str) -> Answer {
    let mut answer = Answer::Other;
    for scheme in schemes {
        let url = format!("{scheme}://{to}{path}");
        let probe = Probe::Http {
            url: url.clone(),
            method: "GET".into(),
            headers: vec![("User-Agent".into(), vec!["quorate services suggest".into()])],
            body: String::new(),
            // Redirects could lead the probe to other hosts.
            disable_redirects: true,
            tls: Tls { skip_verify: true, ..Tls::default() },
        };
        let status = match http_status(&probe, PROBE_TIMEOUT).await {
            Ok(status) => status,
            Err(Some(ErrorKind::ConnectionRefused)) => return Answer::Refused,
            Err(_) => break,
        };
        let note = format!("answers GET {path} with {}.", status.as_u16());
        if status.is_success() {
            return Answer::Active(Check::Http(url), note);
        }
        answer = Answer::Passive(format!("{note} An HTTP check needs a path that gives 200."));
        // Try the next scheme only after a 400, with which TLS servers answer plain HTTP.
        if status != StatusCode::BAD_REQUEST {
            break;
        }
    }
    answer
}

/// Probes a port in a protocol other than HTTP.
async fn speak(handshake: Handshake, to: SocketAddr) -> Answer {
    let (protocol, request): (_, &[u8]) = match handshake {
        Handshake::Postgres => ("PostgreSQL", b"\0\0\0\x08\x04\xd2\x16\x2f"),
        Handshake::Redis => ("Redis", b"*1\r\n$4\r\nPING\r\n"),
        Handshake::Memcached => ("memcached", b"version\r\n"),
        Handshake::Amqp => ("AMQP", b"AMQP\0\0\x09\x01"),
        Handshake::Mongo => ("MongoDB", IS_MASTER),
        Handshake::Mysql => ("MySQL", b""),
        Handshake::Greeting("SSH-") => ("SSH", b""),
        _ => ("SMTP", b""),
    };
    let Ok(Ok(mut stream)) = timeout(PROBE_TIMEOUT, TcpStream::connect(to)).await else {
        return Answer::Refused;
    };
    let exchange = async {
        stream.write_all(request).await.ok()?;
        // Read with a large buffer: closing with unread bytes would reset the connection, which
        // servers log as an error.
        let mut answer = Vec::new();
        let mut part = [0; 4096];
        while !fits(handshake, &answer) {
            let count = stream.read(&mut part).await.ok()?;
            if count == 0 || answer.len() >= ANSWER_BYTES {
                return None;
            }
            answer.extend(&part[..count]);
        }
        Some(())
    };
    match (timeout(PROBE_TIMEOUT, exchange).await, handshake) {
        (Err(_) | Ok(None), _) => Answer::Other,
        (_, Handshake::Postgres | Handshake::Redis | Handshake::Memcached) => {
            Answer::Active(Check::Tcp(to), format!("speaks {protocol}."))
        }
        _ => Answer::Passive(format!("speaks {protocol}, whose servers log empty connections.")),
    }
}

/// Whether an answer begins as the protocol prescribes. An error in that protocol counts, too.
fn fits(handshake: Handshake, answer: &[u8]) -> bool {
    let begins = |starts: &[&str]| starts.iter().any(|start| answer.starts_with(start.as_bytes()));
    match handshake {
        Handshake::Greeting(start) => begins(&[start]),
        // The first packet: version 10 of the protocol, or an error.
        Handshake::Mysql => matches!(answer, [_, _, 0, 0, 10 | 0xff, ..]),
        Handshake::Postgres => matches!(answer, b"S" | b"N"),
        Handshake::Redis => {
            begins(&["+PONG", "-NOAUTH", "-DENIED", "-LOADING", "-BUSY", "-MASTER"])
        }
        Handshake::Memcached => begins(&["VERSION ", "CLIENT_ERROR"]),
        // The server sends AMQP's Connection.Start frame, or its own protocol header if it wants
        // another version.
        Handshake::Amqp => {
            matches!(answer, [1, 0, 0, _, _, _, _, 0, 10, 0, 10, ..]) || begins(&["AMQP"])
        }
        // MongoDB's `OP_REPLY` to the probe, whose request ID is 1.
        Handshake::Mongo => answer.get(8..16) == Some(&[1, 0, 0, 0, 1, 0, 0, 0][..]),
        Handshake::Silent | Handshake::Web(_) | Handshake::Health(_) => false,
    }
}
