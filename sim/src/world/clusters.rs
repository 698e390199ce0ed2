//! Two clusters in one network: who belongs to which, how hosts join, and that they stay apart.

use quorate_core::{Command, JoinError, Member, Name, PersistToken, Record, Role, State};

use super::{World, host::GossipHost, name};
use crate::{
    invariants::{Invariant, Violation},
    scenario::StartOptions,
};

/// The first protocol version with cluster IDs.
const CLUSTER_IDS: u8 = 5;

impl World {
    /// Resets the cluster identity of host `h`, which starts with an empty disk. With
    /// `options.foreign`, the host belongs to the scenario's second cluster.
    pub(super) fn starts_anew(&mut self, h: usize, options: &StartOptions) {
        let host = &mut self.hosts[h];
        host.cluster = Default::default();
        if host.is_foreign != options.foreign && options.name.is_none() {
            let foreign = if options.foreign { Name::new(format!("x{h}")).ok() } else { None };
            host.name = foreign.unwrap_or_else(|| name(host.number));
        }
        host.is_foreign = options.foreign;
        if options.foreign {
            self.foreign.insert(self.identities.len() as u32);
        }
    }

    /// Notes that the disk writes of `h` up to `token` are done, and keeps the last cluster
    /// identity among them for the next start.
    pub(super) fn cluster_written(&mut self, h: usize, token: PersistToken) {
        let host = &mut self.hosts[h];
        if let Some((_, last)) = host.clusters_asked.extract_if(.., |(t, _)| *t <= token).last() {
            host.cluster = last;
        }
    }

    /// Checks that a member about which `h` reports an event belongs to the cluster of `h` (S14).
    pub(super) fn checks_cluster(&mut self, h: usize, subject: u32, record: &Record) {
        if self.foreign.contains(&subject) != self.hosts[h].is_foreign {
            let message = format!("{} belongs to another cluster", record.name);
            self.check(h, Err(Violation { invariant: Invariant::S14, message }));
        }
    }

    /// The command with which `h` joins host `n`. Normally this is the automatic join of
    /// `retry_join`. If `n` has refused that because two parts of one cluster got different cluster
    /// IDs, it may be an explicit join, which merges them.
    pub(super) fn join_command(&self, h: usize, n: u32) -> Command {
        let host = &self.hosts[h];
        let other = &self.hosts[n as usize];
        let joining = &host.joining;
        let addr = other.addr;
        let was_refused = joining.foreign.contains(&n);
        let is_explicit = || self.needs_operator(h) || self.is_misled(h) && other.is_server;
        if was_refused && host.is_foreign == other.is_foreign && is_explicit() {
            return Command::Join { addr };
        }
        let is_fallback = was_refused && joining.foreign.len() * 2 > joining.targets.len();
        Command::AutoJoin { addr, is_fallback }
    }

    /// Whether `h` is a client that hears no server, and may have its cluster ID from a liar. A
    /// real agent then asks a server over TLS, and joins it explicitly. That is `rejoin` in
    /// `net-tokio/agent/src/enrollment.rs`, which the drill `dishonest-gossip` tests.
    fn is_misled(&self, h: usize) -> bool {
        let host = &self.hosts[h];
        let is_heard = |m: Member| m.record.role.is_server() && m.state == State::Alive;
        let hears_server = host.node.iter().any(|node| node.members().any(is_heard));
        self.is_lied_to(h) && !host.is_server && !hears_server
    }

    /// Whether `a` and `b` have different cluster IDs that only an operator can merge. They may
    /// still list each other, for example if one of them founded its cluster during a join.
    pub(super) fn await_merge(&self, a: usize, b: usize) -> bool {
        let ids = self.hosts[a].cluster.id().zip(self.hosts[b].cluster.id());
        ids.is_some_and(|(a, b)| a != b) && self.needs_operator(a)
    }

    /// Whether the cluster of `h` may have split into parts with different cluster IDs that only an
    /// operator's explicit join can merge.
    fn needs_operator(&self, h: usize) -> bool {
        self.may_have_two_quorums(h) || self.has_lost_old_member(h) || self.has_lost_server_name(h)
    }

    /// The hosts of the cluster of `h`.
    fn own_hosts(&self, h: usize) -> impl Iterator<Item = &GossipHost> {
        self.hosts[1..].iter().filter(move |o| o.is_foreign == self.hosts[h].is_foreign)
    }

    /// Whether another host has taken the name of the cluster's only server. Clients then lose the
    /// failed server's member record, which they need to recognize its replacement.
    fn has_lost_server_name(&self, h: usize) -> bool {
        let mut servers = self.own_hosts(h).filter(|o| self.role(o.number).is_server());
        let (Some(server), None) = (servers.next(), servers.next()) else { return false };
        self.own_hosts(h).any(|o| o.name == server.name && o.number != server.number)
    }

    /// Whether the cluster of `h` had members too old to support cluster IDs, and all of them are
    /// down. Agents that never met may then have no common member by which to recognize each other.
    fn has_lost_old_member(&self, h: usize) -> bool {
        let mut old =
            self.own_hosts(h).filter(|o| (1..CLUSTER_IDS).contains(&o.speaks.1)).peekable();
        old.peek().is_some() && old.all(|o| !o.is_up())
    }

    /// Whether the cluster of `h` has more servers than some server's `bootstrap_expect`, so that
    /// separate quorums may have formed.
    fn may_have_two_quorums(&self, h: usize) -> bool {
        let expects: Vec<usize> = self
            .own_hosts(h)
            .filter_map(|o| match self.role(o.number) {
                Role::Server { bootstrap: true, .. } => Some(1),
                Role::Server { expect, .. } => Some(usize::from(expect)),
                Role::Client => None,
            })
            .collect();
        expects.iter().any(|expect| (1..expects.len()).contains(expect))
    }

    /// Notes whether the join that `h` has begun last was refused by another cluster.
    pub(super) fn notes_join(&mut self, h: usize, result: &Result<usize, JoinError>) {
        let joining = &mut self.hosts[h].joining;
        let Some(&n) = joining.next.checked_sub(1).and_then(|i| joining.targets.get(i)) else {
            return;
        };
        if *result == Err(JoinError::OtherCluster) {
            // If an operator has to merge the clusters, step back, so that the next attempt is an
            // explicit join of the same host.
            if joining.foreign.insert(n) && matches!(self.join_command(h, n), Command::Join { .. })
            {
                self.hosts[h].joining.next -= 1;
            }
        } else {
            joining.foreign.remove(&n);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        Scenario,
        world::{Options, run},
    };

    #[test]
    fn agents_without_cluster_ids_break_the_invariant() {
        let checks = |setup: &str| {
            let text = format!(
                "cluster 2 seed 1\n{setup}at 0s join n2 via n1\nat 0s start n3 foreign\n\
                 at 20s restart n2 fresh foreign join n3\nat 60s heal\n"
            );
            let failures =
                run(Scenario::parse(&text).unwrap(), Options::default()).unwrap().failures;
            failures.into_iter().map(|f| f.check).next()
        };
        assert_eq!(checks(""), None);
        assert_eq!(checks("protocol all 1..4\n").as_deref(), Some("S14-foreign-member"));
    }
}
