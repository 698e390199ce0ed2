//! Messages on a connection between two agents. They are encrypted like gossip, or have a checksum.
//!
//! Both sides begin with a head: `Qs`, the version of the format, what the connection is for, the
//! datacenter, and with encryption the ID of a key and random bytes. From protocol version 5 on,
//! the side that connects adds its node ID. Then messages follow in frames of at most 1 MiB.
//! A frame has its length, its content, and a tag or checksum. [`store::server`] says what messages
//! contain.

use std::{io, time::Duration};

use quorate_base::transport::Duplex;
use quorate_certificates::tls::is_tls;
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
/// In the head: this side only wants a certificate.
const FLAG_CERTIFICATE: u8 = 2;
/// In the head: this side wants a stream, see [`Purpose::Stream`].
const FLAG_STREAM: u8 = 4;
/// In the head: it ends with a node ID.
const FLAG_NODE_ID: u8 = 8;
/// The protocol version from which servers know [`FLAG_NODE_ID`].
pub(crate) const NODE_ID_SINCE: u8 = 5;
/// Size of the content of a frame.
pub(crate) const FRAME_BYTES: usize = 1 << 20;
/// Bit in the length of a frame: the message goes on in the next one.
const CONTINUATION_BIT: u32 = 1 << 31;
/// Maximum size of a message. Snapshots are the largest ones.
pub(crate) const MAX_BYTES: usize = 1 << 30;
/// Time until a connection to a host that does not answer at all is closed.
pub(crate) const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(8);
/// The same for requests within a datacenter, which another server can forward.
const LAN_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(4);
/// The same for Raft packets. The election that follows must end before a session is overdue.
const RAFT_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for streams, whose other side may write to a slow disk or to a slow client.
pub(crate) const STREAM_DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(660);
/// Time for the heads.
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
    // A label has at most 64 bytes.
    out.extend([u8::from(key.is_some()) | mark, u8::try_from(text.len()).unwrap_or(0)]);
    out.extend(text);
    if let Some((id, salt)) = key {
        out.extend(id);
        out.extend(salt);
    }
    out.extend(node.iter().flat_map(|id| id.as_bytes()));
    out
}

/// Agents that speak with each other: those of a datacenter, or the servers of all datacenters.
#[derive(Clone, Copy)]
pub(crate) struct PoolCredentials<'a> {
    pub(crate) label: &'a Label,
    /// `None`: they do not encrypt.
    pub(crate) keys: Option<&'a Keyring>,
}

struct Head<'a> {
    circle: PoolCredentials<'a>,
    /// The ID of its key.
    key: [u8; 4],
    salt: Salt,
    purpose: Purpose,
    node: Option<NodeId>,
}

