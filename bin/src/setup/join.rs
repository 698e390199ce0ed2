//! `quorate join TOKEN`, and agents that have an invitation in their settings.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use net_tokio::{
    base::{
        input::read_limited,
        persist::{peek_state, random_id},
        text::decode,
    },
    certificates::tls::{ISSUED, pem},
    enrollment::{
        Admission, Contact, EnrollError, FormerName, Grant, Installation, Invitation, Rejection,
    },
    start::AgentConfig,
};
use quorate_core::Stage;
use quorate_host::{fs, process, random};
use store::{
    access::revocations::host_tag,
    manage::{HostRequest, ops::proof_of},
};
use tokio::time::sleep;

use super::{
    adopted::{self, report_list},
    datacenter,
    error::{Result, SetupError},
    lost_settings, machine, rekeyed, reset,
    service::{Rewritten, Service, check_agent_stopped, stop_former_proxy},
    site::{Site, file_error},
    template::{self, HostSettings},
};
use crate::{
    cli::parse::Parsed,
    config::{
        addr::{ANY, Host},
        error::ConfigError,
        layout::{
            self, CA, HOST_TOKEN, MANAGEMENT_TOKEN, NEW_HOST_TOKEN, NEW_MANAGEMENT_TOKEN,
            RESTART_PENDING, SERVERS, SETTINGS,
        },
        local_state::LocalState,
        settings::Settings,
    },
    output::{RunState, say},
    text::printable,
};

const MAX_INVITATION_BYTES: u64 = 64 << 10;
/// Time between two attempts of an agent, plus up to as much at random.
const RETRY_BACKOFF_MS: u64 = 1500;
const UNUSED_INVITATION: &str =
    "This run has not used the invitation. To get its limits and new tokens, add -rotate.";

/// How the cluster has taken a host that was not set up.
enum Arrival {
    New,
    /// Another host had the name, and is revoked now. Has the services of the new host, if known.
    Replacement(Option<Vec<String>>),
    /// The cluster knew the secrets that an earlier run had left on this host.
    Known,
}

pub(super) async fn run(p: &Parsed) -> Result {
    let invitation = read_invitation(p)?;
    if let Some(name) = &invitation.datacenter {
        return datacenter::join(p, &invitation, name).await;
    }
    match set_up(p, &invitation).await {
        // Only files that stand in the way are moved, so a repeated command keeps the new ones.
        Err(SetupError::InUse { what, .. }) if p.is_on("reset") => {
            let former = Site::read(p)?;
            reset::check(&former, &what).await?;
            check_new_host(p, &invitation, &former).await?;
            reset::set_aside(&former)?;
            set_up(p, &invitation).await
        }
        done => done,
    }
}

/// Fails unless this machine could enroll without the files of its `former` host. Changes nothing.
async fn check_new_host(p: &Parsed, invitation: &Invitation, former: &Site) -> Result {
    let mut site = Site::after_reset(p)?;
    site.check_settings(invitation.is_server, &[])?;
    if site.data_dir() != former.data_dir() {
        site.check_data_dir()?;
    }
    let contact = Contact::find(invitation).await?;
    choose_address(&mut site, invitation, &contact)?;
    let secret = || random_id().map(|id| id.to_string());
    let host = HostRequest {
        node: plan_new_host(&mut site, &contact)?.name.to_string(),
        token: secret()?,
        management: invitation.is_server.then(secret).transpose()?,
        invitation: Some(invitation.secret()),
        is_returning: false,
    };
    contact.dry_run(host).await.map_err(|e| match e {
        EnrollError::Unfinished(server, why) => SetupError::Invalid(format!(
            "{server} could not check the invitation: {why}; nothing was changed. If the servers \
             are older than version 0.7, move {} away, and repeat this command",
            former.own_files()
        )),
        e => SetupError::Invalid(format!("{e}; nothing was changed")),
    })
}

/// The permanent address of this host in the network from which it has reached the server.
fn own_address(contact: &Contact) -> IpAddr {
    Host::current().permanent(contact.local.to_canonical())
}

/// Whether the agent would advertise the IPv4 address `chosen` in a cluster that uses IPv6.
fn needs_ipv6(chosen: IpAddr, invitation: &Invitation, contact: &Contact) -> bool {
    // A name may lead to a load balancer, whose IP version need not be that of the servers.
    let has_name = invitation.servers.iter().any(|server| server.parse::<SocketAddr>().is_err());
    let may_work = has_name && Host::current().can_keep(chosen);
    chosen.is_ipv4() && own_address(contact).is_ipv6() && !may_work
}

