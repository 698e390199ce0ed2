//! Requests to the key/value store, for the commands `kv` and `lock`.

use std::{io, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Deserializer, de::DeserializeOwned, de::Error as _};

use super::{
    http::{Client, HttpError},
    refusal::Refusal,
    request::{CHANGE_TIMEOUT, Parameters},
};
use crate::{cli::parse::Parsed, text::escape};

/// A key with its value.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Entry {
    pub(super) key: String,
    /// The value. The agent sends it in Base64, or `null` if it is empty.
    #[serde(deserialize_with = "from_base64")]
    pub(super) value: Vec<u8>,
    /// An opaque number that applications can store with the value.
    pub(super) flags: u64,
    /// The session that holds the lock.
    pub(super) session: Option<String>,
    /// Number of times that the key was locked.
    pub(super) lock_index: u64,
    /// The index at which the key was created.
    pub(super) create_index: u64,
    /// The index of the last change.
    pub(super) modify_index: u64,
    /// When the key expires. The agent sends it only if the key was read with `?ttl`.
    pub(super) expiration_time: Option<String>,
}

fn from_base64<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
    let text = Option::<String>::deserialize(input)?.unwrap_or_default();
    STANDARD.decode(text).map_err(D::Error::custom)
}

/// The value for query parameters that act by their presence, such as `recurse`.
pub(super) const ON: Option<&str> = Some("true");

/// The value of a query parameter that is sent only if `is_on`.
pub(super) const fn on_if(is_on: bool) -> Option<&'static str> {
    if is_on { ON } else { None }
}

/// The key/value store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keys<'a> {
    /// Sends the requests.
    pub(super) client: &'a Client,
    /// The command line, for `-datacenter` and `-stale`.
    pub(super) flags: &'a Parsed,
}

impl Keys<'_> {
    fn path(&self, key: &str, parameters: Parameters<'_>) -> String {
        self.flags.with_query(&format!("/v1/kv/{}", escape(key)), parameters)
    }

    /// Reads one key, or those that the parameters select. Returns their index, too, which is 0 if
    /// there are none.
    pub(super) async fn read<T: DeserializeOwned>(
        &self,
        key: &str,
        parameters: Parameters<'_>,
        limit: Duration,
    ) -> Result<(u64, Vec<T>), HttpError> {
        let (headers, body) = match self.client.read(&self.path(key, parameters), limit).await {
            Err(HttpError::Status { code: 404, body }) if body.is_empty() => {
                return Ok((0, vec![]));
            }
            answer => answer?,
        };
        let index = headers.get("x-consul-index").and_then(|i| i.to_str().ok()?.parse().ok());
        Ok((index.unwrap_or(0), serde_json::from_slice(&body)?))
    }

    /// Whether this key exists, or with `is_tree` any key with this prefix. A key that the token
    /// may not read counts as missing.
    pub(super) async fn exists(&self, key: &str, is_tree: bool) -> Result<bool, HttpError> {
        let found = match is_tree {
            true => self.names(key, "/").await.map(|names| !names.is_empty()),
            false => self.read::<Entry>(key, &[], CHANGE_TIMEOUT).await.map(|r| !r.1.is_empty()),
        };
        match found {
            Err(HttpError::Status { code: 403, .. }) => Ok(false),
            found => found,
        }
    }

    /// Lists the keys that begin with a prefix, up to the separator.
    pub(super) async fn names(
        &self,
        prefix: &str,
        separator: &str,
    ) -> Result<Vec<String>, HttpError> {
        let parameters = [("keys", ON), ("separator", Some(separator))];
        self.read(prefix, &parameters, CHANGE_TIMEOUT).await.map(|(_, names)| names)
    }

    /// Writes a key. Returns `false` if a condition such as `cas` or `acquire` was not met.
    pub(super) async fn put(
        &self,
        key: &str,
        parameters: Parameters<'_>,
        value: Vec<u8>,
    ) -> Result<bool, HttpError> {
        Ok(serde_json::from_slice(&self.client.put(&self.path(key, parameters), value).await?)?)
    }

    /// Whether the agent supports a TTL on keys. Consul and older agents ignore `?ttl`, and would
    /// keep the key for ever.
    pub(super) async fn can_expire(&self) -> Result<bool, HttpError> {
        // The probe writes nothing, because every agent refuses an empty key. An agent that knows
        // `?ttl` complains about the invalid TTL first.
        match self.put("", &[("ttl", Some("0"))], Vec::new()).await {
            Err(e @ HttpError::Status { code: 400, .. }) => {
                Ok(Refusal::of(&e) == Refusal::InvalidTtl)
            }
            other => other.map(|_| false),
        }
    }

    /// Deletes a key. Returns `false` if the `cas` index did not match.
    pub(super) async fn delete(
        &self,
        key: &str,
        parameters: Parameters<'_>,
    ) -> Result<bool, HttpError> {
        Ok(serde_json::from_slice(&self.client.delete(&self.path(key, parameters)).await?)?)
    }
}

/// The error for a file that cannot be opened, worded as Consul's CLI prints it.
pub(super) fn cannot_open(path: &str, e: &io::Error) -> String {
    format!("open {path}: {}", super::http::reason(e))
}
