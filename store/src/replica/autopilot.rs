//! The Autopilot configuration: when new servers are promoted and failed ones are removed.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    state::{Op, State, content, put},
    text::reader,
};

/// Maximum number of log entries by which a server may lag and still count as caught up, as it must
/// to become a voter.
pub(super) const MAX_TRAILING_ENTRIES: u64 = 64;

/// The Autopilot configuration: when servers are promoted, removed, and count as healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Autopilot {
    /// Whether a server that has failed is removed when another one has taken its place.
    pub cleanup_dead_servers: bool,
    /// A server is not healthy if it takes longer than this to answer a request for its log status.
    pub last_contact_threshold: Duration,
    /// A server that is more than this many log entries behind the leader is not healthy.
    pub max_trailing_logs: u64,
    /// Failed voters are cleaned up only while there are more voters than this.
    pub min_quorum: u64,
    /// How long a new server must keep up with the log before it is promoted to a voter.
    pub server_stabilization_time: Duration,
}

impl Default for Autopilot {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: true,
            last_contact_threshold: Duration::from_secs(2),
            max_trailing_logs: 250,
            min_quorum: 0,
            server_stabilization_time: Duration::ZERO,
        }
    }
}

impl Autopilot {
    /// The key of the configuration in [`State::own`].
    pub(crate) const KEY: &str = "autopilot";

    /// The stored configuration, or the default if none is stored.
    pub fn of(state: &State) -> Self {
        state.own().get(Self::KEY).map(content).unwrap_or_default()
    }

    /// The operation that stores `self` as the initial configuration. `None` if a configuration is
    /// stored already, or if `self` is the default.
    pub(crate) fn first(&self, state: &State) -> Option<Op> {
        let is_needed = *self != Self::default() && state.own().get(Self::KEY).is_none();
        is_needed.then(|| put(Self::KEY.into(), self, None))
    }

    /// Parses the JSON of the HTTP API. As in Consul, missing fields get their defaults.
    ///
    /// # Errors
    /// Fails if the body is not a JSON object, or a field has the wrong type.
    pub fn parse(body: &[u8]) -> Result<Self, String> {
        let mut new = Self::default();
        reader::each(reader::object(body)?, |name, field| {
            let set = |to: &mut Duration, given: Option<Duration>| {
                *to = given.filter(|time| !time.is_zero()).unwrap_or(*to);
            };
            match name {
                "cleanupdeadservers" => {
                    new.cleanup_dead_servers = field.flag()?.unwrap_or(new.cleanup_dead_servers);
                }
                "lastcontactthreshold" => set(&mut new.last_contact_threshold, field.duration()?),
                "maxtrailinglogs" => {
                    let given = field.unsigned()?.filter(|n| *n > 0);
                    new.max_trailing_logs = given.unwrap_or(new.max_trailing_logs);
                }
                "minquorum" => new.min_quorum = field.unsigned()?.unwrap_or_default(),
                "serverstabilizationtime" => {
                    set(&mut new.server_stabilization_time, field.duration()?);
                }
                // The remaining fields matter only to Consul Enterprise, so they are ignored.
                _ => {}
            }
            Ok(true)
        })?;
        Ok(new)
    }
}
