//! The commands of the Raft log, in the shape in which they are sent and stored. `codec` adds and
//! finds the parts for which this shape has no field, such as write IDs.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    keys::{Op, Verb},
    own::Key,
    sessions::{Session, SessionId},
};

/// An entry of the log: a change that clients or the leader have requested.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Operations on keys: all of them or none.
    Keys(Vec<Op>),
    /// Creates a session.
    CreateSession(Box<Session>),
    /// Ends sessions and lock delays. A lock delay is named by its key and by the index at which it
    /// began.
    End {
        /// The sessions.
        sessions: Vec<SessionId>,
        /// The lock delays.
        delays: Vec<(Key, u64)>,
    },
    /// Carries one part of a snapshot. The last part replaces all keys and sessions, and also the
    /// tokens, policies and prepared queries if the snapshot has any.
    Restore {
        /// Number of bytes in the parts before this one. 0 begins a new snapshot.
        offset: u64,
        /// The bytes of the snapshot that begin at `offset`.
        part: Bytes,
        /// Whether this is the last part of the snapshot.
        is_last: bool,
    },
    /// Operations on the cluster's internal records, see [`State::own`](super::State::own).
    Own(Vec<Op>),
    /// Deletes keys that have expired by this time, in milliseconds since 1970.
    Expire(u64),
}

impl Command {
    /// Sets the start of every TTL in this command to `now`, in milliseconds since 1970.
    pub(crate) fn set_time(&mut self, now: u64) {
        let Self::Keys(ops) = self else { return };
        for op in ops {
            if let Verb::Expire { now_ms, .. } = &mut op.verb {
                *now_ms = now;
            }
        }
    }
}