/// Adds a setting if the agent would find no suitable address to advertise. Returns the address if
/// the setting fixes it, so that the agent will not follow a change.
fn choose_address(
    site: &mut Site,
    invitation: &Invitation,
    contact: &Contact,
) -> Result<Option<IpAddr>> {
    let is_set = site.settings.bind_addr.is_some() || site.settings.advertise_addr.is_some();
    let chosen = site.plan().map(|plan| plan.agent.pool.advertise.ip());
    let has_ip_version = site.settings.serf_lan.is_some();
    if is_set || chosen.is_ok_and(|ip| has_ip_version || !needs_ipv6(ip, invitation, contact)) {
        return Ok(None);
    }
    let ip = own_address(contact);
    if Host::current().is_only_ipv6(ip) {
        site.set("bind_addr", "::")?;
        return Ok(None);
    }
    // The agent chooses neither among several addresses, nor a public IPv4 address.
    site.set("advertise_addr", &ip.to_string())?;
    Ok(Some(ip))
}

/// Adds the settings that a new host takes from its cluster, and fixes its name.
fn plan_new_host(site: &mut Site, contact: &Contact) -> Result<AgentConfig> {
    site.set("datacenter", &contact.info.datacenter)?;
    let agent = site.plan()?.agent;
    if agent.domain != contact.info.domain {
        site.set("domain", &contact.info.domain)?;
    }
    site.set("node_name", agent.name.as_str())?;
    Ok(agent)
}

async fn set_up(p: &Parsed, invitation: &Invitation) -> Result {
    let mut site = Site::open(p)?;
    if let Some(contact) = rekeyed::needed_at(&site, invitation).await? {
        return rekeyed::join(site, invitation, &contact).await;
    } else if adopted::applies(p, &site, invitation) {
        return adopted::join(p, site, invitation).await;
    }
    let role = if invitation.is_server { "server" } else { "client" };
    let mut has_changed = false;
    let state = site.state();
    let rotates = p.is_on("rotate");
    let lacks_settings = lost_settings::applies(&site);
    if lacks_settings {
        lost_settings::recall(&mut site, invitation.is_server, rotates)?;
    }
    if site.is_enrolled() || lacks_settings {
        has_changed = repair(&mut site, invitation, rotates).await.map_err(|e| match e {
            SetupError::Enroll(EnrollError::Refused(why)) if rotates && state.awaits_restart() => {
                SetupError::Interrupted(why)
            }
            e => e,
        })?;
        machine::record(&site)?;
        say(&format!("This host is a {role} of the cluster.\n"));
        if lacks_settings {
            let path = site.dir.join(SETTINGS);
            say(&format!("Wrote {} anew. Repeat any changes of your own in it.\n", path.display()));
        } else if rotates {
            say("If a token has leaked, run 'quorate keyring -rotate' on a server, too.\n");
        }
    } else {
        site.check_unused(invitation.is_server)?;
        let contact = Contact::find(invitation).await?;
        let fixed = choose_address(&mut site, invitation, &contact)?;
        check_agent_stopped(&site.config_dir).await?;
        let (node, arrival) = enroll(&mut site, invitation, &contact).await?;
        let settings = site.dir.join(SETTINGS);
        say(&format!("Enrolled {node} as a {role}.\n  Settings:  {}\n", settings.display()));
        report_fixed_address(fixed);
        match arrival {
            Arrival::New => {}
            Arrival::Replacement(services) => {
                warn_of_replacement(&node);
                report_list(services.as_deref());
            }
            Arrival::Known => {
                say(&format!(
                    "An earlier run has enrolled {node}, so it keeps the tokens and permissions of \
                 that run.\n  {UNUSED_INVITATION}\n"
                ));
            }
        }
    }
    site.share()?;
    let pending = site.dir.join(RESTART_PENDING);
    let has_new_secrets = fs::exists(&pending);
    let setup = (&*site.config_dir, site.is_in_data_dir);
    let change = if has_changed && rotates && !lacks_settings && site.changes.is_empty() {
        Rewritten::Tokens
    } else if has_changed || has_new_secrets {
        Rewritten::Settings
    } else {
        Rewritten::Nothing
    };
    let service = Service::start(p, setup, change).await?;
    if has_new_secrets {
        if let Some(service) = &service {
            service.restart_proxy().await?;
        }
        fs::remove_guarded(&pending).map_err(file_error(&pending))?;
    }
    if let Some(why) = site.objection.take() {
        return Err(SetupError::Invalid(why));
    }
    let step = foreign_address(&site)?;
    if let Some(service) = service {
        service.finish().await.map_err(|e| match (&e, &step) {
            (SetupError::NotReady(_), Some(step)) => {
                SetupError::Invalid(format!("{step}. Otherwise, {e}"))
            }
            _ => e,
        })?;
        if service.test_port(step.as_deref()).await? {
            return Ok(());
        }
        say("To test whether other hosts reach this one, run 'quorate doctor' on a server.\n");
    }
    if let Some(step) = step {
        say(&format!("Warning: {step}.\n"));
    }
    Ok(())
}

