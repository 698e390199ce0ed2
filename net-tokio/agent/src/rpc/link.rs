//! Messages on a connection between two agents. They are encrypted like gossip, or have a checksum.
//!
//! Both sides begin with a head: `Qs`, the version of the format, what the connection is for, the
//! datacenter, and with encryption the ID of a key and random bytes. From protocol version 5 on,
//! the side that connects adds its node ID. Then messages follow in frames of at most 1 MiB.
//! A frame has its length, its content, and a tag or checksum. [`store::server`] says what messages
//! contain.

use std::{io, time::Duration};

use quorate_base::transport::Duplex;
use quorate_certificates::tls::{PeerCertificate, is_tls};
use quorate_core::{
    Label, NodeId,
    wire::{CHECKSUM_BYTES, Keyring, SALT_BYTES, Salt, StreamCipher, TAG_BYTES, checksum},
};
use quorate_host::{net::TcpStream, random};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter},
    sync::mpsc,
    time::timeout,
};

use crate::rpc::keys::ServerTls;

pub(crate) const MAGIC: [u8; 3] = *b"Qs\x01";
/// Handshake flag: the connecting agent only wants a certificate.
const FLAG_CERTIFICATE: u8 = 2;
/// Handshake flag: the connecting agent wants a stream, see [`Purpose::Stream`].
const FLAG_STREAM: u8 = 4;
/// Handshake flag: the handshake ends with the sender's node ID.
const FLAG_NODE_ID: u8 = 8;
/// The protocol version from which servers know [`FLAG_NODE_ID`].
pub(crate) const NODE_ID_SINCE: u8 = 5;
/// Maximum payload of a frame. Longer messages are split into several frames.
pub(crate) const FRAME_BYTES: usize = 1 << 20;
/// Bit in the length of a frame: the message goes on in the next one.
const CONTINUATION_BIT: u32 = 1 << 31;
/// Maximum size of a message. Snapshots are the largest ones.
pub(crate) const MAX_BYTES: usize = 1 << 30;
/// Maximum size of a message from an agent that is no server of this datacenter. The largest HTTP
/// body fits. It applies only under enforcement, because version 0.3.0 forwards whole snapshots.
pub(crate) const MAX_CLIENT_BYTES: usize = 64 << 20;
/// Time until a connection to a host that does not answer at all is closed.
pub(crate) const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(8);
/// A shorter [`DEAD_PEER_TIMEOUT`] within a datacenter. Giving up early pays there, because the
/// request can be retried through another server.
const LAN_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// A shorter [`DEAD_PEER_TIMEOUT`] for Raft, so that a dead connection does not delay an election
/// until sessions miss their renewal.
const RAFT_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// A longer [`DEAD_PEER_TIMEOUT`] for streams, whose receiver may write to a slow disk or client.
pub(crate) const STREAM_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(660);
/// Time limit for both sides to exchange their handshakes.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

pub(crate) struct Reader<R = ReadHalf> {
    io: BufReader<R>,
    cipher: Option<StreamCipher>,
}

pub(crate) struct Writer<W = WriteHalf> {
    io: BufWriter<W>,
    cipher: Option<StreamCipher>,
}

pub(crate) fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_owned())
}

fn salt() -> io::Result<Salt> {
    let mut salt = Salt::default();
    random::fill(&mut salt).map_err(|e| io::Error::other(e.to_string()))?;
    Ok(salt)
}

fn head(
    label: &Label,
    key: Option<([u8; 4], Salt)>,
    purpose: Purpose,
    node: Option<NodeId>,
) -> Vec<u8> {
    let text = label.as_str().as_bytes();
    let mut out = MAGIC.to_vec();
    let mark = match purpose {
        Purpose::Certificate => FLAG_CERTIFICATE,
        Purpose::Stream => FLAG_STREAM,
        Purpose::Everything | Purpose::Raft => 0,
    };
    let mark = mark | node.map_or(0, |_| FLAG_NODE_ID);
    // The length always fits into one byte, because a pool's label has at most 64 bytes.
    out.extend([u8::from(key.is_some()) | mark, u8::try_from(text.len()).unwrap_or(0)]);
    out.extend(text);
    if let Some((id, salt)) = key {
        out.extend(id);
        out.extend(salt);
    }
    out.extend(node.iter().flat_map(|id| id.as_bytes()));
    out
}

