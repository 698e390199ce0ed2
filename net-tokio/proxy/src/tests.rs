//! Tests of connections between two proxies. The modules `endings` and `network` test broken
//! connections and network faults.

mod endings;
mod network;
mod revocations;
mod sessions;

use std::{
    io,
    net::Ipv4Addr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::Duration,
};

use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use tokio::{
    io::{
        AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf,
        duplex, split,
    },
    net::{TcpListener, TcpStream},
    time::timeout,
};

use super::{
    handshake::Opening,
    identity::Identity,
    pipe::Pipe,
    plan::{Endpoints, Instance, Rules, Service, Setup, Transport},
    *,
};

const SOON: Duration = Duration::from_secs(20);

/// Signs certificates for services.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl Ca {
    fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), certificate }
    }

    /// Builds a proxy configuration with one service, which has an instance on each of `ports`. Its
    /// intentions allow all sources.
    fn setup(&self, name: &str, ports: &[u16]) -> Setup {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        let uri = format!("spiffe://test/ns/default/dc/dc1/svc/{name}");
        params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
        let instance = |port: &u16| {
            (port.to_string(), Instance { port: *port, is_offered: true, ..Instance::default() })
        };
        let service = Service {
            certificate: params.signed_by(&key, &self.issuer).unwrap().pem(),
            key: key.serialize_pem(),
            rules: Rules { default: true, ..Rules::default() },
            patience_ms: 5000,
            instances: ports.iter().map(instance).collect(),
            ..Service::default()
        };
        let authorities = self.certificate.clone();
        let services = [(name.into(), service)].into();
        Setup { trust_domain: "test".into(), authorities, services, ..Setup::default() }
    }
}

fn proxy(setup: Setup) -> Arc<Proxy> {
    let proxy = Proxy::default();
    proxy.set(setup);
    Arc::new(proxy)
}

fn reach(service: &str, targets: &[String]) -> Endpoints {
    let targets = targets.iter().map(|target| (target.clone(), Transport::Proxy)).collect();
    Endpoints { service: service.into(), datacenter: "dc1".into(), targets, ..Endpoints::default() }
}

/// A stream that notes whether it was reset.
struct Noted<S>(S, Arc<AtomicBool>);

