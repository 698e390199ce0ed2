//! What the tasks of an enrolled agent ask of the leader, of other servers and of gossip.

mod client;
mod server;
mod services;

use std::{path::Path, sync::Mutex};

use quorate_catalog::{
    testing::{SERVER, member},
    view::Status,
};
use quorate_certificates::tls::{Authority, TlsSettings, new_key};
use quorate_core::{BoundedVec, NodeId};
use quorate_fixtures::{DIR, TestHost};
use quorate_host::{fs, sync::Lock as _};

use super::*;
use crate::{
    rpc::{
        enroll::{EnrollRequest, EnrollResponse, receive, send},
        keys::Keys,
    },
    tests::agent::{Agent, LEADER, SECRET, Setup, authority, pass, server_tls, switch, token},
};

const SERVER_NAME: &str = "server.dc1.consul";
/// The server port of the leader.
const LEADER_ADDR: &str = "127.0.0.10:8300";

fn enrolled() -> EnrollmentConfig {
    EnrollmentConfig { host_token: Some(SECRET.into()), ..EnrollmentConfig::default() }
}

/// Plays the server port of the leader, with a certificate from `ca`. Without an answer, it closes
/// the connection. Returns the hosts that have asked to enroll.
fn serve(
    host: &TestHost,
    ca: &Authority,
    answer: impl Fn(&EnrollRequest) -> Option<EnrollResponse> + Send + Sync + 'static,
) -> Arc<Mutex<Vec<Candidate>>> {
    let (key, life) = (new_key().unwrap(), Duration::from_secs(3600));
    let certificate = ca.sign(&key, vec![SERVER_NAME.into()], SERVER_NAME, life).unwrap();
    let [cert_file, key_file] =
        [("cert", certificate), ("key", key.serialize_pem())].map(|(name, pem)| {
            let path = Path::new(DIR).join(name);
            fs::write(&path, pem).unwrap();
            Some(path)
        });
    let tls = Certificates::new(TlsSettings { cert_file, key_file, ..TlsSettings::default() });
    let candidates = Arc::<Mutex<Vec<_>>>::default();
    let shared = Arc::new((tls.unwrap(), answer, Arc::clone(&candidates)));
    host.serve(LEADER_ADDR.parse().unwrap(), move |stream| {
        let shared = Arc::clone(&shared);
        async move {
            let (tls, answer, candidates) = &*shared;
            let (mut stream, _) = tls.accept(stream).await?;
            let request = receive(&mut stream).await?;
            let response = answer(&request);
            if let EnrollRequest::Enroll(candidate) = request {
                candidates.locked().push(*candidate);
            }
            let Some(response) = response else { return Ok(()) };
            send(&mut stream, &response).await
        }
    });
    candidates
}

#[test]
fn the_servers_of_an_earlier_run_are_asked_too() {
    let peers = [("a", 1, SERVER), ("b", 2, Role::Client), ("c", 3, SERVER)];
    let peers = peers.map(|(name, last, role)| member(name, last, role, Status::Alive).record);
    let peers = Arc::new(BoundedVec::new(peers.into()).unwrap());
    let mut config = EnrollmentConfig { servers: vec!["127.0.0.3:8300".into()], ..enrolled() };
    config.add_peers(&Durable { peers, ..Durable::new(NodeId::from_bytes([9; 16])) });
    assert_eq!(config.servers, ["127.0.0.3:8300", "127.0.0.1:8300"]);
}
