//! Names: one live member holds each name.
//!
//! A join under a taken name is refused. Two live members can still have the same name after a
//! partition, or if the data directory was copied. Then [`Record::name_order`] decides who keeps
//! it: DNS and HTTP return that one. The other one keeps running, and every agent reports the
//! conflict. A member known only from gossip cannot take the name from one that has answered this
//! node.

use alloc::{sync::Arc, vec::Vec};

use super::Members;
use crate::{
    event::Event,
    identity::NodeId,
    membership::context::{Action, Context, Reason},
    record::Record,
};

impl Record {
    /// The order of live members that use the same name: the first one keeps it. The name epoch is
    /// the number of earlier holders that a member knew of when it took the name. The order is the
    /// same on every member.
    pub const fn name_order(&self) -> (u32, NodeId) {
        (self.name_epoch, self.id)
    }
}

impl Members {
    /// Notes that a member has answered this node, and resolves name conflicts that waited for it.
    pub(crate) fn verified(&mut self, cx: &mut Context, id: NodeId) {
        let Some(m) = self.all.get_mut(id).filter(|m| m.is_live()) else { return };
        if !core::mem::replace(&mut m.verified, true) {
            self.touch(id);
            self.settle_name(cx, id);
        }
        if self.contested.remove(&id) {
            self.report_conflict(cx, id);
        }
    }

    /// Resolves name conflicts after a member has appeared, changed or gone.
    ///
    /// A host that has lost its disk comes back with its old name and a new ID. Its failed entry is
    /// removed, but only once the new member has answered a probe, so that gossip alone cannot
    /// displace a member. If both are listed as alive, a conflict is reported only after both have
    /// answered.
    pub(crate) fn settle_name(&mut self, cx: &mut Context, id: NodeId) {
        let Some(m) = self.all.get(id) else { return };
        let hash = m.claim.name_hash();
        if hash != self.me.name_hash() && self.with_name_hash(hash).all(|other| other == id) {
            return;
        }
        let live = m.is_live();
        let verified = m.verified;
        let record = Arc::clone(&m.claim.record);
        let mine = self.me().name.eq_ignore_case(&record.name);
        let others: Vec<_> = self.named(&record.name).filter(|o| o.claim.id() != id).collect();
        if !live {
            // Remove a member that is gone if a live one has taken its name.
            if mine || others.iter().any(|o| o.is_live() && o.verified) {
                cx.act(Action::Remove(id));
            }
            return;
        }
        if !verified && (mine || !others.is_empty()) {
            cx.act(Action::Probe(id, Reason::Contact));
            return;
        }
        let others: Vec<_> = others.iter().map(|o| (o.claim.id(), o.is_live())).collect();
        for (other, live) in others {
            if live {
                // Probe the other member first: it may be an earlier run of the same host, which
                // has lost its disk and now has a new ID.
                self.contested.insert(other);
                cx.act(Action::Probe(other, Reason::Doubt));
            } else {
                cx.act(Action::Remove(other));
            }
        }
        if mine && verified {
            self.report_conflict(cx, id);
        }
    }

    fn report_conflict(&self, cx: &mut Context, id: NodeId) {
        let Some(one) = self.get(id).map(|m| &m.claim.record) else { return };
        let reached = self.named(&one.name).filter(|m| m.is_live() && m.verified);
        let others = reached.map(|m| &m.claim.record).filter(|r| r.id != id);
        let me = core::iter::once(self.me()).filter(|me| me.name.eq_ignore_case(&one.name));
        for two in others.chain(me) {
            let first = one.name_order() < two.name_order();
            let (holder, other) = if first { (one, two) } else { (two, one) };
            let holder = Arc::clone(holder);
            let other = Arc::clone(other);
            cx.event(Event::NameConflict { holder, other });
        }
    }
}
