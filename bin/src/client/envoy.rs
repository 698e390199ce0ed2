//! `connect envoy`: writes Envoy's bootstrap file, and starts Envoy with it.
//!
//! - `bootstrap` has the content of the file.
//! - `xds_endpoint` says how Envoy reaches the agent.

mod bootstrap;
#[cfg(test)]
mod tests;
mod xds_endpoint;

use std::{io, process::Command};

use net_tokio::{http::GRPC_ADDRESSES, services::missing_feature};
use quorate_host::{fs::in_memory, process::replace_with};
use serde_json::{Map, Value};

use super::{
    error::{CommandResult, Context as _, refuse},
    http::{Client, HttpError},
    options::{ENVOY_TOKEN_VARIABLE, variable},
    request::READ_TIMEOUT,
};
use crate::{
    cli::parse::Parsed,
    output,
    text::{escape, pretty_json},
};

/// What the agent knows about a proxy.
#[derive(Debug, Default)]
struct Proxy {
    id: String,
    /// The name of the service that the proxy stands in front of.
    service: String,
    /// `Proxy.Config`, with the settings of `proxy-defaults`.
    config: Map<String, Value>,
    /// The URLs of the agent's gRPC ports. `None`: they are not known.
    ports: Option<Vec<String>>,
}

/// Finds an environment variable by its name without `CONSUL_`.
type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

pub(super) async fn command(p: &Parsed, client: &Client) -> CommandResult {
    let env = |name: &str| variable(&|name| std::env::var(name).ok(), name);
    let file = find(p, client, &env).await.and_then(|proxy| {
        let xds = xds_endpoint::XdsEndpoint::new(p, &env, proxy.ports.as_deref())?;
        bootstrap::file(p, &proxy, &xds, client.token())
    });
    match file.context("Error")? {
        file if p.is_on("bootstrap") => Ok(output::print(&pretty_json(&file))),
        file => refuse(start(p, file, client.token())),
    }
}

/// Asks the agent for the proxy that the flags name.
async fn find(p: &Parsed, client: &Client, env: Variables<'_>) -> CommandResult<Proxy> {
    let mesh = p.is_on("mesh-gateway").then_some("mesh");
    if let Some(kind) = p.given("gateway").or(mesh) {
        let kind = format!("{}-gateway", kind.trim_end_matches("-gateway"));
        return refuse(missing_feature(&kind, &Value::Null).unwrap_or_default());
    }
    let given = |flag, name| p.given(flag).map(String::from).or_else(|| env(name));
    let id = match (given("proxy-id", "PROXY_ID"), given("sidecar-for", "SIDECAR_FOR")) {
        (Some(id), _) => id,
        (None, Some(service)) => sidecar(client, &service).await?,
        (None, None) => return refuse("no proxy is named; set -sidecar-for or -proxy-id"),
    };
    if p.is_on("no-central-config") {
        return Ok(Proxy { service: id.clone(), id, ..Proxy::default() });
    }
    let answer = client.read(&format!("/v1/agent/service/{}", escape(&id)), READ_TIMEOUT).await;
    let (headers, body) = answer.context(format!("cannot read the proxy {id}"))?;
    let service: Value = serde_json::from_slice(&body).map_err(HttpError::Body)?;
    let kind = service["Kind"].as_str().unwrap_or_default();
    let settings = &service["Proxy"];
    if let Some(why) = missing_feature(kind, settings) {
        return refuse(why);
    }
    if kind != "connect-proxy" {
        return refuse(format!("the service {id} is not a proxy; use -sidecar-for={id}"));
    }
    let defaults = match client.get_raw("/v1/config/proxy-defaults/global?stale").await {
        Ok(defaults) => defaults,
        Err(HttpError::Status { code: 404, .. }) => Value::Null,
        Err(e) => {
            // Only warn: in the bootstrap file, `proxy-defaults` affect just metrics, and Envoy has
            // to start even while the servers are down.
            eprintln!("Warning: proxy-defaults not used for the bootstrap file: {e}");
            Value::Null
        }
    };
    let config = [&defaults["Config"], &settings["Config"]];
    let config = config.into_iter().filter_map(Value::as_object).flatten();
    let ports = headers.get(GRPC_ADDRESSES).and_then(|urls| urls.to_str().ok());
    Ok(Proxy {
        service: settings["DestinationServiceName"].as_str().unwrap_or(&id).to_owned(),
        config: config.map(|(name, value)| (name.clone(), value.clone())).collect(),
        ports: ports.map(|urls| urls.split_whitespace().map(String::from).collect()),
        id,
    })
}

/// The ID of the proxy that is registered for the service with this ID.
async fn sidecar(client: &Client, service: &str) -> CommandResult<String> {
    let all = client.get_raw::<Map<String, Value>>("/v1/agent/services").await;
    let all = all.context("cannot read the services of the agent")?;
    let is_its = |one: &Value| {
        let destination = one["Proxy"]["DestinationServiceID"].as_str().unwrap_or_default();
        one["Kind"] == "connect-proxy" && destination.eq_ignore_ascii_case(service)
    };
    let found: Vec<_> = all.iter().filter(|(_, one)| is_its(one)).map(|(id, _)| &**id).collect();
    match found[..] {
        [id] => Ok(id.to_owned()),
        [] => refuse(format!(
            "No sidecar proxy registered for {service}; add connect {{ sidecar_service {{}} }} to \
             its definition, and check the token"
        )),
        _ => refuse(format!(
            "More than one sidecar proxy registered for {service}; use -proxy-id with one of {}",
            found.join(", ")
        )),
    }
}

/// Replaces this process by Envoy, with `content` as its bootstrap file. Returns only on failure,
/// with the error message.
fn start(p: &Parsed, mut content: Value, token: &str) -> String {
    if !token.is_empty() {
        bootstrap::hide_token(&mut content);
    }
    // Keep the bootstrap file off the disk, because it can contain a private key.
    let (_file, path) = match in_memory("bootstrap.json", &content.to_string()) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::Unsupported => {
            return format!("Error: {e}; use -bootstrap, and start Envoy yourself");
        }
        Err(e) => return format!("Error: cannot pass the bootstrap file to Envoy: {e}"),
    };
    let program = p.given("envoy-binary").unwrap_or("envoy");
    let more = p.operands();
    let mut command = Command::new(program);
    command.arg("--config-path").arg(path);
    // With hot restart enabled, only one Envoy could run on a host.
    let own = ["--restart-epoch", "--disable-hot-restart"];
    if !more.iter().any(|word| own.iter().any(|flag| word.starts_with(flag))) {
        command.arg("--disable-hot-restart");
    }
    let e = replace_with(command.args(more).env(ENVOY_TOKEN_VARIABLE, token));
    format!("Error: cannot start {program}: {e}; install Envoy, or name it with -envoy-binary")
}
