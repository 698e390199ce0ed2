//! Internal records that a leader writes in addition to the commands of clients. They tie sessions
//! to their hosts, and keep the fencing tokens of locks from repeating.

use std::ops::RangeBounds;

use super::{Replica, Ticket};
use crate::{
    encoding::to_json,
    journal::Settings,
    state::{
        Anchor, Command, Op, RestorePart, Servers, SessionId, State, Verb, delete,
        journal::records::SETTINGS, own::HOSTS, raise_floor,
    },
    versions::WHOLE_RESTORES,
};

/// Maximum number of anchors, the records that tie sessions to hosts, that one log entry writes or
/// deletes.
const MAX_ANCHORS_PER_ENTRY: usize = 16_384;
/// The flags of the journal's settings if they come from a snapshot, and not from an operator.
const INHERITED: u64 = 1;

impl Replica {
    /// Proposes the internal records that have to precede a client's command in the log, and
    /// completes the command. For a new session, that record is its anchor, which ties it to its
    /// host. `wall` is in milliseconds since 1970.
    pub(crate) fn prepare(&mut self, command: &mut Command, wall: u64) {
        if let Command::CreateSession(session) = command {
            self.write_own(Anchor::attached(session).map(|anchor| anchor.write(session.id)));
        } else if self.is_leader()
            && let Some(mut last) = command.last_restore_part()
        {
            self.prepare_restore(&mut last, wall);
            *command = last.into_command();
        }
    }

    /// Decides what the restore that ends with `last` does to the enrolled hosts. A snapshot from
    /// another Raft log also needs a higher minimum for fencing tokens, so that none repeats.
    fn prepare_restore(&mut self, last: &mut RestorePart, wall: u64) {
        let snapshot = self.state.parts_of_restore(last).and_then(State::outline);
        let foreign = snapshot.filter(|snapshot| {
            snapshot.index > self.last().index
                || !snapshot.servers.share_log(&self.servers_with_disks())
        });
        let is_foreign = foreign.is_some();
        // The agent sets this flag only for the snapshot of an unrelated cluster, whose hosts this
        // cluster must not add.
        let is_unrelated = last.flags.keeps_hosts;
        if let Some(mut snapshot) = foreign {
            if is_unrelated {
                let own = self.state.journal().settings();
                snapshot.journal = own.restricted_by(&snapshot.journal);
            }
            self.skip_lost_tokens(wall);
            self.inherit_journal_settings(&snapshot.journal);
        }
        if self.state.is_import(last) {
            self.drop_anchors();
        }
        if self.keeps_hosts() && !is_unrelated {
            last.flags.keeps_hosts = true;
            last.flags.adds_hosts |= is_foreign;
        }
    }

    /// Lets a new cluster keep the same old values as the cluster whose data it gets, which may
    /// have excluded its secrets. An operator's settings stay, and so do those of an upgraded
    /// cluster, whose users rely on a deletion being final.
    fn inherit_journal_settings(&mut self, settings: &Settings) {
        let is_new = self.state.is_unused() || self.state.journal().settings().keep_values;
        let index = match self.state.own().get(SETTINGS) {
            Some(stored) if stored.flags == INHERITED => stored.modify_index,
            None if is_new => 0,
            _ => return,
        };
        let verb = Verb::Cas(to_json(settings).into(), INHERITED, index);
        self.write_own([Op { key: SETTINGS.into(), verb }]);
    }

    /// An import replaces all sessions, but keeps the anchors. Left in place, an anchor would end
    /// an imported session that has the ID of a replaced one.
    fn drop_anchors(&mut self) {
        let all = Anchor::range(self.state.own(), ..).take(MAX_ANCHORS_PER_ENTRY);
        let ops: Vec<Op> = all.map(|(key, ..)| delete(key.clone())).collect();
        self.write_own(ops);
    }

    /// Whether the cluster has enrolled hosts, and all servers can keep them in a restore.
    pub(crate) fn keeps_hosts(&self) -> bool {
        self.state.own().tree(HOSTS).next().is_some() && self.outdated(WHOLE_RESTORES).is_empty()
    }

    /// Raises the minimum value of future fencing tokens after log entries were lost, so that no
    /// token from those entries is given out again.
    pub(crate) fn skip_lost_tokens(&mut self, wall: u64) {
        self.write_own([raise_floor(self.state.own(), wall)]);
    }

    /// Stores the `missing` anchors, the records that tie sessions to hosts, and deletes the
    /// anchors of the ended sessions among `ids`.
    pub(super) fn update_anchors(&mut self, missing: Vec<Op>, ids: impl RangeBounds<SessionId>) {
        let sessions = self.state.sessions();
        let applied = self.state.index();
        // A session is created after its anchor and its stamp for the journal. Keep an anchor from
        // the last two applied entries, because its session may still follow.
        let unused = Anchor::range(self.state.own(), ids)
            .filter(|(_, id, index)| {
                *index < applied.saturating_sub(1) && sessions.get(*id).is_none()
            })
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

    /// The state for a backup. Copying it takes long, so the server does that in a job instead.
    #[doc(hidden)]
    pub fn copy(&self) -> State {
        self.state.public().with_servers(self.servers_with_disks())
    }

    /// The Raft servers, each with the ID of the Raft file with which it last started. The
    /// replicated state lacks these IDs for the initial voters. A backup includes them, so that a
    /// restore can tell whether it is from the same Raft log.
    pub(crate) fn servers_with_disks(&self) -> Servers {
        let own = (self.identity.id, self.identity.start.disk);
        let seen = self.seen.iter().map(|(id, start)| (*id, start.disk));
        self.state.servers().with_disks(seen.chain([own]))
    }
}
