//! Enrollment on the server port: one request and one response over TLS, without a gossip key.
//!
//! A message is the byte `E`, a length of 16 bits, and JSON. Other connections begin with `Q`.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use quorate_base::transport::Duplex;
use quorate_certificates::succession::Endorsement;
use quorate_core::{ClusterId, NodeId, signed::PublicKey};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use store::manage::{
    HostRequest,
    ops::{Binary, CredentialRequest, Issued, SiteRequest, Sites},
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::link::invalid;

pub(crate) const FIRST_BYTE: u8 = b'E';
/// The status for a request that conflicts with another host or record.
pub(crate) const CONFLICT: u16 = 409;
/// The status for a host whose secrets are void for good.
pub(crate) const REMOVED: u16 = 410;
/// The status for a host whose files would not work in this cluster.
pub(crate) const UNFIT: u16 = 412;
/// The status for the running agent of a removed host whose name an ephemeral host has now. It
/// stands for 410. Version 0.5.0 takes both for a refusal.
pub(crate) const REPLACED: u16 = 423;
/// Maximum number of endorsements in a response. Anybody may ask, and each costs a signature.
pub(crate) const MAX_ENDORSEMENTS: usize = 8;

#[derive(Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub enum EnrollRequest {
    /// Asks for the [`ClusterInfo`].
    Info,
    Enroll(Box<Candidate>),
    /// Asks for the endorsements of the latest agent CAs. Version 0.5.0 closes the connection.
    Successors,
    /// Asks for the endorsements before this many latest ones. Version 0.6 closes the connection.
    EarlierSuccessors(usize),
    /// Asks for the host's credential and grants. Version 0.6 closes the connection.
    Credential(Box<CredentialRequest>),
    /// Asks whether a new host would be enrolled. Version 0.6 closes the connection.
    DryRun(Box<HostRequest>),
    /// Enrolls or confirms a secondary datacenter. Version 0.7 closes the connection.
    Datacenter(Box<SiteRequest>),
}

#[derive(Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Candidate {
    #[serde(flatten)]
    pub host: HostRequest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub installation: Option<Installation>,
    /// A running agent asks only the servers of this Raft cluster. Version 0.5.0 ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// The node ID of a running agent. Version 0.5.0 ignores it, too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<NodeId>,
    /// Whether the host's version signs its gossip, unlike version 0.6.
    #[serde(default)]
    pub signs: bool,
    /// Whether the host's version knows secure federations, unlike version 0.7.
    #[serde(default)]
    pub federates: bool,
}

impl Candidate {
    /// A host of this version, of which nothing else is known.
    pub(crate) const fn new(host: HostRequest) -> Self {
        Self { host, installation: None, cluster: None, agent: None, signs: true, federates: true }
    }
}

/// What `join` finds on a host that is set up.
#[doc(hidden)]
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Installation {
    /// The proof that the host knows the secret of its current token.
    pub proof: String,
    /// The tag of the current token, by which the leader finds the record under any name.
    pub tag: Option<u64>,
    pub node_id: Option<NodeId>,
    /// The Raft cluster of a server's data.
    pub cluster: Option<ClusterId>,
    pub addresses: Vec<IpAddr>,
    /// From a host that is being adopted: some members that it has known, if one is a server.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<NodeId>,
}

store::shows!(Installation { node_id });

#[derive(Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub enum EnrollResponse {
    Info(Introduction),
    Granted(Admission),
    /// The endorsements of the agent CAs, oldest first.
    Successors(Vec<Endorsement>),
    Issued(Box<Binary<Issued>>),
    /// The host of a dry run would be enrolled.
    Admissible,
    Federated(SiteGrant),
    /// An HTTP status, and the reason.
    Failed(u16, String),
}

#[derive(Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Introduction {
    #[serde(flatten)]
    pub(crate) info: ClusterInfo,
    /// Whether all live servers know an [`Installation`] and revocations, unlike version 0.5.0.
    #[serde(default)]
    pub(crate) revokes: bool,
}

