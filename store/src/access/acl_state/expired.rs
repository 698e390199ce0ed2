//! Remembers which tokens were refused as expired. Tokens expire by the wall clock, so a backward
//! clock step would otherwise make them valid again. A token that was not checked while the clock
//! was wrongly ahead still works once the clock is corrected.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::access::records::Token;

/// The accessor and the expiration time of each token that was refused as expired.
#[derive(Debug, Default)]
pub(super) struct ExpiredTokens(Mutex<BTreeSet<(String, u64)>>);

impl ExpiredTokens {
    fn all(&self) -> MutexGuard<'_, BTreeSet<(String, u64)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a token has expired, now or at an earlier call.
    pub(super) fn refuses(&self, accessor: &str, token: &Token, now: u64) -> bool {
        let Some(end) = token.expires else { return false };
        let entry = (accessor.to_owned(), end);
        if token.is_expired(now) {
            self.all().insert(entry);
            return true;
        }
        self.all().contains(&entry)
    }

    /// Forgets a token that was deleted or has a new expiration time.
    pub(super) fn forget(&self, accessor: &str, token: &Token) {
        if let Some(end) = token.expires {
            self.all().remove(&(accessor.to_owned(), end));
        }
    }

    /// A copy with only the tokens for whose accessor `exists` is true.
    pub(super) fn of(&self, exists: impl Fn(&str) -> bool) -> Self {
        Self(Mutex::new(self.all().iter().filter(|(id, _)| exists(id)).cloned().collect()))
    }
}
