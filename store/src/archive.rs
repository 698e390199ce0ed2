//! The file format of `snapshot save`: a compressed archive like Consul's, with quorate's state.
//!
//! | File | Content |
//! |---|---|
//! | `meta.json` | index and term, as Consul's `snapshot inspect` reads them, and [`Extras`] |
//! | `state.bin` | `quorate1` or `quorate2`, and the state |
//! | `SHA256SUMS` | the hashes of both |
//!
//! The extras need a place that Consul and older versions accept. Consul refuses additional files,
//! and version 0.4.0 reads only 1 MiB of `meta.json`. But both accept several files of that name,
//! and hash them as one, so large extras continue in further copies of `meta.json`.

use std::io::{self, Read, Write};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tar::{Archive, Header};

use crate::{
    encoding::{decode, encode, hex},
    state::{Key, State},
};

/// The answer to the restore of another cluster's snapshot.
pub const UNRELATED: &str = "Warning: The snapshot is from another cluster, so its hosts, their \
    tokens and its agent CAs are not restored. To replace that cluster, use 'quorate init \
    -restore'.";

/// The warning after the restore of a snapshot whose secrets the cluster has replaced since.
#[doc(hidden)]
pub const BEFORE_REKEYING: &str = "Warning: The snapshot is older than the last 'quorate rekey', \
    so its tokens, policies, roles, auth methods, hosts and CAs are not restored.";

/// The first bytes of `state.bin`. The last character is the version of the format.
const MAGIC: &[u8; 8] = b"quorate1";
/// Replaces [`MAGIC`] for a state that version 0.4.0 cannot read. It makes agents of that version
/// refuse the snapshot, instead of writing it to the log, where only the newer servers could apply
/// it.
const MAGIC_2: &[u8; 8] = b"quorate2";
/// The beginning of Consul's state: a map with `LastIndex`, in MessagePack.
const CONSUL_MAGIC: &[u8; 8] = b"\x81\xa9LastIn";
const STATE: &str = "state.bin";
const META: &str = "meta.json";
const SUMS: &str = "SHA256SUMS";
/// Size of a tar block. Each file is padded to a whole number of blocks.
const BLOCK: usize = 512;
/// Size of the parts in which the state is written and read.
pub(crate) const PART_BYTES: usize = 256 << 10;
/// Maximum size of the checksum file [`SUMS`] in an archive that is read.
const MAX_SUMS_BYTES: u64 = 1 << 20;
/// Maximum total size of all copies of [`META`]. It leaves room for the largest catalog that an
/// agent can hold, in Base64.
const MAX_META_BYTES: u64 = 384 << 20;
/// Maximum number of bytes of [`Extras`] in one `meta.json`, before Base64. Larger extras continue
/// in further archive members of the same name.
const EXTRAS_PART_BYTES: usize = 512 << 10;

/// How many bytes from the start of an archive are enough to read its first `meta.json`.
#[doc(hidden)]
pub const FIRST_META_BYTES: u64 = 2 * EXTRAS_PART_BYTES as u64;

/// The data in a snapshot archive besides the store's state. Versions up to 0.4.0 neither write nor
/// read it. It is encoded with postcard, so new fields must be added at the end.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    /// The CAs of agents with their private keys in PEM, each with the key of its record in the
    /// store.
    pub agent_cas: Vec<(Key, String)>,
    /// The catalog records of external nodes: kind, ID and body.
    pub external: Vec<(u8, String, Bytes)>,
}

// `Debug` omits the private keys of the CAs.
crate::debug::shows!(Extras { external });

