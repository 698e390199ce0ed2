//! Certificates for HTTPS, for proxies and for the server port.

use std::time::Duration;

use net_tokio::{
    base::persist::KEYRING,
    certificates::{
        issuer::IssuerSettings,
        names::is_reserved,
        tls::{Authority, ISSUED, TlsSettings},
    },
    start::{AgentConfig, AutoEncrypt},
};
use quorate_host::fs;

use super::values::{Context, Result, invalid};
use crate::config::{
    error::ConfigError,
    settings::{CaSettings, Settings, TlsLayer},
};

/// Shortest allowed lifetime of a certificate. Agents check only once a second whether to renew
/// theirs.
const MIN_LIFETIME: Duration = Duration::from_secs(5);

/// Computes the TLS settings of HTTPS, gRPC and the server port.
///
/// # Errors
/// Fails for an unknown TLS version, or if `auto_encrypt` cannot issue certificates safely with
/// these settings.
pub(super) fn plan(s: &Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) -> Result {
    agent.tls.https = settings(&s.tls_https, &s.tls)?;
    agent.tls.servers = settings(&s.tls_servers, &s.tls)?;
    agent.tls.grpc = settings(&s.tls_grpc, &s.tls)?;
    overlaps(s, cx, agent);
    auto_encrypt(s, cx, agent)?;
    agent.tls.grpc.issued =
        if s.grpc_has_issued == Some(false) { None } else { agent.tls.https.issued.clone() };
    // As in Consul, the old top-level key `verify_incoming` does not apply to the gRPC port.
    if s.tls_grpc.verify_incoming.is_none()
        && !s.defined.settings.contains_key("tls.defaults.verify_incoming")
    {
        agent.tls.grpc.verify_incoming = false;
    }
    let all = [&agent.tls.https, &agent.tls.servers, &agent.tls.grpc];
    if all.iter().any(|tls| tls.ca_file.is_some() && tls.ca_path.is_some()) {
        cx.warn("ca_path has no effect beside ca_file; put all CAs into one of them");
    }
    let name = || s.server_name.clone().unwrap_or_else(|| agent.name.as_str().to_owned());
    agent.tls.for_checks = s.has_tls_for_checks.then(name);
    let has_certificate = agent.tls.https.cert_file.is_some() || agent.tls.https.issued.is_some();
    if !agent.http.https_addrs.is_empty() && !has_certificate {
        // An HTTPS port without a certificate only causes a warning, because Consul starts with
        // such a configuration too.
        agent.http.https_addrs.clear();
        cx.warn(
            "ports.https has no effect: there is no certificate; set cert_file and key_file, or \
             auto_encrypt",
        );
    }
    Ok(())
}

