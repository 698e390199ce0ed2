//! Checks that nodes with signatures see nothing that a host's policy does not allow (S15 to S17).
//!
//! Other invariants already say that member records (S3, S4), user events (S12) and services (S13)
//! come from their owners. The checks here add what only a member with the gossip key could break.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::{
    Event, Name, Node, NodeId, Record, Stage, State,
    catalog::{Body, RecordChange, RecordKey, RecordKind, is_shared, shared_owner},
    wire::{KeyOp, Keyring},
};

use super::{
    World,
    host::Order,
    signing::{GUARDED, LIMITED},
};
use crate::invariants::{Invariant, Violation};

/// The kinds of records that only servers may write.
const OF_SERVERS: [RecordKind; 6] = [
    RecordKind::NODE,
    RecordKind::REMOVAL,
    RecordKind::LEAD,
    RecordKind::TAGS,
    RecordKind::TEMPORARY,
    RecordKind::COORDINATE,
];

/// What operators and applications have asked for, and who is dishonest. Members are named by their
/// indexes in `World::identities`.
#[derive(Debug, Default)]
pub(super) struct Allowed {
    /// The members on whose hosts a dishonest program has run, with the names in their credentials.
    pub(super) liars: BTreeMap<u32, Name>,
    /// The services for which members have received grants.
    pub(super) granted: BTreeSet<(NodeId, String)>,
    /// When each service was last deregistered.
    removed: BTreeMap<(NodeId, RecordKey), u64>,
    /// The names of the members that were told or forced to leave.
    leaving: BTreeSet<Name>,
    /// The hosts that had an unsigned claim about a member when they began to enforce.
    expelled: BTreeSet<(usize, u32)>,
    /// The latest keyring operation.
    key_op: Option<KeyOp>,
}

