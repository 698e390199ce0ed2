//! The loop that replicates ACLs, intentions and the mesh CA from the primary datacenter.

use std::time::Duration;

use store::{
    access::Caller,
    manage::ops::{Link, ReadReplication},
};
use tokio::time::{Instant, sleep};

use super::{ACL_POLL_INTERVAL, AclResolver};
use crate::{
    catalog::failures::Activity,
    federation::replication::{ReplicationError, ReplicationScope},
};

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
    pub fn is_secondary(&self) -> bool {
        self.primary().is_some()
    }

    /// The primary datacenter, by the settings or, on a server, by the link to it.
    #[doc(hidden)]
    pub fn primary(&self) -> Option<String> {
        let linked = || Some(self.replication.federation.link.borrow().as_ref()?.primary.clone());
        self.config.primary.clone().or_else(linked)
    }

    /// Whether only the settings name the primary datacenter, and not the Raft log.
    #[doc(hidden)]
    pub fn awaits_link(&self) -> bool {
        self.config.primary.is_some() && !self.replication.federation.is_linked()
    }

    /// The secret of the token with which this server replicates.
    fn replication_token(&self) -> Option<String> {
        let linked = self.replication.federation.link.borrow().as_ref().map(Link::token);
        linked.or_else(|| self.tokens().replication.clone())
    }

    /// The name of the primary datacenter, as long as its tokens have never been replicated here.
    /// Until then an unknown token may be valid, and must not get "ACL not found", after which
    /// clients do not retry.
    pub(super) async fn awaited_primary(&self) -> Option<String> {
        let primary = self.primary()?;
        if self.has_replicated() {
            return None;
        }
        // With a replication token, all tokens are replicated, including that token itself. Having
        // no tokens therefore means that replication has not run yet.
        if self.replication_token().is_some() || self.leader.known_leader().is_none() {
            return Some(primary);
        }
        // Without a replication token, tokens are copied only on first use, so having none proves
        // nothing. Ask the leader whether replication has run.
        match self.leader.run(&Caller::Anybody, ReadReplication {}).await {
            Ok(Ok(status)) if status["Enabled"] == false || status["ReplicatedIndex"] != 0 => None,
            _ => Some(primary),
        }
    }

    /// Whether this agent's tokens show that replication has run. A secure datacenter has tokens
    /// from its start, but in another one even creating a local token needs one from the primary.
    #[doc(hidden)]
    pub fn has_replicated(&self) -> bool {
        let own = self.replication.federation.link.borrow().as_ref().map(Link::token);
        let acls = &self.copy().book;
        own.map_or_else(|| acls.has_tokens(), |token| acls.is_local(&token).is_some())
    }

    /// Replicates from the primary datacenter while this server leads.
    pub(super) async fn follow_primary(&self) {
        if self.config.primary.is_none() {
            // This cannot fail, because `self` has the sender.
            let _ = self.replication.federation.link.subscribe().wait_for(Option::is_some).await;
        }
        let Some(primary) = &self.primary() else { return };
        let primary = primary.as_str();
        let mut tokens = ReplicationLogger { what: "tokens and policies", last: None };
        let mut rules =
            ReplicationLogger { what: "rules and authorities for connections", last: None };
        let mut latest = None::<Instant>;
        let failures = &self.published.history.failures;
        for pause in std::iter::once(Duration::ZERO).chain(std::iter::repeat(REPLICATION_INTERVAL))
        {
            sleep(pause).await;
            let view = self.published.view.load();
            let leads = view.lead().is_some_and(|(leader, _)| leader == view.local_id);
            let token = self.replication_token();
            let caller = token.as_deref().map_or(Caller::Anybody, Caller::new);
            let has_token = token.is_some();
            // A datacenter that is adopted without ACLs replicates as before until its link.
            let was_open = self.copy().book.was_open() == Some(true);
            let is_controlled = self.is_controlled() && (has_token || !was_open);
            let is_partial = is_controlled && !has_token;
            let token_source = if leads && is_partial { Some(primary) } else { None };
            self.replication.set_token_source(token_source, &caller);
            let is_too_old = rules.last.as_ref().is_some_and(ReplicationError::needs_upgrade);
            let intention_source = if is_too_old || is_partial { None } else { Some(primary) };
            self.replication.set_intention_source(intention_source);
            if !leads {
                failures.succeed(Activity::Replication, primary);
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
                let failure = self.copy_all(what, primary).await;
                self.replication.last_round.send_replace(if failure.is_none() {
                    latest
                } else {
                    None
                });
                tokens.tell(primary, failure);
            }
            let result = match is_partial {
                true => Some(ReplicationError::NoToken),
                false => self.copy_all(ReplicationScope::Connections(&caller), primary).await,
            };
            rules.tell(primary, result);
            // A datacenter without a replication token has its own intentions on purpose.
            let errors = [&tokens.last, &rules.last];
            let error = errors.into_iter().flatten().find(|e| **e != ReplicationError::NoToken);
            failures.record(Activity::Replication, primary, error);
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
