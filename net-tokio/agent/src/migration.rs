//! A live migration from Consul. Until the handover, Consul owns the KV store, sessions, ACLs and
//! mesh rules. Each agent forwards requests for them to the Consul agent of its host.
//!
//! Safety depends on no clock, and the leader waits for no agent:
//!
//! 1. The leader commits `Phase::Sealed` before it takes the last snapshot.
//! 2. An agent reads the phase *after* Consul has answered. If it is not sealed, every later
//!    snapshot has what the answer shows. Otherwise, a write lifts the seal, and a read waits.
//! 3. One Raft entry loads the snapshot and ends the migration, unless the seal was lifted.
//!
//! An agent also delays the handover while Consul works on one of its writes. Only if it cannot
//! tell the leader in time, that write fails as unconfirmed.
//!
//! A module uses only those below it in this list:
//!
//! - `follow` polls the phase, and watches the redirect of Consul's ports.
//! - `health` shows how Consul is doing.
//! - `leader` copies Consul's records, and carries out the handover.
//! - `tags` copies the tags that were overridden in Consul's catalog.
//! - `forwarding` decides whether Consul's answer to a client counts.
//! - `host` moves this host to quorate and back.
//! - `preflight` has the warnings about a Consul agent.
//! - `compare` finds differences between the two catalogs.
//! - `inventory` converts Consul's snapshot, and lists what would be lost.
//! - `consul_api` reads Consul's records.
//! - `bridge` connects to Consul, and caches the phase.
//! - `formats` is what the migration needs of the HTTP API.
//! - `error` says why a step has failed.

mod bridge;
mod compare;
mod consul_api;
mod error;
mod follow;
mod formats;
mod forwarding;
mod health;
mod host;
mod inventory;
mod leader;
mod preflight;
mod tags;

pub use bridge::{Bridge, FOR_CONSUL, Redirect, ask_leader, token_for_consul};
pub use compare::differences;
pub use consul_api::ConsulApi;
pub use error::MigrationError;
pub use formats::{ApiFormats, NodesFuture};
pub use forwarding::Relayed;
pub use host::{host_status, move_host, move_host_back};
pub use inventory::preview;
