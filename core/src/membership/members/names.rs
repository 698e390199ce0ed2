//! Names: one live member holds each name.
//!
//! A join under a taken name is refused. Two live members can still have the same name after a
//! partition, or if the data directory was copied. Then [`Record::name_order`] decides who keeps
//! it: DNS and HTTP return that one. The other one keeps running, and every agent reports the
//! conflict. A member that this node has not reached does not win against one that it has reached.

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
    /// A member answered from its address, so it exists.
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

    /// A member appeared, changed or went away. Other members with its name may have to go.
    pub(crate) fn settle_name(&mut self, cx: &mut Context, id: NodeId) {
        let Some(m) = self.all.get(id) else { return };
        let hash = m.claim.name_hash();
        if hash != self.me.name_hash() && self.with_name_hash(hash).all(|other| other == id) {
            return;
        }
        let (live, verified, record) = (m.is_live(), m.verified, Arc::clone(&m.claim.record));
        let mine = self.me().name.eq_ignore_case(&record.name);
        let others: Vec<(NodeId, bool, bool)> = self
            .named(&record.name)
            .map(|o| (o.claim.id(), o.is_live(), o.verified))
            .filter(|o| o.0 != id)
            .collect();
        if !live {
            // Another member has taken its place.
            if mine || others.iter().any(|o| o.1 && o.2) {
                cx.act(Action::Remove(id));
            }
            return;
        }
        if !verified && (mine || !others.is_empty()) {
            cx.act(Action::Probe(id, Reason::Contact));
            return;
        }
        for (other, live, _) in others {
            if live {
                // It may be gone: a process that lost its disk comes back with a new ID.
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
            let (holder, other) = (Arc::clone(holder), Arc::clone(other));
            cx.event(Event::NameConflict { holder, other });
        }
    }
}
