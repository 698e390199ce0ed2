//! The services whose certificates are in use. If there were more of them than the agent keeps,
//! each new certificate would evict one that is needed, and the leader would sign without end.

use std::time::Duration;

use quorate_base::cache::{BoundedCache, Capacity};
use store::limits::{LimitError, MAX_NAME_BYTES, check_length};

/// Maximum number of certificates that an agent keeps. It exceeds the limit of services per agent.
pub(super) const MAX_CERTIFICATES: usize = 20_000;

const CAPACITY: Capacity = Capacity {
    entries: MAX_CERTIFICATES,
    bytes: usize::MAX,
    idle: Duration::from_secs(600),
    what: "service certificates",
    consequence: "further services get none from this agent",
};

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AdmitError {
    #[error(transparent)]
    Name(#[from] LimitError),
    #[error(
        "too many services use certificates of this agent; the limit is {MAX_CERTIFICATES}, \
         so ask another agent"
    )]
    Full,
}

#[derive(Debug)]
pub(super) struct ActiveServices(BoundedCache<String, ()>);

impl Default for ActiveServices {
    fn default() -> Self {
        Self(BoundedCache::new(&CAPACITY))
    }
}

impl ActiveServices {
    /// Notes that a service needs its certificate.
    ///
    /// # Errors
    /// Fails if the service's name is too long, or too many services already use certificates.
    pub(super) fn admit(&mut self, service: &str) -> Result<(), AdmitError> {
        check_length("the service name", service, MAX_NAME_BYTES)?;
        if self.0.insert(service.to_owned(), (), 0) { Ok(()) } else { Err(AdmitError::Full) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_service_has_a_limit() {
        let admit = |bytes| ActiveServices::default().admit(&"a".repeat(bytes));
        assert_eq!(admit(MAX_NAME_BYTES), Ok(()));
        assert!(matches!(admit(MAX_NAME_BYTES + 1), Err(AdmitError::Name(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_further_service_waits_until_another_one_is_idle() {
        let mut active = ActiveServices::default();
        (0..MAX_CERTIFICATES).for_each(|n| active.admit(&n.to_string()).unwrap());
        assert!(active.admit("new").unwrap_err().to_string().contains("the limit is 20000"));
        assert_eq!(active.admit("0"), Ok(()));
        tokio::time::advance(CAPACITY.idle).await;
        assert_eq!(active.admit("new"), Ok(()));
    }
}
