//! Tests of HTTP responses that are too large to build on the event loop, from a catalog whose
//! records are packed (kept encoded, to save memory). The HTTP server runs in this process, and
//! serves a fixed `View`, which is a snapshot of the members and the catalog.

use std::{collections::BTreeMap, io::Read as _, sync::Arc, time::Duration};

use flate2::read::GzDecoder;
use net_tokio::{
    catalog::{
        record::{CheckRecord, CheckStatus, ServiceRecord},
        view::{BulkLoad, Member, Status, View},
    },
    handle::AgentHandle,
    http::{HttpConfig, HttpServer, HttpStreams, Listener},
};
use quorate_core::{
    NodeId, Record,
    catalog::{Body, PackedRecords, RecordChange, RecordKey},
};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    net::{TcpListener, TcpSocket},
    time::{advance, pause, resume, sleep, timeout},
};

use crate::support::{
    http::{Reply, read_reply},
    lab,
};

const SOON: Duration = Duration::from_secs(60);
const INDEX: u64 = 1 << 42;
const SERVICES: [&str; 3] = ["api", "Cache", "web"];
/// A length of each check's `Notes`, in bytes, that makes the response with the checks of 80 nodes
/// so large that the agent streams it.
const LONG_NOTES: usize = 12_000;
const ALL_CHECKS: &str = "/v1/health/state/any";

fn member(n: u16) -> Member {
    let id = NodeId::from_bytes(u128::from(n.wrapping_mul(7919)).to_be_bytes());
    let name = format!("{}{n}", if n.is_multiple_of(2) { "n" } else { "N" });
    let record = Record::of_client(id, name.parse().unwrap(), ([127, 1, 0, n as u8], 1).into());
    Member::new(Arc::new(record), if n % 10 == 5 { Status::Failed } else { Status::Alive })
}

/// Builds the catalog records of node `n`: nine service instances with one check each, some of them
/// critical. Every third node also has a node check. Each check has `notes` bytes of notes.
fn records(n: u16, notes: usize) -> BTreeMap<RecordKey, Body> {
    let mut all = BTreeMap::new();
    let check = |service_id: &str, status| {
        let service_id = service_id.into();
        let notes = "x".repeat(notes);
        CheckRecord { service_id, status, notes, ..CheckRecord::default() }.encode().unwrap()
    };
    for slot in 0..9 {
        let id = format!("i{slot}");
        let name = SERVICES[usize::from(n + slot) % 3].into();
        let record = ServiceRecord { name, tags: vec![format!("t{slot}")], ..Default::default() };
        all.insert(RecordKey::service(&id).unwrap(), record.encode().unwrap());
        let status =
            if (n + slot) % 17 == 3 { CheckStatus::Critical } else { CheckStatus::Passing };
        all.insert(RecordKey::check(&format!("service:{id}")).unwrap(), check(&id, status));
    }
    if n.is_multiple_of(3) {
        all.insert(RecordKey::check("memory").unwrap(), check("", CheckStatus::Warning));
    }
    all
}

/// Builds a snapshot of a catalog with `nodes` nodes. `is_packed(n)` says whether the records of
/// node `n` stay encoded, as they do in large catalogs to save memory.
fn view(nodes: u16, notes: usize, is_packed: fn(u16) -> bool) -> View {
    let members = Vec::from_iter((1..=nodes).map(member));
    let mut view = View::new(INDEX, members[0].record.id, "dc1".parse().unwrap(), members);
    let mut bulk = BulkLoad::default();
    for n in 1..=nodes {
        let owner = member(n).record.id;
        let all = records(n, notes);
        if is_packed(n) {
            assert!(bulk.add(owner, &PackedRecords::from(&all), INDEX));
        } else {
            let all = all.into_iter().map(|(key, b)| RecordChange { owner, key, body: Some(b) });
            view.services.apply(all.collect(), INDEX, |_| None, &mut Default::default());
        }
    }
    bulk.finish(&mut view.services, &mut Default::default());
    view
}

struct Server {
    http: HttpStreams,
    handle: AgentHandle,
}

impl Server {
    fn new(view: View) -> Self {
        let info = crate::diagnosis::doctor::large::info(&view.local().unwrap().record);
        let (handle, _) = AgentHandle::new(info, view, Default::default());
        Self { http: HttpStreams::new(handle.clone(), HttpConfig::default()), handle }
    }

    async fn send(&self, path: &str, version_and_headers: &str) -> DuplexStream {
        let (mut client, stream) = duplex(64 << 10);
        let http = self.http.clone();
        tokio::spawn(async move { http.serve(stream).await });
        let head = format!("GET {path} {version_and_headers}\r\nConnection: close\r\n\r\n");
        client.write_all(head.as_bytes()).await.unwrap();
        client
    }

