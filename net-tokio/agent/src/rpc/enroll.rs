//! Enrollment on the server port: one request and one response over TLS, without a gossip key.
//!
//! A message is the byte `E`, a length of 16 bits, and JSON. Other connections begin with `Q`.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use quorate_base::transport::Duplex;
use quorate_core::{ClusterId, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use store::manage::HostRequest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::link::invalid;

pub(crate) const FIRST_BYTE: u8 = b'E';

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum EnrollRequest {
    /// Asks for the [`ClusterInfo`].
    Info,
    Enroll(Box<Candidate>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Candidate {
    #[serde(flatten)]
    pub(crate) host: HostRequest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) installation: Option<Installation>,
}

/// What `join` finds on a host that is set up.
#[doc(hidden)]
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Installation {
    /// The proof of its token.
    pub proof: String,
    pub node_id: Option<NodeId>,
    /// The Raft cluster of a server's data.
    pub cluster: Option<ClusterId>,
    pub addresses: Vec<IpAddr>,
}

store::shows!(Installation { node_id });

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum EnrollResponse {
    Info(ClusterInfo),
    Granted(Grant),
    /// An HTTP status, and the reason.
    Failed(u16, String),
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

// Without the secrets.
store::shows!(Grant { servers });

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
