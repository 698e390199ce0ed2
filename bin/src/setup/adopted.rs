//! Enrolls a host that keeps its settings, its data and its running agent.
//!
//! The request for the agent is written first, and the settings last, as one file. So whenever the
//! agent starts, it has either its former settings, or the new ones together with the request.

use std::time::Duration;

use net_tokio::{
    base::persist::{peek_state, random_id},
    certificates::tls::ISSUED,
    enrollment::{
        Admission, Adopts, Anchor, Contact, EnrollError, Installation, Invitation,
        former_files::{self, REQUEST, Request},
        saved_name,
    },
};
use quorate_core::Stage;
use quorate_host::fs;
use store::manage::{
    HostRequest,
    ops::{AdoptionSecrets, proof_of},
};
use tokio::time::{Instant, sleep};

use super::{
    error::{Result, SetupError},
    machine,
    service::reload_proxy,
    site::{ADDED_LATER, Site},
    template::{self, AdoptedSettings},
};
use crate::{
    cli::parse::Parsed,
    config::{
        addr::Host,
        layout::{self, CA, DIR_VARIABLE, FOUNDER, HOST_TOKEN, MANAGEMENT_TOKEN, SETTINGS},
    },
    output::say,
    text::printable,
};

/// Time for the agent to restart with its new settings, and again to get its credential.
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of members by which the servers recognize an agent of their cluster.
const MAX_PEERS: usize = 32;

/// What the cluster has given a host.
pub(super) struct Membership<'a> {
    pub(super) host_token: &'a str,
    /// The certificates of the agent CAs, in PEM.
    pub(super) cas: &'a str,
    /// On a server: the private key and the certificate of the agent CA, in PEM.
    pub(super) ca: Option<&'a str>,
    pub(super) gossip_key: Option<&'a str>,
    pub(super) anchor: Option<Anchor>,
    pub(super) servers: &'a [String],
    pub(super) was_open: bool,
    /// Whether the host is one of the servers with which the adoption begins.
    pub(super) is_first_server: bool,
}

fn has_request(site: &Site) -> bool {
    former_files::has_request(site.data_dir())
}

/// Whether `join` adopts this host, or has to finish doing so.
pub(super) fn applies(p: &Parsed, site: &Site, invitation: &Invitation) -> bool {
    if invitation.adopts == Adopts::FirstServers {
        return true;
    } else if site.is_enrolled() {
        return site.is_adopted() && fs::exists(site.data_dir().join(REQUEST));
    }
    // A host that has only lost the settings of an ordinary `join` gets those again.
    let has_lost_settings = saved_name(site.data_dir()).is_some()
        && site.check_settings(invitation.is_server, &ADDED_LATER).is_ok();
    let has_own_files = site.check_settings(invitation.is_server, &[]).is_err()
        || site.check_data_dir().is_err() && !p.is_on("reset");
    invitation.adopts == Adopts::Hosts && has_own_files && !has_lost_settings
}

/// Refuses a host that is not enrolled, if a file of its operator has the name of the new settings.
pub(super) fn check_free(site: &Site) -> Result {
    let path = site.dir.join(SETTINGS);
    if fs::exists(&path) {
        let why = format!("an adoption needs the name {}; rename that file first", path.display());
        return Err(SetupError::Invalid(why));
    }
    Ok(())
}

/// Refuses a host on which Consul may still run.
pub(super) fn check_moved(site: &Site) -> Result {
    if site.settings.agent.consul_addr.is_some() {
        let why = "this host is still moving from Consul; run 'quorate migrate cleanup' first";
        return Err(SetupError::Invalid(why.into()));
    }
    Ok(())
}

