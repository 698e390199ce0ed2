//! The new host's side of enrollment. It fetches the CAs without verifying the server, and compares
//! them with the invitation. Secrets go only to a server with a certificate from these CAs, or from
//! a successor that they endorse.

use std::{io, net::IpAddr, sync::Arc, time::Duration};

use quorate_base::connect::{Limit, dial};
use quorate_certificates::{
    succession::successors,
    tls::{Certificates, TlsSettings, pem, words},
};
use store::manage::{
    HostRequest,
    ops::{CredentialRequest, Federation, Issued, Link, SiteRequest},
};
use tokio::time::timeout;

use super::token::Invitation;
use crate::rpc::enroll::{
    Admission, CONFLICT, Candidate, ClusterInfo, EnrollRequest, EnrollResponse, Grant,
    Installation, Introduction, MAX_ENDORSEMENTS, REMOVED, REPLACED, SiteGrant, UNFIT, receive,
    send,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a response. The server may wait for an election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of endorsements to fetch from a server: as many as a snapshot can have CAs.
const MAX_CHAIN: usize = 256;

/// Why a host is not enrolled. Of the errors of several servers, the greatest one is reported.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum EnrollError {
    /// No server has accepted a connection.
    #[error("no server is reachable: {0}; check that it runs, and that firewalls allow this port")]
    Unreachable(String),
    /// The handshake with this server has failed.
    #[error("{0} is no server of the invitation's cluster, or is still starting: {1}")]
    Handshake(String, String),
    /// This server has another CA than the invitation.
    #[error(
        "the CA of {0} does not match the fingerprint in the invitation: it belongs to another \
         cluster, or no longer has that CA; the secret was not sent, so use a new invitation"
    )]
    Fingerprint(String),
    /// The node name is in use.
    #[error("{0}")]
    NameTaken(String),
    /// The cluster has refused the host.
    #[error("{0}")]
    Refused(String),
    /// The request to this server may have been carried out.
    #[error("{0} could not finish the enrollment: {1}")]
    Unfinished(String, String),
}

impl EnrollError {
    /// Whether a later attempt may succeed without anybody's help.
    pub const fn is_temporary(&self) -> bool {
        !matches!(self, Self::Fingerprint(_) | Self::Refused(_))
    }
}

/// An [`EnrollError`], or a refusal that has a consequence of its own.
#[doc(hidden)]
#[derive(Debug)]
pub enum Rejection {
    /// The host was removed, or has a successor.
    Removed(String),
    /// An ephemeral host has taken the name of this host.
    Replaced(String),
    /// The host's files would not work in this cluster.
    Unfit(String),
    Other(EnrollError),
}

impl From<Rejection> for EnrollError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Removed(why) | Rejection::Replaced(why) | Rejection::Unfit(why) => {
                Self::Refused(why)
            }
            Rejection::Other(e) => e,
        }
    }
}

/// A cluster whose CAs match an invitation.
#[derive(Debug)]
pub struct Contact {
    /// The cluster's CAs, datacenter and domain.
    pub info: ClusterInfo,
    /// The address from which this host has reached a server.
    pub local: IpAddr,
    /// The servers to ask, beginning with the one that has answered.
    servers: Vec<String>,
    revokes: bool,
}

/// Sends one request to a server, whose certificate must be valid for `name`. Also returns the
/// local address of the connection.
async fn call(
    (certificates, name): (&Certificates, &str),
    server: &str,
    request: &EnrollRequest,
) -> Result<(EnrollResponse, IpAddr), EnrollError> {
    let handshake = |e: io::Error| EnrollError::Handshake(server.into(), words(&e));
    let stream = dial(server, Limit::new(CONNECT_TIMEOUT)).await;
    let stream = stream.map_err(|e| EnrollError::Unreachable(e.to_string()))?;
    let local = stream.local_addr().map_err(handshake)?.ip();
    let mut stream = certificates.connect_enrolled(stream, name, true).await.map_err(handshake)?;
    let exchange = async {
        send(&mut stream, request).await?;
        receive(&mut stream).await
    };
    match timeout(RESPONSE_TIMEOUT, exchange).await.unwrap_or_else(|e| Err(e.into())) {
        Ok(response) => Ok((response, local)),
        Err(e) if matches!(request, EnrollRequest::Info) => Err(handshake(e)),
        Err(e) => Err(EnrollError::Unfinished(server.into(), words(&e))),
    }
}

