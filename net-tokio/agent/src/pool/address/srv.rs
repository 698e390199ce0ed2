//! Looks up SRV records, which the system's resolver functions do not return. DNS servers and
//! settings are those of the system, as in resolv.conf(5).

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, RecordType, rdata::SRV},
};
use quorate_base::{
    forward::Forwarder,
    relay::{self, SERVERS},
};
use quorate_host::{fs, process};
use resolv_conf::Config;
use tokio::time::Instant;

/// Upper bound on the `timeout` option of resolv.conf, as in the C library.
const MAX_TIMEOUT_SECONDS: u32 = 30;
/// Upper bound on the `attempts` option of resolv.conf, as in the C library.
const MAX_ATTEMPTS: u32 = 5;

/// Looks up the SRV records of `name`. Returns their targets and ports, lowest priority value
/// first.
pub(super) async fn lookup(name: &str) -> io::Result<Vec<(String, u16)>> {
    let file = quorate_host::net::resolver_config();
    let file = file.unwrap_or_else(|| fs::read_to_string(SERVERS).unwrap_or_default());
    let config = config(&file, process::variable);
    let time = Duration::from_secs(config.timeout.clamp(1, MAX_TIMEOUT_SECONDS).into());
    let forwarder = Forwarder::new(servers(&file), time);
    let mut error = "the name does not exist".to_owned();
    for name in names(name, &config) {
        let began = Instant::now();
        let mut reply = None;
        for _ in 0..config.attempts.clamp(1, MAX_ATTEMPTS) {
            reply = ask(&forwarder, &name).await?;
            if reply.is_some() {
                break;
            }
        }
        let Some(reply) = reply else {
            error = format!("no answer from the DNS servers in {SERVERS}");
            // DNS servers that have timed out would also time out for the next search domain.
            if began.elapsed() >= time {
                break;
            }
            continue;
        };
        match (reply.metadata.response_code, targets(&reply)) {
            (ResponseCode::NoError, found) if !found.is_empty() => return Ok(found),
            (ResponseCode::NoError, _) => error = "the name has no SRV records".into(),
            (ResponseCode::NXDomain, _) => {}
            (code, _) => error = format!("the DNS server answers: {code}"),
        }
    }
    Err(io::Error::other(error))
}

async fn ask(forwarder: &Forwarder, name: &Name) -> io::Result<Option<Message>> {
    let query = Query::query(name.clone(), RecordType::SRV);
    let mut message = Message::query();
    message.metadata.recursion_desired = true;
    message.add_query(query.clone());
    let packet = message.to_vec().map_err(io::Error::other)?;
    Ok(forwarder.forward(&packet, &query).await)
}

fn targets(reply: &Message) -> Vec<(String, u16)> {
    let of = |data: &RData| if let RData::SRV(srv) = data { Some(srv.clone()) } else { None };
    let mut records: Vec<SRV> = reply.answers.iter().filter_map(|r| of(&r.data)).collect();
    records.sort_by_key(|srv| srv.priority);
    // The root as a target means that there is no such service (RFC 2782).
    let exists = |srv: &SRV| !srv.target.is_root();
    records.into_iter().filter(exists).map(|srv| (srv.target.to_ascii(), srv.port)).collect()
}

/// Parses resolv.conf, with the overrides from `LOCALDOMAIN` and `RES_OPTIONS`.
fn config(file: &str, variable: impl Fn(&str) -> Option<String>) -> Config {
    let mut text = file.to_owned();
    for (name, keyword) in [("LOCALDOMAIN", "search"), ("RES_OPTIONS", "options")] {
        if let Some(value) = variable(name) {
            text += &format!("\n{keyword} {value}");
        }
    }
    // As in the C library, lines that are not understood do not count.
    Config::parse_with_errors(text.as_bytes()).0
}

/// The DNS servers in resolv.conf, or localhost if it lists none.
fn servers(config: &str) -> Vec<SocketAddr> {
    let found = relay::servers(config);
    if found.is_empty() { vec![(Ipv4Addr::LOCALHOST, relay::PORT).into()] } else { found }
}

/// Expands `name` with the search domains, in the order in which the results are tried.
fn names(name: &str, config: &Config) -> Vec<Name> {
    let whole = |name: &str| {
        let mut name = Name::from_ascii(name).ok()?;
        name.set_fqdn(true);
        Some(name)
    };
    let mut all = Vec::new();
    if !name.ends_with('.') {
        all.extend(config.get_last_search_or_domain().map(|domain| match domain.as_str() {
            "." => name.to_owned(),
            domain => format!("{name}.{domain}"),
        }));
    }
    let is_long = name.matches('.').count() >= config.ndots as usize;
    all.insert(if is_long { 0 } else { all.len() }, name.to_owned());
    all.iter().filter_map(|name| whole(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_of_the_system() {
        let text = "# nameserver 9.9.9.9\nsearch example\nnameserver 10.0.0.1\n nameserver\t::1 x\n\
                    nameserver\nnameserver fe80::1%7\nnameserver fe80::1%none\n";
        let want = ["10.0.0.1:53", "[::1]:53", "[fe80::1%7]:53"].map(|s| s.parse().unwrap());
        assert_eq!(servers(text), want);
        assert_eq!(servers(""), ["127.0.0.1:53".parse().unwrap()]);
    }

    #[test]
    fn names_are_tried_with_the_domains_of_the_system() {
        let file = "search a.example b.example\noptions ndots:5";
        let all = |name, file, variable: Option<&str>| {
            let get =
                |name: &str| variable?.strip_prefix(name)?.strip_prefix('=').map(String::from);
            let names = names(name, &config(file, get));
            names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        };
        let both = "_s._tcp.a.example. _s._tcp.b.example.";
        assert_eq!(all("_s._tcp", file, None), format!("{both} _s._tcp."));
        assert_eq!(all("_s._tcp", file, Some("RES_OPTIONS=ndots:1")), format!("_s._tcp. {both}"));
        assert_eq!(all("_s._tcp", file, Some("LOCALDOMAIN=c")), "_s._tcp.c. _s._tcp.");
        assert_eq!(all("_s._tcp.", file, None), "_s._tcp.");
        assert_eq!(all("_s._tcp.c", "", None), "_s._tcp.c.");
        assert_eq!(all("_s._tcp.c", "domain d\nsearch .", None), "_s._tcp.c. _s._tcp.c.");
    }
}
