//! The running agent, without its HTTP API. One task owns the protocol node, its sockets and its
//! disk. DNS and HTTP answer from an immutable view of the catalog.
//!
//! A module uses only those below it in this list:
//!
//! - `impact` predicts the outages that a change would cause.
//! - [`dns`] is the DNS server.
//! - [`doctor`] collects diagnostic reports from all agents.
//! - [`metrics`] has what the agent counts and measures, and sends it to other programs.
//! - [`proxy_config`] computes the configuration of service mesh proxies.
//! - [`enrollment`] is the host's side of joining by invitation, and renews its credential.
//! - `eviction` removes members and hosts, and rotates the gossip key.
//! - `keyring` lists and changes the gossip keys of all datacenters.
//! - `migration` takes over the data of a running Consul cluster.
//! - [`snapshots`] saves scheduled snapshots.
//! - `external` writes external nodes, and keeps their copies equal to the Raft log.
//! - [`handle`] gives the DNS and HTTP servers and the main program access to a running agent.
//! - [`services`] has this node's services, and runs their health checks.
//! - [`servers`] connects the modules below it, and is their public facade.
//! - `server_port` accepts the connections of other agents, and answers their requests.
//! - `history_sync` synchronizes this agent's history of changes with the leader's.
//! - `admission` is the server's side of enrollment.
//! - `ca` has the certificates of agents and services.
//! - `own_host` has this host's enrollment, and knows whether host policies are enforced.
//! - `acl` resolves tokens from this agent's replica of the ACLs.
//! - `raft` runs the Raft server.
//! - `leader` is the client that sends reads and writes to the Raft leader.
//! - `management` does the IO that the local Raft server needs for management requests.
//! - `login` verifies logins with identity providers.
//! - `federation` forwards requests to other datacenters, and replicates from the primary one.
//! - `server_links` knows which server leads, and how to reach it.
//! - `local_server` is the handle of the Raft server in this process.
//! - `store_error` says why a request to the servers has failed.
//! - [`pool`] is the gossip with other agents.
//! - [`rpc`] has the other connections between agents.
//! - [`catalog`] publishes what the agent knows of the cluster.
//! - `samples` has the values that other modules record for the metrics.
#![cfg_attr(test, allow(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod acl;
mod admission;
mod ca;
pub mod catalog;
pub mod dns;
pub mod doctor;
pub mod enrollment;
#[doc(hidden)]
pub mod eviction;
#[doc(hidden)]
pub mod external;
mod federation;
pub mod handle;
mod history_sync;
#[doc(hidden)]
pub mod impact;
#[doc(hidden)]
pub mod keyring;
mod leader;
mod local_server;
mod login;
mod management;
pub mod metrics;
#[doc(hidden)]
pub mod migration;
mod own_host;
pub mod pool;
pub mod proxy_config;
mod raft;
pub mod rpc;
mod samples;
mod server_links;
mod server_port;
pub mod servers;
pub mod services;
pub mod snapshots;
mod store_error;
#[cfg(test)]
mod tests;
