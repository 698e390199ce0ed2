//! The quorate membership protocol as a sans-IO state machine.
//!
//! [`Node`] holds the whole protocol state of one member. A driver hands it bytes, time and
//! commands, then drains its outputs until there are none:
//!
//! ```text
//! in:   handle_datagram  handle_stream  handle_timeout  handle_persisted  command
//! out:  poll_transmit    poll_stream    poll_persist    poll_event        poll_timeout
//!       poll_record
//! read: members          stats          local           catalog
//! ```
//!
//! `examples/three_members.rs` has a small driver, which uses only the standard library.
//!
//! Every input takes the time, and nothing happens between inputs. The same inputs give the same
//! outputs, byte for byte. Bytes from the network never cause a panic or an error: what is invalid
//! is counted in [`Stats`] and dropped.
//!
//! The protocol is SWIM (Das, Gupta, Motivala 2002) with Lifeguard (Dadgar, Phillips, Currey 2018).
//! `docs/internals/protocol.md` has its rules.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;
#[cfg(test)]
extern crate std;

mod backoff;
mod bootstrap;
mod bounded;
pub mod catalog;
mod cluster;
mod command;
mod config;
mod coordinate;
mod digest;
mod durable;
mod error;
mod event;
mod identity;
mod keyring;
mod membership;
mod merge;
mod record;
pub mod signed;
mod stats;
mod stream;
mod time;
mod user;
pub mod wire;

#[doc(hidden)]
pub use backoff::Backoff;
pub use bootstrap::{
    Attempt, Ballot, BootstrapConflict, BootstrapState, BootstrapStatus, ClusterId, MAX_VOTERS,
    Memory, Outcome, Quorum, QuorumVoter, Stage, Voter,
};
pub use bounded::{BoundedBytes, BoundedString, BoundedVec, TooLong};
pub use cluster::ClusterIdentity;
pub use command::{Command, CommandOutcome, JoinId};
pub use config::{Config, ConfigError, Limits, PROTOCOL_VERSIONS, TimeoutRange, Tuning};
pub use coordinate::{Coordinate, DIMENSIONS, Place};
pub use durable::{Durable, Persist, PersistToken};
pub use error::{CommandError, JoinError};
pub use event::Event;
pub use identity::{Label, Name, NameError, NodeId, NodeIdError, Version};
pub use keyring::{KeyFailure, KeySharing, KeyringId, KeyringReport};
pub use membership::{Knowledge, Local, LocalState, Member, MemberListCopy, Node, Standing};
pub use merge::{LARGEST_REFUTED_STEP, LARGEST_STEP, Order, compare, is_plausible};
pub use record::{BUILD_TAG, Claim, Evidence, Pairs, PairsError, Record, Role, State, Statement};
#[doc(hidden)]
pub use stats::{Activity, Measurement};
pub use stats::{Counter, Stats};
pub use stream::{StreamAction, StreamError, StreamEvent, StreamId, Transmit};
pub use time::Instant;
pub use user::{EVENT_BYTES, EVENT_QUEUE, EVENT_WINDOW, EventId, EventName, Payload, UserEvent};
