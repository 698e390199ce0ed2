//! Puts one question to a port, and chooses a check that does the program no harm.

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

use super::{host::Port, programs::Question};

/// Time that a question may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of bytes that are read of an answer.
const ANSWER_BYTES: usize = 16;
/// `OP_QUERY` with the ID 1: `{isMaster: 1}` for `admin.$cmd`.
const IS_MASTER: &[u8] = b"\x3a\0\0\0\x01\0\0\0\0\0\0\0\xd4\x07\0\0\0\0\0\0admin.$cmd\0\
    \0\0\0\0\xff\xff\xff\xff\x13\0\0\0\x10isMaster\0\x01\0\0\0\0";

/// A check for a port.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Check {
    Http(String),
    Tcp(SocketAddr),
    Listening(SocketAddr, Protocol),
}

/// What is known of a port after its question.
#[derive(Debug)]
pub(super) struct Finding {
    /// Whether it has answered in the expected protocol, or the question would do harm.
    pub(super) is_likely: bool,
    /// `None`: no check is both possible and harmless.
    pub(super) check: Option<Check>,
    /// For people: what it has answered, and why it has this check.
    pub(super) note: String,
}

/// Asks a port at the address `ip`, which can stand for all addresses.
pub(super) async fn examine(port: &Port, ip: IpAddr, question: Question) -> Finding {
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
        Finding { is_likely, check, note: format!("{note} {end}") }
    };
    // A program that cannot be seen may forward connections, too.
    let is_direct = port.owner.program.is_some() || port.owner.user == "mysql";
    let is_direct = is_direct && !port.owner.is_forwarded;
    let is_local = is_direct && targets.iter().all(|to| own.contains(&to.ip()));
    match question {
        Question::Silent => return passive(false, "was not asked: its protocol is not known."),
        Question::Mysql if !is_local => {
            return passive(true, "was not asked: MySQL blocks hosts that do not log in.");
        }
        _ => {}
    }
    let mut outcome = passive(false, "has not answered in the expected protocol.");
    for (tried, to) in targets.into_iter().enumerate() {
        let answer = match question {
            Question::Web(scheme) => get(&[scheme], to, "/").await,
            Question::Health(path) => get(&["http", "https"], to, path).await,
            _ => speak(question, to).await,
        };
        outcome = match answer {
            // `::` may exclude IPv4.
            Answer::Refused => continue,
            Answer::Other => return outcome,
            Answer::Passive(note) => passive(true, &note),
            Answer::Active(check, note) => Finding { is_likely: true, check: Some(check), note },
        };
        if tried > 0 {
            outcome.note += " It takes only IPv6: set address if this host is known by IPv4.";
        }
        break;
    }
    outcome
}

enum Answer {
    /// There is no connection.
    Refused,
    /// Nothing, or something in another protocol.
    Other,
    /// The expected protocol, but a check that connects would fail or do harm. With a note.
    Passive(String),
    /// The expected protocol, with a check and a note.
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
            // They can lead to other hosts.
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
        // Servers say this to a request without TLS.
        if status != StatusCode::BAD_REQUEST {
            break;
        }
    }
    answer
}

/// Asks in another protocol than HTTP.
async fn speak(question: Question, to: SocketAddr) -> Answer {
    let (protocol, request): (_, &[u8]) = match question {
        Question::Postgres => ("PostgreSQL", b"\0\0\0\x08\x04\xd2\x16\x2f"),
        Question::Redis => ("Redis", b"*1\r\n$4\r\nPING\r\n"),
        Question::Memcached => ("memcached", b"version\r\n"),
        Question::Amqp => ("AMQP", b"AMQP\0\0\x09\x01"),
        Question::Mongo => ("MongoDB", IS_MASTER),
        Question::Mysql => ("MySQL", b""),
        Question::Greeting("SSH-") => ("SSH", b""),
        _ => ("SMTP", b""),
    };
    let Ok(Ok(mut stream)) = timeout(PROBE_TIMEOUT, TcpStream::connect(to)).await else {
        return Answer::Refused;
    };
    let exchange = async {
        stream.write_all(request).await.ok()?;
        // Unread bytes would reset the connection, which servers log as an error.
        let (mut answer, mut part) = (Vec::new(), [0; 4096]);
        while !fits(question, &answer) {
            let count = stream.read(&mut part).await.ok()?;
            if count == 0 || answer.len() >= ANSWER_BYTES {
                return None;
            }
            answer.extend(&part[..count]);
        }
        Some(())
    };
    match (timeout(PROBE_TIMEOUT, exchange).await, question) {
        (Err(_) | Ok(None), _) => Answer::Other,
        (_, Question::Postgres | Question::Redis | Question::Memcached) => {
            Answer::Active(Check::Tcp(to), format!("speaks {protocol}."))
        }
        _ => Answer::Passive(format!("speaks {protocol}, whose servers log empty connections.")),
    }
}

/// Whether an answer begins like one to this question. A refusal in its protocol counts.
fn fits(question: Question, answer: &[u8]) -> bool {
    let begins = |starts: &[&str]| starts.iter().any(|start| answer.starts_with(start.as_bytes()));
    match question {
        Question::Greeting(start) => begins(&[start]),
        // The first packet: version 10 of the protocol, or an error.
        Question::Mysql => matches!(answer, [_, _, 0, 0, 10 | 0xff, ..]),
        Question::Postgres => matches!(answer, b"S" | b"N"),
        Question::Redis => begins(&["+PONG", "-NOAUTH", "-DENIED", "-LOADING", "-BUSY", "-MASTER"]),
        Question::Memcached => begins(&["VERSION ", "CLIENT_ERROR"]),
        // The method Connection.Start, or the header of another version.
        Question::Amqp => {
            matches!(answer, [1, 0, 0, _, _, _, _, 0, 10, 0, 10, ..]) || begins(&["AMQP"])
        }
        // `OP_REPLY` for the ID 1.
        Question::Mongo => answer.get(8..16) == Some(&[1, 0, 0, 0, 1, 0, 0, 0][..]),
        Question::Silent | Question::Web(_) | Question::Health(_) => false,
    }
}
