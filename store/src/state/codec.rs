//! The encoding of the commands in the Raft log.
//!
//! A released [`Command`] cannot get another field, because a server that cannot decode an entry
//! must stop. Later versions therefore carry their additions in places that mean nothing to older
//! servers, or that no client can write:
//!
//! - A write ID is the last operation: a read of a prefix that no key has ([`Name::to_op`]).
//! - The external nodes of a transaction are a `Set` of the empty key, before the write ID
//!   ([`ExternalChange::to_op`]).
//! - An undo names the change that it takes back in another such read, before the write ID
//!   ([`Op::undo_mark`]). The leader copies that number into the stamp.
//! - A stamp for the journal is the end of the write ID's key, or a lock delay that does not exist
//!   ([`Command::stamped`]). A new session and a restore have their stamp in the entry before them
//!   ([`Command::stamp_carrier`]), and a `ConfChange` in its context ([`Stamp::to_context`]).
//! - The anchor of a new session is its `create_index` ([`Anchor::attach`]).
//! - The flags of a restore are the four highest bits of its offset
//!   ([`RestorePart::into_command`]).
//! - The external nodes of a restore are an appendix behind the snapshot ([`attach_appendix`]).
//!
//! Only this module knows these places. [`TypedCommand::decode`] takes a command apart for the
//! state machine. The way back has one function for each part, because a command collects its parts
//! on its way to the log: the agent adds the external nodes and then the write ID, and the leader
//! adds the stamp.
//!
//! Invariant: all versions that can decode an entry apply it in the same way, so no encoding here
//! may ever change. Where an older server would misread a part, the entry begins with a higher
//! format byte, which stops that server. `formats/log-entries.txt` has the bytes of each part.

#[cfg(test)]
mod tests;

use bytes::Bytes;

use super::{
    command::Command,
    external::{ExternalChange, Verdict},
    import::IMPORT,
    journal::Stamp,
    keys::{Entry, Found, Op, Verb},
    locks::Anchor,
    own::{self, Key, LOCK_FLOOR, has_builtin_grants, is_oidc_method},
    restore::RestoreFlags,
    sessions::{Session, SessionId},
    snapshot_format::{WITH_EXPIRY, WITH_OFFSET, WITH_OWN},
    write_ids::Name,
};
use crate::{
    encoding::{decode, decode_all, encode, encoded_size},
    limits::decode_external,
    versions::{FORWARDING, IMPORTS, NAMES, OIDC, OWN, RELEASED, WHOLE_RESTORES},
};

/// A [`Command`] with each of its hidden parts in a field of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TypedCommand {
    pub(super) action: Action,
    pub(super) stamp: StampSource,
}

/// What a command does to the state. The variants are those of [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Keys { ops: Vec<Op>, external: ExternalPart, write_id: Option<WriteId> },
    CreateSession(Box<Session>),
    End { sessions: Vec<SessionId>, delays: Vec<(Key, u64)> },
    Restore(RestorePart),
    Own { ops: Vec<Op>, write_id: Option<WriteId> },
    Expire(u64),
}

/// Where the journal finds the time and the author of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StampSource {
    /// The leader has kept no journal when it wrote the command.
    Missing,
    /// The command has carried this stamp.
    Carried(Stamp),
    /// The stamp is in the preceding entry, if that is a [`Command::stamp_carrier`].
    PreviousEntry,
    /// The command has no author, and this time in milliseconds since 1970.
    Time(u64),
}

/// The ID of a write, and the free text that was passed to [`Name::to_op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WriteId {
    pub(super) name: Name,
    pub(super) note: String,
}

/// What a KV transaction does to external nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ExternalPart {
    Absent,
    Valid(ExternalChange),
    /// The change cannot be decoded.
    Damaged,
}

