//! Gives an enrolled host new tokens and the new CA of a rekeying, while its agent runs.
//!
//! The request for the agent is written first. The settings decide which secrets the host has, and
//! the files for commands and for the proxy follow them. The file with the new host token goes
//! last, so it marks a switch that [`finish`] has to complete.

use net_tokio::{
    certificates::tls::{Authority, ISSUED, pem},
    enrollment::{
        Admission, Adopts, Anchor, Contact, EnrollError, Installation, Invitation, Rejection,
        former_files::{FormerTokens, REKEY_REQUEST, RekeyRequest},
    },
};
use quorate_host::fs;
use store::{
    access::revocations::host_tag,
    manage::{
        HostRequest,
        ops::{AdoptionSecrets, proof_of},
    },
};

use super::{
    adopted,
    error::{Result, SetupError},
    machine,
    site::{Site, file_error},
    template,
};
use crate::{
    config::layout::{
        self, CA, HOST_TOKEN, MANAGEMENT_TOKEN, NEW_CA, NEW_HOST_TOKEN, NEW_MANAGEMENT_TOKEN,
        SETTINGS,
    },
    output::say,
};

/// What a host has after a rekeying.
pub(super) struct NewSecrets<'a> {
    pub(super) host_token: String,
    pub(super) management: Option<String>,
    /// The certificates of the agent CAs, in PEM.
    pub(super) cas: &'a str,
    /// On a server: the private key and the certificate of the agent CA, in PEM.
    pub(super) ca: Option<&'a str>,
    pub(super) anchor: Option<Anchor>,
    /// Whether the host is one of the servers with which the rekeying begins.
    pub(super) is_first_server: bool,
}

fn host_token(site: &Site) -> &str {
    site.settings.agent.enrollment.host_token.as_deref().unwrap_or_default()
}

fn read(site: &Site, name: &str) -> Option<String> {
    layout::read_own(&site.dir.join(name)).ok()
}

/// The private key and the certificate of an agent CA.
fn split(ca: &str) -> [&str; 2] {
    let (key, certificate) = ca.split_at(ca.find("-----BEGIN CERTIFICATE").unwrap_or_default());
    [key.trim(), certificate.trim()]
}

/// The text of the agent CA in a server's settings.
fn own_pem(site: &Site) -> Option<String> {
    let s = &site.settings;
    if let Some(pem) = &s.adopted.ca {
        return Some(pem.0.clone());
    }
    Some(format!("{}\n{}", s.ca.key.as_ref()?.0, s.ca.certificate.as_ref()?))
}

pub(super) fn own_ca(site: &Site) -> Option<Authority> {
    Authority::from_pem(&own_pem(site)?)
}

/// The text of the settings. Fails unless it has all the secrets that must be replaced.
pub(super) fn check_settings(site: &Site) -> Result<String> {
    let path = site.dir.join(SETTINGS);
    let text = layout::read_own(&path).map_err(file_error(&path))?.replace("\r\n", "\n") + "\n";
    let ca = own_pem(site).unwrap_or_default().replace("\r\n", "\n");
    let setting = if !text.contains(host_token(site)) {
        "enrollment.host_token"
    } else if !split(&ca).iter().all(|part| text.contains(part)) {
        "connect.ca_config, with its PEM text not indented,"
    } else {
        return Ok(text);
    };
    let why = format!("this host needs new secrets; move {setting} back into {}", path.display());
    Err(SetupError::Invalid(why))
}

/// Whether the settings have new secrets, which the other files or the agent may still lack.
fn is_switching(site: &Site) -> bool {
    read(site, NEW_HOST_TOKEN).is_some_and(|new| new == host_token(site))
}

/// Whether this host has one of the `cas`, and no secrets from before them.
fn has_joined(site: &Site, cas: &str) -> bool {
    let in_data_dir = |name| layout::read_own(&site.data_dir().join(name)).ok();
    let request = in_data_dir(REKEY_REQUEST).and_then(|json| serde_json::from_str(&json).ok());
    if request.is_some_and(|request: RekeyRequest| request.proof != proof_of(host_token(site))) {
        // An interrupted run has written the CA, but not the settings.
        return false;
    }
    let parse = |text: &str| pem::certificates(text).unwrap_or_default();
    let current = parse(cas);
    let own = [read(site, CA), in_data_dir(ISSUED)].into_iter().flatten();
    own.flat_map(|text| parse(&text)).any(|ca| current.contains(&ca))
}

/// The cluster of the invitation, if [`join`] has to bring this host there.
pub(super) async fn needed_at(site: &Site, invitation: &Invitation) -> Result<Option<Contact>> {
    let is_first_server = invitation.adopts == Adopts::FirstServers;
    if !invitation.is_rekeyed || !site.is_enrolled() && !is_first_server {
        return Ok(None);
    } else if !site.is_enrolled() {
        let why = "the invitation is only for the present servers of the cluster; if this is one, \
                   name its settings with -config-dir";
        return Err(SetupError::Invalid(why.into()));
    }
    let contact = Contact::find(invitation).await?;
    let is_needed = is_first_server || is_switching(site) || !has_joined(site, &contact.info.cas);
    Ok(is_needed.then_some(contact))
}

