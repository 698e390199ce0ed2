//! Packet headers, checksums, and the framing of streams.

use alloc::{borrow::Cow, vec::Vec};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    encryption::{
        self, DecryptError, ENCRYPTION_HEAD_BYTES, Encryptor, KeyId, Keyring, SALT_BYTES, Salt,
        StreamCipher, TAG_BYTES,
    },
    message::Message,
    seal::Seal,
    strict::MessageError,
};
use crate::identity::Label;

/// First byte of every packet.
const MAGIC: u8 = b'Q';
/// Version of the format that this code speaks.
const FORMAT: u8 = 1;
/// Mode of packets that are protected by a checksum only.
const MODE_PLAIN: u8 = 0;
/// Mode of encrypted packets.
const MODE_ENCRYPTED: u8 = 1;
/// Size of a checksum in bytes.
pub const CHECKSUM_BYTES: usize = 4;
/// Maximum size of a stream's frame in bytes, tag and body.
pub const MAX_FRAME_BYTES: usize = 256 * 1024;

/// Why a packet or stream is not for this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeadError {
    /// The packet belongs to another protocol, or to another version of the wire format.
    #[error("not a packet of this protocol and format version")]
    NotOurs,
    /// The packet belongs to another datacenter.
    #[error("a packet of another datacenter")]
    Label,
    /// The packet was damaged on the way.
    #[error("the checksum does not match")]
    Checksum,
    /// The packet was encrypted with an unknown key or changed on the way, or only one side is
    /// encrypted.
    #[error("not encrypted with a key of this agent")]
    Key,
    /// The packet was received before.
    #[error("the packet was received before")]
    Replay,
}

/// The checksum of a stream's frame: half of its XXH3. It detects damage, not forgery.
pub fn checksum(frame: &[u8]) -> [u8; CHECKSUM_BYTES] {
    lower_half(xxh3_64(frame))
}

/// The checksum of a datagram. It is stored between `head` and `body`.
fn datagram_checksum(head: &[u8], body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    lower_half(xxh3_64(head).rotate_left(32) ^ xxh3_64(body))
}

const fn lower_half(hash: u64) -> [u8; CHECKSUM_BYTES] {
    let [a, b, c, d, ..] = hash.to_le_bytes();
    [a, b, c, d]
}

fn head(mode: u8, label: &Label) -> Vec<u8> {
    let text = label.as_str().as_bytes();
    // The length fits into one byte, because a label has at most 64 bytes.
    let len = u8::try_from(text.len()).unwrap_or(u8::MAX);
    [MAGIC, FORMAT, mode, len].iter().chain(text).copied().collect()
}

/// The first bytes of an unencrypted stream, in each direction.
pub fn stream_head(label: &Label) -> Vec<u8> {
    head(MODE_PLAIN, label)
}

/// The first bytes of an encrypted stream: the key to use, and this side's part of the stream keys.
pub fn encrypted_stream_head(label: &Label, key: KeyId, salt: &Salt) -> Vec<u8> {
    [&head(MODE_ENCRYPTED, label)[..], &key.0, salt].concat()
}

/// Splits the head off: (whether the packet is encrypted, label, rest).
fn split_head(bytes: &[u8]) -> Result<(bool, &[u8], &[u8]), HeadError> {
    let [MAGIC, FORMAT, mode @ (MODE_PLAIN | MODE_ENCRYPTED), len, rest @ ..] = bytes else {
        return Err(HeadError::NotOurs);
    };
    if usize::from(*len) > Label::MAX || *len == 0 {
        return Err(HeadError::NotOurs);
    }
    let (label, rest) = rest.split_at_checked(usize::from(*len)).ok_or(HeadError::NotOurs)?;
    Ok((*mode == MODE_ENCRYPTED, label, rest))
}

/// Protects a node's datagrams, by a checksum or by encryption.
#[derive(Debug)]
pub struct Envelope {
    label: Label,
    plain_head: Vec<u8>,
    encrypted_head: Vec<u8>,
    encryptor: Option<Encryptor>,
}

impl Envelope {
    /// Creates an envelope for the datacenter `label`. Without an encryptor, it uses checksums.
    pub fn new(label: Label, encryptor: Option<Encryptor>) -> Self {
        let plain_head = head(MODE_PLAIN, &label);
        Self { plain_head, encrypted_head: head(MODE_ENCRYPTED, &label), label, encryptor }
    }

