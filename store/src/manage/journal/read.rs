//! Selects entries of the journal. One request does a limited amount of work, because it runs
//! between two steps of Raft. The agent asks for as many pages as its client needs.

use super::show;
use crate::{
    access::{Access, Denied, Kind as Resource, Who, Whole},
    intentions::ALL,
    journal::{Action, Author, Cursor, Keys, Page, Place, Selection, Version},
    manage::request::{Managed, Plan, PlanContext, Planned},
    names::same,
    state::{
        State,
        journal::{Change, Direction, KINDS, Kind, LaneId, Scope, Write},
        migration::IN_CONSUL,
    },
};

/// A page ends once its entries, and the changes that were skipped, have cost this much.
pub(crate) const PAGE_BYTES: usize = 256 << 10;
/// The cost of looking at a change.
pub(crate) const VISIT_BYTES: usize = 64;
/// The cost of an entry besides its name and its values.
const ENTRY_BYTES: usize = 512;
/// Maximum number of keys that are visited to find out that an old cursor has missed nothing.
const MAX_QUIET_KEYS: usize = 100_000;

/// What an entry with this name and these versions counts towards [`PAGE_BYTES`].
pub(super) fn cost(name: &str, versions: [&Option<Version>; 2]) -> usize {
    let values = versions.into_iter().flatten().filter_map(|version| version.value.as_ref());
    ENTRY_BYTES + 2 * name.len() + values.map(String::len).sum::<usize>()
}

/// The cursor behind everything that has happened.
pub(crate) fn head(state: &State) -> Cursor {
    Cursor { place: Place::end_of(state.client_index()), epoch: state.journal().epoch() }
}

impl Selection {
    /// The only lane that can have selected entries, if there is one.
    fn lane(&self) -> Option<LaneId> {
        if self.keys.is_some() {
            return Some(LaneId::Keys);
        }
        let kind = self.kind.as_deref()?;
        KINDS.iter().find(|(_, name, ..)| *name == kind).map(|(.., lane)| *lane)
    }

    fn has_object(&self, change: &Change) -> bool {
        let has_key = |keys: &Keys| match change.action() {
            Action::Bulk => keys.overlap(&change.id),
            _ => keys.contain(&change.id),
        };
        let is_about = |service: &str, scope: &Scope| match scope {
            Scope::Service(name) => same(name, service),
            Scope::AllServices => true,
            Scope::Intention { source, destination } => {
                same(source, service) || same(destination, service) || destination == ALL
            }
            _ => change.kind == Kind::Restore,
        };
        let has_service = |name: &str| change.scopes.iter().any(|scope| is_about(name, scope));
        self.keys.as_ref().is_none_or(has_key)
            && self.kind.as_deref().is_none_or(|kind| kind == change.kind.name())
            && self.service.as_deref().is_none_or(has_service)
    }

    fn has_time(&self, write: &Write) -> bool {
        let seconds = self.since.unwrap_or(0)..=self.until.unwrap_or(u64::MAX);
        seconds.contains(&(write.stamp.time_ms() / 1000))
    }

    /// `author` must be what the reader sees, or the filter would reveal a hidden one.
    fn has_origin(&self, change: &Change, author: &Author) -> bool {
        let names = [&author.accessor, &author.name, &author.description];
        let is_author = |wanted: &str| names.iter().any(|name| name.eq_ignore_ascii_case(wanted));
        let has_node = |node: &str| {
            let is_node = |scope: &Scope| match scope {
                Scope::Node(name) | Scope::Session(name) => same(name, node),
                _ => false,
            };
            same(&author.host, node) || change.scopes.iter().any(is_node)
        };
        self.author.as_deref().is_none_or(is_author) && self.node.as_deref().is_none_or(has_node)
    }

    /// Whether the journal has all entries of the selected lanes behind the cursor.
    fn is_covered(&self, state: &State) -> bool {
        let place = self.after.unwrap_or_default().place;
        place == head(state).place || state.journal().is_complete_after(self.lane(), place)
    }

