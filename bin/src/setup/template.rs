//! The configuration files of an enrolled host.

use std::{fmt::Write as _, path::Path};

use serde_json::json;

/// What differs between hosts.
pub(super) struct HostSettings<'a> {
    /// Keys and their values, such as `node_name`.
    pub(super) plain: &'a [(&'static str, String)],
    pub(super) gossip_key: &'a str,
    pub(super) ca_file: &'a Path,
    pub(super) host_token: &'a str,
    /// On servers: the private key and the certificate of the agent CA, in PEM.
    pub(super) ca: Option<&'a str>,
    /// On the first server: the secret of the management token.
    pub(super) management: Option<&'a str>,
}

pub(super) fn settings(host: &HostSettings<'_>) -> String {
    let mut text = String::from(
        "# This host's membership in its cluster. You may change this file: 'quorate join'\n\
         # replaces only its tokens, and what its flags name. It has secrets, so do not copy it\n\
         # to another host.\n\n",
    );
    for (key, value) in host.plain {
        let _ = writeln!(text, "{key} = {}", json!(value));
    }
    let (key, token) = (json!(host.gossip_key), json!(host.host_token));
    let ca_file = json!(host.ca_file.to_string_lossy());
    let management = host.management.map(|secret| format!("\n    initial_management = {secret:?}"));
    let management = management.unwrap_or_default();
    text += &format!(
        r#"rejoin_after_leave = true
ui = true

# The first gossip key. After 'quorate keyring -rotate', the data directory has the current one.
encrypt = {key}

# With this ACL token, the agent also gets a gossip key that it has missed.
enrollment {{ host_token = {token} }}

# A request without a token may do nothing. DNS reads all services with the host's token.
acl {{
  enabled = true
  default_policy = "deny"
  tokens {{
    dns = {token}{management}
  }}
}}

# TLS between agents, and HTTPS. Certificates renew themselves.
ca_file = {ca_file}
verify_server_hostname = true
ports {{ https = 8501 }}
"#
    );
    text += &host.ca.map_or_else(|| "auto_encrypt { tls = true }\n".into(), server);
    if host.management.is_some() {
        text += "\n# This server has created the cluster.\nbootstrap_expect = 1\n";
    }
    text
}

/// What differs between adopted hosts.
pub(super) struct AdoptedSettings<'a> {
    pub(super) plain: &'a [(&'static str, String)],
    /// `None` keeps the key that the agent has.
    pub(super) gossip_key: Option<&'a str>,
    pub(super) ca_file: &'a Path,
    pub(super) host_token: &'a str,
    /// On servers: the private key and the certificate of the agent CA, in PEM.
    pub(super) ca: Option<&'a str>,
    /// The server ports at which the host can get the current gossip key.
    pub(super) servers: &'a [String],
    /// Whether the cluster has had no ACLs, so that DNS has no token yet.
    pub(super) was_open: bool,
}

/// The settings of an adopted host. They share no key with the operator's settings for TLS and
/// gossip, so the order of the files does not matter.
pub(super) fn adopted(host: &AdoptedSettings<'_>) -> String {
    let mut text = String::from(
        "# This host's membership in its cluster. It has secrets, so do not copy it to another\n\
         # host. It outranks your settings for TLS between agents, the gossip key and the default\n\
         # policy, which you may remove once 'quorate hosts' shows no adoption any more.\n\n",
    );
    for (key, value) in host.plain {
        let _ = writeln!(text, "{key} = {}", json!(value));
    }
    let token = json!(host.host_token);
    if host.ca.is_some() {
        text += "server = true\n";
    }
    if host.was_open {
        let _ = writeln!(text, "acl {{ tokens {{ dns = {token} }} }}");
    }
    let (servers, ca_file) = (json!(host.servers), json!(host.ca_file.to_string_lossy()));
    let _ = writeln!(text, "\nenrollment {{\n  host_token = {token}\n  servers = {servers}");
    let _ = writeln!(text, "  adopted {{\n    ca_file = {ca_file}");
    if let Some(key) = host.gossip_key {
        let _ = writeln!(text, "    encrypt = {}", json!(key));
    }
    if let Some(ca) = host.ca {
        let _ = writeln!(text, "    ca = <<END_OF_PEM\n{ca}END_OF_PEM");
    }
    text + "  }\n}\n"
}

/// The text of the settings with other values for some top-level keys.
pub(super) fn change(settings: &str, changes: &[(&str, String)]) -> String {
    let mut lines = Vec::from_iter(settings.lines().map(String::from));
    for (key, value) in changes {
        let new = format!("{key} = {}", json!(value));
        let sets_key = |line: &str| line.split_once('=').is_some_and(|(k, _)| k.trim() == *key);
        match lines.iter().rposition(|line| sets_key(line)) {
            Some(at) => lines[at] = new,
            None => lines.push(new),
        }
    }
    lines.join("\n") + "\n"
}

fn server(ca: &str) -> String {
    let (key, certificate) = ca.split_at(ca.find("-----BEGIN CERTIFICATE").unwrap_or_default());
    format!(
        r#"verify_incoming_rpc = true
auto_encrypt {{ allow_tls = true }}

server = true
# Of three servers, a failed one is removed only when another one has replaced it.
autopilot {{ min_quorum = 3 }}

# Snapshots are saved in the data directory. Set a command that copies them off this host.
snapshots {{
  interval = "1h"
  retain = 24
  #command = ["rsync", "{{}}", "backup.example:quorate/"]
  # They contain all secrets. Encrypt them to a public key from age-keygen.
  #recipients = ["age1..."]
}}

# The agent CA. Its private key is what makes this host a server.
connect {{
  ca_config {{
    root_cert = <<END_OF_PEM
{certificate}END_OF_PEM
    private_key = <<END_OF_PEM
{key}END_OF_PEM
  }}
}}
"#
    )
}

/// `servers`: the gossip address and the server address of each.
pub(super) fn servers(servers: &[(String, String)]) -> String {
    let (gossip, rpc): (Vec<_>, Vec<_>) = servers.iter().cloned().unzip();
    format!(
        "# The servers that this host has joined. The agent also remembers other members.\n\
         # 'quorate join' with a new invitation replaces this file if none of them is left.\n\n\
         retry_join = {}\nretry_interval = \"5s\"\nenrollment {{ servers = {} }}\n",
        json!(gossip),
        json!(rpc)
    )
}
