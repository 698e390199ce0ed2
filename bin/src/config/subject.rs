//! The target of a watch, such as a key or a service, and the API path that queries it.

use crate::text::{escape, query};

/// The prefix of the API paths of KV keys.
pub(crate) const KEYS: &str = "/v1/kv/";
/// The API path that lists user events.
pub(crate) const EVENTS: &str = "/v1/event/list";

/// Why a watch is invalid, in Consul's words.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SubjectError {
    #[error("Must specify a single {0} to watch")]
    Missing(&'static str),
    #[error("Cannot specify service and state")]
    ServiceAndState,
    #[error("Unsupported watch type: {0}")]
    UnsupportedType(String),
    #[error("Watch type must be specified")]
    NoType,
}

/// What a watch looks at, as flags or a configuration file describe it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of Consul's parameters")]
pub(crate) struct Subject {
    pub(crate) kind: Option<String>,
    pub(crate) datacenter: Option<String>,
    pub(crate) is_stale: Option<bool>,
    pub(crate) key: Option<String>,
    pub(crate) prefix: Option<String>,
    pub(crate) service: Option<String>,
    pub(crate) service_id: Option<String>,
    pub(crate) tags: Vec<String>,
    pub(crate) passing_only: Option<bool>,
    pub(crate) state: Option<String>,
    pub(crate) name: Option<String>,
    pub(crate) filter: Option<String>,
}

impl Subject {
    /// The API path to watch. It contains a `?`, so that parameters can be appended.
    ///
    /// # Errors
    /// Fails if the type is missing or unknown, or if its parameters are missing or in conflict.
    pub(crate) fn path(&self) -> Result<String, SubjectError> {
        let service = self.service.as_deref().map(escape);
        let mut parameters = Vec::new();
        let path = match self.kind.as_deref() {
            Some("nodes") => "/v1/catalog/nodes".to_owned(),
            Some("services") => "/v1/catalog/services".to_owned(),
            Some("service") => {
                let service = service.ok_or(SubjectError::Missing("service"))?;
                if self.passing_only == Some(true) {
                    parameters.push(("passing", "1"));
                }
                parameters.extend(self.tags.iter().map(|tag| ("tag", &**tag)));
                format!("/v1/health/service/{service}")
            }
            Some("checks") => match (service, self.state.as_deref()) {
                (Some(_), Some(_)) => return Err(SubjectError::ServiceAndState),
                (Some(service), None) => format!("/v1/health/checks/{service}"),
                (None, state) => format!("/v1/health/state/{}", escape(state.unwrap_or("any"))),
            },
            Some("event") => {
                parameters.extend(self.name.as_deref().map(|name| ("name", name)));
                EVENTS.to_owned()
            }
            Some("key") => {
                let key = self.key.as_deref().ok_or(SubjectError::Missing("key"))?;
                format!("{KEYS}{}", escape(key))
            }
            Some("keyprefix") => {
                let prefix = self.prefix.as_deref().ok_or(SubjectError::Missing("prefix"))?;
                parameters.push(("recurse", "1"));
                format!("{KEYS}{}", escape(prefix))
            }
            Some("agent_service") => {
                let id = self.service_id.as_deref();
                let id = id.ok_or(SubjectError::Missing("service ID"))?;
                format!("/v1/agent/service/{}", escape(id))
            }
            Some("connect_roots") => "/v1/agent/connect/ca/roots".to_owned(),
            Some("connect_leaf") => {
                let service = service.ok_or(SubjectError::Missing("service"))?;
                format!("/v1/agent/connect/ca/leaf/{service}")
            }
            Some(other) => return Err(SubjectError::UnsupportedType(other.to_owned())),
            None => return Err(SubjectError::NoType),
        };
        parameters.extend(self.filter.as_deref().map(|filter| ("filter", filter)));
        parameters.extend(self.datacenter.as_deref().map(|dc| ("dc", dc)));
        if self.is_stale == Some(true) {
            parameters.push(("stale", ""));
        }
        Ok(query(&path, parameters))
    }
}