impl TypedCommand {
    /// Takes the hidden parts out of a command, in the opposite order of their addition.
    pub(super) fn decode(command: Command) -> Self {
        match command {
            Command::Keys(mut ops) => {
                let stamp = take_stamp_from_ops(&mut ops);
                let write_id = take_write_id(&mut ops);
                let external = take_external_change(&mut ops);
                Self { action: Action::Keys { ops, external, write_id }, stamp }
            }
            Command::Own(mut ops) => {
                let stamp = take_stamp_from_ops(&mut ops);
                let write_id = take_write_id(&mut ops);
                Self { action: Action::Own { ops, write_id }, stamp }
            }
            Command::End { sessions, mut delays } => {
                let stamp = take_stamp_from_delays(&mut delays);
                Self { action: Action::End { sessions, delays }, stamp }
            }
            Command::CreateSession(session) => {
                Self { action: Action::CreateSession(session), stamp: StampSource::PreviousEntry }
            }
            Command::Restore { offset, part, is_last } => {
                let part = RestorePart::decode(offset, part, is_last);
                Self { action: Action::Restore(part), stamp: StampSource::PreviousEntry }
            }
            Command::Expire(now) => {
                Self { action: Action::Expire(now), stamp: StampSource::Time(now) }
            }
        }
    }
}

// The bytes of an entry.

/// The first byte of an entry. Older servers could decode some newer commands, but would apply them
/// wrongly. A format that they do not know makes them stop instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Plain = 1,
    /// A restore that keeps the ACLs, a transaction with external nodes, or a new floor of lock
    /// indexes.
    Forwarding = 2,
    /// A restore that keeps the enrolled hosts, or has external nodes.
    WholeRestore = 3,
}

impl Command {
    /// The first protocol version that can apply this command.
    pub fn since(&self) -> u8 {
        match self.format() {
            Format::WholeRestore => return WHOLE_RESTORES,
            Format::Forwarding => return FORWARDING,
            Format::Plain => {}
        }
        let writes = |op: &Op, is_meant: fn(&str, &[u8]) -> bool| match &op.verb {
            Verb::Set(value, _) | Verb::Cas(value, ..) => is_meant(&op.key, value),
            _ => false,
        };
        match self {
            Self::Restore { offset: 0, part, .. } => match part[..] {
                [WITH_OFFSET | IMPORT, ..] => IMPORTS,
                [WITH_EXPIRY, ..] => NAMES,
                [WITH_OWN, ..] => OWN,
                _ => RELEASED,
            },
            Self::Own(ops) if ops.iter().any(|op| writes(op, is_oidc_method)) => OIDC,
            Self::Own(ops) if ops.iter().any(|op| writes(op, has_builtin_grants)) => IMPORTS,
            Self::Keys(ops) => ops.iter().map(|op| op.verb.since()).max().unwrap_or(RELEASED),
            Self::Expire(_) => NAMES,
            Self::Own(ops) => ops.iter().map(|op| own::since(&op.key)).max().unwrap_or(OWN),
            _ => RELEASED,
        }
    }

    /// Whether this command has more KV operations than one request to `/v1/kv` sends, which is a
    /// write with its TTL and its fencing token.
    #[doc(hidden)]
    pub fn is_transaction(&self) -> bool {
        let Self::Keys(ops) = self else { return false };
        let is_addition = |op: &&Op| matches!(op.verb, Verb::Expire { .. } | Verb::CheckLock(_));
        without_write_id(ops).iter().filter(|op| !is_addition(op)).count() > 1
    }

