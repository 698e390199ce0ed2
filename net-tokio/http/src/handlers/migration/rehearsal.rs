//! Finds out whether this agent would refuse a registration, without making it.

use quorate_agent::{
    handle::AgentHandle,
    services::{CheckDefinition, Registry, Source, endpoints::NOMAD},
};
use store::access::{Caller, Who};

use crate::{
    error::ApiError,
    handlers::{definition, local},
    ownership::permit_local,
    reply::Reply,
};

/// A dry run of a registration. Returns the refusal as an error or a reply, or `None` if it would
/// pass.
type Rehearsal = fn(&AgentHandle, &Who, &Caller, &[u8]) -> Result<Option<Reply>, ApiError>;

/// The dry-run function for the route `pattern`, or `None` if the route registers no service or
/// check.
pub(crate) fn of_route(pattern: &str) -> Option<Rehearsal> {
    match pattern {
        "/v1/agent/service/register" => Some(rehearse_service),
        "/v1/agent/check/register" => Some(rehearse_check),
        _ => None,
    }
}

fn empty_registry(handle: &AgentHandle) -> Registry {
    let mut registry = Registry::new("");
    registry.settings = handle.local().registry().settings;
    registry
}

fn rehearse_service(
    handle: &AgentHandle,
    who: &Who,
    caller: &Caller,
    body: &[u8],
) -> Result<Option<Reply>, ApiError> {
    let service = definition::agent_service(body, |_| None)?;
    if let Some(denied) = local::denial(handle, who, caller, &service) {
        return Ok(Some(denied));
    }
    // Nomad's services are exempt, because the real registration only warns about them.
    if !service.id.starts_with(NOMAD)
        && let Some(why) = service.missing_feature().or_else(|| service.invalid_upstream())
    {
        return Err(ApiError::Body(why));
    }
    empty_registry(handle).put_service(service, Source::Api, false)?;
    Ok(None)
}

fn rehearse_check(
    handle: &AgentHandle,
    who: &Who,
    caller: &Caller,
    body: &[u8],
) -> Result<Option<Reply>, ApiError> {
    let mut check = CheckDefinition::new(definition::check(body)?)?;
    permit_local(handle, who, caller, |own| own.register_check(&check))?;
    // The scratch registry has no services, so leave it to Consul to check that the service exists.
    check.service_id.clear();
    empty_registry(handle).put_check(check, Source::Api)?;
    Ok(None)
}
