//! Joins under the name or the ID of a live member. They wait until that member was probed, because
//! it may be gone: a container without a volume comes back with a new ID.

use alloc::{boxed::Box, sync::Arc, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use super::{Exchange, Kind, Session};
use crate::{
    event::Event,
    identity::NodeId,
    membership::{
        context::{Action, Context, Reason},
        members::Members,
        timers::Timer,
    },
    record::{Claim, Record, Statement},
    signed::PROOF_TAG,
    stats::Counter,
    stream::StreamId,
    wire::{Hello, Message, Packed, Reject},
};

/// How long a join waits to see whether the member that has its name or ID is gone. That is long
/// enough to probe an unreachable member and declare it failed.
const HOLDER_WAIT: Duration = Duration::from_secs(8);
/// Maximum number of joins that wait for a taken name or ID. Further ones are refused immediately.
const MAX_HELD: usize = 16;

/// The live member at another address that already has the ID or the name of the joining member
/// `r`. Two hosts have one ID if a machine was cloned.
pub(super) fn holder_of(members: &Members, r: &Record) -> Option<(NodeId, SocketAddr)> {
    let me = core::iter::once(members.me());
    let others = members.get(r.id).into_iter().chain(members.named(&r.name));
    let others = others.filter(|m| m.is_live()).map(|m| &m.claim.record);
    let taken =
        |o: &&Arc<Record>| o.addr != r.addr && (o.id == r.id || o.name.eq_ignore_case(&r.name));
    me.chain(others).find(taken).map(|o| (o.id, o.addr))
}

/// Refuses a join, because a live member has the name or the ID.
fn refuse(cx: &mut Context, id: StreamId, record: Record, holder: NodeId, addr: SocketAddr) {
    cx.say_last(id, Message::Reject(Reject::NameTaken { holder, addr }));
    let record = Record { tags: record.tags.without(PROOF_TAG), ..record };
    cx.event(Event::Refused { record: Arc::new(record), holder, addr });
}

impl Exchange {
    /// Pauses a join and probes `holder`, which has its name or ID. Refuses the join instead if
    /// this node is the holder, or if too many joins wait.
    pub(super) fn hold(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
        h: Hello,
        holder: NodeId,
        addr: SocketAddr,
    ) {
        // A record without a valid proof may be made up, so it is worth no probe and no report.
        let claim = Claim { record: Arc::new(h.record.clone()), statement: Statement::Alive };
        if members.objection(cx, &Packed::new(claim)).is_some() {
            return cx.say_last(id, Message::Reject(Reject::NameTaken { holder, addr }));
        }
        let held = |s: &&Session| matches!(s.kind, Kind::Held { .. });
        if holder == members.my_id() || self.sessions.values().filter(held).count() >= MAX_HELD {
            return refuse(cx, id, h.record, holder, addr);
        }
        cx.count(Counter::JoinsHeld);
        cx.timers.set(Timer::Stream(id), cx.now + HOLDER_WAIT);
        cx.act(Action::Probe(holder, Reason::Doubt));
        self.pause(cx, id, Kind::Held { hello: Box::new(h), holder });
    }

    /// Refuses the joins that wait for the name or the ID of `holder`, which keeps both.
    pub(crate) fn refuse_held(&mut self, cx: &mut Context, members: &Members, holder: NodeId) {
        let waits = |k: &Kind| matches!(k, Kind::Held { holder: h, .. } if *h == holder);
        for (id, hello) in self.take_paused(cx, waits) {
            let addr = members.addr(holder).unwrap_or_else(|| members.me().addr);
            refuse(cx, id, hello.record, holder, addr);
        }
    }

    /// Removes and returns the waiting joins whose name and ID no live member has any longer.
    pub(crate) fn take_free(
        &mut self,
        cx: &mut Context,
        members: &Members,
    ) -> Vec<(StreamId, Hello)> {
        self.take_paused(cx, |kind| match kind {
            Kind::Held { hello, holder } => {
                holder_of(members, &hello.record).is_none_or(|(other, _)| other != *holder)
            }
            _ => false,
        })
    }

    /// Handles the timeout of a stream. If a join on it still waits to see whether the member with
    /// the same name or ID is gone, the join is refused. Returns whether such a join was waiting.
    pub(crate) fn on_held_timeout(
        &mut self,
        cx: &mut Context,
        members: &Members,
        id: StreamId,
    ) -> bool {
        let Some(Session { kind: Kind::Held { holder, .. }, .. }) = self.sessions.get(&id) else {
            return false;
        };
        self.refuse_held(cx, members, *holder);
        true
    }
}