/// Why a file cannot be read as a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// The file is not a snapshot, or is incomplete.
    #[error("this is not a complete snapshot: {0}")]
    Broken(String),
    /// A program has treated the file as text and changed its encoding.
    #[error(
        "the file was saved as text, which has changed its content; save the snapshot again, and \
         copy the file as it is"
    )]
    Text,
    /// A newer version of quorate or Consul has written the file.
    #[error(
        "this snapshot has the format of a newer version of quorate or Consul; upgrade quorate"
    )]
    Foreign,
    /// The named member of the archive does not match its SHA-256 hash.
    #[error("the file is damaged: the hash of {0} is wrong")]
    Hash(&'static str),
}

fn broken(e: io::Error) -> ArchiveError {
    ArchiveError::Broken(e.to_string())
}

/// Formats the line for the file `name` in the checksum file [`SUMS`].
fn line(hash: Sha256, name: &str) -> String {
    format!("{}  {name}\n", hex(&hash.finalize()))
}

/// Writes a snapshot archive of the state at `index`. The state is streamed, so only one part of
/// its encoding is in memory at a time.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn pack(index: u64, state: &State, out: impl Write) -> io::Result<()> {
    pack_with(index, state, None, out)
}

/// Like [`pack`], and also stores `extras` in the archive.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn pack_with(
    index: u64,
    state: &State,
    extras: Option<&Extras>,
    out: impl Write,
) -> io::Result<()> {
    let mut size = MAGIC.len() as u64;
    state.to_parts(PART_BYTES, |part, _| {
        size += part.len() as u64;
        true
    });
    let meta = format!(
        "{{\"Version\":1,\"ID\":\"quorate-{index}\",\"Index\":{index},\"Term\":1,\"Peers\":\"\",\
         \"Configuration\":{{\"Servers\":[]}},\"ConfigurationIndex\":1,\"Size\":{size}"
    );
    let mut out = GzEncoder::new(out, Compression::fast());
    let field = |part: &[u8]| format!(",\"Extras\":\"{}\"", STANDARD.encode(part));
    let fields = match extras.map(encode) {
        Some(extras) => extras.chunks(EXTRAS_PART_BYTES).map(field).collect(),
        None => vec![String::new()],
    };
    let mut meta_hash = Sha256::new();
    for field in fields {
        let meta = format!("{meta}{field}}}\n");
        meta_hash.update(&meta);
        write_file(&mut out, META, meta.as_bytes())?;
    }
    out.write_all(head(STATE, size)?.as_bytes())?;
    let magic = if state.has_format_of_imports() { MAGIC_2 } else { MAGIC };
    out.write_all(magic)?;
    let mut hash = Sha256::new_with_prefix(magic);
    let mut written = Ok(());
    state.to_parts(PART_BYTES, |part, _| {
        hash.update(&part);
        written = out.write_all(&part);
        written.is_ok()
    });
    written?;
    fill(&mut out, size)?;
    let sums = line(meta_hash, META) + &line(hash, STATE);
    write_file(&mut out, SUMS, sums.as_bytes())?;
    out.write_all(&[0; 2 * BLOCK])?;
    out.finish()?.flush()
}

fn head(name: &str, size: u64) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    header.set_path(name)?;
    header.set_size(size);
    header.set_mode(0o600);
    header.set_cksum();
    Ok(header)
}

/// Pads a file of `size` bytes to a whole number of tar blocks.
fn fill(out: &mut impl Write, size: u64) -> io::Result<()> {
    let rest = usize::try_from(size % BLOCK as u64).unwrap_or(0);
    out.write_all(&[0; BLOCK][..(BLOCK - rest) % BLOCK])
}

fn write_file(out: &mut impl Write, name: &str, content: &[u8]) -> io::Result<()> {
    out.write_all(head(name, content.len() as u64)?.as_bytes())?;
    out.write_all(content)?;
    fill(out, content.len() as u64)
}

