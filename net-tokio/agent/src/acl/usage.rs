//! Remembers which tokens the clients of this agent use, so that `doctor` can warn before one of
//! them expires, and can name one that is refused now.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use quorate_catalog::doctor::observation::Observation;
use quorate_host::{clock::now_ms, sync::Lock as _};
use store::access::{Caller, Who, is_uuid};
use tokio::time::Instant;

use super::{AccessError, AclResolver};

/// Maximum number of remembered tokens. A new token replaces an arbitrary one.
const MAX_USED_TOKENS: usize = 1024;
/// Maximum number of clients' tokens in a report for `doctor`.
const MAX_REPORTED_TOKENS: usize = 16;
/// A token counts as in use for this long after a request, which covers a daily job.
const IN_USE: Duration = Duration::from_hours(25);
const REFUSAL_TTL: Duration = Duration::from_secs(100);
const HOUR_MS: u64 = 3_600_000;
/// The earliest warning of a token's expiry.
const WARNING_MS: u64 = 7 * 24 * HOUR_MS;

/// The last request with each token, by a hash of its secret.
#[derive(Debug, Default)]
pub(super) struct UsedTokens(BTreeMap<u64, Use>);

#[derive(Clone, Debug)]
struct Use {
    accessor: String,
    at: Instant,
    is_refused: bool,
}

impl UsedTokens {
    pub(super) fn note(&mut self, secret: &str, result: &Result<Who, AccessError>) {
        let mut hasher = DefaultHasher::new();
        secret.hash(&mut hasher);
        let key = hasher.finish();
        let at = Instant::now();
        match (self.0.get_mut(&key), result) {
            (Some(known), Err(AccessError::Unknown)) => {
                known.at = at;
                known.is_refused = true;
            }
            (Some(known), Ok(who)) if known.accessor == who.accessor() => {
                known.at = at;
                known.is_refused = false;
            }
            // The tokens of enrolled hosts have findings of their own.
            (_, Ok(who)) if !who.accessor().is_empty() && !who.is_host() => {
                if self.0.len() >= MAX_USED_TOKENS {
                    self.0.pop_first();
                }
                self.0.insert(key, Use { accessor: who.accessor().into(), at, is_refused: false });
            }
            _ => {}
        }
    }
}

/// Whether a client's token expires soon: in the last third of its life, so that a token that is
/// replaced regularly causes no warning, but at least an hour and at most a week before its end.
fn expires_soon(created_ms: u64, expires_ms: u64, now_ms: u64) -> bool {
    let warning = (expires_ms.saturating_sub(created_ms) / 3).clamp(HOUR_MS, WARNING_MS);
    now_ms < expires_ms && expires_ms - now_ms <= warning
}

impl AclResolver {
    /// What `doctor` should know about the tokens of this agent and of its clients.
    pub(crate) fn token_observations(&self) -> Vec<Observation> {
        let now = now_ms();
        let hours = |expires: u64| expires.saturating_sub(now).div_ceil(HOUR_MS);
        let lifetime = |accessor: &str| self.with_book(|acls| acls.lifetime(accessor));
        let tokens = self.tokens().clone();
        let own =
            [("dns", tokens.dns), ("default", tokens.default), ("replication", tokens.replication)];
        let mut found = Vec::new();
        let mut own_accessors = Vec::new();
        for (name, secret) in own {
            let Some(secret) = secret else { continue };
            let setting = name.to_owned();
            let caller = self.caller(&Caller::new(&secret));
            match self.known(caller.secret()) {
                Ok(who) => {
                    own_accessors.push(who.accessor().to_owned());
                    if let Some(life) = lifetime(who.accessor())
                        && life.end <= now + WARNING_MS
                    {
                        let hours = hours(life.end);
                        found.push(Observation::AgentTokenExpires { setting, hours });
                    }
                }
                // The replica has neither secrets that a user chose, nor all tokens of the primary.
                Err(AccessError::Unknown)
                    if self.is_confirmed() && is_uuid(&secret) && name != "replication" =>
                {
                    found.push(Observation::AgentTokenUnknown { setting });
                }
                Err(_) => {}
            }
        }
        let used = Vec::from_iter(self.used.locked().0.values().cloned());
        let of_clients = used.into_iter().filter_map(|Use { accessor, at, is_refused }| {
            if is_refused && at.elapsed() < REFUSAL_TTL {
                return Some(Observation::ClientTokenRefused { accessor });
            }
            let life = lifetime(&accessor)?;
            let is_due = at.elapsed() < IN_USE
                && expires_soon(life.start, life.end, now)
                && !own_accessors.contains(&accessor);
            is_due.then(|| Observation::ClientTokenExpires { accessor, hours: hours(life.end) })
        });
        found.extend(of_clients.take(MAX_REPORTED_TOKENS));
        found
    }

    pub(super) fn note_use(&self, caller: &Caller, result: &Result<Who, AccessError>) {
        if !caller.secret().is_empty() {
            self.used.locked().note(caller.secret(), result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warning_comes_in_the_last_third_between_an_hour_and_a_week() {
        for (life_hours, warning_hours) in [(2, 1), (24, 8), (365 * 24, 7 * 24)] {
            let end = life_hours * HOUR_MS;
            let first = end - warning_hours * HOUR_MS;
            let warns = [first - 1, first, end - 1, end].map(|now| expires_soon(0, end, now));
            assert_eq!(warns, [false, true, true, false], "{life_hours}");
        }
    }
}
