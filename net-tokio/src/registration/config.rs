//! The settings of `docker { }` and `nomad { }`.

use std::{fmt, net::IpAddr, path::PathBuf};

use hyper::http::uri::Authority;

/// The sources from which the agent registers services automatically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrationConfig {
    /// Registration of Docker or Podman containers.
    pub docker: DockerConfig,
    /// Registration of Nomad's native services.
    pub nomad: NomadConfig,
}

/// How containers are registered (`docker`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DockerConfig {
    /// Whether containers are registered. `None` means no.
    pub enabled: Option<bool>,
    /// The address of the container engine. `None` means the first default socket that exists.
    pub address: Option<Address>,
    /// The service names that may be registered. A trailing `*` matches any suffix, and an empty
    /// list allows all names.
    pub allowed_services: Vec<String>,
    /// Whether a container's labels and environment variables may define checks that run a command.
    pub enable_script_checks: bool,
    /// The container environment variables that become service metadata, by key: `region` selects
    /// `SERVICE_REGION`.
    pub env_meta: Vec<String>,
    /// If true, a container's port is registered only if `SERVICE_NAME` or `SERVICE_<port>_NAME`
    /// names its service.
    pub explicit: bool,
    /// Whether services get the addresses and ports of containers instead of published ones.
    pub internal: bool,
    /// The service address for ports that are published on a wildcard address. `None` means the
    /// node's address.
    pub ip: Option<IpAddr>,
    /// Tags for all services.
    pub tags: Vec<String>,
}

/// How Nomad's services are registered (`nomad`).
#[derive(Clone, Default, PartialEq, Eq)]
pub struct NomadConfig {
    /// Whether Nomad's services are registered. `None` means no.
    pub enabled: Option<bool>,
    /// The Nomad client of this host. `None`: port 4646 of the loopback address.
    pub address: Option<Address>,
    /// The service names that may be registered. A trailing `*` matches any suffix, and an empty
    /// list allows all names.
    pub allowed_services: Vec<String>,
    /// The CAs that sign Nomad's certificate, in PEM. `None` means the system's trust store.
    pub ca_file: Option<PathBuf>,
    /// The certificate that the agent shows to Nomad, in PEM.
    pub cert_file: Option<PathBuf>,
    /// The private key for `cert_file`, in PEM.
    pub key_file: Option<PathBuf>,
    /// The name in Nomad's certificate. `None`: the host in `address`.
    pub tls_server_name: Option<String>,
    /// The secret ID of a Nomad ACL token.
    pub token: Option<String>,
    /// A file with the secret ID of a Nomad ACL token. It is read again after a failed request.
    pub token_file: Option<PathBuf>,
    /// The namespaces whose services are registered. Empty, or with `*`: all.
    pub namespaces: Vec<String>,
    /// The namespaces whose services get no `-NAMESPACE` suffix. An empty list means `default`, and
    /// `*` means all.
    pub plain_namespaces: Vec<String>,
}

impl NomadConfig {
    /// Whether a setting for certificates is given.
    pub const fn has_tls(&self) -> bool {
        self.ca_file.is_some() || self.cert_file.is_some() || self.tls_server_name.is_some()
    }
}

// The `Debug` output omits the token.
store::shows!(NomadConfig { enabled, address });

/// The address of the HTTP API of Docker or Nomad.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// At a Unix socket.
    Unix(PathBuf),
    /// At `host:port`.
    Tcp(String),
    /// At `host:port`, with TLS.
    Tls(String),
}

impl Address {
    /// Parses an absolute socket path, `unix://PATH`, or `HOST:PORT` with an optional `tcp://`,
    /// `http://` or `https://`. Returns `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        let usual = if text.starts_with('/') { "unix" } else { "http" };
        let (scheme, rest) = text.split_once("://").unwrap_or((usual, text));
        let target = || {
            let target: Authority = rest.trim_end_matches('/').parse().ok()?;
            let is_whole = target.port_u16().is_some() && !target.host().is_empty();
            if !is_whole || rest.contains('@') {
                return None;
            }
            Some(target.to_string())
        };
        match scheme {
            "unix" if rest.starts_with('/') => Some(Self::Unix(rest.into())),
            "tcp" | "http" => target().map(Self::Tcp),
            "https" => target().map(Self::Tls),
            _ => None,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(target) => write!(f, "http://{target}"),
            Self::Tls(target) => write!(f, "https://{target}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
        for (text, want) in [
            ("/run/docker.sock", Some("unix:///run/docker.sock")),
            ("unix:///run/docker.sock", Some("unix:///run/docker.sock")),
            ("tcp://127.0.0.1:2375", Some("http://127.0.0.1:2375")),
            ("https://[::1]:4646/", Some("https://[::1]:4646")),
            ("unix://docker.sock", None),
            ("127.0.0.1:4646", Some("http://127.0.0.1:4646")),
            ("http://nomad", None),
            ("http://:4646", None),
            ("http://a:b@nomad:4646", None),
            ("http://nomad:4646/v1", None),
            ("ssh://host:22", None),
        ] {
            assert_eq!(Address::parse(text).map(|a| a.to_string()).as_deref(), want, "{text}");
        }
    }
}
