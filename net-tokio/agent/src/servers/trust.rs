//! Certificates that each datacenter issues for itself. Its servers tell those of the others which
//! CAs it has, protected by the key of their common pool.

use std::{sync::Arc, time::Duration};

use quorate_certificates::issuer::Application;
use store::server;
use tokio::time::{Instant, sleep};

use super::datacenters::Datacenters;
use crate::rpc::message::Response;

/// Time between two questions at most. A new CA signs after one lifetime of a certificate.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Time after a question that was not answered.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

impl Datacenters {
    /// Keeps accepting the certificates of a datacenter. Returns if this server has none from its
    /// cluster.
    pub(super) async fn keep_trust(self: Arc<Self>, datacenter: String) {
        let Some(issuer) = self.keys().issuer().filter(|i| i.serves_servers) else { return };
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

    /// Whether its servers have lately shown a certificate from an unknown CA, as new ones do.
    fn meets_unknown_ca(&self, datacenter: &str) -> bool {
        let view = self.node().view();
        let mut servers = self.servers(datacenter).into_iter().filter_map(|id| view.by_id(id));
        servers.any(|server| self.keys().failures.has_unknown_ca(server.record.addr.ip()))
    }

    /// Asks a datacenter for its CAs until it answers, or issues no certificates.
    pub(super) async fn begin_trust(&self, datacenter: &str) {
        let is_issuer = self.keys().issuer().is_some_and(|issuer| issuer.serves_servers);
        let Some(tls) = self.keys().tls().filter(|_| is_issuer) else { return };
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