pub(super) async fn join(p: &Parsed, mut site: Site, invitation: &Invitation) -> Result {
    let contact = Contact::find(invitation).await?;
    if !site.is_enrolled() {
        site.follow_agent(p);
        check_free(&site)?;
        enroll(&mut site, invitation, &contact).await?;
    } else if layout::read_own(&site.dir.join(CA)).ok().as_deref() != Some(contact.info.cas.trim())
    {
        return Err(SetupError::Invalid(
            "this host is enrolled with another CA; if that is from an aborted adoption, run \
             'quorate adopt -abort' here first"
                .into(),
        ));
    }
    let is_running = restart_agent(&site).await?;
    let is_first_server = invitation.adopts == Adopts::FirstServers;
    if is_running && !is_first_server {
        let has_credential = || saved_name(site.data_dir()).is_some();
        wait(has_credential, "the agent has got no credential from the servers").await?;
    }
    report_joined(is_first_server);
    Ok(())
}

pub(super) fn report_joined(is_first_server: bool) {
    say(&format!(
        "This host has joined. 'quorate hosts' on a server shows {}.\n",
        if is_first_server { "when the clients can follow" } else { "the state of all hosts" }
    ));
}

/// What the servers need to recognize this host's agent.
pub(super) fn installation(
    site: &Site,
    contact: &Contact,
    is_server: bool,
) -> Result<Installation> {
    let state = peek_state(site.data_dir());
    let cluster = match state.as_ref().map(|state| &state.bootstrap.stage) {
        Some(Stage::Final { attempt, .. }) if is_server => Some(attempt.cluster),
        _ => None,
    };
    let mut peers = Vec::from_iter(state.iter().flat_map(|state| state.peers.iter()));
    peers.sort_by_key(|peer| !peer.role.is_server());
    // Without a server, the peers do not tell which cluster this is. Hosts that were locked out
    // together know only each other, and their cluster has forgotten them.
    if !peers.iter().any(|peer| peer.role.is_server()) {
        peers.clear();
    }
    // The settings of an agent that has only flags may lead to no address.
    let advertised = site.plan().ok().map(|plan| plan.agent.pool.advertise.ip());
    let addresses =
        advertised.into_iter().chain([contact.local]).chain(Host::current().reachable());
    Ok(Installation {
        // The host has had no token, so this proves none.
        proof: proof_of(&random_id()?.to_string()),
        tag: None,
        node_id: state.as_ref().map(|state| state.id),
        cluster,
        addresses: addresses.take(256).collect(),
        peers: peers.iter().take(MAX_PEERS).map(|peer| peer.id).collect(),
    })
}

async fn enroll(site: &mut Site, invitation: &Invitation, contact: &Contact) -> Result {
    check_moved(site)?;
    site.check_group()?;
    let is_server = site.settings.server || fs::exists(site.data_dir().join("store.redb"));
    if is_server != invitation.is_server {
        let role = if is_server { "server" } else { "client" };
        return Err(SetupError::Invalid(format!(
            "this host is a {role}, and the invitation is not for {role}s; nothing was changed"
        )));
    }
    let node = site.settings.node_name.clone().unwrap_or_else(|| Host::current().name);
    name_host(site, &node, &contact.info.datacenter, &contact.info.domain)?;
    let installation = installation(site, contact, is_server)?;
    site.prepare()?;
    let is_first_server = invitation.adopts == Adopts::FirstServers;
    let has_management_token = is_server && !is_first_server;
    let host = HostRequest {
        node,
        token: site.secret(HOST_TOKEN)?,
        management: has_management_token.then(|| site.secret(MANAGEMENT_TOKEN)).transpose()?,
        invitation: Some(invitation.secret()),
        is_returning: true,
    };
    let answer = contact.request(&contact.info.cas, &host, Some(&installation)).await;
    let Admission { grant, anchor, services, was_open, .. } =
        answer.map_err(EnrollError::from).inspect_err(|e| {
            if !matches!(e, EnrollError::Unfinished(..)) {
                site.clean_up();
            }
        })?;
    let servers = Vec::from_iter(grant.servers.iter().map(|(_, rpc)| rpc.to_string()));
    let membership = Membership {
        host_token: &host.token,
        cas: &contact.info.cas,
        ca: grant.ca.as_deref(),
        gossip_key: grant.keys.first().map(String::as_str),
        anchor,
        servers: &servers,
        was_open,
        is_first_server,
    };
    write(site, &membership)?;
    let settings = site.dir.join(SETTINGS);
    say(&format!(
        "Enrolled {} with its node ID and its data.\n  Settings:  {}\n",
        host.node,
        settings.display()
    ));
    if !is_server {
        report_list(services.as_deref());
    }
    Ok(())
}

