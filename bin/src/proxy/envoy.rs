//! Reads the arguments and the bootstrap file of Envoy, so that quorate can replace Envoy in a
//! Nomad job. A job reaches only the agent's gRPC port, so that port also serves quorate's proxy.

use std::{env, path::PathBuf};

use net_tokio::{
    base::{input::read_file, text::decode},
    certificates::tls::{Certificates, TlsSettings},
};
use serde_json::Value;

use super::{
    error::{Cause, ProxyError},
    purpose::{Options, Purpose},
};
use crate::client::{addr::Endpoint, http::Client, options::ENVOY_TOKEN_VARIABLE};

/// The arguments of Envoy that quorate's proxy uses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Arguments<'a> {
    file: &'a str,
    level: Option<&'a str>,
    threads: Option<usize>,
}

impl<'a> Arguments<'a> {
    /// Parses the arguments. `None` if they name no bootstrap file, and so are not meant for Envoy.
    pub(super) fn of(words: &'a [String]) -> Option<Self> {
        let first = words.first()?;
        if !first.starts_with('-') && first != "envoy" {
            return None;
        }
        let value = |names: &[&str]| {
            words.iter().enumerate().find_map(|(at, word)| match word.split_once('=') {
                Some((name, value)) => names.contains(&name).then_some(value),
                None if names.contains(&&**word) => words.get(at + 1).map(String::as_str),
                None => None,
            })
        };
        let threads = value(&["--concurrency"]).and_then(|number| number.parse().ok());
        Some(Self {
            file: value(&["-c", "--config-path"])?,
            level: value(&["-l", "--log-level"]),
            threads,
        })
    }

    /// Translates Envoy's `--log-level` to one of quorate's log levels.
    pub(super) fn level(&self) -> &'a str {
        match self.level {
            Some(level @ ("trace" | "debug" | "warn")) => level,
            Some("warning") => "warn",
            Some("error" | "critical" | "off") => "err",
            _ => "info",
        }
    }

    /// Reads the proxy's options from the bootstrap file.
    pub(super) fn options(&self) -> Result<Options, ProxyError> {
        let wrong = |cause| ProxyError::Bootstrap { file: self.file.into(), cause };
        Ok(Options { threads: self.threads, ..read(self.file).map_err(wrong)? })
    }
}

fn read(path: &str) -> Result<Options, Cause> {
    let file: Value = serde_json::from_str(&decode(&read_file(path)?)?)?;
    let id = file["node"]["id"].as_str().ok_or("node.id is missing")?;
    Ok(Options::new(client(&file)?, Purpose::Registered(id.into())))
}

/// The first field with this name, at any depth.
fn find<'a>(within: &'a Value, name: &str) -> Option<&'a Value> {
    match within {
        Value::Object(all) => {
            all.get(name).or_else(|| all.values().find_map(|one| find(one, name)))
        }
        Value::Array(all) => all.iter().find_map(|one| find(one, name)),
        _ => None,
    }
}

fn client(file: &Value) -> Result<Client, Cause> {
    let text = |within, name, field| find(within, name)?.get(field)?.as_str().map(str::to_owned);
    let agent = &file["static_resources"]["clusters"][0];
    let port = find(agent, "port_value").and_then(|port| u16::try_from(port.as_u64()?).ok());
    let endpoint =
        match (text(agent, "pipe", "path"), text(agent, "socket_address", "address").zip(port)) {
            (Some(path), _) => Endpoint::Unix(socket(path.into())),
            (None, Some((host, port))) => Endpoint::Tcp { host, port },
            _ => return Err("the first cluster has no address".into()),
        };
    let metadata = find(&file["dynamic_resources"], "initial_metadata").unwrap_or(&Value::Null);
    let mut all = metadata.as_array().into_iter().flatten().chain([metadata]);
    let token =
        all.find(|one| one["key"] == "x-consul-token").and_then(|one| one["value"].as_str());
    let token = token.map(str::to_owned).or_else(|| env::var(ENVOY_TOKEN_VARIABLE).ok());
    let headers = token.map(|token| ("x-consul-token", token));
    let client = Client::new(endpoint, headers.into_iter().collect());
    if agent["transport_socket"].is_null() {
        return Ok(client);
    }
    // Verify the CA of the agent's certificate but not its name, as Envoy does with this file.
    let settings = TlsSettings {
        ca_text: text(agent, "trusted_ca", "inline_string"),
        ca_file: text(agent, "trusted_ca", "filename").map(PathBuf::from),
        ..TlsSettings::default()
    };
    if settings.ca_text.is_none() && settings.ca_file.is_none() {
        return Err("it names no authority for TLS with the agent".into());
    }
    Ok(client.with_tls(Certificates::new(settings)?, None))
}

/// Resolves the path of the agent's socket. Nomad writes a relative path that begins with `alloc`,
/// which is right only for some of its task drivers.
fn socket(path: PathBuf) -> PathBuf {
    match (path.strip_prefix("alloc"), env::var_os("NOMAD_ALLOC_DIR")) {
        // Change the directory, because the absolute path can be too long for a Unix socket.
        (Ok(rest), Some(dir)) if env::set_current_dir(&dir).is_ok() => rest.to_owned(),
        _ => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arguments_of_nomad() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let given = words("-c a.json -l warning --concurrency 1 --disable-hot-restart");
        let read = Arguments::of(&given).unwrap();
        assert_eq!((read.file, read.level(), read.threads), ("a.json", "warn", Some(1)));
        assert_eq!(Arguments::of(&words("envoy --config-path=b")).unwrap().file, "b");
        for other in ["lock a sh -c true", "-version", "-c"] {
            assert_eq!(Arguments::of(&words(other)), None, "{other}");
        }
    }
}
