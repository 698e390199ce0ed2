//! How often a server asks another datacenter for its CAs.

use std::io;

use quorate_catalog::{
    testing::{SERVER, member},
    view::{Status, View},
};
use quorate_fixtures::TestHost;
use tokio_rustls::rustls::{CertificateError, Error};

use super::*;
use crate::{
    rpc::keys::Keys,
    tests::{
        agent::{authority, datacenters, pass, server_tls},
        rig::Peer,
    },
};

#[tokio::test(start_paused = true)]
async fn an_unknown_ca_is_asked_for_once_a_second() {
    let host = TestHost::install();
    let own = authority("dc1");
    let theirs = authority("dc2");
    let [old, new] =
        [("a.dc2", 20), ("b.dc2", 21)].map(|(n, id)| member(n, id, SERVER, Status::Alive));
    let _peer = Peer::in_pool(20, "*", Response::Signed(theirs.certificate().into()));
    let keys = Keys::new(Some(server_tls(&own)));
    let addr = View::server_addr(&new).unwrap();
    tokio::spawn(datacenters(vec![old, new], keys.clone()).keep_trust("dc2".into()));
    pass(10_500).await;
    assert_eq!(host.state().dialed, []);

    let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
    keys.failures.add("connection", addr, &io::Error::new(io::ErrorKind::InvalidData, unknown));
    pass(5000).await;
    let questions = host.state().dialed.len();
    assert!((3..=6).contains(&questions), "{questions}");
    assert!(keys.tls().unwrap().certificates.trusted().contains(theirs.certificate()));
}
