//! Tests of the agent's gRPC ports, with a fake Envoy that speaks xDS. `scripts/try-envoy` tests
//! with a real Envoy.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use hyper::body::Bytes;
use net_tokio::{
    base::transport::Duplex,
    certificates::tls::{Certificates, TlsSettings},
    envoy::message::{
        Assignment, Cluster, Extension, Listener, Node, RbacFilter, Request, Response, Secret,
        Status, Typed,
    },
};
use prost::Message;
use serde_json::{Value, json};
use tokio::{net::TcpStream, runtime::Runtime, time::timeout};

use crate::support::{Agent, binary, eventually, http, lab, process::Process};

const SOON: Duration = Duration::from_secs(30);
const SERVICE: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService";
const DELTA: &str = "DeltaAggregatedResources";
const PROXY: &str = "web-sidecar-proxy";

/// A fake Envoy: one xDS stream, and the last version received for each resource type.
struct Envoy {
    runtime: Runtime,
    to: h2::SendStream<Bytes>,
    from: h2::RecvStream,
    unread: Vec<u8>,
    /// The minor version that this client announces, as in Envoy 1.`minor`.
    minor: Option<u8>,
    versions: BTreeMap<String, BTreeMap<String, String>>,
}

impl Envoy {
    fn connect(agent: &Agent, token: &str) -> Self {
        Self::open((agent.ip, 8502).into(), None, DELTA, token).unwrap()
    }

    fn open(
        at: SocketAddr,
        tls: Option<TlsSettings>,
        method: &str,
        token: &str,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (to, from) = runtime.block_on(async {
            let stream = TcpStream::connect(at).await?;
            let stream: Box<dyn Duplex> = match tls {
                Some(tls) => Certificates::new(tls)?.connect(stream, "localhost").await?,
                None => Box::new(stream),
            };
            let (client, connection) = h2::client::handshake(stream).await?;
            tokio::spawn(connection);
            let service = if method.starts_with("hashicorp.") { "" } else { SERVICE };
            let request = hyper::Request::post(format!("http://agent{service}/{method}"));
            let request = request.header("x-consul-token", token).body(())?;
            let (answer, to) = client.ready().await?.send_request(request, false)?;
            let from = timeout(SOON, answer).await??.into_body();
            Ok::<_, Box<dyn std::error::Error>>((to, from))
        })?;
        Ok(Self { runtime, to, from, unread: Vec::new(), minor: None, versions: BTreeMap::new() })
    }

    fn send(&mut self, request: Request) {
        let mut body = Request { node: Some(Node { id: PROXY.into(), metadata: None }), ..request }
            .encode_to_vec();
        // Append `node.user_agent_build_version.version`. Protobuf merges the repeated `node`
        // field.
        body.extend(self.minor.iter().flat_map(|minor| [10, 8, 66, 6, 10, 4, 8, 1, 16, *minor]));
        let length = u32::try_from(body.len()).unwrap().to_be_bytes();
        self.to.send_data([&[0][..], &length, &body].concat().into(), false).unwrap();
        // Let the runtime run, because the connection's task sends the data only then.
        self.runtime.block_on(tokio::task::yield_now());
    }

    fn subscribe<T: Typed>(&mut self, names: &[&str]) {
        self.send(Request {
            type_url: T::URL.into(),
            resource_names_subscribe: names.iter().map(ToString::to_string).collect(),
            initial_resource_versions: self.versions.get(T::URL).cloned().unwrap_or_default(),
            ..Request::default()
        });
    }

    fn answer(&mut self) -> Response {
        let end = |bytes: &[u8]| {
            let length = u32::from_be_bytes(bytes.get(1..5)?.try_into().ok()?) as usize;
            Some(5 + length).filter(|end| *end <= bytes.len())
        };
        while end(&self.unread).is_none() {
            let data = self.runtime.block_on(async { timeout(SOON, self.from.data()).await });
            let data = data.expect("an answer").expect("an open stream").unwrap();
            self.from.flow_control().release_capacity(data.len()).unwrap();
            self.unread.extend(data);
        }
        let bytes: Vec<u8> = self.unread.drain(..end(&self.unread).unwrap()).collect();
        Response::decode(&bytes[5..]).unwrap()
    }