    /// The encryption state, if the node is encrypted.
    pub const fn encryptor(&self) -> Option<&Encryptor> {
        self.encryptor.as_ref()
    }

    /// Mutable access to the encryption state, if the node is encrypted.
    pub const fn encryptor_mut(&mut self) -> Option<&mut Encryptor> {
        self.encryptor.as_mut()
    }

    /// Number of bytes that [`Envelope::begin`] writes at most, whichever key is the primary one.
    pub(crate) const fn header(&self) -> usize {
        self.plain_head.len()
            + if self.encryptor.is_some() { ENCRYPTION_HEAD_BYTES } else { CHECKSUM_BYTES }
    }

    /// Number of bytes that [`Envelope::finish`] appends at most.
    pub const fn trailer(&self) -> usize {
        if self.encryptor.is_some() { TAG_BYTES } else { 0 }
    }

    /// Begins a datagram. Append messages, then call [`Envelope::finish`].
    pub fn begin(&mut self, out: &mut Vec<u8>) {
        match self.encryptor.as_mut().filter(|e| !e.ring().sends_plaintext()) {
            None => begin_datagram(&self.plain_head, out),
            Some(e) => {
                out.clear();
                out.extend_from_slice(&self.encrypted_head);
                e.begin(out);
            }
        }
    }

    /// Protects a datagram that began with [`Envelope::begin`].
    pub fn finish(&self, out: &mut Vec<u8>) {
        match self.encryptor.as_ref().filter(|e| !e.ring().sends_plaintext()) {
            None => finish_datagram(&self.plain_head, out),
            Some(e) => e.finish(self.encrypted_head.len() + ENCRYPTION_HEAD_BYTES, out),
        }
    }

    /// Checks a datagram, decrypts it if necessary, and returns its messages, still encoded.
    ///
    /// # Errors
    /// [`HeadError`]: the packet is not for this node, or it was damaged, forged or replayed.
    pub fn open<'a>(&mut self, bytes: &'a [u8]) -> Result<Cow<'a, [u8]>, HeadError> {
        let Some(encryptor) = &mut self.encryptor else {
            return open_datagram(&self.label, bytes).map(Cow::Borrowed);
        };
        let (encrypted, label, rest) = split_head(bytes)?;
        if !encrypted && encryptor.ring().accepts_plaintext() {
            return open_datagram(&self.label, bytes).map(Cow::Borrowed);
        } else if !encrypted {
            return Err(HeadError::Key);
        }
        if label != self.label.as_str().as_bytes() {
            return Err(HeadError::Label);
        }
        let head = bytes.len() - rest.len() + ENCRYPTION_HEAD_BYTES;
        let mut opened = bytes.to_vec();
        encryptor.open(head, &mut opened).map_err(|e| match e {
            DecryptError::Key => HeadError::Key,
            DecryptError::Replay => HeadError::Replay,
        })?;
        Ok(Cow::Owned(opened.split_off(head)))
    }
}

/// The messages of a datagram, for traces. Replay protection does not apply.
pub fn peek_datagram(ring: Option<&Keyring>, bytes: &[u8]) -> Option<Vec<u8>> {
    let (encrypted, _, rest) = split_head(bytes).ok()?;
    if !encrypted {
        return rest.get(CHECKSUM_BYTES..).map(<[u8]>::to_vec);
    }
    let head = bytes.len() - rest.len() + ENCRYPTION_HEAD_BYTES;
    let mut out = bytes.to_vec();
    if !encryption::peek(ring?, head, &mut out) {
        return None;
    }
    Some(out.split_off(head))
}

/// Begins an unencrypted datagram. Append messages, then call [`finish_datagram`].
pub fn begin_datagram(head: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(head);
    out.extend_from_slice(&[0; CHECKSUM_BYTES]);
}

/// Fills in the checksum of a datagram that begins with `head`.
pub fn finish_datagram(head: &[u8], out: &mut [u8]) {
    let (front, body) = out.split_at_mut(head.len() + CHECKSUM_BYTES);
    front[head.len()..].copy_from_slice(&datagram_checksum(head, body));
}

/// Checks an unencrypted datagram and returns its messages, still encoded.
///
/// # Errors
/// [`HeadError`]: the packet is not for this datacenter, or it was damaged.
pub fn open_datagram<'a>(label: &Label, bytes: &'a [u8]) -> Result<&'a [u8], HeadError> {
    let (encrypted, theirs, rest) = split_head(bytes)?;
    if encrypted {
        return Err(HeadError::Key);
    }
    let (sum, body) = rest.split_at_checked(CHECKSUM_BYTES).ok_or(HeadError::NotOurs)?;
    let head = &bytes[..bytes.len() - rest.len()];
    if datagram_checksum(head, body) != sum {
        return Err(HeadError::Checksum);
    }
    if theirs != label.as_str().as_bytes() {
        return Err(HeadError::Label);
    }
    Ok(body)
}