/// The label and gossip keys of a pool: the LAN pool of a datacenter, or the WAN pool.
#[derive(Clone, Copy)]
pub(crate) struct PoolCredentials<'a> {
    pub(crate) label: &'a Label,
    /// `None` if the pool is not encrypted.
    pub(crate) keys: Option<&'a Keyring>,
}

struct Head<'a> {
    pool: PoolCredentials<'a>,
    /// The ID of the gossip key that the peer uses, if it encrypts.
    key: Option<[u8; 4]>,
    salt: Salt,
    purpose: Purpose,
    node: Option<NodeId>,
}

/// Reads the peer's handshake. `allowed` limits what the peer may use the connection for.
async fn read_head<'a, R: AsyncRead + Unpin>(
    io: &mut R,
    pools: &[PoolCredentials<'a>],
    allowed: Purpose,
) -> io::Result<Head<'a>> {
    let mut start = [0; MAGIC.len() + 2];
    io.read_exact(&mut start).await?;
    let [a, b, c, mode, length] = start;
    if [a, b, c] != MAGIC {
        return Err(invalid("the other side speaks another protocol, or another version"));
    }
    let mut theirs = vec![0; usize::from(length)];
    io.read_exact(&mut theirs).await?;
    let pool = pools.iter().find(|c| c.label.as_str().as_bytes() == theirs);
    let pool = *pool.ok_or_else(|| invalid("the other agent belongs to another datacenter"))?;
    let is_encrypted = mode & 1 == 1;
    if allowed == Purpose::Certificate && mode & FLAG_CERTIFICATE == 0 {
        // `NotFound` delays the warning, because a starting agent is about to get its certificate.
        let why = "it has no certificate, which verify_incoming requires; see auto_encrypt there";
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    let accepts_plaintext = pool.keys.is_none_or(Keyring::accepts_plaintext);
    let is_accepted = if is_encrypted { pool.keys.is_some() } else { accepts_plaintext };
    if !is_accepted {
        return Err(invalid("only one of the two agents is encrypted; check -encrypt on both"));
    }
    let mut key = [0; 4];
    let mut salt = [0; SALT_BYTES];
    if is_encrypted {
        io.read_exact(&mut key).await?;
        io.read_exact(&mut salt).await?;
    }
    let id = if mode & FLAG_NODE_ID != 0 { Some(io.read_u128().await?) } else { None };
    let node = id.map(|id| NodeId::from_bytes(id.to_be_bytes()));
    let purpose = if mode & FLAG_STREAM != 0 { Purpose::Stream } else { Purpose::Everything };
    let purpose = if allowed == Purpose::Certificate { allowed } else { purpose };
    Ok(Head { pool, key: is_encrypted.then_some(key), salt, purpose, node })
}

