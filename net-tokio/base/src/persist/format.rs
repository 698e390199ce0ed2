//! The bytes of the binary files. Numbers are little endian.
//!
//! | Bytes | Content |
//! |---|---|
//! | 8 | magic: `quorate` and a zero |
//! | 4 | format version |
//! | 4 | format version with all bits inverted, which tells a newer version from damage |
//! | 4 | length of the payload |
//! | 8 | sequence number |
//! | | payload in postcard: [`Durable`] in a state file |
//! | 8 | SipHash-2-4 checksum of all bytes before it |
//!
//! All later versions keep the first 16 bytes as they are, so that every quorate can read the
//! version. Versions 1 and 2 have no inverted copy. Decoding is strict: no byte may be missing or
//! left over.

use std::{
    hash::Hasher,
    io::{self, Read, Write},
    net::SocketAddr,
    sync::Arc,
};

use postcard::ser_flavors::{Flavor, Size};
use quorate_core::{BoundedVec, Durable, Memory, Name, NodeId, Record};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use siphasher::sip::SipHasher24;

use super::PersistError;

/// The version that is written, for the whole data directory. Raise it when [`Durable`] is encoded
/// differently, or when an older quorate must not use the directory for another reason.
pub(super) const VERSION: u32 = 4;
/// Length of the start of the header, whose layout is fixed for all versions from 3 on.
pub(super) const START: usize = 8 + 4 + 4;
/// Maximum payload size in bytes: four times what the largest list of saved peers needs.
pub(super) const MAX_PAYLOAD: usize = 1 << 20;
/// Maximum size of a state file in bytes.
pub(super) const MAX_BYTES: usize = HEAD + MAX_PAYLOAD + CHECKSUM;

const MAGIC: [u8; 8] = *b"quorate\0";
const HEAD: usize = START + 4 + 8;
const CHECKSUM: usize = 8;
/// The SipHash key. It can be fixed, because the checksum only detects damage, not forgery.
const KEY: [u8; 16] = *b"quorate state v1";

/// What is wrong with a state file, or with another file in the same format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SlotFault {
    /// The file is shorter or longer than its header says.
    #[error("cut short or overlong at {0} bytes")]
    Length(usize),
    /// The file does not begin with the magic bytes.
    #[error("not a state file")]
    Magic,
    /// The checksum does not fit the bytes.
    #[error("the checksum is wrong")]
    Checksum,
    /// The checksum is correct, but the payload cannot be decoded.
    #[error("the content is not a state")]
    Payload,
}

pub(super) fn encode(sequence: u64, state: &Durable) -> Result<Vec<u8>, PersistError> {
    seal(VERSION, sequence, state, MAX_PAYLOAD)
}

fn head(version: u32, len: u32, sequence: u64) -> Vec<u8> {
    let numbers = [version, !version, len].map(u32::to_le_bytes);
    [&MAGIC, numbers.as_flattened(), &sequence.to_le_bytes()].concat()
}

/// Writes what postcard encodes in chunks, and keeps their checksum.
struct ChunkWriter<'a> {
    chunk: Vec<u8>,
    sum: SipHasher24,
    /// The file to write to. After a failed write, this holds the error instead.
    file: io::Result<&'a mut dyn Write>,
}

impl ChunkWriter<'_> {
    const CHUNK_BYTES: usize = 60 << 10;
}

impl Flavor for ChunkWriter<'_> {
    type Output = io::Result<()>;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.chunk.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        if self.chunk.len() >= Self::CHUNK_BYTES {
            self.sum.write(&self.chunk);
            if let Ok(Err(e)) = self.file.as_mut().map(|file| file.write_all(&self.chunk)) {
                self.file = Err(e);
            }
            self.chunk.clear();
        }
        self.chunk.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(mut self) -> postcard::Result<Self::Output> {
        self.sum.write(&self.chunk);
        self.chunk.extend(self.sum.finish().to_le_bytes());
        Ok(self.file.and_then(|file| file.write_all(&self.chunk)))
    }
}

/// Streams `content` into `file` with header and checksum, without holding the encoding in memory.
/// The bytes are those that [`seal`] returns for the sequence number 0.
pub(super) fn seal_into<T: Serialize>(
    version: u32,
    content: &T,
    file: &mut dyn Write,
) -> io::Result<()> {
    let len = postcard::serialize_with_flavor(content, Size::default()).ok();
    let len = len.and_then(|len| u32::try_from(len).ok()).ok_or(io::ErrorKind::FileTooLarge)?;
    let chunk = head(version, len, 0);
    let sum = SipHasher24::new_with_key(&KEY);
    postcard::serialize_with_flavor(content, ChunkWriter { chunk, sum, file: Ok(file) })
        .map_err(|e| io::Error::other(e.to_string()))?
}

/// Encodes `content` with header and checksum. Fails if the payload exceeds `max` bytes.
pub(super) fn seal<T: Serialize>(
    version: u32,
    sequence: u64,
    content: &T,
    max: usize,
) -> Result<Vec<u8>, PersistError> {
    let too_large = PersistError::TooLarge;
    let out = head(version, 0, sequence);
    let mut out = postcard::to_extend(content, out).map_err(|_| too_large(usize::MAX))?;
    let len = out.len() - HEAD;
    if len > max {
        return Err(too_large(len));
    }
    let short = u32::try_from(len).map_err(|_| too_large(len))?;
    out[START..START + 4].copy_from_slice(&short.to_le_bytes());
    let sum = checksum(&out);
    out.extend_from_slice(&sum.to_le_bytes());
    Ok(out)
}