/// Appends a message to a datagram.
pub fn append_message(m: &Message, out: &mut Vec<u8>) {
    append_body(m.tag(), |out| m.encode_body(out), out);
}

pub(super) fn append_body(tag: u8, encode: impl FnOnce(&mut Vec<u8>), out: &mut Vec<u8>) {
    let at = out.len();
    out.extend_from_slice(&[tag, 0, 0]);
    encode(out);
    let len = u16::try_from(out.len() - at - 3).unwrap_or(u16::MAX);
    out[at + 1..at + 3].copy_from_slice(&len.to_le_bytes());
}

/// Appends a message to an unencrypted stream.
pub fn append_frame(m: &Message, out: &mut Vec<u8>) {
    append_plain(m.tag(), |out| m.encode_body(out), out);
}

pub(super) fn append_plain(tag: u8, encode: impl FnOnce(&mut Vec<u8>), out: &mut Vec<u8>) {
    let at = out.len();
    out.extend_from_slice(&[0; 4 + CHECKSUM_BYTES]);
    out.push(tag);
    encode(out);
    let body = at + 4 + CHECKSUM_BYTES;
    let len = u32::try_from(out.len() - body).unwrap_or(u32::MAX);
    let sum = checksum(&out[body..]);
    out[at..at + 4].copy_from_slice(&len.to_le_bytes());
    out[at + 4..body].copy_from_slice(&sum);
}

/// Appends a message to an encrypted stream.
pub fn append_encrypted_frame(m: &Message, cipher: &mut StreamCipher, out: &mut Vec<u8>) {
    append_encrypted(m.tag(), |out| m.encode_body(out), cipher, out);
}

pub(super) fn append_encrypted(
    tag: u8,
    encode: impl FnOnce(&mut Vec<u8>),
    cipher: &mut StreamCipher,
    out: &mut Vec<u8>,
) {
    let at = out.len();
    out.extend_from_slice(&[0; 4]);
    out.push(tag);
    encode(out);
    let body = at + 4;
    let len = u32::try_from(out.len() - body).unwrap_or(u32::MAX).to_le_bytes();
    out[at..body].copy_from_slice(&len);
    let tag = cipher.encrypt(&len, &mut out[body..]);
    out.extend_from_slice(&tag);
}

/// Splits a stream into messages. Parsed bytes are removed only when they make up half of the
/// buffer, so that many small frames in one read do not each cause a copy of the rest.
#[derive(Debug, Default)]
pub struct FrameReader {
    buf: Vec<u8>,
    /// Number of bytes at the front of `buf` that are parsed already.
    taken: usize,
    /// Total number of bytes that compacting `buf` has copied, so that a test can check the cost.
    #[cfg(test)]
    moved: usize,
    label: Option<Vec<u8>>,
    /// From the head of an encrypted stream: the key, and the other side's part of the stream keys.
    key: Option<(KeyId, Salt)>,
    cipher: Option<StreamCipher>,
    /// The latest seal, until it is taken.
    seal: Option<Seal>,
}

impl FrameReader {
    /// Adds received bytes.
    pub fn push(&mut self, bytes: &[u8]) {
        self.buf.extend_from_slice(bytes);
    }

    /// Number of received bytes that are not parsed yet.
    pub const fn buffered(&self) -> usize {
        self.buf.len() - self.taken
    }

    /// The other side's datacenter, or `None` until its stream header is complete.
    ///
    /// # Errors
    /// Fails with [`HeadError::NotOurs`] if the stream does not begin with a header of this
    /// protocol.
    pub fn label(&mut self) -> Result<Option<&[u8]>, HeadError> {
        if self.label.is_none() {
            let known: &[u8] = &[MAGIC, FORMAT];
            let n = self.buf.len().min(known.len());
            let mode = self.buf.get(2).copied().unwrap_or(MODE_PLAIN);
            if self.buf[..n] != known[..n] || mode > MODE_ENCRYPTED {
                return Err(HeadError::NotOurs);
            }
            let Some(&len) = self.buf.get(3) else { return Ok(None) };
            if len == 0 || usize::from(len) > Label::MAX {
                return Err(HeadError::NotOurs);
            }
            let label_end = 4 + usize::from(len);
            let end = label_end + if mode == MODE_ENCRYPTED { 4 + SALT_BYTES } else { 0 };
            if self.buf.len() < end {
                return Ok(None);
            }
            let rest = self.buf.split_off(end);
            let head = core::mem::replace(&mut self.buf, rest);
            self.key = head[label_end..].split_first_chunk::<4>().and_then(|(key, salt)| {
                salt.first_chunk::<SALT_BYTES>().map(|salt| (KeyId(*key), *salt))
            });
            self.label = Some(head[4..label_end].to_vec());
        }
        Ok(self.label.as_deref())
    }

