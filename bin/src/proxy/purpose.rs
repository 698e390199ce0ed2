//! Which services a proxy serves: all on its host, that of a registered sidecar, or one named by
//! flags.

use std::time::Duration;

use hyper::Method;
use net_tokio::{
    http::IpNet,
    proxy::plan::{Address, Destination, PATIENCE_MS, Sidecar, Upstream, split},
};
use serde_json::{Value, json};

use super::error::{PrepareError, ProxyError};
use crate::{
    cli::{
        parse::Parsed,
        table::{UNTIL_STDIN_ENDS, VIRTUAL_STATUS_FILE},
    },
    client::{http::Client, retry},
    text::escape,
};

/// Timeout for requests to the agent, except for blocking queries.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The default port of a proxy that serves all services of its host. The ports of sidecar proxies
/// begin right above it.
const PORT: u16 = 20_999;

/// Which services a proxy serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// All services of the host. The proxy listens at this address, or at the agent's IP if only a
    /// port is given.
    Host(Address),
    /// The registered proxy with this ID.
    Registered(String),
    /// The registered proxy of the service with this ID.
    SidecarFor(String),
    /// The service and ports that the flags describe. With an ID, the proxy registers itself under
    /// it.
    Given(Box<Sidecar>, Option<String>),
}

/// How a proxy runs.
#[derive(Debug)]
pub(super) struct Options {
    pub(super) client: Client,
    pub(super) purpose: Purpose,
    /// Whether the proxy accepts connections to the virtual IPs of services (`*.virtual.consul`).
    pub(super) is_virtual: bool,
    pub(super) allows_plain_text: bool,
    /// The networks of this host's containers, from `-containers`.
    pub(super) containers: Vec<IpNet>,
    /// Number of threads for connections. `None`: one for each processor.
    pub(super) threads: Option<usize>,
    /// The limit of open files, if there is one.
    pub(super) files: Option<u64>,
    /// Whether the proxy exits when its standard input is closed, as in the demo.
    pub(super) follows_input: bool,
    /// The file to which the proxy writes whether it serves virtual IPs. `quorate demo` reads it.
    pub(super) status_file: Option<String>,
}

impl Options {
    /// The default options for a proxy that serves the services which `purpose` selects.
    pub(super) const fn new(client: Client, purpose: Purpose) -> Self {
        Self {
            client,
            purpose,
            is_virtual: false,
            allows_plain_text: false,
            containers: Vec::new(),
            threads: None,
            files: None,
            follows_input: false,
            status_file: None,
        }
    }

    /// Reads the flags.
    pub(super) fn of(p: &Parsed, client: Client) -> Result<Self, ProxyError> {
        let from_env = |flag, name| {
            let variable = quorate_host::process::variable(name).filter(|value| !value.is_empty());
            p.given(flag).map(str::to_owned).or(variable)
        };
        let id = from_env("proxy-id", "CONNECT_PROXY_ID");
        let purpose = match (id, from_env("sidecar-for", "CONNECT_SIDECAR_FOR"), p.given("service"))
        {
            (Some(id), ..) => Purpose::Registered(id),
            (None, Some(service), _) => Purpose::SidecarFor(service),
            (None, None, Some(service)) => given(p, service)?,
            _ if p.given("service-addr").is_some() || !p.many("upstream").is_empty() => {
                return Err(ProxyError::NoService);
            }
            _ => {
                let listen = p.given("listen").map(|at| address("listen", at, "")).transpose()?;
                Purpose::Host(listen.unwrap_or((String::new(), PORT)))
            }
        };
        let network = |text: &&str| text.parse().map_err(|_| ProxyError::Network((*text).into()));
        Ok(Self {
            is_virtual: matches!(purpose, Purpose::Host(_)) && p.switch("virtual") != Some(false),
            allows_plain_text: p.is_on("plain-text"),
            containers: p.many("containers").iter().map(network).collect::<Result<_, _>>()?,
            follows_input: p.is_on(UNTIL_STDIN_ENDS),
            status_file: p.given(VIRTUAL_STATUS_FILE).map(String::from),
            ..Self::new(client, purpose)
        })
    }
}

/// Parses the `address:port` of a flag. An empty address becomes `default`.
fn address(flag: &str, text: &str, default: &str) -> Result<Address, ProxyError> {
    let wrong = || ProxyError::Address { flag: flag.into(), text: text.into() };
    let (host, port) = split(text).filter(|(_, port)| *port > 0).ok_or_else(wrong)?;
    Ok((if host.is_empty() { default.to_owned() } else { host }, port))
}