/// Reads a file of format version 3 or later in chunks, verifies its checksum, and returns its
/// format version. `take` gets each chunk of the payload before the checksum is verified.
pub(super) fn unseal_from(mut file: impl Read, mut take: impl FnMut(&[u8])) -> io::Result<u32> {
    const CHUNK_BYTES: usize = 1 << 20;
    let mut sum = SipHasher24::new_with_key(&KEY);
    let mut chunk = Vec::new();
    let mut total = 0;
    let mut read = |chunk: &mut Vec<u8>, wanted: usize, is_last: bool| {
        chunk.clear();
        total += file.by_ref().take(wanted as u64 + u64::from(is_last)).read_to_end(chunk)?;
        if chunk.len() == wanted { Ok(()) } else { Err(io::Error::other(SlotFault::Length(total))) }
    };
    read(&mut chunk, HEAD, false)?;
    let Some((&[version, _, len, ..], _)) = chunk.strip_prefix(&MAGIC).map(<[u8]>::as_chunks)
    else {
        return Err(io::Error::other(SlotFault::Magic));
    };
    sum.write(&chunk);
    let mut left = u32::from_le_bytes(len) as usize;
    while left > 0 {
        read(&mut chunk, left.min(CHUNK_BYTES), false)?;
        left -= chunk.len();
        sum.write(&chunk);
        take(&chunk);
    }
    read(&mut chunk, CHECKSUM, true)?;
    if chunk != sum.finish().to_le_bytes() {
        return Err(io::Error::other(SlotFault::Checksum));
    }
    Ok(u32::from_le_bytes(version))
}

/// The version of a file that a newer quorate wrote, from its first [`START`] bytes.
pub(super) fn newer_version(start: &[u8]) -> Option<u32> {
    let (magic, rest) = start.split_first_chunk::<8>()?;
    let (version, rest) = rest.split_first_chunk::<4>()?;
    let (inverted, _) = rest.split_first_chunk::<4>()?;
    let version = u32::from_le_bytes(*version);
    let intact = *magic == MAGIC && u32::from_le_bytes(*inverted) == !version;
    (intact && version > VERSION).then_some(version)
}

pub(super) fn decode(bytes: &[u8]) -> Result<(u64, Durable), SlotFault> {
    let Unsealed { version, sequence, payload } = unseal(bytes)?;
    let state = decode_state(version, payload).ok_or(SlotFault::Payload)?;
    Ok((sequence, state))
}

/// The parts of a file whose checksum is correct.
pub(super) struct Unsealed<'a> {
    pub(super) version: u32,
    pub(super) sequence: u64,
    pub(super) payload: &'a [u8],
}

/// Verifies the header and checksum of a file, and splits the file into its parts.
pub(super) fn unseal(bytes: &[u8]) -> Result<Unsealed<'_>, SlotFault> {
    let length = SlotFault::Length(bytes.len());
    let (magic, rest) = bytes.split_first_chunk::<8>().ok_or(length)?;
    if *magic != MAGIC {
        return Err(SlotFault::Magic);
    }
    let (version, rest) = rest.split_first_chunk::<4>().ok_or(length)?;
    let version = u32::from_le_bytes(*version);
    // Skip the inverted copy of the version without comparing it: the checksum covers it.
    let inverted = if version < 3 { 0 } else { 4 };
    let rest = rest.get(inverted..).ok_or(length)?;
    let (len, rest) = rest.split_first_chunk::<4>().ok_or(length)?;
    let (sequence, rest) = rest.split_first_chunk::<8>().ok_or(length)?;
    let (payload, sum) = rest.split_last_chunk::<CHECKSUM>().ok_or(length)?;
    if u32::from_le_bytes(*len) as usize != payload.len() {
        return Err(length);
    }
    if checksum(&bytes[..bytes.len() - CHECKSUM]) != u64::from_le_bytes(*sum) {
        return Err(SlotFault::Checksum);
    }
    Ok(Unsealed { version, sequence: u64::from_le_bytes(*sequence), payload })
}

/// Decodes the payload of a state file that has the format `version`.
///
/// Before you change the fields of [`Durable`], copy the struct to this file, let the versions
/// below decode into the copy, and convert that to the new `Durable`.
fn decode_state(version: u32, payload: &[u8]) -> Option<Durable> {
    match version {
        // Version 1 lacks the last field, `bootstrap`. Append three zero bytes, which encode that
        // field's initial value, and decode the result as version 2.
        1 => decode_whole(&[payload, &[0; 3]].concat()).map(Durable3::upgrade),
        2 | 3 => decode_whole(payload).map(Durable3::upgrade),
        4 => decode_whole(payload),
        _ => None,
    }
}

/// [`Durable`] in versions 2 and 3.
#[derive(Deserialize)]
struct Durable3 {
    id: NodeId,
    generation: u64,
    left: bool,
    peers: BoundedVec<Peer3, 1024>,
    bootstrap: Memory,
}

/// A peer in versions 1 to 3.
#[derive(Deserialize)]
struct Peer3 {
    id: NodeId,
    name: Name,
    addr: SocketAddr,
}

impl Durable3 {
    fn upgrade(self) -> Durable {
        let peers = self.peers.into_inner().into_iter();
        let peers: Vec<_> =
            peers.map(|p| Arc::new(Record::of_client(p.id, p.name, p.addr))).collect();
        Durable {
            id: self.id,
            generation: self.generation,
            left: self.left,
            // An agent that has met peers must have had the right gossip keys.
            keys_proven: !peers.is_empty(),
            peers: Arc::new(BoundedVec::truncated(peers)),
            bootstrap: self.bootstrap,
        }
    }
}

/// Decodes a value that takes up all of `bytes`.
fn decode_whole<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

pub(super) fn checksum(bytes: &[u8]) -> u64 {
    SipHasher24::new_with_key(&KEY).hash(bytes)
}
