//! The mesh part of the demo: the service `shop` reaches `web` through proxies. Then an intention
//! denies that, and an instance dies.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, SocketAddr, TcpListener},
    ops::Range,
    path::Path,
};

use hickory_proto::rr::{RData, RecordType};
use hyper::Method;
use quorate_host::{
    system::{Feature, lacks},
    user::own_label,
};
use serde_json::json;

use super::{
    AgentAddrs, Agents, Cluster, DemoError, Screen, poll, system,
    web::{self, Web},
};
use crate::cli::table::VIRTUAL_STATUS_FILE;

const NAME: &str = "web.virtual.consul";
/// How many HTTP requests are sent through the proxies to show the effect of each step.
const REQUESTS: usize = 6;
/// Below the ephemeral ports, which an agent's connection could take before the proxy listens.
const PROXY_PORTS: Range<u16> = 22_000..32_000;

/// Runs the mesh part of the demo. `last` is the instance of `web` on the last agent.
pub(super) async fn tour(
    agents: &mut Agents,
    all: &Cluster,
    screen: &mut Screen,
    last: &mut Web,
) -> Result<(), DemoError> {
    let [first, others @ ..] = all;
    if let Some(why) = lacks(Feature::Proxy) {
        screen.print(&format!("The service mesh is left out: {why}.\n\n"));
        return Ok(());
    }
    let user = own_label();
    let shop = json!({ "Name": "shop", "Connect": { "User": user } });
    first.send(Method::PUT, "/v1/agent/service/register", &shop.to_string()).await?;
    let status = agents.dir.join("virtual.json");
    for (i, agent) in all.iter().enumerate() {
        let mut flags =
            vec![format!("-listen={}", free(agent.gossip.ip())?), format!("-virtual={}", i == 0)];
        if i == 0 {
            flags.push(format!("-{VIRTUAL_STATUS_FILE}={}", status.display()));
        }
        agents.start_proxy(&format!("proxy-{}", i + 1), agent, &flags)?;
    }
    let (to, way) = match virtual_address(&status, first).await {
        Some(ip) => (SocketAddr::new(ip, 80), format!("{NAME} ({ip})")),
        None => {
            let at = free(first.http.ip())?;
            let flags = ["-service=shop".into(), format!("-upstream=web:{at}")];
            agents.start_proxy("proxy-shop", first, &flags)?;
            (at, format!("web through the port {at} ({NAME} needs root on Linux)"))
        }
    };
    let mut show = async |title: &str, count: usize| {
        let answers = until(to, count).await?;
        screen.print(&format!("{title}\n  {answers}\n"));
        Ok::<_, DemoError>(())
    };
    show(&format!("Each agent gets a proxy. shop connects to {way}, encrypted:"), others.len())
        .await?;
    let path = "/v1/connect/intentions/exact?source=shop&destination=web";
    let rule = r#"{"Action":"deny"}"#;
    first.send(Method::PUT, path, rule).await?;
    show("A rule forbids that (quorate intention create -deny shop web):", 0).await?;
    first.send(Method::DELETE, path, "").await?;
    until(to, others.len()).await?;
    last.stop().await;
    show("The rule is deleted, and one instance dies. No request fails:", others.len() - 1).await?;
    screen.print("\n");
    last.start().await
}

/// A free address for a proxy. The search starts at random, because demos can run side by side.
fn free(ip: IpAddr) -> Result<SocketAddr, DemoError> {
    let bind = |port: u16| TcpListener::bind((ip, port)).and_then(|listener| listener.local_addr());
    let any = bind(0).map_err(system("cannot find a free port"))?;
    let first = PROXY_PORTS.start + any.port() % (PROXY_PORTS.end - PROXY_PORTS.start);
    Ok((first..PROXY_PORTS.end).find_map(|port| bind(port).ok()).unwrap_or(any))
}

/// The virtual IP of `web`, if the first proxy reports in the file `status` that it serves virtual
/// IPs.
async fn virtual_address(status: &Path, first: &AgentAddrs) -> Option<IpAddr> {
    let address = poll(async || {
        let is_virtual = fs::read(status).ok().and_then(|json| serde_json::from_slice(&json).ok());
        if is_virtual == Some(false) {
            return Ok(None);
        }
        let answer = web::ask(first.dns, NAME, RecordType::A).await;
        match (is_virtual, answer.iter().flat_map(|a| &a.answers).map(|r| &r.data).next()) {
            (Some(true), Some(RData::A(ip))) => Ok(Some(ip.0.into())),
            _ => Err(DemoError::Service(format!("{NAME} has no address"))),
        }
    });
    address.await.ok().flatten()
}

/// Waits until all requests succeed and reach `count` different instances, or with 0 until all
/// fail. Returns a summary of the answers.
async fn until(to: SocketAddr, count: usize) -> Result<String, DemoError> {
    poll(async || {
        let mut answers = Vec::new();
        for _ in 0..REQUESTS {
            answers.extend(web::get(to).await.ok().map(|text| format!("\"{text}\"")));
        }
        let different = Vec::from_iter(BTreeSet::from_iter(answers.iter().map(String::as_str)));
        if different.len() == count && (count == 0 || answers.len() == REQUESTS) {
            let count = answers.len();
            let texts = different.join("  ");
            let text = format!("{count} of {REQUESTS} requests are answered  {texts}");
            return Ok(text.trim_end().to_owned());
        }
        let what = format!("{} instances answer through the proxies", different.len());
        Err(DemoError::Service(what))
    })
    .await
}