    fn format(&self) -> Format {
        match self {
            Self::Restore { offset, .. } => {
                let flags = restore_flags(*offset);
                if flags.has_appendix || flags.keeps_hosts {
                    Format::WholeRestore
                } else if flags.keeps_acls {
                    Format::Forwarding
                } else {
                    Format::Plain
                }
            }
            Self::Keys(ops) if ops.iter().any(Op::is_external_change) => Format::Forwarding,
            Self::Own(ops) if ops.iter().any(|op| &*op.key == LOCK_FLOOR) => Format::Forwarding,
            _ => Format::Plain,
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        // Allocate once, because this runs for every write.
        let mut out = vec![0; 1 + encoded_size(self)];
        out[0] = self.format() as u8;
        let is_encoded = postcard::to_slice(self, &mut out[1..]).is_ok();
        debug_assert!(is_encoded, "the buffer has the size of the command");
        out
    }

    /// The command in an entry. `None` if a newer version has written the entry.
    pub(crate) fn from_bytes(bytes: &Bytes) -> Option<Self> {
        let (format, rest) = bytes.split_first()?;
        let mut command: Self = decode_all(rest)?;
        if command.format() as u8 != *format {
            return None;
        }
        if let Self::Restore { part, .. } = &mut command {
            // Share the bytes with the log entry instead of keeping a copy. Only the byte of
            // `is_last` follows them.
            let end = bytes.len() - 1;
            *part = bytes.slice(end - part.len()..end);
        }
        Some(command)
    }
}

// Write IDs. Servers of versions 0.2 and 0.3 execute the read, which finds and changes nothing.

/// The key prefix of the operation that carries a write ID.
const WRITE_ID_PREFIX: &str = "\0write/";

impl Name {
    /// Encodes the ID as the last operation of a command. `note` is free text that servers keep
    /// with the write's result, to rebuild the response to a retry.
    pub fn to_op(self, note: &str) -> Op {
        let Self { writer, number, open } = self;
        let key = format!("{WRITE_ID_PREFIX}{writer:x}/{number:x}/{open:x}/{note}");
        Op { key: key.into(), verb: Verb::GetTree }
    }
}

/// Reverses [`Name::to_op`]. `None` for any other operation.
fn read_write_id(op: &Op) -> Option<(Name, &str)> {
    if op.verb != Verb::GetTree {
        return None;
    }
    let mut fields = op.key.strip_prefix(WRITE_ID_PREFIX)?.splitn(4, '/');
    let mut number = || u64::from_str_radix(fields.next()?, 16).ok();
    let name = Name { writer: number()?, number: number()?, open: number()? };
    Some((name, fields.next()?))
}

fn take_write_id(ops: &mut Vec<Op>) -> Option<WriteId> {
    let (name, note) = read_write_id(ops.last()?)?;
    let write_id = WriteId { name, note: note.to_owned() };
    ops.pop();
    Some(write_id)
}

/// The operations of a transaction, without the one that only carries its write ID.
pub(crate) fn without_write_id(ops: &[Op]) -> &[Op] {
    match ops.split_last() {
        Some((last, rest)) if read_write_id(last).is_some() => rest,
        _ => ops,
    }
}

// Marks of undos. All versions execute the read, which finds and changes nothing.

/// The key prefix of the operation that marks an undo.
const UNDO_PREFIX: &str = "\0undo/";

impl Op {
    /// The last operation of a transaction that takes the change `id` back. By this mark, the
    /// journal tells an undo from a write that merely repeats an earlier value.
    #[doc(hidden)]
    pub fn undo_mark(id: u64) -> Self {
        Self { key: format!("{UNDO_PREFIX}{id}").into(), verb: Verb::GetTree }
    }
}

/// Reverses [`Op::undo_mark`]. `None` if the transaction is no undo.
fn undone_change(ops: &[Op]) -> Option<u64> {
    let last = without_write_id(ops).last().filter(|op| op.verb == Verb::GetTree)?;
    last.key.strip_prefix(UNDO_PREFIX)?.parse().ok()
}

// Stamps. They have no effect on servers of version 0.6, so a cluster with a journal can still be
// downgraded. The leader's stamp always comes last, and only the last one counts, so a client
// cannot forge one.

/// Precedes a stamp in a key or a context.
const STAMP_MARK: &str = "\0stamp/";
/// The index at which the false lock delay with a stamp has begun. No real delay has this index.
const STAMP_DELAY_INDEX: u64 = 0;

impl Command {
    /// This command with its time and author. `None` if it has no place for them: an expiry has a
    /// time and no author, and a restore or a new session has a [`Command::stamp_carrier`].
    pub(crate) fn stamped(&self, stamp: &Stamp) -> Option<Self> {
        let mut command = self.clone();
        match &mut command {
            Self::Keys(ops) | Self::Own(ops) => match undone_change(ops) {
                Some(id) => add_stamp_to_ops(ops, &stamp.undoing(id)),
                None => add_stamp_to_ops(ops, stamp),
            },
            Self::End { delays, .. } => {
                let key = [STAMP_MARK, &*stamp.0].concat();
                delays.push((key.into(), STAMP_DELAY_INDEX));
            }
            Self::CreateSession(_) | Self::Restore { .. } | Self::Expire(_) => return None,
        }
        Some(command)
    }