/// Advice for a host that advertises an address which it does not have. That is no error, because
/// the host may be behind NAT.
fn foreign_address(site: &Site) -> Result<Option<String>> {
    let ip = site.plan()?.agent.pool.advertise.ip();
    let is_own = ip.is_loopback() || Host::current().reachable().contains(&ip);
    Ok((!is_own).then(|| {
        format!(
            "this host advertises {ip}, which is none of its addresses; unless NAT forwards that, \
             change advertise_addr in {}, and restart the agent, or repeat this command with \
             -advertise=ADDRESS",
            site.dir.display()
        )
    }))
}

fn report_fixed_address(fixed: Option<IpAddr>) {
    if let Some(ip) = fixed {
        say(&format!(
            "  Address:   {ip} (if it changes, stop the agent, and join with -advertise)\n"
        ));
    }
}

fn warn_of_replacement(node: &str) {
    say(&format!(
        "Warning: this host has replaced another one named {node}, whose tokens are revoked now. \
         If that one is still needed, run 'quorate join' there with a new invitation, after you \
         have stopped this one.\n"
    ));
}

fn report_former_name(FormerName { node, is_copy }: &FormerName) {
    say(&match is_copy {
        true => format!(
            "Warning: the former tokens of this host stay valid, because they belong to {node}, \
             which has another node ID. To revoke them, run 'quorate join -rotate' on {node}, or \
             'quorate force-leave -evict {node}' on a server.\n"
        ),
        false => {
            format!("This host was enrolled as {node}. The tokens of that name are revoked.\n")
        }
    });
}

/// Says that the host keeps its identity. The text also addresses the owner of a clone, because a
/// clone whose original is off looks like a host that has moved.
fn report_confirmation(site: &Site, node: &str) {
    say(&format!(
        "The cluster knows this host as {node}, so it keeps its tokens and permissions.\n  \
         {UNUSED_INVITATION}\n  \
         If this is a copy of {node}, stop its agent, move {} away, and repeat.\n",
        site.own_files()
    ));
}

/// The invitation in the arguments, in the file `@FILE`, or on standard input.
fn read_invitation(p: &Parsed) -> Result<Invitation> {
    if p.is_on("wan") || p.given("http-addr").is_some() {
        let why = "an invitation sets up this host, so it takes neither -wan nor -http-addr";
        return Err(SetupError::Invalid(why.into()));
    }
    if p.is_on("reset") && p.is_on("rotate") {
        let why = "-rotate keeps this host, and -reset makes a new one; choose one of them";
        return Err(SetupError::Invalid(why.into()));
    }
    let given = p.operands().concat();
    let path = Path::new(given.strip_prefix('@').unwrap_or("the standard input"));
    let bytes = match given.as_bytes() {
        b"-" => read_limited(io::stdin(), MAX_INVITATION_BYTES),
        [b'@', ..] => fs::File::open(path).and_then(|f| read_limited(f, MAX_INVITATION_BYTES)),
        _ => return Ok(given.parse()?),
    };
    let bytes = bytes.map_err(file_error(path))?;
    // An invitation is ASCII, so the encoding of the text around it does not matter.
    Ok(decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes)).parse()?)
}

/// The request of a host that is not set up. Its secrets are on disk afterwards.
fn first_request(
    site: &mut Site,
    agent: &AgentConfig,
    invitation: &Invitation,
) -> Result<HostRequest> {
    Ok(HostRequest {
        node: agent.name.to_string(),
        token: site.secret(HOST_TOKEN)?,
        management: invitation.is_server.then(|| site.secret(MANAGEMENT_TOKEN)).transpose()?,
        invitation: Some(invitation.secret()),
        is_returning: false,
    })
}

