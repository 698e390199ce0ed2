//! The public interface to the replicated store: keys and values, sessions and locks, ACLs and
//! certificates.
//!
//! Every agent takes every request. [`Store`] passes it to the leader, through a connection to its
//! server port if the leader is another agent.
//!
//! This module is a facade for other crates. It connects the private modules that do the work, and
//! has no logic of its own. Code in this crate uses those modules, through the accessors of
//! [`AgentHandle`](crate::handle::AgentHandle).

pub mod access;
#[cfg(feature = "fuzzing")]
pub mod fuzz_tests;
pub mod leaves;
pub mod login;
mod methods;
mod start;

use std::{path::PathBuf, sync::Arc};

use quorate_catalog::view::AgentInfo;
use tokio::sync::mpsc;

use crate::{
    acl::{AccessConfig, AclResolver},
    admission::HostAdmission,
    ca::{
        agents::AgentCas,
        leaves::{LeafSigner, Leaves},
    },
    catalog::published::Published,
    federation::{Federation, replication::Replication},
    history_sync::HistorySync,
    leader::LeaderClient,
    local_server::{LocalServer, stats::StoreStats},
    login::Logins,
    management::Management,
    own_host::OwnHost,
    rpc::{keys::Keys, remote::Links},
    server_links::ServerLinks,
};

pub use crate::{
    ca::agents::CertifyError,
    federation::{Datacenter, Datacenters},
    leader::Read,
    local_server::{LocalRequest, channel},
    raft::sessions::{NODE_CHECK, anchor, rules_out},
    server_port::Answers,
    store_error::StoreError,
};
pub use start::{StoreParts, StoreServer, start};
pub use store::client::ReadOptions;

/// The client of the replicated store. Every agent has one, which sends its requests to the
/// servers.
pub struct Store {
    /// The certificates of services.
    pub leaves: Leaves,
    /// The local server's counters and timings, which the metrics report.
    pub stats: Arc<StoreStats>,
    pub(crate) keys: Keys,
    pub(crate) history_sync: Arc<HistorySync>,
    pub(crate) admission: Arc<HostAdmission>,
    pub(crate) agent_cas: Arc<AgentCas>,
    pub(crate) leaf_signer: LeafSigner,
    pub(crate) own_host: Arc<OwnHost>,
    pub(crate) access: Arc<AclResolver>,
    pub(crate) leader: Arc<LeaderClient>,
    pub(crate) management: Arc<Management>,
    pub(crate) server_links: Arc<ServerLinks>,
    pub(crate) local_server: Arc<LocalServer>,
    pub(crate) federation: Federation,
}

store::shows!(Store {});

/// The settings for building a [`Store`]. The default is for a client without certificates.
#[derive(Default)]
pub(crate) struct StoreConfig {
    pub(crate) access: AccessConfig,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) keys: Keys,
    /// On a server, the sending end of [`channel`]. [`start()`] gets the receiving end.
    pub(crate) server: Option<mpsc::Sender<LocalRequest>>,
    /// The WAN pool, if this agent is a server in it.
    pub(crate) datacenters: Option<Arc<Datacenters>>,
}

impl Store {
    /// Builds the parts from the bottom up. Each part refers only to those before it.
    pub(crate) fn new(info: &AgentInfo, published: Published, config: StoreConfig) -> Self {
        let StoreConfig { access, data_dir, keys, server, datacenters } = config;
        let domain = &info.domain;
        let links = Links::new(Arc::clone(&published.view), keys.clone());
        let history = Arc::clone(&published.history);

        let local_server = Arc::new(LocalServer::new(server));
        let server_links = Arc::new(ServerLinks::new(links, Arc::clone(&local_server), history));
        let federation = Federation::new(Arc::clone(&server_links), datacenters);
        let replication = Arc::new(Replication::new(Arc::clone(&local_server), federation.clone()));
        let management = Arc::new(Management::new(
            Arc::clone(&local_server),
            Arc::clone(&replication),
            Logins::new(Arc::clone(&published.history.failures)),
            keys.clone(),
            domain.clone(),
        ));
        let leader =
            Arc::new(LeaderClient::new(Arc::clone(&server_links), Arc::clone(&management)));
        let access = Arc::new(AclResolver::new(
            access,
            data_dir,
            info.name.to_string(),
            info.label.to_string(),
            published,
            Arc::clone(&leader),
            replication,
        ));
        let own_host = Arc::new(OwnHost::new(keys.clone(), Arc::clone(&access)));
        let leaf_signer =
            LeafSigner::new(Arc::clone(&leader), Arc::clone(&own_host), domain.clone());
        let agent_cas = Arc::new(AgentCas::new(Arc::clone(&leader), Arc::clone(&own_host)));
        let admission = Arc::new(HostAdmission::new(
            Arc::clone(&leader),
            Arc::clone(&own_host),
            Arc::clone(&agent_cas),
            domain.clone(),
        ));
        let history_sync =
            Arc::new(HistorySync::new(Arc::clone(&server_links), Arc::clone(&own_host)));
        Self {
            leaves: Leaves::default(),
            stats: Arc::clone(&local_server.stats),
            keys,
            history_sync,
            admission,
            agent_cas,
            leaf_signer,
            own_host,
            access,
            leader,
            management,
            server_links,
            local_server,
            federation,
        }
    }
}