    async fn get(&self, path: &str) -> Reply {
        let bytes = rest(self.send(path, "HTTP/1.1").await).await;
        let reply = read_reply(&bytes[..]).unwrap();
        assert_eq!(reply.status, 200, "{path}: {}", reply.body);
        reply
    }

    /// Fetches a JSON list from each path, and concatenates the lists into one. Asserts that each
    /// response is small enough not to be streamed.
    async fn joined(&self, paths: impl Iterator<Item = String>) -> String {
        let mut all = Vec::new();
        for path in paths {
            let reply = self.get(&path).await;
            assert!(!is_streamed(&reply), "{path}");
            all.push(reply.body[1..reply.body.len() - 1].to_owned());
        }
        format!("[{}]", all.join(","))
    }

    /// Counts the responses in progress that hold the catalog snapshot. The two other references
    /// are those of the agent handle and of this function.
    fn readers(&self) -> usize {
        Arc::strong_count(&self.handle.view()) - 2
    }
}

async fn rest(mut stream: DuplexStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).await.unwrap();
    bytes
}

fn is_streamed(reply: &Reply) -> bool {
    reply.header("transfer-encoding") == Some("chunked")
}

#[tokio::test]
async fn a_packed_catalog_gives_the_same_responses_and_stays_packed() {
    let Some(_lab) = lab!() else { return };
    let plain = Server::new(view(100, 10, |_| false));
    let packed = Server::new(view(100, 10, |n| n % 7 > 0));
    for path in [
        ALL_CHECKS,
        "/v1/health/state/warning?pretty",
        "/v1/health/state/passing?filter=ServiceName==web",
        "/v1/health/service/cache?tag=T5&passing",
        "/v1/health/checks/web",
        "/v1/health/node/n6",
        "/v1/catalog/node/n6?filter=Service==web",
        "/v1/catalog/service/api",
        "/v1/catalog/services?filter=Node==n4",
        "/v1/internal/ui/nodes",
        "/v1/internal/ui/services",
        "/v1/internal/ui/catalog?summary&services=2&nodes=30&instances=30&checks=30&search=i",
        "/v1/prometheus/sd",
        "/v1/quorate/problems",
        "/v1/quorate/timeline?since=1790000000&until=1790000060",
    ] {
        let got = packed.get(path).await.body;
        let wanted = plain.get(path).await.body;
        assert!(got == wanted && got.len() > 50, "{path}: {got:.300}");
    }
    // The reads must not have left decoded records in memory, so `release_idle` must find nothing
    // to free. It is called twice, because the first call only clears the marks of recent use.
    let mut services = packed.handle.view().services.clone();
    assert_eq!([services.release_idle(), services.release_idle()], [false; 2]);
    let each = SERVICES.into_iter().map(|name| format!("/v1/prometheus/sd?service={name}"));
    assert!(packed.get("/v1/prometheus/sd").await.body == packed.joined(each).await);
}

#[tokio::test]
async fn the_counts_of_the_web_ui_are_those_of_the_lists() {
    let Some(_lab) = lab!() else { return };
    let server = Server::new(view(40, 0, |n| n % 7 > 0));
    let page = server.get("/v1/internal/ui/catalog?summary&services=3&checks=0").await.json();
    let targets = server.get("/v1/prometheus/sd").await.json();
    let checks = server.get(ALL_CHECKS).await.json();
    let targets = targets.as_array().unwrap();
    let checks = checks.as_array().unwrap();
    assert_eq!(
        (&page["checks"]["total"], &page["services"]["total"]),
        (&checks.len().into(), &3.into())
    );
    for status in ["passing", "warning", "critical"] {
        for service in page["services"]["items"].as_array().unwrap() {
            let labels = targets.iter().map(|target| &target["labels"]);
            let own = labels.filter(|all| all["__meta_consul_service"] == service["name"]);
            let count = own.filter(|all| all["__meta_consul_health"] == status).count();
            assert!(count > 0 && service["counts"][status] == count, "{service} {status}");
        }
        let is_current = |check: &&Value| {
            check["CheckID"] == "serfHealth" || !check["Node"].as_str().unwrap().ends_with('5')
        };
        let count = checks.iter().filter(is_current).filter(|c| c["Status"] == status).count();
        assert_eq!(page["summary"]["checks"][status], count, "{status}");
    }
}

