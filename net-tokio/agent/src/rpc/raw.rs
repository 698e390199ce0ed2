//! A connection to the server port without an agent behind it, for tests of what servers refuse.

use std::{io, net::SocketAddr};

use quorate_certificates::tls::Certificates;
use quorate_core::{Label, NodeId};
use quorate_host::net::TcpStream;
use store::replica::Packet;

pub use super::enroll::{Candidate, EnrollRequest, EnrollResponse};
use super::{
    enroll,
    keys::Keys,
    link::{self, Purpose, Reader, Writer, invalid},
    message::{Request, Response, decode_response, encode_host, encode_packet, encode_request},
};

/// Sends one request of the enrollment protocol, which has a connection for each.
pub async fn ask_to_enroll(
    to: SocketAddr,
    trusted: &Certificates,
    request: &EnrollRequest,
) -> io::Result<EnrollResponse> {
    let mut stream = trusted.connect_as_stranger(TcpStream::connect(to).await?, "server").await?;
    enroll::send(&mut stream, request).await?;
    enroll::receive(&mut stream).await
}

/// A connection on which the caller chooses every message.
pub struct RawConnection {
    rd: Reader,
    wr: Writer,
}

store::shows!(RawConnection {});

impl RawConnection {
    /// Connects as the member `node`, and shows the host token in `keys` if there is one.
    pub async fn open(
        to: SocketAddr,
        keys: &Keys,
        label: &Label,
        node: NodeId,
    ) -> io::Result<Self> {
        Self::open_in(label.as_str(), to, keys, label, node).await
    }

    /// Like [`Self::open`], for a pool whose `label` is not the name of the server's datacenter.
    pub async fn open_in(
        datacenter: &str,
        to: SocketAddr,
        keys: &Keys,
        label: &Label,
        node: NodeId,
    ) -> io::Result<Self> {
        Self::open_for(Purpose::Everything, datacenter, to, keys, label, node).await
    }

    /// Like [`Self::open`], as an agent that shows no certificate, and wants one.
    pub async fn open_as_applicant(
        to: SocketAddr,
        keys: &Keys,
        label: &Label,
        node: NodeId,
    ) -> io::Result<Self> {
        Self::open_for(Purpose::Certificate, label.as_str(), to, keys, label, node).await
    }

    async fn open_for(
        purpose: Purpose,
        datacenter: &str,
        to: SocketAddr,
        keys: &Keys,
        label: &Label,
        node: NodeId,
    ) -> io::Result<Self> {
        let stream = TcpStream::connect(to).await?;
        let connection = link::open(stream, keys.tls(), datacenter, true, purpose).await?;
        let ring = keys.get();
        let (rd, mut wr) =
            link::begin(connection, label, ring.as_ref(), purpose, Some(node)).await?;
        if let Some(token) = keys.host_token() {
            wr.send(encode_host(token)).await?;
        }
        Ok(Self { rd, wr })
    }

    /// Sends a Raft packet together with the next requests.
    pub async fn queue_packet(&mut self, packet: &Packet) -> io::Result<()> {
        self.wr.send(encode_packet(packet)).await
    }

    /// Sends all requests at once, and returns their responses in the same order.
    pub async fn ask(&mut self, requests: &[Request]) -> io::Result<Vec<Response>> {
        for (number, request) in (0..).zip(requests) {
            self.wr.send(encode_request(number, request)).await?;
        }
        self.wr.flush().await?;
        let mut all = Vec::new();
        while all.len() < requests.len() {
            let response = decode_response(&self.rd.receive().await?);
            all.push(response.ok_or_else(|| invalid("a response has no number"))?);
        }
        all.sort_by_key(|(number, _)| *number);
        Ok(all.into_iter().map(|(_, response)| response).collect())
    }
}