pub(crate) enum Connection {
    Plain(TcpStream),
    Tls(Box<dyn Duplex>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// RPC requests of any kind, and Raft packets.
    Everything,
    /// Only Raft packets. The accepting side sees this as [`Purpose::Everything`].
    Raft,
    /// Only a certificate request, from an agent whose own certificate may be missing or expired.
    Certificate,
    /// The connection tunnels a byte stream, over which a server answers HTTP requests for Raft
    /// snapshots. Supported from protocol version 4 on.
    Stream,
}

/// Sets the TCP timeout after which the connection is closed if the server's host stops responding.
/// `is_near` says whether the server is in this datacenter.
pub(crate) fn set_timeout(stream: &TcpStream, purpose: Purpose, is_near: bool) {
    // If an option cannot be set, the connection still works.
    let _ = match purpose {
        Purpose::Stream => stream.set_user_timeout(STREAM_DEAD_PEER_TIMEOUT),
        Purpose::Raft => stream.set_silence_timeout(RAFT_DEAD_PEER_TIMEOUT),
        _ if is_near => stream.set_silence_timeout(LAN_DEAD_PEER_TIMEOUT),
        _ => stream.set_silence_timeout(DEAD_PEER_TIMEOUT),
    };
}

/// Starts TLS on an outgoing connection to a server of `datacenter`, if the settings require it.
pub(crate) async fn open(
    stream: TcpStream,
    tls: Option<&ServerTls>,
    datacenter: &str,
    is_near: bool,
    purpose: Purpose,
) -> io::Result<Connection> {
    let Some(tls) = tls else { return Ok(Connection::Plain(stream)) };
    let certificates = &tls.certificates;
    let name = &tls.server_name(datacenter);
    let settings = certificates.current();
    // Another datacenter that is being adopted must show its former certificate until its link.
    let knows_new_ca = tls.is_enrolled && (is_near || certificates.is_federated(datacenter));
    let opened = match purpose {
        // A certificate request uses TLS only if a CA is configured. Otherwise the gossip key
        // protects it.
        Purpose::Certificate if !settings.names_authorities() => {
            return Ok(Connection::Plain(stream));
        }
        Purpose::Certificate if knows_new_ca => {
            certificates.connect_enrolled(stream, name, true).await
        }
        Purpose::Certificate => certificates.connect_as_stranger(stream, name).await,
        _ if knows_new_ca && settings.verify_outgoing => {
            certificates.connect_enrolled(stream, name, false).await
        }
        // Servers that still await their certificates connect without TLS, because a new cluster
        // needs a quorum to create its CA.
        Purpose::Everything | Purpose::Raft | Purpose::Stream
            if settings.verify_outgoing
                && !(settings.admits_applicants && certificates.are_awaited()) =>
        {
            certificates.connect(stream, name).await
        }
        _ => return Ok(Connection::Plain(stream)),
    };
    let opened = opened.map_err(|e| match e.kind() {
        io::ErrorKind::UnexpectedEof => invalid("it does not speak TLS; give it a certificate"),
        _ => e,
    });
    opened.map(Connection::Tls)
}

/// Accepts TLS on an incoming connection if the peer starts it. Also returns whether the peer may
/// do everything, or only request a certificate, and the peer's verified certificate. `has_key`
/// says whether gossip is encrypted.
pub(crate) async fn accept(
    stream: TcpStream,
    tls: Option<&ServerTls>,
    has_key: bool,
) -> io::Result<(Connection, Purpose, Option<PeerCertificate>)> {
    let _ = stream.set_silence_timeout(DEAD_PEER_TIMEOUT);
    let everything = |stream| Ok((Connection::Plain(stream), Purpose::Everything, None));
    let Some(ServerTls { certificates, .. }) = tls else { return everything(stream) };
    let settings = certificates.current();
    if is_tls(&stream).await? {
        let (stream, peer) = certificates.accept_peer(stream).await?;
        let is_known = peer.is_some() || !settings.verify_incoming;
        let purpose = if is_known { Purpose::Everything } else { Purpose::Certificate };
        return Ok((Connection::Tls(stream), purpose, peer));
    }
    if !settings.verify_incoming || certificates.are_awaited() {
        return everything(stream);
    }
    if settings.admits_applicants && has_key {
        return Ok((Connection::Plain(stream), Purpose::Certificate, None));
    }
    Err(invalid("it has no TLS, which verify_incoming requires"))
}

/// Runs the handshake on an outgoing connection. `node` is this agent's ID. It must be `None` if
/// the peer's protocol version is below [`NODE_ID_SINCE`].
pub(crate) async fn begin(
    connection: Connection,
    label: &Label,
    keys: Option<&Keyring>,
    purpose: Purpose,
    node: Option<NodeId>,
) -> io::Result<(Reader, Writer)> {
    let (mut rd, mut wr) = halves(connection);
    let own = salt()?;
    let keys = keys.filter(|keys| !keys.sends_plaintext());
    let key = keys.and_then(|keys| keys.keys().next());
    let exchange = async {
        wr.io.write_all(&head(label, key.map(|key| (key.id().0, own)), purpose, node)).await?;
        wr.flush().await?;
        read_head(&mut rd.io, &[PoolCredentials { label, keys }], Purpose::Everything).await
    };
    let theirs = timeout(HANDSHAKE_TIMEOUT, exchange).await??.salt;
    (wr.cipher, rd.cipher) = key.map(|key| StreamCipher::pair(key, &own, &theirs)).unzip();
    Ok((rd, wr))
}

/// Runs the handshake on an incoming connection. The peer must belong to one of `pools`, and
/// `purpose` limits what it may ask for. `admit` gets the label and node ID that the peer claims,
/// and can refuse it. Also returns the label of the peer's pool, and the connection's purpose.
pub(crate) async fn answer<'a, F: Future<Output = io::Result<()>>>(
    connection: Connection,
    pools: &[PoolCredentials<'a>],
    purpose: Purpose,
    admit: impl FnOnce(&'a Label, Option<NodeId>) -> F,
) -> io::Result<(Reader, Writer, &'a Label, Purpose)> {
    let (mut rd, mut wr) = halves(connection);
    let own = salt()?;
    let exchange = async {
        let theirs = read_head(&mut rd.io, pools, purpose).await?;
        let key = theirs.pool.keys.zip(theirs.key).map(|(keys, id)| {
            let key = keys.keys().find(|key| key.id().0 == id);
            key.ok_or_else(|| invalid("the other agent uses an unknown key"))
        });
        let key = key.transpose()?;
        admit(theirs.pool.label, theirs.node).await?;
        let own_key = key.map(|key| (key.id().0, own));
        wr.io.write_all(&head(theirs.pool.label, own_key, Purpose::Everything, None)).await?;
        wr.flush().await?;
        io::Result::Ok((key, theirs))
    };
    let (key, theirs) = timeout(HANDSHAKE_TIMEOUT, exchange).await??;
    (rd.cipher, wr.cipher) = key.map(|key| StreamCipher::pair(key, &theirs.salt, &own)).unzip();
    Ok((rd, wr, theirs.pool.label, theirs.purpose))
}

/// Splits a connection into a reader and a writer, which get their ciphers after the handshake.
fn halves(connection: Connection) -> (Reader, Writer) {
    let (rd, wr): (ReadHalf, WriteHalf) = match connection {
        Connection::Plain(stream) => {
            let (rd, wr) = stream.into_split();
            (rd, wr)
        }
        Connection::Tls(stream) => {
            let (rd, wr) = tokio::io::split(stream);
            (Box::new(rd), Box::new(wr))
        }
    };
    let rd = Reader { io: BufReader::new(rd), cipher: None };
    (rd, Writer { io: BufWriter::new(wr), cipher: None })
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    /// Sends a message. It may stay in a buffer until [`Writer::flush`].
    pub(crate) async fn send(&mut self, mut bytes: Vec<u8>) -> io::Result<()> {
        let count = bytes.len().div_ceil(FRAME_BYTES).max(1);
        for n in 0..count {
            let end = bytes.len().min((n + 1) * FRAME_BYTES);
            let body = &mut bytes[n * FRAME_BYTES..end];
            let more = if n + 1 < count { CONTINUATION_BIT } else { 0 };
            let length = (u32::try_from(body.len()).unwrap_or(0) | more).to_le_bytes();
            self.io.write_all(&length).await?;
            let tag = self.cipher.as_mut().map(|cipher| cipher.encrypt(&length, body));
            self.io.write_all(body).await?;
            match tag {
                Some(tag) => self.io.write_all(&tag).await?,
                None => self.io.write_all(&checksum(body)).await?,
            }
        }
        Ok(())
    }

    /// Sends `next`, and then each item from the queue until it is closed. Items that are already
    /// queued share one flush.
    pub(crate) async fn send_all<T>(
        &mut self,
        mut next: Option<T>,
        queue: &mut mpsc::Receiver<T>,
        mut encode: impl FnMut(T) -> Vec<u8>,
    ) -> io::Result<()> {
        while let Some(item) = next {
            self.send(encode(item)).await?;
            next = queue.try_recv().ok();
            if next.is_none() {
                self.flush().await?;
                next = queue.recv().await;
            }
        }
        Ok(())
    }

    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        self.io.flush().await
    }

    /// Shuts down the sending half of the connection.
    pub(crate) async fn finish(&mut self) -> io::Result<()> {
        self.io.shutdown().await
    }
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Receives the next message. Not cancel safe.
    pub(crate) async fn receive(&mut self) -> io::Result<Vec<u8>> {
        self.receive_up_to(MAX_BYTES).await
    }

    pub(crate) async fn receive_up_to(&mut self, limit: usize) -> io::Result<Vec<u8>> {
        let mut message = Vec::new();
        loop {
            let mut length = [0; 4];
            self.io.read_exact(&mut length).await?;
            let number = u32::from_le_bytes(length);
            let size = (number & !CONTINUATION_BIT) as usize;
            if size > FRAME_BYTES || message.len() + size > limit {
                return Err(invalid("a frame is too large"));
            }
            let at = message.len();
            message.resize(at + size, 0);
            self.io.read_exact(&mut message[at..]).await?;
            let is_intact = match &mut self.cipher {
                Some(cipher) => {
                    let mut tag = [0; TAG_BYTES];
                    self.io.read_exact(&mut tag).await?;
                    cipher.decrypt(&length, &mut message[at..], &tag)
                }
                None => {
                    let mut sum = [0; CHECKSUM_BYTES];
                    self.io.read_exact(&mut sum).await?;
                    sum == checksum(&message[at..])
                }
            };
            if !is_intact {
                return Err(invalid("a frame is damaged"));
            }
            if number & CONTINUATION_BIT == 0 {
                return Ok(message);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_head_names_its_node_as_in_version_0_5_0() {
        let label = Label::new("dc1").unwrap();
        let node = Some(NodeId::from_bytes([2; 16]));
        let kept = [&b"Qs\x01\x08\x03dc1"[..], &[2; 16]].concat();
        assert_eq!(head(&label, None, Purpose::Everything, node), kept);
        let pools = [PoolCredentials { label: &label, keys: None }];
        let read = read_head(&mut &kept[..], &pools, Purpose::Everything).await.unwrap();
        assert_eq!(read.node, node);
    }

    #[tokio::test]
    async fn the_limit_of_a_message_holds_for_all_its_frames() {
        let limit = 2 * FRAME_BYTES;
        let mut writer = Writer { io: BufWriter::new(Vec::new()), cipher: None };
        for bytes in [limit, limit + 1] {
            writer.send(vec![7; bytes]).await.unwrap();
        }
        writer.flush().await.unwrap();
        let mut reader = Reader { io: BufReader::new(&writer.io.get_ref()[..]), cipher: None };
        assert_eq!(reader.receive_up_to(limit).await.unwrap().len(), limit);
        assert_eq!(
            reader.receive_up_to(limit).await.unwrap_err().to_string(),
            "a frame is too large"
        );
    }

    #[tokio::test]
    async fn a_frame_above_1_mib_is_refused_before_it_arrives() {
        for (bytes, want) in [
            (1_u32 << 20, io::ErrorKind::UnexpectedEof),
            ((1 << 20) + 1, io::ErrorKind::InvalidData),
        ] {
            let length = bytes.to_le_bytes();
            let mut reader = Reader { io: BufReader::new(&length[..]), cipher: None };
            assert_eq!(reader.receive().await.unwrap_err().kind(), want);
        }
    }
}