/// Whether a gzip file was re-encoded as text, for example by `>` in PowerShell. Gzip begins with
/// the bytes 1f 8b. A conversion adds a byte order mark or changes 8b, which is no character in
/// most encodings.
fn is_converted(bytes: &[u8]) -> bool {
    let marks: [&[u8]; 3] = [b"\xff\xfe", b"\xfe\xff\0", b"\xef\xbb\xbf"];
    let text = marks.iter().find_map(|mark| bytes.strip_prefix(*mark)).unwrap_or(bytes);
    matches!(text, [0x1f, next, ..] if *next != 0x8b || text.len() < bytes.len())
}

/// Reads a snapshot archive, and returns its Raft index. `take` gets each chunk of the encoded
/// state in order, with a flag that marks the last chunk, and returns `false` to stop. The last
/// chunk is passed only if the whole archive is intact.
///
/// # Errors
/// Fails if the archive is damaged, incomplete or in an unknown format. It also fails if `take`
/// returns `false`, and the error then says nothing about the archive.
pub fn unpack(
    input: impl Read,
    take: impl FnMut(Bytes, bool) -> bool,
) -> Result<u64, ArchiveError> {
    unpack_with(input, take, drop)
}

/// Like [`unpack`]. If the archive is intact and has [`Extras`], `take_extras` gets them before
/// `take` gets the last part.
///
/// # Errors
/// Fails if the archive is damaged, incomplete or in an unknown format.
pub fn unpack_with(
    input: impl Read,
    take: impl FnMut(Bytes, bool) -> bool,
    take_extras: impl FnOnce(Extras),
) -> Result<u64, ArchiveError> {
    unpack_converting(input, take, take_extras, &mut |_, _| Ok(None))
}

/// Receives each chunk of the encoded state that is being restored, except the last chunk.
pub(crate) type PartSink<'a> = dyn FnMut(Bytes) -> io::Result<()> + 'a;
/// Converts Consul's `state.bin` into chunks of quorate's encoded state. It passes all chunks to
/// the sink except the last, which it returns.
type Converter<'a> = dyn FnMut(&mut dyn Read, &mut PartSink<'_>) -> io::Result<Option<Bytes>> + 'a;

/// Like [`unpack_with`], but passes the state through `convert` if the snapshot is from Consul.
pub(crate) fn unpack_converting(
    mut input: impl Read,
    mut take: impl FnMut(Bytes, bool) -> bool,
    take_extras: impl FnOnce(Extras),
    convert: &mut Converter<'_>,
) -> Result<u64, ArchiveError> {
    let mut start = Vec::new();
    input.by_ref().take(16).read_to_end(&mut start).map_err(broken)?;
    if is_converted(&start) {
        return Err(ArchiveError::Text);
    }
    if start.starts_with(b"age-encryption.") {
        let why = "it is encrypted; use 'quorate snapshot restore -identity=FILE'";
        return Err(ArchiveError::Broken(why.into()));
    }
    let mut archive = Archive::new(GzDecoder::new(start.as_slice().chain(input)));
    let mut meta = Vec::new();
    let mut sums = Vec::new();
    let mut state = None;
    // Iterate in raw mode, or the `tar` crate would read long names and PAX headers into memory
    // without a limit.
    for file in archive.entries().map_err(broken)?.raw(true) {
        let mut file = file.map_err(broken)?;
        let name = file.path_bytes().into_owned();
        let (target, limit) = match &name[..] {
            b"meta.json" => (&mut meta, MAX_META_BYTES),
            b"SHA256SUMS" => (&mut sums, MAX_SUMS_BYTES),
            b"state.bin" if state.is_none() => {
                state = Some(read_state(&mut file, &mut take, convert).map_err(broken)?);
                continue;
            }
            _ => continue,
        };
        if target.len() as u64 + file.size().min(limit + 1) > limit {
            let name = String::from_utf8_lossy(&name);
            return Err(ArchiveError::Broken(format!("{name} has more than {} MiB", limit >> 20)));
        }
        file.take(limit).read_to_end(target).map_err(broken)?;
    }
    // Read the gzip stream to its end, so that its checksum is verified too.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(broken)?;
    let (hash, last) = state.unwrap_or_default();
    let sums = String::from_utf8_lossy(&sums);
    for (name, hash) in [(META, Sha256::new_with_prefix(&meta)), (STATE, hash)] {
        if !sums.contains(&line(hash, name)) {
            return Err(ArchiveError::Hash(name));
        }
    }
    let last = last.ok_or(ArchiveError::Foreign)?;
    if let Some(extras) = read_extras(&meta)? {
        take_extras(extras);
    }
    if !take(last, true) {
        return Err(ArchiveError::Broken("nobody reads it".into()));
    }
    let index = String::from_utf8_lossy(&meta);
    let index = index
        .split_once("\"Index\":")
        .and_then(|(_, rest)| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok());
    Ok(index.unwrap_or(0))
}