    /// Whether selected changes behind `place` may be missing from the journal.
    fn has_gap(&self, state: &State, place: Place) -> bool {
        if self.id.is_some() || self.is_covered(state) {
            return false;
        }
        // The index of a quiet prefix is old, but its watcher has missed nothing.
        let is_within_write = place != Place::end_of(place.index);
        let seen = place.index.saturating_sub(u64::from(is_within_write));
        match &self.keys {
            Some(Keys::One(key)) => state.keys().index_of(key) > seen,
            Some(Keys::Prefix(prefix)) => {
                !state.keys().is_quiet_after(prefix, seen, MAX_QUIET_KEYS)
            }
            None => true,
        }
    }

    /// Fails if a watcher may read none of the selected objects. Otherwise its cursor would move
    /// past their changes, and it would not notice that once it has its permissions back.
    pub(crate) fn check_watcher(&self, who: &Who) -> Result<(), Denied> {
        match &self.keys {
            _ if self.after.is_none() => Ok(()),
            Some(Keys::Prefix(prefix)) if who.may_some(Resource::Key, prefix, Access::Read) => {
                Ok(())
            }
            Some(Keys::One(name) | Keys::Prefix(name)) => {
                who.check(Resource::Key, name, Access::Read)
            }
            None => self.check_kinds(&who.clone().unobserved()),
        }
    }

    /// Fails unless `who` may read some object of a selected kind.
    fn check_kinds(&self, who: &Who) -> Result<(), Denied> {
        let mut kinds = KINDS.iter();
        if let Some(selected) = &self.kind {
            let found = kinds.find(|(_, name, ..)| name == selected);
            return found.map_or(Ok(()), |(kind, ..)| check_kind(who, *kind));
        }
        // Everybody may read `proxy-defaults`, so config entries prove nothing about a token.
        let sees_more =
            kinds.any(|(kind, ..)| *kind != Kind::Config && check_kind(who, *kind).is_ok());
        if sees_more { Ok(()) } else { check_kind(who, Kind::Policy) }
    }

    /// Whether something may have happened that concerns a waiting reader. This runs for each
    /// reader after each batch of writes, so it looks only at whole writes.
    pub(crate) fn may_have_news(&self, state: &State) -> bool {
        let place = self.after.unwrap_or_default().place;
        if place == head(state).place {
            return false;
        }
        let journal = state.journal();
        let concerns = |w: &Write| self.keys.as_ref().is_none_or(|keys| keys.overlap(w.prefix()));
        !journal.is_complete_after(self.lane(), place)
            || journal.writes(self.lane(), place, Direction::Forward).any(concerns)
    }
}

/// Fails if `who` can read no object of this kind, whatever its name.
fn check_kind(who: &Who, kind: Kind) -> Result<(), Denied> {
    let some = |resource| match who.may_some(resource, "", Access::Read) {
        true => Ok(()),
        false => who.check(resource, "", Access::Read),
    };
    match kind {
        Kind::Config => Ok(()),
        Kind::Key | Kind::Ttl => some(Resource::Key),
        Kind::Intention => some(Resource::Intention),
        Kind::Session => some(Resource::Session),
        Kind::Query | Kind::External if who.may_whole(Whole::Acl, Access::Write) => Ok(()),
        Kind::Query => some(Resource::Query),
        Kind::External => some(Resource::Node),
        Kind::Purge | Kind::VirtualIp => who.check_whole(Whole::Acl, Access::Write),
        Kind::Ca
        | Kind::Rotation
        | Kind::Restore
        | Kind::Snapshot
        | Kind::Settings
        | Kind::Server => who.check_whole(Whole::Operator, Access::Read),
        Kind::Token
        | Kind::Login
        | Kind::Policy
        | Kind::Role
        | Kind::AuthMethod
        | Kind::BindingRule
        | Kind::Host
        | Kind::Invitation
        | Kind::Other => who.check_whole(Whole::Acl, Access::Read),
    }
}

/// The numbers of the changes in `write` that lie beyond `start`.
fn numbers(write: &Write, start: Place, direction: Direction) -> impl Iterator<Item = usize> {
    let is_within = (write.place(0)..=write.last_place()).contains(&start);
    let at = is_within.then(|| (start.part - write.place(0).part) as usize);
    let mut all = match (at, direction) {
        (None, _) => 0..write.changes.len(),
        (Some(at), Direction::Forward) => at + 1..write.changes.len(),
        (Some(at), Direction::Backward) => 0..at,
    };
    std::iter::from_fn(move || match direction {
        Direction::Forward => all.next(),
        Direction::Backward => all.next_back(),
    })
}