/// Says what a host may announce, which depends on whether the cluster has known it.
pub(super) fn report_list(services: Option<&[String]>) {
    say(&match services {
        None => "To see which services it may announce, run 'quorate hosts' on a server.\n".into(),
        Some([]) => "It may announce no service.\n".into(),
        Some([only]) if only == "*" => "It may announce every service.\n".into(),
        Some(names) => format!("It may announce: {}.\n", printable(&names.join(", "), &[])),
    });
}

/// Adds the settings that a later `join` needs, if only flags of the agent have them.
pub(super) fn name_host(site: &mut Site, node: &str, datacenter: &str, domain: &str) -> Result {
    store::manage::check_name("node", node).map_err(SetupError::Invalid)?;
    site.set("node_name", node)?;
    site.set("datacenter", datacenter)?;
    if domain == "consul" { Ok(()) } else { site.set("domain", domain) }
}

pub(super) fn write(site: &Site, member: &Membership<'_>) -> Result {
    let data = site.data_dir();
    if member.is_first_server
        && let Some(ca) = member.ca
    {
        let management = AdoptionSecrets::new(ca).management_token(member.host_token);
        site.write(MANAGEMENT_TOKEN, &format!("{management}\n"))?;
        layout::write_own(data, FOUNDER, "This server has had its cluster before.\n", true)?;
    }
    machine::record(site)?;
    site.write(CA, member.cas)?;
    site.write_anchor(member.anchor)?;
    site.share()?;
    let request = if member.is_first_server { Request::KeepFormer } else { Request::DropFormer };
    layout::write_own(data, REQUEST, request.text(), false)?;
    let settings = template::adopted(&AdoptedSettings {
        plain: &site.plain,
        gossip_key: member.gossip_key,
        ca_file: &site.dir.join(CA),
        host_token: member.host_token,
        ca: member.ca,
        servers: member.servers,
        was_open: member.was_open,
    });
    site.write(SETTINGS, &settings)
}

pub(super) async fn wait(is_done: impl Fn() -> bool, what: &str) -> Result {
    let end = Instant::now() + AGENT_TIMEOUT;
    while !is_done() {
        if Instant::now() >= end {
            return Err(SetupError::Invalid(format!(
                "{what}; see its log, and repeat this command"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Waits until the agent has restarted for its request. Returns `false` if no agent runs.
pub(super) async fn restart_agent(site: &Site) -> Result<bool> {
    let is_running = layout::has_agent(site.data_dir()).unwrap_or(false) || !has_request(site);
    if is_running {
        let why = format!(
            "the agent has not restarted with the settings in {} (an agent of version 0.7 must \
             first be upgraded; if it does not read this directory, move cluster.hcl to one that \
             it reads)",
            site.dir.display()
        );
        wait(|| !has_request(site), &why).await?;
        if fs::exists(site.dir.join(SETTINGS)) {
            // Other hosts can join through a server only once it has this certificate.
            let has_certificate = || fs::exists(site.data_dir().join(ISSUED));
            wait(has_certificate, "the agent has got no certificate from the new CA").await?;
        }
        reload_proxy(&site.dir).await?;
    } else {
        say("Start the agent as usual.\n");
    }
    if fs::exists(site.dir.join(SETTINGS)) && !layout::usual_dirs().contains(&site.dir) {
        say(&format!(
            "Commands find this host's tokens with this variable, which goes after any 'sudo':\n  \
             {DIR_VARIABLE}={:?}\n",
            site.dir
        ));
    }
    Ok(is_running)
}
