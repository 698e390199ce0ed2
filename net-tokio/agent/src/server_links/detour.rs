//! Detours: if this agent cannot reach the leader, another server forwards its requests.
//!
//! After a failure, an agent tries the servers in turn, and then the leader again. It returns to
//! the direct connection as soon as that opens. A request is forwarded only once.
//!
//! In a large cluster, the way to a new leader begins as a detour, too: see `standby`.

use quorate_base::task;
use quorate_core::NodeId;
use quorate_host::sync::Lock as _;
use store::versions::FORWARDING;
use tokio::time::{Duration, Instant};

use super::ServerLinks;

/// Minimum time between attempts to reach the leader directly while another server forwards to it.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
pub(super) struct Detour {
    leader: NodeId,
    via: NodeId,
    next_probe: Instant,
}

impl ServerLinks {
    /// The server through which requests to `leader` are routed, or `None` if they are sent
    /// directly.
    pub(crate) fn via(&self, leader: NodeId) -> Option<NodeId> {
        let mut detour = self.detour.locked();
        let ended = detour.take_if(|d| d.leader != leader || self.links.is_open(leader));
        if let Some(ended) = ended.filter(|d| d.via != leader && !self.is_standby(d.via)) {
            self.links.replace(ended.via, Duration::ZERO);
        }
        if let Some(via) = self.standby_for_new(leader) {
            // `keep_standby` connects to the leader in this round or the next. A probe would come
            // from all clients at once, because a change of the ACLs wakes all of them.
            *detour = Some(Detour { leader, via, next_probe: Instant::now() + 2 * self.round() });
        }
        let detour = detour.as_mut()?;
        if detour.next_probe <= Instant::now() {
            detour.next_probe = Instant::now() + PROBE_INTERVAL;
            let links = self.links.clone();
            task::spawn(async move { drop(links.open(leader).await) });
        }
        Some(detour.via)
    }

    /// Switches to the next route to the leader after `failed` (`None` for the direct connection),
    /// unless a concurrent request has already switched.
    pub(crate) fn give_up(&self, leader: NodeId, failed: Option<NodeId>) {
        let view = self.view.load();
        let mut detour = self.detour.locked();
        if leader == view.local_id
            || detour.map(|d| (d.leader, d.via)) != failed.map(|via| (leader, via))
        {
            return;
        }
        let able = view.live_servers().filter(|m| m.record.protocol.1 >= FORWARDING);
        let others = able.map(|m| m.record.id).filter(|id| ![leader, view.local_id].contains(id));
        let mut next = others.filter(|id| Some(*id) > failed).min();
        // When the leader dies, all clients get here before gossip tells them. They must not all
        // connect to the other follower, whose time the election needs.
        if let Some(standby) = self.spare_for(leader) {
            next = if failed.is_none() { Some(standby) } else { None };
        }
        *detour =
            next.map(|via| Detour { leader, via, next_probe: Instant::now() + PROBE_INTERVAL });
    }
}
