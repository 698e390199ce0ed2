//! What a handshake checks and offers, and which sessions are resumed.

use quorate_certificates::tls::{client_builder, provider};
use rcgen::date_time_ymd;
use tokio_rustls::rustls::{
    HandshakeKind, RootCertStore,
    client::{Resumption, Tls12Resumption, UnbufferedClientConnection},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    version::TLS12,
};

use super::*;
use crate::{
    handshake::{PROTOCOL, Verdict, hello},
    identity::{is_untimely, owner},
    tls::Tls,
};

impl Ca {
    /// Issues a key and a certificate for the service `name`, in PEM. `edit` can change the
    /// certificate's parameters before it is signed.
    fn issue(&self, name: &str, edit: impl FnOnce(&mut CertificateParams)) -> [String; 2] {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new([format!("{name}.test")]).unwrap();
        let uri = format!("spiffe://test/ns/default/dc/dc1/svc/{name}");
        params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
        edit(&mut params);
        [key.serialize_pem(), params.signed_by(&key, &self.issuer).unwrap().pem()]
    }

    pub(super) fn identity(
        &self,
        name: &str,
        edit: impl FnOnce(&mut CertificateParams),
    ) -> Arc<Identity> {
        let [key, certificate] = self.issue(name, edit);
        Identity::renew(None, [&key, &certificate, &self.certificate]).unwrap()
    }
}

/// Begins a connection to the instance of `db` with this port.
fn begin(from: &Identity, port: u16, selectors: &[String]) -> Tls {
    let to = ("host".to_owned(), port);
    from.client("db", &to, Transport::Proxy, "db.test".into(), selectors).unwrap()
}

/// Completes a TLS handshake. Returns whether it has resumed a session, and the hashed instance IDs
/// that the client has asked for through ALPN.
async fn complete(client: Tls, server: &Identity) -> io::Result<(bool, Vec<String>)> {
    let (near, far) = duplex(100_000);
    let accept = async {
        let mut far = Noted::from(far);
        let first = hello(&mut far).await?.unwrap();
        let mut opening = Opening::new(far, server.server(true).unwrap(), first.bytes).await?;
        opening.tell(Verdict::Accepted).await.map(|()| first.selectors)
    };
    let connect = async {
        let mut opening = Opening::new(Noted::from(near), client, Vec::new()).await?;
        opening.hear().await?;
        Ok(opening.tls.state().unwrap().handshake_kind() == Some(HandshakeKind::Resumed))
    };
    tokio::try_join!(connect, accept)
}

fn web_and_db() -> [Arc<Identity>; 2] {
    let ca = Ca::new();
    ["web", "db"].map(|name| ca.identity(name, |_| {}))
}

/// Begins `count` connections at the same time. Returns how many of them resume a session.
async fn resumed([web, db]: &[Arc<Identity>; 2], port: u16, count: usize) -> usize {
    let mut resumed = 0;
    for client in Vec::from_iter((0..count).map(|_| begin(web, port, &[]))) {
        resumed += usize::from(complete(client, db).await.unwrap().0);
    }
    resumed
}

#[tokio::test]
async fn each_connection_leaves_a_session_and_up_to_32_are_kept() {
    let both = web_and_db();
    for (count, want) in [(1, 0), (3, 1), (34, 3), (34, 32)] {
        assert_eq!(resumed(&both, 1, count).await, want, "of {count}");
    }
}

#[tokio::test]
async fn sessions_are_kept_for_up_to_256_instances() {
    let both = web_and_db();
    resumed(&both, 1, 1).await;
    (2..=256).for_each(|port| drop(begin(&both[0], port, &[])));
    assert_eq!(resumed(&both, 1, 1).await, 1);
    begin(&both[0], 257, &[]);
    assert_eq!(resumed(&both, 1, 1).await, 0);
}

#[tokio::test]
async fn a_server_keeps_no_sessions_for_clients_without_tickets() {
    let ca = Ca::new();
    let db = ca.identity("db", |_| {});
    let [key, certificate] = ca.issue("web", |_| {});
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(der(&ca.certificate)).unwrap();
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
    let config = client_builder(Arc::new(provider())).with_protocol_versions(&[&TLS12]).unwrap();
    let config = config.with_root_certificates(roots);
    let mut config = config.with_client_auth_cert(vec![der(&certificate)], key).unwrap();
    config.resumption = Resumption::default().tls12_resumption(Tls12Resumption::SessionIdOnly);
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let config = Arc::new(config);
    for _ in 0..2 {
        let name = "db.test".try_into().unwrap();
        let client = UnbufferedClientConnection::new(Arc::clone(&config), name).unwrap();
        assert!(!complete(Tls::Client(Box::new(client)), &db).await.unwrap().0);
    }
}

#[tokio::test]
async fn a_client_names_the_instances_that_it_accepts() {
    let [web, db] = web_and_db();
    let selectors = ["db-1", "db-2"].map(plan::selector);
    assert_eq!(complete(begin(&web, 1, &selectors), &db).await.unwrap().1, selectors);
}

#[tokio::test]
async fn a_client_refuses_a_server_from_another_ca() {
    let ca = Ca::new();
    let [key, certificate] = Ca::new().issue("db", |_| {});
    let stranger = Identity::renew(None, [&key, &certificate, &ca.certificate]).unwrap();
    let client = begin(&ca.identity("web", |_| {}), 1, &[]);
    assert!(complete(client, &stranger).await.is_err());
}

#[test]
fn a_certificate_belongs_to_a_service_only_while_it_is_valid() {
    let ca = Ca::new();
    for (from, to, is_valid) in [(1980, 1990, false), (1980, 4000, true), (3000, 4000, false)] {
        let [_, pem] = ca.issue("web", |params| {
            params.not_before = date_time_ymd(from, 1, 1);
            params.not_after = date_time_ymd(to, 1, 1);
        });
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        assert_eq!(owner(&der).as_deref(), is_valid.then_some("web"), "{from} to {to}");
        assert_eq!(is_untimely(&der), !is_valid, "{from} to {to}");
    }
}
