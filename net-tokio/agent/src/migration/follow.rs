//! What every agent keeps track of during a live migration: the phase, the redirect of Consul's
//! ports, and the results of Consul's health checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_base::sockets::reserved;
use quorate_catalog::record::CheckStatus;
use serde_json::Value;
use store::{access::Caller, manage::ops::ReportLostRedirect, state::migration::Phase};
use tokio::time::{sleep, timeout};

use super::{
    bridge::{Bridge, ask_leader},
    consul_api::{ConsulApi, text},
    leader,
};
use crate::{handle::AgentHandle, services::Outcome};

/// Time between two polls of the migration's phase. Once quorate has taken over Consul's data,
/// blocking queries move to quorate within this time.
const PHASE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for reading the results of this host's health checks from Consul.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(1);

impl Bridge {
    /// Polls the migration's phase until the migration has finished. While this server is the Raft
    /// leader, also copies Consul's records and carries out the final handover of Consul's data.
    pub async fn run(&self, handle: &AgentHandle) {
        let follow = async {
            while self.phase() != Phase::Finished {
                if self.progress(handle).await.is_ok_and(|now| now.has_moved) {
                    self.check_redirect(handle).await;
                }
                let _ = timeout(PHASE_POLL_INTERVAL, self.until_finished()).await;
            }
        };
        tokio::join!(follow, Box::pin(leader::run(self, handle)));
    }

    /// Tells the leader if Consul's ports on this host are no longer redirected to quorate, so that
    /// the host no longer counts as moved. Its clients reach Consul again, so finishing the
    /// migration could give a lock one holder in each system.
    async fn check_redirect(&self, handle: &AgentHandle) {
        if self.redirect.is_some()
            && self.leads_to_quorate(&self.url).await == Some(false)
            && ask_leader(handle, &Caller::Anybody, |node| ReportLostRedirect { node })
                .await
                .unwrap_or(false)
        {
            tracing::warn!("migration: clients reach Consul again; run 'quorate migrate host'");
        }
    }

    /// After the migration has finished, logs an error whenever Consul answers on its usual port
    /// again. Returns once quorate has that port permanently.
    pub async fn watch_redirect(&self) {
        let mut was_lost = false;
        while self.redirect.is_some() {
            let public = self.leads_to_quorate(&self.url).await;
            if public == Some(true)
                && reserved().is_empty()
                && self.leads_to_quorate(&self.private_url).await != Some(false)
            {
                return;
            }
            let is_lost = public == Some(false);
            if is_lost && !was_lost {
                tracing::error!("migration: clients reach Consul after the handover; stop Consul");
            }
            was_lost = is_lost;
            sleep(PHASE_POLL_INTERVAL).await;
        }
    }

    /// Whether the leader confirms that the migration is unfinished, so that Consul still owns the
    /// data.
    pub async fn is_needed(&self, handle: &AgentHandle) -> bool {
        self.progress(handle).await.is_ok_and(|now| now.phase != Phase::Finished)
    }

    /// Reads the results of health checks from the Consul agent. `wanted` maps each check's ID to
    /// the token that registered the check, because that token may read it.
    pub async fn check_results(
        &self,
        wanted: &BTreeMap<String, String>,
    ) -> BTreeMap<String, Outcome> {
        let mut found = BTreeMap::new();
        for token in BTreeSet::from_iter(wanted.values()) {
            let asking =
                ConsulApi::new(self, token).read::<BTreeMap<String, Value>>("agent/checks");
            let Ok(all) = timeout(CHECKS_TIMEOUT, asking).await else { break };
            for (id, check) in all.unwrap_or_default() {
                let status = CheckStatus::named(text(&check["Status"]));
                if let Some(status) = status
                    && wanted.contains_key(&id)
                {
                    found.insert(id, Outcome { status, output: text(&check["Output"]).into() });
                }
            }
            if found.len() == wanted.len() {
                break;
            }
        }
        found
    }

    /// Whether the migration has finished. Asks the leader, so that no request is refused because
    /// the cached phase is outdated.
    pub async fn has_finished(&self, handle: &AgentHandle) -> bool {
        if self.phase() != Phase::Finished {
            let _ = timeout(PHASE_POLL_INTERVAL, self.progress(handle)).await;
        }
        self.phase() == Phase::Finished
    }
}