/// A [`Grant`], and what the enrollment has done.
#[doc(hidden)]
#[derive(Debug, Serialize, Deserialize)]
pub struct Admission {
    #[serde(flatten)]
    pub grant: Grant,
    /// Whether another host had the name, and is revoked now.
    #[serde(default)]
    pub replaces: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<FormerName>,
    /// Whether the server's version issues gossip credentials, unlike version 0.6.
    #[serde(default)]
    pub issues: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anchor: Option<Anchor>,
    /// What a host may announce that has got new secrets or another host's name, as in `web` and
    /// `db-*`. `None` if the server does not know that, or has version 0.7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<Vec<String>>,
    /// Whether the cluster has had no ACLs before its adoption.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_open: bool,
}

/// Whose gossip an agent believes while it has no answer of a leader, as in an empty data
/// directory. `init` and `join` keep it beside the certificate of the agent CA.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Anchor {
    pub authority: PublicKey,
    pub is_enforced: bool,
}

impl Anchor {
    /// The name of the file.
    pub const FILE: &str = "gossip-authority";
}

/// The other name under which the former token of a host was enrolled.
#[doc(hidden)]
#[derive(Debug, Serialize, Deserialize)]
pub struct FormerName {
    pub node: String,
    /// Whether another member has the former name. The applicant is then a copy of that member,
    /// whose record stays.
    pub is_copy: bool,
}

/// What a server tells anybody.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterInfo {
    /// The certificates of the agent CAs, in PEM.
    pub cas: String,
    /// The datacenter.
    pub datacenter: String,
    /// The DNS domain.
    pub domain: String,
}

/// What a server tells an enrolled host.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Grant {
    /// The gossip keys in Base64, the primary one first.
    pub keys: Vec<String>,
    /// The gossip address and the server address of the live servers.
    pub servers: Vec<(SocketAddr, SocketAddr)>,
    /// Only for servers: the private key and the certificate of the agent CA, in PEM.
    pub ca: Option<String>,
}

// `Debug` omits the secrets.
store::shows!(Grant { servers });

/// What a server of the primary datacenter tells a secondary one.
#[doc(hidden)]
#[derive(Serialize, Deserialize)]
pub struct SiteGrant {
    /// All secure datacenters, the primary one included.
    pub sites: Sites,
    /// The keys of the WAN pool in Base64, the primary one first.
    pub keys: Vec<String>,
    /// The WAN gossip address and the server address of the primary's live servers.
    pub servers: Vec<(SocketAddr, SocketAddr)>,
    /// When the primary was last rekeyed, in milliseconds since 1970.
    pub rekeyed_at: Option<u64>,
}

store::shows!(SiteGrant { servers });

pub(crate) async fn send(stream: &mut dyn Duplex, message: &impl Serialize) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u16::try_from(json.len()).map_err(|_| invalid("the message is too large"))?;
    stream.write_all(&[&[FIRST_BYTE][..], &length.to_be_bytes(), &json].concat()).await?;
    stream.flush().await
}

pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut dyn Duplex) -> io::Result<T> {
    let other = || invalid("the other side speaks another protocol, or another version");
    if stream.read_u8().await? != FIRST_BYTE {
        return Err(other());
    }
    let mut json = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut json).await?;
    serde_json::from_slice(&json).map_err(|_| other())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_of_version_0_5_0_is_known_by_its_introduction() {
        let old = r#"{"Info":{"cas":"CA","datacenter":"dc1","domain":"consul"}}"#;
        let Ok(EnrollResponse::Info(Introduction { info, revokes: false })) =
            serde_json::from_str(old)
        else {
            panic!("it revokes nothing");
        };
        let new =
            serde_json::to_string(&EnrollResponse::Info(Introduction { info, revokes: true }));
        assert_eq!(new.unwrap(), old.replace("}}", r#","revokes":true}}"#));
    }
}
