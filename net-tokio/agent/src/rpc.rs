//! The connections between agents, beside gossip.
//!
//! A module uses only those below it in this list:
//!
//! - `remote` keeps a connection to each server that is asked.
//! - `message` has what agents ask each other, and the answers.
//! - `enroll` has the messages of hosts with an invitation.
//! - `link` begins connections and encrypts them.
//! - `keys` has the keys and certificates for that.
//! - `failures` remembers why connections fail.

pub(crate) mod enroll;
pub(crate) mod failures;
pub mod keys;
pub(crate) mod link;
pub mod message;
pub(crate) mod remote;
