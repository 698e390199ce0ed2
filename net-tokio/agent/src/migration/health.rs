//! Reports Consul's health in `doctor` and the metrics during a live migration. Once a host's ports
//! are redirected, monitoring reaches only quorate, although Consul still owns the data.

use std::time::Duration;

use quorate_base::sockets::reserved;
use quorate_catalog::{
    doctor::{
        listed,
        migration::{
            CLEANUP_PENDING, CONSUL_DOWN, CONSUL_IN_USE, CONSUL_RUNS, CONSUL_UNHEALTHY,
            COPY_FAILED, HOST_FORGOTTEN, HOSTS_NOT_MOVED, notice,
        },
        report::Notice,
    },
    view::Status,
};
use serde_json::Value;
use store::state::migration::Phase;
use tokio::time::{sleep, timeout};

use super::{
    bridge::Bridge,
    consul_api::{ConsulApi, items, text},
    leader::Attempt,
};
use crate::handle::AgentHandle;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for Consul's answers. It is long enough for Consul to restart.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// After the migration, Consul counts as gone when this many polls in a row find no trace of it.
/// One poll is not enough, because Consul starts later than quorate when the host boots.
const LOOKS_WITHOUT_CONSUL: usize = 20;
/// Maximum number of `doctor` warnings about hosts that are members of Consul but not of quorate.
const MAX_FORGOTTEN: usize = 16;

impl Bridge {
    /// Keeps what `doctor` reports about Consul up to date. Returns once the migration has finished
    /// and Consul is gone.
    pub async fn watch_health(&self, handle: &AgentHandle) {
        let mut held = Vec::new();
        let mut show = |found: Vec<Notice>| {
            let new = found.into_iter().map(|notice| handle.history().notices.hold(notice));
            drop(std::mem::replace(&mut held, Vec::from_iter(new)));
        };
        let watching = async {
            loop {
                let (own, cluster) =
                    tokio::join!(biased; self.examine_agent(), self.examine_cluster(handle));
                // If the local Consul agent fails, report only that, because the checks of Consul's
                // cluster go through that agent and fail too.
                show(own.map_or(cluster, |own| vec![own]));
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.until_finished() => {}
            never = watching => never,
        }
        handle.local_server().stats.set_consul_health(None);
        let mut looks = 0;
        while looks < LOOKS_WITHOUT_CONSUL {
            let found = self.examine_leftover().await;
            looks = if found.is_some() { 0 } else { looks + 1 };
            show(Vec::from_iter(found));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a warning for `doctor` if the local Consul agent does not answer or has no leader.
    /// Needs no token.
    async fn examine_agent(&self) -> Option<Notice> {
        if self.phase() == Phase::NotStarted {
            return None;
        }
        let asking = ConsulApi::new(self, "").read::<Value>("status/leader");
        let why = match timeout(ANSWER_TIMEOUT, asking).await {
            Ok(Ok(leader)) if leader != "" => return None,
            Ok(Ok(_)) => "it has no leader".into(),
            Ok(Err(e)) => e.to_string(),
            Err(_) => format!("no answer from Consul at {}", self.url),
        };
        Some(notice(CONSUL_DOWN, &why))
    }

    /// Returns warnings for `doctor` about unhealthy Consul servers, failures to copy Consul's
    /// records, and hosts that have not moved to quorate. Only the leader finds any, because only
    /// it has the migration's token.
    async fn examine_cluster(&self, handle: &AgentHandle) -> Vec<Notice> {
        let attempt = match handle.info.role.is_server() {
            true => Attempt::read(self, handle).await,
            false => None,
        };
        let Some(attempt) = attempt else {
            handle.local_server().stats.set_consul_health(None);
            return Vec::new();
        };
        let health = attempt.consul().health().await;
        let tolerance = health["FailureTolerance"].as_u64().unwrap_or(0);
        handle.local_server().stats.set_consul_health(Some((health["Healthy"] == true, tolerance)));
        let mut found = Vec::from_iter(trouble(&health).map(|why| notice(CONSUL_UNHEALTHY, &why)));
        let error = &attempt.migration.copy_error;
        if !error.is_empty() {
            found.push(notice(COPY_FAILED, error));
        }
        let Ok(Ok(hosts)) = timeout(ANSWER_TIMEOUT, attempt.consul().hosts()).await else {
            return found;
        };
        let view = handle.view();
        let is_member =
            |host: &&String| view.member_by_name(host).is_some_and(|m| m.status != Status::Left);
        let left = attempt.hosts_left(&hosts);
        let (members, forgotten): (Vec<_>, Vec<_>) = left.iter().partition(is_member);
        found.extend(forgotten.iter().take(MAX_FORGOTTEN).map(|host| notice(HOST_FORGOTTEN, host)));
        if !members.is_empty() {
            found.push(notice(HOSTS_NOT_MOVED, &listed(members)));
        }
        found
    }

    /// After the migration, returns a warning for `doctor` if Consul still runs on this host, or if
    /// its ports are still reserved for it.
    async fn examine_leftover(&self) -> Option<Notice> {
        let has_port = self.leads_to_quorate(&self.url).await == Some(false);
        let id = match &self.redirect {
            Some(_) if has_port => CONSUL_IN_USE,
            Some(_) if self.leads_to_quorate(&self.private_url).await == Some(false) => CONSUL_RUNS,
            Some(_) if !reserved().is_empty() => CLEANUP_PENDING,
            None if has_port => CONSUL_RUNS,
            _ => return None,
        };
        Some(notice(id, ""))
    }
}

/// What is wrong with Consul's servers, if anything.
fn trouble(health: &Value) -> Option<String> {
    if let Some(error) = health["Error"].as_str() {
        return Some(error.into());
    }
    let servers = Vec::from_iter(items(&health["Servers"]));
    let failing = servers.iter().filter(|server| server["Healthy"] != true);
    let failing = listed(failing.map(|server| text(&server["Name"])));
    let tolerance = &health["FailureTolerance"];
    match health["Healthy"] == true {
        false => Some(format!("failing servers: {failing}; {tolerance} more may fail")),
        // Warn although Consul reports itself healthy: it does so with two servers once Autopilot
        // has removed a dead third one.
        true if servers.len() == 2 => Some("only two servers are left; none may fail".into()),
        true => None,
    }
}