    /// Reads the next xDS response, asserts that its resources have the type `T`, and returns them.
    fn next<T: Typed + Default>(&mut self) -> Vec<T> {
        let answer = self.answer();
        assert_eq!((&*answer.type_url, &answer.removed_resources[..]), (T::URL, &[][..]));
        let versions = self.versions.entry(answer.type_url).or_default();
        versions.extend(answer.resources.iter().map(|r| (r.name.clone(), r.version.clone())));
        answer
            .resources
            .into_iter()
            .map(|r| T::decode(r.resource.unwrap().value).unwrap())
            .collect()
    }

    fn get<T: Typed + Default>(&mut self, names: &[&str]) -> Vec<T> {
        self.subscribe::<T>(names);
        self.next()
    }
}

fn put(agent: &Agent, path: &str, body: &Value) -> http::Reply {
    http::request_with(agent.http(), "PUT", path, body.to_string().as_bytes()).unwrap()
}

/// Registers `web` with a proxy that has an upstream for `db`.
fn register_web(agent: &Agent, query: &str) {
    let proxy = json!({ "Upstreams": [{ "DestinationName": "db", "LocalBindPort": 5000 }] });
    let connect = json!({ "SidecarService": { "Proxy": proxy } });
    let web = json!({ "Name": "web", "Port": 80, "Connect": connect });
    let reply = put(agent, &format!("/v1/agent/service/register{query}"), &web);
    assert_eq!(reply.status, 200, "{}", reply.body);
}

#[test]
fn an_older_envoy_gets_a_listener_that_it_can_use_or_a_refusal() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.11").server().arg("-grpc-port=8502").start();
    register_web(&agent, "");
    let connect = |minor| Envoy { minor: Some(minor), ..Envoy::connect(&agent, "") };
    for (minor, is_inline) in [(23, true), (27, true), (28, false)] {
        let public = connect(minor).get::<Listener>(&[]).remove(0);
        for rules in public.filter_chains.iter().map(|chain| &chain.filters[0]) {
            let inline = rules.typed_config.as_ref().map(|any| &*any.type_url);
            assert_eq!(inline, is_inline.then_some(RbacFilter::URL), "{minor}");
            assert_eq!(rules.config_discovery.is_none(), is_inline, "{minor}");
        }
    }
    let mut old = connect(22);
    old.subscribe::<Listener>(&[]);
    let end = old.runtime.block_on(async { timeout(SOON, old.from.trailers()).await });
    let end = end.unwrap().unwrap().unwrap();
    assert!(end["grpc-message"].to_str().unwrap().contains("1.23 or later"), "{end:?}");
    agent.line("envoy refused: web-sidecar-proxy has version 1.22", SOON);
    assert!(agent.get("/v1/quorate/doctor").body.contains("envoy-too-old"));
}