/// Handles the cases in which a `tls` section does not simply override or inherit `tls.defaults`.
/// Most come from Consul's old top-level keys, which combine by other rules than the sections.
fn overlaps(s: &Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) {
    let given = |setting: &str| s.defined.values.get(setting);
    let is_old = |setting: &str| given(setting).is_some_and(|found| found.name != setting);
    let is_for_all = s.tls.verify_incoming == Some(true) && is_old("tls.defaults.verify_incoming");
    let is_exempt = |section: &str, tls: &TlsSettings| {
        is_for_all && !tls.verify_incoming && is_old(&format!("tls.{section}.verify_incoming"))
    };
    let all = &mut agent.tls;
    // In Consul 1.8, `verify_incoming = true` wins over `verify_incoming_https` and
    // `verify_incoming_rpc`, and configuration templates often write all three. If both specific
    // keys are false, they cannot be meant as exceptions, because nothing would be verified.
    let is_template = is_exempt("https", &all.https) && is_exempt("internal_rpc", &all.servers);
    for (section, tls) in
        [("https", &mut all.https), ("internal_rpc", &mut all.servers), ("grpc", &mut all.grpc)]
    {
        // As in Consul, an empty `ca_file` in a section drops the inherited file, so that `ca_path`
        // applies.
        let file = given(&format!("tls.{section}.ca_file"));
        if file.is_some_and(|file| file.value.is_empty()) && tls.ca_path.is_some() {
            tls.ca_file = None;
        }
        let setting = format!("tls.{section}.verify_incoming");
        if let Some(off) = given(&setting)
            && is_exempt(section, tls)
        {
            tls.verify_incoming = is_template;
            let effect = match is_template {
                true => "has no effect: verify_incoming requires certificates (to make",
                false => {
                    "admits clients without a certificate, unlike in Consul 1.8 (remove it; \
                     to make"
                }
            };
            cx.warn(format!(
                "{}: {} {effect} an exception, set {setting} = false instead)",
                off.place, off.name
            ));
        }
    }
    // The old key `verify_server_hostname` maps to `tls.internal_rpc`, but must not turn off what
    // `tls.defaults.verify_server_hostname` has turned on.
    let setting = "tls.internal_rpc.verify_server_hostname";
    let is_wanted = s.tls.verify_server_hostname == Some(true);
    if let Some(off) = given(setting)
        && is_wanted
        && is_old(setting)
        && !agent.tls.servers.verify_server_hostname
    {
        agent.tls.servers.verify_server_hostname = true;
        agent.tls.servers.verify_outgoing = true;
        cx.warn(format!(
            "{}: {} has no effect: tls.defaults.verify_server_hostname overrides it (to make an \
             exception, set {setting} instead)",
            off.place, off.name
        ));
    }
}

/// Checks and applies `auto_encrypt`, with which the servers issue the agents' TLS certificates.
fn auto_encrypt(s: &Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) -> Result {
    let is_server = agent.role.is_server();
    let wrong = |why| Err(ConfigError::Issuing(why));
    match (s.issues_certificates, s.wants_certificate) {
        (false, false) => return Ok(()),
        (true, _) if !is_server => {
            return wrong("auto_encrypt.allow_tls can only be used on a server");
        }
        (_, true) if is_server && agent.enrollment.is_on() => {
            return wrong("this host has joined as a client; a server needs 'invite -server'");
        }
        (_, true) if is_server => {
            return wrong("auto_encrypt.tls can only be used on a client; servers need allow_tls");
        }
        _ => {}
    }
    let Some(dir) = &agent.data_dir else {
        return wrong("auto_encrypt needs data_dir, which -dev does not have");
    };
    let tls = &mut agent.tls.servers;
    if !is_server && tls.cert_file.is_some() {
        cx.warn("auto_encrypt.tls has no effect: this agent has cert_file");
        return Ok(());
    }
    let has_key = agent.keys.is_some() || !agent.forgets_keys && fs::exists(dir.join(KEYRING));
    if !has_key && tls.ca_file.is_none() && tls.ca_path.is_none() {
        return wrong(
            "auto_encrypt needs encrypt or ca_file: without both, anybody could issue certificates \
             to this agent",
        );
    }
    // A server without a certificate gets its first one over connections that only the gossip key
    // protects.
    if is_server && !has_key && !(tls.verify_outgoing && tls.cert_file.is_some()) {
        return wrong(
            "auto_encrypt.allow_tls needs encrypt, or cert_file and verify_outgoing: otherwise \
             servers send the authority's key to each other unencrypted",
        );
    }
    if is_server && !tls.verify_incoming {
        cx.warn(
            "servers accept agents without a certificate: set verify_incoming_rpc when all agents \
             have auto_encrypt",
        );
    }
    if !is_server && !tls.verify_server_hostname {
        cx.warn(
            "this agent takes any certificate of the CA for that of a server: set \
             verify_server_hostname (Consul would copy it from the servers)",
        );
    }
    tls.admits_applicants = is_server;
    if !is_server {
        tls.verify_outgoing = true;
    }
    let issued = Some(dir.join(ISSUED));
    agent.tls.https.issued = issued.clone();
    tls.issued = issued;
    warn_of_reserved_names(s, cx, agent);
    let names = s.dns_san.iter().chain(&s.ip_san).cloned().collect();
    let issuer = if is_server { Some(issuer(&s.ca)?) } else { None };
    agent.tls.auto_encrypt = Some(AutoEncrypt { names, issuer });
    Ok(())
}

