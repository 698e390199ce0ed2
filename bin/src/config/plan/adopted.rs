//! The settings of a host that has had a cluster before it enrolled.
//!
//! The operator's files and flags stay as they are. What they say about TLS between agents becomes
//! the former trust, and the agent runs with the settings that `init` would have written.

use std::path::Path;

use net_tokio::{
    certificates::{
        issuer::IssuerSettings,
        tls::{Authority, ISSUED, TlsSettings},
    },
    enrollment::former_files::FORMER,
    start::{AgentConfig, AutoEncrypt, TlsConfig},
};
use quorate_core::wire::{Key, Keyring};

use super::{
    tls,
    values::{Context, Result},
};
use crate::config::{error::ConfigError, settings::Settings, value::Secret};

/// Computes the TLS settings, and returns those that the host would have without its adoption.
pub(super) fn plan(
    s: &Settings,
    ca_file: &Path,
    cx: &mut Context<'_>,
    agent: &mut AgentConfig,
) -> Result<TlsConfig> {
    let wrong = |why| Err(ConfigError::Issuing(why));
    let dir = match &agent.data_dir {
        Some(dir) if agent.enrollment.is_on() => dir.clone(),
        _ => return wrong("enrollment.adopted needs enrollment.host_token and data_dir"),
    };
    if std::mem::take(&mut agent.forgets_keys) {
        cx.warn("disable_keyring_file has no effect: an adopted host must keep its new gossip key");
    }
    // An agent that has had a key prefers the keyring in its data directory.
    agent.keys.get_or_insert_with(|| Keyring::new(Key::none()));

    // Advice about the former settings would be wrong, and HTTPS always has a certificate now.
    let warned = cx.warnings.len();
    let https_addrs = agent.http.https_addrs.clone();
    tls::plan(s, cx, agent)?;
    cx.warnings.truncate(warned);
    agent.http.https_addrs = https_addrs;
    let mut former = agent.tls.clone();
    if former.servers.issued.is_some() {
        former.servers.issued = Some(dir.join(FORMER).join(ISSUED));
    }

    let is_server = agent.role.is_server();
    let issuer = match &s.adopted.ca {
        Some(Secret(pem)) if is_server => {
            let authority = Authority::from_pem(pem);
            if authority.is_none() {
                return wrong("enrollment.adopted.ca has no private key and certificate in PEM");
            }
            Some(IssuerSettings { authority, ..tls::issuer(&s.ca)? })
        }
        None if !is_server => None,
        _ => return wrong("this host has joined with another role; run 'quorate join -reset'"),
    };
    let issued = Some(dir.join(ISSUED));
    agent.tls.servers = TlsSettings {
        ca_file: Some(ca_file.to_owned()),
        only_1_3: former.servers.only_1_3,
        cipher_suites: former.servers.cipher_suites.clone(),
        verify_incoming: is_server,
        verify_outgoing: true,
        verify_server_hostname: true,
        issued: issued.clone(),
        admits_applicants: is_server,
        ..TlsSettings::default()
    };
    // The ports for applications keep the operator's certificate, and trust no further CA with it.
    if agent.tls.https.cert_file.is_none() {
        agent.tls.https.issued.clone_from(&issued);
    }
    if agent.tls.grpc.cert_file.is_none() && s.grpc_has_issued != Some(false) {
        agent.tls.grpc.issued = issued;
    }
    let names = s.dns_san.iter().chain(&s.ip_san).cloned().collect();
    agent.tls.auto_encrypt = Some(AutoEncrypt { names, issuer });
    Ok(former)
}
