//! Why a proxy cannot run.

use std::io;

use crate::{client::http::HttpError, config::error::ConfigError};

pub(super) type Cause = Box<dyn std::error::Error + Send + Sync>;

/// Why a proxy does not start, or has stopped.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyError {
    #[error("-service or -proxy-id must be specified so that proxy can configure itself.")]
    NoService,
    #[error(
        "-service-addr must be specified with -listen so the proxy knows the backend service \
         address."
    )]
    NoServiceAddress,
    #[error("-register needs -listen")]
    NoListen,
    #[error("-containers: '{0}' is not a network such as 10.88.0.0/16")]
    Network(String),
    #[error("-upstream: '{0}' is not of the form name:[address:]port")]
    Upstream(String),
    #[error("-{flag}: '{text}' is not of the form address:port")]
    Address { flag: String, text: String },
    #[error("cannot use {file}: {cause} (it must come from 'connect envoy -bootstrap')")]
    Bootstrap { file: String, cause: Cause },
    #[error(transparent)]
    Log(ConfigError),
    #[error("cannot replace the proxy: {0}")]
    Handover(io::Error),
    #[error("cannot start the event loop: {0}")]
    EventLoop(io::Error),
    #[error("cannot prepare the proxy: {0}")]
    Prepare(PrepareError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Why a proxy cannot find or create its registration.
#[derive(Debug, thiserror::Error)]
pub(super) enum PrepareError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("unexpected answer: {0}")]
    Json(serde_json::Error),
    #[error("No sidecar proxy registered for {0}")]
    NoSidecar(String),
    #[error(
        "More than one sidecar proxy registered for {0}. Start proxy with -proxy-id and one of \
         the following IDs: {1:?}"
    )]
    SeveralSidecars(String, Vec<String>),
}