impl<S> From<S> for Noted<S> {
    fn from(stream: S) -> Self {
        Self(stream, Arc::default())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for Noted<S> {
    fn reset(&self) {
        self.1.store(true, Relaxed);
    }
}

type Polled<T> = Poll<io::Result<T>>;

impl<S: AsyncRead + Unpin> AsyncRead for Noted<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Polled<()> {
        Pin::new(&mut self.0).poll_read(cx, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Noted<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Polled<usize> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

type Side = Pipe<Noted<DuplexStream>, Noted<DuplexStream>>;

/// Returns the pipes of two proxies after their TLS handshake, and the streams of the client and
/// the service. The arguments are buffer sizes: client to proxy, proxy to proxy, and proxy to
/// service.
async fn sides_of([near, between, far]: [usize; 3]) -> ([Side; 2], [DuplexStream; 2]) {
    let ca = Ca::new();
    let [web, db] = ["web", "db"].map(|name| {
        let setup = ca.setup(name, &[]);
        let service = &setup.services[name];
        Identity::renew(None, [&service.key, &service.certificate, &setup.authorities]).unwrap()
    });
    let client =
        web.client("db", &Default::default(), Transport::Native, "db.test".into(), &[]).unwrap();
    // Like a real socket, the link between the proxies must be able to buffer a handshake.
    let (a, b) = duplex(between.max(4000));
    let (program, near) = duplex(near);
    let (service, far) = duplex(far);

    let server = tokio::spawn(Opening::new(b.into(), db.server(false).unwrap(), Vec::new()));
    let mut client = Opening::new(Noted::from(a), client, Vec::new()).await.unwrap();
    client.socket.write_all(&std::mem::take(&mut client.answer)).await.unwrap();
    let server = server.await.unwrap().unwrap();
    let group = server.tls.state().unwrap().negotiated_key_exchange_group().unwrap();
    assert_eq!(format!("{:?}", group.name()), "X25519", "the others are slow");
    ([Pipe::new(near.into(), client), Pipe::new(far.into(), server)], [program, service])
}

/// Writes `sent` in chunks of `part` bytes, and returns what it reads meanwhile, up to EOF or an
/// error.
async fn exchange(stream: impl AsyncRead + AsyncWrite, sent: &[u8], part: usize) -> Vec<u8> {
    let (mut reader, mut writer) = split(stream);
    let write = async {
        for part in sent.chunks(part) {
            writer.write_all(part).await?;
        }
        writer.shutdown().await
    };
    let mut got = Vec::new();
    let _ = tokio::join!(write, reader.read_to_end(&mut got));
    got
}

fn bytes(seed: u64, length: usize) -> Vec<u8> {
    let next = |n: u64| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8;
    (0..length as u64).map(|n| next(n + seed * 7919)).collect()
}

/// Generates small and large sizes, and sizes around that of a TLS record.
fn size() -> impl Strategy<Value = usize> {
    prop_oneof![20..200_usize, 16_380..16_390_usize, 200..300_000_usize]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 40,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn both_directions_arrive_whole_and_end_alone(
        buffers in [size(), size(), size()],
        lengths in [prop_oneof![0..2_usize, size()], prop_oneof![0..2_usize, size()]],
        parts in [size(), size()],
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let to = bytes(1, lengths[0]);
        let back = bytes(2, lengths[1]);
        let counts: [pipe::Bytes; 2] = Default::default();
        let (a, b, at_program, at_service) = runtime.block_on(async {
            let ([mut near, mut far], [program, service]) = sides_of(buffers).await;
            let ends = (exchange(program, &to, parts[0]), exchange(service, &back, parts[1]));
            tokio::join!(near.run(&counts[0]), far.run(&counts[1]), ends.0, ends.1)
        });
        prop_assert!(a.is_ok() && b.is_ok(), "{a:?} {b:?}");
        prop_assert!(at_program == back && at_service == to);
        let counted = counts.map(|side| side.map(|count| count.into_inner() as usize));
        prop_assert_eq!(counted, [lengths, [lengths[1], lengths[0]]]);
    }
}

/// Starts a TCP echo server, and returns its port.
async fn echo() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut reader, mut writer) = stream.split();
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
            });
        }
    });
    port
}

/// Starts a loopback listener for incoming mesh connections to `proxy`. Returns its address.
async fn listen(proxy: &Arc<Proxy>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Arc::clone(proxy);
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, from)) = listener.accept().await {
            tokio::spawn(Arc::clone(&proxy).let_in::<System>(Stream::Tcp(stream), None, from.ip()));
        }
    });
    address.to_string()
}

/// Connects through `proxy` as the service `web`, sends `ping`, and waits for the echo.
async fn ask(proxy: &Arc<Proxy>, targets: &Arc<Targets>) -> io::Result<TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let mut stream = TcpStream::connect(listener.local_addr()?).await?;
    stream.write_all(b"ping").await?;
    let accepted = Stream::Tcp(listener.accept().await?.0);
    // Ignore the result, because a failure also shows in the read below.
    let _ = Arc::clone(proxy).let_out::<System>(accepted, ("web", Arc::clone(targets)), SOON).await;
    let mut got = [0; 4];
    timeout(SOON, stream.read_exact(&mut got)).await??;
    assert_eq!(&got, b"ping");
    Ok(stream)
}

fn targets(proxy: &Proxy, reach: Endpoints) -> Arc<Targets> {
    let targets = Targets::new(reach.service.clone());
    proxy.set_reach(&targets, reach);
    Arc::new(targets)
}