#[test]
fn envoy_gets_changes_and_nothing_else_also_after_a_restart() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("one", "127.0.0.11").server().arg("-grpc-port=8502");
    let mut agent = spec.start();
    let mut envoy = Envoy::connect(&agent, "");
    envoy.subscribe::<Cluster>(&[]);
    agent.line("envoy waits: web-sidecar-proxy", SOON);
    register_web(&agent, "");
    let names: Vec<_> = envoy.next::<Cluster>().into_iter().map(|cluster| cluster.name).collect();
    assert_eq!(names, ["local_app", "service_db"]);
    assert_eq!(envoy.get::<Assignment>(&["service_db"])[0].endpoints[0].lb_endpoints, []);
    let secret = envoy.get::<Secret>(&["certificate"]).remove(0).tls_certificate.unwrap();
    let leaf = agent.get("/v1/agent/connect/ca/leaf/web").json();
    assert_eq!(leaf["CertPEM"], secret.certificate_chain.unwrap().inline_string);
    let listeners = envoy.get::<Listener>(&[]);
    assert_eq!(listeners.len(), 2);
    assert_eq!(envoy.get::<Extension>(&["intentions"]).len(), 1);

    for name in ["other", "db"] {
        let native = json!({ "Name": name, "Port": 5432, "Connect": { "Native": true } });
        assert_eq!(put(&agent, "/v1/agent/service/register", &native).status, 200);
    }
    let instance = envoy.next::<Assignment>().remove(0).endpoints.remove(0).lb_endpoints.remove(0);
    let at = instance.endpoint.unwrap().address.unwrap().socket_address.unwrap();
    assert_eq!((&*at.address, at.port_value), ("127.0.0.11", 5432));
    let clients = |mut all: Vec<Secret>| {
        let mut names = all.remove(0).validation_context.unwrap().match_typed_subject_alt_names;
        names.remove(0).matcher.unwrap()
    };
    assert!(clients(envoy.get(&["clients"])).safe_regex.is_some());
    assert_eq!(agent.run(&["intention", "create", "-deny", "*", "web"]).code, Some(0));
    assert_eq!(clients(envoy.next()).exact, "nobody");
    let filter = envoy.next::<Extension>().remove(0).typed_config.unwrap();
    assert_eq!(RbacFilter::decode(filter.value).unwrap().rules, Some(Default::default()));

    let error_detail = Some(Status { message: "cannot bind '127.0.0.1:5000'".into() });
    envoy.send(Request { type_url: Listener::URL.into(), error_detail, ..Request::default() });
    assert_eq!(envoy.next::<Listener>(), listeners);

    agent.terminate();
    agent.process.wait(SOON);
    let agent = spec.start();
    let mut envoy = Envoy { versions: envoy.versions, ..Envoy::connect(&agent, "") };
    assert_eq!(envoy.get::<Cluster>(&[]), []);
    assert_eq!(envoy.get::<Assignment>(&["service_db"]), []);
    assert_eq!(envoy.get::<Listener>(&[]), []);
    assert_eq!(envoy.get::<Extension>(&["intentions"]), []);
}

