//! The methods of `Node` that read, restore and poll its catalog of services and checks.

use alloc::vec::Vec;

use super::{STEP_INTERVAL, announce, settings};
use crate::{
    catalog::{
        Catalog, CatalogCopy, Entry, Grant, HORIZON_OWNER, Horizon, Learned, PackedRecords, Reader,
        RecordChange, Records, SharedRecord, is_shared, tag_quota,
    },
    command::Command,
    error::CommandError,
    identity::{Name, NodeId},
    membership::{Node, timers::Timer},
    stream::StreamId,
    time::Instant,
};

impl Node {
    /// The services and checks of all agents.
    pub const fn catalog(&self) -> &Catalog {
        &self.sharing.catalog
    }

    /// Sends the rest of a long list of owners on a stream at once, instead of in steps. This is
    /// for benchmarks that never run the node's timers.
    #[doc(hidden)]
    pub fn finish_listing(&mut self, id: StreamId) {
        while self.sharing.sessions.get(&id).is_some_and(|s| s.listing.is_some()) {
            self.sharing.on_list_timer(&mut self.cx, id);
        }
    }

    /// Estimated memory in bytes that new services and checks may take in the catalog.
    pub fn catalog_room(&self) -> usize {
        self.sharing.catalog.own_room(self.cx.config.limits.catalog_bytes)
    }

    /// How many tags this node's instances may have together. `None` without enforcement.
    pub fn tag_quota(&self) -> Option<usize> {
        self.is_enforcing().then(|| tag_quota(self.cx.config.limits.catalog_bytes))
    }

    /// Loads the copy of the catalog that an earlier run has saved. Call it before the first input.
    /// `Node::poll_record` then returns all its records as changes.
    pub fn restore_catalog(&mut self, copy: CatalogCopy) {
        self.sharing.catalog.restore(copy);
        if self.cx.verifier.is_some() || self.cx.signer.is_some() {
            self.sharing.on_settings_change(&mut self.cx, &self.members);
        } else if self.sharing.catalog.needs_review() {
            // What was withheld stays so until the caller has had the chance to set a verifier.
            self.cx.timers.set(Timer::ReviewRecords, self.cx.now + STEP_INTERVAL);
        }
    }

    /// Sets how an enforcing node finds out which permissions a service or check needs. Call it
    /// before the catalog has any records.
    pub const fn read_records_with(&mut self, reader: Reader) {
        self.sharing.catalog.reader = reader;
    }

    /// Replaces the grants that this agent publishes with its records. [`Command::SetRecords`]
    /// leaves them alone. Only the first [`MAX_GRANTS`](crate::catalog::MAX_GRANTS) count.
    pub fn set_grants(&mut self, now: Instant, grants: Vec<Grant>) {
        self.cx.now = now;
        if self.sharing.catalog.set_grants(grants) {
            self.sharing.catalog.renew_permits(settings(&self.cx));
            self.sharing.publish(&mut self.cx, &self.members);
            self.finish();
        }
    }

    /// The next service or check that appeared, changed or is gone. Take all of them after each
    /// input. Several changes of one record count as one. Records of other agents are held back
    /// until the first catalog sync ends, because indexing them in one batch is much faster.
    pub fn poll_record(&mut self) -> Option<RecordChange> {
        self.sharing.catalog.next_change(self.is_comparing())
    }

    /// Whether the first catalog sync is running, during which [`Node::poll_record`] holds back the
    /// records of other agents.
    #[doc(hidden)]
    pub fn is_comparing(&self) -> bool {
        self.sharing.first_comparison().is_some()
    }

    /// Checks whether [`Command::SetShared`] would accept these entries, without writing them.
    #[doc(hidden)]
    pub fn check_shared(&mut self, now: Instant, entries: &[Entry]) -> Result<(), CommandError> {
        self.command(now, Command::SetShared { entries: Vec::new() })?;
        let has_room = self.sharing.catalog.can_share(entries, self.cx.config.limits.catalog_bytes);
        if has_room { Ok(()) } else { Err(CommandError::CatalogFull) }
    }

    /// Merges cluster-wide records, which belong to no agent, into the catalog. Those that are
    /// newer than the known version are stored and gossiped. Under enforcement, only a server with
    /// the authority's key can do that.
    #[doc(hidden)]
    pub fn merge_shared(&mut self, now: Instant, records: Vec<SharedRecord>) {
        self.cx.now = now;
        for record in records {
            if let Some(news) = self.sharing.catalog.merge(settings(&self.cx), record) {
                announce(&mut self.cx, news);
            }
        }
        self.finish();
    }

    /// Before enforcement, signs the tombstones of shared records among these owners. Otherwise an
    /// earlier version with a signature would replace them once enforcement is on.
    pub fn sign_tombstones(&mut self, now: Instant, owners: &[NodeId]) {
        self.cx.now = now;
        for owner in owners {
            if self.sharing.catalog.sign_tombstone(settings(&self.cx), *owner) {
                self.sharing.announce_top(&mut self.cx, *owner);
            }
        }
        self.finish();
    }

    /// On an enforcing server, signs and gossips a horizon that is later than the known one.
    #[doc(hidden)]
    pub fn set_horizon(&mut self, now: Instant, horizon: Horizon) {
        self.cx.now = now;
        if self.sharing.catalog.set_horizon(settings(&self.cx), horizon) {
            self.sharing.announce_top(&mut self.cx, HORIZON_OWNER);
            self.sharing.begin_review(&mut self.cx, &self.members);
        }
        self.finish();
    }

    /// Merges shared records from a server's [`Catalog::signed`], with the same checks as gossip.
    pub fn merge_signed(&mut self, now: Instant, records: Vec<Records>) {
        self.cx.now = now;
        for record in records.into_iter().filter(|record| is_shared(record.owner)) {
            let owner = record.owner;
            let last = self.sharing.catalog.top(owner).number;
            if self.sharing.learn(&mut self.cx, &self.members, record, Vec::new(), None)
                == Learned::New
            {
                announce(&mut self.cx, self.sharing.catalog.announcement(owner, last));
            }
        }
        self.finish();
    }

    /// Calls `take` for each new agent in the catalog whose records are stored in compact (packed)
    /// form, with its ID, its name if it is a member, and all its records. If `take` returns
    /// `true`, [`Node::poll_record`] does not return those records again.
    pub fn poll_packed_records(
        &mut self,
        mut take: impl FnMut(NodeId, Option<&Name>, &PackedRecords) -> bool,
    ) {
        if !self.is_comparing() {
            let name = |id| self.members.get(id).map(|m| &m.claim.record.name);
            self.sharing.catalog.report_packed(|owner, all| take(owner, name(owner), all));
        }
    }

    /// Sets the catalog size in bytes from which other agents' records are stored in compact
    /// (packed) form. The default is 4 MiB.
    pub const fn pack_records_from(&mut self, bytes: usize) {
        self.sharing.catalog.packed_from = bytes;
    }

    /// Number of times that records of other agents were dropped because the catalog was full.
    /// [`crate::Counter::DropFull`] includes these drops.
    pub const fn catalog_drops(&self) -> u64 {
        self.sharing.drops
    }
}