fn warn_of_reserved_names(s: &Settings, cx: &mut Context<'_>, agent: &AgentConfig) {
    let zones: Vec<_> = std::iter::once(&agent.domain).chain(&agent.alt_domain).cloned().collect();
    for name in s.dns_san.iter().filter(|name| is_reserved(name, &zones, agent.role.is_server())) {
        cx.warn(format!(
            "auto_encrypt.dns_san: {name:?} has no effect: agents get no wildcards, and no names \
             of servers or services; services get theirs with 'quorate certificate'"
        ));
    }
}

pub(super) fn issuer(s: &CaSettings) -> Result<IssuerSettings> {
    let defaults = IssuerSettings::default();
    let lifetime = s.leaf_ttl.unwrap_or(defaults.lifetime);
    let authority_lifetime = s.root_ttl.unwrap_or(defaults.authority_lifetime);
    if lifetime < MIN_LIFETIME {
        return invalid("connect.ca_config.leaf_cert_ttl", format!("{lifetime:?}"), "5s or more");
    }
    if authority_lifetime < 5 * lifetime {
        let value = format!("{authority_lifetime:?}");
        return invalid("connect.ca_config.root_cert_ttl", value, "at least 5 times leaf_cert_ttl");
    }
    let authority = match (&s.certificate, &s.key) {
        (None, None) => None,
        (Some(certificate), Some(key)) => {
            Some(Authority::read(certificate, &key.0).map_err(ConfigError::Tls)?)
        }
        _ => {
            let why = "connect.ca_config needs both root_cert and private_key, or neither";
            return Err(ConfigError::Issuing(why));
        }
    };
    Ok(IssuerSettings { lifetime, authority_lifetime, authority })
}

/// The TLS settings of one section, such as `tls.https`. Missing values come from `tls.defaults`.
fn settings(own: &TlsLayer, defaults: &TlsLayer) -> Result<TlsSettings> {
    let is_on = |own: Option<bool>, default: Option<bool>| own.or(default).unwrap_or(false);
    let version = own.min_version.as_deref().or(defaults.min_version.as_deref());
    let only_1_3 = match version.unwrap_or_default().to_ascii_lowercase().as_str() {
        "tls13" | "tlsv1_3" => true,
        // Versions before TLS 1.2 are accepted as a setting, but never used.
        "" | "tls10" | "tls11" | "tls12" | "tls_auto" | "tlsv1_0" | "tlsv1_1" | "tlsv1_2" => false,
        other => return invalid("tls_min_version", other, "TLSv1_2 or TLSv1_3"),
    };
    // As in Consul, `verify_server_hostname` implies `verify_outgoing`, without which no name would
    // be checked.
    let hostname = is_on(own.verify_server_hostname, defaults.verify_server_hostname);
    let suites = own.cipher_suites.as_deref().or(defaults.cipher_suites.as_deref());
    let suites = suites.into_iter().flat_map(|text| text.split(','));
    Ok(TlsSettings {
        ca_file: own.ca_file.clone().or_else(|| defaults.ca_file.clone()),
        ca_path: own.ca_path.clone().or_else(|| defaults.ca_path.clone()),
        cert_file: own.cert_file.clone().or_else(|| defaults.cert_file.clone()),
        key_file: own.key_file.clone().or_else(|| defaults.key_file.clone()),
        only_1_3,
        cipher_suites: suites.map(|name| name.trim().to_owned()).collect(),
        verify_incoming: is_on(own.verify_incoming, defaults.verify_incoming),
        verify_outgoing: is_on(own.verify_outgoing, defaults.verify_outgoing) || hostname,
        verify_server_hostname: hostname,
        ..TlsSettings::default()
    })
}
