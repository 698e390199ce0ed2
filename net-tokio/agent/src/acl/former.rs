//! Lets the former tokens of a host stand in for its new ones during a rekeying.
//!
//! DNS, the proxy and root's commands take their tokens from the host's files. On the first
//! servers, these have new tokens long before the cluster does. A client's saved copy of the ACLs
//! may lack its new token, too.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering},
};

use serde::{Deserialize, Serialize};
use store::{access::Caller, manage::ops::proof_of};

use super::AclResolver;

/// The secrets of a host's tokens.
#[doc(hidden)]
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct FormerTokens {
    pub host: String,
    /// Only a server has one.
    pub management: Option<String>,
}

store::shows!(FormerTokens {});

#[derive(Default)]
pub(super) struct StandIns {
    /// The former tokens, and then the new ones.
    tokens: OnceLock<[FormerTokens; 2]>,
    are_needed: AtomicBool,
}

impl AclResolver {
    /// Uses the `former` tokens in place of the `new` ones, until [`Self::use_new_tokens`].
    #[doc(hidden)]
    pub fn use_former_tokens(&self, former: FormerTokens, new: FormerTokens) {
        self.stand_ins.tokens.get_or_init(|| [former, new]);
        self.stand_ins.are_needed.store(true, Ordering::Release);
    }

    pub(crate) fn use_new_tokens(&self) {
        self.stand_ins.are_needed.store(false, Ordering::Release);
    }

    /// Whether the former tokens still stand in.
    pub(crate) fn uses_former_tokens(&self) -> bool {
        self.stand_ins.are_needed.load(Ordering::Acquire)
    }

    /// Whether DNS has neither its former token nor its new one. The deletion of a token is on disk
    /// at once, so a restart can fall between that and the save of the copy that has its successor.
    #[doc(hidden)]
    pub fn is_between_tokens(&self) -> bool {
        self.uses_former_tokens() && self.somebody(&self.dns_caller()).is_none()
    }

    /// The token that this host has had before a rekeying.
    pub(crate) fn former_host_token(&self) -> Option<&str> {
        self.stand_ins.tokens.get().map(|[former, _]| former.host.as_str())
    }

    /// The caller that takes the place of one with this secret.
    pub(super) fn former_caller(&self, secret: &str) -> Option<Caller> {
        if !self.uses_former_tokens() {
            return None;
        }
        let [former, new] = self.stand_ins.tokens.get()?;
        // Compare hashes, so that the time of the answer says nothing about the tokens.
        let given = proof_of(secret);
        if given == proof_of(&new.host) {
            return Some(Caller::new(&former.host));
        }
        let (former, new) = former.management.as_ref().zip(new.management.as_ref())?;
        (given == proof_of(new)).then(|| Caller::new(former))
    }
}
