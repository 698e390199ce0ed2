//! The leader's part in the journal of changes: it names the author of each write, and holds the
//! readers that wait for a change.

use std::collections::{BTreeMap, VecDeque};

use super::{Client, Pending, Response, Server};
use crate::{
    access::{Caller, Sender, Who},
    journal::{Author, Selection},
    manage::{
        EnrolledHost,
        journal::read::{PAGE_BYTES, VISIT_BYTES, answer, head, journal_page},
    },
    replica::{TICK, Ticket},
    state::Command,
};

/// A waiting reader gets an empty page after this many ticks, well before its request times out.
const MAX_WAIT_TICKS: u64 = 100;
const MAX_WATCHERS: usize = 16_384;
/// The pages for waiting readers may cost this much in one tick. Further readers wait for the next
/// tick, so that one large write with many watchers does not stall Raft.
const BYTES_PER_TICK: usize = 16 * PAGE_BYTES;
/// Ticks between two checks of whether old entries have to expire.
const EXPIRY_TICKS: u64 = 1200;

struct Watcher<C> {
    client: C,
    caller: Caller,
    /// Its cursor moves past the writes that do not concern the reader. So busy keys cause no gap
    /// for the watcher of a quiet prefix.
    selection: Box<Selection>,
    until: u64,
}

/// The readers that wait for a change, in the order in which they are visited.
pub(super) struct Watchers<C> {
    all: VecDeque<Watcher<C>>,
    /// The tick and the log index at which the watchers were last visited.
    visited: (u64, u64),
    /// The cost of the pages in that tick.
    spent: usize,
}

impl<C> Default for Watchers<C> {
    fn default() -> Self {
        Self { all: VecDeque::new(), visited: (0, 0), spent: 0 }
    }
}

impl<C> Watchers<C> {
    pub(super) fn forget(&mut self, has_gone: impl Fn(&C) -> bool) {
        self.all.retain(|watcher| !has_gone(&watcher.client));
    }
}

/// The names of the enrolled hosts that have written since the ACLs last changed, by host tag.
#[derive(Default)]
pub(super) struct HostNames {
    acl_version: u64,
    by_tag: BTreeMap<u64, String>,
}

impl<C> Server<C> {
    /// Who has asked for a write.
    pub(super) fn author(&mut self, who: &Who, sender: &Sender) -> Author {
        let host = self.enrolled_name(sender).unwrap_or_else(|| sender.label().to_owned());
        Author { host, ..self.ledger.acls.author(who.accessor()) }
    }

    /// Proposes a client's write with its author.
    pub(super) fn await_change(
        &mut self,
        pending: Pending<Client<C>>,
        command: &Command,
        author: &Author,
    ) {
        self.await_replica(pending, |replica, ticket| replica.propose_as(ticket, command, author));
    }

    pub(super) fn enrolled_name(&mut self, sender: &Sender) -> Option<String> {
        let tag = sender.host_tag()?;
        let acl_version = self.ledger.version();
        if self.host_names.acl_version != acl_version {
            self.host_names = HostNames { acl_version, by_tag: BTreeMap::new() };
        }
        if !self.host_names.by_tag.contains_key(&tag) {
            let host = EnrolledHost::of_sender(self.state()?, &self.ledger.acls, sender)?;
            self.host_names.by_tag.insert(tag, host.node);
        }
        self.host_names.by_tag.get(&tag).cloned()
    }

    /// Writes an empty transaction once a day if nobody else writes, so that old entries expire.
    pub(super) fn age_journal(&mut self) {
        let now = self.clock;
        if self.ticks.is_multiple_of(EXPIRY_TICKS)
            && let Some(leader) = self.running().filter(|replica| replica.is_serving())
            && leader.state().journal().is_idle(now)
        {
            leader.propose(Ticket::NONE, &Command::Keys(Vec::new()));
        }
    }

    pub(super) fn watch(&mut self, client: Client<C>, caller: Caller, selection: Box<Selection>) {
        if self.watchers.all.len() >= MAX_WATCHERS {
            return self.reply(client, Response::Busy);
        }
        let ticks = selection.wait_ms.div_ceil(TICK.as_millis() as u64).min(MAX_WAIT_TICKS);
        let until = self.ticks + ticks;
        self.watchers.all.push_back(Watcher { client, caller, selection, until });
    }

    /// Answers the readers that have news, or have waited long enough.
    pub(super) fn answer_watchers(&mut self, is_serving: bool) {
        let Some(index) = self.state().map(|state| state.index()) else { return };
        let visited = std::mem::replace(&mut self.watchers.visited, (self.ticks, index));
        if visited.0 != self.ticks {
            self.watchers.spent = 0;
        } else if visited.1 == index && is_serving {
            return;
        }
        for _ in 0..self.watchers.all.len() {
            if is_serving && self.watchers.spent >= BYTES_PER_TICK {
                return;
            }
            self.watchers.spent += VISIT_BYTES;
            let Some(mut watcher) = self.watchers.all.pop_front() else { return };
            let response = match is_serving {
                true => self.page_if_due(&mut watcher),
                false => Some(Response::NotLeader),
            };
            match response {
                Some(response) => self.reply(watcher.client, response),
                None => self.watchers.all.push_back(watcher),
            }
        }
    }

    fn page_if_due(&mut self, watcher: &mut Watcher<Client<C>>) -> Option<Response> {
        let state = self.state()?;
        if !watcher.selection.may_have_news(state) {
            watcher.selection.after = Some(head(state));
            if self.ticks < watcher.until {
                return None;
            }
        }
        // The token may have been deleted or changed while its reader waited.
        let who = match self.who(&watcher.caller) {
            Ok(who) => who,
            Err(refusal) => return Some(refusal),
        };
        let index = state.index();
        if let Err(denied) = watcher.selection.check_watcher(&who) {
            return Some(Response::Managed(index, denied.into()));
        }
        let page = journal_page(state, &who, &watcher.selection);
        self.watchers.spent += page.cost;
        watcher.selection.after = Some(page.cursor);
        let is_due = page.has_news() || self.ticks >= watcher.until;
        is_due.then(|| Response::Managed(index, answer(&page)))
    }
}