/// Redeems an invitation, and writes the files. Returns the node name.
async fn enroll(
    site: &mut Site,
    invitation: &Invitation,
    contact: &Contact,
) -> Result<(String, Arrival)> {
    let agent = plan_new_host(site, contact)?;
    site.prepare()?;
    let has_old_secrets = site.state() != LocalState::Blank;
    let mut host = first_request(site, &agent, invitation)?;
    // The leader confirms secrets that it knows without looking at the invitation, and its answer
    // does not tell. So ask without the invitation first.
    let uninvited = HostRequest { invitation: None, is_returning: true, ..host.clone() };
    let is_known =
        has_old_secrets && contact.request(&contact.info.cas, &uninvited, None).await.is_ok();
    let mut answer = contact.request(&contact.info.cas, &host, None).await;
    if matches!(answer, Err(Rejection::Removed(_))) {
        // The secrets are those of an interrupted attempt, and were revoked since.
        for name in [MANAGEMENT_TOKEN, HOST_TOKEN] {
            let _ = fs::remove_guarded(&site.dir.join(name));
        }
        host = first_request(site, &agent, invitation)?;
        answer = contact.request(&contact.info.cas, &host, None).await;
    }
    let Admission { grant, replaces, anchor, services, .. } =
        answer.map_err(EnrollError::from).inspect_err(|e| {
            if !matches!(e, EnrollError::Unfinished(..)) {
                site.clean_up();
            }
        })?;
    if !invitation.is_server {
        // An interrupted attempt as a server may have left a management token, which commands would
        // prefer to the host token.
        let _ = fs::remove_guarded(&site.dir.join(MANAGEMENT_TOKEN));
    }
    machine::record(site)?;
    site.write(CA, &contact.info.cas)?;
    site.write_anchor(anchor)?;
    site.write(SERVERS, &template::servers(&addresses(invitation, &grant)))?;
    let settings = new_settings(site, &host.token, &grant);
    stop_former_proxy(&site.config_dir).await;
    site.write(SETTINGS, &settings)?;
    let arrival = match (replaces, is_known) {
        (true, _) => Arrival::Replacement(services),
        (false, true) => Arrival::Known,
        (false, false) => Arrival::New,
    };
    Ok((host.node, arrival))
}

/// The text of the settings for a host that has none.
fn new_settings(site: &Site, host_token: &str, grant: &Grant) -> String {
    template::settings(&HostSettings {
        plain: &site.plain,
        gossip_key: grant.keys.first().map_or("", String::as_str),
        ca_file: &site.dir.join(CA),
        host_token,
        ca: grant.ca.as_deref(),
        management: None,
    })
}

/// The gossip and server addresses for the configuration. Host names in an invitation outlast the
/// addresses of today's servers.
fn addresses(invitation: &Invitation, grant: &Grant) -> Vec<(String, String)> {
    let named = invitation.servers.iter().filter(|addr| addr.parse::<SocketAddr>().is_err());
    let with_gossip = |addr: &String| {
        let (host, port) = (addr.rsplit_once(':')?.0, grant.servers.first()?.0.port());
        Some((format!("{host}:{port}"), addr.clone()))
    };
    let named: Vec<_> = named.filter_map(with_gossip).collect();
    let current = grant.servers.iter().map(|(gossip, rpc)| (gossip.to_string(), rpc.to_string()));
    if named.is_empty() { current.collect() } else { named }
}

/// The text of the CA file, or nothing if the file is lost. The agent's certificate then still
/// identifies the cluster.
fn read_cas(site: &Site) -> Result<String> {
    let path = site.dir.join(CA);
    match layout::read_own(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(file_error(&path)),
    }
}

/// Those CAs of the invitation's cluster that this host trusts already: from its CA file, or from
/// its agent, which follows rotations of the CA.
fn common_cas(site: &Site, contact: &Contact) -> Result<String> {
    let first = read_cas(site)?;
    let issued = layout::read_own(&site.data_dir().join(ISSUED)).unwrap_or_default();
    let [first, issued, mut cas] =
        [&first, &issued, &contact.info.cas].map(|t| pem::certificates(t).unwrap_or_default());
    cas.retain(|ca| first.contains(ca) || issued.contains(ca));
    if cas.is_empty() && first.is_empty() {
        let why = format!("{} is lost: copy it from another host", site.dir.join(CA).display());
        return Err(site.in_use(&why));
    } else if cas.is_empty() {
        return Err(site.in_use("this host belongs to another cluster than the invitation"));
    }
    Ok(pem::bundle(&cas))
}

