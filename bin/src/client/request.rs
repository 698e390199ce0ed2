//! Requests to the agent: timeouts, parameters that many commands have, and answers in JSON.

use std::{collections::BTreeMap, time::Duration};

use hyper::{Method, body::Bytes};
use net_tokio::{catalog::record::NamedPort, http::FOR_QUORATE};
use serde::{Deserialize, de::DeserializeOwned};

use super::http::{Client, HttpError};
use crate::{
    cli::parse::Parsed,
    text::{self, query},
};

/// Timeout for requests that only read.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The accessor ID of the anonymous token, which requests without a token use.
pub(super) const ANONYMOUS: &str = "00000000-0000-0000-0000-000000000002";

/// Timeout for requests that wait for other members, such as a join or a leave.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Parameters of a request. Those without a value are left out.
pub(super) type Parameters<'a> = &'a [(&'a str, Option<&'a str>)];

impl Client {
    /// Sends a GET and parses the JSON answer. Control characters in its strings are escaped, so
    /// that they are safe to print.
    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, HttpError> {
        Ok(serde_json::from_value(text::escape_all(self.get_raw(path).await?))?)
    }

    /// Reads JSON without escaping control characters, so its strings are not safe to print.
    pub(super) async fn get_raw<T: DeserializeOwned>(&self, path: &str) -> Result<T, HttpError> {
        Ok(serde_json::from_slice(&self.send(Method::GET, path, READ_TIMEOUT).await?)?)
    }

    pub(super) async fn put(&self, path: &str, body: impl Into<Bytes>) -> Result<Bytes, HttpError> {
        self.exchange(Method::PUT, path, body.into(), CHANGE_TIMEOUT).await.map(|(_, body)| body)
    }

    pub(super) async fn post(&self, path: &str, body: String) -> Result<Bytes, HttpError> {
        self.exchange(Method::POST, path, body.into(), CHANGE_TIMEOUT).await.map(|(_, body)| body)
    }

    pub(super) async fn delete(&self, path: &str) -> Result<Bytes, HttpError> {
        self.send(Method::DELETE, path, CHANGE_TIMEOUT).await
    }

    /// Makes the agent leave. The header marks the request as meant for quorate: during a
    /// migration, the agent would otherwise assume that it is meant for Consul.
    pub(super) async fn leave(&self) -> Result<(), HttpError> {
        self.clone().with_header(FOR_QUORATE, "1").put("/v1/agent/leave", "").await.map(drop)
    }

    /// Creates something with a PUT request. Returns its ID.
    pub(super) async fn create(&self, path: &str, body: String) -> Result<String, HttpError> {
        Ok(serde_json::from_slice::<Created>(&self.put(path, body).await?)?.id)
    }
}

/// The answer to a request that creates something.
#[derive(Deserialize)]
struct Created {
    #[serde(rename = "ID")]
    id: String,
}

impl Parsed {
    /// Appends a query string to `path`: those `parameters` that have a value, plus `dc` and
    /// `stale` from the flags `-datacenter` and `-stale`.
    pub(super) fn with_query(&self, path: &str, parameters: Parameters<'_>) -> String {
        let stale = self.is_on("stale").then_some("");
        let common = [("dc", self.one("datacenter")), ("stale", stale)];
        let all = parameters.iter().chain(&common).filter_map(|(name, value)| {
            value.filter(|v| !v.is_empty() || *name == "stale").map(|value| (*name, value))
        });
        query(path, all)
    }
}

/// Parts of `/v1/agent/self`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct AgentSelf {
    pub(super) config: AgentConfig,
    pub(super) stats: BTreeMap<String, BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct AgentConfig {
    pub(super) node_name: String,
    pub(super) datacenter: String,
}

/// A node, also as a part of a service instance.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Node {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) node: String,
    pub(super) address: String,
    pub(super) datacenter: String,
    pub(super) tagged_addresses: Option<BTreeMap<String, String>>,
    #[serde(alias = "NodeMeta")]
    pub(super) meta: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NodeServices {
    pub(super) services: Option<BTreeMap<String, Service>>,
}

/// A service in an answer of the agent.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Service {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) service: String,
    pub(super) kind: String,
    pub(super) tags: Option<Vec<String>>,
    pub(super) address: String,
    pub(super) port: u16,
    pub(super) ports: Option<Vec<NamedPort>>,
    pub(super) connect: serde_json::Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Check {
    #[serde(rename = "CheckID")]
    pub(super) id: String,
    #[serde(rename = "ServiceID")]
    pub(super) service_id: String,
    pub(super) r#type: String,
    pub(super) status: String,
    pub(super) notes: String,
    pub(super) output: String,
    pub(super) modify_index: u64,
}