/// Reads the other side's head. `allowed`: what it may want.
async fn read_head<'a, R: AsyncRead + Unpin>(
    io: &mut R,
    circles: &[PoolCredentials<'a>],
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
    let circle = circles.iter().find(|c| c.label.as_str().as_bytes() == theirs);
    let circle = *circle.ok_or_else(|| invalid("the other agent belongs to another datacenter"))?;
    let is_encrypted = circle.keys.is_some();
    if allowed == Purpose::Certificate && mode & FLAG_CERTIFICATE == 0 {
        // An agent that has just started is about to get one.
        let why = "it has no certificate, which verify_incoming requires; see auto_encrypt there";
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    if (mode & 1 == 1) != is_encrypted {
        return Err(invalid("only one of the two agents is encrypted; check -encrypt on both"));
    }
    let (mut key, mut salt) = ([0; 4], [0; SALT_BYTES]);
    if is_encrypted {
        io.read_exact(&mut key).await?;
        io.read_exact(&mut salt).await?;
    }
    let id = if mode & FLAG_NODE_ID != 0 { Some(io.read_u128().await?) } else { None };
    let node = id.map(|id| NodeId::from_bytes(id.to_be_bytes()));
    let purpose = if mode & FLAG_STREAM != 0 { Purpose::Stream } else { Purpose::Everything };
    let purpose = if allowed == Purpose::Certificate { allowed } else { purpose };
    Ok(Head { circle, key, salt, purpose, node })
}

pub(crate) enum Connection {
    Plain(TcpStream),
    Tls(Box<dyn Duplex>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Requests and packets.
    Everything,
    /// Only packets. For the other side, it is the same as [`Purpose::Everything`].
    Raft,
    /// This agent wants a certificate. The one that it has may have expired.
    Certificate,
    /// The messages are parts of a stream, over which a server answers HTTP requests for snapshots.
    /// Members know it from protocol version 4 on.
    Stream,
}

/// Lets a connection to a server end if that is silent. `is_near`: it is in this datacenter.
pub(crate) fn set_timeout(stream: &TcpStream, purpose: Purpose, is_near: bool) {
    // If an option cannot be set, the connection still works.
    let _ = match purpose {
        Purpose::Stream => stream.set_user_timeout(STREAM_DEAD_PEER_TIMEOUT),
        Purpose::Raft => stream.set_silence_timeout(RAFT_DEAD_PEER_TIMEOUT),
        _ if is_near => stream.set_silence_timeout(LAN_DEAD_PEER_TIMEOUT),
        _ => stream.set_silence_timeout(DEAD_PEER_TIMEOUT),
    };
}

/// Protects a connection that this side has opened to a server of `datacenter`, if the operator
/// wants it.
pub(crate) async fn open(
    stream: TcpStream,
    tls: Option<&ServerTls>,
    datacenter: &str,
    purpose: Purpose,
) -> io::Result<Connection> {
    let Some(tls) = tls else { return Ok(Connection::Plain(stream)) };
    let (certificates, name) = (&tls.certificates, &tls.server_name(datacenter));
    let settings = certificates.settings();
    let opened = match purpose {
        // Without a CA of the operator, the key of gossip protects the request.
        Purpose::Certificate if settings.names_authorities() => {
            certificates.connect_as_stranger(stream, name).await
        }
        // The servers of a new cluster need each other to make the CA.
        Purpose::Everything | Purpose::Raft | Purpose::Stream
            if settings.verify_outgoing
                && (tls.is_enrolled
                    || !(settings.admits_applicants && certificates.are_awaited())) =>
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

/// Protects a connection that the other side has opened. Also returns whether it may do everything,
/// or only ask for a certificate. `has_key`: it has to know a key of gossip.
pub(crate) async fn accept(
    stream: TcpStream,
    tls: Option<&ServerTls>,
    has_key: bool,
) -> io::Result<(Connection, Purpose)> {
    let _ = stream.set_silence_timeout(DEAD_PEER_TIMEOUT);
    let everything = |stream| Ok((Connection::Plain(stream), Purpose::Everything));
    let Some(ServerTls { certificates, .. }) = tls else { return everything(stream) };
    let settings = certificates.settings();
    if is_tls(&stream).await? {
        let (stream, is_known) = certificates.accept(stream).await?;
        let purpose = if is_known { Purpose::Everything } else { Purpose::Certificate };
        return Ok((Connection::Tls(stream), purpose));
    }
    if !settings.verify_incoming || certificates.are_awaited() {
        return everything(stream);
    }
    if settings.admits_applicants && has_key {
        return Ok((Connection::Plain(stream), Purpose::Certificate));
    }
    Err(invalid("it has no TLS, which verify_incoming requires"))
}

/// Begins a connection that this side has opened. `purpose`: what it is for. `node`: this agent, if
/// the other side knows [`NODE_ID_SINCE`].
pub(crate) async fn begin(
    connection: Connection,
    label: &Label,
    keys: Option<&Keyring>,
    purpose: Purpose,
    node: Option<NodeId>,
) -> io::Result<(Reader, Writer)> {
    let (mut rd, mut wr) = halves(connection);
    let own = salt()?;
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

/// Begins a connection that the other side has opened. `circles`: to which it may belong. Returns
/// the label of its circle and what it wants, too. `purpose`: what it may want. `admit` gets the
/// label and the node that the other side names, and can refuse it.
pub(crate) async fn answer<'a, F: Future<Output = io::Result<()>>>(
    connection: Connection,
    circles: &[PoolCredentials<'a>],
    purpose: Purpose,
    admit: impl FnOnce(&'a Label, Option<NodeId>) -> F,
) -> io::Result<(Reader, Writer, &'a Label, Purpose)> {
    let (mut rd, mut wr) = halves(connection);
    let own = salt()?;
    let exchange = async {
        let theirs = read_head(&mut rd.io, circles, purpose).await?;
        let key = theirs.circle.keys.map(|keys| {
            let key = keys.keys().find(|key| key.id().0 == theirs.key);
            key.ok_or_else(|| invalid("the other agent uses an unknown key"))
        });
        let key = key.transpose()?;
        admit(theirs.circle.label, theirs.node).await?;
        let own_key = key.map(|key| (key.id().0, own));
        wr.io.write_all(&head(theirs.circle.label, own_key, Purpose::Everything, None)).await?;
        wr.flush().await?;
        io::Result::Ok((key, theirs))
    };
    let (key, theirs) = timeout(HANDSHAKE_TIMEOUT, exchange).await??;
    (rd.cipher, wr.cipher) = key.map(|key| StreamCipher::pair(key, &theirs.salt, &own)).unzip();
    Ok((rd, wr, theirs.circle.label, theirs.purpose))
}

/// They get their ciphers after the heads.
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

    /// Sends `next`, and then a queue until it is closed. Items that wait share one flush.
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

    /// Says that nothing follows.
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
        let (label, node) = (Label::new("dc1").unwrap(), Some(NodeId::from_bytes([2; 16])));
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