fn installation(site: &Site, agent: &AgentConfig, token: &str) -> Installation {
    let state = peek_state(site.data_dir());
    let cluster = match state.as_ref().map(|state| &state.bootstrap.stage) {
        Some(Stage::Final { attempt, .. }) if agent.role.is_server() => Some(attempt.cluster),
        _ => None,
    };
    let addresses = [agent.pool.advertise.ip()].into_iter().chain(Host::current().reachable());
    let addresses = addresses.take(256).collect();
    let node_id = state.map(|state| state.id);
    let proof = proof_of(token);
    let tag = Some(host_tag(token));
    Installation { proof, tag, node_id, cluster, addresses, peers: Vec::new() }
}

fn plan_with_address(site: &Site, contact: &Contact) -> Result<AgentConfig> {
    let chosen = site.plan().ok().map(|plan| plan.agent.pool.advertise.ip());
    let is_only = |ip| Host::current().advertised_for(ANY).is_ok_and(|only| only == ip);
    // A host with several addresses keeps the one that it has advertised first. If that address is
    // gone, it takes the one that reaches the servers.
    if chosen.is_none_or(|ip| layout::addresses::is_substitute(site.data_dir(), ip) && !is_only(ip))
    {
        layout::addresses::write(site.data_dir(), &[own_address(contact)])?;
    }
    Ok(site.plan()?.agent)
}

fn rejected(site: &Site, rejection: Rejection) -> SetupError {
    match rejection {
        Rejection::Unfit(why) => site.in_use(&why),
        other => EnrollError::from(other).into(),
    }
}

/// The token that a host has had so far. For a lost one, a token that no cluster knows.
fn former_token(site: &Site) -> Result<String> {
    if let Some(token) = &site.settings.agent.enrollment.host_token {
        return Ok(token.clone());
    }
    let path = site.dir.join(HOST_TOKEN);
    match layout::read_own(&path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(random_id()?.to_string()),
        read => read.map_err(file_error(&path)),
    }
}

/// Makes a host that is set up agree with its cluster, and writes its settings anew if they are
/// lost. The invitation is used only for new secrets: if the cluster does not confirm the old ones,
/// or with `rotates`. Returns whether the agent needs a restart.
async fn repair(site: &mut Site, invitation: &Invitation, rotates: bool) -> Result<bool> {
    if site.settings.server != invitation.is_server {
        return Err(site.other_role());
    }
    machine::check(site)?;
    if site.is_in_data_dir && site.settings.node_name.is_none() {
        return Err(SetupError::Invalid(
            "add -node=NAME, with the name that the agent starts with".into(),
        ));
    }
    let contact = Contact::find(invitation).await?;
    let trusted = common_cas(site, &contact)?;
    if rotates && !contact.revokes() {
        return Err(SetupError::OldServers);
    }
    if !site.is_enrolled() {
        report_fixed_address(choose_address(site, invitation, &contact)?);
        plan_new_host(site, &contact)?;
    }
    site.prepare()?;
    let agent = plan_with_address(site, &contact)?;
    let old = HostRequest {
        node: agent.name.to_string(),
        token: former_token(site)?,
        management: invitation.is_server.then(|| site.secret(MANAGEMENT_TOKEN)).transpose()?,
        invitation: None,
        is_returning: true,
    };
    let installation = installation(site, &agent, &old.token);
    let state = LocalState::read(&site.dir, site.data_dir(), Some(&old.token));
    // Until its restart, the agent may have its former name.
    let node_id = if state.awaits_restart() { None } else { installation.node_id };
    let known = Installation { node_id, ..installation.clone() };
    // An interrupted run has put its new token into the settings. Delete the leftover file, or the
    // next renewal would choose the same secret.
    let pending = site.dir.join(NEW_HOST_TOKEN);
    if !state.is_renewing() && fs::exists(&pending) {
        fs::remove_guarded(&pending).map_err(file_error(&pending))?;
    }
    if !rotates && !state.is_renewing() {
        // The old secrets go only to servers of the CAs that this host has trusted before.
        match contact.request(&trusted, &old, Some(&known)).await {
            Ok(Admission { grant, anchor, .. }) => {
                site.write_anchor(anchor)?;
                LocalState::clear_removal(site.data_dir());
                if !state.awaits_restart() {
                    report_confirmation(site, &old.node);
                }
                // The proxy reads this file only at its start.
                if layout::read_own(&site.dir.join(HOST_TOKEN)).ok().as_ref() != Some(&old.token) {
                    site.write(RESTART_PENDING, "")?;
                }
                site.write(HOST_TOKEN, &format!("{}\n", old.token))?;
                write_changes(site)?;
                let has_moved = follow_servers(site, invitation, &contact, &grant)?;
                if !site.is_enrolled() {
                    site.write(SETTINGS, &new_settings(site, &old.token, &grant))?;
                    return Ok(true);
                }
                // An agent may still run whose data directory is gone.
                return Ok(has_moved || installation.node_id.is_none());
            }
            Err(Rejection::Removed(_) | Rejection::Other(EnrollError::Refused(_))) => {}
            // This host has missed a rotation of the agent CA, so no current server passes its
            // verification. It can still enroll with new secrets.
            Err(Rejection::Other(EnrollError::Handshake(..) | EnrollError::Unfinished(..)))
                if pem::certificates(&trusted).ok()
                    != pem::certificates(&contact.info.cas).ok() => {}
            Err(e) => return Err(rejected(site, e)),
        }
    }
    let old = HostRequest { management: agent.access.management.or(old.management), ..old };
    let (new, is_renamed) = renew(site, invitation, &contact, &old, &installation).await?;
    let has_flags = site.is_in_data_dir && !is_renamed;
    site.objection = objection(&contact, new, &installation, has_flags).await;
    Ok(true)
}

