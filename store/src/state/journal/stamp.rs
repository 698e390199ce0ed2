//! The time and the author of a write, and their way through the Raft log.
//!
//! A stamp travels in a part of a command that has no effect on servers of version 0.6, so a
//! cluster with a journal can still be downgraded. HTTP clients cannot write to these parts, and
//! the leader's stamp always comes last, so nobody can forge one.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    journal::Author,
    state::{keys::Op, own::Key, write_ids::Name},
};

/// Precedes a stamp in a key.
const MARK: &str = "\0stamp/";
const SEPARATOR: char = '\x1f';
/// Each field of an author is cut to this length, because every write carries the fields.
const MAX_AUTHOR_FIELD_BYTES: usize = 128;

/// The time in milliseconds since 1970, followed by the fields of an [`Author`] and the epoch of
/// the leader's journal. It stays encoded, because most stamps are never read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp(pub(in crate::state) Arc<str>);

impl Stamp {
    pub(crate) fn new(time_ms: u64, author: &Author) -> Self {
        let Author { accessor, name, auth_method, description, host } = author;
        let mut text = time_ms.to_string();
        text.reserve(2 * MAX_AUTHOR_FIELD_BYTES);
        for field in [accessor, name, auth_method, description, host] {
            let field = &field[..field.floor_char_boundary(MAX_AUTHOR_FIELD_BYTES)];
            text.push(SEPARATOR);
            if field.bytes().any(|byte| byte.is_ascii_control()) {
                text.push_str(&field.replace(char::is_control, " "));
            } else {
                text.push_str(field);
            }
        }
        Self(text.into())
    }

    /// Adds the epoch of the leader's journal to a new stamp.
    pub(crate) fn in_epoch(self, epoch: u64) -> Self {
        Self(format!("{}{SEPARATOR}{epoch:x}", self.0).into())
    }

    /// `None` if the leader's journal had not begun.
    pub(super) fn epoch(&self) -> Option<u64> {
        u64::from_str_radix(self.field(6), 16).ok().filter(|epoch| *epoch != 0)
    }

    fn field(&self, number: usize) -> &str {
        self.0.split(SEPARATOR).nth(number).unwrap_or_default()
    }

    pub(crate) fn time_ms(&self) -> u64 {
        self.field(0).parse().unwrap_or(0)
    }

    pub(super) fn accessor(&self) -> &str {
        self.field(1)
    }

    pub(crate) fn author(&self) -> Author {
        let [accessor, name, auth_method, description, host] =
            [1, 2, 3, 4, 5].map(|number| self.field(number).to_owned());
        Author { accessor, name, auth_method, description, host }
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Appends the stamp to the write ID of a transaction. Without a write ID, it adds a blank one.
    pub(in crate::state) fn add_to_ops(&self, ops: &mut Vec<Op>) {
        let id = ops.pop_if(|op| Name::read(op).is_some());
        let mut id = id.unwrap_or_else(|| Name::default().to_op(""));
        id.key = [&*id.key, MARK, &*self.0].concat().into();
        ops.push(id);
    }

    /// Reverses [`Stamp::add_to_ops`].
    pub(in crate::state) fn take_from_ops(ops: &mut Vec<Op>) -> Option<Self> {
        let id = ops.last_mut()?;
        let (name, _) = Name::read(id)?;
        let (rest, stamp) = id.key.split_at(id.key.rfind('\0')?);
        let stamp = Self(stamp.strip_prefix(MARK)?.into());
        id.key = Key::from(rest);
        if name == Name::default() {
            ops.pop();
        }
        Some(stamp)
    }

    /// The stamp as the `context` of a `ConfChange`, which servers use for nothing else.
    pub(crate) fn to_context(&self) -> Vec<u8> {
        [MARK, &*self.0].concat().into_bytes()
    }

    /// Finds the stamp in an encoded `ConfChange`, whose last field is its `context`.
    pub(crate) fn in_conf_change(data: &[u8]) -> Option<Self> {
        let start = data.windows(MARK.len()).position(|bytes| bytes == MARK.as_bytes())?;
        Some(Self(str::from_utf8(&data[start + MARK.len()..]).ok()?.into()))
    }

    /// Adds the stamp to the lock delays that a command ends. No delay has begun at index 0.
    pub(in crate::state) fn add_to_delays(&self, delays: &mut Vec<(Key, u64)>) {
        delays.push(([MARK, &*self.0].concat().into(), 0));
    }

    /// Reverses [`Stamp::add_to_delays`].
    pub(in crate::state) fn take_from_delays(delays: &mut Vec<(Key, u64)>) -> Option<Self> {
        let (key, _) = delays.pop_if(|(key, since)| *since == 0 && key.starts_with(MARK))?;
        Some(Self(key[MARK.len()..].into()))
    }
}
