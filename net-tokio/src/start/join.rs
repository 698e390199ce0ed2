//! How a running agent joins others, for [`quorate_agent::pool::retry`].

use std::{collections::BTreeSet, net::SocketAddr};

use quorate_agent::{
    pool::{
        discover::Own,
        node::{NodeHandle, RequestError},
        retry::{Join, is_whole},
    },
    rpc::keys::Keys,
};
use quorate_catalog::view::{ALL_DATACENTERS, Member, Status};
use quorate_core::Label;

/// The suffix of this pool's settings, as in `retry_join_wan`. It is empty for the LAN pool.
pub(super) fn suffix(pool: &Label) -> &'static str {
    if pool.as_str() == ALL_DATACENTERS { "_wan" } else { "" }
}

/// Joins other agents in one gossip pool.
#[derive(Clone)]
pub(super) struct Joiner {
    pub(super) node: NodeHandle,
    /// The gossip keys of the pool.
    pub(super) keys: Keys,
}

impl Join for Joiner {
    async fn join(&self, addr: SocketAddr) -> Result<usize, RequestError> {
        self.node.auto_join(addr, false).await
    }

    async fn fall_back(&self, addr: SocketAddr) -> Result<usize, RequestError> {
        self.node.auto_join(addr, true).await
    }

    fn lost(&self) -> BTreeSet<SocketAddr> {
        let view = self.node.view();
        if view.count(Status::Failed) == 0 {
            return BTreeSet::new();
        }
        let with = |status| view.members().filter(move |m| m.status == status);
        let addrs = |status| BTreeSet::from_iter(with(status).map(|m| m.record.addr));
        &addrs(Status::Failed) - &addrs(Status::Alive)
    }

    fn lost_servers(&self) -> BTreeSet<SocketAddr> {
        let view = self.node.view();
        if view.servers().any(|m| !matches!(m.status, Status::Failed | Status::Left)) {
            return BTreeSet::new();
        }
        view.servers().map(|m| m.record.addr).collect()
    }

    fn lists_server(&self) -> bool {
        self.node.view().servers().next().is_some()
    }

    fn own(&self) -> Own {
        let info = &self.node.info;
        let addr = self.node.view().local().map_or(info.advertise, |m| m.record.addr);
        Own::new(addr, &info.label, self.keys.get().as_ref())
    }

    fn others(&self) -> BTreeSet<SocketAddr> {
        let view = self.node.view();
        let others = view.members().filter(|m| m.record.id != view.local_id);
        others.map(|m| m.record.addr).collect()
    }

    /// Whether no other member is alive. In the WAN pool, servers of this datacenter do not count.
    fn is_alone(&self) -> bool {
        let view = self.node.view();
        let is_near = |m: &Member| match view.label.as_str() {
            ALL_DATACENTERS => {
                view.local().is_some_and(|own| view.datacenter(own) == view.datacenter(m))
            }
            _ => m.record.id == view.local_id,
        };
        !view.members().any(|m| m.status == Status::Alive && !is_near(m))
    }

    fn is_searching(&self) -> bool {
        let view = self.node.view();
        let is_lan = view.label.as_str() != ALL_DATACENTERS;
        is_lan && (self.is_alone() || !self.lists_server() || !self.node.is_complete(&view))
    }

    fn found_only_itself(&self) {
        self.node.history().expect_cluster(false);
    }

    fn looked(&self, why: Option<String>) {
        // If this server is the only Raft voter, it is a complete cluster. Do not report failed
        // joins as a problem then, because the servers in its join list may have been removed.
        let view = self.node.view();
        let is_only_voter = view.lead().is_some_and(|(_, lead)| lead.voters == [view.local_id]);
        if is_only_voter {
            self.found_only_itself();
        }
        let needs_others = !is_only_voter && !is_whole(self.node.info.role);
        let why = if needs_others { why } else { None };
        self.node.history().looked(why);
    }

    fn suffix(&self) -> &'static str {
        suffix(&self.node.info.label)
    }
}
