//! Requests to the agent: timeouts, parameters that many commands have, and answers in JSON.

use std::{collections::BTreeMap, time::Duration};

use hyper::Method;
use serde::{Deserialize, de::DeserializeOwned};

use super::http::{Client, HttpError};
use crate::{
    cli::parse::Parsed,
    text::{self, query},
};

/// Timeout for requests that only read.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for requests that wait for other members, such as a join or a leave.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads JSON from the agent, to print it. Hidden characters in names and other texts are escaped.
pub(super) async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, HttpError> {
    let value = text::escape_all(get_raw(client, path).await?);
    serde_json::from_value(value).map_err(HttpError::Body)
}

/// Reads JSON from the agent as it is.
pub(super) async fn get_raw<T: DeserializeOwned>(
    client: &Client,
    path: &str,
) -> Result<T, HttpError> {
    let body = client.send(Method::GET, path, READ_TIMEOUT).await?;
    serde_json::from_slice(&body).map_err(HttpError::Body)
}

/// Sends a change with a PUT request, and reads the JSON in the answer.
pub(super) async fn put<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    body: String,
) -> Result<T, HttpError> {
    let answer = client.send_body(Method::PUT, path, body.into(), CHANGE_TIMEOUT).await?;
    Ok(serde_json::from_slice(&answer)?)
}

/// The answer to a request that creates something.
#[derive(Deserialize)]
pub(super) struct Created {
    #[serde(rename = "ID")]
    pub(super) id: String,
}

/// Adds the parameters that have a value, and those of `-datacenter` and `-stale`.
pub(super) fn with_query(path: &str, p: &Parsed, parameters: &[(&str, Option<&str>)]) -> String {
    let common = [("dc", p.one("datacenter")), ("stale", p.switch("stale").and(Some("")))];
    let all = parameters.iter().chain(&common).filter_map(|(name, value)| {
        value.filter(|v| !v.is_empty() || *name == "stale").map(|value| (*name, value))
    });
    query(path, all)
}

/// Says on standard error if ACLs may be why a list is empty. Returns whether they may.
pub(super) async fn warn_if_hidden(p: &Parsed, client: &Client) -> bool {
    let path = with_query("/v1/quorate/problems", p, &[]);
    let all: Vec<serde_json::Value> = get(client, &path).await.unwrap_or_default();
    let hidden = all.iter().find(|problem| problem["Kind"] == "hidden");
    let seen = hidden.and_then(|problem| problem["Reasons"][0]["Text"].as_str());
    seen.inspect(|seen| eprintln!("ACLs hide entries: {seen}. Set -token or CONSUL_HTTP_TOKEN."))
        .is_some()
}

/// Parts of `/v1/agent/self`.
#[derive(Deserialize)]
pub(super) struct AgentSelf {
    #[serde(rename = "Config", default)]
    pub(super) config: AgentConfig,
    #[serde(rename = "Stats", default)]
    pub(super) stats: BTreeMap<String, BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
pub(super) struct AgentConfig {
    #[serde(rename = "NodeName", default)]
    pub(super) node_name: String,
    #[serde(rename = "Datacenter", default)]
    pub(super) datacenter: String,
}