/// Parses the `meta.json` at the start of a snapshot archive of quorate or Consul. Unlike
/// [`unpack`], this does not verify the file's checksum.
#[doc(hidden)]
pub fn read_meta(start: &[u8]) -> Option<serde_json::Value> {
    let mut archive = Archive::new(GzDecoder::new(start));
    let file = archive.entries().ok()?.raw(true).next()?.ok()?;
    serde_json::from_reader(io::BufReader::new(file.take(FIRST_META_BYTES))).ok()
}

/// Joins and decodes the `Extras` fields in `meta`, the concatenated content of all archive members
/// named [`META`]. `None` if no member has that field.
fn read_extras(meta: &[u8]) -> Result<Option<Extras>, ArchiveError> {
    #[derive(Deserialize)]
    struct Meta {
        #[serde(rename = "Extras", default)]
        extras: String,
    }
    let mut bytes = Vec::new();
    for copy in serde_json::Deserializer::from_slice(meta).into_iter::<Meta>() {
        let part = copy.ok().and_then(|copy| STANDARD.decode(copy.extras).ok());
        bytes.extend(part.ok_or(ArchiveError::Foreign)?);
    }
    if bytes.is_empty() {
        return Ok(None);
    }
    decode(&bytes).map(Some).ok_or(ArchiveError::Foreign)
}

/// Presents an iterator of byte chunks as one [`Read`] stream.
#[derive(Debug)]
pub struct Joined<I> {
    parts: I,
    part: Bytes,
}

impl<I> Joined<I> {
    /// A reader that yields the bytes of `parts` in order.
    pub const fn new(parts: I) -> Self {
        Self { parts, part: Bytes::new() }
    }
}

impl<I: Iterator<Item = io::Result<Bytes>>> Read for Joined<I> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            let Some(next) = self.parts.next() else { return Ok(0) };
            self.part = next?;
        }
        let part = self.part.split_to(out.len().min(self.part.len()));
        out[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}

struct HashingReader<R>(R, Sha256);

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(out)?;
        self.1.update(&out[..count]);
        Ok(count)
    }
}