    /// Key ID and salt from the head of an encrypted stream.
    pub const fn key(&self) -> Option<(KeyId, Salt)> {
        self.key
    }

    /// Decrypts everything after the head with this cipher.
    pub fn decrypt_with(&mut self, cipher: StreamCipher) {
        self.cipher = Some(cipher);
    }

    /// Takes the seal that preceded the latest message. Call it after each message.
    pub const fn take_seal(&mut self) -> Option<Seal> {
        self.seal.take()
    }

    /// Consumes the next `n` bytes of the buffer.
    fn take(&mut self, n: usize) {
        self.taken += n;
        debug_assert!(self.taken <= self.buf.len());
        if self.taken * 2 >= self.buf.len() {
            #[cfg(test)]
            {
                self.moved += self.buf.len() - self.taken;
            }
            self.buf.drain(..self.taken);
            self.taken = 0;
        }
    }

    /// The next message, or `None` until it is complete. Unknown tags are skipped.
    ///
    /// # Errors
    /// [`MessageError`]: a frame is too long, damaged or invalid.
    pub fn next_message(&mut self) -> Result<Option<Message>, MessageError> {
        loop {
            let sum = if self.cipher.is_some() { 0 } else { CHECKSUM_BYTES };
            let tag = if self.cipher.is_some() { TAG_BYTES } else { 0 };
            let buf = &mut self.buf[self.taken..];
            let Some((&bytes, rest)) = buf.split_first_chunk::<4>() else { return Ok(None) };
            let len = u32::from_le_bytes(bytes) as usize;
            if len == 0 || len > MAX_FRAME_BYTES {
                return Err(MessageError::Truncated);
            }
            if rest.len() < sum + len + tag {
                return Ok(None);
            }
            let (body, rest) = buf[4 + sum..].split_at_mut(len);
            if let Some(cipher) = &mut self.cipher
                && !cipher.decrypt(&bytes, body, &rest[..tag])
            {
                return Err(MessageError::Encrypted);
            }
            let frame = &buf[4 + sum..][..len];
            let head = &buf[4..4 + sum];
            if sum > 0 && checksum(frame) != head {
                return Err(MessageError::Body(frame[0]));
            }
            if frame[0] == Seal::TAG {
                self.seal = Some(Seal::decode(&frame[1..])?);
            }
            let m = Message::decode(frame[0], &frame[1..])?;
            self.take(4 + sum + len + tag);
            if m.is_some() {
                return Ok(m);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds `frames` frames to a reader in pieces of `chunk` bytes. Returns how many bytes the
    /// reader has copied to compact its buffer, and the length of the stream.
    fn moved(frames: usize, chunk: usize) -> (usize, usize) {
        let mut bytes = stream_head(&Label::new("dc1").unwrap());
        for _ in 0..frames {
            append_frame(&Message::KeepAlive(()), &mut bytes);
        }
        let mut r = FrameReader::default();
        let mut taken = 0;
        let mut held = 0;
        for part in bytes.chunks(chunk) {
            r.push(part);
            held = held.max(r.buf.len());
            if r.label().unwrap().is_some() {
                taken += core::iter::from_fn(|| r.next_message().unwrap()).count();
            }
        }
        assert_eq!((taken, r.buf.len()), (frames, 0));
        assert!(held < 2 * chunk + 32, "{held} bytes held");
        (r.moved, bytes.len())
    }

    #[test]
    fn many_small_frames_cost_no_more_per_byte_than_large_ones() {
        for (frames, chunk) in [(10, 1 << 20), (20_000, 1 << 20), (20_000, 1000), (500, 3)] {
            let (moved, bytes) = moved(frames, chunk);
            assert!(moved <= bytes, "{frames} frames in reads of {chunk}: {moved} of {bytes}");
        }
    }
}
