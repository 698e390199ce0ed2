//! The handlers of the HTTP routes. Each takes the authorized request, and a snapshot of the
//! catalog (`View`), the agent's handle or the HTTP server's state.
//!
//! A module uses only those below it in this list:
//!
//! - `vet` checks the requests of client agents at the leader.
//! - `acme` and `ca` issue certificates, and `proxy` configures proxies.
//! - `leader` passes on what only the leader can answer, and `ui` serves the web UI.
//! - `dry_run` says what a token may do, whether a text is valid, and what a change would break.
//! - `doctor`, `host`, `metrics`, `monitor` and `problems` are for diagnosis.
//! - `enforcement` sets whether servers hold hosts to their policies.
//! - `invitation` invites hosts, and `rotation` replaces the gossip key.
//! - `migration` compares this agent with Consul, and records that its host has moved.
//! - `keyring`, `event` and `datacenters` are about the gossip pools.
//! - `agent` describes this agent, and `local` has its services and health checks.
//! - `revert` takes back a change.
//! - `journal` says who has changed what.
//! - `txn`, `session`, `snapshot`, `raft` and `autopilot` ask the servers.
//! - `kv` is the KV store, and `connections` shows which services connect to each other.
//! - `intentions`, `history`, `coordinate` and `bootstrap` answer from this agent's local data.
//! - `browse` has the lists of the web UI.
//! - `consul` converts Consul's registrations, and `overview` sums up the catalog.
//! - `catalog`, `prepared` and `prometheus` read the catalog, and `register` writes it.
//! - `leave` removes members.
//! - `join` adds this agent to a gossip pool.
//! - `service` lists instances.
//! - `health` lists health checks.
//! - `doubt` handles lookups while members do not respond, so that local data may be stale.
//! - `instances` visits the instances of services.
//! - `nodes` selects nodes.
//! - `definition` parses services and checks, and `content_hash` hashes them.

pub(crate) mod acme;
pub(crate) mod agent;
pub(crate) mod autopilot;
pub(crate) mod bootstrap;
pub(crate) mod browse;
pub(crate) mod ca;
pub(crate) mod catalog;
pub(crate) mod connections;
pub(crate) mod consul;
mod content_hash;
pub(crate) mod coordinate;
pub(crate) mod datacenters;
mod definition;
pub(crate) mod doctor;
mod doubt;
pub(crate) mod dry_run;
pub(crate) mod enforcement;
pub(crate) mod event;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod host;
mod instances;
pub(crate) mod intentions;
pub(crate) mod invitation;
pub(crate) mod join;
pub(crate) mod journal;
pub(crate) mod keyring;
pub(crate) mod kv;
pub(crate) mod leader;
pub(crate) mod leave;
pub(crate) mod local;
pub(crate) mod metrics;
pub(crate) mod migration;
pub(crate) mod monitor;
mod nodes;
pub(crate) mod overview;
pub(crate) mod prepared;
pub(crate) mod problems;
pub(crate) mod prometheus;
pub(crate) mod proxy;
pub(crate) mod raft;
pub(crate) mod register;
pub(crate) mod revert;
pub(crate) mod rotation;
pub(crate) mod service;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod txn;
pub(crate) mod ui;
pub(crate) mod vet;
