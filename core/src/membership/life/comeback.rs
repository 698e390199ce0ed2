//! Finds the former cluster after a leave, if a join address is down.
//!
//! A node that has left does not contact its saved peers, because it may be meant for another
//! cluster now. But a client leaves at each ordinary stop, and its join addresses are usually those
//! of the servers. If it restarted while they are down, its lookups would fail until they return.
//!
//! An attempt to join one of the saved peers shows that the node is meant for its former cluster.
//! If that peer does not answer, the node therefore tries the other ones. It lists none of them
//! until one has answered, so it remains free to join another cluster.

use core::net::SocketAddr;

use super::{Life, REJOIN_PARALLEL, REJOIN_WAIT, saved_peers};
use crate::membership::{
    admission::has_departed,
    context::{Action, Context},
    members::Members,
    timers::Timer,
};

impl Life {
    /// Begins the search if the address that this node could not reach is that of a saved peer.
    pub(crate) fn on_connect_failed(
        &mut self,
        cx: &mut Context,
        members: &Members,
        to: SocketAddr,
    ) {
        if has_departed(cx, members)
            && self.former_peers.is_empty()
            && cx.durable.peers.iter().any(|peer| peer.addr == to)
        {
            self.former_peers = saved_peers(cx, members);
            cx.timers.set(Timer::Comeback, cx.now);
        }
    }

    pub(crate) fn on_comeback_timer(&mut self, cx: &mut Context, members: &Members) {
        // A node that turns to another cluster forgets its saved peers.
        let is_over = cx.durable.peers.is_empty() || cx.now >= self.rejoin_until;
        if is_over || !has_departed(cx, members) {
            return;
        }
        let parallel = REJOIN_PARALLEL.min(self.former_peers.len());
        self.former_peers[..parallel].iter().for_each(|p| cx.act(Action::Contact(p.addr)));
        self.former_peers.rotate_left(parallel);
        cx.timers.set(Timer::Comeback, cx.now + REJOIN_WAIT.pause());
    }

    /// Ends the search, because this node has got a member list. Returns whether the node goes on
    /// as after a crash. It does if it has found former members but no server, because they
    /// may have just restarted too, and know nobody else.
    pub(crate) fn end_comeback(&mut self, cx: &mut Context, members: &Members) -> bool {
        let former = core::mem::take(&mut self.former_peers);
        let goes_on = former.iter().any(|peer| members.is_live(peer.id))
            && !members.iter().any(|m| m.is_live() && m.claim.record.role.is_server())
            && cx.is_running();
        if goes_on {
            self.peers = former;
            self.on_rejoin_timer(cx, members);
        }
        goes_on
    }
}
