//! The HTTP server's handle to a live migration from Consul, whose logic is in
//! `quorate_agent::migration`.

use std::{collections::BTreeMap, net::SocketAddr};

use quorate_agent::{handle::AgentHandle, migration, services::Outcome};
use serde::{Deserialize, Serialize};
use store::state::migration::Phase;
use tokio::sync::RwLock;

/// The header that marks a leave request as meant for quorate, even on a port that was Consul's.
pub const FOR_QUORATE: &str = "x-quorate-for-quorate";

/// The addresses on which Consul listens during a live migration, and whose traffic `migrate host`
/// redirects to quorate.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Redirect {
    /// The addresses of Consul's HTTP, HTTPS and gRPC listeners.
    pub api: Vec<SocketAddr>,
    /// The addresses of Consul's DNS listeners.
    pub dns: Vec<SocketAddr>,
    /// The port of Consul's HTTP API, from the setting `consul_addr`.
    pub consul_port: u16,
}

impl Redirect {
    /// The port that still reaches Consul while its usual ports are redirected to quorate. The port
    /// is privileged, so no ordinary user can listen there and collect tokens.
    pub const PRIVATE_PORT: u16 = migration::Redirect::PRIVATE_PORT;

    /// The address on which quorate listens while Consul still has `addr`. The ports 53, 80 and 443
    /// map to ports that are also privileged.
    pub const fn target(addr: SocketAddr) -> SocketAddr {
        SocketAddr::new(
            addr.ip(),
            addr.port().wrapping_add(if addr.port() < 500 { 500 } else { 1000 }),
        )
    }
}

// A re-export would do for users, but cargo-semver-checks takes one from another crate for a
// removed item.
impl From<Redirect> for migration::Redirect {
    fn from(Redirect { api, dns, consul_port }: Redirect) -> Self {
        Self { api, dns, consul_port }
    }
}

/// The client for the Consul agent on this host during a live migration.
#[derive(Debug)]
pub struct Bridge {
    pub(crate) consul: migration::Bridge,
    /// Keeps the task that mirrors Consul's registrations from seeing a half-done change. A request
    /// holds the read lock until both Consul and quorate have its registration, and that task takes
    /// the write lock.
    pub registrations: RwLock<()>,
}

impl Bridge {
    /// Allows sending tokens to Consul's port if this Unix user listens there. The users whom the
    /// CLI trusts with a token are always allowed.
    #[doc(hidden)]
    #[must_use]
    pub fn with_consul_user(self, consul_user: Option<u32>) -> Self {
        Self { consul: self.consul.with_consul_user(consul_user), ..self }
    }

    /// The last phase of the migration that this agent has heard of. Any phase but `Finished` may
    /// be outdated.
    pub fn phase(&self) -> Phase {
        self.consul.phase()
    }

    /// Carries out this agent's part of the migration, and returns once that has finished.
    pub async fn run(&self, handle: &AgentHandle) {
        self.consul.run(handle).await;
    }

    /// After the migration, logs an error whenever Consul answers on its usual port again.
    pub async fn watch_redirect(&self) {
        self.consul.watch_redirect().await;
    }

    /// Whether the leader confirms that Consul still owns the data.
    pub async fn is_needed(&self, handle: &AgentHandle) -> bool {
        self.consul.is_needed(handle).await
    }

    /// Reads Consul's results for the checks in `wanted`, which maps their IDs to their tokens.
    #[doc(hidden)]
    pub async fn check_results(
        &self,
        wanted: &BTreeMap<String, String>,
    ) -> BTreeMap<String, Outcome> {
        self.consul.check_results(wanted).await
    }

    /// Keeps what `doctor` reports about Consul up to date, until Consul is gone.
    #[doc(hidden)]
    pub async fn watch_health(&self, handle: &AgentHandle) {
        self.consul.watch_health(handle).await;
    }
}