/// Asks the servers in turn, until one grants the request.
pub(super) async fn request_grant(
    trusted: (&Certificates, &str),
    servers: &[String],
    candidate: Candidate,
) -> Result<Admission, Rejection> {
    let (request, mut worst) = (EnrollRequest::Enroll(Box::new(candidate)), None);
    for server in servers {
        let unfinished = |why| EnrollError::Unfinished(server.clone(), why);
        let e = match call(trusted, server, &request).await.map(|(r, _)| r) {
            Ok(EnrollResponse::Granted(given)) if !given.grant.keys.is_empty() => return Ok(given),
            // Refusals come from the leader, so other servers would say the same.
            Ok(EnrollResponse::Failed(REMOVED, why)) => return Err(Rejection::Removed(why)),
            Ok(EnrollResponse::Failed(REPLACED, why)) => return Err(Rejection::Replaced(why)),
            Ok(EnrollResponse::Failed(UNFIT, why)) => return Err(Rejection::Unfit(why)),
            Ok(EnrollResponse::Failed(status @ 400..500, why)) => {
                let e =
                    if status == CONFLICT { EnrollError::NameTaken } else { EnrollError::Refused };
                return Err(Rejection::Other(worst.into_iter().fold(e(why), Ord::max)));
            }
            Ok(EnrollResponse::Failed(_, why)) => unfinished(why),
            Ok(_) => unfinished("it has sent no gossip key".into()),
            Err(e) => e,
        };
        worst = worst.max(Some(e));
    }
    Err(Rejection::Other(worst.unwrap_or_else(no_server)))
}

/// Asks the servers in turn, until one refuses the request, or gives a response that `read` takes.
async fn ask_in_turn<T>(
    trusted: (&Certificates, &str),
    servers: &[String],
    request: &EnrollRequest,
    read: impl Fn(EnrollResponse) -> Option<T>,
) -> Result<T, EnrollError> {
    let mut worst = None;
    for server in servers {
        let unfinished = |why| EnrollError::Unfinished(server.clone(), why);
        let e = match call(trusted, server, request).await.map(|(response, _)| response) {
            Ok(EnrollResponse::Failed(400..500, why)) => return Err(EnrollError::Refused(why)),
            Ok(EnrollResponse::Failed(_, why)) => unfinished(why),
            Ok(response) => match read(response) {
                Some(answer) => return Ok(answer),
                None => unfinished("it has answered something else".into()),
            },
            Err(e) => e,
        };
        worst = worst.max(Some(e));
    }
    Err(worst.unwrap_or_else(no_server))
}

/// Asks the servers in turn, until one issues this host's credential.
pub(super) async fn request_credential(
    trusted: (&Certificates, &str),
    servers: &[String],
    request: CredentialRequest,
) -> Result<Issued, EnrollError> {
    let read = |response| match response {
        EnrollResponse::Issued(issued) => Some(issued.0),
        _ => None,
    };
    ask_in_turn(trusted, servers, &EnrollRequest::Credential(Box::new(request)), read).await
}

/// Asks the servers of the primary datacenter in turn, until one enrolls or confirms the datacenter
/// of `link`. Returns the records for its Raft log.
pub(super) async fn request_link(
    trusted: (&Certificates, &str),
    servers: &[String],
    link: Link,
    request: SiteRequest,
) -> Result<Federation, EnrollError> {
    let request = SiteRequest { secret: link.secret.clone(), ..request };
    let request = EnrollRequest::Datacenter(Box::new(request));
    let read = |response| match response {
        EnrollResponse::Federated(grant) => Some(grant),
        _ => None,
    };
    let SiteGrant { sites, keys, servers, rekeyed_at } =
        ask_in_turn(trusted, servers, &request, read).await?;
    Ok(Federation { sites, link: Some(Link { keys, servers, rekeyed_at, ..link }) })
}

fn anybody() -> Result<Arc<Certificates>, EnrollError> {
    let anybody = Certificates::new(TlsSettings { skip_verify: true, ..Default::default() });
    anybody.map_err(|e| EnrollError::Refused(e.to_string()))
}

/// The new CAs that the `trusted` ones endorse, from the first server that has any.
pub(super) async fn find_successors(
    trusted: &str,
    name: &str,
    servers: &[String],
) -> Option<String> {
    let anybody = anybody().ok()?;
    for server in servers {
        let found = successors_at((&anybody, name), server, trusted).await;
        if !trusted.contains(&found) {
            return Some(found);
        }
    }
    None
}

/// Fetches a server's endorsements from the latest backwards, until a `trusted` CA has signed one.
/// Returns the CAs that follow from that.
async fn successors_at(
    (anybody, name): (&Certificates, &str),
    server: &str,
    trusted: &str,
) -> String {
    let mut chain = Vec::new();
    let mut request = EnrollRequest::Successors;
    while chain.len() < MAX_CHAIN
        && let Ok((EnrollResponse::Successors(page), _)) =
            call((anybody, name), server, &request).await
    {
        let is_enough =
            page.len() < MAX_ENDORSEMENTS || !successors(trusted, &page, name).is_empty();
        chain.splice(..0, page);
        if is_enough {
            break;
        }
        request = EnrollRequest::EarlierSuccessors(chain.len());
    }
    successors(trusted, &chain, name)
}

