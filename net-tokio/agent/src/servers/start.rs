//! Starts what only a server runs: the Raft server and the server port.

use std::{
    path::PathBuf,
    sync::{Arc, Weak},
};

use quorate_base::task::Task;
use quorate_host::net::TcpListener;
use store::{disk::DiskError, replica::Packet, server::Control};
use tokio::sync::mpsc;

use super::{Answers, LocalRequest, Store};
use crate::{
    pool::node::NodeHandle,
    raft::{self, RaftParts, RaftServer},
    server_port::{ServerPort, listen},
};

/// Everything that `start` needs to run this agent's Raft server.
pub struct StoreParts {
    /// This agent in its gossip pool.
    pub node: NodeHandle,
    /// The client side of the store.
    pub store: Arc<Store>,
    /// The receiving end of [`channel`](super::channel), on which `store` sends local requests.
    pub requests: mpsc::Receiver<LocalRequest>,
    /// The server port.
    pub listener: TcpListener,
    /// Maximum number of connections on the server port, from all agents together.
    pub max_connections: usize,
    /// The data directory. With `None`, nothing is persisted.
    pub data_dir: Option<PathBuf>,
    /// The settings of the server.
    pub control: Control,
    /// Answers HTTP and DNS requests that other agents forward.
    pub answers: Arc<dyn Answers>,
}

/// A running server. Dropping it stops it.
#[derive(Debug)]
pub struct StoreServer {
    raft: RaftServer,
    _listener: Task,
    _answers: Arc<dyn Answers>,
}

impl StoreServer {
    /// Waits until the Raft database is loaded, which takes seconds if it is large. Cancel safe.
    pub async fn opened(&mut self) -> Result<(), DiskError> {
        self.raft.opened().await
    }

    /// Stops the server. The Raft database is closed when this returns.
    pub async fn finish(self) {
        self.raft.finish().await;
    }
}

/// Starts the Raft server. It loads its database in the background, see [`StoreServer::opened`].
pub fn start(parts: StoreParts) -> Result<StoreServer, DiskError> {
    let StoreParts { node, store, requests, listener, data_dir, control, answers, .. } = parts;
    let (raft, packets) = raft::start(RaftParts {
        node: node.clone(),
        leader: Arc::clone(&store.leader),
        datacenters: store.federation.datacenters().cloned(),
        requests,
        data_dir,
        control,
    })?;
    let port = store.server_port(node, packets, Arc::downgrade(&answers));
    let listener = Task::start(listen(port, listener, parts.max_connections));
    Ok(StoreServer { raft, _listener: listener, _answers: answers })
}

impl Store {
    /// Connects a server port with the parts that answer its requests.
    pub(crate) fn server_port(
        &self,
        node: NodeHandle,
        packets: mpsc::Sender<Packet>,
        answers: Weak<dyn Answers>,
    ) -> ServerPort {
        ServerPort {
            node,
            packets,
            answers,
            local: Arc::clone(&self.local_server),
            servers: Arc::clone(&self.server_links),
            management: Arc::clone(&self.management),
            leader: Arc::clone(&self.leader),
            access: Arc::clone(&self.access),
            host: Arc::clone(&self.own_host),
            agent_cas: Arc::clone(&self.agent_cas),
            admission: Arc::clone(&self.admission),
            history_sync: Arc::clone(&self.history_sync),
            federation: self.federation.clone(),
        }
    }
}