/// Writes the settings that flags change on a host that keeps its tokens.
fn write_changes(site: &Site) -> Result {
    if site.changes.is_empty() {
        return Ok(());
    }
    let path = site.dir.join(SETTINGS);
    let settings = layout::read_own(&path).map_err(file_error(&path))?;
    site.write(RESTART_PENDING, "")?;
    site.write(SETTINGS, &template::change(&settings, &site.changes))
}

/// Asks the leader why the host would not work with its new secrets. `has_flags` means that a flag
/// may set the agent's node name, so that a restart would not correct a wrong name.
async fn objection(
    contact: &Contact,
    new: HostRequest,
    known: &Installation,
    has_flags: bool,
) -> Option<String> {
    let new = HostRequest { invitation: None, ..new };
    match contact.request(&contact.info.cas, &new, Some(known)).await {
        // The leader has one status for all conflicts.
        Err(Rejection::Other(EnrollError::NameTaken(why))) => Some(why),
        Err(Rejection::Unfit(why)) if has_flags => Some(why),
        _ => None,
    }
}

/// Writes the CAs of the servers, and their addresses if this host knows none of them. Returns
/// whether it has written the addresses, which the agent reads only at its start.
fn follow_servers(
    site: &Site,
    invitation: &Invitation,
    contact: &Contact,
    grant: &Grant,
) -> Result<bool> {
    let own = read_cas(site)?;
    let [known, mut new] =
        [&own, &contact.info.cas].map(|t| pem::certificates(t).unwrap_or_default());
    new.retain(|ca| !known.contains(ca));
    if !new.is_empty() {
        site.write(CA, &format!("{own}\n{}", pem::bundle(&new)))?;
    }
    let current = addresses(invitation, grant);
    // A server that has lost its data learns nothing from itself.
    let own = site.plan()?.agent.pool.advertise.to_string();
    let mut others = current.iter().filter(|(gossip, _)| *gossip != own || current.len() == 1);
    if others.any(|(_, rpc)| site.settings.agent.enrollment.servers.contains(rpc)) {
        return Ok(false);
    }
    site.write(SERVERS, &template::servers(&current)).map(|()| true)
}