/// Reduces the CAs in `info` to those that the invitation names, and their successors. `None` if
/// the server lacks the invitation's CAs.
async fn verified(invitation: &Invitation, info: ClusterInfo, server: &str) -> Option<ClusterInfo> {
    let known = invitation.known_part(&info.cas)?;
    if known.len() == info.cas.len() {
        return Some(info);
    }
    let name = format!("server.{}.{}", info.datacenter, info.domain);
    let newer = find_successors(known, &name, &[server.to_owned()]).await;
    let trusted = pem::certificates(&format!("{known}{}", newer.unwrap_or_default())).ok()?;
    let mut cas = pem::certificates(&info.cas).ok()?;
    cas.retain(|ca| trusted.contains(ca));
    Some(ClusterInfo { cas: pem::bundle(&cas), ..info })
}

pub(super) fn no_server() -> EnrollError {
    EnrollError::Unreachable("no address is known".into())
}

impl Contact {
    /// Finds the cluster of an invitation. Sends no secret.
    ///
    /// # Errors
    /// Fails if no address in the invitation has a server with the invitation's CAs.
    pub async fn find(invitation: &Invitation) -> Result<Self, EnrollError> {
        let (anybody, mut worst) = (anybody()?, None);
        for (at, server) in invitation.servers.iter().enumerate() {
            let response = call((&anybody, "server"), server, &EnrollRequest::Info).await;
            worst = worst.max(Some(match response {
                Ok((EnrollResponse::Info(Introduction { info, revokes }), local)) => {
                    if let Some(info) = verified(invitation, info, server).await {
                        let servers = invitation.servers[at..].into();
                        return Ok(Self { info, local, servers, revokes });
                    }
                    EnrollError::Fingerprint(server.clone())
                }
                Ok((EnrollResponse::Failed(_, why), _)) => {
                    EnrollError::Handshake(server.clone(), why)
                }
                Ok(_) => EnrollError::Fingerprint(server.clone()),
                Err(e) => e,
            }));
        }
        Err(worst.unwrap_or_else(no_server))
    }

    /// Whether the servers can replace and revoke the secrets of a running host.
    #[doc(hidden)]
    pub const fn revokes(&self) -> bool {
        self.revokes
    }

    /// Enrolls a host. The server's certificate confirms the datacenter and the domain.
    ///
    /// # Errors
    /// Fails if the leader refuses the host, or if no server answers.
    pub async fn enroll(&self, host: &HostRequest) -> Result<Grant, EnrollError> {
        Ok(self.request(&self.info.cas, host, None).await?.grant)
    }

    /// Like [`Self::enroll`], but sends the secrets only to servers with a certificate from `cas`.
    #[doc(hidden)]
    pub async fn request(
        &self,
        cas: &str,
        host: &HostRequest,
        installation: Option<&Installation>,
    ) -> Result<Admission, Rejection> {
        let (trusted, name) = self.trusting(cas).map_err(Rejection::Other)?;
        let installation = installation.cloned();
        let candidate = Candidate { installation, ..Candidate::new(host.clone()) };
        request_grant((&trusted, &name), &self.servers, candidate).await
    }

    /// Asks for the credential of a host without an agent, for tests of what servers refuse.
    #[doc(hidden)]
    pub async fn credential(&self, request: CredentialRequest) -> Result<Issued, EnrollError> {
        let (trusted, name) = self.trusting(&self.info.cas)?;
        request_credential((&trusted, &name), &self.servers, request).await
    }

    /// Enrolls a datacenter with this `secret`, or confirms it. Returns what its servers must know.
    #[doc(hidden)]
    pub async fn link(
        &self,
        invitation: &Invitation,
        secret: String,
        request: SiteRequest,
    ) -> Result<Federation, EnrollError> {
        let (trusted, name) = self.trusting(&self.info.cas)?;
        let primary = self.info.datacenter.clone();
        let link = Link { primary, secret, invited: invitation.servers.clone(), ..Link::default() };
        request_link((&trusted, &name), &self.servers, link, request).await
    }

    /// Fails unless the leader would enroll a new host now. The invitation stays unused.
    #[doc(hidden)]
    pub async fn dry_run(&self, host: HostRequest) -> Result<(), EnrollError> {
        let (trusted, name) = self.trusting(&self.info.cas)?;
        let request = EnrollRequest::DryRun(Box::new(host));
        let read = |response| matches!(response, EnrollResponse::Admissible).then_some(());
        ask_in_turn((&trusted, &name), &self.servers, &request, read).await
    }

    /// The TLS settings that accept only servers of `cas`, and the name of those servers.
    fn trusting(&self, cas: &str) -> Result<(Arc<Certificates>, String), EnrollError> {
        let ClusterInfo { datacenter, domain, .. } = &self.info;
        let trusted = Certificates::new(TlsSettings {
            ca_text: Some(cas.to_owned()),
            verify_outgoing: true,
            verify_server_hostname: true,
            ..TlsSettings::default()
        });
        let trusted = trusted.map_err(|e| EnrollError::Refused(e.to_string()))?;
        Ok((trusted, format!("server.{datacenter}.{domain}")))
    }
}