#[test]
fn a_stream_waits_for_its_token() {
    let Some(lab) = lab!() else { return };
    let root = "9d1b8e5c-1111-4444-8888-000000000000";
    let own = "9d1b8e5c-1111-4444-8888-000000000001";
    let acl = format!(r#"enabled = true, default_policy = "deny", tokens {{ master = "{root}" }}"#);
    let spec = lab.agent("one", "127.0.0.11").server().arg("-grpc-port=8502");
    let agent = spec.arg(format!("-hcl=acl {{ {acl} }}")).start();
    let as_root = format!("?token={root}");
    eventually("a leader", SOON, || agent.put(&format!("/v1/kv/a{as_root}")).status == 200);
    register_web(&agent, &as_root);
    let mut envoy = Envoy::connect(&agent, own);
    envoy.subscribe::<Secret>(&["certificate"]);
    agent.line("envoy waits: web-sidecar-proxy", SOON);
    let silence = async { timeout(Duration::from_millis(200), envoy.from.data()).await };
    assert!(envoy.runtime.block_on(silence).is_err(), "neither an answer nor an end");
    let token = json!({ "SecretID": own, "ServiceIdentities": [{ "ServiceName": "web" }] });
    assert_eq!(put(&agent, &format!("/v1/acl/token{as_root}"), &token).status, 200);
    assert_eq!(envoy.next::<Secret>().len(), 1);

    // `connect envoy` must work with the service's token, which lacks the permission to read
    // `/v1/agent/self`.
    let words = ["connect", "envoy", "-bootstrap", "-sidecar-for=web", "-token", own];
    let file = agent.run(&words).stdout;
    assert!([PROXY, own, "127.0.0.11", "8502"].iter().all(|part| file.contains(part)), "{file}");

    // When its token is deleted, Envoy loses its listeners, even if it reconnects with them.
    assert_eq!(envoy.get::<Listener>(&[]).len(), 2);
    let id = agent.get(&format!("/v1/acl/token/self?token={own}")).json()["AccessorID"].take();
    let path = format!("/v1/acl/token/{}{as_root}", id.as_str().unwrap());
    assert_eq!(agent.request("DELETE", &path).status, 200);
    assert_eq!(envoy.answer().removed_resources.len(), 2);
    let mut envoy = Envoy { versions: envoy.versions, ..Envoy::connect(&agent, own) };
    envoy.subscribe::<Listener>(&[]);
    assert_eq!(envoy.answer().removed_resources.len(), 2);
}

#[test]
fn the_port_with_tls_asks_for_a_certificate() {
    let Some(lab) = lab!() else { return };
    let key = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let certificate = lab.write("a.pem", &key.cert.pem());
    let key = lab.write("a-key.pem", &key.signing_key.serialize_pem());
    let tls = format!(
        "-hcl=tls {{ grpc {{ ca_file = {certificate:?}, cert_file = {certificate:?}, \
         key_file = {key:?}, verify_incoming = true }} }}"
    );
    let agent = lab.agent("one", "127.0.0.11").server().arg("-grpc-tls-port=8503").arg(tls).start();
    register_web(&agent, "");
    // `GRPCPort` must show the TLS port, because Nomad reads no other field for the Consul version
    // that the agent reports.
    assert_eq!(agent.get("/v1/agent/self").json()["DebugConfig"]["GRPCPort"], 8503);
    let open = |tls| Envoy::open((agent.ip, 8503).into(), tls, DELTA, "");
    let stranger = TlsSettings { ca_file: Some(certificate.clone()), ..TlsSettings::default() };
    let known =
        TlsSettings { cert_file: Some(certificate), key_file: Some(key), ..stranger.clone() };
    assert!(open(None).is_err() && open(Some(stranger)).is_err());
    assert_eq!(open(Some(known)).unwrap().get::<Cluster>(&[]).len(), 2);
}

#[test]
fn the_port_has_only_the_paths_and_the_method_for_proxies() {
    let Some(lab) = lab!() else { return };
    let taken = TcpListener::bind("127.0.0.11:8502").unwrap();
    let agent = lab.agent("one", "127.0.0.11").server().arg("-grpc-port=8502").start();
    drop(taken);
    agent.line("port is free", SOON);
    let at = (agent.ip, 8502).into();
    for path in ["/v1/agent/self", "/v1/snapshot", "/ui/", "/acme/directory"] {
        let reply = http::request(at, "GET", path).unwrap();
        assert!(reply.status == 403 && reply.body.contains("only for proxies"), "{path}");
    }
    for path in ["/v1/quorate/proxy/none", "/v1/quorate/proxy/../../agent/self"] {
        let here = http::request(at, "GET", path).unwrap();
        let there = agent.get(path);
        assert_eq!((here.status, here.body), (404, there.body), "{path}");
    }
    let mut old = Envoy::open(at, None, "StreamAggregatedResources", "").unwrap();
    let trailers = old.runtime.block_on(old.from.trailers()).unwrap().unwrap();
    assert_eq!(trailers["grpc-status"], "12");
    let own = agent.get("/v1/agent/self").json();
    assert_eq!(own["DebugConfig"]["ConnectEnabled"], true);
    assert!(own["xDS"]["SupportedProxies"]["envoy"][0].is_string());
}

#[test]
fn a_read_only_client_gets_no_stream() {
    let Some(lab) = lab!() else { return };
    let spec = lab.agent("one", "127.0.0.11").server().arg("-grpc-port=8502");
    let agent = spec.arg("-allow-write-http-from=10.0.0.0/8").start();
    let mut envoy = Envoy::connect(&agent, "");
    let trailers = envoy.runtime.block_on(envoy.from.trailers()).unwrap().unwrap();
    assert_eq!(trailers["grpc-status"], "7");
    let setup = http::request((agent.ip, 8502).into(), "GET", "/v1/quorate/proxy/setup?service=a");
    assert_eq!(setup.unwrap().status, 403);
}

#[test]
fn what_is_missing_is_refused_by_name() {
    let Some(lab) = lab!() else { return };
    let old = r#"-hcl=service { name = "old", kind = "mesh-gateway", port = 1 }"#;
    let agent = lab.agent("one", "127.0.0.11").server().arg(old).start();
    agent.line("quorate has no mesh gateways", SOON);
    let transparent = json!({ "SidecarService": { "Proxy": { "Mode": "transparent" } } });
    let reply =
        put(&agent, "/v1/agent/service/register", &json!({ "Name": "a", "Connect": transparent }));
    assert!(reply.status == 400 && reply.body.contains("transparent proxy"), "{}", reply.body);
    let of_job = json!({ "ID": "_nomad-task-1", "Name": "a", "Connect": transparent });
    assert_eq!(put(&agent, "/v1/agent/service/register", &of_job).status, 200);
    register_web(&agent, "");
    for (words, want) in [
        (&["connect", "envoy", "-gateway=ingress"][..], "quorate has no ingress gateways"),
        (&["connect", "envoy", "-proxy-id=old"], "quorate has no mesh gateways"),
        (&["connect", "envoy", "-sidecar-for=_nomad-task-1"], "quorate has no transparent proxy"),
        (&["connect", "expose", "-service=web"], "quorate has no ingress gateways"),
        (&["connect", "envoy", "-sidecar-for=web"], "set ports { grpc = 8502 }"),
        (&["connect", "envoy", "-sidecar-for=db"], "No sidecar proxy registered for db"),
    ] {
        let out = agent.run(words);
        assert!(out.code != Some(0) && out.stderr.contains(want), "{words:?}: {}", out.stderr);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn under_the_name_consul_the_command_starts_envoy() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    let Some(lab) = lab!() else { return };
    let envoy = lab.write("envoy", "#!/bin/sh\ncat \"$2\"; shift 2; echo \" $*\"; exit 7\n");
    std::fs::set_permissions(&envoy, PermissionsExt::from_mode(0o755)).unwrap();
    symlink(binary::path(), lab.path("consul")).unwrap();
    let line = format!(
        "connect envoy -no-central-config -proxy-id a -envoy-binary {} -- -l debug",
        envoy.display()
    );
    let out =
        Process::start(&lab.path("consul"), &line.split(' ').collect::<Vec<_>>()).finish(SOON);
    let (file, arguments) = out.stdout.split_once("} ").unwrap_or_else(|| panic!("{}", out.stderr));
    assert_eq!(serde_json::from_str::<Value>(&format!("{file}}}")).unwrap()["node"]["id"], "a");
    assert_eq!((arguments, out.code), ("--disable-hot-restart -l debug\n", Some(7)));
}

#[test]
fn consul_k8s_is_told_that_no_dataplane_feature_is_supported() {
    let Some(lab) = lab!() else { return };
    let agent = lab.agent("one", "127.0.0.10").server().arg("-grpc-port=8502").start();
    let method = "hashicorp.consul.dataplane.DataplaneService/GetSupportedDataplaneFeatures";
    let mut call = Envoy::open((agent.ip, 8502).into(), None, method, "").unwrap();
    call.to.send_data(vec![0; 5].into(), true).unwrap();
    let reply = call.runtime.block_on(call.from.data()).unwrap().unwrap();
    assert_eq!(reply[5..], [1, 2, 3, 4].map(|feature| [10, 2, 8, feature]).concat());
    assert_eq!(call.runtime.block_on(call.from.trailers()).unwrap().unwrap()["grpc-status"], "0");
}
