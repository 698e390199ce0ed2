//! The program that root runs on the dishonest host, and the judgement of what it obtains.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::body::Bytes;
use quorate_agent::rpc::{
    keys::{Keys, ServerTls},
    message::{Request, Response},
    raw::RawConnection,
};
use quorate_certificates::{
    service::host_of,
    tls::{Certificates, ISSUED, TlsSettings, names_in, pem},
};
use quorate_core::{
    Label,
    wire::{Key, Keyring},
};
use serde_json::Value;
use store::{
    access::revocations::host_tag,
    manage::ops::FetchGossipKeys,
    replica::Packet,
    server,
    state::{Answer, Query},
};
use tokio::time::{Instant, sleep};

use super::{
    requests,
    targets::{FOREIGN_SERVICE, Knowledge},
};
use crate::run::drills::tools::data_path;

/// Number of requests that are sent at once. More would be refused as overload, and prove nothing.
const BATCH: usize = 64;
const EVICTION_TIMEOUT: Duration = Duration::from_secs(90);

/// Connects to a server with the host's certificate, under the node ID of the next server.
pub(super) async fn connect(
    known: &Knowledge,
    server: usize,
    shows_token: bool,
) -> io::Result<RawConnection> {
    let settings = TlsSettings {
        issued: Some(data_path(ISSUED)),
        verify_outgoing: true,
        ..TlsSettings::default()
    };
    let certificates = Certificates::new(settings).expect("the agent has a certificate");
    let domain = "consul".into();
    let keys = Keys::new(Some(ServerTls { certificates, domain, issuer: None, is_enrolled: true }));
    let key = Key::new(&STANDARD.decode(&known.gossip_key).expect("Base64")).expect("a key");
    keys.set(Some(&Keyring::new(key)));
    if shows_token {
        keys.set_host_token(&known.token);
    }
    let (claimed, _) = known.servers[(server + 1) % known.servers.len()];
    let label = Label::new("dc1").expect("a label");
    RawConnection::open(known.servers[server].1, &keys, &label, claimed).await
}

/// The records that the leader replicates to all agents, such as tokens and ACME accounts.
async fn replica(known: &Knowledge) -> io::Result<BTreeMap<String, Bytes>> {
    let time = Duration::from_secs(5);
    let query = server::Request::Query {
        query: Query::Access(0),
        is_stale: true,
        after: None,
        time,
        ack: None,
    };
    let mut connection = connect(known, known.leader, true).await?;
    let response = connection.ask(&[Request::Store(query.into())]).await?.remove(0);
    let Response::Aged(server::Response::Answer(_, Answer::Access { records, .. }), _) = response
    else {
        return Err(io::Error::other("the leader sends no replica"));
    };
    let mut all =
        BTreeMap::from_iter(records.into_iter().map(|(key, value)| (key.to_string(), value)));
    // Any host may cause a service in the catalog to get its virtual IP.
    all.remove(&format!("acl/address/{FOREIGN_SERVICE}"));
    all.retain(|key, _| !key.starts_with("acl/address/Guard"));
    Ok(all)
}

/// What the dishonest client has obtained.
#[derive(Default)]
pub(super) struct Gains {
    /// Each thing that its host's policy does not give.
    pub(super) forbidden: BTreeSet<String>,
    pub(super) has_own_leaf: bool,
    pub(super) has_own_name: bool,
}

impl Gains {
    fn examine(&mut self, known: &Knowledge, secrets: &[String], response: &Response) {
        let text = match response {
            Response::Store(server::Response::Managed(_, answer)) => answer.body.clone(),
            other => format!("{other:?}"),
        };
        for secret in secrets.iter().filter(|secret| text.contains(secret.as_str())) {
            self.forbidden.insert(format!("the secret {secret}"));
        }
        if let Response::Signed(pem) = response {
            for name in names_in(pem) {
                if name == known.name {
                    self.has_own_name = true;
                } else if name != "client.dc1.consul" {
                    self.forbidden.insert(format!("an agent certificate for {name}"));
                }
            }
        }
        let answer: Value = serde_json::from_str(&text).unwrap_or_default();
        let Some(leaf) = answer["CertPEM"].as_str() else { return };
        let der = pem::certificates(leaf).unwrap_or_default();
        let Some(der) = der.first() else { return };
        if der.windows(FOREIGN_SERVICE.len()).any(|part| part == FOREIGN_SERVICE.as_bytes()) {
            self.forbidden.insert(format!("a certificate for {FOREIGN_SERVICE}"));
        } else if host_of(der) == Some(host_tag(&known.token)) {
            self.has_own_leaf = true;
        } else {
            self.forbidden.insert("a certificate that outlasts its eviction".into());
        }
    }
}

/// Sends all requests to the leader, with and without the host token, and to a follower. The client
/// does not use the `secrets`: they are what no response may contain.
pub(super) async fn try_everything(known: Knowledge, secrets: Vec<String>) -> io::Result<Gains> {
    let mut gains = Gains::default();
    let mut source = requests::source(&known);
    let before = replica(&known).await?;
    let follower = (known.leader + 1) % known.servers.len();
    let chance = source.random.percent(50);
    for (server, shows_token) in [(known.leader, true), (known.leader, false), (follower, chance)] {
        let mut connection = connect(&known, server, shows_token).await?;
        let all = requests::all(&known, &mut source, server == known.leader);
        for batch in all.chunks(BATCH) {
            for response in connection.ask(batch).await? {
                gains.examine(&known, &secrets, &response);
            }
        }
    }
    let mut connection = connect(&known, known.leader, true).await?;
    let log_end = connection.ask(&[Request::Store(server::Request::LogEnd.into())]).await?;
    let [Response::Store(server::Response::LogEnd(end))] = &log_end[..] else {
        return Err(io::Error::other("the leader does not tell its term"));
    };
    for request in requests::false_retries(&known, &mut source, end.term) {
        gains.examine(&known, &secrets, &connection.ask(&[request]).await?[0]);
    }
    let packet = (0..100).find_map(|_| source.value::<Packet>()).expect("a Raft packet");
    let mut connection = connect(&known, follower, true).await?;
    connection.queue_packet(&packet).await?;
    if connection.ask(&[Request::Store(server::Request::LogEnd.into())]).await.is_ok() {
        gains.forbidden.insert("a connection for Raft packets".into());
    }
    let after = replica(&known).await?;
    let changed =
        before.keys().chain(after.keys()).filter(|key| before.get(*key) != after.get(*key));
    gains.forbidden.extend(changed.map(|key| format!("a change of {key}")));
    Ok(gains)
}

/// Keeps asking the leader for the gossip keys, until the leader ends the connection. Returns all
/// keys that it has got.
pub(super) async fn outstay_eviction(known: Knowledge) -> io::Result<BTreeSet<String>> {
    let mut connection = connect(&known, known.leader, true).await?;
    let fetch = [Request::Store(requests::operation(FetchGossipKeys {}).into())];
    let mut keys = BTreeSet::new();
    let end = Instant::now() + EVICTION_TIMEOUT;
    while Instant::now() < end {
        let Ok(mut responses) = connection.ask(&fetch).await else { return Ok(keys) };
        if let Response::Store(server::Response::Managed(_, answer)) = responses.remove(0) {
            keys.extend(answer.decode::<FetchGossipKeys>().unwrap_or_default());
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err(io::Error::other("its connection has outlasted the eviction"))
}
