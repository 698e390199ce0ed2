//! The settings of a host that was admitted by invitation.

use std::{io::ErrorKind, path::Path};

use net_tokio::start::AgentConfig;
use quorate_core::Role;
use quorate_host::fs;
use store::access::is_uuid;

use super::values::{Context, Result};
use crate::config::{
    error::ConfigError,
    layout::FOUNDER,
    settings::{Settings, Watch},
};

/// The protocol version of the first release with enrollment.
const ENROLLMENT_PROTOCOL: u8 = 5;

/// Refuses settings with which the gossip key would be enough to pass for a server, or with which
/// the hosts would lose their tokens.
pub(super) fn plan(s: &Settings, cx: &mut Context<'_>, agent: &mut AgentConfig) -> Result {
    let wrong = |why| Err(ConfigError::Issuing(why));
    if s.adopted.ca_file.is_none() && (s.adopted.ca.is_some() || s.adopted.encrypt.is_some()) {
        return wrong("enrollment.adopted needs ca_file; 'quorate join' writes this section");
    }
    let Some(token) = &agent.enrollment.host_token else {
        if agent.enrollment.servers.is_empty() {
            return Ok(());
        }
        return wrong("enrollment.servers needs enrollment.host_token; repeat 'quorate join'");
    };
    if !is_uuid(token) {
        return wrong("enrollment.host_token must be a UUID");
    }
    let (tls, auto) = (&agent.tls.servers, agent.tls.auto_encrypt.as_ref());
    if !tls.verify_server_hostname || !tls.names_authorities() || auto.is_none() {
        return wrong("enrollment needs auto_encrypt, ca_file and verify_server_hostname");
    }
    if agent.role.is_server()
        && (!tls.verify_incoming || s.ca.key.is_none() && s.adopted.ca.is_none())
    {
        return wrong(
            "an enrolled server needs verify_incoming_rpc, and the CA in connect.ca_config; a host \
             gets it only with an invitation from 'quorate invite -server'",
        );
    }
    if agent.role.is_server() && agent.access.primary.is_some() && s.adopted.ca.is_none() {
        return wrong(
            "a cluster from 'quorate init' cannot be a secondary datacenter, because replication \
             would delete its tokens; remove primary_datacenter. A datacenter from 'quorate invite \
             -datacenter' does not need that setting",
        );
    }
    if agent.pool.tuning.protocol.1 < ENROLLMENT_PROTOCOL {
        cx.warn(format!(
            "protocol is too old for an enrolled host: its DNS, ACLs and proxy need version \
             {ENROLLMENT_PROTOCOL} or later (remove the setting)"
        ));
    }
    let is_lost = |dir: &Path| {
        fs::metadata(dir.join(FOUNDER)).is_err_and(|e| e.kind() == ErrorKind::NotFound)
    };
    if let Role::Server { expect: expect @ 1, .. } = &mut agent.role
        && agent.data_dir.as_deref().is_some_and(is_lost)
    {
        *expect = 0;
        cx.warn(
            "bootstrap_expect has no effect: this is not the data directory of 'quorate init' (if \
             that is lost, run 'quorate join' with an invitation, or see docs/recovery.md)",
        );
    }
    // An enrolled agent starts without its invitation, too.
    agent.enrollment.invitation = s.invitation().ok().flatten();
    Ok(())
}

/// Lets watches without a token see the services, nodes and checks that DNS on this host sees.
pub(super) fn lend_token(agent: &AgentConfig, watches: &mut [Watch]) {
    if agent.access.tokens.default.is_some() {
        return;
    }
    for Watch { path, token, .. } in watches {
        let is_catalog = ["/v1/catalog/", "/v1/health/"].iter().any(|of| path.starts_with(of));
        if token.is_none() && is_catalog {
            token.clone_from(&agent.enrollment.host_token);
        }
    }
}