/// When an application has registered a service with this content.
fn written_at(body: &Body) -> u64 {
    body.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

impl World {
    fn breaks_policy(&mut self, h: usize, invariant: Invariant, message: String) {
        self.check(h, Err(Violation { invariant, message }));
    }

    pub(super) fn is_liar(&self, id: NodeId) -> bool {
        self.identity_of(id).is_some_and(|member| self.allowed.liars.contains_key(&member))
    }

    /// Whether `h` is honest, and another host is not.
    pub(super) fn is_lied_to(&self, h: usize) -> bool {
        let liars = &self.allowed.liars;
        !liars.is_empty() && !liars.contains_key(&self.hosts[h].identity)
    }

    // ---- what is allowed ----

    pub(super) fn allows_order(&mut self, h: usize, order: &Order) {
        match order {
            Order::Leave => drop(self.allowed.leaving.insert(self.hosts[h].name.clone())),
            Order::ForceLeave(name) => drop(self.allowed.leaving.insert(name.clone())),
            Order::Keyring(op) => self.allowed.key_op = Some(op.clone()),
            Order::Shared(key, None) => self.allows_removal(shared_owner(key), key),
            _ => {}
        }
    }

    pub(super) fn allows_removal(&mut self, owner: NodeId, key: &RecordKey) {
        self.allowed.removed.insert((owner, key.clone()), self.now);
    }

    /// Notes that the services of members that have left are gone. The first catalog sync holds
    /// their removals back, perhaps until they have returned, and a restarted node has no event for
    /// a leave that it has missed.
    pub(super) fn allows_held_removals(&mut self, h: usize, node: &Node) {
        if node.is_comparing() {
            let has_left = |id| node.member(id).is_some_and(|member| member.state == State::Left);
            self.hosts[h].services.shown.retain(|(owner, _), _| !has_left(*owner));
        }
    }

    /// Notes the members that the preview of `node` names before it begins to enforce.
    pub(super) fn allows_expulsions(&mut self, h: usize, node: &Node) {
        self.checker.begins_to_enforce(h as u32);
        for member in node.members() {
            if !matches!(node.check_member(member.record.id), Some(Ok(_))) {
                self.allowed.expelled.extend(self.identity_of(member.record.id).map(|m| (h, m)));
            }
        }
    }

    /// Whether `owner` may announce a service, as far as the servers have told `node`.
    pub(super) fn may_announce(&self, node: &Node, owner: NodeId, service: &str) -> bool {
        let host = self.identity_of(owner).map_or(u64::MAX, u64::from);
        let Some(told) = node.verifier().filter(|told| told.is_enforced) else { return true };
        let service = service.to_ascii_lowercase();
        if owner == node.record().id {
            true
        } else if told.revoked.contains(&host) {
            false
        } else if told.amendments.contains_key(&host) {
            service.starts_with(LIMITED)
        } else {
            !service.starts_with(GUARDED) || self.allowed.granted.contains(&(owner, service))
        }
    }

    // ---- members ----

    /// Checks an event of `node`, after the other invariants have seen it.
    pub(super) fn checks_policy(&mut self, h: usize, node: &Node, event: &Event) {
        let own = node.record().id;
        if let Event::Left { record } | Event::Reaped { record } = event {
            // The services go with the member, even if the same input brings the member back.
            self.hosts[h].services.shown.retain(|(owner, _), _| *owner != record.id);
        }
        match event {
            Event::Alive { record } | Event::Updated { record } => {
                self.checks_terms(h, node, record)
            }
            Event::Left { record } if node.is_enforcing() => self.checks_departure(h, record),
            Event::Reaped { record } => {
                if self.is_lied_to(h) {
                    self.checks_departure(h, record);
                }
                if let Some(member) = self.identity_of(record.id)
                    && self.allowed.expelled.remove(&(h, member))
                {
                    self.checker.expels(h as u32, member);
                }
            }
            Event::NameConflict { other: record, .. } if record.id == own && self.is_lied_to(h) => {
                let message = "it believes that another member has its name or ID".into();
                self.breaks_policy(h, Invariant::S16, message);
            }
            Event::Bootstrap { status } if self.is_lied_to(h) => {
                let Some(quorum) = &status.quorum else { return };
                let mut servers = self.hosts.iter().filter_map(|host| host.memory.as_ref());
                let is_real = servers.any(|memory| match &memory.stage {
                    Stage::Promised { attempt, .. } | Stage::Final { attempt, .. } => {
                        let voters = attempt.voters.iter().map(|voter| voter.id);
                        attempt.cluster == quorum.cluster
                            && voters.eq(quorum.voters.iter().map(|voter| voter.id))
                    }
                    Stage::Free | Stage::Stale => false,
                });
                if !is_real && !self.hosts[h].is_server {
                    self.breaks_policy(h, Invariant::S15, "no server has its quorum".into());
                }
            }
            Event::BootstrapConflict { conflict, .. } if self.is_lied_to(h) => {
                self.breaks_policy(h, Invariant::S15, format!("it believes in {conflict:?}"));
            }
            _ => {}
        }
    }

    fn checks_terms(&mut self, h: usize, node: &Node, record: &Record) {
        let Some(member) = self.identity_of(record.id) else { return };
        let name = &record.name;
        if node
            .verifier()
            .is_some_and(|told| told.is_enforced && told.revoked.contains(&member.into()))
        {
            self.breaks_policy(h, Invariant::S16, format!("{name} is listed after its eviction"));
        }
        let Some(real) = self.allowed.liars.get(&member) else { return };
        if name != real {
            self.breaks_policy(h, Invariant::S16, format!("{real} has taken the name {name}"));
        } else if record.role.is_server() {
            self.breaks_policy(
                h,
                Invariant::S15,
                format!("the client {name} is listed as a server"),
            );
        }
    }

    fn checks_departure(&mut self, h: usize, record: &Record) {
        let Some(member) = self.identity_of(record.id) else { return };
        let host = &self.hosts[self.identities[member as usize].1 as usize];
        let is_allowed = self.allowed.leaving.contains(&record.name)
            || self.allowed.liars.contains_key(&member)
            || self.allowed.expelled.contains(&(h, member))
            || self.withdrawn.evicted.contains(&member)
            || host.identity != member;
        if !is_allowed {
            let message = format!("{} has left or is removed, which nobody asked for", record.name);
            self.breaks_policy(h, Invariant::S16, message);
        }
    }

    /// Checks that a keyring that `h` saves follows from the operator's latest order.
    pub(super) fn checks_keyring(&mut self, h: usize, new: &Keyring) {
        let host = &self.hosts[h];
        let old = host.keys_asked.last().map(|(_, keys)| keys).or(host.keys.as_ref());
        let Some(mut ordered) = old.cloned() else { return };
        if !self.is_lied_to(h) || ordered.keys().eq(new.keys()) {
            return;
        }
        let result = match &self.allowed.key_op {
            Some(KeyOp::Install(key)) => ordered.install(key.clone()),
            Some(KeyOp::Use(key)) => ordered.use_key(key),
            Some(KeyOp::Remove(key)) => ordered.remove(key),
            Some(KeyOp::List) | None => Ok(()),
        };
        if result.is_err() || !ordered.keys().eq(new.keys()) {
            self.breaks_policy(h, Invariant::S15, "no operator has ordered its keyring".into());
        }
    }

    // ---- records ----

    /// Checks a change that the catalog of `node` has reported.
    pub(super) fn checks_change(&mut self, h: usize, node: &Node, change: &RecordChange) {
        let RecordChange { owner, key, body } = change;
        if node.is_enforcing() && !is_shared(*owner) {
            self.checks_announced(h, node, *owner);
        }
        let place = (*owner, key.clone());
        let shown = &mut self.hosts[h].services.shown;
        let before = match body {
            Some(body) => shown.insert(place.clone(), written_at(body)),
            None => shown.remove(&place),
        };
        let Some(before) = before else { return };
        // Honest members can bring back an older content, too: several writers of a shared record,
        // and an owner whose disk was restored.
        let may_go_back = match self.identity_of(*owner) {
            Some(member) => self.is_liar(*owner) || self.checker.was_restored(member),
            None => !self.is_lied_to(h),
        };
        if node.verifier().is_none() || may_go_back {
            return;
        }
        if let Some(body) = body {
            if written_at(body) < before {
                self.breaks_policy(h, Invariant::S17, format!("{key:?} of {owner} has gone back"));
            }
            return;
        }
        let is_listed = node.member(*owner).is_some_and(|member| member.state.is_live());
        let is_removed = self.allowed.removed.get(&place).is_some_and(|at| *at >= before);
        let is_due = is_shared(*owner) || is_listed && self.may_announce(node, *owner, key.id());
        if is_due && !is_removed {
            self.breaks_policy(h, Invariant::S17, format!("{key:?} of {owner} has disappeared"));
        }
    }

    /// Checks all records of `owner` that lookups at `node` show.
    fn checks_announced(&mut self, h: usize, node: &Node, owner: NodeId) {
        let mut bytes = 0;
        for (key, body) in node.catalog().records(owner) {
            bytes += body.len();
            if OF_SERVERS.contains(&key.kind) {
                self.breaks_policy(h, Invariant::S15, format!("the client {owner} has {key:?}"));
            }
            if key.kind == RecordKind::SERVICE && !self.may_announce(node, owner, key.id()) {
                self.breaks_policy(h, Invariant::S16, format!("{owner} may not announce {key:?}"));
            }
        }
        if bytes > self.limits.catalog_bytes / 8 {
            self.breaks_policy(h, Invariant::S16, format!("{owner} takes {bytes} bytes"));
        }
    }

    /// At the end of a run: checks that what was withdrawn is gone, which no change would reveal.
    pub(super) fn check_withdrawals(&mut self) {
        for h in 1..self.hosts.len() {
            let Some(node) = self.hosts[h].node.take_if(|node| node.is_enforcing()) else {
                continue;
            };
            for member in node.members() {
                self.checks_terms(h, &node, &member.record);
            }
            for owner in node.catalog().owners().filter(|owner| !is_shared(*owner)) {
                self.checks_announced(h, &node, owner);
            }
            self.hosts[h].node = Some(node);
        }
    }
}