/// Parses the flags that describe a proxy in place of a registered definition: `-service`,
/// `-listen`, `-upstream` and related ones.
fn given(p: &Parsed, service: &str) -> Result<Purpose, ProxyError> {
    let local = match (p.given("listen"), p.given("service-addr")) {
        (Some(_), None) => return Err(ProxyError::NoServiceAddress),
        (_, Some(local)) => address("service-addr", local, "127.0.0.1")?,
        _ => Address::default(),
    };
    let upstreams = p.many("upstream").into_iter().map(|given| {
        let wrong = || ProxyError::Upstream(given.into());
        let (name, at) = given.split_once(':').ok_or_else(wrong)?;
        let at = if at.contains(':') { at.to_owned() } else { format!(":{at}") };
        // As in Consul, a suffix `.service` or `.query` gives the type of the upstream.
        let (name, is_query) = match name.rsplit_once('.') {
            Some((name, kind @ ("service" | "query"))) => (name.to_owned(), kind == "query"),
            _ => (name.to_owned(), false),
        };
        let destination = Destination { name, is_query, ..Destination::default() };
        let listen = address("upstream", &at, "127.0.0.1")?;
        Ok(Upstream { listen, destination, patience_ms: PATIENCE_MS })
    });
    let sidecar = Sidecar {
        service: service.to_owned(),
        listen: p.given("listen").map(|at| address("listen", at, "0.0.0.0")).transpose()?,
        local,
        upstreams: upstreams.collect::<Result<_, ProxyError>>()?,
        settings: Value::Null,
    };
    let more = p.given("register-id").map(|more| format!("-{more}")).unwrap_or_default();
    let id = p.is_on("register").then(|| format!("{service}-proxy{more}"));
    if id.is_some() && sidecar.listen.is_none() {
        return Err(ProxyError::NoListen);
    }
    Ok(Purpose::Given(Box::new(sidecar), id))
}

impl Purpose {
    /// Looks up the proxy's ID for `-sidecar-for`, or registers the proxy for `-register`. Returns
    /// the method and path of the request that streams the proxy's configuration from the agent.
    pub(super) async fn begin(&self, client: &Client) -> Result<(Method, String), PrepareError> {
        let asked = match self {
            Self::Host((_, port)) => {
                return Ok((Method::PUT, format!("/v1/quorate/proxy/host/{port}")));
            }
            // The ID is not checked here: as in Consul, the proxy may be registered after its
            // start.
            Self::Registered(id) => format!("id={}", escape(id)),
            Self::SidecarFor(service) => format!("id={}", escape(&sidecar(client, service).await?)),
            Self::Given(sidecar, id) => {
                if let (Some(id), Some((host, port))) = (id, &sidecar.listen) {
                    let service = json!({
                        "ID": id, "Name": format!("{}-proxy", sidecar.service),
                        "Kind": "connect-proxy",
                        "Address": if host == "0.0.0.0" { "" } else { host }, "Port": port,
                        "Proxy": { "DestinationServiceName": sidecar.service },
                    });
                    let path = "/v1/agent/service/register";
                    let register = || {
                        client.exchange(
                            Method::PUT,
                            path,
                            service.to_string().into(),
                            REQUEST_TIMEOUT,
                        )
                    };
                    retry::briefly("Error registering the proxy", register).await?;
                }
                format!("service={}", escape(&sidecar.service))
            }
        };
        Ok((Method::GET, format!("/v1/quorate/proxy/setup?{asked}")))
    }

    /// Deregisters the proxy, if it has registered itself because of `-register`.
    pub(super) async fn end(&self, client: &Client) {
        let Self::Given(_, Some(id)) = self else { return };
        let path = format!("/v1/agent/service/deregister/{}", escape(id));
        if let Err(e) = client.send(Method::PUT, &path, REQUEST_TIMEOUT).await {
            tracing::warn!(service_id = %id, error = %e, "{id} still registered: {e}");
        }
    }
}

/// The proxy that is registered for a service with this ID.
async fn sidecar(client: &Client, service: &str) -> Result<String, PrepareError> {
    let list = || client.send(Method::GET, "/v1/agent/services", REQUEST_TIMEOUT);
    let body = retry::briefly("Error finding the sidecar", list).await;
    let all: Value = serde_json::from_slice(&body?).map_err(PrepareError::Json)?;
    let all = all.as_object().into_iter().flatten();
    let is_its = |service_of: &Value| {
        service_of["Kind"] == "connect-proxy"
            && service_of["Proxy"]["DestinationServiceID"] == service
    };
    let mut found: Vec<_> = all.filter(|(_, s)| is_its(s)).map(|(id, _)| id.clone()).collect();
    if found.len() > 1 {
        return Err(PrepareError::SeveralSidecars(service.into(), found));
    }
    found.pop().ok_or_else(|| PrepareError::NoSidecar(service.into()))
}