/// Enrolls a host with new secrets, and puts them in the place of the `old` ones. The file with the
/// new host token marks an attempt that has to be finished. Returns whether it had another name.
async fn renew(
    site: &mut Site,
    invitation: &Invitation,
    contact: &Contact,
    old: &HostRequest,
    installation: &Installation,
) -> Result<(HostRequest, bool)> {
    let [path, pending, second] =
        [SETTINGS, NEW_HOST_TOKEN, NEW_MANAGEMENT_TOKEN].map(|name| site.dir.join(name));
    let settings = match site.is_enrolled() {
        true => Some(layout::read_own(&path).map_err(file_error(&path))? + "\n"),
        false => None,
    };
    let quoted = |secret: &String| format!("{secret:?}");
    if settings.as_ref().is_some_and(|settings| !settings.contains(&quoted(&old.token))) {
        let why = format!("move enrollment.host_token back into {}", path.display());
        return Err(SetupError::Invalid(format!("this host needs new secrets; {why}")));
    }
    let forget = || [&pending, &second].into_iter().for_each(|path| _ = fs::remove_guarded(path));
    if !fs::exists(&pending) {
        forget();
    }
    let new = HostRequest {
        token: site.secret(NEW_HOST_TOKEN)?,
        management: invitation.is_server.then(|| site.secret(NEW_MANAGEMENT_TOKEN)).transpose()?,
        invitation: Some(invitation.secret()),
        ..old.clone()
    };
    let Admission { grant, replaces, former, anchor, services, .. } =
        contact.request(&contact.info.cas, &new, Some(installation)).await.map_err(|e| {
            match e {
                Rejection::Other(EnrollError::Unfinished(..)) => {}
                Rejection::Removed(_) | Rejection::Other(EnrollError::Refused(_)) => forget(),
                _ => site.clean_up(),
            }
            match e {
                // Servers of version 0.5.0 take this host for another one with its name.
                Rejection::Other(EnrollError::NameTaken(_)) if !contact.revokes() => {
                    SetupError::OldServers
                }
                e => rejected(site, e),
            }
        })?;
    if replaces {
        warn_of_replacement(&new.node);
    }
    former.iter().for_each(report_former_name);
    if !contact.revokes() {
        say("Warning: a server has version 0.5.0. If this host has had another name, its old \
             tokens work until you run 'quorate force-leave -prune' with that name.\n");
    }
    follow_servers(site, invitation, contact, &grant)?;
    site.write_anchor(anchor)?;
    site.write(RESTART_PENDING, "")?;
    let mut settings = match settings {
        Some(settings) => settings.replace(&quoted(&old.token), &quoted(&new.token)),
        None => new_settings(site, &new.token, &grant),
    };
    if site.is_in_data_dir
        && let Some(line) = settings.lines().find(|line| line.starts_with("node_name = "))
    {
        settings = settings.replacen(line, &format!("node_name = {}", quoted(&new.node)), 1);
    }
    if let Some((old, new)) = old.management.as_ref().zip(new.management.as_ref()) {
        settings = settings.replace(&quoted(old), &quoted(new));
        site.write(MANAGEMENT_TOKEN, &format!("{new}\n"))?;
    }
    site.write(HOST_TOKEN, &format!("{}\n", new.token))?;
    site.write(SETTINGS, &template::change(&settings, &site.changes))?;
    forget();
    say("This host has new tokens.\n");
    report_list(services.as_deref());
    Ok((new, former.is_some()))
}

/// Enrolls the agent with these settings. It waits for servers that are down, and for a member
/// with its name to end.
pub(crate) async fn enroll_agent(settings: Settings, invitation: &Invitation) -> Result {
    let dir = layout::in_data_dir(settings.data_dir.as_deref().ok_or(ConfigError::NoDataDir)?);
    let mut reported = None;
    loop {
        let mut site = Site::new(&dir, settings.clone())?;
        site.check_unused(invitation.is_server)?;
        // A later `join` does not know the flags of the agent.
        site.plain.extend(settings.node_name.clone().map(|name| ("node_name", name)));
        let attempt =
            async { enroll(&mut site, invitation, &Contact::find(invitation).await?).await };
        let e = match attempt.await {
            Err(SetupError::Enroll(e)) if e.is_temporary() => e,
            done => return done.map(drop),
        };
        if reported.replace(e.clone()).as_ref() != Some(&e) {
            let why = format!("{} (trying again)", printable(&e.to_string(), &[]));
            let _ = process::write_stderr(&(RunState::Enrolling(&why).encode() + "\n"));
        }
        let jitter = random::u64().unwrap_or(0) % RETRY_BACKOFF_MS;
        sleep(Duration::from_millis(RETRY_BACKOFF_MS + jitter)).await;
    }
}