/// Passes the selected changes of one page to `take`, each as its write, its number there, and its
/// author. `take` returns the [`cost`]. The returned page has no entries.
pub(super) fn scan<'a>(
    state: &'a State,
    who: &Who,
    selection: &Selection,
    mut take: impl FnMut(&'a Write, usize, Author) -> usize,
) -> Page {
    // Looking at the journal does not mean that a program needs a rule for all that is in it.
    let who = &who.clone().unobserved();
    let head = head(state);
    let mut page = Page { cursor: head, ..Page::default() };
    let (start, direction) = match selection.after {
        Some(after) => {
            let is_foreign = after.place > head.place || ![0, head.epoch].contains(&after.epoch);
            page.gap = is_foreign || selection.has_gap(state, after.place);
            if !selection.is_covered(state) {
                // The search for a gap has visited keys.
                page.cost = PAGE_BYTES;
            }
            let start = if is_foreign { Place::default() } else { after.place };
            let first = Place::end_of(selection.id.unwrap_or(0).saturating_sub(1));
            (start.max(first), Direction::Forward)
        }
        None => {
            let last = Place::end_of(selection.id.unwrap_or(u64::MAX));
            (selection.before.unwrap_or(head).place.min(last), Direction::Backward)
        }
    };
    let writes = state.journal().writes(selection.lane(), start, direction);
    let writes = writes.take_while(|write| selection.id.is_none_or(|id| id == write.index));
    let changes = writes.flat_map(|w| numbers(w, start, direction).map(move |n| (w, n)));
    let mut reached = Cursor { place: start, ..head };
    let mut spent = 0;
    let mut room = selection.limit.unwrap_or(usize::MAX);
    for (write, number) in changes {
        if spent >= PAGE_BYTES || room == 0 {
            page.more = true;
            match direction {
                Direction::Forward => page.cursor = reached,
                Direction::Backward => page.older = Some(reached),
            }
            break;
        }
        reached.place = write.place(number);
        spent += VISIT_BYTES;
        let change = &write.changes[number];
        if !selection.has_object(change) || !selection.has_time(write) {
            continue;
        }
        // The page does not say that it hides something, or a filter could test for hidden names.
        if !show::may_see(who, change, selection.keys.as_ref()) {
            continue;
        }
        let author = show::author(who, write);
        if selection.has_origin(change, &author) {
            spent += take(write, number, author);
            room -= 1;
        }
    }
    page.cost += spent;
    page
}

/// The next selected entries that `who` may read, in the direction of the selection.
pub fn journal_page(state: &State, who: &Who, selection: &Selection) -> Page {
    let mut entries = Vec::new();
    let page = scan(state, who, selection, |write, number, author| {
        let entry = show::entry(state, write, number, author, selection.has_values);
        let cost = cost(&entry.name, [&entry.before, &entry.after]);
        entries.push(entry);
        cost
    });
    Page { entries, ..page }
}

impl Page {
    pub(crate) const fn has_news(&self) -> bool {
        !self.entries.is_empty() || self.more || self.gap
    }
}

pub(crate) fn answer(page: &Page) -> Managed {
    Managed { status: 200, body: serde_json::to_string(page).unwrap_or_default() }
}

/// Answers with a page, or lets the reader wait for one.
pub(crate) fn plan(cx: &PlanContext<'_>, selection: Selection) -> Planned {
    let kinds = KINDS.map(|(_, name, ..)| name);
    if let Some(kind) = selection.kind.as_deref().filter(|kind| !kinds.contains(kind)) {
        let kinds = kinds.join(", ");
        return Err(Managed::wrong(format!("unknown kind {kind:?}; use one of {kinds}")));
    }
    // The writes go to Consul, so a watcher would miss them.
    if selection.after.is_some() && cx.state.is_migrating() {
        return Err(Managed::failed(IN_CONSUL));
    }
    selection.check_watcher(cx.who)?;
    let page = journal_page(cx.state, cx.who, &selection);
    if page.has_news() || selection.after.is_none() || selection.wait_ms == 0 {
        return Ok(Plan::Answer(answer(&page)));
    }
    Ok(Plan::Watch(Box::new(Selection { after: Some(page.cursor), ..selection })))
}