/// Reads `state.bin`, and passes all its parts but the last to `take`. Returns the file's hash and
/// the last part, which is `None` if the format is unknown.
fn read_state(
    file: &mut impl Read,
    take: &mut impl FnMut(Bytes, bool) -> bool,
    convert: &mut Converter<'_>,
) -> io::Result<(Sha256, Option<Bytes>)> {
    let mut file = HashingReader(file, Sha256::new());
    let mut magic = Vec::new();
    let mut last = None;
    let mut pass =
        |part| if take(part, false) { Ok(()) } else { Err(io::Error::other("nobody reads it")) };
    file.by_ref().take(MAGIC.len() as u64).read_to_end(&mut magic)?;
    if magic == CONSUL_MAGIC {
        last = convert(&mut magic.as_slice().chain(&mut file), &mut pass)?;
    }
    loop {
        let mut part = Vec::with_capacity(PART_BYTES);
        file.by_ref().take(PART_BYTES as u64).read_to_end(&mut part)?;
        if part.is_empty() {
            return Ok((file.1, last));
        }
        if (magic == MAGIC || magic == MAGIC_2)
            && let Some(before) = last.replace(part.into())
        {
            pass(before)?;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::state::{Command, migration, tests::set};

    /// Builds an archive of arbitrary files, in the layout that version 0.3.0 wrote.
    fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut out = GzEncoder::new(Vec::new(), Compression::fast());
        files.iter().for_each(|(name, content)| write_file(&mut out, name, content).unwrap());
        out.write_all(&[0; 2 * BLOCK]).unwrap();
        out.finish().unwrap()
    }

    /// An intact archive with this state.
    pub(crate) fn with_state(state: &[u8]) -> Vec<u8> {
        let sum = |name, content: &[u8]| line(Sha256::new_with_prefix(content), name);
        let sums = sum(META, b"{}") + &sum(STATE, state);
        archive(&[(META, b"{}"), (STATE, state), (SUMS, sums.as_bytes())])
    }

    fn read(bytes: &[u8]) -> Result<(u64, Option<State>), ArchiveError> {
        let mut parts = Vec::new();
        let mut is_whole = false;
        let index = unpack(bytes, |part, is_last| {
            parts.push(part);
            is_whole = is_last;
            true
        });
        assert_eq!(is_whole, index.is_ok(), "the last part comes only if all is well");
        index.map(|index| (index, State::from_parts(parts.into_iter())))
    }

    fn state() -> State {
        let mut state = State::default();
        // Make the state larger than `PART_BYTES`, so that it has several parts.
        for n in 0..40_u64 {
            let value: Vec<u8> = (0..9000).map(|i| (i * i * (n + 1) % 251) as u8).collect();
            state.apply(n + 1, set(&format!("k{n}"), value));
        }
        state
    }

    #[test]
    fn a_snapshot_is_read_back_or_refused() {
        let state = state();
        let mut file = Vec::new();
        pack(42, &state, &mut file).unwrap();
        assert_eq!(read(&file), Ok((42, Some(state))));
        assert!(matches!(read(b"{}"), Err(ArchiveError::Broken(_))));
        let latin: String = file.iter().map(|byte| char::from(*byte)).collect();
        let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
        };
        for text in [
            latin.clone().into_bytes(),
            String::from_utf8_lossy(&file).into_owned().into_bytes(),
            utf16(&latin, u16::to_le_bytes),
            utf16(&latin, u16::to_be_bytes),
        ] {
            assert_eq!(read(&text), Err(ArchiveError::Text));
        }
        for at in (0..file.len()).step_by(file.len() / 60) {
            let mut damaged = file.clone();
            damaged[at] ^= 16;
            // Damage may go unnoticed in the 10 bytes of the gzip header, some of which are unused.
            assert!(read(&damaged).is_err() || at < 10, "{at}");
            assert!(read(&file[..at]).is_err(), "{at}");
        }
        assert!(read(&file[..file.len() - 1]).is_err());
    }

    #[test]
    fn extras_are_in_files_that_consul_and_older_versions_accept() {
        let agent_cas = vec![("authority/1".into(), "pem".into())];
        let mut extras = Extras { agent_cas, external: vec![(3, "db".into(), "body".into())] };
        // This encoding must not change, because later versions have to read saved snapshots.
        assert_eq!(encode(&extras), b"\x01\x0bauthority/1\x03pem\x01\x03\x02db\x04body");
        extras.external.push((1, "large".into(), vec![7; 2 * EXTRAS_PART_BYTES].into()));
        let mut file = Vec::new();
        let mut found = None;
        pack_with(42, &State::default(), Some(&extras), &mut file).unwrap();
        assert_eq!(unpack_with(&file[..], |_, _| true, |read| found = Some(read)), Ok(42));
        assert!(found == Some(extras));
        let mut files = Archive::new(GzDecoder::new(&file[..]));
        let name = |file: io::Result<tar::Entry<'_, _>>| {
            let file = file.unwrap();
            assert!(file.size() <= 1 << 20);
            String::from_utf8_lossy(&file.path_bytes()).into_owned()
        };
        let names: Vec<_> = files.entries().unwrap().map(name).collect();
        assert_eq!(names, [META, META, META, STATE, SUMS]);
    }

    /// The archive of a state without its compression.
    fn plain(state: &State) -> Vec<u8> {
        let mut file = Vec::new();
        let mut plain = Vec::new();
        pack(42, state, &mut file).unwrap();
        GzDecoder::new(&file[..]).read_to_end(&mut plain).unwrap();
        plain
    }

    #[test]
    fn tar_finds_private_files_and_the_end_of_the_archive() {
        let plain = plain(&State::default());
        let mut files = Archive::new(&plain[..]);
        let modes = files.entries().unwrap().map(|file| file.unwrap().header().mode().unwrap());
        assert_eq!(Vec::from_iter(modes), [0o600; 3]);
        assert!(plain.ends_with(&[0; 2 * BLOCK]));
    }

    #[test]
    fn older_versions_refuse_only_a_state_that_they_cannot_read() {
        let mut migrating = State::default();
        migrating.apply(1, Command::Own(vec![crate::state::set(migration::RECORD.into(), "{}")]));
        for (state, magic) in [(State::default(), b"quorate1"), (migrating, b"quorate2")] {
            let plain = plain(&state);
            let mut files = Archive::new(&plain[..]);
            let mut found = [0; 8];
            files.entries().unwrap().nth(1).unwrap().unwrap().read_exact(&mut found).unwrap();
            assert_eq!(&found, magic);
        }
    }

    #[test]
    fn the_limit_of_a_file_holds_for_all_its_copies() {
        let half = vec![b' '; MAX_SUMS_BYTES as usize / 2 + 1];
        let refused = read(&archive(&[(SUMS, &half), (SUMS, &half)])).unwrap_err();
        assert!(refused.to_string().ends_with("SHA256SUMS has more than 1 MiB"), "{refused}");
    }

    #[test]
    fn extension_headers_are_skipped_instead_of_being_kept_in_memory() {
        let mut file = Vec::new();
        pack(42, &State::default(), &mut file).unwrap();
        let mut long_name = head("name", 2 << 20).unwrap();
        long_name.set_entry_type(tar::EntryType::GNULongName);
        long_name.set_cksum();
        let mut out = GzEncoder::new(Vec::new(), Compression::fast());
        out.write_all(&[&long_name.as_bytes()[..], &vec![b'a'; 2 << 20]].concat()).unwrap();
        io::copy(&mut GzDecoder::new(&file[..]), &mut out).unwrap();
        assert_eq!(read(&out.finish().unwrap()).map(|(index, _)| index), Ok(42));
    }

    #[test]
    fn snapshots_of_others_are_named() {
        let sum = |name, content: &[u8]| line(Sha256::new_with_prefix(content), name);
        let sums = sum(META, b"{}") + &sum(STATE, b"\x94consul");
        let files = [(META, &b"{}"[..]), (STATE, b"\x94consul"), (SUMS, sums.as_bytes())];
        assert_eq!(read(&archive(&files)), Err(ArchiveError::Foreign));
        assert_eq!(read(&archive(&files[..2])), Err(ArchiveError::Hash(META)));
    }

    #[test]
    fn meta_json_above_384_mib_is_refused_before_it_is_read() {
        let is_too_large = |bytes: u64| {
            let mut out = GzEncoder::new(Vec::new(), Compression::fast());
            out.write_all(head(META, bytes).unwrap().as_bytes()).unwrap();
            let refused = read(&out.finish().unwrap()).unwrap_err();
            refused.to_string().ends_with("meta.json has more than 384 MiB")
        };
        assert!(!is_too_large(384 << 20) && is_too_large((384 << 20) + 1));
    }
}
