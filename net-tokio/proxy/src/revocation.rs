//! Ends connections when a host or the proxy's token is revoked. A proxy whose token is refused
//! gets no more updates of intentions, so it must stop carrying connections. A proxy whose agent is
//! merely down keeps working with its last configuration.

use std::{collections::BTreeSet, mem::take, sync::Arc, time::Duration};

use quorate_certificates::service::host_of;
use store::access::elsewhere::Elsewhere;

use super::{
    callers::Caller,
    identity::datacenter_of,
    ledger::PeerHost,
    plan::{Endpoints, Problem, Rules, Setup},
    state::Proxy,
    targets::{Targets, TargetsError},
    tls::Tls,
};

/// Why a local program may not use the mesh identity that was determined for it.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScreenError {
    #[error("connection refused: the proxy leaves out {0}: {1}")]
    LeftOut(String, String),
    #[error("connection failed: {0}: {1}")]
    NoIntentions(String, TargetsError),
    #[error(
        "connection refused: the program fits {0}, and not all of them may connect to {1} (set \
         connect.unit or connect.user for one)"
    )]
    Ambiguous(String, String),
}

/// Reads from the peer's certificate what identifies its host in the lists of revocations.
pub(super) fn peer_host(tls: &Tls) -> PeerHost {
    let certificate = tls.state().and_then(|state| state.peer_certificates()?.first());
    PeerHost {
        tag: certificate.and_then(host_of),
        datacenter: certificate.and_then(datacenter_of).unwrap_or_default(),
    }
}

impl Proxy {
    /// Refuses the certificates of these hosts, and ends their connections.
    #[doc(hidden)]
    pub fn set_revoked(&self, hosts: BTreeSet<u64>) {
        if **self.revoked.load() != hosts {
            self.revoked.store(Arc::new(hosts));
            self.ledger.end_hosts(|host| self.is_revoked(host));
        }
    }

    /// Refuses the certificates that other datacenters have revoked, and ends their connections.
    #[doc(hidden)]
    pub fn set_revoked_elsewhere(&self, all: Elsewhere) {
        if **self.elsewhere.load() != all {
            self.elsewhere.store(Arc::new(all));
            self.ledger.end_hosts(|host| self.is_revoked(host));
        }
    }

    /// Another datacenter's list counts only for the certificates that name that datacenter.
    pub(super) fn is_revoked(&self, host: &PeerHost) -> bool {
        let is_in = |hosts: &BTreeSet<u64>| host.tag.is_some_and(|tag| hosts.contains(&tag));
        let elsewhere = self.elsewhere.load();
        let theirs = elsewhere.get(&host.datacenter);
        is_in(&self.revoked.load()) || theirs.is_some_and(|all| all.is_removed || is_in(&all.hosts))
    }

    /// Ends the connections with `host` if it is revoked. Call it after recording a new connection,
    /// which a revocation during the handshake would have missed.
    pub(super) fn recheck_host(&self, host: &PeerHost) {
        if self.is_revoked(host) {
            self.ledger.end_hosts(|other| other == host);
        }
    }

    /// Handles an error that the agent sends instead of the proxy's configuration. If the proxy's
    /// ACL token is refused, all connections end, and new ones are refused until a configuration
    /// arrives. The ports stay open, so that no other program takes them. If the sidecar is not
    /// registered, only incoming connections are ended and refused.
    pub fn set_problem(&self, why: &str) {
        let mut setup = Setup::clone(&self.setup());
        let problem = Problem::decode(why);
        if problem == Problem::Unregistered && !setup.services.is_empty() {
            tracing::error!("incoming connections are refused until this proxy is registered");
            setup.services.values_mut().for_each(|service| service.rules = Rules::default());
            self.set(setup);
            return;
        }
        if !problem.is_denial() || setup.services.is_empty() {
            return;
        }
        tracing::error!("all connections are refused until the token of this proxy is valid");
        let services = take(&mut setup.services).into_iter();
        setup.left_out.extend(services.map(|(name, service)| (name, service.instances)));
        setup.problems = setup.left_out.keys().map(|name| (name.clone(), why.into())).collect();
        self.set(setup);
        // Also end the connections of deregistered services, which the setup no longer lists.
        self.ledger.revoke(|_| true);
    }

    /// Handles an error that the agent sends instead of a destination's instances. If the token may
    /// no longer read the destination, its instances are dropped, because updates of its intentions
    /// stop too.
    pub fn set_reach_problem(&self, targets: &Targets, why: &str) {
        targets.set_problem(why);
        let is_denied = Problem::decode(why) == Problem::PermissionDenied;
        if is_denied && let Ok(known) = targets.latest() {
            let service = known.reach.service.clone();
            self.set_reach(targets, Endpoints { service, ..Endpoints::default() });
        }
    }

    /// Refuses an outgoing connection if the proxy cannot serve the caller's service, or if the
    /// caller matches several services and an intention may deny one of them. `patience` limits the
    /// wait for the destination's intentions.
    pub(super) async fn screen(
        &self,
        caller: &Caller,
        targets: &Targets,
        patience: Duration,
    ) -> Result<(), ScreenError> {
        let name = &caller.name;
        if let Some(why) = self.setup().problems.get(name) {
            return Err(ScreenError::LeftOut(name.clone(), why.clone()));
        }
        if caller.candidates.is_empty() {
            return Ok(());
        }
        // A program that matches several services gets the host's mesh identity. That must not
        // bypass an intention that denies one of those services.
        targets.wait(patience).await;
        let known = targets.latest().map_err(|why| ScreenError::NoIntentions(name.clone(), why))?;
        let rules = known.reach.rules.as_ref();
        let is_denied = |one| rules.is_none_or(|rules| rules.sources.get(one) == Some(&false));
        if caller.candidates.iter().any(is_denied) {
            let services = caller.candidates.join(" and ");
            return Err(ScreenError::Ambiguous(services, known.reach.service.clone()));
        }
        Ok(())
    }
}