    /// The empty transaction that must directly precede this command in the log, to carry the stamp
    /// for which this command has no place. `None` if this command needs no such entry.
    pub(crate) const fn stamp_carrier(&self) -> Option<Self> {
        match self {
            Self::Restore { is_last: true, .. } | Self::CreateSession(_) => {
                Some(Self::Keys(Vec::new()))
            }
            _ => None,
        }
    }
}

/// Appends a stamp to the write ID of a transaction. Without a write ID, it adds a blank one.
fn add_stamp_to_ops(ops: &mut Vec<Op>, stamp: &Stamp) {
    let write_id = ops.pop_if(|op| read_write_id(op).is_some());
    let mut write_id = write_id.unwrap_or_else(|| Name::default().to_op(""));
    write_id.key = [&*write_id.key, STAMP_MARK, &*stamp.0].concat().into();
    ops.push(write_id);
}

/// Reverses [`add_stamp_to_ops`].
fn take_stamp_from_ops(ops: &mut Vec<Op>) -> StampSource {
    let Some(write_id) = ops.last_mut() else { return StampSource::Missing };
    let Some((name, _)) = read_write_id(write_id) else { return StampSource::Missing };
    // Search from the end, because a client's note may contain something that looks like a stamp.
    // A stamp has no NUL character itself, so the last one begins the leader's mark.
    let Some(start) = write_id.key.rfind('\0') else { return StampSource::Missing };
    let (unstamped, marked) = write_id.key.split_at(start);
    let Some(text) = marked.strip_prefix(STAMP_MARK) else { return StampSource::Missing };
    let stamp = Stamp(text.into());
    if name == Name::default() {
        ops.pop();
    } else {
        write_id.key = Key::from(unstamped);
    }
    StampSource::Carried(stamp)
}

fn take_stamp_from_delays(delays: &mut Vec<(Key, u64)>) -> StampSource {
    let last =
        delays.pop_if(|(key, since)| *since == STAMP_DELAY_INDEX && key.starts_with(STAMP_MARK));
    match last {
        Some((key, _)) => StampSource::Carried(Stamp(key[STAMP_MARK.len()..].into())),
        None => StampSource::Missing,
    }
}

impl Stamp {
    /// The stamp as the `context` of a `ConfChange`, which servers use for nothing else.
    pub(crate) fn to_context(&self) -> Vec<u8> {
        [STAMP_MARK, &*self.0].concat().into_bytes()
    }

    /// Finds the stamp in an encoded `ConfChange`, whose last field is its `context`.
    pub(crate) fn in_conf_change(data: &[u8]) -> Option<Self> {
        let mark = STAMP_MARK.as_bytes();
        let start = data.windows(mark.len()).position(|bytes| bytes == mark)?;
        let text = str::from_utf8(&data[start + mark.len()..]).ok()?;
        Some(Self(text.into()))
    }
}

// Anchors. Every server overwrites the `create_index` of a new session, so only the leader reads
// the anchor there, and stores it in an entry of its own.

impl Anchor {
    /// Puts this value into the otherwise unused `create_index` of a new session, which carries it
    /// to the leader.
    pub const fn attach(self, session: &mut Session) {
        session.create_index = self.to_bits();
    }

