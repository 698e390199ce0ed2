//! Resolves a proxy's ACL token. A proxy closes all connections when told that its token is
//! unknown, so that verdict must be certain.

use store::{
    access::{Caller, Who, is_uuid},
    manage::ops::{ReadOwnToken, Refusal},
};

use super::error::ProxyConfigError;
use crate::{acl::AccessError, handle::AgentHandle, store_error::StoreError};

/// Resolves a proxy's ACL token to its permissions.
///
/// # Errors
/// Fails if the token does not exist, or if the agent cannot check it now.
pub(super) async fn resolve(
    handle: &AgentHandle,
    caller: &Caller,
) -> Result<Who, ProxyConfigError> {
    let resolver = handle.access();
    let is_current = resolver.is_confirmed();
    let why = match resolver.who(caller).await {
        Ok(who) => return Ok(who),
        Err(e @ AccessError::NoCopy(_)) => return Err(e.into()),
        Err(e) => e.into(),
    };
    let caller = resolver.caller(caller);
    if caller.secret().is_empty() || is_current && is_uuid(caller.secret()) {
        return Err(why);
    }
    // This agent's copy of the ACLs may lack a valid token: one with a user-chosen (non-UUID)
    // secret, or one created after the copy was saved. Report the token as unknown only if the
    // leader says so, and not if the leader fails to answer.
    match handle.leader().run(&caller, ReadOwnToken {}).await {
        Err(StoreError::Denied(_)) | Ok(Err(Refusal::Denied(_))) => Err(why),
        Ok(_) => Err(ProxyConfigError::TokenNotReplicated),
        Err(e) => Err(ProxyConfigError::TokenUnchecked(e)),
    }
}

#[cfg(test)]
mod tests;