async fn assert_reset(mut stream: TcpStream) {
    let end = timeout(SOON, stream.read(&mut [0; 9])).await.unwrap();
    assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_rule_ends_what_it_forbids_on_either_side() {
    let ca = Ca::new();
    let open = ca.setup("db", &[echo().await]);
    let web = proxy(ca.setup("web", &[]));
    let db = proxy(open.clone());
    let found = reach("db", &[listen(&db).await]);
    let to_db = targets(&web, found.clone());
    let first = ask(&web, &to_db).await.unwrap();
    let mut closed = open.clone();
    closed.services.get_mut("db").unwrap().rules.sources.insert("web".into(), false);
    db.set(closed);
    assert_reset(first).await;
    assert!(ask(&web, &to_db).await.is_err());
    let counts = db.counts();
    let [count] = &counts[..] else { panic!("{counts:?}") };
    assert_eq!((&*count.source, count.connections, count.refused, count.sent), ("web", 1, 2, 4));

    // The client's proxy also ends a denied connection, because an Envoy as server would keep it.
    db.set(open);
    let with =
        |default| Endpoints { rules: Some(Rules { default, ..Rules::default() }), ..found.clone() };
    web.set_reach(&to_db, with(true));
    let second = ask(&web, &to_db).await.unwrap();
    web.set_reach(&to_db, with(false));
    assert_reset(second).await;
}

#[tokio::test]
async fn both_sides_must_be_who_they_say() {
    let ca = Ca::new();
    let port = echo().await;
    let web = proxy(ca.setup("web", &[]));
    let db = ca.setup("db", &[port]);
    let mail = ca.setup("mail", &[port]);
    let disguised =
        Setup { services: [("db".into(), mail.services["mail"].clone())].into(), ..mail };
    let disguised = targets(&web, reach("db", &[listen(&proxy(disguised)).await]));
    assert!(ask(&web, &disguised).await.is_err());
    let to_db = targets(&web, reach("db", &[listen(&proxy(db.clone())).await]));
    let stranger = Setup { authorities: db.authorities, ..Ca::new().setup("web", &[]) };
    assert!(ask(&proxy(stranger), &to_db).await.is_err());
    ask(&web, &to_db).await.unwrap();
}

#[tokio::test]
async fn nobody_notices_a_dead_instance_or_proxy() {
    let ca = Ca::new();
    let web = proxy(ca.setup("web", &[]));
    // Nobody listens on the ports 1 and 2.
    let dead = listen(&proxy(ca.setup("db", &[1]))).await;
    let half = listen(&proxy(ca.setup("db", &[1, echo().await]))).await;
    for _ in 0..9 {
        let all = reach("db", &[dead.clone(), half.clone(), "127.0.0.1:2".into()]);
        ask(&web, &targets(&web, all)).await.unwrap();
    }
}

#[tokio::test]
async fn a_service_has_a_limit_of_connections() {
    let ca = Ca::new();
    let web = proxy(ca.setup("web", &[]));
    let mut db = ca.setup("db", &[echo().await]);
    db.services.get_mut("db").unwrap().most = 2;
    let setup = db.clone();
    let db = proxy(db);
    let to_db = targets(&web, reach("db", &[listen(&db).await]));
    let [first, _second] = [ask(&web, &to_db).await.unwrap(), ask(&web, &to_db).await.unwrap()];
    // A new setup must keep the connection count, and a reference to the old state must not add to
    // it.
    let _old = db.state.load_full();
    db.set(setup);
    assert!(ask(&web, &to_db).await.is_err());
    let counts = || [web.connections().get(), db.connections().get()];
    assert_eq!(counts(), [2, 2]);
    drop(first);
    let ended = async {
        while counts() != [1, 1] {
            tokio::task::yield_now().await;
        }
    };
    timeout(SOON, ended).await.unwrap();
    ask(&web, &to_db).await.unwrap();
}

#[tokio::test]
async fn plain_text_needs_the_flag_and_a_service_without_rules() {
    let setup = Ca::new().setup("web", &[]);
    let target = format!("127.0.0.1:{}", echo().await);
    for (flag, default, works) in [(true, true, true), (false, true, false), (true, false, false)] {
        let web = Arc::new(Proxy::new(flag));
        web.set(setup.clone());
        let rules = Some(Rules { sources: [("web".into(), true)].into(), default });
        let old = Endpoints {
            rules,
            targets: [(target.clone(), Transport::Plain)].into(),
            ..reach("old", &[])
        };
        assert_eq!(ask(&web, &targets(&web, old)).await.is_ok(), works, "{flag} {default}");
    }
}
