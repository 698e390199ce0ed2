//! The token of a proxy. A proxy ends its connections if it hears that its token is unknown.

use store::{
    access::{Caller, Who, is_uuid},
    manage::ops::{ReadOwnToken, Refusal},
};

use super::error::ProxyConfigError;
use crate::{
    handle::AgentHandle,
    servers::{StoreError, access::AccessError},
};

/// What the token of a proxy may do.
///
/// # Errors
/// It does not exist, or the agent cannot check it now.
pub(super) async fn resolve(
    handle: &AgentHandle,
    caller: &Caller,
) -> Result<Who, ProxyConfigError> {
    let gate = handle.access();
    let is_current = gate.is_confirmed();
    let why = match gate.who(caller).await {
        Ok(who) => return Ok(who),
        Err(e @ AccessError::NoCopy(_)) => return Err(e.into()),
        Err(e) => e.into(),
    };
    let caller = gate.caller(caller);
    if caller.secret().is_empty() || is_current && is_uuid(caller.secret()) {
        return Err(why);
    }
    // Only the leader knows a secret that somebody has chosen, or a token that is newer than the
    // saved copy. Its silence revokes nothing.
    match handle.store().run(&caller, ReadOwnToken {}).await {
        Err(StoreError::Denied(_)) | Ok(Err(Refusal::Denied(_))) => Err(why),
        Ok(_) => Err(ProxyConfigError::TokenNotReplicated),
        Err(e) => Err(ProxyConfigError::TokenUnchecked(e)),
    }
}

#[cfg(test)]
mod tests;
