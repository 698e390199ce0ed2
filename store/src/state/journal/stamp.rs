//! The time and the author of a write. `codec` carries them through the Raft log.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::journal::Author;

const SEPARATOR: char = '\x1f';
/// Each field of an author is cut to this length, because every write carries the fields.
const MAX_AUTHOR_FIELD_BYTES: usize = 128;

/// The time in milliseconds since 1970, followed by the fields of an [`Author`], the epoch of the
/// leader's journal, and for an undo the number of the change that it takes back. A stamp stays
/// encoded, because most are never read.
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

    /// Adds to a stamp from [`Stamp::in_epoch`] that its write takes the change `id` back.
    pub(in crate::state) fn undoing(&self, id: u64) -> Self {
        Self(format!("{}{SEPARATOR}{id}", self.0).into())
    }

    /// The number of the change that the write has taken back, if the write is an undo.
    pub(crate) fn undone_change(&self) -> Option<u64> {
        self.field(7).parse().ok()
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
}
