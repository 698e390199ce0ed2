//! How Envoy reaches the agent: the address of a gRPC port, and certificates.

use std::{fs, io, path::Path};

use super::Variables;
use crate::{
    cli::parse::Parsed,
    client::{
        addr::Endpoint,
        error::{CommandResult, Context as _, refuse},
    },
    config::layout::public_ca,
};
use net_tokio::base::input::{read_file, read_text};

/// The gRPC address to use if none is given, and the agent's ports are unknown.
const DEFAULT: &str = "127.0.0.1:8502";
const HTTPS: &str = "https://";

/// The gRPC address of the agent, and the certificates that Envoy needs for it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct XdsEndpoint {
    pub(super) endpoint: Endpoint,
    /// The certificates of the CAs, in PEM. `None`: the port has no TLS.
    pub(super) cas: Option<String>,
    /// Envoy's certificate and key, in PEM.
    pub(super) own: Option<(String, String)>,
}

impl XdsEndpoint {
    /// Reads flags, variables and files. `ports`: the URLs of the agent's gRPC ports, if known.
    pub(super) fn new(
        p: &Parsed,
        env: Variables<'_>,
        ports: Option<&[String]>,
    ) -> CommandResult<Self> {
        let given = |flag, name| p.given(flag).map(String::from).or_else(|| env(name));
        let of_grpc = given("grpc-ca-file", "GRPC_CACERT").or(given("grpc-ca-path", "GRPC_CAPATH"));
        let of_http = given("ca-file", "CACERT").or(given("ca-path", "CAPATH"));
        let (secure, plain): (Vec<_>, Vec<_>) =
            ports.unwrap_or_default().iter().partition(|url| url.starts_with(HTTPS));
        if ports.is_some_and(<[_]>::is_empty) {
            return refuse(
                "the agent has no port for proxies; set ports { grpc = 8502 } in its \
                        configuration, and restart it",
            );
        }
        let address = given("grpc-addr", "GRPC_ADDR").unwrap_or_else(|| {
            let first = if of_grpc.is_some() { secure.first() } else { plain.first() };
            first.or(secure.first()).or(plain.first()).map_or(DEFAULT, |url| url).to_owned()
        });
        let endpoint = Endpoint::parse(&address).context("-grpc-addr")?;
        let has = |urls: &[&String]| {
            let end = address.rsplit_once(':').map(|(_, port)| format!(":{port}"));
            urls.iter().any(|url| end.as_ref().is_some_and(|end| url.ends_with(end)))
        };
        // An address without a scheme, or Nomad's Unix socket, does not say whether it has TLS.
        // Infer that from the CA flags and from the agent's ports.
        let lower = address.to_ascii_lowercase();
        let is_tls = lower.starts_with(HTTPS)
            || !lower.starts_with("http://")
                && (of_grpc.is_some() || has(&secure) || plain.is_empty() && !secure.is_empty());
        if !is_tls {
            return Ok(Self { endpoint, cas: None, own: None });
        }
        let of_cluster =
            || Some(public_ca()).filter(|path| path.exists())?.to_str().map(Into::into);
        let path = of_grpc.or(of_http).or_else(of_cluster).ok_or(
            "the agent's gRPC port has TLS, but no authority is named; set -grpc-ca-file (in \
             Nomad: consul.grpc_ca_file)",
        )?;
        // Never fall back to -client-cert: Nomad passes its own key there, and its jobs can read
        // the bootstrap file.
        let own = match (p.given("grpc-client-cert"), p.given("grpc-client-key")) {
            (Some(certificate), Some(key)) => Some((pem(certificate)?, pem(key)?)),
            (None, None) => None,
            _ => return refuse("-grpc-client-cert and -grpc-client-key belong together"),
        };
        Ok(Self { endpoint, cas: Some(cas(&path)?), own })
    }
}

fn pem(path: &str) -> CommandResult<String> {
    read_text(path).context(format!("cannot read {path}"))
}

/// The certificates in a file, or in the files of a directory. Keys in them are left out.
fn cas(path: &str) -> CommandResult<String> {
    let files = || -> io::Result<Vec<Vec<u8>>> {
        if !Path::new(path).is_dir() {
            return Ok(vec![read_file(path)?]);
        }
        let mut paths =
            fs::read_dir(path)?.map(|e| Ok(e?.path())).collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        paths.iter().filter(|path| path.is_file()).map(read_file).collect()
    };
    let files = files().context(format!("cannot read {path}"))?;
    let all = files.iter().flat_map(|bytes| ::pem::parse_many(bytes).unwrap_or_default());
    let all: Vec<_> = all.filter(|one| one.tag() == "CERTIFICATE").collect();
    if all.is_empty() {
        return refuse(format!("{path} contains no certificate in PEM"));
    }
    let lines = ::pem::EncodeConfig::new().set_line_ending(::pem::LineEnding::LF);
    Ok(::pem::encode_many_config(&all, lines))
}