    /// Reverses [`Anchor::attach`]. `None` if the session is from an agent that attaches no anchor.
    pub(crate) fn attached(session: &Session) -> Option<Self> {
        Self::from_bits(session.create_index)
    }
}

// Changes of external nodes in a KV transaction.

/// An [`ExternalChange`] travels among KV operations as a `Set` with these flags and an empty key,
/// which no HTTP client can write.
const EXTERNAL_CHANGE_FLAGS: u64 = u64::MAX;

impl ExternalChange {
    /// Encodes the change as an operation, to be appended to those of a KV transaction.
    pub fn to_op(&self) -> Op {
        Op { key: Key::default(), verb: Verb::Set(encode(self).into(), EXTERNAL_CHANGE_FLAGS) }
    }

    /// Decodes the change among the operations of a KV transaction, and returns it with its
    /// position. `None` unless there is exactly one, at the place where servers look for it.
    #[doc(hidden)]
    pub fn find(ops: &[Op]) -> Option<(usize, Self)> {
        let (last, before) = without_write_id(ops).split_last()?;
        let change = decode_external(last.external_change()?)?;
        if before.iter().any(Op::is_external_change) {
            return None;
        }
        Some((before.len(), change))
    }
}

impl Op {
    /// The encoded change, if this operation is from [`ExternalChange::to_op`].
    pub(super) fn external_change(&self) -> Option<&[u8]> {
        match &self.verb {
            Verb::Set(change, EXTERNAL_CHANGE_FLAGS) if self.key.is_empty() => Some(change),
            _ => None,
        }
    }

    /// Whether this operation is from [`ExternalChange::to_op`], and so writes no KV key.
    pub(crate) fn is_external_change(&self) -> bool {
        self.external_change().is_some()
    }
}

fn take_external_change(ops: &mut Vec<Op>) -> ExternalPart {
    let Some(encoded) = ops.last().and_then(Op::external_change) else {
        return ExternalPart::Absent;
    };
    let part = decode_all(encoded).map_or(ExternalPart::Damaged, ExternalPart::Valid);
    ops.pop();
    part
}

impl Verdict {
    /// Wraps this result in a KV entry, so that it can be returned among a transaction's results.
    pub(super) fn to_found(&self) -> Found {
        Found::Changed(Key::default(), Entry { value: encode(self).into(), ..Entry::default() })
    }

    /// Extracts the result of a change of external nodes from the transaction result that belongs
    /// to the operation from [`ExternalChange::to_op`].
    pub fn from_found(found: &Found) -> Option<Self> {
        let Found::Changed(_, entry) = found else { return None };
        decode(&entry.value)
    }
}

// Restores.

/// A flag bit in the `offset` of the last `Command::Restore`: keep the cluster's current ACLs.
pub const KEEPS_ACLS: u64 = 1 << 63;
/// A flag bit in the `offset` of the last `Command::Restore`: keep the cluster's hosts.
pub const KEEPS_HOSTS: u64 = 1 << 62;
/// A flag bit in the `offset` of a `Command::Restore`: an appendix follows the snapshot.
pub const HAS_APPENDIX: u64 = 1 << 61;
/// A flag bit beside [`KEEPS_HOSTS`]: also add the snapshot's hosts that the cluster does not know.
pub(crate) const ADDS_HOSTS: u64 = 1 << 60;
/// Maximum number of bytes of the appendix in one log entry.
const APPENDIX_PIECE_BYTES: usize = 256 << 10;

/// A `Command::Restore` with its flags apart from its offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePart {
    /// Number of bytes in the parts before this one. 0 begins a new snapshot.
    pub offset: u64,
    /// The bytes of the snapshot that begin at `offset`.
    pub bytes: Bytes,
    /// Whether this is the last part of the snapshot.
    pub is_last: bool,
    /// How the servers install the snapshot. Only the flags of the last part decide that.
    pub flags: RestoreFlags,
}

impl RestorePart {
    fn decode(offset: u64, bytes: Bytes, is_last: bool) -> Self {
        Self { offset: without_flags(offset), bytes, is_last, flags: restore_flags(offset) }
    }

