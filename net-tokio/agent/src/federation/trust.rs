//! Trust between datacenters that each have their own agent CAs. Servers fetch the CAs of other
//! datacenters over connections that the WAN pool's gossip key protects. Enrolled servers do that
//! only for their former settings in an adoption, and otherwise follow the list of the primary.

use std::{sync::Arc, time::Duration};

use quorate_certificates::issuer::Application;
use store::server;
use tokio::time::{Instant, sleep};

use super::datacenters::Datacenters;
use crate::rpc::{keys::Keys, message::Response};

/// Maximum time between requests for a datacenter's CAs. Polling suffices, because a new CA begins
/// to sign only after one certificate lifetime.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Time before an unanswered request for CAs is retried.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

impl Datacenters {
    /// The keys with which this server reaches another datacenter.
    fn keys_for(&self, datacenter: &str) -> Keys {
        let keys = self.keys();
        if keys.is_former_towards(datacenter) { keys.former() } else { keys.clone() }
    }

    /// Keeps the trusted CAs of another datacenter up to date. Returns immediately if this server's
    /// own certificate is not issued by its cluster.
    pub(super) async fn keep_trust(self: Arc<Self>, datacenter: String) {
        let keys = self.keys_for(&datacenter);
        let Some(issuer) = keys.issuer().filter(|i| i.serves_servers) else { return };
        let usual = MAX_POLL_INTERVAL.min(issuer.settings.lifetime / 12);
        loop {
            let due = Instant::now() + usual;
            sleep(RETRY_BACKOFF.min(usual)).await;
            while Instant::now() < due && !self.meets_unknown_ca(&datacenter) {
                sleep(RETRY_BACKOFF).await;
            }
            self.begin_trust(&datacenter).await;
        }
    }

    /// Whether a server of `datacenter` has recently presented a certificate from an unknown CA.
    fn meets_unknown_ca(&self, datacenter: &str) -> bool {
        let view = self.node().view();
        let mut servers = self.servers(datacenter).into_iter().filter_map(|id| view.by_id(id));
        servers.any(|server| self.keys().failures.has_unknown_ca(server.record.addr.ip()))
    }

    /// Fetches the CAs of another datacenter, and trusts them. Retries until a server there sends
    /// them, or answers that it issues no certificates.
    pub(super) async fn begin_trust(&self, datacenter: &str) {
        let keys = self.keys_for(datacenter);
        let is_issuer = keys.issuer().is_some_and(|issuer| issuer.serves_servers);
        if !is_issuer {
            return;
        }
        let Some(tls) = keys.tls() else { return };
        for turn in 0.. {
            let servers = self.servers(datacenter);
            let Some(server) = servers.get(turn % servers.len().max(1)) else { return };
            match self.links.apply(*server, Application::for_authorities()).await {
                Ok(Response::Signed(cas)) => return tls.certificates.trust(datacenter, cas).await,
                Ok(Response::Store(server::Response::NotLeader)) => return,
                _ => sleep(RETRY_BACKOFF).await,
            }
        }
    }
}

#[cfg(test)]
mod tests;