#[tokio::test]
async fn a_stream_has_the_bytes_and_headers_of_a_whole_response() {
    let Some(_lab) = lab!() else { return };
    let server = Server::new(view(80, LONG_NOTES, |_| true));
    let mut names = Vec::from_iter((1..=80).map(|n| format!("n{n}")));
    names.sort();
    let wanted = server.joined(names.iter().map(|name| format!("/v1/health/node/{name}"))).await;
    let all = server.get(&format!("{ALL_CHECKS}?after=1")).await;
    assert!(is_streamed(&all) && all.body == wanted && all.index() == INDEX);
    assert_eq!(all.header("x-quorate-total"), Some(&*(80 * 10 + 26).to_string()));
    assert_eq!(all.header("vary"), Some("Accept-Encoding"));
    // Streaming must also work with gzip over HTTP/1.0, which has no chunked encoding.
    let path = format!("{ALL_CHECKS}?pretty&filter=Node!=n2");
    let bytes = rest(server.send(&path, "HTTP/1.0\r\nAccept-Encoding: gzip").await).await;
    let (head, body) = bytes.split_at(bytes.windows(4).position(|w| w == b"\r\n\r\n").unwrap() + 4);
    let head = String::from_utf8_lossy(head);
    let mut text = String::new();
    assert!(head.contains("Content-Encoding: gzip") && !head.contains("Content-Length"), "{head}");
    GzDecoder::new(body).read_to_string(&mut text).unwrap();
    let mut elements: Vec<Value> = serde_json::from_str(&wanted).unwrap();
    elements.retain(|check| check["Node"] != "n2");
    let mut pretty = Vec::new();
    let format = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut out = serde_json::Serializer::with_formatter(&mut pretty, format);
    serde::Serialize::serialize(&elements, &mut out).unwrap();
    assert!(text.strip_suffix('\n').map(str::as_bytes) == Some(&pretty));
}

#[tokio::test]
async fn clients_that_do_not_read_hold_few_views_and_not_for_long() {
    let Some(_lab) = lab!() else { return };
    let mut server = Server::new(view(80, LONG_NOTES, |_| true));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let socket = TcpSocket::new_v4().unwrap();
    let listeners = vec![Listener::Tcp(listener, None)];
    let http = HttpServer::start(server.handle.clone(), listeners, HttpConfig::default());
    server.http = http.streams();
    // The agent limits streamed responses per client. This TCP connection counts as one client, and
    // the in-memory connections below as another.
    socket.set_recv_buffer_size(64 << 10).unwrap();
    let mut old = socket.connect(addr).await.unwrap();
    let request = format!("GET {ALL_CHECKS} HTTP/1.0\r\nConnection: keep-alive\r\n\r\n");
    old.write_all(request.as_bytes()).await.unwrap();
    let mut head = [0; 1024];
    old.read_exact(&mut head).await.unwrap();
    let head = String::from_utf8_lossy(&head);
    assert!(head.contains("Connection: close") && !head.contains("keep-alive"), "{head}");
    let mut stalled = Vec::new();
    for _ in 0..3 {
        stalled.push(server.send(ALL_CHECKS, "HTTP/1.1").await);
        let mut start = [0; 15];
        stalled.last_mut().unwrap().read_exact(&mut start).await.unwrap();
        assert_eq!(&start, b"HTTP/1.1 200 OK");
    }
    let mut waiting = server.send(ALL_CHECKS, "HTTP/1.1").await;
    // Other large responses do not wait for the stalled streams.
    assert!(server.get("/v1/health/checks/web").await.body.len() > 1 << 20);
    let readers = async |wanted| {
        while server.readers() != wanted {
            sleep(Duration::from_millis(10)).await;
        }
    };
    // Each of the four stalled responses holds the catalog snapshot. The request `waiting`, whose
    // response has not begun, must not hold it.
    assert!(timeout(SOON, readers(4)).await.is_ok());
    let all_cut = async {
        waiting.read_exact(&mut [0; 15]).await.unwrap();
        drop(waiting);
        readers(0).await;
    };
    let hurry = async {
        sleep(Duration::from_millis(200)).await;
        pause();
        advance(Duration::from_secs(31)).await;
        resume();
    };
    assert!(tokio::join!(timeout(4 * SOON, all_cut), hurry).0.is_ok());
    for stream in stalled {
        assert!(!rest(stream).await.ends_with(b"\r\n0\r\n\r\n"), "the client learns of the cut");
    }
    let cut = old.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(cut.kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_client_that_closes_its_sending_half_gets_a_whole_large_response() {
    let Some(_lab) = lab!() else { return };
    let server = Server::new(view(80, LONG_NOTES, |_| true));
    for path in [ALL_CHECKS, "/v1/health/checks/web"] {
        let mut client = server.send(path, "HTTP/1.1").await;
        client.shutdown().await.unwrap();
        let reply = read_reply(&rest(client).await[..]).unwrap();
        assert!(reply.body.len() > 1 << 20 && reply.body.ends_with("}]"), "{path}");
    }
}