    /// Encodes the part for the Raft log.
    pub fn into_command(self) -> Command {
        let RestoreFlags { keeps_acls, keeps_hosts, adds_hosts, has_appendix } = self.flags;
        let flags = [
            (keeps_acls, KEEPS_ACLS),
            (keeps_hosts, KEEPS_HOSTS),
            (adds_hosts, ADDS_HOSTS),
            (has_appendix, HAS_APPENDIX),
        ];
        let mut offset = self.offset;
        for (is_set, bit) in flags {
            if is_set {
                offset |= bit;
            }
        }
        Command::Restore { offset, part: self.bytes, is_last: self.is_last }
    }
}

impl Command {
    /// The part with which this command ends a restore. It shares its bytes with the command.
    pub(crate) fn last_restore_part(&self) -> Option<RestorePart> {
        let Self::Restore { offset, part, is_last: true } = self else { return None };
        Some(RestorePart::decode(*offset, part.clone(), true))
    }
}

const fn restore_flags(offset: u64) -> RestoreFlags {
    RestoreFlags {
        keeps_acls: offset & KEEPS_ACLS != 0,
        keeps_hosts: offset & KEEPS_HOSTS != 0,
        adds_hosts: offset & ADDS_HOSTS != 0,
        has_appendix: offset & HAS_APPENDIX != 0,
    }
}

/// The position in the snapshot that the `offset` of a `Command::Restore` names.
pub(super) const fn without_flags(offset: u64) -> u64 {
    offset & !(KEEPS_ACLS | KEEPS_HOSTS | ADDS_HOSTS | HAS_APPENDIX)
}

/// The parts to write instead of `last`, the last part of a snapshot, so that one log entry
/// replaces both the state and the external nodes. Each needs [`RestoreFlags::has_appendix`].
///
/// The appendix is the encoded `change`, followed by its length as 8 bytes in little-endian order.
/// The first part has both `last` and the beginning of the appendix. The servers therefore never
/// hold a complete snapshot without its appendix, which the empty last part that aborts a restore
/// would install.
pub fn attach_appendix(last: &[u8], change: &ExternalChange) -> Vec<Bytes> {
    let mut appendix = encode(change);
    let length = appendix.len() as u64;
    appendix.extend(length.to_le_bytes());
    let mut pieces = appendix.chunks(APPENDIX_PIECE_BYTES);
    let first = [last, pieces.next().unwrap_or_default()].concat();
    std::iter::once(first.into()).chain(pieces.map(Bytes::copy_from_slice)).collect()
}

/// What all parts of a restore have carried.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WholeRestore {
    /// The parts of the snapshot, or of the import from Consul.
    pub(super) snapshot: Vec<Bytes>,
    /// The external nodes. `None` if the restore leaves them as they are.
    pub(super) external: Option<ExternalChange>,
}

impl WholeRestore {
    /// Reverses [`attach_appendix`], if the `flags` of the last part announce an appendix. `None`
    /// if that appendix is damaged.
    pub(super) fn decode(mut parts: Vec<Bytes>, flags: RestoreFlags) -> Option<Self> {
        if !flags.has_appendix {
            return Some(Self { snapshot: parts, external: None });
        }
        let length = take_end(&mut parts, size_of::<u64>())?;
        let length = u64::from_le_bytes(length.try_into().ok()?);
        let appendix = take_end(&mut parts, usize::try_from(length).ok()?)?;
        Some(Self { snapshot: parts, external: Some(decode_all(&appendix)?) })
    }
}

/// Removes the last `count` bytes from `parts`. `None` if there are fewer.
fn take_end(parts: &mut Vec<Bytes>, mut count: usize) -> Option<Vec<u8>> {
    let mut taken = Vec::new();
    while count > 0 {
        let mut part = parts.pop()?;
        let end = part.split_off(part.len().saturating_sub(count));
        count -= end.len();
        taken.push(end);
        if !part.is_empty() {
            parts.push(part);
        }
    }
    taken.reverse();
    Some(taken.concat())
}
