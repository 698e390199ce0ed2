//! `quorate join TOKEN`, and agents that have an invitation in their settings.

use std::{io, net::SocketAddr, path::Path, time::Duration};

use net_tokio::{
    base::{input::read_limited, text::decode},
    certificates::tls::pem,
    enrollment::{Contact, EnrollError, Grant, Invitation, MistypedInvitation},
};
use quorate_host::{fs, process, random};
use store::manage::HostRequest;
use tokio::time::sleep;

use super::{
    error::{Result, SetupError},
    service::Service,
    site::{Site, file_error},
    template::{self, HostSettings},
};
use crate::{
    cli::parse::Parsed,
    config::{
        error::ConfigError,
        layout::{self, CA, HOST_TOKEN, MANAGEMENT_TOKEN, SERVERS, SETTINGS},
        settings::Settings,
    },
    output::print,
    text::printable,
};

const MAX_INVITATION_BYTES: u64 = 8192;
/// Time between two attempts of an agent, plus up to as much at random.
const RETRY_BACKOFF_MS: u64 = 1500;

pub(super) async fn run(p: &Parsed) -> Result {
    let invitation = read_invitation(p)?;
    let mut site = Site::open(p)?;
    let role = if invitation.is_server { "server" } else { "client" };
    let mut needs_restart = false;
    if site.is_enrolled() {
        needs_restart = confirm(&mut site, &invitation).await?;
        print(&format!("This host is a {role} of the cluster.\n"));
    } else {
        site.check_unused(invitation.is_server)?;
        let contact = Contact::find(&invitation).await?;
        let is_unset = site.settings.bind_addr.is_none() && site.settings.advertise_addr.is_none();
        // Of several addresses, or of public ones, the agent would choose none.
        if is_unset && site.plan().is_err() {
            site.set("advertise_addr", &contact.local.to_canonical().to_string())?;
        }
        let node = enroll(&mut site, &invitation, &contact).await?;
        let settings = site.dir.join(SETTINGS);
        print(&format!("Enrolled {node} as a {role}.\n  Settings:  {}\n", settings.display()));
    }
    site.share()?;
    match Service::start(p, &site.dir, needs_restart).await? {
        Some(service) => service.finish().await,
        None => Ok(()),
    }
}

/// The invitation in the arguments, in the file `@FILE`, or on standard input.
fn read_invitation(p: &Parsed) -> Result<Invitation> {
    if p.is_on("wan") || p.given("http-addr").is_some() {
        let why = "an invitation sets up this host, so it takes neither -wan nor -http-addr";
        return Err(SetupError::Invalid(why.into()));
    }
    let given = p.operands().concat();
    let path = Path::new(given.strip_prefix('@').unwrap_or("the standard input"));
    let bytes = match given.as_bytes() {
        b"-" => read_limited(io::stdin(), MAX_INVITATION_BYTES),
        [b'@', ..] => fs::File::open(path).and_then(|f| read_limited(f, MAX_INVITATION_BYTES)),
        _ => return Ok(given.parse()?),
    };
    Ok(decode(&bytes.map_err(file_error(path))?).map_err(|_| MistypedInvitation)?.parse()?)
}

/// Redeems an invitation, and writes the files. Returns the node name.
async fn enroll(site: &mut Site, invitation: &Invitation, contact: &Contact) -> Result<String> {
    site.set("datacenter", &contact.info.datacenter)?;
    let agent = site.plan()?.agent;
    if agent.domain != contact.info.domain {
        site.set("domain", &contact.info.domain)?;
    }
    site.set("node_name", agent.name.as_str())?;
    site.prepare()?;
    let host = HostRequest {
        node: agent.name.to_string(),
        token: site.secret(HOST_TOKEN)?,
        management: invitation.is_server.then(|| site.secret(MANAGEMENT_TOKEN)).transpose()?,
        invitation: Some(invitation.secret()),
        is_returning: false,
    };
    let grant = contact.enroll(&host).await.inspect_err(|e| {
        if !matches!(e, EnrollError::Unfinished(..)) {
            site.clean_up();
        }
    })?;
    if !invitation.is_server {
        // An interrupted attempt as a server may have left it. Commands would prefer it.
        let _ = fs::remove_file(site.dir.join(MANAGEMENT_TOKEN));
    }
    site.write(CA, &contact.info.cas)?;
    site.write(SERVERS, &template::servers(&addresses(invitation, &grant)))?;
    let settings = template::settings(&HostSettings {
        plain: &site.plain,
        gossip_key: grant.keys.first().map_or("", String::as_str),
        ca_file: &site.dir.join(CA),
        host_token: &host.token,
        ca: grant.ca.as_deref(),
        management: None,
    });
    site.write(SETTINGS, &settings).map(|()| host.node)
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

/// Repeats the enrollment of a host. The invitation is used only if the cluster has forgotten it.
/// Returns whether the configuration has changed.
async fn confirm(site: &mut Site, invitation: &Invitation) -> Result<bool> {
    let agent = site.plan()?.agent;
    if agent.role.is_server() != invitation.is_server {
        return Err(site.in_use("this host has another role than the invitation"));
    }
    let (mut contact, path) = (Contact::find(invitation).await?, site.dir.join(CA));
    let own = layout::read_text(&path).map_err(file_error(&path))?;
    let [own, other] = [&own, &contact.info.cas].map(|t| pem::certificates(t).unwrap_or_default());
    // The host's secrets go only to servers of the CAs that it has trusted before.
    let common: Vec<_> = other.into_iter().filter(|ca| own.contains(ca)).collect();
    if common.is_empty() {
        return Err(site.in_use("this host belongs to another cluster than the invitation"));
    }
    contact.info.cas = pem::bundle(&common);
    site.prepare()?;
    let host = HostRequest {
        node: agent.name.to_string(),
        token: agent.enrollment.host_token.unwrap_or_default(),
        management: invitation.is_server.then(|| site.secret(MANAGEMENT_TOKEN)).transpose()?,
        invitation: Some(invitation.secret()),
        is_returning: true,
    };
    let current = addresses(invitation, &contact.enroll(&host).await?);
    if current.iter().any(|(_, rpc)| site.settings.agent.enrollment.servers.contains(rpc)) {
        return Ok(false);
    }
    site.write(SERVERS, &template::servers(&current)).map(|()| true)
}

/// Enrolls the agent with these settings. It waits for servers that are down, and for a member
/// with its name to end.
pub(crate) async fn enroll_agent(settings: Settings, invitation: &Invitation) -> Result {
    let dir = layout::in_data_dir(settings.data_dir.as_deref().ok_or(ConfigError::NoDataDir)?);
    let mut reported = None;
    loop {
        let mut site = Site::new(&dir, settings.clone())?;
        site.check_unused(invitation.is_server)?;
        let attempt =
            async { enroll(&mut site, invitation, &Contact::find(invitation).await?).await };
        let e = match attempt.await {
            Err(SetupError::Enroll(e)) if e.is_temporary() => e,
            done => return done.map(drop),
        };
        if reported.replace(e.clone()).as_ref() != Some(&e) {
            let why = printable(&e.to_string(), &[]).into_owned();
            let _ = process::write_stderr(&format!("==> not enrolled yet: {why} (trying again)\n"));
        }
        let jitter = random::u64().unwrap_or(0) % RETRY_BACKOFF_MS;
        sleep(Duration::from_millis(RETRY_BACKOFF_MS + jitter)).await;
    }
}
