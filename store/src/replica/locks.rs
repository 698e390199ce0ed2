//! What a leader writes beside the commands of clients, so that sessions end in time and fencing
//! tokens never repeat.

use super::{Replica, Ticket};
use crate::state::{Anchor, Command, KEEPS_ACLS, Op, Servers, State, delete, raise_floor};

/// Number of anchors that one entry writes or deletes.
const MAX_ANCHORS_PER_ENTRY: usize = 16_384;

impl Replica {
    /// Writes what has to be in the log before a command. `wall`: in milliseconds since 1970.
    pub(crate) fn prepare(&mut self, command: &Command, wall: u64) {
        match command {
            Command::CreateSession(session) => {
                self.write_own(Anchor::attached(session).map(|anchor| anchor.write(session.id)));
            }
            Command::Restore { offset, part, is_last: true } if self.is_leader() => {
                let origin = self.state.origin_of_restore(offset & !KEEPS_ACLS, part);
                let is_known = |(index, servers): &(u64, Servers)| {
                    *index <= self.last().index && servers.share_log(&self.servers_with_disks())
                };
                if origin.is_some_and(|origin| !is_known(&origin)) {
                    self.skip_lost_tokens(wall);
                }
            }
            _ => {}
        }
    }

    /// Entries are lost, and nobody knows which fencing tokens they have given out.
    pub(crate) fn skip_lost_tokens(&mut self, wall: u64) {
        self.write_own([raise_floor(self.state.own(), wall)]);
    }

    /// Writes the anchors that sessions lack, and deletes those of sessions that have ended.
    pub(super) fn update_anchors(&mut self, missing: Vec<Op>) {
        let (sessions, applied) = (self.state.sessions(), self.state.index());
        // A session is the entry after its anchor.
        let unused = Anchor::all(self.state.own())
            .filter(|(_, id, index)| *index < applied && sessions.get(*id).is_none())
            .map(|(key, ..)| delete(key.clone()));
        let ops: Vec<Op> = missing.into_iter().chain(unused).take(MAX_ANCHORS_PER_ENTRY).collect();
        self.write_own(ops);
    }

    pub(crate) fn write_own(&mut self, ops: impl IntoIterator<Item = Op>) {
        let ops = Vec::from_iter(ops);
        if !ops.is_empty() {
            self.propose(Ticket::NONE, &Command::Own(ops));
        }
    }

    /// What clients get in a snapshot. The files of its servers say which log it is from.
    #[doc(hidden)]
    pub fn copy(&self) -> State {
        self.state.public().with_servers(self.servers_with_disks())
    }

    /// The log does not name the files of the initial voters.
    fn servers_with_disks(&self) -> Servers {
        let own = (self.identity.id, self.identity.start.disk);
        let seen = self.seen.iter().map(|(id, start)| (*id, start.disk));
        self.state.servers().with_disks(seen.chain([own]))
    }
}
