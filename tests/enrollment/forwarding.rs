//! Which HTTP and DNS requests a server answers for other agents.

use std::{fs, io};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use net_tokio::{
    catalog::view::ALL_DATACENTERS,
    certificates::tls::{Certificates, ISSUED, TlsSettings},
    http::routes_as_markdown,
    rpc::{
        keys::{Keys, ServerTls},
        message::{Asked, Passed, Replied, Request, Response},
        raw::RawConnection,
    },
};
use quorate_core::{
    Label,
    wire::{Key, Keyring},
};
use store::{access::Caller, server};

use super::{
    gossip_keys::{LAN, federate, keys},
    hosts::{SOON, secret},
    joining::Host,
};
use crate::support::{eventually, lab, until};

/// A connection to the first server with the certificate and the gossip key of `host`.
struct Way<'a> {
    host: &'a Host<'a>,
    /// The label of the gossip pool, and the member of that pool whose node ID is shown.
    pool: &'a str,
    member: &'a Host<'a>,
}

impl Way<'_> {
    /// The status of the reply. `None` if the server does not let any handler see the request.
    fn pass(&self, datacenter: &str, asked: Asked) -> io::Result<Option<u16>> {
        let issued = Some(self.host.dir.join("data").join(ISSUED));
        let settings = TlsSettings { issued, verify_outgoing: true, ..TlsSettings::default() };
        let certificates = Certificates::new(settings).unwrap();
        let tls =
            ServerTls { certificates, domain: "consul".into(), issuer: None, is_enrolled: true };
        let secrets = Keys::new(Some(tls));
        let key = STANDARD.decode(&keys(self.host, LAN)[0]).unwrap();
        secrets.set(Some(&Keyring::new(Key::new(&key).unwrap())));
        let id = fs::read_to_string(self.member.dir.join("data/node-id")).unwrap();
        let id = id.trim().parse().unwrap();
        let pool = Label::new(self.pool).unwrap();
        let to = "127.0.0.11:8300".parse().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let opening = RawConnection::open_in("dc1", to, &secrets, &pool, id);
        let mut connection = runtime.block_on(opening)?;
        let passed = Box::new(Passed { datacenter: datacenter.into(), asked });
        let requests = [Request::Pass(Caller::Anybody, passed)];
        // A datacenter that stalls for a second counts as cut off.
        let (answers, _) =
            until(datacenter, SOON, || match runtime.block_on(connection.ask(&requests)) {
                Ok(answers) if answers == [Response::NoPath(true)] => Err("it is cut off".into()),
                other => Ok(other),
            });
        match answers?.remove(0) {
            Response::Passed(Replied::Http { status, .. }) => Ok(Some(status)),
            Response::Store(server::Response::Denied(_)) => Ok(None),
            other => panic!("{other:?}"),
        }
    }
}

fn http(token: &str, line: &str, body: &str) -> Asked {
    let (method, target) = line.split_once(' ').unwrap();
    Asked::http_as(&Caller::new(token), method.into(), target.into(), body.to_owned().into())
}

#[test]
fn a_server_answers_its_clients_only_what_they_cannot_ask_of_the_store() {
    let Some(lab) = lab!() else { return };
    let [s1, c1] = [("s1", 11), ("c1", 12)].map(|(name, ip)| Host::new(&lab, name, ip));
    let _agents = [s1.set_up("init"), c1.set_up(&s1.invite(""))];
    let token = secret(&s1, "management");
    // This waits for the client's certificate.
    c1.ok(&format!("kv put -token={token} a b"));
    s1.ok(&format!("acl set-agent-token default {token}"));
    let way = Way { host: &c1, pool: "dc1", member: &c1 };
    let status = |token, line: &str, body: &str| way.pass("dc1", http(token, line, body)).unwrap();

    // Whoever adds a route here must check that its handler is safe to run as a server.
    let for_clients = [
        ("PUT /v1/agent/force-leave/node", "", 403),
        ("PUT /v1/catalog/deregister", r#"{"Node": "s1"}"#, 403),
        ("GET /v1/catalog/datacenters", "", 200),
        ("GET /v1/coordinate/datacenters", "", 200),
        ("PUT /v1/coordinate/update", r#"{"Node": "s1", "Coord": {"Height": 1}}"#, 403),
        ("PUT /v1/event/fire/name", "", 403),
        ("GET /v1/quorate/doctor", "", 403),
        ("GET /v1/operator/keyring", "", 403),
        ("POST /v1/operator/keyring", "", 403),
        ("PUT /v1/operator/keyring", "", 403),
        ("DELETE /v1/operator/keyring", "", 403),
        ("PUT /v1/quorate/invitation", "", 403),
    ];
    let own = secret(&c1, "host");
    for (line, body, want) in for_clients {
        assert_eq!([status("", line, body), status(&own, line, body)], [Some(want); 2], "{line}");
    }
    for row in routes_as_markdown().replace(['`', '{', '*', '}'], "").lines().skip(2) {
        let line = Vec::from_iter(row.split('|').skip(1).take(2).map(str::trim)).join(" ");
        let is_taken = for_clients.iter().any(|(taken, ..)| *taken == line);
        assert_eq!(status("", &line, "").is_some(), is_taken, "{line}");
    }
    assert_eq!(status(&token, "PUT /v1/event/fire/name", ""), Some(200));
    assert_eq!(status(&token, "PUT /v1/kv/a", ""), None);
    assert_eq!(status(&token, "PUT /v1/catalog/deregister", &" ".repeat(4 << 20)), None);
    let query = Vec::new().into();
    let dns = Asked::Dns { query, is_tcp: true, prepared: String::new(), is_outside: false };
    assert_eq!(way.pass("dc1", dns).unwrap(), None);
}

#[test]
fn a_client_cannot_ask_in_the_name_of_another_datacenter() {
    const LEADER: &str = "GET /v1/status/leader";
    let Some(lab) = lab!() else { return };
    let [s1, c1, far] =
        [("s1", 11), ("c1", 12), ("far", 21)].map(|(name, ip)| Host::new(&lab, name, ip));
    let server = s1.set_up("init");
    let client = c1.set_up(&s1.invite(""));
    let other = federate(&lab, &s1, &far);
    for (from, to) in [(&client, "dc2"), (&other, "dc1")] {
        eventually(to, SOON, || from.get(&format!("/v1/status/leader?dc={to}")).status == 200);
    }
    let lan = Way { host: &c1, pool: "dc1", member: &c1 };
    assert_eq!(lan.pass("dc2", http("", LEADER, "")).unwrap(), Some(200));
    let returning = http("", &format!("{LEADER}?dc=dc1"), "");
    assert_eq!(lan.pass("dc2", returning).unwrap(), Some(500));

    for datacenter in ["dc1", "dc2"] {
        let mut asked = http("", "GET /v1/catalog/datacenters", "{}");
        let Asked::Http { headers, .. } = &mut asked else { unreachable!() };
        headers.push(("x-quorate-replica".into(), "true".into()));
        assert_eq!(lan.pass(datacenter, asked).unwrap(), None);
    }

    let wan = Way { host: &c1, pool: ALL_DATACENTERS, member: &far };
    assert!(wan.pass("dc1", http("", LEADER, "")).is_err());
    eventually("it says why", SOON, || server.tail().contains("acts as another datacenter"));
}
