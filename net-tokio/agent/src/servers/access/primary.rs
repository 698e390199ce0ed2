//! What this datacenter copies from the one that keeps tokens and rules for all.

use std::time::Duration;

use store::{access::Caller, manage::ops::ReadReplication};
use tokio::time::{Instant, sleep};

use super::{ACL_POLL_INTERVAL, AclResolver};
use crate::servers::replication::{ReplicationError, ReplicationScope};

/// Time between two looks at the datacenter that keeps the tokens.
const REPLICATION_INTERVAL: Duration = Duration::from_secs(1);
/// The same for the tokens that somebody has used here, if it does not give all of them.
const USED_TOKENS_INTERVAL: Duration = Duration::from_secs(10);

/// Tells in the log when a copy ends or goes on.
struct ReplicationLogger {
    what: &'static str,
    last: Option<ReplicationError>,
}

impl ReplicationLogger {
    /// `result`: why there is no copy.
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
    /// Whether another datacenter owns the tokens.
    #[doc(hidden)]
    pub const fn is_secondary(&self) -> bool {
        self.config.primary.is_some()
    }

    /// The primary datacenter, while this datacenter has never got tokens from there. Until then, a
    /// token that is unknown here may be valid, and clients do not retry after "ACL not found".
    pub(super) async fn awaited_primary(&self) -> Option<&str> {
        let primary = self.config.primary.as_deref()?;
        // Even a local token ends the wait: only a token of the primary can have led to it.
        if self.copy().book.has_tokens() {
            return None;
        }
        // A whole copy would contain the replication token itself.
        if self.tokens().replication.is_some() || self.store.known_leader().is_none() {
            return Some(primary);
        }
        // A partial copy stays empty until somebody uses a valid token.
        match self.store.run(&Caller::Anybody, ReadReplication {}).await {
            Ok(Ok(status)) if status["Enabled"] == false || status["ReplicatedIndex"] != 0 => None,
            _ => Some(primary),
        }
    }

    /// Copies what another datacenter keeps for all, while this server leads.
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
            let (is_controlled, has_token) = (self.is_controlled(), token.is_some());
            let is_partial = is_controlled && !has_token;
            self.store.set_keeper(Some(primary).filter(|_| leads && is_partial), &caller);
            let is_too_old = rules.last.as_ref().is_some_and(ReplicationError::needs_upgrade);
            self.store.set_intention_source(Some(primary).filter(|_| !is_too_old && !is_partial));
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

    /// Returns why it does not work.
    async fn copy_all(
        &self,
        what: ReplicationScope<'_>,
        primary: &str,
    ) -> Option<ReplicationError> {
        // As long as there is something new, there may be more.
        loop {
            match self.store.follow(what, primary).await {
                Ok(true) => sleep(ACL_POLL_INTERVAL).await,
                Ok(false) => return None,
                Err(why) => return Some(why),
            }
        }
    }
}