pub(super) async fn join(mut site: Site, invitation: &Invitation, contact: &Contact) -> Result {
    finish(&site).await?;
    if !has_joined(&site, &contact.info.cas) {
        enroll(&mut site, invitation, contact).await?;
    }
    adopted::report_joined(invitation.adopts == Adopts::FirstServers);
    Ok(())
}

async fn enroll(site: &mut Site, invitation: &Invitation, contact: &Contact) -> Result {
    let is_server = site.settings.server;
    let is_first_server = invitation.adopts == Adopts::FirstServers;
    if is_first_server && !is_server {
        let why = "the invitation is for the servers; clients join in phase 2, with one from \
                   'quorate invite'";
        return Err(SetupError::Invalid(why.into()));
    } else if is_server != invitation.is_server {
        return Err(site.other_role());
    }
    let Some(node) = site.settings.node_name.clone() else {
        let why = "add -node=NAME, with the name that the agent starts with";
        return Err(SetupError::Invalid(why.into()));
    };
    machine::check(site)?;
    check_settings(site)?;
    site.prepare()?;
    let installation = Installation {
        proof: proof_of(host_token(site)),
        tag: Some(host_tag(host_token(site))),
        ..adopted::installation(site, contact, is_server)?
    };
    let has_management_token = is_server && !is_first_server;
    let host = HostRequest {
        node,
        token: site.secret(NEW_HOST_TOKEN)?,
        management: has_management_token.then(|| site.secret(NEW_MANAGEMENT_TOKEN)).transpose()?,
        invitation: Some(invitation.secret()),
        is_returning: true,
    };
    let answer = contact.request(&contact.info.cas, &host, Some(&installation)).await;
    let Admission { grant, anchor, services, .. } = answer.map_err(|e| {
        match e {
            Rejection::Other(EnrollError::Unfinished(..)) => {}
            Rejection::Removed(_) => forget(site),
            _ => site.clean_up(),
        }
        match e {
            Rejection::Unfit(why) => site.in_use(&why),
            e => EnrollError::from(e).into(),
        }
    })?;
    let derived = |ca| AdoptionSecrets::new(ca).management_token(&host.token);
    let new = NewSecrets {
        management: host.management.or_else(|| grant.ca.as_deref().map(derived)),
        host_token: host.token.clone(),
        cas: &contact.info.cas,
        ca: grant.ca.as_deref(),
        // The rekeying ends with enforcement, and until then the servers say otherwise.
        anchor: anchor.map(|anchor| Anchor { is_enforced: true, ..anchor }),
        is_first_server,
    };
    switch(site, &new).await?;
    say("This host has new tokens, and trusts only the new CA.\n");
    if !is_server {
        adopted::report_list(services.as_deref());
    }
    Ok(())
}

/// Removes the files with the secrets that the settings were to get.
fn forget(site: &Site) {
    for name in [NEW_CA, NEW_MANAGEMENT_TOKEN, NEW_HOST_TOKEN] {
        let _ = fs::remove_guarded(&site.dir.join(name));
    }
}

/// Writes the `new` secrets, and lets the agent restart with them.
pub(super) async fn switch(site: &Site, new: &NewSecrets<'_>) -> Result {
    let former = FormerTokens {
        host: host_token(site).to_owned(),
        management: read(site, MANAGEMENT_TOKEN),
    };
    let mut settings = check_settings(site)?.replace(&former.host, &new.host_token);
    if let Some((old, new)) = own_pem(site).zip(new.ca) {
        for (old, new) in split(&old.replace("\r\n", "\n")).into_iter().zip(split(new)) {
            settings = settings.replace(old, new);
        }
    }
    if let Some(management) = &new.management {
        site.write(NEW_MANAGEMENT_TOKEN, &format!("{management}\n"))?;
        let initial = site.plan()?.agent.access.management;
        for old in initial.iter().chain(&former.management) {
            settings = settings.replace(&format!("{old:?}"), &format!("{management:?}"));
        }
    }
    let proof = proof_of(&new.host_token);
    let request = RekeyRequest { proof, former, is_first_server: new.is_first_server };
    site.write_for_agent(REKEY_REQUEST, &serde_json::json!(request).to_string())?;
    site.write(CA, new.cas)?;
    site.write_anchor(new.anchor)?;
    site.write(SETTINGS, &template::change(&settings, &site.changes))?;
    follow_settings(site, &new.host_token).await
}

/// Completes a switch that an earlier run has left.
pub(super) async fn finish(site: &Site) -> Result {
    if is_switching(site) { follow_settings(site, host_token(site)).await } else { Ok(()) }
}

/// Gives the commands, the agent and the proxy the secrets in the settings.
async fn follow_settings(site: &Site, host_token: &str) -> Result {
    if let Some(management) = read(site, NEW_MANAGEMENT_TOKEN) {
        site.write(MANAGEMENT_TOKEN, &format!("{management}\n"))?;
    }
    site.write(HOST_TOKEN, &format!("{host_token}\n"))?;
    site.share()?;
    adopted::restart_agent(site).await?;
    forget(site);
    Ok(())
}
