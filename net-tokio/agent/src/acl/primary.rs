//! The loop that replicates ACLs, intentions and the mesh CA from the primary datacenter.

use std::time::Duration;

use store::{access::Caller, manage::ops::ReadReplication};
use tokio::time::{Instant, sleep};

use super::{ACL_POLL_INTERVAL, AclResolver};
use crate::federation::replication::{ReplicationError, ReplicationScope};

/// Time between two rounds of replication from the primary datacenter.
const REPLICATION_INTERVAL: Duration = Duration::from_secs(1);
/// Without a replication token, a secondary datacenter copies only the tokens that its clients use.
/// This is the time between refreshes of those tokens.
const USED_TOKENS_INTERVAL: Duration = Duration::from_secs(10);

/// Logs when replication starts to fail, fails for another reason, or recovers.
struct ReplicationLogger {
    what: &'static str,
    last: Option<ReplicationError>,
}

impl ReplicationLogger {
    /// Logs the error of a replication attempt (`None` for success) if it differs from the last
    /// one.
    fn tell(&mut self, primary: &str, result: Option<ReplicationError>) {
        let what = self.what;
        match &result {
            _ if result == self.last => {}
            Some(why @ ReplicationError::NoToken) => tracing::info!(
                subject = %what, datacenter = %primary, error = %why,
                "this datacenter has its own {what}, not those of {primary}: {why}"
            ),
            Some(why) => tracing::warn!(
                subject = %what, datacenter = %primary, error = %why,
                "{what} of {primary} are not copied: {why}"
            ),
            None => tracing::info!(
                subject = %what, datacenter = %primary,
                "{what} of {primary} are copied again"
            ),
        }
        self.last = result;
    }
}

impl AclResolver {
    /// Whether this is a secondary datacenter, which replicates its global tokens from the primary.
    #[doc(hidden)]
    pub const fn is_secondary(&self) -> bool {
        self.config.primary.is_some()
    }

    /// The name of the primary datacenter, as long as its tokens have never been replicated here.
    /// Until then an unknown token may be valid, and must not get "ACL not found", after which
    /// clients do not retry.
    pub(super) async fn awaited_primary(&self) -> Option<&str> {
        let primary = self.config.primary.as_deref()?;
        // Any token shows that replication has run, because even creating a local token requires a
        // token from the primary.
        if self.copy().book.has_tokens() {
            return None;
        }
        // With a replication token, all tokens are replicated, including that token itself. Having
        // no tokens therefore means that replication has not run yet.
        if self.tokens().replication.is_some() || self.leader.known_leader().is_none() {
            return Some(primary);
        }
        // Without a replication token, tokens are copied only on first use, so having none proves
        // nothing. Ask the leader whether replication has run.
        match self.leader.run(&Caller::Anybody, ReadReplication {}).await {
            Ok(Ok(status)) if status["Enabled"] == false || status["ReplicatedIndex"] != 0 => None,
            _ => Some(primary),
        }
    }

    /// Replicates from the primary datacenter while this server leads.
    pub(super) async fn follow_primary(&self) {
        let Some(primary) = self.config.primary.as_deref() else { return };
        let mut tokens = ReplicationLogger { what: "tokens and policies", last: None };
        let mut rules =
            ReplicationLogger { what: "rules and authorities for connections", last: None };
        let mut latest = None::<Instant>;
        for pause in std::iter::once(Duration::ZERO).chain(std::iter::repeat(REPLICATION_INTERVAL))
        {
            sleep(pause).await;
            let view = self.published.view.load();
            let leads = view.lead().is_some_and(|(leader, _)| leader == view.local_id);
            let token = self.tokens().replication.clone();
            let caller = token.as_deref().map_or(Caller::Anybody, Caller::new);
            let is_controlled = self.is_controlled();
            let has_token = token.is_some();
            let is_partial = is_controlled && !has_token;
            let token_source = if leads && is_partial { Some(primary) } else { None };
            self.replication.set_token_source(token_source, &caller);
            let is_too_old = rules.last.as_ref().is_some_and(ReplicationError::needs_upgrade);
            let intention_source = if is_too_old || is_partial { None } else { Some(primary) };
            self.replication.set_intention_source(intention_source);
            if !leads {
                continue;
            }
            let is_due =
                has_token || latest.is_none_or(|then| then.elapsed() >= USED_TOKENS_INTERVAL);
            if is_controlled && is_due {
                latest = Some(Instant::now());
                let what = if has_token {
                    ReplicationScope::All(&caller)
                } else {
                    ReplicationScope::Used(None)
                };
                tokens.tell(primary, self.copy_all(what, primary).await);
            }
            let result = match is_partial {
                true => Some(ReplicationError::NoToken),
                false => self.copy_all(ReplicationScope::Connections(&caller), primary).await,
            };
            rules.tell(primary, result);
        }
    }

    /// Replicates batches of changes until nothing differs from the primary datacenter. Returns the
    /// first error, or `None` on success.
    async fn copy_all(
        &self,
        what: ReplicationScope<'_>,
        primary: &str,
    ) -> Option<ReplicationError> {
        // Each call of `follow` copies one limited batch, so repeat until a call finds no change.
        loop {
            match self.replication.follow(what, primary).await {
                Ok(true) => sleep(ACL_POLL_INTERVAL).await,
                Ok(false) => return None,
                Err(why) => return Some(why),
            }
        }
    }
}
