//! Recognizes those error responses of the agent that commands handle specially.
//!
//! The HTTP API sends errors as plain text, as Consul does, and gives many of them the same status.
//! The words below are therefore part of its format: they must match agents of all released
//! versions. Commands decide by [`Refusal`], and never search the text of an error themselves.

use store::manage::UNKNOWN_TOKEN;

use super::http::HttpError;

const KEYRING_BUSY: &str = "another keyring operation is running";

/// The reason why the agent has refused a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal<'a> {
    UnknownToken,
    /// The agent knows the parameter `ttl`, and refuses its value.
    InvalidTtl,
    /// There is no leader, because the named servers have lost their data.
    LostData(&'a str),
    /// The member that `force-leave` names is alive.
    MemberAlive,
    /// The agent runs another keyring operation, so the request can be repeated later.
    KeyringBusy,
    /// The agent has accepted the token, but the leader does not know it.
    UnknownAtLeader,
    Other,
}

impl<'a> Refusal<'a> {
    pub(super) fn of(error: &'a HttpError) -> Self {
        let HttpError::Status { code, body } = error else { return Self::Other };
        let obstacle = body.strip_prefix("No cluster leader: ").and_then(|o| o.rsplit_once("; "));
        match (code, obstacle) {
            (403, _) if body.contains(UNKNOWN_TOKEN) => Self::UnknownToken,
            (400, _) if body.contains("?ttl") => Self::InvalidTtl,
            (500, _) if body.contains(KEYRING_BUSY) => Self::KeyringBusy,
            (500, _) if body.starts_with(UNKNOWN_TOKEN) => Self::UnknownAtLeader,
            (_, Some((servers, _advice))) if servers.contains(" lost ") => Self::LostData(servers),
            _ => Self::Other,
        }
    }

    /// Decodes the response to `force-leave`, which reports a refusal in the body of a 200
    /// response.
    pub(super) fn of_force_leave(body: &[u8]) -> Option<Self> {
        let refusal = if body.starts_with(b"Warning: ") { Self::MemberAlive } else { Self::Other };
        (!body.is_empty()).then_some(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busy_keyring_of_this_version_is_decoded() {
        let body = quorate_core::CommandError::KeyringBusy.to_string();
        assert_eq!(Refusal::of(&HttpError::Status { code: 500, body }), Refusal::KeyringBusy);
    }

    #[test]
    fn the_refusals_of_released_versions_are_decoded() {
        let lost = "2 of 3 servers are missing: s0 has lost its data, s1 is down";
        let no_leader = format!("No cluster leader: {lost}; to continue with the data of s2, ...");
        for (code, body, refusal) in [
            (403, "ACL not found", Refusal::UnknownToken),
            (403, "Permission denied", Refusal::Other),
            (500, "ACL not found; the leader rotates the key", Refusal::UnknownAtLeader),
            (400, "Invalid value for ?ttl: it is too short", Refusal::InvalidTtl),
            (400, "Missing key name", Refusal::Other),
            (500, "another keyring operation is running on this agent", Refusal::KeyringBusy),
            (500, &no_leader, Refusal::LostData(lost)),
            (500, "No cluster leader: 2 of 3 servers are down; start them", Refusal::Other),
        ] {
            let error = HttpError::Status { code, body: body.to_owned() };
            assert_eq!(Refusal::of(&error), refusal, "{body}");
        }
    }
}
